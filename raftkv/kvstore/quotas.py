"""Keeps a namespace within its quotas of keys, bytes, sessions, leases and locks.

A quota is a condition on the replicated state, so it is checked when a write is applied. The leader cannot know in
advance which branch a transaction takes, or whether a pending write creates its key.
"""

from collections.abc import Callable
from functools import partial

from raftkv.kvstore.command_table import ROWS
from raftkv.kvstore.commands import LOCK, QUOTA_EXCEEDED, Command, Result
from raftkv.kvstore.holdings import Holdings
from raftkv.kvstore.leases import GRANTED, OF_KEY
from raftkv.kvstore.locks import Locks
from raftkv.kvstore.namespaces import Namespace, Shares
from raftkv.kvstore.records import Records


class Quota:
    """The limits of one namespace. A write is refused only if it increases a number above its limit."""

    def __init__(
        self, namespace: Namespace, shares: Shares, records: Records, locks: Locks, holdings: Holdings
    ) -> None:
        self._namespace = namespace
        self._records = records
        self._locks = locks
        self._shares = shares
        self._holdings = holdings
        self._counts_leases_or_locks = shares.max_leases or shares.max_locks or shares.max_lock_bytes

    def before_new_session(self) -> Result | None:
        """Return the refusal of the first command of a client."""
        return self._over("max_sessions", self._holdings.of(self._namespace).sessions + 1)

    def before(self, command: Command) -> Result | None:
        """Return the refusal of a command that is not a transaction, before it is executed."""
        row = ROWS[command[0]]
        key, expect = row.field(command, "key"), row.field(command, "expect")
        if not row.needs_space:
            return None
        if expect is not None and self._records.mod_revision_against(key, expect) is not None:
            return None
        if self._counts_leases_or_locks and (refusal := self._before_lease_or_lock(command)):
            return refusal
        if row.new_value is None or key is None:
            return None
        # A candidate sets its key when it is elected, which cannot be refused. So it needs the space now.
        record = None if command[0] == LOCK else self._records.get(key)
        value = row.new_value(command, record)
        return None if value is None else self._growing(key, record and record[0], value)

    def _before_lease_or_lock(self, command: Command) -> Result | None:
        holdings = self._holdings
        if holdings.adds_ticket(command):
            held, name = holdings.of(self._namespace), self._namespace.strip(command[2])
            return self._over("max_locks", held.locks + 1) or self._over("max_lock_bytes", held.lock_bytes + len(name))
        if holdings.added_lease(command) in (GRANTED, OF_KEY):
            return self._over("max_leases", holdings.of(self._namespace).leases + 1)
        return None

    def _over(self, field: str, count: int) -> Result | None:
        limit = getattr(self._shares, field)
        return (QUOTA_EXCEEDED, self._namespace.name, field, limit) if 0 < limit < count else None

    def _growing(self, key: bytes, old: bytes | None, new: bytes) -> Result | None:
        growth = (1, len(self._namespace.strip(key)) + len(new)) if old is None else (0, len(new) - len(old))
        return self._refusal(growth, growth) if growth > (0, 0) else None

    def transaction_check(self) -> Callable[[], Result | None]:
        """Return a function for the refusal of the next transaction, once its changes are made but not committed."""
        return partial(self._after, self._holdings.of(self._namespace).leases)

    def _after(self, leases_before: int) -> Result | None:
        leases = self._holdings.of(self._namespace).leases
        if leases > leases_before and (refusal := self._over("max_leases", leases)):
            return refusal
        keys, size_bytes = self._records.open_growth()
        return self._refusal((keys, size_bytes - keys * len(self._namespace.prefix)), (0, 0))

    def _refusal(self, growth: tuple[int, int], uncounted: tuple[int, int]) -> Result | None:
        namespace = self._namespace
        used, reserved = self._records.usage.of(namespace), self._locks.reserved.of(namespace)
        if growth[0] > 0 and 0 < namespace.max_keys < used[0] + reserved[0] + uncounted[0]:
            return (QUOTA_EXCEEDED, namespace.name, "max_keys", namespace.max_keys)
        if growth[1] > 0 and 0 < namespace.max_bytes < used[1] + reserved[1] + uncounted[1]:
            return (QUOTA_EXCEEDED, namespace.name, "max_bytes", namespace.max_bytes)
        return None
