"""Keeps one lease in the destination for each lease of copied keys, as long as the original lives."""

from __future__ import annotations

import hashlib
import heapq
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftkv.mirror.etcd_endpoint import EndpointError
from raftkv.mirror.mirrored_range import MirroredRange

#: A lease keeps its first time to live. If the original is about to be renewed, its remaining time would be too short.
MIN_TTL_SECONDS: Final = 10
TTL_REFUSAL: Final = "too large lease TTL"

# A copy outlives its original by this time, in which a late renewal is noticed. Three of the seconds cover rounding.
_GRACE_SECONDS: Final = 4

_Copy = tuple[float, int, int, float]  # time of its next check, original id, time to live (0: unknown), earliest end


class LeaseCopies:
    """The leases that a mirror renews.

    :ivar was_lost: whether a copy has expired, with its keys, although the original lives. The caller resets it.
    """

    def __init__(self, mirrored: MirroredRange, now: Callable[[], float]) -> None:
        self.was_lost = False
        self._range = mirrored
        self._now = now
        self._granted_at: dict[int, int] = {}  # by original id: revision of the destination; 0 if it existed before
        self._due: list[_Copy] = []  # a heap

    def __len__(self) -> int:
        return len(self._granted_at)

    def copy_of(self, lease: int) -> int:
        """Return the id of a lease's copy, which is created if necessary; 0 for no lease."""
        if lease and lease not in self._granted_at:
            original = self._range.source.call("LeaseTimeToLive", ID=lease)
            now = self._now()
            # If the original has ended, later events delete its keys or detach them from it.
            ttl = max(original.TTL + _GRACE_SECONDS, min(original.grantedTTL or MIN_TTL_SECONDS, MIN_TTL_SECONDS))
            try:
                granted = self._grant(lease, ttl)
                granted_at, ttl = granted.header.revision, granted.TTL
            except EndpointError as error:
                if "lease already exists" not in str(error):
                    raise
                granted_at = ttl = 0
            self._granted_at[lease] = granted_at
            heapq.heappush(self._due, (now + ttl / 3, lease, ttl, now + ttl))
        return lease and self._id(lease)

    def holds(self, lease: int, copy_lease: int, mod_revision: int) -> bool:
        """Return whether a record of the destination has the copy of a lease, and not an expired one of the same id."""
        if copy_lease != (lease and self._id(lease)):
            return False
        self.copy_of(lease)
        return mod_revision > self._granted_at.get(lease, 0)

    def renew(self, *, everything: bool = False) -> None:
        """Renew the due copies that their originals would outlive. Forget those that have ended or whose original has.

        :param everything: check that each copy still exists.
        """
        start = self._now()
        if everything:
            self._due = sorted((start, lease, 0, 0.0) for _, lease, _, _ in self._due)
        while self._due and self._due[0][0] <= start:
            if checked := self._check(*self._due[0][1:]):
                heapq.heapreplace(self._due, checked)
            else:
                del self._granted_at[heapq.heappop(self._due)[1]]

    def _check(self, lease: int, ttl: int, ends_at: float) -> _Copy | None:
        now, destination = self._now(), self._range.destination
        remaining = self._range.source.call("LeaseTimeToLive", ID=lease).TTL
        if remaining < 0:
            return None
        if not ttl:
            found = destination.call("LeaseTimeToLive", ID=self._id(lease))
            ttl, ends_at = found.grantedTTL, now + found.TTL
        original_ends_at = now + remaining + 1  # at the latest, since the API rounds down
        if original_ends_at + 1 > ends_at:
            ttl = destination.call("LeaseKeepAlive", ID=self._id(lease)).TTL
            ends_at = now + ttl
        if ttl <= 0:
            self.was_lost = True
            return None
        return min(now + ttl / 3, original_ends_at), lease, ttl, ends_at

    def _grant(self, lease: int, ttl: int) -> Any:
        grant = partial(self._range.destination.call, "LeaseGrant", ID=self._id(lease))
        try:
            return grant(TTL=ttl)
        except EndpointError as error:
            if TTL_REFUSAL not in str(error):
                raise
        return grant(TTL=ttl - _GRACE_SECONDS)  # the original may be just within the limit

    def _id(self, lease: int) -> int:
        """Derive the id of a copy, so that a restarted mirror finds it. It has the form of those of nodes."""
        digest = hashlib.sha256(b"%b/%d" % (self._range.checkpoint_key, lease)).digest()
        return int.from_bytes(digest) % 2**53 | 2**31
