"""Three nodes in the middle of an entry that takes seconds. The simulator's checks compare their states."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from twisted.internet.defer import CancelledError

from raftkv.kvstore import commands
from raftkv.kvstore.commands import OK
from tests.server.trio import NAMES, TrioTestCase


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
        self.run_for(15)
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
