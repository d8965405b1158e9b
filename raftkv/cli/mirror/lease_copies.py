"""Keeps one lease in the destination for each lease of copied keys, as long as the original lives."""

import hashlib
import heapq
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftkv.cli.mirror.etcd_endpoint import EndpointError
from raftkv.cli.mirror.mirrored_range import MirroredRange, MirrorError, quoted_key
from raftkv.etcd.etcd_errors import PERMISSION_DENIED, UNAVAILABLE

#: A lease keeps its first time to live. If the original is about to be renewed, its remaining time would be too short.
MIN_TTL_SECONDS: Final = 10
TTL_REFUSAL: Final = "too large lease TTL"

# A copy outlives its original by this time, in which a late renewal is noticed. Three of the seconds cover rounding.
_GRACE_SECONDS: Final = 4
_MAX_GRANTS: Final = 10  # of an id that is in use but not found; an expired lease is like that only for a moment

_Copy = tuple[float, int, int, float]  # time of its next check, original id, time to live (0: unknown), earliest end


class LeaseCopies:
    """The leases that a mirror renews.

    :ivar was_lost: whether a copy has expired, with its keys, although the original lives. The caller resets it.
    :ivar salt: part of all ids, from the checkpoint.
    """

    def __init__(self, mirrored: MirroredRange, now: Callable[[], float]) -> None:
        self.was_lost = False
        self.salt = ""
        self._range = mirrored
        self._now = now
        self._granted_at: dict[int, int] = {}  # by original id: revision of the destination; 0 if it existed before
        self._due: list[_Copy] = []  # a heap
        self._failed_grants: Counter[int] = Counter()  # by original id

    def __len__(self) -> int:
        return len(self._granted_at)

    def copy_of(self, record: Any) -> int:
        """Return the id of the copy of a source record's lease, which is created if necessary; 0 for no lease."""
        lease: int = record.lease
        if lease and lease not in self._granted_at:
            remaining, granted_ttl = self._times_of(record)
            now = self._now()
            # If the original has ended, later events delete its keys or detach them from it.
            ttl = max(remaining + _GRACE_SECONDS, min(granted_ttl or MIN_TTL_SECONDS, MIN_TTL_SECONDS))
            try:
                granted = self._grant(lease, ttl)
                granted_at, ttl = granted.header.revision, granted.TTL
            except EndpointError as error:
                if "lease already exists" not in str(error):
                    raise
                self._require_own(lease)
                granted_at = ttl = 0
            del self._failed_grants[lease]
            self._granted_at[lease] = granted_at
            heapq.heappush(self._due, (now + ttl / 3, lease, ttl, now + ttl))
        return lease and self._id(lease)

    def _require_own(self, lease: int) -> None:
        """Fail unless the lease with the id of a copy can be used. Tenants share the ids, but not the leases."""
        if self._range.destination.call("LeaseTimeToLive", ID=self._id(lease)).grantedTTL:
            return
        self.was_lost = True
        self._failed_grants[lease] += 1
        problem = f"the lease id {self._id(lease)} is in use in the destination, but its lease is not found"
        if self._failed_grants[lease] < _MAX_GRANTS:
            raise EndpointError(UNAVAILABLE, problem)
        raise MirrorError(
            f"{problem}; it probably belongs to another tenant. To use other ids, set "
            f"{quoted_key(self._range.checkpoint_key)} to {{}} in the destination"
        )

    def _times_of(self, record: Any) -> tuple[int, int]:
        """Return the remaining and the granted time of a record's lease; -1 and 0 if the key has lost it."""
        source = self._range.source
        try:
            original = source.call("LeaseTimeToLive", ID=record.lease)
        except EndpointError as error:
            # raftkv shows another user's lease only while it has a key that the mirror may read.
            if error.code != PERMISSION_DENIED or record in source.call("Range", key=record.key).kvs:
                raise
            return -1, 0
        return original.TTL, original.grantedTTL

    def holds(self, record: Any, copy_lease: int, mod_revision: int) -> bool:
        """Return whether a record of the destination has the copy of a lease, and not an expired one of the same id."""
        lease = record.lease
        if copy_lease != (lease and self._id(lease)):
            return False
        self.copy_of(record)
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
        try:
            remaining = self._range.source.call("LeaseTimeToLive", ID=lease).TTL
        except EndpointError as error:
            if error.code != PERMISSION_DENIED:
                raise
            # The original has no readable key left. Its copy is needed until the events for these keys have arrived.
            copy = destination.call("LeaseTimeToLive", ID=self._id(lease), keys=True)
            remaining = copy.grantedTTL if copy.keys else -1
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
        digest = hashlib.sha256(b"%b%b/%d" % (self._range.checkpoint_key, self.salt.encode(), lease)).digest()
        return int.from_bytes(digest) % 2**53 | 2**31
