"""How something that lasts as long as its process continues after a failed call, and how it starts without a leader."""

import math

from raftkv.client.results import ClientClosed
from raftkv.client.routing.policy import Backoff
from raftkv.client.routing.remedies import Remedy, remedy_of
from raftkv.client.sending.call_runner import CallRunner
from raftkv.client.sending.runtime import Flag
from raftkv.errors import Unauthenticated


class Recovery:
    """The failures of one campaign, observer, registration or cache.

    :param what: names it in the log.
    :ivar is_accepted: whether the cluster has accepted its credentials. The owner sets it after a success.
    """

    def __init__(self, runner: CallRunner, what: str) -> None:
        self.what = what
        self.is_accepted = False
        self._runner = runner
        self._backoff = Backoff()
        self._logged: set[type] = set()  # the causes since the back-off was last quiet
        self._repeats = Backoff()  # of the user's function
        self._traced: set[type] = set()  # its errors since that back-off was last quiet

    def outlasts(self, error: Exception) -> bool:
        """Return whether to continue after an error of its own request."""
        remedy = remedy_of(error)
        if remedy is Remedy.PROGRAM or self._runner.closing.is_set:
            return False
        return self.is_accepted or remedy is not Remedy.ACCESS

    async def pause(self, error: Exception, stop: Flag | None = None, *, until: float = math.inf) -> None:
        """Log an error unless its cause was logged already, and wait for the next attempt.

        :param stop: ends the pause, and has to be set when the client is closed; ``None``: only that ends it.
        :param until: the latest end of the pause, on the clock of the runtime.
        """
        due, runtime = self.next_attempt(error), self._runner.runtime
        await runtime.wait(stop or self._runner.closing, min(due, until) - runtime.now())

    def next_attempt(self, error: Exception) -> float:
        """Log an error unless its cause was logged already, and return the time of the next attempt."""
        runner = self._runner
        now, is_outage = runner.runtime.now(), remedy_of(error) is Remedy.TIME
        if self._backoff.is_quiet(now):
            self._logged.clear()
        if type(error) not in self._logged and not runner.closing.is_set:
            self._logged.add(type(error))
            runner.reporter.continues(self.what, error)
        self.is_accepted |= not is_outage
        due = self._backoff.next_attempt(now, runner.core.random, grows=not is_outage)
        return runner.next_login() if isinstance(error, Unauthenticated) else due

    def report_repeat(self, error: BaseException) -> None:
        """Log an error after which the user's function runs again; the first of its class with the traceback."""
        if self._repeats.is_quiet(self._runner.runtime.now()):
            self._traced.clear()
        traced = None if type(error) in self._traced else error
        self._traced.add(type(error))
        self._runner.reporter.repeats(self.what, f"has raised {type(error).__name__}: {error}", traced)

    async def slow_down(self, error: BaseException | None = None) -> None:
        """Pause before the user's function runs again."""
        runtime = self._runner.runtime
        await runtime.wait(self._runner.closing, self.next_repeat(error) - runtime.now())

    def next_repeat(self, error: BaseException | None) -> float:
        """Return when the user's function may run again. It has side effects, so the pause grows after any error."""
        runner = self._runner
        due = self._repeats.next_attempt(runner.runtime.now(), runner.core.random)
        return runner.next_login() if isinstance(error, Unauthenticated) else due

    def ended(self, error: BaseException) -> None:
        """Log the error that ends the owner: a task or thread may keep it until the process ends."""
        if not self._runner.closing.is_set:
            self._runner.reporter.ended(self.what, error)


class Start:
    """A caller's limited wait for the first attempt of a task in the background, which continues after the wait.

    :param seconds: the argument ``start_within``.
    :ivar deadline: on the clock of the runtime.
    :ivar reason: why the first attempt has not succeeded.
    :ivar ended: set at the end of the first attempt.
    :raises ClientClosed: the client is closed.
    """

    def __init__(self, runner: CallRunner, seconds: float) -> None:
        if runner.closing.is_set:
            raise ClientClosed
        self.deadline = runner.runtime.now() + seconds
        self.ended = Flag()
        self._runner = runner
        self._seconds = seconds
        self.reason = "no leader has responded in time"
        self._error: Exception | None = None  # for the caller

    def end(self, error: Exception | None = None) -> bool:
        """Note the end of an attempt; return whether the caller raises its error, so that the task has to end."""
        if self.ended.is_set:
            return False
        if error is not None:
            self.reason = str(error)
        is_final = error is not None and remedy_of(error) is Remedy.PROGRAM
        self._error = error if is_final else None
        self.ended.set()
        return is_final

    async def wait(self, share: float = 1.0) -> None:
        """Wait for the first attempt, but only until a share of the time has passed."""
        runtime = self._runner.runtime
        await runtime.wait(self.ended, self.deadline - (1 - share) * self._seconds - runtime.now())

    def finish(self) -> None:
        """End the caller's wait, and raise the first attempt's error if only the program can remedy it."""
        self.ended.set()
        error, self._error = self._error, None
        if self._runner.closing.is_set:
            raise ClientClosed
        if error is not None:
            raise error

    def report(self, what: str) -> None:
        """Log that the caller continues without a success.

        :param what: says how it starts.
        """
        self._runner.reporter.started_behind(what, self.reason)
