"""Violations of the rules for certificates."""

from tests.tools.mutants.mutant import Edit, Mutant

CONTEXTS = "raftkv/transport/tls_contexts.py"
VARIANTS = ("tests.unit.transport.test_certificate_variants",)

MUTANTS = (
    Mutant(
        name="leftover-list-keeps-its-ca",
        rule="A list of an unknown CA does not keep the previous CAs in force.",
        reference="our design",
        edits=(
            Edit(
                "raftkv/transport/tls_contexts.py",
                "self._list_problem = (\n",
                "raise ConfigurationError(\n",
            ),
        ),
        hints=("tests.unit.transport.test_node_tls",),
    ),
    Mutant(
        name="plain-node-joins",
        rule="An encrypted cluster refuses a node without an active key.",
        reference="our design",
        edits=(Edit("raftkv/membership/membership_service.py", "if self._encrypts() and not", "if False and not"),),
        hints=("tests.unit.membership.test_cluster",),
    ),
    Mutant(
        name="founder-without-key",
        rule="A node without a key founds no cluster with one that has a key.",
        reference="our design",
        edits=(Edit("raftkv/membership/founding.py", "if encrypting and not encrypts:", "if False:"),),
        hints=("tests.unit.membership.test_founding",),
    ),
    Mutant(
        name="plain-files-wait-for-a-request",
        rule="A node replaces files with another key by itself.",
        reference="our design",
        edits=(Edit("raftkv/server/snapshots/key_rotation.py", "elif self._is_taking:", "elif True:"),),
        hints=("tests.unit.server.test_key_rotation",),
    ),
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
        edits=(Edit("raftkv/common/tls.py", "elif versions != loaded:", "elif False:"),),
        hints=VARIANTS,
    ),
    Mutant(
        name="one-refusal-ends-a-call",
        rule="A call ends only if a certificate was refused at every address.",
        reference="our design",
        edits=(Edit("raftkv/client/routing/route.py", "is_everywhere and now >=", "now >="),),
        hints=("tests.unit.client.test_addresses",),
    ),
)
