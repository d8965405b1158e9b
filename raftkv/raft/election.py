"""Elections: when to campaign, when to vote, and the result of a vote (sections 5.2 and 5.4.1, thesis 9.6).

Holds the election timer, the votes of one campaign, and the promise to a leader with a lease. The role and the term are
changed by ``node``.
"""

from typing import TYPE_CHECKING

from raftkv.raft import quorum
from raftkv.raft.disk_condition import Room
from raftkv.raft.messages import RequestVote
from raftkv.raft.quorum import VoteResult
from raftkv.raft.reads import Promise
from raftkv.raft.ready import Role
from raftkv.raft.state import ServerState

if TYPE_CHECKING:
    import random  # only for the type; the caller passes the generator


def log_is_up_to_date(theirs: RequestVote, *, last_log_term: int, last_log_index: int) -> bool:
    """Return whether a candidate's log is at least as up-to-date as ours (section 5.4.1).

    :param last_log_term: term of our last entry; 0 for an empty log.
    :param last_log_index: index of our last entry; 0 for an empty log.
    """
    return (theirs.last_log_term, theirs.last_log_index) >= (last_log_term, last_log_index)


class ElectionState:
    """The election timer, votes and promises of one server.

    :ivar grace_ticks: remaining ticks after a restart in which this server neither votes nor campaigns.
    :ivar turn: from the last heartbeat.
    """

    def __init__(self, state: ServerState, *, random: random.Random, grace_ticks: int) -> None:
        self._state = state
        self._random = random
        self._votes: dict[str, bool] = {}
        self._promise = Promise()
        self._early_election_ticks = 0  # remaining ticks with shorter timeouts
        self._may_be_first = False  # no candidate was heard since the leader has gone
        self.grace_ticks = grace_ticks
        self.turn: int | None = None
        self.reset_timer()

    # -- time ------------------------------------------------------------------------------------------------------

    def reset_timer(self) -> None:
        """Restart the election timer with a new random timeout, so that split votes are rare (section 5.2)."""
        minimum = self._state.settings.election_ticks
        self._elapsed_ticks = 0
        if self._early_election_ticks:
            self._timeout_ticks = self._random.randrange(minimum // 4 + 1, minimum // 2 + 2)
        else:
            self._timeout_ticks = self._random.randrange(minimum, 2 * minimum)

    def leader_heard(self) -> None:
        """Restart the election timer with the same timeout: drawing one for each message would be slow."""
        self._elapsed_ticks = 0

    def count_grace(self) -> None:
        """Count one tick of the time without votes after a restart; it passes in every role."""
        self.grace_ticks = max(self.grace_ticks - 1, 0)

    def tick(self) -> bool:
        """Count one tick while we do not lead; return whether the election timeout has passed."""
        self._early_election_ticks = max(self._early_election_ticks - 1, 0)
        self._elapsed_ticks += 1
        state = self._state
        if state.configuration.is_only_voter(state.node_id) and state.role is Role.FOLLOWER:
            return True  # no other server could lead
        return self._elapsed_ticks >= self._patience_ticks + self._hesitation_ticks

    @property
    def _patience_ticks(self) -> int:
        """The timeout: by this server's turn while it follows a leader, and random for each later attempt.

        The first turn has one tick more than the minimum, or a voter whose ticks come later would ignore the request.
        Turns are far enough apart for a request to reach the next voter; a longer minimum suggests a slower network.
        """
        if self.turn is None or self._state.leader is None:
            return self._timeout_ticks
        minimum = self._state.settings.election_ticks
        return min(minimum + 1 + self.turn * max(3, minimum * 3 // 10), 2 * minimum)

    @property
    def _hesitation_ticks(self) -> int:
        """Additional ticks in which the other voters can campaign first.

        With little disk space, or while it replays its log after a restart, this server would be a worse leader. A
        low priority adds nothing, since the preferred voters may have failed together with the leader.
        """
        state = self._state
        return state.settings.election_ticks * 2 * (state.least_room + state.is_replaying)

    # -- after the leader's process has ended------------------------------------------------------------------------

    def start_early_election(self) -> None:
        """Use shorter timeouts for two minimum election timeouts, since the leader has closed its connections.

        So a split vote, or one that had to wait for the end of a promise, is soon repeated. If no server can win by
        then, shorter timeouts do not help.
        """
        self._early_election_ticks = 2 * self._state.settings.election_ticks
        self._may_be_first = True
        self.reset_timer()

    def end_early_election(self) -> None:
        """Return to normal timeouts, since there is a leader or this server has voted for a candidate."""
        self._early_election_ticks = 0
        self._may_be_first = False

    def yield_to_candidate(self) -> None:
        """Restart the short timeout, since another server has started an election that it can win."""
        if self._early_election_ticks:
            self._may_be_first = False
            self.reset_timer()

    @property
    def may_campaign_early(self) -> bool:
        """Whether this server may campaign before its election timeout."""
        state = self._state
        is_early = self._may_be_first and self._early_election_ticks > 0
        return is_early and state.least_room is Room.AMPLE and not state.is_replaying

    # -- promises to a leader with a lease -------------------------------------------------------------------------

    def promise(self) -> float:
        """Promise the leader of this term not to vote for others (thesis 6.4.1).

        :return: for how many seconds; 0 for no promise.
        """
        state = self._state
        if state.now is None or not state.durability.hard_state_is_durable:
            # After a restart, only a term on disk shows that a promise may be in force.
            return 0.0
        seconds = state.settings.promise_seconds
        self._promise.give(term=state.current_term, until=state.now + seconds)
        return seconds

    @property
    def is_bound(self) -> bool:
        """Whether a promise forbids this server to campaign and to vote."""
        now = self._state.now
        return now is not None and self._promise.holds(now)

    @property
    def may_succeed(self) -> bool:
        """Whether this server may campaign at the request of the leader of this term.

        It may do so just after a restart, too: no leader relies on the promises from before it any more.
        """
        may_break = not self.is_bound or self._promise.yields_to_successor(self._state.current_term + 1)
        return self._could_lead and may_break

    # -- campaigning -----------------------------------------------------------------------------------------------

    @property
    def may_campaign(self) -> bool:
        """Whether this server may campaign on its own: not while its vote for itself could break a lease."""
        if self.grace_ticks:
            return False
        return self._could_lead

    @property
    def _could_lead(self) -> bool:
        """Whether this server is eligible as a leader.

        Learners and non-members are not (B8), and neither is a server whose disk stalls: its vote for itself and all
        its writes would wait for the disk. A server that the latest configuration removes is eligible until that
        configuration is known to be committed: it may be the only one with this entry, and then no other server could
        win (thesis 4.2.2, B22).
        """
        state = self._state
        if state.disk.stalled or state.may_lack_entries:
            return False
        return any(state.is_voter(known) for known in state.configurations.since(state.commit_index))

    def clear_votes(self) -> None:
        """Discard the votes of the previous campaign."""
        self._votes.clear()

    def count(self, voter: str, *, granted: bool) -> VoteResult:
        """Count a vote; only the first one of each voter counts.

        :return: the result so far, with the majorities that the configuration in force requires.
        """
        self._votes.setdefault(voter, granted)
        configuration = self._state.configuration
        return quorum.vote_result(configuration.voters, configuration.outgoing_voters, self._votes)

    def requests(self, *, term: int, pre_vote: bool, leadership_transfer: bool = False) -> list[RequestVote]:
        """Return the vote requests of a campaign, one for each other voter.

        :param term: the term of the campaign.
        """
        state = self._state
        configuration = state.configuration
        return [
            RequestVote(
                term=term,
                sender=state.node_id,
                to=voter,
                last_log_index=state.log.last_index,
                last_log_term=state.log.last_term,
                pre_vote=pre_vote,
                leadership_transfer=leadership_transfer,
                to_incarnation=configuration.members[voter].incarnation,
            )
            for voter in sorted(configuration.voters | configuration.outgoing_voters)
            if voter != state.node_id
        ]

    # -- voting ------------------------------------------------------------------------------------------------------

    def reason_to_ignore(self, request: RequestVote) -> str | None:
        """Return why a request must be ignored, including its term; ``None`` if it must be processed.

        A server that hears the leader ignores candidates: they may be removed servers, or members that only lost their
        own connection (end of section 6, B6, B7).
        """
        state = self._state
        is_for_us = request.to_incarnation == state.incarnation
        if not is_for_us and (request.to_incarnation or state.joined):
            return f"no vote for {request.sender}: it asks another incarnation of {state.node_id}"
        if self.grace_ticks and not request.leadership_transfer:
            # A successor chosen by the leader need not wait. The promise was given in a term that is on our disk: to
            # that leader, which has given up its lease, or to an earlier one, whose lease had ended at its election.
            return f"no vote for {request.sender}: there may be a promise from before the restart"
        may_break = request.leadership_transfer and self._promise.yields_to_successor(request.term)
        if self.is_bound and request.term >= state.current_term and not may_break:
            # This holds even if the leader is no longer known or another term has begun.
            return f"no vote for {request.sender}: a leader may hold a lease"
        hears_leader = state.leader is not None and (
            state.role is Role.LEADER or self._elapsed_ticks < state.settings.election_ticks
        )
        if hears_leader and request.term > state.current_term and not request.leadership_transfer:
            return f"no vote for {request.sender}: leader {state.leader} is alive"
        return None

    def would_grant(self, request: RequestVote) -> bool:
        """Return whether to grant a request that is not of an earlier term.

        In the current term, this server must not have voted for another candidate. A pre-vote for a later term uses up
        no vote; but while our disk stalls it is refused, since the vote itself would not arrive in time.
        """
        state = self._state
        if state.may_lack_entries:
            return False  # the candidate may lack committed entries that we have lost (B42)
        if request.pre_vote:
            free = request.term > state.current_term and not state.disk.stalled
        else:
            free = state.voted_for == request.sender or (state.voted_for is None and state.leader is None)
        return free and log_is_up_to_date(
            request, last_log_term=state.log.last_term, last_log_index=state.log.last_index
        )
