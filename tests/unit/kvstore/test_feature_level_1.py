"""The commands of feature level 1: chosen leases, etcd's transactions, sorted ranges, alarms, counters that expire."""

from typing import Any

import msgpack
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import BadRequest, InvariantViolation
from raftkv.kvstore import Store, transactions
from raftkv.kvstore.command_checks import CommandChecker, CommandLimits
from raftkv.kvstore.commands import (
    ANSWER_TOO_LARGE,
    COUNT_ONLY,
    DELETE,
    DELETE_RANGE,
    EQUAL,
    ETCD_RULES,
    EXISTS,
    FEATURES_IN_USE,
    GREATER,
    INCREMENT,
    KEEP_LEASE,
    KEYS_ONLY,
    LEASE_EXISTS,
    MAX_ALARMS,
    MAX_READ_BYTES,
    NOT_A_NUMBER,
    NOT_EQUAL,
    OK,
    PRECONDITION_FAILED,
    PREVIOUS,
    PUT,
    RANGE,
    REVERSE,
    TARGET_CREATE_REVISION,
    TARGET_MOD_REVISION,
    TARGET_VALUE,
    TARGET_VERSION,
    Command,
    compare,
    delete,
    delete_range,
    expire,
    get,
    grant,
    increment,
    lock,
    put,
    range_of,
    set_alarm,
    set_feature_level,
    sorted_range,
    transaction,
)
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.kvstore.work_steps import complete
from tests import marks
from tests.unit.kvstore.helpers import apply, restore, snapshot


class LevelTestCase(SynchronousTestCase):
    """A store at feature level 1."""

    def setUp(self) -> None:
        self.store = Store()
        apply(self.store, set_feature_level(1))

    def apply(self, *batch: Command, at_ms: int = 0) -> Any:
        """Apply commands, and return the result of the last one."""
        return apply(self.store, *batch, at_ms=at_ms)[-1]

    def keys(self, operation: Command) -> list[bytes]:
        """Return the keys that a range returns."""
        _, _, _, ((_, items, _, _),) = self.apply(transaction([], [operation]))
        return [key for key, _ in items]


class FeatureLevelTests(LevelTestCase):
    """The level itself."""

    def test_same_bytes_at_level_0(self) -> None:
        """At level 0, snapshots and digests are those of earlier programs; a later level changes both."""
        raised, lowered, never = self.store, Store(), Store()
        apply(lowered, set_feature_level(1), set_feature_level(0))
        apply(never)
        self.assertEqual(snapshot(lowered), snapshot(never))
        self.assertEqual(msgpack.unpackb(snapshot(never)[0])[1], 2)
        self.assertEqual(len(msgpack.unpackb(snapshot(never)[0])), 12)
        self.assertNotEqual(raised.digest(), never.digest())
        self.assertEqual(restore(snapshot(raised)).feature_level, 1)

    def test_data_of_the_level(self) -> None:
        """The level cannot be lowered while a lease has a chosen id above the counter, or there are alarms."""
        self.apply(grant(10, 7), set_alarm(1, 1, active=True))
        self.assertEqual(self.apply(set_feature_level(0)), (FEATURES_IN_USE, ("leases with chosen ids", "alarms")))
        self.apply(set_alarm(1, 1, active=False), expire(9), at_ms=10)
        self.assertEqual((self.store.feature_level, self.apply(set_feature_level(0))), (1, (OK, 0)))

    def test_unknown_level(self) -> None:
        """A node stops if it must apply a level that its program does not implement."""
        self.assertRaises(InvariantViolation, self.apply, set_feature_level(HIGHEST_LEVEL + 1))


class ChosenLeaseTests(LevelTestCase):
    """Leases whose ids clients choose (B105)."""

    def test_in_use(self) -> None:
        """The id of a lease, of a lock's holder and of a waiting ticket cannot be chosen."""
        self.assertEqual(self.apply(grant(100, 2**63 - 1)), (OK, 2**63 - 1))
        self.apply(lock(b"l", ttl_ms=100), lock(b"l", ttl_ms=100, wait_ms=50))
        for lease in (1, 2, 2**63 - 1):
            self.assertEqual(self.apply(grant(100, lease)), (LEASE_EXISTS, lease))

    def test_counter(self) -> None:
        """The counter for leases and tickets skips chosen ids."""
        self.apply(grant(100, 1), grant(100, 3))
        self.assertEqual(self.apply(grant(100)), (OK, 2))
        self.assertEqual(self.apply(lock(b"l", ttl_ms=100)), (OK, 1, 4, 4))

    def test_expired(self) -> None:
        """The id of an expired lease can be chosen again; its keys are deleted first."""
        self.apply(grant(10, 5), put(b"k", b"", lease=5))
        self.assertEqual(self.apply(grant(10, 5), at_ms=10), (OK, 5))
        self.assertEqual((self.store.get(b"k"), self.store.leases(limit=9)), (None, [(5, 10, 20, 0)]))


class EtcdRulesTests(LevelTestCase):
    """Transactions by the rules of etcd (B104)."""

    def succeeds(self, *compares: Any, flags: int = ETCD_RULES) -> bool:
        return bool(self.apply(transaction(compares, [], flags=flags))[2])

    def test_missing_key(self) -> None:
        """The value of a missing key is neither equal nor different; its numbers are 0."""
        different = compare(TARGET_VALUE, NOT_EQUAL, b"k", b"v")
        self.assertEqual((self.succeeds(different), self.succeeds(different, flags=0)), (False, True))
        self.assertTrue(
            self.succeeds(compare(TARGET_VERSION, EQUAL, b"k", 0), compare(TARGET_VERSION, GREATER, b"k", -1))
        )

    def test_range(self) -> None:
        """A compare of a range must hold for each key; without any, it is that of a missing key."""
        exists = compare(TARGET_CREATE_REVISION, GREATER, b"", 0, end=b"")
        self.assertEqual((self.succeeds(exists), self.succeeds(exists, flags=0)), (False, True))
        self.apply(put(b"a", b"1"), put(b"b", b"2"))
        self.assertTrue(self.succeeds(exists))
        self.assertFalse(self.succeeds(compare(TARGET_VALUE, EQUAL, b"", b"1", end=b"")))

    def test_nested_compares(self) -> None:
        """Nested transactions are decided by the state before the whole transaction."""
        nested = transaction([compare(TARGET_VERSION, EQUAL, b"k", 0)], [put(b"new", b"")])
        for flags, expected in ((0, False), (ETCD_RULES, True)):
            _, _, _, (_, (_, succeeded, _)) = self.apply(
                delete(b"k"), transaction([], [put(b"k", b""), nested], flags=flags)
            )
            self.assertEqual((flags, succeeded), (flags, expected))

    def test_overlapping_deletes(self) -> None:
        """A key can be deleted several times; only the first delete finds it."""
        self.apply(put(b"a", b""))
        command = transaction([], [delete(b"a"), delete_range(b"", b""), delete(b"a")], flags=ETCD_RULES)
        CommandChecker(CommandLimits()).check(command)
        self.assertEqual(self.apply(command), (OK, 2, True, ((DELETE, True), (DELETE_RANGE, 0), (DELETE, False))))
        for later in (put(b"a", b""), increment(b"a", 1)):
            both = transaction([], [delete_range(b"", b""), later], flags=ETCD_RULES)
            self.assertRaises(BadRequest, CommandChecker(CommandLimits()).check, both)


class RangeTests(LevelTestCase):
    """Sorted ranges, and deletes that return the records (B104)."""

    def setUp(self) -> None:
        super().setUp()
        self.apply(put(b"c", b"1"), put(b"a", b"3"), put(b"b", b"2"), put(b"c", b"2"))  # revisions 1 to 4

    def test_sorted(self) -> None:
        """Any field can be sorted by, in both directions; equal fields are in the order of the keys."""
        self.assertEqual(self.keys(sorted_range(b"", b"", sort_by=TARGET_CREATE_REVISION)), [b"c", b"a", b"b"])
        self.assertEqual(self.keys(sorted_range(b"", b"", 2, REVERSE, sort_by=TARGET_MOD_REVISION)), [b"c", b"b"])
        self.assertEqual(self.keys(sorted_range(b"", b"", 0, REVERSE, sort_by=TARGET_VALUE)), [b"a", b"b", b"c"])
        self.assertEqual(self.keys(sorted_range(b"", b"", 2, REVERSE)), [b"c", b"b"])

    def test_bounds(self) -> None:
        """Bounds select records before the limit; the number of keys does not depend on them."""
        query = sorted_range(b"", b"", 1, KEYS_ONLY, min_mod_revision=3, max_create_revision=3)
        _, _, _, ((_, items, count, has_more),) = self.apply(transaction([], [query]))
        self.assertEqual((items, count, has_more), (((b"b", (b"", 3, 3, 1, 0)),), 3, True))
        self.assertEqual(self.keys(sorted_range(b"", b"", max_mod_revision=3)), [b"a", b"b"])
        self.assertEqual(self.keys(sorted_range(b"", b"", min_create_revision=2)), [b"a", b"b"])
        self.assertEqual(
            self.apply(transaction([], [sorted_range(b"", b"", flags=COUNT_ONLY)]))[3], ((RANGE, (), 3, None),)
        )

    def test_size(self) -> None:
        """A complete range or deleted records that are too large for an answer are refused, and nothing changes."""
        command = transaction([], [sorted_range(b"", b"")])
        self.patch(transactions, "RECORD_BYTES", MAX_READ_BYTES // 3 + 1)
        digest = self.store.digest()
        for refused in (command, delete_range(b"", b"", PREVIOUS)):
            self.assertEqual((self.apply(refused), self.store.digest()), ((ANSWER_TOO_LARGE,), digest))
        self.assertEqual(complete(self.store.read_transaction(command))[3][0][2:], (3, False), "it is not in the log")

    def test_outside_of_the_log(self) -> None:
        """A transaction that is not in the log cannot write."""
        snapshot_before = snapshot(self.store)
        self.assertRaises(ValueError, complete, self.store.read_transaction(transaction([], [get(b"a"), delete(b"a")])))
        self.assertEqual(snapshot(self.store), snapshot_before)

    def test_deleted_records(self) -> None:
        """A delete can return the records, alone and in a transaction."""
        record = (b"3", 2, 2, 1, 0)
        self.assertEqual(self.apply(delete_range(b"a", b"b", PREVIOUS)), (OK, 5, 1, ((b"a", record),)))
        result = self.apply(transaction([], [delete_range(b"a", b"c", PREVIOUS)]))
        self.assertEqual(result, (OK, 6, True, ((DELETE_RANGE, 1, ((b"b", (b"2", 3, 3, 1, 0)),)),)))


class PutTests(LevelTestCase):
    """Puts that keep the value or the lease, and counters."""

    def test_kept(self) -> None:
        """A put can change only the value or only the lease of an existing key."""
        self.apply(grant(100), grant(100), put(b"k", b"v", lease=1))
        self.apply(put(b"k", None, EXISTS, lease=2))
        self.assertEqual(self.store.get(b"k"), (b"v", 1, 2, 2, 2))
        self.apply(transaction([], [put(b"k", b"w", EXISTS, lease=KEEP_LEASE)]), put(b"k", None, EXISTS))
        self.assertEqual(self.store.get(b"k"), (b"w", 1, 4, 4, 0))

    def test_missing_key(self) -> None:
        """Without the key, such a put fails, also as a part of a transaction, which then changes nothing."""
        self.assertEqual(self.apply(put(b"k", None, EXISTS)), (PRECONDITION_FAILED, 0))
        command = transaction([], [put(b"other", b""), put(b"k", None, EXISTS)])
        self.assertEqual((self.apply(command), self.store.revision), ((PRECONDITION_FAILED, 0), 0))

    def test_counter_with_a_ttl(self) -> None:
        """A counter expires some time after its first increment; later ones do not extend the time."""
        self.assertEqual(self.apply(increment(b"n", 2, 100)), (OK, 1, 2, 1))
        self.assertEqual(self.apply(increment(b"n", 1, 100), at_ms=60), (OK, 2, 3, 1))
        self.apply(expire(9), at_ms=100)
        self.assertEqual((self.store.get(b"n"), self.store.lease_count), (None, 0))

    def test_counter_in_a_transaction(self) -> None:
        """Counters can be operations of a transaction. If one is not a number, nothing has changed."""
        command = transaction([], [increment(b"n", 2, 100), increment(b"m", -1), put(b"k", b"v")])
        self.assertEqual(self.apply(command), (OK, 1, True, ((INCREMENT, 2, 1), (INCREMENT, -1), (PUT,))))
        digest = self.store.digest()
        self.assertEqual(self.apply(transaction([], [increment(b"x", 1, 9), increment(b"k", 1)])), (NOT_A_NUMBER,))
        self.assertEqual(self.store.digest(), digest)


@marks.long
class AlarmTests(LevelTestCase):
    """The alarms of etcd's API."""

    def test_alarms(self) -> None:
        """Alarms are stored once, in order, in a limited number, and in snapshots."""
        self.assertEqual(self.apply(set_alarm(2**64 - 1, 1, active=True), set_alarm(3, 2, active=True)), (OK, True))
        self.assertEqual(self.apply(set_alarm(3, 2, active=True)), (OK, False))
        self.assertEqual(restore(snapshot(self.store)).alarms, ((3, 2), (2**64 - 1, 1)))
        self.apply(*(set_alarm(member, 1, active=True) for member in range(2 * MAX_ALARMS)))
        self.assertEqual(len(self.store.alarms), MAX_ALARMS)


class CheckTests(SynchronousTestCase):
    """The checks of commands before they are proposed."""

    def test_valid(self) -> None:
        """The constructors return valid commands."""
        checker = CommandChecker(CommandLimits())
        for command in (
            *(put(b"k", None, EXISTS), put(b"k", None, EXISTS, lease=4), put(b"k", None, EXISTS, ttl_ms=5_000)),
            *(grant(5_000, 2**63 - 1), increment(b"k", 1, 5_000), delete_range(b"", b"", PREVIOUS)),
            transaction([], [sorted_range(b"", b"", 5_000, sort_by=4), increment(b"k", 1, 5_000)], flags=ETCD_RULES),
        ):
            checker.check(command)

    def test_invalid(self) -> None:
        """Malformed options are refused with the name of the field."""
        checker = CommandChecker(CommandLimits())
        for field, command in (
            ("value", put(b"k", None)),
            ("value", put(b"k", None, EXISTS)[:5]),
            ("lease", grant(5_000, 2**63)),
            ("ttl", increment(b"k", 1, 1)),
            ("flags", delete_range(b"", b"", 2)),
            ("flags", transaction([], [], flags=2)),
            ("flags", transaction([], [range_of(b"", b"", 1, 16)])),
            ("flags", transaction([], [(*range_of(b"", b"", 1, 0, 5), 1, 0, 0, 0, 0)])),
            ("limit", transaction([], [range_of(b"", b"", 0)])),
            ("sort", transaction([], [sorted_range(b"", b"", sort_by=5)])),
            ("bound", transaction([], [sorted_range(b"", b"", min_mod_revision=-1)])),
        ):
            error = self.assertRaises(BadRequest, checker.check, command)
            self.assertTrue(str(error).startswith(field), f"{command}: {error}")
