"""Decides whether a node may report a lock or a lease by its own state, see ``docs/decisions/lock-grants.md``."""

from typing import Final

from raftkv.kvstore.store import Store

#: If an entry takes longer, its node was paused or busy, and later entries may have given the lock to another client.
MAX_GRANT_AGE_SECONDS: Final = 0.5


def lasts_beyond(store: Store, lease: int, time_ms: float) -> bool:
    """Return whether a lease exists, and has its deadline after a cluster time."""
    found = store.lease(lease)
    return found is not None and found.deadline_ms > time_ms


def is_recent_grant(store: Store, *, lease: int, revision: int, age_seconds: float) -> bool:
    """Return whether a lock that a committed entry has granted can be reported without a read round.

    :param revision: at which the lock was acquired. A follower may not have reached it, or know the lease.
    :param age_seconds: the time since a moment before the entry was proposed.
    """
    if age_seconds > MAX_GRANT_AGE_SECONDS or not store.is_readable:
        return False
    if store.revision < revision and store.lease(lease) is None:
        return True
    return lasts_beyond(store, lease, store.cluster_time_ms + age_seconds * 1000)
