"""A server that starts from an old copy of its disk, and meets a leader to which it had acknowledged later entries."""

from dataclasses import replace

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.messages import Heartbeat, InstallSnapshot, SnapshotMeta
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role
from tests.unit.raft.cluster import configuration, entry, log_of, make_node
from tests.unit.raft.single_core import append_entries, persisted, request_vote, taken, votes


def heartbeat(term: int, commit_index: int) -> Heartbeat:
    return Heartbeat(term=term, sender="b", to="a", commit_index=commit_index)


class ShortLogTests(SynchronousTestCase):
    """The copy has two entries, and the leader of term 3 knows of five."""

    def setUp(self) -> None:
        self.node = make_node(term=3, voted_for="b", entries=log_of(1, 3))
        self.node.step(heartbeat(3, 5))

    def test_no_vote(self) -> None:
        """It neither votes nor campaigns, and keeps its log."""
        self.node.report_closed("b")
        self.node.step(request_vote(4, sender="c", last=(2, 3)))
        self.assertEqual(votes(self.node), [False])
        self.node.campaign()
        self.assertEqual((self.node.role, self.node.last_index), (Role.FOLLOWER, 2))

    def test_next_term(self) -> None:
        """It enters the next term, so that the leader steps down, but only after the loss is on its disk."""
        write = taken(self.node).write
        assert write is not None
        self.node.step(heartbeat(3, 5))
        self.node.tick()
        self.assertEqual((write.lost_term, self.node.current_term, taken(self.node).write), (3, 3, None))
        self.node.advance(write.write_id)
        for _ in range(2):
            self.node.tick()
            persisted(self.node)
        self.node.step(heartbeat(3, 5))
        self.assertEqual([answer.term for answer in persisted(self.node)], [4])

    def test_restart_before_the_next_term(self) -> None:
        """After a crash between the two writes, it leaves the term of the loss without another heartbeat."""
        node = make_node(term=3, entries=log_of(1, 3), lost_term=3)
        node.tick()
        self.assertEqual((node.current_term, node.may_lack_entries), (4, True))

    def test_second_loss(self) -> None:
        """If its original still runs and acknowledges entries, it lets the next leader lead for a long time."""

        def term_after(ticks: int) -> int:
            for _ in range(ticks):
                persisted(self.node)
                self.node.tick()
            return self.node.current_term

        self.assertEqual(term_after(1), 4)
        self.node.step(heartbeat(5, 9))
        self.assertEqual((term_after(1000), self.node.lost_term), (5, 5))
        self.assertEqual(term_after(1000), 6)

    def test_filled(self) -> None:
        """It votes again once it has an entry of the next leader."""
        self.node.step(append_entries(5, entry(3, 3), entry(4, 3), entry(5, 3), prev=(2, 3)))
        self.assertTrue(self.node.may_lack_entries)
        self.node.step(append_entries(5, entry(6, 5), prev=(5, 3)))
        self.node.step(request_vote(6, sender="c", last=(6, 5), leadership_transfer=True))
        self.assertEqual(votes(self.node), [True])


class MajorityTests(SynchronousTestCase):
    """The copy may have forgotten the vote that has deposed the leader of term 3, which knows of five entries."""

    def setUp(self) -> None:
        self.node = make_node(term=3, voted_for="b", entries=log_of(1, 3))
        self.node.time_is(0.0)

    def test_no_response(self) -> None:
        """After it has seen the loss, that leader gets nothing to count for a read, a lease, a commit or its quorum."""
        asking = replace(heartbeat(3, 5), read_round=7, lease=True)
        snapshot = SnapshotMeta(index=5, term=3, configuration=configuration("a", "b", "c"), configuration_index=0)
        for message in (
            asking,
            asking,
            append_entries(3, entry(3, 3), prev=(2, 3)),
            InstallSnapshot(term=3, sender="b", to="a", snapshot=snapshot),
        ):
            self.node.step(message)
            self.node.read_index(1)
            self.node.note_listeners(not self.node.has_listeners)
            self.assertEqual(persisted(self.node), ())

    def test_unsent_messages(self) -> None:
        """Responses that wait for the end of the turn, or for the disk, are discarded."""
        self.node.step(heartbeat(3, 2))
        self.node.step(append_entries(3, entry(3, 3), prev=(2, 3)))
        self.node.step(heartbeat(3, 5))
        self.assertEqual(persisted(self.node), ())

    def test_rejection(self) -> None:
        """Entries may arrive before the heartbeat that shows the loss, so a rejection confirms no read round."""
        self.node.step(replace(append_entries(3, entry(6, 3), prev=(5, 3)), read_round=7))
        self.assertEqual([(each.success, each.read_round) for each in persisted(self.node)], [(False, 0)])


class ReplacedEntriesTests(SynchronousTestCase):
    """The copy ends with three entries of term 1 that the leader of term 3 has replaced."""

    def make_node(self) -> RaftNode:
        return make_node(term=1, entries=log_of(1, 1, 1, 1))

    def test_not_committed(self) -> None:
        """A heartbeat does not commit them."""
        node = self.make_node()
        node.step(heartbeat(3, 3))
        self.assertEqual(node.commit_index, 0)

    def test_rejected_entry(self) -> None:
        """The loss shows once the commit index of a heartbeat reaches an entry that the server has rejected."""
        node = self.make_node()
        node.step(append_entries(3, prev=(3, 3)))
        node.step(heartbeat(3, 2))
        self.assertFalse(node.may_lack_entries)
        node.step(heartbeat(3, 3))
        self.assertEqual((node.may_lack_entries, node.last_index), (True, 4))

    def test_ordinary_repair(self) -> None:
        """A rejected entry is no loss if it has arrived since, or if it was an earlier leader's."""
        for term in (3, 4):
            node = self.make_node()
            node.step(append_entries(3, prev=(3, 3)))
            node.step(append_entries(term, entry(2, term), entry(3, term), prev=(1, 1)))
            node.step(heartbeat(term, 3))
            self.assertEqual((node.may_lack_entries, node.commit_index), (False, 3))
