"""Violations of the rules for accounts and namespaces."""

from tests.tools.mutants.mutant import Edit, Mutant

NAMESPACES = "raftkv/kvstore/namespaces.py"
PROPOSALS = "raftkv/server/requests/proposals.py"
RIGHTS = "raftkv/kvstore/authorization.py"
LEASE_RIGHTS = "raftkv/kvstore/lease_rights.py"

LEASE_TESTS = ("tests.unit.kvstore.test_lease_rights",)
LEADER_TESTS = ("tests.unit.server.test_write_authorization",)
STORE_TESTS = ("tests.unit.kvstore.test_authorization", "tests.unit.kvstore.test_namespaces")
RUN_TESTS = ("tests.unit.kvstore.test_command_runs",)

MUTANTS = (
    Mutant(
        name="run-by-its-first-key",
        rule="Puts are allowed together only with the right to all keys between theirs.",
        reference="B100",
        edits=(Edit(RIGHTS, "min(keys), max(keys)", "min(keys), min(keys)"),),
        hints=RUN_TESTS,
    ),
    Mutant(
        name="run-by-its-shortest-put",
        rule="Puts are allowed together only if none has a lease, and with the rights that a swap among them needs.",
        reference="B100",
        edits=(Edit(RIGHTS, "max(run, key=len)", "min(run, key=len)"),),
        hints=RUN_TESTS,
    ),
    Mutant(
        name="run-by-its-first-lease",
        rule="Keepalives are allowed together only if each of their leases is.",
        reference="B100",
        edits=(Edit(RIGHTS, "leases = map(_KEY_OR_LEASE, run)", "leases = map(_KEY_OR_LEASE, run[:1])"),),
        hints=RUN_TESTS,
    ),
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
        edits=(Edit(NAMESPACES, "min(end or NAMESPACE_MARK, NAMESPACE_MARK)", "(end or NAMESPACE_MARK)"),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="shared-sessions",
        rule="Users do not share sessions.",
        reference="B98",
        edits=(Edit(NAMESPACES, "user not in _WITHOUT_ACCOUNT or namespace", "namespace"),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="lease-without-its-keys",
        rule="Using a lease needs the right to its keys.",
        reference="our design",
        edits=(Edit(LEASE_RIGHTS, "None if next(keys, None) is None else", "None if keys else"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="revoked-key-of-administrator",
        rule="Only renewals are excused from the right to a key of an administrator.",
        reference="our design",
        edits=(Edit(LEASE_RIGHTS, "revokes=inner[0] == REVOKE", "revokes=False"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="lost-right-excused",
        rule="A key from before a change of the owner's rights may be the owner's.",
        reference="our design",
        edits=(Edit(LEASE_RIGHTS, "if record[2] <= changed_revision:", "if False:"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="administrators-key-forgotten",
        rule="A snapshot has the keys that administrators have attached to the leases of others.",
        reference="our design",
        edits=(Edit("raftkv/kvstore/store.py", "leases_and_locks.leases.foreign_keys.copy()", "{}"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="own-key-excused",
        rule="A key that the owner has attached again is its own.",
        reference="our design",
        edits=(Edit("raftkv/kvstore/lease_commands.py", "elif leases.foreign_keys:", "elif False:"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="release-deletes-any-key",
        rule="Releasing a lock needs the right to the keys that end with it.",
        reference="our design",
        edits=(Edit(LEASE_RIGHTS, "return _release_refusal(store, caller, inner)", "return None"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="candidate-without-write",
        rule="A wait for etcd's lock ends with the right to write.",
        reference="our design",
        edits=(Edit("raftkv/etcd/lock_service.py", ", for_write=candidacy", ""),),
        hints=("tests.unit.etcd.test_etcd_rights",),
    ),
    Mutant(
        name="tokens-flush-the-trail",
        rule="Changes of tokens do not displace other changes of the accounts.",
        reference="our design",
        edits=(Edit("raftkv/kvstore/displaced_changes.py", "if change.action not in TOKEN_ACTIONS:", "if True:"),),
        hints=("tests.unit.kvstore.test_displaced_changes",),
    ),
)
