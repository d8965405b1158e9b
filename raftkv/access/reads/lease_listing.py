"""Lists leases and their remaining time.

The remaining time is measured by cluster time as the log has it, which lags behind by up to about a second while there
are no writes: a lease ends no earlier than reported.
"""

from typing import TYPE_CHECKING, Final, NamedTuple

from raftkv.errors import LeaseNotFound
from raftkv.kvstore.read_results import LeaseView

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store

LISTED: Final = 1_000  #: default number of leases, locks, or keys of a lease in a response
MAX_LISTED: Final = 2_500  #: maximum: about 20 ms of work if there are 100,000


class ListedLeases(NamedTuple):
    """One page of leases.

    :ivar leases: leases that have not expired.
    :ivar last: id after which the next page starts; ``None`` for the last page.
    """

    leases: list[LeaseView]
    last: int | None


def living_lease(state: Store, lease: int) -> LeaseView:
    """Return a lease.

    :raises LeaseNotFound: it does not exist or has expired.
    """
    found = state.lease(lease)
    if found is None or found.deadline_ms <= state.cluster_time_ms:
        raise LeaseNotFound(lease)
    return found


def listed_leases(state: Store, after: int, limit: int) -> ListedLeases:
    """Return up to ``limit`` leases with ids above ``after``, in order."""
    found = state.leases(after, limit=limit)
    now_ms = state.cluster_time_ms
    last = found[-1].lease if len(found) == limit else None
    return ListedLeases([lease for lease in found if lease.deadline_ms > now_ms], last)


def remaining_ms(lease: LeaseView | None, state: Store) -> int:
    """Return the remaining time of a lease; 0 if it does not exist or has expired."""
    return 0 if lease is None else max(0, lease.deadline_ms - state.cluster_time_ms)
