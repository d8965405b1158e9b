"""The wrapper that encrypts the records of an engine."""

import os
import random
from functools import partial
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.engine.commit_files import export_snapshot, read_commit
from raftkv.engine.sealed_engine import SealedEngine, table_name
from raftkv.errors import CorruptData, KeyUnavailable
from raftkv.kvstore import Store
from raftkv.kvstore.commands import delete, put
from raftkv.kvstore.commit_chunks import OverlayRecords
from raftkv.offline.archive_replay import StoredFile, read_snapshot
from raftkv.persistence.file_cipher import NO_KEYS, Keyring
from tests import marks
from tests.unit.engine.engine_stores import Commits, real_engine
from tests.unit.kvstore.helpers import apply, snapshot
from tests.unit.persistence.sample_keys import CANARY, WRONG, keys


class RocksTests(SynchronousTestCase):
    engine_name = "rocksdb"

    def setUp(self) -> None:
        self.stored = real_engine(self.engine_name, self.mktemp())
        self.engine = SealedEngine(self.stored, Keyring(keys("k1", "k2"), os.urandom))
        self.commits = Commits(self.engine)
        self.label = self.commits.label
        self.first, self.second = table_name("a", self.label), table_name("b", self.label)

    def has_canary(self, table: str) -> bool:
        return any(CANARY in file.read_bytes() for file in Path(self.engine.disk.root, "engine", table).iterdir())

    def test_other_key(self) -> None:
        """A table with another key has the changed records, and no bytes of the previous one."""
        self.engine.write("plain", "", [(b"a", CANARY), (b"b", CANARY), (b"d", CANARY)])
        self.engine.write(self.first, "plain", [(b"a", None), (b"c", b"new"), (b"d", b"changed")])
        self.assertEqual([self.has_canary("plain"), self.has_canary(self.first)], [True, False])
        table, expected = self.engine.open(self.first), [(b"b", CANARY), (b"c", b"new"), (b"d", b"changed")]
        self.assertEqual([*table.items(b"", None, reverse=True)], expected[::-1])
        self.assertEqual([table.get(b"a"), *table.get_many([b"a", b"b"])], [None, None, CANARY])
        self.engine.write(self.second, self.first, [], defragment=True)
        self.engine.write("again", self.second, [])
        self.assertEqual([*self.stored.open("again").items(b"", None)], expected)

    def test_nonces(self) -> None:
        """A commit that is repeated, as after a crash or on a copy of the directory, uses other nonces."""
        nonces = set()
        self.engine.write(self.first, "", [])
        for _ in range(3):
            self.engine.write(self.second, self.first, [(b"%02d" % number, b"same") for number in range(50)])
            nonces |= {sealed[-12:] for _, sealed in self.stored.open(self.second).items(b"", None)}
            self.engine.remove(self.second)
        self.assertEqual(len(nonces), 150)

    def test_changed_record(self) -> None:
        """A record that was moved, cut or replaced by plain text is damage, in spite of valid checksums."""
        self.engine.write(self.first, "", [(b"a", CANARY)])
        sealed = self.stored.open(self.first).get(b"a")
        changes = [(b"a", sealed[1:]), (b"b", sealed), (b"c", b""), (b"d", CANARY * 4)]
        self.stored.write(self.second, self.first, changes)
        table = self.engine.open(self.second)
        for key, _ in changes:
            self.assertRaises(CorruptData, table.get, key)
            self.assertRaises(CorruptData, table.get_many, [key])
            self.assertRaises(CorruptData, next, table.items(key, None))

    def test_wrong_key(self) -> None:
        """The table's key is checked even if its commit is not encrypted."""
        self.commits.engine = SealedEngine(self.stored, Keyring(keys("none", "k1"), os.urandom))
        store = Store(OverlayRecords)
        apply(store, put(b"a", CANARY))
        self.commits.commit(store)
        for keyring in (NO_KEYS, Keyring(WRONG)):
            self.assertRaises(KeyUnavailable, read_commit, self.engine.disk, self.commits.newest.info, keyring)
            self.assertRaises(KeyUnavailable, SealedEngine(self.stored, keyring).open, self.commits.newest.table)

    @marks.long.only_in("RocksTests")
    def test_past_values(self) -> None:
        """Large replaced values are read from encrypted commits and snapshots, across changes of the table's key."""
        store, twin, rng = Store(OverlayRecords), Store(), random.Random(1)
        for number, key_id in enumerate(("k1", "k2", "none", "k1")):
            batch = [*(put(b"%d" % each, rng.randbytes(9000)) for each in range(number, 12)), delete(b"11")]
            self.assertEqual(apply(store, *batch), apply(twin, *batch))
            self.commits.label = self.engine.keyring.new_cipher(key_id).label
            self.commits.commit(store)
            self.assertEqual(snapshot(store), snapshot(twin))
        self.commits.ingest(self.commits.export())
        self.assertEqual(snapshot(self.commits.open()), snapshot(twin))

    def test_restore(self) -> None:
        """The temporary table of a restore or a recovery is encrypted."""
        store = Store(OverlayRecords)
        apply(store, put(b"a", CANARY))
        self.commits.commit(store)
        disk = self.engine.disk
        place = StoredFile(disk=disk, file=f"snapshots/{self.commits.export().name}", keyring=self.engine.keyring)
        self.assertEqual(read_snapshot(place, lambda *_: None, self.stored)[1].get(b"a"), store.get(b"a"))
        self.assertEqual([*map(self.has_canary, disk.names("engine"))], [False, False])

    @marks.long
    def test_child(self) -> None:
        """A child process reads and writes with the keys."""
        store = Store(OverlayRecords)
        apply(store, put(b"a", CANARY))
        self.commits.commit(store)
        self.assertEqual(self.engine.run(partial(export_snapshot, "job", self.commits.newest)).key_id, "k1")


class LmdbTests(RocksTests):
    engine_name = "lmdb"
