"""What the state of a restored or recovered cluster has in addition to that of any other.

One backup can be restored several times, and the nodes of each attempt must compute the same state without
communicating. So the offline tools leave the choice of what differs between the attempts to the first leader, whose
first entry begins with ``BEGIN_HISTORY``. No client is served before it. ``docs/decisions/backup.md`` has the reasons.
"""

from __future__ import annotations

from typing import Final, NamedTuple

# Both are part of the format.
_EPOCH_MS: Final = 1_767_225_600_000  # 2026-01-01
_LAST_CLOCK: Final = 2**52  # in 2168; even a wrong clock leaves half of JavaScript's integers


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
    """Return the microseconds since 2026, which rise faster than the revisions of any cluster."""
    return min(max(wall_ms - _EPOCH_MS, 0) * 1000, _LAST_CLOCK)


def first_number(least: int, *, clock: int, former_clock: int) -> int:
    """Return the revision or lease id at which a history begins. It is greater for each later attempt.

    That is usually the clock. But the margin puts the data of a cluster that was restored minutes ago ahead of it.
    Such a number rises at half the speed of the clock, until the clock has caught up.
    """
    return max(clock, least + max(clock - former_clock, 0) // 2)
