"""Simulates the archive of an earlier cluster with the same id, and checks that only that one is refused.

In some runs, each node finds such a file in its folder, which an operator moves away during the faults. The operator
also moves a folder away in the one case in which ``docs/decisions/backup.md`` lets a node refuse its own.
"""

import math
import random
from collections import Counter
from collections.abc import Mapping
from typing import Final

from raftkv.interfaces import Recovered
from raftkv.kvstore.commands import pack_batch, put
from raftkv.membership.history_identity import HistoryIdentity
from raftkv.persistence.file_cipher import NO_KEYS, Keyring
from raftkv.raft.messages import Entry, EntryKind
from raftkv.raft.node import RaftNode
from raftkv.server.replica import Replica
from raftkv.snapshot.log_archive import ArchiveFolder, ArchiveInfo
from raftkv.testing.disk import MemoryDisk
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver

_TRIAL_SHARE: Final = 0.4  # of the runs
_HELLO_SECONDS: Final = 0.05  # mean time between two updates of any node's history
_LATE_ID: Final = "f" * 32  # replaces any other


class ArchiveHistories(ClusterObserver):
    """Plants and removes the files of an earlier history, and watches the archivers.

    :param disks: the archives, by node.
    :param counts: of the feature.
    :ivar trial: has a copy of the planted files.
    """

    def __init__(
        self, cluster: CheckedCluster, disks: Mapping[str, MemoryDisk], rng: random.Random, counts: Counter[str]
    ) -> None:
        self.trial = MemoryDisk("/trial")
        self._cluster = cluster
        self._disks = disks
        self._rng = rng
        self._counts = counts
        self._unplanted = set(cluster.names) if rng.random() < _TRIAL_SHARE else set()
        self._planted: dict[str, str] = {}  # the files, by node
        self._may_refuse: set[str] = set()
        self._keyring = NO_KEYS
        self._late_id_seconds = rng.choice((math.inf, rng.uniform(1, 8)))
        cluster.observers.append(self)

    def start(self, fault_seconds: float, keyring: Keyring) -> None:
        """Choose when the operator moves each folder away, and begin to exchange ids."""
        self._keyring = keyring
        self._exchange_ids()
        for name in sorted(self._unplanted):
            self._cluster.clock.callLater(self._rng.uniform(0, fault_seconds / 2), self._move_away, name)

    def _exchange_ids(self) -> None:
        """Stand in for the hellos of the Raft port. In some runs, they bring the id of a leader that returns late."""
        cluster, network = self._cluster, self._cluster.network
        cluster.clock.callLater(self._rng.expovariate(1 / _HELLO_SECONDS), self._exchange_ids)
        name = self._rng.choice(cluster.names)
        life = cluster.nodes[name].life
        if life is None or life.replica is None or life.stopping is not None or life.clock.is_paused:
            return
        if life.process is None or not life.process.members:  # it has the real Raft port, or no peer
            return
        history, members = life.replica.identity.history, life.replica.driver.node.configuration.members
        if not isinstance(history, HistoryIdentity):
            raise Violation("archive", f"{name} has no history")
        others = [each.identity for peer, each in network.processes.items() if not network.is_blocked(peer, name)]
        hellos = [peer.history.describe(peer) for peer in others if peer.history is not None and peer.node_id != name]
        life.clock.run(lambda: history.update(members, hellos))
        if history.history_id and cluster.clock.seconds() > self._late_id_seconds:
            self._late_id_seconds = math.inf
            self._counts["history ids replaced"] += 1
            life.clock.run(lambda: history.adopt(_LATE_ID))

    def node_started(self, name: str, node: RaftNode, recovered: Recovered) -> None:
        """Plant a file before the first start of a node's archiver."""
        life = self._cluster.nodes[name].life
        if name not in self._unplanted or life is None or life.replica is None:
            return
        self._unplanted.remove(name)
        folder = ArchiveFolder(self.trial, cluster_id=life.replica.identity.cluster_id, node_id=name)
        writer = folder.begin(first_index=1, previous_term=0, history_id="trial", incarnations=["of the trial"])
        payload, length = pack_batch(1, 1, [put(b"trial", b"")]), self._rng.choice((3, 30, 3000))
        writer.write([Entry(index=n, term=1, kind=EntryKind.COMMANDS, payload=payload) for n in range(1, length)])
        file = self._planted[name] = f"{folder.path}/{writer.commit().name}"
        self._may_refuse.add(name)
        self._disks[name].make_folder(folder.path)
        self._disks[name].replace(file, self.trial.read(file))

    def _move_away(self, name: str) -> None:
        self._unplanted.discard(name)
        if file := self._planted.pop(name, ""):
            self._empty(name, file.rpartition("/")[0])
            self._counts["archives of another history moved"] += 1

    def _empty(self, name: str, folder: str) -> None:
        disk = self._disks[name]
        disk.mend()
        for file in disk.names(folder):
            disk.remove(f"{folder}/{file}")
        disk.sync_folder(folder)

    def event_processed(self, name: str, replica: Replica) -> None:
        """Check that the node refuses the planted file, and no other one."""
        if replica.archiver is None:
            return
        if replica.archiver.position is not None:
            if name in self._planted:
                raise Violation("archive", f"{name} continues the archive of another history")
            self._may_refuse.discard(name)
        elif name not in self._may_refuse and "move the old" in (failure := replica.archiver.facts()["failure"] or ""):
            own = replica.identity
            folder = ArchiveFolder(
                self._disks[name].copy(), cluster_id=own.cluster_id, node_id=name, keyring=self._keyring
            )
            if "another history" not in failure or not _has_lost_all_marks(replica, folder.last()):
                raise Violation("archive", f"{name} refuses its own archive: {failure}")
            self._may_refuse.add(name)
            self._empty(name, folder.path)
            self._counts["own archives moved"] += 1


def _has_lost_all_marks(replica: Replica, last: ArchiveInfo | None) -> bool:
    """Return whether both the id and the data directories of all members were replaced since a node's last file."""
    history, members = replica.identity.history, replica.driver.node.configuration.members
    if last is None or history is None or last.head.history_id in ("", _LATE_ID):
        return False
    own, former = history.describe(replica.identity), last.head.incarnations.split()
    present = {*own.founders, *(member.incarnation for member in members.values())}
    return own.history_id == _LATE_ID and bool(members and former) and present.isdisjoint(former)
