"""Routes for watches of keys and elections.

:mod:`raftkv.web.event_stream` sends events as they happen, and :mod:`raftkv.web.long_poll` returns the next ones in one
response.
"""

from collections.abc import Mapping
from typing import Final

from twisted.internet.interfaces import IReactorTime

from raftkv.config import Limits
from raftkv.errors import BadRequest
from raftkv.interfaces import INode
from raftkv.interfaces.watches import PROGRESS_SECONDS, WatchRequest
from raftkv.kvstore.command_checks import checked_key
from raftkv.kvstore.commands import prefix_range
from raftkv.web.event_stream import COMPACTED_ID, EVENT_STREAM, EventStream, MemberEvents, gives_up_on_errors
from raftkv.web.http.error_responses import fail
from raftkv.web.http.exchange import NO_STORE, Exchange, HttpResponse, json_response
from raftkv.web.http.request_parser import shown
from raftkv.web.http.response_body import StreamedResponse
from raftkv.web.klein_app import app
from raftkv.web.lease_routes import limit_of
from raftkv.web.lock_routes import ELECTIONS_PATH
from raftkv.web.long_poll import LongPoll
from raftkv.web.request_parameters import (
    LARGEST_INTEGER,
    Parameters,
    election_of,
    number,
    number_of,
    seconds_of,
    text_of,
)
from raftkv.web.routes import EVENT_STREAM_TYPE, RANGE, Operation

MIN_PROGRESS_SECONDS: Final = 0.1
MAX_PROGRESS_SECONDS: Final = 3600.0
MAX_POLL_SECONDS: Final = 60.0

_OBSERVE: Final = b"/observe"
_STREAM: Final = (EVENT_STREAM_TYPE,)
_WATCH: Final = frozenset({"from_revision", "filter", "prev_kv", "progress", "poll"})
_FILTERS: Final = {None: (True, True), b"put": (True, False), b"delete": (False, True)}


class WatchRoutes:
    """Serves watches of keys and of elections."""

    def __init__(self, node: INode, limits: Limits, clock: IReactorTime) -> None:
        self._node = node
        self._limits = limits
        self._clock = clock
        self._member_events = MemberEvents(lambda: node.leadership().members_id, clock)

    @app.route("/v1/watch", methods=["GET"])
    @Operation(
        "Watch keys for changes",
        right="keys",
        passes_overload=True,
        query=RANGE | _WATCH | {"key"},
        response="Events",
        media_types=_STREAM,
        is_direct=True,
    )
    def watch(self, exchange: Exchange, parameters: Parameters) -> None:
        self._serve(exchange, parameters, *self._range(parameters))

    @app.route("/v1/watches", methods=["GET"])
    @Operation(
        "List the open watches of this node",
        right="operate",
        is_local=True,
        query=frozenset({"limit"}),
        response="Watches",
    )
    def list(self, exchange: Exchange, parameters: Parameters) -> None:
        exchange.answer(json_response(self._node.open_watches(limit_of(parameters))))

    @app.route("/v1/elections/<path:name>/observe", methods=["GET"])
    @Operation(
        "Watch the leader of an election",
        right="keys",
        passes_overload=True,
        query=_WATCH,
        response="Events",
        media_types=_STREAM,
    )
    def observe(self, exchange: Exchange, parameters: Parameters) -> None:
        """Watch the key that holds the value of the leader."""
        key, _ = election_of(exchange.path[len(ELECTIONS_PATH) : -len(_OBSERVE)], self._limits)
        self._serve(exchange, parameters, key, key + b"\0")

    def _serve(self, exchange: Exchange, parameters: Parameters, start: bytes, end: bytes) -> None:
        if exchange.headers.get(b"last-event-id") == COMPACTED_ID:
            # Stops an EventSource from reconnecting for ever.
            exchange.answer(HttpResponse(204, (NO_STORE,), b""))
            return
        poll_seconds = seconds_of(parameters, "poll", lowest=0, highest=MAX_POLL_SECONDS)
        progress_seconds = seconds_of(parameters, "progress", lowest=MIN_PROGRESS_SECONDS, highest=MAX_PROGRESS_SECONDS)
        if poll_seconds is not None and progress_seconds is not None:
            raise BadRequest("progress: only for streams; the response to a poll has the revision")
        with_previous = _previous(parameters)
        from_revision, resumes = _beginning(exchange.headers, parameters)
        if parameters.get("filter") not in _FILTERS:
            raise BadRequest(f"filter: expected put or delete, found {shown(parameters['filter'])}")
        puts, deletes = _FILTERS[parameters.get("filter")]
        if poll_seconds is not None:
            interval_seconds = max(poll_seconds, MIN_PROGRESS_SECONDS)
        else:
            interval_seconds = progress_seconds or PROGRESS_SECONDS
        sends_lists = b"x-raft-event-lists" in exchange.headers
        request = WatchRequest(
            start=start,
            end=end,
            from_revision=from_revision,
            resumes=resumes,
            puts=puts,
            deletes=deletes,
            with_previous=with_previous,
            progress_seconds=interval_seconds,
            is_progress_regular=progress_seconds is not None,
            merges_revisions=poll_seconds is None,
            merge_factor=4 if sends_lists else 1,  # a message costs a client as much as two events of 3 KB
        )
        access = exchange.access
        if poll_seconds is not None:
            poll = LongPoll(exchange, with_previous=with_previous, waits=poll_seconds > 0)
            poll.watch = access.watch(request, poll)
            poll.watch.begin()
            exchange.when_abandoned(poll.gone)
            return
        stream = EventStream(
            exchange,
            lambda receiver: access.watch(request, receiver),
            with_previous=with_previous,
            buffer_bytes=self._limits.watch_buffer_bytes,
            clock=self._clock if gives_up_on_errors(exchange.headers, progress="progress" in parameters) else None,
            member_events=self._member_events if b"x-raft-member-events" in exchange.headers else None,
            sends_lists=sends_lists,
        )
        if exchange.method == b"HEAD":
            access.rights.require_range("read", start, end)
            head = StreamedResponse(200, EVENT_STREAM, stream)  # only the headers are sent
            access.read("stale", lambda error: exchange.stream(head) if error is None else fail(exchange, error))
            return
        stream.begin()
        exchange.when_abandoned(stream.gone)

    def _range(self, parameters: Parameters) -> tuple[bytes, bytes]:
        """Return the first watched key, and the end of the range; ``b""`` if it has no end."""
        key = parameters.get("key")
        prefix, start, end = (text_of(parameters, name, self._limits) for name in ("prefix", "start", "end"))
        if (key is not None) + (prefix is not None) + (start is not None or end is not None) > 1:
            raise BadRequest("key, prefix, start: give one of key, prefix, or start and end")
        if key is not None:
            found = checked_key(key, self._limits)
            return found, found + b"\0"
        if prefix is not None:
            return prefix_range(prefix)
        if end and end <= (start or b""):
            raise BadRequest("end: must be above start")
        return start or b"", end or b""


def _previous(parameters: Parameters) -> bool:
    """Return whether events have the previous record of their key."""
    raw = parameters.get("prev_kv", b"true")
    if raw not in (b"true", b"false"):
        raise BadRequest(f"prev_kv: expected true or false, found {shown(raw)}")
    return raw == b"true"


def _beginning(headers: Mapping[bytes, bytes], parameters: Parameters) -> tuple[int | None, bool]:
    """Return the first revision to send, and whether the client has received those before it."""
    first = number_of(parameters, "from_revision") or None
    last = headers.get(b"last-event-id")
    if not last:
        return first, False
    resumed = number("Last-Event-ID", last, lowest=0, highest=LARGEST_INTEGER - 1) + 1
    # A stream from a future revision begins with the id before it, of which the client has received nothing.
    return resumed, resumed != first
