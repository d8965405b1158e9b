"""The workloads that are compared: kind and number of requests, and the measured figures."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Final, Literal

Better = Literal["higher", "lower"]
Kind = Literal[
    "native", "client", "threads", "http", "gateway", "grpc", "watch", "failover", "footprint", "snapshot",
    "mix", "kubernetes", "pages", "connections", "growth",
]  # fmt: skip
Operation = Literal["put", "get", "get-stale", "mixed", "range", "txn", "cas", "grant", "keepalive", "watch"]

KEYS: Final = 10_000  #: default
VALUE_BYTES: Final = 256
# Values of Workload.weight.
_MINOR: Final = 0.6
_MAJOR: Final = 2.2


@dataclass(frozen=True, slots=True, kw_only=True)
class Measure:
    """A figure of a workload that is compared.

    :ivar figure: its name among the figures of a run.
    :ivar label: added to the title if a workload has several measures.
    :ivar is_ratio: the figure is a ratio to the same contestant at rest, and is not compared with others.
    """

    figure: str
    better: Better
    label: str = ""
    is_ratio: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """One workload; each of its measures is a line of the table.

    :ivar kind: ``native`` uses the system's own protocol with a lean generator, ``client`` an asynchronous client for
        Python, ``threads`` a blocking one. ``gateway`` and ``grpc`` use etcd's API of both raftkv and etcd.
        :mod:`benchmarks.runs` describes the others.
    :ivar operation: ``mixed`` alternates between ``get`` and ``put``. :mod:`benchmarks.load.checked_calls`
        describes ranges, transactions and leases.
    :ivar outstanding: concurrent requests; over HTTP, connections.
    :ivar connections: 0 for as many as are the fastest for each system.
    :ivar hosts: number of addresses that the connections come from.
    :ivar writes_per_second: puts to the same keys, which a second generator sends meanwhile.
    :ivar rate: requests a second of the mix.
    :ivar freezes: whether the leader of a failover is stopped instead of killed.
    :ivar seconds: the least duration of a run.
    :ivar weight: factor for the session's number of rounds: more for noisy workloads, less for slow or minor ones.
    :ivar keys: all are used equally often.
    :ivar preloaded: whether all keys, or as many leases, are written before the measurement.
    :ivar tls: whether clients and members connect with TLS.
    :ivar plain: name of the same workload without TLS; the two take turns.
    :ivar streams: of gRPC, which the watchers share; 0 if each has a connection, with the system's own protocol.
    :ivar engine: of raftkv; empty for the default.
    :ivar chart: name of the chart that the workload is a point of, and its horizontal position.
    """

    name: str
    title: str
    kind: Kind
    measures: tuple[Measure, ...]
    operation: Operation = "put"
    outstanding: int = 1
    connections: int = 0
    hosts: int = 1
    writes_per_second: int = 0
    rate: int = 0
    freezes: bool = False
    seconds: float = 0.0
    weight: float = 1.0
    value_bytes: int = VALUE_BYTES
    keys: int = KEYS
    preloaded: bool = False
    nodes: int = 3
    tls: bool = False
    plain: str = ""
    streams: int = 0
    engine: str = ""
    chart: tuple[str, int] | None = None

    @property
    def is_large(self) -> bool:
        """Whether it starts from a :mod:`benchmarks.large_state`. It runs six times as long, to include commits."""
        return bool(self.engine) and self.kind == "native"

    def rounds(self, usual: int) -> int:
        """Return its number of rounds, which is at least one."""
        return max(1, round(self.weight * usual))


_RATE: Final = (Measure(figure="per_second", better="higher"),)
_LATENCY: Final = (Measure(figure="p50_ms", better="lower"),)
_TO_PLAIN: Final = Measure(figure="rate_to_plain", better="higher", label="relative to HTTP", is_ratio=True)


def _native(title: str, operation: Operation, outstanding: int, measures: tuple[Measure, ...] = _RATE) -> Workload:
    return Workload(
        name=f"{operation}-{outstanding}",
        title=title,
        kind="native",
        operation=operation,
        outstanding=outstanding,
        measures=measures,
        preloaded=operation not in ("put", "cas"),
    )


def _with_protocol(kind: Kind, label: str, work: Workload) -> Workload:
    return replace(work, kind=kind, name=f"{kind}-{work.name}", title=f"{label}: {work.title}")


_PLAIN: Final = (_native("puts", "put", 64), _native("reads", "get", 64))
_RANGES: Final = replace(_native("ranges of 1,000 keys", "range", 16), seconds=1.0)
_CHECKED: Final = (
    _RANGES,
    replace(_RANGES, name="range-writes", title="ranges during 1,000 puts/s", writes_per_second=1000),
    replace(_native("keepalives, 1,000 outstanding", "keepalive", 1000), keys=1000),
)


_CPU: Final = Measure(figure="cpu_us", better="lower", label="CPU time of a request")
_MIX: Final = Workload(name="", title="", kind="mix", tls=True, keys=2000, value_bytes=3000, measures=(_CPU,))


def _mix_works() -> Iterator[Workload]:
    delays = [
        Measure(figure=f"{name}_p50_ms", better="lower", label=f"median delay of {label}")
        for name, label in (("swap", "a swap"), ("get", "a get"), ("event", "an event"))
    ]
    for rate in (50, 500, 2000):
        measures = (_CPU, *delays) if rate == 500 else (_CPU,)
        yield replace(_MIX, name=f"mix-{rate}", title=f"the mix at {rate:,}/s", rate=rate, measures=measures)


def _etcd_works() -> Iterator[Workload]:
    yield Workload(
        name="kubernetes",
        title="kube-apiserver, one node: CPU time per request",
        kind="kubernetes",
        weight=_MAJOR,
        nodes=1,
        keys=200,
        value_bytes=2000,
        outstanding=8,
        measures=(Measure(figure="cpu_us", better="lower"),),
    )
    for work in (replace(_native("compare-and-swap from 8 hosts", "cas", 64), hosts=8, weight=_MAJOR), *_CHECKED):
        yield _with_protocol("grpc", "gRPC", work)
    for work in _PLAIN:
        yield _with_protocol("grpc", "gRPC, one node", replace(work, nodes=1, weight=_MAJOR))
    for engine in ("memory", "rocksdb"):
        yield Workload(
            name=f"pages-{engine}",
            title=f"gRPC, one node, `{engine}`: CPU time for an older revision's pages",
            kind="pages",
            weight=_MINOR,
            engine=engine,
            nodes=1,
            keys=20_000,
            value_bytes=2000,
            preloaded=True,
            measures=(Measure(figure="server_cpu_seconds", better="lower"),),
        )
    for work in _PLAIN:
        yield _with_protocol("gateway", "JSON gateway, one node", replace(work, nodes=1, weight=_MINOR))


def _main_works() -> Iterator[Workload]:
    puts = _native("puts, 1,000 outstanding", "put", 1000)
    yield replace(puts, weight=_MAJOR)
    yield replace(puts, name="minute", title=f"{puts.title}, for a minute", keys=200_000, seconds=60.0, weight=0)
    yield _PLAIN[0]
    yield replace(_PLAIN[0], name="put-connections", title="puts, 64 connections", connections=64)
    yield _native("reads, 1,000 outstanding", "get", 1000)
    single = _native("one put at a time", "put", 1, _LATENCY)
    yield replace(single, weight=_MAJOR)
    yield from _CHECKED
    yield _native("transactions", "txn", 64)
    watch = Workload(
        name="watch-1000",
        title="events at 1,000 watchers",
        kind="watch",
        weight=_MINOR,
        operation="watch",
        outstanding=10,
        measures=_RATE,
    )
    yield watch
    # With more watches on a stream, its queue in etcd overflows, and they wait for a timer.
    yield replace(watch, name="watch-grpc", title="gRPC: events at 1,000 watchers", streams=100)
    yield Workload(
        name="client-put-64",
        title="asynchronous Python client: puts",
        kind="client",
        weight=_MINOR,
        outstanding=64,
        measures=_RATE,
    )
    yield Workload(
        name="threads-50",
        title="blocking Python client: 50 threads",
        kind="threads",
        weight=_MAJOR,
        operation="mixed",
        outstanding=50,
        measures=_RATE,
        preloaded=True,
    )
    for work in (single, *_PLAIN, _native("stale reads", "get-stale", 64)):
        yield _with_protocol("http", "HTTP", replace(work, weight=_MAJOR if work is _PLAIN[0] else _MINOR))
    for work in _PLAIN:
        secure = replace(work, kind="http", name=f"https-{work.name}", title=f"HTTPS: {work.title}", tls=True)
        yield replace(secure, plain=f"http-{work.name}", measures=(*_RATE, _TO_PLAIN))


def _node_works() -> Iterator[Workload]:
    failover = Workload(
        name="failover",
        title="failover, leader killed",
        kind="failover",
        weight=_MINOR,
        measures=(Measure(figure="failover_seconds", better="lower"),),
    )
    yield failover
    yield replace(failover, name="failover-stopped", title="failover, leader stopped", freezes=True)
    yield Workload(
        name="connections",
        title="memory of a connection",
        kind="connections",
        nodes=1,
        keys=5000,
        weight=0,  # later ones would reuse the memory
        measures=(Measure(figure="connection_kib", better="lower"),),
    )
    yield Workload(
        name="footprint",
        title="200,000 keys",
        kind="footprint",
        weight=_MAJOR,
        keys=200_000,
        value_bytes=100,
        preloaded=True,
        outstanding=512,
        measures=(
            Measure(figure="memory_mib", better="lower", label="memory"),
            Measure(figure="restart_seconds", better="lower", label="restart"),
        ),
    )
    yield Workload(
        name="snapshot",
        title="puts during a snapshot",
        kind="snapshot",
        keys=1_000_000,
        value_bytes=100,
        preloaded=True,
        outstanding=256,
        seconds=1.0,
        weight=_MINOR,
        measures=(
            Measure(figure="rate_during_to_before", better="higher", label="rate relative to before", is_ratio=True),
            Measure(figure="p99_during_to_before", better="lower", label="p99 relative to before", is_ratio=True),
        ),
    )


def _engine_works() -> Iterator[Workload]:
    for engine, keys in (("memory", 1_000_000), ("rocksdb", 10_000_000), ("lmdb", 10_000_000)):
        yield Workload(
            name=f"engine-{engine}",
            title=f"one node, {keys:,} keys of 100 bytes, engine {engine}: puts, 1,000 outstanding",
            kind="native",
            engine=engine,
            weight=_MINOR,
            nodes=1,
            keys=keys,
            value_bytes=100,
            preloaded=True,
            outstanding=1000,
            measures=(*_RATE, Measure(figure="memory_mib", better="lower", label="memory")),
        )


def _growing_works() -> Iterator[Workload]:
    base = Workload(name="", title="", kind="native", outstanding=1000, weight=_MINOR, measures=_RATE)
    ways: tuple[tuple[str, tuple[int, ...], Callable[[int], Workload]], ...] = (
        ("keys", (1_000, 10_000, 100_000, 1_000_000), lambda n: replace(base, keys=n, preloaded=True)),
        ("value bytes", (16, 256, 4096, 65536), lambda n: replace(base, value_bytes=n, outstanding=256, keys=1000)),
        ("nodes", (3, 5), lambda n: replace(base, nodes=n)),
        ("outstanding", (1, 4, 16, 64, 256, 1024, 4096), lambda n: replace(base, outstanding=n)),
    )
    for axis, places, at in ways:
        for place in places:
            name = f"grow-{axis.split()[0]}-{place}"
            yield replace(at(place), name=name, title=f"puts, {place:,} {axis}", chart=(axis, place))


#: The last one, since its duration varies most, and an interrupted session keeps what it has measured.
_PAUSE: Final = Workload(
    name="pause",
    title="longest pause while growing to 3,000,000 keys, CPU time",
    kind="growth",
    nodes=1,
    keys=3_000_000,
    value_bytes=100,
    outstanding=256,
    weight=0,
    measures=(Measure(figure="pause_cpu_ms", better="lower"),),
)
WORKLOADS: Final = (
    *_mix_works(),
    *_etcd_works(),
    *_main_works(),
    *_node_works(),
    *_engine_works(),
    *_growing_works(),
    _PAUSE,
)
#: For a brief run: the main workloads, large values, and five nodes.
BRIEF: Final = tuple(
    work
    for work in WORKLOADS
    if not work.is_large and work.chart in (None, ("value bytes", 4096), ("value bytes", 65536), ("nodes", 5))
)


def chosen(names: tuple[str, ...]) -> tuple[Workload, ...]:
    """Return the workloads with these names or prefixes, and those that they are relative to; all without a name.

    :raises KeyError: a name matches nothing.
    """
    for name in names:
        if not any(work.name.startswith(name) for work in WORKLOADS):
            raise KeyError(name)
    exact = {work.name for work in WORKLOADS}
    named = [
        work
        for work in WORKLOADS
        if not names or any(work.name == name or (name not in exact and work.name.startswith(name)) for name in names)
    ]
    return tuple(work for work in WORKLOADS if any(work.name in (each.name, each.plain) for each in named))


def brief(work: Workload) -> Workload:
    """Return the workload as a brief run has it: etcd takes minutes for a million keys."""
    return replace(work, keys=200_000) if work.kind == "snapshot" else work


def quick(work: Workload) -> Workload:
    """Return the workload with few keys and the session's duration, for a test of the benchmark."""
    return replace(work, keys=min(work.keys, 2_000), seconds=0.0)
