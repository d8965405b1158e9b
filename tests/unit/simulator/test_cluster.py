"""A simulated cluster with faults that the test injects itself."""

from typing import Any

from raftkv.errors import RaftKVError
from tests import marks
from tests.unit.simulator.cluster_test_case import ClusterTestCase


class ClusterTests(ClusterTestCase):
    """Elections, crashes, pauses and partitions."""

    def test_write_through_every_node(self) -> None:
        """Every node accepts writes, and all states are equal afterwards."""
        for name in self.cluster.names:
            (outcome,) = self.write(name)
            self.assertNotIsInstance(outcome, RaftKVError)
        replicas = [self.replica(name) for name in self.cluster.names]
        self.wait(lambda: len({replica.state_machine.store.applied_index for replica in replicas}) == 1)
        self.assertEqual(1, len({replica.status()["digest"] for replica in replicas}))

    def test_leader_loses_power(self) -> None:
        """After the leader's machine fails, there is another leader with all acknowledged data."""
        old = self.leader()
        self.write(old, 3)
        self.cluster.crash(old, power_loss=True)
        self.wait(lambda: self.cluster.leader() not in (None, old))
        (outcome,) = self.write(self.leader())
        self.assertEqual((0, 4), outcome[0])

    def test_paused_leader(self) -> None:
        """A paused leader is replaced, and becomes a follower when it continues."""
        old = self.leader()
        self.cluster.pause(old)
        self.wait(lambda: self.leader() != old)
        self.cluster.resume(old)
        self.wait(lambda: self.replica(old).leadership().leader == self.leader() != old)

    def test_paused_leader_answers_no_read_from_its_past(self) -> None:
        """A leader that was replaced during its pause answers no reads with old data (B30), neither pending ones nor
        those that arrive as soon as it continues."""
        old = self.leader()
        self.write(old)
        replica, key_value = self.replica(old), self.cluster.network.processes[old].key_value
        if key_value is None:
            raise AssertionError(f"{old} is down")
        answers: list[Any] = []

        def read() -> None:
            replica.barrier("linearizable", lambda error: answers.append(error or key_value.get(b"key")))

        clock = replica._clock
        self.cluster.pause(old)
        self.wait(lambda: self.leader() != old)
        self.write(self.leader())
        clock.run(read)  # type: ignore[attr-defined]  # the clock of a simulated node; held until the pause is over
        self.cluster.resume(old)
        clock.run(read)  # type: ignore[attr-defined]
        self.wait(lambda: len(answers) == 2)
        for answer in answers:
            self.assertTrue(isinstance(answer, RaftKVError) or answer[0] == b"2", answer)

    @marks.long
    def test_isolated_follower(self) -> None:
        """A node that was disconnected does not disturb the leader when it comes back (B6)."""
        leader, (lonely, _) = self.leader(), self.followers()
        term = self.replica(leader).leadership().term
        self.cluster.network.partition([lonely], [name for name in self.cluster.names if name != lonely])
        self.cluster.clock.advance(10)
        self.cluster.network.heal()
        self.cluster.clock.advance(5)
        self.assertEqual((leader, term), (self.leader(), self.replica(lonely).leadership().term))

    def test_all_lose_power_at_once(self) -> None:
        """After all machines have failed at once, all acknowledged data is there (B52)."""
        self.write(self.leader(), 5)
        for name in self.cluster.names:
            self.cluster.crash(name, power_loss=True)
        self.cluster.start_all()
        self.wait(lambda: self.cluster.leader() is not None)
        (outcome,) = self.write(self.leader())
        self.assertEqual((0, 6), outcome[0])


@marks.long
class SnapshotTests(ClusterTestCase):
    """Followers that need a snapshot."""

    def leave_behind(self) -> str:
        """Restart a follower that needs entries which the leader has compacted."""
        name = self.followers()[0]
        last_index = self.replica(name).status()["last_index"]
        self.cluster.crash(name, power_loss=False)
        self.write(self.leader(), 20)
        self.wait(lambda: self.replica(self.leader()).status()["first_index"] > last_index + 1)
        self.cluster.start(name)
        return name

    def test_snapshot_is_sent(self) -> None:
        """A follower that lags too far gets a snapshot in several chunks, and has the leader's state."""
        name = self.leave_behind()
        store = self.replica(self.leader()).state_machine.store
        self.wait(lambda: self.replica(name).state_machine.store.applied_index == store.applied_index)
        self.assertEqual(1, self.cluster.network.counts["snapshots"])

    def test_transfer_is_cut(self) -> None:
        """An interrupted transfer is repeated."""
        name = self.leave_behind()
        process = self.cluster.network.processes[name]
        self.wait(lambda: process.incoming is not None)
        self.cluster.network.break_connections(name, self.leader())
        store = self.replica(self.leader()).state_machine.store
        self.wait(lambda: self.replica(name).state_machine.store.applied_index == store.applied_index)
        self.assertEqual(1, self.cluster.network.counts["cut snapshots"])

    def test_stopped_while_restoring(self) -> None:
        """A node can be shut down while it restores a snapshot."""
        name = self.leave_behind()
        self.wait(lambda: self.replica(name).state_machine.is_restoring)
        self.cluster.stop(name)
        self.wait(lambda: not self.cluster.nodes[name].is_running)
        self.assertIsNone(self.cluster.failure)

    def test_stopped_while_receiving(self) -> None:
        """A node can be shut down while it receives a snapshot, and gets the snapshot after its restart."""
        name = self.leave_behind()
        process = self.cluster.network.processes[name]
        self.wait(lambda: process.incoming is not None)
        self.cluster.stop(name)
        self.wait(lambda: not self.cluster.nodes[name].is_running)
        self.cluster.start(name)
        store = self.replica(self.leader()).state_machine.store
        self.wait(lambda: self.replica(name).state_machine.store.applied_index == store.applied_index)
        self.assertIsNone(self.cluster.failure)
