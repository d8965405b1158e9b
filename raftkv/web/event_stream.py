"""Sends a watch as a stream of Server-Sent Events (WHATWG HTML, section 9.2), and defines the form of events.

A browser's ``EventSource`` reconnects after the end of a stream, but gives up for good if the status is not 200
(section 9.2.2). If its watch cannot begin yet, the stream therefore opens and waits.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import batched, pairwise
from typing import Final

import msgspec
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from raftkv.common.key_text import key_fields
from raftkv.errors import Compacted, Forbidden, Overflow, RaftKVError, Unauthenticated
from raftkv.interfaces import Record
from raftkv.interfaces.watches import MERGED_BYTES, IWatch, WatchEvent
from raftkv.web.http.error_responses import fail, status_code
from raftkv.web.http.exchange import NO_STORE, Exchange, Headers
from raftkv.web.http.response_body import BodySource, ResponseBody, StreamedResponse
from raftkv.web.json_documents import record_document

EVENT_STREAM: Final[Headers] = (
    (b"Content-Type", b"text/event-stream; charset=utf-8"),
    NO_STORE,
    (b"X-Accel-Buffering", b"no"),  # nginx and similar proxies would delay events
)
PATIENCE_SECONDS: Final = 30.0  #: how long a stream waits to begin; proxies close a silent one after a minute
COMPACTED_ID: Final = b"compacted"  #: ``Last-Event-ID`` of a browser that has received the event ``compacted``

_RETRY_SECONDS: Final = 1.0
_MEMBERS_SECONDS: Final = 1.0  # between two checks for a change of the members
_TEMPORARY: Final = frozenset({429, 503, 504})  # statuses after which a retry may succeed
_NAMES: Final = {False: b"put", True: b"delete"}


def gives_up_on_errors(headers: Mapping[bytes, bytes], *, progress: bool) -> bool:
    """Return whether the client of a stream is an ``EventSource``.

    raftkv's own clients send the same ``Accept``, but need the error to try another node. They always request progress,
    and never send the ``Cache-Control`` that browsers add.

    :param progress: whether the client requests progress.
    """
    accepts_events = b"text/event-stream" in headers.get(b"accept", b"").lower()
    return accepts_events and (not progress or b"cache-control" in headers)


class MemberEvents:
    """Sends the event ``members`` when ``X-Raft-Members`` changes, since a client that only watches gets no response.

    All streams share one timer, which runs only while there are any.

    :param current: returns the value of that header.
    """

    def __init__(self, current: Callable[[], str], clock: IReactorTime) -> None:
        self._current = current
        self._clock = clock
        self._known: dict[EventStream, str] = {}
        self._timer: IDelayedCall | None = None

    def add(self, stream: EventStream) -> None:
        """Add a stream whose headers are sent next."""
        self._known[stream] = self._current()
        if self._timer is None:
            self._timer = self._clock.callLater(_MEMBERS_SECONDS, self._check)

    def discard(self, stream: EventStream) -> None:
        """Remove a stream, if it was added."""
        self._known.pop(stream, None)
        if not self._known and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        self._timer = self._clock.callLater(_MEMBERS_SECONDS, self._check)
        current = self._current()
        behind = [stream for stream, known in self._known.items() if known != current]
        self._known.update(dict.fromkeys(behind, current))
        for stream in behind:
            stream.members_changed(current)


class EventStream(BodySource):
    """Receives the events of a watch (:class:`raftkv.interfaces.watches.WatchReceiver`) and sends them.

    :ivar watch: ``None`` while the stream waits for its next attempt to begin.
    """

    __slots__ = (
        *("_body", "_buffer_bytes", "_exchange", "_is_over", "_make_watch", "_with_previous", "watch"),
        *("_clock", "_give_up_at", "_has_begun", "_member_events", "_retry", "_sends_lists"),
    )

    def __init__(
        self,
        exchange: Exchange,
        make_watch: Callable[[EventStream], IWatch],
        *,
        with_previous: bool,
        buffer_bytes: int,
        clock: IReactorTime | None,
        member_events: MemberEvents | None = None,
        sends_lists: bool = False,
    ) -> None:
        """
        :param make_watch: returns a watch that sends its events to this stream.
        :param buffer_bytes: how much may be unsent before the watch pauses.
        :param clock: for clients that give up on errors, whose streams retry; ``None`` for all others.
        :param member_events: for clients that have asked for them.
        :param sends_lists: whether the client accepts several events in one message.
        """
        self._sends_lists = sends_lists
        self._member_events = member_events
        self._make_watch = make_watch
        self._buffer_bytes = buffer_bytes
        self._clock = clock
        self._has_begun = False
        self._give_up_at: float | None = None
        self._retry: IDelayedCall | None = None
        self.watch: IWatch | None = None
        self._exchange: Exchange | None = exchange
        self._with_previous = with_previous
        self._body: ResponseBody | None = None
        self._is_over = False

    def begin(self) -> None:
        """Start the watch."""
        self._retry = None
        self.watch = self._make_watch(self)
        self.watch.begin()

    def members_changed(self, members_id: str) -> None:
        """Send the new value of ``X-Raft-Members``."""
        self._write(b"event: members\ndata: %b\n\n" % msgspec.json.encode({"id": members_id}))

    # -- WatchReceiver ------------------------------------------------------------------------------------------------

    def begun(self, revision: int) -> None:
        self._has_begun = True
        self._open()
        self._write(progress_text(revision))

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        body, with_previous = self._body, self._with_previous
        if body is None:
            return False
        if len(events) == 1:
            body.write(event_text(events[0], with_previous=with_previous, is_last=is_whole))
        elif events[0].revision != events[-1].revision:
            body.write(_merged_text(with_previous, self._sends_lists, *events))
        elif self._sends_lists:
            body.write(_lists_text(events, with_previous=with_previous, is_whole=is_whole))
        else:
            pieces = [event_text(event, with_previous=with_previous, is_last=False) for event in events[:-1]]
            pieces.append(event_text(events[-1], with_previous=with_previous, is_last=is_whole))
            body.write(b"".join(pieces))
        return body.is_writable

    def progress(self, revision: int) -> None:
        self._write(progress_text(revision))

    def ended(self, error: RaftKVError) -> None:
        if self._clock is not None and not self._has_begun and status_code(error) in _TEMPORARY:
            self._wait(self._clock)
            return
        if self._body is None and not isinstance(error, Compacted):
            self._is_over = True
            if self._exchange is not None:
                fail(self._exchange, error)
            return
        self._open()
        if isinstance(error, Compacted):
            self._write(compacted_text(error.compact_revision, has_id=self._clock is not None))
        elif isinstance(error, Overflow):
            self._write(overflow_text(error.revision))
        elif isinstance(error, (Unauthenticated, Forbidden)):
            self._write(
                b"event: unauthorized\ndata: %b\n\n" % msgspec.json.encode({"code": error.code, "message": str(error)})
            )
        # After any other error, the client resumes from its last event, on this or another node.
        self._finish()

    def _wait(self, clock: IReactorTime) -> None:
        """Retry after a while. If that does not help, end the stream, so that the client reconnects."""
        self.watch = None
        self._open()
        now = clock.seconds()
        if self._give_up_at is None:
            self._give_up_at = now + PATIENCE_SECONDS
        if now >= self._give_up_at:
            self._finish()
        elif not self._is_over:
            self._retry = clock.callLater(_RETRY_SECONDS, self.begin)

    # -- BodySource ---------------------------------------------------------------------------------------------------

    def resume(self, body: ResponseBody) -> None:
        if self._body is None:
            self._body = body
        elif self.watch is not None:
            self.watch.go_on()

    def gone(self) -> None:
        self._is_over = True
        self._body = None
        if self.watch is not None:
            self.watch.cancel()
        self._stop_timers()

    def stopping(self) -> None:
        if self.watch is not None:
            self.watch.cancel()
        self._finish()

    # -- the response -------------------------------------------------------------------------------------------------

    def _open(self) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None and not self._is_over:
            if self._member_events is not None:
                self._member_events.add(self)
            exchange.stream(StreamedResponse(200, EVENT_STREAM, self, buffer_bytes=self._buffer_bytes))

    def _write(self, data: bytes) -> None:
        if self._body is not None:
            self._body.write(data)

    def _stop_timers(self) -> None:
        if self._member_events is not None:
            self._member_events.discard(self)
        retry, self._retry = self._retry, None
        if retry is not None:
            retry.cancel()

    def _finish(self) -> None:
        self._stop_timers()
        body, self._body = self._body, None
        self._is_over = True
        if body is not None:
            body.finish()


# -- the form of events: created once for all watches, and cached in the event ----------------------------------------


def event_json(event: WatchEvent, *, with_previous: bool) -> bytes:
    """Return an event as JSON on one line, without its end.

    :param with_previous: whether to include the previous record of the key.
    """
    key = ("json", with_previous)
    forms = event.forms
    if forms is None:
        forms = event.forms = {}
    form = forms.get(key)
    if form is None:
        form = forms[key] = msgspec.json.encode(_document(event, with_previous=with_previous))
    return form


def event_text(event: WatchEvent, *, with_previous: bool, is_last: bool) -> bytes:
    """Return an event of a stream.

    :param is_last: whether it is the last one of its revision. Only this one has an id, from which a client resumes.
    """
    key = ("text", with_previous, is_last)
    forms = event.forms
    form = forms.get(key) if forms is not None else None
    if form is None:
        data = event_json(event, with_previous=with_previous)
        name = _NAMES[event.is_delete]
        if is_last:
            form = b"event: %b\nid: %d\ndata: %b\n\n" % (name, event.revision, data)
        else:
            form = b"event: %b\ndata: %b\n\n" % (name, data)
        if event.forms is not None:
            event.forms[key] = form
    return form


@lru_cache(maxsize=8)
def _merged_text(with_previous: bool, as_list: bool, *events: WatchEvent) -> bytes:
    """Return several whole revisions. Watches of the same keys need them one after the other."""
    if as_list:
        return _list_text([event_json(event, with_previous=with_previous) for event in events], events[-1].revision)
    return b"".join(
        event_text(event, with_previous=with_previous, is_last=event.revision != following.revision)
        for event, following in pairwise(events)
    ) + event_text(events[-1], with_previous=with_previous, is_last=True)


def _lists_text(events: Sequence[WatchEvent], *, with_previous: bool, is_whole: bool) -> bytes:
    """Return events of one revision. A client limits a message, so a list has ``MERGED_BYTES``, or one event."""
    documents = [event_json(event, with_previous=with_previous) for event in events]
    *lists, last = batched(documents, MERGED_BYTES // max(map(len, documents)) or 1, strict=False)
    return b"".join([*map(_list_text, lists), _list_text(last, events[-1].revision if is_whole else None)])


def _list_text(documents: Sequence[bytes], whole_revision: int | None = None) -> bytes:
    line = b"" if whole_revision is None else b"id: %d\n" % whole_revision
    return b"event: events\n%bdata: [%b]\n\n" % (line, b",".join(documents))


def progress_text(revision: int) -> bytes:
    """Return the event that reports up to which revision all events have been sent."""
    return b'event: progress\nid: %d\ndata: {"revision":%d}\n\n' % (revision, revision)


def compacted_text(compact_revision: int, *, has_id: bool) -> bytes:
    """Return the last event of a stream whose next events have been compacted.

    :param has_id: whether it has :data:`COMPACTED_ID`, which an ``EventSource`` sends when it reconnects.
    """
    line = b"id: %b\n" % COMPACTED_ID if has_id else b""
    return b'event: compacted\n%bdata: {"compact_revision":%d}\n\n' % (line, compact_revision)


def overflow_text(revision: int) -> bytes:
    """Return the last event of a stream whose client is too slow."""
    return b'event: overflow\ndata: {"revision":%d}\n\n' % revision


def _document(event: WatchEvent, *, with_previous: bool) -> dict[str, object]:
    key, record, previous = event.change
    document: dict[str, object] = {"type": "delete" if record is None else "put"}
    document["kv"] = {**key_fields(key), "mod_revision": event.revision} if record is None else _record(key, record)
    if with_previous:
        document["prev_kv"] = None if previous is None else _record(key, previous)
    return document


def _record(key: bytes, record: Record) -> dict[str, object]:
    """Return a record with its lease, which is 0 for none."""
    return {**record_document(key, record), "lease": record[4]}
