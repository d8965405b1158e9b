"""Writes log lines to a file, to standard output, to the journal or to syslog.

twistd creates the log observer itself, from a name in ``--logger``. So :func:`choose` stores the settings, and
:func:`observer` uses them.
"""

import atexit
import json
import os
import select
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from io import FileIO
from itertools import pairwise
from typing import IO, Any, cast

from twisted.internet.interfaces import IReactorFromThreads
from twisted.logger import (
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
from zope.interface import provider

from raftkv.daemon.log_writer import LogWriter
from raftkv.daemon.service_user import ServiceUser, open_for_service
from raftkv.monitoring.hidden_keys import KeyHidingObserver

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
    :ivar is_encrypted: returns whether the names of keys must stay out of the log.
    """

    level: str = "info"
    path: str | None = None
    syslog_prefix: str | None = None
    user: ServiceUser = field(default_factory=ServiceUser)
    as_json: bool = False
    is_encrypted: Callable[[], bool] = field(default=lambda: False, compare=False)


process_writer = LogWriter()  #: has no destination if twistd or twist uses another observer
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
    atexit.register(process_writer.finish)
    return make_observer(_chosen, process_writer)


def make_observer(destination: LogDestination, writer: LogWriter) -> ILogObserver:
    """Return an observer for a destination, whose lines appear when the writer is started."""
    set_level(destination.level)
    sink = KeyHidingObserver(destination.is_encrypted, _sink(destination, writer))
    filtered: ILogObserver = FilteringLogObserver(sink, [_filter])
    return filtered


def is_journal(stream: IO[Any]) -> bool:
    """Return whether systemd has connected a stream to the journal. Its variable also survives a redirection."""
    try:
        status = os.fstat(stream.fileno())
    except OSError, ValueError, AttributeError:  # not an open file
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def with_priority(level: str, text: str) -> str:
    """Return a text with the prefix from which the journal takes the priority of each line."""
    prefix = f"<{_PRIORITIES[level]}>"
    return prefix + text.rstrip("\n").replace("\0", "\\0").replace("\n", f"\n{prefix}\t")  # NUL ends a line, too


class LogFile:
    """A log file that is rotated when it is large, and on request. Only the thread of the writer uses it.

    Twisted's own class keeps an offset, so a file that logrotate truncates (``copytruncate``) would start with a hole.
    And it would continue to write to a file that was renamed.

    :param path: of a file, or of a device such as ``/dev/stderr``, which is not rotated.
    """

    _log = Logger()

    def __init__(self, path: str) -> None:
        self._path = os.path.realpath(path) if os.path.isfile(path) else path
        self._file = self._open()

    def write(self, text: str) -> None:
        """Append lines."""
        if os.fstat(self._file.fileno()).st_size >= _ROTATE_BYTES:
            self._rotate()
        _write_all(self._file.fileno(), text)

    def renew(self) -> None:
        """Rotate the file; if it was renamed or replaced, open the path again."""
        try:
            try:
                is_moved = not os.path.samestat(os.stat(self._path), os.fstat(self._file.fileno()))
            except FileNotFoundError:
                is_moved = True
            if is_moved:
                self._reopen()
            else:
                self._rotate()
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


def _sink(destination: LogDestination, writer: LogWriter) -> ILogObserver:
    """Connect a writer to a destination. Events are formatted at once, because their fields may change later."""
    if destination.syslog_prefix is not None:
        return _syslog_sink(destination.syslog_prefix, writer)
    format_line: Callable[[LogEvent], str | None] = _json_line if destination.as_json else formatEventAsClassicLogText
    if destination.path is not None:
        file = _open_file(destination.path, destination.user)
        _renew_on_signal(partial(writer.call, file.renew))
        writer.write = lambda lines: file.write("".join(lines))
    elif sys.stdout is not None:
        # Not through sys.stdout: Python aborts at its exit if a blocked thread holds the lock of that buffer.
        descriptor, encoding = sys.stdout.fileno(), sys.stdout.encoding
        writer.write = lambda lines: _write_all(descriptor, "".join(lines), encoding)
        if is_journal(sys.stdout):
            format_line = partial(_journal_lines, as_json=destination.as_json)
    else:  # it was closed
        writer.write = lambda lines: None

    @provider(ILogObserver)
    def add(event: LogEvent) -> None:
        if line := format_line(event):
            writer.add(event["log_level"], line, len(line))

    return cast(ILogObserver, add)


def _syslog_sink(prefix: str, writer: LogWriter) -> ILogObserver:
    from twisted.python.syslog import SyslogObserver

    emit = SyslogObserver(prefix).emit

    def write(events: list[LogEvent]) -> None:
        for event in events:
            emit(event)

    def add(event: LogEvent) -> None:
        if text := eventAsText(event, includeTimestamp=False, includeSystem=False):
            # Python's syslog rejects NUL and surrogates.
            text = text.encode("utf-8", "backslashreplace").decode().replace("\0", "\\0")
            formatted = {"message": (text,), "system": event["system"], "isError": event["isError"]}
            formatted["syslogPriority"] = _PRIORITIES[event["log_level"].name]
            writer.add(event["log_level"], formatted, len(text) + sys.getsizeof(formatted))

    writer.write = write
    return LegacyLogObserverWrapper(add)  # type: ignore[arg-type] # a function will do


def _open_file(path: str, user: ServiceUser) -> LogFile:
    try:
        with user.effective():
            os.close(open_for_service(path, os.O_RDWR))
            return LogFile(path)
    except OSError as error:
        raise SystemExit(f"raftkv: log file {path}: cannot be written: {error.strerror}") from None


def _write_all(descriptor: int, text: str, encoding: str = "utf-8") -> None:
    rest = memoryview(text.encode(encoding, "backslashreplace"))
    while rest:
        try:
            rest = rest[os.write(descriptor, rest) :]
        except BlockingIOError:  # another process that shares the pipe has made it non-blocking
            poller = select.poll()
            poller.register(descriptor, select.POLLOUT)
            poller.poll()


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


def _renew_on_signal(renew: Callable[[], None]) -> None:
    """Rotate the file on SIGUSR1."""

    def handle(_signal: int, _frame: object) -> None:
        from twisted.internet import reactor

        # A signal handler can interrupt the writer's methods in the same thread.
        IReactorFromThreads(reactor).callFromThread(renew)

    if not signal.getsignal(signal.SIGUSR1):
        signal.signal(signal.SIGUSR1, handle)
