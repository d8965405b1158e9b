"""Counts what Python clients send while their leader is slow or silent: ``python -m benchmarks.slow_leaders``.

A client asks other nodes about a leader that does not answer. That must add no repeats, and no outage. A request is
*unanswered* if the client gave it up after sending it, so each may cause a repeat. A *question* is a health check.
"""

import resource
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import click
import yaml
from rich.console import Console
from rich.table import Table

from benchmarks.crowds import PASSWORD, enable_authentication, log_in
from benchmarks.failovers import CALLS
from benchmarks.peers.cluster import running, wait_until_all_ready
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.processes import Server, free_ports, http_get, wait_until
from benchmarks.python_programs import Program

_FEW: Final = 6  # clients: a proxy gives two of them to each node
_PAUSE_SECONDS: Final = 2.5  # of a slow leader, whose followers have a longer election timeout
_PATIENT: Final = "4s"
_STOPPED_SECONDS: Final = 0.4  # of an overloaded leader: too short for an election
_CPU_SECONDS: Final = 70e-6  # that it gets for each client between two stops, so that a write takes one to four seconds
_LEAST_CPU_SECONDS: Final = 0.02
_COLUMNS: Final = ("succeeded", "failed", "median, s", "slowest, s", "requests", "unanswered", "refused", "questions")
# The values of deploy/proxies/haproxy.cfg, without its TLS and its host names.
_HAPROXY: Final = """listen raftkv
    bind 127.0.0.1:{port}
    mode tcp
    balance roundrobin
    timeout connect 1s
    timeout client 65m
    timeout server 65m
    timeout check 3s
    option httpchk GET /health/ready
    default-server check inter 1s fall 4 rise 1 on-marked-down shutdown-sessions
"""

Figures = dict[str, float]
Rows = Iterator[tuple[str, Figures]]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Trial:
    """The nodes and clients of one installation."""

    python: str
    folder: Path
    program: Program
    clients: int
    seconds: float

    @contextmanager
    def cluster(self, nodes: int = 3, *, tls: bool = False, is_slow: bool = False) -> Iterator[RaftKVCluster]:
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        cluster = RaftKVCluster(folder, nodes, tls=tls, python=(self.python, "-I"))
        for path in folder.glob("*.yaml"):
            settings = yaml.safe_load(path.read_text()) | {"auth": {"etcdOpenAccounts": tls}}
            settings["raft"] |= {"electionTimeout": _PATIENT} if is_slow else {}
            path.write_text(yaml.safe_dump(settings))
        with running(cluster):
            yield cluster

    def ask(self, *request: object) -> Figures:
        figures: Any = self.program.ask(*request)[0]
        return dict(figures)

    def write_once(self, cluster: RaftKVCluster, *, is_slow: bool) -> Figures:
        """Let each client write while the leader pauses, or while it is silent until they have finished."""
        with ThreadPoolExecutor(1) as thread, cluster.servers[cluster.leader()].frozen():
            writing = thread.submit(self.ask, "write", 0)
            time.sleep(_PAUSE_SECONDS) if is_slow else writing.result()
        wait_until_all_ready(cluster)
        return writing.result()


def _urls(cluster: RaftKVCluster) -> list[str]:
    """Return the addresses, the leader's first."""
    scheme, leader, count = "https" if cluster.authority else "http", cluster.leader(), len(cluster.servers)
    return [f"{scheme}://{cluster.http_address((leader + step) % count)}" for step in range(count)]


@contextmanager
def _slowed(server: Server, cpu_seconds: float) -> Iterator[None]:
    over = threading.Event()

    def stop_and_continue() -> None:
        while not over.is_set():
            used = server.cpu_seconds()
            while server.cpu_seconds() < used + cpu_seconds and not over.wait(0.002):
                pass  # CPU time, since other processes would make a fixed time too short for a heartbeat
            with server.frozen():
                time.sleep(_STOPPED_SECONDS)

    with ThreadPoolExecutor(1) as thread:
        slowing = thread.submit(stop_and_continue)
        try:
            yield
        finally:
            over.set()
    slowing.result()


def _overload(trial: _Trial) -> Rows:
    """Clients with TLS and a login write in a loop at a slowed leader. New ones overload it by their handshakes."""
    with trial.cluster(tls=True) as cluster:
        urls, leader = _urls(cluster), cluster.leader()
        enable_authentication(cluster, leader)
        options = {"ca": cluster.authority, "user": "root", "password": PASSWORD}
        for are_new in (False, True):
            trial.ask("create", trial.clients, urls, options)
            if not are_new:
                trial.ask("connect")
            term = log_in(cluster, leader).header.raft_term
            cpu_seconds = max(_LEAST_CPU_SECONDS, _CPU_SECONDS * trial.clients)
            with nullcontext() if are_new else _slowed(cluster.servers[leader], cpu_seconds):
                figures = trial.ask("write", trial.seconds)
            figures["elections"] = log_in(cluster, leader).header.raft_term - term
            yield "new clients" if are_new else "connected clients", figures


@contextmanager
def _haproxy(cluster: RaftKVCluster, folder: Path) -> Iterator[str]:
    """Run HAProxy in front of a cluster, and return its address."""
    (port,), path = free_ports(1), folder / "haproxy.cfg"
    servers = "".join(f"    server node{which} {cluster.http_address(which)}\n" for which in range(3))
    path.write_text(_HAPROXY.format(port=port) + servers)
    proxy = Server("haproxy", ["haproxy", "-f", str(path)], folder / "haproxy.log")
    proxy.start()
    try:
        wait_until("HAProxy", lambda: bool(http_get(f"http://127.0.0.1:{port}/health/ready")), [proxy])
        yield f"http://127.0.0.1:{port}"
    finally:
        proxy.kill()


def _proxy(trial: _Trial) -> Rows:
    """Clients have only the address of HAProxy."""
    for is_slow in (True, False):
        with trial.cluster(is_slow=is_slow) as cluster:
            for follows in (True, False):
                with _haproxy(cluster, trial.folder) as url:
                    trial.ask("create", _FEW, [url], {"follow_leader": follows})
                    trial.ask("connect")
                    title = f"{'slow' if is_slow else 'silent'} leader, follow_leader={follows}"
                    yield title, trial.write_once(cluster, is_slow=is_slow)


def _clusters(trial: _Trial) -> Rows:
    """The clients' second address belongs to another cluster, whose term is higher."""
    with trial.cluster(1) as other:
        while other.status(0)["term"] < 4:
            other.servers[0].kill()
            other.servers[0].start()
            other.wait_until_ready()
        for is_slow in (True, False):
            with trial.cluster(is_slow=is_slow) as cluster:
                first, *rest = _urls(cluster)
                trial.ask("create", _FEW, [first, *_urls(other), *rest], {})
                trial.ask("connect")
                revision = other.status(0)["revision"]
                figures = trial.write_once(cluster, is_slow=is_slow)
                figures["written elsewhere"] = other.status(0)["revision"] - revision
                yield f"{'slow' if is_slow else 'silent'} leader", figures


_SCENARIOS: Final[dict[str, Callable[[_Trial], Rows]]] = {"overload": _overload, "proxy": _proxy, "clusters": _clusters}


@click.command()
@click.argument("scenario", type=click.Choice([*_SCENARIOS]))
@click.option(
    "--baseline",
    type=click.Path(exists=True, dir_okay=False, executable=True),
    metavar="PYTHON",
    help="Add the nodes and clients of this interpreter's raftkv.",
)
@click.option("--clients", default=1000, show_default=True, help="For overload.")
@click.option("--seconds", default=10.0, show_default=True, help="For overload: how long the clients begin calls.")
def main(scenario: str, baseline: str | None, clients: int, seconds: float) -> None:
    """Print the calls, requests and connections of clients beside an overloaded, paused or silent leader."""
    if scenario == "proxy" and not shutil.which("haproxy"):
        raise click.UsageError("haproxy is not installed")
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # nodes and clients inherit it
    rows: dict[str, dict[str, Figures]] = {}
    for name, python in ({"raftkv": sys.executable} | ({"baseline": baseline} if baseline else {})).items():
        with (
            tempfile.TemporaryDirectory(prefix="slow-leaders-") as folder,
            closing(Program(python, "crowd", script=CALLS)) as program,
        ):
            trial = _Trial(python=python, folder=Path(folder), program=program, clients=clients, seconds=seconds)
            for title, figures in _SCENARIOS[scenario](trial):
                rows.setdefault(title, {})[name] = figures
    found = (column for row in rows.values() for figures in row.values() for column in figures)
    columns = [*dict.fromkeys((*_COLUMNS, *found))]
    table = Table("", "", *columns)
    for title, row in rows.items():
        for name, figures in row.items():
            table.add_row(title, name, *(f"{round(figures.get(column, 0), 2):g}" for column in columns))
    Console(width=200, markup=False).print(table)


if __name__ == "__main__":
    main()
