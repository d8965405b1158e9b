"""Parses and checks JSON bodies, and builds the JSON of records.

Each error names the field, and what was expected.
"""

import base64
import binascii
import json
import math
import re
from codecs import BOM_UTF8
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from itertools import chain
from typing import Any, Final

import msgspec

from raftkv.common.key_text import key_fields
from raftkv.config import Limits
from raftkv.errors import BadRequest, TooLarge
from raftkv.interfaces import Record
from raftkv.kvstore.command_checks import checked_key, checked_ttl_ms, checked_value, ttl_error
from raftkv.web.request_parameters import LARGEST_INTEGER

MAX_STRUCTURE_BYTES: Final = 256 * 1024  #: of a document, outside of its strings
MAX_NESTING: Final = 1024  #: levels of lists and objects

_BACKSLASH: Final = ord("\\")  # found five times as fast as bytes of length 1
_SHOWN_CHARACTERS: Final = 40  # of malformed JSON, in messages
_TOKEN: Final = re.compile(
    r'(?P<string>"(?:[^"\\]++|\\.)*+")|(?P<number>[0-9][0-9.eE+-]*|NaN|Infinity)|(?P<opening>[\[{])|(?P<closing>[]}])'
)
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")


def json_object(body: bytes, allowed: Collection[str], *, is_secret: bool = False) -> dict[str, Any]:
    """Return the object in a body.

    :param allowed: the fields of the route.
    :param is_secret: whether it may contain a password, so that errors must not quote it.
    :raises BadRequest: the body is not a JSON object, or a field is unknown or repeated.
    :raises TooLarge: it has more than :data:`MAX_STRUCTURE_BYTES` outside of its strings.
    """
    if not body:
        raise BadRequest("body: empty; expected a JSON object")
    body = body.removeprefix(BOM_UTF8)  # editors on Windows write one
    if len(body) > MAX_STRUCTURE_BYTES:
        check_structure(body)
    try:
        document: dict[str, Any] = msgspec.json.decode(body)
        if type(document) is not dict:
            raise BadRequest(f"body: expected a JSON object, found {kind_of(document)}")
        # If fields with strings account for all quotes, the parser has dropped none. This covers nearly all requests,
        # in a seventh of the time of parsing them again.
        if _BACKSLASH in body or body.count(b'"') != 4 * len(document) or not {*map(type, document.values())} <= {str}:
            del document
            document = _STRICT_DECODER.decode(body.decode())
            if len(body) > 2 * MAX_NESTING and _is_too_deep(document):
                raise _malformed(body, is_secret=is_secret)
    except msgspec.DecodeError, RecursionError, OverflowError:
        raise _malformed(body, is_secret=is_secret) from None
    refuse_unknown(document, allowed)
    return document


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Reject an object with a repeated name, since parsers disagree on which of the two counts."""
    fields = dict(pairs)
    if len(fields) < len(pairs):
        ((name, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise BadRequest(f"body: field {name[:80]!r} is given more than once")
    return fields


def _bounded_integer(digits: str) -> int | float:
    """Return an integer beyond 64 bits as a float, since messages between nodes cannot carry it."""
    number = int(digits)
    return number if -(2**63) <= number < 2**64 else float(number)


_STRICT_DECODER: Final = json.JSONDecoder(object_pairs_hook=_unique_fields, parse_int=_bounded_integer)


def _is_too_deep(document: object) -> bool:
    level: list[Any] = [document]
    for _ in range(MAX_NESTING):
        values = chain.from_iterable([each.values() if type(each) is dict else each for each in level])
        if not (level := [value for value in values if type(value) is dict or type(value) is list]):
            return False
    return True


def _malformed(body: bytes, *, is_secret: bool) -> BadRequest:
    """Return an error that says what is wrong with a body, and where."""
    try:
        text = body.decode("utf-8")
    except UnicodeDecodeError as undecodable:
        found = "" if is_secret else f": found 0x{body[undecodable.start]:02X}"
        return BadRequest(f"body: not UTF-8 at byte {undecodable.start}{found}; JSON is always UTF-8")
    error = _located_error(text)
    if is_secret:
        return BadRequest(f"body: malformed JSON at character {error.pos}")
    end = error.pos + _SHOWN_CHARACTERS
    found = repr(text[error.pos : end]) + ("…" if end < len(text) else "")
    if text.lstrip()[:1] not in ("{", "["):  # a form, or JSON whose quotes were removed by a shell
        return BadRequest(f"body: expected a JSON object, which starts with {{, found {found}")
    return BadRequest(f"body: malformed JSON: {error}, found {found}")


def _located_error(text: str) -> json.JSONDecodeError:
    """Return the error in a refused document. Those of msgspec have no line, and some have no place at all."""
    try:
        with suppress(RecursionError):
            json.loads(text, parse_int=str)
    except json.JSONDecodeError as error:
        return error
    depth = place = 0
    for token in _TOKEN.finditer(text):  # for the faults that the standard library accepts
        place = token.start()
        if token["string"] and _SURROGATE.search(json.loads(token["string"])):
            return json.JSONDecodeError("Unpaired surrogate in string", text, place)
        if token["number"] and not math.isfinite(float(token["number"])):
            return json.JSONDecodeError("Number out of range", text, place)
        depth += bool(token["opening"]) - bool(token["closing"])
        if depth > MAX_NESTING:
            break
    return json.JSONDecodeError(f"Nested more than {MAX_NESTING} levels deep", text, place)


def refuse_unknown(document: dict[str, Any], allowed: Collection[str], where: str = "body") -> None:
    """Reject unknown fields, since ignoring a misspelt one would hide the mistake.

    :param where: the place of the object, for the message.
    :raises BadRequest: there is one.
    """
    for name in document:
        if name not in allowed:
            known = ", ".join(sorted(allowed))
            raise BadRequest(f"{where}: unknown field {name[:80]!r}; known here: {known}")


def check_structure(body: bytes, max_bytes: int = MAX_STRUCTURE_BYTES, *, max_values: int = 0) -> None:
    """Reject JSON with millions of lists, objects, numbers or names: parsed, each takes fifty times its size.

    Every port calls this before it parses a large body.

    :param max_bytes: outside of strings.
    :param max_values: a further limit for lists, objects and their elements; 0 for none.
    :raises TooLarge: the body exceeds one of them.
    """
    text = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    # There is at least a comma or a colon between two strings, so many strings count as structure too.
    if text.count(b'"') // 2 > max_bytes or len(structure := b"".join(text.split(b'"')[::2])) > max_bytes:
        raise TooLarge(f"body: more than {max_bytes} bytes outside of its strings")
    if max_values and sum(map(structure.count, b",[{")) > max_values:
        raise TooLarge(f"body: more than {max_values} values")


# -- fields -----------------------------------------------------------------------------------------------------------
# ``where`` is the prefix of the field's name in messages: empty, or the place of the object with a dot at the end.


def text_field(document: dict[str, Any], name: str, where: str = "") -> str:
    """Return a required string.

    :raises BadRequest: it is missing or not a string.
    """
    if type(value := document.get(name)) is str:
        return value
    problem = f"expected a string, found {kind_of(value)}" if name in document else "missing"
    raise BadRequest(f"{where}{name}: {problem}")


def bytes_field(document: dict[str, Any], name: str, where: str = "") -> bytes:
    """Return the bytes of the field ``NAME``, which is text, or of ``NAME_base64``.

    :raises BadRequest: there is not exactly one of them, or it is malformed.
    """
    encoded = name + "_base64"
    if encoded not in document:
        return text_field(document, name, where).encode("utf-8")
    if name in document:
        raise BadRequest(f"{where}{name}: give either {name} or {encoded}, not both")
    return from_base64(text_field(document, encoded, where), where + encoded)


def from_base64(text: str, field: str) -> bytes:
    """Decode Base64.

    :raises BadRequest: it is malformed.
    """
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError) as error:
        raise BadRequest(f"{field}: not Base64 (RFC 4648, section 4): {error}") from None


def key_field(document: dict[str, Any], limits: Limits, where: str = "") -> bytes:
    """Return the checked bytes of ``key`` or ``key_base64``."""
    if "key_base64" not in document:
        return checked_key(text_field(document, "key", where).encode("utf-8"), limits, where + "key")
    return checked_key(bytes_field(document, "key", where), limits, where + "key")


def value_field(document: dict[str, Any], limits: Limits, where: str = "") -> bytes:
    """Return the checked bytes of ``value`` or ``value_base64``."""
    if "value_base64" not in document:
        value = text_field(document, "value", where).encode("utf-8")
    else:
        value = bytes_field(document, "value", where)
    return checked_value(value, limits, where + "value")


def number_field(
    document: dict[str, Any],
    name: str,
    where: str = "",
    *,
    lowest: int,
    highest: int = LARGEST_INTEGER,
    default: int | None = None,
) -> int:
    """Return a whole number.

    :param default: for a missing field; ``None`` if the field is required.
    :raises BadRequest: it is missing, not a whole number (``true`` and ``1.0`` are not), or out of bounds.
    """
    if name not in document and default is not None:
        return default
    if name not in document:
        raise BadRequest(f"{where}{name}: missing")
    value = document[name]
    if type(value) is not int or not lowest <= value <= highest:
        raise BadRequest(f"{where}{name}: expected a whole number from {lowest} to {highest}, found {_found(value)}")
    return value


def milliseconds_field(
    document: dict[str, Any],
    name: str,
    *,
    lowest: float,
    highest: float,
    settings: str,
    default: float | None = None,
) -> int:
    """Return a number of seconds, in milliseconds.

    :param settings: the settings that define the bounds, for the message.
    :param default: for a missing field, in seconds; ``None`` if the field is required.
    :raises BadRequest: it is missing, not a number, or out of bounds.
    """
    if name not in document and default is None:
        raise BadRequest(f"{name}: missing")
    value: Any = document.get(name, default)
    if type(value) not in (int, float) or not lowest <= value <= highest:
        bounds = f"from {lowest:g} to {highest:.10g} ({settings})"
        raise BadRequest(f"{name}: expected a number of seconds {bounds}, found {_found(value)}")
    seconds: float = value
    return round(seconds * 1000)


def ttl_ms_field(document: dict[str, Any], limits: Limits, default: float | None = None) -> int:
    """Return the field ``ttl`` of a lease in milliseconds; ``default`` is in seconds, or ``None`` for none."""
    if "ttl" not in document and default is None:
        raise BadRequest("ttl: missing")
    seconds: Any = document.get("ttl", default)
    if type(seconds) not in (int, float):
        raise ttl_error(_found(seconds), limits)
    return checked_ttl_ms(seconds * 1000, limits)


def flag_field(document: dict[str, Any], name: str, where: str = "") -> bool:
    """Return a boolean; false if it is missing.

    :raises BadRequest: it is something else.
    """
    value = document.get(name, False)
    if type(value) is not bool:
        raise BadRequest(f"{where}{name}: expected true or false, found {kind_of(value)}")
    return value


def objects_field(document: dict[str, Any], name: str, where: str = "") -> list[dict[str, Any]]:
    """Return a list of objects; empty if it is missing.

    :raises BadRequest: it is something else.
    """
    values = document.get(name, [])
    if type(values) is not list:
        raise BadRequest(f"{where}{name}: expected a list, found {kind_of(values)}")
    for number, value in enumerate(values):
        if type(value) is not dict:
            raise BadRequest(f"{where}{name}[{number}]: expected an object, found {kind_of(value)}")
    return values


def _found(value: object) -> str:
    """Return a value for a message: a number, which can be as long as a body and is cut, or the type."""
    if type(value) not in (int, float):
        return kind_of(value)
    text = repr(value)
    return text if len(text) <= 40 else text[:40] + "…"


def kind_of(value: object) -> str:
    """Return the name of a value's JSON type."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "a boolean"
    if isinstance(value, (int, float)):
        return "a number"
    if isinstance(value, str):
        return "a string"
    return "a list" if isinstance(value, list) else "an object"


# -- responses --------------------------------------------------------------------------------------------------------


def record_document(key: bytes, record: Record, *, with_value: bool = True) -> dict[str, object]:
    """Return the JSON object of a record.

    A value that is not UTF-8 is in ``value_base64`` instead of ``value``. ``lease`` is only there if the key has one.
    """
    value, create_revision, mod_revision, version, lease = record
    try:  # without a call for a text key, since a range may have millions
        document: dict[str, object] = {"key": key.decode()}
    except UnicodeDecodeError:
        document = key_fields(key)
    if with_value:
        try:
            document["value"] = value.decode("utf-8")
        except UnicodeDecodeError:
            document["value_base64"] = base64.b64encode(value).decode("ascii")
    document["create_revision"] = create_revision
    document["mod_revision"] = mod_revision
    document["version"] = version
    if lease:
        document["lease"] = lease
    return document


def json_seconds(milliseconds: int) -> int | float:
    """Return milliseconds as JSON has them: in seconds, as an integer if possible."""
    return milliseconds // 1000 if milliseconds % 1000 == 0 else milliseconds / 1000
