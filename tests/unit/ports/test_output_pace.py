"""Output keeps pace with input: events do not fall behind writes, and a long response does not hold up others."""

from raftkv.kvstore import commands
from raftkv.web.http2.http2_frames import DEFAULT_WINDOW_BYTES, MAX_31_BITS
from tests import marks
from tests.support.served_cluster import REMOTE, ServedClusterTestCase
from tests.unit.daemon.workers.memory_worker import ClientSocket, MemoryWorker
from tests.unit.ports.connections import GrpcClient, connect
from tests.unit.web.api_test_case import request
from tests.unit.web.grpc_test_case import message

TIER = marks.long

MIB = 2**20
TURNS = 24
WATCH, RANGE = "/etcdserverpb.Watch/Watch", "/etcdserverpb.KV/Range"
ALL_KEYS = {"key": b"k", "range_end": b"l"}
EVENT_STREAM = request("GET", "/v1/watch?prefix=k")
GATEWAY = request("POST", "/v3/watch", body=b'{"create_request": {"key": "aw==", "range_end": "bA=="}}')


class OutputPaceTests(ServedClusterTestCase):
    """One node, whose clients read at once."""

    size = 1
    is_closed = False

    def setUp(self):
        super().setUp()
        self.expect(200, "PUT /v1/kv/first", body=b"v")

    def grpc(self, path, **fields):
        """Return a client with wide windows, its call, and the bytes that begin both."""
        client = GrpcClient(self.node)
        client.h2.update_settings({4: MAX_31_BITS})
        client.h2.increment_flow_control_window(MAX_31_BITS - DEFAULT_WINDOW_BYTES)
        stream = client.open(path)
        client.h2.send_data(stream.number, message(path, **fields), end_stream=path == RANGE)
        return client, stream, client.h2.data_to_send()

    def send(self, data, *, through_worker=False):
        """Send bytes on a new connection whose socket takes any output, and return the list of its writes."""
        if through_worker:
            transport = MemoryWorker(self.node.site, self.node.clock).accept(ClientSocket(peer=REMOTE))
            send = transport.send
        else:
            connection = self.node.site.buildProtocol(None)
            transport, send = connect(connection), connection.dataReceived
        writes = []
        transport.write = writes.append
        send(data)
        return writes

    def each_turn(self, look, turns):
        """Return the results of a function in the next turns of the reactor."""
        results = []

        def turn():
            results.append(look())
            if len(results) < turns:
                self.node.clock.callLater(0, turn)

        self.node.clock.callLater(0, turn)
        self.wait(lambda: len(results) == turns)
        return results

    def undelivered_share(self, write, changes):
        """Apply a write in each of many turns; return the share of its events that is unsent two turns later."""
        self.advance(0.1)
        replica, outcomes, held = self.node.replica, [], []
        apply, earlier = replica.state_machine.apply, replica.counters()["watch_events"]
        patch = self.patch(replica.state_machine, "apply", held.append)  # simulated turns are faster than any disk
        for _ in range(TURNS):
            self.node.clock.callLater(0, replica.write, write, outcomes.append)
            self.advance(0.05)
        patch.restore()

        def turn():
            if held:
                apply(held.pop(0))
            return replica.counters()["watch_events"] - earlier

        sent = self.each_turn(turn, len(held) + 2)[-1]
        self.assertEqual([*map(len, outcomes)], [len(write)] * TURNS)
        return 1 - sent / (TURNS * changes)

    def assert_keeps_pace(self, data, **options):
        self.send(data, **options)
        self.advance(0.1)
        self.expect(200, "PUT /v1/kv/k", body=b"v" * 100_000)  # shows that the client reads
        self.assertEqual(self.undelivered_share([commands.put(b"k", b"v" * 20_000)] * 20, 20), 0)

    def test_grpc(self):
        """A watch over gRPC gets more in each turn than its buffer holds."""
        self.assert_keeps_pace(self.grpc(WATCH, create_request=ALL_KEYS)[2])

    def test_grpc_through_worker(self):
        """So it does through a worker, whose confirmations take some turns."""
        self.assert_keeps_pace(self.grpc(WATCH, create_request=ALL_KEYS)[2], through_worker=True)

    def test_event_stream(self):
        """So does a stream of events."""
        self.assert_keeps_pace(EVENT_STREAM)

    def test_event_stream_through_worker(self):
        """So does a stream of events through a worker."""
        self.assert_keeps_pace(EVENT_STREAM, through_worker=True)

    def test_gateway(self):
        """So does a watch of etcd's gateway."""
        self.assert_keeps_pace(GATEWAY)

    def test_events_from_the_history(self):
        """A watch that reads the history, here because of large transactions, advances as fast as the writes."""
        self.send(EVENT_STREAM)
        write = commands.transaction([], [commands.put(b"k%d" % number, b"v" * 30) for number in range(400)])
        self.assertEqual(self.undelivered_share([write], 400), 0)

    def test_long_response(self):
        """A long range arrives whole, but no turn sends more than a small part of it."""
        values = [bytes([number]) * 500_000 for number in range(21)]
        for number, value in enumerate(values):
            self.expect(200, f"PUT /v1/kv/k{number:02}", body=value)
        client, stream, data = self.grpc(RANGE, **ALL_KEYS, serializable=True)
        writes, received = self.send(data), []

        def sent_bytes():
            received.append(b"".join(writes))
            writes.clear()
            return len(received[-1])

        self.assertLess(max(self.each_turn(sent_bytes, 100)), 1.2 * MIB)
        stream.data = b"".join(
            getattr(event, "data", b"") for each in received for event in client.h2.receive_data(each)
        )
        self.assertTrue([each.value for each in stream.responses()[0].kvs] == values)
        self.assertEqual(self.node.site.unread.total_bytes, 0)
