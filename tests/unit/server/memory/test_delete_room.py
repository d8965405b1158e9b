"""Followers report their room for deleted records, and the leader combines those of unequal voters."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import BadRequest, NotFound
from raftkv.server.memory.delete_room import REPORT_DELETE_ROOM, DeleteRoom, DeleteRooms
from tests.unit.server.fakes import FakeNode

OWN = DeleteRoom("a", 50, 20, 90, 30, 2, 60)
SMALL = DeleteRoom("b", 40, 10, 80, 25, 7, 45)


class RoomsTestCase(SynchronousTestCase):
    def setUp(self):
        self.node, self.clock, self.own, self.address, self.sent = FakeNode(), Clock(), OWN, "b:1", []
        self.peers = {"b": SimpleNamespace(recent_active=False)}
        self.node.progress = lambda: self.peers
        self.node.configuration = SimpleNamespace(members={*"abcd"}, voters={*"abc"}, outgoing_voters=set())
        self.rooms = DeleteRooms(
            node=self.node,
            own=lambda: self.own,
            leader_rpc_addr=lambda: self.address,
            call=self.call,
            seconds=self.clock.seconds,
        )
        self.report = self.rooms.calls()[REPORT_DELETE_ROOM]

    def call(self, *arguments):
        self.sent.append(arguments)
        self.answer = Deferred()
        return self.answer

    def least(self, *reports, after=0):
        for room in reports:
            self.report(room._asdict())
        self.clock.advance(after)
        self.rooms.tick()
        return self.rooms.least


class LeaderTests(RoomsTestCase):
    def test_each_figure(self):
        """The worst of each figure counts, whichever voter has it."""
        rooms = DeleteRoom("b", 40, 21, 99, 25, 1, 70), DeleteRoom("c", 55, 22, 80, 35, 9, 65)
        self.assertEqual(self.least(*rooms), DeleteRoom("b", 40, 20, 80, 25, 9, 60))
        self.assertEqual((self.rooms.own, self.sent), (OWN, []))

    def test_name(self):
        """Of voters that keep the same, the one that is nearest to its limit is named."""
        self.assertEqual(self.least(OWN._replace(node_id="b", most_bytes=91)).node_id, "a")

    def test_without_engine(self):
        """A leader without an engine has no bound until a voter reports one."""
        self.own = None
        self.assertEqual(
            [self.least(), self.least(SMALL._replace(node_id="d")), self.least(SMALL)], [None, None, SMALL]
        )
        self.assertIsNone(self.rooms.own)

    def test_learner_and_outgoing_voter(self):
        """A member counts only while it votes, also in the old half of a joint configuration."""
        self.assertEqual(self.least(SMALL._replace(node_id="d")), OWN)
        self.node.configuration.outgoing_voters.add("d")
        self.assertEqual(self.least().node_id, "d")

    def test_stranger(self):
        """The report of a node that is no member is not kept."""
        self.least(SMALL._replace(node_id="e"))
        self.node.configuration.voters.add("e")
        self.assertEqual(self.least(), OWN)

    def test_down(self):
        """After ten seconds, a silent voter is down. It keeps its room, but no delete waits for its commit."""
        self.assertEqual((self.least(SMALL, after=9), self.rooms.is_down("b")), (SMALL, False))
        for seconds in (1, 1000):
            self.assertEqual(self.least(after=seconds), SMALL._replace(unfreed_bytes=OWN.unfreed_bytes))
        self.assertEqual([*map(self.rooms.is_down, "ab")], [False, True])
        self.assertEqual((self.least(SMALL), self.rooms.is_down("b")), (SMALL, False))

    def test_forgotten(self):
        """The old report of a voter that answers, or that is no peer, is forgotten."""
        self.peers["b"].recent_active = True
        self.least(SMALL, SMALL._replace(node_id="c"), after=10)
        self.assertEqual((self.least(), self.rooms.is_down("b")), (OWN, False))

    def test_malformed(self):
        """A report needs a name, and sizes that are whole and not negative."""
        for wrong in ({"node_id": 1}, {"kept_bytes": -1}, {"most_bytes": 1.0}, {"unfreed_bytes": None}):
            self.assertRaises(BadRequest, self.report, SMALL._asdict() | wrong)


class FollowerTests(RoomsTestCase):
    def setUp(self):
        super().setUp()
        self.node.follow("b")

    def reports(self, after=0):
        self.least(after=after)
        return len(self.sent)

    def test_own_room(self):
        """A follower uses and reports only its own room, and ignores a leader's refusal."""
        self.assertEqual((self.least(SMALL), self.sent), (OWN, [("b:1", REPORT_DELETE_ROOM, OWN._asdict())]))
        self.answer.errback(NotFound())
        self.successResultOf(self.answer)

    def test_repeats(self):
        """A report is repeated after five seconds, in a new term, and when it changes."""
        self.assertEqual([self.reports(), self.reports(4), self.reports(1), self.reports()], [1, 1, 2, 2])
        self.node.current_term += 1
        self.assertEqual(self.reports(), 3)
        self.own = OWN._replace(unfreed_bytes=0)
        self.assertEqual(self.reports(), 4)

    def test_nothing_to_send(self):
        """A report needs a room, a leader and its address, and is sent as soon as all are known."""
        counts = []
        for known in ((None, "b", "b:1"), (OWN, None, "b:1"), (OWN, "b", ""), (OWN, "b", "b:1")):
            self.own, self.node.leader, self.address = known
            counts.append(self.reports())
        self.assertEqual(counts, [0, 0, 0, 1])
