"""The ways of the security page from an open cluster to a closed one."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from raftkv.cli.local_configs import local_configs
from tests.functional.canaries import PASSWORD
from tests.functional.commands import CommandTestCase
from tests.functional.load import Load
from tests.functional.processes import ROOT, Node, environment, free_port
from tests.functional.test_cluster import ClusterTestCase
from tests.functional.test_manual import Command, commands_of

T = TypeVar("T")

PAGE = ROOT / "docs" / "security.md"
_SEPARATOR = "@@\n"
_PRELUDE = """
set -e
curl() { command curl --silent --show-error --max-time 20 "$@"; }
raftkv() { "$PYTHON" -m raftkv.cli "$@" <<< "$TYPED"; }
"""


def check_transcript(test: CommandTestCase, commands: list[Command], addresses: str) -> None:
    """Run the commands of a page in one shell, and compare the output that the page shows."""
    script = f"\necho {_SEPARATOR}".join(command.text for command in commands)
    variables = {"PYTHON": sys.executable, "TYPED": PASSWORD, "XDG_CONFIG_HOME": str(test.folder / "home")}
    done = subprocess.run(
        ["bash", "-c", _PRELUDE + script.replace(":8080", addresses[addresses.rindex(":") :])],
        cwd=test.folder,
        env=environment({**variables, "RAFTKV_ADDRESSES": addresses}),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=240,
        check=False,
    )
    test.assertEqual(done.returncode, 0, done.stdout)
    for command, printed in zip(commands, done.stdout.split(_SEPARATOR), strict=True):
        if command.output:  # the page leaves out confirmations
            test.assertEqual(printed.splitlines(), command.output)


class PageTests(CommandTestCase):
    """The transcript of the page."""

    timeout = 300

    def start_cluster(self, *arguments: str) -> tuple[Any, str]:
        """Run ``raftkv cluster``; return its process, and the addresses that it prints."""
        process, said = self.spawn(*arguments), ""
        self.addCleanup(lambda: (process.terminate(), process.wait(60)))
        while "Ctrl-C" not in said:
            line = process.stdout.readline()
            self.assertTrue(line, said)
            said += line
        return process, re.findall(r"RAFTKV_ADDRESSES=(\S+)", said)[0]

    def test_five_minutes(self) -> None:
        """The cluster of the README gets TLS and a login, and keeps its data."""
        port_for = cache(lambda _: f":{free_port()}")  # the default ports may be another test's
        for path in map(Path, local_configs(self.folder / "raftkv-data", 3)):
            path.write_text(re.sub(r':\d+(?=")', lambda port: port_for(port[0]), path.read_text()))
        process, addresses = self.start_cluster("cluster")
        self.call(f"set greeting hello -a {addresses}")
        process.terminate()
        self.assertEqual(process.wait(60), 0)

        first, *commands = commands_of(PAGE.read_text().splitlines())
        _, addresses = self.start_cluster(*first.text.split()[1:])
        check_transcript(self, commands, addresses)


class LoadTestCase(CommandTestCase, ClusterTestCase):
    """Clusters that change while clients write."""

    timeout = 300

    def setUp(self) -> None:
        super().setUp()
        self.loads: list[Load] = []

    async def switch_load(self, **settings: Any) -> None:
        """Start clients with the nodes' present URLs, and then stop the earlier ones."""
        self.loads.append(Load(self.nodes, writers=3, pause_seconds=0.02, prefix=f"load/{len(self.loads)}", **settings))
        self.addCleanup(lambda load=self.loads[-1]: Deferred.fromCoroutine(load.stop()))
        if len(self.loads) > 1:
            await self.loads[-2].stop()

    async def step(self, action: Callable[..., T], *arguments: Any) -> T:
        """Run something that blocks beside the load, and wait until writes succeed after it."""
        result = await deferToThread(action, *arguments)
        ended = time.monotonic()
        await deferToThread(self.wait_until, lambda: self.loads[-1].acknowledged_since(ended) > 5, "writes")
        return result

    async def control(self, node: Node, method: str, path: str, body: Any = None, *, status: int = 200) -> Any:
        """Make a request on a control socket as a step, and return its document."""
        response = await self.step(node.control, method, path, body)
        self.assertEqual(response.status, status, response.body)
        return response.json

    async def change_keys(self, path: Path, command: str, *, in_use: str = "") -> None:
        """Run ``raftkv keys``, and reload all nodes; with ``in_use``, take snapshots until only that key is left."""

        def has_rotated(node: Node) -> bool:
            node.control("POST", "/v1/snapshots")
            return bool(node.control("GET", "/v1/status").json["encryption"]["in_use"] == [in_use])

        self.call(f"keys {command} {path}")
        for node in self.nodes:
            node.configure(encryption={"keyFile": str(path)})
            await self.control(node, "POST", "/v1/reload")
        for node in self.nodes if in_use else ():
            await self.step(self.wait_until, partial(has_rotated, node), "the end of the rotation")

    async def finish(self) -> None:
        """Check that no write has failed, and that every node has each of them, applied once."""
        await self.loads[-1].stop()
        self.assertEqual({load.failed for load in self.loads}, {0}, self.logs())
        expected = {key: (value, 1) for load in self.loads for key, value in load.acknowledged.items()}
        for node in self.nodes:
            found, more = {}, ""
            while more is not None:
                page = node.request("GET", f"/v1/kv?prefix=load/{more and '&continue=' + more}").json
                found.update((each["key"], (each["value"], each["version"])) for each in page["kvs"])
                more = page.get("continue")
            self.assertEqual(found, expected)
            self.assertNotIn("Traceback", node.log())
        self.assert_same_state(self.nodes)


class ClosingTests(LoadTestCase):
    """The steps for a running cluster."""

    async def test_without_a_stop(self) -> None:
        """An open cluster gets TLS and is closed, without a restart or a failed write."""
        nodes = first, _, _ = self.make_cluster()
        ca = str(self.certs.authority_path)
        self.call(f"certs create --dir {self.certs.path} {' '.join(str(node.path) for node in nodes)}")
        await self.switch_load()
        for node in nodes:
            self.use_tls(node, mode="migrating")
            await self.control(node, "POST", "/v1/reload")
        await self.switch_load(ca=ca)
        await self.control(first, "PUT", "/v1/auth/users/alice", {"roles": ["admin"], "password": PASSWORD})
        for node in nodes:
            self.use_tls(node)
            self.assertEqual((await self.control(node, "POST", "/v1/reload"))["applied"], ["tls.mode"])
            if node is first:  # the others still accept plain text
                await self.control(first, "POST", "/v1/auth/close", status=409)
        role = {"grants": [{"prefix": "load/", "rights": ["read", "write"]}], "cluster": ["monitor"]}
        await self.control(first, "PUT", "/v1/auth/roles/app", role)
        await self.control(first, "PUT", "/v1/auth/users/app", {"roles": ["app"]})
        token = (await self.control(first, "POST", "/v1/auth/tokens", {"user": "app"}))["token"]
        self.assertTrue((await self.control(first, "GET", "/v1/auth/callers?user=anonymous"))["callers"])
        await self.switch_load(ca=ca, token=token)
        await self.control(first, "POST", "/v1/auth/close")
        for node in nodes:
            self.assertEqual(node.set("load/anonymous", "").status, 401)
            node.headers["Authorization"] = f"Bearer {token}"
        await self.finish()
        for node in nodes:
            node.tls = None
            self.assertEqual(node.set("k", "v").json["error"]["code"], "tls_required")
