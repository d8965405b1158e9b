"""What thousands of clients that act together cost a cluster: ``python -m benchmarks.crowds``.

A pause is the CPU time of one turn of a node's reactor, so it does not depend on other processes. Elections do.
"""

from __future__ import annotations

import json
import os
import select
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
import yaml

from benchmarks import turn_meter
from benchmarks.load.channel import Channel
from benchmarks.load.crowd import Client, Crowd, GrpcClient, HttpClient, RpcClient
from benchmarks.peers.cluster import Cluster, running
from benchmarks.peers.etcd import EtcdCluster
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.processes import Server
from raftkv.etcd.etcd_messages import METHODS

_PROTOCOLS: Final[dict[str, type[Client]]] = {"grpc": GrpcClient, "http": HttpClient, "rpc": RpcClient}
_IDLE_SECONDS: Final = 5.0
_OVERLOAD_SECONDS: Final = 4.0  # a node that has refused requests would refuse the next burst for about so long
_SETTLE_ROUNDS: Final = 20
_TOKENS: Final = 20  # etcd needs a tenth of a second for a login
_PASSWORD: Final = "password of the benchmark"

Figures = dict[str, float]


def _call(cluster: Cluster, which: int, method: str, **request: object) -> Any:
    """Return the response to one call of etcd's API."""
    described, results = METHODS[f"/etcdserverpb.{method}"], list[tuple[bytes, str]]()
    with closing(Channel(cluster.http_address(which), cluster.authority)) as channel:
        channel.call(described.path.encode(), described.request.encode(request), lambda *got: results.append(got), 60)
        poller = select.poll()  # beside a crowd, the descriptor is too high for select()
        poller.register(channel, select.POLLIN)
        while not results:
            channel.flush()
            poller.poll(100)
            channel.receive()
    response, error = results[0]
    if error:
        raise RuntimeError(f"{method}: {error}")
    return described.response.decode(response)


def _settle(servers: Sequence[Server]) -> None:
    """Wait for half a second in which no server is busy. On a shared machine, a shorter time would prove nothing."""
    for _ in range(_SETTLE_ROUNDS):
        before = [each.cpu_seconds() for each in servers]
        time.sleep(0.5)
        if all(each.cpu_seconds() - old < 0.04 for each, old in zip(servers, before, strict=True)):
            return


def _term(cluster: Cluster, which: int) -> int:
    return int(_call(cluster, which, "KV/Range", key=b"k").header.raft_term)


def comparison_round(cluster: Cluster, clients: int) -> Figures:
    """Let clients with a watch each send a swap at once. An election counts as an error."""
    leader = cluster.leader()
    with closing(Crowd([*map(GrpcClient, range(clients))], has_tls=bool(cluster.authority))) as crowd:
        crowd.connect([cluster.http_address(leader)], "watch")
        _settle(cluster.servers)
        crowd.errors.clear()
        term = _term(cluster, leader)
        seconds = crowd.send("write")
        errors = crowd.errors.total() + _term(cluster, leader) - term
    return {"burst_seconds": seconds, "requests": clients, "errors": errors}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Trial:
    """A running cluster, and the crowd that is measured.

    :ivar meters: the folder of :mod:`benchmarks.turn_meter`; ``None`` for etcd.
    """

    cluster: Cluster
    meters: Path | None
    clients: int
    report: Callable[[str, Figures], None]

    def crowd(self, protocol: str, tokens: tuple[bytes, ...] = (b"",)) -> closing[Crowd]:
        clients = [_PROTOCOLS[protocol](number, tokens[number % len(tokens)]) for number in range(self.clients)]
        return closing(Crowd(clients, has_tls=bool(self.cluster.authority)))

    def longest_turn(self) -> float:
        servers = self.cluster.servers
        return max(turn_meter.take_longest_turn(self.meters, each.pid) for each in servers) if self.meters else 0.0

    def measure(self, name: str, crowd: Crowd, act: Callable[[], object]) -> None:
        """Report the figures of an action, up to the end of the work that it has caused."""
        servers = [each for each in self.cluster.servers if each.is_running]
        self.longest_turn()
        crowd.errors.clear()
        before = {each: each.cpu_seconds() for each in servers}
        began = time.monotonic()
        act()
        seconds = time.monotonic() - began
        _settle(servers)
        used = max([0.0, *(each.cpu_seconds() - before[each] for each in servers)])  # an ended one reports none
        figures = {"pause_ms": 1000 * self.longest_turn(), "seconds": seconds, "cpu_seconds": used}
        self.report(name, figures | dict(crowd.errors))
        if crowd.errors:
            time.sleep(_OVERLOAD_SECONDS)


@contextmanager
def _frozen(server: Server) -> Iterator[None]:
    server.freeze()
    try:
        yield
    finally:
        os.kill(server.pid, signal.SIGCONT)


def _pauses(trial: _Trial, protocols: tuple[str, ...]) -> None:
    """Let each client connect, write, read, open a watch, and close."""
    cluster, leader = trial.cluster, trial.cluster.leader()
    for protocol in protocols:
        address = (cluster.native_address if protocol == "rpc" else cluster.http_address)(leader)
        with trial.crowd(protocol) as crowd:
            if len(cluster.servers) == 1:  # it finds all requests at once, which is the worst case
                crowd.while_sending = partial(_frozen, cluster.servers[0])
            trial.measure(f"{protocol}: connect", crowd, partial(crowd.connect, [address], "read"))
            for action in ("write", "read") if protocol == "rpc" else ("write", "read", "watch"):
                trial.measure(f"{protocol}: {action}", crowd, partial(crowd.send, action))
            time.sleep(1.5)  # for the first check of the time-outs
            trial.measure(f"{protocol}: idle", crowd, partial(time.sleep, _IDLE_SECONDS))
            trial.measure(f"{protocol}: close", crowd, crowd.disconnect)


def _endings(trial: _Trial) -> None:
    """End all watches at once: by the loss of the leader if there are several nodes, and else by a stop."""
    cluster, leader = trial.cluster, trial.cluster.leader()

    def lose_quorum() -> None:
        for each in cluster.servers:
            if each is not cluster.servers[leader]:
                each.kill()
        time.sleep(8.0)

    with trial.crowd("grpc") as crowd:
        crowd.connect([cluster.http_address(leader)], "watch")
        _settle(cluster.servers)
        if len(cluster.servers) > 1:
            trial.measure("leader lost", crowd, lose_quorum)
        else:
            trial.measure("stop", crowd, cluster.servers[leader].stop)


def _elections(trial: _Trial, bursts: int) -> None:
    """Count the elections during bursts of swaps."""
    cluster, leader = trial.cluster, trial.cluster.leader()
    term = _term(cluster, leader)
    with trial.crowd("grpc") as crowd:
        trial.measure("connect", crowd, partial(crowd.connect, [cluster.http_address(leader)], "watch"))
        for number in range(bursts):
            trial.measure(f"burst {number + 1}", crowd, partial(crowd.send, "write"))
    trial.report("all bursts", {"elections": _term(cluster, leader) - term})


def _return(trial: _Trial) -> None:
    """Kill the leader. Its clients return to the others with their tokens, renew their leases, and watch again."""
    cluster, leader = trial.cluster, trial.cluster.leader()
    _call(cluster, leader, "Auth/UserAdd", name="root", password=_PASSWORD)
    _call(cluster, leader, "Auth/UserGrantRole", user="root", role="root")
    _call(cluster, leader, "Auth/AuthEnable")
    log_in = partial(_call, cluster, method="Auth/Authenticate", name="root", password=_PASSWORD)
    tokens = tuple(log_in(leader).token.encode() for _ in range(_TOKENS))
    others = [which for which in range(len(cluster.servers)) if which != leader]
    with trial.crowd("grpc", tokens) as crowd:

        def fail_over() -> None:
            cluster.servers[leader].kill()
            crowd.connect([*map(cluster.http_address, others)], "renew", "watch")

        trial.measure("connect", crowd, partial(crowd.connect, [cluster.http_address(leader)], "watch"))
        trial.measure("grant", crowd, partial(crowd.send, "grant"))
        trial.measure("renew", crowd, partial(crowd.send, "renew"))
        trial.measure("another login", crowd, partial(log_in, leader))  # checks the rights of all streams
        term = log_in(leader).header.raft_term
        trial.measure("kill and return", crowd, fail_over)
        trial.measure("renew", crowd, partial(crowd.send, "renew"))
        trial.report("since the kill", {"elections": log_in(others[0]).header.raft_term - term})


def _print_row(name: str, figures: Figures) -> None:
    click.echo(f"{name:18}" + "".join(f"  {key} {value:<7.4g}" for key, value in figures.items()).rstrip())


@click.command()
@click.argument("scenario", type=click.Choice(["pauses", "endings", "elections", "return"]))
@click.option("--clients", default=10_000, show_default=True, help="Number of connections.")
@click.option("--nodes", default=3, show_default=True, help="A single node is frozen while a burst is sent.")
@click.option("--tls", is_flag=True, help="Use TLS; the scenario return always does.")
@click.option(
    "--protocol", "protocols", multiple=True, type=click.Choice([*_PROTOCOLS]), help="For pauses; default: all."
)
@click.option("--bursts", default=10, show_default=True, help="For elections.")
@click.option("--workers", default=0, help="Number of HTTP workers of each node.")
@click.option("--python", default=sys.executable, help="Measure the raftkv of another interpreter.")
@click.option(
    "--etcd", type=click.Path(exists=True, path_type=Path), help="Measure this etcd, which reports no pauses."
)
@click.option("--json", "as_json", is_flag=True, help="Print a JSON object for each line.")
def main(
    *,
    scenario: str,
    clients: int,
    nodes: int,
    tls: bool,
    protocols: tuple[str, ...],
    bursts: int,
    workers: int,
    python: str,
    etcd: Path | None,
    as_json: bool,
) -> None:
    """Print the longest pause of any node, the duration, the CPU time of the busiest node, and errors by kind."""
    tls = tls or scenario == "return"
    with tempfile.TemporaryDirectory(prefix="crowds-") as name:
        folder = Path(name)
        cluster: Cluster
        if etcd is not None:
            cluster, protocols = EtcdCluster(folder, nodes, tls=tls, with_v2=False, program=etcd), ("grpc",)
        else:
            settings = {"auth": {"etcdOpenAccounts": scenario == "return"}, "httpWorkers": workers}
            cluster = RaftKVCluster(folder, nodes, tls=tls, python=(python, "-I", turn_meter.__file__, name))
            for path in folder.glob("*.yaml"):
                path.write_text(path.read_text() + yaml.safe_dump(settings))
        report = (lambda row, figures: click.echo(json.dumps({"name": row} | figures))) if as_json else _print_row
        trial = _Trial(cluster=cluster, meters=None if etcd else folder, clients=clients, report=report)
        with running(cluster):
            _settle(cluster.servers)
            if scenario == "pauses":
                _pauses(trial, protocols or (*_PROTOCOLS,))
            elif scenario == "elections":
                _elections(trial, bursts)
            else:
                (_endings if scenario == "endings" else _return)(trial)


if __name__ == "__main__":
    main()
