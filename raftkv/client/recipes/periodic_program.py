"""The function that ``every`` gives to ``run``: it calls a job once in each period, among all candidates.

- The key ``NAME`` has the start of the last finished period, in Unix time.
- A job starts only after a fenced write has succeeded, and its end counts only if another one succeeds.
- A job that has returned, raised or called ``sys.exit()`` is finished. One that was cancelled, whose leadership has
  ended, or that could not read its settings, is not.
- Each run has its own scope, which ends when its success is stored.
"""

import inspect
import json
import math
import signal
import socket
import sys
import time
from annotationlib import Format
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from datetime import time as time_of_day
from functools import partial
from itertools import pairwise
from traceback import walk_tb
from types import FrameType
from typing import Any, Final, NamedTuple

from raftkv.client import operations
from raftkv.client.fences.fencing import SCOPES, Scope
from raftkv.client.recipes.lead_program import exit_in, leaves
from raftkv.client.recipes.lock_program import LockProgram
from raftkv.client.recipes.settings_program import SettingsProgram, started_settings
from raftkv.client.requests import Put, Transaction
from raftkv.client.sending.call_runner import SETTLING_SECONDS, CallRunner
from raftkv.client.sending.runtime import Stopped, Task
from raftkv.client.validation import LATEST, checked_fence, seconds_number
from raftkv.errors import BadRequest, RaftKVError

_DAY: Final = timedelta(days=1)
_READ_EVERY_SECONDS: Final = 60.0  # so that the leader notices an operator's write, and a step of the clock
_MIN_PAUSE_SECONDS: Final = 0.001  # rounding can put the end of a period into that period
_WARN_EVERY_SECONDS: Final = 60.0
_SETTINGS_SECONDS: Final = 10.0  # how long the first run of a term waits for the client's settings
_SETTINGS_POLL_SECONDS: Final = 0.05


class Period(NamedTuple):
    """In Unix time.

    :ivar done_from: the lowest stored value with which its run is not due.
    """

    start: float
    end: float
    done_from: float


class Schedule:
    """The periods of a job; the parameters are those of ``every``."""

    def __init__(self, period: float | timedelta, at: time_of_day | None) -> None:
        seconds = period.total_seconds() if isinstance(period, timedelta) else period
        self.seconds = seconds_number("period", seconds, at_least=1)
        if at is not None and not isinstance(at, time_of_day):
            raise BadRequest(f"at: found {at!r}, expected a datetime.time")
        if at is not None and seconds != _DAY.total_seconds():
            raise BadRequest(f"at: needs a period of one day, found {seconds:g} seconds")
        self._at = at if at is None or at.tzinfo else at.replace(tzinfo=UTC)

    def period_at(self, now: float) -> Period:
        """Return the period that contains a Unix time."""
        if (at := self._at) is None:
            start = now // self.seconds * self.seconds
            return Period(start, start + self.seconds, start)

        def start_on(day: date, clock: time_of_day = at) -> float:
            if localize := getattr(at.tzinfo, "localize", None):  # combine() takes the oldest offset of a zone of pytz
                return float(localize(datetime.combine(day, clock, None)).timestamp())
            return datetime.combine(day, clock, at.tzinfo).timestamp()

        day = datetime.fromtimestamp(now, at.tzinfo).date()
        while start_on(day) > now:
            day -= _DAY
        # Any run of that day counts, since `at` may have changed. But summer time can move the previous one into it.
        midnight = start_on(day, time_of_day())
        return Period(start_on(day), start_on(day + _DAY), max(midnight, start_on(day - _DAY) + 1))


class PeriodicProgram:
    """A job with its schedule.

    :param name: of the election.
    :param has_thread: whether the job runs in a thread of its own, as with the blocking client.
    :raises TypeError: a call with the leadership would not run ``job``.
    """

    def __init__(
        self, runner: CallRunner, name: bytes, schedule: Schedule, job: Callable[[Any], object], *, has_thread: bool
    ) -> None:
        _check_job(job)
        self._runner = runner
        self._key = name
        self._last_run_key = name + b".last-run"
        self._schedule = schedule
        self._job = job
        self._has_thread = has_thread
        self._what = f"the job of the election {name.decode()!r}"
        self._reported: bytes | None = None  # the unusable value of the key that was logged
        self._quiet_until = -math.inf  # no warning of a long run before this time of the runtime
        self._has_close_failed = False

    async def serve(self, leadership: object, lock: LockProgram) -> None:
        """Run the job whenever it is due, until the term ends.

        :param leadership: the job's argument, which stands for ``lock``.
        """
        is_first_run = True
        while True:
            try:
                record = await self._runner.call(operations.get_record(self._key, LATEST), stop=lock.stopping)
            except RaftKVError:
                if lock.stopping.is_set:  # the blocking client cancels nothing
                    return
                raise
            now = time.time()
            period = self._schedule.period_at(now)
            if record is None:
                await self._write(lock, Put(self._key, str(period.start)))
            elif self._last_start(record.value, now) < period.done_from:
                behind = [each for each in started_settings(self._runner) if each.is_behind] if is_first_run else []
                is_first_run = False
                if not behind:
                    await self._run(leadership, lock, period)
                elif await self._wait_for_settings(behind, lock):
                    continue  # another period may have begun
            if await lock.wait_for_stop(min(max(period.end - time.time(), _MIN_PAUSE_SECONDS), _READ_EVERY_SECONDS)):
                return

    async def _wait_for_settings(self, behind: list[SettingsProgram[Any]], lock: LockProgram) -> bool:
        """Wait until the settings are current, or warn after a time. Return whether the term continues."""
        deadline = self._runner.runtime.now() + _SETTINGS_SECONDS
        for settings in behind:
            self._runner.spawn(settings.resume_after_fork())
        while (behind := [each for each in behind if each.is_behind]) and self._runner.runtime.now() < deadline:
            if await lock.wait_for_stop(_SETTINGS_POLL_SECONDS):
                return False
        for settings in behind:
            self._runner.reporter.runs_behind(self._what, settings.prefix)
        return True

    def _last_start(self, value: bytes, now: float) -> float:
        """Return the time in the key. If it is in the future or no number, log that once, and return infinity."""
        try:
            start = float(value)
        except ValueError:
            start = math.nan
        if -math.inf < start <= now:
            self._reported = None
            return start
        if value != self._reported:
            self._reported = value
            found = "a time in the future" if math.isfinite(start) else "no number"
            self._runner.reporter.suspended(self._what, f"the key {self._key.decode()!r} has {found}")
        return math.inf

    async def _run(self, leadership: object, lock: LockProgram, period: Period) -> None:
        """Run the job once, and store its end unless it has to be repeated."""
        run = {"state": "running", "host": socket.gethostname(), "started": _now_text(), "ended": None, "error": None}
        await self._write(lock, Put(self._last_run_key, json.dumps(run)))
        if lock.stopping.is_set or lock.keeper.is_lost:
            return
        assert lock.scope is not None
        scope = lock.scope.for_run(f"a run of {self._what}")
        error = await self._call_job(leadership, scope)
        unread = [] if error is None else _unread_settings(error)
        if error is not None and not unread:
            self._runner.reporter.callback_failed(self._what, error)
        if not lock.is_in_use or lock.keeper.is_lost:  # it may have returned early, and the lease can outlast an outage
            return
        run["state"], run["error"] = ("succeeded", None) if error is None else ("failed", type(error).__name__)
        run["ended"] = _now_text()
        report = Put(self._last_run_key, json.dumps(run))
        if error is not None and unread:
            await self._write(lock, report)
            await self._stand_aside(lock, unread, error)
            return

        async def finish(timeout_seconds: float) -> None:
            await self._write(lock, Put(self._key, str(period.start)), report, timeout_seconds=timeout_seconds)
            if error is None:  # otherwise its tasks may go on, as those of asyncio.gather do
                scope.end()

        try:
            await finish(lock.keeper.ttl)
        except self._runner.runtime.cancellation:  # a stop at this moment must not repeat a finished job
            with suppress(RaftKVError):  # then the next leader does
                await finish(SETTLING_SECONDS)
            raise

    async def _stand_aside(self, lock: LockProgram, unread: list[SettingsProgram[Any]], error: BaseException) -> None:
        """Resign, since another worker may have the settings. Once this one has them, raise the run's error."""
        self._runner.reporter.stands_aside(self._what, error)
        await lock.release()
        while any(each.is_behind for each in unread):
            if await self._runner.runtime.wait(lock.stopping, _SETTINGS_POLL_SECONDS):
                return
        raise error  # which makes run() campaign again after a pause

    async def _call_job(self, leadership: object, scope: Scope) -> BaseException | None:
        """Return the error of a finished job, if any. Raise a cancellation that has interrupted it, or a signal's exit.

        The job is a task of its own, since it can turn a cancellation into any error or result.
        """
        runtime = self._runner.runtime
        began = runtime.now()
        job = self._job_in_thread if self._has_thread else self._job

        def call() -> object:
            SCOPES.set((scope,))  # in place of the term's; the runtime reverts it
            return job(leadership)

        task: Task[object] = runtime.start_work(call)
        cancellation: BaseException | None = None
        warn_at = max(began + self._schedule.seconds, self._quiet_until)
        while True:
            if (now := runtime.now()) >= warn_at:  # also after the end, since a job can block its event loop
                self._runner.reporter.overran(self._what, now - began)
                self._quiet_until = now + _WARN_EVERY_SECONDS
                warn_at = max(now + self._schedule.seconds, self._quiet_until)
            if task.ended.is_set:
                break
            try:
                await runtime.wait(task.ended, warn_at - now)
            except runtime.cancellation as caught:
                cancellation = caught
                warn_at = math.inf  # a stop has its own warning, and must leave no timer
                task.cancel()
        error = task.error
        if cancellation is not None and (task.is_cancelled or error is not None):
            raise (error.__context__ if isinstance(error, Stopped) else error) or cancellation
        if error is not None and (ending := exit_in(error, [])) and not _is_exit_of_job(ending):
            raise error
        if isinstance(error, SystemExit) and error.code in (None, 0):
            return None
        if any(inspect.isgenerator(each) or inspect.isasyncgen(each) for each in task.results):
            return TypeError("the job has returned a generator, whose code does not run")
        return error

    def _job_in_thread(self, leadership: object) -> object:
        """Call the job, and close Django's connections of this thread: Django renews them only around requests."""
        try:
            return self._job(leadership)
        finally:
            try:
                connections = getattr(sys.modules.get("django.db"), "connections", None)
                if connections is not None and sys.modules["django.conf"].settings.configured:
                    connections.close_all()
            except Exception as error:
                if not self._has_close_failed:
                    self._runner.reporter.callback_failed(f"closing Django's connections after {self._what}", error)
                self._has_close_failed = True

    async def _write(self, lock: LockProgram, *puts: Put, timeout_seconds: float | None = None) -> None:
        request = operations.transaction(Transaction(success=puts), checked_fence(lock.fence))
        await self._runner.call(request, timeout_seconds=timeout_seconds)


def _unread_settings(error: BaseException) -> list[SettingsProgram[Any]]:
    """Return the settings whose ``StaleCache`` has caused an error; none if a part of it has another cause."""
    found = [getattr(each, "_cache", None) or getattr(each.__cause__, "_cache", None) for each in leaves(error)]
    settings = [each for each in found if isinstance(each, SettingsProgram)]
    return settings if len(settings) == len(found) else []


def _is_exit_of_job(ending: BaseException) -> bool:
    """Return whether the job has called ``sys.exit()``, as a command of click does, and not a signal handler.

    With an event loop or green threads, a handler can run within the job.
    """
    frames = (frame for frame, _ in walk_tb(ending.__traceback__))
    return isinstance(ending, SystemExit) and not any(_is_handler(inner, outer) for outer, inner in pairwise(frames))


def _is_handler(frame: FrameType, caller: FrameType) -> bool:
    """Return whether a function is an installed signal handler, or has the arguments of one that has been replaced."""
    names, rest, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names[: frame.f_code.co_argcount]]
    if rest and type(more := values.get(rest)) is tuple:
        arguments += more
    is_installed = any(_is_call_of(signal.getsignal(each), frame) for each in signal.valid_signals())
    return is_installed or any(isinstance(first, int) and second is caller for first, second in pairwise(arguments))


def _is_call_of(handler: object, frame: FrameType) -> bool:
    """Return whether a frame runs a function, a ``partial`` or a callable object."""
    while isinstance(handler, partial):
        handler = handler.func
    function: Any = handler if inspect.isroutine(handler) else inspect.getattr_static(handler, "__call__", None)
    if getattr(function, "__code__", None) is not frame.f_code:
        return False
    try:  # all wrappers of a decorator have the same code, and the job may be another one
        return all(frame.f_locals[name] is each for name, each in inspect.getclosurevars(function).nonlocals.items())
    except KeyError, ValueError:  # a variable of the closure has no value
        return True


def _now_text() -> str:
    return datetime.fromtimestamp(time.time(), UTC).isoformat(timespec="seconds")


def _check_job(job: Callable[[Any], object]) -> None:
    if inspect.isgeneratorfunction(job) or inspect.isasyncgenfunction(job):
        raise TypeError(f"job: {job!r} is a generator, which a call does not run; with Twisted, add @inlineCallbacks")
    signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)  # they may name what is not imported
    try:
        with suppress(ValueError):  # some built-in functions have no signature
            own = signature(job, follow_wrapped=False)
            own.bind(None)
            if any(each.kind is each.VAR_POSITIONAL for each in own.parameters.values()):
                signature(job).bind_partial(None)  # a decorator passes the leadership on, and may add arguments
    except TypeError:
        raise TypeError(f"job: found {job!r}, expected a function with one parameter, the leadership") from None
