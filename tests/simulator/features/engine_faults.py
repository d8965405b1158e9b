"""Runs with storage engines: each start of a node may change its engine, and tables are damaged while in use."""

import random
from collections.abc import Container
from dataclasses import replace

from raftkv.config import NodeConfig
from raftkv.persistence.data_directory import ENGINE_FOLDER
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.fault_schedule import FaultSchedule
from tests.simulator.features.feature import Feature, Run


class EngineFaults(FaultSchedule):
    """Gives most nodes of a cluster an engine.

    :param may_damage: whether the tables of one node may be damaged; only if the others keep their states.
    """

    NUMBERED_FROM = 12000

    def __init__(
        self, cluster: CheckedCluster, *, random: random.Random, may_damage: bool, without: Container[int] = ()
    ) -> None:
        super().__init__(cluster, random=random, pause_seconds=2.0, without=without)
        self._with_engine = {name for name in cluster.names if random.random() < 0.7}
        self._engines: dict[str, str] = {}  # both are simulated alike, but a change between them converts the files
        self._overlay_bytes = random.choice((8000, 64_000, 2**28))
        self._victim = random.choice(cluster.names) if may_damage else ""
        self._with_engine.add(self._victim)
        self._expected_alarms: set[str] = set()
        self._adapt, cluster.adapt = cluster.adapt, self._configure

    def _configure(self, config: NodeConfig) -> NodeConfig:
        engine = self._engines.get(config.node_id, "rocksdb") if config.node_id in self._with_engine else "memory"
        return replace(self._adapt(config), engine=engine, engine_overlay_bytes=self._overlay_bytes)

    def start(self, expected_alarms: set[str]) -> None:
        """Begin to inject faults, and add the alarms that they cause to a set."""
        self._expected_alarms = expected_alarms
        self._next()

    def end(self) -> None:
        """Inject no more faults, and let the damaged node notice its damage."""
        super().end()
        life = self._cluster.nodes[self._victim].life if "damage_table" in self.counts else None
        if life is not None:
            self._cluster.crash(self._victim, power_loss=False)

    def _begin(self, number: int, kind: str, rng: random.Random) -> None:
        cluster = self._cluster
        name = rng.choice(cluster.names)
        disk, allowed = cluster.nodes[name].disk, cluster.allowed_failures
        if name != self._victim:
            kind = "change_engine"
            self._with_engine ^= {name}
            self._engines[name] = rng.choice(("rocksdb", "lmdb"))
        else:
            kind = "damage_table"
            files = [file for table in disk.names(ENGINE_FOLDER) if disk.read(file := f"{ENGINE_FOLDER}/{table}")]
            if not files or not allowed.may_flip_bits(name, cluster.voter_count()):
                return
            allowed.damaged.add(name)
            self._expected_alarms.add("engine_damaged")
            cluster.safety_checker.states.may_go_back.add(name)
            for file in files:
                disk.flip_bit(file, rng.randrange(len(disk.read(file))), rng.randrange(8))
        cluster.trace.note(f"{kind} {name}")
        self._count(kind)
        self._record(number, kind)


class Engines(Feature):
    """Give most nodes a storage engine, change the engines, and damage their tables."""

    SHARE = 0.4

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        rng = random.Random(f"raftkv engines {simulation.seed}")
        may_damage = simulation.others_keep_states
        self._faults = EngineFaults(self.cluster, random=rng, may_damage=may_damage, without=simulation.without)
        self.schedules.append(self._faults)

    def start(self) -> None:
        self._faults.start(self.simulation.logged.expected_alarms)

    def end(self) -> None:
        self._faults.end()
