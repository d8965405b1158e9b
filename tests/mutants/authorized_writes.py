"""Violations of the rules for accounts and namespaces."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant

NAMESPACES = "raftkv/kvstore/namespaces.py"
PROPOSALS = "raftkv/server/requests/proposals.py"
RIGHTS = "raftkv/kvstore/authorization.py"

LEADER_TESTS = ("tests.server.test_write_authorization",)
STORE_TESTS = ("tests.kvstore.test_authorization", "tests.kvstore.test_namespaces")

MUTANTS = (
    Mutant(
        name="inherited-revocation",
        rule="A new leader applies the entries of former leaders before it authorizes a write.",
        reference="B77",
        edits=(Edit(PROPOSALS, "unsettled_index = self._node.last_index", "unsettled_index = 0"),),
        hints=LEADER_TESTS,
    ),
    Mutant(
        name="pending-revocation",
        rule="Writes wait for a change of the accounts that is in the log.",
        reference="B77",
        edits=(Edit(PROPOSALS, "unsettled_index = entry.index", "unsettled_index = 0"),),
        hints=LEADER_TESTS,
    ),
    Mutant(
        name="refusal-by-a-former-leader",
        rule="A leader confirms its state before it refuses a write.",
        reference="B77",
        edits=(Edit(PROPOSALS, "if write.has_passed_barrier or", "if True or"),),
        hints=LEADER_TESTS,
    ),
    Mutant(
        name="forwarded-write-of-the-node",
        rule="A forwarded write without callers is anonymous.",
        reference="B88",
        edits=(Edit(PROPOSALS, "ANONYMOUS if forwarded else caller", "caller"),),
        hints=LEADER_TESTS,
    ),
    Mutant(
        name="one-branch-authorized",
        rule="Both branches of a transaction need their rights.",
        reference="B67",
        edits=(Edit(RIGHTS, "(*command[3], *command[4]) for each in required", "command[3] for each in required"),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="range-leaves-its-namespace",
        rule="Every range is clipped to its namespace.",
        reference="B97",
        edits=(Edit(NAMESPACES, "min(end or _MARK, _MARK)", "(end or _MARK)"),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="shared-sessions",
        rule="Users do not share sessions.",
        reference="B98",
        edits=(Edit(NAMESPACES, "user not in _WITHOUT_ACCOUNT or namespace", "namespace"),),
        hints=STORE_TESTS,
    ),
)
