"""The runtime for asyncio."""

import asyncio
import inspect
import math
import sys
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Any, ClassVar, Final

from raftkv.client.aio.timeouts import is_under_freezegun, timeout
from raftkv.client.host.process import this_process
from raftkv.client.operations.answers import Answer
from raftkv.client.routing.addresses import UNIX_SCHEME
from raftkv.client.sending.http_call import HTTPRequest
from raftkv.client.sending.http_connections import Connections, Origin, Progress, WireStream
from raftkv.client.sending.runtime import ExchangeFailed, Flag, Stopped, Task, monotonic_clock, set_tcp_options
from raftkv.common.dialing.asyncio_race import race
from raftkv.common.dialing.host_names import Dialing
from raftkv.common.discovery.certificate_names import certificate_name
from raftkv.common.tls import ClientTls

_READ_BYTES: Final = 256 * 1024  # as for a plain protocol; each read costs two turns of the loop
_HELD_BYTES: Final = 2 * _READ_BYTES  # unread, before a connection is paused


class _ThreadState(threading.local):
    """The connections of a thread share a buffer, from which each read is copied at once.

    A connection must not keep it: its event loop may continue in another thread.
    """

    def __init__(self) -> None:
        self.buffer = memoryview(bytearray(_READ_BYTES))


_thread: Final = _ThreadState()


class AsyncioRuntime:
    """Runs the coroutines of one client in the calling tasks, in the event loop in which it is first used.

    :param tls: for ``https`` addresses; ``None``: trust the system's certificates.
    """

    cancellation: ClassVar[type[BaseException]] = asyncio.CancelledError
    waits_for_work: ClassVar[bool] = True

    def __init__(self, *, max_connections: int, connect_timeout_seconds: float, tls: ClientTls | None) -> None:
        self.now = monotonic_clock()
        self._connect_timeout_seconds = connect_timeout_seconds
        self._tls = tls or ClientTls()
        self._connections = Connections(self._dial, max_idle=max_connections, tls=self._tls)
        self._beside: set[asyncio.Task[None]] = set()
        self._launched: set[asyncio.Task[None]] = set()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._until_loop_ends: AsyncGenerator[None] | None = None

    def is_over(self) -> bool:
        loop = _running_loop()
        if loop is None or loop is self._loop:  # without a loop, the clock still works
            return False
        with this_process().lock:
            if self._loop is None:
                self._loop = loop
                return False
        if self._loop.is_running():
            raise RuntimeError(
                "the client is in use in another event loop that is running; make a client for each loop"
            )
        return True

    async def wait(self, signal: Flag, timeout_seconds: float) -> bool:
        if signal.is_set:
            return True
        woken: asyncio.Future[None] = _need_loop().create_future()
        forget = signal.on_set(partial(_wake, woken))
        try:
            if timeout_seconds == math.inf:
                await woken
            else:
                async with timeout(max(0.0, timeout_seconds)):
                    await woken
        except TimeoutError:
            pass
        finally:
            forget()
        return signal.is_set

    async def next_turn(self) -> None:
        await asyncio.sleep(0)

    def call_later(self, seconds: float, function: Callable[[], object]) -> Callable[[], object]:
        return _need_loop().call_later(seconds, function).cancel

    async def exchange(self, send: HTTPRequest, stop: Flag) -> Answer:
        _need_loop()
        progress = Progress()
        return await _bounded(self._connections.exchange(send, progress), send.timeout_seconds, stop, progress)

    async def open(self, send: HTTPRequest, stop: Flag) -> AsyncioStream:
        _need_loop()
        progress = Progress()
        opening = self._connections.open(send, progress)
        return AsyncioStream(await _bounded(opening, send.timeout_seconds, stop, progress))

    def spawn(self, program: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(program)
        self._beside.add(task)  # the loop itself keeps only weak references
        task.add_done_callback(self._beside.discard)

    async def interruptible[T](self, work: Callable[[], Awaitable[T] | T], stop: Flag) -> T:
        task = asyncio.ensure_future(_awaited(work))
        forget = stop.on_set(task.cancel)
        try:
            return await task
        except asyncio.CancelledError:
            current = asyncio.current_task()
            if stop.is_set and not (current is not None and current.cancelling()):
                raise Stopped from None
            raise
        finally:
            forget()

    def start_work[T](self, work: Callable[[], Awaitable[T] | T]) -> Task[T]:
        task: Task[T] = Task()

        async def run() -> BaseException | None:
            try:
                task.results.append(await _awaited(work))
            except (SystemExit, KeyboardInterrupt) as error:  # they would end the loop before the resignation
                return error
            return None

        def cancel() -> None:
            task.is_cancelled |= bool(witness.cancelling()) or running.cancel(task.cancel_message)

        def end(_: object) -> None:
            if running.cancelled():
                task.end(Stopped() if task.is_cancelled else asyncio.CancelledError())
            else:
                task.end(running.exception() or running.result())

        running = asyncio.create_task(run())
        running.add_done_callback(end)
        # Shows whether all tasks were cancelled, as by asyncio.run(). A second cancellation would hit the cleanup.
        witness = asyncio.create_task(asyncio.wait([running]))
        task.cancel = cancel
        return task

    def launch(self, make: Callable[[], Coroutine[Any, Any, None]]) -> Task[None]:
        task: Task[None] = Task()
        running = _need_loop().create_task(make())
        self._launched.add(running)
        running.add_done_callback(self._launched.discard)
        running.add_done_callback(lambda done: task.end(None if done.cancelled() else done.exception()))
        task.cancel = running.cancel
        return task

    async def call_back(self, function: Callable[[], object]) -> None:
        function()

    def if_lost(self, undo: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Results are never lost in this flavour."""

    async def close(self) -> None:
        self._connections.close()
        if self._until_loop_ends is not None:
            await self._until_loop_ends.aclose()
        beside = self._beside - {asyncio.current_task()}
        if beside:
            await asyncio.wait(beside)

    async def _close_with_loop(self) -> AsyncGenerator[None]:
        """Close the idle connections when ``asyncio.run`` ends, which closes all asynchronous generators."""
        try:
            yield
        finally:
            self._connections.close()

    async def _dial(self, origin: Origin, progress: Progress) -> _ProtocolPipe:
        if self._until_loop_ends is None:
            self._until_loop_ends = self._close_with_loop()
            await anext(self._until_loop_ends)
        if origin.scheme == UNIX_SCHEME:
            if sys.platform == "win32":
                raise OSError("this system has no UNIX sockets")
            async with timeout(self._connect_timeout_seconds):
                return (await _need_loop().create_unix_connection(_ProtocolPipe, origin.host))[1]
        dialing = progress.dialing = Dialing(origin.host, origin.port)
        resolved = Flag()
        with dialing.look_up(resolved.set) as seconds:
            if seconds:
                await self.wait(resolved, seconds)
        tls = self._tls.context() if origin.scheme == "https" else None
        name = certificate_name(origin.host, origin.port) if tls else None
        while True:
            connected = await race(dialing, self._connect_timeout_seconds, this_process().owns, timeout)
            set_tcp_options(connected)
            # asyncio's own limit for a handshake runs on the clock of the loop. Qt's loop refuses an infinite one.
            no_limit = math.inf if tls and is_under_freezegun() else None
            try:
                async with timeout(self._connect_timeout_seconds * progress.handshake_factor if tls else None):
                    _, pipe = await _need_loop().create_connection(
                        _ProtocolPipe, sock=connected, ssl=tls, server_hostname=name, ssl_handshake_timeout=no_limit
                    )
            except OSError as error:
                dialing.handshake_failed(error)
            else:
                return pipe


class AsyncioStream:
    """A response whose body is read in pieces."""

    def __init__(self, stream: WireStream) -> None:
        self._stream = stream

    @property
    def status(self) -> int:
        return self._stream.status

    @property
    def headers(self) -> Mapping[str, str]:
        return self._stream.headers

    async def read(self, timeout_seconds: float, stop: Flag) -> bytes:
        return await _bounded(self._stream.piece(), timeout_seconds, stop, Progress(is_sent=True))

    def close(self) -> None:
        self._stream.close()


class _ProtocolPipe(asyncio.BufferedProtocol):
    """A connection, which is paused while its data is not read. asyncio's streams would copy it more often."""

    _transport: Any

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._process = this_process()
        self._received: list[bytes] = []
        self._held_bytes = 0
        self._reader: asyncio.Future[None] | None = None
        self._problem: Exception | None = None
        self._has_ended = False

    def fileno(self) -> int:
        """Return the descriptor of its socket; negative if it is closed."""
        connected = self._transport.get_extra_info("socket")
        return -1 if connected is None else int(connected.fileno())

    async def write(self, data: bytes) -> None:
        if not self._transport.is_closing():  # otherwise the next read has the reason
            self._transport.write(data)

    async def read(self) -> bytes:
        if self._loop is not asyncio.get_running_loop():  # a watch continues in the next loop with a new connection
            raise OSError("the event loop of the connection has ended")
        if not self._received and not self._has_ended:
            self._reader = self._loop.create_future()
            try:
                await self._reader
            finally:
                self._reader = None
        if not self._received and self._problem is not None:
            raise copy(self._problem)  # the original would get a traceback that refers to this object
        if self._held_bytes >= _HELD_BYTES and not self._transport.is_closing():
            self._transport.resume_reading()
        received, self._received, self._held_bytes = self._received, [], 0
        return b"".join(received)

    def is_quiet(self) -> bool:
        return not (self._received or self._has_ended or self._transport.is_closing())

    def close(self) -> None:
        if self._process is this_process():  # otherwise the loop is a copy that shares the parent's epoll descriptor
            _call_in(self._loop, self._transport.abort)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._process.owns(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        return _thread.buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._received.append(bytes(_thread.buffer[:nbytes]))
        self._held_bytes += nbytes
        # uvloop drops the rest of a paused TLS connection at its end. A waiting reader takes the data in the next turn.
        if self._held_bytes >= _HELD_BYTES and self._reader is None:
            self._transport.pause_reading()
        self._wake()

    def eof_received(self) -> None:
        self.connection_lost(None)  # asyncio would first wait until the request is sent

    def connection_lost(self, exc: Exception | None) -> None:
        self._has_ended, self._problem = True, exc
        self._wake()

    def _wake(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)


async def _bounded[T](work: Coroutine[Any, Any, T], timeout_seconds: float, stop: Flag, progress: Progress) -> T:
    """Await a coroutine, and cancel it after the time-out or when ``stop`` is set."""
    if stop.is_set:
        work.close()
        raise Stopped
    try:
        async with timeout(max(0.0, timeout_seconds)) as scope:
            forget = stop.on_set(partial(_call_in, asyncio.get_running_loop(), partial(_expire, scope)))
            try:
                return await work
            finally:
                forget()
    except TimeoutError:
        pass
    if stop.is_set:
        raise Stopped
    raise ExchangeFailed(progress.step, maybe_received=progress.is_sent, timed_out=True)


def _expire(scope: asyncio.Timeout) -> None:
    with suppress(RuntimeError):  # it has expired, or its block has ended since another thread set the stop
        scope.reschedule(asyncio.get_running_loop().time())


def _wake(woken: asyncio.Future[None]) -> None:
    """End a wait, from any thread."""
    if woken.get_loop() is not _running_loop():
        _call_in(woken.get_loop(), partial(_wake, woken))
    elif not woken.done():
        woken.set_result(None)


def _call_in(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Call a function in a loop, from any thread; not at all if the loop is closed."""
    if loop is _running_loop():
        function()
    else:
        with suppress(RuntimeError):  # it is closed
            loop.call_soon_threadsafe(function)


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def _need_loop() -> asyncio.AbstractEventLoop:
    """Return the running loop."""
    loop = _running_loop()
    if loop is None:
        raise RuntimeError(
            "no event loop runs in this process; the child of a fork has to start its own: asyncio.run()"
        )
    return loop


async def _awaited[T](work: Callable[[], Awaitable[T] | T]) -> T:
    result = work()
    if inspect.isawaitable(result):
        awaited: T = await result
        return awaited
    return result
