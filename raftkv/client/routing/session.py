"""The client's part of applying each write exactly once: a client ID, and sequence numbers within a window.

Servers record the responses to a client's last 1,024 sequence numbers. So the distance between the lowest and the
highest number in use has to stay below that. Otherwise the response to a write that is being retried could be discarded
while a thousand later writes complete.

A cluster keeps a limited number of sessions, each for an hour. So a new client continues the session of one that
was closed or garbage collected. Otherwise it draws its ID at its first write, since the process may be copied before
that, from an image of its memory.

Later copies share the ID. So a session that was idle skips a random distance, and the copies use different numbers. A
copy whose numbers have fallen below the window of another one draws a new ID.
"""

import os
import sys
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from time import time as wall_seconds
from types import MethodType
from typing import Final
from weakref import WeakKeyDictionary, WeakMethod, ref

from raftkv.client.host.process import this_process
from raftkv.client.routing.client_credentials import ClientCredentials
from raftkv.common.tls import ClientTls

SESSION_WINDOW: Final = 1024  # responses that servers record for each client: part of the protocol
_ID_BYTES: Final = 16
_MAX_CLOSED: Final = 256
# Copies of a process from one memory image have its pid and its closed sessions. Only the wall clock shows the pause.
_MAX_CLOSED_SECONDS: Final = 30.0
_IDLE_SECONDS: Final = 1.0
_SKIP_BYTES: Final = 4  # two copies meet in one window once in two million times; 63 bits last for 68 years of skips
# The garbage collector clears each weak reference that is part of the garbage, and such an owner would equal no other.
_REACHABLE_OWNERS: Final[WeakKeyDictionary[ClientSession, object]] = WeakKeyDictionary()


def session_owner(cluster: tuple[object, ...], credentials: ClientCredentials, tls: ClientTls | None) -> object:
    """Return a value that is equal for clients that may continue each other's sessions.

    :param cluster: the arguments by which the client reaches its cluster.
    """
    secrets = credentials.password, credentials.token, tls and tls.identity
    return _unowned((cluster, credentials.user, credentials.namespace, secrets))


def _unowned(value: object) -> object:
    """Return a value to compare that keeps no secret, and no object of the user alive."""
    if isinstance(value, partial):  # from_env makes a new one for each client
        value = value.func, value.args, tuple(value.keywords.items())
    if isinstance(value, tuple):
        return tuple(map(_unowned, value))
    if value is None or isinstance(value, str):
        return value and sha256(value.encode(errors="surrogatepass")).digest()
    try:
        return WeakMethod(value) if isinstance(value, MethodType) else ref(value)
    except TypeError:  # it has no weak references, so it equals nothing
        return object()


class ClientSession:
    """Assigns sequence numbers.

    :param entropy: returns a number of random bytes. Two clients with the same ID would get each other's responses.
    :param window: the maximum distance between numbers in use.
    :param owner: see :func:`session_owner`; ``None``, or entropy of the user: the session is only for this client.
    :ivar clock: returns Unix time. A monotonic clock need not count the time that a process spends in an image.
    :ivar is_doubtful: set it when a write ends with an unknown outcome.
    :ivar client_id: in hexadecimal, as in the header ``X-Client-Id``; empty until the session has been used.
    """

    def __init__(self, *, entropy: Callable[[int], bytes], window: int = SESSION_WINDOW, owner: object = None) -> None:
        self.client_id = ""
        self._entropy = entropy
        self._window = window
        self._next = 1
        self.clock: Callable[[], float] = wall_seconds
        self._used_at = 0.0  # when a number was last taken while none was in use
        self.is_doubtful = False
        self._owner = _REACHABLE_OWNERS[self] = owner if entropy is os.urandom else None
        self._closed = this_process().closed_sessions  # after a fork, no new client reads this one
        for client_id, (other, _, _, closed_at) in reversed(self._closed.copy().items()):
            if abs(wall_seconds() - closed_at) > _MAX_CLOSED_SECONDS:
                break
            # Only one thread's pop succeeds. Its number counts: another client may have used the session meanwhile.
            if other == self._owner and (taken := self._closed.pop(client_id, None)):
                self.client_id, (_, self._next, self._used_at, _) = client_id, taken
                break
        self._lowest = self._next  # all lower numbers are released
        self._under_way: set[int] = set()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # A program that makes a client for each request and never closes it would use up the cluster's sessions.
        # At exit, the globals of modules may be gone. A signal handler can interrupt the constructor.
        if not is_finalizing() and hasattr(self, "_under_way"):
            self.close()

    def __len__(self) -> int:
        """Return how many numbers are in use."""
        return len(self._under_way)

    def close(self) -> None:
        """Leave the session to a later client, if it was used and the outcome of each write is known."""
        owner, self._owner = self._owner, None
        if owner is None or self._next == 1 or self._under_way or self.is_doubtful:
            return
        # A late call of the closed client must not use the numbers of the next one.
        client_id, self.client_id = self.client_id, os.urandom(_ID_BYTES).hex()
        self._closed[client_id] = owner, self._next, self._used_at, wall_seconds()
        for oldest in list(self._closed)[:-_MAX_CLOSED]:
            self._closed.pop(oldest, None)

    def take(self) -> int | None:
        """Return a new number, or ``None`` while the window is full."""
        if not self._under_way:
            self._resume()
        number = self._next
        if number - self._lowest >= self._window:
            return None
        self._next = number + 1
        self._under_way.add(number)
        return number

    def take_many(self, count: int) -> range | None:
        """Return consecutive new numbers, or ``None`` while the window is too full.

        :param count: at most the size of the window.
        """
        if not self._under_way:
            self._resume()
        if self._next + count - self._lowest > self._window:
            return None
        numbers = range(self._next, self._next + count)
        self._next += count
        self._under_way.update(numbers)
        return numbers

    def leave(self, client_id: str) -> str:
        """Leave an ID to a copy of the process; return the ID to use instead. Numbers in use stay valid with both."""
        if client_id == self.client_id:  # otherwise another call has replaced it
            self._draw_id()
        return self.client_id

    def _resume(self) -> None:
        now = self.clock()
        if not self.client_id:
            self._draw_id()
        elif abs(now - self._used_at) >= _IDLE_SECONDS:
            self._lowest = self._next = self._next + int.from_bytes(self._entropy(_SKIP_BYTES)[:_SKIP_BYTES], "big")
        self._used_at = now

    def _draw_id(self) -> None:
        self.client_id = self._entropy(_ID_BYTES).hex()

    def give_back(self, number: int) -> None:
        """Release a number. Nothing may be sent with it after that."""
        self._under_way.remove(number)
        if number == self._lowest:
            self._lowest += 1
            while self._lowest < self._next and self._lowest not in self._under_way:
                self._lowest += 1
