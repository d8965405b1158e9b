"""Serves the plain puts, reads and compare-and-swaps that one caller sends at the same time together.

They share an admission, and a proposal or a read barrier; each has its own result and revision. The barrier is
requested after the last read has arrived, so all of them are linearizable. The batches of different callers begin in
the same turn, so they still share a log entry or a round of heartbeats.
"""

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final

from raftkv.access.caller_access import Access
from raftkv.config import Limits
from raftkv.errors import RaftKVError
from raftkv.etcd.compare_and_swap import after_failed_compare, conditional_write, swapped
from raftkv.etcd.etcd_calls import CallContext, EtcdCall, EtcdMember, Request, Response
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.etcd.etcd_messages import MESSAGES, PREFIX_BYTES
from raftkv.etcd.kv_service import range_after_barrier
from raftkv.etcd.kv_translation import key_value
from raftkv.etcd.response_memory import FREE_BYTES, EncodedResponse, Reservation, SizedResponse
from raftkv.interfaces import Command, Record, Result
from raftkv.kvstore import commands
from raftkv.kvstore.command_checks import checked_key, checked_value

MAX_CALLS: Final = 64  #: in one batch

_MAX_TURNS: Final = 4  # that calls wait while their number grows
_PUT: Final = "/etcdserverpb.KV/Put"
_RANGE: Final = "/etcdserverpb.KV/Range"
_TXN: Final = "/etcdserverpb.KV/Txn"
_CALL_BYTES: Final = 256  # what limits.maxPendingBytes adds for each command
_SWAP_BYTES: Final = 6 * _CALL_BYTES  # likewise for a transaction with its lists, a compare and an operation
_PREFIX_ROOM: Final = bytearray(PREFIX_BYTES)

_Outcome = Response | EtcdError
_Call = tuple[Request, Callable[[_Outcome], None], Command]  # with the callback, and the command of a write


class CallBatch:
    """Calls of one method with the same credentials."""

    __slots__ = ("calls", "context", "method", "room_bytes", "room_calls")

    def __init__(self, method: str, context: CallContext, member: EtcdMember) -> None:
        self.method = method
        self.context = context
        self.calls: list[_Call] = []
        limits = member.limits
        self.room_calls = min(MAX_CALLS, limits.max_combined_commands)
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
        """Take a valid call if it is a plain put, the read of a key, or a compare-and-swap."""
        command: Command | None = None
        if method == _RANGE:
            # Kubernetes reads a key with the limit 1.
            if len(request.ListFields()) == (2 if request.limit else 1) and request.key:
                command, size_bytes = (), 0
        elif method == _PUT:
            if command := _plain_put(request, self._member.limits):
                size_bytes = len(command[2]) + len(command[3]) + _CALL_BYTES
        elif method == _TXN and (command := conditional_write(request, self._member.limits)):
            size_bytes = 2 * len(command[2]) + (len(command[3]) if command[0] == commands.PUT else 0) + _SWAP_BYTES
        if command is None:
            return False
        peer = context.peer
        caller = (method, context.token, context.is_binary, peer.host, peer.is_tls, peer.is_control, peer.user_names)
        batch = self._open.get(caller)
        if batch is None or not batch.room_calls or size_bytes > batch.room_bytes:
            if self._pending_calls >= self._member.limits.max_pending_writes:
                return False  # the store would count all reads of a batch as one
            if not self._collected:
                self._member.call_soon(self._start_all)
            batch = self._open[caller] = CallBatch(method, context, self._member)
            self._collected.append(batch)
        batch.room_calls -= 1
        batch.room_bytes -= size_bytes
        batch.calls.append((request, done, command))
        return True

    def _start_all(self, earlier_count: int = 1, turn: int = 1) -> None:
        # Clients react to the responses of a batch one after the other, and each proposal costs as much as ten puts.
        count = sum([len(batch.calls) for batch in self._collected])
        if earlier_count < count < MAX_CALLS and turn < _MAX_TURNS:
            self._member.call_soon(partial(self._start_all, count, turn + 1))
            return
        collected, self._collected, self._open = self._collected, [], {}
        for batch in collected:
            self._start(batch)

    def serve(self, batch: CallBatch, access: Access) -> None:
        """Serve the batch of an admitted caller."""
        self._pending_calls += len(batch.calls)
        if batch.method == _RANGE:
            access.read_each(batch.calls, "linearizable", partial(self._respond, batch, access, _read_responses))
            return
        writes = [call[2] for call in batch.calls]
        handler = _put_responses if batch.method == _PUT else _swap_responses
        access.write_each(batch.calls, writes, partial(self._respond, batch, access, handler))

    def _respond(
        self,
        batch: CallBatch,
        access: Access,
        handler: Callable[[EtcdCall, Sequence[_Call], Any], Coroutine[Any, Any, Sequence[_Outcome | None]]],
        calls: Sequence[_Call],
        outcome: Sequence[Result] | RaftKVError | None,
    ) -> None:
        """Answer some calls of a batch. As a handler of :class:`EtcdCall`, a fault fails only these."""
        call = EtcdCall(self._member, batch.context, partial(self._answer, calls))
        call.store = access
        if isinstance(outcome, RaftKVError):
            self._answer(calls, call.translated(outcome))
        else:
            call.run(handler(call, calls, outcome))

    def _answer(self, calls: Sequence[_Call], outcomes: Sequence[_Outcome | None] | EtcdError) -> None:
        """Answer calls, each with its outcome or all with one error. A call without an outcome answers by itself."""
        self._pending_calls -= len(calls)
        if isinstance(outcomes, EtcdError):
            outcomes = [outcomes] * len(calls)
        for (_, done, _), outcome in zip(calls, outcomes, strict=True):
            if outcome is not None:
                done(outcome)


def _plain_put(request: Request, limits: Limits) -> Command | None:
    key, value, lease = request.key, request.value, request.lease
    if request.prev_kv or request.ignore_value or request.ignore_lease or lease < 0:
        return None
    try:
        return commands.put(checked_key(key, limits), checked_value(value, limits), lease=lease)
    except RaftKVError:
        return None


def _range_response(header: Response, key: bytes, record: Record) -> Response:
    return {"header": header, "kvs": [key_value(key, record)], "count": 1}


def _range_encoder(header: Response) -> Callable[[bytes, Record], Response]:
    """Return a function like :func:`_range_response` for gRPC.

    It changes one message, which takes a quarter of the time of creating one. The message keeps the memory of its old
    values, so the function must not outlive its batch.
    """
    message = MESSAGES["RangeResponse"].create(header=header, count=1)
    found, serialize = message.kvs.add(), message.SerializeToString

    def encode(key: bytes, record: Record) -> Response:
        found.key = key
        found.value, found.create_revision, found.mod_revision, found.version, found.lease = record
        return EncodedResponse(_PREFIX_ROOM + serialize())

    return encode


def _put_response(header: Response, revision: int) -> Response:
    return {"header": {**header, "revision": revision}}


def _put_encoder(header: Response) -> Callable[[int], Response]:
    """Return a function like :func:`_put_response` for gRPC."""
    message = MESSAGES["PutResponse"].create(header=header)
    own_header, serialize = message.header, message.SerializeToString

    def encode(revision: int) -> Response:
        own_header.revision = revision
        return EncodedResponse(_PREFIX_ROOM + serialize())

    return encode


async def _read_responses(call: EtcdCall, calls: Sequence[_Call], passed: None) -> list[_Outcome | None]:
    get, header, limits = call.store.getter(), call.state_header(), call.member.limits
    response = _range_encoder(header) if call.context.is_binary and len(calls) > 1 else partial(_range_response, header)
    memory = call.member.memory
    reservation = Reservation(memory, call)
    outcomes: list[_Outcome | None] = []
    try:
        for request, done, _ in calls:
            key = request.key
            try:
                checked_key(key, limits)
                record = get(key)
            except RaftKVError as error:
                outcomes.append(call.translated(error))
                continue
            if record is None:
                outcomes.append({"header": header})
                continue
            size_bytes = len(record[0])
            if size_bytes <= FREE_BYTES:
                outcomes.append(response(key, record))
            elif memory.has_room(size_bytes):
                reservation.resize(reservation.size_bytes + size_bytes)
                outcomes.append(SizedResponse(_range_response(header, key, record), size_bytes))
            else:
                outcomes.append(None)
                alone = call.beside(done)
                alone.run(range_after_barrier(alone, request, commands.get(key, 0)))
    finally:
        reservation.resize(0)
    return outcomes


async def _put_responses(call: EtcdCall, calls: Sequence[_Call], results: Sequence[Result]) -> list[_Outcome]:
    header = call.header()
    response = _put_encoder(header) if call.context.is_binary and len(calls) > 1 else partial(_put_response, header)
    outcomes: list[_Outcome] = []
    for (_, _, put), result in zip(calls, results, strict=True):
        failure = commands.error_of_result(put, result)
        outcomes.append(response(result[1]) if failure is None else call.translated(failure))
    return outcomes


async def _swap_responses(call: EtcdCall, calls: Sequence[_Call], results: Sequence[Result]) -> list[_Outcome | None]:
    header = call.header()
    outcomes: list[_Outcome | None] = []
    for (request, done, command), result in zip(calls, results, strict=True):
        if result[0] == commands.PRECONDITION_FAILED:
            outcomes.append(None)
            alone = call.beside(done)
            alone.run(after_failed_compare(alone, request, command))
        elif failure := commands.error_of_result(command, result):
            outcomes.append(call.translated(failure))
        else:
            outcomes.append(swapped(command, result[1], header))
    return outcomes
