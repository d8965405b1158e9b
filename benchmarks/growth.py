"""Measures how time and memory grow with keys, bytes, nodes and clients: ``python -m benchmarks.growth --help``.

One cluster grows step by step, and a row of a Markdown table is printed for each step. CPU time is given for a request
and node, because it depends less on the number of cores than a rate does.
"""

import itertools
import json
import resource
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import click
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater, react

from benchmarks.load.generator import Generator
from benchmarks.load.sized_node import PATIENCE_SECONDS, RAFTKV, SizedNode, memory_of, take_snapshot
from benchmarks.peers.cluster import running
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.processes import http_get, wait_until
from benchmarks.runs import MIB
from raftkv.cli.bench.load import Load

_PUTS: Final = Load(
    generator="closed", protocol="rpc", addresses=(), outstanding=1000, value_bytes=100, warmup_seconds=0.5, seconds=2.0
)
_RESTART_LIMIT_SECONDS: Final = 600.0
_VALUE_BYTES: Final = 10_000
_MAX_MEMORY_BYTES: Final = 1536 * MIB


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadCost:
    """The result of a load on the leader. CPU time is in microseconds for a request."""

    per_second: float
    p99_ms: float
    errors: int
    leader_cpu: float
    follower_cpu: float
    memory_mib: float


def run_load(cluster: RaftKVCluster, load: Load) -> LoadCost:
    """Send a load to the leader."""
    leader = cluster.leader()
    address = cluster.http_address(leader) if load.protocol == "http" else cluster.native_address(leader)
    generator = Generator(replace(load, addresses=(address,)))
    generator.wait_until_begun()
    before = [server.cpu_seconds() for server in cluster.servers]
    connected_bytes = cluster.servers[leader].memory_bytes()
    result = generator.result()
    # The requests that are outstanding at the end of a timed load are served, but not counted.
    served = result["requests"] + (0 if load.requests else load.outstanding)
    cpu = [(server.cpu_seconds() - old) * 1e6 / served for server, old in zip(cluster.servers, before, strict=True)]
    return LoadCost(
        per_second=result["per_second"],
        p99_ms=result["p99_ms"],
        errors=int(result["errors"]),
        leader_cpu=cpu.pop(leader),
        follower_cpu=max(cpu, default=0.0),
        memory_mib=max(connected_bytes, cluster.servers[leader].memory_bytes()) / MIB,
    )


def time_restart(cluster: RaftKVCluster) -> float:
    """Stop a follower or the only node, and return the seconds from its start until it is ready."""
    which = (cluster.leader() + 1) % len(cluster.servers)
    cluster.servers[which].stop()
    cluster.servers[which].start()
    return wait_until("a restart", lambda: cluster.is_ready(which), cluster.servers, _RESTART_LIMIT_SECONDS)


def _term(cluster: RaftKVCluster) -> int:
    return int(json.loads(http_get(f"http://{cluster.http_address(0)}/v1/status", None, 30.0) or b"")["term"])


@contextmanager
def _new_cluster(nodes: int) -> Iterator[RaftKVCluster]:
    with tempfile.TemporaryDirectory(prefix="growth-", dir=".") as folder:
        cluster = RaftKVCluster(Path(folder).resolve(), nodes)
        with running(cluster):
            yield cluster


def _powers_of_ten(first: int, last: int) -> Iterator[int]:
    while first < last:
        yield first
        first *= 10
    yield last


def _print_row(*cells: str | float) -> None:
    texts = (cell if isinstance(cell, str) else f"{cell:,.0f}" for cell in cells)
    click.echo(f"| {' | '.join(texts)} |")


def _print_header(*titles: str) -> None:
    _print_row(*titles)
    _print_row(*["---"] * len(titles))


class Steps:
    """Nodes and commands in one folder. Each step prints its time, and the peaks of the largest of them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.peak_memory_bytes = 0  # of all steps
        self._nodes: list[SizedNode] = []
        self._commands: list[subprocess.Popen[bytes]] = []

    @classmethod
    def run(cls, scenario: Callable[[Any, Steps], Coroutine[Any, Any, None]]) -> None:
        """Run a scenario with the reactor, and exit."""
        _print_header("step", "elapsed, s", "CPU, s", "memory, MiB", "disk, GB")
        with tempfile.TemporaryDirectory(prefix="growth-", dir=".") as folder:
            steps = cls(Path(folder).resolve())

            def begin(reactor: Any) -> Coroutine[Any, Any, None]:
                reactor.addSystemEventTrigger("before", "shutdown", steps.remove_nodes)
                return scenario(reactor, steps)

            react(begin)

    def node(self, name: str, **raft: object) -> SizedNode:
        """Configure another node."""
        self._nodes.append(SizedNode(self.folder, name, **raft))
        return self._nodes[-1]

    def remove_nodes(self) -> None:
        """Kill all nodes, and free their disk space."""
        for node in self._nodes:
            node.remove()

    def raftkv(self, *arguments: object) -> None:
        """Run a command."""
        command = subprocess.Popen([*RAFTKV, *map(str, arguments)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        self._commands.append(command)
        output, _ = command.communicate()
        if command.returncode:
            raise RuntimeError(f"raftkv {arguments} has failed: {output.decode()}")

    def _cpu_seconds(self) -> float:
        running = sum(node.server.cpu_seconds() for node in self._nodes if node.server.is_running)
        return running + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    @contextmanager
    def step(self, title: str) -> Iterator[None]:
        """Measure a step. CPU time is that of all nodes and commands, and of their children that have ended."""
        memory, disk, done = [0], [0], threading.Event()

        def sample() -> None:
            while not done.wait(0.1):
                pids = [node.server.pid for node in self._nodes if node.server.is_running]
                pids += [command.pid for command in self._commands if command.returncode is None]
                memory.extend(memory_of(pid)[1] for pid in pids)
                if not next(samples) % 10:
                    disk.extend(node.disk_bytes() for node in self._nodes)

        began, cpu_seconds, samples = time.monotonic(), self._cpu_seconds(), itertools.count()
        threading.Thread(target=sample, daemon=True).start()
        try:
            yield
        finally:
            done.set()
        self.peak_memory_bytes = max(self.peak_memory_bytes, *memory)
        seconds = (time.monotonic() - began, self._cpu_seconds() - cpu_seconds)
        _print_row(title, *(f"{each:.1f}" for each in seconds), max(memory) / MIB, f"{max(disk) / 1e9:.1f}")


async def _load(steps: Steps, count: int) -> SizedNode:
    node = steps.node("first", engine="rocksdb")
    await node.start()
    with steps.step(f"load {count * _VALUE_BYTES / 1e9:g} GB"):
        await node.write(range(count), _VALUE_BYTES)
    return node


async def _load_and_read(steps: Steps, count: int) -> None:
    node = await _load(steps, count)
    with steps.step("stop and start"):
        node.server.stop(PATIENCE_SECONDS)
        await node.start()
    with steps.step("read all values"):
        await node.verify(range(count), _VALUE_BYTES)
    steps.remove_nodes()


async def _write_during(reactor: Any, node: SizedNode, count: int, work: Coroutine[Any, Any, None]) -> int:
    """Add 100 keys a second to so many until some work ends; return the new number."""
    working = Deferred.fromCoroutine(work)
    while not working.called:
        pause: Deferred[None] = deferLater(reactor, 0.25)
        await node.write(range(count, count + 25), _VALUE_BYTES)
        count += 25
        await pause
    await working
    return count


async def _join_and_restore(reactor: Any, steps: Steps, count: int) -> None:
    first, backup = await _load(steps, count), steps.folder / "backup"
    second = steps.node("second", engine="rocksdb", join=[first.rpc])
    with steps.step("a second node joins under writes"):
        count = await _write_during(reactor, first, count, second.start())
    await second.verify(range(count - 1, 0, -20), _VALUE_BYTES)
    with steps.step("save a backup"):
        steps.raftkv("snapshot", "save", backup, "-a", first.http)
    steps.remove_nodes()
    restored = steps.node("restored", engine="rocksdb")
    with steps.step("restore it"):
        steps.raftkv("snapshot", "restore", backup, "--config", restored.config)
    backup.unlink()
    with steps.step("start the restored node"):
        await restored.start()
    with steps.step("read all values"):
        await restored.verify(range(count), _VALUE_BYTES)


@click.group()
def main() -> None:
    """Measure how time and memory grow. The data is in the working directory."""


@main.command()
@click.option("--nodes", type=click.IntRange(1), default=3, show_default=True, help="Size of the cluster.")
@click.option("--first", type=click.IntRange(1), default=1000, show_default=True, help="Keys of the first step.")
@click.option("--last", type=click.IntRange(1), default=10_000_000, show_default=True, help="Keys of the last step.")
def keys(nodes: int, first: int, last: int) -> None:
    """Add keys, then overwrite and read them, and restart a node. Ten million keys need 4 GiB for each node."""
    _print_header(
        *("nodes", "keys", "puts/s", "new key, µs", "put, µs", "put on a follower, µs", "get, µs"),
        *("MiB", "restart, s", "errors", "elections"),
    )
    with _new_cluster(nodes) as cluster:
        present = 0
        for step, count in enumerate(_powers_of_ten(first, last)):
            term = _term(cluster)
            load = replace(_PUTS, prefix=f"{step}/", keys=count - present)
            new = run_load(cluster, replace(load, requests=load.keys))
            puts, gets = run_load(cluster, load), run_load(cluster, replace(load, operation="get"))
            elections, present = _term(cluster) - term, count
            _print_row(
                *(nodes, count, round(puts.per_second, -2)),
                f"{new.leader_cpu:.1f}" if load.keys >= 50_000 else "-",  # the system counts CPU time in steps of 10 ms
                *(f"{cpu:.1f}" if cpu else "-" for cpu in (puts.leader_cpu, puts.follower_cpu, gets.leader_cpu)),
                *(puts.memory_mib, f"{time_restart(cluster):.1f}", new.errors + puts.errors + gets.errors, elections),
            )


@main.command()
@click.option("--last", type=click.IntRange(1), default=10_000, show_default=True, help="Clients of the last step.")
def clients(last: int) -> None:
    """Send puts to three nodes from clients that each have a connection and one outstanding request."""
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))  # for the generator
    _print_header("protocol", "clients", "puts/s", "p99, ms", "put, µs", "MiB", "errors", "elections")
    for protocol in ("rpc", "http"):
        with _new_cluster(3) as cluster:
            run_load(cluster, replace(_PUTS, requests=150_000))  # fills the history, so that only clients add memory
            for count in _powers_of_ten(1, last):
                term = _term(cluster)
                load = replace(_PUTS, protocol=protocol, interface="PUT /v1/kv/", outstanding=count, connections=count)
                # Each client gets several responses.
                puts = run_load(cluster, replace(load, warmup_seconds=0.5 + count / 4000, seconds=2 + count / 2500))
                _print_row(
                    *(protocol.upper(), count, round(puts.per_second, -1), f"{puts.p99_ms:,.1f}", puts.leader_cpu),
                    *(puts.memory_mib, puts.errors, _term(cluster) - term),
                )


@main.command()
@click.option("--scale", type=click.FloatRange(0.001), default=1.0, show_default=True, help="Factor for both sizes.")
@click.option("--only", type=click.Choice(["read", "join"]), help="Run only the first or the second half.")
def gigabytes(scale: float, only: str | None) -> None:
    """Load 9 GB into RocksDB, restart and read. With 4 GB, add a node, save a backup and restore it.

    It needs 35 GB of disk space, and fails if a node takes more than 1.5 GiB without the page cache.
    """

    async def scenario(reactor: Any, steps: Steps) -> None:
        if only != "join":
            await _load_and_read(steps, round(9e9 * scale / _VALUE_BYTES))
        if only != "read":
            await _join_and_restore(reactor, steps, round(4e9 * scale / _VALUE_BYTES))
        _check_memory(steps)

    Steps.run(scenario)


def _check_memory(steps: Steps) -> None:
    if steps.peak_memory_bytes > _MAX_MEMORY_BYTES:
        raise RuntimeError(f"a node took more than {_MAX_MEMORY_BYTES // MIB} MiB")


@main.command()
@click.option("--scale", type=click.FloatRange(0.001), default=1.0, show_default=True, help="Factor for the size.")
@click.option("--engine", type=click.Choice(["rocksdb", "lmdb"]), default="rocksdb", show_default=True)
def rotation(scale: float, engine: str) -> None:
    """Load 2 GB into an encrypted engine, change the key during 100 puts a second, and read all values.

    It needs 15 GB of disk space, and fails if the node takes more than 1.5 GiB without the page cache.
    """

    async def scenario(reactor: Any, steps: Steps) -> None:
        node, key_file = steps.node("only", engine=engine), steps.folder / "keys"
        encryption = {"keyFile": str(key_file), "readableKeyNames": True}
        node.config.write_text(json.dumps({**json.loads(node.config.read_text()), "encryption": encryption}))
        steps.raftkv("keys", "create", key_file)
        steps.raftkv("keys", "add", key_file)
        await node.start()
        count = round(2e9 * scale / _VALUE_BYTES)
        with steps.step(f"load {2 * scale:g} GB"):
            await node.write(range(count), _VALUE_BYTES)

        def has_rotated() -> bool:
            take_snapshot(node.http)
            return bool(node.status()["encryption"]["in_use"] == ["k2"])

        with steps.step("change the key under writes"):
            steps.raftkv("keys", "use", "k2", key_file)
            steps.raftkv("reload", "-a", node.http)
            count = await _write_during(reactor, node, count, node.until(has_rotated))
        with steps.step("read all values"):
            await node.verify(range(count), _VALUE_BYTES)
        _check_memory(steps)

    Steps.run(scenario)


@main.command()
@click.option("--keys", "count", type=click.IntRange(10_000), default=100_000, show_default=True, help="Keys of 3 KB.")
@click.option("--value-bytes", type=click.IntRange(0, 3000), default=3000, show_default=True, help="Of a later put.")
@click.option("--batch", type=click.IntRange(1, 256), default=100, show_default=True, help="Later puts in a call.")
def crash(count: int, value_bytes: int, batch: int) -> None:
    """Compare a clean start with one after kill -9, shortly before an overdue snapshot is complete."""

    async def scenario(reactor: Any, steps: Steps) -> None:
        node = steps.node("only", snapshotInterval=86_400, maxSnapshots=1)  # only the log's limit causes a snapshot
        await node.start()
        await node.write(range(count), 3000)
        steps.raftkv("snapshot", "save", "/dev/null", "-a", node.http)
        node.server.stop()
        with steps.step("start after a stop"):
            await node.start()

        def numbers() -> Iterator[int]:
            enough_bytes = 1.8 * node.disk_bytes("snapshots/*")
            while node.disk_bytes("snapshots/*") < enough_bytes:
                yield from range(count, count + 10 * max(batch, 10))

        await node.write(numbers(), value_bytes, batch)
        status = node.status()
        node.server.kill()
        with steps.step(f"start after kill -9, {status['last_index'] - status['snapshot_index']:,} entries"):
            await node.start()
        await node.verify(range(count), 3000)

    Steps.run(scenario)


if __name__ == "__main__":
    main()
