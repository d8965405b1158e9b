"""An overloaded node refuses the same requests on every path, and gRPC measures the wait in its connections."""

import json
from functools import partial

from raftkv.access.overload import overload_error
from raftkv.etcd.etcd_api import EtcdApi
from raftkv.kvstore import commands
from raftkv.protocols.rpc_port.rpc_messages import WRITE
from raftkv.transport import scheduler
from raftkv.transport.scheduler import Lane, Place
from raftkv.web.http import grpc_connection
from raftkv.web.http2.http2_frames import PING
from tests import marks
from tests.support.served_cluster import REMOTE, RpcPeer, ServedClusterTestCase
from tests.unit.daemon.workers.memory_worker import ClientSocket, MemoryWorker
from tests.unit.ports import request_paths
from tests.unit.ports.connections import GrpcClient, RpcClient, connect
from tests.unit.ports.paths_test_case import PathsTestCase
from tests.unit.ports.request_paths import KV, LEASE, OK, Request, delete, get, grant, keepalive, put, revoke, swap
from tests.unit.web.api_test_case import request
from tests.unit.web.grpc_test_case import PUT, GrpcTestCase, message


def resign(key, *, count=1, otherwise=""):
    """Delete a key after comparisons; otherwise ``put`` it, or ``clear`` its prefix."""
    name, end = commands.prefix_range(key.encode())
    http, etcd, rpc = {
        "": ({"op": "get", "key": key}, {"request_range": {"key": name}}, commands.get(name)),
        "put": ({"op": "put", "key": key, "value": ""}, {"request_put": {"key": name}}, commands.put(name, b"")),
        "clear": (
            {"op": "delete", "prefix": key},
            {"request_delete_range": {"key": name, "range_end": end}},
            commands.delete_range(name, end),
        ),
    }[otherwise]
    compares = [{"key": key, "target": "version", "op": ">", "value": 0}] * count
    document = {"compare": compares, "success": [{"op": "delete", "key": key}], "failure": [http]}
    fields = {"compare": [{"key": name, "result": 1}] * count, "success": [{"request_delete_range": {"key": name}}]}
    compare = commands.compare(commands.TARGET_VERSION, commands.GREATER, name, 0)
    return Request(
        ("POST", "/v1/txn", json.dumps(document).encode()),
        (WRITE, (commands.transaction([compare] * count, [commands.delete(name)], [rpc]),), 0),
        (KV + "Txn", {**fields, "failure": [etcd]}),
    )


@marks.long
class RefusalTests(PathsTestCase):
    """The node has decided that it is overloaded."""

    def overload(self, node):
        return self.patch(node.api.overload, "refuses", lambda _, count, waited=0, passes=bool: not passes())

    def test_every_path(self):
        """Reads and writes get the protocol's error and are not applied; keepalives and releases among them pass."""
        refused = put("app/new"), get("app/a"), swap("app/a"), grant()
        for path in self.paths():
            kept, ended = (each[1] for each in self.write([commands.grant(60_000)] * 2, user="ann"))
            revision, patch = self.leader.replica.revision(), self.overload(path.node)
            outcomes = path.outcomes(keepalive(kept), *refused, revoke(ended))
            patch.restore()
            self.assertEqual(outcomes, [OK, *(path.expected(each, overload_error()) for each in refused), OK], path)
            self.assertEqual({"limits.maxQueueDelay" in each for each in path.messages}, {True})
            self.assertEqual(self.leader.replica.revision(), revision)

    def test_deletes(self):
        """Deletes of single keys pass, also in a short transaction that can write nothing else."""
        refused = resign("app/c", otherwise="put"), resign("app/c", otherwise="clear"), resign("app/c", count=15)
        for path in self.paths():
            self.write([commands.put(b"app/a", b""), commands.put(b"app/b", b"")])
            patch = self.overload(path.node)
            outcomes = path.outcomes(delete("app/a"), *refused, resign("app/b", count=14))
            patch.restore()
            self.assertEqual(outcomes, [OK, *(path.expected(each, overload_error()) for each in refused), OK], path)
            self.assertEqual([key for key, _ in self.leader.replica.state().scan(b"", None, 9)], [b"app/c"])

    def test_locks_of_client_libraries(self):
        """The gateway serves their releases and the search for a predecessor, but no other range or invalid call."""
        self.overload(self.node)
        key, keys = {"key": "YXBwL2E="}, {"key": "YXBwLw==", "range_end": "YXBwMA=="}
        for status, name, body in (
            (200, "deleterange", {**key, "prev_kv": True}),
            (200, "txn", {"success": [{"request_txn": {"success": [{"request_delete_range": key}]}}]}),
            (200, "range", {**keys, "limit": 1, "max_create_revision": 3}),
            (429, "range", {**keys, "limit": 1}),
            (429, "deleterange", keys),
            (429, "deleterange", {}),
            (429, "txn", {"success": [{"request_range": key}]}),
            (429, "txn", b"{"),
        ):
            self.expect(status, f"POST /v3/kv/{name}", self.header, body=body)
        self.expect(429, "POST /v1/txn", self.header, body=b"{")

    def test_errors(self):
        """HTTP says when to retry; the gateway has etcd's text; the RPC port also refuses ranges."""
        self.overload(self.node)
        response = self.ask("PUT /v1/kv/app/a", self.header, body=b"v")
        self.assertEqual((response.status, response.error["outcome"]), (429, "not_applied"))
        self.assertEqual(response.headers[b"Retry-After"], b"1")
        error = self.expect(429, "POST /v3/kv/range", self.header, body={"key": "YQ=="})
        self.assertEqual((error["code"], error["message"]), (8, "etcdserver: too many requests"))
        self.assertEqual(RpcPeer(self).call("range"), "overloaded")

    def test_operators_and_health_checks(self):
        """Probes, metrics, an operator's calls, watches and streams of keepalives are served."""
        self.overload(self.node)
        operator = self.user("olga", cluster="monitor operate", prefix="")
        for target in ("/health", "/health/ready", "/readyz", "/livez", "/metrics", "/v1/status"):
            self.expect(200, f"GET {target}", operator)
        self.watch("GET /v1/watch?prefix=app/", self.header)
        client, token = GrpcClient(self.node), {"token": operator.split()[-1]}
        calls = [
            client.call("/grpc.health.v1.Health/Check"),
            client.call("/etcdserverpb.Maintenance/Status", token),
            client.call(KV + "Range", token, key=b"health"),
            client.call(KV + "Compact", token, revision=1),
            client.call(LEASE + "LeaseKeepAlive", token, ID=1),
        ]
        self.advance(1)
        client.exchange()
        self.assertEqual([len(each.responses()) for each in calls], [1] * len(calls))
        compact = Request((), (WRITE, (commands.compact(2),), 0))
        self.assertEqual(request_paths.Rpc(self, self.node, operator).outcomes(compact), [OK])

    def test_slow_store(self):
        """A store that answers half as fast as writes arrive causes refusals, which the metric counts."""
        replica, waiting, sent = self.node.replica, [], []
        write = replica.write
        self.patch(replica, "write", lambda *given, **more: waiting.append(lambda: write(*given, **more)))
        self.node.api.overload.few_requests = 4
        for _ in range(100):
            sent += [self.begin("PUT /v1/kv/app/new", self.header, body=b"v") for _ in range(2)]
            if waiting:
                waiting.pop(0)()
            self.advance(0.05)
        for release in waiting:
            release()
        statuses = [self.finish(each).status for each in sent]
        self.assertEqual({*statuses}, {200, 429})
        self.assertEqual(self.leader.replica.state().get(b"app/new")[3], statuses.count(200))
        metrics = self.ask("GET /metrics", self.user("mo", cluster="monitor")).body.decode()
        self.assertIn(f"raftkv_overload_refusals_total {statuses.count(429)}.0", metrics)


class ManyConnectionsTests(ServedClusterTestCase):
    """Thirty connections have a request in a turn that takes a second, here because of a pause."""

    size = 1
    is_closed = False

    def setUp(self):
        super().setUp()
        self.node.api.access_log = False
        self.expect(200, "PUT /v1/kv/k", body=b"v")
        self.patch(scheduler, "TURN_STEPS", 6)
        self.scheduler = self.node.api.scheduler
        self.node.api.overload._overload_ends = float("inf")

    def assert_late_ones_refused(self, sends):
        """Call functions with a key each, as the reactor does in a long turn."""
        self.advance(0.1)
        self.node.clock.pause()
        for number, send in enumerate(sends):
            self.advance({10: 1.0}.get(number, 0))
            self.scheduler.add(partial(send, number), Lane.REQUESTS)
        self.node.clock.resume()
        self.advance(0.1)
        get = self.node.replica.state().get
        self.assertEqual([get(b"%d" % number) is not None for number in range(30)], [False] * 10 + [True] * 20)
        self.assertEqual(self.node.api.overload.refused, 10)
        self.assertLess(get(b"29")[1], get(b"10")[1])

    def http(self, send):
        return lambda number: send(request("PUT", f"/v1/kv/{number}", body=b"v"))

    def test_http(self):
        """Their wait in the scheduler counts, and the newest ones do not wait for the refusals of the others."""
        protocols = [self.node.site.buildProtocol(None) for _ in range(30)]
        transports = [*map(connect, protocols)]
        self.assert_late_ones_refused([self.http(each.dataReceived) for each in protocols])
        self.assertEqual([int(each.value().split()[1]) for each in transports], [429] * 10 + [200] * 20)

    def test_repeated_health_check(self):
        """A proxy's next check overtakes the waiting requests. After another request, the connection waits again."""
        protocol = self.node.site.buildProtocol(None)
        place = connect(protocol).place = Place()
        for target, is_early in (("/health/ready", True), ("/health/ready", True), ("/v1/kv/k", False)):
            protocol.dataReceived(request("GET", target))
            self.advance(0.1)
            served = []
            self.scheduler.add(partial(served.append, "other"), Lane.REQUESTS, times=30)
            self.scheduler.add_event(partial(served.append, "next"), place)
            self.advance(0.1)
            self.assertEqual(served.index("next"), 0 if is_early else 30)

    def test_health_check_over_http2(self):
        """Its connection may overtake as well, but not after another request."""
        place = Place()
        self.patch(grpc_connection, "place_of", lambda transport: place)
        client = GrpcClient(self.node)
        for path, is_early in (("/v1/status", False), ("/health/ready", True)):
            client.send(client.open(path, {":method": "GET", "content-type": "text/plain"}), b"", ends=True)
            self.assertIs(place.expects_probe, is_early)

    def test_lease_holders(self):
        """On no path is the single request of a lease holder refused for its wait, which that would not shorten."""
        http, grpc, rpc = self.node.site.buildProtocol(None), GrpcClient(self.node), RpcClient(self.node)
        connect(http)
        relayed = MemoryWorker(self.node.site, self.node.clock).accept(ClientSocket(peer=REMOTE))
        self.advance(0.1)
        self.node.clock.pause()
        for send in (
            partial(self.http(http.dataReceived), 0),
            partial(self.http(relayed.send), 1),
            partial(grpc.call, PUT, key=b"2"),
            partial(rpc.send, (WRITE, 1, (commands.put(b"3", b""),), 0)),
        ):
            self.scheduler.add(send, Lane.RENEWALS)
        self.advance(1)
        self.node.clock.resume()
        self.advance(0.1)
        self.assertEqual([key for key, _ in self.node.replica.state().scan(b"", b"9", 9)], [b"0", b"1", b"2", b"3"])

    def test_grpc(self):
        """The same holds for gRPC."""

        def send(client, number):
            client.h2.send_data(client.open(PUT).number, message(PUT, key=b"%d" % number), end_stream=True)
            client.connection.dataReceived(client.h2.data_to_send())

        self.assert_late_ones_refused([partial(send, GrpcClient(self.node)) for _ in range(30)])

    def test_rpc(self):
        """The same holds for the RPC port."""

        def send(client, number):
            client.send((WRITE, 1, (commands.put(b"%d" % number, b""),), 0))

        self.assert_late_ones_refused([partial(send, RpcClient(self.node)) for _ in range(30)])

    def test_worker(self):
        """The same holds for the wait in a worker."""
        worker = MemoryWorker(self.node.site, self.node.clock)
        self.assert_late_ones_refused([self.http(worker.accept(ClientSocket(peer=REMOTE)).send) for _ in range(30)])

    def test_lane_in_worker(self):
        """A keepalive changes the lane of a socket in a worker, like that of one in the node."""
        client = MemoryWorker(self.node.site, self.node.clock).accept(ClientSocket(peer=REMOTE))
        client.place = Place()
        self.advance(0.1)
        for target, lane in (("GET /v1/kv/k", Lane.REQUESTS), ("POST /v1/leases/1/keepalive", Lane.RENEWALS)):
            client.send(request(*target.split()))
            self.advance(0.1)
            self.assertIs(client.place.lane, lane)

    def test_health_check_in_worker(self):
        """A health check lets the next event of its socket overtake in the worker too; other requests do not."""
        client = MemoryWorker(self.node.site, self.node.clock).accept(ClientSocket(peer=REMOTE))
        self.advance(0.1)
        for target, is_early in (("/health/ready", True), ("/health/ready", True), ("/v1/status", False)):
            client.place = Place()
            client.send(request("GET", target))
            self.advance(0.1)
            self.assertIs(client.place.expects_probe, is_early)

    def test_relayed_input(self):
        """Input from a worker that waits in the node keeps its order, counts as memory, and spares its connection."""
        worker = MemoryWorker(self.node.site, self.node.clock)
        client = worker.accept(ClientSocket(peer=REMOTE))
        client.send(request("GET", "/health/live"))
        self.advance(0.1)
        (tunnel,), held_bytes = worker.node_end.connections.values(), self.node.api.account.requests.held_bytes
        data = request("PUT", "/v1/kv/k", body=b"1") + request("PUT", "/v1/kv/k", body=b"2")
        self.scheduler.add(lambda: None)
        tunnel.on_input(data[:30])
        tunnel.on_input(data[30:])
        self.assertEqual((held_bytes(), tunnel.connection.is_idle), (len(data), False))
        self.advance(0.1)
        self.assertEqual((self.node.replica.state().get(b"k")[0], held_bytes()), (b"2", 0))


class LateKeepaliveTests(ServedClusterTestCase):
    """Two gRPC clients renew leases on the connections of their other calls."""

    size = 1
    is_closed = False

    def setUp(self):
        super().setUp()
        self.node.api.access_log = False
        self.expect(200, "PUT /v1/kv/k", body=b"v")
        self.first, self.second, self.served = GrpcClient(self.node), GrpcClient(self.node), []
        for client in (self.first, self.second):
            client.call(LEASE + "LeaseKeepAlive", ID=1)
        self.advance(0.1)
        call = EtcdApi.call

        def record(api, method, request, *more):
            self.served.append(getattr(request, "key", method))
            return call(api, method, request, *more)

        self.patch(EtcdApi, "call", record)

    def read_after(self, seconds, *sends):
        """Return the keys of the calls in the order of their service, and ``None`` for the read of a last keepalive."""
        self.node.clock.pause()
        for send in (*sends, partial(self.served.append, None)):
            self.node.api.scheduler.add(send, Lane.RENEWALS)
        self.advance(seconds)
        self.node.clock.resume()
        self.advance(0.1)
        return self.served

    def test_short_wait(self):
        """Usually, a call is served when it is read."""
        self.assertEqual(self.read_after(0.9, partial(self.first.call, PUT, key=b"a")), [b"a", None])

    def test_long_wait(self):
        """Late keepalives overtake a write, but not a health check. The write is answered."""
        sends = partial(self.first.call, PUT, key=b"a"), partial(self.second.call, KV + "Range", key=b"health")
        self.assertEqual(self.read_after(2, *sends), [b"health", None, b"a"])
        self.first.exchange()
        self.assertEqual([*self.first.streams.values()][-1].status, (0, ""))

    def is_postponed(self, method, **fields):
        """Return whether a late keepalive overtakes a call, which has to succeed in either case."""
        self.served.clear()
        order = self.read_after(2, partial(self.first.call, method, **fields))
        self.first.exchange()
        self.assertEqual(([*self.first.streams.values()][-1].status, len(order)), ((0, ""), 2))
        return order[0] is None

    def answer(self, method, **fields):
        call = self.first.call(method, **fields)
        self.advance(0.1)
        self.first.exchange()
        return call.responses()[0]

    def assert_released_at_once(self, method, **fields):
        self.assertFalse(self.is_postponed(method, **fields))
        self.assertEqual(self.answer(KV + "Range", key=b"lock", range_end=b"locl").count, 0)

    def hold(self):
        """Put the key of a lock, as etcd's client libraries do, and return its lease."""
        lease = self.answer(LEASE + "LeaseGrant", TTL=60).ID
        self.answer(PUT, key=b"lock/a", lease=lease)
        return lease

    def test_release_by_delete(self):
        """The delete with which Go's ``Mutex`` unlocks does not wait."""
        self.hold()
        self.assert_released_at_once(KV + "DeleteRange", key=b"lock/a")

    def test_release_by_transaction(self):
        """The transaction with which Go's ``Election`` resigns does not wait."""
        self.hold()
        method, fields = resign("lock/a").etcd
        self.assert_released_at_once(method, **fields)

    def test_release_by_revocation(self):
        """The end of a session does not wait."""
        self.assert_released_at_once(LEASE + "LeaseRevoke", ID=self.hold())

    def test_release_by_lock_service(self):
        """``Unlock`` does not wait."""
        key = self.answer("/v3lockpb.Lock/Lock", name=b"lock", lease=self.answer(LEASE + "LeaseGrant", TTL=60).ID).key
        self.assert_released_at_once("/v3lockpb.Lock/Unlock", key=key)

    def test_release_by_election_service(self):
        """``Resign`` does not wait."""
        lease = self.answer(LEASE + "LeaseGrant", TTL=60).ID
        leader = self.answer("/v3electionpb.Election/Campaign", name=b"lock", lease=lease).leader
        fields = {name: getattr(leader, name) for name in ("name", "key", "rev", "lease")}
        self.assert_released_at_once("/v3electionpb.Election/Resign", leader=fields)

    def test_search_for_predecessor(self):
        """The read of a contender does not wait, since after an error it would leave its key behind."""
        self.assertFalse(self.is_postponed(KV + "Range", key=b"a", range_end=b"b", limit=1, max_create_revision=3))

    def test_calls_that_resemble_releases(self):
        """A delete of a range, a transaction that may put, and another short range wait."""
        for method, fields in (
            (KV + "DeleteRange", {"key": b"a", "range_end": b"b"}),
            resign("a", otherwise="put").etcd,
            (KV + "Range", {"key": b"a", "range_end": b"b", "limit": 1}),
        ):
            self.assertTrue(self.is_postponed(method, **fields), method)

    def test_order(self):
        """Only the last call of a connection waits."""
        sends = [partial(self.first.call, PUT, key=key) for key in (b"a", b"b", b"c")]
        self.assertEqual(self.read_after(2, *sends), [b"a", b"b", None, b"c"])

    def test_two_calls_under_way(self):
        """A call that has replaced another queues again, or each pass would serve two calls of a busy connection."""
        sends = ((self.first, b"a"), (self.second, b"b"), (self.first, b"c"))
        order = self.read_after(2, *(partial(client.call, PUT, key=key) for client, key in sends))
        self.assertEqual(order, [b"a", None, b"b", b"c"])

    def test_client_leaves(self):
        """A call is dropped if it is cancelled during the wait, or if its connection ends."""

        def leave():
            self.first.h2.reset_stream(self.first.call(PUT, key=b"a").number)
            self.first.exchange()
            self.second.call(PUT, key=b"b")
            self.second.connection.connectionLost(None)

        self.assertEqual(self.read_after(2, leave), [None])


@marks.long
class UnreadCallTests(GrpcTestCase):
    """Two connections, whose input the node reads some time after it was sent."""

    def statuses(self, delay_steps, value_bytes=9000):
        """Send calls for four seconds, in steps of 0.1 s, and return their statuses."""
        self.api.on_request = lambda call: call.reply({})
        self.server.api.overload.few_requests = 4
        unread = {self.client: [], self.connect(): []}
        for _ in range(40):
            for client, pieces in unread.items():
                for _ in range(4):
                    request = message(PUT, key=b"k", value=bytes(value_bytes))
                    client.h2.send_data(client.open(PUT).number, request, end_stream=True)
                pieces.append(client.h2.data_to_send())
                if len(pieces) > delay_steps:
                    client.connection.dataReceived(pieces.pop(0))
                patch = self.patch(client.h2, "data_to_send", bytes)  # its replies wait like its calls
                client.exchange()
                patch.restore()
            self.server.clock.advance(0.1)
        return {stream.status for client in unread for stream in client.streams.values()} - {None}

    def test_long_wait(self):
        """Calls that have waited for longer than the limit are refused, although the store is fast."""
        self.assertEqual(self.statuses(8), {(0, ""), (8, "etcdserver: too many requests")})

    def test_short_wait(self):
        """Full sockets are no overload if the calls pass through them quickly."""
        self.assertEqual(self.statuses(2), {(0, "")})

    def test_distant_client(self):
        """A connection whose input is read at once gets no pings, so its distance does not count."""
        self.assertEqual(self.statuses(8, value_bytes=10), {(0, "")})
        self.assertNotIn(PING, [kind for kind, _, _ in self.client.frames])
