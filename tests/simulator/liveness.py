"""Checks that a cluster recovers after its faults have ended: a leader, equal logs, and responses from every node."""

from collections.abc import Callable
from typing import Final

from raftkv.raft.configuration import Configuration, Member
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.churn import Churn
from tests.simulator.history import OperationHistory, OperationOutcome
from tests.simulator.watchers import Watchers
from tests.simulator.workload import Workload

LIVENESS_SECONDS: Final = 20.0  #: within which each requirement must be met


class Liveness:
    """Requires progress of one cluster without active faults."""

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        workload: Workload,
        history: OperationHistory,
        churn: Churn,
        watchers: Watchers,
    ) -> None:
        self._cluster = cluster
        self._workload = workload
        self._history = history
        self._churn = churn
        self._watchers = watchers

    def require(self, condition: Callable[[], bool], what: str) -> None:
        """Run the cluster until a condition is true.

        :param what: the condition in words.
        :raises Violation: it is still false after :data:`LIVENESS_SECONDS`.
        """
        if not self._cluster.clock.run_while(lambda: not condition(), limit_seconds=LIVENESS_SECONDS):
            raise Violation("liveness", f"not within {LIVENESS_SECONDS:g} seconds: {what}; {self.describe()}")

    def latest_term(self) -> int:
        """Return the highest term of a running node."""
        return max(node.raft.current_term for node in self._cluster.nodes.values() if node.raft is not None)

    def has_replaced_dead_connections(self) -> bool:
        """Return whether all connections and attempts to connect work; until then, a request may still fail."""
        streams = self._cluster.streams
        return self._cluster.clock.seconds() > streams.lost_dials_end and not any(streams.stalled())

    def has_stable_members(self) -> bool:
        """Return whether all members are running and no change is in progress.

        Nodes that have lost their disks must be voters again.
        """
        leader = self._cluster.leader()
        first = self._cluster.nodes[leader].raft if leader is not None else None
        if first is None:
            return False
        configuration, index = first.committed_configuration()
        lost = {name for name, node in self._cluster.nodes.items() if node.was_wiped}
        if lost - configuration.voters - configuration.standbys and not self._churn.counts:
            return False
        is_promoting = configuration.is_joint or bool(configuration.promoting - configuration.standbys)
        is_final = index == first.configuration_index and not is_promoting
        out = self._cluster.allowed_failures.out_of_service
        return is_final and all(name in out or self._is_running(each) for name, each in configuration.members.items())

    def _is_running(self, member: Member) -> bool:
        """Return whether the node of a member runs, with the disk that the configuration refers to."""
        node = self._cluster.nodes[member.id]
        return node.raft is not None and member.incarnation in ("", node.incarnation)

    def is_in_sync(self) -> bool:
        """Return whether all members in service have the same leader and log, and have applied all of it."""
        leader = self._cluster.leader()
        first = self._cluster.nodes[leader].raft if leader is not None else None
        if first is None:
            return False
        for name in first.configuration.members:
            node = self._cluster.nodes[name]
            raft, life = node.raft, node.life
            if node.name in self._cluster.allowed_failures.out_of_service:
                continue
            if raft is None or life is None or life.replica is None or raft.disk_lacks_room:
                return False
            if life.replica.quarantine.is_fenced:  # a start finds a damaged engine only after a while
                return False
            if (raft.leader, raft.current_term, raft.last_index) != (leader, first.current_term, first.last_index):
                return False
            if not raft.commit_index == life.replica.state_machine.store.applied_index == first.last_index:
                return False
        return True

    def check_every_node_answers(self) -> None:
        """Send a write and a read of each key to every node.

        :raises Violation: an operation fails.
        """
        client = self._workload.clients[0]
        pending: list[object] = []

        def finished() -> None:
            pending.pop()

        # A late copy of an answered write can fill the leader's limit for uncommitted bytes.
        self._cluster.clock.run_while(lambda: not self.has_answered_all_writes(), limit_seconds=5)
        begun = len(self._history)
        for name in sorted(self._cluster.committed_configuration().members):
            if name in self._cluster.allowed_failures.out_of_service:
                continue
            pending.append(name)
            client.operate("put", b"k0", -1, finished, nodes=[name])
            self.require(lambda: not pending, f"{name} accepts a write")
            for number in range(self._workload.settings.keys):
                pending.append(name)
                client.operate("get", b"k%d" % number, -1, finished, nodes=[name])
            self.require(lambda: not pending, f"{name} answers reads")
        for operation in list(self._history)[begun:]:
            if operation.outcome is not OperationOutcome.OK and not self._cluster.network.settings.loss:
                raise Violation("liveness", f"an operation failed without any fault: {operation}")

    def has_answered_all_writes(self) -> bool:
        """Return whether no node has a pending write; it may take a while to notice a broken connection."""
        replicas = [node.life.replica for node in self._cluster.nodes.values() if node.life is not None]
        return all(replica is not None and not replica.counters()["pending_commands"] for replica in replicas)

    def has_no_leases(self) -> bool:
        """Return whether all leases have ended, and all locks are free."""
        reference = self._cluster.replay.reference
        return not reference.leases and not any(reference.queues.values())

    def describe(self) -> str:
        """Return the state of each node, for the message of a failure."""
        parts = []
        for name, node in self._cluster.nodes.items():
            raft, life = node.raft, node.life
            if raft is None or life is None or life.replica is None:
                parts.append(f"{name} is down")
                continue
            applied = life.replica.state_machine.store.applied_index
            parts.append(
                f"{name} {raft.role.value} of {raft.leader} in term {raft.current_term}, log {raft.first_index} to"
                f" {raft.last_index}, stable {raft.stable_index}, committed {raft.commit_index}, applied {applied},"
                f" {life.replica.status()['role']} of {_describe(raft.configuration)} at {raft.configuration_index}"
            )
        parts += (f"{end.clock.name} to {end.getPeer()} is stalled" for end in self._cluster.streams.stalled())
        return "; ".join([*parts, f"watchers at {self._watchers.describe()}"])


def _describe(configuration: Configuration) -> str:
    """Return a short text: voters, old voters after a slash, learners after a plus; ``^`` marks a promotion."""
    outgoing = f"/{','.join(sorted(configuration.outgoing_voters))}" if configuration.is_joint else ""
    learners = sorted(configuration.learners | configuration.learners_next)
    marked = ",".join(f"{name}{'^' if name in configuration.promoting else ''}" for name in learners)
    return f"[{','.join(sorted(configuration.voters))}{outgoing}{'+' + marked if marked else ''}]"
