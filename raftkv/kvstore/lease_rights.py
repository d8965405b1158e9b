"""Decides who may use a lease: its owner, as far as it has the present rights to the keys and locks of the lease.

Renewing a lease keeps them, and ending it deletes them, so both are writes to each of them. Seeing it needs only the
right to read one of its keys. The reasons for the rules are in ``docs/decisions/replicated-accounts.md``.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, filterfalse, takewhile

from raftkv.kvstore.accounts import Accounts, User
from raftkv.kvstore.callers import ANONYMOUS_USER, CONTROL_USER, Caller
from raftkv.kvstore.command_table import leases_of
from raftkv.kvstore.commands import (
    FORBIDDEN,
    FOREIGN_LEASE,
    LEASE_NOT_FOUND,
    REVOKE,
    UNAUTHENTICATED,
    UNLOCK,
    Command,
    Result,
    innermost,
)
from raftkv.kvstore.displaced_changes import TOKEN_ACTIONS
from raftkv.kvstore.namespaces import Namespace
from raftkv.kvstore.read_results import LockView
from raftkv.kvstore.rights import LOCK, READ, WRITE, Permissions
from raftkv.kvstore.store import Store


def refusal_for_leases(store: Store, caller: Caller, command: Command) -> Result | None:
    """Return the result that refuses a command because of what it does to leases; ``None`` if that is allowed."""
    inner = innermost(command)
    if inner[0] == UNLOCK:
        return _release_refusal(store, caller, inner)
    leases = leases_of(inner)
    return refusal_to_use(store, caller, leases, revokes=inner[0] == REVOKE) if leases else None


def lease_refusal(store: Store, caller: Caller, lease: int) -> Result | None:
    """Return the result that refuses to show a lease as one of the caller's; ``None`` if that is allowed."""
    refusal = refusal_to_use(store, caller, (lease,), revokes=False)
    if refusal is None and _user_of(store, store.accounts.namespace(caller.namespace), lease) is None:
        return (LEASE_NOT_FOUND, lease)
    return refusal


def refusal_to_use(store: Store, caller: Caller, leases: Iterable[int], *, revokes: bool) -> Result | None:
    """Return the first result that refuses to renew or revoke a lease, or to attach to it; ``None`` if there is none.

    Only its creator and administrators may use a lease. One of ``anonymous`` is shared by all users, so that programs
    keep their leases when they get credentials. Whether a lease exists is decided when the command is applied.
    """
    permissions = store.accounts.permissions_of(caller)
    if permissions is None:
        return (UNAUTHENTICATED, caller.user)
    name = caller.namespace
    if not permissions.has_any(WRITE, name) and not permissions.has_any(LOCK, name):
        return (FORBIDDEN, WRITE, name, None, b"")
    namespace = store.accounts.namespace(name)
    if namespace is None:
        return None
    renewer = None if revokes else store.accounts.user_by_number(caller.user)
    for lease in store.lease_table.with_owner(leases) if permissions.has_every_key else leases:
        user = _user_of(store, namespace, lease)
        if user is None:
            continue
        is_own = user == caller.user
        if not is_own and user != ANONYMOUS_USER and not permissions.is_admin:
            return (FOREIGN_LEASE, lease)
        if permissions.has_every_key:
            continue
        if not is_own and store.is_lease_changing(lease):
            return (FOREIGN_LEASE, lease)  # it may lack keys that a failing transaction puts back
        if refusal := _holdings_refusal(store, permissions, namespace, lease, renewer if is_own else None):
            return refusal
    return None


def _user_of(store: Store, namespace: Namespace | None, lease: int) -> int | None:
    """Return the number of the user that owns a lease; ``None`` if the namespace has no such lease."""
    owner = store.lease_owner(lease)
    return owner[0] if owner and namespace and owner[1] == namespace.number else None


def readable_keys(
    store: Store, permissions: Permissions, namespace: Namespace, lease: int, first: bytes = b""
) -> Iterator[bytes]:
    """Yield the keys of a lease that a client may read, from ``first`` on. The other keys are not visited."""
    for start, end in permissions.ranges(READ, namespace.name):
        stored_start, stored_end = namespace.range(max(start, first), end)
        yield from map(namespace.strip, takewhile(stored_end.__gt__, store.lease_keys_from(lease, stored_start)))


def ends_changing_lease(store: Store, caller: Caller, command: Command) -> bool:
    """Return whether a command must be authorized later, since it would end a lease whose keys are unknown.

    A long transaction may have removed keys from the lease, and puts them back if it fails.
    """
    inner = innermost(command)
    if inner[0] not in (REVOKE, UNLOCK):
        return False
    permissions, namespace = store.accounts.permissions_of(caller), store.accounts.namespace(caller.namespace)
    if permissions is None or permissions.has_every_key or namespace is None:
        return False
    if inner[0] == REVOKE:
        return store.is_lease_changing(inner[2])
    lock = _released_lock(store, namespace, inner)
    return lock is not None and lock.lease == lock.ticket and store.is_lease_changing(lock.lease)


def _release_refusal(store: Store, caller: Caller, command: Command) -> Result | None:
    """Releasing a lock deletes the holder's key, and ends the lease that was created for the lock."""
    permissions, namespace = store.accounts.permissions_of(caller), store.accounts.namespace(caller.namespace)
    if permissions is None or permissions.has_every_key or namespace is None:
        return None  # the rights to the name of the lock decide
    lock = _released_lock(store, namespace, command)
    if lock is None:
        return None
    if lock.lease == lock.ticket:
        is_owner = store.lease_owner(lock.lease) == (caller.user, namespace.number)
        user = store.accounts.user_by_number(caller.user) if is_owner else None
        return _holdings_refusal(store, permissions, namespace, lock.lease, user)
    for ticket in store.lease_tickets(lock.lease):
        if ticket.token == lock.token and not _may_write(permissions, namespace, ticket.key):
            return (FOREIGN_LEASE, lock.lease, WRITE)
    return None


def _released_lock(store: Store, namespace: Namespace, command: Command) -> LockView | None:
    """Return the lock that an ``UNLOCK`` would take from its holder."""
    _, _, name, token, ticket = command
    lock = store.lock(namespace.key(name))
    return lock if lock is not None and token in (0, lock.token) and ticket in (0, lock.ticket) else None


def _holdings_refusal(
    store: Store, permissions: Permissions, namespace: Namespace, lease: int, owner: User | None
) -> Result | None:
    """Check the rights to the locks and keys of a lease. The refusal does not reveal their names.

    :param owner: if given, the keys that others have attached to this user's lease need no right.
    """
    for ticket in store.lease_tickets(lease):
        if not permissions.allows_key(LOCK, namespace.name, namespace.strip(ticket.name)):
            return (FOREIGN_LEASE, lease, LOCK)
        if not _may_write(permissions, namespace, ticket.key):
            return (FOREIGN_LEASE, lease, WRITE)
    attached = store.lease_table.unordered_keys(lease)
    if not attached or (len(attached) == 1 and _may_write(permissions, namespace, *attached)):
        return None  # the usual lease needs no search through ranges
    keys = keys_without(WRITE, store, permissions, namespace, lease)
    if owner is not None:
        keys = _possibly_attached_by(owner, store, namespace, lease, keys)
    return None if next(keys, None) is None else (FOREIGN_LEASE, lease, WRITE)


def _may_write(permissions: Permissions, namespace: Namespace, holder_key: bytes) -> bool:
    return not holder_key or permissions.allows_key(WRITE, namespace.name, namespace.strip(holder_key))


def keys_without(
    right: str, store: Store, permissions: Permissions, namespace: Namespace, lease: int
) -> Iterator[bytes]:
    """Yield the stored keys of a lease to which a right is missing. Each granted range is skipped in one step."""
    keys = store.lease_keys_from(lease, b"")
    while (key := next(keys, None)) is not None:
        end = permissions.granted_until(right, namespace.name, namespace.strip(key))
        if end is None:
            yield key
        elif end:
            keys = store.lease_keys_from(lease, namespace.prefix + end)
        else:
            return


def _possibly_attached_by(
    owner: User, store: Store, namespace: Namespace, lease: int, keys: Iterator[bytes]
) -> Iterator[bytes]:
    """Leave out the keys that the owner of a lease has certainly not attached.

    Revision ad3ab6f does not record the keys of administrators, so there are two other proofs: the history names an
    administrator as the author, or the owner's user has lacked the right to the key ever since it was written.
    """
    accounts, changed_revision = store.accounts, None
    all_roles = accounts.permissions(owner.number)
    for key in filterfalse(store.is_attached_by_administrator, keys):
        record = store.get(key)
        if record is None or record[4] != lease:
            continue  # a long transaction is attaching it
        if _is_by_other_administrator(store, record[2], owner):
            continue
        if all_roles is None or all_roles.allows_key(WRITE, namespace.name, namespace.strip(key)):
            yield key
            continue
        if changed_revision is None:
            changed_revision = _last_change_of_rights(accounts, owner, store.revision)
        if record[2] <= changed_revision:
            yield key


def _is_by_other_administrator(store: Store, revision: int, owner: User) -> bool:
    accounts, first_revision = store.accounts, store.authors.first_revision
    if first_revision is None or revision < first_revision:
        return False
    name = store.authors.of(revision)[2][0]
    author = accounts.user(name)
    if author is None:
        return name == accounts.name_of(CONTROL_USER)
    permissions = accounts.permissions(author.number)
    return author.number != owner.number and permissions is not None and permissions.is_admin


def _last_change_of_rights(accounts: Accounts, user: User, revision: int) -> int:
    """Return a revision after which the audit trail shows no change of a user or its roles; at most ``revision``."""
    relevant = {("set_user", user.name), *(("set_role", role) for role in user.roles)}
    if user.number == ANONYMOUS_USER:
        relevant.add(("close", ""))
    newest = map(accounts.changes.rows.__getitem__, reversed(accounts.change_numbers()))
    for change in chain(newest, reversed(accounts.displaced.changes)):
        if change.action not in TOKEN_ACTIONS:  # these may be older than other changes that were discarded
            revision = change.revision
            if (change.action, change.name) in relevant:
                break
    return revision
