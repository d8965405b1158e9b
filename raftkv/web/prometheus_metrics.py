"""Metrics of the HTTP server and of the node, in the form of ``prometheus_client``.

Requests are counted in dictionaries and lists, and converted when Prometheus reads them: incrementing a labelled
counter of the library takes longer than the rest of a small request. Each node has its own registry, so that a process
can contain several nodes.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import accumulate, chain, islice
from typing import Any, Final

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from raftkv.etcd.etcd_messages import METHODS
from raftkv.interfaces import INode
from raftkv.kvstore.namespaces import USAGE_FIELDS
from raftkv.monitoring.alarms import ALARMS
from raftkv.web.metric_descriptions import ETCD_NAMES, METRICS

BUCKETS_SECONDS: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_NAMESPACES_IN_STEP: Final = 100

_FAMILIES: Final = {"gauge": GaugeMetricFamily, "counter": CounterMetricFamily}

#: Other methods are counted as ``other``: clients can send any word, and each label takes memory.
KNOWN_METHODS: Final = frozenset({b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS"})

#: The labels of etcd's unary calls by route. Locks and elections are left out, since they wait on purpose.
_GRPC_LABELS: Final = {
    route: ("unary", *method.path.split("/")[1:])
    for method in METHODS.values()
    if method.path.startswith("/etcdserverpb.") and not method.streams_responses
    for route in (method.path, *method.gateway_paths)
}


def _labelled(name: str, family: type[Metric]) -> Any:
    """Return a family without samples."""
    metric = METRICS[name]
    return family(metric.name, metric.help, labels=metric.labels)  # type: ignore[call-arg]  # of its subclasses


class _Durations:
    """Durations of one kind, counted in buckets.

    :ivar counts: by bucket, not cumulative; the last one is for those above all bounds.
    :ivar total_seconds: the sum over all of them.
    """

    __slots__ = ("counts", "total_seconds")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_SECONDS) + 1)
        self.total_seconds = 0.0

    def add(self, seconds: float) -> None:
        self.counts[bisect_left(BUCKETS_SECONDS, seconds)] += 1
        self.total_seconds += seconds

    def merge(self, other: _Durations) -> None:
        self.counts = [own + added for own, added in zip(self.counts, other.counts, strict=True)]
        self.total_seconds += other.total_seconds

    def buckets(self) -> list[tuple[str, float]]:
        """Return the upper bounds with the cumulative counts."""
        return [*zip((*map(str, BUCKETS_SECONDS), "+Inf"), accumulate(self.counts), strict=True)]


class DurationMetric(Collector):
    """Exports a histogram without labels.

    :param name: in the table of metrics.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._durations = _Durations()
        self.observe = self._durations.add

    def collect(self) -> Iterator[Metric]:
        family = _labelled(self._name, HistogramMetricFamily)
        family.add_metric((), self._durations.buckets(), self._durations.total_seconds)
        yield family


class RequestMetrics(Collector):
    """Counts requests, and measures their durations.

    :ivar connections: how many are open at the moment.
    """

    def __init__(self) -> None:
        # By route, method and status.
        self._timed: dict[tuple[str, bytes, int], _Durations] = defaultdict(_Durations)
        self._untimed: Counter[tuple[str, bytes, int]] = Counter()
        self.connections = 0

    def record(self, route: str, method: bytes, status: int, seconds: float) -> None:
        """Count a response and its duration, with labels that a client cannot choose freely."""
        self._timed[route, method, status].add(seconds)

    def count(self, route: str, method: bytes, status: int) -> None:
        """Count a response without a duration, to a request that was refused before it was complete."""
        self._untimed[route, method if method in KNOWN_METHODS else b"other", status] += 1

    def describe(self) -> Iterator[Metric]:
        """Yield the families, so that the registry can detect duplicate names."""
        yield from self.collect()

    def collect(self) -> Iterator[Metric]:
        counts = self._untimed.copy()
        latencies: dict[tuple[str, bytes], _Durations] = defaultdict(_Durations)
        for labels, timed in self._timed.items():
            counts[labels] += sum(timed.counts)
            latencies[labels[:2]].merge(timed)
        requests = _labelled("raftkv_http_requests_total", CounterMetricFamily)
        for (route, method, status), count in counts.items():
            requests.add_metric((route, method.decode("ascii"), str(status)), count)
        yield requests
        durations = _labelled("raftkv_http_request_duration_seconds", HistogramMetricFamily)
        for (route, method), latency in latencies.items():
            durations.add_metric((route, method.decode("ascii")), latency.buckets(), latency.total_seconds)
        yield durations
        connections = _labelled("raftkv_http_connections", GaugeMetricFamily)
        connections.add_metric((), self.connections)
        yield connections

    def grpc_durations(self) -> Any:
        """Return etcd's histogram of calls. As in etcd, it includes those through the JSON gateway."""
        latencies: dict[tuple[str, ...], _Durations] = defaultdict(_Durations)
        for (route, _, _), timed in self._timed.items():
            if route in _GRPC_LABELS:
                latencies[_GRPC_LABELS[route]].merge(timed)
        family = _labelled("grpc_server_handling_seconds", HistogramMetricFamily)
        for labels, latency in latencies.items():
            family.add_metric(labels, latency.buckets(), latency.total_seconds)
        return family


class CounterMetric(Collector):
    """Exports a counter without labels.

    :param name: in the table of metrics.
    """

    def __init__(self, name: str, value: Callable[[], float]) -> None:
        self._name = name
        self._value = value

    def collect(self) -> Iterator[Metric]:
        family = _labelled(self._name, CounterMetricFamily)
        family.add_metric((), self._value())
        yield family


class NodeMetrics(Collector):
    """Exports the status and the counters of a node."""

    def __init__(self, node: INode) -> None:
        self._node = node

    def describe(self) -> Iterator[Metric]:
        """Yield nothing, since the node may not have started when this is registered."""
        return iter(())

    def collect(self) -> Iterator[Metric]:
        leadership, status = self._node.leadership(), self._node.status()
        info = _labelled("raftkv_node_info", GaugeMetricFamily)
        info.add_metric([str(status.get(label, "")) for label in METRICS["raftkv_node_info"].labels], 1)
        yield info
        alarms = _labelled("raftkv_alarm", GaugeMetricFamily)
        raised = status.get("alarms", ())
        # Each alarm is exported even if it is not raised, so that alerting rules can refer to it.
        for name in sorted({*(alarm.name for alarm in ALARMS), *raised}):
            alarms.add_metric((name,), float(name in raised))
        yield alarms
        machine = status.get("machine", {})
        values = {
            **status,
            **self._node.counters(),
            "disk_size_bytes": machine.get("disk_bytes"),
            "disk_free_bytes": machine.get("free_bytes"),
            "is_leader": leadership.is_leader,
            "has_leader": leadership.leader is not None,
            "ready": self._node.is_ready()[0],
        }
        for metric in METRICS.values():
            value = values.get(metric.key)
            if not metric.labels and isinstance(value, (int, float)):
                yield _FAMILIES[metric.kind](metric.name, metric.help, value=float(value))


class _Family(Collector):
    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterator[Metric]:
        yield self._family


def metrics_text(registry: CollectorRegistry, node: INode) -> Generator[None, None, bytes]:
    """Return the metrics of a registry, and those of the namespaces. A thousand namespaces take about 100 ms."""
    others = generate_latest(registry)
    documents = iter(node.namespace_documents())
    texts: tuple[list[bytes], list[bytes]] = ([], [])
    while True:
        usage, quotas = (_labelled(f"raftkv_namespace_{name}", GaugeMetricFamily) for name in ("usage", "quota"))
        for document in (portion := [*islice(documents, _NAMESPACES_IN_STEP)]):
            for resource in USAGE_FIELDS:
                usage.add_metric((document["name"], resource), document[resource])
                if quota := document[f"max_{resource}"]:
                    quotas.add_metric((document["name"], resource), quota)
        for parts, family in zip(texts, (usage, quotas), strict=True):
            text = generate_latest(_Family(family))
            parts.append(text.split(b"\n", 2)[2] if parts else text)  # HELP and TYPE may appear only once
        if len(portion) < _NAMESPACES_IN_STEP:
            return b"".join(chain([others], *texts))
        yield


class _WithEtcdNames(Collector):
    """Exports the metrics of some collectors, and a copy of each one that etcd has under another name."""

    def __init__(self, requests: RequestMetrics, collectors: Sequence[Collector]) -> None:
        self._requests = requests
        self._collectors = collectors

    def collect(self) -> Iterator[Metric]:
        for family in (family for collector in self._collectors for family in collector.collect()):
            yield family
            suffix = "_total" if family.type == "counter" else ""
            if name := ETCD_NAMES.get(family.name + suffix, "").removesuffix(suffix):
                copy = Metric(name, family.documentation, family.type)
                copy.samples = [each._replace(name=each.name.replace(family.name, name)) for each in family.samples]
                yield copy
        yield self._requests.grpc_durations()


def make_registry(
    node: INode, requests: RequestMetrics, *others: Collector, has_etcd_api: bool = False
) -> CollectorRegistry:
    """Return the registry of one node.

    :param others: more collectors, such as that of the process.
    """
    registry, collectors = CollectorRegistry(), [requests, NodeMetrics(node), *others]
    for collector in [_WithEtcdNames(requests, collectors)] if has_etcd_api else collectors:
        registry.register(collector)
    return registry
