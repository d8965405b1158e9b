"""What the node still decides about connections whose sockets are in workers."""

from random import Random
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import Limits
from raftkv.errors import DiskFull, OutcomeUnknown
from raftkv.kvstore import commands
from tests import marks
from tests.unit.daemon.workers.memory_worker import ClientSocket, WorkerServer
from tests.unit.web.api_test_case import ApiServer, WatchApiTestCase, parse_responses, request

GET, PUT = request("GET", "/v1/kv/k"), request("PUT", "/v1/kv/k", body=b"value")
MIB = 2**20


class TunnelTests(SynchronousTestCase):
    """A server with two workers."""

    def start(self, **limits: Any) -> WorkerServer:
        self.server = WorkerServer(limits=Limits(**limits))
        self.server.hang_up()
        self.store = self.server.key_value
        return self.server

    def send(self, *requests: bytes, **options: Any) -> list[ClientSocket]:
        """Send each request on a new connection, all in one turn."""
        clients = [self.server.open(**options) for _ in requests]
        for client, data in zip(clients, requests, strict=True):
            client.send(data)
        self.server.settle()
        return clients

    def statuses(self, *clients: ClientSocket) -> list[int]:
        self.server.settle()
        return [response.status for client in clients for response in parse_responses(client.value())]

    def test_batches(self) -> None:
        """The writes of a turn share a proposal, and the reads a barrier; the metrics count each request."""
        server = self.start()
        self.store.holds = True
        clients = self.send(PUT, GET, PUT, request("GET", "/v1/kv/missing"), PUT)
        self.assertEqual((len(self.store.waiting), server.operations), (2, 5))
        self.store.let_through()
        self.assertEqual(self.statuses(*clients), [200, 200, 200, 404, 200])
        counted = {
            (s.labels["method"], s.labels["status"]): s.value for s in next(server.api.metrics.collect()).samples
        }
        self.assertEqual(counted, {("PUT", "200"): 3, ("GET", "200"): 1, ("GET", "404"): 1})

    def test_refused_batch(self) -> None:
        """A command that would pass alone is not refused with its batch."""
        self.start()
        write = self.store.write
        self.store.write = lambda batch, done, **_: done(DiskFull()) if "large" in str(batch) else write(batch, done)
        self.assertEqual(self.statuses(*self.send(PUT, request("PUT", "/v1/kv/k", body=b"large"))), [200, 507])

    def test_unknown_outcome(self) -> None:
        """A batch that may have been applied is never proposed again."""
        self.start().key_value.refusal = OutcomeUnknown()
        outcomes = [parse_responses(client.value())[0].error["outcome"] for client in self.send(PUT, PUT)]
        self.assertEqual((outcomes, len(self.store.commands)), (["unknown"] * 2, 2))

    def test_any_division(self) -> None:
        """However a pipeline is divided, the responses stay the same, even if a body looks like a request."""
        server, plain, random = self.start(), ApiServer(uses_direct_path=True, limits=Limits()), Random(1)
        outer = request("PUT", "/v1/kv/k", body=PUT)
        choices = ([GET], [PUT], [PUT[:-5], PUT[-5:]], [GET[:9], GET[9:]], [outer[: -len(PUT)], PUT], [GET + PUT])
        client, self.store.holds = server.open(), True
        for piece in (piece for _ in range(300) for piece in random.choice(choices)):
            plain.connection.dataReceived(piece)
            plain.clock.advance(0)
            client.send(piece)
            for step in random.choices((server.settle, self.store.let_through), k=random.randrange(12)):
                step()
        self.store.holds = False
        self.store.let_through()
        server.settle()
        self.assertEqual(client.value(), plain.received())
        self.assertGreater(server.operations, 20)

    def taken_at_once(self) -> tuple[ClientSocket, int]:
        """Begin a large put; return how much more the worker then reads without a reply from the node."""
        data = request("PUT", "/v1/kv/k", body=bytes(MIB))
        (client,) = self.send(data[: 2**16])
        client.send(data[2**16 :])
        return client, len(data) - 2**16 - len(client.unread)

    def test_large_body_queues_once(self) -> None:
        """The rest of a body waits for no further reply, which would queue behind the requests of all other clients."""
        self.start()
        for _ in range(8):  # more than fit at a time
            client, taken_bytes = self.taken_at_once()
            self.assertGreater(taken_bytes, MIB - 2**16)
            self.assertEqual(self.statuses(client), [200])

    def test_stalled_bodies(self) -> None:
        """The sum of such bodies is bounded. Beyond it, a put is served window by window, until others leave."""
        self.start()
        stalled = self.send(*[request("PUT", "/v1/kv/k", body=bytes(MIB))[: 2**16]] * 8)
        client, taken_bytes = self.taken_at_once()
        self.assertLessEqual(taken_bytes, 2**17)
        self.assertEqual(self.statuses(client), [200])
        for each in stalled:
            each.hang_up()
        self.assertGreater(self.taken_at_once()[1], MIB - 2**16)

    def test_browsers(self) -> None:
        """The node sees the headers of a browser, whose Host and Origin it checks."""
        server = self.start()
        headers = ("User-Agent: Mozilla/5.0", "Sec-Fetch-Site: cross-site", "Origin: http://other.example")
        clients = self.send(*(request("GET", "/v1/kv/k", header) for header in headers))
        self.assertEqual((self.statuses(*clients), server.operations), ([404, 404, 403], 0))

    def test_reload(self) -> None:
        """A lower limit holds before the worker knows it, and afterwards."""
        server = self.start()
        client = server.open()
        object.__setattr__(server.api.limits, "max_value_bytes", 2)
        server.workers[0].reload()
        client.send(PUT)
        self.assertEqual(self.statuses(client, *self.send(PUT, GET)), [413, 413, 404])
        self.assertEqual(server.operations, 1)

    def test_connections(self) -> None:
        """The limit counts all workers. An idle connection of one gives way to a client of another, a busy one not."""
        server = self.start(max_connections=2)
        (idle,) = self.send(GET)
        self.store.holds = True
        (busy,) = self.send(PUT)
        self.store.holds = False
        self.assertEqual(self.statuses(*self.send(GET, worker=1)), [429])
        server.clock.advance(5)
        self.assertEqual(self.statuses(*self.send(GET, worker=1)), [404])
        self.assertEqual((idle.disconnecting, busy.disconnecting), (True, False))

    def test_incomplete_requests(self) -> None:
        """The limit on buffered bodies counts all workers."""
        self.start(max_buffered_body_bytes=10_000)
        part = request("PUT", "/v1/kv/k", body=bytes(7000))[:-1]
        first, second = self.send(part) + self.send(part, worker=1)
        first.send(b"!")
        self.assertEqual(self.statuses(first, second), [200, 429])

    def test_unread_responses(self) -> None:
        """The limit on unread responses counts all workers, with the size that JSON gives a value."""
        server = self.start(max_unread_bytes=MIB)
        self.store.apply(commands.put(b"k", b'"' * 200_000))
        clients = [self.send(GET, worker=number % 2, room_bytes=1000)[0] for number in range(3)]
        self.assertEqual(([client.aborted for client in clients], server.operations), ([True, False, False], 3))
        for client in clients[1:]:
            client.protocol.resumeProducing()
        server.settle()
        self.assertEqual(server.site.unread.total_bytes, 0)

    @marks.long
    def test_client_that_does_not_read(self) -> None:
        """Neither its responses nor its requests fill the memory of a process, and it can continue."""
        self.start().key_value.apply(commands.put(b"k", b"v" * 1000))
        padded = request("GET", "/v1/kv/k", "Padding: " + "x" * 1000)
        (client,) = self.send(padded * 1000, room_bytes=1000)
        self.assertLess(len(client.value()), 200_000)
        self.assertGreater(len(client.unread), 700_000)
        client.bufferSize = 2**62
        client.protocol.resumeProducing()
        self.assertEqual(self.statuses(client), [200] * 1000)

    def test_full_link(self) -> None:
        """Output waits with its connection, so that the limit frees it, and later responses do not overtake it."""
        server = self.start(max_unread_bytes=MIB)
        self.store.apply(commands.put(b"large", b"v" * 600_000))
        link, large = server.workers[0].node_end, request("GET", "/v1/kv/large")
        link.pauseProducing()
        dropped, kept, ordered = self.send(large, large, request("GET", "/health/live"))
        ordered.send(GET)
        self.assertEqual(self.statuses(dropped, kept, ordered), [])
        link.resumeProducing()
        self.assertEqual([self.statuses(each) for each in (dropped, kept, ordered)], [[], [200], [200, 404]])

    def test_stop(self) -> None:
        """A stopping server answers a pending write, and announces the end of its connection."""
        server = self.start()
        self.store.holds = True
        (client,) = self.send(PUT)
        drained = server.site.drain()
        server.clock.advance(1)
        self.assertNoResult(drained)
        self.store.let_through()
        self.assertEqual(self.statuses(client), [200])
        self.assertIn(b"\r\nConnection: close\r\n", client.value())
        self.successResultOf(drained)

    def test_half_close(self) -> None:
        """A client that closes its side after the request gets the response."""
        self.start()
        for data in (PUT, request("GET", "/health/live")):
            client = self.server.open()
            client.send(data)
            client.protocol.readConnectionLost()
            self.assertEqual((self.statuses(client), client.disconnecting, client.aborted), ([200], True, False))

    def test_death(self) -> None:
        """The pending write of a dead worker gets no response, and its clients leave the queues of locks."""
        server = self.start()
        lock = request("POST", "/v1/locks/a", body=b'{"ttl": 60, "wait": 60}')
        self.assertEqual(self.statuses(*self.send(lock, lock)), [200])
        self.store.holds = True
        (client,) = self.send(PUT)
        server.workers[0].kill()
        self.store.let_through()
        self.assertEqual((self.statuses(client), self.store.get(b"k")[0]), ([], b"value"))
        self.assertEqual((server.api.metrics.connections, self.store.store.ticket_count), (0, 1))


class SlowWatchTests(WatchApiTestCase):
    """A watch whose client stops reading. The worker's buffer adds to that of the node."""

    def setUp(self) -> None:
        self.server = WorkerServer(limits=self.limits)
        self.servers = [self.server]
        self.add_watches(self.server)
        self.client = self.server.open(room_bytes=2**16)
        self.client.send(request("GET", "/v1/watch?prev_kv=false"))
        self.server.settle()
        for _ in range(40):
            self.write(commands.put(b"k", b"v" * 10_000))
        self.assertLess(len(self.client.value()), 160_000)

    def test_resumed(self) -> None:
        """It gets all events when it reads again, and ends with its worker."""
        self.client.bufferSize = 2**62
        self.client.protocol.resumeProducing()
        self.server.clock.advance(0)
        self.assertEqual(self.client.value().count(b"event: put"), 40)
        self.server.workers[0].kill()
        self.assertEqual(len(self.server.key_value.watches), 0)

    def test_overflow(self) -> None:
        """After a long stall, it learns where its events end."""
        self.server.clock.pump([1] * 40)
        data = self.client.value()
        self.assertIn(b'event: overflow\ndata: {"revision":%d}' % data.count(b"event: put"), data)
