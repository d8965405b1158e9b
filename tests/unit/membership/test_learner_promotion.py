"""Learners become voters once they have caught up: two rounds in a row, heard, and known for who they are."""

import dataclasses

from twisted.trial.unittest import SynchronousTestCase

from raftkv.membership import LearnerPromoter, MemberDirectory
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.disk_condition import Memory, Room
from raftkv.raft.progress import ProgressState, ProgressView
from raftkv.raft.ready import Role, SoftState
from tests.unit.membership.identities import identity

ELECTION_TICKS = 10


class LeaderOnPaper:
    """A fake node for the promoter: leader a, with learner b."""

    def __init__(self) -> None:
        self.role = Role.LEADER
        self.room = Room.AMPLE
        self.memory = self.learner_memory = Memory.AMPLE
        self.commit_index = 5
        self.match_index = 5
        self.ticks_since_contact = 0
        self.silent: set[str] = set()
        self.configuration = Configuration(
            members={"a": Member(id="a", incarnation="ia"), "b": Member(id="b", incarnation="ib", raft_addr="b:1")},
            voters=frozenset("a"),
            learners=frozenset("b"),
            promoting=frozenset("b"),
        )
        self.proposed: list[Configuration] = []

    def progress(self) -> dict[str, ProgressView]:
        view = ProgressView(
            match_index=self.match_index,
            next_index=self.match_index + 1,
            state=ProgressState.REPLICATE,
            recent_active=True,
            ticks_since_contact=self.ticks_since_contact,
            room=self.room,
            memory=self.learner_memory,
        )
        others = self.configuration.members.keys() - {"a"}
        silent = dataclasses.replace(view, ticks_since_contact=ELECTION_TICKS)
        return {name: silent if name in self.silent else view for name in others}

    def propose_configuration(self, configuration: Configuration) -> None:
        self.proposed.append(configuration)


class PromoterTests(SynchronousTestCase):
    """The promoter of node a."""

    def setUp(self) -> None:
        self.node = LeaderOnPaper()
        directory = MemberDirectory(
            identity=identity("a"), configuration=lambda: self.node.configuration, met=lambda: {"b": identity("b")}
        )
        self.promoter = LearnerPromoter(
            node=self.node,  # type: ignore[arg-type]
            directory=directory,
            wake=lambda: None,
            election_ticks=ELECTION_TICKS,
        )

    def rounds(self, count: int) -> None:
        """Let some rounds go by."""
        for _ in range(count * ELECTION_TICKS):
            self.promoter.tick()

    def test_two_rounds(self) -> None:
        """Two rounds in a row make a voter (thesis 4.2.1), and one does not; its other facts stay."""
        self.rounds(2)
        self.assertEqual([], self.node.proposed)
        self.rounds(1)
        proposed = self.node.proposed[0]
        self.assertEqual((frozenset("ab"), frozenset[str]()), (proposed.voters, proposed.learners))
        self.assertEqual(frozenset[str](), proposed.promoting)

    def test_full_disk(self) -> None:
        """A learner with a full disk waits, since writes would need its acknowledgement."""
        self.node.room = Room.NONE
        self.rounds(5)
        self.assertEqual([], self.node.proposed)
        self.node.room = Room.SCARCE
        self.rounds(1)
        self.assertEqual({"a", "b"}, self.node.proposed[0].voters)

    def test_full_memory(self) -> None:
        """So does one with a full memory, unless the leader is as full: then its vote helps to commit deletes."""
        self.node.learner_memory = Memory.FULL
        self.rounds(5)
        self.assertEqual([], self.node.proposed)
        self.node.memory = Memory.FULL
        self.rounds(1)
        self.assertEqual({"a", "b"}, self.node.proposed[0].voters)

    def test_behind(self) -> None:
        """A learner that in one round does not receive what was committed when it began starts over."""
        self.rounds(1)
        self.node.commit_index = 9
        self.rounds(5)
        self.assertEqual([], self.node.proposed)
        self.node.match_index = 9
        self.rounds(3)
        self.assertTrue(self.node.proposed)

    def test_silent(self) -> None:
        """A learner that has all there is but is not heard any more is not made a voter: the quorum would need it."""
        self.node.ticks_since_contact = ELECTION_TICKS
        self.rounds(5)
        self.assertEqual([], self.node.proposed)

    def test_just_silent(self) -> None:
        """A learner that the majority would need waits while it misses heartbeats, and no tick longer."""
        self.node.ticks_since_contact = 3
        self.rounds(5)
        self.promoter.tick()  # so that the next tick ends no round
        self.assertEqual([], self.node.proposed)
        self.node.ticks_since_contact = 2
        self.promoter.tick()
        self.assertEqual({"a", "b"}, self.node.proposed[0].voters)

    def test_silent_voter(self) -> None:
        """A silent voter delays no promotion while a majority answers, so that it can be replaced."""
        before = self.node.configuration
        members = {**before.members, **{name: Member(id=name, incarnation=f"i{name}") for name in "cd"}}
        self.node.configuration = dataclasses.replace(before, members=members, voters=frozenset("acd"))
        self.node.silent = {"d"}
        self.rounds(3)
        self.assertEqual({"a", "b", "c", "d"}, self.node.proposed[0].voters)

    def test_silent_beside_majority(self) -> None:
        """A silent learner stays one even if a majority would answer without it."""
        before = self.node.configuration
        members = {**before.members, **{name: Member(id=name, incarnation=f"i{name}") for name in "cd"}}
        self.node.configuration = dataclasses.replace(before, members=members, voters=frozenset("acd"))
        self.node.silent = {"b"}
        self.rounds(5)
        self.assertEqual([], self.node.proposed)

    def test_unknown_incarnation(self) -> None:
        """A learner with an unknown incarnation is not promoted, since its votes could not be verified (B24)."""
        members = {**self.node.configuration.members, "b": Member(id="b", raft_addr="b:1")}
        self.node.configuration = dataclasses.replace(self.node.configuration, members=members)
        self.rounds(5)
        self.assertEqual([], self.node.proposed)

    def test_nobody_asked(self) -> None:
        """A learner that is not to be a voter stays one, however close it is (B25)."""
        self.node.configuration = dataclasses.replace(self.node.configuration, promoting=frozenset())
        self.rounds(5)
        self.assertEqual([], self.node.proposed)
        self.assertEqual(frozenset("b"), self.promoter.caught_up())

    def test_new_leadership(self) -> None:
        """A new leadership counts from nothing."""
        self.rounds(2)
        self.promoter.soft_state_changed(SoftState(role=Role.LEADER, term=2, leader="a"))
        self.rounds(2)
        self.assertEqual([], self.node.proposed)
