"""The parts of ``make released`` that need no node."""

from __future__ import annotations

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from tests.support.released.names import python_names
from tests.tools.released import __main__ as tool


class ReleasedToolTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(tool, "release_table", lambda: [("1.2.0", "main"), ("1.1.0", "bbbbbbb"), ("1.0.0", "aaaaaaa")])

    def test_last_release(self) -> None:
        """By default, the tool takes the newest row that has a commit."""
        self.assertEqual(tool.find_release(None), ("1.1.0", "bbbbbbb"))

    def test_given_release(self) -> None:
        """A version or a commit selects its row."""
        self.assertEqual(tool.find_release("1.0.0"), ("1.0.0", "aaaaaaa"))
        self.assertEqual(tool.find_release("aaaaaaa"), ("1.0.0", "aaaaaaa"))

    def test_unfinished_release(self) -> None:
        """A release without a commit is refused, and the error names the others."""
        refusal = self.assertRaises(SystemExit, tool.find_release, "1.2.0")
        self.assertIn("expected one of 1.1.0 (bbbbbbb), 1.0.0 (aaaaaaa)", str(refusal))

    def test_keeps_names(self) -> None:
        """The list keeps a name and a signature that the recorded release lacks."""
        path = Path(self.mktemp())
        path.write_text("metric gone\npython m:f(a, b)\nroute get /kept\n")
        self.assertEqual(tool.add_names(path, {"python m:f(b)", "route get /kept"}), 1)
        self.assertEqual(path.read_text(), "metric gone\npython m:f(a, b)\npython m:f(b)\nroute get /kept\n")

    def test_standard_library(self) -> None:
        """Members that a class inherits from Python are not recorded, since another Python may lack them."""
        lines = set(python_names("raftkv.errors"))
        self.assertIn("python raftkv.errors:RaftKVError", lines)
        self.assertEqual([line for line in lines if "add_note" in line], [])
