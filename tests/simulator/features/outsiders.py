"""Lets a client of another machine, which has no login, try to read and write at nodes that have not waived it."""

import random
from dataclasses import replace
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.kvstore import commands
from raftkv.protocols.rpc_port.rpc_messages import CONSISTENCY_NUMBERS, GET, WRITE
from raftkv.transport.connection_facts import ConnectionFacts
from tests.simulator.checkers import Violation
from tests.simulator.features.account_changes import Accounts
from tests.simulator.features.feature import Feature, Run
from tests.simulator.features.port_clients import Ports
from tests.simulator.ports.node_connections import HttpClient, NodeConnections, RpcClient

_PEER: Final = ConnectionFacts(host="192.0.2.9")
_KEY: Final = "outsider"
_ROUTES: Final = (f"GET /v1/kv/{_KEY}", "GET /v1/kv?prefix=&consistency=stale", f"PUT /v1/kv/{_KEY}", "GET /v1/status")
_RPC_REQUESTS: Final = (
    (WRITE, (commands.put(_KEY.encode(), b""),), 0),
    *((GET, (_KEY.encode(),), number) for number in CONSISTENCY_NUMBERS.values()),
)
_REQUESTS_PER_SECOND: Final = 10


class _HttpOutsider(HttpClient):
    connection_facts = _PEER


class _RpcOutsider(RpcClient):
    connection_facts = _PEER


class Outsiders(Feature):
    """Send requests from another machine without a login, of which no node may serve any; implies --ports."""

    SHARE = 0.0

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv outsiders {simulation.seed}")
        self._is_over = False

    def prepare(self) -> None:
        adapt = self.cluster.adapt
        self.cluster.adapt = lambda config: replace(adapt(config), auth_anonymous=False)
        # A closed cluster serves whatever its administrator grants to anonymous, and that feature grants all keys.
        accounts = self.simulation.features.get("accounts")
        self._is_over = isinstance(accounts, Accounts) and accounts.closes_cluster

    def start(self) -> None:
        if self._is_over:
            return
        self.cluster.clock.callLater(self._rng.expovariate(_REQUESTS_PER_SECOND), self.start)
        life, ports = self.cluster.nodes[self._rng.choice(self.cluster.names)].life, self.simulation.features["ports"]
        assert isinstance(ports, Ports)  # for mypy
        if life is not None and life.replica is not None and not life.is_over:
            node = ports.connections(life.replica, life.clock)
            life.clock.run(lambda: node.start(self._ask(node), self._refused))

    def end(self) -> None:
        self._is_over = True

    async def _ask(self, node: NodeConnections) -> str:
        """Return or raise the code of the refusal."""
        client = self._rng.choice((_HttpOutsider, _RpcOutsider))(node)
        try:
            if isinstance(client, RpcClient):
                request = self._rng.choice(_RPC_REQUESTS)
                raise Violation("outsider served", f"{request} got {await client.request(*request)}")
            status, document = await client.request(route := self._rng.choice(_ROUTES))
        finally:
            client.abortConnection()
        if status in (200, 404):
            raise Violation("outsider served", f"{route} got {document}")
        return str(document["error"]["code"])

    def _refused(self, outcome: str | RaftKVError) -> None:
        code = outcome if isinstance(outcome, str) else outcome.code
        self.counts["outsiders_refused" if code == "unauthenticated" else "outsiders_failed"] += 1
