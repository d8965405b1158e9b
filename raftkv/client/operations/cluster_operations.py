"""Operations on the cluster: the status of nodes, the members, and logins."""

import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from raftkv.client.operations.answers import Fields, fields_of
from raftkv.client.operations.operation import JSON_HEADERS, Operation, Query, query_string
from raftkv.client.results import Cluster, Member, Status
from raftkv.errors import BadRequest


def status() -> Operation[Status]:
    """Read the status of a node."""
    return Operation(method="GET", target="/v1/status", read=lambda answer: _read_status(fields_of(answer)))


def cluster() -> Operation[Cluster]:
    """Read the members."""
    return Operation(
        method="GET", target="/v1/cluster", read=lambda answer: _read_cluster(fields_of(answer)), prefer_leader=True
    )


def change_members(document: Mapping[str, Any]) -> Operation[Cluster]:
    """Change the members.

    :param document: the body of ``POST /v1/cluster/members``.
    """
    return Operation(
        method="POST",
        target="/v1/cluster/members",
        headers=JSON_HEADERS,
        body=json.dumps(document).encode(),
        read=lambda answer: _read_cluster(fields_of(answer)),
        is_write=True,
        prefer_leader=True,
    )


def transfer_leadership(to: str | None = None) -> Operation[str]:
    """Transfer leadership. The result is the ID of the new leader."""
    return Operation(
        method="POST",
        target="/v1/cluster/transfer-leadership",
        headers=JSON_HEADERS,
        body=json.dumps({} if to is None else {"to": to}).encode(),
        read=lambda answer: fields_of(answer).text("leader"),
        is_write=True,
        prefer_leader=True,
    )


def login(user: str, password: str) -> Operation[str]:
    """Log in. The result is the token. It does not count as a write, because an unused token has no effect."""
    return Operation(
        method="POST",
        target="/v1/auth/login",
        headers=JSON_HEADERS,
        body=json.dumps({"user": user, "password": password}).encode(),
        read=lambda answer: fields_of(answer).text("token"),
        prefer_leader=True,
        is_login=True,
    )


def request(
    method: str, path: str, document: Mapping[str, Any] | None, query: Mapping[str, object]
) -> Operation[dict[str, Any]]:
    """Send any request whose response is a JSON object.

    :raises BadRequest: the method or the path is invalid.
    """
    if method not in ("GET", "PUT", "POST", "DELETE"):
        raise BadRequest(f"method: found {method!r}, expected GET, PUT, POST or DELETE")
    if not path.startswith("/") or "?" in path:
        raise BadRequest(f"path: found {path!r}, expected a path without a query, such as /v1/auth/self")
    parameters: Query = [
        (name, value if isinstance(value, str | bytes) else json.dumps(value))
        for name, value in query.items()
        if value is not None
    ]
    return Operation(
        method=method,
        target=quote(path, safe="/%") + query_string(parameters),
        headers={} if document is None else JSON_HEADERS,
        body=None if document is None else json.dumps(document).encode(),
        read=lambda answer: dict(fields_of(answer).raw),
        is_write=method != "GET",
    )


def _read_status(body: Fields) -> Status:
    alarms = body.raw.get("alarms")
    return Status(
        node_id=body.text("node_id"),
        cluster_id=body.text("cluster_id"),
        role=body.text("role"),
        term=body.integer("term"),
        leader=body.text("leader") if body.has("leader") else None,
        commit_index=body.integer("commit_index"),
        applied_index=body.integer("applied_index"),
        first_index=body.integer("first_index"),
        last_index=body.integer("last_index"),
        snapshot_index=body.integer("snapshot_index"),
        revision=body.integer("revision"),
        compact_revision=body.integer("compact_revision"),
        keys=body.integer("keys"),
        digest=body.text("digest"),
        uptime=body.number("uptime"),
        version=body.text("version"),
        alarms=tuple(alarms) if isinstance(alarms, list) else (),
        raw=body.raw,
    )


def _read_cluster(body: Fields) -> Cluster:
    return Cluster(
        cluster_id=body.text("cluster_id"),
        leader=body.text("leader") if body.has("leader") else None,
        term=body.integer("term"),
        members=tuple(_read_member(member) for member in body.objects("members")),
        raw=body.raw,
    )


def _read_member(body: Fields) -> Member:
    return Member(
        id=body.text("id"),
        raft_addr=body.text("raft_addr"),
        rpc_addr=body.text("rpc_addr"),
        http_addr=body.text("http_addr"),
        role=body.text("role"),
        leader=body.boolean("leader"),
        match_index=body.integer("match_index") if body.has("match_index") else None,
        healthy=body.boolean("healthy") if body.has("healthy") else None,
        last_contact=body.number("last_contact") if body.has("last_contact") else None,
        promoting=body.raw.get("promoting") is True,
        former=body.raw.get("former") is True,
        standby=body.raw.get("standby") is True,
        leader_priority=body.integer("leader_priority") if body.has("leader_priority") else None,
        round_trip=body.number("round_trip") if body.has("round_trip") else None,
    )
