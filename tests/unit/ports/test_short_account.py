"""A shortage of memory harms few clients, and those only for a while."""

from raftkv.kvstore import commands
from raftkv.protocols.rpc_port.rpc_messages import GET
from raftkv.web.http2.http2_frames import FRAME_BYTES
from tests.unit.ports.connections import RpcClient
from tests.unit.ports.full_node_test_case import ALL, DELETE, OK, RESOURCE_EXHAUSTED, TXN, VALUE, FullNodeTestCase
from tests.unit.web.api_test_case import request
from tests.unit.web.grpc_test_case import RANGE, WATCH, message


def comparison(size_bytes):
    """Return a transaction of about that size, which needs no room."""
    return message(TXN, compare=[{"key": b"k000", "target": 3, "value": bytes(size_bytes)}])


class UploadTests(FullNodeTestCase):
    def fill_share(self):
        """Let the incomplete requests of other clients take their share of the account."""
        for _ in range(2):
            self.send(request("POST", "/v1/txn", body=b" " * 100_000)[:-1])

    def test_divided_frame(self):
        """A gRPC connection keeps its watch if only a part of a frame has arrived."""
        self.fill_share()
        client = self.grpc()
        watch = client.call(WATCH, create_request=ALL)
        client.h2.send_data(watch.number, message(WATCH, create_request={"key": b"a"}) * 1000)
        client.connection.dataReceived(client.h2.data_to_send()[:-1])
        client.exchange()
        self.assertEqual((client.goaway, watch.status), (None, None))

    def test_interleaved_calls(self):
        """Of the calls of a connection that do not fit together, the oldest ones are served."""
        client, data = self.grpc(), comparison(39_000)
        streams = [client.open(TXN) for _ in range(14)]
        for start in range(0, len(data), FRAME_BYTES):
            for stream in streams:
                if not stream.status:
                    client.send(stream, data[start : start + FRAME_BYTES], ends=start + FRAME_BYTES >= len(data))
        self.run_until(lambda: all(each.status for each in streams))
        codes = [each.status[0] for each in streams]
        self.assertEqual((codes[:3], codes[-1]), ([OK] * 3, RESOURCE_EXHAUSTED))

    def test_burst_on_stream(self):
        """Small requests wait in their stream, also if they are not small together."""
        self.fill_share()
        client = self.grpc()
        stream = client.send(client.open(WATCH), message(WATCH, create_request=ALL) * 20)
        self.run_until(lambda: stream.status or len(stream.responses()) == 20)
        self.assertIsNone(stream.status)

    def test_burst_of_gets(self):
        """Single keys are read, also if the RPC port has combined many."""
        self.fill_share()
        client = RpcClient(self.node)
        client.send(*[(GET, number, (b"missing" * 10,), 0) for number in range(100)])
        self.wait(lambda: len(client.responses()) == 100)
        self.assertEqual([*client.responses().values()], [((None,),)] * 100)


class ResponseTests(FullNodeTestCase):
    def put_keys(self, keys):
        self.fill(0.1)
        self.write([commands.put(key, b"") for key in keys])
        self.fill(0.8)

    def test_many_deleted_records(self):
        """A delete whose response fits is answered, although the objects of its records would not fit."""
        self.put_keys([b"s%04d" % number for number in range(3000)])
        client = self.grpc()
        stream = client.call(DELETE, key=b"s", range_end=b"t", prev_kv=True)
        self.run_until(lambda: stream.status or client.transport.disconnecting)
        self.assertEqual([len(each.prev_kvs) for each in stream.responses()], [3000])

    def test_one_wait_for_stalled_readers(self):
        """Output that was dropped for a range is no progress of its clients, so the range does not wait again."""
        self.fill(0.7)
        for _ in range(60):
            stalled = RpcClient(self.node)._server
            stalled.pauseProducing()
            stalled.output_buffered(40_000)
        stream = self.grpc().call(RANGE, key=b"k", range_end=b"k025")
        self.run_until(lambda: stream.status, seconds=1.5)
        self.assertEqual(stream.status[0], OK)

    def test_order_across_ports(self):
        """The client that has not read for longest is dropped, even if the other port holds more."""
        stalled, later = RpcClient(self.node), self.grpc(reads=False)
        stalled._server.pauseProducing()
        stalled._server.output_buffered(300_000)
        watch = later.call(WATCH, create_request={**ALL, "prev_kv": True})
        self.run_until(lambda: watch.data)
        self.fill(0.1)
        self.write([commands.delete_range(b"k", b"k020")])
        self.fill(0.8)
        self.assertTrue(stalled._transport.disconnecting)
        self.assertGreater(self.held_bytes(), 15 * len(VALUE))

    def test_watches_of_one_stream(self):
        """If they do not fit together, some are cancelled. After the end of the stream, all would try again."""
        self.put_keys([b"s%04d" % number + bytes(400) for number in range(900)])
        client = self.grpc()
        stream = client.send(client.open(WATCH), message(WATCH, create_request={"key": b"s", "range_end": b"t"}) * 3)
        self.run_until(lambda: len(stream.responses()) == 3)
        self.write([commands.delete_range(b"s", b"t")])
        self.run_until(lambda: stream.status or len(stream.responses()) == 6)
        outcomes = sorted((each.canceled, len(each.events)) for each in stream.responses()[3:])
        self.assertEqual((stream.status, outcomes), (None, [(False, 900), (True, 0), (True, 0)]))
