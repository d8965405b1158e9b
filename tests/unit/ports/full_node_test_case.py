"""The base class for tests of a served node with little memory left."""

import base64
from dataclasses import replace

from raftkv.kvstore import commands
from tests.simulator.features.memory_limits import SimulatedMemory
from tests.support.served_cluster import REMOTE, ServedClusterTestCase
from tests.unit.daemon.workers.memory_worker import ClientSocket, MemoryWorker
from tests.unit.ports.connections import GrpcClient
from tests.unit.web.grpc_test_case import RANGE

MIB = 2**20
LIMIT_BYTES = 16 * MIB
LEFT_BYTES = MIB  # for the requests of the full node
KEYS, VALUE = 100, b"v" * 30_000
TXN, DELETE = "/etcdserverpb.KV/Txn", "/etcdserverpb.KV/DeleteRange"
ALL = {"key": b"k", "range_end": b"l"}
ALL_JSON = {name: base64.b64encode(key).decode() for name, key in ALL.items()}
OK, RESOURCE_EXHAUSTED = 0, 8


class FullNodeTestCase(ServedClusterTestCase):
    """One node with 3 MB of values, and a third of that left for requests."""

    size = 1
    is_closed = False
    setting_bytes = -1
    is_embedded = False

    def _compose(self, config, environment):
        self.memory = SimulatedMemory(size_bytes=LIMIT_BYTES, includes_application=self.is_embedded)
        limits = replace(
            config.limits,
            max_memory_bytes=self.setting_bytes,
            max_value_bytes=40_000,
            max_body_bytes=200_000,
            max_transaction_bytes=50_000,
        )
        return self.memory.compose(super()._compose, replace(config, limits=limits), environment)

    def setUp(self):
        super().setUp()
        self.node.api.access_log = False
        self.write([commands.put(b"k%03d" % number, VALUE) for number in range(KEYS)])
        self.clients = []
        self.fill(0.8)

    def fill(self, share):
        self.memory.buffer_bytes = int(share * LIMIT_BYTES)
        self.advance(1.1)

    def write(self, sent):
        outcomes = []
        self.node.clock.callLater(0, self.node.replica.write, sent, outcomes.append)
        self.wait(lambda: outcomes)
        return outcomes[0]

    def grpc(self, *, reads=True):
        client = GrpcClient(self.node)
        client.opens_windows = reads
        if reads:
            client.h2.increment_flow_control_window(2**30)
            client.set_window(2**30)
        self.clients.append(client)
        return client

    def run_until(self, condition, seconds=10):
        for _ in range(int(seconds / 0.01)):
            self.advance(0.01)
            for client in self.clients:
                if not client.transport.disconnecting:
                    client.exchange()
            if condition():
                return
        self.fail("waited in vain")

    def call(self, path, **fields):
        stream = self.grpc().call(path, **fields)
        self.run_until(lambda: stream.status)
        return stream

    def send(self, data, room_bytes=2**62, *, through_worker=False):
        """Send bytes on a new connection, whose client reads only so much."""
        client = ClientSocket(room_bytes, REMOTE)
        if through_worker:
            MemoryWorker(self.node.site, self.node.clock).accept(client)
        else:
            client.protocol = self.node.site.buildProtocol(None)
            client.protocol.makeConnection(client)
        client.send(data)
        return client

    def held_bytes(self):
        return self.node.replica.counters()["memory_buffer_bytes"]

    def assert_serves_small_requests(self):
        self.assertEqual(self.expect(200, "GET /v1/kv/k099")["value"], VALUE.decode())
        for fields in ({"key": b"k099"}, {**ALL, "limit": 2}):
            stream = self.grpc().call(RANGE, **fields)
            self.run_until(lambda stream=stream: stream.status, seconds=1.5)
            self.assertEqual(stream.responses()[0].kvs[0].value, VALUE)
        self.assertEqual(self.call(DELETE, key=b"missing").status[0], OK)
        self.expect(200, "GET /v1/status")
