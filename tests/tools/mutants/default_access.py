"""Violations of the rules for other machines, ``auth.initial`` and foreign host names."""

from tests.tools.mutants.mutant import Edit, Mutant

RULES = "raftkv/access/default_access.py"
ACCESS = "raftkv/access/caller_access.py"
AUTHORIZER = "raftkv/access/authorizer.py"
HOSTS = "raftkv/web/host_check.py"
TESTS = ("tests.unit.access.test_default_access",)
HOST_TESTS = ("tests.unit.access.test_foreign_hosts",)

MUTANTS = (
    Mutant(
        name="plain-text-from-other-machines",
        rule="Another machine needs TLS, unless that is waived.",
        reference="our design",
        edits=(Edit(RULES, "peer.is_tls or config.waives_tls or peer.is_local", "True"),),
        hints=TESTS,
    ),
    Mutant(
        name="other-machines-without-login",
        rule="Another machine needs a login in an open cluster, unless that is waived.",
        reference="our design",
        edits=(Edit(RULES, "config.auth_anonymous or peer.has_certificate", "True"),),
        hints=TESTS,
    ),
    Mutant(
        name="refused-client-writes",
        rule="A client that the defaults refuse cannot write on an open connection.",
        reference="our design",
        edits=(
            Edit(ACCESS, "(self.rights.has_credentials or self.rights.may_be_refused)", "self.rights.has_credentials"),
        ),
        hints=TESTS,
    ),
    Mutant(
        name="refused-client-reads",
        rule="A client that the defaults refuse cannot read on an open connection.",
        reference="our design",
        edits=(Edit(ACCESS, "not self.rights.may_be_refused or self.rights.permissions() is not None", "True"),),
        hints=TESTS,
    ),
    Mutant(
        name="waiver-outlasts-its-reload",
        rule="Removing a waiver affects the open connections.",
        reference="our design",
        edits=(Edit(AUTHORIZER, "config.waivers != before.waivers", "False"),),
        hints=TESTS,
    ),
    Mutant(
        name="member-without-a-waiver",
        rule="A closed single node accepts a member without a certificate only if TLS is waived.",
        reference="our design",
        edits=(Edit(AUTHORIZER, "return config.waives_tls and (", "return ("),),
        hints=TESTS,
    ),
    Mutant(
        name="ready-without-a-login",
        rule="A node of an open cluster on several machines is ready only if something replaces the login.",
        reference="our design",
        edits=(Edit(RULES, "is_replaced or not has_other_machines()", "True"),),
        hints=TESTS,
    ),
    Mutant(
        name="open-despite-initial-accounts",
        rule="A node with auth.initial serves no anonymous client of an open cluster.",
        reference="our design",
        edits=(Edit(RULES, "bool(config.auth_initial) or not peer.is_local", "not peer.is_local"),),
        hints=TESTS,
    ),
    Mutant(
        name="opened-despite-initial-accounts",
        rule="A node with auth.initial does not open its cluster.",
        reference="our design",
        edits=(Edit("raftkv/access/account_management.py", "if self._local.config.auth_initial:", "if False:"),),
        hints=TESTS,
    ),
    Mutant(
        name="opened-without-the-waiver",
        rule="A node does not open its cluster if it would then be unready.",
        reference="our design",
        edits=(Edit("raftkv/access/account_management.py", "is_open or may_be_open(", "is_open or 1 or may_be_open("),),
        hints=TESTS,
    ),
    Mutant(
        name="foreign-host-with-invented-token",
        rule="Credentials that a cluster ignores do not excuse a foreign Host.",
        reference="our design",
        edits=(Edit(HOSTS, "if has_credentials and authorizer.has_users:", "if has_credentials:"),),
        hints=HOST_TESTS,
    ),
    Mutant(
        name="foreign-host-on-the-short-path",
        rule="The short path for keys checks the Host.",
        reference="our design",
        edits=(Edit("raftkv/web/plain_keys.py", "if self._is_foreign and not", "if False and not"),),
        hints=HOST_TESTS,
    ),
)
