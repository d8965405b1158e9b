"""The calls of one kube-apiserver: it lists and watches each resource, updates objects, and compacts the history."""

from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from raftkv.etcd.etcd_errors import UNAVAILABLE, EtcdError
from raftkv.etcd.etcd_messages import METHODS, CompareTarget, EventType
from raftkv.kvstore import prefix_end
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.kubernetes import guarantees
from tests.simulator.kubernetes.guarantees import CompactionRule, Swap, WatchedPrefix
from tests.simulator.kubernetes.watch_stream import WatchStream
from tests.simulator.ports.grpc_client import ClientConnection

_PODS, _EVENTS, _NODES = _RESOURCES = (b"/registry/pods/", b"/registry/events/", b"/registry/nodes/")
_OBJECTS: Final = 5  # of each resource
_DEADLINE_SECONDS: Final = 0.7
_COMPACTED: Final = "etcdserver: mvcc: required revision has been compacted"
_RANGE_STREAM: Final = "KV/RangeStream"
NO_LEASE: Final = "etcdserver: requested lease not found"


@dataclass(kw_only=True)
class ControlPlane:
    """What the API servers of a run share.

    :ivar connect: returns a new connection to a node; ``None`` if the node is down.
    :ivar uses_leases: whether events have leases.
    :ivar is_calm: whether the faults are over; the servers then only list and watch.
    :ivar requests_progress: false while the run waits for the periodic notifications.
    :ivar swaps: those that put a value, by that value.
    """

    cluster: CheckedCluster
    connect: Callable[[str], ClientConnection | None]
    compactions: CompactionRule
    uses_leases: bool
    is_calm: bool = False
    requests_progress: bool = True
    swaps: dict[bytes, Swap] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    numbers: count[int] = field(default_factory=count)


class EtcdClient:
    """One client, which spreads its calls over all nodes."""

    def __init__(self, plane: ControlPlane, rng: Random) -> None:
        self._plane = plane
        self._rng = rng
        self._clock = plane.cluster.clock
        self._reference = plane.cluster.replay.reference
        self._counts = plane.counts
        self._connections: dict[str, ClientConnection | None] = {}

    def run(self, work: Coroutine[Any, Any, Any]) -> None:
        """Start a coroutine, whose error ends the run."""
        Deferred.fromCoroutine(work).addErrback(lambda failure: self._clock.callLater(0, failure.raiseException))

    def _connection(self, node: str = "") -> ClientConnection | None:
        node = node or self._rng.choice(self._plane.cluster.names)
        if (known := self._connections.get(node)) is None or known.is_closed:
            self._connections[node] = self._plane.connect(node)
        return self._connections[node]

    async def _call(self, method: str, request: dict[str, Any], node: str = "", allowed: Sequence[str] = ()) -> Any:
        """Return the response, or ``None`` after an error that a fault explains.

        :param method: its path, in which ``/etcdserverpb.`` can be left out.
        :param allowed: the texts of other errors, which are returned.
        """
        if (connection := self._connection(node)) is None:
            return await self._sleep(0.02)
        responses: list[Any] = []
        ended: Deferred[EtcdError | None] = Deferred()
        at_least = self._reference.revision
        call = connection.open(
            METHODS.get(method) or METHODS[f"/etcdserverpb.{method}"], responses.append, ended.callback
        )
        call.send(**request)
        self._clock.callLater(_DEADLINE_SECONDS, call.cancel)
        if method == _RANGE_STREAM:
            call.set_reading(False)
            self._clock.callLater(self._rng.choice((0, 0.1, 0.4)), call.set_reading, True)
        error = await ended
        if method == _RANGE_STREAM and error is None:
            self._counts["later_parts"] += len(responses) - 1
            responses = [guarantees.merged_parts(request, responses)]
        self._plane.cluster.trace.note(f"{method} {error.message if error else responses[0].header.revision}")
        if error is None:
            if method in ("KV/Range", _RANGE_STREAM, "KV/Txn"):
                guarantees.check_current(self._reference, responses[0].header.revision, at_least=at_least)
            return responses[0]
        if error.message in allowed:
            return error.message
        if error.code != UNAVAILABLE:
            raise Violation("wrong answer", f"{method} {request} fails with {error.code}, {error.message}")
        self._counts["unavailable"] += 1
        return await self._sleep(0.02)

    def _sleep(self, seconds: float) -> Deferred[None]:
        return deferLater(self._clock, seconds)


class ApiServer(EtcdClient):
    """One server; it checks each response."""

    def __init__(self, plane: ControlPlane, rng: Random) -> None:
        super().__init__(plane, rng)
        self._cache: dict[bytes, int] = {}  # the mod revision of each object, as far as this server knows
        self._lease = 0
        self._stream = WatchStream(plane.cluster, plane.counts, self._connection, self._note_events)

    def start(self) -> None:
        """Begin to list, watch and write."""
        self._stream.open()
        for prefix in _RESOURCES:
            self.run(self._list_and_watch(prefix))
        self._step()

    @property
    def is_up_to_date(self) -> bool:
        """Whether the watches of all resources have reached the latest revision."""
        return [each.position for each in self._stream.watches] == [self._reference.revision] * len(_RESOURCES)

    def _step(self) -> None:
        rng = self._rng
        self._clock.callLater(rng.expovariate(1 / 0.25), self._step)
        if self._plane.requests_progress and rng.random() < 0.6:
            # During the writes below, so that their events are on the way.
            self._clock.callLater(rng.uniform(0, 0.03), self._stream.request_progress)
        if self._plane.is_calm:
            return
        if rng.random() < 0.2:
            self._clock.callLater(rng.uniform(0, 0.03), self._stream.disturb, rng)
        actions = (self.update, self.get, lambda: self._list(_PODS), self._put_together)
        for action in rng.choices(actions, (12, 2, 1, 2), k=rng.randint(1, 3)):
            self.run(action())

    # -- reads -------------------------------------------------------------------------------------------------------

    def _any_key(self) -> bytes:
        return b"%b%d" % (self._rng.choices((_PODS, _EVENTS), (3, 1))[0], self._rng.randrange(_OBJECTS))

    async def get(self, node: str = "") -> None:
        """Read one object."""
        await self._range(self._any_key(), b"", 1, 0, node)

    async def _range(
        self, key: bytes, end: bytes | None, limit: int, revision: int, node: str = "", method: str = "KV/Range"
    ) -> Any:
        request = {"key": key, "range_end": end, "limit": limit, "revision": revision}
        was_compacted = 0 < revision < self._reference.compact_revision
        # The present revision may be compacted while a stream waits for its reader.
        oldest = revision or (self._reference.revision if method == _RANGE_STREAM else None)
        response = await self._call(method, request, node, [_COMPACTED])
        if response == _COMPACTED:
            self._counts["compacted_pages"] += 1
            if oldest is None or oldest >= self._reference.compact_revision:
                raise Violation("wrong read", f"{request} is refused, but the revision is kept")
        elif response is not None:
            self._counts["later_pages" if revision else "reads"] += 1
            if was_compacted:
                raise Violation("wrong read", f"{request} is answered, but the revision was compacted")
            guarantees.check_page(self._reference, request, response)
        return response

    async def _list(self, prefix: bytes) -> int | None:
        """Read a resource in pages or streams, and return their revision; ``None`` if it was compacted meanwhile."""
        key, revision = prefix, 0
        limit = self._rng.choice((1, 2, 3)) if len(self._reference.records) < 100 else 150
        method = self._rng.choice(("KV/Range", _RANGE_STREAM))  # before and since Kubernetes 1.37
        if method == _RANGE_STREAM and self._rng.random() < 0.6:
            limit = 0
        while (page := await self._range(key, prefix_end(prefix), limit, revision, method=method)) != _COMPACTED:
            if page is None:
                continue
            revision = revision or page.header.revision
            if not page.more:
                return revision
            key = page.kvs[-1].key + b"\0"
            await self._sleep(self._rng.choice((0, 0, 0.05, 0.5)))
        return None

    async def _list_and_watch(self, prefix: bytes) -> None:
        """Watch after a list; or as for a client that names an older revision, or none."""
        while True:
            if (revision := await self._list(prefix)) is not None:
                position = self._rng.choice((revision, revision, self._rng.randint(1, revision), None))
                await self._stream.follow(WatchedPrefix(self._reference, prefix, position))

    def _note_events(self, events: Sequence[Any]) -> None:
        for event in events:
            self._cache[event.kv.key] = 0 if event.type == EventType.DELETE else event.kv.mod_revision

    # -- writes ------------------------------------------------------------------------------------------------------

    def _new_value(self) -> bytes:
        return (b"object %d" % next(self._plane.numbers)).ljust(self._rng.choice((1, 40, 200)), b".")

    async def update(self, node: str = "") -> None:
        """Create, update or delete an object if it has the cached revision."""
        key = self._any_key()
        known = self._cache.get(key, 0)
        swap = Swap(key, known, None if known and self._rng.random() < 0.2 else self._new_value())
        write: dict[str, Any] = {"request_delete_range": {"key": key}}
        if swap.value is not None:
            self._plane.swaps[swap.value] = swap
            lease = await self._shared_lease() if key.startswith(_EVENTS) else 0
            write = {"request_put": {"key": key, "value": swap.value, "lease": lease}}
        compare = {"key": key, "target": CompareTarget.MOD, "mod_revision": known}
        request = {"compare": [compare], "success": [write], "failure": [{"request_range": {"key": key}}]}
        response = await self._call("KV/Txn", request, node, [NO_LEASE])
        if response == NO_LEASE:
            self._lease = 0
        elif response is not None:
            self._counts["swaps" if response.succeeded else "conflicts"] += 1
            swap.check(self._reference, response)
            if response.succeeded:
                self._cache[key] = 0 if swap.value is None else response.header.revision
            else:
                self._cache[key] = sum(kv.mod_revision for kv in response.responses[0].response_range.kvs)

    async def _shared_lease(self) -> int:
        """Return the lease of this server's events, whose end deletes them in one revision; 0 for none."""
        if self._plane.uses_leases and not self._lease:
            response = await self._call("Lease/LeaseGrant", {"TTL": 2})
            self._lease = response.ID if response else 0
        return self._lease

    async def _put_together(self, keys: Sequence[bytes] = ()) -> None:
        """Write several keys in one revision. Kubernetes does not, but this shows whether watches are atomic."""
        keys = keys or sorted({self._any_key() for _ in range(4)})
        value = b"together %d" % next(self._plane.numbers)
        await self._call("KV/Txn", {"success": [{"request_put": {"key": key, "value": value}} for key in keys]})

    async def delete_many(self, after_seconds: float) -> None:
        """Create and delete so many objects that a node sends the revision in steps."""
        await self._sleep(after_seconds)
        many = _EVENTS + b"many/"
        for first in range(0, 400, 100):
            await self._put_together([b"%b%d" % (many, number) for number in range(first, first + 100)])
        response = await self._call("KV/DeleteRange", {"key": many, "range_end": prefix_end(many)})
        self._counts["large_revisions"] += bool(response and response.deleted >= 300)

    async def compact_regularly(self, interval_seconds: float) -> None:
        """In each round, compact up to the revision of the round before."""
        rule, previous = self._plane.compactions, 0
        while not self._plane.is_calm:
            await self._sleep(interval_seconds)
            put = {"key": b"compact_rev_key", "value": b"%d" % previous}
            if (response := await self._call("KV/Txn", {"success": [{"request_put": put}]})) is None:
                continue
            revision, previous = previous, response.header.revision
            if revision:
                rule.requested(revision)
                if await self._call("KV/Compact", {"revision": revision}) is not None:
                    self._counts["compactions_by_the_client"] += 1
                    rule.succeeded(revision)
