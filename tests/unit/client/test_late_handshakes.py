"""The limits of handshakes at nodes that accept a connection, and then are frozen or busy."""

import socket
import ssl

from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import KVClient, NativeClient, NotReached
from raftkv.client.routing.policy import RetryPolicy
from raftkv.client.routing.retry import RetryState
from raftkv.client.routing.route import Route
from raftkv.common.dialing.host_names import NO_CONNECTION, NO_HANDSHAKE
from raftkv.errors import RequestTimeout
from tests.unit.client.fakes import FixedRandom, Wire
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.native_cases import A, B, NativeTestCase

STEP = 1 / 64


class SilentNodesTests(SynchronousTestCase):
    """Whole clients with TLS on a reactor in memory."""

    def setUp(self):
        self.reactor = MemoryReactorClock()

    def client(self, *ports, drawn=1.0):
        return KVClient(
            [f"https://127.0.0.1:{port}" for port in ports], reactor=self.reactor, random=FixedRandom(drawn)
        )

    def waits(self, call):
        """Let a call time out, and return for how many seconds each of its connections was open."""
        waits, ended = {}, []
        call.addBoth(ended.append)
        while not ended:
            while self.reactor.tcpClients:
                wire = Wire(self.reactor)
                wire.protocol = self.reactor.tcpClients.pop(0)[2].buildProtocol(None)
                wire.protocol.makeConnection(wire)
                waits[wire] = 0
            for wire in waits:
                waits[wire] += STEP * wire.connected
            self.reactor.advance(STEP)
        self.assertEqual((ended[0].type, ended[0].value.outcome), (RequestTimeout, "not_applied"))
        return [round(seconds, 1) for seconds in waits.values()]

    def test_growth(self):
        """The limits double with each round up to a maximum, beyond an attempt's, but not beyond the call's."""
        self.assertEqual(self.waits(self.client(1, 2).set("k", "v", timeout=41)), [1, 1, 2, 2, 4, 4, 8, 8, 8, 3])
        self.assertEqual(self.reactor.seconds(), 41)

    def test_jitter(self):
        """A repeated handshake gets at least half of its maximum."""
        self.assertEqual(self.waits(self.client(1, 2, drawn=0.0).get("k", timeout=20)), [1, 1, 1, 1, 2, 2, 4, 4, 4])

    def test_next_call(self):
        """A call continues with the limits of the one that has failed before it."""
        client = self.client(1, 2, 3)
        self.assertEqual(self.waits(client.get("k")), [1, 1, 1, 2, 2, 2, 1])
        self.assertEqual(self.waits(client.get("k")), [4, 4, 2])

    def test_later_call(self):
        """Some time after an outage, a node that is still frozen does not take all the time of a short call."""
        client = self.client(1, 2, 3)
        self.waits(client.get("k"))
        self.reactor.advance(11)
        self.assertEqual(self.waits(client.get("k", timeout=3)), [1, 1, 1])

    def test_native(self):
        """The native client has the same limits."""
        client = NativeClient("127.0.0.1:1", "127.0.0.1:2", tls=True, reactor=self.reactor, random=FixedRandom())
        self.assertEqual(self.waits(client.set("k", "v", timeout=41))[:9], [1, 1, 2, 2, 4, 4, 8, 8, 8])


class ResetTests(SynchronousTestCase):
    def setUp(self):
        self.route = Route([A, B])

    def call(self):
        return RetryState("GET /", self.route, RetryPolicy(), FixedRandom(0.5), False, True, False, 0.0)

    def fail_attempts(self, call, count, reason=NO_HANDSHAKE):
        factors = []
        for _ in range(count):
            factors.append(call.attempt(0.0).handshake_factor)
            call.failed(0.0, NotReached(reason), maybe_received=False, answered=False)
        return factors

    def test_success(self):
        """After a response, a frozen node costs a new call no more than at first."""
        self.fail_attempts(self.call(), 6)
        self.route.heard(A, leader=None, term=1)
        self.assertEqual(self.fail_attempts(self.call(), 2), [1, 0.75])

    def test_success_of_another_call(self):
        """A watch keeps its limits while keepalives succeed on an old connection, until it succeeds itself."""
        watch = self.call()
        self.fail_attempts(watch, 2)
        self.route.heard(A, leader=None, term=1)
        self.assertEqual(self.fail_attempts(watch, 2), [1.5, 1.5])
        self.route.heard(A, leader=None, term=1)
        watch.renew(0.0)
        self.assertEqual(self.fail_attempts(watch, 1), [1])

    def test_other_failures(self):
        """A machine that accepts no connection does not get more time."""
        self.assertEqual(self.fail_attempts(self.call(), 4, NO_CONNECTION), [1] * 4)

    def test_concurrent_calls(self):
        """Calls that fail together count once."""
        self.route = Route([A])
        calls = [self.call() for _ in range(3)]
        for call in calls:
            call.attempt(0.0)
        for call in calls:
            call.failed(0.0, NotReached(NO_HANDSHAKE), maybe_received=False, answered=False)
        self.assertEqual(self.fail_attempts(self.call(), 1), [1.5])


class HelloTests(NativeTestCase):
    def test_busy_nodes(self):
        """A client that reaches a follower after a long wait uses it, and gives the leader the short limit again."""
        self.network.stalled = {A, B}
        call = self.client.set("k", "v", timeout=60)
        self.clock.pump([STEP] * 64 * 14)  # 1, 1, 2, 2 and 4 seconds, and almost 4
        (wire,) = self.network.open_to(B)
        wire.release()
        self.assertEqual(self.run_call(call).revision, 1)
        self.clock.pump([STEP] * 96)
        self.assertEqual(len(self.network.open_to(A)), 1)
        self.clock.pump([STEP] * 64)
        self.assertEqual(self.network.open_to(A), [])

    def test_refused_connections(self):
        """After an outage without time-outs, a frozen node costs a second."""
        nodes, self.network.nodes = self.network.nodes, {}
        call = self.client.set("k", "v")
        self.clock.pump([STEP] * 64 * 3)
        self.network.nodes, self.network.stalled = nodes, {A}
        self.clock.pump([STEP] * 64 * 2)
        self.assertEqual(self.run_call(call).revision, 1)


class SocketTests(FlavouredTestCase):
    def test_longer_limits(self):
        """The limits grow in each flavour, until one handshake takes a whole call."""
        port = self.enterContext(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client = self.driver.make(f"https://127.0.0.1:{port}", connect_timeout=0.05, timeout=0.19, tls=context)
        self.addCleanup(self.driver.run, client.close)
        errors = (str(self.fails(RequestTimeout, lambda: client.get("k"))) for _ in range(10))
        self.assertTrue(any(" and 1 attempt;" in error for error in errors))


in_all_flavours(globals(), SocketTests)
