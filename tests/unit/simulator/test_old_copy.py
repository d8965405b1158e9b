"""A follower of a simulated cluster that starts from an old copy of its disk."""

from raftkv.errors import RaftKVError
from raftkv.monitoring.alarms import ALARMS
from raftkv.server import driver
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.network import NetworkSettings
from tests.unit.simulator.cluster_test_case import ClusterTestCase

TIER = marks.long


class OldCopyTests(ClusterTestCase):
    """Only the leader and the reverted follower have had the last writes; the other follower is down."""

    def setUp(self) -> None:
        self.patch(driver, "_REVERTED_ALARM_SECONDS", 15)
        cluster = self.cluster = CheckedCluster(settings=ClusterSettings(), network_settings=NetworkSettings(), seed=1)
        self.written = 0
        cluster.start_all()
        self.wait(lambda: cluster.leader() is not None)
        self.first, (self.reverted, self.behind) = self.leader(), self.followers()
        self.write(self.first, 3)
        copy = cluster.nodes[self.reverted].disk.copy()
        cluster.crash(self.behind, power_loss=False)
        self.write(self.first, 3)
        cluster.revert_disk(self.reverted, copy)
        cluster.start(self.reverted)
        cluster.clock.advance(1)

    def alarms(self) -> list[str]:
        return list(self.replica(self.reverted).status()["alarms"])

    def value(self) -> bytes | None:
        record = self.replica(self.reverted).get(b"key")
        return record[0] if record else None

    def test_filled(self) -> None:
        """It catches up once the others are a majority, can then replace one of them, and reports what happened."""
        self.assertEqual(self.alarms(), ["log_incomplete", "log_reverted"])
        self.cluster.start(self.behind)
        self.wait(lambda: self.value() == b"6" and self.alarms() == ["log_reverted"])
        self.cluster.crash(self.first, power_loss=True)
        self.wait(lambda: self.cluster.leader() is not None)
        self.assertNotIsInstance(self.write(self.leader())[0], RaftKVError)
        self.cluster.clock.advance(15)
        self.assertEqual(self.alarms(), [])

    def test_no_election_after_a_restart(self) -> None:
        """After a restart, it does not elect the follower that lacks the same writes."""
        self.cluster.crash(self.first, power_loss=True)
        self.cluster.crash(self.reverted, power_loss=True)
        for name in (self.reverted, self.behind):
            self.cluster.start(name)
        self.cluster.clock.advance(10)
        self.assertEqual((self.cluster.leader(), self.alarms()), (None, ["log_incomplete"]))
        self.cluster.start(self.first)
        self.wait(lambda: self.value() == b"6" and not self.alarms())


class MajorityTests(ClusterTestCase):
    """Both followers start from old copies at the same time."""

    def test_advice(self) -> None:
        """No leader is elected although all nodes run, so the alarm that stays says how to recover."""
        cluster = self.cluster = CheckedCluster(settings=ClusterSettings(), network_settings=NetworkSettings(), seed=1)
        self.written = 0
        cluster.start_all()
        self.wait(lambda: cluster.leader() is not None)
        self.write(self.leader(), 3)
        copies = {name: cluster.nodes[name].disk.copy() for name in self.followers()}
        self.write(self.leader(), 3)
        for name, copy in copies.items():
            cluster.revert_disk(name, copy)
            cluster.start(name)
        cluster.clock.advance(10)
        self.assertIsNone(cluster.leader())
        for name in copies:
            self.assertIn("log_incomplete", self.replica(name).status()["alarms"])
        self.assertIn("raftkv recover", next(alarm.advice for alarm in ALARMS if alarm.name == "log_incomplete"))


class DeposedLeaderTests(ClusterTestCase):
    """A voter starts from a copy that lacks its vote for the successor of a paused leader."""

    def test_reads(self) -> None:
        """The former leader serves no read with the help of that voter."""
        cluster = self.cluster = CheckedCluster(settings=ClusterSettings(), network_settings=NetworkSettings(), seed=1)
        self.written = 0
        cluster.start_all()
        self.wait(lambda: cluster.leader() is not None)
        first, (reverted, other) = self.leader(), self.followers()
        self.write(first)
        copy = cluster.nodes[reverted].disk.copy()
        self.write(first)
        cluster.clock.advance(0.2)
        cluster.pause(first)
        cluster.network.partition([first], [reverted, other])
        self.wait(lambda: cluster.leader() not in (None, first))
        self.write(self.leader())
        cluster.crash(other, power_loss=True)
        cluster.revert_disk(reverted, copy)
        cluster.start(reverted)
        cluster.network.heal()
        cluster.clock.advance(1)
        cluster.resume(first)
        outcomes: list[RaftKVError | None] = []
        for consistency in ("linearizable", "lease"):
            self.replica(first).barrier(consistency, outcomes.append)
        self.wait(lambda: len(outcomes) == 2)
        self.assertNotIn(None, outcomes)
        self.assertIn("log_reverted", self.replica(reverted).status()["alarms"])
