"""Selects the tests of a tier, and runs them with trial. ``tests/run.py`` starts this module once for each tier.

Usage: ``python -m tests.tiers TIER [OPTION OF TRIAL...]``.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import TestCase, TestSuite

from twisted.scripts import trial
from twisted.trial.runner import ErrorHolder, TestLoader

from tests import marks

TESTS = Path(__file__).resolve().parent

#: What ``make test`` runs of these packages: the promises of the README, and two mixed seeds.
QUICK = {
    "functional": [
        "tests.functional.test_cluster",  # kills the leader under load
        "tests.functional.test_first_steps",
        "tests.functional.test_key_commands",
        "tests.functional.test_lock_commands",
        "tests.functional.test_etcd_grpc",
        "tests.functional.test_klein_dispatch",
        "tests.functional.test_treq",
    ],
    "seeds": ["tests.seeds.test_seeds.SeedTests.test_from_2000000000"],
}


def modules_of(tier: str) -> list[str]:
    """Return the packages and modules in which the tests of a tier are."""
    return QUICK.get(tier, [f"tests.{tier.removeprefix('long-')}"])


def tier_of(test: TestCase) -> str | None:
    """Return the tier of a test, or ``None`` if its mark leaves it to ``make acceptance`` or ``make planted``."""
    kind, mark = test.id().split(".")[1], marks.mark_of(test)
    if mark not in (None, marks.long):
        return None
    is_listed = kind not in QUICK or f"{test.id()}.".startswith(tuple(f"{name}." for name in QUICK[kind]))
    return kind if is_listed and mark is None else f"long-{kind}"


def cases_in(suite: Any) -> Iterator[TestCase]:
    """Yield the tests in nested suites."""
    if isinstance(suite, TestSuite):
        for each in suite:
            yield from cases_in(each)
    else:
        yield suite


def load(*names: str) -> list[TestCase]:
    """Return the tests in packages, modules and classes. A module that cannot be imported is a test that fails."""
    return list(cases_in(TestLoader().loadByNames(names, recurse=True)))


def tests_of(tier: str) -> list[str]:
    """Return the names of the tests of a tier."""
    # A module that cannot be imported has its name as id, and so fails again in trial.
    return [test.id() for test in load(*modules_of(tier)) if isinstance(test, ErrorHolder) or tier_of(test) == tier]


def marked(mark: marks.Mark, *packages: str) -> TestSuite:
    """Return the tests with a mark, and an error for each module that cannot be imported."""
    tests = [test for test in load(*packages) if isinstance(test, ErrorHolder) or marks.mark_of(test) == mark]
    return TestLoader().suiteFactory(tests)


def main(tier: str, *options: str) -> None:
    """Run trial, which ends the process."""
    ids = tests_of(tier)
    print(f"{len(ids)} tests are selected", flush=True)
    sys.argv = ["trial", *options, *ids]
    trial.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
