"""``raftkv deploy`` on machines with systemd. ``tests/acceptance`` has more seeds and cases."""

from tests.support.machines.random_jobs import RandomJobsTestCase


class ShortSeedTests(RandomJobsTestCase):
    """A few jobs."""

    def test_seed(self) -> None:
        """Each job leaves one cluster with all data and the folder's settings, and at the end a backup restores."""
        self.run_seed(1, jobs=3)
