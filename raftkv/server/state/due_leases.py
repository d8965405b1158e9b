"""Divides the leases that are due into portions whose keys fit into the memory of a node with a storage engine.

:class:`~raftkv.server.state.leader_tasks.LeaseExpiry` proposes them.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from raftkv.interfaces import Command
from raftkv.kvstore import Store
from raftkv.kvstore.callers import NODE, Caller
from raftkv.kvstore.commands import EQUAL, TARGET_MOD_REVISION, compare, delete, transaction, unlock
from raftkv.kvstore.leases import FEW_KEYS
from raftkv.kvstore.namespaces import Namespace
from raftkv.server.requests.delete_costs import key_bytes, lease_cost
from raftkv.server.requests.delete_memory import TIME_MARK


def next_portion(store: Store, now_ms: int, limit: int) -> tuple[int, int]:
    """Return the argument of the next ``EXPIRE``, and the memory of the large lease that it ends; 0 if there is none.

    A portion is one large lease, or waits for locks and small leases with about ``limit`` keys.
    """
    count = sum(map(bool, islice(store.lock_table.deadlines.due_in_order(now_ms), limit)))
    left_bytes = limit * key_bytes(b"")
    for lease in filter(None, islice(store.lease_table.deadlines.due_in_order(now_ms), limit)):
        keys, size_bytes = lease_cost(store, lease)
        if keys > FEW_KEYS and not count:
            return 1, size_bytes
        if keys > FEW_KEYS or left_bytes <= 0:
            break
        count, left_bytes = count + 1, left_bytes - size_bytes
    return max(count, 1), 0


def ends_out_of_turn(
    store: Store, now_ms: int, limit: int, fits: Callable[[int], bool]
) -> list[tuple[Caller, Command]]:
    """Return commands that release the due locks, and delete the keys of small due leases; about ``limit`` keys.

    An ``EXPIRE`` goes by deadline, so it would first end a large lease. It removes what is left of these leases later.

    :param fits: returns whether there is so much memory for a large lease that holds a lock.
    """
    ends: list[tuple[Caller, Command]] = []
    leases, left_bytes, is_time_needed = store.lease_table, limit * key_bytes(b""), False
    for lease in leases.deadlines.due(now_ms):
        held = next((ticket for ticket in store.lease_tickets(lease) if ticket.token), None)
        if held is None and not 0 < leases.key_count(lease) <= FEW_KEYS:
            continue
        _, number = leases.owner(lease) or (0, 0)
        if (namespace := store.accounts.namespace_by_number(number)) is None:
            continue  # it was removed, so no client waits
        if leases.is_alive(lease, store.cluster_time_ms):
            is_time_needed = True  # a keepalive may be in the log
            continue
        keys, size_bytes = lease_cost(store, lease)
        if held is None:
            command = _delete_keys(store, namespace, lease)
        elif keys <= FEW_KEYS or fits(size_bytes):
            command = unlock(namespace.strip(held.name), token=held.token)  # ends the whole lease, which has expired
        else:
            continue
        ends.append((NODE._replace(namespace=namespace.name), command))
        left_bytes -= max(size_bytes, key_bytes(b""))
        if left_bytes <= 0:
            break
    return [*ends, (NODE, TIME_MARK)] if ends or is_time_needed else []


def _delete_keys(store: Store, namespace: Namespace, lease: int) -> Command:
    """Return a command that deletes the keys of a lease in one revision, unless a client writes one of them first."""
    records = {namespace.strip(key): store.get(key) for key in store.lease_keys_from(lease, b"")}
    unchanged = [
        compare(TARGET_MOD_REVISION, EQUAL, key, record[2] if record else 0) for key, record in records.items()
    ]
    return transaction(unchanged, [*map(delete, records)])
