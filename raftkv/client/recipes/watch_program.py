"""A watch: returns each event once and in order, over any number of connections and nodes.

- Events are returned by whole revisions. If a stream breaks within a revision, the next one sends all of it again.
- The position is the ``id`` that the stream sent last. It never goes back (B54), and events before it are dropped (B55,
  B58).
- The server sends a message every few seconds, even without events. A stream that is silent for longer is replaced
  (B66).
- The watch ends with an error if the next events were compacted, or if no node provides a stream for too long.
- A slow reader makes the server wait, and then close the stream with ``overflow``. The next stream continues from
  there.

The streams are Server-Sent Events, parsed by :class:`MessageParser`.
"""

import io
import math
from codecs import BOM_UTF8
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from types import TracebackType
from typing import Any, Final, NoReturn

from raftkv.client.host.process import Process, this_process
from raftkv.client.model import Event
from raftkv.client.operations import Operation
from raftkv.client.operations.answers import MAX_ANSWER_BYTES
from raftkv.client.operations.wire_types import EVENT, EVENTS, decode, decode_field, events_of
from raftkv.client.recipes.iteration import Iteration
from raftkv.client.results import ClientClosed, UnexpectedAnswer
from raftkv.client.sending.call_runner import CallRunner
from raftkv.client.sending.http_call import HTTPCall
from raftkv.client.sending.runtime import ExchangeFailed, Flag, Stopped, Stream
from raftkv.errors import BadRequest, Compacted, RaftKVError, RequestTimeout

# How long a node may be silent. This bounds how long the events can be out of date unnoticed. A watch costs its node
# three small messages in this time.
SILENCE_SECONDS: Final = 5.0
PROGRESS_PER_SILENCE: Final = 3  #: messages that the server is asked to send within the time of silence
MIN_SILENCE_SECONDS: Final = 0.3  #: servers send them every 0.1 to 3,600 seconds
MAX_SILENCE_SECONDS: Final = 10_800
_BATCH_EVENTS: Final = 10_000  # about so many are returned at once, so that a slow reader does not fill its memory
_AT_ONCE_SECONDS: Final = 0.001  # how long to wait for data that is certainly there, if it is
_LINE_FEED: Final = ord("\n")
_EXTENSIONS: Final = {"X-Raft-Member-Events": "true", "X-Raft-Event-Lists": "true"}


class WatchProgram(Iteration[Event]):
    """One watch.

    :param make: makes the operation that opens a stream, given the interval of the server's progress messages.
    :param from_revision: the first revision to return; ``None``: events from now on.
    :param silence_seconds: replace a stream after so long without a message.
    :param patience_seconds: fail after so long without a stream; can be infinite.
    :param timeout_seconds: how long to wait for each event; can be infinite.
    :param is_resumed: whether ``from_revision`` follows a revision that was read from the cluster. If the cluster does
        not have that revision, the watch then fails with :exc:`raftkv.errors.FutureRevision` instead of waiting for it.
    :param owner: the cache or observer that it serves, for a warning about an outage; ``None``: there is no warning.
    :ivar streams: how many streams it has opened.
    :ivar history: the history ID of the latest stream; empty if its node reports none.
    """

    def __init__(
        self,
        runner: CallRunner,
        make: Callable[[float], Operation[NoReturn]],
        *,
        from_revision: int | None,
        silence_seconds: float,
        patience_seconds: float,
        timeout_seconds: float = math.inf,
        is_resumed: bool = False,
        owner: str | None = None,
    ) -> None:
        if not MIN_SILENCE_SECONDS <= silence_seconds <= MAX_SILENCE_SECONDS:
            expected = f"expected a number of seconds from {MIN_SILENCE_SECONDS} to {MAX_SILENCE_SECONDS}"
            raise BadRequest(f"silence: found {silence_seconds!r}, {expected}")
        if not patience_seconds > 0:
            raise BadRequest(f"patience: found {patience_seconds!r}, expected more than 0 seconds")
        check_wait(timeout_seconds)
        super().__init__()
        make(silence_seconds / PROGRESS_PER_SILENCE)  # raises here if an argument is invalid
        self._runner = runner
        self._make = make
        self._from_revision = from_revision
        self._silence_seconds = silence_seconds
        self._patience_seconds = patience_seconds
        self._timeout_seconds = timeout_seconds
        self._owner = owner
        self._warn_at: float | None = None  # set by the first failure of an outage; infinite after the warning
        self._last_error = ""
        self._starting: dict[Process, Flag] = {}  # set at the end of a step before the start
        self.streams = 0
        self.history = ""
        self._call: HTTPCall[NoReturn] | None = None  # of the current stream, with its retries
        self._stream: Stream | None = None
        self._has_message = False  # the current stream
        self._waited_seconds = 0.0  # for the next piece of the current stream
        self._heard_at: float | None = None  # on the clock of the runtime
        self._parser = MessageParser()
        self._unhandled: Iterator[StreamMessage] | None = None  # the rest of the piece with which the watch started
        self._failure: Exception | None = None  # that followed the events of the last piece
        self._position: int | None = None if from_revision is None else from_revision - 1
        self._is_resumable = is_resumed  # whether the cluster has reported the position
        self._part: list[Event] = []  # of an incomplete revision
        self._stop = Flag()
        self._forget_closing: Callable[[], None] = lambda: None
        self._forget_closing = runner.closing.on_set(self.close)

    @property
    def revision(self) -> int | None:
        """The revision up to which all events have arrived; ``None`` at first."""
        return self._position

    @property
    def silent_seconds(self) -> float | None:
        """Seconds since the last message that was read; ``None`` before the first."""
        return None if self._heard_at is None else max(0.0, self._runner.runtime.now() - self._heard_at)

    async def ready(self, *, timeout: float | None = None) -> int:
        """Wait until the watch has started; return the revision after which it returns all events.

        :param timeout: seconds to wait before :exc:`raftkv.errors.RequestTimeout`; ``None``: the ``timeout`` of the
            watch.
        :raises ClientClosed: the watch or the client was closed; else what :meth:`take` raises.
        """
        until = self._end_of_wait(timeout)
        while not self._is_resumable:
            if self._stop.is_set:
                raise ClientClosed
            await self.step(until)
        return self._position or 0

    async def fill(self, timeout: float | None = None) -> None:
        """Wait until there is an event in :attr:`at_hand`.

        :raises StopAsyncIteration: the watch was closed.
        :raises ClientClosed: the client was closed.
        :raises raftkv.errors.Compacted: the next events were compacted.
        :raises raftkv.errors.FutureRevision: the store was restored to a revision before that of the watch (B61).
        :raises raftkv.errors.RequestTimeout: there was no stream for too long, or no event within the time-out. The
            watch can be used after that, and no event is missed.
        """
        if self.at_hand:
            return
        until = self._end_of_wait(timeout)
        while not self.at_hand:
            if self._stop.is_set:
                raise ClientClosed if self._runner.closing.is_set else StopAsyncIteration
            await self.step(until)

    async def next_revision(self, *, timeout: float | None = None) -> tuple[Event, ...]:
        """Wait for the next revision, and return all its events; a transaction can have many.

        :param timeout: as for :meth:`ready`.
        :raises ClientClosed: the watch or the client was closed; else what :meth:`take` raises.
        """
        return await self.exclusively(self._runner, partial(self._next_events, timeout, is_batch=False))

    async def next_batch(self, *, timeout: float | None = None) -> tuple[Event, ...]:
        """Wait for an event, and return it with all others that have arrived. They are those of whole revisions.

        :param timeout: as for :meth:`ready`.
        :raises ClientClosed: the watch or the client was closed; else what :meth:`take` raises.
        """
        return await self.exclusively(self._runner, partial(self._next_events, timeout, is_batch=True))

    async def _next_events(self, timeout: float | None, *, is_batch: bool) -> tuple[Event, ...]:
        events: list[Event] = []
        while not events:
            try:
                await self.fill(timeout)
            except StopAsyncIteration:
                raise ClientClosed from None
            if is_batch:
                await self._read_the_rest()
            with suppress(IndexError):  # one by one, since a thread that iterates can take some meanwhile
                while is_batch or not events or not events[-1].is_last:
                    events.append(self.at_hand.popleft())
        self._runner.runtime.if_lost(partial(self._put_back, events))
        return tuple(events)

    async def _put_back(self, events: list[Event]) -> None:
        self.at_hand.extendleft(reversed(events))

    async def leave(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """End a ``with`` block, and the watch."""
        self.close()

    def close(self) -> None:
        """End the watch and close its connection. A pending iteration ends."""
        self._stop.set()
        self._forget_closing()
        self._disconnect()

    async def step(self, until: float = math.inf) -> None:
        """Open a stream, or read a piece of it.

        :param until: the end of the caller's wait, on the clock of the runtime.
        :raises RequestTimeout: it has passed, or there was no stream for too long.
        """
        now = self._runner.runtime.now()
        if now >= until:
            is_failing = self._last_error and (self._stream is None or not self._has_message)
            reason = f"; its last error: {self._last_error}" if is_failing else ""
            raise RequestTimeout(f"the watch received no event in time{reason}", "not_applied")
        stepped = None
        if not self._is_resumable:  # ready() and a reader can both wait for the start
            if (other := self._starting.get(this_process())) is not None and not other.is_set:
                await self._runner.runtime.wait(other, until - now)
                return
            stepped = self._starting[this_process()] = Flag()
        try:
            if self._stream is None:
                await self._connect(until)
            else:
                await self._read(self._stream, until - now)
        except Stopped:
            pass  # the caller checks it
        except BaseException:
            # An error of the watch, or the caller was cancelled. The next step opens a new stream.
            self._disconnect()
            self._call = None
            raise
        finally:
            if stepped is not None:
                stepped.set()

    def _end_of_wait(self, timeout: float | None) -> float:
        if timeout is None:
            timeout = self._timeout_seconds
        else:
            check_wait(timeout)
        return self._runner.runtime.now() + timeout

    async def _connect(self, until: float) -> None:
        operation = self._make(self._silence_seconds / PROGRESS_PER_SILENCE)
        resumed = {"Last-Event-ID": str(self._position)} if self._is_resumable else {}
        operation = replace(operation, headers={**operation.headers, **resumed, **_EXTENSIONS})
        if self._call is None:
            now = self._runner.runtime.now()
            self._call = self._runner.core.call(operation, timeout_seconds=self._patience_seconds, now=now)
        else:
            self._call.ask(operation)
        on_retry = partial(self._note_failure, until=until)
        self._stream = await self._runner.open(self._call, self._stop, on_retry=on_retry, until=until)
        if self._stream is None:
            self._call = None  # the next step begins with the whole patience
            return
        self.streams += 1
        self.history = self._stream.headers.get("x-raft-history", "")
        self._has_message = False
        self._waited_seconds = 0.0
        self._parser = MessageParser()
        if self._stop.is_set:  # close() came when the response had arrived already, and found no stream
            self._disconnect()

    async def _read(self, stream: Stream, limit_seconds: float) -> None:
        now = self._runner.runtime.now
        began = now()
        try:
            await self._receive(stream, min(self._silence_seconds - self._waited_seconds, limit_seconds))
        except self._runner.runtime.cancellation:
            # A partitioned node accepts each new stream, and short waits would never notice its silence.
            is_silent = self._heard_at is None or now() >= self._heard_at + self._silence_seconds
            if is_silent and stream.headers.get("x-raft-leader") == "" and self._call is not None:
                self._call.cancelled(now())
            raise
        except ExchangeFailed as error:
            self._waited_seconds += now() - began
            if not error.timed_out or self._waited_seconds >= self._silence_seconds:
                await self._reconnect(error, began + limit_seconds)

    async def _receive(self, stream: Stream, timeout_seconds: float) -> None:
        """Handle a piece of the stream. The caller sees the start, the events and an error one after the other.

        :raises ExchangeFailed: the stream has ended, is silent, or is malformed.
        """
        if self._failure is not None:
            raise self._failure
        messages, self._unhandled = self._unhandled, None
        if messages is None:
            if not (piece := await stream.read(timeout_seconds, self._stop)):
                raise ExchangeFailed("the node ended the stream", maybe_received=True)
            self._waited_seconds = 0.0
            messages = self._parser.feed(piece)
        had_started = self._is_resumable
        now = self._runner.runtime.now()
        try:
            for message in messages:
                self._handle(message, now)
                if self._is_resumable and not had_started:
                    self._unhandled = messages  # so that ready() returns the revision before these events
                    return
        except ValueError as error:
            self._failure = ExchangeFailed(str(error), maybe_received=True)
        except (ExchangeFailed, RaftKVError) as error:
            self._failure = error.with_traceback(None)  # whose frames refer to this watch
        self._runner.check_addresses()

    async def _read_the_rest(self) -> None:
        """Read what has arrived already. A stream that fails is closed; the next step opens another one."""
        while self._stream is not None and len(self.at_hand) < _BATCH_EVENTS:
            try:
                await self._receive(self._stream, _AT_ONCE_SECONDS)
            except Stopped:
                return
            except (ExchangeFailed, RaftKVError) as error:
                if not isinstance(error, ExchangeFailed) or not error.timed_out:
                    self._disconnect()
                    self._call = None  # its deadline counts from the start of this stream
                    if isinstance(error, ExchangeFailed):
                        self._runner.reporter.resumed(self._runner.runtime.now(), self._position, str(error))
                return

    async def _reconnect(self, broken: ExchangeFailed, until: float) -> None:
        """Close a stream that broke, and wait before the next one, preferably from another node."""
        self._disconnect()
        if self._call is None:  # for mypy
            return
        now = self._runner.runtime.now()
        if self._has_message:
            self._call.renew(now)
        verdict = self._runner.broke(self._call, broken)
        self._runner.reporter.resumed(now, self._position, str(broken))
        self._note_failure(str(broken), until=until)
        await self._runner.rest(verdict, self._stop, until=until)

    def _note_failure(self, reason: str, *, until: float) -> None:
        """Note why there is no stream, and warn once about an outage that a single call would not have outlasted."""
        now = self._runner.runtime.now()
        if now < until:  # an attempt that the caller's limit has cut off explains nothing
            self._last_error = reason
        if self._warn_at is None:
            self._warn_at = now + self._runner.core.policy.timeout_seconds
        elif now >= self._warn_at and self._owner is not None:
            self._warn_at = math.inf
            self._runner.reporter.cut_off(self._owner, reason)

    def _disconnect(self) -> None:
        stream, self._stream = self._stream, None
        self._unhandled = self._failure = None
        self._part.clear()
        if stream is not None:
            stream.close()

    # -- messages of a stream ----------------------------------------------------------------------------------------

    def _handle(self, message: StreamMessage, now: float) -> None:
        if message.event == "unauthorized":  # the next request logs in again, or gets the error with its details
            raise ExchangeFailed("the token or the right of the watch has ended", maybe_received=True)
        if message.event not in _HANDLERS:  # a type that only newer servers send
            _check_text(message)
            return
        read, handler = _HANDLERS[message.event]
        try:
            body = read(message)
        except UnexpectedAnswer:
            _check_text(message)
            raise
        if self._has_message or self._position is None:
            # The first message of a resumed stream does not count: a node sends it even if it is partitioned.
            self._heard_at = now
            self._warn_at = None
        self._has_message = True
        handler(self, message, body)

    def _on_events(self, message: StreamMessage, events: list[Event]) -> None:
        position = self._position
        self._part += events if position is None else [event for event in events if event.revision > position]
        if message.id is not None:
            self._move_to(_revision_of(message.id))
            self.at_hand.extend(self._part)
            self._part.clear()

    def _on_progress(self, message: StreamMessage, revision: int) -> None:
        self._part.clear()
        self._move_to(revision)

    def _on_members(self, message: StreamMessage, members_id: str) -> None:
        members = self._runner.core.route.members
        if self._call is not None and members.id:  # otherwise the client does not follow them
            members.heard(self._call.address, members_id)

    def _on_compacted(self, message: StreamMessage, compact_revision: int) -> None:
        raise Compacted(compact_revision)

    def _on_overflow(self, message: StreamMessage, revision: int) -> None:
        self._part.clear()
        self._move_to(revision)
        raise ExchangeFailed("the node closed the stream, because it was not read fast enough", maybe_received=True)

    def _move_to(self, revision: int) -> None:
        if self._position is None or revision > self._position:
            self._position = revision
        self._is_resumable = True


def _check_text(message: StreamMessage) -> None:
    """Tell a damaged stream, which is replaced, from a wrong document. Decoding JSON checks the text as well.

    :raises UnicodeDecodeError: the data is not UTF-8.
    """
    message.data.decode()


def _read_events(message: StreamMessage) -> list[Event]:
    changes = decode(EVENTS, message.data) if message.event == "events" else [decode(EVENT, message.data)]
    return events_of(changes, is_whole=message.id is not None)


def _read_field[T](name: str, kind: type[T], message: StreamMessage) -> T:
    return decode_field(name, kind, message.data)


_HANDLERS: Final[dict[str, tuple[Callable[[StreamMessage], Any], Callable[..., None]]]] = {
    **dict.fromkeys(("put", "delete", "events"), (_read_events, WatchProgram._on_events)),
    "progress": (partial(_read_field, "revision", int), WatchProgram._on_progress),
    "members": (partial(_read_field, "id", str), WatchProgram._on_members),
    "compacted": (partial(_read_field, "compact_revision", int), WatchProgram._on_compacted),
    "overflow": (partial(_read_field, "revision", int), WatchProgram._on_overflow),
}


def check_wait(seconds: float) -> None:
    """Check how long to wait for an event; can be infinite.

    :raises BadRequest: it is not a number of seconds.
    """
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds > 0:
        raise BadRequest(f"timeout: found {seconds!r}, expected a number of seconds above 0")


def _revision_of(number: str) -> int:
    if number.isascii() and number.isdigit():
        return int(number)
    raise UnexpectedAnswer(200, f"id: found {number!r:.80}, expected a revision")


@dataclass(slots=True, kw_only=True)  # not frozen, which would take three times as long
class StreamMessage:
    """One message of a stream.

    :ivar event: its type; ``"message"`` if it has none.
    :ivar data: its lines of data, joined. They may be invalid UTF-8.
    :ivar id: its position in the stream; ``None`` if it has none.
    """

    event: str
    data: bytes
    id: str | None


class MessageParser:
    """Parses the Server-Sent Events of one stream.

    :param max_bytes: the maximum size of a message.
    """

    def __init__(self, *, max_bytes: int = MAX_ANSWER_BYTES) -> None:
        self._max_bytes = max_bytes
        self._parts: list[bytes] = []  # of an incomplete line
        self._held_bytes = 0  # of the incomplete message
        self._skip_line_feed = False  # the last piece ended in a carriage return
        self._is_first_line = True
        self._event = ""
        self._data: list[bytes] = []
        self._id: str | None = None

    def feed(self, piece: bytes) -> Iterator[StreamMessage]:
        """Yield the messages that are complete with this piece.

        :raises ValueError: a message is too large, or another field than its data is not UTF-8.
        """
        if self._skip_line_feed and piece:
            self._skip_line_feed = False
            piece = piece.removeprefix(b"\n")
        if b"\r" in piece:
            self._skip_line_feed = piece.endswith(b"\r")
            piece = piece.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        for line in io.BytesIO(piece):  # finds the ends of long lines ten times as fast as split()
            self._held_bytes += len(line)
            if self._held_bytes > self._max_bytes:
                raise ValueError("a message of the stream is too large")
            if line[-1] != _LINE_FEED:
                self._parts.append(line)
                return
            if self._parts:
                line = b"".join([*self._parts, line])
                self._parts.clear()
            if self._is_first_line:
                self._is_first_line = False
                line = line.removeprefix(BOM_UTF8)
            if line.startswith(b"data: "):  # most bytes of a stream, with a single copy
                self._data.append(line[6:-1])
            elif line != b"\n":
                self._take_field(line[:-1].decode())
            elif message := self._finish():
                yield message

    def _take_field(self, text: str) -> None:
        name, _, value = text.partition(":")
        value = value.removeprefix(" ")
        if name == "data":
            self._data.append(value.encode())
        elif name == "event":
            self._event = value
        elif name == "id" and "\0" not in value:
            self._id = value
        # Ignore other fields: comments, and `retry`, because the client has its own back-off.

    def _finish(self) -> StreamMessage | None:
        event, data, number = self._event or "message", self._data, self._id
        self._event, self._data, self._id = "", [], None
        self._held_bytes = 0
        return StreamMessage(event=event, data=b"\n".join(data), id=number) if data else None
