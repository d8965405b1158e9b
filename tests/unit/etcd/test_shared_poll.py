"""The timer that calls share while they wait for a condition."""

from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.etcd.shared_poll import SharedPoll
from raftkv.transport import scheduler
from tests.unit.transport.wires import NodeClock


class SharedPollTests(SynchronousTestCase):
    def setUp(self):
        self.clock, self.holds, self.called = NodeClock(), True, []
        self.poll = SharedPoll(self.clock, 1, lambda: self.holds)

    def add(self, name):
        self.poll.add(callback := partial(self.called.append, name))
        return callback

    def after(self, seconds):
        """Return the callbacks so far, and the number of timers."""
        self.clock.advance(seconds)
        return "".join(self.called), len(self.clock.getDelayedCalls())

    def test_one_timer(self):
        """A later callback shares the timer. Each is called once, and the next one starts a new timer."""
        self.add("a")
        self.after(0.5)
        self.add("b")
        self.assertEqual([self.after(0.25), self.after(0.25)], [("", 1), ("ab", 0)])
        self.add("c")
        self.assertEqual(self.after(1), ("abc", 0))

    def test_condition(self):
        """The check is repeated at the interval until the condition holds."""
        self.holds = False
        self.add("a")
        self.assertEqual(self.after(1), ("", 1))
        self.holds = True
        self.assertEqual([self.after(0.5), self.after(0.5)], [("", 1), ("a", 0)])

    def test_discard(self):
        """The timer goes on for the other callbacks."""
        self.add("a")
        self.poll.discard(self.add("b"))
        self.assertEqual(self.after(1), ("a", 0))

    def test_discard_the_last(self):
        """The timer ends with the last callback, which may be discarded twice."""
        self.holds, callback = False, self.add("a")
        self.after(1)
        for _ in range(2):
            self.poll.discard(callback)
            self.assertEqual(self.after(0), ("", 0))
        self.holds = True
        self.add("b")
        self.assertEqual(self.after(1), ("b", 0))

    def test_discard_while_due(self):
        """A call that ends between the check and its turn is not called back."""
        self.poll.add(lambda: self.poll.discard(ended))
        ended = self.add("a")
        self.add("b")
        self.assertEqual(self.after(1), ("b", 0))

    def test_add_in_callback(self):
        """A callback that another one adds waits for the next check."""
        self.poll.add(partial(self.add, "a"))
        self.assertEqual([self.after(1), self.after(1)], [("", 1), ("a", 0)])

    def test_turns(self):
        """Many callbacks are spread over several turns."""
        self.patch(scheduler, "UNTIMED_STEPS", 1)
        self.patch(scheduler, "TURN_STEPS", 1)
        for name in "abcd":
            self.add(name)
        self.clock.callLater(1, self.called.append, "|")
        self.assertEqual(self.after(1), ("ab|cd", 0))
