"""gRPC on the HTTP port: a connection that began with the preface of HTTP/2.

:mod:`raftkv.web.http2` frames the bytes, and :mod:`raftkv.web.http.grpc_call` serves each call. This module adds the
limits on time and memory, and back-pressure.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from twisted.internet.interfaces import IDelayedCall, IPushProducer
from twisted.internet.protocol import Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.access.reads.turn_budget import TURN_SECONDS, TurnBudget
from raftkv.config import LIMIT_KEYS
from raftkv.etcd import etcd_errors as codes
from raftkv.etcd.etcd_api import EtcdApi
from raftkv.etcd.etcd_calls import CallContext
from raftkv.etcd.etcd_errors import EtcdError, server_error
from raftkv.etcd.etcd_messages import RANGE_STREAM
from raftkv.transport.connection_facts import facts_of
from raftkv.transport.memory_account import SHORTAGE
from raftkv.transport.scheduler import Lane, place_of
from raftkv.transport.sending import abort_at_once, limit_silence, send_at_once
from raftkv.web.http.grpc_call import STEP_BYTES, STOPPED, GrpcCall
from raftkv.web.http.http_connection import LINGER_SECONDS, NEXT_REQUEST_SECONDS, ConnectionSite
from raftkv.web.http2.http2_frames import FRAME_BYTES, Http2Code, Http2Error
from raftkv.web.http2.http2_session import OUTPUT_BYTES, Http2Session

OTHER_STREAMS: Final = 1000  #: that a connection may have, besides as many as ``limits.maxHTTPWatchers``
WRITES_AT_ONCE: Final = 2  #: of ``OUTPUT_BYTES`` each, before the other connections have their turn

_STALLED_SECONDS: Final = 1.0  # after this, a stream that is not read is the first to lose its memory
_FULL_READ_BYTES: Final = 32 * 1024  # after such a read, more input is probably waiting
_SHORT_READS: Final = 4  # in a row, after which none is
_PING_SECONDS: Final = 0.05
_MAX_PINGS: Final = 64  # without a reply
_FEW_RECORDS: Final = 8  # each may have a megabyte


@implementer(IPushProducer)
class GrpcConnection(Protocol):
    """The server's side of one HTTP/2 connection.

    Implements :class:`~raftkv.web.http.http_connection.SiteConnection` and
    :class:`~raftkv.web.http.grpc_call.CallHost`.

    It continues to read while the client is slow to read, so that a large range does not delay keepalives.

    :param turns: shared by all connections, to encode long responses.
    :param refusal: why the site does not serve this connection; empty if it does.
    :ivar deadline: when :meth:`expire` is called. Any activity sets it to 0, and that call finds the next one.
    """

    _log = Logger()

    def __init__(self, site: ConnectionSite, etcd: EtcdApi, turns: TurnBudget, refusal: str) -> None:
        self._site = site
        self._refusal = refusal
        self.api = site.api
        self._seconds = site.api.seconds
        self.etcd = etcd
        self.turns = turns
        self.limits = site.api.limits
        now_seconds = self.received_seconds = self._active_seconds = self._seconds()
        self.session = Http2Session(
            partial(GrpcCall, self),
            max_streams=self.limits.http_watchers + OTHER_STREAMS,
            max_header_bytes=self.limits.max_header_bytes,
            now_seconds=now_seconds,
        )
        self._calls = cast(dict[int, GrpcCall], self.session.streams)
        self._next_turn: IDelayedCall | None = None
        self.deadline: float | None = 0.0
        self.refuses_waits = False
        self.is_closed = False
        # input
        self.incomplete_bytes = 0
        self.interrupted: GrpcCall | None = None
        self.postponed: Callable[[], None] | None = None
        self._postponed_count = 0  # calls since its step entered their lane; 0 without a step
        self._counted_bytes = 0  # in the total of the site
        self._is_reading = True
        self.waited_seconds = 0.0
        self._next_ping: float | None = None  # while input waits
        self._short_reads = 0
        # output
        self.encoded_bytes = 0
        self.records_at_once = _FEW_RECORDS
        self.is_choked = False
        self._will_flush = False
        self._resumable: dict[GrpcCall, None] = {}
        self._dropped: list[Callable[[], None]] = []  # stop the calls whose output was dropped
        self._choked_bytes = 0  # in the transport
        self._unread_since: float | None = None
        self._dequeued_bytes = 0  # of the session at that time

    # -- the transport ------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Take over a transport on which data has arrived, so that the facts of TLS are known."""
        self._tcp = cast(Any, self.transport)  # see HttpConnection
        self._tcp.registerProducer(self, True)
        self.place = place_of(self._tcp)
        self.last_context = CallContext(peer=facts_of(self._tcp), is_binary=True)
        if self._refusal:
            self._reject(Http2Error(Http2Code.ENHANCE_YOUR_CALM, self._refusal))
        elif self._site.is_stopping:
            self.announce_stop()
            self.close_if_idle()

    def dataReceived(self, data: bytes) -> None:
        if self.is_closed:
            return
        self.deadline = 0.0
        self.received_seconds = self._seconds()
        self.waited_seconds = self.received_seconds - self.session.pings[0] if self.session.pings else 0.0
        self._will_flush = True
        try:
            if self.interrupted is not None:
                call, self.interrupted = self.interrupted, None
                call.read_input()
            self.session.receive(data, self.received_seconds)
            if self.incomplete_bytes or self._counted_bytes or self.session.input_bytes:
                self._limit_input()
        except Http2Error as error:
            self._reject(error)
            return
        if self.session.is_paused or len(data) >= _FULL_READ_BYTES:
            self._measure_wait()
        elif self._next_ping is not None and data:
            self._short_reads += 1
            if self._short_reads == _SHORT_READS:
                self._next_ping = None
                self.session.pings.clear()
        self._flush()
        if self.session.is_paused or not self._is_reading:
            self._set_reading(not self.session.is_paused)
            self._schedule_turn()

    def _measure_wait(self) -> None:
        """Send pings while input waits. A request that is read before the reply to a ping is as old as that ping."""
        self._short_reads = 0
        if self._next_ping is None or self.received_seconds >= self._next_ping:
            if self._next_ping is not None and len(self.session.pings) < _MAX_PINGS:
                self.session.ping()
            self._next_ping = self.received_seconds + _PING_SECONDS

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Cancel all calls."""
        self._stop_serving()
        self._cancel_calls()
        self.session.take_output()  # frees it before the garbage collector finds this connection
        self.deadline = None
        self._site.remove_connection(self)

    def pauseProducing(self) -> None:
        """The transport's buffer is full: responses wait in the session."""
        self.is_choked = True
        limit_silence(self._tcp, is_limited=False)

    def resumeProducing(self) -> None:
        """The client has read everything."""
        self.is_choked = False
        self._choked_bytes = 0
        limit_silence(self._tcp, is_limited=True)
        self._forget_unread()
        self._flush()
        self.count_unread()  # of streams whose windows are closed

    def stopProducing(self) -> None:
        """Nothing to do: :meth:`connectionLost` follows."""

    # -- turns of the reactor -----------------------------------------------------------------------------------------

    def check_turn(self) -> None:
        """Leave the remaining input to the next turn if this one is used up: one read can hold 10,000 requests."""
        if self._seconds() - self.received_seconds > TURN_SECONDS:
            self.session.is_paused = True

    def postpone(self, begin: Callable[[], None]) -> None:
        """Let a call wait while keepalives are late, since reading it takes a fraction of the time of serving it.

        The next call of this connection ends the wait, so calls keep their order and do not pile up.
        """
        self.postponed = begin
        self._postponed_count += 1
        if self._postponed_count == 1:
            self.api.scheduler.add(self._take_step, Lane.POSTPONED)

    def _take_step(self) -> None:
        count, self._postponed_count = self._postponed_count, 0
        if count > 1 and self.postponed is not None:
            self.postpone(self.postponed)  # it has replaced the call that queued, so it has not given way yet
        else:
            self.begin_postponed()

    def begin_postponed(self) -> None:
        """Begin the call that waits, if there is one."""
        begin, self.postponed = self.postponed, None
        if begin is not None and not self.is_closed:
            begin()

    def flush_soon(self) -> None:
        """Send the output together with the other responses of this turn."""
        if not self._will_flush:
            self._will_flush = True
            if not self.etcd.at_turn_end(self._flush):
                self._schedule_turn()

    def resume_soon(self, call: GrpcCall) -> None:
        """Resume a stream in the next turn, so never within a call from the API."""
        self._resumable[call] = None
        self._schedule_turn()

    def _schedule_turn(self) -> None:
        if self._next_turn is None and not self.is_closed:
            self._next_turn = self._site.call_next_turn(self._take_turn)

    def _take_turn(self) -> None:
        self._next_turn = None
        self._stop_dropped()
        resumable, self._resumable = self._resumable, {}
        for call in resumable:
            call.resume()
        self.session.is_paused = False
        self.dataReceived(b"")

    def _set_reading(self, is_reading: bool) -> None:
        if is_reading != self._is_reading and not self.is_closed:
            self._is_reading = is_reading
            (self._tcp.resumeProducing if is_reading else self._tcp.pauseProducing)()

    # -- output -------------------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        self._will_flush = False
        self.flush()

    def flush(self) -> None:
        """Offer the output to the socket; the rest of a long one in later turns. This never calls the API."""
        writes = 0
        while not self.is_choked and not self.is_closed and (data := self.session.take_output()):
            send_at_once(self._tcp, data)
            writes += 1
            if self.is_choked:
                self._choked_bytes = len(data)
            elif len(data) < OUTPUT_BYTES:
                break
            elif writes == WRITES_AT_ONCE:
                self._schedule_turn()
                break
        if self.is_choked or self._unread_since is not None:
            self.count_unread()

    def report(self, route: str, status: int, started: float, size_bytes: int, is_stream: bool) -> float:
        """Count a finished call like a request to the gateway, with the HTTP status for its gRPC status.

        :return: the present time.
        """
        api = self.api
        now_seconds = self._active_seconds = self._seconds()
        if is_stream:  # its lifetime is no latency
            api.metrics.count(route, b"POST", status)
        else:
            api.metrics.record(route, b"POST", status, now_seconds - started)
        if api.access_log:
            self._log.info(
                "{peer} {route} {status} {size_bytes} {duration_seconds:.6f}",
                peer=self.last_context.peer.host,
                route=f"POST {route}",
                status=status,
                size_bytes=size_bytes,
                duration_seconds=now_seconds - started,
            )
        return now_seconds

    # -- limits -------------------------------------------------------------------------------------------------------

    def count_unread(self) -> None:
        """Count the waiting output in the total of the site, which may abort this connection or another one."""
        size_bytes = 0 if self.is_closed else self.session.unsent_bytes + self.encoded_bytes + self._choked_bytes
        self.records_at_once = 0 if size_bytes > STEP_BYTES else _FEW_RECORDS
        # A window of a few bytes now and then is no progress.
        if not size_bytes or self.session.dequeued_bytes - self._dequeued_bytes >= FRAME_BYTES:
            self._forget_unread()
        if size_bytes:
            if self._unread_since is None:
                self._unread_since, self.deadline = self._seconds(), 0.0
            self._site.unread.update(self, size_bytes)

    def free_output(self) -> None:
        """Give up memory, since the limit of the site is exceeded: end the calls that are not read, or else the streams
        that lag, which clients resume. Only without any is the connection aborted.
        """
        now_seconds = self._seconds()
        queued = [call for call in self._calls.values() if call.queue is not None]
        stalled = [call for call in queued if call.stalled_seconds(now_seconds) >= _STALLED_SECONDS]
        if calls := stalled or [call for call in queued if call.is_stream]:
            self._drop_output(calls)
        else:
            self.abort()

    def _drop_output(self, calls: list[GrpcCall]) -> None:
        # The API or the site's limit may be the caller, so the next turn stops the calls and counts the rest.
        self._dropped += filter(None, [call.drop_output() for call in calls])
        self._schedule_turn()

    def _stop_dropped(self) -> None:
        while self._dropped:
            self._dropped.pop()()

    def _forget_unread(self) -> None:
        self._unread_since = None
        self._dequeued_bytes = self.session.dequeued_bytes
        self._site.unread.update(self, 0)

    def _count_input(self) -> str:
        """Count the buffered input in the total of the site, and return the limit that it exceeds, if any."""
        before_bytes, self._counted_bytes = self._counted_bytes, self.incomplete_bytes + self.session.input_bytes
        return self._site.count_buffered(before_bytes, self._counted_bytes)

    def _limit_input(self) -> None:
        before_bytes = self._counted_bytes
        limit = self._count_input()
        if self._counted_bytes != before_bytes:  # if it has shrunk, the next request has yet to wait for its turn
            self.place.expects_remainder = self._counted_bytes > before_bytes and not self.session.is_paused
        if not limit:
            return
        reason, kept_bytes = f"incomplete requests exceed {limit}", 0
        if limit == SHORTAGE:  # ordinary clients reach it, so their older calls continue
            kept_bytes = before_bytes - self.session.input_bytes
        elif self._counted_bytes > self.limits.max_buffered_body_bytes // 2 or not self.incomplete_bytes:
            raise Http2Error(Http2Code.ENHANCE_YOUR_CALM, reason)
        # Others use most of the memory, so this client keeps its connection with its watches.
        for call in reversed([*self._calls.values()]):
            if self.incomplete_bytes <= kept_bytes:
                break
            if call.incomplete_since is not None or call.is_silent:
                call.fail(server_error(codes.RESOURCE_EXHAUSTED, "too many requests", reason))
        self._count_input()

    def expire(self) -> None:
        """Act on the time-outs that have passed. Clients enforce their deadlines precisely, so a second will do."""
        now_seconds = self._site.now_seconds
        if self.is_closed:
            if now_seconds >= self._active_seconds + LINGER_SECONDS:
                self.abort()
            return
        try:
            self._check_age(self.session.incomplete_since, "header_timeout_seconds", "the headers did not arrive")
            if self._unread_since is not None and not (self.is_choked or self.session.is_blocked):
                self._unread_since = now_seconds  # only single streams are not read
            self._check_age(self._unread_since, "idle_timeout_seconds", "responses were not read")
            for call in [*self._calls.values()]:
                if call.incomplete_since is not None:
                    self._check_age(call.incomplete_since, "body_timeout_seconds", "a message did not arrive")
                if call.deadline() <= now_seconds:
                    call.fail(EtcdError(codes.DEADLINE_EXCEEDED, "context deadline exceeded"))
        except Http2Error as error:
            self._reject(error)
            return
        if self._unread_since is not None:
            self._drop_stalled(now_seconds)
        if self.session.answer_held_ping():
            self._flush()
        if len(self._calls) >= self.session.max_streams:
            self._site.note_full(self.last_context.peer.host, self.session.max_streams)
        idle_seconds = NEXT_REQUEST_SECONDS if self.refuses_waits else self.limits.idle_timeout_seconds
        if now_seconds >= self._active_seconds + idle_seconds and self.is_idle:
            self.close()
        elif self._unread_since is None and not (self.is_closed or self.refuses_waits):
            self.deadline = self._next_deadline(now_seconds)

    def _next_deadline(self, now_seconds: float) -> float:
        """Return before which time no time-out can pass, unless input arrives or output waits."""
        calls = self._calls.values()
        if self.session.incomplete_since is not None or any(call.incomplete_since is not None for call in calls):
            return 0.0
        seconds = self.limits.idle_timeout_seconds
        idle_since = self._active_seconds if self._active_seconds + seconds > now_seconds else now_seconds
        return min([idle_since + seconds, *(call.deadline() for call in calls)])

    def _drop_stalled(self, now_seconds: float) -> None:
        """End the calls whose windows have stayed closed, except ``RangeStream``.

        gRPC's clients buffer megabytes, and reopen a window only after the program has used much of that. So a program
        that works on each record seems not to read. Its stream holds one part, and cannot be resumed like a watch.
        """
        seconds = self.limits.idle_timeout_seconds
        stalled = [call for call in self._calls.values() if call.stalled_seconds(now_seconds) >= seconds]
        if stalled := [call for call in stalled if call.route != RANGE_STREAM]:
            for route in sorted({call.route for call in stalled}):
                self._site.note_unread(self.host, route)
            self._drop_output(stalled)

    def _check_age(self, since: float | None, setting: str, what: str) -> None:
        if since is not None and self._site.now_seconds >= since + (seconds := getattr(self.limits, setting)):
            raise Http2Error(Http2Code.ENHANCE_YOUR_CALM, f"{what} within {seconds:g} seconds ({LIMIT_KEYS[setting]})")

    # -- closing ------------------------------------------------------------------------------------------------------

    @property
    def host(self) -> str:
        """The client's address."""
        return self.last_context.peer.host

    @property
    def spared_until(self) -> float:
        """Before this time, the next request may be on its way."""
        return self._active_seconds + NEXT_REQUEST_SECONDS

    @property
    def is_idle(self) -> bool:
        """Whether no request is served. Pings, and streams without any request, do not keep a connection open."""
        is_busy = self.is_closed or self.is_choked or self.place.is_waiting
        return not is_busy and all(call.is_silent for call in self._calls.values())

    def announce_stop(self) -> None:
        """Send the client to another node, but still accept the calls that are on their way.

        grpcio repeats a discarded call by itself. If it cannot connect then, a stream hangs beyond its deadline.
        """
        self.session.announce_end("the node is stopping")
        self._flush()

    def close_if_idle(self) -> None:
        """End watches and waits from now on, since the server is stopping. Reads and writes are answered."""
        if self.is_closed:
            return
        is_quiet = self.spared_until <= self._seconds()
        self.refuses_waits, self.deadline = True, 0.0
        for call in [*self._calls.values()]:
            if call.may_never_end:
                call.fail(STOPPED)
        self._flush()
        # A busy client closes the connection itself. Our close with unread input would reset it, and lose responses.
        if is_quiet and self.is_idle:
            self.close()

    def close(self) -> None:
        """Close an idle connection. Its client reconnects when it has a request."""
        if not self.session.is_going_away:
            self.session.go_away(Http2Code.NO_ERROR, "the connection is idle")
        self._flush()
        self._stop_serving()
        self._tcp.unregisterProducer()
        self._tcp.loseConnection()

    def _reject(self, error: Http2Error) -> None:
        """Report a violation, stop reading, and close after the client had time to read the reason."""
        self._site.note_violation(self.last_context.peer.host, str(error))
        self._cancel_calls()
        self.session.go_away(error.code, str(error))
        self._flush()
        self._set_reading(False)
        self._stop_serving()

    def abort(self) -> None:
        """Close at once. The API may be the caller, so :meth:`connectionLost` cancels the calls."""
        self._stop_serving()
        abort_at_once(self._tcp)

    def _stop_serving(self) -> None:
        self.is_closed = self.session.is_paused = True
        self.deadline = 0.0
        self._active_seconds = self._seconds()
        if self._next_turn is not None:
            self._next_turn.cancel()
            self._next_turn = None

    def _cancel_calls(self) -> None:
        self.session.close()
        self._stop_dropped()
        self._count_input()
