"""One namespace or user cannot use up what the others need: reserves, and the allowance for renewals and releases."""

from itertools import count

from raftkv import errors
from raftkv.kvstore import commands
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.raft.node import RaftNode
from raftkv.server.requests import proposals
from tests import marks
from tests.support.served_cluster import CONTROL
from tests.unit.ports.connections import GrpcClient
from tests.unit.ports.paths_test_case import HARMLESS, NAMESPACE_RATE, USER_RATE, PathsTestCase
from tests.unit.ports.request_paths import OK, grant, keepalive, lock, put, put_in_session, put_with_ttl, revoke
from tests.unit.web.grpc_test_case import message

KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
HOUR_MS = 3_600_000


@marks.long
class ReserveTests(PathsTestCase):
    """The namespace ``greedy`` has used up a limit of 140. So ``default`` has a reserve of 14, one for each path."""

    def check(self, setting, greedy, modest):
        self.control("PUT /v1/namespaces/greedy", {})
        for node in self.nodes.values():
            self.limit(node, **{setting: 140})
        self.write(map(greedy, range(140)), "greedy")
        self.assertIsInstance(self.write([greedy(140)], "greedy"), errors.LimitReached)
        for number, path in enumerate(self.paths()):
            self.assertEqual(path.outcomes(modest(f"app/{number}")), [OK], path.module)
        for path in self.paths():
            self.assertNotEqual(path.outcomes(modest("app/more")), [OK], path.module)
            self.assertIn("the namespace has used its reserve of 14", path.messages[-1])

    def test_sessions(self):
        """New client ids are admitted up to the reserve."""
        put = commands.put(b"k", b"")
        self.check("max_sessions", lambda n: commands.in_session(b"%d" % n, 1, put), lambda n: put_in_session(n, n[4:]))

    def test_leases(self):
        """So are leases."""
        self.check("max_leases", lambda n: commands.grant(HOUR_MS), lambda name: grant())

    def test_keys(self):
        """So are keys with a time to live."""
        self.check("max_leases", lambda n: commands.put(b"%d" % n, b"", ttl_ms=HOUR_MS), put_with_ttl)

    def test_locks(self):
        """So are locks."""
        self.check("max_lock_waiters", lambda n: commands.lock(b"%d" % n, ttl_ms=HOUR_MS), lock)


class WatchReserveTests(PathsTestCase):
    """The limit and the reserve of watches belong to a node."""

    size = 1

    def test_watches(self):
        """A namespace can watch beyond the limit, up to its reserve; a watch that ends frees its place."""
        self.control("PUT /v1/namespaces/greedy", {})
        self.limit(self.node, max_watchers=10)
        streams = [self.begin("GET /ns/greedy/v1/watch?key=k", peer=CONTROL) for _ in range(10)]
        self.wait(lambda: all(b"event: progress" in each.value() for each in streams))
        self.control("GET /ns/greedy/v1/watch?key=k", status=429)
        for _ in range(2):
            self.expect(200, "GET /v1/watch?key=app/a&poll=0", self.header)
        self.watch("GET /v1/watch?key=app/a", self.header)
        self.assertIn("limits.maxWatchers", self.ask("GET /v1/watch?key=app/a", self.header).error["message"])


class UsageTests(PathsTestCase):
    """Quotas and usage as an administrator sees them."""

    size = 1

    def test_quota_of_watches(self):
        """``max_watches`` refuses a watch with its name, also in etcd's API, until it is removed."""
        self.control("PUT /v1/namespaces/default", {"max_watches": 1})
        self.watch("GET /v1/watch?key=app/a", self.header)
        self.assertIn("max_watches", self.expect(507, "GET /v1/watch?key=app/a", self.header)["error"]["message"])
        client = GrpcClient(self.node)
        token = {"token": self.header.split()[-1]}
        stream = client.call("/etcdserverpb.Watch/Watch", token, create_request={"key": b"app/a"})
        self.wait(lambda: client.exchange() or stream.data or stream.status)
        self.assertIn("max_watches", str(stream.status or stream.responses()))
        self.control("PUT /v1/namespaces/default", {"max_watches": None})
        self.watch("GET /v1/watch?key=app/a", self.header)

    def test_usage(self):
        """The document and the metrics have the usage."""
        self.write([commands.in_session(b"c", 1, commands.lock(b"job", ttl_ms=HOUR_MS)), commands.grant(HOUR_MS)])
        self.watch("GET /v1/watch?key=app/a", self.header)
        document = self.control("GET /v1/namespaces/default")
        usage = {"keys": 3, "bytes": 18, "sessions": 1, "leases": 1, "locks": 1, "lock_bytes": 3, "watches": 1}
        self.assertEqual(document, {**document, **usage})
        self.control("PUT /v1/namespaces/default", document)
        self.control("PUT /v1/namespaces/default", {"max_locks": 5})
        metrics = self.ask("GET /metrics", peer=CONTROL).body.decode()
        for resource, number in usage.items():
            self.assertIn(f'raftkv_namespace_usage{{namespace="default",resource="{resource}"}} {number}.0', metrics)
        self.assertIn('raftkv_namespace_quota{namespace="default",resource="locks"} 5.0', metrics)


class OpenClusterTests(PathsTestCase):
    """Keys with a time to live have used up ``limits.maxLeases`` in a cluster without accounts."""

    size, is_closed = 1, False

    def user(self, name):
        return "X-Unused: 1"

    def setUp(self):
        super().setUp()
        self.limit(self.node, max_leases=20)
        self.write(commands.put(b"%d" % number, b"1", ttl_ms=HOUR_MS) for number in range(20))

    def test_locks_and_elections(self):
        """Locks, elections and granted leases have a reserve."""
        self.expect(429, "PUT /v1/kv/new?ttl=60", body=b"v")
        self.expect(200, "POST /v1/locks/job", body={"ttl": 60})
        self.expect(200, "POST /v1/elections/boss", body={"ttl": 60, "value": "me"})
        self.expect(429, "POST /v1/locks/third", body={"ttl": 60})
        self.expect(200, "POST /v1/leases", body={"ttl": 60})

    def test_counter(self):
        """An existing counter can be incremented, also in a transaction; a new one cannot be created."""
        for key, is_refused in ((b"0", False), (b"new", True)):
            increment = commands.increment(key, 1, HOUR_MS)
            for command in (increment, commands.transaction([], [], [increment])):
                self.assertEqual(isinstance(self.write([command]), errors.LimitReached), is_refused, command)

    @marks.long
    def test_lease_that_remains(self):
        """A key cannot be replaced if its lease has another key, and so would not end."""
        self.write([commands.put(b"second", b"", lease=self.node.replica.state().get(b"0")[4])])
        self.expect(429, "PUT /v1/kv/0?ttl=60", body=b"v")

    def test_unreadable_engine(self):
        """If the key cannot be read, the write is refused, and the node goes on."""

        def unreadable(records, key):
            raise BaseUnreadable()

        patch = self.patch(type(self.node.replica.state().records), "get", unreadable)
        self.assertIsInstance(self.write([commands.put(b"0", b"", ttl_ms=1000)]), BaseUnreadable)
        patch.restore()


@marks.long
class AllowanceTests(PathsTestCase):
    """Another user has used up the rate of the namespace, which is one request in 1000 seconds."""

    def setUp(self):
        super().setUp()
        self.other = self.user("bob")

    def exhaust(self):
        self.control(f"PUT {NAMESPACE_RATE[0]}", {"requests_per_second": 0.001})
        self.assertEqual([self.ask("PUT /v1/kv/app/a", self.other, body=b"").status for _ in range(2)], [200, 429])

    def leases(self, number, ttl=60, header=None):
        granted = (self.expect(200, "POST /v1/leases", header or self.header, body={"ttl": ttl}) for _ in range(number))
        return [each["lease"] for each in granted]

    def test_paths(self):
        """A lease can be renewed and revoked on every path."""
        leases, paths = self.leases(14), [*self.paths()]
        self.exhaust()
        for lease, path in zip(leases, paths, strict=True):
            self.assertEqual(path.outcomes(keepalive(lease)) + path.outcomes(revoke(lease)), [OK, OK], path.module)

    def test_releases(self):
        """A lock can be released, also one of etcd's clients, which is a key with a lease; other deletes are writes."""
        token = self.expect(200, "POST /v1/locks/app/job", self.header, body={"ttl": 60})["token"]
        (lease,) = self.leases(1)
        for key in ("lock", "leader"):
            self.expect(200, f"PUT /v1/kv/app/{key}?lease={lease}", self.header, body=b"")
        self.exhaust()
        self.expect(429, f"DELETE /v1/locks/app/job?token={token + 1}", self.other)
        self.expect(200, f"DELETE /v1/locks/app/job?token={token}", self.header)
        self.expect(200, "DELETE /v1/kv/app/lock", self.header)
        self.expect(200, "POST /v1/txn", self.header, body={"success": [{"op": "delete", "key": "app/leader"}]})
        self.expect(429, "DELETE /v1/kv/app/a", self.header)

    def renew(self, leases, header):
        client = GrpcClient(self.node)
        stream = client.open(KEEP_ALIVE, {"token": header.split()[-1]})
        client.send(stream, b"".join(message(KEEP_ALIVE, ID=lease) for lease in leases))
        return client, stream

    def test_renewals_in_a_loop(self):
        """Renewing one lease again and again, or one that does not exist, does not use up the allowance."""
        (own,), (other,) = self.leases(1), self.leases(1, header=self.other)
        self.exhaust()
        self.renew([other, 999] * 110, self.other)
        self.advance(0.1)
        self.expect(429, f"POST /v1/leases/{other}/keepalive", self.other)
        self.expect(200, f"POST /v1/leases/{own}/keepalive", self.header)

    def test_long_lock(self):
        """A long lock can be renewed as often as a default one, but another long lease cannot."""
        of_lock = self.expect(200, "POST /v1/locks/app/job", self.header, body={"ttl": 900})["lease"]
        (plain,) = self.leases(1, ttl=900)
        self.exhaust()
        for status in (200, 429):
            self.expect(200, f"POST /v1/leases/{of_lock}/keepalive", self.header)
            self.expect(status, f"POST /v1/leases/{plain}/keepalive", self.header)
            self.advance(3)

    def test_stream_beyond_allowance(self):
        """The allowance is limited. A stream's keepalives beyond it are answered later, and do not end the stream."""
        leases = [result[1] for result in self.write([commands.grant(HOUR_MS)] * 130, user="ann")]
        self.exhaust()
        client, stream = self.renew(leases, self.header)
        self.advance(0.3)
        client.exchange()
        self.assertIn(len(stream.responses()), range(100, 130))
        self.wait(lambda: client.exchange() or len(stream.responses()) == 130)
        self.assertEqual({(each.ID, each.TTL) for each in stream.responses()}, {(lease, 3600) for lease in leases})
        self.assertIsNone(stream.status)

    def test_foreign_lease_on_stream(self):
        """Another user's lease is reported as lost beside others, and ends a stream only if it is alone."""
        (own,), (other,) = self.leases(1), self.leases(1, header=self.other)
        client, stream = self.renew([other, own], self.header)
        self.wait(lambda: client.exchange() or len(stream.responses()) == 2)
        self.assertEqual({each.ID: each.TTL for each in stream.responses()}, {own: 60, other: 0})
        self.assertIsNone(stream.status)
        client, stream = self.renew([other], self.header)
        self.wait(lambda: client.exchange() or stream.status)
        self.assertEqual(stream.status, (7, "etcdserver: permission denied"))


class CountedOnceTests(PathsTestCase):
    """A write that is authorized again counts once against a rate of two requests in a second."""

    size = 1

    def setUp(self):
        super().setUp()
        self.control(f"PUT {USER_RATE[0]}", {"requests_per_second": 2})

    def check(self, error):
        calls, propose = count(), RaftNode.propose

        def refused_once(node, payload, **options):
            if b"app/b" in payload and next(calls) == 0:
                raise error
            return propose(node, payload, **options)

        self.patch(RaftNode, "propose", refused_once)
        path = next(each for each in self.paths() if each.module == "rpc_connection")
        self.assertEqual(path.outcomes(HARMLESS, put("app/b")), [OK, OK])

    def test_full_log(self):
        """The log refuses a batch for lack of space, and the port repeats each write."""
        self.check(errors.DiskFull())

    def test_transfer(self):
        """The writes wait for a transfer of leadership, which fails."""
        self.check(errors.ProposalDropped())

    def test_large_entry(self):
        """The batch exceeds an entry, and the port repeats each write."""
        self.patch(proposals, "MAX_ENTRY_BYTES", 400)
        path = next(each for each in self.paths() if each.module == "rpc_connection")
        self.assertEqual(path.outcomes(put("app/a", bytes(200)), put("app/b", bytes(200))), [OK, OK])
