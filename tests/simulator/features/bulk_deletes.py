"""Deletes more keys than the nodes with a storage engine can hold, so that the leader has to compact early."""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import commands
from raftkv.kvstore.commit_chunks import OverlayRecords
from raftkv.kvstore.deleted_records import DeletedRecords
from raftkv.kvstore.leases import FEW_KEYS
from tests.simulator.checkers import Violation
from tests.simulator.features.feature import Feature, Run
from tests.simulator.features.memory_limits import SimulatedMemory
from tests.simulator.program_changes import run_in

_LIMIT_BYTES: Final = 1024 * 1024
_OTHER_BYTES: Final = _LIMIT_BYTES * 9 // 16  # leaves room for about one delete
_KEPT_BYTES: Final = _LIMIT_BYTES // 16  # more than that room
_HISTORY_REVISIONS: Final = 100_000
_TTL_MS: Final = 2000
_RETRY_SECONDS: Final = 0.3
_SMALL_KEYS: Final = 12
_REWRITE_SECONDS: Final = 0.15  # after the deadline of a small lease


class BulkDeletes(Feature):
    """Delete ranges and leases beyond the memory of nodes with an engine."""

    SHARE = 0.0  # its nodes always lack memory, which would hide what the other features look for

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv deletes {simulation.seed}")
        self._memories: dict[str, SimulatedMemory] = {}
        self._sequence = 0
        self._has_ended = False
        self._lost: list[bytes] = []

    def prepare(self) -> None:
        if self.simulation.features.keys() & {"memory", "answers"}:
            return  # they have limits of their own
        cluster, compose = self.cluster, self.simulation.compose
        cluster.settings = replace(
            cluster.settings, history_max_revisions=_HISTORY_REVISIONS, history_max_age_seconds=0.0
        )
        self._memories = {
            name: SimulatedMemory(size_bytes=_LIMIT_BYTES, buffer_bytes=_OTHER_BYTES) for name in cluster.names
        }
        self.simulation.compose = lambda config, environment: self._memories[config.node_id].compose(
            compose, config, environment
        )

    def start(self) -> None:
        self._next()

    def end(self) -> None:
        self._has_ended = True

    def recover(self) -> None:
        if not self._memories:
            return
        require, nodes = self.simulation.liveness.require, self.cluster.nodes.values()
        require(self._fits, "the history has no more deleted records than fit")
        for memory in self._memories.values():
            if memory.replica is not None and not isinstance(memory.replica.state().records, OverlayRecords):
                memory.buffer_bytes = 0  # no leader compacts for a node without an engine, so the history may fill it
        require(lambda: not any(node.is_up and node.raft and node.raft.memory for node in nodes), "no memory is full")

    def check(self) -> None:
        if self._lost:
            raise Violation("rewritten key deleted", f"{self._lost} ended with a lease that they had left")

    def _fits(self) -> bool:
        leader = self.cluster.leader()
        if leader is None or (replica := self._memories[leader].replica) is None:
            return False
        has_bound = replica.counters()["lease_keys_limit"]  # unless no voter has an engine
        return not has_bound or DeletedRecords(replica.state).size_bytes <= _KEPT_BYTES

    def _next(self) -> None:
        """Create just enough keys for a bulk delete, and remove them in one of three ways."""
        if self._has_ended:
            return
        self.cluster.clock.callLater(self._rng.uniform(0.0, 3.0), self._next)
        way = self._rng.choice(("range", "revoke", "expiry"))
        if way == "range":
            self._fill(way, commands.NO_LEASE)
        else:
            self._send(commands.grant(_TTL_MS), lambda granted: self._fill(way, granted[1]))
        if way == "expiry":
            self._send(commands.grant(_TTL_MS), lambda granted: self._fill_small(granted[1]))

    def _fill_small(self, lease: int) -> None:
        """Take keys off a small lease just while the leader ends it ahead of a large one."""
        keys, clock = [b"j%d/%d" % (lease, number) for number in range(_SMALL_KEYS)], self.cluster.clock
        deadline = clock.seconds() + _TTL_MS / 1000

        def filled(result: Result) -> None:
            for key in keys:
                seconds = max(deadline - clock.seconds(), 0.0) + self._rng.uniform(0.0, _REWRITE_SECONDS)
                clock.callLater(seconds, self._rewrite, key)

        # A delayed attempt must not attach the keys again.
        absent = [commands.compare(commands.TARGET_MOD_REVISION, commands.EQUAL, key, 0) for key in keys]
        self._send(commands.transaction(absent, [commands.put(key, b"", lease=lease) for key in keys]), filled)

    def _rewrite(self, key: bytes) -> None:
        def compared(result: Result) -> None:
            _, _, exists, _ = result
            self.counts["rewritten_lease_keys"] += 1
            if not exists:
                self._lost.append(key)
            self._send(commands.delete(key), lambda _: None)

        present = commands.compare(commands.TARGET_MOD_REVISION, commands.GREATER, key, 0)
        look = commands.transaction([present], [commands.put(key, b"")])  # without a write, it would lose its session
        self._send(commands.put(key, b""), lambda _: self._send(look, compared))

    def _fill(self, way: str, lease: int) -> None:
        def filled(result: Result) -> None:
            self.counts[f"bulk_deletes_by_{way}"] += 1
            if way != "expiry":
                self._send(commands.revoke(lease) if lease else commands.delete_range(b"j/", b"j0"), lambda _: None)

        prefix = b"j%d/" % lease if lease else b"j/"
        puts = [commands.put(prefix + b"%d" % number, b"", lease=lease) for number in range(FEW_KEYS + 1)]
        self._send(commands.transaction([], puts), filled)

    def _send(self, command: Command, succeeded: Callable[[Result], None]) -> None:
        """Send a command to the leader or some other node, in a session, which makes it unique."""

        def answered(outcome: Sequence[Result] | RaftKVError) -> None:
            if isinstance(outcome, RaftKVError):
                self.cluster.clock.callLater(_RETRY_SECONDS, self._send, command, succeeded)
            elif outcome[0][0] == commands.OK:
                self.cluster.clock.callLater(0, succeeded, outcome[0])  # outside the node

        if self._has_ended:
            return
        self._sequence += 1
        write = [commands.in_session(b"deleter", self._sequence, command)]
        names = self.cluster.names
        name = self._rng.choice((self.cluster.leader() or names[0], self._rng.choice(names)))
        run_in(self.cluster, name, lambda replica: replica.write(write, answered))
