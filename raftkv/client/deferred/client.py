"""``KVClient`` for Twisted, and the objects that it returns."""

import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterable
from datetime import time, timedelta
from functools import partial
from random import Random
from types import TracebackType
from typing import Any, Concatenate, Protocol, Self, overload

from twisted.internet.defer import Deferred

from raftkv.client.api.calls import Calls
from raftkv.client.api.handles import (
    CacheHandle,
    CallsHandle,
    CandidateHandle,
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
    make_runner,
    returns,
)
from raftkv.client.api.shared_docs import CLIENT, EVERY, LEAD, RUN, SHARE, with_doc
from raftkv.client.deferred.fenced_callbacks import in_present_scopes
from raftkv.client.deferred.http_transport import Requester
from raftkv.client.deferred.runtime import TwistedRuntime, write_to_twisted
from raftkv.client.fences.fencing import SCOPES
from raftkv.client.host.call_hook import OnCall, hooked
from raftkv.client.host.reactors import without_global
from raftkv.client.model import Event, FenceLike, Leader, LeaseInfo, LockInfo, Page
from raftkv.client.recipes.cache_program import CacheProgram
from raftkv.client.recipes.iteration import Iteration
from raftkv.client.recipes.lead_program import CandidateProgram, LeadProgram
from raftkv.client.recipes.lease_program import LeaseProgram, RegistrationProgram
from raftkv.client.recipes.lock_program import ElectionProgram, LockProgram, ObserveProgram
from raftkv.client.recipes.settings_program import SettingsProgram
from raftkv.client.recipes.watch_program import WatchProgram
from raftkv.client.results import Record
from raftkv.client.routing.client_credentials import ClientCredentials, SecretSource
from raftkv.client.routing.discovered_route import Discovery, client_source
from raftkv.common.tls import ClientTls, FilePath


def deferred[**P, T](
    method: Callable[Concatenate[Any, P], Awaitable[T]],
) -> Method[P, Deferred[T]]:
    """Make a method that runs a coroutine of the object's program, and returns a Deferred."""

    async def run(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        # The reference to `self` keeps the object open until the end: it is closed when it is garbage collected.
        return await hooked(self, method.__name__, method)(self._use(), *args, **kwargs)

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Deferred[T]:
        running = Deferred.fromCoroutine(run(self, *args, **kwargs))
        return in_present_scopes(running) if SCOPES.get() else running

    return documented(call, method, "Deferred[{}]")


class _SelfMethod[**P](Protocol):
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Any: ...
    @overload
    def __get__[S](self, instance: None, owner: type[S], /) -> Callable[Concatenate[S, P], Deferred[S]]: ...
    @overload
    def __get__[S](self, instance: S, owner: type | None = None, /) -> Callable[P, Deferred[S]]: ...


def deferred_self[**P](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, object]],
) -> _SelfMethod[P]:
    """Make a method that runs a coroutine of the object's program; its Deferred fires with the object."""

    def call(self: Handle[Any], /, *args: P.args, **kwargs: P.kwargs) -> Deferred[Any]:
        running = Deferred.fromCoroutine(hooked(self, method.__name__, method)(self._use(), *args, **kwargs))
        return (in_present_scopes(running) if SCOPES.get() else running).addCallback(lambda _: self)

    return documented(call, method, "Deferred[Self]")


class _Iterator[T]:
    _runner: Any
    _use: Callable[[], Any]

    def __aiter__(self) -> AsyncIterator[T]:
        return self

    def __anext__(self) -> Deferred[T]:
        return Deferred.fromCoroutine(self._next())

    async def _next(self) -> T:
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

    ready = deferred(WatchProgram.ready)
    next_batch = deferred(WatchProgram.next_batch)
    next_revision = deferred(WatchProgram.next_revision)
    __aenter__ = deferred_self(WatchProgram.ready)
    __aexit__ = deferred(WatchProgram.leave)


class Cache(CacheHandle):
    """A local copy of all keys with a prefix, which is kept current during an ``async with`` block.

    It also ends with :meth:`close`, or when it is garbage collected and has no callback.
    """

    start = deferred_self(CacheProgram.start)
    close = deferred(CacheProgram.close)
    wait_for = deferred(CacheProgram.wait_for)
    wait_for_change = deferred(CacheProgram.wait_for_change)
    __aenter__ = deferred_self(CacheProgram.start)
    __aexit__ = deferred(CacheProgram.leave)


class LiveSettings[T](SettingsHandle[T]):
    """Typed settings, which are kept current during an ``async with`` block, or after :meth:`start`.

    They end like a :class:`Cache`, and behave like one in the child of a fork.
    """

    start = deferred_self(SettingsProgram.start)
    close = deferred(SettingsProgram.close)
    wait_for = deferred(SettingsProgram.wait_for)
    __aenter__ = deferred_self(SettingsProgram.start)
    __aexit__ = deferred(SettingsProgram.leave)


class Lease(LeaseHandle):
    """A lease that is kept alive during an ``async with`` block, and revoked at its end.

    Calls that take a lease also accept this object.
    """

    start = deferred_self(LeaseProgram.start)
    revoke = deferred(LeaseProgram.revoke)
    when_lost = deferred(LeaseProgram.when_lost)
    __aenter__ = deferred_self(LeaseProgram.enter)
    __aexit__ = deferred(LeaseProgram.leave)


class Registration(Handle[RegistrationProgram]):
    """A key that exists during an ``async with`` block, or from :meth:`start` to :meth:`stop`."""

    start = deferred_self(RegistrationProgram.start)
    set = deferred(RegistrationProgram.set)
    stop = deferred(RegistrationProgram.stop)
    __aenter__ = deferred_self(RegistrationProgram.enter)
    __aexit__ = deferred(RegistrationProgram.leave)


class _Block(LockHandle):
    """The ``with`` block of a lock or a leadership, which fences the writes within it."""

    _enter = deferred_self(LockProgram.enter)
    _leave = deferred(LockProgram.leave)

    def __aenter__(self) -> Deferred[Self]:
        scope = self._new_scope()
        scope.enter()  # now, since the acquisition ends in another context
        return self._enter(scope)

    def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Deferred[None]:
        self._exit_scope()
        return self._leave(kind, error, traceback)


class Lock(_Block):
    """A lock, or a slot of a semaphore, that is held during an ``async with`` block."""

    acquire = deferred_self(LockProgram.acquire)
    release = deferred(LockProgram.release)
    when_lost = deferred(LockProgram.when_lost)


class Leadership(LeadershipHandle, _Block):
    """The leadership of an election, held during an ``async with`` block."""

    campaign = deferred_self(LockProgram.acquire)
    proclaim = deferred(LockProgram.proclaim)
    resign = deferred(LockProgram.release)
    wait_for_stop = deferred(LockProgram.wait_for_stop)
    when_lost = deferred(LockProgram.when_lost)


class Leaders(ClosingHandle[ObserveProgram], _Iterator[Leader | None]):
    """An iterator over the leaders of an election, starting with the current one; ``None`` while there is none."""


class Candidate(CandidateHandle):
    """Campaigns in the background during an ``async with`` block, and runs a function whenever it is elected."""

    start = deferred_self(CandidateProgram.start)
    stop = deferred(CandidateProgram.stop)
    __aenter__ = deferred_self(CandidateProgram.start)
    __aexit__ = deferred(CandidateProgram.leave)


class Election(ElectionHandle):
    """An election, in which one candidate leads at a time."""

    _leadership_class = Leadership

    campaign = returns(Leadership, ElectionProgram.campaign)
    info = deferred(ElectionProgram.info)
    observe = returns(Leaders, ElectionProgram.observe)

    @with_doc(LEAD)
    def lead[T](
        self,
        work: Callable[[Leadership], Awaitable[T]],
        value: str | bytes | None = None,
        *,
        ttl: float = 10.0,
        label: str | None = None,
        timeout: float | None = None,
    ) -> Deferred[T]:
        """Run ``work`` as the leader: wait to be elected, run it, resign.

        If the leadership is lost, the work is cancelled, and started again after the next election. Cancelling
        this call cancels the work, waits up to ten seconds for its end, and resigns.

        It also runs again, after a pause, if it raises an error that time or an operator can end, such as
        ``RequestTimeout``, ``DiskFull`` or ``Forbidden``. The campaign outlasts these too, except wrong credentials at
        the start.

        For the rare cases, see the end of ``help(Election.lead)``.

        :param work: called with the leadership.
        :param value: the value to publish; ``None``: the name of this host.
        :param ttl: as for :meth:`campaign`; likewise ``label`` and ``timeout``.
        """
        program: LeadProgram[T] = self._lead(work, value, ttl=ttl, label=label, timeout=timeout)
        # The job's last step can end it, and must not pass its fence on.
        return in_present_scopes(Deferred.fromCoroutine(self._runner.runtime.cancellable(program.lead)))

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

        :param work: called with the leadership, and cancelled as in :meth:`lead`.
        :param value: the value to publish; ``None``: the name of this host.
        :param ttl: as for :meth:`campaign`; likewise ``label`` and ``timeout``.
        """
        return Candidate(self._runner, self._run(work, value, ttl=ttl, label=label, timeout=timeout))

    @with_doc(EVERY)
    def every(
        self, period: float | timedelta, job: Callable[[Leadership], object], *, at: time | None = None
    ) -> Candidate:
        """Run ``job`` once in each period among all candidates, during an ``async with`` block.

        Without a block, call ``start()`` of the result, and later ``stop()``. The first run is in the period after the
        first start. A job that raises is logged, and not repeated. If its process dies or its leadership ends, the next
        leader repeats it. The key with the election's name has the schedule's state, and ``NAME.last-run`` a report.

        For the rare cases, see the end of ``help(Election.every)``.

        :param period: in seconds, at least 1. Periods count from 1970 in UTC.
        :param job: called with the leadership; it can return a Deferred or a coroutine. A stop cancels it, and the next
            leader repeats it.
        :param at: the time of day, for a period of one day; in UTC unless it has a ``tzinfo``.
        """
        return Candidate(self._runner, self._run(self._periodic(period, job, at), None, "every"), "every")


@with_doc(CLIENT)
class KVClient(CallsHandle):
    """A client for Twisted. ``async with`` closes it.

    A call that sends a request returns a :class:`~twisted.internet.defer.Deferred`. Calls such as :meth:`lock`,
    :meth:`register`, :meth:`cache`, :meth:`watch` and :meth:`range` send nothing and return an object. With
    ``inlineCallbacks``, yield the result of its method, as in ``yield client.lock("a").acquire()``.

    Calls fail with a :class:`raftkv.errors.RaftKVError`, whose ``outcome`` says whether a write may have been applied.
    If a Deferred is cancelled, the connection of its call is closed; a write that was already sent may have been
    applied, or may still be.

    For forks and other rare cases, see the end of ``help(KVClient)``.

    :param addresses: the nodes' URLs: a string such as ``"http://localhost:8080"``, several separated by commas,
        several strings, or a list. A URL can end with ``/ns/NAME``; ``"unix:PATH"`` is the control socket of a node.
    :param discover: a source of addresses, such as ``"dns:kv.example"``. It is asked again when an address fails.
    :param reactor: ``None``: the global reactor.
    :param timeout: seconds for a whole call, including retries; at most 600. ``None`` means 600.
    :param attempt_timeout: seconds for one attempt. It should be longer than the nodes' ``limits.leaderWait``,
        otherwise a call ends without a response while there is no leader. An attempt ends earlier if it has lasted a
        second and another node names a new leader.
    :param connect_timeout: seconds to open a connection, and again for its TLS handshake. A handshake that is repeated
        after a time-out gets up to eight times as long, which extends its attempt, but not ``timeout``.
    :param max_connections: the maximum number of concurrent requests; other calls wait, within ``timeout``. Beyond
        eight, calls for single keys share requests. Watches and requests for locks have additional connections.
    :param follow_leader: whether to use the advertised addresses of the leader and the other members too.
    :param tls: a context for ``https`` addresses, instead of ``ca``, ``cert`` and ``key``.
    :param ca: a file with the certificate authorities to trust; ``None``: those of the system.
    :param cert: a file with the client's certificate, and its key unless that is in the file ``key``.
    :param user: log in with ``password``, which can be a function, at the first call and whenever the login has ended.
    :param token: a token, or a function that returns one and is called again after it was refused.
    :param namespace: of all keys, leases and locks.
    :param lock: a lock that must still be held for each write of keys, as if its block surrounded them all.
    :param label: names this program as the holder of its locks; ``""``: no label; ``None``: host and process id.
    :param on_call: called with a :class:`~raftkv.client.CallReport` at the end of each call, in the caller's context.
    :param treq_client: a treq client to send requests with, such as :class:`treq.testing.StubTreq` in tests.
    :param random: for the back-off.
    :param entropy: returns random bytes for the client ID, by which the servers recognise repeated writes.
    :raises ValueError: an address, a file or another argument is invalid.
    """

    _runtime_class = TwistedRuntime

    def __init__(
        self,
        addresses: str | Iterable[str] = (),
        *more_addresses: str,
        discover: str | Discovery | None = None,
        reactor: Any = None,
        timeout: float | None = 10.0,
        attempt_timeout: float | None = 4.0,
        connect_timeout: float | None = 1.0,
        max_connections: int = 64,
        follow_leader: bool = True,
        tls: ssl.SSLContext | None = None,
        treq_client: Requester | None = None,
        ca: FilePath | None = None,
        cert: FilePath | None = None,
        key: FilePath | None = None,
        user: str | None = None,
        password: SecretSource | None = None,
        token: SecretSource | None = None,
        namespace: str | None = None,
        lock: FenceLike | None = None,
        label: str | None = None,
        on_call: OnCall | None = None,
        random: Random | None = None,
        entropy: Callable[[int], bytes] = os.urandom,
    ) -> None:
        client_tls = ClientTls(tls, ca=ca, cert=cert, key=key)
        runner = make_runner(
            partial(
                self._runtime_class,
                without_global(reactor),
                requester=treq_client,
                tls=client_tls,
            ),
            addresses,
            *more_addresses,
            source=client_source(discover, has_tls=bool(tls or ca or cert), ca=ca, cert=cert, key=key),
            timeout=timeout,
            attempt_timeout=attempt_timeout,
            connect_timeout=connect_timeout,
            max_connections=max_connections,
            follow_leader=follow_leader and treq_client is None,  # only our own pool verifies its connections
            credentials=ClientCredentials(user=user, password=password, token=token, namespace=namespace),
            on_call=on_call,
            random=random,
            entropy=entropy,
            clock=None if without_global(reactor) is None else reactor.seconds,
            transport=(self._runtime_class, client_tls) if treq_client is None else None,
            write=write_to_twisted,
        )
        super().__init__(runner, Calls(runner, lock=lock, label=label))

    get = deferred(Calls.get)
    get_bytes = deferred(Calls.get_bytes)
    get_record = deferred(Calls.get_record)
    set = deferred(Calls.set)
    delete = deferred(Calls.delete)
    increment = deferred(Calls.increment)
    update = deferred(Calls.update)
    update_many = deferred(Calls.update_many)
    transaction = deferred(Calls.transaction)
    compact = deferred(Calls.compact)
    watch = returns(Watch, Calls.watch)
    cache = returns(Cache, Calls.cache)

    def settings[T](
        self, prefix: str | bytes, model: type[T], *, start_within: float | None = 2.0, fallback: T | None = None
    ) -> LiveSettings[T]:
        program = self._program.settings(prefix, model, start_within=start_within, fallback=fallback)
        return LiveSettings(self._runner, program)

    settings.__doc__ = CallsHandle.settings.__doc__  # for functools.wraps, which sees no inherited text

    range = returns(Items[Record], Calls.range)
    keys = returns(Items[str], Calls.keys)
    pages = returns(Pages, Calls.pages)
    page = deferred(Calls.page)
    count = deferred(Calls.count)
    delete_prefix = deferred(Calls.delete_prefix)
    delete_range = deferred(Calls.delete_range)

    get_many = deferred(Calls.get_many)
    put_many = deferred(Calls.put_many)
    export_lines = returns(Items[str], Calls.export_lines)
    import_lines = deferred(Calls.import_lines)

    lease = returns(Lease, Calls.lease)
    register = returns(Registration, Calls.register)
    register_service = returns(Registration, Calls.register_service)
    grant_lease = deferred(Calls.grant_lease)
    keep_alive = deferred(Calls.keep_alive)
    revoke_lease = deferred(Calls.revoke_lease)
    lease_info = deferred(Calls.lease_info)
    leases = returns(Items[LeaseInfo], Calls.leases)

    lock = returns(Lock, Calls.lock)
    semaphore = returns(Lock, Calls.semaphore)
    lock_info = deferred(Calls.lock_info)
    semaphore_info = deferred(Calls.semaphore_info)
    locks = returns(Items[LockInfo], Calls.locks)
    unlock = deferred(Calls.unlock)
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
        :param work: called with a partition and its leadership, and cancelled when the partition moves. It returns
            a Deferred or a coroutine.
        :param ttl: seconds after which the partitions move if this process dies.
        :param label: names the worker, as for a lock.
        :param timeout: seconds for each claim and release of a partition; ``None``: the client's.
        """
        program = self._share(prefix, partitions, work, leadership=Leadership, ttl=ttl, label=label, timeout=timeout)
        return Candidate(self._runner, program, "share")

    status = deferred(Calls.status)
    cluster = deferred(Calls.cluster)
    change_members = deferred(Calls.change_members)
    transfer_leadership = deferred(Calls.transfer_leadership)
    request = deferred(Calls.request)
    close = deferred(Calls.close)

    async def __aenter__(self) -> KVClient:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()
