"""Real nodes and workers free closed connections, lost links and replaced stores."""

import contextlib
import json
import os
import re
import signal
import socket
import struct
import time
from collections import Counter, deque
from pathlib import Path
from typing import Any, ClassVar

from raftkv.etcd.etcd_messages import METHODS
from raftkv.protocols.rpc_port.rpc_messages import GET
from raftkv.transport.descriptors import raise_limit
from tests.functional.processes import STEADY, Node, free_port
from tests.functional.worker_test_case import WorkerTestCase
from tests.support import served_cluster
from tests.support.reference_cycles import REPORT_SIGNAL
from tests.unit.ports.every_request import EveryRequest, Sent, grpc_call, rpc_messages
from tests.unit.web.api_test_case import request
from tests.unit.web.grpc_test_case import WATCH

ONLY_NODES = True

RESET_AT_CLOSE = (socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
#: Twisted's cycles for a job in a thread and for the lookup of a name; docs/decisions/pauses.md describes this limit.
OF_TWISTED = re.compile(r"callInThreadWithCallback|EndpointReceiver|^(ClassProvides|Implements)( > dict)?$")
TLS_RECORD = b"\x16\x03\x01\x00\x05"


class PlainTests(WorkerTestCase):
    """Three nodes with the default features, which freeze their objects in every turn."""

    host = "127.0.0.1"
    settings: ClassVar[dict[str, Any]] = {}

    def setUp(self) -> None:
        super().setUp()
        self.probe = self.folder / "probe"
        self.probe.mkdir()
        (self.probe / "sitecustomize.py").write_text("from tests.support.reference_cycles import *\nprobe_process()\n")
        peers = {name: f"{self.host}:{free_port()}" for name in ("n1", "n2", "n3")}
        for name in peers:
            self.start(
                self.make_node(name, peers=peers, logSegmentBytes=65536, maxSnapshots=1, **STEADY, **self.settings)
            )
        self.wait_ready(*self.nodes)
        for node in self.nodes:
            self.report(node.process.pid)  # discards what the founding has left, which happens once

    def start(self, node: Node) -> None:
        node.start(first_path=str(self.probe))

    def test_freed(self) -> None:
        """Nothing is left of restarted, stalled and removed peers, of a replaced store, and of any client."""
        leader = self.leader(self.nodes)
        follower = next(node for node in self.nodes if node is not leader)
        self.replace_store(leader, follower)
        self.stall(leader, follower)
        workers = self.workers(follower, 2)[-1:] if "httpWorkers" in self.settings else []
        self.serve_clients(follower)
        (third,) = {*self.nodes} - {leader, follower}
        self.assertEqual(leader.control("DELETE", f"/v1/cluster/members/{third.name}?force=true").status, 200)
        reports = [self.report(pid) for pid in (*workers, follower.process.pid, leader.process.pid)]
        if cycles := {cycle for report in reports for cycle in report["cycles"] if not OF_TWISTED.search(cycle)}:
            self.fail("\n".join(["these cycles are never freed:", *sorted(cycles)]))
        for report in reports:
            objects = Counter(report["objects"])
            self.assertLessEqual(objects["Store"], 1 + objects["UnavailableNode"])  # of the founding, and empty
            self.assertLess(objects["socket"], 30)
        self.assertNotIn("Traceback", self.logs(100_000))

    def replace_store(self, leader: Node, follower: Node) -> None:
        self.assertEqual(follower.request("POST", "/v1/locks/old", {"ttl": 600}).status, 200)
        self.assertEqual(follower.request("POST", "/v1/snapshots", limit=90).status, 200)
        self.workers(follower, self.settings.get("httpWorkers", 0))
        follower.kill()
        for number in range(4):
            time.sleep(1)  # the others dial in vain
            leader.set(f"large/{number}", "v" * 100_000)
            self.assertEqual(leader.request("POST", "/v1/snapshots?compact=true", limit=90).status, 200)
        self.start(follower)
        self.wait_ready(follower)
        self.wait_until(lambda: "restored the snapshot up to" in follower.log(), "the leader's snapshot")

    def stall(self, leader: Node, follower: Node) -> None:
        leader.signal(signal.SIGSTOP)
        follower.request("PUT", "/v1/kv/forwarded", limit=60)
        follower.request("GET", "/v1/cluster/status", limit=60)
        self.leader([node for node in self.nodes if node is not leader])
        leader.signal(signal.SIGCONT)
        self.wait_ready(*self.nodes)

    def serve_clients(self, node: Node) -> None:
        tables = served_cluster.ServedClusterTestCase()
        tables.setUp()
        requests = next(EveryRequest(tables.node, lambda *request: node.control(*request).json).groups())
        for seconds, resets in ((2, False), (0, True)):
            with contextlib.ExitStack() as clients:
                for sent in requests:
                    client = clients.enter_context(self.connection(node, sent))
                    client.sendall(sent.data)
                    if resets:
                        client.setsockopt(*RESET_AT_CLOSE)
                        client.close()
                time.sleep(seconds)
        with socket.socket(socket.AF_UNIX) as client, contextlib.chdir(node.data_dir):
            client.connect("control.sock")
            client.sendall(b"GET /v1/watch?key=k HTTP/1.1\r\nHost: localhost\r\n\r\n")
            self.assertIn(b"200 OK", client.recv(100))
        examples = {sent.protocol: sent.data for sent in requests}
        for port in (node.http_port, node.rpc_port, node.raft_port):
            for data in (b"", TLS_RECORD, TLS_RECORD + b"wrong", *examples.values()):
                with (
                    socket.create_connection(("127.0.0.1", port), 0.2) as client,
                    contextlib.suppress(TimeoutError, ConnectionError),
                ):
                    client.sendall(data)
                    client.recv(100)
        self.wait_until(lambda: self.metric(node, "connections") <= 1, "the end of all connections")

    def connection(self, node: Node, sent: Sent) -> socket.socket:
        client = socket.create_connection(("127.0.0.1", node.rpc_port if sent.protocol == "rpc" else node.http_port))
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return node.tls.wrap_socket(client, server_hostname="127.0.0.1") if node.tls else client

    def report(self, pid: int) -> Any:
        path = self.probe / f"{pid}.json"
        path.unlink(missing_ok=True)
        os.kill(pid, REPORT_SIGNAL)
        self.wait_until(path.exists, f"the report of process {pid}")
        return json.loads(path.read_text())


class TlsWorkerTests(PlainTests):
    """With TLS, a worker, an engine, and host names, which Twisted dials with another endpoint."""

    host = "localhost"
    settings: ClassVar[dict[str, Any]] = {"tls": True, "httpWorkers": 1, "engine": "lmdb"}


class ResidentMemoryTests(WorkerTestCase):
    """One node with its usual collector."""

    forks_nodes = False

    timeout = 900

    def test_clients_come_and_go(self) -> None:
        """Each kind of client adds under 5 MiB after its second round, and 100,000 under 10 after the first 9,000."""
        raise_limit(4000)
        node = self.node = self.make_node(logLevel="info")
        node.start()
        self.wait_ready(node)
        node.set("k", "the value")
        watch = grpc_call(METHODS[WATCH], {"create_request": {"key": b"k", "start_revision": 1}})
        rows = {
            "gRPC watches": self.rounds(node.http_port, watch),
            "gRPC watches, replaced one by one": self.rounds(node.http_port, watch, count=500, kept=300),
            "HTTP reads": self.rounds(node.http_port, request("GET", "/v1/kv/k")),
            "HTTP watches": self.rounds(node.http_port, request("GET", "/v1/watch?key=k&from_revision=1")),
            "RPC reads": self.rounds(node.rpc_port, rpc_messages((GET, 1, [b"k"], 0))),
        }
        print("resident MiB:", rows)
        for name, sizes in rows.items():
            self.assertLess(sizes[-1] - sizes[1], 5, name)
        self.assertLess(max(map(max, rows.values())) - rows["gRPC watches"][2], 10)

    def rounds(self, port: int, data: bytes, *, count: int = 3000, kept: int = 3000) -> list[float]:
        """Return the resident MiB in each of eight rounds of ``count`` clients, of which ``kept`` stay to its end."""
        sizes, clients = [], deque()
        for _ in range(8):
            for _ in range(count // 50):
                for client in self.served_clients(port, data, 50):
                    clients.append(client)
                    if len(clients) > kept:
                        clients.popleft().close()
            time.sleep(0.3)  # for a check of the collector
            status = Path(f"/proc/{self.node.process.pid}/status").read_text()
            sizes.append(round(int(re.findall(r"VmRSS:\s+(\d+)", status)[0]) / 1024, 1))
            while clients:
                clients.pop().close()
            self.wait_until(lambda: self.metric(self.node, "connections") <= 1, "the end of all connections")
        return sizes

    def served_clients(self, port: int, data: bytes, count: int) -> list[socket.socket]:
        clients = [socket.create_connection(("127.0.0.1", port), 60) for _ in range(count)]
        for client in clients:
            client.setsockopt(*RESET_AT_CLOSE)  # or the machine would run out of ports
            client.sendall(data)
        for client in clients:
            received = b""
            while b"the value" not in received:
                self.assertTrue(part := client.recv(4096), received)
                received += part
        return clients
