"""The limits over all connections to the RPC port, and which connection is closed above them (B70)."""

from typing import Any

from twisted.internet.defer import Deferred

from raftkv import errors
from raftkv.config import Limits
from raftkv.kvstore.commands import get, put, transaction
from raftkv.protocols.framing import KIB, UNCOUNTED_BYTES, pack
from raftkv.protocols.handshake import Purpose
from raftkv.protocols.rpc_port.rpc_limits import RpcSettings
from raftkv.protocols.rpc_port.rpc_messages import CALL, ERROR, GET, RESULT, WRITE
from raftkv.transport.bufferlimit import BufferLimit
from tests.unit.protocols.peer_test_case import RawDialer
from tests.unit.protocols.rpc_test_case import RpcTestCase


class LimitsTestCase(RpcTestCase):
    """A port with low limits."""

    settings = RpcSettings(
        limits=Limits(max_buffered_body_bytes=100_000, max_unread_bytes=10_000, idle_timeout_seconds=30)
    )

    def newest(self) -> Any:
        """Return the server's side of the connection that was opened since the last call."""
        known = self.__dict__.setdefault("_known", set())
        (connection,) = self.service._port.connections.keys() - known
        known.add(connection)
        return connection

    def held(self) -> tuple[int, int]:
        """Return the total bytes of partial requests, and of unread responses."""
        bounds = self.service._totals
        return bounds.partial.total_bytes, bounds.unread.total_bytes


class BufferLimitTests(LimitsTestCase):
    """One limit over several connections."""

    def test_order(self) -> None:
        """The connection that has buffered for longest is evicted first, whatever its size; one that was at 0 counts as
        new."""
        gone: list[str] = []
        limit: BufferLimit[str] = BufferLimit(lambda: 10, gone.append)
        for name, size_bytes in (("a", 1), ("b", 4), ("c", 4), ("a", 0), ("b", 5), ("a", 1), ("c", 4)):
            limit.update(name, size_bytes)
        self.assertEqual((gone, limit.total_bytes), ([], 10))
        limit.update("d", 2)
        self.assertEqual((gone, limit.total_bytes), (["b"], 7))
        limit.update("d", 11)
        self.assertEqual((gone, limit.total_bytes), (["b", "c", "a", "d"], 0))


class PartialRequestTests(LimitsTestCase):
    """Partial requests."""

    def begin(self, number: int, size_bytes: int = 40_000, *before: Any) -> tuple[RawDialer, bytes]:
        """Send the first part of a write; return the client and the rest."""
        frame = pack((WRITE, number, (put(b"k", b"v" * 60_000),), 0)) + b"\n"
        dialer = self.raw(*before)
        dialer.transport.write(frame[:size_bytes])
        self.network.flush()
        return dialer, frame[size_bytes:]

    def test_total(self) -> None:
        """Above the limit the oldest partial request is refused as not applied, and its connection closed with one log
        line; the others continue."""
        dialers = [self.begin(number) for number in (2**62, 200, 300)]
        (first, _), *others = dialers
        self.assertEqual(first.messages[1][:3] + first.messages[1][4:5], (ERROR, 2**62, "overloaded", "not_applied"))
        self.assertTrue(first.lost)
        self.assertEqual(len(self.lines.events), 1)
        self.assertIn("limits.maxBufferedBodyBytes", self.lines.texts()[0])
        self.assertEqual(self.held(), (80_000, 0))
        for dialer, rest in others:
            dialer.transport.write(rest)
            self.network.flush()
        self.key_value.commit()
        self.network.flush()
        self.assertEqual([d.messages[1] for d, _ in others], [(RESULT, n, ((0, b"k"),)) for n in (200, 300)])
        self.assertEqual(self.held(), (0, 0))

    def test_what_is_under_way_is_answered(self) -> None:
        """The evicted connection still gets the responses to earlier requests, and further input is ignored."""
        first, rest = self.begin(2, 40_000, (WRITE, 1, (put(b"k", b""),), 0))
        others = [self.begin(number)[0] for number in (3, 4)]
        self.assertEqual([message[:2] for message in first.messages[1:]], [(ERROR, 2)])
        first.transport.write(rest + pack((WRITE, 5, (put(b"k", b""),), 0)) + b"\n")
        self.network.flush()
        self.assertFalse(first.lost)
        self.assertEqual(len(self.key_value.writes), 1)
        self.key_value.commit()
        self.network.flush()
        self.assertEqual([message[:2] for message in first.messages[1:]], [(ERROR, 2), (RESULT, 1)])
        self.assertEqual([dialer.lost for dialer in (first, *others)], [True, False, False])

    def test_it_does_not_wait_for_ever(self) -> None:
        """The evicted connection is aborted if earlier requests take too long."""
        first, _ = self.begin(2, 40_000, (WRITE, 1, (put(b"k", b""),), 0))
        for number in (3, 4):
            self.begin(number)
        self.network.advance(self.settings.limits.request_timeout_seconds - 0.1)
        self.assertFalse(first.lost)
        self.network.advance(0.2)
        self.assertTrue(first.lost)

    def test_before_the_hello(self) -> None:
        """A first message that is large, or reserves much memory, closes the connection at once."""
        for data in (pack(b"x" * 60_000)[:50_000], b"\xdc\x04\x00" * 3):
            stranger = RawDialer(self.clock)
            self.connect(stranger)
            stranger.transport.write(data)
            self.network.flush()
            self.assertEqual((stranger.lost, self.held()), (True, (0, 0)))
            self.assertIn("too large for a hello", self.lines.texts()[-1])

    def test_objects_are_counted(self) -> None:
        """A request of few bytes counts with the objects that it unpacks to, until it is complete."""
        frame = pack((WRITE, 1, ((((),) * 1000,),), 0)) + b"\n"
        dialer = self.raw()
        dialer.transport.write(frame[:-2])
        self.network.flush()
        self.assertGreater(self.held()[0], 50_000)
        dialer.transport.write(frame[-2:])
        self.network.flush()
        self.assertEqual((dialer.messages[1][:3], self.held()), ((ERROR, 1, "bad_request"), (0, 0)))

    def test_too_many_objects(self) -> None:
        """A request whose objects alone exceed the limit is refused before its end, and evicts no other."""
        other, _ = self.begin(1)
        for start in (b"\xdc\x04\x00" * 10, b"\x94" + (b"\x81\xa0" * 500 + b"\x00") * 2):
            dialer = self.raw()
            dialer.transport.write(b"\x94\x02\x07" + start)
            self.network.flush()
            self.assertEqual((dialer.messages[1][:3], dialer.lost), ((ERROR, 7, "too_large"), True))
        self.assertEqual((other.lost, self.held()), (False, (40_000, 0)))

    def test_members_are_trusted(self) -> None:
        """The objects of a member are not counted: its batch has passed the limits of another node."""
        dialer = self.raw(purpose=Purpose.NODE)
        dialer.transport.write(b"\x94\x02\x07" + b"\xdc\x04\x00" * 10)
        self.network.flush()
        self.assertEqual((dialer.lost, self.held()), (False, (0, 0)))

    def test_no_number(self) -> None:
        """A connection whose partial message does not start like a request is closed without a response."""
        for nonsense in (b"x" * 60_000, ("x", b"x" * 60_000), (WRITE, -1, b"x" * 60_000)):
            dialer = self.raw()
            dialer.transport.write(pack(nonsense)[:50_000])
            self.network.flush()
            others = [self.begin(number)[0] for number in (1, 2)]
            self.assertEqual((dialer.lost, len(dialer.messages)), (True, 1))
            for other in others:
                other.transport.loseConnection()
            self.network.flush()
            self.assertEqual(self.held(), (0, 0))

    def test_head_in_pieces(self) -> None:
        """The request id is also known if the message has arrived byte by byte."""
        frame = pack((CALL, 2**61, "leader", {"x": b"x" * 60_000}))
        dialer = self.raw()
        for position in range(20):
            dialer.transport.write(frame[position : position + 1])
            self.network.flush()
        dialer.transport.write(frame[20:50_000])
        self.network.flush()
        for number in (1, 2):
            self.begin(number)
        self.assertEqual(dialer.messages[1][:2], (ERROR, 2**61))

    def test_little_is_not_counted(self) -> None:
        """Small partial messages are not counted, nor those of closed connections."""
        for number in range(20):
            self.begin(number, UNCOUNTED_BYTES)
        self.assertEqual((self.held(), self.lines.events), ((0, 0), []))
        dialer, _ = self.begin(99, UNCOUNTED_BYTES + 1)
        self.assertEqual(self.held(), (UNCOUNTED_BYTES + 1, 0))
        dialer.transport.loseConnection()
        self.network.flush()
        self.assertEqual(self.held(), (0, 0))


class UnreadResponseTests(LimitsTestCase):
    """Responses that the client does not read."""

    def setUp(self) -> None:
        super().setUp()
        self.answers: list[Deferred[Any]] = []
        self.calls["status"] = self.status

    def status(self, _: Any) -> Deferred[Any]:
        """Respond when the test says so."""
        self.answers.append(Deferred())
        return self.answers[-1]

    def answer(self, size_bytes: int) -> None:
        """Respond to the oldest call."""
        self.answers.pop(0).callback(b"x" * size_bytes)
        self.network.flush()

    def stuck(self) -> Any:
        """Return the server's side of a connection with two pending calls, whose client does not read."""
        self.raw((CALL, 1, "status", {}), (CALL, 2, "status", {}))
        server = self.newest()
        server.pauseProducing()  # as a full transport does
        return server

    def test_total(self) -> None:
        """Above the limit the client that has not read for the longest time is disconnected, with one log line; the
        others continue."""
        servers = [self.stuck() for _ in range(3)]
        for _ in servers:
            self.answer(1000)
            self.answer(2000)
        self.assertEqual([server.closing for server in servers], [False] * 3)
        servers.append(self.stuck())
        self.answer(3000)
        self.assertEqual([server.closing for server in servers], [True, False, False, False])
        self.assertEqual(len(self.lines.events), 1)
        self.assertIn("limits.maxUnreadBytes", self.lines.texts()[0])
        self.answer(1)

    def test_cache_makes_room(self) -> None:
        """Cached pages count in the limit: unread responses displace them."""
        self.key_value.holds = False
        self.raw((CALL, 1, "range", {}))
        totals = self.service._totals
        self.assertGreater(totals.pages.size_bytes, 0)
        totals.unread.update(self.newest(), 9_900)
        self.assertEqual(totals.pages.size_bytes, 0)

    def test_who_reads_begins_anew(self) -> None:
        """Responses that were read are not counted, and their client moves to the end of the order."""
        first, second = self.stuck(), self.stuck()
        self.answer(4000)
        self.answer(1)
        self.answer(4000)
        first.resumeProducing()
        self.assertLess(self.held()[1], 4100)
        first.pauseProducing()
        third = self.stuck()
        self.answers.pop(0)
        self.answer(8000)
        self.assertEqual([server.closing for server in (first, second, third)], [False, True, False])

    def test_one_that_exceeds_it_alone(self) -> None:
        """A client with a single response above the limit is disconnected, and not counted any more."""
        server = self.stuck()
        self.answer(10_000)
        self.assertTrue(server.closing)
        self.answer(10_000)
        self.assertEqual(self.held(), (0, 0))

    def test_patience(self) -> None:
        """A client that reads nothing for too long is disconnected with one log line, however small its responses
        are."""
        slow, silent = self.stuck(), self.stuck()
        self.network.advance(29, step=1)
        slow.resumeProducing()
        self.network.advance(2, step=1)
        self.assertEqual((slow.closing, silent.closing), (False, True))
        self.assertEqual(len(self.lines.events), 1)
        self.assertIn("limits.idleTimeout", self.lines.texts()[0])
        self.network.advance(100, step=10)
        self.assertFalse(slow.closing)

    def test_close_with_too_much(self) -> None:
        """If the last response exceeds the limit while the connection is closing, it is aborted once."""
        server = self.stuck()
        server.queue_message(b"x" * 20_000)
        server.close()
        self.network.flush()
        self.assertEqual((server.closing, self.service.connection_count()), (True, 0))

    def test_results_that_wait(self) -> None:
        """The results of transactions are counted while they wait for the client to read."""
        client = self.client(Purpose.CLIENT)
        done: list[Any] = []
        reading = transaction([], [get(b"k")], [])
        for _ in range(4):
            client.write([reading], done.append)
            self.network.flush()
        server = self.newest()
        server.pauseProducing()
        result = (0, 1, True, ((5, (b"v" * 4000, 1, 1, 1, 0)),))
        (_, answer, _), *others = self.key_value.writes
        answer([result])
        self.assertEqual(self.held(), (0, 4000))
        server.resumeProducing()
        self.network.flush()
        self.assertEqual((self.held(), done), ((0, 0), [(result,)]))
        server.pauseProducing()
        for _, answer, _ in others:
            answer([result])
        self.network.flush()
        self.assertTrue(server.closing)
        self.assertEqual(self.held(), (0, 0))
        self.assertIsInstance(done[-1], errors.OutcomeUnknown)

    def test_reads_that_wait(self) -> None:
        """The keys of deferred GETs and the arguments of queued CALLs are counted while they wait for the client to
        read."""
        self.raw(*[(GET, number, (b"k" * 1000,), 2) for number in range(3)])
        server = self.newest()
        server.pauseProducing()
        self.key_value.confirm()
        self.assertEqual(self.held(), (0, 3000))
        server.resumeProducing()
        self.key_value.confirm()
        self.assertEqual(self.held(), (0, 0))
        self.raw(*[(CALL, number, "record", {"key": b"k" * 1000}) for number in range(7)])
        server = self.newest()
        self.assertEqual(self.held(), (0, 3 * 1003))
        self.key_value.confirm()
        self.network.advance(1)
        self.assertEqual(self.held(), (0, 0))
        self.key_value.confirm()
        self.network.advance(1)
        self.assertEqual(server._outstanding, 0)
        dialer = self.raw(*[(CALL, number, "record", {"key": b"k" * 1000}) for number in range(20)])
        self.assertTrue(dialer.lost)
        self.assertEqual(self.held(), (0, 0))

    def test_who_is_served_begins_anew(self) -> None:
        """A client that has received a response moves to the end of the order."""
        self.raw(*[(CALL, number, "record", {"key": b"k" * 1000}) for number in range(10)])
        busy = self.newest()
        idle = self.stuck()
        self.answer(2000)
        self.key_value.barriers.pop(0)[1](None)
        self.network.advance(0.1)
        self.raw(*[(CALL, number, "record", {"key": b"k" * 1000}) for number in range(8)])
        self.assertEqual((busy.closing, idle.closing, self.newest().closing), (False, True, False))
        self.answers.clear()

    def test_reads_that_wait_to_be_allowed(self) -> None:
        """Reads that wait for a barrier have a limit over all connections. Above it they are refused, and no connection
        is closed. They stop counting after the barrier, also if their connection was closed."""
        dialers = [self.raw(*[(GET, n, (b"k" * 4000,) * 8, 0) for n in range(size)]) for size in (2, 1, 1)]
        self.assertEqual(self.service._totals.waiting_bytes, 96_000)
        self.assertEqual([message[2] for message in dialers[2].messages[1:]], ["overloaded"])
        dialers[0].transport.loseConnection()
        self.network.flush()
        self.key_value.confirm()
        self.network.flush()
        self.assertEqual(self.service._totals.waiting_bytes, 0)
        self.assertEqual((len(dialers[1].messages), dialers[2].lost), (2, False))

    def test_answers_for_nobody(self) -> None:
        """Results for a closed connection are not counted."""
        client = self.client()
        client.write([transaction([], [get(b"k")], [])], lambda outcome: None)
        self.network.flush()
        server = self.newest()
        server.pauseProducing()
        server.abort()
        self.network.flush()
        ((_, answer, _),) = self.key_value.writes
        answer([(0, 1, True, ((5, (b"v" * 4 * KIB, 1, 1, 1, 0)),))])
        self.assertEqual((self.held(), len(server._ready_results)), ((0, 0), 0))
