"""The base class of all operations, and shared functions for paths, queries, JSON and fences."""

import base64
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final
from urllib.parse import quote, urlencode

from raftkv.client.operations.answers import Answer, error_of
from raftkv.client.results import UnexpectedAnswer
from raftkv.client.validation import CheckedFence, Edges, Reading
from raftkv.errors import LockHeld, LockNotHeld, RaftKVError

ELECTIONS: Final = "elections/"  #: the prefix of the locks and keys of all elections
RAW: Final = "application/octet-stream"
JSON_HEADERS: Final[Mapping[str, str]] = {"Content-Type": "application/json"}
Query = list[tuple[str, str | bytes]]  #: the query parameters of a request, in order
# Including dots: "." and ".." are valid names, but a proxy could resolve them as relative paths.
_ESCAPES: Final = tuple(quote(bytes([byte]), safe="").replace(".", "%2E") for byte in range(256))


@dataclass(slots=True, kw_only=True)  # not frozen, which would take three times as long
class Operation[T]:
    """A request, and how to read its response.

    :ivar target: path and query, percent-encoded.
    :ivar short_target: replaces ``target`` after a large or late response, or a proxy's error; empty if nothing may.
    :ivar read: returns the result of a successful response.
    :ivar is_write: whether it can change the store.
    :ivar sessioned: whether it is sent with a sequence number, with which the server applies it only once.
    :ivar idempotent: whether it is a write that can be applied twice without harm, and needs no sequence number.
    :ivar prefer_leader: whether to send it to the leader, to save a hop.
    :ivar key: the key, for errors; empty if there is none. Likewise ``lock`` and ``lease``.
    :ivar fence: the one in ``headers``.
    :ivar queues: whether it waits for admission if there are many calls. Keepalives do not.
    :ivar wait_seconds: how long the server may wait before it responds. Such a write uses a separate session, so that
        it does not block the window of sequence numbers for others.
    :ivar is_login: whether it is sent without a token.
    :ivar is_shareable: whether it can share a request with others: a write of one key, or its read without options.
    :ivar none_if_missing: whether the result is ``None`` if the key does not exist.
    """

    method: str
    target: str
    short_target: str = ""
    read: Callable[[Answer], T]
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | None = field(default=None, repr=False)
    is_write: bool = False
    sessioned: bool = False
    idempotent: bool = False
    prefer_leader: bool = False
    key: bytes = b""
    lock: bytes = b""
    fence: CheckedFence = None
    lease: int = 0
    queues: bool = True
    wait_seconds: float = 0.0
    is_login: bool = False
    is_shareable: bool = False
    none_if_missing: bool = False

    @property
    def description(self) -> str:
        """The request line, for messages."""
        return f"{self.method} {self.target}"

    @property
    def is_repeatable(self) -> bool:
        """Whether it can be sent again without harm after a server may have received it (B63)."""
        return self.sessioned or self.idempotent or not self.is_write

    def interpret(self, answer: Answer) -> T:
        """Return the result of a response.

        :raises raftkv.errors.RaftKVError: the server's error, or that the response is malformed.
        """
        if answer.status != 200:
            raise self._error_of(answer)
        try:
            return self.read(answer)
        except UnexpectedAnswer as unexpected:
            # The server may have applied it, but the response is malformed.
            raise unexpected.with_outcome("unknown" if self.is_write else "not_applied") from None

    def send(self, runner: Any, timeout: float | None) -> Awaitable[T]:
        """Carry it out; see :class:`raftkv.client.api.key_calls.Request`."""
        sending: Awaitable[T] = runner.call(self, timeout_seconds=timeout)
        return sending

    def with_fence(self, fence: CheckedFence) -> Operation[T]:
        """Return the same write with another fence, or none."""
        others = {name: value for name, value in self.headers.items() if name != "X-Lock"}
        return replace(self, headers=others | fence_headers(fence), fence=fence)

    def _error_of(self, answer: Answer) -> RaftKVError:
        lock = self.lock if self.fence is None else self.fence[0]
        error = error_of(answer, is_write=self.is_write, key=self.key, lock=lock, lease=self.lease)
        if isinstance(error, LockHeld | LockNotHeld) and self.target.startswith("/v1/elections/"):
            error.lock_prefix = ELECTIONS
        return error


# -- requests ----------------------------------------------------------------------------------------------------------


def path_segment(text: bytes) -> str:
    """Encode a name for a path."""
    return text.decode("latin-1").translate(_ESCAPES)


def query_string(query: Query) -> str:
    """Return the query string to append to a path; empty without parameters."""
    return "?" + urlencode(query, quote_via=quote, safe="", errors="surrogateescape") if query else ""


def read_query(reading: Reading) -> Query:
    """Return the query parameters that all reads share."""
    query: Query = [] if reading.consistency == "linearizable" else [("consistency", reading.consistency)]
    if reading.max_stale is not None:
        # Rounded down, because it is an upper limit.
        query.append(("max_stale", f"{math.floor(reading.max_stale * 1000) / 1000:.3f}"))
    if reading.revision is not None:
        query.append(("revision", str(reading.revision)))
    return query


def value_fields(value: bytes, name: str = "value") -> dict[str, str]:
    """Return the JSON field for a value, or for a key in a request: text, or base64 if it is not UTF-8."""
    try:
        return {name: value.decode("utf-8")}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(value).decode("ascii")}


def edge_fields(edges: Edges) -> dict[str, str]:
    """Return the fields of a range, given its edges."""
    return {field: text for name, edge in edges.items() for field, text in value_fields(edge, name).items()}


def fence_headers(fence: CheckedFence) -> dict[str, str]:
    """Return the header that makes a write conditional on a lock."""
    return {} if fence is None else {"X-Lock": f"{quote(fence[0], safe='')}={fence[1]}"}


def seconds_text(seconds: float) -> str:
    """Return a number of seconds as text, for a query."""
    return f"{seconds:.3f}".rstrip("0").rstrip(".")


# -- answers -----------------------------------------------------------------------------------------------------------


def read_staleness(answer: Answer) -> float | None:
    """Return the maximum age of the state that was read; ``None`` if the response does not have it."""
    try:
        return float(answer.headers.get("x-raft-staleness", ""))
    except ValueError:
        return None
