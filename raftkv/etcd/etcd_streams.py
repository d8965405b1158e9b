"""The life of a stream of etcd's API: queued requests, back-pressure and its end. Also the stream of keepalives."""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice, repeat
from typing import Final, cast

from twisted.internet.interfaces import IDelayedCall

from raftkv.errors import Forbidden, LeaseNotFound, NoLeader, Overloaded, RaftKVError
from raftkv.etcd.etcd_calls import (
    BinarySink,
    CallContext,
    EtcdCall,
    EtcdMember,
    Request,
    Response,
    ResponseSink,
    Resume,
)
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.etcd.etcd_messages import MESSAGES
from raftkv.interfaces import Result
from raftkv.kvstore import commands
from raftkv.transport.memory_account import MEMORY_SETTING, SHORTAGE, SMALL_BYTES

_REQUEST_BYTES: Final = 512  # memory of a queued request besides its fields
_GUARANTEED_BYTES: Final = 2048  # of a stream's queue, even if other streams have used up the node's limit
_REQUESTS_IN_TURN: Final = 16  # also bounds the recursion of callbacks that are called at once
_REPEAT_SECONDS: Final = 0.5  # after a keepalive was refused for now
_MAX_UNANSWERED: Final = 4096  # keepalives of a stream, beyond which such a refusal ends it
_RENEWED_TOGETHER: Final = 256
_RENEWED: Final = MESSAGES["LeaseKeepAliveResponse"]

_Renewal = tuple[int, int]  # a lease, and the number of requests that wait for it


class EtcdStream:
    """Connects a transport to the handler of a stream, which ends when the handler does.

    Implements :class:`~raftkv.etcd.etcd_calls.RequestStream`.

    :ivar call: runs the handler.
    :ivar on_resume: called when the client has caught up.
    :ivar is_binary: whether :meth:`send_encoded` can be used.
    """

    def __init__(self, member: EtcdMember, context: CallContext, sink: ResponseSink) -> None:
        self.call = EtcdCall(member, context, self.end)
        self._on_request: Callable[[Request], None] | None = None
        self.on_resume: Callable[[], None] | None = None
        self.is_writable = True
        self.is_binary = hasattr(sink, "send_encoded")
        self._sink: ResponseSink | None = sink
        self._requests: deque[Request] = deque()
        self._queued_bytes = 0
        self._taken_in_turn = 0
        self._is_half_closed = False
        self._waiting: Resume | None = None

    # -- called by the transport ----------------------------------------------------------------------------------

    def receive(self, request: Request) -> None:
        if self._on_request is not None and self.is_writable and not self._requests:
            self._on_request(request)
            return
        if self._sink is None:
            return
        self._count(size_bytes := request.ByteSize() + _REQUEST_BYTES)
        self._requests.append(request)
        self.wake()
        member = self.call.member
        is_node_full = member.queued_bytes > member.limits.max_buffered_body_bytes
        if self._queued_bytes > (_GUARANTEED_BYTES if is_node_full else member.limits.max_body_bytes):
            setting = "limits.maxBufferedBodyBytes" if is_node_full else "limits.maxBodyBytes"
            error = Overloaded(f"the waiting requests of the stream exceed {setting}")
            self.fail(member.memory.warnings.limit_reached(setting, error))
        elif self._queued_bytes > SMALL_BYTES and not member.account.requests.admits(size_bytes, is_counted=True):
            error = Overloaded(f"the waiting requests of streams exceed {SHORTAGE}")
            self.fail(member.memory.warnings.limit_reached(MEMORY_SETTING, error))

    def _count(self, added_bytes: int) -> None:
        self._queued_bytes += added_bytes
        self.call.member.queued_bytes += added_bytes

    def half_close(self) -> None:
        self._is_half_closed = True
        self.wake()

    def resume(self) -> None:
        self.is_writable = True
        if self.on_resume is not None:
            self.on_resume()
        self.wake()

    def close(self) -> None:
        self._sink = self._waiting = self._on_request = self.on_resume = None
        self._requests.clear()
        self._count(-self._queued_bytes)
        if self.call.context.requires_leader:
            self.call.member.lost_leader.discard(self.require_leader)
        self.call.cancel()

    # -- called by the handler ------------------------------------------------------------------------------------

    def take_requests(self, on_request: Callable[[Request], None]) -> None:
        """Have requests passed to a function, except those that have to wait for :meth:`next_request`."""
        if self._sink is not None:
            self._on_request = on_request

    async def next_request(self) -> Request | None:
        """Return the next request once the client reads its responses; ``None`` after the last one."""
        self._taken_in_turn = self._taken_in_turn + 1 if self._requests else 0
        if self._taken_in_turn > _REQUESTS_IN_TURN:
            self._taken_in_turn = 0
            await self.call.next_turn()
        await self.until(lambda: self.is_writable if self._requests else self._is_half_closed)
        if not self._requests:
            return None
        request = self._requests.popleft()
        self._count(-request.ByteSize() - _REQUEST_BYTES)
        return request

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition, which is checked after each :meth:`wake`.

        :raises EtcdError: the stream has ended.
        """
        while self._sink is None or not condition():
            await self.call.interruptible(self._wait)

    def _wait(self, resume: Resume) -> None:
        self._waiting = resume

    def wake(self) -> None:
        """Let the handler check the condition that it waits for."""
        resume, self._waiting = self._waiting, None
        if resume is not None:
            resume(None)

    def send(self, response: Response) -> None:
        """Send a message, unless the stream has ended."""
        if self._sink is not None and not self._sink.send(response):
            self.is_writable = False

    def send_encoded(self, messages: list[bytes]) -> None:
        """Do the same with messages in protobuf's binary form."""
        if self._sink is not None and not cast(BinarySink, self._sink).send_encoded(messages):
            self.is_writable = False

    def send_framed(self, pieces: list[bytearray]) -> None:
        """Do the same with messages in the form and framing of the transport."""
        if self._sink is not None and not self._sink.send_framed(pieces):
            self.is_writable = False

    def fail(self, error: RaftKVError) -> None:
        """End the stream with an error of the store."""
        self.end(self.call.translated(error))

    def end(self, error: EtcdError | None) -> None:
        """End the stream and its handler."""
        sink = self._sink
        if sink is not None:
            self.close()
            sink.end(error)

    def require_leader(self) -> None:
        """End the stream when this node has had no leader for as long as a read waits for one."""
        if self.call.member.has_lost_leader():
            self.fail(NoLeader())
        elif self._sink is not None:
            self.call.member.lost_leader.add(self.require_leader)


async def keep_alive(stream: EtcdStream) -> None:
    """Renew leases concurrently: a client may have thousands on one stream, which cannot wait for each other."""
    renewals = _Renewals(stream)
    stream.take_requests(renewals.add)
    try:
        while (request := await stream.next_request()) is not None:
            renewals.add(request)
        await stream.until(lambda: not renewals.pending)
    finally:
        renewals.close()


class _Renewals:
    """The keepalives of one stream. Those that arrive in one turn share a write.

    A response cannot carry an error, and ending the stream would stop all renewals. So a keepalive that a rate or a
    limit refuses is repeated. A lease that the caller may not renew is reported as lost, with the TTL 0, unless it is
    the only one on the stream.

    :ivar pending: number of requests without a response.
    """

    def __init__(self, stream: EtcdStream) -> None:
        self.pending = 0
        self._stream = stream
        self._member = stream.call.member
        self._arrived: list[int] = []
        self._leases: set[int] = set()  # the first two
        self._refused: Counter[int] = Counter()  # requests by lease; one repeat answers all of them
        self._repeat: IDelayedCall | None = None
        self._is_closed = False

    def add(self, request: Request) -> None:
        """Renew the lease of a request."""
        self.pending += 1
        if not self._arrived:
            self._member.call_soon(self._renew_arrived)
        self._arrived.append(request.ID)

    def close(self) -> None:
        """Repeat nothing any more."""
        self._is_closed = True
        if self._repeat is not None:
            self._repeat.cancel()

    def _renew_arrived(self) -> None:
        arrived, self._arrived = self._arrived, []
        if len(self._leases) < 2:
            self._leases.update(islice(set(arrived), 2))
        # Go's client repeats a late keepalive twice a second. If each cost a command, a busy node would fall further
        # behind. With several leases, merging would change the order of the responses.
        self._renew([(arrived[0], len(arrived))] if len(self._leases) == 1 else [*zip(arrived, repeat(1))])

    def _repeat_refused(self) -> None:
        refused, self._refused, self._repeat = self._refused, Counter(), None
        self._renew([*refused.items()])

    def _renew(self, renewals: list[_Renewal]) -> None:
        if impossible := [each for each in renewals if each[0] <= 0]:
            self._written(impossible, LeaseNotFound(impossible[0][0]))
            renewals = [each for each in renewals if each[0] > 0]
        size = min(_RENEWED_TOGETHER, self._member.limits.max_combined_commands)
        written = partial(self._written_after, self._member.clock.seconds())
        for start in range(0, len(renewals), size):
            part = renewals[start : start + size]
            self._stream.call.store.write_each(part, [commands.keepalive(lease) for lease, _ in part], written)

    def _written_after(
        self, started: float, renewals: Sequence[_Renewal], outcome: Sequence[Result] | RaftKVError
    ) -> None:
        seconds = self._member.clock.seconds() - started
        if seconds > self._member.limits.slow_request_seconds:
            result = outcome.code if isinstance(outcome, RaftKVError) else "ok"
            for _ in renewals:
                self._stream.call.store.report_slow("/etcdserverpb.Lease/LeaseKeepAlive", None, result, 0, seconds)
        self._written(renewals, outcome)

    def _written(self, renewals: Sequence[_Renewal], outcome: Sequence[Result] | RaftKVError) -> None:
        answers: list[tuple[int, int]] = []  # leases and their TTL
        fatal = None
        outcomes: Sequence[Result | RaftKVError]
        outcomes = [outcome] * len(renewals) if isinstance(outcome, RaftKVError) else outcome
        for (lease, requests), result in zip(renewals, outcomes, strict=True):
            if not isinstance(result, RaftKVError) and result[0] == commands.OK:
                answers += [(lease, result[1] // 1000 or 1)] * requests
                continue
            error = result if isinstance(result, RaftKVError) else commands.error_of_result((), result)
            if isinstance(error, LeaseNotFound) or (isinstance(error, Forbidden) and len(self._leases) > 1):
                answers += [(lease, 0)] * requests
            elif isinstance(error, Overloaded) and not self._is_closed and self.pending <= _MAX_UNANSWERED:
                self._refused[lease] += requests
                self._repeat = self._repeat or self._member.clock.callLater(_REPEAT_SECONDS, self._repeat_refused)
            else:
                fatal = fatal or error
        if answers:
            self._answer(answers)
        if fatal is not None:
            self._stream.fail(fatal)
        elif not self.pending:
            self._stream.wake()

    def _answer(self, answers: list[tuple[int, int]]) -> None:
        self.pending -= len(answers)
        stream, header = self._stream, self._stream.call.header()
        if stream.is_binary:
            head, create = _RENEWED.encode({"header": header}), _RENEWED.create
            stream.send_encoded([head + create(ID=lease, TTL=ttl).SerializeToString() for lease, ttl in answers])
        else:
            for lease, ttl in answers:
                stream.send({"header": header, "ID": lease, "TTL": ttl})
