"""Reads and writes the buckets of a bbolt file, the format of etcd's database. The reader trusts no number in it.

The file consists of pages. The first two are *meta* pages, and the newer one names the root of a B+tree whose values
are buckets. Each bucket is another tree, or has its only page inside that value. Only meta pages have checksums.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import IO, Final, NamedTuple

from raftkv.errors import CorruptData
from raftkv.interfaces import IFile
from raftkv.persistence.file_access import storage_errors

_PAGE: Final = struct.Struct("<QHHI")  # number, kind, elements, further pages that belong to it
_META: Final = struct.Struct("<4sIIIQQQQQQ")
_BRANCH_ELEMENT: Final = struct.Struct("<IIQ")  # distance to the key, its length, page of the child
_LEAF_ELEMENT: Final = struct.Struct("<IIII")  # whether it is a bucket, distance to the key, lengths of key and value
_BUCKET: Final = struct.Struct("<QQ")  # page of the root or 0, sequence
_ELEMENT_BYTES: Final = 16
_MAGIC: Final = b"\xed\xda\x0c\xed"
_VERSION: Final = 2
_BRANCH, _LEAF, _META_PAGE, _FREE_LIST = 1, 2, 4, 16  # kinds of pages
_PAGE_SIZES: Final = [2**power for power in range(9, 17)]
_WRITTEN_PAGE_BYTES: Final = 4096
_FREE_LIST_PAGE: Final = 2

MAX_DEPTH: Final = 64  # a branch has at least two children
MAX_ITEM_BYTES: Final = 64 * 1024 * 1024  # of a key with its value


class BoltItem(NamedTuple):
    """A key of a bucket with its value.

    :ivar offset: of the value in the file.
    """

    key: bytes
    value: bytes
    offset: int
    is_bucket: bool


class _Meta(NamedTuple):
    magic: bytes
    version: int
    page_bytes: int
    flags: int
    root: int
    sequence: int
    free_list: int
    pages: int
    transaction: int
    checksum: int


def is_bolt_file(file: IFile) -> bool:
    """Return whether a file begins like one of bbolt."""
    return bool(file.read_at(_PAGE.size, len(_MAGIC)) == _MAGIC)


def fnv1a(data: bytes) -> int:
    """Return the checksum of meta pages, FNV-1a with 64 bits."""
    total = 0xCBF29CE484222325
    for byte in data:
        total = (total ^ byte) * 0x100000001B3 % 2**64
    return total


class BoltFile:
    """An open file. All methods raise :exc:`~raftkv.errors.CorruptData` if it is damaged.

    :param path: for errors.
    :param size_bytes: of the database, without a checksum after it.
    """

    def __init__(self, file: IFile, path: str, size_bytes: int) -> None:
        self._file = file
        self._path = path
        self._size_bytes = size_bytes
        self._meta = meta = self._newest_meta()
        if (needed := meta.pages * meta.page_bytes) > size_bytes:
            raise CorruptData(path, size_bytes, f"the file is cut off: its database has {needed} bytes")
        self._unvisited = 0  # pages that the current walk may still visit

    def items(self, bucket: bytes) -> Iterator[BoltItem]:
        """Yield the keys of a bucket in order; none if it does not exist. Only one bucket can be read at a time."""
        found = self._bucket(bucket)
        if found is None:
            return
        if not found.is_bucket or len(found.value) < _BUCKET.size:
            raise CorruptData(self._path, found.offset, f"the bucket {bucket.decode()} is malformed")
        root, _ = _BUCKET.unpack_from(found.value)
        inline = (found.offset + _BUCKET.size, found.offset + len(found.value))
        yield from self._in_order(self._tree(root, 0) if root else self._elements(*inline, MAX_DEPTH))

    def has_bucket(self, name: bytes) -> bool:
        return self._bucket(name) is not None

    def read(self, offset: int, length: int) -> bytes:
        """Return bytes of the database."""
        with storage_errors("read", self._path):
            data: bytes = self._file.read_at(offset, length) if offset + length <= self._size_bytes else b""
        if len(data) != length:
            raise CorruptData(self._path, min(offset, self._size_bytes), "the file is cut off")
        return data

    def check_unchanged(self) -> None:
        """Fail if a transaction was committed since the file was opened: its pages may have been reused."""
        if self._newest_meta() != self._meta:
            advice = "stop the etcd that uses it, or use 'etcdctl snapshot save'"
            raise CorruptData(self._path, 0, f"the file has changed while it was read; {advice}")

    def _newest_meta(self) -> _Meta:
        # bbolt would use the other page if one is damaged, and so might silently lose the last transaction.
        first = self._read_meta(0)
        return max(first, self._read_meta(first.page_bytes), key=lambda meta: meta.transaction)

    def _read_meta(self, offset: int) -> _Meta:
        data = self.read(offset + _PAGE.size, _META.size)
        meta = _Meta._make(_META.unpack(data))
        if meta.checksum != fnv1a(data[:-8]) or meta.magic != _MAGIC or meta.page_bytes not in _PAGE_SIZES:
            raise CorruptData(self._path, offset, "a meta page of the database is damaged")
        if meta.version != _VERSION:
            raise CorruptData(self._path, offset, f"expected bbolt's format version {_VERSION}, got {meta.version}")
        return meta

    def _bucket(self, name: bytes) -> BoltItem | None:
        found = [item for item in self._in_order(self._tree(self._meta.root, 0)) if item.key == name]
        return found[0] if found else None

    def _in_order(self, walk: Iterator[BoltItem]) -> Iterator[BoltItem]:
        self._unvisited, last = self._meta.pages, b""
        for item in walk:
            if item.key <= last:
                raise CorruptData(self._path, item.offset, "the keys of the database are not in order")
            last = item.key
            yield item

    def _tree(self, page: int, depth: int) -> Iterator[BoltItem]:
        page_bytes, pages = self._meta.page_bytes, self._meta.pages
        if not 2 <= page < pages:
            raise CorruptData(self._path, 0, f"the database has {pages} pages, but refers to page {page}")
        start = page * page_bytes
        number, _, _, further = _PAGE.unpack(self.read(start, _PAGE.size))
        if number != page or page + further >= pages:
            raise CorruptData(self._path, start, f"the head of page {page} is damaged")
        self._unvisited -= 1 + further
        if self._unvisited < 0:
            raise CorruptData(self._path, start, "the database refers to a page more than once")
        yield from self._elements(start, start + (1 + further) * page_bytes, depth)

    def _elements(self, start: int, end: int, depth: int) -> Iterator[BoltItem]:
        """Yield the items below a page. Its keys and values must follow its table without gaps or overlaps."""
        _, kind, count, _ = _PAGE.unpack(self.read(start, _PAGE.size))
        table_offset = start + _PAGE.size
        position = table_offset + count * _ELEMENT_BYTES
        if position > end or kind not in (_LEAF, _BRANCH) or (not count and position < end):
            raise CorruptData(self._path, start, "a page of the database is malformed")
        if kind == _BRANCH and depth >= MAX_DEPTH:
            raise CorruptData(self._path, start, "the pages of the database form a cycle")
        table = self.read(table_offset, count * _ELEMENT_BYTES)
        for place in range(0, len(table), _ELEMENT_BYTES):
            if kind == _LEAF:
                flags, distance, key_bytes, value_bytes = _LEAF_ELEMENT.unpack_from(table, place)
            else:
                (distance, key_bytes, child), value_bytes = _BRANCH_ELEMENT.unpack_from(table, place), 0
            length = key_bytes + value_bytes
            if table_offset + place + distance != position or length > min(end - position, MAX_ITEM_BYTES):
                raise CorruptData(self._path, table_offset + place, "a key of the database has a wrong place or size")
            if kind == _LEAF:
                data = self.read(position, length)
                yield BoltItem(data[:key_bytes], data[key_bytes:], position + key_bytes, bool(flags))
            else:
                yield from self._tree(child, depth + 1)
            position += length


# -- writing -------------------------------------------------------------------------------------------------------

_Element = tuple[bytes, bytes, int]  # of a leaf: key, value, whether it is a bucket; of a branch: key, b"", child


def write_bolt_file(file: IO[bytes], buckets: Mapping[bytes, Iterable[tuple[bytes, bytes]]]) -> None:
    """Write a database to an empty file. Only a few pages of each level of a tree are in memory at a time.

    :param buckets: by name, the keys in order, each with its value.
    """
    file.seek(_FREE_LIST_PAGE * _WRITTEN_PAGE_BYTES)
    _write_page(file, _FREE_LIST, ())
    roots = []
    for name in sorted(buckets):
        root = _write_tree(file, ((key, value, False) for key, value in buckets[name]))
        inline = b"" if root else _PAGE.pack(0, _LEAF, 0, 0)
        roots.append((name, _BUCKET.pack(root, 0) + inline, True))
    root, pages = _write_tree(file, roots), file.tell() // _WRITTEN_PAGE_BYTES
    for number in (0, 1):
        meta = _Meta(_MAGIC, _VERSION, _WRITTEN_PAGE_BYTES, 0, root, 0, _FREE_LIST_PAGE, pages, number, checksum=0)
        meta = meta._replace(checksum=fnv1a(_META.pack(*meta)[:-8]))
        file.seek(number * _WRITTEN_PAGE_BYTES)
        file.write(_PAGE.pack(number, _META_PAGE, 0, 0) + _META.pack(*meta))


def _write_tree(file: IO[bytes], elements: Iterable[_Element]) -> int:
    """Return the page of the root; 0 if there are no elements."""

    def written(kind: int, content: Iterable[_Element]) -> Iterator[_Element]:
        return ((page[0][0], b"", _write_page(file, kind, page)) for page in _pages(content))

    level = written(_LEAF, elements)
    while len(first := [*islice(level, 2)]) > 1:
        level = written(_BRANCH, chain(first, level))
    return first[0][2] if first else 0


def _pages(elements: Iterable[_Element]) -> Iterator[list[_Element]]:
    """Group elements into pages. None has a single one, unless it is the only page: bbolt panics at such a branch.

    A page is extended by further ones until at most an eighth is unused, since etcd's quota counts the whole file.
    """
    full: list[_Element] = []
    page: list[_Element] = []
    size_bytes = _PAGE.size
    for element in elements:
        needed, unused = _ELEMENT_BYTES + len(element[0]) + len(element[1]), -size_bytes % _WRITTEN_PAGE_BYTES
        if len(page) > 1 and unused < min(needed, size_bytes // 8):
            if full:
                yield full
            full, page, size_bytes = page, [], _PAGE.size
        page.append(element)
        size_bytes += needed
    yield from filter(None, (full, page) if len(page) > 1 else (full + page,))


def _write_page(file: IO[bytes], kind: int, elements: Sequence[_Element]) -> int:
    """Append a page, and return its number."""
    table, distance = [], len(elements) * _ELEMENT_BYTES
    for key, value, detail in elements:
        if kind == _LEAF:
            table.append(_LEAF_ELEMENT.pack(detail, distance, len(key), len(value)))
        else:
            table.append(_BRANCH_ELEMENT.pack(distance, len(key), detail))
        distance += len(key) + len(value) - _ELEMENT_BYTES
    parts = [*table, *(part for key, value, _ in elements for part in (key, value))]
    number, size_bytes = file.tell() // _WRITTEN_PAGE_BYTES, _PAGE.size + sum(map(len, parts))
    head = _PAGE.pack(number, kind, len(elements), (size_bytes - 1) // _WRITTEN_PAGE_BYTES)
    file.writelines((head, *parts, bytes(-size_bytes % _WRITTEN_PAGE_BYTES)))
    return number
