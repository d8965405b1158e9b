"""Lets keepalives wait for the leader's next write, so that they share its messages and syncs.

See "Keepalives share a sync" in ``docs/decisions/log.md``.
"""

from collections.abc import Callable, Sequence
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from raftkv.kvstore import Store
from raftkv.kvstore.command_table import only_renews
from raftkv.server.requests.write_batches import PendingWrite

WAIT_SECONDS: Final = 0.03
FULL_BATCH: Final = 16  #: this many keepalives are worth a sync of their own
MIN_REMAINING_MS: Final = 2000  #: of a lease whose keepalive waits; the store's time may be a second behind
#: Each turn with other writes earns one credit, and a wait in which none arrives costs this many.
TIMEOUT_CREDITS: Final = 200
_MAX_CREDITS: Final = 5 * TIMEOUT_CREDITS


class KeepaliveBatching:
    """Decides whether a leader puts off its new writes. The caller keeps them.

    :param wake: requests a turn of the driver.
    """

    def __init__(self, *, clock: IReactorTime, store: Callable[[], Store], wake: Callable[[], None]) -> None:
        self._clock = clock
        self._store = store
        self._wake = wake
        self._credits = 0
        self._waiting_writes = 0
        self._timeout: IDelayedCall | None = None

    def should_wait(self, writes: Sequence[PendingWrite]) -> bool:
        """Return whether the writes wait; call it in each turn, including those that have waited so far."""
        if not only_renews(writes[-1].commands):
            self._credits = min(self._credits + 1, _MAX_CREDITS)
            return False
        if self._timeout is not None and not self._timeout.active():
            self._credits -= TIMEOUT_CREDITS
            return False
        if len(writes) != self._waiting_writes:
            if self._credits < TIMEOUT_CREDITS or not self._can_wait(writes):
                return False
            self._waiting_writes = len(writes)
            self._timeout = self._timeout or self._clock.callLater(WAIT_SECONDS, self._wake)
        return True

    def end_wait(self) -> int:
        """Return how many writes have waited, and forget them."""
        if self._timeout is not None and self._timeout.active():
            self._timeout.cancel()
        count, self._waiting_writes, self._timeout = self._waiting_writes, 0, None
        return count

    def _can_wait(self, writes: Sequence[PendingWrite]) -> bool:
        commands = [command for write in writes for command in write.commands]
        return len(commands) < FULL_BATCH and only_renews(commands) and not any(self._is_urgent(c[2]) for c in commands)

    def _is_urgent(self, number: int) -> bool:
        store = self._store()
        lease = store.lease(number)
        return (
            lease is None
            or store.is_applying  # then its time may be far behind
            or lease.deadline_ms - store.cluster_time_ms < MIN_REMAINING_MS
            or store.lease_has_tickets(number)  # a client renews a lock that it has waited for before it uses it
        )
