"""The verdict that ``make test`` ends with."""

import io
import pkgutil
import subprocess
import sys
from collections import Counter
from contextlib import redirect_stdout
from pathlib import Path
from unittest import TestCase

from twisted.trial.unittest import SynchronousTestCase

from tests import marks, run, tiers
from tests.run import PLANS, parse_verdict, summarize
from tests.tiers import QUICK, TESTS, load, tier_of

SAMPLE = """
import unittest
class Tests(unittest.TestCase):
    def test_a(self): pass
    def test_b(self): self.skipTest("etcd is not installed")
    def test_c(self): self.skipTest("etcd is not installed")
    def test_d(self): self.skipTest("needs root")
"""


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
        for counts, line, status in (
            (Counter(successes=3, expectedFailures=1, skips=2), "4 passed, 0 failed, 2 skipped", 0),
            (Counter(successes=3, errors=1, failures=1), "3 passed, 2 failed, 0 skipped", 1),
            (Counter(successes=1, unexpectedSuccesses=1), "1 passed, 1 failed, 0 skipped", 1),
            (Counter(), "0 passed, 0 failed, 0 skipped", 1),
            (Counter(skips=5), "0 passed, 0 failed, 5 skipped", 1),
        ):
            self.assertEqual(summarize(counts), (line, status))

    def output_of(self, source: str, *options: str, status: int) -> str:
        """Run a module of tests."""
        folder = Path(self.mktemp()).resolve()
        folder.mkdir()
        (folder / "sample.py").write_text(source)
        self.patch(run, "ROOT", folder)
        self.patch(run, "TEMPORARY", folder / "temporary")
        with redirect_stdout(io.StringIO()) as output:
            self.assertEqual(run.main(["--jobs=1", *options, "sample"]), status)
        return output.getvalue()

    def test_missing_component(self) -> None:
        """Tests that lack a component are listed, and fail if components are required. Other skips remain skips."""
        output = self.output_of(SAMPLE, "--require-components", status=1)
        self.assertEqual(output.splitlines()[-1], "1 passed, 2 failed, 1 skipped")
        listed = (run.TEMPORARY / "without-components").read_text().split()
        self.assertEqual(listed, ["sample.Tests.test_b", "sample.Tests.test_c"])

    def test_output(self) -> None:
        """Failures are shown in full, and skips by their reason. Only ``--verbose`` names the tests that pass."""
        source = SAMPLE + "    def test_e(self): self.fail('first line\\n\\nlast line')"
        output = self.output_of(source, status=1)
        self.assertRegex(output, r"(?s)\[FAIL\]\nTraceback.*first line\n\nlast line\n\nsample.Tests.test_e\n")
        self.assertIn("     2 skipped: etcd is not installed\n     1 skipped: needs root\n", output)
        self.assertNotIn("test_a", output)
        self.assertIn("test_a", self.output_of(source, "--verbose", status=1))

    def test_broken_run(self) -> None:
        """If trial ends without a verdict, its last lines are shown, and the run fails."""
        output = self.output_of("import os; os.write(2, b'the cause'); os._exit(0)", status=1)
        self.assertIn("the cause", output)

    def test_progress(self) -> None:
        """A file gets five lines for a tier, however many tests it has."""
        progress = run.Progress("unit", verbose=False)
        with redirect_stdout(io.StringIO()) as output:
            for line in ["5000 tests are selected\n", "  test ... [FAIL]\n", *["  test ... [OK]\n"] * 4999]:
                progress.take(line)
        self.assertEqual(output.getvalue().splitlines(), [f"unit {part}000/5000, 1 failed" for part in range(1, 6)])

    def test_progress_on_a_terminal(self) -> None:
        """Tiers that run side by side share the changing line, and a complete one gets a line above it."""
        texts = {"unit": "", "seeds": ""}
        unit, seeds = (run.Progress(tier, verbose=False, beside=texts) for tier in texts)
        with redirect_stdout(io.StringIO()) as output:
            output.isatty = lambda: True
            for progress in (unit, seeds):
                progress.take("2 tests are selected\n")
            for progress in (unit, seeds, seeds, unit):
                progress.take("  test ... [OK]\n")
        shown = output.getvalue().replace("\x1b[K", "").split("\r")[1:]
        self.assertEqual(shown, ["unit 1/2", "unit 1/2; seeds 1/2", "seeds 2/2\nunit 1/2", "unit 2/2\n"])


class TierTests(SynchronousTestCase):
    """The division of the tests into tiers."""

    @marks.long
    def test_nothing_is_left_out(self) -> None:
        """Each test is in exactly one tier of ``make test``, ``make long``, ``make acceptance`` or ``make planted``."""
        paths = [path for path in TESTS.glob("acceptance/test_*.py") if "return marked(" in path.read_text()]
        later = load("tests.tools.planted_bugs", *(f"tests.acceptance.{path.stem}" for path in paths))
        selected = [test.id() for test in later]
        for tier in (tier for plan in ("test", "long") for step in PLANS[plan] for tier in step):
            selected += tiers.tests_of(tier)
        folders = {path.relative_to(TESTS).parts[0] for path in TESTS.rglob("test_*.py")} - {"acceptance"}
        self.assertCountEqual(selected, [test.id() for test in load(*(f"tests.{folder}" for folder in folders))])

    def test_marks(self) -> None:
        """Subclasses inherit marks, unless these name other classes. A test's mark overrides that of its class."""

        class Base(SynchronousTestCase):
            def test_plain(self) -> None: ...

            @marks.long.only_in("Slow")
            def test_some(self) -> None: ...

            @marks.sweep
            def test_sweep(self) -> None: ...

        class Slow(Base): ...

        @marks.long
        class Marked(Base): ...

        class Heir(Marked): ...

        for case, method, tier in (
            (Base, "test_plain", "unit"),
            (Base, "test_some", "unit"),
            (Slow, "test_some", "long-unit"),
            (Heir, "test_some", "long-unit"),
            (Heir, "test_sweep", None),
        ):
            self.assertEqual(tier_of(case(method)), tier, f"{case.__name__}.{method}")

    def test_quick_names(self) -> None:
        """The quick tests with real nodes and with seeds exist."""
        for name in (*QUICK["functional"], *QUICK["seeds"]):
            self.assertIsInstance(load(name)[0], TestCase, f"there is no test {name}; correct it in tests/tiers.py")

    def test_quick_tests_of_each_package(self) -> None:
        """``make test`` runs some tests of each package."""
        packages = {path.parent.name for path in TESTS.glob("unit/*/test_*.py")}
        quick = {name.split(".")[2] for name in tiers.tests_of("unit")}
        self.assertEqual(packages - quick, set(), "remove the mark from a test of each of these")

    @marks.long
    def test_pytest_collects(self) -> None:
        """pytest, which also creates each class that a module imports, can load all tests."""
        command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", "-pno:cacheprovider", "--assert=plain"]
        done = subprocess.run(command, cwd=run.ROOT, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stdout[-3000:])
        self.assertNotIn("tests/acceptance/", done.stdout)

    def test_acceptance_is_no_package(self) -> None:
        """``trial tests`` does not find the tests that install programs or need root."""
        self.assertNotIn("acceptance", [module.name for module in pkgutil.iter_modules([str(TESTS)])])
