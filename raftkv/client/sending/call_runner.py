"""Carries out the calls of one client: admits, sends and retries them, and cancels them when the client is closed.

:mod:`raftkv.client.sending.http_call` decides what to send and how to proceed after each attempt.
"""

import math
import os
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftkv.client.fences.fencing import InheritedFence, Scope
from raftkv.client.host.call_hook import ATTEMPTS, OnCall
from raftkv.client.host.process import this_process
from raftkv.client.operations import Operation, login
from raftkv.client.operations.answers import Answer
from raftkv.client.results import CertificateRefused, ClientClosed, UnexpectedAnswer
from raftkv.client.routing.discovered_route import LOOKUP_CHECK_SECONDS
from raftkv.client.routing.policy import Backoff, check_timeout
from raftkv.client.routing.retry import GiveUp, RetryAfter
from raftkv.client.sending.address_checks import AddressChecks
from raftkv.client.sending.admission import Admission
from raftkv.client.sending.fenced_writes import FencedWrites
from raftkv.client.sending.http_call import Core, Finished, HTTPCall
from raftkv.client.sending.leader_checks import LeaderChecks
from raftkv.client.sending.long_waits import LongWait, NodeChecks
from raftkv.client.sending.reporting import Reporter, WriteLine, write_to_logging
from raftkv.client.sending.runtime import (
    ExchangeFailed,
    Flag,
    ResponseTooLarge,
    Runtime,
    Stopped,
    Stream,
    read_whole,
    spawn,
)
from raftkv.client.sending.shared_calls import CROWD, Outcome, SharedCalls
from raftkv.errors import Conflict, LockNotHeld, RaftKVError, RequestTimeout, Unauthenticated

SETTLING_SECONDS: Final = 2.0  #: how long a cancelled caller, or close(), waits until a lock or lease was returned
_RELEASE_POLL_SECONDS: Final = 0.01
_IGNORED_TOKEN: Final = "none"  # refused once there are users, which causes another login


class CallRunner:
    """Carries out the calls, watches and leases of one client.

    In the child of a fork it starts with new client IDs, connections and locks. So does an unpickled copy, and a
    runner that is used in another event loop than before.

    :param make_core: makes the :class:`~raftkv.client.sending.http_call.Core`, given ``entropy``.
    :param max_running: the maximum number of concurrent requests; other calls wait.
    :param entropy: returns random bytes for the first client IDs. Later ones use the system's, because copies of a
        generator could return the same bytes in several children.
    :param write: writes the lines of the log. It can be pickled.
    :ivar reporter: counts and logs retries and the like.
    :ivar closing: set when the client is closed. Everything that was spawned ends then.
    """

    def __init__(
        self,
        make_core: Callable[..., Core],
        make_runtime: Callable[[], Runtime],
        *,
        max_running: int,
        entropy: Callable[[int], bytes] = os.urandom,
        write: WriteLine = write_to_logging,
        on_call: OnCall | None = None,
    ) -> None:
        if not isinstance(max_running, int) or max_running < 1:
            raise ValueError(f"max_connections: found {max_running!r}, expected at least 1")
        self.closing = Flag()
        self._make_core = make_core
        self._make_runtime = make_runtime
        self._max_running = max_running
        self._write = write
        self.reporter = Reporter(write, on_call)
        # _here() checks these at the start of each operation. The rest uses them directly, to save a system call.
        self._parts = _Parts(make_core(entropy=entropy), make_runtime(), max_running, self.reporter, self.closing)

    def __reduce__(self) -> tuple[Callable[..., CallRunner], tuple[object, ...]]:
        make = partial(CallRunner, max_running=self._max_running, write=self._write, on_call=self.reporter.on_call)
        return make, (self._make_core, self._make_runtime)

    @property
    def core(self) -> Core:
        """The state that all calls share."""
        return self._here().core

    @property
    def runtime(self) -> Runtime:
        """Sends requests, waits, and has the clock."""
        return self._here().runtime

    @property
    def fenced_writes(self) -> FencedWrites:
        """The writes that the release of their lock waits for."""
        return self._here().fenced_writes

    def single[T](self, kind: type[T]) -> T:
        """Return the client's one object of a class, for this process and event loop. Recipes keep their state in it.

        It is made at the first use, without arguments. If it has a method ``close``, :meth:`close` calls that.
        """
        singles = self._here().singles
        found: T = singles[kind] if kind in singles else singles.setdefault(kind, kind())
        return found

    def call[T](
        self, operation: Operation[T], *, timeout_seconds: float | None = None, stop: Flag | None = None
    ) -> Coroutine[Any, Any, T]:
        """Carry out an operation.

        :param timeout_seconds: for the whole call; ``None``: the client's.
        :param stop: cancels the call when it is set.
        """
        if operation.fence is None:
            return self._call(operation, timeout_seconds, stop)
        return self._call_fenced(operation.fence, operation, timeout_seconds, stop)

    async def _call[T](self, operation: Operation[T], timeout_seconds: float | None, stop: Flag | None) -> T:
        parts = self._parts
        others = len(parts.admission.inside) + parts.shared.pending
        is_crowded = others >= CROWD or (others > 0 and parts.shared.is_busy)
        if is_crowded and stop is None and (shared := self._here().shared).accepts(operation):
            if timeout_seconds is not None:
                check_timeout(timeout_seconds)
            member = await shared.attempt(operation, timeout_seconds)
            result: T = await self._continue(member.call, member.outcome) if member.call else member.result
        else:
            result = await self._carry_out(self.begin(operation, timeout_seconds=timeout_seconds), stop=stop)
        return result

    async def _call_fenced[T](
        self, fence: tuple[bytes, int], operation: Operation[T], timeout_seconds: float | None, stop: Flag | None
    ) -> T:
        try:
            return await self.fenced_writes.track(fence, self._call(operation, timeout_seconds, stop))
        except LockNotHeld as refusal:
            if not isinstance(fence, InheritedFence):
                raise
            if not await self._has_ended_well(fence.scope, stop or self.closing):
                refusal.inherited_from(fence.scope.origin)
                raise
        return await self.call(operation.with_fence(fence.choose_again()), timeout_seconds=timeout_seconds, stop=stop)

    async def _has_ended_well(self, scope: Scope, stop: Flag) -> bool:
        """Wait briefly for the response to a release, which may have overtaken a write."""
        runtime = self._parts.runtime
        deadline = runtime.now() + SETTLING_SECONDS
        while (has := scope.has_ended_well()) is None and runtime.now() < deadline and not stop.is_set:
            await runtime.wait(stop, _RELEASE_POLL_SECONDS)
        return bool(has)

    async def open(
        self, call: HTTPCall[Any], stop: Flag, *, on_retry: Callable[[str], None], until: float = math.inf
    ) -> Stream | None:
        """Open a stream, with retries.

        :param call: made by the caller, who uses it again after the stream breaks.
        :param on_retry: called with the reason for each further attempt.
        :param until: when to return ``None`` if there is no stream, on the clock of the runtime.
        :raises RaftKVError: the retries failed.
        :raises Stopped: ``stop`` was set.
        """
        while (left := until - self._parts.runtime.now()) > 0:
            if not self._parts.core.route.addresses:
                await self.rest(self._await_addresses(call), stop, until=until)
                continue
            if self._parts.core.route.comparison.is_due:
                await self._compare_addresses(call, stop)
            if call.needs_token:
                try:
                    await self._get_token(min(call.deadline, until), stop)
                except ClientClosed:
                    raise Stopped from None
                continue
            opened = await self._open_once(call, stop, left)
            if not isinstance(opened, RetryAfter | GiveUp):
                return opened
            if isinstance(opened, RetryAfter):
                self.reporter.retried(self._parts.runtime.now(), opened.reason)
                on_retry(opened.reason)
            await self.rest(opened, stop, until=until)
        return None

    async def rest(self, verdict: RetryAfter | GiveUp, stop: Flag, *, until: float = math.inf) -> None:
        """Wait for the back-off before another attempt.

        :param until: when to return even if it is not over.
        :raises RaftKVError: there is no other attempt.
        :raises Stopped: ``stop`` was set.
        """
        if isinstance(verdict, GiveUp):
            raise verdict.error
        runtime = self._parts.runtime
        delay = min(verdict.delay_seconds, until - runtime.now())
        if stop.is_set or (delay > 0 and await runtime.wait(stop, delay)):
            raise Stopped

    def check_addresses(self) -> None:
        """Start the checks of addresses that are due. Each call does that itself."""
        self._parts.address_checks.start()

    def next_login(self) -> float:
        """Return when a task in the background should continue after its credentials were refused.

        All tasks of the client get the same time, so that they share one login.
        """
        parts = self._parts
        now, backoff = parts.runtime.now(), parts.login_backoff
        return backoff.due if now < backoff.due else backoff.next_attempt(now, parts.core.random)

    def spawn(self, program: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. It has to end when :attr:`closing` is set.

        :raises RuntimeError: no thread could be started for it; the coroutine was closed.
        """
        spawn(self._parts.runtime, program)

    async def close(self) -> None:
        """Cancel pending calls and close all connections. Closing twice is allowed."""
        self.closing.set()
        parts = self._here()
        for stop in list(parts.running):
            stop.set()
        parts.admission.close()
        for each in list(parts.singles.values()):
            if hasattr(each, "close"):
                each.close()
        parts.address_checks.stop()
        deadline = parts.runtime.now() + SETTLING_SECONDS
        while parts.unsettled and (left := deadline - parts.runtime.now()) > 0:
            await parts.runtime.wait(next(iter(parts.unsettled)), left)
        parts.over.set()
        await parts.runtime.close()
        parts.core.session.close()
        parts.core.waiting_session.close()

    # -- for locks and leases that may have to be returned, see `grants` -----------------------------------------------

    @property
    def is_closed(self) -> bool:
        """Whether :meth:`close` has stopped waiting, so that :meth:`insist` cannot send either."""
        return self._parts.over.is_set

    def has_writes(self, fence: tuple[bytes, int]) -> bool:
        """Return whether writes with a fence are pending in an open client."""
        return fence in self._parts.fenced_writes and not self.closing.is_set

    def begin[T](self, operation: Operation[T], *, timeout_seconds: float | None = None) -> HTTPCall[T]:
        """Make a call. It keeps its sequence number until :meth:`end`.

        :param timeout_seconds: for the whole call, except the time that the operation itself may wait; ``None``: the
            client's.
        :raises ClientClosed: the client is closed.
        :raises BadRequest: the time-out is invalid.
        """
        parts = self._here()
        if self.closing.is_set:
            raise ClientClosed
        now, core = parts.runtime.now(), parts.core
        if timeout_seconds is not None:
            check_timeout(timeout_seconds)
            if operation.wait_seconds:
                # One attempt lasts for the whole wait: a request for a lock that is repeated can lose its place.
                return core.call_class(
                    core,
                    operation,
                    timeout_seconds=timeout_seconds + operation.wait_seconds,
                    attempt_timeout_seconds=core.policy.attempt_timeout_seconds + operation.wait_seconds,
                    now=now,
                )
        return core.call(operation, timeout_seconds=timeout_seconds, now=now)

    async def finish[T](self, call: HTTPCall[T]) -> T:
        """Carry out a call of :meth:`begin`. It can be repeated afterwards."""
        result: T = await self._carry_out(call, ends=False)
        return result

    def end(self, call: HTTPCall[Any]) -> None:
        """Release the sequence number of a call. Nothing may be sent with it after that."""
        call.end()
        self._parts.admission.admit()

    async def insist[T](self, call: HTTPCall[T]) -> T:
        """Carry out a call without waiting for admission. It continues for a moment after the client was closed."""
        call.admit()
        try:
            result: T = await self._attempts(call, self._parts.over)
            return result
        finally:
            self.end(call)

    @contextmanager
    def settling(self) -> Iterator[None]:
        """Let :meth:`close` wait for the end of this block, for up to two seconds."""
        unsettled = self._here().unsettled
        settled = Flag()
        unsettled[settled] = None
        try:
            yield
        finally:
            del unsettled[settled]
            settled.set()

    # -- one call ----------------------------------------------------------------------------------------------------

    def _here(self) -> _Parts:
        """Return the parts for this process and event loop; make new ones if needed."""
        while (parts := self._parts).process is not this_process() or parts.runtime.is_over():
            with this_process().lock:
                if self._parts is parts:  # otherwise another thread has done it
                    # Keep the client IDs in the next event loop, because a cluster remembers a limited number of them.
                    # But not if a sequence number is in use: it would stay so forever.
                    is_idle = parts.process is this_process() and parts.core.is_idle
                    core = parts.core if is_idle else self._make_core(entropy=os.urandom)
                    self._parts = _Parts(core, self._make_runtime(), self._max_running, self.reporter, self.closing)
        return parts

    async def _carry_out(self, call: HTTPCall[Any], *, ends: bool = True, stop: Flag | None = None) -> Any:
        parts = self._parts
        turn = parts.admission.enter(call)
        stop = Flag() if stop is None else stop
        try:
            if turn is not None and not turn.is_set:
                forget = stop.on_set(turn.set)
                try:
                    await parts.runtime.wait(turn, call.deadline - parts.runtime.now())
                finally:
                    forget()
            if self.closing.is_set or stop.is_set:
                raise call.abandoned(under_way=False)
            if turn is not None and not turn.is_set:
                raise call.too_late()
            parts.running[stop] = None
            return await (self._long_attempts if call.waits_long else self._attempts)(call, stop)
        finally:
            parts.running.pop(stop, None)
            if ends:
                call.end()
            parts.admission.leave(call)

    async def _continue(self, call: HTTPCall[Any], outcome: Outcome) -> Any:
        """Carry out a call whose shared attempt has given it no result."""
        parts = self._parts
        runtime = parts.runtime
        verdict: Finished[Any] | RetryAfter | GiveUp
        try:
            if isinstance(outcome, Answer):
                verdict = call.answered(runtime.now(), outcome)
            elif isinstance(outcome, ExchangeFailed):
                verdict = self.broke(call, outcome)
            elif outcome is None:
                call.declined()
                verdict = RetryAfter(0.0)
            else:
                raise call.abandoned(under_way=True) if isinstance(outcome, Stopped) else outcome
            if isinstance(verdict, Finished):
                parts.address_checks.after_success()
                return verdict.value
            if isinstance(verdict, RetryAfter) and verdict.reason:
                self.reporter.retried(runtime.now(), verdict.reason)
            with suppress(Stopped):  # the next step reports it
                await self.rest(verdict, self.closing)
            return await self._carry_out(call)
        finally:
            call.end()
            parts.admission.leave(call)

    async def _long_attempts(self, call: HTTPCall[Any], stop: Flag) -> Any:
        wait = LongWait(self._parts.runtime, self._parts.node_checks)
        try:
            result = await self._attempts(call, stop, wait)
        except GeneratorExit:
            raise  # the event loop has ended
        except BaseException:
            await wait.close()
            raise
        await wait.close()
        return result

    async def _attempts(self, call: HTTPCall[Any], stop: Flag, wait: LongWait | None = None) -> Any:
        while not self._parts.core.route.addresses:
            try:
                await self.rest(self._await_addresses(call), stop)
            except Stopped:
                raise call.abandoned(under_way=False) from None
        parts = self._parts
        runtime = parts.runtime
        while True:
            if parts.core.route.comparison.is_due:
                await self._compare_addresses(call, stop)
                if stop.is_set:
                    raise call.abandoned(under_way=False)
            if call.needs_token:
                await self._get_token(call.deadline, stop)
            send = call.send(runtime.now())
            if isinstance(send, GiveUp):
                raise send.error
            if self.reporter.on_call is not None and (attempts := ATTEMPTS.get()):
                attempts.add(call.address)
            verdict: Finished[Any] | RetryAfter | GiveUp | None
            try:
                if wait or call.is_repeatable:
                    answer = await (wait or parts.leader_checks).exchange(call.address, send, stop)
                else:  # leaving its node could only make it fail
                    answer = await runtime.exchange(send, stop)
            except runtime.cancellation:
                call.cancelled(runtime.now())
                raise
            except Stopped:
                if not self.closing.is_set:  # as for the parts of a cancelled put_many
                    call.cancelled(runtime.now())
                verdict = None
            except ExchangeFailed as broken:
                verdict = self.broke(call, broken)
            else:
                verdict = call.answered(runtime.now(), answer)
            if isinstance(verdict, Finished):
                parts.address_checks.after_success()
                return verdict.value
            if verdict is None:
                raise call.abandoned(under_way=True)
            if isinstance(verdict, GiveUp):
                raise verdict.error
            if verdict.reason:
                self.reporter.retried(runtime.now(), verdict.reason)
            if verdict.delay_seconds > 0 and await runtime.wait(stop, verdict.delay_seconds):
                raise call.abandoned(under_way=False)

    async def _compare_addresses(self, call: HTTPCall[Any], stop: Flag) -> None:
        await self._parts.address_checks.compare(call.deadline, stop)
        call.check_addresses()

    def _await_addresses(self, call: HTTPCall[Any]) -> RetryAfter | GiveUp:
        """Return how a call proceeds before the first result of ``discover``."""
        now = self._parts.runtime.now()
        if self._parts.core.route.find_addresses(now):
            return RetryAfter(0.0)
        return RetryAfter(LOOKUP_CHECK_SECONDS) if now < call.deadline else GiveUp(call.too_late())

    async def _get_token(self, deadline: float, stop: Flag) -> None:
        """Wait until the core has a token. One call logs in, and the others share its token or its refusal.

        :raises ClientClosed: ``stop`` was set.
        """
        parts = self._parts
        while parts.core.token is None:
            if stop.is_set:
                raise ClientClosed
            left = deadline - parts.runtime.now()
            if left <= 0:
                raise RequestTimeout("the client could not log in in time", "not_applied")
            if (other := parts.login) is None:
                await self._log_in(left, stop)
                continue
            woken = Flag()
            forget = stop.on_set(woken.set)
            other.done.on_set(woken.set)
            try:
                await parts.runtime.wait(woken, left)
            finally:
                forget()
            if other.refusal is not None:
                raise Unauthenticated(str(other.refusal)) from other.refusal

    async def _log_in(self, timeout_seconds: float, stop: Flag) -> None:
        parts = self._parts
        credentials = parts.core.credentials
        parts.login = own = _Login()
        try:
            secrets: list[str] = []
            if credentials.is_function:
                await parts.runtime.call_back(lambda: secrets.append(credentials.secret()))
            secret = secrets.pop() if secrets else credentials.secret()
            if credentials.user is not None:
                # Without admission: all places may be taken by calls that wait for this one.
                call = parts.core.call(
                    login(credentials.user, secret), timeout_seconds=round(timeout_seconds, 2), now=parts.runtime.now()
                )
                secret = await self._attempts(call, stop)
            parts.core.token = secret
        except Unauthenticated as refusal:
            own.refusal = refusal
            raise
        except Conflict as refusal:  # no users: a program with a password also runs against the cluster of its tests
            self._write("the login failed; continuing as anonymous: {reason}", is_warning=True, reason=refusal)
            parts.core.token = _IGNORED_TOKEN
        finally:
            parts.login = None
            own.done.set()

    def broke(self, call: HTTPCall[Any], broken: ExchangeFailed) -> RetryAfter | GiveUp:
        """Report a failed exchange or stream to its call; return how to proceed."""
        now = self._parts.runtime.now()
        if broken.timed_out and broken.maybe_received:
            return call.timed_out(now)
        if isinstance(broken, ResponseTooLarge) and broken.maybe_received:
            return call.too_large(now, str(broken))
        if broken.is_refusal:
            return call.refused(now, str(broken))
        return call.broke(now, str(broken), maybe_received=broken.maybe_received)

    async def _open_once(self, call: HTTPCall[Any], stop: Flag, limit_seconds: float) -> Stream | RetryAfter | GiveUp:
        send = call.send(self._parts.runtime.now())
        if isinstance(send, GiveUp):
            return send
        if limit_seconds < send.timeout_seconds:
            send = replace(send, timeout_seconds=limit_seconds)
        try:
            stream = await self._parts.runtime.open(send, stop)
        except self._parts.runtime.cancellation:
            call.cancelled(self._parts.runtime.now())
            raise
        except ExchangeFailed as broken:
            retry = self.broke(call, broken)
            if broken.is_refusal and isinstance(retry, RetryAfter):  # a watch may try for minutes
                self.reporter.failed(self._parts.runtime.now(), "a watch", CertificateRefused(retry.reason))
            return retry
        self._parts.core.heard(call.address, stream.headers)
        self._parts.address_checks.start()
        kind = stream.headers.get("content-type", "").partition(";")[0].strip().lower()
        if stream.status == 200 and kind == "text/event-stream":
            return stream
        try:
            answer = await read_whole(stream, send.timeout_seconds, stop)
        except ExchangeFailed as broken:
            return self.broke(call, broken)
        finally:
            stream.close()
        verdict = call.answered(self._parts.runtime.now(), answer)
        return GiveUp(_no_stream(answer)) if isinstance(verdict, Finished) else verdict


class _Login:
    """An attempt to get a token."""

    def __init__(self) -> None:
        self.done = Flag()
        self.refusal: Unauthenticated | None = None


class _Parts:
    """The state of a runner in one process and event loop.

    :ivar running: a flag for each running call, which cancels it.
    :ivar unsettled: a flag for each block that :meth:`CallRunner.close` waits for, set at its end.
    :ivar singles: the objects of :meth:`CallRunner.single`, by their classes.
    :ivar over: set when :meth:`CallRunner.close` stops waiting.
    """

    def __init__(self, core: Core, runtime: Runtime, max_running: int, reporter: Reporter, closing: Flag) -> None:
        core.route.on_other_cluster(reporter.other_cluster)
        self.process = this_process()
        self.core = core
        self.runtime = runtime
        self.admission = Admission(max_running)
        self.address_checks = AddressChecks(core, runtime, reporter, closing)
        self.leader_checks = LeaderChecks(core, runtime, closing)
        self.node_checks = NodeChecks(core, runtime, self.leader_checks, self.address_checks)
        self.fenced_writes = FencedWrites(runtime)
        self.singles: dict[type, Any] = {}
        self.running: dict[Flag, None] = {}
        self.unsettled: dict[Flag, None] = {}
        self.shared = SharedCalls(
            core, runtime, self.admission, self.leader_checks, self.address_checks, closing, self.unsettled
        )
        self.over = Flag()
        self.login: _Login | None = None
        self.login_backoff = Backoff()


def _no_stream(answer: Answer) -> RaftKVError:
    return UnexpectedAnswer(answer.status, "expected a stream of events")
