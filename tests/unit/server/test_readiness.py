"""When a node says that it is ready: once it has what the leader had committed when it was asked."""

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import NoLeader, RaftKVError
from raftkv.kvstore.commands import delete_range, put, transaction
from raftkv.raft.ready import Role, SoftState
from raftkv.server.background_work import ProgressLog
from raftkv.server.readiness import CatchUpCheck
from raftkv.server.replica import Replica
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.network import NetworkSettings
from tests.unit.server.logging_test_case import LoggingTestCase
from tests.unit.server.trio import NAMES, TrioTestCase


class ProgressTests(LoggingTestCase):
    """Progress messages of long operations."""

    def test_a_line_every_second(self) -> None:
        """A short operation logs nothing, a long one a line every second."""
        clock = Clock()
        progress = ProgressLog("did {count} of {total}, {percent} %", seconds=clock.seconds)
        for done in range(1, 25):
            clock.advance(0.125)
            progress(done, 24)
        told = [(line["count"], line["percent"]) for line in self.lines if "percent" in line]
        self.assertEqual(told, [(8, 33), (16, 66), (24, 100)])


class StandInNode:
    """Knows nothing but the commit index."""

    node_id = "a"
    commit_index = 0


class CatchingUpTests(LoggingTestCase):
    """A node that asks what the leader has."""

    def setUp(self) -> None:
        super().setUp()
        self.clock = Clock()
        self.node = StandInNode()
        self.store = SimpleNamespace(applied_index=0, is_applying=False)
        self.asked: list[Callable[[RaftKVError | None], None]] = []
        self.catching_up = CatchUpCheck(
            node=self.node,  # type: ignore[arg-type]
            barrier=lambda consistency, done: self.asked.append(done),
            state_machine=SimpleNamespace(store=self.store, is_restoring=False),
            applied_index_of=lambda name: succeed(None),
            seconds=self.clock.seconds,
            lag_seconds=lambda: 5.0,
        )

    def lead(self, leader: str | None) -> None:
        self.catching_up.soft_state_changed(SoftState(role=Role.FOLLOWER, term=1, leader=leader))

    def test_asks_each_leader(self) -> None:
        """It asks when a leader becomes known, has caught up once a read could be served, and asks the next one."""
        self.lead(None)
        self.catching_up.tick()
        self.assertEqual(self.asked, [])
        self.lead("b")
        self.catching_up.tick()
        self.assertEqual((len(self.asked), self.catching_up.is_done), (1, False))
        self.asked.pop()(None)
        self.assertTrue(self.catching_up.is_done)
        self.lead("b")
        self.catching_up.tick()
        self.assertEqual(self.asked, [])
        self.lead(None)
        self.assertFalse(self.catching_up.is_done)
        self.lead("c")
        self.assertEqual(len(self.asked), 1)

    def test_asks_again(self) -> None:
        """A failed read is repeated with the next tick."""
        self.lead("b")
        self.asked.pop()(NoLeader())
        self.assertEqual((self.asked, self.catching_up.is_done), ([], False))
        self.catching_up.tick()
        self.asked.pop()(None)
        self.assertTrue(self.catching_up.is_done)

    def test_tells(self) -> None:
        """The progress is logged every second, and the end once."""
        self.lead("b")
        self.node.commit_index = 1000
        for applied in range(0, 1000, 40):
            self.store.applied_index = applied
            self.clock.advance(0.1)
            self.catching_up.tick()
        self.asked.pop()(None)
        self.lead("c")
        self.asked.pop()(None)
        formats = [line["log_format"] for line in self.lines if line.get("log_format")]
        self.assertEqual([f.split()[0] for f in formats], ["applied", "applied", "{node_id}"])


@marks.long
class LoadTests(TrioTestCase):
    """Three nodes that have caught up, and then get much to do."""

    settings = replace(TrioTestCase.settings, step_keys=2, step_seconds=0.3, election_timeout_seconds=1.0)

    def setUp(self) -> None:
        super().setUp()
        self.leader = self.stabilize()
        self.follower = next(name for name in NAMES if name != self.leader)
        self.write(self.leader, transaction([], [put(b"%d" % number, b"") for number in range(80)]))
        self.run_for(1)

    def not_ready_within(self, seconds: float) -> set[str]:
        """Return the nodes that are not ready after some event."""
        found: set[str] = set()

        def look() -> bool:
            found.update(name for name in NAMES if not self.replica(name).is_ready()[0])
            return True

        self.cluster.clock.run_while(look, limit_seconds=seconds)
        return found

    def test_steady_writes(self) -> None:
        """Entries that are committed and not applied yet do not make a node unready."""
        for number in range(100):
            self.cluster.clock.callLater(number / 200, self.write, self.leader, put(b"k", b"%d" % number))
        self.assertEqual(self.not_ready_within(1), set())

    def test_long_command(self) -> None:
        """All nodes stay ready during a command of twelve seconds."""
        answers = self.write(self.leader, delete_range(b"", b""))
        self.assertEqual((self.not_ready_within(11), answers), (set(), []))
        self.assertEqual((self.not_ready_within(9), len(answers)), (set(), 1))

    def test_new_leader_during_a_long_command(self) -> None:
        """After an election, the nodes are ready again without waiting for the end of the command."""
        self.write(self.leader, delete_range(b"", b""))
        self.run_for(1)
        self.cluster.transfer_leadership(self.follower)
        self.run_for(0.5)
        self.assertEqual((self.not_ready_within(9), self.cluster.leader()), (set(), self.follower))

    def test_slow_node(self) -> None:
        """A node that is behind its leader for a request timeout is not ready until it has caught up."""
        self.replica(self.follower).state_machine.step_seconds = 0.6
        self.write(self.leader, delete_range(b"", b""))
        self.assertEqual(self.not_ready_within(16), set())
        self.assertEqual(self.not_ready_within(5), {self.follower})
        self.run_for(6)
        self.assertEqual(self.not_ready_within(1), set())


@marks.long
class RestartTests(SynchronousTestCase):
    """A cluster of three whose network is slow, and a follower that was away."""

    def test_far_behind(self) -> None:
        """A follower that was away is not ready before it has applied all that the leader had committed when it came
        back, however much of it is its own log, whether it gets the rest in entries or in a snapshot."""
        self.values = count()
        for trailing_entries in (10_000, 0):
            self.cluster = CheckedCluster(
                settings=ClusterSettings(
                    trailing_entries=trailing_entries,
                    snapshot_threshold_bytes=2000 if not trailing_entries else 1 << 30,
                    snapshot_interval_seconds=0.3,
                    raft_bounds={"max_append_bytes": 200, "max_inflight_messages": 2, "max_inflight_bytes": 400},
                ),
                network_settings=NetworkSettings(min_delay_seconds=0.01, max_delay_seconds=0.02),
                seed=2,
            )
            self.cluster.start_all()
            self.wait(lambda: self.cluster.leader() is not None)
            self.write(3)
            self.wait(lambda: all(self.is_ready(name) for name in self.cluster.names))
            leader = self.cluster.leader()
            away = next(name for name in self.cluster.names if name != leader)
            self.cluster.crash(away, power_loss=False)
            self.write(300)
            assert leader is not None
            target = self.cluster.nodes[leader].raft.commit_index  # type: ignore[union-attr]
            self.cluster.start(away)
            seen = []
            while not self.is_ready(away):
                seen.append(self.replica(away).state_machine.store.applied_index)
                self.cluster.clock.advance(0.001)
                self.assertLess(len(seen), 60_000)
            self.assertGreaterEqual(self.replica(away).state_machine.store.applied_index, target)
            self.assertGreater(len(seen), 100)

    def replica(self, name: str) -> Replica:
        life = self.cluster.nodes[name].life
        if life is None or life.replica is None:
            raise AssertionError(f"{name} is down")
        return life.replica

    def is_ready(self, name: str) -> bool:
        return self.replica(name).is_ready()[0]

    def wait(self, condition: Any) -> None:
        self.assertTrue(self.cluster.clock.run_while(lambda: not condition(), limit_seconds=60))

    def write(self, writes: int) -> None:
        answers: list[Any] = []
        name = self.cluster.leader()
        assert name is not None
        replica = self.replica(name)
        for number in range(writes):
            value = b"%d" % next(self.values)  # none comes twice: the cluster looks for writes that do
            command = put(b"k%d" % (number % 7), value)
            self.cluster.nodes[name].life.clock.run(lambda c=command: replica.write([c], answers.append))  # type: ignore[union-attr, misc]
            if number % 3 == 0:
                self.cluster.clock.advance(0.001)
        self.wait(lambda: len(answers) == writes)
