"""A snapshot with valid checksums and wrong content is a damaged one."""

from typing import Any

from raftkv.errors import CorruptData, Fenced
from raftkv.kvstore.commands import get, put, transaction
from raftkv.kvstore.snapshot_chunks import HISTORY, RECORDS
from raftkv.offline.directory_inspection import inspect
from tests import marks
from tests.simulator.features.wrong_snapshots import falsify
from tests.unit.engine.engine_test_case import EngineTestCase


class RepairTestCase(EngineTestCase):
    def prepare(self, nodes: int, snapshots: int = 2, **config: Any) -> None:
        """Start a cluster that ``n1`` leads, with entries before and after each snapshot."""
        self.begin(nodes, **{"engine": "memory", "snapshot_threshold_bytes": 2**30, **config})
        self.cluster.transfer_leadership("n1")
        self.until(lambda: self.cluster.leader() == "n1")
        for _ in range(snapshots):
            self.take(*self.cluster.names)
        self.write(2)

    def take(self, *names: str) -> None:
        for _ in range(3):  # enough to end a segment of the log
            self.replica().write([put(b"large", bytes(5000))], lambda outcome: None)
            self.write(1)
        self.advance(0.1)
        for name in names:
            self.replica(name).backups.take("stale")
        self.advance(0.5)

    def assert_repaired(self, *, fetched: int) -> None:
        """Check that all nodes serve all keys, and that ``n1`` has no wrong snapshot."""
        self.advance(1)
        self.until_ready(*self.cluster.names)
        for name in self.cluster.names:
            self.assert_has(self.acknowledged, name)
        self.assertEqual((self.cluster.failure, self.write(1)), (None, ""))
        self.assertEqual(self.replica().counters()["states_fetched"], fetched)
        if self.config["engine"] == "memory":
            self.assertEqual(inspect(self.disk).damage, [])


class StartTests(RepairTestCase):
    def test_check(self) -> None:
        """The inspection of a directory names the file."""
        for kind in (RECORDS, HISTORY):
            self.prepare(1)
            name = falsify(self.disk, kind)
            self.assertIn(name, "".join(inspect(self.disk).damage))

    def test_own_files(self) -> None:
        """A single node uses its older snapshot or its whole log, also while it changes to an engine."""
        for kind, snapshots, engine in ((RECORDS, 2, "memory"), (HISTORY, 1, "memory"), (RECORDS, 2, "rocksdb")):
            self.prepare(1, snapshots)
            falsify(self.disk, kind)
            self.restart(engine=engine)
            self.assert_repaired(fetched=0)

    def test_entry_needs_the_history(self) -> None:
        """The fault may be met by an entry of the log."""
        self.prepare(1)
        self.replica().write([transaction([], [get(b"large", revision=2), put(b"k", b"")])], lambda outcome: None)
        self.write(1)
        falsify(self.disk, HISTORY)
        self.restart()
        self.assert_repaired(fetched=0)

    def test_all_nodes(self) -> None:
        """Nodes that have their own files need no healthy member."""
        self.prepare(3)
        for name, node in self.cluster.nodes.items():
            self.cluster.crash(name, power_loss=False)
            falsify(node.disk, HISTORY)
        self.cluster.start_all()
        self.assert_repaired(fetched=0)

    @marks.long
    def test_from_the_leader(self) -> None:
        """Without an older snapshot, the node raises an alarm and fetches the state, also after a crash meanwhile."""
        for kind in (RECORDS, HISTORY):
            self.prepare(3, max_snapshots=1)
            falsify(self.disk, kind)
            for _ in range(2):
                self.restart()
                self.until(lambda: "snapshot_wrong" in self.replica().status()["alarms"])
            self.assert_repaired(fetched=1)

    def test_only_copy(self) -> None:
        """A single node without an older snapshot stops, and keeps the file."""
        self.prepare(1, max_snapshots=1)
        name = falsify(self.disk, RECORDS)
        errors: list[BaseException] = []
        self.cluster.node_failed = lambda name, error: errors.append(error)
        self.restart()
        self.advance(1)
        self.assertIsInstance(errors[0], CorruptData)
        self.assertRegex(str(errors[0]), f"{name}.*restore a backup")
        self.assertIn(name, self.disk.names("snapshots"))


@marks.long
class RunningTests(RepairTestCase):
    def test_value_changes_in_memory(self) -> None:
        """No snapshot or backup is made of a changed value, and the node gets the right one back."""
        for nodes in (1, 3):
            self.prepare(nodes)
            records = self.replica().state().records._by_key
            records[b"key0"] = (b"wrong", *records[b"key0"][1:])
            taking = self.replica().backups.take("stale")
            self.advance(0.5)
            self.failureResultOf(taking, Fenced)
            self.assert_repaired(fetched=0)

    def lag(self, name: str, kind: int | None) -> None:
        """Let a member need the leader's snapshot, which is wrong."""
        self.cluster.crash(name, power_loss=False)
        for _ in range(3):
            self.take(*(other for other in self.cluster.names if other != name))
        if kind is not None:
            falsify(self.disk, kind)
        self.cluster.start(name)

    def test_does_not_spread(self) -> None:
        """A follower that receives a wrong snapshot keeps running, and makes the leader check its file."""
        for kind, engine in ((HISTORY, "memory"), (RECORDS, "rocksdb")):
            self.prepare(3, 0, engine=engine)
            self.lag("n3", kind)
            self.assert_repaired(fetched=0)
            self.assertEqual(self.replica().status()["alarms"], ["snapshot_wrong"])

    def test_history_changes_in_memory(self) -> None:
        """A leader whose next snapshot is wrong as well gives up its state, and another member sends a right one."""
        self.prepare(3, 0)
        tail = self.replica().state().records.history._tail
        tail[tail.index(b"key0")] = b"kez0"
        self.lag("n3", None)
        self.until(lambda: self.cluster.leader() == "n2")
        self.assert_repaired(fetched=1)

    def test_leader_without_a_successor(self) -> None:
        """If no other member has the state, the leader keeps its own, and takes another snapshot."""
        self.prepare(3, 0, max_snapshots=1)
        self.lag("n3", RECORDS)
        self.cluster.crash("n2", power_loss=False)
        self.advance(3)
        self.assert_has(self.acknowledged, "n3")
        self.cluster.start("n2")
        self.assert_repaired(fetched=0)
