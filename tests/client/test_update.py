"""``update``, in every client."""

from __future__ import annotations

from functools import partial
from typing import Any

from raftkv import errors
from raftkv.kvstore import commands
from tests.client import native_cases
from tests.client.flavour_drivers import FlavouredTestCase, in_all_flavours


def plus_one(text: str | None) -> str:
    return str(int(text or 0) + 1)


class UpdateTests(FlavouredTestCase):
    """The flavours."""

    def test_concurrent(self) -> None:
        """No concurrent update is lost or doubled, even if a response is lost, and each returns its record."""
        self.cluster.plan("lose answer", "PUT")
        calls = [self.driver.start(lambda: self.client.update("n", plus_one, timeout=60)) for _ in range(8)]
        records = sorted((call.result(60) for call in calls), key=lambda record: record.version)
        self.assertEqual([record.text for record in records], list("12345678"))
        self.assertEqual(records[-1], self.run_call(lambda: self.client.get_record("n")))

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


class BothPortsTests(native_cases.AgreementTestCase):
    """The native client beside one for HTTP."""

    def test_same(self) -> None:
        """Both return the same records, and accept a coroutine function."""

        async def double(text: Any) -> str:
            return f"{text}{text}"

        self.both(lambda client: client.update("n", plus_one))
        self.assertEqual(self.both(lambda client: client.update("n", double)).text, "11")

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

    def test_same_checks(self) -> None:
        """Both refuse the same arguments."""
        self.assertEqual(self.both(lambda client: client.get_many("key"))[0], TypeError)
        for client in (self.client, self.http):
            error = self.failureResultOf(client.set("k", "v", if_mod_revision=2**63), errors.BadRequest).value
            self.assertIn("if_mod_revision: found", str(error))


in_all_flavours(globals(), UpdateTests)
