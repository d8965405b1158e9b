"""One machine of a simulated cluster: its disk, its clock, and the process of its node while that runs."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from twisted.internet.defer import Deferred

from raftkv.persistence.data_directory import META_FILE
from raftkv.persistence.key_file import MasterKeys
from raftkv.persistence.node_keyring import NodeKeyring
from raftkv.raft.node import RaftNode
from raftkv.server.replica import Replica
from raftkv.testing.clock import NodeClock
from raftkv.testing.disk import MemoryDisk
from raftkv.testing.worker import ClockWorker
from tests.simulator.cluster.observer import ObservedStorage
from tests.simulator.cluster.settings import ClusterSettings
from tests.simulator.network import ProcessConnections


@dataclass(slots=True, kw_only=True, eq=False)
class Life:
    """One process of a node, from its start to its end.

    :ivar disk_errors: how many errors its disk has raised.
    :ivar is_over: whether the node has failed; its process ends in a moment.
    """

    clock: NodeClock
    keyring: NodeKeyring = field(default_factory=NodeKeyring)
    workers: list[ClockWorker] = field(default_factory=list)
    process: ProcessConnections | None = None
    storage: ObservedStorage | None = None
    replica: Replica | None = None
    stopping: Deferred[Any] | None = None
    disk_errors: int = 0
    is_over: bool = False


class SimulatedNode:
    """One machine of a simulated cluster.

    :ivar life: the running process; ``None`` while the node is down.
    :ivar lives: how many processes were started so far.
    :ivar rate: speed of the machine's clock; 1.0 is exact.
    :ivar disk_delay_seconds: the longest time that the disk needs for a batch; raise it for a slow disk.
    :ivar on_batch: called with the duration when the disk begins a batch.
    :ivar is_founder: whether the node is one of the initial members.
    :ivar was_wiped: whether the machine has lost a disk.
    :ivar incarnation: of the node on the disk; ``None`` before its first start.
    :ivar keys: its key file, from its next start on.
    """

    def __init__(self, name: str, *, settings: ClusterSettings, random: random.Random, is_founder: bool) -> None:
        self.name = name
        self.is_founder = is_founder
        self.was_wiped = False
        self.incarnation: str | None = None
        self.keys = MasterKeys()
        self.disk = MemoryDisk(name)
        self.rate = 1.0 + random.uniform(-settings.drift, settings.drift)
        self.random = random
        self.disk_delay_seconds = settings.disk_delay_seconds
        self.lives = 0
        self.life: Life | None = None
        self.on_batch: Callable[[float], None] | None = None
        self._usual_delay_seconds = settings.disk_delay_seconds

    @property
    def is_fresh(self) -> bool:
        """Whether the disk is empty and the node is not an initial member."""
        return not self.is_founder and not self.disk.exists(META_FILE)

    @property
    def is_running(self) -> bool:
        """Whether there is a process, even if it is paused or has failed."""
        return self.life is not None

    @property
    def is_up(self) -> bool:
        """Whether there is a process that has not failed."""
        return self.life is not None and not self.life.is_over

    @property
    def raft(self) -> RaftNode | None:
        """The Raft core; ``None`` while the node is down or not yet a member."""
        return self.life.replica.driver.node if self.life is not None and self.life.replica is not None else None

    def reload_keys(self, keys: MasterKeys) -> None:
        """Replace the key file, and reload the process if it runs.

        :raises raftkv.errors.ConfigurationError: the process refuses the keys; the file is not replaced.
        """
        if self.life is not None:
            self.life.keyring.prepare(keys)()
        self.keys = keys

    def draw_disk_delay(self, items: list[Any]) -> float:
        """Draw the time that the disk needs for a batch."""
        seconds = self.random.uniform(0.1, 1.0) * self.disk_delay_seconds
        if self.on_batch is not None:
            self.on_batch(seconds)
        return seconds

    def stall_disk(self) -> None:
        """Let the disk hang until :meth:`disk_recovers`."""
        if self.life is not None:
            for worker in self.life.workers:
                worker.stall()

    def disk_recovers(self) -> None:
        """End a stall or a slow phase of the disk."""
        self.disk_delay_seconds = self._usual_delay_seconds
        if self.life is not None:
            for worker in self.life.workers:
                worker.resume()

    def lose_power(self) -> None:
        """End the process, possibly in the middle of a write; unsynced data may be lost."""
        self._cut_short()
        self.disk.crash(self.random)

    def die(self) -> None:
        """Kill the process (SIGKILL); the operating system keeps its writes, except after a failed sync."""
        self._cut_short()
        self.disk.lose_power_after(None)
        self.disk.evict(self.random)

    def _cut_short(self) -> None:
        life, self.life = self.life, None
        if life is None:
            return
        life.clock.die()
        tear = self.random.random() < 0.85
        for worker in life.workers:
            # A batch of the log is one write and one sync: most often the power fails between the two.
            self.disk.lose_power_after(self.random.choice((0, 1, 1, 1, 1, 1, 2, 5)))
            worker.crash(tear=tear)
