"""``KVClient`` for asyncio, and the objects that it returns."""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine
from datetime import time, timedelta
from types import CoroutineType, FunctionType, MethodType, TracebackType
from typing import Any, Concatenate, Final, Protocol, Self, overload

from raftkv.client.aio.runtime import AsyncioRuntime
from raftkv.client.api.calls import Calls
from raftkv.client.api.handles import (
    CacheHandle,
    CandidateHandle,
    ClientHandle,
    ClosingHandle,
    ElectionHandle,
    Handle,
    LeadershipHandle,
    LeaseHandle,
    LockHandle,
    Method,
    SettingsHandle,
    WatchHandle,
    documented,
    returns,
)
from raftkv.client.api.shared_docs import CLIENT, EVERY, LEAD, RUN, SHARE, with_doc
from raftkv.client.host.call_hook import hooked
from raftkv.client.model import Event, Leader, LeaseInfo, LockInfo, Page
from raftkv.client.recipes.cache_program import CacheProgram
from raftkv.client.recipes.iteration import Iteration
from raftkv.client.recipes.lead_program import CandidateProgram, LeadProgram
from raftkv.client.recipes.lease_program import LeaseProgram, RegistrationProgram
from raftkv.client.recipes.lock_program import ElectionProgram, LockProgram, ObserveProgram
from raftkv.client.recipes.settings_program import SettingsProgram
from raftkv.client.recipes.watch_program import WatchProgram
from raftkv.client.results import Record
from raftkv.client.sending.reporting import write_to_logging

_PLAIN_FUNCTION: Final = (
    "{verb}() got {what}, which is not a coroutine function, and calls it in the event loop. If it blocks, the whole "
    "loop stops and the leadership expires. Write 'async def', or use raftkv.client.sync.KVClient for a blocking job"
)


def coroutine[**P, T](
    method: Callable[Concatenate[Any, P], Awaitable[T]],
) -> Method[P, CoroutineType[Any, Any, T]]:
    """Make a method that runs a coroutine of the object's program."""

    async def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await hooked(self, method.__name__, method)(self._use(), *args, **kwargs)

    return documented(call, method, "{}")  # type: ignore[arg-type]  # mypy has no CoroutineType for async def


class _SelfMethod[**P](Protocol):
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Any: ...
    @overload
    def __get__[S](
        self, instance: None, owner: type[S], /
    ) -> Callable[Concatenate[S, P], CoroutineType[Any, Any, S]]: ...
    @overload
    def __get__[S](self, instance: S, owner: type | None = None, /) -> Callable[P, CoroutineType[Any, Any, S]]: ...


def coroutine_self[**P](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, object]],
) -> _SelfMethod[P]:
    """Make a method that runs a coroutine of the object's program, and returns the object."""

    async def call(self: Handle[Any], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        await hooked(self, method.__name__, method)(self._use(), *args, **kwargs)
        return self

    return documented(call, method, "Self")  # type: ignore[arg-type]  # as in coroutine()


def coroutine_enter[S](
    method: Callable[[Any], Coroutine[Any, Any, object]],
) -> Callable[[S], CoroutineType[Any, Any, S]]:
    """Make ``__aenter__``, with a type from which pyright infers the result of an exit stack."""
    return coroutine_self(method)  # type: ignore[return-value]  # it is a function


def _warn_if_plain(work: Callable[..., object], verb: str) -> None:
    # Lambdas, partials and other objects usually return a coroutine. isinstance() would take a mock for its spec.
    function = work.__func__ if type(work) is MethodType else work
    if type(function) is FunctionType and function.__name__ != "<lambda>":
        inner = inspect.unwrap(function, stop=inspect.iscoroutinefunction)
        if not inspect.iscoroutinefunction(inner):
            write_to_logging(_PLAIN_FUNCTION, is_warning=True, verb=verb, what=function.__qualname__)


class _Iterator[T]:
    _runner: Any
    _use: Callable[[], Any]

    def __aiter__(self) -> AsyncIterator[T]:
        return self

    async def __anext__(self) -> T:
        program: Iteration[T] = self._use()
        if program.at_hand:
            return program.at_hand.popleft()
        return await hooked(self, "next", program.exclusively)(self._runner, program.take)


class Items[T](Handle[Iteration[T]], _Iterator[T]):
    """An iterator whose items arrive in pages; each page is requested when it is needed."""


class Pages(Handle[Iteration[Page]], _Iterator[Page]):
    """An iterator over the pages of a range; each page is requested when it is needed."""


class Watch(WatchHandle, _Iterator[Event]):
    """An iterator over events: ``async for event in watch``.

    It is closed at the end of the ``async with`` block that it is used in, by :meth:`close`, or by garbage collection.
    """

    ready = coroutine(WatchProgram.ready)
    next_batch = coroutine(WatchProgram.next_batch)
    next_revision = coroutine(WatchProgram.next_revision)
    __aenter__ = coroutine_enter(WatchProgram.ready)
    __aexit__ = coroutine(WatchProgram.leave)


class Cache(CacheHandle):
    """A local copy of all keys with a prefix, which is kept current during an ``async with`` block.

    It also ends with :meth:`close`, or when it is garbage collected and has no callback.
    """

    start = coroutine_self(CacheProgram.start)
    close = coroutine(CacheProgram.close)
    wait_for = coroutine(CacheProgram.wait_for)
    wait_for_change = coroutine(CacheProgram.wait_for_change)
    __aenter__ = coroutine_enter(CacheProgram.start)
    __aexit__ = coroutine(CacheProgram.leave)


class LiveSettings[T](SettingsHandle[T]):
    """Typed settings, which are kept current during an ``async with`` block, or after :meth:`start`.

    They end like a :class:`Cache`, and behave like one in the child of a fork.
    """

    start = coroutine_self(SettingsProgram.start)
    close = coroutine(SettingsProgram.close)
    wait_for = coroutine(SettingsProgram.wait_for)
    __aenter__ = coroutine_enter(SettingsProgram.start)
    __aexit__ = coroutine(SettingsProgram.leave)


class Lease(LeaseHandle):
    """A lease that is kept alive during an ``async with`` block, and revoked at its end.

    Calls that take a lease also accept this object.
    """

    start = coroutine_self(LeaseProgram.start)
    revoke = coroutine(LeaseProgram.revoke)
    when_lost = coroutine(LeaseProgram.when_lost)
    __aenter__ = coroutine_enter(LeaseProgram.enter)
    __aexit__ = coroutine(LeaseProgram.leave)


class Registration(Handle[RegistrationProgram]):
    """A key that exists during an ``async with`` block, or from :meth:`start` to :meth:`stop`."""

    start = coroutine_self(RegistrationProgram.start)
    set = coroutine(RegistrationProgram.set)
    stop = coroutine(RegistrationProgram.stop)
    __aenter__ = coroutine_enter(RegistrationProgram.enter)
    __aexit__ = coroutine(RegistrationProgram.leave)


class _Block(LockHandle):
    """The ``with`` block of a lock or a leadership, which fences the writes within it."""

    _enter = coroutine_self(LockProgram.enter)
    _leave = coroutine(LockProgram.leave)

    async def __aenter__(self) -> Self:
        scope = self._new_scope()
        await self._enter(scope)
        scope.enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._exit_scope()
        await self._leave(kind, error, traceback)


class Lock(_Block):
    """A lock, or a slot of a semaphore, that is held during an ``async with`` block."""

    acquire = coroutine_self(LockProgram.acquire)
    release = coroutine(LockProgram.release)
    when_lost = coroutine(LockProgram.when_lost)


class Leadership(LeadershipHandle, _Block):
    """The leadership of an election, held during an ``async with`` block."""

    campaign = coroutine_self(LockProgram.acquire)
    proclaim = coroutine(LockProgram.proclaim)
    resign = coroutine(LockProgram.release)
    wait_for_stop = coroutine(LockProgram.wait_for_stop)
    when_lost = coroutine(LockProgram.when_lost)


class Leaders(ClosingHandle[ObserveProgram], _Iterator[Leader | None]):
    """An iterator over the leaders of an election, starting with the current one; ``None`` while there is none."""


class Candidate(CandidateHandle):
    """Campaigns in the background during an ``async with`` block, and runs a function whenever it is elected."""

    start = coroutine_self(CandidateProgram.start)
    stop = coroutine(CandidateProgram.stop)
    __aenter__ = coroutine_enter(CandidateProgram.start)
    __aexit__ = coroutine(CandidateProgram.leave)


class Election(ElectionHandle):
    """An election, in which one candidate leads at a time."""

    _leadership_class = Leadership

    campaign = returns(Leadership, ElectionProgram.campaign)
    info = coroutine(ElectionProgram.info)
    observe = returns(Leaders, ElectionProgram.observe)

    @with_doc(LEAD)
    async def lead[T](
        self,
        work: Callable[[Leadership], Awaitable[T]],
        value: str | bytes | None = None,
        *,
        ttl: float = 10.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> T:
        """Run ``work`` as the leader: wait to be elected, run it, resign.

        If the leadership is lost, the work is cancelled, and started again after the next election. Cancelling
        this call cancels the work, waits for its end, and resigns.

        It also runs again, after a pause, if it raises an error that time or an operator can end, such as
        ``RequestTimeout``, ``DiskFull`` or ``Forbidden``. The campaign outlasts these too, except wrong credentials at
        the start.

        For the rare cases, see the end of ``help(Election.lead)``.

        :param work: called with the leadership.
        :param value: the value to publish; ``None``: the name of this host.
        :param ttl: as for :meth:`campaign`; likewise ``label`` and ``timeout``.
        """
        program: LeadProgram[T] = self._lead(work, value, ttl=ttl, label=label, timeout=timeout)
        return await program.lead()

    @with_doc(RUN)
    def run(
        self,
        work: Callable[[Leadership], Awaitable[object]],
        value: str | bytes | None = None,
        *,
        ttl: float = 10.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> Candidate:
        """Run ``work`` in the background whenever this process leads, during an ``async with`` block.

        Without a block, call ``start()`` of the result, and later ``stop()``. If ``work`` fails or returns before it
        should stop, the client logs that, resigns, and campaigns again after a pause.

        For the rare cases, see the end of ``help(Election.run)``.

        :param work: called with the leadership, and cancelled as in :meth:`lead`. It runs in the event loop and must
            not block, so a function without ``async`` causes a warning.
        :param value: the value to publish; ``None``: the name of this host.
        :param ttl: as for :meth:`campaign`; likewise ``label`` and ``timeout``.
        """
        program = self._run(work, value, ttl=ttl, label=label, timeout=timeout)
        _warn_if_plain(work, "run")
        return Candidate(self._runner, program)

    @with_doc(EVERY)
    def every(
        self, period: float | timedelta, job: Callable[[Leadership], Awaitable[object]], *, at: time | None = None
    ) -> Candidate:
        """Run ``job`` once in each period among all candidates, during an ``async with`` block.

        Without a block, call ``start()`` of the result, and later ``stop()``. The first run is in the period after the
        first start. A job that raises is logged, and not repeated. If its process dies or its leadership ends, the next
        leader repeats it. The key with the election's name has the schedule's state, and ``NAME.last-run`` a report.

        For the rare cases, see the end of ``help(Election.every)``.

        :param period: in seconds, at least 1. Periods count from 1970 in UTC.
        :param job: called with the leadership, like the function of :meth:`run`. A stop cancels it, and the next leader
            repeats it.
        :param at: the time of day, for a period of one day; in UTC unless it has a ``tzinfo``.
        """
        program = self._run(self._periodic(period, job, at), None, "every")
        _warn_if_plain(job, "every")
        return Candidate(self._runner, program, "every")


@with_doc(CLIENT)
class KVClient(ClientHandle):
    """A client for asyncio. ``async with`` closes it.

    Calls raise a :class:`raftkv.errors.RaftKVError`, whose ``outcome`` says whether a write may have been applied. If a
    call is cancelled, its connection is closed; a write that was already sent may have been applied, or may still be.
    A client can be used in one event loop after another, but not in two at the same time. Its locks and leases end
    with the loop.

    For forks and other rare cases, see the end of ``help(KVClient)``.

    The parameters are those of :class:`raftkv.client.KVClient`, except ``reactor`` and ``treq_client``.
    """

    _runtime_class = AsyncioRuntime

    get = coroutine(Calls.get)
    get_bytes = coroutine(Calls.get_bytes)
    get_record = coroutine(Calls.get_record)
    set = coroutine(Calls.set)
    delete = coroutine(Calls.delete)
    increment = coroutine(Calls.increment)
    update = coroutine(Calls.update)
    update_many = coroutine(Calls.update_many)
    transaction = coroutine(Calls.transaction)
    compact = coroutine(Calls.compact)
    watch = returns(Watch, Calls.watch)
    cache = returns(Cache, Calls.cache)

    def settings[T](
        self, prefix: str | bytes, model: type[T], *, start_within: float | None = 2.0, fallback: T | None = None
    ) -> LiveSettings[T]:
        program = self._program.settings(prefix, model, start_within=start_within, fallback=fallback)
        return LiveSettings(self._runner, program)

    settings.__doc__ = ClientHandle.settings.__doc__  # for functools.wraps, which sees no inherited text

    range = returns(Items[Record], Calls.range)
    keys = returns(Items[str], Calls.keys)
    pages = returns(Pages, Calls.pages)
    page = coroutine(Calls.page)
    count = coroutine(Calls.count)
    delete_prefix = coroutine(Calls.delete_prefix)
    delete_range = coroutine(Calls.delete_range)

    get_many = coroutine(Calls.get_many)
    put_many = coroutine(Calls.put_many)
    export_lines = returns(Items[str], Calls.export_lines)
    import_lines = coroutine(Calls.import_lines)

    lease = returns(Lease, Calls.lease)
    register = returns(Registration, Calls.register)
    register_service = returns(Registration, Calls.register_service)
    grant_lease = coroutine(Calls.grant_lease)
    keep_alive = coroutine(Calls.keep_alive)
    revoke_lease = coroutine(Calls.revoke_lease)
    lease_info = coroutine(Calls.lease_info)
    leases = returns(Items[LeaseInfo], Calls.leases)

    lock = returns(Lock, Calls.lock)
    semaphore = returns(Lock, Calls.semaphore)
    lock_info = coroutine(Calls.lock_info)
    semaphore_info = coroutine(Calls.semaphore_info)
    locks = returns(Items[LockInfo], Calls.locks)
    unlock = coroutine(Calls.unlock)
    election = returns(Election, Calls.election)

    @overload
    def share(
        self,
        prefix: str | bytes,
        partitions: int,
        work: Callable[[int, Leadership], Awaitable[object]],
        *,
        ttl: float = 10.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> Candidate: ...
    @overload
    def share(
        self,
        prefix: str | bytes,
        partitions: Collection[str],
        work: Callable[[str, Leadership], Awaitable[object]],
        *,
        ttl: float = 10.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> Candidate: ...
    @with_doc(SHARE)
    def share(
        self,
        prefix: str | bytes,
        partitions: int | Collection[str],
        work: Callable[[Any, Leadership], Awaitable[object]],
        *,
        ttl: float = 10.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> Candidate:
        """Divide partitions among the workers that call this with the same prefix, during an ``async with`` block.

        Without a block, call ``start()`` of the result, and later ``stop()``. The function runs once for each of this
        worker's partitions, and its writes are fenced. If it fails or returns, it is started again after a pause.

        For the rare cases, see the end of ``help(KVClient.share)``.

        :param prefix: such as ``"shop/orders/"``. Each partition is the election with this prefix and its name.
        :param partitions: their number, or their names; at most 4,096.
        :param work: called with a partition and its leadership, in a task of its own, which is cancelled when the
            partition moves. It must not block the event loop.
        :param ttl: seconds after which the partitions move if this process dies.
        :param label: names the worker, as for a lock.
        :param timeout: seconds for each claim and release of a partition; ``None``: the client's.
        """
        program = self._share(prefix, partitions, work, leadership=Leadership, ttl=ttl, label=label, timeout=timeout)
        _warn_if_plain(work, "share")
        return Candidate(self._runner, program, "share")

    status = coroutine(Calls.status)
    cluster = coroutine(Calls.cluster)
    change_members = coroutine(Calls.change_members)
    transfer_leadership = coroutine(Calls.transfer_leadership)
    request = coroutine(Calls.request)
    close = coroutine(Calls.close)

    async def __aenter__(self) -> KVClient:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()
