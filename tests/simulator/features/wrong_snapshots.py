"""Nodes that start from a snapshot with valid checksums and wrong content, as after a memory error of its writer."""

import random
from contextlib import closing

import msgpack
from crc32c import crc32c

from raftkv.config import NodeConfig
from raftkv.errors import CorruptData
from raftkv.interfaces import IDisk
from raftkv.kvstore.snapshot_chunks import END, HISTORY, RECORDS
from raftkv.persistence.data_directory import FORMAT_VERSION, SNAPSHOT_FOLDER, load_existing_meta
from raftkv.persistence.file_cipher import NO_KEYS, Keyring
from raftkv.server.environment import Environment
from raftkv.server.replica import Replica
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from tests.simulator.features.feature import Feature, Run


def falsify(disk: IDisk, kind: int, keyring: Keyring = NO_KEYS) -> str:
    """Change a value (``RECORDS``) or a revision (``HISTORY``) in the newest snapshot of a node; return its name.

    :raises LookupError: there is no snapshot with such content.
    """
    cluster_id = load_existing_meta(disk).cluster_id
    directory = SnapshotDirectory(disk, cluster_id=cluster_id, unreadable=lambda error: None, keyring=keyring)
    info = directory.list_verified()[0]
    with closing(directory.open(info)) as reader:
        chunks = [msgpack.unpackb(chunk) for chunk in reader.chunks()]
    rows = {chunk[0]: chunk[-1] for chunk in chunks}[kind]
    rows[0][0] += {RECORDS: b"?", HISTORY: 2**40}[kind]
    packed = [msgpack.packb(chunk) for chunk in chunks[:-1]]
    writer = directory.create(info.meta, info.revision)
    for each in (*packed, msgpack.packb((END, len(packed), crc32c(b"".join(packed))))):
        writer.write(each)
    return writer.commit().name


class WrongSnapshots(Feature):
    """Start nodes from snapshots with valid checksums and wrong content."""

    SHARE = 0.5  # most of them are left alone, since their members change

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv wrong snapshots {simulation.seed}")
        self._is_over = not simulation.others_keep_states
        self._compose = simulation.compose

    def prepare(self) -> None:
        self._compose, self.simulation.compose = self.simulation.compose, self._start_node

    def end(self) -> None:
        self._is_over = True

    def _start_node(self, config: NodeConfig, environment: Environment) -> Replica:
        cluster, name = self.cluster, config.node_id
        disk, allowed = cluster.nodes[name].disk, cluster.allowed_failures
        if not self._is_over and disk.names(SNAPSHOT_FOLDER) and allowed.may_flip_bits(name, cluster.voter_count()):
            copy = disk.copy()  # without the faults of the disk
            try:
                is_plain = load_existing_meta(copy).format_version == FORMAT_VERSION  # neither engine nor encryption
                file = falsify(copy, self._rng.choice((RECORDS, HISTORY))) if is_plain else ""
            except LookupError, CorruptData:
                file = ""  # the state is empty, or another fault has damaged the files
            if file:
                disk.replace(f"{SNAPSHOT_FOLDER}/{file}", copy.read(f"{SNAPSHOT_FOLDER}/{file}"))
                allowed.damaged.add(name)
                cluster.safety_checker.states.may_go_back.add(name)
                self.simulation.logged.expected_alarms |= {"snapshot_wrong", "engine_damaged"}
                cluster.trace.note(f"wrong snapshot {name} {file}")
                self.counts["wrong_snapshots"] += 1
        return self._compose(config, environment)
