"""The binary format of log records. Pure functions, no files.

A record consists of a header, an optional map of zero sectors, the payload, and zeros up to the next multiple of 16.
Numbers are little endian.

==========  ====  ==========================================================================================
offset      size  content
==========  ====  ==========================================================================================
0           4     magic, which allows a scan to find the next record after a damaged one
4           4     length of the payload in bytes
8           8     number of the batch; one sync makes a batch durable
16          8     index
24          8     term
32          1     type (:class:`RecordType`)
33          1     kind of the entry
34          2     flags (:class:`RecordFlag`)
36          4     CRC-32C of the payload as it is stored
40          4     header checksum of the previous record, which reveals missing and repeated blocks
44          4     header checksum: CRC-32C of bytes 0 to 43, starting with the log's salt
==========  ====  ==========================================================================================

The header has its own checksum, so that a scan recognises records after a damaged one. Each log has another salt, so a
client cannot forge a record by storing the image of one as a value.

**Encryption.** In an encrypted segment, entries have the flag ``SEALED``. Length and checksum describe the
encrypted payload, so interrupted writes and damage are recognised without a key.

**Zero sectors.** After a crash, sectors that were not written are all zeros. To distinguish them, the part of a record
in one sector must not consist of zeros. Headers never do. If a payload has such parts, the flag ``ZEROS`` is set, and a
map of these parts with its own checksum precedes the payload. The map uses seven bits of each byte and sets the highest
one, so it contains no zero bytes.
"""

import struct
from collections.abc import Iterator
from enum import IntEnum, IntFlag
from typing import Final, NamedTuple

from crc32c import crc32c

from raftkv.persistence.file_cipher import PLAIN, FileCipher

SECTOR_BYTES: Final = 512
ALIGNMENT: Final = 16
MAGIC: Final = b"\xa7RK\x01"
HEADER: Final = struct.Struct("<4sIQQQBBHIII")
HEADER_BYTES: Final = HEADER.size
MAX_PAYLOAD_BYTES: Final = 1 << 30  # a larger length is invalid

_CHECKSUM: Final = struct.Struct("<I")
_CHECKED_BYTES: Final = HEADER_BYTES - _CHECKSUM.size
entry_context: Final = struct.Struct("<QQB").pack  #: index, term and kind, to which an encrypted payload is bound
_MAP_CHECKSUM_BYTES: Final = 5  # 32 bits, seven to a byte
_ZERO_SECTOR: Final = bytes(SECTOR_BYTES)
_PADDING: Final = tuple(bytes(-length % ALIGNMENT) for length in range(ALIGNMENT))


class RecordType(IntEnum):
    """The numbers are part of the format; none is zero."""

    ENTRY = 1  #: appends this entry
    TRUNCATE = 2  #: removes the entries after ``index``, whose term is ``term`` (a conflict, section 5.3)
    RESET = (
        3  #: empties the log; the next entry follows ``index``, whose term is ``term`` (after a snapshot was installed)
    )


class RecordFlag(IntFlag):
    LAST = 1  #: the last record of its batch
    ZEROS = 2  #: a map of the zero sectors precedes the payload
    SEALED = 4  #: the payload is encrypted


_LAST: Final = int(RecordFlag.LAST)  # enum flags are slow, and a start checks those of each record
_ZEROS: Final = int(RecordFlag.ZEROS)
_SEALED: Final = int(RecordFlag.SEALED)
_NOTHING: Final[frozenset[int]] = frozenset()


class LogRecord(NamedTuple):
    """A valid header with the position of the payload. A tuple for speed: a start creates one for each record.

    :ivar start: offset of the record; likewise ``payload_start``, ``payload_end``, and ``end`` (after the padding).
    :ivar zero_parts: numbers of the payload's sector parts that consist of zeros; ``None`` if the map is damaged.
    :ivar is_mended: whether a flipped bit of the header was corrected; see :func:`mended_header`.
    """

    start: int
    payload_start: int
    payload_end: int
    end: int
    batch: int
    index: int  # type: ignore[assignment]  # hides a method of tuple that is not used
    term: int
    type: int
    kind: int
    flags: int
    payload_checksum: int
    previous: int
    checksum: int
    zero_parts: frozenset[int] | None = _NOTHING
    is_mended: bool = False

    @property
    def ends_batch(self) -> bool:
        return self.flags & _LAST != 0


def aligned(offset: int) -> int:
    """Return the first offset from here on at which a record can start."""
    return offset + -offset % ALIGNMENT


def sector_parts(start: int, end: int) -> Iterator[tuple[int, int]]:
    """Split a range of a file at the sector boundaries."""
    while start < end:
        stop = min(end, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
        yield start, stop
        start = stop


def zero_parts(payload: bytes, position: int) -> list[int]:
    """Return the numbers of the sector parts of a payload that consist of zeros.

    :param position: offset of the payload in the file.
    """
    first_end = -position % SECTOR_BYTES or SECTOR_BYTES
    # Few parts start with a zero, and only these are compared.
    first_bytes = payload[:1] + payload[first_end::SECTOR_BYTES]
    found = []
    number = -1
    while (number := first_bytes.find(0, number + 1)) >= 0:
        stop = first_end + number * SECTOR_BYTES
        if _ZERO_SECTOR.startswith(payload[max(0, stop - SECTOR_BYTES) : stop]):
            found.append(number)
    return found


def map_bytes(payload_length: int) -> int:
    """Return the size of a payload's map, which depends on its length only, not on its position."""
    parts = payload_length // SECTOR_BYTES + 2
    return aligned(-(-parts // 7) + _MAP_CHECKSUM_BYTES)


def encode_map(parts: list[int], size: int) -> bytes:
    """Return a map of these parts, ending with its checksum."""
    image = bytearray(b"\x80" * (size - _MAP_CHECKSUM_BYTES))
    for part in parts:
        image[part // 7] |= 1 << part % 7
    return bytes(image) + _map_checksum(image)


def decode_map(image: bytes) -> frozenset[int] | None:
    """Return the parts in a map, or ``None`` if it is damaged."""
    body, checksum = image[:-_MAP_CHECKSUM_BYTES], image[-_MAP_CHECKSUM_BYTES:]
    if checksum != _map_checksum(body):
        return None
    return frozenset(
        number * 7 + bit for number, byte in enumerate(body) if byte != 0x80 for bit in range(7) if byte >> bit & 1
    )


def _map_checksum(body: bytes | bytearray) -> bytes:
    checksum = crc32c(bytes(body))
    return bytes(0x80 | checksum >> shift & 0x7F for shift in range(0, 7 * _MAP_CHECKSUM_BYTES, 7))


def encode_record(
    *,
    position: int,
    salt: int,
    previous: int,
    batch: int,
    record_type: RecordType,
    index: int,
    term: int,
    kind: int,
    payload: bytes,
    last: bool,
    cipher: FileCipher = PLAIN,
) -> tuple[list[bytes], int, int]:
    """Return a record in pieces, which avoids copying the payload; its size; and its header checksum.

    :param position: offset in the file, a multiple of 16.
    :param salt: see the module.
    :param previous: header checksum of the previous record.
    :param last: whether it is the last record of its batch.
    :param cipher: of the segment.
    """
    flags = _LAST if last else 0
    nonce = b""
    if cipher is not PLAIN and record_type is RecordType.ENTRY:
        payload, nonce = cipher.seal_in_parts(payload, entry_context(index, term, kind))
        flags |= _SEALED
    payload_checksum = crc32c(nonce, crc32c(payload)) if nonce else crc32c(payload)
    length = len(payload) + len(nonce)
    zeros = b""
    # Each part of an encrypted payload has at least 16 random bytes, or its last byte, which is never zero.
    if length and not nonce and zero_parts(payload, position + HEADER_BYTES):
        flags |= _ZEROS
        size = map_bytes(length)
        zeros = encode_map(zero_parts(payload, position + HEADER_BYTES + size), size)
    header = HEADER.pack(MAGIC, length, batch, index, term, record_type, kind, flags, payload_checksum, previous, 0)
    header = header[:_CHECKED_BYTES]
    checksum = crc32c(header, salt)
    pieces = [header, _CHECKSUM.pack(checksum), zeros, payload, nonce, _PADDING[length % ALIGNMENT]]
    return pieces, aligned(HEADER_BYTES + len(zeros) + length), checksum


def decode_header(data: bytes, start: int, salt: int) -> LogRecord | None:
    """Return the record at an offset, or ``None`` if its header is invalid.

    The payload is not checked, and may extend past the end of ``data``.
    """
    if start + HEADER_BYTES > len(data):
        return None
    (magic, length, batch, index, term, record_type, kind, flags, payload_checksum, previous, checksum) = (
        HEADER.unpack_from(data, start)
    )
    if magic != MAGIC or length > MAX_PAYLOAD_BYTES:
        return None
    payload_start = start + HEADER_BYTES
    if crc32c(data[start : start + _CHECKED_BYTES], salt) != checksum:
        return None
    parts: frozenset[int] | None = _NOTHING
    if flags & _ZEROS:
        payload_start += map_bytes(length)
        parts = decode_map(data[start + HEADER_BYTES : payload_start])
    return LogRecord(
        start,
        payload_start,
        payload_start + length,
        aligned(payload_start + length),
        batch,
        index,
        term,
        record_type,
        kind,
        flags,
        payload_checksum,
        previous,
        checksum,
        parts,
    )


def mended_header(data: bytes, start: int, salt: int) -> LogRecord | None:
    """Return the record whose header differs from the data by one flipped bit, or ``None``.

    At this length, valid headers differ in at least six bits. So the result is what was written, unless five or more
    bits have flipped. Slow; for damaged logs only.
    """
    image = bytearray(data[start : start + HEADER_BYTES])
    if len(image) < HEADER_BYTES:
        return None
    for bit in range(8 * len(image)):
        image[bit // 8] ^= 1 << bit % 8
        if (
            bytes(image[:4]) == MAGIC
            and crc32c(bytes(image[:_CHECKED_BYTES]), salt) == (_CHECKSUM.unpack_from(image, _CHECKED_BYTES)[0])
        ):
            record = decode_header(data[:start] + bytes(image) + data[start + HEADER_BYTES :], start, salt)
            return record._replace(is_mended=True) if record is not None else None
        image[bit // 8] ^= 1 << bit % 8
    return None


def payload_checks_out(data: bytes, record: LogRecord, payload: bytes) -> bool:
    """Return whether a payload is complete and its checksum is right.

    A damaged map does not matter here: it only serves to recognise interrupted writes.
    """
    return record.payload_end <= len(data) and crc32c(payload) == record.payload_checksum


def unsealed(record: LogRecord, payload: bytes, cipher: FileCipher) -> bytes | None:
    """Return the payload of an entry as it was before its encryption; ``None`` if it cannot be decrypted."""
    if cipher is PLAIN:
        return None if record.flags & _SEALED else payload
    return cipher.unseal(payload, entry_context(record.index, record.term, record.kind))


def is_torn(data: bytes, start: int, salt: int) -> bool:
    """Return whether a crash interrupted the write of the invalid record at an offset.

    That is the case if the record extends past the end of the file, or if its part in one sector is still all zeros
    although it should not be, and one flipped bit does not explain that. Otherwise the record was changed after it had
    been written (B41).
    """
    if start + HEADER_BYTES > len(data):
        return True
    record = decode_header(data, start, salt)
    if record is None:
        return _has_zero_part(data, start, start + HEADER_BYTES, frozenset())
    if record.payload_end > len(data):
        return True
    if record.zero_parts is None:
        return _has_zero_part(data, start + HEADER_BYTES, record.payload_start, frozenset())
    zeros = _zero_parts_of(data, record.payload_start, record.payload_end, record.zero_parts)
    return len(zeros) > 1 or (len(zeros) == 1 and not _lacks_one_bit(data, record, *zeros[0]))


def _lacks_one_bit(data: bytes, record: LogRecord, start: int, stop: int) -> bool:
    """Return whether the payload is valid with one bit set in a part of zeros."""
    before = crc32c(data[record.payload_start : start])
    rest = data[stop : record.payload_end]
    part = bytearray(stop - start)
    for bit in range(8 * len(part)):
        part[bit // 8] = 1 << bit % 8
        if crc32c(rest, crc32c(bytes(part), before)) == record.payload_checksum:
            return True
        part[bit // 8] = 0
    return False


def _has_zero_part(data: bytes, start: int, end: int, by_nature: frozenset[int]) -> bool:
    return bool(_zero_parts_of(data, start, end, by_nature))


def _zero_parts_of(data: bytes, start: int, end: int, by_nature: frozenset[int]) -> list[tuple[int, int]]:
    return [
        (begin, stop)
        for number, (begin, stop) in enumerate(sector_parts(start, end))
        if number not in by_nature and data[begin:stop] == _ZERO_SECTOR[: stop - begin]
    ]
