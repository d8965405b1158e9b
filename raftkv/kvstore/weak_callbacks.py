"""Callbacks from a part of the store to its owner. With a reference cycle, a replaced store would stay in memory."""

import weakref
from collections.abc import Callable
from types import MethodType
from typing import cast


def weakly[Method: Callable[..., object]](method: Method) -> Method:
    """Return a bound method that does not keep its object alive."""
    bound = cast(MethodType, method)
    return cast(Method, MethodType(bound.__func__, weakref.proxy(bound.__self__)))
