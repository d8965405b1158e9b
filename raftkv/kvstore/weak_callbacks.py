"""Callbacks from a part of the store to its owner. With a reference cycle, a replaced store would stay in memory."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from types import MethodType
from typing import TypeVar, cast

_Method = TypeVar("_Method", bound=Callable[..., object])


def weakly(method: _Method) -> _Method:
    """Return a bound method that does not keep its object alive."""
    bound = cast(MethodType, method)
    return cast(_Method, MethodType(bound.__func__, weakref.proxy(bound.__self__)))
