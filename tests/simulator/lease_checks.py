"""Checks that leases last as long as promised, and that a lock has one holder at a time.

There is no model of leases here, only their known minimum duration. A successful keepalive shows that a lease is alive,
an error that it has ended. Such an end must not be too early: neither by cluster time (B34, B35, B37), nor by the clock
of the client, which counts from its request.
"""

import sys
from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from raftkv.interfaces import Command, Result
from raftkv.kvstore.commands import (
    DELETE,
    FENCED,
    GRANT,
    INCREMENT,
    KEEPALIVE,
    LEASE_NOT_FOUND,
    LOCK,
    LOCK_HELD,
    LOCK_NOT_HELD,
    OK,
    PUT,
    REVOKE,
    TXN,
    UNLOCK,
)
from tests.simulator.checkers import Violation
from tests.simulator.history import ClientOperation, OperationOutcome
from tests.simulator.log_replay import Applied, LogReplay, Name, name_of_operation, took_effect
from tests.simulator.store_queries import LeaseOf, LockOf, TicketOf

_GRAIN_MS: Final = 1.0  # cluster time has whole milliseconds


@dataclass(slots=True)
class _Lease:
    """The known facts about one lease.

    :ivar renewals: for each renewal, its place in the log, and the cluster time until which the lease lives at least.
    :ivar until: for each renewal, the virtual time until which the client can count on the lease; 0.0 if unknown.
    :ivar freed: place in the log at which the lease was ended on purpose; ``None`` if it was not.
    """

    renewals: list[tuple[int, int]] = field(default_factory=list)
    until: list[float] = field(default_factory=list)
    freed: int | None = None

    def last_before(self, place: int) -> int:
        """Return the number of the last renewal before a place in the log; -1 for none."""
        return bisect_right(self.renewals, (place, 0)) - 1


class LeaseChecker:
    """Checks the leases and locks of one run.

    :param operations: a history from :meth:`AppliedWrites.complete`.
    :param drift: largest error of a clock; 0.01 is one percent.
    """

    def __init__(self, operations: Iterable[ClientOperation], replay: LogReplay, *, drift: float) -> None:
        self._replay = replay
        self._drift = drift
        self._answered = [each for each in operations if each.outcome is OperationOutcome.OK]
        self._asked: dict[Name, ClientOperation] = {
            name_of_operation(each): each for each in self._answered if each.kind == "write"
        }
        self._leases: dict[int, _Lease] = {}
        self._tokens: dict[bytes, dict[int, int]] = {}  # by lock, with the lease if it is known
        self._unlocked: dict[bytes, list[int]] = {}  # by lock, the places of its releases
        self.signs = 0

    def check(self) -> int:
        """Check all leases and locks.

        :return: the number of results that show whether a lease was alive.
        :raises Violation: one of them is wrong.
        """
        for each in self._replay.applied:
            self._look_at(each, *_inner(each.command, each.result))
        for operation in self._answered:
            if operation.kind == "read" and operation.index is not None and not operation.is_within_entry:
                self._look_at_read(operation, operation.index)
        for name in sorted(self._tokens):
            self._one_holder_at_a_time(name)
        for each in self._replay.applied:
            if each.command[0] == FENCED and each.result[0] == OK:
                self._fenced_by_the_holder(each)
        return self.signs

    # -- leases --------------------------------------------------------------------------------------------------

    def _look_at(self, applied: Applied, command: Command, result: Result) -> None:
        code = command[0]
        if code == GRANT and result[0] == OK:
            self._created(applied, result[1], command[2])
        elif code == PUT and len(command) > 6 and result[0] == OK:
            self._created(applied, result[2], command[6])
            self._leases[result[2]].freed = applied.place  # it may end at any time, together with its key
        elif code == PUT and len(command) == 6 and command[5] > 0:
            self._asked_for(applied, command[5], result)
        elif code == INCREMENT and len(command) == 5 and result[0] == OK:
            known = self._leases.get(result[3])
            if known is not None and applied.cluster_time_ms >= known.renewals[-1][1]:
                self._created(applied, result[3], command[4])  # with the number of an ended lease that a client chose
        elif code == KEEPALIVE:
            self._asked_for(applied, command[2], result)
            if result[0] == OK:
                is_new = command[2] not in self._leases
                self._renewed(applied, command[2], result[1])
                if is_new:  # of a lock whose acquisition has no known result
                    self._free(command[2], applied.place)
        elif code == REVOKE:
            self._asked_for(applied, command[2], result)
            if result[0] == OK:
                self._free(command[2], applied.place)
        elif code == TXN and result[0] == LEASE_NOT_FOUND:
            self._asked_for(applied, result[1], result)
        elif code == LOCK:
            self._look_at_lock(applied, command, result)
        elif code == UNLOCK:
            self._look_at_unlock(applied, command, result)

    def _look_at_lock(self, applied: Applied, command: Command, result: Result) -> None:
        _, _, name, lease, ttl_ms, *_ = command
        if lease:
            self._asked_for(applied, lease, result)
        if result[0] == LOCK_HELD and result[1]:
            self._saw_token(name, result[1])
        if result[0] == OK and not result[1] and not lease and result[3] in self._leases:
            # The ticket creates the lease of its number at an unknown time, and a client has chosen that one before.
            self._free(result[3], applied.place)
            self._leases[result[3]].renewals.append((applied.place, sys.maxsize))
            self._leases[result[3]].until.append(0.0)
        if result[0] != OK or not result[1]:
            return
        if not lease:
            self._created(applied, result[2], ttl_ms)
            newest = max(self._tokens.get(name, ()), default=0)
            if result[1] <= newest:
                raise Violation("token order", f"{name!r} was held with token {newest}, then with {result[1]}")
        self._saw_token(name, result[1], result[2])

    def _look_at_unlock(self, applied: Applied, command: Command, result: Result) -> None:
        name = command[2]
        if result[0] == LOCK_NOT_HELD and result[1]:
            self._saw_token(name, result[1])
        elif result[0] == OK and result[2]:
            self._unlocked.setdefault(name, []).append(applied.place)
            for lease in self._tokens.get(name, {}).values():
                self._free(lease, applied.place)

    def _created(self, applied: Applied, lease: int, ttl_ms: int) -> None:
        """A lease was created. If a client has used its number before, nothing is known about it from now on."""
        is_known = lease in self._leases
        self._renewed(applied, lease, ttl_ms)
        if is_known:
            self._free(lease, applied.place)

    def _renewed(self, applied: Applied, lease: int, ttl_ms: int) -> None:
        known = self._leases.setdefault(lease, _Lease())
        known.renewals.append((applied.place, applied.cluster_time_ms + ttl_ms))
        asked = self._asked.get(applied.name)
        known.until.append(0.0 if asked is None else asked.invoked_at + ttl_ms / 1000 / (1 + self._drift))

    def _free(self, lease: int, place: int) -> None:
        known = self._leases.get(lease)
        if known is not None and known.freed is None:
            known.freed = place

    def _asked_for(self, applied: Applied, lease: int, result: Result) -> None:
        """A command has used a lease: its result shows whether the lease was alive."""
        if result[0] == LEASE_NOT_FOUND:
            self._ended(lease, applied.place, applied.cluster_time_ms, applied.at, str(applied))
            return
        known = self._leases.get(lease)
        if known is not None and result[0] == OK:
            self.signs += 1
            _, end_ms = known.renewals[-1]
            if applied.cluster_time_ms >= end_ms:
                raise Violation("lease outlives its time", f"lease {lease} had to end at {end_ms}: {applied}")

    def _ended(self, lease: int, place: int, cluster_time_ms: int, at: float, sign: str) -> None:
        known = self._leases.get(lease)
        if known is None or (known.freed is not None and known.freed <= place):
            return
        last = known.last_before(place)
        if last < 0:
            return
        self.signs += 1
        _, end_ms = known.renewals[last]
        if cluster_time_ms < end_ms:
            raise Violation(
                "lease ended early", f"lease {lease} was valid until {end_ms}, not {cluster_time_ms}: {sign}"
            )
        if at < known.until[last] - _GRAIN_MS / 1000:
            raise Violation(
                "lease ended early", f"lease {lease} was valid until {known.until[last]:.4f}, not {at:.4f}: {sign}"
            )

    def _look_at_read(self, operation: ClientOperation, index: int) -> None:
        place = bisect_right(self._replay.applied, index, key=lambda each: each.index)
        at = operation.served_at
        match operation.query:
            case LeaseOf(lease=lease) if operation.answer is None and at is not None:
                self._ended(lease, place, self._replay.moment(index).cluster_time_ms, at, str(operation))
            case LockOf(name=name) if operation.answer is not None and operation.answer[0]:
                self._saw_token(name, operation.answer[0], operation.answer[1])
            case TicketOf() if operation.answer is not None and operation.answer[1]:
                self._saw_token(*operation.answer)

    # -- locks ---------------------------------------------------------------------------------------------------

    def _saw_token(self, name: bytes, token: int, lease: int = 0) -> None:
        tokens = self._tokens.setdefault(name, {})
        tokens[token] = lease or tokens.get(token, 0)

    def _one_holder_at_a_time(self, name: bytes) -> None:
        """A lock is only acquired after the lease of its previous holder has ended."""
        tokens = self._tokens[name]
        for former, token in zip(sorted(tokens), sorted(tokens)[1:], strict=False):
            index = self._replay.index_of_revision(token)
            if index > self._replay.index:
                raise Violation("token of the future", f"{name!r} is held with token {token}, which is not a revision")
            lease = self._leases.get(tokens[former])
            last = bisect_right(self._replay.applied, index, key=lambda each: each.index)
            if lease is None or (lease.freed is not None and lease.freed < last):
                continue
            if any(place < last for place in self._unlocked.get(name, ()) if self._taken_at(former) <= place):
                continue
            renewal = lease.last_before(last)
            now_ms = self._replay.moment(index).cluster_time_ms
            self.signs += 1
            if renewal >= 0 and now_ms < lease.renewals[renewal][1]:
                raise Violation(
                    "lock exclusion",
                    f"{name!r} was acquired with token {token} at {now_ms}, but token {former} held it until"
                    f" {lease.renewals[renewal][1]}",
                )

    def _taken_at(self, token: int) -> int:
        """Return the place in the log at which a lock was acquired."""
        index = self._replay.index_of_revision(token)
        return bisect_right(self._replay.applied, index - 1, key=lambda each: each.index)

    def _fenced_by_the_holder(self, applied: Applied) -> None:
        """A fenced write only takes effect while its token holds the lock (B62)."""
        _, _, name, token, command = applied.command
        if command[0] not in (PUT, DELETE, INCREMENT, TXN):
            return
        self.signs += 1
        before = applied.result[1] - took_effect(command, applied.result)  # the revision that it found
        for later in self._tokens.get(name, {}):
            if token < later <= before:
                raise Violation(
                    "fenced write of a former holder",
                    f"{name!r} was held with token {later} when a write with {token} took effect: {applied}",
                )


def _inner(command: Command, result: Result) -> tuple[Command, Result]:
    """Return the command inside a fence with its result, unless the fence has refused it."""
    if command[0] == FENCED and result[0] != LOCK_NOT_HELD:
        return command[4], result
    return command, result
