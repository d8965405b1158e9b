"""Runs the calls of a blocking client in one worker thread, which no exception from outside can interrupt.

A signal handler can raise between any two instructions of the main thread, and some libraries raise exceptions in other
threads. A call that was interrupted at an arbitrary point could leave a sequence number, connection or lock in a wrong
state. So the worker runs the calls as coroutines while their callers wait. An interrupted caller gets its exception at
once, and the call is cancelled: as in asyncio, it notices at its next wait.

The code that runs in the caller's thread has to survive an exception at any point. It changes shared state only by
single calls of functions written in C, which Python does not interrupt. ``threading.Event`` and ``Thread`` are written
in Python.

Under gevent or eventlet, the worker is a green thread; see :mod:`raftkv.client.sync.waiting`.
"""

import _thread
import atexit
import errno
import math
import select
import socket
import sys
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from queue import Empty
from types import BuiltinFunctionType, coroutine
from typing import Any, Final
from weakref import WeakSet

from raftkv.client.host.call_hook import ATTEMPTS
from raftkv.client.host.process import on_fork, this_process
from raftkv.client.sending.reporting import LOGGER, write_to_logging
from raftkv.client.sending.runtime import monotonic_clock
from raftkv.client.sync.waiting import (
    READABLE,
    Mailbox,
    is_green,
    make_mailbox,
    make_poll,
    next_item,
    sleep_natively,
    wake_callers,
)
from raftkv.errors import OutcomeUnknown

# How long an interrupted caller waits until its call has ended. Only last requests, such as the release of a lock, take
# that long.
SECONDS_TO_END: Final = 1.0
_END_CHECK_SECONDS: Final = 0.0005  # how often a fork checks whether an idle thread has ended
_MAX_POLL_SECONDS: Final = 3600.0
_MAX_POSTPONED_TURNS: Final = 3  # for which a request waits to be sent together with others
_TAKE_OVER_SECONDS: Final = (
    0.05  # how often a caller that cannot start a thread checks whether another one runs its job
)


class Cancelled(BaseException):
    """The caller was interrupted. It is raised once, so that the call can wait again to clean up."""


class Worker:
    """An event loop in a thread, which starts when there is a job.

    :ivar current: the job that runs at the moment.
    """

    def __init__(self) -> None:
        self.now = monotonic_clock()
        self.current: Job[Any] | None = None
        self.paused: dict[Job[Any] | Timer, float] = {}  #: until when
        self.ready_descriptor = -1  #: whose event has resumed the current job, if any
        self.unfinished = 0  #: jobs
        self.defers_writes = False  #: while several posted functions are called, each of which may begin a call
        self.finished_callers: list[Mailbox] = []  #: to wake at the end of the turn
        self._process = this_process()
        self._ready: deque[Callable[[], object]] = deque()  # functions to call; any thread may append
        self._sockets: dict[int, tuple[Job[Any], int]] = {}  # which job waits for which event, by file descriptor
        self._running = _thread.allocate_lock()  # held by the thread that runs the jobs
        self._host: int | None = None  # the native thread, if the worker is a green one
        self._is_in_caller = False  # no thread could be started
        self._is_asleep = False
        self._is_ending = False
        self._is_closed = False  # no later thread stays when it is idle
        self._postponed_turns = 0  # in a row, in which jobs that were due were not resumed
        self._alarm, self._bell = socket.socketpair()  # data in it ends the sleep
        for end in (self._alarm, self._bell):
            end.setblocking(False)
            self._process.owns(end)
        self._rings_atomically = isinstance(self._bell.send, BuiltinFunctionType)  # not the method of a green socket
        self._thread = 0  # that runs the jobs, as `_identify` returns it
        self._identify = _thread.get_ident
        _workers.add(self)

    def __del__(self) -> None:
        self._alarm.close()
        self._bell.close()

    def post(self, function: Callable[[], object]) -> None:
        """Call a function in the worker; from any thread."""
        self._ready.append(function)
        if self._is_asleep:
            try:
                # Other callers need not ring too, if no signal handler can run between these two lines.
                self._is_asleep = not self._rings_atomically
                self._bell.send(b".")
            except OSError:  # it is full, or the parent's
                pass

    def start(self) -> bool:
        """Start the thread if it does not run.

        :return: ``False`` if no thread can be started.
        """
        if sys.is_finalizing():  # all other threads have stopped
            return False
        if not self._running.locked():
            self._host = _thread.get_native_id() if is_green(_thread.start_new_thread) else None
            try:
                _thread.start_new_thread(self._run, ())  # if two callers do this, one thread ends at once
            except RuntimeError:  # the interpreter is shutting down, or there are too many threads
                return False
        return not self._is_in_caller

    def mailbox(self) -> Mailbox:
        """Make a queue for the calling thread to wait for."""
        return make_mailbox(self._is_here)

    def _is_here(self) -> bool:
        return self._host == _thread.get_native_id()

    def run_until(self, told: Mailbox) -> None:
        """Run the jobs in the calling thread until there is an item in the queue."""
        while told.empty():
            if not sys.is_finalizing() and not self._running.acquire(timeout=_TAKE_OVER_SECONDS):
                continue
            self._take_over()
            self._is_in_caller = True
            try:
                while told.empty():
                    if not self._turn():
                        raise RuntimeError("this is the child of a fork, and the call is the parent's")
            finally:
                self._is_in_caller, self._thread = False, 0
                with suppress(RuntimeError):  # not locked
                    self._running.release()

    def end(self) -> None:
        """End the thread when all jobs have ended. The next job starts another one, which ends likewise."""
        self._is_closed = True
        self.post(_do_nothing)

    def end_if_idle(self) -> None:
        """End the thread now, unless it is in use. A green one ends by itself."""
        if self._process is this_process() and self._host is None and self._is_idle() and not self.is_caller:
            self._is_ending = True
            self.post(_do_nothing)
            # Do not wait by acquiring `_running`: start() would take that for a thread, and its job would never run.
            until = self.now() + SECONDS_TO_END
            while self._is_ending and self._is_idle() and self.now() < until:
                sleep_natively(_END_CHECK_SECONDS)

    def _is_idle(self) -> bool:
        return self._running.locked() and not self.unfinished

    @property
    def is_caller(self) -> bool:
        """Whether this is called in the thread of the worker."""
        return self._thread == self._identify() and self._running.locked()

    def watch(self, descriptor: int, event: int, job: Job[Any]) -> None:
        """Resume a job when a socket is ``READABLE`` or ``WRITABLE``."""
        self._sockets[descriptor] = job, event
        self._poll.register(descriptor, event)

    def unwatch(self, descriptor: int, job: Job[Any]) -> None:
        """Revert :meth:`watch`."""
        # If another thread has closed the socket, the descriptor may belong to a new one, of another job.
        if descriptor in self._sockets and self._sockets[descriptor][0] is job:
            del self._sockets[descriptor]
            self._poll.unregister(descriptor)

    def close_socket(self, connected: socket.socket) -> None:
        """Close a socket, and resume the job that waits for it; from any thread."""
        if connected.fileno() in self._sockets:
            self.post(partial(self._close_watched, connected))  # select() fails if one of its sockets is closed
        else:
            connected.close()

    def _close_watched(self, connected: socket.socket) -> None:
        job, _ = self._sockets.get(connected.fileno(), (None, 0))
        if job is not None:
            self.unwatch(connected.fileno(), job)
            job.wake()
        connected.close()

    def _run(self) -> None:
        while self._running.acquire(False):
            try:
                self._take_over()
                # A green thread is cheap to start, and the native thread that has it may never switch to it again.
                while (
                    self.unfinished or self._ready or not (self._is_ending or self._is_closed or self._host is not None)
                ):
                    if not self._turn():
                        return
                self._is_ending = False
            except Exception as error:
                self._fail_jobs(error)
            finally:
                self._thread = 0
                self._running.release()
            if not self._ready:  # otherwise a caller has relied on this thread
                return

    def _fail_jobs(self, cause: Exception) -> None:
        """End all jobs after an error of the event loop, since not even their time limits would end them."""
        if isinstance(cause, OSError) and cause.errno == errno.EBADF:
            # As before a reload of Celery or uWSGI. The log's file is closed too, so INFO would cause an error.
            LOGGER.debug("the client's thread ends, since the program has closed its file descriptors")
        else:
            write_to_logging("the client's thread has failed", error=cause)
        self._is_asleep = self.defers_writes = False
        while self._ready or self.paused:
            if self._ready:
                self._ready.popleft()()
            else:
                next(iter(self.paused)).fail(OutcomeUnknown(f"the client's thread has failed: {cause!r}"))
        wake_callers(self.finished_callers, may_block=False)
        self.finished_callers.clear()

    def _take_over(self) -> None:
        """Prepare the calling thread to run the jobs, with the functions that the standard library has now."""
        self._select, self._identify = select.select, _thread.get_ident
        self._thread = self._identify()
        self._poll = make_poll()  # a green one belongs to its native thread, and a stopped thread may be using the last
        self._poll.register(self._alarm.fileno(), READABLE)
        for descriptor, (_, event) in self._sockets.items():
            self._poll.register(descriptor, event)

    def _turn(self) -> bool:
        """Wait until something can run, and run it; return ``False`` in the child of a fork."""
        if self._select is not select.select:
            self._take_over()  # gevent or eventlet has patched the process
        self._is_asleep = True  # before the check, so that no post() in between is missed
        seconds = 0.0
        if not self._ready:
            seconds = min(self.paused.values(), default=math.inf) - self.now()
        happened = self._poll.poll(math.ceil(1000 * max(0.0, min(seconds, _MAX_POLL_SECONDS))))
        self._is_asleep = False
        if self._host is not None and self._process is not this_process():  # a fork copies green threads
            return False
        for descriptor, _ in happened:
            if descriptor in self._sockets:
                self.ready_descriptor = descriptor
                self._sockets[descriptor][0].resume()
                self.ready_descriptor = -1
            elif descriptor == self._alarm.fileno():
                with suppress(BlockingIOError):  # a green poll can report an old event
                    self._alarm.recv(4096)
        self.defers_writes = len(self._ready) > 1
        for _ in range(len(self._ready)):
            self._ready.popleft()()
        self.defers_writes = False
        now = self.now()
        if min(self.paused.values(), default=math.inf) <= now:
            self._resume_due([job for job, until in self.paused.items() if until <= now])
        if self.finished_callers:
            # Not earlier: a caller that is awake takes the interpreter's lock at each system call of the worker.
            wake_callers(self.finished_callers, may_block=self._host is None and not self._is_in_caller)
            self.finished_callers.clear()  # afterwards, since a turn in a caller's thread can be interrupted
        return True

    def _resume_due(self, due: list[Job[Any] | Timer]) -> None:
        """Resume the jobs whose time has come; under load, most have deferred a write.

        If they are fewer than half of all jobs, they wait a few turns for the next calls of finished callers: each
        group of requests costs the cluster a round of messages. Larger groups would leave the cluster idle meanwhile.
        """
        if self.finished_callers and 2 * len(due) < self.unfinished and self._postponed_turns < _MAX_POSTPONED_TURNS:
            self._postponed_turns += 1
            return
        self._postponed_turns = 0
        for job in due:
            job.resume()


_workers: WeakSet[Worker] = WeakSet()


def _end_idle_threads() -> None:
    """End the idle workers: Python warns of forks in a process with several threads."""
    for worker in list(_workers):
        worker.end_if_idle()


on_fork(before=_end_idle_threads)
# Python kills a thread that wakes during its shutdown, which crashes the process if the thread is in eventlet's poll.
atexit.register(_end_idle_threads)


class Job[T]:
    """A coroutine that a worker runs, for a caller or in the background. It awaits nothing but :func:`pause`.

    :param make: makes the coroutine, in the worker: Python warns of a coroutine that is never started.
    :param at_end: called in the worker.
    :ivar undo: makes a coroutine that reverts the steps of the job since its last wait. It runs if an exception reached
        the caller instead of the result.
    """

    is_abandoned = False  #: whether its caller was interrupted, or the worker has failed

    def __init__(
        self, worker: Worker, make: Callable[[], Coroutine[Any, Any, T]], at_end: Callable[[], object] | None = None
    ) -> None:
        self.undo: Callable[[], Coroutine[Any, Any, object]] | None = None
        self._worker = worker
        self._make = make
        self._attempts = ATTEMPTS.get()  # kept between the steps, since all jobs share the context of the worker
        self._at_end = at_end
        self._coroutine: Coroutine[Any, Any, T] | None = None
        self.has_caller = self._is_cancelled = False
        self._is_over = False  # the caller has the result, or the error
        self._for_caller = worker.mailbox()  # functions; None at the end
        self._value: T | None = None
        self._error: BaseException | None = None

    # -- in the caller's thread ----------------------------------------------------------------------------------------

    def result(self) -> T:
        """Run the job and return its result."""
        process = this_process()
        worker = self._worker
        ended = worker.mailbox()
        self.has_caller = True
        try:
            if worker.is_caller:
                raise RuntimeError("the client cannot be called from its own thread, as by a __del__ method")
            worker.post(self.begin)
            is_started = worker.start()
            while True:
                if not is_started:
                    worker.run_until(self._for_caller)
                function = next_item(self._for_caller)
                if function is None:
                    break
                function()
                if process is not this_process():
                    raise RuntimeError("this is the child of a fork; the call within which it was made is the parent's")
        except BaseException:
            try:
                _thread.start_new_thread(self._cancel, (ended,))  # because another exception may interrupt this thread
            except RuntimeError:  # the interpreter is shutting down, or there are too many threads
                self._cancel(ended)
            with suppress(Empty):
                ended.get(timeout=SECONDS_TO_END)
            raise
        # No calls from here on: each could raise an exception in place of the result.
        self._is_over = True
        if self._error is None:
            return self._value  # type: ignore[return-value]  # a cast would be a call
        try:
            raise self._error
        finally:
            self._error = None  # its traceback refers to this frame

    def _cancel(self, ended: Mailbox) -> None:
        self._worker.post(partial(self._abandon, ended))
        if not self._worker.start():
            self._worker.run_until(ended)

    # -- in the worker -------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start the coroutine."""
        self._worker.unfinished += 1
        self._worker.current = self
        try:
            self._coroutine = self._make()
        except BaseException as error:
            self._error = error
            self._end()
        else:
            self._step(self._coroutine)

    def resume(self) -> None:
        """Continue after a pause; does nothing if the job does not pause."""
        if self in self._worker.paused:
            del self._worker.paused[self]
            self._step(self._coroutine)  # type: ignore[arg-type]  # it has begun

    def fail(self, error: Exception) -> None:
        """Cancel a paused job, and each wait of its cleanup. Its caller gets the error instead of a result."""
        self.is_abandoned = True
        while self in self._worker.paused:
            self._is_cancelled = True
            self.resume()
        if self._error is not None:
            self._error = error

    def cancel(self) -> None:
        """Cancel a job in the background."""
        self._is_cancelled = True
        self.wake()

    def wake(self) -> None:
        """End the current pause; from any thread."""
        self._worker.post(self.resume)

    def check(self) -> None:
        """Prepare to wait.

        :raises Cancelled: the caller was interrupted.
        """
        self.undo = None
        if self._is_cancelled:
            self._is_cancelled = False
            raise Cancelled

    @property
    def is_cancelled(self) -> bool:
        """Whether :meth:`check` would raise."""
        return self._is_cancelled

    def call_in_caller(self, function: Callable[[], object]) -> None:
        """Call a function in the caller's thread."""
        self._for_caller.put(function)

    def _step(self, program: Coroutine[Any, Any, T]) -> None:
        self._worker.current = self
        if ATTEMPTS.get() is not self._attempts:  # only with a hook; setting it allocates a token
            ATTEMPTS.set(self._attempts)
        try:
            until = program.send(None)
        except StopIteration as end:
            self._value = end.value
        except StopAsyncIteration:
            self._error = StopIteration()
        except BaseException as error:
            self._error = error
        else:
            if isinstance(until, float):
                self._attempts = ATTEMPTS.get()
                self._worker.paused[self] = until
                return
            program.close()
            self._error = RuntimeError("a coroutine of the client awaited something other than its runtime")
        self._end()

    def _end(self) -> None:
        worker = self._worker
        worker.unfinished -= 1
        worker.current = self._coroutine = None  # so that a client, or a watch, can be collected
        self._make = _make_nothing
        if self._at_end is not None:
            self._at_end()
        if self.has_caller:
            worker.finished_callers.append(self._for_caller)

    def _abandon(self, ended: Mailbox) -> None:
        """Cancel the job, or revert it if it has ended. Then put an item into the queue."""
        if self._coroutine is not None:
            self._at_end = partial(self._abandon, ended)
            self._is_cancelled = self.is_abandoned = True
            self.has_caller = False
            self.resume()
            return
        undo, self.undo = self.undo, None
        if undo is not None and self._error is None:
            Job(self._worker, undo, partial(ended.put, None)).begin()
        else:
            ended.put(None)
        self._error = None  # the objects that it refers to must not be destroyed in the caller's thread


class Timer:
    """Calls a function in the worker at a time. It waits among the paused jobs, but does not keep the thread alive."""

    __slots__ = ("_function", "_paused")

    def __init__(self, worker: Worker, until: float, function: Callable[[], object]) -> None:
        self._function = function
        self._paused = worker.paused
        self._paused[self] = until

    def resume(self) -> None:
        """Call the function, unless it was cancelled."""
        if self._paused.pop(self, None) is not None:
            self._function()

    def cancel(self) -> None:
        """Do not call the function."""
        self._paused.pop(self, None)

    def fail(self, error: Exception) -> None:
        """Cancel it, since the worker has failed."""
        self.cancel()


@coroutine
def pause(until: float) -> Generator[float]:
    """Suspend the current job until it is woken, or until a time. It may continue earlier, and has to check."""
    yield until


def _do_nothing() -> None:
    """Only wake the worker."""


async def _make_nothing() -> Any:
    """Take the place of a coroutine that has ended."""
