"""Endpoints that listen and dial as ``tls.mode`` requires at that moment.

The protocol of an accepted connection is connected at once, so that the limits of its port also count connections in
their handshake. It receives data only after the certificate was accepted.
"""

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, Literal

from twisted.internet.abstract import FileDescriptor
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import (
    IAddress,
    IListeningPort,
    IProtocol,
    IProtocolFactory,
    IStreamClientEndpoint,
    IStreamServerEndpoint,
)
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.common.tls import REFUSED
from raftkv.transport import wrongport
from raftkv.transport.connection_facts import OTHER_MACHINES_NEED_TLS, ConnectionFacts, socket_facts
from raftkv.transport.node_tls import NodeTls
from raftkv.transport.reactor_calls import reactor_calls
from raftkv.transport.scheduler import Lane, Place
from raftkv.transport.sending import has_peer_left, send_at_once, set_up_socket
from raftkv.transport.tls_connection import TlsBatch, TlsConnection, TlsRefusal

PortKind = Literal["raft", "rpc", "http"]

_ALERT, _HANDSHAKE = 21, 22  # first byte of a TLS record
_MSGPACK_ARRAYS: Final = range(0x90, 0xA0)
_TLS_REQUIRED: Final = "this port requires TLS (tls.mode)"


class NoTls(TlsRefusal):
    """The dialled port answered in plain text, or closed the connection without an answer."""


class CallingFactory(Factory):
    """Builds protocols with a function.

    :param name: of its port, in Twisted's log lines.
    """

    noisy = False

    def __init__(self, build: Callable[[IAddress | None], Protocol | None], name: str = "-") -> None:
        self._build = build
        self._name = name

    def logPrefix(self) -> str:
        return self._name

    def buildProtocol(self, addr: IAddress | None) -> Protocol | None:
        return self._build(addr)


class _NodeConnection(TlsConnection):
    """A connection of a node with a time limit for its handshake; :class:`NodeTls` checks it after each change."""

    def __init__(self, tls: NodeTls, *, needs_member: bool) -> None:
        super().__init__()
        self.connection_facts: ConnectionFacts | None = None
        self.unchecked = tls.unchecked
        self._tls = tls
        self._contexts = tls.contexts  # of the handshake; the files may change during it
        self._needs_member = needs_member

    def connectionMade(self) -> None:
        super().connectionMade()
        set_up_socket(self.transport)
        self._socket = socket_facts(self.transport)
        self._timer = self._tls.clock.callLater(self._tls.handshake_seconds, self._timed_out)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._cancel_timer()
        self._tls.encrypted.pop(self, None)
        self._tls.unchecked.discard(self)
        super().connectionLost(reason)

    def handshake_done(self) -> None:
        chain = self._contexts.chain_of(self.session)
        facts = self._tls.contexts.facts(chain, self._socket.host)
        if self._needs_member and not facts.has_member_certificate:
            got = f"that of {', '.join(facts.user_names)[:200]!r}" if facts.user_names else "none"
            raise TlsRefusal(f"expected the certificate of a member (tls.nodeName), got {got}")
        self._cancel_timer()
        self.connection_facts = replace(facts, is_own_address=self._socket.is_own_address, has_certificate=bool(chain))
        self._tls.encrypted[self] = chain, facts

    def check(self) -> None:
        self._tls.check(self)

    def tls_failed(self, reason: str) -> None:
        self._tls.log_refusal(self._socket.host, reason)

    def _timed_out(self) -> None:
        if self.session is None:  # such as a browser's spare connection, which is not worth a line in the log
            self.abortConnection()
        else:
            self.fail(f"no TLS handshake within {self._tls.handshake_seconds:g} seconds (limits.headerTimeout)")

    def _cancel_timer(self) -> None:
        if self._timer.active():
            self._timer.cancel()


# -- listening --------------------------------------------------------------------------------------------------------


@implementer(IStreamServerEndpoint)
class TlsListener:
    """One of the three ports of a node. It gives the sockets of clients their places in the scheduler."""

    def __init__(self, tls: NodeTls, endpoint: IStreamServerEndpoint, kind: PortKind) -> None:
        self._tls = tls
        self._endpoint = endpoint
        self._kind = kind
        # The other ports have few connections, which combine their messages themselves.
        calls = reactor_calls(tls.clock)
        self._batch = TlsBatch(calls.soon, calls.scheduler) if calls.is_ordered and kind == "http" else None
        self._scheduler = calls.scheduler

    def listen(self, protocolFactory: IProtocolFactory) -> Deferred[IListeningPort]:
        """Serve the port with a factory."""

        def build(address: Any) -> Protocol | None:
            protocol = protocolFactory.buildProtocol(address)
            if protocol is None:
                return None
            if not self._tls.is_on:
                return _PlainConnection(self._tls, protocol, self._kind)
            connection = _AcceptedConnection(self._tls, protocol, self._kind, self._queue_handshake)
            connection.batch = self._batch
            return connection

        listening = self._endpoint.listen(CallingFactory(build, f"{self._kind} port"))
        return listening if self._kind == "raft" else listening.addCallback(pace_arrivals)

    def _queue_handshake(self, begin: Callable[[], None]) -> None:
        # Also those of members wait, since anybody can begin one. But they do not wait for those of clients.
        self._scheduler.add(begin, Lane.RENEWALS if self._kind == "raft" else Lane.ARRIVALS)


def pace_arrivals(port: Any) -> Any:
    """Let a listening port wait for the handshakes of its earlier connections, and return it.

    Further clients then wait in the kernel's backlog, where the node's time limit has not begun.
    """
    if isinstance(port, FileDescriptor):
        port.place = Place(Lane.ARRIVALS)  # type: ignore[attr-defined]  # for the node's reactor
    return port


def _lane_on(kind: PortKind, lane: Lane) -> Lane | None:
    return None if kind == "raft" else lane


class _PlainConnection(Protocol):
    """Registers a connection of a node without TLS, and leaves it to its protocol, so that it costs nothing more.

    It stays in between only to refuse another machine. The HTTP port does that by itself, as health checks are public.
    """

    transport: Any

    def __init__(self, tls: NodeTls, protocol: IProtocol, kind: PortKind) -> None:
        self._tls = tls
        self._protocol = protocol
        self._kind = kind

    def makeConnection(self, transport: Any) -> None:
        self._tls.plain.add(transport)
        self.transport = transport
        transport.connection_facts = socket_facts(transport)
        if self._kind == "http" or not self._tls.refuses(transport.connection_facts):
            transport.protocol = self._protocol
        transport.place = Place(_lane_on(self._kind, Lane.REQUESTS))
        self._protocol.makeConnection(transport)

    def dataReceived(self, data: bytes) -> None:
        self._tls.log_refusal(self.transport.connection_facts.host, OTHER_MACHINES_NEED_TLS)
        self.transport.write(_tls_required(data, OTHER_MACHINES_NEED_TLS))
        self.transport.loseConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._protocol.connectionLost(reason)


class _AcceptedConnection(_NodeConnection):
    """An incoming connection, whose first byte shows whether it uses TLS."""

    def __init__(
        self, tls: NodeTls, protocol: IProtocol, kind: PortKind, queue: Callable[[Callable[[], None]], None]
    ) -> None:
        super().__init__(tls, needs_member=kind == "raft")
        self.protocol = protocol
        self._kind = kind
        self._queue = queue
        self._is_plain = False
        self.place = Place(_lane_on(kind, Lane.ARRIVALS))

    def connectionMade(self) -> None:
        super().connectionMade()
        self.transport.place = self.place
        self.protocol.makeConnection(self)

    def received_before_open(self, data: bytes) -> None:
        if self._is_plain:
            self.protocol.dataReceived(data)
        elif self.session is not None:
            super().received_before_open(data)
        elif data[0] == _HANDSHAKE:
            self.transport.pauseProducing()
            self._queue(lambda: self._begin(data))
        elif self._tls.is_required:
            self._refuse_plain_text(data)
        else:
            self._is_plain = True
            self.connection_facts = self.transport.connection_facts = self._socket
            self.place.lane = _lane_on(self._kind, Lane.REQUESTS)
            self._cancel_timer()
            self._tls.plain.add(self.transport)
            self.protocol.dataReceived(data)

    def handshake_done(self) -> None:
        super().handshake_done()
        self.place.lane = _lane_on(self._kind, Lane.REQUESTS)

    def write_before_open(self, data: bytes) -> None:
        if self._is_plain:
            send_at_once(self.transport, data)

    def refuse(self, reason: str) -> None:
        """Send the reason to a client. The timer closes the connection if the client does not.

        With TLS 1.3 the client is sending its request already. A reset would reach it before it reads the reason.
        """
        if self._kind == "raft" or self.disconnecting:
            self.fail(reason)
            return
        self._flush()
        self.tls_failed(reason)
        if self.is_open and self._kind == "rpc":  # OpenSSL has accepted the certificate, so there is no alert
            self.write(wrongport.refusal(REFUSED + reason))
        elif self.is_open and self.session.selected_alpn_protocol() != "h2":
            self.write(_http_error(b"401 Unauthorized", "unauthenticated", REFUSED + reason))
        self.loseWriteConnection()

    def _begin(self, data: bytes) -> None:
        if self.disconnecting:
            return
        if has_peer_left(self.transport):  # it has given up while it waited, and its next attempt is in the queue
            self.abortConnection()
        else:
            self.transport.resumeProducing()
            contexts = self._contexts
            self.begin_handshake(contexts.http if self._kind == "http" else contexts.listening, data, server_side=True)

    def _refuse_plain_text(self, data: bytes) -> None:
        """Answer in the client's protocol. The timer closes the connection if the client does not."""
        self.tls_failed(f"it speaks plain text, but {_TLS_REQUIRED}")
        advice = "use https:// instead of http://" if self._kind == "http" else "HTTP is served at httpAddr"
        self.transport.write(_tls_required(data, _TLS_REQUIRED, f"; {advice}"))
        self.loseWriteConnection()


def _tls_required(received: bytes, reason: str, http_advice: str = "") -> bytes:
    """Return the refusal of plain text, in the protocol of the received data."""
    if received[0] in _MSGPACK_ARRAYS:
        return wrongport.refusal(reason)
    return _http_error(b"400 Bad Request", "tls_required", reason + http_advice)


def _http_error(status: bytes, code: str, message: str) -> bytes:
    error = {"code": code, "message": message, "outcome": "not_applied"}
    body = json.dumps({"error": error}, separators=(",", ":")).encode() + b"\n"
    head = b"HTTP/1.1 %b\r\nContent-Type: application/json\r\nConnection: close\r\n" % status
    return head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


# -- dialing ----------------------------------------------------------------------------------------------------------


@implementer(IStreamClientEndpoint)
class MemberDialer:
    """Connects to a port of another member. With TLS, nothing is sent before that has shown a member's certificate."""

    def __init__(self, tls: NodeTls, endpoint: IStreamClientEndpoint) -> None:
        self._tls = tls
        self._endpoint = endpoint

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:
        """Connect; fails with :exc:`~raftkv.transport.tls_connection.TlsRefusal` or the error of the socket."""
        if not self._tls.is_on:
            return self._connect_plain(protocolFactory)

        def fall_back(failure: Failure) -> Deferred[IProtocol] | Failure:
            is_allowed = failure.check(NoTls) and not self._tls.is_required
            return self._connect_plain(protocolFactory) if is_allowed else failure

        factory = CallingFactory(lambda _: _DialledConnection(self._tls, protocolFactory))
        connecting: Deferred[Any] = self._endpoint.connect(factory)
        connecting.addCallback(lambda connection: connection.opened).addErrback(fall_back)
        return connecting

    def _connect_plain(self, factory: IProtocolFactory) -> Deferred[IProtocol]:
        def register(protocol: Any) -> Any:
            self._tls.plain.add(protocol.transport)
            facts = protocol.transport.connection_facts = socket_facts(protocol.transport)
            if self._tls.is_required:  # by a reload during the attempt
                protocol.transport.abortConnection()
            elif self._tls.refuses(facts):
                self._tls.log_refusal(facts.host, OTHER_MACHINES_NEED_TLS)
                protocol.transport.abortConnection()
            return protocol

        return self._endpoint.connect(factory).addCallback(register)


class _DialledConnection(_NodeConnection):
    """An outgoing connection.

    :ivar opened: fires with the protocol after the handshake.
    """

    def __init__(self, tls: NodeTls, factory: IProtocolFactory) -> None:
        super().__init__(tls, needs_member=True)
        self.opened: Deferred[IProtocol] = Deferred(lambda _: self.abortConnection())
        self._factory = factory
        self._speaks_tls = False

    def connectionMade(self) -> None:
        super().connectionMade()
        self.begin_handshake(self._contexts.dialing)

    def received_before_open(self, data: bytes) -> None:
        self._speaks_tls = self._speaks_tls or data[0] in (_ALERT, _HANDSHAKE)
        if self._speaks_tls:
            super().received_before_open(data)
        else:
            self.abortConnection()
            self.opened.errback(NoTls("it does not speak TLS (tls.dir)"))

    def handshake_done(self) -> None:
        super().handshake_done()
        self.protocol = self._factory.buildProtocol(self.transport.getPeer())
        if self.protocol is None:
            raise TlsRefusal("the connection is not needed any more")
        self.protocol.makeConnection(self)
        self.opened.callback(self.protocol)

    def tls_failed(self, reason: str) -> None:
        super().tls_failed(reason)
        if not self.opened.called:
            self.opened.errback(TlsRefusal(reason))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        if not self.opened.called:
            kind = TlsRefusal if self._speaks_tls else NoTls
            self.opened.errback(kind("it closed the connection during the TLS handshake"))
