"""A range that is read repeatedly comes from a cache over gRPC and RPC, under the same rules as any other."""

from itertools import product

from raftkv.etcd.etcd_messages import MESSAGES
from raftkv.kvstore import commands, page_cache
from tests import marks
from tests.support.served_cluster import RpcPeer
from tests.unit.ports.connections import GrpcClient
from tests.unit.ports.paths_test_case import PathsTestCase
from tests.unit.web.grpc_test_case import RANGE

APP = {"key": b"app/", "range_end": b"app0"}
TXN = "/etcdserverpb.KV/Txn"


class RepeatedRangeTests(PathsTestCase):
    size = 1

    def setUp(self):
        super().setUp()
        self.client = GrpcClient(self.node)

    def grpc(self, header, path=RANGE, **fields):
        """Return the response, or the status of the error."""
        stream = self.client.call(path, {"token": header.split()[-1]}, **fields)
        self.wait(lambda: self.client.exchange() or stream.status)
        return stream.status[0] or stream.responses()[0]

    def rpc(self, header, **login):
        peer = RpcPeer(self)
        peer.call("login", token=header.split()[-1], **login)
        return peer

    @marks.long
    def test_like_a_transaction(self):
        """With any options and during writes, a range has the fields that it has in a transaction."""
        self.patch(page_cache, "PAGE_RECORDS", 4)
        lease = self.write([commands.grant(600_000)])[0][1]
        self.write([commands.put(b"app/%d" % number, b"v" * 40 * number, lease=lease) for number in range(6)])
        for number, (limit, order, keys_only, age) in enumerate(product((0, 4, 9), (0, 2), (False, True), (0, 2))):
            key = b"app/%d" % (number % 7)
            revision = self.write([commands.put(key, b"w") if number % 3 else commands.delete(key)])[0][1]
            fields = {**APP, "limit": limit, "sort_order": order, "keys_only": keys_only, "revision": revision - age}
            found = self.grpc(self.header, **fields)
            expected = self.grpc(self.header, TXN, success=[{"request_range": fields}])
            whole = MESSAGES["RangeResponse"].create(header=expected.header)
            whole.MergeFrom(expected.responses[0].response_range)
            self.assertEqual(found, whole, fields)

    def test_rights(self):
        """A cached page is not sent to another user, or after the right was lost."""
        other = self.user("bob", prefix="app/a")
        ann, bob = self.rpc(self.header), self.rpc(other)
        for _ in range(2):
            self.assertEqual(len(self.grpc(self.header, **APP, limit=1).kvs), 1)
            self.assertEqual(len(self.grpc(self.header, key=b"app/a\0", range_end=b"app0", limit=1).kvs), 1)
            token = ann.call("range", prefix=b"app/", limit=1)["continue"]
            self.assertEqual(len(ann.call("range", prefix=b"app/", **{"continue": token})["items"]), 2)
        self.revoke("ann")
        # These requests need no count, so only the read of the page checks the right.
        for header, peer in ((other, bob), (self.header, ann)):
            self.assertEqual(self.grpc(header, key=b"app/a\0", range_end=b"app0", limit=1), 7)
            self.assertEqual(peer.call("range", prefix=b"app/", **{"continue": token}), "forbidden")

    def test_namespaces(self):
        """The same range of two namespaces has the keys and changes of each."""
        self.control("PUT /v1/namespaces/team", {})
        peers = {
            "default": self.rpc(self.header),
            "team": self.rpc(self.user("bob", namespace="team"), namespace="team"),
        }
        for number in range(4):
            for name in peers:
                value = b"%b %d" % (name.encode(), number)
                self.write([commands.put(b"app/%c" % each, value) for each in (b"b" if number else b"abc")], name)
            for name, peer in peers.items():
                found = [(key, record[0].decode()) for key, record in peer.call("range", prefix=b"app/")["items"]]
                old, new = f"{name} 0", f"{name} {number}"
                self.assertEqual(found, [(b"app/a", old), (b"app/b", new), (b"app/c", old)])
