"""Repairs a damaged log with entries from other members.

It follows "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018). A damaged record may have been committed,
so it is never removed only because it is unreadable: the entry is fetched from another member. If no member has it, the
node gives up the entry and may not vote for a while; see :meth:`LogRepair.write`.

The damaged segments are not changed. The repaired log is written to one new segment, which is renamed after it was
synced, and whose header says that the log begins there. So a crash leaves either the damaged log or the repaired one.
The next start removes the old segments. The log is short, because entries before the last snapshot are not needed.

Everything here blocks, except for :meth:`LogRepair.request` and :meth:`LogRepair.take`.
"""

from collections.abc import Callable, Iterator

from crc32c import crc32c

from raftkv.errors import CorruptData, InvariantViolation
from raftkv.interfaces import EntriesAnswer, EntriesRequest, IDisk, IFile
from raftkv.persistence.file_access import TEMPORARY_SUFFIX, storage_errors
from raftkv.persistence.file_cipher import SEAL_BYTES, FileCipher
from raftkv.persistence.hard_state import HardStateFile
from raftkv.persistence.log_record import RecordType, encode_record, entry_context
from raftkv.persistence.log_segment import (
    HEADER_BYTES,
    SegmentHeader,
    encode_segment_header,
    key_salt,
    log_salt,
    segment_name,
)
from raftkv.persistence.log_survey import Survey, survey_log
from raftkv.persistence.segmented_log import LOG_FOLDER, LogSettings, size_bound
from raftkv.persistence.surveyed_log import LogSlot
from raftkv.raft.messages import Entry, EntryKind, HardState, SnapshotMeta

_IN_MEMORY = "memory"  # the "file" of an entry that another member has supplied
_KINDS = {int(kind): kind for kind in EntryKind}


class LogRepair:
    """The repair of one log.

    :param disk: the data directory.
    :param identity: of the log.
    :param snapshot: the newest readable snapshot; entries that it includes are not needed.
    :param settings: of the log.
    :raises raftkv.errors.CorruptData: the hard state is damaged, too.
    :raises raftkv.errors.StorageError: the disk fails.
    """

    def __init__(self, disk: IDisk, identity: bytes, *, snapshot: SnapshotMeta | None, settings: LogSettings) -> None:
        self._disk = disk
        self._identity = identity
        self._settings = settings
        file = HardStateFile(disk)
        self._hard_state = file.newest
        file.close()
        self.survey: Survey = survey_log(disk, identity, keyring=settings.keyring)
        self._log = self.survey.log
        self._supplied: dict[int, Entry] = {}
        self._low = 0  # start of the entries to request before the last unconfirmed one; 0 if not chosen yet
        self._step = 1
        self._end_lost = self.survey.end_lost or self._hard_state.log_batch > self.survey.last_batch
        self._reset(snapshot)

    def _reset(self, snapshot: SnapshotMeta | None) -> None:
        log = self._log
        index, term = (0, 0) if snapshot is None else (snapshot.index, snapshot.term)
        certain_from = max(log.unconfirmed, default=0)
        known = log.term_at(index)
        if log.base_index > index:
            log.reach_down_to(index, term)
        elif certain_from <= index and known not in (None, term):
            log.reset(index, term)  # the snapshot comes from a leader with a different log
        else:
            # This node does not need the entries in the snapshot, but other damaged members may. Keep them from the
            # last gap on.
            hole = max((hole for hole in self._holes() if hole <= index), default=0)
            if hole:
                known = log.term_at(hole)
                log.begin_at(*((index, term) if known is None else (hole, known)))
        log.unconfirmed = [
            index for index in log.unconfirmed if index > log.base_index + 1
        ]  # the predecessor of the first entry is known

    # -- missing entries ---------------------------------------------------------------------------------------------

    @property
    def first_damage(self) -> CorruptData:
        """The first damage, as an error."""
        if self.survey.gaps:
            return self.survey.gaps[0].error()
        return CorruptData(
            f"{self._disk.root}/{LOG_FOLDER}",
            0,
            f"the log ends with batch {self.survey.last_batch}, but batch {self._hard_state.log_batch} had been "
            "written: its end is lost",
        )

    @property
    def end_is_lost(self) -> bool:
        """Whether an unknown number of entries at the end is lost."""
        return self._end_lost

    @property
    def term(self) -> int:
        """The latest term that this node has seen."""
        return self._hard_state.hard_state.term

    def missing(self) -> list[int]:
        """Return the indexes of entries that are unreadable, or not known to belong to the log."""
        last_unconfirmed = max(self._log.unconfirmed, default=0)
        return [slot.index for slot in self._log.slots if not slot.is_readable or slot.index < last_unconfirmed]

    def _holes(self) -> list[int]:
        """Return the indexes of entries that are unreadable or unconfirmed."""
        return [*(slot.index for slot in self._log.slots if not slot.is_readable), *self._log.unconfirmed]

    def configurations(self) -> Iterator[Entry]:
        """Yield the readable configuration entries, oldest first."""
        for slot in self._log.slots:
            if slot.is_readable and slot.kind == EntryKind.CONFIGURATION:
                yield self._entry(slot)

    def has_payload(self, matches: Callable[[bytes], bool], *, after_index: int) -> bool:
        """Return whether the payload of a readable entry after an index has a property."""
        slots = (slot for slot in reversed(self._log.slots) if slot.is_readable and slot.index > after_index)
        return any(matches(self._entry(slot).payload) for slot in slots)

    # -- requests to other members -------------------------------------------------------------------------------------

    def request(self) -> EntriesRequest | None:
        """Return the next request to other members; ``None`` if nothing that they could supply is missing."""
        log = self._log
        if log.unconfirmed:
            unconfirmed = log.unconfirmed[-1]
            if not self._low:
                self._low = unconfirmed
                while self._low - 1 > log.base_index and log.at(self._low - 1).term is None:
                    self._low -= 1
            return EntriesRequest(
                anchor_index=unconfirmed, anchor_term=self._term_of(unconfirmed), first=self._low, stop=unconfirmed
            )
        for slot in log.slots:
            if not slot.is_readable:
                return EntriesRequest(
                    anchor_index=slot.index,
                    anchor_term=self._term_of(slot.index),
                    first=slot.index,
                    stop=slot.index + 1,
                )
        return None

    def take(self, request: EntriesRequest, answer: EntriesAnswer) -> bool:
        """Process the answer to the last :meth:`request`; return whether it was useful."""
        if answer.previous_term is None or not self._is_valid(request, answer):
            return False
        log = self._log
        if request.anchor_index not in log.unconfirmed:
            if not answer.entries or not self._is_missing_one(answer.entries[0]):
                return False
            self._put(answer.entries[0])
            return True
        before = request.first - 1
        if log.term_at(before) != answer.previous_term:
            if before == log.base_index:
                return False  # the term before the first entry is certain, so the answer belongs to a different log
            # The logs differ at this point: continue at an earlier index.
            self._step *= 2
            self._low = max(log.base_index + 1, request.first - self._step)
            return True
        for entry in answer.entries:
            self._put(entry)
        done = request.first + len(answer.entries)
        if done < request.stop and not answer.entries:
            return False
        self._low, self._step = done, 1
        if done == request.stop:
            log.unconfirmed.remove(request.anchor_index)
            self._low = 0
        return True

    def _is_valid(self, request: EntriesRequest, answer: EntriesAnswer) -> bool:
        term = answer.previous_term or 0
        for index, entry in enumerate(answer.entries, request.first):
            if entry.index != index or not term <= entry.term <= request.anchor_term or index >= request.stop:
                return False
            term = entry.term
        return True

    def _is_missing_one(self, entry: Entry) -> bool:
        slot = self._log.at(entry.index)
        if slot.is_sealed:  # the checksum is that of the encrypted payload
            return (slot.term, slot.kind, slot.length) == (entry.term, int(entry.kind), len(entry.payload) + SEAL_BYTES)
        return slot.term == entry.term and (
            slot.checksum < 0
            or (slot.kind, slot.length, slot.checksum) == (int(entry.kind), len(entry.payload), crc32c(entry.payload))
        )

    def _put(self, entry: Entry) -> None:
        self._supplied[entry.index] = entry
        self._log.put(LogSlot(index=entry.index, term=entry.term, kind=int(entry.kind), file=_IN_MEMORY))

    def _term_of(self, index: int) -> int:
        term = self._log.at(index).term
        if term is None:
            raise InvariantViolation(f"the term of entry {index} is unknown")
        return term

    # -- answers to other damaged members ------------------------------------------------------------------------------

    def answer(self, request: EntriesRequest, *, max_bytes: int) -> EntriesAnswer:
        """Return the entries of this log that another member asks for. Blocks."""
        log = self._log
        nothing = EntriesAnswer(is_damaged=True)
        if not (log.base_index < request.first <= request.stop <= request.anchor_index + 1 <= log.last_index + 1):
            return nothing
        if log.term_at(request.anchor_index) != request.anchor_term:
            return nothing
        if any(request.first <= each <= request.anchor_index for each in log.unconfirmed):
            return nothing
        previous_term = log.term_at(request.first - 1)
        found: list[Entry] = []
        remaining_bytes = max_bytes
        for index in range(request.first, request.stop):
            slot = log.at(index)
            remaining_bytes -= max(0, slot.length)
            if not slot.is_readable:
                return nothing
            if found and remaining_bytes < 0:
                break
            found.append(self._entry(slot))
        return EntriesAnswer(previous_term=previous_term, entries=tuple(found), is_damaged=True)

    # -- writing the repaired log --------------------------------------------------------------------------------------

    def write(self) -> int:
        """Write the repaired log; return the index of its last entry.

        If entries are still missing, the log ends before the first of them. The node may have acknowledged the lost
        entries. So it continues in a later term, in which it has not voted, and may not vote or lead until it has an
        entry of a term later than those it knew. The leader of that term was elected without this node's vote, so its
        log contains all committed entries (section 5.4.3). A leader that counted the lost entries steps down because of
        the later term.

        :raises raftkv.errors.StorageError: the disk fails; it contains the damaged log or the repaired one.
        """
        log = self._log
        holes = self._holes()
        if holes:
            # Everything before the first gap is certain.
            log.truncate(min(holes) - 1, log.term_at(min(holes) - 1) or 0)
        lost_term = self.survey.lost_term
        if (holes or self._end_lost) and self.term:  # in term 0 nothing was ever acknowledged
            file = HardStateFile(self._disk)
            try:
                lost_term = max(lost_term, file.newest.hard_state.term)
                file.store(HardState(term=lost_term + 1), log_batch=file.newest.log_batch)
            finally:
                file.close()
        self._write_segment(lost_term)
        return log.last_index

    def _write_segment(self, lost_term: int) -> None:
        log, usual = self._log, self._settings.segment_bytes
        keyring = self._settings.keyring
        cipher = keyring.new_cipher(keyring.hold(LOG_FOLDER), key_salt(self._identity, self.survey.next_sequence))
        needed = HEADER_BYTES + sum(
            size_bound(length + cipher.added_bytes)
            for length in (
                len(self._supplied[slot.index].payload) if slot.file == _IN_MEMORY else slot.length
                for slot in log.slots
            )
        )
        header = SegmentHeader(
            sequence=self.survey.next_sequence,
            capacity=usual if needed <= usual else needed,
            first_index=log.base_index + 1,
            previous_term=log.base_term,
            next_batch=max(self.survey.last_batch, self._hard_state.log_batch) + 1,
            previous=0,
            identity=self._identity,
            begins=True,
            lost_term=lost_term,
            label=cipher.label,
        )
        name = f"{LOG_FOLDER}/{segment_name(header.sequence)}"
        with storage_errors("create", f"{self._disk.root}/{name}"):
            file: IFile = self._disk.open(name + TEMPORARY_SUFFIX, create=True)
            try:
                file.truncate(0)
                file.allocate(header.capacity)
                file.write_at(0, encode_segment_header(header))
                self._write_entries(file, header, cipher)
                file.sync()
            finally:
                file.close()
            self._disk.rename(name + TEMPORARY_SUFFIX, name)
            self._disk.sync_folder(LOG_FOLDER)

    def _write_entries(self, file: IFile, header: SegmentHeader, cipher: FileCipher) -> None:
        position, previous, batch = HEADER_BYTES, 0, header.next_batch
        salt = log_salt(self._identity)
        gathered: list[bytes] = []
        size = start = 0
        slots = self._log.slots
        for number, slot in enumerate(slots, 1):
            entry = self._entry(slot)
            following = slots[number].length if number < len(slots) else 0
            is_last = number == len(slots) or size + len(entry.payload) + following > self._settings.max_batch_bytes
            parts, length, previous = encode_record(
                position=position,
                salt=salt,
                previous=previous,
                batch=batch,
                record_type=RecordType.ENTRY,
                index=entry.index,
                term=entry.term,
                kind=entry.kind,
                payload=entry.payload,
                last=is_last,
                cipher=cipher,
            )
            start = start or position
            gathered += parts
            position += length
            size += length
            if is_last:
                file.write_at(start, b"".join(gathered))
                gathered, size, start = [], 0, 0
                batch += 1

    def _entry(self, slot: LogSlot) -> Entry:
        """Read an entry."""
        if slot.file == _IN_MEMORY:
            return self._supplied[slot.index]
        if not slot.is_readable or slot.term is None:
            raise InvariantViolation(f"entry {slot.index} is read, but is missing")
        path = f"{self._disk.root}/{slot.file}"
        with storage_errors("read", path):
            file: IFile = self._disk.open(slot.file)
            try:
                payload = file.read_at(slot.offset, slot.length)
            finally:
                file.close()
        plain = self.survey.ciphers[slot.file].unseal(payload, entry_context(slot.index, slot.term, slot.kind))
        if crc32c(payload) != slot.checksum or plain is None:
            raise CorruptData(path, slot.offset, f"the payload of entry {slot.index} is damaged")
        return Entry(index=slot.index, term=slot.term, kind=_KINDS[slot.kind], payload=plain)
