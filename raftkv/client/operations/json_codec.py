"""Encodes and parses the clients' JSON with msgspec, and limits its nesting, which msgspec does not."""

from itertools import accumulate
from typing import Any, Final

import msgspec

_MAX_DEPTH: Final = 1024
_TOO_DEEP: Final = f"JSON is nested more than {_MAX_DEPTH} levels deep"
_STEPS: Final = {**dict.fromkeys(b"[{", 1), **dict.fromkeys(b"]}", -1)}
_OTHER_BYTES: Final = bytes(set(range(256)).difference(_STEPS, b'"'))


def _as_builtin(value: object) -> object:
    """Convert an instance of a subclass, such as NumPy's ``float64``."""
    if isinstance(value, int | float):
        return int(value) if isinstance(value, int) else float(value)
    return str.__str__(value)  # raises TypeError for anything else


encode_json: Final = msgspec.json.Encoder(enc_hook=_as_builtin).encode


def parse_json(data: bytes | str) -> Any:
    """Parse a document.

    :raises ValueError: it is malformed or nested too deeply, or has ``NaN``, ``1e999`` or a lone surrogate.
    """
    try:
        found = msgspec.json.decode(data)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    if len(data) > 2 * _MAX_DEPTH and _is_too_deep(data.encode() if isinstance(data, str) else data):
        raise ValueError(_TOO_DEEP)
    return found


def _is_too_deep(document: bytes) -> bool:
    """Check the text of a valid document. Its result lacks the values that a repeated key has replaced."""
    if document.count(b"[") + document.count(b"{") <= _MAX_DEPTH:
        return False
    marks = document.replace(rb"\\", b"").replace(rb"\"", b"").translate(None, _OTHER_BYTES)
    brackets = b"".join(marks.replace(b'""', b"").split(b'"')[::2])  # those outside of strings
    return max(accumulate(map(_STEPS.__getitem__, brackets), initial=0)) > _MAX_DEPTH
