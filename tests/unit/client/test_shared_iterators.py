"""Several threads or tasks that read one iterator or watch."""

import asyncio
import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from raftkv.client import ClientClosed
from raftkv.errors import Conflict
from raftkv.kvstore import commands
from tests.unit.client.fakecluster import GUARD_SECONDS
from tests.unit.client.flavour_drivers import AsyncioDriver, BlockingDriver, FlavouredTestCase, in_all_flavours
from tests.unit.client.forking import Child


class SharingTestCase(FlavouredTestCase):
    def put(self, *keys: str) -> None:
        self.cluster.apply(*(commands.put(key.encode(), b"v") for key in keys))

    def waiting_watch(self) -> tuple[Any, Any]:
        """Return a watch, and the future of a reader that waits for its first event."""
        watch = self.client.watch(prefix="k")
        self.addCleanup(lambda: self.run_call(watch.close))
        first = self.driver.start(self.step(watch))
        self.cluster.wait_for(lambda: watch.revision is not None)
        return watch, first


class ReaderTests(SharingTestCase):
    def test_second_reader_of_pages(self) -> None:
        """While one reader waits for a page, another gets ``Conflict``, and sends no request."""
        client = self.make(attempt_timeout=600, timeout=600)
        self.cluster.silence(0)
        iterators = client.range(prefix="k"), client.range(page_size=2), client.keys(), client.pages(), client.locks()
        for count, items in enumerate((*iterators, client.leases(), client.election("e").observe()), 1):
            self.driver.start(self.step(items))
            self.cluster.wait_for(lambda count=count: len(self.cluster.seen) == count)
            self.assertIn("another thread or task", str(self.fails(Conflict, self.step(items))))
            self.assertEqual(len(self.cluster.seen), count)

    def test_second_reader_of_a_watch(self) -> None:
        """Each way to read is refused beside a waiting reader, which gets its event over the same stream."""
        watch, first = self.waiting_watch()
        for read in (self.step(watch), watch.next_batch, watch.next_revision):
            self.fails(Conflict, read)
        self.put("k")
        self.assertEqual(first.result(GUARD_SECONDS).key, "k")
        self.assertEqual(self.cluster.streams, 1)

    def test_passed_on(self) -> None:
        """Readers that follow each other get all items."""
        keys = [f"k{number}" for number in range(7)]
        self.put(*keys)
        self.assertEqual(self.all_of(self.client.keys(page_size=2)), keys)

    def test_closed_by_another(self) -> None:
        """Closing a watch ends the wait of its reader."""
        watch, first = self.waiting_watch()
        self.run_call(watch.close)
        self.assertIsInstance(first.exception(GUARD_SECONDS), StopAsyncIteration)

    def test_ready_beside_a_reader(self) -> None:
        """``ready`` is no reader: both wait for the same stream."""
        self.cluster.plan("hang", "GET /v1/watch")
        watch = self.make(attempt_timeout=600).watch(prefix="k")
        ready = self.driver.start(watch.ready)
        self.cluster.wait_for(lambda: self.cluster.seen)
        first = self.driver.start(self.step(watch))
        self.cluster.wait_for(lambda: watch._program._read_in)
        self.cluster.break_connections()
        self.assertEqual(ready.result(GUARD_SECONDS), 0)
        self.put("k")
        self.assertEqual(first.result(GUARD_SECONDS).key, "k")
        self.assertEqual(self.cluster.streams, 1)


class TaskTests(SharingTestCase):
    driver_class = AsyncioDriver

    def test_after_a_cancelled_reader(self) -> None:
        """A task can read directly after it has cancelled the last reader."""

        async def main() -> str:
            async with self.client.watch(prefix="k") as watch:
                first = asyncio.ensure_future(anext(watch))
                await asyncio.sleep(0)
                first.cancel()
                self.put("k")
                return (await anext(watch)).key

        self.assertEqual(self.run_call(main), "k")


class ThreadTests(SharingTestCase):
    driver_class = BlockingDriver

    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(1e-5)
        self.keys = [f"k{number:04}" for number in range(2000)]

    def read_together(self, *readers: Any) -> list[str]:
        """Let threads read until the end, also after ``Conflict``; return the keys that they got."""
        found: list[str] = []

        def work(read: Any) -> None:
            with contextlib.suppress(StopIteration, ClientClosed):
                while True:
                    with contextlib.suppress(Conflict):
                        found.extend([each.key for each in read()])

        with ThreadPoolExecutor(len(readers)) as pool:
            list(pool.map(work, readers))
        return sorted(found)

    def test_range(self) -> None:
        """Threads get each record of a range once."""
        self.put(*self.keys)
        items = self.client.range(prefix="k", page_size=500)
        self.assertEqual(self.read_together(*[lambda: [next(items)]] * 4), self.keys)

    def test_watch(self) -> None:
        """Threads get each event once, in whichever way they read."""
        watch = self.client.watch(prefix="k", from_revision=1)
        self.put(*self.keys)

        def closing(read: Any) -> Any:
            events = read()
            if events[-1].key == self.keys[-1]:
                watch.close()
            return events

        reads = [lambda: [next(watch)]] * 2 + [watch.next_revision, watch.next_batch]
        self.assertEqual(self.read_together(*[lambda read=read: closing(read) for read in reads]), self.keys)

    def test_fork_beside_a_reader(self) -> None:
        """The child of a fork can read a watch for which a thread of its parent waits."""
        watch, _ = self.waiting_watch()
        child = Child(lambda: next(watch).key)
        self.put("k")
        self.assertEqual(child.result(), "k")


in_all_flavours(globals(), ReaderTests)
del SharingTestCase
