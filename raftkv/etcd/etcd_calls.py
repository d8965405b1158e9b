"""One call of etcd's API: its interface to the transports, and the means by which a handler waits for the store.

Handlers are coroutines. :class:`EtcdCall` resumes them within the callbacks of the store, without a ``Deferred``: that
is faster, and the state must be read within the callback of its barrier.
"""

import hashlib
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from random import Random
from typing import TYPE_CHECKING, Any, Final, Protocol

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.access.authorizer import Authorizer
from raftkv.access.caller_access import Access
from raftkv.access.default_access import LoginRequired
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.config import Limits
from raftkv.errors import InvariantViolation, NoLeader, RaftKVError, RequestTimeout, StorageError, Unauthenticated
from raftkv.etcd.etcd_errors import CANCELLED, INTERNAL, INVALID_ARGUMENT, EtcdError, etcd_error, server_error
from raftkv.etcd.response_memory import ResponseMemory
from raftkv.etcd.shared_poll import SharedPoll
from raftkv.interfaces import Command, Consistency, IBackups, INode, Result
from raftkv.kvstore.command_checks import CommandChecker
from raftkv.kvstore.commands import error_of_result
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.transport.memory_account import MemoryAccount
from raftkv.transport.reactor_calls import reactor_calls

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store

Request = Any  #: a protobuf message; the classes are created at run time
Response = dict[str, Any]  #: the fields of a message by name
Resume = Callable[[Any], None]  #: continues a handler with a value, or raises an exception in it

_POLL_SECONDS: Final = 0.05  # while a call waits for a leader
_LEADER_CHECK_SECONDS: Final = 1.0  # for the streams that require one

_log: Final = Logger()


@dataclass(slots=True)  # one for each request to the gateway: frozen and with keywords, it takes four times as long
class CallContext:
    """The metadata of a call.

    :ivar token: as the client sent it; empty for none.
    :ivar requires_leader: whether the call must fail on a node without a leader, even if it could be served.
    :ivar peer: the connection.
    :ivar is_binary: whether the transport is gRPC, which also takes an ``EncodedResponse``.
    :ivar host: the header ``Host`` or ``:authority``; gRPC passes it only to MemberList.
    """

    token: bytes = b""
    requires_leader: bool = False
    peer: ConnectionFacts = field(default_factory=ConnectionFacts)
    is_binary: bool = False
    host: bytes = b""


class ResponseSink(Protocol):
    """The transport's side of a stream."""

    def send(self, response: Response) -> bool:
        """Send a message, and return whether the client keeps up. If not, :meth:`RequestStream.resume` follows."""

    def send_framed(self, pieces: list[bytearray]) -> bool:
        """Do the same with the pieces of an :class:`~raftkv.etcd.encoded_revision.EncodedRevision`, and keep them."""

    def end(self, error: EtcdError | None) -> None:
        """End the stream; this is the last call."""


class BinarySink(ResponseSink, Protocol):
    """A transport that sends protobuf's binary form, so that streams can share the work of encoding."""

    def send_encoded(self, messages: list[bytes]) -> bool:
        """Send messages; otherwise like :meth:`send`."""


class RequestStream(Protocol):
    """The API's side of a stream. After the end of the stream, its methods do nothing."""

    def receive(self, request: Request) -> None:
        """Process a message of the client."""

    def half_close(self) -> None:
        """Note that the client sends no more messages."""

    def resume(self) -> None:
        """Send again, since the client has caught up."""

    def close(self) -> None:
        """Stop without calling the sink, since the client is gone."""


class EtcdMember:
    """What all calls to one node share.

    :ivar call_soon: calls a function in the next turn of the reactor.
    :ivar random: draws lease ids.
    :ivar queued_bytes: size of the requests that wait in all streams.
    :ivar version: the version of etcd that the node reports.
    :ivar remaining_counts: the number of keys after each recent page, by namespace, revision, start and end.
    :ivar encoded_event_bytes: size of the incomplete revisions that watches hold.
    :ivar turns: limits the work of long reads in one turn of the reactor.
    :ivar lost_leader: calls back when :meth:`has_lost_leader` holds.
    :ivar election_end: also calls back when there is a leader.
    :ivar next_attempt: calls back after a short time.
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
        guessed_http_addr: str,
    ) -> None:
        self.authorizer = authorizer
        self.node = node
        self.backups = backups
        self.limits = limits
        self.account = account
        self.clock = clock
        self.call_soon = reactor_calls(clock).soon
        self.random = random
        self.queued_bytes = 0
        self.version = version
        self.guessed_http_addr = guessed_http_addr
        self.memory = ResponseMemory(limits, account, clock)
        self.remaining_counts: dict[tuple[int | None, int, bytes, bytes], int] = {}
        self.encoded_event_bytes = 0
        account.requests.count(lambda: self.queued_bytes)
        account.responses.count(lambda: self.encoded_event_bytes)
        self.turns = TurnBudget(clock)
        self.checker = CommandChecker(limits)
        self.lost_leader = SharedPoll(clock, _LEADER_CHECK_SECONDS, self.has_lost_leader)
        self.election_end = SharedPoll(
            clock, _POLL_SECONDS, lambda: node.leadership().leader is not None or self.has_lost_leader()
        )
        self.next_attempt = SharedPoll(clock, _POLL_SECONDS, lambda: True)

    def id_of(self, node_id: str) -> int:
        """Return the number by which etcd's clients know a member."""
        return _hashed(f"{self._cluster_id}/{node_id}")

    def has_lost_leader(self) -> bool:
        """Return whether this node has had no leader for ``limits.leaderWait``. Shorter elections stay hidden."""
        leadership = self.node.leadership()
        return leadership.leader is None and leadership.leaderless_seconds >= self.limits.leader_wait_seconds

    def header(self, revision: int) -> Response:
        """Return the header of a response."""
        return {
            "cluster_id": self._cluster_id,
            "member_id": self.member_id,
            "revision": revision,
            "raft_term": self.node.leadership().term,
        }

    @cached_property
    def member_id(self) -> int:
        """The number of this node."""
        return self.id_of(self.node.leadership().node_id)

    @cached_property
    def _cluster_id(self) -> int:
        return _hashed(self.node.status()["cluster_id"])


def _hashed(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest())


@types.coroutine
def callback(start: Callable[[Resume], object]) -> Generator[Any, Any, Any]:
    """Call a function with a callback, and return the callback's argument; raise it if it is an exception."""
    return (yield start)


async def result_of[T](deferred: Deferred[T]) -> T:
    """Wait for a ``Deferred`` in a handler."""
    result: T = await callback(lambda resume: deferred.addCallbacks(resume, lambda failure: resume(failure.value)))
    return result


class EtcdCall:
    """Runs one handler.

    :param done: called with the result of the handler or its :exc:`EtcdError`, unless the call was cancelled.
    :ivar store: the store as the caller may use it; set when the call is admitted.
    """

    __slots__ = ("_done", "_handler", "_is_cancelled", "_is_interruptible", "context", "member", "store")

    store: Access

    def __init__(self, member: EtcdMember, context: CallContext, done: Callable[[Any], None]) -> None:
        self.member = member
        self.context = context
        self._done: Callable[[Any], None] | None = done  # dropped at the end, since it usually refers to this call
        self._is_cancelled = False
        self._is_interruptible = False

    def run(self, handler: Coroutine[Any, Any, object]) -> None:
        """Start the handler."""
        self._handler = handler
        self._resume(None)

    def cancel(self) -> None:
        """Drop the result, and end a wait in :meth:`interruptible`. Reads and writes in progress complete."""
        self._is_cancelled, self._done = True, None
        if self._is_interruptible:
            self._resume(_cancelled())

    def _resume(self, value: Any) -> None:
        try:
            start = self._handler.throw(value) if isinstance(value, BaseException) else self._handler.send(value)
        except StopIteration as finished:
            outcome = finished.value
        except EtcdError as error:
            outcome = error.with_traceback(None)
        except RaftKVError as error:
            outcome = self.translated(error.with_traceback(None))
        except InvariantViolation, StorageError:
            raise  # they stop the node
        except Exception as error:
            _log.failure("a call of etcd's API failed", Failure(error))
            outcome = server_error(INTERNAL, "an error of the server; its log has the details")
        else:
            start(self._resume)
            return
        done, self._done = self._done, None
        if done is not None:
            done(outcome)

    # -- for handlers ---------------------------------------------------------------------------------------------

    def is_cancelled(self) -> bool:
        """Return whether the caller has stopped waiting."""
        return self._is_cancelled

    def translated(self, error: RaftKVError) -> EtcdError:
        """Return an error as this caller receives it."""
        if isinstance(error, Unauthenticated) and not (self.context.token or isinstance(error, LoginRequired)):
            return server_error(INVALID_ARGUMENT, "user name is empty")
        return etcd_error(error)

    def beside(self, done: Callable[[Any], None]) -> EtcdCall:
        """Return a call of the same admitted caller, for another handler."""
        call = EtcdCall(self.member, self.context, done)
        call.store = self.store
        return call

    def header(self, revision: int = 0) -> Response:
        """Return the header of a response; by default with the latest revision that this node has reported."""
        return self.member.header(revision or max(self.store.revision(), self.store.position().revision))

    def state_header(self) -> Response:
        """Return the header of a response that is read from this node's state."""
        return self.member.header(self.store.revision())

    async def read(self, consistency: Consistency = "linearizable") -> Store:
        """Begin a request that reads, and return the state. It is valid until the handler waits again."""
        await callback(partial(self.store.read, consistency))
        return self.store.state()

    async def barrier(self, consistency: Consistency = "linearizable") -> Store:
        """Do the same without counting a read against the caller's rate: for a later step, or a step of a write."""
        await callback(partial(self.store.barrier, consistency))
        return self.store.state()

    async def propose(self, command: Command) -> Result:
        """Replicate a valid command, and return its result, whatever the status."""
        results: Sequence[Result] = await callback(partial(self.store.write, (command,)))
        return results[0]

    async def write(self, command: Command) -> Result:
        """Check and replicate a command. Return its result, or raise the error that the result stands for."""
        self.member.checker.check(command)
        return successful(command, await self.propose(command))

    async def next_turn(self) -> None:
        """Let the reactor serve other clients."""
        await callback(lambda resume: self.member.turns.later(partial(resume, None)))
        if self._is_cancelled:
            raise _cancelled()

    async def pause(self) -> None:
        """Do the same between two steps of a long read."""
        await self.next_turn()
        await self.barrier("stale")  # fails if the node has stopped serving meanwhile

    async def require_leader(self) -> None:
        """Wait for the end of an election, or raise :exc:`NoLeader`."""
        while self.member.node.leadership().leader is None:
            if self.member.has_lost_leader():
                raise NoLeader
            await self._await_poll(self.member.election_end)

    async def patiently(self, step: Callable[[], Awaitable[object]]) -> None:
        """Repeat a step of a watch until there is a leader: after ``no leader``, Go's client gives up all watches."""
        while True:
            try:
                await step()
                return
            except (NoLeader, RequestTimeout) as error:
                # The subclasses say that this node cannot serve even with a leader.
                if self.context.requires_leader or type(error) not in (NoLeader, RequestTimeout):
                    raise
            await self._await_poll(self.member.next_attempt)

    async def _await_poll(self, poll: SharedPoll) -> None:
        poll.add(resume := partial(self._resume, None))
        try:
            await self.interruptible(lambda resume: None)
        finally:
            poll.discard(resume)

    async def interruptible(self, start: Callable[[Resume], object]) -> Any:
        """Wait like :func:`callback`, for an event that may never come.

        :raises EtcdError: the call was cancelled; the handler must then prevent the callback.
        """
        if self._is_cancelled:
            raise _cancelled()
        self._is_interruptible = True
        try:
            return await callback(start)
        finally:
            self._is_interruptible = False


def successful(command: Command, result: Result) -> Result:
    """Return the result of a command, or raise the error that it stands for."""
    error = error_of_result(command, result)
    if error is not None:
        raise error
    return result


def _cancelled() -> EtcdError:
    return EtcdError(CANCELLED, "context canceled")
