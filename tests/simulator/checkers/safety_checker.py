"""Checks the safety rules of :mod:`~tests.simulator.checkers.raft_rules` for one cluster."""

from collections.abc import Iterable

from raftkv.interfaces import Recovered
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import AppendEntriesResponse, Entry, Message, RequestVote, RequestVoteResponse
from raftkv.raft.ready import Role, Write
from tests.simulator.checkers.observed_nodes import (
    ExpectedLog,
    ExpectedState,
    NodeView,
    ObservedCluster,
    ObservedNode,
    StateView,
)
from tests.simulator.checkers.raft_rules import (
    CommitmentRules,
    ElectionRules,
    LogRules,
    StateRules,
    nothing_durable_lost,
    nothing_forgotten,
)
from tests.simulator.checkers.violation import Violation


class SafetyChecker:
    """Checks one cluster during a whole run; every method may raise :exc:`Violation`.

    :ivar leaders: by term, the leader and the number of its process.
    :ivar committed: by index, the term of each entry that a node has reported as committed.
    :ivar states: the rules for states, which also know the corrupted ones.
    :ivar suspects: nodes whose state was corrupted on purpose, and has not been corrected yet.
    """

    def __init__(self) -> None:
        self.checks = 0
        self._seen = ObservedCluster()
        self._elections = ElectionRules(self._seen)
        self._logs = LogRules(self._seen)
        self._commitment = CommitmentRules(self._seen)
        self.states = StateRules(self._seen)
        self.leaders = self._seen.leaders
        self.committed = self._seen.committed
        self.suspects = self.states.suspects

    def started(self, name: str, view: NodeView, recovered: Recovered) -> None:
        """A node has started from what its disk holds."""
        watched = self._seen.nodes.setdefault(name, ObservedNode())
        watched.life += 1
        self._seen.views[name] = view
        if watched.is_known and recovered.lost_term > watched.lost_term:
            # The node has reported the loss. Its old log still counts, as long as the node does not vote (B42).
            watched.lost.append(watched.durable.log.copy())
            if recovered.hard_state.term <= watched.durable.hard_state.term:
                raise Violation("loss without a new term", f"{name} restarted with {recovered.hard_state}")
        elif watched.is_known:
            nothing_durable_lost(name, watched, recovered)
        watched.lost_term = max(watched.lost_term, recovered.lost_term)
        self._logs.nothing_forged(name, recovered.entries)
        nothing_forgotten(name, view, recovered)
        terms = recovered.terms
        known = (terms.term_at(index) or 0 for index in range(terms.previous_index + 1, terms.last_index + 1))
        log = ExpectedLog(terms.previous_index, terms.previous_term, list(known))
        watched.queued = ExpectedState(recovered.hard_state, log)
        watched.durable = watched.queued.copy()
        watched.pending.clear()
        watched.is_known = True
        watched.begin_life()
        watched.configuration = (view.configuration, view.configuration_index)

    def wiped(self, name: str, *, incarnation: str | None = None) -> None:
        """The disk of a node was replaced by an empty one.

        Its votes are remembered, since the new node must not vote again in the same terms (B24). So is its log:
        acknowledgements that are still in transit remain valid.

        :param incarnation: of the node on the old disk, if there was one.
        """
        before = self._seen.nodes.get(name, ObservedNode())
        fresh = self._seen.nodes[name] = ObservedNode()
        fresh.life, fresh.votes, fresh.former = before.life, before.votes, before.former
        if incarnation is not None:
            fresh.former += [(incarnation, log) for log in (before.durable.log, *before.lost)]

    def configurations(self) -> list[Configuration]:
        """Return the last known configuration of each node, running or not."""
        return [watched.configuration[0] for watched in self._seen.nodes.values() if watched.configuration is not None]

    def written(self, name: str, write: Write) -> None:
        """A node has passed a write to its storage."""
        watched, view = self._seen.nodes[name], self._seen.views[name]
        self._elections.hard_state_grows(name, watched.queued.hard_state, write)
        if write.entries:
            self._logs.append_is_lawful(name, watched, view, write)
        if write.lost_term and not watched.former:
            raise Violation("needless loss", f"{name} gives up its vote in term {write.lost_term}, on its first disk")
        watched.lost_term = max(watched.lost_term, write.lost_term)
        watched.queued.take(write)
        watched.pending.append(write)
        for entry in write.entries:
            self._logs.log_matching(name, watched, entry)

    def durable(self, name: str, write_id: int) -> None:
        """The storage of a node reports that a write, and all before it, are on disk."""
        watched = self._seen.nodes[name]
        while watched.pending and watched.pending[0].write_id <= write_id:
            watched.durable.take(watched.pending.popleft())

    def sent(self, message: Message) -> None:
        """A node sends a message: what it promises must be on its disk (Figure 2, section 5.2)."""
        if isinstance(message, AppendEntriesResponse):
            if message.success:
                self._logs.acknowledged(message)
        elif isinstance(message, RequestVoteResponse):
            if message.vote_granted and not message.pre_vote:
                self._elections.voted(message.sender, message.term, message.to)
        elif isinstance(message, RequestVote) and not message.pre_vote:
            self._elections.voted(message.sender, message.term, message.sender)

    def read_back(self, name: str, entries: Iterable[Entry]) -> None:
        """A node has read entries back from its log."""
        self._logs.nothing_forged(name, entries)

    def look(self, name: str, state: StateView) -> bool:
        """Check a node after an event.

        :return: whether any of the checked values has changed.
        """
        watched, view = self._seen.nodes[name], self._seen.views[name]
        self.checks += 1
        term, role, commit_index, applied_index = view.current_term, view.role, view.commit_index, state.applied_index
        configuration = (view.configuration, view.configuration_index)
        facts = (term, role, commit_index, applied_index, view.first_index, view.last_index, configuration)
        if facts == watched.facts:
            return False
        watched.facts = facts
        has_led = watched.role is Role.LEADER and watched.term == term
        if term != watched.term or role is not watched.role:
            if term < watched.term:
                raise Violation("term goes back", f"{name} went from term {watched.term} to {term}")
            watched.term, watched.role = term, role
            if role is Role.LEADER:
                self._elections.elected(name, watched, view)
        if commit_index != watched.commit_index:
            self._commitment.commit_moved(name, watched, view, has_led=has_led)
        watched.configuration = configuration
        if watched.lost and not view.may_lack_entries:
            watched.lost.clear()
        if applied_index != watched.applied_index:
            self.states.applied_moved(name, watched, view, state)
        return True

    def applied(self, name: str, entry: Entry) -> None:
        """A node has applied an entry to its state machine."""
        self.states.applied(name, entry)

    def stopped(self, name: str) -> None:
        """The process of a node has ended; what its disk holds is still known."""
        self._seen.views.pop(name, None)
