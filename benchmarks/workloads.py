"""The workloads that are compared: kind and number of requests, and the measured figures."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Final, Literal

Better = Literal["higher", "lower"]
Kind = Literal["native", "client", "threads", "http", "gateway", "grpc", "watch", "failover", "footprint", "snapshot"]
Operation = Literal["put", "get", "get-stale", "mixed", "range", "txn", "grant", "keepalive", "watch"]

KEYS: Final = 10_000  #: default
VALUE_BYTES: Final = 256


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
    :ivar operation: ``mixed`` alternates between ``get`` and ``put``. :mod:`benchmarks.load.checked_calls`
        describes ranges, transactions and leases.
    :ivar outstanding: concurrent requests; over HTTP, connections.
    :ivar keys: all are used equally often.
    :ivar preloaded: whether all keys, or as many leases, are written before the measurement.
    :ivar tls: whether clients and members connect with TLS.
    :ivar plain: name of the same workload without TLS; the two take turns.
    :ivar streams: of gRPC, which the watchers share; 0 if each has a connection, with the system's own protocol.
    :ivar engine: of raftkv, in workloads with many keys; these run six times as long, to include commits.
    :ivar chart: name of the chart that the workload is a point of, and its horizontal position.
    """

    name: str
    title: str
    kind: Kind
    measures: tuple[Measure, ...]
    operation: Operation = "put"
    outstanding: int = 1
    value_bytes: int = VALUE_BYTES
    keys: int = KEYS
    preloaded: bool = False
    nodes: int = 3
    tls: bool = False
    plain: str = ""
    streams: int = 0
    engine: str = ""
    chart: tuple[str, int] | None = None


_RATE: Final = (Measure(figure="per_second", better="higher"),)
_LATENCY: Final = (Measure(figure="p50_ms", better="lower"),)
_TO_PLAIN: Final = Measure(figure="rate_to_plain", better="higher", label="relative to HTTP", is_ratio=True)


def _main_works() -> Iterator[Workload]:
    def native(title: str, operation: Operation, outstanding: int, measures: tuple[Measure, ...]) -> Workload:
        return Workload(
            name=f"{operation}-{outstanding}",
            title=title,
            kind="native",
            operation=operation,
            outstanding=outstanding,
            measures=measures,
            preloaded=operation != "put",
        )

    def http(title: str, operation: Operation, outstanding: int, measures: tuple[Measure, ...]) -> Workload:
        made = native(f"HTTP: {title}", operation, outstanding, measures)
        return replace(made, kind="http", name=f"http-{made.name}")

    yield native("puts, 1,000 outstanding", "put", 1000, _RATE)
    yield native("puts, 64 outstanding", "put", 64, _RATE)
    yield native("linearizable reads, 1,000 outstanding", "get", 1000, _RATE)
    yield native("one put at a time", "put", 1, _LATENCY)
    yield native("ranges of 1,000 keys, 16 outstanding", "range", 16, _RATE)
    yield native("transactions of 10 operations, 64 outstanding", "txn", 64, _RATE)
    yield replace(native("lease keepalives, 1,000 outstanding", "keepalive", 1000, _RATE), keys=1000)
    watch = Workload(
        name="watch-1000",
        title="events at 1,000 watchers, a connection for each",
        kind="watch",
        operation="watch",
        outstanding=10,
        measures=_RATE,
    )
    yield watch
    # With more watches on a stream, its queue in etcd overflows, and they wait for a timer.
    yield replace(watch, name="watch-grpc", title="events at 1,000 watchers, on 100 gRPC streams", streams=100)
    yield Workload(
        name="client-put-64",
        title="puts by a Python client, 64 outstanding",
        kind="client",
        outstanding=64,
        measures=_RATE,
    )
    yield Workload(
        name="threads-50",
        title="reads and puts by 50 threads, one blocking Python client",
        kind="threads",
        operation="mixed",
        outstanding=50,
        measures=_RATE,
        preloaded=True,
    )
    yield http("one put at a time", "put", 1, _LATENCY)
    yield http("puts, 64 connections", "put", 64, _RATE)
    yield http("linearizable reads, 64 connections", "get", 64, _RATE)
    yield http("stale reads, 64 connections", "get-stale", 64, _RATE)
    both = (native("puts", "put", 64, _RATE), native("linearizable reads", "get", 64, _RATE))
    for work in both:
        title = f"HTTPS: {work.title}, 64 connections"
        secure = replace(work, kind="http", name=f"https-{work.name}", title=title, tls=True)
        yield replace(secure, plain=f"http-{work.name}", measures=(*_RATE, _TO_PLAIN))
    for work in both:
        title = f"etcd's gateway, one node: {work.title}, 64 connections"
        yield replace(work, kind="gateway", name=f"gateway-{work.name}", title=title, nodes=1)
    for work in both:
        title = f"etcd's gRPC, one node: {work.title}, 64 outstanding"
        yield replace(work, kind="grpc", name=f"grpc-{work.name}", title=title, nodes=1)
    yield Workload(
        name="failover",
        title="from kill -9 of the leader to the next successful write",
        kind="failover",
        measures=(Measure(figure="failover_seconds", better="lower"),),
    )
    yield Workload(
        name="footprint",
        title="200,000 keys of 100 bytes",
        kind="footprint",
        keys=200_000,
        value_bytes=100,
        preloaded=True,
        outstanding=512,
        measures=(
            Measure(figure="memory_mib", better="lower", label="memory of a node"),
            Measure(figure="restart_seconds", better="lower", label="time of a restart"),
        ),
    )
    yield Workload(
        name="snapshot",
        title="puts, 256 outstanding, during a snapshot of a million keys",
        kind="snapshot",
        keys=1_000_000,
        value_bytes=100,
        preloaded=True,
        outstanding=256,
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
            nodes=1,
            keys=keys,
            value_bytes=100,
            preloaded=True,
            outstanding=1000,
            measures=(*_RATE, Measure(figure="memory_mib", better="lower", label="memory")),
        )


def _growing_works() -> Iterator[Workload]:
    base = Workload(name="", title="", kind="native", outstanding=1000, measures=_RATE)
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


WORKLOADS: Final = (*_main_works(), *_engine_works(), *_growing_works())
#: For a brief run: the main workloads, large values, and five nodes. etcd takes minutes for a million keys.
BRIEF: Final = tuple(
    replace(work, keys=200_000, title=work.title.replace("a million", "200,000")) if work.kind == "snapshot" else work
    for work in WORKLOADS
    if not work.engine and work.chart in (None, ("value bytes", 4096), ("value bytes", 65536), ("nodes", 5))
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


def quick(work: Workload) -> Workload:
    """Return the workload with few keys, for a test of the benchmark."""
    return replace(work, keys=min(work.keys, 2_000))
