"""What thousands of clients that act together cost a cluster: ``python -m benchmarks.crowds``.

A pause is the CPU time of one turn of a node's reactor, so it does not depend on other processes. Elections do.
"""

import json
import select
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import click
import yaml

from benchmarks import turn_meter
from benchmarks.load.channel import Channel
from benchmarks.load.crowd import LEASE_SECONDS, Client, Crowd, GrpcClient, HttpClient, RpcClient
from benchmarks.peers.cluster import Cluster, running
from benchmarks.peers.etcd import EtcdCluster
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.processes import Server
from raftkv.etcd.etcd_messages import METHODS

_PROTOCOLS: Final[dict[str, type[Client]]] = {"grpc": GrpcClient, "http": HttpClient, "rpc": RpcClient}
_IDLE_SECONDS: Final = 5.0
_OVERLOAD_SECONDS: Final = 4.0  # a node that has refused requests would refuse the next burst for about so long
_WARMUP_SECONDS: Final = 4.0  # after which an overload has begun
_LOAD_SECONDS: Final = 6.0
_LARGE_PUTS: Final = 5
_MUTEX_HOLDERS: Final = 10  # as in go_clients.go
_SETTLE_ROUNDS: Final = 20
_TOKENS: Final = 20  # etcd needs a tenth of a second for a login
PASSWORD: Final = "password of the benchmark"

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


def enable_authentication(cluster: Cluster, which: int) -> None:
    """Create the user root, and require a login. Nodes of raftkv need ``auth.etcdOpenAccounts``."""
    _call(cluster, which, "Auth/UserAdd", name="root", password=PASSWORD)
    _call(cluster, which, "Auth/UserGrantRole", user="root", role="root")
    _call(cluster, which, "Auth/AuthEnable")


def log_in(cluster: Cluster, which: int) -> Any:
    """Return the response to a login of root."""
    return _call(cluster, which, "Auth/Authenticate", name="root", password=PASSWORD)


def comparison_round(cluster: Cluster, clients: int) -> Figures:
    """Let clients with a lease and a watch each send a swap at once. An election counts as an error."""
    leader = cluster.leader()
    with closing(Crowd([*map(GrpcClient, range(clients))], has_tls=bool(cluster.authority))) as crowd:
        crowd.connect([cluster.http_address(leader)], "watch")
        crowd.insist("grant")
        crowd.insist("renew")
        _settle(cluster.servers)
        time.sleep(_OVERLOAD_SECONDS if crowd.errors else 0)
        crowd.errors.clear()
        term = _term(cluster, leader)
        seconds = crowd.send("write")
        refused = crowd.errors.pop("write refused", 0)
        errors = crowd.errors.total() + _term(cluster, leader) - term
    return {"burst_seconds": seconds, "refused": refused, "requests": clients, "errors": errors}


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

    def address(self, protocol: str) -> str:
        return (self.cluster.native_address if protocol == "rpc" else self.cluster.http_address)(self.cluster.leader())

    def longest_turn(self) -> float:
        servers = self.cluster.servers
        return max(turn_meter.take_longest_turn(self.meters, each.pid) for each in servers) if self.meters else 0.0

    def measure(self, name: str, errors: Counter[str], act: Callable[[], object], *, settles: bool = True) -> None:
        """Report the figures of an action; with ``settles``, up to the end of the work that it has caused."""
        servers = [each for each in self.cluster.servers if each.is_running]
        self.longest_turn()
        errors.clear()
        before = {each: each.cpu_seconds() for each in servers}
        began = time.monotonic()
        act()
        seconds = time.monotonic() - began
        _settle(servers if settles else ())
        used = max([0.0, *(each.cpu_seconds() - before[each] for each in servers)])  # an ended one reports none
        figures = {"pause_ms": 1000 * self.longest_turn(), "seconds": seconds, "cpu_seconds": used}
        self.report(name, figures | dict(errors))
        if errors:
            time.sleep(_OVERLOAD_SECONDS)


def _pauses(trial: _Trial, protocols: tuple[str, ...]) -> None:
    """Let each client connect, write, read, open a watch, and close."""
    cluster = trial.cluster
    for protocol in protocols:
        address = trial.address(protocol)
        with trial.crowd(protocol) as crowd:
            if len(cluster.servers) == 1:  # it finds all requests at once, which is the worst case
                crowd.while_sending = cluster.servers[0].frozen
            trial.measure(f"{protocol}: connect", crowd.errors, partial(crowd.connect, [address], "read"))
            for action in ("write", "read") if protocol == "rpc" else ("write", "read", "watch"):
                trial.measure(f"{protocol}: {action}", crowd.errors, partial(crowd.send, action))
            time.sleep(1.5)  # for the first check of the time-outs
            trial.measure(f"{protocol}: idle", crowd.errors, partial(time.sleep, _IDLE_SECONDS))
            trial.measure(f"{protocol}: close", crowd.errors, crowd.disconnect)


def _put_in_loop(trial: _Trial, crowd: Crowd, *, renews: bool) -> Figures:
    """Return the puts that are served and refused in a second of the leader's CPU time."""
    leader, began = trial.cluster.servers[trial.cluster.leader()], time.monotonic()
    putting, renewed, counts = set[Client](), set[Client](), Counter[str]()
    cpu_seconds: list[float] = []  # at the start and the end of the measurement

    def next_action(client: Client) -> str | None:
        seconds = time.monotonic() - began
        if len(cpu_seconds) < 2 and seconds > _WARMUP_SECONDS + len(cpu_seconds) * _LOAD_SECONDS:
            cpu_seconds.append(leader.cpu_seconds())
        if len(cpu_seconds) == 2:
            return None
        counts["refused" if client.error else "served"] += bool(cpu_seconds) and client in putting
        if renews and client not in renewed and seconds > client.number % (LEASE_SECONDS / 3):
            renewed.add(client)
            putting.discard(client)
            return "renew"
        putting.add(client)
        return "put"

    trial.longest_turn()
    crowd.keep_sending(next_action)
    rates = {name: counts[name] / (cpu_seconds[1] - cpu_seconds[0]) for name in ("served", "refused")}
    return {"pause_ms": 1000 * trial.longest_turn(), **rates}


def _holders(trial: _Trial, protocol: str) -> None:
    """Let all put in a loop: first without leases, and then with one each."""
    with trial.crowd(protocol) as crowd:
        crowd.connect([trial.address(protocol)], "read")
        trial.report(f"{protocol}: no leases", plain := _put_in_loop(trial, crowd, renews=False))
        crowd.insist("grant")
        crowd.insist("renew")
        figures = _put_in_loop(trial, crowd, renews=True)
        trial.report(f"{protocol}: leases", figures | {"ratio": figures["served"] / plain["served"]})


def _large(trial: _Trial, protocol: str) -> None:
    """Let all put in a loop. One alternates with puts of 1 MB; its waits count in the leader's CPU time."""
    leader = trial.cluster.servers[trial.cluster.leader()]
    times: list[float] = []

    def next_action(client: Client) -> str | None:
        if not client.number and not client.error:  # a refused put is repeated
            times.append(leader.cpu_seconds())
        if len(times) > 2 * _LARGE_PUTS + 1:
            return None
        return "put" if client.number or len(times) % 2 else "large put"

    with trial.crowd(protocol) as crowd:
        crowd.connect([trial.address(protocol)], "read")
        trial.longest_turn()
        crowd.keep_sending(next_action)
        waits = [later - earlier for earlier, later in pairwise(times[1:])]
        large, small = statistics.median(waits[::2]), statistics.median(waits[1::2])
        figures = {"small_seconds": small, "large_seconds": large, "ratio": large / small}
        trial.report(protocol, {"pause_ms": 1000 * trial.longest_turn(), **figures, **crowd.errors})


def _go_clients(trial: _Trial, program: Path, count: int, actions: Sequence[str]) -> None:
    """Let etcd's clients for Go connect, perform actions of ``go_clients.go``, and hold their sessions for a TTL."""
    from tests.tools.conformance.suites import run_go  # the other scenarios need no package of the tests

    run_go(["build"], program, str(Path(__file__).resolve().parent / "load" / "go_clients.go"))
    term, errors = _term(trial.cluster, 0), Counter[str]()
    command = [str(program), trial.address("grpc"), str(trial.cluster.authority), str(count)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as clients:

        def act(action: str) -> None:
            assert clients.stdout is not None
            print(action, file=clients.stdin, flush=True)
            errors.update(json.loads(clients.stdout.readline()))

        for action in ("connect", *actions, "hold"):
            trial.measure(action, errors, partial(act, action), settles=False)
        locks = _call(trial.cluster, 0, "KV/Range", key=b"locks/", range_end=b"locks0", count_only=True)
        trial.report("all", {"elections": locks.header.raft_term - term, "locks that stay held": locks.count})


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
            trial.measure("leader lost", crowd.errors, lose_quorum)
        else:
            trial.measure("stop", crowd.errors, cluster.servers[leader].stop)


def _elections(trial: _Trial, bursts: int) -> None:
    """Count the elections during bursts of swaps."""
    cluster, leader = trial.cluster, trial.cluster.leader()
    term = _term(cluster, leader)
    with trial.crowd("grpc") as crowd:
        trial.measure("connect", crowd.errors, partial(crowd.connect, [cluster.http_address(leader)], "watch"))
        for number in range(bursts):
            trial.measure(f"burst {number + 1}", crowd.errors, partial(crowd.send, "write"))
    trial.report("all bursts", {"elections": _term(cluster, leader) - term})


def _return(trial: _Trial) -> None:
    """Kill the leader. Its clients return to the others with their tokens, renew their leases, and watch again."""
    cluster, leader = trial.cluster, trial.cluster.leader()
    enable_authentication(cluster, leader)
    tokens = tuple(log_in(cluster, leader).token.encode() for _ in range(_TOKENS))
    others = [which for which in range(len(cluster.servers)) if which != leader]
    with trial.crowd("grpc", tokens) as crowd:

        def fail_over() -> None:
            cluster.servers[leader].kill()
            crowd.connect([*map(cluster.http_address, others)], "renew", "watch")

        trial.measure("connect", crowd.errors, partial(crowd.connect, [cluster.http_address(leader)], "watch"))
        trial.measure("grant", crowd.errors, partial(crowd.send, "grant"))
        trial.measure("renew", crowd.errors, partial(crowd.send, "renew"))
        # This checks the rights of all streams.
        trial.measure("another login", crowd.errors, partial(log_in, cluster, leader))
        term = log_in(cluster, leader).header.raft_term
        trial.measure("kill and return", crowd.errors, fail_over)
        trial.measure("renew", crowd.errors, partial(crowd.send, "renew"))
        trial.report("since the kill", {"elections": log_in(cluster, others[0]).header.raft_term - term})


def _print_row(name: str, figures: Figures) -> None:
    click.echo(f"{name:18}" + "".join(f"  {key} {value:<7.4g}" for key, value in figures.items()).rstrip())


@click.command()
@click.argument(
    "scenario",
    type=click.Choice(["pauses", "endings", "elections", "return", "holders", "large", "sessions", "releases"]),
)
@click.option("--clients", default=10_000, show_default=True, help="Number of connections.")
@click.option("--nodes", default=3, show_default=True, help="A single node is frozen while a burst is sent.")
@click.option("--tls", is_flag=True, help="Use TLS; return, sessions and releases always do.")
@click.option(
    "--protocol",
    "protocols",
    multiple=True,
    type=click.Choice([*_PROTOCOLS]),
    help="For pauses, holders and large; default: all.",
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
    tls = tls or scenario in ("return", "sessions", "releases")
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
            elif scenario in ("holders", "large"):
                for protocol in protocols or _PROTOCOLS:
                    (_holders if scenario == "holders" else _large)(trial, protocol)
            elif scenario == "sessions":
                _go_clients(trial, folder / "go_clients", clients, ("swap", "swap", "mutex"))
            elif scenario == "releases":
                _go_clients(trial, folder / "go_clients", clients + _MUTEX_HOLDERS, ("lock", "load"))
            elif scenario == "elections":
                _elections(trial, bursts)
            else:
                (_endings if scenario == "endings" else _return)(trial)


if __name__ == "__main__":
    main()
