"""The fence that a write takes from the blocks and the job around it."""

import asyncio
import contextlib
import gc
import os
import sys
import threading
import warnings
from contextvars import copy_context
from functools import partial
from typing import Any
from unittest import mock
from urllib.parse import unquote

from twisted.application.internet import TimerService
from twisted.internet.asyncioreactor import AsyncioSelectorReactor
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import ElectedService, Fence, KVClient, LockHeld, LockNotHeld, Put, aio
from raftkv.client.recipes import lock_program
from raftkv.client.sending import call_runner
from raftkv.errors import Forbidden, NoLeader
from raftkv.kvstore import commands
from raftkv.testing import MemoryStore
from tests import marks
from tests.unit.client import native_cases
from tests.unit.client.fakecluster import GUARD_SECONDS
from tests.unit.client.flavour_drivers import AsyncioDriver, BlockingDriver, DeferredDriver, awaited, in_all_flavours
from tests.unit.client.logged_case import LoggedTestCase


@contextlib.asynccontextmanager
async def block(held: Any) -> Any:
    """The ``with`` block of any flavour. Its end reports no loss."""
    with contextlib.suppress(_Left):
        if hasattr(held, "__aenter__"):
            async with held:
                yield held
                raise _Left
        with held:
            yield held
            raise _Left


class _Left(Exception):
    """Ends a block without the error for a lost lock, which a test could mistake for that of a write."""


class FencingTestCase(LoggedTestCase):
    """Runs a coroutine function as a task, or as plain code of a thread."""

    def as_function(self, body: Any) -> Any:
        def blocking(*arguments: Any) -> Any:
            try:
                body(*arguments).send(None)
            except StopIteration as end:
                return end.value
            raise AssertionError("it has waited")

        return blocking if self.is_blocking else body

    def play(self, body: Any) -> Any:
        return self.run_call(self.as_function(body))

    async def sent(self, client: Any = None, **options: Any) -> str | None:
        """Write; return the name of the lock in the request, or ``"refused"``."""
        try:
            await awaited(lambda: (client or self.client).set("k", "v", **options))
        except LockNotHeld as error:
            self.refusal = error
            return "refused"
        return self.last_fence()

    def last_fence(self) -> str | None:
        headers = [each for each in self.cluster.seen if each.line == "PUT /v1/kv/k"][-1].request.headers
        return unquote(headers.get("x-lock", "").partition("=")[0]) or None

    def sent_later(self, context: Any) -> str | None:
        """Likewise, from a task that has inherited a context."""
        if self.driver_class is BlockingDriver:
            return context.run(self.as_function(self.sent))
        start = Deferred.fromCoroutine if self.driver_class is DeferredDriver else asyncio.ensure_future
        return self.run_call(lambda: context.run(start, self.sent()))

    def take_away(self, name: str) -> None:
        self.cluster.apply(commands.unlock(name.encode()))

    def writes(self) -> list[Any]:
        client = self.client
        return [
            lambda **more: client.set("k", "1", **more),
            lambda **more: client.increment("k", **more),
            lambda **more: client.update("k", lambda _: "3", **more),
            lambda **more: client.update_many(["k", "l"], lambda _: {"k": "3"}, **more),
            lambda **more: client.put_many({"k": "4"}, **more),
            lambda **more: client.import_lines(['{"key": "k", "value": "5"}'], **more),
            lambda **more: client.transaction(success=[Put("k", "6")], **more),
            lambda **more: client.delete("k", **more),
            lambda **more: client.delete_prefix("k", **more),
            lambda **more: client.delete_range(start="k", end="l", **more),
        ]


@marks.long.only_in("Blocking", "Deferred")
class BlockTests(FencingTestCase):
    """Locks, semaphores and campaigns."""

    def test_all_writes(self) -> None:
        """Each write succeeds while its lock is held, and afterwards only with ``lock=False``."""

        async def body(held: Any) -> None:
            async with block(held):
                for write in self.writes():
                    await awaited(write)
                self.take_away(held.fence.name)
                self.store("k", "150")
                for write in self.writes():
                    with self.assertRaises(LockNotHeld):
                        await awaited(write)
                self.assertEqual(self.stored("k"), "150")
                for write in self.writes():
                    await awaited(partial(write, lock=False))
            self.assertIsNone(await self.sent())

        for held in (self.client.lock("a"), self.client.semaphore("s", 2), self.client.election("e").campaign("me")):
            self.play(partial(body, held))

    def test_not_fenced(self) -> None:
        """No fence comes from ``acquire()``, from another client's block, or from a block that has not begun."""
        other = self.make()

        async def body() -> None:
            await awaited(self.client.lock("a").acquire)
            self.assertIsNone(await self.sent())
            async with block(other.lock("b")):
                self.assertIsNone(await self.sent())
            with self.assertRaises(LockHeld):
                async with block(self.client.lock("a", wait=0)):
                    pass
            self.assertIsNone(await self.sent())

        self.play(body)

    def test_other_task(self) -> None:
        """A task or thread that runs beside the block has no fence."""

        async def body() -> None:
            async with block(self.client.lock("a")):
                self.assertEqual(await self.sent(), "a")
                self.assertIsNone(await awaited(lambda: before.run(start)))

        before = copy_context()
        starts = {
            BlockingDriver: self.as_function(self.sent),
            DeferredDriver: lambda: Deferred.fromCoroutine(self.sent()),
        }
        start = starts.get(self.driver_class, lambda: asyncio.ensure_future(self.sent()))
        self.play(body)

    def test_tasks_that_outlive_it(self) -> None:
        """They write without a fence after a release, and not at all after a loss."""

        async def body(is_lost: bool) -> Any:
            async with block(self.client.lock("a")):
                if is_lost:
                    self.take_away("a")
                contexts.append(copy_context())

        contexts: list[Any] = []
        self.play(partial(body, False))
        self.play(partial(body, True))
        self.assertEqual(list(map(self.sent_later, contexts)), [None, "refused"])

    def test_during_the_release(self) -> None:
        """A task that writes while the release is under way has no fence, unless the lease is overdue."""
        found: list[str | None] = []

        async def body(is_overdue: bool) -> None:
            async with block(self.client.lock("a")) as lock:
                context = copy_context()
                self.cluster.before["DELETE /v1/locks/a"] = lambda _: found.append(context.run(fence))
                if is_overdue:
                    lock._program.keeper._valid_until = 0.0

        def fence() -> Any:
            try:
                return self.client._program._fence_for(None)
            except LockNotHeld:
                return "refused"

        self.play(partial(body, False))
        self.play(partial(body, True))
        self.assertEqual(found, [None, "refused"])

    def test_released_within(self) -> None:
        """A block that releases its lock has no fence until it acquires it again."""

        async def body() -> None:
            async with block(self.client.lock("a")) as lock:
                await awaited(lock.release)
                self.assertIsNone(await self.sent())
                await awaited(lock.acquire)
                self.assertEqual(await self.sent(), "a")
                context = copy_context()
            await awaited(lock.acquire)
            return context

        self.assertIsNone(self.sent_later(self.play(body)))

    def test_nested(self) -> None:
        """The innermost lock is sent, a semaphore only if there is no lock, and a named one in any case."""

        async def body() -> None:
            async with block(self.client.semaphore("s", 1)), block(self.client.semaphore("t", 1)):
                self.assertRegex(await self.sent() or "", "^t.semaphore")
                async with block(self.client.lock("a")) as outer:
                    async with block(self.client.lock("b")), block(self.client.semaphore("u", 1)):
                        self.assertEqual(await self.sent(), "b")
                        self.assertEqual(await self.sent(lock=outer), "a")
                    self.assertEqual(await self.sent(), "a")

        self.play(body)

    def test_lock_of_the_client(self) -> None:
        """The client's keyword counts as the outermost lock."""
        client = self.make(lock=self.run_call(self.client.lock("a").acquire).fence)

        async def body() -> None:
            async with block(client.semaphore("s", 1)):
                self.assertEqual(await self.sent(client), "a")
            async with block(client.lock("b")):
                self.assertEqual(await self.sent(client), "b")
            self.assertIsNone(await self.sent(client, lock=False))

        self.play(body)

    def test_outer_lock_lost(self) -> None:
        """The write fails without a request, and the error names that lock and the remedy."""

        async def body() -> None:
            async with block(self.client.lock("a")) as outer, block(self.client.lock("b")):
                outer._program.keeper._valid_until = 0.0  # as after a pause of the process
                with self.assertRaises(LockNotHeld) as caught:
                    await awaited(lambda: self.client.set("k", "v"))
                self.assertRegex(str(caught.exception), "'a'.*lock=False")

        self.play(body)
        self.assertNotIn("PUT /v1/kv/k", [each.line for each in self.cluster.seen])

    def test_overdue_lease(self) -> None:
        """The cluster decides about the lock that is sent, so a write does not end one that has survived an outage."""

        async def body() -> None:
            async with block(self.client.lock("a")) as lock:
                lock._program.keeper._valid_until = 0.0
                self.assertEqual(await self.sent(), "a")
                self.assertTrue(lock.lost)
                self.assertEqual(await self.sent(), "refused")

        self.play(body)

    def test_lost_during_update(self) -> None:
        """A loss counts up to the moment of the write."""

        async def body() -> None:
            async with block(self.client.lock("a")) as outer, block(self.client.lock("b")):
                with self.assertRaises(LockNotHeld):
                    await awaited(lambda: self.client.update("k", lambda _: outer._program.keeper.lose() or "v"))

        self.play(body)

    def test_own_writes(self) -> None:
        """Leases, registrations, further locks and background jobs work within the block of a lost lock."""
        found: list[str | None] = []
        self.store("e", "0")

        async def job(_: object) -> None:
            found.append(await self.sent())

        candidate = self.client.election("e").every(3600, self.as_function(job))

        async def body() -> None:
            async with block(self.client.lock("a")) as lock:
                lock._program.keeper.lose()
                async with block(self.client.register("member", "v")), block(self.client.semaphore("s", 1)):
                    self.assertEqual(self.stored("member"), "v")
                await awaited(candidate.start)

        self.play(body)
        self.addCleanup(self.run_call, candidate.stop)
        self.cluster.wait_for(lambda: self.stored("e") != "0")
        self.assertEqual(found, ["elections/e"])

    def test_refusal_names_the_block(self) -> None:
        """The cluster's refusal says where the fence came from, unless the write has named the lock."""

        async def body() -> None:
            async with block(self.client.lock("a")) as lock:
                self.take_away("a")
                await self.sent()
                self.assertRegex(str(self.refusal), "it is free; .* from a 'with' block; pass lock=False")
                await self.sent(lock=lock)
                self.assertRegex(str(self.refusal), "it is free$")

        self.play(body)

    def test_other_context(self) -> None:
        """The first block that ends in a context without its fence is logged, and an ordinary one is not."""

        async def body() -> None:
            async with block(self.client.lock("a")):
                pass

        self.play(body)
        self.assertEqual(self.warnings, [])
        for name in "bc":
            lock = self.client.lock(name)
            if self.is_blocking:
                copy_context().run(lock.__enter__)
                lock.__exit__(None, None, None)
            else:
                self.run_call(partial(copy_context().run, lock.__aenter__))
                self.run_call(partial(lock.__aexit__, None, None, None))
        (line,) = self.warnings
        self.assertRegex(line, "the lock 'b' .* pass lock=")

    def test_invalid(self) -> None:
        """``lock=True`` names no lock."""
        self.assertIn("or False", str(self.fails(TypeError, lambda: self.client.set("k", "v", lock=True))))


class JobTests(FencingTestCase):
    """The functions of ``lead``, ``run`` and ``every``."""

    def test_deposed(self) -> None:
        """The job of a former leader cannot write."""
        found: list[str | None] = []
        self.store("e", "0")

        async def job(_: object) -> None:
            if len(found) % 2 == 0:
                found.append(await self.sent())
                self.take_away("elections/e")
                found.append(await self.sent())

        election = self.client.election("e")
        for make in (election.run, partial(election.every, 3600)):
            candidate = self.run_call(make(self.as_function(job)).start)
            self.cluster.wait_for(lambda: len(found) >= 2)
            self.run_call(candidate.stop)
            self.assertEqual(found[:2], ["elections/e", "refused"])
            found.clear()

    def leaving_a_task(self, then: Any = lambda leadership: None) -> Any:
        """Return a job that adds its context to ``self.left``, and calls a function in its first run."""
        self.left: list[Any] = []

        async def job(leadership: Any) -> None:
            self.left.append(copy_context())
            if len(self.left) == 1:
                await awaited(lambda: then(leadership))

        return self.as_function(job)

    def lead(self, then: Any = lambda leadership: None) -> None:
        self.run_call(lambda: self.client.election("e").lead(self.leaving_a_task(then)))

    def start_every(self, then: Any = lambda leadership: None) -> Any:
        self.store("e", "0")
        candidate = self.run_call(self.client.election("e").every(3600, self.leaving_a_task(then)).start)
        self.addCleanup(self.run_call, candidate.stop)
        return candidate

    def test_lead_returns(self) -> None:
        """The tasks of a function that has returned have no fence after the resignation."""
        self.lead()
        self.assertIsNone(self.sent_later(self.left[0]))

    def test_lead_raises(self) -> None:
        """The tasks of a function that has raised stay fenced, and their error names the function and the remedy."""
        self.assertRaises(ZeroDivisionError, self.lead, lambda _: 1 / 0)
        self.assertEqual(self.sent_later(self.left[0]), "refused")
        self.assertRegex(str(self.refusal), r"'elections/e'.* from the function of lead\(\) .*lock=False")

    def test_lead_loses(self) -> None:
        """They stay fenced after a loss that only the resignation reveals, although the next term succeeds."""
        self.lead(lambda _: self.take_away("elections/e"))
        self.assertEqual(list(map(self.sent_later, self.left)), ["refused", None])

    def test_lead_resigns_early(self) -> None:
        """They stay fenced if the function has worked on after its own resignation."""
        self.lead(lambda leadership: leadership.resign())
        self.assertEqual(self.sent_later(self.left[0]), "refused")

    def test_resignation_fails(self) -> None:
        """They are fenced while the resignation is under way, and for good if the cluster does not confirm it."""
        found = []

        def refuse(_: object) -> None:
            found.append(self.left[0].run(self.client._program._fence_for, None))
            raise Forbidden

        self.cluster.before["DELETE /v1/elections/e"] = refuse
        self.lead()
        self.assertEqual(found[0][0], b"elections/e")
        self.assertEqual(self.sent_later(self.left[0]), "refused")

    def test_run_returns(self) -> None:
        """The tasks of the function of ``run`` stay fenced."""
        candidate = self.run_call(self.client.election("e").run(self.leaving_a_task()).start)
        self.cluster.wait_for(lambda: len(self.left) >= 2)
        self.run_call(candidate.stop)
        self.assertEqual(self.sent_later(self.left[0]), "refused")

    def test_periodic_run_succeeds(self) -> None:
        """The tasks of a run have no fence after its end was stored."""
        candidate = self.start_every()
        self.cluster.wait_for(lambda: self.stored("e") != "0")
        self.run_call(candidate.stop)
        self.assertIsNone(self.sent_later(self.left[0]))

    def test_periodic_run_raises(self) -> None:
        """The tasks of a run that has raised can write only during the term."""
        candidate = self.start_every(lambda _: 1 / 0)
        self.cluster.wait_for(lambda: self.stored("e") != "0")
        self.assertEqual(self.sent_later(self.left[0]), "elections/e")
        self.run_call(candidate.stop)
        self.assertEqual(self.sent_later(self.left[0]), "refused")
        self.assertRegex(str(self.refusal), "any more.* from a run of the job of the election 'e'.*lock=False")

    def test_periodic_run_loses(self) -> None:
        """They stay fenced if the cluster refuses to store the run's end, although its repetition succeeds."""
        candidate = self.start_every(lambda _: self.take_away("elections/e"))
        self.cluster.wait_for(lambda: self.stored("e") != "0")
        self.run_call(candidate.stop)
        self.assertEqual(list(map(self.sent_later, self.left)), ["refused", None])

    def test_within_a_lock(self) -> None:
        """``lead`` is part of the block around it."""

        async def body() -> Any:
            async with block(self.client.lock("a")) as lock:

                async def job(_: object) -> Any:
                    first = await self.sent()
                    lock._program.keeper.lose()
                    return first, await self.sent()

                found = await awaited(lambda: self.client.election("e").lead(self.as_function(job)))
                self.assertEqual(found, ("elections/e", "refused"))

        self.play(body)


class CallbackTests(FencingTestCase):
    """Twisted without coroutines."""

    driver_class = DeferredDriver

    def test_chain(self) -> None:
        """The callbacks of a job's calls are fenced, and those of ``lead`` are not."""
        found = []

        def write(_: object) -> Any:
            return Deferred.fromCoroutine(self.sent()).addCallback(found.append)

        def job(leadership: Any) -> Any:
            return self.client.get("k").addCallback(write).addCallback(lambda _: leadership.resign())

        self.run_call(lambda: self.client.election("e").lead(job).addCallback(write))
        self.assertEqual(found, ["elections/e", None])

    def test_cancelled(self) -> None:
        """A call within a block can be cancelled, also if it takes time to end."""
        self.run_call(self.make().lock("b").acquire)

        async def body() -> None:
            async with self.client.lock("a"):
                waiting = self.client.lock("b").acquire()
                await deferLater(self.driver.reactor, 0.05)
                waiting.cancel()
                with self.assertRaises(CancelledError):
                    await waiting

        self.play(body)

    def test_elected_service(self) -> None:
        """Each call of a timer is fenced, not only the first."""
        found: list[str | None] = []
        elected = ElectedService(self.client.election("e"))
        timer = TimerService(0.01, lambda: Deferred.fromCoroutine(self.sent()).addCallback(found.append))
        timer.clock = self.driver.reactor
        timer.setServiceParent(elected)
        self.run_call(elected.startService)
        self.cluster.wait_for(lambda: len(found) >= 3)
        self.run_call(elected.stopService)
        self.assertEqual(found[:3], ["elections/e"] * 3)


class MemoryTests(SynchronousTestCase):
    """Clients of a store in memory."""

    def setUp(self) -> None:
        self.store = MemoryStore()
        self.client = self.store.client()
        self.addCleanup(self.client.close)

    def test_paused_holder(self) -> None:
        """A holder whose lock has expired does not overwrite the write of the next one."""
        with self.assertRaises(LockNotHeld), self.client.lock("account"):
            self.store.advance(11)
            with self.store.client() as other, other.lock("account"):
                other.set("balance", "150")
            self.client.set("balance", "101")
        self.assertEqual(self.client.get("balance"), "150")

    def test_block_without_an_end(self) -> None:
        """The fence ends if the lock is collected, as after an exception that has prevented the call of its end."""
        self.client.lock("a").__enter__()
        gc.collect()
        self.client.unlock("a")
        self.client.set("k", "v")
        self.assertEqual(self.client.get("k"), "v")

    def test_reactor_for_asyncio(self) -> None:
        """A timer that has nothing to do with a job does not get its fence from that reactor."""
        self.check_unrelated_timer(lambda reactor: reactor.callLater(0.001, lambda: None))

    def test_timer_that_is_reset(self) -> None:
        """Nor does it if the job moves another timer forward."""
        self.check_unrelated_timer(lambda reactor: reactor.callLater(60, lambda: None).reset(0.001))

    def test_other_client_on_that_reactor(self) -> None:
        """Nor does it get the fence of the client for asyncio, which does not use the reactor."""
        loop = asyncio.new_event_loop()
        self.addCleanup(loop.close)
        reactor = AsyncioSelectorReactor(loop)
        self.addCleanup(reactor.waker.connectionLost, None)
        client = self.store.client(aio.KVClient)
        written: Deferred[Any] = Deferred()
        written.addCallback(lambda _: Deferred.fromFuture(loop.create_task(client.set("k", "v"))))

        async def job(leadership: Any) -> None:
            await leadership.resign()
            unrelated.run(reactor.callLater, 0.01, written.callback, None)
            await deferLater(reactor, 0.001).asFuture(loop)

        async def main() -> None:
            async with client:
                await client.election("e").lead(job)
                await written.asFuture(loop)

        unrelated = copy_context()
        with mock.patch.dict(sys.modules, {"twisted.internet.reactor": reactor}):
            loop.run_until_complete(asyncio.wait_for(main(), GUARD_SECONDS))
        self.assertEqual(self.client.get("k"), "v")

    def check_unrelated_timer(self, set_next_timer: Any) -> None:
        loop = asyncio.new_event_loop()
        self.addCleanup(loop.close)
        reactor = AsyncioSelectorReactor(loop)
        self.addCleanup(reactor.waker.connectionLost, None)
        client = self.store.client(KVClient, reactor=reactor)

        written: Deferred[Any] = Deferred()
        written.addCallback(lambda _: client.set("k", "v"))
        unrelated = copy_context()

        async def job(leadership: Any) -> None:
            await leadership.resign()
            await Deferred.fromFuture(loop.create_task(asyncio.sleep(0)))  # continues outside a timer, as after a read
            unrelated.run(reactor.callLater, 0.01, written.callback, None)
            pause = deferLater(reactor, 0.05)
            set_next_timer(reactor)
            await pause

        async def main() -> None:
            async with client:
                await client.election("e").lead(job)
                await written

        loop.run_until_complete(asyncio.wait_for(Deferred.fromCoroutine(main()).asFuture(loop), GUARD_SECONDS))
        self.assertEqual(self.client.get("k"), "v")


class ForkTests(FencingTestCase):
    """The child of a fork within a block."""

    driver_class = BlockingDriver
    skip = None if hasattr(os, "fork") else "this system has no fork"

    def sent_by_child(self, **options: Any) -> str | None:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # the process has threads
            child = os.fork()
        if child == 0:
            try:
                self.client.set("k", "v", **options)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        return self.last_fence()

    def test_child(self) -> None:
        """Like a thread, it writes with a fence only if it names the lock."""
        with self.client.lock("a") as lock:
            self.assertIsNone(self.sent_by_child())
            self.assertEqual(self.sent_by_child(lock=lock), "a")

    def test_child_leaves_the_block(self) -> None:
        """That is not logged as a change of the context."""
        quiet = warnings.catch_warnings(action="ignore", category=DeprecationWarning)
        with quiet, contextlib.suppress(LockNotHeld), self.client.lock("a"):
            child = os.fork()
        if child == 0:
            os._exit(len(self.warnings))
        self.assertEqual(os.waitpid(child, 0)[1], 0)


class PendingWriteTests(FencingTestCase):
    """A block ends while its write waits to be repeated."""

    def assert_written(self, held: Any, write: Any, line: str) -> None:
        def refuse_until_released(request: Any) -> None:
            if not is_leaving.is_set() or next(repeats, None):
                raise NoLeader

        is_leaving, repeats = threading.Event(), iter([True])
        self.patch(lock_program, "SETTLING_SECONDS", GUARD_SECONDS)
        self.enter(held)
        self.cluster.before[line] = refuse_until_released
        self.cluster.seen.clear()
        writing = self.driver.start(write)
        self.cluster.wait_for(lambda: any(each.line == line for each in self.cluster.seen))
        is_leaving.set()
        self.leave(held)
        writing.result(GUARD_SECONDS)
        self.assertEqual(self.cluster.seen[-1].request.method, "DELETE")

    def test_lock(self) -> None:
        """The release of a lock follows the write."""
        lock = self.client.lock("a")
        self.assert_written(lock, lambda: self.client.set("k", "v", lock=lock), "PUT /v1/kv/k")

    def test_semaphore(self) -> None:
        """The release of a slot follows the write."""
        slot = self.client.semaphore("s", 2)
        self.assert_written(slot, lambda: self.client.put_many({"k": "v"}, lock=slot), "POST /v1/txn")

    def test_update(self) -> None:
        """The release follows an update that has not sent its write yet."""
        lock = self.client.lock("a")
        self.assert_written(lock, lambda: self.client.update("k", lambda _: "v", lock=lock), "GET /v1/kv/k")

    def test_proclaim(self) -> None:
        """The resignation follows the leader's new value."""
        leadership = self.client.election("e").campaign("old")
        self.assert_written(leadership, lambda: leadership.proclaim("new"), "PUT /v1/elections/e")


in_all_flavours(globals(), PendingWriteTests)


class OvertakenTests(FencingTestCase):
    """A write that the resignation of ``lead`` overtakes."""

    driver_class = AsyncioDriver

    def test_sent_again(self) -> None:
        """It waits for the response to the resignation, and then has the fence of the block around ``lead``."""
        tasks = []
        release = lock_program.give_back

        async def slow_release(*arguments: Any, **options: Any) -> None:
            await release(*arguments, **options)
            released.set()
            while not any(each.line == "PUT /v1/kv/k" for each in self.cluster.seen):
                await asyncio.sleep(0.005)
            await asyncio.sleep(0.05)

        async def write() -> str | None:
            await released.wait()
            return await self.sent()

        async def job(_: object) -> None:
            tasks.append(asyncio.create_task(write()))

        async def body() -> None:
            async with self.client.lock("a"):
                await self.client.election("e").lead(job)
                self.assertEqual(await tasks[0], "a")

        released = asyncio.Event()
        self.patch(lock_program, "give_back", slow_release)
        self.patch(call_runner, "SETTLING_SECONDS", GUARD_SECONDS)
        self.play(body)
        self.assertEqual(sum(each.line == "PUT /v1/kv/k" for each in self.cluster.seen), 2)


class BothPortsTests(native_cases.AgreementTestCase):
    """The native client has no blocks."""

    def test_put_many(self) -> None:
        """``put_many`` takes a lock, or ``False``."""
        for node in (self.node, self.other):
            node.write([commands.lock(b"a", ttl_ms=60_000)], lambda _: None)
        token = self.outcome_of(self.http.lock_info("a")).token
        pairs = {"k": "1", "l": "2"}
        self.assertEqual(
            self.both(lambda client: client.put_many(pairs, lock=Fence(name="a", token=99)))[0], LockNotHeld
        )
        self.assertEqual(self.both(lambda client: client.count()), 0)
        for client in (self.client, self.http):
            for lock in (Fence(name="a", token=token), False):
                self.assertEqual(len(self.outcome_of(client.put_many(pairs, lock=lock))), 2)


in_all_flavours(globals(), BlockTests, JobTests)
