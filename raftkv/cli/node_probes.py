"""Asks the server at an address which node of which cluster it is, without sending a token."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPException
from typing import Final, NamedTuple

from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.cli.first_node import NoNodeAnswers, connect

_TIMEOUT_SECONDS: Final = 3.0
_COMPARISON_SECONDS: Final = 0.5  # by which a silent node delays each command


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


def one_url_per_history(urls: Sequence[str], settings: ConnectionSettings) -> list[str]:
    """Return a URL for each cluster that the URLs lead to, without the nodes that do not answer soon."""
    by_history: dict[str, str] = {}

    def ask(url: str) -> None:
        if (found := node_at(url, settings)) is not None and found.history_id:
            by_history.setdefault(found.history_id, url)

    threads = [threading.Thread(target=ask, args=(url,), daemon=True) for url in urls]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + _COMPARISON_SECONDS
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return sorted(by_history.values())
