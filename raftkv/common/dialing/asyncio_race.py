"""Dials the addresses of a host with overlapping attempts on asyncio.

``happy_eyeballs_delay`` of ``create_connection`` does the same, but only for the result of its own lookup.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, ExitStack, suppress

from raftkv.common.dialing.host_names import NO_CONNECTION, PATIENCE_SECONDS, Dialing, socket_address


async def race(
    dialing: Dialing,
    timeout_seconds: float,
    opened: Callable[[socket.socket], None],
    timeout: Callable[[float], AbstractAsyncContextManager[object]],
) -> socket.socket:
    """Return the first socket that is connected; the other parameters are those of ``SocketRace``.

    :param timeout: replaces ``asyncio.timeout``, since a test may have frozen the clock of the event loop.
    :raises OSError: no address is left.
    """

    async def attempt(address: str) -> socket.socket | None:
        try:
            with ExitStack() as unless_connected:
                family, target = socket_address(address, dialing.port)
                connecting = unless_connected.enter_context(socket.socket(family, socket.SOCK_STREAM))
                opened(connecting)
                connecting.setblocking(False)
                async with timeout(timeout_seconds):
                    await asyncio.get_running_loop().sock_connect(connecting, target)
                unless_connected.pop_all()
                return connecting
        except OSError as error:
            is_late = isinstance(error, TimeoutError)
            dialing.failed(OSError(NO_CONNECTION) if is_late else OSError(*error.args))
            return None

    pending: dict[asyncio.Task[socket.socket | None], str] = {}
    try:
        while True:
            if address := dialing.take():
                pending[asyncio.create_task(attempt(address))] = address
            if not pending:
                raise dialing.error()
            with suppress(TimeoutError):
                async with timeout(PATIENCE_SECONDS):
                    await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in [each for each in pending if each.done()]:
                address = pending.pop(task)
                if connected := task.result():
                    dialing.connected(address)
                    return connected
    finally:
        for task in pending:
            if task.done() and not task.cancelled() and (unused := task.result()):
                unused.close()
            elif not task.get_loop().is_closed():
                task.cancel()
