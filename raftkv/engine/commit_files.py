"""Writes and reads commits, and converts between commits and snapshots.

A commit has the format of a snapshot file. Its chunks are the header of the state, ``(TABLE, name)``, ``(BLOCKS, first
keys, sizes)``, and those of :mod:`raftkv.kvstore.commit_chunks` without the frozen layer.

:func:`write_commit`, :func:`ingest_snapshot` and :func:`export_snapshot` are jobs. A job leaves a temporary file, and
the node renames it. So a job that was cancelled, or that outlives its node, has no effect.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import chain, islice, takewhile
from typing import Final

import msgpack

from raftkv.engine.engine_interface import StorageEngine
from raftkv.engine.table_base import BLOCK_KEYS, TableBase, changed_blocks
from raftkv.errors import CorruptData
from raftkv.interfaces import IDisk
from raftkv.kvstore import SnapshotError, Store
from raftkv.kvstore.commit_chunks import (
    CHANGES,
    LEASED,
    SIGNS,
    SUMS,
    CommitRestorer,
    CommitView,
    chunk_kind,
    mapping_chunks,
)
from raftkv.kvstore.snapshot_chunks import RECORDS
from raftkv.persistence.data_directory import COMMIT_FOLDER, ENGINE_FOLDER, SNAPSHOT_FOLDER
from raftkv.persistence.file_access import TEMPORARY_SUFFIX
from raftkv.snapshot.snapshot_directory import snapshot_name
from raftkv.snapshot.snapshot_file import SnapshotInfo, SnapshotReader, SnapshotWriter, open_reader
from raftkv.snapshot.snapshot_format import SnapshotHead

# Kinds of chunks: part of the format.
TABLE: Final = 80
BLOCKS: Final = 81


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineCommit:
    """The file of a commit, and the name of its table."""

    info: SnapshotInfo
    table: str


def temporary_file(folder: str, name: str) -> str:
    """Return the file that the job with this name leaves."""
    return f"{folder}/{name}{TEMPORARY_SUFFIX}"


def read_commit(disk: IDisk, info: SnapshotInfo) -> EngineCommit:
    """Find the table of a commit.

    :raises raftkv.errors.CorruptData: the file is damaged.
    """
    _, chunk = islice(_chunks(disk, COMMIT_FOLDER, info), 2)
    return EngineCommit(info=info, table=msgpack.unpackb(chunk)[1])


def open_store(commit: EngineCommit, engine: StorageEngine, *, for_long: bool = False) -> tuple[Store, TableBase]:
    """Return the state of a commit, and its base. No record is read."""
    restorer, blocks = CommitRestorer(), []
    for chunk in _chunks(engine.disk, COMMIT_FOLDER, commit.info):
        if chunk_kind(chunk) == BLOCKS:
            blocks.append(chunk)
        elif chunk_kind(chunk) != TABLE:
            restorer.feed(chunk)
    base = restorer.overlay.base = TableBase(engine.open(commit.table, for_long=for_long), blocks)
    return restorer.finish(), base


def write_commit(
    name: str, previous: EngineCommit | None, head: SnapshotHead, chunks: list[bytes], engine: StorageEngine
) -> tuple[SnapshotInfo, list[bytes]]:
    """Write the next table and its commit; return the commit and the blocks of its base.

    :param name: of the table; never used before.
    :param chunks: of a :class:`~raftkv.kvstore.commit_chunks.CommitView`, without the empty ones.
    """
    mappings: dict[int, dict[bytes, int]] = {BLOCKS: {b"": 0}, LEASED: {}, SIGNS: {}}
    earlier = _chunks(engine.disk, COMMIT_FOLDER, previous.info) if previous else ()
    changes: dict[bytes, bytes | None] = {}
    leased, pack = mappings[LEASED], msgpack.Packer().pack
    for chunk in chain(takewhile(lambda chunk: chunk_kind(chunk) != SUMS, earlier), chunks):
        if chunk_kind(chunk) == SIGNS:
            for key, sign in zip(*msgpack.unpackb(chunk)[1:], strict=True):
                if mappings[SIGNS].setdefault(key, sign) != sign:
                    del mappings[SIGNS][key]  # a later layer has undone the change
        elif chunk_kind(chunk) in mappings:
            mappings[chunk_kind(chunk)].update(zip(*msgpack.unpackb(chunk)[1:], strict=True))
        elif chunk_kind(chunk) == CHANGES:
            for key, record in zip(*msgpack.unpackb(chunk)[1:], strict=True):
                changes[key] = record and pack(record)
                if record and record[4]:
                    leased[key] = record[4]
                elif leased:
                    leased.pop(key, None)
    engine.write(name, previous.table if previous else "", ((key, changes[key]) for key in sorted(changes)))
    blocks = list(mapping_chunks(BLOCKS, changed_blocks(mappings[BLOCKS], mappings[SIGNS], engine.open(name))))
    return _write_commit_file(engine.disk, name, head, chunks, blocks, leased), blocks


def ingest_snapshot(name: str, snapshot: SnapshotInfo, engine: StorageEngine) -> SnapshotInfo:
    """Write a table and a commit with the state of a snapshot."""
    store, blocks, leased = load_into_table(name, engine, _chunks(engine.disk, SNAPSHOT_FOLDER, snapshot))
    return _write_commit_file(engine.disk, name, _head_of(snapshot), CommitView(store), blocks, leased)


def load_into_table(
    name: str, engine: StorageEngine, chunks: Iterator[bytes]
) -> tuple[Store, list[bytes], dict[bytes, int]]:
    """Write the records of a snapshot to a new table; return the state, its blocks, and the lease of each leased key.

    :raises SnapshotError: the state does not match its digest.
    """
    restorer = CommitRestorer()
    sizes, leased, following = {b"": 0}, {}, []

    def records() -> Iterator[tuple[bytes, bytes]]:
        pack, first = msgpack.Packer().pack, b""
        for chunk in chunks:
            if chunk_kind(chunk) != RECORDS:
                following.append(chunk)
                return
            restorer.feed(chunk)
            for key, record in zip(*msgpack.unpackb(chunk)[2:], strict=True):
                if sizes[first] == BLOCK_KEYS:
                    first, sizes[key] = key, 0
                sizes[first] += 1
                if record[4]:
                    leased[key] = record[4]
                yield key, pack(record)

    restorer.feed(next(chunks, b""))
    engine.write(name, "", records())
    blocks = list(mapping_chunks(BLOCKS, sizes))
    restorer.overlay.base = TableBase(engine.open(name), blocks)
    for chunk in chain(following, chunks):
        restorer.feed(chunk)
    return restorer.finish(), blocks, leased


def export_snapshot(name: str, commit: EngineCommit, engine: StorageEngine) -> SnapshotInfo:
    """Write a snapshot with the state of a commit, and compare all records with its digest."""
    store, _ = open_store(commit, engine, for_long=True)
    try:
        return _write_file(engine.disk, temporary_file(SNAPSHOT_FOLDER, name), _head_of(commit.info), store.capture())
    except SnapshotError as error:
        raise CorruptData(f"{engine.disk.root}/{ENGINE_FOLDER}/{commit.table}", 0, str(error)) from error


def check_table(commit: EngineCommit, engine: StorageEngine) -> int:
    """Read all records of a commit, and return their number. It is a job, since damage may kill the reader."""
    return sum(1 for _ in engine.open(commit.table).items(b"", None))


def _head_of(info: SnapshotInfo) -> SnapshotHead:
    return SnapshotHead(cluster_id=info.cluster_id, meta=info.meta, revision=info.revision)


def _chunks(disk: IDisk, folder: str, info: SnapshotInfo) -> Iterator[bytes]:
    with closing(open_reader(SnapshotReader, disk, f"{folder}/{info.name}")) as reader:
        yield from reader.chunks()


def _write_commit_file(
    disk: IDisk, name: str, head: SnapshotHead, view: Iterable[bytes], blocks: list[bytes], leased: dict[bytes, int]
) -> SnapshotInfo:
    state = (chunk for chunk in view if chunk_kind(chunk) not in (CHANGES, SIGNS))
    chunks = chain([next(state), msgpack.packb((TABLE, name))], blocks, mapping_chunks(LEASED, leased), state)
    return _write_file(disk, temporary_file(COMMIT_FOLDER, name), head, chunks)


def _write_file(disk: IDisk, temporary: str, head: SnapshotHead, chunks: Iterable[bytes]) -> SnapshotInfo:
    name = snapshot_name(head.meta.index, head.meta.term)
    writer = SnapshotWriter(disk, temporary=temporary, name=name, head=head, install=lambda _, info: info)
    for chunk in chunks:
        writer.write(chunk)
    return writer.commit()
