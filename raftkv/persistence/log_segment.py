"""The binary format of log segments, and the rule that distinguishes interrupted writes from damage. Pure functions.

A segment consists of a header in its own sector, records (:mod:`raftkv.persistence.log_record`), and the zeros that it
was allocated with. The header contains what a reader needs to know about earlier records, so that earlier segments can
be removed.

**The rule** (B41). Reading stops at the first record that is invalid or does not follow its predecessor.

* If only zeros follow, the log ends there.
* If a record of a later batch or another segment follows, the record had been synced, so it is damaged.
* Otherwise it belongs to the last batch. It is an interrupted write if a crash can explain its state
  (:func:`~raftkv.persistence.log_record.is_torn`), else it is damaged.

An interrupted batch was never reported as durable. All of it is removed and overwritten with zeros.
"""

import hashlib
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple, NoReturn

from crc32c import crc32c

from raftkv.errors import ConfigurationError, DamagedLog
from raftkv.persistence.file_cipher import LABEL_BYTES, SALT_BYTES
from raftkv.persistence.log_record import (
    ALIGNMENT,
    MAGIC,
    SECTOR_BYTES,
    LogRecord,
    decode_header,
    is_torn,
    payload_checks_out,
)

SEGMENT_MAGIC: Final = b"RKVSEGM1"
FORMAT_VERSION: Final = 2
ENCRYPTED_VERSION: Final = 3  #: the same, with the label of a key after the fields of the header
HEADER_BYTES: Final = SECTOR_BYTES  # the first record must not share a sector with the header

_HEADER: Final = struct.Struct("<8sIIQQQQQQI16s")
_HEADER_1: Final = struct.Struct("<8sIIQQQQQI16sI")
_CHECKSUM: Final = struct.Struct("<I")  # the last bytes of the sector in all versions
_CHECKED_BYTES: Final = SECTOR_BYTES - _CHECKSUM.size
_BEGINS: Final = 1
_ZEROS: Final = bytes(64 * 1024)


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentHeader:
    """The state of the log at the start of a segment.

    :ivar sequence: number of the segment, from 1 without gaps.
    :ivar capacity: size of the file in bytes.
    :ivar first_index: index of the next entry.
    :ivar previous_term: term of the entry before it; 0 if there is none.
    :ivar next_batch: number of the segment's first batch.
    :ivar previous: header checksum of the previous record; 0 in the first segment.
    :ivar identity: digest of the log's owner (:func:`log_identity`).
    :ivar begins: whether the log begins here, and earlier segments are void, because a repair has rewritten the log.
    :ivar lost_term: entries of terms up to this one may have been lost after the node acknowledged them, unless the log
        has an entry of a later term; 0 for none.
    :ivar label: of its key, see :mod:`~raftkv.persistence.file_cipher`; empty if it is not encrypted.
    """

    sequence: int
    capacity: int
    first_index: int
    previous_term: int
    next_batch: int
    previous: int
    identity: bytes
    begins: bool = False
    lost_term: int = 0
    label: bytes = b""

    @property
    def salt(self) -> int:
        """The start value of this log's header checksums."""
        return log_salt(self.identity)


def log_identity(cluster_id: str, incarnation: str) -> bytes:
    """Return the digest that identifies the data directory of a log."""
    return hashlib.blake2b(f"{cluster_id}/{incarnation}".encode(), digest_size=16).digest()


def log_salt(identity: bytes) -> int:
    """Return the start value of a log's header checksums."""
    return crc32c(identity)


def key_salt(identity: bytes, sequence: int) -> bytes:
    """Return the salt for the key of a segment. It is derived, so that the records survive the loss of the header."""
    return hashlib.blake2b(b"%b%d" % (identity, sequence), digest_size=SALT_BYTES).digest()


def segment_name(sequence: int) -> str:
    """Return the file name of a segment; names sort by sequence."""
    return f"{sequence:016d}.segment"


def encode_segment_header(header: SegmentHeader) -> bytes:
    """Return the first sector of a segment."""
    fields = _HEADER.pack(
        SEGMENT_MAGIC,
        ENCRYPTED_VERSION if header.label else FORMAT_VERSION,
        _BEGINS if header.begins else 0,
        header.sequence,
        header.capacity,
        header.first_index,
        header.previous_term,
        header.next_batch,
        header.lost_term,
        header.previous,
        header.identity,
    )
    fields = (fields + header.label).ljust(_CHECKED_BYTES, b"\0")
    return fields + _CHECKSUM.pack(crc32c(fields))


def decode_segment_header(data: bytes, path: str) -> SegmentHeader:
    """Return the header at the start of a segment.

    :param path: of the file, for the error.
    :raises raftkv.errors.DamagedLog: the header is damaged. A crash cannot cause this, because a file is renamed only
        after its header was synced.
    :raises raftkv.errors.ConfigurationError: another version of the program wrote it.
    """
    if len(data) < HEADER_BYTES:
        raise DamagedLog(path, len(data), "the file ends within the header of the segment")
    sector = data[:SECTOR_BYTES]
    if _is_version_1(sector):
        _refuse_version(path, 1)
    magic, version, flags, sequence, capacity, first_index, previous_term, next_batch, lost_term, previous, identity = (
        _HEADER.unpack_from(sector)
    )
    if magic != SEGMENT_MAGIC or crc32c(sector[:_CHECKED_BYTES]) != (_CHECKSUM.unpack_from(sector, _CHECKED_BYTES)[0]):
        raise DamagedLog(path, 0, "the header of the segment is damaged")
    if version not in (FORMAT_VERSION, ENCRYPTED_VERSION):
        _refuse_version(path, version)
    return SegmentHeader(
        sequence=sequence,
        capacity=capacity,
        first_index=first_index,
        previous_term=previous_term,
        next_batch=next_batch,
        previous=previous,
        identity=identity,
        begins=bool(flags & _BEGINS),
        lost_term=lost_term,
        label=sector[_HEADER.size : _HEADER.size + LABEL_BYTES] if version == ENCRYPTED_VERSION else b"",
    )


def mended_segment_header(data: bytes) -> SegmentHeader | None:
    """Return the header that differs from the data by one flipped bit, or ``None``.

    As for ``mended_header``: valid sectors differ in at least six bits. Slow; for damaged logs only.
    """
    sector = bytearray(data[:SECTOR_BYTES])
    if len(sector) < SECTOR_BYTES:
        return None
    for bit in range(8 * SECTOR_BYTES):
        sector[bit // 8] ^= 1 << bit % 8
        checksum: int = _CHECKSUM.unpack_from(sector, _CHECKED_BYTES)[0]
        if crc32c(bytes(sector[:_CHECKED_BYTES])) == checksum:
            try:
                return decode_segment_header(bytes(sector), "")
            except DamagedLog, ConfigurationError:
                return None
        sector[bit // 8] ^= 1 << bit % 8
    return None


def begins_log(sector: bytes, name: str, identity: bytes) -> bool:
    """Return whether the log with this identity begins with this file, so that earlier segments can be deleted.

    A copy under another name, or a segment of another log, proves nothing.
    """
    try:
        header = decode_segment_header(sector, "")
    except DamagedLog:
        return False  # reported later, when the segment is read
    return header.begins and header.identity == identity and segment_name(header.sequence) == name


def _is_version_1(sector: bytes) -> bool:
    """Return whether a header has format version 1, whose checksum is at another offset."""
    magic, version, *_, checksum = _HEADER_1.unpack_from(sector)
    fields = sector[: _HEADER_1.size - _CHECKSUM.size] + bytes(_CHECKSUM.size)
    return magic == SEGMENT_MAGIC and version == 1 and bool(crc32c(fields) == checksum)


def _refuse_version(path: str, version: int) -> NoReturn:
    age = "an older" if version < FORMAT_VERSION else "a newer"
    raise ConfigurationError(
        f"{path} has format version {version}, which {age} raftkv wrote; "
        f"this one reads versions {FORMAT_VERSION} and {ENCRYPTED_VERSION}; "
        "start the version that wrote it, or give this node an empty data directory"
    )


class SegmentEnd(NamedTuple):
    """The end of the last complete batch in a segment. A tuple for speed: each sync creates one.

    :ivar offset: of the next record.
    :ivar batch_start: offset of the last complete batch; equal to ``offset`` if there is none.
    :ivar next_batch: number of the next batch.
    :ivar previous: header checksum of the last record.
    :ivar torn_bytes: length of an interrupted batch after ``offset``, which has to be overwritten with zeros; 0 for
        none.
    """

    offset: int
    batch_start: int
    next_batch: int
    previous: int
    torn_bytes: int


def read_segment(
    data: bytes,
    *,
    path: str,
    header: SegmentHeader,
    is_newest: bool,
    visit: Callable[[LogRecord, bytes], None],
    size_bytes: int = 0,
) -> SegmentEnd:
    """Read the records of a segment, and apply the rule of this module to its end.

    :param data: the file. Zeros at its end may be left out if ``size_bytes`` is its size.
    :param path: for the error.
    :param is_newest: whether it is the last segment, which can end with an interrupted batch.
    :param visit: called with each record of a complete batch, in order, and its payload.
    :raises raftkv.errors.DamagedLog: the segment is damaged.
    """
    salt = header.salt
    offset, previous, batch = HEADER_BYTES, header.previous, header.next_batch
    end = SegmentEnd(offset=offset, batch_start=offset, next_batch=batch, previous=previous, torn_bytes=0)
    gathered: list[tuple[LogRecord, bytes]] = []  # records of an incomplete batch
    while True:
        record = decode_header(data, offset, salt)
        if (
            record is None
            or record.batch != batch
            or record.previous != previous
            or not payload_checks_out(data, record, payload := data[record.payload_start : record.payload_end])
        ):
            if len(data) >= size_bytes or used_bytes(data, end.offset) == end.offset:
                break
            data = data.ljust(size_bytes, b"\0")  # the record may extend into the zeros that were left out
            continue
        gathered.append((record, payload))
        offset, previous = record.end, record.checksum
        if record.ends_batch:
            for each in gathered:
                visit(*each)
            gathered.clear()
            batch += 1
            end = SegmentEnd(offset=offset, batch_start=end.offset, next_batch=batch, previous=previous, torn_bytes=0)
    used = used_bytes(data, end.offset)
    if used == end.offset:
        return end  # only zeros follow: the log ends here
    if not is_newest:
        raise DamagedLog(path, offset, "a record is damaged, and a later segment follows")
    _refuse_damage(data, offset=offset, batch=batch, previous=previous, path=path, salt=salt)
    return end._replace(torn_bytes=used - end.offset)


def without_last_zeros(read_at: Callable[[int, int], bytes], size_bytes: int) -> bytes:
    """Read a segment without most of the zeros at its end, since allocating memory for them slows a start."""
    stop, step = size_bytes, min(len(_ZEROS), size_bytes // 64 + 1)
    while stop - step >= HEADER_BYTES and read_at(stop - step, step) == _ZEROS[:step]:
        stop -= step
    return read_at(0, stop)


def used_bytes(data: bytes, start: int) -> int:
    """Return the offset after the last byte from ``start`` on that is not zero, or ``start``."""
    stop = len(data)
    # Most of a new segment is zeros; comparing them is several times as fast as stripping them.
    while stop - start >= len(_ZEROS) and data.startswith(_ZEROS, stop - len(_ZEROS)):
        stop -= len(_ZEROS)
    while stop > start:
        begin = max(start, stop - len(_ZEROS))
        kept = len(data[begin:stop].rstrip(b"\0"))
        if kept:
            return begin + kept
        stop = begin
    return start


def _refuse_damage(data: bytes, *, offset: int, batch: int, previous: int, path: str, salt: int) -> None:
    """Raise unless a crash can have interrupted the write of the batch at ``offset``."""
    start = offset + ALIGNMENT
    while (position := data.find(MAGIC, start)) >= 0:
        start = position + 1
        later = decode_header(data, position, salt) if position % ALIGNMENT == 0 else None
        if later is not None and later.batch > batch:
            raise DamagedLog(path, offset, f"a record of batch {batch} is damaged, and batch {later.batch} follows it")
    here = decode_header(data, offset, salt)
    if here is not None and (here.batch != batch or here.previous != previous):
        raise DamagedLog(path, offset, "a record does not follow the previous one: a part of the log is missing")
    if not is_torn(data, offset, salt):
        raise DamagedLog(path, offset, f"a record of batch {batch} is damaged")
