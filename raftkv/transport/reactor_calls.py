"""Calls that are deferred within one iteration of the reactor, so that requests share log entries and system calls.

The node's own reactor and the simulator provide them. A node also runs on other reactors, when it is embedded or not on
Linux; :func:`reactor_calls` decides what it gets there.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from twisted.internet.interfaces import IReactorTime

from raftkv.transport.scheduler import Scheduler


class INodeReactor(IReactorTime):
    """A reactor whose iterations have this order: events, :meth:`call_after_events`, :meth:`call_soon`, due timers.

    These calls cannot be cancelled, and only the reactor thread may request them.
    """

    def get_scheduler() -> Scheduler:
        """Return the scheduler that all ports share. The events of clients' sockets pass through it."""

    def call_after_events(call: Callable[[], object]) -> None:
        """Call a function as if it were the last of the current events; outside of their handlers, of the next ones."""

    def call_soon(call: Callable[[], object]) -> None:
        """Call a function after the events of this iteration, and before waiting for new ones.

        If such a function or a timer requests the call, it is part of the next iteration.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class ReactorCalls:
    """The methods of :class:`INodeReactor`, or their substitutes.

    :ivar is_ordered: whether they keep its order. Only then may the bytes of a connection wait for such a call, since
        the end of the connection cannot overtake it.
    """

    after_events: Callable[[Callable[[], object]], object]
    soon: Callable[[Callable[[], object]], object]
    is_ordered: bool
    scheduler: Scheduler


def reactor_calls(clock: IReactorTime) -> ReactorCalls:
    """Return the calls of any reactor.

    On Twisted's own, ``after_events`` calls at once, ``soon`` uses a timer, and the scheduler does not limit the turns.
    """
    if INodeReactor.providedBy(clock):
        reactor = INodeReactor(clock)
        return ReactorCalls(
            after_events=reactor.call_after_events,
            soon=reactor.call_soon,
            is_ordered=True,
            scheduler=reactor.get_scheduler(),
        )
    soon = partial(clock.callLater, 0)
    scheduler = Scheduler(clock.seconds, soon=soon, after_events=_call_at_once, limits_turns=False)
    return ReactorCalls(after_events=_call_at_once, soon=soon, is_ordered=False, scheduler=scheduler)


def _call_at_once(call: Callable[[], object]) -> None:
    call()
