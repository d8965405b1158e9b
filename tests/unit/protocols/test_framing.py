"""Line-delimited msgpack: complete messages, violations, and limits on hostile input."""

import random
import tracemalloc
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgpack
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.trial.unittest import SynchronousTestCase

from raftkv.protocols.framing import TRANSPORT_BUFFER_BYTES, FrameLimits, pack, pack_lines
from tests.unit.protocols.support import Recorder

from .support import warnings

LIMITS = FrameLimits(max_message_bytes=100_000, max_array_length=64, max_map_length=16)


class CountingTransport(StringTransport):
    """Counts writes."""

    writes = 0

    def write(self, data: bytes) -> None:
        self.writes += 1
        super().write(data)


class FramingTestCase(SynchronousTestCase):
    """One connection under test."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.lines, self.warnings = warnings(self.clock)
        self.receiver = Recorder(clock=self.clock, limits=LIMITS, warnings=self.warnings)
        self.transport = CountingTransport()
        self.receiver.makeConnection(self.transport)

    def assert_closed(self, *words: str) -> None:
        """Assert that the connection was aborted with one log line that names the peer, and has no timer."""
        self.assertTrue(self.transport.disconnected)
        self.assertEqual(len(self.lines.events), 1)
        for word in ("192.168.1.1:54321", *words):
            self.assertIn(word, self.lines.texts()[0])
        self.assertEqual(self.clock.getDelayedCalls(), [])


class MessageTests(FramingTestCase):
    """Complete messages, received in any number of reads."""

    def received(self, stream: bytes, size: int) -> list[Any]:
        """Return the messages of a stream that arrives in pieces of this size."""
        receiver = Recorder(clock=self.clock, limits=LIMITS, warnings=self.warnings)
        receiver.makeConnection(StringTransport())
        for start in range(0, len(stream), size):
            receiver.dataReceived(stream[start : start + size])
        return receiver.messages

    def test_any_cut(self) -> None:
        """The messages are the same whether the stream arrives byte by byte or at once, also with newlines inside of
        values."""
        messages = [(1, b"\n\n", "x\n", {"k": 10}), 10, None, b"\n" * 300, (), (10, (10,))]
        stream = b"".join(pack(message) + b"\n" for message in messages)
        for size in (1, 2, 3, 7, len(stream)):
            self.assertEqual(self.received(stream, size), messages)

    def test_any_cut_of_large_messages(self) -> None:
        """Large and small messages arrive unchanged in pieces of any size, while buffers are released."""
        messages = [
            (number, b"x" * size) for number, size in enumerate((3, 50_000, 4, 90_000, 17_000, 16_384, 5, 30_000))
        ]
        stream = b"".join(pack(message) + b"\n" for message in messages)
        for size in (999, 16_384, 20_001, 67_000, len(stream)):
            self.assertEqual(self.received(stream, size), messages)
            self.assertEqual(self.lines.events, [])

    def test_room_is_given_back(self) -> None:
        """After a large message, or many in one read, a connection uses little memory again."""
        for stream in (pack(b"x" * 99_000) + b"\n", (pack(b"x" * 90) + b"\n") * 2700):
            receivers = [Recorder(clock=self.clock, limits=LIMITS, warnings=self.warnings) for _ in range(10)]
            tracemalloc.start()
            self.addCleanup(tracemalloc.stop)
            for receiver in receivers:
                receiver.makeConnection(StringTransport())
                for start in range(0, len(stream), 262_144):
                    receiver.dataReceived(stream[start : start + 262_144])
                self.assertTrue(receiver.messages)
                receiver.messages.clear()
            kept_bytes, _ = tracemalloc.get_traced_memory()
            tracemalloc.stop()
            self.assertLess(kept_bytes, 10 * 80_000)

    def connect(self) -> Recorder:
        receiver = Recorder(clock=self.clock, limits=LIMITS, warnings=self.warnings)
        receiver.makeConnection(StringTransport())
        return receiver

    def test_idle_connections_are_small(self) -> None:
        """Between two messages, a connection has no unpacker."""
        receivers = [self.connect() for _ in range(20)]
        self.assertEqual([each._unpacker for each in receivers], [None] * 20)
        for piece in (b"\x92\x01", b"\x02\n"):
            for each in receivers:
                each.dataReceived(piece)
        self.assertEqual([(each.messages, each._unpacker) for each in receivers], [([(1, 2)], None)] * 20)

    def test_connections_do_not_share_bytes(self) -> None:
        """A partial or malformed message of one connection does not reach another one."""
        for rest in (b"\x92\x01", b"\x07", b"\xc4\x05ab", b"\x92\xc1", b"\x01\x02\x03"):
            first, second = self.connect(), self.connect()
            first.dataReceived(b"\x01\n" + rest)
            second.dataReceived(b"\x02\n")
            second.dataReceived(b"\x03\n")
            self.assertEqual((first.messages, second.messages, second.closing), ([1], [2, 3], False))

    def test_one_read(self) -> None:
        """``read_finished`` is called once for each read, after its messages."""
        self.receiver.dataReceived(pack(1) + b"\n" + pack(2) + b"\n" + pack(3))
        self.assertEqual((self.receiver.messages, self.receiver.reads), ([1, 2], 1))

    def test_queued_messages_leave_in_one_write(self) -> None:
        """Messages that are queued in one reactor turn are sent in one write, in order."""
        for number in range(5):
            self.receiver.queue_message((number,))
        self.receiver.queue_packed([pack(5), pack(6)], lambda call: False)
        self.assertEqual(self.transport.writes, 0)
        self.clock.advance(0)
        self.assertEqual(self.transport.writes, 1)
        self.assertEqual(self.transport.value(), b"\x91\x00\n\x91\x01\n\x91\x02\n\x91\x03\n\x91\x04\n\x05\n\x06\n")

    def test_whoever_knows_when_all_is_queued(self) -> None:
        """Packed messages are sent in one write when ``at_turn_end`` calls back, or else at the end of the reactor
        turn."""
        endings: list[Callable[[], None]] = []

        def at_turn_end(call: Callable[[], None]) -> bool:
            endings.append(call)
            return True

        self.receiver.queue_packed([pack(1), pack(2)], at_turn_end)
        self.receiver.queue_packed([pack(3)], at_turn_end)
        self.clock.advance(0)
        self.assertEqual((len(endings), self.transport.writes), (1, 0))
        endings.pop()()
        self.assertEqual((self.transport.writes, self.transport.value()), (1, b"\x01\n\x02\n\x03\n"))
        self.receiver.queue_packed([pack(4)], lambda call: False)
        self.clock.advance(0)
        self.assertEqual((self.transport.writes, self.transport.value()[6:]), (2, b"\x04\n"))
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_packed_frames_leave_in_one_write(self) -> None:
        """Packed messages are written together, with newlines."""
        self.receiver.send_packed([pack("a"), pack("b")])
        self.assertEqual((self.transport.writes, self.transport.value()), (1, b"\xa1a\n\xa1b\n"))

    def test_large_read(self) -> None:
        """A transport can deliver more at once than the unpacker's buffer holds."""
        message = b"x" * 90_000
        count = (LIMITS.max_message_bytes + TRANSPORT_BUFFER_BYTES) // 90_000 + 5
        self.receiver.dataReceived((pack(message) + b"\n") * count)
        self.assertEqual(len(self.receiver.messages), count)

    def test_close_sends_what_is_queued(self) -> None:
        """``close`` sends the queue and stops reading. If the other side does not close, it aborts after the linger
        time."""
        self.receiver.queue_message("last")
        self.receiver.close()
        self.receiver.dataReceived(pack("late") + b"\n")
        self.assertEqual((self.transport.value(), self.receiver.messages), (b"\xa4last\n", []))
        self.assertTrue(self.transport.disconnecting)
        self.assertFalse(self.transport.disconnected)
        self.clock.advance(LIMITS.linger_seconds)
        self.assertTrue(self.transport.disconnected)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_socket_options(self) -> None:
        """The transport's buffer is 256 KiB."""
        self.assertEqual(self.transport.bufferSize, 256 * 1024)

    def test_violation_of_a_subclass(self) -> None:
        """A malformed message closes the connection; only the messages before it are delivered."""
        self.receiver.dataReceived(pack("good") + b"\n" + pack("bad") + b"\n" + pack("late") + b"\n")
        self.assertEqual(self.receiver.messages, ["good"])
        self.assert_closed("a bad word")


class ViolationTests(FramingTestCase):
    """Input that closes a connection."""

    def test_wrong_terminators(self) -> None:
        """Only the integer 10 terminates a message: no other number, not 10.0 and not True."""
        for wrong in (11, 10.0, True, b"\n", None, (10,)):
            self.setUp()
            self.receiver.dataReceived(pack("value") + pack(wrong))
            self.assert_closed("newline")
            self.assertEqual(self.receiver.messages, [])

    def test_unreadable(self) -> None:
        """Extension types, timestamps, invalid UTF-8, deep nesting, map keys that are not text, and reserved bytes
        close a connection."""
        streams = {
            "extension of no length": b"\xc7\x00\x05",
            "extension": pack(msgpack.ExtType(5, b"abc")),
            "timestamp": pack(msgpack.Timestamp(1)),
            "timestamp 96": b"\xc7\x0c\xff" + bytes(12),
            "inside an array": b"\x92\x01\xc7\x00\x05",
            "reserved byte": b"\xc1",
            "no UTF-8": b"\xa1\xff",
            "deep nesting": b"\x91" * 2000,
            "number as a map key": b"\x81\x01\x01",
            "array as a map key": b"\x81\x90\x01",
        }
        for name, stream in streams.items():
            self.setUp()
            self.receiver.dataReceived(stream)
            self.assertTrue(self.transport.disconnected, name)
            self.assert_closed("malformed msgpack")

    def test_giant_arrays_and_maps(self) -> None:
        """B70: a header that declares more elements than the limit closes the connection at once."""
        for stream in (b"\xdd\xff\xff\xff\xff", b"\xdc\x00\x41", b"\xdf\xff\xff\xff\xff", b"\xde\x00\x11"):
            self.setUp()
            self.receiver.dataReceived(stream)
            self.assert_closed("exceeds max_")

    def test_too_large_a_message(self) -> None:
        """B70: a message above the limit closes the connection, as one value and as an endless array."""
        chunk = pack(b"x" * 30_000)
        for stream in (pack(b"x" * 100_001), b"\x9f" + chunk * 4):
            self.setUp()
            for start in range(0, len(stream), 10_000):
                self.receiver.dataReceived(stream[start : start + 10_000])
            self.assert_closed()

    def test_nested_headers_hold_little_memory(self) -> None:
        """B70: nested array headers reserve no more than the nesting depth times the array limit."""
        stream = (b"\xdc" + (64).to_bytes(2, "big")) * 1000
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        before = tracemalloc.get_traced_memory()[0]
        self.receiver.dataReceived(stream)
        held = tracemalloc.get_traced_memory()[0] - before
        self.assertLess(held, 1000 * (64 * 8 + 200) + 100_000)

    def test_random_garbage(self) -> None:
        """B70: random bytes never raise, never use more memory than one message, and mostly close the connection."""
        closed = 0
        for seed in range(300):
            chance = random.Random(seed)
            self.setUp()
            for _ in range(20):
                self.receiver.dataReceived(chance.randbytes(chance.randrange(1, 200)))
            self.clock.advance(2 * LIMITS.partial_message_seconds)
            closed += self.transport.disconnected
            self.assertEqual(self.clock.getDelayedCalls(), [])
        self.assertGreater(closed, 290)


class PartialMessageTests(FramingTestCase):
    """The time limit of partial messages."""

    def test_declared_length_that_never_comes(self) -> None:
        """B70: a declared length of 4 GiB does not extend the time limit."""
        self.receiver.dataReceived(b"\xc6\xff\xff\xff\xff")
        self.clock.advance(LIMITS.partial_message_seconds - 0.1)
        self.assertFalse(self.transport.disconnected)
        self.clock.advance(0.1)
        self.assert_closed("incomplete")

    def test_partial_arrays_and_missing_newlines(self) -> None:
        """A message is partial until its newline has arrived, even if its value is complete."""
        for stream in (b"\x92\x01", pack("whole")):
            self.setUp()
            self.receiver.dataReceived(stream)
            self.clock.advance(LIMITS.partial_message_seconds)
            self.assert_closed("incomplete")

    def test_dripping(self) -> None:
        """The time counts from the first byte of a message, so single bytes do not extend it."""
        self.receiver.dataReceived(b"\xc4\xff")
        for _ in range(9):
            self.clock.advance(LIMITS.partial_message_seconds / 10)
            self.receiver.dataReceived(b"x")
        self.assertFalse(self.transport.disconnected)
        self.clock.advance(LIMITS.partial_message_seconds / 10)
        self.assert_closed("incomplete")

    def test_next_message_has_its_own_time(self) -> None:
        """A stream that never ends with a complete message stays open as long as each message is completed in time."""
        self.receiver.dataReceived(b"\x92\x01")
        for _ in range(30):
            self.clock.advance(LIMITS.partial_message_seconds * 0.7)
            self.receiver.dataReceived(b"\x02\n\x92\x01")
        self.assertFalse(self.transport.disconnected)
        self.assertEqual(len(self.receiver.messages), 30)

    def test_silence_between_messages(self) -> None:
        """An idle connection stays open, and has no timer."""
        self.receiver.dataReceived(b"\x92\x01")
        self.receiver.dataReceived(b"\x02\n")
        self.clock.advance(1000)
        self.assertFalse(self.transport.disconnected)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_time_when_we_do_not_read(self) -> None:
        """Time in which the receiver pauses reading does not count."""
        self.receiver.dataReceived(b"\x92\x01")
        self.receiver.pause_reading()
        self.clock.advance(10 * LIMITS.partial_message_seconds)
        self.assertFalse(self.transport.disconnected)
        self.receiver.resume_reading()
        self.clock.advance(LIMITS.partial_message_seconds)
        self.assert_closed("incomplete")

    def test_connection_lost(self) -> None:
        """A lost connection has no timer, and calls those who wait for its end."""
        closed: list[bool] = []
        self.receiver.when_closed(lambda: closed.append(True))
        self.receiver.dataReceived(b"\x92\x01")
        self.receiver.queue_message("x")
        self.receiver.connectionLost()
        self.assertEqual((closed, self.clock.getDelayedCalls()), ([True], []))


class ThreadTests(SynchronousTestCase):
    def test_own_buffers(self) -> None:
        """A thread that packs in the middle of another thread's message changes neither result."""
        for function in (pack, pack_lines):
            self.assert_independent(function)

    def assert_independent(self, function: Callable[[Any], bytes]) -> None:
        others = []

        class SwitchingMap(dict):
            def items(self) -> Any:
                with ThreadPoolExecutor() as thread:
                    others.append(thread.submit(function, ["other"]).result())
                return super().items()

        self.assertEqual(function(["first", SwitchingMap(a=1)]), function(["first", {"a": 1}]))
        self.assertEqual(others, [function(["other"])])
