"""Decides whether this node has listeners: clients that would notice if it learned of a commit late.

The leader sends each commit index at once only to followers with listeners, see
``docs/decisions/commit-announcements.md``.
"""

from collections.abc import Callable

from raftkv.raft.node import RaftNode


class CommitListeners:
    """Tells the core whether there are listeners.

    :param has_pending: returns whether there are watches, lock waiters or pending writes.
    :param wake: requests a turn of the driver.
    :param recent_ticks: for how long a request counts as a listener, since more usually follow.
    """

    def __init__(
        self, *, node: RaftNode, has_pending: Callable[[], bool], wake: Callable[[], None], recent_ticks: int
    ) -> None:
        self._node = node
        self._has_pending = has_pending
        self._wake = wake
        self._recent_ticks = recent_ticks
        self._idle_ticks = 0

    def note_request(self) -> None:
        """Note a read, a write, a watch or a request for a lock. The leader learns of the first one at once."""
        self._idle_ticks = 0
        if not self._node.has_listeners:
            self._node.note_listeners(True)
            self._wake()

    def tick(self) -> None:
        """Count one tick. The next response to a heartbeat reports that the last listener is gone."""
        if self._has_pending():
            self.note_request()
        elif self._idle_ticks < self._recent_ticks:
            self._idle_ticks += 1
        else:
            self._node.note_listeners(False)
