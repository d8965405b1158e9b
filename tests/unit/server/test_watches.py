"""Watches in a cluster of three nodes."""

from collections.abc import Sequence
from typing import Any

from raftkv.errors import Fenced, NoLeader, RaftKVError, Removed, ShuttingDown
from raftkv.interfaces.watches import IWatch, WatchEvent, WatchRequest
from raftkv.kvstore.commands import compact, put
from raftkv.protocols.handshake import client_identity
from raftkv.server.unavailable_node import NodeUnavailable, UnavailableNode
from tests import marks
from tests.simulator.cluster import ClusterSettings
from tests.unit.server.trio import NAMES, TrioTestCase


class Listener:
    """Records the events that it receives."""

    def __init__(self) -> None:
        self.begun_at: int | None = None
        self.values: list[bytes] = []
        self.error: RaftKVError | None = None
        self.told = 0

    def begun(self, revision: int) -> None:
        self.begun_at = revision

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        self.values += [event.change.record[0] for event in events if event.change.record is not None]
        return True

    def progress(self, revision: int) -> None:
        self.told = revision

    def ended(self, error: RaftKVError) -> None:
        self.error = error


class WatchTests(TrioTestCase):
    """A follower that hears nothing for a while."""

    settings = ClusterSettings(
        snapshot_interval_seconds=0.2, snapshot_threshold_bytes=512, trailing_entries=2, history_max_revisions=1000
    )

    def watch(self, name: str, **request: Any) -> Listener:
        """Begin a watch on a node."""
        listener = Listener()
        watches: list[IWatch] = []

        def begin() -> None:
            watches.append(self.replica(name).watch(WatchRequest(progress_seconds=0.5, **request), listener))
            watches[0].begin()

        self.run_in(name, begin)
        return listener

    def write_all(self, name: str, first: int, last: int) -> None:
        """Write numbers, one after the other, through a node."""
        for number in range(first, last):
            answers = self.write(name, put(b"k", b"%d" % number))
            self.assertTrue(self.cluster.clock.run_while(lambda answers=answers: not answers, limit_seconds=10))
            self.assertNotIsInstance(answers[0], RaftKVError)

    def test_events_with_responses(self) -> None:
        """A few events are ready when the responses of their turn are sent; many do not delay these."""
        leader = self.cluster.leader()
        listener, replica, counts = self.watch(leader), self.replica(leader), []
        self.run_for(1)
        for count in (2, 50):
            replica.write(
                [put(b"k", b"%d of %d" % (number, count)) for number in range(count)],
                lambda results: replica.at_turn_end(lambda: counts.append(len(listener.values))),
            )
            self.run_for(1)
        self.assertEqual((counts, len(listener.values)), ([2, 2], 52))

    def test_each_node_tells_the_same(self) -> None:
        """Every node sends the event of a write through any node, at its revision."""
        listeners = [self.watch(name) for name in NAMES]
        self.run_for(0.5)
        for number, name in enumerate(NAMES):
            self.write_all(name, number, number + 1)
        self.run_for(1.0)
        for listener in listeners:
            self.assertEqual((listener.begun_at, listener.values, listener.told), (0, [b"0", b"1", b"2"], 3))

    @marks.long
    def test_snapshot_in_place_of_entries(self) -> None:
        """A follower that catches up with a snapshot sends the events of the entries that it had missed."""
        leader = self.stabilize()
        behind = next(name for name in NAMES if name != leader)
        listener, of_others = self.watch(behind), self.watch(behind, start=b"other")
        self.run_for(0.5)
        self.cluster.network.partition([behind], [name for name in NAMES if name != behind])
        for first in (0, 20):  # the log stays from the last snapshot but one on
            self.write_all(leader, first, first + 20)
            self.run_for(2.0)
        self.assertEqual(listener.values, [])
        late = self.watch(behind, from_revision=21)
        resumed = self.watch(behind, from_revision=31, resumes=True)
        self.cluster.network.heal()
        self.run_for(3.0)
        snapshots = self.cluster.network.counts["snapshots"]
        self.assertGreater(snapshots, 0, "the follower was to need a snapshot")
        self.assertEqual(listener.values, [b"%d" % number for number in range(40)])
        self.assertEqual(late.values, [b"%d" % number for number in range(20, 40)])
        self.assertEqual((of_others.values, of_others.told), ([], 40))
        if resumed.error is None:  # it may have waited for longer than a read is allowed to
            self.assertEqual(resumed.values, [b"%d" % number for number in range(30, 40)])
        else:
            self.assertIsInstance(resumed.error, NoLeader)

    @marks.long
    def test_cut_off_node_begins_no_watch_in_the_past(self) -> None:
        """B54: a node that cannot ask the leader begins no watch without a revision: it does not know where."""
        leader = self.stabilize()
        behind = next(name for name in NAMES if name != leader)
        self.cluster.network.partition([behind], [name for name in NAMES if name != behind])
        self.write_all(leader, 0, 3)
        listener = self.watch(behind)
        self.run_for(8.0)
        self.assertIsNone(listener.begun_at)
        self.assertIsNotNone(listener.error)

    def test_compaction_is_told_by_each(self) -> None:
        """Every node reports compacted revisions as an error."""
        leader = self.stabilize()
        self.write_all(leader, 0, 5)
        answers = self.write(leader, compact(4))
        self.run_for(0.5)
        self.assertEqual(len(answers), 1)
        for name in NAMES:
            listener = self.watch(name, from_revision=3)
            self.assertEqual(getattr(listener.error, "compact_revision", None), 4)
            self.assertEqual(self.watch(name, from_revision=4).error, None)

    def test_stops(self) -> None:
        """Watches end, and new ones are refused, when the node stops, is removed, or finds its state wrong."""
        ends: tuple[tuple[str, Any, type[RaftKVError]], ...] = (
            ("n1", lambda: self.replica("n1").interrupt(Fenced), Fenced),
            ("n2", lambda: self.replica("n2").retire(), Removed),
            ("n3", lambda: self.replica("n3").stopService(), ShuttingDown),
        )
        for name, end, expected in ends:
            listener = self.watch(name, from_revision=1)
            self.run_in(name, end)
            self.assertIsInstance(listener.error, expected)
        self.assertIsInstance(self.watch("n2", from_revision=1).error, Removed)
        self.assertIsInstance(self.watch("n3", from_revision=1).error, ShuttingDown)

    def test_fenced(self) -> None:
        """A node whose state is known to be wrong begins no watch."""
        self.replica("n1").quarantine.is_fenced = True
        self.assertIsInstance(self.watch("n1", from_revision=1).error, Fenced)

    def test_counters(self) -> None:
        """Sent events are counted."""
        self.watch("n1", from_revision=1)
        self.write_all("n1", 0, 3)
        self.run_for(0.5)
        counters = self.replica("n1").counters()
        self.assertEqual((counters["watches_begun"], counters["watch_events"]), (1, 3))


class WaitingTests(TrioTestCase):
    """A node that has not begun."""

    def test_refuses(self) -> None:
        """A node that has not joined its cluster refuses watches with the reason."""
        waiting = UnavailableNode(identity=client_identity(), reason=lambda: "nobody answers", seconds=lambda: 0.0)
        listener = Listener()
        watch = waiting.watch(WatchRequest(), listener)
        watch.begin()
        watch.ask_progress()
        watch.go_on()
        watch.cancel()
        self.assertIsInstance(listener.error, NodeUnavailable)
        self.assertEqual(watch.sent_revision, 0)
