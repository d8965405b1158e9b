"""Gives the nodes a memory limit, and lets their clients' buffers and their child processes fill it."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import Final

from raftkv.config import NodeConfig
from raftkv.kvstore.revision_slots import RECORD_BYTES
from raftkv.server.environment import Environment
from raftkv.server.replica import Replica
from raftkv.simulation.features.feature import Feature, Run
from raftkv.testing.cluster import Composition

_LIMIT_BYTES: Final = 16 * 1024 * 1024
_PROGRAM_BYTES: Final = 1024
_SHARES: Final = (0.0, 0.0, 0.5, 0.5, 0.65, 0.8, 0.9)  # from too little for two states to exhausted
_HIGH_SHARES: Final = (0.0, 0.0, 0.0, 0.6)
_EMBEDDED_SHARE: Final = 0.1  # of the nodes


@dataclass(kw_only=True)
class SimulatedMemory:
    """The :class:`~raftkv.server.memory_monitor.MemoryGauge` of a simulated node. It takes all values as small.

    :ivar throttled_bytes: as ``memory.high``; 0 for none.
    :ivar buffer_bytes: used besides the state and the requests.
    :ivar freed_bytes: kept for reuse.
    """

    size_bytes: int
    throttled_bytes: int = 0
    includes_application: bool = False
    buffer_bytes: int = 0
    child_bytes: int = 0
    freed_bytes: int = 0
    replica: Replica | None = None

    def compose(self, compose: Composition, config: NodeConfig, environment: Environment) -> Replica:
        """Assemble a node that has this memory."""
        self.replica = None
        self.replica = compose(config, replace(environment, memory=self))
        return self.replica

    def limit_bytes(self) -> int:
        return self.size_bytes

    def high_bytes(self) -> int:
        return self.throttled_bytes

    def own_bytes(self) -> int:
        if self.replica is None:
            return _PROGRAM_BYTES
        records = self.replica.state().records
        state_bytes = RECORD_BYTES * (len(records) + records.tombstones.size)
        request_bytes = self.replica.account.held_bytes()
        return _PROGRAM_BYTES + self.buffer_bytes + self.freed_bytes + state_bytes + request_bytes

    def children_bytes(self) -> int:
        return self.child_bytes

    def trim(self) -> int:
        return self.freed_bytes


class MemoryLimits(Feature):
    """Fill the memory of some or all nodes from time to time."""

    SHARE = 0.3

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv memory {simulation.seed}")
        self._memories = {name: SimulatedMemory(size_bytes=_LIMIT_BYTES) for name in self.cluster.names}
        self._has_ended = False
        kinds = random.Random(f"raftkv kinds of limits {simulation.seed}")
        for memory in self._memories.values():
            memory.throttled_bytes = int(kinds.choice(_HIGH_SHARES) * _LIMIT_BYTES)
            memory.includes_application = kinds.random() < _EMBEDDED_SHARE

    def prepare(self) -> None:
        compose = self.simulation.compose
        self.simulation.compose = lambda config, environment: self._memories[config.node_id].compose(
            compose, config, environment
        )

    def start(self) -> None:
        self._change()

    def end(self) -> None:
        self._has_ended = True
        for memory in self._memories.values():
            memory.buffer_bytes = memory.child_bytes = 0

    def recover(self) -> None:
        self.simulation.liveness.require(lambda: not self._levels(), "no memory is full")

    def _levels(self) -> list[str]:
        rafts = [node.raft for node in self.cluster.nodes.values() if node.is_up]
        return [f"memory_{raft.memory.name.lower()}" for raft in rafts if raft is not None and raft.memory]

    def _change(self) -> None:
        if self._has_ended:
            return
        self.counts.update(self._levels())
        rng, names = self._rng, self.cluster.names
        size_bytes = int(rng.choice(_SHARES) * _LIMIT_BYTES)
        for name in rng.choice((names, [rng.choice(names)], [self.cluster.leader() or names[0]])):
            memory = self._memories[name]
            memory.buffer_bytes, memory.child_bytes = rng.choice(((size_bytes, 0), (0, size_bytes)))
        self.cluster.clock.callLater(rng.uniform(0.0, 4.0), self._change)
