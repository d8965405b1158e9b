"""Watches: their events, progress notifications and errors."""

from collections import Counter
from itertools import pairwise
from typing import Any, ClassVar

from raftkv.config import Limits, parse_config
from raftkv.errors import Compacted, FutureRevision, NoLeader, Overflow, Overloaded, RaftKVError, ShuttingDown
from raftkv.interfaces.watches import MERGED_BYTES, MERGED_EVENTS, PROGRESS_SECONDS, WatchRequest
from raftkv.kvstore.commands import compact, delete, delete_range, grant, lock, put, revoke, transaction
from raftkv.kvstore.namespaces import Namespace
from raftkv.server.watching import event_delivery, watch_hub
from raftkv.server.watching.watch import State
from raftkv.server.watching.watch_index import WatchIndex
from tests.support.executed_lines import executed_lines
from tests.unit.kvstore.helpers import snapshot
from tests.unit.server.watching.support import World, on_key, on_prefix
from tests.unit.server.watching.watch_test_case import WatchTestCase

EVERYTHING = WatchRequest()


class MergeTests(WatchTestCase):
    """Receivers that accept several revisions in one call."""

    def calls(self, *commands: Any) -> tuple[int, int]:
        """Return the number of calls for a synced watch, and for one that reads the history."""
        synced = self.world.watch(WatchRequest(merges_revisions=True))
        self.world.write(*commands)
        late = self.world.watch(WatchRequest(merges_revisions=True, from_revision=1))
        self.assertEqual([len(self.received(each)) for each in (synced, late)], [len(commands)] * 2)
        return synced.calls, late.calls

    def test_count(self) -> None:
        """A call has a limited number of events, and ends between two revisions."""
        three = transaction([], [put(key, b"") for key in (b"a", b"b", b"c")])
        self.assertEqual(self.calls(*[three] * (MERGED_EVENTS // 3 + 1)), (2, 2))

    def test_size(self) -> None:
        """A large revision has a call of its own."""
        sizes = (1, 1, MERGED_BYTES, 1, 1)
        self.assertEqual(self.calls(*[put(b"%d" % at, bytes(size)) for at, size in enumerate(sizes)]), (3, 3))


class ListTests(WatchTestCase):
    """The list of open watches."""

    def test_list(self) -> None:
        """It has the keys, the age and the position of each watch, the oldest first."""
        world = self.world
        world.write(put(b"a", b""))
        world.watch(on_key(b"a"))
        world.clock.advance(2)
        slow = world.watch(on_prefix(b"b/", from_revision=1, deletes=False))
        slow.room = 1
        world.watch(WatchRequest(start=b"c", end=b"e"))
        for _ in range(2):
            world.write(put(b"b/1", b""))
        world.run_due_calls()
        slow.room = 1
        key = {"key": "a", "filter": None, "revision": 3, "age": 2.0}
        prefix = {"prefix": "b/", "filter": "put", "revision": 2, "age": 0.0}
        others = {"start": "c", "end": "e", "filter": None, "revision": 3, "age": 0.0}
        self.assertEqual(world.watches.listed(9), {"watches": [key, prefix, others], "count": 3, "revision": 3})
        self.assertEqual(world.watches.listed(1), {"watches": [key], "count": 3, "revision": 3})


class EventTests(WatchTestCase):
    """The events that a watch receives."""

    def test_changes_as_they_are_applied(self) -> None:
        """A watch receives every change of its keys in order, with the previous record, and no other changes."""
        world = self.world
        world.write(put(b"a", b"0"))
        reader = world.watch(on_key(b"a"))
        self.assertEqual(reader.begun_at, 1)
        world.write(put(b"a", b"1"), put(b"b", b""))
        world.write(delete(b"a"))
        world.write(put(b"aa", b""), put(b"a", b"2"))
        self.assertEqual(self.received(reader), [(2, [b"a"]), (4, [b"a"]), (6, [b"a"])])
        (first,), (second,), (third,) = (changes for _, changes in reader.received)
        self.assertEqual((first.record, first.previous), ((b"1", 1, 2, 2, 0), (b"0", 1, 1, 1, 0)))
        self.assertEqual((second.record, second.previous), (None, (b"1", 1, 2, 2, 0)))
        self.assertEqual((third.record, third.previous), ((b"2", 6, 6, 1, 0), None))

    def test_ranges(self) -> None:
        """Watches of a key, a prefix, a range and all keys receive exactly the matching changes."""
        world = self.world
        readers = [
            world.watch(request)
            for request in (
                on_key(b"b/1"),
                on_prefix(b"b/"),
                WatchRequest(start=b"a", end=b"b/2"),
                WatchRequest(start=b"b/2"),
                WatchRequest(end=b"b"),
                EVERYTHING,
            )
        ]
        for key in (b"a", b"b", b"b/1", b"b/2", b"b/10", b"c"):
            world.write(put(key, b""))
        received = [[keys[0] for _, keys in self.received(reader)] for reader in readers]
        self.assertEqual(
            received,
            [
                [b"b/1"],
                [b"b/1", b"b/2", b"b/10"],
                [b"a", b"b", b"b/1", b"b/10"],
                [b"b/2", b"c"],
                [b"a"],
                [b"a", b"b", b"b/1", b"b/2", b"b/10", b"c"],
            ],
        )

    def test_filters(self) -> None:
        """Only puts, or only deletes, where only these are asked for."""
        world = self.world
        puts, deletes = world.watch(on_key(b"a", deletes=False)), world.watch(on_key(b"a", puts=False))
        world.write(put(b"a", b""), delete(b"a"), put(b"a", b""))
        self.assertEqual(self.received(puts), [(1, [b"a"]), (3, [b"a"])])
        self.assertEqual(self.received(deletes), [(2, [b"a"])])

    def test_revision_comes_whole(self) -> None:
        """B60: the changes of a transaction, a range delete or the end of a lease arrive in one call."""
        world = self.world
        reader = world.watch(EVERYTHING)
        world.write(transaction([], [put(b"a", b""), put(b"b", b""), delete(b"x")], []))
        world.write(grant(1000))
        world.write(put(b"c", b"", lease=1), put(b"d", b"", lease=1))
        world.write(delete_range(b"a", b"c"))
        world.write(revoke(1))
        expected = [(1, [b"a", b"b"]), (2, [b"c"]), (3, [b"d"]), (4, [b"a", b"b"]), (5, [b"c", b"d"])]
        self.assertEqual(self.received(reader), expected)
        self.assertEqual(reader.calls, len(expected))

    def test_revision_without_changes(self) -> None:
        """A revision that changes no key, such as that of a lock, has no event, but counts as progress."""
        world = self.world
        reader = world.watch(EVERYTHING)
        world.write(lock(b"l", ttl_ms=1000))
        world.write(put(b"a", b""))
        self.assertEqual(self.received(reader), [(2, [b"a"])])
        reader.watch.ask_progress()
        self.assertEqual(reader.up_to, 2)

    def test_compaction_takes_no_revision(self) -> None:
        """A watch that is up to date hears nothing of compactions."""
        world = self.world
        reader = world.watch(EVERYTHING)
        for _ in range(5):
            world.write(put(b"a", b""))
            world.write(compact(world.store.revision))
        self.assertEqual([revision for revision, _ in self.received(reader)], [1, 2, 3, 4, 5])

    def test_many_are_compacted(self) -> None:
        """The watches that a compaction has overtaken end in several turns; one that begins later continues."""
        world = self.world
        self.patch(event_delivery, "TURN_CALLS", 5)
        world.write(*[put(b"a", b"")] * 3)
        *readers, later = [world.watch(on_key(b"a", from_revision=first)) for first in [1] * 20 + [3]]
        world.write(compact(3))
        world.turn()
        self.assertEqual(world.watches.compacted_watches, 5)
        world.run_due_calls()
        self.assertEqual({type(reader.error) for reader in readers}, {Compacted})
        self.assertEqual(self.received(later), [(3, [b"a"])])

    def test_many_watch_the_same(self) -> None:
        """Events for a thousand watches are sent in several turns."""
        world = self.world
        readers = [world.watch(on_key(b"a")) for _ in range(1000)]
        world.write(put(b"a", b""))
        world.turn()
        received = sum(len(reader.received) for reader in readers)
        self.assertTrue(0 < received < 1000, received)
        world.run_due_calls()
        self.assertEqual({len(reader.received) for reader in readers}, {1})

    def test_more_than_may_wait(self) -> None:
        """If too many events are pending, the watches read all of them from the history."""
        world = self.world
        self.patch(watch_hub, "MAX_PENDING", 3)
        reader, other = world.watch(EVERYTHING), world.watch(on_key(b"b"))
        for number in range(5):
            world.write(put(b"a", b""), put(b"b", b"%d" % number))
        self.assertEqual((reader.watch.sent_revision, other.watch.sent_revision), (0, 1))
        self.assertEqual([revision for revision, _ in self.received(reader)], [*range(1, 11)])
        self.assertEqual([revision for revision, _ in self.received(other)], [2, 4, 6, 8, 10])

    def test_overlapping_ranges(self) -> None:
        """Neither an entry nor a turn looks up all its changes if each concerns many watches."""
        world, looks, concerned = self.world, [], WatchIndex.concerned
        self.patch(watch_hub, "MAX_PENDING", 100)
        self.patch(event_delivery, "SLICE_MATCHES", 100)
        self.patch(WatchIndex, "concerned", lambda *given, **kind: looks.append(1) or concerned(*given, **kind))
        readers = [world.watch(WatchRequest(start=b"a", end=b"b%d" % number)) for number in range(50)]
        world.write(transaction([], [put(b"a%d" % number, b"") for number in range(100)]))
        self.assertLess(len(looks), 30)
        step, in_steps = event_delivery.LaggingWatches.step, []
        self.patch(event_delivery.LaggingWatches, "step", lambda each: in_steps.append(len(looks)) or step(each))
        self.assertEqual({len(self.received(reader)[0][1]) for reader in readers}, {100})
        self.assertLess(max(after - before for before, after in pairwise(in_steps)), 5)

    def test_cancelled(self) -> None:
        """A cancelled watch receives nothing more, not even pending events."""
        world = self.world
        reader = world.watch(EVERYTHING)
        world.write(put(b"a", b""))
        reader.watch.cancel()
        reader.watch.cancel()
        self.assertEqual(self.received(reader), [])
        self.assertIsNone(reader.error)

    def test_cancelled_in_between(self) -> None:
        """A receiver may cancel its watch while it is called with an event."""
        world = self.world
        first, second = world.watch(EVERYTHING), world.watch(EVERYTHING)
        first.on_received = lambda: (first.watch.cancel(), second.watch.cancel())
        world.write(put(b"a", b""))
        world.write(put(b"a", b""))
        self.assertEqual((self.received(first), self.received(second)), ([(1, [b"a"])], []))

    def test_one_reader_fails(self) -> None:
        """An exception of one receiver is logged and ends its watch; the other watches continue."""
        world = self.world
        first, second = world.watch(EVERYTHING), world.watch(EVERYTHING)
        first.on_received = lambda: 1 // 0
        world.write(put(b"a", b""))
        self.assertEqual(self.received(second), [(1, [b"a"])])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertIsInstance(first.error, Overflow)


class BeginningTests(WatchTestCase):
    """The first revision of a watch."""

    def test_behind_a_linearizable_read(self) -> None:
        """B54: without a revision a watch begins behind everything that was committed when it was asked for, also on a
        node that has not applied it yet."""
        world = self.world
        world.write(put(b"a", b"1"))
        world.propose(put(b"a", b"2"))
        reader = world.watch(EVERYTHING)
        self.assertIsNone(reader.begun_at)
        world.apply()
        self.assertEqual(reader.begun_at, 2)
        world.write(put(b"a", b"3"))
        self.assertEqual(self.received(reader), [(3, [b"a"])])

    def test_from_the_past(self) -> None:
        """A watch from an earlier revision receives its events and all later ones, without a gap."""
        world = self.world
        for number in range(1, 6):
            world.write(put(b"a", b"%d" % number))
        readers = [world.watch(on_key(b"a", from_revision=first)) for first in (1, 3, 5, 6)]
        self.assertEqual([reader.begun_at for reader in readers], [0, 2, 4, 5])
        world.write(put(b"a", b"6"))
        for first, reader in zip((1, 3, 5, 6), readers, strict=True):
            self.assertEqual([revision for revision, _ in self.received(reader)], [*range(first, 7)])

    def test_from_the_future(self) -> None:
        """B58: a watch from a future revision receives no earlier event, and no event twice."""
        world = self.world
        world.write(put(b"a", b""))
        reader = world.watch(on_key(b"a", from_revision=4))
        self.assertEqual(reader.begun_at, 3)
        world.write(put(b"a", b""), put(b"a", b""))
        self.assertEqual(self.received(reader), [])
        reader.watch.ask_progress()
        self.assertEqual(reader.up_to, 3)
        world.write(put(b"a", b""), put(b"a", b""))
        self.assertEqual([revision for revision, _ in self.received(reader)], [4, 5])

    def test_future_in_the_middle_of_an_entry(self) -> None:
        """The first revision may come together with older and newer ones."""
        world = self.world
        reader = world.watch(on_key(b"a", from_revision=3))
        world.write(*[put(b"a", b"")] * 5)
        self.assertEqual([revision for revision, _ in self.received(reader)], [3, 4, 5])

    def test_many_from_the_future_that_were_given_up(self) -> None:
        """Those that were given up before their revision came are not kept until then."""
        world = self.world
        stays = world.watch(on_key(b"a", from_revision=2))
        for number in range(1000):
            world.watch(on_key(b"a", from_revision=10**9 + number)).watch.cancel()
        self.assertLess(len(world.watches._ahead), 200)
        self.assertLess(len(world.watches._timers._due), 200)
        world.write(put(b"a", b""), put(b"a", b""))
        self.assertEqual(self.received(stays), [(2, [b"a"])])

    def test_resumed_on_a_node_that_is_behind(self) -> None:
        """B54: a node that lags behind the previous node waits, and sends no event twice."""
        world = self.world
        world.write(put(b"a", b"1"))
        world.propose(put(b"a", b"2"))
        world.propose(put(b"a", b"3"))
        reader = world.watch(on_key(b"a", from_revision=3, resumes=True))
        world.apply(1)
        self.assertEqual(self.received(reader), [])
        world.apply()
        self.assertEqual(reader.begun_at, 2)
        self.assertEqual(self.received(reader), [(3, [b"a"])])

    def test_resumed_in_another_history(self) -> None:
        """B61: a client that resumes after a revision that does not exist gets an error instead of waiting."""
        self.world.write(put(b"a", b""))
        reader = self.world.watch(on_key(b"a", from_revision=7, resumes=True))
        error = reader.error
        self.assertIsInstance(error, FutureRevision)
        self.assertEqual(getattr(error, "revision", None), 1)

    def test_compacted(self) -> None:
        """A watch from a compacted revision gets an error; one from the compact revision receives all events."""
        world = self.world
        world.write(*[put(b"a", b"")] * 5, compact(4))
        for first in (1, 3):
            reader = world.watch(on_key(b"a", from_revision=first))
            self.assertEqual(getattr(reader.error, "compact_revision", None), 4)
            self.assertIsNone(reader.begun_at)
        reader = world.watch(on_key(b"a", from_revision=4))
        self.assertEqual([revision for revision, _ in self.received(reader)], [4, 5])

    def test_delete_at_the_compact_revision(self) -> None:
        """B57: a delete at the compact revision is sent."""
        world = self.world
        world.write(put(b"a", b"1"), delete(b"a"), compact(2))
        reader = world.watch(on_key(b"a", from_revision=2))
        self.world.run_due_calls()
        ((_, (change,)),) = reader.received
        self.assertEqual((change.record, change.previous), (None, (b"1", 1, 1, 1, 0)))

    def test_nobody_leads(self) -> None:
        """A watch that cannot begin, because the linearizable read fails, gets the error of the read."""
        world = self.world
        world.propose(put(b"a", b""))
        reader = world.watch(EVERYTHING)
        ((_, done),) = world.barriers
        done(NoLeader())
        self.assertIsInstance(reader.error, NoLeader)
        self.assertEqual(len(world.watches), 0)
        world.barriers = []

    def test_given_up_before_it_began(self) -> None:
        """A watch that is given up while it waits for its read never begins."""
        world = self.world
        world.propose(put(b"a", b""))
        reader = world.watch(EVERYTHING)
        reader.watch.cancel()
        world.apply()
        self.assertIsNone(reader.begun_at)

    def test_begins_once(self) -> None:
        """To begin a watch twice is a mistake."""
        reader = self.world.watch(EVERYTHING)
        self.assertRaises(ValueError, reader.watch.begin)


class SlowReaderTests(WatchTestCase):
    """Receivers with full buffers."""

    def test_goes_on_where_it_was(self) -> None:
        """A receiver that is full gets no events, and later the missed ones from the history."""
        world = self.world
        reader = world.watch(EVERYTHING, room=2)
        for _ in range(5):
            world.write(put(b"a", b""))
        self.assertEqual(len(self.received(reader)), 2)
        reader.give_room(1)
        self.assertEqual(len(self.received(reader)), 3)
        world.write(put(b"a", b""))
        reader.give_room()
        self.assertEqual([revision for revision, _ in self.received(reader)], [1, 2, 3, 4, 5, 6])

    def test_cut_off(self) -> None:
        """A receiver that is full for too long is disconnected, with the last revision that it received."""
        world = self.world
        reader = world.watch(EVERYTHING, room=1)
        world.write(put(b"a", b""))
        world.write(put(b"a", b""))
        world.run_due_calls()
        world.clock.pump([1.0] * 29)
        self.assertIsNone(reader.error)
        world.clock.pump([1.0] * 2)
        self.assertEqual(getattr(reader.error, "revision", None), 1)
        self.assertEqual((world.watches.overflowed, len(world.watches)), (1, 0))

    def test_reader_that_keeps_reading(self) -> None:
        """A receiver that makes progress is not cut off, however slow it is."""
        world = self.world
        reader = world.watch(EVERYTHING, room=1)
        for _ in range(10):
            world.write(put(b"a", b""), put(b"a", b""))
            world.run_due_calls()
            world.clock.pump([1.0] * 25)
            reader.give_room(1)
        self.assertIsNone(reader.error)

    def test_compacted_meanwhile(self) -> None:
        """If events are compacted before a slow reader gets them, its watch ends with an error."""
        world = self.world
        reader = world.watch(EVERYTHING, room=1)
        world.write(*[put(b"a", b"")] * 5)
        world.run_due_calls()
        world.write(compact(3))
        reader.give_room()
        self.assertEqual(len(self.received(reader)), 1)
        self.assertEqual(getattr(reader.error, "compact_revision", None), 3)
        self.assertEqual(world.watches.compacted_watches, 1)

    def test_compacted_up_to_its_cursor(self) -> None:
        """A compaction that stops right before what comes next costs a slow reader nothing."""
        world = self.world
        reader = world.watch(EVERYTHING, room=1)
        world.write(*[put(b"a", b"")] * 5)
        world.run_due_calls()
        world.write(compact(2))
        reader.give_room()
        self.assertEqual(len(self.received(reader)), 5)

    def test_compacted_in_the_entry_of_the_change(self) -> None:
        """Events that were written and compacted in one entry end the watch with an error."""
        world = self.world
        reader = world.watch(EVERYTHING)
        world.write(put(b"a", b""), put(b"a", b""), compact(2))
        self.received(reader)
        self.assertEqual(getattr(reader.error, "compact_revision", None), 2)

    def test_slow_ones_hold_nobody_up(self) -> None:
        """A slow reader, or a watch that reads old events, does not delay other watches."""
        world = self.world
        self.patch(watch_hub, "NEAR_REVISIONS", 10)
        world.write(*[put(b"a", b"")] * 2000)
        slow = world.watch(EVERYTHING, room=0)
        late = world.watch(on_key(b"a", from_revision=1))
        quick = world.watch(EVERYTHING)
        slow.room = 1
        world.turn()
        world.write(put(b"b", b""))
        world.turn()
        self.assertEqual(quick.keys(), [(2001, [b"b"])])
        self.assertLess(len(late.received), 2000)
        self.received(late)


class LargeRevisionTests(WatchTestCase):
    """Revisions with more changes than are sent in one turn."""

    def setUp(self) -> None:
        super().setUp()
        for module, name, value in (
            (event_delivery, "SLICE_CHANGES", 10),
            (event_delivery, "SLICE_MATCHES", 25),
            (event_delivery, "TURN_CALLS", 2),
            (event_delivery, "TURN_CALLS", 2),
            (watch_hub, "MANY_CHANGES", 10),
        ):
            self.patch(module, name, value)
        self.world.write(*(put(b"k%02d" % number, b"") for number in range(35)), put(b"z", b""))

    def test_told_in_parts(self) -> None:
        """B60: the end of a range comes in parts, one after the other, of which only the last one is called whole."""
        reader, one = self.world.watch(EVERYTHING), self.world.watch(on_key(b"k17"))
        self.world.write(delete_range(b"", b""))
        self.world.write(put(b"a", b""))
        self.world.turn()
        self.assertIsNotNone(reader.part)
        self.assertEqual([(revision, len(keys)) for revision, keys in self.received(reader)], [(37, 36), (38, 1)])
        self.assertEqual(self.received(one), [(37, [b"k17"])])
        self.assertGreater(reader.calls, 3)

    def test_no_progress_in_between(self) -> None:
        """B60: progress that is due in the middle of a revision waits."""
        reader = self.world.watch(WatchRequest(progress_seconds=0.1, is_progress_regular=True))
        self.world.write(delete_range(b"", b""))
        self.world.turn()
        self.assertIsNotNone(reader.part)
        self.world.wait(1.0)
        self.world.turn()
        self.assertIsNotNone(reader.part)
        self.assertEqual(reader.progresses, [])
        self.assertEqual([(revision, len(keys)) for revision, keys in self.received(reader)], [(37, 36)])

    def test_slow_reader_in_the_middle(self) -> None:
        """A receiver that is full in the middle of a revision gets the rest later, and nothing twice."""
        reader = self.world.watch(EVERYTHING, room=2)
        self.world.write(delete_range(b"", b""))
        self.world.run_due_calls()
        self.assertIsNotNone(reader.part)
        self.assertEqual(reader.watch.sent_revision, 36)
        self.world.clock.pump([PROGRESS_SECONDS])
        reader.give_room()
        self.assertEqual([(revision, len(keys)) for revision, keys in self.received(reader)], [(37, 36)])

    def test_cut_off_in_the_middle(self) -> None:
        """A reader that is cut off in the middle of a revision resumes in front of it."""
        reader = self.world.watch(EVERYTHING, room=2)
        self.world.write(delete_range(b"", b""))
        self.world.run_due_calls()
        self.world.clock.pump([1.0] * 31)
        self.assertEqual(getattr(reader.error, "revision", None), 36)

    def test_compacted_in_the_middle(self) -> None:
        """A compaction ends a watch that has received only a part of a compacted revision."""
        reader = self.world.watch(EVERYTHING, room=2)
        self.world.write(delete_range(b"", b""))
        self.world.run_due_calls()
        self.world.write(put(b"a", b""), compact(38))
        reader.give_room()
        self.received(reader)
        self.assertIsInstance(reader.error, Compacted)
        reader.part = None

    def test_snapshot_in_the_middle(self) -> None:
        """A snapshot in the middle of a revision loses nothing of it, and doubles nothing."""
        reader = self.world.watch(EVERYTHING)
        self.world.write(delete_range(b"", b""))
        self.world.turn()
        self.assertIsNotNone(reader.part)
        self.world.install_newest()
        self.assertEqual([(revision, len(keys)) for revision, keys in self.received(reader)], [(37, 36)])


class RestoreTests(WatchTestCase):
    """States that are replaced as a whole."""

    def test_skipped_entries_are_told(self) -> None:
        """The events of entries that the node received only in a snapshot are read from its history."""
        world = self.world
        world.write(put(b"a", b"1"))
        readers = [world.watch(EVERYTHING), world.watch(on_key(b"b")), world.watch(on_key(b"a", from_revision=4))]
        slow = world.watch(EVERYTHING, room=1)
        for number in range(2, 6):
            world.propose(put(b"a", b"%d" % number))
        world.install_newest()
        self.assertEqual([revision for revision, _ in self.received(readers[0])], [2, 3, 4, 5])
        self.assertEqual(self.received(readers[1]), [])
        self.assertEqual([revision for revision, _ in self.received(readers[2])], [4, 5])
        slow.give_room()
        self.assertEqual([revision for revision, _ in self.received(slow)], [2, 3, 4, 5])
        world.write(put(b"b", b""))
        self.assertEqual(self.received(readers[1]), [(6, [b"b"])])

    def test_what_waits_is_told(self) -> None:
        """Events that were pending when a snapshot replaced the state are read from its history."""
        world = self.world
        reader = world.watch(EVERYTHING)
        world.write(put(b"a", b"1"))
        world.propose(put(b"a", b"2"))
        world.install_newest()
        self.assertEqual([revision for revision, _ in self.received(reader)], [1, 2])

    def test_compacted_in_the_snapshot(self) -> None:
        """Revisions that were compacted before the snapshot are not skipped silently."""
        world = self.world
        world.write(put(b"a", b"1"))
        reader = world.watch(on_key(b"b"))
        world.propose(put(b"b", b"1"))
        world.propose(put(b"b", b"2"))
        world.propose(compact(3))
        world.install_newest()
        self.received(reader)
        self.assertEqual(getattr(reader.error, "compact_revision", None), 3)

    def test_older_state(self) -> None:
        """After the state is rebuilt from an older snapshot, no event is sent twice."""
        world = self.world
        world.write(put(b"a", b"1"))
        older = snapshot(world.store)
        reader = world.watch(EVERYTHING)
        world.write(put(b"a", b"2"))
        world.write(put(b"a", b"3"))
        world.turn()
        world.install(older)
        world.run_due_calls()
        late = world.watch(on_key(b"a", from_revision=2))
        world.apply()
        world.write(put(b"a", b"4"))
        self.assertEqual([revision for revision, _ in self.received(reader)], [2, 3, 4])
        self.assertEqual([revision for revision, _ in self.received(late)], [2, 3, 4])


class ProgressTests(WatchTestCase):
    """Progress notifications."""

    def test_when_idle(self) -> None:
        """A watch without events gets progress notifications; one with events does not."""
        world = self.world
        reader = world.watch(on_key(b"a"))
        world.write(put(b"b", b""))
        world.clock.pump([1.0] * 10)
        self.assertEqual(reader.progresses, [1])
        world.clock.pump([1.0] * 5)
        world.write(put(b"a", b""))
        world.run_due_calls()
        world.clock.pump([1.0] * 9)
        self.assertEqual(reader.progresses, [1])
        world.clock.pump([1.0] * 2)
        self.assertEqual(reader.progresses, [1, 2])

    def test_regularly(self) -> None:
        """A watch with regular progress notifications gets them also between events."""
        world = self.world
        reader = world.watch(on_key(b"a", progress_seconds=0.5, is_progress_regular=True))
        for _ in range(8):
            world.write(put(b"a", b""))
            world.run_due_calls()
            world.clock.advance(0.25)
        self.assertEqual(reader.progresses, [2, 4, 6, 8])

    def test_without_a_leader(self) -> None:
        """A node without a leader may be cut off, and is silent to watches that ask for regular progress."""
        world = self.world
        readers = [
            world.watch(on_key(b"a", progress_seconds=3.0, is_progress_regular=is_regular))
            for is_regular in (True, False)
        ]
        world.has_leader = False
        world.clock.pump([0.5] * 20)
        self.assertEqual([reader.progresses for reader in readers], [[], [0, 0, 0]])
        world.has_leader = True
        world.clock.pump([0.5] * 2)
        self.assertEqual(readers[0].progresses, [0])

    def test_never_ahead_of_events(self) -> None:
        """B53: a progress notification never names a revision whose events have not been sent."""
        world = self.world
        self.patch(event_delivery, "SLICE_CHANGES", 10)
        world.write(*[put(b"a", b"")] * 100)
        reader = world.watch(on_key(b"a", from_revision=1, progress_seconds=0.1, is_progress_regular=True), room=5)
        for _ in range(20):
            world.turn()
            world.clock.advance(0.1)
            reader.give_room(3)
        reader.give_room()
        self.received(reader)
        reader.watch.ask_progress()
        self.assertEqual(reader.up_to, 100)

    def test_not_ahead_of_what_waits_for_the_next_turn(self) -> None:
        """B53: progress that is due between an apply and its events is that of the events before."""
        world = self.world
        world.write(put(b"b", b""))
        reader = world.watch(on_key(b"a"))
        world.wait(PROGRESS_SECONDS + 1)
        world.write(put(b"a", b""))
        self.assertEqual(reader.watch.sent_revision, 1)
        world.turn()
        self.assertEqual(reader.progresses, [1])
        self.assertEqual(self.received(reader), [(2, [b"a"])])
        self.assertEqual(reader.watch.sent_revision, 2)

    def test_not_ahead_of_what_was_found(self) -> None:
        """B53: of two that catch up together the one that has not had its turn has come no further than before."""
        world = self.world
        self.patch(event_delivery, "TURN_CALLS", 1)
        world.write(*[put(b"a", b"")] * 5)
        first, second = (world.watch(on_key(b"a", from_revision=2)) for _ in range(2))
        world.turn()
        self.assertEqual((first.watch.sent_revision, second.watch.sent_revision), (5, 1))
        self.assertEqual((len(self.received(second)), second.watch.sent_revision), (4, 5))

    def test_on_request(self) -> None:
        """A requested progress notification is sent as soon as all events have been sent, and not before."""
        world = self.world
        world.write(*[put(b"a", b"")] * 5)
        reader = world.watch(on_key(b"a", from_revision=2))
        reader.watch.ask_progress()
        self.assertEqual(reader.progresses, [])
        self.received(reader)
        self.assertEqual((len(reader.received), reader.progresses), (4, [5]))
        reader.watch.ask_progress()
        self.assertEqual(reader.progresses, [5, 5])

    def test_reader_gives_up_at_progress(self) -> None:
        """A receiver may cancel its watch while it is called with a progress notification."""
        world = self.world
        reader = world.watch(on_key(b"a"))
        self.patch(reader, "progress", lambda revision: reader.watch.cancel())
        reader.watch.ask_progress()
        self.assertEqual(len(world.watches), 0)

    def test_many_at_once(self) -> None:
        """A thousand watches that are due at the same time are looked at in several turns."""
        world = self.world
        readers = [world.watch(on_key(b"a")) for _ in range(1000)]
        world.wait(PROGRESS_SECONDS)
        world.turn()
        self.assertTrue(0 < sum(len(reader.progresses) for reader in readers) < 1000)
        world.run_due_calls()
        self.assertEqual({len(reader.progresses) for reader in readers}, {1})


class BoundTests(WatchTestCase):
    """How many there may be, and when none."""

    limits: ClassVar[dict[str, Any]] = {"max_watchers": 2}

    def test_too_many(self) -> None:
        """A watch that is one too many is refused by name of the setting; when one goes, another may come."""
        first, _ = self.world.watch(EVERYTHING), self.world.watch(EVERYTHING)
        third = self.world.watch(EVERYTHING)
        self.assertIsInstance(third.error, Overloaded)
        self.assertIn("limits.maxWatchers", str(third.error))
        first.watch.cancel()
        self.assertIsNone(self.world.watch(EVERYTHING).error)

    def test_own_connections(self) -> None:
        """Watches that share connections count only towards the limit for all."""
        world, shared = World(max_watchers=4, max_http_watchers=1), on_key(b"k", shares_connection=True)
        readers = [world.watch(each) for each in (shared, EVERYTHING, EVERYTHING, shared, shared, shared)]
        self.assertEqual([number for number, each in enumerate(readers) if each.error], [2, 5])
        self.assertIn("limits.maxHTTPWatchers", str(readers[2].error))
        readers[1].watch.cancel()
        self.assertIsNone(world.watch(EVERYTHING).error)

    def test_defaults(self) -> None:
        """Without a setting, most watches need gRPC; any value of ``limits.maxWatchers`` applies to all kinds."""
        self.assertEqual((Limits().max_watchers, Limits().http_watchers), (100_000, 10_000))
        for count in (0, 10_000, 50_000, 100_000):
            limits = parse_config(f"raft: {{nodeID: n, dataDir: d}}\nlimits.maxWatchers: {count}", "file").limits
            self.assertEqual((limits.max_watchers, limits.http_watchers), (count, count))

    def test_bystanders(self) -> None:
        """A large revision sends only its own watches to the history, and the others get the rest of its entry."""
        for count in (3, 300, 1500):
            world = World()
            world.write(*[put(b"m/%03d" % number, b"") for number in range(300)])
            for request in (on_key(b"m/000"), on_key(b"m/299"), EVERYTHING, WatchRequest(start=b"b", end=b"m/001")):
                world.watch(request)
            others = [world.watch(on_key(b"%b%d" % (b"az"[n % 2 :], n))) for n in range(count)]
            world.write(put(b"m/000", b""), delete_range(b"m/", b"m0"), put(b"z1", b""), put(b"m/299", b""))
            self.assertEqual({each.watch.state for each in others}, {State.SYNCED})
            world.run_due_calls()
            self.assertEqual([len(each.received) for each in world.readers[:7]], [2, 2, 4, 2, 0, 1, 0])

    def test_refused(self) -> None:
        """A node that may not send events refuses new watches with the reason."""
        refusal = self.world.refusal = NoLeader()
        self.assertIs(self.world.watch(EVERYTHING).error, refusal)
        self.assertEqual(len(self.world.watches), 0)

    def test_stopping(self) -> None:
        """A node that stops ends all its watches, wherever they stand, and takes no others."""
        world = self.world
        world.write(put(b"a", b""), put(b"a", b""))
        late, ahead = world.watch(on_key(b"a", from_revision=1)), world.watch(on_key(b"a", from_revision=9))
        world.watches.refuse()
        self.assertEqual([type(reader.error) for reader in (late, ahead)], [ShuttingDown] * 2)
        self.assertEqual((late.received, world.clock.getDelayedCalls()), ([], []))
        self.assertIsInstance(world.watch(EVERYTHING).error, ShuttingDown)

    def test_interrupted(self) -> None:
        """If the state is found to be wrong, all watches end; new ones can begin later."""
        world = self.world
        reader = world.watch(EVERYTHING, room=1)
        world.write(put(b"a", b""), put(b"a", b""))
        world.run_due_calls()

        class Wrong(RaftKVError):
            pass

        world.watches.interrupt(Wrong)
        self.assertIsInstance(reader.error, Wrong)
        self.assertIsNone(world.watch(EVERYTHING).error)


class NamespaceTests(WatchTestCase):
    """``blue`` has events for 50 turns, and the watches of ``green`` do not wait for them."""

    BLUE, GREEN = Namespace("blue", 1).prefix, Namespace("green", 2).prefix

    def setUp(self) -> None:
        super().setUp()
        self.patch(event_delivery, "TURN_CALLS", 2)
        self.patch(event_delivery, "_NAMESPACE_WORK", 500)
        self.world.write(*[put(self.GREEN + b"k%d" % number, b"") for number in range(watch_hub.MANY_CHANGES)])
        self.before = self.world.write(*[put(self.BLUE + b"%d" % number, b"") for number in range(500)])
        self.noisy = [self.world.watch(on_prefix(self.BLUE)) for _ in range(50)]

    def flood(self) -> None:
        self.world.write(delete_range(self.BLUE, self.BLUE + b"\xff"))
        self.world.turn()

    def assert_soon(self, reader: Any, count: int = 1) -> None:
        for _ in range(10):
            self.world.turn()
        self.assertEqual([len(changes) for _, changes in reader.received], [count])
        self.assertFalse(any(each.received for each in self.noisy))
        self.assertEqual({len(self.received(each)) for each in self.noisy}, {1})

    def test_resumed(self) -> None:
        """A watch that resumes before the other's revision gets its event."""
        self.flood()
        self.world.write(put(self.GREEN + b"a", b""))
        self.assert_soon(self.world.watch(on_key(self.GREEN + b"a", from_revision=self.before)))

    def test_new(self) -> None:
        """So does a new watch."""
        self.flood()
        reader = self.world.watch(on_key(self.GREEN + b"a"))
        self.world.write(put(self.GREEN + b"a", b""))
        self.assert_soon(reader)

    def test_large_revision(self) -> None:
        """So does a watch that reads a large revision from the history."""
        reader = self.world.watch(on_prefix(self.GREEN))
        self.flood()
        self.world.write(delete_range(self.GREEN, self.GREEN + b"\xff"))
        self.assert_soon(reader, watch_hub.MANY_CHANGES)

    def test_many_namespaces(self) -> None:
        """Only a few namespaces hold events that some of their watches have yet to get."""
        prefixes = [Namespace(f"n{number}", number).prefix for number in range(3, 60)]
        for prefix in prefixes:
            first = self.world.write(put(prefix + b"k", bytes(70_000)))
            for _ in range(3):
                self.world.watch(on_prefix(prefix, from_revision=first))
        readers, most = self.world.readers[len(self.noisy) :], 0
        for _ in range(4 * len(prefixes)):
            self.world.turn()
            served = Counter(each.request.start for each in readers if each.received)
            most = max(most, sum(count < 3 for count in served.values()))
        self.assertEqual(served, dict.fromkeys(prefixes, 3))
        self.assertIn(most, range(2, 20))

    def test_foreign_revisions(self) -> None:
        """A pass spends few lines on each revision of another namespace."""
        reader = self.world.watch(on_key(self.GREEN + b"k0", from_revision=1))
        self.assertLess(executed_lines(self.world.run_due_calls), 10 * self.before)
        self.assertEqual(reader.keys(), [(1, [self.GREEN + b"k0"])])
