"""Calls that are cancelled at any moment release everything: numbers, places, connections, tasks and timers."""

import asyncio
import gc
from collections.abc import Callable, Coroutine, Generator
from random import Random
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.error import ConnectionLost
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import KVClient, aio
from raftkv.client.sending.call_runner import CallRunner
from raftkv.errors import RaftKVError
from tests import marks
from tests.unit.client.fakecluster import FakeCluster
from tests.unit.client.fakes import A, B, FakeTreq


def is_idle(runner: CallRunner) -> bool:
    """Return whether a runner holds nothing for any call."""
    parts = runner._here()
    return runner.core.is_idle and not parts.running and not parts.admission.inside


class Cancelling(Coroutine[Any, Any, Any]):
    """A coroutine whose task is cancelled at one of its suspensions.

    :param suspension: which one, from 0.
    :param is_late: whether it is cancelled just after that which it waits for has happened.
    """

    def __init__(self, running: Coroutine[Any, Any, Any], suspension: int, *, is_late: bool) -> None:
        self._running = running
        self._left = suspension
        self._is_late = is_late
        self.is_cancelled = False
        self.task = asyncio.get_running_loop().create_task(self)

    def send(self, value: Any) -> Any:
        return self._suspended(self._running.send(value))

    def throw(self, *error: Any) -> Any:
        return self._suspended(self._running.throw(*error))

    def close(self) -> None:
        self._running.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._running.__await__()

    def _suspended(self, awaited: Any) -> Any:
        self._left -= 1
        if self._left == -1:
            if self._is_late and awaited is not None:
                awaited.add_done_callback(self._cancel)  # before the task hears of it
            else:
                asyncio.get_running_loop().call_soon(self._cancel)
        return awaited

    def _cancel(self, _: object = None) -> None:
        self.is_cancelled = self.task.cancel()


class AsyncioCancelTests(SynchronousTestCase):
    """A task is cancelled at each of its suspensions in turn."""

    def setUp(self) -> None:
        self.cluster = FakeCluster()
        self.addCleanup(self.cluster.close)
        self.names = 0

    def test_every_suspension(self) -> None:
        """Whatever is cancelled, wherever it waits: the client is idle after it, and works."""
        gc.disable()  # which would close leaked connections
        self.addCleanup(gc.enable)
        asyncio.run(self.cancel_all())
        self.cluster.wait_for(lambda: not self.cluster._open)

    async def cancel_all(self) -> None:
        client = aio.KVClient(*self.cluster.addresses, max_connections=1)
        calls: dict[str, Callable[[], Coroutine[Any, Any, object]]] = {
            "increment": lambda: client.increment("n"),
            "get": lambda: client.get("n"),
            "watch": lambda: client.watch("n").ready(),
            "pages": lambda: client.pages().__anext__(),
            "lock": lambda: self.lock(client),
            "semaphore": lambda: self.semaphore(client),
            "cache": lambda: self.cache(client),
            "lead": lambda: client.election(self.name()).lead(lambda _: client.get("n"), "me"),
        }
        for name, call in calls.items():
            for is_late in (False, True):
                suspension = 0
                while await self.is_cancelled(Cancelling(call(), suspension, is_late=is_late)):
                    self.assertTrue(is_idle(client._runner), (name, suspension, is_late))
                    await client.increment("calls")
                    suspension += 1
                self.assertGreater(suspension, 0, name)
        await client.close()
        self.assertEqual(asyncio.all_tasks(), {asyncio.current_task()})

    def name(self) -> str:
        """Return a new name each time, because a cancelled call can hold a lock for a while."""
        self.names += 1
        return str(self.names)

    async def lock(self, client: aio.KVClient) -> None:
        async with client.lock(self.name()):
            await client.get("n")

    async def semaphore(self, client: aio.KVClient) -> None:
        async with client.semaphore(self.name(), 1):
            await client.get("n")

    async def cache(self, client: aio.KVClient) -> None:
        async with client.cache("c") as cache:
            await cache.wait_for((await client.set("c", "1")).revision)

    async def is_cancelled(self, cancelling: Cancelling) -> bool:
        """Wait for the end, and return whether it came to be cancelled."""
        await asyncio.wait([cancelling.task])
        self.assertEqual(cancelling.task.cancelled(), cancelling.is_cancelled)
        return cancelling.is_cancelled


class DeferredCancelTests(SynchronousTestCase):
    """Calls begin, are answered, lost and cancelled in random order."""

    @marks.long
    def test_random_histories(self) -> None:
        """Once all calls have ended, nothing is held and no timer runs."""
        for seed in range(100):
            self.run_history(Random(seed))

    def run_history(self, chance: Random) -> None:
        clock, treq = Clock(), FakeTreq()
        client = KVClient(A, B, reactor=clock, treq_client=treq, max_connections=3, random=chance)
        calls: list[Deferred[Any]] = []
        for _ in range(60):
            waiting = [sent for sent in treq.sent if not sent.responding.called]
            pending = [call for call in calls if not call.called]
            act = chance.randrange(6)
            if act < 2:
                calls.append(client.increment("n") if act else client.get("n"))
                calls[-1].addErrback(lambda failure: failure.trap(CancelledError, RaftKVError) and None)
            elif act == 2 and waiting:
                chance.choice(waiting).answer(200, {"key": "n", "value": "1", "revision": 1, "mod_revision": 1})
            elif act == 3 and waiting:
                chance.choice(waiting).fail(ConnectionLost())
            elif act == 4 and pending:
                chance.choice(pending).cancel()
            else:
                clock.advance(chance.choice((0.01, 0.5, 3)))
        for call in calls:
            call.cancel()
        self.assertTrue(is_idle(client._runner))
        self.assertEqual(clock.getDelayedCalls(), [])
        self.assertEqual([sent for sent in treq.sent if not sent.responding.called], [])
        self.successResultOf(client.close())
