"""Asks the server at an address which node of which cluster it is, without sending a token."""

from __future__ import annotations

from contextlib import closing
from http.client import HTTPException
from typing import Final, NamedTuple

from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.cli.first_node import NoNodeAnswers, connect

_TIMEOUT_SECONDS: Final = 3.0


class NodeName(NamedTuple):
    """A node, and the identity of its cluster's history, which is empty if the node reports none."""

    node_id: str
    history_id: str


def node_at(url: str, settings: ConnectionSettings) -> NodeName | None:
    """Return the node that answers at a URL, if any."""
    try:
        with closing(connect([url], settings, patience_seconds=0).http_connection(_TIMEOUT_SECONDS)) as connection:
            connection.request("GET", "/health/live")
            with connection.getresponse() as response:
                headers = response.headers
    except (NoNodeAnswers, OSError, HTTPException):
        return None
    return NodeName(headers["X-Raft-Node"], headers.get("X-Raft-History", "")) if headers["X-Raft-Node"] else None
