"""What the ports and the dials of a node accept in each ``tls.mode``."""

import json
import selectors
import socket
import ssl
import struct
from dataclasses import replace
from itertools import product
from random import Random
from typing import Any

from twisted.internet.defer import CancelledError
from twisted.logger import Logger

from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.framing import FrameLimits
from raftkv.protocols.handshake import HandshakeProtocol, Purpose, client_identity
from raftkv.transport import scheduler
from raftkv.transport.scheduler import Lane, Place
from raftkv.transport.tls_connection import TlsRefusal
from raftkv.transport.tls_endpoints import NoTls
from tests.unit.transport.wires import KINDS, Client, Port, Recorder, TlsTestCase

NODE_PURPOSES = [purpose for purpose in Purpose if purpose is not Purpose.CLIENT]


class PlainServer(Recorder):
    """Answers everything in plain text, like a node without TLS."""

    def dataReceived(self, data: bytes) -> None:
        super().dataReceived(data)
        self.transport.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")


class DataTests(TlsTestCase):
    """Encrypted data."""

    def test_any_pieces(self) -> None:
        """Data arrives unchanged and at once in both directions, however it is cut, with both versions of TLS."""
        random = Random(1)
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            context, port = self.context(), Port(self, self.tls, "http")
            context.maximum_version = version
            port.attach(client := Client(context))
            self.pump(1)
            for size in (0, 1, 16383, 16384, 16385, 65536, 65537, 300_000):
                server, data = port.accepted[0], random.randbytes(size)
                server.received = client.received = b""
                client.send(data)
                server.transport.write(data)
                self.pump(random.choice((97, 16384, 1 << 20)))
                self.assertEqual((server.received, client.received), (data, data))

    def test_close(self) -> None:
        """Data that was written before the close arrives, and no timer or connection is left."""
        port = Port(self, self.tls, "raft")
        dialled = self.successResultOf(self.dial(self.tls, port))
        dialled.transport.write(b"last")
        dialled.transport.loseConnection()
        self.pump()
        self.tls.stopService()
        self.assertEqual((port.accepted[0].received, port.accepted[0].is_lost, dialled.is_lost), (b"last", True, True))
        self.assertEqual((self.clock.getDelayedCalls(), self.tls.encrypted), ([], {}))

    def test_order_of_writes(self) -> None:
        """Small writes that wait for their batch keep their place, also before a close or an abort."""
        random, context, port = Random(2), self.context(), Port(self, self.tls, "http")
        for end in ("loseConnection", "abortConnection", "loseWriteConnection") * 5:
            server = port.accept(client := Client(context))
            pieces = [random.randbytes(random.choice((0, 1, 4096, 4097, 70_000))) for _ in range(12)]
            for piece in pieces:
                if random.random() < 0.3:
                    self.pump()
                server.transport.write(piece)
            getattr(server.transport, end)()
            self.pump()
            self.assertEqual(client.received, b"".join(pieces))

    def test_failures_in_a_batch(self) -> None:
        """A protocol that fails, and a connection that is closed meanwhile, do not affect the others of their batch."""
        port, clients = Port(self, self.tls, "http"), [Client(self.context()) for _ in range(3)]
        failing, closed, good = map(port.accept, clients)
        failing.dataReceived = lambda data: (closed.transport.abortConnection(), 1 / 0)
        for client, server in self.wires:
            client.protocol.send(b"!")
            server.protocol.dataReceived(client.value())
            client.clear()
        self.pump()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual((failing.is_lost, closed.received, good.received), (True, b"hello", b"hello!"))

    def test_alpn(self) -> None:
        """Browsers get HTTP/1.1, and gRPC clients HTTP/2 (B107)."""
        for offered, chosen in ((["h2", "http/1.1"], "http/1.1"), (["grpc-exp", "h2"], "h2"), ([], None)):
            context = self.context()
            context.set_alpn_protocols(offered)
            Port(self, self.tls, "http").accept(client := Client(context))
            self.assertEqual(client.tls.selected_alpn_protocol(), chosen)

    def test_preferred_http2(self) -> None:
        """With ``tls.preferHTTP2``, a proxy that offers both versions gets the one for gRPC."""
        port = Port(self, self.node("n2", tls_prefers_http2=True), "http")
        for offered, chosen in ((["http/1.1", "h2"], "h2"), (["http/1.1"], "http/1.1")):
            context = self.context()
            context.set_alpn_protocols(offered)
            port.accept(client := Client(context))
            self.assertEqual(client.tls.selected_alpn_protocol(), chosen)

    def test_b72_damaged_records(self) -> None:
        """A changed bit anywhere in a record keeps its content from the protocol (B72)."""
        context = self.context()
        for position in range(26):
            server = Port(self, self.tls, "rpc").accept(client := Client(context))
            client.send(b"more")
            record = bytearray(client.transport.value())
            record[position] ^= 1
            client.transport.clear()
            client.transport.write(bytes(record) + bytes(300))
            self.pump()
            self.assertEqual((server.received, server.is_lost), (b"hello", True), position)

    def test_b70_slow_handshakes(self) -> None:
        """Silence, half a handshake and refused plain text end at limits.headerTimeout; others do not (B70)."""
        good = Port(self, self.tls, "http").accept(Client(self.context()))
        slow = [
            Port(self, self.tls, kind).accept(Recorder(), data)
            for kind in KINDS
            for data in (b"", b"\x16\x03\x01\x02\x00\x01", b"GET /")
        ]
        self.wait(9)
        self.assertFalse(any(each.is_lost for each in slow))
        self.wait(1)
        self.assertEqual(({(each.is_lost, each.received) for each in slow}, good.is_lost), ({(True, b"")}, False))

    def test_handshakes_take_turns(self) -> None:
        """A port begins few handshakes in one turn of the reactor, and all of them in the end."""
        port, context = Port(self, self.tls, "http"), self.context()
        self.patch(scheduler, "TURN_STEPS", 10)
        for _ in range(25):
            port.attach(Client(context))
        for client, server in self.wires:
            server.protocol.dataReceived(client.value())
            client.clear()
        answered = []
        count = lambda: answered.append(sum(bool(server.value()) for _, server in self.wires))  # noqa: E731
        self.clock.callLater(0, self.clock.callLater, 0, count)
        self.clock.advance(0)
        self.pump()
        self.assertEqual((answered, {each.received for each in port.accepted}), ([10], {b"hello"}))

    def test_client_has_left(self) -> None:
        """No port computes a handshake for a client that has closed or reset its connection while it waited."""
        context = self.context()
        for kind, ending in product(KINDS, ("none", "close", "reset")):
            with (
                socket.create_server(("127.0.0.1", 0)) as listener,
                socket.create_connection(listener.getsockname()) as far,
                listener.accept()[0] as near,
            ):
                near.setblocking(False)
                Port(self, self.tls, kind).attach(Client(context))
                client, server = self.wires.pop()
                server.getHandle = lambda near=near: near
                server.protocol.dataReceived(client.value())
                if has_left := ending != "none":
                    far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", ending == "reset", 0))
                    far.close()
                    with selectors.DefaultSelector() as selector:
                        selector.register(near, selectors.EVENT_READ)
                        selector.select(60)
                self.clock.advance(0)
                self.assertEqual((not server.value(), server.disconnecting), (has_left, has_left), (kind, ending))

    def test_handshake_queues_once(self) -> None:
        """A client waits among the arrivals, and not again for the rest of its handshake or for its first request."""
        peer = Client(self.context())
        peer._unsent = b""
        Port(self, self.tls, "http").attach(peer)
        client, server = self.wires.pop()
        self.assertEqual(server.place, Place(Lane.ARRIVALS))
        for lane, expects_remainder in ((Lane.ARRIVALS, True), (Lane.REQUESTS, True), (Lane.REQUESTS, False)):
            server.place.expects_remainder = False  # as the scheduler does
            if not expects_remainder:
                peer.send(b"request")
            for source, target in ((client, server), (server, client)):
                target.protocol.dataReceived(source.value())
                source.clear()
                self.clock.advance(0)
            self.assertEqual(server.place, Place(lane, expects_remainder=expects_remainder))


class IdentityTests(TlsTestCase):
    """What certificates prove."""

    def hello(self, node_id: str, dials_for: Purpose | None = None) -> Any:
        """Return a function that builds one side of the nodes' handshake."""
        return lambda: HandshakeProtocol(
            identity=replace(client_identity("c"), node_id=node_id),
            dials_for=dials_for,
            accepts=list(Purpose),
            clock=self.clock,
            limits=FrameLimits(),
            warnings=RateLimitedLog(Logger(), self.clock.seconds),
        )

    def test_names(self) -> None:
        """A client needs no certificate; that of a member names no user, and that of another CA is refused (B81)."""
        port = Port(self, self.tls, "rpc")
        contexts = (self.context(), self.user("alice"), self.context(self.files / "tls.crt"))
        found = [port.accept(Client(context)).facts for context in contexts]
        self.assertEqual(
            [(facts.is_tls, facts.user_names, facts.member_ids) for facts in found],
            [(True, (), ()), (True, ("uri:raftkv:user:alice",), ()), (True, (), ("n1",))],
        )
        foreign = port.accept(Client(self.user("alice", self.authority())))
        self.wait(int(self.tls.handshake_seconds))  # this client does not close after the alert
        self.assertEqual((foreign.received, foreign.is_lost), (b"", True))

    def test_b82_raft_port(self) -> None:
        """Nothing from a user, with or without a certificate, reaches the protocol of the Raft port (B82)."""
        for context in (self.context(), self.user("n2")):
            server = Port(self, self.tls, "raft").accept(Client(context))
            self.assertEqual((server.received, server.is_lost), (b"", True))
            self.assertIn("expected the certificate of a member", self.refusals.pop())

    def test_b82_other_member(self) -> None:
        """For each purpose, both hellos must name the member of the certificate (B82)."""
        second = self.node("n2")
        for purpose in NODE_PURPOSES:
            for listener, dialer in (("n1", "n2"), ("n1", "n3"), ("n1", "n22"), ("n3", "n2")):
                port = Port(self, self.tls, "rpc", self.hello(listener))
                dialled = self.successResultOf(self.dial(second, port, self.hello(dialer, purpose)))
                self.assertEqual(dialled.peer_hello is not None, (listener, dialer) == ("n1", "n2"))

    def test_b82_listener_is_no_member(self) -> None:
        """A node sends nothing to a server that has another kind of certificate from the same CA (B82)."""
        port = Port(self, self.node("web", tls_node_name="web.example"), "rpc")
        failure = self.failureResultOf(self.dial(self.tls, port, self.hello("n1", Purpose.NODE)), TlsRefusal)
        self.assertIn("expected the certificate of a member", failure.getErrorMessage())
        self.assertEqual(port.accepted[0].received, b"")

    def test_node_name(self) -> None:
        """tls.nodeName matches whole names, no wildcard; without {id} it lets members share a certificate."""
        port = Port(self, self.node("a", tls_node_name="{id}.kv.example"), "rpc")
        names = ("b.KV.example", "b.kv.example.org", "b.kvxexample", "*.kv.example", "x:b.kv.example")
        for number, name in enumerate(names):
            self.certs.add_node(f"b{number}", [], node_name=name)
            facts = port.accept(Client(self.context(self.certs.node_path(f"b{number}")))).facts
            self.assertEqual(facts.member_ids, () if number else ("b",), name)
        shared = self.node("all", tls_node_name="kv.example")
        port = Port(self, shared, "raft", self.hello("x"))
        self.assertIsNotNone(self.successResultOf(self.dial(shared, port, self.hello("y", Purpose.RAFT))).peer_hello)


class ModeTests(TlsTestCase):
    """Plain text."""

    def test_b83_ports(self) -> None:
        """With TLS required, every port answers plain text with a reason, and passes none of it on (B83)."""
        for kind in KINDS:
            port = Port(self, self.tls, kind)
            port.accept(http := Recorder(), b"GET / HTTP/1.1\r\n\r\n")
            port.accept(native := Recorder(), b"\x9c\x00\xa6raftkv")
            native.transport.write(b"\x16more")
            self.pump()
            self.assertEqual(json.loads(http.received.partition(b"\r\n\r\n")[2])["error"]["code"], "tls_required")
            self.assertIn(b"requires TLS", native.received)
            self.assertEqual([each.received for each in port.accepted], [b"", b""])

    def test_b83_dials(self) -> None:
        """Only a migrating node dials again in plain text if the other side has no TLS (B83)."""
        port = Port(self, self.node("n2", tls_mode="plaintext"), "raft", PlainServer)
        self.failureResultOf(self.dial(self.tls, port), NoTls)
        self.assertEqual(len(port.accepted), 1)
        self.assertFalse(self.successResultOf(self.dial(self.node("n3", tls_mode="migrating"), port)).facts.is_tls)

    def test_migrating_prefers_tls(self) -> None:
        """Migrating nodes use TLS with each other, and a refused certificate does not lead to plain text."""
        port = Port(self, self.node("n2", tls_mode="migrating"), "raft")
        self.assertTrue(self.successResultOf(self.dial(self.node("n3", tls_mode="migrating"), port)).facts.is_tls)
        self.certs = self.authority()
        self.failureResultOf(self.dial(self.node("n3", tls_mode="migrating"), port), TlsRefusal)

    def test_b83_end_of_migration(self) -> None:
        """When TLS becomes required, all connections in plain text are closed, and no other (B83)."""
        tls = self.node("n2", tls_mode="plaintext")
        port, other = Port(self, tls, "rpc"), Port(self, self.node("n3", tls_mode="plaintext"), "rpc")
        connections = [port.accept(Recorder(), b"a"), self.successResultOf(self.dial(tls, other))]
        tls.prepare(self.config("n2", tls_mode="migrating"))()
        connections += [port.accept(Recorder(), b"b"), port.accept(Client(self.context()))]
        self.wait(20)
        self.assertEqual([each.received for each in connections if not each.is_lost], [b"a", b"", b"b", b"hello"])
        tls.prepare(self.config("n2"))()
        self.pump()
        self.assertEqual([each.is_lost for each in connections], [True, True, True, False])

    def test_silent_listener(self) -> None:
        """A dial without an answer can be cancelled, and else ends in time; neither leads to plain text (B70)."""
        port, tls = Port(self, self.node("n2", tls_mode="plaintext"), "raft"), self.node("n3", tls_mode="migrating")
        cancelled, waiting = self.dial(tls, port), self.dial(tls, port)
        cancelled.cancel()
        self.wait()
        self.failureResultOf(cancelled, CancelledError)
        self.assertIn("limits.headerTimeout", self.failureResultOf(waiting, TlsRefusal).getErrorMessage())
        self.assertEqual([each.is_lost for each in port.accepted], [True, True])
