"""The identity and addresses of the other members, and whether their processes are alive. Makes no connections."""

from collections.abc import Callable, Mapping
from typing import Final

from twisted.logger import Logger

from raftkv.interfaces import Identity
from raftkv.protocols.framing import MessageLineReceiver
from raftkv.raft.configuration import Member

_MAX_REMEMBERED: Final = 256  # identities; connections of non-members must not exhaust the memory
_MAX_SUGGESTED: Final = 4  # further addresses for each member


class KnownPeers:
    """The members of the configuration, and the identity that each peer has sent in its latest hello.

    :param node_id: this node, which needs no address.
    :param learned: called when a member sends a new identity: the first one, another incarnation or other addresses.
    :ivar members: of the configuration.
    :ivar addresses: where to dial each member except this node.
    :ivar known: the latest identity of each peer.
    :ivar later: see :meth:`raftkv.interfaces.IPeerTransport.trust`.
    """

    _log = Logger()

    def __init__(self, *, node_id: str, learned: Callable[[Identity], None] | None) -> None:
        self.members: Mapping[str, Member] = {}
        self.addresses: dict[str, str] = {}
        self.known: dict[str, Identity] = {}
        self.later: Callable[[], Mapping[str, Member]] = dict
        self._node_id = node_id
        self._identity_learned = learned
        self._moved: dict[str, str] = {}  # addresses that are newer than the configuration
        self._suggested: dict[str, tuple[str, ...]] = {}  # latest suggestion first

    def set_members(self, members: Mapping[str, Member]) -> None:
        """Use the members of a configuration. If it changes an address, it replaces the one that the member sent."""
        before, self.members = self.members, members
        for name, member in members.items():
            if name not in before or before[name].raft_addr != member.raft_addr:
                self._moved.pop(name, None)
        self._find_addresses()

    def is_member(self, identity: Identity) -> bool:
        """Return ``False`` for a node that has the name of a member, but another data directory."""
        member = self.members.get(identity.node_id)
        return member is None or member.incarnation in ("", identity.incarnation)

    def may_receive(self, identity: Identity) -> bool:
        """Return whether messages for the member of this name may be sent to this node.

        That includes the data directory that a later configuration names. Its responses are ignored until the log has
        reached that configuration.
        """
        member = self.later().get(identity.node_id)
        return self.is_member(identity) or (member is not None and member.incarnation == identity.incarnation)

    def learn(self, identity: Identity) -> None:
        """Store the identity that a peer has sent."""
        before = self.known.get(identity.node_id)
        if before == identity:
            return
        if before is None and len(self.known) >= _MAX_REMEMBERED and identity.node_id not in self.addresses:
            return
        self.known[identity.node_id] = identity
        if before is not None and before.incarnation != identity.incarnation:
            self._log.warn("{peer} was started with another data directory", peer=identity.node_id)
        if self._identity_learned is not None:
            self._identity_learned(identity)

    def note_move(self, identity: Identity) -> bool:
        """Use the address that a member sends when it dials this node, since it may have been restarted elsewhere.

        :return: whether the address has changed.
        """
        member = self.members.get(identity.node_id)
        if member is None or not identity.raft_addr or not self.is_member(identity):
            return False
        if self.addresses.get(identity.node_id) == identity.raft_addr:
            return False
        self._log.info("the address of {peer} is now {address}", peer=identity.node_id, address=identity.raft_addr)
        self._moved[identity.node_id] = identity.raft_addr
        self._find_addresses()
        return True

    def address_of(self, peer: str) -> str:
        """Return the address of a member or another known peer; empty if it is unknown."""
        if peer in self.addresses:
            return self.addresses[peer]
        return self.known[peer].raft_addr if peer in self.known else ""

    def suggest(self, addresses: Mapping[str, str]) -> None:
        """Add addresses that are tried if a member does not answer at its known one."""
        for name, address in addresses.items():
            if name != self._node_id and address:
                before = self._suggested.get(name, ())
                self._suggested[name] = tuple(dict.fromkeys((address, *before)))[:_MAX_SUGGESTED]

    def addresses_to_try(self, peer: str) -> tuple[str, ...]:
        """Return the possible addresses of a peer: the known one, the one that it sent last, and the suggested ones.

        The first two differ if a configuration, such as that of a snapshot, is older than the member's move.
        """
        sent = (self.known[peer].raft_addr,) if peer in self.known else ()
        return tuple(dict.fromkeys(filter(None, (self.address_of(peer), *sent, *self._suggested.get(peer, ())))))

    def _find_addresses(self) -> None:
        self.addresses = {
            name: self._moved.get(name, member.raft_addr)
            for name, member in self.members.items()
            if name != self._node_id and (member.raft_addr or name in self._moved)
        }


class PeerLiveness:
    """Detects the end of a member's process by its closed connections, in either direction.

    The kernel closes all connections of a process that ends. A living process keeps at least one of them, unless
    something between the nodes resets them all.

    :param gone: called with the name of a member when it has closed the last connection.
    """

    def __init__(self, *, gone: Callable[[str], None]) -> None:
        self._gone = gone
        self._open: dict[str, set[MessageLineReceiver]] = {}

    def opened(self, peer: str, connection: MessageLineReceiver) -> None:
        """Add a connection after its handshake."""
        self._open.setdefault(peer, set()).add(connection)
        connection.when_closed(lambda: self._closed(peer, connection))

    def _closed(self, peer: str, connection: MessageLineReceiver) -> None:
        connections = self._open[peer]
        connections.discard(connection)
        if connections:
            return
        del self._open[peer]
        if connection.ended_by_peer:
            self._gone(peer)
