"""Violations of the rules for conditions on accounts."""

from tests.tools.mutants.mutant import Edit, Mutant

MANAGEMENT = "raftkv/access/account_management.py"
NAMESPACES = "raftkv/server/requests/namespace_conditions.py"
ACCOUNT_TESTS = ("tests.unit.access.test_account_conditions",)

MUTANTS = (
    Mutant(
        name="account-condition-only-on-the-node",
        rule="The store compares the roles or rights that a change replaces.",
        reference="our design",
        edits=(Edit(MANAGEMENT, "account_commands.if_unchanged(command, replaced)", "command"),),
        hints=ACCOUNT_TESTS,
    ),
    Mutant(
        name="account-condition-on-a-lagging-node",
        rule="A node catches up before it compares the roles or rights that a change replaces.",
        reference="our design",
        edits=(Edit(MANAGEMENT, "if (error := await self._confirmed()) is not None:  # the client", "if False:  #"),),
        hints=ACCOUNT_TESTS,
    ),
    Mutant(
        name="namespace-condition-only-on-the-node",
        rule="The leader checks in log order whether a namespace exists.",
        reference="our design",
        edits=(Edit(NAMESPACES, "if expected and expected != [condition_of(namespace)]:", "if False:"),),
        hints=ACCOUNT_TESTS,
    ),
    Mutant(
        name="namespace-removed-with-rights",
        rule="A namespace stays while a role has rights in it.",
        reference="our design",
        edits=(Edit(NAMESPACES, "    if not roles:", "    if True:"),),
        hints=ACCOUNT_TESTS,
    ),
    Mutant(
        name="token-creates-tokens",
        rule="An access token creates no token.",
        reference="our design",
        edits=(Edit(MANAGEMENT, "if in_use is not None and not in_use.is_login:", "if False:"),),
        hints=("tests.unit.access.test_logins",),
    ),
    Mutant(
        name="watch-outlives-its-token",
        rule="The open requests are checked when a token expires.",
        reference="our design",
        edits=(Edit("raftkv/access/token_renewals.py", "if not self._expired <= expired_before:", "if False:"),),
        hints=("tests.unit.access.test_revocation",),
    ),
)
