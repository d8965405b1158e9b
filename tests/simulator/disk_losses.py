"""Disks that are lost for good, and machines that start with empty ones (B24).

A machine whose disk is lost comes back under its old name with an empty one. Disks are lost only as long as the cluster
can survive it: in every configuration that a node may use, a majority of the voters must still have the disk that the
configuration refers to.
"""

import random
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from functools import partial

from raftkv.raft.configuration import Configuration
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.fault_schedule import FaultSchedule


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskLossSettings:
    """How a cluster starts, and how often disks are lost.

    :ivar asks_first: whether the initial members start like real processes, by asking each other.
    :ivar late_seconds: when the last initial member starts.
    :ivar pause_seconds: mean time between two losses; 0 for none.
    :ivar away_seconds: longest time until a machine restarts with its new disk.
    """

    asks_first: bool
    late_seconds: float
    pause_seconds: float
    away_seconds: float


def may_lose_disk(cluster: CheckedCluster, name: str) -> bool:
    """Return whether a cluster can survive the loss of one more disk."""
    allowed = cluster.allowed_failures
    if allowed.damaged or allowed.damaged_entries or cluster.nodes[name].incarnation is None:
        return False
    # A disconnected majority of initial members with empty disks could not know that the cluster exists already.
    begun = [each for each in cluster.founders if each != name and cluster.nodes[each].incarnation is not None]
    if 2 * len(begun) <= len(cluster.founders):
        return False
    for configuration in _configurations(cluster):
        for voters in (configuration.voters, configuration.outgoing_voters):
            intact = [each for each in voters if each != name and _is_intact(cluster, each, configuration)]
            if voters and 2 * len(intact) <= len(voters):
                return False
    return True


def _configurations(cluster: CheckedCluster) -> Iterator[Configuration]:
    """Yield every configuration that a node may use."""
    yield cluster.committed_configuration()
    yield from cluster.safety_checker.configurations()


def _is_intact(cluster: CheckedCluster, name: str, configuration: Configuration) -> bool:
    """Return whether a member still has the disk that a configuration refers to."""
    node = cluster.nodes[name]
    named = configuration.members[name].incarnation
    return node.incarnation is not None and (named == node.incarnation or (not named and not node.was_wiped))


class DiskLosses(FaultSchedule):
    """Starts the machines of one cluster, and takes disks away from them.

    :param write_burst: called with a node and a number: writes to the node so many times.
    """

    NUMBERED_FROM = 2000

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        random: random.Random,
        settings: DiskLossSettings,
        write_burst: Callable[[str, int], None],
        without: Container[int] = (),
    ) -> None:
        super().__init__(cluster, random=random, pause_seconds=settings.pause_seconds, without=without)
        self._settings = settings
        self._write_burst = write_burst

    def start_all(self) -> None:
        """Start the machines, and begin to inject faults."""
        names = list(self._cluster.names)
        late = self._cluster.founders[-1]
        if self._settings.late_seconds:
            names.remove(late)
            self._later(self._settings.late_seconds, lambda: self._cluster.start(late))
            self.counts["late founders"] = 1
        for name in names:
            self._cluster.start(name)
        if self._settings.pause_seconds:
            self._next()

    def _later(self, seconds: float, function: Callable[[], None]) -> None:
        self._cluster.clock.callLater(seconds, lambda: None if self._is_over else function())

    def _begin(self, number: int, kind: str, rng: random.Random) -> None:
        leader, founders = self._cluster.leader(), self._cluster.founders
        leaves = leader in founders and rng.random() < 0.5
        self._record(number, "leave_behind" if leaves else "lose_disk")
        if leaves and leader is not None:
            self._leave_behind(leader, rng)
        else:
            self._lose_disk(rng.choice([leader or founders[0], *founders]), rng)

    def _lose_disk(self, name: str, rng: random.Random) -> bool:
        if name not in self._cluster.founders or not may_lose_disk(self._cluster, name):
            self._count("disks kept")
            return False
        self._count("disks lost")
        self._cluster.lose_disk(name)
        self._later(rng.uniform(0.0, self._settings.away_seconds), lambda: self._cluster.start(name))
        return True

    def _leave_behind(self, leader: str, rng: random.Random) -> None:
        """Let a bare majority write, then take the disk of one of its nodes and stop the others.

        The nodes that were disconnected, and the one with the empty disk, are a majority that lacks these writes. It
        must not elect a leader (B24).
        """
        cluster, founders = self._cluster, self._cluster.founders
        followers = [name for name in founders if name != leader]
        rng.shuffle(followers)
        victim, *more = followers[: len(founders) // 2]
        ahead = [leader, victim, *more]
        cluster.network.partition(ahead, [name for name in founders if name not in ahead])
        self._later(0.1, lambda: self._write_burst(leader, 4))
        self._later(rng.uniform(0.3, 1.0), lambda: self._stop_majority(victim, [leader, *more], rng))

    def _stop_majority(self, victim: str, rest: list[str], rng: random.Random) -> None:
        if self._lose_disk(victim, rng):
            self._count("followers left behind")
            for name in rest:
                self._cluster.crash(name, power_loss=False)
                self._later(rng.uniform(2.0, 8.0), partial(self._cluster.start, name))
        self._cluster.network.heal()


def draw_disk_losses(rng: random.Random, *, members_change: bool) -> DiskLossSettings:
    """Draw how a cluster starts, and whether disks are lost.

    :param members_change: whether members are added and removed. Then no disk is lost, since a removed member may be
        the one that is needed in its place.
    """
    asks_first = rng.random() < 0.5
    late = rng.choice((0.0, 0.0, rng.uniform(0.0, 8.0))) if asks_first else 0.0
    loses = rng.random() < 0.7
    pause, away = rng.choice((1.0, 3.0, 6.0)), rng.choice((0.2, 3.0))
    return DiskLossSettings(
        asks_first=asks_first,
        late_seconds=late,
        pause_seconds=pause if loses and not members_change else 0.0,
        away_seconds=away,
    )
