"""The callers of forwarded writes on the RPC port."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftkv.errors import BadRequest, Forbidden, LevelNotSupported
from raftkv.interfaces import Position
from raftkv.kvstore.account_commands import set_user
from raftkv.kvstore.callers import NODE, Caller
from raftkv.kvstore.commands import OK, SET_USER, put
from raftkv.protocols.handshake import Purpose
from raftkv.protocols.rpc_port.rpc_messages import POSITION_LEVEL
from tests.unit.protocols.rpc_test_case import RpcTestCase
from tests.unit.protocols.support import identity

APP = Caller(7, "0123", "192.0.2.1", "team", is_etcd=True)


class CallerTestCase(RpcTestCase):
    """A server that announces a feature level, and records the callers of each write."""

    level = 6

    def identity(self, name: str) -> Any:
        return replace(identity(name), feature_level=self.level)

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

    def test_malformed(self) -> None:
        """Malformed callers and account commands of a node do not reach the log."""
        for callers in ([(APP, 2)], [(APP, 2), (APP, -1)], [(APP[:2], 1)], [1]):
            self.assertIsInstance(
                self.answer(Purpose.NODE, put(b"k", b""), forwarded=True, callers=callers), BadRequest
            )
        self.assertIsInstance(self.answer(Purpose.NODE, (SET_USER, "a", (("number", 1),)), forwarded=True), BadRequest)
        self.assertEqual(self.arrived, [])


class LeaderWithoutTenantsTests(CallerTestCase):
    level = 5

    def test_five_fields(self) -> None:
        """Release 0.3.0 would refuse a caller that says which API it has used."""
        self.answer(Purpose.NODE, put(b"k", b""), forwarded=True, callers=[(APP, 1)])
        self.assertEqual(self.arrived, [[APP._replace(is_etcd=False)]])


class OldLeaderTests(CallerTestCase):
    level = 0

    def test_without_callers(self) -> None:
        """A leader without accounts gets no callers, and no write for a namespace."""
        answers = [self.answer(Purpose.NODE, put(b"k", b""), forwarded=True, callers=[(c, 1)]) for c in (NODE, APP)]
        self.assertEqual((answers[0], type(answers[1]), self.arrived), (((OK, 1),), LevelNotSupported, [[]]))


class PositionTests(CallerTestCase):
    """Both nodes know positions."""

    level = POSITION_LEVEL
    expected: Position | None = Position(7, 2, 5)

    def test_before_results(self) -> None:
        """The forwarder reports the leader's position, or that there is none, before the results."""
        self.patch(self.key_value, "position", lambda: Position(7, 2, 5))
        seen: list[Any] = []
        self.forwarder.on_position(seen.append)
        self.forwarder.write("a:rpc", [put(b"k", b"")], seen.append)
        self.network.flush()
        self.assertEqual(seen, [self.expected, ((OK, 1),)])


class NoPositionTests(PositionTests):
    """Nodes of release 0.2.0 would take a position for a malformed response."""

    level = POSITION_LEVEL - 1
    expected = None
