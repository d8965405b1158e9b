"""How followers receive the commit index without a message of its own (``announce_commit_at_once`` is off)."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.messages import AppendEntries, TimeoutNow
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role
from tests.unit.raft.cluster import Cluster, configuration


class CommitAnnouncementTests(SynchronousTestCase):
    """Three servers, of which ``a`` leads; everybody has its first entry, and knows that it is committed."""

    def setUp(self) -> None:
        self.cluster = Cluster("a", "b", "c", announce_commit_at_once=False)
        self.cluster.elect("a")
        self.announce()

    def announce(self) -> None:
        """Let the leader announce its commit index, as the driver does after a while without entries."""
        self.cluster.do("a", RaftNode.announce_commit)
        self.cluster.stabilize()

    def commit_indexes(self) -> dict[str, int]:
        """Return how far each server knows to be committed."""
        return {name: self.cluster[name].commit_index for name in self.cluster.running}

    def test_no_message_of_its_own(self) -> None:
        """After a commit no further message is sent, so the followers do not know it yet."""
        self.assertEqual(self.commit_indexes(), {"a": 1, "b": 1, "c": 1})
        self.cluster.propose("a", b"x")
        self.cluster.stabilize()
        self.assertEqual(self.commit_indexes(), {"a": 2, "b": 1, "c": 1})
        self.assertTrue(self.cluster["a"].has_unannounced_commit)
        self.assertEqual(self.cluster["a"].announced_index, 1)

    def test_with_the_next_entries(self) -> None:
        """The commit index is sent with the next entries."""
        self.cluster.propose("a", b"x")
        self.cluster.stabilize()
        self.cluster.propose("a", b"y")
        self.assertEqual(self.cluster["a"].announced_index, 2)
        self.cluster.stabilize()
        self.assertEqual(self.commit_indexes(), {"a": 3, "b": 2, "c": 2})

    def test_with_a_heartbeat(self) -> None:
        """The commit index is sent with a heartbeat."""
        self.cluster.propose("a", b"x")
        self.cluster.stabilize()
        self.cluster.tick("a")
        self.assertFalse(self.cluster["a"].has_unannounced_commit)
        self.cluster.stabilize()
        self.assertEqual(self.commit_indexes(), {"a": 2, "b": 2, "c": 2})

    def test_no_response(self) -> None:
        """A lone write takes three messages for each follower: entry, acknowledgement and commit index."""
        sent: list[object] = []
        self.cluster.on_ready = lambda name, ready: sent.extend(ready.messages)
        self.cluster.propose("a", b"x")
        self.cluster.stabilize()
        self.announce()
        self.assertEqual((len(sent), self.commit_indexes()), (6, {"a": 2, "b": 2, "c": 2}))

    def test_lost_acknowledgement(self) -> None:
        """B18: a lost acknowledgement is repeated, although the first request for it only raises the commit index."""
        self.cluster.cut.add(("b", "a"))
        self.cluster.propose("a", b"x")
        self.cluster.stabilize()
        self.cluster.heal()
        for _ in range(2):
            self.cluster.tick("a")
            self.cluster.stabilize()
        self.assertEqual(self.cluster["a"].progress()["b"].match_index, 2)

    def test_own_message(self) -> None:
        """``announce_commit`` sends one message to each follower that does not know the commit index."""
        self.cluster.propose("a", b"x")
        self.cluster.stabilize()
        self.cluster.do("a", RaftNode.announce_commit)
        self.assertEqual([(type(m), m.to) for m in self.cluster.network], [(AppendEntries, "b"), (AppendEntries, "c")])
        self.cluster.stabilize()
        self.assertEqual(self.commit_indexes(), {"a": 2, "b": 2, "c": 2})
        self.cluster.do("a", RaftNode.announce_commit)
        self.assertEqual(self.cluster.network, [])

    def test_lost_announcement(self) -> None:
        """A lost commit index is sent again with the next heartbeat."""
        self.cluster.propose("a", b"x")
        self.cluster.stabilize()
        self.cluster.do("a", RaftNode.announce_commit)
        self.cluster.network.clear()
        self.cluster.tick("a")
        self.cluster.stabilize()
        self.assertEqual(self.commit_indexes(), {"a": 2, "b": 2, "c": 2})

    def test_read_of_a_follower(self) -> None:
        """The response to a read request includes the commit index, so that the follower's read need not wait."""
        self.cluster.propose("a", b"x")
        self.cluster.stabilize()
        context = self.cluster.read("b")
        self.cluster.stabilize()
        self.assertEqual(self.cluster.servers["b"].reads[context], 2)
        self.assertEqual(self.cluster["b"].commit_index, 2)

    def test_read_of_a_follower_that_is_behind(self) -> None:
        """The same for a follower that did not have the entry when its request was answered."""
        self.cluster.propose("a", b"x")
        late = [message for message in self.cluster.network if message.to == "b"]
        self.cluster.network = [message for message in self.cluster.network if message.to != "b"]
        self.cluster.stabilize()
        context = self.cluster.read("b")
        request = self.cluster.network.pop()
        self.cluster.deliver(request)
        self.assertEqual(self.cluster["b"].last_index, 1)
        self.cluster.network[:0] = late
        self.cluster.stabilize()
        self.assertEqual(self.cluster.servers["b"].reads[context], 2)
        self.assertEqual(self.cluster["b"].commit_index, 2)

    def test_last_announcement_of_a_removed_leader(self) -> None:
        """A removed leader sends the commit index at once, and asks a successor to campaign."""
        self.cluster.do("a", lambda node: node.propose_configuration(configuration("b", "c")))
        sent: list[Any] = []
        for _ in range(100):
            self.cluster.stabilize_one()
            sent.extend(message for message in self.cluster.network if message not in sent)
            if self.cluster["a"].role is not Role.LEADER:
                break
        index = self.cluster["a"].commit_index
        announced_to = {m.to for m in sent if type(m) is AppendEntries and m.leader_commit == index}
        self.assertEqual(announced_to, {"b", "c"})
        self.assertEqual(len([m for m in sent if type(m) is TimeoutNow]), 1)

    def test_nothing_to_announce(self) -> None:
        """A server that does not lead announces nothing."""
        self.assertFalse(self.cluster["b"].has_unannounced_commit)
        self.assertEqual(self.cluster["b"].announced_index, self.cluster["b"].commit_index)
        self.cluster.do("b", RaftNode.announce_commit)
        self.assertEqual(self.cluster.network, [])
