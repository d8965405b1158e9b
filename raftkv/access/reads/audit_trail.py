"""The audit trail of a state: who has changed which key or account, and when.

It has the revisions in the history that have an author, and the last changes of the accounts. It has no values.
"""

import heapq
import re
from bisect import bisect_left
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftkv.common.key_text import key_fields
from raftkv.errors import BadRequest, Compacted
from raftkv.kvstore.namespaces import Namespace, number_of

if TYPE_CHECKING:
    from raftkv.kvstore.displaced_changes import AccountChange
    from raftkv.kvstore.store import Store

_MAX_LOOKS: Final = 5_000  # entries that one page checks: some milliseconds
_CHANGES_AT_ONCE: Final = 1_000
_POSITION: Final = re.compile(r"([0-9]{1,19})\.([01])\.([0-9]{1,19})")

#: The order of the trail: a revision; then 0 and the place of a key in it, or 1 and the number of an account change.
Position = tuple[int, int, int]


class AuditEntry(NamedTuple):
    """One change.

    :ivar action: ``put`` or ``delete`` of ``key`` in ``namespace``, or the change of the account with ``name``, such
        as ``set_user``. It is empty for a revision that changes no key; no query selects these.
    """

    position: Position
    wall_ms: int
    user: str
    token: str
    address: str
    action: str
    namespace: str = ""
    key: bytes = b""
    name: str = ""

    def document(self) -> dict[str, Any]:
        """Return it as the HTTP API shows it."""
        time = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=self.wall_ms)
        return {
            "revision": self.position[0],
            "time": time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "user": self.user,
            "token": self.token or None,
            "address": self.address or None,
            "action": self.action,
            "namespace": self.namespace or None,
            **(key_fields(self.key) if self.key else {"key": None}),
            **({"name": self.name} if self.name else {}),
        }


class AuditQuery(NamedTuple):
    """Selects entries; an empty field selects all. With a prefix or a namespace, there are no account changes."""

    prefix: bytes = b""
    user: str = ""
    namespace: str = ""
    from_revision: int = 0

    def selects(self, entry: AuditEntry) -> bool:
        """Return whether an entry belongs to the answer."""
        return (
            bool(entry.action)
            and entry.position[0] >= self.from_revision
            and entry.key.startswith(self.prefix)
            and self.user in ("", entry.user)
            and self.namespace in ("", entry.namespace)
        )


class AuditPage(NamedTuple):
    """A part of the trail, the oldest entry first.

    :ivar next: the position of the next page; ``None`` after the last one. Other pages may be short or empty.
    :ivar since_revision: the changes of keys are complete from this revision on.
    """

    entries: list[AuditEntry]
    next: str | None
    since_revision: int


def audit_page(store: Store, query: AuditQuery, *, limit: int, position: str = "") -> AuditPage:
    """Return up to ``limit`` entries.

    :param position: ``next`` of the previous page.
    :raises BadRequest: it is malformed.
    :raises Compacted: the changes that follow it were compacted since the previous page.
    """
    start: Position = (query.from_revision, 0, 0)
    if position:
        found = _POSITION.fullmatch(position)
        if found is None:
            raise BadRequest("continue: expected the token of the previous page")
        start = (int(found[1]), int(found[2]), int(found[3]))
        if not start[1] and start[0] < store.compact_revision:
            raise Compacted(store.compact_revision)
    entries: list[AuditEntry] = []
    for looks, entry in enumerate(entries_from(store, start)):
        if len(entries) >= limit or looks >= _MAX_LOOKS:
            return AuditPage(entries, "{}.{}.{}".format(*entry.position), _since_revision(store))
        if query.selects(entry):
            entries.append(entry)
    return AuditPage(entries, None, _since_revision(store))


def entries_from(store: Store, start: Position) -> Iterator[AuditEntry]:
    """Yield all entries from a position on. The store must not change meanwhile."""
    return iter(heapq.merge(_key_changes(store, start), _account_changes(store, start)))


def _since_revision(store: Store) -> int:
    return max(store.authors.first_revision or store.revision + 1, store.compact_revision)


def _key_changes(store: Store, start: Position) -> Iterator[AuditEntry]:
    for revision in range(max(start[0] + start[1], _since_revision(store)), store.revision + 1):
        _, wall_ms, author = store.authors.of(revision)
        place = start[2] if revision == start[0] else 0
        while changes := store.changes_of(revision, place, _CHANGES_AT_ONCE, with_values=False):
            for key, record, _ in changes:
                number, action = number_of(key), "delete" if record is None else "put"
                namespace = store.accounts.namespace_by_number(number) or Namespace(f"(removed {number})", number)
                yield AuditEntry((revision, 0, place), wall_ms, *author, action, namespace.name, namespace.strip(key))
                place += 1
        if not place:
            yield AuditEntry((revision, 0, 0), wall_ms, *author, "")  # counts towards the work of a page


def _account_changes(store: Store, start: Position) -> Iterator[AuditEntry]:
    displaced, rows, numbers = (
        store.accounts.displaced.changes,
        store.accounts.changes.rows,
        store.accounts.change_numbers(),
    )
    first_number = bisect_left(numbers, start, key=lambda each: _position(rows[each]))
    older = displaced[bisect_left(displaced, start, key=_position) :]
    for change in chain(older, map(rows.__getitem__, numbers[first_number:])):
        yield AuditEntry(_position(change), change.wall_ms, *change.author, change.action, name=change.name)


def _position(change: AccountChange) -> Position:
    return (change.revision, 1, change.number)
