"""Elected work with Twisted, on a virtual clock: ``ElectedService``, and the times of ``lead``."""

from __future__ import annotations

import contextlib
from itertools import pairwise
from typing import Any

from treq.testing import StubTreq
from twisted.application.internet import TimerService
from twisted.application.service import MultiService, Service
from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.task import Clock
from twisted.logger import LogLevel, eventAsText, globalLogPublisher
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.client import ResponseNeverReceived

import raftkv.client
import raftkv.client.sync
from raftkv import errors
from tests.support.fake_node import FakeNode, ports_of
from tests.unit.client.fakes import FixedRandom


class ElectedTestCase(SynchronousTestCase):
    """A client of a node in memory."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.node = FakeNode()
        self.treq = StubTreq(ports_of(self.node, self.clock).api.app.resource())
        options: Any = {"reactor": self.clock, "treq_client": self.treq, "random": FixedRandom()}
        self.client = raftkv.client.KVClient("http://127.0.0.1:8080", **options)
        self.addCleanup(self.client.close)
        self.election = self.client.election("e")
        self.calls: list[float] = []
        self.warnings: list[str] = []
        globalLogPublisher.addObserver(self.observe)
        self.addCleanup(globalLogPublisher.removeObserver, self.observe)

    def observe(self, event: Any) -> None:
        if event["log_level"] >= LogLevel.warn and event["log_namespace"] == "raftkv.client":
            self.warnings.append(eventAsText(event))

    def tick(self) -> None:
        self.calls.append(self.clock.seconds())

    def advance(self, seconds: int) -> None:
        for _ in range(2 * seconds):
            self.clock.advance(0.5)
            self.treq.flush()

    def is_held(self) -> bool:
        return self.node.store.lock(b"elections/e") is not None


class LeadTests(ElectedTestCase):
    """``lead``."""

    def test_ignored_stop(self) -> None:
        """It waits ten seconds for a function that ignores its cancellation, and then logs and resigns."""

        async def work(_: Any) -> None:
            while True:
                with contextlib.suppress(Exception):
                    await Deferred()

        leading = self.election.lead(work, "me")
        for seconds in (5, 4):
            leading.cancel()
            self.advance(seconds)
        self.assertEqual((self.is_held(), self.warnings), (True, []))
        self.advance(1)
        self.failureResultOf(leading, CancelledError)
        self.assertFalse(self.is_held())
        self.assertIn("still runs 10 s after it was asked to stop; the leadership ends anyway", *self.warnings)

    def test_wrapped_cancellations(self) -> None:
        """The errors with which Twisted reports a cancellation are a clean stop."""
        request = Deferred(lambda own: own.errback(ResponseNeverReceived([Failure(CancelledError())])))
        for pending in (gatherResults([Deferred()], consumeErrors=True), request):
            leading = self.election.lead(lambda _, pending=pending: pending, "me")
            leading.cancel()
            self.failureResultOf(leading, CancelledError)
        self.assertEqual((self.warnings, self.clock.getDelayedCalls()), ([], []))

    def test_inner_cancellation(self) -> None:
        """A cancellation within the function is no request to stop, so the end that it causes is logged."""
        pending: Deferred[None] = Deferred()
        leading = self.election.lead(lambda _: pending, "me")
        pending.cancel()
        self.failureResultOf(leading, CancelledError)
        self.assertEqual(["has ended with CancelledError" in line for line in self.warnings], [True])

    def test_repeats_slow_down(self) -> None:
        """The pauses double up to eight seconds. The function can cancel ``lead`` in its first step."""

        def work(_: Any) -> None:
            self.tick()
            if len(self.calls) == 6:
                leading.cancel()
            raise errors.Compacted(3)

        leading = self.election.lead(work, "me")
        self.advance(40)
        self.assertEqual([after - before for before, after in pairwise(self.calls)], [1, 2, 4, 8, 8])
        self.assertEqual(["Traceback" in line for line in self.warnings], [True] + [False] * 5)
        self.failureResultOf(leading, CancelledError)


class ServiceTests(ElectedTestCase):
    """``ElectedService``."""

    def timer(self, function: Any) -> TimerService:
        timer = TimerService(1, function)
        timer.clock = self.clock
        return timer

    def serve(self, *children: Any) -> Any:
        service = raftkv.client.ElectedService(self.election, ttl=3)
        for child in children:
            child.setServiceParent(service)
        service.privilegedStartService()
        service.startService()
        return service

    def assert_single_rate(self) -> None:
        self.calls.clear()
        self.advance(5)
        self.assertEqual(len(self.calls), 5)

    def test_single_rate(self) -> None:
        """A timer runs once among two services, after each loss. A stop leaves no timer."""
        services = [self.serve(self.timer(self.tick)) for _ in range(2)]
        for _ in range(3):
            self.client.unlock("elections/e")
            self.advance(2)
            self.assert_single_rate()
            self.assertEqual(sum(service.is_leader for service in services), 1)
        stopping = gatherResults([service.stopService() for service in services])
        self.advance(1)
        self.successResultOf(stopping)
        self.assertEqual((self.is_held(), self.clock.getDelayedCalls(), len(self.warnings)), (False, [], 3))

    def test_last_write(self) -> None:
        """It resigns after a timer's running call, whose fenced write succeeds. A later one is refused."""
        call = Deferred().addCallback(lambda _: self.client.set("k", "v", lock=service.leadership))
        service = self.serve(self.timer(lambda: call))
        stopping = service.stopService()
        self.advance(5)
        self.assertNoResult(stopping)
        call.callback(None)
        self.successResultOf(stopping)
        self.assertEqual((bool(self.node.store.get(b"k")), self.is_held(), self.warnings), (True, False, []))
        self.failureResultOf(self.client.set("k", "late", lock=service.leadership), errors.LockNotHeld)

    def test_slow_child(self) -> None:
        """It does not campaign while a child is stopping, and a stop waits for that child too."""
        call: Deferred[None] = Deferred()
        service = self.serve(self.timer(lambda: call))
        self.client.unlock("elections/e")
        self.advance(15)
        self.assertFalse(self.is_held())
        stopping = service.stopService()
        self.assertNoResult(stopping)
        call.callback(None)
        self.successResultOf(stopping)

    def test_failed_timer(self) -> None:
        """A timer whose first or later call fails runs again, also below another service."""
        divisors = [0, 1, 0]
        group = MultiService()
        self.timer(lambda: 1 / divisors.pop() if divisors else self.tick()).setServiceParent(group)
        self.serve(group)
        self.assertFalse(self.is_held())
        self.advance(5)
        self.assert_single_rate()
        self.assertEqual((len(self.flushLoggedErrors(ZeroDivisionError)), len(self.warnings)), (1, 2))

    def test_failed_start(self) -> None:
        """If a child cannot start, the earlier ones stop, and all start again."""
        divisors = [1, 0]
        port = Service()
        port.privilegedStartService = lambda: 1 / divisors.pop()
        service = self.serve(self.timer(self.tick), port, self.timer(bool))
        self.assertEqual([child.running for child in service], [0, 0, 0])
        self.advance(1)
        self.assertEqual([child.running for child in service], [1, 1, 1])
        self.assert_single_rate()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_later_children(self) -> None:
        """A child that is added later runs only below the leader, and stops when it is removed."""
        leader, other = self.serve(), self.serve()
        timers = [self.timer(self.tick) for _ in range(2)]
        timers[0].setServiceParent(leader)
        timers[1].setServiceParent(other)
        self.assertEqual([timer.running for timer in timers], [1, 0])
        timers[0].disownServiceParent()
        self.assertFalse(timers[0].running)
        self.successResultOf(leader.stopService())
        self.advance(1)
        self.assert_single_rate()

    def test_other_flavour(self) -> None:
        """An election of another client is refused."""
        with raftkv.client.sync.KVClient("http://127.0.0.1:8080") as blocking:
            self.assertRaises(TypeError, raftkv.client.ElectedService, blocking.election("e"))
