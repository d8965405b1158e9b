"""The methods that only the HTTP clients have, written once: watches, leases that are kept alive, locks, elections and
the cluster. The others are in :mod:`raftkv.client.api.key_calls`.

To add a call, write it here, and list it in the ``client.py`` of ``aio``, ``deferred`` and ``sync``.
"""

from collections.abc import Awaitable, Iterator, Mapping, Sequence
from random import Random
from typing import Any

from raftkv.client import operations
from raftkv.client.api.key_calls import Fencing, KeyCalls
from raftkv.client.fences.fencing import ClientScope
from raftkv.client.model import (
    EventType,
    FenceLike,
    LeaseLike,
    LockInfo,
    SemaphoreInfo,
    Unlocked,
)
from raftkv.client.recipes.bulk_program import (
    BulkProgram,
    OnProgress,
    parts_of_keys,
    parts_of_pairs,
)
from raftkv.client.recipes.cache_program import CacheProgram
from raftkv.client.recipes.iteration import ItemIteration, PageIteration
from raftkv.client.recipes.lease_program import LeaseProgram, RegistrationProgram
from raftkv.client.recipes.lock_program import ElectionProgram, LockProgram
from raftkv.client.recipes.registered_keys import RegisteredKeys
from raftkv.client.recipes.semaphore_program import SemaphoreProgram, read_semaphore
from raftkv.client.recipes.settings_program import SettingsProgram
from raftkv.client.recipes.update_queues import UpdateQueues
from raftkv.client.recipes.watch_program import SILENCE_SECONDS, WatchProgram
from raftkv.client.results import (
    Cluster,
    Record,
    Status,
    Written,
    name_bytes,
)
from raftkv.client.routing.policy import RetryPolicy
from raftkv.client.sending.call_runner import CallRunner
from raftkv.client.sending.runtime import Flag, Runtime, seconds_or_forever
from raftkv.client.validation import (
    LATEST,
    Pair,
    Reading,
    positive,
    service_instance,
)


class Calls(KeyCalls):
    """The methods of the HTTP clients; the keywords are those of :class:`raftkv.client.KVClient`."""

    _encoder = operations

    def __init__(self, runner: CallRunner, *, lock: FenceLike | None = None, label: str | None = None) -> None:
        self._label = label
        self._runner = self._sender = runner
        self._fence = None if lock is None or lock is False else ClientScope(lock)
        self._registered = RegisteredKeys()

    async def _before_release[T](self, fence: tuple[bytes, int], write: Awaitable[T]) -> T:
        return await self._runner.fenced_writes.track(fence, write)

    def _update_queues(self) -> UpdateQueues:
        return self._runner.single(UpdateQueues)

    def _runtime(self) -> Runtime:
        return self._runner.runtime

    def _retrying(self) -> tuple[RetryPolicy, Random]:
        return self._runner.core.policy, self._runner.core.random

    def _send_until(self, request: Any, timeout: float | None, stop: Flag) -> Awaitable[Any]:
        return self._runner.call(request, timeout_seconds=timeout, stop=stop)

    async def _get_together(self, keys: Sequence[bytes], timeout: float | None) -> Sequence[Record | None]:
        return await self._runner.call(operations.get_many(keys, LATEST), timeout_seconds=timeout)  # no log entry

    def _get_many(
        self, keys: Iterator[bytes], reading: Reading, progress: OnProgress | None, timeout: float | None
    ) -> Awaitable[list[Record | None]]:
        def send(pairs: Sequence[Pair], stop: Flag) -> Awaitable[list[Record | None]]:
            return self._send_until(operations.get_many([key for key, _ in pairs], reading), timeout, stop)

        return BulkProgram(self._runtime(), send, progress).collect(parts_of_keys(keys))

    def _put_many(
        self,
        pairs: Iterator[Pair],
        lease: int | None,
        fence: Fencing,
        progress: OnProgress | None,
        timeout: float | None,
    ) -> Awaitable[list[Written]]:
        def send(part: Sequence[Pair], stop: Flag) -> Awaitable[list[Written]]:
            if lease is None:
                return self._put_part(part, fence(), timeout, stop)
            return self._send_until(operations.put_together(part, fence(), lease), timeout, stop)

        return BulkProgram(self._runtime(), send, progress).collect(parts_of_pairs(pairs))

    # -- watches -------------------------------------------------------------------------------------------------------

    def watch(
        self,
        key: str | bytes | None = None,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        from_revision: int | None = None,
        only: EventType | None = None,
        previous: bool = True,
        silence: float = SILENCE_SECONDS,
        max_outage: float | None = 60.0,
        timeout: float | None = None,
    ) -> WatchProgram:
        """Watch a key, a prefix or a range; without any of them, all keys.

        Returns each event once and in order, and reconnects as needed. The watch ends when it is closed, or with an
        error. It fails if the cluster refuses it, as for a revoked token or role, and with ``Compacted`` after the
        cluster was recovered from the loss of its majority.

        :param from_revision: the first revision to return; ``None``: events after the start of the watch.
        :param only: ``"put"`` or ``"delete"``: only events of this type.
        :param previous: include the previous record in each event.
        :param silence: seconds without a message after which the watch switches to another node. This bounds how long
            the events can be out of date unnoticed; see ``last_heard`` of the watch.
        :param max_outage: seconds without a connection after which the watch fails with
            :exc:`raftkv.errors.RequestTimeout`; ``None``: never.
        :param timeout: seconds to wait for each event, after which iteration fails with ``RequestTimeout``, and can be
            continued; ``None``: no limit.
        :raises raftkv.errors.Compacted: (while iterating) the next events were compacted; read the range again.
        :raises raftkv.errors.FutureRevision: (while iterating) the cluster was restored from a backup older than the
            last event; read the range again.
        """
        return WatchProgram(
            self._runner,
            lambda progress: operations.watch(
                key=key,
                prefix=prefix,
                start=start,
                end=end,
                from_revision=from_revision,
                only=only,
                previous=previous,
                progress_seconds=progress,
            ),
            from_revision=from_revision,
            silence_seconds=silence,
            patience_seconds=seconds_or_forever(max_outage),
            timeout_seconds=seconds_or_forever(timeout),
        )

    def cache(
        self,
        prefix: str | bytes,
        *,
        max_stale: float | None = None,
        timeout: float | None = None,
        start_within: float | None = None,
        fallback: Mapping[str, str | bytes] | None = None,
    ) -> CacheProgram:
        """Make a local copy of all keys with a prefix, which is kept current during a ``with`` block.

        It is a mapping from keys without the prefix to text values: ``cache("flags/")["dark"]`` is the value of
        ``flags/dark``.

        During an outage, the cache keeps its content, and afterwards it catches up. After a minute of refusals, as for
        a revoked token or role, reads fail with :exc:`~raftkv.client.StaleCache` until it is served again. It loads
        again after the cluster was recovered from the loss of its majority.

        :param prefix: the prefix; an empty one copies all keys.
        :param max_stale: the maximum age of the data in seconds, at least 0.3. If the cluster was not heard for longer,
            reads fail with :exc:`~raftkv.client.StaleCache`; ``None``: no limit.
        :param timeout: seconds for each request that fills it; ``None``: the client's.
        :param start_within: the longest wait of the start, in seconds. If no leader has filled the cache by then, or
            the client is refused, the cache starts with a node's stale copy, or else with ``fallback``. Without either,
            reads fail with ``StaleCache``. It catches up in the background; see ``is_current``. ``None``: the start
            fails instead.
        :param fallback: values by keys without the prefix, for ``start_within``. The first copy from the cluster
            replaces them all, and ``on_change`` gets the differences. With it, refusals do not make reads fail.
        """
        return CacheProgram(
            self._runner, prefix, max_stale=max_stale, timeout=timeout, start_within=start_within, fallback=fallback
        )

    def settings[T](
        self, prefix: str | bytes, model: type[T], *, start_within: float | None = 2.0, fallback: T | None = None
    ) -> SettingsProgram[T]:
        """Make the program of typed settings, which ``CallsHandle.settings`` describes."""
        return SettingsProgram(self._runner, prefix, model, start_within=start_within, fallback=fallback)

    # -- leases that are kept alive ------------------------------------------------------------------------------------

    def lease(self, ttl: float, *, timeout: float | None = None) -> LeaseProgram:
        """Make a lease that is granted at the start of a ``with`` block, kept alive, and revoked at its end.

        As with a :meth:`lock`, a grant or a revocation can take two more seconds to end if it is cancelled. So can a
        grant that reaches its ``timeout``.

        :param ttl: seconds after which the lease ends if this program stops.
        :param timeout: seconds for the calls that grant and revoke it; ``None``: the client's.
        """
        return LeaseProgram(self._runner, ttl, timeout=timeout)

    def register(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        start_within: float | None = None,
    ) -> RegistrationProgram:
        """Make a key that is set at the start of a ``with`` block, and deleted at its end.

        The key has its own lease. If it disappears during the block, for instance because the cluster was unreachable
        for longer than ``ttl``, it is set again. A value that another program has set since is not replaced, and not
        deleted at the end. Without a block, call ``start()`` of the result, and later ``stop()``.

        To change the value, call ``set`` of the result. This client's own writes of the key keep its lease too, unless
        they name a ``lease`` or ``ttl``.

        The registration also outlasts a revoked lease, a full cluster or quota, a revoked token or role, and a recovery
        from the loss of the majority: it keeps the key, or sets it again.

        :param ttl: seconds after which the key is deleted if this program stops.
        :param timeout: seconds for each of the calls; ``None``: the client's.
        :param start_within: the longest wait of the start, in seconds. If the key is not set by then, or the client is
            refused, the block begins, and the key is set in the background. The first attempt overwrites an existing
            key. If it fails, another program's value stays until it is deleted or expires, because a newer instance of
            this program may have registered meanwhile. The end of the block waits only briefly for the cluster, and
            does not fail. ``None``: both fail like a call.
        """
        return RegistrationProgram(
            self._runner, self._registered, key, value, ttl=ttl, timeout=timeout, start_within=start_within
        )

    def register_service(
        self,
        name: str,
        *,
        address: str,
        ttl: float = 10.0,
        id: str | None = None,  # noqa: A002  # like the option --id
        meta: Mapping[str, Any] | None = None,
        timeout: float | None = None,
        start_within: float | None = None,
    ) -> RegistrationProgram:
        """Register an instance of a service during a ``with`` block, like :meth:`register`.

        The key is ``services/NAME/ID``, and the value a JSON object with ``address``, ``port`` and ``meta``.

        :param address: ``host:port`` of the instance.
        :param id: of the instance; ``None``: a random one.
        """
        key, value = service_instance(name, id, address, meta)
        return self.register(key, value, ttl=ttl, timeout=timeout, start_within=start_within)

    # -- locks and elections -----------------------------------------------------------------------------------------

    def lock(
        self,
        name: str | bytes,
        *,
        ttl: float = 10.0,
        wait: float | None = 60.0,
        lease: LeaseLike | None = None,
        label: str | None = None,
        timeout: float | None = None,
    ) -> LockProgram:
        """Make a lock that is acquired at the start of a ``with`` block, kept alive, and released at its end.

        This client's writes within the block are fenced, also those of tasks that it starts: they fail with
        :exc:`~raftkv.errors.LockNotHeld` once the lock is lost. ``acquire()`` fences nothing; pass ``lock=`` then.
        The block itself goes on after a loss. A lock is not reentrant: a nested call waits like any other caller.

        Rare cases of the fence, which also apply to semaphores, leaderships and jobs:

        - In nested blocks, a write sends the innermost lock, and a semaphore only if there is no lock. It fails at once
          if the client knows that any of them is lost.
        - The fence ends when a block releases its lock, the function of ``lead`` returns, or a run of ``every``
          succeeds. Tasks that are left then write without it. It stays after a loss, after an error of such a function
          or run, and after ``run``.
        - A server that you start in a block inherits its fence. With asyncio and Twisted, so do a cache's callbacks.
        - On free-threaded Python, or with ``-X thread_inherit_context=1``, a thread that starts in a block inherits its
          fence, like a task. A pool starts its threads on demand, so pass ``lock=False`` in those of a lasting pool, or
          start Python with ``-X thread_inherit_context=0``.

        A held lock is ``lost`` if an operator releases it or revokes its lease, or if the cluster is restored or
        recovered. It is also lost if it cannot be renewed, as with a full cluster or quota, or a revoked
        token or role. It can survive an outage longer than ``ttl``, unless it has been reported as lost. A wait for the
        lock continues through a release, an outage and a recovery until ``wait`` ends, and fails if it is refused.

        If an acquisition is cancelled or reaches its ``timeout``, it can take two more seconds to end, since the client
        releases a lock that may have been granted meanwhile. A cancelled release can take as long.

        If the lock is granted after a wait of half its ``ttl`` or more, the client renews it before the acquisition
        returns. If the cluster fails at that moment, the acquisition can take up to ``ttl`` longer.

        :param ttl: seconds after which the lock is released if this program stops.
        :param wait: seconds to wait for the lock before :exc:`raftkv.errors.LockHeld` is raised; ``None``: no limit.
            Locks are granted in the order of the requests.
        :param lease: hold the lock with this lease instead of a new one. ``lost`` then reports only the end of that
            lease, and not a release by an operator.
        :param label: names the holder, in at most 256 bytes; ``""``: no label; ``None``: the client's.
        :param timeout: seconds for the calls that acquire and release the lock, in addition to ``wait``; ``None``: the
            client's.
        """
        label = self._label if label is None else label
        return LockProgram(
            self._runner,
            ask=lambda seconds: operations.lock(
                name, ttl=None if lease is not None else ttl, lease=lease, wait=seconds, label=label
            ),
            give_back=lambda token: operations.unlock(name, token=token),
            lock_name=name_bytes(name).decode("utf-8"),
            wait_seconds=seconds_or_forever(wait),
            ttl=ttl,
            lease=lease,
            timeout=timeout,
        )

    def semaphore(
        self,
        name: str | bytes,
        limit: int,
        *,
        ttl: float = 10.0,
        wait: float | None = 60.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> LockProgram:
        """Make a lock that several callers can hold at a time. The keywords are those of :meth:`lock`.

        Slots are granted in the order of the requests. The keys and locks below ``NAME.semaphore/`` are its queue.
        A client has at most 32 waiters there, or ``limit`` if that is more. Other clients can overtake the rest.
        The result stands for one slot, so each task or thread makes its own. In a failure, a slot behaves like a lock.

        :meth:`semaphore_info` and ``raftkv lock --list`` show the holders. To free a slot, revoke its holder's lease.

        :param limit: the maximum number of holders.
        :raises raftkv.client.SemaphoreFull: (when it is acquired) no slot became free within ``wait``.
        :raises raftkv.errors.Conflict: (when it is acquired) a holder or waiter has given another limit.
        """
        label = self._label if label is None else label
        return SemaphoreProgram(
            self._runner, name, limit, ttl=ttl, wait_seconds=seconds_or_forever(wait), label=label, timeout=timeout
        )

    async def lock_info(self, name: str | bytes, *, timeout: float | None = None) -> LockInfo:
        """Read the holder of a lock, the number of clients that wait for it, and the labels of the first ten.

        A semaphore is independent of the lock with the same name; read it with :meth:`semaphore_info`.
        """
        return await self._runner.call(operations.lock_info(name), timeout_seconds=timeout)

    async def semaphore_info(self, name: str | bytes, *, timeout: float | None = None) -> SemaphoreInfo:
        """Read the limit and the holders of a semaphore, and the number of clients that wait for a slot.

        :param timeout: seconds for each request; ``None``: the client's.
        """
        return await read_semaphore(self._runner, name_bytes(name).decode(), timeout)

    def locks(self, *, page_size: int = 500, timeout: float | None = None) -> ItemIteration[LockInfo]:
        """Iterate over all locks that are held.

        :param timeout: seconds for each request; ``None``: the client's.
        """
        pages = PageIteration(
            lambda token: self._runner.call(
                operations.locks(positive("page_size", page_size), token), timeout_seconds=timeout
            )
        )
        return ItemIteration(pages, lambda page: page.locks)

    async def unlock(self, name: str | bytes, *, token: int | None = None, timeout: float | None = None) -> Unlocked:
        """Release a lock at once. Pending writes with its token then fail; only a lock's ``release()`` waits for them.

        :param token: the holder's token; ``None`` releases the lock regardless of its holder.
        :raises raftkv.errors.LockNotHeld: the lock is not held with this token.
        """
        return await self._runner.call(operations.unlock(name, token=token), timeout_seconds=timeout)

    def election(self, name: str | bytes) -> ElectionProgram:
        """Return an election, to campaign in or to observe. This sends nothing."""
        return ElectionProgram(self._runner, name, self._label)

    # -- the cluster -------------------------------------------------------------------------------------------------

    async def status(self, *, timeout: float | None = None) -> Status:
        """Read the status of one node: the one that the client currently uses."""
        return await self._runner.call(operations.status(), timeout_seconds=timeout)

    async def cluster(self, *, timeout: float | None = None) -> Cluster:
        """Read the members of the cluster and their health."""
        return await self._runner.call(operations.cluster(), timeout_seconds=timeout)

    async def change_members(self, document: Mapping[str, Any], *, timeout: float | None = None) -> Cluster:
        """Change the members; return them once the change is committed.

        :param document: the body of ``POST /v1/cluster/members``.
        """
        return await self._runner.call(operations.change_members(document), timeout_seconds=timeout)

    async def transfer_leadership(self, to: str | None = None, *, timeout: float | None = None) -> str:
        """Transfer leadership; return the ID of the new leader.

        :param to: the ID of the member that should lead; ``None``: the leader chooses.
        """
        return await self._runner.call(operations.transfer_leadership(to), timeout_seconds=timeout)

    async def request(
        self,
        method: str,
        path: str,
        document: Mapping[str, Any] | None = None,
        *,
        query: Mapping[str, object] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Any]:
        """Call a route that has no method here, such as those of users and roles; return its JSON response.

        Only a ``GET`` is repeated after a node may have received it.

        :param document: the JSON body.
        :param query: the query parameters; those that are ``None`` are omitted.
        """
        return await self._runner.call(operations.request(method, path, document, query or {}), timeout_seconds=timeout)

    async def close(self) -> None:
        """Cancel pending calls and close all connections. Closing twice is allowed.

        Calls that were not sent fail with :exc:`~raftkv.client.ClientClosed`, writes that were sent with
        :exc:`raftkv.errors.OutcomeUnknown`. Watches end with ``ClientClosed``; leases and locks count as lost.

        Waits up to two seconds to give back locks and leases that are being granted at this moment.
        """
        await self._runner.close()
