"""Real nodes with TLS."""

import contextlib
import json
import pickle
import socket
import ssl
from pathlib import Path
from typing import Any

from raftkv.protocols.rpc_port.rpc_messages import CALL, ERROR, RESULT
from tests.functional.cluster_test_case import move
from tests.functional.commands import CommandTestCase
from tests.functional.processes import Node
from tests.functional.raw_connections import ask, frame, hello


def until_closed(connection: socket.socket, data: bytes = b"") -> bytes:
    """Send data, and return all that arrives until the node closes; raises if it does not."""
    received = b""
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        connection.sendall(data)
        while part := connection.recv(65536):
            received += part
    return received


def resident_bytes(node: Node) -> int:
    """Return the memory of a node."""
    assert node.process is not None
    return int(Path(f"/proc/{node.process.pid}/statm").read_text().split()[1]) * 4096


class MakesFile:
    """Creates a file if it is ever unpickled."""

    def __reduce__(self) -> tuple[Any, ...]:
        return open, ("unpickled", "w")


class TlsTests(CommandTestCase):
    """Nodes that require TLS."""

    forks_nodes = False

    def connect(self, port: int, certificate: Path | None = None, *, tls: bool = True) -> socket.socket:
        """Return a connection to a port."""
        connection = socket.create_connection(("127.0.0.1", port), timeout=30)
        if tls:
            context = ssl.create_default_context(cafile=self.certs.authority_path)
            if certificate is not None:
                context.load_cert_chain(certificate, certificate.with_suffix(".key"))
            connection = context.wrap_socket(connection, server_hostname="localhost")
        self.addCleanup(connection.close)
        return connection

    def test_b85_members(self) -> None:
        """A node joins with only its certificate, gets a snapshot, and all return at addresses that no certificate
        names (B85). No node dials in plain text (B83).
        """
        (first,) = self.make_cluster(1, tls=True, maxSnapshots=1)
        for _ in range(1100):  # more entries than a snapshot leaves in the log
            first.control("PUT", "/v1/kv/small", b"v")
        self.assertEqual(first.request("POST", "/v1/snapshots").status, 200)
        second = self.make_node("n2", tls=True, join=[f"127.0.0.1:{first.rpc_port}"])
        second.start()
        self.wait_ready(second)
        self.assertGreater(second.status()["snapshot_index"], 0)
        self.assertEqual(second.set("large", "x" * 900_000).status, 200)
        self.assertEqual([second.stop(), first.stop()], [0, 0])
        del second.settings["raft"]["join"]
        move(self.nodes, "127.0.0.2")
        for node in self.nodes:
            node.start()
        self.wait_ready(*self.nodes)
        for node in self.nodes:
            self.assertEqual((node.set("k", "v").status, len(node.get("large"))), (200, 900_000))
            self.assertNotRegex(node.log(), "no TLS with|Traceback")

    def test_b82_b84_certificates(self) -> None:
        """Also in an open cluster, only members make node requests (B82). A revocation closes connections (B84)."""
        (node,) = self.make_cluster(1, tls=True)
        self.certs.add_user("n2")
        self.certs.add_node("n3", [])
        user, member, status = self.certs.user_path("n2"), self.certs.node_path("n3"), node.status()
        join = {"id": "n2", "incarnation": "0" * 32, **dict.fromkeys(("raft_addr", "rpc_addr", "http_addr"), "")}
        for certificate in (None, member, user):
            refusal = ask(self.connect(node.rpc_port, certificate), hello("rpc-node", status["cluster_id"], "n2"))
            self.assertIn("expected the certificate of member 'n2'", refusal[1])
            ask(client := self.connect(node.rpc_port, certificate), hello("client"))
            self.assertEqual(ask(client, frame(CALL, 1, "status", {}))[0], RESULT)
            for request in (frame(CALL, 2, "join", join), frame(CALL, 3, "membership", {})):
                answer = ask(client, request)
                self.assertEqual((answer[0], "forbidden" in str(answer)), (ERROR, True), answer)
        self.assertEqual(until_closed(self.connect(node.raft_port, user), hello("ask", "", "n2")), b"")

        watch = self.connect(node.http_port, user)
        watch.sendall(b"GET /v1/watch?key=k HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n")
        self.assertIn(b"200 OK", watch.recv(100))
        self.certs.revoke("n2")
        self.assertEqual(until_closed(client), b"")
        until_closed(watch)
        refused = until_closed(self.connect(node.http_port, user), b"GET /health/live HTTP/1.0\r\n\r\n")
        self.assertRegex(refused, b"(?s)^HTTP/1.1 401 .*user:n2' is revoked")

        self.certs.revoke("n1")
        node.control("POST", "/v1/reload")
        metrics = dict(line.rsplit(" ", 1) for line in node.request("GET", "/metrics").body.decode().splitlines())
        self.assertEqual(metrics['raftkv_alarm{alarm="certificate"}'], "1.0")
        self.assertEqual(float(metrics["raftkv_certificate_expires_seconds"]), status["certificate_expires"])
        shown = json.loads(self.call(f"certs show {node.url} --json"))
        self.assertEqual(shown["certificates"][0]["names"][0], "uri:raftkv:node:n1")

    def test_b70_b72_bad_input(self) -> None:
        """Every port closes slow, endless and malformed input, evaluates none of it, and does not grow (B70, B72)."""
        (node,) = self.make_cluster(1, tls=True, limits={"headerTimeout": 3, "idleTimeout": 3})
        member, endless, before = self.certs.node_path("n1"), bytes(64 << 20), resident_bytes(node)
        chunked = b"PUT /v1/kv/k HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\nfffffff\r\n"
        connections = []
        for port in (node.http_port, node.rpc_port, node.raft_port):
            for tls, *parts in (
                (False, b""),
                (False, b"\x16\x03\x01\x02\x00\x01"),
                (False, b"\x16\x03\x01\x40\x00\x01\xff\xff\xff", endless),
                (False, b"GET /", endless),
                (True, b""),
                (True, pickle.dumps(MakesFile()) + b"\n"),
                (True, b"\xdd\xff\xff\xff\xff"),
                (True, chunked if port == node.http_port else b"\xc6\xff\xff\xff\xff", endless),
            ):
                connections.append(self.connect(port, member, tls=tls))
                with contextlib.suppress(ConnectionError, ssl.SSLError):
                    for part in parts:
                        connections[-1].sendall(part)
        for connection in connections:
            self.assertNotIn(b"200 OK", until_closed(connection))
        self.assertLess(resident_bytes(node) - before, 40 << 20)
        self.assertEqual((node.set("k", "v").status, (self.folder / "unpickled").exists()), (200, False))
        self.assertNotIn("Traceback", node.log())

    def test_slow_reader(self) -> None:
        """Responses that a client does not read wait outside the node's memory, and arrive when it reads."""
        (node,) = self.make_cluster(1, tls=True)
        node.set("k", "x" * 1_000_000)
        before, client = resident_bytes(node), self.connect(node.http_port)
        client.sendall(b"GET /v1/kv/k HTTP/1.1\r\nHost: h\r\n\r\n" * 59 + b"GET /v1/kv/k HTTP/1.0\r\n\r\n")
        for _ in range(100):  # each is at least one turn of the node's reactor
            node.control("GET", "/get?key=other")
        self.assertLess(resident_bytes(node) - before, 20 << 20)
        with client.makefile("rb") as stream:
            self.assertEqual(stream.read().count(b"x" * 1_000_000), 60)
