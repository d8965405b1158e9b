"""A store over an :class:`~raftkv.kvstore.overlay.Overlay`, and the chunks that a commit needs of it.

They are those of a snapshot without records and history, and these kinds, which never leave the node:

- ``(CHANGES, keys, records)`` and ``(SIGNS, keys, signs)``: each frozen layer, the oldest first, for the engine;
- ``(SUMS, sum of the records in the digest, usage of the namespaces, first revision of the history)``;
- ``(PAST, flat slots)``, the oldest first. With the new and the previous record in each slot, a start reads nothing
  from the engine. Unless a revision has one change, ``(number of changes, None, None)`` precedes its slots. A
  large value may be left to the job that writes the commit; the file has all of them;
- ``(LEASED, keys, leases)``, which the engine adds: the keys that have a lease.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, islice
from operator import length_hint
from typing import Any, Final, cast

import msgpack

from raftkv.errors import InvariantViolation
from raftkv.kvstore import digest
from raftkv.kvstore.digest import Record
from raftkv.kvstore.history import SEGMENT_BYTES, SEGMENT_REVISIONS, History
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.overlay import EmptyBase, Overlay, OverlayLayer, RecordBase
from raftkv.kvstore.records import Records
from raftkv.kvstore.revision_slots import (
    RECORD_BYTES,
    Slot,
    blocks_of,
    is_on_disk,
    slots_in,
    stored_revision,
    value_bytes,
    without_value,
)
from raftkv.kvstore.snapshot_chunks import CHUNK_BYTES, CHUNK_RECORDS
from raftkv.kvstore.store import Store
from raftkv.kvstore.store_restorer import Restorer
from raftkv.kvstore.work_steps import BYTES_AS_KEY

# Kinds of chunks: part of the format.
CHANGES: Final = 64
SIGNS: Final = 65
SUMS: Final = 66
PAST: Final = 67
LEASED: Final = 68

_PORTION_BYTES: Final = 1024 * 1024  # of values that are read together


def chunk_kind(chunk: bytes) -> int:
    """Return the kind of a chunk without unpacking it: the length of the array and the kind have one byte each."""
    return int.from_bytes(chunk[1:2])


class OverlayRecords(Records):
    """Records in an overlay. Usage is counted from the start, since counting it later would read the whole base."""

    __slots__ = ("overlay",)
    are_in_memory = False

    def __init__(self, leases: Leases) -> None:
        super().__init__(leases)
        self.overlay = Overlay()
        # The overlay has the methods of both that reads and commands use. All other users are overridden here.
        self._by_key = self._keys = cast(Any, self.overlay)

    def memory_bytes(self) -> int:
        return self.overlay.size_bytes

    def with_value(self, key: bytes, record: Record) -> Record:
        return (self.overlay.base.value(key, record[2]), *record[1:]) if is_on_disk(record) else record

    def _for_history(self, old: Record) -> Record:
        # The next commit copies the value from the base before it replaces the record there.
        return without_value(old, self.large_bytes) if old[2] <= self.overlay.base.revision else old

    def _put_back(self, key: bytes, old: Record) -> None:
        if is_on_disk(self._for_history(old)):
            self.overlay.undo(key)
        else:
            self.overlay[key] = old

    @property
    def read_work(self) -> int:
        return self.overlay.base.read_bytes // BYTES_AS_KEY

    @property
    def reads_much(self) -> bool:
        return self.overlay.base.has_large_values

    def portions(self, keys: list[bytes]) -> Iterator[tuple[list[bytes], list[Record]]]:
        if not self.reads_much:
            yield from super().portions(keys)
            return
        start = size_bytes = 0
        found: list[Record] = []
        for stop, key in enumerate(keys, 1):
            found.append(cast(Record, self.overlay.get(key)))
            size_bytes += len(found[-1][0])
            if size_bytes >= _PORTION_BYTES or stop == len(keys):
                yield keys[start:stop], found
                start, size_bytes, found = stop, 0, []

    def capture_history(self) -> Iterator[tuple[int, Slot | None]]:
        return (
            (revision, (slot[0], slot[1], self.with_value(slot[0], cast(Record, slot[2]))))
            if slot and is_on_disk(slot[2])
            else (revision, slot)
            for revision, slot in self.history.capture()
        )

    def capture(self) -> Iterator[tuple[bytes, Record]]:
        """Yield all records by key. No write may follow until the last one is read."""
        return self._records_at(self.revision)

    def _records_at(self, revision: int) -> Iterator[tuple[bytes, Record]]:
        get = self.overlay.get
        for key in self.keys(b"", None, reverse=False):
            record = get(key)
            if record is None or self.revision != revision:
                raise InvariantViolation("the records of an overlay changed during a snapshot")
            yield key, record

    def end_capture(self) -> None:
        self.history.end_capture()

    def _append(self, keys: Sequence[bytes], records: Sequence[Record]) -> None:
        """Keep nothing: the reader of the snapshot writes these records to the base."""

    def discard(self, limit: int) -> bool:
        self.overlay.base = EmptyBase()  # closes its files
        left = [layer.discard(limit) for layer in self.overlay.layers]
        return any([*left, self._discard_past(limit)])


def overlay_of(store: Store) -> Overlay:
    """Return the overlay of a store that was created with :class:`OverlayRecords`."""
    return cast(OverlayRecords, store.records).overlay


class CommitView:
    """Freezes the overlay of a store, and yields the chunks of that moment while writes continue.

    The header is the first one, and the changes precede ``SUMS``. An empty chunk stands for a portion of other work.
    :meth:`close` must follow.

    :ivar size_bytes: of the keys and values in the whole state.
    """

    def __init__(self, store: Store) -> None:
        records = self._records = store.records
        self.overlay = overlay_of(store)
        self._others = store.capture(with_records=False)
        self._segments = deque(records.history.capture_segments())
        self._sums = (SUMS, records.weight % digest.MODULUS, records.usage.rows(), self._segments[0][0])
        self.key_count = store.key_count
        self.is_without_users = self._others.is_without_users
        self.size_bytes = sum(store.usage(namespace)[1] for namespace in store.accounts.namespaces())
        self.overlay.freeze()

    def __iter__(self) -> Iterator[bytes]:
        pack, others = msgpack.Packer().pack, iter(self._others)
        yield next(others)
        while self.overlay.merge_frozen(CHUNK_RECORDS):
            yield b""
        layers, large_bytes = self.overlay.frozen_layers(), min(self._records.large_bytes, BYTES_AS_KEY)
        for frozen in layers:
            for parts in _portions(chain.from_iterable(frozen.items()), 2, CHUNK_RECORDS):
                yield pack((CHANGES, parts[::2], parts[1::2]))
            yield from mapping_chunks(SIGNS, frozen.signs.items())
        yield pack(self._sums)
        while self._segments:
            _, segment = self._segments.popleft()  # freeing all compacted ones at the end would be a pause
            is_flat = set(map(type, segment[::3])) == {bytes}
            for parts in _portions(segment if is_flat else _flattened(segment), 3, SEGMENT_REVISIONS):
                chunk = pack((PAST, parts))
                if 3 * len(chunk) >= large_bytes * len(parts):  # the job would hold these values twice
                    parts[1::3] = [
                        without_value(new, large_bytes) if _last_change(layers, key) is new else new
                        for key, new, _ in slots_in(parts)
                    ]
                    chunk = pack((PAST, parts))
                yield chunk
        yield from others

    def renew(self, base: RecordBase) -> list[Callable[[int], bool]]:
        """Continue the store on the base that was written from this view.

        :return: functions that free the memory of about so many keys, and return whether more is left.
        """
        large_bytes = self._records.large_bytes = base.large_bytes
        revisions = range(self.overlay.base.revision + 1, base.revision + 1 if base.has_large_values else 0)
        steps = self._records.history.drop_values(revisions, large_bytes)

        def drop_values(limit: int) -> bool:
            return any(4 * done >= limit for done in accumulate(steps))

        return [*[unused.discard for unused in self.overlay.renew(base)], drop_values]

    def close(self) -> None:
        """Release the captured state; closing twice is allowed. The overlay stays frozen."""
        self._segments.clear()
        self._others.close()


def _last_change(layers: list[OverlayLayer], key: bytes) -> Record | None:
    return next((layer[key] for layer in reversed(layers) if key in layer), None)


def mapping_chunks(kind: int, numbers: Iterable[tuple[bytes, int]]) -> Iterator[bytes]:
    """Yield the items of a mapping as chunks ``(kind, keys, numbers)``."""
    for parts in _portions(chain.from_iterable(numbers), 2, CHUNK_RECORDS):
        yield msgpack.packb((kind, parts[::2], parts[1::2]))


def _portions(parts: Iterable[Any], width: int, rows: int) -> Iterator[list[Any]]:
    """Yield flat lists of so many rows, each with ``width`` parts; fewer if their keys and values are large."""
    rest = iter(parts)
    while portion := list(islice(rest, rows * width)):
        size_bytes = sum(map(length_hint, portion[::width]))
        size_bytes += sum([length_hint(part[0]) for part in portion if type(part) is tuple])
        if len(portion) > width and size_bytes > 4 * CHUNK_BYTES:
            yield from _portions(portion, width, (len(portion) // width + 3) // 4)
        else:
            yield portion


def _flattened(segment: list[Any]) -> Iterator[Any]:
    for stored in slots_in(segment):
        blocks = blocks_of(stored)
        if type(stored[0]) is not bytes:
            yield from (sum(map(len, blocks)) // 3, None, None)
        yield from chain.from_iterable(blocks)


class CommitRestorer(Restorer):
    """Restores a store with an overlay, from the chunks of a commit or of a snapshot.

    :param large_bytes: the base has all values of the history with this length or more.
    :ivar overlay: the caller sets its base; for a snapshot, before the first chunk after the records.
    """

    def __init__(self, large_bytes: int) -> None:
        super().__init__(OverlayRecords)
        self._records.large_bytes = large_bytes
        self.overlay = cast(OverlayRecords, self._records).overlay
        self._first_revision: int | None = None
        self._past: list[list[Any]] = []
        self._unpaired: dict[Record, Record] = {}  # each is also the previous record of its key's next change

    def feed(self, chunk: bytes) -> None:
        if chunk_kind(chunk) not in (SUMS, PAST, LEASED):
            super().feed(chunk)
            return
        kind, *contents = msgpack.unpackb(chunk, use_list=False)
        if kind == PAST:
            self._past.append([self._shared(part) if type(part) is tuple else part for part in contents[0]])
        elif kind == SUMS:
            self._records.weight, usage, self._first_revision = contents
            self._records.usage.restore(usage)
        else:
            for key, lease in zip(*contents, strict=True):
                self._leases.attach(lease, key)

    def _shared(self, record: Record) -> Record:
        """Return one object for both occurrences of a record; two would double the memory of the history."""
        if len(record[0]) >= self._records.large_bytes:
            record = without_value(record, self._records.large_bytes)
        return self._unpaired.pop(record, None) or self._unpaired.setdefault(record, record)

    def _finish_history(self) -> None:
        self._unpaired = {}
        if self._first_revision is None:
            super()._finish_history()
            return
        slots: Iterator[Any] = slots_in(chain.from_iterable(self._past))
        segments: deque[tuple[list[Any], int]] = deque()
        segment: list[Any] = []
        tombstones = self._records.tombstones
        revision, size_bytes = self._first_revision, 0
        for slot in slots:
            changes = list(islice(slots, slot[0])) if type(slot[0]) is int else [slot]
            for key, record, _ in changes:
                if record is None:
                    tombstones.add(key, revision)
                else:
                    size_bytes += RECORD_BYTES + len(key) + value_bytes(record)
                    if tombstones.size:
                        tombstones.remove(key)
            segment += stored_revision(changes)
            revision += 1
            if len(segment) == 3 * SEGMENT_REVISIONS or size_bytes >= SEGMENT_BYTES:
                segments.append((segment, size_bytes))
                segment, size_bytes = [], 0
        if self.header is None or revision != self.header.revision + 1:
            raise ValueError(f"it ends at revision {revision - 1}")
        segments.append((segment, size_bytes))
        self._records.history = History.restored(segments, revision)
