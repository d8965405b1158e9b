"""The verdict that ``make test`` ends with."""

from __future__ import annotations

from collections import Counter

from twisted.trial.runner import TestLoader
from twisted.trial.unittest import SynchronousTestCase

from tests.run import PLANS, TierResult, describe_times, parse_verdict, summarize
from tests.tiers import TESTS, long_names, modules_of, select


class VerdictTests(SynchronousTestCase):
    """From trial's last lines to ours."""

    def test_lines_of_trial(self) -> None:
        """Each form of trial's last line is understood, and no other line is taken for one."""
        self.assertEqual(parse_verdict("PASSED (successes=20)\n"), Counter(successes=20))
        self.assertEqual(
            parse_verdict("FAILED (skips=1, failures=2, errors=3, successes=4)\n"),
            Counter(skips=1, failures=2, errors=3, successes=4),
        )
        self.assertEqual(parse_verdict("PASSED\n"), Counter())
        for line in ("Ran 20 tests in 1.2s", "    test_x ... [OK]", "", "PASSED it was"):
            self.assertIsNone(parse_verdict(line))

    def test_summary(self) -> None:
        """The status is that of success only if something passed and nothing failed in any way."""
        self.assertEqual(summarize(Counter(successes=3, expectedFailures=1, skips=2)), ("4 passed, 0 failed", 0))
        self.assertEqual(summarize(Counter(successes=3, errors=1, failures=1)), ("3 passed, 2 failed", 1))
        self.assertEqual(summarize(Counter(successes=1, unexpectedSuccesses=1)), ("1 passed, 1 failed", 1))
        self.assertEqual(summarize(Counter()), ("0 passed, 0 failed", 1))
        self.assertEqual(summarize(Counter(skips=5)), ("0 passed, 0 failed", 1))

    def test_missing_component(self) -> None:
        """Among the acceptance tests, a skipped one is a failure."""
        self.assertEqual(summarize(Counter(successes=3, skips=2), may_skip=False), ("3 passed, 2 failed", 1))

    def test_times(self) -> None:
        """The table has each tier and the ten slowest tests, the slowest first."""
        times = "".join(f"{number}.0 test_{number}\n" for number in range(12))
        rows = describe_times([TierResult("unit", Counter(successes=12), 66.0)], times).splitlines()
        self.assertEqual(rows[1:4], ["    66 s  unit: 12 tests", "== slowest tests", "    11 s  test_11"])
        self.assertEqual(rows[-1], "     2 s  test_2")


class TierTests(SynchronousTestCase):
    """The division of the tests into tiers."""

    def test_nothing_is_left_out(self) -> None:
        """Each test is in exactly one tier of ``make test``, ``make long`` or ``make acceptance``."""
        names = [".".join(path.relative_to(TESTS.parent).with_suffix("").parts) for path in TESTS.rglob("test_*.py")]
        long = [name for name in names[::2] if not name.startswith("tests.acceptance")]
        selected = []
        for tier in (tier for plan in ("test", "long", "acceptance") for step in PLANS[plan] for tier in step):
            modules = tuple(f"{module}." for module in modules_of(tier))
            selected += select(tier, [name for name in names if f"{name}.".startswith(modules)], long)
        self.assertCountEqual(selected, names)

    def test_long_names(self) -> None:
        """Each line of the list names tests that exist, and none of the acceptance tests."""
        for name in long_names():
            self.assertNotIn("acceptance", name)
            self.assertTrue(TestLoader().findByName(name).countTestCases(), name)
