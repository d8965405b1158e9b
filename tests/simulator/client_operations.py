"""Client operations beyond plain keys: transactions, ranges, past revisions, leases, locks and elections.

Each operation is drawn by weight. The client remembers earlier results, so that it renews leases, writes while it holds
a lock, and reads ranges page by page. It may continue with tokens and leases that ended long ago, like a process that
was paused.

Writes without a session are unique in their run, so that each can be found in the log.
"""

import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Protocol

from raftkv.interfaces import Command
from raftkv.kvstore.commands import (
    ABSENT,
    BY_KEY,
    COMPACT,
    DELETE,
    DELETE_RANGE,
    ETCD_RULES,
    EXISTS,
    FENCED,
    GRANT,
    INCREMENT,
    KEEP_LEASE,
    KEEPALIVE,
    LEASE_NOT_FOUND,
    LOCK,
    LOCK_NOT_HELD,
    OK,
    PREVIOUS,
    PUT,
    REVOKE,
    TXN,
    UNLOCK,
    Compare,
    compact,
    compare,
    delete,
    delete_range,
    fenced,
    get,
    grant,
    increment,
    keepalive,
    lock,
    put,
    range_of,
    revoke,
    sorted_range,
    transaction,
    unlock,
)
from raftkv.kvstore.commands import Operation as Step
from raftkv.server.requests.write_batches import only_reads
from tests.simulator.checkers import Violation
from tests.simulator.history import ClientOperation, OperationOutcome
from tests.simulator.store_queries import Changes, Count, GetQuery, LeaseOf, LockOf, PageQuery, Query, TicketOf

# All keys come after those of the plain operations, which must not be changed here.
KEYS: Final = (b"m/a/0", b"m/a/1", b"m/b/0", b"m/c", b"m/d")
COUNTERS: Final = (b"n/0", b"n/1")
LOCKS: Final = (b"x", b"y")
_READABLE: Final = ((b"m/", b"m0"), (b"m/a/", b"m/a0"), (b"m/b", b"n/1"), (b"", b""), (b"k", b"m/c"), (b"m", b""))
_DELETABLE: Final = ((b"m/a/", b"m/a0"), (b"m/b", b"n/1"), (b"m/c", b"p"), (b"m", b""))

#: Relative frequency of the operations, by the names of the methods below. Each run has one of these mixes.
MIXES: Final[Sequence[Mapping[str, float]]] = (
    {"put": 20, "remove": 8, "count": 8, "transact": 18, "page": 10, "past": 10, "lease": 14, "lock": 20, "compact": 2},
    {"put": 10, "lease": 40, "lock": 40, "transact": 5, "remove": 3, "past": 2},
    {"put": 30, "remove": 15, "transact": 10, "page": 20, "past": 25, "compact": 4},
    {"put": 5, "count": 35, "transact": 45, "remove": 5, "page": 5, "past": 5},
)

_NAMES: Final = {
    PUT: "puts",
    DELETE: "deletes",
    DELETE_RANGE: "range deletes",
    TXN: "transactions",
    INCREMENT: "increments",
    COMPACT: "compactions",
    GRANT: "leases granted",
    KEEPALIVE: "leases kept alive",
    REVOKE: "leases revoked",
    LOCK: "locks requested",
    UNLOCK: "locks released",
    FENCED: "fenced writes",
}


class OperationSender(Protocol):
    """The client that sends the operations."""

    def draw_value(self) -> bytes:
        """Draw a value that is unique in the run."""

    def write(self, command: Command, finished: Callable[[], None], *, in_session_too: bool) -> ClientOperation:
        """Send a write."""

    def read(self, query: Query, finished: Callable[[], None]) -> ClientOperation:
        """Send a read."""


@dataclass(slots=True)
class SharedKnowledge:
    """What all clients of a run know together.

    :ivar revision: the latest revision that a client has seen.
    :ivar keys: those that the operations use, besides the counters.
    :ivar leases: some recent leases.
    :ivar numbers: how many unique numbers were used.
    :ivar past_stays_right: whether no state is corrupted on purpose, so that transactions can read past revisions.
    """

    revision: int = 0
    keys: tuple[bytes, ...] = KEYS
    leases: deque[int] = field(default_factory=lambda: deque(maxlen=6))
    numbers: int = 0
    past_stays_right: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class LockClaim:
    """A lock that a client holds or waits for, as far as it knows; ``token`` is 0 while it waits."""

    name: bytes
    ticket: int
    token: int = 0
    lease: int = 0
    is_election: bool = False


class Operations:
    """The operations of one client.

    :param session_share: share of the writes that are sent in a session although they need none.
    """

    def __init__(
        self,
        client: OperationSender,
        known: SharedKnowledge,
        *,
        random: random.Random,
        mix: Mapping[str, float],
        session_share: float,
    ) -> None:
        self._client = client
        self._known = known
        self._rng = random
        self._kinds, self._weights = list(mix), list(mix.values())
        self._session_share = session_share
        self._claim: LockClaim | None = None
        self._page: PageQuery | None = None
        self._finished: Callable[[], None] = lambda: None

    def run(self, finished: Callable[[], None]) -> None:
        """Send one operation; ``finished`` is called when it has returned."""
        self._finished = finished
        getattr(self, self._rng.choices(self._kinds, self._weights)[0])()

    # -- sending -------------------------------------------------------------------------------------

    def _write(self, command: Command, learn: Callable[[Command], None] = lambda result: None) -> None:
        in_session_too = not is_identifiable(command) or self._rng.random() < self._session_share

        def returned() -> None:
            if operation.outcome is OperationOutcome.OK and operation.result is not None:
                self._learn_revision(operation.result)
                try:
                    learn(operation.result)
                except (ValueError, TypeError, LookupError) as error:
                    raise Violation("wrong answer", f"unexpected result: {operation}") from error
            self._finished()

        operation = self._client.write(command, returned, in_session_too=in_session_too)

    def _learn_revision(self, result: Command) -> None:
        if result[0] == OK and len(result) > 1 and type(result[1]) is int:
            # The number may be a lease or a duration instead. Reading a revision that does not exist is harmless.
            self._known.revision = max(self._known.revision, min(result[1], self._known.revision + 3))

    def _read(self, query: Query, learn: Callable[[ClientOperation], None] = lambda operation: None) -> None:
        def returned() -> None:
            if operation.outcome is OperationOutcome.OK:
                self._known.revision = max(self._known.revision, operation.revision)
                learn(operation)
            self._finished()

        operation = self._client.read(query, returned)

    def _number(self) -> int:
        self._known.numbers += 1
        return self._known.numbers

    def _past_revision(self) -> int:
        """Draw a revision: mostly a recent one, sometimes a compacted or a future one."""
        back = self._rng.choice((0, 1, 2, 5, 10, 30, 80, -2))
        return max(1, self._known.revision - back)

    def _past(self) -> tuple[int, ...]:
        """Draw revisions that a transaction may read."""
        return (max(1, self._known.revision - 1), self._past_revision()) if self._known.past_stays_right else ()

    # -- records -------------------------------------------------------------------------------------------------

    def put(self) -> None:
        """Set a key, sometimes with a condition, a lease or a time to live."""
        rng, value = self._rng, self._client.draw_value()
        key = rng.choice(self._known.keys)
        match rng.choice(("plain", "plain", "if", "ttl", "keep", "number")):
            case "if":
                self._write(put(key, value, rng.choice((ABSENT, EXISTS, self._past_revision()))))
            case "ttl":
                self._write(put(key, value, ttl_ms=self._draw_ttl_ms()), self._learn_lease_of_key)
            case "keep":
                self._write(put(key, value, lease=KEEP_LEASE))
            case "number":
                self._write(put(rng.choice(COUNTERS), b"%d" % self._number()))
            case _:
                self._write(put(key, value))

    def remove(self) -> None:
        """Delete a key or a range."""
        rng = self._rng
        if rng.random() < 0.6:
            expect = rng.choice((-1, -1, EXISTS, self._past_revision()))
            self._write(delete(rng.choice(self._known.keys + COUNTERS), expect))
        else:
            self._write(delete_range(*rng.choice(_DELETABLE)))

    def count(self) -> None:
        """Increment a number; sometimes the value is not a number, or the result out of range."""
        rng, by = self._rng, self._number() * self._rng.choice((1, -1))
        key = rng.choice(COUNTERS) if rng.random() < 0.9 else rng.choice(self._known.keys)
        self._write(increment(key, by if rng.random() < 0.95 else 2**63 - 1 - abs(by)))

    def transact(self) -> None:
        """Send a transaction, which may have nested transactions."""
        self._write(self._transaction(0))

    def _transaction(self, depth: int) -> Command:
        rng = self._rng
        compares = [self._compare() for _ in range(rng.choice((0, 1, 1, 2)))]
        success, failure = ([self._step(depth) for _ in range(rng.choice((1, 1, 2, 3)))] for _ in range(2))
        if depth == 0 and only_reads(transaction((), success, failure)):
            # Otherwise the log has it without its session, and the checks cannot find the request of an entry.
            failure.append(delete(b"none"))
        return transaction(compares, success, failure)

    def _compare(self) -> Compare:
        rng = self._rng
        key, end = (rng.choice(self._known.keys + COUNTERS), None) if rng.random() < 0.7 else rng.choice(_READABLE)
        target = rng.randrange(5)
        operand: bytes | int | None = rng.choice((0, 1, 2, self._past_revision(), *self._known.leases))
        if target == 0:
            operand = rng.choice((None, b"5", self._client.draw_value()))
        return compare(target, rng.randrange(4), key, operand, end=end)

    def _step(self, depth: int) -> Step:
        rng = self._rng
        key = rng.choice(self._known.keys + COUNTERS)
        match rng.choices(("put", "get", "delete", "range", "delete_range", "txn"), (40, 20, 8, 14, 3, 15))[0]:
            case "get":
                return get(key, rng.choice((0, 0, 0, *self._past())))
            case "delete":
                return delete(key)
            case "range":
                revision = rng.choice((0, 0, 0, 0, *self._past()))
                return range_of(*rng.choice(_READABLE), rng.choice((1, 2, 100)), rng.randrange(8), revision)
            case "delete_range":
                return delete_range(*rng.choice(_DELETABLE))
            case "txn" if depth < 2:
                return self._transaction(depth + 1)
        lease = rng.choice((0, 0, 0, 0, KEEP_LEASE, *list(self._known.leases)[-2:]))
        value = b"%d" % self._number() if key in COUNTERS else self._client.draw_value()
        return put(key, value, lease=lease)

    # -- for etcd's API ----------------------------------------------------------------------------------------------

    def later(self) -> None:
        """Send one of the commands that give etcd's API its semantics."""
        rng = self._rng
        match rng.choice(("grant", "count", "keep", "delete", "transact", "transact", "transact")):
            case "grant":
                # Mostly a new id; sometimes one that may be in use, also by a ticket.
                lease = (
                    2**40 + self._number() if rng.random() < 0.7 else rng.randrange(1, 2 * len(self._known.leases) + 9)
                )
                self._write(grant(self._draw_ttl_ms(), lease), self._learn_lease)
            case "count":
                self._write(increment(rng.choice(COUNTERS), self._number(), self._draw_ttl_ms()))
            case "keep":
                self._write(self._put_existing())
            case "delete":
                self._write(delete_range(*rng.choice(_DELETABLE), PREVIOUS))
            case _:
                command = self._transaction(0)
                success = [*command[3], *(self._later_step() for _ in range(rng.choice((1, 2))))]
                self._write(transaction(command[2], success, command[4], rng.choice((0, ETCD_RULES, ETCD_RULES))))

    def _put_existing(self) -> Command:
        rng = self._rng
        value = None if rng.random() < 0.5 else self._client.draw_value()
        return put(
            rng.choice(self._known.keys),
            value,
            EXISTS,
            lease=rng.choice((0, KEEP_LEASE, *list(self._known.leases)[-2:])),
        )

    def _later_step(self) -> Step:
        rng = self._rng
        match rng.choice(("count", "keep", "delete", "range", "range")):
            case "count":
                return increment(rng.choice(COUNTERS), self._number(), rng.choice((0, self._draw_ttl_ms())))
            case "keep":
                return self._put_existing()
            case "delete":
                return delete_range(*rng.choice(_DELETABLE), PREVIOUS)
        start, end = rng.choice(_READABLE)
        bounds = {"min_mod_revision": self._past_revision()} if rng.random() < 0.3 else {}
        limit, flags, sort_by = rng.choice((0, 1, 3)), rng.randrange(8), rng.randrange(BY_KEY, 5)
        return sorted_range(start, end, limit, flags, sort_by=sort_by, **bounds)

    # -- reading -------------------------------------------------------------------------------------------------

    def page(self) -> None:
        """Read a page of a range, or the next page at the same revision; sometimes with folders, or in reverse."""
        rng, page = self._rng, self._page
        if page is None:
            start, end = rng.choice(_READABLE)
            page = PageQuery(start=start, end=end, limit=rng.choice((1, 2, 3, 50)), reverse=rng.random() < 0.4)
            if start == b"m/" and rng.random() < 0.5:
                page = replace(page, prefix=b"m/", delimiter=b"/")
        asked, self._page = page, None

        def learn(operation: ClientOperation) -> None:
            if len(operation.answer) == 3 and operation.answer[2] is not None and operation.revision:
                edge = {"end" if asked.reverse else "start": operation.answer[2]}
                self._page = replace(asked, revision=asked.revision or operation.revision, **edge)

        self._read(asked, learn)

    def past(self) -> None:
        """Read past revisions: a key, a range, a count or changes."""
        rng, revision = self._rng, self._past_revision()
        start, end = rng.choice(_READABLE)
        query: Query = rng.choice(
            (
                GetQuery(key=rng.choice(self._known.keys + COUNTERS), revision=revision),
                PageQuery(start=start, end=end, limit=rng.choice((2, 100)), revision=revision),
                Count(start=start, end=end, revision=revision),
                Changes(from_revision=revision, limit=rng.choice((1, 4, 20))),
            )
        )
        self._read(query)

    def compact(self) -> None:
        """Compact old revisions."""
        self._write(compact(self._past_revision()))

    # -- leases --------------------------------------------------------------------------------------------------

    def lease(self) -> None:
        """Create, renew, use, read or revoke a lease; most leases expire."""
        rng, known = self._rng, self._known.leases
        what = rng.choices(("grant", "keepalive", "attach", "look", "revoke"), (25, 25, 30, 14, 6))[0]
        if what == "grant" or not known:
            self._write(grant(self._draw_ttl_ms()), self._learn_lease)
            return
        lease = rng.choice(known)
        match what:
            case "keepalive":
                self._write(keepalive(lease), lambda result: self._learn_end(lease, result))
            case "attach":
                command = put(rng.choice(self._known.keys), self._client.draw_value(), lease=lease)
                self._write(command, lambda result: self._learn_end(lease, result))
            case "look":
                self._read(LeaseOf(lease=lease))
            case _:
                self._write(revoke(lease))

    def _draw_ttl_ms(self) -> int:
        return self._rng.choice((300, 1500, 3000, 4500)) + self._rng.randrange(100)

    def _learn_lease(self, result: Command) -> None:
        if result[0] == OK:
            self._known.leases.append(result[1])

    def _learn_lease_of_key(self, result: Command) -> None:
        if result[0] == OK:
            self._known.leases.append(result[2])

    def _learn_end(self, lease: int, result: Command) -> None:
        if result[0] == LEASE_NOT_FOUND and lease in self._known.leases and self._rng.random() < 0.5:
            self._known.leases.remove(lease)

    # -- locks and elections -------------------------------------------------------------------------------------

    def lock(self) -> None:
        """Acquire, use, renew, release or abandon a lock."""
        claim = self._claim
        if claim is None:
            self._ask_for_lock()
        elif claim.token:
            self._use_lock(claim)
        else:
            self._wait_for_lock(claim)

    def _ask_for_lock(self) -> None:
        rng = self._rng
        name, wait_ms = rng.choice(LOCKS), rng.choice((0, 300, 1500, 6000))
        is_election = rng.random() < 0.3
        key, value = (b"o/" + name, self._client.draw_value()) if is_election else (b"", b"")
        lease = rng.choice(self._known.leases) if self._known.leases and rng.random() < 0.2 else 0
        ttl_ms = 0 if lease else self._draw_ttl_ms()
        command = lock(name, ttl_ms=ttl_ms, lease=lease, wait_ms=wait_ms, key=key, value=value)

        def learn(result: Command) -> None:
            if result[0] == OK:
                _, token, held_with, ticket = result
                self._claim = LockClaim(name=name, ticket=ticket, token=token, lease=held_with, is_election=is_election)

        self._write(command, learn)

    def _wait_for_lock(self, claim: LockClaim) -> None:
        if self._rng.random() < 0.15:
            self._claim = None
            self._write(unlock(claim.name, ticket=claim.ticket))
            return

        def learn(operation: ClientOperation) -> None:
            if operation.answer is None:
                self._claim = None
            else:
                _, token, held_with = operation.answer
                self._claim = replace(claim, token=token, lease=held_with)

        self._read(TicketOf(ticket=claim.ticket), learn)

    def _use_lock(self, claim: LockClaim) -> None:
        what = self._rng.choices(
            ("write", "keepalive", "look", "unlock", "leave", "break", "forget"), (50, 15, 8, 12, 4, 2, 9)
        )[0]
        match what:
            case "write":
                self._write(self._fenced(claim), self._learn_loss)
            case "keepalive":
                self._write(keepalive(claim.lease), self._learn_loss)
            case "look":
                self._read(LockOf(name=claim.name))
            case _:
                self._claim = None
                commands: dict[str, Any] = {"unlock": {"token": claim.token}, "leave": {"ticket": claim.ticket}}
                if what == "forget":  # the lock is released when its lease ends
                    self._ask_for_lock()
                else:
                    self._write(unlock(claim.name, **commands.get(what, {})))

    def _fenced(self, claim: LockClaim) -> Command:
        rng, value = self._rng, self._client.draw_value()
        if claim.is_election:
            inner = put(b"o/" + claim.name, value, lease=KEEP_LEASE)
        elif rng.random() < 0.7:
            inner = put(b"p/" + claim.name, value)
        else:
            inner = rng.choice((delete(b"p/" + claim.name), self._transaction(0), increment(COUNTERS[0], 1)))
        return fenced(claim.name, claim.token, inner)

    def _learn_loss(self, result: Command) -> None:
        """Give up a lost lock, but not always at once, like a client that is slow to react."""
        if result[0] in (LOCK_NOT_HELD, LEASE_NOT_FOUND) and self._rng.random() < 0.6:
            self._claim = None


def is_identifiable(command: Command) -> bool:
    """Return whether a command is unique in its run, because of a value or an increment."""
    code = command[0]
    if code == FENCED:
        return is_identifiable(command[4]) and command[4][0] != INCREMENT
    if code == TXN:
        return any(is_identifiable(step) for step in (*command[3], *command[4]))
    return (code == PUT and command[3] is not None) or code == INCREMENT or (code == LOCK and len(command) > 6)


def kind_of_operation(operation: ClientOperation) -> str:
    """Return the kind of an answered operation for the statistics; refusals are counted separately."""
    if operation.command is None:
        return f"queries for a {type(operation.query).__name__.removesuffix('Query').lower()}"
    refused = operation.result is None or operation.result[0] != OK
    return _NAMES[operation.command[0]] + (" refused" if refused else "")
