"""The state of the store as one client may read it. Reads are authorized here, with the bounds that are really read."""

from itertools import islice
from typing import Any, Final

from raftkv.access.caller_rights import CallerRights, command_fields
from raftkv.config import Limits
from raftkv.interfaces import Command, Record, Result
from raftkv.kvstore.callers import ANONYMOUS_USER
from raftkv.kvstore.command_checks import CommandLimits
from raftkv.kvstore.commands import LEASE_NOT_FOUND, missing_right, scans_of
from raftkv.kvstore.lease_rights import keys_without, lease_refusal, readable_keys, refusal_to_use
from raftkv.kvstore.namespaces import Namespace, client_result, stored_command
from raftkv.kvstore.page_cache import EncodedPage, Encoding
from raftkv.kvstore.read_results import LeaseView, LockView, RangePage
from raftkv.kvstore.rights import LOCK, READ, WRITE, Permissions
from raftkv.kvstore.store import Store
from raftkv.kvstore.work_steps import Steps

#: Members of the store that reveal nothing about keys. Any other member needs a method below.
_UNCHECKED: Final = frozenset(
    (
        "revision",
        "compact_revision",
        "applied_index",
        "cluster_time_ms",
        "feature_level",
        "alarms",
        "delays_locks",
        "history_bytes",
        "load_history_for",
        "age_ms",
        "session_position",
        "will_continue",
    )
)
_CHECKED_FOR_COUNT: Final = 1_000  # leases, in about 10 ms


class PermittedState:
    """Has the reading methods of :class:`~raftkv.kvstore.store.Store`, for the keys of one namespace.

    Each raises :exc:`~raftkv.errors.Forbidden` or :exc:`~raftkv.errors.Unauthenticated` if a right is missing.
    """

    __slots__ = ("_holders", "_rights", "_store")

    def __init__(self, store: Store, rights: CallerRights) -> None:
        self._store = store
        self._rights = rights
        self._holders: set[int] = set()  # leases of the returned locks, whose remaining time is that of the lock

    def __getattr__(self, name: str) -> Any:
        if name not in _UNCHECKED:
            raise AttributeError(f"no right is defined for Store.{name}")
        return getattr(self._store, name)

    # -- keys --------------------------------------------------------------------------------------------------------

    def get(self, key: bytes, revision: int = 0) -> Record | None:
        return self._store.get(self._rights.require_range(READ, key, key + b"\0").key(key), revision)

    def page(self, start: bytes, end: bytes, limit: int, *, prefix: bytes = b"", **options: Any) -> RangePage:
        namespace = self._rights.require_range(READ, start, end)
        page = self._store.page(*namespace.range(start, end), limit, prefix=namespace.prefix + prefix, **options)
        if not namespace.prefix:
            return page
        strip = namespace.strip
        items = [(strip(key), record) for key, record in page.items]
        return RangePage(items, [*map(strip, page.folders)], None if page.next is None else strip(page.next))

    def encoded_page(self, start: bytes, end: bytes, limit: int, encoding: Encoding, **options: Any) -> EncodedPage:
        namespace = self._rights.require_range(READ, start, end)
        encoding = encoding._replace(prefix_bytes=len(namespace.prefix))
        return self._store.encoded_page(*namespace.range(start, end), limit, encoding, **options)

    def count(self, start: bytes, end: bytes | None, revision: int = 0) -> int:
        return self._store.count(*self._stored_range(start, end or b""), revision)

    def count_in_steps(self, start: bytes, end: bytes | None, revision: int) -> Steps[int]:
        return self._store.count_in_steps(*self._stored_range(start, end or b""), revision)

    def _stored_range(self, start: bytes, end: bytes) -> tuple[bytes, bytes]:
        return self._rights.require_range(READ, start, end).range(start, end)

    def check_scans(self, command: Command, limits: CommandLimits | Limits) -> None:
        """Check only an allowed command, since the error reveals a number of keys. The leader refuses the others."""
        rights = self._rights
        if scans_of(command) and rights.command_refusal(command) is None:
            self._store.check_scans(stored_command(rights.existing_namespace(), rights.caller.user, command), limits)

    def read_transaction(self, command: Command) -> Steps[Result]:
        rights = self._rights
        rights.enforce(rights.command_refusal(command), READ, command_fields(rights.caller, command))
        namespace = rights.existing_namespace()
        result = yield from self._store.read_transaction(stored_command(namespace, rights.caller.user, command))
        return client_result(namespace, command, result)

    # -- leases ------------------------------------------------------------------------------------------------------

    def lease(self, lease: int) -> LeaseView | None:
        is_shown = lease in self._holders or self._as_reader_of(lease) or self._has_lease(lease)
        return self._store.lease(lease) if is_shown else None

    def lease_keys(self, lease: int, after: bytes = b"", *, limit: int) -> list[bytes]:
        """Leave out the keys without any right, which another user has attached."""
        if reader := self._as_reader_of(lease):
            return [*islice(readable_keys(self._store, *reader, lease, after + b"\0"), limit)]
        if not self._has_lease(lease):
            return []
        allows, namespace = self._require_leases().allows_key, self._rights.existing_namespace()
        keys = map(namespace.strip, self._store.lease_keys_from(lease, namespace.prefix + after + b"\0"))
        shown = (key for key in keys if allows(WRITE, namespace.name, key) or allows(READ, namespace.name, key))
        return [*islice(shown, limit)]

    def require_all_keys(self, lease: int) -> None:
        """Refuse a client that sees a lease only as a reader, and may not read all its keys."""
        if (reader := self._as_reader_of(lease)) and any(keys_without(READ, self._store, *reader, lease)):
            self._has_lease(lease)

    def may_revoke(self, lease: int) -> bool:
        """Return whether the client may revoke a lease that it sees."""
        return refusal_to_use(self._store, self._rights.caller, (lease,), revokes=True) is None

    def leases(self, after: int = 0, *, limit: int) -> list[LeaseView]:
        """Return the client's own leases; for an administrator, all leases of the namespace.

        One that the client may not see looks expired. So a listing omits it, and a page still takes limited work.
        """
        found = filter(None, map(self._store.lease, self._store.owned_leases(*self._owners(), after, limit)))
        return [LeaseView(each.lease, 0, 0, 0) if self._is_hidden(each.lease) else each for each in found]

    @property
    def lease_count(self) -> int:
        """Of a user with very many leases, it may include some that the client may not see."""
        namespace, users = self._owners()
        checked = [] if users is None else self._store.owned_leases(namespace, users, limit=_CHECKED_FOR_COUNT)
        return self._store.owned_lease_count(namespace, users) - sum(map(self._is_hidden, checked))

    def _is_hidden(self, lease: int) -> bool:
        return lease_refusal(self._store, self._rights.caller, lease) is not None

    def _owners(self) -> tuple[int, tuple[int, ...] | None]:
        permissions, user = self._require_leases(), self._rights.caller.user
        users = None if permissions.is_admin else (user, ANONYMOUS_USER) if permissions.has_every_key else (user,)
        return self._rights.existing_namespace().number, users

    def _as_reader(self) -> tuple[Permissions, Namespace] | None:
        """Return the client's rights and namespace, if it may read any key there."""
        permissions, namespace = self._rights.permissions(), self._rights.namespace
        if permissions is None or namespace is None or not permissions.has_any(READ, namespace.name):
            return None
        return permissions, namespace

    def _as_reader_of(self, lease: int) -> tuple[Permissions, Namespace] | None:
        """Return the same, if the client may not use a lease but may read one of its keys."""
        reader = self._as_reader()
        if reader is None or not self._is_hidden(lease) or not any(readable_keys(self._store, *reader, lease)):
            return None
        self._rights.enforce(None, READ, {"lease": lease})
        return reader

    def _has_lease(self, lease: int) -> bool:
        """Return whether a lease may exist in the namespace; raise the refusal if the client may not use it."""
        owner = self._store.lease_owner(lease)
        if self._as_reader() and (owner is None or owner[1] != self._rights.existing_namespace().number):
            return False  # a reader must be able to learn that a lease has ended
        self._require_leases()
        result = lease_refusal(self._store, self._rights.caller, lease)
        if result is not None and result[0] == LEASE_NOT_FOUND:
            return False
        refusal = None if result is None else self._rights.error_of(result)
        self._rights.enforce(refusal, READ, {"lease": lease})
        return True

    def _require_leases(self) -> Permissions:
        """Refuse a client that can have no lease in the namespace."""
        rights = self._rights
        permissions = rights.permissions()
        if permissions is not None and any(permissions.has_any(each, rights.namespace_name) for each in (WRITE, LOCK)):
            return permissions
        refusal = rights.refusal("login") or rights.for_client(missing_right(WRITE, rights.namespace_name, None))
        raise rights.refused(refusal, READ)

    # -- locks -------------------------------------------------------------------------------------------------------

    def lock(self, name: bytes) -> LockView | None:
        namespace = self._rights.require_range(LOCK, name, name + b"\0")
        found = self._store.lock(namespace.key(name))
        return found and self._shown(namespace, found)

    def locks(self, after: bytes = b"", *, limit: int, start: bytes = b"", end: bytes = b"") -> list[LockView]:
        namespace = self._rights.require_range(LOCK, start, end)
        start, end = namespace.range(start, end)
        found = self._store.locks(namespace.prefix + after, limit=limit, start=start, end=end)
        return [self._shown(namespace, each) for each in found]

    def waiter_labels(self, name: bytes, *, limit: int) -> list[bytes]:
        return self._store.waiter_labels(self._rights.require_range(LOCK, name, name + b"\0").key(name), limit=limit)

    def _shown(self, namespace: Namespace, lock: LockView) -> LockView:
        self._holders.add(lock.lease)
        return lock._replace(name=namespace.strip(lock.name))
