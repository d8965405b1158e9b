"""Locks, leaderships and leases that were granted, and did not reach the program: each is given back."""

import _thread
import contextlib
from collections.abc import Callable
from random import Random
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.client.sync import KVClient
from tests import marks
from tests.unit.client.fakecluster import FakeCluster
from tests.unit.client.fakes import Sent
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.http_case import ClientTestCase
from tests.unit.client.interrupting import Interrupt, at_moment, interrupt

HELD = {"error": {"code": "lock_held", "message": "", "outcome": "not_applied"}, "holder": 3}


class CancelledTests(ClientTestCase):
    """A caller that is cancelled, step by step."""

    def answer_release(self) -> None:
        """Answer the request that frees the lock with the token 7."""
        self.assertEqual((self.treq.last.method, self.treq.last.url[-7:]), ("DELETE", "token=7"))
        self.treq.last.answer(200, {"name": "l", "released": True, "revision": 9})

    def test_answer_on_its_way(self) -> None:
        """A cancelled request is repeated under the same number, and the granted lock is released."""
        takers: list[Callable[[], Deferred[Any]]] = [
            self.client.lock("l", ttl=9).acquire,
            self.client.lock("l", ttl=9, wait=0).acquire,
            self.client.lock("l", lease=5).acquire,
            self.client.election("l").campaign("me").campaign,
            lambda: self.client.election("l").lead(lambda _: self.fail("not elected"), "me"),
        ]
        for taker in takers:
            self.treq.sent.clear()
            taking = taker()
            taking.cancel()
            first, second = self.treq.sent
            self.assertTrue(first.cancelled)
            self.assertEqual((first.sequence, first.body), (second.sequence, second.body))
            second.answer(200, {"name": "l", "token": 7, "lease": 8})
            self.assertNoResult(taking)
            self.answer_release()
            self.failureResultOf(taking, CancelledError)
            self.assertEqual(len(self.treq.sent), 3)

    def test_nothing_granted(self) -> None:
        """If only the place in the queue was lost, there is nothing to release."""
        taking = self.client.lock("l", ttl=9).acquire()
        taking.cancel()
        self.treq.last.answer(409, HELD)
        self.failureResultOf(taking, CancelledError)
        self.assertEqual(len(self.treq.sent), 2)

    def test_not_sent(self) -> None:
        """A request that was never sent is not repeated."""
        client = self.make(max_connections=1)
        other = client.get("k")
        taking = client.lock("l", ttl=9, wait=0).acquire()
        taking.cancel()
        self.failureResultOf(taking, CancelledError)
        self.assertEqual(len(self.treq.sent), 1)
        other.addErrback(lambda _: None)

    def test_first_keep_alive(self) -> None:
        """A lock that was granted after a long wait is given back, too, before its first keep-alive."""
        taking = self.client.lock("l", wait=None, ttl=9).acquire()
        self.clock.advance(100)
        self.treq.last.answer(200, {"name": "l", "token": 7, "lease": 8})
        self.assertTrue(self.treq.last.url.endswith("/keepalive"))
        taking.cancel()
        self.answer_release()
        self.failureResultOf(taking, CancelledError)

    def test_lease(self) -> None:
        """Likewise a lease."""
        taking = self.client.lease(9).start()
        taking.cancel()
        self.treq.last.answer(200, {"lease": 5, "ttl": 9})
        self.assertEqual((self.treq.last.method, self.treq.last.url[-9:]), ("DELETE", "/leases/5"))
        self.treq.last.answer(200, {"lease": 5, "deleted": 0, "revision": 1})
        self.failureResultOf(taking, CancelledError)

    def test_out_of_time(self) -> None:
        """A lock that is granted after the timeout was reported is released."""
        taking = self.client.lock("l", ttl=9, wait=0).acquire()
        for _ in range(130):
            self.clock.advance(0.1)
        self.assertEqual(self.error_of(taking, errors.RequestTimeout).outcome, "unknown")
        self.treq.last.answer(200, {"name": "l", "token": 7, "lease": 8})
        self.answer_release()

    def grant(self, sent: Sent, token: int) -> None:
        sent.answer(200, {"name": "l", "token": token, "lease": 5})

    def check_asks_again(self, taking: Deferred[Any], asked: Sent) -> None:
        """The token 7 does not reach the caller. It is released, and the lock is requested again."""
        self.grant(asked, 7)
        self.assertNoResult(taking)
        self.answer_release()
        self.clock.advance(0.1)
        self.grant(self.treq.last, 9)
        self.assertEqual(self.successResultOf(taking).token, 9)

    def test_granted_while_it_is_given_back(self) -> None:
        """A lease gets its lock with the same token again. A token that is being given back is not accepted."""
        cancelled, taking = (self.client.lock("l", lease=5).acquire() for _ in range(2))
        asked = self.treq.last
        cancelled.cancel()
        self.grant(self.treq.last, 7)
        self.answer_release()
        self.failureResultOf(cancelled, CancelledError)
        self.check_asks_again(taking, asked)

    def test_granted_after_a_lost_release(self) -> None:
        """A token whose release has an unknown outcome is not accepted again, since the release may still arrive."""
        lock = self.client.lock("l", lease=5)
        taking = lock.acquire()
        self.grant(self.treq.last, 7)
        releasing = lock.release()
        self.clock.pump([0.5] * 21)
        self.error_of(releasing, errors.OutcomeUnknown)
        taking = lock.acquire()
        self.check_asks_again(taking, self.treq.last)

    def test_never_confirmed(self) -> None:
        """If each grant comes too late to be used, the attempts end after ``wait`` and ``timeout``."""
        refusals = {404: "lease_not_found", 403: "forbidden"}
        for status, code in refusals.items():
            began, taking = self.clock.seconds(), self.client.lock("l", ttl=1, wait=2, timeout=5).acquire()
            while not taking.called and self.clock.seconds() < began + 60:
                self.clock.advance(0.7)
                self.grant(self.treq.last, 7)
                self.treq.last.answer(status, {"error": {"code": code, "message": "", "outcome": "not_applied"}})
                if self.treq.last.method == "DELETE":
                    self.answer_release()
                self.clock.advance(0.1)
            self.error_of(taking, errors.RequestTimeout)
            self.assertTrue(7 <= self.clock.seconds() - began < 8)

    def test_not_given_back_while_held(self) -> None:
        """A cancelled request does not release the lock that the program holds with the same lease."""
        holding = self.client.lock("l", lease=5).acquire()
        self.grant(self.treq.last, 7)
        self.successResultOf(holding)
        taking = self.client.lock("l", lease=5).acquire()
        taking.cancel()
        self.grant(self.treq.last, 7)
        self.assertEqual([sent.method for sent in self.treq.sent], ["POST"] * 3)
        self.failureResultOf(taking, CancelledError)

    def test_releasing(self) -> None:
        """A release is completed although its caller is cancelled."""
        lock = self.client.lock("l", ttl=9)
        taking = lock.acquire()
        self.treq.last.answer(200, {"name": "l", "token": 7, "lease": 8})
        self.successResultOf(taking)
        releasing = lock.release()
        releasing.cancel()
        _, first, second = self.treq.sent
        self.assertEqual((first.sequence, first.url), (second.sequence, second.url))
        self.answer_release()
        self.failureResultOf(releasing, CancelledError)

    def test_client_closed(self) -> None:
        """Close() waits for a moment to release a lock that is just being granted."""
        for is_answered in (True, False):
            client = self.make()
            taking = client.lock("l", ttl=9).acquire()
            closing = client.close()
            self.assertNoResult(closing)
            if is_answered:
                self.treq.last.answer(200, {"name": "l", "token": 7, "lease": 8})
                self.answer_release()
            else:
                self.clock.advance(2.1)
            self.successResultOf(closing)
            self.error_of(taking, errors.OutcomeUnknown)


@marks.long.only_in("Asyncio", "Deferred")
class AnyMomentTests(FlavouredTestCase):
    """A caller that is cancelled at some moment around the grant."""

    def test_cancelled(self) -> None:
        """No lock stays taken."""
        if self.driver_class.__name__ == "BlockingDriver":
            self.skipTest("a blocked thread cannot be cancelled, but interrupted; see below")
        random = Random(7)
        store = self.cluster.store
        for _ in range(60):
            holder, lock = self.enter(self.client.lock("l", ttl=60)), self.client.lock("l", ttl=60)
            waiting = self.driver.start(lock.acquire)
            self.cluster.wait_for(lambda: store.ticket_count == 2)
            releasing = self.driver.start(holder.release)
            for _ in range(random.randrange(40)):
                self.run_call(lambda: None)  # a turn of the loop
            waiting.cancel()
            releasing.result(10)
            with contextlib.suppress(errors.Conflict):  # else it was quicker
                self.run_call(lock.release)
            self.cluster.wait_for(lambda: store.ticket_count == 0)


class InterruptedTests(SynchronousTestCase):
    """A blocking caller."""

    def setUp(self) -> None:
        self.cluster = FakeCluster()
        self.addCleanup(self.cluster.close)
        self.client = KVClient(*self.cluster.addresses)
        self.addCleanup(self.client.close)

    def test_interrupted(self) -> None:
        """No lock stays taken that a signal handler kept from its caller."""
        store = self.cluster.store
        for moment in range(10_000):
            lock = self.client.lock("l", ttl=60)
            try:
                at_moment(moment, interrupt, lock.acquire)
            except Interrupt:
                self.cluster.wait_for(lambda: store.ticket_count == store.lease_count == 0)
            else:
                lock.release()
                break
        self.assertGreater(moment, 0)
        self.flushWarnings()  # of the locks that were interrupted before their start

    def test_interrupted_while_held(self) -> None:
        """An interrupted request does not release the lock that the program holds with the same lease."""
        with self.client.lease(60) as lease, self.client.lock("l", lease=lease) as lock:
            with self.assertRaises(Interrupt):
                at_moment(0, interrupt, self.client.lock("l", lease=lease).acquire, after="get")
            self.assertEqual(self.client.lock_info("l").token, lock.token)

    def test_no_thread(self) -> None:
        """A lock is released if no thread can be started to keep it alive."""

        def start(*_: object) -> None:
            raise RuntimeError("can't start new thread")

        self.patch(_thread, "start_new_thread", start)
        for take in (
            self.client.lock("l").acquire,
            self.client.lease(30).start,
            self.client.election("e").campaign("me").campaign,
        ):
            with self.assertRaisesRegex(RuntimeError, "new thread"):
                take()
            store = self.cluster.store
            self.assertEqual((store.ticket_count, store.lease_count), (0, 0))


in_all_flavours(globals(), AnyMomentTests)
