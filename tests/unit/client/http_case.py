"""The base of tests that answer the requests of a ``KVClient`` themselves, on a virtual clock."""

from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.client import KVClient
from tests.unit.client.fakes import A, B, C, FakeTreq, FixedRandom


class ClientTestCase(SynchronousTestCase):
    """A client of three addresses, its clock and its treq."""

    addresses: Any = (A, B, C)

    def setUp(self) -> None:
        self.clock = Clock()
        self.treq = FakeTreq()
        self.clients: list[KVClient] = []
        self.client = self.make()
        self.addCleanup(self.check_quiet)

    def make(self, **options: Any) -> KVClient:
        client = KVClient(
            self.addresses,
            reactor=self.clock,
            treq_client=self.treq,
            random=FixedRandom(),  # type: ignore[arg-type]
            entropy=bytes,
            **options,
        )
        self.clients.append(client)
        return client

    def check_quiet(self) -> None:
        for client in self.clients:
            self.successResultOf(client.close())
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def error_of(self, call: Deferred[Any], kind: type[errors.RaftKVError]) -> Any:
        return self.failureResultOf(call, kind).value
