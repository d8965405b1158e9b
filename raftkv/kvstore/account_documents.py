"""Roles, users and namespaces as the documents of the HTTP API and of an accounts file.

A document that was read can be written back: fields that only describe, such as ``has_password``, are ignored. The
functions that return a command raise :exc:`~raftkv.errors.BadRequest` with the name of the invalid field.
"""

import hashlib
from base64 import b64decode
from collections.abc import Collection, Mapping
from typing import Any

from raftkv.common.key_text import escaped_key
from raftkv.errors import BadRequest
from raftkv.kvstore.account_commands import NAMESPACE_FIELDS, USER_FIELDS, Account, set_namespace, set_role, set_user
from raftkv.kvstore.accounts import User
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.kvstore.command_checks import named_range
from raftkv.kvstore.commands import Command, range_fields
from raftkv.kvstore.namespaces import ETCD_NAMESPACE, USAGE_FIELDS, Namespace
from raftkv.kvstore.rights import AccessRole, Grant
from raftkv.kvstore.store import Store

_BOUNDS = ("key", "prefix", "start", "end")
_USER_DEFAULTS = {**User._field_defaults, ETCD_NAMESPACE: DEFAULT_NAMESPACE}


def role_document(role: AccessRole) -> dict[str, Any]:
    """Return the document of a role."""
    grants = [
        {"namespace": grant.namespace, **range_fields(grant.start, grant.end), "rights": list(grant.rights)}
        for grant in role.grants
    ]
    return {"name": role.name, "grants": grants, "cluster": list(role.cluster)}


def user_document(user: User, etcd_namespace: str = DEFAULT_NAMESPACE) -> dict[str, Any]:
    """Return the document of a user, without the hash of its password."""
    return {
        "name": user.name,
        "roles": list(user.roles),
        "certificates": list(user.certificates),
        "requests_per_second": user.requests_per_second or None,
        "disabled": user.disabled,
        ETCD_NAMESPACE: None if etcd_namespace == DEFAULT_NAMESPACE else etcd_namespace,
        "has_password": bool(user.password_hash),
    }


def password_fingerprint(password_hash: str) -> str | None:
    """Return a text by which the owner of a hash recognizes it. Without the salt, no password can be tried on it."""
    return hashlib.sha256(password_hash.encode()).hexdigest()[:32] if password_hash else None


def namespace_document(store: Store, namespace: Namespace, watches: int) -> dict[str, Any]:
    """Return the document of a namespace with its limits and its usage. ``max_NAME`` is the quota of ``NAME``."""
    limits = namespace._asdict() | store.accounts.shares(namespace.number)._asdict()
    limits |= store.accounts.write_limits(namespace.number)._asdict()
    keys, size_bytes = store.usage(namespace)
    usage = {"keys": keys, "bytes": size_bytes, **store.holdings.of(namespace)._asdict(), "watches": watches}
    return {"name": namespace.name, **{field: limits[field] or None for field in NAMESPACE_FIELDS}, **usage}


def role_command(name: str, document: Any) -> Command:
    """Return the command that creates or replaces a role."""
    fields = _named_fields(name, document, ("grants", "cluster"))
    grants = [_grant(each, f"grants[{place}]") for place, each in enumerate(_list(fields.get("grants"), "grants"))]
    return set_role(name, grants, _list(fields.get("cluster"), "cluster"))


def user_command(name: str, document: Any) -> Command:
    """Return the command that creates or changes a user. A field that is ``None`` gets its default."""
    fields = _named_fields(name, document, USER_FIELDS, "has_password")
    return set_user(name, **{key: _USER_DEFAULTS[key] if each is None else each for key, each in fields.items()})


def has_values(row: Account, replaces: Any) -> bool:
    """Return whether a role has the rights, or a user the roles, that the field ``replaces`` of a request names."""
    if isinstance(row, Namespace):
        if replaces != {}:
            raise BadRequest("replaces: expected {} for a namespace that exists, or null for a new one")
        return True
    try:
        if isinstance(row, User):
            roles = _fields(replaces, ("roles",), (), "").get("roles", list(row.roles))
            return _list(roles, "roles") == list(row.roles)
        present = role_document(row)
        expected = present | _fields(replaces, ("grants", "cluster"), (), "")
        # The second comparison is slower, and accepts other spellings of a grant, such as a bound only in Base64.
        return expected == present or role_command(row.name, expected) == role_command(row.name, present)
    except BadRequest as error:
        raise BadRequest(f"replaces: {error}") from None


def namespace_command(name: str, document: Any) -> Command:
    """Return the command that creates or changes a namespace. A limit that is ``None`` or 0 is removed."""
    fields = _named_fields(name, document, NAMESPACE_FIELDS, *USAGE_FIELDS)
    return set_namespace(name, **{key: 0 if each is None else each for key, each in fields.items()})


def _named_fields(name: str, document: Any, known: Collection[str], *ignored: str) -> dict[str, Any]:
    fields = _fields(document, known, ("name", *ignored), "")
    if document.get("name", name) != name:
        raise BadRequest(f"name: cannot be changed; expected {name!r:.80} or no name")
    return fields


def _fields(document: Any, known: Collection[str], ignored: Collection[str], where: str) -> dict[str, Any]:
    if not isinstance(document, dict):
        raise BadRequest(f"{where}expected a map, got {type(document).__name__}")
    for field in document:
        if field not in known and field not in ignored:
            raise BadRequest(f"{where}unknown field {field!r:.80}; expected any of {', '.join(known)}")
    return {field: value for field, value in document.items() if field in known}


def _list(value: Any, field: str) -> list[Any]:
    if value is not None and not isinstance(value, list):
        raise BadRequest(f"{field}: expected a list, got {type(value).__name__}")
    return value or []


def _grant(document: Any, where: str) -> Grant:
    fields = _fields(
        document, ("namespace", *_BOUNDS, *(f"{name}_base64" for name in _BOUNDS), "rights"), (), f"{where}: "
    )
    key, *bounds = (_exact_bound(fields, name, where) for name in _BOUNDS)
    found = named_range(bounds[0], bounds[1], bounds[2], f"{where}.")
    if key and found is None:
        found = (key, key + b"\x00")
    elif key is not None or found is None:
        raise BadRequest(f'{where}: expected one of key, prefix, or start and end; the prefix "" has all keys')
    rights = tuple(_list(fields.get("rights"), f"{where}.rights"))
    return Grant(fields.get("namespace", DEFAULT_NAMESPACE), *found, rights)


def _exact_bound(fields: Mapping[str, Any], name: str, where: str) -> bytes | None:
    """Return a bound. If it has both forms and they differ, a client has edited the text that it knows."""
    text, encoded = (_bound(fields.get(field), f"{where}.{field}") for field in (name, f"{name}_base64"))
    if encoded is None:
        return text
    try:
        exact = b64decode(encoded, validate=True)
    except ValueError:
        raise BadRequest(f"{where}.{name}_base64: expected Base64") from None
    return exact if text in (None, escaped_key(exact).encode()) else text


def _bound(text: Any, field: str) -> bytes | None:
    if text is None:
        return None
    if not isinstance(text, str):
        raise BadRequest(f"{field}: expected a text, got {type(text).__name__}")
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise BadRequest(f"{field}: must be UTF-8") from None
