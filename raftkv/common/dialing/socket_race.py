"""Dials the addresses of a host with overlapping attempts on plain sockets, for code without asyncio or Twisted."""

import math
import os
import selectors
import socket
import sys
import threading
from collections.abc import Callable, Collection
from contextlib import closing, suppress

from raftkv.common.dialing.host_names import NO_CONNECTION, PATIENCE_SECONDS, Dialing, socket_address


class SocketRace:
    """The attempts of one :class:`Dialing`. The caller waits until one of the sockets in ``pending`` is writable.

    :param timeout_seconds: for each address.
    :param opened: called with each new socket.
    """

    def __init__(
        self, dialing: Dialing, timeout_seconds: float, opened: Callable[[socket.socket], None] = lambda _: None
    ) -> None:
        self.dialing = dialing
        self.pending: dict[socket.socket, tuple[str, float]] = {}  # the address and the deadline of each
        self._timeout_seconds = timeout_seconds
        self._opened = opened
        self._next_at = -math.inf

    def advance(self) -> float:
        """End and start the attempts that are due; return the seconds until the next call.

        :raises OSError: no address is left.
        """
        now = self.dialing.now()
        for late in [each for each, (_, deadline) in self.pending.items() if deadline <= now]:
            self._fail(late, TimeoutError(NO_CONNECTION))
        while now >= self._next_at:
            self._next_at = now + PATIENCE_SECONDS  # also without an address, since a lookup may bring one
            if address := self.dialing.take():
                self._start(address, now)
        if not self.pending:
            raise self.dialing.error()
        return min(self._next_at, *(deadline for _, deadline in self.pending.values())) - now

    def finish(self, writable: socket.socket) -> bool:
        """Return whether a socket is connected. It then belongs to the caller, and the other attempts end."""
        if number := writable.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._fail(writable, OSError(number, _error_text(number)))
            return False
        address, _ = self.pending.pop(writable)
        self.dialing.connected(address)
        self.close()
        return True

    def close(self) -> None:
        """End the pending attempts."""
        self._next_at = -math.inf
        while self.pending:
            self.pending.popitem()[0].close()

    def _start(self, address: str, now: float) -> None:
        try:
            family, target = socket_address(address, self.dialing.port)
            connecting = socket.socket(family, socket.SOCK_STREAM)
        except OSError as error:  # such as on a kernel without IPv6
            self.dialing.failed(error.with_traceback(None))
            self._next_at = -math.inf
            return
        self.pending[connecting] = address, now + self._timeout_seconds
        try:
            self._opened(connecting)
            connecting.setblocking(False)
            with suppress(BlockingIOError):  # the attempt is in progress
                connecting.connect(target)
        except OSError as error:
            self._fail(connecting, error.with_traceback(None))

    def _fail(self, connecting: socket.socket, error: OSError) -> None:
        del self.pending[connecting]
        connecting.close()
        self.dialing.failed(error)
        self._next_at = -math.inf


def wait_for_lookup(dialing: Dialing, limit_seconds: float) -> None:
    """Block for :meth:`Dialing.look_up`."""
    ended = threading.Event()
    with dialing.look_up(ended.set, limit_seconds) as seconds:
        ended.wait(seconds)


def first_writable(sockets: Collection[socket.socket], seconds: float) -> socket.socket | None:
    """Block until the attempt of a socket has ended, and return that socket; ``None`` after the time."""
    with selectors.DefaultSelector() as selector:
        for each in sockets:
            selector.register(each, selectors.EVENT_WRITE)
        ready = {key.fileobj for key, _ in selector.select(seconds)}
    return next((each for each in sockets if each in ready), None)


def connect_socket(dialing: Dialing, timeout_seconds: float, lookup_seconds: float = 30.0) -> socket.socket:
    """Block until a host is connected, like :func:`socket.create_connection`.

    :param timeout_seconds: for each address; it is also the time-out of the returned socket.
    :raises OSError: there is no connection.
    """
    wait_for_lookup(dialing, lookup_seconds)
    with closing(SocketRace(dialing, timeout_seconds)) as race:
        while True:
            seconds = race.advance()
            if (writable := first_writable(race.pending, seconds)) and race.finish(writable):
                writable.settimeout(timeout_seconds)
                return writable


def _error_text(number: int) -> str:
    """Return the text of a socket's error. On Windows, ``os.strerror`` knows none of them."""
    if sys.platform == "win32":
        from ctypes import FormatError

        return FormatError(number)
    return os.strerror(number)
