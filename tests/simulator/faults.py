"""Faults of processes, the network and disks.

Each fault ends after a random time; several can be active at once. :meth:`Faults.end_all` ends all of them, so that the
cluster can be required to recover.
"""

import dataclasses
import random
from collections.abc import Callable, Container
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.raft.messages import Entry, Message, RequestVoteResponse
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterObserver
from tests.simulator.disk_faults import damage_entry, fail_operations, fill_up, flip_bits, keeps_all
from tests.simulator.fault_schedule import WeightedFaultSchedule
from tests.simulator.network import NetworkSettings

_INTERRUPTIONS_FROM: Final = 900  # numbers of the faults in long entries


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultSettings:
    """Frequency and duration of the faults.

    :ivar pause_seconds: mean time between two faults.
    :ivar mean_seconds: mean duration of a fault.
    :ivar weights: relative frequency of each kind, by the name of its method in :class:`Faults`.
    """

    pause_seconds: float
    mean_seconds: float
    weights: dict[str, float]


class Faults(WeightedFaultSchedule, ClusterObserver):
    """Injects faults into one cluster. Each public method without arguments is a kind of fault.

    :param write_burst: called with a node and a number: writes to the node so many times.
    :param read_burst: likewise for reads.
    """

    NUMBERED_FROM = 0
    CALLED = "fault"
    KINDS = (
        "crash",
        "kill",
        "crash_leader",
        "crash_all",
        "stop",
        "pause",
        "pause_leader",
        "isolate",
        "isolate_leader",
        "split",
        "one_way",
        "bridge",
        "usurp",
        "rival",
        "deaf_rival",
        "crash_voter",
        "break_connections",
        "reset_leader",
        "bad_network",
        "slow_disk",
        "stalled_disk",
        "transfer",
        "io_error",
        "full_disk",
        "flipped_bits",
        "torn_write",
    )

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        random: random.Random,
        settings: FaultSettings,
        write_burst: Callable[[str, int], None],
        read_burst: Callable[[str, int], None],
        without: Container[int] = (),
    ) -> None:
        super().__init__(
            cluster, random=random, pause_seconds=settings.pause_seconds, weights=settings.weights, without=without
        )
        self._settings = settings
        self._write_burst = write_burst
        self._read_burst = read_burst
        self._normal_network = cluster.network.settings
        self._awaits_vote = False
        self._interruptions = 0  # of long entries
        cluster.observers.append(self)

    def start(self) -> None:
        """Begin to inject faults."""
        self._next()

    def end_all(self) -> None:
        """Inject no more faults, and end all that are active."""
        self.end()
        cluster = self._cluster
        cluster.network.heal()
        cluster.network.settings = self._normal_network
        self._awaits_vote = False
        for name in cluster.names:
            cluster.nodes[name].on_batch = None
            cluster.nodes[name].disk.mend()
            cluster.mend(name)

    def _later(self, seconds: float, function: Callable[[], None]) -> None:
        rng = self._random

        def unless_over() -> None:
            if not self._is_over:
                self._random = rng
                function()

        self._cluster.clock.callLater(seconds, unless_over)

    def _draw_duration(self) -> float:
        """Draw the duration of a fault: often about an election timeout, sometimes far longer."""
        return min(12.0, 0.05 + self._random.expovariate(1 / self._settings.mean_seconds))

    def _any_node(self) -> str:
        return self._random.choice(self._cluster.names)

    def _leader_or_any_node(self) -> str:
        return self._cluster.leader() or self._any_node()

    # -- long entries --------------------------------------------------------------------------------------------

    def entry_paused(self, name: str, entry: Entry) -> None:
        """Sometimes delay the next step of a long entry, and inject a fault meanwhile; random times rarely hit one."""
        life = self._cluster.nodes[name].life
        if life is None or life.replica is None:
            return
        machine = life.replica.state_machine
        machine.step_seconds = self._cluster.settings.step_seconds
        rng = random.Random(f"{name} {self._cluster.clock.seconds()}")  # the other faults keep their times
        if self._is_over or not machine.step_seconds or self._interruptions == 4 or rng.random() > 0.05:
            return
        self._interruptions += 1
        number, self._random = _INTERRUPTIONS_FROM + self._interruptions, rng
        if number not in self._without:
            self._record(number, "interrupt_entry")
            machine.step_seconds = self._random.uniform(0.5, 4.0)
            faults = (self.crash_leader, partial(self._crash, name, power_loss=True), partial(self._outrun, name))
            self._later(0.001, self._random.choice(faults))

    def _outrun(self, name: str) -> None:
        """Disconnect a node while the others write, so that it may need a snapshot."""
        self._split_off({name})
        self._write_burst(self._leader_or_any_node(), 20)

    # -- processes -----------------------------------------------------------------------------------------------

    def crash(self) -> None:
        """A machine loses its power."""
        self._crash(self._any_node(), power_loss=True)

    def kill(self) -> None:
        """A process is killed; the operating system still writes its data to the disk."""
        self._crash(self._any_node(), power_loss=False)

    def crash_leader(self) -> None:
        """The machine of the leader loses its power."""
        self._crash(self._leader_or_any_node(), power_loss=True)

    def crash_all(self) -> None:
        """All machines lose their power at once, and restart one by one."""
        for name in self._cluster.names:
            self._crash(name, power_loss=True)

    def _crash(self, name: str, *, power_loss: bool) -> None:
        self._cluster.crash(name, power_loss=power_loss)
        self._later(self._draw_duration(), lambda: self._cluster.start(name))

    def stop(self) -> None:
        """A node is shut down in order, and restarted later."""
        name = self._any_node()
        self._cluster.stop(name)
        self._later(3.0 + self._draw_duration(), lambda: self._cluster.mend(name))

    def pause(self) -> None:
        """A process is suspended (SIGSTOP)."""
        self._pause(self._any_node())

    def pause_leader(self) -> None:
        """The leader is suspended; when it continues, it still considers itself the leader (B30)."""
        self._pause(self._leader_or_any_node())

    def _pause(self, name: str) -> None:
        self._cluster.pause(name)
        self._later(self._draw_duration(), lambda: self._cluster.resume(name))

    def transfer(self) -> None:
        """Request a transfer of leadership."""
        self._cluster.transfer_leadership(self._random.choice((None, self._any_node())))

    def crash_voter(self) -> None:
        """The leader is killed, and then the next voter, as soon as its vote is on the disk (B1)."""
        leader = self._cluster.leader()
        if leader is not None:
            self._crash(leader, power_loss=False)
        self._awaits_vote = True
        self._later(4.0, self._ignore_votes)

    def message_sent(self, message: Message) -> None:
        """See :class:`ClusterObserver`."""
        is_vote = isinstance(message, RequestVoteResponse) and message.vote_granted and not message.pre_vote
        if is_vote and self._awaits_vote:
            self._ignore_votes()
            voter = message.sender
            self._later(self._random.choice((0.0, 0.0, 0.005)), lambda: self._crash_briefly(voter))

    def _ignore_votes(self) -> None:
        self._awaits_vote = False

    def _crash_briefly(self, name: str) -> None:
        self._cluster.crash(name, power_loss=self._random.random() < 0.5)
        self._later(self._random.uniform(0.05, 0.5), lambda: self._cluster.start(name))

    # -- the network ---------------------------------------------------------------------------------------------

    def isolate(self) -> None:
        """A node is disconnected."""
        self._split_off({self._any_node()})

    def isolate_leader(self) -> None:
        """The leader is disconnected."""
        self._split_off({self._leader_or_any_node()})

    def split(self) -> None:
        """The cluster is partitioned into two random parts."""
        names = self._cluster.names
        self._split_off(set(self._random.sample(names, self._random.randint(1, len(names) - 1))))

    def _split_off(self, part: set[str]) -> None:
        self._cluster.network.partition(part, [name for name in self._cluster.names if name not in part])
        self._later(self._draw_duration(), self._cluster.network.heal)

    def usurp(self) -> None:
        """Several leaders in turn are disconnected, each in the middle of its writes (Figures 7 and 8)."""
        self._usurp(self._random.randint(2, 4))

    def _usurp(self, rounds: int) -> None:
        cluster, rng = self._cluster, self._random
        cluster.network.heal()
        leader = cluster.leader()
        if rounds and leader is not None:
            self._write_burst(leader, rng.randint(1, 8))
            others = [name for name in cluster.names if name != leader]
            self._later(rng.uniform(0.0, 0.02), lambda: cluster.network.partition([leader], others))
        if rounds:
            self._later(rng.uniform(0.5, 2.0), lambda: self._usurp(rounds - 1))

    def rival(self) -> None:
        """The leader is disconnected and, once there is another one, gets reads that it must not answer (B28, B30)."""
        leader = self._cluster.leader()
        if leader is not None:
            self._cluster.network.partition([leader], [name for name in self._cluster.names if name != leader])
            self._await_rival(leader, patience=100)

    def deaf_rival(self) -> None:
        """One node does not receive the leader's messages; when it campaigns, the leader is disconnected (B6)."""
        cluster = self._cluster
        leader = cluster.leader()
        others = [name for name in cluster.names if name != leader]
        if leader is not None:
            deaf = self._random.choice(others)
            cluster.network.block(leader, deaf)
            self._await_campaign(leader, deaf, patience=400)

    def _await_campaign(self, leader: str, deaf: str, patience: int) -> None:
        node, rival = self._cluster.nodes[leader].raft, self._cluster.nodes[deaf].raft
        if node is None or rival is None or not patience:
            self._cluster.network.heal()
        elif rival.current_term > node.current_term:
            self._cluster.network.partition([leader], [name for name in self._cluster.names if name != leader])
            self._await_rival(leader, patience=100)
        else:
            self._later(0.005, lambda: self._await_campaign(leader, deaf, patience - 1))

    def _await_rival(self, deposed: str, patience: int) -> None:
        """Wait for another leader, write to it, and then read from the old one."""
        cluster = self._cluster
        leader = cluster.leader()
        if leader is not None and leader != deposed:
            self._write_burst(leader, 3)
            self._later(self._random.uniform(0.01, 0.05), lambda: self._read_burst(deposed, 10))
            self._later(0.2 + self._draw_duration(), cluster.network.heal)
        elif patience:
            self._later(0.02, lambda: self._await_rival(deposed, patience - 1))
        else:
            cluster.network.heal()

    def one_way(self) -> None:
        """Some nodes can send but not receive, or the reverse (B6)."""
        for one in self._random.sample(self._cluster.names, self._random.randint(1, 2)):
            deaf = self._random.random() < 0.5
            for other in self._cluster.names:
                if other != one:
                    self._cluster.network.block(*((other, one) if deaf else (one, other)))
        self._later(self._draw_duration(), self._cluster.network.heal)

    def bridge(self) -> None:
        """The cluster is partitioned, but one node is connected to both parts (B6)."""
        names = list(self._cluster.names)
        self._random.shuffle(names)
        middle, others = names[0], names[1:]
        half = len(others) // 2
        self._cluster.network.partition([middle, *others[:half]], [middle, *others[half:]])
        self._later(self._draw_duration(), self._cluster.network.heal)

    def break_connections(self) -> None:
        """The connections between two nodes break, and are established again."""
        self._cluster.network.break_connections(*self._random.sample(self._cluster.names, 2))

    def reset_leader(self) -> None:
        """All connections of a live leader are reset, so that it seems to have ended; often it is then disconnected.

        The leader may have a lease. It gets reads once there is another leader: the promises to it must hold.
        """
        cluster, rng = self._cluster, self._random
        leader = cluster.leader()
        if leader is None:
            return
        others = [name for name in cluster.names if name != leader]
        for other in others:
            cluster.network.break_connections(leader, other)
        if rng.random() < 0.7:
            # Wait until all nodes have seen the reset, which the partition would hide.
            wait = rng.choice((1.0, 1.5, 4.0)) * cluster.network.settings.max_delay_seconds
            self._later(wait, lambda: cluster.network.partition([leader], others))
            self._later(wait, lambda: self._await_rival(leader, patience=100))

    def bad_network(self) -> None:
        """Messages are delayed, lost, duplicated or reordered."""
        rng = self._random
        self._cluster.network.settings = dataclasses.replace(
            self._normal_network,
            max_delay_seconds=rng.choice((0.005, 0.05, 0.3)),
            loss=rng.choice((0.0, 0.05, 0.3)),
            duplication=rng.choice((0.0, 0.1)),
            echo_seconds=rng.choice((0.0, 0.3, 3.0)),
            reordering=rng.choice((0.0, 0.1, 0.5)),
        )
        self._later(self._draw_duration(), self._good_network)

    def _good_network(self) -> None:
        self._cluster.network.settings = self._normal_network

    # -- disks ---------------------------------------------------------------------------------------------------

    def slow_disk(self) -> None:
        """The disk of a node is slow."""
        node = self._cluster.nodes[self._any_node()]
        node.disk_delay_seconds = self._random.choice((0.02, 0.1, 0.5))
        self._later(self._draw_duration(), node.disk_recovers)

    def stalled_disk(self) -> None:
        """The disk of a node, often the leader's, hangs."""
        name = self._leader_or_any_node() if self._random.random() < 0.5 else self._any_node()
        node = self._cluster.nodes[name]
        node.stall_disk()
        self._later(self._draw_duration(), node.disk_recovers)

    def torn_write(self) -> None:
        """A machine loses its power while its disk is writing, so that writes are lost or torn."""
        name = self._any_node()
        self._write_burst(self._leader_or_any_node(), 8)
        self._cluster.nodes[name].on_batch = partial(self._batch_begun, name)
        self._later(1.0, partial(self._ignore_batches, name))

    def _batch_begun(self, name: str, seconds: float) -> None:
        if not self._is_over and self._random.random() < 0.5:
            self._ignore_batches(name)
            # The worker writes and syncs a batch after half of its time.
            self._later(self._random.uniform(0.0, 0.5) * seconds, lambda: self._crash(name, power_loss=True))

    def _ignore_batches(self, name: str) -> None:
        self._cluster.nodes[name].on_batch = None

    def io_error(self) -> None:
        """The disk of a node fails to write or to sync: the node has to stop (B43)."""
        node = self._cluster.nodes[self._any_node()]
        self._later(self._draw_duration(), fail_operations(node.disk, self._random))

    def full_disk(self) -> None:
        """The disk of a node fills up: the node has to stop."""
        node = self._cluster.nodes[self._any_node()]
        self._later(self._draw_duration(), fill_up(node.disk, self._random))

    def flipped_bits(self) -> None:
        """Bits on the disk of a node flip while it is down: it has to detect that (B41, B42)."""
        cluster, name = self._cluster, self._any_node()
        # After the loss of a disk it is unknown which others the quorum needs, and which nodes still have an entry.
        if any(node.was_wiped or node.incarnation is None for node in cluster.nodes.values()):
            return
        if cluster.allowed_failures.may_flip_bits(name, cluster.voter_count()):
            flip, what = flip_bits, "bits flipped"
        elif keeps_all(cluster.settings) and cluster.allowed_failures.may_damage_entry(name, cluster.voter_count()):
            flip, what = damage_entry, "entries damaged"
        else:
            return
        self._crash(name, power_loss=self._random.random() < 0.5)
        self._count(what, flip(cluster, name, self._random))


def draw_network(rng: random.Random) -> NetworkSettings:
    """Draw the quality of the network outside of faults."""
    return NetworkSettings(
        min_delay_seconds=0.0002,
        max_delay_seconds=rng.choice((0.001, 0.003, 0.01)),
        loss=rng.choice((0.0, 0.0, 0.002, 0.02)),
        duplication=rng.choice((0.0, 0.0, 0.01)),
        reordering=rng.choice((0.0, 0.0, 0.02)),
        notice_seconds=rng.choice((0.01, 0.2, 1.0)),
    )


def draw_faults(rng: random.Random) -> FaultSettings:
    """Draw the faults of a run. Each run has only some kinds, so that runs differ."""
    kinds = rng.sample(Faults.KINDS, rng.randint(1, len(Faults.KINDS)))
    return FaultSettings(
        pause_seconds=rng.choice((0.5, 1.0, 2.0, 5.0)),
        mean_seconds=rng.choice((0.5, 1.2, 4.0)),
        weights={kind: rng.uniform(0.2, 1.0) for kind in sorted(kinds)},
    )
