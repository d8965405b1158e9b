"""Reads numbers with units, such as ``64MiB`` or ``1m30s``, alike in a node's file and in the command's options."""

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Final

#: In seconds; the unit "" is that of a bare number.
TIME_UNITS: Final = {
    "": "1",
    "us": "1e-6",
    "\u00b5s": "1e-6",
    "ms": "1e-3",
    "s": "1",
    "m": "60",
    "h": "3600",
    "d": "86400",
}
# A number with a unit; "1h30m" has two of them.
_QUANTITY = re.compile(r"([0-9][0-9_]*\.?[0-9_]*(?:[eE][-+]?[0-9]{1,3})?|\.[0-9][0-9_]*) *([A-Za-z\u00b5%]*) *")


def quantity(text: str, units: Mapping[str, int | str]) -> Decimal | None:
    """Return the exact value of a number with units; ``None`` if the text has another format.

    :param units: the factor for each unit; the factor for ``""`` applies to numbers without a unit.
    """
    text = text.removeprefix("+")
    total, position = Decimal(0), 0
    while match := _QUANTITY.match(text, position):
        number, unit = match.groups()
        if unit not in units or (not unit and match[0] != text):
            return None
        total += Decimal(number.replace("_", "")) * Decimal(units[unit])
        position = match.end()
    return total if text and position == len(text) else None
