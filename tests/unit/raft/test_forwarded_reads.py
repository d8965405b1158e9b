"""The overlapping read requests of a follower."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.reads import MAX_UNDER_WAY, ForwardedReads


class ForwardedReadsTests(SynchronousTestCase):
    """Requests with the numbers 1, 2 and so on."""

    def setUp(self) -> None:
        self.reads = ForwardedReads(first_number=0, retry_ticks=1)

    def send(self, context: int, *, lease: bool = False) -> tuple[int, bool]:
        """Add a read, and return the next request."""
        self.reads.add((context, lease))
        return self.reads.request()

    def test_lease(self) -> None:
        """A request accepts no lease while its response would also answer a read that accepts none."""
        self.assertEqual([self.send(1), self.send(2, lease=True)], [(1, False), (2, False)])
        self.assertEqual(self.reads.answered(1), [1])
        self.assertEqual(self.send(3, lease=True), (3, True))

    def test_limit(self) -> None:
        """At the limit the newest request is repeated. Its response answers all earlier reads, and no later one."""
        numbers = [self.send(context)[0] for context in range(MAX_UNDER_WAY + 1)]
        self.assertEqual(numbers[-2:], [MAX_UNDER_WAY] * 2)
        self.assertEqual(self.reads.answered(MAX_UNDER_WAY), list(range(MAX_UNDER_WAY)))
        self.assertTrue(self.reads.wanted)
