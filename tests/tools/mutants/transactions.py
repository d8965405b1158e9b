"""Violations of transactions, counters, and what sessions keep of their answers."""

from tests.tools.mutants.mutant import Edit, Mutant

CHECKING = "raftkv/kvstore/command_checks.py"
COUNTERS = "raftkv/kvstore/transactions.py"
RECORDS = "raftkv/kvstore/records.py"
SESSIONS = "raftkv/kvstore/sessions.py"
STORE = "raftkv/kvstore/store.py"
TRANSACTIONS = "raftkv/kvstore/transactions.py"

CHECKING_TESTS = ("tests.unit.kvstore.test_command_checks",)
SESSION_TESTS = ("tests.unit.kvstore.test_sessions",)
TRANSACTION_TESTS = ("tests.unit.kvstore.test_transactions",)

MUTANTS = (
    Mutant(
        name="always-success",
        rule="If a compare is false, the failure operations are executed.",
        reference="our design",
        edits=(Edit(TRANSACTIONS, "operations = success if succeeded else failure", "operations = success"),),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="any-compare-suffices",
        rule="All compares must hold.",
        reference="our design",
        edits=(Edit(TRANSACTIONS, "succeeds &= _compare(", "succeeds |= _compare("),),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="any-key-of-a-range-suffices",
        rule="A compare of a range must hold for every key in it.",
        reference="our design",
        edits=(
            Edit(
                TRANSACTIONS,
                "            if not _compare(record[target], operator, operand):\n                    return False\n",
                "            if _compare(record[target], operator, operand):\n                    return True\n",
            ),
        ),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="nothing-is-less",
        rule="A missing key is neither less nor greater than any value.",
        reference="our design",
        edits=(
            Edit(
                TRANSACTIONS,
                "    if found is None or operand is None:\n        return False\n",
                "    if found is None or operand is None:\n        return operator == LESS\n",
            ),
        ),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="absent-key-has-no-numbers",
        rule="A key that is not there has the numbers 0.",
        reference="our design",
        edits=(
            Edit(
                TRANSACTIONS,
                "            return _compare(0, operator, operand)\n",
                "            return _compare(None, operator, operand)\n",
            ),
        ),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="revision-for-each-write",
        rule="A transaction takes one revision for all that it writes.",
        reference="B60",
        edits=(
            Edit(TRANSACTIONS, "self.commit(self.open_slots)", "[self.commit([slot]) for slot in self.open_slots]"),
        ),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="revision-for-reading",
        rule="A transaction that changes nothing takes no revision.",
        reference="our design",
        edits=(Edit(TRANSACTIONS, "elif self.open_slots:", "else:"),),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="key-written-twice",
        rule="A transaction writes each key once, or not at all.",
        reference="B55",
        edits=(Edit(TRANSACTIONS, "raise _Refused((TRANSACTION_REFUSED,))", "pass"),),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="transaction-with-an-ended-lease",
        rule="A transaction that attaches a key to a lease that has ended is refused.",
        reference="B37",
        edits=(
            Edit(
                TRANSACTIONS,
                "        if lease > NO_LEASE and not self._leases_and_locks.leases.is_alive(lease, self._now_ms):\n",
                "        if False:\n",
            ),
        ),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="transaction-range-without-a-limit",
        rule="The size of a range in a transaction is limited.",
        reference="B70",
        edits=(Edit(TRANSACTIONS, " or size_bytes >= MAX_RANGE_BYTES", ""),),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="keys-only-with-values",
        rule="A range of keys only leaves the values out.",
        reference="our design",
        edits=(Edit(TRANSACTIONS, "if flags & KEYS_ONLY else found", "if False else found"),),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="revert-leaves-a-ghost",
        rule="A key that a refused transaction would have deleted is not in the list of deleted keys.",
        reference="our design",
        edits=(
            Edit(
                RECORDS,
                ("        if record is None:\n            self.tombstones.remove(key)\n        elif type(before)"),
                "        if record is not None and type(before)",
            ),
        ),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="revert-forgets-a-ghost",
        rule="A deleted key that a refused transaction would have created stays in the list of deleted keys.",
        reference="our design",
        edits=(Edit(RECORDS, "elif type(before) is int and self.history", "elif False and self.history"),),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="range-delete-takes-the-end",
        rule="The end of a range is not in it.",
        reference="our design",
        edits=(
            Edit(
                STORE,
                "self._records.runs(start, end or None)",
                'self._records.runs(start, end + b"\\0" if end else None)',
            ),
        ),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="counter-drops-the-lease",
        rule="An increment leaves the key with its lease.",
        reference="our design",
        edits=(Edit(COUNTERS, "        return record[4]\n", "        return 0\n"),),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="counter-overflows",
        rule="A sum that does not fit into 64 bits is refused.",
        reference="our design",
        edits=(
            Edit(
                COUNTERS,
                "    return number if _LOWEST <= number <= _HIGHEST else (OUT_OF_RANGE,)\n",
                "    return number\n",
            ),
        ),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="counter-in-any-python-syntax",
        rule="A counter consists of digits and an optional minus sign.",
        reference="B40",
        edits=(
            Edit(
                COUNTERS, "    if not digits.isdigit() or", '    if not digits.replace(b"_", b"").strip().isdigit() or'
            ),
        ),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="operations-without-a-bound",
        rule="A transaction of too many operations is refused at the door.",
        reference="B70",
        edits=(Edit(CHECKING, "        count.operations(len(success) + len(failure))\n", ""),),
        hints=CHECKING_TESTS,
    ),
    Mutant(
        name="nesting-without-a-bound",
        rule="Transactions nested too deeply are refused at the door.",
        reference="B70",
        edits=(Edit(CHECKING, "        if depth > MAX_DEPTH:\n", "        if False:\n"),),
        hints=CHECKING_TESTS,
    ),
    Mutant(
        name="large-results-kept",
        rule="Large results are not kept for repeated requests.",
        reference="B70",
        edits=(Edit(SESSIONS, "        if len(answer) > MAX_KEPT_ANSWER_BYTES:\n", "        if False:\n"),),
        hints=TRANSACTION_TESTS,
    ),
    Mutant(
        name="failed-conditions-not-kept",
        rule="A failed condition is a result, which a repeated request gets again.",
        reference="B63",
        edits=(
            Edit(
                STORE,
                "            self._sessions.remember(session, sequence, fingerprint, result)\n",
                (
                    "            if result[0] == OK:\n"
                    "                self._sessions.remember(session, sequence, fingerprint, result)\n"
                ),
            ),
        ),
        hints=SESSION_TESTS,
    ),
)
