"""Every run can be repeated exactly."""

import os
import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from tests.simulator.simulation import run_seed


class DeterminismTests(SynchronousTestCase):
    """The same seed gives the same run."""

    def test_same_story_twice(self) -> None:
        """Two runs of a seed have the same events."""
        first, second = (run_seed(4, keep_trace=True) for _ in range(2))
        self.assertEqual(first.lines, second.lines)
        self.assertEqual(first.digest, second.digest)
        self.assertGreater(len(first.lines), 1000)

    def test_different_seeds(self) -> None:
        """Two seeds give different runs: each has many situations, and the second has some new ones."""
        first, second = run_seed(1), run_seed(2)
        self.assertNotEqual(first.digest, second.digest)
        self.assertGreater(len(first.situations), 20)
        self.assertTrue(second.situations - first.situations)

    def test_hash_seed(self) -> None:
        """A run does not depend on the order in which Python hashes strings (B40)."""
        script = "from tests.simulator.simulation import run_seed; print([run_seed(seed).digest for seed in (3, 5)])"
        path = os.pathsep.join(entry for entry in sys.path if entry)
        stories = {
            subprocess.run(
                [sys.executable, "-c", script],
                env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": path},
                capture_output=True,
                text=True,
                check=True,
            ).stdout
            for hash_seed in ("1", "2")
        }
        self.assertEqual({f"{[run_seed(seed).digest for seed in (3, 5)]}\n"}, stories)
