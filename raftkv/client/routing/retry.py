"""Decides whether and when a call is tried again, and which error it ends with. Shared by all clients.

- An attempt that was certainly not applied can always be repeated. One that may have been received is repeated only if
  that is harmless: a read, or a write with a sequence number (B63).
- Another address is tried at once. The same address is tried again only after a random, growing back-off, and not
  before its ``Retry-After``. After a response that the cluster is overloaded, this applies to all addresses.
- A handshake that is repeated after a time-out gets a longer limit; see ``LateHandshakes`` in ``route``.
- A call ends at once when a certificate was refused at all addresses. A watch that has worked waits for new files.
- A node that lacks ``auth.anonymous`` ends a call only if each other address refuses it too, or does not respond.
- The whole call has one deadline, far below the lifetime of a session on the servers.
- A write that was refused is not sent again if the time is too short for another response. Otherwise the client would
  not know whether it was applied.
"""

from dataclasses import dataclass, field
from random import Random
from typing import Final

from raftkv.client.results import CertificateRefused, NotReached, UnexpectedAnswer
from raftkv.client.routing.policy import RetryPolicy
from raftkv.client.routing.route import NOT_VERIFIED, LateHandshakes, Refusals, Route
from raftkv.common.dialing.host_names import LOOKUP_PENDING, NO_HANDSHAKE
from raftkv.errors import (
    AnonymousRefused,
    AnswerNotKept,
    Compacted,
    FutureRevision,
    LeaseNotFound,
    LockHeld,
    LockNotHeld,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    OverloadTimeout,
    PreconditionFailed,
    RaftKVError,
    RequestTimeout,
    SequenceTooOld,
)

# Results of the state machine, which are recorded with the sequence number and returned to a repeated write. A subclass
# does not inherit this guarantee. Conflict lacks it: nodes also use its code to refuse a write before the log.
_RECORDED_RESULTS: Final = (PreconditionFailed, LeaseNotFound, LockHeld, LockNotHeld, Compacted, FutureRevision)
_RETRIED_STATUSES: Final = frozenset({408, 502, 503, 504})  # from a proxy: a late request, or an unavailable node


@dataclass(slots=True)
class Attempt:
    """The next attempt.

    :ivar handshake_factor: see :meth:`LateHandshakes.factor`.
    """

    address: str
    timeout_seconds: float
    handshake_factor: float = 1.0


@dataclass(frozen=True, slots=True)
class RetryAfter:
    """Make another attempt after a delay, which can be 0.

    :ivar reason: the request, the node and the error of the failed attempt, for the log; empty if it is no failure.
    """

    delay_seconds: float
    reason: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Raise this error to the caller."""

    error: RaftKVError


def worth_retrying(error: RaftKVError) -> bool:
    """Return whether the same request may succeed later or at another node."""
    if isinstance(error, UnexpectedAnswer):
        return error.status in _RETRIED_STATUSES
    if isinstance(error, SequenceTooOld):
        return False
    return isinstance(error, NoLeader | NotReached | Overloaded | RequestTimeout | OutcomeUnknown)


class RetryState:
    """The attempts of one call so far, which decide how it continues.

    :param description: such as ``"PUT /v1/kv/a"``, for messages.
    :param is_write: whether it can change the store.
    :param repeatable: whether it can be sent again without harm after a server may have received it.
    :param prefer_leader: whether to send it to the leader first.
    :param started: when the call began, including its wait for admission.
    :param timeout_seconds: for the whole call; ``None``: the policy's.
    :param attempt_timeout_seconds: for one attempt; ``None``: the policy's.
    :ivar deadline: the end of the call, on the clock of ``started``.
    """

    # A copy of the route's: responses on older connections must not shorten the limits of a watch that needs a new one.
    _late: LateHandshakes | None = None
    _answer: tuple[str, RaftKVError] | None = None  # the last error response, with its address
    _failure: tuple[str, RaftKVError] | None = None  # the last failure without a response since then, with its address
    _refusals: Refusals | None = None
    _was_unauthenticated = False
    _has_succeeded = False
    _has_changed_id = False
    _anonymous_refusal: AnonymousRefused | None = None
    _useless: frozenset[str] = frozenset()  # addresses that have refused an anonymous client, or have not responded

    def __init__(
        self,
        description: str,
        route: Route,
        policy: RetryPolicy,
        random: Random,
        is_write: bool,
        repeatable: bool,
        prefer_leader: bool,
        started: float,
        timeout_seconds: float | None = None,
        attempt_timeout_seconds: float | None = None,
    ) -> None:
        self._timeout_seconds = policy.timeout_seconds if timeout_seconds is None else timeout_seconds
        self.attempt_timeout_seconds = (
            policy.attempt_timeout_seconds if attempt_timeout_seconds is None else attempt_timeout_seconds
        )
        self.deadline = started + self._timeout_seconds
        self._description = description
        self._route = route
        self._policy = policy
        self._random = random
        self._is_write = is_write
        self._repeatable = repeatable
        self._prefer_leader = prefer_leader
        self._attempts = 0
        self._failures: dict[str, int] = {}  # by address
        self._backoff_until: dict[str, float] = {}  # by address
        self._maybe_received = False  # whether any attempt may have reached a server
        self._address = ""
        self._attempt_started = started

    def attempt(self, now: float) -> Attempt | GiveUp:
        """Return the next attempt, unless the deadline has passed.

        The deadline is checked before each attempt, because timers can be late after the machine was suspended, and a
        write that is repeated after its session expired would be applied twice.
        """
        if now >= self.deadline:
            return GiveUp(self.timed_out())
        address = self._route.choose(now, prefer_leader=self._prefer_leader, backoff_until=self._backoff_until)
        self.attempted(address, now)
        of_route = self._route.late_handshakes(now)
        if not (late := self._late or of_route) or address not in late:
            return Attempt(address, min(self.attempt_timeout_seconds, self.deadline - now))
        self._late = late
        factor = late.factor(address, self._random)
        seconds = self._policy.extended(self.attempt_timeout_seconds, factor)
        return Attempt(address, min(seconds, self.deadline - now), factor)

    def renew(self, now: float) -> None:
        """Reset the deadline and the failure counts after a success."""
        self.deadline = now + self._timeout_seconds
        self._attempts = 1
        self._has_succeeded = True
        self._failures.clear()
        self._backoff_until.clear()
        self._maybe_received = self._was_unauthenticated = False
        self._answer = self._failure = self._late = self._anonymous_refusal = None
        self._useless = frozenset()

    def attempted(self, address: str, started: float) -> None:
        """Note an attempt. The native client calls this itself, since its calls share a connection.

        :param started: when the request was sent.
        """
        self._attempts += 1
        self._address = address
        self._attempt_started = started

    def failed(self, now: float, error: RaftKVError, *, maybe_received: bool, answered: bool) -> RetryAfter | GiveUp:
        """Decide how to proceed after a failed attempt.

        :param error: the server's error, or the reason why there was no response.
        :param maybe_received: whether this attempt may have been applied, or may still be.
        :param answered: whether the error is the response of a server.
        """
        self._maybe_received |= maybe_received and self._is_write
        if answered:
            self._answer, self._failure = (self._address, error), None
        elif (
            now < self.deadline or self._failure is None
        ):  # an attempt that was cut off by the deadline explains nothing
            self._failure = self._address, error
        if isinstance(error, AnonymousRefused):
            self._anonymous_refusal = error
        elif not worth_retrying(error):
            return GiveUp(self._final(error))
        self._was_unauthenticated = False  # the retries can outlast the new token too
        self._back_off(now, error)
        if error is self._anonymous_refusal or not answered:
            self._useless |= {self._address}
        if self._anonymous_refusal is not None and self._useless.issuperset(self._route.addresses):
            return GiveUp(self._final(self._anonymous_refusal))
        if isinstance(error, CertificateRefused) and not self._has_succeeded:
            self._refusals = self._refusals or Refusals(self._route)
            if self._refusals.is_final(self._address, now):
                return GiveUp(self._final(CertificateRefused(f"{self._address}: {error}")))
        if self._maybe_received and not self._repeatable:
            return GiveUp(self._final(error))
        resume = max(
            now,
            min(
                self._backoff_until.get(address, now)
                for address in self._route.candidates(now, prefer_leader=self._prefer_leader)
            ),
        )
        if resume + self._needed_seconds(now, answered=answered) >= self.deadline:
            return GiveUp(self.timed_out())
        return RetryAfter(resume - now, f"{self._description} at {self._address}: {error}")

    @property
    def is_doubtful(self) -> bool:
        """Whether it is a write that an earlier attempt may have applied."""
        return self._maybe_received

    def may_change_id(self) -> bool:
        """Decide whether to repeat a write whose number is too old with a new client ID: once, and not if in doubt.

        A client keeps its own numbers within the window, so a copy of its process has moved that.
        """
        has_changed, self._has_changed_id = self._has_changed_id, True
        return not has_changed and not self._maybe_received

    def unauthenticated(self, error: RaftKVError, *, was_accepted: bool = False) -> RetryAfter | GiveUp:
        """Decide whether to repeat the call with a new token: once in a row, and not if it may have been applied.

        The new token may be that of another user, whose session does not know the write, and would apply it again.

        :param was_accepted: whether the token has ended while the request waited. That may happen many times.
        """
        if (self._was_unauthenticated and not was_accepted) or self._maybe_received:
            return GiveUp(self._final(error))
        self._was_unauthenticated = True
        return RetryAfter(0.0, f"{self._description} at {self._address}: {error}")

    def timed_out(self, *, under_way: bool = False, unconnected: NotReached | None = None) -> RequestTimeout:
        """Return the error for a call whose deadline has passed.

        :param under_way: whether an attempt is in flight, and may have been received.
        :param unconnected: why there is no connection, if this is known independently of the attempts.
        """
        self._maybe_received |= under_way and self._is_write
        message = f"{self._description}: no success within {self._timeout_seconds:g} s"
        if self._attempts == 0:
            message += "; it was never sent"
        else:
            message += f" and {self._attempts} attempt{'s' if self._attempts > 1 else ''}"
        cause: RaftKVError | None = unconnected
        if self._failure is not None:
            address, cause = self._failure
            reason = f"; the last attempt, at {address}: {cause}"
        else:
            reason = f"; no connection to {unconnected}" if unconnected is not None else ""
        if self._answer is not None:
            address, cause = self._answer
            reason = f"; the last answer, from {address}: {cause}{reason}"
        if self._route.source_problem:
            reason += f"; no addresses from {self._route.source_problem}"
        if self._route.foreign:
            reason += (
                f"; {self._route.foreign} does not lead to the client's cluster: "
                "if that was restored there, restart the program with its present addresses"
            )
        kind = OverloadTimeout if isinstance(cause, Overloaded) and not self._maybe_received else RequestTimeout
        timeout = kind(message + reason, "unknown" if self._maybe_received else "not_applied")
        timeout.__cause__ = cause
        return timeout

    def abandoned(self, *, under_way: bool, otherwise: RaftKVError) -> RaftKVError:
        """Return the error for a call that the client cancels.

        :param under_way: whether an attempt is in flight.
        :param otherwise: the error if no server can have received the call.
        """
        if self._is_write and (under_way or self._maybe_received):
            error = OutcomeUnknown(f"{self._description}: cancelled after it was sent ({otherwise})")
            error.__cause__ = otherwise
            return error
        return otherwise

    def _needed_seconds(self, now: float, *, answered: bool) -> float:
        """Return the minimum time for another attempt.

        A node without a leader holds a write for some time before it refuses it. If the call ended meanwhile, the
        outcome of a write that was only refused so far would become unknown.
        """
        if not answered or not self._is_write or self._maybe_received:
            return 0.0
        # At most the time-out of an ordinary attempt, because a request for a lock can have waited in the queue.
        return min(now - self._attempt_started, self._policy.attempt_timeout_seconds)

    def _back_off(self, now: float, error: RaftKVError) -> None:
        address = self._address
        if str(error) == LOOKUP_PENDING:  # the attempt has waited already, and has cost no node anything
            self._route.failed(address, now)
            return
        if str(error) == NOT_VERIFIED:
            self._route.not_verified(address)
        if str(error) == NO_HANDSHAKE:
            self._late = self._route.handshake_timed_out(address, now, self._late)
        self._failures[address] = failures = self._failures.get(address, 0) + 1
        wait = max(self._policy.backoff_seconds(failures, self._random), error.retry_after_seconds or 0.0)
        if isinstance(error, Overloaded):
            # All nodes forward to the same leader, so asking another one would only bypass the back-off.
            for other in self._route.candidates(now, prefer_leader=True):
                self._backoff_until[other] = now + wait
            return
        self._backoff_until[address] = now + wait
        self._route.failed(address, now)

    def _final(self, error: RaftKVError) -> RaftKVError:
        """Return the error for the caller. Its outcome takes all attempts into account."""
        if not self._maybe_received or isinstance(error, OutcomeUnknown):
            return error
        if isinstance(error, AnswerNotKept):
            # The server did not apply this attempt, because an earlier one was applied.
            error.outcome = "unknown"
            return error
        if type(error) in _RECORDED_RESULTS and error.outcome == "not_applied":
            return error  # the recorded result of this write, whichever attempt was applied
        what = "it" if error.outcome == "unknown" else "an earlier attempt was lost after it was sent, and"
        unknown = OutcomeUnknown(
            f"{self._description}: {what} may have taken effect; the last attempt, at {self._address}: {error}"
        )
        unknown.__cause__ = error
        return unknown
