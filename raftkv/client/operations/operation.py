"""The base class of all operations, and shared functions for paths, queries, JSON, fences and records."""

from __future__ import annotations

import base64
import json
import math
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain, repeat
from typing import Any, Final
from urllib.parse import quote, urlencode

from raftkv.client.answers import Answer, Fields, error_of
from raftkv.client.results import Record, UnexpectedAnswer
from raftkv.client.validation import CheckedFence, Edges, Reading
from raftkv.common.key_text import decode_key
from raftkv.errors import LockHeld, LockNotHeld, RaftKVError

ELECTIONS: Final = "elections/"  #: the prefix of the locks and keys of all elections
RAW: Final = "application/octet-stream"
JSON_HEADERS: Final[Mapping[str, str]] = {"Content-Type": "application/json"}
Query = list[tuple[str, str | bytes]]  #: the query parameters of a request, in order
_FEW_RECORDS: Final = 8  # are read sooner one by one than by columns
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
        """Carry it out; see :class:`raftkv.client.key_calls.Request`."""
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


def json_body(document: Mapping[str, Any]) -> bytes:
    """Encode a JSON body."""
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode("utf-8")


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


def read_record(body: Fields, *, staleness: float | None = None, with_value: bool = True) -> Record:
    """Read a record.

    :param with_value: whether the response contains values; otherwise the value is empty.
    """
    find: Callable[..., Any] = body.raw.get
    key, text = find("key"), find("value") if with_value else ""
    created, modified, version, lease = find("create_revision"), find("mod_revision"), find("version"), find("lease", 0)
    has_numbers = type(created) is int and type(modified) is int and type(version) is int and type(lease) is int
    is_binary = "key_base64" in body.raw or "value_base64" in body.raw
    if has_numbers and type(key) is str and type(text) is str and not is_binary:  # most records
        return Record(
            key=key,
            value=text.encode(),  # cannot fail: orjson refuses lone surrogates
            create_revision=created,
            mod_revision=modified,
            version=version,
            lease=lease,
            staleness=staleness,
        )
    return Record(
        key=read_key(body),
        value=read_value(body) if with_value else b"",
        create_revision=body.integer("create_revision"),
        mod_revision=body.integer("mod_revision"),
        version=body.integer("version"),
        lease=body.integer("lease") if body.has("lease") else 0,
        staleness=staleness,
    )


def read_records(body: Fields, name: str, *, with_values: bool) -> tuple[Record, ...]:
    """Read a list of records."""
    if type(found := body.raw.get(name)) is list and len(found) > _FEW_RECORDS:
        with suppress(TypeError, ValueError):  # read_record() reads a binary key, and says what is malformed
            return _records_by_columns(found, with_values)
    return tuple(read_record(record, with_value=with_values) for record in body.objects(name))


def _records_by_columns(found: list[Any], with_values: bool) -> tuple[Record, ...]:
    """Make records field by field, in a third of the time: built-in functions do the work for each record.

    This includes the assignments, for which the ``__init__`` of a frozen class needs as long as all the rest.

    :raises TypeError: a key is binary, or a field is malformed; likewise :exc:`ValueError`.
    """

    def column(name: str, default: object = None) -> list[Any]:
        return list(map(dict.get, found, repeat(name), repeat(default)))

    keys = column("key")
    numbers = column("create_revision"), column("mod_revision"), column("version"), column("lease", 0)
    if {*map(type, keys)} != {str} or {*map(type, chain(*numbers))} != {int} or {*column("key_base64")} != {None}:
        raise TypeError
    if not with_values:
        values = [b""] * len(keys)
    elif {*(encoded := column("value_base64"))} == {None}:
        values = list(map(str.encode, column("value")))
    else:
        pairs = zip(column("value"), encoded, strict=True)
        values = [str.encode(text) if code is None else base64.b64decode(code, validate=True) for text, code in pairs]
    records = tuple(map(object.__new__, repeat(Record, len(keys))))
    for name, each in zip(Record.__slots__, (keys, values, *numbers, repeat(None)), strict=True):
        deque(map(getattr(Record, name).__set__, records, each), maxlen=0)
    return records


def read_staleness(answer: Answer) -> float | None:
    """Return the maximum age of the state that was read; ``None`` if the response does not have it."""
    try:
        return float(answer.headers.get("x-raft-staleness", ""))
    except ValueError:
        return None


def read_value(body: Fields) -> bytes:
    """Read a value, which is text or base64."""
    name = "value_base64" if body.has("value_base64") else "value"
    text = body.text(name)
    try:
        return base64.b64decode(text, validate=True) if name == "value_base64" else text.encode("utf-8")
    except ValueError:  # includes binascii.Error and UnicodeEncodeError
        raise body.wrong(name, "base64" if name == "value_base64" else "UTF-8 text") from None


def read_key(body: Fields) -> str:
    """Read a key, which may be binary."""
    return _decoded_key(body.text("key_base64"), body, "key_base64") if body.has("key_base64") else body.text("key")


def read_keys(body: Fields, name: str) -> tuple[str, ...]:
    """Read a list of keys, which may be binary; empty if it is missing."""
    field = f"{name}_base64" if body.has(f"{name}_base64") else name
    found = body.raw.get(field) or ()
    if not isinstance(found, list | tuple) or not all(isinstance(item, str) for item in found):
        raise body.wrong(field, "a list of strings")
    return tuple(found if field == name else [_decoded_key(item, body, field) for item in found])


def _decoded_key(text: str, body: Fields, name: str) -> str:
    try:
        return decode_key(base64.b64decode(text, validate=True))
    except ValueError:
        raise body.wrong(name, "base64") from None
