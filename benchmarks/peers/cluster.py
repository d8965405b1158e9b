"""The interface of a compared system and of its cluster."""

import ssl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, Protocol
from urllib.request import Request

from benchmarks.processes import Server, http_get, wait_until
from benchmarks.workloads import Workload
from raftkv.transport.certificate_authority import CertificateFolder

_MAX_CONNECTIONS: Final = 16
_REQUESTS_OF_A_CONNECTION: Final = 32


class ClusterTls:
    """The certificates of a cluster, if its workload has TLS, and HTTP requests to its servers.

    :ivar authority: path of the CA's certificate; ``None`` without TLS.
    :ivar headers: of each request; those of a closed cluster have an administrator's token.
    """

    def __init__(self, folder: Path, *, is_used: bool) -> None:
        self.headers: dict[str, str] = {}
        self.scheme = "https" if is_used else "http"
        self._certificates = CertificateFolder(folder.resolve() / "certs", now=datetime.now(UTC))
        self.authority = str(self._certificates.authority_path) if is_used else None
        self._context = None
        if is_used:
            self._certificates.create_authority()
            self._context = ssl.create_default_context(cafile=self.authority)

    def add_server(self, name: str) -> Path:
        """Create a certificate and return its path; its key is beside it."""
        self._certificates.add_node(name, [])
        return self._certificates.node_path(name)

    def get(self, address: str, path: str, data: bytes | None = None, seconds: float = 1.0) -> bytes | None:
        """Return the body of a successful response; with ``data`` it is a POST."""
        request = Request(f"{self.scheme}://{address}{path}", headers=self.headers)
        return http_get(request, data, seconds, tls=self._context)


class Cluster(Protocol):
    """The servers of one system."""

    @property
    def authority(self) -> str | None:
        """The path of its CA's certificate; ``None`` without TLS."""

    @property
    def token(self) -> str | None:
        """The token of the user that :meth:`require_logins` has created; ``None`` in an open cluster."""

    @property
    def servers(self) -> Sequence[Server]:
        """All servers."""

    def wait_until_ready(self) -> None:
        """Wait until all servers know the leader.

        :raises RuntimeError: that takes too long, or a server has ended.
        """

    def require_logins(self, work: Workload) -> None:
        """Turn on authentication, with a user that may read and write only the keys of the workload's prefix."""

    def leader(self) -> int:
        """Return the number of the leader."""

    def is_ready(self, which: int) -> bool:
        """Return whether a server answers, knows a leader and has caught up."""

    def native_address(self, which: int) -> str:
        """Return a server's address for its own protocol."""

    def http_address(self, which: int) -> str:
        """Return a server's address for HTTP."""

    def begin_snapshot(self) -> None:
        """Start a snapshot on the leader."""

    def snapshot_is_done(self) -> bool:
        """Return whether the snapshot is complete."""

    def end_snapshot(self) -> None:
        """Stop a snapshot that is not complete."""


class Peer(Protocol):
    """One system.

    :ivar name: the value of ``--peer``.
    :ivar remark: its guarantees, for ``--list``.
    :ivar protocol: of its clients, as in a load.
    """

    name: str
    remark: str
    protocol: str

    def missing(self) -> str:
        """Return what has to be installed, and how; empty if nothing is missing."""

    def version(self) -> str:
        """Return the installed version."""

    def refusal(self, work: Workload) -> str:
        """Return why it does not take part in a workload; empty if it does."""

    def interfaces(self, work: Workload) -> tuple[str, ...]:
        """Return its HTTP interfaces for a workload, each of which is measured. A name that starts with "retired" is
        shown but not compared."""

    def connections(self, work: Workload) -> int:
        """Return the number of connections with which its own protocol is the fastest."""

    def cluster(self, folder: Path, work: Workload, interface: str) -> Cluster:
        """Prepare a cluster with its data in a folder; nothing is started yet."""


def several(work: Workload) -> int:
    """Return the number of connections for a system that benefits from several."""
    return max(1, min(_MAX_CONNECTIONS, work.outstanding // _REQUESTS_OF_A_CONNECTION))


def wait_until_all_ready(cluster: Cluster) -> None:
    """Wait until a former leader, too, follows the new one and has caught up."""
    cluster.wait_until_ready()
    wait_until("all servers", lambda: all(map(cluster.is_ready, range(len(cluster.servers)))), cluster.servers)


@contextmanager
def running(cluster: Cluster, *, waits: bool = True) -> Iterator[Cluster]:
    """Run a cluster within the context. With ``waits``, it is entered when there is a leader."""
    try:
        for server in cluster.servers:
            server.start()
        if waits:
            cluster.wait_until_ready()
        yield cluster
    finally:
        for server in cluster.servers:
            if server.is_running:
                server.kill()  # its data goes away, too
