"""Asks the server at an address which node of which cluster it is, without sending a token."""

import threading
import time
from collections.abc import Sequence
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse
from queue import Empty, SimpleQueue
from typing import Final, NamedTuple

from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.cli.first_node import NoNodeAnswers, connect
from raftkv.common.node_urls import COMPARISON_SECONDS

_TIMEOUT_SECONDS: Final = 3.0
_RESPONSE_TIMES: Final = 4  # of the first node of a larger cluster, after which the comparison ends
_MIN_WAIT_SECONDS: Final = 0.05


class NodeName(NamedTuple):
    """A node, and the identity of its cluster's history, which is empty if the node reports none."""

    node_id: str
    history_id: str


def node_at(url: str, settings: ConnectionSettings) -> NodeName | None:
    """Return the node that answers at a URL, if any."""
    response = _health_at(url, settings, {})
    if response is None or not (node_id := response.headers["X-Raft-Node"]):
        return None
    return NodeName(node_id, response.headers.get("X-Raft-History", ""))


def one_url_per_history(urls: Sequence[str], settings: ConnectionSettings) -> list[str]:
    """Return a URL for each cluster with a leader that the URLs lead to, without the nodes that do not answer soon."""
    responses: SimpleQueue[tuple[str, HTTPResponse | None]] = SimpleQueue()

    def ask(url: str) -> None:
        responses.put((url, _health_at(url, settings, {"X-Raft-If-Peers": "true"})))

    began, seconds = time.monotonic(), COMPARISON_SECONDS
    for url in urls:
        threading.Thread(target=ask, args=(url,), daemon=True).start()
    by_history: dict[str, str] = {}
    for _ in urls:
        try:
            url, response = responses.get(timeout=max(0.0, began + seconds - time.monotonic()))
        except Empty:
            break
        if response is not None and response.headers["X-Raft-Leader"] and response.headers["X-Raft-History"]:
            if not by_history and response.status == HTTPStatus.OK:  # it has peers, one of which may be frozen
                seconds = min(seconds, max(_MIN_WAIT_SECONDS, _RESPONSE_TIMES * (time.monotonic() - began)))
            by_history.setdefault(response.headers["X-Raft-History"], url)
    return list(by_history.values())


def _health_at(url: str, settings: ConnectionSettings, headers: dict[str, str]) -> HTTPResponse | None:
    """Return the response to a health check, without its body."""
    try:
        with closing(connect([url], settings, patience_seconds=0).http_connection(_TIMEOUT_SECONDS)) as connection:
            connection.request("GET", "/health/live", headers=headers)
            with connection.getresponse() as response:
                return response
    except NoNodeAnswers, OSError, HTTPException:
        return None
