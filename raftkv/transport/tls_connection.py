"""TLS on one connection: a protocol for the socket's transport, and a transport for the protocol above it.

It uses Python's ``ssl``, whose calls cost a fraction of those of Twisted's TLS. It holds back at most one small write,
so the flow control of the socket's transport applies unchanged. The caller provides the context, and judges the
certificate.
"""

import ssl
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from typing import Any, Final

from twisted.internet.protocol import Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.common.tls import ssl_problem
from raftkv.transport.scheduler import Scheduler, place_of
from raftkv.transport.sending import abort_at_once, send_at_once

_RECORD_BYTES: Final = 16 * 1024  # most plain text in one record
_SLICE_BYTES: Final = 4 * _RECORD_BYTES  # encrypted at once, since a memory BIO keeps its largest size
_BATCHED_BYTES: Final = 4096  # largest read or write that waits for its batch; no limit of a port counts these
_SOCKET_METHODS: Final = (
    *("getPeer", "getHost", "getHandle"),
    *("registerProducer", "unregisterProducer", "pauseProducing", "resumeProducing", "stopProducing"),
)


class TlsRefusal(Exception):
    """A TLS connection was not established, or may not continue; the message is the reason."""


class TlsConnection(Protocol):
    """One side of a TLS connection. Subclasses call :meth:`begin_handshake`, and connect :attr:`protocol`.

    :ivar protocol: receives the decrypted data.
    :ivar session: ``None`` before the handshake begins.
    :ivar is_open: whether the handshake has succeeded.
    :ivar error: with which OpenSSL has ended the connection.
    :ivar batch: processes small reads and writes later in the turn; ``None`` for at once.
    :ivar unchecked: while it contains this connection, :meth:`check` is called before data is passed on.
    :ivar disconnecting: whether further input and output is discarded.
    """

    transport: Any

    def __init__(self) -> None:
        self.protocol: Any = None
        self.session: Any = None
        self._decrypt: Any = None
        self._encrypt: Any = None
        self.batch: TlsBatch | None = None
        self.unchecked: Container[TlsConnection] = ()
        self._held = b""
        self._has_ended = False
        self.is_open = False
        self.error: ssl.SSLError | None = None
        self.disconnecting = False
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()

    # -- for subclasses -----------------------------------------------------------------------------------------------

    def begin_handshake(
        self, context: ssl.SSLContext, received: bytes = b"", *, server_side: bool = False, host: str | None = None
    ) -> None:
        """Begin the handshake.

        :param host: the name that the server's certificate must have, if the context checks it.
        """
        self.session = context.wrap_bio(self._incoming, self._outgoing, server_side, host)
        inner = getattr(self.session, "_sslobj", self.session)  # saves a Python call in each read and write
        self._decrypt, self._encrypt = inner.read, inner.write
        self._continue_handshake(received)

    def received_before_open(self, data: bytes) -> None:
        """Handle input until the handshake has succeeded."""
        self._continue_handshake(data)

    def write_before_open(self, data: bytes) -> None:
        """Handle output until the handshake has succeeded; by default it is discarded."""

    def handshake_done(self) -> None:
        """Called before any data is passed on.

        :raises TlsRefusal: the certificate is not accepted.
        """
        raise NotImplementedError

    def tls_failed(self, reason: str) -> None:
        """Called before the connection is aborted, during the handshake or after it."""
        raise NotImplementedError

    def check(self) -> None:
        """Call :meth:`fail` if the certificate is not accepted any more."""
        raise NotImplementedError

    def refuse(self, reason: str) -> None:
        """End a connection whose handshake has failed, or whose certificate :meth:`handshake_done` has refused."""
        self.fail(reason)

    def fail(self, reason: str) -> None:
        """Send the alert of TLS, if there is one, and abort."""
        self._held = b""
        if not self.disconnecting:
            self._flush()
            self.tls_failed(reason)
        self.abortConnection()

    # -- as the protocol of the socket --------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Offer the methods of the socket that TLS does not change; called by Twisted."""
        for name in _SOCKET_METHODS:  # __getattr__ would slow down every attribute of this class
            if hasattr(self.transport, name):
                setattr(self, name, getattr(self.transport, name))

    def dataReceived(self, data: bytes) -> None:
        """Pass on all complete records in one call; called by Twisted."""
        if self in self.unchecked:
            self.check()
        if self.disconnecting:
            return
        if not self.is_open:
            self.received_before_open(data)
            return
        if (
            self._incoming.write(data) <= _BATCHED_BYTES
            and self.batch is not None
            and not self.batch.scheduler.is_serving
        ):
            self.batch.add(self.batch.readers, self)
        else:
            self._deliver(self._read_records())

    def _read_records(self) -> bytes:
        incoming, parts = self._incoming, []
        size_bytes = incoming.pending + 1  # enough, unless the record began earlier; small buffers are cheaper
        try:
            while part := self._decrypt(size_bytes):
                parts.append(part)
                if len(part) < size_bytes and not incoming.pending:
                    break  # saves the exception of another read
                size_bytes = _RECORD_BYTES + 1
            else:
                self._has_ended = True
        except ssl.SSLWantReadError:
            # Only the refusal of a renegotiation is written during a read. Nothing else would limit their number.
            self._has_ended = bool(self._outgoing.pending) and self.session.version() == "TLSv1.2"
            if not parts:  # a part of a record, or the end of the handshake without the request that has waited for it
                place_of(self.transport).expects_remainder = True
        except ssl.SSLError as error:
            self.error = error.with_traceback(None)
            self.fail(ssl_problem(error))
        return b"".join(parts)

    def _deliver(self, plain: bytes) -> None:
        if plain and not self.disconnecting:
            self.protocol.dataReceived(plain)
        if self._has_ended and not self.disconnecting:
            self.transport.unregisterProducer()  # a paused one would keep the socket open
            self.loseConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Report the end to the protocol; called by Twisted."""
        self.disconnecting = True
        protocol, self.protocol, self.session = self.protocol, None, None
        self._decrypt = self._encrypt = None  # frees OpenSSL's buffers before the next garbage collection
        if protocol is not None:
            protocol.connectionLost(reason)

    def _continue_handshake(self, data: bytes) -> None:
        self._incoming.write(data)
        try:
            self.session.do_handshake()
            self._flush()
            self.is_open = True
            self.handshake_done()
        except ssl.SSLWantReadError:
            self._flush()
            place_of(self.transport).expects_remainder = True
        except ssl.SSLError as error:
            self.error = error.with_traceback(None)
            self.refuse(ssl_problem(error))
        except TlsRefusal as refusal:
            self.refuse(str(refusal))
        else:
            self.dataReceived(b"")  # what arrived together with the handshake

    def _flush(self) -> None:
        if self._outgoing.pending:
            send_at_once(self.transport, self._outgoing.read())

    # -- as the transport of the protocol -----------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Encrypt and send."""
        if self in self.unchecked:
            self.check()
        if self.disconnecting:
            return
        if not self.is_open:
            self.write_before_open(data)
            return
        if self._held:
            data, self._held = self._held + data, b""
        elif self.batch is not None and len(data) <= _BATCHED_BYTES:
            self._held = data
            self.batch.add(self.batch.writers, self)
            return
        if 0 < len(data) <= _SLICE_BYTES:
            self._encrypt(data)
            send_at_once(self.transport, self._outgoing.read())
            return
        view, records = memoryview(data), []
        for start in range(0, len(data), _SLICE_BYTES):
            self._encrypt(view[start : start + _SLICE_BYTES])
            records.append(self._outgoing.read())
        send_at_once(self.transport, b"".join(records))

    def writeSequence(self, data: Iterable[bytes]) -> None:
        """Encrypt and send."""
        self.write(b"".join(data))

    def loseConnection(self) -> None:
        """Close after everything has been sent."""
        self._notify_close()
        self.transport.loseConnection()

    def loseWriteConnection(self) -> None:
        """End the output, and discard input until the other side closes."""
        self._notify_close()
        self.transport.loseWriteConnection()

    def abortConnection(self) -> None:
        """Close at once."""
        if self._held:
            self._encrypt_held()
            self._flush()
        self.disconnecting = True
        abort_at_once(self.transport)

    @property
    def bufferSize(self) -> int:
        """Unsent bytes at which the producer is paused."""
        return int(self.transport.bufferSize)

    @bufferSize.setter
    def bufferSize(self, size_bytes: int) -> None:
        self.transport.bufferSize = size_bytes

    def _encrypt_held(self) -> None:
        held, self._held = self._held, b""
        if held and not self.disconnecting:
            try:
                self._encrypt(held)
            except ssl.SSLError as error:
                self.fail(ssl_problem(error))

    def _notify_close(self) -> None:
        self._encrypt_held()
        was_open, self.disconnecting = self.is_open and not self.disconnecting, True
        if was_open:
            with suppress(ssl.SSLError):  # the other side's notification is not awaited
                self.session.unwrap()
            self._flush()


class TlsBatch:
    """Runs each step for all busy connections of a port before the next step: decrypt, serve, encrypt, send.

    Alternating between OpenSSL, the interpreter and the kernel for each small request doubles the cost of TLS.

    :param call_soon: calls a function before the reactor waits for events.
    :ivar scheduler: input that has waited in it is not batched, since it measures the work and reports the wait.
    """

    _log = Logger()

    def __init__(self, call_soon: Callable[[Callable[[], None]], object], scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.readers: dict[TlsConnection, None] = {}
        self.writers: dict[TlsConnection, None] = {}
        self._call_soon = call_soon
        self._is_due = False

    def add(self, queue: dict[TlsConnection, None], connection: TlsConnection) -> None:
        """Add a connection to ``readers`` or ``writers``."""
        queue[connection] = None
        if not self._is_due:
            self._is_due = True
            self._call_soon(self._run)

    def _run(self) -> None:
        readers, self.readers = self.readers, {}
        try:
            for connection, plain in [(each, each._read_records()) for each in readers if not each.disconnecting]:
                try:
                    connection._deliver(plain)
                except Exception:
                    self._abort(connection)
        finally:
            self._is_due = False
        writers, self.writers = self.writers, {}
        for connection in writers:
            connection._encrypt_held()
        for connection in writers:
            try:
                connection._flush()  # may pause its producer
            except Exception:
                self._abort(connection)

    def _abort(self, connection: TlsConnection) -> None:
        """Handle an error of a protocol as the reactor does, without affecting the other connections."""
        self._log.failure("error in the protocol of a TLS connection")
        connection.abortConnection()
