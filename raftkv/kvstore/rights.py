"""Rights, the roles that grant them, and the permissions that several roles add up to."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from raftkv.kvstore.commands import range_text

# The names of rights are part of the format.
READ: Final = "read"
WRITE: Final = "write"
LOCK: Final = "lock"
MONITOR: Final = "monitor"
OPERATE: Final = "operate"
BACKUP: Final = "backup"
ADMIN: Final = "admin"  #: includes all other rights
RANGE_RIGHTS: Final = (READ, WRITE, LOCK)
CLUSTER_RIGHTS: Final = (MONITOR, OPERATE, BACKUP, ADMIN)

EVERY_NAMESPACE: Final = "*"  #: only in the grants of built-in roles


class Grant(NamedTuple):
    """Rights to the keys and locks with ``start <= name < end`` in a namespace; ``end`` is ``b""`` for no upper end."""

    namespace: str
    start: bytes
    end: bytes
    rights: tuple[str, ...]


class AccessRole(NamedTuple):
    """A named set of rights.

    :ivar cluster: its rights to the cluster.
    """

    name: str
    grants: tuple[Grant, ...]
    cluster: tuple[str, ...]


_EVERY_KEY: Final = Grant(EVERY_NAMESPACE, b"", b"", RANGE_RIGHTS)
ADMIN_ROLE: Final = AccessRole("admin", (_EVERY_KEY,), CLUSTER_RIGHTS)
ALL_ROLE: Final = AccessRole("all", (_EVERY_KEY,), (MONITOR, OPERATE, BACKUP))
BUILT_IN_ROLES: Final = {role.name: role for role in (ADMIN_ROLE, ALL_ROLE)}


class Permissions:
    """The rights of some roles together. A range may consist of parts that different roles grant.

    :ivar cluster: the rights to the cluster.
    :ivar has_every_key: whether all rights to all keys of all namespaces are granted.
    :ivar expires_ms: Unix time at which the token with these permissions expires; 0 for never.
    """

    __slots__ = ("_ranges", "cluster", "expires_ms", "has_every_key", "is_admin", "roles")

    def __init__(self, roles: Sequence[AccessRole], expires_ms: int = 0) -> None:
        self.roles = tuple(roles)
        self.expires_ms = expires_ms
        granted = {right for role in roles for right in role.cluster}
        self.is_admin = ADMIN in granted
        self.cluster = frozenset(CLUSTER_RIGHTS if self.is_admin else granted)
        self.has_every_key = self.is_admin or ALL_ROLE in roles
        ranges: dict[tuple[str, str], list[tuple[bytes, bytes]]] = {}
        for grant in (grant for role in roles for grant in role.grants):
            for right in grant.rights:
                ranges.setdefault((right, grant.namespace), []).append((grant.start, grant.end))
        self._ranges = {key: _merged(found) for key, found in ranges.items()}

    def allows(self, right: str, namespace: str, start: bytes, end: bytes) -> bool:
        """Return whether a right is granted to all of a range. An empty range needs the right to its start."""
        if self.has_every_key:
            return True
        found = self._ranges.get((right, namespace))
        if found is None:
            return False
        place = bisect_right(found[0], start)
        if not place:
            return False
        limit = found[1][place - 1]
        return not limit or (start < limit and b"" < end <= limit)

    def allows_key(self, right: str, namespace: str, key: bytes) -> bool:
        """Return whether a right is granted to one key or lock."""
        return self.allows(right, namespace, key, key + b"\x00")

    def granted_until(self, right: str, namespace: str, key: bytes) -> bytes | None:
        """Return the end of the granted range with a key: ``b""`` for no upper end, ``None`` without the right."""
        if self.has_every_key:
            return b""
        starts, ends = self._ranges.get((right, namespace), ([], []))
        place = bisect_right(starts, key)
        return ends[place - 1] if place and not b"" < ends[place - 1] <= key else None

    def ranges(self, right: str, namespace: str) -> Iterable[tuple[bytes, bytes]]:
        """Return the starts and ends of the ranges to which a right is granted, in order."""
        return [(b"", b"")] if self.has_every_key else zip(*self._ranges.get((right, namespace), ()), strict=True)

    def has_any(self, right: str, namespace: str) -> bool:
        """Return whether a right is granted to any key of a namespace."""
        return self.has_every_key or (right, namespace) in self._ranges

    def because(self, right: str, namespace: str = "", start: bytes = b"", end: bytes = b"") -> str:
        """Return the grants that allow a request, for people; or that there are none."""
        for role in self.roles:
            if right in role.cluster or ADMIN in role.cluster:
                return f"role {role.name}: {right if right in role.cluster else ADMIN}"
        if right in CLUSTER_RIGHTS:
            return f"no role has {right}"
        if not self.allows(right, namespace, start, end):
            return f"no role has {right} on {range_text(start, end)}"
        return "; ".join(
            f"role {role.name}: {right} on {range_text(grant.start, grant.end)}"
            for role in self.roles
            for grant in role.grants
            if right in grant.rights
            and grant.namespace in (namespace, EVERY_NAMESPACE)
            and (not end or grant.start < end)
            and (not grant.end or start < grant.end)
        )


def _merged(ranges: Iterable[tuple[bytes, bytes]]) -> tuple[list[bytes], list[bytes]]:
    """Return the starts and the ends of sorted ranges with the same keys, which neither overlap nor touch."""
    starts: list[bytes] = []
    ends: list[bytes] = []
    for start, end in sorted(ranges):
        if not ends or b"" < ends[-1] < start:
            starts.append(start)
            ends.append(end)
        elif ends[-1]:
            ends[-1] = end and max(end, ends[-1])
    return starts, ends
