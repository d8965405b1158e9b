"""Only for old data: applies the entries with which releases up to 0.10.0 set a feature level below the highest one.

Such an entry is refused while the state has data that needs a higher level, and otherwise discards what the level
cannot hold. Stored logs must replay to the same state, so nothing here may change.
"""

from collections.abc import Callable
from itertools import chain
from operator import itemgetter
from typing import Final, Protocol

from raftkv.kvstore.account_changes import FREED_REVISION
from raftkv.kvstore.account_commands import PLAIN_NAME
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.callers import RevisionAuthors
from raftkv.kvstore.commands import Command, Result, compact
from raftkv.kvstore.feature_levels import ACCOUNTS_LEVEL
from raftkv.kvstore.lease_commands import LeasesAndLocks
from raftkv.kvstore.namespaces import OWNED_SESSION, is_binary_key
from raftkv.kvstore.records import Records
from raftkv.kvstore.sessions import Sessions
from raftkv.kvstore.work_steps import Steps, WorkBudget, complete

_TENANCY_LEVEL: Final = 4  # binary keys, labels of locks, common names, and quotas of sessions, leases and locks
_NAMES_LEVEL: Final = 5  # etcd's names of users and roles
_ETCD_NAMESPACE_LEVEL: Final = 6
_WRITE_LIMITS_LEVEL: Final = 7


class _State(Protocol):
    feature_level: int
    compact_revision: int
    alarms: tuple[tuple[int, int], ...]
    accounts: Accounts
    authors: RevisionAuthors


def data_above(level: int, state: _State, records: Records, numbered: LeasesAndLocks) -> Steps[tuple[str, ...]]:
    """Return the names of data that prevents a level; empty if there is none."""
    if names := _accounts_above(level, state.accounts):
        return names
    if level == 0:
        has_chosen_ids = next(reversed(numbered.leases.numbers()), 0) > numbered.last_number
        found = {"leases with chosen ids": has_chosen_ids, "alarms": bool(state.alarms)}
        if names := tuple(name for name, is_found in found.items() if is_found):
            return names
    if level < _TENANCY_LEVEL <= state.feature_level and (
        yield from _has_binary_key(records, state.compact_revision, numbered.budget)
    ):
        return ("binary keys (delete them, then compact the history)",)
    return ()


def discard_above(
    level: int,
    state: _State,
    numbered: LeasesAndLocks,
    sessions: Sessions,
    execute_compaction: Callable[[Command], Steps[Result]],
) -> None:
    """Remove what a level cannot hold: the labels of locks, and what is left of removed users and namespaces."""
    if level < ACCOUNTS_LEVEL <= state.feature_level:
        if freed_revision := state.accounts.counter(FREED_REVISION):
            complete(execute_compaction(compact(freed_revision)))
        sessions.remove_prefix(OWNED_SESSION)
        numbered.leases.forget_owners()
        numbered.author = None
        state.accounts = Accounts()
        state.authors.clear()
    if level < _TENANCY_LEVEL <= state.feature_level:
        numbered.locks.drop_labels()


def _accounts_above(level: int, accounts: Accounts) -> tuple[str, ...]:
    if level < ACCOUNTS_LEVEL and (in_use := accounts.in_use()):
        return in_use
    if level < _TENANCY_LEVEL and accounts.share_table.rows:
        return ("quotas of sessions, leases, locks or watches",)
    certificates = (name for user in accounts.user_table.rows.values() for name in user.certificates)
    if level < _TENANCY_LEVEL and any(name.startswith("cn:") for name in certificates):
        return ("common names in the certificates of users",)
    names = (*accounts.user_table.rows, *accounts.role_table.rows)
    if level < _NAMES_LEVEL and (newer := sorted(name for name in names if not PLAIN_NAME.fullmatch(name))):
        return (f"names of users or roles such as {newer[0]!r}",)
    if level < _ETCD_NAMESPACE_LEVEL and (tenants := accounts.tenants()):
        return (f"users with an etcd_namespace, such as {tenants[0]!r}",)
    if level < _WRITE_LIMITS_LEVEL and accounts.write_limit_table.rows:
        return ("max_scan_keys or write_bytes_per_second of a namespace",)
    return ()


def _has_binary_key(records: Records, oldest_revision: int, budget: WorkBudget) -> Steps[bool]:
    """Return whether a key is not UTF-8, at any revision from ``oldest_revision`` on. It visits all keys."""
    changed = map(itemgetter(0), records.history.slots_after(oldest_revision))
    for key in chain(records.keys(b"", None, reverse=False), changed):
        if not key.isascii() and is_binary_key(key):
            return True
        budget.left -= 1
        if budget.left <= 0:
            yield from budget.spend(0)
    return False
