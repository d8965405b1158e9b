"""Queries that a real store and the reference store can both answer, and comparisons of their whole states.

A :class:`Query` is answered by a :class:`~raftkv.kvstore.Store`, and by a :class:`Moment`, which is the reference store
after one entry of the log. The answers must be equal.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import msgpack

from raftkv.errors import Compacted, FutureRevision
from raftkv.kvstore import Store
from raftkv.kvstore.commands import SMALL_ANSWER_BYTES
from tests.simulator.reference_store import ReferenceStore, Row, Rows, in_range


@dataclass(frozen=True, slots=True)
class Moment:
    """The state of the reference store after one entry.

    :ivar leases: by lease, its duration and its end.
    :ivar queues: by lock, its tickets: number, token, lease and label.
    :ivar past: by revision, all records.
    :ivar order: by revision, the changed keys in order.
    """

    revision: int
    compact_revision: int
    cluster_time_ms: int
    leases: Mapping[int, tuple[int, int]]
    queues: Mapping[bytes, tuple[tuple[int, int, int, bytes], ...]]
    past: Mapping[int, Rows]
    order: Mapping[int, list[bytes]]

    @classmethod
    def of(cls, reference: ReferenceStore) -> Moment:
        """Return the present state of a store, unaffected by later changes."""
        return cls(
            revision=reference.revision,
            compact_revision=reference.compact_revision,
            cluster_time_ms=reference.cluster_time_ms,
            leases={number: lease[:2] for number, lease in reference.leases.items()},
            queues={
                name: tuple((ticket.number, ticket.token, ticket.lease, ticket.label) for ticket in queue)
                for name, queue in reference.queues.items()
                if queue
            },
            past=reference.past,
            order=reference.order,
        )

    def rows(self, revision: int) -> Rows:
        """Return the records of a revision; 0 for the latest.

        :raises Compacted: the revision was compacted.
        :raises FutureRevision: there is no such revision yet.
        """
        if revision > self.revision:
            raise FutureRevision(self.revision)
        if revision and revision < self.compact_revision:
            raise Compacted(self.compact_revision)
        return self.past[revision or self.revision]


class Query(Protocol):
    """A read that both stores can answer; refusals are raised as errors."""

    def ask(self, store: Store) -> Any:
        """Return the answer of a store."""

    def expected(self, moment: Moment) -> Any:
        """Return the correct answer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GetQuery:
    """The record of a key at a revision."""

    key: bytes
    revision: int

    def ask(self, store: Store) -> Any:
        return store.get(self.key, self.revision)

    def expected(self, moment: Moment) -> Any:
        return moment.rows(self.revision).get(self.key)


@dataclass(frozen=True, slots=True, kw_only=True)
class PageQuery:
    """A page of a range; the fields are those of ``Store.page``."""

    start: bytes
    end: bytes
    limit: int
    revision: int = 0
    reverse: bool = False
    prefix: bytes = b""
    delimiter: bytes = b""

    def ask(self, store: Store) -> Any:
        page = store.page(
            self.start,
            self.end,
            self.limit,
            revision=self.revision,
            reverse=self.reverse,
            prefix=self.prefix,
            delimiter=self.delimiter,
        )
        return page.items, page.folders, page.next

    def expected(self, moment: Moment) -> Any:
        groups: dict[bytes, list[tuple[bytes, Row]]] = {}
        rows = in_range(moment.rows(self.revision), self.start, self.end)
        for key, row in reversed(rows) if self.reverse else rows:
            groups.setdefault(self._folder_of(key) or key, []).append((key, row))
        shown, left = list(groups.items())[: self.limit], list(groups.items())[self.limit :]
        items = [group[0] for label, group in shown if self._folder_of(group[0][0]) is None]
        folders = [label for label, group in shown if self._folder_of(group[0][0]) is not None]
        return items, folders, self._next(shown, left)

    def _folder_of(self, key: bytes) -> bytes | None:
        head, found, _ = key[len(self.prefix) :].partition(self.delimiter) if self.delimiter else (key, b"", b"")
        return self.prefix + head + found if found and key.startswith(self.prefix) else None

    def _next(self, shown: list[Any], left: list[Any]) -> bytes | None:
        if not left:
            return None
        following: bytes = left[0][1][0][0]
        if not self.reverse:
            return following
        last: bytes = shown[-1][1][-1][0]
        return following + b"\0" if self.delimiter else last


@dataclass(frozen=True, slots=True, kw_only=True)
class Count:
    """The number of keys in a range at a revision; 0 for the latest."""

    start: bytes
    end: bytes
    revision: int = 0

    def ask(self, store: Store) -> Any:
        return store.count(self.start, self.end, self.revision)

    def expected(self, moment: Moment) -> Any:
        return len(in_range(moment.rows(self.revision), self.start, self.end))


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes:
    """The changes of some revisions, as watches return them."""

    from_revision: int
    limit: int

    def ask(self, store: Store) -> Any:
        return [
            (revision, [tuple(change) for change in changes])
            for revision, changes in store.changes(self.from_revision, self.limit)
        ]

    def expected(self, moment: Moment) -> Any:
        if self.from_revision < moment.compact_revision:
            raise Compacted(moment.compact_revision)
        stop = min(self.from_revision + self.limit, moment.revision + 1)
        found = []
        for revision in range(self.from_revision, stop):
            before, after = moment.past[revision - 1], moment.past[revision]
            found.append((revision, [(key, after.get(key), before.get(key)) for key in moment.order[revision]]))
        return found


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseOf:
    """A lease with its keys."""

    lease: int

    def ask(self, store: Store) -> Any:
        view = store.lease(self.lease)
        return None if view is None else (view.ttl_ms, view.deadline_ms, store.lease_keys(self.lease, limit=1000))

    def expected(self, moment: Moment) -> Any:
        if self.lease not in moment.leases:
            return None
        keys = sorted(key for key, row in moment.rows(0).items() if row[4] == self.lease)
        return (*moment.leases[self.lease], keys)


@dataclass(frozen=True, slots=True, kw_only=True)
class LockOf:
    """The holder of a lock: token, lease and ticket, the number of waiting clients, and its label."""

    name: bytes

    def ask(self, store: Store) -> Any:
        view = store.lock(self.name)
        return None if view is None else (view.token, view.lease, view.ticket, view.waiting, view.label)

    def expected(self, moment: Moment) -> Any:
        queue = moment.queues.get(self.name)
        if queue is None:
            return None
        number, token, lease, label = queue[0]
        return (token, lease, number, len(queue) - 1, label)


@dataclass(frozen=True, slots=True, kw_only=True)
class TicketOf:
    """The state of a ticket: lock, token (0 while it waits) and lease."""

    ticket: int

    def ask(self, store: Store) -> Any:
        view = store.ticket(self.ticket)
        return None if view is None else (view.name, view.token, view.lease)

    def expected(self, moment: Moment) -> Any:
        for name, queue in moment.queues.items():
            for number, token, lease, _ in queue:
                if number == self.ticket:
                    return (name, token, lease)
        return None


def is_of_the_past(query: Query) -> bool:
    """Return whether a query reads past revisions."""
    return isinstance(query, Changes) or (isinstance(query, GetQuery | PageQuery | Count) and query.revision > 0)


def answer_of(query: Query, asked: Store | Moment) -> Any:
    """Return the answer of a store; for a refusal, the code of the error with its revision."""
    try:
        return query.ask(asked) if isinstance(asked, Store) else query.expected(asked)
    except Compacted as error:
        return error.code, error.compact_revision
    except FutureRevision as error:
        return error.code, error.revision


_ALL = 1_000_000


def difference(store: Store, reference: ReferenceStore) -> str:
    """Return the first difference in words; empty if the states are equal."""
    for what, found, expected in _facts(store, reference):
        if found != expected:
            return f"{what}: {found}, but {expected} in the reference store"
    return ""


def _facts(store: Store, reference: ReferenceStore) -> Iterator[tuple[str, Any, Any]]:
    yield (
        "revision, compact revision, cluster time",
        (store.revision, store.compact_revision, store.cluster_time_ms),
        (reference.revision, reference.compact_revision, reference.cluster_time_ms),
    )
    yield "records", list(store.scan(b"", None, _ALL)), reference.range(b"", None)
    yield "number of keys", (store.key_count, store.count(b"", None)), (len(reference.records),) * 2
    yield "number of sessions", store.session_count, len(reference.sessions)
    sizes = [
        len(mark + msgpack.packb(result)) for _, kept in reference.sessions.values() for mark, result in kept.values()
    ]
    large_bytes = sum(size for size in sizes if size > SMALL_ANSWER_BYTES)
    yield "size of large answers", store.sessions.large_bytes, large_bytes
    leases = [
        (n, ttl_ms, end, len(reference.lease_keys(n))) for n, (ttl_ms, end, _) in sorted(reference.leases.items())
    ]
    yield "leases", store.leases(limit=_ALL), leases
    for lease, *_ in leases:
        yield f"keys of lease {lease}", store.lease_keys(lease, limit=_ALL), reference.lease_keys(lease)
    held = [(name, queue) for name, queue in sorted(reference.queues.items()) if queue]
    locks = [
        (name, queue[0].token, queue[0].lease, queue[0].number, len(queue) - 1, queue[0].label) for name, queue in held
    ]
    yield "locks", store.locks(limit=_ALL), locks
    for _, queue in held:
        for ticket in queue:
            view = store.ticket(ticket.number)
            found = None if view is None else (view.token, view.lease)
            yield f"ticket {ticket.number}", found, (ticket.token, ticket.lease)
    yield (
        "feature level, alarms",
        (store.feature_level, store.alarms),
        (reference.feature_level, tuple(sorted(reference.alarms))),
    )
    yield "number of tickets", store.ticket_count, sum(len(queue) for _, queue in held)
    yield "next deadline", store.next_deadline_ms, reference.next_deadline_ms()


def past_difference(store: Store, reference: ReferenceStore, *, step: int = 1) -> str:
    """Return the first past revision that differs, in words; empty if there is none.

    :param step: compare only every so many revisions.
    """
    moment = Moment.of(reference)
    for revision in range(max(reference.compact_revision, 1), reference.revision + 1, step):
        for query in (
            PageQuery(start=b"", end=b"", limit=_ALL, revision=revision),
            Changes(from_revision=revision, limit=1),
        ):
            found, expected = answer_of(query, store), answer_of(query, moment)
            if found != expected:
                return f"{query}: {found}, but {expected} in the reference store"
    return ""
