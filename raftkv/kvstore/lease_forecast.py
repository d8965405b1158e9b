"""Finds the keepalives that are certain to succeed, among committed entries that are not applied yet.

It only reads the store and the entries. If it cannot be sure of a result, it gives none.
"""

from typing import Final

from raftkv.kvstore.callers import NODE_AUTHOR, Author
from raftkv.kvstore.command_table import ACCOUNT_CODES
from raftkv.kvstore.commands import (
    EXPIRE,
    GRANT,
    KEEPALIVE,
    LOCK,
    OK,
    REVOKE,
    SET_FEATURE_LEVEL,
    UNLOCK,
    Result,
    innermost,
    unpack_payload,
)
from raftkv.kvstore.leases import GRANTED, OF_LOCK
from raftkv.kvstore.store import Store

#: While an entry with one of these commands is being applied, its keepalives have no certain result.
CHANGING_LEASES: Final = frozenset((GRANT, REVOKE, EXPIRE, LOCK, UNLOCK))


class LeaseForecast:
    """Follows the leases through the entries after the applied index; valid until that index changes.

    :ivar index: of the last entry that was read.
    :ivar commands: number of commands that were read.
    :ivar changes_accounts: whether one of them may change the accounts or the feature level.
    """

    def __init__(self, store: Store) -> None:
        self.index = self._applied_index = store.applied_index
        self.commands = 0
        self.changes_accounts = False
        self._store = store
        self._now_ms = store.cluster_time_ms
        self._deadlines: dict[int, int] = {}  # at least; keepalives with an unknown result can only extend a lease
        self._ended: set[int] = set()  # leases and tickets that may have ended on purpose
        self._unlocked: set[tuple[bytes, int]] = set()  # names and tokens

    def is_valid_for(self, store: Store) -> bool:
        """Return whether the forecast begins at this state."""
        return store is self._store and store.applied_index == self._applied_index

    def read(self, payload: bytes | None) -> dict[int, Result]:
        """Read the next entry, and return the certain results by the position of their commands.

        :param payload: ``None`` for an entry without commands.
        """
        self.index += 1
        if payload is None:
            return {}
        cluster_time_ms, _, commands, runs = unpack_payload(payload)
        self._now_ms = max(self._now_ms, cluster_time_ms)
        self.commands += len(commands)
        is_known = True
        for command in map(innermost, commands):
            code = command[0]
            if code in CHANGING_LEASES:
                # The store may be in the middle of this entry, and have a lease that an earlier command did not find.
                is_known = self.index > self._applied_index + 1
                if code == REVOKE:
                    self._ended.add(command[2])
                elif code == UNLOCK and command[4]:
                    self._ended.add(command[4])
                elif code == UNLOCK:
                    self._unlocked.add(command[2:4])
            elif code in ACCOUNT_CODES or code == SET_FEATURE_LEVEL:
                self.changes_accounts = True
        authors = [author for author, count in runs for _ in range(count)] or [NODE_AUTHOR] * len(commands)
        return {
            place: (OK, ttl_ms)
            for place, command in enumerate(commands if is_known else ())
            if command[0] == KEEPALIVE and (ttl_ms := self._renew(command[2], authors[place]))
        }

    def _renew(self, number: int, author: Author) -> int:
        """Return the time to live of a lease if it is certain to be alive and to belong to the author; otherwise 0."""
        store = self._store
        lease, owner = store.lease(number), store.lease_owner(number)
        if lease is None or owner is None or not store.lease_table.is_usable_by(number, author):
            return 0
        if not self._is_kept(number, owner[1]):
            return 0
        if self._deadlines.get(number, lease.deadline_ms) <= self._now_ms:
            return 0
        self._deadlines[number] = self._now_ms + lease.ttl_ms
        return lease.ttl_ms

    def _is_kept(self, number: int, namespace: int) -> bool:
        """Return whether no command so far can have ended a lease before its time."""
        store = self._store
        kind, ticket = store.lease_kind(number), store.ticket(number)
        if number in self._ended or (namespace and store.accounts.namespace_by_number(namespace) is None):
            return False
        if kind == OF_LOCK and ticket is not None:
            return self._unlocked.isdisjoint({(ticket.name, 0), (ticket.name, ticket.token)})
        return kind == GRANTED  # the lease of a key ends with any write of the key
