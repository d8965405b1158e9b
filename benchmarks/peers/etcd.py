"""etcd with its default settings: writes are synced on a majority before they are acknowledged."""

import json
import secrets
import subprocess
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from benchmarks.peers.cluster import ClusterTls, several
from benchmarks.processes import Server, free_ports, version_of, wait_until
from benchmarks.workloads import Workload

#: The etcd of Debian unstable, which ``make bench`` unpacks. An older one could flatter raftkv.
PROGRAM: Final = Path(__file__).resolve().parents[2] / ".components" / "etcd-newest" / "etcd"
_LOGIN_SECONDS: Final = 30.0


class Etcd:
    """etcd as a contestant.

    :param program: the server; ``etcdctl`` is beside it.
    """

    name = "etcd"
    remark = "every acknowledged write is synced on a majority; native is gRPC, by a generator as lean as raftkv's"
    protocol = "grpc"

    def __init__(self, program: Path = PROGRAM) -> None:
        self.program = program

    def missing(self) -> str:
        """Look for the server."""
        return "" if self.program.exists() else "no etcd: run make bench, or give --etcd PATH"

    def version(self) -> str:
        """Return the installed version."""
        return version_of(str(self.program))

    def refusal(self, work: Workload) -> str:
        """Return missing tools."""
        clients = (work.etcd_client, work.other_etcd_client)
        for client in clients if work.kind in ("threads", "python_locks", "python_watch", "python_cache") else ():
            if client and find_spec(client) is None:
                return f"no module {client}, its client in Python: pip install 'raftkv[bench,dev]'"
        if (work.kind == "snapshot" or work.is_closed) and not self.program.with_name("etcdctl").exists():
            return "no etcdctl, which takes snapshots and creates users"
        return ""

    def interfaces(self, work: Workload) -> tuple[str, ...]:
        """Return the JSON gateway, and the retired API, which was faster and is gone in 3.6."""
        has_v2 = self.version().startswith(("3.4.", "3.5."))
        return ("v3 gateway", "retired v2 API") if has_v2 else ("v3 gateway",)

    def connections(self, work: Workload) -> int:
        """Several for many requests, because each connection is served by one goroutine."""
        return several(work)

    def cluster(self, folder: Path, work: Workload, interface: str) -> EtcdCluster:
        """Choose the ports."""
        return EtcdCluster(
            folder, work.nodes, tls=work.tls, with_v2=interface == "retired v2 API", program=self.program
        )


class EtcdCluster:
    """etcd servers with default settings, and the interval between snapshots that is the default from 3.6 on."""

    def __init__(
        self,
        folder: Path,
        nodes: int,
        *,
        tls: bool,
        with_v2: bool,
        program: Path = PROGRAM,
        more_options: dict[str, str] | None = None,
    ) -> None:
        self._program = program
        self._more_options = more_options or {}
        self._tls = ClusterTls(folder, is_used=tls)
        self.authority = self._tls.authority
        self.token: str | None = None
        ports = free_ports(2 * nodes)
        self._clients = [f"127.0.0.1:{port}" for port in ports[:nodes]]
        self._peers = [f"127.0.0.1:{port}" for port in ports[nodes:]]
        self._folder = folder
        self._snapshot = Server("etcdctl", [], folder / "etcdctl.log")
        self.servers = [self._server(folder, number, with_v2=with_v2) for number in range(nodes)]

    def _server(self, folder: Path, number: int, *, with_v2: bool) -> Server:
        scheme = self._tls.scheme
        cluster = ",".join(f"etcd{index}={scheme}://{peer}" for index, peer in enumerate(self._peers))
        options = {
            "name": f"etcd{number}",
            "data-dir": str(folder / f"etcd{number}"),
            "listen-client-urls": f"{scheme}://{self._clients[number]}",
            "advertise-client-urls": f"{scheme}://{self._clients[number]}",
            "listen-peer-urls": f"{scheme}://{self._peers[number]}",
            "initial-advertise-peer-urls": f"{scheme}://{self._peers[number]}",
            "initial-cluster": cluster,
            "initial-cluster-state": "new",
            "quota-backend-bytes": str(8 * 1024**3),  # ten million keys exceed the default
            "snapshot-count": "10000",
            "log-level": "error",
            **({"enable-v2": "true"} if with_v2 else {}),
            **self._more_options,
        }
        if self._tls.authority:
            certificate = self._tls.add_server(f"etcd{number}")
            for side in ("", "peer-"):
                options[f"{side}cert-file"] = str(certificate)
                options[f"{side}key-file"] = str(certificate.with_suffix(".key"))
            options |= {"peer-trusted-ca-file": self._tls.authority, "peer-client-cert-auth": "true"}
        command = [str(self._program), *(f"--{name}={value}" for name, value in options.items())]
        return Server(f"etcd{number}", command, folder / f"etcd{number}.log")

    def wait_until_ready(self) -> None:
        """Wait until each server answers a linearizable read."""

        def all_ready() -> bool:
            return all(self.is_ready(which) for which in range(len(self.servers)))

        wait_until("a leader of etcd", all_ready, self.servers)

    def require_logins(self, work: Workload) -> None:
        """Create the accounts with ``etcdctl``. The tokens are of etcd's default kind, which needs no signature."""
        password = secrets.token_hex()
        etcdctl = [str(self._program.with_name("etcdctl")), f"--endpoints=https://{self._clients[0]}"]
        for arguments in (
            f"user add root:{password}",
            f"user add app:{password}",
            "role add app",
            f"role grant-permission app readwrite {work.prefix} --prefix",
            "user grant-role app app",
            "auth enable",
        ):
            subprocess.run(
                [*etcdctl, f"--cacert={self.authority}", *arguments.split()], check=True, capture_output=True
            )
        self.token = self._log_in("app", password)
        self._tls.headers["Authorization"] = self._log_in("root", password)

    def _log_in(self, name: str, password: str) -> str:
        request = json.dumps({"name": name, "password": password}).encode()
        answer = self._tls.get(self._clients[0], "/v3/auth/authenticate", request, _LOGIN_SECONDS)
        if answer is None:
            raise RuntimeError(f"etcd has refused the login of {name}")
        return str(json.loads(answer)["token"])

    def leader(self) -> int:
        """Ask each whether it is the leader that it knows."""
        for which, address in enumerate(self._clients):
            answer = self._tls.get(address, "/v3/maintenance/status", b"{}")
            if answer is not None:
                status = json.loads(answer)
                if status["leader"] == status["header"]["member_id"]:
                    return which
        raise RuntimeError("etcd has no leader")

    def is_ready(self, which: int) -> bool:
        """Ask for its health, which is a linearizable read."""
        answer = self._tls.get(self._clients[which], "/health")
        return answer is not None and json.loads(answer).get("health") == "true"

    def native_address(self, which: int) -> str:
        """One port serves gRPC and HTTP."""
        return self._clients[which]

    def http_address(self, which: int) -> str:
        """One port serves gRPC and HTTP."""
        return self._clients[which]

    def begin_snapshot(self) -> None:
        """Save the leader's state with ``etcdctl``."""
        endpoint = self._clients[self.leader()]
        target = str(self._folder / "snapshot.db")
        command = [str(self._program.with_name("etcdctl")), f"--endpoints={endpoint}", "snapshot", "save", target]
        environment = {"ETCDCTL_API": "3"}
        self._snapshot = Server("etcdctl", command, self._folder / "etcdctl.log", environment)
        self._snapshot.start()

    def snapshot_is_done(self) -> bool:
        """Return whether the state has been saved."""
        return not self._snapshot.is_running

    def end_snapshot(self) -> None:
        """Stop the tool, which would wait forever for a stopped server."""
        self._snapshot.kill()
