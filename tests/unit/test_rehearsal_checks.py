"""The parts of the rehearsal that decide what is a fault."""

from itertools import islice
from types import SimpleNamespace

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.tools.rehearsal.cluster_setup import Setup
from tests.tools.rehearsal.journal import Journal, verdict
from tests.tools.rehearsal.ledger import Batch, Ledger, Stored
from tests.tools.rehearsal.lost_majority import STEPS, guide
from tests.tools.rehearsal.machine import Scheduled, Stalls
from tests.tools.rehearsal.one_seed import drawn_actions, first_actions
from tests.tools.rehearsal.scenario import ACTIONS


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
    """Faults, and runs that the machine has spoiled."""

    def journal(self, *, pause: float = 0, stalled: float = 0) -> Journal:
        journal = Journal(1, SimpleNamespace(longest_pause=lambda moment: pause, since=lambda moment: stalled))
        journal.say = lambda text: None
        return journal

    def test_late(self) -> None:
        """Being late is a fault, or inconclusive if one pause took half of the time. Short waits do not add up."""
        for pause, expected in ((4.9, "failed"), (5.0, "inconclusive")):
            journal = self.journal(pause=pause, stalled=10)
            journal.late("late", "no response", 10)
            self.assertEqual(verdict(journal.faults, journal.doubts), expected)

    def test_overloaded(self) -> None:
        """A run that mostly waited for a processor does not pass."""
        for stalled, expected in ((0, "passed"), (1e9, "inconclusive")):
            journal = self.journal(stalled=stalled)
            journal.conclude()
            self.assertEqual(verdict(journal.faults, journal.doubts), expected)

    def test_longest_pause(self) -> None:
        """A process is paused while it wants a processor and gets none, not while it is slow or sleeps."""
        for share, is_runnable, expected in ((0.1, True, 0), (0, False, 0), (0, True, 4)):
            clock, processes = Clock(), {}
            stalls = Stalls(clock.seconds, lambda pids, processes=processes: dict(processes))
            for _ in range(20):
                clock.advance(0.5)
                processes[1] = Scheduled(share * clock.seconds(), (1 - share) * clock.seconds(), is_runnable)
                stalls.sample()
            self.assertEqual(stalls.longest_pause(6), expected)


class GuideTests(SynchronousTestCase):
    """The manual's steps for a lost majority."""

    def test_same_steps(self) -> None:
        """The rehearsal takes all steps, in their order."""
        for taken, written in zip(STEPS, guide(), strict=True):
            self.assertIn(taken, written)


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
