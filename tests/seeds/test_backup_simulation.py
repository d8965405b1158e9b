"""Simulations with backups and archives, and bugs that they detect."""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

from twisted.internet.defer import succeed
from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store, lock_delay
from raftkv.kvstore.leases import Leases
from raftkv.raft.messages import Entry
from raftkv.server.requests import write_batches
from raftkv.server.snapshots.log_archiver import Archiver
from raftkv.server.snapshots.snapshot_backups import Backups
from raftkv.server.snapshots.snapshotter import Snapshotter
from raftkv.snapshot.log_archive import ArchiveHead, ArchiveWriter
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.simulation import Simulation, run_seed


class BackupSimulationTests(SynchronousTestCase):
    """Some seeds."""

    def test_nothing_fails(self) -> None:
        """Backups, archives and restored clusters contain all acknowledged data."""
        counts: Counter[str] = Counter()
        # In the last one the state of a revision is a snapshot's alone, whose last entry changed a session and no key.
        for seed in (*range(4), 572):
            outcome = run_seed(seed, features=["backups"])
            self.assertEqual(outcome.failure, "", outcome.details)
            counts.update(outcome.faults)
        for what in (
            "backups completed",
            "states rebuilt from archives",
            "clusters restored",
            "replays with history ids",
        ):
            self.assertGreater(counts[what], 2, counts)

    @marks.sweep
    def test_same_story(self) -> None:
        """The same seed gives the same run."""
        self.assertEqual(*(run_seed(3, features=["backups"]).digest for _ in range(2)))

    def test_end_is_told(self) -> None:
        """Every archive is complete after its faults have ended."""
        story = Simulation(1, features=["backups"])
        self.assertEqual(story.run().failure, "")
        self.assertTrue(story.features["backups"].faults.is_archived())


@marks.planted_bug
class BrokenRuleTests(SynchronousTestCase):
    """Bugs in backups, archives and restores."""

    def assert_caught(self, rule: str, *, start: int) -> None:
        """Check that a seed with backups fails with a rule."""
        assert_caught(self, partial(run_seed, features=["backups"]), rule, start=start)

    def test_uncommitted_entries(self) -> None:
        """An archive with uncommitted entries is detected."""
        self.patch(Archiver, "_target", property(lambda archiver: archiver._node.stable_index))
        self.assert_caught("archive|Gap|backup|entry|Archive|StopIteration|term", start=20)

    def test_lost_entry(self) -> None:
        """An archive without one of the entries is detected."""
        write = ArchiveWriter.write

        def careless(writer: ArchiveWriter, entries: Sequence[Entry]) -> None:
            write(writer, entries)
            writer._last_index += 1

        self.patch(ArchiveWriter, "write", careless)
        self.assert_caught("Violation", start=0)

    def test_log_that_does_not_wait(self) -> None:
        """A log that is compacted before it is archived leaves a gap in the archives."""
        self.patch(Archiver, "compaction_limit", lambda archiver, index: index)
        gaps, seed = 0, 0
        while not gaps and seed < 20:
            story = Simulation(seed, features=["backups"])
            story.run()
            replicas = [node.life.replica for node in story.cluster.nodes.values() if node.life is not None]
            gaps += sum(replica.archiver.gaps for replica in replicas if replica is not None and replica.archiver)
            seed += 1
        self.assertGreater(gaps, 0)

    def test_other_history_continued(self) -> None:
        """A node that continues the archive of an earlier cluster with its id is detected."""
        self.patch(ArchiveHead, "marks", frozenset())
        self.assert_caught("continues the archive of another history", start=0)

    def test_own_history_refused(self) -> None:
        """A node that takes its own archive for that of another history is detected."""
        self.patch(ArchiveHead, "marks", frozenset({"other"}))
        self.assert_caught("refuses its own archive", start=0)

    def test_stale_backup(self) -> None:
        """A backup without entries that were committed before the request is detected."""
        self.patch(Backups, "_until_readable", lambda backups, consistency: _at_once())
        self.assert_caught("was committed before", start=1)

    def test_moving_state(self) -> None:
        """B48: a snapshot that is not consistent is detected."""
        capture = Store.capture

        def late(store: Store) -> Any:
            view = capture(store)
            store._records._captured_revision = -1
            return view

        self.patch(Store, "capture", late)
        self.assert_caught(".", start=2)

    def test_revisions_that_go_back(self) -> None:
        """B61: a restored cluster that continues at the old revision is detected."""
        self.patch(Store, "begin_anew", lambda store, margin: None)
        self.assert_caught("Violation", start=1)

    def test_revisions_without_the_clock(self) -> None:
        """A second restore that repeats the revisions of the first one is detected."""
        self.patch(write_batches, "clock_of", lambda wall_ms: 0)
        self.assert_caught("revisions or leases repeat|does not learn of its loss", start=1)

    def test_margin_beyond_the_clock(self) -> None:
        """A restore that begins ahead of the clock, and so above the next one, is detected."""
        begin_anew = Store.begin_anew
        self.patch(Store, "begin_anew", lambda store, margin: begin_anew(store, 10**9))
        self.assert_caught("revisions or leases repeat", start=0)

    def test_lease_that_survives(self) -> None:
        """A lease from before the backup that can still be renewed is detected."""
        self.patch(Leases, "end_renewals", lambda leases, number: None)
        self.assert_caught("does not learn of its loss", start=0)

    def test_locks_without_a_delay(self) -> None:
        """A restored cluster that grants a lock to a waiter at once is detected."""
        block = lock_delay.block

        def unless_waiting(table: Any, command: Any, **more: Any) -> Any:
            _, _, _, _, _, wait_ms, *_ = command
            return None if wait_ms else block(table, command, **more)

        self.patch(lock_delay, "block", unless_waiting)
        self.assert_caught("a waiter has its lock", start=1)

    def test_wrong_index(self) -> None:
        """A snapshot with a wrong index is detected."""
        take = Snapshotter.take

        def shifted(snapshotter: Snapshotter, *, renews: bool = False) -> Any:
            store = snapshotter._state_machine().store
            if store.applied_index > 5:
                store._state.applied_index -= 1
                try:
                    return take(snapshotter, renews=renews)
                finally:
                    store._state.applied_index += 1
            return take(snapshotter, renews=renews)

        self.patch(Snapshotter, "take", shifted)
        self.assert_caught(".", start=1)


def _at_once() -> Any:
    return succeed(None)
