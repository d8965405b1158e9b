"""Decides whether a caller may execute a command: the rights that it needs. ``lease_rights`` decides on leases.

The leader calls this before it proposes a write, and every node for the reads that it serves. It is never called when
an entry is applied, since a later version with a corrected rule would then reach another state.
"""

from collections.abc import Sequence
from operator import itemgetter
from typing import Final

from raftkv.kvstore import commands
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.callers import Caller
from raftkv.kvstore.command_table import ROWS, leases_of
from raftkv.kvstore.commands import FORBIDDEN, NAMESPACE_NOT_FOUND, UNAUTHENTICATED, Command, Result
from raftkv.kvstore.lease_rights import refusal_for_leases, refusal_to_use
from raftkv.kvstore.namespaces import DEFAULT
from raftkv.kvstore.rights import CLUSTER_RIGHTS, LOCK, RANGE_RIGHTS, READ, WRITE, Permissions
from raftkv.kvstore.store import Store

RequiredRight = tuple[str, bytes, bytes]  #: a right, and the start and end of its range; both empty for the cluster

#: Refuses a call of etcd's API that was admitted before the change. Clients must not continue it among other keys.
MOVED: Final[Result] = (commands.ACCOUNT_CONFLICT, "the etcd_namespace of the user has changed")

_CODE, _KEY_OR_LEASE, _WITHOUT_SESSION = itemgetter(0), itemgetter(2), itemgetter(4)
_LENGTH_WITHOUT_LEASE: Final = 5  # of a put with a condition


def required_rights(command: Command) -> list[RequiredRight]:
    """Return the rights to everything that a well-formed command can read or change, in either branch (B67).

    :raises ValueError: the code of the command is unknown (B90).
    """
    code = command[0]
    if code == commands.SESSION:
        return required_rights(command[4])
    if code == commands.TXN:
        compared = [_to_key(READ, key) if end is None else (READ, key, end) for _, _, key, end, _ in command[2]]
        return compared + [each for operation in (*command[3], *command[4]) for each in required_rights(operation)]
    row = ROWS[code]
    required: list[RequiredRight] = [] if row.cluster_right is None else [(row.cluster_right, b"", b"")]
    for place, is_range, rights in row.keys:
        if place < len(command) and (start := command[place]) is not None:
            end = command[place + 1] if is_range else start + b"\x00"
            required += [(right, start, end) for right in rights]
            if row.returns_records and READ not in rights and row.holds(row.returns_records, command):
                required.append((READ, start, end))
    if code == commands.FENCED:
        return required + required_rights(command[4])
    if required and required[0][0] == LOCK and required[0][1].startswith(commands.ELECTION_PREFIX):
        # Releasing the lock of an election deletes the leader's key.
        return list(dict.fromkeys((*required, _to_key(WRITE, required[0][1]))))
    return required


def rights_for(caller: Caller, command: Command) -> list[RequiredRight]:
    """Return the :func:`required_rights`, and ``read`` if the command stands for a transaction of etcd's API."""
    required = required_rights(command)
    return [_to_key(READ, command[2]), *required] if caller.is_etcd and _has_compare(command) else required


def _has_compare(command: Command) -> bool:
    """Return whether a command has a condition, other than that of etcd's ``ignore_value`` and ``ignore_lease``."""
    if command[0] != commands.PUT:
        return command[0] == commands.DELETE and len(command) > 3
    if len(command) > _LENGTH_WITHOUT_LEASE:
        _, _, _, value, expect, lease, *_ = command
        return bool(expect != commands.ANY and value is not None and lease != commands.KEEP_LEASE)
    return len(command) == _LENGTH_WITHOUT_LEASE


def _to_key(right: str, key: bytes) -> RequiredRight:
    return (right, key, key + b"\x00")


def refusal_of(store: Store, caller: Caller, command: Command) -> Result | None:
    """Return the result that refuses a command, or ``None`` if it is allowed. The time of a token is not checked.

    :param command: as the client has sent it.
    :raises ValueError: as :func:`required_rights`.
    """
    accounts = store.accounts
    permissions = accounts.permissions_of(caller)
    if permissions is None:
        return MOVED if accounts.has_moved(caller) else (UNAUTHENTICATED, caller.user)
    refusal = None if _is_for_own_token(accounts, caller, command) else _missing(permissions, caller, command)
    if refusal is not None:
        return refusal
    if accounts.namespace(caller.namespace) is None:
        return (NAMESPACE_NOT_FOUND, caller.namespace)
    return refusal_for_leases(store, caller, command)


def allows_together(store: Store, caller: Caller, permissions: Permissions, run: Sequence[Command]) -> bool:
    """Return true if one check shows that :func:`refusal_of` refuses none of several commands of one kind.

    Puts without a lease are allowed if the rights that the longest one needs cover the range of all their keys.
    Transactions without a lease are allowed with all keys in ``default``, where results need no translation.

    :param permissions: those of the caller, whose namespace must exist.
    :return: false if each command must be checked.
    """
    codes = set(map(_CODE, run))
    if codes == {commands.KEEPALIVE}:
        leases = map(_KEY_OR_LEASE, run)
        return not (_missing(permissions, caller, run[0]) or refusal_to_use(store, caller, leases, revokes=False))
    if codes == {commands.SESSION}:
        return allows_together(store, caller, permissions, [*map(_WITHOUT_SESSION, run)])
    if codes == {commands.TXN}:
        return permissions.has_every_key and caller.namespace == DEFAULT.name and not any(map(leases_of, run))
    if codes != {commands.PUT} or len(longest := max(run, key=len)) > _LENGTH_WITHOUT_LEASE:
        return False
    if permissions.has_every_key:
        return True
    keys = [*map(_KEY_OR_LEASE, run)]
    start, end = min(keys), max(keys) + b"\x00"
    return all(permissions.allows(right, caller.namespace, start, end) for right, _, _ in rights_for(caller, longest))


def _missing(permissions: Permissions, caller: Caller, command: Command) -> Result | None:
    required, namespace = rights_for(caller, command), caller.namespace
    for right, start, end in required:
        if right in CLUSTER_RIGHTS:
            if right not in permissions.cluster:
                return (FORBIDDEN, right, "", b"", b"")
        elif not permissions.allows(right, namespace, start, end):
            return (FORBIDDEN, right, namespace, start, end)
    if not required:
        # Leases and empty transactions name no key, but are not for users without rights in the namespace.
        rights = RANGE_RIGHTS if commands.innermost(command)[0] == commands.TXN else (WRITE, LOCK)
        if not any(permissions.has_any(right, namespace) for right in rights):
            return (FORBIDDEN, rights[0], namespace, None, b"")
    return None


def _is_for_own_token(accounts: Accounts, caller: Caller, command: Command) -> bool:
    """Return whether a command adds or revokes a token of the caller's user, without more roles than the caller has."""
    if command[0] == commands.ADD_TOKEN:
        user, roles = command[2:4]
    elif command[0] == commands.REVOKE_TOKEN and (revoked := accounts.token(command[1])) is not None:
        user, roles = revoked.user, revoked.roles
    else:
        return False
    used = accounts.token(caller.token)
    is_within = used is None or used.roles is None or (roles is not None and set(roles) <= set(used.roles))
    return bool(user == caller.user and is_within)
