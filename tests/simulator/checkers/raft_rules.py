"""The safety rules. Each method raises :exc:`Violation` if its rule is broken."""

from collections.abc import Iterable

from raftkv.interfaces import Recovered
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import AppendEntriesResponse, Entry, EntryKind, HardState
from raftkv.raft.ready import Role, Write
from tests.simulator.checkers.observed_nodes import NodeView, ObservedCluster, ObservedNode, StateView
from tests.simulator.checkers.violation import Violation


class ElectionRules:
    """Elections: one leader per term, with all committed entries, and one vote per term (sections 5.2, 5.4)."""

    def __init__(self, seen: ObservedCluster) -> None:
        self._seen = seen

    def elected(self, name: str, watched: ObservedNode, view: NodeView) -> None:
        """A leader is the only one of its term, in one process, and has all committed entries (section 5.4.3)."""
        term = view.current_term
        leader = self._seen.leaders.setdefault(term, (name, watched.life))
        if leader != (name, watched.life):
            raise Violation(
                "election safety",
                f"{name} (life {watched.life}) leads term {term}, which {leader[0]} (life {leader[1]}) led",
            )
        for index, committed_term in self._seen.committed.items():
            older = self._seen.committed_in[index] < term
            if older and index >= view.first_index and view.term_at(index) != committed_term:
                raise Violation(
                    "leader completeness",
                    f"{name} leads term {term} without entry {index} of term {committed_term}, which is committed",
                )

    def voted(self, voter: str, term: int, candidate: str) -> None:
        """A node votes for one candidate per term, only with its complete log, and after the vote is on its disk."""
        watched = self._seen.nodes[voter]
        if watched.lost and self._seen.views[voter].may_lack_entries:
            raise Violation("vote without its log", f"{voter} votes for {candidate} in term {term}")
        earlier = watched.votes.setdefault(term, candidate)
        if earlier != candidate:
            raise Violation("one vote", f"{voter} voted for {earlier} and for {candidate} in term {term}")
        hard_state = watched.durable.hard_state
        if hard_state.term < term or (hard_state.term == term and hard_state.voted_for != candidate):
            raise Violation(
                "vote before sync", f"{voter} votes for {candidate} in term {term}, but its disk has {hard_state}"
            )

    def hard_state_grows(self, name: str, before: HardState, write: Write) -> None:
        """The term never decreases, and a vote never changes within a term."""
        after = write.hard_state
        if after is None:
            return
        if after.term < before.term or (
            after.term == before.term and before.voted_for is not None and after.voted_for != before.voted_for
        ):
            raise Violation("hard state goes back", f"{name} replaces {before} by {after}")


class LogRules:
    """Logs: what may be written, read back and acknowledged (sections 5.1, 5.3)."""

    def __init__(self, seen: ObservedCluster) -> None:
        self._seen = seen
        # By (index, term): term of the previous entry, kind and payload.
        self._entries: dict[tuple[int, int], tuple[int | None, EntryKind, bytes]] = {}

    def append_is_lawful(self, name: str, watched: ObservedNode, view: NodeView, write: Write) -> None:
        """Appended entries leave no gap, a leader never replaces its entries, and no node a committed one."""
        entries, log = write.entries, watched.queued.log
        first = entries[0].index
        # The snapshot of the same write takes effect before its entries do.
        last = max(log.last_index, write.snapshot.index if write.snapshot is not None else 0)
        if first > last + 1:
            raise Violation("gap in the log", f"{name} appends {first} after {last}")
        if first <= log.last_index and view.role is Role.LEADER:
            raise Violation("leader append-only", f"{name} leads and overwrites {first} of {log.last_index}")
        for entry in entries:
            if entry.index > log.last_index:
                break
            before = log.term_at(entry.index)
            is_committed = self._seen.committed.get(entry.index) == before
            if before != entry.term and is_committed and view.current_term >= self._seen.committed_in[entry.index]:
                raise Violation(
                    "committed entry overwritten",
                    f"{name} replaces entry {entry.index} of term {before}, which is committed, by one of {entry.term}",
                )

    def log_matching(self, name: str, watched: ObservedNode, entry: Entry) -> None:
        """Entries with the same index and term are equal, and so are all entries before them (section 5.3)."""
        previous = watched.queued.log.term_at(entry.index - 1)
        facts = (previous, entry.kind, entry.payload)
        known = self._entries.setdefault((entry.index, entry.term), facts)
        if known is not facts and known != facts:
            raise Violation(
                "log matching", f"{name} has a different entry {entry.index} of term {entry.term}: {facts}, not {known}"
            )

    def acknowledged(self, message: AppendEntriesResponse) -> None:
        """A node acknowledges entries only after they are on its disk."""
        durable = self._seen.nodes[message.sender].durable
        log = durable.log
        # In a later term, the next leader may have truncated the log since. The old one can no longer commit.
        if log.last_index < message.match_index and durable.hard_state.term <= message.term:
            raise Violation(
                "acknowledged before sync",
                f"{message.sender} acknowledges {message.match_index}, but its disk has only {log.last_index}",
            )

    def nothing_forged(self, name: str, entries: Iterable[Entry]) -> None:
        """A log returns entries exactly as they were written (B41)."""
        for entry in entries:
            known = self._entries.get((entry.index, entry.term))
            if known is None or known[1:] != (entry.kind, entry.payload):
                raise Violation("entry forged", f"{name} has read {entry}, but {known} was written")


class CommitmentRules:
    """Commitment: a majority has the entries on disk, and the last one is of the leader's term (sections 5.3, 5.4)."""

    def __init__(self, seen: ObservedCluster) -> None:
        self._seen = seen

    def commit_moved(self, name: str, watched: ObservedNode, view: NodeView, *, has_led: bool) -> None:
        """A commit index never decreases and never passes the log; all nodes commit the same entries.

        :param has_led: whether the node was already the leader of this term.
        """
        before, now = watched.commit_index, view.commit_index
        if now < before:
            raise Violation("commit index goes back", f"{name} went from {before} to {now}")
        if now > view.last_index:
            raise Violation("commit index past the log", f"{name} commits {now}, its last entry is {view.last_index}")
        watched.commit_index = now
        # One read may bring a new commit index and then the votes that elect the node: it has not counted itself.
        if view.role is Role.LEADER and (has_led or view.term_at(now) == view.current_term):
            self._committed_by_majority(name, view, now)
        for index in range(max(before + 1, view.first_index), now + 1):
            term = view.term_at(index)
            if term is None:
                raise Violation("commit index past the log", f"{name} does not know the term of {index}")
            known = self._seen.committed.get(index)
            if known is None:
                self._seen.committed[index] = term
                self._seen.committed_in[index] = view.current_term
                self._leaders_have(index, term)
            elif known != term:
                raise Violation(
                    "state machine safety", f"{name} commits {index} of term {term}, committed before in term {known}"
                )

    def _leaders_have(self, index: int, term: int) -> None:
        """Leaders of terms after that of the commitment have the entry, even if they were elected before.

        A leader of an earlier term may lack it: the entry may be older than that leader, and committed only by the next
        one (Figure 8).
        """
        for name, view in self._seen.views.items():
            if view.role is not Role.LEADER or view.current_term <= self._seen.committed_in[index]:
                continue
            if index < view.first_index:
                continue
            if self._seen.nodes[name].role is Role.LEADER and view.term_at(index) != term:
                raise Violation("leader completeness", f"{name} leads without entry {index} of term {term}")

    def _committed_by_majority(self, name: str, view: NodeView, index: int) -> None:
        """A leader commits an entry of its own term that is on the disks of a majority (section 5.4.2)."""
        term = view.term_at(index)
        if term != view.current_term:
            raise Violation(
                "old entry counted", f"{name} commits up to {index} of term {term} while it leads {view.current_term}"
            )
        before, before_index = self._seen.nodes[name].configuration or (view.configuration, view.configuration_index)
        if before.is_joint and before_index <= index and not view.configuration.is_joint:
            # One event has committed and left the joint configuration: later entries need only the new voters.
            self._is_on_majority(name, before, before_index)
            self._is_on_majority(name, view.configuration, index)
        else:
            # The configuration before the event, which may have appended the next one after the commitment.
            self._is_on_majority(name, before, index)

    def _is_on_majority(self, name: str, configuration: Configuration, index: int) -> None:
        term = self._seen.views[name].term_at(index)
        if term is None:
            return  # already compacted
        holders = {each for each in self._seen.nodes if self._had(each, configuration, index, term)}
        for voters in filter(None, (configuration.voters, configuration.outgoing_voters)):
            if 2 * len(holders & voters) <= len(voters):
                raise Violation(
                    "committed without majority",
                    f"{name} commits {index}, which only {sorted(holders & voters)} of {sorted(voters)} have on disk",
                )

    def _had(self, name: str, configuration: Configuration, index: int, term: int) -> bool:
        """Return whether the member that a configuration refers to has had an entry on its disk."""
        watched, member = self._seen.nodes[name], configuration.members.get(name)
        meant = member.incarnation if member is not None else None
        former = (log for incarnation, log in watched.former if meant in ("", incarnation))
        return any(log.holds(index, term) for log in (watched.durable.log, *watched.lost, *former))


def nothing_durable_lost(name: str, watched: ObservedNode, recovered: Recovered) -> None:
    """Durable data survives a crash, unless a later write was replacing it."""
    durable, hard_state = watched.durable, recovered.hard_state
    possible = [durable.hard_state, *(write.hard_state for write in watched.pending)]
    snapshot = recovered.snapshot
    if snapshot is not None and snapshot.term > durable.hard_state.term:
        # The snapshot was complete before the log recorded its term: the node takes the term from the snapshot.
        possible.append(HardState(term=snapshot.term))
    if hard_state not in possible:
        raise Violation("durable hard state lost", f"{name} had {durable.hard_state} and restarted with {hard_state}")
    keep = durable.log.last_index
    for write in watched.pending:
        if write.snapshot is not None:
            return  # the snapshot may have replaced the whole log
        if write.entries:
            keep = min(keep, write.entries[0].index - 1)
    terms = recovered.terms
    covered = snapshot.index if snapshot is not None else 0
    for index in range(covered + 1, keep + 1):
        # The term is unknown if a snapshot covered the entry, but then the log must still have it.
        term = durable.log.term_at(index)
        if not terms.previous_index < index <= terms.last_index or (term is not None and terms.term_at(index) != term):
            raise Violation(
                "durable entry lost",
                f"{name} had entry {index} of term {term} on disk and restarted with {terms.term_at(index)}",
            )


def nothing_forgotten(name: str, view: NodeView, recovered: Recovered) -> None:
    """A node starts with the term, the vote and the log of its disk (B1, B3, B51)."""
    hard_state = recovered.hard_state
    if (view.current_term, view.voted_for) != (hard_state.term, hard_state.voted_for):
        raise Violation(
            "forgotten at a restart",
            f"{name} has {hard_state} and begins in term {view.current_term} with its vote for {view.voted_for}",
        )
    last_index = max(recovered.terms.last_index, recovered.snapshot.index if recovered.snapshot is not None else 0)
    if view.last_index != last_index:
        raise Violation(
            "forgotten at a restart", f"{name} has entries up to {last_index} and begins with {view.last_index}"
        )


class StateRules:
    """State machines: only committed entries are applied, and equal indexes mean equal states.

    :ivar suspects: nodes whose state was corrupted on purpose, and has not been corrected yet.
    :ivar past_is_right: whether no state was ever corrupted.
    """

    def __init__(self, seen: ObservedCluster) -> None:
        self._seen = seen
        self.suspects: set[str] = set()
        self.past_is_right = True
        self.is_lost: dict[str, bool] = {}  # whether a node has given up its state, possibly within an entry
        self.may_go_back: set[str] = set()  # nodes with a damaged engine
        self._right_from: dict[str, int] = {}
        self._digests: dict[int, tuple[str, str]] = {}

    def applied(self, name: str, entry: Entry) -> None:
        """A node applies an entry only after it is committed, and all nodes apply the same (State Machine Safety)."""
        term = self._seen.committed.get(entry.index)
        if term is None and self._seen.views[name].commit_index < entry.index:
            raise Violation("state machine safety", f"{name} applied entry {entry.index} before it was committed")
        if term is not None and term != entry.term:
            raise Violation(
                "state machine safety",
                f"{name} applied entry {entry.index} of term {entry.term}, but the one of term {term} is committed",
            )

    def applied_moved(self, name: str, watched: ObservedNode, view: NodeView, state: StateView) -> None:
        """The states of all nodes are equal at the same index."""
        now = state.applied_index
        if now < watched.applied_index:
            raise Violation("applied index goes back", f"{name} went from {watched.applied_index} to {now}")
        if now > view.commit_index:
            raise Violation("applied before committed", f"{name} applied {now}, committed {view.commit_index}")
        watched.applied_index = now
        if self.is_excused(name, now) or self.is_lost.get(name):
            return
        own = state.digest()  # it covers the revision, and stays the same in the middle of the next entry
        digest, who = self._digests.setdefault(now, (own, name))
        if own != digest:
            raise Violation("states diverge", f"at {now} {name} has {own}, {who} had {digest}")

    def is_excused(self, name: str, index: int) -> bool:
        """Return whether the state of a node may be wrong at an index, because it was corrupted on purpose."""
        return name in self.suspects or index < self._right_from.get(name, 0)

    def distrust(self, name: str) -> None:
        """Note that a state is corrupted, until :meth:`state_is_right`.

        Its past revisions stay wrong and may spread to other nodes by snapshots, since no digest covers them.
        """
        self.suspects.add(name)
        self.past_is_right = False

    def restored(self, name: str, index: int) -> None:
        """A node has restored a snapshot: only a corrupted state may go back to an earlier index."""
        # After a wrong value was deleted, an engine may still notice it in the history, and give up its state.
        has_wrong_past = name in self._right_from and self.is_lost.get(name)
        if name in self.suspects or name in self.may_go_back or has_wrong_past:
            self._seen.nodes[name].applied_index = min(self._seen.nodes[name].applied_index, index)

    def state_is_right(self, name: str, state: StateView, *, as_of: int) -> None:
        """Note that a corrupted state was corrected, and check it.

        :param as_of: index from which on it is correct. A restart from an earlier snapshot may bring back wrong values
            that were overwritten up to this index.
        """
        self.suspects.discard(name)
        self._right_from[name] = as_of
        watched = self._seen.nodes[name]
        watched.applied_index = state.applied_index - 1
        self.applied_moved(name, watched, self._seen.views[name], state)
