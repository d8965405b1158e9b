"""Requests under a full load, which arrive together, and what one of them costs all three nodes.

Each is measured without accounts, for a user with the rights to one prefix, and for such a user in a namespace.
"""

from collections import Counter
from functools import partial
from itertools import count

from raftkv.kvstore import commands
from raftkv.kvstore.callers import ANONYMOUS, Caller
from raftkv.protocols.rpc_port.rpc_messages import CALL, GET, WRITE
from raftkv.web.plain_keys import PlainPuts
from tests.support.steady_cluster import SteadyClusterTestCase
from tests.unit.costs.ordinary_requests import steady_cost
from tests.unit.ports import request_paths
from tests.unit.ports.connections import GrpcClient, RpcClient, connect
from tests.unit.web.api_test_case import request
from tests.unit.web.grpc_test_case import message

_PIPELINED, _CONCURRENT = 50, 8  # requests on one connection, and calls or connections of one host
_KEYS = [f"app/{number}" for number in range(_PIPELINED)]
_LEASES = range(1001, 1001 + _PIPELINED)
_KEEPALIVES = "/etcdserverpb.Lease/LeaseKeepAlive"


def measure():
    """Return the costs in the form of :func:`tests.unit.costs.ordinary_requests.measure`."""
    return {
        f"{setup} {name}": cost
        for setup in ("open", "closed", "tenant")
        for name, cost in BatchedRequests().measure(setup).items()
    }


class BatchedRequests(SteadyClusterTestCase):
    """All requests go to the leader. Each lease has one key."""

    __test__ = False  # pytest would create one with the name of a test

    def measure(self, setup):
        self.setUp()
        self.token, self.namespace, caller = "", "shop" if setup == "tenant" else "default", ANONYMOUS
        if setup != "open":
            caller = self._log_in()
        for key, lease in zip(_KEYS, _LEASES, strict=True):
            self.write(commands.grant(3_600_000, lease), caller=caller)
            self.write(commands.put(b"app/leased/%d" % lease, b"v", lease=lease), caller=caller)
            self.write(commands.put(key.encode(), b"v"), caller=caller)
        costs = {}
        for port in (self._http, self._rpc, self._grpc):
            for name, requests, send in port():
                cost = steady_cost(self, send)
                costs[name] = Counter({each: round(total / requests, 2) for each, total in cost.items()})
        self.tearDown()
        return costs

    def _log_in(self):
        self.close()
        if self.namespace != "default":
            self.control(f"PUT /v1/namespaces/{self.namespace}", {})
        self.token = self.user("ann", namespace=self.namespace).split()[-1]
        self.control("PUT /v1/auth/users/ann", {"etcd_namespace": self.namespace})
        return Caller(self.leader.replica.state().accounts.user("ann").number, namespace=self.namespace)

    def _http(self):
        site, soon = self.leader.site, partial(self.leader.clock.callLater, 0)
        site.puts = PlainPuts(self.leader.api, soon)
        connections = [site.buildProtocol(None) for _ in range(_CONCURRENT)]
        transports = [*map(connect, connections)]
        headers = [f"Authorization: Bearer {self.token}"] if self.token else []
        root = "" if self.namespace == "default" else f"/ns/{self.namespace}"

        def ask(method, target, body):
            for connection, transport, key in zip(connections, transports, _KEYS, strict=False):
                transport.clear()
                data = body and body.replace("KEY", key).encode()
                connection.dataReceived(request(method, root + target.replace("KEY", key), *headers, body=data))
            self.wait(lambda: all(each.value() for each in transports))
            self.assertEqual({each.value()[:12] for each in transports}, {b"HTTP/1.1 200"})

        yield "/set", _CONCURRENT, partial(ask, "POST", "/set", '{"key":"KEY","value":"v"}')
        yield "http put", _CONCURRENT, partial(ask, "PUT", "/v1/kv/KEY", "v")
        yield "http get", _CONCURRENT, partial(ask, "GET", "/v1/kv/KEY", None)

    def _rpc(self):
        client, numbers = RpcClient(self.leader), count(1)
        if self.token:
            client.send((CALL, 0, "login", {"token": self.token, "namespace": self.namespace}))
            self.wait(client.responses)

        def ask(kind, element_of, expected):
            sent = {next(numbers): key.encode() for key in _KEYS}
            client.send(*((kind, number, (element_of(number, key),), 0) for number, key in sent.items()))
            self.wait(lambda: sent.keys() <= client.responses().keys())
            responses = client.responses()
            self.assertEqual({responses[number][0][0][0] for number in sent}, {expected})

        def put_in_session(number, key):
            return commands.in_session(b"client", number, commands.put(key, b"v"))

        yield "rpc put", _PIPELINED, partial(ask, WRITE, lambda _, key: commands.put(key, b"v"), commands.OK)
        yield "rpc session", _PIPELINED, partial(ask, WRITE, put_in_session, commands.OK)
        yield "rpc get", _PIPELINED, partial(ask, GET, lambda _, key: key, b"v")

    def _grpc(self):
        client, headers = GrpcClient(self.leader), {"token": self.token} if self.token else None

        def wait(condition):
            while not condition():
                self.wait(client.transport.value)
                client.exchange()

        def swap():
            streams = []
            for key in _KEYS[:_CONCURRENT]:
                path, fields = request_paths.swap(key).etcd
                streams.append(client.open(path, headers))
                client.h2.send_data(streams[-1].number, message(path, **fields), end_stream=True)
            client.exchange()
            wait(lambda: all(each.status for each in streams))
            self.assertTrue(all(each.responses()[0].succeeded for each in streams))

        def renew():
            keepalives.data = b""
            client.send(keepalives, b"".join(message(_KEEPALIVES, ID=lease) for lease in _LEASES))
            wait(lambda: len(keepalives.responses()) == _PIPELINED)
            self.assertGreater(min(each.TTL for each in keepalives.responses()), 0)

        yield "grpc swap", _CONCURRENT, swap
        keepalives = client.open(_KEEPALIVES, headers)
        yield "grpc keepalive", _PIPELINED, renew
