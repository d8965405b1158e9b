"""Decodes responses with msgspec, which checks the declared fields and skips those that a later release adds.

A result that has the fields of its response is decoded directly. The others have a type here, and are made of it.

A frozen dataclass needs four times as long for its ``__init__`` as a plain object for its assignments. So a record or
an event is filled as an object with the same slots, and then gets its class.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, Final

from msgspec import Raw, Struct, defstruct, field
from msgspec.json import Decoder

from raftkv.client.model import (
    Counter,
    DeletedRange,
    ElectionInfo,
    Event,
    GrantedLease,
    HeldLock,
    Leader,
    LeaseInfo,
    LeasePage,
    LockInfo,
    Page,
    RevokedLease,
    Unlocked,
)
from raftkv.client.results import Cluster, Deleted, Record, Status, UnexpectedAnswer, Written
from raftkv.common.key_text import decode_key

_decoder: Final[Callable[[type], Decoder[Any]]] = cache(Decoder)
# msgspec imports a module when it first meets a dataclass, and a finalizer's call at exit cannot import anything.
for _kind in (Cluster, Counter, Deleted, DeletedRange, HeldLock, LockInfo, RevokedLease, Status, Unlocked, Written):
    _decoder(_kind)


def decode[T](kind: type[T], source: bytes | Raw) -> T:
    """Decode a successful response, or a part of it.

    :raises UnexpectedAnswer: it is malformed.
    """
    try:
        found: T = _decoder(kind).decode(source)
    except (ValueError, RecursionError) as error:
        raise malformed(error, source) from None
    return found


def decode_field[T](name: str, kind: type[T], source: bytes | Raw) -> T:
    """Decode one field of an object, as :func:`decode` does."""
    found: T = decode(_with_field(name, kind), source).found  # type: ignore[arg-type]  # a class is hashable
    return found


@cache
def _with_field(name: str, kind: type) -> type[Any]:
    return defstruct("Field", [("found", kind)], rename={"found": name})


def malformed(reason: Exception, source: bytes | Raw) -> UnexpectedAnswer:
    """Return the error for a successful response that cannot be decoded."""
    return UnexpectedAnswer(200, f"{reason}: {bytes(source)[:200]!r:.200}")


class _OpenRecord:
    __slots__ = Record.__slots__


class _OpenEvent:
    __slots__ = Event.__slots__


class _Wire(Struct, gc=False):
    """A part of a response, which is in no reference cycle."""


class _Key(_Wire, kw_only=True):
    key: str
    key_base64: bytes | None = None
    mod_revision: int


class WireRecord(_Key, kw_only=True):
    """A record. Its value is missing if only keys were requested."""

    value: str | None = None
    value_base64: bytes | None = None
    create_revision: int
    version: int
    lease: int | None = None

    def to_record(self, staleness: float | None = None, with_value: bool = True) -> Record:
        """:raises UnexpectedAnswer: the value is missing."""
        record: Any = _OpenRecord()
        record.key = self.key if self.key_base64 is None else decode_key(self.key_base64)
        if not with_value:
            record.value = b""
        elif self.value_base64 is not None:
            record.value = self.value_base64
        elif self.value is not None:
            record.value = self.value.encode()  # cannot fail: msgspec refuses lone surrogates
        else:
            raise UnexpectedAnswer(200, f"the record of {self.key!r:.80} has no value")
        record.create_revision = self.create_revision
        record.mod_revision = self.mod_revision
        record.version = self.version
        record.lease = self.lease or 0
        record.staleness = staleness
        record.__class__ = Record
        return record  # type: ignore[no-any-return]  # it has that class now

    def to_text(self) -> str:
        """:raises UnexpectedAnswer: the value is missing."""
        return self.value if self.value_base64 is None and self.value is not None else self.to_record().text


class WirePage(_Wire):
    """A page of a range."""

    kvs: list[WireRecord]
    count: int
    revision: int
    next: str | None = field(default=None, name="continue")
    folders: tuple[str, ...] = ()
    folders_base64: list[bytes] | None = None

    def to_page(self, *, with_values: bool) -> Page:
        """:raises UnexpectedAnswer: a value is missing."""
        records = tuple([each.to_record(None, with_values) for each in self.kvs])
        folders = self.folders if self.folders_base64 is None else tuple(map(decode_key, self.folders_base64))
        return Page(records=records, folders=folders, count=self.count, next=self.next, revision=self.revision)


class WireRecords(_Wire):
    """The records of several keys."""

    kvs: list[WireRecord | None]


class _Put(_Wire, tag="put"):
    kv: WireRecord
    prev_kv: WireRecord | None = None


class _Delete(_Wire, tag="delete"):
    kv: _Key
    prev_kv: WireRecord | None = None


class WirePoll(_Wire):
    """The result of a poll for events."""

    events: list[_Put | _Delete]
    revision: int


class WireTransaction(_Wire):
    """The result of a transaction."""

    succeeded: bool
    revision: int
    results: list[Raw]  # only the request says which type each has


class WireGranted(_Wire):
    """A lease that was granted or renewed."""

    lease: int
    ttl: float

    def to_result(self) -> GrantedLease:
        return GrantedLease(id=self.lease, ttl=self.ttl)


class WireLease(_Wire):
    """A lease."""

    lease: int
    ttl: float
    remaining: float
    count: int
    keys: tuple[str, ...] = ()
    keys_base64: list[bytes] | None = None

    def to_result(self) -> LeaseInfo:
        keys = self.keys if self.keys_base64 is None else tuple(map(decode_key, self.keys_base64))
        return LeaseInfo(id=self.lease, ttl=self.ttl, remaining=self.remaining, count=self.count, keys=keys)


class WireLeases(_Wire):
    """A page of leases."""

    leases: list[WireLease]
    count: int
    next: str | None = field(default=None, name="continue")

    def to_result(self) -> LeasePage:
        return LeasePage(leases=tuple(map(WireLease.to_result, self.leases)), count=self.count, next=self.next)


class WireLocks(_Wire):
    """A page of locks."""

    locks: tuple[LockInfo, ...]
    next: str | None = field(default=None, name="continue")


class _Leader(_Wire):
    token: int
    lease: int
    value: str | None = None  # missing if the election's key was deleted
    value_base64: bytes | None = None
    remaining: float | None = None
    label: str | None = None

    def to_result(self) -> Leader:
        value = (self.value or "").encode() if self.value_base64 is None else self.value_base64
        return Leader(value=value, token=self.token, lease=self.lease, remaining=self.remaining, label=self.label)


class WireElection(_Wire):
    """The state of an election."""

    name: str
    candidates: int
    leader: _Leader | None = None

    def to_result(self) -> ElectionInfo:
        leader = None if self.leader is None else self.leader.to_result()
        return ElectionInfo(name=self.name, leader=leader, candidates=self.candidates)


class WireAddress(_Wire):
    """The address of a member."""

    http_addr: str


EVENT: Final[Any] = _Put | _Delete
EVENTS: Final = list[_Put | _Delete]


def events_of(changes: list[_Put | _Delete], *, is_whole: bool) -> list[Event]:
    """Return the events of one message of a stream.

    :param is_whole: whether the last one ends its revision.
    """
    events: list[Event] = []
    following = None if is_whole or not changes else changes[-1].kv.mod_revision
    for change in reversed(changes):
        changed, previous = change.kv, change.prev_kv
        event: Any = _OpenEvent()
        if isinstance(changed, WireRecord):
            event.type, event.record = "put", changed.to_record()
        else:
            event.type, event.record = "delete", None
        event.key = changed.key if changed.key_base64 is None else decode_key(changed.key_base64)
        event.previous = None if previous is None else previous.to_record()
        event.is_last = changed.mod_revision != following
        event.revision = following = changed.mod_revision
        event.__class__ = Event
        events.append(event)
    return events[::-1]
