"""Responses whose body is sent in pieces: large ones that never fit into memory at once, and streams without an end.

A route gives its exchange a :class:`StreamedResponse` with a :class:`BodySource`. The source writes to a
:class:`ResponseBody` as fast as the client reads. The connection frames the pieces: as chunks, or by the length or the
end of the connection.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import InvariantViolation, RaftKVError, StorageError
from raftkv.transport.scheduler import Scheduler


class BodySource:
    """Produces a body. An exception from :meth:`resume` aborts the connection."""

    __slots__ = ()

    def resume(self, body: ResponseBody) -> None:
        """Write pieces, now or later, as long as ``body.is_writable``.

        Called after the headers have been sent, and each time that the client has caught up. There is no time-out: a
        source that has nothing to write returns, and writes later.
        """
        raise NotImplementedError

    def gone(self) -> None:
        """Stop: the client has disconnected, or it requested only the headers.

        Called at most once, and not after the source has finished the body.
        """

    def stopping(self) -> None:
        """Finish soon: the server is stopping, and aborts the remaining responses after a while.

        A source without an end finishes here, so that its client reconnects to another node.
        """


class StreamedResponse(NamedTuple):
    """A response whose body is written by a source.

    :ivar status: one that allows a body.
    :ivar headers: like those of :class:`~raftkv.web.http.exchange.HttpResponse`.
    :ivar length: of the body, if it is known; the source must write exactly as many bytes.
    :ivar buffer_bytes: how much may be unsent before the body is not writable; ``None`` for the transport's default.
    :ivar ended: called at the end of the body, with its size and whether it is complete.
    """

    status: int
    headers: tuple[tuple[bytes, bytes], ...]
    source: BodySource
    length: int | None = None
    buffer_bytes: int | None = None
    ended: Callable[[int, bool], None] | None = None


class BodyTransport(Protocol):
    """The methods of a connection that a response body calls."""

    def write_chunk(self, data: bytes) -> None:
        """Send a piece, which is not empty."""

    def body_finished(self) -> None:
        """Complete the response and continue with the next request."""

    def break_off(self) -> None:
        """Abort the connection, so that the client notices that the body is incomplete."""


class ResponseBody:
    """One body that is being sent.

    :ivar is_writable: whether the client keeps up. Data that is written anyway is buffered.
    :ivar is_over: whether the body has ended or was aborted; further writes are ignored.
    :ivar size_bytes: how much has been written.
    :ivar buffer_bytes: that are unread when a stream of events stops being writable; 0 for other bodies.
    """

    __slots__ = (
        *("_ended", "_open", "_remaining_bytes", "_source", "_transport"),
        *("buffer_bytes", "is_over", "is_writable", "size_bytes", "status"),
    )

    _log = Logger()

    def __init__(self, streamed: StreamedResponse, transport: BodyTransport, open_bodies: OpenBodies) -> None:
        self._source = streamed.source
        self._ended = streamed.ended
        self._transport = transport
        self._open = open_bodies
        self._remaining_bytes = streamed.length
        self.is_writable = True
        self.is_over = False
        self.size_bytes = 0
        self.status = streamed.status
        self.buffer_bytes = streamed.buffer_bytes or 0

    # -- called by the source -----------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Send a piece.

        :raises ValueError: it exceeds the announced length.
        """
        if self.is_over or not data:  # an empty chunk would end the body
            return
        if self._remaining_bytes is not None:
            if len(data) > self._remaining_bytes:
                raise ValueError(f"{len(data)} bytes of a body of which {self._remaining_bytes} are left")
            self._remaining_bytes -= len(data)
        self.size_bytes += len(data)
        self._transport.write_chunk(data)

    def finish(self) -> None:
        """End the body."""
        if self.is_over:
            return
        if self._remaining_bytes:
            self._log.error("a body ended {count} bytes before its end", count=self._remaining_bytes)
            self.break_off()
            return
        self._end(is_complete=True)
        self._transport.body_finished()

    def break_off(self, reason: Exception | None = None) -> None:
        """Abort the response, since the rest of the body is not available.

        :param reason: logged as a failure, unless it is an error that a request may have.
        """
        if self.is_over:
            return
        if isinstance(reason, RaftKVError):
            self._log.debug("a response was aborted: {reason}", reason=reason)
        elif reason is not None:
            self._log.failure("the source of a response failed", Failure(reason))
        self._end()
        self._transport.break_off()

    # -- called by the connection -------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start the source, after the headers have been sent."""
        self._open.add(self)
        if self.is_writable:
            self.resume()
        if self._open.are_stopping:
            self.stop()

    def pause(self) -> None:
        """Ask the source to stop writing for now."""
        self.is_writable = False

    def resume(self) -> None:
        """Let the source write again."""
        self.is_writable = True
        if not self.is_over:
            self._guard(lambda: self._source.resume(self))

    def lost(self) -> None:
        """Stop the source, since the client has disconnected."""
        if not self.is_over:
            gone = self._source.gone
            self._end()
            self._guard(gone)

    def stop(self) -> None:
        """Ask the source to finish, since the server is stopping."""
        if not self.is_over:
            self._guard(self._source.stopping)

    def _end(self, *, is_complete: bool = False) -> None:
        self.is_over = True
        del self._source  # it may refer to this body
        self._open.discard(self)
        if self._ended is not None:
            self._ended(self.size_bytes, is_complete)

    def _guard(self, call: Callable[[], None]) -> None:
        try:
            call()
        except Exception as error:
            if self.is_over:
                self._log.failure("the source of a response failed", Failure(error))
            else:
                gone = self._source.gone
                self.break_off(error)
                self._guard(gone)
            if isinstance(error, (InvariantViolation, StorageError)):
                raise  # to the caller: they stop the node


class OpenResponse(Protocol):
    """A body, or a response that may wait indefinitely before it begins."""

    def stop(self) -> None:
        """Finish soon, since the server is stopping."""


class OpenBodies:
    """The bodies that a server is sending.

    :ivar are_stopping: whether sources without an end have to finish.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._bodies: dict[OpenResponse, None] = {}  # not a set: simulations need a fixed order
        self.are_stopping = False

    def __len__(self) -> int:
        return len(self._bodies)

    def add(self, body: OpenResponse) -> None:
        self._bodies[body] = None

    def discard(self, body: OpenResponse) -> None:
        self._bodies.pop(body, None)

    def stop(self) -> None:
        """Ask all sources to finish, also those of later responses."""
        self.are_stopping = True
        self._scheduler.run_each(self._stop_one, self._bodies)

    def _stop_one(self, body: OpenResponse) -> None:
        if body in self._bodies:
            body.stop()

    def reopen(self) -> None:
        """Allow bodies without an end again."""
        self.are_stopping = False


class ChunkedSource(BodySource):
    """A source that gets its pieces from a function, one after the other.

    :param next_chunk: returns the next piece, or a ``Deferred`` of it; ``None`` after the last one. It is only called
        when the client has caught up and the previous piece has arrived. If it fails, the connection is aborted.
    :param closed: called once, when no further piece is needed: at the end, after a failure, or when the client has
        disconnected. A pending ``Deferred`` is cancelled then.
    """

    def __init__(
        self,
        next_chunk: Callable[[], bytes | Deferred[bytes | None] | None],
        closed: Callable[[], object] = lambda: None,
    ) -> None:
        self._next_chunk = next_chunk
        self._closed: Callable[[], object] | None = closed
        self._awaited: Deferred[bytes | None] | None = None
        self._is_drawing = False

    def resume(self, body: ResponseBody) -> None:
        if self._is_drawing or self._awaited is not None:
            return
        self._is_drawing = True
        try:
            while body.is_writable and self._awaited is None and not body.is_over:
                chunk = self._next_chunk()
                if isinstance(chunk, Deferred):
                    self._awaited = chunk
                    chunk.addCallback(self._arrived, body).addErrback(self._failed, body)
                else:
                    self._write(chunk, body)
        finally:
            self._is_drawing = False

    def gone(self) -> None:
        awaited, self._awaited = self._awaited, None
        self._close()
        if awaited is not None:
            awaited.cancel()

    def _arrived(self, chunk: bytes | None, body: ResponseBody) -> None:
        self._awaited = None
        self._write(chunk, body)
        if body.is_writable:
            self.resume(body)

    def _write(self, chunk: bytes | None, body: ResponseBody) -> None:
        if chunk is not None:
            body.write(chunk)
        elif not body.is_over:
            self._close()
            body.finish()

    def _failed(self, failure: Failure, body: ResponseBody) -> None:
        self._awaited = None
        if not body.is_over:
            self._close()
            body.break_off(failure.value if isinstance(failure.value, Exception) else RuntimeError(repr(failure.value)))

    def _close(self) -> None:
        closed, self._closed = self._closed, None
        if closed is not None:
            closed()
