"""A caller of the blocking client that is interrupted at any moment by an exception, as from a signal handler.

Python runs signal handlers when a function begins, and after one that is written in C. A profiler is called at the same
moments, and can raise at each of them in turn.
"""

from collections.abc import Callable, Iterator
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.sync import KVClient, Lock
from tests.unit.client.fakecluster import FakeCluster
from tests.unit.client.interrupting import Interrupt, at_moment, interrupt


class InterruptedTests(SynchronousTestCase):
    """Every moment of a call."""

    def setUp(self) -> None:
        self.cluster = FakeCluster()
        self.addCleanup(self.cluster.close)
        self.client = KVClient(*self.cluster.addresses, max_connections=1)
        self.addCleanup(self.client.close)

    def interrupted(self, work: Callable[[], Any]) -> Iterator[int]:
        """Interrupt a piece of work at one moment after the other, until it has come to its end."""
        for moment in range(10_000):
            try:
                at_moment(moment, interrupt, work)
            except Interrupt:
                yield moment
            else:
                self.assertGreater(moment, 0)
                return

    def test_writes(self) -> None:
        """The caller gets its own exception, and the next call works, with nothing left of the one before."""
        for moment in self.interrupted(lambda: self.client.increment("n")):
            value = self.client.increment("n").value
            late = int(self.client.get("n") or 0) - value  # the interrupted one may arrive after the other
            self.assertIn(late, (0, 1), moment)
            self.assertTrue(self.client._runner.core.is_idle, moment)

    def test_held(self) -> None:
        """A lock and a lease that were granted, and did not reach the caller, are given back."""
        for take in (self.client.lock("l").acquire, self.client.lease(30).start):
            with self.assertRaises(Interrupt):
                at_moment(0, interrupt, take, after="get")  # the caller waits in it for the end of the call
        self.assertIsNone(self.client.lock_info("l").token)
        self.assertEqual(list(self.client.leases()), [])

    def test_end_of_a_block(self) -> None:
        """A lock is freed even if its block is interrupted at the beginning of its end."""
        lock = self.client.lock("l")
        moment = 2  # after __exit__ and the functions that it calls have started
        while True:
            lock.__enter__()
            self.assertIsNotNone(self.cluster.store.lock(b"l"))
            try:
                at_moment(moment, interrupt, lambda: lock.__exit__(None, None, None))
            except Interrupt:
                self.cluster.wait_for(lambda: self.cluster.store.lock(b"l") is None)
                moment += 1
            else:
                break
        self.assertGreater(moment, 10)

    def test_block_without_an_end(self) -> None:
        """A lock whose block has gone without its end is not kept alive any longer; nor is a lease."""
        for held in (self.client.lock("l"), self.client.lease(30)):
            held.__enter__()
            keeper = held._program.keeper if isinstance(held, Lock) else held._keeper
            with self.assertRaises(Interrupt):
                at_moment(0, interrupt, lambda held=held: held.__exit__(None, None, None))
            self.assertFalse(keeper.ended.is_set)
            held.__del__()
            self.assertTrue(keeper.ended.is_set)

    def test_events(self) -> None:
        """A watch returns every event once, whenever its reader is interrupted."""
        told: list[Any] = []  # events; a call of a property here could be interrupted, too
        with self.client.watch("n") as watch:
            for _ in range(2):
                self.client.increment("n")
                for _ in self.interrupted(lambda: told.append(next(watch))):
                    self.client.increment("n")
            self.client.set("n", "end")
            while told[-1].record.text != "end":
                told.append(next(watch))
        self.assertEqual([event.record.text for event in told[:-1]], [str(n + 1) for n in range(len(told) - 1)])

    def test_revisions(self) -> None:
        """Nor does it lose the events of a whole revision."""
        with self.client.watch("n") as watch:
            value = self.client.increment("n").value
            told: list[Any] = []
            for _ in self.interrupted(lambda: told.append(watch.next_revision())):
                pass
        self.assertEqual([event.record.text for event in told[0]], [str(value)])

    def test_ranges(self) -> None:
        """A range gives every record once, and so do its pages."""
        keys = [f"k/{number:02}" for number in range(20)]
        for key in keys:
            self.client.set(key, "v")
        records = self.all_of(self.client.range(prefix="k/", page_size=3), len(keys))
        self.assertEqual([record.key for record in records], keys)
        pages = self.all_of(self.client.pages(prefix="k/", page_size=3), 7)
        self.assertEqual([record.key for page in pages for record in page.records], keys)

    def all_of(self, iterator: Iterator[Any], count: int) -> list[Any]:
        """Return what an iterator gives to a reader who is interrupted again and again."""
        found: list[Any] = []
        while len(found) < count:
            for _ in self.interrupted(lambda: found.append(next(iterator))):
                pass
        self.assertEqual(list(iterator), [])
        return found

    def test_call_within_a_call(self) -> None:
        """A signal handler may use the client, whatever the interrupted thread does with it."""
        done = 0
        for moment in range(0, 200, 7):
            done += at_moment(moment, lambda: self.client.increment("other"), lambda: self.client.increment("n")).value
        self.assertEqual(done, sum(range(1, 30)))
