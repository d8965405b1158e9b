"""When a restarted node is ready, the next one may stop. The nodes run the real protocols of both ports."""

from collections.abc import Callable
from itertools import permutations

from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from raftkv.membership import first_readiness
from tests import marks
from tests.unit.starts.machines import NAMES, Machines, config_of

TIER = marks.long

TO_N2, TO_N3 = ("n3", "n2"), ("n2", "n3")  # the node that has an old address, and the node whose address that is
STALE_NAMES = ({TO_N2}, {TO_N3}, {TO_N2, TO_N3})
SOON = 0.5  # simulated seconds: a tick and a round trip, and less than an election timeout


class RestartTestCase(SynchronousTestCase):
    """n1 leads."""

    def begin(self, stale_names: set[tuple[str, str]], size: int = 3) -> Machines:
        machines = self.machines = Machines(0)
        self.peers = {f"n{number}": f"n{number}:8082" for number in range(1, size + 1)}
        self.start(*self.peers)
        machines.settle()
        machines.make_leader("n1")
        machines.streams.stale_names = set(stale_names)
        return machines

    def start(self, *names: str) -> None:
        self.machines.start(*(config_of(name, "peers", peers=self.peers) for name in names))

    def seconds_until(self, condition: Callable[[], object]) -> float:
        clock, began = self.machines.clock, self.machines.clock.seconds()
        while not condition():
            self.assertLess(clock.seconds(), began + 20, self.machines)
            clock.advance(0.01)
        return clock.seconds() - began

    def delay(self, *names: str) -> float:
        """Return the time from when the first of some nodes can serve until the first one is ready."""
        self.seconds_until(lambda: any(self.machines.node(name).can_serve() for name in names))
        return self.seconds_until(lambda: any(map(self.machines.are_ready, names)))


class StaleNameTests(RestartTestCase):
    """The followers lack a connection."""

    def test_next_may_stop(self) -> None:
        """Writes continue if the leader stops as soon as the restarted node is ready, whichever name is stale."""
        for stale_names in STALE_NAMES:
            machines = self.begin(stale_names)
            machines.clock.callLater(12, machines.streams.stale_names.clear)
            self.start("n3")
            self.seconds_until(lambda: self.machines.are_ready("n3"))
            machines.shut_down("n1")
            self.assertTrue(machines.run(2, lambda: self.machines.are_ready("n2", "n3")), machines)
            machines.write("n3", "after")

    def test_reason(self) -> None:
        """The node serves during the wait. It names the connection, and neither speaks of a join nor has an alarm."""
        machines = self.begin({TO_N3})
        self.start("n3")
        machines.run(5)
        is_ready, reason = machines.node("n3").is_ready()
        self.assertFalse(is_ready)
        self.assertIn("n2 does not connect to this node at n3:8082", reason)
        self.assertNotIn("join", reason)
        self.assertEqual(machines.node("n3").status()["alarms"], [])
        self.assertTrue(machines.are_ready("n1", "n2"))
        machines.write("n3", "served")

    def test_new_disk(self) -> None:
        """A node that has lost its disk also waits for its connections, after its vote."""
        machines = self.begin({TO_N3})
        machines.wipe("n3")
        self.start("n3")
        self.assertFalse(machines.run(10, lambda: machines.are_ready("n3")))
        self.assertIn("n2 does not connect", machines.node("n3").is_ready()[1])
        machines.streams.stale_names.clear()
        machines.settle()

    def test_bounded_wait(self) -> None:
        """After its time the node is ready with a warning, and without an alarm."""
        self.patch(first_readiness, "WAIT_SECONDS", 5)
        machines = self.begin({TO_N3})
        self.start("n3")
        with capturedLogs() as events:
            self.assertGreater(self.delay("n3"), 4)
            machines.run(2)
        (warning,) = (event for event in events if "do not stop another voter" in event["log_format"])
        self.assertIn("n2 does not connect", warning["reason"])
        self.assertNotIn("alarm", warning)
        self.assertEqual(machines.node("n3").status()["alarms"], [])

    def test_stays_ready(self) -> None:
        """A node that has been ready does not wait again, although the other follower is killed at once."""
        machines = self.begin(set())
        self.start("n3")
        self.delay("n3")
        machines.stop("n2")
        for _ in range(200):
            machines.clock.advance(0.01)
            self.assertTrue(machines.are_ready("n3"))

    def test_learner(self) -> None:
        """A learner does not wait for a voter, nor a voter for a learner."""
        machines = self.begin({("n4", "n3"), ("n3", "n4")})
        machines.call("n1", lambda node: node.change_members({"id": "n4", "raft_addr": "n4:8082", "role": "learner"}))
        machines.start(config_of("n4", "join"))
        self.assertEqual(self.delay("n4"), 0)
        self.start("n3")
        self.assertLess(self.delay("n3"), SOON)


class OutageTests(RestartTestCase):
    """The wait does not prolong an outage, with and without stale names."""

    def test_voter_is_down(self) -> None:
        """A voter whose process has ended does not delay readiness."""
        for stale_names in (set(), *STALE_NAMES):
            machines = self.begin(stale_names)
            machines.stop("n2")
            machines.run(2)
            self.start("n3")
            self.assertLess(self.delay("n3"), SOON)

    def test_voter_is_silent(self) -> None:
        """Nor does one whose packets are lost."""
        for stale_names in (set(), *STALE_NAMES):
            machines = self.begin(stale_names)
            machines.streams.network.partition(["n2"], ["n1", "n3"])
            machines.run(2)
            self.start("n3")
            self.assertLess(self.delay("n3"), SOON)

    def test_voter_fails_during_the_wait(self) -> None:
        """The wait ends when the leader misses the voter."""
        machines = self.begin({TO_N3})
        self.start("n3")
        machines.run(3)
        machines.stop("n2", silently=True)
        self.assertTrue(machines.run(2, lambda: machines.are_ready("n3")))

    def test_all_start(self) -> None:
        """After a start of all nodes, the leader is ready as soon as it can serve."""
        for stale_names in (set(), *STALE_NAMES):
            machines = self.begin(stale_names)
            self.start(*NAMES)
            self.assertEqual(self.delay(*NAMES), 0)
            self.assertTrue(machines.are_ready(machines.leader()))

    def test_majority_starts(self) -> None:
        """That also holds if a voter stays down."""
        self.begin(set()).stop(*NAMES)
        self.start("n1", "n3")
        self.assertEqual(self.delay("n1", "n3"), 0)

    def test_majority_returns(self) -> None:
        """A new leader has not missed the absent voters yet, but the nodes that return do not wait for them."""
        for size, returning in ((3, ["n3"]), (5, ["n4", "n5"])):
            machines = self.begin({pair for pair in permutations(("n2", *returning), 2) if "n2" in pair}, size)
            machines.stop(*(name for name in self.peers if name != "n1"))
            machines.run(4)
            self.start(*returning)
            self.seconds_until(lambda: any(each.node.can_serve() for each in self.machines.running.values()))
            self.assertLess(self.seconds_until(lambda: self.machines.are_ready(*self.machines.running)), SOON)

    def test_majority_returns_with_stale_names(self) -> None:
        """If the nodes that return cannot reach each other, the leader is ready as soon as it can serve."""
        for stale_names in STALE_NAMES:
            machines = self.begin(stale_names)
            machines.stop("n2", "n3")
            machines.run(4)
            self.start("n2", "n3")
            self.assertEqual(self.delay(*NAMES), 0)
