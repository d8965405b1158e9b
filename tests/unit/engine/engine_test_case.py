"""The base class for tests of assembled nodes with a storage engine."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import RaftKVError
from raftkv.kvstore.commands import put
from raftkv.server.replica import Replica
from raftkv.testing.disk import MemoryDisk
from tests.simulator.cluster import ClusterSettings, SimulatedCluster
from tests.simulator.network import NetworkSettings


class EngineTestCase(SynchronousTestCase):
    min_log_bytes = 0

    def begin(self, nodes: int = 1, disk: MemoryDisk | None = None, **config: Any) -> None:
        """Start a cluster; the disk is that of ``n1``."""
        settings = ClusterSettings(
            nodes=nodes,
            trailing_entries=0,
            snapshot_interval_seconds=0.3,
            snapshot_threshold_bytes=200,
            min_log_bytes=self.min_log_bytes,
        )
        self.cluster = SimulatedCluster(settings=settings, network_settings=NetworkSettings(), seed=1)
        self.config = {"engine": "rocksdb", **config}
        self.cluster.adapt = lambda usual: replace(usual, **self.config)
        self.acknowledged: list[bytes] = []
        self.disk = self.cluster.nodes["n1"].disk = disk or MemoryDisk("n1")
        self.cluster.start_all()
        self.until_ready(*self.cluster.names)

    def replica(self, name: str = "n1") -> Replica:
        life = self.cluster.nodes[name].life
        assert life is not None
        assert life.replica is not None
        return life.replica

    def advance(self, seconds: float) -> None:
        self.cluster.clock.run_until(self.cluster.clock.seconds() + seconds)

    def until(self, condition: Callable[[], object]) -> None:
        for _ in range(600):
            if condition():
                return
            self.advance(0.05)
        self.fail(f"not within 30 s: {self.replica().status()}")

    def until_ready(self, *names: str) -> None:
        self.until(lambda: all(self.replica(name).is_ready()[0] for name in names))

    def write(self, keys: int, name: str = "n1") -> str:
        """Write new keys until one fails; return the code of its error."""
        for _ in range(keys):
            key = b"key%d" % len(self.acknowledged)
            outcomes: list[Any] = []
            self.replica(name).write([put(key, key)], outcomes.append)
            self.until(partial(len, outcomes))
            if isinstance(outcomes[0], RaftKVError):
                return outcomes[0].code
            self.acknowledged.append(key)
        return ""

    def assert_has(self, keys: list[bytes], name: str = "n1") -> None:
        self.until_ready(name)
        self.assertEqual([(self.replica(name).get(key) or [None])[0] for key in keys], keys)

    def restart(self, **config: Any) -> None:
        self.cluster.crash("n1", power_loss=True)
        self.config |= config
        self.cluster.start("n1")

    def damage(self, folder: str = "engine") -> None:
        for name in self.disk.names(folder):
            self.disk.flip_bit(f"{folder}/{name}", 25)
