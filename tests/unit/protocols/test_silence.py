"""Connections between members that are slow, or dead without being closed."""

import dataclasses
from typing import Any

from twisted.internet.defer import Deferred

from raftkv.protocols import silence
from raftkv.protocols.framing import pack_lines
from raftkv.protocols.handshake import Hello, Purpose, encode_hello
from raftkv.protocols.raft_port.raft_codec import encode
from raftkv.raft.messages import AppendEntries, Entry, EntryKind, Heartbeat, HeartbeatResponse, RequestVote, TimeoutNow
from tests.unit.protocols.peer_test_case import PeerTestCase, hello, members
from tests.unit.protocols.support import ClientEndpoint, identity

HEARTBEAT = Heartbeat(term=1, sender="a", to="b", commit_index=0)
ENTRY = Entry(index=1, term=1, kind=EntryKind.COMMANDS, payload=bytes(100_000))
APPEND = AppendEntries(term=1, sender="a", to="b", prev_log_index=0, prev_log_term=0, leader_commit=0, entries=(ENTRY,))


class TwoMembersTestCase(PeerTestCase):
    """The connected members a and b."""

    def setUp(self) -> None:
        super().setUp()
        self.cluster("a", "b")
        self.network.attempts.clear()

    def hold(self, *directions: tuple[str, str]) -> list[bytes]:
        """Collect the writes of the "client" or "server" of the present connections to a node, instead of sending."""
        held: list[bytes] = []
        for name, side in directions:
            for address, pump in self.network.pumps:
                if address == f"{name}:raft":
                    getattr(pump, f"{side}IO").write = held.append
        return held

    def silence_a(self) -> None:
        self.hold(("b", "client"), ("a", "server"))

    def arrivals(self, *messages: Any) -> list[Any]:
        """Send messages from a, and return those that b receives."""
        self.receivers["b"].messages.clear()
        self.nodes["a"].send(messages)
        self.network.flush()
        return self.receivers["b"].messages


class RouteTests(TwoMembersTestCase):
    """The connection that a message takes."""

    def test_overtaking(self) -> None:
        """Heartbeats and votes do not wait for entries; the request to take over does."""
        held = self.hold(("b", "client"))
        vote = RequestVote(term=1, sender="a", to="b", last_log_index=0, last_log_term=0)
        take_over = TimeoutNow(term=1, sender="a", to="b")
        self.assertEqual(self.arrivals(APPEND, HEARTBEAT, take_over, vote), [HEARTBEAT, vote])
        self.assertEqual(held, [pack_lines([encode(APPEND), encode(take_over)])])

    def test_no_heartbeats_without_entries(self) -> None:
        """A leader that cannot dial a member sends nothing on the member's connection either."""
        self.network.aliases["b:raft"] = "nowhere:raft"
        self.network.cut("b:raft")
        self.assertEqual(self.arrivals(HEARTBEAT), [])

    def test_stuck_entries(self) -> None:
        """Heartbeats do not count while the direction that carries entries is silent."""
        self.patch(silence, "host_responds", lambda transport: True)
        self.hold(("b", "client"))
        self.network.advance(4)
        self.assertEqual(self.arrivals(HEARTBEAT), [])

    def test_other_node_of_that_name(self) -> None:
        """B24: a connection from another data directory than the one that this node has dialed gets no messages."""
        self.network.aliases["a:raft"], self.network.aliases["a2:raft"] = "nowhere:raft", "a:raft"
        other = dataclasses.replace(identity("b"), incarnation="another")
        dialer = self.dial("a2", encode_hello(Hello(identity=other, purpose=Purpose.RAFT)))
        self.assertEqual((self.arrivals(HEARTBEAT), dialer.messages[1:]), ([HEARTBEAT], []))

    def test_listeners(self) -> None:
        """A peer learns that a node has no listeners."""
        idle = HeartbeatResponse(term=1, sender="a", to="b", priority=50, has_listeners=False)
        self.assertEqual(self.arrivals(idle), [idle])


class SilenceTests(TwoMembersTestCase):
    """When a connection is dead."""

    def test_idle(self) -> None:
        """Idle connections stay, also after a pause of this process, and Raft sees no signs of life."""
        self.network.advance(10)
        self.clock.advance(100)
        self.network.advance(10)
        self.assertEqual((self.network.attempts, self.receivers["b"].messages), ([], []))

    def test_silent(self) -> None:
        """Silent connections are replaced after three seconds. That does not count as the end of the peer's process."""
        self.arrivals(APPEND, HEARTBEAT)
        self.silence_a()
        self.network.advance(2.9)
        self.assertEqual(self.network.attempts, [])
        self.network.advance(0.8)
        self.assertCountEqual(self.arrivals(APPEND, HEARTBEAT), [APPEND, HEARTBEAT])
        self.assertEqual(self.receivers["b"].closed, [])
        self.assertIn("nothing has arrived for 3 s", self.lines["b"].texts()[0])

    def test_paused_peer(self) -> None:
        """While the peer's host responds, the connections stay for a minute, and the problem is named."""
        self.patch(silence, "host_responds", lambda transport: True)
        self.silence_a()
        self.network.advance(58, step=0.5)
        self.assertEqual(self.network.attempts, [])
        self.assertIn("its process does not respond", self.nodes["b"].problems()["a"])
        self.network.advance(4)
        self.assertEqual(self.nodes["b"].problems(), {})

    def test_timeout_of_the_kernel(self) -> None:
        """The loss of a connection that has long been silent does not count as the end of the peer's process."""
        self.patch(silence, "host_responds", lambda transport: True)
        dialer = self.dial("b", hello("c"))
        self.network.advance(5)
        dialer.abort()
        self.network.flush()
        self.assertEqual(self.receivers["b"].closed, [])

    def test_slow_entry(self) -> None:
        """An entry arrives however long it takes, as long as its bytes keep coming."""
        dialer, data = self.dial("b", hello("c"), None), pack_lines([encode(APPEND)])
        for start in range(0, len(data), 5000):
            dialer.transport.write(data[start : start + 5000])
            self.network.advance(2, step=0.5)
        self.assertEqual([message.entries for message in self.receivers["b"].messages], [(ENTRY,)])

    def test_returned_peer(self) -> None:
        """If a peer replaces a connection that seemed open, the other one is dialed again after half the time."""
        self.silence_a()
        self.dial("b", hello("a"))
        self.network.advance(2.2)
        self.assertIn("a:raft", self.network.attempts)

    def test_attempts_that_time_out(self) -> None:
        """No delay follows an attempt that has waited for a second, so that the end of an outage is noticed soon."""
        times: list[float] = []

        def hang(*_: Any) -> Deferred[Any]:
            times.append(self.clock.seconds())
            return Deferred().addTimeout(1, self.clock)

        self.patch(ClientEndpoint, "connect", hang)
        self.nodes["a"].set_members(members("a", "b", "c"))
        self.network.advance(20.5, step=0.25)
        self.assertEqual(len(times), 21)
