"""Nodes and connections that fail without being closed."""

from typing import Any

from raftkv.kvstore import commands
from tests.unit.client.fakes import A, B, C
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.http_case import ClientTestCase

REQUEST = "POST /v1/locks/x"


class SilenceTests(FlavouredTestCase):
    """A client whose attempts are short, and whose waits for a lock are longer than a test."""

    def new_client(self, **options: Any) -> Any:
        return super().new_client(**{"attempt_timeout": 0.4, **options})

    def queue_up(self, client: Any) -> Any:
        tickets = self.cluster.store.ticket_count
        waiting = self.driver.start(client.lock("x", ttl=90, wait=None).acquire)
        self.cluster.wait_for(lambda: self.cluster.store.ticket_count > tickets)
        return waiting

    def nodes_asked(self) -> set[int]:
        return {seen.node for seen in self.cluster.seen if seen.line == REQUEST}

    def test_free_lock(self) -> None:
        """A request for a lock is repeated at another node if the first one is silent."""
        self.cluster.silence(0)
        self.assertEqual(self.run_call(self.client.lock("x").acquire).token, self.cluster.store.lock(b"x").token)

    def test_place_is_kept(self) -> None:
        """A waiter whose node becomes silent gets the lock before one that came later."""
        patient = self.driver.make(self.cluster.addresses[2])
        self.addCleanup(self.driver.run, patient.close)
        self.queue_up(patient).result(20)
        first, second = self.queue_up(self.client), self.queue_up(patient)
        self.cluster.silence(0)
        self.cluster.wait_for(lambda: 1 in self.nodes_asked())
        self.cluster.apply(commands.unlock(b"x"))
        self.assertEqual(first.result(20).token, self.cluster.store.lock(b"x").token)
        self.cluster.apply(commands.unlock(b"x"))
        self.assertGreater(second.result(20).token, first.result().token)

    def test_silent_pool(self) -> None:
        """If all pooled connections to the only address are silent, a call tries just one of them."""
        client = self.driver.make(self.cluster.addresses[0], attempt_timeout=60)
        self.addCleanup(self.driver.run, client.close)
        self.cluster.before["GET /v1/kv/k"] = lambda _: self.cluster.wait_for(lambda: len(self.cluster.seen) >= 20)
        for call in [self.driver.start(lambda: client.get("k")) for _ in range(20)]:
            call.result(20)
        self.cluster.silence()
        self.assertIsNone(self.run_call(lambda: client.get("k", timeout=2)))

    def test_lock_on_silent_connection(self) -> None:
        """A client whose only connection has gone silent gets a free lock, although new connections show no fault."""
        client = self.driver.make(self.cluster.addresses[0], attempt_timeout=0.4)
        self.addCleanup(self.driver.run, client.close)
        self.run_call(lambda: client.get("k"))
        self.cluster.silence()
        lock = self.driver.start(client.lock("x", ttl=90).acquire).result(20)
        self.assertEqual(lock.token, self.cluster.store.lock(b"x").token)

    def test_waiter_beside_other_calls(self) -> None:
        """A waiter notices that all connections are silent, even if another call replaces the pooled ones first."""
        client = self.driver.make(self.cluster.addresses[0], attempt_timeout=0.4)
        self.addCleanup(self.driver.run, client.close)
        holder = self.queue_up(client).result(20)
        waiting = self.queue_up(client)
        self.cluster.silence()
        self.run_call(lambda: client.get("k"))
        self.cluster.apply(commands.unlock(b"x"))
        self.assertGreater(waiting.result(20).token, holder.token)


class UnreadyTests(ClientTestCase):
    """Waits at nodes that are not ready, on a virtual clock."""

    def test_cut_off(self) -> None:
        """Waiters stay while no node is ready. Then they move, and keep their old connections until they end."""
        calls = [self.client.lock("x", ttl=90).acquire() for _ in range(2)]
        self.clock.pump([1] * 5)
        self.assertEqual(self.treq.health_checks, 5, "they share the checks")
        self.treq.health = dict.fromkeys((A, B, C), 503)
        self.clock.pump([1] * 5)
        self.assertEqual(len(self.treq.sent), 2)
        del self.treq.health[B]
        self.clock.advance(1)
        repeats = {sent.sequence: sent for sent in self.treq.sent if sent.url.startswith(B)}
        for call, first in zip(calls, self.treq.sent[:2], strict=True):
            self.assertFalse(first.cancelled)
            repeats[first.sequence].answer(200, {"name": "x", "token": 7, "lease": 8})
            self.assertEqual((self.successResultOf(call).token, first.cancelled), (7, True))


in_all_flavours(globals(), SilenceTests)
