"""The seven paths that a request can take through a node. Each sends several requests in one turn of the reactor."""

import json
from dataclasses import dataclass, field
from functools import partial

from raftkv.etcd.etcd_errors import etcd_error
from raftkv.kvstore import commands
from raftkv.protocols.rpc_port.rpc_messages import CALL, GET, WRITE
from raftkv.web.plain_keys import PlainPuts
from tests.support.served_cluster import REMOTE
from tests.unit.daemon.workers.memory_worker import ClientSocket, MemoryWorker
from tests.unit.ports.connections import GrpcClient, RpcClient, connect
from tests.unit.web.api_test_case import parse_responses, request

OK = "ok"
KV, LEASE = "/etcdserverpb.KV/", "/etcdserverpb.Lease/"
ETCD_TEXTS = ("etcdserver: too many requests", "etcdserver: mvcc: database space exceeded")


@dataclass(frozen=True)
class Request:
    """One request in the forms of all ports.

    :ivar http: method, target, body and further headers.
    :ivar rpc: a message without its number.
    :ivar etcd: method and fields; ``None`` if etcd's API has no such request.
    :ivar unbatched: further fields that keep it out of a batch.
    """

    http: tuple
    rpc: tuple
    etcd: tuple | None = None
    unbatched: dict = field(default_factory=dict)


def _write(command):
    return WRITE, (command,), 0


def get(key):
    fields = {"key": key.encode()}
    return Request(("GET", f"/v1/kv/{key}", None), (GET, (key.encode(),), 0), (KV + "Range", fields), {"sort_order": 1})


def put(key, value=b"v", lease=0):
    return Request(
        ("PUT", f"/v1/kv/{key}" + f"?lease={lease}" * bool(lease), value),
        _write(commands.put(key.encode(), value, lease=lease)),
        (KV + "Put", {"key": key.encode(), "value": value, "lease": lease}),
        {"prev_kv": True},
    )


def put_with_ttl(key):
    return Request(("PUT", f"/v1/kv/{key}?ttl=60", b"v"), _write(commands.put(key.encode(), b"v", ttl_ms=60_000)))


def put_in_session(key, client):
    return Request(
        ("PUT", f"/v1/kv/{key}", b"v", f"X-Client-Id: {client}", "X-Request-Seq: 1"),
        _write(commands.in_session(client.encode(), 1, commands.put(key.encode(), b"v"))),
    )


def read_in_session(key, client):
    document = {"success": [{"op": "get", "key": key}]}
    return Request(
        ("POST", "/v1/txn", json.dumps(document).encode(), f"X-Client-Id: {client}", "X-Request-Seq: 1"),
        _write(commands.in_session(client.encode(), 1, commands.transaction([], [commands.get(key.encode())]))),
    )


def delete(key):
    etcd = KV + "DeleteRange", {"key": key.encode()}
    return Request(("DELETE", f"/v1/kv/{key}", None), _write(commands.delete(key.encode())), etcd)


def grant(ttl=60):
    etcd = LEASE + "LeaseGrant", {"TTL": ttl}
    return Request(("POST", "/v1/leases", b'{"ttl":%d}' % ttl), _write(commands.grant(ttl * 1000)), etcd)


def keepalive(lease):
    return Request(("POST", f"/v1/leases/{lease}/keepalive", None), _write(commands.keepalive(lease)))


def revoke(lease):
    etcd = LEASE + "LeaseRevoke", {"ID": lease}
    return Request(("DELETE", f"/v1/leases/{lease}", None), _write(commands.revoke(lease)), etcd)


def lock(name):
    return Request(("POST", f"/v1/locks/{name}", b'{"ttl":60}'), _write(commands.lock(name.encode(), ttl_ms=60_000)))


def transaction(keys, value="v", compared=None):
    """Put keys, if no key with the prefix ``compared`` has version 99."""
    document = {"success": [{"op": "put", "key": key, "value": value} for key in keys]}
    fields = {"success": [{"request_put": {"key": key.encode(), "value": value.encode()}} for key in keys]}
    compares = []
    if compared:
        start, end = commands.prefix_range(compared.encode())
        document["compare"] = [{"prefix": compared, "target": "version", "op": "!=", "value": 99}]
        fields["compare"] = [{"key": start, "range_end": end, "target": 0, "result": 3, "version": 99}]
        compares = [commands.compare(commands.TARGET_VERSION, commands.NOT_EQUAL, start, 99, end=end)]
    command = commands.transaction(compares, [commands.put(key.encode(), value.encode()) for key in keys])
    return Request(("POST", "/v1/txn", json.dumps(document).encode()), _write(command), (KV + "Txn", fields))


def swap(key, value="v"):
    """Put a key if it exists, in the shape of Kubernetes' transactions."""
    document = {
        "compare": [{"key": key, "target": "mod_revision", "op": ">", "value": 0}],
        "success": [{"op": "put", "key": key, "value": value}],
    }
    fields = {
        "compare": [{"key": key.encode(), "target": 2, "result": 1}],
        "success": [{"request_put": {"key": key.encode(), "value": value.encode()}}],
    }
    compare = commands.compare(commands.TARGET_MOD_REVISION, commands.GREATER, key.encode(), 0)
    command = commands.transaction([compare], [commands.put(key.encode(), value.encode())])
    http = "POST", "/v1/txn", json.dumps(document).encode()
    return Request(http, _write(command), (KV + "Txn", fields), {"failure": [{"request_txn": {}}]})


class DirectRoute:
    """HTTP, with a new connection for each request. The other paths use it for requests that they cannot express.

    :cvar module: is on the stack when a put reaches the store through this path.
    :ivar messages: of the errors so far.
    """

    module = "http_connection"

    def __init__(self, case, node, header):
        self.case, self.node, self.header = case, node, header
        self.messages = []
        node.api.access_log = False

    def outcomes(self, *requests):
        """Return for each request ``OK``, or what :meth:`expected` returns for its error."""
        self.open(len(requests))
        self.case.advance(1.1)  # fills the buckets of rates
        self.node.site.uses_direct_path = not isinstance(self, TwistedRequest)
        polls = self.send(requests)
        self.node.site.uses_direct_path = True
        self.case.wait(lambda: all(poll() for poll in polls))
        return [poll() for poll in polls]

    def expected(self, sent, error):
        return error.code

    def open(self, count):
        protocols = [self.node.site.buildProtocol(None) for _ in range(count)]
        self.connections = [(protocol.dataReceived, connect(protocol)) for protocol in protocols]

    def send(self, requests):
        """Return for each request a function that returns its outcome, once it has one."""
        return [*map(self.send_http, requests, self.connections)]

    def send_http(self, sent, connection):
        (method, target, body, *headers), (send, transport) = sent.http, connection
        transport.clear()
        send(request(method, target, self.header, *headers, body=body))

        def poll():
            if not transport.value():
                return None
            (response,) = parse_responses(transport.value(), [method.encode()])
            if response.status == 200:
                return OK
            self.messages.append(response.error["message"])
            return response.error["code"]

        return poll


class TwistedRequest(DirectRoute):
    """HTTP, with a request of ``twisted.web`` for Klein."""

    module = "twisted_request"


class PlainKeys(DirectRoute):
    """HTTP, on connections that have had a request for a key; all requests arrive in one iteration of the reactor."""

    module = "plain_keys"

    def open(self, count):
        site = self.node.site
        usual, site.puts = site.puts, PlainPuts(self.node.api, partial(self.node.clock.callLater, 0))
        super().open(count)
        polls = self.send([get("app/none")] * count)
        self.case.wait(lambda: all(poll() for poll in polls))
        site.puts = usual


class Worker(DirectRoute):
    """HTTP, through one worker."""

    module = "key_batches"

    def open(self, count):
        worker = MemoryWorker(self.node.site, self.node.clock)
        sockets = [worker.accept(ClientSocket(peer=REMOTE)) for _ in range(count)]
        self.connections = [(each.send, each) for each in sockets]


class Rpc(DirectRoute):
    """The RPC port; all requests arrive in one read."""

    module = "rpc_connection"

    def open(self, count):
        self.client = RpcClient(self.node)
        self.client.send((CALL, 99, "login", {"token": self.header.split()[-1]}))

    def send(self, requests):
        self.client.send(*((each.rpc[0], number, *each.rpc[1:]) for number, each in enumerate(requests)))
        return [lambda number=number, each=each: self._outcome(number, each) for number, each in enumerate(requests)]

    def _outcome(self, number, sent):
        response = self.client.responses().get(number)
        if response is None or type(response[0]) is str:
            self.messages += [str(response)] if response else []
            return response and response[0]
        error = sent.rpc[0] == WRITE and commands.error_of_result(sent.rpc[1][0], response[0][0])
        self.messages += [str(error)] if error else []
        return error.code if error else OK


def _etcd_outcome(code, text):
    """Return the text of a status if etcd's clients may compare it, and otherwise its code."""
    return OK if code == 0 else code if code == 3 or (code == 8 and text not in ETCD_TEXTS) else text


class EtcdBatch(DirectRoute):
    """gRPC; plain puts, reads and swaps form a batch."""

    module = "call_batches"

    def expected(self, sent, error):
        if sent.etcd is None:
            return error.code
        translated = etcd_error(error)
        return _etcd_outcome(translated.code, translated.message)

    def open(self, count):
        super().open(count)
        self.client = GrpcClient(self.node)
        self.client.exchange()

    def send(self, requests):
        pairs = zip(requests, self.connections, strict=True)
        return [self._call(each) if each.etcd else self.send_http(each, connection) for each, connection in pairs]

    def _call(self, sent):
        path, fields = sent.etcd
        more = sent.unbatched if isinstance(self, EtcdCall) else {}
        stream = self.client.call(path, {"token": self.header.split()[-1]}, **fields, **more)

        def poll():
            self.client.exchange()
            if stream.status and stream.status[0]:
                self.messages.append(stream.status[1] + stream.headers.get("raftkv-limit", ""))
            return stream.status and _etcd_outcome(*stream.status)

        return poll


class EtcdCall(EtcdBatch):
    """gRPC, with a handler for each call."""

    module = "etcd_calls"


PATHS = (TwistedRequest, DirectRoute, PlainKeys, Worker, Rpc, EtcdCall, EtcdBatch)
