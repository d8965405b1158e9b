"""Flags, and the runtimes in unusual cases."""

import asyncio
import threading
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import KVClient, aio, sync
from raftkv.client.results import ClientClosed
from raftkv.client.sending.runtime import Flag
from raftkv.client.sync import waiting
from raftkv.client.sync import worker as worker_module
from raftkv.client.sync.runtime import BlockingRuntime, _SocketPipe, run
from tests import marks
from tests.unit.client.fakes import A, FakeTreq


class SignalTests(SynchronousTestCase):
    """A flag that is set once."""

    def setUp(self) -> None:
        self.signal = Flag()
        self.told: list[int] = []

    def test_told_once(self) -> None:
        """Each callback is called once, a late one at once, and a removed one never."""
        for number in range(3):
            self.signal.on_set(lambda number=number: self.told.append(number))
        forget = self.signal.on_set(lambda: self.told.append(-1))
        forget()
        forget()
        self.assertFalse(self.signal.is_set)
        self.signal.set()
        self.signal.set()
        self.assertEqual(sorted(self.told), [0, 1, 2])
        self.signal.on_set(lambda: self.told.append(3))()
        self.assertEqual(self.told[3:], [3])

    def test_many_threads(self) -> None:
        """A callback that is added while another thread sets the flag is called once."""
        for _ in range(200):
            signal, told = Flag(), [0] * 20
            setting = threading.Thread(target=signal.set)
            for number in range(20):
                if number == 10:
                    setting.start()
                signal.on_set(lambda told=told, number=number: told.__setitem__(number, told[number] + 1))
            setting.join()
            self.assertEqual(told, [1] * 20)


class RuntimeTests(SynchronousTestCase):
    """The flavours' runtimes."""

    def blocking(self) -> BlockingRuntime:
        return BlockingRuntime(max_connections=1, connect_timeout_seconds=1.0, tls=None)

    def test_program_that_suspends(self) -> None:
        """A coroutine that awaits something other than its runtime is an internal error."""

        async def program() -> None:
            await asyncio.sleep(1)

        with self.assertRaises(RuntimeError):
            self.blocking().run(program)

    def test_one_program_at_a_time(self) -> None:
        """Between two waits, no other coroutine of the same client runs, in any thread."""
        runtime, inside = self.blocking(), [0]
        most = [0]

        async def program() -> None:
            for _ in range(20):
                inside[0] += 1
                most[0] = max(most[0], inside[0])
                sum(range(1000))
                inside[0] -= 1
                await runtime.wait(Flag(), 0.0)

        threads = [threading.Thread(target=lambda: runtime.run(program)) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.assertEqual(most, [1])

    def test_others_run_while_one_waits(self) -> None:
        """While a coroutine waits, another one can set its flag."""
        runtime, signal = self.blocking(), Flag()

        async def tell() -> None:
            signal.set()

        async def wait() -> bool:
            telling.start()
            return await runtime.wait(signal, 10.0)

        telling = threading.Thread(target=lambda: runtime.run(tell))
        self.assertTrue(runtime.run(wait))
        telling.join()

    def test_call_while_the_worker_starts(self) -> None:
        """The thread that made a client is not taken for the worker that another thread is just starting."""
        worker = self.blocking()._worker
        with worker._running:
            self.assertFalse(worker.is_caller)

    def test_requests_leave_together(self) -> None:
        """Calls that begin in the same turn send when all of them are ready; a single call sends at once."""
        runtime, events = self.blocking(), []
        pipe = _SocketPipe(runtime, SimpleNamespace(send=lambda data: events.append(data) or len(data)))

        async def call(name):
            events.append(name)
            await pipe.write(name.encode())

        runtime._worker._take_over()
        for names in ("ab", "c"):
            for name in names:
                runtime._worker.post(worker_module.Job(runtime._worker, partial(call, name)).begin)
            runtime._worker._turn()
        self.assertEqual(events, ["a", "b", b"a", b"b", "c", b"c"])

    def test_requests_wait_for_finished_callers(self) -> None:
        """While callers are about to be woken, a minority of the jobs stays paused, but only for three turns."""
        for finished, unfinished, expected in (
            (1, 5, [0, 0, 0, 2, 2]),
            (1, 4, [2, 4, 6, 8, 10]),
            (0, 5, [2, 4, 6, 8, 10]),
        ):
            worker, resumed, counts = self.blocking()._worker, [], []
            worker.finished_callers, worker.unfinished = [SimpleQueue()] * finished, unfinished
            for _ in expected:
                worker._resume_due([SimpleNamespace(resume=partial(resumed.append, None))] * 2)
                counts.append(len(resumed))
            self.assertEqual(counts, expected)

    def test_worker_waits_for_callers(self) -> None:
        """Several callers wake each other in turn, and the worker continues when the last one has run."""
        self.patch(waiting, "_MAX_WAIT_FOR_CALLERS_SECONDS", 60)
        first, last = SimpleQueue(), SimpleQueue()
        waking = threading.Thread(target=waiting.wake_callers, args=([first, last],), kwargs={"may_block": True})
        waking.start()
        wake_next = first.get(timeout=60)
        self.assertTrue(last.empty())
        wake_next()
        self.assertEqual((first.get_nowait(), waking.is_alive()), (None, True))
        last.get_nowait()()
        waking.join(30)
        self.assertEqual((last.get_nowait(), waking.is_alive()), (None, False))

    def test_interrupted_caller_does_not_block_others(self) -> None:
        """If a caller never runs, the worker wakes the following ones, and continues."""
        first, last = SimpleQueue(), SimpleQueue()
        waiting.wake_callers([first, last], may_block=True)
        self.assertIsNone(last.get_nowait())

    @marks.long
    def test_missed_limits(self) -> None:
        """A wait ends also if its time is over before it begins, as when the thread loses its processor."""
        self.patch(waiting, "_MAX_WAIT_FOR_CALLERS_SECONDS", 1e-9)
        for wait in (
            partial(waiting.sleep_natively, 1e-9),
            lambda: waiting.wake_callers([SimpleQueue(), SimpleQueue()], may_block=True),
        ):
            waits = threading.Thread(target=lambda wait=wait: [wait() for _ in range(2000)], daemon=True)
            waits.start()
            waits.join(30)
            self.assertFalse(waits.is_alive())

    def test_one_wake_up(self) -> None:
        """Only the first of several callers wakes a sleeping worker."""
        worker = self.blocking()._worker
        worker._is_asleep = True
        for _ in range(3):
            worker.post(list)
        self.assertEqual((worker._alarm.recv(10), len(worker._ready)), (b".", 3))

    def test_flavours_are_not_mixed(self) -> None:
        """The runtime of one flavour refuses the objects of another."""
        client = aio.KVClient(A)
        with self.assertRaises(TypeError):
            run(client._runner, lambda: client.get("k"))

    def test_work_that_is_no_function(self) -> None:
        """The blocking flavour refuses coroutines as work, rather than drop them."""

        async def work() -> None:
            """Do nothing."""

        runtime = self.blocking()
        coroutine = work()
        with self.assertRaises(TypeError):
            runtime.run(lambda: runtime.interruptible(lambda: coroutine, Flag()))
        coroutine.close()

    def test_contexts(self) -> None:
        """A ``with`` closes the client, in every flavour."""
        with sync.KVClient(A) as blocking:
            pass
        with self.assertRaises(ClientClosed):
            blocking.get("k")

        async def program() -> None:
            async with aio.KVClient(A) as client:
                pass
            with self.assertRaises(ClientClosed):
                await client.get("k")

        asyncio.run(program())
        deferred = KVClient(A, reactor=Clock(), treq_client=FakeTreq())
        self.successResultOf(deferred.close())
        self.failureResultOf(deferred.get("k"), ClientClosed)
