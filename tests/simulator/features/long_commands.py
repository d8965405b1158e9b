"""Deletes that take seconds: under faults, and afterwards while one client renews its lease and another does not."""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from raftkv.interfaces import Command
from raftkv.kvstore import Store, commands
from raftkv.kvstore.callers import ANONYMOUS
from raftkv.kvstore.commands import OK
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.fault_schedule import WeightedFaultSchedule
from tests.simulator.features.feature import Feature, Run
from tests.simulator.program_changes import run_in

_KEYS: Final = 48
_STEP_KEYS: Final = 12  # more than the other clients' commands usually visit
_STEP_SECONDS: Final = 0.2
_SLOW_STEP_SECONDS: Final = 0.7  # at the end, so that each delete outlasts a lease
_RESPONSE_SECONDS: Final = 0.02
_TTL_MS: Final = 2000
_RENEW_SECONDS: Final = 0.5


class LongDeletes(WeightedFaultSchedule):
    """Creates many keys and deletes them, at random times."""

    NUMBERED_FROM = 13000
    CALLED = "long command"

    def __init__(self, cluster: CheckedCluster, *, random: random.Random, without: frozenset[int]) -> None:
        super().__init__(cluster, random=random, pause_seconds=8.0, weights={"long_delete": 1.0}, without=without)
        self._sequence = 0

    def start(self) -> None:
        """Begin to delete."""
        self._next()

    def long_delete(self) -> None:
        """Send the commands to some node."""
        self.send(self._random.choice(self._cluster.names), self.commands(), lambda outcome: None)

    def commands(self) -> list[Command]:
        """Return the commands of one long delete."""
        fill = commands.transaction([], [commands.put(b"g/%d" % number, b"") for number in range(_KEYS)])
        return [fill, commands.delete_range(b"g/", b"g0")]

    def send(self, name: str, write: Sequence[Command], done: Callable[[Any], None]) -> None:
        """Send a write to a node; all commands but keepalives are in a session, which makes them unique."""
        sent = []
        for command in write:
            self._sequence += 1
            is_plain = command[0] == commands.KEEPALIVE
            sent.append(command if is_plain else commands.in_session(b"long", self._sequence, command))

        def answered(outcome: Any) -> None:
            self._cluster.clock.callLater(
                _RESPONSE_SECONDS, done, outcome
            )  # outside the node, which would catch a violation

        run_in(self._cluster, name, lambda replica: replica.write(sent, answered, caller=ANONYMOUS))


class LongCommands(Feature):
    """Run deletes that take seconds, and require that renewed leases outlast them."""

    SHARE = 0.3

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv long commands {simulation.seed}")
        self._deletes = LongDeletes(self.cluster, random=random.Random(self._rng.random()), without=simulation.without)
        self.schedules.append(self._deletes)
        self._members: list[str] = []
        self._is_renewing = False

    def prepare(self) -> None:
        self.cluster.settings = replace(self.cluster.settings, step_keys=_STEP_KEYS, step_seconds=_STEP_SECONDS)

    def start(self) -> None:
        self._deletes.start()

    def end(self) -> None:
        self._deletes.end()

    def settle(self) -> None:
        """Run two deletes in a row, mostly with a change of leader: the renewed lease stays, and the other one ends."""
        cluster, live, rng = self.cluster, self.simulation.liveness, self._rng
        self._members = sorted(
            cluster.committed_configuration().members.keys() - cluster.allowed_failures.out_of_service
        )
        live.require(lambda: live.is_in_sync() and not self._store().lease_count, "the leases of the clients expire")
        forgotten, renewed = self._grant(), self._grant()
        cluster.settings = replace(cluster.settings, step_seconds=_SLOW_STEP_SECONDS)  # read at each step
        self._is_renewing = True
        # Beside another command, a keepalive cannot be answered early.
        self._renew([commands.keepalive(renewed), *rng.choice(((), (), (commands.delete(b"g"),)))])
        for _ in range(2):
            self._deletes.send(cluster.leader() or self._members[0], self._deletes.commands(), lambda outcome: None)
            cluster.clock.advance(rng.uniform(0.5, 2.0))
            if rng.random() < 0.5:
                cluster.transfer_leadership(None)
        live.require(
            lambda: not self._store().is_applying and self._store().lease(forgotten) is None,
            "a lease without keepalives ends",
        )
        live.require(live.is_in_sync, "the long commands end")
        cluster.settings = replace(cluster.settings, step_seconds=_STEP_SECONDS)  # a restart replays all of them
        cluster.clock.advance(2 * _RENEW_SECONDS)
        self._is_renewing = False
        self.counts["leases_kept_through_long_commands"] += 1
        live.require(lambda: live.is_in_sync() and not self._store().lease_count, "the renewed lease expires at last")

    def _store(self) -> Store:
        life = self.cluster.nodes[self.cluster.leader() or self._members[0]].life
        if life is None or life.replica is None:
            raise Violation("liveness", "a member is down although there are no faults")
        return life.replica.state()

    def _grant(self) -> int:
        granted: list[int] = []

        def answered(outcome: Any = None) -> None:
            if outcome is None or isinstance(outcome, Exception):
                self._deletes.send(self._rng.choice(self._members), [commands.grant(_TTL_MS)], answered)
            else:
                granted.append(outcome[0][1])

        answered()
        self.simulation.liveness.require(lambda: bool(granted), "a healthy cluster grants a lease")
        return granted[0]

    def _renew(self, write: Sequence[Command]) -> None:
        """Send a keepalive, and the next one some time after its response."""

        def answered(outcome: Any) -> None:
            if not self._is_renewing:
                return
            if not isinstance(outcome, Exception) and outcome[0][0] != OK:
                raise Violation("renewed lease lost", f"{write[0]} got {outcome[0]} after a long command")
            self.cluster.clock.callLater(0 if isinstance(outcome, Exception) else _RENEW_SECONDS, self._renew, write)

        if self._is_renewing:
            self._deletes.send(self._rng.choice(self._members), write, answered)
