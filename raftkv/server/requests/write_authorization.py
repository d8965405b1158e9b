"""The leader's last step before the log: authorizes writes, limits their rate, and moves them into their namespaces.

The applied accounts decide. They are those in force at the end of the log only if no entry in between changes them, so
writes wait while the log may have such an entry (B77): one of this leader, or any entry of an earlier one.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store, account_changes
from raftkv.kvstore.account_commands import revoke_token
from raftkv.kvstore.accounts import Accounts, Token, User
from raftkv.kvstore.authorization import allows_together, refusal_of
from raftkv.kvstore.callers import NODE_AUTHOR, Author, Caller
from raftkv.kvstore.command_table import ACCOUNT_CODES
from raftkv.kvstore.commands import (
    ACCOUNT_CONFLICT,
    ADD_TOKEN,
    EXPIRE_TOKENS,
    FREE_NAMESPACE,
    OK,
    PUT,
    SESSION,
    SET_FEATURE_LEVEL,
    SET_NAMESPACE,
    UNAUTHENTICATED,
)
from raftkv.kvstore.lease_rights import ends_changing_lease
from raftkv.kvstore.namespaces import DEFAULT, Namespace, WriteLimits, client_result, stored_command, stored_commands
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.rights import WRITE, Permissions
from raftkv.server.requests.namespace_conditions import namespace_conflict, without_condition
from raftkv.server.requests.write_batches import PendingWrite
from raftkv.server.requests.write_costs import WriteCosts
from raftkv.server.requests.write_rates import Counted, WriteRates
from raftkv.server.state.token_cleanup import needs_eviction

#: Commands after which other writes wait. A new token is not among them, since its client learns it only afterwards.
_CHANGING_RIGHTS: Final = (ACCOUNT_CODES | {SET_FEATURE_LEVEL}) - {ADD_TOKEN, EXPIRE_TOKENS, FREE_NAMESPACE}
_CACHED_CALLERS: Final = 4096
_NO_RIGHTS: Final = Permissions(())


class _KnownCaller(NamedTuple):
    """What the accounts say about a caller. One with an unknown user, token or namespace has no permissions."""

    permissions: Permissions
    namespace: Namespace
    user: User | None
    author: Author
    has_rate: bool
    limits: WriteLimits | None = None


class Decisions(NamedTuple):
    """Writes by their next step.

    :ivar allowed: to be proposed; at least one command of each is allowed.
    :ivar refused: with a refusal for each command.
    :ivar waiting: to be authorized after the entries that may change rights, or the keys of a lease that they end.
    """

    allowed: list[PendingWrite]
    refused: list[PendingWrite]
    waiting: list[PendingWrite]


class WriteAuthorization:
    """Authorizes the writes that one node proposes.

    :param store: returns the current state.
    :param seconds: the monotonic clock, for rates.
    :param wall_ms: returns Unix time, for the end of tokens.
    :param last_index: returns the end of the log.
    :ivar unsettled_index: the last entry of the log that may change rights; the proposer sets it.
    """

    def __init__(
        self,
        *,
        store: Callable[[], Store],
        seconds: Callable[[], float],
        wall_ms: Callable[[], int],
        last_index: Callable[[], int],
    ) -> None:
        self.unsettled_index = 0
        self._store = store
        self._wall_ms = wall_ms
        self._rates = WriteRates(seconds)
        self._costs = WriteCosts(seconds, last_index)
        self._callers: dict[Caller, _KnownCaller] = {}
        self._version: object = None  # of the accounts in the cache
        self._new_tokens = 0  # at least the number of tokens that are authorized and not applied
        self._last_token: Command | None = None  # one that may bring its user to the limit

    def decide(self, writes: list[PendingWrite]) -> Decisions:
        """Sort writes, and set the fields that say what to propose for each."""
        store = self._store()
        is_settled, is_applying = store.applied_index >= self.unsettled_index, store.is_applying
        if self._version is not store.accounts.version:
            self._callers, self._version = {}, store.accounts.version
        decisions = allowed, refused, waiting = Decisions([], [], [])
        wall_ms = self._wall_ms()
        for write in writes:
            if not is_settled or (is_applying and _ends_changing_lease(store, write)):
                waiting.append(write)
                continue
            if write.commands and self._allows_plain_put(write, wall_ms):
                allowed.append(write)
                continue
            if write.changes_accounts and (token := _renewed_token(store.accounts, write, wall_ms)):
                _authorize_renewal(write, token)
            elif write.changes_accounts and not self._has_room_for_token(store.accounts, write.commands[0], wall_ms):
                waiting.append(write)
                continue
            else:
                try:
                    self._authorize(store, write, wall_ms)
                except BaseUnreadable:  # for a key of a lease; a refusal would make its client give up the lease
                    waiting.append(write)
                    continue
            if not write.proposed:
                refused.append(write)
                continue
            allowed.append(write)
            if write.changes_accounts:
                write.proposed = [*map(without_condition, write.proposed)]
                is_settled = not self.changes_rights(write)
        return decisions

    def _has_room_for_token(self, accounts: Accounts, command: Command, wall_ms: int) -> bool:
        """Return false for a new token that must wait for an eviction; applying it would end the oldest logins."""
        if command[0] != ADD_TOKEN:
            return True
        _, _, user, *_ = command
        if needs_eviction(accounts, user, wall_ms):
            return False
        self._new_tokens += 1
        if accounts.token_count(user) + self._new_tokens >= account_changes.MAX_TOKENS:
            self._new_tokens, self._last_token = 0, command  # the next write waits, and then sees the exact number
        return True

    def uncount(self, write: PendingWrite) -> None:
        """Let a write not count against any rate, since its commands will be authorized again."""
        for user, namespace, subject, cost_bytes in write.counted:
            self._rates.give_back(user, namespace, subject)
            if namespace is not None and cost_bytes:
                self._costs.give_back(namespace, cost_bytes)
        write.counted = ()

    def changes_rights(self, write: PendingWrite) -> bool:
        """Return whether other writes must wait until this one is applied."""
        if write.commands and write.commands[0] is self._last_token:
            return True
        is_renewal = len(write.proposed) > len(write.commands)
        return not is_renewal and any(command[0] in _CHANGING_RIGHTS for command in write.proposed)

    def _allows_plain_put(self, write: PendingWrite, wall_ms: int) -> bool:
        """Authorize the most frequent write in half the time of :meth:`_authorize`, which decides all other cases."""
        caller, command = write.callers[0][0], write.commands[0]
        known, inner = self._callers.get(caller), command[4] if command[0] == SESSION else command
        if known is None or len(write.commands) != 1 or len(inner) != 4 or inner[0] != PUT:
            return False
        permissions, namespace, user, author, has_rate, limits = known
        if 0 < permissions.expires_ms <= wall_ms or not permissions.allows(
            WRITE, caller[3], inner[2], inner[2] + b"\x00"
        ):
            return False
        if has_rate:
            if limits or self._rates.take(user, namespace):
                return False
            write.counted = ((user, namespace, None, 0),)
        write.proposed, write.authors = (stored_command(namespace, caller[0], command),), ((author, 1),)
        return True

    def _authorize(self, store: Store, write: PendingWrite, wall_ms: int) -> None:
        """Give each command its own decision, since those of different clients travel together (B100)."""
        proposed: list[Command] = []
        authors: list[tuple[Author, int]] = []
        exceptions: dict[int, Result | Namespace] = {}
        counted: list[Counted] = []
        is_mixed = write.changes_accounts and _is_mixed(write)
        place = 0
        for caller, count in write.callers:
            known = self._callers.get(caller) or self._look_up(store.accounts, caller)
            permissions, namespace, _, author, has_rate, _ = known
            has_expired, before = 0 < permissions.expires_ms <= wall_ms, len(proposed)
            run = write.commands[place : place + count]
            if not has_expired and not has_rate and allows_together(store, caller, permissions, run):
                proposed += stored_commands(namespace, caller[0], run)
                authors.append((author, count))
                place += count
                continue
            for command in run:
                inner = command[4] if command[0] == SESSION else command
                refusal: Result | None = None
                if has_expired:
                    refusal = (UNAUTHENTICATED, caller.user)
                elif len(inner) != 4 or inner[0] != PUT or not permissions.allows_key(WRITE, caller[3], inner[2]):
                    refusal = _refusal(store, caller, command, is_mixed=is_mixed)
                    if namespace.number:
                        exceptions[place] = namespace
                if has_rate and refusal is None:
                    refusal = self._count(store, known, command, counted, wall_ms)
                if refusal is None:
                    proposed.append(stored_command(namespace, caller[0], command))
                else:
                    exceptions[place] = refusal
                place += 1
            if len(proposed) > before:
                authors.append((author, len(proposed) - before))
        write.proposed, write.authors, write.counted = proposed, authors, counted
        write.client_results = partial(_client_results, write.commands, exceptions) if exceptions else None

    def _count(
        self, store: Store, known: _KnownCaller, command: Command, counted: list[Counted], wall_ms: int
    ) -> Result | None:
        """Count a command against its rates and add these to ``counted``, or return its refusal."""
        is_for_accounts = command[0] in ACCOUNT_CODES
        if is_for_accounts and known.permissions.is_admin:
            return None  # an administrator can always raise a limit
        namespace = None if is_for_accounts else known.namespace
        subject = self._rates.take_allowance(store, known.user, known.namespace, command)
        refusal = self._rates.take(known.user, namespace) if subject is None else None
        if refusal is not None:
            return refusal
        cost: int | Result = 0
        if known.limits and namespace is not None:
            stored = stored_command(namespace, known.author[0], command)
            cost = self._costs.take(store, namespace, known.limits, stored, turn=wall_ms, is_upkeep=subject is not None)
        if not isinstance(cost, int):
            self._rates.give_back(known.user, namespace, subject)
            return cost
        counted.append((known.user, namespace, subject, cost))
        return None

    def _look_up(self, accounts: Accounts, caller: Caller) -> _KnownCaller:
        permissions, namespace = accounts.permissions_of(caller), accounts.namespace(caller.namespace)
        if permissions is None or namespace is None:
            return _KnownCaller(_NO_RIGHTS, DEFAULT, None, (*caller[:3], 0, False), False)
        user = accounts.user_by_number(caller.user)
        limits = accounts.write_limit_table.rows.get(namespace.number)
        has_rate = user is not None and bool(user.requests_per_second or namespace.requests_per_second or limits)
        if len(self._callers) >= _CACHED_CALLERS:
            self._callers.clear()
        author = (*caller[:3], namespace.number, permissions.is_admin)
        known = self._callers[caller] = _KnownCaller(permissions, namespace, user, author, has_rate, limits)
        return known


def _renewed_token(accounts: Accounts, write: PendingWrite, wall_ms: int) -> Token | None:
    """Return the token if the write is a :func:`~raftkv.kvstore.account_commands.renew_token` of a valid one."""
    caller, command = write.callers[0][0], write.commands[0]
    token = accounts.token(caller.token) if command[0] == ADD_TOKEN and len(write.commands) == 1 else None
    if token is None or token.secret_hash != command[1] or token.has_expired(wall_ms):
        return None
    return token if accounts.permissions_of(caller) else None


def _authorize_renewal(write: PendingWrite, token: Token) -> None:
    """Replace a token by itself with a later end. That counts against no rate, since no client has asked for it."""
    (command,) = write.commands
    is_later = command[4] > token.expires_ms  # another node may have renewed it meanwhile
    write.proposed = (revoke_token(token.id), command) if is_later else ()
    write.authors = ((NODE_AUTHOR, 2),)
    write.client_results = lambda results: results[1:] or [(OK, True)]


def _ends_changing_lease(store: Store, write: PendingWrite) -> bool:
    callers = (caller for caller, count in write.callers for _ in range(count))
    return any(map(partial(ends_changing_lease, store), callers, write.commands))


def _is_mixed(write: PendingWrite) -> bool:
    """Return whether a write could have commands after a change of the rights that they were checked against."""
    return len(write.commands) > 1 and (
        len(write.callers) > 1 or any(command[0] not in ACCOUNT_CODES for command in write.commands)
    )


def _refusal(store: Store, caller: Caller, command: Command, *, is_mixed: bool) -> Result | None:
    if is_mixed and command[0] in _CHANGING_RIGHTS:
        return (ACCOUNT_CONFLICT, "a change of the accounts must be a write of its own")
    if command[0] == SET_NAMESPACE:
        return refusal_of(store, caller, command) or namespace_conflict(store.accounts, command)
    return refusal_of(store, caller, command)


def _client_results(
    commands: Sequence[Command], exceptions: dict[int, Result | Namespace], applied: Sequence[Result]
) -> list[Result]:
    """Return a result for each command of a write, from those of the proposed commands.

    :param exceptions: by the place of a command, in order: its refusal, or the namespace of the keys in its result.
    """
    results = list(applied)
    for place, exception in exceptions.items():
        if isinstance(exception, Namespace):
            results[place] = client_result(exception, commands[place], results[place])
        else:
            results.insert(place, exception)
    return results
