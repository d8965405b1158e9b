"""When the followers of a silent leader campaign."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.disk_condition import Room
from raftkv.raft.messages import Heartbeat, RequestVote
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role
from tests.unit.raft.cluster import Cluster, make_node
from tests.unit.raft.single_core import persisted


def follower(turn: int | None, **options: int) -> RaftNode:
    """Return a node whose leader has just sent it a turn."""
    node = make_node(**options)
    node.step(Heartbeat(term=1, sender="b", to="a", commit_index=0, turn=turn))
    persisted(node)
    return node


def ticks_until_campaign(node: RaftNode) -> int:
    """Return after how many ticks a node asks for votes."""
    for ticks in range(1, 1000):
        node.tick()
        if any(isinstance(message, RequestVote) for message in persisted(node)):
            return ticks
    raise AssertionError("it never campaigns")


class TimeoutTests(SynchronousTestCase):
    """The timeout of one follower; the minimum is 10 ticks."""

    def test_by_turn(self) -> None:
        """The first follower waits a tick more than the minimum, and each further one three ticks longer."""
        for seed in range(5):
            self.assertEqual([ticks_until_campaign(follower(turn, seed=seed)) for turn in range(3)], [11, 14, 17])

    def test_at_most_twice_the_minimum(self) -> None:
        """No turn delays a campaign beyond twice the minimum."""
        self.assertEqual([ticks_until_campaign(follower(turn)) for turn in (3, 4, 1000)], [20] * 3)

    def test_long_minimum(self) -> None:
        """The distance between two turns grows with the minimum."""
        self.assertEqual([ticks_until_campaign(follower(turn, election_ticks=50)) for turn in range(2)], [51, 66])

    def test_without_turn(self) -> None:
        """The timeout is random if the leader sends no turn."""
        self.assertEqual({ticks_until_campaign(follower(None, seed=seed)) for seed in range(60)}, {*range(10, 20)})

    def test_later_attempts(self) -> None:
        """Only the first attempt follows the turn."""
        node = follower(0)
        ticks_until_campaign(node)
        self.assertEqual({ticks_until_campaign(node) for _ in range(60)}, {*range(10, 20)})

    def test_full_disk(self) -> None:
        """A follower whose disk has filled up since it got the first turn waits for the last one."""
        node = follower(0)
        node.note_room(Room.NONE)
        self.assertGreater(ticks_until_campaign(node), ticks_until_campaign(follower(1000)))


class ElectionTests(SynchronousTestCase):
    """Followers whose ticks coincide, after their leader ``a`` has gone silent."""

    def ticks_until_leader(self, turns: dict[str, int], *, seed: int = 1, lagging: str = "") -> int:
        cluster = Cluster("a", "b", "c", seed=seed)
        cluster.elect("a")
        if lagging:
            cluster.cut.add(("a", lagging))
            cluster.do("a", lambda node: node.propose(b"entry"))
            cluster.stabilize()
            cluster.cut.clear()
        for name, turn in turns.items():
            cluster.deliver(Heartbeat(term=cluster["a"].current_term, sender="a", to=name, commit_index=0, turn=turn))
        cluster.crash("a")
        for ticks in range(1, 100):
            cluster.tick()
            cluster.stabilize()
            if any(cluster[name].role is Role.LEADER for name in turns):
                return ticks
        raise AssertionError("there is no leader")

    def test_first_wins(self) -> None:
        """The first attempt of the first follower succeeds."""
        self.assertEqual(self.ticks_until_leader({"b": 0, "c": 1}), 11)

    def test_first_lacks_an_entry(self) -> None:
        """If the first follower cannot win, the second one does in its turn."""
        self.assertEqual(self.ticks_until_leader({"b": 0, "c": 1}, lagging="b"), 14)

    def test_outdated_turns(self) -> None:
        """Followers elect a leader if the earlier turns belong to members that are gone."""
        self.assertEqual(self.ticks_until_leader({"b": 5, "c": 2}), 17)

    def test_equal_turns(self) -> None:
        """Followers with the same turn split their votes, and elect a leader in a later attempt."""
        for seed in range(10):
            self.assertGreater(self.ticks_until_leader({"b": 0, "c": 0}, seed=seed), 11)
