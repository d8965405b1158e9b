"""A node with ``httpWorkers``."""

from __future__ import annotations

import http.client
import os
import re
import signal
import socket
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
        try:
            connection.request("PUT", "/v1/kv/k")
            with connection.getresponse() as response:
                response.read()
                return response.status
        except OSError:
            return None

    def metric(self, node: Node, name: str) -> float:
        return float(re.findall(rf"\nraftkv_http_{name} (\S+)", node.control("GET", "/metrics").body.decode())[0])


class WorkerProcessTests(WorkerTestCase):
    """The life of workers."""

    def test_life(self) -> None:
        """Workers share the connections; a dead one is replaced; none outlives a killed node or keeps its port."""
        node = self.make_node(tls=True, httpWorkers=2)
        node.start()
        first, _ = self.workers(node)
        self.wait_ready(node)
        self.wait_until(lambda: self.metric(node, "connections") == 1, "the end of earlier connections")
        connections = [self.connect(node) for _ in range(6)]
        self.assertEqual(self.metric(node, "worker_requests_total"), 5)  # the first one has admitted the caller
        self.assertEqual(node.request("PUT", "/v1/kv/large", b"v" * 2**20).status, 200)
        self.assertEqual(node.get("large"), "v" * 2**20)

        os.kill(first, signal.SIGKILL)
        workers = self.workers(node, 3)
        self.assertCountEqual([*map(self.put, connections)], [200, None] * 3)
        self.assertEqual((self.metric(node, "workers"), self.metric(node, "worker_failures_total")), (2, 1))

        node.kill()
        socket.create_server(("127.0.0.1", node.http_port)).close()
        self.wait_until(lambda: not any(map(is_alive, workers)), "the end of the workers")
        self.assertNotIn("Traceback", node.log())

    def test_half_close(self) -> None:
        """With or without workers, a client that closes its side, like ``nc -N``, gets the response and no reset."""
        for count in (0, 1):
            node = self.make_node(f"n{count}", httpWorkers=count)
            node.start()
            self.wait_ready(node)
            self.workers(node, count)
            self.connect(node)
            for header in (b"Accept: */*", b"Connection: close"):
                node.signal(signal.SIGSTOP)  # so that the request and the end of the input arrive together
                with socket.create_connection(("127.0.0.1", node.http_port), 30) as client:
                    client.sendall(b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n%b\r\n\r\n" % header)
                    client.shutdown(socket.SHUT_WR)
                    node.signal(signal.SIGCONT)
                    with client.makefile("rb") as response:
                        self.assertRegex(response.read(), rb"(?s)^HTTP/1.1 200 .*}\n$")
