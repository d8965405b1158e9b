"""Keeps a connection to the leader for the native client, and replaces it when it is lost or another node leads."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final
from weakref import WeakKeyDictionary

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.interfaces import IDelayedCall, IProtocol, IReactorTime, IStreamClientEndpoint
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.client.results import CertificateRefused, DifferentClusters, NotReached
from raftkv.client.routing.addresses import parse_rpc_address_or_none
from raftkv.client.routing.client_credentials import NO_CREDENTIALS, ClientCredentials
from raftkv.client.routing.discovered_route import LOOKUP_CHECK_SECONDS
from raftkv.client.routing.policy import RetryPolicy
from raftkv.client.routing.retry import worth_retrying
from raftkv.client.routing.route import NOT_VERIFIED, LateHandshakes, Refusals, Route
from raftkv.common.dialing.host_endpoint import HostEndpoint
from raftkv.common.dialing.host_names import LOOKUP_PENDING, NEW_OWNER
from raftkv.common.node_urls import COMPARISON_SECONDS, refusal_in_tests
from raftkv.common.tls import REFUSED
from raftkv.errors import AnonymousRefused, BadRequest, RaftKVError, Unauthenticated
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.connecting import ProtocolFactory
from raftkv.protocols.handshake import Purpose, client_identity
from raftkv.protocols.rpc_port.rpc_client import RpcClientProtocol
from raftkv.protocols.rpc_port.rpc_messages import RPC_LIMITS

LEADER_CHECK_SECONDS: Final = 1.0  #: how often the connected node is asked for the leader
_MAX_HOPS: Final = (
    3  # from a node to the leader that it names, before the current node is used although it does not lead
)


class LeaderConnector:
    """Keeps a connection, from the first call of :meth:`want` until :meth:`stop`.

    :param route: the addresses. It is updated with the leader that nodes report.
    :param connect: makes an endpoint for a ``host:port``, given the seconds for its TLS handshake.
    :param hosts: the latest endpoint for each address with a host name.
    :param ready: called with each connection that can be used.
    :param unreachable: called with ``NotReached`` when all addresses have failed; the connector keeps trying. Or with
        the error of a refused login or certificate, or of several clusters; then it waits for the next :meth:`want`.
    :ivar logins: for each connection, a number that differs if it may be that of another user.
    :ivar connection: the connection to use; ``None`` while there is none.
    :ivar address: of ``connection``.
    :ivar cluster_id: of the last node that completed the handshake; empty before.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        route: Route,
        policy: RetryPolicy,
        connect: Callable[[str, float], IStreamClientEndpoint],
        hosts: Mapping[str, HostEndpoint],
        credentials: ClientCredentials,
        reactor: IReactorTime,
        now: Callable[[], float],
        random: Random,
        ready: Callable[[RpcClientProtocol], None],
        unreachable: Callable[[RaftKVError], None],
    ) -> None:
        self.connection: RpcClientProtocol | None = None
        self.address = ""
        self.cluster_id = ""
        self.logins: WeakKeyDictionary[RpcClientProtocol, int] = WeakKeyDictionary()
        self._credentials = credentials
        self._secret: str | None = None  # kept until it is refused
        self._login_number = 0
        self._route = route
        self._policy = policy
        self._connect = connect
        self._hosts = hosts
        self._late = LateHandshakes()
        self._late_at = math.inf  # from then on, a failure of the current attempt counts as a time-out
        self._reactor = reactor
        self._now = now
        self._random = random
        self._announce = ready
        self._unreachable = unreachable
        self._warnings = RateLimitedLog(self._log, reactor.seconds)
        self._attempt: Deferred[IProtocol] | None = None
        self._connecting: RpcClientProtocol | None = (
            None  # connected; the handshake or the question for the leader is pending
        )
        self._comparisons: list[Deferred[IProtocol]] = []
        self._retired: set[RpcClientProtocol] = set()  # replaced, with pending responses
        self._alive: dict[RpcClientProtocol, Deferred[None]] = {}
        self._timer: IDelayedCall | None = None  # for the next attempt
        self._leader_check_timer: IDelayedCall | None = None
        self._comparison_timer: IDelayedCall | None = None
        self._members_timer: IDelayedCall | None = None
        self._failures = 0  # consecutive ones
        self._refusals = Refusals(route)
        self._refusal = ""  # the latest one, which says more than the failure of another address
        self._anonymous_refusal: AnonymousRefused | None = None  # reported if no other address works
        self._refused = 0  # certificates; each address of a name gets an attempt
        self._hops = 0
        self._stopped = False

    def want(self) -> None:
        """Start connecting, if there is no connection."""
        if not (self._stopped or self._is_connecting or self.connection is not None or self._timer is not None):
            self._connect_next()

    def leave(self, connection: RpcClientProtocol) -> None:
        """Replace a connection whose node cannot serve requests. Pending responses can still arrive."""
        if connection is self.connection and (
            self._avoid(self.address) or len(self._route.candidates(self._now(), prefer_leader=True)) > 1
        ):
            self._retire()
            self.want()

    def log_in_again(self, connection: RpcClientProtocol) -> bool:
        """Stop using a connection whose login has ended; return whether the next login can be a different one."""
        if not self._credentials.is_renewable:
            return False
        if self.logins[connection] == self._login_number:
            self._secret = None
        if connection is self.connection:
            self._retire()
        return True

    def stop(self) -> Deferred[None]:
        """Close all connections; fires once they are closed."""
        self._stopped = True
        for timer in (self._timer, self._leader_check_timer, self._comparison_timer, self._members_timer):
            if timer is not None:
                timer.cancel()
        self._timer = self._leader_check_timer = self._comparison_timer = self._members_timer = None
        self.connection = None
        if self._attempt is not None:
            self._attempt.cancel()
        for attempt in self._comparisons:
            if not attempt.called:  # the others have connections
                attempt.cancel()
        for connection in list(self._alive):
            connection.close()
        return gatherResults(list(self._alive.values())).addCallback(lambda _: None)

    # -- dialing -------------------------------------------------------------------------------------------------

    @property
    def _is_connecting(self) -> bool:
        return self._connecting is not None or self._attempt is not None

    def _connect_next(self) -> None:
        self._timer = None
        if not self._route.find_addresses(self._now()):
            self._timer = self._reactor.callLater(LOOKUP_CHECK_SECONDS, self._connect_next)
            return
        address = self._route.choose(self._now(), prefer_leader=True)
        seconds = self._policy.connect_timeout_seconds * self._late.factor(address, self._random)
        self._late_at = self._reactor.seconds() + seconds
        factory = ProtocolFactory(lambda: self._build(address, seconds))
        attempt = self._attempt = self._connect(address, seconds).connect(factory)
        attempt.addCallbacks(self._connected, self._not_connected, callbackArgs=(address,), errbackArgs=(address,))

    def _build(self, address: str, hello_seconds: float) -> RpcClientProtocol:
        self._connecting = self._protocol(lambda connection: self._handshake_done(connection, address), hello_seconds)
        return self._connecting

    def _protocol(self, ready: Callable[[RpcClientProtocol], None], hello_seconds: float) -> RpcClientProtocol:
        return RpcClientProtocol(
            identity=client_identity(),
            purpose=Purpose.CLIENT,
            ready=ready,
            clock=self._reactor,
            warnings=self._warnings,
            request_timeout_seconds=self._policy.attempt_timeout_seconds,
            # The kernel of a suspended node still accepts connections; only the handshake shows that the node runs.
            limits=replace(RPC_LIMITS, hello_seconds=hello_seconds),
        )

    def _compare(self, addresses: Sequence[str], done: Callable[[], None], *, compares: bool = True) -> None:
        """Ask addresses for their clusters. A given node that is down is compared when it is used."""
        pending, seconds = set(addresses), self._policy.connect_timeout_seconds
        self._comparisons = [attempt for attempt in self._comparisons if not attempt.called]

        def ended(_: object, address: str) -> None:
            pending.remove(address)
            if not pending:
                done()

        for address in addresses:
            greeted = partial(self._ask_for_history if compares else self._note_node, address)
            attempt = self._connect(address, seconds).connect(
                ProtocolFactory(partial(self._protocol, greeted, seconds))
            )
            self._comparisons.append(attempt)
            attempt.addCallback(self._track_until_closed, address).addBoth(ended, address)

    def _track_until_closed(self, protocol: IProtocol, address: str) -> Deferred[None]:
        closed: Deferred[None] = Deferred()
        self._track(protocol, address).when_closed(lambda: closed.callback(None))
        return closed

    def _note_node(self, address: str, connection: RpcClientProtocol) -> None:
        """Note the node in a hello. A removed one may still run beside a successor with the same ID."""
        node = connection.peer_hello and connection.peer_hello.identity
        self._route.reached(address, _history_of(connection), f"{node.node_id} {node.incarnation}" if node else None)
        connection.close()

    def _ask_for_history(self, address: str, connection: RpcClientProtocol) -> None:
        """Note whether the node has a leader. That needs a login, so the hello is enough for the client's history."""
        comparison, history, host = self._route.comparison, _history_of(connection), self._hosts.get(address)

        def answered(answer: Any) -> None:
            if not connection.closing:
                comparison.note(address, history, has_leader=isinstance(answer, dict) and bool(answer.get("leader")))
                connection.close()
                if comparison.refusal:
                    self._retire()

        def ask(_: object = None) -> None:
            connection.call("leader", {}, answered)

        if not self._route.is_given(address):
            self._note_node(address, connection)
        elif (history == self._route.history and not comparison.is_due) or (host and host.dialing.is_remembered):
            connection.close()  # a remembered IP address may have a new owner, who must not get the credentials
        elif self._secret is None:
            ask()
        else:
            connection.call("login", self._login_arguments(), ask, changes=False)

    def _use_after_comparison(self, connection: RpcClientProtocol, address: str) -> None:
        comparison = self._route.comparison

        def decide() -> None:
            if self._comparison_timer is not timer:
                return
            self._comparison_timer = None
            if timer.active():
                timer.cancel()
            comparison.end()
            if connection.closing or connection is not self._connecting:
                return
            if not comparison.refusal:
                self._use(connection, address)
                return
            self._connecting = None
            self._retire()
            connection.close()
            self._unreachable(DifferentClusters(comparison.refusal))

        if self._comparison_timer is not None:
            self._comparison_timer.cancel()  # its connection was lost
        timer = self._comparison_timer = self._reactor.callLater(COMPARISON_SECONDS, decide)
        self._compare(self._route.begin_comparison(), decide)

    def _connected(self, protocol: IProtocol, address: str) -> None:
        self._attempt = None
        self._track(protocol, address)

    def _track(self, protocol: IProtocol, address: str) -> RpcClientProtocol:
        if not isinstance(protocol, RpcClientProtocol):
            raise TypeError(f"expected the endpoint to connect our protocol, got {protocol!r}")
        self._alive[protocol] = Deferred()
        protocol.when_closed(lambda: self._lost(protocol, address))
        if self._stopped:
            protocol.close()
        return protocol

    def _not_connected(self, failure: Failure, address: str) -> None:
        self._attempt = self._connecting = None
        self._failed(address, failure.getErrorMessage())

    def _failed(self, address: str, reason: str) -> None:
        """Try the next address: immediately, or after a back-off if all have failed."""
        if self._stopped:
            return
        self._route.failed(address, self._now())
        self._avoid(address)
        self._hops = 0
        choices = host.dialing.address_count if (host := self._hosts.get(address)) else 1
        has_tried_all = self._failures // len(self._route.addresses) + 1 >= choices  # IP addresses of its name
        if self._reactor.seconds() >= self._late_at and has_tried_all:
            self._late.timed_out(address)
        self._late_at = math.inf
        if self.connection is not None:
            self._late.reset(self.address)
            return  # the current connection stays in use
        if address not in self._route.addresses:
            self._connect_next()  # another node forwards the requests
            return
        if REFUSED in reason:
            refusal = self._refusal = f"{address}: {reason[reason.index(REFUSED) :]}"
            self._refused += 1
            if self._refused >= choices and self._refusals.is_final(address, self._now()):
                self._forget_failures()
                self._unreachable(CertificateRefused(refusal))
                return
        self._failures += 1
        rounds, left = divmod(self._failures, len(self._route.addresses))
        if left:
            self._connect_next()
            return
        if error := self._anonymous_refusal:
            self._forget_failures()
            self._unreachable(error)
            return
        delay_seconds = 0.0 if reason == LOOKUP_PENDING else self._policy.backoff_seconds(rounds, self._random)
        self._timer = self._reactor.callLater(delay_seconds, self._connect_next)
        self._unreachable(NotReached(self._refusal or f"{address}: {reason}"))

    def _avoid(self, address: str) -> bool:
        """Prefer the other IP addresses of a host name to the last one; return whether there are any."""
        if host := self._hosts.get(address):
            host.dialing.avoid()
        return host is not None and host.dialing.address_count > 1

    def _forget_failures(self) -> None:
        self._failures, self._refused, self._refusals, self._refusal = 0, 0, Refusals(self._route), ""
        self._anonymous_refusal = None

    # -- a connection's life ---------------------------------------------------------------------------------------

    def _handshake_done(self, connection: RpcClientProtocol, address: str) -> None:
        if refusal := refusal_in_tests(f"rpc://{address}"):
            self._connecting = None
            connection.close()
            self._unreachable(BadRequest(refusal))
            return
        if self._route.history_to_verify(address) not in ("", _history_of(connection)):
            self._route.not_verified(address)
            connection.refusal = NOT_VERIFIED
            connection.close()
            return
        if host := self._hosts.get(address):
            dialing, history = host.dialing, _history_of(connection)
            if dialing.is_remembered and (dialing.cluster or self._route.history) not in ("", history):
                connection.refusal = NEW_OWNER
                connection.close()
                return
            dialing.found(history)
        if connection.peer_hello is not None:
            self.cluster_id = connection.peer_hello.identity.cluster_id
        if self._credentials == NO_CREDENTIALS:
            self._ask_for_leader(connection, address)
        else:
            self._log_in(connection, address, may_retry=self._credentials.is_function)

    def _log_in(self, connection: RpcClientProtocol, address: str, *, may_retry: bool) -> None:
        credentials = self._credentials

        def answered(answer: Any) -> None:
            if connection.closing or self._try_another(connection, answer):
                return
            if isinstance(answer, Unauthenticated):
                self._secret = None
            if not isinstance(answer, RaftKVError):
                self._ask_for_leader(connection, address)
            elif isinstance(answer, Unauthenticated) and may_retry:
                self._log_in(connection, address, may_retry=False)
            elif worth_retrying(answer):
                connection.refusal = str(answer)
                connection.close()
            else:
                self._connecting = None
                connection.close()
                self._unreachable(answer)

        if self._secret is None and credentials.has_secret:
            try:
                self._secret = credentials.secret()
            except Unauthenticated as error:
                answered(error)
                return
            self._login_number += 1
        self.logins[connection] = self._login_number
        connection.call("login", self._login_arguments(), answered, changes=False)

    def _try_another(self, connection: RpcClientProtocol, answer: Any) -> bool:
        """Close a new connection if its node lacks ``auth.anonymous``; return whether it does."""
        if not isinstance(answer, AnonymousRefused) or connection is self.connection:
            return False
        self._anonymous_refusal, connection.refusal = answer, str(answer)
        connection.close()
        return True

    def _login_arguments(self) -> dict[str, str]:
        credentials = self._credentials
        kind = "token" if credentials.user is None else "password"
        given = {"user": credentials.user, kind: self._secret, "namespace": credentials.namespace}
        return {name: value for name, value in given.items() if value is not None}

    def _ask_for_leader(self, connection: RpcClientProtocol, address: str) -> None:
        arguments = {"is_alone": True} if connection is not self.connection and self._route.needs_peers(address) else {}
        connection.call("leader", arguments, lambda answer: self._leader_reported(connection, address, answer))

    def _leader_reported(self, connection: RpcClientProtocol, address: str, answer: Any) -> None:
        """Handle the response of a node that was asked for the leader."""
        if self._stopped or connection.closing or connection in self._retired or self._try_another(connection, answer):
            return
        # If the leader has not completed a handshake, this connection is too costly to close before another attempt.
        elsewhere = self._learn(address, answer) and not self._late.get(self._route.preferred)
        if elsewhere and self._hops < _MAX_HOPS:
            if connection is not self.connection:
                self._connecting = None
                connection.close()
            if not self._is_connecting:
                self._hops += 1
                self._connect_next()  # the current connection stays in use until the new one is ready
        elif connection is not self.connection:
            (self._use_after_comparison if self._route.comparison.is_due else self._use)(connection, address)
        elif self._route.comparison.refusal:
            self._retire()

    def _use(self, connection: RpcClientProtocol, address: str) -> None:
        self._retire()
        self._hops = 0
        self._forget_failures()
        self._late.reset(address)
        self._late_at = math.inf
        self._connecting = None
        self.connection = connection
        self.address = address
        self._schedule_leader_check()
        self._announce(connection)

    def _learn(self, address: str, answer: Any) -> bool:
        """Note the leader that a node reports; return whether to connect to that one instead."""
        if not isinstance(answer, dict):
            return False  # use the node, although it does not report a leader
        leader, term, leads = answer.get("rpc_addr"), answer.get("term"), answer.get("is_leader")
        named = address if leads is True else parse_rpc_address_or_none(leader)
        history = str(answer.get("history_id") or "")  # the hello has none if it was sent before the first election
        listed = [*filter(None, map(parse_rpc_address_or_none, answer.get("rpc_addrs", ())))]
        route, members_id = self._route, " ".join(listed)
        route.heard(
            address, leader=named, term=term if isinstance(term, int) else 0, history=history, members_id=members_id
        )
        if route.members.is_outdated and route.members.id == members_id:
            route.list_members(listed, self._random)
        if seconds := route.members.plan_check(self._now(), self._random):
            if self._members_timer is not None:
                self._members_timer.cancel()
            self._members_timer = self._reactor.callLater(seconds, self._check_members)
        if answer.get("is_alone") is True and history:
            self._route.comparison.found_alone(address)
        self._compare(self._route.take_uncompared(), self._route.comparison.accept)
        return self._route.choose(self._now(), prefer_leader=True) == self._route.leader != address

    def _lost(self, connection: RpcClientProtocol, address: str) -> None:
        gone = self._alive.pop(connection)
        self._retired.discard(connection)
        reason = connection.refusal or "the connection was lost"
        if connection is self._connecting:
            self._connecting = None
            self._failed(address, reason)
        elif connection is self.connection:
            self.connection = None
            # The address has worked, so this does not count as a failed attempt; others are only tried first.
            if self._is_connecting:
                self._route.failed(address, self._now())
            else:
                self._failed(address, reason)
        gone.callback(None)

    def _retire(self) -> None:
        """Stop using the connection. It is closed once it has no pending responses."""
        connection, self.connection = self.connection, None
        if connection is not None:
            self._retired.add(connection)

    def _check_leader(self) -> None:
        """Ask the node for the leader, and close replaced connections."""
        self._leader_check_timer = None
        for connection in list(self._retired):
            if not connection.outstanding:
                connection.close()
        if self.connection is not None:
            self._hops = 0
            self._ask_for_leader(self.connection, self.address)
        if self._alive:
            self._schedule_leader_check()

    def _check_members(self) -> None:
        self._members_timer = None
        self._compare(self._route.unreached, lambda: None, compares=False)

    def _schedule_leader_check(self) -> None:
        if self._leader_check_timer is None:
            self._leader_check_timer = self._reactor.callLater(LEADER_CHECK_SECONDS, self._check_leader)


def _history_of(connection: RpcClientProtocol) -> str:
    """Return the history in the hello of a node; empty if it has none."""
    return "" if connection.peer_hello is None else connection.peer_hello.identity.history_id or ""
