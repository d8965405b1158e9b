"""Decides for all ports of a node which requests are refused because it gets more than it can serve.

A request is *late* if its wait in its connection and its expected wait in the node exceed ``limits.maxQueueDelay``.
Late requests are refused while the node is *overloaded*: many of them, of several connections, have kept arriving, and
the queue does not shrink. The ports know which requests always pass. ``docs/decisions/overload.md`` has the reasons.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from twisted.logger import Logger

from raftkv.config import LIMIT_KEYS, Limits
from raftkv.errors import Overloaded
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.transport.scheduler import Scheduler

FEW_REQUESTS: Final = 64  #: so many waiting requests are no overload, however slow the node is

_SETTING: Final = LIMIT_KEYS["max_queue_delay_seconds"]
_PERIOD_SHARE: Final = 1 / 2  # of the limit. Only a request ends a period, so a pause of any length is within one.
_LATE_PERIODS: Final = 3  # in a row, before an overload begins
_CALM_PERIODS: Final = 12  # before it ends
_REMEMBERED_PERIODS: Final = 40  # for the time that a request takes without a queue
_RATE_PERIODS: Final = 4  # over which the rate of the store is measured
_COHORTS_PER_PERIOD: Final = 12
_SHRINKING_SHARE: Final = 0.05  # of the limit; if waits fall by more, the node is catching up
_BULK_SHARE: Final = 3 / 4  # of the late requests; a connection with more has a bulk load


def overload_error() -> Overloaded:
    """Return the error for a refused request."""
    return Overloaded(f"the node is overloaded: requests wait longer than {_SETTING}")


@dataclass(slots=True)
class Cohort:
    """The pending reads and writes that the store has received at about the same time."""

    began: float
    pending: int = 0


@dataclass(slots=True)
class _Period:
    began: float
    seconds: float = 0.0  # once it has ended
    served: int = 0
    late_count: int = 0
    waiting_connections: int = 0  # at its last late request; the one that ends it may belong to a later burst
    has_unread: bool = False  # whether a late request has waited in its connection for more than a period
    late_seconds: dict[int | None, float] = field(default_factory=lambda: defaultdict(float))  # sums, by connection
    fastest_seconds: list[float] = field(default_factory=lambda: [inf, inf])  # of a successful read, and write
    slowest_seconds: float = 0.0  # of either


class OverloadControl:
    """Measures how long requests wait. It has no timer.

    :param limits: returns those in force.
    :param seconds: the reactor's clock.
    :param scheduler: in which input waits before it is read.
    :ivar few_requests: :data:`FEW_REQUESTS`; tests lower it.
    :ivar refused: number of requests since the start.
    """

    _log = Logger()

    def __init__(self, limits: Callable[[], Limits], seconds: Callable[[], float], scheduler: Scheduler) -> None:
        self.few_requests = FEW_REQUESTS
        self.refused = 0
        self._limits = limits
        self._seconds = seconds
        self._scheduler = scheduler
        self._warnings = RateLimitedLog(self._log, seconds)
        scheduler.max_wait_seconds = lambda: limits().max_queue_delay_seconds
        self._limit_seconds = self._period_seconds = inf
        self._pending = 0
        self._cohorts: list[Cohort] = []  # oldest first
        self._period = _Period(seconds())
        self._past: deque[_Period] = deque(maxlen=_REMEMBERED_PERIODS)  # those with a successful request
        # Of each late period in a row: its mean wait, and the pending requests and unread connections at its end.
        self._late: deque[tuple[float, int, int]] = deque(maxlen=_LATE_PERIODS)
        self._usual_seconds = 0.0  # that a request takes without a queue
        self._age_seconds = 0.0  # of the oldest pending requests
        self._service_seconds = 0.0  # between two successes; 0 unless there is a queue
        self._cohort_ends = self._overload_ends = -inf

    def refuses(
        self,
        connection: int | None = None,
        count: int = 1,
        waited_seconds: float = 0.0,
        passes: Callable[[], bool] = bool,
    ) -> bool:
        """Return whether requests that have just been read are answered with :func:`overload_error`.

        :param connection: its ``id``; ``None`` if it has only one request at a time.
        :param waited_seconds: before they were read, if the port knows of a longer wait than the scheduler.
        :param passes: returns whether they are exempt. It is only called before a refusal, so it may decode them.
        """
        if (now := self._seconds()) >= self._cohort_ends:
            self._advance(now)
        if waited_seconds < self._scheduler.waited_seconds:
            waited_seconds = max(waited_seconds, self._scheduler.count_request())
        wait_seconds = waited_seconds
        if (queued := self._pending - self.few_requests) > 0:
            wait_seconds += max(0.0, max(self._age_seconds, queued * self._service_seconds) - self._usual_seconds)
        if wait_seconds <= self._limit_seconds:
            return False
        self._period.late_count += count
        self._period.waiting_connections = self._scheduler.waiting_requests
        self._period.has_unread |= waited_seconds > self._period_seconds
        self._period.late_seconds[connection] += count * wait_seconds
        if now >= self._overload_ends or passes():
            return False
        self.refused += count
        self._warnings.warn_seldom(
            "overloaded: refusing requests that would wait longer than {limit} s ({setting})",
            subject=_SETTING,
            seconds=60.0,
            limit=self._limit_seconds,
            setting=_SETTING,
        )
        return True

    def begin(self, count: int) -> Cohort:
        """Count reads or commands that are passed to the store, until :meth:`end`."""
        if (now := self._seconds()) >= self._cohort_ends:
            self._advance(now)
        cohort = self._cohorts[-1]
        cohort.pending += count
        self._pending += count
        return cohort

    def end(self, cohort: Cohort, count: int, *, is_write: bool, is_success: bool) -> None:
        """Note that they have their outcome."""
        cohort.pending -= count
        self._pending -= count
        if is_success:
            period, seconds = self._period, self._seconds() - cohort.began
            period.served += count
            if seconds < period.fastest_seconds[is_write]:
                period.fastest_seconds[is_write] = seconds
            if seconds > period.slowest_seconds:
                period.slowest_seconds = seconds

    def _advance(self, now: float) -> None:
        """Begin a cohort, and estimate how long its requests will wait in the node."""
        limit_seconds = self._limits().max_queue_delay_seconds
        self._limit_seconds = limit_seconds or inf
        self._period_seconds = _PERIOD_SHARE * (limit_seconds or 1.0)
        self._cohort_ends = now + self._period_seconds / _COHORTS_PER_PERIOD
        if now >= self._period.began + self._period_seconds:
            period, self._period, is_overloaded = self._period, _Period(now), now < self._overload_ends
            period.seconds = now - period.began
            self._measure_store(period, is_overloaded=is_overloaded)
            if self._shows_overload(period, is_overloaded=is_overloaded):
                self._overload_ends = now + _CALM_PERIODS * self._period_seconds
        self._cohorts = [*(each for each in self._cohorts if each.pending), Cohort(now)]
        older = 0
        for cohort in self._cohorts:
            older += cohort.pending
            if older > self.few_requests:
                break
        # Requests also age without a queue, while the leader is missing or paused. But then none succeeds late.
        slowest_seconds = max(self._period.slowest_seconds, self._past[-1].slowest_seconds if self._past else 0.0)
        self._age_seconds = min(now - cohort.began, slowest_seconds)

    def _measure_store(self, period: _Period, *, is_overloaded: bool) -> None:
        """Learn from a period that has ended how fast the store is."""
        if period.served:
            self._past.append(period)
            fastest = map(min, zip(*[each.fastest_seconds for each in self._past], strict=True))
            self._usual_seconds = max(seconds for seconds in fastest if seconds < inf)
        self._service_seconds = 0.0
        # Without a queue, the rate is that of the clients and not that of the store.
        if self._past and (
            is_overloaded or self._past[-1].slowest_seconds > self._usual_seconds + self._period_seconds
        ):
            recent = [*self._past][-_RATE_PERIODS:]
            busy_seconds = sum(min(each.seconds, self._period_seconds + each.slowest_seconds) for each in recent)
            self._service_seconds = busy_seconds / sum(each.served for each in recent)

    def _shows_overload(self, period: _Period, *, is_overloaded: bool) -> bool:
        """Return whether a period that has ended begins or prolongs an overload."""
        total_seconds = sum(period.late_seconds.values())
        period.late_seconds.pop(None, None)
        bulk_seconds = max(period.late_seconds.values(), default=0.0)
        period.late_seconds.clear()
        is_shared = bulk_seconds < _BULK_SHARE * total_seconds
        waiting = (total_seconds - bulk_seconds) / period.seconds  # on average, by Little's law
        if is_overloaded or not is_shared or waiting <= self.few_requests:
            self._late.clear()
            return is_overloaded and is_shared
        if period.slowest_seconds <= self._usual_seconds + self._period_seconds and not period.has_unread:
            return False  # the store may be waiting for its leader
        self._late.append((total_seconds / period.late_count, self._pending, period.waiting_connections))
        waits, counts, unread = zip(*self._late, strict=True)
        if len(waits) < _LATE_PERIODS or waits[-1] < waits[0] - _SHRINKING_SHARE * self._limit_seconds:
            return False
        if unread[-1] < unread[0] - self.few_requests:
            return False  # a burst, whose requests grow older but fewer
        # Requests that were read together after a pause grow older while the node catches up, but fewer.
        return period.has_unread or counts[-1] >= counts[0] - self.few_requests
