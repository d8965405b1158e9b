"""Restores a chain of backups to the same machines and archives, and runs each cluster under faults.

Each attempt restores the given backup or that of any earlier attempt. It must continue above all revisions and tokens
of the earlier ones, and renew none of their leases, also not one from before its backup. Each must have one history id
of its own, delay its locks, and be restorable from the shared archives without a key of another.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from twisted.python.failure import Failure

from raftkv.common.key_text import NAMESPACE_MARK
from raftkv.errors import RaftKVError
from raftkv.interfaces import IBackup, Result
from raftkv.kvstore import Store
from raftkv.kvstore.commands import DEFAULT_LOCK_TTL_MS, OK, fenced, grant, keepalive, lock, put, with_label
from raftkv.kvstore.namespaces import number_of
from raftkv.offline.archive_replay import RebuiltState, ReplayTarget, StoredFile, read_snapshot, rebuild_state
from raftkv.offline.backup_restore import restore
from raftkv.persistence.segmented_log import LogSettings
from raftkv.server.replica import Replica
from raftkv.server.snapshots.log_archiver import ArchiveEnvironment
from raftkv.testing.disk import MemoryDisk
from raftkv.testing.worker import ClockWorker
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterSettings
from tests.simulator.faults import Faults, FaultSettings
from tests.simulator.network import NetworkSettings

_ALL: Final = 1 << 30
_WALL_SECONDS: Final = (1.8e9, 1_830_297_570.0, 2.5e9)  # in 2027, half a minute before 2028, and in 2049
_LEASE_MS: Final = 600_000  # outlasts all attempts
_WAITER: Final = b"waiter"
_FAULT_SECONDS: Final = 6.0
_KINDS: Final = ("crash", "crash_leader", "crash_all", "stop", "pause_leader", "isolate_leader", "usurp", "slow_disk")
_FAULTS: Final = FaultSettings(pause_seconds=0.7, mean_seconds=0.7, weights=dict.fromkeys(_KINDS, 1.0))


def check_restores(backup: StoredFile, rng: random.Random) -> None:
    """Run the attempts, a second apart.

    :raises Violation: they share a number, an id or a key, or one of them is wrong.
    """
    archives = {name: MemoryDisk(f"/archive of {name}") for name in ("n1", "n2", "n3")}
    attempts: list[_Attempt] = []
    wall_seconds = rng.choice(_WALL_SECONDS)
    former_leases = {each.lease for each in read_snapshot(backup, _no_progress)[1].leases(limit=_ALL)}
    for number in range(rng.choice((2, 3, 3, 4))):
        chosen = rng.choice([backup, *(earlier.backups[0] for earlier in attempts)])
        attempt = _Attempt(chosen, archives, wall_seconds, rng, prefix=b"attempt %d/" % number)
        attempt.run(sorted(former_leases))
        for earlier in attempts:
            if min(attempt.revisions) <= max(earlier.revisions) or attempt.leases & earlier.leases:
                raise Violation("restore", f"revisions or leases repeat: {min(attempt.revisions)} is used again")
            if attempt.history_ids & earlier.history_ids:
                raise Violation("restore", f"two attempts have the history {attempt.history_ids}")
        if max(attempt.revisions) >= 10**14:
            raise Violation("restore", f"Lua rounds the revision {max(attempt.revisions)}")
        attempts.append(attempt)
        former_leases |= attempt.leases
        wall_seconds = attempt.wall_seconds() + 1
    for attempt in attempts:
        attempt.check_archive()


class _Attempt(CheckedCluster):
    """One restored cluster with its clients.

    :ivar revisions: all that clients have seen, including tokens; likewise ``leases`` and ``history_ids``.
    :ivar backups: of this cluster, from after its first leases.
    """

    def __init__(
        self,
        backup: StoredFile,
        archives: Mapping[str, MemoryDisk],
        wall_seconds: float,
        rng: random.Random,
        *,
        prefix: bytes,
    ) -> None:
        super().__init__(
            settings=ClusterSettings(), network_settings=NetworkSettings(), seed=rng.getrandbits(64), starts_empty=False
        )
        self.revisions: set[int] = set()
        self.leases: set[int] = set()
        self.history_ids: set[str] = set()
        self.backups: list[StoredFile] = []
        self._archives = archives
        self._began_seconds = wall_seconds
        self._prefix = prefix
        self._has_served_waiter = False
        self._former_leases: Sequence[int] = ()
        self._has_tried_former_leases = False
        self._has_lock = False
        self._written: list[bytes] = []
        self._old = read_snapshot(backup, _no_progress)[1]
        self._known_locks = {
            held.name: lease.ttl_ms
            for held in self._old.locks(limit=_ALL)
            if not held.name.startswith(NAMESPACE_MARK) and (lease := self._old.lease(held.lease))
        }
        engine = rng.choice(("memory", "lmdb"))
        self.adapt = lambda config: replace(config, engine=engine)
        self.archive_of = lambda name, clock: ArchiveEnvironment(
            disk=archives[name], worker=ClockWorker(clock, lambda items: 0.002), file_bytes=2000
        )
        for name in self.names:
            info, store = read_snapshot(backup, _no_progress)
            restore(
                self.nodes[name].disk,
                RebuiltState(store=store, cluster_id=info.cluster_id, term=info.meta.term),
                config=self.config(name),
                margin=None,
                token="",
                make_id=lambda: rng.randbytes(16).hex(),
                settings=LogSettings(segment_bytes=8192),
            )

    def wall_seconds(self) -> float:
        return self._began_seconds + self.clock.seconds()

    def run(self, former_leases: Sequence[int]) -> None:
        """Serve clients under faults and until they get a lock, and stop all nodes.

        :param former_leases: those that clients of earlier clusters hold.
        """
        self._former_leases = former_leases
        faults = Faults(self, random=self.random, settings=_FAULTS, write_burst=self._burst, read_burst=self._burst)
        self.start_all()
        faults.start()
        while self.clock.seconds() < _FAULT_SECONDS:
            self._serve_for(0.1)
        faults.end_all()
        # A lock also shows that there has been a leader since the last crash, without which a stop archives nothing.
        while not (self._has_lock and self.backups and self._has_served_waiter and self._has_tried_former_leases):
            self._serve_for(0.5)
            if self.clock.seconds() > 60:
                raise Violation("liveness", "a restored cluster grants no lock, or saves no backup")
        if len(self.history_ids) != 1 or "" in self.history_ids:
            raise Violation("restore", f"its nodes have served with the histories {self.history_ids}")
        if min(self.revisions) <= self._old.revision:
            raise Violation("restore", f"it continues at {min(self.revisions)} after revision {self._old.revision}")
        for name in self.names:
            self.stop(name)
        self.clock.run_while(lambda: any(node.is_running for node in self.nodes.values()), limit_seconds=30)

    def _serve_for(self, seconds: float) -> None:
        self._burst(self.random.choice(self.names), 1)
        self.clock.advance(seconds)
        if self.failure is not None:
            raise self.failure

    def _burst(self, name: str, count: int) -> None:
        life = self.nodes[name].life
        if life is not None and life.replica is not None and life.stopping is None and not life.clock.is_paused:
            life.clock.run(partial(self._send, life.replica))

    def _send(self, replica: Replica) -> None:
        key = b"%b%d" % (self._prefix, self.random.getrandbits(32))
        name = self.random.choice([key, *self._known_locks][:2])
        replica.write([put(key, b""), lock(name, ttl_ms=1000)], partial(self._answered, key, name))
        replica.write([with_label(lock(b"queue/" + key, ttl_ms=1000, wait_ms=60_000), _WAITER)], lambda outcome: None)
        replica.barrier(self.random.choice(("linearizable", "lease", "stale")), partial(self._may_read, replica))
        replica.write([grant(_LEASE_MS), put(key + b"/ttl", b"", ttl_ms=_LEASE_MS)], self._granted)
        if not self._has_tried_former_leases:
            # Their holders may have acquired any lock in the lost writes, the first of which had the next revision.
            late = [fenced(name, self._old.revision + 1, put(key, b"")) for name in (key, *self._known_locks)]
            replica.write([*late, *map(keepalive, self._former_leases)], self._tried_former_leases)
        if self.leases and not self.backups:
            replica.backups.open("linearizable").addCallback(self._download).addErrback(_ignore_refusal)

    def _granted(self, outcome: Sequence[Result] | RaftKVError) -> None:
        if not isinstance(outcome, RaftKVError):
            self.leases.update(result[-1] for result in outcome if result[0] == OK)

    def _tried_former_leases(self, outcome: Sequence[Result] | RaftKVError) -> None:
        if isinstance(outcome, RaftKVError):
            return
        if accepted := [result for result in outcome if result[0] == OK]:
            self.failure = Violation("restore", f"an earlier holder does not learn of its loss: {accepted[0]}")
        self._has_tried_former_leases = True

    def _answered(self, key: bytes, name: bytes, outcome: Sequence[Result] | RaftKVError) -> None:
        if isinstance(outcome, RaftKVError):
            return
        (_, revision), (status, token, *held) = outcome
        self._written.append(key)
        self.revisions.add(revision)
        if status == OK:
            if self.clock.seconds() * 1000 < max(DEFAULT_LOCK_TTL_MS, self._known_locks.get(name, 0)):
                raise Violation("restore", f"the lock {name!r} is granted after {self.clock.seconds():.1f} seconds")
            self.revisions.add(token)
            self.leases.add(held[0])
            self._has_lock = True

    def _may_read(self, replica: Replica, error: RaftKVError | None) -> None:
        if error is not None:
            return
        state = replica.state()
        self.revisions.add(state.revision)
        self.history_ids.add(replica.leadership().history_id)
        if any(held.label == _WAITER for held in state.locks(limit=_ALL)):
            if self.clock.seconds() * 1000 < DEFAULT_LOCK_TTL_MS:
                raise Violation("restore", f"a waiter has its lock after {self.clock.seconds():.1f} seconds")
            self._has_served_waiter = True
        if state.compact_revision <= self._old.revision:
            raise Violation("restore", f"it has compacted only revision {state.compact_revision}")
        if (found := _records(state, self._is_old)) != (wanted := _records(self._old, self._is_old)):
            raise Violation("restore", f"it has {found}, but the backup had {wanted}")

    def _is_old(self, key: bytes) -> bool:
        """Return whether a key cannot have changed since the backup."""
        record = self._old.get(key)
        is_being_freed = number_of(key) in self._old.accounts.removed_namespaces.rows
        return not key.startswith(self._prefix) and not (record and record[4]) and not is_being_freed

    def _download(self, backup: IBackup) -> object:
        disk = MemoryDisk("/backup")

        def keep(data: bytes) -> None:
            backup.close()
            disk.replace("file", data)
            self.backups.append(StoredFile(disk=disk, file="file"))

        return backup.read(0, backup.facts["bytes"]).addCallback(keep)

    def check_archive(self) -> None:
        """Check that the first backup and the archives of all attempts give the acknowledged keys of this one."""
        rebuilt = rebuild_state(
            base=self.backups[0], archives=[*self._archives.values()], target=ReplayTarget(), progress=_no_progress
        )
        if missing := [key for key in self._written if rebuilt.store.get(key) is None]:
            raise Violation("restore", f"the archive lacks {missing}")
        if (found := _records(rebuilt.store, self._is_old)) != _records(self._old, self._is_old):
            raise Violation("restore", f"the archive has keys of another attempt: {sorted(found)}")


def _records(store: Store, is_wanted: Callable[[bytes], bool]) -> dict[bytes, object]:
    return {key: record for key, record in store.scan(b"", None, _ALL) if is_wanted(key)}


def _ignore_refusal(failure: Failure) -> None:
    failure.trap(RaftKVError)


def _no_progress(what: str, done: int, of: int) -> None:
    """Ignore reports of progress."""
