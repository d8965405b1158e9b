"""Work shared out over the turns of the reactor."""

from collections.abc import Callable

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.access.reads.turn_budget import TURN_SECONDS, TurnBudget


class TurnsTests(SynchronousTestCase):
    """Steps that take their time."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.turns = TurnBudget(self.clock)
        self.done: list[str] = []

    def step(self, name: str, seconds: float = 0.0) -> Callable[[], None]:
        """Return a piece of work that takes so long."""

        def work() -> None:
            self.done.append(name)
            self.clock.rightNow += seconds

        return work

    def next_turn(self) -> list[str]:
        """Let the reactor have one turn; return what was done in it."""
        before = len(self.done)
        calls = self.clock.getDelayedCalls()
        self.assertLessEqual(len(calls), 1)
        for call in calls:
            work = call.func
            call.cancel()
            work()
        return self.done[before:]

    def test_at_once(self) -> None:
        """Short work is done at once, and leaves no timer."""
        for name in "abc":
            self.turns.soon(self.step(name))
        self.assertEqual((self.done, self.clock.getDelayedCalls()), (["a", "b", "c"], []))

    def test_room_of_a_turn(self) -> None:
        """Once a turn is full the rest waits for the next ones, in order, as much as fits into each."""
        for name in "abcdef":
            self.turns.soon(self.step(name, 0.6 * TURN_SECONDS))
        self.assertEqual(self.done, ["a", "b"])
        self.assertEqual([self.next_turn() for _ in range(4)], [["c", "d"], ["e", "f"], [], []])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_who_comes_later_waits_too(self) -> None:
        """New steps run after those that are already waiting."""
        self.turns.soon(self.step("long", 10 * TURN_SECONDS))
        self.turns.soon(self.step("waits"))
        self.turns.soon(self.step("too"))
        self.assertEqual(self.done, ["long"])
        self.assertEqual(self.next_turn(), ["waits", "too"])

    def test_later(self) -> None:
        """Postponed work is never done at once, and work that it adds waits for another turn."""
        self.turns.later(lambda: self.turns.later(self.step("second")))
        self.turns.later(self.step("first"))
        self.assertEqual(self.done, [])
        self.assertEqual([self.next_turn(), self.next_turn()], [["first"], ["second"]])

    def test_work_that_fails(self) -> None:
        """An exception of a step reaches the caller of the turn; the other steps still run."""

        def broken() -> None:
            raise KeyError("x")

        self.turns.later(broken)
        self.turns.later(self.step("next"))
        self.assertRaises(KeyError, self.next_turn)
        self.assertEqual(self.next_turn(), ["next"])
        self.assertRaises(KeyError, self.turns.soon, broken)
