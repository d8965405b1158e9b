"""Runs a function of the user while the program leads an election: ``lead`` for a caller, ``run`` in the background.

The function is a task of its own. So a cancellation of ``lead`` arrives here, where no error of the function's cleanup
can replace it, and where it differs from a cancellation within the function.
"""

import _thread
import math
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from inspect import isawaitable
from types import TracebackType
from typing import Any, Final, Protocol

from raftkv.client.fences.fencing import SCOPES, Scope
from raftkv.client.host.call_hook import ATTEMPTS
from raftkv.client.recipes.lock_program import CampaignProgram
from raftkv.client.recipes.recovery import Recovery
from raftkv.client.results import ClientClosed
from raftkv.client.routing.remedies import Remedy, remedy_of
from raftkv.client.sending.call_runner import CallRunner
from raftkv.client.sending.runtime import Runtime, Stopped, Task, wait_for_any
from raftkv.errors import Conflict, Forbidden, RaftKVError

STOP_SECONDS: Final = 10.0  #: after which a function that should stop is logged, and a stopping Twisted client resigns
_EXITS: Final = (SystemExit, KeyboardInterrupt)


class LeadProgram[T]:
    """Campaigns, runs the function, and resigns, as often as necessary.

    :param what: names it in the log.
    :param campaign: makes the campaign for one term.
    :param leadership: makes the object that ``work`` is called with.
    :param persists: whether only a request to stop ends it, and no result or error.
    :ivar term: the leadership, while the function runs.
    :ivar threads: has the one that runs a blocking function at the moment.
    """

    def __init__(
        self,
        runner: CallRunner,
        what: str,
        work: Callable[[Any], Awaitable[T] | T],
        *,
        campaign: Callable[[], CampaignProgram],
        leadership: Callable[[CallRunner, CampaignProgram], object],
        persists: bool,
    ) -> None:
        self.term: CampaignProgram | None = None
        self.threads: set[int] = set()
        self._runner = runner
        self._what = what
        self._work = work
        self._campaign = campaign
        self._leadership = leadership
        self._persists = persists
        self._recovery = Recovery(runner, what)
        self._recovery.is_accepted = persists  # no caller would receive a refusal
        self._settling = ExitStack()  # after a cancellation, lets the client's close() wait for the resignation
        self._handled: BaseException | None = None  # by the code around ``lead``, so no request to stop it

    async def lead(self) -> T:
        """Return the result of work that completed before its leadership was lost."""
        try:
            while True:
                lock = self._campaign()
                lock.recovery = self._recovery
                handle = self._leadership(self._runner, lock)  # kept here, since its collection ends the keepalives
                scope = Scope(self._runner, f"the function of {self._what}", is_job=True)
                with self._settling:
                    if await self._is_elected(lock, scope) and (results := await self._serve(lock, scope, handle)):
                        return results[0]
        except _EXITS as error:
            if self._persists:  # the process may continue
                self._recovery.ended(error)
            raise
        except Exception as error:
            if not isinstance(error, self._runner.runtime.cancellation):
                self._recovery.ended(error)
            raise

    async def _is_elected(self, lock: CampaignProgram, scope: Scope) -> bool:
        """Wait for the election; return ``False`` after the pause that follows an error."""
        try:
            await lock.enter(scope)
        except Exception as error:
            is_stop = isinstance(error, self._runner.runtime.cancellation) or self._runner.closing.is_set
            # Forbidden also at the start: the credentials are valid, and a role can be granted.
            if is_stop or not (self._persists or isinstance(error, Forbidden)):
                raise
            await self._recovery.pause(error)
            return False
        return True

    async def _serve(self, lock: CampaignProgram, scope: Scope, handle: object) -> list[T]:
        """Run the function for one term, and resign; return its result, or nothing if it has to start again."""
        self.term = lock
        try:
            task: Task[T] = self._runner.runtime.start_work(partial(self._call, scope, handle))
            cancellation = await self._wait_for_end(task, lock)
        finally:
            self.term = None
        if isinstance(task.error, Stopped) and task.error.__context__ is not None:
            report_cleanup(self._runner, self._what, task.error.__context__)
        stop = exit_in(task.error, [self._handled]) or cancellation
        if stop is None and self._runner.closing.is_set and (self._persists or not task.results):
            stop = ClientClosed()
        if stop is not None:
            return [await self._end(task, lock, stop)]
        if task.error is not None:
            await self._recover(task.error, lock)
            return []
        with nullcontext() if self._persists else scope.ending():  # the work of run() has no end
            is_lost = await lock.release_after_work(has_failed=False)
        if is_lost:
            self._report_loss(lock)
        elif self._persists:
            self._runner.reporter.repeats(self._what, "has returned")
            await self._recovery.slow_down()
        else:
            return task.results
        return []

    def _call(self, scope: Scope, handle: object) -> Awaitable[T] | T:
        self._handled = sys.exception()
        self.threads = {_thread.get_ident()}
        result = None
        try:
            scope.enter()
            result = self._work(handle)
            return result
        finally:
            self.threads = set()
            # The blocking client runs this in the caller's context. The others await the result in one of its own.
            if not isawaitable(result):
                scope.exit()

    async def _wait_for_end(self, task: Task[T], lock: CampaignProgram) -> BaseException | None:
        """Wait for the function, and pass on each reason to stop. Return the cancellation of ``lead``, if any."""
        runtime, closing = self._runner.runtime, self._runner.closing
        reasons = [lock.keeper.lost, closing]
        cancellation: BaseException | None = None
        is_stopping = False
        deadline = math.inf
        while not task.ended.is_set:
            try:
                is_woken = await wait_for_any(runtime, [task.ended, *reasons], deadline - runtime.now())
            except runtime.cancellation as error:
                if cancellation is None:
                    self._settling.enter_context(self._runner.settling())
                cancellation = error
                task.cancel_message = next(iter(error.args), None)
                is_woken = True
            if not is_woken:
                gives_up = is_stopping and not runtime.waits_for_work
                self._runner.reporter.overdue(self._what, STOP_SECONDS, gives_up=gives_up)
                if not task.is_cancelled:
                    task.cancel()
                if gives_up:
                    break
                deadline = math.inf
            elif not task.ended.is_set:
                reasons = [] if closing.is_set else [reason for reason in reasons if not reason.is_set]
                if not is_stopping:
                    deadline = runtime.now() + STOP_SECONDS
                is_stopping = cancellation is not None or closing.is_set
                # A function that has resigned may be closing the client itself, so it has time until the deadline.
                if lock.is_in_use or cancellation is not None:
                    task.cancel()  # first, or it would hit the cleanup of a function that the next line has woken
                lock.stopping.set()
        return cancellation

    async def _end(self, task: Task[T], lock: CampaignProgram, stop: BaseException) -> T:
        """Resign after a request to stop. Raise it, unless the function has a result or an error of its own."""
        is_closed = isinstance(stop, ClientClosed) or self._runner.is_closed
        has_result = task.results and task.is_cancelled and not lock.keeper.is_lost
        if task.error is not None and task.error is not stop and not isinstance(task.error, Stopped):
            if self._persists or is_of_client(task.error):
                report_cleanup(self._runner, self._what, task.error)
            else:
                stop = task.error
        if lock.is_in_use and not is_closed:
            await lock.release_at_exit()
        if has_result and not self._persists:
            return task.results[0]
        raise stop

    async def _recover(self, error: BaseException, lock: CampaignProgram) -> None:
        """Resign after an error of the function. Then raise it, or return when the next campaign is due."""
        # Whether an outage outlasts the lease is chance, so it must not decide the end of the program.
        is_temporary = all(remedy_of(each) is not Remedy.PROGRAM for each in leaves(error))
        if not is_temporary and is_of_client(error) and await lock.release_after_work(has_failed=True):
            self._report_loss(lock)
            return
        repeats = is_temporary or self._persists
        cause = leaves(error)[0] if is_temporary else error
        if repeats:
            self._recovery.report_repeat(cause)
        if lock.is_in_use:
            with suppress(RaftKVError):  # it ends with its lease in any case
                await lock.release()
        if not repeats:
            if isinstance(error, self._runner.runtime.cancellation):  # which lead() would take for a clean stop
                self._recovery.ended(error)
            raise error
        await self._recovery.slow_down(cause)

    def _report_loss(self, lock: CampaignProgram) -> None:
        if not self._runner.closing.is_set:
            reason = lock.keeper.failure or "it was released, or its lease has expired"
            self._runner.reporter.lost_leadership(self._what, reason)


class Leading(Protocol):
    """What a candidate needs of a :class:`LeadProgram`, or of the program of ``share``."""

    term: CampaignProgram | None
    threads: set[int]

    async def lead(self) -> object: ...


class CandidateProgram:
    """Runs a :class:`Leading` program in the background. It can be started again after its end.

    :param make: makes the program for each start.
    """

    def __init__(self, runner: CallRunner, make: Callable[[], Leading]) -> None:
        self._runner = runner
        self._make = make
        self._lead = make()
        self._task: Task[None] = Task()
        self._runtime: Runtime | None = None  # of the task; another process or event loop has another one
        self._is_stopping = False

    @property
    def is_leader(self) -> bool:
        """Whether the function runs in this process, and its leadership is not lost."""
        term = self._lead.term
        return term is not None and term.is_in_use and not term.keeper.is_lost

    @property
    def is_own_thread(self) -> bool:
        """Whether the caller is the blocking function."""
        return _thread.get_ident() in self._lead.threads

    async def start(self) -> None:
        """Begin to campaign in the background. This does not wait for the cluster.

        :raises raftkv.errors.Conflict: it runs in this process already.
        """
        if self._runner.closing.is_set:
            raise ClientClosed
        if self._is_running():
            raise Conflict("this candidate is running already; stop it first, or make another one")
        runtime = self._runner.runtime
        self._lead = self._make()
        self._is_stopping = False
        self._task = runtime.launch(self._run)
        self._runtime = runtime
        runtime.if_lost(self.stop)

    async def stop(self) -> None:
        """Stop the function, wait for it, and resign. This does nothing unless the candidate runs in this process."""
        await self.ask_to_stop()
        if self._is_running():
            await self._runner.runtime.wait(self._task.ended, math.inf)

    async def ask_to_stop(self) -> None:
        """Ask the function to stop, without waiting. A second request does not interrupt its cleanup."""
        if self._is_running() and not self._is_stopping:
            self._is_stopping = True
            self._task.cancel()

    async def leave(
        self,
        kind: type[BaseException] | None = None,
        error: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> None:
        """End a ``with`` block. If a cancellation has ended it, further ones take effect only after ten seconds."""
        runtime = self._runner.runtime
        await self.ask_to_stop()
        if kind is not None and issubclass(kind, runtime.cancellation):  # anyio repeats it at each await
            repeated: BaseException | None = None
            deadline = runtime.now() + STOP_SECONDS
            while self._is_running() and (left := deadline - runtime.now()) > 0:
                try:
                    await runtime.wait(self._task.ended, left)
                except runtime.cancellation as cancellation:
                    repeated = cancellation
            if repeated is not None:
                raise repeated
        await self.stop()

    def _is_running(self) -> bool:
        return self._runtime is self._runner.runtime and not self._task.ended.is_set

    async def _run(self) -> None:
        ATTEMPTS.set(None)  # its requests are no attempts of the call that has started it
        SCOPES.set(())  # it outlives the block or job that has started it
        await self._lead.lead()  # which logs each end that the program has not asked for


def report_cleanup(runner: CallRunner, what: str, error: BaseException) -> None:
    """Log the error of a function that was stopping, unless it only shows that the program or the client ends."""
    if not isinstance(error, _EXITS) and not (runner.closing.is_set and is_of_client(error)):
        runner.reporter.cleanup_failed(what, error)


def leaves(error: BaseException) -> list[BaseException]:
    """Return the errors within a group or Twisted's ``FirstError``, or a single error."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in leaves(each)]
    first = getattr(error, "subFailure", None)
    return [error] if first is None else leaves(first.value)


def is_of_client(error: BaseException) -> bool:
    """Return whether an error comes only from calls of the client."""
    return all(isinstance(each, RaftKVError | Stopped) for each in leaves(error))


def exit_in(error: BaseException | None, ignored: list[BaseException | None]) -> BaseException | None:
    """Return the ``SystemExit`` or ``KeyboardInterrupt`` that an error is, or has replaced during a cleanup."""
    if error is None or any(error is each for each in ignored):
        return None
    if isinstance(error, _EXITS):
        return error
    ignored.append(error)
    if isinstance(error.__cause__, _EXITS):  # "raise ... from" has handled it
        return None
    return next(filter(None, (exit_in(each, ignored) for each in (*leaves(error), error.__context__))), None)
