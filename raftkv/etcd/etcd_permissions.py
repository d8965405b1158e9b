"""Translates between the permissions of etcd's roles and the grants of raftkv's."""

from typing import Any, Final

from raftkv.etcd.etcd_messages import PermissionType
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.kvstore.rights import EVERY_NAMESPACE, READ, WRITE, Grant

_RIGHTS: Final[dict[int, tuple[str, ...]]] = {
    PermissionType.READ: (READ,),
    PermissionType.WRITE: (WRITE,),
    PermissionType.READWRITE: (READ, WRITE),
}
_PERMISSION_TYPES: Final = {rights: kind for kind, rights in _RIGHTS.items()}


def grant_range(key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """Return the start and end of the grant for the range of a permission."""
    if range_end == b"\0":
        return b"" if key == b"\0" else key, b""
    return key, range_end or key + b"\0"


def grant_of(permission: Any, namespace: str = DEFAULT_NAMESPACE) -> Grant | None:
    """Return the grant for a ``Permission`` message; ``None`` if that allows nothing."""
    (start, end), rights = grant_range(permission.key, permission.range_end), _RIGHTS.get(permission.permType)
    return Grant(namespace, start, end, rights) if rights and not b"" < end <= start else None


def permission_of(grant: Grant, namespace: str = DEFAULT_NAMESPACE) -> dict[str, Any] | None:
    """Return the fields of a ``Permission``; ``None`` unless the grant reads or writes in the namespace."""
    _, start, end, rights = grant
    kind = _PERMISSION_TYPES.get(tuple(right for right in (READ, WRITE) if right in rights))
    if kind is None or grant.namespace not in (namespace, EVERY_NAMESPACE):
        return None
    return {"permType": kind, "key": start or b"\0", "range_end": b"" if end == start + b"\0" else end or b"\0"}
