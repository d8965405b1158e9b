"""Namespaces: how their keys are stored, and how much they hold.

A key or lock name of namespace n > 0 is stored as ``0xFF``, n in four bytes, and the name. Those of ``default`` are
stored as they are, and sort before all others, since none begins with ``0xFF``. The leader translates commands before
it proposes them, and their results before it answers.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import Any, Final, NamedTuple

from raftkv.common.key_text import NAMESPACE_MARK, is_text
from raftkv.kvstore import commands
from raftkv.kvstore.callers import ANONYMOUS_USER, DEFAULT_NAMESPACE, NODE_USER
from raftkv.kvstore.command_table import ROWS, SINGLE_KEY_CODES
from raftkv.kvstore.commands import DELETE_RANGE, FENCED, KEEPALIVE, OK, RANGE, SESSION, TXN, Command, Compare, Result

PREFIX_BYTES: Final = 5
#: Begins the stored id of a session with an owner. It is long, since client ids may be random bytes.
OWNED_SESSION: Final = b"\xffowner\xff"
ETCD_NAMESPACE: Final = "etcd_namespace"  #: the field of a user that names the namespace of its calls of etcd's API

_WITHOUT_ACCOUNT: Final = (ANONYMOUS_USER, NODE_USER)


class Namespace(NamedTuple):
    """A set of keys, locks, leases and sessions with its limits; 0 for no limit.

    :ivar number: 0 for ``default``. A namespace that is created again has a new one.
    :ivar max_bytes: of keys and values.
    """

    name: str
    number: int
    max_keys: int = 0
    max_bytes: int = 0
    requests_per_second: float = 0

    @property
    def prefix(self) -> bytes:
        """The beginning of all its stored keys."""
        return _prefix(self.number) if self.number else b""

    def key(self, key: bytes) -> bytes:
        """Return a key or the name of a lock as it is stored. Even an invalid one stays outside other namespaces."""
        return _prefix(self.number) + key if self.number or key >= NAMESPACE_MARK else key

    def range(self, start: bytes, end: bytes | None) -> tuple[bytes, bytes]:
        """Return the stored range with the keys of this namespace between any two bounds. It has an upper end."""
        prefix = self.prefix
        return prefix + min(start, NAMESPACE_MARK), prefix + min(end or NAMESPACE_MARK, NAMESPACE_MARK)

    def strip(self, stored: bytes) -> bytes:
        """Return a stored key or bound as clients know it."""
        return stored[PREFIX_BYTES:] if self.number else stored


DEFAULT: Final = Namespace(DEFAULT_NAMESPACE, 0)


class Shares(NamedTuple):
    """The quotas of a namespace that need feature level 4; 0 for no limit.

    They are a row of their own, since that of :class:`Namespace` is part of the format of level 2.

    :ivar number: of the namespace.
    :ivar max_leases: without those that locks create for themselves, so that keys cannot take the place of locks.
    :ivar max_locks: holders and waiting clients; ``max_lock_bytes`` is for the names of their locks.
    :ivar max_watches: on each node.
    """

    number: int
    max_sessions: int = 0
    max_leases: int = 0
    max_locks: int = 0
    max_lock_bytes: int = 0
    max_watches: int = 0


class WriteLimits(NamedTuple):
    """The limits of a namespace that need feature level 7; 0 for no limit. The leader checks them before the log.

    :ivar number: of the namespace.
    :ivar max_scan_keys: in the ranges of one transaction, which other writes wait for.
    """

    number: int
    max_scan_keys: int = 0
    write_bytes_per_second: int = 0


SHARE_FIELDS: Final = Shares._fields[1:]
WRITE_LIMIT_FIELDS: Final = WriteLimits._fields[1:]
#: What a namespace can have a quota for.
USAGE_FIELDS: Final = ("keys", "bytes", *(field.removeprefix("max_") for field in SHARE_FIELDS))


@lru_cache(maxsize=4096)
def _prefix(number: int) -> bytes:
    return NAMESPACE_MARK + number.to_bytes(4)


def number_of(stored: bytes) -> int:
    """Return the number of the namespace of a stored key."""
    return 0 if stored < NAMESPACE_MARK else int.from_bytes(stored[1:PREFIX_BYTES])


def is_binary_key(key: bytes) -> bool:
    """Return whether a key, which may be a stored one, is not UTF-8 for its clients."""
    return not is_text(key if key < NAMESPACE_MARK else key[PREFIX_BYTES:])


# -- translation ---------------------------------------------------------------------------------------------------


def stored_command(namespace: Namespace, user: int, command: Command) -> Command:
    """Return a client's command or operation with stored keys and ranges, and in a session of this user.

    :raises ValueError: its code is unknown.
    """
    code = command[0]
    if code in SINGLE_KEY_CODES:
        key = namespace.key(command[2])
        return command if key is command[2] else (code, 0, key, *command[3:])
    if code == SESSION:
        _, client_id, sequence, fingerprint, inner = command
        client_id = stored_client_id(namespace.number, user, client_id)
        return (SESSION, client_id, sequence, fingerprint, stored_command(namespace, user, inner))
    if code == TXN:
        compares = tuple([_stored_compare(namespace, each) for each in command[2]])
        branches = [tuple([stored_command(namespace, user, each) for each in branch]) for branch in command[3:5]]
        return (TXN, 0, compares, *branches, *command[5:])
    keys = ROWS[code].keys
    if not keys:
        return command
    stored = list(command)
    for place, is_range, _ in keys:
        if is_range:
            stored[place : place + 2] = namespace.range(command[place], command[place + 1])
        elif place < len(command) and command[place] is not None:
            stored[place] = namespace.key(command[place])
    if code == FENCED:
        stored[4] = stored_command(namespace, user, command[4])
    return tuple(stored)


def stored_commands(namespace: Namespace, user: int, run: Sequence[Command]) -> Sequence[Command]:
    """Return the :func:`stored_command` of each command, without visiting each one if none of them changes."""
    if len(run) > 1 and _stay(namespace, user, run):
        return run
    return [stored_command(namespace, user, each) for each in run]


def _stay(namespace: Namespace, user: int, run: Sequence[Command]) -> bool:
    codes = set(map(itemgetter(0), run))
    if codes == {SESSION}:
        client_ids = set(map(itemgetter(1), run))
        keeps_ids = all(stored_client_id(namespace.number, user, each) is each for each in client_ids)
        return keeps_ids and _stay(namespace, user, [*map(itemgetter(4), run)])
    if codes and codes <= SINGLE_KEY_CODES:
        highest = max(map(itemgetter(2), run))
        return namespace.key(highest) is highest
    return codes == {KEEPALIVE}


def stored_client_id(namespace: int, user: int, client_id: bytes) -> bytes:
    """Return the id of a session as it is stored, so that users and namespaces do not share sessions (B98).

    In ``default``, anonymous clients and nodes keep their ids, and so their sessions from before feature level 2.
    """
    if user not in _WITHOUT_ACCOUNT or namespace or client_id.startswith(OWNED_SESSION):
        return _owner_prefix(namespace, user) + client_id
    return client_id


def session_group(stored_id: bytes) -> bytes:
    """Return the number of a session's namespace as text. Below feature level 2, a client can choose any id."""
    return stored_id[len(OWNED_SESSION) :].partition(b",")[0] if stored_id.startswith(OWNED_SESSION) else b"0"


@lru_cache(maxsize=4096)
def _owner_prefix(namespace: int, user: int) -> bytes:
    return b"%b%d,%d," % (OWNED_SESSION, namespace, user)


def _stored_compare(namespace: Namespace, compare: Compare) -> Compare:
    target, operator, key, end, operand = compare
    if end is None:
        return (target, operator, namespace.key(key), None, operand)
    return (target, operator, *namespace.range(key, end), operand)


def client_result(namespace: Namespace, command: Command, result: Result) -> Result:
    """Return the result of a command with keys as the client knows them."""
    if not namespace.number or result[0] != OK or len(result) != 4:
        return result
    code = commands.innermost(command)[0]
    if code == TXN:
        return (*result[:3], tuple(map(_stripped_operation, result[3])))
    return (*result[:3], _stripped_items(result[3])) if code == DELETE_RANGE else result


def _stripped_operation(result: Result) -> Result:
    code = result[0]
    if code == TXN:
        return (TXN, result[1], tuple(map(_stripped_operation, result[2])))
    if code == RANGE:
        _, items, count, more = result
        return (RANGE, _stripped_items(items), count, more[PREFIX_BYTES:] if type(more) is bytes else more)
    return (*result[:2], _stripped_items(result[2])) if code == DELETE_RANGE and len(result) == 3 else result


def _stripped_items(items: Iterable[tuple[bytes, Any]]) -> tuple[tuple[bytes, Any], ...]:
    return tuple([(key[PREFIX_BYTES:], record) for key, record in items])


# -- usage ---------------------------------------------------------------------------------------------------------


class NamespaceUsage:
    """The number of keys in each namespace, and the size of their keys and values without the prefixes.

    :ivar default: both numbers of ``default``. The most frequent put adds to them without a call.
    """

    __slots__ = ("_by_prefix", "default")

    def __init__(self) -> None:
        self.default = [0, 0]
        self._by_prefix = {b"": self.default}

    def of(self, namespace: Namespace) -> tuple[int, int]:
        """Return keys and bytes."""
        keys, size_bytes = self._by_prefix.get(namespace.prefix, (0, 0))
        return keys, size_bytes

    def rows(self) -> list[tuple[bytes, int, int]]:
        """Return prefix, keys and bytes of each namespace."""
        return [(prefix, keys, size_bytes) for prefix, (keys, size_bytes) in self._by_prefix.items()]

    def restore(self, rows: list[tuple[bytes, int, int]]) -> None:
        """Replace all numbers by those of :meth:`rows`."""
        self._by_prefix = {prefix: [keys, size_bytes] for prefix, keys, size_bytes in rows}
        self.default = self._by_prefix.setdefault(b"", [0, 0])

    def add_all(self, keys: Sequence[bytes], records: Sequence[tuple[Any, ...]]) -> None:
        """Count new stored keys with their records."""
        if keys and max(keys) < NAMESPACE_MARK:
            sums = self.default
            sums[0] += len(keys)
            sums[1] += sum(map(len, keys)) + sum(map(len, map(itemgetter(0), records)))
        else:
            for key, record in zip(keys, records, strict=True):
                self.change(key, None, record)

    def change(self, key: bytes, old: tuple[Any, ...] | None, new: tuple[Any, ...] | None) -> None:
        """Count the change of a stored key from one record to another; ``None`` for a missing key."""
        prefix = b"" if key < NAMESPACE_MARK else key[:PREFIX_BYTES]
        sums = self._by_prefix.get(prefix) or self._by_prefix.setdefault(prefix, [0, 0])
        if old is not None and new is not None:
            sums[1] += len(new[0]) - len(old[0])
        elif new is not None:
            sums[0] += 1
            sums[1] += len(key) - len(prefix) + len(new[0])
        elif old is not None:
            sums[0] -= 1
            sums[1] -= len(key) - len(prefix) + len(old[0])
            if prefix and not sums[0]:
                del self._by_prefix[prefix]
