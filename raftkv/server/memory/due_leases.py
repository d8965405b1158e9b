"""Divides the leases that are due into portions whose keys fit into the memory of a node with a storage engine.

:class:`~raftkv.server.state.leader_tasks.LeaseExpiry` proposes them.
"""

from collections.abc import Callable
from itertools import islice

from raftkv.interfaces import Command
from raftkv.kvstore import Store
from raftkv.kvstore.callers import NODE, Caller
from raftkv.kvstore.commands import LESS, TARGET_MOD_REVISION, compare, delete, transaction, unlock
from raftkv.kvstore.namespaces import Namespace
from raftkv.server.memory.delete_costs import DeleteCost, key_bytes, lease_cost
from raftkv.server.memory.delete_memory import TIME_MARK


def next_portion(store: Store, now_ms: int, limit: int, is_bulk: Callable[[DeleteCost], bool]) -> tuple[int, int]:
    """Return the argument of the next ``EXPIRE``, and the memory of the large lease that it ends; 0 if there is none.

    A portion is one large lease, or waits for locks and small leases with about ``limit`` keys.
    """
    count = sum(map(bool, islice(store.lock_table.deadlines.due_in_order(now_ms), limit)))
    left_bytes = limit * key_bytes(b"")
    for lease in filter(None, islice(store.lease_table.deadlines.due_in_order(now_ms), limit)):
        cost = lease_cost(store, lease)
        if is_bulk(cost) and not count:
            return 1, cost.size_bytes
        if is_bulk(cost) or left_bytes <= 0:
            break
        count, left_bytes = count + 1, left_bytes - cost.size_bytes
    return max(count, 1), 0


def ends_out_of_turn(
    store: Store, now_ms: int, limit: int, is_bulk: Callable[[DeleteCost], bool], fits: Callable[[int], bool]
) -> list[tuple[Caller, Command]]:
    """Return commands that release the due locks, and delete the keys of small due leases; about ``limit`` keys.

    An ``EXPIRE`` goes by deadline, so it would first end a large lease. It removes what is left of these leases later.

    :param fits: returns whether there is so much memory for a large lease that holds a lock.
    """
    ends: list[tuple[Caller, Command]] = []
    leases, left_bytes, is_time_needed = store.lease_table, limit * key_bytes(b""), False
    for lease in leases.deadlines.due(now_ms):
        held = next((ticket for ticket in store.lease_tickets(lease) if ticket.token), None)
        keys = leases.key_count(lease)
        if held is None and (not keys or is_bulk(DeleteCost(keys, keys * key_bytes(b"")))):
            continue  # without a look at its keys, since many large leases may wait
        _, number = leases.owner(lease) or (0, 0)
        if (namespace := store.accounts.namespace_by_number(number)) is None:
            continue  # it was removed, so no client waits
        if leases.is_alive(lease, store.cluster_time_ms):
            is_time_needed = True  # a keepalive may be in the log
            continue
        cost = lease_cost(store, lease)
        if is_bulk(cost) and (held is None or not fits(cost.size_bytes)):
            continue
        if held is None:
            command = _delete_keys(store, namespace, lease)
        else:
            command = unlock(namespace.strip(held.name), token=held.token)  # ends the whole lease, which has expired
        ends.append((NODE._replace(namespace=namespace.name), command))
        left_bytes -= max(cost.size_bytes, key_bytes(b""))
        if left_bytes <= 0:
            break
    return [*ends, (NODE, TIME_MARK)] if ends or is_time_needed else []


def _delete_keys(store: Store, namespace: Namespace, lease: int) -> Command:
    """Return a command that deletes the keys of a lease in one revision, unless a client writes one of them first."""
    keys = [*map(namespace.strip, store.lease_keys_from(lease, b""))]
    unchanged = [compare(TARGET_MOD_REVISION, LESS, key, store.revision + 1) for key in keys]  # reads no values here
    return transaction(unchanged, [*map(delete, keys)])
