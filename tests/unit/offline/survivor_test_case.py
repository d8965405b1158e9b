"""The data directory of a node that has survived its cluster."""

import itertools
from collections.abc import Callable

from raftkv.kvstore.commands import put
from raftkv.offline.cluster_recovery import RecoveredCluster, create_cluster_of_one, read_survivor
from raftkv.persistence.segmented_log import LogSettings
from raftkv.testing.disk import MemoryDisk
from tests.simulator.cluster import ClusterSettings
from tests.simulator.cluster.simulated_engine import SimulatedEngine
from tests.unit.server.trio import TrioTestCase

SETTINGS = LogSettings(segment_bytes=4096)
PEERS = {f"n{number}": f"n{number}:8082" for number in (1, 2, 3)}


def ids() -> Callable[[], str]:
    """Return what makes ids, the same in each run."""
    numbers = itertools.count(1)
    return lambda: f"{next(numbers):032x}"


def recover(disk: MemoryDisk, settings: LogSettings = SETTINGS) -> RecoveredCluster:
    """Do the same as the command."""
    survivor = read_survivor(disk, node_id="n1", settings=settings)
    engine = None if survivor.meta.engine == "memory" else SimulatedEngine(disk)
    return create_cluster_of_one(disk, survivor, raft_addr="", make_id=ids(), settings=settings, engine=engine)


class SurvivorTestCase(TrioTestCase):
    """The data directory of one of three nodes, with a snapshot and a log after it."""

    settings = ClusterSettings(snapshot_interval_seconds=0.2, snapshot_threshold_bytes=1500, trailing_entries=3)

    def setUp(self) -> None:
        super().setUp()
        for number in range(45):
            self.write("n1", put(b"k%d" % number, b"value %d" % number))
            self.run_for(0.03)
        self.run_for(1)
        for name in self.cluster.names:
            self.cluster.crash(name, power_loss=True)
        self.disk = self.cluster.nodes["n1"].disk.copy()
