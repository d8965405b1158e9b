"""On a busy leader, keepalives wait for the next write."""

from dataclasses import replace

from raftkv.errors import ShuttingDown
from raftkv.kvstore.commands import OK, grant, keepalive, lock, put, revoke
from raftkv.server.requests.keepalive_batching import FULL_BATCH, MIN_REMAINING_MS, TIMEOUT_CREDITS, WAIT_SECONDS
from tests.unit.server.proposals_test_case import ProposalsTestCase

PUT = put(b"k", b"v")


class WaitTests(ProposalsTestCase):
    """Lease 1 lasts for a minute, and the leader has had enough writes to risk one wait."""

    limits = replace(ProposalsTestCase.limits, max_leases=9, max_pending_writes=99, max_pending_bytes=99_999)

    def setUp(self):
        super().setUp()
        self.turn(grant(60_000))
        self.earn_credits()

    def earn_credits(self):
        for _ in range(TIMEOUT_CREDITS):
            self.turn(PUT)

    def turn(self, *commands):
        """Submit each command, commit what is proposed, and return the number of entries."""
        for command in commands:
            self.proposals.submit([command], lambda outcome: None)
        before = len(self.node.log)
        self.proposals.gather()
        for entry in self.node.log[before:]:
            self.commit(entry)
        return len(self.node.log) - before

    def test_next_write(self):
        """They share the entry of the next write. This costs no credits."""
        for name in "ab":
            self.submit(name, keepalive(1))
            self.assertEqual([self.turn(), self.turn(), self.turn(keepalive(1)), self.turn(PUT)], [0, 0, 0, 1])
            self.assertEqual((list(self.answers[name]), self.clock.getDelayedCalls()), ([(OK, 60_000)], []))

    def test_revocation(self):
        """They do not share the entry of a revocation, which may take long."""
        self.assertEqual([self.turn(keepalive(1)), self.turn(revoke(2))], [0, 2])

    def test_other_writes(self):
        """No other write waits, wherever it is among the keepalives."""
        self.assertEqual([self.turn(PUT, keepalive(1)), self.turn(keepalive(1), PUT)], [1, 1])

    def test_timeout(self):
        """The limit counts from the first keepalive. Later ones do not wait until there were many writes again."""
        for _ in range(2):
            self.assertEqual(self.turn(keepalive(1)), 0)
            wakes = self.wakes
            self.clock.advance(WAIT_SECONDS / 2)
        self.assertEqual((self.wakes, self.turn()), (wakes + 1, 1))
        self.assertEqual([self.turn(PUT), self.turn(keepalive(1))], [1, 1])
        self.earn_credits()
        self.assertEqual(self.turn(keepalive(1)), 0)

    def test_full_batch(self):
        """Many keepalives do not wait."""
        self.assertEqual(self.turn(*[keepalive(1)] * (FULL_BATCH - 1)), 0)
        self.turn(keepalive(1))
        self.assertEqual(self.proposals.pending_commands, 0)

    def test_urgent(self):
        """Nor does one for a lease that ends soon, belongs to a lock, or is unknown."""
        self.turn(grant(MIN_REMAINING_MS - 1), lock(b"a", ttl_ms=60_000), lock(b"b", lease=1))
        self.assertEqual([self.turn(keepalive(lease)) for lease in (1, 2, 3, 99)], [1, 1, 1, 1])

    def test_lost_leadership(self):
        """A former leader forwards them at once."""
        self.turn(keepalive(1))
        self.node.follow("other")
        self.turn()
        self.assertEqual((len(self.forwarder.sent), self.clock.getDelayedCalls()), (1, []))

    def test_stop(self):
        """A node that stops fails them as not applied."""
        self.submit("a", keepalive(1))
        self.turn()
        self.proposals.abandon()
        self.assertEqual((type(self.answers["a"]), self.clock.getDelayedCalls()), (ShuttingDown, []))
