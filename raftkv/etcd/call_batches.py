"""Serves the plain puts and reads that one caller sends at the same time together, as the RPC port does.

They share an admission, and a proposal or a read barrier; each has its own result and revision. The barrier is
requested after the last read has arrived, so all of them are linearizable.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from raftkv.access.caller_access import Access
from raftkv.errors import RaftKVError
from raftkv.etcd.etcd_calls import CallContext, EtcdCall, EtcdMember, Request, Response, callback
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.etcd.kv_translation import key_value, put_operations
from raftkv.kvstore import commands

MAX_CALLS: Final = 64  #: in one batch

_ENOUGH_CALLS: Final = 32  # fewer wait for another turn while their number grows
_MAX_TURNS: Final = 4
_PUT: Final = "/etcdserverpb.KV/Put"
_RANGE: Final = "/etcdserverpb.KV/Range"
_CALL_BYTES: Final = 256  # what limits.maxPendingBytes adds for each command

_Outcome = Response | EtcdError


class CallBatch:
    """Calls of one method with the same credentials.

    :ivar callbacks: one for each request.
    """

    __slots__ = ("callbacks", "context", "method", "requests", "room_bytes", "room_calls")

    def __init__(self, method: str, context: CallContext, member: EtcdMember) -> None:
        self.method = method
        self.context = context
        self.requests: list[Request] = []
        self.callbacks: list[Callable[[_Outcome], None]] = []
        # A limit that each call meets must not refuse the batch.
        limits = member.limits
        self.room_calls = min(MAX_CALLS, limits.max_batch_commands, limits.max_pending_writes)
        self.room_bytes = min(limits.max_batch_bytes, limits.max_pending_bytes)


class CallBatches:
    """Collects calls while they keep arriving. It waits for no time, only for turns of the reactor.

    :param start: admits a complete batch and calls :meth:`serve`, or serves its calls one by one.
    """

    def __init__(self, member: EtcdMember, start: Callable[[CallBatch], None]) -> None:
        self._member = member
        self._start = start
        self._open: dict[tuple[object, ...], CallBatch] = {}  # the latest for each caller and method
        self._collected: list[CallBatch] = []
        self._pending_calls = 0

    def add(self, method: str, request: Request, context: CallContext, done: Callable[[_Outcome], None]) -> bool:
        """Take a call if it is a put without ``prev_kv``, or a range with nothing but a key."""
        if method == _RANGE and len(request.ListFields()) == 1 and request.key:
            size_bytes = 0
        elif method == _PUT and not (request.prev_kv or request.ignore_value):  # the latter needs a feature level
            size_bytes = request.ByteSize() + _CALL_BYTES
        else:
            return False
        peer = context.peer
        caller = (method, context.token, peer.host, peer.is_tls, peer.is_control, peer.user_names)
        batch = self._open.get(caller)
        if batch is None or not batch.room_calls or size_bytes > batch.room_bytes:
            if self._pending_calls >= self._member.limits.max_pending_writes:
                return False  # the store would count all reads of a batch as one
            if not self._collected:
                self._member.clock.callLater(0, self._start_all)
            batch = self._open[caller] = CallBatch(method, context, self._member)
            self._collected.append(batch)
        batch.room_calls -= 1
        batch.room_bytes -= size_bytes
        batch.requests.append(request)
        batch.callbacks.append(done)
        return True

    def _start_all(self, earlier_count: int = 1, turn: int = 1) -> None:
        # Clients react to the responses of a batch one after the other, and each proposal costs as much as ten puts.
        count = sum([len(batch.requests) for batch in self._collected])
        if earlier_count < count < _ENOUGH_CALLS and turn < _MAX_TURNS:
            self._member.clock.callLater(0, self._start_all, count, turn + 1)
            return
        collected, self._collected, self._open = self._collected, [], {}
        for batch in collected:
            self._start(batch)

    def serve(self, batch: CallBatch, access: Access) -> None:
        """Serve the batch of an admitted caller."""
        self._pending_calls += len(batch.callbacks)
        call = EtcdCall(self._member, batch.context, partial(self._answer, batch))
        call.store = access
        call.run((_put_keys if batch.method == _PUT else _read_keys)(call, batch.requests))

    def _answer(self, batch: CallBatch, outcomes: list[_Outcome] | EtcdError) -> None:
        """Answer the calls of a batch, each with its outcome or all with one error."""
        self._pending_calls -= len(batch.callbacks)
        if isinstance(outcomes, EtcdError):
            outcomes = [outcomes] * len(batch.callbacks)
        for done, outcome in zip(batch.callbacks, outcomes, strict=True):
            done(outcome)


async def _read_keys(call: EtcdCall, requests: list[Request]) -> list[_Outcome]:
    get, header = (await call.read()).get, call.header()
    check_key, limit_read = call.member.checker.check_key, call.store.limit_read
    outcomes: list[_Outcome] = []
    for request in requests:
        key = request.key
        try:
            check_key(key)
            limit_read()
            record = get(key)
        except RaftKVError as error:
            outcomes.append(call.translated(error))
        else:
            outcomes.append(
                {"header": header, "kvs": [key_value(key, record)], "count": 1} if record else {"header": header}
            )
    return outcomes


async def _put_keys(call: EtcdCall, requests: list[Request]) -> list[_Outcome]:
    checker, puts, refused = call.member.checker, [], {}
    for position, request in enumerate(requests):
        key, value = request.key, request.value
        try:
            if key and not (request.lease or request.ignore_lease) and len(value) <= checker.limits.max_value_bytes:
                checker.check_key(key)  # the rest is known to be valid, and its check takes a tenth of a call
                put = commands.put(key, value)
            else:
                (put,) = put_operations(request)
                checker.check(put)
        except RaftKVError as error:
            refused[position] = call.translated(error)
        else:
            puts.append(put)
    results = await callback(partial(call.store.write, puts)) if puts else ()
    header = call.header()
    outcomes: list[_Outcome] = []
    for put, result in zip(puts, results, strict=True):
        failure = commands.error_of_result(put, result)
        outcomes.append({"header": {**header, "revision": result[1]}} if failure is None else call.translated(failure))
    for position, refusal in refused.items():
        outcomes.insert(position, refusal)
    return outcomes
