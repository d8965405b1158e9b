"""A node logs each limit that it reaches, and the unread events of all watches share one of them."""

from twisted.logger import formatEvent, globalLogPublisher

from raftkv.kvstore import commands
from tests.support.served_cluster import REMOTE
from tests.unit.daemon.workers.memory_worker import ClientSocket
from tests.unit.ports.connections import GrpcClient
from tests.unit.ports.paths_test_case import PathsTestCase
from tests.unit.web.api_test_case import request


class LimitTests(PathsTestCase):
    size = 1

    def setUp(self):
        super().setUp()
        self.events = []
        globalLogPublisher.addObserver(self.events.append)
        self.addCleanup(globalLogPublisher.removeObserver, self.events.append)

    def lines(self, setting):
        return [line for line in map(formatEvent, self.events) if "reached a limit" in line and setting in line]

    def send(self, data, room_bytes=2**62):
        client = ClientSocket(room_bytes, REMOTE)
        client.protocol = self.node.site.buildProtocol(None)
        client.protocol.makeConnection(client)
        client.send(data)
        return client

    def test_each_limit(self):
        """Many refusals cause one line, which names the setting."""
        watch = request("GET", "/v1/watch?key=app/a", self.header)
        put = request("PUT", "/v1/kv/app/a", self.header, body=bytes(100_000))
        for field, setting, data in (
            ("max_watchers", "limits.maxWatchers", watch),
            ("max_http_watchers", "limits.maxHTTPWatchers", watch),
            ("max_leases", "limits.maxLeases", request("POST", "/v1/leases", self.header, body=b'{"ttl":60}')),
            ("max_pending_writes", "reads are pending", request("GET", "/v1/kv/app/a", self.header)),
            ("max_pending_writes", "writes are pending; the limit is 1 (limits.maxPendingWrites)", put),
            ("max_pending_bytes", "limits.maxPendingBytes", put),
            ("max_buffered_body_bytes", "limits.maxBufferedBodyBytes", put[:-1]),
            ("max_connections", "limits.maxConnections", watch),
        ):
            usual = getattr(self.node.api.limits, field)
            self.limit(self.node, **{field: 0 if setting.startswith("reads") else 1})
            for _ in range(2):
                self.send(data), self.send(data)
                self.advance(0.1)
            self.assertEqual(len(self.lines(setting)), 1, setting)
            self.limit(self.node, **{field: usual})

    def test_unread_events(self):
        """Streams of HTTP and gRPC that are not read lose their events when they exceed the limit together."""
        self.limit(self.node, max_unread_bytes=400_000)
        self.node.api.access_log = False
        streams = [self.send(request("GET", "/v1/watch?key=app/a", self.header), 65_536) for _ in range(5)]
        client = GrpcClient(self.node)
        for _ in range(3):
            client.call(
                "/etcdserverpb.Watch/Watch", {"token": self.header.split()[-1]}, create_request={"key": b"app/b"}
            )
        self.advance(0.1)
        client.connection.transport.producer.pauseProducing()
        for key, has_dropped in ((b"app/a", False), (b"app/b", True)):
            for _ in range(20):
                self.write([commands.put(key, b"x" * 5000)])
            self.assertEqual(any(each.disconnecting for each in streams), has_dropped)
            self.assertTrue(300_000 < self.node.site.unread.total_bytes <= 400_000)
