"""A simulated cluster with all checks of the simulator: after every event, a broken rule ends the run.

The checks only observe the cluster. The faults of a simulation change its nodes and disks, and report here what they
have damaged, so that the consequences are not taken for bugs.
"""

from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from math import inf

from raftkv.errors import CorruptData, DamagedLog
from raftkv.interfaces import Recovered, Result
from raftkv.membership.joining import JoinRefused
from raftkv.raft.messages import Entry, Message
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Write
from raftkv.server.node import assemble
from raftkv.server.replica import Replica
from tests.simulator.allowed_failures import STOP_SECONDS, AllowedFailures, is_tolerable
from tests.simulator.checkers import SafetyChecker, Violation
from tests.simulator.cluster import ClusterObserver, ClusterSettings, Composition, Life, SimulatedCluster
from tests.simulator.consistency_checks import KeyTimelines
from tests.simulator.coverage import Coverage
from tests.simulator.log_replay import AppliedWrites, LogReplay
from tests.simulator.network import NetworkSettings
from tests.simulator.streams import StreamNetwork


class CheckedCluster(SimulatedCluster):
    """A :class:`SimulatedCluster` that raises :exc:`Violation` as soon as its nodes break a rule.

    :param starts_empty: whether the log holds everything that was ever written, so that it can be replayed.
    :ivar checkers: check the safety of Raft.
    :ivar replay: applies the log to a reference store.
    :ivar allowed_failures: which nodes may fail because of faults.
    :ivar log_reads: how often nodes read entries back from their logs, by result.
    :ivar long_entries: how often entries paused, and what interrupted them.
    """

    def __init__(
        self,
        *,
        settings: ClusterSettings,
        network_settings: NetworkSettings,
        seed: int,
        compose: Composition = assemble,
        keep_trace: bool = False,
        starts_empty: bool = True,
    ) -> None:
        super().__init__(
            settings=settings, network_settings=network_settings, seed=seed, compose=compose, keep_trace=keep_trace
        )
        self.starts_empty = starts_empty
        self.safety_checker = SafetyChecker()
        self.replay = LogReplay()
        self.applied_writes = AppliedWrites()
        self.key_timelines = KeyTimelines()
        self.coverage = Coverage()
        self.allowed_failures = AllowedFailures(bits_may_flip=not settings.spares)
        self.log_reads: Counter[str] = Counter()
        self.long_entries: Counter[str] = Counter()
        self.observers.append(_Checks(self))

    @cached_property
    def streams(self) -> StreamNetwork:
        """The TCP connections between nodes that use their real protocols."""
        return StreamNetwork(self.network)

    def may_start(self, name: str) -> bool:
        """See :class:`SimulatedCluster`; a node with damaged data stays down."""
        return name not in self.allowed_failures.out_of_service and super().may_start(name)

    def may_fail(self, name: str, life: Life, error: BaseException) -> bool:
        """See :class:`SimulatedCluster`."""
        allowed, capacity_bytes = self.allowed_failures, self.nodes[name].disk.capacity_bytes
        if isinstance(error, JoinRefused) and "keyFile" in str(error):
            # It may have got a key since its request. It asks again after its restart, and must join in the end.
            return True
        if isinstance(error, JoinRefused) and life.process is not None:
            address, members = life.process.identity.raft_addr, self.committed_configuration().members
            owners = (each.id for each in members.values() if each.raft_addr == address and each.id != name)
            if any(f"is the address of {owner};" in str(error) for owner in owners):
                return True  # after an exchange of addresses, the cluster does not know the other node's new one yet
        # Before it serves, a node may not have been able to reserve any space.
        if life.replica is not None and allowed.had_enough_space(name, error, capacity_bytes):
            return False
        return allowed.may_stop(name, error, disk_errors=life.disk_errors)


class _Checks(ClusterObserver):
    """Passes the actions of the nodes to the checks of their cluster."""

    def __init__(self, cluster: CheckedCluster) -> None:
        self._cluster = cluster
        self._paused: dict[str, int] = {}  # nodes in the middle of an entry, with the number of leaders before it

    def node_started(self, name: str, node: RaftNode, recovered: Recovered) -> None:
        self._cluster.safety_checker.started(name, node, recovered)

    def node_stopped(self, name: str) -> None:
        self._count_interruption(name, "a crash")
        self._cluster.safety_checker.stopped(name)
        self._cluster.coverage.stopped(name)

    def event_processed(self, name: str, replica: Replica) -> None:
        is_lost = replica.snapshotter.states.is_damaged and replica.quarantine.is_fenced
        self._cluster.safety_checker.states.is_lost[name] = is_lost
        if self._cluster.safety_checker.look(name, replica.state_machine.store):
            self._cluster.coverage.look(name, replica.driver.node)

    def message_sent(self, message: Message) -> None:
        self._cluster.safety_checker.sent(message)

    def entry_paused(self, name: str, entry: Entry) -> None:
        self._cluster.long_entries["steps of long entries"] += 1
        self._paused.setdefault(name, len(self._cluster.safety_checker.leaders))

    def _count_interruption(self, name: str, cause: str) -> None:
        if self._paused.pop(name, None) is not None:
            self._cluster.long_entries[f"long entries ended by {cause}"] += 1

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        cluster = self._cluster
        if self._paused.pop(name, inf) < len(cluster.safety_checker.leaders):
            cluster.long_entries["long entries during an election"] += 1
        cluster.safety_checker.applied(name, entry)
        if cluster.starts_empty:
            now, is_excused = cluster.clock.seconds(), cluster.safety_checker.states.is_excused(name, entry.index)
            cluster.replay.note(name, entry, results, now=now, is_excused=is_excused)
            expected = cluster.replay.results(entry.index)
            cluster.applied_writes.note(entry, expected)
            cluster.key_timelines.note(entry, expected, now=now)

    def snapshot_restored(self, name: str, index: int) -> None:
        self._count_interruption(name, "a snapshot")
        self._cluster.safety_checker.states.restored(name, index)

    def write_started(self, name: str, write: Write) -> None:
        self._cluster.safety_checker.written(name, write)

    def write_durable(self, name: str, write_id: int) -> None:
        self._cluster.safety_checker.durable(name, write_id)

    def entries_read(self, name: str, entries: Sequence[Entry]) -> None:
        self._cluster.log_reads["reads of old log entries" if entries else "reads of compacted log entries"] += 1
        self._cluster.safety_checker.read_back(name, entries)

    def disk_replaced(self, name: str, incarnation: str | None) -> None:
        self._cluster.safety_checker.wiped(name, incarnation=incarnation)

    def log_damaged(self, name: str, error: DamagedLog) -> None:
        life = self._cluster.nodes[name].life
        self._cluster.allowed_failures.log_damaged(name, error, disk_errors=life.disk_errors if life is not None else 0)

    def log_repaired(self, name: str) -> None:
        self._cluster.allowed_failures.log_repaired()

    def snapshot_rejected(self, name: str, error: CorruptData) -> None:
        self._cluster.allowed_failures.snapshot_rejected(name, error)

    def disk_failed(self, name: str, operation: str, file: str, code: int) -> None:
        life = self._cluster.nodes[name].life
        if life is None or (operation == "read" and life.replica is None):
            return  # a node that cannot read its log when it starts repairs it
        if not is_tolerable(operation, file, code):
            self._cluster.clock.callLater(STOP_SECONDS, self._check_stopped, name, life, f"{operation} of {file}")

    def _check_stopped(self, name: str, life: Life, operation: str) -> None:
        """A node must stop after an error of its disk, as soon as it is notified (B43)."""
        if self._cluster.nodes[name].life is not life:
            return
        if life.clock.is_paused or any(worker.is_stalled for worker in life.workers):
            self._cluster.clock.callLater(STOP_SECONDS, self._check_stopped, name, life, operation)
        else:
            raise Violation("disk error believed", f"{name} continues after a failed {operation}")
