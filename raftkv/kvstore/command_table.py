"""One row for each command, with all that is decided about it before it is executed.

Rights, namespaces, quotas and full disks read these rows, so they need no list of commands. A code
without a row fails at import. Sessions, fences and transactions have the properties of the commands in them, which the
readers of this table follow themselves. The simulator's reference store must not use the table, since it checks it.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum, auto
from typing import Any, Final

from raftkv.kvstore import commands
from raftkv.kvstore.commands import KEEPALIVE, NO_LEASE, TXN, Command, innermost
from raftkv.kvstore.counters import sum_of
from raftkv.kvstore.digest import Record
from raftkv.kvstore.rights import ADMIN, LOCK, OPERATE, READ, WRITE

#: Returns the value that a command gives to its key, from the present record; ``None`` if the value stays.
NewValue = Callable[[Command, Record | None], bytes | None]
#: Always, never, or the name of a field: if a command has it, and it is not 0.
Condition = bool | str


class Use(Enum):
    """Who may send a command."""

    CLIENTS = auto()
    TRANSACTIONS = auto()  #: only as an operation of a transaction
    NODES = auto()
    ACCOUNTS = auto()  #: only nodes, to change accounts and namespaces


class Row:
    """The properties of one command. None has a default, so that none can be forgotten.

    :param fields: the names of the elements after the code.
    :param keys: each field with a key or the name of a lock, and the rights that it needs. ``start`` stands for the
        range from this field to the next one. These fields get the prefix of the caller's namespace.
    :param cluster_right: the right to the cluster that it needs.
    :param lease: the field with an existing lease, which the caller must be allowed to use.
    :param makes_lease: whether it can create a lease, which ``limits.maxLeases`` may refuse.
    :param returns_records: whether its result has records. It can then fill a message, and needs the right to read.
    :param needs_space: whether it can make the state larger, so that a full disk refuses it.
    :param new_value: of the field ``key``, for quotas; required if it writes a key and needs space.
    :raises ValueError: the properties contradict each other.
    :ivar keys: for each key or range its position, whether it is a range, and its rights.
    """

    def __init__(
        self,
        fields: str,
        *,
        use: Use,
        keys: Mapping[str, Sequence[str]],
        cluster_right: str | None,
        lease: str | None,
        makes_lease: Condition,
        returns_records: Condition,
        needs_space: bool,
        new_value: NewValue | None,
    ) -> None:
        self.places: Final = {name: place for place, name in enumerate(fields.split(), 1)}
        if unknown := {*keys, lease, makes_lease, returns_records} - {*self.places, None, True, False}:
            raise ValueError(f"({fields}) has no field {unknown.pop()}")
        if "ns" in self.places and (unlisted := {"key", "name", "start"} & self.places.keys() - keys.keys()):
            raise ValueError(f"({fields}): the field {unlisted.pop()} is missing in keys")
        if needs_space and new_value is None and any(WRITE in rights for rights in keys.values()):
            raise ValueError(f"({fields}) writes a key and needs space, so quotas need its new_value")
        self.use: Final = use
        self.keys: Final = tuple((self.places[name], name == "start", tuple(rights)) for name, rights in keys.items())
        self.cluster_right: Final = cluster_right
        self.lease: Final = lease
        self.makes_lease: Final = makes_lease
        self.returns_records: Final = returns_records
        self.needs_space: Final = needs_space
        self.new_value: Final = new_value

    def field(self, command: Command, name: str) -> Any:
        """Return a field of a command; ``None`` if it is left out, or if this command has no such field."""
        place = self.places.get(name)
        return command[place] if place is not None and place < len(command) else None

    def holds(self, condition: Condition, command: Command) -> bool:
        """Return whether one of this row's conditions holds for a command."""
        return bool(self.field(command, condition) if type(condition) is str else condition)


class Table(dict[int, Row]):
    """The rows by code. A look-up of an unknown code raises :exc:`ValueError`, so no reader can assume a default (B90).

    :raises ValueError: the rows are not those of the codes.
    """

    def __init__(self, codes: Collection[int], rows: Mapping[int, Row]) -> None:
        if differing := set(codes) ^ rows.keys():
            raise ValueError(f"each command needs a code and a row in the table; one is missing for {differing}")
        super().__init__(rows)

    def __missing__(self, code: int) -> Row:
        raise ValueError(f"the table has no command {code!r}")

    def codes(self, is_wanted: Callable[[Row], object]) -> frozenset[int]:
        """Return the codes of the rows with a property."""
        return frozenset(code for code, row in self.items() if is_wanted(row))


def _around(fields: str, *, keys: Mapping[str, Sequence[str]]) -> Row:
    """Return the row of a command that contains others."""
    return Row(
        fields,
        use=Use.CLIENTS,
        keys=keys,
        cluster_right=None,
        lease=None,
        makes_lease=False,
        returns_records=False,
        needs_space=False,
        new_value=None,
    )


def _for_cluster(fields: str, *, use: Use, right: str) -> Row:
    """Return the row of a command without keys and leases.

    It is small, and a full disk accepts it: operators must be able to compact, log in and revoke rights (B74).
    """
    return Row(
        fields,
        use=use,
        keys={},
        cluster_right=right,
        lease=None,
        makes_lease=False,
        returns_records=False,
        needs_space=False,
        new_value=None,
    )


def _incremented(command: Command, record: Record | None) -> bytes | None:
    number = sum_of(record, command[3])
    return None if isinstance(number, tuple) else b"%d" % number


_ROWS: Final = {
    commands.PUT: Row(
        "ns key value expect lease ttl_ms",
        use=Use.CLIENTS,
        keys={"key": (WRITE,)},
        cluster_right=None,
        lease="lease",
        makes_lease="ttl_ms",
        returns_records=False,
        needs_space=True,
        new_value=lambda command, record: command[3],
    ),
    commands.DELETE: Row(
        "ns key expect",
        use=Use.CLIENTS,
        keys={"key": (WRITE,)},
        cluster_right=None,
        lease=None,
        makes_lease=False,
        returns_records=False,
        needs_space=False,
        new_value=None,
    ),
    commands.INCREMENT: Row(
        "ns key by ttl_ms",
        use=Use.CLIENTS,
        keys={"key": (WRITE, READ)},
        cluster_right=None,
        lease=None,
        makes_lease="ttl_ms",
        returns_records=False,
        needs_space=True,
        new_value=_incremented,
    ),
    commands.DELETE_RANGE: Row(
        "ns start end flags",
        use=Use.CLIENTS,
        keys={"start": (WRITE,)},
        cluster_right=None,
        lease=None,
        makes_lease=False,
        returns_records="flags",
        needs_space=False,
        new_value=None,
    ),
    commands.GET: Row(
        "ns key revision",
        use=Use.TRANSACTIONS,
        keys={"key": (READ,)},
        cluster_right=None,
        lease=None,
        makes_lease=False,
        returns_records=True,
        needs_space=False,
        new_value=None,
    ),
    commands.RANGE: Row(
        "ns start end limit flags revision sort_by min_mod max_mod min_create max_create",
        use=Use.TRANSACTIONS,
        keys={"start": (READ,)},
        cluster_right=None,
        lease=None,
        makes_lease=False,
        returns_records=True,
        needs_space=False,
        new_value=None,
    ),
    commands.GRANT: Row(
        "ns ttl_ms chosen_lease",
        use=Use.CLIENTS,
        keys={},
        cluster_right=None,
        lease=None,
        makes_lease=True,
        returns_records=False,
        needs_space=True,
        new_value=None,
    ),
    commands.KEEPALIVE: Row(
        "ns lease",
        use=Use.CLIENTS,
        keys={},
        cluster_right=None,
        lease="lease",
        makes_lease=False,
        returns_records=False,
        needs_space=False,  # if a full disk refused it, the keys of the lease would be deleted
        new_value=None,
    ),
    commands.REVOKE: Row(
        "ns lease",
        use=Use.CLIENTS,
        keys={},
        cluster_right=None,
        lease="lease",
        makes_lease=False,
        returns_records=False,
        needs_space=False,
        new_value=None,
    ),
    commands.LOCK: Row(
        "ns name lease ttl_ms wait_ms key value label unused",
        use=Use.CLIENTS,
        keys={"name": (LOCK,), "key": (WRITE,)},
        cluster_right=None,
        lease="lease",
        makes_lease="ttl_ms",
        returns_records=False,
        needs_space=True,
        new_value=lambda command, record: command[7],
    ),
    commands.UNLOCK: Row(
        "ns name token ticket",
        use=Use.CLIENTS,
        keys={"name": (LOCK,)},
        cluster_right=None,
        lease=None,
        makes_lease=False,
        returns_records=False,
        needs_space=False,
        new_value=None,
    ),
    commands.SESSION: _around("client_id sequence fingerprint command", keys={}),
    commands.FENCED: _around("ns name token command", keys={"name": (LOCK,)}),
    commands.TXN: _around("ns compares success failure flags", keys={}),
    commands.COMPACT: _for_cluster("ns revision", use=Use.CLIENTS, right=OPERATE),
    commands.EXPIRE: _for_cluster("limit", use=Use.NODES, right=OPERATE),
    commands.EXPIRE_SESSIONS: _for_cluster("before_ms", use=Use.NODES, right=OPERATE),
    commands.FORGET_ANSWERS: _for_cluster("client_id keep_bytes", use=Use.NODES, right=OPERATE),
    commands.SET_FEATURE_LEVEL: _for_cluster("level", use=Use.NODES, right=OPERATE),
    commands.BEGIN_HISTORY: _for_cluster("history_id revision last_number", use=Use.NODES, right=OPERATE),
    commands.SET_ALARM: _for_cluster("member type active", use=Use.NODES, right=OPERATE),
    commands.SET_ROLE: _for_cluster("name rights expected", use=Use.ACCOUNTS, right=ADMIN),
    commands.SET_USER: _for_cluster("name fields expected", use=Use.ACCOUNTS, right=ADMIN),
    commands.ADD_TOKEN: _for_cluster("hash user roles expires_ms note password_version", use=Use.ACCOUNTS, right=ADMIN),
    commands.SET_NAMESPACE: _for_cluster("name fields force", use=Use.ACCOUNTS, right=ADMIN),
    commands.SET_OPEN: _for_cluster("is_open", use=Use.ACCOUNTS, right=ADMIN),
    commands.REVOKE_TOKEN: _for_cluster("id", use=Use.ACCOUNTS, right=ADMIN),
    commands.EXPIRE_TOKENS: _for_cluster("limit", use=Use.ACCOUNTS, right=ADMIN),
    commands.FREE_NAMESPACE: _for_cluster("limit with_sessions", use=Use.ACCOUNTS, right=ADMIN),
}
ROWS: Final = Table(commands.CODES, _ROWS)


def _rights_to_only_key(row: Row) -> tuple[str, ...]:
    """Return the rights of a command whose only key is its element 2; none for other commands."""
    return row.keys[0][2] if len(row.keys) == 1 and row.places.get("key") == 2 else ()


ACCOUNT_CODES: Final = ROWS.codes(lambda row: row.use is Use.ACCOUNTS)
NODE_CODES: Final = ROWS.codes(lambda row: row.use in (Use.NODES, Use.ACCOUNTS))
#: Commands with one key, their element 2.
SINGLE_KEY_CODES: Final = ROWS.codes(_rights_to_only_key)
#: Those of them that write the key, and have a short result.
SIMPLE_WRITE_CODES: Final = ROWS.codes(lambda row: WRITE in _rights_to_only_key(row) and not row.returns_records)
#: Operations that change nothing.
READ_CODES: Final = ROWS.codes(lambda row: {rights for _, _, rights in row.keys} == {(READ,)})
_RETURNING_CODES: Final = ROWS.codes(lambda row: row.returns_records)


def returns_records(command: Command) -> bool:
    """Return whether the result of a command can have records, and so can fill a message."""
    operation = innermost(command)
    code = operation[0]
    if code == TXN:
        return any(map(returns_records, (*operation[3], *operation[4])))
    return code in _RETURNING_CODES and ROWS[code].holds(ROWS[code].returns_records, operation)


def leases_of(command: Command) -> list[int]:
    """Return the existing leases that a command may renew, revoke or attach something to."""
    leases, operations = [], [innermost(command)]
    while operations:  # without recursion, which would double the time for each transaction on each node
        operation = operations.pop()
        if operation[0] == TXN:
            operations += operation[4][::-1] + operation[3][::-1]
        elif (row := ROWS[operation[0]]).lease and (lease := row.field(operation, row.lease)) and lease > NO_LEASE:
            leases.append(lease)
    return leases


_PASSING_CODES: Final = ROWS.codes(lambda row: row.cluster_right) | {KEEPALIVE, commands.REVOKE, commands.UNLOCK}
_SHORT_PARTS: Final = 16  # comparisons and operations of a short transaction


def passes_overload(write: Sequence[Command]) -> bool:
    """Return whether an overloaded node accepts a write: it only has keepalives, releases or an operator's commands.

    Any key may be a lock. So a delete of one key is a release, also in a short transaction that writes nothing else.
    """
    return all(each[0] in _PASSING_CODES or _deletes_single_keys(each) for each in map(innermost, write))


def _deletes_single_keys(command: Command) -> bool:
    waiting, parts, deletes = [command], 0, False
    while waiting and parts <= _SHORT_PARTS:
        operation = waiting.pop()
        code = operation[0]
        if code == TXN:
            compares, success, failure = operation[2:5]
            parts += len(compares) + len(success) + len(failure)
            waiting += (*failure, *success)
        elif code == commands.DELETE or (code == commands.DELETE_RANGE and operation[3] == operation[2] + b"\0"):
            deletes = True
        elif code not in READ_CODES:
            return False
    return deletes and parts <= _SHORT_PARTS


def only_renews(write: Sequence[Command]) -> bool:
    """Return whether a write consists of keepalives, so that it may be answered before it is applied."""
    return bool(write) and write[0][0] == KEEPALIVE and all(command[0] == KEEPALIVE for command in write)
