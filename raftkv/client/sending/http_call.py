"""One call of the HTTP clients, without any I/O: which request to send, and how to proceed after each attempt.

:class:`HTTPCall` combines the operation, its sequence number and the retries. The runner sends its requests, reports
the results, and follows its decisions. :class:`Core` has the state that all calls of a client share.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from random import Random, SystemRandom
from typing import Any, Final

from raftkv.client.operations import Operation
from raftkv.client.operations.answers import MAX_ANSWER_BYTES, Answer
from raftkv.client.operations.key_operations import in_json
from raftkv.client.operations.operation import RAW
from raftkv.client.results import CertificateRefused, ClientClosed, DifferentClusters, NotReached, UnexpectedAnswer
from raftkv.client.routing.addresses import leader_address, parse_addresses, split_namespace, url_of_socket
from raftkv.client.routing.client_credentials import NO_CREDENTIALS, ClientCredentials
from raftkv.client.routing.discovered_route import ClientSource, DiscoveredRoute
from raftkv.client.routing.policy import RetryPolicy
from raftkv.client.routing.retry import GiveUp, RetryAfter, RetryState, worth_retrying
from raftkv.client.routing.route import Route
from raftkv.client.routing.session import ClientSession, session_owner
from raftkv.common.node_urls import TEST_NODES, is_pytest, refusal_in_tests
from raftkv.common.tls import ClientTls
from raftkv.errors import (
    AnonymousRefused,
    BadRequest,
    KeyNotFound,
    NodeAlone,
    Outcome,
    OutcomeUnknown,
    RaftKVError,
    RequestTimeout,
    SequenceTooOld,
    Unauthenticated,
)

#: In a request, the history that the server has to show on the same connection before the request is sent.
HISTORY_HEADER: Final = "X-Raft-History"
#: In the first call to one of several addresses. A cluster of one refuses it, so no other cluster needs a round trip.
PEERS_HEADER: Final = "X-Raft-If-Peers"
#: Marks a request that may wait for a lock, and the health check during such a wait. Only the pool of connections reads
#: it; it is a header because nothing else passes through treq.
WAIT_HEADER: Final = "X-Raft-Wait"
WAIT_REQUEST, WAIT_CHECK = "request", "check"
#: Only for the pool: the limit of a TLS handshake as a multiple of ``connect_timeout``, unless that is 1.
HANDSHAKE_HEADER: Final = "X-Raft-Handshake"
# A short call's attempt lasts at least this many times the usual response time of writes; on a slow network none would
# succeed otherwise. TCP derives its retransmission time-out from the first round trip in the same way.
_RESPONSE_TIMES: Final = 3
_SMOOTHING: Final = 0.25  # the weight of the latest response time in the moving average
_ACCEPTED_SECONDS: Final = 1.0  # a request that has waited so long for a lock had a valid token at first
_FAILED_NODES: Final = 3  # the most that a cluster of seven survives
_RATE_LIMITS: Final = (429, 503)  # statuses of proxies; nginx uses the second. Smaller pages would need more requests.
_IN_NAMESPACES: Final = tuple(
    f"/v1/{name}" for name in ("kv", "get", "txn", "increment", "calls", "watch", "leases", "locks", "elections")
)

_leader_address = lru_cache(leader_address)  # each response names the same one


@dataclass(slots=True, kw_only=True)  # not frozen, which would take three times as long
class HTTPRequest:
    """A request to send.

    :ivar timeout_seconds: from connecting to the last byte of the response.
    """

    method: str
    url: str
    headers: Mapping[str, str] = field(repr=False)  # both can contain secrets
    body: bytes | None = field(repr=False)
    timeout_seconds: float


@dataclass(slots=True)
class Finished[T]:
    """The call succeeded."""

    value: T


class Core:
    """The state that all calls of a client share: addresses, sessions, credentials and time-outs.

    :param addresses: see :func:`parse_addresses`.
    :param follow_leader: see :class:`~raftkv.client.routing.route.Route`.
    :param random: for the back-off; ``None``: the system's.
    :param entropy: returns random bytes for the client ID.
    :param source: of further addresses.
    :param transport: the class of the runtime, and its TLS; ``None``: unknown, so that no session is continued.
    :param clock: returns Unix time; ``None``: the system's.
    :ivar token: for the next requests; empty without credentials, and ``None`` if the runner has to get one first.
    """

    def __init__(
        self,
        addresses: str | Iterable[str],
        *,
        policy: RetryPolicy,
        follow_leader: bool,
        random: Random | None,
        entropy: Callable[[int], bytes],
        credentials: ClientCredentials = NO_CREDENTIALS,
        source: ClientSource | None = None,
        transport: tuple[object, ClientTls] | None = None,
        clock: Callable[[], float] | None = None,
    ) -> None:
        given = parse_addresses(addresses) if addresses or source is None else ()
        nodes, namespace = split_namespace(given, credentials.namespace)
        if source is None:
            self.route = Route(nodes, follow_leader=follow_leader)
        else:
            source = source.with_tls() if any(node.startswith("https:") for node in nodes) else source
            source = source.with_secret() if credentials.has_secret else source
            self.route = DiscoveredRoute(nodes, source, "http", follow_leader=follow_leader)
        self.credentials = replace(credentials, namespace=namespace)
        self.token = None if credentials.has_secret else ""
        owner = None
        if transport is not None:
            runtime_class, tls = transport
            owner = session_owner((runtime_class, source and source.full_text, *sorted(nodes)), self.credentials, tls)
        self.session = ClientSession(entropy=entropy, owner=owner)
        # A request that waits for a lock would block the window of sequence numbers for all other writes.
        self.waiting_session = ClientSession(entropy=entropy, owner=owner and (owner, "waiting"))
        if clock is not None:
            self.session.clock = self.waiting_session.clock = clock
        self.policy = policy
        self.random = SystemRandom() if random is None else random
        self.answer_seconds: float | None = None  #: moving average of writes
        self.call_class = _ChildCall if TEST_NODES in os.environ and not is_pytest(os.environ) else HTTPCall

    @property
    def is_idle(self) -> bool:
        """Whether no sequence number is in use."""
        return not self.session and not self.waiting_session

    def write_answered(self, seconds: float) -> None:
        """Note the response time of a write."""
        mean = seconds if self.answer_seconds is None else self.answer_seconds
        self.answer_seconds = mean + _SMOOTHING * (seconds - mean)

    def heard(self, address: str, headers: Mapping[str, str]) -> None:
        """Note a response, and the leader that its headers contain."""
        leader, term = headers.get("x-raft-leader"), headers.get("x-raft-term", "0")
        if leader != "":  # a node without a leader answers stale reads, but holds other calls
            self.route.responded(address)
        if leader is None or not term:
            return  # the response of a proxy, or to a client that is not logged in
        self.route.heard(
            address,
            leader=_leader_address(leader, asked=address),
            term=int(term) if term.isascii() and term.isdigit() else 0,
            history=headers.get("x-raft-history", ""),
            members_id=headers.get("x-raft-members", ""),
            node_id=headers.get("x-raft-node"),
        )

    def url_of(self, address: str, headers: dict[str, str]) -> str:
        """Return the URL of an address, and add the headers that each request to it needs."""
        if history := self.route.history_to_verify(address):
            headers[HISTORY_HEADER] = history
        if not address.startswith("unix:"):
            return address
        headers["Host"] = "localhost"
        return url_of_socket(address)

    def probe(self, address: str, path: str, timeout_seconds: float) -> HTTPRequest:
        """Return a request for a health check, which has no credentials."""
        headers: dict[str, str] = {}
        url = self.url_of(address, headers) + path
        if (factor := self.route.handshake_factor(address, self.random)) > 1:
            headers[HANDSHAKE_HEADER] = str(factor)
            timeout_seconds = self.policy.extended(timeout_seconds, factor)
        return HTTPRequest(method="GET", url=url, headers=headers, body=None, timeout_seconds=timeout_seconds)

    def call[T](self, operation: Operation[T], *, now: float, timeout_seconds: float | None = None) -> HTTPCall[T]:
        """Make a call.

        :param now: the time, on a monotonic clock that is used for the whole call.
        :param timeout_seconds: for the whole call; ``None``: the client's, plus the operation's own wait.
        """
        if timeout_seconds is None:
            attempt_seconds = self.policy.attempt_timeout_seconds + operation.wait_seconds
            timeout_seconds = self.policy.timeout_seconds + operation.wait_seconds
        else:
            least_seconds = _RESPONSE_TIMES * (self.answer_seconds or 0.0)
            attempt_seconds = self.policy.attempt_seconds(timeout_seconds, least_seconds)
        return self.call_class(self, operation, timeout_seconds, attempt_seconds, now)


class HTTPCall[T]:
    """The state of one call. Made by :meth:`Core.call`.

    Call :meth:`admit` until it returns ``True``, then :meth:`send`, then :meth:`answered`, :meth:`broke` or
    :meth:`timed_out`. These say whether to call :meth:`send` again. In any case, call :meth:`end` at the end.

    :ivar deadline: the end of the call, also while it waits for :meth:`admit` or a back-off.
    :ivar address: of the last attempt.
    :ivar is_repeatable: whether it can be sent again after a server may have received it.
    :ivar waits_long: whether an attempt may wait for a lock for longer than a node needs to respond.
    """

    _client_id = ""  # stays when another call replaces that of the session, since this one may have been applied
    _needs_peers = False  # whether an attempt had PEERS_HEADER

    def __init__(
        self, core: Core, operation: Operation[T], timeout_seconds: float, attempt_timeout_seconds: float, now: float
    ) -> None:
        self._core = core
        self._operation = operation
        self._session = core.waiting_session if operation.wait_seconds else core.session
        self.waits_long = operation.wait_seconds > 0 and attempt_timeout_seconds > core.policy.attempt_timeout_seconds
        self.is_repeatable = operation.is_repeatable
        self._sequence: int | None = None
        self.address = ""
        self._token = ""  # of the last attempt
        self._is_repeat = False
        self._began = self._sent = now
        self._is_under_way = self._is_answered = False
        self._failed_proxies: tuple[str, ...] = ()  # an address for each error
        self._retries = RetryState(  # keyword arguments would double the time of this call
            operation.description,
            core.route,
            core.policy,
            core.random,
            operation.is_write,
            self.is_repeatable,
            operation.prefer_leader,
            now,
            timeout_seconds,
            attempt_timeout_seconds,
        )
        self.deadline = self._retries.deadline

    @property
    def attempt_timeout_seconds(self) -> float:
        """The limit of one attempt."""
        return self._retries.attempt_timeout_seconds

    @property
    def queues(self) -> bool:
        """Whether it has to wait for admission."""
        return self._operation.queues

    @property
    def needs_token(self) -> bool:
        """Whether :attr:`Core.token` has to be set before the next attempt."""
        return self._core.token is None and not self._operation.is_login and not self._keeps_token

    @property
    def _keeps_token(self) -> bool:
        """Whether it may have been applied. Sessions belong to users, and a new token may be that of another user."""
        return bool(self._token) and (self._is_repeat or self._retries.is_doubtful)

    def admit(self) -> bool:
        """Take a sequence number, if the call needs one; ``False`` while the window is full."""
        if self._operation.sessioned and self._sequence is None:
            self._sequence = self._session.take()
            self._client_id = self._session.client_id
            return self._sequence is not None
        return True

    def send(self, now: float) -> HTTPRequest | GiveUp:
        """Return the request of the next attempt."""
        attempt = self._retries.attempt(now)
        if isinstance(attempt, GiveUp):
            return attempt
        self.address = address = attempt.address
        self._sent = now
        self._is_under_way, self._is_answered = True, False
        core, operation = self._core, self._operation
        if not operation.wait_seconds:
            core.route.sent(address, now)
        headers = dict(operation.headers)
        if attempt.handshake_factor != 1:
            headers[HANDSHAKE_HEADER] = str(attempt.handshake_factor)
        if not core.route.comparison.is_checked(address):
            self._needs_peers = core.route.needs_peers(address)
            if self._needs_peers:
                headers[PEERS_HEADER] = "true"
        if self._sequence is not None:
            headers["X-Client-Id"] = self._client_id
            headers["X-Request-Seq"] = str(self._sequence)
        if core.token != self._token and not self._keeps_token and not operation.is_login:
            self._token = core.token or ""
        if self._token:
            headers["Authorization"] = f"Bearer {self._token}"
        base = core.url_of(address, headers)
        if (namespace := core.credentials.namespace) and operation.target.startswith(_IN_NAMESPACES):
            base += f"/ns/{namespace}"
        return HTTPRequest(
            method=operation.method,
            url=base + operation.target,
            headers=headers,
            body=operation.body,
            timeout_seconds=attempt.timeout_seconds,
        )

    def continue_after(self, shared: HTTPCall[Any] | None, number: tuple[str, int] | None) -> None:
        """Take over from a group of calls, in place of :meth:`admit` and the first :meth:`send`.

        :param shared: the request that had this call in it; ``None`` if it was not sent.
        :param number: the client ID and the sequence number that the group has taken for it, if any.
        """
        if number:
            self._client_id, self._sequence = number
        if shared:
            self.address, self._token, self._sent = shared.address, shared._token, shared._sent
            self._is_under_way = True
            self._retries.attempted(self.address, self._sent)

    def declined(self) -> None:
        """Handle such an attempt that has had no effect, and is no failure."""
        self._is_under_way = False

    def answered(self, now: float, answer: Answer) -> Finished[T | None] | RetryAfter | GiveUp:
        """Handle a complete response."""
        self._is_answered = True
        self._core.heard(self.address, answer.headers)
        try:
            result = self._operation.interpret(answer)
        except RaftKVError as error:
            if self._operation.none_if_missing and isinstance(error, KeyNotFound):
                if self._needs_peers:
                    self._core.route.comparison.found_peers(self.address)
                return Finished(None)
            is_wrong_token = isinstance(error, Unauthenticated) and not isinstance(error, AnonymousRefused)
            if is_wrong_token and self._token and self._core.credentials.is_renewable:
                if self._core.token == self._token:  # otherwise another call has replaced it
                    self._core.token = None
                has_waited = bool(self._operation.wait_seconds) and now - self._sent > _ACCEPTED_SECONDS
                return self._retries.unauthenticated(error, was_accepted=has_waited)
            if isinstance(error, NodeAlone) and self._needs_peers:
                self._core.route.comparison.found_alone(self.address)
                return RetryAfter(0.0)
            if isinstance(error, SequenceTooOld) and not self._is_repeat and self._retries.may_change_id():
                self._client_id = self._session.leave(self._client_id)
                return RetryAfter(0.0, f"{self._operation.description} at {self.address}: {error}")
            # A proxy can replace a large response by an error of any status.
            if isinstance(error, UnexpectedAnswer) and self._shorten_for_proxy(error) and not worth_retrying(error):
                return RetryAfter(0.0, f"{self._operation.description} at {self.address}: {error}")
            if isinstance(error, UnexpectedAnswer) and answer.may_be_cut and answer.status == 200:
                if self._operation.headers.get("Accept") == RAW:
                    self._operation = in_json(self._operation)
                    return RetryAfter(0.0)
                if "x-raft-node" in answer.headers:  # and not the page of another server
                    return self.broke(now, "the connection ended before the end of the response", maybe_received=True)
            return self._retries.failed(now, error, maybe_received=error.outcome == "unknown", answered=True)
        if self._needs_peers:
            self._core.route.comparison.found_peers(self.address)
        if self._operation.is_write and not self._operation.wait_seconds:
            self._core.write_answered(now - self._sent)
        return Finished(result)

    def broke(self, now: float, reason: str, *, maybe_received: bool) -> RetryAfter | GiveUp:
        """Handle an attempt without a response.

        :param reason: for messages.
        :param maybe_received: ``False`` only if certainly no byte of the request reached a server.
        """
        self._is_under_way = False
        error = OutcomeUnknown(reason) if maybe_received else NotReached(reason)
        return self._retries.failed(now, error, maybe_received=maybe_received, answered=False)

    def refused(self, now: float, reason: str) -> RetryAfter | GiveUp:
        """Handle an attempt whose connection has failed because of a certificate."""
        self._is_under_way = False
        return self._retries.failed(now, CertificateRefused(reason), maybe_received=False, answered=True)

    def timed_out(self, now: float) -> RetryAfter | GiveUp:
        """Handle an attempt that timed out."""
        outcome: Outcome = "unknown" if self._operation.is_write else "not_applied"
        error = RequestTimeout("no response in time", outcome)
        self._shorten()
        return self._retries.failed(now, error, maybe_received=True, answered=False)

    def too_large(self, now: float, reason: str) -> RetryAfter | GiveUp:
        """Handle a response above the client's limit. Each node would send the same one for a read."""
        if self._operation.is_write:
            return self.broke(now, reason, maybe_received=True)
        message = f"{self._operation.description}: {reason}"
        if self._shorten():
            return RetryAfter(0.0, message)
        advice = f"to stay below {MAX_ANSWER_BYTES // 2**20} MiB, read fewer records with limit or page_size"
        return GiveUp(RequestTimeout(f"{message}; {advice}", "not_applied"))

    def _shorten_for_proxy(self, error: UnexpectedAnswer) -> bool:
        """Like :meth:`_shorten`, but not at the first errors that can mean that some of the proxy's nodes are down.

        If each proxy tries its nodes in turn, pages would otherwise stay at a few records.
        """
        if error.status in _RATE_LIMITS:
            self._failed_proxies = ()  # or another proxy's errors would add up during the wait
            return False
        self._failed_proxies += (self.address,)
        fewest_errors = min(Counter(self._failed_proxies).values())
        return (fewest_errors > _FAILED_NODES or not worth_retrying(error)) and self._shorten()

    def _shorten(self) -> bool:
        """Let further attempts ask for less; return whether the operation allows that."""
        if target := self._operation.short_target:
            self._operation = replace(self._operation, target=target, short_target="")
        return bool(target)

    def cancelled(self, now: float) -> None:
        """Handle an attempt that its caller has cancelled. A wait for a lock says nothing about the node."""
        if not self._operation.wait_seconds:
            self._core.route.cancelled(self.address, now, began=self._began)

    def check_addresses(self) -> None:
        """Raise the error of the call if the addresses lead to several clusters."""
        if refusal := self._core.route.comparison.refusal:
            raise self._retries.abandoned(under_way=self._is_repeat, otherwise=DifferentClusters(refusal))

    def too_late(self) -> RequestTimeout:
        """Return the error for a call whose deadline passed before it was admitted."""
        return self._retries.timed_out()

    @property
    def is_doubtful(self) -> bool:
        """Whether a server may have applied it, if the caller cancels it now."""
        return self.abandoned(under_way=self._is_under_way).outcome == "unknown"

    def repeated(self, now: float) -> HTTPCall[T]:
        """Return a call that repeats this one under the same sequence number. This one ends."""
        repeat = type(self)(
            self._core,
            self._operation,
            timeout_seconds=self._core.policy.timeout_seconds,
            attempt_timeout_seconds=self._core.policy.attempt_timeout_seconds,
            now=now,
        )
        repeat._sequence, self._sequence = self._sequence, None
        repeat._client_id = self._client_id
        repeat._token, repeat._is_repeat = self._token, True
        return repeat

    def abandoned(self, *, under_way: bool) -> RaftKVError:
        """Return the error for a call that is pending when the client is closed."""
        return self._retries.abandoned(under_way=under_way, otherwise=ClientClosed())

    def end(self) -> None:
        """Release the sequence number. Nothing may be sent after that."""
        if self._sequence is not None:
            if (self._is_under_way and not self._is_answered) or self._is_repeat or self._retries.is_doubtful:
                self._session.is_doubtful = True
            self._session.give_back(self._sequence)
            self._sequence = None

    def ask(self, operation: Operation[T]) -> None:
        """Replace the operation, such as with one that resumes a watch."""
        self._operation = operation

    def renew(self, now: float) -> None:
        """Reset the deadline and the failure counts after a success."""
        self._retries.renew(now)
        self.deadline = self._retries.deadline


class _ChildCall[T](HTTPCall[T]):
    """A call in a child process of pytest with ``raftkv_session``, which must not reach a real cluster."""

    def send(self, now: float) -> HTTPRequest | GiveUp:
        request = super().send(now)
        if isinstance(request, GiveUp) or not (refusal := refusal_in_tests(self.address)):
            return request
        self.declined()
        return GiveUp(self._retries.abandoned(under_way=False, otherwise=BadRequest(refusal)))
