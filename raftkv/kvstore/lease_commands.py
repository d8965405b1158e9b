"""Executes the commands for leases and locks, and ends expired ones: deletes their keys and grants their locks.

All times are the cluster time of the current entry. Each command treats a lease as ended after its deadline, and an
``EXPIRE`` removes it. So it does not matter when, or by which node, the ``EXPIRE`` is proposed (B34, B35, B37).

The token of a lock is the revision at which it was acquired. This revision is not used for anything else, even if no
key changes. So each holder has a greater token than the previous ones, and than all earlier writes (B62).
"""

from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.callers import Author
from raftkv.kvstore.command_table import leases_of
from raftkv.kvstore.commands import (
    DELETE,
    LEASE_EXISTS,
    LEASE_NOT_FOUND,
    LOCK_HELD,
    LOCK_NOT_HELD,
    NO_LEASE,
    OK,
    PRECONDITION_FAILED,
    Command,
    Result,
    without_label,
)
from raftkv.kvstore.leases import GRANTED, OF_KEY, OF_LOCK, Lease, Leases
from raftkv.kvstore.locks import Locks, Ticket
from raftkv.kvstore.origin import REVISION_MARGIN
from raftkv.kvstore.records import Records
from raftkv.kvstore.work_steps import Steps, WorkBudget


class LeasesAndLocks:
    """The leases and locks of a store.

    :ivar last_number: the last number of a lease or ticket; both use the same sequence. It skips the leases that
        clients have numbered themselves.
    :ivar author: of the current command, who owns the leases that it creates; ``None`` below feature level 2.
    :ivar accounts: those of the author.
    :ivar budget: for the commands that run in steps, because they may end a lease with many keys.
    """

    __slots__ = ("_records", "accounts", "author", "budget", "last_number", "leases", "locks")

    def __init__(self, *, records: Records, leases: Leases, locks: Locks, last_number: int) -> None:
        self._records = records
        self.leases = leases
        self.locks = locks
        self.last_number = last_number
        self.author: Author | None = None
        self.accounts: Accounts | None = None
        self.budget = WorkBudget()
        leases.named_by_tickets = locks.leases

    def next_deadline_ms(self) -> int | None:
        """Return the cluster time at which the next lease or wait ends; ``None`` for none."""
        deadlines = (self.leases.deadlines.earliest_ms(), self.locks.deadlines.earliest_ms())
        return min((deadline for deadline in deadlines if deadline is not None), default=None)

    def needs_expiry(self, now_ms: int) -> bool:
        """Return whether a lease or wait is due. Also true if one step cannot find out: an ``EXPIRE`` continues."""
        try:
            next(self._has_due(now_ms, WorkBudget()))
        except StopIteration as finished:
            return bool(finished.value)
        return True

    def _has_due(self, now_ms: int, budget: WorkBudget) -> Steps[bool]:
        for deadlines in (self.locks.deadlines, self.leases.deadlines):
            if (yield from deadlines.next_due(now_ms, budget)) is not None:
                return True
        return False

    # -- leases --------------------------------------------------------------------------------------------------

    def put(self, command: Command, now_ms: int) -> Result:
        """Execute a ``PUT`` with a lease or a time to live.

        :raises ValueError: the command is malformed; likewise :exc:`TypeError`. Nothing has changed then.
        """
        _, namespace, key, value, expect, lease, *rest = command
        ttl_ms = _positive(*rest) if rest else 0
        _check_namespace(namespace)
        if type(lease) is not int or (ttl_ms and lease):
            raise ValueError(f"invalid lease or ttl: {lease!r}, {ttl_ms!r}")
        found = self._records.mod_revision_against(key, expect)
        if found is not None:
            return (PRECONDITION_FAILED, found)
        value = self._records.value_for(key, value, expect)
        if ttl_ms:
            lease = self.begin(ttl_ms, now_ms, OF_KEY)
        elif lease > NO_LEASE and not self.leases.is_alive(lease, now_ms):
            return (LEASE_NOT_FOUND, lease)
        revision = self._records.commit([self._records.change(key, value, lease)])
        if ttl_ms:
            return (OK, revision, lease)
        if lease > NO_LEASE:
            self.note_attached(key, lease)
        return (OK, revision)

    def grant(self, command: Command, now_ms: int) -> Steps[Result]:
        """Execute a ``GRANT``."""
        _, namespace, ttl_ms, *chosen = command
        _check_namespace(namespace)
        _positive(ttl_ms)
        if not chosen:
            return (OK, self.begin(ttl_ms, now_ms, GRANTED))
        lease = _positive(*chosen)
        # A ticket may create the lease of its number later.
        if self.leases.is_alive(lease, now_ms) or self.locks.get(lease) is not None:
            return (LEASE_EXISTS, lease)
        if self.leases.get(lease) is not None:
            yield from self._end(lease, now_ms)
        self.leases.add(lease, (ttl_ms, now_ms + ttl_ms, GRANTED))
        self._own(lease)
        return (OK, lease)

    def keep_alive(self, command: Command, now_ms: int) -> Result:
        """Execute a ``KEEPALIVE``, with the check of :meth:`error_of_owner`."""
        _, namespace, lease = command
        _check_namespace(namespace)
        leases, author = self.leases, self.author
        if not leases.is_renewable(lease, now_ms) or (author and not leases.is_usable_by(lease, author)):
            return (LEASE_NOT_FOUND, lease)
        return (OK, leases.renew(lease, now_ms))

    def revoke(self, command: Command, now_ms: int) -> Steps[Result]:
        """Execute a ``REVOKE``."""
        _, namespace, lease = command
        _check_namespace(namespace)
        if not self.leases.is_alive(lease, now_ms):
            return (LEASE_NOT_FOUND, lease)
        deleted = yield from self._end(lease, now_ms)
        return (OK, self._records.revision, deleted)

    def expire(self, command: Command, now_ms: int) -> Steps[Result]:
        """Execute an ``EXPIRE``: end expired waits, then expired leases in the order of their deadlines."""
        _, limit = command
        ended = 0
        _positive(limit)
        for table, end in ((self.locks, self._leave), (self.leases, self._end)):
            while ended < limit and (number := (yield from table.deadlines.next_due(now_ms, self.budget))) is not None:
                yield from end(number, now_ms)
                ended += 1
        return (OK, ended, (yield from self._has_due(now_ms, self.budget)))

    def begin(self, ttl_ms: int, now_ms: int, kind: int) -> int:
        """Create a lease, and return its number."""
        number = self._next_number()
        self.leases.add(number, (ttl_ms, now_ms + ttl_ms, kind))
        return number

    def _next_number(self) -> int:
        self.last_number += 1
        while self.leases.get(self.last_number) is not None:
            self.last_number += 1
        self._own(self.last_number)
        return self.last_number

    def _end(self, lease: int, now_ms: int) -> Steps[int]:
        """End a lease with its keys and tickets; return how many keys were deleted, in one revision."""
        deleted = self.leases.key_count(lease)
        if deleted == 1:  # as for each key with a time to live
            (key,) = self.leases.unordered_keys(lease)
            self._records.delete((DELETE, 0, key))
            if self._records.reads_much:
                yield from self.budget.spend_reads(self._records.read_work)
        elif deleted:
            yield from self._records.remove_runs(self.leases.key_runs(lease), self.budget)
            yield from self._records.commit_open(self.budget)
        if self.leases.get(lease) is not None:  # a lease of kind OF_KEY has ended with its key
            self.leases.drop(lease)
        for ticket in self.locks.of_lease(lease):
            yield from self._leave(ticket, now_ms)
        return deleted

    # -- owners --------------------------------------------------------------------------------------------------

    def _own(self, number: int) -> None:
        author = self.author
        if author is not None and (author[0] or author[3]):
            self.leases.owners.set(number, (number, author[0], author[3]))

    def note_attached(self, key: bytes, lease: int) -> None:
        """Record who has attached a key, after the revision of a put that names the lease."""
        author, leases = self.author, self.leases
        if author is None or self.accounts is None:
            return
        owner = leases.owner(lease) if author[4] else None
        # Before the first change of the accounts, a snapshot has no row in which revision ad3ab6f would ignore the key.
        if owner and owner[0] != author[0] and self.accounts.last_change and key in leases.unordered_keys(lease):
            leases.foreign_keys[key] = lease
        elif leases.foreign_keys:
            leases.foreign_keys.pop(key, None)

    def error_of_owner(self, command: Command, author: Author) -> Result | None:
        """Return the error for a command with a lease of another namespace or user: the author cannot find it.

        The leader refuses another user's lease earlier, unless the entry that creates it is not applied yet.
        """
        for lease in leases_of(command):
            if self.leases.get(lease) is not None and not self.leases.is_usable_by(lease, author):
                return (LEASE_NOT_FOUND, lease)
        return None

    def numbers_in(self, namespace: int) -> list[int]:
        """Return the leases and tickets of a namespace other than ``default``, the highest number first."""
        return sorted([row[0] for row in self.leases.owners.rows.values() if row[2] == namespace], reverse=True)

    def end_tickets_in(self, namespace: int, limit: int, now_ms: int) -> Steps[int]:
        """End up to ``limit`` tickets of a namespace, holders after their queues; return their number."""
        tickets = [number for number in self.numbers_in(namespace) if self.locks.get(number) is not None][:limit]
        for each in tickets:
            yield from self._leave(each, now_ms)
        return len(tickets)

    def end_leases_in(self, namespace: int, limit: int, now_ms: int) -> Steps[int]:
        """End up to ``limit`` leases of a namespace without tickets; return their number."""
        leases = self.numbers_in(namespace)[:limit]
        for each in leases:
            yield from self._end(each, now_ms)
        return len(leases)

    # -- locks ---------------------------------------------------------------------------------------------------

    def lock(self, command: Command, now_ms: int) -> Steps[Result]:
        """Execute a ``LOCK``."""
        _, namespace, name, lease, ttl_ms, wait_ms, *shown = without_label(command)
        key, value = shown if shown else (b"", b"")
        label = command[8] if len(command) > 8 else b""
        _check_namespace(namespace)
        if not all(type(field) is bytes for field in (name, key, value, label)) or type(lease) is not int:
            raise ValueError(f"invalid lock: {command!r}")
        if type(wait_ms) is not int or wait_ms < 0 or (ttl_ms != 0 if lease else _positive(ttl_ms) != ttl_ms):
            raise ValueError(f"invalid times of a lock: {ttl_ms!r}, {wait_ms!r}")
        if lease and not self.leases.is_alive(lease, now_ms):
            return (LEASE_NOT_FOUND, lease)
        yield from self._release_if_expired(name, now_ms)
        for number in self.locks.of_lease(lease) if lease else ():
            ticket = self.locks.get(number)
            if ticket is not None and ticket.name == name:
                return (OK, ticket.token, lease, number)
        holder = self.locks.first(name)
        if holder is not None and wait_ms == 0:
            return (LOCK_HELD, holder[1].token)
        number = self._next_number()
        self.locks.add(number, Ticket(name, 0, lease, ttl_ms, now_ms + wait_ms, key, value, label))
        if holder is not None:
            return (OK, 0, lease, number)
        self._take(number, now_ms)
        return (OK, self._records.revision, lease or number, number)

    def unlock(self, command: Command, now_ms: int) -> Steps[Result]:
        """Execute an ``UNLOCK``."""
        _, namespace, name, token, number = command
        _check_namespace(namespace)
        if type(token) is not int or type(number) is not int or token < 0 or number < 0:
            raise ValueError(f"invalid token or ticket: {token!r}, {number!r}")
        yield from self._release_if_expired(name, now_ms)
        holder = self.locks.first(name)
        if token and (holder is None or holder[1].token != token):
            return (LOCK_NOT_HELD, 0 if holder is None else holder[1].token)
        if number:
            ticket = self.locks.get(number)
            if ticket is None or ticket.name != name:
                return (LOCK_NOT_HELD, 0 if holder is None else holder[1].token)
        elif holder is None:
            return (OK, self._records.revision, False)
        else:
            number = holder[0]
        yield from self._leave(number, now_ms)
        return (OK, self._records.revision, True)

    def error_of_fence(self, name: bytes, token: int, now_ms: int) -> Result | None:
        """Return the error for a fenced write; ``None`` if the token holds the lock."""
        if type(name) is not bytes or type(token) is not int:
            raise ValueError(f"invalid lock or token: {name!r}, {token!r}")
        holder = self.locks.first(name)
        if holder is None or not self.leases.is_alive(holder[1].lease, now_ms):
            return (LOCK_NOT_HELD, 0)
        return None if holder[1].token == token else (LOCK_NOT_HELD, holder[1].token)

    def _release_if_expired(self, name: bytes, now_ms: int) -> Steps[None]:
        """Release a lock whose lease has expired, even if no ``EXPIRE`` was proposed yet."""
        while (holder := self.locks.first(name)) is not None and not self.leases.is_alive(holder[1].lease, now_ms):
            yield from self._end(holder[1].lease, now_ms)

    def _take(self, number: int, now_ms: int) -> None:
        """Give the lock to the first ticket of a queue, in its own revision."""
        ticket = self.locks.get(number)
        assert ticket is not None  # for mypy: it is in the queue
        lease = ticket.lease
        if not lease:
            lease = number
            self.leases.add(number, (ticket.ttl_ms, now_ms + ticket.ttl_ms, OF_LOCK))
        slots = [self._records.change(ticket.key, ticket.value, lease)] if ticket.key else []
        self.locks.take(number, token=self._records.commit(slots), lease=lease)

    def _leave(self, number: int, now_ms: int) -> Steps[None]:
        """Remove a ticket from its queue. If it held the lock, give the lock to the next ticket whose wait has not
        ended.
        """
        ticket = self.locks.get(number)
        if ticket is None:
            return  # it was removed with a lease that has just ended
        self._remove_ticket(number, ticket)
        if not ticket.token:
            return
        self._delete_holder_key(ticket)
        lease = self.leases.get(ticket.lease)
        if lease is not None and lease[2] == OF_LOCK and ticket.lease == number:
            yield from self._end(number, now_ms)
        while (head := self.locks.first(ticket.name)) is not None:
            if head[1].token:
                return
            if head[1].deadline_ms > now_ms and (not head[1].lease or self.leases.is_alive(head[1].lease, now_ms)):
                self._take(head[0], now_ms)
                return
            self._remove_ticket(*head)

    def _remove_ticket(self, number: int, ticket: Ticket) -> None:
        if self.leases.get(number) is None:
            self.leases.owners.set(number, None)
        self.locks.remove(number)
        self.leases.remove_if_unused(ticket.lease)

    def _delete_holder_key(self, ticket: Ticket) -> None:
        """Delete the key that showed the holder of a lock, unless it was changed."""
        record = self._records.get(ticket.key) if ticket.key else None
        if record is not None and record[4] == ticket.lease:
            slot = self._records.remove(ticket.key)
            self._records.commit([] if slot is None else [slot])

    # -- a recovered cluster -------------------------------------------------------------------------------------

    def depose_holders(self, now_ms: int) -> None:
        """Replace each queue by a holder that is no client, and let no client renew its lease."""
        token = self._records.revision + REVISION_MARGIN  # the revision itself may be a token of the lost entries
        leases, locks = self.leases, self.locks
        old_leases, contending = [*leases.capture()], set[int]()
        ttl_of = {number: ttl_ms for number, ttl_ms, _, _ in old_leases}
        for name in sorted(locks.names()):
            queue: list[tuple[int, Ticket]] = []
            while (head := locks.first(name)) is not None:
                queue.append(head)
                locks.remove(head[0])
            ttl_ms = max(ttl_of.get(ticket.lease, ticket.ttl_ms) for _, ticket in queue)
            blocker = self._begin_in_place_of(queue[0][0], (ttl_ms, now_ms + ttl_ms, OF_LOCK))
            _, holder = queue[0]
            locks.add(blocker, Ticket(name, token, blocker, ttl_ms, 0, holder.key, b""))
            if holder.key in leases.unordered_keys(holder.lease):
                # An election's key has to end before the next leader sets it: its create_revision is the token.
                self._records.move_to_lease(holder.key, blocker)
            for number, ticket in queue:
                contending.add(ticket.lease)
                if number not in ttl_of:
                    leases.owners.set(number, None)
        for number, ttl_ms, deadline_ms, kind in old_leases:
            if kind != GRANTED and number not in contending:
                leases.end_renewals(number)
                continue
            if keys := sorted(leases.unordered_keys(number)):
                ends_ms = now_ms + ttl_ms if deadline_ms > now_ms else deadline_ms
                successor = self._begin_in_place_of(number, (ttl_ms, ends_ms, OF_KEY))
                for key in keys:
                    self._records.move_to_lease(key, successor)
            leases.drop(number)
        leases.remove_without_key()

    def set_blockers_token(self, token: int) -> None:
        """Give the holders from :meth:`depose_holders` a token between those of the old and the new cluster."""
        for name in self.locks.names():
            if (head := self.locks.first(name)) is not None:
                number, ticket = head
                self.locks.take(number, token=token, lease=ticket.lease)

    def _begin_in_place_of(self, old: int, lease: Lease) -> int:
        """Create a lease with the user and the namespace of a lease or ticket, and return its number."""
        number = self._next_number()
        self.leases.add(number, lease)
        if (owner := self.leases.owners.rows.get(old)) is not None:
            self.leases.owners.set(number, (number, *owner[1:]))
        return number


def _check_namespace(namespace: int) -> None:
    if namespace != 0:
        raise ValueError(f"unknown namespace {namespace!r}")


def _positive(number: int) -> int:
    if type(number) is not int or number <= 0:
        raise ValueError(f"not a positive number: {number!r}")
    return number
