"""Keeps a node from reporting a lock or a lease that has ended since its command was executed.

A result describes the time of its entry. That can be long ago: a session recalls the result for a repeated request, and
an entry may wait for a long command. So the node that proposed the entry compares the result with its present state.
This changes only the response, not the effect of the entry or the result that the session keeps.
"""

from collections.abc import Sequence

from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store
from raftkv.kvstore.commands import GRANT, KEEPALIVE, LEASE_NOT_FOUND, LOCK, LOCK_HELD, OK, SESSION, innermost
from raftkv.kvstore.lock_reports import lasts_beyond


def present_results(
    store: Store, commands: Sequence[Command], results: Sequence[Result], now_ms: int
) -> list[Result] | None:
    """Return the results of applied commands, with a refusal in place of each lock or lease that has ended.

    :param now_ms: the present cluster time, which may be later than that of the store.
    :return: ``None`` if the time of a lease has passed since the last applied entry. Later entries end or renew it.
    """
    present, applied_ms = list(results), store.cluster_time_ms
    for place, (whole, result) in enumerate(zip(commands, results, strict=True)):
        if result[0] != OK:
            continue
        command = innermost(whole)
        if command[0] == LOCK and result[1]:
            _, token, lease, _ = result
            lock = store.lock(command[2])
            holder = lock.token if lock is not None and lasts_beyond(store, lock.lease, applied_ms) else 0
            if holder != token:
                present[place] = (LOCK_HELD, holder)
            elif not lasts_beyond(store, lease, now_ms):
                return None
        elif command[0] == GRANT:
            _, lease = result
            if not lasts_beyond(store, lease, applied_ms):
                present[place] = (LEASE_NOT_FOUND, lease)
            elif not lasts_beyond(store, lease, now_ms):
                return None
        elif command[0] == KEEPALIVE and whole[0] == SESSION:
            # Only a recalled result can be outdated: the node repeats a keepalive for as long as it waits.
            _, _, lease = command
            if not lasts_beyond(store, lease, applied_ms):
                present[place] = (LEASE_NOT_FOUND, lease)
    return present
