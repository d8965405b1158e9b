"""The changes of each revision, for watches and for reads at earlier revisions; deleted keys; and the times of
revisions.

The history is a sequence of slots, one for each revision: the key, its new record, and its previous one. The record of
a key at an earlier revision is found by going back from one previous record to the next, beginning at a nearby version
from :mod:`raftkv.kvstore.version_index`. So a write costs little more than three references.

Compaction removes the oldest slots. Their memory is freed in small portions by :meth:`History.tidy`, which does not
affect the state or its digest. The oldest revision that is left keeps its changes, but not more than a few previous
values, since these are the state before it.

A starting node loads the changes of its snapshot after it has begun to serve, see :meth:`History.postpone`.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, compress, count, islice
from operator import add, not_
from typing import Any, Final

from raftkv.kvstore.ordered_keys import OrderedKeys
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.read_results import Change
from raftkv.kvstore.revision_slots import (
    RECORD_BYTES,
    Block,
    LargeRevision,
    Previous,
    Slot,
    blocks_of,
    deleted_bytes,
    object_bytes,
    put_count,
    replaced_bytes,
    retained_bytes,
    slots_in,
    stored_revision,
    without_previous,
    without_value,
)
from raftkv.kvstore.version_index import INDEXED_VERSIONS, VersionIndex
from raftkv.kvstore.work_steps import BYTES_AS_KEY, PORTION_KEYS, ShardedDict, Steps, WorkBudget, complete

SEGMENT_REVISIONS: Final = 1024  #: size of a segment, so that freeing one is not a pause
SEGMENT_BYTES: Final = 1024 * 1024  #: likewise in bytes, for the size of the history
KEPT_PREVIOUS_BYTES: Final = 4 * 1024 * 1024  #: if the compact revision has replaced more, it loses these values
_COMMAND_BYTES: Final = 50  # approximate size of a command without its value
_CHANGES_PER_KEY: Final = 8  # are read in about the time of one step back to a previous version, or to find a block
_STRIDE: Final = 3  # a segment is flat: three elements for each revision


class WrongHistory(BaseUnreadable):
    """The postponed changes of a snapshot are malformed. As with an unreadable engine, the store must be replaced."""

    def __str__(self) -> str:
        return "this node's history does not fit its records"


class History:
    """The slots from :attr:`first_revision` to the current revision.

    A revision with no change or with several changes has a block or a large revision in place of its key, see
    :mod:`raftkv.kvstore.revision_slots`.

    :ivar note: adds the slot of the next revision: ``note((key, record, previous))``. It changes with every segment.
    :ivar removed: the compacted segments that :meth:`tidy` has yet to free; only for reading.
    """

    __slots__ = (
        *("_earlier", "_earlier_compaction", "_firsts", "_objects", "_replaced", "_segments", "_shared", "_sizes"),
        *("_tail", "_tail_bytes", "_tail_counted", "_tail_first", "forgotten_bytes", "note", "removed", "versions"),
    )

    def __init__(self) -> None:
        self._segments: deque[list[Any]] = deque()
        self._firsts: list[int] = []  # the first revision of each segment
        self._sizes: deque[int] = deque()
        self._replaced: deque[int] = deque()  # the size of the previous values in each segment
        self._objects: deque[int] = deque()  # likewise of their objects
        self._tail: list[Any] = []
        self._tail_counted = 0  # the elements of the tail that _tail_bytes includes
        self._tail_first = 1
        self._tail_bytes = 0
        self.forgotten_bytes = 0  # the total by which replaced_bytes has fallen
        self.removed: deque[tuple[int, list[Any]]] = deque()  # with the first revision of each
        self._shared: set[int] = set()  # ids of segments that a snapshot is reading, which keeps them alive
        self._earlier: Steps[History] | None = None  # loads the postponed changes
        self._earlier_compaction = 0  # the revision to which they are compacted then
        self.versions = VersionIndex()
        self.note: Callable[[Any], None] = self._tail.extend

    @property
    def first_revision(self) -> int:
        """The oldest revision whose changes are kept, or the next revision if there are none."""
        return self._firsts[0] if self._firsts else self._tail_first

    @property
    def next_revision(self) -> int:
        """The revision of the next slot."""
        return self._tail_first + len(self._tail) // _STRIDE

    def keeps(self, revision: int) -> bool:
        """Return whether :meth:`tidy` has yet to get the slot of a revision. Postponed changes are compacted later."""
        return self._earlier is not None or revision >= self.first_revision

    @property
    def size_bytes(self) -> int:
        """Approximate memory of the records that these changes have written: their log entries, and their objects."""
        return sum(self._sizes) + self._tail_bytes

    @property
    def replaced_bytes(self) -> int:
        """Size of the previous values, in memory or on disk."""
        return sum(self._replaced) + replaced_bytes(self._tail)

    @property
    def retained_bytes(self) -> int:
        """Size of the previous values, the objects of their records, and the tombstones."""
        return sum(self._replaced) + sum(self._objects) + retained_bytes(self._tail)

    def last_replacing(self, size_bytes: int) -> int:
        """Return the last revision from which on :attr:`retained_bytes` exceeds ``size_bytes``; 0 for none."""
        self._load_all()
        segments = list(zip(self._firsts, self._segments, map(add, self._replaced, self._objects), strict=True))
        segments.append((self._tail_first, self._tail, retained_bytes(self._tail)))
        for first, segment, size in reversed(segments):
            if size <= size_bytes:
                size_bytes -= size
                continue
            for place in range(len(segment) - _STRIDE, -1, -_STRIDE):
                size_bytes -= retained_bytes(segment[place : place + _STRIDE])
                if size_bytes < 0:
                    revision: int = first + place // _STRIDE
                    return revision
        return 0

    def deletes_from(self, revision: int) -> Iterator[tuple[int, int]]:
        """Yield each revision from this one on that has deleted keys, with their memory on a node with an engine."""
        while revision < self.next_revision:
            segment, start = self._place(revision)
            records = segment[start + 1 :: _STRIDE]
            for later in compress(count(), map(not_, records)):
                place = start + later * _STRIDE
                if size_bytes := deleted_bytes(segment[place : place + _STRIDE]):
                    yield revision + later, size_bytes
            revision += len(records)

    def first_within(self, size_bytes: int) -> int:
        """Return the oldest revision from which on the history has a size of about ``size_bytes`` or less."""
        self._load_all()
        first, left = self._tail_first, size_bytes - self._tail_bytes
        for start, size in zip(reversed(self._firsts), reversed(self._sizes), strict=True):
            left -= size
            if left < 0:
                break
            first = start
        return first

    def grow(self, size_bytes: int) -> None:
        """Add the size of an applied entry; must be called after each entry."""
        self._tail_bytes += size_bytes + RECORD_BYTES * put_count(self._tail[self._tail_counted :])
        self._tail_counted = len(self._tail)
        if len(self._tail) >= SEGMENT_REVISIONS * _STRIDE or self._tail_bytes >= SEGMENT_BYTES:
            if not self._tail:
                return
            self._segments.append(self._tail)
            self._firsts.append(self._tail_first)
            self._sizes.append(self._tail_bytes)
            self._replaced.append(replaced_bytes(self._tail))
            self._objects.append(object_bytes(self._tail))
            self._begin_tail(self.next_revision, [])
            self._index_versions()

    def _index_versions(self) -> None:
        if self.versions.revision < (last := self.next_revision - 1):
            self.versions.add(self.blocks_after(max(self.versions.revision, self.first_revision - 1)), last)

    def _begin_tail(self, first_revision: int, tail: list[Any]) -> None:
        self._tail_first = first_revision
        self._tail = tail
        self._tail_bytes = 0
        self._tail_counted = len(tail)
        self.note = tail.extend

    @classmethod
    def beginning_at(cls, revision: int) -> History:
        """Return a history that starts with a revision without changes."""
        history = cls()
        history._begin_tail(revision, [])
        history.note(stored_revision(()))
        return history

    # -- reading -------------------------------------------------------------------------------------------------

    def nearer_change(self, key: bytes, revision: int, changed: int) -> int:
        """Return a change of a key that is only a few versions after ``revision``.

        :param changed: any later revision that has changed the key.
        """
        if changed - revision <= INDEXED_VERSIONS:
            return changed
        self._index_versions()
        return min(self.versions.first_after(key, revision) or changed, changed)

    def changes_known_after(self, revision: int) -> int:
        """Return about how many changes follow a revision, without reading them; it may be many more."""
        replaced = sum(islice(self._objects, bisect_right(self._firsts, revision), None)) // RECORD_BYTES
        return max(self.next_revision - 1 - revision, replaced)

    def previous(self, revision: int, key: bytes) -> Previous:
        """Return the state of a key before its change at a revision.

        :raises LookupError: the revision did not change it, or was compacted.
        """
        segment, place = self._place(revision)
        stored = segment[place]
        previous: Previous
        if type(stored) is bytes:
            previous = segment[place + 2]
        elif type(stored) is tuple:
            try:
                previous = stored[stored[::_STRIDE].index(key) * _STRIDE + 2]
            except ValueError:
                raise LookupError(f"revision {revision} did not change {key!r}") from None
        elif type(stored) is LargeRevision and (slot := stored.find(key)):
            previous = slot[2]
        else:
            raise LookupError(f"revision {revision} did not change {key!r}")
        return previous

    def changes(self, revision: int, start: int = 0, limit: int | None = None) -> list[Change]:
        """Return the changes of a revision, in order. Their values may be on disk.

        :param start: number of changes to skip.
        :param limit: the largest number of changes to return; ``None`` for all.
        """
        segment, place = self._place(revision)
        stored = segment[place]
        slots: Iterable[Any]
        if type(stored) is bytes:
            slots = () if start or limit == 0 else (segment[place : place + _STRIDE],)
        else:
            slots = islice(slots_in(stored[start * _STRIDE :]) if type(stored) is tuple else stored.slots(start), limit)
        return [Change(key, new, old if type(old) is tuple and old[2] else None) for key, new, old in slots]

    def blocks(self, revision: int) -> Sequence[Sequence[Any]]:
        """Return the changes of a revision as flat blocks; only for reading."""
        segment, place = self._place(revision)
        return blocks_of(segment[place : place + _STRIDE])

    def skip_outside(self, revision: int, start: bytes, end: bytes, limit: int) -> tuple[int, int]:
        """Pass the revisions that have changed no key of a range, from one on. It stops at a large one.

        :param end: empty for none.
        :param limit: about how many changes to examine.
        :return: the number of passed revisions, and of their changes.
        """
        segment, first = self._place(revision)
        place = first
        changes = 0
        while place < len(segment) and changes < limit:
            stored = segment[place]
            if type(stored) is bytes:
                if start <= stored and (stored < end or not end):
                    break
            elif type(stored) is tuple and not any(start <= key and (key < end or not end) for key in stored[::3]):
                changes += len(stored) // _STRIDE
            else:
                break
            changes += 1
            place += _STRIDE
        return (place - first) // _STRIDE, changes

    def slots_after(self, revision: int) -> Iterator[Slot]:
        """Yield the changes after a revision, up to the one that is the last when the iteration begins."""
        return slots_in(chain.from_iterable(self.blocks_after(revision)))

    def blocks_after(self, revision: int, last: int = 0) -> Iterator[Sequence[Any]]:
        """Yield the same changes in flat blocks of up to ``PORTION_KEYS``; if ``last`` is given, only up to it."""
        last = last or self.next_revision - 1
        while revision < last:
            segment, place = self._place(revision + 1)
            parts = segment[place : place + _STRIDE * min(last - revision, PORTION_KEYS)]
            revision += len(parts) // _STRIDE
            start = 0
            if not all(parts[1::_STRIDE]):
                for at in [at for at in range(0, len(parts), _STRIDE) if type(parts[at]) is not bytes]:
                    if start < at:
                        yield parts[start:at]
                    start = at + _STRIDE
                    yield from blocks_of(parts[at:start])
            yield parts[start:]

    def _place(self, revision: int) -> tuple[list[Any], int]:
        first, segment = self._tail_first, self._tail
        if revision < first:
            i = bisect_right(self._firsts, revision) - 1
            if i < 0 and self._earlier is not None:
                self._load_all()
                return self._place(revision)
            if i < 0:
                raise LookupError(f"revision {revision} is no longer kept")
            first, segment = self._firsts[i], self._segments[i]
        return segment, (revision - first) * _STRIDE

    # -- compaction ----------------------------------------------------------------------------------------------

    def compact(self, revision: int) -> None:
        """Remove the slots before a revision, which must not be after the next one."""
        if self._earlier is not None and revision < self.first_revision:
            self._earlier_compaction = revision
            return
        self._load_all()
        self.forgotten_bytes += self.replaced_bytes
        while self._segments and (self._firsts[1] if len(self._firsts) > 1 else self._tail_first) <= revision:
            self.removed.append((self._firsts.pop(0), self._segments.popleft()))
            self._sizes.popleft()
            self._replaced.popleft()
            self._objects.popleft()
        if self._segments:
            first, segment = self._firsts[0], self._segments[0]
            cut = (revision - first) * _STRIDE
            if cut > 0:
                self.removed.append((first, segment[:cut]))
                self._sizes[0] = self._sizes[0] * (len(segment) - cut) // len(segment)
                self._replaced[0] -= replaced_bytes(segment[:cut])
                self._objects[0] -= object_bytes(segment[:cut])
                self._segments[0] = segment[cut:]
                self._firsts[0] = revision
        elif revision > self._tail_first:
            first, tail = self._tail_first, self._tail
            cut = (revision - first) * _STRIDE
            left_bytes = self._tail_bytes * (len(tail) - cut) // len(tail)
            self.removed.append((first, tail[:cut]))
            self._begin_tail(revision, tail[cut:])
            self._tail_bytes = left_bytes
        self.forgotten_bytes -= self.replaced_bytes

    def forget_previous(self, budget: WorkBudget) -> Steps[None]:
        """Make the previous records of the first revision blank, if they have more than ``KEPT_PREVIOUS_BYTES``."""
        segment = self._segments[0] if self._segments else self._tail
        size_bytes = replaced_bytes(segment[:_STRIDE])
        if size_bytes <= KEPT_PREVIOUS_BYTES or self._earlier is not None:
            return
        self.forgotten_bytes += size_bytes
        if self._segments:
            segment = self._segments[0] = segment.copy()  # a snapshot may be reading the original
            self._replaced[0] -= size_bytes
        if type(segment[0]) is LargeRevision:
            segment[0] = segment[0].copy()
            segment[0].replaced_bytes = 0
        for keys in _rewrite(segment, 0, without_previous):
            yield from budget.spend(keys)

    def drop_values(self, revisions: range, large_bytes: int) -> Iterator[int]:
        """Replace the large values of some revisions by their lengths; yields about how many keys each step had."""

        def rewritten(block: Block) -> Block:
            return tuple([without_value(part, large_bytes) for part in block])

        for revision in range(max(revisions.start, self.first_revision), revisions.stop):
            if revision >= self.first_revision:
                yield from _rewrite(*self._place(revision), rewritten)

    def tidy(self, limit: int, ended: Callable[[bytes, int], None]) -> bool:
        """Free the memory of about ``limit`` removed slots; return whether more are left.

        :param ended: called with key and revision for each freed slot that has deleted a key.
        """
        allowed = limit
        while self.removed and limit > 0:
            first, segment = self.removed[0]
            if id(segment) in self._shared:
                segment = segment.copy()
                self.removed[0] = (first, segment)
            if not segment:
                self.removed.popleft()
                continue
            start = max(len(segment) - limit * _STRIDE, 0)
            if all(segment[start + 1 :: _STRIDE]):  # each revision has put one key
                limit -= (len(segment) - start) // _STRIDE
                del segment[start:]
                continue
            while segment and limit > 0:
                limit -= _free_last(segment, first + len(segment) // _STRIDE - 1, ended)
        self.versions.forget_before(self.first_revision, allowed - limit)
        return bool(self.removed)

    def discard(self, limit: int) -> bool:
        """Free about ``limit`` slots of a history that is no longer used; return whether more are left."""
        self._earlier = None
        if self._tail or self._segments:
            self.compact(self.next_revision)
        return self.tidy(limit, lambda key, revision: None)

    # -- snapshots -----------------------------------------------------------------------------------------------

    def capture(self) -> Iterator[tuple[int, Slot | None]]:
        """Yield all slots with their revisions, the newest first, as they are now, even if writes follow before they
        are read. A revision without changes has ``None``.

        :meth:`end_capture` must follow, even if not all revisions were read.
        """
        return _draw(self.capture_segments())

    def capture_segments(self) -> list[tuple[int, list[Any]]]:
        """Return the same as flat segments with their first revisions, the oldest first; only for reading."""
        self._load_all()
        segments = [*zip(self._firsts, self._segments, strict=True), (self._tail_first, self._tail.copy())]
        self._shared = {id(segment) for segment in self._segments}
        return segments

    def end_capture(self) -> None:
        """End the capture."""
        self._shared = set()

    @classmethod
    def restored(cls, segments: Sequence[tuple[list[Any], int]], next_revision: int) -> History:
        """Return a history with the given segments.

        :param segments: the oldest first, with the memory of their new records. They must not be used afterwards.
        :param next_revision: the revision after the last one.
        """
        history = cls()
        history._begin_tail(next_revision, [])
        history.versions.revision = next_revision - 1
        for segment, size_bytes in reversed(segments):
            history.prepend(segment, size_bytes)
        return history

    def prepend(self, segment: list[Any], size_bytes: int) -> None:
        """Add another such segment, which ends before :attr:`first_revision`."""
        if revisions := len(segment) // _STRIDE:
            last = self.first_revision - 1
            self._firsts.insert(0, last + 1 - revisions)
            self._segments.appendleft(segment)
            self._sizes.appendleft(size_bytes + revisions * _COMMAND_BYTES)
            self._replaced.appendleft(replaced_bytes(segment))
            self._objects.appendleft(object_bytes(segment))
            self.versions.add_earlier(self.blocks_after(last - revisions, last))

    def postpone(self, earlier: Steps[History]) -> None:
        """Add the changes before :attr:`first_revision` later: in :meth:`load_earlier`, or when they are needed.

        Until then, ``first_revision``, ``size_bytes`` and ``replaced_bytes`` do not count them.

        :param earlier: steps whose result is a history with these changes.
        """
        self._earlier = earlier

    def load_earlier(self) -> bool:
        """Do one step of loading the postponed changes; return whether more are left.

        :raises WrongHistory: they are malformed.
        """
        if self._earlier is None:
            return False
        try:
            next(self._earlier)
        except StopIteration as end:
            earlier: History | None = end.value
        else:
            return True
        if earlier is None:
            raise WrongHistory()  # an earlier step has failed
        self._earlier = None
        self._segments.extendleft(reversed(earlier._segments))
        self._sizes.extendleft(reversed(earlier._sizes))
        self._replaced.extendleft(reversed(earlier._replaced))
        self._objects.extendleft(reversed(earlier._objects))
        self._firsts[:0] = earlier._firsts
        self.versions = earlier.versions  # the later changes are added to it again
        earlier._segments.clear()  # else the records that the compaction replaces stay in memory until its end
        self.compact(self._earlier_compaction)
        complete(self.forget_previous(WorkBudget()))
        return False

    def load_towards(self, revision: int) -> bool:
        """Do the same if a revision is among them. A reader with steps calls this to avoid loading all at once."""
        return revision < self.first_revision and self.load_earlier()

    def load_after(self, revision: int, budget: WorkBudget) -> Steps[None]:
        """Load the postponed changes in steps, if any of them are after a revision."""
        while self.load_towards(revision + 1):
            yield from budget.spend(budget.step_keys)

    def _load_all(self) -> None:
        while self.load_earlier():
            pass


def _rewrite(segment: list[Any], place: int, rewritten: Callable[[Block], Block]) -> Iterator[int]:
    """Replace each block of a revision by one with the same keys; yields the work for each one, in keys."""
    stored = segment[place]
    if type(stored) is bytes:
        segment[place : place + _STRIDE] = rewritten(tuple(segment[place : place + _STRIDE]))
        yield 1
        return
    blocks, places = (segment, [place]) if type(stored) is tuple else (stored.blocks, range(len(stored.blocks)))
    for at in places:
        work = _work_of(blocks[at])
        blocks[at] = rewritten(blocks[at])
        yield work


def _work_of(block: Block) -> int:
    """Return how long it takes to free a block, in keys."""
    values = [old[0] for old in block[2::_STRIDE] if type(old) is tuple and type(old[0]) is bytes]
    return len(block) // _STRIDE + sum(map(len, values)) // (16 * BYTES_AS_KEY)


def _free_last(segment: list[Any], revision: int, ended: Callable[[bytes, int], None]) -> int:
    """Remove the last revision of a segment, or one block of it; return about how many slots that were."""
    stored, record, _ = segment[-_STRIDE:]
    if type(stored) is bytes:
        del segment[-_STRIDE:]
        if record is None:
            ended(stored, revision)
        return 1
    if type(stored) is LargeRevision:
        stored = segment[-_STRIDE] = stored.blocks.copy()  # a snapshot may be reading the original
    block = stored.pop() if type(stored) is list else stored
    if block is stored or not stored:
        del segment[-_STRIDE:]
    if not all(block[1::_STRIDE]):
        for key, record, _ in slots_in(block):
            if record is None:
                ended(key, revision)
    return _work_of(block) or 1


def _draw(segments: list[tuple[int, list[Any]]]) -> Iterator[tuple[int, Any]]:
    while segments:
        first, segment = segments.pop()
        for place in range(len(segment) - _STRIDE, -1, -_STRIDE):
            revision, stored = first + place // _STRIDE, segment[place : place + _STRIDE]
            if type(stored[0]) is bytes:
                yield revision, stored
            elif not stored[0]:
                yield revision, None
            else:
                for block in reversed(blocks_of(stored)):
                    for at in range(len(block) - _STRIDE, -1, -_STRIDE):
                        yield revision, block[at : at + _STRIDE]


class PastStates:
    """The states that keys had at a revision, taken from the first change of each key after it.

    Reading a change is much quicker than going back through the versions of a key, but the change may be of a key that
    the reader does not want. So only a few changes are read for each key that had to go back, or that was spared it. A
    range with a large share of the writes soon finds all its keys here, and any other range loses little.

    The history must not change while this is in use.

    :ivar states: by key; :meth:`read_on` adds more.
    :ivar hits: how many of them were used; counted by the reader.
    """

    __slots__ = ("_blocks", "_credit", "_history", "hits", "states")

    def __init__(self, history: History, revision: int) -> None:
        self.states: dict[bytes, Previous] = {}
        self.hits = 0
        self._history = history
        is_loaded = history.first_revision <= revision + 1  # loading postponed changes would be a pause
        self._blocks = history.blocks_after(revision) if is_loaded else iter(())
        self._credit = PORTION_KEYS  # in changes

    def read_on(self, changed: int) -> None:
        """Read the changes that are due, since a key has to go back through several versions.

        :param changed: the revision of the next one. Each step back searches the keys of such a revision.
        """
        self._credit += _CHANGES_PER_KEY + len(self._history.blocks(changed)[0]) // _STRIDE
        while self._credit + _CHANGES_PER_KEY * self.hits > 0 and (block := next(self._blocks, None)) is not None:
            deque(map(self.states.setdefault, block[::_STRIDE], block[2::_STRIDE]), maxlen=0)
            self._credit -= len(block) // _STRIDE + _CHANGES_PER_KEY


class Tombstones:
    """The deleted keys that existed at a revision that can still be read, by name and in order.

    They are separate from the current keys: a read at an earlier revision merges both, and a read of the current state
    does not see them.

    :ivar revisions: the revision that deleted each key.
    :ivar size: their number.
    """

    __slots__ = ("_keys", "revisions", "size")

    def __init__(self) -> None:
        self.revisions: ShardedDict[int] = ShardedDict()
        self.size = 0
        self._keys = OrderedKeys()

    def keys(self, start: bytes, end: bytes | None, *, reverse: bool) -> Iterator[bytes]:
        """Yield the keys of a range in order. The range must not change meanwhile."""
        runs = self._keys.runs_back if reverse else self._keys.runs
        return chain.from_iterable(runs(start, end))

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in a range."""
        return self._keys.count(start, end)

    def add(self, key: bytes, revision: int) -> None:
        """Add a key that was deleted at a revision."""
        self.revisions[key] = revision
        self.size += 1
        self._keys.add(key)

    def add_sorted(self, keys: list[bytes], revision: int) -> None:
        """Do the same for several keys, which are in order."""
        self.revisions.set_all(keys, revision)
        self.size += len(keys)
        self._keys.add_sorted(keys)

    def remove(self, key: bytes) -> int | None:
        """Remove a key, and return the revision that deleted it; ``None`` if it is unknown."""
        revision = self.revisions.pop(key)
        if revision is not None:
            self.size -= 1
            self._keys.remove(key)
        return revision

    def forget(self, key: bytes, revision: int) -> None:
        """Remove a key if it was deleted at this revision, which was compacted."""
        if self.revisions.get(key) == revision:
            self.remove(key)

    def discard(self, limit: int) -> bool:
        """Free about ``limit`` keys that are no longer used; return whether more are left."""
        return any([self.revisions.discard(limit), self._keys.discard(limit)])


INTERVAL_MS: Final = 1000  # between two marks; part of the format
MAX_MARKS: Final = 4096  # with more, every second one is removed; part of the format

Mark = tuple[int, int]  #: cluster time, and the revision of the store from then on


class RevisionTimes:
    """Which revision the store had at which cluster time, for compaction by age.

    A mark is added with the first change after each second. If there are too many, every second one is removed. The
    marks are part of the state and its snapshots, since a restored node may become leader.

    :ivar next_ms: the cluster time from which on the next mark may be added.
    """

    __slots__ = ("_marks", "next_ms")

    def __init__(self) -> None:
        self._marks: list[Mark] = []
        self.next_ms = 0

    def note(self, now_ms: int, revision: int) -> None:
        """Add a mark if the revision has changed since the last one. ``now_ms`` must be :attr:`next_ms` or later."""
        marks = self._marks
        if marks and marks[-1][1] == revision:
            return
        marks.append((now_ms, revision))
        self.next_ms = now_ms + INTERVAL_MS
        if len(marks) > MAX_MARKS:
            del marks[1::2]

    def revision_at(self, time_ms: int) -> int:
        """Return the last revision that is known to have existed at a cluster time; 0 for none."""
        place = bisect_right(self._marks, time_ms, key=lambda mark: mark[0])
        return self._marks[place - 1][1] if place else 0

    def time_of(self, revision: int) -> int | None:
        """Return the first cluster time at which a revision is known to have existed; ``None`` for the latest ones."""
        place = bisect_left(self._marks, revision, key=lambda mark: mark[1])
        return self._marks[place][0] if place < len(self._marks) else None

    def compact(self, revision: int) -> None:
        """Remove the marks before a revision."""
        del self._marks[: bisect_left(self._marks, revision, key=lambda mark: mark[1])]

    def marks(self) -> tuple[Mark, ...]:
        """Return all marks."""
        return tuple(self._marks)

    def restore(self, marks: Iterable[Mark]) -> None:
        """Add marks of a snapshot.

        :raises ValueError: they do not increase, or are not numbers.
        """
        for now_ms, revision in marks:
            last_ms, last_revision = self._marks[-1] if self._marks else (-1, -1)
            if type(now_ms) is not int or type(revision) is not int or now_ms <= last_ms or revision <= last_revision:
                raise ValueError(f"the mark {(now_ms, revision)} does not follow {(last_ms, last_revision)}")
            self._marks.append((now_ms, revision))
            self.next_ms = now_ms + INTERVAL_MS
