"""Writes log lines to a file, to standard output, to the journal or to syslog.

twistd creates the log observer itself, from a name in ``--logger``. So :func:`choose` stores the settings, and
:func:`observer` uses them.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from io import FileIO
from itertools import pairwise
from typing import IO, Any

from twisted.internet.interfaces import IReactorFromThreads
from twisted.logger import (
    FileLogObserver,
    FilteringLogObserver,
    ILogObserver,
    LegacyLogObserverWrapper,
    LogEvent,
    Logger,
    LogLevel,
    LogLevelFilterPredicate,
    eventAsText,
    formatEventAsClassicLogText,
)

from raftkv.daemon.service_user import ServiceUser, open_for_service

_ROTATE_BYTES = 16 * 1024 * 1024
_KEPT_FILES = 10
_PRIORITIES = {"debug": 7, "info": 6, "warn": 4, "error": 3, "critical": 2}  # of syslog

OBSERVER_NAME = f"{__name__}.observer"  #: the value for twistd's ``--logger``


@dataclass(frozen=True, slots=True, kw_only=True)
class LogDestination:
    """Where log lines are written, from the command line and the configuration.

    :ivar level: the lowest level that is written.
    :ivar path: a file, or ``None`` for standard output.
    :ivar syslog_prefix: if set, lines are written to syslog with this prefix.
    :ivar user: the owner of the file.
    """

    level: str = "info"
    path: str | None = None
    syslog_prefix: str | None = None
    user: ServiceUser = field(default_factory=ServiceUser)
    as_json: bool = False


_chosen = LogDestination()
_filter = LogLevelFilterPredicate()


def choose(destination: LogDestination) -> None:
    """Store the destination for :func:`observer`."""
    global _chosen
    _chosen = destination


def set_level(level: str) -> None:
    """Set the lowest level that is written."""
    _filter.setLogLevelForNamespace("", LogLevel.lookupByName(level))


def observer() -> ILogObserver:
    """Return the log observer of the process; twistd calls this once, before it forks."""
    return make_observer(_chosen)


def make_observer(destination: LogDestination) -> ILogObserver:
    """Return an observer for a destination."""
    set_level(destination.level)
    filtered: ILogObserver = FilteringLogObserver(_sink(destination), [_filter])
    return filtered


def is_journal(stream: IO[Any]) -> bool:
    """Return whether systemd has connected a stream to the journal. Its variable also survives a redirection."""
    try:
        status = os.fstat(stream.fileno())
    except (OSError, ValueError, AttributeError):  # not an open file
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def with_priority(level: str, text: str) -> str:
    """Return a text with the prefix from which the journal takes the priority of each line."""
    prefix = f"<{_PRIORITIES[level]}>"
    return prefix + text.rstrip("\n").replace("\0", "\\0").replace("\n", f"\n{prefix}\t")  # NUL ends a line, too


class LogFile:
    """A log file that is rotated when it is large, and on request.

    Twisted's own class keeps an offset, so a file that logrotate truncates (``copytruncate``) would start with a hole.
    And it would continue to write to a file that was renamed.

    :param path: of a file, or of a device such as ``/dev/stderr``, which is not rotated.
    """

    _log = Logger()

    def __init__(self, path: str) -> None:
        self._path = os.path.realpath(path) if os.path.isfile(path) else path
        self._lock = threading.RLock()  # any thread may write, and this class logs, too
        self._file = self._open()

    def write(self, text: str) -> None:
        """Write a part of a line; called by the observer."""
        with self._lock:
            if os.fstat(self._file.fileno()).st_size >= _ROTATE_BYTES:
                self._rotate()
            self._file.write(text.encode("utf-8", "backslashreplace"))

    def flush(self) -> None:
        """Do nothing, because the file has no buffer."""

    def renew(self) -> None:
        """Rotate the file; if it was renamed or replaced, open the path again."""
        with self._lock:
            try:
                is_moved = not os.path.samestat(os.stat(self._path), os.fstat(self._file.fileno()))
            except FileNotFoundError:
                is_moved = True
            if not is_moved:
                self._rotate()
                return
            try:
                self._reopen()
            except OSError as error:
                self._log.error("log file {path}: cannot be opened: {reason}", path=self._path, reason=error.strerror)

    def close(self) -> None:
        self._file.close()

    def _rotate(self) -> None:
        """Rename the file and the older ones, and open a new one, if the directory is writable."""
        if os.path.isfile(self._path) and os.access(os.path.dirname(self._path), os.W_OK):
            names = [self._path, *(f"{self._path}.{number}" for number in range(1, _KEPT_FILES + 1))]
            for newer, older in reversed([*pairwise(names)]):
                if os.path.exists(newer):
                    os.replace(newer, older)
            self._reopen()

    def _reopen(self) -> None:
        former, self._file = self._file, self._open()
        former.close()

    def _open(self) -> FileIO:
        return open(self._path, "ab", buffering=0)


def _sink(destination: LogDestination) -> ILogObserver:
    if destination.syslog_prefix is not None:
        from twisted.python import syslog

        return LegacyLogObserverWrapper(syslog.SyslogObserver(destination.syslog_prefix).emit)  # type: ignore[arg-type] # a function will do
    format_line = _json_line if destination.as_json else formatEventAsClassicLogText
    if destination.path is None:
        if is_journal(sys.stdout):
            return FileLogObserver(sys.stdout, partial(_journal_lines, as_json=destination.as_json))
        return FileLogObserver(sys.stdout, format_line)
    try:
        with destination.user.effective():
            os.close(open_for_service(destination.path, os.O_RDWR))
            file = LogFile(destination.path)
    except OSError as error:
        raise SystemExit(f"raftkv: log file {destination.path}: cannot be written: {error.strerror}") from None
    _renew_on_signal(file)
    return FileLogObserver(_as_text(file), format_line)


def _journal_lines(event: LogEvent, *, as_json: bool) -> str:
    text = _json_line(event) if as_json else eventAsText(event, includeTimestamp=False)
    return text and with_priority(event["log_level"].name, text) + "\n"


def _json_line(event: LogEvent) -> str:
    fields = {
        "time": datetime.fromtimestamp(event["log_time"], UTC).isoformat(timespec="milliseconds"),
        "level": event["log_level"].name,
        "logger": event.get("log_namespace"),
        "message": eventAsText(event, includeTimestamp=False, includeSystem=False),
    }
    return json.dumps(fields, separators=(",", ":")) + "\n"


def _as_text(file: LogFile) -> IO[Any]:
    # LogFile has the methods that the observer calls.
    return file  # type: ignore[return-value]


def _renew_on_signal(file: LogFile) -> None:
    """Rotate the file on SIGUSR1."""

    def renew(_signal: int, _frame: object) -> None:
        from twisted.internet import reactor

        # A signal handler can interrupt a write in the same thread.
        IReactorFromThreads(reactor).callFromThread(file.renew)

    if not signal.getsignal(signal.SIGUSR1):
        signal.signal(signal.SIGUSR1, renew)
