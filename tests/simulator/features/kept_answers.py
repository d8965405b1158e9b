"""Clients whose answers have records and outgrow the memory.

The reference store checks that a repeat gets its answer, or the error for a forgotten one, and is never applied.
"""

import random
from collections.abc import Sequence
from typing import Final

from raftkv.errors import LimitReached, RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import commands
from raftkv.server.replica import Replica
from tests.simulator.checkers import Violation
from tests.simulator.features.feature import Feature, Run
from tests.simulator.features.memory_limits import SimulatedMemory
from tests.simulator.program_changes import run_in

_LIMIT_BYTES: Final = 1024 * 1024
_OTHER_BYTES: Final = _LIMIT_BYTES * 3 // 8
_VALUE: Final = bytes(1000)
_READS: Final = 8
_CLIENTS: Final = 6


class _MemoryWithAnswers(SimulatedMemory):
    """Large answers make it short, soon after they have reached their bound."""

    def own_bytes(self) -> int:
        return super().own_bytes() + (0 if self.replica is None else self.replica.state().sessions.large_bytes)


class KeptAnswers(Feature):
    """Send and repeat writes with large answers, on nodes with little memory."""

    SHARE = 0.2

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv answers {simulation.seed}")
        self._memories: dict[str, SimulatedMemory] = {}
        self._sent: list[Command] = []
        self._has_ended = False

    def prepare(self) -> None:
        if "memory" in self.simulation.features:
            return  # its limit is larger, but it makes the cluster full
        compose = self.simulation.compose
        self._memories = {
            name: _MemoryWithAnswers(size_bytes=_LIMIT_BYTES, buffer_bytes=_OTHER_BYTES) for name in self.cluster.names
        }
        self.simulation.compose = lambda config, environment: self._memories[config.node_id].compose(
            compose, config, environment
        )

    def start(self) -> None:
        self._write()

    def end(self) -> None:
        self._has_ended = True
        for name, memory in self._memories.items():
            size_bytes = 0 if memory.replica is None else memory.replica.state().sessions.large_bytes
            if size_bytes > _LIMIT_BYTES // 2:
                raise Violation("kept answers", f"{name} keeps {size_bytes} bytes of large answers")
            memory.size_bytes *= 1024  # for the sessions of the final checks

    def recover(self) -> None:
        def has_room(name: str) -> bool:
            replica = self._memories[name].replica if self.cluster.nodes[name].is_running else None
            return replica is None or replica.status()["machine"].get("memory_limit_bytes") != _LIMIT_BYTES

        self.simulation.liveness.require(lambda: all(map(has_room, self._memories)), "the nodes have more memory")

    def _write(self) -> None:
        """Send some new writes, and repeat an earlier one."""
        if self._has_ended:
            return
        rng, sent = self._rng, self._sent
        self.cluster.clock.callLater(rng.expovariate(2), self._write)
        for _ in range(rng.randint(1, 3)):
            operations = [commands.put(b"h", _VALUE)] if len(sent) % 16 == 0 else [commands.delete(b"i")]
            command = commands.transaction([], [*operations, *[commands.get(b"h")] * _READS])
            sent.append(commands.in_session(b"reader %d" % rng.randrange(_CLIENTS), len(sent), command))
            self._send(sent[-1])
        self._send(rng.choice(sent))

    def _send(self, command: Command) -> None:
        def count(outcome: Sequence[Result] | RaftKVError) -> None:
            if isinstance(outcome, RaftKVError):
                self.counts["writes_without_room_for_answers"] += isinstance(outcome, LimitReached)
            else:
                self.counts["repeats_of_forgotten_answers"] += outcome[0][0] == commands.ANSWER_NOT_KEPT

        def write(replica: Replica) -> None:
            replica.write([command], count)

        run_in(self.cluster, self._rng.choice(self.cluster.names), write)
