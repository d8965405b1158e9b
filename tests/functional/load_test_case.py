"""The base class for tests that change a cluster of real processes while clients write."""

import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from tests.functional.canaries import PASSWORD
from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.commands import CommandTestCase
from tests.functional.load import Load
from tests.functional.manual_commands import Command
from tests.functional.processes import Node, environment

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

    async def step[T](self, action: Callable[..., T], *arguments: Any) -> T:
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
            of_engine = {"readableKeyNames": True} if "engine" in node.settings["raft"] else {}
            node.configure(encryption={"keyFile": str(path), **of_engine})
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
