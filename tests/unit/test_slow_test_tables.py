"""The tables from which slow tests take their cases are complete. Comparing them needs no node."""

import re

from twisted.trial.unittest import SynchronousTestCase

from tests.acceptance import full_node_cases as cases
from tests.functional.benchmark_runs import LONG_RUNS, SHORT_RUNS
from tests.functional.processes import ROOT
from tests.support.released.catalogue import COMMITS
from tests.support.released.releases_page import release_table, section


class CaseTests(SynchronousTestCase):
    """What is new in the product gets a case."""

    def test_every_operation(self) -> None:
        """Each route and each call has a request that a full node must survive."""
        listed = (*cases.WATCHES, *cases.READS, *cases.BACKUPS, *cases.SMALL, *cases.DELETES, *cases.FLOODS)
        self.assertEqual(
            cases.operations(),
            {case.operation for case in listed},
            "each operation needs a Case in tests/acceptance/full_node_cases.py; "
            "it belongs in SMALL if its memory does not depend on the data",
        )

    def test_all_rules(self) -> None:
        """Each alert rule is expected to fire in a test."""
        paths = ["tests/acceptance/test_alerts.py", "tests/acceptance/test_incidents.py"]
        tests = "".join((ROOT / path).read_text() for path in paths)
        for name in re.findall(r"alert: Raftkv(\w+)", (ROOT / "deploy/prometheus/alerts.yml").read_text()):
            if not re.search(rf'(self\.expect\(|alerts ?=).*"{name}"', tests):
                self.fail(f"add a test to {' or '.join(paths)} that expects the alert {name}")

    def test_all_examples(self) -> None:
        """Each example has a test, unless it is a test itself."""
        path = "tests/acceptance/test_recipes.py"
        tested = re.findall(r"def test_(\w+)\(", (ROOT / path).read_text())
        names = {example.stem for example in ROOT.glob("docs/examples/*.py") if not example.stem.startswith("test_")}
        self.assertEqual(names - set(tested), set(), f"add a method test_NAME for each of these to {path}")

    def test_all_benchmarks(self) -> None:
        """Each program in ``benchmarks/`` has arguments for a test."""
        programs = {path.stem for path in ROOT.glob("benchmarks/*.py") if '== "__main__"' in path.read_text()}
        self.assertEqual(
            programs,
            {*SHORT_RUNS, *LONG_RUNS, "turn_meter"},  # crowds runs its nodes with that one
            "each program needs arguments in SHORT_RUNS or LONG_RUNS of tests/functional/benchmark_runs.py",
        )


class ReleaseTests(SynchronousTestCase):
    """The tables for the tests of upgrades."""

    def test_commits(self) -> None:
        """The table of releases has the commit that the tests run, and the commands build its first two rows."""
        rows = release_table()
        self.assertEqual(
            [row for row in [*COMMITS.items()][-1:] if row not in rows],
            [],
            "correct these rows in docs/rolling-upgrades.md, or record them again with make released FLAGS=VERSION",
        )
        self.assertEqual(
            re.findall(r"-w raftkv-(\S+) .*@([\w.]+)", section("Releases")),
            rows[:2],
            "let the two commands 'pip wheel' in docs/rolling-upgrades.md build the first two rows of its table",
        )
