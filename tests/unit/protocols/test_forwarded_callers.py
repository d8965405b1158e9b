"""The callers of forwarded writes on the RPC port."""

from typing import Any

from raftkv.errors import BadRequest, Forbidden
from raftkv.interfaces import Position
from raftkv.kvstore.account_commands import set_user
from raftkv.kvstore.callers import NODE, Caller
from raftkv.kvstore.commands import OK, SET_USER, put, set_feature_level
from raftkv.protocols.handshake import Purpose
from tests.unit.protocols.rpc_test_case import RpcTestCase

APP = Caller(7, "0123", "192.0.2.1", "team", is_etcd=True)


class CallerTestCase(RpcTestCase):
    """A server that records the callers of each write."""

    def setUp(self) -> None:
        super().setUp()
        self.arrived: list[Any] = []
        self.patch(self.key_value, "write", self._write)

    def _write(self, commands: Any, done: Any, *, callers: Any = (), **_: Any) -> None:
        self.arrived.append([caller for caller, count in callers for _ in range(count)])
        done([(OK, 1)] * len(commands))

    def answer(self, purpose: Purpose, command: Any, **options: Any) -> Any:
        done: list[Any] = []
        self.client(purpose).write([command], done.append, **options)
        self.network.flush()
        return done[0]


class CallerTests(CallerTestCase):
    def test_forwarded(self) -> None:
        """Each command keeps its caller, also in a write that needs two requests."""
        self.forwarder.write("a:rpc", [put(b"k", b"")] * 1030, lambda outcome: None, [(APP, 1025), (NODE, 5)])
        self.network.flush()
        self.assertEqual(self.arrived, [[APP] * 1024, [APP, *[NODE] * 5]])

    def test_b88_client(self) -> None:
        """A client can neither name a caller nor send a change of the accounts (B88)."""
        for forwarded in (False, True):
            answer = self.answer(Purpose.CLIENT, put(b"k", b""), forwarded=forwarded, callers=[(NODE, 1)])
            self.assertIsInstance(answer, Forbidden)
        self.assertIsInstance(self.answer(Purpose.CLIENT, set_user("root", roles=["admin"])), BadRequest)
        self.assertEqual(self.arrived, [])

    def test_feature_level(self) -> None:
        """A node of 0.10.0 cannot lower the feature level, as it asks to when it begins to encrypt."""
        self.assertIn("never lowers", str(self.answer(Purpose.NODE, set_feature_level(3), forwarded=True)))
        self.assertEqual(self.arrived, [])

    def test_malformed(self) -> None:
        """Malformed callers and account commands of a node do not reach the log."""
        for callers in ([(APP, 2)], [(APP, 2), (APP, -1)], [(APP[:2], 1)], [1]):
            self.assertIsInstance(
                self.answer(Purpose.NODE, put(b"k", b""), forwarded=True, callers=callers), BadRequest
            )
        self.assertIsInstance(self.answer(Purpose.NODE, (SET_USER, "a", (("number", 1),)), forwarded=True), BadRequest)
        self.assertEqual(self.arrived, [])


class PositionTests(CallerTestCase):
    def test_before_results(self) -> None:
        """The forwarder reports the leader's position before the results."""
        self.patch(self.key_value, "position", lambda: Position(7, 2, 5))
        seen: list[Any] = []
        self.forwarder.on_position(seen.append)
        self.forwarder.write("a:rpc", [put(b"k", b"")], seen.append)
        self.network.flush()
        self.assertEqual(seen, [Position(7, 2, 5), ((OK, 1),)])
