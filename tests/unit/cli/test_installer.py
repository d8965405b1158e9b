"""The installer on one machine, without root: an installation, failures, their undo, and the mark of the data."""

import json
import shutil
from pathlib import Path

from raftkv.cli.deploy.machine.installer import Installer
from raftkv.cli.deploy.machine.system import InstallError
from tests import marks
from tests.unit.cli.fake_machines import MachinesInFoldersTestCase, write_program

TIER = marks.long


class InstallerTestCase(MachinesInFoldersTestCase):
    """The installer as ``install.sh`` calls it, on the first of three hosts."""

    hosts = ("a", "b", "c")

    def install(self, version: str = "", *packages: str, starts: bool = True) -> bool:
        program_id = ""
        if version:
            bundle = self.bundle(version, *packages)
            self.a.unpack(bundle.path)
            program_id = bundle.id
        return Installer(self.folder / "a", self.a).run_alone(starts=starts, program_id=program_id)

    def change(self, settings: str) -> None:
        self.set_settings(settings)
        self.raftkv("init")

    def assert_undone(self, message: str, *program: str) -> None:
        before = self.a.files()
        self.assertIn(message, str(self.assertRaises(InstallError, self.install, *program)))
        self.assertEqual(self.a.files(), before)
        self.assertEqual(self.a.state, "running")


class FirstRunTests(InstallerTestCase):
    """A new machine."""

    def test_installation(self) -> None:
        """The node runs with the folder's files, only its user reads its key, and a second run changes nothing."""
        self.assertTrue(self.install("1"))
        self.assertTrue(self.a.is_enabled)
        self.assertEqual(self.a.path("/etc/raftkv/node.yaml").read_bytes(), self.files()["a/node.yaml"])
        self.assertEqual(self.a.path("/etc/raftkv/tls/tls.key").stat().st_mode & 0o777, 0o600)
        self.assertFalse(self.install("1"))
        self.assertFalse(self.install())
        self.assertEqual(self.a.starts, [self.bundle("1").id])

    def test_linked_command(self) -> None:
        """The link is created, also by a run without a change, and replaces no other file."""
        link = self.a.path("/usr/local/bin/raftkv")
        link.symlink_to("foreign")
        self.install("1")
        self.assertEqual(link.readlink(), Path("foreign"))
        link.unlink()
        self.assertFalse(self.install())
        self.assertEqual(link.readlink(), Path("/opt/raftkv/bin/raftkv"))

    def test_no_place_for_the_link(self) -> None:
        """The installation succeeds, with a remark."""
        self.a.path("/usr/local/bin").rmdir()
        self.assertTrue(self.install("1"))
        self.assertIn("/usr/local/bin/raftkv is not created", self.a.said[-1])

    def test_no_program(self) -> None:
        """Without a bundle, no file is installed."""
        self.assertIn("raftkv bundle", str(self.assertRaises(InstallError, self.install)))
        self.assertFalse(self.a.path("/etc").exists())

    def test_mark(self) -> None:
        """The mark is written only when the node has data, and then also by a run that changes nothing else."""
        self.install("1", starts=False)
        self.assertFalse(self.a.mark.exists())
        self.a.run("systemctl", "start", "--no-block", "raftkv.service")
        self.assertFalse(self.install(starts=False))
        self.assertTrue(self.a.mark.exists())

    def test_emptied_disk(self) -> None:
        """A marked node without data and without peers does not start, though its folder knows of no cluster."""
        self.install("1")
        self.a.empty_disk()
        self.assertIn("--new-cluster", str(self.assertRaises(InstallError, self.install)))
        self.assertEqual(self.a.state, "dead")

    def test_environment_of_0_11(self) -> None:
        """A folder in place of the link stays as the previous program."""
        write_program(self.a.link, "0.11.0")
        self.install("1")
        self.assertEqual(self.a.link.resolve().name, self.bundle("1").id)
        self.assertTrue((self.a.programs / "unknown/bin/python").exists())
        self.assertEqual(list(self.a.programs.glob("*.unused")), [])


class ChangeTests(InstallerTestCase):
    """A machine whose node runs."""

    def setUp(self) -> None:
        super().setUp()
        self.install("1")

    def test_reload_or_restart(self) -> None:
        """Only a setting that needs it restarts the node."""
        self.change("limits.maxLeases: 500")
        self.assertTrue(self.install())
        self.assertEqual(len(self.a.starts), 1)
        self.change("raft.snapshotInterval: 20s")
        self.assertTrue(self.install())
        self.assertEqual(len(self.a.starts), 2)

    def test_program_that_ends(self) -> None:
        """The former program and files return, and the error has the node's log."""
        self.change("limits.maxLeases: 500")
        self.assert_undone("the last words\nThe change is undone.", "2", "broken")
        self.assertEqual(self.a.starts, [self.bundle("1").id, self.bundle("2", "broken").id, self.bundle("1").id])

    def test_refused_file(self) -> None:
        """The former file returns without a restart."""
        self.a.refused = "maxLeases"
        self.change("limits.maxLeases: 500")
        self.assert_undone("a bad value\nThe change is undone.")
        self.assertEqual(len(self.a.starts), 1)

    def test_needed_node(self) -> None:
        """A node that the cluster cannot lose does not restart."""
        self.a.tolerant = False
        self.assert_undone("cannot lose a now: a voter is silent; repair or retire", "2")
        self.assertEqual(len(self.a.starts), 1)

    def test_killed_change(self) -> None:
        """The next run completes a change whose files are written, but not in use."""
        self.change("raft.snapshotInterval: 20s")
        run = self.a.run

        def killed_at_the_stop(*command: str, **options: object) -> str:
            if "stop" in command:
                raise SystemExit
            return run(*command, **options)

        patch = self.patch(self.a, "run", killed_at_the_stop)
        self.assertRaises(SystemExit, self.install)
        patch.restore()
        self.assertTrue(self.install())
        self.assertEqual(len(self.a.starts), 2)
        self.assertEqual(json.loads(self.a.path("/etc/raftkv/installed.json").read_text())["pending"], "")

    def test_previous_program(self) -> None:
        """Only the program in use and the one before it stay."""
        self.install("2")
        self.install("3")
        self.assertEqual([each.stem for each in self.a.programs.glob("*.unused")], [self.bundle("1").id])

    def test_edit(self) -> None:
        """A value that was edited on the machine is shown, and not replaced."""
        with self.a.path("/etc/raftkv/node.yaml").open("a") as file:
            file.write("auth.sessionTTL: 2h\n")
        self.assert_undone("auth.sessionTTL: 2h")

    def test_newer_setting(self) -> None:
        """The script has the command's guard, and shows the values."""
        shutil.copytree(self.folder, self.home / "copy")
        self.change("limits.maxLeases: 500")
        self.install()
        self.folder = self.home / "copy"
        self.assert_undone("may be newer:\n  limits.maxLeases: 500   # the folder has none")

    def test_missing_secrets(self) -> None:
        """The script leaves the secrets that its folder lacks on the machine."""
        for path in (*self.folder.glob("*/tls.key"), *self.folder.glob("**/accounts.yaml")):
            path.unlink()
        before = self.a.files()
        self.change("limits.maxLeases: 500")
        self.assertTrue(self.install())
        changed = {Path(name).name for name, data in before.items() if self.a.files()[name] != data}
        self.assertEqual(changed, {"node.yaml", "installed.json"})

    def test_record_for_0_13(self) -> None:
        """``installed.json`` has no field that the installer of 0.13.0 lacks, so that it can refuse its old folder."""
        self.change("limits.maxLeases: 500")
        self.install()
        record = json.loads(self.a.path("/etc/raftkv/installed.json").read_text())
        self.assertEqual(record.keys(), {"edition", "hashes", "configs", "pending"})

    def test_stale_and_foreign_folder(self) -> None:
        """Each is refused with its own remedy."""
        shutil.copytree(self.folder, self.home / "copy")
        self.raftkv("certs", "renew", "--days=366")
        self.raftkv("init")
        self.install()
        self.folder = self.home / "copy"
        self.assert_undone("Use that copy; if it is lost, check the plan of 'raftkv deploy --adopt --dry-run'")
        self.raftkv("init", *self.hosts, "--dir", "other")
        self.folder = self.home / "other"
        self.assert_undone("see 'Remove raftkv'")
