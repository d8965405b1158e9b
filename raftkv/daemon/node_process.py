"""Clock, signals, exit status and interpreter settings of a node's process.

Twisted's defaults do not suit a node: its clock is the wall clock, which can jump; SIGTERM ends the process by that
signal instead of with status 0; and twistd exits with 0 after an error.
"""

import faulthandler
import os
import select
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any, Final

from twisted.application.service import Service
from twisted.internet.main import installReactor
from twisted.logger import ILogObserver, LogEvent, Logger, globalLogPublisher
from zope.interface import implementer

from raftkv.daemon.garbage_collector import tune_collector
from raftkv.daemon.log_output import process_writer
from raftkv.daemon.log_writer import LogWriter
from raftkv.errors import ConfigurationError, InvariantViolation, StorageError

EXIT_FATAL: Final = 70  #: EX_SOFTWARE of sysexits.h: the node stopped because it could not continue safely
_STEADY_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_STOP_LIMIT_SECONDS: Final = 60.0
_SWITCH_INTERVAL_SECONDS: Final = 0.0005

#: Returns monotonic seconds that include the time while the machine sleeps. ``time.monotonic`` excludes it,
#: so a leader that slept would trust an expired lease (B31).
steady_seconds: Final[Callable[[], float]] = partial(time.clock_gettime, _STEADY_CLOCK)


def exclude_unused_libraries() -> None:
    """Keep Twisted from loading its optional TLS and HTTP/2, in a process that runs nothing but a node.

    A node has its own HTTP/2, and the TLS of :mod:`ssl`. This saves about 14 MiB.
    """
    modules: dict[str, Any] = sys.modules
    for name in ("OpenSSL", "h2"):
        modules.setdefault(name, None)  # Python's way to say that a module is not installed


def install_reactor() -> None:
    """Install the node's reactor, unless another one is installed (``twistd --reactor``)."""
    if "twisted.internet.reactor" in sys.modules:
        return
    if sys.platform == "linux" and hasattr(select, "epoll"):
        from raftkv.daemon.node_reactor import make_reactor

        installReactor(make_reactor())
    elif hasattr(select, "poll"):  # Twisted's default on macOS uses select, which fails beyond 1,024 descriptors
        from twisted.internet.pollreactor import PollReactor

        installReactor(PollReactor())


def use_monotonic_clock(reactor: Any) -> None:
    """Make a reactor use the monotonic clock, so that changes of the wall clock do not affect timers.

    Call this before anything is scheduled, because existing timers keep times of the old clock.

    :param reactor: one of Twisted's reactors, which read ``self.seconds`` for each use of the time.
    """
    reactor.seconds = time.monotonic


def tune_interpreter() -> None:
    """Configure thread switching and garbage collection."""
    # With the default of 5 ms, a thread that returns from a sync could wait that long for the reactor thread.
    sys.setswitchinterval(_SWITCH_INTERVAL_SECONDS)
    tune_collector()


def trace_fatal_signals() -> None:
    """Write the stacks of all threads to standard error if the process crashes, or SIGQUIT ends it.

    SIGQUIT is for watchdogs. LMDB's engine takes over the signals of a crash, and may take SIGABRT for a damaged page.
    """
    if sys.__stderr__ is not None:
        if not faulthandler.is_enabled():
            faulthandler.enable(sys.__stderr__)
        faulthandler.register(signal.SIGQUIT, sys.__stderr__, chain=True)


class Supervisor(Service):
    """Stops the process on signals and fatal errors, and sets the exit status.

    SIGHUP reloads; the other signals lead to status 0. A fatal error, reported to :meth:`fatal` or in the log, leads
    to status :data:`EXIT_FATAL`, and to a last log line with the reason.

    :param reactor: the real reactor.
    :param node_id: for the log.
    :param reload: reloads the configuration, and logs the outcome.
    :param log_writer: is started with this service, which is after the fork of twistd.
    :param exit_process: ends the process at once with a status.
    """

    _log = Logger()
    name = "supervisor"

    def __init__(
        self,
        *,
        reactor: Any,
        node_id: str,
        reload: Callable[[], object],
        log_writer: LogWriter = process_writer,
        exit_process: Callable[[int], object] = os._exit,
    ) -> None:
        self._reactor = reactor
        self._node_id = node_id
        self._log_writer = log_writer
        self._exit_process = exit_process
        self._error: BaseException | None = None
        self._stopping = False
        self._reload = reload
        self._watch = FatalErrorObserver(lambda error: reactor.callFromThread(self.fatal, error))

    def startService(self) -> None:
        """Handle signals, and watch the log for fatal errors."""
        super().startService()
        self._log_writer.start()
        globalLogPublisher.addObserver(self._watch)
        self._reactor.callWhenRunning(self._take_signals)
        self._reactor.addSystemEventTrigger("after", "shutdown", self._leave)

    def stopService(self) -> None:
        """Stop watching the log. Signals are still handled, so that a second one does not interrupt the stop."""
        super().stopService()
        globalLogPublisher.removeObserver(self._watch)

    def fatal(self, error: BaseException) -> None:
        """Stop the process because of an error; only the first call has an effect."""
        if self._error is not None:
            return
        self._error = error
        self._log.critical("{node_id} stops: {reason}", node_id=self._node_id, reason=_sentence(error))
        self._stop()

    def _take_signals(self) -> None:
        # When the reactor starts, it replaces existing signal handlers, so ours are installed after that.
        signal.signal(signal.SIGTERM, self._on_signal)
        signal.signal(signal.SIGHUP, self._on_signal)
        if signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # no log file to rotate; the default would end the process
        if signal.getsignal(signal.SIGINT) not in (signal.SIG_IGN, signal.SIG_DFL):
            signal.signal(signal.SIGINT, self._on_signal)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self._reactor.callFromThread(self._on_signal_in_reactor, number)

    def _on_signal_in_reactor(self, number: int) -> None:
        if number == signal.SIGHUP:
            with suppress(ConfigurationError):  # it was logged
                self._reload()
            return
        self._log.info("{node_id} got {what}", node_id=self._node_id, what=signal.Signals(number).name)
        self._stop()

    def _stop(self) -> None:
        if self._stopping:
            return
        self._stopping = True
        self._reactor.callLater(_STOP_LIMIT_SECONDS, self._stop_took_too_long)
        self._reactor.callWhenRunning(self._reactor.stop)

    def _stop_took_too_long(self) -> None:
        # For example because a sync never returns. No acknowledged write is lost.
        self._log.critical("{node_id} could not stop in time, and exits now", node_id=self._node_id)
        self._exit(EXIT_FATAL)

    def _leave(self) -> None:
        if self._error is not None:
            # Repeated as the last line, because messages about the stop follow the first one.
            self._log.critical("{node_id} stopped: {reason}", node_id=self._node_id, reason=_sentence(self._error))
            self._exit(EXIT_FATAL)

    def _exit(self, status: int) -> None:
        # twistd always returns 0, and sys.exit would wait for a thread that hangs in a sync.
        self._log_writer.finish()
        self._exit_process(status)


@implementer(ILogObserver)
class FatalErrorObserver:
    """Finds fatal errors in the log. The reactor and Deferreds catch errors in callbacks and only log them.

    :param found: called with each, in the thread that logs it.
    """

    def __init__(self, found: Callable[[BaseException], object]) -> None:
        self._found = found

    def __call__(self, event: LogEvent) -> None:
        failure = event.get("log_failure")
        if failure is not None and failure.check(InvariantViolation, StorageError):
            self._found(failure.value)


def _sentence(error: BaseException) -> str:
    text = " ".join(str(error).split())
    return text if isinstance(error, StorageError) else f"{type(error).__name__}: {text}"
