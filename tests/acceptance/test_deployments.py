"""The files for containers, used as their page says. Plain processes stand in for containers."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator

import yaml

from tests.acceptance.container_processes import HOST, ContainerTestCase
from tests.functional.canaries import PASSWORD
from tests.functional.manual_commands import commands_of
from tests.functional.processes import ROOT, FunctionalTestCase

COMPOSE = ROOT / "deploy" / "container"


class SchemaTests(FunctionalTestCase):
    """The files and the schemas of their formats."""

    timeout = 600

    def test_valid(self) -> None:
        """The Compose files have only known fields with valid values."""
        tools = self.folder / "data" / "bin"
        for command in (
            (sys.executable, "-m", "venv", tools.parent),
            (tools / "pip", "install", "--quiet", "check-jsonschema"),
            (tools / "check-jsonschema", "--builtin-schema", "vendor.compose-spec", *COMPOSE.glob("compose*.yaml")),
        ):
            done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
            self.assertEqual(done.returncode, 0, done.stdout + done.stderr)


class ComposeTests(ContainerTestCase):
    """The image and the Compose files."""

    def follow(self, page: str) -> Iterator[list[str]]:
        """Run the commands of a page, and yield those that need an engine."""
        for command in commands_of((ROOT / "docs" / page).read_text().splitlines()):
            words = [word for word in command.text.split() if word != "-T"]
            if ">" in words:
                with (self.folder / words[-1]).open("wb") as file:
                    subprocess.run(self.inside(*words[words.index("exec") + 1 : -2]), stdout=file, check=True)
            elif "exec" in words:
                self.execute(*words[words.index("exec") + 1 :], data=f"{PASSWORD}\n")
            elif words[0] == "docker":
                yield words[1:]
            else:
                self.execute(HOST, "sh", "-c", command.text.removeprefix("sudo "))

    def test_page(self) -> None:
        """The image runs alone and as three nodes, which keep their data when TLS and a login are added."""
        for words in self.follow("containers.md"):
            match words:
                case ["build", *_, path, "."]:
                    self.assertTrue((ROOT / path).is_file())
                case ["run", *_]:
                    self.copy("node1", self.root / "image/etc/raftkv/node.yaml", "/etc/raftkv/node.yaml")
                    self.start("node1", {})
                    self.wait_healthy()
                    self.execute(HOST, "raftkv", "set", "k", "alone", "-a", self.addresses["node1"])
                case ["compose", "up", "--wait"]:
                    self.stop("node1")
                    shutil.rmtree(self.root / "node1")
                    self.up("compose.yaml")
                    for address in self.addresses.values():  # from outside, where the leader's name is unknown
                        self.execute(HOST, "raftkv", "set", "k", "v", "-a", address)
                case _:
                    self.up(*(word for word in words if word.endswith(".yaml")))
        self.assert_closed("localhost", "node2", "alice")
        self.assertIn("is valid", self.execute(HOST, "raftkv", "snapshot", "status", "backup.snapshot"))
        self.wait_healthy()

    def up(self, *names: str) -> None:
        """Start the services of some Compose files."""
        files = [yaml.safe_load((COMPOSE / name).read_text())["services"] for name in names]
        shutil.copytree(COMPOSE, self.folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("certs"))
        for name, service in files[0].items():
            variables = {"HOSTNAME": service["hostname"]}
            for services in files:
                variables.update(services[name]["environment"])
                for source, target, *_ in (volume.split(":") for volume in services[name]["volumes"]):
                    if source.startswith("./"):
                        self.copy(name, self.folder / source, target)
            self.start(name, variables)
        self.wait_healthy()
