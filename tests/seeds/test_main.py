"""The command line of the simulator."""

import io
import json
import re
import subprocess
import sys
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.election import ElectionState
from tests.functional.processes import ROOT
from tests.simulator import run_kinds
from tests.simulator.__main__ import main
from tests.simulator.features import FEATURES, Backups, features_of
from tests.simulator.shrinking import Reduction


class CommandLineTests(SynchronousTestCase):
    """``python -m tests.simulator``."""

    def run_main(self, *arguments: str) -> tuple[int, str, str]:
        """Run it; return its exit status and what it printed."""
        out, err = io.StringIO(), io.StringIO()
        with redirect_stdout(out), redirect_stderr(err):
            status = main(list(arguments))
        return status, out.getvalue(), err.getvalue()

    def test_good_seeds(self) -> None:
        """Without a failure, the exit status is 0, with a summary."""
        status, out, _ = self.run_main("--seeds", "2", "--start", "7", "--json")
        summary = json.loads(out)
        self.assertEqual((0, 2, []), (status, summary["seeds"], summary["failures"]))
        self.assertGreater(summary["operations"]["ok"], 100)
        self.assertGreater(summary["situations"], 20)
        self.assertGreater(summary["steps"], summary["situations"])

    def test_failing_seed(self) -> None:
        """A failing seed is reported with its error, and the exit status is 1."""
        self.patch(ElectionState, "tick", lambda election: False)
        status, out, err = self.run_main("--seeds", "1", "--start", "7")
        self.assertEqual(1, status)
        self.assertIn("failed seeds: 7", out)
        self.assertIn("seed 7 failed: Violation: liveness", err)

    def test_failing_seed_is_made_small(self) -> None:
        """A failing run is reduced, and the command that repeats it is printed."""
        self.patch(ElectionState, "tick", lambda election: False)
        _, out, _ = self.run_main("--seeds", "1", "--start", "7")
        self.assertIn("reduced run with 0 faults and changes of members", out)
        (command,) = (line for line in out.splitlines() if "python -m tests.simulator" in line)
        status, out, _ = self.run_main(*command.split()[3:])
        self.assertEqual(1, status)
        self.assertIn("Violation: liveness", out)

    def test_command_has_the_features(self) -> None:
        """The printed command repeats a failure that needs a flag, also without reducing it."""
        self.patch(Backups, "check", lambda feature: 1 / 0)
        _, out, _ = self.run_main("--seeds", "1", "--mixed", "--backups", "--until", "2", "--json")
        (failure,) = json.loads(out)["failures"]
        arguments = [each for each in failure["command"].split()[3:] if each != "--trace"]
        (again,) = json.loads(self.run_main(*arguments, "--json")[1])["failures"]
        self.assertEqual(
            (again["failure"], again["digest"]), ("ZeroDivisionError: division by zero", failure["digest"])
        )

    def test_weekly_seeds(self) -> None:
        """With the flag of the weekly workflow, each feature and each scenario gets at least 5 % of the seeds."""
        (flag,) = re.findall(r'make simulate .*FLAGS="(\S+)', (ROOT / ".github/workflows/scheduled.yml").read_text())
        outcome = run_kinds.run_seed(7, reduction=Reduction(seconds=0))

        def runner(*names: str):
            return lambda seed, features=(), **_: replace(
                outcome, operations=dict.fromkeys(names or features_of(seed, features), 1)
            )

        self.patch(run_kinds, "run_seed", runner())
        self.patch(run_kinds, "SCENARIOS", {name: (runner(name), "") for name in run_kinds.SCENARIOS})
        counts = json.loads(self.run_main(flag, "--seeds", "1000", "--json")[1])["operations"]
        self.assertEqual([name for name in (*FEATURES, *run_kinds.SCENARIOS) if counts.get(name, 0) < 50], [])

    def test_several_processes(self) -> None:
        """The workers of the real command find the function for ``--all``, with the default start method."""
        command = [sys.executable, "-m", "tests.simulator", "--all", "--jobs=2", "--seeds=1", "--until=0", "--json"]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=100)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(json.loads(done.stdout)["seeds"], 1)

    def test_impossible_features(self) -> None:
        """Flags that exclude each other are refused."""
        self.assertEqual(self.assertRaises(SystemExit, self.run_main, "--discovery", "--accounts").code, 2)

    def test_trace(self) -> None:
        """Every event of a run can be printed."""
        status, out, _ = self.run_main("--seeds", "1", "--start", "7", "--trace")
        self.assertEqual(0, status)
        self.assertIn("AppendEntries(term=", out)
        self.assertIn("seed 7: no failure", out)
