"""Violations of the rules for certificates."""

from __future__ import annotations

from tests.tools.mutants.mutant import Edit, Mutant

CONTEXTS = "raftkv/transport/tls_contexts.py"
VARIANTS = ("tests.unit.transport.test_certificate_variants",)

MUTANTS = (
    Mutant(
        name="common-name-of-a-member",
        rule="A common name never identifies a member.",
        reference="our design",
        edits=(
            Edit(
                CONTEXTS,
                "map(self._member_pattern.fullmatch, names)",
                'map(self._member_pattern.fullmatch, [*names, *("dns:" + n[3:] '
                "for n in common_names_of(certificate))])",
            ),
        ),
        hints=VARIANTS,
    ),
    Mutant(
        name="connected-without-a-certificate",
        rule="tls.requireClientCert also closes the connections that exist.",
        reference="our design",
        edits=(Edit(CONTEXTS, "if self._needs_certificate:", "if False:"),),
        hints=VARIANTS,
    ),
    Mutant(
        name="renewed-files-ignored",
        rule="A client uses renewed files for its next connection.",
        reference="our design",
        edits=(Edit("raftkv/tls.py", "elif versions != loaded:", "elif False:"),),
        hints=VARIANTS,
    ),
    Mutant(
        name="one-refusal-ends-a-call",
        rule="A call ends only if a certificate was refused at every address.",
        reference="our design",
        edits=(Edit("raftkv/client/retry.py", "all(each in self._since for", "any(each in self._since for"),),
        hints=("tests.unit.client.test_addresses",),
    ),
)
