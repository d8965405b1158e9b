"""Lets a node that is asked to stop first return its vote to the old machines, so that a replacement can be given up.

The leader's :mod:`~raftkv.membership.learner_promotion` changes the voters.
"""

from typing import Final

from twisted.internet import defer
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from raftkv.config import NodeConfig
from raftkv.errors import RaftKVError
from raftkv.interfaces import IForwarder, IPeerTransport
from raftkv.membership.learner_promotion import MAY_STOP, LearnerPromoter
from raftkv.membership.member_directory import MemberDirectory
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role

RETURN_SECONDS: Final = 20.0  #: the longest delay of a stop; a third of what the process allows for it


class VoteReturn:
    """Asks the leader whether this node may stop."""

    _log = Logger()

    def __init__(
        self,
        config: NodeConfig,
        *,
        node: RaftNode,
        promoter: LearnerPromoter,
        directory: MemberDirectory,
        transport: IPeerTransport,
        forwarder: IForwarder,
        clock: IReactorTime,
    ) -> None:
        self._config = config
        self._node = node
        self._promoter = promoter
        self._directory = directory
        self._transport = transport
        self._forwarder = forwarder
        self._clock = clock

    async def wait(self) -> None:
        """Wait until the leader agrees, or :data:`RETURN_SECONDS` have passed."""
        deadline = self._clock.seconds() + RETURN_SECONDS
        own = self._node.node_id
        had_vote = self._node.configuration.is_voter(own)
        while self._may_votes_move() and not await self._leader_agrees():
            if self._clock.seconds() >= deadline:
                self._log.warn(
                    "{node_id} stops, although no leader has confirmed that it can be spared; if the cluster has no "
                    "majority now, start this node again",
                    node_id=own,
                )
                return
            await deferLater(self._clock, self._config.tick_interval_seconds)
        if had_vote and own not in (voters := self._node.configuration.voters):
            self._log.info(
                "{node_id} has given up its vote before its stop; the cluster needs a majority of {peer}",
                node_id=own,
                peer=", ".join(sorted(voters)),
            )

    def _may_votes_move(self) -> bool:
        """Future voters and standbys ask too: the leader may be about to give them votes that the cluster needs."""
        own, configuration = self._node.node_id, self._node.configuration
        if not self._config.stated_voters or not (configuration.is_voter(own) or own in configuration.promoting):
            return False
        peers = self._transport.connected_peers()
        if own in configuration.standbys and not configuration.is_voter(own) and self._node.leader not in peers:
            return False  # a later leader sees that it cannot serve
        has_surplus = len(configuration.voters) > self._config.stated_voters
        return bool(peers) and (has_surplus or not configuration.promoting.isdisjoint(peers | {own}))

    async def _leader_agrees(self) -> bool:
        node = self._node
        if node.role is Role.LEADER:
            return self._promoter.may_stop(node.node_id)
        address = self._directory.addresses(node.leader).rpc_addr
        if not address:
            return False
        asked = self._forwarder.call(address, MAY_STOP, {"id": node.node_id})
        try:
            return await asked.addTimeout(self._config.election_timeout_seconds, self._clock) is True
        except (RaftKVError, defer.TimeoutError) as reason:
            self._log.debug("the leader is asked again whether this node may stop: {reason}", reason=reason)
            return False
