"""Lowers the feature level, as the log of a cluster of 0.10.0 can, and changes etcd's alarms.

The next write must raise the level again, which :mod:`tests.simulator.log_replay` checks.
"""

import random
from collections.abc import Callable, Container, Mapping
from typing import Any, Final

from raftkv.kvstore.commands import set_alarm, set_feature_level
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.fault_schedule import FaultSchedule

_LATER_WEIGHT: Final = 40  #: of the operations for etcd's API, in a mix of about 100


def draw_pause_seconds(rng: random.Random) -> float:
    """Draw the mean time between two changes; 0 for none, as in most runs."""
    return 0.0 if rng.random() < 0.6 else rng.choice((1.0, 2.0, 4.0))


def with_later_operations(mix: Mapping[str, float], pause_seconds: float) -> Mapping[str, float]:
    """Return a mix of operations; in a run with changes, with those whose data prevents a lower level."""
    return {**mix, "later": _LATER_WEIGHT} if pause_seconds else mix


class ProgramChanges(FaultSchedule):
    """Sends the commands that only nodes may send."""

    NUMBERED_FROM = 7000

    def __init__(
        self, cluster: CheckedCluster, *, random: random.Random, pause_seconds: float, without: Container[int] = ()
    ) -> None:
        super().__init__(cluster, random=random, pause_seconds=pause_seconds, without=without)
        self._has_changes = pause_seconds > 0

    def start(self) -> None:
        """Begin to send them."""
        if self._has_changes:
            self._next()

    def _begin(self, number: int, kind: str, rng: random.Random) -> None:
        kind = rng.choice(("lower", "alarm"))
        self._record(number, kind)
        if kind == "lower":
            self._count("requests to lower the feature level")
            command = set_feature_level(rng.choice((0, 0, 3, 6)))
        else:
            self._count("changes of alarms")
            command = set_alarm(rng.randrange(3), 1, active=rng.random() < 0.5)
        name = rng.choice(self._cluster.names)
        run_in(self._cluster, name, lambda replica: replica.write([command], lambda outcome: None))


def run_in(cluster: CheckedCluster, name: str, call: Callable[[Any], None]) -> None:
    """Call a function with the replica of a node, in its process, if it runs."""
    life = cluster.nodes[name].life
    replica = life.replica if life is not None else None
    if life is not None and replica is not None and not life.is_over:
        life.clock.run(lambda: call(replica))
