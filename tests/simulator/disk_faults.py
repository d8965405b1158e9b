"""Faults of disks: errors, lack of space, and flipped bits.

The functions inject one fault; those of temporary faults return a function that ends them. :class:`StorageFaults` fills
the disks of nodes that keep space in reserve, and damages the logs of running nodes (B50, B41). What nodes without a
reserve do on a full disk is tested by :mod:`tests.simulator.faults`.
"""

import random
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, replace
from typing import Final

from raftkv.persistence.data_directory import load_meta
from raftkv.persistence.file_cipher import Keyring
from raftkv.persistence.log_segment import log_identity
from raftkv.persistence.log_survey import survey_log
from raftkv.persistence.surveyed_log import LogSlot
from raftkv.testing.disk import MemoryDisk
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.fault_schedule import WeightedFaultSchedule

#: Number of trailing entries from which on no log is compacted during a run.
KEEPS_ALL: Final = 1024

_PLACES: Final = ("", "log/", "snapshots/", "hardstate")

_LOOK_SECONDS: Final = 0.5  # only for the statistics, and a status is expensive
_RESERVED_SEGMENTS: Final = 4
_SETTLED_SECONDS: Final = 1.5  #: until a node has checked the space on its disk, and finished its earlier writes
_BURSTS: Final = 6
_FULL: Final = ("fill_one", "fill_leader", "fill_majority", "fill_all", "fill_slowly")
_AGAIN: Final = ("fill_again",)  # never together with the others, which would take space from the node as well
_AGAIN_PAUSE_SECONDS: Final = 4.0
_DAMAGED: Final = ("damage_running_log",)


def fail_operations(disk: MemoryDisk, rng: random.Random) -> Callable[[], None]:
    """Let one or more of the next writes and syncs fail, and sometimes a read of the log."""
    place = rng.choice(_PLACES)
    for _ in range(rng.choice((1, 1, 1, 3))):
        disk.fail_next(rng.choice(("write", "sync", "sync", "sync_folder")), place)
    if rng.random() < 0.3:
        disk.fail_next("read", "log/")
    return disk.mend


def fill_up(disk: MemoryDisk, rng: random.Random) -> Callable[[], None]:
    """Leave space for only a few more writes."""
    disk.capacity_bytes = disk.used_bytes() + rng.choice((0, 100, 1000, 5000))
    return disk.mend


def flip_bits(cluster: CheckedCluster, name: str, rng: random.Random) -> int:
    """Flip bits in the log or a snapshot of a node that is down.

    :return: the number of flipped bits; 0 if the node runs, or the quorum needs its data.
    """
    node = cluster.nodes[name]
    if node.is_running or not cluster.allowed_failures.may_flip_bits(name, cluster.voter_count()):
        return 0
    files = [
        f"{folder}/{file}"
        for folder in ("log", "snapshots", "commits")
        if node.disk.exists(folder)
        for file in node.disk.names(folder)
    ]
    files = [file for file in files if node.disk.read(file)]
    if not files:
        return 0
    cluster.allowed_failures.damaged.add(name)
    file = rng.choice(files)
    size = len(node.disk.read(file))
    flips = rng.choice((1, 1, 2, 8))
    for _ in range(flips):
        # Half of them near the end, where damage looks like a torn write.
        offset = rng.randrange(max(0, size - 300), size) if rng.random() < 0.5 else rng.randrange(size)
        cluster.trace.note(f"flip {name} {file} {offset}")
        node.disk.flip_bit(file, offset, rng.randrange(8))
    return flips


def damage_entry(cluster: CheckedCluster, name: str, rng: random.Random) -> int:
    """Flip a bit in an entry that all other nodes have, in the log of a node that is down.

    :return: 1; 0 if there is no such entry, or the node runs.
    """
    if cluster.nodes[name].is_running or not cluster.allowed_failures.may_damage_entry(name, cluster.voter_count()):
        return 0
    own, *others = (_readable(cluster, each) for each in sorted(cluster.names, key=lambda each: each != name))
    possible = [
        slot
        for index, slot in own.items()
        if slot.length > 0 and all(index in other and other[index].term == slot.term for other in others)
    ]
    if len(possible) < 2:
        return 0
    return _damage(cluster, name, rng.choice(possible[:-1]), rng)  # the last one may be in the last batch


def damage_entry_in_service(cluster: CheckedCluster, name: str, rng: random.Random, spared: set[int]) -> int:
    """Flip a bit in an entry of the log of a running node, preferably in one that it has to read again.

    :param spared: entries that are damaged on another node: at least one copy of each has to stay intact.
    :return: 1; 0 if no other node has a suitable entry, or the node is not in service.
    """
    if cluster.nodes[name].raft is None or not cluster.allowed_failures.may_damage_entry(name, cluster.voter_count()):
        return 0
    own, *others = (_readable(cluster, each) for each in sorted(cluster.names, key=lambda each: each != name))
    possible = [
        slot
        for index, slot in list(own.items())[:-1]
        if slot.length > 0
        and index not in spared
        and any(index in other and other[index].term == slot.term for other in others)
    ]
    wanted = [slot for slot in possible if not all(slot.index in other for other in others)] or possible
    if not wanted:
        return 0
    slot = rng.choice(wanted)
    spared.add(slot.index)
    return _damage(cluster, name, slot, rng)


def _damage(cluster: CheckedCluster, name: str, slot: LogSlot, rng: random.Random) -> int:
    cluster.allowed_failures.damaged_entries.add(name)
    offset = slot.offset + rng.randrange(slot.length)
    cluster.trace.note(f"damage {name} {slot.file} {offset} entry {slot.index}")
    cluster.nodes[name].disk.flip_bit(slot.file, offset, rng.randrange(8))
    return 1


def keeps_all(settings: ClusterSettings) -> bool:
    """Return whether no log is compacted during a run; a node with a full disk may compact its log at any time."""
    return settings.trailing_entries >= KEEPS_ALL and not settings.disk_reserve_bytes


def _readable(cluster: CheckedCluster, name: str) -> dict[int, LogSlot]:
    """Return the entries that can be read from the disk of a node."""
    disk = cluster.nodes[name].disk.copy()  # the copy does not fail
    meta = load_meta(disk)
    if meta is None:
        return {}
    log = survey_log(
        disk, log_identity(meta.cluster_id, meta.incarnation), keyring=Keyring(cluster.nodes[name].keys)
    ).log
    return {
        slot.index: slot for slot in log.slots if slot.is_readable and slot.index >= max(log.unconfirmed, default=0)
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageFaultSettings:
    """Which storage faults a run has.

    :ivar kinds: names of methods of :class:`StorageFaults`; empty for none.
    :ivar pause_seconds: mean time between two faults.
    :ivar mean_seconds: mean time for which a disk is full.
    :ivar reserved_segments: size of the reserve of each node, in log segments.
    """

    kinds: tuple[str, ...] = ()
    pause_seconds: float = 1.0
    mean_seconds: float = 3.0
    reserved_segments: int = 0


class StorageFaults(WeightedFaultSchedule):
    """Fills the disks of a cluster, or damages its logs. Counts the alarms that follow.

    :param write_burst: called with a node and a number: writes to the node so many times.
    """

    NUMBERED_FROM = 4000
    CALLED = "storage fault"

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        random: random.Random,
        settings: StorageFaultSettings,
        write_burst: Callable[[str, int], None],
        without: Container[int] = (),
    ) -> None:
        super().__init__(
            cluster,
            random=random,
            pause_seconds=settings.pause_seconds,
            weights=dict.fromkeys(settings.kinds, 1.0),
            without=without,
        )
        self._settings = settings
        self._write_burst = write_burst
        self._alarms: dict[str, set[str]] = {}
        self._damaged: set[int] = set()

    def start(self) -> None:
        """Begin to inject faults, if there are any."""
        if self._settings.kinds:
            self._next()
            self._look()

    def end(self) -> None:
        """Inject no more faults, and free all space."""
        super().end()
        if self._settings.kinds:
            for node in self._cluster.nodes.values():
                node.disk.mend()

    def _look(self) -> None:
        """Count new alarms."""
        for name, node in self._cluster.nodes.items():
            replica = node.life.replica if node.life is not None else None
            raised = set(replica.status()["alarms"]) if replica is not None else set()
            for alarm in sorted(raised - self._alarms.get(name, set())):
                if alarm in ("disk_full", "cluster_full", "snapshot_failed"):
                    self._count(f"alarms {alarm}")
            self._alarms[name] = raised
        if not self._is_over:
            self._cluster.clock.callLater(_LOOK_SECONDS, self._look)

    # -- kinds ---------------------------------------------------------------------------------------------------

    def fill_one(self) -> None:
        """Another program takes the remaining space of one disk."""
        self._fill([self._random.choice(self._cluster.names)])

    def fill_leader(self) -> None:
        """The disk of the leader is full."""
        self._fill([self._cluster.leader() or self._cluster.names[0]])

    def fill_majority(self) -> None:
        """The disks of a majority are full."""
        names = self._cluster.names
        self._fill(self._random.sample(names, len(names) // 2 + 1))

    def fill_all(self) -> None:
        """All disks are full."""
        self._fill(self._cluster.names)

    def fill_slowly(self) -> None:
        """All disks have little space left, each a different amount, and the log fills them."""
        for name in self._cluster.names:
            segment_bytes = self._cluster.settings.segment_bytes
            self._fill([name], spare_bytes=self._random.randrange(4 * segment_bytes))

    def fill_again(self) -> None:
        """A follower with little space gets far more data than fits.

        Its log fills the disk, a snapshot frees space, and everything that it has missed arrives at once. Nothing else
        uses its disk, so that the node has to stay in service.
        """
        cluster, leader = self._cluster, self._cluster.leader()
        name = self._random.choice([name for name in cluster.names if name != leader])
        disk = cluster.nodes[name].disk
        capacity = disk.used_bytes() + self._random.randrange(2, 9) * cluster.settings.segment_bytes
        disk.capacity_bytes = capacity
        cluster.clock.callLater(_SETTLED_SECONDS, self._expect_to_stay, name, capacity)
        for number in range(_BURSTS):
            cluster.clock.callLater(_SETTLED_SECONDS * number, self._write_much)
        self._free_later(_BURSTS * _SETTLED_SECONDS, name)

    def _expect_to_stay(self, name: str, capacity: int) -> None:
        self._cluster.allowed_failures.private_capacity[name] = capacity

    def _write_much(self) -> None:
        if not self._is_over:
            self._write_burst(self._cluster.leader() or self._cluster.names[0], self._random.randrange(10, 60))

    def _fill(self, names: Iterable[str], spare_bytes: int = 0) -> None:
        for name in names:
            disk = self._cluster.nodes[name].disk
            disk.capacity_bytes = disk.used_bytes() + spare_bytes
            self._free_later(0.5 + self._random.expovariate(1 / self._settings.mean_seconds), name)

    def _free_later(self, seconds: float, name: str) -> None:
        def free() -> None:
            if not self._is_over:
                self._cluster.nodes[name].disk.capacity_bytes = None

        self._cluster.clock.callLater(seconds, free)

    def damage_running_log(self) -> None:
        """A bit flips in the log of a running node, which detects it when it reads the entry or restarts (B41)."""
        cluster, name = self._cluster, self._random.choice(self._cluster.names)
        if any(node.was_wiped or node.incarnation is None for node in cluster.nodes.values()):
            return
        if self._random.random() < 0.7:
            name = cluster.leader() or name
        damaged = damage_entry_in_service(cluster, name, self._random, self._damaged)
        self._count("entries damaged in service", damaged)


def draw_storage_faults(rng: random.Random, *, states_change: bool, members_change: bool) -> StorageFaultSettings:
    """Draw the storage faults of a run.

    :param states_change: whether states are corrupted. Then no log may be compacted, but a node with a full disk does.
    :param members_change: whether members or disks are replaced. Then it is unknown which nodes still have an entry.
    """
    kind, pause, mean = rng.random(), rng.choice((1.5, 4.0)), rng.choice((1.0, 3.0, 8.0))
    if kind < 0.3 and not members_change:
        return StorageFaultSettings(kinds=_DAMAGED, pause_seconds=pause)
    if states_change or kind >= 0.5:
        return StorageFaultSettings()
    if kind >= 0.45:
        return StorageFaultSettings(
            kinds=_AGAIN, pause_seconds=_AGAIN_PAUSE_SECONDS, reserved_segments=_RESERVED_SEGMENTS
        )
    return StorageFaultSettings(
        kinds=_FULL, pause_seconds=pause, mean_seconds=mean, reserved_segments=_RESERVED_SEGMENTS
    )


def with_reserve(settings: ClusterSettings, faults: StorageFaultSettings) -> ClusterSettings:
    """Return settings with a disk reserve if disks fill up, and without compaction if entries are damaged."""
    if faults.kinds == _DAMAGED:
        return replace(settings, trailing_entries=max(KEEPS_ALL, settings.trailing_entries))
    return replace(settings, disk_reserve_bytes=faults.reserved_segments * settings.segment_bytes)
