"""Checks and converts the parts of a request other than its JSON: path, query parameters and headers.

Pure functions. Each error names the parameter or header, and what was expected.
"""

import re
from binascii import a2b_qp
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Final

from werkzeug.datastructures import MIMEAccept
from werkzeug.http import parse_accept_header

from raftkv.common.key_text import MARK_IS_RESERVED, NAMESPACE_MARK
from raftkv.config import Limits
from raftkv.errors import BadRequest, Forbidden, UnsupportedMediaType
from raftkv.interfaces import Consistency
from raftkv.kvstore.command_checks import checked_bound, checked_name, checked_ttl_ms, named_range, ttl_error
from raftkv.kvstore.commands import ELECTION_PREFIX
from raftkv.web.http.request_parser import shown

Parameters = Mapping[str, bytes]

CONSISTENCIES: Final[tuple[Consistency, ...]] = ("linearizable", "lease", "stale")
LARGEST_INTEGER: Final = 2**63 - 1  #: of revisions, leases, tokens and sequence numbers
MAX_CLIENT_ID_BYTES: Final = 128
MAX_STALE_SECONDS: Final = 31_536_000  #: one year

_PERCENT: Final = ord("%")  # found five times as fast as b"%"
_BROKEN_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_CLIENT_ID: Final = re.compile(rb"[!-+\--~]{1,%d}" % MAX_CLIENT_ID_BYTES)  # visible ASCII without the comma
_LOCK: Final = re.compile(rb"([^,\s]+)=([0-9]{1,19})")
_DECIMAL: Final = re.compile(rb"[0-9]{1,12}(\.[0-9]{1,9})?([eE][+-]?[0-9]{1,2})?")
_NUMBER: Final = re.compile(rb"[0-9]{1,19}")
_CONSISTENCY_NAMES: Final = {name.encode(): name for name in CONSISTENCIES}
_ONLY_CONSISTENCY: Final = {b"consistency=" + raw: {"consistency": raw} for raw in _CONSISTENCY_NAMES}  # most queries
_FLAGS: Final = {b"true": True, b"1": True, b"false": False, b"0": False}
_DEFAULT_PORTS: Final = {b"http": b":80", b"https": b":443"}
_RAW_TYPE: Final = b"application/octet-stream"
_JSON_TYPES: Final = frozenset({b"", b"application/json", b"application/x-www-form-urlencoded"})


# -- paths and text ---------------------------------------------------------------------------------------------------


def percent_decoded(field: str, raw: bytes) -> bytes:
    """Decode percent escapes, once.

    :param field: its name, for the message.
    :raises BadRequest: a ``%`` without two hexadecimal digits.
    """
    if _PERCENT not in raw:
        return raw
    if _BROKEN_ESCAPE.search(raw) is not None:
        raise BadRequest(f"{field}: a % must be followed by two hexadecimal digits, found {shown(raw)}")
    # Quoted-printable has the same escapes with "=", and a decoder in C.
    return a2b_qp(raw.replace(b"=", b"=3D").replace(b"%", b"="))


def checked_edge(field: str, raw: bytes, limits: Limits) -> bytes:
    """Return a prefix or the bound of a range. Only the clients of other ports need 0xFF, for a range without an end.

    :raises BadRequest: it begins with 0xFF.
    :raises TooLarge: it is too long.
    """
    if checked_bound(raw, limits, field) >= NAMESPACE_MARK:
        raise BadRequest(f"{field}: {MARK_IS_RESERVED}: {shown(raw)}")
    return raw


def election_of(raw: bytes, limits: Limits) -> tuple[bytes, str]:
    """Return the key of the election that a part of a path names, which is also its lock, and that name."""
    name = checked_name(percent_decoded("name", raw), limits)
    return checked_name(ELECTION_PREFIX + name, limits, "name with its prefix"), name.decode()


# -- query parameters -------------------------------------------------------------------------------------------------


def query_parameters(query: bytes, allowed: Collection[str]) -> Parameters:
    """Return the parameters of a query string. ``+`` is a space, as browsers and most HTTP libraries send it.

    :param allowed: the parameters of the route.
    :raises BadRequest: a parameter is unknown or repeated.
    """
    if not query:
        return {}
    if query in _ONLY_CONSISTENCY and "consistency" in allowed:
        return _ONLY_CONSISTENCY[query]
    parameters: dict[str, bytes] = {}
    for part in query.split(b"&"):
        if not part:
            continue
        raw_name, _, raw_value = part.partition(b"=")
        name = percent_decoded("query", raw_name.replace(b"+", b" ")).decode("utf-8", "backslashreplace")
        if name not in allowed:
            expected = ", ".join(sorted(allowed)) or "none"
            raise BadRequest(f"query: unknown parameter {name[:80]!r}; known here: {expected}")
        if name in parameters:
            raise BadRequest(f"query: parameter {name!r} is given more than once")
        parameters[name] = percent_decoded(f"query parameter {name!r}", raw_value.replace(b"+", b" "))
    return parameters


def number(field: str, raw: bytes, *, lowest: int = 1, highest: int = LARGEST_INTEGER) -> int:
    """Return a whole number.

    :param field: its name, for the message.
    :raises BadRequest: it is not a number, or out of bounds.
    """
    if _NUMBER.fullmatch(raw) is None or not lowest <= int(raw) <= highest:
        raise BadRequest(f"{field}: expected a whole number from {lowest} to {highest}, found {shown(raw)}")
    return int(raw)


def number_of(
    parameters: Parameters, name: str, *, lowest: int = 1, highest: int = LARGEST_INTEGER, default: int = 0
) -> int:
    """Return a parameter that is a whole number, or ``default`` if it is missing.

    :raises BadRequest: it is not a number, or out of bounds.
    """
    raw = parameters.get(name)
    return default if raw is None else number(name, raw, lowest=lowest, highest=highest)


def flag_of(parameters: Parameters, name: str) -> bool:
    """Return a parameter that is ``true`` or ``false``; false if it is missing.

    :raises BadRequest: it is something else.
    """
    raw = parameters.get(name)
    if raw is None:
        return False
    if raw not in _FLAGS:
        raise BadRequest(f"{name}: expected true or false, found {shown(raw)}")
    return _FLAGS[raw]


def seconds_of(parameters: Parameters, name: str, *, lowest: float, highest: float) -> float | None:
    """Return a parameter that is a number of seconds, ``None`` if it is missing.

    :raises BadRequest: it is not a number, or out of bounds.
    """
    raw = parameters.get(name)
    if raw is None:
        return None
    if _DECIMAL.fullmatch(raw) is None or not lowest <= float(raw) <= highest:
        raise BadRequest(f"{name}: expected a number of seconds from {lowest:g} to {highest:.10g}, found {shown(raw)}")
    return float(raw)


def ttl_ms_of(parameters: Parameters, limits: Limits) -> int:
    """Return the parameter ``ttl`` in milliseconds, 0 if it is missing.

    :raises BadRequest: it is not a number, or out of bounds.
    """
    raw = parameters.get("ttl")
    if raw is None:
        return 0
    if _DECIMAL.fullmatch(raw) is None:
        raise ttl_error(shown(raw), limits)
    return checked_ttl_ms(float(raw) * 1000, limits)


def text_of(parameters: Parameters, name: str, limits: Limits) -> bytes | None:
    """Return a prefix or the bound of a range, ``None`` if it is missing; see :func:`checked_edge`."""
    raw = parameters.get(name)
    return None if raw is None else checked_edge(name, raw, limits)


def range_of(parameters: Parameters, limits: Limits) -> tuple[bytes, bytes] | None:
    """Return the bounds for ``prefix``, or ``start`` and ``end``; ``None`` if all are missing."""
    prefix, start, end = (text_of(parameters, name, limits) for name in ("prefix", "start", "end"))
    return named_range(prefix, start, end)


def deleted_range(
    named: tuple[bytes, bytes] | None, all_keys: bool, where: str = "", *, has_start: bool
) -> tuple[bytes, bytes]:
    """Return the range of a delete. An empty text, as from an unset variable, never means all keys.

    :param named: the bounds for ``prefix``, or ``start`` and ``end``.
    :param where: put before the field names in messages.
    :param has_start: whether the request has that field, since ``named`` is the same without it.
    """
    if all_keys and named is not None:
        raise BadRequest(f"{where}all_keys: cannot be combined with prefix, start or end")
    if not all_keys and not any(named or ()):
        raise BadRequest(f"{where}prefix, start or end: missing or empty; to delete all keys, set all_keys to true")
    if has_start and named and not named[0]:
        raise BadRequest(f"{where}start: must not be empty; leave it out to delete from the first key")
    return named or (b"", b"")


def consistency_of(parameters: Parameters) -> Consistency:
    """Return the consistency of a read.

    :raises BadRequest: it is unknown.
    """
    raw = parameters.get("consistency", b"linearizable")
    if raw not in _CONSISTENCY_NAMES:
        name = raw.decode("utf-8", "backslashreplace")
        raise BadRequest(f"consistency: {name[:80]!r} is not one of {', '.join(CONSISTENCIES)}")
    return _CONSISTENCY_NAMES[raw]


def max_stale_of(parameters: Parameters, consistency: Consistency) -> float | None:
    """Return the maximum age, in seconds, of the state that a stale read returns; ``None`` for any.

    :raises BadRequest: it is not a number of seconds, or the read is not a stale one.
    """
    if "max_stale" not in parameters:
        return None
    if consistency != "stale":
        raise BadRequest("max_stale: only for consistency=stale")
    return seconds_of(parameters, "max_stale", lowest=0, highest=MAX_STALE_SECONDS)


# -- headers ----------------------------------------------------------------------------------------------------------


def check_origin(headers: Mapping[bytes, bytes]) -> None:
    """Reject requests that a page of another site makes a browser send.

    :raises Forbidden: ``Origin`` differs from ``Host``.
    """
    origin = headers.get(b"origin")
    if origin is None:
        return
    scheme, _, authority = origin.lower().partition(b"://")
    port = _DEFAULT_PORTS.get(scheme)  # None for other schemes, such as that of a browser's extension
    host = headers.get(b"host", b"").lower()
    if port is None or not host or authority.removesuffix(port) != host.removesuffix(port):
        raise Forbidden(f"Origin {shown(origin)} differs from Host {shown(headers.get(b'host', b''))}")


def check_json_type(headers: Mapping[bytes, bytes]) -> None:
    """Reject a body that is declared as something other than JSON. The type of HTML forms passes: curl -d sends it.

    :raises UnsupportedMediaType: it has another ``Content-Type``, or is compressed.
    """
    content_type = headers.get(b"content-type", b"")
    if content_type not in _JSON_TYPES and content_type.partition(b";")[0].strip().lower() not in _JSON_TYPES:
        raise UnsupportedMediaType(f"Content-Type: expected application/json, found {shown(content_type)}")
    check_encoding(headers)


def check_encoding(headers: Mapping[bytes, bytes]) -> None:
    """Reject a compressed body, which would otherwise be stored or parsed without decompression.

    :raises UnsupportedMediaType: there is a ``Content-Encoding``.
    """
    encoding = headers.get(b"content-encoding", b"")
    if encoding and encoding.lower() != b"identity":
        raise UnsupportedMediaType(f"Content-Encoding: only identity is supported, found {shown(encoding)}")


def wants_raw_bytes(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether ``Accept`` prefers ``application/octet-stream`` to JSON (RFC 9110, 12.5.1).

    At equal weight, a named type wins over a wildcard, and the first named one wins.
    """
    accept = headers.get(b"accept", b"").lower()
    if b"octet-stream" not in accept and not (b"json" in accept and b"*" in accept):
        return False
    return accept == _RAW_TYPE or _prefers(accept, _RAW_TYPE)


def prefers_html(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether ``Accept`` names ``text/html`` and prefers it to JSON, as that of a browser does."""
    accept = headers.get(b"accept", b"").lower()
    return b"text/html" in accept and _prefers(accept, b"text/html")


def accepts_gzip(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether the client can read a response that is compressed with gzip."""
    accepted = headers.get(b"accept-encoding", b"").lower()
    return b"gzip" in accepted and parse_accept_header(accepted.decode("latin-1"))["gzip"] > 0


@lru_cache(maxsize=32)  # a client sends the same header with each request
def _prefers(accept: bytes, name: bytes) -> bool:
    """Return whether a type is accepted, and preferred to JSON. Parameters such as ``charset`` do not count."""
    weights = parse_accept_header(accept.decode("latin-1"))
    accepted = MIMEAccept([(each.partition(";")[0], weight) for each, weight in weights])
    offered = [name.decode(), "application/json"]  # the first one wins a tie
    is_named_first = name in accept.partition(b"application/json")[0]
    return accepted.best_match(offered if is_named_first else offered[::-1]) == offered[0]


def session_of(headers: Mapping[bytes, bytes]) -> tuple[bytes, int] | None:
    """Return client id and sequence number of an exactly-once write, ``None`` if it has neither.

    :raises BadRequest: one of the two is missing or malformed.
    """
    client_id = headers.get(b"x-client-id")
    sequence = headers.get(b"x-request-seq")
    if client_id is None and sequence is None:
        return None
    if client_id is None:
        raise BadRequest("X-Client-Id: missing; X-Request-Seq needs it")
    if sequence is None:
        raise BadRequest("X-Request-Seq: missing; X-Client-Id needs it")
    if _CLIENT_ID.fullmatch(client_id) is None:
        raise BadRequest(
            f"X-Client-Id: expected 1 to {MAX_CLIENT_ID_BYTES} visible ASCII characters without comma, "
            f"found {shown(client_id)}"
        )
    if _NUMBER.fullmatch(sequence) is None or int(sequence) > LARGEST_INTEGER:
        raise BadRequest(f"X-Request-Seq: expected a number from 0 to {LARGEST_INTEGER}, found {shown(sequence)}")
    return client_id, int(sequence)


def lock_of(headers: Mapping[bytes, bytes], limits: Limits) -> tuple[bytes, int]:
    """Return name and token of the lock in ``X-Lock``, which the client must hold for the write to be applied.

    :raises BadRequest: the header is malformed.
    :raises TooLarge: the name is too long.
    """
    lock = headers[b"x-lock"]
    found = _LOCK.fullmatch(lock)
    if found is None or not 0 < int(found[2]) <= LARGEST_INTEGER:
        raise BadRequest(f"X-Lock: expected name=token, the name percent-encoded, found {shown(lock)}")
    return checked_name(percent_decoded("X-Lock", found[1]), limits, "X-Lock"), int(found[2])


def refuse_lock(headers: Mapping[bytes, bytes]) -> None:
    """Reject ``X-Lock`` in a request that cannot depend on a lock.

    :raises BadRequest: the header is present.
    """
    if b"x-lock" in headers:
        raise BadRequest("X-Lock: only writes of keys, leases and locks can depend on a lock")
