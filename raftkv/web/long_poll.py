"""Serves a watch as a long poll: one response with the next events, or with none after the requested time.

A small response is sent at once when it is complete. A large one is streamed while it is created, since a single
revision can change a million keys.
"""

from collections.abc import Sequence
from typing import Final

from raftkv.errors import Compacted, Forbidden, RaftKVError, Unauthenticated
from raftkv.interfaces.watches import IWatch, WatchEvent
from raftkv.web.event_stream import event_json
from raftkv.web.http.error_responses import fail
from raftkv.web.http.exchange import JSON, Exchange, HttpResponse
from raftkv.web.http.response_body import BodySource, ResponseBody, StreamedResponse

WHOLE_BYTES: Final = 256 * 1024  #: a larger response is streamed
ENOUGH_BYTES: Final = 1024 * 1024  #: once exceeded, the response ends after the current revision


class LongPoll(BodySource):
    """A :class:`~raftkv.interfaces.watches.WatchReceiver` that collects events until there are enough for a response.

    :ivar watch: must be set before it begins.
    """

    def __init__(self, exchange: Exchange, *, with_previous: bool, waits: bool) -> None:
        """
        :param waits: whether to wait for an event if there is none yet.
        """
        self.watch: IWatch | None = None
        self._exchange = exchange
        self._with_previous = with_previous
        self._waits = waits
        self._pieces: list[bytes] = []
        self._size_bytes = 0
        self._last_revision = 0
        self._is_between_revisions = True
        self._has_begun = False
        self._is_streaming = False
        self._body: ResponseBody | None = None
        self._is_over = False

    # -- WatchReceiver ------------------------------------------------------------------------------------------------

    def begun(self, revision: int) -> None:
        self._has_begun = True
        self._last_revision = revision
        if not self._waits and self.watch is not None:
            self.watch.ask_progress()

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        if not self._size_bytes and self.watch is not None:
            self.watch.ask_progress()  # arrives after all present events, and completes the response
        for event in events:
            self._add(event_json(event, with_previous=self._with_previous))
        self._is_between_revisions = is_whole
        if is_whole:
            self._last_revision = events[-1].revision
        if is_whole and self._size_bytes >= ENOUGH_BYTES:
            self._answer()
            return False
        if self._size_bytes > WHOLE_BYTES and not self._is_streaming:
            self._is_streaming = True
            self._exchange.stream(StreamedResponse(200, JSON, self))
        elif self._body is not None:
            self._send_pieces()
        return not self._is_over and (self._body is None or self._body.is_writable)

    def progress(self, revision: int) -> None:
        self._last_revision = revision
        self._answer()

    def ended(self, error: RaftKVError) -> None:
        if self._is_over:
            return
        is_final = isinstance(error, (Compacted, Unauthenticated, Forbidden))
        can_answer = self._is_between_revisions and (self._size_bytes > 0 or not is_final)
        if self._is_streaming and not self._is_between_revisions and self._body is not None:
            self._is_over = True
            self._body.break_off(error)
        elif self._is_streaming or (self._has_begun and can_answer):
            self._answer()
        else:
            self._is_over = True
            fail(self._exchange, error)

    # -- BodySource ---------------------------------------------------------------------------------------------------

    def resume(self, body: ResponseBody) -> None:
        if self._body is None:
            self._body = body
            self._send_pieces()
        elif self.watch is not None:
            self.watch.go_on()

    def gone(self) -> None:
        """Cancel the watch; also called if the client disconnects before the response."""
        self._is_over = True
        if self.watch is not None:
            self.watch.cancel()

    # -- the response -------------------------------------------------------------------------------------------------

    def _add(self, document: bytes) -> None:
        self._pieces.append(b"," + document if self._size_bytes else b'{"events":[' + document)
        self._size_bytes += len(document)

    def _send_pieces(self) -> None:
        pieces, self._pieces = self._pieces, []
        if self._body is not None:
            self._body.write(b"".join(pieces))

    def _answer(self) -> None:
        """Complete the response, after the last event of a revision."""
        if self._is_over:
            return
        self._is_over = True
        if self.watch is not None:
            self.watch.cancel()
        if not self._size_bytes:
            self._pieces.append(b'{"events":[')
        self._pieces.append(b'],"revision":%d}\n' % self._last_revision)
        if self._is_streaming:
            self._send_pieces()
            if self._body is not None:
                self._body.finish()
        else:
            self._exchange.answer(HttpResponse(200, JSON, b"".join(self._pieces)))
