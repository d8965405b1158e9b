"""The base class for tests of tenants, and their calls over gRPC and the JSON gateway."""

import json

import msgspec

from tests.simulator.ports.grpc_client import ClientConnection
from tests.support.served_cluster import REMOTE, ServedClusterTestCase, bearer
from tests.unit.etcd.etcd_model import BY_NAME

LEASES = {"a": 10, "b": 20, "default": 30}


def _error(code, message):
    return f"{code} {message.removeprefix('etcdserver: ')}"


class GrpcCall:
    """Its ``outcomes`` are the responses in the JSON of the gateway, and the text of an error."""

    def __init__(self, case, method, fields, token, peer):
        self.outcomes = []
        with_peer = type("Connection", (ClientConnection,), {"connection_facts": peer})
        connection = with_peer(case.node.site, case.node.clock, delay=lambda: 0, window_bytes=2**20)
        call = connection.open(
            method,
            lambda response: self.outcomes.append(msgspec.to_builtins(method.response.to_json(_fields(response)))),
            lambda error: error and self.outcomes.append(_error(error.code, error.message)),
            token=token,
        )
        call.send(**fields)
        self.cancel = call.cancel


def _fields(value):
    if hasattr(value, "ListFields"):
        return {field.name: _fields(each) for field, each in value.ListFields()}
    return value if isinstance(value, int | str | bytes) else [*map(_fields, value)]


class GatewayCall:
    """The same over HTTP."""

    def __init__(self, case, method, fields, token, peer):
        headers, body = [bearer(token)] if token else [], msgspec.to_builtins(method.request.to_json(fields))
        self._transport = case.begin(f"POST {method.gateway_paths[0]}", *headers, body=body, peer=peer)

    @property
    def outcomes(self):
        return [*map(self._outcome, map(json.loads, self._transport.value().partition(b"\r\n\r\n")[2].splitlines()))]

    def _outcome(self, document):
        if "error" not in document:
            return document.get("result", document)
        error = document["error"] if isinstance(document["error"], dict) else document
        return _error(error.get("code") or error["grpc_code"], error["message"])


class TenantTestCase(ServedClusterTestCase):
    """The users ``a``, ``b`` and ``default`` may read and write all keys of the namespace with their name."""

    transport = GrpcCall

    def setUp(self):
        super().setUp()
        self.tokens = {}
        for name in LEASES:
            self.control(f"PUT /v1/namespaces/{name}", {})
            self.tokens[name] = self.user(name, "read write", namespace=name, prefix="").split()[-1]
            self.change(name, etcd_namespace=name)
        self.advance(0.1)

    def change(self, user, status=200, **fields):
        return self.control(f"PUT /v1/auth/users/{user}", fields, status)

    def start(self, user, method, /, peer=REMOTE, **fields):
        transport = self.transport if BY_NAME[method].gateway_paths else GrpcCall
        return transport(self, BY_NAME[method], fields, self.tokens.get(user, ""), peer)

    def call(self, user, method, /, **fields):
        call = self.start(user, method, **fields)
        self.wait(lambda: call.outcomes)
        return call.outcomes[0]

    def stored(self, name):
        """Return the records and leases of a namespace."""
        store = self.leader.replica.state()
        namespace = store.accounts.namespace(name)
        records = {namespace.strip(key): record for key, record in store.scan(*namespace.range(b"", b""), 1000)}
        return records, [*map(store.lease, store.owned_leases(namespace.number, None))]
