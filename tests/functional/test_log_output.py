"""The log of a real node: when its destination is not read, and when the node is encrypted."""

import base64
import contextlib
import os
import re
import signal
import socket
import time

from raftkv.protocols.rpc_port.rpc_messages import CALL
from tests.functional.commands import CommandTestCase
from tests.functional.processes import PATIENCE_SECONDS, Node
from tests.functional.raw_connections import frame, hello

_REQUESTS = 400  # whose lines exceed the 4 MiB that a node keeps
_HANGING_AUDIT_FILE = """
import os, threading

def hanging_open(path, *arguments, real_open=os.open, **options):
    if os.path.basename(path) == "audit":
        threading.Event().wait()
    return real_open(path, *arguments, **options)

os.open = hanging_open
"""


class UnreadLogTests(CommandTestCase):
    """The log goes to a named pipe that is full from the start."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.make_node(httpAccessLog=True)
        os.mkfifo(self.folder / "pipe")
        self.pipe = os.open(self.folder / "pipe", os.O_RDWR | os.O_NONBLOCK)
        self.addCleanup(os.close, self.pipe)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(self.pipe, b"\n" * 4096)

    def flood(self) -> int:
        """Make requests with long lines in the access log, and return the number of dropped lines."""
        self.wait_ready(self.node)
        for number in range(_REQUESTS):
            self.assertEqual(self.node.request("GET", f"/none/{number}/{'x' * 12_000}").status, 404)
        self.assertEqual(self.node.set("k", "v").status, 200)
        metrics = self.node.request("GET", "/metrics").body
        return int(re.findall(rb"\nraftkv_dropped_log_lines_total (\d+)", metrics)[0])

    def test_standard_output(self) -> None:
        """A node starts, serves and stops with status 0, and counts the lines that it drops."""
        self.node.wrapper = ("sh", "-c", 'exec "$@" >pipe 2>&1', "sh")
        self.node.start()
        self.assertGreater(self.flood(), 0)
        self.assertEqual(self.node.stop(), 0)

    def test_file_of_a_daemon(self) -> None:
        """A daemon serves too. When the file takes lines again, it gets them in order, with the number of the rest."""
        done = self.run_twistd("--logfile=pipe", "raftkv", "--config", self.node.path.name)
        self.assertEqual(done.returncode, 0, done)
        pid = int((self.node.data_dir / "raftkv.pid").read_text())
        os.kill(pid, signal.SIGUSR1)
        dropped, received = self.flood(), bytearray()

        def has_arrived(text: bytes) -> bool:
            with contextlib.suppress(BlockingIOError):
                while True:
                    received.extend(os.read(self.pipe, 1 << 20))
                    time.sleep(0.002)  # for the next part
            return text in received

        self.wait_until(lambda: has_arrived(b"were dropped"), "the number of dropped lines")
        os.kill(pid, signal.SIGTERM)
        self.wait_until(lambda: has_arrived(b"Server Shut Down"), "the last line")
        self.assertEqual(received.count(b"starting up"), 1)
        numbers = [int(number) for number in re.findall(rb"GET /none/(\d+)/", received)]
        self.assertEqual(numbers, [*range(len(numbers))])
        (reported,) = map(int, re.findall(rb"(\d+) lines of this log were dropped", received))
        self.assertTrue(0 < _REQUESTS - len(numbers) <= dropped <= reported, (len(numbers), dropped, reported))


class HangingAuditFileTests(CommandTestCase):
    def test_stop(self) -> None:
        """A node whose audit file hangs serves, stops with status 0, and logs that records are lost."""
        (self.folder / "sitecustomize.py").write_text(_HANGING_AUDIT_FILE)
        node = self.make_node(audit={"file": "audit", "level": "all"})
        node.start(first_path=str(self.folder.absolute()))
        self.wait_ready(node)
        self.assertEqual(node.set("k", "v").status, 200)
        self.assertEqual(node.stop(), 0)
        self.assertIn("(audit.file), so records are lost: it is too slow for the stop", node.log())


class EncryptedLogTests(CommandTestCase):
    def use_planted_names(self, node: Node) -> None:
        """Send permitted, failing, refused and malformed requests with such names."""
        encoded = base64.b64encode(b"planted/a").decode()
        requests = (
            ("PUT", "/v1/kv/planted/a", b"v"),
            ("GET", "/v1/kv/planted/none", None),
            ("GET", "/v1/kv?prefix=planted/", None),
            ("DELETE", "/v1/kv?start=planted/x&end=planted/y", None),
            ("POST", "/set", {"key": "planted/b", "value": "v"}),
            ("POST", "/v1/locks/planted/lock", {"ttl": 5}),
            ("DELETE", "/v1/locks/planted/lock?token=99", None),
            ("POST", "/v3/kv/put", {"key": encoded, "value": encoded}),
            ("PUT", "/planted", None),
        )
        node.control("PUT", "/v1/auth/users/root", {"roles": ["admin"]})
        for number, request in enumerate(requests):
            node.request(*request)
            # Only the first refusal of a user is logged.
            node.control("PUT", f"/v1/auth/users/u{number}", {})
            token = node.control("POST", "/v1/auth/tokens", {"user": f"u{number}"}).json["token"]
            node.request(*request, headers={"Authorization": f"Bearer {token}"})
        for port in (node.http_port, node.rpc_port, node.raft_port):
            for data in (b"GET /v1/kv/planted\0 HTTP/1.1\r\n\r\n", hello("client") + frame(CALL, b"planted", 1)):
                with socket.create_connection(("127.0.0.1", port), PATIENCE_SECONDS) as connection:
                    connection.sendall(data)
                    with contextlib.suppress(ConnectionResetError):
                        connection.recv(65536)

    def test_names_of_keys(self) -> None:
        """From the reload that turns encryption on, no line at any level names a key; the audit file does."""
        keys = self.folder / "raftkv.keys"
        self.call(f"keys create {keys}")
        (node,) = self.make_cluster(1, limits={"slowRequest": "1ms"}, audit={"file": "audit"})
        node.control("PUT", "/v1/auth/users/ann", {})
        token = node.control("POST", "/v1/auth/tokens", {"user": "ann"}).json["token"]
        node.request("PUT", "/v1/kv/readable", b"v", headers={"Authorization": f"Bearer {token}"})
        node.configure(encryption={"keyFile": str(keys)})
        self.assertEqual(node.control("POST", "/v1/reload").status, 200)
        self.use_planted_names(node)
        self.assertEqual(node.stop(), 0)
        self.assertEqual([line for line in node.log().splitlines() if "planted" in line], [])
        self.assertIn("refused ann at 127.0.0.1: the request needs the right write on key readable in", node.log())
        self.assertIn("refused u0 at 127.0.0.1: the request needs the right write in the namespace", node.log())
        self.assertIn("planted", (self.folder / "audit").read_text())
