"""A local copy of all keys with a prefix: filled by a range, and kept current by a watch.

- Readers always see a whole revision.
- If the next changes do not exist any more, because they were compacted or the cluster was restored, the range is read
  again. Readers see the previous copy until it is complete.
- The range is also read again when the client meets another history: two clusters can have different data at the same
  revision. Only if a node reports no history is the ID of the cluster requested, which needs the right ``monitor``.
- An outage does not end the cache. The copy becomes older meanwhile, which the user can limit.
- With ``start_within``, it can begin with a provisional copy, which has no watch and is replaced like a compacted one.
- Without a fallback, reads fail while there is no copy of the stored keys, and after a minute of refusals.
"""

import codecs
import math
import time
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from inspect import iscoroutinefunction
from types import TracebackType
from typing import Any, Final, NamedTuple

from raftkv.client import operations
from raftkv.client.host.process import Process, this_process
from raftkv.client.model import Event
from raftkv.client.operations import Operation
from raftkv.client.operations.wire_types import WirePage, decode
from raftkv.client.recipes.record_mapping import CacheSnapshot, text_key
from raftkv.client.recipes.recovery import Recovery, Start
from raftkv.client.recipes.sized_pages import read_all
from raftkv.client.recipes.watch_program import MIN_SILENCE_SECONDS, SILENCE_SECONDS, WatchProgram, check_wait
from raftkv.client.results import ClientClosed, Record, StaleCache, edge_bytes, key_bytes, value_bytes
from raftkv.client.routing.policy import MAX_TIMEOUT_SECONDS, Backoff, check_timeout
from raftkv.client.routing.remedies import is_refusal
from raftkv.client.sending.call_runner import SETTLING_SECONDS, CallRunner
from raftkv.client.sending.runtime import Flag, seconds_or_forever
from raftkv.client.validation import LATEST, Reading, seconds_number
from raftkv.common.key_text import decode_key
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

OnChange = Callable[[tuple[Event, ...]], object]

_PAGE_RECORDS: Final = 1_000
_FILLS: Final = 3  # attempts at the start: with very many writes, the range can be compacted while it is read
_REFUSED_SECONDS: Final = 60.0  # enough to replace a token or a role


class Reads(NamedTuple):
    """How the requests for one copy are sent.

    :ivar explain: takes the reason why the copy is late, for errors and the log.
    """

    reading: Reading
    stop: Flag
    deadline: float = math.inf
    authorization: str = ""
    explain: Callable[[str], None] = lambda reason: None


@dataclass(slots=True, kw_only=True)
class _Copy:
    """The cached records. With the blocking client, other threads read them while they change.

    :ivar changes: odd while a revision is being applied. A lock would be slower, and an exception of a signal handler
        could leave it locked.
    :ivar cluster: the history of its streams, or else the ID of the cluster; ``None``: the first stream will show it.
    :ivar replacements: of the route, before the range was read.
    :ivar watch: returns the changes after ``revision``; ``None`` if the copy is provisional.
    :ivar read_at: when the range was requested, on the clock of the runtime.
    :ivar failed_at: when a request for the copy last failed.
    :ivar streams: how many streams of the watch are known to be of this cluster.
    :ivar derived: the result of :meth:`CacheProgram._derive`; ``None`` in a copy that a fork has inherited.
    :ivar refused_since: the time of the first refusal since the cluster was last heard.
    :ivar problem: why it must not be read; empty if it may.
    :ivar is_stored: false for a fallback, and for the empty copy in its place.
    """

    records: dict[str, Record]
    revision: int
    cluster: str | None = None
    replacements: int = 0
    watch: WatchProgram | None = None
    read_at: float = -math.inf
    failed_at: float = -math.inf
    streams: int = 0
    changes: int = field(default=0)
    derived: Any = None
    refused_since: float = math.inf
    problem: str = ""
    is_stored: bool = True

    def read[T](self, look: Callable[[dict[str, Record]], T]) -> tuple[T, int]:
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

    def age(self, now: float) -> float:
        """Return the seconds since the last message from the cluster."""
        age = max(0.0, now - self.read_at)
        heard = None if self.watch is None else self.watch.silent_seconds
        return age if heard is None else min(age, heard)

    def note_failure(self, error: Exception, now: float, *, may_expire: bool) -> None:
        """Note that a request for it has failed.

        :param may_expire: whether it can become unreadable.
        """
        self.failed_at = now
        if may_expire and not self.is_stored:
            self.problem = f"has no copy yet: {error}"
        elif may_expire and is_refusal(error):
            self.refused_since = min(self.refused_since, now)
            if now - self.refused_since >= _REFUSED_SECONDS:
                self.problem = f"has been refused for more than a minute: {error}"

    def end_refusal_if_heard(self, now: float) -> None:
        """Make it readable if the cluster has sent a message since the last failure."""
        if self.age(now) < now - self.failed_at:
            self.refused_since, self.problem = math.inf, ""

    def close(self) -> None:
        """End the watch."""
        if self.watch is not None:
            self.watch.close()


class _ClusterReplaced(Exception):
    """The nodes belong to another cluster than before."""

    def __str__(self) -> str:
        return "the cluster was replaced by another one"


class CacheProgram:
    """A cache. After its end it can be started again.

    :param max_stale: the maximum age of what is read, in seconds; ``None``: no limit.
    :param timeout: for each request that fills it, in seconds; ``None``: the client's.
    :param start_within: seconds after which the start uses a provisional copy; ``None``: it fails instead.
    :param fallback: the provisional content if there is no other.
    :ivar run_blocking: runs a coroutine of the client to its end, if the flavour can do that during a read.
    """

    _noun = "the cache"  # in messages

    def __init__(
        self,
        runner: CallRunner,
        prefix: str | bytes,
        *,
        max_stale: float | None = None,
        timeout: float | None = None,
        start_within: float | None = None,
        fallback: Mapping[str, str | bytes] | None = None,
    ) -> None:
        encoded = edge_bytes(prefix, "prefix")
        self.prefix = decode_key(encoded)
        self._edges = {"prefix": encoded}
        if codecs.utf_8_decode(encoded, "surrogateescape", False)[1] < len(encoded):
            raise BadRequest(f"prefix: {encoded!r} ends within a character, so a cache cannot omit it from its keys")
        if timeout is not None:
            check_timeout(timeout)
        is_number = isinstance(max_stale, int | float) and not isinstance(max_stale, bool)
        if max_stale is not None and not (is_number and max_stale >= MIN_SILENCE_SECONDS):
            raise BadRequest(f"max_stale: found {max_stale!r}, expected a number of seconds from {MIN_SILENCE_SECONDS}")
        if start_within is not None:
            seconds_number("start_within", start_within, at_least=0)
        if fallback is not None and start_within is None:
            raise BadRequest("fallback: needs start_within, the seconds after which the cache starts with it")
        if fallback is not None and max_stale is not None:
            raise BadRequest("fallback: could never be read, since its age exceeds any max_stale; give only one")
        self._fallback = None if fallback is None else _fallback_records(self.prefix, fallback)
        self._takes_stale_copy = True
        self._start_within = start_within
        self._what = f"{self._noun} of {self.prefix!r}"
        self._runner = runner
        self._max_stale = math.inf if max_stale is None else max_stale
        self._silence_seconds = min(SILENCE_SECONDS, self._max_stale)
        self._timeout = timeout
        self._copy: _Copy | None = None
        self._process = this_process()
        self.run_blocking: Callable[[Callable[[], Awaitable[None]]], None] | None = None
        self._opened_in: Process | None = None  # the process that started it last, until it is closed
        self._reopening: tuple[Process, Flag] | None = None
        self._callbacks: dict[object, OnChange] = {}
        self._is_abandoned = False  # the user has no reference to it
        self._moved = Flag()  # set, and replaced, when the revision changes or the cache ends
        self._edition = object()  # replaced after each change of the content
        self._stop = Flag()
        self._stop.set()
        self._over = Flag()  # set when the background coroutine has ended
        self._shown = Flag()  # set when the callbacks have returned from the last new copy

    # -- reading: without waiting, from any thread -------------------------------------------------------------------

    @property
    def silent_seconds(self) -> float | None:
        """Seconds since the last message from the cluster; ``None`` before the start and after the end."""
        copy = self._copy
        return None if copy is None else copy.age(self._runner.runtime.now())

    @property
    def is_current(self) -> bool:
        """Whether it was read through a leader, and the cluster was heard recently and since the last failure."""
        try:
            copy = self._current()
        except RaftKVError:  # it has ended, or cannot start in the child of a fork
            return False
        now = self._runner.runtime.now()
        age = copy.age(now)
        return age <= self._silence_seconds and age < now - copy.failed_at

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
        self._current()  # which fills it after a fork
        edition = self._edition  # before the records, which may then only be newer
        return CacheSnapshot(self.prefix, *self._fresh().read(dict.copy), edition)

    @property
    def moved(self) -> Flag:
        """Is set at the next change, and at the end. It can be set without a change."""
        return self._moved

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

        def remove() -> None:
            self._callbacks.pop(handle, None)
            if self._is_abandoned:
                self.abandon()

        return remove

    def _current(self) -> _Copy:
        if self._process is this_process() and (copy := self._copy) is not None:  # in this order, see start()
            return copy
        if self._is_starting and not self._is_inherited:  # Twisted serves requests while a service starts
            return self._without_keys("its start has not ended")
        if not self._is_inherited:
            raise Conflict(f"{self._noun} is not filled in this process; use 'with', or start() first")
        if self.run_blocking is None:
            raise Conflict(f"{self._noun} was filled before a fork; await its start() once in this process")
        self.run_blocking(self._start_if_inherited)
        return self._current()

    @property
    def _is_inherited(self) -> bool:
        return self._opened_in not in (None, this_process())

    @property
    def _is_started(self) -> bool:
        return not self._stop.is_set and self._process is this_process()

    @property
    def _is_starting(self) -> bool:
        return self._is_started and self._start_within is not None

    def _without_keys(self, reason: str) -> _Copy:
        """Return what stands in for the first copy: the fallback, or else one that cannot be read."""
        problem = f"has no copy yet: {reason}" if self._fallback is None else ""
        return _Copy(records=self._fallback or {}, revision=0, problem=problem, is_stored=False)

    def _stale(self, problem: str) -> StaleCache:
        age = self.silent_seconds
        error = StaleCache(math.inf if age is None else age, self._max_stale, f"{self._what} {problem}")
        error._cache = self
        return error

    def _fresh(self) -> _Copy:
        copy = self._current()
        if problem := copy.problem:
            raise self._stale(problem)
        if self._max_stale != math.inf and (age := self.silent_seconds or 0.0) > self._max_stale:
            raise StaleCache(age, self._max_stale)
        return copy

    # -- start and stop ----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Read the range, and keep it current from then on."""
        if self._is_started:
            raise Conflict(f"{self._noun} was started already; close it first, or make another one")
        # A fork in the middle of a revision has left a part of it.
        inherited = self._copy if self._copy is not None and self._copy.changes % 2 == 0 else None
        inherited = inherited if inherited is not None and inherited.is_stored else None
        self._stop, self._over, self._shown, self._copy = Flag(), Flag(), Flag(), None
        self._moved = Flag()
        self._shown.set()
        self._process = this_process()  # only now, or another thread could read the parent's copy
        try:
            if self._start_within is None:
                await self._start_current(self._stop)
            else:
                await self._start_in_time(self._stop, self._start_within, inherited)
        except BaseException:
            self._end()
            if self._start_within is None:
                self._over.set()  # there is no task that close() could wait for
            raise
        self._opened_in = None if self._stop.is_set else self._process

    async def _start_current(self, stop: Flag) -> None:
        for attempt in range(1, _FILLS + 1):
            try:
                await self._fill(stop)
                break
            except Compacted, FutureRevision:
                if attempt == _FILLS:
                    raise
        self._runner.spawn(self._run(stop, self._over))

    async def _start_in_time(self, stop: Flag, seconds: float, inherited: _Copy | None) -> None:
        """Fill the cache in the background. If that takes too long or fails, show the best copy that there is."""
        start = Start(self._runner, seconds)
        self._runner.spawn(self._run(stop, self._over, start))
        await start.wait(0.5)
        stale = await self._read_stale(start.deadline) if self._copy is None and self._takes_stale_copy else None
        if stale is None:
            await start.wait()
        start.finish()
        if self._copy is None and not stop.is_set:
            if stale is not None and (inherited is None or stale.revision >= inherited.revision):
                copy, source = stale, "a node's stale copy"
            elif inherited is not None:
                copy = _Copy(records=inherited.records, revision=inherited.revision)
                # Otherwise each new worker of a refused parent would serve its old copy for another minute.
                copy.refused_since, copy.problem = inherited.refused_since, inherited.problem
                source = "its parent's copy"
            else:
                copy = self._without_keys(start.reason)
                source = "no copy, so that reads fail" if copy.problem else "its fallback"
            start.report(f"{self._what} starts with {source}")
            await self._show(copy, stop)
        await self._runner.runtime.wait(self._shown, math.inf)

    async def _read_stale(self, deadline: float) -> _Copy | None:
        """Read the range as any node has it; return ``None`` if that fails, or the cache is filled or ends first."""
        needless = Flag()
        forget = self._moved.on_set(needless.set)
        try:
            return await self._read_copy(Reads(Reading("stale"), needless, deadline, await self._basic_login(deadline)))
        except RaftKVError:  # the task in the background logs why the cluster does not serve the cache
            return None
        finally:
            forget()

    async def _basic_login(self, deadline: float) -> str:
        """Return the header ``Authorization`` with the password if the client has yet to log in; else an empty text.

        A login needs a leader, and may be waiting for a lost node. Any node can check a password.
        """
        core = self._runner.core
        if core.token is not None or core.credentials.user is None:
            return ""
        user = core.credentials.user.replace(":", "%3A")  # in this scheme, a colon ends the name
        runtime, done, header = self._runner.runtime, Flag(), ""

        def encode() -> None:
            nonlocal header
            header = "Basic " + b64encode(f"{user}:{core.credentials.secret()}".encode(errors="replace")).decode()

        async def ask() -> None:
            with suppress(RaftKVError, RuntimeError):  # the login fails too, which is logged
                await runtime.call_back(encode)
            done.set()

        self._runner.spawn(ask())  # the user's function for the password may take longer than the start
        await runtime.wait(done, deadline - runtime.now())
        return header

    async def _start_if_inherited(self) -> None:
        """Start a cache that was running before a fork. Concurrent readers wait for one attempt, then try their own."""
        while self._reopening is not None and self._reopening[0] is this_process():
            await self._runner.runtime.wait(self._reopening[1], math.inf)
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
            timeout = self._runner.core.policy.timeout_seconds
        check_wait(timeout)
        await self._start_if_inherited()
        now = self._runner.runtime.now
        until = now() + timeout
        while True:
            moved = self._moved
            copy = self._current()
            reached = copy.revision
            if reached >= revision and not copy.problem:
                return reached
            if not await self._runner.runtime.wait(moved, until - now()):
                if copy.problem:
                    raise RequestTimeout(f"{self._what} {copy.problem}", "not_applied")
                message = f"the cache is at revision {reached}, and did not reach {revision} within {timeout:g} s"
                raise RequestTimeout(message, "not_applied")

    async def wait_for_change(self, snapshot: CacheSnapshot, timeout: float | None = None) -> bool:
        """Wait until a key has changed since a snapshot; return ``False`` if the time is over before that.

        It returns at once if the change came before this call. Loading the cache again counts as a change.

        :param snapshot: from this cache's ``snapshot()``.
        :param timeout: the maximum time to wait, in seconds; ``None``: no limit.
        :raises raftkv.errors.Conflict: the cache has ended.
        """
        if not isinstance(snapshot, CacheSnapshot):
            raise TypeError(f"snapshot must be the result of snapshot(), not {type(snapshot).__name__}")
        if timeout is not None and timeout != 0:
            check_wait(timeout)
        await self._start_if_inherited()
        runtime = self._runner.runtime
        until = runtime.now() + seconds_or_forever(timeout)
        while snapshot._edition is self._edition:
            self._current()  # raises after the end
            if not await runtime.wait(self._moved, until - runtime.now()):
                return False
        return True

    async def close(self) -> None:
        """End the cache. It cannot be read after that, because it would be out of date."""
        is_mine = self._is_started
        self.stop()
        if is_mine:
            await self._runner.runtime.wait(self._over, SETTLING_SECONDS)

    async def leave(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """End a ``with`` block, and the cache."""
        await self.close()

    def stop(self) -> None:
        """End the cache without waiting, from any thread."""
        self._opened_in = None
        self._end()

    def abandon(self) -> None:
        """End the cache as soon as it has no callbacks, since the user cannot read it any more; from any thread."""
        self._is_abandoned = True
        if not self._callbacks:
            self.stop()

    def _end(self) -> None:
        copy, self._copy = self._copy, None
        self._stop.set()
        self._moved.set()
        if copy is not None:
            copy.close()

    async def _run(self, stop: Flag, over: Flag, start: Start | None = None) -> None:
        forget = self._runner.closing.on_set(self.stop)
        is_gone = start is not None  # whether the range has to be read
        runtime, recovery = self._runner.runtime, Recovery(self._runner, self._what)
        refills = Backoff(self._runner.core.policy)
        try:
            while not stop.is_set:
                try:
                    if is_gone:
                        await self._fill(stop, start)
                        is_gone = False
                    await self._follow(stop)
                except (RaftKVError, _ClusterReplaced, RuntimeError) as error:  # the last if no thread can be started
                    if stop.is_set:
                        return
                    now = runtime.now()
                    if (copy := self._copy) is not None:
                        copy.note_failure(error, now, may_expire=self._fallback is None)
                    if isinstance(error, Compacted | FutureRevision | _ClusterReplaced):
                        is_gone = True
                        self._runner.reporter.refilled(now, self._what, str(error))
                        await runtime.wait(stop, refills.next_attempt(now, self._runner.core.random) - now)
                    elif start is not None and start.end(error):
                        await runtime.wait(stop, math.inf)  # start() raises the error
                    else:
                        await recovery.pause(error, stop)
        except Exception as error:
            recovery.ended(error)
            raise
        finally:
            forget()
            if not stop.is_set:
                self.stop()  # after an internal error, reads must fail instead of returning old data
            if start is not None:
                start.end()
            over.set()

    def _send[T](self, read: Operation[T], reads: Reads) -> Awaitable[T]:
        timeout = self._timeout
        if reads.deadline != math.inf:
            timeout = min(self._seconds_left(reads), timeout or MAX_TIMEOUT_SECONDS)
        if reads.authorization:
            read = replace(read, headers={**read.headers, "Authorization": reads.authorization}, is_login=True)
        return self._runner.call(read, timeout_seconds=timeout, stop=reads.stop)

    def _seconds_left(self, reads: Reads) -> float:
        """Return the time until the deadline; raise if it has passed, or the copy is not needed any more."""
        if reads.stop.is_set:
            raise ClientClosed
        if (seconds := reads.deadline - self._runner.runtime.now()) <= 0:
            raise RequestTimeout(f"{self._what} was not read in time", "not_applied")
        return seconds

    async def _read(self, reads: Reads, revision: int | None = None) -> tuple[dict[str, Record], int]:
        """Read the whole range at one revision, by default the latest; return its records and that revision."""
        runner, edges, reading = self._runner, self._edges, reads.reading._replace(revision=revision)
        has_time = reads.deadline == math.inf  # to begin again with one record after a late page or a silent node

        def read_page(limit: int, token: str | None) -> Awaitable[tuple[WirePage, int]]:
            read: Operation[Any] = operations.page(edges, reading, limit=limit, continue_from=token, may_shrink=True)
            read.read = lambda answer: (decode(WirePage, answer.body), len(answer.body))
            return self._send(read if has_time else replace(read, short_target=""), reads)

        retry_seconds = partial(runner.core.policy.retry_seconds, self._timeout)
        return await read_all(read_page, runner.runtime, retry_seconds, usual=_PAGE_RECORDS, grows=has_time)

    async def _read_copy(self, reads: Reads) -> _Copy:
        """Return a copy without a watch."""
        records, revision = await self._read(reads)
        return _Copy(records=records, revision=revision, derived=await self._derive(records, revision, reads))

    async def _fill(self, stop: Flag, start: Start | None = None) -> None:
        """Read the whole range through the leader, and begin to watch it after that."""

        def explain(reason: str) -> None:
            if start is not None:
                start.reason = reason
            if (shown := self._copy) is not None and shown.problem and not shown.is_stored:
                shown.problem = f"has no copy yet: {reason}"

        read_at = self._runner.runtime.now()
        replacements = self._runner.core.route.replacements
        copy = await self._read_copy(Reads(LATEST, stop, explain=explain))
        cluster = None if self._runner.core.route.history else await self._cluster_id(stop)
        await self._runner.runtime.wait(self._shown, math.inf)  # the callbacks may still get the provisional copy
        first = copy.revision + 1
        watch = WatchProgram(
            self._runner,
            lambda progress: operations.watch(
                prefix=self.prefix, from_revision=first, previous=False, progress_seconds=progress
            ),
            from_revision=first,
            silence_seconds=self._silence_seconds,
            patience_seconds=math.inf,
            is_resumed=True,
            owner=self._what,
        )
        copy = replace(copy, cluster=cluster, replacements=replacements, watch=watch, read_at=read_at)
        await self._show(copy, stop)
        if start is not None:
            start.end()

    async def _show(self, copy: _Copy, stop: Flag) -> None:
        """Replace the copy, and announce the differences."""
        if stop is not self._stop:  # the cache has ended, and was started again
            copy.close()
            return
        if copy.is_stored:
            self._before_copy(copy.derived)
        before, self._copy = self._copy, copy
        self._edition = object()
        if before is not None:
            before.close()
        if stop.is_set:  # by another thread
            self.stop()
            return
        self._shown = shown = Flag()
        try:
            old = {} if before is None else before.records
            await self._announce(lambda: _differences(old, copy.records, copy.revision))
        finally:
            shown.set()

    async def _follow(self, stop: Flag) -> None:
        """Apply the changes that the watch returns, until the cache ends or the watch fails."""
        copy = self._copy
        while copy is not None and copy.watch is not None and not stop.is_set:
            if copy.streams != copy.watch.streams:
                # The route is not enough: it keeps its history while the stream's node has no leader or no history.
                cluster = copy.watch.history or await self._cluster_id(stop)
                if copy.watch.history and not copy.streams:  # an ID from the fill says nothing about a history
                    copy.cluster = self._runner.core.route.history or None
                if copy.cluster not in (None, cluster):
                    raise _ClusterReplaced
                copy.cluster, copy.streams = cluster, copy.watch.streams
            if copy.replacements != self._runner.core.route.replacements:
                raise _ClusterReplaced
            if copy.refused_since != math.inf:
                copy.end_refusal_if_heard(self._runner.runtime.now())
                await self._announce(list)
            await self._apply(copy, copy.watch)
            # A watch that has had a stream retries a refused certificate for ever; a new call reports it.
            patience = SILENCE_SECONDS + 2 * self._runner.core.policy.attempt_timeout_seconds
            await copy.watch.step(self._runner.runtime.now() + patience)
            if self._runner.closing.is_set:  # Twisted continues here before the flag's other callbacks have run
                self.stop()

    async def _apply(self, copy: _Copy, watch: WatchProgram) -> None:
        """Apply all events that have arrived. They are those of whole revisions."""
        revision = watch.revision or 0
        events = list(watch.at_hand)
        watch.at_hand.clear()
        if revision == copy.revision and not events:
            return
        self._before_events(events)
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
        if events:
            self._edition = object()
        await self._announce(lambda: events)

    async def _derive(self, records: Mapping[str, Record], revision: int, reads: Reads) -> Any:
        """For a subclass: return the argument of :meth:`_before_copy` for a new copy, which may never be shown."""

    def _before_copy(self, derived: Any) -> None:
        """For a subclass: readers are about to see another copy of the cluster's keys."""

    def _before_events(self, events: Iterable[Event]) -> None:
        """For a subclass: readers are about to see these changes."""

    async def _announce(self, make_events: Callable[[], list[Event]]) -> None:
        """Wake the callers of :meth:`wait_for`, and call the callbacks if there are events."""
        moved, self._moved = self._moved, Flag()
        moved.set()
        if not self._callbacks or not (events := tuple(make_events())):
            return
        for callback in list(self._callbacks.values()):
            try:
                await self._runner.runtime.call_back(partial(callback, events))
            except Exception as error:  # it must not affect the others, nor the cache
                if isinstance(error, ClientClosed) and self._runner.closing.is_set:
                    return
                self._runner.reporter.callback_failed(f"a callback of {self._what}", error)

    async def _cluster_id(self, stop: Flag) -> str:
        with suppress(Forbidden, Unauthenticated, NotFound):  # without the right `monitor`, or behind a proxy
            return (await self._runner.call(operations.status(), timeout_seconds=self._timeout, stop=stop)).cluster_id
        return ""


def _fallback_records(prefix: str, values: Mapping[str, str | bytes]) -> dict[str, Record]:
    """Return records for the values of a program; their revisions are 0."""
    if not isinstance(values, Mapping):
        raise TypeError(f"fallback must be a mapping, not {type(values).__name__}")
    records = {}
    for name, value in values.items():
        key = decode_key(key_bytes(prefix + text_key(name), "fallback"))
        if not isinstance(value, str | bytes):
            raise TypeError(f"fallback[{name!r}] must be str or bytes, not {type(value).__name__}")
        records[key] = Record(key=key, value=value_bytes(value), create_revision=0, mod_revision=0, version=0)
    return records


def _is_same(before: Record | None, after: Record) -> bool:
    """Return whether a key is unchanged. A record of the fallback has only a value to compare."""
    return before == after or (before is not None and before.mod_revision == 0 and before.value == after.value)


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
        if not _is_same(before.get(key), record)
    ]
    events[-1:] = [replace(event, is_last=True) for event in events[-1:]]
    return events
