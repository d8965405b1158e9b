"""The parts of ``make released`` that need no node."""

from twisted.trial.unittest import SynchronousTestCase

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
