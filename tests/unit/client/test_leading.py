"""How ``lead`` and ``run`` end and repeat their function, with the same cases in all flavours."""

import asyncio
import itertools
import logging
import socket
import sys
import time
from collections.abc import Callable
from functools import partial, wraps
from time import sleep as real_sleep
from typing import Any
from unittest import mock

from twisted.internet import defer
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

import raftkv.client
from raftkv import errors
from raftkv.client import ClientClosed, aio, deferred, sync
from raftkv.client.fences.fencing import SCOPES
from raftkv.client.recipes import grants, lead_program
from raftkv.client.routing.policy import RetryPolicy
from raftkv.client.sending import call_runner
from raftkv.client.sending.runtime import Task
from raftkv.kvstore import commands
from tests import marks
from tests.functional.processes import require_package
from tests.unit.client.flavour_drivers import (
    AsyncioDriver,
    BlockingDriver,
    DeferredDriver,
    FlavouredTestCase,
    awaited,
    in_all_flavours,
)
from tests.unit.client.forking import Child
from tests.unit.client.interrupting import Interrupt, at_moment, interrupt

STOPS = ("cancel", "close", SystemExit, KeyboardInterrupt)
#: What the function's cleanup raises, and whether the leadership ends before that.
CLEANUPS = (
    (None, False),
    (None, True),
    (errors.DiskFull, False),
    (partial(errors.RequestTimeout, "late", "not_applied"), False),
    (partial(errors.LockNotHeld, b"elections/e", 0), True),
    (lambda: ExceptionGroup("tasks", [errors.DiskFull()]), False),
    (ZeroDivisionError, False),
)


class LeadingTestCase(FlavouredTestCase):
    """The functions are written once, as coroutines.

    :ivar lines: the warnings and errors of the client, each with the error whose traceback it has.
    :ivar terms: the leadership of each run of the function.
    """

    def setUp(self) -> None:
        super().setUp()
        self.patch(RetryPolicy, "backoff_seconds", lambda *_: 0.01)
        self.is_blocking = self.driver_class is BlockingDriver
        self.cancelled = asyncio.CancelledError if self.driver_class is AsyncioDriver else defer.CancelledError
        self.next_case()

    def next_case(self) -> None:
        def write(message: str, *, error: Any = None, is_warning: bool = False, **fields: Any) -> None:
            if is_warning or error:
                self.lines.append((message.format(**fields), error))

        self.lines: list[tuple[str, Any]] = []
        self.terms: list[Any] = []
        self.steps: list[str] = []
        self.client = self.make()
        self.client._runner.reporter._write = write
        self.election = self.client.election("e")
        self.depose()

    def depose(self) -> None:
        self.cluster.apply(commands.unlock(b"elections/e"))

    def is_held(self) -> bool:
        return self.cluster.store.lock(b"elections/e") is not None

    def plain(self, function: Any) -> Any:
        """Return a coroutine function as the flavour expects it."""

        def blocking(*arguments: Any) -> Any:
            try:
                function(*arguments).send(None)
            except StopIteration as end:
                return end.value

        return blocking if self.is_blocking else function

    def counted(self, work: Any) -> Any:
        return self.plain(lambda leadership: self.terms.append(leadership) or work(leadership))

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait within a function, but not after the end of the test."""
        is_over: list[None] = []
        self.addCleanup(is_over.append, None)
        while not condition() and not is_over:
            if self.driver_class is DeferredDriver:
                await deferLater(self.driver.reactor, 0.005)
            else:
                await awaited(lambda: (time if self.is_blocking else asyncio).sleep(0.005))

    def lead(self, work: Any, ttl: float = 90) -> Any:
        """Start ``lead``, and set ``cancel``. Return a future whose result is the result or the error."""

        async def call() -> Any:
            try:
                leading = self.election.lead(self.counted(work), "me", ttl=ttl)
                if self.is_blocking:
                    return leading
                self.cancel = (leading if isinstance(leading, defer.Deferred) else asyncio.current_task()).cancel
                return await leading
            except BaseException as error:
                return error

        return self.driver.start(self.plain(call))

    def run_in_background(self, work: Any = lambda own: awaited(own.wait_for_stop), ttl: float = 90) -> Any:
        candidate = self.election.run(self.counted(work), ttl=ttl)
        self.addCleanup(self.run_call, candidate.stop)
        return self.enter(candidate)

    def refuse(self, line: str, error: type[Exception]) -> None:
        def hook(_: object) -> None:
            raise error

        self.cluster.before[line] = hook

    def stopped_by(self, stop: Any, cleanup: Any) -> Any:
        """Return a function for :meth:`request`. If it runs again, it returns at once."""

        async def work(leadership: Any) -> str | None:
            if len(self.terms) > 1:
                return "again"
            try:
                if not isinstance(stop, str):
                    raise stop
                await self.until(lambda: self.is_blocking and leadership.lost)
            finally:
                await cleanup(leadership)
            return None

        return work

    def request(self, stop: Any) -> Any:
        """Ask ``lead`` to stop; return the class that it should raise."""
        self.cluster.wait_for(lambda: self.terms)
        if isinstance(stop, str):
            self.run_call(self.client.close if stop == "close" else self.cancel)
        return {"cancel": self.cancelled, "close": ClientClosed}.get(stop, stop)


class LeadTests(LeadingTestCase):
    """``lead``."""

    def test_value(self) -> None:
        """Without a value, it publishes the name of the host. An empty value stays empty."""

        async def work(_: Any) -> Any:
            return (await awaited(self.election.info)).leader.text

        for value, expected in (((), socket.gethostname()), (("",), ""), (("me",), "me")):
            self.assertEqual(self.run_call(partial(self.election.lead, self.plain(work), *value)), expected)

    @marks.long
    def test_stops(self) -> None:
        """Each request to stop ends it, whatever the cleanup raises. Only a failed cleanup is logged."""
        for stop, (error, is_deposed) in itertools.product(STOPS[self.is_blocking :], CLEANUPS):

            async def cleanup(_: Any, error: Any = error, is_deposed: bool = is_deposed) -> None:
                if is_deposed:
                    self.depose()
                if error:
                    raise error()

            self.next_case()
            leading = self.lead(self.stopped_by(stop, cleanup))
            expected = self.request(stop)
            if error is ZeroDivisionError and not (self.driver_class is DeferredDriver and isinstance(stop, str)):
                expected = error
            self.assertEqual((type(leading.result(20)), len(self.terms)), (expected, 1), (stop, error))
            if stop != "close":
                self.cluster.wait_for(lambda: not self.is_held())
            if stop != "close" or error is not ZeroDivisionError:
                self.assertEqual(len(self.lines), bool(error) and stop != "close", (stop, error, self.lines))

    @marks.long
    def test_last_write(self) -> None:
        """It renews the lease during the cleanup, whose fenced write succeeds, and then resigns."""

        async def cleanup(leadership: Any) -> None:
            renewals: list[object] = []
            self.cluster.before[f"POST /v1/leases/{leadership.lease}/keepalive"] = renewals.append
            await self.until(lambda: renewals)
            await awaited(lambda: self.client.set("position", "7", lock=leadership))

        stop = SystemExit if self.is_blocking else "cancel"
        leading = self.lead(self.stopped_by(stop, cleanup), ttl=2)
        expected = self.request(stop)
        self.assertIsInstance(leading.result(20), expected)
        self.assertEqual((self.run_call(lambda: self.client.get("position")), self.lines), ("7", []))
        self.cluster.wait_for(lambda: not self.is_held())

    def test_stop_in_an_outage(self) -> None:
        """It ends while the cleanup's write and the resignation get no leader."""
        self.patch(grants, "SETTLING_SECONDS", 0.05)
        self.refuse("PUT /v1/kv/k", errors.NoLeader)
        self.refuse("DELETE /v1/elections/e", errors.NoLeader)
        stop = SystemExit if self.is_blocking else "cancel"
        leading = self.lead(self.stopped_by(stop, lambda _: awaited(lambda: self.client.set("k", "v", timeout=0.1))))
        expected = self.request(stop)
        self.assertIsInstance(leading.result(20), expected)
        self.assertEqual([isinstance(error, errors.RequestTimeout) for _, error in self.lines], [True])

    def test_no_stops(self) -> None:
        """An inner cancellation or an exit that was handled is no stop. Each repeat is logged, one with a traceback."""

        async def work(_: Any) -> str:
            if len(self.terms) == 1:
                raise defer.FirstError(Failure(errors.Compacted(3)), 0)
            if len(self.terms) == 4:
                return "done"
            try:
                raise self.cancelled if len(self.terms) == 2 else SystemExit
            except BaseException as error:
                raise errors.Compacted(3) from error

        self.assertEqual(self.lead(work).result(20), "done")
        self.assertEqual([error is not None for _, error in self.lines], [True, False, False])

    def test_ignored_loss(self) -> None:
        """A function that continues after a loss is logged, and the next campaign waits for its end."""
        self.patch(lead_program, "STOP_SECONDS", 0.05)

        async def work(leadership: Any) -> None:
            if len(self.terms) == 1:
                self.depose()
                try:
                    await awaited(leadership.when_lost)
                finally:
                    await self.until(lambda: self.steps)

        leading = self.lead(work, ttl=1)
        self.cluster.wait_for(lambda: self.lines)
        self.assertRegex(self.lines[0][0], "still runs 0.05 s after it was asked to stop; the client waits")
        self.assertFalse(self.is_held())
        self.steps.append("end")
        self.assertEqual((leading.result(20), len(self.terms)), (None, 2))

    def test_each_loss_is_logged(self) -> None:
        """Losses in quick succession get a line each."""
        self.lead(lambda _: awaited(lambda: len(self.terms) < 3 and self.depose())).result(20)
        self.assertEqual(["has lost its leadership" in line for line, _ in self.lines], [True, True])

    def test_errors_name_the_lock(self) -> None:
        """An election's errors have its name, and in their messages the name that ``unlock`` takes."""
        held = self.run_call(self.election.campaign("me", ttl=90).campaign)
        refusal = self.fails(errors.LockHeld, self.election.campaign("other", wait=0).campaign)
        self.assertIn("the lock 'elections/e' is held", str(refusal))
        self.run_call(lambda: self.client.unlock("elections/e"))
        late = self.fails(errors.LockNotHeld, lambda: held.proclaim("v"))
        fenced = self.fails(errors.LockNotHeld, lambda: self.client.set("k", "v", lock=held))
        self.assertEqual((refusal.name, late.name, fenced.name), (b"e", b"e", b"elections/e"))
        for error in (late, fenced):
            self.assertIn("the lock 'elections/e' is not held", str(error))

    def test_own_close(self) -> None:
        """It returns the result of a function that resigns, closes the client, and completes its work."""

        async def work(leadership: Any) -> str:
            await awaited(leadership.resign)
            await awaited(self.client.close)
            await self.until(partial(next, iter((False, False, True))))
            return "done"

        self.assertEqual((self.lead(work).result(20), self.lines), ("done", []))

    def test_exports(self) -> None:
        """The flavour's module has the classes of its objects."""
        module = {AsyncioDriver: aio, BlockingDriver: sync, DeferredDriver: raftkv.client}[self.driver_class]
        self.assertEqual(set(deferred.__all__) - set(module.__all__) - {"ElectedService"}, set())
        self.assertIsInstance(self.lead(lambda own: awaited(lambda: own)).result(20), module.Leadership)


class RunTests(LeadingTestCase):
    """``run``."""

    def test_handover(self) -> None:
        """The end of the block waits for the last write, and resigns. The candidate can start again."""

        async def work(leadership: Any) -> None:
            try:
                self.steps.append(await awaited(lambda: leadership.wait_for_stop(0.001)))
                await awaited(leadership.wait_for_stop)
            finally:
                await awaited(lambda: self.client.increment("n", lock=leadership))

        first = self.run_in_background(work)
        self.cluster.wait_for(lambda: self.steps == [False])
        second = self.run_in_background()
        self.assertEqual((first.is_leader, second.is_leader), (True, False))
        self.assertEqual(self.run_call(self.election.info).leader.text, socket.gethostname())
        self.fails(errors.Conflict, first.start)
        self.leave(first)
        self.assertEqual((first.is_leader, self.run_call(lambda: self.client.get("n"))), (False, "1"))
        self.cluster.wait_for(lambda: second.is_leader)
        self.assertIs(self.run_call(first.start), first)
        self.run_call(second.stop)
        self.cluster.wait_for(lambda: first.is_leader)
        self.assertEqual(self.lines, [])

    @marks.long
    def test_waiting_candidate(self) -> None:
        """A candidate that stops leaves the queue, also right after its start."""
        leader = self.run_in_background()
        self.cluster.wait_for(lambda: leader.is_leader)
        waiting = self.run_in_background()
        self.cluster.wait_for(lambda: self.cluster.store.lock(b"elections/e").waiting)
        self.leave(waiting)

        async def start_and_stop() -> None:
            await awaited(waiting.start)
            await awaited(waiting.stop)

        self.run_call(self.plain(start_and_stop))
        self.leave(leader)
        self.cluster.wait_for(lambda: not self.is_held())
        self.assertEqual((len(self.terms), self.lines), (1, []))

    def test_refused_start(self) -> None:
        """It starts and stops without the cluster, logs each kind of refusal, and leads after the repair."""
        self.patch(grants, "SETTLING_SECONDS", 0.05)
        self.refuse("POST /v1/elections/e", errors.NoLeader)
        self.leave(self.run_in_background())
        candidate = self.run_in_background()
        for count, error in enumerate((errors.Unauthenticated(), errors.TooLarge("value")), 1):
            self.refuse("POST /v1/elections/e", error)
            self.cluster.wait_for(lambda count=count: len(self.lines) == count)
        self.cluster.before.clear()
        self.cluster.wait_for(lambda: candidate.is_leader)

    def test_repeats(self) -> None:
        """After any error, and after a return, it logs, resigns, and runs the function in a new term."""
        ends = [ZeroDivisionError(), ZeroDivisionError(), errors.BadRequest("no"), self.cancelled(), Interrupt(), None]

        async def work(leadership: Any) -> None:
            if not ends:
                await awaited(leadership.wait_for_stop)
            elif error := ends.pop(0):
                raise error

        self.run_in_background(work)
        self.cluster.wait_for(lambda: len({term.token for term in self.terms}) == 7)
        self.assertEqual([error is not None for _, error in self.lines], [True, False, True, True, True, False])
        self.assertIn("its function has returned", self.lines[-1][0])

    def test_loss_and_close(self) -> None:
        """A loss and the closing of the client both end the function's sleep; only the loss repeats it."""
        candidate = self.run_in_background(ttl=1)
        self.cluster.wait_for(lambda: self.terms)
        self.depose()
        self.cluster.wait_for(lambda: len(self.terms) == 2)
        self.run_call(self.client.close)
        self.leave(candidate)
        self.assertEqual((len(self.terms), len(self.lines), candidate.is_leader), (2, 1, False))
        self.fails(ClientClosed, candidate.start)

    def test_failed_cleanup(self) -> None:
        """A second stop does not interrupt the cleanup, whose error is logged and not raised."""

        async def work(leadership: Any) -> None:
            try:
                await awaited(leadership.wait_for_stop)
            finally:
                self.steps.append("cleanup")
                await self.until(lambda: "end" in self.steps)
                raise ZeroDivisionError

        candidate = self.run_in_background(work)
        self.cluster.wait_for(lambda: self.terms)
        first = self.driver.start(candidate.stop)
        self.cluster.wait_for(lambda: self.steps)
        second = self.driver.start(candidate.stop)
        self.assertIsNotNone(self.run_call(self.election.info).leader)
        self.assertFalse(first.done() or second.done())
        self.steps.append("end")
        self.assertEqual((first.result(20), second.result(20)), (None, None))
        self.assertEqual([type(error) for _, error in self.lines], [ZeroDivisionError])

    def test_own_stop(self) -> None:
        """The function can stop its own candidate."""
        candidate = self.election.run(self.counted(lambda _: awaited(candidate.stop)))
        self.enter(candidate)
        self.cluster.wait_for(lambda: self.terms and not self.is_held())
        self.leave(candidate)
        self.assertEqual((len(self.terms), self.lines), (1, []))

    def test_mistakes(self) -> None:
        """Invalid arguments fail at the call, and a candidate that is never started warns."""
        self.assertRaises(TypeError, self.election.run, None)
        self.assertRaises(errors.BadRequest, self.election.run, print, ttl="long")
        self.election.run(print)
        self.assertIn("run() had no effect", self.flushWarnings()[-1]["message"])


class ThreadTests(LeadingTestCase):
    """What only the blocking client has."""

    driver_class = BlockingDriver

    def test_fork(self) -> None:
        """A child neither leads nor stops the parent's run, and can start its own."""
        candidate = self.run_in_background()
        self.cluster.wait_for(lambda: self.terms)

        def child() -> bool:
            inherited = candidate.is_leader
            candidate.stop()
            with candidate:
                while not candidate.is_leader:
                    real_sleep(0.01)
            return inherited

        forked = Child(child)
        self.cluster.wait_for(lambda: self.cluster.store.lock(b"elections/e").waiting)
        self.client.set("k", "v", lock=self.terms[0])
        candidate.stop()
        self.assertIs(forked.result(), False)

    def test_exit_in_the_background(self) -> None:
        """``sys.exit`` in the function ends the run, which is logged."""
        self.run_in_background(lambda _: sys.exit(3))
        self.cluster.wait_for(lambda: self.lines and not self.is_held())
        self.assertEqual(self.lines, [("run() of the election 'e' has ended with SystemExit: 3", None)])

    def test_lead_during_an_exit(self) -> None:
        """An exit that the caller of ``lead`` is handling does not stop it."""

        async def work(_: Any) -> None:
            if len(self.terms) == 1:
                raise errors.DiskFull

        try:
            sys.exit()
        except SystemExit:
            self.election.lead(self.counted(work), "me")
        self.assertEqual(len(self.terms), 2)

    @marks.long
    def test_interrupted(self) -> None:
        """``lead`` resigns at whichever moment a signal handler raises, and leaves no fence behind."""
        for moment in itertools.count():
            try:
                at_moment(moment, interrupt, lambda: self.election.lead(id, "me", ttl=90))
            except Interrupt:
                self.cluster.wait_for(lambda: not self.is_held())
                self.assertEqual(SCOPES.get(), ())
            else:
                break
        self.assertGreater(moment, 10)

    def test_interrupted_at_the_end(self) -> None:
        """``lead`` resigns if a signal handler raises after the function, just before its end is announced."""

        def profile(frame, event, _):
            if event == "call" and frame.f_back.f_code is Task.end.__code__:
                interrupt()

        self.addCleanup(sys.setprofile, None)
        self.assertRaises(Interrupt, self.election.lead, lambda _: sys.setprofile(profile), "me", ttl=90)
        self.cluster.wait_for(lambda: not self.is_held())

    def test_levels(self) -> None:
        """The traceback of a temporary error is a warning, and that of the program's mistake an error."""
        with self.assertLogs("raftkv.client") as logs:
            for error in (errors.DiskFull(), ZeroDivisionError()):
                self.make()._runner.reporter.repeats("it", "has failed", error)
        found = [(record.levelno, record.exc_info[0]) for record in logs.records]
        self.assertEqual(found, [(logging.WARNING, errors.DiskFull), (logging.ERROR, ZeroDivisionError)])


class LoopTests(LeadingTestCase):
    """What only the client for asyncio has."""

    driver_class = AsyncioDriver

    def test_plain_function(self) -> None:
        """``run`` warns once of a function or method without ``async``, and calls it in each term."""

        def job(leadership: Any) -> None:
            self.terms.append(leadership)

        for work, name in ((job, "job"), (wraps(job)(lambda own: job(own)), "job"), (self.add_term, "add_term")):
            self.next_case()
            self.patch(lead_program.Recovery, "slow_down", lambda *_: asyncio.sleep(0))
            with mock.patch.object(logging.getLogger("raftkv.client"), "handle") as handle:
                candidate = self.enter(self.election.run(work))
                self.cluster.wait_for(lambda: len(self.terms) > 1)
                self.leave(candidate)
            ((record,),) = (call.args for call in handle.call_args_list)
            self.assertEqual(record.levelno, logging.WARNING)
            self.assertRegex(record.getMessage(), rf"\.{name}, which is not a coroutine function.*client.sync.KVClient")

    def add_term(self, leadership: Any) -> None:
        self.terms.append(leadership)

    def test_other_callables(self) -> None:
        """``run`` does not warn of a callable that is likely to return a coroutine."""

        class Job:
            async def __call__(self, _: Any) -> None: ...

        async def job(_: Any) -> None: ...

        def plain(_: Any) -> None: ...

        @wraps(plain)
        async def in_thread(leadership: Any) -> None:
            await asyncio.to_thread(plain, leadership)

        decorated = [wraps(inner)(lambda own, inner=inner: inner(own)) for inner in (job, in_thread)]
        mocks = [mock.AsyncMock(), mock.Mock(), mock.Mock(spec=job), mock.Mock(spec=self.until)]
        with mock.patch.object(logging.getLogger("raftkv.client"), "handle") as handle:
            for work in (job, self.until, Job(), in_thread, lambda own: job(own), partial(plain), *decorated, *mocks):
                self.run_call(self.election.run(work).stop)
                handle.assert_not_called()

    def test_end_of_the_loop(self) -> None:
        """When ``asyncio.run`` cancels all tasks, the cleanup completes, and the candidate resigns."""

        async def main() -> None:
            cleanup = lambda own: self.client.set("k", "v", lock=own)  # noqa: E731
            await self.election.run(self.counted(self.stopped_by("cancel", cleanup))).start()
            await self.until(lambda: self.terms)

        asyncio.run(main())
        self.assertEqual((bool(self.cluster.store.get(b"k")), self.is_held(), self.lines), (True, False, []))

    def test_exit(self) -> None:
        """``sys.exit`` in the function ends the program after the resignation."""

        async def main() -> None:
            async with self.election.run(lambda _: sys.exit(3)):
                await asyncio.sleep(20)

        self.assertEqual((self.assertRaises(SystemExit, asyncio.run, main()).code, self.is_held()), (3, False))

    def test_close_during_a_stop(self) -> None:
        """A cancelled ``lead`` resigns even if the program closes the client without waiting for it."""

        async def main(turns: int) -> None:
            leading = asyncio.create_task(self.election.lead(self.counted(lambda _: asyncio.sleep(90)), "me", ttl=90))
            await self.until(lambda: self.terms)
            for _ in range(turns):
                leading.cancel()  # in each turn, as anyio does
                await asyncio.sleep(0)
            await self.client.close()

        for module in (call_runner, grants):
            self.patch(module, "SETTLING_SECONDS", 20)
        for turns in range(1, 10):
            self.next_case()
            asyncio.run(main(turns))
            self.assertEqual((self.is_held(), self.lines), (False, []), turns)

    def cancelled_block(self, cleanup: Any, *, is_cancelled: bool = True) -> None:
        """End the block of ``run``, and cancel its task in each turn from then on, as anyio does."""

        async def block() -> None:
            async with self.client, self.election.run(self.counted(self.stopped_by("cancel", cleanup))):
                await self.until(lambda: self.terms)
                self.steps.append("leads")
                if is_cancelled:
                    await asyncio.Event().wait()

        async def main() -> None:
            task = asyncio.create_task(block())
            await self.until(lambda: self.steps)
            while task.cancel():
                await asyncio.sleep(0)
            self.steps.append("cancelled" if task.cancelled() else "returned")

        asyncio.run(main())

    def test_repeated_cancellation(self) -> None:
        """The end of a cancelled block waits for the cleanup and the resignation, in spite of further cancellations."""
        self.patch(lead_program, "STOP_SECONDS", 20)
        self.cancelled_block(lambda _: self.client.set("checkpoint", "42"))
        self.assertIsNotNone(self.cluster.store.get(b"checkpoint"))
        self.assertFalse(self.is_held())
        self.assertEqual(self.steps, ["leads", "cancelled"])

    def test_repeated_cancellation_of_a_slow_cleanup(self) -> None:
        """Further cancellations end that wait after a time."""
        self.patch(lead_program, "STOP_SECONDS", 0.01)
        self.patch(call_runner, "SETTLING_SECONDS", 0.01)
        self.cancelled_block(lambda _: asyncio.Event().wait())
        self.assertEqual(self.steps, ["leads", "cancelled"])

    def test_cancellation_after_the_block(self) -> None:
        """After any other end of the block, a cancellation ends the wait at once."""
        self.patch(lead_program, "STOP_SECONDS", 600)
        self.patch(call_runner, "SETTLING_SECONDS", 0.01)
        self.cancelled_block(lambda _: asyncio.Event().wait(), is_cancelled=False)
        self.assertEqual(self.steps, ["leads", "cancelled"])

    @marks.long
    def test_anyio(self) -> None:
        """When a task group of anyio is cancelled, the shielded cleanups of ``run`` and ``every`` can write."""
        require_package("anyio")
        import anyio

        async def work(leadership: Any) -> None:
            self.terms.append(leadership)
            try:
                await anyio.sleep_forever()
            finally:
                with anyio.CancelScope(shield=True):
                    await anyio.sleep(0.05)
                    await self.client.increment("checkpoints")

        async def block() -> None:
            async with self.client, self.election.run(work), self.client.election("job").every(1, work):
                await anyio.sleep_forever()

        async def main() -> None:
            async with anyio.create_task_group() as group:
                group.start_soon(block)
                await self.until(lambda: len(self.terms) == 2)
                group.cancel_scope.cancel()

        anyio.run(main)
        self.assertEqual(self.run_call(partial(self.make().get, "checkpoints")), "2")

    def test_slow_cleanup(self) -> None:
        """A slow cleanup is logged, and interrupted only by a second cancellation."""
        self.patch(lead_program, "STOP_SECONDS", 0.01)
        leading = self.lead(self.stopped_by("cancel", lambda own: own.when_lost(60)))
        self.request("cancel")
        self.cluster.wait_for(lambda: self.lines)
        self.assertIsNotNone(self.run_call(self.election.info).leader)
        expected = self.request("cancel")
        self.assertIsInstance(leading.result(20), expected)

    def test_handled_cancellation(self) -> None:
        """``lead`` passes on the message of its cancellation, and returns the result of a function that handles it."""

        async def work(_: Any) -> Any:
            try:
                await self.until(bool)
            except asyncio.CancelledError as error:
                return error.args

        leading = self.lead(work)
        self.cluster.wait_for(lambda: self.terms)
        self.run_call(lambda: self.cancel("reload"))
        self.assertEqual(leading.result(20), ("reload",))

    def test_close_after_resignation(self) -> None:
        """Closing the client also ends a function that has resigned, and does not return."""
        self.patch(lead_program, "STOP_SECONDS", 0.01)

        async def work(leadership: Any) -> None:
            self.steps.append(await leadership.resign())
            await self.until(bool)

        leading = self.lead(work)
        self.cluster.wait_for(lambda: self.steps)
        expected = self.request("close")
        self.assertIsInstance(leading.result(20), expected)


in_all_flavours(globals(), LeadTests, RunTests)
del LeadingTestCase
