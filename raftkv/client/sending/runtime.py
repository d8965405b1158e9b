"""The interface between the flavours of the client and the code that they share: waiting, sending, and the clock.

The shared code consists of coroutines that only await the methods of a :class:`Runtime`. On Twisted these return
Deferreds, on asyncio they suspend the task, and in the blocking flavour they block. Between two waits, no other
coroutine of the same client runs, so the shared code needs no locks.
"""

import math
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar, Final, Protocol

from raftkv.client.host.call_hook import ATTEMPTS
from raftkv.client.operations.answers import Answer
from raftkv.client.sending.http_call import HTTPRequest

# TCP keepalives, which detect a dead host while the client only waits for a response.
_PROBE_AFTER_SECONDS: Final = 10
_PROBE_EVERY_SECONDS: Final = 5
_PROBES: Final = 3
_MAX_WHOLE_BYTES: Final = 1024 * 1024


class ExchangeFailed(Exception):
    """There was no complete response.

    :ivar maybe_received: whether a server may have received the request.
    :ivar timed_out: whether the reason is a time-out.
    :ivar is_refusal: whether the reason is a certificate that one side has refused.
    """

    def __init__(self, reason: str, *, maybe_received: bool, timed_out: bool = False, is_refusal: bool = False) -> None:
        super().__init__(reason)
        self.maybe_received = maybe_received
        self.timed_out = timed_out
        self.is_refusal = is_refusal


class ResponseTooLarge(ExchangeFailed):
    """The body of a response exceeds the client's limit."""

    def __init__(self) -> None:
        super().__init__("the response is too large", maybe_received=True)


class Stopped(Exception):
    """The ``stop`` of a wait was set."""


class Flag:
    """A flag that is set once and calls back, in any thread."""

    __slots__ = ("_callbacks", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        self._callbacks: dict[object, Callable[[], object]] = {}

    @property
    def is_awaited(self) -> bool:
        """Whether a callback waits for it."""
        return bool(self._callbacks)

    def set(self) -> None:
        """Set the flag, and call the callbacks. Does nothing the second time."""
        self.is_set = True
        # One by one: if another thread adds a callback meanwhile, either thread may call it, but only one does.
        while self._callbacks:
            try:
                _, callback = self._callbacks.popitem()
            except KeyError:
                return
            callback()

    def on_set(self, callback: Callable[[], object]) -> Callable[[], None]:
        """Call a function when the flag is set; at once if it is set already.

        :return: removes the callback. Calling it again, or too late, does nothing.
        """
        handle = object()
        self._callbacks[handle] = callback
        if self.is_set and self._callbacks.pop(handle, None) is not None:
            callback()
        return lambda: self._callbacks.pop(handle, None) and None


class Task[T]:
    """A function or coroutine that runs beside its owner.

    :ivar cancel: cancels it, if the flavour can. It may continue for any time.
    :ivar cancel_message: for the ``CancelledError`` that a function of the user gets with asyncio.
    :ivar is_cancelled: whether a function of the user was cancelled before its end.
    :ivar results: has its result, once it has returned.
    """

    def __init__(self) -> None:
        self.ended = Flag()
        self.cancel: Callable[[], object] = bool
        self.cancel_message: object = None
        self.is_cancelled = False
        self.results: list[T] = []
        self.error: BaseException | None = None

    def end(self, error: BaseException | None = None) -> None:
        """Note its end; from any thread."""
        self.error = error
        self.cancel = bool  # avoids a reference cycle
        self.ended.is_set = True  # before any call: after an interrupt there, nothing else could end the task
        self.ended.set()


class Stream(Protocol):
    """A response whose body is read in pieces."""

    @property
    def status(self) -> int:
        """The status code."""
        ...

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers, by name in lower case."""
        ...

    async def read(self, timeout_seconds: float, stop: Flag) -> bytes:
        """Wait for the next piece; empty at the end of the body.

        A stream that is not read buffers a limited amount, and then pauses the connection.

        :raises ExchangeFailed: the connection was lost, or the time is over.
        :raises Stopped: ``stop`` was set.
        """
        ...

    def close(self) -> None:
        """Close the connection; at any time, from any thread."""
        ...


class Runtime(Protocol):
    """Implemented by each flavour."""

    cancellation: ClassVar[type[BaseException]]  #: raised by the wait of a coroutine that is cancelled
    waits_for_work: ClassVar[bool]  #: whether a stopping ``lead`` waits for its function without a limit

    def is_over(self) -> bool:
        """Return whether its event loop has ended, so that a new runtime is needed.

        :raises RuntimeError: its event loop still runs, and is not the current one.
        """
        ...

    def now(self) -> float:
        """Return the time in seconds, on a monotonic clock."""
        ...

    async def wait(self, signal: Flag, timeout_seconds: float) -> bool:
        """Wait for a flag.

        :return: whether it is set; ``False`` after the time-out.
        """
        ...

    async def next_turn(self) -> None:
        """Let the other coroutines run that can do so now."""
        ...

    def call_later(self, seconds: float, function: Callable[[], object]) -> Callable[[], object]:
        """Call a function after a finite time, between two steps of the coroutines. It costs less than a coroutine.

        Under freezegun, asyncio calls it too early or never.

        :return: cancels the call; only allowed before it.
        """
        ...

    async def exchange(self, send: HTTPRequest, stop: Flag) -> Answer:
        """Send a request and read the whole response, within the request's time-out.

        :raises ExchangeFailed: there was no complete response.
        :raises Stopped: ``stop`` was set.
        """
        ...

    async def open(self, send: HTTPRequest, stop: Flag) -> Stream:
        """Send a request on a separate connection, and read only the headers of the response.

        :raises ExchangeFailed: there was no response.
        :raises Stopped: ``stop`` was set.
        """
        ...

    def spawn(self, program: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. :meth:`close` waits for it."""
        ...

    async def interruptible[T](self, work: Callable[[], Awaitable[T] | T], stop: Flag) -> T:
        """Run a function of the user, and cancel it when ``stop`` is set. The blocking flavour cannot cancel it.

        :raises Stopped: it was cancelled.
        """
        ...

    def start_work[T](self, work: Callable[[], Awaitable[T] | T]) -> Task[T]:
        """Start a function of the user. If a cancellation ends it, its error is :exc:`Stopped`.

        The blocking flavour runs it in the thread of the caller, or without a caller in a new thread.
        """
        ...

    def launch(self, make: Callable[[], Coroutine[Any, Any, None]]) -> Task[None]:
        """Start a coroutine that reports its own errors. :meth:`close` does not wait for it."""
        ...

    async def call_back(self, function: Callable[[], object]) -> None:
        """Call a function of the user. In the blocking flavour it runs in another thread, so it can use the client."""
        ...

    def if_lost(self, undo: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Set the coroutine that reverts the call, for the case that its result does not reach the caller.

        This happens only in the blocking flavour, if a signal handler raises an exception at that moment.
        """
        ...

    async def close(self) -> None:
        """Close all idle connections, and wait for the coroutines in the background."""
        ...


def spawn(runtime: Runtime, program: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine in the background.

    :raises RuntimeError: no thread could be started for it; the coroutine was closed.
    """
    outer = ATTEMPTS.set(None)  # keepalives are no attempts of the call that starts them
    try:
        runtime.spawn(program)
    except RuntimeError:
        program.close()
        raise
    finally:
        ATTEMPTS.reset(outer)


async def read_whole(stream: Stream, timeout_seconds: float, stop: Flag) -> Answer:
    """Read a short response to its end, such as an error that came instead of a stream."""
    parts: list[bytes] = []
    size = 0
    while part := await stream.read(timeout_seconds, stop):
        parts.append(part)
        size += len(part)
        if size > _MAX_WHOLE_BYTES:
            raise ExchangeFailed("the response is too large", maybe_received=True)
    return Answer(status=stream.status, headers=stream.headers, body=b"".join(parts))


async def wait_for_any(runtime: Runtime, flags: Iterable[Flag], timeout_seconds: float) -> bool:
    """Wait until one of several flags is set; return ``False`` after the time-out."""
    woken = Flag()
    registered = [flag.on_set(woken.set) for flag in flags]
    try:
        return await runtime.wait(woken, timeout_seconds)
    finally:
        for forget in registered:
            forget()


def seconds_or_forever(seconds: float | None) -> float:
    """Return a time limit that a user gave; ``None`` is infinite."""
    return math.inf if seconds is None else seconds


def set_tcp_options(connected: socket.socket | None) -> None:
    """Disable Nagle's algorithm, and enable TCP keepalives."""
    if connected is None:
        return
    with suppress(OSError):
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (
            ("TCP_KEEPIDLE", _PROBE_AFTER_SECONDS),
            ("TCP_KEEPINTVL", _PROBE_EVERY_SECONDS),
            ("TCP_KEEPCNT", _PROBES),
        ):
            if hasattr(socket, name):
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def monotonic_clock() -> Callable[[], float]:
    """Return a monotonic clock; on Linux, one that also runs while the machine is suspended.

    With a clock that can be set back or stops, a write could be repeated after its session expired, and an expired
    lease would count as valid.
    """
    if sys.platform == "linux" and hasattr(time, "CLOCK_BOOTTIME"):
        return partial(time.clock_gettime, time.CLOCK_BOOTTIME)
    if sys.platform != "win32" and hasattr(time, "clock_gettime"):  # freezegun replaces time.monotonic
        return partial(time.clock_gettime, time.CLOCK_MONOTONIC)
    return time.monotonic


def reactor_clock(reactor: Any) -> Callable[[], float]:
    """Return the clock for a reactor: its own in tests, else :func:`monotonic_clock`."""
    if sys.modules.get("twisted.internet.reactor") is not reactor:
        seconds: Callable[[], float] = reactor.seconds
        return seconds
    return monotonic_clock()
