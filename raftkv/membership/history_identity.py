"""The id of a cluster's history: how a node gets it, and the one comparison with that of another node.

Clusters that were founded from equal files have the same cluster id, and entries with the same indexes and terms. Raft
would mix their logs. ``docs/decisions/founding.md`` has the rules and their reasons.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from twisted.logger import Logger
from zope.interface import implementer

from raftkv.errors import NoRoom, StorageError
from raftkv.interfaces import Identity, IHistoryIdentity
from raftkv.raft.configuration import Member
from raftkv.raft.node import RaftNode
from raftkv.raft.quorum import has_quorum
from raftkv.raft.ready import Role, SoftState

_RETRY_TICKS = 100  # between two attempts to write to a full disk

_log = Logger()


@implementer(IHistoryIdentity)
class HistoryIdentity:
    """What one node knows about its history; see :class:`~raftkv.interfaces.IHistoryIdentity`.

    :param incarnation: of this node.
    :param history_id: from its data directory; empty if that has none.
    :param first_members: those with which it founded or joined the cluster.
    :ivar has_log: returns whether this node has had any entry.
    """

    def __init__(self, incarnation: str, history_id: str = "", first_members: Iterable[Member] = ()) -> None:
        self.history_id = history_id
        self.incarnation = incarnation
        self.has_log: Callable[[], bool] = lambda: True
        self._first = frozenset({incarnation, *(member.incarnation for member in first_members)} - {""})
        self._incarnations = self._first
        self._members: Mapping[str, Member] = {}
        self._peers: list[Identity] = []
        self._listeners: list[Callable[[], None]] = []

    def describe(self, identity: Identity) -> Identity:
        return replace(identity, history_id=self.history_id, founders=tuple(sorted(self._incarnations)))

    def is_other(self, peer: Identity) -> bool:
        if self._is_proven(peer):
            return False
        if self.history_id and peer.history_id:
            return self.history_id != peer.history_id
        if peer.incarnation not in peer.founders:
            return False  # it names no history
        if not self._incarnations.isdisjoint(peer.founders) or not self.has_log():
            return False
        # A restored node knows only its own data directory at first, and that alone says nothing.
        member = self._members.get(peer.node_id)
        has_taken_name = member is not None and bool(member.incarnation)
        return has_taken_name or (len(self._incarnations) > 1 and len(peer.founders) > 1)

    def _is_proven(self, peer: Identity) -> bool:
        """One direction is no proof: a cluster may have recorded an empty node, which then began in another one."""
        return peer.incarnation in self._incarnations and self.incarnation in peer.founders

    def update(self, members: Mapping[str, Member], peers: Iterable[Identity]) -> None:
        self._members, self._peers = members, list(peers)
        self._incarnations = self._first | ({member.incarnation for member in members.values()} - {""})
        self.adopt(max((peer.history_id or "" for peer in self.proven_peers()), default=""))

    def proven_peers(self) -> list[Identity]:
        """Return the connected nodes that share this history."""
        return [peer for peer in self._peers if self._is_proven(peer)]

    def proposed_id(self, term: int) -> str:
        """Return the present id, or else the one that this node creates as the leader of a term."""
        return self.history_id or f"{term:08x}{hashlib.sha256(self.incarnation.encode()).hexdigest()[:24]}"

    def adopt(self, history_id: str) -> None:
        """Use an id of this history, unless the present one is from a later term."""
        if history_id > self.history_id:
            self.history_id = history_id
            for listener in self._listeners:
                listener()

    def on_new_id(self, listener: Callable[[], None]) -> None:
        self._listeners.append(listener)


class HistoryKeeper:
    """Creates the id if this node leads a history without one, and writes each new id to disk.

    :param store: writes it durably. It blocks, usually once in the life of a data directory, so that the id is on disk
        before the entries that follow it.
    :param fatal: called if the disk fails.
    """

    def __init__(
        self,
        history: HistoryIdentity,
        *,
        node: RaftNode,
        store: Callable[[str], None],
        fatal: Callable[[BaseException], None],
    ) -> None:
        self._history = history
        self._node = node
        self._store = store
        self._fatal = fatal
        self._retry_ticks = 0
        history.has_log = lambda: node.last_index > 0
        history.on_new_id(self._write)

    def soft_state_changed(self, state: SoftState) -> None:
        """Create the id before the first client is served, if that is possible."""
        self._create()

    def tick(self) -> None:
        """Create the id, or write it again after the disk was full."""
        self._create()
        if self._retry_ticks:
            self._retry_ticks -= 1
            if not self._retry_ticks:
                self._write()

    def _create(self) -> None:
        history, node = self._history, self._node
        if history.history_id or node.role is not Role.LEADER:
            return
        # This node would have adopted an id of any of them. So none exists that has reached a majority.
        without_id = {node.node_id, *(peer.node_id for peer in history.proven_peers())}
        if has_quorum(node.configuration.voters, node.configuration.outgoing_voters, without_id):
            history.adopt(history.proposed_id(node.current_term))

    def _write(self) -> None:
        try:
            self._store(self._history.history_id)
        except NoRoom as error:
            self._retry_ticks = _RETRY_TICKS
            _log.warn("the id of the history is written later: {reason}", reason=error)
        except StorageError as error:
            self._fatal(error)
