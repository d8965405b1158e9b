"""B110: the tests of the state machine, with a store on an engine."""

import random
import sys
from collections.abc import Callable
from types import ModuleType

from twisted.trial.unittest import SynchronousTestCase

from raftkv.engine import lmdb_buckets, table_base
from raftkv.engine.engine_interface import StorageEngine
from raftkv.kvstore import Store, commit_chunks
from raftkv.kvstore.commands import Result, compact, delete_range, expire, put
from raftkv.kvstore.commit_chunks import CommitView, OverlayRecords
from raftkv.kvstore.namespaces import DEFAULT
from raftkv.snapshot.snapshot_format import SnapshotHead
from raftkv.testing.disk import MemoryDisk
from tests import marks
from tests.simulator.cluster.simulated_engine import SimulatedEngine
from tests.unit.engine.engine_stores import Commits, head_of, real_engine
from tests.unit.kvstore import (
    accounts_test_case,
    test_feature_level_1,
    test_history,
    test_lease_rights,
    test_leases,
    test_locks,
    test_namespaces,
    test_store,
    test_transactions,
    test_twin,
)
from tests.unit.kvstore.helpers import apply


class EngineLife(test_twin.Life):
    """The second store has an engine. Its commits take a while or fail, and it is reopened, exported and ingested."""

    def __init__(self, rng: random.Random, engine: StorageEngine, share: float) -> None:
        super().__init__(rng)
        self.other, self.commits, self.share = Store(OverlayRecords), Commits(engine), share
        self.head: SnapshotHead | None = None

    def chores(self) -> None:
        rng = self.rng
        if rng.random() < 0.2:
            self.carry_out(expire(3))
        if rng.random() < 0.02 and self.reference.revision > 40:
            self.carry_out(compact(self.reference.revision - rng.randrange(40)))
        assert self.other.usage(DEFAULT) == self.store.usage(DEFAULT)
        if rng.random() > self.share:
            return
        if self.head is None:
            self.commit, self.head, self.since = CommitView(self.other), head_of(self.other), []
            self.view = self.commit  # type: ignore[assignment]  # it is only closed
            return
        head, self.head, step = self.head, None, rng.choice(("fail", "commit", "open", "ingest"))
        if step != "fail":
            self.commits.finish(self.commit, head)
        self.commit.close()
        if step == "ingest":
            self.commits.ingest(self.commits.export())
        if step in ("open", "ingest"):
            self.other = self.commits.open()
            for at_ms, commands in self.since:
                apply(self.other, *commands, at_ms=at_ms)


@marks.long
class SimulatedTwinTests(test_twin.TwinTests):
    def setUp(self) -> None:
        super().setUp()
        self.patch(table_base, "BLOCK_KEYS", 2)
        self.patch(commit_chunks, "CHUNK_BYTES", 8)
        self.patch(commit_chunks, "CHUNK_RECORDS", 3)
        self.patch(test_twin, "Life", self.make_life)

    def make_life(self, rng: random.Random) -> EngineLife:
        return EngineLife(rng, SimulatedEngine(MemoryDisk()), 0.06)


@marks.long
class RocksTwinTests(SimulatedTwinTests):
    def make_life(self, rng: random.Random) -> EngineLife:
        return EngineLife(rng, real_engine("rocksdb", self.mktemp()), 0.025)


@marks.long
class LmdbTwinTests(SimulatedTwinTests):
    def make_life(self, rng: random.Random) -> EngineLife:
        self.patch(lmdb_buckets, "BUCKET_BYTES", 30)
        return EngineLife(rng, real_engine("lmdb", self.mktemp()), 0.025)


class TombstoneTests(SynchronousTestCase):
    def test_emptied_range(self) -> None:
        """RocksDB keeps no tombstones of a large range, which each read would have to pass."""
        engine = real_engine("rocksdb", self.mktemp())
        self.patch(sys.modules[type(engine).__module__], "_SKIPPED_KEYS", 32)
        store, commits = Store(OverlayRecords), Commits(engine)
        for batch in ([put(b"%03d" % number, b"") for number in range(500)], [delete_range(b"010", b"490")]):
            apply(store, *batch)
            commits.commit(store)
        files = commits.engine.open(commits.newest.table)._database.live_files()
        self.assertEqual((len(files), store.count(b"", None)), (1, 20), "the files of both commits are merged")


class CommittingStore(Store):
    """Commits after each of its first entries, so that the next one finds all records in the engine."""

    def __init__(self) -> None:
        super().__init__(OverlayRecords)
        self._commits = Commits(SimulatedEngine(MemoryDisk()))

    def apply(self, index: int, payload: bytes) -> list[Result]:
        results = super().apply(index, payload)
        if index < 30:
            self._commits.commit(self)
        return results


def on_engine(module: ModuleType, case: type[SynchronousTestCase]) -> Callable[[], object]:
    """Return a test case like this one, whose stores have an engine."""

    def set_up(self: SynchronousTestCase) -> None:
        for each in (module, accounts_test_case):
            self.patch(each, "Store", CommittingStore)
        case.setUp(self)

    return type(case.__name__, (case,), {"setUp": set_up})


RevisionTests = on_engine(test_store, test_store.RevisionTests)
ConditionTests = on_engine(test_store, test_store.ConditionTests)
MalformedTests = on_engine(test_store, test_store.MalformedTests)
ScanTests = on_engine(test_store, test_store.ScanTests)
PastTests = on_engine(test_history, test_history.PastTests)
EventTests = on_engine(test_history, test_history.EventTests)
BoundedTests = on_engine(test_history, test_history.BoundedTests)
LeaseTests = on_engine(test_leases, test_leases.LeaseTests)
AttachedByAdministratorTests = on_engine(test_lease_rights, test_lease_rights.AttachedByAdministratorTests)
LockTests = on_engine(test_locks, test_locks.LockTests)
ElectionTests = on_engine(test_locks, test_locks.ElectionTests)
TransactionTests = on_engine(test_transactions, test_transactions.TransactionTests)
CounterTests = on_engine(test_transactions, test_transactions.CounterTests)
SeparationTests = on_engine(test_namespaces, test_namespaces.SeparationTests)
LimitTests = on_engine(test_namespaces, test_namespaces.LimitTests)
EtcdRulesTests = on_engine(test_feature_level_1, test_feature_level_1.EtcdRulesTests)
RangeTests = on_engine(test_feature_level_1, test_feature_level_1.RangeTests)
