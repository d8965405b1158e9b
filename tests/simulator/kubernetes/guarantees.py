"""The guarantees of etcd's API, as checks of single responses against the reference store.

Each function and method raises :exc:`Violation`. They run when the client receives the response.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from raftkv.etcd.etcd_messages import EventType
from raftkv.kvstore import prefix_end
from tests.simulator.checkers import Violation
from tests.simulator.reference_store import ReferenceStore, Row


def _row(kv: Any) -> Row:
    return (kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def _rows(kvs: Iterable[Any]) -> list[tuple[bytes, Row]]:
    return [(kv.key, _row(kv)) for kv in kvs]


def _mod_revision(row: Row | None) -> int:
    return row[2] if row else 0


def check_current(reference: ReferenceStore, revision: int, *, at_least: int) -> None:
    """Check the revision of a linearizable call, which began when ``at_least`` was committed."""
    if not at_least <= revision <= reference.revision:
        raise Violation("read misses a write", f"revision {revision}, expected {at_least} to {reference.revision}")


def merged_parts(request: dict[str, Any], responses: Sequence[Any]) -> Any:
    """Return the response of a Range for those of a RangeStream, if Kubernetes can read them."""
    *earlier, last = parts = [each.range_response for each in responses]
    has_only_records = all([field.name for field, _ in each.ListFields()] == ["kvs"] for each in earlier)
    if not has_only_records or (last.more and not last.kvs):
        raise Violation("wrong read", f"{request} has the parts {parts}")
    return type(last).FromString(b"".join([each.SerializeToString() for each in parts]))


def check_page(reference: ReferenceStore, request: dict[str, Any], response: Any) -> None:
    """Check the response to a Range: all pages of a list show the revision of the first."""
    revision, key = request["revision"] or response.header.revision, request["key"]
    rows = reference.range(key, request["range_end"] or key + b"\0", revision)
    limit = request["limit"] or len(rows)
    expected = (rows[:limit], len(rows), len(rows) > limit)
    if (found := (_rows(response.kvs), response.count, response.more)) != expected:
        raise Violation("wrong read", f"{request} at {revision} returns {found}, not {expected}")


@dataclass(frozen=True, slots=True)
class Swap:
    """A transaction that writes a key if it has a mod revision, and otherwise reads it.

    :ivar value: unique in a run; ``None`` deletes.
    """

    key: bytes
    mod_revision: int
    value: bytes | None

    def check(self, reference: ReferenceStore, response: Any) -> None:
        """Check its response."""
        revision = response.header.revision
        row = reference.past[revision].get(self.key)
        if response.succeeded:
            before = reference.past[revision - 1].get(self.key)
            is_right = _mod_revision(before) == self.mod_revision and (row[0] if row else None) == self.value
        else:
            read = _rows(response.responses[0].response_range.kvs)
            is_right = _mod_revision(row) != self.mod_revision and read == ([(self.key, row)] if row else [])
        if not is_right:
            raise Violation("compare and swap", f"{self}: succeeded is {response.succeeded} at {revision}, with {row}")


def check_swaps(reference: ReferenceStore, swaps: dict[bytes, Swap]) -> None:
    """Check that no put has replaced another revision than it compared, even if its client got no response.

    :param swaps: by value.
    """
    for revision in range(1, reference.revision + 1):
        for _, row, before in reference.changes(revision):
            if row and row[0] in swaps and swaps[row[0]].mod_revision != _mod_revision(before):
                raise Violation("compare and swap", f"{swaps[row[0]]} replaces {before} at {revision}")


class CompactionRule:
    """After a client has compacted twice, the cluster does not compact by itself.

    A compaction that the leader had decided on before the second call may still follow it in the log.
    """

    def __init__(self, reference: ReferenceStore) -> None:
        self._reference = reference
        self._successes = 0
        self._allowed = 0  # the highest compact revision

    @property
    def is_in_force(self) -> bool:
        """Whether a call has succeeded that began after another one had."""
        return self._successes >= 2

    def requested(self, revision: int) -> None:
        """A call begins; there is only one at a time."""
        self._allowed = max(self._allowed, revision)

    def succeeded(self, revision: int) -> None:
        """The call has succeeded."""
        if self._reference.compact_revision < revision:
            raise Violation("wrong answer", f"revision {revision} was not compacted")
        self._successes += 1
        if self._successes == 2:
            self._allowed = self._reference.revision

    def check(self) -> None:
        """Check the compact revision."""
        if self.is_in_force and (found := self._reference.compact_revision) > self._allowed:
            raise Violation("early compaction", f"compacted up to {found}; the client allows {self._allowed}")


class WatchedPrefix:
    """What one watch has received, over all its streams.

    :ivar position: all events up to this revision have arrived; ``None`` until a watch of the present has begun.
    """

    def __init__(self, reference: ReferenceStore, prefix: bytes, position: int | None) -> None:
        self.prefix = prefix
        self.position = position
        self._reference = reference
        self._at_least = 0
        self._received: set[int] = set()
        self._is_resuming = False

    def request(self, node_revision: int) -> dict[str, Any]:
        """Return the request that begins or resumes it.

        :param node_revision: the last revision that the node has reported. A new watch must not begin earlier. It may
            begin before the cluster's revision: as in etcd, a node without a leader starts a watch at its own.
        """
        self._at_least = node_revision
        first = 0 if self.position is None else self.position + 1
        keys = {"key": self.prefix, "range_end": prefix_end(self.prefix)}
        return {**keys, "start_revision": first, "prev_kv": True, "progress_notify": True}

    def created(self, revision: int) -> None:
        """A node has accepted the request."""
        self._is_resuming = self.position is not None
        if self.position is None:
            if not self._at_least <= revision <= self._reference.revision:
                raise Violation("stale watch", self._of(f"begins after {revision}; the node had {self._at_least}"))
            self.position = revision

    def changed(self, events: Sequence[Any]) -> None:
        """A response with events has arrived."""
        revisions = [event.kv.mod_revision for event in events]
        if revisions != sorted(revisions):
            raise Violation("watch order", self._of(f"a response has the revisions {revisions}"))
        for revision, part in groupby(events, lambda event: event.kv.mod_revision):
            self._check_next(revision)
            self._check_events(revision, [*part])
            self._received.add(revision)
            self.position, self._is_resuming = revision, False

    def progress(self, revision: int) -> None:
        """A progress notification has arrived. Go's client resumes after it, even if it has seen later revisions."""
        assert self.position is not None  # for mypy
        if revision < self.position:
            raise Violation("watch order", self._of(f"progress goes back to {revision}"))
        if revision > self._reference.revision or self._missing(revision):
            raise Violation("watch bookmark", self._of(f"progress {revision} overtakes an event"))
        self.position = revision

    def compacted(self, compact_revision: int) -> None:
        """The node has cancelled the watch."""
        if not (self.position or 0) + 1 < compact_revision <= self._reference.compact_revision:
            raise Violation("watch compacted", self._of(f"cancelled with the compact revision {compact_revision}"))

    def _check_next(self, revision: int) -> None:
        assert self.position is not None  # for mypy
        missing = self._missing(revision - 1)
        if self._is_resuming and (missing or revision <= self.position):
            raise Violation("watch resumed", self._of(f"resumes with {revision}, without {missing}"))
        if revision in self._received:
            raise Violation("watch unique", self._of(f"{revision} arrives again"))
        if revision <= self.position:
            raise Violation("watch order", self._of(f"{revision} arrives"))
        if missing:
            raise Violation("watch reliable", self._of(f"{revision} arrives before {missing}"))

    def _check_events(self, revision: int, events: list[Any]) -> None:
        expected = self._changes(revision)
        found = [
            (
                event.kv.key,
                None if event.type == EventType.DELETE else _row(event.kv),
                _row(event.prev_kv) if event.HasField("prev_kv") else None,
            )
            for event in events
        ]
        if found == expected:
            return
        text = self._of(f"{revision} has {found}, not {expected}")
        if len(set(found)) < len(found):
            raise Violation("watch unique", text)
        if set(found) < set(expected):
            raise Violation("watch atomic", text)
        if [each[:2] for each in found] == [each[:2] for each in expected]:
            raise Violation("previous value", text)
        raise Violation("watch reliable", text)

    def _changes(self, revision: int) -> list[tuple[bytes, Row | None, Row | None]]:
        changes = self._reference.changes(revision) if revision <= self._reference.revision else []
        return [each for each in changes if each[0].startswith(self.prefix)]

    def _missing(self, up_to: int) -> list[int]:
        return [each for each in range((self.position or 0) + 1, up_to + 1) if self._changes(each)]

    def _of(self, what: str) -> str:
        return f"watch of {self.prefix!r} at {self.position}: {what}"
