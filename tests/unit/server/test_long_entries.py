"""Three nodes in the middle of an entry that takes seconds. The simulator's checks compare their states."""

from dataclasses import replace
from typing import Any

from twisted.internet.defer import CancelledError

from raftkv.errors import RequestTimeout
from raftkv.kvstore import commands
from raftkv.kvstore.callers import ANONYMOUS
from raftkv.kvstore.commands import LEASE_NOT_FOUND, OK
from tests import marks
from tests.unit.server.trio import NAMES, TrioTestCase

TIER = marks.long


class LongEntryTests(TrioTestCase):
    settings = replace(TrioTestCase.settings, step_keys=2, step_seconds=0.3, trailing_entries=0)

    def begin(self, *, with_lease: bool = False) -> list[Any]:
        """Begin to delete 60 keys, which takes longer than the timeout of a request."""
        self.leader = self.stabilize()
        self.follower = next(name for name in NAMES if name != self.leader)
        if with_lease:
            self.write(self.leader, commands.grant(600_000))
        self.write(
            self.leader,
            commands.transaction([], [commands.put(b"%d" % n, b"", lease=int(with_lease)) for n in range(60)]),
        )
        self.run_for(1)
        answers = self.write(self.leader, commands.revoke(1) if with_lease else commands.delete_range(b"", b""))
        self.run_for(1)
        self.assertTrue(all(self.replica(name).state().is_applying for name in NAMES))
        return answers

    def assert_completes(self, revision: int = 2, keys: int = 0) -> None:
        self.run_for(25)
        stores = [self.replica(name).state() for name in NAMES]
        self.assertEqual({(store.revision, store.key_count) for store in stores}, {(revision, keys)})

    def stale_count(self) -> list[Any]:
        replica = self.replica(self.follower)
        found: list[Any] = []
        self.run_in(
            self.follower,
            lambda: replica.barrier("stale", lambda error: found.append(error or replica.state().count(b"", None))),
        )
        return found

    def take_snapshot(self, name: str) -> list[Any]:
        taken: list[Any] = []
        self.run_in(name, lambda: self.replica(name).snapshotter.take().addBoth(taken.append))
        return taken

    def test_undisturbed(self) -> None:
        """Stale reads see all keys meanwhile, a snapshot sees none, and the leader stays and answers all writes."""
        answers, term = self.begin(), self.replica(self.leader).status()["term"]
        later, taken = self.write(self.leader, commands.put(b"k", b"")), self.take_snapshot(self.leader)
        self.assertEqual((self.stale_count(), answers), ([60], []))
        self.assert_completes(3, 1)
        self.assertEqual((list(answers[0]), list(later[0]), taken[0].revision), ([(OK, 2, 60)], [(OK, 3)], 2))
        self.assertEqual(self.replica(self.leader).status()["term"], term)

    def test_lease(self) -> None:
        """A stale read waits while a lease ends."""
        self.begin(with_lease=True)
        self.run_for(6)  # of the nine seconds for 30 steps; the rest is less than the timeout of the read
        found = self.stale_count()
        self.assertEqual(found, [])
        self.assert_completes()
        self.assertEqual(found, [0])

    def test_leader_crashes(self) -> None:
        """The others elect a leader in the middle of the entry, and the crashed node applies it again."""
        self.begin()
        self.cluster.crash(self.leader, power_loss=True)
        self.assertTrue(self.replica(self.stabilize()).state().is_applying)
        self.cluster.start(self.leader)
        self.assert_completes()

    def test_snapshot_arrives(self) -> None:
        """A received snapshot replaces the half-changed store, and cancels a snapshot that waits for the entry."""
        self.begin()
        self.replica(self.follower).state_machine.step_seconds = 100
        taken = self.take_snapshot(self.follower)
        self.cluster.network.partition([self.follower], [name for name in NAMES if name != self.follower])
        for number in range(4):
            self.write(self.leader, commands.put(b"k", b"%d" % number))
            self.run_for(5)
            self.take_snapshot(self.leader)
        self.cluster.network.heal()
        self.assert_completes(6, 1)
        self.assertEqual(self.cluster.long_entries["long entries ended by a snapshot"], 1)
        self.assertTrue(taken[0].check(CancelledError))


TTL_MS = 2_000


class LeaseTests(TrioTestCase):
    """A client renews a lease of two seconds, 0.6 seconds after each response, during deletes of nine seconds.

    :ivar answers: the outcome of each keepalive, and how long it took.
    """

    settings = replace(TrioTestCase.settings, step_keys=2, step_seconds=0.3)

    def setUp(self) -> None:
        super().setUp()
        self.leader = self.stabilize()
        self.follower, self.third = (name for name in NAMES if name != self.leader)
        self.answers: list[tuple[Any, float]] = []
        self.result(commands.transaction([], [commands.put(b"%d/%d" % (n % 2, n), b"") for n in range(120)]))

    def result(self, command: Any) -> Any:
        answers: list[Any] = []
        self.run_in(self.leader, lambda: self.replica(self.leader).write([command], answers.append, caller=ANONYMOUS))
        self.cluster.clock.run_while(lambda: not answers, limit_seconds=60)
        return answers[0][0]

    def grant(self) -> int:
        return int(self.result(commands.in_session(b"c", len(self.trace), commands.grant(TTL_MS)))[1])

    def renew(self, name: str, *write: Any) -> None:
        """Send a write with a keepalive again and again, as a client without credentials."""
        clock = self.cluster.clock
        sent = clock.seconds()

        def done(outcome: Any) -> None:
            self.answers.append((outcome if isinstance(outcome, Exception) else outcome[0], clock.seconds() - sent))
            clock.callLater(0.6, self.renew, name, *write)

        self.run_in(name, lambda: self.replica(name).write(write, done, caller=ANONYMOUS))

    def delete(self, prefix: bytes = b"0/") -> list[Any]:
        answers = self.write(self.leader, commands.delete_range(*commands.prefix_range(prefix)))
        self.run_for(1)
        self.assertTrue(all(self.replica(name).state().is_applying for name in NAMES))
        return answers

    def assert_kept(self, lease: int, *, in_time: bool) -> None:
        self.run_for(14)
        store = self.replica(self.leader).state()
        self.assertEqual((store.is_applying, store.lease(lease) is None), (False, False))
        self.assertEqual(self.answers[-1][0], (OK, TTL_MS))
        if in_time:
            self.assertEqual([each for each in self.answers if each[0] != (OK, TTL_MS) or each[1] > 1], [])

    def test_answered_in_time(self) -> None:
        """The keepalives of a lease and of a lock are answered during the entry, on the leader and on a follower."""
        lease, of_lock = self.grant(), self.result(commands.lock(b"l", ttl_ms=TTL_MS))[2]
        self.renew(self.leader, commands.keepalive(lease))
        self.renew(self.follower, commands.keepalive(of_lock))
        self.delete()
        self.assert_kept(lease, in_time=True)

    def test_not_forwarded_with_other_writes(self) -> None:
        """A follower does not let a keepalive wait for the other writes of its turn."""
        lease = self.grant()
        self.delete()
        self.write(self.follower, commands.put(b"k", b""))
        self.write(self.follower, commands.keepalive(lease + 1))
        self.renew(self.follower, commands.keepalive(lease))
        self.assert_kept(lease, in_time=True)

    def test_new_leader(self) -> None:
        """A leader that is elected during the entry answers keepalives in time."""
        lease = self.grant()
        self.renew(self.third, commands.keepalive(lease))
        self.delete()
        self.cluster.transfer_leadership(self.follower)
        self.assert_kept(lease, in_time=True)
        self.assertEqual(self.cluster.leader(), self.follower)

    def test_uncertain_result(self) -> None:
        """A keepalive that has to wait is repeated for its client, also by a node that has lost its leadership."""
        lease = self.result(commands.put(b"k", b"", ttl_ms=TTL_MS))[2]
        self.renew(self.leader, commands.keepalive(lease))
        self.delete()
        self.cluster.transfer_leadership(self.follower)
        self.assert_kept(lease, in_time=False)

    def test_node_that_stops_applying(self) -> None:
        """The repeats end with the response, so a node that applies nothing does not keep a dead client's lease."""
        lease = self.result(commands.put(b"k", b"", ttl_ms=TTL_MS))[2]
        self.replica(self.leader).state_machine.throttle = lambda: 0.1
        self.result(commands.put(b"last", b""))
        answers = self.write(self.leader, commands.keepalive(lease))
        self.run_for(0.5)
        self.cluster.transfer_leadership(self.follower)
        self.run_for(15)
        self.assertIsInstance(answers[0], RequestTimeout)
        self.assertIsNone(self.replica(self.follower).state().lease(lease))

    def test_beside_another_command(self) -> None:
        """So is a keepalive that is sent together with another command."""
        lease = self.grant()
        self.renew(self.leader, commands.keepalive(lease), commands.delete(b"k"))
        self.delete()
        self.assert_kept(lease, in_time=False)

    def test_overtaken(self) -> None:
        """The repeats for a waiting keepalive continue after a later one for its lease was answered."""
        lease = self.grant()
        self.delete()
        self.renew(self.leader, commands.keepalive(lease), commands.delete(b"k"))
        self.run_for(0.5)
        later: list[Any] = []
        write = self.replica(self.follower).write
        self.run_in(self.follower, lambda: write([commands.keepalive(lease)], later.append, caller=ANONYMOUS))
        self.run_for(1)
        self.assertEqual((list(later[0]), self.answers), ([(OK, TTL_MS)], []))
        self.assert_kept(lease, in_time=False)

    def test_all_answered(self) -> None:
        """Keepalives that were answered during the entry are not repeated, so a dead client's lease ends with it."""
        lease = self.grant()
        deleted = self.delete()
        answers = [self.write(name, commands.keepalive(lease)) for name in (self.leader, *NAMES)]
        self.cluster.clock.run_while(lambda: not deleted, limit_seconds=60)
        self.run_for(0.5)
        self.assertEqual([list(each[0]) for each in answers], [[(OK, TTL_MS)]] * 4)
        self.assertIsNone(self.replica(self.leader).state().lease(lease))

    def test_rights_are_changing(self) -> None:
        """Cluster time stands still while keepalives wait for a change of rights that follows the entry."""
        lease = self.grant()
        self.renew(self.follower, commands.keepalive(lease))
        self.delete()
        self.write(self.leader, commands.set_feature_level(6))
        self.run_for(1)
        self.cluster.transfer_leadership(self.third)
        self.assert_kept(lease, in_time=False)

    def test_ended_before_the_keepalive(self) -> None:
        """No success is reported for a lease that expires or is revoked behind the entry."""
        expired, revoked = self.grant(), self.result(commands.grant(600_000))[1]
        self.delete()
        self.write(self.leader, commands.revoke(revoked))
        self.run_for(2)
        answers = [self.write(self.leader, commands.keepalive(lease)) for lease in (expired, revoked)]
        self.run_for(14)
        self.assertEqual([each[0][0][0] for each in answers], [LEASE_NOT_FOUND] * 2)

    def test_long_entries_follow_each_other(self) -> None:
        """A lease without keepalives ends between two long entries, while the renewed one stays."""
        forgotten, lease = self.grant(), self.grant()
        self.renew(self.follower, commands.keepalive(lease))
        first = self.delete()
        self.run_for(5)
        self.assertEqual(self.write(self.leader, commands.delete_range(*commands.prefix_range(b"1/"))), first)
        self.run_for(7)
        store = self.replica(self.leader).state()
        self.assertEqual((store.is_applying, store.lease(forgotten)), (True, None))
        self.assert_kept(lease, in_time=True)
