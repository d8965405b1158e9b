"""A semaphore: a queue of keys, whose oldest ones are the holders.

Each caller acquires a lock that no other caller wants, and attaches a key of the same name to its lease. The lock
provides the keepalives, the token and the release. No key can be created before an existing one, so a caller that has
fewer than ``limit`` keys before its own stays a holder.

An import copies keys without their leases. Such a key counts only while its lock is held. After that it is *abandoned*,
and the first caller that it obstructs deletes it. No caller uses the name of a lock twice, so it stays abandoned.
"""

import math
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

from raftkv.client import operations
from raftkv.client.model import LockInfo, Page, SemaphoreInfo, TransactionResult
from raftkv.client.recipes.grants import see_through
from raftkv.client.recipes.iteration import ItemIteration, PageIteration
from raftkv.client.recipes.lease_program import KEEPALIVES_PER_TTL, LeaseKeeper
from raftkv.client.recipes.lock_program import LockProgram
from raftkv.client.recipes.semaphore_waiters import Semaphores, SemaphoreWaiters, Waiter
from raftkv.client.recipes.watch_program import SILENCE_SECONDS, WatchProgram
from raftkv.client.requests import Compare, Put, Range, Transaction
from raftkv.client.results import ClientClosed, Record, SemaphoreFull, name_bytes
from raftkv.client.sending.call_runner import CallRunner
from raftkv.client.sending.runtime import Flag, wait_for_any
from raftkv.client.validation import Reading, positive
from raftkv.errors import Compacted, Conflict, FutureRevision, LeaseNotFound, LockHeld, RaftKVError, RequestTimeout

QUEUE_SUFFIX: Final = ".semaphore/"  #: after the name, so that the rights for a prefix cover its semaphores
_PLACE: Final = re.compile(rf"(.+){re.escape(QUEUE_SUFFIX)}[0-9a-f]{{16}}", re.DOTALL)
_LOCKS_PER_PAGE: Final = 500
_LISTED_WAITERS: Final = 10  # as a node lists for a lock
_RESTORE_PAUSE_SECONDS: Final = 1.0


def semaphore_of(lock_name: str) -> str | None:
    """Return the name of the semaphore in whose queue a lock is a place; ``None`` for any other lock."""
    found = _PLACE.fullmatch(lock_name)
    return found[1] if found else None


async def read_semaphore(runner: CallRunner, name: str, timeout: float | None) -> SemaphoreInfo:
    """Read the state of a semaphore. A caller that joins or leaves during the call may be missing."""
    prefix = name + QUEUE_SUFFIX
    page = await runner.call(operations.page({"prefix": prefix.encode()}), timeout_seconds=timeout)
    pages = PageIteration(
        lambda token: runner.call(operations.locks(_LOCKS_PER_PAGE, token, prefix), timeout_seconds=timeout)
    )
    listed: ItemIteration[LockInfo] = ItemIteration(pages, lambda each: each.locks)
    locks = {}
    with suppress(StopAsyncIteration):
        while True:
            lock = await listed.take()
            locks[lock.name] = lock
    queue = [each for each in page.records if each.key in locks and _is_limit(each.value)]
    queue.sort(key=lambda each: each.create_revision)
    limit = int(queue[0].value) if queue else None
    holders = tuple(locks[each.key] for each in queue[:limit])
    waiting = queue[len(holders) :]
    waiters = tuple(locks[each.key].label for each in waiting[:_LISTED_WAITERS])
    return SemaphoreInfo(name=name, limit=limit, holders=holders, waiting=len(waiting), waiters=waiters)


def _is_limit(value: bytes) -> bool:
    return re.fullmatch(rb"[1-9]\d{0,19}", value) is not None


@dataclass(kw_only=True)
class _QueueCopy:
    """The keys of a queue at one revision, without those whose deletion the watch has reported since.

    :ivar leases: the lease of each key, oldest key first.
    :ivar moved_at: the time of the last read or deletion.
    """

    leases: dict[str, int]
    watch: WatchProgram
    moved_at: float

    def close(self) -> None:
        """Close the watch."""
        self.watch.close()


class SemaphoreProgram(LockProgram):
    """One slot of a semaphore. Once it is acquired, it is the lock of its place in the queue."""

    is_shared = True
    _in_use = "this slot is held or requested already; call semaphore() again for each task or thread"

    def __init__(
        self,
        runner: CallRunner,
        name: str | bytes,
        limit: int,
        *,
        ttl: float,
        wait_seconds: float,
        label: str | None,
        timeout: float | None,
    ) -> None:
        self._name = name_bytes(name).decode()
        self._prefix = self._name + QUEUE_SUFFIX
        self._limit = positive("limit", limit)
        self._label = label
        super().__init__(
            runner,
            ask=lambda _: operations.lock(name, ttl=ttl, label=label),  # only checks the arguments
            give_back=lambda token: operations.unlock(name, token=token),
            lock_name=self._name,
            wait_seconds=wait_seconds,
            ttl=ttl,
            lease=None,
            timeout=timeout,
        )

    async def _acquire(self, persists: bool) -> None:
        deadline = self._runner.runtime.now() + self._wait_seconds
        waiters = self._runner.single(Semaphores).waiters(self._name, self._limit)
        with waiters.admission() as admitted:
            if not admitted.is_set:
                await self._wait_for_admission(waiters, admitted, deadline)
            await self._queue(waiters, deadline, persists)

    async def _wait_for_admission(self, waiters: SemaphoreWaiters, admitted: Flag, deadline: float) -> None:
        """Wait without a lease. After the deadline, wait until earlier callers have found the semaphore full or not."""
        runner, runtime = self._runner, self._runner.runtime
        timeout = self._timeout or runner.core.policy.timeout_seconds
        await wait_for_any(runtime, (admitted, runner.closing), deadline - runtime.now())
        is_known, before = False, None
        while not is_known and waiters.admissions != before:
            before = waiters.admissions
            is_known = await wait_for_any(runtime, (admitted, runner.closing, waiters.is_full), timeout)
        await runtime.wait(Flag(), 0)  # as in _wait_for_turn
        if runner.closing.is_set:
            raise ClientClosed
        if not is_known:
            raise RequestTimeout(f"earlier requests for the semaphore {self._name!r} did not end", "not_applied")
        if not admitted.is_set:
            raise SemaphoreFull(self._name.encode(), 0)

    async def _queue(self, waiters: SemaphoreWaiters, deadline: float, persists: bool) -> None:
        now = self._runner.runtime.now
        while True:
            try:
                with self._runner.settling():
                    return await self._queue_once(waiters, deadline, persists)
            except SemaphoreFull:
                raise
            except (LeaseNotFound, LockHeld) as refusal:  # the latter if the lock has ended before its response
                if isinstance(refusal, LockHeld) and refusal.token:  # a restored cluster grants no lock yet
                    await self._pause_until_granted(deadline)
                    continue
                lost = RequestTimeout(f"the place in the queue of the semaphore {self._name!r} was lost", "not_applied")
                await self._outlast(lost, is_last=now() >= deadline)
            except RaftKVError as error:
                await self._outlast(error, is_last=now() >= deadline)

    async def _pause_until_granted(self, deadline: float) -> None:
        runner, runtime = self._runner, self._runner.runtime
        if runtime.now() >= deadline:
            raise SemaphoreFull(self._name.encode(), 0) from None
        if await runtime.wait(runner.closing, min(_RESTORE_PAUSE_SECONDS, deadline - runtime.now())):
            raise ClientClosed

    async def _queue_once(self, waiters: SemaphoreWaiters, deadline: float, persists: bool) -> None:
        """Take a place in the queue, and wait until it is a slot. Give it up after any error.

        :raises LeaseNotFound: the place was lost.
        """
        runner, ttl, label = self._runner, self._ttl, self._label
        key = f"{self._prefix}{runner.core.random.getrandbits(64):016x}"
        place = LockProgram(
            runner,
            ask=lambda _: operations.lock(key, ttl=ttl, label=label),
            give_back=lambda token: operations.unlock(key, token=token),
            lock_name=key,
            wait_seconds=0.0,
            ttl=ttl,
            lease=None,
            timeout=self._timeout,
        )
        await place._acquire(persists)
        keeper = place.keeper
        try:
            length, revision = await self._join(key, keeper.id)
            if length > self._limit:
                with waiters.joined(revision) as waiter:
                    await self._wait_for_turn(waiter, keeper, deadline)
                    await self._wait_for_slot(waiter, key, keeper.id, deadline)
            await self._confirm(keeper, deadline)
            runner.spawn(_check_key(runner, key, keeper))
        except GeneratorExit:
            raise  # the event loop has ended, so nothing can be sent
        except BaseException:
            keeper.stop()
            release = runner.core.call(place._give_back(place.taken.token), now=runner.runtime.now())
            await see_through(runner, runner.insist(release))
            raise
        self._lock_name, self._give_back, self._tenure = key, place._give_back, place._tenure
        self._keeper, self.held = keeper, place.held

    async def _join(self, key: str, lease: int) -> tuple[int, int]:
        """Create the caller's key; return the length of the queue with it, and its revision.

        :raises Conflict: the other callers have another limit.
        """
        prefix, limit = self._prefix, str(self._limit)
        join = (Put(key, limit, lease), Range(prefix=prefix, count_only=True))
        if_empty = Transaction(compare=[Compare(None, "version", "=", 0, prefix)], success=join)
        whole = Transaction(compare=[Compare(None, "value", "=", limit, prefix)], success=join, failure=[if_empty])
        while True:
            result = await self._runner.call(operations.transaction(whole, None), timeout_seconds=self._timeout)
            revision = result.revision
            if isinstance(nested := result.results[0], TransactionResult):
                result = nested
            if result.succeeded:
                page = result.results[-1]
                assert isinstance(page, Page)  # for mypy
                return page.count, revision
            queue, _ = await self._read_queue()
            if others := [record for record in queue if record.value != limit.encode()]:
                theirs = others[0].value[:20].decode(errors="replace")
                problem = f"the semaphore {self._name!r} is in use with the limit {theirs}"
                raise Conflict(f"limit: found {limit}, but {problem}")

    async def _read_queue(self) -> tuple[list[Record], int]:
        """Return the keys of the queue except the abandoned ones, and the revision at which they were read."""
        read = operations.page({"prefix": self._prefix.encode()})
        page = await self._runner.call(read, timeout_seconds=self._timeout)
        deleted = await self._delete_abandoned(page.records)
        return [record for record in page.records if record.key not in deleted], page.revision

    async def _delete_abandoned(self, records: Iterable[Record]) -> set[str]:
        """Delete those keys of the queue that have neither a lease nor a lock, and return them."""
        call, timeout = self._runner.call, self._timeout
        deleted = set()
        for record in records:
            # A key with another name or value than those of a place is the data of an application.
            if record.lease or semaphore_of(record.key) != self._name or not _is_limit(record.value):
                continue
            if not (await call(operations.lock_info(record.key_bytes), timeout_seconds=timeout)).is_held:
                await call(operations.delete(record.key_bytes, None, None), timeout_seconds=timeout)
                deleted.add(record.key)
        return deleted

    async def _wait_for_turn(self, waiter: Waiter[_QueueCopy], keeper: LeaseKeeper, deadline: float) -> None:
        """Wait until the client has no older waiter. A caller that has no time to wait reads the queue out of turn."""
        runner, runtime = self._runner, self._runner.runtime
        if waiter.turn.is_set or runtime.now() >= deadline:
            return
        if not await wait_for_any(runtime, (waiter.turn, keeper.over, runner.closing), deadline - runtime.now()):
            raise SemaphoreFull(self._name.encode(), 0)
        # On Twisted, this runs within the previous waiter. Let that finish first, or many would exhaust the stack.
        await runtime.wait(Flag(), 0)
        if runner.closing.is_set:
            raise ClientClosed
        if keeper.is_gone:
            raise LeaseNotFound(keeper.id)

    async def _wait_for_slot(self, waiter: Waiter[_QueueCopy], key: str, lease: int, deadline: float) -> None:
        while True:
            try:
                if waiter.copy is None or waiter.copy.leases.get(key) != lease:
                    waiter.discard_copy()
                    waiter.copy = await self._copy_queue()
                if await self._follow_queue(waiter.copy, key, lease, deadline):
                    return
                waiter.discard_copy()
            except SemaphoreFull:
                raise  # the next waiter can use the copy
            except BaseException as error:
                waiter.discard_copy()
                if not isinstance(error, RaftKVError):
                    raise
                if not isinstance(error, Compacted | FutureRevision):
                    await self._outlast(error, is_last=self._runner.runtime.now() >= deadline)

    async def _copy_queue(self) -> _QueueCopy:
        prefix = self._prefix
        queue, revision = await self._read_queue()
        queue.sort(key=lambda record: record.create_revision)
        watch = WatchProgram(
            self._runner,
            lambda seconds: operations.watch(prefix=prefix, only="delete", previous=False, progress_seconds=seconds),
            from_revision=revision + 1,
            silence_seconds=SILENCE_SECONDS,
            patience_seconds=math.inf,
            is_resumed=True,
        )
        leases = {record.key: record.lease for record in queue}
        return _QueueCopy(leases=leases, watch=watch, moved_at=self._runner.runtime.now())

    async def _follow_queue(self, copy: _QueueCopy, key: str, lease: int, deadline: float) -> bool:
        """Watch the queue until fewer than ``limit`` keys are older than the caller's.

        :return: ``False`` if the watch has reconnected first. A restored cluster may use the same revisions again.
        """
        runner, watch = self._runner, copy.watch
        if copy.leases.get(key) != lease:  # a recovery of the cluster moves the key to another lease
            raise LeaseNotFound(lease)
        older = set(takewhile(lambda other: other != key, copy.leases))
        while len(older) >= self._limit:
            if runner.closing.is_set:
                raise ClientClosed
            if runner.runtime.now() >= deadline:
                raise SemaphoreFull(self._name.encode(), 0)
            if watch.streams > 1:
                return False
            # No event reports that a key was abandoned. Later waiters look for one less often than the first.
            check_at = copy.moved_at + self._ttl * (len(older) - self._limit + 1)
            if runner.runtime.now() >= check_at:
                await self._read_queue()  # the watch reports what this deletes
                copy.moved_at = runner.runtime.now()
                continue
            with suppress(RequestTimeout):  # one of the times that are checked above
                await watch.step(min(deadline, check_at))
            while watch.at_hand:
                copy.moved_at = runner.runtime.now()
                if (deleted := watch.at_hand.popleft().key) == key:
                    raise LeaseNotFound(lease)
                older.discard(deleted)
                copy.leases.pop(deleted, None)
        return True

    async def _confirm(self, keeper: LeaseKeeper, deadline: float) -> None:
        """Renew a lease that may end soon, as after an outage or a pause of the program."""
        while not keeper.is_gone and keeper.remaining_seconds < self._ttl / 2:
            if await keeper.renew() and keeper.remaining_seconds > 0:
                break
            if self._runner.closing.is_set:
                raise ClientClosed
            late = RequestTimeout(f"a slot of {self._name!r} is free, but its lease was not renewed", "not_applied")
            await self._outlast(late, is_last=self._runner.runtime.now() >= deadline)
        if keeper.is_gone:
            raise LeaseNotFound(keeper.id)


async def _check_key(runner: CallRunner, key: str, keeper: LeaseKeeper) -> None:
    """Report the loss of a slot whose key another client has deleted. No keepalive would reveal that."""
    stop = Flag()
    keeper.over.on_set(stop.set)
    while not await runner.runtime.wait(stop, keeper.ttl / KEEPALIVES_PER_TTL):
        try:
            if await runner.call(operations.get_record(key.encode(), Reading("linearizable")), stop=stop) is None:
                keeper.lose()
                return
        except RaftKVError as error:
            if not stop.is_set:
                runner.reporter.failed(runner.runtime.now(), f"the check of {key!r}", error)
