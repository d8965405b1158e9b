"""Serves the ports of a node that does not participate in its cluster yet: every request fails with the reason."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred, fail, succeed
from zope.interface import implementer

from raftkv import __version__
from raftkv.errors import NoLeader, RaftKVError
from raftkv.interfaces import (
    Command,
    Consistency,
    Identity,
    IKeyValue,
    INode,
    Leadership,
    Position,
    Record,
    RequestReport,
    Result,
)
from raftkv.interfaces.watches import IWatch, WatchReceiver, WatchRequest
from raftkv.kvstore import Store
from raftkv.kvstore.callers import NODE, Caller, CallerRuns
from raftkv.membership.learner_promotion import MAY_STOP
from raftkv.membership.successor_check import UNREACHED
from raftkv.protocols.rpc_port.log_entries_call import LOG_ENTRIES
from raftkv.server.memory.delete_room import REPORT_DELETE_ROOM
from raftkv.server.snapshots.snapshot_backups import NoBackups
from raftkv.server.state.encryption_check import EXPECT_ENCRYPTION
from raftkv.server.state.reader_reports import KEEP_REVISION
from raftkv.server.state.resync import SEND_STATE
from raftkv.server.state.token_cleanup import TOKEN_USES
from raftkv.transport.memory_account import MemoryAccount

_CALLS: Final = (
    "change_members",
    "transfer_leadership",
    "join",
    "join_at_leader",
    "identify",
    "membership",
    "compare_state",
    SEND_STATE,
    TOKEN_USES,
    KEEP_REVISION,
    EXPECT_ENCRYPTION,
    UNREACHED,
    MAY_STOP,
    REPORT_DELETE_ROOM,
    LOG_ENTRIES,
)


class NodeUnavailable(NoLeader):
    """The node does not participate in the cluster yet, so it cannot forward requests either."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"the node has not started yet: {self.reason}"


class _RefusedWatch:
    """A watch that ends at once."""

    sent_revision = 0

    def __init__(self, receiver: WatchReceiver, refusal: Callable[[], RaftKVError]) -> None:
        self._receiver = receiver
        self._refusal = refusal

    def begin(self) -> None:
        self._receiver.ended(self._refusal())

    def cancel(self) -> None:
        """Nothing to do."""

    def go_on(self) -> None:
        """Nothing to do."""

    def ask_progress(self) -> None:
        """Nothing to do."""


@implementer(IKeyValue, INode)
class UnavailableNode:
    """Takes the place of a :class:`~raftkv.server.replica.Replica` while a node finds its cluster or repairs its log.

    :param role: the role in its status.
    :param reason: returns the event that the node waits for, as a text for operators.
    :param seconds: a monotonic clock.
    :param may_have_accounts: whether the cluster may be closed. The node cannot check credentials, so only the control
        socket then gets the status.
    :param answered_calls: the calls of other nodes that it can answer.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        reason: Callable[[], str],
        seconds: Callable[[], float],
        role: str = "joining",
        may_have_accounts: bool = False,
        answered_calls: Mapping[str, Callable[[Mapping[str, Any]], object]] | None = None,
    ) -> None:
        self._may_have_accounts = may_have_accounts
        self.identity = identity
        self._node_id = identity.node_id
        self._answered_calls = answered_calls or {}
        self._role = role
        self._reason = reason
        self._seconds = seconds
        self._began = seconds()
        self._nothing = Store()
        self.backups = NoBackups(self._refusal)
        self.account = MemoryAccount()

    def _refusal(self) -> NodeUnavailable:
        return NodeUnavailable("see its log" if self._may_have_accounts else self._reason())

    def write(
        self,
        commands: Sequence[Command],
        done: Callable[[Sequence[Result] | RaftKVError], None],
        *,
        forwarded: bool = False,
        caller: Caller = NODE,
        callers: CallerRuns = (),
        term: int = 0,
    ) -> None:
        done(self._refusal())

    def acquire(
        self, command: Command, done: Callable[[Result | RaftKVError], None], *, caller: Caller = NODE
    ) -> Callable[[], None]:
        done(self._refusal())
        return lambda: None

    def awaits_accounts(self) -> bool:
        return False

    def is_replaying_accounts(self) -> bool:
        return self._may_have_accounts

    def report_token_uses(self, last_uses: Callable[[], Mapping[str, float]]) -> None:
        """Nothing to do: this node accepts no tokens."""

    def on_accounts_changed(self, listener: Callable[[], None]) -> None:
        """Nothing to do: this node has no state."""

    def barrier(
        self,
        consistency: Consistency,
        done: Callable[[RaftKVError | None], None],
        *,
        max_stale_seconds: float | None = None,
    ) -> None:
        """Fail also stale reads: an empty state would look like lost data."""
        done(self._refusal())

    def at_turn_end(self, call: Callable[[], None]) -> bool:
        """Return false, since no driver runs."""
        return False

    def staleness(self) -> float | None:
        return None

    def get(self, key: bytes) -> Record | None:
        return None

    def revision(self) -> int:
        return 0

    def position(self) -> Position:
        return Position()

    def state(self) -> Store:
        """Never used, since every barrier fails."""
        return self._nothing

    def watch(self, request: WatchRequest, receiver: WatchReceiver) -> IWatch:
        return _RefusedWatch(receiver, self._refusal)

    def leadership(self) -> Leadership:
        return Leadership(
            node_id=self._node_id, term=0, leader=None, leader_http_addr="", leader_rpc_addr="", is_leader=False
        )

    def status(self) -> dict[str, Any]:
        numbers = ("commit_index", "applied_index", "first_index", "last_index", "snapshot_index", "revision")
        return {
            "node_id": self._node_id,
            "cluster_id": "",
            "role": self._role,
            "term": 0,
            "leader": None,
            **dict.fromkeys(numbers, 0),
            "compact_revision": 0,
            "keys": 0,
            "digest": self._nothing.digest(),
            "feature_level": 0,
            "open": False,  # not known to be open
            "uptime": round(self._seconds() - self._began, 3),
            "version": __version__,
            "encryption": None,  # its files have not been read yet
            "alarms": [],
            "unreachable": [],
            "slow_requests": [],
            "engine": {},
            "machine": {},
        }

    def cluster(self) -> Deferred[dict[str, Any]]:
        return succeed(self.local_cluster())

    def local_cluster(self) -> dict[str, Any]:
        return {"cluster_id": "", "leader": None, "term": 0, "members": []}

    def member_statuses(self) -> Deferred[dict[str, Any]]:
        return succeed({})

    def namespace_documents(self, name: str | None = None) -> list[dict[str, Any]]:
        return []

    def report_slow(self, request: RequestReport) -> None:
        """Nothing to do: this node refuses requests, and its log already has the reason."""

    def open_watches(self, limit: int) -> dict[str, Any]:
        return {"watches": [], "count": 0, "revision": 0}

    def change_members(self, document: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        return fail(self._refusal())

    def transfer_leadership(self, document: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        return fail(self._refusal())

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make to a member. Most fail, and the caller tries another node."""
        return {**dict.fromkeys(_CALLS, lambda _: fail(self._refusal())), **self._answered_calls}

    def is_ready(self) -> tuple[bool, str]:
        return False, self._reason()

    def can_serve(self) -> bool:
        return False

    def counters(self) -> Mapping[str, float]:
        return {}
