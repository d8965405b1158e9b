"""Promotes learners to voters when they have caught up.

The configuration itself names the learners to promote (``promoting``), so that the next leader can continue. If the
size of the cluster is known, :mod:`~raftkv.membership.voter_choice` decides which of them vote.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.logger import Logger

from raftkv.errors import Conflict, NotLeader, ProposalDropped
from raftkv.membership.member_changes import checked_id, refuse_loss_of_quorum
from raftkv.membership.member_directory import MemberDirectory
from raftkv.membership.voter_choice import choose_voters, with_voters
from raftkv.raft.configuration import Configuration
from raftkv.raft.disk_condition import Room
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState

#: Name of the call by which a stopping node asks the leader; part of the protocol between releases.
MAY_STOP: Final = "may_stop"
_ROUNDS = 2  # successive rounds; a single one could fall into a pause of the writes
_RECENT_TICKS: Final = 3  # a running member answers a heartbeat in each tick


class LearnerPromoter:
    """Tracks the progress of learners; called in the driver's turns.

    Time is divided into rounds of one election timeout. A learner has caught up if, in two successive rounds, it has
    received everything that was committed at the start of the round (thesis 4.2.1). As a voter, it then cannot delay a
    commitment for longer than an election would.

    :param wake: requests a turn of the driver.
    :param election_ticks: length of a round.
    :param size: the number of voters that replacements leave; 0 if it is not known.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        directory: MemberDirectory,
        wake: Callable[[], None],
        election_ticks: int,
        size: int = 0,
    ) -> None:
        self._node = node
        self._directory = directory
        self._wake = wake
        self._election_ticks = election_ticks
        self._size = size
        self._stopping: dict[str, int] = {}  # by name, the tick of its last question
        self._ticks = 0
        self._round_index = 0
        self._is_postponed = False
        self._rounds: dict[tuple[str, str], int] = {}  # by name and incarnation: a new disk starts from zero

    def caught_up(self) -> frozenset[str]:
        """Return the learners that can become voters now: caught up, recently heard from, and with a known
        incarnation.
        """
        node = self._node
        if node.role is not Role.LEADER:
            return frozenset()
        progress, configuration = node.progress(), node.configuration
        return frozenset(
            name
            for name in configuration.learners
            if configuration.members[name].incarnation
            and self._rounds.get((name, configuration.members[name].incarnation), 0) >= _ROUNDS
            and name in progress
            and progress[name].ticks_since_contact < self._election_ticks
        )

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {MAY_STOP: lambda document: self.may_stop(checked_id(document.get("id"), "id"))}

    def may_stop(self, name: str) -> bool:
        """Note that a member is stopping; return whether no change of the voters should precede that."""
        node = self._node
        if node.role is not Role.LEADER:
            return False
        if not self._size or name not in node.configuration.members:
            return True
        self._stopping[name] = self._ticks
        self._promote()
        configuration = node.configuration
        if configuration.is_joint or node.configuration_index > node.commit_index:
            return False
        voters = configuration.voters
        if name not in voters:
            return True
        has_standby = bool(configuration.standbys - self._silent_for(self._election_ticks))
        return not has_standby and (len(voters) <= self._size or 2 * len(voters & self._reliable()) > len(voters))

    def soft_state_changed(self, state: SoftState) -> None:
        """Start to count again: a new leader does not know the progress of its learners."""
        self._rounds.clear()
        self._stopping.clear()
        self._ticks = 0

    def tick(self) -> None:
        """End a round at each election timeout, and promote the learners that have caught up."""
        if self._node.role is not Role.LEADER:
            return
        if self._stopping:
            self._forget_restarted()
        if self._ticks % self._election_ticks == 0:
            self._count_rounds(is_first=self._ticks == 0)
            self._promote()
        elif self._is_postponed:  # the end of each round could fall into a member's regular pause
            self._promote()
        self._ticks += 1

    def _forget_restarted(self) -> None:
        """A report that a member can serve may be from before its question, so only a later one counts."""
        serving, members = self._serving_peers(), self._node.configuration.members
        self._stopping = {
            name: tick
            for name, tick in self._stopping.items()
            if name in members and (name not in serving or self._ticks - tick < 2 * _RECENT_TICKS)
        }

    def _count_rounds(self, *, is_first: bool) -> None:
        progress, configuration = self._node.progress(), self._node.configuration
        for name in configuration.learners if not is_first else ():
            received = name in progress and progress[name].match_index >= self._round_index
            learner = (name, configuration.members[name].incarnation)
            self._rounds[learner] = self._rounds.get(learner, 0) + 1 if received else 0
        self._round_index = self._node.commit_index

    def _promote(self) -> None:
        node, self._is_postponed = self._node, False
        # In an idle cluster, a learner keeps up even if it has no space for the next entry.
        full = {name for name, peer in node.progress().items() if peer.room is Room.NONE or peer.memory > node.memory}
        ready = (node.configuration.promoting & self.caught_up()) - full
        if not (ready or self._stopping) or node.configuration.is_joint:
            return
        before = self._directory.updated_configuration() or node.configuration
        try:
            target = self._choose(before, ready) if self._size else self._add_all(before, ready)
            if (target.voters, target.standbys) == (before.voters, before.standbys):
                return
            node.propose_configuration(target)
        except (Conflict, NotLeader, ProposalDropped) as reason:
            self._log.debug("{peer} are promoted later: {reason}", peer=sorted(ready), reason=reason)
        else:
            self._log_change(before, target)
            self._wake()

    def _add_all(self, configuration: Configuration, ready: frozenset[str]) -> Configuration:
        """Return the next configuration of a cluster of unknown size.

        It is the same while no majority of its voters answers: the change could be neither committed nor undone.
        """
        voters = configuration.voters | ready
        self._is_postponed = 2 * len(voters & self._silent_for(_RECENT_TICKS)) >= len(voters)
        return configuration if self._is_postponed else with_voters(configuration, voters)

    def _choose(self, configuration: Configuration, ready: frozenset[str]) -> Configuration:
        """Return the next configuration of a cluster of known size.

        :raises Conflict: too few of its voters answer.
        """
        reliable, round_ticks = self._reliable(), self._election_ticks
        target = choose_voters(
            configuration,
            size=self._size,
            candidates=ready & reliable,
            absent=self._silent_for(_ROUNDS * round_ticks) | self._stopping.keys(),
            reliable=reliable,
        )
        if configuration.voters - target.voters:
            refuse_loss_of_quorum(target, target.voters - self._silent_for(round_ticks))
        return target

    def _reliable(self) -> set[str]:
        return {self._node.node_id, *self._serving_peers()} - self._stopping.keys()

    def _serving_peers(self) -> set[str]:
        """Return those that have just reported that they can serve. A stopping node does not, to any leader."""
        heard = {name: peer for name, peer in self._node.progress().items() if peer.answers_within(_RECENT_TICKS)}
        return {name for name, peer in heard.items() if peer.is_fit and peer.room is not None}

    def _silent_for(self, ticks: int) -> set[str]:
        return {name for name, peer in self._node.progress().items() if peer.ticks_since_contact >= ticks}

    def _log_change(self, before: Configuration, target: Configuration) -> None:
        if promoted := target.voters - before.voters:
            self._log.info("caught up, and promoted to voters: {peer}", peer=", ".join(sorted(promoted)))
        if replaced := target.standbys - before.standbys:
            self._log.info(
                "replaced by a whole set of new voters, and now standbys: {peer}", peer=", ".join(sorted(replaced))
            )
        if absent := before.voters - target.voters - replaced:
            self._log.info(
                "stopping or silent, and without a vote until they return: {peer}", peer=", ".join(sorted(absent))
            )
