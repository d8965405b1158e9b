"""Large reads over gRPC wait for memory, with etcd's API and a store behind the connection."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import Limits
from raftkv.kvstore import commands
from tests import marks
from tests.unit.web.api_test_case import ApiServer
from tests.unit.web.grpc_test_case import RANGE, ClientStream, H2Client, message

TXN = "/etcdserverpb.KV/Txn"
ALL = {"key": b"k", "range_end": b"l"}


class LargeReadsTests(SynchronousTestCase):
    """A limit of 1 MiB, and a range of 600 kB."""

    def setUp(self) -> None:
        limits = Limits(max_unread_bytes=2**20, max_buffered_body_bytes=300_000)
        self.server = ApiServer(uses_direct_path=True, limits=limits)
        self.server.hang_up()
        puts = [commands.put(b"k%d" % number, bytes(60_000)) for number in range(10)]
        self.server.node.write([*puts, commands.put(b"small", bytes(3000))], lambda results: None)
        self.addCleanup(self.check_that_nothing_is_left)
        self.client = self.connect()

    def check_that_nothing_is_left(self) -> None:
        self.server.clock.advance(0)
        memory = self.server.api.etcd.memory
        self.assertEqual((memory.reserved_bytes, memory._queued_bytes, memory._first), (0, 0, None))
        self.assertEqual(self.server.clock.getDelayedCalls(), [])

    def connect(self) -> H2Client:
        client = H2Client(self.server, 2**62)
        client.h2.increment_flow_control_window(2**30)
        self.addCleanup(client.hang_up)
        return client

    def begin(self, client: H2Client, count: int, path: str = RANGE, **fields: Any) -> list[ClientStream]:
        """Send calls in one write."""
        streams = [client.open(path) for _ in range(count)]
        for stream in streams:
            client.h2.send_data(stream.number, message(path, **fields), end_stream=True)
        client.connection.dataReceived(client.h2.data_to_send())
        return streams

    def run_for(self, seconds: float, *clients: H2Client) -> None:
        for _ in range(round(seconds / 0.05)):
            self.server.clock.advance(0.05)
            for client in clients:
                client.exchange()

    def assert_answered(self, streams: list[ClientStream], size_bytes: int) -> None:
        self.assertEqual({(each.status, len(each.data) > size_bytes) for each in streams}, {((0, ""), True)})

    @marks.long
    def test_simultaneous(self) -> None:
        """Keys, ranges and transactions of many times the limit are all answered, on all connections."""
        other = self.connect()
        for client in (self.client, other):
            client.set_window(4000)
        keys = self.begin(self.client, 40, key=b"k1") + self.begin(other, 20, key=b"k1", serializable=True)
        keys += self.begin(other, 20, TXN, success=[{"request_range": {"key": b"k1"}}])
        ranges = self.begin(self.client, 2, **ALL) + self.begin(other, 2, TXN, success=[{"request_range": ALL}])
        self.run_for(4, self.client, other)
        self.assert_answered(keys, 60_000)
        self.assert_answered(ranges, 600_000)

    def test_short_pages(self) -> None:
        """A range above the limit is refused; a page is shorter instead, with ``more`` and the whole count."""
        keys = [b"k%02d" % number for number in range(30)]
        self.server.node.write([commands.delete_range(b"k", b"l")], lambda results: None)
        self.server.node.write([commands.put(key, bytes(60_000)) for key in keys], lambda results: None)
        streams = [self.begin(self.client, 1, **ALL, limit=99, sort_order=order)[0] for order in (1, 2)]
        (refused,) = self.begin(self.client, 1, **ALL)
        self.run_for(2, self.client)
        found = [([kv.key for kv in page.kvs], page.more, page.count) for each in streams for page in each.responses()]
        self.assertEqual(found, [(keys[:13], True, 30), (keys[:-14:-1], True, 30)])
        self.assertEqual(refused.status[0], 8)

    def test_short_page_in_pieces(self) -> None:
        """A page is cut after a whole record, wherever in its pieces that is."""
        for size_bytes in (700, 5000, 131_000, 260_000, 700_000):
            keys = [b"k%04d" % number for number in range(1_500_000 // size_bytes)]
            puts = [commands.put(key, bytes(size_bytes)) for key in keys]
            self.server.node.write([commands.delete_range(b"k", b"l"), *puts], lambda results: None)
            (stream,) = self.begin(self.client, 1, **ALL, limit=9999)
            self.run_for(0.2, self.client)
            (page,) = stream.responses()
            self.assertEqual(
                [(kv.key, len(kv.value)) for kv in page.kvs], [(key, size_bytes) for key in keys][: len(page.kvs)]
            )
            self.assertEqual((page.more, page.count), (True, len(keys)))
            self.assertApproximates(len(stream.data), 3 * 2**18, size_bytes + 100)

    def test_long_response_is_not_copied(self) -> None:
        """The pieces of a long response reach the queue of its stream as they are."""
        self.client.opens_windows = False
        (stream,) = self.begin(self.client, 1, **ALL)
        self.run_for(0.1, self.client)
        pieces = self.client.connection._http2.session.streams[stream.number].queue
        self.assertLess(max(map(len, pieces)), 200_000)

    def test_cache_makes_room(self) -> None:
        """Cached pages count in the limit: unread responses displace them."""
        self.begin(self.client, 2, key=b"s", range_end=b"t")
        self.run_for(0.1, self.client)
        pages, unread = self.server.api.etcd.memory.pages, self.server.site.unread
        self.assertGreater(pages.size_bytes, 3000)
        unread.update(self.client.connection, 2**20 - 3000)
        self.assertEqual(pages.size_bytes, 0)

    def test_unread_response(self) -> None:
        """An unread response delays large reads for ``limits.requestTimeout``, and then is dropped; not small ones."""
        self.client.opens_windows = False
        (unread,) = self.begin(self.client, 1, **ALL)
        other = self.connect()
        self.run_for(0.1, self.client)
        large, small = self.begin(other, 1, **ALL), self.begin(other, 1, key=b"small")
        self.run_for(4.5, self.client, other)
        self.assert_answered(small, 3000)
        self.assertEqual((unread.status, large[0].status), (None, None))
        self.run_for(1, self.client, other)
        self.assert_answered(large, 600_000)
        self.assertEqual((unread.status[0], self.client.transport.aborted), (14, False))

    def test_constant_traffic(self) -> None:
        """Other responses that never leave enough room delay a read for at most ``limits.idleTimeout``."""
        self.server.api.etcd.memory.unread_bytes = lambda: 200_000 + int(self.server.clock.seconds()) % 2 * 100_000
        streams = self.begin(self.client, 1, **ALL)
        self.run_for(74, self.client)
        self.assertIsNone(streams[0].status)
        self.run_for(2, self.client)
        self.assert_answered(streams, 600_000)

    def test_connections_take_turns(self) -> None:
        """A read does not wait for all earlier ones of another connection."""
        other = self.connect()
        many, one = self.begin(self.client, 20, **ALL), self.begin(other, 1, **ALL)
        for _ in range(50):
            if one[0].status is None:
                self.server.clock.advance(0.05)
                other.exchange()
                self.client.exchange()
        self.assert_answered(one, 600_000)
        self.assertIsNone(many[-1].status)

    def test_cancelled(self) -> None:
        """Cancelled reads leave the queue, whatever their place; past ``limits.maxBufferedBodyBytes`` it is full."""
        self.client.opens_windows = False
        streams = self.begin(self.client, 95, **ALL, sort_target=3) + self.begin(self.client, 95, key=b"k1")
        self.run_for(0.1, self.client)
        self.assertEqual(streams[-1].status, (8, "etcdserver: too many requests"))
        *cancelled, last = [each for each in streams if each.status is None and not each.data]
        for stream in (*cancelled, *(each for each in streams if each.data and each.status is None)):
            self.client.h2.reset_stream(stream.number)
        self.client.opens_windows = True
        self.run_for(0.2, self.client)
        self.assert_answered([last], 60_000)
