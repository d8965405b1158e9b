"""Members that are added, removed, promoted and demoted while other faults occur.

The requests go to any node and are often unreasonable: they change several members at once, add voters that never
start, or remove the leader. Only what must destroy a cluster is left out: ``force``, and emptying the disk of a member.
Removed machines come back with an empty disk, sometimes under their old name (B23).
"""

import random
from collections.abc import Callable, Container
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftkv.errors import RaftKVError, StorageError
from raftkv.interfaces import Joined
from raftkv.membership import join_request, joined_from
from raftkv.persistence.data_directory import load_joined, store_joined
from raftkv.persistence.key_file import NO_KEY
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.fault_schedule import WeightedFaultSchedule, independent_rng
from tests.simulator.network import ProcessConnections
from tests.simulator.transport import RemoteCall, call_process

_SUPPLY_SECONDS = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class ChurnSettings:
    """How often members change.

    :ivar pause_seconds: mean time between two requests.
    :ivar weights: relative frequency of each kind, by the name of its method in :class:`Churn`.
    """

    pause_seconds: float
    weights: dict[str, float]


class Churn(WeightedFaultSchedule):
    """Sends requests to change the members of one cluster, and counts the responses."""

    NUMBERED_FROM = 1000
    CALLED = "churn"
    KINDS = ("grow", "announce", "shrink", "shrink_leader", "replace", "promote", "demote", "reshuffle")

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        random: random.Random,
        settings: ChurnSettings,
        without: Container[int] = (),
    ) -> None:
        super().__init__(
            cluster, random=random, pause_seconds=settings.pause_seconds, weights=settings.weights, without=without
        )
        self._joining_rng = independent_rng(random)
        self._joining: set[str] = set()

    def start(self) -> None:
        """Begin to send requests."""
        if self._weights:
            self._next()

    def end(self) -> None:
        """Send no more requests, but start a machine for every member that has none."""
        super().end()
        self._supply_machines()

    def _supply_machines(self) -> None:
        cluster = self._cluster
        members = cluster.committed_configuration().members
        for name in sorted(members):
            if not members[name].incarnation and cluster.is_removed(name):
                cluster.wipe(name)  # a late request has added it again: it needs a new machine
            if not cluster.is_installed(name) and cluster.nodes[name].is_fresh:
                self._join(name)
        cluster.clock.callLater(_SUPPLY_SECONDS, self._supply_machines)

    # -- kinds ---------------------------------------------------------------------------------------------------

    def grow(self) -> None:
        """A new machine joins."""
        machine = self._new_machine()
        if machine is not None:
            self._join(machine)

    def announce(self) -> None:
        """A member is added before its machine joins; some machines never do."""
        machine = self._new_machine()
        if machine is not None:
            self._ask({**_member(machine), "role": self._random.choice(("voter", "learner"))})
            if self._random.random() < 0.7:
                self._cluster.clock.callLater(self._random.uniform(0.0, 2.0), self._join, machine)

    def shrink(self) -> None:
        """A member is removed."""
        self._ask({"remove": [self._member()]})

    def shrink_leader(self) -> None:
        """The leader is removed."""
        self._ask({"remove": [self._cluster.leader() or self._member()]})

    def replace(self) -> None:
        """One member is replaced by a new one, in one change."""
        machine = self._new_machine()
        if machine is not None:
            self._ask({"remove": [self._member()], "add": [_member(machine)]})
            self._cluster.clock.callLater(self._random.uniform(0.0, 1.0), self._join, machine)

    def promote(self) -> None:
        """A member becomes a voter."""
        self._ask({"promote": [self._member()]})

    def demote(self) -> None:
        """A member becomes a learner."""
        self._ask({"demote": [self._member()]})

    def reshuffle(self) -> None:
        """Several members are removed, promoted and demoted in one change."""
        members = sorted(self._cluster.committed_configuration().members)
        self._random.shuffle(members)
        document: dict[str, Any] = {"remove": [], "promote": [], "demote": []}
        for name in members[: self._random.randint(1, 3)]:
            document[self._random.choice(("remove", "promote", "demote"))].append(name)
        self._ask(document)

    # -- machines -----------------------------------------------------------------------------------------------------

    def _member(self) -> str:
        return self._random.choice(sorted(self._cluster.committed_configuration().members))

    def _new_machine(self) -> str | None:
        """Return a machine that is not a member, with an empty disk; ``None`` if there is none."""
        cluster = self._cluster
        members = cluster.committed_configuration().members
        machines = [name for name in cluster.names if name not in members and name not in self._joining]
        if not machines:
            return None
        name = self._random.choice(machines)
        if not cluster.nodes[name].is_fresh:
            cluster.wipe(name)
        return name

    # -- requests ------------------------------------------------------------------------------------------------

    def _ask(self, document: dict[str, Any]) -> None:
        """Send a request to any node, and only count the response."""
        self._cluster.trace.note(f"ask {document}")

        def ask(process: ProcessConnections, answer: Callable[[Any], None]) -> None:
            if process.node is not None:
                asked = process.node.change_members(document)
                asked.addErrback(lambda failure: failure.trap(RaftKVError) and failure.value)
                asked.addCallback(answer)

        self._call("admin", ask, self._answered, rng=self._random)

    def _answered(self, answer: Any) -> None:
        is_refused = isinstance(answer, RaftKVError)
        self._count("refused changes" if is_refused else "granted changes")
        self._cluster.trace.note(f"answer {answer!r}" if is_refused else "answer granted")

    def _join(self, name: str) -> None:
        """Let a machine with an empty disk ask to join until it is accepted."""
        cluster = self._cluster
        if name in self._joining or not cluster.nodes[name].is_fresh or cluster.is_installed(name):
            return
        disk = cluster.nodes[name].disk
        try:
            joined = load_joined(disk)
            if joined is None:
                joined = Joined(incarnation=f"{self._joining_rng.getrandbits(128):032x}")
                store_joined(disk, joined)
        except StorageError:
            self._join_later(name)  # its disk has failed; it tries again, like a restarted process
            return
        self._joining.add(name)
        request = join_request(
            cluster.config(name), joined.incarnation, encrypts=cluster.nodes[name].keys.active != NO_KEY
        )
        ask = partial(_ask_to_join, request)
        answered = partial(self._join_answered, name, request["incarnation"])
        self._call(name, ask, answered, rng=self._joining_rng)

    def _join_answered(self, name: str, incarnation: str, answer: Any) -> None:
        cluster = self._cluster
        self._joining.discard(name)
        if isinstance(answer, RaftKVError):
            cluster.trace.note(f"{name} cannot join: {answer!r}")
            self._join_later(name)
            return
        try:
            store_joined(cluster.nodes[name].disk, joined_from(answer, incarnation))
        except StorageError:
            self._join_later(name)
            return
        self._count("joined")
        cluster.trace.note(f"{name} joined")
        cluster.start(name)

    def _join_later(self, name: str) -> None:
        self._cluster.clock.callLater(self._joining_rng.uniform(0.1, 1.0), self._join, name)

    def _call(
        self,
        origin: str,
        ask: Callable[[ProcessConnections, Callable[[Any], None]], None],
        answered: Callable[[Any], None],
        *,
        rng: random.Random,
    ) -> None:
        network = self._cluster.network
        to = rng.choice(sorted(network.processes) or self._cluster.names)
        RemoteCall(network, origin=origin, clock=None, to=to, ask=ask, answered=answered).depart()


def _ask_to_join(request: dict[str, Any], process: ProcessConnections, answer: Callable[[Any], None]) -> None:
    call_process(process, "join", request, answer)


def _member(name: str) -> dict[str, Any]:
    return {"id": name, "raft_addr": f"{name}:8082", "rpc_addr": f"{name}:8081", "http_addr": f"{name}:8080"}


def draw_churn(rng: random.Random) -> tuple[int, ChurnSettings]:
    """Draw the changes of members; half of the runs have none.

    :return: the number of additional machines, and the settings.
    """
    if rng.random() < 0.5:
        return 0, ChurnSettings(pause_seconds=1.0, weights={})
    kinds = rng.sample(Churn.KINDS, rng.randint(2, len(Churn.KINDS)))
    settings = ChurnSettings(
        pause_seconds=rng.choice((0.5, 1.0, 2.0, 4.0)),
        weights={kind: rng.uniform(0.2, 1.0) for kind in sorted(kinds)},
    )
    return rng.choice((1, 2, 3)), settings
