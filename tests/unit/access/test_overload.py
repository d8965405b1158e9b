"""The rule for overload, in front of a model of a node that serves 1,000 requests a second in order."""

from collections import deque
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from raftkv.access.overload import OverloadControl
from raftkv.config import Limits
from tests import marks

CAPACITY = 1000
STEPS = 100  # in a second


class OverloadTests(SynchronousTestCase):
    """Requests wait in the node."""

    has_many_connections = False  # so that each unread request waits in the scheduler

    def setUp(self):
        self.now, self.limits, self.latency = 0.0, Limits(), 0.01
        self.scheduler = SimpleNamespace(waited_seconds=0.0, waiting_requests=0)
        self.control = OverloadControl(lambda: self.limits, lambda: self.now, self.scheduler)
        self.unread, self.pending = deque(), deque()

    def may_read(self):
        return True

    def offer(self, seconds, *rates, capacity=CAPACITY, is_paused=False):
        """Send requests at a rate for each connection, and return the delays of those that are served meanwhile."""
        delays = []
        for step in range(seconds * STEPS):
            self.now += 1 / STEPS
            for connection, rate in enumerate(rates):
                self.unread += [(self.now, connection)] * ((step + 1) * rate // STEPS - step * rate // STEPS)
            while self.unread and self.may_read() and not is_paused:
                sent, connection = self.unread.popleft()
                self.scheduler.waiting_requests = len(self.unread) * self.has_many_connections
                if not self.control.refuses(connection, 1, self.now - sent):
                    self.pending.append((self.now + self.latency, sent, self.control.begin(1)))
            for _ in range((step + 1) * capacity // STEPS - step * capacity // STEPS):
                if self.pending and self.pending[0][0] <= self.now and not is_paused:
                    _, sent, cohort = self.pending.popleft()
                    self.control.end(cohort, 1, is_write=True, is_success=True)
                    delays.append(self.now - sent)
        return delays

    @marks.long
    def test_twice_the_capacity(self):
        """For a minute, nearly the capacity is served within two seconds. The refusals end with the overload."""
        delays = self.offer(60, 500, 500, 500, 500)
        self.assertGreater(sum(delay < 2 for delay in delays), 0.9 * 60 * CAPACITY)
        self.offer(3, 400, 400)
        refused = self.control.refused
        self.assertLess(self.offer(5, 400, 400)[-1], 0.1)
        self.assertEqual(self.control.refused, refused)

    @marks.long.only_in("OverloadTests")
    def test_slight_overload(self):
        """A queue that grows slowly is bounded too."""
        self.assertLess(max(self.offer(60, 400, 400, 400)), 2)

    def test_switched_off(self):
        """With the limit 0, everything waits."""
        self.limits = Limits(max_queue_delay_seconds=0)
        self.assertGreater(self.offer(10, 1000, 1000)[-1], 4)
        self.assertEqual(self.control.refused, 0)

    def test_bulk_load(self):
        """One connection may queue any amount, also beside other clients."""
        self.assertGreater(self.offer(10, 2000, 100, 100)[-1], 4)
        self.assertEqual(self.control.refused, 0)

    def test_pauses(self):
        """At four fifths of the capacity, the queue after a pause of the node or of its leader is served."""
        for pause in ({"is_paused": True}, {"capacity": 0}):
            self.offer(2, 400, 400)
            self.offer(4, 400, 400, **pause)
            delays = self.offer(20, 400, 400)
            self.assertGreater(delays[0], 3.9)
            self.assertLess(delays[-1], 0.1)
            self.assertEqual(self.control.refused, 0, pause)

    def test_few_requests(self):
        """A light load is not refused, even if a busy machine lets it wait for seconds."""
        self.offer(2, 5, 5, 5)
        self.assertGreater(self.offer(10, 5, 5, 5, capacity=10)[-1], 3)
        self.assertEqual(self.control.refused, 0)

    def test_distant_leader(self):
        """The time that every request takes is no queue."""
        self.latency = 0.9
        self.assertGreater(len(self.offer(10, 400, 400)), 7000)
        self.assertEqual(self.control.refused, 0)


class UnreadRequestTests(OverloadTests):
    """Requests wait in their connections."""

    def may_read(self):
        return len(self.pending) < CAPACITY * (self.latency + 0.02)

    def test_crowd_overload(self):
        """The same overload is refused if each request waits in the scheduler."""
        self.has_many_connections = True
        self.offer(3, 500, 500, 500, 500)
        self.assertGreater(self.control.refused, 0)

    def test_burst(self):
        """All requests of a burst are served, although each waits longer than the one before."""
        self.has_many_connections = True
        self.offer(2, 100, 100)
        self.unread += [(self.now, connection) for connection in range(4 * CAPACITY)]
        self.assertGreater(max(self.offer(5, 100, 100)), 3.9)
        self.assertEqual(self.control.refused, 0)

    def test_next_burst(self):
        """A burst is not taken for the growth of the one before, whose last period it ends."""
        self.has_many_connections = True
        for size in range(CAPACITY, 3 * CAPACITY, CAPACITY // 5):
            self.unread += [(self.now, connection) for connection in range(size)]
            self.offer(4)
        self.assertEqual(self.control.refused, 0)
