"""Encodes and parses the clients' JSON with msgspec, and limits its nesting, which msgspec does not."""

from __future__ import annotations

from gc import get_referents
from typing import Any, Final

import msgspec

_MAX_DEPTH: Final = 1024
_TOO_DEEP: Final = f"JSON is nested more than {_MAX_DEPTH} levels deep"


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
    if len(data) > 2 * _MAX_DEPTH:
        level = [found]
        for _ in range(_MAX_DEPTH):
            if not (level := get_referents(*level)):  # the members of lists and maps; a loop would double the time
                return found
        if any(isinstance(each, list | dict) for each in level):
            raise ValueError(_TOO_DEEP)
    return found
