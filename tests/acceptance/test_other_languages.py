"""Clients that are generated from ``/openapi.json``, the manual's lock in a shell script, and npm's client of etcd."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.functional.manual_commands import blocks
from tests.functional.processes import FunctionalTestCase, Node
from tests.support.released.programs import released_program

PROGRAMS = Path(__file__).with_name("other_languages")
#: What the programs for generated clients print.
SEEN = [
    ["set", 1],
    ["get", "one", "key_not_found"],
    ["swap", 2],
    ["late swap", "precondition_failed", 2],
    ["create", 3],
    ["page", "zwölf"],
    ["page", "two"],
    ["txn", True, "zwölf", None, 2**40, True, "app/a", "app/c"],
    ["event", "delete", "app/b", None, "two"],
    ["event", "put", "app/c", "three", None],
    ["lock", "lock_held", True],
    ["renew", 600],
    ["fenced", "report"],
    ["release", True],
    ["late write", "lock_not_held"],
]


def lines_of(output: str) -> list[Any]:
    return [json.loads(line) for line in output.splitlines()]


class LanguageTestCase(FunctionalTestCase):
    timeout = 900

    def start_node(self, name: str = "n1", first_path: str | None = None) -> Node:
        node = self.make_node(name)
        node.start(first_path=first_path)
        self.wait_ready(node)
        return node

    def run_program(self, *command: str | Path) -> str:
        """Run a program in the test's folder, and return all its output. It must succeed."""
        variables = {**os.environ, "PATH": f"{self.folder / 'venv/bin'}:{os.environ['PATH']}"}
        done = subprocess.run(
            command, cwd=self.folder, env=variables, capture_output=True, text=True, timeout=600, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def install_with_npm(self, *packages: str) -> None:
        self.run_program("npm", "install", "--silent", "--ignore-scripts", "--prefix", ".", *packages)


class GeneratedClientTests(LanguageTestCase):
    """Each client builds without a warning, and gets, sets, swaps, lists pages, transacts, polls and holds a lock."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.start_node()
        (self.folder / "openapi.json").write_text(json.dumps(self.node.request("GET", "/openapi.json").json))

    def test_python(self) -> None:
        """openapi-python-client."""
        self.run_program(sys.executable, "-m", "venv", "venv")
        self.run_program("pip", "install", "-q", "openapi-python-client==0.29.1", "ruff==0.17.8", "httpx==0.28.1")
        options = ("--path=openapi.json", "--output-path=kv", "--meta=none", "--fail-on-warning")
        self.run_program("openapi-python-client", "generate", *options)
        shutil.copy(PROGRAMS / "generated.py", self.folder)
        self.assertEqual(lines_of(self.run_program("python", "-W", "error", "generated.py", self.node.url)), SEEN)

    def test_typescript(self) -> None:
        """openapi-typescript, with openapi-fetch."""
        self.install_with_npm("openapi-typescript@7.13.0", "openapi-fetch@0.17.0", "typescript@5.9.3")
        output = self.run_program("node_modules/.bin/openapi-typescript", "openapi.json", "--output", "kv.d.ts")
        self.assertEqual(len(output.splitlines()), 2, output)  # its version and the file; a warning does not fail it
        shutil.copy(PROGRAMS / "generated.mts", self.folder)
        self.run_program("node_modules/.bin/tsc", "--strict", "--module", "nodenext", "generated.mts")
        self.assertEqual(lines_of(self.run_program("node", "generated.mjs", self.node.url)), SEEN)


class ReleasedDescriptionTests(LanguageTestCase):
    """What a client that was generated for the last release relies on."""

    def setUp(self) -> None:
        super().setUp()
        self.released, self.present = self.start_node("old", released_program()), self.start_node("new")
        self.old, self.new = (node.request("GET", "/openapi.json").json for node in (self.released, self.present))

    def test_names(self) -> None:
        """Operations keep their names, groups and schemas, and no schema loses its name."""
        self.assertEqual(self.old["components"]["schemas"].keys() - self.new["components"]["schemas"].keys(), set())

        def names(operation: dict[str, Any]) -> list[Any]:
            return [operation["operationId"], operation["tags"], re.findall(r"schemas/(\w+)", json.dumps(operation))]

        for path, methods in self.old["paths"].items():
            for method, operation in methods.items():
                self.assertEqual(names(self.new["paths"][path][method]), names(operation))

    def test_fields(self) -> None:
        """Each route accepts the fields that it accepted."""
        bodies = [
            (method.upper(), re.sub(r"\{\w+\}", "1", path), {"unknown": 1})
            for path, methods in self.old["paths"].items()
            for method, operation in methods.items()
            if "application/json" in operation.get("requestBody", {}).get("content", {})
        ]
        bodies.append(("POST", "/v1/txn", {"compare": [{"unknown": 1}]}))
        operations = ("put", "get", "delete", "increment", "range", "txn")
        bodies += [("POST", "/v1/txn", {"success": [{"op": name, "unknown": 1}]}) for name in operations]
        for method, path, body in bodies:
            target = f"{path}?token=1" if method == "PUT" and "elections" in path else path
            old, new = (
                set(node.control(method, target, body).json["error"]["message"].split("known here: ")[1].split(", "))
                for node in (self.released, self.present)
            )
            self.assertEqual(old - new, set(), path)

    def test_user_is_written_back(self) -> None:
        """A user is accepted as it was read, with ``has_password``."""
        user = self.released.control("PUT", "/v1/auth/users/ann", {"disabled": True}).json
        self.assertIn("has_password", user)
        self.assertEqual(self.present.control("PUT", "/v1/auth/users/ann", user).status, 200)


class LockScriptTests(LanguageTestCase):
    """The script in "Locks and elections" of ``http-api.md``."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.start_node()

    def run_script(self) -> int:
        (script,) = blocks("http-api.md", "Locks and elections", "sh")
        command = ["sh", "-c", script.replace("http://localhost:8080", self.node.url)]
        return subprocess.run(command, capture_output=True, timeout=60, check=False).returncode

    def test_free(self) -> None:
        """It writes, and releases the lock."""
        self.assertEqual(self.run_script(), 0)
        self.assertEqual(self.node.request("GET", "/v1/kv/report").json["value"], "done")
        self.assertIsNone(self.node.request("GET", "/v1/locks/nightly").json["token"])

    def test_held(self) -> None:
        """If another client holds the lock, it fails, writes nothing, and leaves the lock to its holder."""
        token = self.node.request("POST", "/v1/locks/nightly", {"ttl": 600}).json["token"]
        self.assertNotEqual(self.run_script(), 0)
        self.assertEqual(self.node.request("GET", "/v1/kv/report").status, 404)
        self.assertEqual(self.node.request("GET", "/v1/locks/nightly").json["token"], token)


class EtcdClientTests(LanguageTestCase):
    def make_leader(self, node: Node, members: list[Node]) -> None:
        def leads() -> bool:
            node.control("POST", "/v1/cluster/transfer-leadership", {"to": node.name})
            return self.leader(members) is node

        self.wait_until(leads, f"the leadership of {node.name}")

    def test_npm(self) -> None:
        """npm's etcd3 swaps, lists, and holds leases and locks. Its watch misses nothing if the leader is killed."""
        self.install_with_npm("etcd3@1.1.2")
        members = self.make_cluster(electionTimeout=1, heartbeatInterval=0.1)
        client = self.make_node("client")
        program = shutil.copy(PROGRAMS / "etcd_client.mjs", self.folder)
        client.command = ("node", str(program), *(node.url for node in members))
        client.start()
        self.wait_logged(client, "watching")
        self.assertEqual(
            lines_of(client.log()),
            [
                ["swap", True, False, "two"],
                ["leased", ["app/a", "app/b"]],
                ["revoked", ["app/a"]],
                ["lock", "EtcdLockFailedError", "acquired"],
                ["watching"],
            ],
        )
        # The client chooses its node at random.
        (leader,) = (node for node in members if node.control("GET", "/v1/watches").json["count"])
        self.make_leader(leader, members)
        leader.set("watched", "0")
        self.wait_logged(client, '["put","0"]')
        client.signal(signal.SIGSTOP)  # so that it has to catch up
        leader.kill()
        leader = self.leader([node for node in members if node is not leader])
        for number in range(1, 20):
            self.assertEqual(leader.set("watched", str(number)).status, 200)
            if number == 10:
                client.signal(signal.SIGCONT)
        self.wait_logged(client, '["put","19"]')
        seen = lines_of(client.log())
        self.assertIn(["disconnected"], seen)
        self.assertEqual([line[1] for line in seen if line[0] == "put"], [str(number) for number in range(20)])
