"""When the garbage collector runs, and which objects it visits."""

import gc

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.daemon.garbage_collector import GarbageCollector
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.records import Records


class CollectorTests(SynchronousTestCase):
    """A collector whose passes take as long as a test says."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.now = 0.0
        self.new = 0
        self.full_pass_seconds = 0.0
        self.trims: list[float] = []
        self.done: list[int | str] = []
        self.collector = GarbageCollector(
            self.clock,
            collect=self.collect,
            count=lambda: (self.new, 0, 0),
            freeze=lambda: self.done.append("freeze"),
            seconds=lambda: self.now,
            trim=lambda: self.trims.append(self.clock.seconds()),
        )
        self.collector.startService()
        self.addCleanup(lambda: self.assertEqual(self.clock.getDelayedCalls(), []))
        self.addCleanup(self.collector.stopService)

    def collect(self, generation: int) -> None:
        """Record a collection by the service, which Python reports like its own."""
        self.done.append(generation)
        self.now += self.full_pass_seconds if generation == 2 else 1.0
        self.python_pass(generation)

    def python_pass(self, generation: int = 0) -> None:
        """Report a collection by Python, which resets the count of new containers."""
        self.collector.passed("start", {"generation": generation})
        self.new = 0
        self.collector.passed("stop", {"generation": generation})

    def look(self, times: int = 1) -> list[int | str]:
        """Advance the clock; return the collections since then."""
        self.done.clear()
        self.clock.pump([0.25] * times)
        return list(self.done)

    def iterate(self, seconds: float) -> None:
        """Advance the clock. As in a reactor, and unlike in ``advance``, timers that are added meanwhile wait."""
        self.clock.rightNow += seconds
        for call in sorted(self.clock.calls, key=lambda each: each.getTime()):
            if call.getTime() <= self.clock.seconds():
                self.clock.calls.remove(call)
                call.called = 1
                call.func(*call.args, **call.kw)

    def test_urgent(self) -> None:
        """While a few containers grow quickly, each check is a full collection."""
        self.collector.is_urgent = lambda: True
        self.clock.pump([0.25] * 2)
        self.assertEqual(self.done, [2, 2])

    def test_loading(self) -> None:
        """Collections begin when a starting node has loaded its state, or after ten seconds. A stop enables them."""
        for loading_checks, expected in ((0, 0), (2, 2), (99, 40)):
            self.collector.stopService()
            self.collector.is_loading = lambda limit=loading_checks: len(self.done) < limit
            self.collector.startService()
            self.assertFalse(gc.isenabled())
            self.assertEqual(self.look(expected + 2), ["freeze"] * expected + [0])
            self.assertTrue(gc.isenabled())
        self.collector.stopService()
        self.collector.is_loading = lambda: True
        self.collector.startService()
        self.collector.stopService()
        self.assertTrue(gc.isenabled())
        self.collector.startService()

    def test_trim(self) -> None:
        """Freed memory is returned to the system four times a minute."""
        self.look(4 * 60)
        self.assertEqual(self.trims, [15, 30, 45, 60])

    def test_by_time(self) -> None:
        """The youngest are visited several times a second, however few new ones Python counts."""
        self.assertEqual(self.look(8), [0] * 8)

    def test_everything(self) -> None:
        """When there is much that is new, everything in sight is visited, once; passes over the young in between,
        Python's own and ours, do not make it less."""
        self.new = 60_000
        self.assertEqual(self.look(3), [2, 0, 0])
        for _ in range(4):
            self.new = 3_000
            self.assertEqual(self.look(), [0])
        self.new = 10_000
        self.python_pass()
        self.assertEqual(self.look(), [0])
        self.new = 3_000
        self.assertEqual(self.look(2), [2, 0])

    def test_full_collection_is_alone(self) -> None:
        """A full collection waits for the next iteration of the reactor, and is its first timer."""
        self.new = 60_000
        self.clock.callLater(0.2, self.clock.callLater, 0, self.done.append, "a slice")
        self.iterate(0.25)
        self.assertEqual(self.done, [])
        self.iterate(0)
        self.assertEqual(self.done, [2, "a slice"])

    def test_stop_cancels_a_full_collection(self) -> None:
        self.new = 60_000
        self.iterate(0.25)
        self.collector.stopService()
        self.assertEqual(self.look(), [])
        self.collector.startService()

    def test_everything_by_time(self) -> None:
        """Once a minute everything in sight is visited even if nothing seems new, so that small cycles go too."""
        self.assertEqual(self.look(480).count(2), 2)

    def test_freeze(self) -> None:
        """Objects are frozen after a long full collection, but not after a short or partial one."""
        self.new = 60_000
        self.assertEqual(self.look(2), [2, 0])
        self.full_pass_seconds = 0.02
        self.new = 60_000
        self.assertEqual(self.look(2), [2, "freeze", 0])


class StateTests(SynchronousTestCase):
    """The records, and the collector of this very process."""

    def is_visible(self, thing: object) -> bool:
        """Return whether a collection would visit an object."""
        return any(each is thing for each in gc.get_objects())

    def test_stays_out_of_sight(self) -> None:
        """Once the records have been frozen, no write brings them back into sight, whatever passes there were."""
        records = Records(Leases())
        records.put((1, 0, b"a", b"first"))
        self.assertTrue(self.is_visible(records._by_key))
        gc.collect()  # the collector would untrack a plain dictionary here, and the next write would track it again
        gc.freeze()
        self.addCleanup(gc.unfreeze)
        records.put((1, 0, b"b", b"second"))
        self.assertFalse(self.is_visible(records._by_key))
