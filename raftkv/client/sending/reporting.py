"""Counts and logs how a client recovers from failures: retries, node changes, resumed streams and refilled caches."""

import logging
import math
from dataclasses import dataclass
from inspect import iscoroutinefunction
from typing import Any, Final, Protocol

from raftkv.client.host.call_hook import OnCall
from raftkv.client.routing.remedies import Remedy, is_refusal, remedy_of

# Of each kind of line, so that an outage does not fill the log, and each step of a rolling restart is there.
_LINES_PER_INTERVAL: Final = 5
_INTERVAL_SECONDS: Final = 60.0
_REFUSED: Final = "{what} is refused, and is tried again: {reason}"
_FAILED: Final = "{what} failed, and is tried again: {reason}"
LOGGER: Final = logging.getLogger("raftkv.client")


@dataclass(slots=True, kw_only=True)
class ClientCounters:
    """How often a client has recovered from a failure since it was created. The fields are updated in place.

    :ivar retries: attempts after the first one of a call, or of a watch that opens a stream.
    :ivar node_changes: how often the calls moved to another node, because the leader changed or a node failed.
    :ivar resumed_streams: how often a watch lost its stream, and continued with another one.
    :ivar refilled_caches: how often a cache read its whole range again, because the next changes had been compacted, or
        the cluster was restored.
    """

    retries: int = 0
    node_changes: int = 0
    resumed_streams: int = 0
    refilled_caches: int = 0


class WriteLine(Protocol):
    """Writes a line to the log of a flavour, at the level ``info``."""

    def __call__(
        self, message: str, *, error: BaseException | None = None, is_warning: bool = False, **fields: Any
    ) -> None:
        """Write it.

        :param message: a format, in which the fields are in braces.
        :param error: an error of the user's program; it is written with its traceback, by default as an error.
        :param is_warning: whether the level is ``warning``.
        """
        ...


def write_to_logging(
    message: str, *, error: BaseException | None = None, is_warning: bool = False, **fields: Any
) -> None:
    """Write a line with the logger ``raftkv.client`` of Python's ``logging``."""
    if error is not None:
        LOGGER.log(logging.WARNING if is_warning else logging.ERROR, "%s", message.format(**fields), exc_info=error)
    elif is_warning:
        LOGGER.warning("%s", message.format(**fields))
    elif LOGGER.isEnabledFor(logging.INFO):
        LOGGER.info("%s", message.format(**fields))


class Reporter:
    """Counts and logs for one client.

    :ivar node: the address that the calls use; ``None`` before the first response.
    """

    _has_unfenced_block = False

    def __init__(self, write: WriteLine, on_call: OnCall | None = None) -> None:
        if on_call is not None and (not callable(on_call) or iscoroutinefunction(on_call)):
            raise ValueError(f"on_call: found {on_call!r}, expected a function that is not async")
        self.on_call: OnCall | None = on_call
        self.counters = ClientCounters()
        self._write = write
        self._lines: dict[str, _Lines] = {}  # by message
        self.node: str | None = None

    def retried(self, now: float, reason: str) -> None:
        """Report another attempt.

        :param reason: the request, the node and the error of the previous one.
        """
        self.counters.retries += 1
        self._log(now, "trying again after {reason}", reason=reason)

    def moved(self, now: float, node: str) -> None:
        """Report that the calls use another node. The first one is not a change."""
        before, self.node = self.node, node
        if before is not None:
            self.counters.node_changes += 1
            self._log(now, "calls go to {address} instead of {peer}", address=node, peer=before)

    def resumed(self, now: float, revision: int | None, reason: str) -> None:
        """Report a watch that continues with another stream.

        :param reason: why the previous one ended.
        """
        self.counters.resumed_streams += 1
        self._log(now, "a watch continues after revision {revision}: {reason}", revision=revision, reason=reason)

    def refilled(self, now: float, what: str, reason: str) -> None:
        """Report a cache that reads its whole range again."""
        self.counters.refilled_caches += 1
        self._log(now, "{what} is read again: {reason}", what=what, reason=reason)

    def failed(self, now: float, what: str, error: Exception) -> None:
        """Report a task in the background that will be tried again.

        A refusal is a warning: the client has read its credentials again already, and no caller receives the error.
        """
        if is_refusal(error):
            self.warn(now, _REFUSED, what=what, reason=str(error))
        else:
            self._log(now, _FAILED, what=what, reason=str(error))

    def continues(self, what: str, error: Exception) -> None:
        """Report why something that lasts as long as its process pauses. The caller does so once for each cause."""
        self._write(_REFUSED if is_refusal(error) else _FAILED, is_warning=True, what=what, reason=str(error))

    def cut_off(self, what: str, reason: str) -> None:
        """Report a cache or an observer whose watch retries during an outage. The caller does so once."""
        self._write("{what} receives no changes, and keeps trying: {reason}", is_warning=True, what=what, reason=reason)

    def started_behind(self, what: str, reason: str) -> None:
        """Report a cache or a registration whose start has returned before a leader had served it."""
        self._write("{what}, and catches up in the background: {reason}", is_warning=True, what=what, reason=reason)

    def ended(self, what: str, error: BaseException) -> None:
        """Report the end of something that should have lasted as long as its process."""
        reason = f"{type(error).__name__}: {error}"
        self._write("{what} has ended with {reason}", is_warning=True, what=what, reason=reason)

    def repeats(self, what: str, reason: str, traced: BaseException | None = None) -> None:
        """Report that an elected function will run again.

        :param reason: what the function did.
        :param traced: an error to write with its traceback.
        """
        is_warning = traced is None or remedy_of(traced) is not Remedy.PROGRAM
        message = "{what} campaigns again after a pause, since its function {reason}"
        self._write(message, error=traced, is_warning=is_warning, what=what, reason=reason)

    def rests(self, what: str, partition: str) -> None:
        """Report a worker that begins to leave its failing partitions to the others."""
        message = "{what} keeps failing for the partition {key}; for a time, it takes only what no other worker can"
        self._write(message, is_warning=True, what=what, key=repr(partition))

    def lost_leadership(self, what: str, reason: str) -> None:
        """Report that an elected function will run again, because its term has ended."""
        message = "{what} has lost its leadership, and campaigns again: {reason}"
        self._write(message, is_warning=True, what=what, reason=reason)

    def cleanup_failed(self, what: str, error: BaseException) -> None:
        """Report an error of an elected function that was stopping."""
        message = "the function of {what} failed while it stopped: {reason}"
        self._write(message, error=error, is_warning=True, what=what, reason=f"{type(error).__name__}: {error}")

    def overdue(self, what: str, seconds: float, *, gives_up: bool) -> None:
        """Report an elected function that continues although it should stop."""
        message = "the function of {what} still runs {duration_seconds:g} s after it was asked to stop; "
        message += "the leadership ends anyway" if gives_up else "the client waits for it"
        self._write(message, is_warning=True, what=what, duration_seconds=seconds)

    def suspended(self, what: str, reason: str) -> None:
        """Report a periodic job whose key prevents its runs. The caller does so once for each value."""
        self._write("{what} does not run while {reason}", is_warning=True, what=what, reason=reason)

    def overran(self, what: str, seconds: float) -> None:
        """Report a long run of a periodic job. The caller limits the rate, so that one job does not hide another."""
        message = "{what} has run for {duration_seconds:.1f} s, which exceeds its period"
        self._write(message, is_warning=True, what=what, duration_seconds=seconds)

    def runs_behind(self, what: str, prefix: str) -> None:
        """Report a periodic job that has waited in vain for settings."""
        message = "{what} runs although the settings of {key} are not current"
        self._write(message, is_warning=True, what=what, key=repr(prefix))

    def stands_aside(self, what: str, error: BaseException) -> None:
        """Report a periodic job whose run has failed because settings are behind."""
        message = "{what} is left to other workers until this one has its settings: {reason}"
        self._write(message, is_warning=True, what=what, reason=str(error))

    def unfenced_block(self, lock: str) -> None:
        """Report the first block that ends in another context than it began in."""
        if not self._has_unfenced_block:
            self._has_unfenced_block = True
            message = "the block of the lock {key} has changed its context, as in a FastAPI dependency without 'async'"
            self._write(f"{message}; its writes are fenced only if they pass lock=", is_warning=True, key=repr(lock))

    def ignored(self, key: str, reason: str) -> None:
        """Report a setting that does not apply. The caller does so once for each value."""
        self._write("the setting {key} is ignored: {reason}", is_warning=True, key=repr(key), reason=reason)

    def new_workers_fail(self, error: Exception) -> None:
        """Report the error that the settings of a new worker would raise."""
        self._write("new workers will fail to read their settings: {reason}", error=error, reason=str(error))

    def warn(self, now: float, message: str, **fields: object) -> None:
        """Report a problem that no caller receives as an error, at most once a minute."""
        self._log(now, message, 1, is_warning=True, **fields)

    def other_cluster(self, reason: str) -> None:
        """Report that the client's addresses lead to several clusters."""
        self._write("{reason}", is_warning=True, reason=reason)

    def callback_failed(self, what: str, error: BaseException) -> None:
        """Report an exception of a function that the user's program has registered."""
        self._write("{what} failed", error=error, what=what)

    def _log(self, now: float, message: str, max_lines: int = _LINES_PER_INTERVAL, **fields: Any) -> None:
        lines = self._lines.setdefault(message, _Lines())
        if now >= lines.until:
            lines.until = now + _INTERVAL_SECONDS
            lines.written = 0
        if lines.written >= max_lines:
            lines.suppressed += 1
            return
        lines.written += 1
        if lines.suppressed:
            message += " ({suppressed} similar lines were suppressed)"
            fields["suppressed"], lines.suppressed = lines.suppressed, 0
        self._write(message, **fields)


@dataclass(slots=True)
class _Lines:
    """The lines of one kind in the current interval."""

    until: float = -math.inf
    written: int = 0
    suppressed: int = 0
