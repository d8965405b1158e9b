"""Machines in folders, on which the real installer runs without root. Stand-ins replace systemd, the node and ssh."""

import json
import shutil
import tarfile
import tempfile
import zipfile
from pathlib import Path

import yaml
from twisted.internet.task import Clock

from raftkv.cli import deploy_command
from raftkv.cli.bundle import Bundle, read_bundle
from raftkv.cli.bundle.bundle_file import pack
from raftkv.cli.deploy import folder_program
from raftkv.cli.deploy.machine import comparison
from raftkv.cli.deploy.machine.installer import Installer
from raftkv.cli.deploy.machine.programs import LacksProgram
from raftkv.cli.deploy.machine.system import DATA, InstallError, System
from raftkv.cli.deploy.ssh_machines import NeedsBundle, Unreachable
from raftkv.cli.failures import Failure
from tests.unit.cli.init_folder import InitTestCase


def write_program(root: Path, version: str, *packages: str, python: str = "") -> None:
    """Write the files by which the installer recognizes a program. With the package ``broken``, its node ends."""
    for name in ("raftkv", f"raftkv-{version}.dist-info", *packages):
        (root / "lib/python3.14/site-packages" / name).mkdir(parents=True)
    (root / "bin").mkdir()
    for name in ("raftkv", "python3.14"):
        (root / "bin" / name).write_text(f"#!/bin/sh\n{python}\n")
        (root / "bin" / name).chmod(0o755)
    (root / "bin/python").symlink_to("python3.14")


def small_bundle(folder: Path, version: str, *packages: str, architecture: str = "x86_64", python: str = "") -> Bundle:
    with tempfile.TemporaryDirectory() as root:
        write_program(Path(root), version, "lmdb", "rocksdict", architecture, *packages, python=python)
        return pack(Path(root), version, architecture, folder)


class FakeMachine(System):
    """Its node bootstraps at once, has all its peers as members, and takes the first of them for the leader.

    :ivar starts: the program of each start of the node.
    :ivar received: the ids of the bundles that were sent to it.
    :ivar tolerant: whether the cluster can lose a node.
    :ivar refused: a text for which the node refuses to reload its file.
    """

    architecture = "x86_64"
    tolerant = True
    refused = "no such text"

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        clock = Clock()
        self.now, self.sleep = clock.seconds, clock.advance
        self.state, self.is_enabled, self.has_user = "dead", False, False
        self.starts: list[str] = []
        self.received: list[str] = []
        self.said: list[str] = []
        self.data, self.mark = self.path(DATA), self.path("/etc/raftkv/has-data")
        self.link, self.programs = self.path("/opt/raftkv"), self.path("/opt/raftkv-programs")
        for name in ("/bin", "/usr/local/bin"):
            self.path(name).mkdir(parents=True)
        self.path("/bin/bash").touch()

    def files(self) -> dict[str, bytes]:
        """Return the installed files, and the name of the program."""
        paths = [each for each in self.path("/etc").rglob("*") if each.is_file()]
        return {"program": self.link.resolve().name.encode()} | {str(each): each.read_bytes() for each in paths}

    def empty_disk(self) -> None:
        self.state = "dead"
        shutil.rmtree(self.data)

    def unpack(self, path: Path) -> None:
        self.received.append(name := read_bundle(path).id)
        if self.link.resolve().name == name and (self.programs / f"{name}.damaged").exists():
            name += "-2"
        with tarfile.open(path) as archive:
            archive.extractall(self.programs / name, filter="data")
        (self.programs / f"{name}.unused").touch()

    def say(self, line: str) -> None:
        self.said.append(line)

    def give_to_user(self, path: Path) -> None:
        assert self.has_user

    def listens(self, host: str, port: int) -> bool:
        return False

    def run(self, *command: str | Path, **options: object) -> str:
        match [Path(command[0]).name, *map(str, command[1:])]:
            case ["python", "-I", _]:
                return json.dumps(comparison.compare(json.loads(options["input"])))
            case ["raftkv", "snapshot", "restore", *_]:
                self._store("restored")
                facts = {"restored_revision": 17, "revision": 1017, "keys": 3, "closed": True, "last_replayed": None}
                return json.dumps({"cluster_id": "restored", **facts})
            case ["getent", _, _] if not self.has_user:
                raise InstallError("getent has failed")
            case ["getent", *_]:
                return "raftkv:x:1:1::/var/lib/raftkv:"
            case ["useradd", *_]:
                self.has_user = True
            case ["systemctl", "show", _, _, name, _]:
                enabled = "enabled" if self.is_enabled else "disabled"
                return {"SubState": self.state, "UnitFileState": enabled, "LoadState": "loaded"}[name]
            case ["systemctl", "start", "--no-block", "raftkv.service"]:
                self._start()
            case ["systemctl", "stop", _]:
                self.state = "dead"
            case ["systemctl", "enable", *_]:
                self.is_enabled = True
            case ["systemctl", "disable", *_]:
                self.state, self.is_enabled = "dead", False
            case ["journalctl", *_]:
                return "the last words"
            case ["find", *_] | ["systemctl", "start" | "daemon-reload", *_]:
                pass
            case _:
                raise AssertionError(command)
        return ""

    def call(self, method: str, path: str, body: object = None) -> dict:
        if self.state != "running":
            return {"error": {"code": "unreachable", "message": "the node does not answer"}}
        text = self.path("/etc/raftkv/node.yaml").read_text()
        raft = yaml.safe_load(text)["raft"]
        member = {"role": "voter", "promoting": False, "match_index": 1}
        members = [{"id": name, "raft_addr": address, **member} for name, address in raft["peers"].items()]
        voters = {name: {"state": "current" if self.tolerant else "silent"} for name in raft["peers"]}
        return {
            "/v1/status": {"node_id": raft["nodeID"], "role": "follower", "alarms": []},
            "/health/ready": {},
            "/v1/reload": {"error": {"code": "bad", "message": "a bad value"}} if self.refused in text else {},
            "/v1/cluster": {"members": members, "leader": members[0]["id"], "term": 1},
            "/v1/cluster/fault-tolerance": {"voters": voters, "reason": "a voter is silent"},
        }[path]

    def _start(self) -> None:
        self.starts.append(self.link.resolve().name)
        self.state = "failed" if any(self.link.glob("lib/*/site-packages/broken")) else "running"
        if self.state == "running" and not (self.data / "meta").exists():
            self._store("first")

    def _store(self, cluster_id: str) -> None:
        (self.data / "meta").write_text(json.dumps({"cluster_id": cluster_id, "incarnation": 1}))
        (self.data / "history").write_text(json.dumps({"history_id": "h", "incarnation": 1}))


class FakeSsh:
    """Does what ssh and ``install.sh`` do. A host without a machine does not answer."""

    def __init__(self, machines: dict[str, FakeMachine]) -> None:
        self._machines = machines

    def connect(self, host: str) -> str:
        if host not in self._machines:
            raise Unreachable(host, "no route")
        return self._machines[host].architecture

    def request(self, host: str, files: dict, request: tuple) -> object:
        machine = self._machines[host]
        method, arguments, keywords = json.loads(json.dumps(request))
        with tempfile.TemporaryDirectory() as folder:
            for name, data in files.items():
                if name.endswith(".tar.gz"):
                    machine.unpack(data)
                elif "/" not in name:
                    Path(folder, name).write_bytes(data.read_bytes() if isinstance(data, Path) else data)
            try:
                if not any(machine.programs.glob("*/bin/python")):
                    raise LacksProgram
                return json.loads(json.dumps(getattr(Installer(Path(folder), machine), method)(*arguments, **keywords)))
            except InstallError as error:
                raise (NeedsBundle if isinstance(error, LacksProgram) else Failure)(
                    f"{host}: {error}", "failed"
                ) from None

    def check(self, host: str, script: bytes, *, repairs: bool) -> None:
        """A test writes the mark itself."""
        if Path(f"{self._machines[host].link.resolve()}.damaged").exists() and not repairs:
            raise Failure(f"{host}: its program is damaged", "failed")

    def tidy(self, host: str, script: bytes) -> None:
        machine = self._machines[host]
        for mark in list(machine.programs.glob("*.unused")):
            if mark.with_suffix("") != machine.link.resolve():
                shutil.rmtree(mark.with_suffix(""))
                mark.with_suffix(".damaged").unlink(missing_ok=True)
            mark.unlink()

    def may_run_node(self, host: str) -> bool:
        return self._machines[host].state == "running"

    def close(self) -> None:
        pass


class MachinesInFoldersTestCase(InitTestCase):
    """``raftkv deploy`` for a folder with :attr:`hosts`.

    :ivar built: the wheel and the architecture of each build.
    :ivar pins: a text that changes the ids of the bundles, as another version of the command may.
    """

    hosts = ("a",)

    def setUp(self) -> None:
        super().setUp()
        self.machines: dict[str, FakeMachine] = {}
        self.built: list[tuple[str, str]] = []
        self.pins = "pins"
        self.a, *_ = [self.new_machine(host) for host in self.hosts]
        self.patch(deploy_command, "SshMachines", lambda *_: FakeSsh(self.machines))
        self.patch(folder_program, "build_bundle", self._build)
        self.raftkv("init", *self.hosts)

    def new_machine(self, host: str) -> FakeMachine:
        self.machines[host] = FakeMachine(Path(tempfile.mkdtemp(dir=self.home.parent)))
        return self.machines[host]

    def wheel(self, version: str) -> str:
        path = self.home / f"raftkv-{version}-py3-none-any.whl"
        with zipfile.ZipFile(path, "w") as archive:
            archive.comment = version.encode()
        return str(path)

    def bundle(self, version: str, *packages: str, architecture: str = "x86_64") -> Bundle:
        """Return what a build makes of :meth:`wheel`, with further packages."""
        return small_bundle(self.home / "given", version, self.pins, *packages, architecture=architecture)

    def deploy(self, *arguments: object, status: int = 0) -> str:
        """Run the command, and return its output with single spaces."""
        return " ".join(self.raftkv("deploy", *map(str, arguments), status=status).output.split())

    def plan(self, *arguments: object) -> list[str]:
        rows = json.loads(self.raftkv("deploy", "--dry-run", "--json", *map(str, arguments)).stdout)["plan"]
        return [f"{', '.join(row['hosts'])}: {row['action']}" for row in rows]

    def assert_no_change(self, message: str, *arguments: object) -> str:
        """Check that the command fails with a message, and leaves all nodes and programs as they were."""

        def state() -> list[object]:
            return [
                (each.files(), len(each.starts), sorted(each.programs.glob("*"))) for each in self.machines.values()
            ]

        before, output = state(), self.deploy(*arguments, status=1)
        self.assertIn(message, output)
        self.assertEqual(state(), before)
        return output

    def _build(self, wheel: Path, architecture: str, folder: Path, *, mirror: str | None) -> Bundle:
        self.built.append((version := wheel.name.split("-")[1], architecture))
        return small_bundle(folder, version, self.pins, architecture=architecture)
