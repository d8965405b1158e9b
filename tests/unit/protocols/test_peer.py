"""The Raft port: handshake, delivery, reconnection, and dropped messages."""

import dataclasses
import random

from twisted.internet.error import ConnectionDone, ConnectionLost, TCPTimedOutError
from twisted.python.failure import Failure
from zope.interface.verify import verifyObject

from raftkv.interfaces import IPeerTransport, Standing
from raftkv.protocols.framing import FrameLimits
from raftkv.protocols.handshake import HELLO, Hello, Purpose, encode_hello
from raftkv.protocols.raft_port.raft_codec import MAX_ENTRIES, encode
from raftkv.protocols.raft_port.state_probe import probe_state
from raftkv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Entry,
    EntryKind,
    Heartbeat,
    InstallSnapshot,
    ReadIndexRequest,
    SnapshotMeta,
)
from tests import marks
from tests.unit.protocols.peer_test_case import SETTINGS, PeerTestCase, RawDialer, hello, members

from .support import identity, warnings


def heartbeat(sender: str, to: str, commit_index: int = 1) -> Heartbeat:
    """Return a message."""
    return Heartbeat(term=1, sender=sender, to=to, commit_index=commit_index)


class DeliveryTests(PeerTestCase):
    """Messages between members."""

    def test_interface(self) -> None:
        """The service provides the interface of the driver's transport."""
        verifyObject(IPeerTransport, self.node("a"))

    def test_messages_arrive_in_order(self) -> None:
        """Messages arrive in order, with the node ids of the handshake, whatever ids the sender gives."""
        self.cluster("a", "b")
        sent = [heartbeat("a", "b", number) for number in range(10)]
        self.nodes["a"].send(sent)
        self.network.flush()
        self.assertEqual(self.receivers["b"].messages, sent)
        self.nodes["a"].send([heartbeat("somebody", "b")])
        self.network.flush()
        self.assertEqual(self.receivers["b"].messages[-1].sender, "a")

    def test_one_write_for_each_peer(self) -> None:
        """All messages of one call to one member are sent in one write, and none to the node itself."""
        self.cluster("a", "b", "c")
        writes: list[tuple[str, int]] = []
        for peer, connection in self.nodes["a"]._incoming.items():
            connection.transport.write = lambda data, peer=peer: writes.append((peer, data.count(b"\n")))
        self.nodes["a"].send([heartbeat("a", to, 1) for to in "bcabcb"])
        self.assertEqual(sorted(writes), [("b", 3), ("c", 2)])

    def test_many_small_entries(self) -> None:
        """An AppendEntries with more entries than an array may have arrives in parts."""
        self.cluster("a", "b")
        entries = tuple(Entry(index=i, term=1, kind=EntryKind.NOOP, payload=b"") for i in range(1, 3 * MAX_ENTRIES + 2))
        self.nodes["a"].send(
            [
                AppendEntries(
                    term=1, sender="a", to="b", prev_log_index=0, prev_log_term=0, leader_commit=0, entries=entries
                )
            ]
        )
        self.network.flush()
        arrived = self.receivers["b"].messages
        self.assertEqual([entry.index for part in arrived for entry in part.entries], [e.index for e in entries])

    def test_identities(self) -> None:
        """Each side reports the other's identity once, and again after a new incarnation or address."""
        self.cluster("a", "b")
        self.assertEqual(dict(self.nodes["a"].known_peers()), {"b": identity("b")})
        self.assertEqual(dict(self.nodes["b"].known_peers()), {"a": identity("a")})
        self.assertEqual(len(self.learned), 2)
        self.assertEqual(self.nodes["a"].connected_peers(), {"b"})

    def test_nothing_after_stop(self) -> None:
        """A stopped service delivers nothing, and can be started again."""
        self.cluster("a", "b")
        stopped = self.nodes["b"].stopService()
        self.network.flush()
        self.successResultOf(stopped)
        self.assertEqual(self.receivers["b"].unreachable, [])
        self.assertEqual(self.receivers["a"].unreachable, ["b"])
        self.nodes["b"].startService()
        self.network.advance(2)
        self.nodes["a"].send([heartbeat("a", "b")])
        self.nodes["b"].send([heartbeat("b", "a")])
        self.network.flush()
        self.assertEqual(self.receivers["b"].messages, [heartbeat("a", "b")])
        self.assertEqual(self.receivers["a"].messages, [heartbeat("b", "a")])

    def test_answer_to_a_stranger(self) -> None:
        """A node that joins can answer a leader that is missing in its own configuration, as long as the leader is
        connected."""
        self.node("new")
        self.node("leader").set_members(members("leader", "new"))
        self.network.advance(1)
        self.nodes["leader"].send([heartbeat("leader", "new")])
        self.network.flush()
        self.nodes["new"].send([heartbeat("new", "leader")])
        self.network.advance(0.2)
        self.nodes["new"].send([heartbeat("new", "leader", 2)])
        self.network.flush()
        self.assertEqual(self.receivers["leader"].messages, [heartbeat("new", "leader", 2)])
        self.nodes["leader"].set_members(members("leader"))
        self.network.flush()
        self.assertEqual(self.nodes["new"].connected_peers(), frozenset())

    def test_members_change(self) -> None:
        """Connections follow the configuration: removed members are disconnected, and changed addresses are dialed."""
        self.cluster("a", "b", "c")
        self.nodes["a"].set_members(members("a", "c", c="elsewhere:raft"))
        self.network.advance(0.2)
        self.assertEqual(self.nodes["a"].connected_peers(), {"c"})
        self.assertIn("elsewhere:raft", self.network.attempts)
        self.nodes["a"].set_members(members("a", "b", "c"))
        self.network.advance(0.2)
        self.assertEqual(self.nodes["a"].connected_peers(), {"b", "c"})

    def test_member_moved(self) -> None:
        """A member that restarts at another address is dialed there, until the configuration changes its address."""
        self.cluster("a", "b")
        stopped = self.nodes["b"].stopService()
        self.network.flush()
        self.successResultOf(stopped)
        self.network.advance(1)
        moved = dataclasses.replace(identity("b"), raft_addr="new:raft")
        self.node("new", who=moved).set_members(members("a", "b"))
        self.network.advance(2)
        self.nodes["a"].send([heartbeat("a", "b")])
        self.network.flush()
        self.assertEqual(self.receivers["new"].messages, [heartbeat("a", "b")])
        self.nodes["a"].set_members(members("a", "b", b="third:raft"))
        self.network.advance(1)
        self.assertIn("third:raft", self.network.attempts)

    def test_answers_of_another_incarnation(self) -> None:
        """B24: a response counts only if it comes from the incarnation in the configuration."""
        self.cluster("a", "b")
        configuration = members("a", "b")
        of_another = dataclasses.replace(configuration.members["b"], incarnation="another")
        self.nodes["a"].set_members(
            dataclasses.replace(configuration, members={**configuration.members, "b": of_another})
        )
        self.network.flush()
        answer = AppendEntriesResponse(term=1, sender="b", to="a", success=True, match_index=9)
        request = ReadIndexRequest(term=1, sender="b", to="a", context=1)  # it counts like a response
        self.nodes["b"].send([answer, request, heartbeat("b", "a")])
        self.network.flush()
        self.assertEqual(self.receivers["a"].messages, [heartbeat("b", "a")])

    def test_former_member_displaces_nobody(self) -> None:
        """B23: a removed node that still runs does not replace the connection of the new member with its name. Before
        there is one, it is the peer of this name."""
        self.cluster("a", "b")
        of_another = dataclasses.replace(members("b").members["b"], incarnation="another")
        configuration = dataclasses.replace(members("a", "b"), members={**members("a").members, "b": of_another})
        former = self.dial("a", hello("b"))
        self.nodes["a"].set_members(configuration)
        newer = dataclasses.replace(identity("b"), incarnation="another")
        member = self.dial("a", encode_hello(Hello(identity=newer, purpose=Purpose.RAFT)))
        self.assertEqual((former.lost, member.lost), (True, False))
        former = self.dial("a", hello("b"))
        self.assertEqual((former.lost, member.lost), (False, False))
        self.assertEqual(self.nodes["a"].known_peers()["b"].incarnation, "another")

    def test_nothing_for_another_incarnation(self) -> None:
        """B24: messages for a member are not sent to a node with its name and another data directory."""
        self.cluster("a", "b")
        configuration = members("a", "b")
        for incarnation, reached in (("another", False), ("inc-b", True), ("", True)):
            named = dataclasses.replace(configuration.members["b"], incarnation=incarnation)
            self.nodes["a"].set_members(
                dataclasses.replace(configuration, members={**configuration.members, "b": named})
            )
            self.network.advance(2)
            self.receivers["b"].messages.clear()
            self.nodes["a"].send([heartbeat("a", "b")])
            self.network.flush()
            self.assertEqual(self.receivers["b"].messages, [heartbeat("a", "b")] if reached else [], incarnation)

    def test_asked(self) -> None:
        """B24: a node reports that it has state after its first term. Before that, it cannot know for a node that it
        has not met."""
        self.cluster("a")
        configuration = members("a", "b")
        for term, met, holds in ((0, "draft", False), (0, "former", None), (0, "", None), (3, "draft", True)):
            self.terms["a"] = term
            named = dataclasses.replace(configuration.members["b"], incarnation=met)
            self.nodes["a"].set_members(
                dataclasses.replace(configuration, members={**configuration.members, "b": named})
            )
            asked = probe_state(
                self.network.client("a:raft"),
                peer="a",
                identity=dataclasses.replace(identity("b"), incarnation="draft"),
                clock=self.clock,
                limits=FrameLimits(),
                warnings=warnings(self.clock)[1],
            )
            self.network.flush()
            self.assertEqual(self.successResultOf(asked), Standing(identity=identity("a"), holds=holds))
        self.assertEqual(self.nodes["a"].known_peers(), {})

    def test_left(self) -> None:
        """B7: a removed node receives nothing, sends nothing, and is not reported as a peer."""
        self.cluster("a", "b")
        self.nodes["b"].leave()
        self.network.advance(2)
        self.assertEqual((self.nodes["a"].connected_peers(), self.nodes["b"].connected_peers()), (frozenset(),) * 2)
        self.nodes["a"].send([heartbeat("a", "b")])
        self.nodes["b"].send([heartbeat("b", "a")])
        self.network.advance(1)
        self.assertEqual((self.receivers["a"].messages, self.receivers["b"].messages), ([], []))


class EndedProcessTests(PeerTestCase):
    """Closed connections that show the end of a process."""

    def closed(self, name: str) -> list[str]:
        """Return the members whose end a node has reported."""
        return self.receivers[name].closed

    def test_process_ends(self) -> None:
        """A member that closes both connections is reported once."""
        self.cluster("a", "b", "c")
        self.nodes["b"].stopService()
        self.network.flush()
        self.assertEqual((self.closed("a"), self.closed("b"), self.closed("c")), (["b"], [], ["b"]))
        self.network.advance(5)
        self.assertEqual(self.closed("a"), ["b"])

    def test_one_of_two(self) -> None:
        """A member that has closed one of its two connections, in either direction, is not reported."""
        self.cluster("a", "b")
        for _ in range(3):
            self.network.cut("b:raft")
            self.network.advance(1)
            self.network.cut("a:raft")
            self.network.advance(1)
        self.assertEqual((self.closed("a"), self.closed("b")), ([], []))

    def test_both_reset(self) -> None:
        """Two connections that are reset look like the end of a process, and are reported each time."""
        self.cluster("a", "b")
        for count in range(1, 4):
            self.network.cut("b:raft")
            self.network.cut("a:raft")
            self.assertEqual((self.closed("a"), self.closed("b")), (["b"] * count, ["a"] * count))
            self.network.advance(1)

    def test_not_our_own_doing(self) -> None:
        """A member is not reported if this node has closed the connections."""
        self.cluster("a", "b")
        self.nodes["a"]._incoming["b"].abort()
        self.nodes["a"].set_members(members("a"))
        self.network.flush()
        self.assertEqual((self.closed("a"), self.closed("b")), ([], ["a"]))

    def test_time_out(self) -> None:
        """A connection that ends by a timeout or a TLS error is not reported."""
        for error, told in ((TCPTimedOutError(), []), (ConnectionLost(), ["b"]), (ConnectionDone(), ["b"])):
            self.setUp()
            self.cluster("a", "b")
            self.network.cut("b:raft")
            self.nodes["a"]._incoming["b"].connectionLost(Failure(error))
            self.assertEqual(self.closed("a"), told)
            self.stop_all()

    def test_never_good(self) -> None:
        """A member that refuses connections, or closes them before the handshake, is not reported."""
        self.node("a").set_members(members("a", "b"))
        self.network.advance(3)
        self.dial("a").transport.loseConnection()
        self.dial("a", hello("b", cluster_id="another"))
        self.network.advance(3)
        self.assertEqual(self.closed("a"), [])

    def test_somebody_of_that_name(self) -> None:
        """A node with a member's name and another data directory is not reported."""
        self.node("a")
        of_another = dataclasses.replace(members("b").members["b"], incarnation="another")
        self.nodes["a"].set_members(
            dataclasses.replace(members("a", "b"), members={**members("a").members, "b": of_another})
        )
        stranger = self.dial("a", hello("b"))
        stranger.transport.loseConnection()
        self.network.flush()
        self.assertEqual(self.closed("a"), [])


class ReconnectTests(PeerTestCase):
    """Broken connections."""

    def test_quick_return(self) -> None:
        """A lost connection is restored within a heartbeat, however many were lost before."""
        self.cluster("a", "b")
        for count in range(1, 11):
            self.network.cut("b:raft")
            self.assertEqual(self.receivers["a"].unreachable, ["b"] * count)
            self.network.advance(0.1)
            self.assertEqual(self.nodes["a"].connected_peers(), {"b"})

    def test_dead_member(self) -> None:
        """A member that is down is reported once, and dialed at least once a second, but not in a loop."""
        self.node("a").set_members(members("a", "b"))
        for _ in range(5):
            self.nodes["a"].send([heartbeat("a", "b")])
        self.assertEqual(self.receivers["a"].unreachable, ["b"])
        before = len(self.network.attempts)
        self.network.advance(10)
        self.assertTrue(10 <= len(self.network.attempts) - before <= 30, len(self.network.attempts))
        self.node("b")
        self.network.advance(1.1)
        self.assertEqual(self.nodes["a"].connected_peers(), {"b"})

    def test_sign_of_life(self) -> None:
        """A member that connects after a long absence is dialed at once, without the delay between attempts."""
        self.node("a").set_members(members("a", "b"))
        self.network.advance(30)
        self.node("b").set_members(members("a", "b"))
        self.network.advance(0.06)
        self.assertEqual(self.nodes["b"].connected_peers(), {"a"})
        self.assertEqual(self.nodes["a"].connected_peers(), {"b"})

    def test_unreachable_again(self) -> None:
        """Each loss of a good connection is reported once."""
        self.cluster("a", "b")
        for _ in range(3):
            self.network.cut("b:raft")
            self.nodes["a"].send([heartbeat("a", "b")] * 3)
            self.network.advance(1)
        self.assertEqual(self.receivers["a"].unreachable, ["b"] * 3)

    def test_bounded_backlog(self) -> None:
        """Unsent messages above the limit are dropped, and reported once. Sending continues after the member has read
        everything."""
        self.cluster("a", "b")
        link = self.nodes["a"]._links.by_peer["b"]
        connection = link.connection
        assert connection is not None
        written: list[bytes] = []
        connection.transport.write = written.append
        connection.pauseProducing()
        self.nodes["a"]._incoming["b"].pauseProducing()
        for _ in range(1000):
            self.nodes["a"].send([heartbeat("a", "b")])
        self.assertTrue(1000 < sum(map(len, written)) < 1100)
        self.assertEqual(self.receivers["a"].unreachable, ["b"])
        connection.resumeProducing()
        self.nodes["a"].send([heartbeat("a", "b")])
        self.assertEqual(self.receivers["a"].unreachable, ["b"])
        self.assertTrue(sum(map(len, written)) < 1120)


class HandshakeTests(PeerTestCase):
    """The handshake."""

    def test_first_message_is_no_hello(self) -> None:
        """A first message that is not a hello closes the connection, with one log line and no response."""
        good = hello("b")
        for wrong in (
            encode(heartbeat("b", "a")),
            5,
            None,
            (),
            good[:10],
            (True, *good[1:]),
            (False, *good[1:]),
            (HELLO, "raft", *good[2:]),
            (*good[:2], 2, 1, *good[4:]),
            (*good[:2], True, True, *good[4:]),
            (*good[:4], "cheese", *good[5:]),
            (*good[:6], "", *good[7:]),
            (*good[:6], b"b", *good[7:]),
            (*good[:6], "b" * 10_000, *good[7:]),
            (*good[:11], -1),
            hello("b", purpose=Purpose.CLIENT),
            hello("b", purpose=Purpose.NODE),
        ):
            node = self.node("a")
            dialer = self.dial("a", wrong)
            self.assertTrue(dialer.lost, wrong)
            self.assertEqual(dialer.messages, [], wrong)
            self.assertEqual(len(self.lines["a"].events), 1, self.lines["a"].texts())
            node.stopService()
            self.network.flush()

    def test_longer_hello(self) -> None:
        """The hello of a later version may have more elements."""
        self.node("a")
        self.assertFalse(self.dial("a", (*hello("b"), "more")).lost)

    def test_foreign_cluster(self) -> None:
        """A node of another cluster gets the reason, and is logged once; its messages do not reach Raft."""
        self.node("a")
        dialer = self.dial("a", hello("b", cluster_id="other"), encode(heartbeat("b", "a")))
        self.assertTrue(dialer.lost)
        self.assertEqual([message[0] for message in dialer.messages], [1])
        self.assertIn("cluster", dialer.messages[0][1])
        self.assertEqual((self.receivers["a"].messages, len(self.lines["a"].events)), ([], 1))
        self.assertTrue(self.dial("a", hello("b", cluster_id="")).lost)

    def test_old_release(self) -> None:
        """B106: a node of 0.11.0 or older is refused with the cause, whichever side dials."""
        self.node("a")
        dialer = self.dial("a", hello("b", max_version=5))
        self.assertTrue(dialer.lost)
        self.assertIn("0.11.0 or older (protocol version 5) is not supported; stop all nodes", dialer.messages[0][1])
        self.assertEqual(self.dial("a", hello("b")).messages[0][2], 1, "or the old node would refuse first")

    def test_offered_version(self) -> None:
        """A node offers a higher version than 0.12.0, and accepts both that release and one that requires its own."""
        self.node("a")
        self.assertEqual(self.dial("a", hello("b", max_version=6)).messages[0][2:4], (1, 7))
        self.assertFalse(self.dial("a", hello("b", min_version=7, max_version=8)).lost)

    def test_incompatible_version(self) -> None:
        """A node with unsupported protocol versions gets the reason before its connection is closed."""
        self.node("a")
        dialer = self.dial("a", hello("b", min_version=8, max_version=9))
        self.assertTrue(dialer.lost)
        self.assertIn("versions 8 to 9", dialer.messages[0][1])
        self.assertFalse(self.dial("a", hello("b", min_version=1, max_version=9)).lost)

    @marks.long
    def test_refused_dialer(self) -> None:
        """A member that refuses connections is dialed again with growing delays, and a limited number of log lines."""
        self.node("b", who=identity("b", "other"))
        self.node("a").set_members(members("a", "b"))
        self.network.advance(60)
        self.assertTrue(60 <= len(self.network.attempts) <= 130, len(self.network.attempts))
        self.assertLessEqual(len(self.lines["a"].events), 40)
        self.assertEqual(self.nodes["a"].connected_peers(), frozenset())

    def test_wrong_member(self) -> None:
        """A connection to an address with another node does not count as one to the member."""
        self.node("c")
        self.node("a").set_members(members("a", "b", b="c:raft"))
        self.network.advance(1)
        self.assertEqual(self.nodes["a"].connected_peers(), frozenset())
        self.nodes["a"].send([heartbeat("a", "b")])
        self.network.flush()
        self.assertEqual(self.receivers["c"].messages, [])

    def test_ourselves(self) -> None:
        """A node with the name of this node is refused."""
        self.node("a")
        self.assertTrue(self.dial("a", hello("a")).lost)

    def test_silent_connection(self) -> None:
        """B70: a connection without a hello is closed after the time limit."""
        self.node("a")
        dialer = self.dial("a")
        self.network.advance(SETTINGS.limits.hello_seconds - 0.1)
        self.assertFalse(dialer.lost)
        self.network.advance(0.2)
        self.assertTrue(dialer.lost)

    def test_too_many_connections(self) -> None:
        """B70: connections above the limit are closed at once."""
        self.node("a")
        dialers = [self.dial("a") for _ in range(SETTINGS.max_connections)]
        self.assertFalse(any(dialer.lost for dialer in dialers))
        before = len(self.network.pumps)
        dialer = RawDialer(self.clock)
        factory = type("Factory", (), {"buildProtocol": lambda _, address: dialer})()
        self.failureResultOf(self.network.client("a:raft").connect(factory))
        self.assertEqual(len(self.network.pumps), before)

    def test_newest_connection_counts(self) -> None:
        """A second connection of a member replaces the first, which must be dead."""
        self.node("a")
        first = self.dial("a", hello("b"))
        second = self.dial("a", hello("b"))
        self.assertEqual((first.lost, second.lost), (True, False))


class HostileMemberTests(PeerTestCase):
    """Malformed messages after the handshake."""

    def test_snapshot_without_file(self) -> None:
        """An InstallSnapshot that arrives as a message, without a file, does not reach Raft."""
        self.node("a")
        meta = SnapshotMeta(index=9, term=1, configuration=members("a", "b"), configuration_index=0)
        dialer = self.dial("a", hello("b"), encode(InstallSnapshot(term=1, sender="b", to="a", snapshot=meta)))
        self.assertTrue(dialer.lost)
        self.assertEqual(self.receivers["a"].messages, [])

    def test_garbage_behind_the_hello(self) -> None:
        """B72: pickled data closes the connection, and the node continues."""
        self.node("a")
        for seed in range(50):
            chance = random.Random(seed)
            dialer = self.dial("a", hello("b"))
            dialer.transport.write(b"\x80\x04cposix\nsystem\n(S'true'\ntR." if seed == 0 else chance.randbytes(300))
            self.network.flush()
            self.network.advance(SETTINGS.limits.partial_message_seconds, step=1)
            self.assertTrue(dialer.lost, seed)
        self.assertEqual(self.receivers["a"].messages, [])
        self.assertLessEqual(len(self.lines["a"].events), 200)
        self.assertFalse(self.dial("a", hello("b")).lost)

    def test_nonsense_for_an_address(self) -> None:
        """A node that sends an invalid address gets no messages. Neither this nor an invalid address in the
        configuration stops this node."""
        node = self.node("a")
        stranger = dataclasses.replace(identity("x"), raft_addr="nonsense")
        self.dial("a", encode_hello(Hello(identity=stranger, purpose=Purpose.RAFT)), encode(heartbeat("x", "a")))
        self.assertEqual(len(self.receivers["a"].messages), 1)
        node.send([heartbeat("a", "x")])
        node.set_members(members("a", "b", "c", b="nonsense"))
        self.node("c")
        node.send_snapshot("b")
        self.network.advance(1)
        self.assertEqual(self.receivers["a"].snapshots, [("b", 0, False)])
        self.assertEqual(node.connected_peers(), {"c"})
