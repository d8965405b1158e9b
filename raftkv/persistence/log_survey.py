"""Reads a damaged log as far as possible, to repair it or to report the damage. Changes nothing; blocks.

The normal reader (:mod:`~raftkv.persistence.segmented_log`) stops at the first damage. This one continues after it, and
returns the readable entries (:mod:`~raftkv.persistence.surveyed_log`), the segments and the damage.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftkv.errors import CorruptData, KeyUnavailable
from raftkv.interfaces import IDisk, IFile
from raftkv.persistence.file_access import storage_errors
from raftkv.persistence.file_cipher import NO_KEYS, PLAIN, FileCipher, Keyring
from raftkv.persistence.log_record import (
    ALIGNMENT,
    MAGIC,
    LogRecord,
    RecordFlag,
    RecordType,
    decode_header,
    is_torn,
    mended_header,
    payload_checks_out,
    unsealed,
)
from raftkv.persistence.log_segment import (
    HEADER_BYTES,
    SegmentHeader,
    begins_log,
    decode_segment_header,
    key_salt,
    log_salt,
    mended_segment_header,
    segment_name,
    used_bytes,
)
from raftkv.persistence.own_files import SEGMENTS, own_names
from raftkv.persistence.segmented_log import LOG_FOLDER
from raftkv.persistence.surveyed_log import LogSlot, SurveyedLog

Visit = Callable[[str, LogRecord, bool], None]  #: segment file, record, whether its payload is valid
_BLOCK_BYTES: Final = 4096  # a file with read errors is read in blocks of this size
_READ_ATTEMPTS: Final = 3
_UNREADABLE: Final = b"\xff"  # replaces unreadable blocks; zeros would look like an interrupted write


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """A damaged part of a segment.

    :ivar path: of the file.
    :ivar start: offset of the first byte.
    :ivar stop: offset after the last byte; equal to ``start`` if records are missing at this place.
    :ivar reason: a part of a sentence.
    """

    path: str
    start: int
    stop: int
    reason: str

    def error(self) -> CorruptData:
        """Return the gap as an error."""
        return CorruptData(self.path, self.start, self.reason)


@dataclass(slots=True, kw_only=True)
class SegmentReport:
    """The content of a segment.

    :ivar file: its name, with the folder.
    :ivar header: ``None`` if it is damaged.
    :ivar records: number of valid records; likewise ``batches`` (complete ones) and ``entries``.
    :ivar first_index: of the entries in it, including removed ones; likewise ``last_index``, ``first_term``,
        ``last_term``; 0 for none.
    :ivar used_bytes: up to the end of the last complete batch.
    :ivar size_bytes: of the file.
    :ivar torn_bytes: length of an interrupted batch at the end, which the next start removes.
    """

    file: str
    header: SegmentHeader | None = None
    records: int = 0
    batches: int = 0
    entries: int = 0
    first_index: int = 0
    last_index: int = 0
    first_term: int = 0
    last_term: int = 0
    used_bytes: int = 0
    size_bytes: int = 0
    torn_bytes: int = 0


@dataclass(slots=True, kw_only=True)
class Survey:
    """The content of a log folder.

    :ivar log: the entries.
    :ivar gaps: the damage, in order.
    :ivar void: names of segments that a repair has replaced, and that the next start removes.
    :ivar end_lost: whether the log ends with damage, so that later entries may be lost; also if the header of the
        newest segment is damaged, and with it ``lost_term``.
    :ivar last_batch: the highest batch number.
    :ivar lost_term: see :class:`~raftkv.persistence.log_segment.SegmentHeader`.
    :ivar next_sequence: number of the next segment.
    :ivar ciphers: by the file of each segment with readable entries.
    """

    log: SurveyedLog = field(default_factory=lambda: SurveyedLog(0, 0))
    segments: list[SegmentReport] = field(default_factory=list)
    gaps: list[Gap] = field(default_factory=list)
    void: list[str] = field(default_factory=list)
    end_lost: bool = False
    last_batch: int = 0
    lost_term: int = 0
    next_sequence: int = 1
    ciphers: dict[str, FileCipher] = field(default_factory=dict)


def survey_log(disk: IDisk, identity: bytes, visit: Visit | None = None, *, keyring: Keyring = NO_KEYS) -> Survey:
    """Read the whole log.

    :param identity: of the log; a segment of another log counts as damaged.
    :param visit: called with each record of a complete batch, in order.
    :raises raftkv.errors.ConfigurationError: another version of the program wrote it, or a key is missing or wrong.
    :raises raftkv.errors.StorageError: the folder cannot be read.
    """
    return _Surveyor(disk, identity, visit, keyring).survey()


class _Surveyor:
    """The state of one survey."""

    def __init__(self, disk: IDisk, identity: bytes, visit: Visit | None, keyring: Keyring) -> None:
        self._keyring = keyring
        self._ciphers: list[FileCipher] = []  # those that the present segment may have
        self._disk = disk
        self._identity = identity
        self._salt = log_salt(identity)
        self._visit = visit
        self._found = Survey()
        self._is_first = True
        self._batch: int | None = None  # number of the next batch; None if unknown
        self._previous: int | None = None  # header checksum of the last record; None if unknown

    def survey(self) -> Survey:
        found = self._found
        with storage_errors("read", f"{self._disk.root}/{LOG_FOLDER}"):
            names = own_names(self._disk, LOG_FOLDER, SEGMENTS)
        begins = (begins_log(read_head(self._disk, name), name, self._identity) for name in names)
        begin = max((number for number, is_first in enumerate(begins) if is_first), default=0)
        found.void = [f"{LOG_FOLDER}/{name}" for name in names[:begin]]
        if not names:
            self._gap(LOG_FOLDER, 0, 0, "the log is missing: its folder contains no segment")
        for name in names[begin:]:
            file = f"{LOG_FOLDER}/{name}"
            sequence = int(name.partition(".")[0])
            if not self._is_first and sequence != found.next_sequence:
                self._gap(file, 0, 0, "a segment before this one is missing")
            found.next_sequence = sequence + 1
            data = read_all(self._disk, file, partial(self._report, file))
            header, reason = self._header(file, data)
            self._ciphers = self._possible_ciphers(file, header, sequence)
            self._take_segment(file, data, header, reason, is_newest=name == names[-1])
        found.end_lost = found.log.gap_pending or not found.segments or found.segments[-1].header is None
        return found

    def _header(self, file: str, data: bytes) -> tuple[SegmentHeader | None, str]:
        """Return the header of a segment, or the reason why it is unusable."""
        try:
            header = decode_segment_header(data, f"{self._disk.root}/{file}")
        except CorruptData:
            mended = mended_segment_header(data)
            if mended is None:
                return None, "the header of the segment is damaged"
            self._report(file, 0, 0, "one bit of the header of the segment has flipped; it was corrected")
            header = mended
        if header.identity != self._identity:
            return None, "the segment belongs to another data directory"
        if f"{LOG_FOLDER}/{segment_name(header.sequence)}" != file:
            return None, f"the file contains segment {header.sequence}, which does not match its name"
        return header, ""

    def _possible_ciphers(self, file: str, header: SegmentHeader | None, sequence: int) -> list[FileCipher]:
        keyring = self._keyring
        if header is not None:
            return [keyring.cipher_of(header.label, f"{self._disk.root}/{file}")]
        return [PLAIN, *(keyring.new_cipher(each, key_salt(self._identity, sequence)) for each in keyring.keys.by_id)]

    def _decrypts(self, file: str, record: LogRecord, payload: bytes) -> bool:
        for cipher in self._ciphers:
            if unsealed(record, payload, cipher) is not None:
                self._ciphers, self._found.ciphers[file] = [cipher], cipher
                return True
        if self._found.segments[-1].header is None and file not in self._found.ciphers:
            # The checksum of the record is right, so a repair would give up an intact entry.
            raise KeyUnavailable(
                f"{self._disk.root}/{file} has a damaged header, and none of the given keys decrypts it"
            )
        return False

    def _gap(self, file: str, start: int, stop: int, reason: str) -> None:
        self._found.gaps.append(Gap(path=f"{self._disk.root}/{file}", start=start, stop=stop, reason=reason))
        self._found.log.gap_pending = True
        self._previous = None

    def _take_segment(
        self, file: str, data: bytes, header: SegmentHeader | None, reason: str, *, is_newest: bool
    ) -> None:
        found, log = self._found, self._found.log
        report = SegmentReport(file=file, header=header, size_bytes=len(data))
        found.segments.append(report)
        if header is None:
            self._gap(file, 0, HEADER_BYTES, reason)
            self._batch = None
        else:
            found.lost_term = header.lost_term
            if self._is_first:
                log.reset(header.first_index - 1, header.previous_term)
            elif not log.gap_pending and (self._batch, self._previous) != (header.next_batch, header.previous):
                before = found.segments[-2]
                self._gap(before.file, before.used_bytes, before.used_bytes, "records are missing after this offset")
            if not self._is_first:
                self._apply(file, 0, lambda: log.truncate(header.first_index - 1, header.previous_term))
            self._batch, self._previous = header.next_batch, header.previous
            found.last_batch = max(found.last_batch, header.next_batch - 1)
        self._is_first = False
        for item in scan(data, salt=self._salt, batch=self._batch, previous=self._previous, is_newest=is_newest):
            if isinstance(item, DamagedRange):
                self._gap(file, item.start, item.stop, item.reason)
            elif isinstance(item, ScanEnd):
                report.used_bytes, report.torn_bytes = item.offset, item.torn_bytes
            else:
                self._take_record(file, data, item, report)

    def _take_record(self, file: str, data: bytes, record: LogRecord, report: SegmentReport) -> None:
        found, log = self._found, self._found.log
        payload = data[record.payload_start : record.payload_end]
        is_readable = payload_checks_out(data, record, payload)
        report.records += 1
        report.batches += record.ends_batch
        found.last_batch = max(found.last_batch, record.batch)
        self._batch = record.batch + 1 if record.ends_batch else record.batch
        self._previous = record.checksum
        if record.is_mended:
            self._report(file, record.start, record.start, "one bit of a header has flipped; it was corrected")
        if record.type == RecordType.ENTRY:
            report.entries += 1
            report.first_index = report.first_index or record.index
            report.first_term = report.first_term or record.term
            report.last_index, report.last_term = record.index, record.term
            is_readable = is_readable and self._decrypts(file, record, payload)
            if not is_readable:
                reason = f"the payload of entry {record.index} of term {record.term} is damaged"
                self._report(file, record.payload_start, record.payload_end, reason)
            slot = LogSlot(
                index=record.index,
                term=record.term,
                kind=record.kind,
                checksum=record.payload_checksum,
                length=record.payload_end - record.payload_start,
                file=file if is_readable else "",
                offset=record.payload_start,
                is_sealed=bool(record.flags & RecordFlag.SEALED),
            )
            self._apply(file, record.start, lambda: log.append(slot))
        elif record.type == RecordType.TRUNCATE:
            self._apply(file, record.start, lambda: log.truncate(record.index, record.term))
        elif record.type == RecordType.RESET:
            log.reset(record.index, record.term)
        else:
            self._gap(file, record.start, record.end, f"unexpected record of type {record.type}")
        if self._visit is not None:
            self._visit(file, record, is_readable)

    def _apply(self, file: str, offset: int, change: Callable[[], None]) -> None:
        try:
            change()
        except ValueError as error:
            self._gap(file, offset, offset, str(error))

    def _report(self, file: str, start: int, stop: int, reason: str) -> None:
        self._found.gaps.append(Gap(path=f"{self._disk.root}/{file}", start=start, stop=stop, reason=reason))


def read_head(disk: IDisk, name: str) -> bytes:
    """Return the bytes of a segment's header; empty if they cannot be read.

    :raises raftkv.errors.StorageError: the file cannot be opened.
    """
    with storage_errors("open", f"{disk.root}/{LOG_FOLDER}/{name}"):
        file: IFile = disk.open(f"{LOG_FOLDER}/{name}")
    try:
        data: bytes = file.read_at(0, HEADER_BYTES)
    except OSError:
        return b""
    finally:
        file.close()
    return data


def read_all(disk: IDisk, file: str, lost: Callable[[int, int, str], None]) -> bytes:
    """Return the content of a file, with a filler for unreadable blocks.

    :param lost: called with start, end and reason of each unreadable block.
    :raises raftkv.errors.StorageError: the file cannot be opened.
    """
    with storage_errors("open", f"{disk.root}/{file}"):
        opened: IFile = disk.open(file)
        size = opened.size()
    try:
        try:
            data: bytes = opened.read_at(0, size)
        except OSError:
            data = b"".join(
                _block(opened, start, min(_BLOCK_BYTES, size - start), lost) for start in range(0, size, _BLOCK_BYTES)
            )
    finally:
        opened.close()
    return data


def _block(opened: IFile, start: int, length: int, lost: Callable[[int, int, str], None]) -> bytes:
    for attempt in range(_READ_ATTEMPTS):
        try:
            data: bytes = opened.read_at(start, length)
        except OSError as error:
            reason = error.strerror or str(error)
            if attempt + 1 < _READ_ATTEMPTS:
                continue  # repeating a read is harmless, unlike repeating a sync
        else:
            return data
        lost(start, start + length, f"the disk cannot read this: {reason}")
    return _UNREADABLE * length


@dataclass(frozen=True, slots=True)
class DamagedRange:
    """Bytes from ``start`` up to ``stop`` without a valid record of the log, and the reason."""

    start: int
    stop: int
    reason: str


@dataclass(frozen=True, slots=True)
class ScanEnd:
    """The end of the last complete batch, and the length of an interrupted one after it."""

    offset: int
    torn_bytes: int


def scan(
    data: bytes, *, salt: int, batch: int | None, previous: int | None, is_newest: bool
) -> Iterator[LogRecord | DamagedRange | ScanEnd]:
    """Yield the records of complete batches and the damage between them, and finally the end.

    Records with a damaged payload are included.

    :param batch: number of the first batch; ``None`` if unknown.
    :param previous: header checksum of the record before it; ``None`` if unknown.
    """
    offset = end = HEADER_BYTES
    gathered: list[LogRecord | DamagedRange] = []
    while True:
        record = _record_at(data, offset, salt, batch, previous)
        whole = record is not None and payload_checks_out(data, record, data[record.payload_start : record.payload_end])
        if record is None or not whole:
            used = used_bytes(data, end)
            if used <= offset:
                break
            later = _next_record(data, offset, salt, (0 if batch is None else batch) + 1)
            if is_newest and later is None and is_torn(data, offset, salt):
                break
            if record is None or record.payload_end > len(data):
                damaged, resume = _damage_at(data, offset, salt, 0 if batch is None else batch, later, used)
                gathered.append(damaged)
                if resume is None:
                    if is_newest:
                        gathered = [damaged]  # the batch may never have been reported durable
                    yield from gathered
                    yield ScanEnd(end, 0)
                    return
                offset, batch, previous = resume.start, resume.batch, None
                continue
        gathered.append(record)
        offset, batch, previous = record.end, record.batch, record.checksum
        if record.ends_batch:
            yield from gathered
            gathered.clear()
            end, batch = offset, batch + 1
    if not is_newest:
        yield from gathered
    used = used_bytes(data, end)
    yield ScanEnd(end, max(0, used - end))


def _record_at(data: bytes, offset: int, salt: int, batch: int | None, previous: int | None) -> LogRecord | None:
    """Return the record at an offset if it follows the previous one; one flipped bit is corrected."""
    for decode in (decode_header, mended_header):
        if decode is mended_header and not data[offset : offset + ALIGNMENT].strip(b"\0"):
            return None
        record = decode(data, offset, salt)
        if record is not None:
            follows = batch in (None, record.batch) and previous in (None, record.previous)
            return record if follows else None
    return None


def _damage_at(
    data: bytes, offset: int, salt: int, batch: int, later: LogRecord | None, used: int
) -> tuple[DamagedRange, LogRecord | None]:
    """Return the damage at an offset, and the record after it; ``None`` if no record surely follows."""
    if later is None:
        return DamagedRange(
            offset, max(used, offset), f"a record of batch {batch} is damaged, and none follows it"
        ), None
    resume = _next_record(data, offset, salt, batch + (decode_header(data, offset, salt) is not None)) or later
    if resume.start == offset:
        return DamagedRange(
            offset, offset, "a record does not follow the previous one: a part of the log is missing"
        ), resume
    return DamagedRange(offset, resume.start, f"a record of batch {batch} is damaged"), resume


def _next_record(data: bytes, start: int, salt: int, batch: int) -> LogRecord | None:
    """Return the first record at or after an offset with a valid header, of this batch or a later one."""
    while (position := data.find(MAGIC, start)) >= 0:
        start = position + 1
        if position % ALIGNMENT == 0:
            record = decode_header(data, position, salt)
            if record is not None and record.batch >= batch:
                return record
    return None
