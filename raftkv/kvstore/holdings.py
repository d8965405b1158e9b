"""What a namespace holds besides keys, and what a command would add to that.

The leader compares it with the limits of the cluster before it proposes a command, and
:mod:`raftkv.kvstore.quotas` with those of the namespace when the command is applied.
"""

from typing import Final, NamedTuple

from raftkv.errors import LimitReached
from raftkv.kvstore.command_table import ROWS
from raftkv.kvstore.commands import GRANT, LOCK, PUT, TXN, Command, innermost
from raftkv.kvstore.leases import GRANTED, OF_KEY, OF_LOCK, Leases
from raftkv.kvstore.locks import Locks
from raftkv.kvstore.namespaces import Namespace
from raftkv.kvstore.records import Records
from raftkv.kvstore.sessions import Sessions

_LARGEST_RESERVE: Final = 1000


def reserve_of(limit: int) -> int:
    """Return how many objects each namespace can have even if the others have used up a limit of the cluster."""
    return min(limit // 10, _LARGEST_RESERVE)


def reserve_refusal(what: str, held: int, limit: int, setting: str) -> LimitReached | None:
    """Return the error for another object at a limit, unless the namespace holds fewer than its reserve."""
    reserve = reserve_of(limit)
    if held < reserve:
        return None
    used = f", and the namespace has used its reserve of {reserve}" if reserve else ""
    return LimitReached(f"cannot create another {what}; the limit is {limit} ({setting}){used}")


class Holdings:
    """Counts in the parts of one store, in constant time. Commands have stored keys."""

    def __init__(self, records: Records, leases: Leases, locks: Locks, sessions: Sessions) -> None:
        self._records = records
        self._leases = leases
        self._locks = locks
        self._sessions = sessions

    def of(self, namespace: Namespace) -> Held:
        """Return what a namespace holds."""
        number = namespace.number
        leases = self.leases(number, GRANTED) + self.leases(number, OF_KEY)
        return Held(self._sessions.count_in(number), leases, *self._locks.usage.of(namespace))

    def leases(self, namespace: int, kind: int) -> int:
        """Return the number of leases of one kind in a namespace."""
        return self._leases.count_in(namespace, kind)

    def added_lease(self, command: Command) -> int | None:
        """Return the kind of lease by which a command may increase their number; ``None`` if it cannot.

        :raises BaseUnreadable: the engine failed to read.
        """
        command = innermost(command)
        code, row = command[0], ROWS[command[0]]
        if code == TXN:
            return OF_KEY if OF_KEY in map(self.added_lease, (*command[3], *command[4])) else None
        if not row.holds(row.makes_lease, command):
            return None
        if code == GRANT:
            return GRANTED
        if code == LOCK:
            return OF_LOCK
        record = self._records.get(row.field(command, "key"))
        # A put ends the lease that it replaces, and an increment keeps the lease of an existing key.
        return OF_KEY if record is None or (code == PUT and not self._leases.ends_with_key(record[4])) else None

    def adds_ticket(self, command: Command) -> bool:
        """Return whether a command may increase the number of holders of locks and waiting clients."""
        command = innermost(command)
        if command[0] != LOCK:
            return False
        name, lease, _, wait_ms = command[2:6]
        locks = self._locks
        if not wait_ms and locks.queued(name):
            return False  # it fails, or replaces a holder whose lease has expired
        return not any(ticket and ticket.name == name for ticket in map(locks.get, locks.of_lease(lease)))


class Held(NamedTuple):
    """The holdings of one namespace.

    :ivar leases: without those that locks have created for themselves.
    :ivar locks: holders and waiting clients.
    :ivar lock_bytes: size of the names of their locks.
    """

    sessions: int
    leases: int
    locks: int
    lock_bytes: int
