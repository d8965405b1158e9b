"""Violations of the key-value model: the past, compaction, transactions, leases and locks."""

from tests.tools.mutants.mutant import Edit, Mutant

CHECKING = "raftkv/kvstore/command_checks.py"
HISTORY = "raftkv/kvstore/history.py"
HOUSEKEEPING = "raftkv/server/state/leader_tasks.py"
LEASES = "raftkv/kvstore/leases.py"
READING = "raftkv/kvstore/store.py"
RECORDS = "raftkv/kvstore/records.py"
SNAPSHOTTING = "raftkv/kvstore/snapshot_chunks.py"
STORE = "raftkv/kvstore/store.py"
LEASE_COMMANDS = "raftkv/kvstore/lease_commands.py"
TRANSACTIONS = "raftkv/kvstore/transactions.py"

HISTORY_TESTS = ("tests.unit.kvstore.test_history",)
LEASE_TESTS = ("tests.unit.kvstore.test_leases",)
LOCK_TESTS = ("tests.unit.kvstore.test_locks",)
TRANSACTION_TESTS = ("tests.unit.kvstore.test_transactions",)

MUTANTS = (
    Mutant(
        name="compact-revision-unreadable",
        rule="The compact revision itself can be read.",
        reference="B59",
        edits=(Edit(READING, "if revision and revision < self._state", "if revision and revision <= self._state"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="compacted-events-skipped",
        rule="Events that are compacted are refused, never skipped.",
        reference="B57",
        edits=(Edit(READING, "if revision < max(self._state.compact_revision, 1):", "if revision < 1:"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="event-at-the-compact-revision-lost",
        rule="The events of the compact revision itself are kept.",
        reference="B57",
        edits=(Edit(STORE, "history.compact(revision)", "history.compact(revision + 1)"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="transaction-depends-on-freed-memory",
        rule="The past revisions that a transaction can read depend only on the log.",
        reference="B33",
        edits=(
            Edit(
                TRANSACTIONS,
                "        if revision < self._compact_revision:\n",
                "        if False:\n",
            ),
        ),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="snapshot-shows-what-is-freed",
        rule="Equal states have equal snapshots, however much compacted data each node has freed.",
        reference="B40",
        edits=(Edit(SNAPSHOTTING, "type(previous) is not int or previous >= oldest else None", "True else None"),),
        hints=(*HISTORY_TESTS, "tests.unit.kvstore.test_stateful"),
    ),
    Mutant(
        name="snapshot-misses-freed-history",
        rule="A snapshot includes the history of its revision, whatever is freed meanwhile.",
        reference="B48",
        edits=(Edit(HISTORY, "        self._shared = {id(segment) for segment in self._segments}\n", ""),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="transaction-half-done",
        rule="A transaction that cannot be carried out changes nothing.",
        reference="our design",
        edits=(Edit(TRANSACTIONS, "yield from records.revert_open(self._budget)", "records.open_slots.clear()"),),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="revert-forgets-leases",
        rule="A refused transaction leaves all keys attached to their leases.",
        reference="our design",
        edits=(
            Edit(
                RECORDS,
                "            self._put_back(key, old)\n            if old[4]:\n",
                "            self._put_back(key, old)\n            if False:\n",
            ),
        ),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="late-keepalive-accepted",
        rule="A lease cannot be renewed after its end.",
        reference="B37",
        edits=(Edit(LEASES, " and lease[1] > now_ms and lease[2]", " and lease[2]"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="renewed-lease-expires",
        rule="An expiry ends only leases that are due when it is applied.",
        reference="B35",
        edits=(Edit(LEASES, "            elif present == at_ms:\n", "            elif present is not None:\n"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="lease-expires-early",
        rule="A lease lives for its whole time to live.",
        reference="B34",
        edits=(
            Edit(
                LEASES,
                "            elif at_ms > now_ms:\n",
                "            elif at_ms > now_ms + 1:\n",
            ),
        ),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="old-deadlines-are-overlooked",
        rule="A lease ends in time while the heap of deadlines is moved.",
        reference="our design",
        edits=(Edit(LEASES, "if not self._old or (self._heap and self._heap[0] < self._old[0])", "if self._heap"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="idle-leader-stops-the-time",
        rule="While there is a lease, the leader advances the cluster time.",
        reference="B36",
        edits=(Edit("raftkv/server/state/leader_tasks.py", " or is_mark_due or ", " or "),),
        hints=("tests.unit.server.test_leader_tasks",),
    ),
    Mutant(
        name="key-of-a-lease-stays",
        rule="The end of a lease deletes its keys.",
        reference="our design",
        edits=(Edit(LEASE_COMMANDS, "self.leases.key_runs(lease), self.budget", "[], self.budget"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="fence-ignores-the-lease",
        rule="The token of a lock is invalid after its lease has ended.",
        reference="B62",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "        if holder is None or not self.leases.is_alive(holder[1].lease, now_ms):\n",
                "        if holder is None:\n",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="fence-ignores-the-token",
        rule="A fenced write needs the token of the present holder.",
        reference="B62",
        edits=(Edit(LEASE_COMMANDS, "return None if holder[1].token == token else", "return None if True else"),),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="lock-without-a-revision",
        rule="Each acquisition of a lock creates a revision, so that tokens grow.",
        reference="B62",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "token=self._records.commit(slots), lease=lease)",
                "token=self._records.commit(slots) if slots else self._records.revision, lease=lease)",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="late-waiter-gets-the-lock",
        rule="A request whose wait has ended never gets the lock.",
        reference="our design",
        edits=(Edit(LEASE_COMMANDS, "            if head[1].deadline_ms > now_ms and (", "            if True and ("),),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="duplicate-keys-accepted",
        rule="A transaction that writes one key twice is refused before it is proposed.",
        reference="our design",
        edits=(Edit(CHECKING, "        writes_of(command, deletes_may_overlap=has_etcd_rules)\n", ""),),
        hints=("tests.unit.kvstore.test_command_checks",),
    ),
)
