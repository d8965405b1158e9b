"""Clients of etcd's Lock and Election services, which share the cluster with the API servers in some runs."""

from typing import Any, Final

from raftkv.kvstore.commands import prefix_range
from tests.simulator.checkers import Violation
from tests.simulator.kubernetes.api_server import NO_LEASE, EtcdClient
from tests.simulator.reference_store import in_range

_NAME: Final = b"controller"
_LOST: Final = (NO_LEASE, "mutex: session is expired", "election: not leader", "election: no leader")


class Contender(EtcdClient):
    """Waits for one lock again and again, on any node, and gives up at the deadline of each call."""

    async def contend(self) -> None:
        """Continue until the faults are over."""
        while not self._plane.is_calm:
            if (lease := await self._call("Lease/LeaseGrant", {"TTL": 2})) is not None:
                await (self._lock if self._rng.random() < 0.5 else self._campaign)(lease.ID)
                await self._ask("Lease/LeaseRevoke", ID=lease.ID)
            await self._sleep(self._rng.uniform(0, 0.2))

    async def _ask(self, method: str, **request: object) -> Any:
        response = await self._call(method, request, allowed=_LOST)
        return None if isinstance(response, str) else response

    async def _lock(self, lease: int) -> None:
        began = self._reference.revision
        if held := await self._ask("/v3lockpb.Lock/Lock", name=_NAME, lease=lease):
            self._check_oldest(held.key, since=began)
            await self._sleep(self._rng.uniform(0, 0.5))
            await self._ask("/v3lockpb.Lock/Unlock", key=held.key)

    async def _campaign(self, lease: int) -> None:
        service, began = "/v3electionpb.Election", self._reference.revision
        if won := await self._ask(f"{service}/Campaign", name=_NAME, lease=lease, value=b"elected"):
            self._check_oldest(won.leader.key, since=began)
            await self._sleep(self._rng.uniform(0, 0.5))
            leader = {"key": won.leader.key, "rev": won.leader.rev}
            if proclaimed := await self._ask(f"{service}/Proclaim", leader=leader, value=b"working"):
                self._check_oldest(won.leader.key, since=proclaimed.header.revision)
            began = self._reference.revision
            if found := await self._ask(f"{service}/Leader", name=_NAME):
                self._check_oldest(found.kv.key, since=began)
            await self._ask(f"{service}/Resign", leader=leader)

    def _check_oldest(self, key: bytes, *, since: int) -> None:
        """Check that a key was the oldest contender at some revision from ``since`` on."""
        self._counts["lock_holders"] += 1
        for revision in range(since, self._reference.revision + 1):
            rows = in_range(self._reference.past[revision], *prefix_range(_NAME + b"/"))
            by_age = sorted((created, each) for each, (_, created, *_) in rows)
            if by_age and by_age[0][1] == key:
                return
        raise Violation("lock exclusion", f"{key!r} is reported as the holder, but was not since revision {since}")
