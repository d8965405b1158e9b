"""A cluster of raftkv or etcd with one host for each node, and single HTTP requests to it, which are never repeated.

It is made in the process and the working directory of :mod:`benchmarks.hosts.isolated_run`.
"""

import http.client
import json
import math
import os
import select
import ssl
import sys
import threading
import time
from abc import ABC, abstractmethod
from base64 import b64encode
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from benchmarks.hosts.namespaces import Network
from benchmarks.peers.etcd import PROGRAM
from benchmarks.processes import Server, wait_until
from raftkv.transport.certificate_authority import CertificateFolder

Figures = dict[str, float]  #: by their label; a time is infinite if the event did not occur

CLIENT: Final = "client"  #: the host of this process
SPARE: Final = "spare"  #: a host without a node
HOSTS_FILE: Final = "hosts"
HTTP_PORT, RPC_PORT, _PEER_PORT = 8080, 8081, 8082

in_thread: Final = ThreadPoolExecutor(max_workers=500).submit


@dataclass(frozen=True, kw_only=True)
class Setup:
    """The cluster and the size of a scenario.

    :ivar scale: a factor for the duration of loads and the size of the snapshot.
    :ivar patience_seconds: how long to wait for a recovery.
    :ivar sources: by node, a folder that comes first in its ``PYTHONPATH``, such as that of another release.
    :ivar leader: the node of raftkv that leads at first; empty for any.
    """

    system: str = "raftkv"
    nodes: int = 3
    tls: bool = False
    scale: float = 1.0
    patience_seconds: float = 75.0
    sources: Mapping[str, str] = field(default_factory=dict)
    leader: str = ""


class Response(NamedTuple):
    """The status and the JSON of a response. Without a response, they are 0 and the reason."""

    status: int
    body: Any

    def __bool__(self) -> bool:
        return self.status == 200

    def checked(self) -> Any:
        """Return the body of a request that has to succeed."""
        if not self:
            raise RuntimeError(f"expected status 200, got {self.status}: {self.body}")
        return self.body


class HostCluster(ABC):
    """Nodes that know each other by the names of their hosts: n1, n2 and so on.

    :ivar authority: path of the CA's certificate; ``None`` without TLS.
    """

    def __init__(self, setup: Setup, logs: Path) -> None:
        self.setup = setup
        self.names = [f"n{number + 1}" for number in range(setup.nodes)]
        self.servers: dict[str, Server] = {}
        self.network = Network()
        for host in (*self.names, SPARE):
            self.network.add_host(host)
        self.network.add_host(CLIENT, pid=os.getpid())
        self._hosts = {name: name for name in self.names}
        self._logs = logs
        self._connections = threading.local()
        self._scheme = "https" if setup.tls else "http"
        self._certificates = CertificateFolder(Path("certs").resolve(), now=datetime.now(UTC))
        self.authority = str(self._certificates.authority_path) if setup.tls else None
        if setup.tls:
            self._certificates.create_authority()
            for name in self.names:  # etcd compares the certificate of a peer with its IP address
                self._certificates.add_node(name, [name, self.network.addresses[name], self.network.addresses[SPARE]])
        self._context = ssl.create_default_context(cafile=self.authority) if setup.tls else None

    @abstractmethod
    def _command(self, name: str) -> list[str]:
        """Return the command that starts a node."""

    @abstractmethod
    def put(self, name: str, key: str = "key", value: bytes = b"value") -> Response:
        """Write through a node."""

    @abstractmethod
    def read(self, name: str) -> Response:
        """Read the key ``key`` linearizably on a node."""

    @abstractmethod
    def view(self, name: str) -> tuple[int, str | None] | None:
        """Return the term and the leader that a node knows; ``None`` if it does not respond."""

    @abstractmethod
    def compact_log(self, name: str) -> None:
        """Make a node discard its log, so that a follower that has missed a part needs a snapshot."""

    def start(self) -> None:
        """Start all nodes, and wait until each has served a write."""
        self._publish_names()
        for name in self.names:
            self.start_node(name)
        self.wait("the first writes", lambda: all(map(self.put, self.names)))

    def start_node(self, name: str, host: str | None = None) -> None:
        """Start a node, on another host if one is given. Its name then resolves to the address of that host."""
        if host:
            self._hosts[name] = host
            self._publish_names()
        path = os.pathsep.join(filter(None, [self.setup.sources.get(name), os.environ["PYTHONPATH"]]))
        command = [*self.network.wrapper(self._hosts[name]), *self._command(name)]
        self.servers[name] = Server(name, command, self._logs / f"{name}.log", {"PYTHONPATH": path})
        self.servers[name].start()

    def kill(self, name: str) -> None:
        """Kill a node."""
        self.servers.pop(name).kill()

    def check_running(self) -> None:
        """Raise :exc:`RuntimeError` if a node has ended by itself."""
        for server in self.servers.values():
            if not server.is_running:
                raise RuntimeError(f"{server.name} has ended: {server.last_output()}")

    def _publish_names(self) -> None:
        lines = (f"{self.network.addresses[host]} {name}\n" for name, host in self._hosts.items())
        Path(HOSTS_FILE).write_text("127.0.0.1 localhost\n" + "".join(lines))

    def url(self, name: str, port: int = HTTP_PORT) -> str:
        """Return the URL of a node."""
        return f"{self._scheme}://{name}:{port}"

    def request(
        self, name: str, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None
    ) -> Response:
        """Send a request over this thread's connection to a node."""
        idle, host = vars(self._connections), self._hosts[name]
        connection = idle.pop(host, None) or (
            http.client.HTTPSConnection(name, HTTP_PORT, timeout=120, context=self._context)
            if self._context
            else http.client.HTTPConnection(name, HTTP_PORT, timeout=120)
        )
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()  # the server has closed it; the request dials again
        try:
            connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body, headers or {})
            response = connection.getresponse()
            result = Response(response.status, json.loads(response.read()))
        except (OSError, http.client.HTTPException, ValueError) as error:
            connection.close()
            return Response(0, repr(error))
        idle[host] = connection
        return result

    def leader_of(self, name: str) -> str | None:
        """Return the leader that a node knows."""
        view = self.view(name)
        return view[1] if view else None

    def roles(self) -> list[str]:
        """Wait until all nodes know the same leader; return it, and then the followers."""
        leaders: list[str | None] = []

        def agree() -> bool:
            leaders[:] = set(map(self.leader_of, self.names))
            return len(leaders) == 1 and None not in leaders

        self.wait("a leader", agree)
        return sorted(self.names, key=lambda name: name not in leaders)

    def term(self) -> int:
        """Return the highest term of the nodes."""
        return max(term for term, _ in filter(None, map(self.view, self.names)))

    def traffic(self, name: str) -> tuple[int, int]:
        """Return the bytes that the host of a node has received and sent."""
        counters = Path(f"/proc/{self.servers[name].pid}/net/dev").read_text().partition("eth:")[2].split()
        return int(counters[0]), int(counters[8])

    def wait(self, what: str, holds: Callable[[], object]) -> float:
        """Wait for something that has to happen, and return the seconds."""
        return wait_until(what, lambda: bool(holds()), list(self.servers.values()), 120)

    def seconds_until_served(self, name: str) -> float:
        """Return the time until a write through a node succeeds. Attempts overlap, since each may hang for seconds."""
        began, served = time.monotonic(), threading.Event()

        def attempt() -> None:
            if self.put(name):
                served.set()

        while (seconds := time.monotonic() - began) < self.setup.patience_seconds:
            in_thread(attempt)
            if served.wait(max(0.1, seconds / 50)):
                return time.monotonic() - began
        return math.inf


class RaftKVHosts(HostCluster):
    """raftkv with its default settings, and without a login."""

    def configure(self, name: str, **raft: Any) -> None:
        """Write the configuration file of a node, with more settings of the section ``raft``."""
        peers = {each: f"{each}:{_PEER_PORT}" for each in self.names}
        raft |= {"nodeID": name, "dataDir": name, "peers": peers}
        raft |= {"bindAddr": f":{_PEER_PORT}", "advertisedAddr": peers[name]}
        tls = {"dir": str(self._certificates.node_path(name).parent)} if self.authority else {"mode": "plaintext"}
        settings = {"httpAddr": f":{HTTP_PORT}", "rpcAddr": f":{RPC_PORT}", "raft": raft, "tls": tls}
        settings["auth"] = {"anonymous": True}
        Path(f"{name}.yaml").write_text(yaml.safe_dump(settings))

    def _command(self, name: str) -> list[str]:
        return [sys.executable, "-m", "raftkv.cli", "run", f"{name}.yaml"]

    def start(self) -> None:
        """Also wait until all nodes vote: a founder that starts late joins as a learner."""

        def all_vote() -> bool:
            members = self.request("n1", "GET", "/v1/cluster").checked()["members"]
            return [member["role"] for member in members] == ["voter"] * len(self.names)

        for name in self.names:
            self.configure(name)
        super().start()
        self.wait("all nodes to vote", all_vote)
        while self.setup.leader not in ("", leader := self.roles()[0]):
            self.request(leader, "POST", "/v1/cluster/transfer-leadership", {"to": self.setup.leader}).checked()

    def put(self, name: str, key: str = "key", value: bytes = b"value") -> Response:
        """Write without a session."""
        return self.request(name, "PUT", f"/v1/kv/{key}", value)

    def read(self, name: str) -> Response:
        """Reads are linearizable by default."""
        return self.request(name, "GET", "/v1/kv/key")

    def view(self, name: str) -> tuple[int, str | None] | None:
        """Ask for the node's status."""
        status = self.request(name, "GET", "/v1/status")
        return (status.body["term"], status.body["leader"]) if status and "term" in status.body else None

    def compact_log(self, name: str) -> None:
        """Take a snapshot, after the one that may be running."""
        self.wait("a snapshot", lambda: self.request(name, "POST", "/v1/snapshots?compact=true"))


class EtcdHosts(HostCluster):
    """etcd through its JSON gateway, with its default settings except for more frequent snapshots."""

    _SNAPSHOT_ENTRIES: Final = 1000
    _KEPT_ENTRIES: Final = 5000  # before a snapshot; etcd 3.5 has no setting for it

    def __init__(self, setup: Setup, logs: Path) -> None:
        super().__init__(setup, logs)
        self._names_by_id: dict[str, str] = {}

    def _command(self, name: str) -> list[str]:
        options = {
            "name": name,
            "data-dir": name,
            "listen-client-urls": self.url("0.0.0.0"),
            "advertise-client-urls": self.url(name),
            "listen-peer-urls": self.url("0.0.0.0", _PEER_PORT),
            "initial-advertise-peer-urls": self.url(name, _PEER_PORT),
            "initial-cluster": ",".join(f"{each}={self.url(each, _PEER_PORT)}" for each in self.names),
            "snapshot-count": self._SNAPSHOT_ENTRIES,
        }
        if self.authority:
            certificate = self._certificates.node_path(name)
            for side in ("", "peer-"):
                options |= {f"{side}cert-file": certificate, f"{side}key-file": certificate.with_suffix(".key")}
            options |= {"peer-trusted-ca-file": self.authority, "peer-client-cert-auth": "true"}
        return [str(PROGRAM), *(f"--{option}={value}" for option, value in options.items())]

    def put(self, name: str, key: str = "key", value: bytes = b"value") -> Response:
        """The gateway takes base64; the nodes exchange the plain bytes."""
        body = {"key": b64encode(key.encode()).decode(), "value": b64encode(value).decode()}
        return self.request(name, "POST", "/v3/kv/put", body)

    def read(self, name: str) -> Response:
        """Reads are linearizable by default."""
        return self.request(name, "POST", "/v3/kv/range", {"key": b64encode(b"key").decode()})

    def view(self, name: str) -> tuple[int, str | None] | None:
        """Ask for the node's status, which has ids instead of names."""
        if not (status := self.request(name, "POST", "/v3/maintenance/status", {})):
            return None
        self._names_by_id[status.body["header"]["member_id"]] = name
        return int(status.body["raftTerm"]), self._names_by_id.get(status.body.get("leader"))

    def compact_log(self, name: str) -> None:
        """Write until the earlier entries are discarded."""
        for _ in range((self._KEPT_ENTRIES + self._SNAPSHOT_ENTRIES) // 20 + 1):
            for put in [in_thread(self.put, name) for _ in range(20)]:
                put.result().checked()


SYSTEMS: Final[dict[str, Callable[[Setup, Path], HostCluster]]] = {"raftkv": RaftKVHosts, "etcd": EtcdHosts}
