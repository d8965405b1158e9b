"""``NativeClient`` and its methods. Each encodes a command or the arguments of a call, and decodes the result."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from random import Random, SystemRandom
from typing import Any, Final, TypeVar

from twisted.internet.defer import Deferred, fail
from twisted.internet.endpoints import HostnameEndpoint
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.python.failure import Failure

from raftkv.client.addresses import parse_rpc_addresses
from raftkv.client.calls import Calls, RangeIteration
from raftkv.client.client_credentials import ClientCredentials, FilePath, SecretSource, tls_context
from raftkv.client.deferred.client import Items, Pages
from raftkv.client.deferred.runtime import TwistedRuntime, write_to_twisted
from raftkv.client.discovered_route import ClientSource, DiscoveredRoute, Discovery, client_source
from raftkv.client.handles import returns
from raftkv.client.model import (
    Counter,
    DeletedRange,
    FenceLike,
    GrantedLease,
    LeaseInfo,
    LeaseLike,
    LeasePage,
    Page,
    RevokedLease,
    TransactionResult,
)
from raftkv.client.native import decoding, encoding
from raftkv.client.native.decoding import written
from raftkv.client.native.dispatcher import (
    Dispatcher,
    read_arguments,
    slices_of,
    slices_of_commands,
    slices_of_transactions,
)
from raftkv.client.native.leader_connector import LeaderConnector
from raftkv.client.native.pipeline import Pipeline
from raftkv.client.native.tls_endpoint import TLSEndpoint
from raftkv.client.programs.bulk_program import BulkProgram, KeysAndValues, OnProgress, Pair, parts_of_lines
from raftkv.client.programs.iteration import ItemIteration
from raftkv.client.reactors import expect_running, own_reactor, without_global
from raftkv.client.reporting import ClientCounters, Reporter
from raftkv.client.requests import Compare, Transaction, TransactionOperation
from raftkv.client.results import (
    Consistency,
    Deleted,
    Record,
    Written,
    check_consistency,
    key_bytes,
    text_bytes,
)
from raftkv.client.retry import RetryPolicy, Route, time_limit
from raftkv.client.runtime import Flag, reactor_clock
from raftkv.client.session import SESSION_WINDOW, ClientSession
from raftkv.client.validation import lease_number, positive, range_edges
from raftkv.errors import RaftKVError
from raftkv.kvstore import commands
from raftkv.protocols.rpc_port.rpc_client import RpcClientProtocol

Method = TypeVar("Method", bound=Callable[..., Any])
T = TypeVar("T")

_LEASE_KEYS: Final = 1_000  # returned by lease_info() without a limit


def like(method: Callable[..., Any]) -> Callable[[Method], Method]:
    """Give a method the documentation of the same method of ``KVClient``."""

    def decorate(own: Method) -> Method:
        own.__doc__ = method.__doc__
        return own

    return decorate


class NativeClient:
    """A client for Twisted over the RPC port, faster than ``KVClient``. Every method returns a Deferred.

    Keys, ranges, transactions and leases work as with :class:`raftkv.client.KVClient`, with the same results, errors
    and retries. Only ``KVClient`` has watches, locks, elections, leases that are kept alive, and the status of nodes
    and members. Its locks and elections can fence writes of this client.

    :param addresses: the nodes' ``rpcAddr``: a string such as ``"localhost:8081"``, several separated by commas,
        several strings, or a list.
    :param discover: a source of addresses, such as ``"dns:kv.example"``. It is asked again when an address fails.
    :param reactor: ``None``: the global reactor.
    :param timeout: seconds for a whole call, including retries; at most 600, or ``None`` for that.
    :param attempt_timeout: seconds for one attempt. It should be longer than the nodes' ``limits.leaderWait``,
        otherwise a call ends without a response while there is no leader.
    :param connect_timeout: seconds to open a connection and complete the handshake.
    :param max_outstanding: the maximum number of commands and keys in flight; others wait, within ``timeout``.
    :param follow_leader: whether to connect to a leader address that a node returns and that is not in ``addresses``.
    :param connect: makes an endpoint for a ``host:port``; ``None``: TCP.
    :param tls: ``True`` for TLS with the system's certificate authorities, or a context. ``ca`` and ``cert`` imply TLS.
    :param ca: as for :class:`raftkv.client.KVClient`; likewise ``cert``, ``key``, ``user``, ``password``, ``token``
        and ``namespace``.
    :param random: for the back-off.
    :param entropy: returns random bytes for the client ID, by which the servers recognise repeated writes.
    :raises ValueError: an address, a file or another argument is invalid.
    """

    def __init__(
        self,
        addresses: str | Iterable[str] = (),
        *more_addresses: str,
        discover: str | Discovery | None = None,
        reactor: Any = None,
        timeout: float | None = 10.0,
        attempt_timeout: float | None = 4.0,
        connect_timeout: float | None = 1.0,
        max_outstanding: int = SESSION_WINDOW,
        follow_leader: bool = True,
        connect: Callable[[str], IStreamClientEndpoint] | None = None,
        tls: ssl.SSLContext | bool | None = None,
        ca: FilePath | None = None,
        cert: FilePath | None = None,
        key: FilePath | None = None,
        user: str | None = None,
        password: SecretSource | None = None,
        token: SecretSource | None = None,
        namespace: str | None = None,
        random: Random | None = None,
        entropy: Callable[[int], bytes] = os.urandom,
    ) -> None:
        if not isinstance(max_outstanding, int) or max_outstanding < 1:
            raise ValueError(f"max_outstanding: found {max_outstanding!r}, expected at least 1")
        given = [*([addresses] if isinstance(addresses, str) else addresses), *more_addresses]
        source = client_source(discover, has_tls=bool(tls or ca or cert), ca=ca)
        if source is not None and source.uses_tls:
            tls = tls or True
        self._reporter = Reporter(write_to_twisted)
        self._runtime = partial(TwistedRuntime, without_global(reactor))  # for the waits of imports and exports
        make_pipeline = partial(
            _make_pipeline,
            parse_rpc_addresses(given) if given or source is None else (),
            source=source,
            reactor=without_global(reactor),
            policy=RetryPolicy(
                timeout_seconds=time_limit("timeout", timeout),
                attempt_timeout_seconds=time_limit("attempt_timeout", attempt_timeout),
            ),
            connect_timeout_seconds=time_limit("connect_timeout", connect_timeout),
            max_outstanding=max_outstanding,
            follow_leader=follow_leader,
            connect=connect,
            tls=tls_context(None if tls is True else tls or None, ca=ca, cert=cert, key=key) or bool(tls),
            credentials=ClientCredentials(user=user, password=password, token=token, namespace=namespace),
            random=random,
            reporter=self._reporter,
        )
        self._dispatcher = Dispatcher(make_pipeline, ClientSession(entropy=entropy))

    @property
    def counters(self) -> ClientCounters:
        """As for :class:`raftkv.client.KVClient`."""
        return self._reporter.counters

    def close(self) -> Deferred[None]:
        """Cancel pending calls and close the connection. Closing twice is allowed.

        Calls that were not sent fail with :exc:`~raftkv.client.ClientClosed`, writes that were sent with
        :exc:`raftkv.errors.OutcomeUnknown`.
        """
        return self._dispatcher.close()

    # -- one key -----------------------------------------------------------------------------------------------------

    @like(Calls.get)
    def get(
        self,
        key: str | bytes,
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> Deferred[str | None]:
        return self._get(key, consistency, max_stale, revision, timeout, lambda record: record.text)

    @like(Calls.get_bytes)
    def get_bytes(
        self,
        key: str | bytes,
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> Deferred[bytes | None]:
        return self._get(key, consistency, max_stale, revision, timeout, lambda record: record.value)

    @like(Calls.get_record)
    def get_record(
        self,
        key: str | bytes,
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> Deferred[Record | None]:
        return self._get(key, consistency, max_stale, revision, timeout, lambda record: record)

    @like(Calls.set)
    def set(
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
    ) -> Deferred[Written]:
        has_condition = if_mod_revision is not None or if_exists or if_absent
        try:
            if not has_condition and lease is None and ttl is None and lock is None:  # nearly all writes
                command = encoding.plain_put(key, value)
            else:
                expect = encoding.expectation(if_mod_revision, if_exists=if_exists, if_absent=if_absent)
                command = encoding.put(key, value, expect, lease=lease, ttl=ttl, lock=lock)
        except Exception:
            return fail(Failure())
        return self._dispatcher.submit(
            command, None, written if ttl is None else decoding.written_with_lease, timeout=timeout
        )

    @like(Calls.delete)
    def delete(
        self,
        key: str | bytes,
        *,
        if_mod_revision: int | None = None,
        if_exists: bool = False,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Deferred[Deleted]:
        return self._dispatcher.write(
            lambda: encoding.delete(key, if_mod_revision, if_exists=if_exists, lock=lock), decoding.deleted, timeout
        )

    @like(Calls.increment)
    def increment(
        self,
        key: str | bytes,
        by: int = 1,
        *,
        ttl: float | None = None,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Deferred[Counter]:
        return self._dispatcher.write(lambda: encoding.increment(key, by, ttl, lock), decoding.counter, timeout)

    # -- many keys ---------------------------------------------------------------------------------------------------

    @like(Calls.get_many)
    def get_many(
        self,
        keys: Iterable[str | bytes],
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> Deferred[list[Record | None]]:
        try:
            check_consistency(consistency, max_stale)
            encoded = [key_bytes(key) for key in keys]
        except Exception:
            return fail(Failure())
        return self._dispatcher.submit_many(
            slices_of(encoded), consistency, decoding.record, max_stale, timeout, progress
        )

    @like(Calls.put_many)
    def put_many(
        self,
        items: KeysAndValues,
        *,
        lease: LeaseLike | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> Deferred[list[Written]]:
        try:
            pairs = items.items() if isinstance(items, Mapping) else items
            put = encoding.plain_put if lease is None else partial(encoding.put, lease=lease_number(lease))
            encoded = [put(key, value) for key, value in pairs]
        except Exception:
            return fail(Failure())
        return self._dispatcher.submit_many(slices_of_commands(encoded), None, written, None, timeout, progress)

    export_lines = returns(Items[str], RangeIteration.export_lines)

    @like(Calls.import_lines)
    def import_lines(
        self,
        lines: Iterable[str | bytes],
        *,
        lock: FenceLike | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> Deferred[int]:
        runtime = self._runtime()

        async def send(pairs: Sequence[Pair], stop: Flag) -> list[Written]:
            write = partial(
                self._dispatcher.write, lambda: encoding.fenced(encoding.puts(pairs), lock), written, timeout
            )
            return [await runtime.interruptible(write, stop)] * len(pairs)

        return Deferred.fromCoroutine(BulkProgram(runtime, send, progress).stream(parts_of_lines(lines)))

    # -- transactions and history ------------------------------------------------------------------------------------

    def transaction(
        self,
        *,
        compare: Sequence[Compare] = (),
        success: Sequence[TransactionOperation] = (),
        failure: Sequence[TransactionOperation] = (),
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Deferred[TransactionResult]:
        """Run one of two lists of operations atomically.

        :param compare: the conditions.
        :param success: the operations to run if all conditions hold.
        :param failure: the operations to run otherwise.
        :param lock: a lock that must still be held.
        :raises raftkv.errors.BadRequest: it has more operations than the servers allow, or writes a key twice.
        :raises raftkv.errors.TooLarge: it writes or reads more bytes than the servers allow.
        :raises raftkv.errors.AnswerNotKept: it was applied, but its result was lost.
        """
        whole = Transaction(compare=compare, success=success, failure=failure)
        return self._dispatcher.write(lambda: encoding.transaction(whole, lock), self._transactions.read, timeout)

    def transact_many(
        self,
        transactions: Iterable[Transaction],
        *,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Deferred[list[TransactionResult]]:
        """Run many transactions, for bulk loads. The result has an element for each, in order.

        Each is atomic by itself. If the Deferred fails, it is with the first error, and other transactions may have
        been applied. ``timeout`` applies to each request, not to the whole load.

        :param lock: a lock that must still be held.
        """
        try:
            encoded = [encoding.transaction(whole, lock) for whole in transactions]
        except Exception:
            return fail(Failure())
        return self._dispatcher.submit_many(
            slices_of_transactions(encoded), None, self._transactions.read, timeout=timeout
        )

    @like(Calls.compact)
    def compact(self, revision: int, *, timeout: float | None = None) -> Deferred[int]:
        return self._dispatcher.write(
            lambda: commands.compact(positive("revision", revision)), decoding.compacted, timeout
        )

    # -- ranges ------------------------------------------------------------------------------------------------------

    range = returns(Items[Record], RangeIteration.range)
    keys = returns(Items[str], RangeIteration.keys)
    pages = returns(Pages, RangeIteration.pages)

    @like(Calls.page)
    def page(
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
    ) -> Deferred[Page]:
        try:
            if limit is not None:
                positive("limit", limit)
            arguments: dict[str, Any] = {
                **_range_arguments(prefix, start, end, revision),
                "reverse": reverse,
                "keys_only": keys_only,
                "delimiter": None if delimiter is None else key_bytes(delimiter, "delimiter"),
                **read_arguments(consistency, max_stale),
            }
            token = None if continue_from is None else text_bytes(continue_from, "continue_from").decode("utf-8")
        except Exception:
            return fail(Failure())
        return Deferred.fromCoroutine(self._whole_page(arguments, limit, token, timeout))

    @like(Calls.count)
    def count(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        timeout: float | None = None,
    ) -> Deferred[int]:
        return self._dispatcher.read(
            "range",
            lambda: {
                **_range_arguments(prefix, start, end, revision),
                "count_only": True,
                **read_arguments(consistency, max_stale),
            },
            decoding.count,
            timeout,
        )

    @like(Calls.delete_prefix)
    def delete_prefix(
        self, prefix: str | bytes, *, lock: FenceLike | None = None, timeout: float | None = None
    ) -> Deferred[DeletedRange]:
        return self._dispatcher.write(
            lambda: encoding.delete_range(prefix, None, None, lock), decoding.deleted_range, timeout
        )

    @like(Calls.delete_range)
    def delete_range(
        self,
        *,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Deferred[DeletedRange]:
        return self._dispatcher.write(
            lambda: encoding.delete_range(None, start, end, lock), decoding.deleted_range, timeout
        )

    # -- leases ------------------------------------------------------------------------------------------------------

    @like(Calls.grant_lease)
    def grant_lease(self, ttl: float, *, timeout: float | None = None) -> Deferred[GrantedLease]:
        return self._dispatcher.write(
            lambda: commands.grant(encoding.milliseconds("ttl", ttl)), decoding.granted, timeout
        )

    @like(Calls.keep_alive)
    def keep_alive(self, lease: LeaseLike, *, timeout: float | None = None) -> Deferred[GrantedLease]:
        return self._dispatcher.write_repeatable(
            lambda: commands.keepalive(lease_number(lease)), decoding.kept_alive, timeout
        )

    @like(Calls.revoke_lease)
    def revoke_lease(self, lease: LeaseLike, *, timeout: float | None = None) -> Deferred[RevokedLease]:
        return self._dispatcher.write(lambda: commands.revoke(lease_number(lease)), decoding.revoked, timeout)

    @like(Calls.lease_info)
    def lease_info(
        self, lease: LeaseLike, *, limit: int | None = None, timeout: float | None = None
    ) -> Deferred[LeaseInfo]:
        try:
            number = lease_number(lease)
            wanted = _LEASE_KEYS if limit is None else positive("limit", limit)
        except Exception:
            return fail(Failure())
        return Deferred.fromCoroutine(self._whole_lease(number, wanted, timeout))

    @like(Calls.leases)
    def leases(self, *, page_size: int = 500, timeout: float | None = None) -> Items[LeaseInfo]:
        def ask(token: str | None) -> Deferred[LeasePage]:
            return self._dispatcher.read(
                "leases",
                lambda: {"limit": positive("limit", page_size), "continue": token},
                decoding.lease_page,
                timeout,
            )

        return Items(None, ItemIteration(ask, lambda page: page.leases))

    # -- details -----------------------------------------------------------------------------------------------------

    _engine = None  # the iterators of Twisted's flavour do not need one

    @property
    def _program(self) -> NativeClient:
        """The object whose :meth:`page` the iterators over ranges call."""
        return self

    @property
    def _transactions(self) -> decoding.TransactionReader:
        return decoding.TransactionReader(lambda: self._dispatcher.cluster_id)

    def _get(
        self,
        key: str | bytes,
        consistency: Consistency,
        max_stale: float | None,
        revision: int | None,
        timeout: float | None,
        pick: Callable[[Record], T],
    ) -> Deferred[T | None]:
        try:
            check_consistency(consistency, max_stale)
            encoded = key_bytes(key)
        except Exception:
            return fail(Failure())

        def picked(record: Record | None) -> T | None:
            return None if record is None else pick(record)

        if revision is not None:
            return self._dispatcher.read(
                "record",
                lambda: {
                    "key": encoded,
                    "revision": positive("revision", revision),
                    **read_arguments(consistency, max_stale),
                },
                lambda answer: picked(decoding.record_of_past(encoded, answer)),
                timeout,
            )

        def read(asked: Any, answer: Any, staleness: float | None) -> T | None:
            return picked(decoding.record(asked, answer, staleness))

        return self._dispatcher.submit(encoded, consistency, read, max_stale, timeout)

    async def _whole_page(
        self, arguments: dict[str, Any], limit: int | None, token: str | None, timeout: float | None
    ) -> Page:
        """Request a page. A response holds a part of it; the next parts are read at the revision of the first."""
        parts: list[Page] = []
        left = limit
        while True:
            part = await self._dispatcher.read(
                "range", partial(dict, arguments, limit=left, **{"continue": token}), decoding.page, timeout
            )
            parts.append(part)
            token = part.next
            if left is not None:
                left -= len(part.records) + len(part.folders)
            if token is None or (left is not None and left <= 0):
                return part if len(parts) == 1 else _joined(parts)

    async def _whole_lease(self, number: int, wanted: int, timeout: float | None) -> LeaseInfo:
        """Request a lease with its keys, of which a response holds a part."""
        keys: list[str] = []
        after: bytes | None = None
        while True:
            info = await self._dispatcher.read(
                "lease",
                partial(dict, lease=number, limit=wanted - len(keys), after=after),
                partial(decoding.lease_info, number),
                timeout,
            )
            keys += info.keys
            if len(keys) >= min(wanted, info.count) or not info.keys:
                return LeaseInfo(id=number, ttl=info.ttl, remaining=info.remaining, count=info.count, keys=tuple(keys))
            after = info.keys[-1].encode("utf-8")


def _range_arguments(
    prefix: str | bytes | None, start: str | bytes | None, end: str | bytes | None, revision: int | None
) -> dict[str, Any]:
    edges = range_edges(prefix, start, end)
    return {**edges, "revision": None if revision is None else positive("revision", revision)}


def _joined(parts: list[Page]) -> Page:
    return Page(
        records=tuple(record for part in parts for record in part.records),
        folders=tuple(folder for part in parts for folder in part.folders),
        count=parts[0].count,
        revision=parts[0].revision,
        next=parts[-1].next,
    )


def _make_pipeline(
    addresses: tuple[str, ...],
    *,
    source: ClientSource | None,
    session: ClientSession,
    reactor: Any,
    policy: RetryPolicy,
    connect_timeout_seconds: float,
    max_outstanding: int,
    follow_leader: bool,
    connect: Callable[[str], IStreamClientEndpoint] | None,
    tls: ssl.SSLContext | bool,
    credentials: ClientCredentials,
    random: Random | None,
    reporter: Reporter,
) -> Pipeline:
    reactor = own_reactor(reactor)
    if source is None:
        route = Route(addresses, follow_leader=follow_leader)
    else:
        route = DiscoveredRoute(addresses, source, "rpc", follow_leader=follow_leader)
    drawn = SystemRandom() if random is None else random
    now = reactor_clock(reactor)
    context = ssl.create_default_context() if tls is True else tls

    def endpoint(address: str) -> IStreamClientEndpoint:
        expect_running(reactor)
        host, _, port = address.rpartition(":")
        host = host.strip("[]")
        plain = connect(address) if connect else HostnameEndpoint(reactor, host, int(port), connect_timeout_seconds)
        if not context:
            return plain
        return TLSEndpoint(plain, context, host, timeout_seconds=connect_timeout_seconds, clock=reactor)

    def make_connector(
        ready: Callable[[RpcClientProtocol], None], unreachable: Callable[[RaftKVError], None]
    ) -> LeaderConnector:
        return LeaderConnector(
            route=route,
            policy=policy,
            connect=endpoint,
            credentials=credentials,
            connect_timeout_seconds=connect_timeout_seconds,
            reactor=reactor,
            now=now,
            random=drawn,
            ready=ready,
            unreachable=unreachable,
        )

    return Pipeline(
        route=route,
        session=session,
        policy=policy,
        random=drawn,
        reactor=reactor,
        now=now,
        max_outstanding=max_outstanding,
        reporter=reporter,
        make_connector=make_connector,
    )
