"""Violations of the rules for the labels of locks, and for conditions on accounts, which raise the level alike."""

from __future__ import annotations

from tests.tools.mutants.mutant import Edit, Mutant

LEVELS = "raftkv/server/requests/level_changes.py"
MANAGEMENT = "raftkv/access/account_management.py"
NEW_CLUSTER = "raftkv/server/state/new_cluster.py"
TESTS = ("tests.unit.server.test_lock_labels",)
ACCOUNT_TESTS = ("tests.unit.access.test_account_conditions",)

MUTANTS = (
    Mutant(
        name="default-label-raises-any-level",
        rule="The default label of a lock does not raise the feature level of an upgraded cluster.",
        reference="our design",
        edits=(Edit(LEVELS, "elif not self._is_new_cluster():", "elif False:"),),
        hints=TESTS,
    ),
    Mutant(
        name="label-fails-a-lock",
        rule="A label that a member does not support is removed.",
        reference="our design",
        edits=(Edit(LEVELS, "if self._members_without(TENANCY_LEVEL):", "if False:"),),
        hints=TESTS,
    ),
    Mutant(
        name="default-label-raises-a-lowered-level",
        rule="After an operator has lowered the feature level, no default label raises it again.",
        reference="our design",
        edits=(Edit(NEW_CLUSTER, "store.feature_level >= self._level or store.former_level(0) or ", ""),),
        hints=TESTS,
    ),
    Mutant(
        name="account-condition-raises-any-level",
        rule="The condition of a change of accounts does not raise the feature level without the file 'new'.",
        reference="our design",
        edits=(Edit("raftkv/server/replica.py", "self._parts.may_raise_for_accounts() or", "True or"),),
        hints=ACCOUNT_TESTS,
    ),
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
