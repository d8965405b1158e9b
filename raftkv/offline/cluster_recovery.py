"""Creates a new cluster with one member from the data directory of a surviving node, after the majority was lost.

As in a restore, the new cluster begins with a snapshot at a later revision, and an empty log. The state is
that after the survivor's last entry, except that no client holds a lock or a lease. The directory gets a new
cluster id and incarnation, so that members of the old cluster never communicate with it.

**Order.** The snapshot is written to a temporary file, which the old node would remove. Then the new identity and the
remaining work are written to ``meta`` in one step. A crash before that leaves the directory of the old cluster. After a
crash later on, the next start does the remaining work, which can be repeated.
"""

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftkv.engine.engine_directory import SavedStates, load_engine
from raftkv.engine.engine_interface import StorageEngine
from raftkv.errors import ConfigurationError, CorruptData
from raftkv.interfaces import IDisk, Recovered
from raftkv.kvstore import SnapshotError, Store
from raftkv.offline.archive_replay import Progress
from raftkv.offline.backup_restore import write_state
from raftkv.offline.survivor_replay import apply_log, opened_log, remove_unused_tables, state_loaders
from raftkv.persistence.data_directory import (
    COMMIT_FOLDER,
    SNAPSHOT_FOLDER,
    Meta,
    PendingConfiguration,
    load_existing_meta,
    load_fence,
    load_joined,
    mark_encrypted,
    refuse_removed,
    remove_fence,
    store_meta,
)
from raftkv.persistence.file_access import TEMPORARY_SUFFIX, storage_errors
from raftkv.persistence.file_cipher import Keyring
from raftkv.persistence.key_file import NO_KEY
from raftkv.persistence.own_files import STATE_FILES, own_names
from raftkv.persistence.segmented_log import LogSettings
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import Entry, EntryKind, HardState, SnapshotMeta
from raftkv.raft.ready import Write
from raftkv.snapshot.snapshot_directory import SnapshotDirectory, snapshot_name
from raftkv.snapshot.snapshot_file import SnapshotInfo, SnapshotWriter, verify_file
from raftkv.snapshot.snapshot_format import SnapshotHead

_FIRST_SNAPSHOT: Final = f"{SNAPSHOT_FOLDER}/recovered{TEMPORARY_SUFFIX}"


@dataclass(frozen=True, slots=True, kw_only=True)
class SurvivorState:
    """The content of a survivor's data directory.

    :ivar meta: its identity.
    :ivar term: the latest term that the node has seen.
    :ivar last_index: of the log; ``last_term`` is its term.
    :ivar snapshot_index: last entry in the newest readable snapshot; 0 for no snapshot.
    :ivar snapshot_revision: revision of the store in this snapshot.
    :ivar kept_entries: number of entries after the snapshot. All are kept, because the directory does not show which of
        them were committed.
    :ivar configuration: the latest one in the log.
    :ivar is_fenced: whether its state was found to be damaged, or to differ from the majority's.
    """

    meta: Meta
    term: int
    last_index: int
    last_term: int
    snapshot_index: int
    snapshot_revision: int
    kept_entries: int
    configuration: Configuration
    is_fenced: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveredCluster:
    """The result of a recovery.

    :ivar old_revision: after the survivor's last entry; the new cluster continues at ``revision`` or later.
    :ivar blocked_locks: number of locks that were held, and are granted again after their time to live.
    :ivar is_open: whether clients need no credentials.
    """

    meta: Meta
    old_revision: int
    revision: int
    keys: int
    blocked_locks: int
    is_open: bool


def read_survivor(disk: IDisk, *, node_id: str, settings: LogSettings) -> SurvivorState:
    """Read the data directory of a survivor. Changes nothing that a start of the node would not change.

    :param disk: the directory, locked by the caller.
    :param node_id: the expected node.
    :raises raftkv.errors.ConfigurationError: it is not a data directory, or belongs to another node, or the node was
        removed from the cluster, so that its data is outdated.
    :raises raftkv.errors.CorruptData: it is damaged.
    """
    refuse_removed(disk)
    meta = load_existing_meta(disk)
    if meta.node_id != node_id:
        raise ConfigurationError(f"data directory {disk.root} belongs to node {meta.node_id!r}, not to {node_id!r}")
    meta = _allow_encrypted_files(disk, meta, settings)
    if meta.founding is not None:
        meta = finish_recovery(disk, meta, settings)
    newest = _newest_snapshot(disk, meta, settings.keyring)
    with opened_log(disk, meta, newest, settings) as (_, recovered):
        terms = recovered.terms
    snapshot_index = newest.meta.index if newest is not None else 0
    return SurvivorState(
        meta=meta,
        term=recovered.hard_state.term,
        last_index=terms.last_index,
        last_term=terms.last_term,
        snapshot_index=snapshot_index,
        snapshot_revision=newest.revision if newest is not None else 0,
        kept_entries=terms.last_index - snapshot_index,
        configuration=_latest_configuration(disk, recovered),
        is_fenced=load_fence(disk) > 0,
    )


def create_cluster_of_one(
    disk: IDisk,
    survivor: SurvivorState,
    *,
    raft_addr: str,
    make_id: Callable[[], str],
    settings: LogSettings,
    margin: int | None = None,
    engine: StorageEngine | None = None,
    progress: Progress = lambda stage, done, total: None,
) -> RecoveredCluster:
    """Make the survivor the only member of a new cluster.

    :param survivor: the result of :func:`read_survivor`.
    :param raft_addr: address for other members; empty for the address in the log.
    :param make_id: returns a new random id, in hex.
    :param margin: see :meth:`~raftkv.kvstore.store.Store.begin_anew`.
    :param engine: in place of the one that the directory names.
    :raises raftkv.errors.ConfigurationError: the log contains no address.
    :raises raftkv.errors.StorageError: the state is damaged, or the disk is full.
    """
    old = survivor.meta
    known = survivor.configuration.members.get(old.node_id, Member(id=old.node_id))
    incarnation = make_id()
    member = dataclasses.replace(known, incarnation=incarnation, raft_addr=raft_addr or known.raft_addr)
    if not member.raft_addr:
        raise ConfigurationError(f"the log contains no address of {old.node_id}; set --raft-addr")
    alone = Configuration(members={old.node_id: member}, voters=frozenset((old.node_id,)))
    index, term = survivor.last_index + 1, survivor.term + 1
    new = Meta(
        cluster_id=make_id(),
        node_id=old.node_id,
        incarnation=incarnation,
        log_cluster_id=old.log_cluster_id or old.cluster_id,
        log_incarnation=old.log_incarnation or old.incarnation,
        former_cluster_id=old.cluster_id,
        format_version=old.format_version,
        founding=PendingConfiguration(configuration=alone.encode().decode(), index=index, term=term),
    )
    first = SnapshotMeta(index=index, term=term, configuration=alone, configuration_index=index)
    saved = SavedStates(disk, _snapshots(disk, old.cluster_id, settings.keyring))
    if engine is None and old.engine != "memory":
        engine = load_engine(old.engine, disk.root)
    damage: list[str] = []
    with opened_log(disk, old, saved.newest(), settings) as (storage, recovered):
        # Damage in an engine's table may show only when the last record is written.
        for load in state_loaders(disk, saved, recovered, engine, progress):
            try:
                store = load()
                apply_log(store, storage, survivor.last_index, progress)
                store.skip(index)
                old_revision = store.revision
                store.begin_anew(margin)
                store.depose_holders()
                _write_first_snapshot(disk, new, first, store, settings.keyring, progress)
                break
            except (CorruptData, SnapshotError) as error:
                damage.append(str(error))
        else:
            raise CorruptData(disk.root, 0, f"no state is intact; use another node or a backup: {'; '.join(damage)}")
    store_meta(disk, new)
    result = RecoveredCluster(
        meta=finish_recovery(disk, new, settings),
        old_revision=old_revision,
        revision=store.revision,
        keys=store.key_count,
        blocked_locks=store.ticket_count,
        is_open=store.accounts.is_open,
    )
    if engine is not None:
        remove_unused_tables(saved, engine)  # the start needs their space for the new one
    return result


def _write_first_snapshot(
    disk: IDisk, meta: Meta, first: SnapshotMeta, store: Store, keyring: Keyring, progress: Progress
) -> None:
    writer = SnapshotWriter(
        disk,
        temporary=_FIRST_SNAPSHOT,
        name=snapshot_name(first.index, first.term),
        head=SnapshotHead(
            cluster_id=meta.cluster_id,
            meta=first,
            revision=store.revision,
            is_without_users=store.accounts.is_without_users,
        ),
        install=lambda temporary, info: info,  # finish_recovery renames it
        keyring=keyring,
    )
    write_state(disk, store, writer, progress)


def finish_recovery(disk: IDisk, meta: Meta, settings: LogSettings) -> Meta:
    """Do the remaining work for a directory with a new identity; return the identity.

    :raises raftkv.errors.CorruptData: the directory is damaged.
    """
    founding = meta.founding
    if founding is None:
        return meta
    meta = _allow_encrypted_files(disk, meta, settings)
    first = f"{SNAPSHOT_FOLDER}/{snapshot_name(founding.index, founding.term)}"
    with storage_errors("rename", f"{disk.root}/{_FIRST_SNAPSHOT}"):
        if disk.exists(_FIRST_SNAPSHOT):
            disk.rename(_FIRST_SNAPSHOT, first)
        disk.sync_folder(SNAPSHOT_FOLDER)
    folders = [folder for folder in (COMMIT_FOLDER, SNAPSHOT_FOLDER) if own_names(disk, folder, *STATE_FILES)]
    if disk.exists(first):
        newest = verify_file(disk, first, first.rpartition("/")[2], settings.keyring)
        with opened_log(disk, meta, newest, settings) as (storage, _):  # empties the log, and stores the term
            storage.compact(founding.index)
        remove_fence(disk)  # no member is left that could replace the state
    else:  # release 0.2.0 or an older one has begun this recovery, which keeps the log and the snapshots
        _append(disk, meta, founding, settings)
        for folder in folders:
            _adopt_snapshot(disk, meta, settings.keyring, folder)
    for folder in folders:
        _remove_old_files(disk, meta, settings.keyring, folder)
    done = dataclasses.replace(meta, founding=None)
    store_meta(disk, done)
    return done


def _allow_encrypted_files(disk: IDisk, meta: Meta, settings: LogSettings) -> Meta:
    return meta if settings.keyring.keys.active == NO_KEY else mark_encrypted(disk, is_encrypted=True)


def _append(disk: IDisk, meta: Meta, founding: PendingConfiguration, settings: LogSettings) -> None:
    """Append the new configuration to the log, and store its term."""
    entry = Entry(
        index=founding.index,
        term=founding.term,
        kind=EntryKind.CONFIGURATION,
        payload=founding.configuration.encode(),
    )
    with opened_log(disk, meta, _newest_snapshot(disk, meta, settings.keyring), settings) as (storage, recovered):
        if not recovered.entries or recovered.entries[-1] != entry:
            storage.write(Write(write_id=1, hard_state=HardState(term=founding.term), entries=(entry,)))


def _adopt_snapshot(disk: IDisk, meta: Meta, keyring: Keyring, folder: str) -> None:
    """Write the newest snapshot or commit again with the new cluster id; members that join would refuse the old one."""
    former, own = (_snapshots(disk, each, keyring).beside(folder) for each in (meta.former_cluster_id, meta.cluster_id))
    old, new = former.newest(), own.newest()
    if old is not None and (new is None or new.meta.index < old.meta.index):
        reader = former.open(old)
        try:
            writer = own.create(old.meta, old.revision)
            for chunk in reader.chunks():
                writer.write(chunk)
            writer.commit()
        finally:
            reader.close()


def _remove_old_files(disk: IDisk, meta: Meta, keyring: Keyring, folder: str) -> None:
    """Remove all snapshots or commits but those of the new cluster."""
    kept = {info.name for info in _snapshots(disk, meta.cluster_id, keyring).beside(folder).list()}
    with storage_errors("remove", f"{disk.root}/{folder}"):
        for name in own_names(disk, folder, *STATE_FILES):
            if name not in kept:
                disk.remove(f"{folder}/{name}")
        disk.sync_folder(folder)


def _newest_snapshot(disk: IDisk, meta: Meta, keyring: Keyring) -> SnapshotInfo | None:
    """Return the newest readable snapshot; also one of the former cluster, if it was not adopted yet."""
    ids = [meta.cluster_id, meta.former_cluster_id] if meta.founding is not None else [meta.cluster_id]
    found = [info for each in ids if (info := SavedStates(disk, _snapshots(disk, each, keyring)).newest()) is not None]
    return max(found, key=lambda info: info.meta.index, default=None)


def _snapshots(disk: IDisk, cluster_id: str, keyring: Keyring) -> SnapshotDirectory:
    def ignore(error: CorruptData) -> None:
        """Ignore a damaged snapshot: if the log does not cover its entries, the start is refused."""

    return SnapshotDirectory(disk, cluster_id=cluster_id, unreadable=ignore, keyring=keyring)


def _latest_configuration(disk: IDisk, recovered: Recovered) -> Configuration:
    if configurations := recovered.configurations:
        return Configuration.decode(configurations[-1].payload)
    if recovered.snapshot is not None:
        return recovered.snapshot.configuration
    joined = load_joined(disk)
    return joined.configuration if joined is not None and joined.configuration is not None else Configuration()
