"""Simulates a cluster with backups and archives.

Snapshots are fetched from random nodes, piece by piece, as a client does over HTTP. Each machine archives its log on a
separate disk that fails, fills up, hangs and loses its power like any other. At the end, each complete backup must have
the state of its index, and everything that was committed before the request. The archives together must produce the
state of any revision, and the last backup begins a chain of restores. Each disk is also recovered as if it were the
only one left at the end of the faults.
"""

import errno
import random
import re
from collections.abc import Container, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Final

from twisted.python.failure import Failure

from raftkv.errors import ConfigurationError, CorruptData, RaftKVError
from raftkv.interfaces import Consistency, IBackup, Result
from raftkv.kvstore import Store
from raftkv.kvstore.commands import pack_batch, unpack_payload
from raftkv.offline.archive_replay import RebuiltState, ReplayTarget, StoredFile, find, read_snapshot, rebuild_state
from raftkv.persistence.file_cipher import NO_KEYS, Keyring
from raftkv.raft.messages import Entry, EntryKind
from raftkv.server.snapshots.log_archiver import ArchiveEnvironment
from raftkv.snapshot.log_archive import is_archive_name, names_from
from raftkv.testing.clock import NodeClock
from raftkv.testing.disk import MemoryDisk
from raftkv.testing.worker import ClockWorker
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver
from tests.simulator.fault_schedule import WeightedFaultSchedule
from tests.simulator.features.archive_histories import ArchiveHistories
from tests.simulator.features.feature import Feature, Run
from tests.simulator.lost_majority import check_recovery
from tests.simulator.repeated_restore import check_restores

_PIECE_BYTES: Final = 700
_FILE_BYTES: Final = 2000
_CONSISTENCIES: Final[tuple[Consistency | None, ...]] = (None, "stale", "linearizable", "linearizable", "lease")
_OPERATIONS: Final = ("create", "write", "read", "sync", "rename", "sync_folder", "remove")
_WEIGHTS: Final = {"fetch": 6.0, "disk_error": 2.0, "full_disk": 1.0, "stalled_disk": 1.0, "archive_now": 1.0}


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchedBackup:
    """A complete backup.

    :ivar facts: the description that the node returned.
    :ivar at_least: index that was committed before the request, so that the backup must include it.
    """

    data: bytes
    facts: dict[str, Any]
    at_least: int


class BackupFaultSchedule(WeightedFaultSchedule, ClusterObserver):
    """Fetches backups from one cluster, and lets the disks of its archives fail.

    :ivar fetched: the complete backups.
    :ivar entries: all entries that were applied, by index.
    :ivar keyring: for the backups and archives.
    :ivar disks: of the archives, by node.
    """

    NUMBERED_FROM: ClassVar[int] = 5000
    CALLED: ClassVar[str] = "backup"

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        random: random.Random,
        pause_seconds: float = 1.5,
        without: Container[int] = (),
    ) -> None:
        super().__init__(cluster, random=random, pause_seconds=pause_seconds, weights=_WEIGHTS, without=without)
        self.fetched: list[FetchedBackup] = []
        self.entries: dict[int, Entry] = {}
        self.keyring = NO_KEYS
        self._rng = random
        self.disks = {name: MemoryDisk(f"/archive of {name}") for name in cluster.names}
        self._workers: dict[str, ClockWorker] = {}
        cluster.observers.append(self)
        cluster.archive_of = self._archive_of

    def start(self) -> None:
        """Begin to fetch backups and to inject faults."""
        self._next()

    def end(self) -> None:
        """End all faults, and fetch no more backups."""
        super().end()
        for disk in self.disks.values():
            disk.mend()
        for worker in self._workers.values():
            worker.resume()

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        """See :class:`ClusterObserver`."""
        self.entries.setdefault(entry.index, entry)

    def _archive_of(self, name: str, clock: NodeClock) -> ArchiveEnvironment:
        disk = self.disks[name]
        if self._rng.random() < 0.5:  # the machine of the archive has failed together with the node
            disk.crash(self._rng)
        worker = self._workers[name] = ClockWorker(clock, lambda items: self._rng.uniform(0.001, 0.05))
        return ArchiveEnvironment(disk=disk, worker=worker, file_bytes=_FILE_BYTES)

    # -- kinds ----------------------------------------------------------------------------------------------

    def fetch(self) -> None:
        """Fetch a backup from a running node."""
        name = self._random.choice(self._cluster.names)
        node = self._cluster.nodes[name]
        life = node.life
        if life is None or life.replica is None or life.stopping is not None or life.clock.is_paused:
            return
        consistency = self._random.choice(_CONSISTENCIES)
        known = [each.raft.commit_index for each in self._cluster.nodes.values() if each.raft is not None]
        at_least = max(known, default=0) if consistency in ("linearizable", "lease") else 0
        replica, clock, rng = life.replica, life.clock, self._random

        def ask() -> None:
            opening = replica.backups.open(consistency)
            opening.addCallback(lambda backup: _Download(self, backup, clock, rng, at_least).read_next())
            opening.addErrback(self._refused)

        self._count("backups requested")
        clock.run(ask)

    def _refused(self, failure: Failure) -> None:
        if failure.check(RaftKVError):
            self._count("backups refused")
        else:
            raise Violation("backup", failure.getTraceback())

    def complete(self, backup: FetchedBackup) -> None:
        """Keep a complete backup."""
        self._count("backups completed")
        self.fetched.append(backup)

    def interrupted(self, failure: Failure) -> None:
        """Count an interrupted backup."""
        self._refused(failure)

    def _some_archive(self) -> str:
        return self._random.choice(self._cluster.names)

    def disk_error(self) -> None:
        """Let an operation fail on the disk of an archive."""
        disk = self.disks[self._some_archive()]
        disk.fail_next(self._random.choice(_OPERATIONS), code=self._random.choice((errno.EIO, errno.ENOSPC)))

    def full_disk(self) -> None:
        """Let the disk of an archive be full for a while."""
        disk = self.disks[self._some_archive()]
        disk.capacity_bytes = disk.used_bytes() + self._random.randrange(1000)
        self._cluster.clock.callLater(self._random.uniform(0.5, 5.0), disk.mend)

    def stalled_disk(self) -> None:
        """Let the disk of an archive hang for a while."""
        worker = self._workers.get(self._some_archive())
        if worker is not None:
            worker.stall()
            self._cluster.clock.callLater(self._random.uniform(0.5, 5.0), worker.resume)

    def archive_now(self) -> None:
        """Ask a node to archive all entries now."""
        life = self._cluster.nodes[self._some_archive()].life
        if life is None or life.replica is None or life.clock.is_paused:
            return
        replica = life.replica

        def ask() -> None:
            replica.backups.archive().addErrback(self._refused)

        life.clock.run(ask)

    # -- checks ---------------------------------------------------------------------------------------------

    def is_archived(self) -> bool:
        """Return whether every running node has archived all committed entries, and raises no alarm."""
        for name, node in self._cluster.nodes.items():
            life = node.life
            if name in self._cluster.allowed_failures.out_of_service or life is None or life.replica is None:
                continue
            archiver = life.replica.archiver
            if archiver is None or archiver.alarms():
                return False
            own = life.replica.identity
            lacks_id = own.history is not None and not own.history.describe(own).history_id
            if lacks_id and archiver.position is None and life.replica.status()["role"] == "removed":
                continue  # no member tells it the id, so it cannot know whether its folder is from this history
            if (archiver.position or 0) < life.replica.driver.node.commit_index:
                return False
        return True

    def check(self, rng: random.Random) -> None:
        """Restore all backups and archives, and compare the states with those of the log.

        :raises Violation: a state is wrong.
        """
        for backup in self.fetched:
            self._check_backup(backup)
        if self.entries:
            self._check_archives(rng)
        if self.fetched:
            check_restores(_stored(self.fetched[-1].data, self.keyring), rng)
            self._count("clusters restored")

    def _check_backup(self, backup: FetchedBackup) -> None:
        info, store = read_snapshot(_stored(backup.data, self.keyring), _no_progress)
        if info.digest != backup.facts["checksum"] or info.revision != backup.facts["revision"]:
            raise Violation("backup", f"the file differs from the reported snapshot: {info}, reported {backup.facts}")
        if info.meta.index < backup.at_least:
            raise Violation("backup", f"it ends at {info.meta.index}, but {backup.at_least} was committed before")
        self._compare(store, self._state_at(info.meta.index), f"the backup at {info.meta.index}")

    def _check_archives(self, rng: random.Random) -> None:
        last = max(self.entries)
        whole = self._rebuild(ReplayTarget())
        if whole.store.applied_index < last:
            raise Violation("archive", f"it ends at {whole.store.applied_index}, but {last} was committed")
        self._compare(whole.store, self._state_at(last), "the archives")
        self._count("states rebuilt from archives")
        if not whole.store.revision:
            return
        revision = rng.randint(1, whole.store.revision)
        try:
            past = self._rebuild(ReplayTarget(revision=revision))
        except ConfigurationError:
            # A command may create several revisions, and the archives may begin with a later snapshot.
            self._count("revisions not in archives")
            return
        except CorruptData as error:
            if not self._is_in_replaced_gap(revision, error):
                raise
            self._count("revisions in gaps of all archives")
            return
        self._compare(past.store, self._state_of(past), f"the archives up to revision {revision}")
        if past.store.revision != revision:
            raise Violation("archive", f"expected revision {revision}, got {past.store.revision}")
        self._count("states rebuilt from archives")

    def check_replay(self, trial: MemoryDisk) -> None:
        """Replay the archives after the last backup, beside the files of another history if all have their marks.

        :raises Violation: the state is wrong.
        """
        archives = [*self.disks.values()]
        if not self.fetched:
            return
        if not (files := find(archives, is_archive_name, select=partial(names_from, self.fetched[-1].facts["index"]))):
            return
        base = _stored(self.fetched[-1].data, self.keyring)
        if all(map(_has_marks, files)) and _has_marks(base):
            archives.append(trial)
            self._count("replays with history ids")
        try:
            rebuilt = rebuild_state(
                base=base, archives=archives, target=ReplayTarget(), progress=_no_progress, keyring=self.keyring
            )
        except CorruptData as error:
            if "are missing" not in str(error):
                raise
            self._count("backups before gaps of all archives")
            return
        self._compare(rebuilt.store, self._state_at(rebuilt.store.applied_index), "the backup with the archives")

    def _is_in_replaced_gap(self, revision: int, error: CorruptData) -> bool:
        """Return whether a revision is between the start of a gap and the next snapshot in the archives.

        A node archives its newest snapshot, which may be from well after the gap.
        """
        if not (gap := re.search(r"entries (\d+) to (\d+) are missing", str(error))):
            return False
        first, last = map(int, gap.groups())
        bases = find([*self.disks.values()], lambda name: name.endswith(".snapshot") and int(name[:20]) >= last)
        end = min((int(base.name[:20]) for base in bases), default=0)
        return self._state_at(first - 1).revision < revision < self._state_at(end).revision

    def _rebuild(self, target: ReplayTarget) -> RebuiltState:
        return rebuild_state(
            base=None, archives=[*self.disks.values()], target=target, progress=_no_progress, keyring=self.keyring
        )

    def committed_state(self, index: int, term: int) -> Store | None:
        """Return the state after an entry; ``None`` if no entry with this index and term was applied."""
        return self._state_at(index) if index in self.entries and self.entries[index].term == term else None

    def _state_at(self, index: int) -> Store:
        """Return the state after an index."""
        store = Store()
        for number in range(1, index + 1):
            entry = self.entries[number]
            if entry.kind is EntryKind.COMMANDS:
                store.apply(number, entry.payload)
            else:
                store.skip(number)
        return store

    def _state_of(self, rebuilt: RebuiltState) -> Store:
        """Return the state at the revision of a rebuilt one.

        That may be in the middle of an entry, unless it comes from a snapshot alone.
        """
        found = rebuilt.store
        last = self.entries[found.applied_index]
        if last.kind is not EntryKind.COMMANDS or not rebuilt.replayed:
            return self._state_at(last.index)
        cluster_ms, wall_ms, commands, runs = unpack_payload(last.payload)
        authors = [(author, 1) for author, count in runs for _ in range(count)]
        for count in range(len(commands) + 1):
            store = self._state_at(last.index - 1)
            store.apply(last.index, pack_batch(cluster_ms, wall_ms, commands[:count], authors[:count]))
            if store.revision >= found.revision:
                return store
        raise Violation("archive", f"entry {last.index} does not reach revision {found.revision}")

    def _compare(self, found: Store, expected: Store, what: str) -> None:
        if (found.applied_index, found.revision, found.digest()) != (
            expected.applied_index,
            expected.revision,
            expected.digest(),
        ):
            raise Violation("backup", f"{what} has {found.revision}, {found.digest()}, not {expected.revision}")


class _Download:
    """Reads one backup in pieces, with pauses."""

    def __init__(
        self, backups: BackupFaultSchedule, backup: IBackup, clock: NodeClock, rng: random.Random, at_least: int
    ) -> None:
        self._backups = backups
        self._backup = backup
        self._clock = clock
        self._rng = rng
        self._at_least = at_least
        self._data = b""

    def read_next(self) -> None:
        """Read the next piece."""
        if len(self._data) == self._backup.facts["bytes"]:
            self._backup.close()
            self._backups.complete(FetchedBackup(data=self._data, facts=self._backup.facts, at_least=self._at_least))
            return
        reading = self._backup.read(len(self._data), _PIECE_BYTES)
        reading.addCallbacks(self._read, self._failed)

    def _read(self, data: bytes) -> None:
        self._data += data
        self._clock.callLater(self._rng.expovariate(5), self.read_next)

    def _failed(self, failure: Failure) -> None:
        self._backup.close()
        self._backups.interrupted(failure)


def _stored(data: bytes, keyring: Keyring) -> StoredFile:
    disk = MemoryDisk("/backup")
    disk.replace("file", data)
    return StoredFile(disk=disk, file="file", keyring=keyring)


def _has_marks(place: StoredFile) -> bool:
    with closing(place.open_entries() if is_archive_name(place.name) else place.open_snapshot()) as reader:
        return bool(reader.head.get("history_id"))


def _no_progress(what: str, done: int, of: int) -> None:
    """Ignore reports of progress."""


class Backups(Feature):
    """Fetch backups, archive the logs, and restore both.

    :ivar faults: has the backups and archives.
    """

    SHARE = 0.3

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv backups {simulation.seed}")
        rng = random.Random(self._rng.getrandbits(64))
        self.faults = BackupFaultSchedule(self.cluster, random=rng, without=simulation.without)
        self.schedules.append(self.faults)
        self._survivors: list[MemoryDisk] = []
        rng = random.Random(f"raftkv archive histories {simulation.seed}")
        self._histories = ArchiveHistories(self.cluster, self.faults.disks, rng, self.counts)

    def prepare(self) -> None:
        simulation = self.simulation
        simulation.survivor = ""  # all nodes have to run until they have archived their logs
        simulation.corruption.end()  # a backup would contain the corruption until it is detected
        self.faults.keyring = simulation.keyring
        self.faults.start()
        self._histories.start(simulation.fault_seconds, simulation.keyring)
        self.cluster.clock.callLater(simulation.fault_seconds, self.faults.end)

    def end(self) -> None:
        self._survivors = [node.disk.copy() for node in self.cluster.nodes.values()]

    def check(self) -> None:
        self.simulation.liveness.require(self.faults.is_archived, "every node has archived its log")
        self.faults.check(self._rng)
        self.faults.check_replay(self._histories.trial)
        for disk in self._survivors:
            self.counts[check_recovery(disk, self.faults.keyring, self.faults.committed_state, self._rng)] += 1
