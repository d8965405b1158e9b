"""Measurements of a load: latencies, percentiles, histograms and errors.

``Measurements`` holds every latency, for the generators. ``LatencyHistogram`` needs bounded memory for any number of
them: it counts narrow intervals, so its percentiles are off by less than half a percent; the maximum is exact.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final

_PER_OCTAVE: Final = 128  # intervals between a latency and its double
_SHORTEST: Final = 1e-6  # seconds; shorter latencies are artefacts of the clock and count as this
#: Limits of the histogram's bars within a decade, the finest first; the first that gives at most _MAX_BARS is used.
_STEPS: Final[tuple[tuple[float, ...], ...]] = (
    (1.0, 1.25, 1.5, 2.0, 2.5, 3.0, 4.0, 5.0, 6.0, 8.0),
    (1.0, 1.5, 2.0, 3.0, 5.0, 7.0),
    (1.0, 2.0, 5.0),
    (1.0,),
)
_MAX_BARS: Final = 12
#: The reported percentiles, by their names in JSON.
PERCENTILES = {"p50_ms": 0.5, "p90_ms": 0.9, "p99_ms": 0.99, "p999_ms": 0.999}


def rank(count: int, part: float) -> int:
    """Return the position (from 1) of a percentile among ``count`` sorted values.

    :param part: 0 to 1.
    """
    # Rounded up; a millionth is subtracted first because of binary fractions (0.99 * 100 > 99).
    return min(max(int(part * count - 1e-6) + 1, 1), count)


def percentile(ordered: Sequence[float], part: float) -> float:
    """Return the smallest value that at least ``part`` of the values do not exceed; ``nan`` without values.

    :param ordered: in ascending order.
    :param part: 0 to 1.
    """
    return ordered[rank(len(ordered), part) - 1] if ordered else float("nan")


@dataclass(slots=True, kw_only=True)
class Measurements:
    """The measurements of a generator since its last report.

    :ivar latencies: of successful requests, in seconds, in any order.
    :ivar errors: how many requests failed, by error code.
    :ivar seconds: duration of the measurement.
    :ivar unsent: with a request rate: how many requests were due but not sent, because too many were outstanding.
    """

    latencies: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0
    unsent: int = 0

    def figures(self) -> dict[str, Any]:
        """Return counts, rate and percentiles by name."""
        return figures(self.latencies, self.seconds, self.errors)


def figures(latencies: Sequence[float], seconds: float, errors: Mapping[str, int]) -> dict[str, Any]:
    """Return counts, rate and percentiles by name; the parameters are the fields of :class:`Measurements`."""
    ordered = sorted(latencies)
    return {
        "requests": len(ordered),
        "seconds": seconds,
        "per_second": len(ordered) / seconds if seconds else float("nan"),
        "p50_ms": 1000 * percentile(ordered, 0.5),
        "p99_ms": 1000 * percentile(ordered, 0.99),
        "p999_ms": 1000 * percentile(ordered, 0.999),
        "errors": sum(errors.values()),
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class Bar:
    """One bar of a histogram: how many latencies were at least ``low`` and below ``high`` seconds."""

    low: float
    high: float
    count: int


class LatencyHistogram:
    """Latencies of one load, in seconds.

    :ivar largest: ``nan`` without latencies.
    """

    def __init__(self) -> None:
        self.count = 0
        self.largest = math.nan
        self._counts: Counter[int] = Counter()

    def add(self, values: Sequence[float]) -> None:
        """Add latencies."""
        if not values:
            return
        self.count += len(values)
        largest = max(values)
        if not largest <= self.largest:
            self.largest = largest
        self._counts.update(map(_interval, values))

    def percentile(self, part: float) -> float:
        """Return the smallest latency that at least ``part`` (0 to 1) of them do not exceed; ``nan`` without
        latencies."""
        if not self.count:
            return math.nan
        missing = rank(self.count, part)
        for interval in sorted(self._counts):
            missing -= self._counts[interval]
            if missing <= 0:
                break
        # Only the largest one is known exactly.
        return self.largest if rank(self.count, part) == self.count else min(_middle(interval), self.largest)

    def bars(self) -> list[Bar]:
        """Return at most a dozen bars with round limits; the first and the last are not empty."""
        if not self.count:
            return []
        high = max(self.largest, _SHORTEST)
        low = min(_middle(min(self._counts)), high)
        ends: list[float] = []
        for steps in _STEPS:
            ends = _ends(low, high, steps)
            if len(ends) - 1 <= _MAX_BARS:
                break
        counts = self._between(ends, high)
        return [Bar(low=a, high=b, count=n) for (a, b), n in zip(pairwise(ends), counts, strict=True)]

    def _between(self, ends: Sequence[float], largest: float) -> list[int]:
        counts = [0] * (len(ends) - 1)
        which = 0
        for interval in sorted(self._counts):
            while which < len(counts) - 1 and min(_middle(interval), largest) >= ends[which + 1]:
                which += 1
            counts[which] += self._counts[interval]
        if which < len(counts) - 1:  # a limit lies within the last interval, of which only the largest latency is known
            counts[which] -= 1
            counts[-1] += 1
        return counts


def _interval(seconds: float) -> int:
    mantissa, exponent = math.frexp(seconds if seconds > _SHORTEST else _SHORTEST)  # mantissa: 0.5 to below 1
    return exponent * _PER_OCTAVE + int(mantissa * (2 * _PER_OCTAVE)) - _PER_OCTAVE


def _middle(interval: int) -> float:
    exponent, part = divmod(interval, _PER_OCTAVE)
    return math.ldexp((part + _PER_OCTAVE + 0.5) / (2 * _PER_OCTAVE), exponent)


def _ends(low: float, high: float, steps: Iterable[float]) -> list[float]:
    """Return round numbers, from one that is at most ``low`` to one that is larger than ``high``."""
    first, last = math.floor(math.log10(low)), math.floor(math.log10(high)) + 1
    # Parsed from text, because a product with a power of ten may not be round (0.0030000000000000005).
    known = [float(f"{step}e{decade}") for decade in range(first, last + 1) for step in steps]
    begin = max(at for at, value in enumerate(known) if value <= low)
    end = min(at for at, value in enumerate(known) if value > high)
    return known[begin : end + 1]


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderChange:
    """A new leader, or the same one in a new term.

    :ivar seconds: when it was noticed, from the start of the measurement; negative during the warm-up.
    """

    seconds: float
    leader: str
    term: int


@dataclass(slots=True, kw_only=True)
class LoadResults:
    """The results of a run of ``raftkv bench``, in bounded memory.

    :ivar recent: latencies since the last call of :meth:`forget_recent`.
    :ivar seconds: duration of the measurement.
    :ivar errors: how many requests failed, by error code.
    :ivar unsent: see :class:`Measurements`.
    """

    latencies: LatencyHistogram = field(default_factory=LatencyHistogram)
    recent: LatencyHistogram = field(default_factory=LatencyHistogram)
    errors: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0
    unsent: int = 0
    changes: list[LeaderChange] = field(default_factory=list)

    def add(self, measured: Measurements) -> None:
        """Add a report."""
        self.latencies.add(measured.latencies)
        self.recent.add(measured.latencies)
        self.errors.update(measured.errors)
        self.seconds = max(self.seconds, measured.seconds)
        self.unsent = measured.unsent

    def forget_recent(self) -> None:
        """Reset the recent latencies."""
        self.recent = LatencyHistogram()

    @property
    def requests(self) -> int:
        """Number of successful requests."""
        return self.latencies.count

    @property
    def error_count(self) -> int:
        """Number of failed requests."""
        return sum(self.errors.values())

    @property
    def per_second(self) -> float:
        """Successful requests per second; 0 without a duration."""
        return self.requests / self.seconds if self.seconds else 0.0

    def percentiles(self) -> dict[str, float]:
        """Return percentiles and maximum in milliseconds, by name; ``nan`` without successful requests."""
        found = {name: 1000 * self.latencies.percentile(part) for name, part in PERCENTILES.items()}
        return {**found, "max_ms": 1000 * self.latencies.largest}

    def document(self) -> dict[str, Any]:
        """Return the results for JSON; unknown values are ``None``."""
        return {
            "requests": self.requests,
            "seconds": round(self.seconds, 6),
            "per_second": round(self.per_second, 3),
            **{name: None if math.isnan(value) else round(value, 4) for name, value in self.percentiles().items()},
            "errors": dict(self.errors.most_common()),
            "error_count": self.error_count,
            "unsent": self.unsent,
            "leader_changes": [
                {"seconds": round(each.seconds, 3), "leader": each.leader, "term": each.term} for each in self.changes
            ],
            "histogram": [
                {"from_ms": _ms(bar.low), "to_ms": _ms(bar.high), "count": bar.count} for bar in self.latencies.bars()
            ],
        }


def _ms(seconds: float) -> float:
    return round(1000 * seconds, 6)
