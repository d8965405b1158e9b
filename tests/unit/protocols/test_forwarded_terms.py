"""The term of a forwarded write on the RPC port."""

from __future__ import annotations

from functools import partial

from raftkv.errors import BadRequest
from raftkv.kvstore.commands import OK, put
from raftkv.protocols import handshake
from raftkv.protocols.handshake import Hello, Purpose
from tests.unit.protocols.rpc_test_case import RpcTestCase


class TermTests(RpcTestCase):
    """A server that records the term of each write."""

    def setUp(self) -> None:
        super().setUp()
        self.terms: list[int] = []
        self.patch(self.key_value, "write", self._write)

    def _write(self, commands, done, *, term=0, **_) -> None:
        self.terms.append(term)
        done([(OK, 1)] * len(commands))

    def connect_forwarder(self) -> None:
        self.forwarder.prepare("a:rpc")
        self.network.flush()

    def test_arrives(self) -> None:
        """Each request of a write has its term."""
        self.connect_forwarder()
        self.forwarder.write("a:rpc", [put(b"k", b"")] * 1030, lambda outcome: None, term=7)
        self.forwarder.write("a:rpc", [put(b"k", b"")], lambda outcome: None, term=8)
        self.forwarder.write("a:rpc", [put(b"k", b"")], lambda outcome: None)
        self.network.flush()
        self.assertEqual(self.terms, [7, 7, 8, 0])

    def test_only_while_connected(self) -> None:
        """Without a connection, it is not known which program would get a write."""
        self.assertFalse(self.forwarder.checks_terms("a:rpc"))
        self.forwarder.prepare("a:rpc")
        self.assertFalse(self.forwarder.checks_terms("a:rpc"))
        self.network.flush()
        self.assertTrue(self.forwarder.checks_terms("a:rpc"))
        self.server_connection().close()
        self.network.flush()
        self.assertFalse(self.forwarder.checks_terms("a:rpc"))

    def test_older_version(self) -> None:
        """A node with protocol version 4 does not know terms."""
        self.patch(handshake, "Hello", partial(Hello, max_version=4))
        self.connect_forwarder()
        self.assertEqual(self.server_connection().version, 4)
        self.assertFalse(self.forwarder.checks_terms("a:rpc"))

    def test_only_forwarded(self) -> None:
        """A term is refused from a client, and in a write that is not forwarded."""
        answers = []
        for purpose, forwarded in ((Purpose.CLIENT, False), (Purpose.CLIENT, True), (Purpose.NODE, False)):
            self.client(purpose).write([put(b"k", b"")], answers.append, forwarded=forwarded, term=7)
            self.network.flush()
        self.assertEqual([*map(type, answers)], [BadRequest] * 3)
        self.assertEqual(self.terms, [])
