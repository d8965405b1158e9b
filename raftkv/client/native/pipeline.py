"""Sends the requests of the native client over one connection, many at a time, and completes each exactly once.

It assigns sequence numbers, watches deadlines and retries. :mod:`raftkv.client.native.leader_connector` provides the
connection. Requests have callbacks instead of Deferreds, which would cost more than the rest.
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from raftkv.client.host.call_hook import ATTEMPTS
from raftkv.client.native.decoding import is_refusal, refused
from raftkv.client.native.leader_connector import LeaderConnector
from raftkv.client.results import CertificateRefused, ClientClosed, Consistency, NotReached
from raftkv.client.routing.policy import RetryPolicy
from raftkv.client.routing.retry import GiveUp, RetryState
from raftkv.client.routing.route import Route
from raftkv.client.routing.session import ClientSession
from raftkv.client.sending.reporting import Reporter
from raftkv.errors import (
    BadRequest,
    OutcomeUnknown,
    Overloaded,
    RaftKVError,
    RequestTimeout,
    SequenceTooOld,
    Unauthenticated,
    may_concern_one,
)
from raftkv.kvstore.command_table import SIMPLE_WRITE_CODES
from raftkv.kvstore.commands import OK, PUT, SEQUENCE_TOO_OLD, Command, in_session
from raftkv.protocols.connecting import Unreachable
from raftkv.protocols.framing import pack
from raftkv.protocols.rpc_port.rpc_client import Done, RpcClientProtocol

# The maximum size of the keys and values of writes that share a request. A larger write gains little by sharing.
_MAX_BYTES: Final = 64 * 1024
# So many writes are sent before the reactor's turn ends, so that the servers can start. Smaller portions would become
# smaller log entries, which cost more than the wait.
_EARLY_WRITES: Final = 96
_TOO_OLD: Final = (SEQUENCE_TOO_OLD,)


class NativeRequest:
    """Commands or keys that are sent in one message.

    :param items: commands without sequence numbers, or keys.
    :param consistency: of a read; ``None`` for a write.
    :param max_stale: of a stale read, in seconds; ``None``: no limit.
    :param timeout_seconds: for the request with its retries; ``None``: the client's.
    :param done: called with the response, a tuple with an element for each item, or with the error.
    :ivar is_over: whether ``done`` was called, or the caller cancelled the request.
    :ivar sent: when the current attempt was sent.
    :ivar is_admitted: whether it counts as outstanding. A write then has its sequence numbers.
    """

    __slots__ = (
        *("call", "commands", "connection", "consistency", "done", "is_admitted", "is_over", "items", "max_stale"),
        *("attempts", "login", "numbers", "results", "sent", "started", "timeout_seconds"),
    )

    def __init__(
        self,
        items: tuple[Any, ...],
        consistency: Consistency | None,
        done: Done,
        started: float,
        max_stale: float | None = None,
        timeout_seconds: float | None = None,
    ) -> None:
        self.items = items
        self.consistency = consistency
        self.max_stale = max_stale
        self.timeout_seconds = timeout_seconds
        self.done = done
        self.attempts = ATTEMPTS.get()
        self.started = self.sent = started
        self.is_over = False
        self.is_admitted = False
        self.numbers: Sequence[int] = ()
        self.commands: tuple[Command, ...] = ()
        self.results: tuple[Any, ...] = ()  # so far, if some commands were refused; None for one that is sent again
        self.call: RetryState | None = None  # the state of its retries, created when an attempt fails
        self.connection: RpcClientProtocol | None = None  # that it was sent on
        self.login: int | None = None  # of the connection on which it may have been applied

    @property
    def is_write(self) -> bool:
        """Whether it may change something."""
        return self.consistency is None

    @property
    def is_under_way(self) -> bool:
        """Whether it was sent and not answered."""
        return self.connection is not None

    def merge(self, results: tuple[Any, ...]) -> tuple[Any, ...] | RaftKVError:
        """Add the results of an attempt to write; return those of all commands, or the first refusal.

        Sessions do not keep refusals. The next attempt has only the refused commands, since the others would use up a
        limited rate again.
        """
        refusals = [place for place, result in enumerate(results) if is_refusal(result)]
        new = iter(results)
        self.results = tuple([next(new) if old is None or is_refusal(old) else old for old in self.results]) or results
        if not refusals:
            return self.results
        if self.commands:
            self.commands = tuple([self.commands[place] for place in refusals])
        return refused((PUT,), results[refusals[0]])  # the error does not depend on the command

    def describe(self) -> str:
        """Return a description for messages."""
        kind = "write" if self.is_write else "read"
        return f"{kind} of {len(self.items)} keys" if len(self.items) != 1 else kind


class CallRequest(NativeRequest):
    """A request without sequence numbers, such as a read of a range. Repeating it does no harm.

    :param send: sends it on a connection, which calls back with the response.
    :param what: a description for messages.
    :param is_write: whether it may change the store.
    """

    __slots__ = ("_is_write", "_what", "send")

    def __init__(
        self,
        send: Callable[[RpcClientProtocol, Done], None],
        *,
        what: str,
        is_write: bool,
        done: Done,
        started: float,
        timeout_seconds: float | None = None,
    ) -> None:
        # A consistency, because requests without one get sequence numbers.
        super().__init__((what,), "linearizable", done, started, timeout_seconds=timeout_seconds)
        self.send = send
        self._what = what
        self._is_write = is_write

    @property
    def is_write(self) -> bool:
        """Whether it may change something."""
        return self._is_write

    def describe(self) -> str:
        """Return a description for messages."""
        return self._what


def may_share(items: tuple[Command, ...]) -> bool:
    """Return whether a write can share a request with others: it is one command with a short response."""
    return len(items) == 1 and items[0][0] in SIMPLE_WRITE_CODES


class WriteBatch:
    """Writes of one turn of the reactor, which share a request. One request each would cost client and server more.

    :param address: of the connection's node.
    :param answered: called once for each request that was sent, with its writes and the response.
    """

    __slots__ = ("_answered", "_bytes", "_requests", "_unsent", "address", "connection")

    def __init__(
        self,
        connection: RpcClientProtocol,
        address: str,
        answered: Callable[[list[NativeRequest], RpcClientProtocol, str, Any], None],
    ) -> None:
        self.connection = connection
        self.address = address
        self._answered = answered
        self._requests: list[NativeRequest] = []
        self._bytes = 0
        self._unsent = 0  # writes of this turn that were not sent yet

    def add(self, request: NativeRequest) -> None:
        """Add a write that has its sequence number and for which :func:`may_share` is true."""
        item = request.items[0]
        size_bytes = len(item[2]) + (len(item[3]) if item[0] == PUT else 0)
        if self._bytes + size_bytes > _MAX_BYTES:
            self.send()
        self._requests.append(request)
        self._bytes += size_bytes
        self._unsent += 1
        if self._unsent == 1:
            self.connection.before_flush(self._leave)
        elif self._unsent == _EARLY_WRITES:
            self.connection.flush()

    def withdraw(self) -> list[NativeRequest]:
        """Remove and return the writes that were not sent."""
        requests, self._requests = self._requests, []
        self._bytes = 0
        return requests

    def send(self) -> None:
        """Send the writes that were not cancelled, at the end of the reactor's turn."""
        requests = [request for request in self.withdraw() if not request.is_over]
        if requests:
            connection, address, answered = self.connection, self.address, self._answered
            connection.write(
                [request.commands[0] for request in requests],
                lambda answer: answered(requests, connection, address, answer),
            )

    def _leave(self) -> None:
        self._unsent = 0
        self.send()


class Pipeline:
    """The requests of one client.

    :param max_outstanding: the maximum number of commands and keys in flight; others wait.
    :param reporter: counts and logs retries and changes of the leader.
    :param make_connector: makes the connector, given a callback for new connections and one for failures.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        route: Route,
        session: ClientSession,
        policy: RetryPolicy,
        random: Random,
        reactor: IReactorTime,
        now: Callable[[], float],
        max_outstanding: int,
        reporter: Reporter,
        make_connector: Callable[[Callable[[RpcClientProtocol], None], Callable[[RaftKVError], None]], LeaderConnector],
    ) -> None:
        self._route = route
        self._session = session
        session.clock = reactor.seconds
        self._policy = policy
        self._random = random
        self._reactor = reactor
        self.now = now
        self._max_outstanding = max_outstanding
        self._reporter = reporter
        self._outstanding = 0  # admitted commands and keys
        self._waiting: deque[NativeRequest] = deque()  # for admission
        self._unsent: deque[NativeRequest] = deque()  # admitted, and waiting for a connection
        # All requests that are not over: by deadline, and with a timer each if they have their own time-out.
        self._pending: dict[NativeRequest, None] = {}
        self._timed: dict[NativeRequest, IDelayedCall] = {}
        self._backing_off: list[tuple[float, int, NativeRequest]] = []  # a heap, by the time of the next attempt
        self._ties = count()
        self._deadline_timer: IDelayedCall | None = None
        self._backoff_timer: IDelayedCall | None = None
        self._not_reached: NotReached | None = None  # the reason why there is no connection
        self._closed = False
        self._batch: WriteBatch | None = None  # of the connection that was used last
        self.connector = make_connector(self._ready, self._cannot_reach)

    def submit(self, request: NativeRequest) -> None:
        """Add a request. Its ``done`` is called exactly once, possibly before this returns."""
        if self._closed:
            self._end(request, ClientClosed())
            return
        if request.timeout_seconds is not None:
            left = max(0.0, self._deadline_of(request) - self.now())
            self._timed[request] = self._reactor.callLater(left, self._out_of_time, request)
        else:
            self._pending[request] = None
            if self._deadline_timer is None:
                self._start_deadline_timer()
        if not self._waiting and self._admits(request):
            if not request.is_over:
                self._send(request)
        elif isinstance(request, CallRequest) and request.is_write:
            self._send(request)  # a keepalive; its lease must outlast writes that an overloaded node keeps refusing
        else:
            self._waiting.append(request)
            self._admit()

    def forget(self, requests: Iterable[NativeRequest]) -> None:
        """Drop requests whose caller cancelled them; ``done`` is not called."""
        # All of them before others are admitted, or one of them would be sent in the place of another.
        for request in requests:
            if not request.is_over:
                self._release(request)
        self._admit()

    def close(self) -> None:
        """Fail all requests, with an outcome that fits how far each got, and cancel all timers."""
        self._closed = True
        if self._batch is not None:
            for request in self._batch.withdraw():
                request.connection = None  # it was not sent
        for timer in (self._deadline_timer, self._backoff_timer):
            if timer is not None:
                timer.cancel()
        self._deadline_timer = self._backoff_timer = None
        for request in [*self._pending, *self._timed]:
            if not request.is_over:
                call = self._call_of(request)
                self._finish(request, call.abandoned(under_way=request.is_under_way, otherwise=ClientClosed()))
        self._waiting.clear()
        self._unsent.clear()
        self._backing_off.clear()
        self._session.close()

    # -- admission -----------------------------------------------------------------------------------------------

    def _admit(self) -> None:
        """Admit waiting requests in order. A write that waits for sequence numbers holds up those after it."""
        waiting = self._waiting
        while waiting and not self._closed:
            # Removed first: refusing or sending it may complete it at once, and call this method again.
            request = waiting.popleft()
            if not request.is_over and not self._admits(request):
                waiting.appendleft(request)
                return
            if not request.is_over:
                request.sent = self.now()
                self._send(request)

    def _admits(self, request: NativeRequest) -> bool:
        """Admit a request if the limit and the window of sequence numbers allow it."""
        size = len(request.items)
        if self._outstanding and self._outstanding + size > self._max_outstanding:
            return False
        if request.consistency is None:
            try:
                if not self._number(request):
                    return False
            except (TypeError, ValueError, OverflowError) as error:
                # Remove it completely, or the requests after it would wait forever.
                self._finish(request, BadRequest(f"the write cannot be packed: {error}"))
                return True
        self._outstanding += size
        request.is_admitted = True
        return True

    def _number(self, request: NativeRequest) -> bool:
        """Assign sequence numbers to a write; return ``False`` if the window is full."""
        session, items = self._session, request.items
        if len(items) == 1:
            number = session.take()
            if number is None:
                return False
            request.numbers = (number,)  # released when the request ends, in any way
            request.commands = (in_session(session.client_id.encode(), number, items[0], pack=pack),)
            return True
        numbers = session.take_many(len(items))
        if numbers is None:
            return False
        request.numbers = numbers
        client_id = session.client_id.encode()
        request.commands = tuple(
            in_session(client_id, number, command, pack=pack) for number, command in zip(numbers, items, strict=True)
        )
        return True

    # -- sending -------------------------------------------------------------------------------------------------

    def _send(self, request: NativeRequest) -> None:
        connection = self.connector.connection
        if connection is None or connection.closing:
            self._unsent.append(request)
            self.connector.want()
            return
        if request.login is not None and request.login != self.connector.logins[connection]:
            # Sessions belong to users: as another user, the write could be applied a second time.
            self._refuse([request], Unauthenticated())
            return
        request.connection = connection
        address = self.connector.address
        if request.attempts is not None and self._reporter.on_call is not None:
            request.attempts.add(address)
        batch = self._batch
        if (
            request.call is None
            and request.consistency is None
            and request.timeout_seconds is None
            and may_share(request.items)
        ):
            # Only the first attempt: a refused write may be the reason why the others were refused, and is then sent
            # alone.
            if batch is None or batch.connection is not connection:
                self._batch = batch = WriteBatch(connection, address, self._answered_together)
            batch.add(request)
            return
        if batch is not None:
            batch.send()  # keeps the order of the calls
        if request.call is not None:
            request.call.attempted(address, request.sent)

        answered = partial(self._answered, request, connection, address)
        try:
            if request.consistency is None:
                connection.write(request.commands, answered)
            elif isinstance(request, CallRequest):
                request.send(connection, answered)
            else:
                connection.get(request.items, request.consistency, answered, max_stale_seconds=request.max_stale)
        except (TypeError, ValueError, OverflowError) as error:
            # Nothing was sent. Complete it here, so that the caller's loop continues and its place becomes free.
            self._finish(request, BadRequest(f"the {request.describe()} cannot be packed: {error}"))
            self._admit()

    def _ready(self, _: RpcClientProtocol) -> None:
        self._not_reached = None
        if self.connector.address != self._reporter.node:
            self._reporter.moved(self.now(), self.connector.address)
        unsent, self._unsent = self._unsent, deque()
        now = self.now()
        for request in unsent:
            if not request.is_over:
                self._send_in_time(request, now)

    def _cannot_reach(self, error: RaftKVError) -> None:
        if isinstance(error, NotReached) and not isinstance(error, CertificateRefused):
            self._not_reached = error
        elif self.connector.connection is None:
            refused_ones = [*self._unsent, *self._waiting]
            self._unsent.clear()
            self._waiting.clear()
            self._refuse(refused_ones, error)

    def _refuse(self, requests: Iterable[NativeRequest], error: RaftKVError) -> None:
        """Fail requests that cannot be sent for lack of a login or a certificate."""
        for request in requests:
            if not request.is_over:
                self._finish(request, self._call_of(request).abandoned(under_way=False, otherwise=error))
        self._admit()

    def _answered_together(
        self, requests: list[NativeRequest], connection: RpcClientProtocol, address: str, answer: Any
    ) -> None:
        if type(answer) is tuple:
            self._end_together(requests, connection, address, answer)
        elif len(requests) > 1 and may_concern_one(answer):
            # Send each alone, so that the others do not fail with it.
            for request in requests:
                if not request.is_over and request.connection is connection:
                    request.connection = None  # not in flight while it waits for a connection
                    self._begin_call(request, address)
                    self._send(request)
        else:
            for request in requests:
                self._answered(request, connection, address, answer)

    def _end_together(
        self, requests: list[NativeRequest], connection: RpcClientProtocol, address: str, results: tuple[Any, ...]
    ) -> None:
        """Complete writes like :meth:`_answered`, in fewer steps. Nearly all writes end here."""
        pending, give_back = self._pending, self._session.give_back
        for request, result in zip(requests, results, strict=True):
            if request.is_over or request.connection is not connection:
                continue
            if type(result) is not tuple or not result or result[0] != OK:
                self._answered(request, connection, address, (result,))
                continue
            request.is_over = True
            request.connection = None
            del pending[request]
            give_back(request.numbers[0])
            self._outstanding -= 1
            self._end(request, (result,))
        if self._waiting:
            self._admit()

    def _answered(self, request: NativeRequest, connection: RpcClientProtocol, address: str, answer: Any) -> None:
        if request.is_over or request.connection is not connection:
            return
        request.connection = None
        if type(answer) is tuple and request.is_write:
            answer = request.merge(answer)
            if type(answer) is tuple and _TOO_OLD in answer and self._change_id(request, address):
                return
        if type(answer) is tuple or not isinstance(answer, RaftKVError):
            self._release(request)
            self._end(request, answer)
            if self._waiting:
                self._admit()
            return
        if isinstance(answer, Unreachable):
            answer = NotReached(str(answer))  # the connector will connect again
        call = request.call or self._begin_call(request, address)
        # The connection itself reports its end and time-outs with these errors.
        answered = not isinstance(answer, NotReached | OutcomeUnknown | RequestTimeout)
        if request.numbers and answer.outcome == "unknown":
            request.login = self.connector.logins.get(connection)
        if isinstance(answer, Unauthenticated) and self.connector.log_in_again(connection):
            verdict = call.unauthenticated(answer)
        else:
            verdict = call.failed(self.now(), answer, maybe_received=answer.outcome == "unknown", answered=answered)
        if isinstance(verdict, GiveUp):
            self._finish(request, verdict.error)
            self._admit()
            return
        if not isinstance(answer, Overloaded):
            self.connector.leave(connection)
        self._reporter.retried(self.now(), verdict.reason)
        self._retry_later(request, verdict.delay_seconds)

    def _change_id(self, request: NativeRequest, address: str) -> bool:
        """Send the commands whose numbers are too old again with a new client ID, if that is safe; return whether."""
        if not request.commands or not (request.call or self._begin_call(request, address)).may_change_id():
            return False
        _, shared_id, *_ = request.commands[0]
        client_id = self._session.leave(shared_id.decode()).encode()
        request.commands = tuple(
            in_session(client_id, number, command, pack=pack)
            for number, command, result in zip(request.numbers, request.items, request.results, strict=True)
            if result == _TOO_OLD
        )
        request.results = tuple(None if result == _TOO_OLD else result for result in request.results)
        self._reporter.retried(self.now(), f"{request.describe()} at {address}: {SequenceTooOld()}")
        self._retry_later(request, 0.0)
        return True

    def _begin_call(self, request: NativeRequest, address: str) -> RetryState:
        call = self._call_of(request)
        call.attempted(address, request.sent)
        return call

    def _call_of(self, request: NativeRequest) -> RetryState:
        """Return the state of a request's retries; create it if needed."""
        if request.call is None:
            request.call = RetryState(
                request.describe(),
                route=self._route,
                policy=self._policy,
                random=self._random,
                is_write=request.is_write,
                repeatable=True,
                prefer_leader=True,
                started=request.started,
                timeout_seconds=request.timeout_seconds,
            )
        return request.call

    # -- retries ----------------------------------------------------------------------------------------------

    def _retry_later(self, request: NativeRequest, delay_seconds: float) -> None:
        """Send a request again after a delay, at least in the next turn: a lost connection may still be reporting."""
        due = self.now() + delay_seconds
        heapq.heappush(self._backing_off, (due, next(self._ties), request))
        if self._backoff_timer is None or self._backing_off[0][2] is request:
            self._start_backoff_timer()

    def _start_backoff_timer(self) -> None:
        if self._backoff_timer is not None:
            self._backoff_timer.cancel()
            self._backoff_timer = None
        if self._backing_off and not self._closed:
            self._backoff_timer = self._reactor.callLater(
                max(0.0, self._backing_off[0][0] - self.now()), self._backed_off
            )

    def _backed_off(self) -> None:
        self._backoff_timer = None
        now = self.now()
        due: list[NativeRequest] = []
        while self._backing_off and self._backing_off[0][0] <= now:
            due.append(heapq.heappop(self._backing_off)[2])
        self._start_backoff_timer()
        for request in due:
            if not request.is_over:
                self._send_in_time(request, now)
        self._admit()

    def _send_in_time(self, request: NativeRequest, now: float) -> None:
        """Send a request again, unless its deadline has passed and the timer is late.

        The process may have been suspended. A write that is repeated after its session expired would be applied twice.
        """
        if now >= self._deadline_of(request):
            self._finish(request, self._call_of(request).timed_out())
        else:
            request.sent = now
            self._send(request)

    # -- ends ----------------------------------------------------------------------------------------------------

    def _start_deadline_timer(self) -> None:
        if self._deadline_timer is None and self._pending and not self._closed:
            wait = self._deadline_of(next(iter(self._pending))) - self.now()
            self._deadline_timer = self._reactor.callLater(max(0.0, wait), self._check_deadlines)

    def _check_deadlines(self) -> None:
        """Fail the requests whose deadline has passed. One timer is enough for all that have the client's time-out."""
        self._deadline_timer = None
        now = self.now()
        late: list[NativeRequest] = []
        for request in self._pending:
            if self._deadline_of(request) > now:
                break
            late.append(request)
        for request in late:
            if not request.is_over:
                self._expire(request)
        self._start_deadline_timer()
        self._admit()

    def _out_of_time(self, request: NativeRequest) -> None:
        self._expire(request)
        self._admit()

    def _expire(self, request: NativeRequest) -> None:
        call = self._call_of(request)
        self._finish(request, call.timed_out(under_way=request.is_under_way, unconnected=self._not_reached))

    def _deadline_of(self, request: NativeRequest) -> float:
        own = request.timeout_seconds
        return request.started + (self._policy.timeout_seconds if own is None else own)

    def _finish(self, request: NativeRequest, answer: Any) -> None:
        self._release(request)
        self._end(request, answer)

    def _release(self, request: NativeRequest) -> None:
        """Release the sequence numbers and the place of a request."""
        if request.numbers and (request.is_under_way or (request.call is not None and request.call.is_doubtful)):
            self._session.is_doubtful = True
        request.is_over = True
        request.connection = None
        if request.timeout_seconds is None:
            del self._pending[request]
        else:
            timer = self._timed.pop(request)
            if timer.active():
                timer.cancel()
        for number in request.numbers:
            self._session.give_back(number)
        if request.is_admitted:
            self._outstanding -= len(request.items)

    def _end(self, request: NativeRequest, answer: Any) -> None:
        request.is_over = True
        try:
            request.done(answer)
        except Exception:
            # A failing callback must not affect other requests.
            self._log.failure("the callback of a {what} failed", what=request.describe())
