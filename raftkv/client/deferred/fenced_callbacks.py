"""Gives Twisted's callbacks the fence of the code that has made the call, and not that of the code that fires them.

Twisted keeps a context for each coroutine. A plain callback runs in whichever context is current.
"""

from functools import partial

from twisted.internet.defer import Deferred

from raftkv.client.fences.fencing import SCOPES, call_within


class _Relayed[T](Deferred[T]):
    def __init__(self, source: Deferred[T]) -> None:
        super().__init__()
        self._source = source

    def cancel(self) -> None:
        if self.called:
            super().cancel()
        else:
            self._source.cancel()  # which may take time to end; a canceller would have to end at once


def in_present_scopes[T](source: Deferred[T]) -> Deferred[T]:
    """Return a Deferred with the same result, whose callbacks have the present fence."""
    relayed = _Relayed(source)
    source.addBoth(partial(call_within, SCOPES.get(), relayed.callback))
    return relayed
