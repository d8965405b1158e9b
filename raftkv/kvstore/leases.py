"""The leases, their deadlines and their keys.

Times are cluster times from the log. A lease is no longer valid after its deadline, but it ends only with a command in
the log (B34, B37); ``lease_commands`` executes it.

A lease is a tuple that is replaced as a whole, so a snapshot needs only a copy of the dictionary. Its keys are not part
of a snapshot, since each record has the number of its lease.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from itertools import chain
from math import inf
from typing import Final

from raftkv.kvstore import digest
from raftkv.kvstore.callers import ANONYMOUS_USER, Author
from raftkv.kvstore.ordered_keys import OrderedKeys
from raftkv.kvstore.weak_callbacks import weakly
from raftkv.kvstore.work_steps import Steps, WorkBudget, complete

Lease = tuple[int, int, int]  #: time to live in milliseconds, deadline in cluster time, kind

# Kinds: part of the format.
GRANTED: Final = 0  # created by a client
OF_KEY: Final = 1  # created by a put for its key; ends when it has neither a key nor a ticket
OF_LOCK: Final = 2  # created for the ticket with the same number; ends with it
OF_RESTORED_KEY: Final = 3  # was OF_KEY before a restore or recovery; it is the same, but refuses keepalives
_OF_KEYS: Final = (OF_KEY, OF_RESTORED_KEY)

FEW_KEYS: Final = 64  #: of a small lease or delete: so many are sorted for each request, and wait for no memory
_MOVED_AT_ONCE: Final = 8  # entries of an old heap, for each new deadline

PackedLease = tuple[int, int, int, int]  #: its number, then the lease
_Owner = tuple[int, int, int]  # numbers of a lease or ticket, its user and its namespace


class Deadlines:
    """Finds the number with the earliest deadline, although deadlines can be extended and numbers can end.

    Renewals and ends do not touch the heap. An entry is corrected when its noted deadline is due, and a heap with
    mostly ended numbers is moved to a new one. Both happen in steps, since they can concern all numbers at once.

    :param deadline: a method of the owner that returns the current deadline of a number; ``None`` if it has ended.
    """

    __slots__ = ("_deadline", "_heap", "_moved", "_old")

    def __init__(self, deadline: Callable[[int], int | None]) -> None:
        self._deadline = weakly(deadline)
        self._heap: list[tuple[int, int]] = []
        self._old: list[tuple[int, int]] = []  # a heap too, whose entries are moved from its end
        self._moved: set[int] = set()  # a number that was used again has several entries

    def add(self, at_ms: int, number: int, alive: int) -> None:
        """Add a number with its first deadline.

        :param alive: how many numbers there are, to decide when to remove ended ones.
        """
        heapq.heappush(self._heap, (at_ms, number))
        if self._old:
            self._move_some()
        elif len(self._heap) > 2 * alive + 64:
            self._old = self._heap
            self._heap = []
            self._moved.clear()

    def _move_some(self) -> None:
        for _, number in self._old[-_MOVED_AT_ONCE:]:
            if (at_ms := self._deadline(number)) is not None and number not in self._moved:
                self._moved.add(number)
                heapq.heappush(self._heap, (at_ms, number))
        del self._old[-_MOVED_AT_ONCE:]
        if not self._old:
            self._moved.clear()

    def next_due(self, now_ms: float, budget: WorkBudget) -> Steps[int | None]:
        """Return the number whose deadline has passed first, the smallest one if there are several, or ``None``."""
        while self._heap or self._old:
            heap = self._heap if not self._old or (self._heap and self._heap[0] < self._old[0]) else self._old
            at_ms, number = heap[0]
            present = self._deadline(number)
            if present is None:
                heapq.heappop(heap)
            elif at_ms > now_ms:
                break
            elif present == at_ms:
                return number
            else:
                heapq.heapreplace(heap, (present, number))
            yield from budget.spend(1)
        return None

    def due(self, now_ms: int) -> list[int]:
        """Return all numbers whose deadline has passed, in any order. It visits all entries, and changes none."""
        noted = {number for at_ms, number in chain(self._old, self._heap) if at_ms <= now_ms}
        return [number for number in noted if (at_ms := self._deadline(number)) is not None and at_ms <= now_ms]

    def due_in_order(self, now_ms: int) -> Iterator[int | None]:
        """Yield them in order, and ``None`` for each other entry that is visited, so that a caller can stop early."""
        heaps, seen = (self._heap, self._old), set()
        # Each item is an entry with its heap and its place there; a corrected one has no place.
        front = sorted([(*heap[0], which, 0) for which, heap in enumerate(heaps) if heap])
        while front and front[0][0] <= now_ms:
            at_ms, number, which, place = heapq.heappop(front)
            for child in range(2 * place + 1, min(2 * place + 3, len(heaps[which]))) if place >= 0 else ():
                heapq.heappush(front, (*heaps[which][child], which, child))
            present = self._deadline(number)
            if present == at_ms and number not in seen:
                seen.add(number)
                yield number
                continue
            if present is not None and present > at_ms:
                heapq.heappush(front, (present, number, which, -1))
            yield None

    def earliest_ms(self) -> int | None:
        """Return the earliest deadline, or ``None``. That may take long."""
        number = complete(self.next_due(inf, WorkBudget()))
        return None if number is None else self._deadline(number)


class Leases:
    """All leases, the keys of each one, and their sum in the digest.

    :ivar weight: sum over the leases of :func:`raftkv.kvstore.digest.numbered_weight`.
    :ivar named_by_tickets: the leases of holders of locks and of waiting clients.
    :ivar deadlines: finds the leases that are due.
    :ivar changing: the leases that have gained or lost a key in the incomplete revision.
    :ivar owners: number, user and namespace of each lease and ticket, except those of ``anonymous`` in ``default``.
    :ivar foreign_keys: the keys that an administrator has attached to another user's lease, with that lease. Like the
        authors of revisions, they are in snapshots but not in the digest, and no command's effect depends on them.
    """

    __slots__ = (
        "__weakref__",
        "_by_number",
        "_by_owner",
        "_counts",
        "_detached",
        "_keys",
        "_ordered",
        "_ordered_bytes",
        "changing",
        "deadlines",
        "foreign_keys",
        "named_by_tickets",
        "owners",
        "weight",
    )

    def __init__(self) -> None:
        self.weight = 0
        self.named_by_tickets: Container[int] = ()
        self.owners: digest.DigestedTable[int, _Owner] = digest.DigestedTable(self._owner_changed)
        self._counts: Counter[tuple[int, int]] = Counter()  # by namespace and kind
        self._by_number: dict[int, Lease] = {}
        self._by_owner: dict[int, dict[int, OrderedKeys]] = {}  # the numbers as bytes, by namespace and user
        self._keys: dict[int, set[bytes]] = {}  # for leases that have keys
        self._ordered: dict[int, OrderedKeys] = {}  # the same keys, for leases that have had many
        self._ordered_bytes: dict[int, int] = {}  # the sum of their lengths
        self.changing: set[int] = set()
        self.foreign_keys: dict[bytes, int] = {}
        self._detached: list[bytes] = []  # foreign keys that the incomplete revision has changed; it may be undone
        self.deadlines = Deadlines(self._deadline_of)

    def __len__(self) -> int:
        return len(self._by_number)

    def get(self, number: int) -> Lease | None:
        """Return a lease, even after its deadline."""
        return self._by_number.get(number)

    def owner(self, number: int) -> tuple[int, int] | None:
        """Return the numbers of the user and the namespace of a lease; ``None`` if it does not exist."""
        return self.owners.rows.get(number, (number, 0, 0))[1:] if number in self._by_number else None

    def is_usable_by(self, number: int, author: Author) -> bool:
        """Return whether an existing lease is in the author's namespace, and is its own or one of ``anonymous``.

        An administrator may also use those of other users.
        """
        row = self.owners.rows.get(number)
        if row is None:
            return not author[3]
        user, _, _, namespace, is_admin = author
        return row[2] == namespace and (row[1] == user or is_admin or row[1] == ANONYMOUS_USER)

    def with_owner(self, numbers: Iterable[int]) -> Iterator[int]:
        """Leave out the leases of ``anonymous`` in ``default``."""
        return filter(self.owners.rows.__contains__, numbers)

    def count_in(self, namespace: int, kind: int) -> int:
        """Return the number of leases of one kind in a namespace."""
        return self._counts[namespace, kind]

    def ends_with_key(self, number: int) -> bool:
        """Return whether a lease was created for a key, and has nothing but one key."""
        lease = self._by_number.get(number)
        return (
            bool(lease and lease[2] in _OF_KEYS and self.key_count(number) == 1) and number not in self.named_by_tickets
        )

    def is_alive(self, number: int, now_ms: int) -> bool:
        """Return whether a lease exists and its deadline has not passed."""
        lease = self._by_number.get(number)
        return lease is not None and lease[1] > now_ms

    def is_renewable(self, number: int, now_ms: int) -> bool:
        """Return whether a lease is alive, and accepts keepalives."""
        lease = self._by_number.get(number)
        return lease is not None and lease[1] > now_ms and lease[2] != OF_RESTORED_KEY

    def key_runs(self, number: int, start: bytes = b"") -> Iterable[list[bytes]]:
        """Return the keys of a lease from ``start`` on in order, as lists. The keys may change between two lists."""
        ordered = self._ordered.get(number)
        if ordered is not None:
            return ordered.runs(start, None)
        return [sorted([key for key in self._keys.get(number, ()) if key >= start])]

    def unordered_keys(self, number: int) -> Collection[bytes]:
        """Return the keys of a lease in any order."""
        return self._keys.get(number, ())

    def key_count(self, number: int) -> int:
        """Return the number of keys of a lease."""
        return len(self._keys.get(number, ()))

    def total_key_bytes(self, number: int) -> int:
        """Return the sum of the lengths of a lease's keys; only a few are visited."""
        return self._ordered_bytes.get(number) or sum(map(len, self.unordered_keys(number)))

    def largest(self) -> int:
        """Return the lease with the most keys; 0 if all have only a few."""
        return max(self._ordered, key=self.key_count, default=0)

    def has_large_due(self, now_ms: int) -> bool:
        """Return whether the deadline of a lease with more than a few keys has passed."""
        return any(self.key_count(number) > FEW_KEYS and not self.is_alive(number, now_ms) for number in self._ordered)

    def numbers(self) -> list[int]:
        """Return the numbers of all leases, in order."""
        return sorted(self._by_number)

    def numbers_after(self, after: int, namespace: int | None, users: Collection[int] | None) -> Iterator[int]:
        """Yield the greater numbers of the leases of some users in a namespace, in order; ``None`` stands for all."""
        start = min(max(after, 0), 2**64 - 1).to_bytes(8) + b"\0"
        runs = [chain.from_iterable(each.runs(start, None)) for each in self._owned(namespace, users)]
        return map(int.from_bytes, heapq.merge(*runs))

    def count_owned(self, namespace: int, users: Collection[int] | None) -> int:
        """Return how many such leases there are."""
        return sum([each.count(b"", None) for each in self._owned(namespace, users)])

    def _owned(self, namespace: int | None, users: Collection[int] | None) -> Iterator[OrderedKeys]:
        for by_user in self._by_owner.values() if namespace is None else [self._by_owner.get(namespace, {})]:
            yield from by_user.values() if users is None else [by_user[user] for user in by_user.keys() & users]

    # -- changes -------------------------------------------------------------------------------------------------

    def add(self, number: int, lease: Lease) -> None:
        """Add a lease with a new number.

        :raises TypeError: a field is not a number.
        """
        self.weight += digest.numbered_weight(number, lease)
        self._by_number[number] = lease
        self._count(number, self.owners.rows.get(number), lease, 1)
        self.deadlines.add(lease[1], number, len(self._by_number))

    def renew(self, number: int, now_ms: int) -> int:
        """Extend a lease by its time to live, and return that."""
        lease = self._by_number[number]
        ttl_ms, _, kind = lease
        renewed = (ttl_ms, now_ms + ttl_ms, kind)
        self.weight += digest.renewal_weight(number, lease, renewed)
        self._by_number[number] = renewed
        return ttl_ms

    def end_renewals(self, number: int) -> None:
        """Let the lease of a key refuse keepalives."""
        ttl_ms, deadline_ms, _ = lease = self._by_number[number]
        restored = self._by_number[number] = (ttl_ms, deadline_ms, OF_RESTORED_KEY)
        self.weight += digest.numbered_weight(number, restored) - digest.numbered_weight(number, lease)

    def drop(self, number: int) -> None:
        """Remove a lease without keys."""
        lease = self._by_number.pop(number)
        self.weight -= digest.numbered_weight(number, lease)
        self._count(number, self.owners.rows.get(number), lease, -1)
        self.owners.set(number, None)

    def forget_owners(self) -> None:
        """Let all leases belong to ``anonymous`` in ``default``."""
        self.foreign_keys.clear()
        for number in [*self.owners.rows]:
            self.owners.set(number, None)

    def _owner_changed(self, old: _Owner | None, new: _Owner | None) -> None:
        """Move an existing lease to its namespace: the owner of a chosen or restored one is set after it."""
        if (row := old or new) is not None and (lease := self._by_number.get(row[0])) is not None:
            self._count(row[0], old, lease, -1)
            self._count(row[0], new, lease, 1)

    def _count(self, number: int, owner: _Owner | None, lease: Lease, change: int) -> None:
        _, user, namespace = owner or (number, 0, 0)
        by_user = self._by_owner.setdefault(namespace, {})
        if (owned := by_user.get(user)) is None:
            owned = by_user[user] = OrderedKeys()
        (owned.add if change > 0 else owned.remove)(int.to_bytes(number, 8))
        if change < 0 and owned.is_empty:
            del by_user[user]
            if not by_user:
                del self._by_owner[namespace]
        group = (namespace, OF_KEY if lease[2] == OF_RESTORED_KEY else lease[2])
        self._counts[group] += change
        if not self._counts[group]:
            del self._counts[group]

    def attach(self, number: int, key: bytes) -> None:
        """Add a key to a lease."""
        keys = self._keys.get(number)
        if keys is None:
            self._keys[number] = {key}
            return
        keys.add(key)
        if (ordered := self._ordered.get(number)) is not None:
            ordered.add(key)
            self._ordered_bytes[number] += len(key)
        elif len(keys) > FEW_KEYS:
            ordered = self._ordered[number] = OrderedKeys()
            ordered.extend(sorted(keys))
            self._ordered_bytes[number] = sum(map(len, keys))

    def detach(self, number: int, key: bytes) -> None:
        """Remove a key from a lease; :meth:`remove_without_key` must follow."""
        keys = self._keys[number]
        keys.remove(key)
        self.changing.add(number)
        if key in self.foreign_keys:
            self._detached.append(key)
        if not keys:
            del self._keys[number]
            if number in self._ordered:
                del self._ordered[number], self._ordered_bytes[number]
        elif (ordered := self._ordered.get(number)) is not None:
            ordered.remove(key)
            self._ordered_bytes[number] -= len(key)

    def remove_without_key(self) -> None:
        """End a command: remove the leases that were created for a key and have lost it."""
        while self._detached:
            self._forget_if_detached(self._detached.pop())
        for number in self.changing:
            self.remove_if_unused(number)
        self.changing.clear()

    def remove_many_without_key(self, budget: WorkBudget) -> Steps[None]:
        """Do the same in steps."""
        while self._detached:
            self._forget_if_detached(self._detached.pop())
            yield from budget.spend(1)
        for number in self.changing:
            self.remove_if_unused(number)
            yield from budget.spend(1)
        self.changing.clear()

    def _forget_if_detached(self, key: bytes) -> None:
        if key not in self.unordered_keys(self.foreign_keys.get(key, 0)):
            self.foreign_keys.pop(key, None)

    def remove_if_unused(self, number: int) -> None:
        """Remove a lease that was created for a key, if it has neither a key nor a ticket any more.

        If a ticket uses the lease, the lease must remain: otherwise the lock would never be released.
        """
        if self._is_unused(number):
            self.drop(number)

    def _is_unused(self, number: int) -> bool:
        lease = self._by_number.get(number)
        return not (
            lease is None or lease[2] not in _OF_KEYS or number in self._keys or number in self.named_by_tickets
        )

    # -- snapshots -----------------------------------------------------------------------------------------------

    def capture(self) -> Iterator[PackedLease]:
        """Yield all current leases by number, even if writes follow before they are read."""
        captured = self._by_number.copy()
        return ((number, *captured[number]) for number in sorted(captured))

    def restore(self, packed: Iterable[PackedLease]) -> None:
        """Add leases of a snapshot.

        :raises ValueError: a number is used already or invalid.
        :raises TypeError: a value has the wrong type.
        """
        for number, ttl_ms, deadline_ms, kind in packed:
            if number in self._by_number or number <= 0 or ttl_ms <= 0 or kind not in (GRANTED, OF_LOCK, *_OF_KEYS):
                raise ValueError(f"duplicate or invalid lease: {(number, ttl_ms, deadline_ms, kind)}")
            self.add(number, (ttl_ms, deadline_ms, kind))

    def discard(self, limit: int) -> bool:
        """Free about ``limit`` leases of a state that is no longer used; return whether more are left."""
        for mapping in (self._by_number, self._keys, self._ordered, self.foreign_keys):
            for _ in range(min(limit, len(mapping))):
                mapping.popitem()
        return bool(self._by_number or self._keys or self.foreign_keys)

    def _deadline_of(self, number: int) -> int | None:
        lease = self._by_number.get(number)
        return None if lease is None else lease[1]
