"""Operations on the cluster: the status of nodes, the members, and logins."""

import json
from collections.abc import Mapping
from functools import partial
from typing import Any
from urllib.parse import quote

from raftkv.client.operations.answers import decode_with_raw, document_of
from raftkv.client.operations.operation import JSON_HEADERS, Operation, Query, query_string
from raftkv.client.operations.wire_types import decode_field
from raftkv.client.results import Cluster, Status
from raftkv.errors import BadRequest


def status() -> Operation[Status]:
    """Read the status of a node."""
    return Operation(method="GET", target="/v1/status", read=partial(decode_with_raw, Status))


def cluster() -> Operation[Cluster]:
    """Read the members."""
    return Operation(method="GET", target="/v1/cluster", read=partial(decode_with_raw, Cluster), prefer_leader=True)


def change_members(document: Mapping[str, Any]) -> Operation[Cluster]:
    """Change the members.

    :param document: the body of ``POST /v1/cluster/members``.
    """
    return Operation(
        method="POST",
        target="/v1/cluster/members",
        headers=JSON_HEADERS,
        body=json.dumps(document).encode(),
        read=partial(decode_with_raw, Cluster),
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
        read=lambda answer: decode_field("leader", str, answer.body),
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
        read=lambda answer: decode_field("token", str, answer.body),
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
        read=document_of,
        is_write=method != "GET",
    )
