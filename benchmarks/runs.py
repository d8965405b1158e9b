"""Runs one workload on a cluster of one contestant, and returns the figures.

No other contestant has a load meanwhile. The load generator is a separate process. CPU time and memory of the servers
are read after the warm-up and at the end.
"""

import os
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks import crowds, kubernetes, large_state, python_programs, written_bytes
from benchmarks.load import past_reads, peaks, wrk
from benchmarks.load.fanout import WATCHERS
from benchmarks.load.generator import Generator
from benchmarks.load.grpc import LIKE_GO
from benchmarks.peers.cluster import Cluster, Peer, running, wait_until_all_ready
from benchmarks.peers.etcd import Etcd
from benchmarks.peers.raftkv import RaftKV
from benchmarks.processes import Server, wait_until
from benchmarks.workloads import Workload
from raftkv.cli.bench.load import Load
from raftkv.client.sync import KVClient

MIB: Final = 1024 * 1024
_FAILOVER_SECONDS: Final = 15.0
_LARGE_START_SECONDS: Final = 900.0
_GRPC_CONNECTIONS: Final = 16
_PRELOAD_OUTSTANDING: Final = 512
_PRELOAD_BYTES: Final = 4 * MIB  # of all outstanding values
_NEED_NEW_CLUSTER: Final = ("failover", "written", "kubernetes", "past_reads", "crowd")  # for each round

Figures = dict[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Contestant:
    """A system and, for HTTP workloads, one of its interfaces; or etcd with a second client for Python."""

    peer: str
    interface: str = ""

    def __str__(self) -> str:
        return f"{self.peer} {self.interface}".strip()

    @property
    def rival(self) -> str:
        """The name under which it is compared: the best interface counts for a system, but a retired one and a
        second client are separate."""
        return str(self) if self.interface.startswith("retired ") or self.interface == "etcd3gw" else self.peer


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """The result of one run.

    :ivar figures: by name: those of the load, of the servers, and of this kind of workload.
    :ivar load_average: of the machine just before the run.
    """

    work: str
    contestant: Contestant
    round: int
    figures: Mapping[str, float]
    load_average: float

    def to_dict(self) -> dict[str, Any]:
        """Return it for JSON."""
        return asdict(self)

    @classmethod
    def from_dict(cls, value: dict[str, Any]) -> Sample:
        """Return the sample that :meth:`to_dict` describes."""
        return cls(**value | {"contestant": Contestant(**value["contestant"])})


@dataclass(frozen=True, slots=True, kw_only=True)
class Lengths:
    """Durations of a run, in seconds."""

    seconds: float = 5.0
    warmup_seconds: float = 1.0


def contestants_of(peer: Peer, work: Workload) -> tuple[Contestant, ...]:
    """Return a system's contestants in a workload."""
    if work.kind == "http":
        return tuple(Contestant(peer=peer.name, interface=interface) for interface in peer.interfaces(work))
    if isinstance(peer, Etcd) and work.other_etcd_client:
        return Contestant(peer=peer.name), Contestant(peer=peer.name, interface=work.other_etcd_client)
    return (Contestant(peer=peer.name),)


class Runs(ExitStack):
    """The runs of one workload. Clusters that are kept end with this context.

    :param folder: on the disk to measure; each cluster uses a temporary subfolder.
    :param states: the folder for :mod:`benchmarks.large_state`.
    :param keeps_clusters: whether a contestant has the same cluster in all rounds, if the workload allows it.
    """

    def __init__(self, work: Workload, lengths: Lengths, folder: Path, states: Path, *, keeps_clusters: bool) -> None:
        super().__init__()
        self._work = work
        self._lengths = lengths
        self._folder = folder
        self._states = states
        # The commits of a large state would continue during the run of another contestant, and the writes of an
        # idle cluster would be counted for the other. A minute of writes leaves etcd with a much larger database.
        needs_new = work.kind in _NEED_NEW_CLUSTER or work.is_large or work.seconds >= 60
        needs_new &= not work.freezes  # its leader continues after the round
        self._keeps_clusters = keeps_clusters and not needs_new
        self._kept: dict[Contestant, Callable[[], Figures]] = {}
        self.kept_servers: list[Server] = []
        self._launched: dict[Contestant, tuple[Cluster, ExitStack]] = {}

    def launch(self, peer: Peer, contestant: Contestant) -> Cluster | None:
        """Start a cluster that will be kept, without waiting, so that all contestants elect their leaders together."""
        if not self._keeps_clusters:
            return None
        stack = self.enter_context(ExitStack())
        cluster = self._launch(peer, contestant, stack)
        self._launched[contestant] = (cluster, stack)
        self.kept_servers += cluster.servers
        return cluster

    def run(self, peer: Peer, contestant: Contestant, round_number: int) -> Sample:
        """Run the workload on one contestant.

        :raises RuntimeError: a server or the generator has failed; the message has its last output.
        """
        work, load_average = self._work, os.getloadavg()[0]
        with ExitStack() as stack:
            measure = self._kept.get(contestant) or self._start(peer, contestant, stack)
            figures = measure()
            if self._keeps_clusters:
                self._kept[contestant] = measure
                self.push(stack.pop_all())
        return Sample(
            work=work.name, contestant=contestant, round=round_number, figures=figures, load_average=load_average
        )

    def _launch(self, peer: Peer, contestant: Contestant, stack: ExitStack) -> Cluster:
        own = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"{peer.name}-", dir=self._folder))).resolve()
        cluster = peer.cluster(own, self._work, contestant.interface)
        if self._work.is_large and isinstance(peer, RaftKV):
            large_state.copy_node(self._states, self._work.engine, self._work.keys, own / "node1")
        elif self._work.is_large and isinstance(peer, Etcd):
            (own / "etcd0").symlink_to(large_state.etcd_directory(self._states, self._work.keys, peer.program))
        return stack.enter_context(running(cluster, waits=False))

    def _start(self, peer: Peer, contestant: Contestant, stack: ExitStack) -> Callable[[], Figures]:
        """Prepare a cluster, and return the function that measures a round."""
        if contestant in self._launched:
            cluster, ending = self._launched.pop(contestant)
            stack.push(ending)
        else:
            cluster = self._launch(peer, contestant, stack)
        work = self._work
        seconds = max(work.seconds, self._lengths.seconds)
        if work.is_large:
            seconds *= 6
            wait_until("the start with all keys", lambda: cluster.is_ready(0), cluster.servers, _LARGE_START_SECONDS)
        cluster.wait_until_ready()
        if work.is_closed:
            cluster.require_logins(work)
        if work.kind == "kubernetes":
            return partial(kubernetes.comparison_round, cluster, self._folder, objects=work.keys, seconds=seconds)
        if work.preloaded and not work.is_large:
            _preload(peer, cluster, work, contestant)
        return partial(_KINDS[work.kind], peer, cluster, work, contestant, replace(self._lengths, seconds=seconds))


def _leader_first(cluster: Cluster, address: Callable[[int], str]) -> tuple[str, ...]:
    leader = cluster.leader()
    others = [which for which in range(len(cluster.servers)) if which != leader]
    return tuple(address(which) for which in (leader, *others))


def _native_load(peer: Peer, cluster: Cluster, work: Workload, lengths: Lengths) -> Load:
    addresses = _leader_first(cluster, cluster.native_address)
    return Load(
        generator="closed",
        protocol=peer.protocol,
        # All connections go to the leader, which is the fastest for all systems.
        addresses=addresses[:1],
        operation=work.operation,
        outstanding=work.outstanding,
        connections=peer.connections(work),
        prefix=large_state.PREFIX if work.is_large else work.prefix,
        value_bytes=work.value_bytes,
        random_values=True,
        keys=work.keys,
        warmup_seconds=lengths.warmup_seconds,
        seconds=lengths.seconds,
        tls=work.tls,
        ca_file=cluster.authority,
        namespace=work.namespace,
        token=cluster.token,
    )


def _http_load(cluster: Cluster, work: Workload, interface: str, lengths: Lengths) -> Load:
    return Load(
        generator="wrk" if wrk.is_installed() else "closed",
        protocol="http",
        addresses=_leader_first(cluster, cluster.http_address)[:1],
        operation=work.operation,
        outstanding=work.outstanding,
        connections=work.outstanding,
        value_bytes=work.value_bytes,
        random_values=True,
        keys=work.keys,
        warmup_seconds=lengths.warmup_seconds,
        seconds=lengths.seconds,
        interface=interface,
        prefix=work.prefix,
        tls=work.tls,
        ca_file=cluster.authority,
        namespace=work.namespace,
        token=cluster.token,
    )


def _grpc_load(cluster: Cluster, work: Workload, lengths: Lengths) -> Load:
    load = _http_load(cluster, work, LIKE_GO, lengths)
    return replace(load, generator="closed", protocol="grpc", connections=_GRPC_CONNECTIONS, hosts=work.hosts)


def _preload(peer: Peer, cluster: Cluster, work: Workload, contestant: Contestant) -> None:
    """Write every key once."""
    puts, quiet = replace(work, kind="native", operation="put", engine=""), Lengths(warmup_seconds=0.0)
    if work.operation == "keepalive":
        load = _grpc_load(cluster, replace(puts, operation="grant"), quiet)
    elif contestant.interface == "retired v2 API":  # it has a store of its own
        load = replace(_http_load(cluster, puts, contestant.interface, quiet), generator="closed")
    else:
        outstanding = max(1, min(_PRELOAD_OUTSTANDING, _PRELOAD_BYTES // work.value_bytes))
        load = replace(_native_load(peer, cluster, puts, quiet), outstanding=outstanding)
    result = generate(replace(load, requests=work.keys), cluster)
    if result["errors"]:
        raise RuntimeError(f"{result['errors']:.0f} of {work.keys} keys could not be written before the measurement")


def generate(load: Load, cluster: Cluster) -> dict[str, Any]:
    """Run a generator; add the CPU time of all servers, theirs and the leader's for a request, and the most memory."""
    servers = cluster.servers
    generator = Generator(load)
    generator.wait_until_begun()
    before = [server.cpu_seconds() for server in servers]
    result = generator.result()
    used = [server.cpu_seconds() - old for server, old in zip(servers, before, strict=True)]
    result["server_cpu_seconds"] = sum(used)
    # The requests that are outstanding at the end are served, but not counted.
    served = max(1, result["requests"] + load.outstanding)
    result["cpu_us"] = 1e6 * sum(used) / served
    result["leader_cpu_us"] = 1e6 * max(used) / served  # no follower has more work under these loads
    result["memory_mib"] = max(server.memory_bytes() for server in servers) / MIB
    return result


# -- kinds of work -----------------------------------------------------------------------------------------------


def _native(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    return generate(_native_load(peer, cluster, work, lengths), cluster)


def _threads(peer: Peer, cluster: Cluster, work: Workload, contestant: Contestant, lengths: Lengths) -> Figures:
    """Measure a client for Python. raftkv's uses HTTP."""
    address = cluster.http_address if isinstance(peer, RaftKV) else cluster.native_address
    load = replace(
        _native_load(peer, cluster, work, lengths),
        generator=work.kind,
        protocol=RaftKV.name if isinstance(peer, RaftKV) else contestant.interface or work.etcd_client,
        addresses=_leader_first(cluster, address),
        reads=0.5 if work.operation == "mixed" else 0.0,
    )
    return generate(load, cluster)


def _python_watch(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    """Measure the clients for asyncio, since etcd's is one."""
    return python_programs.comparison_round(cluster, "asyncio" if isinstance(peer, RaftKV) else work.etcd_client)


def _python_cache(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    return python_programs.cache_round(cluster, "cache" if isinstance(peer, RaftKV) else "aetcd-cache", work.keys)


def _http(peer: Peer, cluster: Cluster, work: Workload, contestant: Contestant, lengths: Lengths) -> Figures:
    return generate(_http_load(cluster, work, contestant.interface, lengths), cluster)


def _grpc(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    return generate(_grpc_load(cluster, work, lengths), cluster)


def mix_load(cluster: Cluster, work: Workload, lengths: Lengths) -> Load:
    """Return the load for :class:`benchmarks.load.mix.Mix`, with two connections to each node, the leader first."""
    addresses = _leader_first(cluster, cluster.http_address)
    load = replace(_http_load(cluster, work, "", lengths), generator="mix", protocol="grpc", rate=work.rate)
    return replace(load, addresses=addresses, connections=2 * len(addresses), outstanding=0)


def _mix(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    return generate(mix_load(cluster, work, lengths), cluster)


def _peak(
    measure: Callable[..., Figures], peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths
) -> Figures:
    load = replace(mix_load(cluster, work, lengths), outstanding=work.outstanding)
    return measure(load, cluster.servers[cluster.leader()], cluster.servers)


def _crowd(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    return crowds.comparison_round(cluster, clients=work.keys)  # each has a key


def _single_client(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    return generate(replace(mix_load(cluster, work, lengths), generator=work.kind), cluster)


def _written(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    return written_bytes.measure(cluster, mix_load(cluster, work, lengths), work.snapshots)


def _watch(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    watched = _leader_first(cluster, cluster.http_address)[:1]
    load = replace(_native_load(peer, cluster, work, lengths), generator="fanout", others=watched, connections=WATCHERS)
    if work.streams:
        load = replace(load, protocol="grpc", addresses=watched, connections=work.streams)
    return generate(load, cluster)


def _failover(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    """Kill or stop the leader while a generator writes to the followers.

    A stopped leader also gets a write of raftkv's Python client. etcd's figure beside it is that of its cluster.
    """
    leader = cluster.leader()
    survivors = tuple(cluster.native_address(which) for which in range(len(cluster.servers)) if which != leader)
    load = replace(
        _native_load(peer, cluster, work, lengths),
        generator="paced",
        addresses=survivors,
        seconds=_FAILOVER_SECONDS,
    )
    with ExitStack() as stack:
        client, figures = None, Figures()
        if work.freezes and isinstance(peer, RaftKV):
            client = stack.enter_context(
                KVClient([f"http://{each}" for each in _leader_first(cluster, cluster.http_address)])
            )
            client.set("python", "before")
        generator = Generator(load)
        generator.wait_until_begun()
        killed = time.monotonic()
        if work.freezes:
            stack.enter_context(cluster.servers[leader].frozen())
        else:
            cluster.servers[leader].kill()
        if client is not None:
            client.set("python", "after")
            figures["python_seconds"] = time.monotonic() - killed
        result = generator.result()
    after = failover_seconds(killed, result["succeeded"])
    if work.freezes:
        figures.setdefault("python_seconds", after)
        wait_until_all_ready(cluster)  # before the round of another contestant
    return figures | {"failover_seconds": after, "errors": result["errors"], "requests": len(result["succeeded"])}


def failover_seconds(killed: float, succeeded: Sequence[Sequence[float]]) -> float:
    """Return the time from the end of the leader to the first response to a write that was sent later.

    :param killed: when the leader was killed.
    :param succeeded: when each successful write was sent and answered, by the same clock.
    :return: ``nan`` if no such write succeeded.
    """
    answered = [answer for sent, answer in succeeded if sent > killed]
    return min(answered) - killed if answered else float("nan")


def _footprint(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    """Measure the memory, and the restart of a follower (or of the only server).

    First each server reads all keys, since only the used pages of etcd's mapped file are resident.
    """
    reads = _native_load(peer, cluster, replace(work, operation="get"), Lengths(warmup_seconds=0.0))
    errors = sum(
        generate(replace(reads, addresses=(address,), requests=work.keys), cluster)["errors"]
        for address in _leader_first(cluster, cluster.native_address)
    )
    memory = max(server.memory_bytes() for server in cluster.servers) / MIB
    anonymous = max(server.memory_bytes(with_files=False) for server in cluster.servers) / MIB
    which = (cluster.leader() + 1) % len(cluster.servers)
    server = cluster.servers[which]
    server.stop()
    began = time.monotonic()
    server.start()
    wait_until(f"{server.name} is ready again", lambda: cluster.is_ready(which), cluster.servers)
    elapsed = time.monotonic() - began
    return {
        "memory_mib": memory,
        "anonymous_mib": anonymous,
        "restart_seconds": elapsed,
        "memory_after_restart_mib": server.memory_bytes() / MIB,
        "server_cpu_seconds": server.cpu_seconds(),
        "errors": errors,
    }


def _snapshot(peer: Peer, cluster: Cluster, work: Workload, _: Contestant, lengths: Lengths) -> Figures:
    """Run the same load without a snapshot and during one; if it finishes early, take another."""
    load = _native_load(peer, cluster, work, lengths)
    before = generate(load, cluster)
    generator = Generator(load)
    generator.wait_until_begun()
    taken = 0
    cluster.begin_snapshot()
    try:
        while generator.is_running:
            if cluster.snapshot_is_done():
                taken += 1
                cluster.begin_snapshot()
            time.sleep(0.05)
        during = generator.result()
    finally:
        cluster.end_snapshot()
    return {
        **during,
        "before_per_second": before["per_second"],
        "before_p99_ms": before["p99_ms"],
        "rate_during_to_before": during["per_second"] / before["per_second"],
        "p99_during_to_before": during["p99_ms"] / before["p99_ms"],
        "snapshots": float(taken),
        "errors": during["errors"] + before["errors"],
        "memory_mib": max(server.memory_bytes() for server in cluster.servers) / MIB,
    }


_KINDS: Final[Mapping[str, Callable[[Peer, Cluster, Workload, Contestant, Lengths], Figures]]] = {
    "native": _native,
    "threads": _threads,
    "tasks": _threads,
    "python_locks": _threads,
    "python_watch": _python_watch,
    "python_cache": _python_cache,
    "http": _http,
    "grpc": _grpc,
    "mix": _mix,
    "burst": partial(_peak, peaks.burst),
    "large-range": partial(_peak, peaks.large_range),
    "overload": partial(_peak, peaks.overload),
    "crowd": _crowd,
    "pages": _single_client,
    "past_reads": partial(_peak, past_reads.measure),
    "lock_cycles": _single_client,
    "written": _written,
    "watch": _watch,
    "failover": _failover,
    "footprint": _footprint,
    "snapshot": _snapshot,
}
