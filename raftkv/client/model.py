"""Results of the other calls: pages, counters, transactions, events, leases, locks and elections.

All flavours of the client return these classes, and those of :mod:`raftkv.client.results`.
"""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, Literal, Protocol

from raftkv.client.results import Deleted, Record, Written

EventType = Literal["put", "delete"]


class AnyRevision(Enum):
    """The type of ``raftkv.client.ANY_REVISION``, the default of ``if_mod_revision``, which sets no condition."""

    ANY_REVISION = auto()

    def __repr__(self) -> str:
        return self.name


ANY_REVISION: Final = AnyRevision.ANY_REVISION


class Deletion(Enum):
    """The type of ``raftkv.client.DELETE``, which the function of ``update_many`` returns for a key to delete it."""

    DELETE = auto()


DELETE: Final = Deletion.DELETE


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """One page of a range, at one revision. It is false if the whole range has no keys.

    :ivar records: in key order; with empty values if only keys were requested.
    :ivar folders: with a delimiter: the common prefixes of the keys that contain it, such as ``"users/"``.
    :ivar count: the number of keys in the whole range.
    :ivar next: the token of the next page; ``None`` on the last one.
    :ivar revision: the revision of this page and of those that follow it.
    """

    records: tuple[Record, ...]
    count: int
    revision: int
    folders: tuple[str, ...] = ()
    next: str | None = None

    @property
    def keys(self) -> tuple[str, ...]:
        """The keys of the page."""
        return tuple(record.key for record in self.records)

    def __bool__(self) -> bool:
        return self.count > 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DeletedRange:
    """The result of deleting a range. It is false if there were no keys.

    :ivar deleted: the number of deleted keys.
    :ivar revision: the revision of the delete; if there were no keys, the store's current revision.
    """

    deleted: int
    revision: int

    def __bool__(self) -> bool:
        return self.deleted > 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Counter:
    """The result of an increment. It is false if the new number is 0.

    :ivar value: the new number.
    :ivar revision: the revision of the increment.
    """

    value: int
    revision: int

    def __bool__(self) -> bool:
        return self.value != 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TransactionResult:
    """The result of a transaction. It is false if a condition did not hold.

    :ivar succeeded: whether all conditions held, so that ``success`` ran and not ``failure``.
    :ivar revision: the revision of its writes; if there were none, the store's current revision.
    :ivar results: the result of each operation that ran, in order; see :data:`OperationResult`.
    """

    succeeded: bool
    revision: int
    results: tuple[OperationResult, ...]

    def __bool__(self) -> bool:
        return self.succeeded


#: The result of a Put, Get (None if the key does not exist), Delete, Increment, DeleteRange, Range or Transaction.
type OperationResult = Written | Record | Deleted | Counter | DeletedRange | Page | TransactionResult | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """One change of one key.

    :ivar type: ``"put"`` or ``"delete"``.
    :ivar revision: the revision of the change; all events of a transaction have the same.
    :ivar record: the new record; ``None`` for a delete.
    :ivar previous: the previous record; ``None`` if there was none, or it was not requested.
    :ivar is_last: whether it is the last event of its revision.
    """

    type: EventType
    key: str
    revision: int
    record: Record | None
    previous: Record | None
    is_last: bool = True

    @property
    def is_put(self) -> bool:
        """Whether the key was set."""
        return self.type == "put"

    @property
    def is_delete(self) -> bool:
        """Whether the key was deleted, or its lease ended."""
        return self.type == "delete"


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseInfo:
    """A lease.

    :ivar id: its ID.
    :ivar ttl: its time to live after each keepalive, in seconds.
    :ivar remaining: its remaining time, in seconds.
    :ivar count: the number of its keys.
    :ivar keys: its first keys in order, if they were requested.
    """

    id: int
    ttl: float
    remaining: float
    count: int
    keys: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class GrantedLease:
    """A lease that was granted or renewed.

    :ivar id: its ID.
    :ivar ttl: its time to live from now on, in seconds.
    """

    id: int
    ttl: float


@dataclass(frozen=True, slots=True, kw_only=True)
class RevokedLease:
    """The result of revoking a lease.

    :ivar deleted: the number of keys that were deleted with it.
    :ivar revision: the revision at which they were deleted.
    """

    deleted: int
    revision: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LeasePage:
    """One page of leases, ordered by ID.

    :ivar count: the number of all leases.
    :ivar next: the token of the next page; ``None`` on the last one.
    """

    leases: tuple[LeaseInfo, ...]
    count: int
    next: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Fence:
    """A lock and its token. A write with a fence is refused if the lock has another holder.

    :ivar name: the name of the lock; for an election, ``elections/NAME``.
    :ivar token: the revision at which the lock was acquired.
    """

    name: str
    token: int

    @property
    def fence(self) -> Fence:
        """Itself, so that calls accept it like a lock."""
        return self


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldLock:
    """A lock that was acquired.

    :ivar lease: the ID of the lease that holds it.
    """

    name: str
    token: int
    lease: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LockInfo:
    """The state of a lock. It is false if the lock is free.

    :ivar token: the holder's token; ``None`` if the lock is free, like ``lease`` and ``remaining`` (seconds).
    :ivar waiting: the number of clients that wait for it.
    :ivar label: names the holder; ``None`` if it has none.
    :ivar waiters: the labels of the first ten waiting clients, the next holder first; ``None`` for one without a label.
    """

    name: str
    token: int | None = None
    lease: int | None = None
    remaining: float | None = None
    waiting: int
    label: str | None = field(default=None, compare=False)
    waiters: tuple[str | None, ...] = field(default=(), compare=False)

    @property
    def is_held(self) -> bool:
        """Whether it has a holder."""
        return self.token is not None

    def __bool__(self) -> bool:
        return self.is_held


@dataclass(frozen=True, slots=True, kw_only=True)
class SemaphoreInfo:
    """The state of a semaphore. It is false if there is no holder.

    :ivar limit: the maximum number of holders; ``None`` if it has no holder.
    :ivar holders: the lock of each holder, oldest first. Releasing one frees its slot.
    :ivar waiting: the number of clients that wait for a slot.
    :ivar waiters: the labels of the first ten of them, as in :class:`LockInfo`.
    """

    name: str
    limit: int | None
    holders: tuple[LockInfo, ...]
    waiting: int
    waiters: tuple[str | None, ...] = field(default=(), compare=False)

    def __bool__(self) -> bool:
        return bool(self.holders)


@dataclass(frozen=True, slots=True, kw_only=True)
class Unlocked:
    """The result of releasing a lock. It is false if the lock was free.

    :ivar released: whether it was held.
    """

    released: bool
    revision: int

    def __bool__(self) -> bool:
        return self.released


@dataclass(frozen=True, slots=True, kw_only=True)
class Leader:
    """The leader of an election.

    :ivar value: the value that it published.
    :ivar token: the revision at which it was elected; larger than the token of every previous leader.
    :ivar lease: the ID of the lease that holds the leadership.
    :ivar remaining: the remaining time of the lease, in seconds; ``None`` if it was not requested.
    :ivar label: names the leader; ``None`` if it has none, and in the results of ``observe``.
    """

    value: bytes
    token: int
    lease: int
    remaining: float | None = field(default=None, compare=False)
    label: str | None = field(default=None, compare=False)

    @property
    def text(self) -> str:
        """The value as text, with replacement characters for invalid UTF-8."""
        return self.value.decode("utf-8", "replace")


@dataclass(frozen=True, slots=True, kw_only=True)
class ElectionInfo:
    """The state of an election. It is false if there is no leader.

    :ivar leader: ``None`` if there is no leader.
    :ivar candidates: the number of clients that wait to be elected.
    """

    name: str
    leader: Leader | None
    candidates: int

    def __bool__(self) -> bool:
        return self.leader is not None


class HasLease(Protocol):
    """An object that identifies a lease."""

    @property
    def id(self) -> int:
        """The ID of the lease."""
        ...


class HasFence(Protocol):
    """An object that identifies a lock and its holder."""

    @property
    def fence(self) -> Fence:
        """The lock's name and token."""
        ...


type LeaseLike = int | HasLease  #: the ID of a lease, or an object that has one
#: A held lock, the leadership of an election, or a :class:`Fence`; ``False`` for no fence, even within a block.
type FenceLike = HasFence | Literal[False]
