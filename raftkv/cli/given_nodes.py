"""Asks each address that ``status`` or ``doctor`` was given, and checks that all belong to one cluster."""

import json
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any, Final

from raftkv.cli.client_calls import ClusterCalls
from raftkv.cli.cluster_checks import Finding, problem, waiting_node
from raftkv.cli.first_node import NoNodeAnswers, connect
from raftkv.monitoring.alarms import HISTORY_ADVICE

_ANSWER_SECONDS: Final = 3.0
_SINGLE_NODES_ADVICE: Final = (
    "each node is a cluster of one. To make one cluster, keep the data of one node: save the keys of the others with "
    "raftkv export, stop them and empty their data directories. Then give all nodes the same raft.peers, and restart "
    "them, the node with the data first"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class GivenNode:
    """The node at one address.

    :ivar status: ``/v1/status``; only ``node_id`` and ``history_id`` if the node does not accept our credentials.
    :ivar reason: why it is not ready.
    :ivar is_alone: whether it is the only member of its cluster.
    """

    url: str
    status: Mapping[str, Any]
    reason: str = ""
    is_alone: bool = False

    def __str__(self) -> str:
        status, name = self.status, f"{self.status['node_id']} at {self.url}"
        if "role" not in status:
            return f"{name} (no access)"
        return f"{name} ({status['role']}, {status['last_index']} log entries, {status['keys']} keys applied)"


def compare_given_nodes(calls: ClusterCalls) -> list[Finding]:
    """Return the problems among the given addresses. If there are any, ``calls`` keeps only those of one cluster."""
    if len(calls.urls) == 1:
        return []
    with ThreadPoolExecutor(len(calls.urls)) as threads:
        nodes = [node for node in threads.map(lambda url: _ask(calls, url), calls.urls) if node is not None]
    findings = list(check_given_nodes(nodes))
    if findings and (clusters := _clusters(nodes)):
        calls.urls = tuple(node.url for node in clusters[0])
    return findings


def check_given_nodes(nodes: Sequence[GivenNode]) -> Iterator[Finding]:
    """Yield a problem if the nodes belong to several clusters, and one for each node that waits for its cluster."""
    if len(clusters := _clusters(nodes)) > 1:
        sides = "; another on ".join(", ".join(map(str, cluster)) for cluster in clusters)
        advice = _SINGLE_NODES_ADVICE if all(node.is_alone for node in nodes) else HISTORY_ADVICE
        yield problem("histories", f"the addresses lead to {len(clusters)} clusters: one is on {sides}", advice)
    for node in nodes:
        if node.status.get("role") == "joining":
            yield waiting_node(f"{node.status['node_id']} at {node.url}", node.reason)
        elif "role" not in node.status and not node.status["history_id"] and node.reason:
            # With auth.initial, a waiting node cannot check credentials, and gives its reason only to the log.
            message = f"{node.status['node_id']} at {node.url} is not ready, and does not report its status"
            yield problem("cluster", message, "read its log, or run raftkv doctor with its control socket")


def _clusters(nodes: Sequence[GivenNode]) -> list[list[GivenNode]]:
    """Group the nodes with data. Those that do not accept our credentials come last."""
    clusters: list[list[GivenNode]] = []
    for node in sorted(nodes, key=lambda each: "role" not in each.status):
        if not (node.status.get("cluster_id") or node.status.get("history_id")):
            continue
        for cluster in clusters:
            if not any(_differ(node.status, other.status) for other in cluster):
                cluster.append(node)
                break
        else:
            clusters.append([node])
    return clusters


def _differ(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return any(one.get(name) and other.get(name) and one[name] != other[name] for name in ("cluster_id", "history_id"))


def _ask(calls: ClusterCalls, url: str) -> GivenNode | None:
    """Return ``None`` if no node answers; the checks of the members report that."""
    try:
        node = connect([url], calls.settings, patience_seconds=0)
        with closing(node.http_connection(min(calls.timeout_seconds, _ANSWER_SECONDS))) as connection:
            connection.request("GET", "/health/ready")
            ready = connection.getresponse()
            if not (node_id := ready.getheader("X-Raft-Node")):
                return None
            reason = json.load(ready).get("error", {}).get("message", "")
            connection.request("GET", "/v1/status", headers=dict(calls.settings.headers))
            response = connection.getresponse()
            public = {"node_id": node_id, "history_id": ready.getheader("X-Raft-History")}
            status, is_alone = json.load(response) if response.status == 200 else public, False
            if status.get("role") == "leader":
                connection.request("GET", "/v1/cluster", headers=dict(calls.settings.headers))
                is_alone = len(json.load(connection.getresponse()).get("members", ())) == 1
            return GivenNode(url=url, status=status, reason=reason, is_alone=is_alone)
    except NoNodeAnswers, OSError, HTTPException, ValueError:
        return None
