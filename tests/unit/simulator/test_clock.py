"""Virtual time, and the clocks of processes, which can drift, pause and end."""

from twisted.internet.error import AlreadyCalled, AlreadyCancelled
from twisted.internet.task import LoopingCall
from twisted.trial.unittest import SynchronousTestCase

from raftkv.testing.clock import NodeClock, VirtualClock


class VirtualClockTests(SynchronousTestCase):
    """The clock of the simulation."""

    def setUp(self) -> None:
        self.clock = VirtualClock()
        self.happened: list[object] = []

    def test_order(self) -> None:
        """Calls run in order of time, and in order of creation if the times are equal."""
        self.clock.callLater(2, self.happened.append, "c")
        self.clock.callLater(1, self.happened.append, "a")
        self.clock.callLater(1, self.happened.append, "b")
        self.clock.advance(3)
        self.assertEqual(["a", "b", "c"], self.happened)
        self.assertEqual(3, self.clock.seconds())

    def test_not_yet_due(self) -> None:
        """A call that is not due waits, and is one of the delayed calls."""
        call = self.clock.callLater(2, self.happened.append, "a")
        self.clock.advance(1)
        self.assertEqual([], self.happened)
        self.assertEqual([call], self.clock.getDelayedCalls())
        self.assertEqual(2, call.getTime())

    def test_cancelled(self) -> None:
        """A cancelled call never runs and cannot be cancelled again."""
        call = self.clock.callLater(1, self.happened.append, "a")
        call.cancel()
        self.clock.advance(2)
        self.assertEqual([], self.happened)
        self.assertRaises(AlreadyCancelled, call.cancel)

    def test_moved(self) -> None:
        """A call can be moved to a later or an earlier time, and runs once."""
        put_off = self.clock.callLater(1, self.happened.append, "put off")
        drawn_forward = self.clock.callLater(9, self.happened.append, "drawn forward")
        put_off.delay(1)
        drawn_forward.reset(1)
        self.clock.advance(10)
        self.assertEqual(["drawn forward", "put off"], self.happened)
        self.assertRaises(AlreadyCalled, put_off.cancel)

    def test_looping_call(self) -> None:
        """A LoopingCall works with it."""
        loop = LoopingCall(lambda: self.happened.append(self.clock.seconds()))
        loop.clock = self.clock
        loop.start(1, now=False)
        self.clock.advance(3)
        loop.stop()
        self.clock.advance(3)
        self.assertEqual([1, 2, 3], self.happened)

    def test_run_while(self) -> None:
        """It runs until a condition is false, or up to the limit."""
        self.clock.callLater(1, self.happened.append, "a")
        self.assertTrue(self.clock.run_while(lambda: not self.happened, limit_seconds=5))
        self.assertEqual(1, self.clock.seconds())
        self.assertFalse(self.clock.run_while(lambda: True, limit_seconds=5))
        self.assertEqual(6, self.clock.seconds())

    def test_after_event(self) -> None:
        """A function can be called after each event of a process."""
        owners: list[object] = []
        self.clock.after_event = owners.append
        node = NodeClock(self.clock, name="a")
        self.clock.callLater(1, self.happened.append, "a")
        node.callLater(2, self.happened.append, "b")
        self.clock.advance(3)
        self.assertEqual([node], owners)

    def test_error_ends_the_run(self) -> None:
        """An error in a call ends the run."""
        self.clock.callLater(1, {}.__getitem__, "missing")
        self.assertRaises(KeyError, self.clock.advance, 2)


class NodeClockTests(SynchronousTestCase):
    """The clock of one process."""

    def setUp(self) -> None:
        self.world = VirtualClock()
        self.happened: list[object] = []

    def test_drift(self) -> None:
        """A fast clock runs its calls early, and shows its own time."""
        fast = NodeClock(self.world, name="a", rate=2.0)
        happened: list[float] = []
        call = fast.callLater(2, lambda: happened.append(fast.seconds()))
        self.assertAlmostEqual(2, call.getTime())
        self.world.advance(1.001)
        self.assertAlmostEqual(2, happened[0])

    def test_looping_call(self) -> None:
        """A LoopingCall runs once per interval, whenever it was started: nodes count time in such ticks."""
        for number in range(50):
            self.world.advance(0.0137)
            ticks: list[float] = []
            loop = LoopingCall(lambda ticks=ticks: ticks.append(1))
            loop.clock = NodeClock(self.world, name="a", rate=1.0 + number / 1000)
            loop.start(0.1, now=False)
            self.world.advance(1.05 / loop.clock.rate)
            loop.stop()
            self.assertEqual(len(ticks), 10)

    def test_pause(self) -> None:
        """While a process is paused nothing runs in it; afterwards its calls run in order."""
        node = NodeClock(self.world, name="a")
        node.callLater(1, self.happened.append, "a")
        node.callLater(2, self.happened.append, "b")
        node.pause()
        self.world.advance(3)
        self.assertEqual([], self.happened)
        node.resume()
        self.world.advance(0)
        self.assertEqual(["a", "b"], self.happened)

    def test_death(self) -> None:
        """Nothing runs in a process that was killed, even if it was paused before."""
        node = NodeClock(self.world, name="a")
        node.callLater(1, self.happened.append, "a")
        node.callLater(3, self.happened.append, "b")
        node.pause()
        self.world.advance(2)
        node.die()
        node.resume()
        self.world.advance(5)
        self.assertEqual([], self.happened)
        self.assertEqual([], node.getDelayedCalls())
