"""Acquires a lock or a lease, and releases it if the caller does not receive it.

That happens if the caller is cancelled, a signal handler raises, the response does not arrive in time, or no thread can
be started to keep the lock alive. Servers record the response to each sequence number. So the client sends the same
request again, which returns the lock or lease, and then releases it. Both requests run in the background.
"""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

from raftkv.client.operations import Operation
from raftkv.client.sending.call_runner import SETTLING_SECONDS, CallRunner
from raftkv.client.sending.http_call import HTTPCall
from raftkv.client.sending.runtime import Flag
from raftkv.errors import RaftKVError


async def take[T, R](
    runner: CallRunner,
    make: Callable[[], Operation[T]],
    *,
    keep: Callable[[T], Awaitable[R]],
    give_back: Callable[[T], Operation[object] | None],
    timeout_seconds: float | None = None,
) -> R:
    """Carry out an operation that grants a lock or a lease, and return the result of ``keep``.

    :param keep: starts to keep the grant alive.
    :param give_back: makes the operation that releases the grant, for the case that it does not reach the caller.
        It returns ``None`` if the program has the same grant from another request.
    :param timeout_seconds: as for :meth:`CallRunner.begin`.
    """
    with runner.settling():
        call = runner.begin(make(), timeout_seconds=timeout_seconds)
        granted: list[T] = []
        try:
            granted.append(await runner.finish(call))
            return await keep(granted[0])
        except GeneratorExit:
            raise  # the event loop has ended, so nothing can be sent
        except BaseException as error:
            if granted or (error.outcome == "unknown" if isinstance(error, RaftKVError) else call.is_doubtful):
                returning = _give_back(runner, call.repeated(runner.runtime.now()), granted, give_back)
                await see_through(runner, returning)
            raise
        finally:
            runner.end(call)


async def give_back[T](
    runner: CallRunner,
    make: Callable[[], Operation[T]],
    *,
    timeout_seconds: float | None = None,
    prepare: Callable[[float], Awaitable[None]] | None = None,
) -> T:
    """Carry out an operation that releases a lock or lease, even if the caller is cancelled meanwhile.

    :param prepare: is awaited first, and is given the seconds that it may take: half of the call's.
    """
    with runner.settling():
        call = runner.begin(make(), timeout_seconds=timeout_seconds)
        try:
            if prepare is not None:
                await prepare((call.deadline - runner.runtime.now()) / 2)
                if runner.closing.is_set:  # meanwhile; close() waits for this block
                    return await runner.insist(call.repeated(runner.runtime.now()))
            return await runner.finish(call)
        except RaftKVError, GeneratorExit:
            raise
        except BaseException:
            await see_through(runner, runner.insist(call.repeated(runner.runtime.now())))
            raise
        finally:
            runner.end(call)


async def give_back_at_exit(
    runner: CallRunner, release: Callable[[], Awaitable[object]], operation: Operation[object]
) -> None:
    """Wait up to two seconds for ``release``. If the client is closed meanwhile, send ``operation`` in its place."""
    deadline = runner.runtime.now() + SETTLING_SECONDS

    async def run() -> None:
        try:
            await release()
        except RaftKVError:
            if runner.closing.is_set and (now := runner.runtime.now()) < deadline:
                await runner.insist(runner.core.call(operation, timeout_seconds=deadline - now, now=now))

    await see_through(runner, run())


async def _give_back[T](
    runner: CallRunner, repeat: HTTPCall[T], granted: list[T], give_back: Callable[[T], Operation[object] | None]
) -> None:
    if granted:
        runner.end(repeat)
    else:
        granted.append(await runner.insist(repeat))
    if (operation := give_back(granted[0])) is not None:
        await runner.insist(runner.core.call(operation, now=runner.runtime.now()))


async def see_through(runner: CallRunner, program: Coroutine[Any, Any, Any], seconds: float = SETTLING_SECONDS) -> None:
    """Run a coroutine in the background, and wait a limited time for its end. Its errors are ignored."""
    ended = Flag()

    async def run() -> None:
        with runner.settling():
            try:
                with suppress(RaftKVError):  # nothing was granted, or it ends after its time to live
                    await program
            finally:
                ended.set()

    try:
        runner.spawn(run())
    except RuntimeError:  # no thread can be started: there are too many, or the interpreter is shutting down
        await run()
    else:
        await runner.runtime.wait(ended, seconds)
