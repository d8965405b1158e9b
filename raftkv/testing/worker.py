"""A worker on a virtual clock, in place of a thread: it finishes batches late, in order, or never."""

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from zope.interface import implementer

from raftkv.errors import InvariantViolation, StorageError
from raftkv.interfaces import IBatchWorker
from raftkv.testing.disk import PowerLoss

_IMMEDIATE: Final = 3  #: one of so many items is processed at once, if the caller allows it

Process = Callable[[list[Any]], None]
Done = Callable[[list[Any], BaseException | None], None]


@implementer(IBatchWorker)
class ClockWorker:
    """Processes batches of items with a delay, without threads.

    A batch is processed after half of its delay, and reported at the end. So a crash can occur before the data is on
    the disk, or afterwards but before the report.

    :param clock: schedules the work, for example a :class:`twisted.internet.task.Clock`.
    :param delay_seconds: called with the items of each batch; returns the delay. 0 still means a later reactor turn.
    """

    def __init__(self, clock: IReactorTime, delay_seconds: Callable[[list[Any]], float]) -> None:
        self._clock = clock
        self._delay_seconds = delay_seconds
        self._process: Process | None = None
        self._done: Done | None = None
        self._waiting: list[Any] = []
        self._under_way: list[Any] = []
        self._call: IDelayedCall | None = None
        self._processed = False
        self._stalled = False
        self._half_seconds = 0.0
        self._error: BaseException | None = None  # the error that has stopped the worker
        self._stopped: list[Deferred[None]] = []
        self._offers = 0  # number of items that could be processed at once

    @property
    def is_busy(self) -> bool:
        """Whether an item has not been reported yet."""
        return bool(self._under_way or self._waiting)

    @property
    def is_stalled(self) -> bool:
        """Whether the worker hangs, see :meth:`stall`."""
        return self._stalled

    def start(self, process: Process, done: Done) -> None:
        if self._process is not None:
            raise InvariantViolation("the worker is already running")
        self._process, self._done = process, done
        self._error = None

    def submit(self, item: Any, *, here: bool = False) -> None:
        if self._process is None or self._stopped:
            raise InvariantViolation("the worker is not running")
        if self._error is not None:
            return
        if here and not self.is_busy and not self._stalled:
            self._offers += 1
            if self._offers % _IMMEDIATE == 0:
                self._process_now(item)
                return
        self._waiting.append(item)
        self._begin()

    def _process_now(self, item: Any) -> None:
        if self._process is None or self._done is None:
            raise InvariantViolation("the worker is not running")
        try:
            self._process([item])
        except PowerLoss:
            return
        except BaseException as raised:
            self._error = raised
        self._done([item], self._error)

    def stop(self) -> Deferred[None]:
        stopped: Deferred[None] = Deferred()
        if self._process is None:
            stopped.callback(None)
            return stopped
        self._stopped.append(stopped)
        self._finish_if_idle()
        return stopped

    def stall(self) -> None:
        """Hang until :meth:`resume`, like a disk."""
        self._stalled = True
        if self._call is not None:
            self._call.cancel()
            self._call = None

    def resume(self) -> None:
        """End a stall; the present batch gets a new delay."""
        if not self._stalled:
            return
        self._stalled = False
        if self._under_way:
            self._schedule()
        else:
            self._begin()

    def crash(self, *, tear: bool = False) -> None:
        """Stop at once, without any reports, as if the process had ended. The worker can be started again.

        :param tear: whether to process the present batch first, without a report, so that the disk can lose its power
            in the middle of it (:meth:`raftkv.testing.disk.MemoryDisk.lose_power_after`).
        """
        if tear and self._process is not None and not self._processed:
            items = self._under_way or self._waiting
            try:
                if items:
                    self._process(items)
            except PowerLoss, StorageError:
                pass  # the batch is never reported
        if self._call is not None:
            self._call.cancel()
        self._process = self._done = self._call = None
        self._waiting, self._under_way = [], []
        self._processed = self._stalled = False
        self._stopped = []

    def _begin(self) -> None:
        if self._waiting and not self._under_way and not self._stalled and self._error is None:
            self._under_way, self._waiting = self._waiting, []
            self._processed = False
            self._schedule()

    def _schedule(self) -> None:
        self._half_seconds = self._delay_seconds(self._under_way) / 2
        self._call = self._clock.callLater(self._half_seconds, self._report if self._processed else self._work)

    def _work(self) -> None:
        self._call = None
        if self._process is None:
            raise InvariantViolation("a batch is due although the worker has stopped")
        try:
            self._process(self._under_way)
        except PowerLoss:
            return  # the batch is never reported
        except BaseException as raised:  # reported, like the error of a thread
            self._error = raised
        self._processed = True
        self._call = self._clock.callLater(self._half_seconds, self._report)

    def _report(self) -> None:
        self._call = None
        items, self._under_way = self._under_way, []
        self._processed = False
        if self._error is not None:
            self._waiting = []
        if self._done is not None:
            self._done(items, self._error)
        self._begin()
        self._finish_if_idle()

    def _finish_if_idle(self) -> None:
        if self._stopped and not self.is_busy:
            stopped, self._stopped = self._stopped, []
            self._process = self._done = None
            for each in stopped:
                each.callback(None)
