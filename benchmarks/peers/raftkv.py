"""raftkv with its default settings."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

import yaml

from benchmarks.peers.cluster import ClusterTls
from benchmarks.processes import Server, free_ports, wait_until
from benchmarks.workloads import Workload
from raftkv import __version__

_ENGINE_MODULES: Final = {"rocksdb": "rocksdict", "lmdb": "lmdb"}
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
        return ("PUT /v1/kv/", "POST /set") if work.operation == "put" else ("GET /v1/kv/", "GET /get")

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
        self._python = python
        self._engine = {"engine": engine} if engine else {}
        self._tls = ClusterTls(folder, is_used=tls)
        self.authority = self._tls.authority
        ports = free_ports(3 * nodes)
        self._names = [f"node{number + 1}" for number in range(nodes)]
        self._rpc = [f"127.0.0.1:{port}" for port in ports[1::3]]
        self._http = [f"127.0.0.1:{port}" for port in ports[2::3]]
        self._snapshot: threading.Thread | None = None
        self._refusal = ""  # why no snapshot is taken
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

    def begin_snapshot(self) -> None:
        """Request a snapshot of the leader, in a thread that waits for the response."""
        url = f"http://{self._http[self.leader()]}/v1/snapshots"
        self._snapshot = threading.Thread(target=self._take_snapshot, args=(url,), daemon=True)
        self._snapshot.start()

    def _take_snapshot(self, url: str) -> None:
        while True:
            try:
                with urllib.request.urlopen(url, b"", timeout=600.0) as answer:
                    answer.read()
                return
            except urllib.error.HTTPError as error:
                if error.code != HTTPStatus.CONFLICT:
                    self._refusal = f"{url} returned status {error.code}"
                    return
                time.sleep(0.1)  # the node is already taking a snapshot
            except OSError:
                return  # the node has ended

    def snapshot_is_done(self) -> bool:
        """Return whether the snapshot is complete.

        :raises RuntimeError: the leader refused to take one.
        """
        if self._refusal:
            raise RuntimeError(f"the leader did not take a snapshot: {self._refusal}")
        return self._snapshot is not None and not self._snapshot.is_alive()

    def end_snapshot(self) -> None:
        """Wait for it, since it cannot be cancelled and would disturb the next run."""
        if self._snapshot is not None:
            self._snapshot.join()
