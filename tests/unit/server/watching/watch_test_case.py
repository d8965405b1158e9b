"""The base class for tests of watches on a store, with a receiver that records its events."""

from typing import Any, ClassVar

from twisted.trial.unittest import SynchronousTestCase

from tests.unit.server.watching.support import Reader, World


class WatchTestCase(SynchronousTestCase):
    """A node's watches. At the end, the events that each reader received are compared with the history."""

    limits: ClassVar[dict[str, Any]] = {}

    def setUp(self) -> None:
        self.world = World(**self.limits)
        self.addCleanup(self.check_the_end)

    def check_the_end(self) -> None:
        self.world.check()
        for reader in self.world.readers:
            reader.watch.cancel()
        self.assertEqual(len(self.world.watches), 0)
        self.assertEqual(self.world.clock.getDelayedCalls(), [])

    def received(self, reader: Reader) -> list[tuple[int, list[bytes]]]:
        """Return the revisions and keys that a reader has received, after all events have been sent."""
        self.world.run_due_calls()
        return reader.keys()
