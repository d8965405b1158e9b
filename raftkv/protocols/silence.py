"""Decides when a connection between two nodes is dead, although it was never closed.

Each side sends something at least once a second. The connection reports its traffic and runs the timer; the reasons for
the rules are in ``docs/decisions/peer-connections.md``.
"""

from typing import Any, Final

from raftkv.transport.sending import SILENCE_SECONDS, host_responds

#: Part of the protocol, and no setting, since nodes may have different settings.
CHECK_SECONDS: Final = 0.5
_LEAST_LIMIT_SECONDS: Final = 3.0  # half of it has to exceed the second between two signs of life


class Silence:
    """The time for which nothing has arrived on one connection.

    It is counted in checks, and not read from a clock, so that a pause of this process does not count against the peer.

    :param limit_seconds: after which the connection is dead.
    :ivar seconds: of silence, as of the latest check.
    :ivar is_suspect: there is another sign that the connection is dead, and nothing has arrived since.
    """

    __slots__ = ("_has_received", "_limit_seconds", "is_suspect", "seconds")

    def __init__(self, limit_seconds: float) -> None:
        self._limit_seconds = max(limit_seconds, _LEAST_LIMIT_SECONDS)
        self._has_received = True
        self.seconds = 0.0
        self.is_suspect = False

    @property
    def is_long(self) -> bool:
        """Whether it has reached the limit."""
        return self.seconds >= self._limit_seconds

    def end(self) -> None:
        """Note that bytes have arrived, which need not complete a message."""
        self._has_received, self.seconds, self.is_suspect = True, 0.0, False

    def check(self, transport: Any) -> bool:
        """Count one interval, and return whether the connection is dead."""
        if self._has_received:
            self._has_received = False
            return False
        self.seconds += CHECK_SECONDS
        if self.is_suspect:
            return self.seconds >= self._limit_seconds / 2
        # A new connection does not help if the peer is busy or paused. But the host that responds may be a proxy.
        return self.is_long and (self.seconds >= SILENCE_SECONDS or not host_responds(transport))


def seconds_to_next_check(now: float) -> float:
    """Return a delay with which the checks of all connections coincide, so that an idle process wakes up less often."""
    return (round(now / CHECK_SECONDS) + 1) * CHECK_SECONDS - now
