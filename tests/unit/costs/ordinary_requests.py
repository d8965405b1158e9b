"""The ordinary requests on each port, and what one of them costs all three nodes when they follow each other.

An idle second is measured like a request.
"""

import json
from collections import Counter
from unittest.mock import patch

from raftkv.kvstore import commands
from raftkv.protocols.rpc_port.rpc_messages import WRITE
from raftkv.testing.disk import MemoryFile
from tests.support.executed_lines import instructions_by_function
from tests.support.steady_cluster import SteadyClusterTestCase
from tests.unit.ports import request_paths
from tests.unit.ports.connections import GrpcClient, RpcClient, connect
from tests.unit.web.api_test_case import parse_responses, request
from tests.unit.web.grpc_test_case import message

TOTALS = ("instructions", "messages", "syncs")
_WARM_UP, _REPEATS = 3, 6  # a simulated follower syncs every third entry in its reactor
_IDLE_SECONDS = 10
_LEASE = 7
_GET, _PUT, _SWAP = request_paths.get("k"), request_paths.put("k"), request_paths.swap("k")
_KEEPALIVE = request_paths.keepalive(_LEASE)
_LOCK_SERVICE = "/v3lockpb.Lock/"
_KEEPALIVES = "/etcdserverpb.Lease/LeaseKeepAlive"


def measure():
    """Return, by the name of each request, its ``TOTALS`` and the instructions of each function."""
    return OrdinaryRequests().measure() | {"idle second": IdleNodes().measure()}


def steady_cost(case, send, *, with_packages=False):
    """Return the cost of a request that follows others of its kind."""
    case.rest(1)
    for _ in range(_WARM_UP):
        send()
    return _average_cost(case, send, _REPEATS, with_packages=with_packages)


def _average_cost(case, work, repeats, *, with_packages=False):
    messages = case.messages_sent()
    with patch.object(MemoryFile, "sync", autospec=True, side_effect=MemoryFile.sync) as sync:
        executed = instructions_by_function(lambda: [work() for _ in range(repeats)], with_packages=with_packages)
    totals = dict(zip(TOTALS, (executed.total(), case.messages_sent() - messages, sync.call_count), strict=True))
    return Counter({name: round(count / repeats, 1) for name, count in (totals | executed).items()})


class IdleNodes(SteadyClusterTestCase):
    """Three nodes with the default timers, and without clients."""

    __test__ = False  # pytest would create one with the name of a test
    tick_seconds = 0.1
    election_ticks = 10

    def measure(self):
        self.setUp()
        self.advance(_IDLE_SECONDS)
        cost = _average_cost(self, lambda: self.advance(1), _IDLE_SECONDS)
        self.tearDown()
        return cost


class OrdinaryRequests(SteadyClusterTestCase):
    """Requests go to the leader, and events come from a follower."""

    __test__ = False

    def measure(self):
        self.setUp()
        self.write(commands.grant(3_600_000, _LEASE))
        self.write(commands.put(b"k", b"v"))
        costs = {}
        for port in (self._http, self._rpc, self._grpc):
            for name, send in port():
                costs[f"{port.__name__[1:]} {name}"] = steady_cost(self, send)
            self.rest()
        self.tearDown()
        return costs

    def _http(self):
        connection = self.leader.site.buildProtocol(None)
        transport = connect(connection)

        def ask(method, target, body):
            transport.clear()
            connection.dataReceived(request(method, target, body=body))
            self.wait(transport.value)
            (response,) = parse_responses(transport.value(), [method.encode()])
            self.assertEqual(response.status, 200, response.body)
            return response

        def lock():
            token = ask("POST", "/v1/locks/job", json.dumps({"lease": _LEASE}).encode()).json()["token"]
            ask("DELETE", f"/v1/locks/job?token={token}", None)

        def event():
            stream.clear()
            ask(*_PUT.http)
            self.wait(lambda: b"event: put" in stream.value())

        yield "/get", lambda: ask("GET", "/get?key=k", None)
        yield "/set", lambda: ask("POST", "/set", b'{"key":"k","value":"v"}')
        yield "get", lambda: ask(*_GET.http)
        yield "put", lambda: ask(*_PUT.http)
        yield "swap", lambda: ask(*_SWAP.http)
        yield "keepalive", lambda: ask(*_KEEPALIVE.http)
        yield "lock", lock
        watching = self.node.site.buildProtocol(None)
        stream = connect(watching)
        watching.dataReceived(request("GET", "/v1/watch?key=k"))
        yield "event", event
        watching.connectionLost(None)

    def _rpc(self):
        client, numbers = RpcClient(self.leader), iter(range(1000))

        def ask(kind, *elements):
            number = next(numbers)
            client.send((kind, number, *elements))
            self.wait(lambda: number in client.responses())
            ((result,), *_) = client.responses()[number]
            self.assertEqual(result[0], commands.OK if kind == WRITE else b"v")
            return result

        def lock():
            _, token, *_ = ask(WRITE, (commands.lock(b"job", lease=_LEASE),), 0)
            ask(WRITE, (commands.unlock(b"job", token=token),), 0)

        yield "get", lambda: ask(*_GET.rpc)
        yield "put", lambda: ask(*_PUT.rpc)
        yield "swap", lambda: ask(*_SWAP.rpc)
        yield "keepalive", lambda: ask(*_KEEPALIVE.rpc)
        yield "lock", lock

    def _grpc(self):
        client, watching = GrpcClient(self.leader), GrpcClient(self.node)

        def receive(receiver, stream):
            stream.data = b""
            while not stream.data:
                self.assertIsNone(stream.status)
                self.wait(receiver.transport.value)
                receiver.exchange()
            return stream.responses()[0]

        def ask(path, fields):
            stream = client.call(path, **fields)
            response = receive(client, stream)
            self.assertEqual(stream.status, (0, ""))
            return response

        def keepalive():
            self.assertGreater(receive(client, client.send(keepalives, message(_KEEPALIVES, ID=_LEASE))).TTL, 0)

        def lock():
            ask(_LOCK_SERVICE + "Unlock", {"key": ask(_LOCK_SERVICE + "Lock", {"name": b"job", "lease": _LEASE}).key})

        def event():
            ask(*_PUT.etcd)
            self.assertEqual(len(receive(watching, watch).events), 1)

        yield "get", lambda: ask(*_GET.etcd)
        yield "put", lambda: ask(*_PUT.etcd)
        yield "swap", lambda: ask(*_SWAP.etcd)
        keepalives = client.open(_KEEPALIVES)
        yield "keepalive", keepalive
        yield "lock", lock
        watch = watching.call("/etcdserverpb.Watch/Watch", create_request={"key": b"k"})
        self.assertTrue(receive(watching, watch).created)
        yield "event", event
