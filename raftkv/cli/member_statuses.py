"""Asks the members of a cluster for their status, also if their advertised addresses lead elsewhere from here."""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from raftkv.cli.client_calls import ClusterCalls
from raftkv.client import CertificateRefused, Cluster
from raftkv.errors import Forbidden, RaftKVError, Unauthenticated

NodeStatus = Mapping[str, Any]  #: the document of ``/v1/status``

_NODE_TIMEOUT_SECONDS: Final = 1.5


def member_statuses(calls: ClusterCalls) -> tuple[Cluster, dict[str, NodeStatus | None]]:
    """Return the cluster, and the status of each member by its id; ``None`` for one that does not answer.

    The given node collects them. Only members that it does not report are asked directly.
    """
    with calls.client(follow_leader=False) as client:
        cluster = client.cluster()
        collected = client.request("GET", "/v1/cluster/status")

    def ask(name: str) -> NodeStatus | None:
        status: NodeStatus | None = collected.get(name)
        if status is not None or calls.is_control or name not in urls:
            return status
        status = _status_at(calls, name, urls[name])
        if not status or (status["cluster_id"], status["node_id"]) != (cluster.cluster_id, name):
            return None
        history = status.get("history_id")
        return None if history and calls.history_id not in ("", history) else status

    urls = calls.member_urls(cluster)
    names = [member.id for member in cluster.members]
    with ThreadPoolExecutor(max(1, len(names))) as threads:
        return cluster, dict(zip(names, threads.map(ask, names), strict=True))


def _status_at(calls: ClusterCalls, name: str, advertised: str) -> NodeStatus | None:
    """Return the status at a member's address; ``None`` without an answer. Only a verified address gets the token."""

    def read(url: str, **credentials: None) -> NodeStatus:
        with calls.client_of([url], timeout=_NODE_TIMEOUT_SECONDS, follow_leader=False, **credentials) as client:
            return client.status().raw

    try:
        try:
            return read(advertised, token=None)
        except Unauthenticated, Forbidden:
            return read(calls.verified_url(name, advertised))
    except CertificateRefused as error:
        calls.note(str(error))
        return None
    except RaftKVError:
        return None
