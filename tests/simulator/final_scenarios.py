"""Scenarios that some runs have after the random faults, when the cluster is healthy again."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from raftkv.errors import RaftKVError
from raftkv.kvstore.commands import grant
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.liveness import Liveness
from tests.simulator.network import ProcessConnections
from tests.simulator.transport import RemoteCall
from tests.simulator.workload import Client, Workload

_ADAPT_SECONDS: Final = 4.0  #: from a persistent fault until there must be a stable leader
_STABLE_SECONDS: Final = 2.5  #: for which this leader must then stay

#: The persistent faults; most runs have none.
_PERSISTENT_FAULTS: Final = ("deaf leader", "mute leader", "bridge", "bridge", *[""] * 6)

_LEASE_MS: Final = 3000
_LEADER_SECONDS: Final = 1.3  #: per leader; the cluster time must not lose the part of a second

#: Which node stays in :class:`ClusterShrinkage`; in most runs all of them do.
_SURVIVORS: Final = ("leader", "follower", "", "", "", "")
_READ_PAUSE_SECONDS: Final = 0.002  #: so short that a read is always pending
_RETRY_SECONDS: Final = 0.5


def draw_persistent_fault(rng: random.Random) -> str:
    """Draw the kind of a persistent fault; empty for none."""
    return _PERSISTENT_FAULTS[rng.randrange(len(_PERSISTENT_FAULTS))]


def draw_survivor(rng: random.Random) -> str:
    """Draw the role of the last remaining node, ``leader`` or ``follower``; empty if all nodes remain."""
    return rng.choice(_SURVIVORS)


class PersistentFault:
    """Some links stay broken. If the other nodes are a majority, they need a leader that stays (B6).

    :param kind: from :func:`draw_persistent_fault`.
    """

    def __init__(self, cluster: CheckedCluster, *, kind: str, workload: Workload, liveness: Liveness) -> None:
        self._cluster = cluster
        self._kind = kind
        self._workload = workload
        self._liveness = liveness

    def run(self) -> None:
        """Break the links, check the cluster, and mend them.

        There are no writes before the check: a growing log would disqualify candidates that must not campaign anyway.

        :raises Violation: there is no leader that stays and commits.
        """
        cluster, require, kind = self._cluster, self._liveness.require, self._kind
        if not kind or cluster.allowed_failures.out_of_service:
            return
        # Each lost vote costs an election timeout, so no deadline for a stable leader would hold for every seed.
        cluster.network.settings = replace(cluster.network.settings, loss=0.0)
        # A disk that hung until now only counts as healthy after an election timeout. Its node may transfer leadership.
        cluster.clock.run_until(cluster.clock.seconds() + 2 * cluster.settings.election_timeout_seconds)
        require(lambda: cluster.leader() is not None, "a healthy cluster keeps its leader")
        leader = cluster.leader() or ""
        cluster.trace.note(f"persistent fault: {kind}")
        term = self._break_links(leader, [name for name in cluster.names if name != leader])
        cluster.clock.run_until(cluster.clock.seconds() + _STABLE_SECONDS)
        if self._liveness.latest_term() != term:
            raise Violation("liveness", f"no leader stays, with a {kind}: {self._liveness.describe()}")
        require(lambda: cluster.leader() is not None, f"with a {kind}, there is a leader")
        self._write_to(cluster.leader() or leader)
        cluster.network.heal()
        require(self._liveness.has_replaced_dead_connections, "after the last fault, all connections work")
        require(self._liveness.is_in_sync, "after the last fault, all nodes have the same leader and the same log")

    def _break_links(self, leader: str, others: list[str]) -> int:
        """Break the links; return the term whose leader has to stay from now on."""
        cluster = self._cluster
        if self._kind == "bridge":  # half of the others stay connected to all, so that the leader keeps its majority
            term = self._liveness.latest_term()
            cluster.network.partition([leader, *others[: len(others) // 2]], others)
            return term
        for other in others:
            if self._kind == "deaf leader":
                cluster.network.block(other, leader)
            elif self._kind == "mute leader":
                cluster.network.block(leader, other)
        cluster.clock.run_until(cluster.clock.seconds() + _ADAPT_SECONDS)
        return self._liveness.latest_term()

    def _write_to(self, leader: str) -> None:
        expected = self._latest_commit() + 1
        self._workload.write_to(leader)
        self._liveness.require(lambda: self._latest_commit() >= expected, f"with a {self._kind}, the leader commits")
        self._liveness.require(lambda: self._workload.is_idle, "a single write returns")

    def _latest_commit(self) -> int:
        return max(node.raft.commit_index for node in self._cluster.nodes.values() if node.raft is not None)


class LeadershipRotation:
    """Leadership changes again and again during one lease, which must expire nevertheless (B36).

    There are no writes, so that the cluster time only advances because of the lease. No leader stays for as long as the
    lease lasts.

    :param client: requests the lease.
    :param require: see :meth:`Liveness.require`.
    """

    def __init__(
        self, cluster: CheckedCluster, client: Client, require: Callable[[Callable[[], bool], str], None]
    ) -> None:
        self._cluster = cluster
        self._client = client
        self._require = require
        self._is_over = False

    def run(self) -> None:
        """Grant a lease, and transfer leadership until it has expired.

        :raises Violation: it does not expire.
        """
        answered: list[bool] = []
        self._client.write(grant(_LEASE_MS), lambda: answered.append(True), in_session_too=True)
        self._require(lambda: bool(answered), "a healthy cluster grants a lease")
        self._cluster.trace.note("leadership rotation")
        self._transfer()
        leases = self._cluster.replay
        self._require(lambda: not leases.reference.leases, "a lease expires although leadership changes often")
        self._is_over = True

    def _transfer(self) -> None:
        if not self._is_over:
            self._cluster.transfer_leadership(None)
            self._cluster.clock.callLater(_LEADER_SECONDS, self._transfer)


class ClusterShrinkage:
    """All members but one are removed while the last one is read.

    No read may miss a write, neither in the joint configuration (section 6), nor when the node is alone.

    :param survivor: from :func:`draw_survivor`.
    """

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        survivor: str,
        random: random.Random,
        workload: Workload,
        liveness: Liveness,
    ) -> None:
        self._cluster = cluster
        self._role = survivor
        self._random = random
        self._workload = workload
        self._liveness = liveness
        self._survivor = ""  # its name, until it is alone

    def run(self) -> None:
        """Remove the other members, and require that the last one answers.

        :raises Violation: it does not.
        """
        cluster, require = self._cluster, self._liveness.require
        leader = cluster.leader()
        if not self._role or cluster.allowed_failures.out_of_service or leader is None:
            return
        voters = cluster.committed_configuration().voters
        followers = sorted(voters - {leader})
        if self._role == "follower" and len(followers) < 2:
            return
        cluster.trace.note(f"shrinkage to a {self._role}")
        if self._role == "follower":
            self._survivor, rival = self._random.sample(followers, 2)
            self._depose(leader, rival)
        else:
            self._survivor = leader
            # With a slow disk, it is often the last old voter that stores the change, and no other response follows.
            cluster.nodes[leader].disk_delay_seconds = self._random.choice((0.001, 0.1, 0.1))
            self._remove_others()
            self._read()
        require(self._is_alone, f"{self._survivor} is the only voter")
        for name in cluster.names:
            if name != self._survivor:
                cluster.crash(name, power_loss=False)
        cluster.nodes[self._survivor].disk_recovers()
        self._survivor, survivor = "", self._survivor
        require(lambda: cluster.committed_configuration().members.keys() == {survivor}, f"{survivor} leads alone")
        require(self._liveness.is_in_sync, f"{survivor} applies its whole log")  # it may have restarted just before
        self._liveness.check_every_node_answers()
        require(lambda: self._workload.is_idle, "the last reads return")
        require(self._liveness.is_in_sync, f"{survivor} is idle")

    def _is_alone(self) -> bool:
        """Return whether the last node leads, and is the only voter."""
        raft = self._raft(self._survivor)
        configuration = raft.configuration
        return raft.role is Role.LEADER and configuration.voters | configuration.outgoing_voters == {self._survivor}

    def _raft(self, name: str) -> RaftNode:
        raft = self._cluster.nodes[name].raft
        if raft is None:
            raise ValueError(f"{name} is down although there are no faults")
        return raft

    def _read(self) -> None:
        """Keep reading from the last node until it is alone."""
        if self._survivor:
            self._workload.read_from(self._survivor, self._random.choice(("lease", "linearizable", "linearizable")))
            self._cluster.clock.callLater(_READ_PAUSE_SECONDS, self._read)

    def _remove_others(self) -> None:
        """Ask the leader to remove all other members, until it accepts."""
        cluster, survivor = self._cluster, self._survivor
        others = sorted(cluster.committed_configuration().members.keys() - {survivor})

        def ask(process: ProcessConnections, answer: Callable[[Any], None]) -> None:
            if process.node is not None:
                asked = process.node.change_members({"remove": others})
                asked.addErrback(lambda failure: failure.trap(RaftKVError) and failure.value)
                asked.addCallback(answer)

        def answered(answer: Any) -> None:
            if isinstance(answer, RaftKVError) and self._survivor:
                cluster.clock.callLater(_RETRY_SECONDS, self._remove_others)

        if others:
            to = cluster.leader() or survivor
            RemoteCall(cluster.network, origin="admin", clock=None, to=to, ask=ask, answered=answered).depart()

    def _depose(self, leader: str, rival: str) -> None:
        """Let a rival campaign while the leader relies on a lease promise of the last node, which has restarted.

        The last node has the joint configuration on its disk, but the leader does not know that. The rival has not
        heard of a leader for a while.
        """
        cluster, survivor = self._cluster, self._survivor
        others = [name for name in cluster.names if name != leader]
        node = cluster.nodes[survivor]
        node.stall_disk()
        self._remove_others()
        self._wait(lambda: all(self._raft(name).configuration.is_joint for name in (survivor, rival)), seconds=3.0)
        cluster.network.partition([rival], [name for name in cluster.names if name != rival])
        cluster.clock.advance(2 * cluster.settings.election_timeout_seconds)
        cluster.network.heal()
        cluster.network.partition([leader], others)
        node.disk_recovers()
        self._wait(lambda: self._raft(survivor).stable_index >= self._raft(survivor).last_index, seconds=0.2)
        cluster.crash(survivor, power_loss=False)
        cluster.start(survivor)
        self._campaign(rival)
        self._wait(lambda: self._raft(rival).role is Role.LEADER, seconds=0.3)
        # The rival accepts no write before it has applied its first entry, and by then it is leaving the cluster.
        self._wait(lambda: self._raft(survivor).role is Role.LEADER, seconds=0.1)
        for _ in range(3):
            self._workload.write_to(survivor)
        self._wait(lambda: self._workload.is_idle, seconds=0.1)
        for _ in range(5):
            self._workload.read_from(leader, "lease")
        cluster.clock.advance(cluster.settings.election_timeout_seconds)
        cluster.network.heal()

    def _campaign(self, name: str) -> None:
        """End the election timeout of a node now."""
        life = self._cluster.nodes[name].life
        if life is not None and life.replica is not None:
            driver = life.replica.driver
            life.clock.run(driver.node.campaign)
            life.clock.run(driver.wake)

    def _wait(self, condition: Callable[[], bool], *, seconds: float) -> None:
        """Run the cluster until a condition is true, or for a limited time."""
        self._cluster.clock.run_while(lambda: not condition(), limit_seconds=seconds)
