"""The base of the tests that run ``raftkv init`` in a folder of their own."""

import subprocess
from contextlib import chdir
from pathlib import Path

import yaml
from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.config import NodeConfig, load_config


class InitTestCase(SynchronousTestCase):
    """Commands in an empty folder."""

    search_path = ""  # without ssh

    def setUp(self) -> None:
        self.home = Path(self.mktemp()).resolve() / "my files"
        self.home.mkdir(parents=True)
        self.folder = self.home / "raftkv-cluster"

    def raftkv(self, *arguments: str, status: int = 0) -> Result:
        with chdir(self.home):
            done = CliRunner(env={"PATH": self.search_path}).invoke(main, arguments, catch_exceptions=False)
        self.assertEqual(done.exit_code, status, done.output)
        return done

    def files(self) -> dict[str, bytes]:
        return {
            str(each.relative_to(self.folder)): each.read_bytes() for each in self.folder.rglob("*") if each.is_file()
        }

    def config(self, node_id: str) -> NodeConfig:
        return load_config(str(self.folder / node_id / "node.yaml"))

    def targets(self) -> list[str]:
        (job,) = yaml.safe_load((self.folder / "prometheus.yml").read_text())["scrape_configs"]
        return job["static_configs"][0]["targets"]

    def variable(self, name: str) -> str:
        script = f". ./admin.env; printenv RAFTKV_{name}"
        return subprocess.check_output(["sh", "-c", script], cwd=self.folder, text=True).strip()

    def set_settings(self, text: str) -> None:
        (self.folder / "settings.yaml").write_text(text)

    def assert_refused(self, message: str, *arguments: str, command: str = "init") -> None:
        """Check that a run fails with a message, and changes nothing."""
        before = (self.files(), self.folder.exists())
        self.assertIn(message, self.raftkv(command, *arguments, status=1).stderr)
        self.assertEqual((self.files(), self.folder.exists()), before)
