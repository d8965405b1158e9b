"""Seeds that run with fewer faults, clients or seconds."""

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.simulator import simulation
from tests.simulator.churn import Churn
from tests.simulator.shrinking import COMPLETE, Reduction
from tests.simulator.simulation import run_seed

CHURNING = 5  #: a seed whose members change


class ReductionTests(SynchronousTestCase):
    """Reduced runs."""

    def test_other_faults_stay(self) -> None:
        """Without some of its faults, a run has the others at the same times."""
        self.patch(simulation, "draw_steps", lambda rng: {})  # faults in long entries depend on the writes
        whole = run_seed(7)
        numbers = [number for number, _, _ in whole.injected]
        without = frozenset(numbers[::2])
        self.assertEqual(
            [each for each in whole.injected if each[0] not in without],
            run_seed(7, reduction=Reduction(without=without)).injected,
        )

    @marks.sweep
    def test_changes_of_members_are_left_out(self) -> None:
        """Changes of members can be left out as well; the others stay the same."""
        whole = run_seed(CHURNING)
        changes = [number for number, _, _ in whole.injected if number > Churn.NUMBERED_FROM]
        self.assertGreater(len(changes), 5)
        without = frozenset(changes[::2])
        self.assertEqual(
            [each for each in whole.injected if each[0] not in without],
            run_seed(CHURNING, reduction=Reduction(without=without)).injected,
        )
        calm = run_seed(CHURNING, reduction=Reduction(without=frozenset(changes)))
        self.assertEqual(("", 0), (calm.failure, calm.faults.get("granted changes", 0)))

    def test_shorter(self) -> None:
        """The faults end at the time of the reduction, and the usual checks follow."""
        outcome = run_seed(7, reduction=Reduction(seconds=5.0, clients=1))
        self.assertEqual("", outcome.failure)
        self.assertTrue(outcome.injected)
        self.assertLess(max(seconds for _, seconds, _ in outcome.injected), 5.0)

    def test_arguments(self) -> None:
        """Every reduction has command line arguments."""
        reduction = Reduction(without=frozenset({5, 2}), clients=1, seconds=7.5)
        self.assertEqual(["--without", "2,5", "--clients", "1", "--until", "7.5"], reduction.arguments())
        self.assertEqual([], COMPLETE.arguments())
