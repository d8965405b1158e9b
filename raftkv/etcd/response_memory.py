"""Lets reads wait until their responses fit into ``limits.maxUnreadBytes`` and into the node's memory account.

A read reserves memory while it collects records. Only one read, the first, waits with its records; so reads cannot wait
for each other. Any other read that finds no room discards its records, and begins again when it is the first.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Any, Final, Literal, Protocol

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from raftkv.config import LIMIT_KEYS, Limits
from raftkv.errors import Overloaded
from raftkv.kvstore.page_cache import PageCache
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.transport.memory_account import MEMORY_SETTING, SHORTAGE, MemoryAccount

FREE_BYTES: Final = 2048  #: a smaller response never waits; this is also about the memory of a waiting call
DOCUMENT_BYTES: Final = 400  #: memory of a record in a response that is not encoded, without key and value

# Shares of a limit. The rest is for watches, for the responses of writes, and for the other routes of the port.
LARGE_SHARE: Final = 3 / 4  #: up to which the first read may fill the memory beside other responses
_SMALL_SHARE: Final = 7 / 8  # likewise any small read, which therefore passes a large one that waits
_UNCONTENDED_SHARE: Final = 1 / 2  # likewise any read, while none waits
_SMALL: Final = 1 / 128
_NEGLIGIBLE: Final = 1 / 64

# Of the account's share for responses, for a single one. Encoding takes a multiple of the size.
_ENCODED_DIVISOR: Final = 2
_DOCUMENT_DIVISOR: Final = 6

_LOOK_SECONDS: Final = 0.005
_SMALL_STALL_SECONDS: Final = 1.0  # for which clients that do not read may keep a small read out of the account

_Response = dict[str, Any]
_Resume = Callable[[Any], None]


class WaitingCall(Protocol):
    """The means of :class:`~raftkv.etcd.etcd_calls.EtcdCall` by which a read waits."""

    context: Any

    async def interruptible(self, start: Callable[[_Resume], object]) -> Any: ...

    async def barrier(self, consistency: Literal["stale"]) -> object: ...


class SizedResponse(dict[str, Any]):
    """A response whose memory a transport has to keep reserved until it is encoded."""

    def __init__(self, fields: _Response, size_bytes: int) -> None:
        super().__init__(fields)
        self.size_bytes = size_bytes


class EncodedResponse(dict[str, Any]):
    """A response without fields, for a call whose context ``is_binary``.

    :ivar message: in protobuf's binary form, after room for the prefix of gRPC.
    :ivar rest: the further pieces of a long one.
    """

    __slots__ = ("message", "rest")

    def __init__(self, message: bytearray, *rest: bytearray) -> None:
        self.message, self.rest = message, rest


class _NoRoom(Exception):
    """The read has to begin again."""


class ResponseMemory:
    """The memory for the responses of one node's HTTP port.

    :ivar reserved_bytes: for the responses that are being collected or encoded.
    :ivar unread_bytes: returns the size of the output that waits for clients; set by the server.
    :ivar pages: of ranges, in the memory that both leave.
    :ivar has_values_in_memory: whether a read refers to the store's values, while an engine would return copies.
    """

    def __init__(self, limits: Limits, account: MemoryAccount, clock: IReactorTime) -> None:
        self._limits = limits
        self._account = account
        self._clock = clock
        self.warnings = RateLimitedLog(Logger(), clock.seconds)
        self.reserved_bytes = 0
        self.has_values_in_memory = False
        self.unread_bytes: Callable[[], int] = lambda: 0
        self.pages = PageCache(self._limit_bytes, lambda: self._others_bytes(None))
        self._first: Reservation | None = None
        # Connections take turns, so that one with thousands of reads does not hold up the others.
        self._queues: OrderedDict[int, OrderedDict[Reservation, _Resume]] = OrderedDict()
        self._queued_bytes = 0
        self._timer: IDelayedCall | None = None  # resumes the first read
        self._progress_seconds: float | None = None  # when clients last freed memory for which reads wait
        self._peak_bytes = 0  # since then
        account.responses.count(lambda: self.reserved_bytes)
        account.responses.count(lambda: self.pages.size_bytes, self.pages.clear, is_cache=True)
        account.requests.count(lambda: self._queued_bytes)

    def _limit_bytes(self) -> int:
        return min(self._limits.max_unread_bytes, self._account.responses.size_bytes)

    def largest(self, *, is_encoded: bool, shared_bytes: int = 0) -> tuple[int, str]:
        """Return the size that no single response may exceed, and the name of that limit. Any single record fits.

        :param is_encoded: whether the records are encoded while they are collected.
        :param shared_bytes: of values that it never copies as a whole. They need no memory now. But they have to fit
            into the share, since the response keeps them if they are deleted meanwhile.
        """
        limits, share_bytes = self._limits, self._account.responses.size_bytes
        own_bytes = share_bytes // (_ENCODED_DIVISOR if is_encoded else _DOCUMENT_DIVISOR)
        size_bytes = min(own_bytes + shared_bytes, share_bytes)
        size_bytes = max(size_bytes, limits.max_key_bytes + limits.max_value_bytes + FREE_BYTES)
        if size_bytes < limits.max_unread_bytes:
            return size_bytes, SHORTAGE
        return limits.max_unread_bytes, LIMIT_KEYS["max_unread_bytes"]

    async def read(
        self, call: WaitingCall, request: Any, read: Callable[[Reservation], Awaitable[_Response]]
    ) -> _Response:
        """Return the response of a read whose barrier has passed. A later state is as consistent.

        :param read: called again if it has found no room.
        :raises Overloaded: the waiting requests exceed ``limits.maxBufferedBodyBytes``.
        """
        reservation = Reservation(self, call)
        try:
            while True:
                try:
                    response = await read(reservation)
                except _NoRoom:
                    reservation.resize(0)
                else:
                    size_bytes = reservation.size_bytes
                    is_sized = size_bytes > FREE_BYTES and type(response) is not EncodedResponse
                    return SizedResponse(response, size_bytes) if is_sized else response
                await self._wait_in_queue(reservation, request.ByteSize() + FREE_BYTES)
                await call.barrier("stale")
        finally:
            reservation.resize(0)
            if self._first is reservation:
                self._start_next()

    def has_room(self, size_bytes: int, reservation: Reservation | None = None) -> bool:
        """Return whether a response may have a size now."""
        return size_bytes <= FREE_BYTES or self._obstacle_bytes(size_bytes, reservation) is None

    def _obstacle_bytes(self, size_bytes: int, reservation: Reservation | None) -> int | None:
        """Return how much the others hold in the limit that has no room, the port's or the account's; else ``None``."""
        responses = self._account.responses
        is_first = reservation is not None and reservation is self._first
        if self._is_small(size_bytes):
            share = _SMALL_SHARE
        else:
            share = LARGE_SHARE if is_first else 0 if self._first else _UNCONTENDED_SHARE
        for limit_bytes, others_bytes in (
            (self._limits.max_unread_bytes, self._others_bytes(reservation)),
            (responses.size_bytes, responses.used_bytes() - (reservation.size_bytes if reservation else 0)),
        ):
            is_alone = is_first and others_bytes <= _NEGLIGIBLE * limit_bytes
            if not is_alone and others_bytes + size_bytes > share * limit_bytes:
                return others_bytes
        return None

    def _is_small(self, size_bytes: int) -> bool:
        return size_bytes <= _SMALL * self._limits.max_unread_bytes

    def _others_bytes(self, reservation: Reservation | None) -> int:
        return self.reserved_bytes + self.unread_bytes() - (reservation.size_bytes if reservation else 0)

    async def wait_for_room(self, reservation: Reservation, size_bytes: int) -> None:
        """Wait as the first read, or end the read if another one is the first."""
        if self._first not in (None, reservation):
            raise _NoRoom
        self._first = reservation
        if reservation.waits_until is None:  # smaller reads may keep passing it
            reservation.waits_until = self._clock.seconds() + self._limits.idle_timeout_seconds
        responses, patience_seconds = self._account.responses, self._limits.request_timeout_seconds
        if self._is_small(size_bytes) and responses.size_bytes < self._limits.max_unread_bytes:
            patience_seconds = min(patience_seconds, _SMALL_STALL_SECONDS)
        while (others_bytes := self._obstacle_bytes(size_bytes, reservation)) is not None:
            is_late = self._clock.seconds() >= reservation.waits_until
            if is_late or self._are_clients_stalled(others_bytes, patience_seconds):
                # The account drops the output that has not been read for longest, as the server does at its limit.
                used_bytes = responses.used_bytes()
                responses.make_room(size_bytes - reservation.size_bytes + int((1 - LARGE_SHARE) * responses.size_bytes))
                self._peak_bytes -= used_bytes - responses.used_bytes()  # that is no progress of the clients
                return
            await reservation.call.interruptible(self._look_later)
            await reservation.call.barrier("stale")
        self._progress_seconds = None

    def _look_later(self, resume: _Resume) -> None:
        self._timer = self._clock.callLater(_LOOK_SECONDS, resume, None)

    def _are_clients_stalled(self, others_bytes: int, patience_seconds: float) -> bool:
        now_seconds = self._clock.seconds()
        self._peak_bytes = max(self._peak_bytes, others_bytes)
        if self._progress_seconds is None or others_bytes <= self._peak_bytes - _NEGLIGIBLE * self._limit_bytes():
            self._progress_seconds, self._peak_bytes = now_seconds, others_bytes
        return now_seconds >= self._progress_seconds + patience_seconds

    async def _wait_in_queue(self, reservation: Reservation, request_bytes: int) -> None:
        if self._queued_bytes + request_bytes > self._limits.max_buffered_body_bytes:
            setting = "limits.maxBufferedBodyBytes"
            raise self.warnings.limit_reached(setting, Overloaded(f"the waiting requests exceed {setting}"))
        if not self._account.requests.admits(request_bytes, is_counted=False):
            raise self.warnings.limit_reached(MEMORY_SETTING, Overloaded(f"the waiting requests exceed {SHORTAGE}"))
        connection = id(reservation.call.context.peer)

        def enter(resume: _Resume) -> None:
            self._queues.setdefault(connection, OrderedDict())[reservation] = resume

        self._queued_bytes += request_bytes
        try:
            await reservation.call.interruptible(enter)
        finally:
            self._queued_bytes -= request_bytes
            queue = self._queues.get(connection)
            if queue and queue.pop(reservation, None) and not queue:
                del self._queues[connection]

    def _start_next(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()  # the first read was cancelled
        if not self._queues:
            self._first = self._progress_seconds = None
            return
        connection, queue = self._queues.popitem(last=False)
        self._first, resume = queue.popitem(last=False)
        if queue:
            self._queues[connection] = queue
        self._timer = self._clock.callLater(0, resume, None)  # after the transport has counted the last response


class Reservation:
    """The memory of one read."""

    __slots__ = ("_memory", "call", "size_bytes", "waits_until")

    def __init__(self, memory: ResponseMemory, call: WaitingCall) -> None:
        self._memory = memory
        self.call = call
        self.size_bytes = 0
        self.waits_until: float | None = None

    async def grow(self, size_bytes: int) -> None:
        """Reserve a total size, for records that the read has just collected. The state may change meanwhile."""
        if size_bytes > self.size_bytes:
            if not self._memory.has_room(size_bytes, self):
                await self._memory.wait_for_room(self, size_bytes)
            self.resize(size_bytes)
            self._memory.pages.trim()

    def resize(self, size_bytes: int) -> None:
        """Set the size without waiting."""
        self._memory.reserved_bytes += size_bytes - self.size_bytes
        self.size_bytes = size_bytes
