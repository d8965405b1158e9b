"""Counts writes against ``requests_per_second``, with a separate allowance for renewals and releases.

The allowance is only for commands that keep or end something that exists, and each lease, lock or key draws on it at
most once in a while. So a client that renews or releases in a loop uses up the ordinary rate, not the allowance on
which the locks of others depend. A command beyond the allowance counts as an ordinary write.
"""

from collections.abc import Callable, Hashable
from typing import Final

from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store
from raftkv.kvstore.accounts import User
from raftkv.kvstore.commands import DEFAULT_LOCK_TTL_MS, DELETE, GET, KEEPALIVE, REVOKE, TXN, UNLOCK, innermost
from raftkv.kvstore.leases import OF_LOCK
from raftkv.kvstore.namespaces import Namespace
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.rate_limits import RateLimits

_ALLOWANCE_FACTOR: Final = 10
_LEAST_ALLOWANCE: Final = 100  # requests per second
# A lease draws again after this share of its time to live; clients renew after a third.
_RENEWAL_SHARE: Final = 0.1
_LONGEST_PAUSE_SECONDS: Final = 60.0
_RELEASE_PAUSE_SECONDS: Final = 1.0  # a release has ended its object by then, unless its condition failed

#: Whose rates a command has counted against, what has drawn on the allowance (``None`` for the ordinary rate), and the
#: bytes that it has counted against ``write_bytes_per_second``.
Counted = tuple[User | None, Namespace | None, Hashable, int]


class WriteRates:
    """The rates of the writes that one node proposes.

    :param seconds: the monotonic clock.
    """

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._ordinary = RateLimits()
        self._allowance = RateLimits(lambda rate: max(_ALLOWANCE_FACTOR * rate, _LEAST_ALLOWANCE))
        self._paused_until: dict[Hashable, float] = {}
        self._tidy_at = 0  # size of that dictionary

    def take(self, user: User | None, namespace: Namespace | None) -> Result | None:
        """Count an ordinary write, or return the result that refuses it."""
        return self._ordinary.take(self._seconds(), user, namespace)

    def take_allowance(self, store: Store, user: User | None, namespace: Namespace, command: Command) -> Hashable:
        """Count an authorized command against the allowance; return what has drawn on it, or ``None`` if nothing."""
        found, now = _subject(store, namespace, innermost(command)), self._seconds()
        if found is None or self._paused_until.get(found[0], now) > now or self._allowance.take(now, user, namespace):
            return None
        if len(self._paused_until) >= self._tidy_at:
            self._paused_until = {each: until for each, until in self._paused_until.items() if until > now}
            self._tidy_at = 2 * len(self._paused_until) + 64
        subject, pause_seconds = found
        self._paused_until[subject] = now + pause_seconds
        return subject

    def give_back(self, user: User | None, namespace: Namespace | None, subject: Hashable) -> None:
        """Undo the count of a command."""
        (self._ordinary if subject is None else self._allowance).give_back(user, namespace)
        self._paused_until.pop(subject, None)


def _subject(store: Store, namespace: Namespace, command: Command) -> tuple[Hashable, float] | None:
    """Return what a command renews or releases, and the seconds until that may draw on the allowance again."""
    code = command[0]
    if code in (KEEPALIVE, REVOKE):
        lease, owner = store.lease(command[2]), store.lease_owner(command[2])
        if lease is None or owner is None or owner[1] != namespace.number:
            return None
        # Clients renew each lock at least as often as a default one.
        ttl_ms = min(lease.ttl_ms, DEFAULT_LOCK_TTL_MS) if store.lease_kind(lease.lease) == OF_LOCK else lease.ttl_ms
        renewal_seconds = min(_RENEWAL_SHARE * ttl_ms / 1000, _LONGEST_PAUSE_SECONDS)
        return (code, lease.lease), renewal_seconds if code == KEEPALIVE else _RELEASE_PAUSE_SECONDS
    if code == UNLOCK:
        name, token, number = namespace.key(command[2]), command[3], command[4]
        lock = store.lock(name)
        ticket = lock and store.ticket(number or lock.ticket)
        if lock is None or ticket is None or ticket.name != name or token not in (0, lock.token):
            return None
        return (code, ticket.ticket), _RELEASE_PAUSE_SECONDS
    # etcd's clients release a lock, and resign, by deleting a key with a lease.
    if code == TXN and not command[4] and [each[0] for each in command[3]] in ([DELETE], [GET, DELETE]):
        return _subject(store, namespace, command[3][-1])
    if code != DELETE:
        return None
    key = namespace.key(command[2])
    try:
        record = store.get(key)
    except BaseUnreadable:
        return None  # the command meets this error again when it is applied
    return ((key, record[2]), _RELEASE_PAUSE_SECONDS) if record and record[4] else None
