"""The files for containers, used as their page says."""

import json
import shutil
import subprocess
import sys
from typing import Any

import yaml

from tests.acceptance.container_image import ImageTestCase
from tests.acceptance.container_processes import HOST, instructions
from tests.functional.canaries import PASSWORD
from tests.functional.manual_commands import guide
from tests.functional.processes import ROOT, FunctionalTestCase, environment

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
            done = subprocess.run(
                list(map(str, command)), env=environment(), capture_output=True, text=True, check=False
            )
            self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_loopback(self) -> None:
        """Compose waives the login, so it publishes its ports only on the loopback."""
        services = yaml.safe_load((COMPOSE / "compose.yaml").read_text())["services"].values()
        self.assertEqual({port.partition(":")[0] for service in services for port in service["ports"]}, {"127.0.0.1"})

    def test_workflow(self) -> None:
        """actionlint accepts the workflows for hosted CI."""
        command = [ROOT / ".components/actionlint/bin/actionlint", *ROOT.glob(".github/workflows/*.yml")]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)


class ComposeTests(ImageTestCase):
    """The image and the Compose files."""

    def test_page(self) -> None:
        """The image runs alone and as three nodes, which get TLS and a login, and are restored and recovered."""
        shutil.copytree(COMPOSE, self.folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("certs", ".env"))
        self.follow("One node")
        self.execute(HOST, "raftkv", "set", "k", "alone", "-a", self.addresses["node1"])
        self.assertEqual(self.execute("node1", "id", "-un"), "raftkv\n")
        self.execute("node1", "sh", "-c", "! touch /tmp/file && python -c 'import lmdb, rocksdict'")
        self.docker("compose", "down", "--volumes")

        self.follow("Three nodes with Compose")
        for address in self.addresses.values():  # from outside, where the leader's name is unknown
            self.execute(HOST, "raftkv", "set", "k", "v", "-a", address)
        (config,) = (path for path in self.folder.rglob("*.yaml") if "${HOSTNAME}" in path.read_text())
        self.execute(HOST, "sed", "-i", "$a raft.logLevel: debug", str(config))  # replaces the file
        self.assertIn("applied: raft.logLevel", self.execute("node2", "raftkv", "reload"))
        self.follow("Settings")
        self.follow("TLS and a login")
        self.assert_closed("localhost", "node2", "alice")

        self.follow("Backups")
        self.execute("node1", "raftkv", "set", "k", "a mistake")
        for section in ("Restore", "Lost majority"):
            self.follow(section)
            self.assert_closed("localhost", "node2", "alice")

    def test_login(self) -> None:
        """The image needs a login or its waiver. A password closes the cluster, also one that has data."""
        self.start("node1", {})
        self.assertEqual(self.processes["node1"].wait(30), 1)
        self.assertIn("RAFTKV_ADMIN_PASSWORD", self.logs())
        self.start("node1", {"RAFTKV_ANONYMOUS": "true"})
        self.wait_healthy()
        self.execute(HOST, "raftkv", "set", "k", "v", "-a", self.addresses["node1"])
        (self.root / "node1/var/lib/raftkv/password").write_text(f"{PASSWORD}\n")
        for variables in (
            {"RAFTKV_ADMIN_PASSWORD_FILE": "/var/lib/raftkv/password"},
            {"RAFTKV_ADMIN_PASSWORD": "not applied"},
        ):
            self.start("node1", variables)
            self.wait_healthy()
            curl = ("curl", "-sS", f"http://{self.addresses['node1']}:8080/get?key=k")
            self.assertIn("unauthenticated", self.execute(HOST, *curl))
            self.assertIn('"value":"v"', self.execute(HOST, *curl, "-u", f"admin:{PASSWORD}"))

    def follow(self, section: str) -> None:
        """Run the commands in a section of the page."""
        for command in guide("containers.md", section):
            if command.startswith("docker "):
                self.docker(*command.split()[1:])
            else:
                self.execute(HOST, "sh", "-c", command.removeprefix("sudo "))

    def docker(self, *words: str) -> None:
        """Do what a container engine does for a command."""
        match words:
            case ["build", *_, path, "."]:
                self.assertTrue((ROOT / path).is_file())
            case ["run", *_]:
                self.start("node1", dict([words[words.index("-e") + 1].split("=")]))
                self.wait_healthy()
            case ["compose", "up", "--wait"]:
                for name in self.services()[0]:
                    self.start(name, self.prepare(name))
                self.wait_healthy()
            case ["compose", "down", *options]:
                for name in self.processes:
                    self.stop(name)
                    if options == ["--volumes"]:
                        shutil.rmtree(self.root / name)
            case ["volume", "rm", "--force", *volumes]:
                for volume in volumes:
                    shutil.rmtree(self.root / volume.removeprefix("raftkv_"))
            case ["compose", "run", "--rm", "-T", name, *arguments]:
                variables = map("=".join, self.prepare(name).items())
                self.redirected(name, [*variables, *json.loads(instructions("ENTRYPOINT")[0]), *arguments])
            case ["compose", "exec", "-T", name, *command]:
                self.redirected(name, command)
            case ["exec", name, *command] | ["compose", "exec", name, *command]:
                self.execute(name, *command, data=f"{PASSWORD}\n")
            case _:
                self.fail(f"unknown command: docker {words}")

    def redirected(self, name: str, words: list[str]) -> None:
        """Run a command in a container; it may end with ``< FILE`` or ``> FILE`` for a file of the host."""
        end = -2 if words[-2] in "<>" else len(words)
        self.execute(HOST, "sh", "-c", f'"$@" {" ".join(words[end:])}', "sh", *self.inside(name, *words[:end]))

    def services(self) -> list[dict[str, Any]]:
        """Return the services of each Compose file in use."""
        chosen = self.folder / ".env"
        names = chosen.read_text().strip().removeprefix("COMPOSE_FILE=") if chosen.exists() else "compose.yaml"
        return [yaml.safe_load((self.folder / name).read_text())["services"] for name in names.split(":")]

    def prepare(self, name: str) -> dict[str, str]:
        """Provide the volumes of a service, and return its variables."""
        self.create_volume(name)
        parts = [services[name] for services in self.services()]
        variables = {"HOSTNAME": parts[0]["hostname"]}
        for part in parts:
            variables.update(part["environment"])
            for source, target, *_ in (volume.split(":") for volume in part["volumes"]):
                if source.startswith("./"):
                    self.mounts[name][target] = self.folder / source
        return variables
