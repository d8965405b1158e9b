"""The recipe for APScheduler that users have copied from the manual of 0.6.0 works with this client."""

from tests.functional import test_scheduler_recipes
from tests.functional.processes import ROOT


class ReleasedSchedulerTests(test_scheduler_recipes.SchedulerTests):
    """The tests of the current recipe."""

    recipes = ROOT / "tests/support/recipes_0_6_0"
