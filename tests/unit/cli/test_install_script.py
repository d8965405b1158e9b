"""``install.sh`` and the commands for ssh, without root. Their paths are moved, and scripts replace the machine."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.bundle import Bundle
from raftkv.cli.deploy.ssh_machines import NeedsBundle, SshMachines
from raftkv.cli.failures import Failure
from tests import marks
from tests.functional.processes import ROOT
from tests.unit.cli.fake_machines import small_bundle

TIER = marks.long
#: In place of the installer: it reports its arguments and its working directory.
INSTALLER = """
import json, os, sys
def main():
    print(json.dumps({"result": [*sys.argv[2:], os.getcwd()]}))
"""


class ScriptTestCase(SynchronousTestCase):
    """A machine in a folder."""

    def setUp(self) -> None:
        self.root = Path(self.mktemp()).resolve()
        for name in ("bin", "opt", "run/systemd/system", "var/tmp"):
            (self.root / name).mkdir(parents=True)
        self.programs = self.root / "opt/raftkv-programs"
        script = (ROOT / "raftkv/cli/init_files/install.sh").read_text()
        for name in ("/opt/", "/run/"):
            script = script.replace(name, f"{self.root}{name}")
        self.files = {"install.sh": script.encode(), "raftkv/cli/deploy/machine/installer.py": INSTALLER.encode()}
        self.addCleanup(os.environ.__setitem__, "PATH", os.environ["PATH"])
        os.environ["PATH"] = f"{self.root}/bin:{os.environ['PATH']}"
        for name, line in {"id": "echo 0", "uname": "echo x86_64", "getconf": "echo glibc 2.28", "sync": ":"}.items():
            self.replace(name, line)

    def replace(self, program: str, script: str) -> None:
        (self.root / "bin" / program).write_text(f"#!/bin/sh\n{script}\n")
        (self.root / "bin" / program).chmod(0o755)

    def bundle(self, version: str = "1", architecture: str = "x86_64", python: str = "") -> Bundle:
        python = python or f'exec {shlex.quote(sys.executable)} "$@"'
        return small_bundle(self.root / "given", version, architecture=architecture, python=python)

    def stored(self) -> list[str]:
        return sorted(each.name for each in self.programs.glob("*"))


class UnpackingTests(ScriptTestCase):
    """The script alone."""

    def install(self, *arguments: object, status: int = 0) -> str:
        for name, data in self.files.items():
            (self.root / "a folder" / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / "a folder" / name).write_bytes(data)
        command = ["sh", "a folder/install.sh", *map(str, arguments)]
        done = subprocess.run(command, cwd=self.root, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def assert_refused(self, message: str, *arguments: object) -> None:
        self.assertIn(message, self.install(*arguments, status=1).splitlines()[-1])
        self.assertEqual(list((self.root / "opt").iterdir()), [])

    def test_bundle(self) -> None:
        """The installer runs with the bundle's Python outside the caller's folder. An unused program is removed."""
        bundle = self.bundle()
        output = self.install("--no-start", bundle.path.relative_to(self.root))
        self.assertIn(f'["--no-start", "{bundle.id}", "/"]', output)
        self.assertEqual(self.stored(), [])

    def test_program_in_use(self) -> None:
        """It stays even if a killed run has left its mark, and is not unpacked again. Other remains are removed."""
        bundle = self.bundle()
        (self.root / "opt/raftkv").symlink_to(self.programs / bundle.id)
        self.install(bundle.path)
        for name in (".partial", "other"):
            (self.programs / name).mkdir()
        for name in (bundle.id, "other", "gone"):
            (self.programs / f"{name}.unused").touch()
        self.assertNotIn("unpacking", self.install(bundle.path))
        self.assertEqual(self.stored(), [bundle.id])

    def test_link(self) -> None:
        """The installer's Python does not run through the link, which the installer switches."""
        bundle = self.bundle(python='echo "$0"')
        (self.root / "opt/raftkv").symlink_to(self.programs / bundle.id)
        self.assertEqual(self.install(bundle.path).splitlines()[-1], f"{self.programs / bundle.id}/bin/python")

    def test_damaged_program(self) -> None:
        """The files are named. The bundle is unpacked beside them, even if Python is among them, and then runs."""
        bundle = self.bundle(python='echo "$0"')
        (self.root / "opt/raftkv").symlink_to(program := self.programs / bundle.id)
        self.install(bundle.path)
        (program / "bin/raftkv").unlink()
        (program / "bin/python3.14").write_text("#!/bin/sh\n")
        self.assertIn("is damaged or edited: bin/python3.14 bin/raftkv; to repair it", self.install(status=1))
        self.assertEqual(self.install(bundle.path).splitlines()[-1], f"{program}-2/bin/python")
        self.assertEqual((program / "bin/python3.14").read_text(), "#!/bin/sh\n")

    def test_undone_edit(self) -> None:
        """The program counts as intact again. Its list of hashes must exist, except in a bundle of 0.13.0."""
        bundle = self.bundle()
        (self.root / "opt/raftkv").symlink_to(program := self.programs / bundle.id)
        self.install(bundle.path)
        aside = (program / "SHA256SUMS").rename(self.root / "aside")
        self.assertIn("is damaged or edited: SHA256SUMS", self.install("--check", status=1))
        aside.rename(program / "SHA256SUMS")
        self.install("--check")
        self.assertEqual(self.stored(), [bundle.id])
        (program / "SHA256SUMS").unlink()
        (program / "bundle.txt").write_text(f"id={bundle.id}\n")
        self.install("--check")

    def test_missing_gzip(self) -> None:
        """It is named, and the bundle is not called damaged."""
        for name in ("sh", "realpath", "dirname", "flock", "grep", "rm", "rmdir", "tar"):
            (self.root / "bin" / name).symlink_to(shutil.which(name))
        path, os.environ["PATH"] = self.bundle().path, str(self.root / "bin")
        self.files["install.sh"] = self.files["install.sh"].replace(b":/usr/sbin:/sbin", b"")
        self.assert_refused("gzip is missing; install it", path)

    def test_wrong_arguments(self) -> None:
        """The error says what to give."""
        self.assert_refused("give the path of its file from 'raftkv bundle'")
        self.assert_refused("expected a file of 'raftkv bundle', got missing", "missing")
        self.assert_refused("expected [--no-start] [BUNDLE]", "raftkv.whl", "--no-index")

    def test_wrong_machine(self) -> None:
        """Another architecture, an old glibc and musl are named."""
        self.assert_refused("is for aarch64, and this machine is x86_64", self.bundle(architecture="aarch64").path)
        self.replace("getconf", "echo glibc 2.9")
        self.assert_refused("expected glibc 2.28 or newer, got glibc 2.9", self.bundle().path)
        self.replace("getconf", "exit 1")
        self.assert_refused("musl", self.bundle().path)

    def test_damaged_file(self) -> None:
        """A cut file, a changed byte and another kind of file are refused."""
        path = self.bundle().path
        data = path.read_bytes()
        for damaged in (data[:-20], data[:-6] + bytes([data[-6] ^ 1]) + data[-5:], b"PK", b""):
            path.write_bytes(damaged)
            self.assert_refused("raftkv bundle'", path)

    def test_full_disk(self) -> None:
        """Too little space is found beforehand. A disk that fills later gets its space back."""
        path = self.bundle(python="echo No space left on device; echo the end; exit 1").path
        self.assert_refused("No space left on device", path)
        self.replace("df", "echo Avail; echo ' -1'")
        self.assert_refused("has -1 MiB of free space", path)


class SshTests(ScriptTestCase):
    """An ssh that runs its command here."""

    def setUp(self) -> None:
        super().setUp()
        self.lines: list[str] = []
        self.configure("")
        self.ssh = SshMachines(self.root, lambda host: "", lambda host, line: self.lines.append(line))

    def configure(self, settings: str) -> None:
        """Let the real ssh read a configuration, and note the options of each other call."""
        (self.root / "config").write_text(settings)
        self.replace(
            "ssh",
            f'case " $* " in *" -G "*) exec /usr/bin/ssh -F {self.root}/config "$@"; esac\n'
            f'echo "$*" > {self.root}/options; for command; do :; done; printf hello\n'
            f'exec sh -c "$(printf %s "$command" | sed s,/var/tmp,{self.root}/var/tmp,g)"',
        )
        if not Path("/usr/bin/ssh").exists():
            self.skipTest("ssh is not installed")

    def options(self, settings: str) -> list[str]:
        self.configure(settings)
        self.ssh.connect("a")
        return (self.root / "options").read_text().split()

    def test_time_limits(self) -> None:
        """Ours apply only if the user has none. A proxy may take any time."""
        limits = {"-oConnectTimeout=10", "-oServerAliveInterval=10"}
        self.assertLessEqual(limits, set(self.options("")))
        self.assertEqual(limits & set(self.options("ConnectTimeout 120\nServerAliveInterval 60")), set())
        for proxy in ("ProxyJump bastion", "ProxyCommand login"):
            self.assertEqual(limits & set(self.options(proxy)), {"-oServerAliveInterval=10"})

    def test_remote_command(self) -> None:
        """The user's command for logins does not apply."""
        self.assertIn("-oRemoteCommand=none", self.options("RemoteCommand tmux"))

    def test_forwardings(self) -> None:
        """The user's are not requested, since an open tunnel may have their ports."""
        options = [each for each in self.options("LocalForward 9999 a:80") if each.startswith("-o")]
        command = ["/usr/bin/ssh", "-GT", "-F", self.root / "config", *options, "a"]
        self.assertNotIn(b"localforward", subprocess.check_output(command))

    def test_damaged_program(self) -> None:
        """A check fails with the file's name. Before a repair it succeeds, and the machine then asks for the bundle."""
        bundle, script = self.bundle(), self.files["install.sh"]
        self.ssh.connect("a")
        self.ssh.check("a", script, repairs=False)
        (self.root / "opt/raftkv").symlink_to(program := self.programs / bundle.id)
        self.ssh.request("a", {bundle.path.name: bundle.path, **self.files}, [])
        (program / "bin/raftkv").write_text("edited")
        self.assertIn("bin/raftkv", self.assertRaises(Failure, self.ssh.check, "a", script, repairs=False).message)
        (self.programs / f"{bundle.id}.damaged").unlink()
        self.ssh.check("a", script, repairs=True)
        self.assertRaises(NeedsBundle, self.ssh.request, "a", self.files, [])

    def test_sudo(self) -> None:
        """root needs none. Another login is not asked for a password if sudo is missing, and none is made up."""
        self.replace("sudo", f'echo "$*" >> {self.root}/attempts; exit 1')
        self.assertEqual(self.ssh.connect("a"), "x86_64")
        self.replace("id", "echo 1000")
        self.assertIn("sudo needs a password", self.assertRaises(Failure, self.ssh.connect, "b").message)
        self.assertEqual((self.root / "attempts").read_text(), "-n true\n")
        self.replace("sh", 'PATH=${0%/*} exec /bin/sh "$@"')
        (self.root / "bin/sudo").unlink()
        self.assertIn("sudo is missing; install it", self.assertRaises(Failure, self.ssh.connect, "c").message)

    def test_bundle_for_several_requests(self) -> None:
        """A machine asks for the bundle once, and removes it at the end, with the folder of a killed run."""
        bundle = self.bundle()
        self.ssh.connect("a")
        (self.root / "var/tmp/raftkv-deploy.killed").mkdir()
        self.assertRaises(NeedsBundle, self.ssh.request, "a", self.files, [])
        self.ssh.request("a", {bundle.path.name: bundle.path, "backup": bytes(3 << 20), **self.files}, [])
        self.assertIn("sending backup: 1 of 3 MiB", self.lines)
        self.assertEqual(self.ssh.request("a", self.files, []), ["--request", "", "/"])
        self.ssh.tidy("a", self.files["install.sh"])
        self.assertEqual(self.stored(), [])
        self.assertEqual(list((self.root / "var/tmp").iterdir()), [])

    def test_full_temporary_folder(self) -> None:
        """Nothing is written to it, and the error names it."""
        self.ssh.connect("a")
        self.replace("df", "echo Avail; echo ' 2'")
        error = self.assertRaises(Failure, self.ssh.request, "a", {"backup": bytes(3 << 20), **self.files}, [])
        self.assertIn("/var/tmp has 2 MiB of free space, and needs 5 MiB", error.message)

    def test_small_request_on_a_full_disk(self) -> None:
        """It is tried, since root has a reserve. If that is used up too, the error has the cause."""
        self.ssh.connect("a")
        self.replace("df", "echo Avail; echo ' 0'")
        self.assertRaises(NeedsBundle, self.ssh.request, "a", self.files, [])
        self.replace("tar", "echo No space left on device; echo Exiting with failure status; exit 2")
        self.assertIn("No space left", self.assertRaises(Failure, self.ssh.request, "a", self.files, []).message)
