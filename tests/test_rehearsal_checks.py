"""The parts of the rehearsal that decide what is a fault."""

from __future__ import annotations

from itertools import islice
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from tests.rehearsal.cluster_setup import Setup
from tests.rehearsal.journal import Journal
from tests.rehearsal.ledger import Batch, Ledger, Stored
from tests.rehearsal.one_seed import drawn_actions, first_actions
from tests.rehearsal.scenario import ACTIONS


class LedgerTests(SynchronousTestCase):
    """A key that was written at the revisions 3 and 7."""

    def setUp(self) -> None:
        self.ledger = Ledger()
        for written in (Stored("k", b"old", 3), Stored("k", b"new", 7)):
            self.ledger.sent(written.key, written.value)
            self.ledger.acknowledged(written)

    def test_lost_write(self) -> None:
        """A state must have the last write up to its revision, with the right value."""
        self.assertEqual(self.ledger.problems([], 2), [])
        self.assertEqual(self.ledger.problems([Stored("k", b"old", 3)], 6), [])
        for wrong in ([], [Stored("k", b"old", 3)], [Stored("k", b"old", 7)]):
            self.assertEqual(len(self.ledger.problems(wrong, 7)), 1)

    def test_write_without_acknowledgement(self) -> None:
        """A write without a result may be applied, but not one that was refused."""
        self.ledger.sent("k", b"next")
        self.assertIsNone(self.ledger.problem("k", Stored("k", b"next", 9), 9))
        self.ledger.refused("k", b"next")
        self.assertIn("was refused", self.ledger.problem("k", Stored("k", b"next", 9), 9))

    def test_batch(self) -> None:
        """A batch has all its keys and no others."""
        batch = Batch(prefix="b/", count=3, value_bytes=5, seed=1)
        records = [Stored(key, value, 1) for key, value in batch.items()]
        self.assertEqual(batch.problems(records), [])
        for wrong in (records[1:], [*records, Stored("b/x", b"", 1)]):
            self.assertEqual(len(batch.problems(wrong)), 1)


class JournalTests(SynchronousTestCase):
    """Faults and excuses."""

    def test_only_a_stall_excuses(self) -> None:
        """Being late is a fault, unless the machine stalled for half of the time."""
        for stalled, count in ((4.9, "FAULT: late"), (5.0, "excused by a stall: late")):
            journal = Journal(1, SimpleNamespace(since=lambda moment, stalled=stalled: stalled))
            journal.say = lambda text: None
            journal.late("late", "no response", 10)
            self.assertEqual(journal.counts, {count: 1})


class SetupTests(SynchronousTestCase):
    """What seeds draw."""

    def test_all_actions(self) -> None:
        """The seeds 1 to 10 begin with different actions, and together with all of them."""
        names = [name for seed in range(1, 11) for name in islice(drawn_actions(seed), len(first_actions(seed)))]
        self.assertEqual(sorted(names), sorted(ACTIONS))

    def test_ten_seeds(self) -> None:
        """Any ten consecutive seeds have clusters with and without each feature."""
        for first in range(20):
            drawn = {item for seed in range(first, first + 10) for item in Setup.draw(seed).features().items()}
            self.assertEqual(len(drawn), 2 * len(Setup.draw(0).features()))
