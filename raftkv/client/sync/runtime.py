"""The blocking runtime: it runs the coroutines of a client in its worker, with non-blocking sockets.

The coroutines are interleaved only at their waits, as on any event loop. So any number of threads can use the client.
"""

import _thread
import inspect
import math
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import closing, suppress
from typing import Any, ClassVar, Final

from raftkv.client.fences.fencing import SCOPES, call_within
from raftkv.client.host.process import refuse_if_uwsgi_will_fork, this_process
from raftkv.client.operations.answers import Answer
from raftkv.client.results import ClientClosed
from raftkv.client.routing.addresses import UNIX_SCHEME
from raftkv.client.sending.call_runner import SETTLING_SECONDS, CallRunner
from raftkv.client.sending.http_call import HTTPRequest
from raftkv.client.sending.http_connections import Connections, Origin, Pipe, Progress, WireStream
from raftkv.client.sending.runtime import ExchangeFailed, Flag, Stopped, Task, monotonic_clock, set_tcp_options
from raftkv.client.sending.tls_pipe import TlsPipe
from raftkv.client.sync.waiting import READABLE, WRITABLE, sleep
from raftkv.client.sync.worker import SECONDS_TO_END, Cancelled, Job, Timer, Worker, pause
from raftkv.common.dialing.host_names import Dialing
from raftkv.common.dialing.socket_race import SocketRace
from raftkv.common.discovery.certificate_names import certificate_name
from raftkv.common.tls import ClientTls
from raftkv.errors import RaftKVError

_READ_BYTES: Final = 64 * 1024


class BlockingRuntime:
    """Runs the coroutines of one client.

    :param tls: for ``https`` addresses; ``None``: trust the system's certificates.
    """

    cancellation: ClassVar[type[BaseException]] = Cancelled
    waits_for_work: ClassVar[bool] = True

    def __init__(self, *, max_connections: int, connect_timeout_seconds: float, tls: ClientTls | None) -> None:
        self._worker = Worker()
        self.now = self._worker.now
        self._process = this_process()
        self._has_uwsgi = "uwsgi" in sys.modules
        self._connect_timeout_seconds = connect_timeout_seconds
        self._tls = tls or ClientTls()
        self._connections = Connections(self._dial, max_idle=max_connections, tls=self._tls)
        self._limits: dict[Job[Any], _Limit] = {}  # of the jobs that carry out an exchange
        self._spawned: dict[Flag, None] = {}  # set when the coroutine has ended
        self._callbacks: dict[Flag, list[BaseException]] = {}  # of each running callback: its end, and its error

    def __del__(self) -> None:
        if hasattr(self, "_connections"):
            self._worker.end()

    def is_over(self) -> bool:
        return False

    def run[T](self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine to its end.

        :param make: makes the coroutine.
        :raises StopIteration: the coroutine raised :exc:`StopAsyncIteration`.
        """
        if self._has_uwsgi:
            refuse_if_uwsgi_will_fork()
        return Job(self._worker, make).result()

    async def wait(self, signal: Flag, timeout_seconds: float) -> bool:
        job = self._job
        job.check()
        until = self.now() + timeout_seconds
        forget = signal.on_set(job.wake)
        try:
            while not signal.is_set and not job.is_cancelled and self.now() < until:
                await pause(until)
        finally:
            forget()
        job.check()
        return signal.is_set

    async def next_turn(self) -> None:
        await pause(0.0)
        self._job.check()

    def call_later(self, seconds: float, function: Callable[[], object]) -> Callable[[], object]:
        return Timer(self._worker, self.now() + seconds, function).cancel

    def exchange(self, send: HTTPRequest, stop: Flag) -> Coroutine[Any, Any, Answer]:
        progress = Progress()
        return self._limited(self._connections.exchange(send, progress), send.timeout_seconds, stop, progress)

    async def open(self, send: HTTPRequest, stop: Flag) -> BlockingStream:
        progress = Progress()
        opening = self._connections.open(send, progress)
        return BlockingStream(self, await self._limited(opening, send.timeout_seconds, stop, progress))

    def spawn(self, program: Coroutine[Any, Any, None]) -> None:
        if not self._worker.start():
            raise RuntimeError("can't start new thread")
        ended = Flag()
        self._spawned[ended] = None

        def end() -> None:
            del self._spawned[ended]
            ended.set()

        self._worker.post(Job(self._worker, lambda: program, end).begin)

    async def interruptible[T](self, work: Callable[[], Awaitable[T] | T], stop: Flag) -> T:
        task: Task[T] = Task()
        self._job.call_in_caller(lambda: _run_work(work, task))
        await self.wait(task.ended, math.inf)
        if task.error is None:
            return task.results[0]
        try:
            raise task.error
        finally:
            task.error = None  # its traceback refers to this frame

    def start_work[T](self, work: Callable[[], Awaitable[T] | T]) -> Task[T]:
        job = self._job
        task: Task[T] = Task()
        task.cancel = lambda: task.end(Stopped()) if job.is_abandoned else None
        if job.has_caller or job.is_abandoned:
            # The job removes its fence itself, unless the exception of a signal handler interrupts just that.
            job.call_in_caller(lambda: call_within(SCOPES.get(), _run_work, work, task))
            return task
        try:
            # A daemon, since Python waits for other threads before it runs the exit handler that stops this one.
            threading.Thread(target=_run_work, args=(work, task), name="raftkv-leader", daemon=True).start()
        except RuntimeError as error:  # there are too many threads
            task.end(error)
        return task

    def launch(self, make: Callable[[], Coroutine[Any, Any, None]]) -> Task[None]:
        if not self._worker.start():
            raise RuntimeError("can't start new thread")
        task: Task[None] = Task()
        job = Job(self._worker, make, task.end)
        task.cancel = job.cancel
        self._worker.post(job.begin)
        return task

    def call_in_caller(self, function: Callable[[], None]) -> None:
        """Call a function in the thread that waits for the current job, without waiting for it."""
        self._job.call_in_caller(function)

    async def call_back(self, function: Callable[[], object]) -> None:
        errors: list[BaseException] = []
        done = Flag()

        def run() -> None:
            try:
                function()
            except BaseException as error:
                errors.append(error)
            done.set()

        _thread.start_new_thread(run, ())
        self._callbacks[done] = errors
        try:
            await self.wait(done, math.inf)
        finally:
            del self._callbacks[done]
        if errors:
            raise errors.pop()

    def if_lost(self, undo: Callable[[], Coroutine[Any, Any, object]]) -> None:
        self._job.undo = undo

    async def close(self) -> None:
        self._connections.close()
        while self._spawned:
            if not await self.wait(next(iter(self._spawned)), SETTLING_SECONDS):
                for done, errors in self._callbacks.items():  # one of them may have called this method
                    errors.append(ClientClosed())
                    done.set()
        self._worker.end()

    @property
    def _job(self) -> Job[Any]:
        """The job that runs at the moment."""
        job = self._worker.current
        if job is None:
            raise RuntimeError("the coroutine does not run in the worker of its client")
        return job

    # -- time limits of an exchange ------------------------------------------------------------------------------------

    async def _limited[T](
        self, work: Coroutine[Any, Any, T], timeout_seconds: float, stop: Flag, progress: Progress
    ) -> T:
        """Await the reads and writes of a job, and end them after a time, and when ``stop`` is set."""
        try:
            if self._process is not this_process():
                raise ExchangeFailed("the connection belongs to the parent process", maybe_received=True)
            job = self._job
            job.check()
            if stop.is_set:
                raise Stopped
        except BaseException:
            work.close()
            raise
        self._limits[job] = limit = _Limit(job, self.now() + timeout_seconds, stop)
        forget = stop.on_set(job.wake)
        try:
            return await work
        except ExchangeFailed as failed:
            job.check()
            if not stop.is_set and self.now() < limit.deadline:
                raise
            reason = failed
        finally:
            forget()
            del self._limits[job]
        if stop.is_set:
            raise Stopped
        raise ExchangeFailed(progress.step, maybe_received=progress.is_sent, timed_out=True) from reason

    async def until(self, connected: socket.socket, event: int, deadline: float = math.inf) -> None:
        """Wait for an event of a socket, within the limit of the current exchange. It may not have happened.

        :raises OSError: the time is over, or the exchange was stopped.
        """
        worker = self._worker
        job = self._job
        limit = self._limits[job]
        deadline = min(deadline, limit.deadline)
        if not limit.is_stopped and self.now() < deadline:
            descriptor = connected.fileno()
            if descriptor < 0:
                raise OSError("the connection was closed")
            worker.watch(descriptor, event, job)
            try:
                await pause(deadline)
            finally:
                worker.unwatch(descriptor, job)
        if limit.is_stopped or self.now() >= deadline:
            raise TimeoutError("the time is over")

    # -- connections ---------------------------------------------------------------------------------------------------

    async def _dial(self, origin: Origin, progress: Progress) -> Pipe:
        if origin.scheme == UNIX_SCHEME:
            return self._dial_unix(origin.host)
        dialing = progress.dialing = Dialing(origin.host, origin.port)
        with dialing.look_up(self._job.wake) as seconds:
            until = self.now() + seconds
            while dialing.is_looking_up and self.now() < until:
                await self._first_writable((), until)
        while True:
            pipe = _SocketPipe(self, await self._race(dialing))
            if origin.scheme != "https":
                return pipe
            try:
                encrypted = TlsPipe(pipe, self._tls.context(), certificate_name(origin.host, origin.port))
                pipe.deadline = self.now() + self._connect_timeout_seconds * progress.handshake_factor
                await encrypted.handshake()
                pipe.deadline = math.inf
                return encrypted
            except BaseException as error:
                pipe.close()
                if not isinstance(error, OSError):
                    raise
                dialing.handshake_failed(error)

    def _dial_unix(self, path: str) -> Pipe:
        if sys.platform == "win32":
            raise OSError("this system has no UNIX sockets")
        connecting = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            self._process.owns(connecting)
            connecting.setblocking(False)
            connecting.connect(path)  # never waits: with a full backlog, it fails
        except BaseException:
            connecting.close()
            raise
        return _SocketPipe(self, connecting)

    async def _race(self, dialing: Dialing) -> socket.socket:
        with closing(SocketRace(dialing, self._connect_timeout_seconds, self._process.owns)) as race:
            while True:
                until = self.now() + race.advance()
                if (writable := await self._first_writable(race.pending, until)) and race.finish(writable):
                    set_tcp_options(writable)
                    return writable

    async def _first_writable(self, sockets: Iterable[socket.socket], until: float) -> socket.socket | None:
        """Like :meth:`until`, for any number of sockets; return the one that has ended the wait, if any."""
        worker, job = self._worker, self._job
        limit = self._limits[job]
        by_descriptor = {each.fileno(): each for each in sockets}
        if not limit.is_stopped:
            try:
                for descriptor in by_descriptor:
                    worker.watch(descriptor, WRITABLE, job)
                await pause(min(until, limit.deadline))
            finally:
                for descriptor in by_descriptor:
                    worker.unwatch(descriptor, job)
        if limit.is_stopped or self.now() >= limit.deadline:
            raise TimeoutError("the time is over")
        return by_descriptor.get(worker.ready_descriptor)


def _run_work[T](work: Callable[[], Awaitable[T] | T], task: Task[T]) -> None:
    try:
        result = work()
        if inspect.isawaitable(result):
            raise TypeError("the blocking client expects a function, got a coroutine")
        task.results.append(result)
    except BaseException as error:
        task.end(error)
    else:
        task.end()


def run[T](runner: CallRunner, make: Callable[[], Awaitable[T]]) -> T:
    """Run a coroutine of a blocking client to its end; see :meth:`BlockingRuntime.run`."""
    runtime = runner.runtime
    if not isinstance(runtime, BlockingRuntime):
        raise TypeError("this object belongs to another flavour of the client")
    return runtime.run(make)  # type: ignore[arg-type]  # the calls over HTTP return coroutines


def leave[T](
    runner: CallRunner,
    make: Callable[[], Coroutine[Any, Any, T]],
    add_hook: Callable[[Callable[[], Coroutine[Any, Any, T]]], Callable[[], Coroutine[Any, Any, T]]],
) -> T:
    """Run the coroutine that ends a ``with`` block, even if the caller is interrupted before it starts.

    :param add_hook: wraps ``make``. It is called here, since that call can be interrupted too.
    """
    started: list[None] = []
    ended: list[None] = []

    def make_noted() -> Coroutine[Any, Any, T]:
        started.append(None)
        return make()

    def run_later() -> None:
        with suppress(RaftKVError):  # a lock or lease ends by itself
            run(runner, make_noted)
        ended.append(None)

    try:
        return run(runner, add_hook(make_noted))
    except BaseException:
        if not started:
            try:
                _thread.start_new_thread(run_later, ())
            except RuntimeError:  # the interpreter is shutting down, or there are too many threads
                run_later()
            now = monotonic_clock()
            until = now() + SECONDS_TO_END
            while not ended and now() < until:
                sleep(0.001)
        raise


class _Limit:
    """Limits the waits of one exchange.

    :ivar deadline: on the clock of the runtime.
    """

    __slots__ = ("_job", "_stop", "deadline")

    def __init__(self, job: Job[Any], deadline: float, stop: Flag) -> None:
        self._job = job
        self._stop = stop
        self.deadline = deadline

    @property
    def is_stopped(self) -> bool:
        """Whether the flag of the exchange is set, or its caller was interrupted."""
        return self._stop.is_set or self._job.is_cancelled


class BlockingStream:
    """A response whose body is read in pieces."""

    def __init__(self, runtime: BlockingRuntime, stream: WireStream) -> None:
        self._runtime = runtime
        self._stream = stream

    @property
    def status(self) -> int:
        return self._stream.status

    @property
    def headers(self) -> Mapping[str, str]:
        return self._stream.headers

    async def read(self, timeout_seconds: float, stop: Flag) -> bytes:
        return await self._runtime._limited(self._stream.piece(), timeout_seconds, stop, Progress(is_sent=True))

    def close(self) -> None:
        self._stream.close()


class _SocketPipe:
    """A connection. Its waits end with the limit of the current exchange.

    :ivar deadline: an earlier end of the waits, on the clock of the runtime.
    """

    def __init__(self, runtime: BlockingRuntime, connected: socket.socket) -> None:
        self._runtime = runtime
        self._socket = connected
        self.deadline = math.inf

    async def write(self, data: bytes) -> None:
        if self._runtime._worker.defers_writes:
            await pause(0.0)  # until the other jobs of this turn are ready to send: the node then serves them together
        rest: bytes | memoryview = data
        while True:
            try:
                sent = self._socket.send(rest)
            except BlockingIOError:
                await self._runtime.until(self._socket, WRITABLE, self.deadline)
                continue
            if sent == len(rest):
                return
            rest = memoryview(rest)[sent:]

    async def read(self) -> bytes:
        while True:
            await self._runtime.until(self._socket, READABLE, self.deadline)
            try:
                return self._socket.recv(_READ_BYTES)
            except BlockingIOError:
                continue

    def is_quiet(self) -> bool:
        try:
            self._socket.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    def close(self) -> None:
        this_process()  # in the child of a fork, this replaces the parent's connections first
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        with suppress(OSError):
            self._runtime._worker.close_socket(self._socket)
