"""The total of the deleted records, and the leases that are due, follow a store under random commands."""

import random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store
from raftkv.kvstore.commands import (
    EXISTS,
    compact,
    delete,
    delete_range,
    expire,
    grant,
    keepalive,
    pack_batch,
    put,
    revoke,
    transaction,
)
from raftkv.kvstore.deleted_records import DeletedRecords
from tests import marks


class StoreTestCase(SynchronousTestCase):
    def setUp(self):
        self.store = Store()
        self.now_ms = 0
        self.rng = random.Random(1)

    def apply(self, *commands):
        return self.store.apply(self.store.applied_index + 1, pack_batch(self.now_ms, 0, commands))


class DeletedRecordsTests(StoreTestCase):
    def deleted_from(self, first):
        revisions = self.store.changes(first, 10**6)
        olds = [
            (change.key, change.previous[0]) for _, changes in revisions for change in changes if change.record is None
        ]
        return sum(350 + len(key) + len(value) * (len(value) < 1024) for key, value in olds)

    @marks.long
    def test_follows(self):
        """It has the deletes of all sizes of revisions, without large values and compacted revisions."""
        deleted, rng = DeletedRecords(lambda: self.store), self.rng
        for _ in range(40):
            self.apply(*[put(b"%03d" % n, bytes(rng.choice((9, 2000)))) for n in range(rng.choice((3, 700)))])
            self.apply(rng.choice((delete(b"001"), delete_range(b"002", b"020"), delete_range(b"", b""))))
            if rng.random() < 0.3:
                self.apply(compact(self.store.revision - 2))
            if rng.random() < 0.1:
                self.store = Store()
                self.apply(put(b"k", b""))
            self.assertEqual(deleted.size_bytes, self.deleted_from(max(self.store.compact_revision, 1)))
            if first := deleted.first_within(room_bytes := deleted.size_bytes // 2):
                self.assertTrue(self.deleted_from(first) <= room_bytes < self.deleted_from(first - 1))

    def test_tidied_during_transaction(self):
        """A transaction that fails does not put back the tombstone of a compacted delete."""
        self.apply(put(b"gone", b""), delete(b"gone"), *[put(b"k%d" % n, b"") for n in range(2000)])
        self.apply(compact(self.store.revision))
        failing = transaction([], [put(b"gone", b""), delete_range(b"k", b"l"), put(b"absent", None, EXISTS)])
        self.assertIsNone(self.store.begin(self.store.applied_index + 1, pack_batch(0, 0, [failing]), 10))
        self.assertFalse(self.store.tidy(10**6))
        while self.store.resume() is None:
            pass
        self.assertEqual((self.store.key_count, self.store.records.tombstones.size), (2000, 0))


class DueLeasesTests(StoreTestCase):
    def test_order(self):
        """The due leases are those that an ``EXPIRE`` ends, in its order, whatever was renewed or revoked."""
        rng, table = self.rng, self.store.lease_table
        for _ in range(150):
            self.now_ms += rng.randrange(20)
            self.apply(*[grant(rng.randrange(1, 400)) for _ in range(rng.randrange(20))])
            self.apply(*[rng.choice((keepalive, revoke))(each) for each in table.numbers() if rng.random() < 0.2])
            due = [*filter(None, table.deadlines.due_in_order(self.now_ms))]
            self.assertEqual(sorted(due), sorted(table.deadlines.due(self.now_ms)))
            before, limit = {*table.numbers()}, rng.randrange(1, 3)
            self.apply(expire(limit))
            self.assertEqual(before - {*table.numbers()}, {*due[:limit]})
