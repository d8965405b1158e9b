"""A Twisted service whose children run in one process at a time."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from twisted.application.internet import TimerService
from twisted.application.service import IService, IServiceCollection, MultiService, Service
from twisted.internet.defer import CancelledError, Deferred, DeferredList, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.client.deferred.client import Election, Leadership
from raftkv.client.fences.fencing import SCOPES, call_within

_log = Logger("raftkv.client")


class ElectedService(MultiService):
    """Runs its child services only while this process leads an election. They start again with each term.

    If a child's start raises an exception, or the function of a ``TimerService`` fails, it stops all children, logs the
    error, resigns, and campaigns again after a pause. It notices no other failure. So use ``strports.service`` for a
    port: a plain ``StreamServerEndpointService`` only logs that it cannot listen. It leaves the client open.

    The client's writes are fenced in the start and stop of a child, and in the function of a ``TimerService``. Others,
    such as those of a port's connections, have to pass ``lock=``.

    :param value: as for the election's ``run``; likewise ``ttl``, ``label`` and ``timeout``.
    :ivar leadership: of the latest term, for ``lock=``; ``None`` before the first. It stays after the term, so that a
        late write is refused.
    """

    def __init__(
        self,
        election: Election,
        value: str | bytes | None = None,
        *,
        ttl: float = 10.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> None:
        if not isinstance(election, Election):
            raise TypeError(f"election: found {election!r}, expected an election of raftkv.client.KVClient")
        super().__init__()
        self.leadership: Leadership | None = None
        self._candidate = election.run(self._serve, value, ttl=ttl, label=label, timeout=timeout)
        self._candidate._use()  # a service that never starts needs no warning
        self._term: _Term | None = None

    @property
    def is_leader(self) -> bool:
        """Whether this process leads, and so runs the children."""
        return self._candidate.is_leader

    def privilegedStartService(self) -> None:
        """Do nothing: a child must not listen before the election."""

    def startService(self) -> None:
        """Begin to campaign. This does not wait for the cluster."""
        Service.startService(self)
        self._candidate.start().addErrback(partial(_log.failure, "an ElectedService could not start"))

    def stopService(self) -> Deferred[None]:
        """Stop the children, wait up to ten seconds for them, and resign."""
        Service.stopService(self)
        return self._candidate.stop()

    def addService(self, service: IService) -> None:
        """Add a child, and start it if this process leads."""
        running, self.running = self.running, 0  # or the base class would start it
        try:
            super().addService(service)
        finally:
            self.running = running
        if self._term is not None:
            self._term.start(service)

    def removeService(self, service: IService) -> Any:
        """Remove a child, and stop it if it runs."""
        if self.running and self._term is not None and service in self._term.children:
            self._term.children.remove(service)
            return super().removeService(service)
        running, self.running = self.running, 0  # or the base class would stop it
        try:
            return super().removeService(service)
        finally:
            self.running = running

    async def _serve(self, leadership: Leadership) -> None:
        self.leadership = leadership
        term = self._term = _Term()
        for child in list(self):
            term.start(child)
        # A cancellation ends this wait without an error. So does a child that resigns.
        reasons: list[Deferred[Any]] = [term.failed, leadership.wait_for_stop()]
        await DeferredList(reasons, fireOnOneCallback=True, consumeErrors=True)
        self._term = None
        await term.stop()


class _Term:
    """The children that were started for one leadership.

    :ivar failed: fires at the first failure of a child.
    """

    def __init__(self) -> None:
        self.children: list[IService] = []
        self.failed: Deferred[None] = Deferred()
        self._failure: Failure | None = None
        self._scopes = SCOPES.get()  # of the leader's job; the reactor calls a timer without them

    def start(self, child: IService) -> None:
        """Start a child, unless another one has failed."""
        if self._failure is not None:
            return
        self.children.append(child)
        # A TimerService ends at the first error, and does not notify its parent, which would lead without working.
        calls = [(timer, timer.call) for timer in _timers(child)]
        for timer, call in calls:
            timer.call = (self._call, call, {})
        try:
            call_within(self._scopes, child.privilegedStartService)
            call_within(self._scopes, child.startService)
        except Exception:
            self._fail(Failure())
        finally:
            for timer, call in calls:
                timer.call = call

    async def stop(self) -> None:
        """Stop the children, and wait for them despite any cancellation. Then raise the first failure."""
        stopped = DeferredList([self._call(child.stopService, (), {}) for child in reversed(self.children)])
        while not stopped.called:
            woken: Deferred[object] = Deferred()
            stopped.addCallback(woken.callback)
            with suppress(CancelledError):
                await woken
        if self._failure is not None:
            self._failure.raiseException()

    def _call(self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Deferred[Any]:
        return maybeDeferred(partial(call_within, self._scopes, function, *args, **kwargs)).addErrback(self._fail)

    def _fail(self, failure: Failure) -> None:
        if self._failure is not None:
            _log.failure("another child of an ElectedService failed", failure)
            return
        self._failure = failure
        if not self.failed.called:
            self.failed.callback(None)


def _timers(service: Any) -> Iterator[TimerService]:
    if isinstance(service, TimerService):
        yield service
    elif IServiceCollection.providedBy(service):
        for child in service:
            yield from _timers(child)
