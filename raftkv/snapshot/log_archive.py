"""The archive: files with committed log entries, in a folder for each cluster and node. Everything here blocks.

The operator owns the archive. Its root is never created here: if its file system is not mounted, an empty archive would
take its place. Files may be removed at any time. A new file is written under a temporary name, synced, read back and
renamed.

**Format.** Numbers are little endian, checksums CRC-32C.

* **Head**: see :class:`~raftkv.snapshot.snapshot_format.HeadFormat`; the body contains cluster id, node id, index of
  the first entry, term of the entry before it, history id, and incarnations.
* **Frames**: as in a snapshot; the data of each is a msgpack list of ``(index, term, kind, payload)``, compressed.
* **Tail**: mark, number of frames, index and term of the last entry, BLAKE2b digest of all bytes before the tail,
  checksum of the tail.

The file name contains the first and the last index and the digest, so a copy can be checked by itself.
"""

import re
import struct
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Final

import msgpack
import zstandard
from crc32c import crc32c

from raftkv.errors import CorruptData, InvariantViolation, KeyUnavailable, StorageError
from raftkv.interfaces import IDisk, IFile
from raftkv.persistence.file_access import TEMPORARY_SUFFIX, remove_temporary_files, storage_errors
from raftkv.persistence.file_cipher import NO_KEYS, Keyring
from raftkv.persistence.own_files import TEMPORARY_ARCHIVES, own_names
from raftkv.raft.messages import Entry, EntryKind
from raftkv.snapshot.history_marks import Marks, marks_of
from raftkv.snapshot.snapshot_directory import SUFFIX as SNAPSHOT_SUFFIX
from raftkv.snapshot.snapshot_file import FramedFile, SnapshotInfo, SnapshotReader, SnapshotWriter, discard, open_reader
from raftkv.snapshot.snapshot_format import (
    DIGEST_BYTES,
    HeadFormat,
    encode_frame,
    frame_context,
    new_digest,
)

_COMPRESSION_LEVEL: Final = 3  # archives are written once and kept for a long time
_COPY_BYTES: Final = 1024 * 1024
SUFFIX: Final = ".entries"
HEAD: Final = HeadFormat(magic=b"RKVARCH1", version=1, max_body_bytes=64 * 1024, what="a file of an archive")
TAIL: Final = struct.Struct(f"<4sIQQ{DIGEST_BYTES}sI")  # mark, frames, last index, last term, digest, checksum
TAIL_MARK: Final = b"AEND"
_ENTRY_FIELDS: Final = 4  # index, term, kind, payload
_NAME: Final = re.compile(r"(\d{20})-(\d{20})-([0-9a-f]{32})\.entries", re.ASCII)
is_archive_name: Final = _NAME.fullmatch  #: quicker than :func:`parse_name`
_KINDS: Final = {int(kind): kind for kind in EntryKind}


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveHead:
    """The metadata at the start of a file.

    :ivar cluster_id: hex.
    :ivar node_id: the node that wrote the file; committed entries are equal on all nodes.
    :ivar first_index: of the first entry.
    :ivar previous_term: term of the entry before it; 0 if there is none.
    :ivar history_id: empty if the node did not know it. Releases before 0.8.0 write none, and ignore it.
    :ivar incarnations: of the members that the node knew, separated by spaces, since a head cannot contain a list.
    """

    cluster_id: str
    node_id: str
    first_index: int
    previous_term: int
    history_id: str = ""
    incarnations: str = ""

    @property
    def marks(self) -> Marks:
        """What identifies the history."""
        return marks_of(self.history_id, self.incarnations.split())


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveTail:
    """The metadata at the end of a file.

    :ivar frames: number of frames.
    :ivar last_index: of the last entry, whose term is ``last_term``.
    :ivar digest: BLAKE2b of everything before the tail.
    """

    frames: int
    last_index: int
    last_term: int
    digest: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveInfo:
    """The metadata of a file.

    :ivar name: of the file, without its folder.
    :ivar size_bytes: of the file.
    """

    name: str
    head: ArchiveHead
    tail: ArchiveTail
    size_bytes: int

    @property
    def first_index(self) -> int:
        return self.head.first_index

    @property
    def last_index(self) -> int:
        return self.tail.last_index


def cluster_folder(cluster_id: str, origin_id: str) -> str:
    """Return the name of the folder with the archives of a cluster's nodes.

    :param origin_id: the history id in the state of a restored cluster, since two restores can have one cluster id.
    """
    return f"{cluster_id}-{origin_id}" if origin_id else cluster_id


class ArchiveFolder:
    """The files of one node. The path contains cluster and node, so several nodes can share an archive.

    :param disk: the archive.
    :param origin_id: see :func:`cluster_folder`.
    :ivar path: of the folder.
    """

    def __init__(
        self, disk: IDisk, *, cluster_id: str, node_id: str, origin_id: str = "", keyring: Keyring = NO_KEYS
    ) -> None:
        self.disk = disk
        self.keyring = keyring
        self._cluster_id = cluster_id
        self._node_id = node_id
        self.path = f"{cluster_folder(cluster_id, origin_id)}/{node_id}"

    def last(self) -> ArchiveInfo | None:
        """Return the valid file with the highest last index; create the folder if it is missing.

        Only head and tail are checked.

        :raises raftkv.errors.StorageError: the archive does not exist, or cannot be used.
        """
        self._prepare()
        with storage_errors("read", self._folder):
            remove_temporary_files(self.disk, self.path, TEMPORARY_ARCHIVES)
            names = own_names(self.disk, self.path, _NAME)
        for name in sorted(names, key=lambda name: (parse_name(name) or (0, 0, ""))[1], reverse=True):
            try:
                reader = self.open(name)
            except CorruptData:
                continue  # a restore reports the damage; entries that are still in the log are archived again
            reader.close()
            return reader.info
        return None

    def open(self, name: str) -> ArchiveReader:
        """Open a file.

        :raises raftkv.errors.CorruptData: its head or tail is damaged.
        """
        return open_reader(ArchiveReader, self.disk, f"{self.path}/{name}", self.keyring)

    def begin(
        self, *, first_index: int, previous_term: int, history_id: str = "", incarnations: Sequence[str] = ()
    ) -> ArchiveWriter:
        """Create a file.

        :raises raftkv.errors.StorageError: it cannot be created.
        """
        self._prepare()
        head = ArchiveHead(
            cluster_id=self._cluster_id,
            node_id=self._node_id,
            first_index=first_index,
            previous_term=previous_term,
            history_id=history_id,
            incarnations=" ".join(incarnations),
        )
        return ArchiveWriter(self, head)

    def copy_base(self, reader: SnapshotReader) -> SnapshotInfo:
        """Copy a snapshot into the folder, as the base for replaying the entries after it.

        :param reader: of a verified snapshot.
        :raises raftkv.errors.StorageError: it cannot be written or read back.
        """
        self._prepare()
        info = reader.info
        name = info.name.removesuffix(SNAPSHOT_SUFFIX) + SNAPSHOT_SUFFIX
        temporary = f"{self.path}/{name}{TEMPORARY_SUFFIX}"
        if info.key_id != self.keyring.keys.active:
            return self._rewrite_base(reader, temporary)
        path = f"{self.disk.root}/{temporary}"
        with storage_errors("create", path):
            file = self.disk.open(temporary, create=True)
        try:
            with storage_errors("write", path):
                file.truncate(0)
                for offset in range(0, info.size_bytes, _COPY_BYTES):
                    file.write_at(offset, reader.read_raw(offset, _COPY_BYTES))
                file.sync()
                file.forget_cached()
            copy = SnapshotReader(file, path=path, name=name, keyring=self.keyring)
            copy.verify()
            if copy.info.digest != info.digest:
                raise CorruptData(path, 0, "the copy differs from the snapshot")
        finally:
            file.close()
        self.install(temporary, name)
        return info

    def _rewrite_base(self, reader: SnapshotReader, temporary: str) -> SnapshotInfo:
        """Copy a snapshot with the active key instead of its own."""

        def install(temporary: str, info: SnapshotInfo) -> SnapshotInfo:
            self.install(temporary, info.name)
            return info

        name, head = reader.info.name, reader.info.head
        writer = SnapshotWriter(
            self.disk, temporary=temporary, name=name, head=head, install=install, keyring=self.keyring
        )
        try:
            for chunk in reader.chunks():
                writer.write(chunk)
            return writer.commit()
        except StorageError, KeyUnavailable:
            writer.abort()
            raise

    def install(self, temporary: str, name: str) -> None:
        """Rename a synced file to its final name."""
        with storage_errors("rename", f"{self.disk.root}/{temporary}"):
            self.disk.rename(temporary, f"{self.path}/{name}")
        with storage_errors("fsync", self._folder):
            self.disk.sync_folder(self.path)

    @property
    def _folder(self) -> str:
        return f"{self.disk.root}/{self.path}"

    def _prepare(self) -> None:
        if not self.disk.exists(""):
            raise StorageError("open", self.disk.root, "no such directory; create it, or mount its file system")
        if self.disk.exists(self.path):
            return
        with storage_errors("create", self._folder):
            self.disk.make_folder(self.path)
            self.disk.sync_folder(self.path.partition("/")[0])
            self.disk.sync_folder("")


class ArchiveWriter:
    """An unfinished file; :meth:`ArchiveFolder.begin` creates it.

    :ivar raw_bytes: size of the entries before compression.
    """

    def __init__(self, folder: ArchiveFolder, head: ArchiveHead) -> None:
        self.raw_bytes = 0
        self._folder = folder
        self._head = head
        self._cipher = folder.keyring.new_cipher()
        self._temporary = f"{folder.path}/{head.first_index:020d}{TEMPORARY_SUFFIX}"
        self._path = f"{folder.disk.root}/{self._temporary}"
        self._compressor = zstandard.ZstdCompressor(level=_COMPRESSION_LEVEL)
        self._digest = new_digest()
        self._offset = 0
        self._frames = 0
        self._last_index, self._last_term = head.first_index - 1, head.previous_term
        with storage_errors("create", self._path):
            self._file = folder.disk.open(self._temporary, create=True)
        try:
            with storage_errors("truncate", self._path):
                self._file.truncate(0)
            self._put(HEAD.encode(asdict(head), self._cipher.label))
        except StorageError:
            self._file.close()
            raise

    @property
    def last_index(self) -> int:
        """Index of the last written entry."""
        return self._last_index

    def write(self, entries: Sequence[Entry]) -> None:
        """Append entries.

        :raises raftkv.errors.StorageError: the file cannot be written, and must be discarded.
        """
        for entry in entries:
            if entry.index != self._last_index + 1 or entry.term < self._last_term:
                raise InvariantViolation(
                    f"entry {entry.index} of term {entry.term} cannot follow entry {self._last_index} of term "
                    f"{self._last_term} in the archive"
                )
            self._last_index, self._last_term = entry.index, entry.term
        data = encode_entries(entries)
        sealed = self._cipher.seal(self._compressor.compress(data), frame_context(self._digest))
        self._put(encode_frame(sealed, len(data)))
        self._frames += 1
        self.raw_bytes += len(data)

    def commit(self) -> ArchiveInfo:
        """Finish and sync the file, read it back, and rename it.

        :raises raftkv.errors.StorageError: the file cannot be written, or its content differs.
        """
        tail = ArchiveTail(
            frames=self._frames,
            last_index=self._last_index,
            last_term=self._last_term,
            digest=self._digest.digest(),
        )
        self._put(encode_tail(tail))
        with storage_errors("fdatasync", self._path):
            self._file.sync()
            self._file.forget_cached()
        name = archive_name(self._head.first_index, tail.last_index, tail.digest)
        reader = ArchiveReader(self._file, path=self._path, name=name, keyring=self._folder.keyring)
        for _ in reader.entries():
            pass
        reader.close()
        self._folder.install(self._temporary, name)
        return reader.info

    def abort(self) -> None:
        """Remove the file."""
        self._file.close()
        discard(self._folder.disk, self._temporary)

    def _put(self, data: bytes) -> None:
        with storage_errors("write", self._path):
            self._file.write_at(self._offset, data)
        self._offset += len(data)
        self._digest.update(data)


class ArchiveReader(FramedFile):
    """An open file of an archive.

    :param file: closed by :meth:`close`.
    :param path: for errors.
    :param name: of the file; it must match the content.
    :raises raftkv.errors.CorruptData: head or tail is damaged, or the name does not match.
    """

    def __init__(self, file: IFile, *, path: str, name: str, keyring: Keyring = NO_KEYS) -> None:
        super().__init__(file, path=path, head=HEAD, tail_bytes=TAIL.size, keyring=keyring)
        head = ArchiveHead(
            **{each.name: self.head[each.name] for each in fields(ArchiveHead) if each.name in self.head}
        )
        tail = decode_tail(self.tail, path, self.tail_offset)
        if archive_name(head.first_index, tail.last_index, tail.digest) != name:
            raise CorruptData(path, 0, "the content does not match the file name")
        self.info = ArchiveInfo(name=name, head=head, tail=tail, size_bytes=self.size_bytes)

    def entries(self) -> Iterator[tuple[int, Entry]]:
        """Yield the entries, each with the offset of its frame.

        :raises raftkv.errors.CorruptData: the file is damaged.
        """
        digest = new_digest()
        frames, index, term = 0, self.info.head.first_index - 1, self.info.head.previous_term
        for offset, data in self.frames(digest):
            for entry in decode_entries(data, self.path, offset):
                if entry.index != index + 1:
                    raise CorruptData(self.path, offset, f"entry {entry.index} comes after entry {index}")
                if entry.term < term:
                    reason = f"entry {entry.index} has term {entry.term}, the previous one {term}"
                    raise CorruptData(self.path, offset, reason)
                index, term = entry.index, entry.term
                yield offset, entry
            frames += 1
        if ArchiveTail(frames=frames, last_index=index, last_term=term, digest=digest.digest()) != self.info.tail:
            raise CorruptData(self.path, self.tail_offset, "the content does not match the end of the file")


def archive_name(first_index: int, last_index: int, digest: bytes) -> str:
    """Return the name of a file; names sort by the first index."""
    return f"{first_index:020d}-{last_index:020d}-{digest.hex()}{SUFFIX}"


def parse_name(name: str) -> tuple[int, int, str] | None:
    """Return first index, last index and digest from a file name; ``None`` if it is not the name of an archive file."""
    match = _NAME.fullmatch(name)
    return None if match is None else (int(match[1]), int(match[2]), match[3])


def names_from(index: int, names: Sequence[str]) -> list[str]:
    """Return the names of archive files that end at an index or later; if there are none, those that end last."""
    lasts = [name[21:41] for name in names]  # as text, which is quicker: there may be a million
    bound = min(f"{index:020d}", max(lasts, default=""))
    return [name for name, last in zip(names, lasts, strict=True) if last >= bound]


def encode_tail(tail: ArchiveTail) -> bytes:
    fields = (TAIL_MARK, tail.frames, tail.last_index, tail.last_term, tail.digest)
    return TAIL.pack(*fields, crc32c(TAIL.pack(*fields, 0)))


def decode_tail(data: bytes, path: str, offset: int) -> ArchiveTail:
    """Return the metadata from the last bytes of a file.

    :raises raftkv.errors.CorruptData: they are damaged.
    """
    if len(data) != TAIL.size or data[:4] != TAIL_MARK:
        raise CorruptData(path, offset, "the end of the file is missing")
    _mark, frames, last_index, last_term, digest, checksum = TAIL.unpack(data)
    if crc32c(data[:-4] + bytes(4)) != checksum:
        raise CorruptData(path, offset, "the end of the file is damaged")
    return ArchiveTail(frames=frames, last_index=last_index, last_term=last_term, digest=digest)


def encode_entries(entries: Sequence[Entry]) -> bytes:
    """Return the data of a frame, before compression."""
    packed: bytes = msgpack.packb([(entry.index, entry.term, int(entry.kind), entry.payload) for entry in entries])
    return packed


def decode_entries(data: bytes, path: str, offset: int) -> list[Entry]:
    """Return the entries of a frame.

    :raises raftkv.errors.CorruptData: the data is malformed.
    """
    # msgpack allocates memory for the claimed length of each array: nested ones could need a thousand times the size of
    # the data.
    unpacker = msgpack.Unpacker(
        max_buffer_size=len(data), max_bin_len=len(data), max_array_len=_ENTRY_FIELDS, max_map_len=0, max_ext_len=0
    )
    try:
        unpacker.feed(data)
        fields = (unpacker.unpack() for _ in range(unpacker.read_array_header()))
        return [
            Entry(index=index, term=term, kind=_KINDS[kind], payload=payload) for index, term, kind, payload in fields
        ]
    except Exception as error:  # msgpack and the comprehension raise many classes
        raise CorruptData(path, offset, f"malformed entries: {error!r}") from error
