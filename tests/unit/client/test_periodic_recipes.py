"""The recipes for an hourly job that users have copied from 0.7.1, with set clocks, and one term after another."""

from __future__ import annotations

import asyncio
import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import LockNotHeld, aio
from raftkv.testing import MemoryStore

RECIPES = Path(__file__).parents[2] / "support" / "recipes_0_7_1"
MINUTE, HOUR, DAY = 60, 3600, 86_400
MIDNIGHT = 20_000 * DAY


class BlockingTests(SynchronousTestCase):
    """The recipe for the blocking client. Times are seconds after a midnight."""

    recipe = "periodic.py"

    def setUp(self) -> None:
        self.store = MemoryStore()
        self.client = self.store.client()
        self.addCleanup(self.client.close)
        self.every = runpy.run_path(str(RECIPES / self.recipe))["every"]
        self.every.__globals__["time"] = SimpleNamespace(time=lambda: MIDNIGHT + self.now)
        self.now = self.end = 0.0
        self.runs: list[float] = []
        self.job = lambda: None

    def term(self, begin: float, *, end: float = 0, period: int = HOUR) -> None:
        """Lead from one time to another, or else until the recipe first sleeps."""
        self.now, self.end = begin, end
        self.lead(period)

    def lead(self, period: int) -> None:
        with self.client.election("report").campaign("") as leadership:
            self.patch(type(leadership), "wait_for_stop", lambda _, seconds: self.sleep(seconds))
            self.work(period, self.client, self.run_job)(leadership)

    def work(self, period: int, client: Any, job: Any) -> Any:
        """Return the function that the recipe gives to ``run``."""
        election = SimpleNamespace(run=lambda work: work)
        return self.every(
            period, SimpleNamespace(get=client.get, set=client.set, election=lambda _: election), "k", job
        )

    def run_job(self, leadership: object) -> None:
        began = self.now
        self.job()
        self.runs.append(began)

    def sleep(self, seconds: float) -> bool:
        self.assertGreaterEqual(seconds, 0)
        self.now += seconds
        return self.now >= self.end

    def test_takeovers(self) -> None:
        """With a new leader every 25 minutes, the job runs at the first start and at each full hour."""
        for begin in range(10 * MINUTE, 3 * HOUR, 25 * MINUTE):
            self.term(begin, end=begin + 25 * MINUTE)
        self.assertEqual(self.runs, [10 * MINUTE, HOUR, 2 * HOUR, 3 * HOUR])

    def test_missed_runs(self) -> None:
        """Missed periods cause one run, which does not shift the next one."""
        self.term(0)
        self.term(5 * HOUR + 50 * MINUTE, end=7 * HOUR)
        self.assertEqual(self.runs, [0, 5 * HOUR + 50 * MINUTE, 6 * HOUR])

    def test_long_job(self) -> None:
        """A run that ends in the next period does not count for that period."""
        self.job = lambda: self.sleep(20 * MINUTE)
        self.term(50 * MINUTE, end=3 * HOUR)
        self.assertEqual(self.runs, [50 * MINUTE, 70 * MINUTE, 2 * HOUR])

    def test_changed_period(self) -> None:
        """A longer or shorter period applies at once, also while old and new workers take turns."""
        self.term(5 * HOUR)
        self.term(5 * HOUR + 1, end=DAY + 1, period=DAY)
        for period in (HOUR, DAY, HOUR, DAY):
            self.term(DAY + 2 * HOUR, period=period)
        self.assertEqual(self.runs, [5 * HOUR, DAY, DAY + 2 * HOUR])

    def test_different_clocks(self) -> None:
        """Leaders whose clocks are on either side of the full hour do not repeat a run."""
        for now in (HOUR - 9, HOUR + 1, HOUR - 7, HOUR + 3, HOUR):
            self.term(now)
        self.assertEqual(self.runs, [HOUR - 9, HOUR + 1])

    def test_clock_far_ahead(self) -> None:
        """A time in the future suspends the job until the key is deleted."""
        self.term(9 * DAY)
        self.term(0, end=2 * HOUR)
        self.client.delete("k")
        self.term(2 * HOUR)
        self.assertEqual(self.runs, [9 * DAY, 2 * HOUR])

    def test_failed_run(self) -> None:
        """The next leader repeats a run that has failed."""
        self.job = lambda: 1 / 0
        self.assertRaises(ZeroDivisionError, self.term, 0)
        self.job = lambda: None
        self.term(5)
        self.assertEqual(self.runs, [5])

    def test_wrong_kind_of_function(self) -> None:
        """A job for the other recipe is refused at once. It would never run, or be repeated without end."""
        with self.assertRaises(AssertionError):
            self.work(HOUR, self.client, asyncio.sleep if self.recipe == "periodic.py" else self.run_job)

    def test_lost_leadership(self) -> None:
        """A former leader cannot store its period."""
        self.job = lambda: self.client.unlock("elections/report")
        self.assertRaises(LockNotHeld, self.term, 0)
        self.assertIsNone(self.client.get("k"))


class AsyncioTests(BlockingTests):
    """The recipe for asyncio."""

    recipe = "periodic_async.py"

    def lead(self, period: int) -> None:
        async def sleep(leadership: object, seconds: float) -> bool:
            return self.sleep(seconds)

        async def job(leadership: object) -> None:
            self.run_job(leadership)

        async def lead() -> None:
            async with self.store.client(aio.KVClient) as client, client.election("report").campaign("") as leadership:
                self.patch(type(leadership), "wait_for_stop", sleep)
                await self.work(period, client, job)(leadership)

        asyncio.run(lead())
