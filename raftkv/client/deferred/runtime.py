"""The runtime for Twisted."""

import math
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from functools import cached_property
from inspect import CORO_RUNNING, getcoroutinestate, isawaitable
from threading import get_ident
from typing import Any, ClassVar

from twisted.internet.defer import CancelledError, Deferred, DeferredList, FirstError
from twisted.internet.error import ConnectingCancelledError
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.client.deferred.http_transport import BodyStream, HTTPTransport, Requester
from raftkv.client.fences.fencing import keep_scopes_from
from raftkv.client.host.process import this_process
from raftkv.client.host.reactors import own_reactor
from raftkv.client.operations.answers import Answer
from raftkv.client.sending.http_call import HTTPRequest
from raftkv.client.sending.runtime import ExchangeFailed, Flag, Stopped, Task, reactor_clock
from raftkv.common.tls import ClientTls

_client_log = Logger("raftkv.client")


def write_to_twisted(
    message: str, *, error: BaseException | None = None, is_warning: bool = False, **fields: Any
) -> None:
    """Write a line to Twisted's log; see :class:`raftkv.client.sending.reporting.WriteLine`."""
    if error is not None and is_warning:
        _client_log.warn(message, log_failure=Failure(error), isError=False, **fields)  # an error fails trial's tests
    elif error is not None:
        _client_log.failure(message, Failure(error), **fields)
    elif is_warning:
        _client_log.warn(message, **fields)
    else:
        _client_log.info(message, **fields)


class TwistedRuntime:
    """Runs the coroutines of one client on a reactor.

    :param reactor: ``None``: the global one. It is not imported before the client is used, so that the process can
        fork.
    :param requester: see :class:`HTTPTransport`; likewise the others.
    """

    cancellation: ClassVar[type[BaseException]] = CancelledError
    waits_for_work: ClassVar[bool] = False  # "except Exception" swallows a cancellation
    _log = Logger()

    def __init__(
        self,
        reactor: Any,
        *,
        requester: Requester | None = None,
        max_connections: int = 1,
        connect_timeout_seconds: float = 1.0,
        tls: ClientTls | None = None,
    ) -> None:
        self._given_reactor = reactor
        self._requester = requester
        self._max_connections = max_connections
        self._connect_timeout_seconds = connect_timeout_seconds
        self._tls = tls
        self._beside: dict[Deferred[None], None] = {}

    @cached_property
    def now(self) -> Callable[[], float]:
        """The clock of the reactor."""
        return reactor_clock(self._reactor)

    @cached_property
    def _reactor(self) -> Any:
        reactor = own_reactor(self._given_reactor)
        keep_scopes_from(reactor)
        return reactor

    @cached_property
    def _transport(self) -> HTTPTransport:
        return HTTPTransport(
            self._reactor,
            requester=self._requester,
            max_connections=self._max_connections,
            connect_timeout_seconds=self._connect_timeout_seconds,
            tls=self._tls,
        )

    def is_over(self) -> bool:
        return False

    async def wait(self, signal: Flag, timeout_seconds: float) -> bool:
        if signal.is_set:
            return True
        woken: Deferred[None] = Deferred()
        thread = get_ident()

        def wake() -> None:
            if get_ident() != thread:  # the garbage collector can close a watch in any thread
                self._reactor.callFromThread(wake)
            elif not woken.called:
                woken.callback(None)

        forget = signal.on_set(wake)
        timer: IDelayedCall | None = None
        if timeout_seconds != math.inf:
            timer = self._reactor.callLater(max(0.0, timeout_seconds), woken.callback, None)
        try:
            await woken
        finally:
            forget()
            if timer is not None and timer.active():
                timer.cancel()
        return signal.is_set

    async def next_turn(self) -> None:
        await self.wait(Flag(), 0.0)

    def call_later(self, seconds: float, function: Callable[[], object]) -> Callable[[], object]:
        timer: IDelayedCall = self._reactor.callLater(seconds, function)
        return timer.cancel

    async def exchange(self, send: HTTPRequest, stop: Flag) -> Answer:
        if stop.is_set:
            raise Stopped
        work = self._transport.exchange(send.method, send.url, send.headers, send.body)
        return await _Bounded(work, self._reactor, send.timeout_seconds, stop).wait()

    async def open(self, send: HTTPRequest, stop: Flag) -> TwistedStream:
        if stop.is_set:
            raise Stopped
        work = self._transport.open(send.method, send.url, send.headers)
        body = await _Bounded(work, self._reactor, send.timeout_seconds, stop).wait()
        return TwistedStream(body, self._reactor)

    def spawn(self, program: Coroutine[Any, Any, None]) -> None:
        running = Deferred.fromCoroutine(program)
        if running.called:
            running.addErrback(self._failed)
            return
        ended: Deferred[None] = Deferred()
        self._beside[ended] = None

        def end(_: object) -> None:
            del self._beside[ended]
            ended.callback(None)

        running.addErrback(self._failed).addCallback(end)

    async def interruptible[T](self, work: Callable[[], Awaitable[T] | T], stop: Flag) -> T:
        running = Deferred.fromCoroutine(_awaited(work))
        return await _Bounded(running, self._reactor, math.inf, stop).wait()

    def start_work[T](self, work: Callable[[], Awaitable[T] | T]) -> Task[T]:
        task: Task[T] = Task()

        def end(error: BaseException | None) -> None:
            if task.is_cancelled:  # a canceller can end its Deferred with any result or error
                task.results.clear()
                cause, error = error, Stopped()
                error.__context__ = None if cause is None or _is_cancellation(cause) else cause
            task.end(error)

        self._start(task, _awaited(work), end)
        return task

    def launch[T](self, make: Callable[[], Coroutine[Any, Any, T]]) -> Task[T]:
        task: Task[T] = Task()
        self._start(task, make(), task.end)
        return task

    async def cancellable[T](self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Await a coroutine such that a function which it calls can cancel it too."""
        task = self.launch(make)
        while not task.ended.is_set:
            with suppress(CancelledError):
                await self.wait(task.ended, math.inf)
            task.cancel()
        if task.error is not None:
            raise task.error
        return task.results[0]

    def _start[T](
        self, task: Task[T], program: Coroutine[Any, Any, T], end: Callable[[BaseException | None], None]
    ) -> None:
        def cancel() -> None:
            if getcoroutinestate(program) == CORO_RUNNING:  # Twisted would discard the cancellation
                self._reactor.callLater(0, task.cancel)
            else:
                task.is_cancelled = True
                running.cancel()

        task.cancel = cancel
        running = Deferred.fromCoroutine(program)
        running.addCallbacks(task.results.append, lambda failure: failure.value).addCallback(end)

    async def call_back(self, function: Callable[[], object]) -> None:
        function()

    def if_lost(self, undo: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Results are never lost in this flavour."""

    async def close(self) -> None:
        closing = self._transport.close()
        await DeferredList(list(self._beside))
        await closing

    def _failed(self, failure: Failure) -> None:
        self._log.failure("a background task of the client failed", failure)


class TwistedStream:
    """A response whose body is read in pieces."""

    def __init__(self, body: BodyStream, reactor: Any) -> None:
        self._body = body
        self._reactor = reactor
        self._process = this_process()
        self._thread = get_ident()

    @property
    def status(self) -> int:
        return self._body.status

    @property
    def headers(self) -> Mapping[str, str]:
        return self._body.headers

    async def read(self, timeout_seconds: float, stop: Flag) -> bytes:
        if stop.is_set:
            raise Stopped
        if self._process is not this_process():
            raise ExchangeFailed("the connection is the parent process's", maybe_received=True)
        return await _Bounded(self._body.read(), self._reactor, timeout_seconds, stop).wait()

    def close(self) -> None:
        if self._process is not this_process():
            return  # the reactor is a copy that shares the parent's epoll descriptor
        if self._thread == get_ident():
            self._body.close()
        else:  # the garbage collector can close a watch in any thread
            self._reactor.callFromThread(self._body.close)


class _Bounded[T]:
    """Waits for a Deferred, and cancels it after the time-out or when ``stop`` is set.

    :ivar result: fires like the Deferred, or fails with :exc:`ExchangeFailed` or :exc:`Stopped`. Cancelling it also
        cancels the Deferred.
    """

    def __init__(self, work: Deferred[T], reactor: Any, timeout_seconds: float, stop: Flag) -> None:
        self.result: Deferred[T] = Deferred(lambda _: self._abort())
        self._work = work
        self._reactor = reactor
        self._thread = get_ident()
        self._timed_out = False
        self._stopped = False
        self._is_over = False
        self._timer: IDelayedCall | None = None
        if timeout_seconds != math.inf:
            self._timer = reactor.callLater(max(0.0, timeout_seconds), self._out_of_time)
        self._forget = stop.on_set(self._stop)
        work.addCallbacks(self._succeeded, self._failed)

    async def wait(self) -> T:
        """Wait for ``result``."""
        try:
            return await self.result
        except GeneratorExit:
            # The garbage collector closes coroutines in any order. A later one may set ``stop`` as it ends, which must
            # not resume this one.
            self._end()
            raise

    def _succeeded(self, value: T) -> None:
        if not self._is_over:
            self._end()
            self.result.callback(value)

    def _failed(self, failure: Failure) -> None:
        if self._is_over:
            return
        self._end()
        broken = failure.value
        if self._stopped:
            failure = Failure(Stopped())
        elif self._timed_out:
            maybe_received = not isinstance(broken, ExchangeFailed) or broken.maybe_received
            reason = str(broken) if isinstance(broken, ExchangeFailed) else "no response in time"
            failure = Failure(ExchangeFailed(reason, maybe_received=maybe_received, timed_out=True))
        self.result.errback(failure)

    def _out_of_time(self) -> None:
        self._timed_out = True
        self._work.cancel()  # calls _failed()

    def _stop(self) -> None:
        self._stopped = True
        if self._thread == get_ident():
            self._work.cancel()
        else:  # the garbage collector can end a cache in any thread
            self._reactor.callFromThread(self._work.cancel)

    def _abort(self) -> None:
        self._end()
        self._work.cancel()  # result then fails with CancelledError by itself

    def _end(self) -> None:
        self._is_over = True
        self._forget()
        if self._timer is not None and self._timer.active():
            self._timer.cancel()


def _is_cancellation(error: BaseException) -> bool:
    """Return whether an error only reports a cancellation, as that of ``gatherResults`` or of a request with treq."""
    wrapped = [error.subFailure] if isinstance(error, FirstError) else getattr(error, "reasons", None)
    if isinstance(wrapped, list) and wrapped:
        return all(isinstance(each, Failure) and each.value and _is_cancellation(each.value) for each in wrapped)
    return isinstance(error, CancelledError | ConnectingCancelledError)


async def _awaited[T](work: Callable[[], Awaitable[T] | T]) -> T:
    result = work()
    if isawaitable(result):
        awaited: T = await result
        return awaited
    return result
