"""The safety checker detects each violation of Figure 3, and allows everything else."""

import dataclasses
from dataclasses import dataclass

from twisted.trial.unittest import SynchronousTestCase

from raftkv.interfaces import Recovered
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import (
    AppendEntriesResponse,
    Entry,
    EntryKind,
    HardState,
    RequestVote,
    RequestVoteResponse,
    SnapshotMeta,
)
from raftkv.raft.ready import Role, Write
from tests.simulator.checkers import SafetyChecker, Violation
from tests.simulator.checkers.observed_nodes import ExpectedLog
from tests.unit.simulator.fake_core import THREE, FakeNode


@dataclass
class FakeState:
    """The checked values of a state machine."""

    applied_index: int = 0
    revision: int = 0
    value: str = "0"

    def digest(self) -> str:
        return self.value


def entry(index: int, term: int, payload: bytes = b"") -> Entry:
    """Make an entry."""
    return Entry(index=index, term=term, kind=EntryKind.COMMANDS, payload=payload)


def nothing() -> Recovered:
    """Return the content of a new disk."""
    return Recovered(hard_state=HardState(), snapshot=None, entries=[], first_previous_term=0, is_new=True)


class SafetyCheckerTestCase(SynchronousTestCase):
    """Three nodes that do what the test wants."""

    def setUp(self) -> None:
        self.checker = SafetyChecker()
        self.nodes: dict[str, FakeNode] = {}
        self.states: dict[str, FakeState] = {}
        self.write_ids = dict.fromkeys("abc", 0)
        for name in "abc":
            self.start(name, nothing())

    def start(self, name: str, recovered: Recovered) -> None:
        """Start or restart a node."""
        hard_state, entries = recovered.hard_state, recovered.entries
        terms = [each.term for each in entries]
        self.nodes[name] = FakeNode(
            current_term=hard_state.term,
            voted_for=hard_state.voted_for,
            first_index=recovered.terms.previous_index + 1,
            terms=terms,
        )
        self.states[name] = FakeState()
        self.write_ids[name] = 0
        self.checker.started(name, self.nodes[name], recovered)

    def write(
        self,
        name: str,
        *entries: Entry,
        hard_state: HardState | None = None,
        snapshot: SnapshotMeta | None = None,
        durable: bool = True,
    ) -> None:
        """Let a node write, and sync unless ``durable`` is false."""
        self.write_ids[name] += 1
        node = self.nodes[name]
        if snapshot is not None:
            node.first_index, node.terms = snapshot.index + 1, []
        if entries:
            del node.terms[entries[0].index - node.first_index :]
            node.terms.extend(each.term for each in entries)
        write = Write(write_id=self.write_ids[name], hard_state=hard_state, snapshot=snapshot, entries=entries)
        self.checker.written(name, write)
        if durable:
            self.checker.durable(name, write.write_id)

    def lead(self, name: str, term: int) -> None:
        """Make a node leader of a term."""
        self.nodes[name].role, self.nodes[name].current_term = Role.LEADER, term
        self.look(name)

    def commit(self, name: str, index: int) -> None:
        """Move a node's commit index."""
        self.nodes[name].commit_index = index
        self.look(name)

    def look(self, name: str) -> None:
        self.checker.look(name, self.states[name])

    def assert_breach(self, rule: str, function: object, *arguments: object, **keywords: object) -> None:
        """Check that this rule is broken."""
        violation = self.assertRaises(Violation, function, *arguments, **keywords)
        self.assertEqual(rule, violation.rule)


class ElectionCheckTests(SafetyCheckerTestCase):
    """Terms, votes and leaders."""

    def test_forgotten_at_a_restart(self) -> None:
        """A node that starts without the vote, the term or the entries of its disk is detected (B1, B3, B51)."""
        hard_state = HardState(term=2, voted_for="b")
        recovered = Recovered(
            hard_state=hard_state, snapshot=None, entries=[entry(1, 1)], first_previous_term=0, is_new=False
        )
        self.write("a", entry(1, 1), hard_state=hard_state)
        for view in (
            FakeNode(current_term=2, terms=[1]),
            FakeNode(current_term=1, voted_for="b", terms=[1]),
            FakeNode(current_term=2, voted_for="b"),
        ):
            self.assert_breach("forgotten at a restart", self.checker.started, "a", view, recovered)
        self.start("a", recovered)

    def test_one_leader_a_term(self) -> None:
        """Each term has at most one leader (Election Safety)."""
        self.lead("a", 1)
        self.lead("b", 2)
        self.assert_breach("election safety", self.lead, "c", 2)

    def test_same_node_leads_one_term_twice(self) -> None:
        """A restarted node must not lead the same term again (B1)."""
        self.lead("a", 1)
        self.start("a", nothing())
        self.assert_breach("election safety", self.lead, "a", 1)

    def test_term_goes_back(self) -> None:
        """A running node never returns to an earlier term."""
        self.lead("a", 2)
        self.assert_breach("term goes back", self.lead, "a", 1)

    def test_two_votes(self) -> None:
        """A node that votes for two candidates in one term is detected, even across a restart (B1, B2)."""
        vote = RequestVoteResponse(term=1, sender="a", to="b", vote_granted=True)
        self.write("a", hard_state=HardState(term=1, voted_for="b"))
        self.checker.sent(vote)
        self.checker.sent(vote)
        other = RequestVoteResponse(term=1, sender="a", to="c", vote_granted=True)
        self.assert_breach("one vote", self.checker.sent, other)

    def test_pre_votes_promise_nothing(self) -> None:
        """Pre-votes and refusals may be sent to any candidate."""
        for to in "bc":
            self.checker.sent(RequestVoteResponse(term=1, sender="a", to=to, vote_granted=True, pre_vote=True))
            self.checker.sent(RequestVoteResponse(term=1, sender="a", to=to, vote_granted=False))
            self.checker.sent(RequestVote(term=1, sender="a", to=to, last_log_index=0, last_log_term=0, pre_vote=True))

    def test_vote_before_sync(self) -> None:
        """A vote is on disk before it is sent, also that of a candidate for itself."""
        self.write("a", hard_state=HardState(term=1, voted_for="b"), durable=False)
        vote = RequestVoteResponse(term=1, sender="a", to="b", vote_granted=True)
        self.assert_breach("vote before sync", self.checker.sent, vote)
        request = RequestVote(term=1, sender="c", to="b", last_log_index=0, last_log_term=0)
        self.assert_breach("vote before sync", self.checker.sent, request)

    def test_hard_state_goes_back(self) -> None:
        """The term never decreases, and the vote never changes within a term (B2)."""
        self.write("a", hard_state=HardState(term=2, voted_for="b"))
        self.assert_breach("hard state goes back", self.write, "a", hard_state=HardState(term=2))
        self.assert_breach("hard state goes back", self.write, "a", hard_state=HardState(term=1, voted_for="b"))

    def test_leader_completeness(self) -> None:
        """A leader without a committed entry of an earlier term is detected."""
        for name in "ab":
            self.write(name, entry(1, 1))
        self.lead("a", 1)
        self.commit("a", 1)
        self.assert_breach("leader completeness", self.lead, "c", 2)

    def test_leader_of_the_past(self) -> None:
        """A leader may lack an older entry that only the next leader has committed (Figure 8)."""
        for name in "ab":
            self.write(name, entry(1, 1))
        self.lead("a", 1)
        self.lead("c", 2)
        for name in "ab":
            self.write(name, entry(2, 3))
        self.lead("a", 3)
        self.commit("a", 2)
        self.nodes["c"].role = Role.FOLLOWER
        self.look("c")
        self.lead("c", 2)

    def test_leader_completeness_in_retrospect(self) -> None:
        """An entry that an old leader commits while a later one lacks it is detected."""
        for name in "ab":
            self.write(name, entry(1, 1))
        self.lead("a", 1)
        self.lead("c", 2)
        self.assert_breach("leader completeness", self.commit, "a", 1)


class LogCheckTests(SafetyCheckerTestCase):
    """Logs and disks."""

    def test_log_matching(self) -> None:
        """Two entries with the same index and term must be equal (Log Matching)."""
        self.write("a", entry(1, 1, b"x"))
        self.write("b", entry(1, 1, b"x"))
        self.assert_breach("log matching", self.write, "c", entry(1, 1, b"y"))

    def test_log_matching_before(self) -> None:
        """Two logs with a common entry must have the same previous entry."""
        self.write("a", entry(1, 1), entry(2, 2))
        self.assert_breach("log matching", self.write, "b", entry(1, 2), entry(2, 2))

    def test_gap(self) -> None:
        """A log has no gaps (B45)."""
        self.write("a", entry(1, 1))
        self.assert_breach("gap in the log", self.write, "a", entry(3, 1))

    def test_leader_append_only(self) -> None:
        """A leader never overwrites its own log; a follower may."""
        self.write("a", entry(1, 1), entry(2, 1))
        self.write("a", entry(2, 2))
        self.lead("a", 3)
        self.assert_breach("leader append-only", self.write, "a", entry(2, 3))

    def test_committed_entry_overwritten(self) -> None:
        """A node never replaces an entry that it knows to be committed (B14)."""
        self.write("a", entry(1, 1), entry(2, 1))
        self.commit("a", 1)
        self.write("a", entry(2, 2))
        self.assert_breach("committed entry overwritten", self.write, "a", entry(1, 2))

    def test_acknowledged_before_sync(self) -> None:
        """A follower only acknowledges entries that are on its disk (B4)."""
        self.write("a", entry(1, 1))
        self.write("a", entry(2, 1), durable=False)
        self.checker.sent(AppendEntriesResponse(term=1, sender="a", to="b", success=True, match_index=1))
        early = AppendEntriesResponse(term=1, sender="a", to="b", success=True, match_index=2)
        self.assert_breach("acknowledged before sync", self.checker.sent, early)

    def restart(self, name: str, *entries: Entry, term: int = 0, snapshot: SnapshotMeta | None = None) -> None:
        """Start a node with this content of its disk."""
        first_previous_term = 0
        hard_state = HardState(term=term)
        self.start(
            name,
            Recovered(
                hard_state=hard_state,
                snapshot=snapshot,
                entries=entries,
                first_previous_term=first_previous_term,
                is_new=False,
            ),
        )

    def test_crash_may_lose_what_was_not_durable(self) -> None:
        """A write that was not reported as durable may survive a crash or not."""
        self.write("a", entry(1, 1))
        self.write("a", entry(2, 1), durable=False)
        self.restart("a", entry(1, 1))
        self.write("a", entry(2, 1), durable=False)
        self.restart("a", entry(1, 1), entry(2, 1))

    def test_durable_entry_lost(self) -> None:
        """A write that was reported as durable survives a crash."""
        self.write("a", entry(1, 1), entry(2, 1))
        self.assert_breach("durable entry lost", self.restart, "a", entry(1, 1))

    def test_truncation_under_way(self) -> None:
        """A durable entry may be gone if a later write was replacing it."""
        self.write("a", entry(1, 1), entry(2, 1))
        self.write("a", entry(2, 2), durable=False)
        self.restart("a", entry(1, 1))

    def test_snapshot_covers(self) -> None:
        """Entries that are covered by a snapshot need not be in the log."""
        self.write("a", entry(1, 1), entry(2, 1))
        self.restart("a", snapshot=SnapshotMeta(index=2, term=1, configuration=THREE, configuration_index=0))

    def test_snapshot_lost(self) -> None:
        """A log without its first entries is detected if the snapshot that covered them is lost."""
        self.write("a", *(entry(index, 1) for index in (1, 2, 3)))
        snapshot = SnapshotMeta(index=2, term=1, configuration=THREE, configuration_index=0)
        self.restart("a", entry(3, 1), snapshot=snapshot)
        self.assert_breach("durable entry lost", self.restart, "a", entry(3, 1))

    def test_entry_forged(self) -> None:
        """A disk returns exactly the data that was written (B41)."""
        self.write("a", entry(1, 1, b"this"))
        self.assert_breach("entry forged", self.restart, "a", entry(1, 1, b"that"))

    def test_durable_hard_state_lost(self) -> None:
        """After a crash, the hard state is the last durable one, or one that was being written (B1, B3)."""
        self.write("a", hard_state=HardState(term=3))
        self.write("a", hard_state=HardState(term=4), durable=False)
        self.restart("a", term=4)
        self.write("a", hard_state=HardState(term=5))
        self.assert_breach("durable hard state lost", self.restart, "a", term=4)

    def test_term_of_a_snapshot(self) -> None:
        """A node with a snapshot of a later term starts in that term, without a vote."""
        snapshot = SnapshotMeta(index=2, term=6, configuration=THREE, configuration_index=0)
        self.write("a", hard_state=HardState(term=3))
        self.write("a", hard_state=HardState(term=6, voted_for="b"), durable=False)
        self.restart("a", term=6, snapshot=snapshot)
        self.assert_breach("durable hard state lost", self.restart, "a", term=7, snapshot=snapshot)
        self.write("a", hard_state=HardState(term=8))
        self.assert_breach("durable hard state lost", self.restart, "a", term=6, snapshot=snapshot)


class CommitCheckTests(SafetyCheckerTestCase):
    """Commitment and application."""

    def test_lawful_commit(self) -> None:
        """A leader commits an entry of its term when a majority has it on disk; followers do so later."""
        self.write("a", entry(1, 1))
        self.write("b", entry(1, 1))
        self.lead("a", 1)
        self.commit("a", 1)
        self.commit("b", 1)

    def test_committed_without_majority(self) -> None:
        """An entry on one disk of three is not committed, even if a second node is writing it (B4)."""
        self.write("a", entry(1, 1))
        self.write("b", entry(1, 1), durable=False)
        self.lead("a", 1)
        self.assert_breach("committed without majority", self.commit, "a", 1)

    def test_joint_majority(self) -> None:
        """A joint configuration needs both majorities (section 6)."""
        self.nodes["a"].configuration = Configuration(voters=frozenset("a"), outgoing_voters=frozenset("abc"))
        self.write("a", entry(1, 1))
        self.lead("a", 1)
        self.assert_breach("committed without majority", self.commit, "a", 1)

    def test_acknowledged_by_a_lost_disk(self) -> None:
        """An acknowledgement only counts for the incarnation that sent it (B24)."""
        for incarnation in ("old", "new"):
            self.setUp()
            for name in "ab":
                self.write(name, entry(1, 1))
            members = {name: Member(id=name, incarnation=incarnation) for name in "abc"}
            self.nodes["a"].configuration = dataclasses.replace(THREE, members=members)
            self.lead("a", 1)
            self.checker.wiped("b", incarnation="old")
            self.start("b", nothing())
            if incarnation == "old":
                self.commit("a", 1)
            else:
                self.assert_breach("committed without majority", self.commit, "a", 1)

    def test_old_entry_counted(self) -> None:
        """A leader does not commit an entry of an earlier term by counting (Figure 8, B11)."""
        for name in "ab":
            self.write(name, entry(1, 1))
        self.lead("a", 2)
        self.assert_breach("old entry counted", self.commit, "a", 1)

    def test_commit_goes_back(self) -> None:
        """A commit index never decreases while a node runs (B13)."""
        self.write("b", entry(1, 1), entry(2, 1))
        self.commit("b", 2)
        self.assert_breach("commit index goes back", self.commit, "b", 1)

    def test_commit_past_the_log(self) -> None:
        """A node cannot commit entries that it does not have (B16)."""
        self.write("b", entry(1, 1))
        self.assert_breach("commit index past the log", self.commit, "b", 2)

    def test_two_entries_committed_at_one_index(self) -> None:
        """Two nodes that commit different entries at one index are detected (State Machine Safety)."""
        self.write("b", entry(1, 1))
        self.write("c", entry(1, 2))
        self.commit("b", 1)
        self.assert_breach("state machine safety", self.commit, "c", 1)

    def test_another_entry_applied(self) -> None:
        """A node only applies committed entries."""
        self.write("b", entry(1, 1))
        self.assert_breach("state machine safety", self.checker.applied, "b", entry(1, 1))
        self.commit("b", 1)
        self.checker.applied("b", entry(1, 1))
        self.assert_breach("state machine safety", self.checker.applied, "b", entry(1, 2))

    def apply(self, name: str, index: int, value: str) -> None:
        """Change the state machine of a node."""
        self.states[name].applied_index, self.states[name].value = index, value
        self.look(name)

    def test_states_diverge(self) -> None:
        """Equal applied indexes mean equal digests (B38, B40)."""
        for name in "ab":
            self.write(name, entry(1, 1))
            self.commit(name, 1)
        self.apply("a", 1, "x")
        self.assert_breach("states diverge", self.apply, "b", 1, "y")

    def test_applied_before_committed(self) -> None:
        """A state machine is never ahead of the commit index (B17)."""
        self.write("a", entry(1, 1))
        self.assert_breach("applied before committed", self.apply, "a", 1, "x")

    def test_applied_goes_back(self) -> None:
        """The applied index never decreases while a node runs."""
        self.write("a", entry(1, 1), entry(2, 1))
        self.commit("a", 2)
        self.apply("a", 2, "x")
        self.assert_breach("applied index goes back", self.apply, "a", 1, "x")


class ExpectedLogTests(SynchronousTestCase):
    """The expected content of a log."""

    def test_snapshot_keeps_what_matches(self) -> None:
        """A snapshot replaces the whole log if that lacks the snapshot's last entry, else only the covered part
        (B46)."""
        meta = SnapshotMeta(index=2, term=1, configuration=THREE, configuration_index=0)
        matching, conflicting = ExpectedLog(terms=[1, 1, 2]), ExpectedLog(terms=[1, 2, 2])
        matching.install(meta)
        conflicting.install(meta)
        self.assertEqual((3, 2), (matching.last_index, matching.term_at(3)))
        self.assertEqual((2, 1), (conflicting.last_index, conflicting.term_at(2)))
        self.assertTrue(matching.holds(1, 9))
        self.assertFalse(matching.holds(4, 2))


class LostEntriesTests(SafetyCheckerTestCase):
    """A node that reports lost entries."""

    def come_back(self, *, term: int) -> None:
        """Restart node a with one of its two entries of term 1."""
        self.write("a", entry(1, 1), entry(2, 1), hard_state=HardState(term=1))
        recovered = Recovered(
            hard_state=HardState(term=term),
            snapshot=None,
            entries=[entry(1, 1)],
            first_previous_term=0,
            is_new=False,
            lost_term=1,
        )
        self.start("a", recovered)
        self.nodes["a"].may_lack_entries = True

    def test_lost_term(self) -> None:
        """A node that reports lost entries may restart, but only in a later term."""
        self.come_back(term=2)
        self.setUp()
        violation = self.assertRaises(Violation, self.come_back, term=1)
        self.assertEqual("loss without a new term", violation.rule)

    def test_needless_loss(self) -> None:
        """Only a node whose disk was replaced may find that it is an old copy."""
        loss = Write(write_id=9, hard_state=HardState(term=2), lost_term=2)
        self.assert_breach("needless loss", self.checker.written, "b", loss)
        self.checker.wiped("c", incarnation="same")
        self.start("c", nothing())
        self.checker.written("c", loss)

    def test_vote(self) -> None:
        """B42: it must not vote before it has caught up."""
        self.come_back(term=2)
        self.write("a", hard_state=HardState(term=3, voted_for="b"))
        vote = RequestVoteResponse(term=3, sender="a", to="b", vote_granted=True)
        violation = self.assertRaises(Violation, self.checker.sent, vote)
        self.assertEqual("vote without its log", violation.rule)
        self.nodes["a"].may_lack_entries = False
        self.checker.look("a", self.states["a"])
        self.checker.sent(vote)
