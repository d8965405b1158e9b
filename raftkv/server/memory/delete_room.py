"""The memory that the voters with a storage engine have for deleted records. Followers report theirs to the leader.

The memory monitor measures it, and :mod:`raftkv.server.memory.delete_memory` keeps the log within it.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from raftkv.errors import BadRequest, RaftKVError
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role

#: Name of the call with a report; part of the protocol between releases, like the fields of a room.
REPORT_DELETE_ROOM: Final = "delete_room"
_OUTDATED_SECONDS: Final = 10.0  # an unchanged report is repeated after half of this


class DeleteRoom(NamedTuple):
    """What a node can hold of deleted records.

    :ivar kept_bytes: beyond this, the history is compacted early.
    :ivar slack_bytes: by which bulk deletes may exceed that.
    :ivar most_bytes: beyond this, the node would be exhausted.
    :ivar lease_bytes: for the end of one lease.
    :ivar unfreed_bytes: of compacted records that it still holds, as during a commit.
    :ivar lasting_bytes: ``kept_bytes`` after the commit of a large overlay; 0 during an alarm.
    """

    node_id: str
    kept_bytes: int
    slack_bytes: int
    most_bytes: int
    lease_bytes: int
    unfreed_bytes: int
    lasting_bytes: int


class DeleteRooms:
    """Sends the reports of a follower, and combines those of the voters; a participant of the driver.

    :param own: returns the room of this node; ``None`` if it has no engine, or no limit.
    :param leader_rpc_addr: returns the address of the leader's RPC port; empty if unknown.
    :param call: sends a call to an address.
    :param seconds: the monotonic clock.
    :ivar least: the least of each figure, with the name of the voter that keeps least; ``None`` if there is no bound.
        On a follower, its own room.
    :ivar own: the room of this node at the last tick.
    """

    def __init__(
        self,
        *,
        node: RaftNode,
        own: Callable[[], DeleteRoom | None],
        leader_rpc_addr: Callable[[], str],
        call: Callable[[str, str, Mapping[str, Any]], Deferred[Any]],
        seconds: Callable[[], float],
    ) -> None:
        self.own = self.least = own()
        self._node = node
        self._own = own
        self._leader_rpc_addr = leader_rpc_addr
        self._call = call
        self._seconds = seconds
        self._reports: dict[str, tuple[DeleteRoom, float]] = {}  # with the time of arrival
        self._sent: tuple[int, DeleteRoom] | None = None  # with the term
        self._repeat_seconds = seconds()

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {REPORT_DELETE_ROOM: self._reported}

    def tick(self) -> None:
        """Report or combine the rooms."""
        own = self.own = self.least = self._own()
        if self._node.role is not Role.LEADER:
            if own is not None:
                self._report(own)
        elif self._reports and (rooms := self._of_followers() + ([own] if own else [])):
            self.least = DeleteRoom(
                node_id=min(rooms, key=lambda room: (room.kept_bytes, room.most_bytes)).node_id,
                kept_bytes=min(room.kept_bytes for room in rooms),
                slack_bytes=min(room.slack_bytes for room in rooms),
                most_bytes=min(room.most_bytes for room in rooms),
                lease_bytes=min(room.lease_bytes for room in rooms),
                unfreed_bytes=max(room.unfreed_bytes for room in rooms),
                lasting_bytes=min(max(room.lasting_bytes, room.kept_bytes) for room in rooms),
            )

    def is_down(self, name: str) -> bool:
        """Return whether a member has stopped reporting its room."""
        return name in self._reports and self._seconds() >= self._reports[name][1] + _OUTDATED_SECONDS

    def _of_followers(self) -> list[DeleteRoom]:
        """A voter that is down keeps its room, since it will apply the log later. But no delete waits for it."""
        configuration, rooms = self._node.configuration, []
        for name, (room, _) in [*self._reports.items()]:
            if self.is_down(name):
                room = room._replace(unfreed_bytes=0)
                if (peer := self._node.progress().get(name)) is None or peer.recent_active:
                    del self._reports[name]  # it was removed, or has returned without an engine
            if name in configuration.voters or name in configuration.outgoing_voters:
                rooms.append(room)
        return rooms

    def _report(self, room: DeleteRoom) -> None:
        report = (self._node.current_term, room)
        is_due = report != self._sent or self._seconds() >= self._repeat_seconds
        if is_due and self._node.leader is not None and (address := self._leader_rpc_addr()):
            self._sent, self._repeat_seconds = report, self._seconds() + _OUTDATED_SECONDS / 2
            sent = self._call(address, REPORT_DELETE_ROOM, room._asdict())
            sent.addErrback(Failure.trap, RaftKVError)  # the leader is down, or its release does not know the call

    def _reported(self, document: Mapping[str, Any]) -> None:
        fields: list[Any] = [document.get(field, DeleteRoom._field_defaults.get(field)) for field in DeleteRoom._fields]
        name, *sizes = fields
        if type(name) is not str or not all(type(size) is int and size >= 0 for size in sizes):
            raise BadRequest(
                f"{REPORT_DELETE_ROOM}: expected a node_id, and sizes in {', '.join(DeleteRoom._fields[1:])}"
            )
        if name in self._node.configuration.members:
            self._reports[name] = (DeleteRoom(*fields), self._seconds())
