"""Failing runs are reduced, and still fail in the same way."""

from twisted.trial.unittest import SynchronousTestCase

from tests.simulator.churn import Churn
from tests.simulator.corruption import Corruption
from tests.simulator.disk_losses import DiskLosses
from tests.simulator.faults import Faults
from tests.simulator.outcome import Outcome
from tests.simulator.random_settings import FAULT_SECONDS
from tests.simulator.shrinking import COMPLETE, Reduction, rule_of, shrink


class Tale:
    """A run that fails if certain faults occur and enough clients work. :ivar runs: number of runs."""

    def __init__(self, culprits: set[int], *, clients: int, seconds: float, otherwise: str = "") -> None:
        self.culprits = culprits
        self.clients = clients
        self.seconds = seconds
        self.otherwise = otherwise
        self.runs = 0

    def tell(self, reduction: Reduction) -> Outcome:
        """Run it; fault ``n`` comes at second ``n``."""
        self.runs += 1
        end = FAULT_SECONDS if reduction.seconds is None else reduction.seconds
        injected = [
            (number, float(number), "crash")
            for number in range(1, 21)
            if number not in reduction.without and number <= end
        ]
        clients = 10 if reduction.clients is None else reduction.clients
        comes = self.culprits <= {number for number, _, _ in injected} and clients >= self.clients
        failure = "Violation: one rule: as ever" if comes and end >= self.seconds else self.otherwise
        return Outcome(
            seed=1,
            failure=failure,
            digest="",
            simulated_seconds=self.seconds,
            cpu_seconds=0.0,
            events=0,
            terms=0,
            entries=0,
            operations={},
            faults={},
            network={},
            disks={},
            situations=frozenset(),
            steps=frozenset(),
            injected=injected,
        )


class ShrinkTests(SynchronousTestCase):
    """:func:`shrink`."""

    def test_numbers_are_apart(self) -> None:
        """No two classes of faults share numbers, so that each fault can be left out alone."""
        kinds = (Faults, Churn, DiskLosses, Corruption)
        self.assertEqual([kind.NUMBERED_FROM for kind in kinds], [0, 1000, 2000, 3000])

    def test_smallest(self) -> None:
        """The result has only the necessary faults, clients and time."""
        tale = Tale({3, 9}, clients=2, seconds=12.0)
        shrunk = shrink(tale.tell, tale.tell(COMPLETE))
        self.assertEqual([3, 9], [number for number, _, _ in shrunk.outcome.injected])
        self.assertEqual((2, 12.0), (shrunk.reduction.clients, shrunk.reduction.seconds))
        self.assertEqual(shrunk.runs, tale.runs - 1)

    def test_no_fault_needed(self) -> None:
        """If no fault is necessary, none is left."""
        tale = Tale(set(), clients=1, seconds=0.5)
        self.assertEqual([], shrink(tale.tell, tale.tell(COMPLETE)).outcome.injected)

    def test_another_failure(self) -> None:
        """A run that breaks another rule does not count as the same failure."""
        tale = Tale({3, 9}, clients=2, seconds=12.0, otherwise="Violation: another rule: too")
        self.assertEqual("Violation: one rule: as ever", shrink(tale.tell, tale.tell(COMPLETE)).outcome.failure)

    def test_bounded(self) -> None:
        """The search stops at its limit, with the smallest run so far."""
        tale = Tale(set(range(1, 21, 2)), clients=10, seconds=25.0)
        shrunk = shrink(tale.tell, tale.tell(COMPLETE), max_runs=7)
        self.assertEqual(7, shrunk.runs)
        self.assertTrue(shrunk.outcome.failure)

    def test_rules(self) -> None:
        """Failures are the same if the rule is the same, whichever node broke it."""
        self.assertEqual("Violation: one vote", rule_of("Violation: one vote: n1 voted for n2 and for n3"))
        self.assertEqual("InvariantViolation", rule_of("InvariantViolation: the log has no entry 7"))
