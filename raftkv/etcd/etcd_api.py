"""etcd's v3 API of one node, without a transport. Every call of gRPC and of the JSON gateway passes through here."""

import math
import re
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Final

from twisted.internet.interfaces import IReactorTime

from raftkv.access.authorizer import MAX_PUBLIC_BODY_BYTES, Authorizer, RouteRight
from raftkv.access.caller_access import Access
from raftkv.access.credentials import NO_CREDENTIALS, Credentials
from raftkv.config import Limits
from raftkv.errors import TooLarge
from raftkv.etcd import (
    account_service,
    auth_service,
    cluster_service,
    etcd_streams,
    kv_service,
    lock_service,
    watch_service,
)
from raftkv.etcd.call_batches import CallBatch, CallBatches
from raftkv.etcd.etcd_calls import (
    CallContext,
    EtcdCall,
    EtcdMember,
    Request,
    RequestStream,
    Response,
    ResponseSink,
    callback,
)
from raftkv.etcd.etcd_errors import UNIMPLEMENTED, EtcdError, server_error
from raftkv.etcd.etcd_messages import RANGE_STREAM
from raftkv.etcd.etcd_streams import EtcdStream
from raftkv.etcd.lock_delay import LOCKING_METHODS, wait_for_former_holders
from raftkv.etcd.snapshot_service import send_snapshot
from raftkv.interfaces import IBackups, INode
from raftkv.kvstore import commands
from raftkv.transport.memory_account import MemoryAccount
from raftkv.transport.reactor_calls import reactor_calls

#: By method: the right that admits a caller, and the handler. With ``keys``, the store checks each read and write.
#: The handlers for users and roles check the right ``admin`` themselves, since it has exceptions.
_CALLS: Final[dict[str, tuple[RouteRight, Callable[[EtcdCall, Request], Awaitable[Response]]]]] = {
    "/etcdserverpb.KV/Range": ("keys", kv_service.read_range),
    "/etcdserverpb.KV/Put": ("keys", kv_service.put),
    "/etcdserverpb.KV/DeleteRange": ("keys", kv_service.delete_range),
    "/etcdserverpb.KV/Txn": ("keys", kv_service.transact),
    "/etcdserverpb.KV/Compact": ("operate", kv_service.compact),
    "/etcdserverpb.Lease/LeaseGrant": ("keys", kv_service.grant),
    "/etcdserverpb.Lease/LeaseRevoke": ("keys", kv_service.revoke),
    "/etcdserverpb.Lease/LeaseTimeToLive": ("keys", kv_service.time_to_live),
    "/etcdserverpb.Lease/LeaseLeases": ("keys", kv_service.list_leases),
    "/etcdserverpb.Cluster/MemberList": ("login", cluster_service.list_members),
    "/etcdserverpb.Cluster/MemberRemove": ("operate", cluster_service.remove_member),
    "/etcdserverpb.Cluster/MemberPromote": ("operate", cluster_service.promote_member),
    "/etcdserverpb.Maintenance/Alarm": ("login", cluster_service.alarm),
    "/etcdserverpb.Maintenance/Status": ("login", cluster_service.status),
    "/etcdserverpb.Maintenance/Defragment": ("operate", cluster_service.defragment),
    "/etcdserverpb.Maintenance/Hash": ("monitor", cluster_service.hash_state),
    "/etcdserverpb.Maintenance/HashKV": ("monitor", cluster_service.hash_keys),
    "/etcdserverpb.Maintenance/MoveLeader": ("operate", cluster_service.move_leader),
    "/etcdserverpb.Auth/Authenticate": ("public", auth_service.authenticate),
    "/etcdserverpb.Auth/AuthStatus": ("monitor", auth_service.auth_status),
    "/etcdserverpb.Auth/UserList": ("login", auth_service.list_users),
    "/etcdserverpb.Auth/UserGet": ("login", auth_service.get_user),
    "/etcdserverpb.Auth/RoleList": ("login", auth_service.list_roles),
    "/etcdserverpb.Auth/RoleGet": ("login", auth_service.get_role),
    "/etcdserverpb.Auth/AuthEnable": ("login", account_service.enable),
    "/etcdserverpb.Auth/AuthDisable": ("login", account_service.disable),
    "/etcdserverpb.Auth/UserAdd": ("login", account_service.add_user),
    "/etcdserverpb.Auth/UserDelete": ("login", account_service.delete_user),
    "/etcdserverpb.Auth/UserChangePassword": ("login", account_service.change_password),
    "/etcdserverpb.Auth/UserGrantRole": ("login", account_service.grant_role),
    "/etcdserverpb.Auth/UserRevokeRole": ("login", account_service.revoke_role),
    "/etcdserverpb.Auth/RoleAdd": ("login", account_service.add_role),
    "/etcdserverpb.Auth/RoleDelete": ("login", account_service.delete_role),
    "/etcdserverpb.Auth/RoleGrantPermission": ("login", account_service.grant_permission),
    "/etcdserverpb.Auth/RoleRevokePermission": ("login", account_service.revoke_permission),
    "/v3lockpb.Lock/Lock": ("keys", lock_service.lock),
    "/v3lockpb.Lock/Unlock": ("keys", lock_service.unlock),
    "/v3electionpb.Election/Campaign": ("keys", lock_service.campaign),
    "/v3electionpb.Election/Proclaim": ("keys", lock_service.proclaim),
    "/v3electionpb.Election/Leader": ("keys", lock_service.leader),
    "/v3electionpb.Election/Resign": ("keys", lock_service.resign),
    "/grpc.health.v1.Health/Check": ("public", cluster_service.check_health),
}
_STREAMS: Final[dict[str, tuple[RouteRight, Callable[[EtcdStream], Awaitable[None]]]]] = {
    RANGE_STREAM: ("keys", kv_service.stream_range),
    "/etcdserverpb.Watch/Watch": ("keys", watch_service.watch),
    "/etcdserverpb.Lease/LeaseKeepAlive": ("keys", etcd_streams.keep_alive),
    "/etcdserverpb.Maintenance/Snapshot": ("backup", send_snapshot),
    "/v3electionpb.Election/Observe": ("keys", lock_service.observe),
}
#: Unary calls that wait for other clients. A stopping server has to cancel them.
WAITING_METHODS: Final = frozenset({"/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"})
_RELEASES: Final = ("/LeaseRevoke", "/Unlock", "/Resign")
_REFUSABLE: Final = frozenset(
    path for path, call in _CALLS.items() if call[0] == "keys" and not path.endswith(_RELEASES)
) | {RANGE_STREAM}
_HEALTH_CHECK: Final = b"\n\x06health"  # ``etcdctl endpoint health`` reads this key
#: What to use instead of the methods that raftkv refuses, by the beginning of their path.
_ALTERNATIVES: Final = {"/etcdserverpb.Cluster/": "raftkv member"}
_BEARER: Final = re.compile(rb"^bearer +(?=\S)", re.IGNORECASE)  # optional before a token
_FIRST_REVISION: Final = b"raftkv: first revision for etcd"  # name of a lock and of its session


def passes_overload(method: str, request: bytes) -> bool:
    """Return whether an overloaded node serves a call, whose request is not decoded yet."""
    return method not in _REFUSABLE or (request == _HEALTH_CHECK and method.endswith("/Range"))


def _credentials(context: CallContext) -> Credentials:
    return Credentials(_BEARER.sub(b"", context.token)) if context.token else NO_CREDENTIALS


def _let_complete() -> None:
    """Do nothing: a call in a batch cannot be cancelled."""


class EtcdApi:
    """Admits calls and runs their handlers. Methods are named by their path in gRPC.

    :param random: draws lease ids.
    :ivar version: the version of etcd that the node reports.
    :ivar memory: for responses; the transports count theirs in it.
    """

    def __init__(
        self,
        *,
        authorizer: Authorizer,
        node: INode,
        backups: IBackups,
        limits: Limits,
        account: MemoryAccount,
        clock: IReactorTime,
        random: Random,
        version: str,
        guessed_http_addr: str = "",
    ) -> None:
        self._authorizer = authorizer
        self._member = EtcdMember(
            authorizer=authorizer,
            node=node,
            backups=backups,
            limits=limits,
            account=account,
            clock=clock,
            random=random,
            version=version,
            guessed_http_addr=guessed_http_addr,
        )
        self._calls = reactor_calls(clock)
        self.version = version
        self.memory = self._member.memory
        self._batches = CallBatches(self._member, self._start_batch)

    def at_turn_end(self, call: Callable[[], None]) -> bool:
        """Call a function after the responses of this turn; return false if that would need a timer."""
        if self._authorizer.at_turn_end(call):
            return True
        if self._calls.is_ordered:
            self._calls.soon(call)
        return self._calls.is_ordered

    def call(
        self, method: str, request: Request, context: CallContext, done: Callable[[Response | EtcdError], None]
    ) -> Callable[[], None]:
        """Serve a unary call.

        :param done: called once, possibly before this method returns. It must not raise.
        :return: to be called if the client stops waiting; ``done`` may still be called for a call in a batch.
        """
        awaits_leader = context.requires_leader and self._member.node.leadership().leader is None
        if not awaits_leader and self._batches.add(method, request, context, done):
            return _let_complete
        return self._start_call(method, request, context, done)

    def caller_of(self, context: CallContext) -> Access:
        """Identify the sender of a call without admitting it, for the log."""
        return self._authorizer.access_of(context.peer, _credentials(context), namespace=None)

    def admit_large(
        self, method: str, size_bytes: int, context: CallContext, done: Callable[[EtcdError | None], None]
    ) -> Callable[[], None]:
        """Admit the sender of a large request, before the transport parses it and calls :meth:`call` or :meth:`open`.

        :param done: called once with ``None`` or the refusal, possibly before this method returns. It must not raise.
        :return: to be called if the client stops waiting.
        """
        call = EtcdCall(self._member, context, done)
        call.run(self._admit_large(call, method, size_bytes))
        return call.cancel

    async def _admit_large(self, call: EtcdCall, method: str, size_bytes: int) -> None:
        if method not in _CALLS and method not in _STREAMS:
            raise await self._refusal(call, method)
        right = (_CALLS.get(method) or _STREAMS[method])[0]
        if right == "public" and size_bytes > MAX_PUBLIC_BODY_BYTES:
            raise TooLarge
        await self._admit(call, method, right)
        call.store.count_requests(-1)  # the call itself is counted

    def _start_batch(self, batch: CallBatch) -> None:
        access = self._authorizer.readmit(batch.context.peer, _credentials(batch.context), namespace=None)
        if access is not None and access.revision() and not access.state().delays_locks:
            access.count_requests(len(batch.calls) - 1)
            self._batches.serve(batch, access)
        else:
            for request, done, _ in batch.calls:
                self._start_call(batch.method, request, batch.context, done)

    def _start_call(
        self, method: str, request: Request, context: CallContext, done: Callable[[Response | EtcdError], None]
    ) -> Callable[[], None]:
        call = EtcdCall(self._member, context, done)
        call.run(self._serve_call(call, method, request))
        return call.cancel

    def open(self, method: str, context: CallContext, sink: ResponseSink) -> RequestStream:
        """Begin a call with a stream of responses. It may end before this method returns."""
        stream = EtcdStream(self._member, context, sink)
        stream.call.run(self._serve_stream(stream, method))
        return stream

    async def _serve_call(self, call: EtcdCall, method: str, request: Request) -> Response:
        if method not in _CALLS:
            raise await self._refusal(call, method)
        right, handler = _CALLS[method]
        await self._admit(call, method, right)
        if method in LOCKING_METHODS and call.store.state().delays_locks:
            await wait_for_former_holders(call, method, request)
        return await handler(call, request)

    async def _serve_stream(self, stream: EtcdStream, method: str) -> None:
        if method not in _STREAMS:
            raise await self._refusal(stream.call, method)
        right, handler = _STREAMS[method]
        admit = partial(self._admit, stream.call, method, right)
        await (stream.call.patiently(admit) if handler is watch_service.watch else admit())
        if stream.call.context.requires_leader:
            stream.require_leader()
        with stream.call.store.guarding_stream(stream.fail):
            await handler(stream)

    async def _refusal(self, call: EtcdCall, method: str) -> EtcdError:
        await self._admit(call, method, "operate")
        advice = "".join(f'; use "{command}"' for start, command in _ALTERNATIVES.items() if method.startswith(start))
        return server_error(UNIMPLEMENTED, f"raftkv does not support {method.rpartition('/')[2][:80]}{advice}")

    async def _admit(self, call: EtcdCall, method: str, right: RouteRight) -> None:
        if call.context.requires_leader:
            await call.require_leader()
        authorizer, peer, credentials = self._authorizer, call.context.peer, _credentials(call.context)
        known = authorizer.readmit(peer, credentials, namespace=None) if right == "keys" else None
        call.store = known or await callback(
            partial(authorizer.admit, peer, credentials, right, namespace=None, action=method)
        )
        if right == "keys" and call.store.rights.namespace is None:
            await call.barrier()  # it may just have been created again
            call.store.require("login")
            call.store.rights.existing_namespace()
        if not call.store.revision() and right != "public":
            await self._take_first_revision(call)
        elif right not in ("public", "keys") and call.store.staleness() is None:
            await call.barrier("stale")  # after a restart, even the revision in the header may be too old

    async def _take_first_revision(self, call: EtcdCall) -> None:
        """Let an empty store begin at revision 1, as etcd's does.

        Go's locks wait for the keys created up to their own revision - 1, and 0 means no bound: a lock of revision 1
        would wait for itself. Acquiring a lock of raftkv takes a revision without changing a key.
        The fixed session lets simultaneous first calls take only one.
        """
        if (await call.barrier()).revision:
            return
        lock = commands.lock(_FIRST_REVISION, ttl_ms=math.ceil(self._member.limits.min_lease_ttl_seconds * 1000))
        both = (commands.in_session(_FIRST_REVISION, 0, lock), commands.unlock(_FIRST_REVISION))
        await callback(partial(self._authorizer.write_as_node, both))
        await call.barrier()  # a follower gets the result before it has applied the entry
