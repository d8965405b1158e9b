"""Chooses the node for each attempt of a call, and decides whether and when to retry. Shared by all clients.

- An attempt that was certainly not applied can always be repeated. One that may have been received is repeated only if
  that is harmless: a read, or a write with a sequence number (B63).
- Another address is tried at once. The same address is tried again only after a random, growing back-off, and not
  before its ``Retry-After``. After a response that the cluster is overloaded, this applies to all addresses.
- A handshake that is repeated after a time-out gets a longer limit; see :class:`LateHandshakes`.
- A call ends at once when a certificate was refused at all addresses. A watch that has worked waits for new files.
- A node that lacks ``auth.anonymous`` ends a call only if each other address refuses it too, or does not respond.
- The whole call has one deadline, far below the lifetime of a session on the servers.
- A write that was refused is not sent again if the time is too short for another response. Otherwise the client would
  not know whether it was applied.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Real
from random import Random
from typing import Final, NamedTuple

from raftkv.client.results import CertificateRefused, NotReached, UnexpectedAnswer
from raftkv.client.routing.history_comparison import HistoryComparison
from raftkv.common.dialing.host_names import LOOKUP_PENDING, NO_HANDSHAKE
from raftkv.errors import (
    AnonymousRefused,
    AnswerNotKept,
    BadRequest,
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

# A session expires an hour after its last write. A write that is repeated after that would be applied twice.
MAX_TIMEOUT_SECONDS: Final = 600.0
# Results of the state machine, which are recorded with the sequence number and returned to a repeated write. A subclass
# does not inherit this guarantee. Conflict lacks it: nodes also use its code to refuse a write before the log.
_RECORDED_RESULTS: Final = (PreconditionFailed, LeaseNotFound, LockHeld, LockNotHeld, Compacted, FutureRevision)
_RETRIED_STATUSES: Final = frozenset({502, 503, 504})  # from a proxy whose node is unavailable
AVOIDED_SECONDS: Final = 3.0  #: how long an address is tried last after it failed
_UNPROVEN_SECONDS: Final = 30.0  # likewise for an advertised address that has never worked, as behind a tunnel
_SILENT_SECONDS: Final = 1.0  # without a response, after which a cancellation counts as a failure of the address
NOT_VERIFIED: Final = "the server at this address did not show that it belongs to the cluster"
_ATTEMPTS: Final = 3  # that have to fit into a short call
_MAX_HANDSHAKE_DOUBLINGS: Final = 3
# The checks of the members need new connections. The first ones must not delay clients that start together, so they
# come late and spread out. After a change of the members, a given address may go soon.
_FIRST_CHECK_SECONDS: Final = (10.0, 60.0)
_LATER_CHECK_SECONDS: Final = (0.4, 0.8)
_LATE_SECONDS: Final = 10.0  # after a late handshake, new calls get its limit; more than the back-off between calls


class LateHandshakes(dict[str, int]):
    """For each address whose last handshake has timed out, how often the limit of the next one is doubled.

    A frozen node looks like one that many clients connect to. A short limit leaves the former quickly. But with equal
    limits, the latter reaches each client just before that leaves, and serves none; see ``docs/decisions/dialing.md``.
    """

    def factor(self, address: str, random: Random) -> float:
        """Draw the limit of the next handshake, as a multiple of ``connect_timeout``."""
        return 2.0 ** self[address] * (0.5 + 0.5 * random.random()) if address in self else 1.0

    def timed_out(self, address: str) -> None:
        """Double the limit at an address, up to the maximum."""
        self[address] = min(self.get(address, 0) + 1, _MAX_HANDSHAKE_DOUBLINGS)

    def reset(self, address: str) -> None:
        """Note that an address has responded. The limits of the others become short again, but stay random."""
        self.pop(address, None)
        self.update(dict.fromkeys(self, 0))


class NamedLeader(NamedTuple):
    """A leader as a response names it. The client may be unable to use its address."""

    history: str
    term: int
    address: str


class Members:
    """The members as the nodes list them, and when the client has to check them in the background.

    :ivar id: changes with their addresses; empty until a node with a leader has reported one.
    :ivar source: the address that has reported it last.
    :ivar is_outdated: whether ``listed`` belongs to an earlier id.
    :ivar due: when to plan a check, which reads the list or asks the listed addresses that have not responded yet.
    """

    def __init__(self) -> None:
        self.id = ""
        self.source = ""
        self.listed: Sequence[str] = ()
        self.is_outdated = False
        self.due = math.inf
        self._planned = -math.inf
        self._delay_seconds = _FIRST_CHECK_SECONDS
        self._pauses = Backoff(_BETWEEN_CHECKS)

    def heard(self, address: str, members_id: str) -> None:
        """Note the id that a node reports."""
        self.source = address
        if members_id != self.id:
            if self.id:
                self._delay_seconds = _LATER_CHECK_SECONDS
            self.id, self.is_outdated, self._pauses = members_id, True, Backoff(_BETWEEN_CHECKS)
            self.due = min(self.due, self._planned + 1)  # a node that lags behind can make the ids alternate

    def plan_check(self, now: float, random: Random) -> float | None:
        """Return the seconds until the next check, or ``None`` if none is due.

        It replaces a check that has not begun. Another one follows unless it reaches all members.
        """
        if now < self.due:
            return None
        seconds = random.uniform(*self._delay_seconds)
        self._delay_seconds = _LATER_CHECK_SECONDS
        self._planned, self.due = now, self._pauses.next_attempt(now + seconds, random)
        return seconds


class Route:
    """The addresses of a cluster, in the order in which to try them.

    An address that a node advertises may lead elsewhere from the client's machine. So the given addresses define the
    cluster, and each connection to another one has to show the same history first; see :meth:`history_to_verify`.
    So does a given address after its member has left, since any cluster can get that address next.
    A member's address joins the given ones only after it has responded, since each unreachable one would delay calls.

    :param addresses: those that the user gave; at least one.
    :param follow_leader: whether to use the addresses that the leader and the other members advertise. Set it to
        ``False`` if clients cannot reach them.
    :param may_be_empty: for a subclass that finds addresses itself.
    :ivar source_problem: why it has found none, or no newer ones.
    :ivar history: the identity of the cluster's history; empty until a given address has reported one.
    :ivar foreign: an address that has led to the cluster earlier, and has failed that check since a leader was last
        named; empty if there is none.
    :ivar replacements: how often another history has replaced it.
    :ivar named: the leader of the highest term that was heard, even if it has failed since; ``None`` at first.
    :ivar warn: called with a message when another history replaces it.
    :ivar late_handshakes: with which a new call over HTTP begins, up to the time ``late_until``.
    :ivar unanswered_since: by address, when the first HTTP request after its last response was sent.
    :ivar cancelled_waits: by address, how long cancelled calls have waited since then, and when the last one ended.
    """

    refusal_seconds = 0.0  #: for how long all addresses have to refuse a certificate before a call ends

    def __init__(self, addresses: Sequence[str], *, follow_leader: bool = True, may_be_empty: bool = False) -> None:
        if not addresses and not may_be_empty:
            raise ValueError("at least one address is needed")
        self.addresses = tuple(dict.fromkeys(addresses))
        self.source_problem = ""
        self._follow_leader = follow_leader
        self.members = Members()
        self._former: set[str] = set()  # given addresses that were listed earlier; a proxy's never is
        self._current = 0
        self._leader: str | None = None
        self._leader_term = 0
        self._avoided_until: dict[str, float] = {}
        self.history = ""
        self.foreign = ""
        self.replacements = 0
        self.named: NamedLeader | None = None
        self.late_handshakes = LateHandshakes()
        self.late_until = 0.0
        self.unanswered_since: dict[str, float] = {}
        self.cancelled_waits: dict[str, tuple[float, float]] = {}
        self.node_ids: dict[str, str | None] = {}  #: by address; a given name and an advertised one can share a node
        self.warn: Callable[[str], None] = lambda _: None
        self._history_source = ""  # the address that has introduced it
        self.comparison = HistoryComparison()
        self._is_compared = False
        self._advertised: frozenset[str] = frozenset()  # those of `addresses` that were not given
        self.proven: set[str] = set()  #: addresses that have responded

    def is_given(self, address: str) -> bool:
        """Return whether an address comes from the user or the user's source, and its member has not left."""
        return address in self.addresses and address not in self._advertised and address not in self._former

    def history_to_verify(self, address: str) -> str:
        """Return the history that the server at an address has to show before it gets a request; empty for any."""
        return "" if self.is_given(address) else self.history

    def not_verified(self, address: str) -> None:
        """Note that the server at an address has not shown that history."""
        if address in self.addresses:
            self.foreign = address

    def add_advertised(self, addresses: Iterable[str]) -> None:
        """Also use the advertised addresses of members, if they can be verified."""
        if self.history:
            added = tuple(address for address in dict.fromkeys(addresses) if address not in self.addresses)
            self._advertised |= frozenset(added)
            self.addresses += added

    @property
    def given(self) -> list[str]:
        """The addresses from the user or the user's source, including those of former members."""
        return [address for address in self.addresses if address not in self._advertised]

    @property
    def unreached(self) -> list[str]:
        """The addresses of members that need a check."""
        return [address for address in self.members.listed if address not in self.addresses]

    def list_members(self, listed: Sequence[str], random: Random) -> None:
        """Note the addresses of all members. Each client puts them into another order, to spread the watches."""
        left = set(self.members.listed).difference(listed)
        self.proven -= left
        self._former = (self._former | left).difference(listed)
        self.members.listed, self.members.is_outdated = sorted(listed, key=lambda _: random.random()), False
        self._use(self.given)

    def reached(self, address: str, history: str) -> None:
        """Note the history that the check of a member's address has found."""
        if history == self.history and address in self.members.listed:
            self.proven.add(address)
            self._use(self.given)

    def _use(self, given: Sequence[str]) -> None:
        """Use these addresses, and after them those of the members that have responded."""
        current = self.addresses[self._current] if self.addresses else None
        learned = [each for each in dict.fromkeys(self.members.listed) if each in self.proven and each not in given]
        self.addresses, self._advertised = (*given, *learned), frozenset(learned)
        self._former.intersection_update(given)
        self._current = self.addresses.index(current) if current in self.addresses else len(self.addresses) - 1
        if current in self._former:
            self._rotate()
        if not self.members.is_outdated and not self.unreached:
            self.members.due = math.inf

    def _rotate(self) -> None:
        """Prefer the next address, if possible that of another member. Two given ones may be proxies of one node."""
        old, following = self.addresses[self._current], self._current + 1
        node_id = self.node_ids.get(old)

        def is_useless(new: str) -> bool:
            is_alias = node_id is not None and node_id == self.node_ids.get(new) and bool({old, new} & self._advertised)
            return new == old or is_alias or new in self._former

        best = min(self.addresses[following:] + self.addresses[:following], key=is_useless)
        self._current = self.addresses.index(best)

    def take_uncompared(self) -> Sequence[str]:
        """Return the given addresses whose history the client should compare in the background; once for each."""
        if self._is_compared or not self.history or self.comparison.is_due:
            return ()
        self._is_compared = True
        return [address for address in self.given if address != self._history_source]

    def begin_comparison(self) -> Sequence[str]:
        """Return all given addresses, for a comparison that calls wait for."""
        self._is_compared = True
        self.comparison.begin(self.given)
        return self.given

    def needs_peers(self, address: str) -> bool:
        """Return whether the addresses have to be compared before a call, if the node at one is a cluster of one."""
        if len(self.addresses) - len(self._advertised) < 2:
            self.comparison.checked.add(address)
        return address not in self.comparison.checked

    @property
    def leader(self) -> str | None:
        """The leader's address according to the latest information, or ``None``."""
        return self._leader

    @property
    def preferred(self) -> str:
        """The address that the next call uses: the leader's, if it is known."""
        leader = self._leader
        return leader if leader and leader not in self._avoided_until else self.addresses[self._current]

    def find_addresses(self, now: float) -> bool:
        """Return whether there are addresses, which the other methods need. If not, call it again a moment later."""
        return True

    def candidates(self, now: float, *, prefer_leader: bool) -> list[str]:
        """Return all addresses, best first."""
        ordered = [*self.addresses[self._current :], *self.addresses[: self._current]]
        if self._leader is not None and prefer_leader:
            ordered = [self._leader, *(address for address in ordered if address != self._leader)]
        # The sort is stable: addresses that failed recently move to the end, in the same order.
        return sorted(ordered, key=lambda address: (self.has_failed(address, now), address in self._former))

    def has_failed(self, address: str, now: float) -> bool:
        """Return whether an address has failed recently, and has not responded since."""
        return self._avoided_until.get(address, now) > now

    def choose(self, now: float, *, prefer_leader: bool, backoff_until: Mapping[str, float] | None = None) -> str:
        """Return the best address whose back-off is over; the best of all if there is none."""
        if prefer_leader and self._leader and not backoff_until and self._leader not in self._avoided_until:
            return self._leader
        candidates, until = self.candidates(now, prefer_leader=prefer_leader), backoff_until or {}
        return next((address for address in candidates if until.get(address, now) <= now), candidates[0])

    def heard(self, address: str, *, leader: str | None, term: int, history: str = "", members_id: str = "") -> None:
        """Note the leader that a response contains.

        A partitioned node can report an old leader, so the highest term wins. But a response from the current leader's
        address always counts: otherwise a new cluster at the same addresses, which starts at term 1, would be ignored.

        :param address: the node that responded.
        :param leader: the leader's address that it returned; ``None`` if it does not know a leader.
        :param term: the node's term; 0 if unknown.
        :param history: the node's; empty if it reports none. Likewise ``members_id``.
        """
        if history and history != self.history and not self._adopt(address, history, has_leader=leader is not None):
            if address == self._leader:
                self._leader, self._leader_term = None, 0
            return
        self._avoided_until.pop(address, None)
        self.proven.add(address)
        if self.late_handshakes:
            self.late_handshakes.reset(address)
        if leader is not None and (self.named is None or term > self.named.term or self.history != self.named.history):
            self.named = NamedLeader(self.history, term, leader)
        if term < self._leader_term and address != self._leader:
            return
        if leader is not None and not (self._follow_leader and history) and leader not in self.addresses:
            leader = None
        self._leader = leader
        self._leader_term = term
        if leader is not None and history and members_id and self._follow_leader:
            self.members.heard(address, members_id)
            self.foreign = ""

    def _adopt(self, address: str, history: str, *, has_leader: bool) -> bool:
        """Continue with another history if this address may introduce it; return whether it may."""
        if not self.is_given(address):
            return False
        comparison = self.comparison
        if history in comparison.rivals or comparison.refusal:
            comparison.note(address, history, has_leader=has_leader)
            if comparison.refusal:
                return False
        if self.history:
            if not has_leader and address != self._history_source:
                return False  # such as a node that a recovery has left behind
            other = "before" if address == self._history_source else self._history_source
            self.warn(
                f"{address} leads to another cluster (history {history}) than {other} "
                f"({self.history}); unless the cluster was restored or recovered, correct the client's addresses"
            )
            comparison.restart()
            self._is_compared = False
            self.replacements += 1
            self._leader, self._leader_term, self._current = None, 0, self.addresses.index(address)
            self.proven.clear()
            self.members, self._former = Members(), set()
            self._use(self.given)
        self.history, self._history_source = history, address
        comparison.note(address, history, has_leader=has_leader)
        return True

    def failed(self, address: str, now: float) -> None:
        """Note that an address failed. Others are tried first for a while."""
        self._avoided_until = {other: until for other, until in self._avoided_until.items() if until > now}
        is_plausible = address in self.given or address in self.proven
        self._avoided_until[address] = now + (AVOIDED_SECONDS if is_plausible else _UNPROVEN_SECONDS)
        if address == self._leader:
            self._leader = None
            self._leader_term = 0
        # Many calls can fail at the same address at once; only the first of them advances the rotation.
        if address == self.addresses[self._current]:
            self._rotate()

    def cancelled(self, address: str, now: float) -> None:
        """Note that a caller has cancelled an attempt. With a short limit of its own, no attempt would ever fail."""
        if now >= (since := self.unanswered_since.get(address, now)) + _SILENT_SECONDS:
            self.failed(address, now)
            following = self.addresses[self._current]
            node_id = None if self.is_given(address) else self.node_ids.get(address)  # given ones may be two proxies
            if node_id and node_id == self.node_ids.get(following):
                self.failed(following, now)
            # The next address may be in the same failed zone, so it gets one call and not another second.
            self.unanswered_since.setdefault(self.addresses[self._current], since)


class Refusals:
    """The addresses at which a certificate was refused."""

    def __init__(self, route: Route) -> None:
        self._route = route
        self._since: dict[str, float] = {}

    def is_final(self, address: str, now: float) -> bool:
        """Note a refusal, and return whether further attempts are useless."""
        self._since.setdefault(address, now)
        route = self._route
        others = [each for each in route.addresses if each not in self._since]
        is_everywhere = all(not route.is_given(each) and route.has_failed(each, now) for each in others)
        return is_everywhere and now >= min(self._since.values()) + route.refusal_seconds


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
_BETWEEN_CHECKS: Final = RetryPolicy(first_backoff_seconds=2.0, max_backoff_seconds=30.0)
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
        self._answer: tuple[str, RaftKVError] | None = None  # the last error response, with its address
        self._failure: tuple[str, RaftKVError] | None = (
            None  # the last failure without a response since then, with its address
        )
        self._was_unauthenticated = False
        self._refusals: Refusals | None = None
        self._has_succeeded = False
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
        late = self._late or self._route.late_handshakes
        if late and now > self._route.late_until:
            self._route.late_handshakes.clear()
        if address not in late:
            return Attempt(address, min(self.attempt_timeout_seconds, self.deadline - now))
        self._late = LateHandshakes(late)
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
            # Concurrent calls that fail together double the limit only once.
            self._late = self._late or LateHandshakes({**self._route.late_handshakes, address: 0})
            self._late.timed_out(address)
            self._route.late_handshakes[address] = self._late[address]
            self._route.late_until = now + _LATE_SECONDS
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
