"""Moves a request that waits for a lock to another node if its own has failed without closing the connection.

Such a request gets no response for minutes, so the client asks the node's health check meanwhile. If the node does not
respond, or is not ready while another one is, the attempt counts as failed. A new leader ends a late check early; see
:mod:`raftkv.client.sending.leader_checks`. The repeat has the same sequence number, and finds the same place in the
lock's queue.

The earlier connection stays open until the call ends. A node that recovers would take a closed one for the end of the
client, and remove the request from the queue. So a false alarm costs nothing but the repeat.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Final

from raftkv.client.operations.answers import Answer
from raftkv.client.sending.address_checks import AddressChecks
from raftkv.client.sending.http_call import WAIT_CHECK, WAIT_HEADER, WAIT_REQUEST, Core, HTTPRequest
from raftkv.client.sending.leader_checks import LeaderChecks
from raftkv.client.sending.runtime import ExchangeFailed, Flag, Runtime, Stopped, spawn

_PAUSE_SHARE: Final = 0.25  # of the time-out of an attempt, between two checks; the rest is the time-out of a check
_LATE_SECONDS: Final = 0.1  # after which a check is overdue; the node has been silent for the pause before it, too
_NOT_READY: Final = 503
_CLOSING_SECONDS: Final = 0.2  # in vain only if the end of the event loop has cancelled the request


def _marked(send: HTTPRequest, purpose: str) -> HTTPRequest:
    return replace(send, headers={**send.headers, WAIT_HEADER: purpose})


class NodeChecks:
    """Checks each node at which requests of one client wait, once for all of them."""

    def __init__(
        self, core: Core, runtime: Runtime, leader_checks: LeaderChecks, address_checks: AddressChecks
    ) -> None:
        self._core = core
        self._runtime = runtime
        self._leader_checks = leader_checks
        self._address_checks = address_checks
        self._checks: dict[str, tuple[Flag, Flag]] = {}  # by address: the failure, and the end of the checks

    def on_failure(self, address: str, callback: Callable[[], object]) -> Callable[[], None]:
        """Call a function when a node fails; return a function that removes it.

        :raises RuntimeError: no thread could be started.
        """
        if address not in self._checks or self._checks[address][0].is_set:
            flags = Flag(), Flag()
            spawn(self._runtime, self._check(address, *flags))
            self._checks[address] = flags
        failure, stop = flags = self._checks[address]
        remove = failure.on_set(callback)

        def forget() -> None:
            remove()
            if not failure.is_awaited and self._checks.get(address) is flags:
                del self._checks[address]
                stop.set()

        return forget

    async def _check(self, address: str, failure: Flag, stop: Flag) -> None:
        with suppress(Stopped):
            while True:
                status = await self._next_readiness(address, stop)
                if status is None or (status == _NOT_READY and await self._is_another_ready(address, stop)):
                    failure.set()
                    return

    async def _next_readiness(self, address: str, stop: Flag) -> int | None:
        """Like :meth:`_readiness`, after a pause; also ``None`` if the requests should move to a new leader."""
        pause = self._core.policy.attempt_timeout_seconds * _PAUSE_SHARE
        attempt = self._leader_checks.begin(address, stop, pause + _LATE_SECONDS)
        try:
            await self._runtime.wait(attempt, pause)
            return await self._readiness(address, attempt)
        except Stopped:
            if stop.is_set:
                raise
            return None
        finally:
            self._leader_checks.end(attempt)

    async def _is_another_ready(self, address: str, stop: Flag) -> bool:
        for other in self._core.route.candidates(self._runtime.now(), prefer_leader=True):
            if other != address and await self._readiness(other, stop) == 200:
                return True
        return False

    async def _readiness(self, address: str, stop: Flag) -> int | None:
        """Return the status of a node's health check; ``None`` without a response."""
        seconds = self._core.policy.attempt_timeout_seconds * (1 - _PAUSE_SHARE)
        check = _marked(self._core.probe(address, "/health/ready", seconds), WAIT_CHECK)
        try:
            answer = await self._runtime.exchange(check, stop)
        except ExchangeFailed:
            return None
        if answer.headers.get("x-raft-members") not in (None, self._core.route.members.id):
            self._core.heard(address, answer.headers)  # a client that only waits gets no other response
        self._address_checks.start()
        return answer.status


class LongWait:
    """The open requests of one call: at most one at each address."""

    def __init__(self, runtime: Runtime, checks: NodeChecks) -> None:
        self._runtime = runtime
        self._checks = checks
        self._exchanges: dict[str, _Exchange] = {}

    async def exchange(self, address: str, send: HTTPRequest, stop: Flag) -> Answer:
        """Like :meth:`Runtime.exchange`, but it also fails when the node does."""
        if stop.is_set:
            raise Stopped
        woken, exchange = Flag(), _Exchange()
        with ExitStack() as callbacks:
            try:
                callbacks.callback(self._checks.on_failure(address, woken.set))
                spawn(self._runtime, exchange.run(self._runtime, _marked(send, WAIT_REQUEST)))
            except RuntimeError:  # no thread can be started
                return await self._runtime.exchange(send, stop)
            if earlier := self._exchanges.get(address):  # it keeps the place until the node has the new request
                callbacks.callback(earlier.stop.set)
            self._exchanges[address] = exchange
            callbacks.callback(stop.on_set(woken.set))
            callbacks.callback(exchange.ended.on_set(woken.set))
            await self._runtime.wait(woken, math.inf)
        if isinstance(exchange.outcome, Answer):
            return exchange.outcome
        if stop.is_set:
            raise Stopped
        raise exchange.take_error()

    async def close(self) -> None:
        """Close the connections, and wait for that: it takes a cancelled request out of the lock's queue."""
        pending = [exchange for exchange in self._exchanges.values() if not exchange.ended.is_set]
        for exchange in pending:
            exchange.stop.set()
        for exchange in pending:
            await self._runtime.wait(exchange.ended, _CLOSING_SECONDS)


class _Exchange:
    """A request that runs in the background."""

    def __init__(self) -> None:
        self.stop = Flag()
        self.ended = Flag()
        self.outcome: Answer | Exception | None = None

    async def run(self, runtime: Runtime, send: HTTPRequest) -> None:
        try:
            self.outcome = await runtime.exchange(send, self.stop)
        except Stopped:
            pass  # the call has ended
        except Exception as error:  # the call raises it
            self.outcome = error
        self.ended.set()

    def take_error(self) -> Exception:
        """Return why there is no response. The error is not kept, since its traceback refers to this object."""
        error, self.outcome = self.outcome, None
        return error if isinstance(error, Exception) else ExchangeFailed("its health check failed", maybe_received=True)
