"""Input that takes many times its size when it is parsed: it is bounded, and parsed only for an admitted sender."""

import tracemalloc

from raftkv.kvstore.commands import DELETE
from raftkv.protocols.rpc_port.rpc_messages import CALL, WRITE
from raftkv.web.json_documents import MAX_STRUCTURE_BYTES
from tests.support.served_cluster import ServedClusterTestCase
from tests.unit.ports.connections import GrpcClient, RpcClient

NESTED = b'{"key":"YQ==","x":[%b]}' % b",".join([b"[" * 250 + b"]" * 250] * 2000)
MALFORMED = b"\xff" * 40_000


class LargeBodyTests(ServedClusterTestCase):
    """A closed node."""

    size = 1

    def setUp(self):
        super().setUp()
        self.token = self.user("ann")

    def grpc_status(self, path, message, headers=None):
        client = GrpcClient(self.node)
        stream = client.send(client.open(path, headers), len(message).to_bytes(5) + message, ends=True)
        self.wait(lambda: client.exchange() or stream.status)
        return stream.status

    def test_nested_lists(self):
        """Every route refuses a megabyte of nested lists without building them, which would take 40 MiB."""
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for path, status in (("/v1/txn", 413), ("/set", 413), ("/v3/kv/range", 400), ("/v3/watch", 400)):
            self.assertRegex(str(self.expect(status, f"POST {path}", self.token, body=NESTED)), "too.large")
        self.assertLess(tracemalloc.get_traced_memory()[1], 12 * len(NESTED))

    def test_strings_are_not_structure(self):
        """Brackets and commas within a string do not count."""
        body = b'{"key":"YXBwL2E=","x":"%b"}' % (b'[{,\\"' * MAX_STRUCTURE_BYTES)
        self.expect(200, "POST /v3/kv/range", self.token, body=body)

    def test_admission_precedes_parsing(self):
        """Only a sender with credentials learns that its large body is malformed."""
        for path in ("/v1/txn", "/v3/kv/put", "/v3/watch", "/v3/kv/compaction", "/v3/auth/user/add"):
            self.assertRegex(self.ask(f"POST {path}", body=MALFORMED).body, b"user name is empty|unauthenticated")
        self.assertIn(b"invalid request", self.ask("POST /v3/kv/put", self.token, body=MALFORMED).body)
        put, token = "/etcdserverpb.KV/Put", {"token": self.token.split()[-1]}
        self.assertIn("user name is empty", self.grpc_status(put, MALFORMED)[1])
        self.assertIn("malformed", self.grpc_status(put, MALFORMED, token)[1])
        self.assertEqual(self.grpc_status(put, b"\x0a\x05app/a\x12\x80\x80\x02" + bytes(2**15), token), (0, ""))

    def test_logins(self):
        """A login needs no credentials, so its body must be small; the longest valid one is parsed."""
        for path, name, status in (("/v1/auth/login", "user", 413), ("/v3/auth/authenticate", "name", 400)):
            refusal = self.expect(status, f"POST {path}", body={name: "ann", "password": "x", "y": " " * 40_000})
            self.assertRegex(str(refusal), "too.large")
        self.expect(401, "POST /v1/auth/login", body={"user": "😀" * 1024, "password": "😀" * 1024})

    def test_rpc_before_login(self):
        """The RPC port stops unpacking many objects of a client without a login, and continues for one with it."""
        stranger, user = RpcClient(self.node), RpcClient(self.node)
        user.send((CALL, 0, "login", {"token": self.token.split()[-1]}))
        self.wait(user.responses)
        for client in (stranger, user):
            client.send_bytes(b"\x94\x02\x01" + b"\xdc\x04\x00" * 20)
        self.advance(0.1)
        self.assertEqual((stranger.responses()[1][0], [*user.responses()]), ("unauthenticated", [0]))

    def test_quoted_values(self):
        """An error does not quote a large or deeply nested value."""
        client = RpcClient(self.node)
        client.send_bytes(b"\x94\x02\x01\x91\x93%c%b\x00\xc4\x01a\x00\n" % (DELETE, b"\x91" * 1015))
        client.send((WRITE, 2, ((DELETE, bytes(100_000), b"a"),), 0))
        self.assertEqual(client.responses()[1][1], "namespace: must be 0, found an array")
        self.assertLess(len(client.responses()[2][1]), 400)
