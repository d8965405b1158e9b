"""Nodes with programs of different feature levels, which are upgraded one by one while clients use the higher level.

A program of the simulator always implements the highest level. So the checks require that no node applies an entry of a
higher level than it has announced (:meth:`~raftkv.simulation.checked_cluster.CheckedCluster.check_level`).
"""

from __future__ import annotations

import random
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from twisted.python.failure import Failure

from raftkv.errors import RaftKVError, RequestTimeout
from raftkv.kvstore.commands import set_alarm
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.simulation.checked_cluster import CheckedCluster
from raftkv.simulation.fault_schedule import FaultSchedule
from raftkv.simulation.liveness import Liveness

_LATER_WEIGHT: Final = 40  #: of operations that need a higher level, in a mix of about 100


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramSettings:
    """The programs of a run.

    :ivar pause_seconds: mean time between two changes; 0 if all nodes have the same program.
    :ivar old_share: share of the nodes that start with a program of level 0.
    :ivar is_downgraded: whether the cluster is downgraded at the end.
    """

    pause_seconds: float = 0.0
    old_share: float = 0.0
    is_downgraded: bool = False


def draw_programs(rng: random.Random) -> ProgramSettings:
    """Draw the programs; most runs have only one."""
    if rng.random() < 0.6:
        return ProgramSettings()
    return ProgramSettings(
        pause_seconds=rng.choice((1.0, 2.0, 4.0)),
        old_share=rng.choice((0.0, 0.5, 1.0)),
        is_downgraded=rng.random() < 0.3,
    )


def with_later_operations(mix: Mapping[str, float], settings: ProgramSettings) -> Mapping[str, float]:
    """Return a mix of operations, with those that need a higher level if the run has such programs."""
    return {**mix, "later": _LATER_WEIGHT} if settings.pause_seconds else mix


class ProgramChanges(FaultSchedule):
    """Upgrades the nodes of one cluster, and uses the calls that belong to feature levels."""

    NUMBERED_FROM = 7000

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        random: random.Random,
        settings: ProgramSettings,
        without: Container[int] = (),
    ) -> None:
        super().__init__(cluster, random=random, pause_seconds=settings.pause_seconds, without=without)
        self._has_changes = settings.pause_seconds > 0
        if self._has_changes:
            for name in cluster.names:
                is_old = random.random() < settings.old_share
                cluster.nodes[name].feature_level = 0 if is_old else HIGHEST_LEVEL

    def start(self) -> None:
        """Begin to change programs."""
        if self._has_changes:
            self._next()

    def end(self) -> None:
        """Upgrade the remaining nodes: the others refuse those that do not support the level in use."""
        super().end()
        if self._has_changes:
            for name in self._cluster.names:
                self._upgrade(name)

    def _begin(self, number: int, kind: str, rng: random.Random) -> None:
        names = self._cluster.names
        old = [name for name in names if self._cluster.nodes[name].feature_level < HIGHEST_LEVEL]
        kind = rng.choice(("upgrade", "upgrade", "lower", "alarm"))
        self._record(number, kind)
        if kind == "upgrade" and old:
            self._upgrade(rng.choice(old))
        elif kind == "lower":
            self._count("requests to lower the feature level")
            lower_feature_level(self._cluster, rng.choice(names), lambda outcome: None)
        elif kind == "alarm":
            self._count("changes of alarms")
            command = set_alarm(rng.randrange(3), 1, active=rng.random() < 0.5)
            run_in(self._cluster, rng.choice(names), lambda replica: replica.write([command], lambda outcome: None))

    def _upgrade(self, name: str) -> None:
        cluster, node = self._cluster, self._cluster.nodes[name]
        if node.feature_level == HIGHEST_LEVEL:
            return
        node.feature_level = HIGHEST_LEVEL
        self._count("upgrades")
        if node.is_running:
            cluster.crash(name, power_loss=False)
            cluster.start(name)


class Downgrade:
    """The whole cluster is downgraded to programs of level 0, node by node, as the manual describes it."""

    def __init__(self, cluster: CheckedCluster, *, liveness: Liveness) -> None:
        self._cluster = cluster
        self._liveness = liveness

    def run(self) -> None:
        """Lower the level, take a snapshot on every node, and replace the programs.

        :raises Violation: one of the steps fails, or an old program would have to apply an entry of a higher level.
        """
        cluster, require = self._cluster, self._liveness.require
        if cluster.allowed_failures.out_of_service:
            return
        members = sorted(cluster.committed_configuration().members)
        cluster.trace.note("downgrade")
        self._carry_out(lambda name, done: self._clear_alarms(name, done), members[:1], "alarms can be removed")
        self._carry_out(
            lambda name, done: lower_feature_level(cluster, name, done), members[:1], "the feature level can be lowered"
        )
        self._carry_out(self._take_snapshot, members, "every node takes a snapshot")
        for name in members:
            cluster.nodes[name].feature_level = 0
            cluster.crash(name, power_loss=False)
            cluster.start(name)
            require(self._liveness.is_in_sync, f"the older program of {name} takes part")
        self._liveness.check_every_node_answers()
        require(self._liveness.is_in_sync, "the downgraded cluster is idle")

    def _carry_out(self, step: Callable[[str, Callable[[Any], None]], None], names: list[str], what: str) -> None:
        """Require that a step succeeds on each of these nodes."""
        answers: list[Any] = []

        def answered(name: str, answer: Any) -> None:
            # Lowering the level scans the history, which with slow steps can outlast the request.
            if isinstance(answer, RequestTimeout) and self._is_applying(name):
                step(name, partial(answered, name))
            else:
                answers.append(answer)

        for name in names:
            step(name, partial(answered, name))
        self._liveness.require(lambda: len(answers) == len(names), what)
        if errors := [answer for answer in answers if isinstance(answer, Exception)]:
            raise errors[0]

    def _is_applying(self, name: str) -> bool:
        life = self._cluster.nodes[name].life
        return life is not None and life.replica is not None and life.replica.state().is_applying

    def _clear_alarms(self, name: str, done: Callable[[Any], None]) -> None:
        commands = [set_alarm(*alarm, active=False) for alarm in sorted(self._cluster.replay.reference.alarms)]
        run_in(self._cluster, name, lambda replica: replica.write(commands, done) if commands else done(None))

    def _take_snapshot(self, name: str, done: Callable[[Any], None]) -> None:
        run_in(
            self._cluster,
            name,
            lambda replica: replica.backups.compact().addErrback(_error_of).addCallback(done),
        )


def lower_feature_level(cluster: CheckedCluster, name: str, done: Callable[[Any], None], level: int = 0) -> None:
    """Ask a node to change the feature level; ``done`` gets the response or the error."""
    run_in(cluster, name, lambda replica: replica.lower_feature_level(level).addErrback(_error_of).addCallback(done))


def _error_of(failure: Failure) -> Any:
    failure.trap(RaftKVError)
    return failure.value


def run_in(cluster: CheckedCluster, name: str, call: Callable[[Any], None]) -> None:
    """Call a function with the replica of a node, in its process, if it runs."""
    life = cluster.nodes[name].life
    replica = life.replica if life is not None else None
    if life is not None and replica is not None and not life.is_over:
        life.clock.run(lambda: call(replica))
