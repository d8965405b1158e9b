"""The progress of a peer: three states, a limited window, and late responses."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.progress import PeerProgress, ProgressState, Window


def progress(*, next_index: int = 11, max_messages: int = 2, max_bytes: int = 100) -> PeerProgress:
    return PeerProgress(next_index=next_index, max_messages=max_messages, max_bytes=max_bytes)


def replicating(match_index: int = 10) -> PeerProgress:
    made = progress()
    made.acknowledged(match_index, first_index=1)
    return made


class WindowTests(SynchronousTestCase):
    """Unacknowledged entries are limited in messages and in bytes."""

    def test_messages(self) -> None:
        """A window of two messages is full after two, and one response can acknowledge both."""
        window = Window(max_messages=2, max_bytes=100)
        window.add(1, 1)
        self.assertFalse(window.is_full)
        window.add(2, 1)
        self.assertTrue(window.is_full)
        window.free_to(2)
        self.assertFalse(window.is_full)

    def test_bytes(self) -> None:
        """A window is full when its size is used up, until a response arrives."""
        window = Window(max_messages=9, max_bytes=10)
        window.add(1, 9)
        window.add(2, 9)
        self.assertTrue(window.is_full)
        window.free_to(1)
        self.assertFalse(window.is_full)
        window.add(3, 1)
        self.assertTrue(window.is_full)


class ProgressTests(SynchronousTestCase):
    """The effect of responses and of silence on a follower's progress."""

    def test_probe_sends_one_message(self) -> None:
        """After a probe nothing is sent until its response, or another message, arrives."""
        peer = progress()
        peer.sent(last_index=12, size=20, commit_index=0)
        self.assertFalse(peer.may_send_entries)
        self.assertEqual(peer.next_index, 11)
        peer.heartbeat_answered(12)
        self.assertTrue(peer.may_send_entries)

    def test_large_probe_is_repeated_empty(self) -> None:
        """Large entries of a probe are sent again only after the response to an empty one shows that they were lost."""
        peer = progress()
        peer.sent(last_index=12, size=1_000_000, commit_index=0)
        for _ in range(3):
            peer.heartbeat_answered(12)
            self.assertEqual((peer.may_send_probe, peer.contact_wanted, peer.may_send_entries), (True, True, False))
            peer.sent(last_index=10, size=0, commit_index=0)
        peer.acknowledged(10, first_index=1)
        self.assertEqual((peer.may_send_entries, peer.next_index), (True, 11))

    def test_probe_of_which_nothing_was_taken(self) -> None:
        """If a peer has no space for the entries of a probe, they are sent again only after its next message."""
        peer = progress()
        peer.sent(last_index=12, size=20, commit_index=0)
        peer.acknowledged(10, first_index=1)
        self.assertEqual((peer.state, peer.may_send_entries), (ProgressState.PROBE, False))
        peer.heartbeat_answered(12)
        self.assertTrue(peer.may_send_entries)
        peer.sent(last_index=12, size=20, commit_index=0)
        peer.acknowledged(11, first_index=1)
        self.assertEqual((peer.state, peer.next_index), (ProgressState.REPLICATE, 12))

    def test_probe_without_entries(self) -> None:
        """The acknowledgement of an empty probe starts the pipeline."""
        peer = progress()
        peer.sent(last_index=10, size=0, commit_index=0)
        peer.acknowledged(10, first_index=1)
        self.assertEqual(peer.state, ProgressState.REPLICATE)

    def test_replicate_is_optimistic(self) -> None:
        """In the pipeline, messages are sent without waiting until the window is full."""
        peer = replicating()
        self.assertEqual((peer.state, peer.next_index), (ProgressState.REPLICATE, 11))
        peer.sent(last_index=12, size=20, commit_index=0)
        self.assertEqual(peer.next_index, 13)
        peer.sent(last_index=13, size=20, commit_index=0)
        self.assertFalse(peer.may_send_entries)
        self.assertTrue(peer.may_send_probe)
        peer.acknowledged(13, first_index=1)
        self.assertTrue(peer.may_send_entries)

    def test_late_rejection(self) -> None:
        """A late rejection changes nothing."""
        peer = replicating()
        self.assertFalse(peer.rejected(10, retry_index=3))
        probing = progress()
        self.assertFalse(probing.rejected(7, retry_index=3))
        self.assertTrue(probing.rejected(10, retry_index=3))
        self.assertEqual(probing.next_index, 4)

    def test_rejection_never_goes_below_match(self) -> None:
        """A rejection never goes back before the match index."""
        peer = replicating()
        peer.sent(last_index=14, size=20, commit_index=0)
        self.assertTrue(peer.rejected(14, retry_index=2))
        self.assertEqual((peer.state, peer.next_index), (ProgressState.PROBE, 11))

    def test_late_acknowledgement(self) -> None:
        """The match index never decreases."""
        peer = replicating()
        peer.acknowledged(4, first_index=1)
        self.assertEqual((peer.match_index, peer.next_index), (10, 11))

    def test_lost(self) -> None:
        """After a broken connection everything after the match index is sent again (B18)."""
        peer = replicating()
        peer.sent(last_index=14, size=20, commit_index=0)
        peer.lost()
        self.assertEqual((peer.state, peer.next_index, peer.may_send_entries), (ProgressState.PROBE, 11, True))

    def test_snapshot(self) -> None:
        """During a snapshot transfer nothing is sent; its acknowledgement starts the pipeline."""
        peer = progress(next_index=3)
        peer.snapshot_needed(20)
        self.assertFalse(peer.may_send_entries or peer.may_send_probe)
        self.assertFalse(peer.rejected(2, retry_index=1))
        peer.acknowledged(5, first_index=15)
        self.assertEqual(peer.state, ProgressState.SNAPSHOT)
        peer.acknowledged(20, first_index=25)
        self.assertEqual((peer.state, peer.next_index), (ProgressState.REPLICATE, 21))

    def test_snapshot_not_needed_any_more(self) -> None:
        """A peer whose next entry is in our log again needs no snapshot."""
        peer = progress(next_index=3)
        peer.snapshot_needed(20)
        peer.acknowledged(14, first_index=15)
        self.assertEqual((peer.state, peer.next_index), (ProgressState.REPLICATE, 15))

    def test_snapshot_finished(self) -> None:
        """After the transfer, the next message waits for a message of the peer."""
        for delivered, next_index in ((True, 21), (False, 16)):
            peer = progress(next_index=3)
            peer.snapshot_needed(15)
            peer.snapshot_finished(20, delivered=delivered)
            self.assertEqual((peer.next_index, peer.may_send_probe), (next_index, False))
            peer.heartbeat_answered(30)
            self.assertTrue(peer.may_send_probe)
