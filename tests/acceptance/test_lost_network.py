"""A client whose machine loses its network, simulated by virtual interfaces between two network namespaces."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from typing import Any

from twisted.trial.unittest import SkipTest

from tests.functional.processes import FunctionalTestCase, Node, free_port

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

    def ip(self, *arguments: str) -> None:
        """Run ``ip``."""
        subprocess.run(["ip", *arguments], check=True, capture_output=True)

    def setUp(self) -> None:
        super().setUp()
        if os.geteuid() != 0 or shutil.which("ip") is None:
            raise SkipTest("only root can make network namespaces, with iproute2")
        self.name = f"raftkv{os.getpid()}"
        try:
            self.ip("netns", "add", self.name)
        except subprocess.CalledProcessError as error:
            raise SkipTest(f"no network namespace can be made here: {error.stderr}") from None
        self.addCleanup(self.ip, "netns", "delete", self.name)  # and the interfaces with it
        near, far = f"a{os.getpid()}", f"b{os.getpid()}"
        self.ip("link", "add", near, "type", "veth", "peer", "name", far, "netns", self.name)
        self.ip("address", "add", "198.18.7.1/30", "dev", near)
        self.ip("link", "set", near, "up")
        self.ip("-n", self.name, "address", "add", "198.18.7.2/30", "dev", far)
        self.ip("-n", self.name, "link", "set", far, "up")
        self.far = far

    def watchers(self, node: Node) -> int:
        """Return how many watches are open."""
        lines = node.request("GET", "/metrics").body.decode().splitlines()
        (value,) = (line.split()[1] for line in lines if line.startswith("raftkv_watchers "))
        return int(float(value))

    def test_watch(self) -> None:
        """A watch is closed after a minute if its client does not acknowledge the data."""
        port = free_port()
        node = self.make_node(httpAddr=f":{port}")
        node.http_port = port
        node.start()
        self.wait_ready(node)
        script = CLIENT.format(address="198.18.7.1", port=port)
        command = ["ip", "netns", "exec", self.name, sys.executable, "-c", script]
        client: Any = subprocess.Popen(command, stdout=subprocess.PIPE)
        self.addCleanup(client.stdout.close)
        self.addCleanup(client.wait)
        self.addCleanup(client.kill)
        self.assertEqual(client.stdout.readline(), b"watching\n")
        self.assertEqual(self.watchers(node), 1)
        self.ip("-n", self.name, "link", "set", self.far, "down")
        gone = time.monotonic()
        self.assertEqual(node.set("k", "v").status, 200)
        self.wait_until(lambda: self.watchers(node) == 0, "the watch to end", 150)
        self.assertGreater(time.monotonic() - gone, 30)
