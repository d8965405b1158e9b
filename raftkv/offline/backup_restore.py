"""Creates the data directories of a new cluster from a state of an old one.

Each node creates its own directory, from the same backup, with the same options and the same ``raft.peers``. The
cluster id is derived from these, so nodes with different ones refuse each other.

The directory contains a snapshot and an empty log after it. The configuration in the snapshot contains the new members
without incarnations, which the first leader adds. ``meta`` is written last, and a start refuses a directory with
snapshots but without ``meta``.

**Revisions** (B61). The new cluster begins at a later revision than the old one can have reached, and all earlier ones
are compacted: :meth:`raftkv.kvstore.store.Store.begin_anew`. No client keeps a lock or a lease, since their use
after the backup is unknown.
"""

import contextlib
import hashlib
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgpack

from raftkv.config import NodeConfig
from raftkv.engine.engine_directory import load_engine
from raftkv.engine.engine_interface import StorageEngine
from raftkv.errors import ConfigurationError
from raftkv.interfaces import IDisk
from raftkv.kvstore import Store
from raftkv.kvstore.commit_chunks import chunk_kind
from raftkv.kvstore.snapshot_chunks import RECORDS
from raftkv.offline.archive_replay import Progress, RebuiltState
from raftkv.persistence.data_directory import (
    BOUNDS_FILE,
    COMMIT_FOLDER,
    ENGINE_FOLDER,
    FENCED_FILE,
    INTERRUPTED_RESTORE,
    JOINED_FILE,
    META_FILE,
    NEW_FILE,
    REMOVED_FILE,
    SNAPSHOT_FOLDER,
    Meta,
    complete_directory,
    make_snapshot_folder,
)
from raftkv.persistence.file_access import TEMPORARY_SUFFIX, storage_errors
from raftkv.persistence.file_cipher import Keyring
from raftkv.persistence.hard_state import HARD_STATE_FILE
from raftkv.persistence.own_files import LOG_FILES, STATE_FILES, own_names
from raftkv.persistence.segmented_log import LOG_FOLDER, LogSettings
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo, SnapshotWriter

_FOLDERS = (SNAPSHOT_FOLDER, LOG_FOLDER, COMMIT_FOLDER)
_FILES = (META_FILE, HARD_STATE_FILE, JOINED_FILE, NEW_FILE, BOUNDS_FILE, REMOVED_FILE, FENCED_FILE)


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoredDirectory:
    """The result of a restore.

    :ivar meta: identity of the directory.
    :ivar snapshot: its snapshot.
    :ivar old_revision: of the backup; the snapshot has the lowest one at which the new cluster may begin.
    """

    meta: Meta
    snapshot: SnapshotInfo
    old_revision: int


def restore(
    disk: IDisk,
    rebuilt: RebuiltState,
    *,
    config: NodeConfig,
    margin: int | None,
    token: str,
    make_id: Callable[[], str],
    settings: LogSettings,
) -> RestoredDirectory:
    """Create the data directory of one node of a new cluster.

    :param disk: the directory, locked by the caller, and empty.
    :param rebuilt: the state, which must not be used afterwards.
    :param config: of the node.
    :param margin: see :meth:`~raftkv.kvstore.store.Store.begin_anew`.
    :param token: equal on all nodes of the new cluster; part of its id.
    :param make_id: returns a new random id, in hex.
    :raises raftkv.errors.ConfigurationError: the directory is not empty, or there is nothing to restore.
    :raises raftkv.errors.StorageError: the directory cannot be written; it is then empty.
    """
    refuse_used(disk)
    if config.discovers_cluster:  # each node would become a cluster of its own
        raise ConfigurationError(
            "discovery.source: a restore needs the members; use a file with raft.peers instead of discovery.expect"
        )
    if config.join:
        raise ConfigurationError(
            f"raft.join: {config.node_id} joins a running cluster; restore the nodes of raft.peers, start them, and "
            "start this one with an empty directory"
        )
    store, old_revision = rebuilt.store, rebuilt.store.revision
    if store.applied_index == 0:
        raise ConfigurationError("the backup contains no entries")
    store.begin_anew(margin)
    if not rebuilt.keeps_holders:
        store.depose_holders()
    peers = config.initial_peers()
    meta = Meta(
        cluster_id=make_id() if config.is_alone else _cluster_id(rebuilt, config, token),
        node_id=config.node_id,
        incarnation=make_id(),
        former_cluster_id=rebuilt.cluster_id,
    )
    configuration = Configuration(
        members={name: Member(id=name, raft_addr=peers[name]) for name in sorted(peers)}, voters=frozenset(peers)
    )
    replaces = SnapshotMeta(
        index=store.applied_index,
        term=rebuilt.term,
        configuration=configuration,
        configuration_index=store.applied_index,
    )
    try:
        make_snapshot_folder(disk)
        info = _write(disk, meta, replaces, rebuilt, settings.keyring)
        meta = complete_directory(disk, meta, settings)
    except BaseException:
        _clear(disk)
        raise
    return RestoredDirectory(meta=meta, snapshot=info, old_revision=old_revision)


@contextlib.contextmanager
def temporary_engine(config: NodeConfig) -> Iterator[StorageEngine | None]:
    """Provide an engine for a state that need not fit into memory, if the node has one; lock its directory first."""
    # If this process is killed, the next restore removes the folder, and so does the node: it is an unused table.
    folder = Path(config.data_dir, ENGINE_FOLDER, "restore")
    shutil.rmtree(folder, ignore_errors=True)
    if config.engine == "memory":
        yield None
        return
    engine = load_engine(config.engine, str(folder))
    with storage_errors("create", str(folder)):
        for each in (folder.parent, folder, folder / ENGINE_FOLDER):
            each.mkdir(0o700, exist_ok=True)
    try:
        yield engine
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def refuse_used(disk: IDisk) -> None:
    """Refuse a directory with data of a node. Other files are accepted, such as ``lost+found``.

    :raises raftkv.errors.ConfigurationError: it contains data.
    """
    with storage_errors("read", disk.root):
        # A refused attempt leaves empty folders.
        names = [name for name in _FILES if disk.exists(name)] + [name for name in _FOLDERS if _own_names(disk, name)]
    if names:
        raise ConfigurationError(
            f"data directory {disk.root} is not empty: {names[0]!r} belongs to a node; expected one without data"
            + ("" if META_FILE in names else f"; {INTERRUPTED_RESTORE}")
        )


def _own_names(disk: IDisk, folder: str) -> list[str]:
    return own_names(disk, folder, *(LOG_FILES if folder == LOG_FOLDER else STATE_FILES))


def _clear(disk: IDisk) -> None:
    """Remove the created files as far as possible; the next attempt refuses a directory with remaining ones."""
    made = [name for file in _FILES for name in (file, file + TEMPORARY_SUFFIX) if disk.exists(name)]
    for name in (*made, *(f"{folder}/{name}" for folder in _FOLDERS for name in _own_names(disk, folder))):
        with contextlib.suppress(OSError):
            disk.remove(name)


def _write(disk: IDisk, meta: Meta, replaces: SnapshotMeta, rebuilt: RebuiltState, keyring: Keyring) -> SnapshotInfo:
    def unreadable(error: BaseException) -> None:
        """Not called: only the new snapshot is read, by the writer that verifies it."""

    directory = SnapshotDirectory(disk, cluster_id=meta.cluster_id, unreadable=unreadable, keyring=keyring)
    store = rebuilt.store
    writer = directory.create(replaces, store.revision, is_without_users=store.accounts.is_without_users)
    return write_state(disk, store, writer)


def write_state(
    disk: IDisk, store: Store, writer: SnapshotWriter, progress: Progress = lambda stage, done, total: None
) -> SnapshotInfo:
    """Write the first snapshot of a new cluster; remove the file after an error."""
    try:
        with storage_errors("fsync", f"{disk.root}/{SNAPSHOT_FOLDER}"):
            disk.sync_folder(SNAPSHOT_FOLDER)  # from now on the directory does not count as new
        with contextlib.closing(store.capture()) as view:
            written_keys = 0
            for chunk in view:
                writer.write(chunk)
                if chunk_kind(chunk) == RECORDS:
                    written_keys += len(msgpack.unpackb(chunk)[2])
                    progress("writing the snapshot", written_keys, store.key_count)
        return writer.commit()
    except Exception:
        writer.abort()
        raise


def _cluster_id(rebuilt: RebuiltState, config: NodeConfig, token: str) -> str:
    """Return the id of the new cluster, which depends on the state, the token and the members."""
    store = rebuilt.store
    peers = "".join(f"{name} {address}\n" for name, address in sorted(config.initial_peers().items()))
    state = f"{store.applied_index} {rebuilt.term} {store.revision} {store.cluster_time_ms} {store.digest()}\n"
    text = f"raftkv restored cluster 1\n{rebuilt.cluster_id}\n{state}{token!r}\n{peers}"
    return hashlib.sha256(text.encode()).hexdigest()[:32]
