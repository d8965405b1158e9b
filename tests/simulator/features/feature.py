"""The base class of the optional features of a run."""

from collections import Counter
from typing import ClassVar, Protocol

from raftkv.persistence.file_cipher import Keyring
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.churn import Churn
from tests.simulator.cluster import Composition
from tests.simulator.corruption import Corruption
from tests.simulator.fault_schedule import FaultSchedule
from tests.simulator.final_checks import LoggedFailures
from tests.simulator.liveness import Liveness
from tests.simulator.watchers import Watchers
from tests.simulator.workload import Workload


class Run(Protocol):
    """The parts of a :class:`~tests.simulator.simulation.Simulation` that its features use and change.

    :ivar without: numbers of the faults that are left out.
    :ivar compose: assembles a node.
    :ivar keyring: opens the files that the nodes write.
    :ivar others_keep_states: whether a node that loses its state can rely on those of the others.
    :ivar survivor: the role of the node that remains alone in the end; empty if all remain.
    """

    seed: int
    without: frozenset[int]
    fault_seconds: float
    cluster: CheckedCluster
    compose: Composition
    keyring: Keyring
    workload: Workload
    watchers: Watchers
    features: dict[str, Feature]
    churn: Churn
    corruption: Corruption
    liveness: Liveness
    logged: LoggedFailures
    others_keep_states: bool
    survivor: str


class Feature:
    """Adds clients, faults or checks to one run, which calls the methods in the order in which they stand here.

    A feature draws from generators of its own, so that it changes the other parts of a run as little as possible. The
    first line of its docstring is the help of its flag.

    :cvar SHARE: of the mixed seeds that draw it.
    :ivar schedules: its faults, for the statistics and for reducing a run.
    :ivar counts: of its operations and checks.
    """

    SHARE: ClassVar[float]

    def __init__(self, simulation: Run) -> None:
        self.simulation = simulation
        self.cluster = simulation.cluster
        self.schedules: list[FaultSchedule] = []
        self.counts: Counter[str] = Counter()

    def prepare(self) -> None:
        """No node has started yet."""

    def start(self) -> None:
        """The nodes, the clients and the faults have started."""

    def end(self) -> None:
        """The time of the faults is over; nodes may still be down."""

    def recover(self) -> None:
        """All faults have ended, and the nodes were started again."""

    def challenge(self) -> None:
        """The cluster is healthy and idle; afterwards, every node must answer at once. Not called with accounts."""

    def settle(self) -> None:
        """The cluster has recovered, and its clients have stopped. It must be idle afterwards."""

    def check(self) -> None:
        """The run has passed its own checks.

        :raises Violation: a rule of the feature is broken; likewise in the other methods.
        """
