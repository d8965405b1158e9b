"""Limits the requests per second of users and namespaces. The counts belong to one node, and are not replicated."""

from collections.abc import Callable
from math import ceil

from raftkv.kvstore.accounts import User
from raftkv.kvstore.commands import RATE_EXCEEDED, Result
from raftkv.kvstore.namespaces import Namespace


class RateLimits:
    """A token bucket for each user and namespace with a limit. It holds the requests of one second, at least one.

    :param scale: returns the rate of a bucket for a ``requests_per_second``.
    """

    def __init__(self, scale: Callable[[float], float] | None = None) -> None:
        self._scale = scale
        self._buckets: dict[tuple[str, str], tuple[float, float]] = {}  # allowed requests, and since when

    def take(self, now_seconds: float, user: User | None, namespace: Namespace | None) -> Result | None:
        """Count a request, or return the result that refuses it. A refused one counts towards neither limit.

        :param now_seconds: on a monotonic clock.
        """
        taken = {}
        for kind, limited in (("user", user), ("namespace", namespace)):
            if limited is None or not (rate := limited.requests_per_second):
                continue
            if self._scale is not None:
                rate = self._scale(rate)
            size = max(rate, 1)
            left, since = self._buckets.get((kind, limited.name), (size, now_seconds))
            left = min(size, left + (now_seconds - since) * rate)
            if left < 1:
                return (RATE_EXCEEDED, f"{kind} {limited.name}", rate, ceil((1 - left) / rate))
            taken[kind, limited.name] = (left - 1, now_seconds)
        self._buckets.update(taken)
        return None

    def give_back(self, user: User | None, namespace: Namespace | None) -> None:
        """Undo a successful :meth:`take`."""
        for kind, limited in (("user", user), ("namespace", namespace)):
            if limited is not None and (bucket := self._buckets.get((kind, limited.name))):
                self._buckets[kind, limited.name] = (bucket[0] + 1, bucket[1])
