"""A watch over HTTP, as a stream of Server-Sent Events."""

import json
from itertools import pairwise
from typing import Any

from raftkv.errors import Compacted, OutcomeUnknown, Overflow, RaftKVError
from raftkv.interfaces.watches import WatchEvent, WatchReceiver, WatchRequest
from raftkv.kvstore.read_results import Change
from tests.simulator.ports.http_requests import bytes_of, error_of, record_of, target
from tests.simulator.ports.node_connections import HttpClient, NodeConnections


class HttpWatch:
    """Turns the stream back into the calls that a watch of the node makes, so that the same watcher can use both."""

    def __init__(self, node: NodeConnections, request: WatchRequest, receiver: WatchReceiver) -> None:
        self._node = node
        self._request = request
        self._receiver = receiver
        self._connection = HttpClient(node, self._received)
        self._text = b""
        self._has_begun = False

    def begin(self) -> None:
        """Send the request."""
        self._node.start(self._follow(), self._receiver.ended)

    def go_on(self) -> None:
        """Let the node send again."""
        if self._connection.producer is not None:
            self._connection.producer.resumeProducing()

    def cancel(self) -> None:
        """Disconnect."""
        self._connection.abortConnection()

    async def _follow(self) -> RaftKVError:
        """Return why the stream has ended."""
        request = self._request
        route = target(
            "GET /v1/watch",
            start=request.start,
            end=request.end,
            from_revision=not request.resumes and request.from_revision,
            filter=request.puts != request.deletes and ("put" if request.puts else "delete"),
            progress=request.progress_seconds,
        )
        headers = [f"Last-Event-ID: {request.from_revision - 1}"] if request.resumes and request.from_revision else []
        if request.deletes:  # the other quarter of the watchers reads the stream of curl and browsers
            headers.append("X-Raft-Event-Lists: true")
        status, document = await self._connection.request(route, headers)
        return OutcomeUnknown() if status == 200 else error_of(status, document, route, "future_revision")

    def _received(self, chunk: bytes) -> None:
        *messages, self._text = (self._text + chunk).split(b"\n\n")
        for message in messages:
            fields = dict(line.split(b": ", 1) for line in message.split(b"\n"))
            document = json.loads(fields[b"data"])
            match fields[b"event"]:
                case b"progress":
                    (self._receiver.progress if self._has_begun else self._receiver.begun)(int(fields[b"id"]))
                    self._has_begun = True
                case b"compacted":
                    self._receiver.ended(Compacted(document["compact_revision"]))
                case b"overflow":
                    self._receiver.ended(Overflow(document["revision"]))
                case b"events":
                    for each, following in pairwise(document):
                        revision = each["kv"]["mod_revision"]
                        self._changed(each, None if revision == following["kv"]["mod_revision"] else b"%d" % revision)
                    self._changed(document[-1], fields.get(b"id"))
                case _:
                    self._changed(document, fields.get(b"id"))

    def _changed(self, document: Any, last_id: bytes | None) -> None:
        kv, previous = document["kv"], document["prev_kv"]
        record = record_of(kv) if document["type"] == "put" else None
        change = Change(bytes_of(kv, "key"), record, previous and record_of(previous))
        event = WatchEvent(int(last_id or kv["mod_revision"]), 0, change)
        if not self._receiver.changed([event], is_whole=last_id is not None) and self._connection.producer is not None:
            self._connection.producer.pauseProducing()  # as a full socket does
