"""Whole runs of ``raftkv deploy`` with the real installer, on machines in folders."""

import hashlib
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from raftkv.cli import deploy_command
from raftkv.cli.deploy import deployment, folder_program
from tests import marks
from tests.unit.cli.fake_machines import FakeSsh, MachinesInFoldersTestCase, write_program

TIER = marks.long
GIT = ("git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")


class NewClusterTests(MachinesInFoldersTestCase):
    """A cluster of one is replaced."""

    def setUp(self) -> None:
        super().setUp()
        self.deploy(self.wheel("1"))
        self.patch(deploy_command, "verified_facts", lambda *_: {"revision": 17})
        (self.home / "backup").touch()

    def test_emptied_disks(self) -> None:
        """Even a folder that knows of no cluster starts none on marked machines. Only ``--new-cluster`` does."""
        self.a.empty_disk()
        record = json.loads(self.files()["cluster.json"]) | {"has_started": False, "cluster_id": "", "history_id": ""}
        (self.folder / "cluster.json").write_text(json.dumps(record))
        self.assert_no_change("--new-cluster")
        self.assertEqual(self.marks_at_wait("--new-cluster"), [False])
        self.assertTrue(self.a.mark.exists())

    def marks_at_wait(self, *arguments: str) -> list[bool]:
        found = []
        self.patch(deployment.time, "sleep", lambda seconds: found.append(self.a.mark.exists()))
        self.deploy(*arguments, "--yes", "--wait=5")
        return found

    def test_restore_keeps_the_mark(self) -> None:
        """A restore that fails leaves an empty node that does not bootstrap."""
        self.patch(deployment.Deployment, "_restore", lambda *_: None)
        self.assertEqual(self.marks_at_wait("--restore=backup"), [True])

    def test_damaged_bundle_in_the_folder(self) -> None:
        """A file that no machine needs fails neither a plain run nor a restore."""
        next(self.folder.glob("bundles/*")).write_bytes(b"")
        self.assertIn("No machine needs a change", self.deploy())
        self.deploy("--restore=backup", "--yes")

    def test_copy_during_a_restore(self) -> None:
        """From the stop of the old node on, another copy of the folder starts no node."""
        shutil.copytree(self.folder, self.home / "copy")
        empty_all = deployment.Deployment._empty_all

        def use_the_copy(*arguments: object) -> None:
            self.assert_no_change("newer copy of the folder", "--dir=copy")
            empty_all(*arguments)
            self.assert_no_change("newer copy of the folder", "--dir=copy")

        self.patch(deployment.Deployment, "_empty_all", use_the_copy)
        self.deploy("--restore=backup", "--yes")
        self.assertEqual(self.plan(), [])

    def test_report_of_a_restore(self) -> None:
        """The machine says what it has restored, and the folder gets the id of that cluster."""
        self.deploy("--restore=backup", "--yes")
        self.assertIn("restored revision 17; keys: 3. The cluster continues at revision 1017", " ".join(self.a.said))
        self.assertEqual(json.loads(self.files()["cluster.json"])["cluster_id"], "restored")

    def test_plan_of_a_restore(self) -> None:
        """It has the backup's revision and time. Without an answer, the refusal names the option."""
        os.utime(self.home / "backup", (0, 1_800_000_000))
        self.assertIn("a: restore backup: revision 17, file of 2027-01-15T08:00:00Z", self.plan("--restore=backup"))
        self.assert_no_change("give --yes", "--restore=backup")


class ProgramTests(MachinesInFoldersTestCase):
    """Three machines get programs."""

    hosts = ("a", "b", "c")

    def starts(self) -> list[int]:
        return [len(each.starts) for each in self.machines.values()]

    def test_first_run(self) -> None:
        """Each architecture is built once, each machine gets its bundle once, and a second run changes nothing."""
        self.machines["c"].architecture = "aarch64"
        self.deploy(self.wheel("1"))
        self.assertEqual(self.built, [("1", "aarch64"), ("1", "x86_64")])
        before = self.files()
        self.assertIn("No machine needs a change", self.deploy(self.wheel("1")))
        self.assertEqual(self.files(), before)
        for machine in self.machines.values():
            self.assertEqual(machine.received, [self.bundle("1", architecture=machine.architecture).id])

    def test_dry_run(self) -> None:
        """The plan names the program, which stays neither in the folder nor on a machine."""
        before = self.files()
        self.assertIn(f"a: install: 1 ({self.bundle('1').id})", self.plan(self.wheel("1")))
        self.assertEqual(self.files(), before)
        self.assertEqual(list(self.a.programs.iterdir()), [])

    def test_bad_programs(self) -> None:
        """No machine changes unless each can get a bundle."""
        self.machines["c"].architecture = "aarch64"
        self.assert_no_change("raftkv deploy ./raftkv")
        self.assert_no_change("no bundle is for aarch64", self.bundle("1").path)
        self.assert_no_change("of one version", self.bundle("1").path, self.bundle("2", architecture="aarch64").path)
        self.assert_no_change("damaged or no bundle", self.folder / "ca.crt")
        self.assertIn("one wheel", self.deploy(self.wheel("1"), self.wheel("2"), status=2))

    def test_way_back(self) -> None:
        """The plan tells a downgrade from an upgrade. Neither a setting nor the previous program sends a bundle."""
        one, two = self.bundle("1"), self.bundle("2")
        self.deploy(one.path)
        self.deploy(shutil.copy(two.path, self.home / "renamed.tar.gz"))
        self.set_settings("limits.maxLeases: 500")
        self.deploy()
        self.assertEqual(self.plan(one.path)[-1], f"a: restart: 2 ({two.id}) -> 1 ({one.id})")
        self.deploy(one.path)
        self.assertEqual(self.a.received, [one.id, two.id])
        self.assertEqual(self.a.starts, [one.id, two.id, one.id])

    def test_skipped_release(self) -> None:
        """A running cluster moves by one minor release at a time, in either direction. Patches do not count."""
        self.deploy(self.wheel("0.11.0"))
        self.assert_no_change("0.13.0 skips a release from 0.11.0 on a, 0.11.0 on b", self.wheel("0.13.0"))
        for version in ("0.12.3", "0.13.0"):
            self.deploy(self.wheel(version))
        self.assert_no_change("deploy each minor release in turn", self.bundle("0.11.0").path)
        self.deploy(self.wheel("0.12.0"))
        self.assertEqual(self.starts(), [4, 4, 4])

    def test_skipped_release_after_a_stop(self) -> None:
        """Stopped nodes start with any release, but not while one node still runs."""
        self.deploy(self.wheel("0.11.0"))
        for host, machine in self.machines.items():
            self.assert_no_change(f"from 0.11.0 on {host}", self.wheel("0.13.0"))
            machine.run("systemctl", "stop", "raftkv.service")
        self.deploy(self.wheel("0.13.0"))
        for machine in self.machines.values():
            self.assertEqual(machine.starts, [self.bundle("0.11.0").id, self.bundle("0.13.0").id])

    def test_machine_that_has_missed_releases(self) -> None:
        """It gets the release that the others already run, and does not let them go back to its own."""
        self.deploy(self.wheel("0.13.0"))
        late = self.machines["c"]
        write_program(old := late.programs / "old", "0.11.0")
        late.link.unlink()
        late.link.symlink_to(old)
        self.assertIn("c: restart: 0.11.0 (old) -> 0.13.0", self.plan()[-1])
        self.assert_no_change("0.11.0 skips a release from 0.13.0 on a", self.wheel("0.11.0"))

    def test_failed_program(self) -> None:
        """It reaches one machine, leaves nothing there, and does not become the folder's."""
        self.deploy(self.wheel("1"))
        self.assertIn("The change is undone", self.deploy(self.bundle("2", "broken").path, status=1))
        self.assertEqual(self.starts(), [1, 3, 1])
        self.assertEqual([each.name for each in self.machines["b"].programs.iterdir()], [self.bundle("1").id])
        self.assertEqual(self.plan(), [])

    def test_cut_copy_of_the_bundle(self) -> None:
        """It does not replace the folder's, although no machine would unpack it. An intact copy does."""
        path = self.bundle("1").path
        self.deploy(path)
        (kept,), intact = self.folder.glob("bundles/*"), path.read_bytes()
        path.write_bytes(intact[:-20])
        self.assert_no_change("is damaged", path)
        self.assertEqual(kept.read_bytes(), intact)
        path.write_bytes(intact)
        kept.write_bytes(intact[:-20])
        self.deploy(path)
        self.assertEqual(kept.read_bytes(), intact)

    def test_damaged_program(self) -> None:
        """Its machine is skipped. The bundle replaces it once the cluster can lose that node. The way back stays."""
        one, two = self.bundle("1"), self.bundle("2")
        self.deploy(one.path)
        self.deploy(two.path)
        (self.a.programs / f"{two.id}.damaged").touch()
        self.assert_no_change("a: its program is damaged")
        self.assertEqual(self.plan(two.path), [f"a: restart: damaged 2 ({two.id}) -> 2 ({two.id})"])
        self.a.tolerant = False
        self.assert_no_change("cannot lose a", two.path)
        self.a.tolerant = True
        self.deploy(two.path)
        self.assertEqual(self.starts(), [3, 2, 2])
        self.assertCountEqual([each.name for each in self.a.programs.iterdir()], [one.id, f"{two.id}-2"])
        self.assertEqual(self.plan(), [])

    def test_machine_without_bash(self) -> None:
        """No machine gets a program. A setting needs no bash."""
        self.deploy(self.wheel("1"))
        self.a.path("/bin/bash").unlink()
        self.assert_no_change("a: /bin/bash is missing", self.wheel("2"))
        self.set_settings("limits.maxLeases: 500")
        self.deploy()

    def test_missing_bundle(self) -> None:
        """It is built from the wheel when a machine needs it. No other node restarts, even if its id differs."""
        self.deploy(self.wheel("1"))
        shutil.rmtree(self.folder / "bundles")
        self.pins = "other pins"
        self.deploy()
        self.assertEqual(len(self.built), 1)
        new = self.new_machine("b")
        self.deploy()
        self.assertEqual(new.starts, [self.bundle("1").id])
        self.assertEqual(self.plan(), [])
        self.assertEqual(self.starts(), [1, 1, 1])

    def test_wheel_of_another_program(self) -> None:
        """Given bundles keep the wheel only if they are its own, so no machine gets an earlier program."""
        self.deploy(self.wheel("1"))
        self.deploy(self.bundle("1").path)
        self.assertTrue(json.loads(self.files()["cluster.json"])["wheel_id"])
        self.deploy(self.bundle("2").path)
        shutil.rmtree(self.folder / "bundles")
        self.new_machine("b")
        self.assert_no_change("has neither that nor a wheel")

    def as_installed_by_0_12(self) -> None:
        """Give the folder and the machines the form that 0.12.0 leaves."""
        self.deploy(wheel := self.wheel("0.12.0"))
        shutil.rmtree(self.folder / "bundles")
        record = json.loads(self.files()["cluster.json"])
        del record["program_ids"], record["version"]
        (self.folder / "cluster.json").write_text(json.dumps(record))
        for machine in self.machines.values():
            shutil.rmtree(machine.programs)
            write_program(machine.programs / hashlib.sha256(Path(wheel).read_bytes()).hexdigest()[:16], "0.12.0")
            machine.link.unlink()
            machine.link.symlink_to(*machine.programs.iterdir())
            machine.mark.unlink()

    def test_cluster_of_0_12(self) -> None:
        """Its nodes get the mark, and restart only if a program is given, also beside a replaced machine."""
        self.as_installed_by_0_12()
        self.deploy()
        self.assertTrue(self.a.mark.exists())
        self.new_machine("b")
        self.deploy()
        self.deploy()
        self.assertEqual(self.starts(), [1, 1, 1])
        self.deploy(self.wheel("0.12.0"))
        self.assertEqual(self.starts(), [2, 1, 2])

    def test_engine_for_0_12(self) -> None:
        """An environment without the engine is replaced by the bundle of its wheel."""
        self.as_installed_by_0_12()
        self.set_settings("raft.engine: lmdb")
        self.deploy()
        self.assertEqual(self.a.starts[1:], [self.bundle("0.12.0").id])

    def test_restart(self) -> None:
        """Each node restarts once, the leader last, and none if the cluster cannot lose it."""
        self.deploy(self.wheel("1"))
        self.assertEqual(self.plan("--restart"), ["b: restart", "c: restart", "a: restart"])
        self.a.tolerant = False
        self.assertIn("cannot lose a", self.deploy("--restart", status=1))
        self.assertEqual(self.starts(), [1, 2, 2])

    def test_emptied_node(self) -> None:
        """``--empty`` keeps the mark, so the node can only join."""
        self.deploy(self.wheel("1"))
        found = []
        self.patch(deployment.Deployment, "_install", lambda *_, **__: found.append(self.machines["b"].mark.exists()))
        self.deploy("--empty=b", status=1)
        self.assertEqual(found, [True])

    def test_read_only_tmp(self) -> None:
        """ssh's sockets are in ``/tmp``, whose path is short. Only if that cannot be written, ``TMPDIR`` has them."""
        folders, access = [], os.access
        self.patch(
            deploy_command, "SshMachines", lambda path, *_: folders.append(path.parent) or FakeSsh(self.machines)
        )
        self.patch(tempfile, "tempdir", str(self.home))
        self.plan(self.wheel("1"))
        self.patch(os, "access", lambda path, *more, **flags: path != "/tmp" and access(path, *more, **flags))
        self.plan(self.wheel("1"))
        self.assertEqual(folders, [Path("/tmp"), self.home])

    def test_retirement(self) -> None:
        """The command names what stays on the machine."""
        self.deploy(self.wheel("1"))
        self.raftkv("init", "--retire=c")
        self.assertRegex(self.deploy("--dry-run"), "retired host c keeps .*/var/lib/raftkv-backups.*'Remove raftkv'")


class TeamTests(MachinesInFoldersTestCase):
    """The plan, and the folder in git."""

    def setUp(self) -> None:
        super().setUp()
        self.raftkv("keys", "create", "raftkv-cluster/raftkv.keys")
        self.set_settings("encryption.keyFile: /etc/raftkv/raftkv.keys\nlimits.maxLeases: 500\n")
        self.deploy(self.wheel("1"))

    def git(self, *arguments: str, cwd: Path | None = None) -> str:
        return subprocess.check_output([*GIT, *arguments], cwd=cwd or self.home, text=True, stderr=subprocess.STDOUT)

    def test_values(self) -> None:
        """The plan has the old and the new value of a setting, and of a secret only the file's name."""
        self.set_settings("encryption.keyFile: /etc/raftkv/raftkv.keys\nlimits.maxLeases: 600\naudit.level: all")
        self.raftkv("keys", "add", "raftkv-cluster/raftkv.keys")
        changes = 'audit.level (not set -> "all"), limits.maxLeases (500 -> 600), raftkv.keys'
        self.assertEqual(self.plan(), [f"a: reload: {changes}"])

    def test_accounts(self) -> None:
        """Neither the plan nor the run calls a changed ``accounts.yaml`` applied."""
        with (self.folder / "accounts.yaml").open("a") as file:
            file.write("  reports: {roles: [app]}\n")
        advice = "is read only by a new cluster; to change this one, run: raftkv auth apply"
        self.assertEqual(self.plan(), [f"a: copy accounts.yaml, which {advice}"])
        self.deploy()
        self.assertEqual(self.a.said[-1], f"accounts.yaml {advice}")

    def test_uncommitted_changes(self) -> None:
        """A clone gets a warning only if it differs from its commit."""
        self.patch(folder_program, "build_wheel", lambda *_: Path(self.wheel("1")))
        self.git("init", "clone")
        self.search_path = os.environ["PATH"]
        self.assertNotIn("uncommitted", self.deploy("clone"))
        (self.home / "clone/new.py").touch()
        self.assertIn("warning: clone has uncommitted changes", self.deploy("clone", "--dry-run"))

    def test_own_gitignore(self) -> None:
        """A file that the user has written gets the secrets once, and its own lines still decide."""
        path = self.folder / ".gitignore"
        path.write_text("*.bak\n!raftkv.keys")
        self.raftkv("init")
        self.git("init")
        names = [f"raftkv-cluster/{each}" for each in ("ca.key", "a.bak", "raftkv.keys")]
        self.assertEqual(self.git("check-ignore", *names).split(), names[:2])
        path.write_text(edited := path.read_text().replace("*.token\n", ""))
        self.raftkv("init")
        self.assertEqual(path.read_text(), edited)

    def test_own_gitignore_with_byte_order_mark(self) -> None:
        """The user's first rule still holds, although git skips that mark only at the start of the file."""
        (self.folder / ".gitignore").write_text("passwords.txt\r\n", encoding="utf-8-sig")
        self.raftkv("init")
        self.git("init")
        names = [f"raftkv-cluster/{each}" for each in ("ca.key", "passwords.txt")]
        self.assertEqual(self.git("check-ignore", *names).split(), names)

    def test_clone_without_the_accounts(self) -> None:
        """The default accounts do not take their place. A host's copy of the file does."""
        with (self.folder / "accounts.yaml").open("a") as file:
            file.write("  reports: {roles: [app]}\n")
        self.deploy()
        (self.folder / "accounts.yaml").unlink()
        self.deploy()
        self.assertIn(b"reports", self.files()["accounts.yaml"])
        for name in ("accounts.yaml", "a/accounts.yaml"):
            (self.folder / name).unlink()
        self.raftkv("init")
        self.assertIn("No machine needs a change", self.deploy())
        self.assertNotIn("accounts.yaml", self.files())
