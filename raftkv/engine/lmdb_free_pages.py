"""Returns the free pages of an LMDB database to the file system, as holes in its file.

LMDB never shrinks its file, and has no call that lists the free pages. So this module reads that list from the file, in
the format of LMDB 0.9 on 64 bits. It changes nothing unless the list accounts for exactly the pages that are not used.
"""

import ctypes
import errno
import os
import struct
from array import array
from collections.abc import Iterator
from typing import Any, Final

_PAGE_HEAD: Final = struct.Struct("=10xHH2x")  # flags, end of the offsets of the nodes
_NODE_HEAD: Final = struct.Struct("=IHH")  # size of the value or page of the child, flags, size of the key
_META: Final = struct.Struct("=16xII24x3Q8xQ8x3Q16x2Q")  # magic, version, list of free pages, records, last page, id
_FORMAT: Final = (0xBEEFC0DE, 1)
_META_PAGES: Final = 2
_BRANCH: Final = 0x01  # flag of a page
_OVERFLOWS: Final = 0x01  # flag of a node
_NO_PAGE: Final = 2**64 - 1
_PUNCH_HOLE: Final = 0x03  # FALLOC_FL_PUNCH_HOLE and FALLOC_FL_KEEP_SIZE


def release_free_pages(database: Any, path: str) -> None:
    """Release the free pages that no reader can reach, if the file system can do that.

    :param path: of the database's file.
    """
    fallocate = getattr(ctypes.CDLL(None, use_errno=True), "fallocate", None)
    if fallocate is None:
        return
    fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long)
    page_bytes = database.stat()["psize"]
    with database.begin(write=True), open(path, "r+b", buffering=0) as file:  # the transaction keeps writers out
        # After a crash, LMDB may fall back to the transaction before the last one.
        newest_freer = min([database.info()["last_txnid"] - 1, *_reader_transactions(database)])
        is_free = _free_pages(file.fileno(), page_bytes, newest_freer)
        end = 0
        while (start := is_free.find(1, end)) >= 0:
            end = is_free.find(0, start)
            if fallocate(file.fileno(), _PUNCH_HOLE, start * page_bytes, (end - start) * page_bytes):
                if (code := ctypes.get_errno()) in (errno.EOPNOTSUPP, errno.ENOSYS):
                    return
                if code != errno.ENOSPC:  # a hole may need a block for the file's map; later ones can still free some
                    raise OSError(code, os.strerror(code), path)


def _reader_transactions(database: Any) -> list[int]:
    last_columns = (line.split()[-1] for line in database.readers().splitlines())
    return [int(column) for column in last_columns if column.isdigit()]


def _free_pages(descriptor: int, page_bytes: int, newest_freer: int) -> bytearray:
    """Return 1 for each page that was freed up to a transaction, and then a 0. Empty if the list is not understood."""
    metas = [_META.unpack(os.pread(descriptor, _META.size, page * page_bytes)) for page in range(_META_PAGES)]
    meta = max(metas, key=lambda fields: fields[-1])
    if meta[:2] != _FORMAT or ctypes.sizeof(ctypes.c_long) != 8:
        return bytearray()
    root, page_count = meta[5], meta[9] + 1
    is_free, unexplained = bytearray(page_count + 1), page_count - _META_PAGES - sum(meta[2:5]) - sum(meta[6:9])
    for freer, value in _entries(descriptor, page_bytes, root) if root != _NO_PAGE else ():
        numbers = array("Q", value)
        unexplained -= numbers[0]
        for page in numbers[1 : numbers[0] + 1] if freer <= newest_freer else ():
            if not _META_PAGES <= page < page_count:
                return bytearray()
            is_free[page] = 1
    return bytearray() if unexplained else is_free


def _entries(descriptor: int, page_bytes: int, number: int) -> Iterator[tuple[int, bytes]]:
    """Yield the entries below a page of the list: a transaction, and the count and numbers of its freed pages."""
    page = os.pread(descriptor, page_bytes, number * page_bytes)
    page_flags, offsets_end = _PAGE_HEAD.unpack_from(page)
    for offset in array("H", page[_PAGE_HEAD.size : offsets_end]):
        size_or_child, flags, _ = _NODE_HEAD.unpack_from(page, offset)
        if page_flags & _BRANCH:
            yield from _entries(descriptor, page_bytes, size_or_child | flags << 32)
            continue
        freer, first_page = struct.unpack_from("=2Q", page, offset + _NODE_HEAD.size)
        if flags & _OVERFLOWS:
            yield freer, os.pread(descriptor, size_or_child, first_page * page_bytes + _PAGE_HEAD.size)
        else:
            yield freer, page[offset + _NODE_HEAD.size + 8 :][:size_or_child]
