"""Interrupts a function at a chosen moment, as a signal handler could."""

import gc
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any


class Interrupt(BaseException):
    """The exception of a signal handler."""


def at_moment(moment: int, act: Callable[[], object], work: Callable[[], Any], *, after: str = "") -> Any:
    """Do some work, and let something happen at one moment of it, in the same thread.

    :param moment: how many moments pass before.
    :param after: the name of a function that is not a method of a dict; only the moments after it count.
    """
    left = moment
    is_test = getattr(work, "__name__", "") == "<lambda>"  # whose own moments do not count

    def profile(frame: FrameType, event: str, function: object) -> None:
        nonlocal left
        if frame.f_code.co_filename in (__file__, work.__code__.co_filename if is_test else "") or event not in (
            "call",
            "c_return",
        ):
            return
        is_of_dict = isinstance(getattr(function, "__self__", None), dict)
        if not after or (getattr(function, "__name__", "") == after and not is_of_dict):
            left -= 1
            if left == -1:
                sys.setprofile(None)
                act()

    gc.disable()  # Python ignores exceptions during a collection
    sys.setprofile(profile)
    try:
        return work()
    finally:
        sys.setprofile(None)
        gc.enable()


def interrupt() -> None:
    """Raise an exception, like a signal handler that ends a task."""
    raise Interrupt
