"""``KVClient`` that blocks, and the objects that it returns."""

import atexit
import inspect
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator
from contextvars import copy_context
from datetime import time, timedelta
from functools import partial
from types import TracebackType
from typing import Any, Concatenate, Protocol, Self, overload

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
from raftkv.client.recipes.lease_program import LeaseProgram, RegistrationProgram
from raftkv.client.recipes.lock_program import ElectionProgram, LockProgram, ObserveProgram
from raftkv.client.recipes.settings_program import SettingsProgram
from raftkv.client.recipes.watch_program import WatchProgram
from raftkv.client.results import Record
from raftkv.client.sync.runtime import BlockingRuntime, leave, run


def _hooked[T](handle: Any, name: str, make: Callable[[], Awaitable[T]]) -> Callable[[], Coroutine[Any, Any, T]]:
    # The hook runs before the caller has the result, so that a lock is released if a signal interrupts the hook.
    return hooked(handle, name, make, BlockingRuntime.call_in_caller)


def blocking[**P, T](
    method: Callable[Concatenate[Any, P], Awaitable[T]],
) -> Method[P, T]:
    """Make a method that runs a coroutine of the object's program to its end."""

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        context = copy_context()  # shows update() whether it is nested
        program = self._use()

        def make() -> Awaitable[T]:
            return context.run(method, program, *args, **kwargs)

        runner = self._runner
        return run(runner, make if runner.reporter.on_call is None else _hooked(self, method.__name__, make))

    return documented(call, method, "{}")


class _SelfMethod[**P](Protocol):
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Any: ...
    @overload
    def __get__[S](self, instance: None, owner: type[S], /) -> Callable[Concatenate[S, P], S]: ...
    @overload
    def __get__[S](self, instance: S, owner: type | None = None, /) -> Callable[P, S]: ...


def blocking_self[**P](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, object]],
) -> _SelfMethod[P]:
    """Make a method that runs a coroutine of the object's program to its end, and returns the object."""

    def call(self: Handle[Any], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        program = self._use()
        run(self._runner, _hooked(self, method.__name__, lambda: method(program, *args, **kwargs)))
        return self

    return documented(call, method, "Self")


def blocking_enter[S](method: Callable[[Any], Coroutine[Any, Any, object]]) -> Callable[[S], S]:
    """Make ``__enter__``, with a type from which pyright infers the result of an exit stack."""
    return blocking_self(method)  # type: ignore[return-value]  # it is a function


def blocking_end[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Method[P, T]:
    """Make a method for the end of a ``with`` block, whose coroutine runs even if its caller is interrupted first."""

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return leave(
            self._runner,
            lambda: method(self._program, *args, **kwargs),
            lambda make: _hooked(self, method.__name__, make),
        )

    return documented(call, method, "{}")


class _Iterator[T]:
    _runner: Any
    _use: Callable[[], Any]

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        program: Iteration[T] = self._use()
        while True:
            try:
                # Atomic like popleft(), but without a call after which a signal handler could raise, and lose the item.
                (item,) = map(deque.popleft, (program.at_hand,))
                return item
            except IndexError:
                fill = partial(program.exclusively, self._runner, program.fill)
            run(self._runner, _hooked(self, "next", fill))


class Items[T](Handle[Iteration[T]], _Iterator[T]):
    """An iterator whose items arrive in pages; each page is requested when it is needed."""


class Pages(Handle[Iteration[Page]], _Iterator[Page]):
    """An iterator over the pages of a range; each page is requested when it is needed."""


class Watch(WatchHandle, _Iterator[Event]):
    """An iterator over events: ``for event in watch``.

    It is closed at the end of the ``with`` block that it is used in, by :meth:`close`, or by garbage collection.
    """

    ready = blocking(WatchProgram.ready)
    next_batch = blocking(WatchProgram.next_batch)
    next_revision = blocking(WatchProgram.next_revision)
    __enter__ = blocking_enter(WatchProgram.ready)
    __exit__ = blocking_end(WatchProgram.leave)


class Cache(CacheHandle):
    """A local copy of all keys with a prefix, which is kept current during a ``with`` block.

    It also ends with :meth:`close`, or when it is garbage collected and has no callback. In the child of a fork, the
    first read fills it again, and so can wait and fail like :meth:`start`.
    """

    def __init__(self, runner: Any, program: CacheProgram) -> None:
        super().__init__(runner, program)
        program.run_blocking = partial(run, runner)

    start = blocking_self(CacheProgram.start)
    close = blocking(CacheProgram.close)
    wait_for = blocking(CacheProgram.wait_for)
    wait_for_change = blocking(CacheProgram.wait_for_change)
    __enter__ = blocking_enter(CacheProgram.start)
    __exit__ = blocking_end(CacheProgram.leave)


class LiveSettings[T](SettingsHandle[T]):
    """Typed settings, which are kept current during a ``with`` block, or after :meth:`start`.

    They end like a :class:`Cache`, and behave like one in the child of a fork.
    """

    def __init__(self, runner: Any, program: SettingsProgram[T]) -> None:
        super().__init__(runner, program)
        program.run_blocking = partial(run, runner)

    start = blocking_self(SettingsProgram.start)
    close = blocking(SettingsProgram.close)
    wait_for = blocking(SettingsProgram.wait_for)
    __enter__ = blocking_enter(SettingsProgram.start)
    __exit__ = blocking_end(SettingsProgram.leave)


class Lease(LeaseHandle):
    """A lease that is kept alive during a ``with`` block, and revoked at its end.

    Calls that take a lease also accept this object.
    """

    start = blocking_self(LeaseProgram.start)
    revoke = blocking(LeaseProgram.revoke)
    when_lost = blocking(LeaseProgram.when_lost)
    __enter__ = blocking_enter(LeaseProgram.enter)
    __exit__ = blocking_end(LeaseProgram.leave)


class Registration(Handle[RegistrationProgram]):
    """A key that exists during a ``with`` block, or from :meth:`start` to :meth:`stop`."""

    start = blocking_self(RegistrationProgram.start)
    set = blocking(RegistrationProgram.set)
    stop = blocking(RegistrationProgram.stop)
    __enter__ = blocking_enter(RegistrationProgram.enter)
    __exit__ = blocking_end(RegistrationProgram.leave)


class _Block(LockHandle):
    """The ``with`` block of a lock or a leadership, which fences the writes within it."""

    _enter = blocking_self(LockProgram.enter)

    def __enter__(self) -> Self:
        scope = self._new_scope()
        try:
            scope.enter()  # first, since no exception may come between the acquisition and the block
            return self._enter(scope)
        except BaseException:
            scope.abandon()
            scope.exit()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        runner, program, scope = self._runner, self._program, self._program.scope
        try:
            # No call before this one, since an exception in it would leave the lock held.
            leave(runner, lambda: program.leave(kind, error, traceback), lambda make: _hooked(self, "leave", make))
        finally:
            self._exit_scope(scope)


class Lock(_Block):
    """A lock, or a slot of a semaphore, that is held during a ``with`` block."""

    acquire = blocking_self(LockProgram.acquire)
    release = blocking(LockProgram.release)
    when_lost = blocking(LockProgram.when_lost)


class Leadership(LeadershipHandle, _Block):
    """The leadership of an election, held during a ``with`` block."""

    campaign = blocking_self(LockProgram.acquire)
    proclaim = blocking(LockProgram.proclaim)
    resign = blocking(LockProgram.release)
    wait_for_stop = blocking(LockProgram.wait_for_stop)
    when_lost = blocking(LockProgram.when_lost)


class Leaders(ClosingHandle[ObserveProgram], _Iterator[Leader | None]):
    """An iterator over the leaders of an election, starting with the current one; ``None`` while there is none."""


class Candidate(CandidateHandle):
    """Campaigns in the background during a ``with`` block, and runs a function whenever it is elected."""

    def start(self) -> Self:
        """Begin to campaign in the background, until :meth:`stop` or Python's exit. This does not wait for the cluster.

        :raises raftkv.errors.Conflict: it runs in this process already.
        """
        program = self._use()
        atexit.register(self.stop)
        run(self._runner, program.start)
        return self

    def stop(self) -> None:
        """Stop the function, wait for it, and resign. This does nothing unless the candidate runs in this process."""
        program = self._use()
        if program.is_own_thread:
            run(self._runner, program.ask_to_stop)
        else:
            atexit.unregister(self.stop)
            leave(self._runner, program.stop, lambda make: make)

    __enter__ = start

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()


class Election(ElectionHandle):
    """An election, in which one candidate leads at a time."""

    _leadership_class = Leadership

    campaign = returns(Leadership, ElectionProgram.campaign)
    info = blocking(ElectionProgram.info)
    observe = returns(Leaders, ElectionProgram.observe)

    @with_doc(LEAD)
    def lead[T](
        self,
        work: Callable[[Leadership], T],
        value: str | bytes | None = None,
        *,
        ttl: float = 10.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> T:
        """Run ``work`` as the leader: wait to be elected, run it, resign.

        If the leadership was lost when ``work`` returns, it runs again after the next election. It cannot be stopped
        from outside, so it should sleep with :meth:`Leadership.wait_for_stop`, and return when that is true.

        It also runs again, after a pause, if it raises an error that time or an operator can end, such as
        ``RequestTimeout``, ``DiskFull`` or ``Forbidden``. The campaign outlasts these too, except wrong credentials at
        the start. To stop it, let ``SystemExit`` or ``KeyboardInterrupt`` propagate out of ``work``.

        For the rare cases, see the end of ``help(Election.lead)``.

        :param work: called with the leadership.
        :param value: the value to publish; ``None``: the name of this host.
        :param ttl: as for :meth:`campaign`; likewise ``label`` and ``timeout``.
        """
        return run(self._runner, self._lead(work, value, ttl=ttl, label=label, timeout=timeout).lead)

    @with_doc(RUN)
    def run(
        self,
        work: Callable[[Leadership], object],
        value: str | bytes | None = None,
        *,
        ttl: float = 10.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> Candidate:
        """Run ``work`` in the background whenever this process leads, during a ``with`` block.

        Without a block, call ``start()`` of the result, and later ``stop()``. If ``work`` fails or returns before it
        should stop, the client logs that, resigns, and campaigns again after a pause.

        For the rare cases, see the end of ``help(Election.run)``.

        :param work: called with the leadership, in a thread of its own. It has to return when
            :meth:`Leadership.wait_for_stop` returns true. A stop waits for it without a limit.
        :param value: the value to publish; ``None``: the name of this host.
        :param ttl: as for :meth:`campaign`; likewise ``label`` and ``timeout``.
        """
        return Candidate(self._runner, self._run(work, value, ttl=ttl, label=label, timeout=timeout))

    @with_doc(EVERY)
    def every(
        self, period: float | timedelta, job: Callable[[Leadership], object], *, at: time | None = None
    ) -> Candidate:
        """Run ``job`` once in each period among all candidates, during a ``with`` block.

        Without a block, call ``start()`` of the result, and later ``stop()``. The first run is in the period after the
        first start. A job that raises is logged, and not repeated. If its process dies or its leadership ends, the next
        leader repeats it. The key with the election's name has the schedule's state, and ``NAME.last-run`` a report.

        To end a long job early, check ``leadership.wait_for_stop(0)``, and call ``leadership.resign()`` before you
        return. The next leader then repeats it.

        For the rare cases, see the end of ``help(Election.every)``.

        :param period: in seconds, at least 1. Periods count from 1970 in UTC.
        :param job: called with the leadership, in a thread of its own. A stop waits for it, and the run counts unless
            the job resigns. Django's database connections of that thread are closed after each run; those of requests
            and other threads stay open. So a cursor, a ``QuerySet.iterator()`` or a temporary table lasts for one run.
        :param at: the time of day, for a period of one day; in UTC unless it has a ``tzinfo``.
        """
        if inspect.iscoroutinefunction(job):
            raise TypeError(f"job: {job!r} is async; write 'def', or use the client for asyncio or Twisted")
        runner, serve = self._runner, self._periodic(period, job, at, has_thread=True)
        program = self._run(lambda leadership: run(runner, partial(serve, leadership)), None, "every")
        return Candidate(runner, program, "every")


@with_doc(CLIENT)
class KVClient(ClientHandle):
    """A client whose methods block until they have the result. ``with`` closes it.

    Calls raise a :class:`raftkv.errors.RaftKVError`, whose ``outcome`` says whether a write may have been applied. Any
    number of threads may use a client at the same time. It has one thread of its own, which runs the calls.

    To end a waiting call from another thread, use ``watch.close()`` or :meth:`close`. A signal handler may raise an
    exception during any call, as Ctrl-C does; the call is then cancelled.

    For forks and other rare cases, see the end of ``help(KVClient)``.

    The parameters are those of :class:`raftkv.client.KVClient`, except ``reactor`` and ``treq_client``.
    """

    _runtime_class = BlockingRuntime

    get = blocking(Calls.get)
    get_bytes = blocking(Calls.get_bytes)
    get_record = blocking(Calls.get_record)
    set = blocking(Calls.set)
    delete = blocking(Calls.delete)
    increment = blocking(Calls.increment)
    update = blocking(Calls.update)
    update_many = blocking(Calls.update_many)
    transaction = blocking(Calls.transaction)
    compact = blocking(Calls.compact)
    watch = returns(Watch, Calls.watch)
    cache = returns(Cache, Calls.cache)

    def settings[T](
        self, prefix: str | bytes, model: type[T], *, start_within: float | None = 2.0, fallback: T | None = None
    ) -> LiveSettings[T]:
        program = self._program.settings(prefix, model, start_within=start_within, fallback=fallback)
        return LiveSettings(self._runner, program)

    settings.__doc__ = ClientHandle.settings.__doc__  # for functools.wraps, which sees no inherited text

    range = returns(Items[Record], Calls.range)
    _sized_pages = returns(Pages, Calls._sized_pages)  # for the commands
    keys = returns(Items[str], Calls.keys)
    pages = returns(Pages, Calls.pages)
    page = blocking(Calls.page)
    count = blocking(Calls.count)
    delete_prefix = blocking(Calls.delete_prefix)
    delete_range = blocking(Calls.delete_range)

    get_many = blocking(Calls.get_many)
    put_many = blocking(Calls.put_many)
    export_lines = returns(Items[str], Calls.export_lines)
    import_lines = blocking(Calls.import_lines)

    lease = returns(Lease, Calls.lease)
    register = returns(Registration, Calls.register)
    register_service = returns(Registration, Calls.register_service)
    grant_lease = blocking(Calls.grant_lease)
    keep_alive = blocking(Calls.keep_alive)
    revoke_lease = blocking(Calls.revoke_lease)
    lease_info = blocking(Calls.lease_info)
    leases = returns(Items[LeaseInfo], Calls.leases)

    lock = returns(Lock, Calls.lock)
    semaphore = returns(Lock, Calls.semaphore)
    lock_info = blocking(Calls.lock_info)
    semaphore_info = blocking(Calls.semaphore_info)
    locks = returns(Items[LockInfo], Calls.locks)
    unlock = blocking(Calls.unlock)
    election = returns(Election, Calls.election)

    @overload
    def share(
        self,
        prefix: str | bytes,
        partitions: int,
        work: Callable[[int, Leadership], object],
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
        work: Callable[[str, Leadership], object],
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
        work: Callable[[Any, Leadership], object],
        *,
        ttl: float = 10.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> Candidate:
        """Divide partitions among the workers that call this with the same prefix, during a ``with`` block.

        Without a block, call ``start()`` of the result, and later ``stop()``. The function runs once for each of this
        worker's partitions, and its writes are fenced. If it fails or returns, it is started again after a pause.

        For the rare cases, see the end of ``help(KVClient.share)``.

        :param prefix: such as ``"shop/orders/"``. Each partition is the election with this prefix and its name.
        :param partitions: their number, or their names; at most 4,096.
        :param work: called with a partition and its leadership, in a thread of its own. It has to return when
            :meth:`Leadership.wait_for_stop` returns true.
        :param ttl: seconds after which the partitions move if this process dies.
        :param label: names the worker, as for a lock.
        :param timeout: seconds for each claim and release of a partition; ``None``: the client's.
        """
        program = self._share(prefix, partitions, work, leadership=Leadership, ttl=ttl, label=label, timeout=timeout)
        return Candidate(self._runner, program, "share")

    status = blocking(Calls.status)
    cluster = blocking(Calls.cluster)
    change_members = blocking(Calls.change_members)
    transfer_leadership = blocking(Calls.transfer_leadership)
    request = blocking(Calls.request)
    close = blocking(Calls.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
