"""The pending writes that carry a lock's token. The cluster would refuse those that the lock's release overtakes."""

from collections.abc import Awaitable

from raftkv.client.sending.runtime import Flag, Runtime


class FencedWrites:
    """The pending writes of one client, by the name of their lock and their token."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._pending: dict[tuple[bytes, int], dict[Flag, None]] = {}

    def __contains__(self, fence: tuple[bytes, int]) -> bool:
        return fence in self._pending

    async def track[T](self, fence: tuple[bytes, int], write: Awaitable[T]) -> T:
        """Await a write, and count it as pending meanwhile."""
        ended = Flag()
        writes = self._pending.setdefault(fence, {})
        writes[ended] = None
        try:
            return await write
        finally:
            del writes[ended]
            if not writes:
                del self._pending[fence]
            ended.set()

    async def wait(self, fence: tuple[bytes, int], timeout_seconds: float) -> None:
        """Wait for the writes that are pending now, but not for later ones."""
        deadline = self._runtime.now() + timeout_seconds
        for ended in [*self._pending.get(fence, ())]:
            if not ended.is_set and not await self._runtime.wait(ended, deadline - self._runtime.now()):
                return
