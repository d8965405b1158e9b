"""Gives Twisted's callbacks the fence of the code that has made the call, and not that of the code that fires them.

Twisted keeps a context for each coroutine. A plain callback runs in whichever context is current.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Any, TypeVar

from twisted.internet.defer import Deferred

from raftkv.client.fencing import SCOPES, call_within

T = TypeVar("T")


class _Relayed(Deferred[T]):
    def __init__(self, source: Deferred[T]) -> None:
        super().__init__()
        self._source = source

    def cancel(self) -> None:
        if self.called:
            super().cancel()
        else:
            self._source.cancel()  # which may take time to end; a canceller would have to end at once


def in_present_scopes(source: Deferred[T]) -> Deferred[T]:
    """Return a Deferred with the same result, whose callbacks have the present fence."""
    relayed = _Relayed(source)
    source.addBoth(partial(call_within, SCOPES.get(), relayed.callback))
    return relayed


def keep_scopes_from(reactor: Any) -> None:
    """Prevent the reactor for asyncio from passing a fence on to unrelated code.

    It runs all timers in the context of the last caller that has added or reset the earliest one, and a socket's events
    in the context in which the socket was added. After a job had slept once, all timers of the process would have its
    fence. Neither Twisted nor asyncio has a hook for this; ``docs/decisions/clients.md`` has the alternatives.
    """
    module = sys.modules.get("twisted.internet.asyncioreactor")
    if module is not None and isinstance(reactor, module.AsyncioSelectorReactor):
        for name in ("runUntilCurrent", "addReader", "addWriter"):
            method = getattr(reactor, name)
            if getattr(method, "func", None) is not call_within:
                setattr(reactor, name, partial(call_within, (), method))
