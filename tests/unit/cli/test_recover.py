"""``raftkv recover``: questions, output and errors."""

import json
from pathlib import Path

from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.persistence.data_directory import Meta, load_fence, load_meta, open_directory, store_fence
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.segmented_log import LogSettings


class RecoverTests(SynchronousTestCase):
    """The data directory of a new node."""

    def setUp(self) -> None:
        self.path = self.mktemp()
        disk = LocalDisk(self.path)
        disk.prepare()
        self.meta = open_directory(
            disk,
            node_id="n1",
            cluster_id="c1",
            make_identity=lambda: ("c1", "i1"),
            settings=LogSettings(segment_bytes=4096),
        )
        disk.release()

    def run_command(self, *more: str, answer: str = "", path: str = "") -> Result:
        """Run the command."""
        arguments = ["recover", path or self.path, "--force-new-cluster", "--node-id", "n1", *more]
        return CliRunner().invoke(main, arguments, input=answer)

    def found(self) -> Meta | None:
        """Return the identity in the directory."""
        return load_meta(LocalDisk(self.path))

    def test_asks(self) -> None:
        """The command shows what it has found and the consequences; without confirmation nothing changes."""
        done = self.run_command("--raft-addr", "h:1", answer="n\n")
        self.assertEqual(done.exit_code, 1)
        for part in ("cluster c1", "last entry 0", "revision 0", "entries after it", "lost", "never run again"):
            self.assertIn(part, done.output)
        self.assertEqual(self.found(), self.meta)

    def test_yes(self) -> None:
        """With ``--yes``, there is a new cluster, and its id is printed."""
        done = self.run_command("--raft-addr", "h:1", answer="y\n")
        found = self.found()
        assert found is not None
        self.assertEqual((done.exit_code, found.former_cluster_id), (0, "c1"))
        self.assertIn(found.cluster_id, done.output)
        self.assertRegex(done.output, "(?s)time to live above 10 s.*Start it.*save a backup")

    def test_json(self) -> None:
        """``--json`` prints one object, and requires ``--yes``."""
        self.assertEqual(self.run_command("--json").exit_code, 2)
        done = self.run_command("--json", "--yes", "--raft-addr", "h:1")
        value, found = json.loads(done.output), self.found()
        assert found is not None
        self.assertEqual((value["old_cluster_id"], value["cluster_id"]), ("c1", found.cluster_id))
        self.assertEqual((value["last_index"], value["kept_entries"]), (0, 0))

    def test_bump_revision(self) -> None:
        """``--bump-revision`` replaces the default amount."""
        for options, revision in ((("--bump-revision", "7"), 7), ((), 1_000_000_007)):
            done = self.run_command("--json", "--yes", "--raft-addr", "h:1", *options)
            self.assertEqual(json.loads(done.output)["revision"], revision)

    def test_fenced(self) -> None:
        """The question warns of a fenced node. The new cluster is not fenced, since it could never repair itself."""
        store_fence(LocalDisk(self.path), 5)
        self.assertRegex(self.run_command("--raft-addr", "h:1", answer="y\n").output, "was fenced.*\nMake a new")
        self.assertEqual(load_fence(LocalDisk(self.path)), 0)

    def test_refused(self) -> None:
        """A missing address, a wrong or missing directory, and a running node are errors of one line, and nothing
        changes."""
        self.assertIn("--raft-addr", self.run_command("--yes").stderr)
        done = CliRunner().invoke(main, ["recover", self.path, "--force-new-cluster", "--node-id", "n2", "--yes"])
        self.assertIn("belongs to node 'n1'", done.stderr)
        self.assertIn("there is no directory", self.run_command("--yes", path=f"{self.path}/none").stderr)
        self.assertFalse(Path(f"{self.path}/none").exists())
        disk = LocalDisk(self.path)
        disk.prepare()
        self.addCleanup(disk.release)
        done = self.run_command("--yes", "--raft-addr", "h:1")
        self.assertEqual((done.exit_code, self.found()), (1, self.meta))
        self.assertIn("is in use by", done.stderr)

    def test_damaged(self) -> None:
        """For a damaged directory, the error names the file, and nothing changes."""
        for name in ("hardstate", "meta"):
            path = Path(self.path) / name
            path.write_bytes(b"x" * path.stat().st_size)
            done = self.run_command("--yes", "--raft-addr", "h:1")
            self.assertEqual(done.exit_code, 1)
            self.assertEqual(len(done.stderr.splitlines()), 1, done.stderr)
            self.assertIn(name, done.stderr)

    def test_needs_force(self) -> None:
        """``--force-new-cluster`` is required."""
        done = CliRunner().invoke(main, ["recover", self.path, "--node-id", "n1"])
        self.assertEqual(done.exit_code, 2)
        self.assertIn("--force-new-cluster", done.stderr)
