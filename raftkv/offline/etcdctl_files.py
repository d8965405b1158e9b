"""Recognizes the files that ``etcdctl snapshot save`` writes, from etcd or from raftkv, and verifies their checksum."""

import hashlib
from contextlib import closing
from dataclasses import replace
from typing import Final

from raftkv.errors import CorruptData
from raftkv.etcd.snapshot_envelope import CHECKSUM_BYTES, TRAILER, has_checksum, unpadded_bytes
from raftkv.interfaces import IFile
from raftkv.offline.archive_replay import Progress, StoredFile
from raftkv.offline.bolt_file import is_bolt_file
from raftkv.persistence.file_access import storage_errors

_PIECE_BYTES: Final = 1024 * 1024


def open_file(place: StoredFile) -> IFile:
    with storage_errors("open", place.path):
        file: IFile = place.disk.open(place.file)
    return file


def is_from_etcd(place: StoredFile) -> bool:
    """Return whether a file has etcd's format, and not raftkv's."""
    with closing(open_file(place)) as file, storage_errors("read", place.path):
        return is_bolt_file(file)


def verified_checksum(file: IFile, path: str, progress: Progress) -> tuple[int, str]:
    """Return the size of a file without its checksum, and the SHA-256 of these bytes in hex.

    :raises raftkv.errors.CorruptData: the file ends with another checksum.
    """
    checksum = hashlib.sha256()
    with storage_errors("read", path):
        total = file.size()
        size_bytes = total - CHECKSUM_BYTES if has_checksum(total) else total
        for offset in range(0, size_bytes, _PIECE_BYTES):
            progress("verifying the checksum", offset, size_bytes)
            checksum.update(file.read_at(offset, min(_PIECE_BYTES, size_bytes - offset)))
        if size_bytes < total and file.read_at(size_bytes, CHECKSUM_BYTES) != checksum.digest():
            raise CorruptData(path, size_bytes, "the file is damaged or cut off: it does not end with its checksum")
    return size_bytes, checksum.hexdigest()


def without_padding(place: StoredFile, progress: Progress) -> StoredFile:
    """Return the snapshot within a file that etcdctl has saved from raftkv, or any other file as it is.

    :raises raftkv.errors.CorruptData: its checksum is wrong.
    """
    with closing(open_file(place)) as file, storage_errors("read", place.path):
        total = file.size()
        trailer_offset = total - CHECKSUM_BYTES - TRAILER.size
        if not has_checksum(total) or trailer_offset < 0:
            return place
        size_bytes = unpadded_bytes(file.read_at(trailer_offset, TRAILER.size))
        if size_bytes is None or size_bytes > trailer_offset:
            return place
        verified_checksum(file, place.path, progress)
    return replace(place, size_bytes=size_bytes)
