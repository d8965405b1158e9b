"""An overdue call asks another node for the leader, and moves if that is a new one."""

import math
from typing import Any

from twisted.internet.defer import CancelledError
from twisted.internet.error import ConnectionRefusedError as Refused

from raftkv.client import Get, Put
from raftkv.client.sending import leader_checks
from raftkv.errors import OutcomeUnknown
from tests.unit.client.fakes import A, B, C, FakeResponse
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.leader_views import ALIAS, GRANTED, STEP, WRITTEN, ChecksTestCase, view


class MoveTests(ChecksTestCase):
    """A client that knows the leader."""

    def setUp(self) -> None:
        super().setUp()
        self.meet()

    def test_new_leader(self) -> None:
        """After a second, a write goes to the new leader, with the same sequence number."""
        self.elect()
        call = self.start()
        self.wait(1)
        first, repeat = self.treq.sent
        self.assertEqual(self.nodes(), [A, C])
        self.assertEqual(repeat.sequence, first.sequence)
        self.assertTrue(first.cancelled)
        repeat.answer(200, WRITTEN, **view(C, 2))
        self.assertEqual(self.successResultOf(call).revision, 1)

    def test_within_a_second(self) -> None:
        """Calls that are each answered within a second cause no question, even if they overlap for a long time."""
        self.start()
        for earlier in range(10):
            self.wait(0.5 - STEP)
            self.start()
            self.treq.sent[earlier].answer(200, WRITTEN, **view(A, 1))
        self.assertEqual(self.treq.asked, [])

    def test_late_election(self) -> None:
        """The client asks again, and tries another node after one that knows no leader."""
        self.treq.views = {B: view("", 1), C: view(A, 1)}
        self.start()
        self.wait(1.2)
        self.treq.views[C] = view(C, 2)
        self.wait(0.15)
        self.assertEqual(self.treq.asked, [B, C, C])
        self.assertEqual(self.nodes(), [A, C])

    def test_slow_leader(self) -> None:
        """A leader that is only slow keeps the request until ``attempt_timeout``."""
        self.start()
        self.wait(4 - STEP)
        self.assertEqual(self.nodes(), [A])
        self.wait(STEP)
        self.assertEqual(self.nodes(), [A, B])

    def test_follower_of_slow_leader(self) -> None:
        """The repeat at a follower stays there, and the slow leader gets no question."""
        self.start()
        self.wait(8 - STEP)
        self.assertEqual(self.nodes(), [A, B])
        self.assertNotIn(A, self.treq.asked)

    def test_same_leader_again(self) -> None:
        """A later term moves no call if the leader is the same, but the next leader does."""
        self.elect(A, 2)
        self.start()
        self.wait(1.5)
        self.assertEqual(self.nodes(), [A])
        self.elect(C, 3)
        self.wait(1)
        self.assertEqual(self.nodes(), [A, C])

    def test_earlier_term(self) -> None:
        """A node that names the leader of an earlier term moves no call."""
        self.elect(C, 0)
        self.start()
        self.wait(3)
        self.assertEqual(self.nodes(), [A])

    def test_other_history(self) -> None:
        """A node of another cluster moves neither this call nor the next, and is not asked again."""
        self.treq.views[B] = view(B, 9, "other")
        self.start()
        self.wait(3)
        self.start()
        self.assertEqual(self.nodes(), [A, A])
        self.assertEqual(self.treq.asked.count(B), 1)

    def test_own_history_after_another(self) -> None:
        """A node of another cluster does not hide the new leader."""
        self.treq.views = {B: view(B, 9, "other"), C: view(C, 2)}
        self.start()
        self.wait(1.15)
        self.assertEqual(self.nodes(), [A, C])

    def test_history_replaced_by_another_call(self) -> None:
        """A call stays if the response to another one comes from another cluster."""
        self.start()
        self.start()
        self.treq.last.answer(200, WRITTEN, **view(B, 9, "other"))
        self.wait(3)
        self.assertEqual(self.nodes(), [A, A])

    def test_younger_calls(self) -> None:
        """The other calls at the silent node move together with the overdue one."""
        self.elect()
        self.start()
        self.wait(0.75)
        self.start(self.client.get("k"))
        self.wait(0.25)
        self.assertEqual(self.nodes(), [A, A, C, C])
        self.assertEqual(self.treq.asked, [B])

    def test_answered_meanwhile(self) -> None:
        """A node that has answered the overdue call keeps the younger ones."""
        del self.treq.views[B]
        self.start()
        self.wait(0.75)
        self.start()
        self.wait(0.25)
        self.treq.sent[0].answer(200, WRITTEN, **view(A, 1))
        self.treq.pending[0].callback(FakeResponse(200, view(C, 2), b"{}"))
        self.assertEqual(self.nodes(), [A, A])

    def test_outcome(self) -> None:
        """A write that has moved may have been applied, even if the new leader refuses it."""
        self.elect()
        call = self.start()
        self.wait(1)
        self.treq.last.refuse(403, "forbidden")
        self.error_of(call, OutcomeUnknown)

    def transaction(self) -> None:
        """Begin a transaction whose response may be too large to be kept for a repeat."""
        self.start(self.client.transaction(success=[Put("k", "v"), Get("large")]))

    def test_transaction_after_transfer(self) -> None:
        """A transaction stays at a node that follows the new leader, also if another call is the overdue one."""
        self.treq.views = dict.fromkeys((A, B, C), view(C, 2))
        self.start()
        self.transaction()
        self.wait(4 - STEP)
        self.assertEqual(self.nodes(), [A, A])
        self.assertEqual(self.treq.asked.count(A), 1)

    def test_distant_transaction_after_transfer(self) -> None:
        """A transaction stays if its node is as far away as the others, and the question needs a new connection."""
        self.treq.views = {}
        self.transaction()
        self.wait(1.125)
        self.treq.pending.pop(0).callback(FakeResponse(200, view(C, 2), b"{}"))
        self.wait(0.375)
        self.assertEqual(self.nodes(), [A])
        self.treq.pending.pop(0).callback(FakeResponse(200, view(C, 2), b"{}"))
        self.wait(2)
        self.assertEqual(self.nodes(), [A])

    def test_transaction_after_slow_writes(self) -> None:
        """After slow writes, a transaction gives its silent node one second for the question, and no more."""
        for _ in range(3):
            self.start()
            self.wait(0.875)
            self.treq.last.answer(200, WRITTEN, **view(A, 1))
        self.treq.sent.clear()
        self.elect()
        self.transaction()
        self.wait(2 - STEP)
        self.assertEqual(self.nodes(), [A])
        self.wait(STEP)
        self.assertEqual(self.nodes(), [A, C])

    def test_transaction_at_silent_leader(self) -> None:
        """A transaction moves after one unanswered question to its own node."""
        self.elect()
        self.transaction()
        self.wait(1.25)
        self.assertEqual(self.nodes(), [A, C])
        self.assertEqual(self.treq.asked.count(A), 1)

    def test_transaction_at_isolated_leader(self) -> None:
        """A transaction leaves a node that responds, but has missed the election."""
        self.elect()
        self.treq.views[A] = view(A, 1)
        self.transaction()
        self.wait(1)
        self.assertEqual(self.nodes(), [A, C])

    def test_transaction_beside_cancelled_call(self) -> None:
        """A transaction moves even if the overdue call ends during the question to its node."""
        self.elect()
        overdue = self.start()
        self.transaction()
        self.wait(1.125)
        overdue.cancel()
        self.wait(0.125)
        self.assertEqual(self.nodes(), [A, A, C])

    def test_long_attempt_after_transfer(self) -> None:
        """Any call stays at a node that follows the new leader if ``timeout`` may be too short for a repeat."""
        self.client = self.make(attempt_timeout=10)
        self.meet()
        self.treq.views = dict.fromkeys((A, B, C), view(C, 2))
        self.start(self.client.get("k"))
        self.wait(9)
        self.assertEqual(self.nodes(), [A])

    def test_not_repeatable(self) -> None:
        """A call that cannot be repeated waits for its node."""
        self.elect()
        self.start(self.client.transfer_leadership("n2"))
        self.wait(3)
        self.assertFalse(self.treq.last.cancelled)
        self.assertEqual(self.treq.asked, [])

    def test_lock(self) -> None:
        """A request for a lock moves a tenth of a second after its health check, and keeps its connection."""
        self.elect()
        self.start(self.client.lock("x", ttl=90).acquire())
        self.wait(1.1)
        self.assertEqual(self.nodes(), [A, C])
        self.assertFalse(self.treq.sent[0].cancelled)
        self.treq.last.answer(200, GRANTED)

    def test_long_wait(self) -> None:
        """A wait for a lock causes no question while its node answers the health checks."""
        self.start(self.client.lock("x", ttl=90).acquire())
        self.wait(10)
        self.assertEqual(self.treq.asked, [])
        self.assertEqual(self.nodes(), [A])
        self.treq.last.answer(200, GRANTED)


class BoundTests(ChecksTestCase):
    """How many questions a client asks, and for how long."""

    def setUp(self) -> None:
        super().setUp()
        self.meet()

    def slow_calls(self, count: int, together: int = 1) -> None:
        """Let calls follow each other, which the leader answers after two seconds."""
        for _ in range(count):
            for _ in range(together):
                self.start()
            self.wait(2)
            for sent in self.treq.sent[-together:]:
                sent.answer(200, WRITTEN, **view(A, 1))

    def test_many_calls(self) -> None:
        """Ten calls cause the same questions as one, all to one node."""
        self.slow_calls(1, together=10)
        self.assertEqual(self.treq.asked, [B] * 4)

    def test_lasting_overload(self) -> None:
        """The pauses do not start again with each call."""
        self.slow_calls(3)
        self.treq.asked.clear()
        self.slow_calls(10)
        self.assertLessEqual(len(self.treq.asked), 10)

    def test_after_an_overload(self) -> None:
        """The pauses are short again after a quiet time."""
        self.slow_calls(3)
        self.clock.advance(40)
        self.treq.asked.clear()
        self.slow_calls(1)
        self.assertEqual(len(self.treq.asked), 4)

    def test_next_leader(self) -> None:
        """The pauses are short again with the next leader."""
        self.slow_calls(3)
        self.start()
        self.treq.last.answer(200, WRITTEN, **view(C, 2))
        self.treq.asked.clear()
        self.slow_calls(1)
        self.assertEqual(len(self.treq.asked), 4)

    def test_busy_followers(self) -> None:
        """A follower that does not answer gets one question, and the other one none."""
        self.treq.views = {}
        self.slow_calls(10)
        self.assertEqual(self.treq.asked, [B])

    def test_five_nodes(self) -> None:
        """Two of five nodes get a question that fails."""
        self.addresses = (A, B, C, "http://d:8080", "http://e:8080")
        self.client = self.make()
        self.meet()
        self.treq.views = {B: Refused()}
        self.slow_calls(10)
        self.assertEqual(self.treq.asked, [B, C])

    def test_question_outlasts_its_call(self) -> None:
        """The end of a call does not cancel the question, but closing the client does."""
        del self.treq.views[B]
        self.slow_calls(1)
        self.assertNoResult(question := self.treq.pending[0])
        self.successResultOf(self.client.close())
        self.assertTrue(question.called)

    def test_busy_client(self) -> None:
        """A client whose own timer is late omits that question, but not the next one that is on time."""
        self.start()
        self.clock.advance(1.5)
        self.assertEqual(self.treq.asked, [])
        self.clock.advance(0.25)
        self.assertEqual(self.treq.asked, [B])

    def test_late_handshake(self) -> None:
        """The handshake of a question may take as long as an attempt, and the question has no credentials."""
        self.client = self.make(token="secret")
        self.meet()
        self.slow_calls(1)
        self.assertEqual(self.treq.last_headers, {"X-Raft-Handshake": ["4.0"]})

    def test_unlimited_handshake(self) -> None:
        """A question keeps an infinite ``connect_timeout``, which a factor of 0 would turn into NaN."""
        self.client = self.make(connect_timeout=math.inf)
        self.meet()
        self.slow_calls(1)
        self.assertEqual(self.treq.last_headers, {})

    def test_no_timer_when_idle(self) -> None:
        """A client has no timer after a prompt call, an overdue one, or a cancelled one."""
        self.assertEqual(self.clock.getDelayedCalls(), [])
        self.slow_calls(1)
        self.assertEqual(self.clock.getDelayedCalls(), [])
        call = self.start()
        self.wait(1.5)
        call.cancel()
        self.failureResultOf(call, CancelledError)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_close(self) -> None:
        """Closing the client ends an overdue call without a repeat."""
        call = self.start()
        self.wait(1.5)
        self.successResultOf(self.client.close())
        self.error_of(call, OutcomeUnknown)
        self.assertEqual(self.client.counters.retries, 0)


class AddressTests(ChecksTestCase):
    """Addresses that differ from the advertised ones."""

    def test_silent_alias(self) -> None:
        """Another name of the silent leader delays the move by one pause."""
        self.addresses = (ALIAS, B, C)
        self.client = self.make()
        self.client._runner.core.route._follow_leader = True  # a client with the test's treq would not
        self.meet()
        self.elect()
        self.start()
        self.wait(1.15)
        self.assertEqual(self.treq.asked, [ALIAS, B])
        self.assertEqual(self.nodes(), [A, C])

    def test_slow_leader_under_alias(self) -> None:
        """A client that does not follow the leader stays with a slow one, also if that is elected again."""
        self.addresses = (ALIAS, B)
        self.client = self.make(follow_leader=False)
        self.meet()
        self.elect(A, 2)
        self.start()
        self.wait(3)
        self.assertEqual(self.nodes(), [ALIAS])

    def test_unreachable_leader(self) -> None:
        """A client that does not follow the leader moves to one of its own addresses."""
        self.addresses = (ALIAS, B)
        self.client = self.make(follow_leader=False)
        self.meet()
        self.elect()
        self.start()
        self.wait(1)
        self.assertEqual(self.nodes(), [ALIAS, B])

    def test_one_address(self) -> None:
        """A client of one proxy asks nothing, whether it is new or not."""
        self.addresses = (ALIAS,)
        self.client = self.make(follow_leader=False)
        for _ in range(2):
            self.start()
            self.wait(3)
            self.treq.last.answer(200, WRITTEN, **view(A, 1))
        self.assertEqual(self.treq.asked, [])


class NewClientTests(ChecksTestCase):
    """A client that has had no response."""

    def test_silent_first_address(self) -> None:
        """A call leaves a first address that answers no question either."""
        self.elect()
        self.start()
        self.wait(1.25)
        self.assertEqual(self.nodes(), [A, C])

    def test_silent_leader(self) -> None:
        """A call stays while the others name its node, and moves after the election."""
        self.elect(A, 1)
        self.start()
        self.wait(1.5)
        self.assertEqual(self.nodes(), [A])
        self.elect()
        self.wait(0.5)
        self.assertEqual(self.nodes(), [A, C])

    def test_follower_of_slow_leader(self) -> None:
        """A call stays at a follower that responds."""
        self.treq.views = dict.fromkeys((A, B, C), view(C, 1))
        self.start()
        self.wait(4 - STEP)
        self.assertEqual(self.nodes(), [A])

    def test_paused_leader_under_alias(self) -> None:
        """A call stays if the named leader does not respond either, since that may be the same node."""
        self.treq.views = {B: view(C, 1)}
        self.start()
        self.wait(4 - STEP)
        self.assertEqual(self.nodes(), [A])

    def test_other_history(self) -> None:
        """A slow first node that responds to the question defines the cluster."""
        self.treq.views[B] = view(B, 9, "other")
        self.start()
        self.wait(4 - STEP)
        self.assertEqual(self.nodes(), [A])

    def test_tls(self) -> None:
        """With TLS, it asks nothing, and has no timer but that of its attempt."""
        self.addresses = [each.replace("http:", "https:") for each in (A, B, C)]
        self.client = self.make()
        self.start()
        self.assertEqual(len(self.clock.getDelayedCalls()), 1)
        self.wait(9)
        self.assertEqual(self.treq.asked, [])


class TLSTests(ChecksTestCase):
    """A client with TLS that has learned the leader from a follower, or from a proxy."""

    addresses = follower, leader = ("https://b:8080", "https://a:8080")

    def setUp(self) -> None:
        super().setUp()
        self.meet()

    def test_first_request(self) -> None:
        """The first request to the leader causes no question, which would take the connection that its retry needs."""
        self.start()
        self.wait(4 - STEP)
        self.assertEqual(self.nodes(), [self.leader])
        self.assertEqual(self.treq.asked, [])

    def test_later_request(self) -> None:
        """A request leaves a silent leader that has responded before."""
        self.meet()
        self.treq.views = {self.follower: view(B, 2)}
        self.start()
        self.wait(1)
        self.assertEqual(self.nodes(), [self.leader, self.follower])

    def test_long_connect_timeout(self) -> None:
        """The first request leaves a silent leader after a second, too, if its handshake may take longer."""
        self.client = self.make(connect_timeout=4)
        self.meet()
        self.treq.views = {self.follower: view(B, 2)}
        self.start()
        self.wait(1)
        self.assertEqual(self.nodes(), [self.leader, self.follower])

    def test_first_request_for_a_lock(self) -> None:
        """A wait for a lock leaves a silent leader even if it is the first request there."""
        self.treq.views = {self.follower: view(B, 2)}
        self.start(self.client.lock("x", ttl=90).acquire())
        self.wait(1.1)
        self.assertEqual(self.nodes(), [self.leader, self.follower])
        self.treq.last.answer(200, GRANTED)


class FlavourTests(FlavouredTestCase):
    """With sockets. An attempt lasts longer than a test, so only a move can end it."""

    def setUp(self) -> None:
        self.patch(leader_checks, "OVERDUE_SECONDS", 0.05)
        super().setUp()
        self.cluster.history, self.cluster.leader = "h", self.cluster.addresses[0]
        self.run_call(lambda: self.client.set("k", "v"))
        self.cluster.silence(0)

    def new_client(self, **options: Any) -> Any:
        return super().new_client(timeout=600, attempt_timeout=600, **options)

    def test_move(self) -> None:
        """A write stays while its node is the leader, and is then applied by the next one."""
        self.cluster.wait_for(lambda: len(self.cluster.probes) >= 2)  # those that compare the addresses
        asked = len(self.cluster.probes)
        call = self.driver.start(lambda: self.client.increment("n"))
        self.cluster.wait_for(lambda: len(self.cluster.seen) >= 2 and len(self.cluster.probes) >= asked + 2)
        self.assertEqual({seen.node for seen in self.cluster.seen}, {0})
        with self.cluster.changed:
            self.cluster.leader, self.cluster.term = self.cluster.addresses[2], "99"
        self.assertEqual(call.result(20).value, 1)
        self.assertEqual([seen.node for seen in self.cluster.seen], [0, 0, 2])

    def test_close(self) -> None:
        """Closing the client ends an overdue call and its unanswered question."""
        self.cluster.wait_for(lambda: len(self.cluster.probes) >= 2)
        asked = len(self.cluster.probes)  # a slow first call has asked too
        self.cluster.silence(1)
        call = self.driver.start(lambda: self.client.increment("n"))
        self.cluster.wait_for(lambda: len(self.cluster.seen) >= 2 and len(self.cluster.probes) > asked)
        self.run_call(self.client.close)
        self.assertIsInstance(call.exception(20), OutcomeUnknown)


in_all_flavours(globals(), FlavourTests)
