"""The connections of an HTTP worker: to its clients, and to the node.

A worker decides nothing. Input that looks like one request for a single key is offered to the node as an operation; all
other input is relayed as bytes. The node has the state of each connection, with its time-outs and limits.
"""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, Final

from twisted.internet.interfaces import IDelayedCall, IHalfCloseableProtocol, IPushProducer, IReactorTime
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv import __version__
from raftkv.config import Limits, NodeConfig
from raftkv.daemon.workers.key_requests import KeyRequest, KeyRequestParser
from raftkv.daemon.workers.worker_link import INPUT_WINDOW_BYTES, LinkEnd
from raftkv.errors import ConfigurationError
from raftkv.transport.connection_facts import facts_of
from raftkv.transport.scheduler import Lane, place_of
from raftkv.transport.sending import abort_at_once, limit_silence, send_at_once, set_up_socket
from raftkv.web.http.exchange import JSON, STATUS_LINES, header_lines

BODY_WAIT_SECONDS: Final = 0.02  #: many clients send headers and body separately; a slower request is relayed

_LARGE_READ_BYTES: Final = 4096
_MAX_BATCH_REQUESTS: Final = 256
_MAX_BATCH_BYTES: Final = 256 * 1024
_JSON_LINES: Final = header_lines(JSON)


@implementer(IPushProducer, IHalfCloseableProtocol)
class ClientRelay(Protocol):
    """The connection of one client, after TLS. Its counterpart is :class:`~raftkv.daemon.workers.tunnels.Tunnel`."""

    transport: Any

    def __init__(self, link: LinkToNode, number: int) -> None:
        self._link = link
        self._number = number
        self._peer = ""  # its address and certificate; only connections with equal ones share a batch
        self._input = b""
        self._body_timer: IDelayedCall | None = None
        self._offered: tuple[KeyRequest, bytes] | None = None
        self._unconfirmed_bytes = 0
        self._is_reading = True
        self._has_input_ended = False
        self._is_choked = False
        self._owes_drained = False

    def connectionMade(self) -> None:
        self._link.connections[self._number] = self
        set_up_socket(self.transport)
        self.transport.registerProducer(self, True)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._cancel_timer()
        del self._link.connections[self._number]
        self._link.send("lost", self._number)

    # -- input --------------------------------------------------------------------------------------------------------

    def dataReceived(self, data: bytes) -> None:
        if not self._peer:
            facts = facts_of(self.transport)
            self._peer = repr(facts)
            self._link.send("facts", self._number, asdict(facts))
        self._input += data
        if self._offered is not None:
            self._choose_to_read()
            return
        parser = self._link.parser
        request = parser is not None and not self._is_choked and parser.parse(self._input)
        if request is False:
            if len(data) >= _LARGE_READ_BYTES:  # only the node knows where a request ends, and its window limits this
                place_of(self.transport).expects_remainder = True
            self._relay()
        elif request is True:
            place_of(self.transport).expects_remainder = True
            self._body_timer = self._body_timer or self._link.clock.callLater(BODY_WAIT_SECONDS, self._relay)
        else:
            if self._body_timer is not None:
                self._cancel_timer()
            data, self._input = self._input, b""
            self._offered = request, data
            self._link.offer(self._number, self._peer, request, len(data))

    def readConnectionLost(self) -> None:
        """Let the node close, so that a client such as ``nc`` still gets a response that is ready at once."""
        self._has_input_ended = True
        if self._offered is None:
            self._relay()

    def writeConnectionLost(self) -> None:
        """Nothing to do: the output is never closed alone."""

    def _relay(self) -> None:
        self._cancel_timer()
        data, self._input = self._input, b""
        if data:
            self._unconfirmed_bytes += len(data)
            self._link.send("input", self._number, data)
        if self._has_input_ended:
            self._link.send("end", self._number)
        self._choose_to_read()

    def _cancel_timer(self) -> None:
        timer, self._body_timer = self._body_timer, None
        if timer is not None and timer.active():
            timer.cancel()

    def _choose_to_read(self) -> None:
        is_waiting = self._offered is not None and bool(self._input)
        should_read = not is_waiting and self._unconfirmed_bytes <= INPUT_WINDOW_BYTES
        if should_read != self._is_reading and not self._has_input_ended:
            self._is_reading = should_read
            (self.transport.resumeProducing if should_read else self.transport.pauseProducing)()

    def on_confirm(self, size_bytes: int) -> None:
        """The node has processed or expects this much input, and wants more."""
        self._unconfirmed_bytes -= size_bytes
        self._choose_to_read()

    def on_lane(self, lane: int) -> None:
        """Let further input wait in the lane that the node has chosen for this connection."""
        place_of(self.transport).lane = Lane(lane)

    def on_probe(self) -> None:
        """The last request was a health check, so the next one may overtake the input of other connections."""
        place_of(self.transport).expects_probe = True

    # -- the node's reply to an offer ---------------------------------------------------------------------------------

    def on_answer(self, outcome: Any, common: bytes, staleness: bytes, closing: bytes, counted_bytes: int = 0) -> None:
        """Respond with a result or record, and with the node's header lines.

        :param common: the lines that all responses have. ``staleness`` and ``closing`` are one line each, or empty.
        :param counted_bytes: how much of the response the node counts as unread.
        """
        assert self._offered is not None
        status, headers, body = self._offered[0].render(outcome)
        lines = _JSON_LINES if headers is JSON else header_lines(headers)
        length = b"Content-Length: %d\r\n" % len(body)
        data = b"".join((STATUS_LINES[status], common, lines, staleness, length, closing, b"\r\n", body))
        send_at_once(self.transport, data)
        if self._is_choked:
            self._link.send("unread", self._number, len(data) - counted_bytes)
        self.on_answered()

    def on_answered(self) -> None:
        """The response has been written."""
        assert self._offered is not None
        del self._offered[0].render  # may refer to its request
        self._offered = None
        if self._input or self._has_input_ended:
            self._relay()

    def on_decline(self) -> None:
        """Relay the bytes of the request, since the node has not executed its operation."""
        assert self._offered is not None
        self._input = self._offered[1] + self._input
        self.on_answered()

    # -- output -------------------------------------------------------------------------------------------------------

    def on_output(self, data: bytes) -> None:
        send_at_once(self.transport, data)

    def on_drain(self) -> None:
        """Report when the client has caught up with the output so far."""
        self._owes_drained = self._is_choked
        if not self._is_choked:
            self._link.send("drained", self._number)

    def pauseProducing(self) -> None:
        self._is_choked = True
        limit_silence(self.transport, is_limited=False)

    def resumeProducing(self) -> None:
        self._is_choked = False
        limit_silence(self.transport, is_limited=True)
        if self._owes_drained:
            self.on_drain()

    def stopProducing(self) -> None:
        """Nothing to do: :meth:`connectionLost` follows."""

    def on_close(self) -> None:
        self.transport.unregisterProducer()  # a paused one would keep the socket open
        self.transport.loseConnection()

    def on_end(self) -> None:
        """Close at once, but without a reset, which would discard the output that the kernel has not sent yet."""
        self.transport.connectionLost(connectionDone)

    def on_abort(self) -> None:
        abort_at_once(self.transport)


class LinkToNode(LinkEnd[ClientRelay]):
    """The worker's end of the link. A subclass provides the clients' sockets, in ``on_adopt``.

    :ivar parser: ``None`` if all input is relayed.
    """

    def __init__(self, clock: IReactorTime) -> None:
        super().__init__(clock)
        self.parser: KeyRequestParser | None = None
        self._batches: dict[tuple[str, tuple[Any, ...], float], dict[int, object]] = {}  # by peer, kind and wait
        self._batched_bytes = self._max_bytes = self._max_requests = 0

    def abort(self, connection: ClientRelay) -> None:
        connection.on_abort()

    def configure(self, config: NodeConfig) -> None:
        """Use the node's settings."""
        limits = config.limits
        if config.http_access_log:
            self.parser = None
        elif self.parser is None or self.parser.limits != limits:  # a frozen parser is never freed
            self.parser = KeyRequestParser(limits)
        self.scheduler.max_wait_seconds = lambda: limits.max_queue_delay_seconds
        self._max_requests = min(_MAX_BATCH_REQUESTS, limits.max_combined_commands)
        self._max_bytes = min(_MAX_BATCH_BYTES, limits.max_batch_bytes)

    def on_configure(self, version: str, settings: dict[str, Any], limits: dict[str, Any]) -> None:
        if version != __version__:
            raise ConfigurationError(f"raftkv {__version__} is installed, but the node runs {version}; restart it")
        self._send_batches()  # were checked against the previous limits, so they must precede the confirmation
        self.configure(NodeConfig(data_dir="", limits=Limits(**limits), **settings))
        self.send("configured", 0)

    def on_ping(self) -> None:
        self.send("pong", 0)

    def offer(self, number: int, peer: str, request: KeyRequest, size_bytes: int) -> None:
        """Send the operation of a request in this turn, together with the others of its kind."""
        if self._batched_bytes + size_bytes > self._max_bytes:
            self._send_batches()
        self._batched_bytes += size_bytes
        waited_seconds = self.scheduler.waited_seconds and self.scheduler.count_request()
        key = peer, request.kind, waited_seconds and round(waited_seconds, 1)
        batch = self._batches.get(key)
        if batch is None:
            batch = self._batches[key] = {}
            self.flush_soon()
        batch[number] = request.operation
        if len(batch) >= self._max_requests:
            self._send_batches()

    def _send_batches(self) -> None:
        batches, self._batches, self._batched_bytes = self._batches, {}, 0
        for (_, kind, waited_seconds), batch in batches.items():
            self.send("batch", 0, kind, [*batch], [*batch.values()], waited_seconds)

    def flush(self) -> None:
        self._send_batches()
        super().flush()

    def on_answers(self, numbers: Sequence[int], outcomes: Sequence[Any], lines: tuple[bytes, bytes, bytes]) -> None:
        """Call :meth:`ClientRelay.on_answer` of several connections."""
        common, staleness, closing = lines
        for number, outcome in zip(numbers, outcomes, strict=True):
            if (relay := self.connections.get(number)) is not None:
                relay.on_answer(outcome, common, staleness, closing)
