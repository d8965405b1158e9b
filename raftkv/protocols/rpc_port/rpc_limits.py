"""The limits of the RPC port: those of each connection, and the totals over all connections."""

from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from raftkv.config import Limits
from raftkv.errors import Overloaded
from raftkv.kvstore.page_cache import PageCache
from raftkv.protocols.framing import KIB, MIB, FrameLimits
from raftkv.protocols.rpc_port.command_rules import CommandRules
from raftkv.protocols.rpc_port.rpc_messages import RPC_LIMITS
from raftkv.transport.bufferlimit import BufferLimit
from raftkv.transport.descriptors import ConnectionQuota
from raftkv.transport.memory_account import SHORTAGE, SMALL_BYTES, MemoryAccount

# The names of the limits in the configuration, for messages.
PARTIAL_SETTING: Final = "limits.maxBufferedBodyBytes"
UNREAD_SETTING: Final = "limits.maxUnreadBytes"
UNREAD_SECONDS_SETTING: Final = "limits.idleTimeout"
_CONNECTIONS_SETTING: Final = "limits.maxConnections"


def frame_limits(*, max_transaction_operations: int) -> FrameLimits:
    """Return the frame limits for clients, which allow every valid transaction."""
    return replace(RPC_LIMITS, max_array_length=max(RPC_LIMITS.max_array_length, max_transaction_operations))


@dataclass(frozen=True, slots=True, kw_only=True)
class RpcSettings:
    """The settings of the RPC port.

    :ivar limits: of the node. ``max_buffered_body_bytes`` is for partial requests, of which the first 16 KiB of each
        connection are not counted. ``max_unread_bytes`` is for unread responses; those in the transport's buffer of 256
        KiB are not counted.
    :ivar frames: the limits of the frames of each connection; members may send longer arrays.
    :ivar rules: which commands are valid.
    :ivar max_outstanding: commands and keys of one connection without a response before the server stops reading from
        it. One read may exceed it.
    :ivar max_group_bytes: keys and values of separate writes that are combined into one call of the store.
    :ivar max_answer_bytes: values in the response to one GET of several keys.
    :ivar max_reads: CALLs of one connection that read the store at the same time; further ones are queued.
    :ivar max_waiting_reads: queued CALLs before the server stops reading from the connection.
    :ivar farewell_seconds: a stopping server refuses requests for this time before it closes idle connections. A client
        that finds its connection closed could not know whether its request was applied.
    """

    limits: Limits = field(default_factory=Limits)
    frames: FrameLimits = RPC_LIMITS
    rules: CommandRules = field(default_factory=CommandRules)
    max_outstanding: int = 8192
    max_group_bytes: int = 256 * KIB
    max_answer_bytes: int = 4 * MIB
    max_reads: int = 4
    max_waiting_reads: int = 64
    farewell_seconds: float = 0.2


class _Evictable(Protocol):
    def evict_partial(self) -> None: ...

    def evict_unread(self) -> None: ...


class RpcPortTotals:
    """What all connections of the port use together.

    :param quota: of the connections to all ports.
    :ivar account: of the node; it has all these bytes.
    :ivar partial: bytes of incomplete requests.
    :ivar unread: bytes of responses that clients do not read, and of requests that wait for these.
    :ivar member_bytes: the same for each member that is still reading. They are not evicted.
    :ivar pages: of ranges, in the memory that unread responses leave.
    :ivar waiting_bytes: keys of reads that wait for their barrier.
    :ivar clients: number of connections of clients.
    """

    def __init__(
        self, limits: Limits, quota: ConnectionQuota | None = None, account: MemoryAccount | None = None
    ) -> None:
        self.account = account = account or MemoryAccount()
        self._limits = limits
        self._quota = quota or ConnectionQuota()
        self.clients = 0
        self.partial: BufferLimit[_Evictable] = BufferLimit(
            lambda: limits.max_buffered_body_bytes, lambda connection: connection.evict_partial()
        )
        self.unread: BufferLimit[_Evictable] = BufferLimit(
            lambda: limits.max_unread_bytes, lambda connection: connection.evict_unread(), account.responses
        )
        self.member_bytes: dict[_Evictable, int] = {}
        account.responses.count(lambda: sum(self.member_bytes.values()))
        self.pages = PageCache(lambda: self.unread_bound()[0], lambda: self.unread.total_bytes)
        self.unread.make_room = self.pages.trim
        self.waiting_bytes = 0
        account.responses.count(lambda: self.pages.size_bytes, self.pages.clear, is_cache=True)
        account.requests.count(lambda: self.partial.total_bytes + self.waiting_bytes)

    def unread_bound(self) -> tuple[int, str]:
        """Return the present limit of unread responses, and its name."""
        return self.account.responses.bound(self._limits.max_unread_bytes, UNREAD_SETTING)

    def forget_unread(self, connection: _Evictable) -> None:
        """Stop counting the unread responses of a connection."""
        self.unread.update(connection, 0)
        self.member_bytes.pop(connection, None)

    def reason_to_refuse_client(self) -> str:
        """Return why another client cannot be served; empty if it can."""
        if self.clients >= self._limits.max_connections:
            return f"{self._limits.max_connections} connections are open ({_CONNECTIONS_SETTING})"
        if self._quota.is_full or self.clients >= self._quota.port_limit:
            return f"{self.clients} connections are open (the node's limit of open files)"
        if not self.account.admits_connection(others := self._quota.open_count - 1):
            return f"{others} connections are open ({SHORTAGE})"
        return ""

    def add_waiting(self, size_bytes: int, reads: int) -> None:
        """Count keys of reads; the caller subtracts them from ``waiting_bytes`` after the barrier.

        :param reads: how many requests have these keys.
        :raises Overloaded: there are too many.
        """
        limit = self._limits.max_buffered_body_bytes
        if self.waiting_bytes + size_bytes > limit:
            raise Overloaded(f"pending reads exceed {limit} bytes in total ({PARTIAL_SETTING})")
        if size_bytes > SMALL_BYTES and not self.account.requests.admits(size_bytes // reads, is_counted=False):
            raise Overloaded(f"pending reads exceed {SHORTAGE}")
        self.waiting_bytes += size_bytes
