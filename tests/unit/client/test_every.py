"""``every``: its runs in all flavours, and its schedule over whole days. The tests set the wall clock."""

import asyncio
import json
import os
import pickle
import signal
import socket
import sys
import threading
import time as real_time
import warnings
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from functools import partial, wraps
from itertools import product
from types import SimpleNamespace
from typing import Any
from unittest import mock
from zoneinfo import ZoneInfo

import pytz
from twisted.internet import defer
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.client import StaleCache
from raftkv.client.api import handles
from raftkv.client.recipes import periodic_program
from raftkv.client.recipes.lock_program import LockProgram
from raftkv.client.recipes.periodic_program import Schedule
from raftkv.kvstore import commands
from raftkv.testing import MemoryStore
from tests import marks
from tests.unit.client.fakecluster import GUARD_SECONDS
from tests.unit.client.flavour_drivers import AsyncioDriver, BlockingDriver, DeferredDriver, awaited, in_all_flavours
from tests.unit.client.logged_case import LoggedTestCase

MINUTE, HOUR, DAY = 60, 3600, 86_400
MIDNIGHT = datetime(2030, 3, 29, tzinfo=UTC).timestamp()  # two days before Europe's summer time
BERLIN = ZoneInfo("Europe/Berlin")
READ, WRITE = "GET /v1/kv/report", "POST /v1/txn"
RANGE = "GET /v1/kv"


@dataclass
class Settings:
    paused: bool = False


def logged(function: Any) -> Any:
    """A decorator whose wrapper does not keep its arguments."""

    def wrapper(*arguments: Any) -> Any:
        call, arguments = partial(function, *arguments), ()
        return call()

    return wrapper


class EveryTestCase(LoggedTestCase):
    """An hourly job whose leader reads its key without a noticeable pause. Times are seconds after a midnight.

    :ivar runs: when each run began.
    """

    def setUp(self) -> None:
        super().setUp()
        self.now = 0.0
        self.runs: list[float] = []
        self.is_released = False
        self.clock = SimpleNamespace(time=lambda: MIDNIGHT + self.now)
        self.patch(periodic_program, "time", self.clock)
        self.patch(periodic_program, "_READ_EVERY_SECONDS", 0.02)
        self.election = self.client.election("report")
        self.store("report", "0")

    def job(self, body: Any = None) -> Any:
        """Return a job for the flavour, which notes its run and awaits a coroutine function."""

        async def job(leadership: Any) -> None:
            self.runs.append(self.now)
            if body is not None:
                await body(leadership)

        return (lambda leadership: next(job(leadership).__await__(), None)) if self.is_blocking else job

    async def hold(self, leadership: Any = None) -> None:
        """Wait within a job until the test releases it."""
        while not self.is_released:
            if self.driver_class is DeferredDriver:
                await deferLater(self.driver.reactor, 0.005)
            else:
                await awaited(lambda: (real_time if self.is_blocking else asyncio).sleep(0.005))

    def start(self, job: Any = None, candidate: Any = None) -> Any:
        candidate = candidate or self.election.every(HOUR, job or self.job())
        self.addCleanup(self.run_call, candidate.stop)
        self.addCleanup(setattr, self, "is_released", True)
        return self.run_call(candidate.start)

    def count(self, line: str) -> int:
        return sum(seen.line == line for seen in self.cluster.seen)

    def settle(self) -> None:
        """Wait until the leader has done all that is due."""
        wanted = self.count(READ) + 2
        self.cluster.wait_for(lambda: self.count(READ) >= wanted)

    def wait_for_runs(self, count: int) -> None:
        self.cluster.wait_for(lambda: len(self.runs) >= count)

    def term(self, now: float, job: Any = None) -> None:
        """Let a new candidate lead for a moment."""
        self.now = now
        candidate = self.start(job)
        self.settle()
        self.run_call(candidate.stop)

    def last_run(self) -> dict[str, Any]:
        return json.loads(self.stored("report.last-run"))

    def set_limit(self, name: str, seconds: float) -> None:
        self.enterContext(mock.patch.dict(vars(periodic_program), {name: seconds}))

    def depose(self) -> None:
        self.cluster.apply(commands.unlock(b"elections/report"))


class RunTests(EveryTestCase):
    """What all flavours share."""

    def test_missing_key(self) -> None:
        """The first start stores its period, and the job runs in the next one."""
        self.cluster.apply(commands.delete(b"report"))
        self.term(HOUR + MINUTE)
        self.assertEqual(self.stored("report"), str(MIDNIGHT + HOUR))
        self.assertIsNone(self.stored("report.last-run"))
        self.term(2 * HOUR)
        self.assertEqual(self.runs, [2 * HOUR])

    def test_takeovers(self) -> None:
        """A new leader repeats no stored run, and makes one for any number of missed periods."""
        for now in (0, 1, HOUR - 1, 5 * HOUR + 1, 5 * HOUR + 2):
            self.term(now)
        self.assertEqual(self.runs, [0, 5 * HOUR + 1])
        self.assertEqual((self.warnings, self.errors), ([], []))

    def test_long_job(self) -> None:
        """Periods that pass during a run cause one more run, after its end."""
        self.start(self.job(self.hold))
        self.wait_for_runs(1)
        self.now = 3 * HOUR
        real_time.sleep(0.06)
        self.assertEqual(self.runs, [0])
        self.is_released = True
        self.settle()
        self.assertEqual(self.runs, [0, 3 * HOUR])

    def test_failure(self) -> None:
        """A job that raises causes one error with its traceback, and counts, whatever the class of its error."""
        kinds = [ZeroDivisionError, errors.DiskFull, defer.CancelledError, asyncio.CancelledError]
        for number, kind in enumerate(kinds):

            async def fail(_: object, kind: Any = kind) -> None:
                raise kind

            self.term(number * HOUR, self.job(fail))
            self.assertEqual((self.last_run()["state"], self.last_run()["error"]), ("failed", kind.__name__))
        self.assertEqual(self.runs, [0, HOUR, 2 * HOUR, 3 * HOUR])
        self.assertEqual([type(error) for _, error in self.errors], kinds)
        self.assertEqual({line for line, _ in self.errors}, {"the job of the election 'report' failed"})
        self.assertEqual(self.warnings, [])

    def test_lost_leadership(self) -> None:
        """The end of a former leader's run is refused, so the next leader repeats it."""

        async def lose_once(_: object) -> None:
            if len(self.runs) == 1:
                self.depose()

        self.start(self.job(lose_once))
        self.wait_for_runs(2)
        self.settle()
        self.assertEqual(self.runs, [0, 0])
        self.assertIn("every() of the election 'report' has lost its leadership", *self.warnings)

    def test_leadership_in_doubt(self) -> None:
        """A job that returns because its leadership seems lost does not count, even if the cluster has kept that."""

        async def give_up_once(leadership: Any) -> None:
            if len(self.runs) == 1:
                leadership._program.keeper._valid_until = 0
                self.assertTrue(leadership.lost)

        self.start(self.job(give_up_once))
        self.wait_for_runs(2)
        self.assertEqual(self.errors, [])

    def test_resigning_job(self) -> None:
        """A run that resigns does not count."""

        async def resign_once(leadership: Any) -> None:
            if len(self.runs) == 1:
                await awaited(leadership.resign)

        self.start(self.job(resign_once))
        self.wait_for_runs(2)
        self.settle()
        self.assertEqual((self.runs, self.errors), ([0, 0], []))

    def test_exit(self) -> None:
        """``sys.exit()`` ends only the run, which has succeeded if the status is 0."""

        async def end(_: object) -> None:
            sys.exit([0, None, 3, "no disk"][len(self.runs) - 1])

        self.start(self.job(end))
        for hour, state in enumerate(["succeeded", "succeeded", "failed", "failed"]):
            self.now = hour * HOUR
            self.cluster.wait_for(lambda: self.warnings or self.stored("report") == str(MIDNIGHT + self.now))
            self.assertEqual(self.last_run()["state"], state)
        self.assertEqual([error.code for _, error in self.errors], [3, "no disk"])

    def test_exit_beside_a_frame(self) -> None:
        """A function that keeps its caller's frame in a variable is no signal handler."""

        def fail(message: str, frame: object = None) -> None:
            frame = caller = sys._getframe(1)
            _found = signal.SIGTERM, caller, frame
            sys.exit(message)

        async def end(_: object) -> None:
            fail("no disk")

        self.start(self.job(end))
        self.cluster.wait_for(lambda: self.warnings or self.stored("report") == str(MIDNIGHT + self.now))
        self.assertEqual(self.warnings, [])
        self.assertEqual(self.last_run()["state"], "failed")

    def test_exit_of_a_signal_handler(self) -> None:
        """That exit ends the candidate, and leaves the run to the next leader."""
        self.check_handler(lambda *_: sys.exit(3))

    def test_handler_that_names_its_signal(self) -> None:
        """An installed handler counts, even if it has replaced the signal's number."""

        def handler(number: Any, frame: object) -> None:
            number = signal.Signals(number).name
            sys.exit(3)

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, handler))
        self.check_handler(handler)

    def test_partial_handler_that_names_its_signal(self) -> None:
        """A handler counts if it was installed through ``partial``, and has replaced the signal's number."""

        def handler(status: int, number: Any, frame: object) -> None:
            number = signal.Signals(number).name
            sys.exit(status)

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, partial(handler, 3)))
        self.check_handler(signal.getsignal(signal.SIGUSR1))

    def test_callable_handler_that_names_its_signal(self) -> None:
        """A callable object counts as a handler if it is installed, and has replaced the signal's number."""

        class Handler:
            def __call__(self, number: Any, frame: object) -> None:
                number = signal.Signals(number).name
                sys.exit(3)

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, Handler()))
        self.check_handler(signal.getsignal(signal.SIGUSR1))

    def test_handler_that_discards_its_arguments(self) -> None:
        """An installed handler counts without its arguments, also below a decorator."""

        @logged
        def handler(number: int, frame: object) -> None:
            del number, frame
            sys.exit(3)

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, handler))
        self.check_handler(handler)

    def test_exit_below_the_decorator_of_a_handler(self) -> None:
        """A function is no signal handler just because it has the same decorator as one."""

        async def end(_: object) -> None:
            logged(sys.exit)("no disk")

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, logged(print)))
        self.start(self.job(end))
        self.cluster.wait_for(lambda: self.warnings or self.stored("report") == str(MIDNIGHT + self.now))
        self.assertEqual(self.warnings, [])
        self.assertEqual(self.last_run()["state"], "failed")

    def check_handler(self, handler: Any) -> None:
        async def end(_: object) -> None:
            handler(signal.SIGTERM, sys._getframe())  # as Python calls a handler

        self.start(self.job(end))
        self.cluster.wait_for(lambda: bool(self.warnings))
        self.assertEqual(self.warnings, ["every() of the election 'report' has ended with SystemExit: 3"])
        if self.driver_class is AsyncioDriver:  # as after run(), the exit also leaves the event loop
            self.driver._thread.join(GUARD_SECONDS)
            self.driver._thread = threading.Thread(target=self.driver.loop.run_forever, daemon=True)
            self.driver._thread.start()
        self.term(1)
        self.assertEqual(self.runs, [0, 1])

    def test_refused_writes(self) -> None:
        """No job starts while its end could not be stored."""
        self.refuse(WRITE, errors.DiskFull())
        self.start()
        self.cluster.wait_for(lambda: self.count(WRITE) >= 2)
        self.assertEqual(self.runs, [])
        self.cluster.before.clear()
        self.wait_for_runs(1)

    def test_unusable_key(self) -> None:
        """A key in the future or without a number prevents runs, is kept, and is logged once."""
        self.store("report", "soon")
        self.start()
        for value in ("soon", "", "nan", "-inf", str(MIDNIGHT + DAY)):
            self.store("report", value)
            self.settle()
            self.assertEqual(self.stored("report"), value)
        start = "the job of the election 'report' does not run while the key 'report' has "
        self.assertEqual(self.warnings, [f"{start}no number"] * 4 + [f"{start}a time in the future"])
        self.assertEqual(self.runs, [])
        self.store("report", "0")
        self.wait_for_runs(1)

    def test_stop_during_an_outage(self) -> None:
        """A stop does not wait until the read of the key has timed out, and logs no failure."""
        self.election = self.make(timeout=5).election("report")
        self.refuse(READ, errors.NoLeader())
        candidate = self.start()
        self.cluster.wait_for(lambda: self.count(READ) >= 1)
        self.run_call(candidate.stop)
        self.assertEqual((self.runs, self.warnings, self.errors), ([], [], []))

    def test_last_run(self) -> None:
        """The second key shows a running job. Its end is stored in both keys at once."""
        self.start(self.job(self.hold))
        self.wait_for_runs(1)
        run = {"host": socket.gethostname(), "started": "2030-03-29T00:00:00+00:00", "error": None}
        self.assertEqual(self.last_run(), {**run, "state": "running", "ended": None})
        self.now, self.is_released = 5, True
        self.settle()
        self.assertEqual(self.last_run(), {**run, "state": "succeeded", "ended": "2030-03-29T00:00:05+00:00"})
        records = self.all_of(self.client.range(prefix="report"))
        self.assertEqual(len({record.mod_revision for record in records}), 1)

    def test_returned_generator(self) -> None:
        """A job that only returns a generator has failed."""
        self.term(0, lambda leadership: (each for each in ()))
        self.assertEqual(self.last_run()["error"], "TypeError")

    def test_invalid_job(self) -> None:
        """A job that a call with the leadership would not run is refused at once."""

        def generator(leadership: object) -> Any:
            yield

        async def asynchronous_generator(leadership: object) -> Any:
            yield

        @defer.inlineCallbacks
        def decorated() -> Any:
            yield

        for job in (None, lambda: None, lambda one, two: None, generator, asynchronous_generator, decorated):
            self.assertIn("job: ", str(self.assertRaises(TypeError, self.election.every, HOUR, job)))
        self.assertRaises(TypeError, self.election.every, HOUR, partial(generator))

    def test_undefined_annotation(self) -> None:
        """A job's annotation may name a class that is imported only for type checkers."""
        names: dict[str, Any] = {}
        exec(compile("def job(leadership: Leadership, *others): ...", "job.py", "exec", dont_inherit=True), names)
        self.assertFalse(self.election.every(HOUR, names["job"]).is_leader)

    def test_decorated_job(self) -> None:
        """A decorator may add arguments or omit the leadership, and a built-in function needs no signature."""
        adding = wraps(lambda session, leadership: None)(lambda *arguments: None)
        omitting = wraps(lambda: None)(lambda leadership: None)
        for job in (adding, omitting, int, mock.Mock()):
            self.run_call(self.election.every(HOUR, job).stop)

    def test_invalid_schedule(self) -> None:
        """A bad period or time of day is refused at once."""
        for period in (0.999, -1, True, "60", None, float("nan"), float("inf"), timedelta(0)):
            self.assertIn("period: ", str(self.assertRaises(errors.BadRequest, self.election.every, period, print)))
        for period, at in ((HOUR, time(3)), (2 * DAY, time(3)), (DAY, "03:00"), (DAY, 3), (DAY, datetime.now(UTC))):
            self.assertIn("at: ", str(self.assertRaises(errors.BadRequest, self.election.every, period, print, at=at)))


class LongRunTests(EveryTestCase):
    """The warning of a run that outlasts its period. Each wait of a run advances its clock instead of sleeping.

    :ivar until: the time at which that clock stops.
    """

    def setUp(self) -> None:
        super().setUp()
        self.elapsed = self.until = 0.0
        test = self

        class Proxy:
            """The runner of a periodic job, and its runtime."""

            def __init__(self, real: Any) -> None:
                self.real = real

            def __getattr__(self, name: str) -> Any:
                return Proxy(self.real.runtime) if name == "runtime" else getattr(self.real, name)

            def now(self) -> float:
                return test.elapsed

            async def wait(self, flag: Any, seconds: float) -> bool:
                if test.elapsed + seconds > test.until:
                    return await self.real.wait(flag, float("inf"))
                test.elapsed += seconds
                return False

        make = periodic_program.PeriodicProgram
        self.patch(handles, "PeriodicProgram", lambda runner, *more, **options: make(Proxy(runner), *more, **options))

    def assert_warned(self, *durations: float, name: str = "report") -> None:
        line = "the job of the election {!r} has run for {:.1f} s, which exceeds its period"
        self.assertEqual(self.warnings, [line.format(name, each) for each in durations])

    def hang(self, period: float, seconds: float, name: str = "report") -> None:
        """Let a run last for some time, and wait until it has succeeded."""
        self.until = self.elapsed + seconds
        self.is_released = False
        self.runs.clear()
        self.store(name, "0")
        self.start(candidate=self.client.election(name).every(period, self.job(self.hold)))
        self.wait_for_runs(1)
        self.run_call(lambda: self.client.get(name))  # served after the run has begun its real wait
        self.is_released = True
        self.cluster.wait_for(lambda: self.stored(name) != "0")
        self.assertEqual(json.loads(self.stored(f"{name}.last-run"))["state"], "succeeded")
        self.assertEqual(self.runs, [0])

    def test_each_period(self) -> None:
        """A run is logged after each of its periods, and is not cancelled."""
        self.hang(HOUR, 3.5 * HOUR)
        self.assert_warned(HOUR, 2 * HOUR, 3 * HOUR)

    def test_short_period(self) -> None:
        """The warning is repeated at most once a minute."""
        self.hang(2, 150)
        self.assert_warned(2, 62, 122)

    def test_within_the_period(self) -> None:
        """A run that ends within its period is not logged."""
        self.hang(HOUR, HOUR - 1)
        self.assert_warned()

    def test_two_jobs(self) -> None:
        """The warning of one job does not suppress that of another."""
        self.hang(2, 3)
        self.warnings.clear()
        self.hang(2, 3, "mail")
        self.assert_warned(2, name="mail")

    def test_slow_runs(self) -> None:
        """Runs that never yield are logged at their end, and share the limit of one warning a minute."""

        async def block(_: object) -> None:
            self.elapsed += 25
            self.now += 25 * (len(self.runs) < 5)

        self.start(candidate=self.election.every(2, self.job(block)))
        self.wait_for_runs(5)
        self.settle()
        self.assert_warned(25, 25)


class SettingsTestCase(EveryTestCase):
    """A due job, and settings that the cluster does not serve yet.

    :ivar seen: the setting in each run of :meth:`look`.
    """

    def setUp(self) -> None:
        super().setUp()
        self.set_limit("_SETTINGS_SECONDS", DAY)
        self.store("settings/paused", "true")
        self.refuse(RANGE, errors.NoLeader())
        self.settings = self.client.settings("settings/", Settings, start_within=0, fallback=Settings())
        self.run_call(self.settings.start)
        self.seen: list[bool] = []

    async def look(self, leadership: object) -> None:
        self.seen.append(self.settings.current.paused)

    def start_waiting(self, job: Any = None) -> Any:
        """Start a candidate, and give it time for a run."""
        candidate = self.start(job)
        self.cluster.wait_for(lambda: self.count(READ) >= 1)
        real_time.sleep(0.1)
        return candidate


class SettingsTests(SettingsTestCase):
    """The wait of a term's first run."""

    def test_stored_value(self) -> None:
        """The run gets the stored value, and counts for the period in which its wait ends."""
        self.start_waiting(self.job(self.look))
        self.now = HOUR
        self.cluster.before.clear()
        self.settle()
        self.assertEqual(self.seen, [True])
        self.assertNotIn("although", str(self.warnings))

    def test_limit(self) -> None:
        """After the limit, the job runs with a warning. The term's next run does not wait."""
        self.set_limit("_SETTINGS_SECONDS", 0.1)
        self.start(self.job(self.look))
        self.wait_for_runs(1)
        self.now = HOUR
        self.cluster.wait_for(lambda: self.seen == [False, False])
        line = "the job of the election 'report' runs although the settings of 'settings/' are not current"
        self.assertEqual(self.warnings.count(line), 1)

    def test_stop(self) -> None:
        """A stop ends the wait, and leaves the run to the next leader."""
        self.run_call(self.start_waiting().stop)
        self.assertEqual(self.runs, [])
        self.assertIsNone(self.stored("report.last-run"))

    def test_closed_meanwhile(self) -> None:
        """Closing the settings ends the wait."""
        self.start_waiting()
        self.assertEqual(self.runs, [])
        self.run_call(self.settings.close)
        self.wait_for_runs(1)

    def test_no_delay(self) -> None:
        """A run waits neither for current, closed or unstarted settings, nor for a cache or another client."""
        self.run_call(self.settings.close)
        self.cluster.before.clear()
        current = self.client.settings("current/", Settings, start_within=None)
        self.run_call(current.start)
        self.refuse(RANGE, errors.NoLeader())
        unstarted = self.client.settings("unstarted/", Settings)
        cache = self.client.cache("flags/", start_within=0)
        other = self.make().settings("other/", Settings, start_within=0)
        for each in (current, unstarted, cache, other):
            self.addCleanup(self.run_call, each.close)
        self.run_call(cache.start)
        self.run_call(other.start)
        self.term(0)
        self.assertEqual(self.runs, [0])


class UnreadableSettingsTests(EveryTestCase):
    """A due job, and a worker that has started after a typo."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(periodic_program, "_SETTINGS_SECONDS", 0.01)
        self.store("settings/paused", "flase")
        self.settings = self.client.settings("settings/", Settings, start_within=None)
        self.run_call(self.settings.start)
        self.addCleanup(self.run_call, self.settings.close)

    async def look(self, _: object) -> None:
        self.assertFalse(self.settings.current.paused)

    def start_in_vain(self, body: Any = None) -> Any:
        candidate = self.start(self.job(body or self.look))
        self.cluster.wait_for(lambda: self.runs and not candidate.is_leader)
        return candidate

    def test_correction(self) -> None:
        """The run is reported as failed, and is repeated once after the correction."""
        self.start_in_vain()
        self.assertEqual(self.last_run()["error"], "StaleCache")
        self.assertIn("is left to other workers", self.warnings[-1])
        self.store("settings/paused", "false")
        self.cluster.wait_for(lambda: self.stored("report") != "0")
        self.assertEqual(len(self.runs), 2)
        self.assertEqual(self.last_run()["state"], "succeeded")

    def test_other_worker(self) -> None:
        """Another worker does the run, while the first one does not campaign."""
        self.start_in_vain()
        self.start(candidate=self.make().election("report").every(HOUR, self.job()))
        self.cluster.wait_for(lambda: self.stored("report") != "0")
        self.assertEqual(len(self.runs), 2)
        self.assertEqual(self.count("POST /v1/elections/report"), 2)

    def test_stop(self) -> None:
        """A stop ends the wait for the settings, also if the job has wrapped their error."""

        async def wrap(_: object) -> None:
            try:
                await self.look(None)
            except StaleCache as error:
                raise RuntimeError("no report") from error

        self.run_call(self.start_in_vain(wrap).stop)
        self.assertEqual(self.stored("report"), "0")
        self.assertEqual([line for line, _ in self.errors if not line.startswith("new workers will fail")], [])

    def test_other_cause(self) -> None:
        """A run that has also failed for another reason, such as a stale cache, is finished."""

        async def fail(_: object) -> None:
            try:
                await self.look(None)
            except StaleCache as error:
                raise ExceptionGroup("two", [error, StaleCache(2, 1)]) from None

        self.start(self.job(fail))
        self.cluster.wait_for(lambda: self.stored("report") != "0")
        self.assertEqual(self.last_run()["error"], "ExceptionGroup")

    def test_pickled(self) -> None:
        """The error of settings can be passed to another process."""
        error = self.assertRaises(StaleCache, lambda: self.settings.current)
        self.assertEqual(str(pickle.loads(pickle.dumps(error))), str(error))


in_all_flavours(globals(), RunTests, LongRunTests, SettingsTests, UnreadableSettingsTests)


class ForkTests(SettingsTestCase):
    """A worker that inherits its settings, as with ``gunicorn --preload``."""

    driver_class = BlockingDriver

    def setUp(self) -> None:
        with mock.patch("tests.unit.client.flavour_drivers.use_running_time"):  # that clock stands still in a child
            super().setUp()

    def fork(self, job: Any) -> None:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # of a fork beside threads
            child = os.fork()
        if child == 0:
            try:
                self.election.every(HOUR, job).start()
                real_time.sleep(HOUR)
            finally:
                os._exit(1)
        self.addCleanup(os.waitpid, child, 0)
        self.addCleanup(os.kill, child, signal.SIGKILL)

    def test_inherited_settings(self) -> None:
        """The run gets the stored value, although the parent had the default and the worker has not read it yet."""
        self.fork(lambda _: self.client.set("seen", str(self.settings.current.paused)))
        self.cluster.wait_for(lambda: self.count(READ) >= 1)
        self.cluster.before.clear()
        self.cluster.wait_for(lambda: self.stored("seen") is not None)
        self.assertEqual(self.stored("seen"), "True")

    def test_own_start(self) -> None:
        """The worker can start its settings after the job's wait has done so, but only once."""

        def job(_: object) -> None:
            with self.settings:
                self.assertRaises(errors.Conflict, self.settings.start)

        self.cluster.before.clear()
        self.fork(job)
        self.cluster.wait_for(lambda: self.stored("report") == str(MIDNIGHT))
        self.assertIsNone(self.last_run()["error"])


class DjangoTests(EveryTestCase):
    """Stand-ins for Django's modules; ``tests/acceptance/test_django_jobs.py`` has the real ones."""

    driver_class = BlockingDriver

    def setUp(self) -> None:
        super().setUp()
        self.django = mock.Mock()
        self.close_all = self.django.connections.close_all
        self.patch_modules({"django.db": self.django, "django.conf": self.django})

    def patch_modules(self, modules: dict[str, object]) -> None:
        self.enterContext(mock.patch.object(periodic_program, "sys", SimpleNamespace(modules=modules), create=True))

    def test_closed(self) -> None:
        """The job's thread closes its connections after a run, also after one that has failed."""
        threads: list[int] = []
        self.close_all.side_effect = lambda: threads.append(threading.get_ident())
        for divisor in (0, 1):
            threads.clear()
            self.term(divisor * HOUR, lambda _, by=divisor: (threads.append(threading.get_ident()), 1 / by))
            self.assertEqual(threads, [threads[0]] * 2)

    def test_error(self) -> None:
        """An error of the closing is logged once for each job, and fails no run."""
        self.close_all.side_effect = OSError
        self.store("mail", "0")
        for name in ("report", "mail"):
            self.start(candidate=self.client.election(name).every(HOUR, self.job()))
        self.wait_for_runs(2)
        self.now = HOUR
        self.cluster.wait_for(lambda: self.stored("report") == self.stored("mail") == str(MIDNIGHT + HOUR))
        self.assertEqual(self.last_run()["state"], "succeeded")
        line = "closing Django's connections after the job of the election {!r} failed"
        self.assertCountEqual([text for text, _ in self.errors], [line.format("report"), line.format("mail")])

    def test_unused(self) -> None:
        """Django is left alone if it is not configured, or if its import is under way."""
        self.django.settings.configured = False
        self.term(0)
        self.patch_modules({"django.db": SimpleNamespace()})
        self.term(HOUR)
        self.close_all.assert_not_called()
        self.assertEqual(self.errors, [])


class BlockingTests(EveryTestCase):
    """Jobs that a stop cannot cancel."""

    driver_class = BlockingDriver

    def test_stop(self) -> None:
        """A stop waits for the job, whose run counts even if it then fails."""
        for number, (divisor, state) in enumerate([(1, "succeeded"), (0, "failed")]):
            self.now = number * HOUR
            job = lambda own, by=divisor: (self.runs.append(self.now), own.wait_for_stop(), 1 / by)  # noqa: E731
            candidate = self.start(job)
            self.wait_for_runs(number + 1)
            candidate.stop()
            self.assertEqual((self.stored("report"), self.last_run()["state"]), (str(MIDNIGHT + self.now), state))

    def test_resignation_at_a_stop(self) -> None:
        """A job that resigns at a stop leaves its run to the next leader, without a warning."""
        candidate = self.start(lambda own: (self.runs.append(self.now), own.wait_for_stop(), own.resign()))
        self.wait_for_runs(1)
        candidate.stop()
        self.term(1)
        self.assertEqual((self.runs, self.warnings), ([0, 1], []))

    def test_stop_before_the_job(self) -> None:
        """No job starts after a stop has begun."""
        self.election = self.make(attempt_timeout=0.3).election("report")
        self.cluster.plan("hang", WRITE)
        candidate = self.start()
        self.cluster.wait_for(lambda: self.count(WRITE) == 1)
        candidate.stop()
        self.assertEqual((self.runs, self.stored("report")), ([], "0"))

    def test_job_that_stops(self) -> None:
        """A job can stop its own candidate, and counts."""
        candidate = self.election.every(HOUR, lambda _: candidate.stop())
        self.start(candidate=candidate)
        self.cluster.wait_for(lambda: self.stored("report") != "0" and not candidate.is_leader)

    def test_coroutine_function(self) -> None:
        """``async def`` is refused at once."""
        self.assertRaises(TypeError, self.election.every, HOUR, self.hold)

    def test_awaitable_result(self) -> None:
        """A job that returns something to await has failed."""
        self.term(0, lambda _: defer.Deferred())
        self.assertEqual(self.last_run()["error"], "TypeError")


class AsyncioTests(EveryTestCase):
    """Jobs that a stop cancels."""

    driver_class: Any = AsyncioDriver

    def test_cancelled(self) -> None:
        """A cancelled run does not count, even if the job turns the cancellation into an error or a result."""
        for number, outcome in enumerate(("raise", "error", "result")):

            async def body(_: object, outcome: str = outcome) -> None:
                try:
                    await self.hold()
                except asyncio.CancelledError, defer.CancelledError:
                    if outcome == "error":
                        raise ConnectionError("aborted") from None
                    if outcome == "raise":
                        raise

            candidate = self.start(self.job(body))
            self.wait_for_runs(number + 1)
            self.run_call(candidate.stop)
            self.assertEqual(self.stored("report"), "0")
        self.assertEqual(self.errors, [])
        self.assertIn("'report' failed while it stopped: ConnectionError: aborted", *self.warnings)

    def test_cleanup(self) -> None:
        """A stop waits for the cleanup of the job, whose fenced write succeeds."""

        async def body(leadership: Any) -> None:
            try:
                await self.hold()
            finally:
                await self.client.set("saved", "yes", lock=leadership)

        candidate = self.start(self.job(body))
        self.wait_for_runs(1)
        self.run_call(candidate.stop)
        self.assertEqual(self.stored("saved"), "yes")

    def test_stop_while_storing(self) -> None:
        """A stop just after the end of the job does not cause a second run."""

        async def body(_: object) -> None:
            self.cluster.plan("hang", WRITE)

        candidate = self.start(self.job(body))
        self.cluster.wait_for(lambda: self.count(WRITE) == 2)
        self.run_call(candidate.stop)
        self.assertEqual(self.stored("report"), str(MIDNIGHT))

    def test_lambda(self) -> None:
        """The result of a lambda is awaited."""
        self.start(lambda leadership: self.job(self.hold)(leadership))
        self.wait_for_runs(1)
        self.assertEqual(self.last_run()["state"], "running")

    def test_plain_function(self) -> None:
        """A plain function runs. Only asyncio warns of it."""

        def plain(leadership: object) -> None:
            self.runs.append(self.now)

        with mock.patch("raftkv.client.sending.reporting.LOGGER") as logger:
            self.term(0, plain)
        self.assertEqual(self.runs, [0])
        lines = [call.args[1][:11] for call in logger.warning.call_args_list]
        self.assertEqual(lines, ["every() got"] * (self.driver_class is AsyncioDriver))


class DeferredTests(AsyncioTests):
    """Twisted cancels them too."""

    driver_class = DeferredDriver

    def test_inline_callbacks(self) -> None:
        """The Deferred of ``inlineCallbacks`` is awaited."""

        @defer.inlineCallbacks
        def job(leadership: Any) -> Any:
            yield self.client.increment("runs", lock=leadership)
            raise KeyError

        self.term(0, job)
        self.assertEqual((self.stored("runs"), self.last_run()["error"]), ("1", "KeyError"))


class CalendarTests(SynchronousTestCase):
    """Whole days, on a clock that each pause of the leader advances. Times are in UTC, in 2030."""

    def setUp(self) -> None:
        self.client = MemoryStore().client()
        self.addCleanup(self.client.close)
        self.now = 0.0
        self.runs: list[str] = []
        self.patch(periodic_program, "time", SimpleNamespace(time=lambda: self.now))

    def lead(self, begin: str, end: str, period: Any = DAY, at: time | None = None, *, reads: float = DAY) -> None:
        """Lead between two times, and read the key at least every so many seconds."""
        self.now, until = (datetime.fromisoformat(f"2030-{each}Z").timestamp() for each in (begin, end))
        is_over = threading.Event()

        async def pause(lock: LockProgram, seconds: float) -> bool:
            self.now += seconds
            if self.now < until:
                return False
            is_over.set()
            return await wait_for_stop(lock)

        def job(_: object) -> None:
            self.runs.append(f"{datetime.fromtimestamp(self.now, UTC):%m-%d %H:%M}")

        wait_for_stop = LockProgram.wait_for_stop
        with (
            mock.patch.object(LockProgram, "wait_for_stop", pause),
            mock.patch.object(periodic_program, "_READ_EVERY_SECONDS", reads),
            self.client.election("report").every(period, job, at=at),
        ):
            self.assertTrue(is_over.wait(GUARD_SECONDS))

    def test_hours(self) -> None:
        """An hourly job runs at each full hour of a day, while the leader reads its key in between."""
        self.lead("01-01 23:10", "01-02 23:10", timedelta(hours=1), reads=25 * MINUTE)
        self.assertEqual(self.runs, [f"01-02 {hour:02}:00" for hour in range(24)])

    def test_weeks(self) -> None:
        """Weeks begin on Thursday."""
        self.lead("01-01 00:00", "01-12 00:00", timedelta(weeks=1))
        self.assertEqual(self.runs, ["01-03 00:00", "01-10 00:00"])

    def test_time_of_day(self) -> None:
        """``at`` is in UTC. A missed day is run at once, and does not replace the run of the present day."""
        self.lead("01-01 02:00", "01-02 12:00", at=time(3))
        self.lead("01-05 02:00", "01-05 12:00", at=time(3))
        self.assertEqual(self.runs, ["01-01 03:00", "01-02 03:00", "01-05 02:00", "01-05 03:00"])

    def test_changed_time(self) -> None:
        """After a change of ``at``, the job does not run a second time on that day."""
        self.lead("01-01 02:00", "01-01 04:00", at=time(3))
        self.lead("01-01 04:00", "01-02 05:30", at=time(5))
        self.lead("01-02 05:30", "01-03 02:00", at=time(1))
        self.lead("01-03 02:00", "01-04 02:00")
        self.assertEqual(self.runs, ["01-01 03:00", "01-02 05:00", "01-03 01:00", "01-04 00:00"])

    def test_earlier_time(self) -> None:
        """If ``at`` moves to a time that has passed on a day without a run, the job runs at once."""
        self.lead("01-01 22:00", "01-02 12:00", at=time(23))
        self.lead("01-02 12:00", "01-03 03:00", at=time(2))
        self.assertEqual(self.runs, ["01-01 23:00", "01-02 12:00", "01-03 02:00"])

    def test_pytz(self) -> None:
        """A zone of pytz gives the local time in winter and in summer."""
        self.lead("03-30 00:00", "04-01 00:00", at=time(9, tzinfo=pytz.timezone("Europe/Berlin")))
        self.assertEqual(self.runs, ["03-30 08:00", "03-31 07:00"])

    def test_summer_time(self) -> None:
        """A local time that is skipped or repeated runs once on that day."""
        self.lead("03-30 00:00", "04-02 00:00", at=time(2, 30, tzinfo=BERLIN), reads=HOUR)
        self.assertEqual(self.runs, ["03-30 01:30", "03-31 01:30", "04-01 00:30"])
        self.runs.clear()
        self.lead("10-26 00:30", "10-29 00:00", at=time(2, 30, tzinfo=BERLIN), reads=HOUR)
        self.assertEqual(self.runs, ["10-26 00:30", "10-27 00:30", "10-28 01:30"])

    def test_forced_run(self) -> None:
        """The leader of a daily job notices a reset key within a minute."""
        now = self.now = MIDNIGHT + HOUR
        pauses: list[float] = []
        has_run = threading.Event()

        async def pause(lock: LockProgram, seconds: float) -> bool:
            pauses.append(seconds)
            return await wait_for_stop(lock, 0.01)

        wait_for_stop = LockProgram.wait_for_stop
        self.patch(LockProgram, "wait_for_stop", pause)
        with self.client.watch("report") as watch, self.client.election("report").every(DAY, lambda _: has_run.set()):
            self.assertEqual(float(next(watch).record.text), now - HOUR)
            self.client.set("report", "0")
            self.assertTrue(has_run.wait(GUARD_SECONDS))
        self.assertEqual(set(pauses), {MINUTE})

    @marks.long
    def test_years(self) -> None:
        """Each day of a year has one run, also if summer time skips midnight, or moves ``at`` past it."""
        for zone in ("Europe/Berlin", "America/Havana", "America/Nuuk", "Australia/Lord_Howe", "Pacific/Kiritimati"):
            for hour, make_zone in product((0, 1, 2, 23), (ZoneInfo, pytz.timezone)):
                schedule = Schedule(DAY, time(hour, 30, tzinfo=make_zone(zone)))
                periods = [schedule.period_at(MIDNIGHT - 30 * DAY)]
                for _ in range(365):
                    last, period = periods[-1], schedule.period_at(periods[-1].end)
                    self.assertEqual(schedule.period_at(last.end - 1), last)
                    self.assertEqual(period.start, last.end)
                    self.assertTrue(last.start < period.done_from <= period.start, (zone, hour, period))
                    periods.append(period)
                self.assertApproximates(periods[-1].start - periods[0].start, 365 * DAY, HOUR)
