"""A program cancels its calls with a time limit of its own, which is too short for any attempt to fail."""

import asyncio
import signal
import threading

from twisted.internet import defer
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import aio, sync
from raftkv.client.routing import route as route_module
from tests.support.running_time import use_running_time
from tests.unit.client.fakecluster import FakeCluster
from tests.unit.client.fakes import A, B, C, FakeResponse
from tests.unit.client.flavour_drivers import awaited
from tests.unit.client.interrupting import Interrupt, interrupt
from tests.unit.client.leader_views import ALIAS, GRANTED, WRITTEN, ChecksTestCase, view


class OwnLimitTests(ChecksTestCase):
    def setUp(self):
        super().setUp()
        self.meet()

    def give_up(self, count, seconds=0.5, call=None):
        """Let calls exceed their caller's limit, one after the other."""
        for _ in range(count):
            pending = defer.Deferred.fromCoroutine(awaited(call or (lambda: self.client.get("k"))))
            pending.addTimeout(seconds, self.clock)
            self.wait(seconds)
            self.failureResultOf(pending, defer.TimeoutError)

    def respond(self, leader=A, term=1):
        self.start()
        self.treq.last.answer(200, WRITTEN, **view(leader, term))

    def test_silent_leader(self):
        """Calls stay at a silent leader for a second, and then find the new one without a question."""
        self.give_up(8, 0.125)
        self.respond(C, 2)
        self.start()
        self.assertEqual(self.nodes(), [*[A] * 8, B, C])
        self.assertEqual(self.treq.asked, [])

    def test_rare_caller(self):
        """A caller with long pauses loses two calls."""
        for _ in range(3):
            self.give_up(1, 0.125)
            self.clock.advance(3600)
        self.assertEqual(self.nodes(), [A, A, B])

    def test_after_slow_writes(self):
        """Slow responses before the failure do not delay the move."""
        self.start()
        self.wait(3)
        self.treq.sent.pop().answer(200, WRITTEN, **view(A, 1))
        self.give_up(3)
        self.assertEqual(self.nodes(), [A, A, B])

    def test_next_address_is_silent_too(self):
        """A second silent node costs one call, and not another second."""
        self.give_up(6, 0.25)
        self.assertEqual(self.nodes(), [A, A, A, A, B, C])

    def after_first_response_of(self, node_id):
        """Return the addresses of three calls, if the first given address has led to a node and A is ``n1``."""
        self.addresses = (ALIAS, B)
        self.client = self.make()
        self.client._runner.core.route._follow_leader = True  # a client with the test's treq would not
        for each in (node_id, "n1"):
            self.start()
            self.treq.sent.pop().answer(200, WRITTEN, X_Raft_Node=each, **view(A, 1))
        self.give_up(3)
        return self.nodes()

    def test_other_name_of_the_leader(self):
        """Another name of the silent leader costs no further call."""
        self.assertEqual(self.after_first_response_of("n1"), [A, A, B])

    def test_name_of_a_follower(self):
        """The name of another node is not skipped."""
        self.assertEqual(self.after_first_response_of("n3"), [A, A, ALIAS])

    def test_two_proxies(self):
        """Calls leave a silent proxy, even if the other one has led to the same node."""
        self.addresses = (B, C)
        self.client = self.make()
        for _ in range(2):
            self.start()
            self.treq.last.answer(200, WRITTEN, X_Raft_Node="n1", **view(A, 1))
            self.give_up(2)
        self.start()
        self.assertEqual(self.nodes(), [B, B, B, C, C, C, B])

    def test_cancelled_at_once(self):
        """Calls that give their node no time to respond move nothing."""
        for _ in range(3):
            self.start().addTimeout(0.03, self.clock)
            self.clock.pump([0.03, 2])
        self.assertEqual(self.nodes(), [A, A, A])

    def test_limit_spent_in_a_queue(self):
        """Updates of one key leave a silent leader after a second, although each has only a moment for its request."""
        for _ in range(36):
            self.start(self.client.update("k", lambda _: "v")).addTimeout(0.5, self.clock)
            self.wait(1 / 32)
        self.assertEqual(self.nodes()[:18], [*[A] * 17, B])

    def test_brief_calls_add_up(self):
        """Brief cancellations count after their calls have waited for half a second in all."""
        for _ in range(17):
            self.give_up(1, 1 / 32)
            self.clock.advance(2)
        self.assertEqual(self.nodes(), [*[A] * 16, B])

    def test_brief_calls_side_by_side(self):
        """Calls that are cancelled together count once."""
        for _ in range(3):
            for _ in range(20):
                self.start().addTimeout(1 / 32, self.clock)
            self.clock.pump([1 / 32, 2])
        self.assertEqual(set(self.nodes()), {A})

    def test_brief_calls_after_a_response(self):
        """Waits before the last response do not count, even if their calls are cancelled after it."""
        self.give_up(1)
        earlier = self.start()
        self.wait(0.25)
        self.respond()
        earlier.cancel()
        for _ in range(16):
            self.give_up(1, 1 / 32)
            self.clock.advance(2)
        self.assertEqual(set(self.nodes()), {A})

    def test_next_address_responds(self):
        """After its first response, the next address has a whole second too."""
        self.give_up(2)
        self.respond(B, 2)
        self.give_up(2)
        self.assertEqual(self.nodes(), [A, A, B, B, B])

    def test_bulk_call(self):
        """A call whose requests run in the background moves too."""
        self.give_up(3, call=lambda: self.client.put_many({"a": "1", "b": "2"}))
        self.assertEqual(self.nodes(), [A, A, B])

    def test_new_watch(self):
        """The start of a watch moves too."""
        self.give_up(3, call=lambda: self.client.watch("k").__aenter__())
        self.assertEqual(self.nodes(), [A, A, B])

    def test_silent_follower(self):
        """Stale reads leave a silent follower while the leader answers the writes."""
        self.respond(C, 2)
        for _ in range(3):
            self.give_up(1, call=lambda: self.client.get("k", consistency="stale"))
            self.respond(C, 2)
        self.assertEqual(self.nodes()[1:], [A, C, A, C, B, C])

    def test_node_without_leader(self):
        """Calls leave a node that is cut off from the others, although it answers stale reads."""
        for _ in range(2):
            self.start(self.client.get("k", consistency="stale"))
            self.treq.sent.pop().refuse(404, "key_not_found", **view("", 1))
            self.give_up(1)
        self.start()
        self.assertEqual(self.nodes(), [A, A, B])

    def test_responses_in_between(self):
        """Cancellations with a response between them move nothing."""
        for _ in range(5):
            self.give_up(1, 0.875)
            self.respond()
        self.assertEqual(set(self.nodes()), {A})

    def test_long_calls_beside_prompt_ones(self):
        """The cancellation of long calls moves nothing if their node has answered others meanwhile."""
        calls = [self.start(), self.start()]
        self.wait(2)
        self.respond()
        for call in calls:
            call.cancel()
        self.start()
        self.assertEqual(set(self.nodes()), {A})

    def test_beside_a_wait_for_a_lock(self):
        """The time that a request waits for a lock does not count as silence."""
        self.start(self.client.lock("x", ttl=90).acquire())
        self.wait(5)
        self.give_up(2, 0.25)
        self.treq.sent[0].answer(200, GRANTED)
        self.assertEqual(set(self.nodes()), {A})

    def test_abandoned_lock(self):
        """An abandoned wait for a lock moves nothing, even after another cancellation."""
        self.give_up(1)
        waiting = self.start(self.client.lock("x", ttl=90).acquire())
        self.wait(5)
        waiting.cancel()
        self.treq.last.refuse(409, "lock_held", **view(A, 1))
        self.start()
        self.assertEqual(set(self.nodes()), {A})

    def test_abandoned_event(self):
        """Abandoned waits for an event move nothing."""
        watch = self.client.watch("k")
        for _ in range(3):
            waiting = self.start(defer.Deferred.fromCoroutine(awaited(watch.__anext__)))
            self.treq.last.responding.callback(
                FakeResponse(200, {"Content-Type": "text/event-stream", **view(A, 1)}, None)
            )
            self.wait(2)
            waiting.cancel()
            self.failureResultOf(waiting, defer.CancelledError)
        self.start()
        self.assertEqual(set(self.nodes()), {A})

    def poll_watch(self, headers, progress_messages):
        """Abandon four waits for an event; each opens a new stream, on which some progress messages arrive."""
        watch = self.client.watch("k")
        for _ in range(4):
            waiting = watch.next_batch().addTimeout(2, self.clock)
            stream = FakeResponse(200, {"Content-Type": "text/event-stream", **headers}, None)
            self.treq.last.responding.callback(stream)
            stream.protocol.dataReceived(b'event: progress\ndata: {"revision": 1}\n\n' * progress_messages)
            self.wait(2)
            self.failureResultOf(waiting, defer.TimeoutError)

    def test_watch_without_leader(self):
        """A watch leaves a node that is cut off from the others, even if no wait lasts as long as its ``silence``."""
        self.poll_watch(view("", 1), 1)
        self.assertEqual(self.nodes(), [A, A, A, B])

    def test_watch_after_election(self):
        """A watch stays if its node had no leader at first, but has reported progress since."""
        self.poll_watch(view("", 1), 2)
        self.assertEqual(self.nodes(), [A] * 4)


class OtherFlavourTests(SynchronousTestCase):
    """Cancellations that, unlike Twisted's, are no ``Exception``. Here the first one counts, so that no test waits."""

    def setUp(self):
        use_running_time(self)
        self.patch(route_module, "_SILENT_SECONDS", 0)
        self.patch(route_module, "_BRIEF_SECONDS", 0)
        self.cluster = FakeCluster()
        self.addCleanup(self.cluster.close)

    def cancel_on_arrival(self, cancel):
        """Let the first node go silent when it gets the read of ``first``, and cancel that call."""

        def arrived(request):
            self.cluster.silence(0)
            cancel()

        self.cluster.before["GET /v1/kv/first"] = arrived

    def test_asyncio(self):
        """The call after a cancelled task goes to the next address."""

        async def run():
            async with aio.KVClient(*self.cluster.addresses) as client:
                first = asyncio.ensure_future(client.get("first"))
                self.cancel_on_arrival(lambda: first.get_loop().call_soon_threadsafe(first.cancel))
                await asyncio.wait([first])
                await client.get("second")

        asyncio.run(run())
        self.assertEqual([seen.node for seen in self.cluster.seen], [0, 1])

    def test_blocking(self):
        """The call after one that a signal handler has ended goes to the next address."""
        self.interrupt_in(threading.main_thread)

    def test_signal_that_ends_no_wait(self):
        """A signal also ends the call if it arrives in another thread, or just before the main thread sleeps."""
        self.interrupt_in(threading.current_thread)

    def interrupt_in(self, thread):
        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, lambda *_: interrupt()))
        self.cancel_on_arrival(lambda: signal.pthread_kill(thread().ident, signal.SIGUSR1))
        with sync.KVClient(*self.cluster.addresses) as client:
            self.assertRaises(Interrupt, client.get, "first")
            client.get("second")
        self.assertEqual([seen.node for seen in self.cluster.seen], [0, 1])
