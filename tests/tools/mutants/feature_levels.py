"""Violations of the rules for feature levels, and of the commands that give etcd's API its semantics."""

from tests.tools.mutants.mutant import Edit, Mutant

LEASES = "raftkv/kvstore/lease_commands.py"
OLD_LEVELS = "raftkv/kvstore/old_levels.py"
PROPOSALS = "raftkv/server/requests/proposals.py"
RANGES = "raftkv/kvstore/ranges.py"
STORE = "raftkv/kvstore/store.py"
TRANSACTIONS = "raftkv/kvstore/transactions.py"

LEVEL_TESTS = ("tests.unit.server.test_feature_level",)
STORE_TESTS = ("tests.unit.kvstore.test_feature_level_1", "tests.unit.kvstore.test_stateful")

MUTANTS = (
    Mutant(
        name="chosen-lease-of-a-ticket",
        rule="A client cannot choose the number of a lock's ticket for a lease.",
        reference="B105",
        edits=(Edit(LEASES, " or self.locks.get(lease) is not None:\n", ":\n"),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="counter-meets-a-chosen-lease",
        rule="The numbers of leases and tickets skip the leases that clients have numbered.",
        reference="B105",
        edits=(
            Edit(LEASES, "        while self.leases.get(self.last_number) is not None:\n", "        while False:\n"),
        ),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="replaced-lease-keeps-its-keys",
        rule="A chosen lease that replaces an expired one does not get its keys.",
        reference="B105",
        edits=(
            Edit(
                LEASES,
                "            yield from self._end(lease, now_ms)\n        self.leases.add(lease",
                "            self.leases.drop(lease)\n        self.leases.add(lease",
            ),
        ),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="level-lowered-with-chosen-leases",
        rule="The feature level cannot be lowered while a lease has a number above the counter.",
        reference="our design",
        edits=(Edit(OLD_LEVELS, "    if level == 0:\n", "    if False:\n"),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="digest-without-alarms",
        rule="States with different alarms have different digests.",
        reference="B38",
        edits=(
            Edit(
                "raftkv/kvstore/entry_execution.py",
                "alarms=self.alarms,\n            origin",
                "alarms=(),\n            origin",
            ),
        ),
        hints=("tests.unit.kvstore.test_digest",),
    ),
    Mutant(
        name="missing-value-differs",
        rule="By etcd's rules, a compare of a missing key's value is false, whatever the operator.",
        reference="B104",
        edits=(Edit(TRANSACTIONS, "return not self._has_etcd_rules and _compare(None", "return _compare(None"),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="empty-range-always-holds",
        rule="By etcd's rules, a range without keys is compared like a missing key.",
        reference="B104",
        edits=(Edit(TRANSACTIONS, " if is_empty and self._has_etcd_rules else True", " if False else True"),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="nested-compare-sees-changes",
        rule="By etcd's rules, compares of nested transactions see the state before the whole transaction.",
        reference="B104",
        edits=(Edit(TRANSACTIONS, "self._decisions.pop(0) if self._has_etcd_rules else ", ""),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="deletes-may-not-overlap",
        rule="By etcd's rules, a transaction can delete a key several times.",
        reference="B104",
        edits=(
            Edit(
                TRANSACTIONS,
                "        if self._has_etcd_rules and self._records.get(key) is None:\n",
                "        if False:\n",
            ),
        ),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="refused-transaction-uses-a-number",
        rule="A refused transaction changes nothing, not even the next number of a lease.",
        reference="our design",
        edits=(Edit(TRANSACTIONS, "                self._leases_and_locks.last_number = last_number\n", ""),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="counter-never-ends",
        rule="Later increments do not extend the time to live of a counter.",
        reference="our design",
        edits=(
            Edit(
                TRANSACTIONS,
                "    if record is not None:\n        return record[4]\n",
                "    if record is not None and not ttl_ms:\n        return record[4]\n",
            ),
        ),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="complete-range-without-a-limit",
        rule="The size of a complete range in the log is limited, also with many small records.",
        reference="our design",
        edits=(Edit(TRANSACTIONS, "len(shown[0]) + RECORD_BYTES", "len(shown[0])"),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="bounds-ignored",
        rule="A sorted range has only the records within its bounds.",
        reference="B104",
        edits=(Edit(RANGES, "    if selection != ranges.Selection(sort_by):\n", "    if False:\n"),),
        hints=STORE_TESTS,
    ),
    Mutant(
        name="level-not-raised-again",
        rule="A leader raises the feature level in each entry until its state has the highest one.",
        reference="B106",
        edits=(
            Edit(
                "raftkv/server/requests/proposals.py",
                "store.feature_level < HIGHEST_LEVEL",
                "not self.proposed_entries",
            ),
        ),
        hints=LEVEL_TESTS,
    ),
    Mutant(
        name="new-leader-trusts-the-applied-level",
        rule="A new leader does not rely on the applied level while its log has an entry that lowers it.",
        reference="B106",
        edits=(Edit("raftkv/kvstore/lease_forecast.py", " or code == SET_FEATURE_LEVEL:", ":"),),
        hints=LEVEL_TESTS,
    ),
    Mutant(
        name="old-program-connects",
        rule="A node refuses peers of release 0.11.0 or older.",
        reference="B106",
        edits=(Edit("raftkv/protocols/handshake.py", "(VERSION if is_node else CLIENT_VERSION)", "CLIENT_VERSION"),),
        hints=("tests.unit.protocols.test_peer",),
    ),
    Mutant(
        name="level-lowered-with-past-binary-key",
        rule="An old entry does not lower the level while a readable revision has a binary key.",
        reference="B106",
        edits=(Edit(OLD_LEVELS, "reverse=False), changed)", "reverse=False))"),),
        hints=("tests.unit.kvstore.test_old_levels",),
    ),
)
