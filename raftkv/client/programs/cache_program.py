"""A local copy of all keys with a prefix: filled by a range, and kept current by a watch.

- Readers always see a whole revision.
- If the next changes do not exist any more, because they were compacted or the cluster was restored, the range is read
  again. Readers see the previous copy until it is complete.
- The range is also read again when the client meets another history: two clusters can have different data at the same
  revision. For nodes that report no history, the ID of the cluster is compared after each new stream of the watch.
- An outage does not end the cache. The copy becomes older meanwhile, which the user can limit.
"""

from __future__ import annotations

import codecs
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from inspect import iscoroutinefunction
from types import TracebackType
from typing import Final, TypeVar

from raftkv.client import operations
from raftkv.client.model import Event
from raftkv.client.process import Process, this_process
from raftkv.client.programs.engine import SETTLING_SECONDS, Engine
from raftkv.client.programs.watch_program import MIN_SILENCE_SECONDS, SILENCE_SECONDS, WatchProgram, check_wait
from raftkv.client.record_mapping import CacheSnapshot, text_key
from raftkv.client.results import ClientClosed, Record, StaleCache, edge_bytes
from raftkv.client.retry import check_timeout
from raftkv.client.runtime import Flag
from raftkv.errors import (
    BadRequest,
    Compacted,
    Conflict,
    Forbidden,
    FutureRevision,
    NotFound,
    RaftKVError,
    RequestTimeout,
    Unauthenticated,
)
from raftkv.key_text import decode_key, encode_key

T = TypeVar("T")
OnChange = Callable[[tuple[Event, ...]], object]

_PAGE_RECORDS: Final = 1_000
_FILLS: Final = 3  # attempts at the start: with very many writes, the range can be compacted while it is read


@dataclass(slots=True, kw_only=True)
class _Copy:
    """The cached records. With the blocking client, other threads read them while they change.

    :ivar changes: odd while a revision is being applied. A lock would be slower, and an exception of a signal handler
        could leave it locked.
    :ivar replacements: of the route, before the range was read.
    :ivar watch: returns the changes after ``revision``.
    :ivar read_at: when the range was requested, on the clock of the runtime.
    :ivar streams: how many streams of the watch are known to be of this cluster.
    """

    records: dict[str, Record]
    revision: int
    cluster_id: str
    replacements: int
    watch: WatchProgram
    read_at: float
    streams: int = 0
    changes: int = field(default=0)

    def read(self, look: Callable[[dict[str, Record]], T]) -> tuple[T, int]:
        """Return the result of one look at the records, and their revision.

        :param look: a single call of a method of ``dict``.
        """
        while True:
            changes = self.changes
            if changes % 2 == 0:
                found, revision = look(self.records), self.revision
                if changes == self.changes:
                    return found, revision
            time.sleep(0)  # let the other thread continue


class _ClusterReplaced(RaftKVError):
    """The nodes belong to another cluster than before."""

    def __str__(self) -> str:
        return "the cluster was replaced by another one"


class CacheProgram:
    """A cache. After its end it can be started again.

    :param max_stale: the maximum age of what is read, in seconds; ``None``: no limit.
    :param timeout: for each request that fills it, in seconds; ``None``: the client's.
    :ivar run_blocking: runs a coroutine of the client to its end, if the flavour can do that during a read.
    """

    def __init__(
        self, engine: Engine, prefix: str | bytes, *, max_stale: float | None = None, timeout: float | None = None
    ) -> None:
        encoded = edge_bytes(prefix, "prefix")
        self.prefix = decode_key(encoded)
        if codecs.utf_8_decode(encoded, "surrogateescape", False)[1] < len(encoded):
            raise BadRequest(f"prefix: {encoded!r} ends within a character, so a cache cannot omit it from its keys")
        if timeout is not None:
            check_timeout(timeout)
        is_number = isinstance(max_stale, int | float) and not isinstance(max_stale, bool)
        if max_stale is not None and not (is_number and max_stale >= MIN_SILENCE_SECONDS):
            raise BadRequest(f"max_stale: found {max_stale!r}, expected a number of seconds from {MIN_SILENCE_SECONDS}")
        self._engine = engine
        self._max_stale = math.inf if max_stale is None else max_stale
        self._timeout = timeout
        self._copy: _Copy | None = None
        self._process = this_process()
        self.run_blocking: Callable[[Callable[[], Awaitable[None]]], None] | None = None
        self._opened_in: Process | None = None  # the process that started it last, until it is closed
        self._reopening: tuple[Process, Flag] | None = None
        self._callbacks: dict[object, OnChange] = {}
        self._moved = Flag()  # set, and replaced, when the revision changes or the cache ends
        self._stop = Flag()
        self._stop.set()
        self._over = Flag()  # set when the background coroutine has ended

    # -- reading: without waiting, from any thread -------------------------------------------------------------------

    @property
    def silent_seconds(self) -> float | None:
        """Seconds since the last message from the cluster; ``None`` before the start and after the end."""
        copy = self._copy
        if copy is None:
            return None
        age = max(0.0, self._engine.runtime.now() - copy.read_at)
        heard = copy.watch.silent_seconds
        return age if heard is None else min(age, heard)

    @property
    def revision(self) -> int:
        """The revision up to which it has all changes."""
        return self._current().revision

    def count(self) -> int:
        """Return the number of keys."""
        return self._fresh().read(len)[0]

    def get_record(self, key: str | bytes) -> Record | None:
        """Return the record of a key."""
        whole_key = self.prefix + text_key(key)
        return self._fresh().read(lambda records: records.get(whole_key))[0]

    def snapshot(self) -> CacheSnapshot:
        """Copy the present content."""
        records, revision = self._fresh().read(dict.copy)
        return CacheSnapshot(self.prefix, records, revision)

    def on_change(self, callback: OnChange) -> Callable[[], None]:
        """Call a function with the events of each change; return a function that removes it.

        :raises TypeError: it is a coroutine function, which would never run.
        """
        if iscoroutinefunction(callback):
            raise TypeError(
                "on_change expects a function, got a coroutine function; start a task in a function instead"
            )
        handle = object()
        self._callbacks[handle] = callback
        return lambda: self._callbacks.pop(handle, None) and None

    def _current(self) -> _Copy:
        if self._process is this_process() and (copy := self._copy) is not None:  # in this order, see start()
            return copy
        if not self._is_inherited:
            raise Conflict("the cache is not filled in this process; use 'with', or start() first")
        if self.run_blocking is None:
            raise Conflict("the cache was filled before a fork; await its start() once in this process")
        self.run_blocking(self._start_if_inherited)
        return self._current()

    @property
    def _is_inherited(self) -> bool:
        return self._opened_in not in (None, this_process())

    def _fresh(self) -> _Copy:
        copy = self._current()
        if self._max_stale != math.inf and (age := self.silent_seconds or 0.0) > self._max_stale:
            raise StaleCache(age, self._max_stale)
        return copy

    # -- start and stop ----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Read the range, and keep it current from then on."""
        if not self._stop.is_set and self._process is this_process():
            raise Conflict("the cache was started already; close it first, or make another one")
        self._stop, self._over, self._copy = Flag(), Flag(), None
        self._process = this_process()  # only now, or another thread could read the parent's copy
        try:
            for attempt in range(1, _FILLS + 1):
                try:
                    await self._fill(self._stop)
                    break
                except (Compacted, FutureRevision):
                    if attempt == _FILLS:
                        raise
            self._engine.spawn(self._run(self._stop, self._over))
        except BaseException:
            self._end()
            raise
        self._opened_in = None if self._stop.is_set else self._process

    async def _start_if_inherited(self) -> None:
        """Start a cache that was running before a fork. Concurrent readers wait for one attempt, then try their own."""
        while self._reopening is not None and self._reopening[0] is this_process():
            await self._engine.runtime.wait(self._reopening[1], math.inf)
        if self._is_inherited:
            self._reopening = _, ended = this_process(), Flag()
            try:
                await self.start()
            finally:
                self._reopening = None
                ended.set()

    async def wait_for(self, revision: int, *, timeout: float | None = None) -> int:
        """Wait until the cache has all changes up to a revision; return the revision that it has.

        So a program can read its own write: pass the ``revision`` of its result.

        :param timeout: seconds to wait before :exc:`raftkv.errors.RequestTimeout`; ``None``: the client's.
        """
        if timeout is None:
            timeout = self._engine.core.policy.timeout_seconds
        check_wait(timeout)
        await self._start_if_inherited()
        now = self._engine.runtime.now
        until = now() + timeout
        while True:
            moved = self._moved
            reached = self._current().revision
            if reached >= revision:
                return reached
            if not await self._engine.runtime.wait(moved, until - now()):
                message = f"the cache is at revision {reached}, and did not reach {revision} within {timeout:g} s"
                raise RequestTimeout(message, "not_applied")

    async def close(self) -> None:
        """End the cache. It cannot be read after that, because it would be out of date."""
        is_mine = self._process is this_process() and not self._stop.is_set
        self.stop()
        if is_mine:
            await self._engine.runtime.wait(self._over, SETTLING_SECONDS)

    async def leave(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """End a ``with`` block, and the cache."""
        await self.close()

    def stop(self) -> None:
        """End the cache without waiting, from any thread."""
        self._opened_in = None
        self._end()

    def _end(self) -> None:
        copy, self._copy = self._copy, None
        self._stop.set()
        self._moved.set()
        if copy is not None:
            copy.watch.close()

    async def _run(self, stop: Flag, over: Flag) -> None:
        forget = self._engine.closing.on_set(self.stop)
        failures = 0
        is_gone = False  # whether the next changes do not exist any more
        core, runtime, reporter = self._engine.core, self._engine.runtime, self._engine.reporter
        what = f"the cache of {self.prefix!r}"
        try:
            while not stop.is_set:
                began = runtime.now()
                try:
                    if is_gone:
                        await self._fill(stop)
                        is_gone = False
                    await self._follow(stop)
                except RaftKVError as error:
                    if stop.is_set:
                        return
                    failures = 1 if runtime.now() - began > SILENCE_SECONDS else failures + 1
                    if isinstance(error, Compacted | FutureRevision | _ClusterReplaced):
                        is_gone = True
                        reporter.refilled(runtime.now(), what, str(error))
                    else:
                        reporter.failed(runtime.now(), what, error)
                    await runtime.wait(stop, core.policy.backoff_seconds(failures, core.random))
        finally:
            forget()
            if not stop.is_set:
                self.stop()  # after an internal error, reads must fail instead of returning old data
            over.set()

    async def _fill(self, stop: Flag) -> None:
        """Read the whole range at one revision, and begin to watch it after that."""
        read_at = self._engine.runtime.now()
        cluster_id = await self._cluster_id(stop)
        replacements = self._engine.core.route.replacements
        records: dict[str, Record] = {}
        token: str | None = None
        while True:
            page = await self._engine.call(
                operations.page({"prefix": encode_key(self.prefix)}, limit=_PAGE_RECORDS, continue_from=token),
                timeout_seconds=self._timeout,
                stop=stop,
            )
            records.update((record.key, record) for record in page.records)
            token = page.next
            if token is None:
                break
        first = page.revision + 1
        watch = WatchProgram(
            self._engine,
            lambda progress: operations.watch(
                prefix=self.prefix, from_revision=first, previous=False, progress_seconds=progress
            ),
            from_revision=first,
            silence_seconds=min(SILENCE_SECONDS, self._max_stale),
            patience_seconds=math.inf,
            is_resumed=True,
        )
        before = self._copy
        self._copy = _Copy(
            records=records,
            revision=page.revision,
            cluster_id=cluster_id,
            replacements=replacements,
            watch=watch,
            read_at=read_at,
        )
        if before is not None:
            before.watch.close()
        if stop.is_set:  # by another thread
            self.stop()
            return
        await self._announce(lambda: _differences({} if before is None else before.records, records, page.revision))

    async def _follow(self, stop: Flag) -> None:
        """Apply the changes that the watch returns, until the cache ends or the watch fails."""
        copy = self._copy
        while copy is not None and not stop.is_set:
            if copy.streams != copy.watch.streams:
                if await self._cluster_id(stop) != copy.cluster_id:
                    raise _ClusterReplaced
                copy.streams = copy.watch.streams
            if copy.replacements != self._engine.core.route.replacements:
                raise _ClusterReplaced
            await self._apply(copy)
            await copy.watch.step()

    async def _apply(self, copy: _Copy) -> None:
        """Apply all events that have arrived. They are those of whole revisions."""
        revision = copy.watch.revision or 0
        events = list(copy.watch.at_hand)
        copy.watch.at_hand.clear()
        if revision == copy.revision and not events:
            return
        records = copy.records
        copy.changes += 1
        for place, event in enumerate(events):
            if event.record is None:
                previous = records.pop(event.key, None)
            else:
                previous = records.get(event.key)
                records[event.key] = event.record
            if self._callbacks:
                events[place] = replace(event, previous=previous)
        copy.revision = revision
        copy.changes += 1
        await self._announce(lambda: events)

    async def _announce(self, make_events: Callable[[], list[Event]]) -> None:
        """Wake the callers of :meth:`wait_for`, and call the callbacks if there are events."""
        moved, self._moved = self._moved, Flag()
        moved.set()
        if not self._callbacks or not (events := tuple(make_events())):
            return
        for callback in list(self._callbacks.values()):
            try:
                await self._engine.runtime.call_back(partial(callback, events))
            except Exception as error:  # it must not affect the others, nor the cache
                if isinstance(error, ClientClosed) and self._engine.closing.is_set:
                    return
                self._engine.reporter.callback_failed(f"a callback of the cache of {self.prefix!r}", error)

    async def _cluster_id(self, stop: Flag) -> str:
        with suppress(Forbidden, Unauthenticated, NotFound):  # without the right `monitor`, or behind a proxy
            return (await self._engine.call(operations.status(), timeout_seconds=self._timeout, stop=stop)).cluster_id
        return ""


def _differences(before: dict[str, Record], after: dict[str, Record], revision: int) -> list[Event]:
    """Return the events that lead from one content to another, deletes first."""
    events = [
        Event(type="delete", key=key, revision=revision, record=None, previous=record, is_last=False)
        for key, record in before.items()
        if key not in after
    ]
    events += [
        Event(type="put", key=key, revision=record.mod_revision, record=record, previous=before.get(key), is_last=False)
        for key, record in after.items()
        if before.get(key) != record
    ]
    events[-1:] = [replace(event, is_last=True) for event in events[-1:]]
    return events
