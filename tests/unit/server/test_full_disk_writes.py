"""Writes that are refused or accepted while disks are full (B50)."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import DiskFull, Overloaded
from raftkv.kvstore import commands
from raftkv.kvstore.commands import (
    compact,
    compare,
    delete,
    delete_range,
    expire,
    expire_sessions,
    fenced,
    get,
    grant,
    in_session,
    increment,
    keepalive,
    lock,
    put,
    range_of,
    revoke,
    transaction,
    unlock,
)
from raftkv.server.requests.write_batches import needs_room
from tests.unit.server.proposals_test_case import ProposalsTestCase

FRUGAL = (
    delete(b"k"),
    delete_range(b"a", b"b"),
    compact(3),
    keepalive(1),
    revoke(1),
    expire(10),
    expire_sessions(10),
    unlock(b"l", token=1),
    transaction([compare(0, 0, b"k", b"v")], [delete(b"k"), get(b"k")], [range_of(b"a", b"b", 1)]),
)
WASTEFUL = (
    put(b"k", b""),
    increment(b"k", 1),
    grant(1000),
    lock(b"l", ttl_ms=1000),
    transaction([], [delete(b"k")], [put(b"k", b"v")]),
    transaction([], [transaction([], [put(b"k", b"v")])]),
)


class NeedsRoomTests(SynchronousTestCase):
    """Which commands make the state larger."""

    def test_commands(self) -> None:
        """Deletes, releases and keepalives need no space; all other commands do, however they are wrapped."""
        for frugal in FRUGAL:
            for command in (frugal, in_session(b"c", 1, frugal), in_session(b"c", 1, fenced(b"l", 1, frugal))):
                self.assertFalse(needs_room([command]), command)
        for wasteful in WASTEFUL:
            for command in (wasteful, in_session(b"c", 1, wasteful), fenced(b"l", 1, wasteful)):
                self.assertTrue(needs_room([command]), command)
        self.assertTrue(needs_room([delete(b"k"), put(b"k", b"v")]))
        self.assertFalse(needs_room([]))

    def test_every_command(self) -> None:
        """Every command is classified."""
        codes = {
            value
            for name, value in vars(commands).items()
            if name in ("PUT", "DELETE", "DELETE_RANGE", "TXN", "INCREMENT", "COMPACT", "GRANT", "KEEPALIVE")
            or name in ("REVOKE", "EXPIRE", "EXPIRE_SESSIONS", "LOCK", "UNLOCK")
        }
        self.assertEqual(
            {command[0] for command in (*FRUGAL, *WASTEFUL)},
            codes,
            "each command needs an example in FRUGAL or WASTEFUL of tests/unit/server/test_full_disk_writes.py",
        )


class LeaderTests(ProposalsTestCase):
    """A leader that accepts no write that needs space."""

    def setUp(self) -> None:
        super().setUp()
        self.node.cluster_lacks_room = True

    def test_refused_at_the_door(self) -> None:
        """A write that needs space is refused as not applied, without a log entry."""
        self.submit("x")
        self.submit("both", delete(b"a"), put(b"b", b"v"))
        self.proposals.gather()
        self.assertEqual(self.node.log, [])
        for name in ("x", "both"):
            self.assertIsInstance(self.answers[name], DiskFull)
            self.assertEqual(self.answers[name].outcome, "not_applied")
        self.assertEqual(self.proposals.pending_commands, 0)

    def test_what_frees_room(self) -> None:
        """A write that needs no space is proposed, even if one that does arrived in the same turn."""
        self.submit("x")
        self.submit("d", delete(b"d"))
        self.submit("e", in_session(b"c", 1, delete(b"e")))
        self.proposals.gather()
        (entry,) = self.node.log
        self.assertEqual(self.node.needed_room, [False])
        self.commit(entry)
        self.assertEqual([self.answers[name] for name in "de"], [[(0, 0, False)], [(0, 0, False)]])

    def test_core_refuses(self) -> None:
        """If the core refuses even a write that needs no space, the client gets an error that it repeats."""
        self.node.refusal = DiskFull()
        self.submit("d", delete(b"d"))
        self.proposals.gather()
        self.assertIsInstance(self.answers["d"], Overloaded)
        self.proposals.checkpoint()
        self.assertEqual(self.node.log, [])

    def test_room_again(self) -> None:
        """All writes are accepted when there is space again."""
        self.submit("x")
        self.proposals.gather()
        self.node.cluster_lacks_room = False
        self.submit("y")
        self.proposals.gather()
        self.assertEqual((len(self.node.log), self.node.needed_room), (1, [True]))


class FollowerTests(ProposalsTestCase):
    """A follower whose leader has a full disk."""

    def setUp(self) -> None:
        super().setUp()
        self.node.follow("b")

    def test_one_request_for_one_outcome(self) -> None:
        """A write that needs no space succeeds alone if it was refused with one that does."""
        self.submit("x")
        self.submit("d", delete(b"d"))
        self.proposals.gather()
        (_, sent, answer) = self.forwarder.sent.pop()
        self.assertEqual(len(sent), 2)
        answer(DiskFull())
        self.assertEqual(self.answers, {})
        (_, _, answer_put), (_, sent, answer_delete) = self.forwarder.sent
        self.assertEqual(list(sent), [delete(b"d")])
        answer_put(DiskFull())
        answer_delete([(0, 5, True)])
        self.assertIsInstance(self.answers["x"], DiskFull)
        self.assertEqual((self.answers["d"], len(self.forwarder.sent)), ([(0, 5, True)], 2))
