"""The commands of the page about rolling restarts and upgrades, run under load."""

from __future__ import annotations

import shlex
import time

from tests.functional.load import Load
from tests.functional.operator_shell import OperatorTestCase, commands_in, section
from tests.functional.processes import ROOT, free_port, sleep
from tests.support.released.catalogue import NEWEST_RELEASE
from tests.support.released.programs import released_program


class RollingTests(OperatorTestCase):
    """Three nodes. To save pip's time, a wheel is an empty file, and its installation a link to this source."""

    timeout = 600
    release = NEWEST_RELEASE
    python = f"""case $3 in
        wheel) mkdir "$6" && touch "$6/raftkv.whl" ;;
        *) [ -f "$7" ] && ln -s {shlex.quote(str(ROOT))} "$6" ;;
    esac"""

    async def test_commands(self) -> None:
        """The nodes are restarted and upgraded from a released revision, and no acknowledged write is lost."""
        peers = {f"node{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        nodes = [self.make_node(name, peers=peers, electionTimeout=1.0, heartbeatInterval=0.1) for name in peers]
        self.start_machines(released_program(self.release))
        await self.type(commands_in(section("Releases"))[0])
        load = Load(nodes, writers=3, pause_seconds=0.03)
        for command in commands_in("\n".join(map(section, ("Upgrade", "Restart", "Upgrade the nodes")))):
            if self.leader(nodes) is not nodes[0]:  # as in the lists of the page
                await sleep(1)
                nodes[0].request("POST", "/v1/cluster/transfer-leadership", {"to": "node1"})
            began, failed = time.monotonic(), load.failed
            await self.type(command)
            print(
                f"\n      {command.splitlines()[0]} … {time.monotonic() - began:.0f} s, "
                f"{load.acknowledged_since(began)} writes, {load.failed - failed} failed, "
                f"longest pause {load.longest_pause_since(began):.2f} s ",
                end="",
            )
        await load.stop()
        for node in nodes:
            self.assertTrue((self.folder / node.name / "installed").samefile(ROOT))
            await self.verify(node, load)
        self.assert_same_state(nodes)
