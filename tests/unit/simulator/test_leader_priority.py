"""Where leadership goes: ``raft.leaderPriority``, and the order of the candidates after a leader has ended."""

from dataclasses import replace
from typing import Any

from raftkv.kvstore.commands import put
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.network import NetworkSettings
from tests.unit.simulator.cluster_test_case import ClusterTestCase

TIER = marks.long


class PriorityTests(ClusterTestCase):
    """Simulated nodes with the default timeouts."""

    def setUp(self) -> None:
        self.written = 0

    def begin(self, *priorities: int, round_trip: float = 0.004) -> None:
        """Start a node for each priority, and let n1 lead."""
        cluster = self.cluster = CheckedCluster(
            settings=ClusterSettings(nodes=len(priorities), election_timeout_seconds=1.0),
            network_settings=NetworkSettings(
                min_delay_seconds=round_trip / 2, max_delay_seconds=round_trip / 2, notice_seconds=0.01
            ),
            seed=1,
        )
        cluster.adapt = lambda config: replace(config, leader_priority=priorities[cluster.names.index(config.node_id)])
        cluster.start_all()
        self.wait(lambda: cluster.leader() is not None)
        cluster.clock.advance(1)
        cluster.transfer_leadership("n1")
        cluster.clock.advance(1)
        self.assertEqual(self.leader(), "n1")
        self.first_term = self.replica("n1").driver.node.current_term

    def leaders(self) -> list[str]:
        """Return the leaders after n1."""
        return [name for term, (name, _) in self.cluster.safety_checker.leaders.items() if term > self.first_term]

    def test_moves_without_a_failed_request(self) -> None:
        """Leadership moves once, to the highest priority, while all nodes serve reads and writes."""
        self.begin(50, 60, 70)
        outcomes: list[Any] = []
        self.cluster.clock.advance(3)
        self.assertEqual(self.leaders(), [])
        for number in range(600):
            replica = self.replica(self.cluster.names[number % 3])
            replica.write([put(b"key", b"%d" % number)], outcomes.append)
            replica.barrier("linearizable", outcomes.append)
            self.cluster.clock.advance(0.005)
        self.assertEqual(self.leaders(), ["n3"])
        self.cluster.clock.advance(10)
        self.assertEqual((self.leaders(), len(outcomes)), (["n3"], 1200))
        self.assertEqual([each for each in outcomes if isinstance(each, Exception)], [])

    def test_changed_priority(self) -> None:
        """Equal priorities move nothing. A change takes effect within about an election timeout."""
        self.begin(50, 50, 50)
        self.cluster.clock.advance(10)
        self.replica("n2").driver.node.set_leader_priority(51)
        self.cluster.clock.advance(1.3)
        self.assertEqual(self.leaders(), ["n2"])

    def test_unstable_node(self) -> None:
        """A preferred node that crashes every 12 seconds gets one chance, and leads again once it is stable."""
        self.begin(50, 0, 100)
        for _ in range(5):
            self.cluster.clock.advance(11)
            self.cluster.crash("n3", power_loss=False)
            self.cluster.clock.advance(1)
            self.cluster.start("n3")
        self.assertEqual(self.leaders(), ["n3", "n1"])
        self.cluster.clock.advance(23)
        self.assertEqual(self.leaders(), ["n3", "n1", "n3"])

    def test_not_ready(self) -> None:
        """The priority of a node that is not ready does not count."""
        self.begin(50, 0, 100)
        self.patch(self.replica("n3").quarantine, "reason_not_ready", lambda: "the state is being replaced")
        self.cluster.clock.advance(10)
        self.assertEqual(self.leaders(), [])

    def test_successor(self) -> None:
        """If the leader's process ends, the follower with the higher priority is next."""
        for end in (lambda: self.cluster.stop("n1"), lambda: self.cluster.crash("n1", power_loss=False)):
            for priorities, successor in (((50, 0, 50), "n3"), ((50, 50, 0), "n2")):
                self.begin(*priorities)
                end()
                self.cluster.clock.advance(2.2)
                self.assertEqual(self.leaders(), [successor])

    def test_silent_site(self) -> None:
        """Priorities do not delay the election after the two preferred nodes go silent; a transfer corrects it."""
        elected_at = []
        for priorities in ((50,) * 5, (100, 100, 0, 80, 0)):
            self.begin(*priorities)
            self.cluster.pause("n1")
            self.cluster.pause("n2")
            self.wait(self.leaders)
            elected_at.append(self.cluster.clock.seconds())
        self.assertApproximates(*elected_at, 0.1)
        self.wait(lambda: self.cluster.leader() == "n4")

    def test_leads_when_it_must(self) -> None:
        """The lowest priority leads at once if only it has all entries, and passes leadership on later."""
        self.begin(50, 0, 50)
        self.cluster.network.block("n1", "n3")
        self.write("n1")
        self.cluster.network.heal()
        self.cluster.crash("n1", power_loss=False)
        self.cluster.clock.advance(0.1)
        self.assertEqual(self.leaders(), ["n2"])
        self.cluster.clock.advance(7)
        self.assertEqual(self.leaders(), ["n2", "n3"])

    def test_one_term_for_a_failover(self) -> None:
        """With a round trip of 100 ms, the followers of a killed leader do not split their votes."""
        for nodes in (3, 5):
            self.begin(*[50] * nodes, round_trip=0.1)
            for failovers in range(1, 5):
                killed = self.leader()
                self.cluster.crash(killed, power_loss=False)
                self.cluster.clock.advance(0.4)
                self.assertEqual(self.replica(self.leader()).driver.node.current_term, self.first_term + failovers)
                self.cluster.start(killed)
                self.cluster.clock.advance(2)

    def test_status(self) -> None:
        """The leader reports the priority of each member, and the round trip to it."""
        self.begin(70, 0, 50, round_trip=0.1)
        found = [
            (each["leader_priority"], each["round_trip"]) for each in self.replica("n1").local_cluster()["members"]
        ]
        self.assertEqual(found, [(70, None), (0, 0.1), (50, 0.1)])
