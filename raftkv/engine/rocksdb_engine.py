"""The engine ``rocksdb``. Each table is a closed database that shares files with the previous one by hard links.

The node opens databases only for reading. A child process writes and compacts the next one, without RocksDB's own log.

RocksDB frees the space of a replaced value only if a compaction happens to reach it, and small writes cause none. So
each table has an estimate of the dead bytes in its files, and files with many of them are compacted.
"""

import contextlib
import ctypes
import os
import re
import shutil
import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import accumulate, chain, pairwise, takewhile
from typing import Any, Final

import rocksdict
from crc32c import crc32c

from raftkv.engine.engine_interface import TableSpace
from raftkv.engine.job_process import run_in_child, serve_job
from raftkv.engine.table_folders import TableFolders
from raftkv.errors import CorruptData, NoRoom, StorageError
from raftkv.persistence.data_directory import ENGINE_FOLDER
from raftkv.persistence.file_access import read_note, read_whole, storage_errors, write_note
from raftkv.persistence.own_files import own_names

_MIB: Final = 1024 * 1024
_DATABASE_FILES: Final = re.compile(r"\d+\.sst|CURRENT|IDENTITY|MANIFEST-\d+")
_INVENTORY: Final = "inventory"  # RocksDB takes a truncated manifest for a crash, and silently opens an older state
_WASTE: Final = "waste"  # a note with the dead bytes by file
_COMPACTED: Final = "compacted"  # a folder in that of an incomplete table
_SHARED_SUFFIX: Final = ".sst"  # these files never change
_SKIPPED_KEYS: Final = 4096  # an iterator passes so many deleted keys in about a millisecond
_UNCACHED_BYTES: Final = 16 * 1024  # of a value
_BATCH_BYTES: Final = _MIB
_JOB_CACHE_BYTES: Final = 8 * _MIB
_COMPACTION_SECONDS: Final = 1.0  # later compactions are left to the next commit, since the overlay grows meanwhile
_MAX_COMPACTION_BYTES: Final = 256 * _MIB
_FREEING_SECONDS: Final = 5.0  # the same for files with dead bytes
_SAMPLED_KEYS: Final = 1024  # of a commit; their previous values are read for the estimate
_MIN_DEAD_SHARE: Final = 1 / 8  # of a file that is compacted for its space
_TABLE_PROPERTIES: Final = "rocksdb.aggregated-table-properties"
_MAX_UNSORTED_FILES: Final = 12  # with more files in level 0, compactions are not postponed
_POLL_SECONDS: Final = 0.01
_M_ARENA_MAX: Final = -8  # a parameter of glibc's mallopt


def engine_error(operation: str, path: str, error: Exception) -> Exception:
    """Return our error for one of rocksdict, which has only a text. Other errors are returned unchanged."""
    text = str(error)
    if type(error) is not Exception and not (isinstance(error, OSError) and "(os error" in text):
        return error
    if "No space left on device" in text or "quota exceeded" in text:
        return NoRoom(operation, path, text)
    if (text.startswith("IO error") or "(os error" in text) and "No such file" not in text:
        return StorageError(operation, path, text)
    return CorruptData(path, 0, text)


class RocksTable:
    """An :class:`~raftkv.engine.engine_interface.EngineTable`."""

    reads_in_parallel = True

    def __init__(self, database: Any, path: str) -> None:
        self._database = database
        self._get: Callable[..., bytes | None] = database.get_column_family("default").get
        self._path = path
        # Large values would push all else out of the cache. Their size is not known in advance, but they come in runs.
        self._was_large = False
        self._uncached = rocksdict.ReadOptions()
        self._uncached.fill_cache(False)  # type: ignore[call-arg]  # the stub lacks the argument

    def get(self, key: bytes) -> bytes | None:
        try:
            value = self._get(key, None, self._uncached) if self._was_large else self._get(key)
        except Exception as error:
            raise engine_error("read", self._path, error) from None
        if value is not None:
            self._was_large = len(value) >= _UNCACHED_BYTES
        return value

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        try:
            return list(self._database.get(keys))
        except Exception as error:
            raise engine_error("read", self._path, error) from None

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        try:
            cursor = self._database.iter(self._uncached if self._was_large else None)
            if not reverse:
                cursor.seek(start)
            elif end is None:
                cursor.seek_to_last()
            else:
                cursor.seek_for_prev(end)
                if cursor.key() == end:
                    cursor.prev()
            step = cursor.prev if reverse else cursor.next
            while (key := cursor.key()) is not None and key >= start and (end is None or key < end):
                value = cursor.value()
                self._was_large = len(value) >= _UNCACHED_BYTES
                yield key, value
                step()
            cursor.status()  # a damaged block looks like the end of the keys
        except Exception as error:
            raise engine_error("read", self._path, error) from None


class RocksEngine(TableFolders):
    """A :class:`~raftkv.engine.engine_interface.StorageEngine`. Open no table before a fork: threads do not survive it.

    :param root: the data directory.
    :param cache_bytes: for blocks of all open tables. Those of shared files stay valid for the next table.
    :param open_files: the limit for each open table.
    """

    def __init__(self, root: str, cache_bytes: int = _JOB_CACHE_BYTES, open_files: int = 64) -> None:
        super().__init__(root)
        _use_one_heap()
        self._cache = rocksdict.Cache(cache_bytes)
        self._open_files = open_files

    def limit_cache(self, size_bytes: int) -> None:
        self._cache.set_capacity(size_bytes)

    def run[T](self, job: partial[T], is_cancelled: Callable[[], bool] = bool) -> T:
        return run_in_child(__name__, self.disk.root, job, is_cancelled)

    def open(self, name: str, *, for_long: bool = False) -> RocksTable:
        self._checked_files(name)
        try:
            return RocksTable(self._database(name, rocksdict.AccessType.read_only(False)), self._path(name))
        except Exception as error:
            raise engine_error("open", self._path(name), error) from None

    def space(self, name: str) -> TableSpace:
        waste = read_note(self.disk, f"{ENGINE_FOLDER}/{name}/{_WASTE}") or {}
        live_bytes = sum(self._shared_sizes(name).values()) - sum(waste.get("dead_bytes", {}).values())
        return TableSpace(live_bytes=live_bytes, is_wasteful=waste.get("is_wasteful", False))

    def write(
        self, name: str, previous: str, changes: Iterable[tuple[bytes, bytes | None]], *, defragment: bool = False
    ) -> None:
        folder, path = f"{ENGINE_FOLDER}/{name}", self._path(name)
        with storage_errors("write", path):
            self._share_files(name, previous, self._checked_files(previous) if previous else ())
            keys: list[bytes] = []
            with self._writable(name) as database:
                tombstones = _change(database, changes, keys.append if previous else bool)
                files, is_unsorted = database.live_files(), _property(database, "compaction-pending")
            dead = self._dead_bytes(previous, keys) if previous else {}
            wasteful = self._wasteful_files(name, dead)
            if defragment:
                self._compact(name, _compact_all)
            elif tombstones or wasteful or is_unsorted:
                free_bytes = self.disk.free_bytes()
                ranges = _affordable(files, wasteful, free_bytes * 3 // 4)
                compact = partial(_compact_some, ranges, tombstones)
                if wasteful and free_bytes < 2 * _MAX_COMPACTION_BYTES:
                    compact = partial(_compact_in_little_space, ranges, free_bytes)
                # Without space for the compactions, the table is complete as it is. Its deletes may be the way out.
                self._compact(name, compact, is_optional=True)
            inventory = self._inventory(name)
            for file in inventory:
                with contextlib.closing(self.disk.open(f"{folder}/{file}")) as opened:
                    opened.sync()
            dead = {file: size_bytes for file, size_bytes in dead.items() if file in inventory}
            if dead or wasteful:  # also after their compaction, since the previous table keeps the files
                write_note(self.disk, f"{folder}/{_WASTE}", {"dead_bytes": dead, "is_wasteful": bool(wasteful)})
            write_note(self.disk, f"{folder}/{_INVENTORY}", inventory)
            self.disk.sync_folder(ENGINE_FOLDER)

    def _share_files(self, name: str, source: str, files: Iterable[str]) -> None:
        os.mkdir(self._path(name), 0o700)
        for file in files:
            copy: Callable[[str, str], object] = os.link if file.endswith(_SHARED_SUFFIX) else shutil.copyfile
            with storage_errors("hard link or copy", f"{self._path(name)}/{file}"):
                copy(f"{self._path(source)}/{file}", f"{self._path(name)}/{file}")

    @contextlib.contextmanager
    def _writable(self, name: str) -> Iterator[Any]:
        try:
            database = self._database(name, rocksdict.AccessType.read_write())
            try:
                yield database
            finally:
                database.close()
        except Exception as error:
            raise engine_error("write", self._path(name), error) from None

    def _compact(self, name: str, compact: Callable[[Any], None], *, is_optional: bool = False) -> None:
        """Compact a copy of an incomplete table, and replace its files if that succeeds.

        :param is_optional: leave the table as it is if the copy lacks space.
        """
        copy = f"{name}/{_COMPACTED}"
        with storage_errors("write", self._path(name)):
            replaced = self.disk.names(f"{ENGINE_FOLDER}/{name}")
            try:
                try:
                    with storage_errors("write", self._path(copy)):
                        self._share_files(copy, name, self._inventory(name))
                    with self._writable(copy) as database:
                        compact(database)
                        database.write(rocksdict.WriteBatch(raw_mode=True))  # raises the error of a compaction
                        # A lack of space stops no write. An optional compaction keeps what it has freed until then.
                        if not is_optional and _property(database, "background-errors"):
                            raise NoRoom("compact", self._path(name), "No space left on device")
                except NoRoom:
                    if is_optional:
                        return
                    raise
                for file in replaced:
                    os.remove(f"{self._path(name)}/{file}")
                for file in os.listdir(self._path(copy)):
                    os.rename(f"{self._path(copy)}/{file}", f"{self._path(name)}/{file}")
            finally:
                self.remove(copy)

    def _dead_bytes(self, previous: str, keys: list[bytes]) -> dict[str, int]:
        """Estimate for each file of a table how many of its bytes are dead, after these keys have changed, too."""
        dead: dict[str, int] = (read_note(self.disk, f"{ENGINE_FOLDER}/{previous}/{_WASTE}") or {}).get(
            "dead_bytes", {}
        )
        samples = keys[:: len(keys) // _SAMPLED_KEYS + 1]
        try:
            database = self._database(previous, rocksdict.AccessType.read_only(False))
            sizes = [len(key) + len(value) if (value := database.get(key)) else 0 for key in samples]
            if not any(sizes):
                return dead
            files = sorted(database.live_files(), key=lambda file: -file["size"])
            raw = re.findall(r"raw (?:key|value) size=(\d+)", database.property_value(_TABLE_PROPERTIES))
        except Exception as error:
            raise engine_error("read", self._path(previous), error) from None
        weight = len(keys) / len(samples) * sum(file["size"] for file in files) / sum(map(int, raw))
        for file in files:  # of several files around a key, the largest one that is not dead yet probably has its value
            name = file["name"].lstrip("/")
            for at in range(bisect_left(samples, file["start_key"]), bisect_right(samples, file["end_key"])):
                if sizes[at] and dead.get(name, 0) < file["size"]:
                    dead[name], sizes[at] = min(dead.get(name, 0) + int(sizes[at] * weight), file["size"]), 0
        return dead

    def _wasteful_files(self, name: str, dead: dict[str, int]) -> dict[str, int]:
        """Return the dead bytes of the files that should be compacted for their space."""
        sizes = self._shared_sizes(name)
        found = {file: size_bytes for file, size_bytes in dead.items() if size_bytes >= _MIN_DEAD_SHARE * sizes[file]}
        return found if self._is_worth_freeing(sum(found.values()), sum(sizes.values())) else {}

    def _shared_sizes(self, name: str) -> dict[str, int]:
        return {file: size for file, size in self._inventory(name).items() if file.endswith(_SHARED_SUFFIX)}

    def _inventory(self, name: str) -> dict[str, int]:
        """Return the size of each shared file, which has its own checksums, and the checksum of the other data."""
        folder, inventory = f"{ENGINE_FOLDER}/{name}", {}
        with storage_errors("read", self._path(name)):
            for file in own_names(self.disk, folder, _DATABASE_FILES):
                if file.endswith(_SHARED_SUFFIX):
                    inventory[file] = os.path.getsize(f"{self._path(name)}/{file}")
                else:
                    inventory[file] = crc32c(read_whole(self.disk, f"{folder}/{file}"))
        return inventory

    def _checked_files(self, name: str) -> list[str]:
        found = self._inventory(name)
        expected = read_note(self.disk, f"{ENGINE_FOLDER}/{name}/{_INVENTORY}") or {_INVENTORY: 0}
        for file, number in expected.items():
            if found.get(file) != number:
                raise CorruptData(f"{self._path(name)}/{file}", 0, "the file is missing or has changed")
        return list(expected)

    def _database(self, name: str, access: rocksdict.AccessType) -> Any:
        blocks = rocksdict.BlockBasedOptions()
        blocks.set_block_cache(self._cache)
        blocks.set_bloom_filter(10, False)
        blocks.set_format_version(6)  # the first one with a checksum of the footer
        # Indexes and filters are in the cache, in small parts, so that memory does not grow with the keys.
        blocks.set_cache_index_and_filter_blocks(True)
        blocks.set_index_type(rocksdict.BlockBasedIndexType.two_level_index_search())
        blocks.set_partition_filters(True)
        options = rocksdict.Options(raw_mode=True)
        options.set_block_based_table_factory(blocks)
        options.set_compression_type(rocksdict.DBCompressionType.lz4())
        options.set_max_open_files(self._open_files)
        options.set_table_cache_num_shard_bits(0)
        options.set_max_file_opening_threads(1)
        options.set_skip_stats_update_on_db_open(True)
        options.set_manifest_preallocation_size(0)
        options.set_disable_auto_compactions(True)
        options.set_max_compaction_bytes(_MAX_COMPACTION_BYTES)
        # RocksDB would block writes until a compaction succeeds, which on a full disk is never.
        options.set_level_zero_slowdown_writes_trigger(2**20)
        options.set_level_zero_stop_writes_trigger(2**20)
        options.set_soft_pending_compaction_bytes_limit(0)
        options.set_hard_pending_compaction_bytes_limit(0)
        # Without column_families, rocksdict silently uses saved options and a cache of 8 MiB.
        return rocksdict.Rdict(self._path(name), options, {"default": options}, access)


def _use_one_heap() -> None:
    """Make later threads share one heap. With glibc's heap for each thread, the cache takes up to twice its size."""
    library = ctypes.CDLL(None)
    if hasattr(library, "gnu_get_libc_version"):
        library.mallopt(_M_ARENA_MAX, 1)


def _change(
    database: Any, changes: Iterable[tuple[bytes, bytes | None]], changed: Callable[[bytes], object]
) -> list[tuple[bytes, bytes]]:
    """Write changes to a file, and return the ranges that they have emptied.

    :param changed: called with each key.
    """
    options = rocksdict.WriteOptions()
    options.disable_wal = True  # type: ignore[method-assign, assignment]  # the stub takes it for a method
    database.set_write_options(options)
    batch, size_bytes = rocksdict.WriteBatch(raw_mode=True), 0
    deleted, samples = 0, []
    for key, value in changes:
        changed(key)
        size_bytes += len(key)
        if value is None:
            batch.delete(key)
            if deleted % _SKIPPED_KEYS == 0:
                samples.append(key)
            deleted += 1
        else:
            batch.put(key, value)
            size_bytes += len(value)
        if size_bytes >= _BATCH_BYTES:
            past_errors = _property(database, "background-errors")  # a recovery does not reset this count
            database.write(batch)
            # A write that waits for a free buffer does not notice that the disk is full, and never returns.
            _wait_while(database, partial(_property, database, "num-immutable-mem-table"), past_errors)
            batch, size_bytes = rocksdict.WriteBatch(raw_mode=True), 0
    database.write(batch)
    database.flush(True)
    return _emptied_ranges(database, samples)


def _affordable(files: list[dict[str, Any]], dead: dict[str, int], free_bytes: int) -> list[tuple[bytes, bytes]]:
    """Return the ranges of files with dead bytes whose other bytes fit into some space, the cheapest first."""
    costs = sorted(
        (file["size"] - dead[name], file["start_key"], file["end_key"])
        for file in files
        if (name := file["name"].lstrip("/")) in dead
    )
    totals = accumulate(cost for cost, _, _ in costs)
    return [(start, end) for (_, start, end), total in zip(costs, totals, strict=True) if total <= free_bytes]


def _compact_all(database: Any) -> None:
    options = rocksdict.CompactOptions()
    options.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force_optimized())
    database.compact_range(None, None, options)


def _compact_some(wasteful: list[tuple[bytes, bytes]], emptied: list[tuple[bytes, bytes]], database: Any) -> None:
    """Compact the ranges with dead bytes for a while, those with tombstones, and then what RocksDB chooses."""
    end = time.monotonic() + _FREEING_SECONDS
    for keys in chain(takewhile(lambda _: time.monotonic() < end, wasteful), emptied):
        database.compact_range(*keys)
    _wait_for_compactions(database)


def _compact_in_little_space(wasteful: list[tuple[bytes, bytes]], free_bytes: int, database: Any) -> None:
    """Compact only ranges with dead bytes.

    A file of level 0 is merged with all files that it spans in the base level. With a small limit, that is an empty
    level, in which the file is divided.
    """
    database.set_options({"max_bytes_for_level_base": str(_MIB), "max_compaction_bytes": str(free_bytes // 4)})
    for keys in wasteful:
        database.compact_range(*keys)


def _emptied_ranges(database: Any, samples: list[bytes]) -> list[tuple[bytes, bytes]]:
    """Return the ranges that consist mostly of tombstones. Until they are compacted, each read there passes them all.

    :param samples: deleted keys in order, with ``_SKIPPED_KEYS`` deleted ones from each to the next.
    """
    found: list[tuple[bytes, bytes]] = []
    cursor = database.iter()
    for start, end in pairwise(samples):
        if start is samples[0] or (cursor.valid() and cursor.key() < start):  # otherwise it has passed that key
            cursor.seek(start)
        for _ in range(_SKIPPED_KEYS // 16):
            if not cursor.valid() or cursor.key() >= end:
                found.append((found.pop()[0] if found and found[-1][1] == start else start, end))
                break
            cursor.next()
    return found


def _property(database: Any, name: str) -> int:
    return int(database.property_value(f"rocksdb.{name}"))


def _wait_while(database: Any, condition: Callable[[], object], past_errors: int = 0) -> None:
    """Wait for RocksDB's threads, unless one has failed; the next write raises that error."""
    while condition() and _property(database, "background-errors") == past_errors:
        time.sleep(_POLL_SECONDS)


def _wait_for_compactions(database: Any) -> None:
    number, wait_while = partial(_property, database), partial(_wait_while, database)
    database.set_options({"disable_auto_compactions": "false"})
    end = time.monotonic() + _COMPACTION_SECONDS
    wait_while(lambda: time.monotonic() < end and (number("compaction-pending") or number("num-running-compactions")))
    wait_while(lambda: number("num-files-at-level0") > _MAX_UNSORTED_FILES)
    database.set_options({"disable_auto_compactions": "true"})
    wait_while(lambda: number("num-running-compactions"))


if __name__ == "__main__":
    serve_job(RocksEngine)
