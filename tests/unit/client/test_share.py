"""``share``, with the same cases in all flavours."""

import asyncio
import json
import sys
import time
from collections import Counter
from typing import Any

from twisted.internet.task import deferLater

from raftkv import errors
from raftkv.client.recipes import lead_program, share_program
from raftkv.client.routing import policy
from raftkv.kvstore import commands
from tests import marks
from tests.unit.client.flavour_drivers import AsyncioDriver, BlockingDriver, DeferredDriver, awaited, in_all_flavours
from tests.unit.client.forking import Child
from tests.unit.client.logged_case import LoggedTestCase

ELECTIONS = "/v1/elections/p"


class ShareTestCase(LoggedTestCase):
    """Workers with the prefix ``p/``. Their functions are written once, as coroutines.

    :ivar starts: the worker, the partition and the leadership of each call.
    :ivar running: the worker and the partition of each function that runs.
    """

    def setUp(self) -> None:
        super().setUp()
        self.patch(share_program, "_BEHIND_SECONDS", 0.01)
        self.starts: list[tuple[str, Any, Any]] = []
        self.running: list[tuple[str, Any]] = []
        self.is_over = False

    async def until(self, condition: Any) -> None:
        """Wait within a function, in spite of cancellations, but not after the end of the test."""
        while not condition() and not self.is_over:
            if self.driver_class is DeferredDriver:
                await deferLater(self.driver.reactor, 0.005)
            else:
                await awaited(lambda: (time if self.is_blocking else asyncio).sleep(0.005))

    async def wait(self, partition: Any, leadership: Any) -> None:
        await awaited(leadership.wait_for_stop)

    def function(self, label: str, body: Any) -> Any:
        async def work(partition: Any, leadership: Any) -> None:
            self.starts.append((label, partition, leadership))
            self.running.append((label, partition))
            try:
                await (body or self.wait)(partition, leadership)
            finally:
                self.running.remove((label, partition))

        def blocking(*arguments: Any) -> None:
            next(work(*arguments).__await__(), None)

        return blocking if self.is_blocking else work

    def with_cleanup(self, cleanup: Any) -> Any:
        async def body(partition: Any, leadership: Any) -> None:
            try:
                await self.wait(partition, leadership)
            finally:
                await cleanup(partition, leadership)

        return body

    def worker(self, label: str, partitions: Any = 6, body: Any = None, client: Any = None, ttl: float = 90) -> Any:
        client = client or self.make()
        worker = client.share("p/", partitions, self.function(label, body), ttl=ttl, label=label)
        self.addCleanup(self.run_call, worker.stop)
        self.addCleanup(setattr, self, "is_over", True)
        return self.enter(worker)

    def holders(self) -> dict[str, str]:
        """Return the label of each partition's holder."""
        locks = self.all_of(self.client.locks())
        return {each.name.removeprefix("elections/p/"): each.label for each in locks if "/workers/" not in each.name}

    def wait_for_shares(self, **sizes: int) -> dict[Any, str]:
        """Wait until the workers run so many functions; return the worker of each partition."""

        def is_settled() -> bool:
            running = self.running.copy()
            return Counter(label for label, _ in running) == sizes and len(dict(map(reversed, running))) == len(running)

        self.cluster.wait_for(is_settled)
        return {partition: label for label, partition in self.running}

    def requests(self, method: str, *, of_workers: bool = False) -> list[Any]:
        found = [each for each in self.cluster.seen if each.line.startswith(f"{method} {ELECTIONS}")]
        return [each for each in found if ("workers" in each.line) == of_workers]

    def own_election(self) -> str:
        (name,) = [each.name for each in self.all_of(self.client.locks()) if "/workers/" in each.name]
        return name

    def unlock(self, name: str) -> None:
        self.cluster.apply(commands.unlock(name.encode()))


class SharingTests(ShareTestCase):
    def test_join_and_stop(self) -> None:
        """A join or a stop moves only that worker's share. Each worker has one lease, and a stop leaves nothing."""
        first = self.worker("a", 40)
        self.wait_for_shares(a=40)
        second = self.worker("b", 40)
        self.wait_for_shares(a=20, b=20)
        third = self.worker("c", 40)
        before = self.wait_for_shares(a=14, b=13, c=13)
        self.assertEqual(len(self.starts), 40 + 20 + 13)
        self.assertEqual(self.holders(), {str(partition): label for partition, label in before.items()})
        self.assertEqual(len(self.all_of(self.client.leases())), 3)
        self.assertTrue(first.is_leader)
        self.leave(first)
        self.assertFalse(first.is_leader)
        self.wait_for_shares(b=20, c=20)
        self.assertEqual(len(self.starts), 40 + 20 + 13 + 14)
        self.leave(second)
        self.leave(third)
        self.assertEqual(self.all_of(self.client.leases()), [])
        self.assertEqual(self.warnings + self.errors, [])

    def test_names(self) -> None:
        """Workers that disagree cover all partitions. Each gets names or numbers, as it has given them."""
        self.worker("a", ["x y", "ü/1"])
        self.worker("b", 1)
        self.assertEqual(self.wait_for_shares(a=2, b=1), {"x y": "a", "ü/1": "a", 0: "b"})

    def test_invalid_arguments(self) -> None:
        """They are refused by the call itself."""
        work = self.function("a", None)
        self.assertRaises(errors.BadRequest, self.client.share, "p/", 0, work)
        self.assertRaises(errors.BadRequest, self.client.share, "", 1, work)
        self.assertRaises(errors.BadRequest, self.client.share, "p/", 1, work, ttl=0)
        self.assertRaises(TypeError, self.client.share, "p/", 1, None)

    def test_last_write(self) -> None:
        """A cleanup's write succeeds when its partition moves, and at a stop."""
        client = self.make()
        worker = self.worker("a", 2, self.with_cleanup(lambda *_: awaited(lambda: client.increment("last"))), client)
        self.wait_for_shares(a=2)
        self.worker("b", 2)
        self.wait_for_shares(a=1, b=1)
        self.leave(worker)
        self.assertEqual(self.stored("last"), "2")

    def test_stop_with_one_request(self) -> None:
        """A worker whose functions are quick releases no single partition."""
        self.patch(share_program, "_SLOW_SECONDS", 60)
        worker = self.worker("a", 40)
        self.wait_for_shares(a=40)
        self.cluster.seen.clear()
        self.leave(worker)
        self.assertEqual(len(self.cluster.seen), 1)
        self.assertEqual(self.holders(), {})

    def test_slow_functions(self) -> None:
        """Slow functions delay only their own partitions. The offer is withdrawn before the first release."""
        finish: list[None] = []
        cleanup = lambda partition, _: self.until(lambda: finish or partition >= 20)  # noqa: E731
        worker = self.worker("a", 30, self.with_cleanup(cleanup))
        self.wait_for_shares(a=30)
        self.cluster.seen.clear()
        stopping = self.driver.start(worker.stop)
        self.cluster.wait_for(lambda: self.requests("DELETE"))
        self.assertEqual(json.loads(json.loads(self.cluster.seen[0].request.body)["value"]), {"partitions": 0})
        self.worker("b", 30)
        self.wait_for_shares(a=20, b=10)
        self.assertFalse(stopping.done())
        finish.append(None)
        self.wait_for_shares(b=30)

    def test_claims_at_a_time(self) -> None:
        """At most 16 claims are pending."""
        held = []
        self.patch(self.cluster, "_trouble_for", lambda line: held.append(line) or "hang" if is_claim(line) else None)
        worker = self.worker("a", 100, client=self.make(attempt_timeout=600, timeout=600))
        self.cluster.wait_for(lambda: len(held) >= 16)
        self.store("elections/p/other", "wakes the worker")
        self.leave(worker)
        self.assertEqual(len(held), 16)

    def test_pending_claims(self) -> None:
        """Pending claims count as won. So a worker does not exceed its share if the plan gives it other partitions."""
        older = self.enter(self.client.election("p/workers/older").campaign('{"partitions": 4}'))
        self.patch(self.cluster, "_trouble_for", lambda line: "hang" if is_claim(line) else None)
        client = self.make(attempt_timeout=600, timeout=600)
        worker = self.worker("a", 4, client=client)
        self.cluster.wait_for(lambda: len(self.requests("POST")) == 2)  # for 2 and 3
        self.enter(self.client.election("p/workers/younger").campaign('{"partitions": 4}'))
        revision = self.run_call(lambda: older.proclaim('{"partitions": 0}'))  # so that 0 and 1 come first
        self.cluster.wait_for(lambda: worker._program._lead.cache.revision >= revision)
        self.run_call(client.status)  # in which the worker makes its plan
        self.leave(worker)
        self.assertEqual(len(self.requests("POST")), 2)

    def test_stops_at_a_time(self) -> None:
        """At most 16 functions are asked to stop at a time, unless they are slow."""
        self.patch(share_program, "_SLOW_SECONDS", 60)
        asked, finish, most = set(), [], []

        async def cleanup(partition: int, _: Any) -> None:
            asked.add(partition)
            most.append(len(asked))
            await self.until(lambda: finish)
            asked.remove(partition)

        self.worker("a", 60, self.with_cleanup(cleanup))
        self.wait_for_shares(a=60)
        self.worker("b", 60)
        self.cluster.wait_for(lambda: len(asked) >= 16)
        finish.append(None)
        self.wait_for_shares(a=30, b=30)
        self.assertEqual(max(most), 16)

    def test_released_partition(self) -> None:
        """After ``unlock``, the function is stopped and its writes are refused. ``lost`` shows only the lease."""
        client, refused = self.make(), []

        async def cleanup(partition: int, leadership: Any) -> None:
            try:
                await awaited(lambda: client.set("late", "write"))
            except errors.LockNotHeld:
                refused.append(leadership.lost)

        self.worker("a", 2, self.with_cleanup(cleanup), client)
        self.wait_for_shares(a=2)
        self.unlock("elections/p/1")
        self.cluster.wait_for(lambda: len(self.starts) == 3)
        self.assertEqual(refused, [False])
        self.assertEqual(self.starts[2][1], 1)
        self.assertIn("'p/1' has lost its leadership", self.warnings[0])

    def test_hung_function(self) -> None:
        """``unlock`` takes a partition from a function that does not end, even without another worker."""
        self.patch(share_program, "STOP_SECONDS", 0.05)
        self.worker("a", 1, self.with_cleanup(lambda *_: self.until(lambda: False)))
        self.wait_for_shares(a=1)
        self.unlock("elections/p/0")
        self.cluster.wait_for(lambda: len(self.starts) == 2)
        self.assertEqual(self.running, [("a", 0), ("a", 0)])
        self.assertGreater(self.starts[1][2].token, self.starts[0][2].token)

    def hang_once(self, finish: list[None]) -> Any:
        """Return a worker with two partitions, whose first function for 0 has outlasted ``unlock``."""
        self.patch(share_program, "STOP_SECONDS", 0.05)
        first = lambda: next(leadership for _, partition, leadership in self.starts if partition == 0)  # noqa: E731
        cleanup = lambda _, leadership: self.until(lambda: finish or leadership is not first())  # noqa: E731
        worker = self.worker("a", 2, self.with_cleanup(cleanup))
        self.wait_for_shares(a=2)
        self.unlock("elections/p/0")
        self.cluster.wait_for(lambda: len(self.starts) == 3)
        return worker

    def test_stop_beside_a_hung_function(self) -> None:
        """A stop that waits for a function without a partition still releases the partitions."""
        self.driver.start(self.hang_once([]).stop)
        self.cluster.wait_for(lambda: not any(map(self.cluster.store.lock, (b"elections/p/0", b"elections/p/1"))))

    def test_late_end_of_a_hung_function(self) -> None:
        """It is no failure of the partition."""
        finish: list[None] = []
        self.hang_once(finish)
        finish.append(None)
        self.wait_for_shares(a=2)
        self.worker("b", 2)
        self.wait_for_shares(a=1, b=1)
        self.assertEqual([each for each in self.warnings if "after a pause" in each] + self.errors, [])

    def test_deleted_key(self) -> None:
        """If a partition's key is deleted while its lock stays, it starts again with a new token."""
        self.worker("a", 1)
        self.wait_for_shares(a=1)
        self.run_call(lambda: self.client.delete("elections/p/0"))
        self.cluster.wait_for(lambda: len(self.starts) == 2)
        self.assertGreater(self.starts[1][2].token, self.starts[0][2].token)

    def test_lost_release(self) -> None:
        """A partition whose release has failed still moves, and its function does not run again meanwhile."""
        self.worker("a", 2)
        self.wait_for_shares(a=2)
        self.patch(self.cluster, "before", Refusals(lambda line: line.startswith("DELETE"), errors.DiskFull()))
        self.worker("b", 2)
        self.cluster.wait_for(lambda: self.requests("DELETE"))
        self.cluster.before = {}
        self.wait_for_shares(a=1, b=1)
        self.assertEqual(len(self.starts), 3)

    def test_beside_run(self) -> None:
        """A partition that ``run`` holds stays there until its end."""
        leadership = self.enter(self.client.election("p/0").campaign("old"))
        self.worker("a", 3)
        self.assertEqual(set(self.wait_for_shares(a=2)), {1, 2})
        self.run_call(leadership.resign)
        self.wait_for_shares(a=3)

    def test_lost_lease(self) -> None:
        """After a loss, the worker resigns before its functions have ended, and then returns with a new ID."""
        finish: list[None] = []
        self.worker("a", 3, self.with_cleanup(lambda *_: self.until(lambda: finish)))
        self.wait_for_shares(a=3)
        name = self.own_election()
        self.run_call(lambda: self.client.delete(name))  # the lease stays, as after an outage
        self.cluster.wait_for(lambda: self.cluster.store.lock(b"elections/p/0") is None)
        self.assertEqual(len(self.running), 3)
        finish.append(None)
        self.cluster.wait_for(lambda: len(self.starts) == 6)
        self.assertNotEqual(self.own_election(), name)

    def test_loss_is_reported(self) -> None:
        """``lost`` shows a loss that the cache has revealed. The log has one line, and none for the refused writes."""
        client, refused = self.make(), []

        async def cleanup(partition: int, leadership: Any) -> None:
            await self.until(lambda: leadership.lost or len(self.starts) > 3)
            refused.append(partition)
            await awaited(lambda: client.set("late", "write") if partition else 1 / 0)

        self.worker("a", 3, self.with_cleanup(cleanup), client)
        self.wait_for_shares(a=3)
        self.unlock(self.own_election())
        self.cluster.wait_for(lambda: len(self.starts) == 6)
        self.assertEqual(sorted(refused), [0, 1, 2])
        self.assertIn("'p/' has lost its leadership", self.warnings[0])
        self.assertEqual([each.rpartition(": ")[2] for each in self.warnings[1:]], ["division by zero"])

    def test_loss_during_a_stop(self) -> None:
        """A worker that is lost while its stop waits for a function does not keep its lease alive."""
        self.patch(share_program, "_SLOW_SECONDS", 60)
        worker = self.worker("a", 2, self.with_cleanup(lambda *_: self.until(lambda: False)), ttl=2)
        self.wait_for_shares(a=2)
        name = self.own_election()
        self.driver.start(worker.stop)
        self.cluster.wait_for(lambda: worker._program._is_stopping)
        self.run_call(lambda: self.client.delete(name))
        self.cluster.wait_for(lambda: all(leadership.lost for *_, leadership in self.starts))

    def test_no_offer_without_the_cache(self) -> None:
        """A worker that cannot read the keys offers nothing, and logs the cause once."""
        self.refuse("GET /v1/kv", errors.Forbidden("needs the right read"))
        self.worker("a")
        self.cluster.wait_for(lambda: sum(each.line == "GET /v1/kv" for each in self.cluster.seen) > 2)
        self.assertEqual(self.requests("POST", of_workers=True), [])
        self.assertEqual(self.warnings, ["share() of 'p/' is refused, and is tried again: needs the right read"])
        self.cluster.before.clear()
        self.wait_for_shares(a=6)

    @marks.long
    def test_stale_cache(self) -> None:
        """A worker whose cache receives no changes leaves, although it can renew its lease."""
        self.patch(share_program, "_MIN_STALE_SECONDS", 0)
        self.patch(share_program, "_CHECK_SECONDS", 0.05)
        self.worker("a", 2, ttl=2)
        self.wait_for_shares(a=2)
        self.refuse("GET /v1/watch", errors.NoLeader())
        self.cluster.break_streams()
        self.cluster.wait_for(lambda: self.cluster.store.lock(b"elections/p/0") is None)
        self.cluster.before.clear()
        self.cluster.wait_for(lambda: len(self.starts) == 4)

    def test_failure(self) -> None:
        """A function that fails or returns starts again with a new token, and the others go on."""

        async def body(partition: int, leadership: Any) -> None:
            count = [each for _, each, _ in self.starts].count(0)
            if partition == 0 and count == 1:
                raise ZeroDivisionError
            if partition or count > 2:
                await self.wait(partition, leadership)

        self.worker("a", 2, body)
        self.cluster.wait_for(lambda: len(self.starts) == 4)
        self.wait_for_shares(a=2)
        self.assertEqual(len({leadership.token for *_, leadership in self.starts}), 4)
        self.assertEqual([type(error) for _, error in self.errors], [ZeroDivisionError])
        self.assertRegex(self.warnings[0], "'p/0' campaigns again after a pause, since its function has returned")
        self.assertEqual(self.requests("PUT", of_workers=True), [])

    def test_failing_worker(self) -> None:
        """A worker that keeps failing gives up the failing partitions, and keeps those that run."""
        broken: list[int] = []

        async def body(partition: int, leadership: Any) -> None:
            await self.until(lambda: partition in broken or (self.is_blocking and leadership.wait_for_stop(0)))
            if partition in broken:
                raise ZeroDivisionError

        self.worker("a", 8, body)
        self.wait_for_shares(a=8)
        self.worker("b", 8)
        kept, *failing = [each for each, label in self.wait_for_shares(a=4, b=4).items() if label == "a"]
        broken += failing
        self.assertEqual(self.wait_for_shares(a=1, b=7)[kept], "a")
        self.assertEqual([partition for _, partition, _ in self.starts].count(kept), 1)
        self.assertEqual(sum("keeps failing" in each for each in self.warnings), 1)

    def fail_three_times(self) -> None:
        async def body(partition: int, leadership: Any) -> None:
            if len(self.starts) > 3:
                await self.wait(partition, leadership)

        self.worker("a", 1, body)
        self.cluster.wait_for(lambda: len(self.starts) == 4)

    def test_slow_failures(self) -> None:
        """Failures count even if the function runs for longer each time than the pauses remember."""
        self.patch(policy, "_QUIET_SECONDS", -1)
        self.fail_three_times()
        self.assertEqual(sum("keeps failing" in each for each in self.warnings), 1)

    def test_rare_failures(self) -> None:
        """Failures that are far apart cause no rest."""
        self.patch(share_program, "_FAILURES_SECONDS", 0)
        self.fail_three_times()
        self.assertEqual(sum("keeps failing" in each for each in self.warnings), 0)

    def test_end_of_a_rest(self) -> None:
        """A lone worker keeps trying, and after its rest it takes its share again."""
        self.patch(share_program, "_REST_TTLS", 0.002)

        async def body(partition: int, leadership: Any) -> None:
            if len(self.starts) > 8:
                await self.wait(partition, leadership)

        self.worker("a", 2, body)
        self.cluster.wait_for(lambda: len(self.starts) == 10)
        name = self.own_election()
        self.cluster.wait_for(lambda: self.requests("PUT", of_workers=True) and "resting" not in self.stored(name))

    def test_refused_claims(self) -> None:
        """A worker leaves the partitions that it may not claim to the others."""
        self.patch(self.cluster, "before", Refusals(is_claim, errors.Forbidden("needs the right lock"), label="a"))
        self.worker("a", 4)
        self.worker("b", 4)
        self.wait_for_shares(b=4)
        self.assertEqual(sum("needs the right lock" in each for each in self.warnings), 1)

    def test_closed_client(self) -> None:
        """Closing the client stops each function, and does not interrupt its cleanup."""
        client, finish, done = self.make(), [], []

        async def cleanup(partition: int, _: Any) -> None:
            await self.until(lambda: finish)
            done.append(partition)

        worker = self.worker("a", 3, self.with_cleanup(cleanup), client)
        self.wait_for_shares(a=3)
        self.run_call(client.close)
        stopping = self.driver.start(worker.stop)
        self.cluster.wait_for(lambda: worker._program._is_stopping)
        finish.append(None)
        stopping.result(20)
        self.assertEqual(sorted(done), [0, 1, 2])
        self.assertEqual(self.warnings + self.errors, [])

    def test_stop_within_a_function(self) -> None:
        """``stop()`` within a function does not wait for that function itself."""
        workers: list[Any] = []

        async def body(partition: int, leadership: Any) -> None:
            await self.until(lambda: workers and len(self.starts) == 2)
            await (self.wait(partition, leadership) if partition else awaited(workers[0].stop))

        workers.append(self.worker("a", 2, body))
        self.cluster.wait_for(lambda: len(self.starts) == 2 and self.cluster.store.lock(b"elections/p/0") is None)
        self.cluster.wait_for(lambda: not self.running and not workers[0].is_leader)

    def test_start_again(self) -> None:
        """A stopped worker can be started again."""
        worker = self.worker("a", 2)
        self.wait_for_shares(a=2)
        self.leave(worker)
        self.enter(worker)
        self.wait_for_shares(a=2)


class LoopTests(ShareTestCase):
    """What only the client for asyncio has."""

    driver_class = AsyncioDriver

    def share(self, body: Any = None) -> Any:
        cleanup = lambda _, leadership: self.client.increment("last", lock=leadership)  # noqa: E731
        return self.client.share("p/", 20, self.function("a", body or self.with_cleanup(cleanup)), ttl=90)

    def assert_has_left(self) -> None:
        self.client = self.make()
        self.assertEqual(self.stored("last"), "20")
        self.assertEqual(self.all_of(self.client.leases()), [])
        self.assertEqual(self.warnings + self.errors, [])

    def test_end_of_the_loop(self) -> None:
        """When ``asyncio.run`` cancels all tasks, each cleanup completes, and the worker resigns."""

        async def main() -> None:
            await self.share().start()
            await self.until(lambda: len(self.running) == 20)

        asyncio.run(main())
        self.assert_has_left()

    def test_repeated_cancellation(self) -> None:
        """So it does if the block is cancelled in each turn, as by anyio."""
        self.patch(lead_program, "STOP_SECONDS", 60)

        async def block() -> None:
            async with self.client, self.share():
                await asyncio.Event().wait()

        async def main() -> None:
            task = asyncio.create_task(block())
            await self.until(lambda: len(self.running) == 20)
            while task.cancel():
                await asyncio.sleep(0)

        asyncio.run(main())
        self.assert_has_left()

    def test_exit(self) -> None:
        """``sys.exit`` in one function ends the program after the resignation."""

        async def main() -> None:
            async with self.share(lambda *_: sys.exit(3)):
                await asyncio.sleep(20)

        self.assertEqual(self.assertRaises(SystemExit, asyncio.run, main()).code, 3)
        self.assertEqual(self.all_of(self.make().leases()), [])


class ForkTests(ShareTestCase):
    driver_class = BlockingDriver

    def test_fork(self) -> None:
        """The parent keeps its partitions when a child leaves the block. The child can start a worker of its own."""
        worker = self.worker("a", 4)
        self.wait_for_shares(a=4)

        def child() -> int:
            worker.stop()
            self.running.clear()
            with worker:
                while len(self.running) < 2:
                    time.sleep(0.01)
                return len(self.running)

        self.assertEqual(Child(child).result(), 2)
        self.cluster.wait_for(lambda: len(self.starts) == 6)
        self.wait_for_shares(a=4)


class Refusals:
    """In place of a fake cluster's ``before``: answers some requests with an error.

    :param label: of the worker whose requests are meant; empty for all.
    """

    def __init__(self, is_meant: Any, error: Exception, label: str = "") -> None:
        self.is_meant, self.error, self.label = is_meant, error, label

    def get(self, line: str, default: Any) -> Any:
        def refuse(request: Any) -> None:
            if self.label in ("", request.headers.get("x-label")):
                raise self.error

        return refuse if self.is_meant(line) else default


def is_claim(line: str) -> bool:
    return line.startswith(f"POST {ELECTIONS}") and "workers" not in line


in_all_flavours(globals(), SharingTests)
del ShareTestCase
