"""An operator of an encrypted cluster changes the keys of single nodes during all other faults (B99).

A node that reports damage which no fault has caused fails the run. At the end, a rotation must remove all earlier keys.
"""

import random
from collections.abc import Container
from dataclasses import replace
from functools import partial
from typing import ClassVar, Final

from raftkv.engine.sealed_engine import table_key_id
from raftkv.errors import ConfigurationError, KeyUnavailable, RaftKVError
from raftkv.persistence.data_directory import (
    COMMIT_FOLDER,
    ENGINE_FOLDER,
    SNAPSHOT_FOLDER,
    load_existing_meta,
)
from raftkv.persistence.file_cipher import Keyring, key_id_of
from raftkv.persistence.key_file import KEY_BYTES, NO_KEY, MasterKeys
from raftkv.server.state.encryption_check import CHECK_SECONDS
from raftkv.snapshot.snapshot_directory import PARTIAL_SUFFIX
from raftkv.snapshot.snapshot_file import read_label
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.fault_schedule import WeightedFaultSchedule
from tests.simulator.features.feature import Feature, Run
from tests.simulator.liveness import Liveness
from tests.simulator.program_changes import run_in

_IDS: Final = ("k1", "k2", "k3")
_WEIGHTS: Final = {"use_key": 4.0, "remove_key": 3.0, "finish_rotation": 2.0, "start_with_wrong_keys": 1.0}
_OWN_KEY_SHARE: Final = 0.2  # of the runs; each takes two checks of the keys longer
_ROUNDS: Final = 5  # of snapshots until a rotation is complete; archives and backups may delay it


class KeyChanges(WeightedFaultSchedule):
    """Changes the key files of one cluster.

    :ivar keys: all keys.
    """

    NUMBERED_FROM: ClassVar[int] = 9000
    CALLED: ClassVar[str] = "keys"

    def __init__(self, cluster: CheckedCluster, *, random: random.Random, without: Container[int] = ()) -> None:
        super().__init__(cluster, random=random, pause_seconds=0.7, weights=_WEIGHTS, without=without)
        self.keys = MasterKeys(active="k1", by_id={name: random.randbytes(KEY_BYTES) for name in _IDS}, path="keys")
        self._last_id = random.choice((NO_KEY, *_IDS))
        if random.random() < 0.7:  # otherwise, encryption is enabled later
            for node in cluster.nodes.values():
                node.keys = self.keys

    def start(self) -> None:
        """Begin to change keys."""
        self._next()

    def end(self) -> None:
        """Give all nodes the same file."""
        super().end()
        for node in self._cluster.nodes.values():
            node.reload_keys(replace(self.keys, active=self._last_id))

    def use_key(self) -> None:
        """Change the active key of a node."""
        node = self._cluster.nodes[self._random.choice(self._cluster.names)]
        node.reload_keys(replace(self.keys, active=self._random.choice((NO_KEY, *_IDS, *_IDS))))

    def remove_key(self) -> None:
        """Remove all keys of a node but the active one. If it accepts that, it must never need them."""
        node = self._cluster.nodes[self._random.choice(self._cluster.names)]
        if node.raft is None:
            return
        try:
            node.reload_keys(_only_active(node.keys))
        except ConfigurationError:
            self._count("reloads refused")

    def finish_rotation(self) -> None:
        """Ask a node for a snapshot."""
        self._take_snapshot(self._random.choice(self._cluster.names))

    def start_with_wrong_keys(self) -> None:
        """Restart a node with wrong keys, and then with its own."""
        cluster, name = self._cluster, self._random.choice(self._cluster.names)
        node = cluster.nodes[name]
        # A start finds damaged entries, which a majority may have.
        if node.raft is None or name in cluster.allowed_failures.damaged | cluster.allowed_failures.damaged_entries:
            return
        keys = node.keys
        cluster.crash(name, power_loss=True)
        node.keys = replace(keys, active=NO_KEY, by_id=dict.fromkeys(keys.by_id, bytes(KEY_BYTES)))
        try:
            cluster.start(name)
        except KeyUnavailable:
            self._count("starts refused")
        cluster.crash(name, power_loss=False)
        node.keys = keys
        cluster.start(name)

    def _take_snapshot(self, name: str) -> None:
        run_in(
            self._cluster,
            name,
            lambda replica: replica.backups.take("stale").addErrback(lambda failure: failure.trap(RaftKVError)),
        )

    def check(self, liveness: Liveness) -> None:
        """Finish the rotation on each member, and restart it without the other keys.

        :raises Violation: other keys remain in use.
        """
        cluster = self._cluster
        names = sorted(cluster.committed_configuration().members.keys() - cluster.allowed_failures.damaged)
        for name in names:
            node = cluster.nodes[name]
            for _ in range(_ROUNDS):
                if self._is_rotating(name):
                    self._take_snapshot(name)
                    cluster.clock.run_while(partial(self._is_rotating, name), limit_seconds=5)
            if self._is_rotating(name):
                raise Violation("rotation", f"{name} keeps files with other keys than {self._last_id}")
            cluster.crash(name, power_loss=True)
            self._check_files(name)
            node.keys = _only_active(node.keys)
            cluster.start(name)
            node.reload_keys(replace(self.keys, active=self._last_id))
            liveness.require(liveness.is_in_sync, f"{name} takes part after its rotation")
            self._count("rotations completed")
        if len(names) > 1 and self._random.random() < _OWN_KEY_SHARE:
            self._check_own_key(names)

    def _check_own_key(self, names: list[str]) -> None:
        """Give one member another key under a common id. All must raise an alarm, until the files are equal again."""
        nodes, shared = self._cluster.nodes, replace(self.keys, active=self._last_id)
        unused_id = next(each for each in _IDS if each != self._last_id)

        node = nodes[self._random.choice(names)]
        node.reload_keys(replace(shared, by_id={**shared.by_id, unused_id: self._random.randbytes(KEY_BYTES)}))
        self._require_key_alarms(names, is_raised=True)
        node.reload_keys(shared)
        self._require_key_alarms(names, is_raised=False)
        self._count("different keys noticed")

    def _require_key_alarms(self, names: list[str], *, is_raised: bool) -> None:
        cluster = self._cluster
        for _ in range(int(4 * CHECK_SECONDS)):  # a question may still meet a dead connection
            cluster.clock.run_until(cluster.clock.seconds() + 1)
            replicas = (life.replica for name in names if (life := cluster.nodes[name].life) is not None)
            if all(("keys_differ" in each.status()["alarms"]) == is_raised for each in replicas if each is not None):
                return
        raise Violation("keys", f"the alarm keys_differ does not {'begin' if is_raised else 'end'} on all members")

    def _check_files(self, name: str) -> None:
        """Compare the disk of a stopped node with its report, that only the last key is in use."""
        disk = self._cluster.nodes[name].disk.copy()
        meta = load_existing_meta(disk)
        if meta.is_encrypted != (self._last_id != NO_KEY):
            raise Violation("rotation", f"{name} has format version {meta.format_version} with the key {self._last_id}")
        key_ids = {table: table_key_id(table) for table in disk.names(ENGINE_FOLDER)}
        for file in (f"{folder}/{each}" for folder in (COMMIT_FOLDER, SNAPSHOT_FOLDER) for each in disk.names(folder)):
            if not file.endswith(PARTIAL_SUFFIX) and (label := read_label(disk, file)) is not None:
                key_ids[file] = key_id_of(label)
        if others := [file for file, key_id in key_ids.items() if key_id != self._last_id]:
            raise Violation("rotation", f"{name} reports only the key {self._last_id}, but has {others}")
        if meta.engine != "memory":
            self._count("rotations of engines")

    def _is_rotating(self, name: str) -> bool:
        life = self._cluster.nodes[name].life
        return life is None or life.replica is None or life.keyring.status()["in_use"] != [self._last_id]


def _only_active(keys: MasterKeys) -> MasterKeys:
    return MasterKeys() if keys.active == NO_KEY else replace(keys, by_id={keys.active: keys.by_id[keys.active]})


class Encryption(Feature):
    """Encrypt all files, and change the keys."""

    SHARE = 0.3

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        rng = random.Random(f"raftkv keys {simulation.seed}")
        self._changes = KeyChanges(self.cluster, random=rng, without=simulation.without)
        self.schedules.append(self._changes)
        simulation.keyring = Keyring(self._changes.keys)

    def prepare(self) -> None:
        self.simulation.corruption.end()  # a snapshot may have the past of a corrupted state, and would not load
        self.cluster.allowed_failures.copies_may_vanish = True  # a rotation removes the segments with earlier keys
        self.simulation.logged.expected_alarms.add("unencrypted_member")
        self._changes.start()

    def recover(self) -> None:
        self._changes.end()

    def settle(self) -> None:
        self._changes.check(self.simulation.liveness)
