"""The checkers and tests that the page of invariants names exist."""

import re
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

TESTS = Path(__file__).resolve().parents[1]
_RULES = re.compile(r'(?<!Invariant)Violation\(\s*"([^"]+)"')


class InvariantTests(SynchronousTestCase):
    """``tests/invariants.md``."""

    def rows(self) -> list[list[str]]:
        """Return the rows of all tables."""
        lines = (TESTS / "invariants.md").read_text().splitlines()
        rows = [[cell.strip() for cell in line.strip("|").split(" | ")] for line in lines if line.startswith("| ")]
        return [row for row in rows if row[0] not in ("invariant", "---")]

    def test_rows(self) -> None:
        """Each row has an invariant, a formula, and at least one test."""
        self.assertGreater(len(self.rows()), 40)
        for row in self.rows():
            self.assertEqual(4, len(row), row)
            self.assertTrue(row[0] and row[1] and row[3], row)

    def test_checkers_exist(self) -> None:
        """The page has exactly the rules that the simulator checks."""
        sources = "".join(path.read_text() for path in (TESTS / "simulator").rglob("*.py"))
        known = set(_RULES.findall(sources))
        named = {rule for row in self.rows() for rule in re.findall(r"`([^`]+)`", row[2])}
        self.assertEqual(set(), named - known, "no such checker; correct tests/invariants.md")
        # These are not invariants of Raft: an error in a log, and an impossible response.
        self.assertEqual(set(), known - named - {"logged failure", "session"}, "add these rules to tests/invariants.md")

    def test_tests_exist(self) -> None:
        """Each test is defined in the file that the page names."""
        for row in self.rows():
            named = re.findall(r"`([^`]+)`", row[3])
            self.assertTrue(named, row)
            for name in named:
                file, _, test = name.partition("::")
                remedy = f"{name} does not exist; correct tests/invariants.md"
                self.assertTrue((TESTS / file).is_file(), remedy)
                self.assertTrue(not test or f"def {test}(" in (TESTS / file).read_text(), remedy)
