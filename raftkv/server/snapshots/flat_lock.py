"""A lock for any number of waiters."""

from twisted.internet.defer import DeferredLock


class FlatLock(DeferredLock):
    """Starts the waiters in a loop.

    ``DeferredLock`` starts each from within the release of the one before. If about a hundred in a row finish without
    waiting, the stack overflows, and the lock is never free again.
    """

    _due_releases = 0

    def release(self) -> None:
        self._due_releases += 1
        if self._due_releases == 1:
            while self._due_releases:
                super().release()
                self._due_releases -= 1
