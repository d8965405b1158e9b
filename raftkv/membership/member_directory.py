"""The addresses of the members: as they announce them on their connections, or else as the configuration in the log
says.
"""

import dataclasses
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache

from twisted.logger import Logger

from raftkv.config import Address
from raftkv.errors import Conflict, NotLeader, ProposalDropped
from raftkv.interfaces import Identity
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberAddresses:
    """The addresses of one member as ``host:port``; empty if unknown."""

    raft_addr: str = ""
    rpc_addr: str = ""
    http_addr: str = ""


class MemberDirectory:
    """The addresses of all members, as known to one node.

    :param identity: this node's own.
    :param configuration: returns the configuration in force.
    :param met: returns the identity that each peer last announced.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        configuration: Callable[[], Configuration],
        met: Callable[[], Mapping[str, Identity]],
    ) -> None:
        self._identity = identity
        self._configuration = configuration
        self._met = met
        self._last_addresses: tuple[object, MemberAddresses] = (None, MemberAddresses())  # with their sources

    def addresses(self, member_id: str | None) -> MemberAddresses:
        """Return the addresses of a member; empty for ``None`` and for an unknown one."""
        # A follower asks for those of its leader for each response, so they are not parsed again.
        sources = (member_id, self._known(member_id), self._configuration())
        if sources != self._last_addresses[0]:
            self._last_addresses = (sources, self._find_addresses(member_id))
        return self._last_addresses[1]

    def _find_addresses(self, member_id: str | None) -> MemberAddresses:
        known = self._credible(member_id)
        if known is not None:
            return MemberAddresses(raft_addr=known.raft_addr, rpc_addr=known.rpc_addr, http_addr=known.http_addr)
        member = self._configuration().members.get(member_id) if member_id is not None else None
        if member is None:
            return MemberAddresses()
        return MemberAddresses(raft_addr=member.raft_addr, rpc_addr=member.rpc_addr, http_addr=member.http_addr)

    def feature_level(self, member_id: str) -> int | None:
        """Return the highest feature level that a member supports; ``None`` if it has not connected yet."""
        known = self._credible(member_id)
        return None if known is None else known.feature_level

    def updated_configuration(self, configuration: Configuration | None = None) -> Configuration | None:
        """Return the configuration with newer addresses and incarnations, or ``None`` if nothing has changed.

        The incarnations of founders are added, and addresses are updated; roles never change (B25). A node with another
        incarnation than the member's is not the one that voted, so the entry stays. A member that was added by name
        gets its incarnation only when it joins: before that, a node with its name may be an earlier one that does not
        know that it was removed (B23).

        :param configuration: the one to update; ``None`` for the one in force.
        """
        configuration = configuration if configuration is not None else self._configuration()
        members = {
            name: self._renew(member) if member.incarnation or configuration.is_voter(name) else member
            for name, member in configuration.members.items()
        }
        if members == dict(configuration.members):
            return None
        return dataclasses.replace(configuration, members=members)

    def _renew(self, member: Member) -> Member:
        known = self._credible(member.id)
        if known is None:
            return member
        return Member(
            id=member.id,
            incarnation=known.incarnation,
            raft_addr=known.raft_addr,
            rpc_addr=known.rpc_addr,
            http_addr=known.http_addr,
        )

    def _known(self, member_id: str | None) -> Identity | None:
        if member_id is None:
            return None
        return self._identity if member_id == self._identity.node_id else self._met().get(member_id)

    def _credible(self, member_id: str | None) -> Identity | None:
        """Return the identity that a member announced, unless it is invalid: any client can connect and use its
        name.
        """
        known = self._known(member_id)
        if known is None or not all(map(_is_reachable, (known.raft_addr, known.rpc_addr, known.http_addr))):
            return None
        member = self._configuration().members.get(known.node_id)
        if member is not None and member.incarnation not in ("", known.incarnation):
            return None
        return known


@lru_cache(maxsize=64)  # an idle leader asks for the same few in each second
def _is_reachable(address: str) -> bool:
    try:
        return bool(Address.parse(address).host)
    except ValueError:
        return False


class NewerConfiguration:
    """The latest committed configuration that other members have reported, while the log of this node lags behind it.

    A node that joins, or that was away, replays older configurations. In these, the leader may still have a data
    directory that it has lost since. The node must accept its messages all the same, or it would never catch up.

    :param index: of the entry with ``configuration``; 0 if none is known.
    """

    def __init__(self, *, node: RaftNode, configuration: Configuration | None = None, index: int = 0) -> None:
        self._node = node
        self._members: Mapping[str, Member] = configuration.members if configuration is not None else {}
        self._index = index

    def heard(self, configuration: Configuration, index: int) -> None:
        """A member reports a committed configuration."""
        if index > self._index:
            self._members, self._index = configuration.members, index

    def members(self) -> Mapping[str, Member]:
        """Return its members until the log has reached it, then none."""
        return self._members if self._node.configuration_index < self._index else {}


class AddressAnnouncer:
    """Writes new addresses of members to the log while this node leads; called in the driver's turns.

    :param interval_ticks: time between two checks, so that members that arrive together share one entry.
    """

    _log = Logger()

    def __init__(
        self, *, node: RaftNode, directory: MemberDirectory, wake: Callable[[], None], interval_ticks: int
    ) -> None:
        self._node = node
        self._directory = directory
        self._wake = wake
        self._interval_ticks = interval_ticks
        self._ticks = 0

    def soft_state_changed(self, state: SoftState) -> None:
        """Wait again after an election."""
        self._ticks = 0

    def tick(self) -> None:
        """Check for new addresses, once in ``interval_ticks``."""
        self._ticks += 1
        if self._node.role is not Role.LEADER or self._ticks % self._interval_ticks:
            return
        configuration = self._directory.updated_configuration()
        if configuration is None or self._node.configuration.is_joint:
            return
        try:
            self._node.propose_configuration(configuration)
        except (Conflict, NotLeader, ProposalDropped) as reason:
            self._log.debug("the members' addresses are announced later: {reason}", reason=reason)
        else:
            self._wake()
