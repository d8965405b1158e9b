"""Simulates a tool that replaces machines, and knows only their readiness; each seed draws what the tool does.

For each new voter that is ready, any one old machine may stop. The tool may also give up and stop the new machines.
The running nodes must remain a majority, and clients must lose no write.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.raft.quorum import has_quorum
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterSettings
from tests.simulator.discovery_simulation import DiscoveringCluster
from tests.simulator.fault_schedule import independent_rng
from tests.simulator.final_checks import check_results
from tests.simulator.history import OperationHistory, OperationOutcome
from tests.simulator.outcome import Outcome, paused_collector
from tests.simulator.shrinking import COMPLETE, Reduction
from tests.simulator.workload import Workload, WorkloadSettings

_ENDINGS: Final = ("stop", "kill", "power loss")
_REMOVAL_SECONDS: Final = 1.0  # between two attempts
_SOURCE_LAG_SECONDS: Final = (0.0, 0.0, 1.0, 1.0, 5.0, 5.0, 30.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Tool:
    """What a tool does in one rollout.

    :ivar machines: how many it replaces.
    :ivar surge: how many new machines may run beside those that they replace.
    :ivar waits_for_all: whether all started machines must be ready before it stops an old one.
    :ivar restarts: whether it restarts a node before it stops the first old one.
    :ivar start_seconds: the longest pause between two starts; likewise ``stop_seconds``.
    :ivar endings: the ways in which it ends a machine.
    :ivar patience_seconds: after which it gives up, if that is allowed then; ``None`` if it never does.
    """

    machines: int
    surge: int
    waits_for_all: bool
    restarts: bool
    start_seconds: float
    stop_seconds: float
    endings: tuple[str, ...]
    patience_seconds: float | None


def draw_tool(rng: random.Random, *, size: int, is_size_stated: bool) -> Tool:
    """Return a tool that follows the manual. Without ``discovery.voters``, it starts no whole set at once."""
    machines = rng.choice((size, rng.randint(1, size)))
    surge = rng.choice((machines, machines, rng.randint(1, machines)))
    if not is_size_stated and surge > 1:
        machines = surge = min(surge, size - 1)
    return Tool(
        machines=machines,
        surge=surge,
        waits_for_all=rng.random() < 0.6,
        restarts=rng.random() < 0.2,
        start_seconds=rng.choice((0.0, 0.0, 1.0, 4.0)),
        stop_seconds=rng.choice((0.0, 0.0, 0.3, 3.0)),
        endings=rng.choice((_ENDINGS, ("stop",), ("stop",), ("kill",), ("power loss",))),
        patience_seconds=rng.uniform(1, 8) if rng.random() < 0.35 else None,
    )


class RolloutCluster(DiscoveringCluster):
    """A cluster with clients, whose source shows each start and stop late. ``names`` omits the ended machines."""

    def __init__(self, seed: int, *, keep_trace: bool) -> None:
        rng = self._rng = random.Random(f"raftkv rollouts {seed}")
        size = self._size = rng.choice((3, 3, 3, 3, 3, 3, 4, 5))
        self._is_size_stated = rng.random() < 0.8 or size == 4  # otherwise any fifth voter looks like growth
        self._lag_seconds = rng.choice(_SOURCE_LAG_SECONDS)
        super().__init__(
            seed,
            settings=ClusterSettings(nodes=size, heartbeat_interval_seconds=0.15),
            expect=size,
            voters=size if self._is_size_stated else 0,
            keep_trace=keep_trace,
        )
        self._history = OperationHistory()
        self._workload = Workload(
            network=self.network,
            history=self._history,
            random=independent_rng(self.random),
            nodes=self.names,
            settings=WorkloadSettings(clients=2, keys=2, think_seconds=1.5),
        )
        self._ready: set[str] = set()
        self._old: list[str] = []  # the machines from before the present rollout that have not been ended
        self._new: list[str] = []

    def simulate(self, fault_seconds: float) -> None:
        """Found the cluster, and replace its machines once or twice. Then restart one."""
        self.start_all()
        self._require(self._is_complete, "all founders are voters")
        self._workload.start()
        for _ in range(self._rng.choice((1, 1, 2))):
            tool = draw_tool(self._rng, size=self._size, is_size_stated=self._is_size_stated)
            self.trace.note(str(tool))
            self._roll_out(tool)
            self._wait(lambda: not any(self.nodes[name].is_running for name in self.nodes.keys() - self.names), "stops")
            if len(self.names) < self._size:
                break  # it has given up after ending old machines
            self._wait(self._is_complete, "only the running nodes vote")
        else:
            self._restart_with_stale_names()
        self._workload.stop()
        for name in self.names:
            self._wait(partial(self._is_read_from, name), f"{name} serves")
        self._wait(lambda: self._workload.is_idle, "the clients finish")
        check_results(self._history, self)

    # -- the tool ----------------------------------------------------------------------------------------------------

    def _roll_out(self, tool: Tool) -> None:
        self._old, self._new, self._ready = self._rng.sample(self.names, len(self.names)), [], set()
        began = self.clock.seconds()

        def gives_up() -> bool:
            is_late = tool.patience_seconds is not None and self.clock.seconds() > began + tool.patience_seconds
            return is_late and self._may_give_up(tool)

        def may_end_one() -> bool:
            return self._permissions() > 0 and (not tool.waits_for_all or self._ready.issuperset(self._new))

        for ended in range(tool.machines):
            while len(self._new) < min(tool.machines, ended + tool.surge):
                self._start_machine()
                self._pass(self._rng.uniform(0, tool.start_seconds))
            self._wait(lambda: may_end_one() or gives_up(), "a new node is ready without join_incomplete")
            if tool.restarts and not ended and self._ready.issuperset(self._new):
                self._restart_cleanly(self._rng.choice(self.names))
            if tool.patience_seconds is not None and not ended:
                self._pass(began + tool.patience_seconds - self.clock.seconds() + 0.01)
            if gives_up():
                self.counts["given up by " + " or ".join(tool.endings)] += 1
                self.counts["given up with standbys"] += bool(self.committed_configuration().standbys)
                for name in self._rng.sample(self._new, len(self._new)):
                    self._end(name, tool)
                return
            self.counts["ended standbys"] += self._old[-1] in self.committed_configuration().standbys
            self._end(self._old.pop(), tool)
        self.counts["whole sets" if tool.surge == self._size else "smaller rollouts"] += 1

    def _may_give_up(self, tool: Tool) -> bool:
        """Kills are survived until a whole set has the votes, which it gets as soon as all its nodes can serve."""
        if self._is_size_stated and tool.endings == ("stop",):
            return len(self._old) > self._size / 2
        replicas = [replica for replica in map(self._replica, self._new) if replica is not None]
        is_whole = len(replicas) == self._size and all(each.status()["applied_index"] for each in replicas)
        return len(self._old) == self._size and not is_whole

    def _start_machine(self) -> None:
        name = self._add_machine()
        self._views[name] = self._views[self.founders[0]]
        self._new.append(name)
        self._publish()
        self.start(name)

    def _end(self, name: str, tool: Tool) -> None:
        ending = self._rng.choice(tool.endings)
        self.counts[ending] += 1
        if ending == "stop" and self._replica(name) is not None:
            self.stop(name, hand_over=True)
        else:
            self.crash(name, power_loss=ending == "power loss")
        self.names = [each for each in self.names if each != name]
        self._ready.discard(name)
        self._publish()
        if tool.surge > 1 and not self._is_size_stated:
            self.clock.callLater(_REMOVAL_SECONDS, self._remove, name)
        self._pass(self._rng.uniform(0, tool.stop_seconds))

    def _remove(self, name: str) -> None:
        """Remove the name of an ended machine, since the leader may have taken its successor for growth."""
        if name not in self.committed_configuration().members:
            return
        life = self.nodes[self.leader() or name].life
        if life is not None and (replica := life.replica) is not None and not self.nodes[name].is_running:
            asked = partial(replica.change_members, {"remove": [name]})
            life.clock.run(lambda: asked().addErrback(lambda failure: failure.trap(RaftKVError)))
        self.clock.callLater(_REMOVAL_SECONDS, self._remove, name)

    def _restart_cleanly(self, name: str) -> None:
        """Until the node is ready again, the tool may end no other one."""
        self.counts["restarts"] += 1
        ready, self._ready, new, self._new = self._ready, set(), self._new, []
        self.stop(name, hand_over=True)
        self._wait(lambda: not self.nodes[name].is_running, f"{name} stops")
        self.start(name)
        self._wait(lambda: self._is_ready(name), f"{name} is ready again")
        self._ready, self._new = ready, new

    def _publish(self) -> None:
        self._workload.nodes = self.names
        self.clock.callLater(self._lag_seconds, self._show, self.names)

    # -- waiting and checking ----------------------------------------------------------------------------------------

    def _pass(self, seconds: float) -> None:
        end = self.clock.seconds() + seconds
        while self.clock.seconds() < end:
            self.clock.run_until(min(end, self.clock.seconds() + 0.1))
            self._check()

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        def is_met() -> bool:
            self._check()
            return condition()

        self._require(is_met, what, step_seconds=0.1)

    def _permissions(self) -> int:
        """Return how many more old machines may stop."""
        return len(self._ready) - (self._size - len(self._old))

    def _check(self) -> None:
        """Check the promise for the old machines that are needed most, whichever the tool ends."""
        self._ready.update(name for name in self._new if name in self.names and self._is_ready(name))
        configuration = self.committed_configuration()
        running = {name for name, node in self.nodes.items() if node.is_running}
        state = f"{sorted(running)} run, {sorted(configuration.voters)} vote, {sorted(self._ready)} are ready"
        if not has_quorum(configuration.voters, configuration.outgoing_voters, running):
            raise Violation("majority lost", state)
        if removed := sorted(self._ready.union(self._old) - configuration.members.keys()):
            raise Violation("running member removed", ", ".join(removed))
        if set(self._new) <= set(self.names) and self._permissions() > 0:
            for voters in filter(None, (configuration.voters, configuration.outgoing_voters)):
                ended = min(self._permissions(), len(voters.intersection(self._old)))
                if len(voters.intersection(self.names)) - ended <= len(voters) // 2:
                    raise Violation("ready too early", state)

    def _is_read_from(self, name: str) -> bool:
        """Read all keys, so that the history shows a lost write."""
        begun = len(self._history)
        for number in range(self._workload.settings.keys):
            self._workload.clients[0].operate("get", b"k%d" % number, -1, lambda: None, nodes=[name])
        self._pass(0.5)
        return all(each.outcome is OperationOutcome.OK for each in list(self._history)[begun:])


@paused_collector()
def run_rollout_seed(seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> Outcome:
    """Simulate one seed; no reduction applies."""
    return RolloutCluster(seed, keep_trace=keep_trace).run(seed, fault_seconds=0)
