"""The checks of leases and locks, with hand-written logs and histories."""

from typing import Any

from raftkv.interfaces import Command
from raftkv.kvstore.commands import (
    LEASE_NOT_FOUND,
    LOCK_HELD,
    LOCK_NOT_HELD,
    OK,
    fenced,
    grant,
    keepalive,
    lock,
    put,
    revoke,
    transaction,
    unlock,
)
from tests.simulator.lease_checks import LeaseChecker
from tests.simulator.log_replay import Applied
from tests.simulator.store_queries import LeaseOf, LockOf, Query, TicketOf
from tests.unit.simulator.replay_test_case import ReplayTestCase


class LeaseCheckTestCase(ReplayTestCase):
    """A log with results that the test chooses."""

    def applied(
        self, command: Command, *result: Any, at_ms: int, name: Any = None, revision: int | None = None
    ) -> None:
        """Add a command to the log, with its cluster time and result; the virtual time is the same."""
        self.now = at_ms / 1000
        plain = self.replay.reference
        plain.cluster_time_ms = at_ms
        if revision is not None:
            plain.revision = revision
            plain.past[revision] = {}
        self.replay._apply(self.entry(at_ms=at_ms), self.now)
        place = len(self.replay.applied)
        self.replay.applied.append(
            Applied(name or ("w", place), place, self.replay.index, self.now, at_ms, command, result)
        )

    def asked(self, command: Command, *result: Any, sequence: int, invoked_ms: int, at_ms: int) -> None:
        """Likewise, for a client that sent the command at a given time."""
        operation = self.history.invoke(
            client="c", kind="write", command=command, sequence=sequence, now=invoked_ms / 1000
        )
        self.applied(command, *result, at_ms=at_ms, name=(b"c", sequence))
        self.history.answered(operation, result, now=self.now)

    def showed(self, query: Query, answer: Any, *, at_ms: int) -> None:
        """Let a client read the latest state."""
        self.now = at_ms / 1000
        operation = self.ask(query)
        self.now = at_ms / 1000
        operation.served_at = self.now
        self.history.read(operation, answer, now=self.now, index=self.replay.index)

    def check(self, drift: float = 0.0) -> int:
        return LeaseChecker(self.history, self.replay, drift=drift).check()


class LeaseTests(LeaseCheckTestCase):
    def test_whole_life(self) -> None:
        """A lease that is renewed, and has ended after its time, is correct."""
        self.asked(grant(1000), OK, 1, sequence=1, invoked_ms=90, at_ms=100)
        self.applied(keepalive(1), OK, 1000, at_ms=1099)
        self.applied(put(b"m", b"", lease=1), OK, 1, at_ms=2098)
        self.applied(keepalive(1), LEASE_NOT_FOUND, 1, at_ms=2099)
        self.showed(LeaseOf(lease=1), None, at_ms=2099)
        self.assertEqual(self.check(), 4)

    def test_ended_early(self) -> None:
        """A lease that is refused before its end in cluster time is detected (B34, B35)."""
        self.applied(grant(1000), OK, 1, at_ms=100)
        for command in (keepalive(1), put(b"m", b"", lease=1), revoke(1), transaction([], [put(b"m", b"", lease=1)])):
            self.applied(command, LEASE_NOT_FOUND, 1, at_ms=1099)
            self.assert_breach("lease ended early", self.check)
            self.replay.applied.pop()

    def test_renewal_counts(self) -> None:
        """After a renewal, the previous end of a lease is too early."""
        self.applied(grant(1000), OK, 1, at_ms=100)
        self.applied(keepalive(1), OK, 1000, at_ms=900)
        self.applied(keepalive(1), LEASE_NOT_FOUND, 1, at_ms=1100)
        self.assert_breach("lease ended early", self.check)

    def test_seen_to_be_gone(self) -> None:
        """A read that finds no lease before its end is detected as well."""
        self.applied(grant(1000), OK, 1, at_ms=100)
        self.applied(grant(1), OK, 2, at_ms=1000)
        self.showed(LeaseOf(lease=1), None, at_ms=1000)
        self.assert_breach("lease ended early", self.check)

    def test_clock_of_the_world(self) -> None:
        """A cluster time that runs ahead ends leases too early for their clients."""
        self.asked(grant(1000), OK, 1, sequence=1, invoked_ms=90, at_ms=100)
        self.applied(keepalive(1), LEASE_NOT_FOUND, 1, at_ms=1100)
        self.check()
        self.replay.applied.pop()
        early = Applied((b"w", 1), 1, 2, 0.95, 1100, keepalive(1), (LEASE_NOT_FOUND, 1))
        self.replay.applied.append(early)
        self.assert_breach("lease ended early", self.check)
        self.check(drift=0.2)  # of which a client has to think

    def test_outlives_its_time(self) -> None:
        """A command that uses a lease after its end is detected (B36, B37)."""
        self.applied(grant(1000), OK, 1, at_ms=100)
        for command, result in (
            (keepalive(1), (OK, 1000)),
            (put(b"m", b"", lease=1), (OK, 1)),
            (revoke(1), (OK, 0, 0)),
            (lock(b"x", lease=1, wait_ms=5), (OK, 1, 1, 2)),
        ):
            self.applied(command, *result, at_ms=1100)
            self.assert_breach("lease outlives its time", self.check)
            self.replay.applied.pop()

    def test_lease_of_a_key(self) -> None:
        """The lease of a key may end at any time, together with the key, but cannot be renewed after its end."""
        self.applied(put(b"m", b"", ttl_ms=1000), OK, 1, 1, at_ms=100)
        self.applied(keepalive(1), LEASE_NOT_FOUND, 1, at_ms=200)
        self.check()
        self.applied(keepalive(1), OK, 1000, at_ms=1100)
        self.assert_breach("lease outlives its time", self.check)

    def test_ended_on_purpose(self) -> None:
        """A lease that was revoked, or whose lock was released, may end at once."""
        self.applied(grant(1000), OK, 1, at_ms=100)
        self.applied(revoke(1), OK, 0, 0, at_ms=200)
        self.applied(keepalive(1), LEASE_NOT_FOUND, 1, at_ms=300)
        self.applied(lock(b"x", ttl_ms=1000), OK, 1, 2, 2, at_ms=300)
        self.applied(unlock(b"x", token=1), OK, 1, True, at_ms=400)
        self.applied(keepalive(2), LEASE_NOT_FOUND, 2, at_ms=500)
        self.check()


class LockTests(LeaseCheckTestCase):
    def test_one_after_the_other(self) -> None:
        """A lock can be acquired after its release, or after its lease has ended."""
        self.applied(lock(b"x", ttl_ms=1000), OK, 1, 1, 1, at_ms=100, revision=1)
        self.applied(fenced(b"x", 1, put(b"p", b"1")), OK, 2, at_ms=150, revision=2)
        self.applied(unlock(b"x", token=1), OK, 2, True, at_ms=200)
        self.applied(lock(b"x", ttl_ms=1000), OK, 3, 2, 2, at_ms=200, revision=3)
        self.applied(lock(b"x", ttl_ms=1000), LOCK_HELD, 3, at_ms=300)
        self.applied(lock(b"x", ttl_ms=1000), OK, 4, 3, 3, at_ms=1200, revision=4)
        self.applied(fenced(b"x", 3, put(b"p", b"2")), LOCK_NOT_HELD, 4, at_ms=1300)
        self.check()

    def test_two_holders(self) -> None:
        """A lock that is acquired during the lease of its holder is detected, even if only reads show it (B62)."""
        self.applied(lock(b"x", ttl_ms=1000), OK, 1, 1, 1, at_ms=100, revision=1)
        self.applied(keepalive(1), OK, 1000, at_ms=900)
        self.applied(put(b"m", b""), OK, 2, at_ms=1500, revision=2)
        self.check()
        for query, answer in ((LockOf(name=b"x"), (2, 2, 2, 0, b"")), (TicketOf(ticket=2), (b"x", 2, 2))):
            self.showed(query, answer, at_ms=1600)
            self.assert_breach("lock exclusion", self.check)
            self.history._operations.pop()
        self.applied(lock(b"x", ttl_ms=1000), OK, 3, 3, 3, at_ms=1899, revision=3)
        self.assert_breach("lock exclusion", self.check)

    def test_token_order(self) -> None:
        """A token that is not larger than all previous ones is detected."""
        self.applied(lock(b"x", ttl_ms=10), OK, 2, 1, 1, at_ms=100, revision=2)
        self.applied(unlock(b"x"), OK, 2, True, at_ms=110)
        self.applied(lock(b"x", ttl_ms=10), OK, 2, 2, 2, at_ms=200)
        self.assert_breach("token order", self.check)

    def test_token_of_the_future(self) -> None:
        """A token is a revision, so that none is larger than the latest revision."""
        self.applied(lock(b"x", ttl_ms=10), OK, 1, 1, 1, at_ms=100, revision=1)
        self.applied(unlock(b"x", token=9), LOCK_NOT_HELD, 7, at_ms=110)
        self.assert_breach("token of the future", self.check)

    def test_former_holder_writes(self) -> None:
        """A fenced write with an old token that takes effect after the next acquisition is detected (B62)."""
        self.applied(lock(b"x", ttl_ms=10), OK, 1, 1, 1, at_ms=100, revision=1)
        self.applied(lock(b"x", ttl_ms=10), OK, 2, 2, 2, at_ms=200, revision=2)
        self.applied(fenced(b"x", 1, put(b"p", b"1")), OK, 3, at_ms=205, revision=3)
        self.assert_breach("fenced write of a former holder", self.check)

    def test_own_lease(self) -> None:
        """A client that requests a lock again with the same lease gets the same token."""
        self.applied(grant(1000), OK, 1, at_ms=100)
        for at_ms in (200, 300):
            self.applied(lock(b"x", lease=1, wait_ms=9), OK, 1, 1, 2, at_ms=at_ms, revision=1)
        self.check()
