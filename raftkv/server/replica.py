"""The interface of a running node to the HTTP and RPC ports.

:class:`Replica` passes requests to the services that handle them, such as :mod:`raftkv.server.requests.proposals`. It
starts and stops these services in order, and reports the status of the node.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any, Final, Protocol, runtime_checkable

from twisted.application.service import Service
from twisted.internet import defer
from twisted.internet.defer import Deferred, ensureDeferred, fail, gatherResults, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv import __version__
from raftkv.common.node_urls import members_id
from raftkv.config import NodeConfig
from raftkv.errors import DigestTie, RaftKVError, Removed, ShuttingDown
from raftkv.interfaces import (
    Command,
    Consistency,
    IBackups,
    Identity,
    IForwarder,
    IKeyValue,
    INode,
    IPeerTransport,
    Leadership,
    Position,
    Record,
    RequestReport,
    Result,
)
from raftkv.interfaces.watches import IWatch, WatchReceiver, WatchRequest
from raftkv.kvstore import Store
from raftkv.kvstore.account_documents import namespace_document
from raftkv.kvstore.callers import ANONYMOUS_USER, NODE, Caller, CallerRuns
from raftkv.kvstore.rights import MONITOR
from raftkv.membership import LearnerPromoter, MemberDirectory, Membership, RemovalWatch
from raftkv.membership.first_readiness import FirstReadiness
from raftkv.membership.history_identity import HistoryIdentity
from raftkv.membership.member_replacement import MemberReplacement
from raftkv.membership.successor_check import SuccessorCheck
from raftkv.membership.vote_return import VoteReturn
from raftkv.persistence.disk_reserve import DiskReserve
from raftkv.persistence.node_keyring import NodeKeyring
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import SnapshotMeta
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import RaftStatus, Role
from raftkv.server.driver import Driver, Participant
from raftkv.server.limit_alarms import LimitAlarms, Usage
from raftkv.server.log_repair_service import LogEntriesSource
from raftkv.server.memory.delete_room import DeleteRooms
from raftkv.server.process_pauses import ProcessPauses
from raftkv.server.readiness import CatchUpCheck, Reachability
from raftkv.server.requests.commit_listeners import CommitListeners
from raftkv.server.requests.lock_waiters import LockWaiters
from raftkv.server.requests.proposals import Proposals
from raftkv.server.requests.read_barriers import Reads
from raftkv.server.slow_requests import SlowRequests
from raftkv.server.snapshots.log_archiver import Archiver
from raftkv.server.snapshots.snapshotter import Snapshotter
from raftkv.server.state.encryption_check import EncryptionCheck
from raftkv.server.state.initial_accounts import InitialAccounts
from raftkv.server.state.quarantine import Quarantine
from raftkv.server.state.reader_reports import ReaderReports
from raftkv.server.state.resync import Resync
from raftkv.server.state.state_machine import StateMachine
from raftkv.server.state.token_cleanup import TokenCleanup
from raftkv.server.watching import Watches
from raftkv.transport.memory_account import MemoryAccount

_HEALTH_FIELDS: Final = (
    *("match_index", "healthy", "last_contact", "last_contact_is_minimum"),
    *("disk", "leader_priority", "round_trip"),
)
_STATUS_SECONDS: Final = 1.0  # how long another member may take to report its status


@runtime_checkable
class HasAlarms(Protocol):
    """A part whose alarms appear in the status."""

    def alarms(self) -> list[str]:
        """Return the names of the active ones, from the table in :mod:`raftkv.monitoring.alarms`."""


@runtime_checkable
class HasCounters(Protocol):
    """A part whose counters appear in the metrics."""

    def counters(self) -> Mapping[str, float]:
        """Return them by their keys in the table of :mod:`raftkv.web.metric_descriptions`."""


@dataclass(frozen=True, kw_only=True)
class NodeParts:
    """The parts of one node; :func:`raftkv.server.node.assemble` builds and connects them.

    :ivar participants: those that the driver calls at each tick, in this order.
    """

    identity: Identity
    history: HistoryIdentity
    raft: RaftNode
    driver: Driver
    transport: IPeerTransport
    forwarder: IForwarder
    state_machine: StateMachine
    snapshotter: Snapshotter
    archiver: Archiver | None
    backups: IBackups
    account: MemoryAccount
    reserve: DiskReserve
    keyring: NodeKeyring
    proposals: Proposals
    initial_accounts: InitialAccounts
    reads: Reads
    lock_waiters: LockWaiters
    watches: Watches
    listeners: CommitListeners
    catch_up_check: CatchUpCheck
    reachability: Reachability
    directory: MemberDirectory
    membership: Membership
    promoter: LearnerPromoter
    vote_return: VoteReturn
    removal: RemovalWatch
    successors: SuccessorCheck
    replacement: MemberReplacement
    first_readiness: FirstReadiness
    quarantine: Quarantine
    resync: Resync
    tokens: TokenCleanup
    readers: ReaderReports
    limit_alarms: LimitAlarms
    delete_rooms: DeleteRooms
    encryption_check: EncryptionCheck
    participants: tuple[Participant, ...]
    entries: LogEntriesSource
    recovered_snapshot: SnapshotMeta | None
    accounts_index: int  # the last entry that may change accounts at the start, in log or snapshot; 0 without users
    slow_requests: SlowRequests
    pauses: ProcessPauses
    machine: Callable[[], dict[str, Any]]
    tls_status: Callable[[], dict[str, Any]]

    @cached_property
    def with_alarms(self) -> list[HasAlarms]:
        """The parts that report alarms."""
        return [part for part in self._all() if isinstance(part, HasAlarms)]

    @cached_property
    def with_counters(self) -> list[HasCounters]:
        """The parts that report counters."""
        return [part for part in self._all() if isinstance(part, HasCounters)]

    def _all(self) -> Iterable[object]:
        parts = (*(getattr(self, each.name) for each in fields(self)), *self.participants)
        return {id(part): part for part in parts}.values()


@implementer(IKeyValue, INode)
class Replica(Service):
    """A running member of the cluster: starts and stops its parts, serves requests and reports its status.

    It cannot be started again after a stop; a new one is assembled from the data directory.
    """

    _log = Logger()

    def __init__(self, config: NodeConfig, clock: IReactorTime, parts: NodeParts) -> None:
        self.identity = parts.identity
        self.transport = parts.transport
        self.driver = parts.driver
        self.state_machine = parts.state_machine
        self.snapshotter = parts.snapshotter
        self.archiver = parts.archiver
        self.backups = parts.backups
        self.account = parts.account
        self.reserve = parts.reserve
        self.quarantine = parts.quarantine
        self.resync = parts.resync
        self.replacement = parts.replacement
        self._config = config
        self._clock = clock
        self._parts = parts
        self._node = parts.raft
        self._accounts_index = parts.accounts_index
        self._started = clock.seconds()
        self._own_leadership: Leadership | None = None  # of the latest term in which this node led
        self._listed: Configuration | None = None  # the source of the next two
        self._members_id = ""
        self._rpc_addrs: tuple[str, ...] = ()
        self._is_handing_over = False
        self._missing_login: Callable[[], str] = lambda: ""
        parts.driver.on_failure(self._give_up)
        # A leader that cannot be reached would otherwise make all its possible successors unfit.
        parts.driver.judge_fitness_by(lambda: not self._is_handing_over and self._readiness(needs_leader=False)[0])

    # -- life ----------------------------------------------------------------------------------------------------

    def startService(self) -> None:
        """Start the services. Requests are served once a leader is known and the state is restored."""
        super().startService()
        self._started = self._clock.seconds()
        self.snapshotter.startService()
        if self._parts.recovered_snapshot is not None:
            self.state_machine.restore(self._parts.recovered_snapshot)
        self.driver.startService()
        if self.archiver is not None:
            self.archiver.startService()

    def stopService(self) -> Deferred[None]:
        """Finish pending writes, transfer leadership, and stop; fires when everything is on disk."""
        super().stopService()
        return ensureDeferred(self._stop())

    async def _stop(self) -> None:
        waiters = self._parts.lock_waiters
        waiters.refuse()
        await self._until(lambda: not waiters.has_waiters, self._config.limits.request_timeout_seconds)
        finished = self._parts.proposals.refuse()
        self._parts.reads.refuse()
        self._parts.watches.refuse()
        self._parts.membership.stop()
        self.quarantine.stop()
        if self.driver.failure is None:
            await self._until(lambda: finished.called, self._config.limits.request_timeout_seconds)
            await self._hand_over()  # the node may have been elected again
        self._parts.proposals.abandon()
        self._parts.lock_waiters.interrupt("the node stopped")
        if self.driver.failure is None and self.archiver is not None:
            await self._archive_rest(self.archiver)
        if self.driver.failure is None:
            await self.snapshotter.take_last()
        # The order matters: stop receiving first, since a leader may send a snapshot at any moment; then cancel a
        # restore while its worker still runs; then stop the worker, and last the disk that both use.
        self.driver.stop_receiving()
        self.state_machine.stop()
        if self.archiver is not None:
            await self.archiver.stopService()
        await self.snapshotter.stopService()
        await self.driver.stopService()

    async def _archive_rest(self, archiver: Archiver) -> None:
        """Archive all acknowledged writes. A follower learns of the last commit with the next heartbeat."""
        node, last_index = self._node, self._node.last_index
        await self._until(
            lambda: min(node.commit_index, node.stable_index) >= last_index, self._config.election_timeout_seconds
        )
        await archiver.finish(last_index, self._config.limits.request_timeout_seconds)

    def _give_up(self) -> None:
        """Fail all pending requests: the node has failed, so nothing will complete and its state must not be read."""
        self._end_requests(ShuttingDown, "the node stopped")
        self.state_machine.stop()
        self.snapshotter.give_up()

    def _end_requests(self, reason: type[RaftKVError], text: str) -> None:
        """Fail all pending requests, and all later ones."""
        self._parts.proposals.abandon(reason)
        self._parts.lock_waiters.interrupt(text)
        self._parts.reads.refuse(reason)
        self._parts.watches.refuse(reason)

    def hand_over(self) -> Deferred[None]:
        """Pass the vote to a standby and leadership to a voter, if there are any. Call it before any service stops.

        The ports still accept requests meanwhile. Writes wait here, or at the node that received them, and go to the
        successor. Fires when the successor is known and the other nodes had time to learn of it. A write that reaches a
        port after it has closed has an unknown outcome.
        """
        self._parts.lock_waiters.refuse()
        self._is_handing_over = True
        return ensureDeferred(self._return_vote_and_hand_over())

    async def _return_vote_and_hand_over(self) -> None:
        if self.driver.failure is None:
            await self._parts.vote_return.wait()
        await self._hand_over()

    async def _hand_over(self) -> None:
        node, limit_seconds = self._node, 2 * self._config.election_timeout_seconds
        if node.role is not Role.LEADER or not self._has_possible_successor() or self.driver.failure is not None:
            return
        self._log.info("{node_id} transfers leadership", node_id=node.node_id)
        await self._until(self._has_asked_successor, limit_seconds)
        await self._until(lambda: node.role is Role.LEADER or node.leader is not None, limit_seconds)
        if node.leader not in (None, node.node_id):
            await deferLater(self._clock, self._config.tick_interval_seconds)

    def _has_possible_successor(self) -> bool:
        node = self._node
        patience_ticks = self._config.election_timeout_seconds / self._config.tick_interval_seconds
        heard = {name for name, peer in node.progress().items() if peer.ticks_since_contact < patience_ticks}
        return bool(heard & node.configuration.voters)

    def _has_asked_successor(self) -> bool:
        """Ask the best successor to take over; called again until a node has."""
        node = self._node
        if node.role is not Role.LEADER or not self._has_possible_successor():
            return True
        if node.transferring_to is None and not node.configuration.is_joint:
            node.transfer_leadership(None)
            self.driver.wake()
        return False

    def retire(self) -> None:
        """Stop participating: this node was removed from the cluster, and its data directory says so. Requests fail
        with ``Removed``.
        """
        self.driver.leave_cluster()
        self._end_requests(Removed, "the node was removed from the cluster")

    def interrupt(self, reason: type[RaftKVError]) -> None:
        """Fail all pending requests: the state of this node cannot be trusted."""
        store = self.state_machine.store
        if store.accounts.in_use():
            # The state may be replaced by an older one, in which the cluster is open or users have more rights.
            self._accounts_index = max(self._accounts_index, store.applied_index)
        self._parts.proposals.interrupt(reason)
        self._parts.reads.interrupt(reason)
        self._parts.lock_waiters.interrupt("the node had to stop serving")
        self._parts.watches.interrupt(reason)
        if not issubclass(reason, DigestTie):
            self.snapshotter.cancel()

    async def _until(self, condition: Callable[[], bool], limit_seconds: float) -> None:
        give_up = self._clock.seconds() + limit_seconds
        while not condition() and self._clock.seconds() < give_up and self.driver.failure is None:
            await deferLater(self._clock, self._config.tick_interval_seconds / 10)

    # -- the store -----------------------------------------------------------------------------------------------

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
        self._parts.listeners.note_request()
        refusal = self._refusal()
        if refusal is not None:
            done(refusal)
        else:
            self._parts.proposals.submit(commands, done, forwarded=forwarded, caller=caller, callers=callers, term=term)

    def acquire(
        self, command: Command, done: Callable[[Result | RaftKVError], None], *, caller: Caller = NODE
    ) -> Callable[[], None]:
        self._parts.listeners.note_request()
        refusal = self._refusal()
        if refusal is None:
            return self._parts.lock_waiters.acquire(command, done, caller=caller)
        done(refusal)
        return lambda: None

    def _refusal(self, consistency: Consistency | None = None) -> RaftKVError | None:
        if self._parts.removal.is_removed:
            return Removed()
        if self._config.auth_initial and (error := self._parts.initial_accounts.refusal()):
            return error
        quarantine = self.quarantine
        return quarantine.refusal(consistency) if quarantine.is_fenced or quarantine.is_tied else None

    def awaits_accounts(self) -> bool:
        return self._parts.initial_accounts.refusal() is not None

    def is_replaying_accounts(self) -> bool:
        # A new leader may have replaced the end of the log by fewer entries.
        return self.state_machine.store.applied_index < min(self._accounts_index, self._node.last_index)

    def report_token_uses(self, last_uses: Callable[[], Mapping[str, float]]) -> None:
        self._parts.tokens.local_uses = last_uses

    def on_accounts_changed(self, listener: Callable[[], None]) -> None:
        self.state_machine.on_accounts_changed(listener)

    def barrier(
        self,
        consistency: Consistency,
        done: Callable[[RaftKVError | None], None],
        *,
        max_stale_seconds: float | None = None,
    ) -> None:
        self._parts.listeners.note_request()
        refusal = self._refusal(consistency)
        if refusal is not None:
            done(refusal)
        else:
            self._parts.reads.barrier(consistency, done, max_stale_seconds=max_stale_seconds)

    def backup_barrier(self, consistency: Consistency, done: Callable[[RaftKVError | None], None]) -> None:
        """Wait like :meth:`barrier`. A stale backup names its revision, so it may be older than a read."""

        def passed(error: RaftKVError | None) -> None:
            is_sound = not isinstance(error, ShuttingDown) and self.state_machine.is_readable
            done(self._refusal(consistency) if error and consistency == "stale" and is_sound else error)

        self.barrier(consistency, passed)

    def at_turn_end(self, call: Callable[[], None]) -> bool:
        return self.driver.at_turn_end(call)

    def staleness(self) -> float | None:
        return self._parts.reads.staleness()

    def get(self, key: bytes) -> Record | None:
        return self.state_machine.store.get(key)

    def revision(self) -> int:
        return self.state_machine.store.revision

    def position(self) -> Position:
        return self._parts.reads.position()

    def state(self) -> Store:
        return self.state_machine.store

    def watch(self, request: WatchRequest, receiver: WatchReceiver) -> IWatch:
        self._parts.listeners.note_request()
        return self._parts.watches.open(request, receiver)

    def leadership(self) -> Leadership:
        if self._node.configuration is not self._listed:
            self._list_members(self._node.configuration)
        node, own, history_id = self._node, self._own_leadership, self._parts.history.history_id
        is_leader = node.role is Role.LEADER
        if is_leader and own is not None and own.term == node.current_term and own.history_id == history_id:
            return own  # nothing else in it changes while this node leads
        addresses = self._parts.directory.addresses(node.leader)
        leadership = Leadership(
            node_id=node.node_id,
            term=node.current_term,
            leader=node.leader,
            leader_http_addr=addresses.http_addr,
            leader_rpc_addr=addresses.rpc_addr,
            is_leader=is_leader,
            history_id=history_id,
            leaderless_seconds=self._parts.reads.leaderless_seconds(),
            members_id=self._members_id,
            rpc_addrs=self._rpc_addrs,
        )
        if is_leader:
            self._own_leadership = leadership
        return leadership

    def _list_members(self, configuration: Configuration) -> None:
        members = configuration.members.values()
        self._listed, self._own_leadership = configuration, None
        self._members_id = members_id(member.http_addr for member in members)
        self._rpc_addrs = tuple(sorted(member.rpc_addr for member in members if member.rpc_addr))

    def status(self) -> dict[str, Any]:
        raft, store, tls = self._node.status(), self.state_machine.store, self._parts.tls_status()
        machine = self._parts.machine()
        anonymous = store.accounts.permissions(ANONYMOUS_USER)
        if anonymous and MONITOR in anonymous.cluster:  # a client without a login must not learn which repairs it lacks
            machine = {name: value for name, value in machine.items() if name != "program"}
        alarms = [name for part in self._parts.with_alarms for name in part.alarms()]
        return {
            "node_id": raft.node_id,
            "cluster_id": self.identity.cluster_id,
            **({"history_id": history_id} if (history_id := self._parts.history.history_id) else {}),
            "role": self._role(raft),
            "term": raft.term,
            "leader": raft.leader,
            "commit_index": raft.commit_index,
            "applied_index": store.applied_index,
            "first_index": raft.first_index,
            "last_index": raft.last_index,
            "snapshot_index": raft.snapshot_index,
            "revision": store.revision,
            "compact_revision": store.compact_revision,
            "keys": store.key_count,
            "digest": store.digest(),
            "feature_level": store.feature_level,
            "open": store.accounts.is_open and not (self.is_replaying_accounts() or self.awaits_accounts()),
            "uptime": round(self._clock.seconds() - self._started, 3),
            "version": __version__,
            "encryption": self._parts.keyring.status(),
            **({"key_checks": checks} if (checks := self._parts.keyring.keys.check_values()) else {}),
            **tls,
            "alarms": [*alarms, *tls.get("alarms", ())],
            "unreachable": [*self._parts.reachability.problems(), *self._parts.successors.problems().values()],
            "engine": {"name": self._config.engine, **self.snapshotter.states.status(self.state_machine.store)},
            **self.snapshotter.status(),
            **({"discovery_voters": size} if (size := self._config.stated_voters) else {}),
            "slow_requests": self._parts.slow_requests.listed(),
            **({"pauses": pauses} if (pauses := self._parts.pauses.listed()) else {}),
            "machine": machine,
            **({} if self.archiver is None else {"archived_index": self.archiver.position or 0}),
        }

    def _role(self, raft: RaftStatus) -> str:
        if self._parts.removal.is_removed:
            return "removed"
        if raft.node_id in raft.configuration.learners:
            return "learner"
        return "candidate" if raft.role is Role.PRE_CANDIDATE else raft.role.value

    def cluster(self) -> Deferred[dict[str, Any]]:
        if self._parts.removal.is_removed:
            return fail(Removed())
        leader = self.leadership()
        if leader.is_leader or not leader.leader_rpc_addr:
            return succeed(self.local_cluster())
        asked: Deferred[dict[str, Any]] = self._parts.forwarder.call(leader.leader_rpc_addr, "cluster", {})

        def not_reached(failure: Any) -> dict[str, Any]:
            failure.trap(RaftKVError)
            self._log.debug("the leader did not answer: {reason}", reason=failure.value)
            return self.local_cluster()

        return asked.addErrback(not_reached)

    def local_cluster(self) -> dict[str, Any]:
        node = self._node
        members = [self._member(name) for name in sorted(node.configuration.members)]
        return {
            "cluster_id": self.identity.cluster_id,
            "leader": node.leader,
            "term": node.current_term,
            "members": members,
        }

    def member_statuses(self) -> Deferred[dict[str, Any]]:
        if self._parts.removal.is_removed:
            return fail(Removed())
        names = sorted(self._node.configuration.members)
        asked = gatherResults([self._status_of(name) for name in names])
        return asked.addCallback(lambda found: dict(zip(names, found, strict=True)))

    def _status_of(self, name: str) -> Deferred[dict[str, Any] | None]:
        """Fire with the status that a member reports, or ``None`` if it does not answer in time."""
        if name == self._node.node_id:
            return succeed(self.status())
        rpc_addr = self._parts.directory.addresses(name).rpc_addr
        if not rpc_addr or name in self.replacement.former_members():
            return succeed(None)

        def silent(failure: Failure) -> None:
            failure.trap(RaftKVError, defer.TimeoutError)

        asked: Deferred[dict[str, Any]] = self._parts.forwarder.call(rpc_addr, "status", {})
        asked.addCallback(lambda status: status if status["node_id"] == name else None)  # an address can be reused
        return asked.addTimeout(_STATUS_SECONDS, self._clock).addErrback(silent)

    def namespace_documents(self, name: str | None = None) -> Iterable[dict[str, Any]]:
        for each in [row.name for row in self.state().accounts.namespaces()] if name is None else [name]:
            store = self.state()  # the caller may pause between two documents
            if (found := store.accounts.namespace(each)) is not None:
                yield namespace_document(store, found, self._parts.watches.count_in(found.number))

    def report_slow(self, request: RequestReport) -> None:
        self._parts.slow_requests.report(request)

    def open_watches(self, limit: int) -> dict[str, Any]:
        return self._parts.watches.listed(limit)

    def _member(self, name: str) -> dict[str, Any]:
        node = self._node
        addresses = self._parts.directory.addresses(name)
        configuration = node.configuration
        voter = configuration.is_voter(name)
        # During a joint configuration the new voters do not yet increase the number of failures that the cluster
        # tolerates.
        entering = configuration.is_joint and name in configuration.voters - configuration.outgoing_voters
        return {
            "id": name,
            "raft_addr": addresses.raft_addr,
            "rpc_addr": addresses.rpc_addr,
            "http_addr": addresses.http_addr,
            "role": "voter" if voter else "learner",
            "promoting": entering or name in configuration.promoting - configuration.standbys,
            **({"standby": True} if name in configuration.standbys else {}),
            **({"former": True} if name in self.replacement.former_members() else {}),
            "leader": name == node.leader,
            "feature_level": self._parts.directory.feature_level(name),
            **self._health(name),
        }

    def _health(self, name: str) -> dict[str, Any]:
        node = self._node
        if node.role is not Role.LEADER:
            return dict.fromkeys(_HEALTH_FIELDS)
        if name == node.node_id:
            return {
                "match_index": node.stable_index,
                "healthy": True,
                "last_contact": 0.0,
                "last_contact_is_minimum": False,
                "disk": node.disk_room.name.lower(),
                "leader_priority": node.leader_priority,
                "round_trip": None,
            }
        progress = node.progress().get(name)
        if progress is None:
            return dict.fromkeys(_HEALTH_FIELDS)
        silent_seconds = progress.ticks_since_contact * self._config.tick_interval_seconds
        return {
            "match_index": progress.match_index,
            "healthy": silent_seconds < self._config.election_timeout_seconds,
            "last_contact": round(silent_seconds, 3),
            # Until its first response, the time counts from the election.
            "last_contact_is_minimum": not progress.match_index and progress.priority is None,
            "disk": progress.room.name.lower() if progress.room is not None else None,
            "leader_priority": progress.priority,
            "round_trip": progress.round_trip_seconds and round(progress.round_trip_seconds, 6),
            **({"failed_snapshots": progress.failed_snapshots} if progress.failed_snapshots else {}),
        }

    def change_members(self, document: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        return fail(Removed()) if self._parts.removal.is_removed else self._parts.membership.change(document)

    def transfer_leadership(self, document: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        return fail(Removed()) if self._parts.removal.is_removed else self._parts.membership.transfer(document)

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make: about members, states and the log."""
        calls = {**self._parts.membership.calls(), **self.quarantine.calls(), **self._parts.resync.calls()}
        calls |= self._parts.tokens.calls() | self._parts.encryption_check.calls() | self._parts.successors.calls()
        calls |= self._parts.readers.calls() | self._parts.delete_rooms.calls()
        calls |= self._parts.promoter.calls()
        calls = {name: self._unless_removed(call) for name, call in calls.items()}
        # A removed node still answers these two: others may learn from it that they were removed, and its log entries
        # are valid.
        return {**calls, **self._parts.entries.calls(), "membership": lambda _: self._parts.membership.standing()}

    def _unless_removed(self, call: Callable[[Mapping[str, Any]], object]) -> Callable[[Mapping[str, Any]], object]:
        def answer(document: Mapping[str, Any]) -> object:
            # Fail at once: this node will never know a leader, and the caller has other addresses to try.
            return fail(Removed()) if self._parts.removal.is_removed else call(document)

        return answer

    def is_ready(self) -> tuple[bool, str]:
        can_serve, reason = self._readiness(needs_leader=True)
        if can_serve and (awaited := self._parts.first_readiness.reason_not_ready()):
            return False, awaited
        if can_serve and (missing := self._missing_login()):
            return False, missing
        return can_serve, reason

    def can_serve(self) -> bool:
        return self._readiness(needs_leader=True)[0]

    def _readiness(self, *, needs_leader: bool) -> tuple[bool, str]:
        if self._parts.removal.is_removed:
            return False, "the node was removed from the cluster"
        if not self.running or self.driver.failure is not None:
            return False, "the node is not running"
        if self.snapshotter.states.is_damaged:
            return False, "the storage engine is damaged, and the state is being replaced"
        if reason_not_ready := self.quarantine.reason_not_ready():
            return False, reason_not_ready
        if needs_leader and (problem := self._parts.reachability.problem()):
            return False, problem
        if self.state_machine.is_restoring:
            return False, "a snapshot is being restored"
        if not self._parts.catch_up_check.is_done:
            return False, f"applied index {self.state_machine.store.applied_index} is behind the cluster's"
        if awaited := self._parts.initial_accounts.refusal():
            return False, str(awaited)
        return True, "ready"

    def follow_access(self, missing_login: Callable[[], str]) -> None:
        """Fail the health checks while a function returns why the ports refuse the cluster's clients."""
        self._missing_login = missing_login

    def follow_limits(self, usages: Callable[[], Iterable[Usage]]) -> None:
        """Raise alarms and export metrics for limits of the ports."""
        self._parts.limit_alarms.follow(usages)

    def counters(self) -> Mapping[str, float]:
        return {name: value for part in self._parts.with_counters for name, value in part.counters().items()}
