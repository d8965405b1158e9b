"""The server's side of one connection to the RPC port.

Requests are pipelined and may be answered in any order; ``rpc_messages`` describes them. All writes that arrive in one
read become one call of the store, and so one log entry. All reads with the same consistency share one barrier.
Responses that are ready in the same turn of the reactor are sent in one write.

The connection limits what it buffers. While the client does not read, no further large responses are created and no
requests are read. ``rpc_limits`` has the limits. All clients of a follower share its connection, so a member is closed
for these limits only after it has stopped reading.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from operator import itemgetter
from typing import Any, ClassVar, Final

from twisted.internet.defer import CancelledError, Deferred, maybeDeferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.access.authorizer import Authorizer
from raftkv.access.overload import overload_error
from raftkv.errors import (
    BadRequest,
    Forbidden,
    InvariantViolation,
    NotFound,
    Outcome,
    Overloaded,
    ProtocolViolation,
    RaftKVError,
    RequestTimeout,
    ShuttingDown,
    TooLarge,
)
from raftkv.interfaces import Command, Identity, Result
from raftkv.kvstore.command_checks import checked_key, size_of
from raftkv.kvstore.command_table import only_renews, passes_overload, returns_records
from raftkv.kvstore.commands import error_of_result
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.framing import KIB, pack
from raftkv.protocols.handshake import HandshakeProtocol, Hello, Purpose, Refused
from raftkv.protocols.rpc_port.command_rules import checked_callers
from raftkv.protocols.rpc_port.rpc_calls import Call, StoreCall, age_ms, check_weight
from raftkv.protocols.rpc_port.rpc_errors import RemoteError, encode_error
from raftkv.protocols.rpc_port.rpc_limits import (
    PARTIAL_SETTING,
    UNREAD_SECONDS_SETTING,
    RpcPortTotals,
    RpcSettings,
)
from raftkv.protocols.rpc_port.rpc_login import LOGIN, RpcLogin
from raftkv.protocols.rpc_port.rpc_messages import (
    CALL,
    CONSISTENCIES,
    CONSISTENCY_NUMBERS,
    ERROR,
    FORWARDED,
    GET,
    MAX_ITEMS,
    MAX_REQUEST_ID,
    MAX_STALE_MS,
    NODE_LIMITS,
    PING,
    POSITION,
    RESULT,
    WRITE,
    PackedRange,
    pack_result,
    pack_results,
    request_id_of,
)
from raftkv.transport.connection_facts import facts_of
from raftkv.transport.memory_account import SHORTAGE
from raftkv.transport.scheduler import Lane, place_of
from raftkv.transport.sending import limit_silence

_WRITE_TYPES: Final = ((int, int, tuple, int), (int, int, tuple, int, tuple), (int, int, tuple, int, tuple, int))
_GET_TYPES: Final = (int, int, tuple, int)
_STALE_GET_TYPES: Final = ((int, int, tuple, int, int), (int, int, tuple, int, type(None)))
_CALL_TYPES: Final = (int, int, str, dict)
_PING_TYPES: Final = (int, int)
_UNADMITTED_OBJECT_BYTES: Final = 256 * KIB  # of a partial request from a client that may not use keys
_MAX_SMALL_RESULT: Final = 3  # elements; only longer results, such as those of transactions, can hold values
_MAX_READING_WRITES: Final = 64  # in a group, which is admitted by the sum of their largest possible results

_RENEWING: Final = 2  # marks a group of keepalives: only these are answered during a long command
_PASSING: Final = 4  # marks a group of other writes that an overloaded node accepts
_count_of: Final = itemgetter(1)

_Get = tuple[int, tuple[bytes, ...], bool]  # request id, keys, whether the response has the age of the state
_QueuedRead = tuple[int, str, Mapping[str, Any], int]  # request id, name, arguments, size of the arguments


class RpcServerProtocol(HandshakeProtocol):
    """One connection of a client or of another node."""

    releases_buffers: ClassVar[bool] = True
    _log = Logger()
    _login: RpcLogin  # from the hello on

    def __init__(
        self,
        *,
        authorizer: Authorizer,
        calls: Mapping[str, Call],
        settings: RpcSettings,
        identity: Identity,
        clock: IReactorTime,
        warnings: RateLimitedLog,
        reads: Mapping[str, StoreCall] | None = None,
        totals: RpcPortTotals | None = None,
    ) -> None:
        """Create the protocol of a new connection.

        :param calls: functions for CALL requests, by name; clients may use only those in
            :data:`raftkv.protocols.rpc_port.rpc_login.CLIENT_CALLS`.
        :param reads: functions for CALL requests that read the store; only a few run at the same time.
        :param totals: of all connections of the port; ``None`` for a connection by itself.
        """
        super().__init__(
            identity=identity,
            dials_for=None,
            accepts=(Purpose.CLIENT, Purpose.NODE),
            clock=clock,
            limits=settings.frames,
            warnings=warnings,
        )
        self._authorizer = authorizer
        self._calls = calls
        self._reads = reads or {}
        self._settings = settings
        self._totals = totals or RpcPortTotals(settings.limits)
        self._check_commands = settings.rules.check
        self._max_group_bytes = settings.max_group_bytes
        self._from_node = False
        self._is_member = False
        self._is_stalled = False  # a member whose transport has been full for the time limit of requests
        self._refuses_requests = False
        self._closes_when_idle = False
        self._outstanding = 0  # commands, keys and calls without a response

        # Writes and GETs of the current read, before they are passed to the store.
        self._write_ids: list[tuple[int, int]] = []  # request id, number of commands
        self._write_commands: list[Command] = []
        self._write_bytes = 0
        self._write_flags = 0
        self._gets: dict[tuple[int | None, ...], list[_Get]] = {}  # by consistency, and maximum age if given

        # Requests whose responses are not created before the client has read earlier ones.
        self._ready_results: deque[tuple[int, Sequence[Result], int]] = deque()  # request id, results, bytes if counted
        self._ready_gets: deque[_Get] = deque()
        self._queued_reads: deque[_QueuedRead] = deque()
        self._ready_result_bytes = self._ready_get_bytes = self._queued_read_bytes = 0
        self._results_wait_since = 0.0  # when the queue of results stopped being empty
        self._running_reads: dict[Deferred[None], None] = {}
        self._is_starting_reads = False

        self._unread_bytes = 0  # written since the transport became full
        self._unread_timer: IDelayedCall | None = None

    # -- hello -------------------------------------------------------------------------------------------------------

    def check_peer(self, hello: Hello) -> None:
        """Refuse a client if too many are connected; other nodes are accepted, since their clients depend on them."""
        if hello.purpose is Purpose.CLIENT and (reason := self._totals.reason_to_refuse_client()):
            raise Refused(reason)

    def handshake_done(self, hello: Hello) -> None:
        """Note whether the other side is a client or a node."""
        self._from_node = hello.purpose is Purpose.NODE
        self._place = place_of(self.transport)
        node_id = hello.identity.node_id if self._from_node else None
        self._login = RpcLogin(self._authorizer, facts_of(self.transport), node_id, hello.max_version)
        self._totals.clients += not self._from_node
        self._is_member = self._login.is_member
        self.weighs_objects = not self._is_member
        if self._is_member:
            self._place.lane = None  # the writes and keepalives of all clients of another node
            self.allow_arrays(NODE_LIMITS.max_array_length)

    # -- requests ----------------------------------------------------------------------------------------------------

    def messages_received(self, messages: list[Any]) -> None:
        """Take the requests of one read. A write of one command and a read of one key take a short path."""
        if self.peer_hello is None or self._refuses_requests:
            super().messages_received(messages)
            return
        plain_bytes = self._settings.rules.plain_bytes
        limits = self._settings.rules.limits
        for message in messages:
            if type(message) is tuple and len(message) == 4:
                kind, request_id, items, option = message
                if (
                    type(kind) is type(request_id) is type(option) is int
                    and 0 <= request_id < MAX_REQUEST_ID
                    and type(items) is tuple
                    and len(items) == 1
                ):
                    try:
                        if kind == WRITE and option == 0 and not self._from_node:
                            if size_bytes := plain_bytes(items[0]):
                                self._add_write(request_id, items, size_bytes, 0)
                            else:
                                self._take_write(request_id, items, 0)
                            continue
                        if kind == GET and (gets := self._gets.get((option,))):
                            checked_key(items[0], limits)
                            self._outstanding += 1
                            gets.append((request_id, items, False))
                            continue
                    except RaftKVError as error:
                        self._respond_error(request_id, error)
                        continue
            if self.closing:
                return
            self.handle_message(message)

    def handle_message(self, message: Any) -> None:
        """Take one request. An invalid request in a valid frame gets an error as its response.

        :raises ProtocolViolation: the frame is malformed; this closes the connection.
        """
        types = tuple(map(type, message)) if type(message) is tuple else ()
        if types[:2] != (int, int) or not 0 <= message[1] < MAX_REQUEST_ID:
            raise ProtocolViolation("expected a request: an array that starts with its type and number")
        kind, request_id = message[0], message[1]
        if self._refuses_requests:
            self._respond_error(request_id, ShuttingDown())
            return
        try:
            if kind == WRITE and types in _WRITE_TYPES:
                self._take_write(request_id, *message[2:])
            elif kind == GET and (types == _GET_TYPES or types in _STALE_GET_TYPES):
                self._take_get(request_id, message[2], message[3:])
            elif kind == CALL and types == _CALL_TYPES:
                self._take_call(request_id, message[2], message[3])
            elif kind == PING and types == _PING_TYPES:
                self.queue_message((RESULT, request_id, None))
            else:
                raise ProtocolViolation(f"request type {kind} is unknown or has the wrong elements")
        except RaftKVError as error:
            self._respond_error(request_id, error)

    def read_finished(self) -> None:
        """Pass the writes and GETs of one read to the store."""
        self._start_writes()
        self._start_gets()
        self.flush()  # responses that are ready
        self._update_reading()

    # -- writes ------------------------------------------------------------------------------------------------------

    def _take_write(
        self, request_id: int, commands: tuple[Any, ...], flags: int, runs: tuple[Any, ...] = (), term: int = 0
    ) -> None:
        forwarded = flags == FORWARDED
        if runs and not (forwarded and self._from_node):
            raise Forbidden("callers: only a node that forwards a write may name its callers")  # B88
        if term and not forwarded:
            raise BadRequest("term: only for forwarded writes")
        if flags and not forwarded:
            raise BadRequest(f"flags: unknown value {flags}")
        if forwarded and not self._from_node:
            raise BadRequest("flags: only nodes may forward writes")
        if not 0 < len(commands) <= MAX_ITEMS:
            raise BadRequest(f"commands: expected 1 to {MAX_ITEMS}, got {len(commands)}")
        size_bytes = self._check_commands(commands, from_node=self._from_node)
        if self._from_node:
            # Not combined with others: the sender has done that, and knows which writes must be alone.
            callers = checked_callers(runs, len(commands)) if runs else ()
            self._outstanding += len(commands)
            written = partial(self._written, [(request_id, len(commands))])
            self._login.write_as_member(commands, written, forwarded=forwarded, callers=callers, term=term)
        else:
            flags = _RENEWING if only_renews(commands) else _PASSING if passes_overload(commands) else 0
            if flags == _RENEWING:
                self._place.lane = Lane.RENEWALS
            self._add_write(request_id, commands, size_bytes, flags)
            if len(self._write_ids) >= _MAX_READING_WRITES and returns_records(commands[0]):
                self._start_writes()

    def _add_write(self, request_id: int, commands: tuple[Any, ...], size_bytes: int, flags: int) -> None:
        """Combine a write with those before it if they have the same flags, up to the limits of a group."""
        if (
            flags != self._write_flags
            or self._write_bytes + size_bytes > self._max_group_bytes
            or len(self._write_commands) + len(commands) > MAX_ITEMS
        ):
            self._start_writes()
            self._write_flags = flags
        self._write_bytes += size_bytes
        self._write_ids.append((request_id, len(commands)))
        self._write_commands += commands

    def _start_writes(self) -> None:
        ids, commands = self._write_ids, self._write_commands
        if not ids:
            return
        self._write_ids, self._write_commands, self._write_bytes = [], [], 0
        self._outstanding += len(commands)
        self._login.access.count_requests(len(ids))
        if not self._write_flags and self._is_refused(len(commands)):
            self._written(ids, overload_error())
        else:
            written = partial(self._client_written, self._clock.seconds(), ids, commands, {})
            self._login.access.write_each(ids, commands, written, _count_of)

    def _client_written(
        self,
        started: float,
        group: list[tuple[int, int]],
        commands: list[Command],
        offsets: dict[int, int],
        ids: Sequence[tuple[int, int]],
        outcome: Sequence[Result] | RaftKVError,
    ) -> None:
        """Respond to all requests of a group, or to one that was repeated alone.

        :param offsets: where the commands of each request begin, by its ``id()``; filled if one is slow.
        """
        if seconds := self._slow_seconds(started):
            if not offsets:
                offsets.update(zip(map(id, group), accumulate(map(_count_of, group), initial=0), strict=False))
            offset, start = offsets[id(ids[0])], 0
            for _, count in ids:
                sent = commands[offset + start : offset + start + count]
                results = () if isinstance(outcome, RaftKVError) else outcome[start : start + count]
                error = error_of_result(sent[0], results[0]) if results else outcome
                self._login.access.report_slow("RPC write", sent[0], _code(error), size_of((*sent, *results)), seconds)
                start += count
        self._written(ids, outcome)

    def _slow_seconds(self, started: float) -> float:
        """Return the duration of a client's request if it is slow, and otherwise 0. A node logs its own clients."""
        seconds = self._clock.seconds() - started
        return seconds if seconds > self._settings.limits.slow_request_seconds and not self._from_node else 0.0

    def _is_refused(self, count: int) -> bool:
        """Return whether an overload refuses commands or reads. Those from a node have been admitted there."""
        return not self._from_node and self._authorizer.overload.refuses(id(self), count)

    def _written(self, ids: Sequence[tuple[int, int]], outcome: Sequence[Result] | RaftKVError) -> None:
        total = sum(map(_count_of, ids))
        if self._from_node and not (self.closing or isinstance(outcome, RaftKVError)):
            self.queue_packed([pack((POSITION, *self._login.access.position()))], self._authorizer.at_turn_end)
        if isinstance(outcome, RaftKVError):
            error = encode_error(outcome)
            for request_id, _ in ids:
                self._respond((ERROR, request_id, *error))
        elif len(outcome) != total:
            raise InvariantViolation(f"{len(outcome)} results for {total} commands")
        elif len(ids) == total and max(map(len, outcome)) <= _MAX_SMALL_RESULT:
            if not self.closing:
                self.queue_packed([pack_results(ids, outcome)], self._authorizer.at_turn_end)
        else:
            start = 0
            for request_id, count in ids:
                self._ready_results.append((request_id, outcome[start : start + count], 0))
                start += count
            self._send_results()
            return
        self._answered(total)

    def _send_results(self) -> None:
        """Send the results of writes, as long as the client reads."""
        ready = self._ready_results
        self._send_frames(self._result_frames())
        if self.closing:
            ready.clear()
        if ready or self._ready_result_bytes:
            if not self._ready_result_bytes:
                self._results_wait_since = self._clock.seconds()
            # Count the remaining results: the store may have discarded the records that these results hold.
            sized = [(each[0], each[1], each[2] or size_of(tuple(each[1]))) for each in ready]
            ready.clear()
            ready.extend(sized)
            self._ready_result_bytes = sum([each[2] for each in sized])
            self._count_unread()

    def _drop_late_results(self) -> None:
        """Replace a member's results by errors once its clients have timed out, since they delay all its other writes.

        No request is read while results wait, so each request is older than that wait.
        """
        seconds = self._settings.limits.request_timeout_seconds
        if self._is_member and self._ready_results and self._clock.seconds() - self._results_wait_since > seconds:
            error = RequestTimeout(f"the leader could not send the result within {seconds} s", "unknown")
            ids = [(request_id, len(results)) for request_id, results, _ in self._ready_results]
            self._ready_results.clear()
            self._written(ids, error)

    def _result_frames(self) -> Iterator[tuple[bytes, int]]:
        ready, max_bytes = self._ready_results, self._limits.max_message_bytes
        while ready and not self.output_paused and not self.closing:
            request_id, results, _ = ready.popleft()
            yield pack_result(request_id, results, max_bytes), len(results)

    # -- reads of single keys ----------------------------------------------------------------------------------------

    def _take_get(self, request_id: int, keys: tuple[Any, ...], mode: tuple[int | None, ...]) -> None:
        """Check a GET, and add it to those of the same mode.

        :param mode: the number of the consistency; and for stale reads that ask for the age of the state, its maximum.
        """
        gets = self._gets.get(mode)
        if gets is None:
            _check_mode(*mode)
        if not 0 < len(keys) <= MAX_ITEMS:
            raise BadRequest(f"keys: expected 1 to {MAX_ITEMS}, got {len(keys)}")
        for key in keys:
            checked_key(key, self._settings.rules.limits)
        self._outstanding += len(keys)
        if gets is None:
            gets = self._gets[mode] = []
        gets.append((request_id, keys, len(mode) > 1))

    def _start_gets(self) -> None:
        """Request one barrier for all GETs of the same mode."""
        if self._gets:
            found, self._gets = self._gets, {}
            for mode, gets in found.items():
                self._login.access.count_requests(len(gets))
                if self._is_refused(len(gets)):
                    self._refuse_gets(gets, overload_error())
                else:
                    self._wait_for_barrier(mode, gets)

    def _wait_for_barrier(self, mode: tuple[int | None, ...], waiting: list[_Get]) -> None:
        totals, size_bytes, started = self._totals, _key_bytes(waiting), self._clock.seconds()
        try:
            totals.add_waiting(size_bytes, len(waiting))
        except Overloaded as error:
            self._warnings.warn("reached a limit: {reason}", reason=str(error))
            self._refuse_gets(waiting, error)
            return

        def passed(gets: Sequence[_Get], error: RaftKVError | None) -> None:
            totals.waiting_bytes -= size_bytes if gets is waiting else _key_bytes(gets)
            if seconds := self._slow_seconds(started):
                for _, keys, _ in gets:
                    self._login.access.report_slow("RPC get", keys[0], _code(error), size_of(keys), seconds)
            if error is not None:
                self._refuse_gets(gets, error)
            elif not self.closing:
                self._ready_gets.extend(gets)
                self._send_records()

        number, max_stale_ms = (*mode, None)[:2]
        self._login.access.read_each(
            waiting,
            CONSISTENCIES[number or 0],
            passed,
            max_stale_seconds=None if max_stale_ms is None else max_stale_ms / 1000,
        )

    def _refuse_gets(self, gets: Sequence[_Get], error: RaftKVError) -> None:
        encoded = encode_error(error)
        for request_id, keys, _ in gets:
            self._respond((ERROR, request_id, *encoded))
            self._answered(len(keys))

    def _send_records(self) -> None:
        """Read the keys and send their records, as long as the client reads: a small GET may have a large response.

        A read that is served later than its barrier sees a later state, which is still linearizable.
        """
        ready = self._ready_gets
        self._send_frames(self._record_frames())
        if ready or self._ready_get_bytes:
            self._ready_get_bytes = _key_bytes(ready)
            self._count_unread()

    def _record_frames(self) -> Iterator[tuple[bytes, int]]:
        get, ready = self._login.access.getter(), self._ready_gets
        while ready and not self.output_paused and not self.closing:
            request_id, keys, with_age = ready.popleft()
            try:
                if len(keys) == 1 and not with_age:
                    frame = pack((RESULT, request_id, (get(keys[0]),)))
                else:
                    frame = self._get_many(request_id, keys, (age_ms(self._login.access),) if with_age else ())
            except RaftKVError as refusal:
                frame = pack((ERROR, request_id, *encode_error(refusal)))
            yield frame, len(keys)

    def _get_many(self, request_id: int, keys: tuple[bytes, ...], age: tuple[int | None, ...]) -> bytes:
        get, max_bytes = self._login.access.getter(), self._settings.max_answer_bytes
        records = []
        size_bytes = 0
        for key in keys:
            record = get(key)
            records.append(record)
            if record is not None:
                size_bytes += len(record[0])
                if size_bytes > max_bytes:
                    error = TooLarge(f"the values of these {len(keys)} keys exceed {max_bytes} bytes; request fewer")
                    return pack((ERROR, request_id, *encode_error(error)))
        return pack((RESULT, request_id, records, *age))

    def _resume_gets(self) -> None:
        """Continue after the client has read earlier responses.

        The state may have been replaced since the barrier: if it is found to be corrupt, the node loads an older one,
        which lacks acknowledged writes until it has caught up. A stale barrier fails in this case.
        """

        def passed(error: RaftKVError | None) -> None:
            if error is None:
                self._send_records()
                return
            gets = list(self._ready_gets)
            self._ready_gets.clear()
            self._ready_get_bytes = 0
            self._count_unread()
            self._refuse_gets(gets, error)

        if self._ready_gets:
            self._login.access.barrier("stale", passed)

    # -- calls -------------------------------------------------------------------------------------------------------

    def _take_call(self, request_id: int, name: str, arguments: dict[str, Any]) -> None:
        call = self._calls.get(name)
        if call is not None:
            check_weight(arguments, nested=True)
            self._start_call(request_id, name, lambda: self._login.call(name, call, arguments))
        elif name == LOGIN:
            check_weight(arguments, nested=False)
            self._start_writes()  # with the previous credentials
            is_idle = not self._outstanding
            log_in = partial(self._login.log_in, arguments, is_idle=is_idle, has_left=lambda: self.closing)
            self._start_call(request_id, name, log_in)
        elif name in self._reads:
            self._login.access.count_requests()
            if self._is_refused(1):
                raise overload_error()
            size_bytes = check_weight(arguments, nested=False)  # before it is queued
            self._outstanding += 1
            self._queued_reads.append((request_id, name, arguments, size_bytes))
            self._queued_read_bytes += size_bytes
            self._start_reads()
            if self._queued_reads:
                self._count_unread()
        else:
            raise NotFound(f"unknown call {name[:64]!r}")

    def _start_call(self, request_id: int, name: str, call: Callable[[], object]) -> None:
        self._outstanding += 1
        started = self._clock.seconds()
        called = maybeDeferred(call).addCallback(self._called, request_id)
        result: Deferred[None] = called.addBoth(self._call_ended, name, {}, started)
        result.addErrback(self._call_failed, request_id, name)
        result.addCallback(lambda _: self._answered(1))

    def _start_reads(self) -> None:
        """Start queued reads, as long as the client reads."""
        if self._is_starting_reads:
            return  # a read has ended at once; the loop that started it continues
        self._is_starting_reads = True
        queued, running = self._queued_reads, self._running_reads
        while queued and len(running) < self._settings.max_reads and not self.output_paused and not self.closing:
            request_id, name, arguments, size_bytes = queued.popleft()
            self._queued_read_bytes -= size_bytes
            started = self._clock.seconds()
            found = maybeDeferred(self._reads[name], self._login.access, arguments)
            read: Deferred[None] = found.addCallback(self._read, request_id).addBoth(
                self._call_ended, name, arguments, started
            )
            read.addErrback(self._call_failed, request_id, name, outcome="not_applied")
            running[read] = None
            read.addCallback(self._read_ended, read)
        self._is_starting_reads = False

    def _read(self, value: object, request_id: int) -> int:
        """Send the response, and return its size."""
        frame = value.frame(request_id) if isinstance(value, PackedRange) else pack((RESULT, request_id, value))
        if len(frame) > self._limits.max_message_bytes:
            raise TooLarge(f"the response has {len(frame)} bytes, more than a message can hold; request less")
        if len(frame) > self._max_group_bytes:
            self.send_packed([frame])  # the limit of unread responses does not count the queue
        elif not self.closing:
            self.queue_packed([frame], self._authorizer.at_turn_end)
        return len(frame)

    def _call_ended(
        self, outcome: int | Failure | None, name: str, arguments: Mapping[str, Any], started: float
    ) -> Any:
        """Report a call if it was slow, and pass its failure on.

        :param outcome: for a successful read, the size of its response.
        """
        failure = outcome if isinstance(outcome, Failure) else None
        if (seconds := self._slow_seconds(started)) and name != "join":
            key = next((each for each in map(arguments.get, ("key", "prefix", "start")) if type(each) is bytes), None)
            size_bytes = outcome if isinstance(outcome, int) else 0
            self._login.access.report_slow(f"RPC {name}", key, _code(failure and failure.value), size_bytes, seconds)
        return failure

    def _read_ended(self, _: None, read: Deferred[None]) -> None:
        del self._running_reads[read]
        self._answered(1)
        self._start_reads()
        if not self.output_paused:
            self._recount_unread()

    def _called(self, value: object, request_id: int) -> None:
        self._respond((RESULT, request_id, value))

    def _call_failed(self, failure: Failure, request_id: int, name: str, *, outcome: Outcome = "unknown") -> None:
        if self.closing and failure.check(CancelledError):
            return
        if isinstance(failure.value, RaftKVError):
            self._respond_error(request_id, failure.value)
            return
        self._log.failure("the call {what} failed", failure, what=name)
        error = RemoteError(f"the call {name!r} failed; see the node's log", "internal")
        error.outcome = outcome
        self._respond_error(request_id, error)

    # -- responses ---------------------------------------------------------------------------------------------------

    def _respond(self, message: tuple[Any, ...]) -> None:
        if not self.closing:
            self.queue_message(message)

    def _respond_error(self, request_id: int, error: RaftKVError) -> None:
        error.__traceback__ = None  # its frames may refer to the error
        self._respond((ERROR, request_id, *encode_error(error)))

    def _send_frames(self, frames: Iterator[tuple[bytes, int]]) -> None:
        """Send responses in groups.

        :param frames: each with its number of commands or keys. It ends if the client does not read.
        """
        group: list[bytes] = []
        answered = size_bytes = 0
        for frame, items in frames:
            group.append(frame)
            answered += items
            size_bytes += len(frame)
            if size_bytes > self._max_group_bytes:
                self.send_packed(group)
                group, size_bytes = [], 0
        if group and not self.closing:
            self.queue_packed(group, self._authorizer.at_turn_end)
        self._answered(answered)

    def _answered(self, count: int) -> None:
        """Note that a number of commands, keys or calls have their response."""
        self._outstanding -= count
        if self.reading_paused:
            self._update_reading()
        if self._closes_when_idle and self._outstanding == 0:
            self.close()

    # -- flow control ------------------------------------------------------------------------------------------------

    def _update_reading(self) -> None:
        """Stop reading requests at the limits, and resume at half of them."""
        share = 2 if self.reading_paused else 1
        if (
            self.output_paused
            or self._outstanding >= self._settings.max_outstanding // share
            or len(self._queued_reads) >= self._settings.max_waiting_reads // share
        ):
            self.pause_reading()
        else:
            self.resume_reading()

    def output_blocked(self) -> None:
        """The transport is full: stop reading, and give the client a limited time to read its responses."""
        limit_silence(self.transport, is_limited=False)
        if self._unread_timer is None:
            limits = self._settings.limits
            if self._is_member and not self._is_stalled:
                self._unread_timer = self._clock.callLater(limits.request_timeout_seconds, self._member_stalled)
            else:
                self._unread_timer = self._clock.callLater(limits.idle_timeout_seconds, self._unread_timed_out)
        self._update_reading()

    def _member_stalled(self) -> None:
        """Treat a member like a client that does not read, since its clients have timed out anyway."""
        self._unread_timer, self._is_stalled = None, True
        self.output_blocked()
        self._recount_unread()

    def output_buffered(self, size_bytes: int) -> None:
        """Count bytes that were written to a full transport."""
        self._unread_bytes += size_bytes
        self._count_unread()

    def output_drained(self) -> None:
        """The client has read everything: create the responses that were deferred."""
        limit_silence(self.transport, is_limited=True)
        self._stop_unread_timer()
        self._unread_bytes, self._is_stalled = 0, False
        self._recount_unread()
        self._drop_late_results()
        self._send_results()
        self._start_reads()
        self._resume_gets()
        self._update_reading()

    # -- limits over all connections ---------------------------------------------------------------------------------

    def _count_unread(self) -> None:
        """Count responses that are not read, and the requests that are queued because of them."""
        if not self.closing:
            deferred_bytes = self._ready_result_bytes + self._ready_get_bytes + self._queued_read_bytes
            if self._is_member and not self._is_stalled:
                self._totals.member_bytes[self] = self._unread_bytes + deferred_bytes
            else:
                self._totals.unread.update(self, self._unread_bytes + deferred_bytes)

    def _recount_unread(self) -> None:
        """Move to the end of the order of eviction, since the client has read something."""
        self._totals.forget_unread(self)
        self._count_unread()

    def partial_changed(self, size_bytes: int, object_bytes: int) -> None:
        """Count the memory of an incomplete request. Only an admitted client may have many objects unpacked."""
        if self._is_member:
            return  # the limits of another node have admitted its writes, and it has only one partial message
        limit_bytes = self._totals.partial.limit_bytes()
        if self.peer_hello is None:
            super().partial_changed(size_bytes, object_bytes)
        elif object_bytes > _UNADMITTED_OBJECT_BYTES and (refusal := self._login.access.refusal("keys")):
            self._discard_partial(refusal)
        elif object_bytes > limit_bytes:
            self._discard_partial(TooLarge(f"unpacked, a request exceeds {limit_bytes} bytes ({PARTIAL_SETTING})"))
        else:
            self._totals.partial.update(self, size_bytes + object_bytes)
            own_bytes = min(self._totals.partial.bytes_of(self), self._settings.limits.max_body_bytes)
            if own_bytes and not self._totals.account.requests.admits(own_bytes, is_counted=True):
                self._discard_partial(Overloaded(f"incomplete requests exceed {SHORTAGE}"))

    def evict_partial(self) -> None:
        """Called if all incomplete requests exceed their limit and this one is the oldest."""
        reason = f"incomplete requests exceed {self._totals.partial.limit_bytes()} bytes in total ({PARTIAL_SETTING})"
        self._discard_partial(Overloaded(reason))

    def _discard_partial(self, error: RaftKVError) -> None:
        """Refuse the incomplete request, and close after the pending responses."""
        request_id = request_id_of(self.partial_head)
        self.ignore_input()
        self._totals.partial.update(self, 0)
        self._warnings.warn("closed the connection of {peer}: {reason}", peer=self.peer_name(), reason=str(error))
        # Pending requests get more time than close() would allow.
        self._linger_timer = self._clock.callLater(self._settings.limits.request_timeout_seconds, self._linger_ended)
        if request_id is not None:
            self._respond_error(request_id, error)
        self.close_when_idle()

    def evict_unread(self) -> None:
        """Close the connection.

        Called if all unread responses exceed their limit and this client has not read for the longest time.
        """
        limit_bytes, name = self._totals.unread_bound()
        self._close_unread(f"unread responses exceed {limit_bytes} bytes in total ({name})")

    def _unread_timed_out(self) -> None:
        self._unread_timer = None
        seconds = self._settings.limits.idle_timeout_seconds
        self._close_unread(f"it did not read its responses within {seconds} s ({UNREAD_SECONDS_SETTING})")

    def _close_unread(self, reason: str) -> None:
        if self.closing:
            self.abort()  # it was only waiting for the client to read the last responses
        else:
            self.violation(reason)

    def _stop_unread_timer(self) -> None:
        if self._unread_timer is not None:
            self._unread_timer.cancel()
            self._unread_timer = None

    # -- closing -----------------------------------------------------------------------------------------------------

    def refuse_requests(self) -> None:
        """Refuse new requests, since the server is stopping; pending ones still get their responses."""
        self._refuses_requests = True
        if self.peer_hello is None:
            self.close()

    def close_when_idle(self) -> None:
        """Close after the responses to all pending requests."""
        self._closes_when_idle = True
        if self._outstanding == 0:
            self.close()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Cancel running reads and release everything that is counted; called by Twisted."""
        super().connectionLost(reason)
        self._totals.clients -= self.peer_hello is not None and not self._from_node
        self._stop_unread_timer()
        self._totals.forget_unread(self)
        self._totals.partial.update(self, 0)
        for read in list(self._running_reads):
            read.cancel()

    def _stop(self) -> None:
        super()._stop()
        self._stop_unread_timer()  # the timer of close() replaces it
        self._totals.partial.update(self, 0)


def _code(error: object) -> str:
    """Return the result of a request for the log."""
    if isinstance(error, RaftKVError):
        return error.code
    return "ok" if error is None else "cancelled" if isinstance(error, CancelledError) else "internal"


def _key_bytes(gets: Sequence[_Get]) -> int:
    return sum([len(key) for _, keys, _ in gets for key in keys])


def _check_mode(consistency: int | None, *max_stale_ms: int | None) -> None:
    if consistency is None or not 0 <= consistency < len(CONSISTENCIES):
        raise BadRequest(f"consistency: unknown value {consistency}")
    if max_stale_ms and consistency != CONSISTENCY_NUMBERS["stale"]:
        raise BadRequest("max_stale: only for stale reads")
    if max_stale_ms and not 0 <= (max_stale_ms[0] or 0) <= MAX_STALE_MS:
        raise BadRequest(f"max_stale: expected 0 to {MAX_STALE_MS} ms, got {max_stale_ms[0]}")
