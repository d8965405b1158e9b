"""The binary format of snapshot files. Pure functions, no files.

A file consists of a head, frames and a tail. Numbers are little endian, checksums CRC-32C.

* **Head**: see :class:`HeadFormat`; the body contains cluster id, index, term, committed configuration with the index
  of its entry, revision, history id, and whether the state has no users.
* **Frames**: mark, length of the data, length before compression, checksum of these fields and the data. The data is
  one chunk of the state machine, compressed with zstandard independently of the others.
* **Tail**: mark, :class:`FileChecksum`, number of chunks, size before compression, BLAKE2b digest of all bytes before
  the tail, checksum of the tail. The digest identifies the content, and is equal for all copies.

In an encrypted file, the head has the next format version and the label of the key, and the data of each frame is
encrypted after its compression. Checksums and digest cover the encrypted bytes.
"""

import hashlib
import struct
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgpack
import zstandard
from crc32c import crc32c

from raftkv.errors import CorruptData
from raftkv.persistence.file_cipher import LABEL_BYTES
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.history_marks import Marks, marks_of

MAX_CHUNK_BYTES: Final = 64 * 1024 * 1024  # maximum size of a chunk, before and after compression
DIGEST_BYTES: Final = 16
FRAME: Final = struct.Struct("<4sIII")  # mark, length, length before compression, checksum
TAIL: Final = struct.Struct(f"<4sIQQ{DIGEST_BYTES}sI")  # mark, file checksum, chunks, raw bytes, digest, checksum
FRAME_MARK: Final = b"CHNK"
TAIL_MARK: Final = b"TAIL"
_FIXED: Final = struct.Struct("<8sIII")  # magic, version, length of the body, checksum of the body
FIXED_BYTES: Final = _FIXED.size
LABEL_FIELD: Final = "key"  #: of the body, in encrypted files
_MAX_FIELDS: Final = 64  # maximum number of fields of a body


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadFormat:
    """The head of a snapshot or archive file.

    It consists of magic, format version, length and checksum of a body (20 bytes), and the body, a msgpack map.

    :ivar magic: eight bytes.
    :ivar version: of unencrypted files; encrypted ones have the next one.
    :ivar max_body_bytes: maximum size of the body.
    :ivar what: name of the kind of file for messages, such as ``"a snapshot file"``.
    """

    magic: bytes
    version: int
    max_body_bytes: int
    what: str

    def encode(self, document: Mapping[str, Any], label: bytes = b"") -> bytes:
        """Return a head with this body, and the label of the file's key."""
        body: bytes = msgpack.packb({**document, LABEL_FIELD: label} if label else document)
        return _FIXED.pack(self.magic, self.version + bool(label), len(body), crc32c(body)) + body

    def body_bytes(self, fixed: bytes, path: str) -> int:
        """Return the length of the body.

        :param fixed: the first 20 bytes.
        :raises raftkv.errors.CorruptData: it is another kind of file, or an unsupported version.
        """
        if len(fixed) < FIXED_BYTES or not fixed.startswith(self.magic):
            raise CorruptData(path, 0, f"this is not {self.what}")
        _, version, length, _ = _FIXED.unpack(fixed)
        if version not in (self.version, self.version + 1):
            raise CorruptData(path, 0, f"{self.what} of format version {version}, which this program cannot read")
        if length > self.max_body_bytes:
            raise CorruptData(path, 0, f"the head of {self.what} claims {length} bytes")
        return int(length)

    def decode(self, fixed: bytes, body: bytes, path: str) -> dict[str, Any]:
        """Return the body.

        :raises raftkv.errors.CorruptData: it is damaged.
        """
        if crc32c(body) != _FIXED.unpack(fixed)[3]:
            raise CorruptData(path, FIXED_BYTES, f"the head of {self.what} is damaged")
        try:
            document: dict[str, Any] = msgpack.unpackb(body, max_array_len=0, max_map_len=_MAX_FIELDS, max_ext_len=0)
        except Exception as error:  # msgpack raises several classes without a common base
            raise CorruptData(path, FIXED_BYTES, f"the head of {self.what} is malformed: {error!r}") from error
        label = document.get(LABEL_FIELD, b"") if isinstance(document, dict) else None
        if not isinstance(label, bytes) or len(label) != (
            0 if _FIXED.unpack(fixed)[1] == self.version else LABEL_BYTES
        ):
            raise CorruptData(path, 0, f"the head of {self.what} does not match its format version")
        return document


HEAD: Final = HeadFormat(magic=b"RKVSNAP1", version=1, max_body_bytes=16 * 1024 * 1024, what="a snapshot file")


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotHead:
    """The metadata at the start of a snapshot file.

    :ivar cluster_id: hex; snapshots of other clusters are never restored.
    :ivar meta: index, term and configuration.
    :ivar revision: of the store.
    :ivar history_id: empty if the node did not know it. Releases before 0.8.0 write none.
    :ivar is_without_users: whether the cluster is known to be open and to have no users, so that a node may show its
        status before it has loaded the state. Releases up to 0.10.0 do not write it.
    """

    cluster_id: str
    meta: SnapshotMeta
    revision: int
    history_id: str = ""
    is_without_users: bool = False

    @property
    def marks(self) -> Marks:
        """What identifies the history."""
        return marks_of(self.history_id, (member.incarnation for member in self.meta.configuration.members.values()))


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotTail:
    """The metadata at the end of a snapshot file.

    :ivar chunks: number of chunks.
    :ivar raw_bytes: size of all chunks before compression.
    :ivar digest: BLAKE2b of everything before the tail.
    :ivar file_checksum: 0 if the file has none. Release 0.3.0 and earlier ones write 0.
    """

    chunks: int
    raw_bytes: int
    digest: bytes
    file_checksum: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameHead:
    """The start of a frame: ``length`` bytes of compressed data follow, ``raw_length`` before compression."""

    length: int
    raw_length: int
    checksum: int


class FileChecksum:
    """CRC-32 of the bytes before the tail and of the digest, which a start checks in a fifth of the digest's time.

    Its polynomial is not that of the frames' CRC-32C, so damage to a frame has to pass 64 bits of checks. An encrypted
    file has none, since its frames cannot be read without the digest.
    """

    value = 0

    def update(self, data: bytes) -> None:
        """Add the next bytes."""
        self.value = zlib.crc32(data, self.value)


def new_digest() -> hashlib.blake2b:
    """Return a new digest for the bytes before the tail."""
    return hashlib.blake2b(digest_size=DIGEST_BYTES)


def encode_head(head: SnapshotHead, label: bytes = b"") -> bytes:
    return HEAD.encode(
        {
            "cluster_id": head.cluster_id,
            "index": head.meta.index,
            "term": head.meta.term,
            "configuration": head.meta.configuration.encode(),
            "configuration_index": head.meta.configuration_index,
            "revision": head.revision,
            **({"history_id": head.history_id} if head.history_id else {}),
            **({"is_without_users": True} if head.is_without_users else {}),
        },
        label,
    )


def decode_head(value: Mapping[str, Any]) -> SnapshotHead:
    """Return the metadata from the body of a head."""
    return SnapshotHead(
        cluster_id=value["cluster_id"],
        meta=SnapshotMeta(
            index=value["index"],
            term=value["term"],
            configuration=Configuration.decode(value["configuration"]),
            configuration_index=value["configuration_index"],
        ),
        revision=value["revision"],
        history_id=value.get("history_id", ""),
        is_without_users=value.get("is_without_users", False),
    )


def frame_context(digest: hashlib.blake2b) -> bytes:
    """Return what an encrypted frame is bound to: the digest of the head and all earlier frames."""
    return digest.digest()


def encode_frame(data: bytes, raw_length: int) -> bytes:
    """Return a frame with compressed data."""
    fixed = FRAME.pack(FRAME_MARK, len(data), raw_length, 0)
    checksum = crc32c(data, crc32c(fixed))
    return FRAME.pack(FRAME_MARK, len(data), raw_length, checksum) + data


def decode_frame_head(fixed: bytes, path: str, offset: int) -> FrameHead:
    """Return the start of a frame.

    :raises raftkv.errors.CorruptData: it is malformed.
    """
    if len(fixed) < FRAME.size or fixed[:4] != FRAME_MARK:
        raise CorruptData(path, offset, "the start of a chunk is malformed")
    _mark, length, raw_length, checksum = FRAME.unpack(fixed)
    if length > MAX_CHUNK_BYTES or raw_length > MAX_CHUNK_BYTES:
        raise CorruptData(path, offset, f"a chunk claims {length} bytes, {raw_length} before compression")
    return FrameHead(length=length, raw_length=raw_length, checksum=checksum)


def frame_checks_out(frame: FrameHead, data: bytes) -> bool:
    """Return whether the data of a frame is complete and its checksum is right."""
    fixed = FRAME.pack(FRAME_MARK, frame.length, frame.raw_length, 0)
    return len(data) == frame.length and crc32c(data, crc32c(fixed)) == frame.checksum


def decompress(data: bytes, raw_length: int, path: str, offset: int) -> bytes:
    """Return the data of a frame before compression.

    :param raw_length: from the frame's head.
    :raises raftkv.errors.CorruptData: the data is malformed, or has another length.
    """
    try:
        # Checked first, because the decompressor allocates the size that the data claims.
        if zstandard.frame_content_size(data) != raw_length:
            raise CorruptData(path, offset, "a chunk has another length than it claims")
        return zstandard.ZstdDecompressor().decompress(data)
    except zstandard.ZstdError as error:
        raise CorruptData(path, offset, f"a chunk cannot be decompressed: {error}") from error


def encode_tail(tail: SnapshotTail) -> bytes:
    fields = (TAIL_MARK, tail.file_checksum, tail.chunks, tail.raw_bytes, tail.digest)
    return TAIL.pack(*fields, crc32c(TAIL.pack(*fields, 0)))


def decode_tail(data: bytes, path: str, offset: int) -> SnapshotTail:
    """Return the metadata from the last bytes of a file.

    :raises raftkv.errors.CorruptData: they are damaged.
    """
    if len(data) != TAIL.size or data[:4] != TAIL_MARK:
        raise CorruptData(path, offset, "the end of the snapshot is missing")
    _mark, file_checksum, chunks, raw_bytes, digest, checksum = TAIL.unpack(data)
    if crc32c(data[:-4] + bytes(4)) != checksum:
        raise CorruptData(path, offset, "the end of the snapshot is damaged")
    return SnapshotTail(chunks=chunks, raw_bytes=raw_bytes, digest=digest, file_checksum=file_checksum)
