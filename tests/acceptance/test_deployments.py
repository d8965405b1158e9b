"""The files for containers and Kubernetes, used as their pages say. Plain processes stand in for containers."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from tests.acceptance.container_processes import HOST, ContainerTestCase
from tests.functional.canaries import PASSWORD
from tests.functional.manual_commands import commands_of
from tests.functional.processes import ROOT, FunctionalTestCase

COMPOSE = ROOT / "deploy" / "container"
MANIFEST = ROOT / "deploy" / "kubernetes" / "raftkv.yaml"


class SchemaTests(FunctionalTestCase):
    """The files and the schemas of their formats."""

    timeout = 600

    def test_valid(self) -> None:
        """The Compose files and the manifest have only known fields with valid values."""
        tools = self.folder / "data" / "bin"
        for command in (
            (sys.executable, "-m", "venv", tools.parent),
            (tools / "pip", "install", "--quiet", "check-jsonschema", "kubernetes-validate"),
            (tools / "check-jsonschema", "--builtin-schema", "vendor.compose-spec", *COMPOSE.glob("compose*.yaml")),
            (tools / "kubernetes-validate", "--strict", MANIFEST),
        ):
            done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
            self.assertEqual(done.returncode, 0, done.stdout + done.stderr)


class PageTestCase(ContainerTestCase):
    """A test that follows a page."""

    def follow(self, page: str) -> Iterator[list[str]]:
        """Run the commands of a page, and yield those that need an engine."""
        for command in commands_of((ROOT / "docs" / page).read_text().splitlines()):
            words = [word for word in command.text.split() if word not in ("-it", "--")]
            if "exec" in words:
                self.execute(*words[words.index("exec") + 1 :], data=f"{PASSWORD}\n")
            elif words[0] in ("docker", "kubectl"):
                yield words[1:]
            else:
                self.execute(HOST, "sh", "-c", command.text.removeprefix("sudo "))

    def assert_closed(self, host: str, container: str) -> None:
        """Check that a container has a certificate for a name, and serves the key ``k`` only after a login."""
        curl = ("curl", "-sS", "--cacert", "certs/ca.crt", "--connect-to", f"::{self.addresses[container]}:")
        url = f"https://{host}:8080/get?key=k"
        self.assertIn("unauthenticated", self.execute(HOST, *curl, url))
        self.assertIn('"value":"v"', self.execute(HOST, *curl, "-u", f"alice:{PASSWORD}", url))


class ComposeTests(PageTestCase):
    """The image and the Compose files."""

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
        self.assert_closed("localhost", "node2")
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


class KubernetesTests(PageTestCase):
    """The StatefulSet."""

    def test_page(self) -> None:
        """Pods found a closed cluster, which survives new addresses, a rolling update, a lost volume, and scaling."""
        config, headless, service, _, stateful_set = yaml.safe_load_all(MANIFEST.read_text())
        self.pod: dict[str, Any] = stateful_set["spec"]["template"]["spec"]
        self.assertEqual(stateful_set["spec"]["serviceName"], headless["metadata"]["name"])
        self.domain = f".{headless['metadata']['name']}.default.svc"
        self.files: dict[str, str] = config["data"]
        self.secrets: dict[str, Path] = {}
        pods = [f"{stateful_set['metadata']['name']}-{number}" for number in range(stateful_set["spec"]["replicas"])]
        for words in self.follow("kubernetes.md"):
            if words[:2] == ["create", "secret"]:
                self.secrets[words[3]] = self.folder / words[-1]
            elif words[0] == "apply":
                self.run_pods(*pods)
        self.execute(pods[1], "raftkv", "set", "k", "v")
        self.assert_closed(f"{service['metadata']['name']}.default.svc", pods[2])

        for name in pods:
            self.stop(name)
        self.run_pods(*pods)

        self.replace_volume(pods[2])

        self.files["node.yaml"] = self.files["node.yaml"].partition("  peers:")[0].replace("# join:", "join:")
        self.run_pods("raftkv-3")
        self.wait_until(lambda: self.voters() == 4, "the new pod to vote", 90)
        for name in ("raftkv-3", *reversed(pods)):
            self.run_pods(name)

        self.replace_volume(pods[0])
        self.execute(pods[1], "raftkv", "member", "remove", "raftkv-3")
        self.stop("raftkv-3")
        self.assertEqual(self.voters(), 3)
        self.assert_closed(pods[0] + self.domain, pods[0])

    def replace_volume(self, name: str) -> None:
        """Start a pod with an empty volume, and wait until it votes again."""
        self.stop(name)
        shutil.rmtree(self.root / name)
        self.run_pods(name)
        self.wait_until(lambda: self.voters() == len(self.processes), f"{name} to vote", 90)

    def voters(self) -> int:
        """Return the number of voters."""
        members = json.loads(self.execute("raftkv-1", "raftkv", "member", "list", "--json"))["members"]
        return sum(member["role"] == "voter" for member in members)

    def run_pods(self, *names: str) -> None:
        """Start or replace pods at once, and wait for their probes."""
        (container,) = self.pod["containers"]
        mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
        config, tls = self.pod["volumes"]
        secret = self.secrets[tls["secret"]["secretName"]]
        secret.chmod(0o755)
        for path in secret.iterdir():
            shutil.chown(path, group=self.pod["securityContext"]["fsGroup"])
            path.chmod(tls["secret"]["defaultMode"])
        for name in names:
            self.copy(name, secret, mounts[tls["name"]])
            for file, text in self.files.items():
                (self.folder / file).write_text(text)
                self.copy(name, self.folder / file, f"{mounts[config['name']]}/{file}")
            fields = {"metadata.name": name, "metadata.namespace": "default"}
            variables = {one["name"]: fields[one["valueFrom"]["fieldRef"]["fieldPath"]] for one in container["env"]}
            self.start(name, variables, container["args"])
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        for name in names:
            for get in (container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")):
                url = f"{get['scheme']}://{self.addresses[name]}:{ports[get['port']]}{get['path']}"
                self.probe(HOST, "curl", "--fail", "--insecure", "--max-time", "5", url)  # the kubelet verifies nothing
