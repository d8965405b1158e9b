"""Keeps one lease in the destination for each lease of copied keys, as long as the original lives."""

from __future__ import annotations

import hashlib
import heapq
from collections.abc import Callable
from typing import Final

from raftkv.mirror.etcd_endpoint import EndpointError
from raftkv.mirror.mirrored_range import MirroredRange

#: A lease keeps its first time to live. If the original is about to be renewed, its remaining time would be too short.
MIN_TTL_SECONDS: Final = 10


class LeaseCopies:
    """The leases that a mirror renews.

    :ivar was_lost: whether a copy has expired, with its keys, although the original lives. The caller resets it.
    """

    def __init__(self, mirrored: MirroredRange, now: Callable[[], float]) -> None:
        self.was_lost = False
        self._range = mirrored
        self._now = now
        self._granted_at: dict[int, int] = {}  # by original id: revision of the destination; 0 if it existed before
        self._due: list[tuple[float, int]] = []  # a heap of the time of the next renewal and the original id

    def __len__(self) -> int:
        return len(self._granted_at)

    def copy_of(self, lease: int) -> int:
        """Return the id of a lease's copy, which is created if necessary; 0 for no lease."""
        if lease and lease not in self._granted_at:
            original = self._range.source.call("LeaseTimeToLive", ID=lease)
            # If the original has ended, later events delete its keys or detach them from it.
            ttl = max(original.TTL, min(original.grantedTTL or MIN_TTL_SECONDS, MIN_TTL_SECONDS))
            try:
                granted_at = self._range.destination.call("LeaseGrant", ID=self._id(lease), TTL=ttl).header.revision
            except EndpointError as error:
                if "lease already exists" not in str(error):
                    raise
                granted_at = ttl = 0
            self._granted_at[lease] = granted_at
            heapq.heappush(self._due, (self._now() + ttl / 3, lease))
        return lease and self._id(lease)

    def holds(self, lease: int, copy_lease: int, mod_revision: int) -> bool:
        """Return whether a record of the destination has the copy of a lease, and not an expired one of the same id."""
        return self.copy_of(lease) == copy_lease and mod_revision > self._granted_at.get(lease, 0)

    def renew(self, *, everything: bool = False) -> None:
        """Renew the copies that are due, and forget those that have ended or whose original has."""
        now = self._now()
        if everything:
            self._due = sorted((now, lease) for _, lease in self._due)
        while self._due and self._due[0][0] <= now:
            lease, ttl = self._due[0][1], 0
            if self._range.source.call("LeaseTimeToLive", ID=lease).TTL >= 0:
                ttl = self._range.destination.call("LeaseKeepAlive", ID=self._id(lease)).TTL
                self.was_lost |= ttl <= 0
            if ttl > 0:
                heapq.heapreplace(self._due, (self._now() + ttl / 3, lease))
            else:
                heapq.heappop(self._due)
                del self._granted_at[lease]

    def _id(self, lease: int) -> int:
        """Derive the id of a copy, so that a restarted mirror finds it. It has the form of those of nodes."""
        digest = hashlib.sha256(b"%b/%d" % (self._range.checkpoint_key, lease)).digest()
        return int.from_bytes(digest) % 2**53 | 2**31
