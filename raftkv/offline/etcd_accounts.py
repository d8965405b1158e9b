"""Translates the users and roles of a backup for etcd's database. No user gains a right to a key."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any, Final

from raftkv.common.file_kinds import decode_text, read_file
from raftkv.errors import ConfigurationError
from raftkv.etcd.auth_service import ROOT
from raftkv.etcd.etcd_permissions import permission_of
from raftkv.kvstore.accounts import Accounts, User
from raftkv.kvstore.callers import ANONYMOUS_USER, DEFAULT_NAMESPACE
from raftkv.kvstore.rights import ADMIN, LOCK, AccessRole
from raftkv.offline.etcd_snapshot import STORED

_PASSWORD_LINE: Final = re.compile(r"(.+):(\$2[aby]\$(?:0[4-9]|[12][0-9]|3[01])\$[./A-Za-z0-9]{53})")


@dataclass(slots=True, kw_only=True)
class EtcdAccounts:
    """The accounts of an etcd; by default none, with authentication disabled.

    :ivar users: the fields of their messages by name; likewise ``roles``.
    :ivar can_be_administered: whether a user with the role ``root`` has a password, or had a common name.
    :ivar is_root_added: whether the user ``root`` was added, since the backup has no such administrator.
    :ivar unsupported: describes what was left out.
    """

    is_closed: bool = False
    users: dict[str, dict[str, Any]] = field(default_factory=dict)
    roles: dict[str, dict[str, Any]] = field(default_factory=dict)
    can_be_administered: bool = False
    is_root_added: bool = False
    unsupported: list[str] = field(default_factory=list)

    def buckets(self) -> dict[bytes, list[tuple[bytes, bytes]]]:
        """Return the buckets of the database with their sorted items."""
        buckets = {b"auth": [(b"authEnabled", bytes([self.is_closed])), (b"authRevision", (1).to_bytes(8))]}
        for bucket, kind, rows in ((b"authUsers", "User", self.users), (b"authRoles", "Role", self.roles)):
            buckets[bucket] = sorted(
                (name.encode(), STORED[kind].encode({"name": name.encode(), **fields})) for name, fields in rows.items()
            )
        return buckets


def read_passwords(path: str) -> dict[str, str]:
    """Return the bcrypt hashes in a file of ``htpasswd`` by user."""
    try:
        lines = decode_text(read_file(path)).splitlines()
    except OSError as error:
        raise ConfigurationError(f"{path}: cannot be read: {error.strerror}") from None
    hashes = {}
    for number, line in enumerate(map(str.strip, lines), 1):
        if found := _PASSWORD_LINE.fullmatch(line):
            hashes[found[1]] = found[2]
        elif line:
            raise ConfigurationError(f"{path}, line {number}: expected USER:HASH with bcrypt, as from 'htpasswd -nB'")
    return hashes


def translate_accounts(accounts: Accounts, passwords: Mapping[str, str], namespace: str | None = None) -> EtcdAccounts:
    """Return the accounts for etcd.

    :param passwords: bcrypt hashes by user. etcd cannot verify raftkv's, which are Argon2.
    :param namespace: the one that moves, with its users and their roles; ``None`` if the whole cluster does.
    :raises ConfigurationError: a password is for a user that etcd does not get, or a certificate would gain rights.
    """
    result = EtcdAccounts(is_closed=not accounts.is_open)
    moving = [user for user in accounts.users() if _moves(accounts, user, namespace)]
    users = [user for user in moving if user.number != ANONYMOUS_USER]
    kept = {role for user in users for role in user.roles}
    if namespace is None:
        kept |= accounts.role_table.rows.keys()
        staying = sorted({*accounts.tenants()} - {user.name for user in users})
        result.unsupported += [f"user {name!r}, who has an etcd_namespace" for name in staying]
    role_names = {
        role.name: _add_role(result, role, namespace or DEFAULT_NAMESPACE)
        for role in accounts.roles()
        if role.name in kept
    }
    for user in users:
        roles = sorted({name.encode() for role in user.roles if (name := role_names[role])})  # etcd bisects them
        _add_user(result, accounts, user, roles, passwords.get(user.name, ""))
    if result.is_closed and any(user.roles for user in moving if user.number == ANONYMOUS_USER):
        result.unsupported.append("rights of clients without credentials (the user 'anonymous')")
    if result.is_closed and ROOT.encode() not in result.users.get(ROOT, {}).get("roles", ()):
        _add_root(result, accounts)
    if unknown := [name for name in passwords if not result.users.get(name, {}).get("password")]:
        raise ConfigurationError(f"--passwords: expected an enabled user of the backup, got {unknown[0][:128]!r}")
    return result


def _moves(accounts: Accounts, user: User, namespace: str | None) -> bool:
    """Return whether etcd gets a user. A tenant of another namespace would find foreign keys in place of its own."""
    roles, own = [*filter(None, map(accounts.role, user.roles))], accounts.etcd_namespace(user.number)
    if own == (namespace or DEFAULT_NAMESPACE) or any(ADMIN in role.cluster for role in roles):
        return True
    grants = (grant for role in roles for grant in role.grants)
    return own == DEFAULT_NAMESPACE and any(permission_of(grant, namespace or own) for grant in grants)


def _add_root(result: EtcdAccounts, accounts: Accounts) -> None:
    """etcd ends leases and checks its health as the user ``root``, which needs the role ``root`` for that."""
    if owner := accounts.user_by_certificate(f"cn:{ROOT}"):
        raise ConfigurationError(
            f"the certificate cn:{ROOT} of the user {owner.name!r} would have all rights in etcd; "
            "replace it and save a new backup, or use --without-accounts"
        )
    if ROOT in result.users:
        result.unsupported.append(f"user {ROOT!r}, which would have all rights in etcd")
    result.roles[ROOT] = {}
    result.users[ROOT] = {"roles": [ROOT.encode()], "options": {"no_password": False}}
    result.is_root_added = True


def _add_role(result: EtcdAccounts, role: AccessRole, namespace: str) -> str | None:
    """Return its name in etcd; ``None`` if it is left out."""
    if ADMIN in role.cluster:
        result.roles[ROOT] = {}
        return ROOT
    if role.name == ROOT:
        result.unsupported.append(f"role {ROOT!r}, which would have all rights in etcd")
        return None
    permissions = filter(None, (permission_of(grant, namespace) for grant in role.grants))
    result.roles[role.name] = {"permissions": sorted(permissions, key=itemgetter("key"))}
    lost = [*role.cluster, *([LOCK] if any(LOCK in grant.rights for grant in role.grants) else ())]
    if lost:  # grants in other namespaces end with these
        result.unsupported.append(f"rights of the role {role.name!r}: {', '.join(lost)}")
    return role.name


def _add_user(result: EtcdAccounts, accounts: Accounts, user: User, roles: list[bytes], password: str) -> None:
    """In etcd, a certificate identifies the user with its common name. So each ``cn:NAME`` becomes a user."""
    if user.disabled:
        result.unsupported.append(f"disabled user {user.name!r}")
        return
    common_names = [name.removeprefix("cn:") for name in user.certificates if name.startswith("cn:")]
    fields = {"roles": roles, "options": {"no_password": False}}  # otherwise it could never get a password
    result.users |= dict.fromkeys(common_names, fields)
    if (other := accounts.user_by_certificate(f"cn:{user.name}")) and other != user:
        result.unsupported.append(f"user {user.name!r}, whose rights a certificate of {other.name!r} would get")
    else:
        result.users[user.name] = {**fields, "password": password.encode()}
    result.can_be_administered |= ROOT.encode() in roles and bool(password or common_names)
    lost = {
        "password": user.password_hash and not password,
        "tokens": any(not token.is_login for token in accounts.tokens(user.number)),
        "certificates with dns: or uri:": len(common_names) < len(user.certificates),
        "requests_per_second": user.requests_per_second,
    }
    if names := [name for name, is_lost in lost.items() if is_lost]:
        result.unsupported.append(f"{', '.join(names)} of the user {user.name!r}")
