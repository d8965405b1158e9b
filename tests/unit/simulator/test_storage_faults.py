"""A cluster stays in service when disks with a reserve fill up, and when logs are damaged (B50, B41)."""

from collections.abc import Sequence
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import DiskFull, RaftKVError, StateBehind
from raftkv.interfaces import Command
from raftkv.kvstore.commands import delete, put
from raftkv.server.replica import Replica
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.network import NetworkSettings

TIER = marks.long

SEGMENT_BYTES = 8192


class StorageFaultTestCase(SynchronousTestCase):
    """Three nodes with segments of 8 KiB, a reserve of four segments, and snapshots that depend on the free space."""

    settings = ClusterSettings(
        election_timeout_seconds=0.6,
        snapshot_threshold_bytes=1 << 20,
        segment_bytes=SEGMENT_BYTES,
        disk_reserve_bytes=4 * SEGMENT_BYTES,
    )

    def setUp(self) -> None:
        self.cluster = CheckedCluster(settings=self.settings, network_settings=NetworkSettings(), seed=3)
        self.cluster.start_all()
        self.acknowledged: dict[bytes, bytes] = {}
        self.refused: list[bytes] = []
        self.written = 0
        self.wait(lambda: self.cluster.leader() is not None)
        self.fill_log(3)

    def wait(self, condition: Any, limit_seconds: float = 20.0) -> None:
        self.assertTrue(self.cluster.clock.run_while(lambda: not condition(), limit_seconds=limit_seconds))

    def replica(self, name: str) -> Replica:
        life = self.cluster.nodes[name].life
        if life is None or life.replica is None:
            raise AssertionError(f"{name} is down")
        return life.replica

    def leader(self) -> str:
        self.wait(lambda: self.cluster.leader() is not None)
        return self.cluster.leader() or ""

    def followers(self) -> list[str]:
        leader = self.leader()
        return [name for name in self.cluster.names if name != leader]

    def ask(self, name: str, *commands: Command) -> Sequence[Any] | RaftKVError:
        """Write through a node and return the result."""
        answers: list[Any] = []
        replica = self.replica(name)
        self.cluster.nodes[name].life.clock.run(lambda: replica.write(commands, answers.append))  # type: ignore[union-attr]
        self.wait(lambda: bool(answers))
        return answers[0]  # type: ignore[no-any-return]

    def put(self, name: str, key: bytes, value: bytes) -> Sequence[Any] | RaftKVError:
        answer = self.ask(name, put(key, value))
        if not isinstance(answer, RaftKVError):
            self.acknowledged[key] = value
        elif answer.outcome == "not_applied":
            self.refused.append(value)
        return answer

    def fill_log(self, count: int) -> list[Any]:
        """Write large unique values through all nodes in turn."""
        answers = []
        for _ in range(count):
            self.written += 1
            value = (b"%d " % self.written).ljust(900, b"x")
            answers.append(self.put(self.cluster.names[self.written % 3], b"k%d" % (self.written % 5), value))
        return answers

    def read(self, name: str, key: bytes) -> bytes | None:
        """Read linearizably through a node."""
        answers: list[Any] = []
        replica = self.replica(name)
        self.cluster.nodes[name].life.clock.run(lambda: replica.barrier("linearizable", answers.append))  # type: ignore[union-attr]
        self.wait(lambda: bool(answers))
        self.assertEqual(answers, [None])
        record = replica.get(key)
        return None if record is None else record[0]

    def take_room(self, *names: str) -> None:
        for name in names:
            disk = self.cluster.nodes[name].disk
            disk.capacity_bytes = disk.used_bytes()

    def give_room(self) -> None:
        for name in self.cluster.names:
            self.cluster.nodes[name].disk.capacity_bytes = None

    def alarms(self, name: str) -> list[str]:
        return [str(alarm) for alarm in self.replica(name).status()["alarms"]]

    def assert_nothing_lost(self) -> None:
        """Check that acknowledged writes are visible on all nodes, refused ones on none, and no node has stopped."""
        for name in self.cluster.names:
            for key, value in self.acknowledged.items():
                self.assertEqual(self.read(name, key), value)
            kept = {record[0] for _, record in self.replica(name).state().scan(b"", None, 1000)}
            self.assertEqual(kept & set(self.refused), set())
            self.assertEqual(self.cluster.nodes[name].lives, 1)
        self.assertIsNone(self.cluster.failure)


class FullDiskTests(StorageFaultTestCase):
    """Full disks."""

    def test_one_follower(self) -> None:
        """B50: writes continue while a follower's disk is full. It stays in service with an alarm, refuses reads that
        it cannot serve, and catches up later."""
        full = self.followers()[0]
        self.take_room(full)
        answers = self.fill_log(60)
        self.assertEqual([a for a in answers if isinstance(a, RaftKVError)], [])
        self.assertEqual(self.alarms(full), ["disk_nearly_full", "disk_full"])
        members = {member["id"]: member["disk"] for member in self.replica(self.leader()).local_cluster()["members"]}
        self.assertEqual(members[full], "none")
        answers: list[Any] = []
        self.cluster.nodes[full].life.clock.run(lambda: self.replica(full).barrier("linearizable", answers.append))  # type: ignore[union-attr]
        self.wait(lambda: bool(answers), limit_seconds=2)
        self.assertIsInstance(answers[0], StateBehind)
        self.give_room()
        self.wait(lambda: self.alarms(full) == [])
        self.assert_nothing_lost()

    def test_leader(self) -> None:
        """B50: a leader with a full disk transfers leadership to a node with free space; writes wait for that, and none
        is refused."""
        self.cluster.clock.advance(1)
        full = self.leader()
        self.take_room(full)
        answers = self.fill_log(60)
        self.assertNotEqual(self.leader(), full)
        self.assertEqual([a for a in answers if isinstance(a, RaftKVError)], [])
        self.give_room()
        self.assert_nothing_lost()

    def fill_all(self) -> None:
        self.take_room(*self.cluster.names)
        for _ in range(20):
            answers = self.fill_log(10)
            if isinstance(answers[-1], DiskFull):
                return
        self.fail("the disks do not fill up")

    def test_all(self) -> None:
        """B50: if all disks are full, every node refuses writes as not applied, but accepts reads and deletes. Once
        there is space, the cluster recovers without help."""
        self.fill_all()
        leader = self.leader()
        self.assertIn("cluster_full", self.alarms(leader))
        for name in self.cluster.names:
            answer = self.put(name, b"refused", b"refused through " + name.encode())
            self.assertIsInstance(answer, DiskFull)
            self.assertEqual(self.read(name, b"refused"), None)
            self.assertEqual(self.read(name, b"k1"), self.acknowledged[b"k1"])
        self.assertEqual(self.ask(self.followers()[0], delete(b"k2"))[0][2], True)  # type: ignore[index]
        del self.acknowledged[b"k2"]
        self.cluster.clock.advance(10)
        self.assertIn("disk_full", self.alarms(leader))
        self.give_room()
        self.wait(lambda: all(self.alarms(name) == [] for name in self.cluster.names))
        self.assertNotIsInstance(self.put(leader, b"k2", b"again"), RaftKVError)
        self.assert_nothing_lost()

    def test_a_new_leader(self) -> None:
        """B50: with all disks full, the leader ends; another one is elected and serves linearizable reads."""
        self.fill_all()
        dead = self.leader()
        self.cluster.crash(dead, power_loss=False)
        self.wait(lambda: self.cluster.leader() not in (None, dead))
        for name in self.cluster.names:
            if name != dead:
                self.assertEqual(self.read(name, b"k1"), self.acknowledged[b"k1"])

    def test_restart(self) -> None:
        """B50: with all disks full, nodes can restart one by one: they vote, and serve acknowledged data."""
        self.fill_all()
        for name in self.cluster.names:
            self.cluster.crash(name, power_loss=False)
            self.cluster.clock.advance(1)
            self.cluster.start(name)
            self.wait(lambda name=name: self.cluster.leader() is not None and self.replica(name).is_ready()[0])
            self.assertEqual(self.read(name, b"k1"), self.acknowledged[b"k1"])
            self.assertIsInstance(self.put(name, b"refused", b"refused through " + name.encode()), DiskFull)
        self.assertEqual([node.lives for node in self.cluster.nodes.values()], [2, 2, 2])

    def test_relieved_by_a_snapshot(self) -> None:
        """B50: disks that are only full because of the log are freed by a snapshot."""
        for name in self.cluster.names:
            disk = self.cluster.nodes[name].disk
            disk.capacity_bytes = disk.used_bytes() + 2 * SEGMENT_BYTES + SEGMENT_BYTES // 2
        refused = 0
        for _ in range(20):
            refused += sum(isinstance(answer, DiskFull) for answer in self.fill_log(20))
            self.cluster.clock.advance(3)
        self.assertGreater(refused, 0)
        self.assertLess(refused, 200)
        taken = sum(self.replica(name).counters()["snapshots_taken"] for name in self.cluster.names)
        self.assertGreater(taken, 5)
        self.assert_nothing_lost()

    def test_filled_again_at_once(self) -> None:
        """B50: after a snapshot has freed a follower's disk, far more entries arrive than fit. It stores what fits,
        again and again, and stays in service."""
        for spare_segments in (1, 2, 4, 6):
            self.setUp()
            full = self.followers()[0]
            node = self.cluster.nodes[full]
            node.disk.capacity_bytes = node.disk.used_bytes() + spare_segments * SEGMENT_BYTES
            for _ in range(4):
                answers = self.fill_log(150)
                self.assertEqual([answer for answer in answers if isinstance(answer, RaftKVError)], [])
                self.cluster.clock.advance(3)
                self.assertEqual(node.lives, 1, f"{spare_segments} segments to spare")
            self.assertGreater(self.replica(full).counters()["snapshots_taken"], 1)
            self.assertGreater(node.disk.counts["writes without space"], 1)
            self.give_room()
            self.wait(lambda full=full: self.alarms(full) == [])
            self.assert_nothing_lost()

    def test_started_on_a_small_disk(self) -> None:
        """B50: a follower restarts and gets far more entries than fit before it has checked its disk. It stores what
        fits, and stays in service."""
        for spare_segments in (0, 1, 3):
            self.setUp()
            full = self.followers()[0]
            node = self.cluster.nodes[full]
            self.cluster.crash(full, power_loss=False)
            leader = self.leader()
            for number in range(150):
                self.put(leader, b"k%d" % (number % 5), b"missed %d " % number + bytes(900))
            node.disk.capacity_bytes = node.disk.used_bytes() + spare_segments * SEGMENT_BYTES
            self.cluster.start(full)
            self.cluster.clock.advance(6)
            self.assertEqual(node.lives, 2, f"{spare_segments} segments to spare")
            # Its log may have taken all the room that there was, and a snapshot then needs what is kept for the log.
            self.wait(lambda full=full: self.replica(full).counters()["snapshots_taken"] > 0)
            self.give_room()
            self.wait(lambda full=full: "disk_full" not in self.alarms(full))
            for key, value in self.acknowledged.items():
                self.assertEqual(self.read(full, key), value)


class DamagedEntryTests(StorageFaultTestCase):
    """A leader reads a damaged entry for a follower."""

    settings = ClusterSettings(
        election_timeout_seconds=0.6, snapshot_threshold_bytes=1 << 20, segment_bytes=SEGMENT_BYTES, log_cache_bytes=1
    )

    def test_repaired_by_the_others(self) -> None:
        """B41, B42: the leader transfers leadership, stops, and is repaired by the others after its restart. The
        follower gets the correct entry."""
        leader, (away, other) = self.leader(), self.followers()
        self.cluster.crash(away, power_loss=False)
        for number in range(10):
            self.put(leader, b"k%d" % number, b"value %d " % number * 20)
        disk = self.cluster.nodes[leader].disk
        self.cluster.clock.advance(1)
        file = next(f"log/{name}" for name in disk.names("log") if b"value 4 value 4" in disk.read(f"log/{name}"))
        disk.flip_bit(file, disk.read(file).index(b"value 4 value 4"))
        self.cluster.allowed_failures.damaged_entries.add(leader)
        self.cluster.start(away)
        self.wait(lambda: self.cluster.allowed_failures.counts["damaged records found in service"] == 1)
        self.wait(lambda: self.cluster.leader() == other)
        self.wait(lambda: self.cluster.allowed_failures.counts["repaired logs"] == 1)
        self.wait(lambda: all(node.raft is not None for node in self.cluster.nodes.values()))
        for name in self.cluster.names:
            for key, value in self.acknowledged.items():
                self.assertEqual(self.read(name, key), value)
