"""Measures each call of a client for the user's hook ``on_call``."""

from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, Final


@dataclass(frozen=True, slots=True, kw_only=True)
class CallReport:
    """A call that has ended.

    :ivar operation: the method, such as ``"get"``; for an object that a method has returned, ``"lock.acquire"``.
    :ivar node: the address of the last attempt; ``None`` if there was none.
    :ivar attempts: the number of requests, including retries and logins.
    :ivar duration: in seconds, including all waits.
    :ivar error: the exception that the caller gets; ``None`` after a success.
    """

    operation: str
    node: str | None
    attempts: int
    duration: float
    error: BaseException | None


type OnCall = Callable[[CallReport], object]


@dataclass(slots=True)
class Attempts:
    """The requests of one call so far."""

    count: int = 0
    node: str | None = None

    def add(self, node: str) -> None:
        """Count a request."""
        self.count += 1
        self.node = node


ATTEMPTS: Final[ContextVar[Attempts | None]] = ContextVar("raftkv_attempts", default=None)  #: of the current call
_IS_IN_HOOK: Final = ContextVar("raftkv_is_in_hook", default=False)  # its own calls would recurse without end


def hooked[**P, T](
    handle: Any,
    name: str,
    function: Callable[P, Awaitable[T]],
    in_caller: Callable[[Any, Callable[[], None]], None] | None = None,
) -> Callable[P, Coroutine[Any, Any, T]]:
    """Return a function that also reports to the client's hook; without a hook, the function itself.

    :param handle: a client, or an object that it has returned.
    :param in_caller: given the runtime, runs a function in the caller's thread; ``None`` if that is the current one.
    """
    if handle._runner.reporter.on_call is None or _IS_IN_HOOK.get():
        return function  # type: ignore[return-value]  # only the native client has other awaitables, and checks
    return partial(_measure, handle._runner, handle._operation_prefix + name, in_caller, function)


async def _measure[T](
    runner: Any, operation: str, in_caller: Any, function: Callable[..., Awaitable[T]], /, *args: Any, **kwargs: Any
) -> T:
    runtime, outer, attempts = runner.runtime, ATTEMPTS.get(), Attempts()
    began = runtime.now()

    def end(error: BaseException | None) -> None:
        ATTEMPTS.set(outer)
        if not attempts.count and error is None:
            return  # such as the next record of a page that has arrived
        report = CallReport(
            operation=operation,
            node=attempts.node,
            attempts=attempts.count,
            duration=runtime.now() - began,
            error=error,
        )
        if in_caller is None:
            _call_hook(runner.reporter, report)
        else:
            in_caller(runtime, partial(_call_hook, runner.reporter, report))

    ATTEMPTS.set(attempts)
    try:
        result = await function(*args, **kwargs)
    except GeneratorExit:
        raise  # from the garbage collector, in any context
    except BaseException as error:
        end(None if isinstance(error, StopAsyncIteration) else error)
        raise
    end(None)
    return result


def _call_hook(reporter: Any, report: CallReport) -> None:
    context = copy_context()  # a copy needs no reset, which a signal handler could interrupt
    context.run(_IS_IN_HOOK.set, True)
    try:
        context.run(reporter.on_call, report)
    except Exception as error:
        reporter.callback_failed("the hook on_call", error)
