"""Keeps a namespace within ``max_keys`` and ``max_bytes``.

A quota is a condition on the replicated state, so it is checked when a write is applied. The leader cannot know in
advance which branch a transaction takes, or whether a pending write creates its key.
"""

from __future__ import annotations

from raftkv.kvstore.command_table import ROWS
from raftkv.kvstore.commands import LOCK, QUOTA_EXCEEDED, Command, Result
from raftkv.kvstore.locks import Locks
from raftkv.kvstore.namespaces import Namespace
from raftkv.kvstore.records import Records


class Quota:
    """The limits of one namespace. A write is refused only if it increases a number above its limit."""

    def __init__(self, namespace: Namespace, records: Records, locks: Locks) -> None:
        self._namespace = namespace
        self._records = records
        self._locks = locks

    def before(self, command: Command) -> Result | None:
        """Return the refusal of a command that is not a transaction, before it is executed."""
        row = ROWS[command[0]]
        if row.new_value is None or (key := row.field(command, "key")) is None:
            return None
        expect = row.field(command, "expect")
        if expect is not None and self._records.mod_revision_against(key, expect) is not None:
            return None
        # A candidate sets its key when it is elected, which cannot be refused. So it needs the space now.
        record = None if command[0] == LOCK else self._records.get(key)
        value = row.new_value(command, record)
        return None if value is None else self._growing(key, record and record[0], value)

    def _growing(self, key: bytes, old: bytes | None, new: bytes) -> Result | None:
        growth = (1, len(self._namespace.strip(key)) + len(new)) if old is None else (0, len(new) - len(old))
        return self._refusal(growth, growth) if growth > (0, 0) else None

    def after(self) -> Result | None:
        """Return the refusal of a transaction whose changes are made, but not committed."""
        keys, size_bytes = self._records.open_growth()
        return self._refusal((keys, size_bytes - keys * len(self._namespace.prefix)), (0, 0))

    def _refusal(self, growth: tuple[int, int], uncounted: tuple[int, int]) -> Result | None:
        namespace = self._namespace
        used, reserved = self._records.count_usage().of(namespace), self._locks.reserved.of(namespace)
        if growth[0] > 0 and 0 < namespace.max_keys < used[0] + reserved[0] + uncounted[0]:
            return (QUOTA_EXCEEDED, namespace.name, "max_keys", namespace.max_keys)
        if growth[1] > 0 and 0 < namespace.max_bytes < used[1] + reserved[1] + uncounted[1]:
            return (QUOTA_EXCEEDED, namespace.name, "max_bytes", namespace.max_bytes)
        return None
