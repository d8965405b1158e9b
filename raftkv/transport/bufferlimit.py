"""A limit on the bytes that all connections of a port buffer together."""

from collections.abc import Callable

from raftkv.transport.memory_account import Share


class BufferLimit[ConnectionT]:
    """Counts buffered bytes by connection. Past the limit, the connection that has been counted for longest is evicted.

    Refusing the newest connection instead would let a few clients that never read, or never finish a request, block all
    others.

    :param limit_bytes: returns the limit for all connections together.
    :param evict: releases the buffers of a connection, which is not counted any more when this is called.
    :param share: of the node's account, if that evicts too.
    :ivar total_bytes: of all connections; above the limit only during an eviction.
    :ivar make_room: called when a connection buffers more, so that a cache can give up its part of the limit.
    """

    def __init__(
        self, limit_bytes: Callable[[], int], evict: Callable[[ConnectionT], None], share: Share | None = None
    ) -> None:
        self.limit_bytes = limit_bytes
        self.total_bytes = 0
        self.make_room: Callable[[], None] = lambda: None
        self._evict = evict
        self._buffered_bytes: dict[ConnectionT, int] = {}  # in the order in which the connections began to buffer
        self._numbers: dict[ConnectionT, int] = {}  # of the same connections, from the share
        self._share = share or Share()
        self._share.count(
            lambda: self.total_bytes, self._evict_oldest, oldest=lambda: next(iter(self._numbers.values()))
        )

    def bytes_of(self, connection: ConnectionT) -> int:
        """Return what a connection buffers; 0 after its eviction."""
        return self._buffered_bytes.get(connection, 0)

    def add(self, connection: ConnectionT, size_bytes: int) -> None:
        """Count more bytes of a connection."""
        self.update(connection, self.bytes_of(connection) + size_bytes)

    def update(self, connection: ConnectionT, size_bytes: int) -> None:
        """Set the number of bytes that a connection buffers; 0 removes it from the order of eviction."""
        buffered_bytes = self._buffered_bytes
        before = buffered_bytes.get(connection, 0)
        if size_bytes:
            buffered_bytes[connection] = size_bytes
            if not before:
                self._numbers[connection] = next(self._share.buffer_numbers)
        elif before:
            del buffered_bytes[connection], self._numbers[connection]
        self.total_bytes += size_bytes - before
        if size_bytes > before:
            self.make_room()
            self._share.make_room()
        while self.total_bytes > self.limit_bytes():
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        oldest = next(iter(self._buffered_bytes))
        self.total_bytes -= self._buffered_bytes.pop(oldest)
        del self._numbers[oldest]
        self._evict(oldest)
