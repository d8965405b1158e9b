"""``update`` and ``update_many``, in every client."""

import inspect
from functools import partial
from typing import Any

from twisted.internet.defer import CancelledError, Deferred

from raftkv import errors
from raftkv.client import DELETE, ClientClosed
from raftkv.client.recipes.update_queues import UpdateQueues
from raftkv.kvstore import commands
from tests import marks
from tests.unit.client import native_cases
from tests.unit.client.fakecluster import GUARD_SECONDS
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.logged_case import LoggedTestCase


def plus_one(text: str | None) -> str:
    return str(int(text or 0) + 1)


def move(texts: dict[str, str | None]) -> dict[str, Any]:
    return {"a": DELETE, "b": texts["a"]}


class UpdateTests(FlavouredTestCase):
    """The flavours."""

    def test_concurrent(self) -> None:
        """No concurrent update is lost or doubled, even if a response is lost, and each returns its record."""
        self.cluster.plan("lose answer", "PUT")
        calls = [self.driver.start(lambda: self.client.update("n", plus_one, timeout=60)) for _ in range(8)]
        records = sorted((call.result(60) for call in calls), key=lambda record: record.version)
        self.assertEqual([record.text for record in records], list("12345678"))
        self.assertEqual(records[-1], self.run_call(lambda: self.client.get_record("n")))

    @marks.long.only_in("Blocking", "Deferred")
    def test_no_competition(self) -> None:
        """Concurrent updates of one key by one client need one attempt each."""
        calls = [self.driver.start(lambda: self.client.update("n", plus_one, timeout=120)) for _ in range(200)]
        self.assertEqual(sorted(int(call.result(120).text) for call in calls), list(range(1, 201)))
        self.assertEqual(sum(seen.line == "PUT /v1/kv/n" for seen in self.cluster.seen), 200)

    @marks.long.only_in("Deferred")
    def test_nested(self) -> None:
        """An update within the function of another one does not wait for that one."""

        async def after(inner: Any) -> str:
            await inner
            return "overtaken"

        def outer(text: str | None) -> Any:
            if text is not None:
                return text + "0"
            inner = self.client.update("n", plus_one, timeout=600)
            return after(inner) if inspect.isawaitable(inner) else "overtaken"

        self.assertEqual(self.run_call(lambda: self.client.update("n", outer)).text, "10")

    def test_closed_while_queued(self) -> None:
        """Closing the client ends a queued update, even if the one before it keeps its turn."""
        with self.client._runner.single(UpdateQueues).joined([b"n"]) as [(queue, _)]:
            waiting = self.driver.start(lambda: self.client.update("n", plus_one, timeout=600))
            self.cluster.wait_for(lambda: len(queue.turns) == 2)
            self.run_call(self.client.close)
            self.assertRaises(ClientClosed, waiting.result, GUARD_SECONDS)

    def test_expiry(self) -> None:
        """A key keeps its expiry. If it expires during the update, the function gets ``None``."""
        lease = self.run_call(lambda: self.client.set("n", "5", ttl=10)).lease
        self.assertEqual(self.run_call(lambda: self.client.update("n", plus_one)).lease, lease)
        self.cluster.before["PUT /v1/kv/n"] = lambda _: self.cluster.advance(11)
        record = self.run_call(lambda: self.client.update("n", plus_one))
        self.assertEqual((record.text, record.lease), ("1", 0))

    def test_failures(self) -> None:
        """An error of the function, or a result that is no value, writes nothing."""
        self.fails(ZeroDivisionError, lambda: self.client.update("n", lambda _: 1 / 0))
        self.fails(TypeError, lambda: self.client.update("n", lambda _: None))
        self.assertEqual(self.cluster.store.revision, 0)


def transfer(texts: dict[str, str | None]) -> dict[str, str]:
    return {"a": str(int(texts["a"] or 0) - 1), "b": plus_one(texts["b"])}


class UpdateManyTests(LoggedTestCase):
    """Several keys, in the flavours."""

    def test_concurrent(self) -> None:
        """Each transfer of several clients is applied once, also if a response is lost, and sees one revision."""
        sums = set()

        def noted(texts: dict[str, str | None]) -> dict[str, str]:
            sums.add(sum(int(text or 0) for text in texts.values()))
            return transfer(texts)

        self.cluster.plan("lose answer", "POST /v1/txn")
        calls = [
            self.driver.start(partial(client.update_many, keys, noted, timeout=120))
            for client in (self.client, self.make())
            for keys in (["a", "b"], ["b", "a"]) * 3
        ]
        last = max((call.result(120) for call in calls), key=lambda records: records["b"].version)
        self.assertEqual(list(map(self.stored, "ab")), ["-12", "12"])
        self.assertEqual(sums, {0})
        self.assertEqual(last["a"], self.run_call(lambda: self.client.get_record("a")))

    def test_key_that_is_only_read(self) -> None:
        """A write of such a key repeats the function, even if the key was missing."""

        def copy(texts: dict[str, str | None]) -> dict[str, str]:
            if texts["limit"] is None:
                self.store("limit", "5")
            return {"a": texts["limit"] or "none"}

        self.assertEqual(list(self.run_call(lambda: self.client.update_many(["limit", "a"], copy))), ["a"])
        self.assertEqual(self.stored("a"), "5")

    def test_expiry(self) -> None:
        """Each key keeps its own expiry, or its lack of one."""
        lease = self.run_call(lambda: self.client.set("a", "5", ttl=10)).lease
        self.run_call(lambda: self.client.update_many(["a", "b"], transfer))
        self.assertEqual([each.lease for each in self.run_call(lambda: self.client.get_many(["a", "b"]))], [lease, 0])

    def test_delete(self) -> None:
        """A key moves in one revision. The deleted one has a record without a version."""
        self.store("a", "1")
        records = self.run_call(lambda: self.client.update_many(["a", "b"], move))
        self.assertEqual(self.run_call(lambda: self.client.get_many(["a", "b"])), [None, records["b"]])
        self.assertEqual(records["a"].version, 0)
        self.assertEqual(records["a"].mod_revision, records["b"].mod_revision)

    def test_delete_of_a_changed_key(self) -> None:
        """Even the delete of a single key depends on the text that was read."""
        self.store("a", "done")

        def delete_if_done(texts: dict[str, str | None]) -> dict[str, Any]:
            self.store("a", "open")
            return {"a": DELETE} if texts["a"] == "done" else {}

        self.assertEqual(self.run_call(lambda: self.client.update_many(["a"], delete_if_done)), {})
        self.assertEqual(self.stored("a"), "open")

    def test_only_a_delete(self) -> None:
        """The result is true, also if the key was missing."""
        self.store("a", "1")
        for _ in range(2):
            self.assertTrue(self.run_call(lambda: self.client.update_many(["a"], lambda _: {"a": DELETE})))
            self.assertIsNone(self.run_call(lambda: self.client.get("a")))

    def test_nothing_to_write(self) -> None:
        """Missing keys can stay ``None``, and then the result is false."""
        self.assertEqual(self.run_call(lambda: self.client.update_many(["a", b"b"], lambda texts: texts)), {})
        self.assertEqual(self.run_call(lambda: self.client.update_many([], lambda texts: texts)), {})
        self.assertEqual(self.cluster.store.revision, 0)

    def test_failures(self) -> None:
        """An invalid result writes nothing, and the error names the remedy."""
        self.store("a", "1")
        for kind, result, remedy in (
            (errors.BadRequest, {"b": "2", "c": "3"}, "add it to keys"),
            (TypeError, {"b": "2", "a": None}, "return DELETE"),
            (TypeError, None, "expected a mapping"),
        ):
            error = self.fails(kind, partial(self.client.update_many, ["a", "b"], lambda _, result=result: result))
            self.assertIn(remedy, str(error))
        self.fails(TypeError, lambda: self.client.update_many("ab", transfer))
        self.assertEqual(self.cluster.store.revision, 1)


class BothPortsTests(native_cases.AgreementTestCase):
    """The native client beside one for HTTP."""

    def test_same(self) -> None:
        """Both return the same records, and accept a coroutine function."""

        async def double(text: Any) -> str:
            return f"{text}{text}"

        self.both(lambda client: client.update("n", plus_one))
        self.assertEqual(self.both(lambda client: client.update("n", double)).text, "11")

    def test_many(self) -> None:
        """Both update several keys, up to the limit."""
        self.both(lambda client: client.set("a", "5"))
        self.assertEqual(self.both(lambda client: client.update_many(["a", "b"], transfer))["a"].text, "4")
        self.assertEqual(self.both(lambda client: client.update_many(["a", "b"], move))["b"].text, "4")
        self.assertIsNone(self.both(lambda client: client.get("a")))
        keys = list(map(str, range(1000)))
        self.assertEqual(
            len(self.both(lambda client: client.update_many(keys, lambda _: dict.fromkeys(keys, "")))), 1000
        )

    def test_closed_chain(self) -> None:
        """Closing the client ends a chain of any length, in which each update waits for a key of the previous one."""
        self.node.hold = True
        calls = [self.client.update_many([str(at), str(at + 1)], dict) for at in range(1000)]
        self.clock.pump([0] * 50)
        self.client.close()
        self.clock.pump([0] * 50)
        codes = [self.failureResultOf(call, errors.RaftKVError).value.code for call in calls]
        self.assertEqual(set(codes[1:]), {"closed"})

    def test_always_too_late(self) -> None:
        """The pauses grow while other clients are faster, and the call ends as not applied within its time."""
        attempts: list[float] = []

        def overtaken(text: str | None) -> str:
            attempts.append(self.clock.seconds())
            self.node.write([commands.put(b"n", b"other")], lambda _: None)
            return "mine"

        call = self.client.update("n", overtaken, timeout=2)
        self.clock.pump([0.01] * 200)
        error = self.failureResultOf(call, errors.RequestTimeout).value
        self.assertEqual((error.outcome, type(error.__cause__)), ("not_applied", errors.PreconditionFailed))
        self.assertGreater(attempts[-1] - attempts[-2], 4 * (attempts[1] - attempts[0]))

    def test_one_time_limit(self) -> None:
        """The write gets what the read has left of the time."""
        barriers, barrier = [], self.node.barrier
        self.patch(
            self.node, "barrier", lambda *arguments, **more: barriers.append(partial(barrier, *arguments, **more))
        )
        self.patch(self.node, "write", lambda *arguments, **more: None)
        call = self.client.update("n", plus_one, timeout=1)
        self.clock.pump([0.01] * 60)
        barriers.pop()()
        self.clock.pump([0.01] * 50)
        self.assertEqual(self.failureResultOf(call, errors.RaftKVError).value.outcome, "unknown")

    def queue_up(self, *timeouts: float) -> list[Deferred[Any]]:
        """Start updates whose functions never return."""
        calls = [self.client.update("n", lambda _: Deferred(), timeout=timeout) for timeout in timeouts]
        self.clock.pump([0] * 50)
        return calls

    def cancel(self, call: Deferred[Any]) -> None:
        call.cancel()
        self.clock.pump([0] * 50)
        self.failureResultOf(call, CancelledError)

    def test_cancelled(self) -> None:
        """A cancelled update leaves the queue, whether it waits or runs."""
        running, waiting = self.queue_up(10, 10)
        last = self.client.update("n", plus_one)
        self.cancel(waiting)
        self.assertNoResult(last)
        self.cancel(running)
        self.assertEqual(self.successResultOf(last).text, "1")

    def test_time_limit_in_the_queue(self) -> None:
        """The wait for earlier updates counts towards the time limit."""
        first, second, third = self.queue_up(10, 10, 1)
        self.cancel(first)
        self.clock.pump([0.25] * 4)
        self.assertEqual(self.failureResultOf(third, errors.RequestTimeout).value.outcome, "not_applied")
        self.cancel(second)

    def test_stuck_function(self) -> None:
        """A function that does not return makes no later update fail."""
        (stuck,) = self.queue_up(10)
        later = self.client.update("n", plus_one, timeout=1)
        self.clock.pump([0.01] * 90)
        self.assertEqual(self.successResultOf(later).text, "1")
        self.cancel(stuck)

    @marks.long
    def test_closed(self) -> None:
        """Closing the client ends a queue of any length."""
        self.node.hold = True
        calls = [self.client.update("n", plus_one) for _ in range(1000)]
        self.clock.pump([0] * 50)
        self.client.close()
        self.clock.pump([0] * 50)
        codes = [self.failureResultOf(call, errors.RaftKVError).value.code for call in calls]
        self.assertEqual(set(codes[1:]), {"closed"})

    def test_same_checks(self) -> None:
        """Both refuse the same arguments."""
        self.assertEqual(self.both(lambda client: client.get_many("key"))[0], TypeError)
        for client in (self.client, self.http):
            error = self.failureResultOf(client.set("k", "v", if_mod_revision=2**63), errors.BadRequest).value
            self.assertIn("if_mod_revision: found", str(error))


in_all_flavours(globals(), UpdateTests, UpdateManyTests)
