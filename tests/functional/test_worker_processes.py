"""A node with ``httpWorkers``."""

import os
import signal
import socket

from tests.functional.worker_test_case import WorkerTestCase, is_alive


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
