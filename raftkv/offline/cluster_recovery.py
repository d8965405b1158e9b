"""Creates a new cluster with one member from the data directory of a surviving node, after the majority was lost.

Log and hard state are kept. One entry is appended, a configuration of a later term that contains only this node. The
directory gets a new cluster id and incarnation, so that members of the old cluster never communicate with it.

**Order.** First, the new identity and the remaining work are written to ``meta`` in one step. A crash before that
leaves the directory of the old cluster. After a crash later on, the next start does the remaining work, which can be
repeated. In the reverse order, a crash could leave a node that belongs to the old cluster and is its only member.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from twisted.internet.defer import Deferred, succeed
from zope.interface import implementer

from raftkv.engine.engine_directory import SavedStates
from raftkv.errors import ConfigurationError, CorruptData, InvariantViolation
from raftkv.interfaces import IBatchWorker, IDisk, Recovered
from raftkv.persistence.data_directory import (
    COMMIT_FOLDER,
    SNAPSHOT_FOLDER,
    Meta,
    PendingConfiguration,
    load_existing_meta,
    load_joined,
    mark_encrypted,
    refuse_removed,
    store_meta,
)
from raftkv.persistence.file_access import TEMPORARY_SUFFIX, storage_errors
from raftkv.persistence.file_cipher import Keyring
from raftkv.persistence.key_file import NO_KEY
from raftkv.persistence.segmented_log import LogSettings
from raftkv.persistence.storage import Storage
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import Entry, EntryKind, HardState
from raftkv.raft.ready import Write
from raftkv.snapshot.snapshot_directory import PARTIAL_SUFFIX, SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo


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
    """

    meta: Meta
    term: int
    last_index: int
    last_term: int
    snapshot_index: int
    snapshot_revision: int
    kept_entries: int
    configuration: Configuration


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
    recovered, newest = _recover(disk, meta, settings)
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
    )


def create_cluster_of_one(
    disk: IDisk, survivor: SurvivorState, *, raft_addr: str, make_id: Callable[[], str], settings: LogSettings
) -> Meta:
    """Make the survivor the only member of a new cluster; return its new identity.

    :param survivor: the result of :func:`read_survivor`.
    :param raft_addr: address for other members; empty for the address in the log.
    :param make_id: returns a new random id, in hex.
    :raises raftkv.errors.ConfigurationError: the log contains no address.
    """
    old = survivor.meta
    known = survivor.configuration.members.get(old.node_id, Member(id=old.node_id))
    incarnation = make_id()
    member = dataclasses.replace(known, incarnation=incarnation, raft_addr=raft_addr or known.raft_addr)
    if not member.raft_addr:
        raise ConfigurationError(f"the log contains no address of {old.node_id}; set --raft-addr")
    alone = Configuration(members={old.node_id: member}, voters=frozenset((old.node_id,)))
    new = Meta(
        cluster_id=make_id(),
        node_id=old.node_id,
        incarnation=incarnation,
        log_cluster_id=old.log_cluster_id or old.cluster_id,
        log_incarnation=old.log_incarnation or old.incarnation,
        former_cluster_id=old.cluster_id,
        format_version=old.format_version,
        founding=PendingConfiguration(
            configuration=alone.encode().decode(), index=survivor.last_index + 1, term=survivor.term + 1
        ),
    )
    store_meta(disk, new)
    return finish_recovery(disk, new, settings)


def finish_recovery(disk: IDisk, meta: Meta, settings: LogSettings) -> Meta:
    """Do the remaining work for a directory with a new identity; return the identity.

    :raises raftkv.errors.CorruptData: the directory is damaged.
    """
    founding = meta.founding
    if founding is None:
        return meta
    meta = _allow_encrypted_files(disk, meta, settings)
    _append(disk, meta, founding, settings)
    if disk.names(COMMIT_FOLDER):
        _adopt_snapshots(disk, meta, settings.keyring, COMMIT_FOLDER)
    _adopt_snapshots(disk, meta, settings.keyring)
    done = dataclasses.replace(meta, founding=None)
    store_meta(disk, done)
    return done


def _allow_encrypted_files(disk: IDisk, meta: Meta, settings: LogSettings) -> Meta:
    return meta if settings.keyring.keys.active == NO_KEY else mark_encrypted(disk, is_encrypted=True)


def _append(disk: IDisk, meta: Meta, founding: PendingConfiguration, settings: LogSettings) -> None:
    """Append the new configuration to the log, and store its term."""
    storage = _storage(disk, meta, settings)
    recovered = storage.recover()
    entry = Entry(
        index=founding.index,
        term=founding.term,
        kind=EntryKind.CONFIGURATION,
        payload=founding.configuration.encode(),
    )
    failures: list[BaseException] = []
    storage.start(lambda write_id: None, failures.append)
    if not recovered.entries or recovered.entries[-1] != entry:
        storage.write(Write(write_id=1, hard_state=HardState(term=founding.term), entries=(entry,)))
    storage.stop()
    if failures:
        raise failures[0]


def _adopt_snapshots(disk: IDisk, meta: Meta, keyring: Keyring, folder: str = SNAPSHOT_FOLDER) -> None:
    """Write the newest snapshot or commit again with the new cluster id, and remove those of the old cluster.

    Members that join the new cluster would refuse the old file.
    """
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
    obsolete = [info.name for info in former.list()]
    obsolete += [n for n in disk.names(folder) if n.endswith((TEMPORARY_SUFFIX, PARTIAL_SUFFIX))]
    with storage_errors("remove", f"{disk.root}/{folder}"):
        for name in obsolete:
            disk.remove(f"{folder}/{name}")
        disk.sync_folder(folder)


def _recover(disk: IDisk, meta: Meta, settings: LogSettings) -> tuple[Recovered, SnapshotInfo | None]:
    storage = _storage(disk, meta, settings)
    recovered = storage.recover()
    storage.stop()
    return recovered, _newest_snapshot(disk, meta, settings.keyring)


def _storage(disk: IDisk, meta: Meta, settings: LogSettings) -> Storage:
    def newest_snapshot() -> Any:
        newest = _newest_snapshot(disk, meta, settings.keyring)
        return newest.meta if newest is not None else None

    return Storage(
        disk,
        _InlineWorker(),
        _InlineWorker(),
        meta=meta,
        newest_snapshot=newest_snapshot,
        settings=settings,
        progress=lambda done, all_of_it: None,
    )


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


@implementer(IBatchWorker)
class _InlineWorker:
    """Processes each item at once, in the caller's thread."""

    def __init__(self) -> None:
        self._process: Callable[[list[Any]], None] | None = None
        self._done: Callable[[list[Any], BaseException | None], None] | None = None
        self._failed = False

    def start(
        self, process: Callable[[list[Any]], None], done: Callable[[list[Any], BaseException | None], None]
    ) -> None:
        self._process, self._done = process, done

    def submit(self, item: Any, *, here: bool = False) -> None:
        if self._process is None or self._done is None:
            raise InvariantViolation("the worker got an item before it was started")
        if self._failed:
            return
        error: Exception | None = None
        try:
            self._process([item])
        except Exception as raised:  # reported, as by a worker thread
            error = raised
            self._failed = True
        self._done([item], error)

    def stop(self) -> Deferred[None]:
        return succeed(None)
