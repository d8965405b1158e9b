"""``raftkv keys``."""

import json
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main


class KeysTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.path = Path(self.mktemp()).absolute()
        self.keys("create")

    def keys(self, *arguments: str, status: int = 0) -> str:
        done = CliRunner().invoke(main, ["keys", *arguments, str(self.path)], catch_exceptions=False)
        self.assertEqual(status, done.exit_code, done.output)
        return done.output

    def test_mistakes(self) -> None:
        """A new file is private, and a mistake leaves it as it is."""
        before = self.path.read_text()
        self.assertIn("exists", self.keys("create", status=1))
        self.assertIn("expected one of k1, none", self.keys("use", "k2", status=1))
        self.assertEqual((before, 0o600), (self.path.read_text(), self.path.stat().st_mode & 0o777))
        self.assertEqual([self.path], list(self.path.parent.iterdir()))
        self.path /= "missing"
        self.assertIn(str(self.path), self.keys("create", status=1))
        self.assertIn("'FILE': Not a directory", self.keys("add", status=2))

    def test_storage_engine(self) -> None:
        """A configuration with a key file and RocksDB has to accept that the names of keys stay readable."""
        config = self.path.with_name("node.yaml")
        raft = "{nodeID: a, bindAddr: '127.0.0.1:7000', dataDir: d, engine: rocksdb}"
        config.write_text(f"rpcAddr: :7001\nhttpAddr: :7002\nraft: {raft}\nencryption.keyFile: {self.path}")
        done = CliRunner().invoke(main, ["config", "check", str(config)])
        self.assertEqual((1, True), (done.exit_code, "names of keys stay readable" in done.output), done.output)
        config.write_text(f"{config.read_text()}\nencryption.readableKeyNames: true")
        done = CliRunner().invoke(main, ["config", "check", str(config)])
        self.assertEqual(0, done.exit_code, done.output)

    def test_changes(self) -> None:
        """Changes keep the other keys, comments, the mode and a symbolic link."""
        real, first = self.path, self.path.read_text().strip() + "  # for old backups"
        real.write_text(first)
        real.chmod(0o640)
        self.path = real.with_name("link")
        self.path.symlink_to(real)
        steps = (["add"], ["use", "none"], ["use", "none"], ["use", "k2"])
        self.assertEqual(["k1", "none", "none", "k2"], [json.loads(self.keys(*s, "--json"))["active"] for s in steps])
        self.assertEqual(([first], 0o640), (real.read_text().splitlines()[1:], real.stat().st_mode & 0o777))
