"""All clients of a follower share its connection to the leader, so the limits of one client must not close it."""

from dataclasses import replace

from raftkv.config import SETTINGS, Limits
from raftkv.errors import BadRequest, WriteTimeout
from raftkv.kvstore.command_checks import ETCD_OPERATIONS_FACTOR
from raftkv.kvstore.commands import (
    DELETE_RANGE,
    MAX_READ_BYTES,
    OK,
    PREVIOUS,
    RECORD_BYTES,
    delete_range,
    get,
    put,
    transaction,
)
from raftkv.protocols.framing import pack
from raftkv.protocols.handshake import Purpose
from raftkv.protocols.rpc_port.rpc_limits import RpcSettings
from raftkv.protocols.rpc_port.rpc_messages import MAX_ITEMS, WRITE
from tests.unit.protocols.rpc_test_case import RpcTestCase

READING = transaction([], [put(b"a", b""), get(b"k")], [])
RESULT = (OK, 1, True, ((1,), (5, (b"v" * 4000, 1, 1, 1, 0))))


class MemberTestCase(RpcTestCase):
    """A leader with low limits, and the forwarder of a follower."""

    settings = RpcSettings(
        limits=Limits(max_buffered_body_bytes=100_000, max_unread_bytes=10_000, idle_timeout_seconds=30)
    )

    def setUp(self):
        super().setUp()
        self.done = []
        self.totals = self.service._totals
        # The tests only pretend that a transport is full, so nothing arrives meanwhile.
        self.forwarder._limits = replace(self.forwarder._limits, silence_seconds=1000)
        self.forwarder.set_request_timeout(1000)

    def forward(self, *commands):
        """Forward each command as a write of its own."""
        for command in commands:
            self.forwarder.write("a:rpc", [command], self.done.append)
        self.network.flush()


class FrameTests(MemberTestCase):
    """The size of requests and results."""

    def test_most_records(self):
        """A follower gets a result with the most records that a write can return."""
        self.forward(delete_range(b"a", b"b", PREVIOUS))
        records = ((b"", (b"", 1, 1, 1, 0)),) * (MAX_READ_BYTES // RECORD_BYTES)
        results = ((OK, 1, True, ((DELETE_RANGE, len(records), records),)),)
        self.key_value.writes[0][1](results)
        self.network.flush()
        self.assertTrue(self.done == [results], repr(self.done)[:200])

    def test_most_operations(self):
        """The longest transaction that any follower accepts gets this leader's error, and the next write is served."""
        (setting,) = [each for each in SETTINGS if each.key == "limits.maxTransactionOperations"]
        self.forward(transaction([], [get(b"k")] * (setting.kind.high * ETCD_OPERATIONS_FACTOR), []), put(b"k", b""))
        self.assertEqual([type(each) for each in self.done], [BadRequest])
        self.assertEqual(len(self.key_value.writes), 1)

    def test_clients_keep_their_limit(self):
        """A long array closes the connection of a client, also after a member has used the port."""
        self.forward(put(b"k", b""))
        dialer = self.raw()
        dialer.send_message((WRITE, 0, (transaction([], [get(b"k")] * (MAX_ITEMS + 1), []),), 0))
        self.network.flush()
        self.assertTrue(dialer.lost)

    def test_partial_request(self):
        """A member's write arrives in parts, although it exceeds the leader's limit for incomplete requests."""
        dialer = self.raw(purpose=Purpose.NODE)
        frame = pack((WRITE, 0, (put(b"k", b"v" * 200_000),), 1)) + b"\n"
        for part in (frame[:150_000], frame[150_000:]):
            dialer.transport.write(part)
            self.network.flush()
        self.assertEqual(len(self.key_value.writes), 1)


class UnreadResultTests(MemberTestCase):
    """Results that wait for a follower, and exceed ``limits.maxUnreadBytes``."""

    def block(self):
        """Let results wait for a full transport, and return the leader's side of the connection."""
        self.forward(*[READING] * 4)
        server = self.server_connection()
        server.pauseProducing()
        for _, answer, _ in self.key_value.writes:
            answer([RESULT])
        self.network.flush()
        return server

    def test_follower_reads(self):
        """A follower that reads within the time limit of requests gets all results."""
        server = self.block()
        self.network.advance(4, step=1)
        server.resumeProducing()
        self.network.flush()
        self.assertEqual(self.done, [(RESULT,)] * 4)

    def test_follower_has_stopped(self):
        """The leader reads no further requests meanwhile. After that time it frees the results."""
        server = self.block()
        self.assertTrue(server.reading_paused)
        self.totals.account.resize(10**6)
        self.network.advance(6, step=1)
        self.assertTrue(server.closing)
        self.assertEqual(self.totals.account.held_bytes(), 0)

    def test_follower_reads_slowly(self):
        """Results that have waited beyond the time limit are dropped, since they would delay all later writes."""
        self.forward(*[READING] * 4)
        server = self.server_connection()
        server.pauseProducing()
        self.patch(server, "_max_group_bytes", 1)
        write = server.transport.write
        slow = self.patch(server.transport, "write", lambda data: (write(data), server.pauseProducing()))
        for _, answer, _ in self.key_value.writes:
            answer([RESULT])
        self.network.advance(3, step=1)
        server.resumeProducing()
        self.network.advance(3, step=1)
        slow.restore()
        server.resumeProducing()
        self.network.flush()
        self.assertEqual(self.done[0], (RESULT,))
        self.assertEqual([type(each) for each in self.done[1:]], [WriteTimeout] * 3)
        self.assertEqual((server.closing, server.reading_paused, server._outstanding), (False, False, 0))

    def test_short_pauses(self):
        """A follower that has stopped reading once, with few results, has the whole time again after it has read."""
        self.forward(put(b"k", b""))
        self.key_value.commit()
        self.network.flush()
        self.done.clear()
        self.server_connection().pauseProducing()
        self.network.advance(6, step=1)
        self.server_connection().resumeProducing()
        self.test_follower_reads()

    def test_much_memory(self):
        """The results count in a large account too: with an engine, each has its own copy of the values."""
        self.totals.account.resize(2 * 2**30)
        self.block()
        self.assertEqual(self.totals.account.responses.used_bytes(), 16_024)  # with their position

    def test_little_memory(self):
        """If memory is short, the results count in the account, so that further ones wait. They are not discarded."""
        self.totals.account.resize(10_000)
        server = self.block()
        self.assertEqual(self.totals.account.responses.used_bytes(), 16_024)  # with their position
        server.resumeProducing()
        self.network.flush()
        self.assertEqual(self.done, [(RESULT,)] * 4)
        self.assertEqual(self.totals.account.held_bytes(), 0)
