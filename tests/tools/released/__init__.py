"""Records a release in ``tests/support/released``, by running its source from git's history: ``make released``."""
