"""Ten random jobs of ``raftkv deploy`` for each seed. ``RAFTKV_DEPLOY_SEEDS=1-20`` selects the seeds."""

import os

from tests.support.machines.random_jobs import RandomJobsTestCase


class SeedTests(RandomJobsTestCase):
    """After each job there is one cluster with all data and the folder's settings, and at the end a backup restores."""


def _add_test(seed: int) -> None:
    def test(self: SeedTests) -> None:
        """The jobs of one seed."""
        self.run_seed(seed, jobs=10)

    setattr(SeedTests, f"test_seed_{seed}", test)


_first, _, _last = os.environ.get("RAFTKV_DEPLOY_SEEDS", "1-3").partition("-")
for _seed in range(int(_first), int(_last or _first) + 1):
    _add_test(_seed)
