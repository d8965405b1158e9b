"""Several copies of a cluster's folder, which share a repository. Time passes only with edits and commits."""

import os
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import yaml

from raftkv.cli.deploy import cluster_folder
from tests.unit.cli.fake_machines import MachinesInFoldersTestCase

KEYS = "raftkv-cluster/raftkv.keys"
#: git reports a conflict for changes in neighbouring lines.
SETTINGS = "encryption.keyFile: /etc/raftkv/raftkv.keys\n\n\nlimits.maxLeases: 500\n\n\nlimits.maxWatchers: 500\n"


class TeamTestCase(MachinesInFoldersTestCase):
    """The operator has deployed and committed the folder. Clones and jobs take the branch ``main`` of that copy.

    :ivar operator: the folder that contains that copy. Commands run in the one of the last :meth:`use`.
    """

    search_path = os.environ["PATH"]

    def setUp(self) -> None:
        self.now = 1_700_000_000
        self.patch(cluster_folder, "time", SimpleNamespace(time=lambda: self.now))
        super().setUp()
        self.operator = self.home
        self.git("init", "--initial-branch=main")
        self.raftkv("keys", "create", KEYS)
        self.raftkv("keys", "use", "none", KEYS)
        self.set_settings(SETTINGS)
        self.deploy(self.wheel("1"))
        self.commit()

    def git(self, *arguments: object) -> str:
        self.now += 10
        people = {f"GIT_{role}_{part}": "test" for role in ("AUTHOR", "COMMITTER") for part in ("NAME", "EMAIL")}
        variables = {"PATH": os.environ["PATH"], "GIT_COMMITTER_DATE": f"{self.now} +0000"}
        done = subprocess.run(
            ["git", *map(str, arguments)], cwd=self.home, env=people | variables, capture_output=True, text=True
        )
        self.assertFalse(done.returncode, done.stdout + done.stderr)
        return done.stdout

    def commit(self) -> None:
        self.git("add", "raftkv-cluster")
        self.git("commit", "--message=change")

    def use(self, home: Path) -> Path:
        self.home, self.folder = home, home / "raftkv-cluster"
        return home

    def clone(self, *options: str, secrets: bool = False) -> Path:
        """Use a new clone, perhaps with all secrets of the operator."""
        home = self._new_path()
        self.git("clone", "--branch=main", *options, self.operator.as_uri(), home)
        for pattern in ("**/*.key", "raftkv.keys", "accounts.yaml") if secrets else ():
            for path in self.operator.glob(f"raftkv-cluster/{pattern}"):
                shutil.copy(path, home / path.relative_to(self.operator))
        return self.use(home)

    def copy(self) -> Path:
        """Return a copy of the folder that is in use, with its repository."""
        self.now += 10
        return shutil.copytree(self.home, self._new_path())

    def _new_path(self) -> Path:
        return self.operator.with_name(f"copy {len(os.listdir(self.operator.parent))}")

    def job(self, *options: str, refusal: str = "") -> str:
        """Deploy from a new clone, which must stay as it was, and return the output."""
        before = self.home
        self.clone(*options)
        output = self.assert_no_change(refusal) if refusal else self.deploy()
        self.assertEqual(self.git("status", "--porcelain"), "")
        self.use(before)
        return output

    def edit(self, **limits: int) -> None:
        """Change some settings below ``limits``."""
        self.now += 10
        path = self.folder / "settings.yaml"
        text = path.read_text()
        for name, value in limits.items():
            text = text.replace(f"{name}: {yaml.safe_load(text)[f'limits.{name}']}", f"{name}: {value}")
        path.write_text(text)
        os.utime(path, (self.now, self.now))

    def change(self, **limits: int) -> None:
        self.edit(**limits)
        self.commit()

    def assert_installed(self, **limits: int) -> None:
        for machine in self.machines.values():
            found = yaml.safe_load(machine.path("/etc/raftkv/node.yaml").read_text())["limits"]
            self.assertEqual({name: found[name] for name in limits}, limits)

    def installed_keys(self) -> str:
        return self.a.path("/etc/raftkv/raftkv.keys").read_text()
