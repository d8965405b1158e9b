"""A linearizable read between writes causes no messages beside its own."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.messages import Heartbeat, HeartbeatResponse, ReadIndexRequest, ReadIndexResponse
from tests.unit.raft.cluster import Cluster


class ReadMessageTests(SynchronousTestCase):
    """Three servers, of which ``a`` leads and has just sent an entry."""

    def setUp(self) -> None:
        self.cluster = Cluster("a", "b", "c", announce_commit_at_once=False)
        self.cluster.elect("a")
        self.cluster.propose("a", b"x")

    def messages_of_read(self, name: str) -> list[type]:
        """Read on a server, and return the types of all messages that follow."""
        context, types = self.cluster.read(name), []
        while self.cluster.network:
            types.append(type(self.cluster.network[0]))
            self.cluster.deliver(self.cluster.network.pop(0))
        self.assertIn(context, self.cluster.servers[name].reads)
        return types

    def test_on_the_leader(self) -> None:
        """A round that overtakes an entry does not probe the logs. If the entry is lost, the next tick finds out."""
        self.cluster.network.clear()
        self.assertEqual(self.messages_of_read("a"), [Heartbeat] * 2 + [HeartbeatResponse] * 2)
        self.cluster.tick("a")
        self.cluster.stabilize()
        self.assertEqual(self.cluster["a"].commit_index, 2)

    def test_on_a_follower(self) -> None:
        """A follower that has acknowledged the entry learns from the response alone that it is committed."""
        self.cluster.stabilize()
        self.assertEqual(self.messages_of_read("b"), [ReadIndexRequest, ReadIndexResponse])
        self.assertEqual(self.cluster["b"].commit_index, 2)
