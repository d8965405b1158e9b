"""etcd's ``RangeStream``, over gRPC."""

from functools import partial
from random import Random

from twisted.logger import globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import Limits
from raftkv.etcd.etcd_messages import METHODS, RANGE_STREAM
from raftkv.kvstore import commands, page_cache
from raftkv.web.http.http_server import FAREWELL_SECONDS, STOP_TIMEOUT_SECONDS
from tests import marks
from tests.simulator.kubernetes.guarantees import merged_parts
from tests.simulator.ports.grpc_client import ClientConnection
from tests.unit.daemon.workers.memory_worker import WorkerServer
from tests.unit.etcd.tenant_test_case import TenantTestCase
from tests.unit.web.api_test_case import ApiServer
from tests.unit.web.grpc_test_case import RANGE, H2Client

ALL = {"key": b"k", "range_end": b"l"}
KEYS = [b"k%02d" % number for number in range(60)]
COMPACTED = (11, "etcdserver: mvcc: required revision has been compacted")


def keys_of(stream):
    return [kv.key for each in stream.responses() for kv in each.range_response.kvs]


class StreamTestCase(SynchronousTestCase):
    """No test may leave reserved memory or a timer."""

    make_server = staticmethod(partial(ApiServer, uses_direct_path=True))

    def serve(self, **limits):
        self.server = self.make_server(limits=Limits(**limits))
        self.server.hang_up()
        self.memory = self.server.api.etcd.memory
        self.addCleanup(self.check_that_nothing_is_left)
        self.client = H2Client(self.server, 2**62)
        self.client.h2.increment_flow_control_window(2**30)
        self.addCleanup(self.client.hang_up)

    def check_that_nothing_is_left(self):
        self.server.clock.advance(0)
        self.assertEqual((self.memory.reserved_bytes, self.memory.unread_bytes()), (0, 0))
        self.assertEqual(self.server.clock.getDelayedCalls(), [])

    def write(self, *batch):
        self.server.node.write(batch, lambda results: None)

    def run_for(self, seconds):
        for _ in range(10):
            self.server.clock.advance(seconds / 10)
            self.client.exchange()


class ResultTests(StreamTestCase):
    def setUp(self):
        self.serve(watch_buffer_bytes=64)
        self.patch(page_cache, "PAGE_LOOKS", 4)

    @marks.long
    def test_like_range(self):
        """Together, the parts are the response of Range, and each has the form that Kubernetes needs."""
        random, most_parts = Random(1), 0
        self.write(*[commands.put(key, key * 9) for key in KEYS], commands.delete_range(b"k20", b"k40"))
        self.write(commands.put(b"k41", bytes(500)), commands.delete_range(b"k50", b""), commands.put(b"z", b""))
        for _ in range(120):
            start, end = sorted(random.sample([*KEYS, b"l"], 2))
            request = {
                "key": start,
                "range_end": random.choice((end, end, end, b"", b"\0", b"a")),
                "limit": random.choice((0, 0, 1, 3, 10, 99)),
                "revision": random.choice((0, 10, 60, 61, 63)),
                "sort_order": random.randrange(3),
                **{flag: random.random() < 0.15 for flag in ("keys_only", "count_only", "serializable")},
            }
            stream, (expected,) = (
                self.client.call(RANGE_STREAM, **request),
                self.client.call(RANGE, **request).responses(),
            )
            self.assertEqual((stream.status, merged_parts(request, stream.responses())), ((0, ""), expected), request)
            most_parts = max(most_parts, len(stream.responses()))
        self.assertGreater(most_parts, 5)

    def test_refused(self):
        """Sorting by a field and bounds are not implemented, as in etcd. Other errors are those of Range."""
        self.write(*[commands.put(key, b"") for key in KEYS], commands.compact(5))
        for fields in ({"sort_target": 3}, {"min_mod_revision": 1}, {"max_create_revision": 9}):
            self.assertEqual(self.client.call(RANGE_STREAM, **ALL, **fields).status[0], 12)
        for fields in ({"revision": 4}, {"revision": 99}, {"revision": 4, "limit": 1}, {"key": b""}, {"sort_order": 7}):
            stream, single = (self.client.call(path, **ALL | fields) for path in (RANGE_STREAM, RANGE))
            self.assertEqual((stream.status, stream.data), (single.status, b""))
            self.assertNotEqual(stream.status[0], 0)

    def test_overload(self):
        """An overloaded node refuses it like any other read."""
        self.patch(self.server.api.overload, "refuses", lambda *_: True)
        self.assertEqual(self.client.call(RANGE_STREAM, **ALL).status[0], 8)


class SlowReaderTests(StreamTestCase):
    """A range of 3 MB, a limit of 1 MiB for all responses, and a client that has stopped reading."""

    def setUp(self):
        self.serve(max_unread_bytes=2**20)
        self.write(*[commands.put(key, bytes(50_000)) for key in KEYS])
        self.client.opens_windows = False
        self.stream = self.client.call(RANGE_STREAM, **ALL)

    def read_on(self, *streams):
        self.client.opens_windows = True
        for each in streams or [self.stream]:
            self.client.h2.increment_flow_control_window(2**16, each.number)
        self.run_for(0.1)

    @marks.long.only_in("WorkerTests")
    def test_constant_memory(self):
        """The node holds one part until the client reads. Later writes are not visible."""
        self.run_for(30)
        self.assertLess(self.memory.unread_bytes() + self.memory.reserved_bytes, 300_000)
        self.write(commands.delete_range(b"k30", b""), commands.put(b"k25x", b""))
        self.read_on()
        merged = merged_parts(ALL, self.stream.responses())
        self.assertEqual((self.stream.status, keys_of(self.stream)), ((0, ""), KEYS))
        self.assertEqual((merged.header.revision, merged.count, merged.more), (len(KEYS), len(KEYS), False))
        self.assertEqual(self.client.call(RANGE, **ALL, revision=len(KEYS)).status[0], 8)

    @marks.long
    def test_many_readers(self):
        """Streams wait for each other's memory, and all are completed."""
        streams = [self.stream, *[self.client.call(RANGE_STREAM, key=b"k", range_end=b"k10") for _ in range(15)]]
        self.run_for(0.1)
        self.assertLess(self.memory.unread_bytes() + self.memory.reserved_bytes, 2**20)
        self.read_on(*streams)
        self.run_for(1)
        self.assertEqual([keys_of(each) for each in streams], [KEYS, *[KEYS[:10]] * 15])

    def test_compaction(self):
        """A compaction of its revision ends it with etcd's error, after whole parts."""
        self.write(commands.put(b"other", b""), commands.compact(len(KEYS) + 1))
        self.read_on()
        self.assertEqual((self.stream.status, keys_of(self.stream)), (COMPACTED, KEYS[:3]))

    @marks.long.only_in("WorkerTests")
    def test_steady_reader(self):
        """A client whose library leaves the window closed for longer than ``limits.idleTimeout`` gets all records."""
        self.run_for(3 * Limits().idle_timeout_seconds)
        self.assertIsNone(self.stream.status)
        self.read_on()
        self.assertEqual((self.stream.status, keys_of(self.stream)), ((0, ""), KEYS))

    def test_revision_is_kept(self):
        """A stream asks for its revision while it waits, but not after an hour."""
        for seconds, revision in ((100, len(KEYS)), (3600, 0)):
            self.run_for(seconds)
            self.server.node.store.take_continued()
            self.run_for(30)
            self.assertEqual(self.server.node.store.take_continued(), revision)

    def test_ends_are_logged(self):
        """The node logs the client and the setting if it ends a call at its time limit, or at the limit of memory."""
        events = []
        globalLogPublisher.addObserver(events.append)
        self.addCleanup(globalLogPublisher.removeObserver, events.append)
        single = self.client.call(RANGE, key=b"k", range_end=b"k05")
        self.run_for(1.3 * Limits().idle_timeout_seconds)
        self.server.site.unread.limit_bytes = lambda: 1000
        self.assertEqual((single.status[0], self.stream.status), (14, None))
        self.client.call(RANGE, key=b"k", range_end=b"k02")
        self.run_for(3)
        self.assertEqual(self.stream.status[0], 14)
        host = self.client.transport.getPeer().host
        self.assertEqual(
            {(event.get("peer"), event["setting"]) for event in events if "setting" in event},
            {(host, "limits.idleTimeout"), (host, "limits.maxUnreadBytes")},
        )

    def test_cancelled(self):
        """A cancelled stream frees its memory."""
        self.client.h2.reset_stream(self.stream.number)
        self.run_for(0.1)
        self.assertEqual(self.memory.unread_bytes(), 0)

    @marks.long.only_in("WorkerTests")
    def test_stop(self):
        """A stopping node completes its streams, and one that was on its way."""
        self.server.site.drain()
        self.run_for(FAREWELL_SECONDS + 0.1)
        late = self.client.call(RANGE_STREAM, key=b"k", range_end=b"k01")
        self.read_on()
        self.assertEqual(
            [(each.status, keys_of(each)) for each in (self.stream, late)], [((0, ""), KEYS), ((0, ""), KEYS[:1])]
        )

    def test_stop_without_reader(self):
        """A stream that is not read delays the stop only up to its time-out, and does not seem complete."""
        self.server.site.drain()
        self.run_for(STOP_TIMEOUT_SECONDS + 0.1)
        self.assertEqual((self.stream.status, self.client.transport.aborted), (None, True))


class WorkerTests(SlowReaderTests):
    """The same, with the client's socket in an HTTP worker."""

    make_server = WorkerServer


@marks.long
class RightsTests(TenantTestCase):
    """A tenant's stream at a follower, which waits for its reader after the first parts."""

    def setUp(self):
        super().setUp()
        for key in KEYS[:8]:
            self.control("POST /ns/a/set", {"key": key.decode(), "value": "v" * 70_000})
        self.keys, self.ends = [], []
        connection = ClientConnection(self.node.site, self.node.clock, delay=lambda: 0, window_bytes=2**15)
        self.stream = connection.open(METHODS[RANGE_STREAM], self.received, self.ends.append, token=self.tokens["a"])
        self.stream.set_reading(False)
        self.stream.send(**ALL)
        self.advance(0.1)

    def received(self, response):
        self.keys += [kv.key for kv in response.range_response.kvs]

    def outcome(self):
        """Return the keys and the error of the stream."""
        self.advance(0.2)
        self.stream.set_reading(True)
        self.wait(lambda: self.ends)
        return self.keys, self.ends[0] and self.ends[0].message.removeprefix("etcdserver: ")

    def test_unchanged(self):
        """The tenant gets its keys without the prefix of its namespace."""
        self.assertEqual(self.outcome(), (KEYS[:8], None))

    def test_right_revoked(self):
        """No further part is read after the right is revoked."""
        self.change("a", roles=[])
        self.assertEqual(self.outcome(), (KEYS[:2], "permission denied"))

    def test_namespace_created_again(self):
        """The stream fails, instead of ending as if the range had no more keys."""
        self.change("a", roles=["all"])
        self.control("DELETE /v1/auth/roles/a")
        self.control("DELETE /v1/namespaces/a?force=true")
        self.advance(1)
        self.control("PUT /v1/namespaces/a", {})
        self.assertEqual(self.outcome(), (KEYS[:2], "the namespace 'a' was removed during the read"))

    def test_namespace_removed(self):
        """Likewise if the namespace stays removed."""
        self.change("a", roles=["all"])
        self.control("DELETE /v1/auth/roles/a")
        self.control("DELETE /v1/namespaces/a?force=true")
        self.assertEqual(self.outcome(), (KEYS[:2], "there is no namespace 'a'"))

    def test_user_moved(self):
        """The stream does not continue in the user's new namespace, even with the right to read that one."""
        self.control("POST /ns/b/set", {"key": "k07", "value": "of b"})
        self.change("a", roles=["a", "b"], etcd_namespace="b")
        self.assertEqual(self.outcome(), (KEYS[:2], "the etcd_namespace of the user has changed"))

    def test_user_removed(self):
        """No further part is read after its token has become invalid."""
        self.control("DELETE /v1/auth/users/a")
        self.assertEqual(self.outcome(), (KEYS[:2], "invalid auth token"))

    def test_leader_lost(self):
        """Only the beginning needs a leader, so an election does not break a list of Kubernetes."""
        self.isolate()
        self.advance(5)
        self.assertIsNone(self.node.replica.leadership().leader)
        self.assertEqual(self.outcome(), (KEYS[:8], None))
