"""Promotes learners to voters when they have caught up.

The configuration itself names the learners to promote (``promoting``), so that the next leader can continue.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from twisted.logger import Logger

from raftkv.errors import Conflict, NotLeader, ProposalDropped
from raftkv.membership.member_directory import MemberDirectory
from raftkv.raft.configuration import Configuration
from raftkv.raft.disk_condition import Room
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState

_ROUNDS = 2  # successive rounds; a single one could fall into a pause of the writes


class LearnerPromoter:
    """Tracks the progress of learners; called in the driver's turns.

    Time is divided into rounds of one election timeout. A learner has caught up if, in two successive rounds, it has
    received everything that was committed at the start of the round (thesis 4.2.1). As a voter, it then cannot delay a
    commitment for longer than an election would.

    :param wake: requests a turn of the driver.
    :param election_ticks: length of a round.
    """

    _log = Logger()

    def __init__(
        self, *, node: RaftNode, directory: MemberDirectory, wake: Callable[[], None], election_ticks: int
    ) -> None:
        self._node = node
        self._directory = directory
        self._wake = wake
        self._election_ticks = election_ticks
        self._ticks = 0
        self._round_index = 0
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

    def soft_state_changed(self, state: SoftState) -> None:
        """Start to count again: a new leader does not know the progress of its learners."""
        self._rounds.clear()
        self._ticks = 0

    def tick(self) -> None:
        """End a round at each election timeout, and promote the learners that have caught up."""
        if self._node.role is not Role.LEADER:
            return
        if self._ticks % self._election_ticks == 0:
            self._count_rounds(is_first=self._ticks == 0)
            self._promote()
        self._ticks += 1

    def _count_rounds(self, *, is_first: bool) -> None:
        progress, configuration = self._node.progress(), self._node.configuration
        for name in configuration.learners if not is_first else ():
            received = name in progress and progress[name].match_index >= self._round_index
            learner = (name, configuration.members[name].incarnation)
            self._rounds[learner] = self._rounds.get(learner, 0) + 1 if received else 0
        self._round_index = self._node.commit_index

    def _promote(self) -> None:
        configuration = self._node.configuration
        # In an idle cluster, a learner keeps up even if it has no space for the next entry.
        peers, own_memory = self._node.progress(), self._node.memory
        full = {name for name, peer in peers.items() if peer.room is Room.NONE or peer.memory > own_memory}
        ready = (configuration.promoting & self.caught_up()) - full
        if not ready or configuration.is_joint:
            return
        try:
            self._node.propose_configuration(promoted(self._directory.updated_configuration() or configuration, ready))
        except (Conflict, NotLeader, ProposalDropped) as reason:
            self._log.debug("{peer} are promoted later: {reason}", peer=sorted(ready), reason=reason)
        else:
            self._log.info("caught up, and promoted to voters: {peer}", peer=", ".join(sorted(ready)))
            self._wake()


def promoted(configuration: Configuration, names: frozenset[str]) -> Configuration:
    """Return a configuration in which these learners are voters."""
    return replace(
        configuration,
        voters=configuration.voters | names,
        learners=configuration.learners - names,
        promoting=configuration.promoting - names,
    )
