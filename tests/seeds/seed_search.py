"""Searches for a seed that detects a planted bug.

Almost any change of a node gives each seed another course, so a test must not depend on one seed.
"""

import re
import sys
from collections.abc import Callable
from itertools import count, islice
from typing import Final

from twisted.trial.unittest import SynchronousTestCase

from tests.simulator.outcome import Outcome

MAX_SEEDS: Final = 300
MAX_OTHER_FAILURES: Final = 30
_SLOW_SEEDS: Final = 3


def assert_caught(
    case: SynchronousTestCase,
    run: Callable[[int], Outcome],
    *rules: str,
    start: int = 0,
    suits: Callable[[int], object] = lambda seed: True,
) -> None:
    """Run seeds until one fails with one of some rules. A failure of another kind proves nothing about these rules.

    :param rules: regular expressions.
    :param start: the first seed. It only saves time, and a long search prints a better one.
    :param suits: whether a seed is worth running.
    """
    others: dict[int, str] = {}
    for tried, seed in enumerate(islice(filter(suits, count(start)), MAX_SEEDS)):
        if not (failure := run(seed).failure):
            continue
        case.flushLoggedErrors()
        if any(re.search(rule, failure) for rule in rules):
            if tried >= _SLOW_SEEDS:
                print(f"{case.id()} is faster with start={seed}", file=sys.stderr)
            return
        others[seed] = failure
        if len(others) == MAX_OTHER_FAILURES:
            break
    case.fail(f"no seed from {start} to {seed} fails with one of {rules}; other failures: {others}")
