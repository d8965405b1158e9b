"""The arithmetic of counters: values that are decimal numbers of 64 bits."""

from typing import Final

from raftkv.kvstore.commands import NOT_A_NUMBER, OUT_OF_RANGE, Result
from raftkv.kvstore.digest import Record

_LOWEST: Final = -(2**63)
_HIGHEST: Final = 2**63 - 1
_MAX_DIGITS: Final = 19  # of a number of 64 bits


def sum_of(record: Record | None, by: int) -> int | Result:
    """Return the sum of a counter and a number, or the result if there is none.

    :raises ValueError: ``by`` is not a number.
    """
    if type(by) is not int:
        raise ValueError(f"not a number: {by!r}")
    number = 0 if record is None else _number_of(record[0])
    if number is None:
        return (NOT_A_NUMBER,)
    number += by
    return number if _LOWEST <= number <= _HIGHEST else (OUT_OF_RANGE,)


def _number_of(value: bytes) -> int | None:
    """Return the value as a decimal number; ``None`` for other notations that Python accepts, such as spaces and
    underscores.
    """
    digits = value.removeprefix(b"-")
    if not digits.isdigit() or len(digits) > _MAX_DIGITS:
        return None
    number = int(value)
    return number if _LOWEST <= number <= _HIGHEST else None
