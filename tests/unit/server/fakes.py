"""Stand-ins for the core and the way to other nodes, as small as the tests of one service need."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from twisted.internet.defer import Deferred, succeed
from zope.interface import implementer

from raftkv.errors import RaftKVError
from raftkv.interfaces import Command, IForwarder, Result
from raftkv.kvstore import Store
from raftkv.kvstore.deleted_records import DeletedRecords
from raftkv.raft.messages import Entry, EntryKind
from raftkv.raft.ready import Role
from raftkv.server.memory.delete_memory import DeleteMemory
from raftkv.server.memory.delete_room import DeleteRooms


class FakeNode:
    """A node whose role a test sets, and whose log is a list."""

    def __init__(self) -> None:
        self.node_id = "a"
        self.role = Role.LEADER
        self.leader: str | None = "a"
        self.current_term = 1
        self.log: list[Entry] = []
        self.refusal: Exception | None = None
        self.cluster_lacks_room = False
        self.disk_is_full = False
        self.memory = 0
        self.short_of_memory: list[str] = []
        self.last_index = self.commit_index = 0
        self.needed_room: list[bool] = []
        self.contexts: list[int] = []
        self.by_lease: list[bool] = []
        self.lease: int | None = None  # the index that it proves
        self.lease_until = float("inf")

    def propose(self, payload: bytes, *, needs_room: bool = True) -> Entry:
        if self.refusal is not None:
            raise self.refusal
        self.needed_room.append(needs_room)
        entry = Entry(index=len(self.log) + 1, term=self.current_term, kind=EntryKind.COMMANDS, payload=payload)
        self.log.append(entry)
        return entry

    def term_at(self, index: int) -> int | None:
        return self.log[index - 1].term if 0 < index <= len(self.log) else None

    def read_index(self, context: int, *, lease: bool = False) -> None:
        self.contexts.append(context)
        self.by_lease.append(lease)

    def lease_index(self, now: float) -> int | None:
        return self.lease if now < self.lease_until else None

    def follow(self, leader: str | None) -> None:
        self.role = Role.FOLLOWER
        self.leader = leader


@implementer(IForwarder)
class FakeForwarder:
    """Keeps what it was given until a test answers it."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, Sequence[Command], Callable[[Sequence[Result] | RaftKVError], None]]] = []
        self.terms: list[int] = []

    def write(
        self,
        rpc_addr: str,
        commands: Sequence[Command],
        done: Callable[[Sequence[Result] | RaftKVError], None],
        callers: Any = (),
        term: int = 0,
    ) -> None:
        self.sent.append((rpc_addr, commands, done))
        self.terms.append(term)

    def call(self, rpc_addr: str, name: str, arguments: Mapping[str, Any]) -> Deferred[Any]:
        return succeed(None)

    def on_position(self, listener: object) -> None:
        """It has no leader whose position it could report."""

    def prepare(self, rpc_addr: str) -> None:
        pass

    def suspect(self, rpc_addr: str) -> None:
        pass

    def problem(self, rpc_addr: str) -> str:
        return ""

    def stop(self) -> Deferred[None]:
        return succeed(None)


def unbounded_deletes(node: Any, store: Callable[[], Store]) -> DeleteMemory:
    """Return the admission of deletes for a node without a storage engine, which admits all of them."""
    rooms = DeleteRooms(
        node=node, own=lambda: None, leader_rpc_addr=lambda: "", call=FakeForwarder().call, seconds=lambda: 0.0
    )
    return DeleteMemory(
        node=node, store=store, deleted=DeletedRecords(store), rooms=rooms, may_compact=True, seconds=lambda: 0.0
    )
