"""The base class for tests of a node with HTTP worker processes."""

import http.client
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.functional.processes import FunctionalTestCase, Node


def is_alive(pid: int) -> bool:
    """Return whether a process runs; an orphan may stay a zombie in a container."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


class WorkerTestCase(FunctionalTestCase):
    """Finds the workers of a node, and keeps connections to them."""

    def workers(self, node: Node, count: int = 2) -> list[int]:
        """Wait until this many workers have become ready, and return their process ids."""
        self.wait_until(lambda: len(self._ready(node)) >= count, f"{count} workers", 60)
        return self._ready(node)

    def _ready(self, node: Node) -> list[int]:
        return [*map(int, re.findall(r"HTTP worker (\d+) is ready", node.log()))]

    def connect(self, node: Node) -> http.client.HTTPConnection:
        """Return a connection that has served a request."""
        connection = http.client.HTTPConnection("127.0.0.1", node.http_port, timeout=30)
        if node.tls:
            connection = http.client.HTTPSConnection("127.0.0.1", node.http_port, timeout=30, context=node.tls)
        self.addCleanup(connection.close)
        self.assertEqual(self.put(connection), 200)
        return connection

    def put(self, connection: http.client.HTTPConnection) -> int | None:
        """Return the status of a write; ``None`` if the connection is lost."""
        # In a new thread: after a broken pipe, Python 3.14 raises that error also for a thread's other TLS sockets.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(self._put, connection).result()

    def _put(self, connection: http.client.HTTPConnection) -> int | None:
        try:
            connection.request("PUT", "/v1/kv/k")
            with connection.getresponse() as response:
                response.read()
                return response.status
        except OSError:
            return None

    def metric(self, node: Node, name: str) -> float:
        return float(re.findall(rf"\nraftkv_http_{name} (\S+)", node.control("GET", "/metrics").body.decode())[0])
