"""Line-delimited msgpack on one connection, with limits on the memory that the other side can use.

A message is one msgpack value followed by a newline. Read as msgpack, a newline is the integer 10. So the unpacker,
which is written in C, yields value, 10, value, 10, and so on; anything else in place of a 10 shows that the stream is
malformed. Subclasses interpret the messages.

The limits cover the size of a message, the lengths of its arrays and maps, and the time that a partial message may
take. Subclasses limit the memory of partial messages. Every violation closes the connection, since the stream cannot be
read any further.
"""

import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Final, NoReturn

import msgpack
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.interfaces import IDelayedCall, IPushProducer, IReactorTime
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.errors import ProtocolViolation, brief
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.object_weight import ObjectWeight
from raftkv.protocols.silence import CHECK_SECONDS, Silence, seconds_to_next_check
from raftkv.transport.scheduler import place_of
from raftkv.transport.sending import abort_at_once, receive_at_once, send_at_once, set_up_socket

KIB: Final = 1024
MIB: Final = 1024 * KIB

TRANSPORT_BUFFER_BYTES: Final = (
    256 * KIB
)  #: size of a read, and of unsent data before the transport pauses its producer
_UNPACKER_BUFFER_BYTES: Final = 16 * KIB  # msgpack's default is 1 MiB for each connection
UNCOUNTED_BYTES: Final = _UNPACKER_BUFFER_BYTES  #: of a partial message, since its unpacker has this buffer anyway
_FURTHER_READS: Final = 3  # in the same turn of the reactor, after a full one,
_FEW_MESSAGES: Final = 32  # until there are so many messages
_HEAD_BYTES: Final = 24  # enough for the header of an array and its first two numbers

TERMINATOR: Final = b"\n"
_SIGN_OF_LIFE: Final = b"\xc0\n"  # nil
_NEWLINE: Final = 10
_NOTHING: Final = object()
_NEVER: Final = float("inf")

#: Registers a function that is called when everything that should be sent together is queued. Returns ``False`` if no
#: such call is planned; then the messages are sent in the next turn of the reactor.
AtTurnEnd = Callable[[Callable[[], None]], bool]


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameLimits:
    """The limits of one connection.

    :ivar max_message_bytes: largest message that is read.
    :ivar max_array_length: elements of one array. msgpack allows 1,024 nested arrays, so a hostile message of 3 kB can
        reserve 8 KiB times this.
    :ivar max_map_length: pairs of one map.
    :ivar partial_message_seconds: from the first bytes of a message to its last; with signs of life, to its next.
    :ivar hello_seconds: until the other side's first message.
    :ivar linger_seconds: time to send the remaining data of a connection that is being closed.
    :ivar silence_seconds: without any input, after which a connection between members is dead.
    """

    max_message_bytes: int = 8 * MIB
    max_array_length: int = 512
    max_map_length: int = 256
    partial_message_seconds: float = 10.0
    hello_seconds: float = 5.0
    linger_seconds: float = 5.0
    silence_seconds: float = 3.0


class _ThreadBuffers(threading.local):
    """The buffers that the connections of one thread share. Several nodes and clients can be threads of one process.

    :ivar spare_unpackers: at most one unpacker without unread bytes for each set of limits.
    """

    def __init__(self) -> None:
        self.pack: Callable[[Any], bytes] = msgpack.Packer(use_bin_type=True).pack
        self.line_packer = msgpack.Packer(use_bin_type=True, autoreset=False)
        self.spare_unpackers: dict[FrameLimits, list[Any]] = {}


_buffers: Final = _ThreadBuffers()


def pack(message: Any) -> bytes:
    """Pack one message, without its newline."""
    return _buffers.pack(message)


def pack_lines(messages: Iterable[Any]) -> bytes:
    """Pack messages, each with its newline. This copies them once less than joining results of :func:`pack`."""
    packer = _buffers.line_packer
    packer.reset()
    for message in messages:
        packer.pack(message)
        packer.pack(_NEWLINE)
    lines: bytes = packer.bytes()
    return lines


def _refuse_extension(code: int, data: bytes) -> NoReturn:
    raise ProtocolViolation(f"msgpack extension of type {code}")


def make_unpacker(limits: FrameLimits) -> Any:
    """Return an unpacker that yields tuples for arrays, and enforces the limits.

    ``max_buffer_size`` covers all unread data, so it has to hold the largest message and one read.
    """
    return msgpack.Unpacker(
        None,
        read_size=_UNPACKER_BUFFER_BYTES,
        use_list=False,
        raw=False,
        strict_map_key=True,
        ext_hook=_refuse_extension,
        max_buffer_size=limits.max_message_bytes + TRANSPORT_BUFFER_BYTES,
        max_str_len=limits.max_message_bytes,
        max_bin_len=limits.max_message_bytes,
        max_array_len=limits.max_array_length,
        max_map_len=limits.max_map_length,
        max_ext_len=0,
    )


@implementer(IPushProducer)
class MessageLineReceiver(Protocol):
    """A connection that carries line-delimited msgpack in both directions.

    Subclasses override :meth:`message_received`, and the other hooks if needed. The connection is the producer of its
    own transport, and so knows whether the transport's buffer is full (``output_paused``).

    :cvar releases_buffers: whether it has an unpacker (56 KiB or more) only during a read and a partial message. A port
        with many connections needs this; a few busy connections would soon allocate a large buffer again.
    :ivar closing: nothing more is read or written, since the connection is closed or being closed.
    :ivar ended_by_peer: the other side has closed the connection; ``False`` after a timeout.
    :ivar reading_paused: nothing is read at the moment.
    :ivar output_paused: the other side does not read, and the transport holds more than ``TRANSPORT_BUFFER_BYTES``.
    :ivar partial_head: the first bytes of the latest partial message.
    :ivar weighs_objects: whether the objects of partial messages are counted; needless if the other side is trusted.
    """

    releases_buffers: ClassVar[bool] = False
    transport: Any  # TCP, TLS or a fake; their interfaces differ

    def __init__(self, *, clock: IReactorTime, limits: FrameLimits, warnings: RateLimitedLog) -> None:
        """Create the protocol of one connection.

        :param clock: for timeouts, and to combine the messages of one reactor turn.
        :param warnings: gets a line if the other side violates the protocol.
        """
        self.closing = False
        self.ended_by_peer = False
        self.output_paused = False
        self.reading_paused = False
        self.partial_head = b""
        self.weighs_objects = False
        self._objects = ObjectWeight()  # of the partial message
        self._lost = False
        self._cut = False  # aborted or lost: the transport must not be used any more
        self._clock = clock
        self._limits = limits
        self._warnings = warnings
        self._unpacker: Any = None
        self._spare = _buffers.spare_unpackers.setdefault(limits, []) if self.releases_buffers else []
        self._has_large_buffer = False  # in the unpacker, which never shrinks it
        self._ignores_input = False
        self._received_bytes = 0  # since the unpacker was created
        self._complete_bytes = 0  # of these, up to the end of the last complete message
        self._unterminated: Any = _NOTHING  # a value whose newline has not arrived
        self._partial_since = _NEVER  # when the partial message began
        self._partial_timer: IDelayedCall | None = None
        self._linger_timer: IDelayedCall | None = None
        self._silence: Silence | None = None  # if both sides send signs of life
        self._silence_timer: IDelayedCall | None = None
        self._has_sent = False  # since the last check of the silence
        self._queue: list[bytes] = []
        self._flush_call: IDelayedCall | None = None
        self._closed_callbacks: list[Callable[[], None]] = []

    # -- hooks for subclasses ----------------------------------------------------------------------------------------

    def message_received(self, message: Any) -> None:
        """Handle one message.

        :raises ProtocolViolation: it is malformed; this closes the connection.
        """
        raise NotImplementedError

    def messages_received(self, messages: list[Any]) -> None:
        """Handle the complete messages of one read; by default one at a time."""
        for message in messages:
            if self.closing:
                return
            self.message_received(message)

    def read_finished(self) -> None:
        """Called after the messages of one read."""

    def partial_changed(self, size_bytes: int, object_bytes: int) -> None:
        """Called after each read while a partial message is large, and with zeros once there is no large one.

        :param size_bytes: its size; 0 if that is within ``UNCOUNTED_BYTES``.
        :param object_bytes: memory of the objects that have been unpacked from it; likewise.
        """

    def output_buffered(self, size_bytes: int) -> None:
        """Called after each write to a full transport."""

    def output_drained(self) -> None:
        """The transport has sent everything, and ``output_paused`` is ``False`` again."""

    def output_blocked(self) -> None:
        """The transport is full, and ``output_paused`` has become ``True``."""

    def peer_name(self) -> str:
        """Return the other side's address for log lines."""
        peer = self.transport.getPeer() if self.transport is not None else None
        host, port = getattr(peer, "host", None), getattr(peer, "port", None)
        return f"{host}:{port}" if host is not None else str(peer)

    # -- sending -----------------------------------------------------------------------------------------------------

    def send_message(self, message: Any) -> None:
        """Send the queued messages and this one now."""
        self.queue_message(message)
        self.flush()

    def send_packed(self, frames: Iterable[bytes]) -> None:
        """Send packed messages now, in one write.

        :param frames: results of :func:`pack`, without newlines.
        """
        for frame in frames:
            self._queue.append(frame)
            self._queue.append(TERMINATOR)
        self.flush()

    def send_lines(self, lines: bytes) -> None:
        """Send the result of :func:`pack_lines` now, before any queued messages."""
        if not self.closing and self.transport is not None:
            self._has_sent = True
            send_at_once(self.transport, lines)
            if self.output_paused:
                self.output_buffered(len(lines))

    def queue_message(self, message: Any) -> None:
        """Send a message at the end of this reactor turn, in one write with all others of the turn."""
        queue = self._queue
        queue.append(pack(message))
        queue.append(TERMINATOR)
        if self._flush_call is None:
            self._flush_call = self._clock.callLater(0, self._flush_turn)

    def queue_packed(self, frames: Iterable[bytes], at_turn_end: AtTurnEnd) -> None:
        """Queue packed messages until ``at_turn_end`` calls back, or to the end of the turn."""
        queue = self._queue
        is_first = not queue
        for frame in frames:
            queue.append(frame)
            queue.append(TERMINATOR)
        if is_first and not at_turn_end(self.flush):
            self._flush_call = self._clock.callLater(0, self._flush_turn)

    def flush(self) -> None:
        """Write the queued messages now."""
        if self._flush_call is not None:
            self._flush_call.cancel()
            self._flush_call = None
        self._write_queue()

    def _flush_turn(self) -> None:
        self._flush_call = None
        self._write_queue()

    def _write_queue(self) -> None:
        if self._queue:
            self.send_lines(b"".join(self._queue))
            self._queue.clear()

    # -- signs of life -----------------------------------------------------------------------------------------------

    def exchange_signs_of_life(self, limit_seconds: float) -> None:
        """Send a nil in each idle second, expect the same of the other side, and abort the connection if it is dead."""
        self._silence = Silence(limit_seconds)
        self._has_sent = True
        self._plan_check(self._silence)

    @property
    def is_silent(self) -> bool:
        """Whether signs of life have been missing for the whole limit."""
        return self._silence is not None and self._silence.is_long

    def suspect(self) -> None:
        """Abort the connection as soon as the next sign of life is overdue."""
        if self._silence is not None:
            self._silence.is_suspect = True

    def _plan_check(self, silence: Silence) -> None:
        now = self._clock.seconds()
        self._silence_timer = self._clock.callLater(seconds_to_next_check(now), self._check_silence, silence, now)

    def _check_silence(self, silence: Silence, planned_at: float) -> None:
        self._plan_check(silence)
        was_paused = self._clock.seconds() - planned_at > 1.5 * CHECK_SECONDS  # so the last write may be long ago
        if not self.reading_paused and silence.check(self.transport):
            self.violation(f"nothing has arrived for {silence.seconds:g} s")
        elif (self._has_sent and not was_paused) or self.output_paused:
            self._has_sent = False
        else:
            self.send_lines(_SIGN_OF_LIFE)

    # -- closing -----------------------------------------------------------------------------------------------------

    def when_closed(self, callback: Callable[[], None]) -> None:
        """Call back after ``connectionLost``; immediately if the connection is already lost."""
        if self._lost:
            callback()
        else:
            self._closed_callbacks.append(callback)

    def close(self) -> None:
        """Send the queued messages and close; abort after ``linger_seconds``."""
        if self.closing or self.transport is None:
            return
        self.flush()
        if self.closing:
            return  # this write exceeded a limit, and the connection was aborted
        self._stop()
        self._linger_timer = self._clock.callLater(self._limits.linger_seconds, self._linger_ended)
        self.transport.loseConnection()

    def abort(self) -> None:
        """Close at once, also if :meth:`close` was called; unsent data is lost."""
        if self.transport is None or self._cut:
            return
        self._cut = True
        if not self.closing:
            self._stop()
        self._cancel_timers()
        abort_at_once(self.transport)

    def respond_and_close(self, data: bytes) -> None:
        """Send bytes in another protocol, and close after the other side has closed, or after ``linger_seconds``.

        Further input is read and discarded: closing with unread input would reset the connection, and the other side
        might not see the response.
        """
        self.ignore_input()
        self._cancel_timers()
        self._linger_timer = self._clock.callLater(self._limits.linger_seconds, self._linger_ended)
        self.transport.write(data)
        self.transport.loseWriteConnection()

    def malformed_input(self, data: bytes | memoryview, reason: str) -> None:
        """Handle input that is not line-delimited msgpack; ``data`` is the latest read."""
        self.violation(reason)

    def violation(self, reason: str) -> None:
        """Abort the connection because the other side violated the protocol, and log why."""
        if self.closing:
            return
        self._warnings.warn("closed the connection of {peer}: {reason}", peer=self.peer_name(), reason=reason)
        self.abort()

    def _stop(self) -> None:
        self.closing = True
        if self.transport is not None:
            self.transport.unregisterProducer()
        self._queue.clear()
        self._reset_unpacker(b"")
        self._cancel_timers()

    def _cancel_timers(self) -> None:
        for timer in (self._partial_timer, self._linger_timer, self._flush_call, self._silence_timer):
            if timer is not None and timer.active():
                timer.cancel()
        self._partial_timer = self._linger_timer = self._flush_call = self._silence_timer = None

    def _linger_ended(self) -> None:
        self._linger_timer = None
        self.abort()

    # -- receiving ---------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Set up the socket; called by Twisted."""
        self.transport.bufferSize = TRANSPORT_BUFFER_BYTES
        set_up_socket(self.transport)
        self.transport.registerProducer(self, True)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Cancel all timers and call those who wait for the end; called by Twisted."""
        # Twisted reports a timeout of the kernel as ConnectionLost, like a reset.
        may_be_peer = not self.closing and not self.is_silent
        self.ended_by_peer = may_be_peer and reason.check(ConnectionDone, ConnectionLost) is not None
        self.closing = self._cut = self._lost = True
        self._queue.clear()
        self._cancel_timers()
        callbacks, self._closed_callbacks = self._closed_callbacks, []
        for callback in callbacks:
            callback()

    def allow_arrays(self, max_length: int) -> None:
        """Change the limit of arrays, from the next read on. Call it while no message is partial."""
        self._limits = replace(self._limits, max_array_length=max_length)
        self._spare = []  # the shared unpackers have the former limit

    def dataReceived(self, data: bytes) -> None:
        """Unpack and handle messages; called by Twisted."""
        if len(data) < TRANSPORT_BUFFER_BYTES:
            self._receive(data)
            return
        # TLS and fakes can deliver more than one read at a time, for which the unpacker's buffer has no space.
        view = memoryview(data)
        count = 0
        for start in range(0, len(data), TRANSPORT_BUFFER_BYTES):
            count += self._receive(view[start : start + TRANSPORT_BUFFER_BYTES])
        # A read holds only a few large values. With further reads in this turn, more of them share a log entry.
        for _ in range(_FURTHER_READS):
            if count >= _FEW_MESSAGES or self.reading_paused or self.closing:
                return
            if not (data := receive_at_once(self.transport, TRANSPORT_BUFFER_BYTES)):
                return
            count += self._receive(data)

    def _receive(self, data: bytes | memoryview) -> int:
        """Handle one read; return the number of its complete messages."""
        if self.closing or self._ignores_input:
            return 0
        messages: list[Any] = []
        problem = self._unpack(data, messages)
        completed = bool(messages)
        if self._silence is not None:
            self._silence.end()
            if None in messages:
                messages = [message for message in messages if message is not None]
        try:
            self.messages_received(messages)
            if messages and not self.closing:
                self.read_finished()
        except ProtocolViolation as violation:
            self.violation(str(violation))
        if problem is not None:
            self.malformed_input(data, problem)
        elif self._received_bytes == self._complete_bytes and not self._has_large_buffer:
            self._partial_since = _NEVER
        elif not self.closing:
            self._watch_partial(data, completed=completed)
        return len(messages)

    def _unpack(self, data: bytes | memoryview, messages: list[Any]) -> str | None:
        """Append all complete messages; return why the stream is malformed, or ``None``."""
        unpacker = self._unpacker
        if unpacker is None:
            unpacker = self._unpacker = self._spare.pop() if self._spare else make_unpacker(self._limits)
            self._received_bytes = self._complete_bytes = unpacker.tell()
        value = self._unterminated
        self._received_bytes += len(data)
        if self._received_bytes - self._complete_bytes > _UNPACKER_BUFFER_BYTES:
            self._has_large_buffer = True
        try:
            unpacker.feed(data)
            for found in unpacker:
                if value is _NOTHING:
                    value = found
                elif found is _NEWLINE:  # a small int exists only once; 10.0 would be equal
                    messages.append(value)
                    value = _NOTHING
                    self._complete_bytes = unpacker.tell()
                else:
                    return f"expected a newline after the message, got {brief(found)}"
        except Exception as error:  # msgpack raises anything from ValueError to RuntimeError
            return f"malformed msgpack: {type(error).__name__}: {error}"
        self._unterminated = value
        if self.releases_buffers and self._received_bytes == self._complete_bytes:
            self._unpacker = None
            if not self._has_large_buffer and not self._spare:
                self._spare.append(unpacker)
        elif self._received_bytes - self._complete_bytes > self._limits.max_message_bytes:
            return f"a message of more than {self._limits.max_message_bytes} bytes"
        return None

    # -- partial messages --------------------------------------------------------------------------------------------

    def _watch_partial(self, data: bytes | memoryview, *, completed: bool) -> None:
        """Limit the time of a partial message, and report its size.

        The timer is not moved with each read, which would cost more than the reading. It compares with the time when
        the present partial message began.
        """
        partial_bytes = self._received_bytes - self._complete_bytes
        beginning = len(data) - partial_bytes
        # A message that begins in the last read of another one has yet to wait for its turn.
        is_first = self._partial_since == _NEVER
        place_of(self.transport).expects_remainder = partial_bytes > 0 and (is_first or not completed)
        if not partial_bytes:
            self._partial_since = _NEVER
        elif completed or self._partial_since == _NEVER:
            self._partial_since = self._clock.seconds()
            self._objects = ObjectWeight()
            head = data[beginning : beginning + _HEAD_BYTES]
            self.partial_head = head if type(head) is bytes else bytes(head)
            if self._partial_timer is None:
                self._check_partial()
        elif len(self.partial_head) < _HEAD_BYTES:
            self.partial_head += bytes(data[: _HEAD_BYTES - len(self.partial_head)])
        if partial_bytes and self._silence is not None:
            self._partial_since = self._clock.seconds()  # a large entry has to arrive, however slow the link is
        object_bytes = 0
        if partial_bytes and self.weighs_objects:
            self._objects.add(data, max(beginning, 0))
            object_bytes = self._objects.size_bytes if self._objects.size_bytes > UNCOUNTED_BYTES else 0
        if self._has_large_buffer or object_bytes:
            if completed and self.releases_buffers:
                self._reset_unpacker(data[beginning:])
            size_bytes = partial_bytes if partial_bytes > UNCOUNTED_BYTES else 0
            self._has_large_buffer = bool(size_bytes or object_bytes)
            self.partial_changed(size_bytes, object_bytes)

    def _reset_unpacker(self, partial: bytes | memoryview) -> None:
        """Release the unpacker's buffer; a new unpacker starts with the bytes of a partial message."""
        self._unpacker = None
        if partial:
            self._unpacker = make_unpacker(self._limits)
            self._unpacker.feed(partial)
        self._received_bytes, self._complete_bytes = len(partial), 0
        self._unterminated = _NOTHING

    def _check_partial(self) -> None:
        self._partial_timer = None
        if self._partial_since == _NEVER or self.reading_paused:
            return
        remaining = self._partial_since + self._limits.partial_message_seconds - self._clock.seconds()
        if remaining > 0:
            self._partial_timer = self._clock.callLater(remaining, self._check_partial)
        else:
            self.violation(f"a message was still incomplete after {self._limits.partial_message_seconds} s")

    # -- flow control ------------------------------------------------------------------------------------------------

    def ignore_input(self) -> None:
        """Discard the partial message and all further input; messages can still be sent.

        The input is still read, since closing with unread input would reset the connection.
        """
        self._ignores_input = True
        self._has_large_buffer = False
        self._partial_since = _NEVER
        self._reset_unpacker(b"")

    def pause_reading(self) -> None:
        """Stop reading until :meth:`resume_reading`."""
        if not self.reading_paused and not self.closing:
            self.reading_paused = True
            self.transport.pauseProducing()

    def resume_reading(self) -> None:
        """Continue reading. The time limit of a partial message starts again, since the pause was not the sender's."""
        if not self.reading_paused or self.closing:
            return
        self.reading_paused = False
        if self._partial_since != _NEVER:
            self._partial_since = self._clock.seconds()
            if self._partial_timer is None:
                self._check_partial()
        self.transport.resumeProducing()

    def pauseProducing(self) -> None:
        """The transport's buffer is full; called by Twisted."""
        self.output_paused = True
        self.output_blocked()

    def resumeProducing(self) -> None:
        """The transport has sent everything; called by Twisted."""
        if self.output_paused:
            self.output_paused = False
            self.output_drained()

    def stopProducing(self) -> None:
        """Do nothing; ``connectionLost`` follows. Called by Twisted."""
