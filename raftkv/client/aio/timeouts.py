"""Time-outs of the client for asyncio, which also expire while freezegun has stopped the clock of the event loop."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress


def is_under_freezegun() -> bool:
    """Return whether freezegun has replaced the clock of the event loop."""
    return getattr(time.monotonic, "__module__", "") == "freezegun.api"


def timeout(seconds: float | None) -> AbstractAsyncContextManager[asyncio.Timeout]:
    """Return :func:`asyncio.timeout`, or under freezegun an equivalent that needs no timer of the loop."""
    return _timeout_by_thread(seconds) if seconds and is_under_freezegun() else asyncio.timeout(seconds)


@asynccontextmanager
async def _timeout_by_thread(seconds: float) -> AsyncIterator[asyncio.Timeout]:
    loop = asyncio.get_running_loop()

    def expire() -> None:
        with suppress(RuntimeError):  # the block has ended meanwhile
            scope.reschedule(0)

    def wake_loop() -> None:
        with suppress(RuntimeError):  # it is closed
            loop.call_soon_threadsafe(expire)

    async with asyncio.timeout(None) as scope:
        timer = threading.Timer(min(seconds, threading.TIMEOUT_MAX), wake_loop)
        timer.daemon = True
        timer.start()
        try:
            yield scope
        finally:
            timer.cancel()
