"""A node finds out that it was removed: from the log, or by asking; and never by mistake."""

from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import OTHER_HISTORY
from raftkv.membership import MemberDirectory, RemovalWatch
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.ready import Role
from tests.unit.membership.identities import identity

ELECTION_TICKS = 10


def members(*names: str) -> Configuration:
    """Make a configuration of voters."""
    return Configuration(
        members={
            name: Member(id=name, incarnation=f"i{name}", raft_addr=f"{name}:1", rpc_addr=f"{name}:2") for name in names
        },
        voters=frozenset(names),
    )


class FollowerOnPaper:
    """A fake node without a leader."""

    def __init__(self) -> None:
        self.role = Role.FOLLOWER
        self.leader: str | None = None
        self.commit_index = 0
        self.configuration = members("a", "b", "c")
        self.configuration_index = 7
        self.committed = (self.configuration, 7)

    def committed_configuration(self) -> tuple[Configuration, int]:
        return self.committed


class RemovalWatchTests(SynchronousTestCase):
    """The watch of node a, which joined with the configuration at index 5."""

    def setUp(self) -> None:
        self.node = FollowerOnPaper()
        self.asked: list[Deferred[Any]] = []
        self.stored: list[int] = []
        self.problems: dict[str, str] = {}
        self.watch = RemovalWatch(
            identity=identity("a"),
            node=self.node,  # type: ignore[arg-type]
            directory=MemberDirectory(identity=identity("a"), configuration=lambda: self.node.configuration, met=dict),
            forwarder=self,  # type: ignore[arg-type]
            first_index=5,
            store=self.store,
            removed=lambda: None,
            fatal=self.fail,
            election_ticks=ELECTION_TICKS,
            problems=lambda: self.problems,
        )

    def store(self, index: int) -> Deferred[None]:
        """Take note of the index that the node writes down."""
        self.stored.append(index)
        return succeed(None)

    def call(self, rpc_addr: str, name: str, arguments: Any) -> Deferred[Any]:
        """Be asked, as a forwarder is."""
        self.asked.append(Deferred())
        return self.asked[-1]

    def answer(self, configuration: Configuration, index: int) -> None:
        """Let the node ask, and answer it."""
        for _ in range(10 * ELECTION_TICKS):
            if not self.asked:
                self.watch.tick()
        self.assertTrue(self.asked, "the node asks nobody")
        self.asked.pop().callback({"configuration": configuration.encode().decode(), "configuration_index": index})

    def test_told(self) -> None:
        """A later committed configuration without this node removes it."""
        self.answer(members("b", "c"), 9)
        self.assertEqual(([9], True), (self.stored, self.watch.is_removed))

    def test_older_answers(self) -> None:
        """A response with the same or an older configuration index does not count as a removal (B26)."""
        for index in (3, 5, 6, 7):
            self.answer(members("b", "c"), index)
        self.assertEqual(([], False), (self.stored, self.watch.is_removed))

    def test_another_incarnation(self) -> None:
        """If another data directory has taken over its name, the node counts as removed (B24)."""
        now = members("a", "b", "c")
        another = {**now.members, "a": Member(id="a", incarnation="another")}
        self.answer(Configuration(members=another, voters=now.voters), 9)
        self.assertTrue(self.watch.is_removed)

    def test_other_history(self) -> None:
        """The members of another history do not remove the node."""
        self.problems = {"b": f"a and b {OTHER_HISTORY}"}
        others = {name: Member(id=name, incarnation=f"new {name}") for name in "abc"}
        self.answer(Configuration(members=others, voters=frozenset(others)), 9)
        self.assertFalse(self.watch.is_removed)

    def test_last_founder_was_replaced(self) -> None:
        """The others take it for another history, since they know no founder. But it knows their data directories."""
        self.problems = {"b": f"a and b {OTHER_HISTORY}"}
        self.test_another_incarnation()

    def test_uncommitted(self) -> None:
        """An uncommitted configuration does not count as a removal (B21); after its commit it does."""
        self.node.configuration, self.node.configuration_index = members("b", "c"), 9
        self.node.commit_index = 8
        self.watch.check_configuration()
        self.assertFalse(self.watch.is_removed)
        self.node.committed, self.node.commit_index = (self.node.configuration, 9), 9
        self.watch.check_configuration()
        self.assertEqual([9], self.stored)

    def test_before_it_joined(self) -> None:
        """Configurations from before it joined do not know it, and do not remove it (B23)."""
        self.node.configuration = self.node.committed[0]
        for index in (3, 5):
            self.node.committed, self.node.commit_index = (members("b", "c"), index), index
            self.node.configuration = members("b", "c")
            self.watch.check_configuration()
        self.assertFalse(self.watch.is_removed)
