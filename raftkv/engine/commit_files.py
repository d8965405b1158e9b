"""Writes and reads commits, and converts between commits and snapshots.

A commit has the format of a snapshot file. Its chunks are the header of the state, ``(TABLE, name)``, ``(BLOCKS, first
keys, sizes)``, ``(TABLE, first keys, largest records)``, and those of :mod:`raftkv.kvstore.commit_chunks` without the
frozen layer.

:func:`write_commit`, :func:`ingest_snapshot` and :func:`export_snapshot` are jobs. A job leaves a temporary file, and
the node renames it. So a job that was cancelled, or that outlives its node, has no effect.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import chain, islice, takewhile
from operator import itemgetter
from typing import Any, Final

import msgpack

from raftkv.engine.commit_export import CommitExport
from raftkv.engine.engine_interface import StorageEngine
from raftkv.engine.past_values import PLACES, PastValues, ValueIndex, write_past
from raftkv.engine.sealed_engine import table_cipher
from raftkv.engine.table_base import UNMEASURED, BlockMaker, Blocks, TableBase, changed_blocks, large_records
from raftkv.errors import CorruptData
from raftkv.interfaces import IDisk
from raftkv.kvstore import SnapshotError, Store
from raftkv.kvstore.commit_chunks import (
    CHANGES,
    LEASED,
    PAST,
    SIGNS,
    SUMS,
    CommitRestorer,
    CommitView,
    chunk_kind,
    mapping_chunks,
)
from raftkv.kvstore.overlay import EmptyBase
from raftkv.kvstore.snapshot_chunks import RECORDS, LaterFormat
from raftkv.persistence.data_directory import COMMIT_FOLDER, ENGINE_FOLDER, SNAPSHOT_FOLDER
from raftkv.persistence.file_access import TEMPORARY_SUFFIX
from raftkv.persistence.file_cipher import Keyring
from raftkv.snapshot.snapshot_directory import snapshot_name
from raftkv.snapshot.snapshot_file import SnapshotInfo, SnapshotReader, SnapshotWriter, open_reader
from raftkv.snapshot.snapshot_format import SnapshotHead, decode_head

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


def read_commit(disk: IDisk, info: SnapshotInfo, keyring: Keyring) -> EngineCommit:
    """Find the table of a commit.

    :raises raftkv.errors.CorruptData: the file is damaged.
    :raises raftkv.errors.KeyUnavailable: the key of the file or of the table is missing or wrong.
    """
    _, chunk = islice(_chunks(disk, info, keyring), 2)
    _, table = msgpack.unpackb(chunk)
    table_cipher(disk, table, keyring)
    return EngineCommit(info=info, table=table)


@contextmanager
def _as_damage(engine: StorageEngine, file: str) -> Iterator[None]:
    """Report content that contradicts itself as damage of a file, although its checksums are valid."""
    try:
        yield
    except LaterFormat:
        raise
    except SnapshotError as error:
        raise CorruptData(f"{engine.disk.root}/{file}", 0, str(error)) from error


def open_store(commit: EngineCommit, engine: StorageEngine) -> tuple[Store, TableBase]:
    """Return the state of a commit, and its base. No record is read."""
    restorer, blocks = CommitRestorer(engine.large_value_bytes), []
    past = _past_of(engine, f"{COMMIT_FOLDER}/{commit.info.name}")
    with _as_damage(engine, f"{COMMIT_FOLDER}/{commit.info.name}"):
        for chunk in past.scan():
            if chunk_kind(chunk) in (BLOCKS, TABLE):
                blocks.append(chunk)
            else:
                restorer.feed(chunk)
        base = restorer.overlay.base = TableBase(engine.open(commit.table), _read_blocks(blocks), past)
        return restorer.finish(), base


def open_base(name: str, chunks: list[bytes], engine: StorageEngine) -> TableBase:
    """Return the base that :func:`write_commit` has written, before its file is renamed.

    :param chunks: from the result of that job.
    """
    past = _past_of(engine, temporary_file(COMMIT_FOLDER, name))
    for chunk in chunks:
        if chunk_kind(chunk) == PLACES:
            past.index.feed(chunk)
    return TableBase(engine.open(name), _read_blocks(chunks), past)


def write_commit(
    name: str,
    previous: EngineCommit | None,
    head: SnapshotHead,
    chunks: list[bytes],
    engine: StorageEngine,
    *,
    defragment: bool = False,
    rest: Iterable[list[bytes]] = (),
) -> tuple[SnapshotInfo, list[bytes]]:
    """Write the next table and its commit; return the commit, and the chunks for :func:`open_base`.

    :param name: of the table; never used before.
    :param chunks: of a :class:`~raftkv.kvstore.commit_chunks.CommitView`, without the empty ones. The list is emptied,
        so that no value is in memory twice.
    :param rest: the chunks after these, which have no changes. They are read when the table is complete.
    """
    changes: dict[bytes, bytes | None] = {}
    signs: dict[bytes, int] = {}
    leases: dict[bytes, int] = {}  # of all changed keys; 0 for none
    pack = msgpack.Packer().pack
    state = [chunk for chunk in chunks if chunk_kind(chunk) not in (CHANGES, SIGNS)]
    chunks.reverse()
    for chunk in (chunks.pop() for _ in range(len(chunks))):
        if chunk_kind(chunk) == SIGNS:
            for key, sign in _items(chunk):
                if signs.setdefault(key, sign) != sign:
                    del signs[key]  # a later layer has undone the change
        elif chunk_kind(chunk) == CHANGES:
            for key, record in _items(chunk):
                changes[key], leases[key] = record and pack(record), record[4] if record else 0
    large = large_records(changes)
    earlier_value = _values_of(previous, engine) if previous else EmptyBase().value  # before LMDB's file changes
    # RocksDB may never compact the tombstone of a key that the table did not have.
    ordered = ((key, value) for key in sorted(changes) if (value := changes.pop(key)) is not None or key in signs)
    engine.write(name, previous.table if previous else "", ordered, defragment=defragment)
    blocks = _read_blocks(_before_sums(previous, engine)) if previous else BlockMaker().blocks
    table = engine.open(name)
    blocks = changed_blocks(blocks, signs, large, table)

    def value_of(key: bytes, revision: int) -> bytes:
        if previous and revision <= previous.info.revision:
            return earlier_value(key, revision)
        record = msgpack.unpackb(packed) if (packed := table.get(key)) else None
        if record is None or record[2] != revision:
            raise CorruptData(f"{engine.disk.root}/{ENGINE_FOLDER}/{name}", 0, "a record that was written is missing")
        return bytes(record[0])

    earlier = _before_sums(previous, engine) if previous else ()
    unchanged = (item for chunk in earlier if chunk_kind(chunk) == LEASED for item in _items(chunk))
    leased = chain((item for item in unchanged if item[0] not in leases), filter(itemgetter(1), leases.items()))
    return _write_commit_file(engine, name, head, chain(state, chain.from_iterable(rest)), value_of, blocks, leased)


def write_defragmented_commit(*arguments: Any, **options: Any) -> tuple[SnapshotInfo, list[bytes]]:
    """Like :func:`write_commit`, and write all records again."""
    return write_commit(*arguments, **options, defragment=True)


def write_long_commit(
    rest: Iterator[list[bytes]], job: Callable[..., tuple[SnapshotInfo, list[bytes]]], *arguments: Any
) -> tuple[SnapshotInfo, list[bytes]]:
    """Run :func:`write_commit` or :func:`write_defragmented_commit` with further chunks."""
    return job(*arguments, rest=rest)


def _items(chunk: bytes) -> Iterator[tuple[bytes, Any]]:
    _, keys, values = msgpack.unpackb(chunk)
    return zip(keys, values, strict=True)


def _before_sums(commit: EngineCommit, engine: StorageEngine) -> Iterator[bytes]:
    return takewhile(lambda chunk: chunk_kind(chunk) != SUMS, _chunks(engine.disk, commit.info, engine.keyring))


def _values_of(commit: EngineCommit, engine: StorageEngine) -> Callable[[bytes, int], bytes]:
    """Return ``value`` of the base of a commit; its file is read at the first call."""
    table = engine.open(commit.table)

    @cache
    def base() -> TableBase:
        past = _past_of(engine, f"{COMMIT_FOLDER}/{commit.info.name}")
        return TableBase(table, _read_blocks(past.scan()), past)

    return lambda key, revision: base().value(key, revision)


def ingest_snapshot(name: str, snapshot: SnapshotInfo, engine: StorageEngine) -> SnapshotInfo:
    """Write a table and a commit with the state of a snapshot."""
    reader = open_reader(SnapshotReader, engine.disk, f"{SNAPSHOT_FOLDER}/{snapshot.name}", engine.keyring)
    with _as_damage(engine, f"{SNAPSHOT_FOLDER}/{snapshot.name}"):
        store, blocks, leased = load_into_table(name, engine, reader)
    view = CommitView(store)
    value_of = view.overlay.base.value
    return _write_commit_file(engine, name, decode_head(reader.head), view, value_of, blocks, leased.items())[0]


def load_into_table(
    name: str, engine: StorageEngine, reader: SnapshotReader, progress: Callable[[int], None] = lambda chunks: None
) -> tuple[Store, Blocks, dict[bytes, int]]:
    """Write the records of a snapshot to a new table; return the state, its blocks, and the lease of each leased key.

    :param reader: the state reads large values of its history there, and closes it.
    :param progress: called with the number of chunks so far.
    :raises SnapshotError: the state does not match its digest.
    """
    large_bytes = engine.large_value_bytes
    restorer, past = CommitRestorer(large_bytes), PastValues(reader, ValueIndex(large_bytes))
    maker, leased, following = BlockMaker(), dict[bytes, int](), list[bytes]()

    def counted() -> Iterator[bytes]:
        for number, chunk in enumerate(past.scan(), 1):
            yield chunk
            progress(number)

    def records() -> Iterator[tuple[bytes, bytes]]:
        pack = msgpack.Packer().pack
        for chunk in chunks:
            if chunk_kind(chunk) != RECORDS:
                following.append(chunk)
                return
            restorer.feed(chunk)
            for key, record in zip(*msgpack.unpackb(chunk)[2:], strict=True):
                packed = pack(record)
                maker.add(key, 1, len(packed))
                if record[4]:
                    leased[key] = record[4]
                yield key, packed

    chunks = counted()
    restorer.feed(next(chunks, b""))
    engine.write(name, "", records())
    restorer.overlay.base = TableBase(engine.open(name), maker.blocks, past)
    for chunk in chain(following, chunks):
        restorer.feed(chunk)
    return restorer.finish(), maker.blocks, leased


def export_snapshot(name: str, commit: EngineCommit, engine: StorageEngine) -> SnapshotInfo:
    """Write a snapshot with the state of a commit, and compare all records with its digest."""
    file = f"{COMMIT_FOLDER}/{commit.info.name}"
    with closing(open_reader(SnapshotReader, engine.disk, file, engine.keyring)) as reader:
        with _as_damage(engine, file):
            export = CommitExport(reader, skipped=(BLOCKS, TABLE))
        table = engine.open(commit.table, for_long=True)
        writer = _writer(engine, temporary_file(SNAPSHOT_FOLDER, name), decode_head(reader.head))
        with _as_damage(engine, f"{ENGINE_FOLDER}/{commit.table}"):
            for chunk in export.chunks(table):
                writer.write(chunk)
    return writer.commit()


def check_table(commit: EngineCommit, engine: StorageEngine) -> int:
    """Compare all records of a commit with its digest; return their number. A job, since damage may kill the reader."""
    store, _ = open_store(commit, engine)
    with _as_damage(engine, f"{ENGINE_FOLDER}/{commit.table}"):
        for _chunk in store.capture():
            pass
    return store.key_count


def _chunks(disk: IDisk, commit: SnapshotInfo, keyring: Keyring) -> Iterator[bytes]:
    with closing(open_reader(SnapshotReader, disk, f"{COMMIT_FOLDER}/{commit.name}", keyring)) as reader:
        yield from reader.chunks()


def _past_of(engine: StorageEngine, file: str) -> PastValues:
    reader = open_reader(SnapshotReader, engine.disk, file, engine.keyring)
    return PastValues(reader, ValueIndex(engine.large_value_bytes))


def _block_chunks(blocks: Blocks) -> list[bytes]:
    largest = [*mapping_chunks(TABLE, blocks.largest.items())] or [msgpack.packb((TABLE, (), ()))]
    return [*mapping_chunks(BLOCKS, blocks.sizes.items()), *largest]


def _read_blocks(chunks: Iterable[bytes]) -> Blocks:
    found: dict[int, dict[bytes, int]] = {}
    for chunk in chunks:
        if chunk_kind(chunk) in (BLOCKS, TABLE) and len(content := msgpack.unpackb(chunk)) == 3:
            found.setdefault(content[0], {}).update(zip(*content[1:], strict=True))
    return Blocks(found[BLOCKS], found[TABLE] if TABLE in found else dict.fromkeys(found[BLOCKS], UNMEASURED))


def _write_commit_file(
    engine: StorageEngine,
    name: str,
    head: SnapshotHead,
    view: Iterable[bytes],
    value_of: Callable[[bytes, int], bytes],
    blocks: Blocks,
    leased: Iterable[tuple[bytes, int]],
) -> tuple[SnapshotInfo, list[bytes]]:
    state = (chunk for chunk in view if chunk_kind(chunk) not in (CHANGES, SIGNS))
    writer = _writer(engine, temporary_file(COMMIT_FOLDER, name), head)
    index, of_base = ValueIndex(engine.large_value_bytes), _block_chunks(blocks)
    for chunk in chain([next(state), msgpack.packb((TABLE, name))], of_base, mapping_chunks(LEASED, leased), state):
        if chunk_kind(chunk) == PAST:
            write_past(writer, chunk, value_of, index)
        else:
            writer.write(chunk)
    return writer.commit(), [*of_base, *index.chunks()]


def _writer(engine: StorageEngine, temporary: str, head: SnapshotHead) -> SnapshotWriter:
    name = snapshot_name(head.meta.index, head.meta.term)
    return SnapshotWriter(
        engine.disk, temporary=temporary, name=name, head=head, install=lambda _, info: info, keyring=engine.keyring
    )
