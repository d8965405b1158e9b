"""Handles members that stay silent: raises an alarm and, with discovery, takes the votes of replaced machines.

A replaced voter becomes a *former member*: a learner that :mod:`~raftkv.membership.learner_promotion` promotes if it
returns. ``docs/decisions/automatic-steps.md`` has the reasons for the rules.
"""

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from typing import Final

from twisted.logger import Logger

from raftkv.config import NodeConfig
from raftkv.errors import Conflict, NotLeader, ProposalDropped
from raftkv.interfaces import Identity, IPeerTransport
from raftkv.membership.discovery_services import NodeSurvey
from raftkv.membership.member_changes import (
    SILENT_TIMEOUTS,
    MemberChange,
    next_configuration,
    refuse_loss_of_quorum,
    without_vote,
)
from raftkv.membership.member_directory import MemberDirectory
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState

MIN_VOTERS: Final = 3
ALARM_SECONDS: Final = 60.0
FORMER_SECONDS: Final = 24 * 3600.0  #: of silence, after which a former member is removed
MAX_FORMER: Final = 16  #: all nodes keep dialing each of them
_NOTICE_SECONDS: Final = 4.0  # beyond the silent timeouts, until the transport reports a machine that has lost power


class MemberReplacement:
    """Every node observes the others, so that it can continue as leader; called in the driver's turns.

    :param wake: requests a turn of the driver.
    """

    _log = Logger()

    def __init__(
        self,
        config: NodeConfig,
        *,
        identity: Identity,
        node: RaftNode,
        directory: MemberDirectory,
        transport: IPeerTransport,
        wake: Callable[[], None],
    ) -> None:
        self._config = config
        self._identity = identity
        self._node = node
        self._directory = directory
        self._transport = transport
        self._wake = wake
        self._ticks = 0
        self._silent_ticks: dict[str, int] = {}
        self._omitted: set[str] = set()  # silent members, by the latest usable answer of the source
        self._source_answers = False
        self._alarming: set[str] = set()
        self._size = self._lasting_size()  # the number of voters without those that have come as replacements
        self._together_ticks = 0  # for which more voters than that have run without a silent one
        self._last_votes: dict[str, tuple[str, int]] = {}  # a member's incarnation and that size, when it last voted

    def surveyed(self, missing: AbstractSet[str], survey: NodeSurvey) -> None:
        """Note what the source lists.

        :param missing: the members that were unreachable when it was asked.
        """
        nodes = (answer.identity for answer in survey.answers.values())
        found = {node.node_id: node.raft_addr for node in nodes if node.cluster_id == self._identity.cluster_id}
        silent = survey.silent_nodes()
        # If the source lists IP addresses and members advertise host names, a silent address may be any member's.
        is_clear = not silent or set(found.values()).issubset(survey.listed)
        self._source_answers = self._config.replaces_members and bool(found) and is_clear
        if self._source_answers:
            self._omitted = {name for name in missing - found.keys() if not self._may_be_listed(name, survey)}

    def _may_be_listed(self, name: str, survey: NodeSurvey) -> bool:
        """A former member keeps its last address, which a voter may have now."""
        voters, addresses = self._node.configuration.voters, self._directory.addresses
        address = addresses(name).raft_addr
        is_reused = name not in voters and any(addresses(voter).raft_addr == address for voter in voters)
        return address in survey.silent and not is_reused

    def former_members(self) -> frozenset[str]:
        """Return the learners to promote whose machines are gone, if the cluster has enough voters without them.

        One with an open connection does not count.
        """
        configuration = self._node.configuration
        if len(configuration.voters) < self._wanted_size():
            return frozenset()
        gone = frozenset(
            name
            for name in configuration.promoting & configuration.learners
            if self._is_gone(name) and configuration.members[name].incarnation
        )
        return gone and gone - self._transport.connected_peers()

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        return ["member_silent"] if self._alarming else []

    def soft_state_changed(self, state: SoftState) -> None:
        """End the alarm, which only a leader raises."""
        self._alarming = set()

    def tick(self) -> None:
        """Observe the members. As leader, make at most one change in an election timeout."""
        self._ticks += 1
        self._observe()
        if self._node.role is not Role.LEADER or self._ticks % self._config.election_ticks:
            return
        self._check_silence()
        if self._source_answers and not self._node.configuration.is_joint:
            try:
                if self._take_vote() or self._remove_former():
                    self._wake()
            except (Conflict, NotLeader, ProposalDropped) as reason:
                self._log.debug("a replaced member stays for now: {reason}", reason=reason)

    def _observe(self) -> None:
        node, limit_ticks = self._node, self._config.election_ticks
        silent = {name for name, peer in node.progress().items() if peer.ticks_since_contact >= limit_ticks}
        silent = silent.union(self._transport.problems()).intersection(node.configuration.members)
        self._silent_ticks = {name: self._silent_ticks.get(name, 0) + 1 for name in silent}
        self._omitted &= silent
        self._alarming &= silent
        voters, size = node.configuration.voters, self._lasting_size()
        self._together_ticks = self._together_ticks + 1 if size > self._size and silent.isdisjoint(voters) else 0
        # A new node passes through the configurations of the past.
        if node.node_id not in voters or self._has_grown():
            self._size = size
        self._limit_size()

    def _has_grown(self) -> bool:
        """A follower may notice the silence of a voter only after the leader has promoted its successor."""
        config = self._config
        notice_ticks = SILENT_TIMEOUTS * config.election_ticks + _NOTICE_SECONDS / config.tick_interval_seconds
        return self._together_ticks > (0 if self._node.role is Role.LEADER else notice_ticks)

    def _limit_size(self) -> None:
        """Follow a cluster that shrinks. A voter that is a learner while it fills a new disk keeps its place."""
        configuration = self._node.configuration
        members, voters = configuration.members, configuration.voters
        waiting = {name: vote for name, vote in self._last_votes.items() if name in configuration.promoting}
        sizes = [size for name, (incarnation, size) in waiting.items() if incarnation != members[name].incarnation]
        self._size = min(max([self._size, *sizes]), len(voters) + len(sizes))
        self._last_votes = waiting | {name: (members[name].incarnation, self._size) for name in voters}

    def _wanted_size(self) -> int:
        return max(MIN_VOTERS, self._config.discovery_voters or self._size)

    def _lasting_size(self) -> int:
        """An even number of voters is a replacement in progress, unless the cluster was founded with it."""
        count, founders = len(self._node.configuration.voters), self._config.discovery_expect or len(self._config.peers)
        return count if count % 2 or count == founders else count - 1

    def _is_gone(self, name: str) -> bool:
        silent_ticks = self._silent_ticks.get(name, 0)
        return name in self._omitted and silent_ticks >= SILENT_TIMEOUTS * self._config.election_ticks

    def _silent_for(self, seconds: float) -> set[str]:
        limit_ticks = seconds / self._config.tick_interval_seconds
        return {name for name, ticks in self._silent_ticks.items() if ticks >= limit_ticks}

    def _longest_silent_first(self, names: AbstractSet[str]) -> list[str]:
        return sorted(names, key=lambda name: (-self._silent_ticks[name], name))

    def _check_silence(self) -> None:
        before, self._alarming = self._alarming, self._silent_for(ALARM_SECONDS) - self.former_members()
        for name in sorted(self._alarming - before):
            self._log.warn(
                "{peer} has been silent for a minute; if it is gone for good, run: raftkv member remove {peer}",
                peer=name,
                alarm="member_silent",
            )

    def _take_vote(self) -> bool:
        node, voters = self._node, self._node.configuration.voters
        gone = self._longest_silent_first(set(filter(self._is_gone, voters)))
        if not gone or len(voters) <= self._wanted_size():
            return False
        target = without_vote(gone[0], node.configuration)
        refuse_loss_of_quorum(target, voters - self._silent_ticks.keys())
        node.propose_configuration(target)
        self._log.info(
            "{peer} is silent, missing from discovery.source, and replaced; it has no vote until it returns",
            peer=gone[0],
        )
        return True

    def _remove_former(self) -> bool:
        """A reused address is no reason: the member may return at another one, and a removal cannot be undone."""
        former, expired = self._longest_silent_first(self.former_members()), self._silent_for(FORMER_SECONDS)
        names = tuple(name for name in former if name in expired or name in former[:-MAX_FORMER])
        if names:
            self._node.propose_configuration(
                next_configuration(MemberChange(remove=names), self._node.configuration, caught_up=())
            )
            self._log.info("removing former members: {peer}", peer=", ".join(names))
        return bool(names)
