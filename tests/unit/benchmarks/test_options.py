"""The options of ``python -m benchmarks``."""

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from benchmarks.__main__ import main


class OptionTests(SynchronousTestCase):
    """Invalid options."""

    def test_no_such_folder(self) -> None:
        """A missing folder is reported before anything is started."""
        result = CliRunner().invoke(main, ["--only", "put-1", "--data", "/nowhere/at/all"])
        self.assertEqual(result.exit_code, 2)
        self.assertIn("'/nowhere/at/all' does not exist", result.output)

    def test_no_such_work(self) -> None:
        """An unknown workload is reported."""
        result = CliRunner().invoke(main, ["--only", "nothing"])
        self.assertEqual(result.exit_code, 2)
        self.assertIn("unknown workload 'nothing'; see --list", result.output)

    def test_baseline_without_raftkv(self) -> None:
        """A baseline that cannot import raftkv is reported."""
        result = CliRunner().invoke(main, ["--only", "put-1", "--baseline", "/bin/sh"])
        self.assertEqual(result.exit_code, 2)
        self.assertIn("/bin/sh cannot import raftkv", result.output)
