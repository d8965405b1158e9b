"""Elected work with Twisted, on a virtual clock: ``ElectedService``, and the times of ``lead``."""

import contextlib
from itertools import pairwise
from typing import Any
from unittest import mock

from treq.testing import StubTreq
from twisted.application import strports
from twisted.application.internet import TimerService
from twisted.application.service import MultiService, Service
from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.error import CannotListenError
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactor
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


class Child(Service):
    """A service that appends its starts and stops to a list, such as ``+a`` and ``-a``.

    :ivar stopped: the result of its stop.
    """

    def __init__(self, name: str, steps: list[str]) -> None:
        self.name = name
        self.steps = steps
        self.stopped: Deferred[None] | None = None

    def startService(self) -> None:
        super().startService()
        self.steps.append(f"+{self.name}")

    def stopService(self) -> Deferred[None] | None:
        super().stopService()
        self.steps.append(f"-{self.name}")
        return self.stopped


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

    def children(self, names: str) -> list[Child]:
        self.steps: list[str] = []
        return [Child(name, self.steps) for name in names]

    def test_order(self) -> None:
        """Children start in the order in which they were added, and stop in the opposite one."""
        *first, later = self.children("abc")
        service = self.serve(*first)
        later.setServiceParent(service)
        self.successResultOf(service.stopService())
        self.assertEqual(self.steps, ["+a", "+b", "+c", "-c", "-b", "-a"])

    def test_child_after_a_term(self) -> None:
        """A child that is added after a term waits for the next one."""
        (child,) = self.children("a")
        former, successor = self.serve(), self.serve()
        self.client.unlock("elections/e")
        self.advance(2)
        child.setServiceParent(former)
        self.assertEqual((successor.is_leader, self.steps), (True, []))
        self.successResultOf(successor.stopService())
        self.advance(1)
        self.assertEqual(self.steps, ["+a"])

    def test_child_during_a_stop(self) -> None:
        """A child that is added while the others are stopping does not start."""
        slow, late = self.children("ab")
        slow.stopped = Deferred()
        service = self.serve(slow)
        stopping = service.stopService()
        late.setServiceParent(service)
        slow.stopped.callback(None)
        self.successResultOf(stopping)
        self.assertEqual(self.steps, ["+a", "-a"])

    def test_no_privileged_start(self) -> None:
        """A child does not listen before the election, and the service still counts as running after it was added."""
        (child,) = self.children("a")
        child.privilegedStartService = lambda: self.steps.append("listens")
        leader = self.serve()
        self.assertTrue(self.serve(child).running)
        self.assertEqual(self.steps, [])
        self.successResultOf(leader.stopService())
        self.advance(1)
        self.assertEqual((leader.running, self.steps), (0, ["listens", "+a"]))

    def test_removed_child(self) -> None:
        """A removed child is stopped once if it runs, and not at all if another process leads."""
        running, waiting = self.children("ab")
        services = [self.serve(running), self.serve(waiting)]
        for child in (running, waiting):
            child.disownServiceParent()
        self.assertEqual((self.steps, [service.running for service in services]), (["+a", "-a"], [1, 1]))
        self.successResultOf(services[0].stopService())
        self.assertEqual(self.steps, ["+a", "-a"])

    def test_removed_child_stops_the_service(self) -> None:
        """The service stays stopped if the stop of a removed child has stopped it."""
        (child,) = self.children("a")
        service = self.serve(child)
        self.patch(child, "stopService", service.stopService)
        child.disownServiceParent()
        self.assertFalse(service.running)

    def test_child_removed_during_a_stop(self) -> None:
        """A child that is removed after the service was asked to stop is still stopped with the term."""
        (child,) = self.children("a")
        service = self.serve()
        self.patch(service._candidate, "stop", Deferred)  # as while the first call of a timer is still running
        child.setServiceParent(service)
        service.stopService()
        child.disownServiceParent()
        self.client.unlock("elections/e")
        self.advance(2)
        self.assertEqual(self.steps, ["+a", "-a"])

    def test_removed_timer(self) -> None:
        """A timer that has never started can be removed, although its ``stopService`` would fail."""
        self.serve()
        timer = self.timer(self.tick)
        service = self.serve(timer)
        timer.disownServiceParent()
        self.assertEqual((list(service), timer.parent), ([], None))

    def test_children_after_a_failure(self) -> None:
        """After a failed start, later children do not start, and can be removed."""
        first, broken, last = self.children("abc")
        service = self.serve(first)

        def start() -> None:
            broken.setServiceParent(service)
            last.setServiceParent(service)
            last.disownServiceParent()

        self.successResultOf(service.stopService())
        broken.privilegedStartService = lambda: 1 / 0
        first.startService = start
        service.startService()
        self.assertEqual((self.steps, self.is_held()), (["+a", "-a", "-b", "-a"], False))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_failed_stops(self) -> None:
        """Children that fail to stop do not keep the others running, and each error is logged."""
        first, second, third = self.children("abc")
        second.stopService = lambda: 1 / 0
        third.stopService = lambda: {}["key"]
        self.successResultOf(self.serve(first, second, third).stopService())
        self.assertEqual((first.running, self.is_held()), (0, False))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertIn("failed while it stopped: KeyError", self.warnings[-1])

    def test_child_that_resigns(self) -> None:
        """If a child resigns, the children stop, and start again in the next term."""
        service = self.serve(*self.children("a"))
        self.successResultOf(service.leadership.resign())
        self.advance(2)
        self.assertEqual(self.steps, ["+a", "-a", "+a"])

    def test_unchanged_timer(self) -> None:
        """A timer keeps its own function, so that the wrappers of several terms do not add up."""
        timer = self.timer(self.tick)
        self.serve(timer)
        self.assertEqual(timer.call, (self.tick, (), {}))

    def test_taken_port(self) -> None:
        """If a child from ``strports`` cannot listen, the service resigns, and listens in its next term."""
        reactor = MemoryReactor()
        with mock.patch.object(reactor, "listenTCP", side_effect=CannotListenError("", 9000, OSError())):
            service = self.serve(strports.service("tcp:9000", Factory(), reactor))
        self.assertFalse(self.is_held())
        self.advance(2)
        self.assertEqual((service.is_leader, len(reactor.tcpServers)), (True, 1))
        self.assertEqual(len(self.flushLoggedErrors(CannotListenError)), 1)

    def test_closed_client(self) -> None:
        """If the client is closed, the start logs that."""
        service = raftkv.client.ElectedService(self.election)
        self.successResultOf(self.client.close())
        service.startService()
        self.assertEqual(len(self.flushLoggedErrors(raftkv.client.ClientClosed)), 1)

    def test_other_flavour(self) -> None:
        """An election of another client is refused."""
        with raftkv.client.sync.KVClient("http://127.0.0.1:8080") as blocking:
            self.assertRaises(TypeError, raftkv.client.ElectedService, blocking.election("e"))
