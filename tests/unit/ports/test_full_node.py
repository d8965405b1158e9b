"""The requests of all ports share the memory that a full node has left."""

import json
import tracemalloc

from raftkv.etcd import kv_service
from raftkv.kvstore import commands
from raftkv.protocols.framing import pack
from raftkv.protocols.rpc_port.rpc_messages import WRITE
from tests import marks
from tests.unit.ports.connections import RpcClient
from tests.unit.ports.full_node_test_case import (
    ALL,
    ALL_JSON,
    DELETE,
    KEYS,
    LEFT_BYTES,
    LIMIT_BYTES,
    OK,
    RESOURCE_EXHAUSTED,
    TXN,
    VALUE,
    FullNodeTestCase,
)
from tests.unit.web.api_test_case import request
from tests.unit.web.grpc_test_case import RANGE, WATCH, message

TIME_TO_LIVE = "/etcdserverpb.Lease/LeaseTimeToLive"


@marks.long
class RangeTests(FullNodeTestCase):
    def test_whole_or_refused(self):
        """A range without a limit is refused with the advice to page, in any order, in a transaction and as JSON."""
        for path, fields in (
            (RANGE, ALL),
            (RANGE, {**ALL, "sort_order": 1, "sort_target": 3}),
            (RANGE, {**ALL, "sort_order": 1, "sort_target": 3, "limit": 90}),
            (RANGE, {**ALL, "sort_order": 1, "sort_target": 4, "keys_only": True}),
            (TXN, {"success": [{"request_range": ALL}]}),
        ):
            code, text = self.call(path, **fields).status
            self.assertEqual(code, RESOURCE_EXHAUSTED, fields)
            self.assertRegex(text, "limits.maxMemoryBytes; read the range with a limit")
        self.assertIn("with a limit", self.expect(429, "POST /v3/kv/range", body=ALL_JSON)["message"])

    def test_shorter_pages(self):
        """A page that does not fit has fewer records, and the pages together have all of them."""
        keys, pages, has_more = [], 0, True
        while has_more:
            start = keys[-1] + b"\0" if keys else b"k"
            [page] = self.call(RANGE, key=start, range_end=b"l", limit=500).responses()
            keys, pages, has_more = keys + [each.key for each in page.kvs], pages + 1, page.more
        self.assertEqual((keys, pages > 5), ([b"k%03d" % number for number in range(KEYS)], True))
        page = self.expect(200, "POST /v3/kv/range", body={**ALL_JSON, "limit": 500})
        self.assertEqual((page["more"], 0 < len(page["kvs"]) < LEFT_BYTES / len(VALUE)), (True, True))

    def test_follows_memory(self):
        """The same range is answered after the node has got room."""
        self.fill(0.1)
        self.assertEqual(len(self.call(RANGE, **ALL).responses()[0].kvs), KEYS)

    def test_shared_values(self):
        """JSON may take all the memory for responses, since it copies no values; gRPC's sorted response may not."""
        self.fill(0.55)
        self.assertLess(self.node.replica.account.responses.size_bytes, 1.3 * KEYS * len(VALUE))
        for fields in ({}, {"limit": 500}):
            response = self.expect(200, "POST /v3/kv/range", body=ALL_JSON | fields)
            self.assertEqual((len(response["kvs"]), "more" in response), (KEYS, False))
        self.expect(200, "POST /v3/kv/txn", body={"success": [{"request_range": ALL_JSON}]})
        self.assertEqual(self.call(RANGE, **ALL, min_mod_revision=1).status[0], RESOURCE_EXHAUSTED)

    def test_shared_values_displace_nothing(self):
        """Such a response leaves the unread output of other clients alone."""
        self.fill(0.55)
        slow = self.grpc(reads=False).call(RANGE, **ALL, limit=25)
        self.run_until(lambda: slow.data)
        self.expect(200, "POST /v3/kv/range", body=ALL_JSON)
        self.run_until(lambda: True)
        self.assertIsNone(slow.status)

    def test_copied_values(self):
        """With an engine, the values of a JSON response count like its other memory."""
        self.node.api.etcd.memory.has_values_in_memory = False
        self.fill(0.55)
        self.expect(429, "POST /v3/kv/range", body=ALL_JSON)

    def test_simultaneous_pages(self):
        """Pages that do not fit together wait for each other."""
        streams, sizes = [self.grpc().call(RANGE, **ALL, limit=500) for _ in range(8)], []
        self.run_until(lambda: sizes.append(self.held_bytes()) or all(each.status for each in streams))
        self.assertEqual({each.status[0] for each in streams}, {OK})
        self.assertLess(max(sizes), LEFT_BYTES)


@marks.long
class UnprotectedTests(FullNodeTestCase):
    setting_bytes = 0

    def test_large_range(self):
        """Only the settings limit a response."""
        self.assertEqual(len(self.call(RANGE, **ALL).responses()[0].kvs), KEYS)


@marks.long
class EmbeddedTests(UnprotectedTests):
    setting_bytes = -1
    is_embedded = True


class StalledReaderTests(FullNodeTestCase):
    def stall_http(self, **options):
        body = json.dumps({"keys": [f"k{number:03}" for number in range(7)]}).encode()
        return [self.send(request("POST", "/v1/get", body=body), 65_536, **options) for _ in range(8)]

    def test_ports_share_one_limit(self):
        """The connections of both ports that have not read for longest are closed, and other clients are served."""
        stalled = self.stall_http()[:2]
        for _ in range(2):
            client = RpcClient(self.node)
            client._server.pauseProducing()
            client._server.output_buffered(200_000)
        self.advance(0.1)
        self.assertEqual([each.disconnecting for each in stalled], [True, True])
        self.assertTrue(LEFT_BYTES // 2 < self.held_bytes() < LEFT_BYTES)
        self.assert_serves_small_requests()

    def test_through_worker(self):
        """Output that waits in a worker counts, too."""
        stalled = self.stall_http(through_worker=True)
        self.advance(0.2)
        self.assertEqual((stalled[0].disconnecting, stalled[-1].disconnecting), (True, False))
        self.assert_serves_small_requests()

    def test_grpc(self):
        """Pages that are not read keep no later one waiting for good."""
        for _ in range(4):
            self.grpc(reads=False).call(RANGE, **ALL, limit=500)
        self.assert_serves_small_requests()
        stream = self.grpc().call(RANGE, **ALL, limit=500)
        self.run_until(lambda: stream.status, seconds=30)
        self.assertEqual((stream.status[0], self.held_bytes() < LEFT_BYTES), (OK, True))

    def test_gateway(self):
        """The records of a long JSON response count until they are sent, and give way if the node fills up."""
        self.fill(0.1)
        fields = {**ALL_JSON, "limit": 40}
        client = self.send(request("POST", "/v3/kv/range", body=json.dumps(fields).encode()), 65_536)
        self.advance(0.1)
        self.assertGreater(self.held_bytes(), 40 * len(VALUE))
        self.fill(0.8)
        self.assertLess(self.held_bytes(), LEFT_BYTES)
        self.assertNotIn(b'"count"', client.value())

    def test_no_refused_writes(self):
        """Unread responses do not make a node full."""
        self.fill(0.69)
        self.stall_http()
        self.advance(0.2)
        self.assertGreater(self.memory.own_bytes(), 0.73 * LIMIT_BYTES)
        self.expect(200, "PUT /v1/kv/new", body=b"v")


class InputTests(FullNodeTestCase):
    def test_incomplete_requests(self):
        """Large requests that arrive at both ports are refused beyond their share, and small ones pass."""
        body = request("POST", "/v1/txn", body=b" " * 100_000)[:-1]
        clients = [self.send(body) for _ in range(4)]
        self.assertEqual([b" 429 " in each.value() for each in clients], [False, False, True, True])
        rpc = RpcClient(self.node)
        rpc.send_bytes(pack((WRITE, 1, (commands.put(b"k", VALUE),), 0))[:-1])
        self.advance(0.1)
        self.assertIn("limits.maxMemoryBytes", str(rpc.responses()[1]))
        small = request("POST", "/v1/txn", body=b'{"success": [{"op": "delete", "key": "k000"}]}')
        client = self.send(small[:-5])
        client.send(small[-5:])
        self.wait(client.value)
        self.assertIn(b" 200 ", client.value())

    def test_pending_writes(self):
        """Large writes are refused before the log if they exceed their share, and a delete passes them."""
        absent = commands.compare(commands.TARGET_VALUE, commands.EQUAL, b"k000", bytes(40_000))
        large, outcomes = commands.transaction([absent], [commands.delete(b"k000")]), []

        def write():
            for command in (*[large] * 10, commands.delete(b"k001")):
                self.node.replica.write([command], outcomes.append)

        self.node.clock.callLater(0, write)
        self.wait(lambda: len(outcomes) == 11)
        refused = [each for each in outcomes if isinstance(each, Exception)]
        self.assertEqual({(each.code, each.outcome) for each in refused}, {("overloaded", "not_applied")})
        self.assertEqual((len(refused), outcomes[-1][0][0]), (6, commands.OK))


class ResultTests(FullNodeTestCase):
    def test_writes_wait_for_their_results(self):
        """Deletes that return their records are all applied and answered, one after the other."""
        client, sizes = self.grpc(), []
        ranges = [{"key": b"k0%d" % tens, "range_end": b"k0%d:" % tens} for tens in range(9)]
        streams = [client.open(DELETE) for _ in ranges]
        for stream, each in zip(streams, ranges, strict=True):
            client.h2.send_data(stream.number, message(DELETE, **each, prev_kv=True), end_stream=True)
        client.exchange()
        self.run_until(lambda: sizes.append(self.held_bytes()) or all(each.status for each in streams))
        self.assertEqual([len(each.responses()[0].prev_kvs) for each in streams], [10] * 9)
        self.assertLess(max(sizes), LEFT_BYTES)

    def test_combined_writes(self):
        """Writes that a port has combined are proposed alone, so that no entry has all their results."""
        client, entries = RpcClient(self.node), self.node.replica.counters()["proposed_entries"]
        command = commands.transaction([], [commands.delete(b"missing"), commands.get(b"k000")])
        client.send(*[(WRITE, number, (command,), 0) for number in range(60)])
        self.wait(lambda: client._server.resumeProducing() or len(client.responses()) == 60)
        self.assertEqual({each[0][0][0] for each in client.responses().values()}, {commands.OK})
        self.assertGreater(self.node.replica.counters()["proposed_entries"], entries + 2)

    def test_applied_write_is_not_refused(self):
        """A response beyond limits.maxUnreadBytes does not say that the node has refused the delete."""
        object.__setattr__(self.node.api.limits, "max_unread_bytes", 100_000)
        client = self.grpc()
        stream = client.call(DELETE, key=b"k00", range_end=b"k00:", prev_kv=True)
        self.run_until(lambda: stream.status or client.transport.disconnecting)
        self.assertNotEqual((stream.status or (None,))[0], RESOURCE_EXHAUSTED)
        self.expect(404, "GET /v1/kv/k000")


class WatchTests(FullNodeTestCase):
    def begin_watch(self, **fields):
        stream = self.grpc().call(WATCH, create_request={**ALL, **fields})
        self.run_until(stream.responses)
        return stream

    def delete_all(self):
        """Return the largest memory that is allocated meanwhile."""
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        self.write([commands.delete_range(b"k", b"l")])
        self.advance(0.1)
        return tracemalloc.get_traced_memory()[1]

    def test_previous_values_are_left_out(self):
        """All watches get all events of a large delete, but only the first ones with their previous values."""
        streams = [self.begin_watch(prev_kv=True, fragment=number % 2) for number in range(4)]
        self.assertLess(self.delete_all(), 3 * LEFT_BYTES)  # the simulated node takes one without any watch
        self.run_until(lambda: all(len(each.responses()) > 1 for each in streams))
        found = [[event for response in each.responses() for event in response.events] for each in streams]
        self.assertEqual([len(events) for events in found], [KEYS] * 4)
        self.assertEqual((found[0][0].prev_kv.value, found[0][-1].HasField("prev_kv")), (VALUE, False))

    @marks.long
    def test_with_room(self):
        """A node with room sends all previous values."""
        self.memory.size_bytes = 2**33
        self.advance(11)
        stream = self.begin_watch(prev_kv=True)
        self.write([commands.delete_range(b"k", b"l")])
        self.run_until(lambda: len(stream.responses()) > 1)
        self.assertEqual([event.prev_kv.value for event in stream.responses()[1].events], [VALUE] * KEYS)

    def test_keys_do_not_fit(self):
        """The watch is cancelled with the reason, and has sent no part of the revision."""
        self.fill(0.1)
        self.write([commands.put(b"k%04d" % number + bytes(2000), b"") for number in range(400)])
        self.fill(0.8)
        stream = self.begin_watch()
        self.write([commands.delete_range(b"k", b"l")])
        self.run_until(lambda: len(stream.responses()) > 1)
        _, cancelled = stream.responses()
        self.assertEqual((cancelled.canceled, len(cancelled.events), self.held_bytes()), (True, 0, 0))
        self.assertRegex(cancelled.cancel_reason, "ResourceExhausted.*limits.maxMemoryBytes; read the keys")


class LeaseTests(FullNodeTestCase):
    def test_keys_of_a_lease(self):
        """The keys of a lease are listed only if they fit, and its time to live is reported in any case."""
        self.patch(kv_service, "MAX_LISTED", 10)
        self.fill(0)
        [(_, lease)] = self.write([commands.grant(600_000)])
        self.write([commands.put(b"%04000d" % number, b"", lease=lease) for number in range(50)])
        self.assertEqual(len(self.call(TIME_TO_LIVE, ID=lease, keys=True).responses()[0].keys), 50)
        self.fill(0.8)
        code, text = self.call(TIME_TO_LIVE, ID=lease, keys=True).status
        self.assertEqual(code, RESOURCE_EXHAUSTED)
        self.assertIn("ask without its keys", text)
        self.assertGreater(self.call(TIME_TO_LIVE, ID=lease).responses()[0].TTL, 0)
