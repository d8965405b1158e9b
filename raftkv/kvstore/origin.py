"""What the state of a restored or recovered cluster has in addition to that of any other.

One backup can be restored several times, and the nodes of each attempt must compute the same state without
communicating. So the offline tools leave the choice of what differs between the attempts to the first leader, whose
first entry begins with ``BEGIN_HISTORY``. No client is served before it. ``docs/decisions/backup.md`` has the reasons.
"""

from typing import Final, NamedTuple

REVISION_MARGIN: Final = 1_000_000_000  #: more than any cluster writes between a backup and its loss

# Both are part of the format.
_EPOCH_MS: Final = 1_767_225_600_000  # 2026-01-01
_LAST_CLOCK: Final = 2**52  # in 2168; even a wrong clock leaves half of JavaScript's integers

_LEAD: Final = 10 * REVISION_MARGIN  # each restore of 0.11.0 can put a cluster a further margin ahead of its clock
_SLOW_FROM: Final = 730 * 86_400 * 10**6  # the clock on 2028-01-01
_SLOWDOWN: Final = 20  # so revisions keep 14 digits until 2051; Lua rounds longer ones


class Origin(NamedTuple):
    """How the cluster began.

    :ivar history_id: from ``BEGIN_HISTORY``; empty until that is applied.
    :ivar clock: :func:`clock_of` that entry. Until then, that of the cluster which the data is from, or 0.
    :ivar locks_from_ms: the cluster time before which no lock is granted.
    """

    history_id: str
    clock: int
    locks_from_ms: int


def clock_of(wall_ms: int) -> int:
    """Return the microseconds since 2026."""
    return min(max(wall_ms - _EPOCH_MS, 0) * 1000, _LAST_CLOCK)


def _number_at(clock: int) -> int:
    """Return a number that rises faster than the revisions of any cluster: a million a second, and later 50,000."""
    return _LEAD + min(clock, _SLOW_FROM) + max(clock - _SLOW_FROM, 0) // _SLOWDOWN


def default_margin(revision: int) -> int:
    """Return what the offline tools add to a revision.

    The margin would put a revision that comes from the clock ahead of it, and so above the next restore of older data.
    """
    return REVISION_MARGIN if revision < _LEAD else 1


def first_number(least: int, *, clock: int, former_clock: int) -> int:
    """Return the revision or lease id at which a leader begins a history.

    That is the clock's number, unless the data is ahead of it. The result then has the margin, and rises at half the
    speed of that number, so that the attempts still differ and the clock catches up.
    """
    number = _number_at(clock)
    if number > least:
        return number
    return least + REVISION_MARGIN + max(number - _number_at(former_clock), 0) // 2


def old_first_number(least: int, *, clock: int, former_clock: int) -> int:
    """Only for old data: return that number for a ``BEGIN_HISTORY`` of 0.11.0, which does not contain it."""
    return max(clock, least + max(clock - former_clock, 0) // 2)
