"""The scheduler that shares the turns of a reactor among all clients."""

from collections import Counter
from functools import partial

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.access.overload import OverloadControl
from raftkv.config import Limits
from raftkv.transport.reactor_calls import reactor_calls
from raftkv.transport.scheduler import (
    MAX_WAITING_PROBES,
    POSTPONED_STEPS,
    PROBE_STEPS,
    TURN_SECONDS,
    TURN_STEPS,
    UNTIMED_STEPS,
    Lane,
    Place,
    Scheduler,
)


class SchedulerTests(SynchronousTestCase):
    def setUp(self):
        self.now, self.due, self.done = 0.0, [], []
        self.scheduler = Scheduler(lambda: self.now, soon=self.due.append, after_events=lambda call: call())

    def step(self, name, seconds=0.0):
        self.now += seconds
        self.done.append(name)

    def add(self, lane, count, seconds=0.0):
        for _ in range(count):
            self.scheduler.add(partial(self.step, lane, seconds), lane)

    def turn(self):
        """Run a turn, and return what it has done."""
        self.done = []
        self.due.pop()()
        return self.done

    def test_order(self):
        """Steps run at once until the turn has had many, and then in order, a limited number in each turn."""
        for number in range(1000):
            self.scheduler.run(partial(self.step, number))
        turns = [self.done]
        while self.due:
            turns.append(self.turn())
        self.assertEqual([number for turn in turns for number in turn], [*range(1000)])
        self.assertEqual([*map(len, turns[:2])], [UNTIMED_STEPS + TURN_STEPS, TURN_STEPS])
        self.assertFalse(self.scheduler.must_wait())

    def test_no_overtaking(self):
        """While a step waits, a new one waits too, also in a turn that has done nothing yet."""
        self.add(Lane.OUTPUT, TURN_STEPS + 1)
        self.turn()
        self.assertTrue(self.scheduler.must_wait())

    def test_catching_up(self):
        """The turn that runs the last waiting step serves its responses at once."""
        self.add(Lane.REQUESTS, 1)
        self.turn()
        self.assertFalse(self.scheduler.must_wait())

    def test_postponed_calls(self):
        """They get a few steps in each turn while earlier renewals are late, and otherwise their share."""
        self.add(Lane.RENEWALS, 2 * TURN_STEPS)
        self.now += 0.1
        self.add(Lane.POSTPONED, 2 * TURN_STEPS)
        self.assertEqual(self.turn().count(Lane.POSTPONED), TURN_STEPS // 2)
        self.now += 2
        counts = [self.turn().count(Lane.POSTPONED) for _ in range(4)]
        self.assertEqual(counts, [POSTPONED_STEPS, POSTPONED_STEPS, TURN_STEPS // 2, TURN_STEPS - 2 * POSTPONED_STEPS])

    def test_postponed_calls_under_lasting_load(self):
        """They do not give way to later reads, although busy lease holders keep the renewals late for ever."""

        def read():
            self.now += TURN_SECONDS / TURN_STEPS / 2
            self.scheduler.add(read, Lane.RENEWALS)

        self.scheduler.add(read, Lane.RENEWALS, times=10 * TURN_STEPS)
        self.now += 0.1
        self.add(Lane.POSTPONED, 10 * TURN_STEPS)
        counts = []
        for _ in range(22):
            self.now += 2
            counts.append(self.turn().count(Lane.POSTPONED))
        self.assertEqual(counts, [POSTPONED_STEPS] * 19 + [TURN_STEPS // 2] * 3)

    def test_time_of_postponed_calls(self):
        """Slow ones get a small, fixed part of each turn while later renewals are late, and otherwise the rest."""
        seconds = TURN_SECONDS / 50
        self.add(Lane.POSTPONED, 1000, seconds)
        self.add(Lane.RENEWALS, 1000, seconds)
        self.assertIn(self.turn().count(Lane.POSTPONED), range(24, 27))
        self.now += 2
        self.assertIn(self.turn().count(Lane.POSTPONED), (6, 7))

    def test_time(self):
        """A long turn takes no further steps."""
        self.scheduler.must_wait(UNTIMED_STEPS)
        self.scheduler.run_each(partial(self.step, seconds=0.3 * TURN_SECONDS), range(10))
        self.assertEqual([self.done, self.turn(), self.turn()], [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9]])

    def test_shares(self):
        """Keepalives and requests do not wait for each other, or for slow handshakes."""
        self.add(Lane.ARRIVALS, 1000, TURN_SECONDS / 10)
        self.add(Lane.REQUESTS, 1000, TURN_SECONDS / 100)
        self.add(Lane.RENEWALS, 3)
        counts = Counter(self.turn())
        self.assertEqual(counts[Lane.RENEWALS], 3)
        self.assertIn(counts[Lane.ARRIVALS], (5, 6))
        self.assertIn(counts[Lane.REQUESTS], range(39, 52))

    def test_share_of_renewals(self):
        """Lease holders get half of a turn, however many other lanes are busy."""
        for lane in {*Lane} - {Lane.OUTPUT}:
            self.add(lane, 1000)
        self.assertEqual(self.turn().count(Lane.RENEWALS), TURN_STEPS // 2)

    def test_output_first(self):
        """Hardly any input is read while responses wait, so that they cannot pile up."""
        self.add(Lane.REQUESTS, 10)
        self.add(Lane.OUTPUT, 1000)
        self.assertEqual(Counter(self.turn()), {Lane.OUTPUT: TURN_STEPS, Lane.REQUESTS: 1})

    def test_late_requests(self):
        """Only ordinary requests may overtake those that are late, and each step learns its wait."""
        self.scheduler.max_wait_seconds = lambda: 0.5
        for lane, expected in ((Lane.REQUESTS, [3, 0, 1, 2]), (Lane.RENEWALS, [3, 2, 1, 0])):
            for _ in range(4):
                self.now += 1
                self.scheduler.add(lambda: self.step(self.scheduler.waited_seconds), lane)
            self.assertEqual(self.turn(), expected)
        self.assertEqual(self.scheduler.waited_seconds, 0)

    def test_burst(self):
        """A burst of three seconds is no overload, also if its clients renew leases."""
        control = OverloadControl(Limits, lambda: self.now, self.scheduler)
        for lane in (Lane.REQUESTS, Lane.RENEWALS):
            self.now += 60
            for _ in range(1500):
                self.scheduler.add(lambda: self.step(any(control.refuses(None) for _ in range(5)), 0.002), lane)
            while self.due:
                self.assertNotIn(True, self.turn(), lane)

    def test_piled_up_requests(self):
        """In a strict order, the wait counts only after the first four requests of each read."""
        for lane in (Lane.RENEWALS, Lane.RENEWALS, Lane.REQUESTS):
            self.scheduler.add(lambda: self.step([self.scheduler.count_request() for _ in range(5)]), lane)
        self.now += 1
        self.assertEqual(self.turn(), [[0, 0, 0, 0, 1], [0, 0, 0, 0, 1], [1] * 5])

    def test_remainder(self):
        """The rest of a request skips the queue, but the next event of its connection does not."""
        self.add(Lane.REQUESTS, 1000)
        place = Place(expects_remainder=True)
        for is_served in (True, False):
            self.scheduler.add_event(partial(self.step, "event"), place)
            self.assertEqual("event" in self.turn(), is_served)

    def test_many_remainders(self):
        """Many large requests delay neither the rest of a handshake, nor a lease holder, nor small requests."""
        self.add(Lane.REMAINDERS, 1000)
        self.add(Lane.REQUESTS, 1)
        for lane in (Lane.ARRIVALS, Lane.RENEWALS):
            self.scheduler.add_event(partial(self.step, lane), Place(lane, expects_remainder=True))
        self.assertEqual({*self.turn()}, {*Lane} - {Lane.OUTPUT, Lane.PROBES, Lane.POSTPONED})

    def test_many_probes(self):
        """A few health checks overtake small and large requests. The rest of a flood waits like other requests."""
        self.add(Lane.REMAINDERS, 2000)
        self.add(Lane.REQUESTS, 2000)
        for _ in range(100):
            self.scheduler.add_event(partial(self.step, "probe"), Place(expects_probe=True))
        counts = [self.turn().count("probe") for _ in range(10)]
        self.assertEqual((counts[0], sum(counts)), (PROBE_STEPS, MAX_WAITING_PROBES))

    def test_probes_alone(self):
        """If no request waits, all health checks are served in one turn."""
        self.add(Lane.PROBES, MAX_WAITING_PROBES)
        self.assertEqual(len(self.turn()), MAX_WAITING_PROBES)

    def test_error(self):
        """An error reaches the reactor, and the other steps run in the next turn."""
        self.add(Lane.OUTPUT, 1)
        self.scheduler.run_each(lambda number: self.step(1 // number), [0, 1])
        self.assertRaises(ZeroDivisionError, self.turn)
        self.assertEqual(self.turn(), [1])

    def test_other_reactor(self):
        """On Twisted's own reactor, only the steps that are added wait."""
        clock = Clock()
        scheduler = reactor_calls(clock).scheduler
        scheduler.add(partial(self.step, "added"))
        scheduler.run_each(self.step, range(1000))
        clock.advance(0)
        self.assertEqual((self.done, clock.getDelayedCalls()), ([*range(1000), "added"], []))
