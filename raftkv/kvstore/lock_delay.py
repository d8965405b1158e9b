"""Keeps a restored or recovered cluster from granting locks that clients of the former cluster may still hold.

During the delay, each requested lock has a *blocker*: a holder that is no client, whose lease lasts at least until the
delay ends. So queues, waits and expiry work as always.
"""

from typing import Final

from raftkv.kvstore.commands import DEFAULT_LOCK_TTL_MS, LOCK_HELD, Command, Result
from raftkv.kvstore.lease_commands import LeasesAndLocks
from raftkv.kvstore.leases import OF_LOCK
from raftkv.kvstore.locks import Ticket

_LABEL: Final = b"(waiting for the locks of the former cluster)"


def block(table: LeasesAndLocks, command: Command, *, revision: int, now_ms: int, until_ms: int) -> Result | None:
    """Give the lock of a ``LOCK`` a blocker if it is free. If the caller does not wait, only return its refusal."""
    _, _, name, _, _, wait_ms, *_ = command
    if table.locks.first(name) is not None:
        return None
    if wait_ms == 0:
        return (LOCK_HELD, revision)
    lease = table.begin(until_ms - now_ms, now_ms, OF_LOCK)
    table.locks.add(lease, Ticket(name, revision, lease, until_ms - now_ms, 0, b"", b"", _LABEL))
    return None


def prolong_blockers(table: LeasesAndLocks, now_ms: int) -> None:
    """Let the blockers of the known locks last for the whole delay, since a later holder may have had a longer time."""
    leases = table.leases
    for number, ttl_ms, _, _ in [*leases.capture()]:
        if number in table.locks.leases and ttl_ms < DEFAULT_LOCK_TTL_MS:
            leases.renew(number, now_ms + DEFAULT_LOCK_TTL_MS - ttl_ms)
