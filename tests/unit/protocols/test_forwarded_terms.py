"""The term of a forwarded write on the RPC port."""

from raftkv.errors import BadRequest
from raftkv.kvstore.commands import OK, put
from raftkv.protocols.handshake import Purpose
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

    def test_only_forwarded(self) -> None:
        """A term is refused from a client, and in a write that is not forwarded."""
        answers = []
        for purpose, forwarded in ((Purpose.CLIENT, False), (Purpose.CLIENT, True), (Purpose.NODE, False)):
            self.client(purpose).write([put(b"k", b"")], answers.append, forwarded=forwarded, term=7)
            self.network.flush()
        self.assertEqual([*map(type, answers)], [BadRequest] * 3)
        self.assertEqual(self.terms, [])
