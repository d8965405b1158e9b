"""Executes the commands that change accounts and namespaces, and adds them to the audit trail.

The leader has checked the rights of the caller. This module checks only what keeps the accounts consistent: roles
exist, ``anonymous`` is no administrator, a closed cluster has one, and an open one has no user with ``etcd_namespace``.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from raftkv.kvstore import commands
from raftkv.kvstore.account_commands import CHANGED_MEANWHILE, condition_of
from raftkv.kvstore.accounts import (
    LAST_CHANGE,
    LAST_NAMESPACE,
    OPEN_ANONYMOUS,
    Accounts,
    Token,
    User,
    role_of,
    token_id,
)
from raftkv.kvstore.callers import ANONYMOUS_USER, DEFAULT_NAMESPACE, Signature
from raftkv.kvstore.commands import ACCOUNT_CONFLICT, OK, UNAUTHENTICATED, Command, Result
from raftkv.kvstore.digest import DigestedTable
from raftkv.kvstore.displaced_changes import AccountChange
from raftkv.kvstore.lease_commands import LeasesAndLocks
from raftkv.kvstore.namespaces import DEFAULT, ETCD_NAMESPACE, SHARE_FIELDS, WRITE_LIMIT_FIELDS, Namespace
from raftkv.kvstore.records import Records
from raftkv.kvstore.rights import ALL_ROLE, AccessRole
from raftkv.kvstore.sessions import Sessions
from raftkv.kvstore.work_steps import Steps

# Part of the format.
KEPT_CHANGES: Final = 10_000  #: in the table of the audit trail; see :mod:`raftkv.kvstore.displaced_changes`
MAX_TOKENS: Final = 10_000  #: of one user
_LOGINS_ENDED_AT_ONCE: Final = 100  # the oldest ones, if a user has too many tokens
FREED_REVISION: Final = "freed_revision"  #: counter: from this revision on, the history has no removed namespace

_Fields = tuple[tuple[str, Any], ...]


class _Conflict(Exception):
    """The change is not possible; the only argument says why."""


class AccountExecution:
    """The execution of one command of :mod:`raftkv.kvstore.account_commands`.

    :param wall_ms: the Unix time of its entry.
    """

    def __init__(
        self, accounts: Accounts, records: Records, leases_and_locks: LeasesAndLocks, author: Signature, wall_ms: int
    ) -> None:
        self._accounts = accounts
        self._records = records
        self._leases_and_locks = leases_and_locks
        self._author = author
        self._wall_ms = wall_ms

    def carry_out(self, command: Command) -> Result:
        """Execute a command other than ``FREE_NAMESPACE``, and return its result.

        :raises ValueError: it is malformed; likewise :exc:`TypeError`.
        """
        methods: dict[int, Callable[..., Result]] = {
            commands.SET_ROLE: self._set_role,
            commands.SET_USER: self._set_user,
            commands.SET_OPEN: self._set_open,
            commands.ADD_TOKEN: self._add_token,
            commands.REVOKE_TOKEN: self._revoke_token,
            commands.EXPIRE_TOKENS: self._expire_tokens,
            commands.SET_NAMESPACE: self._set_namespace,
        }
        try:
            return methods[command[0]](*command[1:])
        except _Conflict as conflict:
            return (ACCOUNT_CONFLICT, conflict.args[0])

    def _count(self, counter: str) -> int:
        number = self._accounts.counter(counter) + 1
        self._accounts.counters.set(counter, (counter, number))
        return number

    def _record(self, action: str, name: str) -> None:
        number, changes = self._count(LAST_CHANGE), self._accounts.changes
        changes.set(number, AccountChange(number, self._records.revision, self._wall_ms, self._author, action, name))
        if (oldest := changes.rows.get(number - KEPT_CHANGES)) is not None:
            changes.set(oldest.number, None)
            self._accounts.displaced.add(oldest)

    def _changed(self, kind: str, name: str, old: object, new: object) -> Result:
        if new != old:
            self._accounts.invalidate()
            self._record(f"remove_{kind}" if new is None else f"set_{kind}", name)
        return (OK, old is not None)

    # -- users and roles -----------------------------------------------------------------------------------------

    def _set_role(self, name: str, rights: tuple[Any, ...] | None, *expected: object) -> Result:
        accounts = self._accounts
        _check_unchanged(accounts.role(name), expected)
        old, new = accounts.role(name), None if rights is None else role_of(name, *rights)
        if new is None and (users := [user.name for user in accounts.users() if name in user.roles]):
            raise _Conflict(f"the role {name} is in use; first take it from {', '.join(users[:10])}")
        self._set_checked(accounts.role_table, name, new)
        return self._changed("role", name, old, new)

    def _set_user(self, name: str, fields: _Fields | None, *expected: object) -> Result:
        accounts = self._accounts
        old = accounts.user(name)
        _check_unchanged(old, expected)
        changed = dict(fields or ())
        old_namespace = DEFAULT_NAMESPACE if old is None else accounts.etcd_namespace(old.number)
        namespace = DEFAULT_NAMESPACE if fields is None else changed.pop(ETCD_NAMESPACE, old_namespace)
        if conflict := accounts.tenant_conflict(name, namespace):
            raise _Conflict(conflict)
        new = None if fields is None else self._updated(name, old, changed)
        self._set_checked(accounts.user_table, name, None if new == OPEN_ANONYMOUS else new)
        if user := new or old:
            accounts.tenant_table.set(user.number, None if namespace == DEFAULT_NAMESPACE else (user.number, namespace))
        if old is None and new is not None:
            self._leases_and_locks.last_number = new.number
        elif old is not None and (new is None or new.password_version != old.password_version):
            self._drop_tokens(token for token in accounts.tokens(old.number) if new is None or token.is_login)
        return self._changed("user", name, old and (old, old_namespace), new and (new, namespace))

    def _updated(self, name: str, old: User | None, fields: dict[str, Any]) -> User:
        # Users are numbered with the leases, since that counter survives a lower level and a restored backup.
        old = old or User(name, self._leases_and_locks.last_number + 1)
        new = old._replace(**fields)
        for role in new.roles:
            if self._accounts.role(role) is None:
                raise _Conflict(f"roles: there is no role {role}")
        for certificate in new.certificates:
            other = self._accounts.user_by_certificate(certificate)
            if other is not None and other.name != name:
                raise _Conflict(f"certificates: {certificate} identifies the user {other.name}")
        return new._replace(password_version=old.password_version + (new.password_hash != old.password_hash))

    def _set_open(self, is_open: bool) -> Result:
        accounts = self._accounts
        if is_open != accounts.is_open:
            old = accounts.user(OPEN_ANONYMOUS.name) or OPEN_ANONYMOUS
            others = tuple(role for role in old.roles if role != ALL_ROLE.name)
            new = old._replace(roles=(*others, ALL_ROLE.name) if is_open else others)
            self._set_checked(accounts.user_table, new.name, None if new == OPEN_ANONYMOUS else new)
            accounts.invalidate()
            self._record("open" if is_open else "close", "")
        return (OK, True)

    def _set_checked(self, table: DigestedTable[str, Any], name: str, row: AccessRole | User | None) -> None:
        """Change a user or role, unless that leaves the cluster with the wrong administrators, or open to tenants."""
        old = table.rows.get(name)
        table.set(name, row)
        if self._accounts.is_open and (tenants := self._accounts.tenants()):
            table.set(name, old)
            raise _Conflict(
                "in an open cluster, all clients of etcd's API would share the namespace default; "
                f"first remove the etcd_namespace of {', '.join(tenants[:10])}"
            )
        numbers = [user.number for user in self._accounts.administrators()]
        if ANONYMOUS_USER in numbers or not (numbers or self._accounts.is_open):
            table.set(name, old)
            raise _Conflict(
                "the user anonymous cannot have the right admin"
                if numbers
                else "a closed cluster needs an administrator; first give another user the role admin"
            )

    # -- tokens --------------------------------------------------------------------------------------------------

    def _add_token(
        self,
        secret_hash: bytes,
        number: int,
        roles: tuple[str, ...] | None,
        expires_ms: int,
        note: str,
        password_version: int | None,
    ) -> Result:
        accounts, is_login = self._accounts, password_version is not None
        user = accounts.user_by_number(number)
        if is_login and (user is None or user.disabled or user.password_version != password_version):
            return (UNAUTHENTICATED, number)  # the user has changed since its password was verified
        if user is None:
            raise _Conflict("user: the user was removed")
        if missing := [role for role in roles or () if role not in user.roles]:
            raise _Conflict(f"roles: the user {user.name} does not have the role {missing[0]}")
        token = Token(token_id(secret_hash), secret_hash, number, roles, expires_ms, note, self._wall_ms, is_login)
        if accounts.token(token.id) is not None:
            raise _Conflict(f"the token {token.id} exists already")
        if accounts.token_count(number) >= MAX_TOKENS:
            logins = [each for each in accounts.tokens(number) if each.is_login]
            if not self._drop_tokens(logins[:_LOGINS_ENDED_AT_ONCE]):
                raise _Conflict(f"the user {user.name} has {MAX_TOKENS} tokens; first revoke one")
        accounts.token_table.set(token.id, token)
        if not is_login:  # logins would soon displace all other changes
            self._record("add_token", token.id)
        return (OK, False)

    def _revoke_token(self, id_of_token: str) -> Result:
        token = self._accounts.token(id_of_token)
        if token is not None:
            self._drop_tokens([token])
            if not token.is_login:
                self._record("revoke_token", token.id)
        return (OK, token is not None)

    def _expire_tokens(self, limit: int) -> Result:
        tokens = self._accounts.token_table.rows.values()
        return (OK, self._drop_tokens(sorted(each for each in tokens if each.has_expired(self._wall_ms))[:limit]))

    def _drop_tokens(self, tokens: Iterable[Token]) -> int:
        ids = [token.id for token in tokens]
        for each in ids:
            self._accounts.token_table.set(each, None)
        if ids:
            self._accounts.invalidate()
        return len(ids)

    # -- namespaces ----------------------------------------------------------------------------------------------

    def _set_namespace(self, name: str, quotas: _Fields | None, force: bool) -> Result:
        accounts = self._accounts
        old, new = accounts.namespace(name), None
        before = old and (old, accounts.shares(old.number), accounts.write_limits(old.number))
        if quotas is not None:
            fields = dict(quotas)
            changed = {field: fields.pop(field) for field in SHARE_FIELDS if field in fields}
            limited = {field: fields.pop(field) for field in WRITE_LIMIT_FIELDS if field in fields}
            new = (old or Namespace(name, self._count(LAST_NAMESPACE)))._replace(**fields)
            shares = accounts.shares(new.number)._replace(**changed)
            accounts.share_table.set(new.number, shares if any(shares[1:]) else None)
            limits = accounts.write_limits(new.number)._replace(**limited)
            accounts.write_limit_table.set(new.number, limits if any(limits[1:]) else None)
        elif old is not None:
            keys = self._records.count(*old.range(b"", b""))
            if not force and (keys or self._leases_and_locks.numbers_in(old.number)):
                content = f"{keys} keys" if keys > 1 else "a key" if keys else "leases or locks"
                raise _Conflict(f"the namespace {name} has {content}; force removes it with its content")
            accounts.removed_namespaces.set(old.number, (old.number, name))
            accounts.share_table.set(old.number, None)
            accounts.write_limit_table.set(old.number, None)
        accounts.namespace_table.set(name, None if new == DEFAULT else new)
        after = new and (new, accounts.shares(new.number), accounts.write_limits(new.number))
        return self._changed("namespace", name, before, after)

    def free_namespace(self, limit: int, sessions: Sessions | None, *, now_ms: int) -> Steps[Result]:
        """Free a part of a removed namespace. Its tickets end before its keys, since a waiting one may still set a key.

        :param sessions: ``None`` to leave those of the namespace until they expire.
        """
        records, removed = self._records, self._accounts.removed_namespaces
        if not removed.rows:
            return (OK, False)
        number, name = min(removed.rows.values())
        if sessions is not None and sessions.remove_in(number, limit):
            return (OK, True)
        if (yield from self._leases_and_locks.end_tickets_in(number, limit, now_ms)):
            return (OK, True)
        runs = _first_keys(records.runs(*Namespace(name, number).range(b"", b"")), limit)
        if (yield from records.remove_runs(runs, self._leases_and_locks.budget)):
            yield from records.commit_open(self._leases_and_locks.budget)
        elif not (yield from self._leases_and_locks.end_leases_in(number, limit, now_ms)):
            removed.set(number, None)
            # A compaction keeps the changes of its own revision, so this one has none.
            self._accounts.counters.set(FREED_REVISION, (FREED_REVISION, records.commit([])))
        return (OK, bool(removed.rows))


def _check_unchanged(row: AccessRole | User | None, expected: tuple[object, ...]) -> None:
    if expected and expected != (condition_of(row),):
        raise _Conflict(CHANGED_MEANWHILE)


def _first_keys(runs: Iterator[list[bytes]], limit: int) -> Iterator[list[bytes]]:
    """Yield runs with up to ``limit`` keys in all, one at a time, since an engine reads their values."""
    while limit > 0 and (run := next(runs, [])[:limit]):
        limit -= len(run)
        yield run
