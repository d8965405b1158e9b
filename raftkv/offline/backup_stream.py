"""Backups in pipes: writes a received one to a stream, and keeps one from a stream in a file while it is used."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

from raftkv.common.file_kinds import pieces_of
from raftkv.errors import CorruptData, StorageError
from raftkv.persistence.file_access import storage_errors
from raftkv.snapshot.snapshot_format import TAIL, decode_tail, new_digest


class BackupStream:
    """Writes a received backup to a stream, and checks it.

    The end of the backup is written only after all of it was checked, so a failed download never looks complete.

    :param name: of the stream, for errors.
    :ivar received_bytes: size of the received data.
    :ivar tail: its last bytes, which the digest does not include.
    """

    def __init__(self, stream: IO[bytes], name: str) -> None:
        self.received_bytes = 0
        self._stream = stream
        self._name = name
        self._digest = new_digest()
        self.tail = b""

    def write(self, data: bytes) -> None:
        """Append data."""
        self.received_bytes += len(data)
        held = self.tail + data
        body, self.tail = held[: -TAIL.size], held[-TAIL.size :]
        self._digest.update(body)
        self._send(body)

    def begin(self, size_bytes: int) -> None:
        """Begin a backup of this size.

        :raises raftkv.errors.StorageError: a part of another one was written.
        """
        if self.received_bytes:
            raise StorageError("write", self._name, "the download was interrupted, and the node cannot resume it")

    def finish(self, digest: str) -> None:
        """Check the backup against the sender's digest, and write its end."""
        tail = decode_tail(self.tail, self._name, max(0, self.received_bytes - TAIL.size))
        if (tail.digest.hex(), tail.digest) != (digest, self._digest.digest()):
            raise CorruptData(self._name, 0, "the received backup is damaged: the checksums differ")
        self._send(self.tail)

    def _send(self, data: bytes) -> None:
        with storage_errors("write", self._name):
            self._stream.write(data)
            self._stream.flush()


@contextmanager
def spooled(stream: IO[bytes], name: str) -> Iterator[str]:
    """Copy a stream to a private temporary file, since a backup is read more than once; yield its path.

    :param name: of the stream; it replaces the path in errors about the content.
    """
    with storage_errors("create", "a temporary folder (set TMPDIR)"):
        folder = tempfile.mkdtemp(prefix="raftkv-")
    path = os.path.join(folder, "backup")
    try:
        with storage_errors("write", path), open(path, "wb") as file:
            file.writelines(pieces_of(stream))
        yield path
    except CorruptData as error:
        if error.path == path:
            error.path = name
        raise
    finally:
        shutil.rmtree(folder)
