"""``NativeClient``, which lists the calls of :class:`raftkv.client.api.key_calls.KeyCalls` as the flavours do."""

import os
import ssl
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from random import Random, SystemRandom
from typing import Any, Concatenate

from twisted.internet.defer import Deferred, ensureDeferred, fail
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.python.failure import Failure

from raftkv.client.api.handles import Method, documented, returns
from raftkv.client.api.key_calls import Fencing, KeyCalls, Request
from raftkv.client.deferred.client import Items, Pages
from raftkv.client.deferred.runtime import TwistedRuntime, write_to_twisted
from raftkv.client.host.call_hook import OnCall, hooked
from raftkv.client.host.reactors import expect_running, own_reactor, without_global
from raftkv.client.model import (
    FenceLike,
    LeaseInfo,
    TransactionResult,
)
from raftkv.client.native import decoding, encoding
from raftkv.client.native.dispatcher import (
    Dispatcher,
    slices_of,
    slices_of_commands,
    slices_of_transactions,
)
from raftkv.client.native.leader_connector import LeaderConnector
from raftkv.client.native.pipeline import Pipeline
from raftkv.client.native.tls_endpoint import TLSEndpoint
from raftkv.client.recipes.bulk_program import OnProgress
from raftkv.client.recipes.update_queues import UpdateQueues
from raftkv.client.requests import Transaction
from raftkv.client.results import (
    Record,
    Written,
    key_bytes,
    value_bytes,
)
from raftkv.client.routing.addresses import parse_rpc_addresses
from raftkv.client.routing.client_credentials import ClientCredentials, SecretSource
from raftkv.client.routing.discovered_route import ClientSource, DiscoveredRoute, Discovery, client_source
from raftkv.client.routing.policy import RetryPolicy, time_limit
from raftkv.client.routing.route import Route
from raftkv.client.routing.session import SESSION_WINDOW, ClientSession, session_owner
from raftkv.client.sending.reporting import ClientCounters, Reporter
from raftkv.client.sending.runtime import Flag, Runtime, reactor_clock
from raftkv.client.validation import Pair, Reading, checked_fence
from raftkv.common.dialing.host_endpoint import HostEndpoint
from raftkv.common.discovery.certificate_names import certificate_name
from raftkv.common.node_urls import needs_tls
from raftkv.common.tls import ClientTls, FilePath
from raftkv.errors import RaftKVError
from raftkv.protocols.rpc_port.rpc_client import RpcClientProtocol


def listed[**P, T](
    method: Callable[Concatenate[Any, P], Awaitable[T]], *, shortcut: Callable[..., Deferred[T]] | None = None
) -> Method[P, Deferred[T]]:
    """Make a method of a shared call. It returns the dispatcher's Deferred, without the cost of a coroutine.

    :param shortcut: runs in its place.
    """

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Deferred[T]:
        try:
            result: Any = hooked(self, method.__name__, method)(self._program, *args, **kwargs)
        except Exception:
            return fail(Failure())
        return result if type(result) is Deferred else Deferred.fromCoroutine(result)

    return documented(shortcut or call, method, "Deferred[{}]")


class NativeClient:
    """A client for Twisted over the RPC port, faster than ``KVClient``. Every method returns a Deferred.

    Keys, ranges, transactions and leases work as with :class:`raftkv.client.KVClient`, with the same results, errors
    and retries. Only ``KVClient`` has watches, locks, elections, leases that are kept alive, and the status of nodes
    and members. Its locks and elections fence a write of this client only if it names them in ``lock=``.

    :param addresses: the nodes' ``rpcAddr``: a string such as ``"localhost:8081"``, several separated by commas,
        several strings, or a list.
    :param discover: a source of addresses, such as ``"dns:kv.example"``. It is asked again when an address fails.
    :param reactor: ``None``: the global reactor.
    :param timeout: seconds for a whole call, including retries; at most 600. ``None`` means 600.
    :param attempt_timeout: seconds for one attempt. It should be longer than the nodes' ``limits.leaderWait``,
        otherwise a call ends without a response while there is no leader.
    :param connect_timeout: seconds to open a connection and complete the handshake. A handshake that is repeated after
        a time-out gets up to eight times as long.
    :param max_outstanding: the maximum number of commands and keys in flight; others wait, within ``timeout``.
    :param follow_leader: whether to use the advertised addresses of the leader and the other members too.
    :param connect: makes an endpoint for a ``host:port``; ``None``: TCP.
    :param tls: ``True`` for TLS with the system's certificate authorities, or a context. ``ca`` and ``cert`` imply TLS.
        So does a token or password with an address outside the loopback, unless this is ``False``.
    :param ca: as for :class:`raftkv.client.KVClient`; likewise ``cert``, ``key``, ``user``, ``password``, ``token``,
        ``namespace`` and ``on_call``.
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
        on_call: OnCall | None = None,
        random: Random | None = None,
        entropy: Callable[[int], bytes] = os.urandom,
    ) -> None:
        if not isinstance(max_outstanding, int) or max_outstanding < 1:
            raise ValueError(f"max_outstanding: found {max_outstanding!r}, expected at least 1")
        given = [*([addresses] if isinstance(addresses, str) else addresses), *more_addresses]
        source = client_source(discover, has_tls=bool(tls or ca or cert), ca=ca, cert=cert, key=key)
        if source is not None and source.uses_tls:
            tls = tls or True
        client_tls = ClientTls(None if isinstance(tls, bool) else tls, ca=ca, cert=cert, key=key)
        self._reporter = Reporter(write_to_twisted, on_call)
        policy = RetryPolicy(
            timeout_seconds=time_limit("timeout", timeout),
            attempt_timeout_seconds=time_limit("attempt_timeout", attempt_timeout),
            connect_timeout_seconds=time_limit("connect_timeout", connect_timeout),
        )
        credentials = ClientCredentials(user=user, password=password, token=token, namespace=namespace)
        nodes = parse_rpc_addresses(given) if given or source is None else ()
        if credentials.has_secret and tls is None and not client_tls.files and connect is None:
            tls = any(map(needs_tls, nodes)) and not (source and source.is_plain)
            if source is not None:
                source = source.with_tls() if tls else source.with_secret()
        make_pipeline = partial(
            _make_pipeline,
            nodes,
            source=source,
            reactor=without_global(reactor),
            policy=policy,
            max_outstanding=max_outstanding,
            follow_leader=follow_leader,
            connect=connect,
            tls=client_tls if tls or client_tls.files else None,
            credentials=credentials,
            random=random,
            reporter=self._reporter,
        )
        owner = (
            None
            if connect
            else session_owner((NativeClient, source and source.full_text, *sorted(given)), credentials, client_tls)
        )
        self._dispatcher = Dispatcher(make_pipeline, ClientSession(entropy=entropy, owner=owner))
        self._program = _NativeCalls(self._dispatcher, without_global(reactor), policy, random, self._reporter)
        self._runner = self._program  # has what the hook needs of a runner

    @property
    def counters(self) -> ClientCounters:
        """How often the client has recovered from a failure. Each recovery is also logged, up to a limit."""
        return self._reporter.counters

    def close(self) -> Deferred[None]:
        """Cancel pending calls and close the connection. Closing twice is allowed.

        Calls that were not sent fail with :exc:`~raftkv.client.ClientClosed`, writes that were sent with
        :exc:`raftkv.errors.OutcomeUnknown`.
        """
        closing = self._dispatcher.close()
        self._program.updates.close()
        return closing

    _operation_prefix = ""

    get = listed(KeyCalls.get)
    get_bytes = listed(KeyCalls.get_bytes)
    get_record = listed(KeyCalls.get_record)
    delete = listed(KeyCalls.delete)
    increment = listed(KeyCalls.increment)
    update = listed(KeyCalls.update)
    update_many = listed(KeyCalls.update_many)
    transaction = listed(KeyCalls.transaction)
    compact = listed(KeyCalls.compact)

    range = returns(Items[Record], KeyCalls.range)
    keys = returns(Items[str], KeyCalls.keys)
    pages = returns(Pages, KeyCalls.pages)
    page = listed(KeyCalls.page)
    count = listed(KeyCalls.count)
    delete_prefix = listed(KeyCalls.delete_prefix)
    delete_range = listed(KeyCalls.delete_range)

    get_many = listed(KeyCalls.get_many)
    put_many = listed(KeyCalls.put_many)
    export_lines = returns(Items[str], KeyCalls.export_lines)
    import_lines = listed(KeyCalls.import_lines)

    grant_lease = listed(KeyCalls.grant_lease)
    keep_alive = listed(KeyCalls.keep_alive)
    revoke_lease = listed(KeyCalls.revoke_lease)
    lease_info = listed(KeyCalls.lease_info)
    leases = returns(Items[LeaseInfo], KeyCalls.leases)

    _set_in_full = listed(KeyCalls.set)

    def _set(self, key: str | bytes, value: str | bytes, **options: Any) -> Deferred[Written]:
        if options or self._reporter.on_call is not None:
            return self._set_in_full(key, value, **options)
        try:
            command = encoding.put_command(key_bytes(key), value_bytes(value))  # nearly all writes, in few steps
        except Exception:
            return fail(Failure())
        return self._dispatcher.submit(command, None, decoding.written)

    set = listed(KeyCalls.set, shortcut=_set)

    def transact_many(
        self, transactions: Iterable[Transaction], *, lock: FenceLike | None = None, timeout: float | None = None
    ) -> Deferred[list[TransactionResult]]:
        """Run many transactions, for bulk loads. The result has an element for each, in order.

        Each is atomic by itself. If the Deferred fails, it is with the first error, and other transactions may have
        been applied. ``timeout`` applies to each request, not to the whole load.

        :param lock: a lock that must still be held.
        """
        try:
            fence = checked_fence(lock)
            slices = slices_of_transactions([encoding.transaction_command(whole, fence) for whole in transactions])
        except Exception:
            return fail(Failure())
        submit = hooked(self, "transact_many", self._dispatcher.submit_many)
        return ensureDeferred(submit(slices, None, self._dispatcher.transactions.read, timeout=timeout))


class _NativeCalls(KeyCalls):
    """The shared calls over the RPC port.

    :param reactor: ``None``: the global one; likewise ``random``.
    """

    _encoder = encoding
    _sender: Dispatcher

    def __init__(
        self, dispatcher: Dispatcher, reactor: Any, policy: RetryPolicy, random: Random | None, reporter: Reporter
    ) -> None:
        self.reporter = reporter
        self._sender = dispatcher
        self._reactor = reactor
        self._policy = policy
        self._random = random
        self.updates = UpdateQueues()

    def _update_queues(self) -> UpdateQueues:
        return self.updates

    def _runtime(self) -> Runtime:
        return TwistedRuntime(self._reactor)

    runtime = property(_runtime)

    def _retrying(self) -> tuple[RetryPolicy, Random]:
        return self._policy, self._random or SystemRandom()

    def _send_until[T](self, request: Request[T], timeout: float | None, stop: Flag) -> Awaitable[T]:
        return self._runtime().interruptible(partial(request.send, self._sender, timeout), stop)

    def _get_many(
        self, keys: Iterator[bytes], reading: Reading, progress: OnProgress | None, timeout: float | None
    ) -> Deferred[list[Record | None]]:
        consistency, max_stale, _ = reading
        return self._sender.submit_many(
            slices_of(list(keys)), consistency, decoding.record, max_stale, timeout, progress
        )

    def _put_many(
        self,
        pairs: Iterator[Pair],
        lease: int | None,
        fence: Fencing,
        progress: OnProgress | None,
        timeout: float | None,
    ) -> Deferred[list[Written]]:
        slices = encoding.fenced_slices(slices_of_commands(encoding.put_commands(pairs, lease)), fence())
        return self._sender.submit_many(slices, None, decoding.written, None, timeout, progress)


def _make_pipeline(
    addresses: tuple[str, ...],
    *,
    source: ClientSource | None,
    session: ClientSession,
    reactor: Any,
    policy: RetryPolicy,
    max_outstanding: int,
    follow_leader: bool,
    connect: Callable[[str], IStreamClientEndpoint] | None,
    tls: ClientTls | None,
    credentials: ClientCredentials,
    random: Random | None,
    reporter: Reporter,
) -> Pipeline:
    reactor = own_reactor(reactor)
    if source is None:
        route = Route(addresses, follow_leader=follow_leader)
    else:
        route = DiscoveredRoute(addresses, source, "rpc", follow_leader=follow_leader)
    route.on_other_cluster(reporter.other_cluster)
    drawn = SystemRandom() if random is None else random
    now = reactor_clock(reactor)

    hosts: dict[str, HostEndpoint] = {}

    def endpoint(address: str, handshake_seconds: float) -> IStreamClientEndpoint:
        expect_running(reactor)
        host, _, port = address.rpartition(":")
        host = host.strip("[]")
        if connect:
            plain = connect(address)
        else:
            plain = own = HostEndpoint(reactor, host, int(port), policy.connect_timeout_seconds)
            if own.dialing.is_name:
                hosts[address] = own
        if tls is None:
            return plain
        name = certificate_name(host, int(port)) if port.isdigit() else host
        return TLSEndpoint(plain, tls, name, timeout_seconds=handshake_seconds, clock=reactor)

    def make_connector(
        ready: Callable[[RpcClientProtocol], None], unreachable: Callable[[RaftKVError], None]
    ) -> LeaderConnector:
        return LeaderConnector(
            route=route,
            policy=policy,
            connect=endpoint,
            hosts=hosts,
            credentials=credentials,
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
