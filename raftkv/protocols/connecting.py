"""Outgoing connections that are dialed again after a failure, and listening ports that limit and close their
connections.

Twisted's ``ClientService`` is not used: it regards a connection as successful before the handshake, fails if a
connection is lost while it is being prepared, and logs every attempt.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Final

from twisted.internet import error
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import (
    IAddress,
    IDelayedCall,
    IListeningPort,
    IProtocol,
    IReactorTime,
    IStreamClientEndpoint,
    IStreamServerEndpoint,
)
from twisted.internet.protocol import Factory
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import NoLeader
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.framing import MessageLineReceiver


@dataclass(frozen=True, slots=True, kw_only=True)
class ReconnectPolicy:
    """The delays between attempts to connect, short at first, so that a restarted node is connected quickly.

    :ivar first_seconds: maximum delay after a good connection was lost.
    :ivar longest_seconds: maximum delay after any number of failures.
    :ivar factor: by which the maximum grows with each failure.
    """

    first_seconds: float = 0.05
    longest_seconds: float = 1.0
    factor: float = 1.6

    def delay_seconds(self, *, failures: int, random: Random) -> float:
        """Return the next delay: at least half of the maximum, and random, so that nodes do not dial at the same time.

        :param failures: successive failed attempts; 0 after a good connection was lost.
        """
        bound = min(self.first_seconds * self.factor ** min(failures, 64), self.longest_seconds)
        return bound * (0.5 + random.random() / 2)


class Unreachable(NoLeader):
    """A node could not be reached: the request was not sent, or it was a read without a response."""

    kind = "unreachable"
    fields = (("reason", str),)

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


def connection_problem(failure: Failure) -> str:
    """Return a short reason why a connection could not be established."""
    return next((words for kind, words in _PROBLEMS if failure.check(kind)), None) or failure.getErrorMessage()


_PROBLEMS: Final = (
    (error.ConnectionRefusedError, "connection refused"),
    (error.TimeoutError, "no answer"),
    (error.NoRouteError, "no route to the host"),
    (error.DNSLookupError, "the host name cannot be resolved"),
)


class ProtocolFactory(Factory):
    """Builds protocols by calling a function, and logs nothing."""

    noisy = False

    def __init__(self, build: Callable[[], MessageLineReceiver | None]) -> None:
        """Create a factory; if ``build`` returns ``None``, the connection is closed."""
        self._build = build

    def buildProtocol(self, addr: IAddress | None) -> MessageLineReceiver | None:
        """Return a protocol for a new connection; called by Twisted."""
        return self._build()


_NO_PROTOCOLS: Final = ProtocolFactory(lambda: None)


class Reconnector:
    """Keeps one outgoing connection open from :meth:`start` to :meth:`stop`, and dials again after it is lost."""

    def __init__(
        self,
        *,
        endpoint: IStreamClientEndpoint,
        clock: IReactorTime,
        random: Random,
        policy: ReconnectPolicy,
    ) -> None:
        """Create a reconnector; :meth:`start` dials.

        :param endpoint: should time out after about a second.
        """
        self._endpoint = endpoint
        self._factory = _NO_PROTOCOLS
        self._clock = clock
        self._random = random
        self._policy = policy
        self._running = False
        self._failures = 0
        self._dialed_at = 0.0
        self._attempt: Deferred[IProtocol] | None = None
        self._connection: MessageLineReceiver | None = None
        self._timer: IDelayedCall | None = None
        self._stop_waiters: list[Deferred[None]] = []

    def start(self, build: Callable[[], MessageLineReceiver]) -> None:
        """Dial, unless there is a connection or an attempt.

        :param build: creates the protocol for each attempt. :meth:`stop` drops it, since it refers to the caller.
        """
        self._running, self._factory = True, ProtocolFactory(build)
        if self._is_idle():
            self._dial()

    def retry_now(self) -> None:
        """Dial without waiting for the rest of the delay."""
        if self._timer is not None:
            self._timer.cancel()
            self._dial()

    def succeeded(self) -> None:
        """Reset the delays after a successful handshake."""
        self._failures = 0

    def stop(self) -> Deferred[None]:
        """Close the connection; fires after it is closed and no attempt is pending."""
        self._running, self._factory = False, _NO_PROTOCOLS
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._attempt is not None:
            self._attempt.cancel()
        if self._connection is not None:
            self._connection.close()
        if self._is_idle():
            return succeed(None)
        stopped: Deferred[None] = Deferred()
        self._stop_waiters.append(stopped)
        return stopped

    def _is_idle(self) -> bool:
        return self._attempt is None and self._connection is None and self._timer is None

    def _dial(self) -> None:
        self._timer = None
        # Counts as a failure until the handshake succeeds, so that the delays also grow if the peer refuses it.
        self._failures += 1
        self._dialed_at = self._clock.seconds()
        attempt = self._attempt = self._endpoint.connect(self._factory)
        attempt.addCallbacks(self._connected, self._failed)

    def _connected(self, protocol: IProtocol) -> None:
        self._attempt = None
        if not isinstance(protocol, MessageLineReceiver):
            raise TypeError(f"unexpected protocol {protocol!r}")
        self._connection = protocol
        protocol.when_closed(self._lost)
        if not self._running:
            protocol.close()

    def _failed(self, failure: Failure) -> None:
        self._attempt = None
        self._wait()

    def _lost(self) -> None:
        self._connection = None
        self._wait()

    def _wait(self) -> None:
        if self._running:
            delay = self._policy.delay_seconds(failures=self._failures, random=self._random)
            if self._failures:  # an attempt that has timed out has waited already
                delay = max(0.0, self._dialed_at + delay - self._clock.seconds())
            self._timer = self._clock.callLater(delay, self._dial)
            return
        waiters, self._stop_waiters = self._stop_waiters, []
        for waiter in waiters:
            waiter.callback(None)


class ListeningPort:
    """A listening port that limits its connections, and closes them when it stops."""

    _log = Logger()

    def __init__(
        self,
        *,
        endpoint: IStreamServerEndpoint,
        build: Callable[[], MessageLineReceiver | None],
        max_connections: int,
        warnings: RateLimitedLog,
    ) -> None:
        """Create a port; :meth:`start` opens it.

        :param build: creates the protocol for each connection; ``None`` closes the connection.
        :param max_connections: further ones are closed immediately, with a line in the log.
        """
        self._endpoint = endpoint
        self._build = build
        self.max_connections = max_connections
        self._warnings = warnings
        self._factory = ProtocolFactory(self._accept)
        self._listening: Deferred[IListeningPort] | None = None
        self._port: IListeningPort | None = None
        self._stop_waiter: Deferred[None] | None = None
        self.connections: dict[MessageLineReceiver, None] = {}  # ordered, so that a simulation can be repeated

    def start(self) -> None:
        """Listen.

        :raises twisted.internet.error.CannotListenError: the port cannot be opened. A later failure is logged.
        """
        failed: list[Failure] = []
        starting = True

        def not_listening(failure: Failure) -> None:
            if starting:
                failed.append(failure)
            elif not isinstance(failure.value, CancelledError):
                self._log.failure("cannot listen", failure)

        self._listening = self._endpoint.listen(self._factory)
        self._listening.addCallbacks(self._opened, not_listening)
        starting = False
        if failed:
            self._listening = None
            failed[0].raiseException()

    def address(self) -> IAddress | None:
        """Return the address of the open port, or ``None``."""
        return None if self._port is None else self._port.getHost()

    def stop(self, close: Callable[[MessageLineReceiver], None]) -> Deferred[None]:
        """Stop listening and close all connections; fires after the last one is closed.

        :param close: called with each connection, to close it now or later.
        """
        stopped: Deferred[None] = Deferred()
        listening, port = self._listening, self._port
        self._listening = self._port = None
        if listening is not None and port is None:
            listening.cancel()
        closed = succeed(None) if port is None else _stop_listening(port)
        closed.addCallback(lambda _: self._drain(close, stopped))
        closed.addErrback(stopped.errback)
        return stopped

    def _drain(self, close: Callable[[MessageLineReceiver], None], stopped: Deferred[None]) -> None:
        for connection in list(self.connections):
            close(connection)
        self._stop_waiter = stopped
        self._check_drained()

    def _accept(self) -> MessageLineReceiver | None:
        if len(self.connections) >= self.max_connections:
            self._warnings.warn("refused a connection: {limit} connections are open", limit=self.max_connections)
            return None
        connection = self._build()
        if connection is None:
            return None
        self.connections[connection] = None
        connection.when_closed(lambda: self._closed(connection))
        return connection

    def _closed(self, connection: MessageLineReceiver) -> None:
        del self.connections[connection]
        self._check_drained()

    def _check_drained(self) -> None:
        if self._stop_waiter is not None and not self.connections:
            stopped, self._stop_waiter = self._stop_waiter, None
            stopped.callback(None)

    def _opened(self, port: IListeningPort) -> None:
        self._port = port


def _stop_listening(port: IListeningPort) -> Deferred[None]:
    stopping = port.stopListening()
    return stopping if isinstance(stopping, Deferred) else succeed(None)
