"""The files of ``etcdctl snapshot save``: blocks of 512 bytes, followed by their SHA-256.

etcdctl demands this size, but does not look at the content. etcd's blocks are a bbolt database. Those of raftkv are its
own snapshot file, zeros, and a trailer with the size of that file.
"""

import struct
from typing import Final

BLOCK_BYTES: Final = 512
CHECKSUM_BYTES: Final = 32
TRAILER: Final = struct.Struct("<8sQ")  # mark, size of the snapshot file
_MARK: Final = b"RKVPADDD"


def padding(size_bytes: int) -> bytes:
    """Return what follows a snapshot file of this size, before the checksum."""
    return bytes(-(size_bytes + TRAILER.size) % BLOCK_BYTES) + TRAILER.pack(_MARK, size_bytes)


def has_checksum(size_bytes: int) -> bool:
    """Return whether a file of this size can end with a checksum."""
    return size_bytes % BLOCK_BYTES == CHECKSUM_BYTES


def unpadded_bytes(trailer: bytes) -> int | None:
    """Return the size of the snapshot file, given the last bytes before the checksum; ``None`` if there is none."""
    return int(TRAILER.unpack(trailer)[1]) if len(trailer) == TRAILER.size and trailer.startswith(_MARK) else None
