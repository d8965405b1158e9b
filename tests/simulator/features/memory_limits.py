"""Gives the nodes a memory limit, and lets buffers, child processes and the requests of other clients fill it."""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Final

from raftkv.config import NodeConfig
from raftkv.kvstore.revision_slots import RECORD_BYTES
from raftkv.server.environment import Environment
from raftkv.server.replica import Replica
from raftkv.transport.memory_account import Share
from tests.simulator.cluster import Composition
from tests.simulator.features.feature import Feature, Run

_LIMIT_BYTES: Final = 16 * 1024 * 1024
_PROGRAM_BYTES: Final = 1024
_SHARES: Final = (0.0, 0.0, 0.5, 0.5, 0.65, 0.8, 0.9)  # from too little for two states to exhausted
_HIGH_SHARES: Final = (0.0, 0.0, 0.0, 0.6)
_EMBEDDED_SHARE: Final = 0.1  # of the nodes
_UNREAD_SHARES: Final = (0.0, 0.0, 0.99)  # of the account's share; more would be dropped at once
_FLOOD_SHARES: Final = (0.0, 0.0, 0.0, 0.0, 1.1, 4.1)  # likewise: too much for large requests, and for all


@dataclass(kw_only=True)
class SimulatedMemory:
    """The :class:`~raftkv.server.memory.memory_monitor.MemoryGauge` of a simulated node. It takes all values as small.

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


class _OtherClients:
    """Memory in a share of a node's account, which the real clients then lack."""

    def __init__(self, share: Share, dropped: Callable[[], None] | None = None) -> None:
        self._share = share
        self._held_bytes = 0
        share.count(lambda: self._held_bytes, dropped and partial(self._drop, dropped))

    def hold(self, part: float) -> None:
        self._held_bytes = int(part * self._share.size_bytes) if self._share.size_bytes < _LIMIT_BYTES else 0

    def _drop(self, dropped: Callable[[], None]) -> None:
        self._held_bytes = 0
        dropped()


class MemoryLimits(Feature):
    """Fill the memory of some or all nodes from time to time."""

    SHARE = 0.3

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv memory {simulation.seed}")
        self._memories = {name: SimulatedMemory(size_bytes=_LIMIT_BYTES) for name in self.cluster.names}
        self._has_ended = False
        self._floods = random.Random(f"raftkv requests in memory {simulation.seed}")
        self._others: dict[str, list[_OtherClients]] = {}  # by node: unread responses, requests and writes
        kinds = random.Random(f"raftkv kinds of limits {simulation.seed}")
        for memory in self._memories.values():
            memory.throttled_bytes = int(kinds.choice(_HIGH_SHARES) * _LIMIT_BYTES)
            memory.includes_application = kinds.random() < _EMBEDDED_SHARE

    def prepare(self) -> None:
        self.simulation.compose = partial(self._compose, self.simulation.compose)

    def _compose(self, compose: Composition, config: NodeConfig, environment: Environment) -> Replica:
        replica = self._memories[config.node_id].compose(compose, config, environment)
        account = replica.account
        self._others[config.node_id] = [
            _OtherClients(account.responses, partial(self.counts.update, ["dropped_for_memory"])),
            *map(_OtherClients, (account.requests, account.writes)),
        ]
        return replica

    def start(self) -> None:
        self._change()

    def end(self) -> None:
        self._has_ended = True
        for memory in self._memories.values():
            memory.buffer_bytes = memory.child_bytes = 0
        for others in chain(*self._others.values()):
            others.hold(0)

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
        for of_node in self._others.values():
            for others, shares in zip(of_node, (_UNREAD_SHARES, _FLOOD_SHARES, _FLOOD_SHARES), strict=True):
                others.hold(self._floods.choice(shares))
        self.cluster.clock.callLater(rng.uniform(0.0, 4.0), self._change)
