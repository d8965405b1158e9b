"""Results of the basic calls, the errors that the client itself raises, and checks of keys and values.

The other errors are in :mod:`raftkv.errors`.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from raftkv.common.key_text import MARK_IS_RESERVED, NAMESPACE_MARK, encode_key
from raftkv.errors import BadRequest, LockHeld, LockNotHeld, Outcome, OutcomeUnknown, RaftKVError

Consistency = Literal["linearizable", "lease", "stale"]
MAX_STALE_SECONDS = 31_536_000  #: the longest ``max_stale`` that a node takes: a year
CONSISTENCIES: tuple[Consistency, ...] = ("linearizable", "lease", "stale")


class ClientClosed(RaftKVError):
    """The client (or the watch) was closed before this call was sent. It was not applied."""

    code = "closed"

    def __str__(self) -> str:
        return "this client is closed"


class NotReached(RaftKVError):
    """No connection to a server could be opened, so nothing was sent. It is the cause of a time-out."""

    code = "unreachable"


class CertificateRefused(NotReached):
    """The client does not accept the certificate of any node, or no node accepts the client's."""

    code = "certificate_refused"


class DifferentClusters(RaftKVError):
    """The client's addresses lead to several clusters, each with a leader. The message names an address of each."""

    code = "different_clusters"


class SemaphoreFull(LockHeld):
    """No slot of a semaphore became free within the time that the caller would wait. Its ``token`` is 0."""

    def __str__(self) -> str:
        return f"all slots of the semaphore {self.name.decode()!r} are held"


class FenceLost(LockNotHeld):
    """The client has not sent a write, since the lock of its block or job is lost. Its ``token`` is 0."""

    def __str__(self) -> str:
        return f"the lock {self.name.decode()!r} is not held any more{self._advice}"


class StaleCache(RaftKVError):
    """A cache or settings cannot be read at the moment, and recover by themselves. The text has the cause.

    There is no copy yet, the copy is older than ``max_stale``, the cluster has refused the client for a minute, or a
    setting has no valid value.

    :ivar age: seconds since the last message from the cluster; infinite if the cache has started without a leader.
    :ivar max_stale: the limit; infinite if there is none.
    """

    code = "stale_cache"
    __slots__ = ("_cache",)  # the program that has raised it, if known; a slot is not pickled
    _cache: object

    def __init__(self, age: float, max_stale: float, reason: str = "") -> None:
        super().__init__(age, max_stale, reason)
        self.age = age
        self.max_stale = max_stale
        self._reason = reason

    def __str__(self) -> str:
        if self._reason:
            return self._reason
        if self.age == math.inf:
            return f"the cache has not reached a leader since its start; max_stale is {self.max_stale:g} s"
        return f"the cache has not heard from the cluster for {self.age:.1f} s; max_stale is {self.max_stale:g} s"


class ValueNotText(RaftKVError, ValueError):
    """The value is not UTF-8 text. ``get_bytes`` and ``get_record`` return its bytes.

    :ivar key: the key.
    """

    code = "value_not_text"

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self.key = key

    def __str__(self) -> str:
        return f"the value of {self.key!r} is not UTF-8 text; read it with get_bytes or get_record"


class UnexpectedAnswer(RaftKVError):
    """The response is not one of raftkv's API: an internal error, or another server at this address.

    :ivar status: the HTTP status; 0 if it is not an HTTP response.
    :ivar reason: why it is not valid.
    :param outcome: ``unknown`` makes it an :class:`UnexpectedWriteAnswer`.
    """

    code = "internal"

    def __new__(cls, status: int, reason: str, outcome: Outcome = "not_applied") -> UnexpectedAnswer:
        return super().__new__(UnexpectedWriteAnswer if outcome == "unknown" else UnexpectedAnswer)

    def __init__(self, status: int, reason: str, outcome: Outcome = "not_applied") -> None:
        super().__init__(status, reason, outcome)
        self.status = status
        self.reason = reason
        self.outcome = outcome

    def __str__(self) -> str:
        return f"unexpected response with status {self.status}: {self.reason}" if self.status else self.reason

    def with_outcome(self, outcome: Outcome) -> UnexpectedAnswer:
        """Return the same error for a request with this outcome."""
        return UnexpectedAnswer(self.status, self.reason, outcome)


class UnexpectedWriteAnswer(UnexpectedAnswer, OutcomeUnknown):
    """The response to a write is not one of raftkv's API, and the write may have taken effect, or still may."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """A key with its value and revisions.

    :ivar key: bytes that are not UTF-8 are surrogates in it, as in the name of a file; see :attr:`key_bytes`.
    :ivar create_revision: the revision at which the key was created.
    :ivar mod_revision: the revision of the last write, which a conditional write compares.
    :ivar version: 1 when the key is created, incremented by each write.
    :ivar lease: the ID of the key's lease; 0 if it has none.
    :ivar staleness: after a stale read: the maximum age of the state that was read, in seconds. ``None`` if the node
        did not know it, and after other reads.
    """

    key: str
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0
    staleness: float | None = field(default=None, compare=False)

    @property
    def key_bytes(self) -> bytes:
        """The key as it is stored."""
        return encode_key(self.key)

    @property
    def text(self) -> str:
        """The value as text.

        :raises ValueNotText: it is not UTF-8.
        """
        return text_of(self.key, self.value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Written:
    """The result of a set.

    :ivar revision: the revision of the write, which is the key's ``mod_revision`` now.
    :ivar lease: the lease that was granted for this key, if the call had a ``ttl``; otherwise ``None``.
    """

    revision: int
    lease: int | None = None

    def __repr__(self) -> str:
        lease = "" if self.lease is None else f", lease={self.lease}"
        return f"{type(self).__name__}(revision={self.revision}{lease})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Deleted:
    """The result of a delete. It is false if nothing was deleted.

    :ivar deleted: whether the key existed.
    :ivar revision: the revision of the delete; if the key did not exist, the store's current revision.
    """

    deleted: bool
    revision: int

    def __bool__(self) -> bool:
        return self.deleted


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """The status of a node.

    :ivar leader: the ID of the leader, as far as the node knows.
    :ivar digest: of the state at ``applied_index``; all nodes have the same digest at the same index.
    :ivar uptime: seconds since the start.
    :ivar raw: the whole response, including fields that only newer servers have.
    """

    node_id: str
    cluster_id: str
    role: str
    term: int
    leader: str | None = None
    commit_index: int
    applied_index: int
    first_index: int
    last_index: int
    snapshot_index: int
    revision: int
    compact_revision: int
    keys: int
    digest: str
    uptime: float
    version: str
    alarms: tuple[Any, ...] = ()
    raw: Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A member of the cluster.

    :ivar role: ``"voter"`` or ``"learner"``.
    :ivar match_index: the last index up to which its log matches the leader's; ``None`` if there is no leader.
    :ivar healthy: whether the leader reaches it; ``None`` if there is no leader.
    :ivar last_contact: seconds since the leader last heard from it; ``None`` if there is no leader.
    :ivar promoting: whether it is a learner that becomes a voter once it has caught up.
    :ivar leader_priority: its ``raft.leaderPriority``; ``None`` if the leader does not know it.
    :ivar round_trip: seconds from a heartbeat of the leader to its response; ``None`` for the leader, or if unknown.
    :ivar former: whether it is a learner whose machine has been replaced.
    :ivar standby: whether a whole set of new machines has replaced it; it gets a vote only in place of another node.
    """

    id: str
    raft_addr: str
    rpc_addr: str
    http_addr: str
    role: str
    leader: bool
    match_index: int | None = None
    healthy: bool | None = None
    last_contact: float | None = None
    promoting: bool = False
    leader_priority: int | None = None
    round_trip: float | None = None
    former: bool = False
    standby: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """The members of the cluster.

    :ivar leader: the ID of the leader; ``None`` if there is none.
    :ivar raw: the whole response, including fields that only newer servers have.
    """

    cluster_id: str
    leader: str | None = None
    term: int
    members: tuple[Member, ...]
    raw: Mapping[str, Any]


def text_of(key: str, value: bytes) -> str:
    """Decode a value.

    :raises ValueNotText: it is not UTF-8.
    """
    try:
        return value.decode("utf-8")
    except UnicodeDecodeError:
        raise ValueNotText(key) from None


def key_bytes(key: str | bytes, label: str = "key") -> bytes:
    """Check a key and return its bytes.

    An empty key is refused here, because the path ``/v1/kv/`` would address the whole range.

    :param label: the name of the argument, for messages.
    :raises BadRequest: it is empty, or begins with 0xFF.
    :raises TypeError: it is neither ``str`` nor ``bytes``.
    """
    if type(key) is bytes and key and key.isascii():
        return key  # a fast path for most keys
    encoded = edge_bytes(key, label)
    if not encoded:
        raise BadRequest(f"{label}: must not be empty")
    return encoded


def edge_bytes(edge: str | bytes, label: str) -> bytes:
    """Check a prefix or a bound, which is like a key but may be empty, and return its bytes."""
    if isinstance(edge, str):
        try:
            return edge.encode()  # never begins with 0xFF
        except UnicodeEncodeError:
            try:
                edge = encode_key(edge)
            except UnicodeEncodeError:
                raise BadRequest(f"{label}: contains a lone surrogate, which cannot be encoded as UTF-8") from None
    if not isinstance(edge, bytes):
        raise TypeError(f"{label} must be str or bytes, not {type(edge).__name__}")
    if edge >= NAMESPACE_MARK:
        raise BadRequest(f"{label}: {MARK_IS_RESERVED}")
    return edge


def name_bytes(name: str | bytes, label: str = "name") -> bytes:
    """Check the name of a lock or an election, which is a key in UTF-8, and return its bytes."""
    return key_bytes(text_bytes(name, label), label)


def text_bytes(text: str | bytes, label: str) -> bytes:
    """Check a text that may be empty, and return its bytes.

    :raises BadRequest: it is not UTF-8.
    :raises TypeError: it is neither ``str`` nor ``bytes``.
    """
    if isinstance(text, str):
        try:
            return text.encode("utf-8")
        except UnicodeEncodeError:
            raise BadRequest(f"{label}: contains a lone surrogate, which cannot be encoded as UTF-8") from None
    if not isinstance(text, bytes):
        raise TypeError(f"{label} must be str or bytes, not {type(text).__name__}")
    if not text.isascii():
        try:
            text.decode("utf-8")
        except UnicodeDecodeError:
            raise BadRequest(f"{label}: expected UTF-8 text") from None
    return text


def value_bytes(value: str | bytes) -> bytes:
    """Return the bytes of a value.

    :raises BadRequest: it is a ``str`` that cannot be encoded as UTF-8.
    :raises TypeError: it is neither ``str`` nor ``bytes``.
    """
    if type(value) is bytes:
        return value
    if isinstance(value, str):
        try:
            return value.encode("utf-8")
        except UnicodeEncodeError:
            raise BadRequest("value: contains a lone surrogate, which cannot be encoded as UTF-8") from None
    if isinstance(value, bytes):
        return value
    raise TypeError(f"value must be str or bytes, not {type(value).__name__}")


def check_consistency(consistency: str, max_stale: float | None = None) -> None:
    """Check the consistency of a read.

    :raises BadRequest: it is not one of :data:`CONSISTENCIES`, or ``max_stale`` is invalid or used with another
        consistency than ``"stale"``.
    """
    if consistency not in CONSISTENCIES:
        raise BadRequest(f"consistency: found {consistency!r}, expected one of {', '.join(CONSISTENCIES)}")
    if max_stale is None:
        return
    if consistency != "stale":
        raise BadRequest(f"max_stale: only for consistency='stale', found {consistency!r}")
    is_number = isinstance(max_stale, int | float) and not isinstance(max_stale, bool)
    if not is_number or not 0 <= max_stale <= MAX_STALE_SECONDS:
        raise BadRequest(f"max_stale: found {max_stale!r}, expected a number of seconds from 0 to {MAX_STALE_SECONDS}")
