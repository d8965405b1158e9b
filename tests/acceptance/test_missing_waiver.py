"""An open cluster on several machines, of which one lacks ``auth.anonymous``."""

from __future__ import annotations

import sys

from tests.acceptance import test_other_machines
from tests.functional.processes import RAFTKV

CLIENTS = """
import sys
from twisted.internet.task import deferLater, react
from raftkv.client import KVClient, NativeClient
from raftkv.errors import Unauthenticated

async def main(reactor):
    hosts = sys.argv[1:]
    for client in KVClient([f"http://{host}:8080" for host in hosts]), NativeClient([f"{host}:8081" for host in hosts]):
        try:
            for _ in range(20):
                await client.increment("n")
                await deferLater(reactor, 0.2)
            print("served")
        except Unauthenticated as error:
            print("refused" if "auth.anonymous: true" in str(error) else error)
        await client.close()

react(main)
"""

HOSTS = ("n1", "n2", "n3")


class MissingWaiverTests(test_other_machines.MachinesTestCase):
    """The clients get the address of that node first."""

    def clients(self, *hosts: str) -> list[str]:
        return self.output("client", sys.executable, "-c", CLIENTS, *map(self.addresses.get, hosts)).splitlines()

    def test_other_addresses(self) -> None:
        """The other nodes serve them, also if that node leads. Without these, they get its refusal."""
        first, *others = (self.node_on(host, peers=HOSTS, auth={"anonymous": host != "n1"}) for host in HOSTS)
        for node in self.nodes:
            node.configure(tls={"mode": "plaintext"})
            node.start()
        self.wait_serving(*others)
        notes = [self.output(node.name, *RAFTKV, "config", "check", node.path) for node in self.nodes]
        self.assertEqual(["need a login" in each for each in notes], [True, False, False])
        self.assertIn("or auth.anonymous: true", notes[0])
        self.assertIn("HTTP/1.1 401", self.curl("/v1/kv/k", "-i"))
        addresses = ",".join(map(self.addresses.get, HOSTS))
        for leader in ("n2", "n1"):
            self.assertEqual(first.control("POST", "/v1/cluster/transfer-leadership", {"to": leader}).status, 200)
            self.assertEqual(self.clients(*HOSTS), ["served"] * 2)
            self.assertEqual(self.clients("n2"), ["served"] * 2)
            self.assertRegex(self.output("client", *RAFTKV, "get", "n", "-a", addresses), r"^\d+$")
            self.assertIn("n1 is not ready", self.output("client", *RAFTKV, "doctor", "-a", addresses))
        self.assertEqual(self.clients("n1"), ["refused"] * 2)
        self.assertEqual(self.clients("n1", "client"), ["refused"] * 2)  # no node runs at the second address
