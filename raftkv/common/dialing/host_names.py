"""Decides how long to wait for the lookup of a host name, and which address to dial next.

- Each new connection looks the name up, or shares the lookup that is running. A lookup outlasts the attempt.
- If the lookup fails or is slow, the last known addresses are dialled. New ones follow as soon as they are known.
- Addresses are dialled in the resolver's order, except that those that have failed recently come last.

Threads share a :class:`HostNames` without a lock, which a fork could copy while it is held. At worst a lookup is
repeated.
"""

import _socket
import _thread
import math
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

PATIENCE_SECONDS: Final = 0.25  #: for a lookup or an address, before the next choice is tried (RFC 8305)
LOOKUP_PENDING: Final = "the lookup of the host name has not finished"
LOOKUP_FAILED: Final = "the host name cannot be resolved"
NO_CONNECTION: Final = "no connection in time"
NO_HANDSHAKE: Final = "no TLS handshake in time"
NEW_OWNER: Final = "DNS does not answer, and the server at the last known address is not of this cluster"

_CURRENT_SECONDS: Final = 5.0  # for which the result of a lookup counts as the answer of DNS
_AVOIDED_SECONDS: Final = 30.0
_LOST_SECONDS: Final = 60.0  # after which a lookup is replaced; a green thread may never run again
_MAX_HOSTS: Final = 1024
_real_seconds = time.monotonic
if sys.platform != "win32" and hasattr(time, "clock_gettime"):  # freezegun may be active during this import
    _real_seconds = partial(time.clock_gettime, time.CLOCK_MONOTONIC)

#: Starts the lookup of a name. It calls back with the IP addresses, or with none and the reason if that is known.
type Resolver = Callable[[str, Callable[[Sequence[str], str], None]], None]


def socket_address(address: str, port: int) -> tuple[int, Any]:
    """Return the family of an IP address, and the argument for ``connect``.

    :raises socket.gaierror: it is a name.
    """
    # gevent's function would wait for its pool of threads.
    found = _socket.getaddrinfo(address.encode(errors="replace"), port, 0, socket.SOCK_STREAM, 0, socket.AI_NUMERICHOST)
    return found[0][0], found[0][4]


def address_text(address: str, _port: int = 0, _flow: int = 0, scope: int = 0) -> str:
    """Return the IP address of a socket address, with the interface if it is link-local."""
    return f"{address}%{scope}" if scope and "%" not in address else address


def resolve_in_thread(name: str, done: Callable[[Sequence[str], str], None]) -> None:
    """The system's :data:`Resolver`. Unlike that of an executor, its thread does not delay the end of the program."""

    def run() -> None:
        try:
            found: list[Any] = socket.getaddrinfo(name, 0, 0, socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:  # the latter for a name such as a..b
            done((), getattr(error, "strerror", None) or str(error))
        else:
            done([address_text(*address) for *_, address in found], "")

    try:
        _thread.start_new_thread(run, ())
    except RuntimeError:  # the interpreter is shutting down, or there are too many threads
        run()


class _Lookup:
    def __init__(self, began: float) -> None:
        self.began = began
        self.pid = os.getpid()  # its thread does not exist in the child of a fork
        self.is_done = False
        self.waiters: dict[object, Callable[[], object]] = {}


class _Host:
    def __init__(self) -> None:
        self.addresses: tuple[str, ...] = ()
        self.resolved_at = -math.inf
        self.problem = ""  # of the last lookup
        self.lookup: _Lookup | None = None
        self.failed_at: dict[tuple[str, int], float] = {}  # by address and port
        self.clusters: dict[int, str] = {}  # by port

    def resolved(self, lookup: _Lookup, now: Callable[[], float], addresses: Sequence[str], reason: str) -> None:
        if addresses:
            self.addresses, self.resolved_at, self.problem = tuple(dict.fromkeys(addresses)), now(), ""
            self.failed_at = {key: at for key, at in self.failed_at.copy().items() if key[0] in addresses}
        else:
            self.resolved_at, self.problem = -math.inf, f"{LOOKUP_FAILED}: {reason}" if reason else LOOKUP_FAILED
        lookup.is_done = True
        for wake in lookup.waiters.copy().values():
            wake()


class HostNames:
    """The results of one resolver."""

    def __init__(self) -> None:
        self._hosts: dict[str, _Host] = {}

    def host(self, name: str) -> _Host:
        """Return the entry of a name."""
        if name not in self._hosts and len(self._hosts) >= _MAX_HOSTS:
            self._hosts.pop(next(iter(self._hosts.copy())), None)
        return self._hosts.setdefault(name, _Host())


SYSTEM_NAMES: Final = HostNames()  #: shared by the process, so that a new client has the addresses of earlier ones


class Dialing:
    """One attempt to connect to a host: first :meth:`look_up`, then :meth:`take` addresses until one is connected.

    :param name: a host name or an IP address.
    :ivar address: the one that is connected.
    :ivar is_remembered: whether DNS has not confirmed that address, so that it may have a new owner.
    :ivar step: the reason to report if the time ends now.
    """

    def __init__(
        self,
        name: str,
        port: int,
        *,
        names: HostNames = SYSTEM_NAMES,
        resolver: Resolver = resolve_in_thread,
        now: Callable[[], float] = _real_seconds,
    ) -> None:
        self.name, self.port, self.now = name, port, now
        self.address = ""
        self.is_remembered = False
        self.step = LOOKUP_PENDING
        self._resolver = resolver
        self._began = now()
        self._taken: list[str] = []
        self._lookup: _Lookup | None = None
        self._error: Exception | None = None
        try:
            _, address = socket_address(name, 0)
        except socket.gaierror:
            self._host, self.is_name = names.host(name), True
        else:
            self._host, self.is_name = _Host(), False
            self._host.addresses, self._host.resolved_at = (address_text(*address),), math.inf

    @contextmanager
    def look_up(self, wake: Callable[[], object], limit_seconds: float = PATIENCE_SECONDS) -> Iterator[float]:
        """Start or share a lookup, and yield for how long to wait for it.

        :param wake: called when it ends, in the resolver's thread.
        :param limit_seconds: the wait if no address is known. The default suits a caller that can try other hosts.
        """
        if not self.is_name:
            yield 0.0
            return
        host, now = self._host, self.now()
        lookup = self._lookup or host.lookup
        if lookup is None or (
            lookup is not self._lookup
            and (lookup.is_done or lookup.pid != os.getpid() or now > lookup.began + _LOST_SECONDS)
        ):
            lookup = host.lookup = _Lookup(now)
            self._resolver(self.name, partial(host.resolved, lookup, self.now))
        self._lookup = lookup
        lookup.waiters[self] = wake
        if host.addresses:
            limit_seconds = PATIENCE_SECONDS - max(0.0, now - lookup.began)
        try:
            yield 0.0 if lookup.is_done else max(0.0, limit_seconds)
        finally:
            del lookup.waiters[self]

    @property
    def is_looking_up(self) -> bool:
        """Whether its lookup is running."""
        return self._lookup is not None and not self._lookup.is_done

    @property
    def is_new_name(self) -> bool:
        """Whether no lookup of the name has a result yet, not even a failure."""
        return not self._host.addresses and not self._host.problem

    @property
    def address_count(self) -> int:
        """How many addresses of the name are known."""
        return len(self._host.addresses)

    @property
    def untried(self) -> list[str]:
        """The addresses that were not taken, the best first."""
        failed_at, since = self._host.failed_at, self.now() - _AVOIDED_SECONDS
        left = (address for address in self._host.addresses if address not in self._taken)
        return sorted(left, key=lambda address: max(since, failed_at.get((address, self.port), since)))

    def take(self) -> str:
        """Return the next address to dial; empty if there is none at the moment."""
        if address := next(iter(self.untried), ""):
            self._taken.append(address)
            self.step = NO_CONNECTION
        return address

    def connected(self, address: str) -> None:
        """Note the address that has accepted first. Those that were dialled after it can be taken again."""
        host = self._host
        if address in self._taken:
            del self._taken[self._taken.index(address) + 1 :]
            host.failed_at.update({(slower, self.port): self.now() for slower in self._taken[:-1]})
        self.address, self.step = address, NO_HANDSHAKE
        self.is_remembered = host.resolved_at < self._began - _CURRENT_SECONDS or address not in host.addresses

    @property
    def has_moved(self) -> bool:
        """Whether the connected address was only remembered, and DNS has named others since."""
        return self.is_remembered and self.address not in self._host.addresses

    def failed(self, error: Exception) -> None:
        """Note why an address was not connected. A failed handshake says more, and stays the reason."""
        if not self.address or self._error is None:
            self._error = error

    def handshake_failed(self, error: OSError) -> None:
        """Note why the connected address is of no use. A refused certificate says more than other errors."""
        from ssl import SSLError  # slow to import, and loaded by the handshake

        self.avoid()
        if not isinstance(self._error, SSLError):
            self._error = OSError(NO_HANDSHAKE) if isinstance(error, TimeoutError) else error.with_traceback(None)

    def avoid(self) -> None:
        """Let later attempts prefer other addresses to the connected one, or else to the first that was dialled."""
        if self._taken:
            self._host.failed_at[self.address or self._taken[0], self.port] = self.now()

    def error(self) -> Exception:
        """Return why no address is left. The error is not kept, since its traceback will refer to this object."""
        error, self._error = self._error, None
        return error or OSError(self._host.problem or LOOKUP_PENDING)

    @property
    def cluster(self) -> str:
        """Identifies the cluster that was last found at this name and port; empty if none was."""
        return self._host.clusters.get(self.port, "")

    def found(self, cluster: str) -> None:
        """Note the cluster of the connected server."""
        if cluster and not self.is_remembered:
            self._host.clusters[self.port] = cluster

    def forget(self) -> bool:
        """Discard the addresses of the name, unless DNS confirms them; return whether it does not."""
        if self._host.resolved_at >= self._began - _CURRENT_SECONDS:
            return False
        self._host.addresses = ()
        return True
