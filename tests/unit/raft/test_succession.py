"""When a priority does not count; ``tests.unit.simulator.test_leader_priority`` has whole nodes."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.disk_condition import Room
from tests.unit.raft.cluster import Cluster, configuration


class SuccessionTests(SynchronousTestCase):
    """``a`` leads, and ``c`` has a higher priority."""

    def setUp(self) -> None:
        self.cluster = Cluster("a", "b", "c")
        self.cluster.elect("a")
        self.cluster["c"].set_leader_priority(100)

    def run_ticks(self, count: int, *, disks: str = "abc") -> set[str | None]:
        """Let time pass on ``a``, and return the nodes that it has chosen as successor."""
        chosen = set()
        for _ in range(count):
            self.cluster.tick("a")
            chosen.add(self.cluster["a"].transferring_to)
            self.cluster.stabilize(disks=disks)
        return chosen - {None}

    def test_disk_space_counts_first(self) -> None:
        """A node with less disk space than the leader has to wait until it has space again."""
        self.cluster["c"].note_room(Room.SCARCE)
        self.assertEqual(self.run_ticks(100), set())
        self.cluster["c"].note_room(Room.AMPLE)
        self.assertEqual(self.run_ticks(10), {"c"})

    def test_unreachable_with_more_space(self) -> None:
        """Nodes to which no write can be forwarded get leadership only when the leader accepts none itself."""
        for peer in "bc":
            self.cluster["a"].note_successor(peer, is_reachable=False, is_approved=False)
        self.cluster["a"].note_room(Room.SCARCE)
        self.assertEqual(self.run_ticks(100), set())
        self.cluster["a"].note_room(Room.NONE)
        self.assertEqual(self.run_ticks(2), {"c"})

    def test_unfit_with_more_space(self) -> None:
        """Disk space does not move leadership to a node that cannot serve; one in quarantine would pass it back."""
        self.cluster["c"].note_fitness(False)
        self.cluster["b"].note_room(Room.SCARCE)
        self.run_ticks(2)
        self.cluster["a"].note_room(Room.SCARCE)
        self.assertEqual(self.run_ticks(30), set())
        self.cluster["c"].note_fitness(True)
        self.assertEqual(self.run_ticks(3), {"c"})

    def test_lagging(self) -> None:
        """A node that answers heartbeats but lacks entries is not chosen, also not when the leader stops."""
        self.cluster.propose("a", b"x")
        self.assertEqual(self.run_ticks(100, disks="ab"), set())
        self.cluster["a"].transfer_leadership(None)
        self.assertEqual(self.cluster["a"].transferring_to, "b")

    def test_learner(self) -> None:
        """A learner is not chosen."""
        self.cluster["a"].propose_configuration(configuration("a", "b", learners="c"))
        self.assertEqual(self.run_ticks(100), set())

    def test_resignation(self) -> None:
        """A leader that can send no more entries asks the node with the longest log."""
        self.run_ticks(2)
        self.cluster.propose("a", b"x")
        self.cluster.stabilize(disks="ab")
        self.assertEqual([message.to for message in self.cluster["a"].resign()], ["b"])
