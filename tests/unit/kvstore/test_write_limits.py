"""``max_scan_keys`` and ``write_bytes_per_second``, as a leader decides them."""

from raftkv.kvstore import commands as c
from raftkv.kvstore.account_commands import remove_namespace, set_namespace
from raftkv.kvstore.account_documents import namespace_command, namespace_document
from raftkv.kvstore.store_restorer import Restorer
from tests.unit.kvstore.accounts_test_case import CONTROL, AccountsTestCase

PUT = c.put(b"other", b"")
ALL = b"k", b"l"


def compare(start=b"k", end=b"l"):
    return c.compare(c.TARGET_VERSION, c.GREATER, start, 0, end=end)


def txn(*operations):
    return c.transaction([], [PUT, *operations])


class WriteLimitsTestCase(AccountsTestCase):
    """A namespace with 20 keys on one lease."""

    def setUp(self):
        super().setUp()
        self.do(c.set_feature_level(7))
        self.team = self.namespace("team")
        self.lease = self.do(c.grant(60_000), self.team)[1]
        self.fill()

    def fill(self):
        for number in range(20):
            self.do(c.put(b"k%02d" % number, b"v", lease=self.lease), self.team)

    def statuses(self, *commands):
        return [result[0] for result in self.together(*((command, self.team) for command in commands))]


class ScanTests(WriteLimitsTestCase):
    """The limit is ten keys."""

    def setUp(self):
        super().setUp()
        self.do(set_namespace("team", max_scan_keys=10))

    def test_refused(self):
        """Every kind of range counts, in both branches, in nested transactions, and together with the others."""
        for command in (
            c.transaction([compare()], [PUT]),
            c.transaction([compare(end=b"k04")] * 3, [PUT]),
            c.transaction([], [PUT], [c.transaction([compare()], [])]),
            c.in_session(b"client", 1, txn(c.range_of(*ALL, 11))),
            txn(c.sorted_range(*ALL)),
            txn(c.sorted_range(*ALL, 1, sort_by=c.TARGET_VERSION)),
            txn(c.sorted_range(*ALL, 1, min_mod_revision=1000)),
            txn(c.range_of(*ALL, 1, c.COUNT_ONLY, revision=2)),
            txn(c.delete_range(*ALL)),
            c.delete_range(*ALL, c.PREVIOUS),
        ):
            self.assertEqual(
                self.refused(command, self.team),
                "quota_exceeded: the write would exceed max_scan_keys of the namespace team, which is 10",
            )

    def test_allowed(self):
        """Small ranges, short pages and counts of large ones pass; so does any range of another namespace."""
        self.do(c.transaction([compare(end=b"k10")], [PUT]), self.team)
        self.do(txn(c.range_of(*ALL, 5), c.range_of(*ALL, 5, c.REVERSE), c.range_of(*ALL, 99, c.COUNT_ONLY)), self.team)
        self.team = self.namespace("free")
        self.lease = 0
        self.fill()
        self.do(c.transaction([compare()] * 9, [PUT]), self.team)

    def test_removal(self):
        """A namespace can be emptied by one delete, or by the end of a lease."""
        self.assertEqual(self.do(c.in_session(b"client", 1, c.delete_range(b"", b"")), self.team)[2], 20)
        self.fill()
        self.do(c.revoke(self.lease), self.team)
        self.assertEqual(self.store.count(b"", None), 0)

    def test_repeat(self):
        """The repeat of an applied transaction gets its answer, although the range has grown beyond the limit."""
        scan = c.transaction([compare(b"n", b"o")], [], [PUT])
        self.do(c.put(b"n", b""), self.team)
        first = self.do(c.in_session(b"client", 2, scan), self.team)
        self.statuses(*(c.put(b"n%d" % each, b"") for each in range(10)))
        self.assertEqual(self.result(c.in_session(b"client", 2, scan), self.team), first)
        for sequence in (1, 3):
            self.assertIn("max_scan_keys", self.refused(c.in_session(b"client", sequence, scan), self.team))
        self.do(c.in_session(b"client", 2 + c.SESSION_WINDOW, PUT), self.team)
        self.assertEqual(self.statuses(c.in_session(b"client", 2, scan)), [c.SEQUENCE_TOO_OLD])

    def test_deleted_keys(self):
        """They count only for a read of an earlier revision."""
        revision = self.do(c.delete_range(*ALL), self.team)[1]
        self.do(txn(c.sorted_range(*ALL)), self.team)
        self.assertIn("max_scan_keys", self.refused(txn(c.sorted_range(*ALL, revision=revision - 1)), self.team))

    def test_unreadable_revision(self):
        """A revision that does not exist gets its usual error."""
        self.do(c.compact(5))
        for revision, status in ((2, c.COMPACTED), (999, c.FUTURE_REVISION)):
            self.assertEqual(self.statuses(txn(c.get(b"k00", revision))), [status])

    def test_pending_keys(self):
        """Keys count from when they are admitted, and only once after they are applied."""
        puts, scan = [c.put(b"n%d" % each, b"") for each in range(6)], [compare(b"n", b"o")]
        self.assertEqual(self.statuses(*puts, c.transaction(scan * 2, [PUT]))[-1], c.QUOTA_EXCEEDED)
        self.do(c.transaction(scan, [PUT]), self.team)

    def test_keys_that_never_arrive(self):
        """Keys that were admitted, and then refused as by a full cluster, are forgotten although the log stays."""
        patch = self.patch(type(self.store), "apply", lambda *entry: [])
        self.statuses(*(c.put(b"n%d" % each, b"") for each in range(11)))
        patch.restore()
        self.now_ms += 1
        self.do(c.transaction([compare(b"n", b"o")], [PUT]), self.team)

    def test_large_values(self):
        """4 KiB count as a key, whether a transaction reads, compares or deletes them. Single writes always pass."""
        large = c.put(b"large", bytes(50_000))
        self.assertEqual(self.statuses(large, txn(c.get(b"large"))), [c.OK, c.QUOTA_EXCEEDED])
        revision = self.store.revision
        for command in (
            txn(c.get(b"large")),
            txn(c.delete(b"large")),
            txn(c.range_of(b"k", b"m", 1, c.REVERSE)),
            c.transaction([compare(b"large", None)], [PUT]),
        ):
            self.assertIn("max_scan_keys", self.refused(command, self.team))
        self.assertEqual(self.statuses(large, c.delete(b"large")), [c.OK, c.OK])
        self.assertIn("max_scan_keys", self.refused(txn(c.get(b"large", revision)), self.team))


class RateTests(WriteLimitsTestCase):
    """The rate is 4,000 bytes a second."""

    def setUp(self):
        super().setUp()
        self.do(set_namespace("team", write_bytes_per_second=4000))

    def test_debt(self):
        """A write may exceed the rate. The next one is told how long to wait, and idle time does not add up."""
        self.now_ms += 60_000
        self.do(c.put(b"large", bytes(15_000)), self.team)
        error = c.error_of_result(PUT, self.result(PUT, self.team))
        self.assertEqual(str(error), "the namespace team is over its limit of 4000 (write_bytes_per_second)")
        self.assertEqual((error.code, error.retry_after_seconds), ("overloaded", 4))
        self.do(PUT, CONTROL._replace(namespace="team"))
        self.now_ms += 4000
        self.do(PUT, self.team)

    def test_costs(self):
        """Small requests use up the rate by their operations, by the keys in their ranges, or by a value they keep."""
        self.do(c.put(b"large", bytes(4000)), self.team)
        for command in (
            txn(*(c.get(b"%d" % number) for number in range(16))),
            c.transaction([compare()], [PUT]),
            c.put(b"large", None, expect=c.EXISTS),
        ):
            self.now_ms += 10_000
            self.assertEqual(self.statuses(command, PUT), [c.OK, c.RATE_EXCEEDED], command)

    def test_upkeep(self):
        """With a debt, a lease can be renewed and revoked. A release with a range or a large operand has to wait."""
        self.do(c.put(b"large", bytes(15_000)), self.team)
        for condition in (compare(), c.compare(c.TARGET_VALUE, c.NOT_EQUAL, b"k00", bytes(4000))):
            self.assertEqual(self.statuses(c.transaction([condition], [c.delete(b"k00")])), [c.RATE_EXCEEDED])
        self.assertEqual(self.statuses(c.keepalive(self.lease), c.delete(b"k00"), c.revoke(self.lease)), [c.OK] * 3)

    def test_limited_upkeep(self):
        """Releases have the bytes of one second, and other writes then wait for these too."""
        statuses = self.statuses(*(c.delete(b"k%02d" % number) for number in range(20)), PUT)
        self.assertEqual(statuses, [c.OK] * 16 + [c.RATE_EXCEEDED] * 5)

    def test_beside_requests(self):
        """A write that this rate refuses does not count against ``requests_per_second``."""
        self.do(set_namespace("team", requests_per_second=2))
        self.assertEqual(self.statuses(c.put(b"large", bytes(4000)), PUT), [c.OK, c.RATE_EXCEEDED])
        self.now_ms += 200
        self.do(PUT, self.team)


class StateTests(WriteLimitsTestCase):
    """The limits as a part of the accounts."""

    def test_level(self):
        """The level cannot be lowered while one is set, which is a change in the audit trail."""
        for removal in (set_namespace("team", max_scan_keys=0), remove_namespace("team", force=True)):
            changes = self.store.accounts.last_change
            self.do(c.set_feature_level(7))
            self.do(set_namespace("team", max_scan_keys=1))
            self.assertEqual(self.store.accounts.last_change, changes + 1)
            self.assertEqual(self.result(c.set_feature_level(6))[0], c.FEATURES_IN_USE)
            self.do(removal)
            self.do(c.set_feature_level(6))

    def test_document(self):
        """Writing back a document without them removes them."""
        document = namespace_document(self.store, self.store.accounts.namespace("team"), 0)
        limited = namespace_command("team", {**document, "write_bytes_per_second": 1})
        self.do(limited)
        self.do(namespace_command("team", document))
        self.assertEqual(self.store.accounts.write_limit_table.rows, {})

    def test_snapshot(self):
        """They are in snapshots and in the digest."""
        self.do(set_namespace("team", max_scan_keys=10))
        restorer = Restorer()
        for chunk in self.store.capture():
            restorer.feed(chunk)
        digest, self.store = self.store.digest(), restorer.finish()
        self.assertEqual(self.store.digest(), digest)
        self.assertIn("max_scan_keys", self.refused(c.transaction([compare()], [PUT]), self.team))
