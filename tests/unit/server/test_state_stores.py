"""The contract of a state store, for snapshot files and for an engine."""

import errno
from dataclasses import replace
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from raftkv.errors import SnapshotFailed
from raftkv.kvstore import commit_chunks
from raftkv.kvstore.commands import compact
from raftkv.raft.messages import SnapshotMeta
from raftkv.server.snapshots.state_store import StateStore
from raftkv.snapshot.snapshot_file import SnapshotInfo
from tests.unit.engine.engine_test_case import EngineTestCase


class FileStoreTests(EngineTestCase):
    """The store of a running node whose snapshotter has nothing to do."""

    engine = "memory"
    folder = "snapshots"  # of the saved states

    def setUp(self) -> None:
        self.begin(engine=self.engine, snapshot_threshold_bytes=10**6)
        self.write(5)

    @property
    def states(self) -> StateStore:
        return self.replica().snapshotter.states

    def result(self, deferred: Deferred[Any]) -> Any:
        results: list[Any] = []
        deferred.addBoth(results.append)
        self.until(lambda: results)
        return results[0]

    def meta(self) -> SnapshotMeta:
        node, index = self.replica().driver.node, self.replica().state().applied_index
        configuration, configuration_index = node.committed_configuration(index)
        return SnapshotMeta(
            index=index, term=node.current_term, configuration=configuration, configuration_index=configuration_index
        )

    def save(self) -> Deferred[SnapshotInfo]:
        store = self.replica().state()
        return self.states.write(self.states.capture(store), self.meta(), store.revision, float)

    def load(self, meta: SnapshotMeta) -> Any:
        return self.result(self.states.load(meta, is_first=False, attempted=lambda failure: None))

    def export(self, index: int) -> Any:
        return self.result(self.states.export(index, saved=None, before_writing=lambda: None))

    def test_captured_state(self) -> None:
        """A load returns the state of the capture, without later writes."""
        store, meta = self.replica().state(), self.meta()
        view, revision, digest = self.states.capture(store), store.revision, store.digest()
        self.write(3)
        writing = self.states.write(view, meta, revision, float)
        self.assertTrue(self.states.is_busy and self.states.is_writing)
        info = self.result(writing)
        self.assertEqual((info.meta, info.revision, self.states.is_busy), (meta, revision, False))
        self.assertEqual(self.states.states.list(), [info])
        self.assertEqual(self.load(meta).digest(), digest)

    def test_export(self) -> None:
        """An export has the saved state; there is none for an entry that is not saved."""
        index = self.meta().index
        self.assertIs(self.export(index), None)
        self.result(self.save())
        info = self.export(index)
        self.assertEqual((info.meta.index, self.disk.names("snapshots")), (index, [info.name]))
        self.assertEqual(self.export(index - 1), info)
        self.assertIs(self.export(index + 1), None)

    def test_damaged_export(self) -> None:
        """A damaged snapshot file is never provided."""
        self.result(self.save())
        self.export(1)
        self.damage("snapshots")
        self.assertEqual(self.export(1), self.states.states.beside("snapshots").newest())

    def test_cancel(self) -> None:
        """A cancelled write leaves no file, and the next one has all changes."""
        writing = self.save()
        self.states.cancel()
        self.result(writing).trap(CancelledError)
        self.advance(0.1)
        self.assertEqual(self.disk.names(self.folder), [])
        self.write(1)
        digest = self.replica().state().digest()
        self.assertEqual(self.load(self.result(self.save()).meta).digest(), digest)

    def test_no_space(self) -> None:
        """A write without space fails, leaves no file, and can be repeated."""
        self.disk.fail_next("write", f"{self.folder}/", code=errno.ENOSPC)
        self.result(self.save()).trap(SnapshotFailed)
        self.advance(0.1)
        self.assertEqual(self.disk.names(self.folder), [])
        self.assertNotIsInstance(self.result(self.save()), Failure)

    def test_keep_only(self) -> None:
        """After all other states were removed, an older snapshot is loaded."""
        digest, older = self.replica().state().digest(), self.result(self.save())
        self.export(older.meta.index)
        self.write(1)
        self.result(self.save())
        self.result(self.states.keep_only(older.meta))
        self.assertEqual(self.load(older.meta).digest(), digest)
        self.assertEqual([info.meta for info in self.states.states.list()], [older.meta])
        self.assertFalse(self.states.is_replacing)

    def test_missing_state(self) -> None:
        """A state that was never saved cannot be loaded."""
        self.assertIsInstance(self.load(replace(self.meta(), index=99)), Failure)


class EngineStoreTests(FileStoreTests):
    engine = "rocksdb"
    folder = "commits"

    def test_long_history(self) -> None:
        """The job fetches a long history itself, and gets that of the capture, even if it is compacted meanwhile."""
        self.begin(snapshot_threshold_bytes=10**6, history_max_revisions=1000)
        self.write(100)
        store, meta, worker = self.replica().state(), self.meta(), self.cluster.nodes["n1"].life.workers[3]
        self.patch(commit_chunks, "SEGMENT_REVISIONS", 10)
        worker.stall()
        saving = self.save()
        self.write(3)
        self.replica().write([compact(store.revision)], lambda outcome: None)
        self.advance(1)
        worker.resume()
        self.result(saving)
        loaded = self.load(meta).records.history
        self.assertEqual([key for key, _, _ in loaded.slots_after(0)], self.acknowledged[:-3])
