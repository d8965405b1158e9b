"""Reads, writes and receives one snapshot file. Everything here blocks.

A new file is written under a temporary name, synced and read back before it gets its final name. So a file with a final
name was complete when it was written.
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import zstandard

from raftkv.errors import Conflict, CorruptData, InvariantViolation, StorageError
from raftkv.interfaces import IDisk, IFile
from raftkv.persistence.file_access import storage_errors
from raftkv.persistence.file_cipher import NO_KEYS, FileCipher, Keyring, key_id_of
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.snapshot_format import (
    FIXED_BYTES,
    FRAME,
    HEAD,
    LABEL_FIELD,
    MAX_CHUNK_BYTES,
    TAIL,
    FileChecksum,
    FrameHead,
    HeadFormat,
    SnapshotHead,
    SnapshotTail,
    decode_frame_head,
    decode_head,
    decode_tail,
    decompress,
    encode_frame,
    encode_head,
    encode_tail,
    frame_checks_out,
    frame_context,
    new_digest,
)

COMPRESSION_LEVEL = 1  # snapshots are limited by the processor, and level 1 already halves the size
_READ_AHEAD_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotInfo:
    """The metadata of a snapshot file.

    :ivar name: of the file, without its folder.
    :ivar cluster_id: hex.
    :ivar meta: index, term and configuration.
    :ivar revision: of the store.
    :ivar size_bytes: of the file.
    :ivar chunks: number of chunks.
    :ivar raw_bytes: size of all chunks before compression.
    :ivar digest: hex; identifies the content, and is equal for all copies.
    :ivar key_id: of the key that it is encrypted with.
    :ivar history_id: empty if the file has none.
    """

    name: str
    cluster_id: str
    meta: SnapshotMeta
    revision: int
    size_bytes: int
    chunks: int
    raw_bytes: int
    digest: str
    key_id: str
    history_id: str = ""

    @property
    def head(self) -> SnapshotHead:
        """The head of this file, and of any other with the same state."""
        return SnapshotHead(
            cluster_id=self.cluster_id, meta=self.meta, revision=self.revision, history_id=self.history_id
        )


class FramePlace(NamedTuple):
    """What is needed to read a frame without those before it.

    :ivar context: what its encryption is bound to; empty if the file is not encrypted.
    """

    offset: int
    context: bytes


CheckedFrames = Sequence[tuple[FramePlace, FrameHead]]  #: all frames of a file that was found intact
Install = Callable[[str, SnapshotInfo], SnapshotInfo]  #: renames a verified temporary file


def _place(offset: int, cipher: FileCipher, digest: hashlib.blake2b) -> FramePlace:
    return FramePlace(offset, frame_context(digest) if cipher.label else b"")


class FramedFile:
    """A snapshot or archive file that is open for reading.

    :param file: closed by :meth:`close`.
    :param path: for errors.
    :param head: the format of the head.
    :param tail_bytes: length of the tail.
    :param keyring: needed for the frames only.
    :param size_bytes: where it ends, if padding follows.
    :ivar label: of its key; empty if it is not encrypted.
    :ivar head: the metadata in the head.
    :ivar tail: the bytes of the tail, which begins at ``tail_offset``.
    """

    def __init__(
        self, file: IFile, *, path: str, head: HeadFormat, tail_bytes: int, keyring: Keyring, size_bytes: int = 0
    ) -> None:
        self._keyring = keyring
        self._file = file
        self.path = path
        with storage_errors("read", path):
            self.size_bytes = size_bytes or file.size()
        fixed = self.read_raw(0, FIXED_BYTES)
        self._first_frame = FIXED_BYTES + head.body_bytes(fixed, path)
        self.head = head.decode(fixed, self.read_raw(FIXED_BYTES, self._first_frame - FIXED_BYTES), path)
        self.label: bytes = self.head.get(LABEL_FIELD, b"")
        self.tail_offset = max(self._first_frame, self.size_bytes - tail_bytes)
        self.tail = self.read_raw(self.tail_offset, tail_bytes)

    def read_raw(self, offset: int, length: int) -> bytes:
        """Return bytes of the file, to send them to another member; fewer only at the end."""
        with storage_errors("read", self.path):
            data: bytes = self._file.read_at(offset, length)
        return data

    def frames(self, digest: hashlib.blake2b) -> Iterator[tuple[int, bytes]]:
        """Yield the offset and the data of each frame, and add all bytes before the tail to a digest.

        :raises raftkv.errors.CorruptData: a frame is damaged.
        :raises raftkv.errors.KeyUnavailable: its key is missing or wrong.
        """
        for (offset, _), compressed, head in self._compressed_frames(digest):
            yield offset, decompress(compressed, head.raw_length, self.path, offset)

    @cached_property
    def _cipher(self) -> FileCipher:
        return self._keyring.cipher_of(self.label, self.path)

    def _unsealed(self, data: bytes, place: FramePlace) -> bytes:
        if (compressed := self._cipher.unseal(data, place.context)) is None:
            raise CorruptData(self.path, place.offset, "the file was changed after its encryption")
        return compressed

    def _compressed_frames(self, digest: hashlib.blake2b) -> Iterator[tuple[FramePlace, bytes, FrameHead]]:
        cipher = self._cipher
        for offset, head, data in self._stored_frames(digest.update):
            place = _place(offset, cipher, digest)
            yield place, self._unsealed(data, place), head

    def _stored_frames(self, passed: Callable[[bytes], None]) -> Iterator[tuple[int, FrameHead, bytes]]:
        """Yield each frame, after ``passed`` was called with all bytes before it."""
        passed(self.read_raw(0, self._first_frame))
        offset, read = self._first_frame, self._reading_ahead()
        while offset < self.tail_offset:
            fixed, head, data = self._frame_at(offset, read)
            yield offset, head, data
            passed(fixed)
            passed(data)
            offset += FRAME.size + len(data)
        if offset != self.tail_offset:
            raise CorruptData(self.path, self.tail_offset, "the last frame overlaps the end of the file")

    def _reading_ahead(self) -> Callable[[int, int], bytes]:
        """Return :meth:`read_raw` for rising offsets. It reads less often, since each read waits for the GIL."""
        start, data = 0, b""

        def read(offset: int, length: int) -> bytes:
            nonlocal start, data
            if offset + length > start + len(data):
                start, data = offset, self.read_raw(offset, max(length, _READ_AHEAD_BYTES))
            return data[offset - start : offset - start + length]

        return read

    def _frame_at(self, offset: int, read: Callable[[int, int], bytes]) -> tuple[bytes, FrameHead, bytes]:
        fixed = read(offset, FRAME.size)
        head = decode_frame_head(fixed, self.path, offset)
        data = read(offset + FRAME.size, head.length)
        if not frame_checks_out(head, data):
            raise CorruptData(self.path, offset, "a part of the file is damaged")
        return fixed, head, data

    def close(self) -> None:
        """Close the file; closing twice is allowed."""
        self._file.close()


class SnapshotReader(FramedFile):
    """An open snapshot file.

    :param file: closed by :meth:`close`.
    :param path: for errors.
    :param name: as in :class:`SnapshotInfo`.
    :ivar checked: a result of :meth:`verify_unchanged` from a moment ago. Chunks are then compared with its checksums
        instead of the digest, which is slow.
    :raises raftkv.errors.CorruptData: head or tail is damaged.
    """

    def __init__(self, file: IFile, *, path: str, name: str, keyring: Keyring = NO_KEYS, size_bytes: int = 0) -> None:
        super().__init__(file, path=path, head=HEAD, tail_bytes=TAIL.size, keyring=keyring, size_bytes=size_bytes)
        self.checked: CheckedFrames = ()
        self._expected = decode_tail(self.tail, path, self.tail_offset)
        self.info = describe(name, decode_head(self.head), self._expected, self.size_bytes, key_id_of(self.label))

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks in order.

        :raises raftkv.errors.CorruptData: a chunk is damaged, or the content does not match the tail.
        """
        return (chunk for _, chunk in self.placed_chunks())

    def placed_chunks(self) -> Iterator[tuple[FramePlace, bytes]]:
        """Yield the same with their places."""
        for place, compressed, head in self._frames_again() if self.checked else self._checked_frames():
            yield place, decompress(compressed, head.raw_length, self.path, place.offset)

    def _frames_again(self) -> Iterator[tuple[FramePlace, bytes, FrameHead]]:
        read = self._reading_ahead()
        for place, expected in self.checked:
            _, head, data = self._frame_at(place.offset, read)
            if head != expected:
                raise CorruptData(self.path, place.offset, "the file has changed since it was checked")
            yield place, self._unsealed(data, place), head

    def _checked_frames(self) -> Iterator[tuple[FramePlace, bytes, FrameHead]]:
        digest = new_digest()
        count, raw_bytes = 0, 0
        for place, compressed, head in self._compressed_frames(digest):
            count += 1
            raw_bytes += head.raw_length
            yield place, compressed, head
        if SnapshotTail(chunks=count, raw_bytes=raw_bytes, digest=digest.digest()) != self._expected:
            raise CorruptData(self.path, self.tail_offset, "the content does not match the end of the snapshot")

    def chunk_at(self, place: FramePlace) -> bytes:
        """Return one chunk.

        :raises raftkv.errors.CorruptData: it is damaged.
        """
        _, head, data = self._frame_at(place.offset, self.read_raw)
        return decompress(self._unsealed(data, place), head.raw_length, self.path, place.offset)

    def verify(self) -> None:
        """Read and check the whole file.

        :raises raftkv.errors.CorruptData: it is damaged.
        """
        for _chunk in self.chunks():
            pass

    def verify_unchanged(self) -> CheckedFrames:
        """Do the same faster, without decompressing, for a file that was verified when it got its name."""
        if (tail := self._expected).file_checksum and not self.label:
            checksum = FileChecksum()
            frames = [(FramePlace(offset, b""), head) for offset, head, _ in self._stored_frames(checksum.update)]
            checksum.update(tail.digest)
            found = (checksum.value, len(frames), sum(head.raw_length for _, head in frames))
            if found == (tail.file_checksum, tail.chunks, tail.raw_bytes):
                return frames
        return [(place, head) for place, _, head in self._checked_frames()]


def open_reader[Reader: FramedFile](
    reader: Callable[..., Reader], disk: IDisk, file: str, keyring: Keyring = NO_KEYS
) -> Reader:
    """Open a file with a class such as :class:`SnapshotReader`.

    :param file: its name with the folder.
    :raises raftkv.errors.StorageError: it cannot be read, or is not such a file.
    """
    path = f"{disk.root}/{file}"
    with storage_errors("open", path):
        opened = disk.open(file)
    try:
        return reader(opened, path=path, name=file.rpartition("/")[2], keyring=keyring)
    except StorageError:
        opened.close()
        raise


def read_label(disk: IDisk, name: str) -> bytes | None:
    """Return the label of a snapshot file, also of an incomplete one; ``None`` if its head is unreadable."""
    path = f"{disk.root}/{name}"
    with storage_errors("open", path):
        file = disk.open(name)
    try:
        return FramedFile(file, path=path, head=HEAD, tail_bytes=0, keyring=NO_KEYS).label
    except CorruptData:
        return None
    finally:
        file.close()


class SnapshotWriter:
    """An unfinished snapshot file.

    :param disk: the data directory.
    :param temporary: name until :meth:`commit`.
    :param name: final name, without the folder.
    :param head: metadata for the start of the file.
    :param install: renames the file.
    :param key_id: of the key in ``keyring`` to encrypt it with; by default, of the active one.
    :ivar is_whole: whether the file was written and read back, so that only the rename is missing. An earlier error
        concerns this file only; a later one concerns the folder.
    """

    def __init__(
        self,
        disk: IDisk,
        *,
        temporary: str,
        name: str,
        head: SnapshotHead,
        install: Install,
        keyring: Keyring = NO_KEYS,
        key_id: str | None = None,
    ) -> None:
        self._keyring = keyring
        self._cipher = keyring.new_cipher(key_id)
        self._disk = disk
        self._temporary = temporary
        self._name = name
        self._path = f"{disk.root}/{temporary}"
        self._install = install
        self._compressor = zstandard.ZstdCompressor(level=COMPRESSION_LEVEL)
        self._digest = new_digest()
        self._checksum = FileChecksum()
        self._offset = 0
        self._chunks = 0
        self._raw_bytes = 0
        self.is_whole = False
        self._failure: StorageError | None = None  # the first error; later chunks may already be queued
        with storage_errors("create", self._path):
            self._file = disk.open(temporary, create=True)
        try:
            with storage_errors("truncate", self._path):
                self._file.truncate(0)
            self._put(encode_head(head, self._cipher.label))
        except StorageError:
            self.abort()
            raise

    @property
    def size_bytes(self) -> int:
        """Size of the written data."""
        return self._offset

    @property
    def next_place(self) -> FramePlace:
        """The place of the next chunk."""
        return _place(self._offset, self._cipher, self._digest)

    def write(self, chunk: bytes) -> None:
        """Append a chunk.

        :raises raftkv.errors.StorageError: this chunk or an earlier one could not be written.
        """
        if len(chunk) > MAX_CHUNK_BYTES:
            raise InvariantViolation(f"a chunk of {len(chunk)} bytes is larger than the format allows")
        sealed = self._cipher.seal(self._compressor.compress(chunk), self.next_place.context)
        self._put(encode_frame(sealed, len(chunk)))
        self._chunks += 1
        self._raw_bytes += len(chunk)

    def commit(self) -> SnapshotInfo:
        """Finish and sync the file, read it back, and rename it.

        :raises raftkv.errors.StorageError: the file cannot be written, or its content differs.
        """
        self._checksum.update(digest := self._digest.digest())
        checksum = 0 if self._cipher.label else self._checksum.value
        tail = SnapshotTail(chunks=self._chunks, raw_bytes=self._raw_bytes, digest=digest, file_checksum=checksum)
        self._put(encode_tail(tail))
        with storage_errors("fdatasync", self._path):
            self._file.sync()
            self._file.forget_cached()
            self._file.close()
        info = verify_file(self._disk, self._temporary, self._name, self._keyring)
        self.is_whole = True
        return self._install(self._temporary, info)

    def abort(self) -> None:
        """Remove the file."""
        self._file.close()
        discard(self._disk, self._temporary)

    def _put(self, data: bytes) -> None:
        if self._failure is not None:
            # Without the failed chunk, the file would be valid, but its state incomplete.
            raise self._failure
        try:
            with storage_errors("write", self._path):
                self._file.write_at(self._offset, data)
        except StorageError as error:
            self._failure = error
            raise
        self._offset += len(data)
        self._digest.update(data)
        if not self._cipher.label:
            self._checksum.update(data)


class SnapshotReceiver:
    """A snapshot file that arrives from another member in pieces, possibly over several connections.

    :param disk: the data directory.
    :param partial: name until :meth:`install`.
    :param name: final name, without the folder.
    :param index: of the last entry in the snapshot, according to the sender; likewise the next three.
    :param term: of that entry.
    :param size_bytes: of the file.
    :param digest: of the file, in hex.
    :param cluster_id: of this node.
    :param install: renames the file.
    :param paused: called when the file is synced and closed.
    :ivar is_whole: as for :class:`SnapshotWriter`.
    :ivar is_open: whether the transfer is in progress.
    """

    def __init__(
        self,
        disk: IDisk,
        *,
        partial: str,
        name: str,
        index: int,
        term: int,
        size_bytes: int,
        digest: str,
        cluster_id: str,
        install: Install,
        paused: Callable[[], None],
        keyring: Keyring,
    ) -> None:
        self._paused = paused
        self._keyring = keyring
        self.is_open = True
        self._disk = disk
        self._partial = partial
        self._name = name
        self._path = f"{disk.root}/{partial}"
        self._size_bytes = size_bytes
        self._announced = (index, term, size_bytes, digest, cluster_id)
        self._install = install
        self.is_whole = False
        with storage_errors("open", self._path):
            self._file = disk.open(partial, create=True)
            self._offset = min(self._file.size(), size_bytes)

    @property
    def offset(self) -> int:
        """Offset of the next piece."""
        return self._offset

    @property
    def is_complete(self) -> bool:
        """Whether all bytes have arrived."""
        return self._offset == self._size_bytes

    def write(self, offset: int, data: bytes) -> None:
        """Write a piece.

        :param offset: in the file; it must be equal to :attr:`offset`.
        :raises ValueError: the offset is wrong, or the piece exceeds the announced size.
        :raises raftkv.errors.StorageError: the disk fails.
        """
        if offset != self._offset or offset + len(data) > self._size_bytes:
            raise ValueError(
                f"a piece of {len(data)} bytes at {offset} does not follow {self._offset} of {self._size_bytes}"
            )
        with storage_errors("write", self._path):
            self._file.write_at(offset, data)
        self._offset += len(data)

    def pause(self) -> None:
        """Sync and close the incomplete file, so that the transfer can continue later."""
        self.is_open = False
        with storage_errors("fdatasync", self._path):
            self._file.sync()
            self._file.forget_cached()
            self._file.close()
        self._paused()

    def install(self, check: Callable[[SnapshotReader], None] = lambda reader: None) -> SnapshotInfo:
        """Check the complete file, and rename it.

        :param check: may refuse an intact file with :exc:`raftkv.errors.Conflict`; it is then removed.
        :raises raftkv.errors.CorruptData: it differs from the announced one, and was removed.
        :raises raftkv.errors.KeyUnavailable: its key is missing or wrong; it is kept for the next attempt.
        """
        self.pause()
        try:
            info = verify_file(self._disk, self._partial, self._name, self._keyring, check)
            found = (info.meta.index, info.meta.term, info.size_bytes, info.digest, info.cluster_id)
            if found != self._announced:
                raise CorruptData(self._path, 0, "the received snapshot differs from the announced one")
        except CorruptData, Conflict:
            discard(self._disk, self._partial)
            raise
        self.is_whole = True
        return self._install(self._partial, info)

    def abort(self) -> None:
        """Remove the file."""
        self.is_open = False
        self._file.close()
        discard(self._disk, self._partial)


def verify_file(
    disk: IDisk,
    place: str,
    name: str,
    keyring: Keyring = NO_KEYS,
    check: Callable[[SnapshotReader], None] = lambda reader: None,
) -> SnapshotInfo:
    """Check a whole snapshot file, and return its metadata.

    :param place: name of the file in the data directory.
    :param name: the name for the metadata.
    :param check: called with the open file if it is intact.
    :raises raftkv.errors.CorruptData: it is damaged.
    """
    path = f"{disk.root}/{place}"
    with storage_errors("open", path):
        file = disk.open(place)
    try:
        reader = SnapshotReader(file, path=path, name=name, keyring=keyring)
        reader.verify()
        check(reader)
    finally:
        file.close()
    return reader.info


def discard(disk: IDisk, name: str) -> None:
    """Remove a file, if it exists. The folder is not synced: if a crash restores it, a start removes it."""
    with storage_errors("remove", f"{disk.root}/{name}"):
        if disk.exists(name):
            disk.remove(name)


def describe(name: str, head: SnapshotHead, tail: SnapshotTail, size_bytes: int, key_id: str) -> SnapshotInfo:
    """Return the metadata of a file."""
    return SnapshotInfo(
        name=name,
        cluster_id=head.cluster_id,
        meta=head.meta,
        revision=head.revision,
        size_bytes=size_bytes,
        chunks=tail.chunks,
        raw_bytes=tail.raw_bytes,
        digest=tail.digest.hex(),
        key_id=key_id,
        history_id=head.history_id,
    )
