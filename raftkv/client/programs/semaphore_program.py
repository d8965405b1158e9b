"""A semaphore: a queue of keys, whose oldest ones are the holders.

Each caller acquires a lock that no other caller wants, and attaches a key of the same name to its lease. The lock
provides the keepalives, the token and the release. No key can be created before an existing one, so a caller that has
fewer than ``limit`` keys before its own stays a holder.
"""

from __future__ import annotations

import math
from contextlib import closing, suppress
from typing import Final

from raftkv.client import operations
from raftkv.client.model import Page, TransactionResult
from raftkv.client.programs.engine import Engine
from raftkv.client.programs.grants import see_through
from raftkv.client.programs.lease_program import KEEPALIVES_PER_TTL, LeaseKeeper
from raftkv.client.programs.lock_program import LockProgram
from raftkv.client.programs.watch_program import SILENCE_SECONDS, WatchProgram
from raftkv.client.requests import Compare, Put, Range, Transaction
from raftkv.client.results import ClientClosed, name_bytes
from raftkv.client.runtime import Flag
from raftkv.client.validation import Reading, positive
from raftkv.errors import Compacted, Conflict, FutureRevision, LeaseNotFound, LockHeld, RaftKVError, RequestTimeout

QUEUE_SUFFIX: Final = ".semaphore/"  #: after the name, so that the rights for a prefix cover its semaphores


class SemaphoreFull(LockHeld):
    """No slot became free within the time that the caller would wait. Its ``token`` is 0."""

    def __str__(self) -> str:
        return f"all slots of the semaphore {self.name.decode()!r} are held"


class SemaphoreProgram(LockProgram):
    """One slot of a semaphore. Once it is acquired, it is the lock of its place in the queue."""

    def __init__(
        self,
        engine: Engine,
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
            engine,
            ask=lambda _: operations.lock(name, ttl=ttl, label=label),  # only checks the arguments
            give_back=lambda token: operations.unlock(name, token=token),
            lock_name=self._name,
            wait_seconds=wait_seconds,
            ttl=ttl,
            lease=None,
            timeout=timeout,
        )

    async def _acquire(self, persists: bool) -> None:
        now = self._engine.runtime.now
        deadline = now() + self._wait_seconds
        while True:
            try:
                with self._engine.settling():
                    return await self._queue_once(deadline, persists)
            except SemaphoreFull:
                raise
            except (LeaseNotFound, LockHeld):  # the latter if the lock has ended before its response
                lost = RequestTimeout(f"the place in the queue of the semaphore {self._name!r} was lost", "not_applied")
                await self._outlast(lost, is_last=now() >= deadline)
            except RaftKVError as error:
                await self._outlast(error, is_last=now() >= deadline)

    async def _queue_once(self, deadline: float, persists: bool) -> None:
        """Take a place in the queue, and wait until it is a slot. Give it up after any error.

        :raises LeaseNotFound: the place was lost.
        """
        engine, ttl, label = self._engine, self._ttl, self._label
        key = f"{self._prefix}{engine.core.random.getrandbits(64):016x}"
        place = LockProgram(
            engine,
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
            if await self._join(key, keeper.id) > self._limit:
                await self._wait_for_turn(key, keeper.id, deadline)
            await self._confirm(keeper, deadline)
            engine.spawn(_check_key(engine, key, keeper))
        except GeneratorExit:
            raise  # the event loop has ended, so nothing can be sent
        except BaseException:
            keeper.stop()
            release = engine.core.call(place._give_back(place.taken.token), now=engine.runtime.now())
            await see_through(engine, engine.insist(release))
            raise
        self._lock_name, self._give_back, self._tenure = key, place._give_back, place._tenure
        self._keeper, self.held = keeper, place.held

    async def _join(self, key: str, lease: int) -> int:
        """Create the caller's key, and return the length of the queue with it.

        :raises Conflict: the other callers have another limit.
        """
        prefix, limit = self._prefix, str(self._limit)
        join = (Put(key, limit, lease), Range(prefix=prefix, count_only=True))
        if_empty = Transaction(
            compare=[Compare(None, "version", "=", 0, prefix)], success=join, failure=[Range(prefix=prefix, limit=1)]
        )
        whole = Transaction(compare=[Compare(None, "value", "=", limit, prefix)], success=join, failure=[if_empty])
        result = await self._engine.call(operations.transaction(whole, None), timeout_seconds=self._timeout)
        if isinstance(nested := result.results[0], TransactionResult):
            result = nested
        page = result.results[-1]
        assert isinstance(page, Page)  # for mypy
        if not result.succeeded:
            theirs = page.records[0].value[:20].decode(errors="replace")
            raise Conflict(f"limit: found {limit}, but the semaphore {self._name!r} is in use with the limit {theirs}")
        return page.count

    async def _wait_for_turn(self, key: str, lease: int, deadline: float) -> None:
        while True:
            try:
                if await self._follow_queue(key, lease, deadline):
                    return
            except (Compacted, FutureRevision):
                continue  # read the queue again
            except RaftKVError as error:
                await self._outlast(error, is_last=self._engine.runtime.now() >= deadline)

    async def _follow_queue(self, key: str, lease: int, deadline: float) -> bool:
        """Read the queue, and watch it until fewer than ``limit`` keys are older than the caller's.

        :return: ``False`` if the watch has reconnected first. A restored cluster may use the same revisions again.
        """
        engine, prefix = self._engine, self._prefix
        page = await engine.call(operations.page({"prefix": prefix.encode()}), timeout_seconds=self._timeout)
        # A recovery of the cluster moves the key to another lease.
        own = next((record for record in page.records if record.key == key and record.lease == lease), None)
        if own is None:
            raise LeaseNotFound(lease)
        older = {record.key for record in page.records if record.create_revision < own.create_revision}
        watch = WatchProgram(
            engine,
            lambda seconds: operations.watch(prefix=prefix, only="delete", previous=False, progress_seconds=seconds),
            from_revision=page.revision + 1,
            silence_seconds=SILENCE_SECONDS,
            patience_seconds=math.inf,
            is_resumed=True,
        )
        with closing(watch):
            while len(older) >= self._limit:
                if engine.closing.is_set:
                    raise ClientClosed
                if engine.runtime.now() >= deadline:
                    raise SemaphoreFull(self._name.encode(), 0)
                if watch.streams > 1:
                    return False
                with suppress(RequestTimeout):  # the deadline, which is checked above
                    await watch.step(deadline)
                while watch.at_hand:
                    if (deleted := watch.at_hand.popleft().key) == key:
                        raise LeaseNotFound(lease)
                    older.discard(deleted)
        return True

    async def _confirm(self, keeper: LeaseKeeper, deadline: float) -> None:
        """Renew a lease that may end soon, as after an outage or a pause of the program."""
        while not keeper.is_gone and keeper.remaining_seconds < self._ttl / 2:
            if await keeper.renew() and keeper.remaining_seconds > 0:
                break
            if self._engine.closing.is_set:
                raise ClientClosed
            late = RequestTimeout(f"a slot of {self._name!r} is free, but its lease was not renewed", "not_applied")
            await self._outlast(late, is_last=self._engine.runtime.now() >= deadline)
        if keeper.is_gone:
            raise LeaseNotFound(keeper.id)


async def _check_key(engine: Engine, key: str, keeper: LeaseKeeper) -> None:
    """Report the loss of a slot whose key another client has deleted. No keepalive would reveal that."""
    stop = Flag()
    keeper.over.on_set(stop.set)
    while not await engine.runtime.wait(stop, keeper.ttl / KEEPALIVES_PER_TTL):
        try:
            if await engine.call(operations.get_record(key.encode(), Reading("linearizable")), stop=stop) is None:
                keeper.lose()
                return
        except RaftKVError as error:
            if not stop.is_set:
                engine.reporter.failed(engine.runtime.now(), f"the check of {key!r}", error)
