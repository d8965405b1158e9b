"""Clients that learn the members: behind nginx, and beside the last release."""

import socket
import subprocess
import sys
import time

from raftkv.client import sync
from raftkv.client.routing import route as route_module
from tests.functional.membership_test_case import MembershipTestCase
from tests.functional.processes import Node, environment, free_port
from tests.functional.proxies import NGINX, ProxyTestCase
from tests.support.released.programs import MixedClusterTestCase, released_program

PROGRAM = """
import asyncio, sys
from raftkv.client.aio import KVClient

async def main():
    async with KVClient(sys.argv[1], timeout=60) as client, client.cache("") as cache:
        while await asyncio.to_thread(sys.stdin.readline):
            for _ in range(20):
                counter = await client.increment("n")
                await asyncio.sleep(0.2)
            await cache.wait_for(counter.revision)
            print(cache["n"], flush=True)

asyncio.run(main())
"""


class ProxyTests(ProxyTestCase):
    """Three nodes behind nginx, whose advertised addresses complete no connection."""

    skip = None if NGINX else "nginx is not installed"

    def unreachable(self) -> str:
        """Return an address whose backlog is full."""
        address = "127.0.0.1", free_port()
        self.enterContext(socket.create_server(address, backlog=0))
        self.enterContext(socket.create_connection(address))
        return f"127.0.0.1:{address[1]}"

    def start_nodes(self) -> list[Node]:
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        for name in peers:
            self.make_node(name, peers=peers, httpAdvertisedAddr=self.unreachable()).start()
        self.wait_ready(*self.nodes)
        return self.nodes

    def test_only_the_proxy(self) -> None:
        """The client learns the list, and adds none of its addresses to those that calls try."""
        self.patch(route_module, "_FIRST_CHECK_SECONDS", (1, 1))
        port = self.run_nginx("proxy_set_header Host $host;", *self.start_nodes())
        url = f"http://127.0.0.1:{port}"
        client = self.enterContext(sync.KVClient(url, timeout=60))
        route = client._runner.core.route
        self.wait_until(lambda: client.set("k", "v") and route.members.listed, "the list")
        time.sleep(2)  # the checks fail after a second
        self.assertEqual(len(route.unreached), 3)
        self.assertEqual(route.addresses, (url,))


class ReleaseTests(MixedClusterTestCase, MembershipTestCase):
    """An asyncio program with calls and a cache."""

    def start_program(self, node: Node, first_path: str | None = None) -> None:
        self.program = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, node.url],
            cwd=self.folder,
            env=environment(first_path=first_path),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.enterContext(self.program)
        self.addCleanup(self.program.kill)
        self.calls = 0

    def assert_served(self) -> None:
        """Let the program work for four seconds."""
        print(file=self.program.stdin, flush=True)
        self.calls += 20
        self.assertEqual(self.program.stdout.readline().strip(), str(self.calls))

    def test_released_nodes(self) -> None:
        """Nodes of the release list no members. They serve the program as before."""
        self.start_program(self.make_mixed_cluster(released=3)[0])
        self.assert_served()

    def test_replaced_nodes(self) -> None:
        """It survives when new machines with this program replace all nodes of the release, and one leads."""
        members = list(self.make_mixed_cluster(released=3))
        self.start_program(members[0])
        self.assert_served()
        for name in ("n4", "n5", "n6"):
            members.append(self.join(name, *members))
            self.wait_voters(members[0], *(node.name for node in members))
            self.nodes[3].control("POST", "/v1/cluster/transfer-leadership", {"to": "n4"})  # 0.11.0 reports no change
            self.assert_served()
            old = members.pop(0)
            self.assertEqual(members[-1].control("DELETE", f"/v1/cluster/members/{old.name}").status, 200)
            old.kill()
        self.assert_served()

    def test_released_client(self) -> None:
        """The client of the release continues while the members of a mixed cluster change."""
        released, own, _ = self.make_mixed_cluster()
        self.start_program(own, released_program())
        for name, leader in (("n4", released), ("n5", own)):
            self.make_leader(leader)
            self.join(name, leader)
            self.assert_served()
