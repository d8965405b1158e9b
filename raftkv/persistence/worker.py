"""Runs blocking operations in a thread, so that they do not block the reactor.

* :class:`ThreadWorker` processes batches of queued items.
* :class:`SyncLatency` decides whether the reactor thread may do the work itself. To pass a small write to a thread and
  to receive the report takes two thread switches and about twelve system calls, as long as the sync of a fast disk.
* :class:`BlockingCalls` runs single functions, with a Deferred for each.
"""

import threading
import time
import traceback
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, Final

from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IReactorFromThreads
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.errors import InvariantViolation, ShuttingDown
from raftkv.interfaces import IBatchWorker

Process = Callable[[list[Any]], None]
Done = Callable[[list[Any], BaseException | None], None]
_THE_END: Final = object()  # the last item before a stop
_WEIGHT: Final = 1 / 32  # weight of the newest duration in the average
_AT_FIRST_SECONDS: Final = 1.0  # a disk counts as slow until about two hundred fast operations


@implementer(IBatchWorker)
class ThreadWorker:
    """Processes batches of items in its own thread, in order.

    The thread starts in :meth:`start`, because threads do not survive the fork of a daemon.

    :param reactor: receives the reports, with ``callFromThread``.
    :param name: of the thread.
    :param latency: decides when :meth:`submit` may process an item itself; ``None`` for never.
    :param seconds: returns the monotonic time.
    """

    def __init__(
        self,
        reactor: IReactorFromThreads,
        name: str,
        *,
        latency: SyncLatency | None = None,
        seconds: Callable[[], float] = time.monotonic,
    ) -> None:
        self._reactor = reactor
        self._name = name
        self._seconds = seconds
        self._latency = latency or SyncLatency(limit_seconds=0.0)
        self._unreported = 0  # queued items that were not reported
        self._error: BaseException | None = None  # after an error nothing is processed
        self._process: Process | None = None
        self._done: Done | None = None
        # Implemented in C: waking the thread costs half as much as with a Condition.
        self._queue: SimpleQueue[Any] = SimpleQueue()
        self._is_stopping = False
        self._thread: threading.Thread | None = None
        self._stopped: list[Deferred[None]] = []

    def start(self, process: Process, done: Done) -> None:
        if self._thread is not None:
            raise InvariantViolation(f"the worker {self._name} was started twice")
        self._is_stopping = False
        self._error = None
        self._unreported = 0
        self._process, self._done = process, done
        # Not a daemon thread: the interpreter must not stop it during a write.
        self._thread = threading.Thread(target=self._run, args=(process,), name=self._name)
        self._thread.start()

    def submit(self, item: Any, *, here: bool = False) -> None:
        if self._thread is None or self._is_stopping:
            raise InvariantViolation(f"the worker {self._name} got an item while it was not running")
        if here and self._unreported == 0 and self._latency.is_quick:
            self._process_here(item)
            return
        self._unreported += 1
        self._queue.put(item)

    def _process_here(self, item: Any) -> None:
        """Process an item in the caller's thread; the worker's thread is idle, and all of its results were reported."""
        if self._error is not None or self._process is None:
            return
        began = self._seconds()
        try:
            self._process([item])
        except BaseException as raised:  # reported like errors in the thread
            self._error = raised
        self._report([item], self._error, self._seconds() - began)

    def _report(self, items: list[Any], error: BaseException | None, took_seconds: float) -> None:
        self._latency.took(took_seconds)
        if self._done is not None:
            self._done(items, error)

    def _report_of_thread(self, items: list[Any], error: BaseException | None, took_seconds: float) -> None:
        self._unreported -= len(items)
        self._report(items, error, took_seconds)

    def stop(self) -> Deferred[None]:
        stopped: Deferred[None] = Deferred()
        if self._thread is None:
            stopped.callback(None)
            return stopped
        self._stopped.append(stopped)
        if not self._is_stopping:
            self._is_stopping = True
            self._queue.put(_THE_END)
        return stopped

    def _run(self, process: Process) -> None:
        is_last = False
        while not is_last:
            items = self._take()
            is_last = items[-1] is _THE_END
            if is_last:
                items.pop()
            if self._error is not None or not items:
                continue  # after an error, only wait for the stop
            began = self._seconds()
            try:
                process(items)
            except BaseException as raised:  # report every error: a thread that ends silently would block the node
                self._error = raised
            self._reactor.callFromThread(self._report_of_thread, items, self._error, self._seconds() - began)
        self._reactor.callFromThread(self._finished)

    def _take(self) -> list[Any]:
        """Return all queued items; wait for the first one."""
        queue = self._queue
        items = [queue.get()]
        while not queue.empty():  # this is the only consumer
            items.append(queue.get())
        return items

    def _finished(self) -> None:
        thread, self._thread = self._thread, None
        self._process = self._done = None
        if thread is not None:
            thread.join()
        waiting, self._stopped = self._stopped, []
        for stopped in waiting:
            stopped.callback(None)


class SyncLatency:
    """A moving average of the duration of blocking operations.

    After one operation of a second, about a hundred fast ones are needed until the average is low again. A few
    occasional milliseconds do not matter.

    :param limit_seconds: the operations are fast if the average is at most this; 0 for never.
    :param observe: called with each duration, for the metrics.
    """

    def __init__(self, *, limit_seconds: float, observe: Callable[[float], object] = lambda seconds: None) -> None:
        self._limit_seconds = limit_seconds
        self._observe = observe
        self._average_seconds = _AT_FIRST_SECONDS
        self._count = 0

    def took(self, seconds: float) -> None:
        """Add a duration."""
        self._average_seconds += (seconds - self._average_seconds) * _WEIGHT
        self._count += 1
        self._observe(seconds)

    @property
    def recent_seconds(self) -> float | None:
        """The average of the actual durations, without the one that is assumed at first; ``None`` without any."""
        assumed = (1 - _WEIGHT) ** self._count
        return (self._average_seconds - assumed * _AT_FIRST_SECONDS) / (1 - assumed) if self._count else None

    @property
    def is_quick(self) -> bool:
        """Whether waiting for the next operation costs less than passing it to a thread."""
        return self._average_seconds <= self._limit_seconds


class _Call[T]:
    """One function, its Deferred and its result."""

    __slots__ = ("done", "failure", "function", "result")

    def __init__(self, function: Callable[[], T]) -> None:
        self.function = function
        self.done: Deferred[T] = Deferred()
        self.failure: Failure | None = None
        self.result: T | None = None

    def run(self) -> None:
        try:
            self.result = self.function()
        except Exception:  # reported to the caller of this function, not as an error of the worker
            self.failure = Failure()

    def report(self) -> None:
        failure, self.failure = self.failure, None  # its traceback refers to this call
        if failure is not None:
            # The caller may keep the error in a reference cycle, and with it the arguments and their copies: tens of
            # megabytes for each snapshot that fails on a full disk.
            del self.function
            error = failure.value
            while error is not None:
                traceback.clear_frames(error.__traceback__)
                error = error.__context__
            self.done.errback(failure)
        else:
            self.done.callback(self.result)  # type: ignore[arg-type]  # set by run()


class BlockingCalls:
    """Runs functions in a worker, in the order of the calls.

    :param worker: has no other user.
    """

    def __init__(self, worker: IBatchWorker) -> None:
        self._worker = worker
        self._is_stopping = False

    def start(self) -> None:
        self._is_stopping = False
        self._worker.start(_process, _report)

    def run[T](self, function: Callable[[], T]) -> Deferred[T]:
        """Run a function in the worker; the Deferred fires in the reactor thread with its result or error.

        After :meth:`stop` it fails with :exc:`raftkv.errors.ShuttingDown`.
        """
        if self._is_stopping:
            return fail(ShuttingDown())
        call = _Call(function)
        self._worker.submit(call)
        return call.done

    def stop(self) -> Deferred[None]:
        """Refuse new calls; the Deferred fires when all earlier ones are reported."""
        self._is_stopping = True
        return self._worker.stop()


def _process(calls: list[Any]) -> None:
    for call in calls:
        call.run()


def _report(calls: list[Any], error: BaseException | None) -> None:
    for call in calls:
        if error is not None and call.failure is None:
            call.failure = Failure(error)
        call.report()
