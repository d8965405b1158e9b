"""The contract of a worker, held to by the thread and by the one on a virtual clock."""

import queue
import threading
from collections.abc import Callable
from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from raftkv.errors import InvariantViolation, ShuttingDown
from raftkv.interfaces import IBatchWorker
from raftkv.persistence.worker import BlockingCalls, SyncLatency, ThreadWorker
from raftkv.testing.disk import PowerLoss
from raftkv.testing.worker import ClockWorker

QUICK = 0.0001


class CallsFromThreads:
    """Stands for the reactor's side: runs what threads hand over, when the test says so."""

    def __init__(self) -> None:
        self.calls: queue.Queue[Callable[[], None]] = queue.Queue()

    def callFromThread(self, function: Callable[..., Any], *arguments: Any) -> None:
        """See :class:`twisted.internet.interfaces.IReactorFromThreads`."""
        self.calls.put(lambda: function(*arguments))


class WorkerContract:
    """The contract of all workers."""

    worker: Any
    run_until: Callable[[Callable[[], bool]], None]

    def start(self: Any, process: Callable[[list[Any]], None] | None = None) -> None:
        self.processed: list[list[Any]] = []
        self.reported: list[tuple[list[Any], BaseException | None]] = []
        self.worker.start(
            process or (lambda items: self.processed.append(list(items))),
            lambda items, error: self.reported.append((list(items), error)),
        )

    def stop(self: Any) -> None:
        stopped = self.worker.stop()
        self.run_until(lambda: stopped.called)
        self.successResultOf(stopped)

    def test_interface(self: Any) -> None:
        """It provides the interface."""
        verifyObject(IBatchWorker, self.worker)

    def test_order(self: Any) -> None:
        """Items are processed and reported in the order of their submission, none twice, none lost."""
        self.start()
        for item in range(100):
            self.worker.submit(item)
        self.run_until(lambda: sum(len(items) for items, _ in self.reported) == 100)
        self.assertEqual([item for items in self.processed for item in items], list(range(100)))
        self.assertEqual([items for items, _ in self.reported], self.processed)
        self.stop()

    def test_gathers(self: Any) -> None:
        """Items that arrive while a batch is processed form the next batch."""
        self.start(self.begin_slowly)
        self.worker.submit(1)
        self.wait_until_begun()
        self.worker.submit(2)
        self.worker.submit(3)
        self.go_on()
        self.run_until(lambda: len(self.reported) == 2)
        self.assertEqual([items for items, _ in self.reported], [[1], [2, 3]])
        self.stop()

    def test_error(self: Any) -> None:
        """An error is reported with its items, and nothing is processed after it (B43)."""
        attempts: list[Any] = []

        def fail(items: list[Any]) -> None:
            attempts.append(items)
            raise OSError("broken")

        self.start(fail)
        self.worker.submit(1)
        self.run_until(lambda: len(self.reported) == 1)
        self.assertIsInstance(self.reported[0][1], OSError)
        self.worker.submit(2)
        self.stop()
        self.assertEqual(len(attempts), 1)

    def test_stop_waits(self: Any) -> None:
        """Stopping waits until everything submitted has been processed and reported."""
        self.start()
        self.worker.submit(1)
        self.stop()
        self.assertEqual(self.reported, [([1], None)])
        self.assertRaises(InvariantViolation, self.worker.submit, 2)

    def test_restart(self: Any) -> None:
        """A stopped worker can be started again, and one that never ran can be stopped."""
        self.stop()
        for _life in range(2):
            self.start()
            self.worker.submit("x")
            self.stop()
            self.assertEqual(self.reported, [(["x"], None)])

    def test_start_twice(self: Any) -> None:
        """A running worker cannot be started."""
        self.start()
        self.assertRaises(InvariantViolation, self.worker.start, print, print)
        self.stop()


class ClockWorkerTests(WorkerContract, SynchronousTestCase):
    """The worker on a virtual clock."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.worker = ClockWorker(self.clock, lambda items: 0.01 * len(items))
        self.addCleanup(lambda: self.assertEqual(self.clock.getDelayedCalls(), []))

    def run_until(self, condition: Callable[[], bool]) -> None:
        for _turn in range(1000):
            if condition():
                return
            self.clock.advance(0.01)
        self.fail("it never happened")

    def begin_slowly(self, items: list[Any]) -> None:
        self.processed.append(list(items))

    def wait_until_begun(self) -> None:
        self.clock.advance(0.001)

    def go_on(self) -> None:
        self.clock.advance(0.0)

    def test_reports_later_than_it_works(self) -> None:
        """The work is done in the middle of the delay and reported at its end."""
        self.start()
        self.worker.submit(1)
        self.clock.advance(0.004)
        self.assertEqual(self.processed, [])
        self.clock.advance(0.002)
        self.assertEqual((self.processed, self.reported), ([[1]], []))
        self.clock.advance(0.005)
        self.assertEqual(self.reported, [([1], None)])

    def test_crash(self) -> None:
        """After a crash, pending items are not reported, and the worker can be started again."""
        self.start()
        self.worker.submit(1)
        self.worker.crash()
        self.clock.advance(1)
        self.assertEqual((self.processed, self.reported), ([], []))
        self.start()
        self.worker.submit(2)
        self.clock.advance(0.005)
        self.clock.advance(0.005)
        self.assertEqual(self.reported, [([2], None)])

    def test_torn_crash(self) -> None:
        """A torn crash carries out the work that has gathered, up to the loss of power."""
        done: list[Any] = []

        def process(items: list[Any]) -> None:
            done.extend(items)
            raise PowerLoss

        self.start(process)
        self.worker.submit(1)
        self.worker.crash(tear=True)
        self.assertEqual((done, self.reported), ([1], []))

    def test_at_once(self) -> None:
        """Every third item that may be processed at once is, in order, and none while the worker stalls."""
        self.start()
        for item, reported in enumerate((0, 1, 3)):
            self.worker.submit(item, here=True)
            self.assertEqual(len(self.reported), reported)
            self.run_until(lambda: not self.worker.is_busy)
        self.worker.stall()
        for item in range(3, 6):
            self.worker.submit(item, here=True)
        self.assertEqual(len(self.reported), 3)

    def test_stall(self) -> None:
        """A stalled worker finishes nothing until it is resumed."""
        self.start()
        self.worker.submit(1)
        self.worker.stall()
        self.worker.submit(2)
        self.clock.advance(10)
        self.assertEqual(self.reported, [])
        self.worker.resume()
        self.run_until(lambda: len(self.reported) == 2)
        self.assertEqual(self.processed, [[1], [2]])


class ThreadWorkerTests(WorkerContract, SynchronousTestCase):
    """The worker of production. The tests wait on queues and events, never for a time."""

    def setUp(self) -> None:
        self.reactor = CallsFromThreads()
        self.worker = ThreadWorker(self.reactor, "test")  # type: ignore[arg-type]  # the one method that it uses
        self.begun = threading.Event()
        self.may_go_on = threading.Event()

    def run_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self.reactor.calls.get(timeout=30)()

    def begin_slowly(self, items: list[Any]) -> None:
        self.processed.append(list(items))
        self.begun.set()
        self.may_go_on.wait(30)

    def wait_until_begun(self) -> None:
        self.begun.wait(30)

    def go_on(self) -> None:
        self.may_go_on.set()

    def test_thread(self) -> None:
        """The work runs in a thread that is not there before the start nor after the stop."""
        names: list[str] = []
        before = threading.active_count()
        self.start(lambda _items: names.append(threading.current_thread().name))
        self.worker.submit(1)
        self.stop()
        self.assertEqual(names, ["test"])
        self.assertEqual(threading.active_count(), before)

    def test_error_of_any_kind(self) -> None:
        """Whatever ends the work is reported, or those who wait for it would hang."""

        def fail(_items: list[Any]) -> None:
            raise SystemExit

        self.start(fail)
        self.worker.submit(1)
        self.run_until(lambda: len(self.reported) == 1)
        self.assertIsInstance(self.reported[0][1], SystemExit)
        self.stop()


class BlockingCallsTests(SynchronousTestCase):
    """Functions with their own Deferreds."""

    def test_results_and_errors(self) -> None:
        """Each call fires its own Deferred, and one's error does not end the others."""
        clock = Clock()
        calls = BlockingCalls(ClockWorker(clock, lambda _items: 0.0))
        calls.start()
        first, second, third = calls.run(lambda: 1), calls.run(lambda: [][0]), calls.run(lambda: 3)
        stopped = calls.stop()
        clock.pump([0.0] * 6)
        self.assertEqual((self.successResultOf(first), self.successResultOf(third)), (1, 3))
        self.failureResultOf(second, IndexError)
        self.successResultOf(stopped)

    def test_call_while_stopping(self) -> None:
        """A call that comes once the stop was asked for fails and is not run; the next life takes calls again."""
        clock = Clock()
        calls = BlockingCalls(ClockWorker(clock, lambda _items: 0.0))
        calls.start()
        ran: list[int] = []
        stopped = calls.stop()
        self.failureResultOf(calls.run(lambda: ran.append(1)), ShuttingDown)
        clock.pump([0.0] * 6)
        self.successResultOf(stopped)
        calls.start()
        again = calls.run(lambda: ran.append(2))
        clock.pump([0.0] * 6)
        self.successResultOf(again)
        self.assertEqual(ran, [2])


def fast_latency() -> SyncLatency:
    """Return a latency at which nothing but quick work was seen."""
    latency = SyncLatency(limit_seconds=0.002)
    for _ in range(1000):
        latency.took(QUICK)
    return latency


class SyncLatencyTests(SynchronousTestCase):
    """The average duration."""

    def test_has_to_be_shown(self) -> None:
        """Nothing is quick before it has been seen to be, some two hundred times."""
        latency = SyncLatency(limit_seconds=0.002)
        count = 0
        while not latency.is_quick:
            latency.took(QUICK)
            count += 1
        self.assertTrue(100 < count < 400, count)

    def test_stall(self) -> None:
        """One stall is enough to be careful for long; a few milliseconds now and then are not."""
        latency = fast_latency()
        for number in range(1000):
            latency.took(0.004 if number % 50 == 0 else QUICK)
            self.assertTrue(latency.is_quick)
        latency.took(1.0)
        for _ in range(50):
            self.assertFalse(latency.is_quick)
            latency.took(QUICK)

    def test_recent(self) -> None:
        """The reported average has only actual durations, the latest ones above all."""
        latency = SyncLatency(limit_seconds=0.002)
        self.assertIsNone(latency.recent_seconds)
        latency.took(0.5)
        self.assertAlmostEqual(latency.recent_seconds, 0.5)
        for _ in range(300):
            latency.took(0.01)
        self.assertAlmostEqual(latency.recent_seconds, 0.01, places=4)

    def test_slow(self) -> None:
        """A disk that always takes longer than the limit does not count as quick."""
        latency = fast_latency()
        for _ in range(1000):
            latency.took(0.003)
        self.assertFalse(latency.is_quick)

    def test_never(self) -> None:
        """A limit of 0 is never kept."""
        latency = SyncLatency(limit_seconds=0.0)
        for _ in range(10_000):
            latency.took(QUICK)
        self.assertFalse(latency.is_quick)


class HereTests(SynchronousTestCase):
    """A worker whose caller can wait."""

    def setUp(self) -> None:
        self.calls: queue.Queue[Callable[[], None]] = queue.Queue()
        self.now = 0.0
        self.takes = QUICK  # each piece of work
        self.threads: list[threading.Thread] = []
        self.reported: list[tuple[Any, BaseException | None]] = []
        self.error: BaseException | None = None
        self.gate = threading.Event()
        self.gate.set()
        self.worker = self.make(fast_latency())

    def make(self, latency: SyncLatency) -> ThreadWorker:
        """Return a worker that has been started, and is stopped in the end."""
        worker = ThreadWorker(self, "test", latency=latency, seconds=lambda: self.now)  # type: ignore[arg-type]  # a reactor
        worker.start(self.process, lambda items, error: self.reported.append((list(items), error)))
        self.addCleanup(self.stop, worker)
        return worker

    def stop(self, worker: ThreadWorker) -> None:
        stopped = worker.stop()
        while not stopped.called:
            self.run_call()

    def callFromThread(self, function: Callable[..., Any], *arguments: Any) -> None:
        """See :class:`twisted.internet.interfaces.IReactorFromThreads`."""
        self.calls.put(lambda: function(*arguments))

    def run_call(self) -> None:
        self.calls.get(timeout=30)()

    def process(self, items: list[Any]) -> None:
        self.threads.append(threading.current_thread())
        self.gate.wait(30)
        self.now += self.takes
        if self.error is not None:
            raise self.error

    def submit(self, item: Any, *, here: bool) -> bool:
        """Submit an item; return whether this thread has processed and reported it."""
        count = len(self.reported)
        self.worker.submit(item, here=here)
        if len(self.reported) > count:
            self.assertIs(self.threads[-1], threading.current_thread())
            return True
        self.run_call()
        self.assertIsNot(self.threads[-1], threading.current_thread())
        return False

    def test_quick(self) -> None:
        """Quick work is done and reported, once, before the call returns."""
        self.assertTrue(self.submit(1, here=True))
        self.assertEqual(self.reported, [([1], None)])

    def test_who_cannot_wait(self) -> None:
        """A caller waits only if it has allowed that."""
        self.assertFalse(self.submit(1, here=False))

    def test_unproven(self) -> None:
        """The worker's thread processes items until the work is known to be fast, or if the caller may not wait."""
        for latency in (SyncLatency(limit_seconds=0.002), SyncLatency(limit_seconds=0.0)):
            self.worker = self.make(latency)
            self.assertFalse(self.submit(1, here=True))

    def test_stall(self) -> None:
        """After a long wait, callers do not wait for a while."""
        self.takes = 1.0
        self.assertTrue(self.submit(1, here=True))
        self.takes = QUICK
        self.assertFalse(self.submit(2, here=True))

    def test_stall_of_the_thread(self) -> None:
        """A stall that the thread met counts as well, and so do its quick ones."""
        self.takes = 1.0
        self.assertFalse(self.submit(1, here=False))
        self.takes = QUICK
        self.assertFalse(self.submit(2, here=True))
        for number in range(400):
            self.submit(number, here=False)
        self.assertTrue(self.submit(3, here=True))

    def test_order(self) -> None:
        """An item is not processed before earlier ones that the thread has not reported."""
        self.gate.clear()
        self.worker.submit(1)
        self.worker.submit(2, here=True)
        self.assertEqual(self.reported, [])
        self.gate.set()
        while sum(len(items) for items, _ in self.reported) < 2:
            self.run_call()
        self.assertEqual([item for items, _ in self.reported for item in items], [1, 2])
        self.assertNotIn(threading.current_thread(), self.threads)

    def test_error(self) -> None:
        """An error of whatever kind is reported as the thread's own are, and nothing is processed after it, here or
        there (B43)."""
        for error in (OSError("broken"), ValueError("not what it was taken for"), SystemExit()):
            self.error = error
            self.worker = self.make(fast_latency())
            self.threads.clear()
            self.reported.clear()
            self.worker.submit(1, here=True)
            self.assertEqual(self.reported, [([1], error)])
            self.worker.submit(2, here=True)
            self.worker.submit(3)
            self.stop(self.worker)
            self.assertEqual((len(self.threads), len(self.reported)), (1, 1))

    def test_error_of_the_thread(self) -> None:
        """After an error in the thread nothing is processed here either (B43)."""
        self.error = OSError("broken")
        self.assertFalse(self.submit(1, here=False))
        self.worker.submit(2, here=True)
        self.assertEqual((len(self.threads), len(self.reported)), (1, 1))
