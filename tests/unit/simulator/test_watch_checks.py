"""What the checks of watches count as a violation."""

from collections.abc import Callable
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import Compacted, FutureRevision, Overflow
from raftkv.interfaces.watches import WatchRequest
from raftkv.kvstore.commands import compact, delete, pack_batch, put, transaction
from raftkv.kvstore.read_results import Change
from raftkv.raft.messages import Entry, EntryKind
from tests.simulator.checkers import Violation
from tests.simulator.watch_checks import WatchHistory, WatchTranscript


class WatchTranscriptTests(SynchronousTestCase):
    """Revisions 1 to 6: a, b, a and b together, a deleted, c, a."""

    def setUp(self) -> None:
        self.truth = WatchHistory()
        for commands in (
            [put(b"a", b"1")],
            [put(b"b", b"2")],
            [transaction([], [put(b"a", b"3"), put(b"b", b"3")], [])],
            [delete(b"a"), put(b"c", b"5")],
            [put(b"a", b"6"), compact(3)],
        ):
            self.apply(*commands)
        self.transcript = WatchTranscript("w", WatchRequest(start=b"a", end=b"c"), self.truth)

    def apply(self, *commands: Any) -> None:
        index = self.truth._store.applied_index + 1
        self.truth.applied(Entry(index=index, term=1, kind=EntryKind.COMMANDS, payload=pack_batch(0, 0, commands)))

    def changes(self, revision: int) -> list[tuple[int, Change]]:
        found = self.truth.matching(self.transcript._request, revision - 1, revision)
        return [(number, change) for number, changes in found for change in changes]

    def violates(self, rule: str, call: Callable[[], object]) -> None:
        violation = self.assertRaises(Violation, call)
        self.assertIn(rule, str(violation))

    def begin(self, first: int = 1) -> None:
        self.transcript.stream_over()
        self.transcript.asked_from(first)
        self.assertEqual(self.transcript.begun(first - 1), first - 1)

    def hear(self, *revisions: int) -> None:
        for revision in revisions:
            self.assertEqual(self.transcript.changed(self.changes(revision), is_whole=True), revision)

    def test_compacted_in_one_entry(self) -> None:
        """Revisions that are written and compacted by one entry belong to the correct history."""
        self.apply(put(b"a", b"7"), put(b"b", b"8"), compact(8), put(b"a", b"9"))
        self.assertEqual((self.truth.revision, self.truth.compact_revision), (9, 8))
        self.begin(7)
        self.hear(7, 8, 9)

    def test_all_is_well(self) -> None:
        """Correct messages pass: several streams, revisions in parts, and progress."""
        self.begin()
        self.hear(1, 2, 3, 4)
        self.transcript.stream_over()
        self.transcript.begun(4)
        self.transcript.progress(5)
        self.hear(6)
        self.transcript.progress(6)
        self.begin(3)
        both = self.changes(3)
        self.assertIsNone(self.transcript.changed(both[:1], is_whole=False))
        self.transcript.stream_over()
        self.transcript.begun(2)
        self.assertIsNone(self.transcript.changed(both[:1], is_whole=False))
        self.assertEqual(self.transcript.changed(both[1:], is_whole=True), 3)

    def test_ordered_and_unique(self) -> None:
        """A repeated or older revision is detected."""
        self.begin()
        self.hear(1, 2)
        for revision in (1, 2):
            self.violates("watch unique", lambda revision=revision: self.hear(revision))

    def test_reliable(self) -> None:
        """A missing revision is detected, and one that does not exist, or has a wrong value or previous value."""
        self.begin()
        self.hear(1)
        self.violates("watch reliable", lambda: self.hear(3))
        ((_, change),) = self.changes(2)
        for wrong in (
            change._replace(key=b"bb"),
            change._replace(record=None),
            change._replace(record=(b"x", 2, 2, 1, 0)),
            change._replace(previous=(b"x", 1, 1, 1, 0)),
        ):
            self.setUp()
            self.begin(2)
            call = lambda wrong=wrong: self.transcript.changed([(2, wrong)], is_whole=True)  # noqa: E731
            self.violates("watch reliable", call)

    def test_atomic(self) -> None:
        """A revision is detected that is incomplete, mixed with another one, or interrupted by progress."""
        self.begin(3)
        both = self.changes(3)
        self.violates("watch reliable", lambda: self.transcript.changed(both[:1], is_whole=True))
        self.setUp()
        self.begin(3)
        self.violates("watch atomic", lambda: self.transcript.changed([*both, *self.changes(4)], is_whole=True))
        self.transcript.changed(both[:1], is_whole=False)
        self.violates("watch atomic", lambda: self.hear(4))
        self.violates("watch atomic", lambda: self.transcript.progress(3))

    def test_resumable(self) -> None:
        """A stream that does not resume after the last id is detected."""
        self.begin()
        self.hear(1, 2)
        for revision in (1, 3):
            self.transcript.stream_over()
            self.violates("watch resumed", lambda revision=revision: self.transcript.begun(revision))
        self.violates("watch resumed", lambda: self.transcript.ended(FutureRevision(1)))

    def test_bookmarkable(self) -> None:
        """Progress before the events, or at an older revision, is detected."""
        self.begin()
        self.hear(1, 2)
        self.violates("watch bookmark", lambda: self.transcript.progress(3))
        self.violates("watch order", lambda: self.transcript.progress(1))

    def test_beginning(self) -> None:
        """A watch must not begin before data that was already known, after the latest revision, or at another revision
        than requested."""
        self.transcript.asked_now(at_least=4)
        self.violates("stale watch", lambda: self.transcript.begun(3))
        self.transcript.stream_over()
        self.violates("stale watch", lambda: self.transcript.begun(7))
        self.transcript.stream_over()
        self.assertEqual(self.transcript.begun(5), 5)
        self.violates("watch order", lambda: self.transcript.begun(5))
        self.setUp()
        self.transcript.asked_from(4)
        self.violates("watch begun", lambda: self.transcript.begun(4))
        self.transcript.stream_over()
        self.violates("watch order", lambda: self.hear(4))

    def test_ends(self) -> None:
        """A stream must not end without a reason, or report more events than it has sent."""
        self.begin()
        self.transcript.ended(Compacted(3))
        self.violates("watch compacted", lambda: self.transcript.ended(Compacted(4)))
        self.hear(1, 2)
        self.violates("watch compacted", lambda: self.transcript.ended(Compacted(3)))
        self.transcript.ended(Overflow(2))
        self.violates("watch overflow", lambda: self.transcript.ended(Overflow(3)))

    def test_truth_has_no_gap(self) -> None:
        """A missing entry is detected."""
        entry = Entry(index=99, term=1, kind=EntryKind.COMMANDS, payload=b"")
        self.assertRaises(ValueError, self.truth.applied, entry)
