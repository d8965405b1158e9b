"""How a node gets the id of its history, and compares it."""

from dataclasses import replace
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import NoRoom, StorageError
from raftkv.interfaces import Identity
from raftkv.membership.history_identity import HistoryIdentity, HistoryKeeper
from raftkv.protocols.handshake import client_identity
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.ready import Role

MEMBERS = {name: Member(id=name, incarnation=name) for name in "abc"}


def hello(incarnations: str, history_id: str | None = "") -> Identity:
    """Each letter is a data directory, and the first is the sender's. ``B`` is a second one of the node ``b``."""
    own = incarnations[0]
    return replace(
        client_identity(), node_id=own.lower(), incarnation=own, founders=tuple(incarnations), history_id=history_id
    )


def node_a(history_id: str, *peers: Identity) -> HistoryIdentity:
    history = HistoryIdentity("a", history_id)
    history.update(MEMBERS, peers)
    return history


class ComparisonTests(SynchronousTestCase):
    def test_ids(self) -> None:
        """Two ids decide, unless each node knows the other's data directory."""
        peers = (hello("xy", "1"), hello("xy", "2"), hello("cB", "2"), hello("xa", "2"), hello("ca", "2"))
        self.assertEqual([node_a("1").is_other(peer) for peer in peers], [False, True, True, True, False])

    def test_recovered_older_founder(self) -> None:
        """After a recovery, release 0.2.0 still names the founders of its former history. It is accepted."""
        self.assertFalse(node_a("").is_other(replace(hello("b", None), founders=("x", "y"))))

    def test_absent_id(self) -> None:
        """Older programs, restored nodes and members that were added meanwhile are accepted without an id."""
        for peer in (replace(hello("B", None), founders=()), hello("bc", None), hello("x"), hello("xa")):
            self.assertFalse(node_a("1").is_other(peer), peer)
        self.assertFalse(node_a("").is_other(hello("xa", "1")))

    def test_no_common_directory(self) -> None:
        """A log without an id is protected from nodes that know only other data directories."""
        history, peers = node_a(""), (hello("xy", "2"), hello("BC", None), hello("B"))
        self.assertTrue(all(map(history.is_other, peers)))
        history.has_log = bool
        self.assertFalse(any(map(history.is_other, peers)))

    def test_adoption(self) -> None:
        """An id is adopted only on proof, and that of the later term stays."""
        self.assertEqual(node_a("", hello("bc", "1"), hello("xa", "1")).history_id, "")
        self.assertEqual([node_a(own, hello("ba", "2")).history_id for own in ("", "1", "3")], ["2", "2", "3"])


class KeeperTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.history, self.stored, self.errors, self.fatal = node_a(""), [], [], []
        configuration = Configuration(members=MEMBERS, voters=frozenset(MEMBERS))
        node = SimpleNamespace(node_id="a", role=Role.LEADER, current_term=3, configuration=configuration)
        self.keeper = HistoryKeeper(self.history, node=node, store=self.store, fatal=self.fatal.append)

    def store(self, history_id: str) -> None:
        if self.errors:
            raise self.errors.pop()
        self.stored.append(history_id)

    def test_needs_majority(self) -> None:
        """A leader creates one id, when a majority can keep it."""
        for peer, count in ((hello("bc"), 0), (hello("ba"), 1), (hello("ca"), 1)):
            self.history.update(MEMBERS, [peer])
            self.keeper.tick()
            self.assertEqual(self.stored, [self.history.history_id] * count)

    def test_full_disk(self) -> None:
        """On a full disk the id is used at once, and written later."""
        self.errors += [NoRoom("write", "history", "full")] * 2
        self.history.adopt("1")
        self.assertEqual((self.history.history_id, self.stored), ("1", []))
        for _ in range(500):
            self.keeper.tick()
        self.assertEqual((self.stored, self.fatal), (["1"], []))

    def test_failed_disk(self) -> None:
        """Any other error of the disk stops the node."""
        self.errors.append(error := StorageError("write", "history", "I/O error"))
        self.history.adopt("1")
        self.assertEqual(self.fatal, [error])
