"""Long reads at a follower, while the leader compacts."""

from dataclasses import replace
from urllib.parse import quote

from raftkv.etcd.etcd_messages import METHODS, RANGE_STREAM
from raftkv.kvstore import commands
from tests import marks
from tests.simulator.ports.grpc_client import ClientConnection
from tests.support.served_cluster import CONTROL, RpcPeer, ServedClusterTestCase

KEYS = [b"k%d" % number for number in range(8)]
HISTORY = 100


class FollowerTestCase(ServedClusterTestCase):
    is_closed = False

    def setUp(self):
        super().setUp()
        self.write([commands.put(key, bytes(70_000)) for key in KEYS])

    def _compose(self, config, environment):
        return super()._compose(replace(config, history_max_revisions=HISTORY), environment)

    def write(self, batch):
        self.leader.replica.write(batch, lambda results: None)
        self.advance(2)

    def write_histories(self, count):
        """Write a multiple of the revisions that the history keeps."""
        self.write([commands.put(b"other", b"")] * int(count * HISTORY))

    def page(self, status=200, after=None):
        """Read a page at the follower, and wait until it may have reported that."""
        token = f"&continue={quote(after['continue'])}" if after else ""
        page = self.expect(status, f"GET /v1/kv?prefix=k&limit=1&keys_only=true{token}")
        self.advance(0.2)
        return page


class FollowerTests(FollowerTestCase):
    @marks.long
    def test_pages(self):
        """Pages keep their revision until four times the history has been written, and no longer."""
        page = self.page()
        for _ in range(3):
            self.write_histories(1.2)
            page = self.page(after=page)
        self.write_histories(1.2)
        self.page(410, page)

    @marks.long
    def test_reader_leaves(self):
        """The history returns to its limit a minute after the last page."""
        self.page()
        self.write_histories(2)
        self.assertLessEqual(self.leader.replica.state().compact_revision, len(KEYS))
        self.advance(60)
        self.assertEqual(self.leader.replica.state().history_revisions, HISTORY)

    @marks.long
    def test_slow_stream(self):
        """A stream keeps its revision while its client takes nothing for more than a minute."""
        keys, ends = [], []
        connection = ClientConnection(self.node.site, self.node.clock, delay=lambda: 0, window_bytes=2**15)
        stream = connection.open(
            METHODS[RANGE_STREAM], lambda part: keys.extend(kv.key for kv in part.range_response.kvs), ends.append
        )
        stream.set_reading(False)
        stream.send(key=b"k", range_end=b"l")
        self.advance(0.2)
        self.write_histories(3)
        self.advance(70)
        stream.set_reading(True)
        self.wait(lambda: ends)
        self.assertEqual((ends, keys), ([None], KEYS))

    def test_only_members(self):
        """A client cannot send a report, and a member's has to name a revision."""
        self.assertEqual(RpcPeer(self).call("keep_revision", revision=1), "forbidden")
        member = RpcPeer(self, member=self.leader.config.node_id, peer=replace(CONTROL, is_control=False))
        for revision in (None, 0, "1"):
            self.assertEqual(member.call("keep_revision", revision=revision), "bad_request")
