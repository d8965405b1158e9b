"""Hashes and checks passwords, one at a time and outside the reactor, and slows down clients that guess them."""

import hmac
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from argon2 import PasswordHasher
from argon2.exceptions import InvalidHashError, VerificationError
from twisted.internet.defer import Deferred, DeferredLock, fail, maybeDeferred, succeed
from twisted.python.failure import Failure

from raftkv.config.node_config import MAX_PASSWORD_CHARACTERS, MIN_PASSWORD_CHARACTERS
from raftkv.errors import BadRequest, Overloaded

#: Calls a blocking function outside the reactor, and fires with its result.
RunBlocking = Callable[[Callable[[], Any]], Deferred[Any]]

MAX_QUEUED: Final = 64  #: passwords that wait for the one that is being hashed
CLIENT_LEFT: Final = "the client has left while its login waited"

_HASHER: Final = PasswordHasher(time_cost=2, memory_cost=19_456, parallelism=1)
#: Checked for users who cannot log in, so that their refusal takes the same time.
_NO_HASH: Final = f"$argon2id$v=19$m={_HASHER.memory_cost},t={_HASHER.time_cost},p=1${'A' * 22}${'A' * 43}"
_NO_RESOURCES: Final = ("Memory allocation error", "Threading failure")  # argon2 has no class for them
_CACHE_SECONDS: Final = 300.0
_FREE_FAILURES: Final = 5
_MINUTE: Final = 60.0
_MAX_REMEMBERED: Final = 10_000  # to displace an entry takes so many hashes, which is longer than any penalty


def hash_password(password: str, min_characters: int = MIN_PASSWORD_CHARACTERS) -> str:
    """Return the argon2id hash of a new password; blocks for some 40 ms.

    :raises BadRequest: the password is too short or too long.
    """
    if not min_characters <= len(password) <= MAX_PASSWORD_CHARACTERS:
        raise BadRequest(
            f"password: expected {min_characters} to {MAX_PASSWORD_CHARACTERS} characters (auth.minPasswordLength)"
        )
    return _HASHER.hash(password)


def _matches(password_hash: str, password: str) -> bool:
    try:
        return _HASHER.verify(password_hash or _NO_HASH, password)
    except (VerificationError, InvalidHashError) as error:
        if str(error) in _NO_RESOURCES:  # a correct password would be remembered as wrong
            raise Overloaded(f"the password cannot be checked ({error}); retry later") from None
        return False


def remember[Key, Value](table: dict[Key, Value], key: Key, value: Value) -> Value:
    """Make an entry the newest one of a table that clients can fill, and discard the oldest one if it is full."""
    table.pop(key, None)
    if len(table) >= _MAX_REMEMBERED:
        del table[next(iter(table))]
    table[key] = value
    return value


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginAttempt:
    """A password that a client has sent.

    :ivar password_hash: of the user; empty if there is no such user, or the user cannot log in with a password.
    :ivar has_left: returns whether the client has stopped waiting.
    """

    user: str
    address: str
    password: str = field(repr=False)
    password_hash: str = field(repr=False)
    has_left: Callable[[], bool] = field(default=bool, compare=False)

    @property
    def source(self) -> tuple[str, str]:
        """The pair whose failures are counted. Other spellings of a name count as that name."""
        return self.user.strip().casefold()[:80], self.address


@dataclass(slots=True)
class _Failures:
    """The recent failures of one user from one address.

    :ivar times: when each wrong password was last tried, by its digest.
    """

    times: dict[bytes, float] = field(default_factory=dict)
    penalty_seconds: float = 0.0
    blocked_until: float = -math.inf

    def add(self, digest: bytes, now: float) -> None:
        is_repeat = digest in self.times
        self.times = {known: time for known, time in self.times.items() if time > now - _MINUTE} | {digest: now}
        if now > self.blocked_until + _MINUTE:
            self.penalty_seconds = 0.0
        if not is_repeat and (self.penalty_seconds or len(self.times) >= _FREE_FAILURES):
            self.penalty_seconds = min(2 * self.penalty_seconds or 1.0, _MINUTE)
            self.blocked_until = now + self.penalty_seconds


class PasswordChecks:
    """The password checks of one node.

    A success does not reset the failures: a busy program would reset those of a guesser at the same address.

    :param seconds: a monotonic clock.
    :param key: random; passwords are remembered as digests under this key.
    """

    def __init__(self, run: RunBlocking, seconds: Callable[[], float], key: bytes) -> None:
        self._run = run
        self._seconds = seconds
        self._key = key
        self._turn = DeferredLock()
        self._correct_until: dict[bytes, float] = {}
        self._failures: dict[tuple[str, str], _Failures] = {}
        self._pending: dict[bytes, list[tuple[LoginAttempt, Deferred[bool]]]] = {}

    def hash(self, password: str, min_characters: int) -> Deferred[str]:
        """Fire with the result of :func:`hash_password`."""
        return self._queue(lambda: self._run(lambda: hash_password(password, min_characters)))

    def is_remembered(self, attempt: LoginAttempt) -> bool:
        """Return whether the password was recently found to match this hash. HTTP Basic sends it with each request.

        :raises Overloaded: the client has to wait, even with the correct password: otherwise it could go on guessing.
        """
        now, failures = self._seconds(), self._failures.get(attempt.source)
        if failures is not None and now < failures.blocked_until:
            error = Overloaded("too many failed logins for this user from this address; retry later")
            error.retry_after_seconds = failures.blocked_until - now
            raise error
        return now < self._correct_until.get(self._digest(attempt), now)

    def check(self, attempt: LoginAttempt) -> Deferred[bool]:
        """Fire with whether a password is correct, or fail with :exc:`Overloaded`.

        Equal attempts share one place in the queue, as those of a pool of connections that has just started.
        Those from other addresses share only a success: each failure has to count for its own address.
        A password that has just failed is not hashed again: programs with an outdated one repeat it for hours.
        """
        if (failures := self._failures.get(attempt.source)) is not None and self._digest(attempt) in failures.times:
            # The entry keeps its place in the table, or repeats could displace a penalty without any hash.
            failures.add(self._digest(attempt), self._seconds())
            return succeed(False)
        result: Deferred[bool] = Deferred()
        waiting = self._pending.setdefault(self._digest(attempt), [])
        waiting.append((attempt, result))
        if len(waiting) == 1:
            self._queue(lambda: self._verify(attempt)).addBoth(self._report, attempt)
        return result

    def _queue[Value](self, work: Callable[[], Deferred[Value]]) -> Deferred[Value]:
        if len(self._turn.waiting) >= MAX_QUEUED:
            return fail(Overloaded(f"{MAX_QUEUED} passwords are waiting to be checked; retry later"))
        return self._turn.run(work)

    def _verify(self, attempt: LoginAttempt) -> Deferred[bool]:
        if self.is_remembered(attempt):  # checked in its turn, so that parallel guesses meet the limit too
            return succeed(True)
        if attempt.has_left() and all(each.has_left() for each, _ in self._pending.get(self._digest(attempt), ())):
            return fail(Overloaded(CLIENT_LEFT))
        return self._run(lambda: _matches(attempt.password_hash, attempt.password)).addCallback(self._count, attempt)

    def _count(self, is_correct: bool, attempt: LoginAttempt) -> bool:
        now, digest = self._seconds(), self._digest(attempt)
        if is_correct:
            remember(self._correct_until, digest, now + _CACHE_SECONDS)
        else:
            remember(self._failures, attempt.source, self._failures.get(attempt.source) or _Failures()).add(digest, now)
        return is_correct

    def _report(self, outcome: bool | Failure, attempt: LoginAttempt) -> None:
        for other, result in self._pending.pop(self._digest(attempt)):
            if other == attempt:
                result.callback(outcome)
            elif outcome is True:
                maybeDeferred(self.is_remembered, other).chainDeferred(result)
            else:
                self._queue(partial(self._verify, other)).chainDeferred(result)

    def _digest(self, attempt: LoginAttempt) -> bytes:
        # With the exact name: else the count of repeats under other spellings would show whether a user exists.
        return hmac.digest(self._key, ascii((attempt.user, attempt.password_hash, attempt.password)).encode(), "sha256")
