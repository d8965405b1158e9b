"""The callback of a request starts further requests, as a connection with pipelined requests does."""

from itertools import product

from raftkv.errors import RaftKVError
from raftkv.interfaces import Position
from raftkv.interfaces.watches import WatchRequest
from raftkv.kvstore.commands import lock, put
from tests import marks
from tests.unit.server.trio import NAMES, TrioTestCase

TIER = marks.long

KINDS = ("read", "stale_read", "write", "lock", "watch")


class FirstOutcome:
    """Ends a watch at its first event, and reports that or its error."""

    def __init__(self, replica, done):
        self.ended = done
        self._watch = replica.watch(WatchRequest(), self)
        self._watch.begin()

    def begun(self, revision):
        pass

    def progress(self, revision):
        pass

    def changed(self, events, *, is_whole):
        self._watch.cancel()
        self.ended(None)
        return True


class FollowerTests(TrioTestCase):
    """Each kind of request is pending, and starts each kind when it ends. All get exactly one answer."""

    def choose(self, leader):
        return next(name for name in NAMES if name != leader)

    def setUp(self):
        super().setUp()
        self.leader = self.cluster.leader()
        self.name = self.choose(self.leader)
        self.node = self.replica(self.name)
        self.requests = []
        self.write(self.leader, lock(b"held", ttl_ms=3000))
        self.run_for(0.5)

    def start(self, kind, then=None):
        answers = []
        self.requests.append((kind, answers))

        def done(outcome):
            answers.append(outcome)
            if then:
                self.start(then)

        if kind == "write":
            self.node.write([put(b"k", b"%d" % len(self.requests))], done)
        elif kind == "lock":
            self.node.acquire(lock(b"held", ttl_ms=1000 + len(self.requests), wait_ms=4000), done)
        elif kind == "watch":
            FirstOutcome(self.node, done)
        else:
            self.node.barrier("stale" if kind == "stale_read" else "linearizable", done)

    def start_pairs(self):
        self.run_in(self.name, lambda: [self.start(*pair) for pair in product(KINDS, KINDS)])

    def start_all(self):
        """Leave requests in both stages: established, and just arrived."""
        self.start_pairs()
        self.run_for(0.5)
        self.start_pairs()

    def isolate(self, name):
        self.cluster.network.partition([name], [other for other in NAMES if other != name])

    def finish(self):
        """Return the kinds of requests that have failed."""
        self.run_for(25)
        self.cluster.network.heal()
        for number in range(3):  # for the watches
            self.run_for(6)
            self.write(self.stabilize(), put(b"last", b"%d" % number))
        self.run_for(6)
        self.assertIsNone(self.cluster.failure)
        self.assertEqual([each for each in self.requests if len(each[1]) != 1], [])
        return {kind for kind, [answer] in self.requests if isinstance(answer, RaftKVError)}

    def test_result(self):
        """The requests succeed."""
        self.start_all()
        self.assertEqual(self.finish(), set())

    def test_timeout(self):
        """The node is cut off."""
        self.start_all()
        self.isolate(self.name)
        self.assertLessEqual({"read", "write", "lock", "watch"}, self.finish())

    def test_timeout_while_lagging(self):
        """Reads wait for an entry that does not arrive, and the next ones for a later entry."""
        self.isolate(self.name)
        index, term, revision = self.node.position()
        self.node._parts.reads.reported(Position(index + 1, term + 1, revision))
        for then in KINDS:
            self.start("stale_read", then)
        self.node._parts.reads.reported(Position(index + 2, term + 1, revision))
        self.assertIn("stale_read", self.finish())

    def test_new_leader(self):
        """Leadership moves."""
        self.start_all()
        self.cluster.transfer_leadership(None)
        self.start_pairs()
        self.finish()
        self.assertNotEqual(self.cluster.leader(), self.leader)

    def test_stop(self):
        """The node stops."""
        self.start_all()
        self.cluster.stop(self.name)
        self.assertEqual(self.finish(), set(KINDS))


class LeaderTests(FollowerTests):
    """The same on the leader."""

    def choose(self, leader):
        return leader
