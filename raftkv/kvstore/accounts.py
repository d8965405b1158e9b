"""The users, roles, tokens and namespaces of a cluster, as a part of the replicated state.

:mod:`raftkv.kvstore.account_changes` changes them. Requests are checked against them before the log, see
:mod:`raftkv.kvstore.authorization`.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, NamedTuple

from raftkv.kvstore.callers import (
    ANONYMOUS_USER,
    CONTROL_USER,
    DEFAULT_NAMESPACE,
    NODE_USER,
    SETUP_FIRST_ADMINISTRATOR,
    SETUP_WHILE_OPEN,
    Caller,
)
from raftkv.kvstore.digest import DigestedTable
from raftkv.kvstore.displaced_changes import AccountChange, DisplacedChanges
from raftkv.kvstore.namespaces import DEFAULT, Namespace, Shares, WriteLimits
from raftkv.kvstore.rights import ADMIN, ADMIN_ROLE, ALL_ROLE, BUILT_IN_ROLES, AccessRole, Grant, Permissions

LAST_CHANGE: Final = "last_change"  #: the name of a counter
LAST_NAMESPACE: Final = "last_namespace"  #: likewise
#: Begins the note of a login through etcd's API; its Unix time in milliseconds follows. Other logins have no note.
ETCD_LOGIN_NOTE: Final = "etcd login at "
_CACHED_PERMISSIONS: Final = 4096


class User(NamedTuple):
    """An account.

    :ivar number: never used for another user, not even for one with the same name.
    :ivar password_hash: empty for no password.
    :ivar password_version: increases with each new password.
    :ivar certificates: names in certificates of other CAs that identify the user, such as ``dns:ci.example``.
    :ivar requests_per_second: 0 for no limit.
    """

    name: str
    number: int
    roles: tuple[str, ...] = ()
    password_hash: str = ""
    password_version: int = 0
    certificates: tuple[str, ...] = ()
    requests_per_second: float = 0
    disabled: bool = False

    def __repr__(self) -> str:
        return f"<User {self.name}>"  # without the hash


class Token(NamedTuple):
    """A token, without its secret.

    :ivar secret_hash: the SHA-256 of the secret.
    :ivar user: the number of its user.
    :ivar roles: it has only these of the user's roles; ``None`` for all.
    :ivar expires_ms: Unix time, like ``created_ms``; 0 for never.
    :ivar is_login: whether a new password ends it.
    """

    id: str
    secret_hash: bytes
    user: int
    roles: tuple[str, ...] | None
    expires_ms: int
    note: str
    created_ms: int
    is_login: bool

    @property
    def etcd_login_ms(self) -> int:
        """The time of the login through etcd's API, which renewals keep, unlike ``created_ms``; 0 for other tokens."""
        is_etcd = self.is_login and self.note.startswith(ETCD_LOGIN_NOTE)
        return int(self.note[len(ETCD_LOGIN_NOTE) :]) if is_etcd else 0

    def has_expired(self, wall_ms: int) -> bool:
        """Return whether its time is over at a Unix time."""
        return 0 < self.expires_ms <= wall_ms

    def __repr__(self) -> str:
        return f"<Token {self.id}>"


OPEN_ANONYMOUS: Final = User("anonymous", ANONYMOUS_USER, (ALL_ROLE.name,))  #: in a new cluster
_TRUSTED_NAMES: Final = {CONTROL_USER: "(control socket)", NODE_USER: "(node)"}  # no user can have these
_TRUSTED: Final = Permissions((ADMIN_ROLE,))
_SETUPS: Final = (SETUP_WHILE_OPEN, SETUP_FIRST_ADMINISTRATOR)


def token_id(secret_hash: bytes) -> str:
    """Return the public id of the token whose secret has this SHA-256."""
    return hashlib.sha256(secret_hash).hexdigest()[:16]


def role_of(name: str, grants: Iterable[tuple[Any, ...]], cluster: tuple[str, ...]) -> AccessRole:
    """Return a role from the tuples of a command or snapshot."""
    return AccessRole(name, tuple(map(Grant._make, grants)), cluster)


class Accounts:
    """The tables of the accounts, with indexes. ``anonymous`` and ``default`` have a row only if they were changed.

    :ivar version: replaced by each change that may affect a caller, so not by a new token. Compare it with ``is``.
    :ivar is_open: whether ``anonymous`` has the role ``all``.
    :ivar has_users: whether there is a user besides ``anonymous``.
    :ivar share_table: by the number of a namespace, if it has any of these quotas; likewise
        ``write_limit_table``.
    :ivar tenant_table: by the number of a user, its ``etcd_namespace`` unless that is ``default``. The row of a
        :class:`User` cannot hold it, since it is part of the stored format.
    :ivar removed_namespaces: by number, while their data is being freed.
    :ivar counters: numbers by name.
    :ivar displaced: the audit trail before :attr:`changes`.
    """

    def __init__(self) -> None:
        self.version = object()
        self.is_open = True
        self.has_users = False
        self.role_table: DigestedTable[str, AccessRole] = DigestedTable()
        self.user_table: DigestedTable[str, User] = DigestedTable(self._index_user)
        self.token_table: DigestedTable[str, Token] = DigestedTable(self._index_token)
        self.namespace_table: DigestedTable[str, Namespace] = DigestedTable(self._index_namespace)
        self.share_table: DigestedTable[int, Shares] = DigestedTable()
        self.write_limit_table: DigestedTable[int, WriteLimits] = DigestedTable()
        self.tenant_table: DigestedTable[int, tuple[int, str]] = DigestedTable()
        self.removed_namespaces: DigestedTable[int, tuple[int, str]] = DigestedTable()
        self.changes: DigestedTable[int, AccountChange] = DigestedTable()
        self.counters: DigestedTable[str, tuple[str, int]] = DigestedTable()
        self.displaced = DisplacedChanges()
        self._users_by_number = {ANONYMOUS_USER: OPEN_ANONYMOUS}
        self._users_by_certificate: dict[str, User] = {}
        self._tokens_by_user: dict[int, dict[str, Token]] = {}
        self._namespaces_by_number = {0: DEFAULT}
        self._permissions: dict[tuple[int, str], Permissions] = {}
        self._next_expiry_ms: int | None = 0  # None if it must be searched

    def tables(self) -> list[tuple[DigestedTable[Any, Any], Callable[..., Any]]]:
        """Return each table with the function that makes a row of its fields. The order is part of the format."""
        return [
            (self.role_table, role_of),
            (self.user_table, User),
            (self.token_table, Token),
            (self.namespace_table, Namespace),
            (self.removed_namespaces, lambda number, name: (number, name)),
            (self.changes, AccountChange),
            (self.counters, lambda name, number: (name, number)),
            (self.share_table, Shares),
            (self.tenant_table, lambda user, namespace: (user, namespace)),
            (self.write_limit_table, WriteLimits),
        ]

    def counter(self, name: str) -> int:
        """Return one of the :attr:`counters`; 0 at first."""
        return self.counters.rows.get(name, (name, 0))[1]

    @property
    def last_change(self) -> int:
        """The number of the last :class:`AccountChange`."""
        return self.counter(LAST_CHANGE)

    def change_numbers(self) -> range:
        """Return the numbers in :attr:`changes`."""
        return range(self.last_change + 1 - len(self.changes.rows), self.last_change + 1)

    def in_use(self) -> tuple[str, ...]:
        """Return the kinds of data that a cluster without accounts lacks."""
        used = {
            "users": self.has_users,
            "the changed user anonymous": OPEN_ANONYMOUS.name in self.user_table.rows,
            "roles": self.role_table.rows,
            "namespaces and their limits": self.namespace_table.rows,
            "removed namespaces that are still being freed": self.removed_namespaces.rows,
        }
        return tuple(name for name, is_used in used.items() if is_used)

    @property
    def is_without_users(self) -> bool:
        """Whether the cluster is open, and has no users."""
        return self.is_open and not self.has_users

    @property
    def shows_all_keys(self) -> bool:
        """Whether every caller may read every stored key: no user was changed, and all keys are in ``default``.

        A namespace counts after its removal too, since the history still has its keys.
        """
        return not (self.user_table.rows or self.namespace_table.rows or LAST_NAMESPACE in self.counters.rows)

    def invalidate(self) -> None:
        """Discard what was derived from the tables; called after a change."""
        self.version = object()
        self._permissions.clear()

    # -- users and roles -----------------------------------------------------------------------------------------

    def user(self, name: str) -> User | None:
        """Return a user by name."""
        return self._users_by_number[ANONYMOUS_USER] if name == OPEN_ANONYMOUS.name else self.user_table.rows.get(name)

    def user_by_number(self, number: int) -> User | None:
        """Return a user; ``None`` also for the control socket and the node."""
        return self._users_by_number.get(number)

    def user_by_certificate(self, name: str) -> User | None:
        """Return the user that has a name among its ``certificates``."""
        return self._users_by_certificate.get(name)

    def name_of(self, number: int) -> str:
        """Return the name of any caller's user."""
        user = self._users_by_number.get(number)
        return _TRUSTED_NAMES.get(number, f"(removed user {number})") if user is None else user.name

    def users(self) -> list[User]:
        """Return all users by name, ``anonymous`` included."""
        return sorted(self._users_by_number.values())

    def administrators(self) -> list[User]:
        """Return the users with the right ``admin`` that are not disabled."""
        roles = {role.name for role in self.roles() if ADMIN in role.cluster}
        return sorted(u for u in self._users_by_number.values() if not u.disabled and not roles.isdisjoint(u.roles))

    def role(self, name: str) -> AccessRole | None:
        """Return a role by name."""
        return BUILT_IN_ROLES.get(name) or self.role_table.rows.get(name)

    def roles(self) -> list[AccessRole]:
        """Return all roles by name, the built-in ones included."""
        return sorted((*BUILT_IN_ROLES.values(), *self.role_table.rows.values()))

    def permissions(self, user: int, token: str = "") -> Permissions | None:
        """Return the rights of a caller; ``None`` if its user is removed or disabled, or its token is revoked."""
        found = self._permissions.get((user, token))
        if found is None and (found := self._find_permissions(user, token)) is not None:
            if len(self._permissions) >= _CACHED_PERMISSIONS:
                self._permissions.clear()
            self._permissions[user, token] = found
        return found

    def permissions_of(self, caller: Caller) -> Permissions | None:
        """Return the same, and ``None`` also if the caller's password or ``etcd_namespace`` has been replaced."""
        if self.has_moved(caller):
            return None
        if caller.password_version in _SETUPS:
            return self._setup_permissions(caller)
        user = self._users_by_number.get(caller.user)
        if user is not None and caller.password_version not in (-1, user.password_version):
            return None
        return self.permissions(caller.user, caller.token)

    def _setup_permissions(self, caller: Caller) -> Permissions | None:
        own = self.permissions(caller.user, caller.token)
        may_set_up = self.is_open and (caller.password_version == SETUP_WHILE_OPEN or not self.administrators())
        return _TRUSTED if own is not None and may_set_up else own

    def _find_permissions(self, number: int, id_of_token: str) -> Permissions | None:
        if number in _TRUSTED_NAMES:
            return _TRUSTED
        user, token = self._users_by_number.get(number), self.token(id_of_token)
        if user is None or user.disabled or (id_of_token and (token is None or token.user != number)):
            return None
        names = [name for name in user.roles if token is None or token.roles is None or name in token.roles]
        return Permissions(list(filter(None, map(self.role, names))), 0 if token is None else token.expires_ms)

    def _index_user(self, old: User | None, new: User | None) -> None:
        if old is not None:
            del self._users_by_number[old.number]
            for name in old.certificates:
                self._users_by_certificate.pop(name, None)
        if new is not None:
            self._users_by_number[new.number] = new
            self._users_by_certificate.update(dict.fromkeys(new.certificates, new))
        self.is_open = ALL_ROLE.name in self._users_by_number.setdefault(ANONYMOUS_USER, OPEN_ANONYMOUS).roles
        self.has_users = len(self._users_by_number) > 1

    # -- tokens --------------------------------------------------------------------------------------------------

    def token(self, id_of_token: str) -> Token | None:
        """Return a token, even if it has just expired."""
        return self.token_table.rows.get(id_of_token)

    def token_by_hash(self, secret_hash: bytes) -> Token | None:
        """Return the token whose secret has this SHA-256, even if it has just expired."""
        token = self.token(token_id(secret_hash))
        return token if token is not None and token.secret_hash == secret_hash else None

    def tokens(self, user: int | None = None) -> list[Token]:
        """Return the tokens of one user or of all, the oldest first."""
        found = self.token_table.rows if user is None else self._tokens_by_user.get(user, {})
        return sorted(found.values(), key=lambda token: (token.created_ms, token.id))

    def unordered_tokens(self, user: int) -> Collection[Token]:
        """Return the tokens of a user, without a copy."""
        return self._tokens_by_user.get(user, {}).values()

    def token_count(self, user: int) -> int:
        """Return the number of tokens of a user."""
        return len(self._tokens_by_user.get(user, ()))

    def next_expiry_ms(self) -> int:
        """Return the Unix time at which the first token expires; 0 for never."""
        if self._next_expiry_ms is None:
            times = [token.expires_ms for token in self.token_table.rows.values() if token.expires_ms]
            self._next_expiry_ms = min(times, default=0)
        return self._next_expiry_ms

    def _index_token(self, old: Token | None, new: Token | None) -> None:
        if old is not None:
            del self._tokens_by_user[old.user][old.id]
            if not self._tokens_by_user[old.user]:
                del self._tokens_by_user[old.user]
            if old.expires_ms == self._next_expiry_ms:
                self._next_expiry_ms = None
        if new is not None:
            self._tokens_by_user.setdefault(new.user, {})[new.id] = new
            if new.expires_ms and self._next_expiry_ms is not None:
                self._next_expiry_ms = min(self._next_expiry_ms or new.expires_ms, new.expires_ms)

    # -- namespaces ----------------------------------------------------------------------------------------------

    def namespace(self, name: str) -> Namespace | None:
        """Return a namespace by name."""
        return self._namespaces_by_number[0] if name == DEFAULT_NAMESPACE else self.namespace_table.rows.get(name)

    @property
    def namespace_count(self) -> int:
        """Number of namespaces, with ``default``."""
        return len(self._namespaces_by_number)

    def namespace_by_number(self, number: int) -> Namespace | None:
        """Return a namespace, unless it was removed."""
        return self._namespaces_by_number.get(number)

    def shares(self, number: int) -> Shares:
        """Return the further quotas of a namespace."""
        return self.share_table.rows.get(number) or Shares(number)

    def write_limits(self, number: int) -> WriteLimits:
        """Return the limits for the writes of a namespace."""
        return self.write_limit_table.rows.get(number) or WriteLimits(number)

    def namespaces(self) -> list[Namespace]:
        """Return all namespaces by name, ``default`` included."""
        return sorted(self._namespaces_by_number.values())

    def etcd_namespace(self, user: int) -> str:
        """Return the name of the namespace of a user's calls of etcd's API. It may have been removed."""
        row = self.tenant_table.rows.get(user)
        return DEFAULT_NAMESPACE if row is None else row[1]

    def has_moved(self, caller: Caller) -> bool:
        """Return whether a call of etcd's API was admitted to another namespace than its user has."""
        is_known = caller.is_etcd and caller.user in self._users_by_number
        return is_known and caller.namespace != self.etcd_namespace(caller.user)

    def tenants(self) -> list[str]:
        """Return the names of the users with an ``etcd_namespace``, in order."""
        return sorted(map(self.name_of, self.tenant_table.rows))

    def tenant_conflict(self, name: str, namespace: str) -> str:
        """Return why a user cannot get an ``etcd_namespace``; empty if it can. Part of the format."""
        user = self.user(name)
        if namespace in (DEFAULT_NAMESPACE, user and self.etcd_namespace(user.number)):
            return ""
        if self.is_open:
            return "etcd_namespace: first close the cluster; etcd's clients do not log in to an open one"
        return "" if self.namespace(namespace) else f"etcd_namespace: there is no namespace {namespace}"

    def _index_namespace(self, old: Namespace | None, new: Namespace | None) -> None:
        if old is not None:
            del self._namespaces_by_number[old.number]
        if new is not None:
            self._namespaces_by_number[new.number] = new
        self._namespaces_by_number.setdefault(0, DEFAULT)
