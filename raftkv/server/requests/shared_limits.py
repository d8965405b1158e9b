"""Admits new sessions, leases and lock requests within the limits that all namespaces share, or within a reserve.

The leader decides before the log, by its applied state and its own settings. So the writes that are pending
when a limit is reached can exceed it.
"""

from collections.abc import Callable, Iterator

from raftkv.config import Limits
from raftkv.errors import LimitReached
from raftkv.interfaces import Command
from raftkv.kvstore import Store
from raftkv.kvstore.commands import SESSION
from raftkv.kvstore.holdings import reserve_refusal
from raftkv.kvstore.namespaces import DEFAULT, Namespace, stored_command
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.server.limit_alarms import Usage
from raftkv.server.requests.write_batches import PendingWrite


class SharedLimits:
    """``limits.maxSessions``, ``limits.maxLeases`` and ``limits.maxLockWaiters``.

    :param store: returns the current state.
    """

    def __init__(self, *, store: Callable[[], Store], limits: Limits) -> None:
        self._store = store
        self._limits = limits

    def usages(self) -> list[Usage]:
        """Return how much of each limit is used."""
        store, limits = self._store(), self._limits
        return [
            Usage("sessions", "sessions", store.session_count, limits.max_sessions, "limits.maxSessions"),
            Usage("leases", "leases", store.lease_count, limits.max_leases, "limits.maxLeases"),
            Usage("lock_waiters", "lock waiters", store.ticket_count, limits.max_lock_waiters, "limits.maxLockWaiters"),
        ]

    @property
    def is_any_reached(self) -> bool:
        """Whether :meth:`refusal` is needed. Checked once a turn, since it is rarely true."""
        store, limits = self._store(), self._limits
        return (
            store.session_count >= limits.max_sessions
            or store.lease_count >= limits.max_leases
            or store.ticket_count >= limits.max_lock_waiters
        )

    def refusal(
        self, write: PendingWrite, warnings: RateLimitedLog | None = None
    ) -> LimitReached | BaseUnreadable | None:
        """Return the error for a write that exceeds a limit. A follower can ask what the leader will probably say.

        :param warnings: logs the limit, if the caller refuses the write.
        """
        store = self._store()
        try:
            for namespace, command in stored_commands(store, write):
                for what, held, limit, setting in self._reached(store, namespace, command):
                    if refusal := reserve_refusal(what, held, limit, setting):
                        return warnings.limit_reached(setting, refusal) if warnings else refusal
        except BaseUnreadable as error:
            return error
        return None

    def _reached(self, store: Store, namespace: Namespace, command: Command) -> Iterator[tuple[str, int, int, str]]:
        """Yield the arguments of :func:`reserve_refusal` for each object that a command adds beyond its limit."""
        limits, holdings = self._limits, store.holdings
        if store.session_count >= limits.max_sessions and command[0] == SESSION and not store.has_session(command[1]):
            yield "session", holdings.of(namespace).sessions, limits.max_sessions, "limits.maxSessions"
        if store.lease_count >= limits.max_leases and (kind := holdings.added_lease(command)) is not None:
            # Each kind has a reserve of its own, so that keys with a time to live leave room for locks.
            yield "lease", holdings.leases(namespace.number, kind), limits.max_leases, "limits.maxLeases"
        if store.ticket_count >= limits.max_lock_waiters and holdings.adds_ticket(command):
            yield "lock request", holdings.of(namespace).locks, limits.max_lock_waiters, "limits.maxLockWaiters"


def stored_commands(store: Store, write: PendingWrite) -> Iterator[tuple[Namespace, Command]]:
    """Yield each command of a write as the log would have it, with its namespace."""
    accounts = store.accounts
    if write.authors:
        numbers = (author[3] for author, count in write.authors for _ in range(count))
        for number, command in zip(numbers, write.proposed, strict=True):
            yield accounts.namespace_by_number(number) or DEFAULT, command
    else:  # it is not authorized yet
        callers = (caller for caller, count in write.callers for _ in range(count))
        for caller, command in zip(callers, write.commands, strict=True):
            if (namespace := accounts.namespace(caller.namespace)) is not None:
                yield namespace, stored_command(namespace, caller.user, command)
