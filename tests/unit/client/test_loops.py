"""One asyncio client in several event loops, one after the other and at once."""

import asyncio
import gc
import socket
import ssl
import threading
import warnings
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any
from unittest.mock import Mock

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.aio import KVClient
from raftkv.client.aio.runtime import _HELD_BYTES, _bounded, _ProtocolPipe
from raftkv.client.sending.http_connections import Progress
from raftkv.client.sending.runtime import Flag
from tests.unit.client.fakecluster import GUARD_SECONDS, FakeCluster
from tests.unit.client.flavour_drivers import AsyncioDriver


class LoopTests(SynchronousTestCase):
    """Loops come and go, and the client stays."""

    def setUp(self) -> None:
        self.cluster = FakeCluster()
        self.addCleanup(self.cluster.close)
        self.client = KVClient(*self.cluster.addresses)

    def numbers(self) -> list[tuple[str | None, str | None]]:
        """Return under which ids and numbers writes came."""
        return [seen.number for seen in self.cluster.seen]

    def test_several_runs(self) -> None:
        """The client works in one event loop after another, with the same ID, and closes its connections."""
        gc.collect()  # what other tests have left
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for number in range(20):
                self.assertEqual(asyncio.run(self.client.increment("n")).value, number + 1)
            gc.collect()
        self.assertEqual([str(warning.message) for warning in caught], [])
        self.assertEqual(self.numbers(), [(self.numbers()[0][0], str(number + 1)) for number in range(20)])
        self.cluster.wait_for(lambda: not self.cluster._open)

    def test_state_of_recipes(self) -> None:
        """The object for the state of a recipe is the same within an event loop, and new in the next one."""

        async def count_twice() -> list[int]:
            for _ in range(2):
                self.client._runner.single(list).append((await self.client.increment("n")).value)
            return self.client._runner.single(list)

        self.assertEqual(asyncio.run(count_twice()), [1, 2])
        self.assertEqual(asyncio.run(count_twice()), [3, 4])

    def test_loop_that_was_dropped(self) -> None:
        """A loop that is closed in the middle of calls leaves none of their numbers or places to the next."""
        client = KVClient(*self.cluster.addresses, max_connections=1)
        self.cluster.plan("hang")
        loop = asyncio.new_event_loop()
        calls = [loop.create_task(client.increment("n")) for _ in range(3)]
        while not self.cluster.seen:
            loop.run_until_complete(asyncio.wait(calls, timeout=0.01))
        for call in calls:
            call._log_destroy_pending = False  # type: ignore[attr-defined]  # which is what this test is about
        loop.close()
        self.assertEqual(asyncio.run(client.increment("n")).value, 1)
        self.assertEqual(len({client_id for client_id, _ in self.numbers()}), 2)
        del calls
        gc.collect()
        self.assertEqual(asyncio.run(client.increment("n")).value, 2)

    def test_watch(self) -> None:
        """In another event loop, a watch continues after its last event."""
        watch = self.client.watch("k")

        async def change(value: str) -> str | None:
            await watch.ready()
            await self.client.set("k", value)
            return (await watch.__anext__()).record.text

        self.assertEqual([asyncio.run(change(value)) for value in "abc"], ["a", "b", "c"])

    def test_held(self) -> None:
        """A lock whose loop has ended is lost, since nothing keeps it; another can be taken with the same client."""
        lock = self.client.lock("l")
        asyncio.run(lock.acquire())
        self.assertTrue(lock.lost)

        async def block() -> bool:
            async with self.client.lock("other") as other:
                return other.lost

        self.assertFalse(asyncio.run(block()))

    def test_at_once(self) -> None:
        """A call in a second event loop fails while the first one runs, before anything is sent."""
        first, second = AsyncioDriver(), AsyncioDriver()
        self.addCleanup(first.stop)
        self.addCleanup(second.stop)
        first.run(lambda: self.client.increment("n"))
        for call in self.calls():
            with self.assertRaisesRegex(RuntimeError, "in another event loop"):
                second.run(call)
        self.assertEqual(len(self.cluster.seen), 1)
        self.assertEqual(first.run(lambda: self.client.increment("n")).value, 2)
        first.run(self.client.close)

    def calls(self) -> list[Callable[[], Coroutine[Any, Any, Any]]]:
        return [
            lambda: self.client.increment("n"),
            self.client.lock("l").acquire,
            self.client.lease(10).start,
            self.client.watch("k").ready,
        ]

    def test_close_from_another_thread(self) -> None:
        """Closing a watch outside its event loop ends a pending iteration in the loop."""
        driver = AsyncioDriver()
        self.addCleanup(driver.stop)
        watch = self.client.watch("k")
        driver.run(watch.ready)
        waiting = driver.start(watch.__anext__)
        watch.close()
        self.assertIsInstance(waiting.exception(GUARD_SECONDS), StopAsyncIteration)
        driver.run(self.client.close)

    def test_connection_closed_by_another_thread(self) -> None:
        """A connection that another thread closes is closed in its loop, and then freed."""

        async def close_in_thread() -> None:
            with socket.create_server(("127.0.0.1", 0)) as server:
                pipes = [(await asyncio.get_running_loop().create_connection(_ProtocolPipe, *server.getsockname()))[1]]
                pipe, connected = weakref.ref(pipes[0]), pipes[0]._transport.get_extra_info("socket")
                thread = threading.Thread(target=lambda: pipes.pop().close())
                thread.start()
                thread.join()
                self.assertNotEqual(connected.fileno(), -1)
                for _ in range(2):  # one turn aborts the transport, and the next one closes the socket
                    await asyncio.sleep(0)
                self.assertEqual(connected.fileno(), -1)
                self.assertIsNone(pipe())

        asyncio.run(close_in_thread())

    def test_loop_that_moves_to_another_thread(self) -> None:
        """A connection keeps its data if its loop moves, and the first thread receives on another one meanwhile."""

        def receive(pipe: _ProtocolPipe, data: bytes) -> None:
            pipe.get_buffer(-1)[: len(data)] = data

        async def make_pipe() -> _ProtocolPipe:
            return _ProtocolPipe()

        with closing(asyncio.new_event_loop()) as loop, ThreadPoolExecutor(1) as thread:
            moved, other = loop.run_until_complete(make_pipe()), asyncio.run(make_pipe())
            thread.submit(receive, moved, b"mine").result()
            receive(other, b"else")  # possible, since recv_into() releases the GIL
            thread.submit(moved.buffer_updated, 4).result()
            self.assertEqual(thread.submit(loop.run_until_complete, moved.read()).result(), b"mine")

    def test_pause(self) -> None:
        """A connection is paused only without a waiting reader, since uvloop drops the rest at the connection's end."""

        async def receive() -> None:
            pipe, size = _ProtocolPipe(), _HELD_BYTES // 2
            pipe._transport = transport = Mock()
            reading = asyncio.create_task(pipe.read())
            await asyncio.sleep(0)
            for _ in range(4):
                pipe.buffer_updated(size)
            self.assertEqual(len(await reading), 4 * size)
            transport.pause_reading.assert_not_called()
            for _ in range(2):
                pipe.buffer_updated(size)
            transport.pause_reading.assert_called_once()

        asyncio.run(receive())

    def test_stop_from_another_thread_as_a_read_ends(self) -> None:
        """A stop that reaches the loop only after its read has ended causes no error in the loop."""
        stop, errors = Flag(), []

        async def read() -> bytes:
            thread = threading.Thread(target=stop.set)
            thread.start()
            thread.join()
            return b"event"

        async def read_and_continue() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
            self.assertEqual(await _bounded(read(), GUARD_SECONDS, stop, Progress()), b"event")
            await asyncio.sleep(0)

        asyncio.run(read_and_continue())
        self.assertEqual(errors, [])

    def test_loop_with_integer_delays(self) -> None:
        """A TLS handshake begins in an event loop that converts each delay to milliseconds, as that of Qt does."""

        class IntegerLoop(asyncio.SelectorEventLoop):
            def call_later(self, delay, *arguments, **options):
                return super().call_later(int(delay * 1000) / 1000, *arguments, **options)

        async def first_byte() -> bytes:
            received = asyncio.Queue()
            async with await asyncio.start_server(lambda *ends: received.put_nowait(ends), "127.0.0.1", 0) as server:
                url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
                tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                async with KVClient(url, tls=tls, connect_timeout=GUARD_SECONDS) as client:
                    call = asyncio.create_task(client.get("k"))
                    reader, writer = await received.get()
                    with closing(writer):
                        try:
                            return await reader.read(1)
                        finally:
                            call.cancel()

        with asyncio.Runner(loop_factory=IntegerLoop) as runner:
            self.assertEqual(runner.run(first_byte()), b"\x16")  # the type of a handshake's record

    def test_no_loop(self) -> None:
        """If no event loop runs, as in the child of a fork within a coroutine, a call fails and sends nothing."""
        for call in self.calls():
            running = call()
            with self.assertRaisesRegex(RuntimeError, "no event loop runs in this process"):
                running.send(None)
            running.close()
        self.assertEqual(self.cluster.seen, [])
