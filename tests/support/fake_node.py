"""A node in memory that answers when a test says so, and the real client ports in front of it."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Any

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from zope.interface import implementer

from raftkv.config import NodeConfig
from raftkv.errors import RaftKVError
from raftkv.interfaces import (
    Command,
    Consistency,
    IBackup,
    IBackups,
    Identity,
    IKeyValue,
    INode,
    Leadership,
    Position,
    Record,
    Result,
)
from raftkv.interfaces.watches import IWatch, WatchReceiver, WatchRequest
from raftkv.kvstore import Store
from raftkv.kvstore.account_documents import namespace_document
from raftkv.kvstore.commands import OK, expire, innermost, pack_batch
from raftkv.raft.messages import Entry, EntryKind
from raftkv.server.client_ports import ClientPorts, PortEnvironment, client_ports
from raftkv.server.requests.lock_waiters import LockWaiters
from raftkv.transport.memory_account import MemoryAccount
from raftkv.transport.reactor_calls import reactor_calls

#: The peers of transports in memory count as other machines.
FOR_ALL_MACHINES = NodeConfig(node_id="node1", data_dir="node1", tls_mode="plaintext", auth_anonymous=True)


def ports_of(node: Any, clock: Any, *, wall_seconds: Any = None, random: Any = None, **settings: Any) -> ClientPorts:
    """Return the client ports of a fake or real node.

    :param settings: fields of its configuration, such as ``limits``.
    """
    environment = PortEnvironment(clock=clock, wall_seconds=wall_seconds or clock.seconds, random=random or Random(1))
    return client_ports(node, replace(FOR_ALL_MACHINES, **settings), environment)


@implementer(IKeyValue, INode)
class FakeNode:
    """The real state machine, without a log: a write takes effect when it is let through.

    By default it describes itself as a follower in a cluster of two.

    :ivar holds: whether calls wait in ``waiting`` until the test lets them through; else they are answered at once.
    :ivar refusal: an error for all calls, or ``None``.
    :ivar commands: all that were written.
    :ivar consistencies: those of all barriers.
    :ivar now_ms: the cluster's time.
    :ivar now_seconds: this node's own clock.
    :ivar lock_waiters: requests that wait for locks.
    :ivar now: who leads.
    :ivar ready: what :meth:`is_ready` says.
    :ivar alarms: in the status.
    :ivar cluster_result: what :meth:`cluster` fires with, and each change.
    :ivar requests: the changes that were asked for.
    :ivar endings: collects the calls for the end of the turn; ``None`` between turns.
    """

    def __init__(self) -> None:
        self.store = Store()
        self.holds = False
        self.refusal: RaftKVError | None = None
        self.waiting: list[Callable[[], None]] = []
        self.commands: list[Command] = []
        self.consistencies: list[Consistency] = []
        self.bounds: list[float | None] = []
        self.age: float | None = None
        self.results: Sequence[Result] | None = None
        self.now_ms = 0
        self.now_seconds = 0.0
        self.lock_waiters = LockWaiters(
            store=lambda: self.store,
            submit=self.write,
            barrier=self.barrier,
            last_entry_age=lambda: math.inf,
            seconds=lambda: self.now_seconds,
            scheduler=reactor_calls(Clock()).scheduler,
            patience_seconds=lambda: 5.0,
        )
        self.watches: Any = None
        self.endings: list[Callable[[], None]] | None = None
        self.backups = FakeBackups()
        self.account = MemoryAccount()
        self.identity = Identity(
            cluster_id="c0ffee", node_id="node1", incarnation="i", raft_addr="h:1", rpc_addr="h:2", http_addr="h:3"
        )
        self.now = Leadership(
            node_id="node1",
            term=7,
            leader="node2",
            leader_http_addr="10.0.0.2:8080",
            leader_rpc_addr="10.0.0.2:8081",
            is_leader=False,
        )
        self.ready = (True, "")
        self.alarms: list[str] = []
        self.cluster_id = "c0ffee"
        self.cluster_result: Deferred[dict[str, Any]] | None = None
        self.requests: list[tuple[str, Mapping[str, Any]]] = []

    def write(
        self,
        commands: Sequence[Command],
        done: Callable[[Sequence[Result] | RaftKVError], None],
        *,
        forwarded: bool = False,
        **callers: Any,
    ) -> None:
        self.commands.extend(commands)

        def apply() -> None:
            if self.refusal is not None:
                done(self.refusal)
            elif self.results is not None:
                done(self.results)
            else:
                done(self.apply(*commands))

        self._call(apply)

    def apply(self, *commands: Command) -> Sequence[Result]:
        """Apply an entry, now."""
        entry = Entry(
            index=self.store.applied_index + 1,
            term=1,
            kind=EntryKind.COMMANDS,
            payload=pack_batch(self.now_ms, 0, commands),
        )
        results = self.store.apply(entry.index, entry.payload)
        self.lock_waiters.tickets_changed(self.store.take_changed_tickets())
        return results

    def pass_time(self, seconds: float) -> None:
        """Advance the clocks, and expire leases."""
        self.now_ms += round(seconds * 1000)
        self.now_seconds += seconds
        self.apply(expire(1000))
        self.lock_waiters.tick()

    def acquire(
        self, command: Command, done: Callable[[Result | RaftKVError], None], **caller: Any
    ) -> Callable[[], None]:
        return self.lock_waiters.acquire(command, done)

    def barrier(
        self,
        consistency: Consistency,
        done: Callable[[RaftKVError | None], None],
        *,
        max_stale_seconds: float | None = None,
    ) -> None:
        self.consistencies.append(consistency)
        self.bounds.append(max_stale_seconds)
        self._call(lambda: done(self.refusal))

    def at_turn_end(self, call: Callable[[], None]) -> bool:
        if self.endings is not None:
            self.endings.append(call)
        return self.endings is not None

    def position(self) -> Position:
        return Position(revision=self.revision())

    def staleness(self) -> float | None:
        return self.age

    def get(self, key: bytes) -> Record | None:
        return self.store.get(key)

    def revision(self) -> int:
        return self.store.revision

    def state(self) -> Store:
        return self.store

    def watch(self, request: WatchRequest, receiver: WatchReceiver) -> IWatch:
        raise NotImplementedError  # tests.unit.web.api_test_case puts real ones in its place

    def _call(self, call: Callable[[], None]) -> None:
        if self.holds:
            self.waiting.append(call)
        else:
            call()

    def let_through(self) -> None:
        """Answer everything that waits."""
        waiting, self.waiting = self.waiting, []
        for call in waiting:
            call()

    # -- the node ----------------------------------------------------------------------------------------------------

    def report_token_uses(self, last_uses: object) -> None:
        """Do nothing: this node never has tokens."""

    def on_accounts_changed(self, listener: Callable[[], None]) -> None:
        """Do nothing: this node never has accounts."""

    def may_compare_accounts(self) -> bool:
        return True

    def awaits_accounts(self) -> bool:
        return False

    def report_slow(self, request) -> None:
        """Ignore it; tests of slow requests use real nodes."""

    def is_replaying_accounts(self) -> bool:
        return False

    def calls(self) -> dict[str, Any]:
        return {}

    def leadership(self) -> Leadership:
        return self.now

    def status(self) -> dict[str, Any]:
        return {
            "node_id": "node1",
            "cluster_id": self.cluster_id,
            "role": "follower",
            "term": 7,
            "leader": "node2",
            "revision": 42,
            "uptime": 1.5,
            "alarms": self.alarms,
        }

    def cluster(self) -> Deferred[dict[str, Any]]:
        return self.cluster_result if self.cluster_result is not None else succeed(self.local_cluster())

    def local_cluster(self) -> dict[str, Any]:
        return {"cluster_id": "c0ffee", "leader": "node2", "term": 7, "members": []}

    def member_statuses(self) -> Deferred[dict[str, Any]]:
        return succeed({"node1": self.status(), "node2": None})

    def namespace_documents(self, name: str | None = None) -> list[dict[str, Any]]:
        found = [each for each in self.store.accounts.namespaces() if name in (None, each.name)]
        return [namespace_document(self.store, each, 0) for each in found]

    def open_watches(self, limit: int) -> dict[str, Any]:
        return {"watches": [{"prefix": "a", "filter": None, "revision": 42, "age": 1.5}][:limit], "count": 1}

    def change_members(self, document: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        self.requests.append(("change", document))
        return self.cluster()

    def transfer_leadership(self, document: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        self.requests.append(("transfer", document))
        return self.cluster()

    def lower_feature_level(self, level: int) -> Deferred[dict[str, Any]]:
        self.requests.append(("level", {"level": level}))
        return succeed({"feature_level": level})

    def is_ready(self) -> tuple[bool, str]:
        return self.ready

    def can_serve(self) -> bool:
        return self.ready[0]

    def counters(self) -> Mapping[str, float]:
        return {"proposed_commands": 3.0, "applied_commands": 5.0, "watchers": 7.0, "pending_commands": 2.0}


class ScriptedNode(FakeNode):
    """Applies no write: the test gives the response to each. Barriers wait too, unless ``holds`` is cleared.

    :ivar writes: the commands of each pending write, its callback, and whether it was forwarded.
    :ivar barriers: the consistency and the callback of each pending barrier.
    """

    def __init__(self) -> None:
        super().__init__()
        self.holds = True
        self.writes: list[tuple[list[Command], Any, bool]] = []
        self.barriers: list[tuple[str, Any]] = []

    def write(self, commands: Sequence[Command], done: Any, *, forwarded: bool = False, **callers: Any) -> None:
        self.writes.append((list(commands), done, forwarded))

    def barrier(self, consistency: str, done: Any, *, max_stale_seconds: float | None = None) -> None:
        self.barriers.append((consistency, done))
        self.bounds.append(max_stale_seconds)
        if not self.holds:
            self.confirm()

    def commit(self, error: RaftKVError | None = None) -> None:
        """Respond to every write, with its key as the result or with an error."""
        writes, self.writes = self.writes, []
        for commands, done, _ in writes:
            done(error or [(OK, innermost(command)[2]) for command in commands])

    def confirm(self, error: RaftKVError | None = None) -> None:
        """Let every barrier pass, or fail it."""
        barriers, self.barriers = self.barriers, []
        for _, done in barriers:
            done(error)


@implementer(IBackup)
class FakeBackup:
    """A backup of some bytes.

    :ivar reads: requested ranges; each waits in ``waiting`` if ``holds`` is set.
    """

    def __init__(self, data: bytes, *, index: int = 7) -> None:
        self.data = data
        self.awaits_report = False
        self.facts = {
            "cluster_id": "c1" * 16,
            "index": index,
            "term": 3,
            "revision": 10 * index,
            "bytes": len(data),
            "checksum": f"{index:032x}",
        }
        self.reads: list[tuple[int, int]] = []
        self.holds = False
        self.waiting: list[Deferred[bytes]] = []
        self.refusal: RaftKVError | None = None
        self.closed = 0

    def read(self, offset: int, length: int) -> Deferred[bytes]:
        self.reads.append((offset, length))
        if self.refusal is not None:
            return fail(self.refusal)
        if self.holds:
            self.waiting.append(Deferred())
            return self.waiting[-1]
        return succeed(self.data[offset : offset + length])

    def close(self) -> None:
        self.closed += 1


@implementer(IBackups)
class FakeBackups:
    """The snapshots of a node.

    :ivar asked: the calls, in order.
    :ivar backup: the only one there is.
    """

    def __init__(self) -> None:
        self.asked: list[tuple[Any, ...]] = []
        self.backup = FakeBackup(bytes(range(256)) * 1000)
        self.refusal: RaftKVError | None = None

    def take(self, consistency: Consistency) -> Deferred[dict[str, Any]]:
        return self._answer(("take", consistency), self.backup.facts)

    def compact(self) -> Deferred[dict[str, Any]]:
        return self._answer(("compact",), self.backup.facts)

    def defragment(self) -> Deferred[None]:
        return self._answer(("defragment",), None)

    def report(self, is_saved: bool) -> None:
        self.asked.append(("report", is_saved))

    def progress(self) -> Deferred[dict[str, Any]]:
        return self._answer(("progress",), {"index": 0, "written_bytes": 5, "previous_bytes": None})

    def list(self) -> Deferred[list[dict[str, Any]]]:
        return self._answer(("list",), [self.backup.facts])

    def open(self, consistency: Consistency | None) -> Deferred[IBackup]:
        return self._answer(("open", consistency), self.backup)

    def open_again(self, checksum: str) -> Deferred[IBackup | None]:
        found = self.backup if checksum == self.backup.facts["checksum"] else None
        return self._answer(("again", checksum), found)

    def archive(self) -> Deferred[dict[str, Any]]:
        return self._answer(("archive",), {"archived_index": 12, "lag_bytes": 0, "failure": None})

    def _answer(self, asked: tuple[Any, ...], value: Any) -> Deferred[Any]:
        self.asked.append(asked)
        return succeed(value) if self.refusal is None else fail(self.refusal)
