"""The time limits of a client's calls, and the pauses between attempts and between whole calls."""

import math
from dataclasses import dataclass
from numbers import Real
from random import Random
from typing import Final

from raftkv.errors import BadRequest

# A session expires an hour after its last write. A write that is repeated after that would be applied twice.
MAX_TIMEOUT_SECONDS: Final = 600.0
_ATTEMPTS: Final = 3  # that have to fit into a short call


def time_limit(name: str, seconds: float | None) -> float:
    """Check a time limit in seconds; ``None`` returns the maximum.

    :param name: the argument's name, for the error.
    :raises ValueError: it is not a positive number.
    """
    if seconds is None:
        return MAX_TIMEOUT_SECONDS
    if isinstance(seconds, bool) or not isinstance(seconds, Real) or not seconds > 0:
        raise ValueError(f"{name}: found {seconds!r}, expected a number of seconds above 0, or None for the maximum")
    return float(seconds)


def check_timeout(seconds: float) -> None:
    """Check the time limit of a single call.

    :raises BadRequest: it is not a number of seconds, or more than :data:`MAX_TIMEOUT_SECONDS`.
    """
    if isinstance(seconds, bool) or not isinstance(seconds, Real) or not 0 < seconds <= MAX_TIMEOUT_SECONDS:
        expected = f"expected a number of seconds above 0, at most {MAX_TIMEOUT_SECONDS:g}"
        raise BadRequest(f"timeout: found {seconds!r}, {expected}")


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """The time-outs and the back-off of a client.

    :ivar timeout_seconds: for a whole call, including retries.
    :ivar attempt_timeout_seconds: for one attempt, so that an unresponsive node does not use up the whole call. It is
        longer than a node waits for a leader (``limits.leaderWait``, 3 seconds).
    :ivar connect_timeout_seconds: for a connection, and again for the first handshake at an address.
    :ivar first_backoff_seconds: the upper limit of the back-off before the second attempt at an address.
    :ivar max_backoff_seconds: the upper limit after many attempts.
    """

    timeout_seconds: float = 10.0
    attempt_timeout_seconds: float = 4.0
    connect_timeout_seconds: float = 1.0
    first_backoff_seconds: float = 0.05
    max_backoff_seconds: float = 1.0

    def __post_init__(self) -> None:
        if self.timeout_seconds > MAX_TIMEOUT_SECONDS:
            raise ValueError(
                f"timeout: found {self.timeout_seconds!r}, expected at most {MAX_TIMEOUT_SECONDS:g} seconds (servers "
                "forget a client's writes after an hour)"
            )

    def attempt_seconds(self, timeout_seconds: float, least_seconds: float = 0.0) -> float:
        """Return the limit of an attempt, given the call's own limit, and the least that it may shrink to."""
        return min(self.attempt_timeout_seconds, max(timeout_seconds / _ATTEMPTS, least_seconds))

    def retry_seconds(self, timeout_seconds: float | None) -> float:
        """Return the time for a second attempt after the first has timed out; 0 or less if the call ends with that.

        :param timeout_seconds: the call's own limit, if any.
        """
        if timeout_seconds is None:
            return min(self.attempt_timeout_seconds, self.timeout_seconds - self.attempt_timeout_seconds)
        return self.attempt_seconds(timeout_seconds)

    def extended(self, attempt_seconds: float, handshake_factor: float) -> float:
        """Return the limit of an attempt with a longer handshake, so that its request has as much time as usual."""
        return attempt_seconds + max(0.0, handshake_factor - 1) * min(self.connect_timeout_seconds, attempt_seconds)

    def backoff_seconds(self, failures: int, random: Random) -> float:
        """Return a random back-off after a number of failures (from 1) at an address: half the upper limit, or more."""
        doublings = min(failures - 1, 32)  # avoids an overflow after a long outage
        bound = min(self.first_backoff_seconds * 2.0**doublings, self.max_backoff_seconds)
        return bound * (0.5 + 0.5 * random.random())


_BETWEEN_CALLS: Final = RetryPolicy(first_backoff_seconds=1.0, max_backoff_seconds=8.0)
_QUIET_SECONDS: Final = 30.0  # more than a call and a registration's wait for its next check take together


class Backoff:
    """The pauses between whole calls that fail, for something that repeats them without a time limit.

    :ivar due: the end of the last pause.
    """

    def __init__(self, policy: RetryPolicy = _BETWEEN_CALLS) -> None:
        self._policy = policy
        self._failures = 0
        self.due = -math.inf

    def is_quiet(self, now: float) -> bool:
        """Return whether the last failure is so long ago that the next one has a new cause."""
        return now > self.due + _QUIET_SECONDS

    def next_attempt(self, now: float, random: Random, *, grows: bool = True) -> float:
        """Note a failure, and return the time of the next attempt.

        :param grows: ``False`` after an outage, whose end should be noticed soon. The call has backed off by itself.
        """
        if self.is_quiet(now):
            self._failures = 0
        self._failures += grows
        self.due = now + self._policy.backoff_seconds(self._failures if grows else 1, random)
        return self.due
