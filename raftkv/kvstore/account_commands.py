"""Creates and checks the commands that change accounts and namespaces.

Each function raises :exc:`~raftkv.errors.BadRequest` for an invalid argument. The result of a command is ``(OK,
whether the object existed before)`` or ``(ACCOUNT_CONFLICT, reason)``. The commands cannot be in a session.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from raftkv.errors import BadRequest, brief
from raftkv.kvstore import commands
from raftkv.kvstore.accounts import OPEN_ANONYMOUS, Token, User
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.kvstore.command_checks import check_number, size_of
from raftkv.kvstore.commands import Command
from raftkv.kvstore.namespaces import ETCD_NAMESPACE, SHARE_FIELDS, WRITE_LIMIT_FIELDS, Namespace
from raftkv.kvstore.rights import BUILT_IN_ROLES, CLUSTER_RIGHTS, RANGE_RIGHTS, AccessRole, Grant

Account = AccessRole | User | Namespace

PLAIN_NAME: Final = re.compile(r"[a-z0-9._-]{1,64}")  #: of a namespace
MAX_LIST_LENGTH: Final = 1000  #: grants of a role; roles and certificates of a user
MAX_GRANT_BYTES: Final = 256 * 1024  #: of the bounds of all grants of a role
MAX_TEXT_LENGTH: Final = 256  #: of a note, a password hash, and a name in a certificate
#: The reason of the conflict if the condition of :func:`if_unchanged` does not hold. Clients compare it, so it stays.
CHANGED_MEANWHILE: Final = "the user or role was changed by another request"
_LATEST_MS: Final = 253_402_300_799_000  # the end of the year 9999; later times cannot be shown

#: Of a user or role. etcd's users are often common names of certificates. Left out are the characters that would make
#: a name ambiguous: ``/`` and ``%`` in URLs, commas in lists, and the brackets of ``(node)`` in the audit trail.
USER_OR_ROLE_NAME: Final = re.compile(r"[A-Za-z0-9._:@+=*-](?:[A-Za-z0-9._:@+=* -]{0,126}[A-Za-z0-9._:@+=*-])?")
_PASSWORD_HASH: Final = re.compile(
    r"\$argon2id\$v=19\$m=([0-9]+),t=([0-9]+),p=([0-9]+)\$[A-Za-z0-9+/]+\$[A-Za-z0-9+/]+"
)
_MAX_HASH_COSTS: Final = (256 * 1024, 16, 16)  # KiB, passes and lanes; any client can make a node spend them


def set_role(name: str, grants: Iterable[Grant] = (), cluster: Iterable[str] = ()) -> Command:
    """Return a command that creates or replaces a role."""
    packed = tuple((grant.namespace, grant.start, grant.end, tuple(grant.rights)) for grant in grants)
    return _checked(commands.SET_ROLE, name, (packed, tuple(cluster)))


def remove_role(name: str) -> Command:
    """Return a command that removes a role, unless a user has it."""
    return _checked(commands.SET_ROLE, name, None)


def set_user(name: str, /, **fields: Any) -> Command:
    """Return a command that creates or changes a user.

    :param fields: any of :data:`USER_FIELDS`; the others are kept.
    """
    return _checked(commands.SET_USER, name, _pairs(fields))


def remove_user(name: str) -> Command:
    """Return a command that removes a user with its tokens."""
    return _checked(commands.SET_USER, name, None)


def if_unchanged(command: Command, row: Account | None) -> Command:
    """Return a command for a role, user or namespace with a condition.

    That of a namespace never reaches the log; see :mod:`raftkv.server.requests.namespace_conditions`.

    :param row: the role must still have these rights, the user these roles, or the namespace its number, which a new
        one of that name would not have. ``None``: it must not exist.
    """
    return _checked(*command, condition_of(row))


def condition_of(row: Account | None) -> tuple[Any, ...] | None:
    """Return what :func:`if_unchanged` compares."""
    if isinstance(row, Namespace):
        return (row.number,)
    return (tuple(map(tuple, row.grants)), row.cluster) if isinstance(row, AccessRole) else row and row.roles


def set_open(is_open: bool) -> Command:
    """Return a command that gives ``anonymous`` the role ``all``, or takes it away."""
    return _checked(commands.SET_OPEN, is_open)


def add_token(
    secret_hash: bytes,
    user: int,
    roles: Sequence[str] | None = None,
    expires_ms: int = 0,
    note: str = "",
    password_version: int | None = None,
) -> Command:
    """Return a command that creates a :class:`~raftkv.kvstore.accounts.Token`.

    :param password_version: for a login: that of the verified password. If the user has another one when the command is
        applied, the result is ``UNAUTHENTICATED``.
    """
    command = _checked(commands.ADD_TOKEN, secret_hash, user, _frozen(roles), expires_ms, note, password_version)
    # Any user can create tokens, and a role that is named a thousand times would make each of them large.
    return (*command[:3], tuple(dict.fromkeys(roles)), *command[4:]) if roles else command


def renew_token(token: Token, user: User, expires_ms: int) -> Command:
    """Return a command that moves the end of a login. It must be a write of its own, with that token as its caller.

    The command adds the token again, and the leader proposes it after a revocation. So it cannot undo a logout: the
    caller would be refused. If the sender added the revocation, the leader could allow only that, because of the
    user's rate.
    """
    return add_token(token.secret_hash, token.user, token.roles, expires_ms, token.note, user.password_version)


def revoke_token(token: str) -> Command:
    """Return a command that removes the token with this id."""
    return _checked(commands.REVOKE_TOKEN, token)


def expire_tokens(limit: int) -> Command:
    """Return a command that removes up to ``limit`` tokens that have expired at the Unix time of its entry."""
    return _checked(commands.EXPIRE_TOKENS, limit)


def set_namespace(name: str, /, **quotas: Any) -> Command:
    """Return a command that creates or changes a namespace.

    :param quotas: any of :data:`NAMESPACE_FIELDS`; the others are kept.
    """
    return _checked(commands.SET_NAMESPACE, name, _pairs(quotas), False)


def remove_namespace(name: str, force: bool = False) -> Command:
    """Return a command that removes a namespace; without ``force``, only an empty one."""
    return _checked(commands.SET_NAMESPACE, name, None, force)


def free_namespace(limit: int, *, with_sessions: bool = False) -> Command:
    """Return a command that frees up to ``limit`` keys, leases or locks of a removed namespace.

    :param with_sessions: whether to free its sessions, too.
    """
    return _checked(commands.FREE_NAMESPACE, limit, *([True] if with_sessions else []))


def _frozen(value: Any) -> Any:
    return tuple(value) if type(value) is list else value


def _pairs(fields: Mapping[str, Any]) -> tuple[tuple[str, Any], ...]:
    return tuple((name, _frozen(fields[name])) for name in sorted(fields))


def _checked(*command: Any) -> Command:
    check_account_command(command)
    return command


# -- checks --------------------------------------------------------------------------------------------------------


def check_account_command(command: Command) -> None:
    """Check a command with one of the ``ACCOUNT_CODES``, since a malformed one in the log would stop every node."""
    length, check = _CHECKS[command[0]]
    if command[0] in (commands.SET_ROLE, commands.SET_USER, commands.SET_NAMESPACE) and len(command) == length + 1:
        if command[-1] is not None:  # its elements are only compared
            _items(command[-1], "expected")
        command = command[:-1]
    elif command[0] == commands.FREE_NAMESPACE and len(command) == length + 1 and command[-1] is True:
        command = command[:-1]
    check(*_parts(command, length)[1:])


def check_name(name: Any, field: str = "name") -> None:
    """Check the name of a namespace. ``.`` and ``..`` are refused, since a URL cannot hold them."""
    if type(name) is not str or not PLAIN_NAME.fullmatch(name) or name in (".", ".."):
        raise BadRequest(f"{field}: expected a name with 1 to 64 characters of a-z 0-9 . _ -, got {brief(name)}")


def _check_account_name(name: Any, field: str = "name") -> None:
    if type(name) is not str or not USER_OR_ROLE_NAME.fullmatch(name) or name in (".", ".."):
        characters = "A-Z a-z 0-9 . _ - : @ + = * and inner spaces"
        raise BadRequest(f"{field}: expected a name with 1 to 128 characters of {characters}, got {brief(name)}")


def _parts(value: Any, length: int) -> tuple[Any, ...]:
    if type(value) is not tuple or len(value) != length:
        raise BadRequest("unknown or malformed command")
    return value


def _items(value: Any, field: str) -> tuple[Any, ...]:
    if type(value) is not tuple:
        raise BadRequest(f"{field}: expected a list, got {type(value).__name__}")
    if len(value) > MAX_LIST_LENGTH:
        raise BadRequest(f"{field}: expected at most {MAX_LIST_LENGTH} elements, got {len(value)}")
    return value


def _check_text(text: Any, field: str) -> None:
    if type(text) is not str or len(text) > MAX_TEXT_LENGTH or not text.isprintable():
        raise BadRequest(f"{field}: expected a text of at most {MAX_TEXT_LENGTH} printable characters")


def _check_flag(flag: Any, field: str) -> None:
    if type(flag) is not bool:
        raise BadRequest(f"{field}: expected true or false, got {brief(flag)}")


def _check_rate(rate: Any, field: str) -> None:
    if type(rate) not in (int, float) or not (rate == 0 or 0.001 <= rate <= 10**9):
        raise BadRequest(f"{field}: expected a number from 0.001 to 10**9, or 0 for no limit, got {brief(rate)}")


def _check_names(names: Any, field: str) -> None:
    for name in _items(names, field):
        _check_account_name(name, field)


def _check_rights(rights: Any, field: str, known: tuple[str, ...]) -> None:
    for right in _items(rights, field):
        if right not in known:
            raise BadRequest(f"{field}: expected any of {', '.join(known)}, got {brief(right)}")
    if len(set(rights)) < len(rights):
        raise BadRequest(f"{field}: expected each right at most once")


def _check_certificates(names: Any, field: str) -> None:
    for name in _items(names, field):
        _check_text(name, field)
        if not name.startswith(("dns:", "uri:", "cn:")) or not name.partition(":")[2]:
            raise BadRequest(f"{field}: expected dns:NAME, uri:NAME or cn:NAME, got {brief(name)}")


def _check_password_hash(text: Any, field: str) -> None:
    _check_text(text, field)
    found = _PASSWORD_HASH.fullmatch(text)
    if text and found is None:
        raise BadRequest(f"{field}: expected an argon2id hash, as 'raftkv user hash' prints it")
    if found and any(int(cost) > limit for cost, limit in zip(found.groups(), _MAX_HASH_COSTS, strict=True)):
        raise BadRequest("{}: expected costs of at most m={},t={},p={}".format(field, *_MAX_HASH_COSTS))


_FieldChecks = Mapping[str, Callable[[Any, str], None]]
USER_FIELDS: Final[_FieldChecks] = {
    "roles": _check_names,
    "password_hash": _check_password_hash,
    "certificates": _check_certificates,
    "requests_per_second": _check_rate,
    "disabled": _check_flag,
    ETCD_NAMESPACE: check_name,
}
NAMESPACE_FIELDS: Final[_FieldChecks] = {
    "max_keys": partial(check_number, lowest=0),
    "max_bytes": partial(check_number, lowest=0),
    "requests_per_second": _check_rate,
    **dict.fromkeys((*SHARE_FIELDS, *WRITE_LIMIT_FIELDS), partial(check_number, lowest=0)),
}


def _check_fields(fields: Any, checks: _FieldChecks) -> None:
    for pair in _items(fields, "fields"):
        field, value = _parts(pair, 2)
        if type(field) is not str or field not in checks:
            raise BadRequest(f"unknown field {brief(field)}; expected any of {', '.join(checks)}")
        checks[field](value, field)


def _check_role(name: Any, rights: Any) -> None:
    _check_account_name(name)
    if name in BUILT_IN_ROLES:
        raise BadRequest(f"name: the role {name} is built in, and cannot be changed or removed")
    if rights is None:
        return
    grants, cluster = _parts(rights, 2)
    _check_rights(cluster, "cluster", CLUSTER_RIGHTS)
    for place, grant in enumerate(_items(grants, "grants")):
        namespace, start, end, granted = _parts(grant, 4)
        check_name(namespace, f"grants[{place}].namespace")
        _check_rights(granted, f"grants[{place}].rights", RANGE_RIGHTS)
        if not granted:
            raise BadRequest(f"grants[{place}].rights: expected at least one of {', '.join(RANGE_RIGHTS)}")
        if type(start) is not bytes or type(end) is not bytes or b"" < end <= start:
            raise BadRequest(f"grants[{place}].end: expected a key after start")
    if size_of(grants) > MAX_GRANT_BYTES:
        raise BadRequest(f"grants: expected at most {MAX_GRANT_BYTES} bytes of keys, got {size_of(grants)}")


def _check_user(name: Any, fields: Any) -> None:
    _check_account_name(name)
    if fields is not None:
        _check_fields(fields, USER_FIELDS)
    given = {field for field, value in fields or () if value and (field, value) != (ETCD_NAMESPACE, DEFAULT_NAMESPACE)}
    if name == OPEN_ANONYMOUS.name and (fields is None or given - {"roles", "requests_per_second"}):
        raise BadRequest(f"name: the user {name} is built in; only its roles and requests_per_second can be changed")


def _check_token(secret_hash: Any, user: Any, roles: Any, expires_ms: Any, note: Any, password_version: Any) -> None:
    if type(secret_hash) is not bytes or len(secret_hash) != 32:
        raise BadRequest("token: expected a SHA-256")
    if type(user) is not int or user < 1:
        raise BadRequest("user: a token needs a user other than anonymous")
    _check_names(() if roles is None else roles, "roles")
    if type(expires_ms) is not int or not 0 <= expires_ms <= _LATEST_MS:
        raise BadRequest("ttl: the token must expire before the year 10000")
    _check_text(note, "note")
    check_number(0 if password_version is None else password_version, "password_version", lowest=0)


def _check_namespace(name: Any, quotas: Any, force: Any) -> None:
    check_name(name)
    _check_flag(force, "force")
    if quotas is not None:
        _check_fields(quotas, NAMESPACE_FIELDS)
    elif name == DEFAULT_NAMESPACE:
        raise BadRequest(f"name: the namespace {name} cannot be removed")


_CHECKS: Final[dict[int, tuple[int, Callable[..., None]]]] = {
    commands.SET_ROLE: (3, _check_role),
    commands.SET_USER: (3, _check_user),
    commands.SET_OPEN: (2, partial(_check_flag, field="open")),
    commands.ADD_TOKEN: (7, _check_token),
    commands.REVOKE_TOKEN: (2, partial(_check_text, field="id")),
    commands.EXPIRE_TOKENS: (2, partial(check_number, field="limit", lowest=1)),
    commands.SET_NAMESPACE: (4, _check_namespace),
    commands.FREE_NAMESPACE: (2, partial(check_number, field="limit", lowest=1)),
}
