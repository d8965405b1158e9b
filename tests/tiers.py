"""Selects the tests of a tier, and runs them with trial. ``tests/run.py`` starts this module once for each tier.

Usage: ``python -m tests.tiers TIER [OPTION OF TRIAL...]``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from unittest import TestCase, TestSuite

from twisted.scripts import trial
from twisted.trial.runner import TestLoader

from tests import release_tests

TESTS = Path(__file__).resolve().parent
LONG_TESTS = TESTS / "long_tests.txt"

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


def long_names() -> list[str]:
    """Return the modules, classes and tests that belong to the long unit tests."""
    return [name for line in LONG_TESTS.read_text().splitlines() if (name := line.partition("#")[0].strip())]


def select(tier: str, ids: Iterable[str], long: Iterable[str]) -> list[str]:
    """Return those of the tests in :func:`modules_of` that belong to a tier."""
    kind, is_long = tier.removeprefix("long-"), tier.startswith("long-")
    listed, takes_listed = (QUICK[kind], not is_long) if kind in QUICK else (long, is_long)
    prefixes, left_out = (tuple(f"{name}." for name in names) for names in (listed, release_tests.ALL))
    ids = (each for each in ids if not f"{each}.".startswith(left_out))
    return [each for each in ids if f"{each}.".startswith(prefixes) == takes_listed]


def cases_in(suite: Any) -> Iterator[TestCase]:
    """Yield the tests in nested suites."""
    if isinstance(suite, TestSuite):
        for each in suite:
            yield from cases_in(each)
    else:
        yield suite


def tests_of(tier: str) -> list[str]:
    """Return the names of the tests of a tier."""
    loaded = TestLoader().loadByNames(modules_of(tier), recurse=True)
    # A module that cannot be imported has its name as id, and so fails again in trial.
    return select(tier, (test.id() for test in cases_in(loaded)), long_names())


def main(tier: str, *options: str) -> None:
    """Run trial, which ends the process."""
    ids = tests_of(tier)
    print(f"{len(ids)} tests are selected", flush=True)
    sys.argv = ["trial", *options, *ids]
    trial.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
