"""The entries of a damaged log, as far as they can be determined.

If the header of a record is damaged, it is unknown whether the record was an entry or removed earlier ones. So the
entries before the damage may have been removed before the next readable entry was written. The index of that next entry
is then *unconfirmed*: its predecessors are unknown until another member that has the same entry supplies them (logs
with the same entry are equal up to it, section 5.3). If only a payload is damaged, the header identifies the missing
entry, and nothing is unconfirmed.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class LogSlot:
    """The known facts about the entry at one index of a damaged log.

    :ivar term: ``None`` if unknown.
    :ivar kind: -1 if unknown; likewise ``length`` and ``checksum`` (CRC-32C) of the stored payload.
    :ivar is_sealed: whether that is encrypted.
    :ivar file: the file that contains the payload at ``offset``; empty if the payload is not readable.
    """

    index: int
    term: int | None = None
    kind: int = -1
    checksum: int = -1
    length: int = -1
    file: str = ""
    offset: int = 0
    is_sealed: bool = False

    @property
    def is_readable(self) -> bool:
        return bool(self.file)


class SurveyedLog:
    """The result of applying the readable records in order.

    :ivar base_index: index of the entry before the first one; ``base_term`` is its term.
    :ivar slots: one for each later index.
    :ivar unconfirmed: indexes of entries whose predecessors are unknown, in order.
    :ivar gap_pending: whether the log continues after damage with a record that has not been read yet.
    """

    def __init__(self, base_index: int, base_term: int) -> None:
        self.base_index = base_index
        self.base_term = base_term
        self.slots: list[LogSlot] = []
        self.unconfirmed: list[int] = []
        self.gap_pending = False

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.slots)

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry or of the entry before the first one; ``None`` if it is unknown."""
        if index == self.base_index:
            return self.base_term
        return self.at(index).term if self.base_index < index <= self.last_index else None

    def at(self, index: int) -> LogSlot:
        """Return the slot of an index."""
        return self.slots[index - self.base_index - 1]

    def put(self, slot: LogSlot) -> None:
        """Replace a slot."""
        self.slots[slot.index - self.base_index - 1] = slot

    def append(self, slot: LogSlot) -> None:
        """Apply a record that appends an entry.

        :raises ValueError: it contradicts the earlier records.
        """
        if slot.index <= self.base_index or (slot.index != self.last_index + 1 and not self.gap_pending):
            raise ValueError(f"entry {slot.index} comes after entry {self.last_index}")
        if self.gap_pending:
            self._resume_at(slot)
        else:
            self.slots.append(slot)

    def truncate(self, index: int, term: int) -> None:
        """Apply a record that removes the entries after an index.

        :raises ValueError: it contradicts the earlier records.
        """
        if index < self.base_index:
            self.reset(index, term)
            return
        known = self.term_at(index)
        if known == term:
            # The logs are equal up to this entry, whatever the damaged records were.
            self._truncate_after(index)
            self.gap_pending = False
        elif self.gap_pending and index > self.base_index:
            self._resume_at(LogSlot(index=index, term=term))
        else:
            raise ValueError(f"entry {index} should have term {term}, but has term {known}")

    def reset(self, index: int, term: int) -> None:
        """Empty the log; the next entry is ``index + 1``."""
        self.base_index, self.base_term = index, term
        self.slots.clear()
        self.unconfirmed.clear()
        self.gap_pending = False

    def reach_down_to(self, index: int, term: int) -> None:
        """Extend the log at its start to an earlier index; the entries in between are missing."""
        missing = [LogSlot(index=each) for each in range(index + 1, self.base_index)]
        self.slots[:0] = [*missing, LogSlot(index=self.base_index, term=self.base_term)]
        self.unconfirmed.insert(0, self.base_index)
        self.base_index, self.base_term = index, term

    def begin_at(self, index: int, term: int) -> None:
        """Remove the entries up to an index, whose term is known; they are not needed."""
        del self.slots[: index - self.base_index]
        self.base_index, self.base_term = index, term
        # The predecessor of the first remaining entry is now known.
        self.unconfirmed = [each for each in self.unconfirmed if each > index + 1]

    def _resume_at(self, slot: LogSlot) -> None:
        self._truncate_after(min(slot.index - 1, self.last_index))
        self.slots += [LogSlot(index=index) for index in range(self.last_index + 1, slot.index)]
        self.slots.append(slot)
        self.unconfirmed.append(slot.index)
        self.gap_pending = False

    def _truncate_after(self, index: int) -> None:
        del self.slots[index - self.base_index :]
        while self.unconfirmed and self.unconfirmed[-1] > index:
            self.unconfirmed.pop()
