"""The three nodes of a rehearsal with their disks and credentials, and the commands that an operator runs on them."""

import http.client
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import threading
import time
from base64 import b64encode
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

from raftkv.client.sync import KVClient
from raftkv.transport import certificate_authority
from raftkv.transport.certificate_authority import CertificateFolder
from tests.functional.canaries import PASSWORD
from tests.functional.processes import Node, Response, free_port, is_ready
from tests.functional.smalldisk import SmallDisk
from tests.tools.rehearsal.cluster_setup import (
    CALL_SECONDS,
    CERTIFICATE_SECONDS,
    DISK_BYTES,
    LOGIN_SECONDS,
    MEMORY_BYTES,
    Setup,
)
from tests.tools.rehearsal.journal import Fault, Journal, TimedOut
from tests.tools.rehearsal.machine import family, memory_bytes

USER = "app"
GREEDY, MODEST = "greedy", "modest"  #: each names a tenant's user, role and namespace
ELECTION = "election"  #: the disturbance while the operator causes a change of the leader
OPENED = "opened"  #: the disturbance while the operator has opened a closed cluster
FULL_DISK = "full disk"  #: the disturbance while the operator fills the disks
NO_RESPONSE = (OSError, http.client.HTTPException)

_WITHOUT_OUR_SOURCE = ("env", "-u", "PYTHONPATH")  # the program may be of another revision


class _ShortLivedCertificates(CertificateFolder):
    """Issues certificates that last for seconds."""

    _lock = threading.Lock()

    def _issue(self, path: Path, *arguments: Any) -> None:
        life = timedelta(seconds=LOGIN_SECONDS if path.parent.name == "users" else CERTIFICATE_SECONDS)
        with self._lock, patch.multiple(certificate_authority, _LIFE=life, _CLOCK_SKEW=timedelta(seconds=1)):
            super()._issue(path, *arguments)


class Cluster:
    """Three nodes.

    :param program: the ``raftkv`` command, for the nodes and the operator.
    :param cleanup: receives what ends the processes and unmounts the disks.
    :ivar token: of the administrator; ``None`` in an open cluster.
    """

    def __init__(self, setup: Setup, folder: Path, program: Path, journal: Journal, cleanup: ExitStack) -> None:
        self.setup = setup
        self.folder = folder
        self.ca = folder / "certs" / "ca.crt" if setup.tls else None
        self.token: str | None = None
        self.nodes: list[Node] = []
        self.disks: dict[str, SmallDisk] = {}
        self._program = str(program)
        self._journal = journal
        self._cleanup = cleanup

    def found(self) -> None:
        """Start the nodes for the first time, and close the cluster if it has accounts."""
        (self.folder / "archive").mkdir()
        if self.setup.encryption:
            self.run("keys", "create", "raftkv.keys")
        if self.ca:
            CertificateFolder(self.ca.parent, now=datetime.now(UTC)).create_authority()
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        for name, engine in zip(peers, self.setup.engines, strict=True):
            settings = {"raft.peers": peers, "raft.bindAddr": peers[name], "raft.engine": engine}
            node = self.make_node(name, self.setup.settings() | settings)
            if self.ca:
                self.authority().add_node(name, [])
                node.tls = ssl.create_default_context(cafile=self.ca)
            node.configure(tls={"dir": f"certs/{name}"} if self.ca else {"mode": "plaintext"})
            self.disks[name] = SmallDisk(node, str(DISK_BYTES))
            self._cleanup.callback(self.disks[name].remove)
            self._cleanup.callback(kill, node)
            self.nodes.append(node)
        if self.ca:  # before the start, which can take longer than a certificate lasts
            threading.Thread(target=self._renew_certificates, daemon=True).start()
        for node in self.nodes:
            node.start()
        self.wait_ready(*self.nodes)
        if self.setup.accounts:
            self._close()

    def make_node(self, name: str, settings: Mapping[str, Any]) -> Node:
        """Return a node with its own ports and capped memory, which is not started."""
        port = free_port()
        addresses = {key: f"127.0.0.1:{free_port()}" for key in ("rpcAddr", "raft.bindAddr")}
        own = {"raft.nodeID": name, "raft.dataDir": f"data/{name}", "httpAddr": f"127.0.0.1:{port}"}
        node = Node(self.folder, name, {**addresses, **own, **settings}, port)
        self._journal.stalls.nodes.append(node)
        node.wrapper = (*_WITHOUT_OUR_SOURCE, "prlimit", f"--data={MEMORY_BYTES}")
        node.command = (self._program, "run", node.path.name)
        if self.token:
            node.headers["Authorization"] = f"Bearer {self.token}"
        return node

    def authority(self) -> CertificateFolder:
        """Return the CA."""
        return _ShortLivedCertificates(self.folder / "certs", now=datetime.now(UTC))

    def _renew_certificates(self) -> None:
        """Renew all certificates about four times in each lifetime."""
        while True:
            time.sleep(LOGIN_SECONDS / 4)
            self.authority().renew(within_days=0.8 * CERTIFICATE_SECONDS / 86_400)

    def administer(self, method: str, path: str, body: Any) -> Any:
        """Return the response to a request on the leader's control socket."""
        return _document(self.leader().control(method, path, body), path)

    def add_tenant(self, name: str, namespace: str = "default") -> None:
        """Create a user with all rights to the keys and locks of a namespace."""
        if namespace != "default":
            self.administer("PUT", f"/v1/namespaces/{namespace}", {})
        grants = [{"namespace": namespace, "prefix": "", "rights": ["read", "write", "lock"]}]
        self.administer("PUT", f"/v1/auth/roles/{name}", {"grants": grants})
        self.administer("PUT", f"/v1/auth/users/{name}", {"roles": [name], "password": PASSWORD})

    def _close(self) -> None:
        self.add_tenant(USER)
        for name in (GREEDY, MODEST):
            self.add_tenant(name, name)
        self.administer("PUT", "/v1/auth/users/operator", {"roles": ["admin"], "password": PASSWORD})
        self.token = self.administer("POST", "/v1/auth/tokens", {"user": "operator"})["token"]
        for node in self.nodes:
            node.headers["Authorization"] = f"Bearer {self.token}"
        self.administer("POST", "/v1/auth/close", {"plaintext": not self.setup.tls})

    def run(self, *arguments: object, at: Node | None = None, data: bytes = b"", as_operator: bool = True) -> bytes:
        """Run the ``raftkv`` command, and return its output.

        :param at: the node to ask; by default, all.
        :raises Fault: its exit status is not 0.
        """
        variables = {
            "RAFTKV_ADDRESSES": ",".join(node.url for node in ([at] if at else self.nodes)),
            "RAFTKV_CA": self.ca,
            "RAFTKV_TOKEN": self.token if as_operator else None,
        }
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
        done = subprocess.run(
            [*_WITHOUT_OUR_SOURCE, self._program, *map(str, arguments)],
            cwd=self.folder,
            env=environment | {name: str(value) for name, value in variables.items() if value},
            input=data,
            capture_output=True,
            check=False,
        )
        if done.returncode:
            line, error = " ".join(map(str, arguments)), done.stderr.decode(errors="replace").strip()
            kind = TimedOut if re.search("in time|timed out", error) else Fault
            raise kind(f"raftkv {line} ended with status {done.returncode}: {error[-1000:]}")
        return done.stdout

    def ask(self, *arguments: object, at: Node | None = None) -> Any:
        """Likewise with ``--json``; return the document."""
        return json.loads(self.run(*arguments, "--json", at=at))

    def call(self, node: Node, method: str, path: str, body: Any = None, **headers: str) -> Any:
        """Return the JSON response to a request, which must succeed."""
        response = node.request(method, path, body, headers=headers, limit=120)
        return _document(response, f"{node.name}: {method} {path}")

    def client(self, *nodes: Node, **options: Any) -> KVClient:
        """Return a client with all rights, which gives a large response enough time."""
        limits = {"timeout": CALL_SECONDS, "attempt_timeout": CALL_SECONDS / 2}
        ca = self.ca if nodes[0].tls else None
        return KVClient([node.url for node in nodes], ca=ca, token=self.token, **limits, **options)

    def leader(self) -> Node:
        """Wait for a leader, and return it."""

        def find() -> Node | None:
            leading = [node for node in self.nodes if (node.status() or {}).get("role") == "leader"]
            return leading[0] if len(leading) == 1 else None

        return self._journal.wait_until(find, "a leader")

    def followers(self) -> list[Node]:
        """Return the other nodes."""
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    def wait_ready(self, *nodes: Node) -> None:
        """Wait until nodes are ready."""
        for node in nodes:
            self._journal.wait_until(lambda n=node: not n.is_running or is_ready(n), f"{node.name} to be ready")
            if not node.is_running:
                raise Fault(ending_of(node))

    @contextmanager
    def down(self, node: Node, how: signal.Signals = signal.SIGTERM) -> Iterator[None]:
        """End a node for the duration of a block. Then start it, and wait until all nodes are ready."""
        with self._journal.disturbing(node.name, *([ELECTION] if node is self.leader() else [])):
            node.signal(how)
            self._journal.wait_until(lambda: not node.is_running, f"the end of {node.name}")
            if how == signal.SIGTERM and node.wait():
                self._journal.fault("a node did not stop cleanly", ending_of(node))
            try:
                yield
            finally:
                node.start()
            self.wait_ready(*self.nodes)


def _document(response: Response, what: str) -> Any:
    if response.status != 200:
        raise Fault(f"{what}: {response.status} {response.body.decode(errors='replace').strip()}")
    return response.json


def ending_of(node: Node) -> str:
    """Return the exit status and the last line of a node that has ended."""
    return f"{node.name} ended with status {node.wait()}: {node.log().strip().rpartition(chr(10))[2]}"


def kill(node: Node) -> None:
    """Kill a node with its child processes, if it runs."""
    if node.is_running:
        for pid in list(family(node.process.pid)):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        node.wait()


def empty_disk(node: Node) -> None:
    """Remove all files of a stopped node."""
    for path in node.data_dir.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def used_disk(node: Node) -> int:
    """Return the bytes in use on the disk of a node."""
    return shutil.disk_usage(node.data_dir).used


def used_memory(node: Node) -> int:
    """Return the bytes of memory of a node's main process, without the page cache."""
    return memory_bytes(node.process.pid) if node.is_running else 0


def connect(node: Node, seconds: float | None = None) -> http.client.HTTPConnection:
    """Return a connection to a node, with a time limit for each response."""
    if node.tls:
        return http.client.HTTPSConnection("127.0.0.1", node.http_port, timeout=seconds, context=node.tls)
    return http.client.HTTPConnection("127.0.0.1", node.http_port, timeout=seconds)


def basic(user: str) -> dict[str, str]:
    """Return the header with a user's password."""
    return {"Authorization": "Basic " + b64encode(f"{user}:{PASSWORD}".encode()).decode()}


def send(node: Node, method: str, path: str, body: Any, **headers: str) -> http.client.HTTPConnection:
    """Send a request, and return its connection without waiting for the response."""
    connection = connect(node)
    connection.request(method, path, json.dumps(body).encode(), node.headers | headers)
    return connection
