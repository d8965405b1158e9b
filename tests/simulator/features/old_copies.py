"""A voter that starts from an old copy of its disk, as after the revert of a virtual machine.

Such a voter can lose committed entries if it votes before it has met the leader. So this happens after the other
faults, and behind a partition that keeps all other nodes without these entries away from it until then.
"""

import random
from typing import Final

from raftkv.raft.node import RaftNode
from raftkv.testing.disk import MemoryDisk
from tests.simulator.checkers import Violation
from tests.simulator.features.feature import Feature, Run

_WRITE_SECONDS: Final = 0.05  # between two writes, so that each has its own entry
_ELECTION_TIMEOUTS: Final = 6  # in which a majority would elect a leader


class OldCopies(Feature):
    """Start a voter from an old copy of its disk, and let it meet the leader before any election."""

    SHARE = 0.4  # most of them are left alone, since nodes are damaged or too few

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv old copies {simulation.seed}")

    def settle(self) -> None:
        cluster, live, rng = self.cluster, self.simulation.liveness, self._rng
        voters, allowed = sorted(cluster.committed_configuration().voters), cluster.allowed_failures
        is_intact = not (allowed.damaged or allowed.damaged_entries) and cluster.safety_checker.states.past_is_right
        if len(voters) < 3 or not is_intact or not cluster.starts_empty:
            return
        self._recover()
        name = rng.choice(voters)
        copy = self._copy_of_deposed(name) if name == cluster.leader() else cluster.nodes[name].disk.copy()
        leader = cluster.leader() or name
        if leader == name:
            return
        behind = rng.sample([each for each in voters if each not in (name, leader)], (len(voters) - 1) // 2)
        self._split_off(behind)
        self._write(leader, rng.choice((1, 3, 20)))
        index = self._raft(leader).last_index
        cluster.revert_disk(name, copy)
        cluster.start(name)
        self.counts["old_copies"] += 1
        cluster.clock.advance(cluster.settings.election_timeout_seconds)
        self._write(leader, 1)  # a copy that is as long as the leader's log is only noticed by its entries
        live.require(lambda: self._knows_loss(name) or self._has(name, index), f"{name} notices its old copy")
        if self._knows_loss(name):
            self._offer_election(name, behind)
        self._recover()
        live.require(lambda: not self._raft(name).may_lack_entries, f"{name} may vote again")

    def _copy_of_deposed(self, leader: str) -> MemoryDisk:
        """Return a copy of the leader's disk with entries that the next leader replaces."""
        cluster = self.cluster
        self._split_off([leader])
        self._write(leader, self._rng.choice((1, 8)))
        copy = cluster.nodes[leader].disk.copy()
        self.simulation.liveness.require(lambda: cluster.leader() not in (None, leader), "the others elect a leader")
        self._recover()
        return copy

    def _offer_election(self, name: str, behind: list[str]) -> None:
        """Restart the voter among the nodes that lack the same entries. The checks of elections notice a leader."""
        cluster = self.cluster
        self._split_off([name, *behind])
        cluster.clock.advance(2 * cluster.settings.disk_delay_seconds)
        cluster.crash(name, power_loss=self._rng.random() < 0.5)
        cluster.start(name)
        cluster.clock.advance(_ELECTION_TIMEOUTS * cluster.settings.election_timeout_seconds)
        self.counts["old_copies_without_vote"] += 1

    def _knows_loss(self, name: str) -> bool:
        raft = self._raft(name)
        return raft.may_lack_entries and raft.current_term > raft.lost_term

    def _has(self, name: str, index: int) -> bool:
        """A snapshot or a new leader may bring the entries before a heartbeat shows that they are missing."""
        raft = self._raft(name)
        return min(raft.commit_index, raft.stable_index) >= index

    def _raft(self, name: str) -> RaftNode:
        raft = self.cluster.nodes[name].raft
        if raft is None:
            raise Violation("liveness", f"{name} is down although its disk is intact")
        return raft

    def _write(self, name: str, count: int) -> None:
        for _ in range(count):
            self.simulation.workload.write_to(name)
            self.cluster.clock.advance(_WRITE_SECONDS)

    def _split_off(self, names: list[str]) -> None:
        network = self.cluster.network
        network.heal()
        network.partition(names, [name for name in self.cluster.names if name not in names])

    def _recover(self) -> None:
        live = self.simulation.liveness
        self.cluster.network.heal()
        live.require(live.has_replaced_dead_connections, "around an old copy, all connections work")
        live.require(lambda: self.simulation.workload.is_idle and live.is_in_sync(), "an old copy is filled again")
