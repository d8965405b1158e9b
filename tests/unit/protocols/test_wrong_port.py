"""Clients that speak another protocol than the port that they connect to."""

from typing import Any

import msgpack
from twisted.internet.protocol import Protocol
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.protocols.framing import pack
from raftkv.protocols.handshake import REFUSAL, Hello, Purpose, client_identity, encode_hello
from raftkv.transport.wrongport import recognise, refusal
from tests.unit.protocols.peer_test_case import PeerTestCase, members
from tests.unit.protocols.rpc_test_case import RpcTestCase

CLIENT_HELLO = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(500)


class Talker(Protocol):
    """Sends bytes, and records the response."""

    def __init__(self, *pieces: bytes) -> None:
        self.pieces = pieces
        self.answer = b""
        self.lost = False

    def connectionMade(self) -> None:
        for piece in self.pieces:
            self.transport.write(piece)  # type: ignore[union-attr]

    def dataReceived(self, data: bytes) -> None:
        self.answer += data

    def connectionLost(self, reason: Any = None) -> None:
        self.lost = True


class RpcPortTests(RpcTestCase):
    """The RPC port."""

    def say(self, *pieces: bytes) -> Talker:
        """Connect and send bytes."""
        talker = Talker(*pieces)
        self.connect(talker)
        return talker

    def test_http(self) -> None:
        """An HTTP client gets the address of the HTTP port, and is logged once."""
        for method in (b"GET", b"POST", b"OPTIONS", b"HEAD", b"PRI"):
            talker = self.say(method + b" /v1/kv/a HTTP/1.1\r\nHost: a\r\n\r\n")
            head, _, body = talker.answer.partition(b"\r\n\r\n")
            self.assertTrue(head.startswith(b"HTTP/1.1 400 Bad Request\r\n"), head)
            self.assertIn(b"Content-Length: %d" % len(body), head)
            self.assertEqual(
                body, b"This is the RPC port (rpcAddr) of a raftkv node. HTTP is served at http://a:http\n"
            )
        (line,) = self.lines.texts()
        self.assertIn("speaks HTTP on the RPC port (rpcAddr); HTTP is served at a:http", line)

    def test_large_request(self) -> None:
        """The client gets the response even if it is still sending its request."""
        talker = self.say(b"PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 1000000\r\n\r\n", *[bytes(100_000)] * 10)
        self.assertIn(b" 400 ", talker.answer)

    def test_tls(self) -> None:
        """A TLS client gets a response that is not TLS, which TLS libraries report."""
        talker = self.say(CLIENT_HELLO)
        self.assertIn(b"HTTP is served at http://a:http", talker.answer)
        self.assertIn("speaks TLS on the RPC port", self.lines.texts()[0])

    def test_other_garbage(self) -> None:
        """Any other protocol closes the connection."""
        self.assertEqual(self.say(b"GETTING nowhere").answer, b"")
        self.assertIn("closed the connection", self.lines.texts()[0])

    def test_forwarder_meets_http(self) -> None:
        """A node reports that a peer's RPC address is an HTTP port."""
        web = Talker(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        self.network.server("web:1").listen(type("F", (), {"buildProtocol": lambda _, address: web})())
        call = self.forwarder.call("web:1", "cluster", {})
        self.network.flush()
        error = self.failureResultOf(call, errors.NoLeader).value
        self.assertIn("expected the RPC port (rpcAddr), but this address speaks HTTP", str(error))


class RaftPortTests(PeerTestCase):
    """The Raft port."""

    def test_http(self) -> None:
        """An HTTP client gets the same response as on the RPC port."""
        self.node("a")
        talker = Talker(b"G", b"ET / HTTP/1.0\r\n\r\n")
        self.network.client("a:raft").connect(type("F", (), {"buildProtocol": lambda _, address: talker})())
        self.network.flush()
        self.assertIn(b"This is the Raft port (raft.bindAddr) of a raftkv node. HTTP is served at", talker.answer)

    def test_member_at_an_http_port(self) -> None:
        """A member whose Raft address is an HTTP port is reported as such."""
        self.node("a").set_members(members("a", "b"))
        factory = {"buildProtocol": lambda _, address: Talker(b"HTTP/1.1 400 Bad Request\r\n\r\n")}
        self.network.server("b:raft").listen(type("F", (), factory)())
        self.network.advance(3)
        self.assertIn(
            "expected the Raft port (raft.bindAddr), but this address speaks HTTP", self.nodes["a"].problems()["b"]
        )
        del self.network.listening["b:raft"]


class SignTests(SynchronousTestCase):
    """The detection of protocols, and how often it is logged."""

    def test_recognise(self) -> None:
        """The first bytes identify the protocol."""
        ours = pack(encode_hello(Hello(identity=client_identity(), purpose=Purpose.CLIENT)))
        cases = {b"GET / HTT": "HTTP", CLIENT_HELLO: "TLS", ours: "msgpack", b"": None, b"\x16\x04": None}
        self.assertEqual({first: recognise(first) for first in cases}, cases)

    def test_refusal(self) -> None:
        """The refusal is a valid response to a hello."""
        self.assertEqual(msgpack.unpackb(refusal("why")[:-1]), [REFUSAL, "refused: why"])
