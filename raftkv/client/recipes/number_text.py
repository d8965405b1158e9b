"""The spellings of numbers that people write and JSON lacks, for settings and the files of ``raftkv apply``."""

import re
from typing import Final

# Without leading zeros, underscores and colons, on which the versions of YAML disagree.
_DECIMAL: Final = re.compile(r"(?:(-)|\+)?(?=\.?[0-9])(0|[1-9][0-9]*)?(\.[0-9]*)?([eE][-+]?[0-9]+)?")
_HEXADECIMAL: Final = re.compile(r"0x[0-9a-fA-F]{1,256}")


def json_number(text: str) -> str | None:
    """Return a number such as ``.25``, ``5.``, ``+3`` or ``0x1F`` in JSON's spelling; ``None`` for any other text."""
    if _HEXADECIMAL.fullmatch(text):
        return str(int(text, 16))
    if not (found := _DECIMAL.fullmatch(text)):
        return None
    sign, whole, fraction, exponent = found.groups("")
    return sign + (whole or "0") + (".0" if fraction == "." else fraction) + exponent
