"""The client side of a connection to an RPC port, for forwarded requests and for the native client.

Requests are pipelined, and those of one reactor turn are sent in one write. Each request calls back exactly once: with
its result, the node's error, a timeout, or the loss of the connection. For a write, the error says whether it may have
been applied. The owner dials the connection, and chooses the node.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from raftkv.errors import OutcomeUnknown, ProtocolViolation, RaftKVError, RequestTimeout, TooLarge
from raftkv.interfaces import Command, Consistency, Identity, Position
from raftkv.kvstore.callers import CallerRuns
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.connecting import Unreachable
from raftkv.protocols.framing import TERMINATOR, FrameLimits, pack
from raftkv.protocols.handshake import HandshakeProtocol, Hello, Purpose
from raftkv.protocols.rpc_port.rpc_errors import decode_error
from raftkv.protocols.rpc_port.rpc_messages import (
    CALL,
    CONSISTENCY_NUMBERS,
    ERROR,
    FORWARDED,
    GET,
    MAX_ITEMS,
    PING,
    POSITION,
    RESULT,
    RPC_LIMITS,
    WRITE,
)

#: Called once, with the result or the error. Writes and reads have a tuple with one element for each command or key.
Done = Callable[[Any], None]

_ANY_VALUE: Final = -1  # instead of the expected number of items in the response


class StaleRecords(tuple[Any, ...]):
    """The records of a stale read.

    :ivar staleness: maximum age of the state in seconds; ``None`` if the node does not know it.
    """

    staleness: float | None = None


class RpcClientProtocol(HandshakeProtocol):
    """A connection for requests. Requests fail immediately before :attr:`is_ready`."""

    def __init__(
        self,
        *,
        identity: Identity,
        purpose: Purpose,
        ready: Callable[[RpcClientProtocol], None],
        clock: IReactorTime,
        warnings: RateLimitedLog,
        request_timeout_seconds: float,
        limits: FrameLimits = RPC_LIMITS,
    ) -> None:
        """Create the protocol of one connection.

        :param identity: of this node, or :func:`raftkv.protocols.handshake.client_identity`.
        :param purpose: ``NODE`` or ``CLIENT``.
        :param ready: called once, after the handshake. ``when_closed`` reports the end.
        :param request_timeout_seconds: until a request fails with :exc:`~raftkv.errors.RequestTimeout`.
        """
        super().__init__(
            identity=identity,
            dials_for=purpose,
            accepts=(purpose,),
            clock=clock,
            limits=limits,
            warnings=warnings,
        )
        self.refusal = ""  # why one of the sides has refused the connection
        self.position = Position()  # of the other node, including all writes that it has answered
        self._ready = ready
        self.request_timeout_seconds = request_timeout_seconds
        # By request id, in the order of sending: done, time, whether it may change something, expected number of items.
        self._pending: dict[int, tuple[Done, float, bool, int]] = {}
        self._next_id = 0
        self._unsent_from = 0  # the first request that was not written to the transport
        self._now = 0.0  # when the first queued request was made
        self._last_heard = 0.0
        self._timeout_call: IDelayedCall | None = None
        self._last_requests: list[Callable[[], None]] = []
        self._is_flushing = False

    # -- requests ------------------------------------------------------------------------------------------------

    @property
    def is_ready(self) -> bool:
        """Whether requests can be sent."""
        return self.peer_hello is not None and not self.closing

    @property
    def outstanding(self) -> int:
        """The number of pending requests."""
        return len(self._pending)

    def write(
        self,
        commands: Sequence[Command],
        done: Done,
        *,
        forwarded: bool = False,
        callers: CallerRuns = (),
        term: int = 0,
    ) -> None:
        """Send commands that are replicated together.

        :param commands: 1 to ``MAX_ITEMS``.
        :param done: gets a tuple of results, or one error for all.
        :param forwarded: this node forwards the write, and the other one must not forward it again.
        :param callers: of a forwarded write.
        :param term: of a forwarded write; 0 for none.
        """
        if len(commands) > MAX_ITEMS:
            done(TooLarge(f"{len(commands)} commands in one request, at most {MAX_ITEMS} are allowed"))
            return
        optional = (callers, term) if term else (callers,) if callers else ()
        self._ask(WRITE, (commands, FORWARDED if forwarded else 0, *optional), done, changes=True, items=len(commands))

    def get(
        self, keys: Sequence[bytes], consistency: Consistency, done: Done, *, max_stale_seconds: float | None = None
    ) -> None:
        """Read records.

        :param keys: 1 to ``MAX_ITEMS``.
        :param max_stale_seconds: maximum age of the state for a stale read; rounded down to milliseconds.
        :param done: gets a tuple with a record or ``None`` for each key, for a stale read :class:`StaleRecords`; or the
            error.
        """
        if len(keys) > MAX_ITEMS:
            done(TooLarge(f"{len(keys)} keys in one request, at most {MAX_ITEMS} are allowed"))
            return
        rest: tuple[Any, ...] = (keys, CONSISTENCY_NUMBERS[consistency])
        if consistency == "stale":
            rest = (*rest, None if max_stale_seconds is None else int(max_stale_seconds * 1000))
        self._ask(GET, rest, done, changes=False, items=len(keys))

    def call(self, name: str, arguments: Mapping[str, Any], done: Done, *, changes: bool = True) -> None:
        """Send a CALL; ``done`` gets its value, with tuples for arrays, or the error.

        :param changes: whether the call may change something, so that its outcome is unknown if the connection is lost.
        """
        self._ask(CALL, (name, arguments), done, changes=changes, items=_ANY_VALUE)

    def ping(self, done: Done) -> None:
        """Check that the node responds; ``done`` gets ``None``, or the error."""
        self._ask(PING, (), done, changes=False, items=_ANY_VALUE)

    def before_flush(self, make_requests: Callable[[], None]) -> None:
        """Call a function just before the requests of this turn are sent, so that it can add some.

        :param make_requests: called once, also if the connection is lost.
        """
        self._last_requests.append(make_requests)
        if not self.closing:
            self._flush_later()
        elif self._lost:
            self._make_last_requests()

    def _flush_later(self) -> None:
        if self._flush_call is None and not self._is_flushing:
            self._now = self._clock.seconds()
            self._flush_call = self._clock.callLater(0, self._flush_turn)

    def _make_last_requests(self) -> None:
        makers, self._last_requests = self._last_requests, []
        for make_requests in makers:
            make_requests()

    def _ask(self, kind: int, rest: tuple[Any, ...], done: Done, *, changes: bool, items: int) -> None:
        if self.peer_hello is None or self.closing:
            done(Unreachable(self.refusal or f"not connected to {self.peer_name()}"))
            return
        request_id = self._next_id
        # Packed before anything is changed, since the caller may have passed a value that cannot be packed.
        frame = pack((kind, request_id, *rest))
        if len(frame) > self._limits.max_message_bytes:
            # The node would close the connection, and all pending requests would fail.
            done(TooLarge(f"the request has {len(frame)} bytes, at most {self._limits.max_message_bytes} are allowed"))
            return
        self._queue += (frame, TERMINATOR)
        self._flush_later()
        self._next_id = request_id + 1
        self._pending[request_id] = (done, self._now, changes, items)
        if self._timeout_call is None:
            self._timeout_call = self._clock.callLater(self.request_timeout_seconds, self._check_timeouts)

    def _write_queue(self) -> None:
        self._is_flushing = True
        try:
            while self._last_requests:  # a function may add further ones
                self._make_last_requests()
        finally:
            self._is_flushing = False
        if not self.closing:
            self._unsent_from = self._next_id
        super()._write_queue()

    # -- responses -----------------------------------------------------------------------------------------------

    def handshake_done(self, hello: Hello) -> None:
        """Report that requests can be sent."""
        self._ready(self)

    def refused(self, reason: str) -> None:
        """Store the reason for the errors of requests."""
        self.refusal = f"{self.peer_name()}: {reason}"

    def messages_received(self, messages: list[Any]) -> None:
        """Handle the responses of one read. Results, which are the most frequent, take a short path."""
        if self.peer_hello is None:
            super().messages_received(messages)
            return
        pending = self._pending
        for message in messages:
            if self.closing:
                return
            if type(message) is tuple and len(message) == 3:
                kind, request_id, value = message
                if type(kind) is int and kind == RESULT and type(request_id) is int and type(value) is tuple:
                    asked = pending.get(request_id)
                    if asked is not None and asked[3] == len(value):
                        del pending[request_id]
                        asked[0](value)
                        continue
            self.handle_message(message)

    def handle_message(self, message: Any) -> None:
        """Handle one response."""
        if type(message) is not tuple or len(message) < 3 or type(message[0]) is not int:
            raise ProtocolViolation("expected a response: an array that starts with its type")
        if message[0] == POSITION:
            if [*map(type, message)] != [int] * 4:
                raise ProtocolViolation("expected a position: index, term and revision")
            self.position = Position(*message[1:])
            return
        kind, request_id = message[0], message[1]
        if type(request_id) is not int or not 0 <= request_id < self._next_id:
            raise ProtocolViolation("a response to an unknown request")
        pending = self._pending.pop(request_id, None)
        if pending is None:
            return  # the request has timed out
        done, _, changes, items = pending
        if kind == RESULT and len(message) == 3:
            value = message[2]
            if items == _ANY_VALUE or (type(value) is tuple and len(value) == items):
                done(value)
                return
        elif kind == RESULT and len(message) == 4:
            records = _stale_records(message[2], message[3])
            if records is not None and len(records) == items:
                done(records)
                return
        elif kind == ERROR and len(message) == 6:
            error = _decode_or_none(message)
            if error is not None:
                done(error)
                return
        done(_lost(changes, "malformed response"))
        raise ProtocolViolation("malformed response")

    def read_finished(self) -> None:
        """Send the requests that the callbacks have made."""
        self._last_heard = self._clock.seconds()
        self.flush()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fail all pending requests; called by Twisted."""
        if self._timeout_call is not None:
            self._timeout_call.cancel()
            self._timeout_call = None
        self.closing = True
        pending, self._pending = self._pending, {}
        for request_id, (done, _, changes, _) in pending.items():
            sent = request_id < self._unsent_from
            done(_lost(changes and sent, f"the connection to {self.peer_name()} was lost"))
        super().connectionLost(reason)
        self._make_last_requests()

    # -- timeouts ------------------------------------------------------------------------------------------------

    def _check_timeouts(self) -> None:
        """Fail the requests that have timed out. One timer serves all requests, since they are in the order of
        sending."""
        self._timeout_call = None
        now = self._clock.seconds()
        expired: list[tuple[Done, bool]] = []
        oldest_sent = now
        for request_id, (done, sent, changes, _) in list(self._pending.items()):
            if sent + self.request_timeout_seconds > now:
                wait = sent + self.request_timeout_seconds - now
                self._timeout_call = self._clock.callLater(wait, self._check_timeouts)
                break
            del self._pending[request_id]
            oldest_sent = min(oldest_sent, sent)
            expired.append((done, changes))
        message = f"no response of {self.peer_name()} within {self.request_timeout_seconds} s"
        for done, changes in expired:
            done(RequestTimeout(message, "unknown" if changes else "not_applied"))
        if expired and self._last_heard <= oldest_sent:
            # Nothing was received since: the node may have failed without closing the connection, so dial again.
            self.abort()


def _lost(may_have_applied: bool, reason: str) -> RaftKVError:
    return OutcomeUnknown(f"{reason}; the request may have been applied") if may_have_applied else Unreachable(reason)


def _stale_records(records: Any, staleness_ms: Any) -> StaleRecords | None:
    if type(records) is not tuple or type(staleness_ms) not in (int, type(None)):
        return None
    answer = StaleRecords(records)
    answer.staleness = None if staleness_ms is None else staleness_ms / 1000
    return answer


def _decode_or_none(message: tuple[Any, ...]) -> RaftKVError | None:
    try:
        return decode_error(*message[2:])
    except ProtocolViolation:
        return None
