"""State probes: a node with an empty data directory asks each peer whether it has any Raft state.

The probe goes to the peer's Raft port. The peer's response to the handshake is one message.
:mod:`raftkv.membership.founding` decides what follows from the responses.

A probe for a discovered address has no cluster id, and any node responds to it: also the asking node itself.
"""

from collections.abc import Callable
from types import NoneType
from typing import Any, Final

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime, IStreamClientEndpoint, IStreamServerEndpoint
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import ProtocolViolation
from raftkv.interfaces import FoundingReport, Identity, Standing
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.connecting import ListeningPort, ProtocolFactory, Unreachable
from raftkv.protocols.framing import FrameLimits, MessageLineReceiver
from raftkv.protocols.handshake import NOT_STARTED, HandshakeProtocol, Hello, Purpose, Refused

#: (STANDING, holds[, attempt, seen, promised[, encrypts]]), or (STANDING, holds, knows_address) of a member
STANDING: Final = 0
ANSWER_SECONDS: Final = 2.0  #: for which a silent node delays a round of probes
_MAX_CONNECTIONS: Final = 256


class ProbeRefused(Unreachable):
    """A server runs at the address, but one side has refused the handshake."""


def is_discovery_probe(hello: Hello) -> bool:
    """Return whether a connection only asks which node has this address."""
    return hello.purpose is Purpose.PROBE and not hello.identity.cluster_id


def send_state(connection: HandshakeProtocol, holds: bool | None, *more: object) -> None:
    """Respond to a state probe with the fields of a :class:`~raftkv.interfaces.Standing`, and close."""
    connection.send_message((STANDING, holds, *more))
    connection.close()


class StateProbe(HandshakeProtocol):
    """The connection of one state probe.

    :param peer: the member that has to respond; ``None`` for any node.
    :param done: called once, with the response or an error.
    """

    def __init__(
        self,
        *,
        peer: str | None,
        done: Callable[[Standing | Unreachable], None],
        identity: Identity,
        clock: IReactorTime,
        limits: FrameLimits,
        warnings: RateLimitedLog,
    ) -> None:
        super().__init__(
            identity=identity,
            dials_for=Purpose.PROBE,
            accepts=(Purpose.PROBE,),
            clock=clock,
            limits=limits,
            warnings=warnings,
        )
        self._peer = peer
        self._done = done
        self._error = Unreachable("the connection was lost")

    def check_peer(self, hello: Hello) -> None:
        """Refuse another node than the member."""
        if self._peer not in (None, hello.identity.node_id):
            raise Refused(f"it is {hello.identity.node_id!r}, not {self._peer!r}")

    def accepts_other_cluster(self, hello: Hello) -> bool:
        """Accept members of any cluster.

        This node derives its cluster id from ``raft.peers``, whose addresses may have changed since the cluster was
        founded.
        """
        return True

    def refused(self, reason: str) -> None:
        """Store the reason for the error."""
        self._error = ProbeRefused(reason)

    def handle_message(self, message: Any) -> None:
        """Handle the response."""
        types = tuple(map(type, message)) if type(message) is tuple else ()
        if types[:2] not in ((int, bool), (int, NoneType)) or message[0] != STANDING or self.peer_hello is None:
            raise ProtocolViolation("malformed response to a state probe")
        founding = FoundingReport()
        if types[2:5] == (int, str, str):
            encrypts = message[5] if types[5:6] == (bool,) else None
            founding = FoundingReport(attempt=message[2], seen=message[3], promised=message[4], encrypts=encrypts)
        identity, knows_address = self.peer_hello.identity, types[2:3] != (bool,) or message[2]
        self._end(Standing(identity=identity, holds=message[1], founding=founding, knows_address=knows_address))
        self.close()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Report an error if there was no response; called by Twisted."""
        super().connectionLost(reason)
        self._end(self._error)

    def _end(self, result: Standing | Unreachable) -> None:
        done, self._done = self._done, lambda _: None
        done(result)


def probe_state(
    endpoint: IStreamClientEndpoint,
    *,
    peer: str | None,
    identity: Identity,
    clock: IReactorTime,
    limits: FrameLimits,
    warnings: RateLimitedLog,
    timeout_seconds: float = ANSWER_SECONDS,
) -> Deferred[Standing]:
    """Ask a peer whether it has any Raft state.

    :return: fails with :exc:`~raftkv.protocols.connecting.Unreachable`.
    """
    connections: list[StateProbe] = []
    result: Deferred[Standing] = Deferred(lambda _: stop())

    def stop() -> None:
        attempt.cancel()
        for connection in connections:
            connection.abort()

    def done(outcome: Standing | Unreachable) -> None:
        if result.called:
            return
        if isinstance(outcome, Standing):
            result.callback(outcome)
        else:
            result.errback(outcome)

    def build() -> MessageLineReceiver:
        connection = StateProbe(peer=peer, done=done, identity=identity, clock=clock, limits=limits, warnings=warnings)
        connections.append(connection)
        return connection

    def too_late(outcome: object, seconds: float) -> Standing:
        raise Unreachable("no answer" if connections else "no connection or TLS handshake in time")

    attempt = endpoint.connect(ProtocolFactory(build))
    attempt.addErrback(lambda failure: done(Unreachable(failure.getErrorMessage())))
    return result.addTimeout(timeout_seconds, clock, too_late)


class EmptyNodeProtocol(HandshakeProtocol):
    """An incoming connection of a node with an empty data directory, which responds only to state probes."""

    founding: FoundingReport | None = None

    def accepts_other_cluster(self, hello: Hello) -> bool:
        """Leave members to :meth:`check_peer`. This node may yet join their cluster, so they need no alarm."""
        return hello.purpose is not Purpose.PROBE

    def check_peer(self, hello: Hello) -> None:
        """Refuse all other purposes."""
        if hello.identity.node_id == self._identity.node_id and not is_discovery_probe(hello):
            raise Refused(f"its name is {hello.identity.node_id!r}, which is this node's name")
        if hello.purpose is not Purpose.PROBE:
            raise Refused(f"{self._identity.node_id!r} {NOT_STARTED}")

    def handshake_done(self, hello: Hello) -> None:
        """Respond."""
        report = self.founding or FoundingReport()
        holds = None if report.abstains else False
        send_state(self, holds, report.attempt, report.seen, report.promised, report.encrypts)

    def handle_message(self, message: Any) -> None:
        """Refuse any further message."""
        raise ProtocolViolation("a message after a state probe")


class EmptyNodePort(Service):
    """The Raft port of a node with an empty data directory, until it founds or joins a cluster.

    :param identity: of this node.
    :param endpoint: listens on ``raft.bindAddr``.
    :param report: returns the progress of a node that founds its cluster by discovery.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        identity: Identity,
        endpoint: IStreamServerEndpoint,
        clock: IReactorTime,
        limits: FrameLimits,
        report: Callable[[], FoundingReport | None] = lambda: None,
    ) -> None:
        self._report = report
        self._identity = identity
        self._clock = clock
        self._limits = limits
        self._warnings = RateLimitedLog(self._log, clock.seconds)
        self._port = ListeningPort(
            endpoint=endpoint, build=self._build, max_connections=_MAX_CONNECTIONS, warnings=self._warnings
        )

    def startService(self) -> None:
        """Listen."""
        super().startService()
        self._port.start()

    def stopService(self) -> Deferred[None]:
        """Stop listening; fires after all connections are closed."""
        super().stopService()
        return self._port.stop(lambda connection: connection.abort())

    def _build(self) -> EmptyNodeProtocol:
        connection = EmptyNodeProtocol(
            identity=self._identity,
            dials_for=None,
            accepts=(Purpose.RAFT, Purpose.SNAPSHOT, Purpose.PROBE),
            clock=self._clock,
            limits=self._limits,
            warnings=self._warnings,
        )
        connection.founding = self._report()
        return connection
