"""The workloads that are compared: kind and number of requests, and the measured figures."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Final, Literal

Better = Literal["higher", "lower"]
Kind = Literal[
    "native", "threads", "tasks", "python_locks", "http", "grpc", "watch", "failover", "footprint", "snapshot",
    "mix", "written", "kubernetes", "pages", "past_reads", "lock_cycles", "burst", "large-range", "overload",
    "crowd", "python_watch", "python_cache",
]  # fmt: skip
Operation = Literal["put", "get", "mixed", "cas", "grant", "keepalive", "watch"]

KEYS: Final = 10_000  #: default
VALUE_BYTES: Final = 256
#: A figure in the README has at least so many rounds.
HEADLINE_ROUNDS: Final = 3
_FOR_A_MINUTE: Final = ", for a minute"
# Values of Workload.weight.
_ONCE: Final = 0.0
_MINOR: Final = 0.6
_MAJOR: Final = 1.7


@dataclass(frozen=True, slots=True, kw_only=True)
class Measure:
    """A figure of a workload that is compared.

    :ivar figure: its name among the figures of a run.
    :ivar label: added to the title if a workload has several measures.
    """

    figure: str
    better: Better
    label: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """One workload; each of its measures is a line of the table.

    :ivar kind: ``native`` uses the system's own protocol with a lean generator, ``threads`` and
        ``python_locks`` a blocking client for Python, and ``tasks`` one for asyncio. ``grpc`` and ``mix`` use etcd's
        API of both raftkv and etcd. :mod:`benchmarks.runs` has the others.
    :ivar operation: ``mixed`` alternates between ``get`` and ``put``. :mod:`benchmarks.load.checked_calls`
        describes swaps and leases.
    :ivar outstanding: concurrent requests; over HTTP, connections.
    :ivar hosts: number of addresses that the connections come from.
    :ivar rate: requests a second of the mix.
    :ivar snapshots: how many a count of written bytes includes.
    :ivar freezes: whether the leader of a failover is stopped instead of killed.
    :ivar seconds: the least duration of a run, unless the command has ``--seconds``.
    :ivar weight: factor for the session's number of rounds: more for noisy workloads, less for slow or minor ones.
    :ivar least_rounds: its number of rounds if the weight gives fewer, unless the command has ``--seconds``.
    :ivar keys: all are used equally often.
    :ivar preloaded: whether all keys, or as many leases, are written before the measurement.
    :ivar tls: whether clients and members connect with TLS.
    :ivar prefix: of all keys.
    :ivar is_closed: whether each request has the token of a user with the rights to that prefix. It needs ``tls``.
    :ivar namespace: of that user's keys in raftkv; ``None`` for the default.
    :ivar streams: of gRPC, which the watchers share; 0 if each has a connection, with the system's own protocol.
    :ivar engine: of raftkv; empty for the default.
    :ivar etcd_client: the module with which Python calls etcd.
    :ivar other_etcd_client: a second such module. It is a contestant of its own, so raftkv is measured only once.
    :ivar chart: name of the chart that the workload is a point of, and its horizontal position.
    """

    name: str
    title: str
    kind: Kind
    measures: tuple[Measure, ...]
    operation: Operation = "put"
    outstanding: int = 1
    hosts: int = 1
    rate: int = 0
    snapshots: int = 0
    freezes: bool = False
    seconds: float = 0.0
    weight: float = 1.0
    least_rounds: int = 1
    value_bytes: int = VALUE_BYTES
    keys: int = KEYS
    preloaded: bool = False
    nodes: int = 3
    tls: bool = False
    prefix: str = ""
    is_closed: bool = False
    namespace: str | None = None
    streams: int = 0
    engine: str = ""
    etcd_client: Literal["grpc", "aetcd"] = "grpc"
    other_etcd_client: Literal["", "etcd3gw"] = ""
    chart: tuple[str, int] | None = None

    @property
    def is_large(self) -> bool:
        """Whether it starts from a :mod:`benchmarks.large_state`. It runs six times as long, to include commits."""
        return bool(self.engine) and self.kind == "native"

    def rounds(self, usual: int) -> int:
        """Return its number of rounds, which is at least one."""
        return max(self.least_rounds, round(self.weight * usual))


_RATE: Final = (Measure(figure="per_second", better="higher"),)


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


_CPU: Final = Measure(figure="cpu_us", better="lower", label="CPU time of a request")
_MIX: Final = Workload(name="", title="", kind="mix", tls=True, keys=2000, value_bytes=3000, measures=(_CPU,))


def _mix_works() -> Iterator[Workload]:
    swap, event, keepalive = [
        Measure(figure=f"{name}_p50_ms", better="lower", label=f"median delay of {label}")
        for name, label in (("swap", "a swap"), ("event", "an event"), ("keepalive", "a keepalive"))
    ]
    for rate, measures in ((50, (_CPU, swap, event)), (500, (_CPU, swap, keepalive)), (2000, (_CPU, swap))):
        title = f"the mix at {rate:,}/s"
        yield replace(_MIX, name=f"mix-{rate}", title=title, rate=rate, weight=_MAJOR, measures=measures)
    yield replace(
        _MIX,
        name="written",
        title="the mix at 500/s on 300 MB: bytes written for a request",
        kind="written",
        rate=500,
        keys=100_000,
        snapshots=2,
        seconds=100.0,  # two of etcd's snapshots
        weight=_ONCE,
        measures=(Measure(figure="written_kib", better="lower"),),
    )
    yield Workload(
        name="kubernetes",
        title="kube-apiserver with 15,000 objects",
        kind="kubernetes",
        weight=_ONCE,
        keys=15_000,
        seconds=60.0,
        measures=(replace(_CPU, label="CPU time of a write"),),
    )
    small = replace(_MIX, keys=1000, value_bytes=100)
    reads = (
        replace(_CPU, label="CPU time of a range"),
        Measure(figure="page_cpu_us", better="lower", label="CPU time of a first page of 100"),
    )
    yield replace(small, name="past", title="1,000 keys, 50 versions ago", kind="past_reads", measures=reads)
    cycle = Measure(figure="cycle_p50_ms", better="lower")
    yield replace(small, name="lock", title="gRPC: take and release a lock", kind="lock_cycles", measures=(cycle,))
    free = Workload(name="python-lock", title="Python: a free lock", kind="python_locks", measures=(cycle,))
    yield replace(free, other_etcd_client="etcd3gw", weight=_MAJOR)
    yield replace(free, name="python-hand-over", title="Python: hand a lock over among ten", outstanding=10)
    yield Workload(
        name="python-watch",
        title="Python: the client's CPU time for a watch event",
        kind="python_watch",
        least_rounds=9,  # single rounds differ by a half
        etcd_client="aetcd",
        measures=(
            Measure(figure="large_event_us", better="lower", label="3 KB"),
            Measure(figure="small_event_us", better="lower", label="100 bytes"),
        ),
    )
    yield Workload(
        name="python-cache",
        title="Python: fill a cache with 100,000 keys",
        kind="python_cache",
        etcd_client="aetcd",
        keys=100_000,
        value_bytes=100,
        preloaded=True,
        least_rounds=9,
        measures=(
            Measure(figure="fill_seconds", better="lower", label="elapsed"),
            Measure(figure="fill_cpu_seconds", better="lower", label="CPU time of client and nodes"),
        ),
    )
    yield replace(
        _MIX, name="pages", title="first read of a page of 500 keys", kind="pages", keys=20_000, weight=_MAJOR
    )


def _peak_works() -> Iterator[Workload]:
    def peak(kind: Kind, title: str, figure: str, better: Better) -> Workload:
        measure = Measure(figure=figure, better=better)
        return replace(_MIX, name=kind, kind=kind, title=title, keys=20_000, measures=(measure,))

    burst = peak("burst", "events delivered when a burst of writes ends", "delivered_percent", "higher")
    yield replace(burst, keys=4000, outstanding=1000, seconds=3.0)
    yield peak("large-range", "slowest get beside a range of 60 MB", "slowest_get_ms", "lower")
    overload = peak("overload", "share of the capacity served in time at twice the load", "in_time_percent", "higher")
    yield replace(overload, outstanding=600, seconds=12.0, weight=_ONCE)
    yield Workload(
        name="crowd",
        title="10,000 gRPC clients with leases swap at once",
        kind="crowd",
        measures=(
            Measure(figure="burst_seconds", better="lower", label="the last response"),
            Measure(figure="refused", better="lower", label="refused"),
        ),
    )


def _for_a_minute(work: Workload, rounds: int = 1) -> Workload:
    """Return a workload of writes that is long enough to include snapshots and compaction."""
    return replace(work, title=work.title + _FOR_A_MINUTE, seconds=60.0, weight=_ONCE, least_rounds=rounds)


_WATCH: Final = Workload(
    name="watch-1000", title="events at 1,000 watchers", kind="watch", operation="watch", outstanding=10, measures=_RATE
)


def _full_load_works() -> Iterator[Workload]:
    swaps = _with_protocol("grpc", "gRPC", replace(_native("compare-and-swap", "cas", 64), hosts=8))
    yield _for_a_minute(swaps, HEADLINE_ROUNDS)
    yield _with_protocol(
        "grpc", "gRPC", replace(_native("keepalives, 1,000 outstanding", "keepalive", 1000), keys=1000)
    )
    # With more watches on a stream, its queue in etcd overflows, and they wait for a timer.
    yield replace(_WATCH, name="watch-grpc", title=f"gRPC: {_WATCH.title}", streams=100)
    yield _for_a_minute(replace(_native("puts, 1,000 outstanding", "put", 1000), keys=200_000))
    yield _native("reads, 1,000 outstanding", "get", 1000)
    delay = Measure(figure="p50_ms", better="lower", label="delay")
    yield _native("one put at a time, native protocols", "put", 1, (delay, _CPU))
    yield Workload(name="python-set", title="Python: one put at a time", kind="threads", measures=(delay,))
    threads = _native("blocking Python client, 50 threads", "mixed", 50)
    yield _for_a_minute(replace(threads, name="threads-50", kind="threads"), HEADLINE_ROUNDS)
    yield _with_protocol("http", "HTTP", _native("puts", "put", 64))
    yield _with_protocol("http", "HTTP", _native("reads", "get", 64))


def closed(work: Workload) -> Workload:
    """Return a workload with TLS and a login."""
    name, title = f"closed-{work.name}", f"TLS and a login, {work.title}"
    return replace(work, name=name, title=title, tls=True, prefix="app/", is_closed=True, measures=(*_RATE, _CPU))


def _closed_works() -> Iterator[Workload]:
    yield from (
        closed(work) for work in _full_load_works() if work.name in ("http-put-64", "grpc-cas-64", "threads-50")
    )
    for count in (50, 500):
        tasks = replace(_native(f"asyncio client, {count} tasks", "mixed", count), name=f"tasks-{count}", kind="tasks")
        yield closed(replace(tasks, seconds=10.0, least_rounds=HEADLINE_ROUNDS))


def _node_works() -> Iterator[Workload]:
    failover = Workload(
        name="failover",
        title="failover, leader killed",
        kind="failover",
        measures=(Measure(figure="failover_seconds", better="lower"),),
    )
    yield failover
    python = Measure(figure="python_seconds", better="lower", label="Python, beside etcd's failover")
    yield replace(
        failover,
        name="failover-stopped",
        title="failover, leader stopped",
        freezes=True,
        least_rounds=30,  # election timeouts are random
        measures=(*failover.measures, python),
    )
    yield Workload(
        name="footprint",
        title="300 MB in 100,000 keys",
        kind="footprint",
        keys=100_000,
        value_bytes=3000,
        preloaded=True,
        outstanding=512,
        measures=(
            Measure(figure="memory_mib", better="lower", label="memory of a node"),
            Measure(figure="anonymous_mib", better="lower", label="memory without mapped files"),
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
        measures=(Measure(figure="rate_during_to_before", better="higher", label="rate relative to before"),),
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


_MAIN: Final = (*_mix_works(), *_peak_works(), *_full_load_works(), *_closed_works(), *_node_works())
#: The published comparison.
BRIEF: Final = tuple(work for work in _MAIN if work.kind not in ("pages", "burst", "snapshot"))
WORKLOADS: Final = (*_MAIN, _WATCH, *_engine_works(), *_growing_works())


def chosen(names: tuple[str, ...]) -> tuple[Workload, ...]:
    """Return the workloads with these names or prefixes; all without a name.

    :raises KeyError: a name matches nothing.
    """
    for name in names:
        if not any(work.name.startswith(name) for work in WORKLOADS):
            raise KeyError(name)
    exact = {work.name for work in WORKLOADS}
    return tuple(
        work
        for work in WORKLOADS
        if not names or any(work.name == name or (name not in exact and work.name.startswith(name)) for name in names)
    )


def brief(work: Workload) -> Workload:
    """Return the workload as a brief run has it: etcd takes minutes for a million keys."""
    return replace(work, keys=200_000) if work.kind == "snapshot" else work


def shortened(work: Workload) -> Workload:
    """Return the workload with the session's duration; long runs become the usual rounds."""
    if work.title.endswith(_FOR_A_MINUTE):
        work = replace(work, title=work.title.removesuffix(_FOR_A_MINUTE), weight=1.0)
    return replace(work, seconds=0.0, least_rounds=1)


def quick(work: Workload) -> Workload:
    """Return the workload with few keys and the session's duration, for a test of the benchmark."""
    return replace(shortened(work), keys=min(work.keys, 2_000), snapshots=0)
