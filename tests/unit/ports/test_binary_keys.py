"""Keys that are not UTF-8, on the HTTP and RPC ports of a simulated cluster."""

import json
from base64 import b64encode

from raftkv.kvstore import commands
from raftkv.protocols.rpc_port.rpc_messages import GET, WRITE
from tests.support.served_cluster import RpcPeer, ServedClusterTestCase

KEY = b"a/\xfd"
FIELDS = {"key": "a/\\xfd", "key_base64": "YS/9"}


def encoded(*keys):
    return [b64encode(key).decode() for key in keys]


def key_of(document):
    return {name: value for name, value in document.items() if name.startswith("key")}


class BinaryKeyTests(ServedClusterTestCase):
    """Requests go to a follower."""

    is_closed = False

    def put(self, path="/v1/kv/a/%FD"):
        return self.expect(200, f"PUT {path}", body=b"1")

    def test_single_keys(self):
        """Each route takes a binary key, and answers with its exact and its escaped form."""
        given = {"key_base64": "YS/9"}
        for line, body in (
            ("PUT /v1/kv/a/%FD", b"1"),
            ("POST /set", {**given, "value": "2"}),
            ("POST /v1/increment", given),
            ("GET /v1/kv/a/%FD", None),
            ("GET /get?key=a/%FD", None),
            ("DELETE /v1/kv/a/%FD", None),
            ("DELETE /delete?key=a/%FD", None),
        ):
            self.assertEqual(key_of(self.expect(200, line, body=body)), FIELDS, line)

    def test_transaction(self):
        """Compares, operations and bounds can be in Base64, and so can the keys of a bulk read."""
        given = {"key_base64": "YS/9"}
        steps = [{"op": "put", **given, "value": "1"}, {"op": "get", **given}, {"op": "range", "prefix_base64": "YS/9"}]
        compare = {**given, "target": "version", "op": "=", "value": 0}
        *single, listed = self.expect(200, "POST /v1/txn", body={"compare": [compare], "success": steps})["results"]
        found, missing = self.expect(200, "POST /v1/get", body={"keys_base64": encoded(KEY, b"b")})["kvs"]
        self.assertEqual(([*map(key_of, [*single, *listed["kvs"], found])], missing), ([FIELDS] * 4, None))

    def test_lists(self):
        """Pages, folders, leases and the audit trail show binary keys; text keys get no second field."""
        lease = self.put("/v1/kv/a/%FD?ttl=600")["lease"]
        for path in ("a/b", "a/c/1", "a/%FF/1"):
            self.put(f"/v1/kv/{path}")
        page = self.expect(200, "GET /v1/kv?prefix=a/&delimiter=/")
        self.assertEqual([*map(key_of, page["kvs"])], [{"key": "a/b"}, FIELDS])
        self.assertEqual(
            (page["folders"], page["folders_base64"]), (["a/c/", "a/\\xff/"], encoded(b"a/c/", b"a/\xff/"))
        )
        self.assertNotIn("folders_base64", self.expect(200, "GET /v1/kv?prefix=&delimiter=/"))
        first = self.expect(200, "GET /v1/kv?start=a/%FD&limit=1")
        second = self.expect(200, f"GET /v1/kv?start=a/%FD&continue={first['continue']}")
        self.assertEqual([each["key"] for each in first["kvs"] + second["kvs"]], ["a/\\xfd", "a/\\xff/1"])
        self.assertEqual(
            key_of(self.expect(200, f"GET /v1/leases/{lease}")), {"keys": ["a/\\xfd"], "keys_base64": ["YS/9"]}
        )
        self.assertEqual([*map(key_of, self.control("GET /v1/audit?prefix=a/%FD")["entries"])], [FIELDS])

    def test_watch(self):
        """Events, previous records and the list of watches have both forms."""
        stream = self.watch("GET /v1/watch?key=a/%FD")
        self.put()
        self.expect(200, "DELETE /v1/kv/a/%FD")
        self.wait(lambda: b"event: delete" in stream.value())
        put, deleted = (json.loads(line[5:]) for line in stream.value().splitlines() if b'"kv"' in line)
        (watch,) = self.expect(200, "GET /v1/watches")["watches"]
        self.assertEqual([*map(key_of, (put["kv"], deleted["kv"], deleted["prev_kv"], watch))], [FIELDS] * 4)

    def test_refused(self):
        """No key begins with 0xFF, names of locks are text, and a request has one form of a key."""
        for line, body in (
            ("PUT /v1/kv/%FF%00%00%00%01a", b""),
            ("POST /set", {"key_base64": "/2E=", "value": ""}),
            ("POST /set", {"key_base64": "", "value": ""}),
            ("POST /set", {"key_base64": "?", "value": ""}),
            ("POST /set", {**FIELDS, "value": ""}),
            ("POST /v1/get", {"keys": [], "keys_base64": []}),
            ("POST /v1/get", {"keys_base64": ["/2E="]}),
            ("POST /v1/txn", {"success": [{"op": "delete", "key_base64": "YS/9", "prefix": ""}]}),
            ("POST /v1/locks/%FD", {}),
        ):
            self.expect(400, line, body=body)
        for command in (commands.put(b"\xffa", b""), commands.lock(KEY, ttl_ms=5000)):
            self.assertEqual(RpcPeer(self).ask(WRITE, (command,), 0), "bad_request")
        self.assertEqual(self.leader.replica.state().revision, 0)

    def test_rpc_clients(self):
        """A native client gets the exact keys."""
        self.put()
        nested = commands.transaction([], [commands.transaction([], [commands.range_of(b"a", b"b", 5)])])
        peer = RpcPeer(self)
        self.assertEqual(peer.ask(GET, (KEY,), 0)[0][0], b"1")
        self.assertEqual(peer.call("range", prefix=b"")["items"][0][0], KEY)
        self.assertEqual(peer.ask(WRITE, (nested,), 0)[0][3][0][2][0][1][0][0], KEY)
