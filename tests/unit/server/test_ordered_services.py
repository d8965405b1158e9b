"""Services that start in order and stop in reverse, each after the one before has stopped."""

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import NodeConfig
from raftkv.errors import DamagedLog
from raftkv.server.bootstrap import Bootstrap, OrderedServices, StopStep


class Part(Service):
    """A service that stops when the test says so, and records its calls."""

    def __init__(self, name: str, events: list[str]) -> None:
        self.label = name
        self.events = events
        self.stopping: Deferred[None] | None = Deferred()
        self.refusal: Exception | None = None

    def startService(self) -> None:
        super().startService()
        self.events.append(f"start {self.label}")

    def stopService(self) -> Deferred[None] | None:
        super().stopService()
        self.events.append(f"stop {self.label}")
        if self.refusal is not None:
            raise self.refusal
        return self.stopping


class OrderedServicesTests(SynchronousTestCase):
    """Three parts."""

    def setUp(self) -> None:
        self.events: list[str] = []
        self.services = OrderedServices()
        self.parts = [Part(name, self.events) for name in "abc"]
        for part in self.parts:
            part.setServiceParent(self.services)

    def finish(self, part: Part) -> None:
        """Let a part have stopped."""
        assert part.stopping is not None
        part.stopping.callback(None)

    def test_order(self) -> None:
        """The last one stops first, and each begins to stop only when the one behind it has."""
        self.services.startService()
        stopped = self.services.stopService()
        self.assertEqual(self.events, ["start a", "start b", "start c", "stop c"])
        for part in reversed(self.parts):
            self.assertNoResult(stopped)
            self.finish(part)
        self.successResultOf(stopped)
        self.assertEqual(self.events[3:], ["stop c", "stop b", "stop a"])

    def test_at_once(self) -> None:
        """A service that stops at once returns no Deferred, and delays no other service."""
        for part in self.parts:
            part.stopping = None
        self.services.startService()
        self.successResultOf(self.services.stopService())
        self.assertEqual(self.events[3:], ["stop c", "stop b", "stop a"])

    def test_failing_parts(self) -> None:
        """Parts that cannot stop, at once or later, are reported and do not keep the others up."""
        first, second, third = self.parts
        third.refusal = ValueError("at once")
        self.services.startService()
        stopped = self.services.stopService()
        assert second.stopping is not None
        second.stopping.errback(ValueError("later"))
        self.finish(first)
        self.successResultOf(stopped)
        self.assertEqual(self.events[3:], ["stop c", "stop b", "stop a"])
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 2)

    def test_never_started(self) -> None:
        """Only running services are stopped, also after an incomplete start."""
        self.successResultOf(self.services.stopService())
        self.assertEqual(self.events, [])
        self.parts[0].startService()
        stopped = self.services.stopService()
        self.finish(self.parts[0])
        self.successResultOf(stopped)
        self.assertEqual(self.events, ["start a", "stop a"])

    def test_stopped_twice(self) -> None:
        """A second stop waits for the first one, and does not change its order."""
        self.services.startService()
        stops = [self.services.stopService(), self.services.stopService()]
        self.assertEqual(self.events[3:], ["stop c"])
        for part in reversed(self.parts):
            self.finish(part)
        for stopped in stops:
            self.successResultOf(stopped)
        self.assertEqual(self.events[3:], ["stop c", "stop b", "stop a"])

    def test_stop_step(self) -> None:
        """Stopping the service waits for the component."""
        stopping: Deferred[None] = Deferred()
        step = StopStep(lambda: stopping)
        step.startService()
        stopped = step.stopService()
        self.assertNoResult(stopped)
        stopping.callback(None)
        self.successResultOf(stopped)


class RepairStateTests(SynchronousTestCase):
    """A process whose log is damaged at its start."""

    def setUp(self) -> None:
        self.events: list[str] = []
        self.errors: list[BaseException] = []
        self.clock, self.services = Clock(), OrderedServices()
        self.repair = Part("repair", self.events)
        self.problem: Exception | None = DamagedLog("log/1", 0, "a record is damaged")
        Bootstrap(
            NodeConfig(node_id="n1", data_dir="n1"),
            services=self.services,
            clock=self.clock,
            make_node=self.make_node,
            make_repair=self.make_repair,
            fatal=self.errors.append,
        ).run_node()
        self.services.startService()

    def make_node(self):
        if self.problem is not None:
            raise self.problem
        return [Part("node", self.events)]

    def make_repair(self, damage, repaired):
        self.problem, self.repaired = None, repaired
        return [self.repair]

    def test_damage_after_the_repair(self) -> None:
        """A repair that leaves the log damaged is not repeated: the process stops, and names the file."""
        self.problem = DamagedLog("log/1", 0, "a record is damaged")
        self.repaired()
        self.clock.advance(0)
        self.repair.stopping.callback(None)
        self.assertEqual(self.events, ["start repair", "stop repair"])
        self.assertRegex(str(*self.errors), "log/1.* still damaged after its repair .*a record is damaged")

    def test_node_follows_the_repair(self) -> None:
        """The node starts only after the repair has stopped, since both use the same ports."""
        self.repaired()
        self.clock.advance(0)
        self.assertEqual(self.events, ["start repair", "stop repair"])
        self.repair.stopping.callback(None)
        self.assertEqual((self.events[2:], self.errors), (["start node"], []))

    def test_stopped_between_the_states(self) -> None:
        """A process that stops while its repair ends does not assemble the node."""
        self.problem = OSError("the data directory is not locked any more")
        self.repaired()
        self.clock.advance(0)
        self.services.stopService()
        self.repair.stopping.callback(None)
        self.assertEqual((self.events, self.errors), (["start repair", "stop repair"], []))

    def test_node_cannot_be_assembled(self) -> None:
        """An error after the repair stops the process, which would otherwise seem to wait."""
        self.problem, self.repair.stopping = OSError("no space"), None
        self.repaired()
        self.clock.advance(0)
        self.assertEqual(self.errors, [self.problem])
