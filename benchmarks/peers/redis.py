"""A single Redis server that syncs its log before it responds, without replication."""

from __future__ import annotations

import shutil
from pathlib import Path

from benchmarks.peers.cluster import several
from benchmarks.processes import Server, free_ports, version_of, wait_until
from benchmarks.workloads import Workload
from raftkv.bench.socket_load import connect


class Redis:
    """Redis as a contestant."""

    name = "redis"
    remark = "one server without replication, appendfsync always"
    protocol = "resp"

    def missing(self) -> str:
        """Look for the server."""
        return "" if shutil.which("redis-server") else "no redis-server: Debian's package redis-server has it"

    def version(self) -> str:
        """Return the installed version."""
        return version_of("redis-server")

    def refusal(self, work: Workload) -> str:
        """Return what it does not support."""
        if work.kind in ("http", "grpc", "kubernetes") or work.tls:
            return "speaks no HTTP"
        if work.operation == "watch":
            return "only its puts and reads are measured"
        if work.kind == "threads":
            return "its Python client is not measured"
        if work.engine:
            return "has no storage engine"
        if work.kind in ("failover", "snapshot"):
            return "is a single server"
        return ""

    def interfaces(self, work: Workload) -> tuple[str, ...]:
        """Return nothing: it has no HTTP interface."""
        return ()

    def connections(self, work: Workload) -> int:
        """Several for many requests, because it syncs once for all connections with pending commands."""
        return several(work)

    def cluster(self, folder: Path, work: Workload, interface: str) -> RedisServer:
        """Choose the port."""
        return RedisServer(folder)


class RedisServer:
    """One server."""

    authority = None

    def __init__(self, folder: Path) -> None:
        (port,) = free_ports(1)
        self._address = f"127.0.0.1:{port}"
        options = {"port": str(port), "dir": str(folder), "appendonly": "yes", "appendfsync": "always", "save": ""}
        command = ["redis-server", *(part for name, value in options.items() for part in (f"--{name}", value))]
        self.servers = [Server("redis", command, folder / "redis.log")]

    def wait_until_ready(self) -> None:
        """Wait until it answers."""
        wait_until("redis", lambda: self.is_ready(0), self.servers)

    def leader(self) -> int:
        """Return the only server."""
        return 0

    def is_ready(self, which: int) -> bool:
        """Send PING, which it refuses while it loads its data."""
        try:
            with connect(self._address) as asked:
                asked.settimeout(1)
                asked.sendall(b"PING\r\n")
                return asked.recv(64).startswith(b"+PONG")
        except OSError:
            return False

    def native_address(self, which: int) -> str:
        """Its port."""
        return self._address

    def http_address(self, which: int) -> str:
        """Not supported."""
        raise RuntimeError("redis speaks no HTTP")

    def begin_snapshot(self) -> None:
        """Not supported."""
        raise RuntimeError("redis takes no part in this")

    def snapshot_is_done(self) -> bool:
        """Not supported."""
        raise RuntimeError("redis takes no part in this")

    def end_snapshot(self) -> None:
        """Not supported."""
