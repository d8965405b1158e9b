"""Every method of the HTTP clients, written once as coroutines and factories; the flavours list them.

A call builds an :class:`~raftkv.client.operations.Operation`, and the engine carries it out. To add one, write it here
and add a line to ``KVClient`` in ``aio/client.py``, ``deferred/client.py`` and ``sync/client.py``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from raftkv.client import operations
from raftkv.client.model import (
    Counter,
    DeletedRange,
    EventType,
    FenceLike,
    GrantedLease,
    LeaseInfo,
    LeaseLike,
    LockInfo,
    Page,
    RevokedLease,
    TransactionResult,
    Unlocked,
)
from raftkv.client.programs.bulk_program import (
    BulkProgram,
    KeysAndValues,
    OnProgress,
    Pair,
    lines_of_pages,
    parts_of_items,
    parts_of_keys,
    parts_of_lines,
)
from raftkv.client.programs.cache_program import CacheProgram
from raftkv.client.programs.engine import Engine
from raftkv.client.programs.iteration import ItemIteration, PageIteration
from raftkv.client.programs.lease_program import LeaseProgram, RegistrationProgram
from raftkv.client.programs.lock_program import ElectionProgram, LockProgram
from raftkv.client.programs.watch_program import SILENCE_SECONDS, WatchProgram
from raftkv.client.requests import Compare, Transaction, TransactionOperation
from raftkv.client.results import Cluster, Consistency, Deleted, Record, Status, Written, check_consistency, key_bytes
from raftkv.client.runtime import Flag, Runtime, seconds_or_forever
from raftkv.client.validation import lease_number, service_instance


class RangeIteration:
    """Iteration over ranges. The native client uses it too, with its own :meth:`page`."""

    page: Any
    _runtime: Any

    def range(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        reverse: bool = False,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        page_size: int = 500,
        timeout: float | None = None,
    ) -> ItemIteration[Record]:
        """Iterate over the records of a range in key order, all at the same revision.

        :param prefix: the common prefix of the keys; or ``start`` and ``end`` (``start <= key < end``, either may be
            omitted). Without any of the three: all keys.
        :param reverse: from the last key to the first.
        :param revision: read the range as of this revision.
        :param page_size: records per request.
        :param timeout: seconds for each request; ``None``: the client's.
        :raises raftkv.errors.Compacted: (while iterating) the revision of the first page was compacted.
        """
        return ItemIteration(
            lambda token: self.page(
                prefix=prefix,
                start=start,
                end=end,
                limit=page_size,
                continue_from=token,
                reverse=reverse,
                revision=revision,
                consistency=consistency,
                timeout=timeout,
            ),
            lambda page: page.records,
        )

    def keys(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        reverse: bool = False,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        page_size: int = 1000,
        timeout: float | None = None,
    ) -> ItemIteration[str]:
        """Iterate over the keys of a range, without their values. The parameters are those of :meth:`range`."""
        return ItemIteration(
            lambda token: self.page(
                prefix=prefix,
                start=start,
                end=end,
                limit=page_size,
                continue_from=token,
                reverse=reverse,
                keys_only=True,
                revision=revision,
                consistency=consistency,
                timeout=timeout,
            ),
            lambda page: page.keys,
        )

    def pages(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        delimiter: str | None = None,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        page_size: int = 500,
        timeout: float | None = None,
    ) -> PageIteration[Page]:
        """Iterate over a range page by page, each with its folders and the number of keys in the range.

        :param keys_only: omit the values.
        :param delimiter: such as ``"/"``: group the keys that contain it after the prefix into folders, one level deep.
        """
        return PageIteration(
            lambda token: self.page(
                prefix=prefix,
                start=start,
                end=end,
                limit=page_size,
                continue_from=token,
                reverse=reverse,
                keys_only=keys_only,
                delimiter=delimiter,
                revision=revision,
                consistency=consistency,
                timeout=timeout,
            )
        )

    def export_lines(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        revision: int | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> ItemIteration[str]:
        """Iterate over the records of a range at one revision, each as a line of JSON with its line end.

        :param progress: as for :meth:`put_many`; the other parameters are those of :meth:`range`.
        """
        read_page = partial(self.page, prefix=prefix, start=start, end=end, revision=revision, timeout=timeout)
        return lines_of_pages(read_page, self._runtime, progress)


class Calls(RangeIteration):
    """The methods of a client."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def _runtime(self) -> Runtime:
        return self._engine.runtime

    # -- one key -----------------------------------------------------------------------------------------------------

    async def get(
        self,
        key: str | bytes,
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> str | None:
        """Read a value as text; ``None`` if the key does not exist.

        A value that is not UTF-8 raises :exc:`~raftkv.client.ValueNotText`; :meth:`get_bytes` reads any value.

        :param consistency: ``"linearizable"``, ``"lease"``, or ``"stale"`` to read the node's local state.
        :param max_stale: for ``"stale"``: the maximum age of the state that is read, in seconds.
        :param revision: read the key as of this revision.
        :param timeout: seconds for this call, including retries, at most 600; ``None``: the client's. Every call has
            this parameter.
        """
        return await self._engine.optional(
            lambda: operations.get_text(key, consistency, max_stale, revision), timeout_seconds=timeout
        )

    async def get_bytes(
        self,
        key: str | bytes,
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> bytes | None:
        """Read a value as bytes; ``None`` if the key does not exist. The parameters are those of :meth:`get`."""
        return await self._engine.optional(
            lambda: operations.get_bytes(key, consistency, max_stale, revision), timeout_seconds=timeout
        )

    async def get_record(
        self,
        key: str | bytes,
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> Record | None:
        """Read a value and its revisions; ``None`` if the key does not exist. Parameters as for :meth:`get`."""
        return await self._engine.optional(
            lambda: operations.get_record(key, consistency, max_stale, revision), timeout_seconds=timeout
        )

    async def set(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        if_mod_revision: int | None = None,
        if_exists: bool = False,
        if_absent: bool = False,
        lease: LeaseLike | None = None,
        ttl: float | None = None,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Set a key. Completes once a majority has the write on disk; retries apply it only once.

        :param if_mod_revision: compare-and-set: only if this is the key's ``mod_revision``; 0: only if the key does not
            exist.
        :param if_exists: only if the key exists.
        :param if_absent: only if the key does not exist.
        :param lease: a lease, or its ID. The key is deleted when the lease ends.
        :param ttl: delete the key after so many seconds, with a new lease for this key only.
        :param lock: a lock (or a leadership) that must still be held.
        :raises raftkv.errors.PreconditionFailed: the condition does not hold.
        :raises raftkv.errors.LeaseNotFound: the lease does not exist, or has ended.
        :raises raftkv.errors.LockNotHeld: the lock is free, or has another holder.
        """
        return await self._engine.call(
            lambda: operations.set_value(
                key,
                value,
                if_mod_revision=if_mod_revision,
                if_exists=if_exists,
                if_absent=if_absent,
                lease=lease,
                ttl=ttl,
                lock=lock,
            ),
            timeout_seconds=timeout,
        )

    async def delete(
        self,
        key: str | bytes,
        *,
        if_mod_revision: int | None = None,
        if_exists: bool = False,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Deleted:
        """Delete a key. Completes once a majority has the delete on disk. A missing key is not an error.

        :param if_mod_revision: compare-and-delete: only if this is the key's ``mod_revision``.
        :param if_exists: raise an error if the key does not exist.
        :param lock: a lock that must still be held.
        :raises raftkv.errors.PreconditionFailed: the condition does not hold.
        :raises raftkv.errors.LockNotHeld: the lock is free, or has another holder.
        """
        return await self._engine.call(
            lambda: operations.delete_key(key, if_mod_revision=if_mod_revision, if_exists=if_exists, lock=lock),
            timeout_seconds=timeout,
        )

    async def increment(
        self,
        key: str | bytes,
        by: int = 1,
        *,
        ttl: float | None = None,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Counter:
        """Add to the decimal number that is the key's value. A missing key counts as 0.

        :param by: the increment, which may be negative.
        :param ttl: if this call creates the key, delete it after so many seconds.
        :param lock: a lock that must still be held.
        :raises raftkv.errors.Conflict: the value is not a number, or the sum exceeds 64 bits.
        """
        return await self._engine.call(
            lambda: operations.increment(key, by, ttl=ttl, lock=lock), timeout_seconds=timeout
        )

    # -- many keys ---------------------------------------------------------------------------------------------------

    async def get_many(
        self,
        keys: Iterable[str | bytes],
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> list[Record | None]:
        """Read many keys. The result has a record for each, in order; ``None`` for keys that do not exist.

        Each read has the given consistency, but they are not read at the same revision.

        :param progress: as for :meth:`put_many`; likewise ``timeout``.
        """
        check_consistency(consistency, max_stale)

        def send(pairs: Sequence[Pair], stop: Flag) -> Awaitable[list[Record | None]]:
            make = partial(operations.get_many, [key for key, _ in pairs], consistency, max_stale)
            return self._engine.call(make, timeout_seconds=timeout, stop=stop)

        return await BulkProgram(self._runtime(), send, progress).collect(parts_of_keys(keys))

    async def put_many(
        self,
        items: KeysAndValues,
        *,
        lease: LeaseLike | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> list[Written]:
        """Set many keys, given as a mapping or as pairs. The result has an element for each, in order.

        It is not atomic, unlike :meth:`transaction`: it fails with the first error, and other keys may have been set.

        :param lease: attach all keys to this lease.
        :param progress: called after each request, with the number of finished keys and the number of all keys.
        :param timeout: seconds for each request; ``None``: the client's.
        """
        number = None if lease is None else lease_number(lease)
        return await self._bulk_write(number, None, progress, timeout).collect(parts_of_items(items))

    async def import_lines(
        self,
        lines: Iterable[str | bytes],
        *,
        lock: FenceLike | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> int:
        """Set the keys in lines of :meth:`export_lines`, without their revisions and leases; return their number.

        :param lines: such as an open file, which is read as needed.
        :param lock: a lock that must still be held, for each request.
        :param progress: as for :meth:`put_many`, but the number of all keys is ``None``; likewise ``timeout``.
        :raises raftkv.errors.BadRequest: a line is malformed. The lines before it were imported.
        """
        return await self._bulk_write(None, lock, progress, timeout).stream(parts_of_lines(lines))

    def _bulk_write(
        self, lease: int | None, lock: FenceLike | None, progress: OnProgress | None, timeout: float | None
    ) -> BulkProgram[Written]:
        def send(pairs: Sequence[Pair], stop: Flag) -> Awaitable[list[Written]]:
            make = partial(operations.put_many, pairs, lease, lock)
            return self._engine.call(make, timeout_seconds=timeout, stop=stop)

        return BulkProgram(self._runtime(), send, progress)

    # -- transactions and history ------------------------------------------------------------------------------------

    async def transaction(
        self,
        *,
        compare: Sequence[Compare] = (),
        success: Sequence[TransactionOperation] = (),
        failure: Sequence[TransactionOperation] = (),
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> TransactionResult:
        """Run one of two lists of operations atomically.

        :param compare: the conditions.
        :param success: the operations to run if all conditions hold.
        :param failure: the operations to run otherwise.
        :param lock: a lock that must still be held.
        """
        return await self._engine.call(
            lambda: operations.transaction(Transaction(compare=compare, success=success, failure=failure), lock=lock),
            timeout_seconds=timeout,
        )

    async def compact(self, revision: int, *, timeout: float | None = None) -> int:
        """Discard the history before a revision; return the oldest revision that can still be read.

        :raises raftkv.errors.Compacted: this revision was compacted before.
        """
        return await self._engine.call(lambda: operations.compact(revision), timeout_seconds=timeout)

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
        error.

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
            self._engine,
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
        self, prefix: str | bytes, *, max_stale: float | None = None, timeout: float | None = None
    ) -> CacheProgram:
        """Make a local copy of all keys with a prefix, which is kept current during a ``with`` block.

        It is a mapping from keys without the prefix to text values: ``cache("flags/")["dark"]`` is the value of
        ``flags/dark``.

        :param prefix: the prefix; an empty one copies all keys.
        :param max_stale: the maximum age of the data in seconds, at least 0.3. If the cluster was not heard for longer,
            reads fail with :exc:`~raftkv.client.StaleCache`; ``None``: no limit.
        :param timeout: seconds for each request that fills it; ``None``: the client's.
        """
        return CacheProgram(self._engine, prefix, max_stale=max_stale, timeout=timeout)

    # -- ranges ------------------------------------------------------------------------------------------------------

    async def page(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        limit: int | None = None,
        continue_from: str | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        delimiter: str | None = None,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        timeout: float | None = None,
    ) -> Page:
        """Read one page of a range, for programs that keep the position themselves, such as a web page with "next".

        :param limit: the maximum number of keys and folders; ``None``: no limit.
        :param continue_from: ``next`` of the previous page. Only ``limit`` may differ from the previous call.
        """
        return await self._engine.call(
            lambda: operations.page(
                prefix=prefix,
                start=start,
                end=end,
                limit=limit,
                continue_from=continue_from,
                reverse=reverse,
                keys_only=keys_only,
                delimiter=delimiter,
                revision=revision,
                consistency=consistency,
                max_stale=max_stale,
            ),
            timeout_seconds=timeout,
        )

    async def count(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """Count the keys of a range. The parameters are those of :meth:`range` and :meth:`get`."""
        return await self._engine.call(
            lambda: operations.count(
                prefix=prefix, start=start, end=end, revision=revision, consistency=consistency, max_stale=max_stale
            ),
            timeout_seconds=timeout,
        )

    async def delete_prefix(
        self, prefix: str | bytes, *, lock: FenceLike | None = None, timeout: float | None = None
    ) -> DeletedRange:
        """Delete all keys with a prefix, in one revision; an empty prefix deletes all keys.

        :param lock: a lock that must still be held.
        """
        return await self._engine.call(
            lambda: operations.delete_range(prefix=prefix, lock=lock), timeout_seconds=timeout
        )

    async def delete_range(
        self,
        *,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> DeletedRange:
        """Delete the keys from ``start`` up to, but not including, ``end``, in one revision; either may be omitted.

        :param lock: a lock that must still be held.
        """
        return await self._engine.call(
            lambda: operations.delete_range(start=start, end=end, lock=lock), timeout_seconds=timeout
        )

    # -- leases ------------------------------------------------------------------------------------------------------

    def lease(self, ttl: float, *, timeout: float | None = None) -> LeaseProgram:
        """Make a lease that is granted at the start of a ``with`` block, kept alive, and revoked at its end.

        :param ttl: seconds after which the lease ends if this program stops.
        :param timeout: seconds for the calls that grant and revoke it; ``None``: the client's.
        """
        return LeaseProgram(self._engine, ttl, timeout=timeout)

    def register(
        self, key: str | bytes, value: str | bytes, *, ttl: float = 10.0, timeout: float | None = None
    ) -> RegistrationProgram:
        """Make a key that is set at the start of a ``with`` block, and deleted at its end.

        The key has its own lease. If it disappears during the block, for instance because the cluster was unreachable
        for longer than ``ttl``, it is set again. A value that another program has set since is not replaced, and not
        deleted at the end.

        :param ttl: seconds after which the key is deleted if this program stops.
        :param timeout: seconds for each of the calls; ``None``: the client's.
        """
        return RegistrationProgram(self._engine, key, value, ttl=ttl, timeout=timeout)

    def register_service(
        self,
        name: str,
        *,
        address: str,
        ttl: float = 10.0,
        id: str | None = None,  # noqa: A002  # like the option --id
        meta: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> RegistrationProgram:
        """Register an instance of a service during a ``with`` block, like :meth:`register`.

        The key is ``services/NAME/ID``, and the value a JSON object with ``address``, ``port`` and ``meta``.

        :param address: ``host:port`` of the instance.
        :param id: of the instance; ``None``: a random one.
        """
        return self.register(*service_instance(name, id, address, meta), ttl=ttl, timeout=timeout)

    async def grant_lease(self, ttl: float, *, timeout: float | None = None) -> GrantedLease:
        """Grant a lease that the client does not keep alive.

        :param ttl: seconds after which it ends.
        """
        return await self._engine.call(lambda: operations.grant_lease(ttl), timeout_seconds=timeout)

    async def keep_alive(self, lease: LeaseLike, *, timeout: float | None = None) -> GrantedLease:
        """Reset the remaining time of a lease to its time to live.

        :raises raftkv.errors.LeaseNotFound: the lease has ended.
        """
        return await self._engine.call(lambda: operations.keep_alive(lease), timeout_seconds=timeout)

    async def revoke_lease(self, lease: LeaseLike, *, timeout: float | None = None) -> RevokedLease:
        """End a lease, and with it all its keys and locks.

        :raises raftkv.errors.LeaseNotFound: the lease has ended already.
        """
        return await self._engine.call(lambda: operations.revoke_lease(lease), timeout_seconds=timeout)

    async def lease_info(
        self, lease: LeaseLike, *, limit: int | None = None, timeout: float | None = None
    ) -> LeaseInfo:
        """Read the remaining time and the keys of a lease.

        :param limit: the maximum number of keys to return; ``None`` is 1,000.
        :raises raftkv.errors.LeaseNotFound: the lease has ended.
        """
        return await self._engine.call(lambda: operations.lease_info(lease, limit=limit), timeout_seconds=timeout)

    def leases(self, *, page_size: int = 500, timeout: float | None = None) -> ItemIteration[LeaseInfo]:
        """Iterate over all leases.

        :param timeout: seconds for each request; ``None``: the client's.
        """
        return ItemIteration(
            lambda token: self._engine.call(
                lambda: operations.leases(limit=page_size, continue_from=token), timeout_seconds=timeout
            ),
            lambda page: page.leases,
        )

    # -- locks and elections -----------------------------------------------------------------------------------------

    def lock(
        self,
        name: str | bytes,
        *,
        ttl: float = 10.0,
        wait: float | None = 60.0,
        lease: LeaseLike | None = None,
        timeout: float | None = None,
    ) -> LockProgram:
        """Make a lock that is acquired at the start of a ``with`` block, kept alive, and released at its end.

        :param ttl: seconds after which the lock is released if this program stops.
        :param wait: seconds to wait for the lock before :exc:`raftkv.errors.LockHeld` is raised; ``None``: no limit.
            Locks are granted in the order of the requests.
        :param lease: hold the lock with this lease instead of a new one.
        :param timeout: seconds for the calls that acquire and release the lock, in addition to ``wait``; ``None``: the
            client's.
        """
        return LockProgram(
            self._engine,
            ask=lambda seconds: operations.lock(
                name, ttl=None if lease is not None else ttl, lease=lease, wait=seconds
            ),
            give_back=lambda token: operations.unlock(name, token=token),
            lock_name=key_bytes(name, "name").decode("utf-8"),
            wait_seconds=seconds_or_forever(wait),
            ttl=ttl,
            lease=lease,
            timeout=timeout,
        )

    async def lock_info(self, name: str | bytes, *, timeout: float | None = None) -> LockInfo:
        """Read the holder of a lock, and the number of clients that wait for it."""
        return await self._engine.call(lambda: operations.lock_info(name), timeout_seconds=timeout)

    def locks(self, *, page_size: int = 500, timeout: float | None = None) -> ItemIteration[LockInfo]:
        """Iterate over all locks that are held.

        :param timeout: seconds for each request; ``None``: the client's.
        """
        return ItemIteration(
            lambda token: self._engine.call(
                lambda: operations.locks(limit=page_size, continue_from=token), timeout_seconds=timeout
            ),
            lambda page: page.locks,
        )

    async def unlock(self, name: str | bytes, *, token: int | None = None, timeout: float | None = None) -> Unlocked:
        """Release a lock.

        :param token: the holder's token; ``None`` releases the lock regardless of its holder.
        :raises raftkv.errors.LockNotHeld: the lock is not held with this token.
        """
        return await self._engine.call(lambda: operations.unlock(name, token=token), timeout_seconds=timeout)

    def election(self, name: str | bytes) -> ElectionProgram:
        """Return an election, to campaign in or to observe. This sends nothing."""
        return ElectionProgram(self._engine, name)

    # -- the cluster -------------------------------------------------------------------------------------------------

    async def status(self, *, timeout: float | None = None) -> Status:
        """Read the status of one node: the one that the client currently uses."""
        return await self._engine.call(operations.status, timeout_seconds=timeout)

    async def cluster(self, *, timeout: float | None = None) -> Cluster:
        """Read the members of the cluster and their health."""
        return await self._engine.call(operations.cluster, timeout_seconds=timeout)

    async def change_members(self, document: Mapping[str, Any], *, timeout: float | None = None) -> Cluster:
        """Change the members; return them once the change is committed.

        :param document: the body of ``POST /v1/cluster/members``.
        """
        return await self._engine.call(lambda: operations.change_members(document), timeout_seconds=timeout)

    async def transfer_leadership(self, to: str | None = None, *, timeout: float | None = None) -> str:
        """Transfer leadership; return the ID of the new leader.

        :param to: the ID of the member that should lead; ``None``: the leader chooses.
        """
        return await self._engine.call(lambda: operations.transfer_leadership(to), timeout_seconds=timeout)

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
        return await self._engine.call(
            lambda: operations.request(method, path, document, query or {}), timeout_seconds=timeout
        )

    async def close(self) -> None:
        """Cancel pending calls and close all connections. Closing twice is allowed.

        Calls that were not sent fail with :exc:`~raftkv.client.ClientClosed`, writes that were sent with
        :exc:`raftkv.errors.OutcomeUnknown`. Watches end with ``ClientClosed``; leases and locks count as lost.

        Waits up to two seconds to give back locks and leases that are being granted at this moment.
        """
        await self._engine.close()
