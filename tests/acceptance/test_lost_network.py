"""A client whose machine loses its network."""

import subprocess
import sys
import time
from typing import Any

from tests.acceptance.host_networks import WAIVERS, make_network
from tests.functional.processes import FunctionalTestCase, Node

CLIENT = """
import socket, sys, time
connection = socket.create_connection(("{address}", {port}))
connection.sendall(b"GET /v1/watch?prefix=k HTTP/1.1\\r\\nHost: x\\r\\n\\r\\n")
connection.recv(1)
print("watching", flush=True)
time.sleep(1000)
"""


class LostNetworkTests(FunctionalTestCase):
    """A client that disappears without a FIN or RST packet."""

    timeout = 300

    def watchers(self, node: Node) -> int:
        """Return how many watches are open."""
        lines = node.control("GET", "/metrics").body.decode().splitlines()
        (value,) = (line.split()[1] for line in lines if line.startswith("raftkv_watchers "))
        return int(float(value))

    def test_watch(self) -> None:
        """A watch is closed after a minute if its client does not acknowledge the data."""
        network = make_network(self, "node", "client")
        node = self.make_node(httpAddr=":8080")
        node.configure(**WAIVERS)
        node.wrapper = network.wrapper("node")
        node.start()
        self.wait_until(lambda: "has caught up" in node.log(), "the node")
        script = CLIENT.format(address=network.addresses["node"], port=8080)
        command = [*network.wrapper("client"), sys.executable, "-c", script]
        client: Any = subprocess.Popen(command, stdout=subprocess.PIPE)
        self.addCleanup(client.stdout.close)
        self.addCleanup(client.wait)
        self.addCleanup(client.kill)
        self.assertEqual(client.stdout.readline(), b"watching\n")
        self.assertEqual(self.watchers(node), 1)
        network.silence("client")
        gone = time.monotonic()
        self.assertEqual(node.control("PUT", "/v1/kv/k", b"v").status, 200)
        self.wait_until(lambda: self.watchers(node) == 0, "the watch to end", 150)
        self.assertGreater(time.monotonic() - gone, 30)
