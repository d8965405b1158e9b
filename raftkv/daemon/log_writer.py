"""Writes the process's log in a thread, so that a destination that blocks holds up neither requests nor a stop."""

import threading
import time
from collections.abc import Callable
from typing import Any, Final

from twisted.logger import Logger

from raftkv.monitoring.line_backlog import LineBacklog

_MAX_UNWRITTEN_BYTES: Final = 4 * 1024 * 1024
_WAIT_SECONDS: Final = 0.02  # in each second, for all lines together
_GATHER_SECONDS: Final = 0.01
_BLOCKED_SECONDS: Final = 0.1  # a destination that takes longer for one write may lose lines
_FINISH_SECONDS: Final = 3.0


class LogWriter:
    """Passes lines from any thread to a destination, in order.

    A thread that logs waits briefly for its line, so that a crash right afterwards does not lose it. It does not wait
    if earlier lines are pending, or if the allowance of this second is used up. If the backlog is full, it waits for
    room unless the destination is blocked, so that a mere burst loses nothing.

    Lines are only collected until :meth:`start`: twistd logs before it forks, and a thread does not survive a fork.

    :param seconds: a monotonic clock.
    :ivar write: writes some lines, and may block; raises an error if they are lost.
    :ivar dropped: number of lines that were lost since the start of the process.
    """

    _log = Logger()

    def __init__(self, seconds: Callable[[], float] = time.monotonic) -> None:
        self.write: Callable[[list[Any]], None] | None = None
        self.dropped = 0
        self._seconds = seconds
        self._reported = 0
        self._failure = ""
        self._backlog: LineBacklog[object, object] = LineBacklog(_MAX_UNWRITTEN_BYTES)
        self._action: Callable[[], None] | None = None
        # Reentrant, because a signal handler or a finalizer may log while its thread holds the lock.
        self._changed = threading.Condition(threading.RLock())
        self._thread: threading.Thread | None = None
        self._is_finished = False
        self._is_idle = False
        self._allowance_seconds = _WAIT_SECONDS
        self._renewed_at = float("-inf")
        self._busy_since = float("-inf")  # when the thread was woken, or took its present lines

    def add(self, level: object, line: object, size_bytes: int) -> None:
        """Write a line, or drop it if too many lines of its level wait for a blocked destination."""
        with self._changed:
            if self._backlog.is_full() and (left_seconds := self._busy_since + _BLOCKED_SECONDS - self._seconds()) > 0:
                self._changed.wait_for(lambda: not self._backlog.is_full(), left_seconds)
            if not self._backlog.add(level, line, size_bytes):
                self.dropped += 1
            elif self._wake():
                self._wait_briefly()

    def call(self, action: Callable[[], None]) -> None:
        """Run a function that may block in the thread, before the next write."""
        with self._changed:
            self._action = action
            self._wake()

    def start(self) -> None:
        """Start the thread, if there is a destination."""
        if self.write is not None and self._thread is None:
            self._thread = threading.Thread(target=self._run, name="raftkv-log-output", daemon=True)
            self._busy_since = self._seconds()
            self._thread.start()
            with self._changed:
                self._wait_briefly()

    def finish(self, limit_seconds: float = _FINISH_SECONDS) -> None:
        """Wait for a short time until all lines are written and the thread has ended; for the exit of the process."""
        if self._thread is not None:
            with self._changed:
                self._is_finished = True
                self._wake()
            self._thread.join(limit_seconds)
        elif self._backlog:  # the start has failed, and Python starts no thread while it exits
            self._write(self._backlog.take()[0])

    def _wake(self) -> bool:
        """Notify the thread of new work; return whether it had none."""
        was_idle, self._is_idle = self._is_idle, False
        if was_idle:
            self._busy_since = self._seconds()
            self._changed.notify_all()
        return was_idle

    def _wait_briefly(self) -> None:
        now = self._seconds()
        if now - self._renewed_at >= 1:
            self._renewed_at, self._allowance_seconds = now, _WAIT_SECONDS
        if self._allowance_seconds > 0:
            self._changed.wait_for(lambda: self._is_idle, self._allowance_seconds)
            self._allowance_seconds -= self._seconds() - now

    def _run(self) -> None:
        while True:
            with self._changed:
                if not (self._backlog or self._action):
                    if self._is_finished:
                        return
                    self._is_idle = True
                    self._changed.notify_all()
                    self._changed.wait_for(lambda: not self._is_idle)
                action, self._action = self._action, None
                lines, _ = self._backlog.take()
                self._busy_since = self._seconds()
                self._changed.notify_all()
            if action is not None:
                action()
            if lines and self._write(lines):
                self._report_dropped()
            if self._allowance_seconds <= 0:  # many lines, as in the access log: a switch of threads for each is costly
                time.sleep(_GATHER_SECONDS)

    def _write(self, lines: list[object]) -> bool:
        """Return whether the lines were written."""
        assert self.write is not None
        try:
            self.write(lines)
        except Exception as error:  # reported after the next success, since a line about it would fail, too
            self._failure = str(error)
            with self._changed:
                self.dropped += len(lines)
            return False
        return True

    def _report_dropped(self) -> None:
        if count := self.dropped - self._reported:
            self._reported += count
            reason, self._failure = self._failure or "its destination was too slow", ""
            self._log.error("{count} lines of this log were dropped: {reason}", count=count, reason=reason)
