"""Reads and writes the store for all routes: consistency levels, locks, sessions, and the conversion of errors.

A read waits for a barrier of the requested consistency. A write can depend on a lock that the client holds
(``X-Lock``), and can belong to a session, in which it is applied exactly once (``X-Client-Id``, ``X-Request-Seq``). The
session encloses the check of the lock, so that a retry gets the first response even if that was a refusal by the lock.

Functions receive callbacks instead of returning a ``Deferred``, which would cost time in each request.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from raftkv.access.reads.range_reads import when_history_is_loaded
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.config import Limits
from raftkv.errors import BadRequest, InvariantViolation, RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import commands
from raftkv.kvstore.command_checks import CommandChecker
from raftkv.kvstore.commands import OK, error_of_result
from raftkv.web.combined_puts import AfterEvents, CombinedPuts
from raftkv.web.conditional_requests import refuse_conditions
from raftkv.web.http.error_responses import fail
from raftkv.web.http.exchange import Exchange, Headers, HttpResponse
from raftkv.web.request_parameters import Parameters, consistency_of, lock_of, max_stale_of, session_of

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store

Render = Callable[[Result], HttpResponse]


class StoreAccess:
    """The store as the routes use it.

    :param turns: for the steps of reads; ``None`` in a worker, which reads nothing itself.
    :param after_events: for combining puts; by default they are written at once.
    :ivar check: raises the error in a command, if there is one.
    """

    def __init__(
        self, limits: Limits, turns: TurnBudget | None = None, after_events: AfterEvents = lambda call: call()
    ) -> None:
        self._turns = turns
        self._puts = CombinedPuts(limits, after_events, _puts_written)
        self.limits = limits
        self.check = CommandChecker(limits).check

    # -- reads ------------------------------------------------------------------------------------------------------

    def read(
        self, exchange: Exchange, parameters: Parameters, serve: Callable[[Store], HttpResponse], revision: int = 0
    ) -> None:
        """Answer a read.

        :param parameters: of which ``consistency`` and ``max_stale`` are used.
        :param serve: returns the response, given the state. The client gets the error that it raises.
        :param revision: the earlier revision that ``serve`` reads; 0 for none.
        """
        consistency = consistency_of(parameters) if "consistency" in parameters else "linearizable"
        max_stale = max_stale_of(parameters, consistency) if "max_stale" in parameters else None

        def readable(error: RaftKVError | None) -> None:
            staleness: Headers = ()
            # The caller serves other requests too, and must not see errors of this one.
            try:
                if error is not None:
                    raise error
                if consistency == "stale":
                    staleness = staleness_header(exchange.access.staleness())
                response = serve(exchange.access.state())
                if staleness:
                    response = HttpResponse(response.status, response.headers + staleness, response.body)
                exchange.answer(response)
            except Exception as problem:
                fail(exchange, problem, staleness)

        access, turns = exchange.access, self._turns
        passed = partial(when_history_is_loaded, access, turns, revision, readable) if revision and turns else readable
        access.read(consistency, passed, max_stale_seconds=max_stale)

    # -- writes -----------------------------------------------------------------------------------------------------

    def write(self, exchange: Exchange, command: Command, render: Render) -> None:
        """Check and apply a command, and answer with what ``render`` makes of its result.

        :raises BadRequest: the command is invalid, and was not proposed; likewise :exc:`TooLarge`.
        """
        refuse_conditions(exchange.headers)
        self.check(command)
        self.write_checked(exchange, command, render)

    def write_checked(self, exchange: Exchange, command: Command, render: Render) -> None:
        """Do the same for a command that is known to be valid, and whose conditions have been handled."""
        whole = self._wrapped(exchange, command)

        def written(outcome: Sequence[Result] | RaftKVError) -> None:
            try:
                if isinstance(outcome, RaftKVError):
                    raise outcome
                (result,) = outcome
                exchange.answer(render(result) if result[0] == OK else raise_refusal(whole, result))
            except Exception as problem:
                fail(exchange, problem)

        exchange.access.write((whole,), written)

    def put(self, exchange: Exchange, command: Command, render: Render) -> None:
        """Do the same for a put. A small one shares a write with the others of this iteration of the reactor."""
        self._puts.add(exchange.access, (exchange, render), self._wrapped(exchange, command), exchange.size_bytes)

    def acquire(self, exchange: Exchange, command: Command, render: Render, label: bytes = b"") -> None:
        """Acquire a lock, and wait for it if necessary. If the client disconnects, it loses its place in the queue.

        :param label: a valid one, or ``b""``; see :func:`raftkv.kvstore.commands.with_label`.
        :raises BadRequest: as for :meth:`write`.
        """
        refuse_conditions(exchange.headers)
        self.check(command)
        whole = self._wrapped(exchange, command)
        if label:
            whole = commands.with_label(whole, label)

        def settled(outcome: Result | RaftKVError) -> None:
            try:
                if isinstance(outcome, RaftKVError):
                    raise outcome
                exchange.answer(render(outcome) if outcome[0] == OK else raise_refusal(whole, outcome))
            except Exception as problem:
                fail(exchange, problem)

        exchange.when_abandoned(exchange.access.acquire(whole, settled))

    def _wrapped(self, exchange: Exchange, command: Command) -> Command:
        """Return a command with the lock and the session of its request."""
        headers = exchange.headers
        if b"x-lock" in headers:
            if command[0] == commands.FENCED:
                raise BadRequest("X-Lock: not allowed, since this request already depends on the lock of its token")
            command = commands.fenced(*lock_of(headers, self.limits), command)
        if (b"x-client-id" in headers or b"x-request-seq" in headers) and (session := session_of(headers)):
            command = commands.in_session(*session, command)
        exchange.subject = command
        exchange.body = b""  # free the memory: the command has its own copy
        return command


def _puts_written(
    puts: Sequence[tuple[tuple[Exchange, Render], Command]], outcome: Sequence[Result] | Exception
) -> None:
    if isinstance(outcome, Exception):
        for (exchange, _), _ in puts:
            fail(exchange, outcome)
        return
    for ((exchange, render), command), result in zip(puts, outcome, strict=True):
        try:
            exchange.answer(render(result) if result[0] == OK else raise_refusal(command, result))
        except Exception as problem:
            fail(exchange, problem)


def raise_refusal(command: Command, result: Result) -> NoReturn:
    """Raise the error for a result that is not a success."""
    refusal = error_of_result(command, result)
    raise refusal if refusal is not None else InvariantViolation(f"{result!r} is not a refusal")


def staleness_header(seconds: float | None) -> Headers:
    """Return the header with the maximum age of the state that was read; ``None`` if it is unknown."""
    value = b"unknown" if seconds is None else b"%d.%03d" % divmod(math.ceil(seconds * 1000), 1000)
    return ((b"X-Raft-Staleness", value),)
