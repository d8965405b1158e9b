"""Medians, order of the runs, and ratios."""

import math
from random import Random

from twisted.trial.unittest import SynchronousTestCase

from benchmarks.results import best, median, shuffled, spread

NAN = float("nan")


class MedianTests(SynchronousTestCase):
    """Medians and spreads of several rounds."""

    def test_one_outlier(self) -> None:
        """One slow round does not change the median, but the spread."""
        self.assertEqual(median([100.0, 10.0, 101.0]), 100.0)
        self.assertEqual(spread([100.0, 10.0, 101.0]), 0.91)

    def test_nothing(self) -> None:
        """Without rounds, neither exists; one round has no spread."""
        self.assertTrue(math.isnan(median([])) and math.isnan(spread([])))
        self.assertEqual(spread([5.0]), 0.0)


class OrderTests(SynchronousTestCase):
    """The order of the runs."""

    def test_turns(self) -> None:
        """Each round has each contestant once, and the order changes."""
        runs = list(shuffled(20, "ab", Random(0)))
        self.assertEqual([number for number, _ in runs], sorted([*range(1, 21)] * 2))
        self.assertEqual({runs[at][1] + runs[at + 1][1] for at in range(0, 40, 2)}, {"ab", "ba"})

    def test_nobody(self) -> None:
        """Without contestants nothing runs."""
        self.assertEqual(list(shuffled(3, [], Random(0))), [])


class RatioTests(SynchronousTestCase):
    """Ratios between contestants."""

    def test_best(self) -> None:
        """The best rate is the highest, the best time the lowest; missing figures are ignored."""
        figures = {"a": 3.0, "b": 5.0, "c": NAN}
        self.assertEqual((best(figures, "higher"), best(figures, "lower")), ("b", "a"))
        self.assertIsNone(best({"c": NAN}, "higher"))
