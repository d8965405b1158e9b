"""The data directory of a node: creating it, and the small files that identify it.

* ``meta``: node id, cluster id and incarnation. It is written last, so its existence means that the directory is
  complete.
* ``joined``: written by a node that joins a running cluster, before ``meta``.
* ``joining``: the node has joined with discovery, and has not been ready yet. It is written before ``meta``, or never.
* ``history``: the id of the cluster's history, once the node knows it.
* ``new`` and ``bounds``: left by releases up to 0.10.0, and ignored.
* ``removed``: this node was removed from its cluster.
* ``fenced``: the state of this node differed from that of the majority.

Each is one line of JSON and a line with its checksum. If a crash interrupts the creation of a directory, the next start
creates it again (B44). Files that a new directory would not have are never overwritten without ``meta``.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from raftkv.errors import ConfigurationError, CorruptData
from raftkv.interfaces import IDisk, Joined
from raftkv.persistence.file_access import (
    decode_note,
    encode_note,
    read_note,
    read_whole,
    remove_note,
    remove_temporary_files,
    storage_errors,
    write_note,
    write_whole,
)
from raftkv.persistence.hard_state import HARD_STATE_FILE, HardStateFile, create_hard_state
from raftkv.persistence.key_file import NO_KEY
from raftkv.persistence.log_segment import HEADER_BYTES, log_identity, segment_name
from raftkv.persistence.own_files import SEGMENTS, STATE_FILES, TEMPORARY_NOTES, own_names
from raftkv.persistence.segmented_log import LOG_FOLDER, LogSettings, create_log
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import HardState

INTERRUPTED_RESTORE = "if a restore was interrupted, empty the directory, and restore again"  #: without meta
META_FILE = "meta"
FORMAT_VERSION = 1  #: of the whole directory; raised if older versions can no longer read it
ENCRYPTED_FORMAT_VERSION = 2  #: while it has encrypted files, which older versions would take for damaged
# By version: the engine whose commits the directory may have, and whether it may have encrypted files.
_FORMATS = {
    FORMAT_VERSION: ("memory", False),
    ENCRYPTED_FORMAT_VERSION: ("memory", True),
    3: ("rocksdb", False),
    4: ("lmdb", False),
    5: ("rocksdb", True),
    6: ("lmdb", True),
}
JOINED_FILE = "joined"
JOINING_FILE = "joining"
HISTORY_FILE = "history"
NEW_FILE = "new"
BOUNDS_FILE = "bounds"
REMOVED_FILE = "removed"
FENCED_FILE = "fenced"
SNAPSHOT_FOLDER = "snapshots"
COMMIT_FOLDER = "commits"
ENGINE_FOLDER = "engine"


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingConfiguration:
    """The remaining work of ``raftkv recover``: the entry with which the new cluster begins.

    :ivar configuration: of the new cluster, encoded.
    :ivar index: of the new entry.
    :ivar term: of the new entry; later than any term in the directory.
    """

    configuration: str
    index: int
    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Meta:
    """The identity of a data directory.

    :ivar cluster_id: hex.
    :ivar node_id: the member id.
    :ivar incarnation: random, in hex; a node whose directory is deleted and created again gets another one.
    :ivar log_cluster_id: the identity, with ``log_incarnation``, under which the log was created, if the directory has
        changed its identity; else empty.
    :ivar former_cluster_id: the previous cluster id; empty if there was none.
    :ivar founding: the remaining work for this identity; ``None`` if there is none.
    :ivar format_version: of the files in the directory.
    """

    cluster_id: str
    node_id: str
    incarnation: str
    log_cluster_id: str = ""
    log_incarnation: str = ""
    former_cluster_id: str = ""
    founding: PendingConfiguration | None = None
    format_version: int = FORMAT_VERSION

    @property
    def engine(self) -> str:
        """The storage engine whose files the directory may have."""
        return _FORMATS[self.format_version][0]

    @property
    def is_encrypted(self) -> bool:
        """Whether the directory may have encrypted files."""
        return _FORMATS[self.format_version][1]

    def with_format(self, engine: str, *, is_encrypted: bool) -> Meta:
        """Return this identity with the format version for such files."""
        (version,) = (version for version, files in _FORMATS.items() if files == (engine, is_encrypted))
        return replace(self, format_version=version)

    @property
    def log_identity(self) -> bytes:
        """The digest that identifies the log's files."""
        return log_identity(self.log_cluster_id or self.cluster_id, self.log_incarnation or self.incarnation)


def open_directory(
    disk: IDisk,
    *,
    node_id: str,
    cluster_id: str | None,
    make_identity: Callable[[], tuple[str, str]],
    settings: LogSettings,
) -> Meta:
    """Return the identity of a data directory; create the directory if it is new. Blocks.

    :param node_id: as configured.
    :param cluster_id: as configured, or ``None`` to accept that of an existing directory.
    :param make_identity: returns a cluster id and a random incarnation; called for a new directory only.
    :raises raftkv.errors.ConfigurationError: the directory belongs to another node or cluster, or to a newer version.
    :raises raftkv.errors.CorruptData: it contains data, but ``meta`` is missing.
    """
    meta = load_meta(disk)
    if meta is not None:
        check_meta(meta, root=disk.root, node_id=node_id, cluster_id=cluster_id)
        remove_temporary_files(disk, "", TEMPORARY_NOTES)
        return meta
    _refuse_data_without_meta(disk)
    new_cluster_id, incarnation = make_identity()
    meta = Meta(cluster_id=new_cluster_id, node_id=node_id, incarnation=incarnation)
    make_snapshot_folder(disk)
    remove_temporary_files(disk, "", TEMPORARY_NOTES)
    return complete_directory(disk, meta, settings)


def make_snapshot_folder(disk: IDisk) -> None:
    """Create the folder for snapshots. A directory with a snapshot does not count as new."""
    with storage_errors("create", f"{disk.root}/{SNAPSHOT_FOLDER}"):
        disk.make_folder(SNAPSHOT_FOLDER)
        disk.sync_folder("")


def complete_directory(disk: IDisk, meta: Meta, settings: LogSettings) -> Meta:
    """Create the missing files of a new directory: a hard state without a vote, an empty log, and finally ``meta``."""
    if settings.keyring.keys.active != NO_KEY:
        meta = replace(meta, format_version=ENCRYPTED_FORMAT_VERSION)
    create_hard_state(disk)
    create_log(disk, meta.log_identity, settings)
    store_meta(disk, meta)
    return meta


def _refuse_data_without_meta(disk: IDisk) -> None:
    """Raise unless the files can be the result of an interrupted creation."""

    def refuse(name: str, what: str) -> None:
        reason = f"{what}, but the file meta, which identifies the node, is missing; {INTERRUPTED_RESTORE}"
        raise CorruptData(f"{disk.root}/{name}", 0, reason)

    if own_names(disk, SNAPSHOT_FOLDER, *STATE_FILES):
        refuse(SNAPSHOT_FOLDER, "there are snapshots")
    if own_names(disk, COMMIT_FOLDER, *STATE_FILES):
        refuse(COMMIT_FOLDER, "there are commits of a storage engine")
    segments = own_names(disk, LOG_FOLDER, SEGMENTS)
    first = f"{LOG_FOLDER}/{segment_name(1)}"
    if segments and (segments != [segment_name(1)] or read_whole(disk, first)[HEADER_BYTES:].strip(b"\0")):
        refuse(LOG_FOLDER, "there is a log")
    if disk.exists(HARD_STATE_FILE):
        file = HardStateFile(disk)
        file.close()
        if file.newest.hard_state != HardState():
            refuse(HARD_STATE_FILE, "there is a vote or a term")


def encode_meta(meta: Meta) -> bytes:
    value: dict[str, Any] = {
        "cluster_id": meta.cluster_id,
        "format_version": meta.format_version,
        "incarnation": meta.incarnation,
        "node_id": meta.node_id,
    }
    if meta.former_cluster_id:
        value["log"] = [meta.log_cluster_id, meta.log_incarnation]
        value["former_cluster_id"] = meta.former_cluster_id
    if meta.founding is not None:
        value["founding"] = [meta.founding.configuration, meta.founding.index, meta.founding.term]
    return encode_note(value)


def decode_meta(data: bytes, path: str) -> Meta:
    """Decode the content of the file ``meta``.

    :param path: of the file, for the error.
    :raises raftkv.errors.CorruptData: it is damaged.
    :raises raftkv.errors.ConfigurationError: a newer version of the program wrote it.
    """
    value = decode_note(data, path)
    if value["format_version"] not in _FORMATS:
        raise ConfigurationError(
            f"{path} is of format version {value['format_version']}, which this program cannot read; "
            "start the version of raftkv that wrote it"
        )
    log_cluster_id, log_incarnation = value.get("log", ("", ""))
    founding = value.get("founding")
    return Meta(
        cluster_id=value["cluster_id"],
        node_id=value["node_id"],
        incarnation=value["incarnation"],
        format_version=value["format_version"],
        log_cluster_id=log_cluster_id,
        log_incarnation=log_incarnation,
        former_cluster_id=value.get("former_cluster_id", ""),
        founding=founding and PendingConfiguration(configuration=founding[0], index=founding[1], term=founding[2]),
    )


def load_meta(disk: IDisk) -> Meta | None:
    """Read the file ``meta``; return ``None`` if it does not exist.

    :raises raftkv.errors.CorruptData: it is damaged.
    :raises raftkv.errors.ConfigurationError: a newer version of the program wrote it.
    """
    if not disk.exists(META_FILE):
        return None
    return decode_meta(read_whole(disk, META_FILE), f"{disk.root}/{META_FILE}")


def load_existing_meta(disk: IDisk) -> Meta:
    """Read the file ``meta`` of a data directory that is in use.

    :raises raftkv.errors.ConfigurationError: the file does not exist; otherwise as :func:`load_meta`.
    """
    meta = load_meta(disk)
    if meta is None:
        raise ConfigurationError(f"{disk.root} is not the data directory of a node: it has no file meta")
    return meta


def store_meta(disk: IDisk, meta: Meta) -> None:
    """Write the file ``meta`` atomically (B44)."""
    write_whole(disk, META_FILE, encode_meta(meta))


def mark_encrypted(disk: IDisk, *, is_encrypted: bool) -> Meta:
    """Record in ``meta`` whether the directory may have encrypted files, and return its new content."""
    meta = load_existing_meta(disk)
    if meta.is_encrypted != is_encrypted:
        meta = meta.with_format(meta.engine, is_encrypted=is_encrypted)
        store_meta(disk, meta)
    return meta


def check_meta(meta: Meta, *, root: str, node_id: str, cluster_id: str | None) -> None:
    """Check that a directory belongs to the configured node and cluster.

    :param root: path of the directory, for the message.
    :param node_id: as configured.
    :param cluster_id: as configured, or ``None`` to accept any.
    :raises raftkv.errors.ConfigurationError: it belongs to another node or cluster.
    """
    if meta.node_id != node_id:
        raise ConfigurationError(
            f"data directory {root} belongs to node {meta.node_id!r}, but raft.nodeID is {node_id!r}; "
            "restore raft.nodeID, or use another data directory"
        )
    # After "raftkv recover" or a restore, the cluster id does not follow from raft.peers.
    if cluster_id is not None and meta.cluster_id != cluster_id and not meta.former_cluster_id:
        raise ConfigurationError(
            f"data directory {root} belongs to cluster {meta.cluster_id}, but raft.peers stands for cluster "
            f"{cluster_id}; restore raft.peers, or use another data directory"
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class RemovedNode:
    """The content of the file ``removed``.

    :ivar configuration_index: index of the committed configuration without this node.
    """

    node_id: str
    cluster_id: str
    configuration_index: int


def store_joined(disk: IDisk, joined: Joined) -> None:
    """Write the file ``joined`` atomically (B44).

    :raises raftkv.errors.StorageError: it cannot be written.
    """
    configuration = joined.configuration.encode().decode() if joined.configuration is not None else None
    value = {
        "cluster_id": joined.cluster_id,
        "configuration": configuration,
        "configuration_index": joined.configuration_index,
        "incarnation": joined.incarnation,
    }
    write_note(disk, JOINED_FILE, value)


def load_joined(disk: IDisk) -> Joined | None:
    """Read the file ``joined``; return ``None`` if it does not exist.

    :raises raftkv.errors.CorruptData: it is damaged.
    """
    value = read_note(disk, JOINED_FILE)
    if value is None:
        return None
    configuration = value["configuration"]
    return Joined(
        incarnation=value["incarnation"],
        cluster_id=value["cluster_id"],
        configuration=Configuration.decode(configuration.encode()) if configuration is not None else None,
        configuration_index=value["configuration_index"],
    )


def store_history_id(disk: IDisk, meta: Meta, history_id: str) -> None:
    """Write the file ``history`` atomically.

    :raises raftkv.errors.StorageError: it cannot be written.
    """
    write_note(disk, HISTORY_FILE, {"history_id": history_id, "incarnation": meta.incarnation})


def load_history_id(disk: IDisk, meta: Meta) -> str:
    """Return the id of the history; empty if there is none, or if a recovery has begun a new history since.

    :raises raftkv.errors.CorruptData: the file is damaged.
    """
    value = read_note(disk, HISTORY_FILE)
    return str(value["history_id"]) if value is not None and value["incarnation"] == meta.incarnation else ""


def store_removed(disk: IDisk, removed: RemovedNode) -> None:
    """Write the file ``removed`` atomically (B44).

    :raises raftkv.errors.StorageError: it cannot be written.
    """
    value = {
        "cluster_id": removed.cluster_id,
        "configuration_index": removed.configuration_index,
        "node_id": removed.node_id,
    }
    write_note(disk, REMOVED_FILE, value)


def refuse_removed(disk: IDisk) -> None:
    """Refuse the directory of a node that was removed from its cluster: starting it again could repeat its votes (B7).

    A directory that has since become part of another cluster is accepted.

    :raises raftkv.errors.ConfigurationError: the node was removed.
    :raises raftkv.errors.CorruptData: the file ``removed`` is damaged.
    """
    value = read_note(disk, REMOVED_FILE)
    if value is None:
        return
    meta = load_meta(disk)
    if meta is None or meta.cluster_id == value["cluster_id"]:
        raise ConfigurationError(
            f"data directory {disk.root} belongs to node {value['node_id']!r}, which was removed from cluster "
            f"{value['cluster_id']}; to join again, start it with an empty data directory and raft.join"
        )


def store_fence(disk: IDisk, index: int) -> None:
    """Record that the state differed from the majority's.

    :param index: of the last entry in the differing state.
    :raises raftkv.errors.StorageError: it cannot be written.
    """
    write_note(disk, FENCED_FILE, {"index": index})


def load_fence(disk: IDisk) -> int:
    """Return the index at which the state differed from the majority's, or 0.

    :raises raftkv.errors.CorruptData: the file is damaged.
    """
    value = read_note(disk, FENCED_FILE)
    return 0 if value is None else int(value["index"])


def remove_fence(disk: IDisk) -> None:
    """Record that the state agrees with the majority's again.

    :raises raftkv.errors.StorageError: the file cannot be removed.
    """
    remove_note(disk, FENCED_FILE)
