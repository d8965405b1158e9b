"""The timing of leases, locks and watches, on Twisted's virtual clock, with responses from the test."""

import json
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.error import ConnectError

from raftkv import errors
from raftkv.client import Event, Fence
from tests.unit.client.fakes import FakeResponse, Sent
from tests.unit.client.http_case import ClientTestCase


class KeepingTests(ClientTestCase):
    """A lease of nine seconds."""

    def begin(self) -> Any:
        lease = self.client.lease(9)
        starting = lease.start()
        self.treq.last.answer(200, {"lease": 5, "ttl": 9})
        self.successResultOf(starting)
        self.treq.sent.clear()
        return lease

    def answer(self, sent: Sent) -> None:
        self.assertTrue(sent.url.endswith("/v1/leases/5/keepalive"), sent.url)
        sent.answer(200, {"lease": 5, "ttl": 9})

    def test_signs_of_life(self) -> None:
        """A sign of life is given after each third of the time, counted from when the last one was sent."""
        lease = self.begin()
        self.clock.advance(2.9)
        self.assertEqual(self.treq.sent, [])
        self.clock.advance(0.2)
        self.clock.advance(1.0)
        self.answer(self.treq.last)
        self.assertAlmostEqual(lease.remaining, 8.0)
        self.clock.advance(1.9)
        self.assertEqual(len(self.treq.sent), 1)
        self.clock.advance(0.2)
        self.assertEqual(len(self.treq.sent), 2)
        self.assertEqual(self.treq.last.sequence, (None, None), "a repeat is to count, not to be answered from memory")

    def test_lost_in_silence(self) -> None:
        """B62: without an answer the lease is lost to the moment, also for who asks before any timer has run."""
        lease = self.begin()
        lost = lease.when_lost()
        self.clock.advance(8.99)
        self.assertFalse(lease.lost)
        self.assertNoResult(lost)
        self.clock.rightNow += 0.02
        self.assertTrue(lease.lost)
        self.clock.advance(0)
        self.assertTrue(self.successResultOf(lost))

    def test_late_answer(self) -> None:
        """B37: an answer that comes after the lease was lost does not bring it back."""
        lease = self.begin()
        self.clock.advance(3.0)
        sent = self.treq.last
        self.clock.rightNow += 6.0
        self.assertTrue(lease.lost)
        self.answer(sent)
        self.assertTrue(lease.lost)
        self.assertEqual(lease.remaining, 0)

    def test_outage_that_nobody_noticed(self) -> None:
        """A lease that survives an outage continues, if its loss was not reported."""
        lease = self.begin()
        for _ in range(300):
            for sent in self.treq.sent:
                sent.fail(ConnectError())
            self.treq.sent.clear()
            self.clock.advance(0.1)
        for _ in range(40):
            if not self.treq.sent:
                self.clock.advance(0.1)
        self.answer(self.treq.last)
        self.assertFalse(lease.lost)
        self.answer(self.treq.last)  # the next one follows at once: the first attempt of the other was long ago
        self.assertAlmostEqual(lease.remaining, 9.0)

    def test_outage_that_was_reported(self) -> None:
        """Once reported as lost it stays so, and is kept in a ``with`` only, which is certain to end."""
        for begin in ("start", "__aenter__"):
            self.treq.sent.clear()
            lease = self.client.lease(9)
            starting = getattr(lease, begin)()
            self.treq.last.answer(200, {"lease": 5, "ttl": 9})
            self.successResultOf(starting)
            lost = lease.when_lost()
            self.clock.pump([0.1] * 91)
            self.assertTrue(self.successResultOf(lost))
            self.treq.sent.clear()
            self.clock.pump([0.1] * 60)
            self.assertEqual(bool(self.treq.sent), begin == "__aenter__")
            for sent in self.treq.sent[-1:]:
                self.answer(sent)
            self.assertTrue(lease.lost)
            self.assertEqual(lease.remaining, 0)
            self.treq.sent.clear()
            self.assertFalse(self.successResultOf(lease.revoke()))
            self.assertEqual(self.treq.sent, [], "its keys may be what other programs rely on")

    def leave(self, lease: Any, error: BaseException) -> Deferred[None]:
        """End a block with an error, and forget the earlier requests."""
        self.treq.sent.clear()
        return lease.__aexit__(type(error), error, None)

    def fail_a_call(self) -> None:
        call = self.client.get("k", timeout=0.5)
        while not call.called:
            if not self.treq.last.responding.called:
                self.treq.last.fail(ConnectError())
            self.clock.advance(0.1)
        self.error_of(call, errors.RequestTimeout)

    def cancel_a_call(self) -> None:
        call = self.client.get("k")
        self.clock.advance(0.1)
        call.cancel()
        self.failureResultOf(call, CancelledError)

    def assert_revokes(self, leaving: Deferred[None]) -> None:
        self.assertEqual(self.treq.last.method, "DELETE")
        self.treq.last.answer(200, {"lease": 5, "deleted": 0, "revision": 1})
        self.successResultOf(leaving)

    def test_own_time_out(self) -> None:
        """A block revokes its lease after any error, if the cluster serves the client."""
        caused = ValueError()
        caused.__cause__ = TimeoutError()
        of_another_client = errors.RequestTimeout("no answer", "unknown")
        for error in (TimeoutError(), caused, ExceptionGroup("tasks", [TimeoutError()]), of_another_client):
            leaving = self.leave(self.begin(), error)
            self.answer(self.treq.last)
            self.assert_revokes(leaving)

    def test_slow_revocation(self) -> None:
        """A block that fails waits for the revocation, also if that takes longer than the keepalive may."""
        leaving = self.leave(self.begin(), ValueError())
        self.answer(self.treq.last)
        self.clock.pump([0.5] * 5)
        self.assertNoResult(leaving)
        self.assert_revokes(leaving)

    def test_error_in_an_outage(self) -> None:
        """After a failed attempt, any error ends the block at once, and the keys outlast the outage."""
        lease = self.begin()
        self.fail_a_call()
        self.successResultOf(self.leave(lease, ValueError()))
        self.assertEqual(self.treq.sent, [])

    def test_error_after_an_outage(self) -> None:
        """A failed attempt does not count once a node has served the client."""
        lease = self.begin()
        self.fail_a_call()
        call = self.client.get("k")
        self.treq.last.refuse(404, "key_not_found")
        self.successResultOf(call)
        leaving = self.leave(lease, TimeoutError())
        self.answer(self.treq.last)
        self.assert_revokes(leaving)

    def test_old_outage(self) -> None:
        """A failed attempt counts for three seconds. After that, a keepalive shows whether the cluster is back."""
        lease = self.client.lease(600)
        lease.start()
        self.treq.last.answer(200, {"lease": 5, "ttl": 600})
        self.fail_a_call()
        self.clock.advance(3)
        leaving = self.leave(lease, TimeoutError())
        self.answer(self.treq.last)
        self.assert_revokes(leaving)

    def test_own_limit_in_an_outage(self) -> None:
        """If the program gives up before any attempt does, a keepalive without a response spares the lease."""
        lease = self.begin()
        self.cancel_a_call()
        leaving = self.leave(lease, TimeoutError())
        self.clock.pump([0.1] * 21)
        self.successResultOf(leaving)
        self.clock.pump([1] * 20)
        self.assertEqual({sent.url.rpartition("/")[2] for sent in self.treq.sent}, {"keepalive"})

    def test_silent_outage(self) -> None:
        """A wait for an event or a lock ends without a failed attempt, and the lease is still spared in an outage."""
        leaving = self.leave(self.begin(), errors.RequestTimeout("the watch received no event in time", "not_applied"))
        self.clock.pump([0.1] * 21)
        self.successResultOf(leaving)
        self.clock.pump([1] * 20)
        self.assertEqual({sent.url.rpartition("/")[2] for sent in self.treq.sent}, {"keepalive"})

    def test_own_limit_without_an_outage(self) -> None:
        """A cancelled call does not spare the lease if the cluster responds, even if the client is closed next."""
        lease = self.begin()
        self.cancel_a_call()
        leaving = self.leave(lease, CancelledError())
        closing = self.client.close()
        self.answer(self.treq.last)
        self.assert_revokes(leaving)
        self.successResultOf(closing)

    def test_clean_end_in_an_outage(self) -> None:
        """A block without an error always revokes its lease."""
        lease = self.begin()
        self.fail_a_call()
        self.assert_revokes(lease.__aexit__(None, None, None))

    def test_slow_network(self) -> None:
        """A lease of three seconds lives on a network on which each answer takes more than one."""
        lease = self.client.lease(3)
        starting = lease.start()
        self.clock.advance(1.2)
        self.treq.last.answer(200, {"lease": 5, "ttl": 3})
        self.successResultOf(starting)
        lost = lease.when_lost()
        for number in range(1, 10):
            self.clock.pump([0.1] * 12)
            self.assertEqual((len(self.treq.sent), self.treq.last.cancelled), (number + 1, False))
            self.treq.last.answer(200, {"lease": 5, "ttl": 3})
        self.assertNoResult(lost)

    def test_hanging_node(self) -> None:
        """An unresponsive node uses up a third of the remaining time, and then another one is tried."""
        lease = self.begin()
        self.clock.advance(3.0)
        self.clock.advance(2.0)
        self.assertEqual([url[:8] for url in self.treq.urls], ["http://a", "http://b"])
        self.answer(self.treq.last)
        self.assertAlmostEqual(lease.remaining, 7.0)

    def test_refused(self) -> None:
        """B37: a lease that does not exist is lost at once."""
        lease = self.begin()
        lost = lease.when_lost()
        self.clock.advance(3.0)
        self.treq.last.refuse(404, "lease_not_found")
        self.assertTrue(self.successResultOf(lost))
        self.clock.advance(60)
        self.assertEqual(len(self.treq.sent), 1)

    def test_keeper_that_fails(self) -> None:
        """B66: after an internal error of the keeper, the lease counts as lost, and when_lost() returns."""
        lease = self.begin()
        lost = lease.when_lost()
        self.patch(lease._keeper._runner.core, "call", lambda *_, **__: 1 / 0)
        self.clock.advance(3.0)
        self.assertTrue(self.successResultOf(lost))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_revoked(self) -> None:
        """After the end no sign of life is sent, and the lease was not lost."""
        lease = self.begin()
        lost = lease.when_lost()
        revoking = lease.revoke()
        self.treq.last.answer(200, {"lease": 5, "deleted": 0, "revision": 1})
        self.assertTrue(self.successResultOf(revoking))
        self.assertFalse(self.successResultOf(lost))
        self.clock.advance(60)
        self.assertEqual(len(self.treq.sent), 1)

    def test_not_behind_others(self) -> None:
        """Keepalives do not wait for admission while other calls hang."""
        client = self.make(max_connections=1)
        lease = client.lease(9)
        starting = lease.start()
        self.treq.last.answer(200, {"lease": 5, "ttl": 9})
        self.successResultOf(starting)
        self.clock.advance(2.5)
        client.get("k").addErrback(lambda _: None)
        self.clock.advance(0.5)
        self.answer(self.treq.last)
        self.assertFalse(lease.lost)


class WaitingTests(ClientTestCase):
    """A lock that is waited for."""

    def test_patience(self) -> None:
        """An attempt may last as long as the wait; after a time-out, the request is repeated under the same number."""
        acquiring = self.client.lock("l", wait=30, ttl=9).acquire()
        self.assertEqual(json.loads(self.treq.last.body or b""), {"ttl": 9, "wait": 30})
        self.clock.advance(33.9)
        self.assertEqual(len(self.treq.sent), 1)
        self.clock.advance(0.2)
        first, second = self.treq.sent
        self.assertEqual(first.sequence, second.sequence)
        held = {"error": {"code": "lock_held", "message": "", "outcome": "not_applied"}, "holder": 3}
        second.answer(409, held)
        error = self.error_of(acquiring, errors.LockHeld)
        self.assertEqual((error.name, error.token), (b"l", 3))

    def test_place_given_up(self) -> None:
        """If the request is removed from the queue early, it is sent again with the remaining time."""
        acquiring = self.client.lock("l", wait=30, ttl=9).acquire()
        self.clock.advance(10)
        held = {"error": {"code": "lock_held", "message": "", "outcome": "not_applied"}, "holder": 3}
        self.treq.last.answer(409, held)
        self.clock.advance(0.05)
        first, second = self.treq.sent
        self.assertNotEqual(first.sequence, second.sequence)
        self.assertEqual(json.loads(second.body or b"")["wait"], 19.95)
        second.answer(200, {"name": "l", "token": 7, "lease": 8})
        self.successResultOf(acquiring)

    def test_taken_long_ago(self) -> None:
        """B62: after a wait the lock is believed in from the sign of life on, and not at all if that is refused."""
        lock = self.client.lock("l", wait=None, ttl=9)
        acquiring = lock.acquire()
        self.clock.advance(100)
        self.treq.last.answer(200, {"name": "l", "token": 7, "lease": 8})
        self.assertTrue(self.treq.last.url.endswith("/v1/leases/8/keepalive"))
        self.treq.last.refuse(404, "lease_not_found")
        self.assertNoResult(acquiring)
        self.clock.advance(0.05)
        self.treq.last.answer(200, {"name": "l", "token": 9, "lease": 10})
        self.assertIs(self.successResultOf(acquiring), lock)
        self.assertEqual(lock.fence, Fence(name="l", token=9))
        self.assertAlmostEqual(lock.remaining, 9.0)


class HeldLockTestCase(ClientTestCase):
    """Holds the lock ``l`` with the token 7 and the lease 8."""

    def hold(self, **options: Any) -> Any:
        lock = self.client.lock("l", **options)
        acquiring = lock.acquire()
        self.treq.last.answer(200, {"name": "l", "token": 7, "lease": 8})
        self.successResultOf(acquiring)
        self.treq.sent.clear()
        return lock

    def sent(self, text: str) -> list[Sent]:
        return [each for each in self.treq.sent if text in each.url]


class LongLockTests(HeldLockTestCase):
    """A lock whose time to live is longer than a restored cluster withholds locks."""

    def test_renewed_like_default(self) -> None:
        """It is renewed as often as a default lock, and keeps its time to live."""
        lock = self.hold(ttl=900)
        for count in (1, 2, 3):
            self.clock.advance(3.3)
            self.assertEqual(len(self.treq.sent), count - 1)
            self.clock.advance(0.04)
            self.treq.sent[count - 1].answer(200, {"lease": 8, "ttl": 900})
        self.assertAlmostEqual(lock.remaining, 900)

    def test_loss_after_refusal(self) -> None:
        """A refused keepalive is repeated after a second, and then reveals the loss."""
        lock = self.hold(ttl=900)
        self.clock.advance(3.4)
        self.treq.last.refuse(403, "forbidden")
        self.clock.advance(1)
        self.treq.sent[1].refuse(404, "lease_not_found")
        self.assertTrue(lock.lost)

    def test_plain_lease(self) -> None:
        """A lease without a lock is renewed after a third of its time."""
        lease = self.client.lease(900)
        lease.start()
        self.treq.last.answer(200, {"lease": 5, "ttl": 900})
        self.clock.advance(299)
        self.assertEqual(self.sent("keepalive"), [])


class ReleaseTests(HeldLockTestCase):
    """A release while a write has no response."""

    def write(self, lock: Any) -> Sent:
        self.client.set("k", "v", lock=lock).addErrback(lambda failure: failure.trap(errors.RaftKVError))
        return self.treq.last

    def release(self, lock: Any) -> Deferred[bool]:
        return lock.release().addErrback(lambda failure: failure.trap(errors.RaftKVError))

    def confirm(self) -> None:
        (release,) = self.sent("/v1/locks/l?token=7")
        release.answer(200, {"released": True, "revision": 9})

    def test_after_writes(self) -> None:
        """It is sent after the last write with its token has ended, in any way."""
        lock = self.hold()
        first, second = self.write(lock), self.write(lock.fence)
        releasing = self.release(lock)
        second.refuse(403, "forbidden")
        self.assertEqual(self.sent("/v1/locks"), [])
        first.refuse(409, "lock_not_held")
        self.confirm()
        self.assertIs(self.successResultOf(releasing), True)

    def test_other_writes(self) -> None:
        """It does not wait for writes without a fence, with another token, or with another lock."""
        lock = self.hold()
        for other in (None, Fence(name="l", token=6), Fence(name="m", token=7)):
            self.write(other)
        self.release(lock)
        self.confirm()

    def test_later_writes(self) -> None:
        """It does not wait for a write that begins after it."""
        lock = self.hold()
        earlier = self.write(lock)
        self.release(lock)
        self.write(lock)
        earlier.refuse(403, "forbidden")
        self.confirm()

    def test_two_seconds_in_all(self) -> None:
        """It waits for two seconds, however many writes are stuck."""
        lock = self.hold()
        first, *_ = [self.write(lock) for _ in range(3)]
        self.release(lock)
        self.clock.advance(1.5)
        first.refuse(403, "forbidden")
        self.clock.advance(0.49)
        self.assertEqual(self.sent("/v1/locks"), [])
        self.clock.advance(0.02)
        self.confirm()

    def test_short_timeout(self) -> None:
        """It leaves half of its timeout for its request."""
        lock = self.hold(timeout=1)
        self.write(lock)
        releasing = self.release(lock)
        self.clock.advance(0.5)
        self.confirm()
        self.assertIs(self.successResultOf(releasing), True)

    def test_short_lease(self) -> None:
        """The lock is kept alive during the wait, and not after it."""
        lock = self.hold(ttl=1.5)
        self.write(lock)
        self.release(lock)
        for _ in range(3):
            self.clock.advance(0.55)
            self.sent("keepalive")[-1].answer(200, {"lease": 8, "ttl": 1.5})
        self.clock.pump([0.4, 0.5, 0.5])
        self.assertEqual(len(self.sent("keepalive")), 3)
        self.confirm()
        self.assertFalse(lock.lost)

    def test_cancelled(self) -> None:
        """A caller that is cancelled during the wait releases at once."""
        lock = self.hold()
        self.write(lock)
        releasing = lock.release()
        releasing.cancel()
        self.confirm()
        self.failureResultOf(releasing, CancelledError)

    def test_closed(self) -> None:
        """If the client is closed during the wait, it still releases."""
        lock = self.hold()
        self.write(lock)
        releasing = self.release(lock)
        closing = self.client.close()
        self.confirm()
        self.assertIs(self.successResultOf(releasing), True)
        self.successResultOf(closing)

    def test_stopped_leader(self) -> None:
        """A leader that is stopped resigns before its stop returns, since the process may exit then."""

        def work(leadership: Any) -> Deferred[None]:
            self.write(leadership)
            return Deferred()

        leading = self.client.election("e").lead(work)
        self.treq.last.answer(200, {"name": "e", "token": 7, "lease": 8})
        self.clock.advance(0)
        leading.cancel()
        self.clock.pump([0, 0.9])
        self.assertEqual(self.sent("?token=7"), [])
        self.clock.advance(0.2)
        self.assertNoResult(leading)
        self.sent("?token=7")[0].answer(200, {"released": True, "revision": 9})
        self.failureResultOf(leading, CancelledError)


class WatchingTests(ClientTestCase):
    """A watch whose streams the test plays."""

    def open(self, sent: Sent | None = None) -> FakeResponse:
        """Give the stream that was asked for."""
        response = FakeResponse(200, {"Content-Type": "text/event-stream"}, None)
        (sent or self.treq.last).responding.callback(response)
        return response

    def tell(self, response: FakeResponse, data: bytes) -> None:
        assert response.protocol is not None
        response.protocol.dataReceived(data)

    def test_silence(self) -> None:
        """B66: any data counts as a sign of life; after the time limit without one, the next node is used at once."""
        watch = self.client.watch(silence=6)
        waiting: Deferred[Event] = watch.__anext__()
        stream = self.open()
        for _ in range(5):
            self.clock.advance(5.9)
            self.tell(stream, b'event: progress\nid: 3\ndata: {"revision":3}\n\n')
        self.clock.advance(6.1)
        first, second = self.treq.sent
        self.assertTrue(stream.transport.lost)
        self.assertIn("progress=2", first.url)
        self.assertEqual((second.url[:8], second.headers["Last-Event-ID"]), ("http://b", "3"))
        waiting.addErrback(lambda _: None)

    def test_last_heard(self) -> None:
        """A watch says when it last heard from the cluster, and leaves a silent node after five seconds."""
        progress = b'event: progress\nid: 3\ndata: {"revision":3}\n\n'
        watch = self.client.watch()
        self.assertIsNone(watch.last_heard)
        waiting: Deferred[Event] = watch.__anext__()
        self.tell(self.open(), progress)
        self.assertEqual(watch.last_heard, 0)
        self.clock.advance(4.9)
        self.assertEqual((watch.last_heard, len(self.treq.sent)), (4.9, 1))
        self.clock.advance(0.2)
        self.assertEqual(len(self.treq.sent), 2)
        resumed = self.open()
        self.tell(resumed, progress)
        self.assertAlmostEqual(watch.last_heard, 5.1, msg="a node that is cut off opens a stream, too")
        self.tell(resumed, progress)
        self.assertEqual(watch.last_heard, 0)
        watch.close()
        self.failureResultOf(waiting, StopAsyncIteration)

    def test_last_heard_of_an_election(self) -> None:
        """Likewise for the observer of an election."""
        leaders = self.client.election("e").observe()
        self.assertIsNone(leaders.last_heard)
        waiting: Deferred[Any] = leaders.__anext__()
        self.treq.last.answer(200, {"kvs": [], "count": 0, "continue": None, "revision": 3})
        self.assertIsNone(self.successResultOf(waiting))
        waiting = leaders.__anext__()
        self.clock.advance(1.5)
        self.assertEqual(leaders.last_heard, 1.5)
        stream = self.open()
        for _ in range(2):
            self.tell(stream, b'event: progress\nid: 3\ndata: {"revision":3}\n\n')
        self.assertEqual(leaders.last_heard, 0)
        leaders.close()
        self.failureResultOf(waiting, StopAsyncIteration)

    def test_patience(self) -> None:
        """B66: the time without a stream is limited; each stream that delivers data restarts it."""
        watch = self.client.watch(max_outage=20)
        waiting: Deferred[Event] = watch.__anext__()
        for _ in range(2):
            for _ in range(150):
                if not self.treq.last.responding.called:
                    self.treq.last.fail(ConnectError())
                self.clock.advance(0.1)
            self.assertNoResult(waiting)
            while self.treq.last.responding.called:
                self.clock.advance(0.1)
            stream = self.open()
            self.tell(stream, b'event: progress\nid: 3\ndata: {"revision":3}\n\n')
            stream.finish(ConnectError())
        for _ in range(220):
            if not self.treq.last.responding.called:
                self.treq.last.fail(ConnectError())
            self.clock.advance(0.1)
        self.error_of(waiting, errors.RequestTimeout)

    def test_time_out_names_the_error(self) -> None:
        """A time-out names the last error, and not the attempt that it has cut off, until a stream works again."""
        watch = self.client.watch(timeout=1)
        waiting = watch.__anext__()
        self.treq.last.fail(ConnectError(string="a broken header"))
        self.clock.advance(1)
        self.assertRegex(str(self.error_of(waiting, errors.RequestTimeout)), "its last error: .*a broken header")
        waiting = watch.__anext__()
        self.tell(self.open(), b'event: progress\nid: 3\ndata: {"revision":3}\n\n')
        self.clock.advance(1)
        self.assertEqual(str(self.error_of(waiting, errors.RequestTimeout)), "the watch received no event in time")

    def test_streams_that_say_nothing(self) -> None:
        """Streams that open and break without a word are pauses apart, and do not renew the patience."""
        watch = self.client.watch(max_outage=20)
        waiting: Deferred[Event] = watch.__anext__()
        for _ in range(250):
            if not self.treq.last.responding.called:
                self.open().finish(ConnectError())
            self.clock.advance(0.1)
        self.error_of(waiting, errors.RequestTimeout)
        self.assertLess(len(self.treq.sent), 120)

    def test_nonsense(self) -> None:
        """A malformed event is an error, and not ignored."""
        for data in (b"event: put\ndata: {\n\n", b'event: put\nid: x\ndata: {"type":"put","kv":{}}\n\n'):
            watch = self.client.watch()
            waiting: Deferred[Event] = watch.__anext__()
            self.tell(self.open(), data)
            self.failureResultOf(waiting)
            watch.close()

    def test_unknown_event(self) -> None:
        """An event of a kind that is not known yet is nothing."""
        watch = self.client.watch()
        waiting: Deferred[Event] = watch.__anext__()
        self.tell(self.open(), b"event: weather\ndata: fine\n\n")
        self.assertNoResult(waiting)
        watch.close()
        self.failureResultOf(waiting, StopAsyncIteration)

    def test_never_back(self) -> None:
        """B54: events that a lagging node sends again are dropped."""
        watch = self.client.watch()
        first: Deferred[Event] = watch.__anext__()
        stream = self.open()
        record = b'{"key":"k","value":"v","create_revision":%d,"mod_revision":%d,"version":1,"lease":0}'
        put = b'event: put\nid: %d\ndata: {"type":"put","kv":' + record + b',"prev_kv":null}\n\n'
        self.tell(stream, put % (8, 8, 8))
        self.assertEqual(self.successResultOf(first).revision, 8)
        second: Deferred[Event] = watch.__anext__()
        stream.finish(ConnectError())
        stream = self.open()
        self.tell(stream, b'event: progress\nid: 5\ndata: {"revision":5}\n\n')
        for revision in (7, 8, 9):
            self.tell(stream, put % (revision, revision, revision))
        self.assertEqual(self.successResultOf(second).revision, 9)
        watch.close()

    def test_slow_reader(self) -> None:
        """If the program reads no events, the server waits and the client's memory does not grow."""
        watch = self.client.watch()
        ready: Deferred[int] = watch.ready()
        stream = self.open()
        self.tell(stream, b'event: progress\nid: 5\ndata: {"revision":5}\n\n')
        self.assertEqual(self.successResultOf(ready), 5)
        for _ in range(5):
            self.tell(stream, b": " + b"x" * 100_000 + b"\n")
        self.assertTrue(stream.transport.paused)
        reading: Deferred[Event] = watch.__anext__()
        self.assertFalse(stream.transport.paused)
        self.assertNoResult(reading)
        watch.close()
        self.failureResultOf(reading, StopAsyncIteration)
