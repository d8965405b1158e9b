"""The base class for tests of the simulated cluster."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore.commands import put
from raftkv.server.replica import Replica
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.network import NetworkSettings


class ClusterTestCase(SynchronousTestCase):
    """Three nodes that take snapshots often and keep little log."""

    def setUp(self) -> None:
        self.cluster = CheckedCluster(
            settings=ClusterSettings(
                snapshot_interval_seconds=0.2, snapshot_threshold_bytes=200, max_snapshots=1, trailing_entries=0
            ),
            network_settings=NetworkSettings(notice_seconds=0.1),
            seed=1,
        )
        self.written = 0
        self.cluster.start_all()
        self.wait(lambda: self.cluster.leader() is not None)

    def wait(self, condition: Any) -> None:
        """Run the cluster until a condition is true."""
        self.assertTrue(self.cluster.clock.run_while(lambda: not condition(), limit_seconds=20))

    def replica(self, name: str) -> Replica:
        """Return a running node."""
        life = self.cluster.nodes[name].life
        if life is None or life.replica is None:
            raise AssertionError(f"{name} is down")
        return life.replica

    def leader(self) -> str:
        """Return the leader."""
        name = self.cluster.leader()
        if name is None:
            raise AssertionError("there is no leader")
        return name

    def followers(self) -> list[str]:
        """Return the other nodes."""
        return [name for name in self.cluster.names if name != self.leader()]

    def write(self, name: str, count: int = 1) -> list[Any]:
        """Write several times through a node, and return the outcomes."""
        outcomes: list[Any] = []
        for _ in range(count):
            self.written += 1
            expected = len(outcomes) + 1
            command = put(b"key", b"%d" % self.written)
            clock = self.replica(name)._clock
            clock.run(lambda command=command: self.replica(name).write([command], outcomes.append))  # type: ignore[attr-defined]
            self.wait(lambda expected=expected: len(outcomes) == expected)
        return outcomes
