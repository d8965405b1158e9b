"""Converts a commit into the chunks of a snapshot without loading its state, which may fill the node's memory."""

from array import array
from collections.abc import Container, Iterator
from itertools import chain, islice
from typing import Any

import msgpack

from raftkv.engine.engine_interface import EngineTable
from raftkv.kvstore.commit_chunks import LEASED, PAST, SUMS, chunk_kind
from raftkv.kvstore.revision_slots import Slot, slots_in
from raftkv.kvstore.snapshot_chunks import END, SnapshotError, SnapshotHeader, history_chunks, record_chunks, with_end
from raftkv.snapshot.snapshot_file import FramePlace, SnapshotReader


class CommitExport:
    """Reads a commit once to find its parts, since a snapshot has the history in the opposite order.

    :param skipped: the kinds of chunks that describe the table.
    :raises SnapshotError: the commit contradicts itself.
    """

    def __init__(self, reader: SnapshotReader, *, skipped: Container[int]) -> None:
        self._reader = reader
        self._past: list[FramePlace] = []
        self._others: list[FramePlace] = []  # of the chunks that a snapshot has too
        self._counts = array("L")  # of the changes in each revision
        self._weight = first_revision = 0
        chunks = reader.placed_chunks()
        self._header = SnapshotHeader.unpacked(_unpacked(next(chunks)[1]))

        def past() -> Iterator[tuple[Any, ...]]:
            nonlocal first_revision
            for place, chunk in chunks:
                if (kind := chunk_kind(chunk)) == PAST:
                    self._past.append(place)
                    yield _unpacked(chunk)[1]
                elif kind == SUMS:
                    _, self._weight, _, first_revision = _unpacked(chunk)
                elif kind not in (LEASED, END) and kind not in skipped:
                    self._others.append(place)

        keys = islice(chain.from_iterable(past()), 0, None, 3)
        for key in keys:
            self._counts.append(1 if type(key) is bytes else sum(1 for _ in islice(keys, key)))
        if (last_revision := first_revision + len(self._counts) - 1) != self._header.revision:
            raise SnapshotError(f"the history of the commit ends at revision {last_revision}")

    def chunks(self, table: EngineTable) -> Iterator[bytes]:
        """Yield the snapshot.

        :raises SnapshotError: the records of the table do not match the commit.
        """
        records = ((key, _unpacked(packed)) for key, packed in table.items(b"", None))
        return with_end(
            chain(
                [self._header.pack()],
                record_chunks(records, self._weight),
                history_chunks(self._history(), self._header.compact_revision),
                map(self._reader.chunk_at, self._others),
            )
        )

    def _history(self) -> Iterator[tuple[int, Slot | None]]:
        # Only for old data: a commit of 0.1.0 may divide a change between two chunks.
        parts = chain.from_iterable(reversed(_unpacked(self._reader.chunk_at(at))[1]) for at in reversed(self._past))
        backwards: Iterator[Any] = slots_in(parts)
        slots = ((key, new, old) for old, new, key in backwards if type(key) is bytes)
        for age, count in enumerate(reversed(self._counts)):
            for slot in islice(slots, count) if count else [None]:
                yield self._header.revision - age, slot


def _unpacked(packed: bytes) -> Any:
    return msgpack.unpackb(packed, use_list=False)
