"""PySyncObj with its default settings: Raft in Python, in memory only."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import sys
from pathlib import Path

from benchmarks.processes import Server, free_ports, wait_until
from benchmarks.workloads import Workload


class PySyncObj:
    """PySyncObj as a contestant."""

    name = "pysyncobj"
    remark = "data is in memory only: acknowledged writes do not survive a power failure"
    protocol = ""

    def missing(self) -> str:
        """Look for the library."""
        return "" if importlib.util.find_spec("pysyncobj") else "no pysyncobj: pip install 'raftkv[bench]'"

    def version(self) -> str:
        """Return the installed version."""
        return importlib.metadata.version("pysyncobj")

    def refusal(self, work: Workload) -> str:
        """Return what it does not support."""
        if work.kind in ("http", "grpc", "kubernetes") or work.tls:
            return "speaks no HTTP"
        if work.operation != "put":
            return "has no linearizable reads, transactions, leases or watches"
        if work.kind in ("failover", "footprint", "snapshot"):
            return "is a library without a server to restart"
        if work.preloaded:
            return "its client takes minutes to write the keys"
        return ""

    def interfaces(self, work: Workload) -> tuple[str, ...]:
        """Return nothing: it has no HTTP interface."""
        return ()

    def connections(self, work: Workload) -> int:
        """One: the observer connects to each member once."""
        return 1

    def cluster(self, folder: Path, work: Workload, interface: str) -> PySyncObjCluster:
        """Choose the ports."""
        return PySyncObjCluster(folder, work.nodes)


class PySyncObjCluster:
    """Processes with one member each."""

    authority = None

    def __init__(self, folder: Path, nodes: int) -> None:
        self._addresses = [f"127.0.0.1:{port}" for port in free_ports(nodes)]
        self._logs = [folder / f"member{number}.log" for number in range(nodes)]
        self.servers = [self._server(number) for number in range(nodes)]

    def _server(self, number: int) -> Server:
        me = self._addresses[number]
        others = [address for address in self._addresses if address != me]
        command = [sys.executable, "-m", "benchmarks.peers.pysyncobj_server", me, *others]
        return Server(f"member{number}", command, self._logs[number])

    def _known_leader(self, which: int) -> str:
        lines = self._logs[which].read_text().split() if self._logs[which].exists() else []
        return lines[-1] if lines else "None"

    def wait_until_ready(self) -> None:
        """Wait until all members know the same leader."""

        def all_agree() -> bool:
            leaders = {self._known_leader(which) for which in range(len(self.servers))}
            return len(leaders) == 1 and leaders < set(self._addresses)

        wait_until("a leader of PySyncObj", all_agree, self.servers)

    def leader(self) -> int:
        """Return the leader that the first member knows."""
        return self._addresses.index(self._known_leader(0))

    def is_ready(self, which: int) -> bool:
        """Return whether it knows a leader."""
        return self._known_leader(which) in self._addresses

    def native_address(self, which: int) -> str:
        """Return the member's address."""
        return self._addresses[which]

    def http_address(self, which: int) -> str:
        """Not supported."""
        raise RuntimeError("PySyncObj speaks no HTTP")

    def begin_snapshot(self) -> None:
        """Not supported."""
        raise RuntimeError("PySyncObj takes no part in this")

    def snapshot_is_done(self) -> bool:
        """Not supported."""
        raise RuntimeError("PySyncObj takes no part in this")

    def end_snapshot(self) -> None:
        """Not supported."""
