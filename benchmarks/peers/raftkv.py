"""raftkv with its default settings."""

import json
import re
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final

import yaml

from benchmarks.peers.cluster import ClusterTls
from benchmarks.processes import Server, free_ports, wait_until
from benchmarks.workloads import Workload
from raftkv import __version__

_ENGINE_MODULES: Final = {"rocksdb": "rocksdict", "lmdb": "lmdb"}
_PATIENCE_SECONDS: Final = 180.0
_RUN_TWISTD: Final = "import sys; from twisted.scripts.twistd import run; sys.argv[0] = 'twistd'; run()"


class RaftKV:
    """raftkv as a contestant."""

    name = "raftkv"
    remark = "every acknowledged write is synced on a majority"
    protocol = "rpc"
    python: tuple[str, ...] = (sys.executable,)

    def missing(self) -> str:
        """Return nothing: it is always available."""
        return ""

    def version(self) -> str:
        """Return the installed version."""
        return __version__

    def refusal(self, work: Workload) -> str:
        """Return a missing engine."""
        module = _ENGINE_MODULES.get(work.engine)
        if module and subprocess.run([*self.python, "-c", f"import {module}"], capture_output=True).returncode:
            return f"no {module}: pip install 'raftkv[{work.engine}]'"
        return ""

    def interfaces(self, work: Workload) -> tuple[str, ...]:
        """Return the short and the long form of each route."""
        return ("POST /set", "PUT /v1/kv/") if work.operation == "put" else ("GET /get", "GET /v1/kv/")

    def connections(self, work: Workload) -> int:
        """One, as the native client has."""
        return 1

    def cluster(self, folder: Path, work: Workload, interface: str) -> RaftKVCluster:
        """Write the configuration files."""
        return RaftKVCluster(folder, work.nodes, tls=work.tls, engine=work.engine, python=self.python)


class Baseline(RaftKV):
    """The nodes of another installation of raftkv. Load generators and clients are those of this one.

    :param python: path of its interpreter.
    """

    name = "baseline"

    def __init__(self, python: str) -> None:
        self.python = (python, "-I")  # otherwise it would import the raftkv of the working directory

    def missing(self) -> str:
        """Return an explanation if the interpreter has no raftkv."""
        return "" if self.version() else f"{self.python[0]} cannot import raftkv"

    def version(self) -> str:
        """Return its version; empty if it is not installed."""
        command = [*self.python, "-c", "import raftkv; print(raftkv.__version__)"]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


class RaftKVCluster:
    """Nodes under twistd."""

    def __init__(
        self, folder: Path, nodes: int, *, tls: bool = False, engine: str = "", python: tuple[str, ...] = RaftKV.python
    ) -> None:
        self._folder = folder
        self._python = python
        self._engine = {"engine": engine} if engine else {}
        self._tls = ClusterTls(folder, is_used=tls)
        self.authority = self._tls.authority
        self.token: str | None = None
        ports = free_ports(3 * nodes)
        self._names = [f"node{number + 1}" for number in range(nodes)]
        self._rpc = [f"127.0.0.1:{port}" for port in ports[1::3]]
        self._http = [f"127.0.0.1:{port}" for port in ports[2::3]]
        self._snapshot: Future[int] | None = None
        self._thread = ThreadPoolExecutor(1)
        peers = {name: f"127.0.0.1:{port}" for name, port in zip(self._names, ports[::3], strict=True)}
        self.servers = [self._server(folder, number, peers) for number in range(nodes)]

    def _server(self, folder: Path, number: int, peers: dict[str, str]) -> Server:
        name = self._names[number]
        data = folder / name
        data.mkdir(parents=True)
        configuration = folder / f"{name}.yaml"
        raft = {"nodeID": name, "bindAddr": peers[name], "dataDir": str(data), "peers": peers, **self._engine}
        value = {"rpcAddr": self._rpc[number], "httpAddr": self._http[number], "raft": raft}
        if self._tls.authority:
            value["tls"] = {"dir": str(self._tls.add_server(name).parent)}
        configuration.write_text(yaml.safe_dump(value))
        log = folder / f"{name}.log"
        arguments = ["-n", f"--logfile={log}", "raftkv", f"--config={configuration}"]
        return Server(name, [*self._python, "-c", _RUN_TWISTD, *arguments], log)

    def status(self, which: int) -> dict[str, Any]:
        """Return ``/v1/status`` of a node; empty if it does not answer."""
        answer = self._tls.get(self._http[which], "/v1/status")
        status: dict[str, Any] = json.loads(answer) if answer else {}
        return status

    def administer(self, *arguments: str) -> str:
        """Run a command of ``raftkv`` through the control socket of the first node, and return its output."""
        command = [sys.executable, "-c", "from raftkv.cli import main; main()", *arguments, "-a", "unix:control.sock"]
        done = subprocess.run(command, cwd=self._folder / self._names[0], capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"raftkv {' '.join(arguments)}: {done.stderr.strip()}")
        return done.stdout.strip()

    def require_logins(self, work: Workload) -> None:
        """Create the accounts. The namespace of the workload is also that of the user's gRPC calls."""
        namespace = work.namespace or "default"
        if work.namespace:
            self.administer("namespace", "add", namespace)
        self.administer("user", "add", "root", "--role", "admin", "--no-password")
        self._tls.headers["Authorization"] = f"Bearer {self.administer('token', 'add', 'root')}"
        self.administer("auth", "close")
        self.administer("role", "add", "app", "--namespace", namespace, "--grant", f"read,write:{work.prefix}")
        self.administer("user", "add", "app", "--role", "app", "--etcd-namespace", namespace, "--no-password")
        self.token = self.administer("token", "add", "app")

    def wait_until_ready(self) -> None:
        """Wait until all nodes know the same leader."""

        def all_agree() -> bool:
            leaders = {self.status(which).get("leader") for which in range(len(self.servers))}
            return len(leaders) == 1 and None not in leaders

        wait_until("a leader of raftkv", all_agree, self.servers)

    def leader(self) -> int:
        """Ask the first node."""
        return self._names.index(self.status(0)["leader"])

    def is_ready(self, which: int) -> bool:
        """Ask ``/health/ready``."""
        return self._tls.get(self._http[which], "/health/ready") is not None

    def native_address(self, which: int) -> str:
        """``rpcAddr``."""
        return self._rpc[which]

    def http_address(self, which: int) -> str:
        """``httpAddr``."""
        return self._http[which]

    def snapshots_taken(self, which: int) -> int:
        """Return how many snapshots a node has taken since its start."""
        metrics = self._tls.get(self._http[which], "/metrics", seconds=_PATIENCE_SECONDS) or b""
        found = re.search(rb"^raftkv_snapshots_taken_total\S* (\d+)", metrics, re.MULTILINE)
        if not found:
            raise RuntimeError(f"{self._names[which]} does not report its snapshots")
        return int(found[1])

    def take_snapshot(self, which: int) -> int:
        """Let a node take a snapshot, after the one that it may be taking; return :meth:`snapshots_taken`."""
        ask = partial(self._tls.get, self._http[which], "/v1/snapshots", b"", _PATIENCE_SECONDS)
        wait_until("a snapshot", lambda: ask() is not None, self.servers, _PATIENCE_SECONDS)
        return self.snapshots_taken(which)

    def begin_snapshot(self) -> None:
        """Request a snapshot of the leader, in a thread that waits for the response."""
        self._snapshot = self._thread.submit(self.take_snapshot, self.leader())

    def snapshot_is_done(self) -> bool:
        """Return whether the snapshot is complete.

        :raises RuntimeError: the leader refused to take one.
        """
        return self._snapshot is not None and self._snapshot.done() and self._snapshot.result() > 0

    def end_snapshot(self) -> None:
        """Wait for it, since it cannot be cancelled and would disturb the next run."""
        if self._snapshot is not None:
            self._snapshot.result()
