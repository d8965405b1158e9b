"""The bases of tests with a ``NativeClient`` on RPC ports in memory."""

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import KVClient, NativeClient
from tests.unit.client.fakes import FixedRandom
from tests.unit.client.onenode import OneNode
from tests.unit.client.rpcnet import RpcNetwork

A, B = "a:8081", "b:8081"
FACTS = ("outcome", "mod_revision", "compact_revision", "revision", "token", "name")


class NativeTestCase(SynchronousTestCase):
    """Two addresses, of which the first leads; both stand before one store."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.network = RpcNetwork(self.clock)
        self.node = OneNode()
        self.node.leader_rpc_addr = A
        self.network.nodes = {A: self.node, B: self.node}
        self.clients: list[NativeClient] = []
        self.client = self.make(A, B)
        self.addCleanup(self.check_quiet)

    def make(self, *addresses: str, **options: Any) -> NativeClient:
        client = NativeClient(
            *addresses,
            reactor=self.clock,
            connect=self.network.endpoint,
            random=FixedRandom(),  # type: ignore[arg-type]
            entropy=bytes,
            **options,
        )
        self.clients.append(client)
        return client

    def check_quiet(self) -> None:
        closing = [client.close() for client in self.clients]
        self.turns()
        for closed in closing:
            self.successResultOf(closed)
        for wire in self.network.wires:
            wire.cut()
        self.turns()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def turns(self, count: int = 20) -> None:
        self.clock.pump([0] * count)

    def run_call(self, call: Deferred[Any]) -> Any:
        self.turns()
        return self.successResultOf(call)

    def error_of(self, call: Deferred[Any], kind: type[Exception]) -> Any:
        self.turns()
        return self.failureResultOf(call, kind).value


class AgreementTestCase(NativeTestCase):
    """A client over RPC and one over HTTP, each with its own node, which get the same calls."""

    def setUp(self) -> None:
        super().setUp()
        self.other = OneNode()
        self.http = KVClient(
            "http://127.0.0.1:8080",
            reactor=self.clock,
            treq_client=self.other.treq(self.clock),
            random=FixedRandom(),  # type: ignore[arg-type]
            entropy=bytes,
        )
        self.addCleanup(lambda: self.successResultOf(self.http.close()))

    def both(self, call: Callable[[Any], Deferred[Any]]) -> Any:
        """Have a call answered by both clients; return what both of them say."""
        said = [self.outcome_of(call(client)) for client in (self.client, self.http)]
        self.assertEqual(said[0], said[1])
        return said[0]

    def outcome_of(self, call: Deferred[Any]) -> Any:
        """Return the result, or class and facts of the error."""
        self.clock.pump([0.01] * 20)
        told: list[Any] = []
        call.addCallbacks(told.append, lambda failure: told.append(failure.value))
        self.assertEqual(len(told), 1, "no answer")
        if not isinstance(told[0], BaseException):
            return told[0]
        return (type(told[0]), *[getattr(told[0], fact, None) for fact in FACTS])

    def fill(self) -> None:
        """Set some keys."""
        for key in ("a", "p/1", "p/2", "p/x/1", "p/x/2", "p/y/1", "q", "é"):
            self.both(lambda client, key=key: client.set(key, b"\xff" + key.encode()))  # type: ignore[misc]
