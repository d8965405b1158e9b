"""Violations of the rules for conditions on accounts."""

from __future__ import annotations

from tests.tools.mutants.mutant import Edit, Mutant

MANAGEMENT = "raftkv/access/account_management.py"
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
)
