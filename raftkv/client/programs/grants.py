"""Acquires a lock or a lease, and releases it if the caller does not receive it.

That happens if the caller is cancelled, a signal handler raises, the response does not arrive in time, or no thread can
be started to keep the lock alive. Servers record the response to each sequence number. So the client sends the same
request again, which returns the lock or lease, and then releases it. Both requests run in the background.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from raftkv.client.http_call import HTTPCall
from raftkv.client.operations import Operation
from raftkv.client.programs.call_runner import SETTLING_SECONDS, Engine
from raftkv.client.runtime import Flag
from raftkv.errors import RaftKVError

T = TypeVar("T")
R = TypeVar("R")


async def take(
    engine: Engine,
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
    :param timeout_seconds: as for :meth:`Engine.begin`.
    """
    with engine.settling():
        call = engine.begin(make(), timeout_seconds=timeout_seconds)
        granted: list[T] = []
        try:
            granted.append(await engine.finish(call))
            return await keep(granted[0])
        except GeneratorExit:
            raise  # the event loop has ended, so nothing can be sent
        except BaseException as error:
            if granted or (error.outcome == "unknown" if isinstance(error, RaftKVError) else call.is_doubtful):
                returning = _give_back(engine, call.repeated(engine.runtime.now()), granted, give_back)
                await see_through(engine, returning)
            raise
        finally:
            engine.end(call)


async def give_back(engine: Engine, make: Callable[[], Operation[T]], *, timeout_seconds: float | None = None) -> T:
    """Carry out an operation that releases a lock or lease, even if the caller is cancelled meanwhile."""
    with engine.settling():
        call = engine.begin(make(), timeout_seconds=timeout_seconds)
        try:
            return await engine.finish(call)
        except (RaftKVError, GeneratorExit):
            raise
        except BaseException:
            await see_through(engine, engine.insist(call.repeated(engine.runtime.now())))
            raise
        finally:
            engine.end(call)


async def give_back_at_exit(
    engine: Engine, release: Callable[[], Awaitable[object]], operation: Operation[object]
) -> None:
    """Wait up to two seconds for ``release``. If the client is closed meanwhile, send ``operation`` in its place."""
    deadline = engine.runtime.now() + SETTLING_SECONDS

    async def run() -> None:
        try:
            await release()
        except RaftKVError:
            if engine.closing.is_set and (now := engine.runtime.now()) < deadline:
                await engine.insist(engine.core.call(operation, timeout_seconds=deadline - now, now=now))

    await see_through(engine, run())


async def _give_back(
    engine: Engine, repeat: HTTPCall[T], granted: list[T], give_back: Callable[[T], Operation[object] | None]
) -> None:
    if granted:
        engine.end(repeat)
    else:
        granted.append(await engine.insist(repeat))
    if (operation := give_back(granted[0])) is not None:
        await engine.insist(engine.core.call(operation, now=engine.runtime.now()))


async def see_through(engine: Engine, program: Coroutine[Any, Any, Any]) -> None:
    """Run a coroutine in the background, and wait up to two seconds for its end. Its errors are ignored."""
    ended = Flag()

    async def run() -> None:
        with engine.settling():
            try:
                with suppress(RaftKVError):  # nothing was granted, or it ends after its time to live
                    await program
            finally:
                ended.set()

    try:
        engine.spawn(run())
    except RuntimeError:  # no thread can be started: there are too many, or the interpreter is shutting down
        await run()
    else:
        await engine.runtime.wait(ended, SETTLING_SECONDS)
