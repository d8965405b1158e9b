"""Whether a simulated cluster can lose a node: the answer against the experiment, with faults that do not end."""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from twisted.internet.defer import ensureDeferred, fail
from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import NodeConfig
from raftkv.errors import Conflict
from raftkv.kvstore.commands import put
from raftkv.monitoring.fault_tolerance import FaultTolerance
from raftkv.raft import node as raft_node
from raftkv.raft.follower import accept_heartbeat, shows_loss
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.server.replica import Replica
from raftkv.server.snapshots.snapshot_transfers import SnapshotSink
from raftkv.web.cluster_routes import fault_tolerance_of
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.corruption import put_stray_key
from tests.simulator.faults import Faults, FaultSettings
from tests.simulator.features.address_changes import with_real_transport
from tests.simulator.features.link_faults import LinkFaults
from tests.simulator.features.memory_limits import SimulatedMemory
from tests.simulator.network import NetworkSettings
from tests.simulator.program_changes import run_in

_MEMORY_BYTES = 1 << 30


class Experiment:
    """A cluster with the real protocols of the Raft port, to whose leader a client keeps writing."""

    def __init__(self, nodes: int, *, seed: int = 1, write_seconds: float = 0.2, **settings: Any) -> None:
        self.rng = random.Random(seed)
        self.cluster = CheckedCluster(
            settings=ClusterSettings(nodes=nodes, asks_first=True, disk_reserve_bytes=4 * 8192, **settings),
            network_settings=NetworkSettings(notice_seconds=0.1),
            seed=seed,
            compose=self._compose,
            starts_empty=False,  # no comparison with the reference store, which needs distinct writes
        )
        self.memories = {name: SimulatedMemory(size_bytes=_MEMORY_BYTES) for name in self.cluster.names}
        self.acknowledged_seconds = 0.0  # when the latest successful write began
        self._write_seconds = write_seconds
        self.cluster.start_all()
        self._keep_writing()
        self.wait(lambda: len(self.cluster.committed_configuration().voters) == nodes and self.acknowledged_seconds > 2)

    def _compose(self, config: NodeConfig, environment: Environment) -> Replica:
        environment = with_real_transport(environment, self.cluster.streams)
        return self.memories[config.node_id].compose(assemble, config, environment)

    def _keep_writing(self) -> None:
        self.write(self.cluster.leader() or "n1", 1)
        self.cluster.clock.callLater(self._write_seconds, self._keep_writing)

    def write(self, name: str, count: int) -> None:
        began = self.cluster.clock.seconds()

        def answered(outcome: object) -> None:
            if not isinstance(outcome, Exception):
                self.acknowledged_seconds = max(self.acknowledged_seconds, began)

        for _ in range(count):
            run_in(self.cluster, name, lambda replica: replica.write([put(b"key", bytes(100))], answered))

    def wait(self, condition: Callable[[], bool]) -> bool:
        return self.cluster.clock.run_while(lambda: not condition(), limit_seconds=20)

    def followers(self) -> list[str]:
        return [name for name in self.cluster.names if name != self.cluster.leader()]

    def ask(self, *names: str) -> FaultTolerance | None:
        """Return the answer of one of some nodes, or of any; ``None`` if none runs, or if it ends meanwhile."""
        lives = [self.cluster.nodes[name].life for name in names or self.cluster.names]
        asked = [(life.replica, life.clock) for life in lives if life and life.replica and not life.clock.is_paused]
        if not asked:
            return None
        replica, clock = self.rng.choice(asked)
        answers: list[FaultTolerance] = []
        clock.run(lambda: ensureDeferred(fault_tolerance_of(replica, clock)).addCallback(answers.append))
        self.wait(lambda: bool(answers) or clock.is_dead)
        return answers[0] if answers else None

    def survives(self, name: str) -> bool:
        """Return whether writes go on without a node. It is only paused, since a restart could end its fault."""
        cluster, began = self.cluster, self.cluster.clock.seconds()
        life = cluster.nodes[name].life
        was_paused = life is not None and life.clock.is_paused
        cluster.pause(name)
        has_written = self.wait(lambda: self.acknowledged_seconds > began + 1)  # once the others have noticed
        if not was_paused:
            cluster.resume(name)
        return has_written


class ExperimentTestCase(SynchronousTestCase):
    def check(self, experiment: Experiment, what: str) -> list[bool]:
        """Stop one voter after the other, the leader first, for as long as the answer is yes; return the answers."""
        cluster, answers = experiment.cluster, []
        cluster.clock.advance(2)
        for name in filter(None, (cluster.leader(), *experiment.followers())):
            answer = experiment.ask()
            answers.append(answer is not None and answer.can_lose_node)
            if not answers[-1]:
                break
            self.assertTrue(experiment.survives(name), f"no write without {name} after {what}, despite: {answer}")
            cluster.clock.advance(1)
        self.flushLoggedErrors()  # those of the faults
        return answers


@marks.sweep
class EveryFaultTests(ExperimentTestCase):
    nodes = 3

    def test_every_fault(self) -> None:
        """After each fault of processes, links and disks, a yes means that writes go on without any one voter."""
        answers = []
        for seed, kind in enumerate((*Faults.KINDS, "congestion", "silence_node", "silence_one", "silence_all")):
            experiment = Experiment(self.nodes, seed=seed)
            cluster, settings = experiment.cluster, FaultSettings(pause_seconds=1, mean_seconds=1e6, weights={})
            faults = Faults(
                cluster,
                random=experiment.rng,
                settings=settings,
                write_burst=experiment.write,
                read_burst=lambda *_: None,
            )
            getattr(faults if kind in Faults.KINDS else LinkFaults(cluster, random=experiment.rng), kind)()
            cluster.clock.advance(1)  # some faults have several steps
            faults.end()  # unlike end_all(), it leaves them as they are
            answers += self.check(experiment, kind)
        self.assertGreater(answers.count(True), 10)
        self.assertIn(False, answers)


class QuietFaultTests(ExperimentTestCase):
    """Faults after which every node answers."""

    def assert_no(self, experiment: Experiment, reason: str, *, needs: str) -> None:
        """Check the answer, and that writes do fail without a voter."""
        experiment.cluster.clock.advance(5)
        self.assertRegex(str(experiment.ask(experiment.cluster.leader() or "")), f"^no, .*{reason}")
        self.assertFalse(experiment.survives(needs))

    def test_followers_without_connection(self) -> None:
        """Two followers that only reach the leader cannot replace it. With two more voters, they need not."""
        for nodes in (3, 5):
            experiment = Experiment(nodes)
            one, other, *_ = experiment.followers()
            experiment.cluster.network.partition([one], [other])
            if nodes == 3:
                self.assert_no(experiment, "lacks a connection", needs=experiment.cluster.leader() or "")
            else:
                self.assertTrue(self.check(experiment, "a cut link")[0])

    def test_unnoticed_old_copy(self) -> None:
        """A voter of 0.4.0 does not notice that it is an old copy; it has contact and no alarm, but no progress."""

        def respond(state, message, **promise):
            known = replace(message, commit_index=0) if shows_loss(state, message) else message
            accept_heartbeat(state, known, **promise)

        self.patch(raft_node, "shows_loss", lambda state, message: False)
        self.patch(raft_node, "accept_heartbeat", respond)
        experiment = Experiment(3, trailing_entries=10_000)
        cluster, (name, other) = experiment.cluster, experiment.followers()
        copy = cluster.nodes[name].disk.copy()
        cluster.clock.advance(1)
        cluster.revert_disk(name, copy)
        cluster.start(name)
        self.assert_no(experiment, f"{name} makes no progress", needs=other)

    def test_refused_snapshots(self) -> None:
        """A voter that refuses each snapshot has contact and no alarm, but no progress."""
        self.patch(SnapshotSink, "begin", lambda *_: fail(Conflict("refused by the test")))
        experiment = Experiment(3, snapshot_interval_seconds=0.1)
        cluster, (name, other) = experiment.cluster, experiment.followers()
        cluster.crash(name, power_loss=False)
        cluster.clock.advance(15)
        cluster.start(name)
        self.assert_no(experiment, f"{name} makes no progress, since its snapshots fail", needs=other)

    def test_full_memory(self) -> None:
        """A voter without memory follows the log, but does not count for a write that needs space."""
        experiment = Experiment(3)
        name, other = experiment.followers()
        experiment.memories[name].buffer_bytes = int(0.87 * _MEMORY_BYTES)
        self.assert_no(experiment, f"{name} has the alarm memory_full", needs=other)

    def test_full_disk(self) -> None:
        """Neither does a voter that has only its reserve."""
        experiment = Experiment(3)
        name, other = experiment.followers()
        disk = experiment.cluster.nodes[name].disk
        disk.capacity_bytes = disk.used_bytes()
        experiment.cluster.clock.advance(15)
        self.assert_no(experiment, f"{name} has the alarm disk_full", needs=other)

    def test_replaced_disk_and_state(self) -> None:
        """After a lost disk or a corrupted state, the answer is right at every step of the repair."""

        def lose_disk(cluster: CheckedCluster, name: str) -> None:
            cluster.lose_disk(name)
            cluster.start(name)

        def corrupt(cluster: CheckedCluster, name: str) -> None:
            cluster.safety_checker.states.distrust(name)
            run_in(cluster, name, lambda replica: put_stray_key(replica.state(), b"wrong"))

        for fault in (lose_disk, corrupt):
            experiment = Experiment(3, digest_interval=2)
            fault(experiment.cluster, experiment.followers()[0])
            self.assertIn([True] * 3, map(partial(self.check, experiment), [fault.__name__] * 6))


class HealthyTests(SynchronousTestCase):
    def test_under_load(self) -> None:
        """A cluster whose followers are always some entries behind, and that keeps taking snapshots, answers yes."""
        experiment = Experiment(3, write_seconds=0.01, disk_delay_seconds=0.05, snapshot_interval_seconds=0.1)
        answers = [str(experiment.ask()) for _ in range(10)]
        self.assertEqual(set(answers), {"yes, 3 of 3 voters keep up, and a write needs 2"})
        self.assertGreater(min(node.raft.snapshot_index for node in experiment.cluster.nodes.values() if node.raft), 0)
