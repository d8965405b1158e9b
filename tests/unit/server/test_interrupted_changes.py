"""An exception that interrupts a change of the state stops the node; one in a report does not."""

import contextlib
from dataclasses import replace

from twisted.internet.defer import succeed

from raftkv.errors import CorruptData
from raftkv.kvstore import Store
from raftkv.kvstore.commands import OK, delete, put, transaction
from raftkv.kvstore.store import StateDiscarded
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import SnapshotMeta
from raftkv.server.limit_alarms import LimitAlarms
from raftkv.server.memory.memory_monitor import MemoryMonitor
from raftkv.server.node import assemble
from raftkv.server.process_pauses import ProcessPauses
from raftkv.server.slow_requests import SlowRequests
from raftkv.server.snapshots.snapshotter import Snapshotter
from raftkv.server.state.clock_check import ClockCheck
from raftkv.server.state.encryption_check import EncryptionCheck
from raftkv.server.state.resync import Resync
from tests import marks
from tests.simulator.cluster import ClusterSettings
from tests.unit.server.trio import NAMES, TrioTestCase


class Planted(Exception):
    """A bug."""


def broken(*arguments):
    raise Planted


class CatchUpTestCase(TrioTestCase):
    """A follower with an engine, which lacks the memory for two states."""

    settings = ClusterSettings(trailing_entries=1, max_snapshots=1)

    def setUp(self):
        self.stops = []
        self.patch(MemoryMonitor, "holds_two_states", lambda monitor: False)
        super().setUp()
        self.leader = self.stabilize()
        self.follower, self.other = (name for name in NAMES if name != self.leader)

    def _compose(self, config, world):
        world = replace(world, fatal=lambda error: self.stops.append((config.node_id, type(error))))
        return assemble(replace(config, engine="rocksdb"), world)

    def call(self, command):
        answers = self.write(self.leader, command)
        self.run_for(0.2)
        return answers[0][0]

    def fall_behind(self):
        """Let the follower delete a committed key, and then miss entries that only a snapshot has."""
        self.call(transaction([], [put(b"%d" % number, b"") for number in range(50)]))
        self.run_in(self.follower, self.replica(self.follower).snapshotter.take_out_of_turn)
        self.run_for(3)
        self.call(delete(b"0"))
        self.run_for(0.1)
        self.cluster.network.partition([self.follower], [self.leader, self.other])
        self.call(put(b"missed", b"1"))
        self.call(put(b"missed too", b"1"))
        self.run_in(self.leader, self.replica(self.leader).backups.defragment)
        self.run_for(3)

    def catch_up(self):
        self.cluster.network.heal()
        self.run_for(10)


@marks.long
class FreedStateTests(CatchUpTestCase):
    def test_readable_while_freed(self):
        """The status, the metrics and all figures of the store work in each turn until the snapshot is loaded."""
        self.fall_behind()
        replica, freed = self.replica(self.follower), []
        store = replica.state()

        def is_loading():
            replica.status()
            replica.counters()
            for name, member in vars(Store).items():
                if isinstance(member, property):
                    with contextlib.suppress(StateDiscarded):
                        getattr(store, name)
            freed.append(replica.state() is store and not store.key_count)
            return replica.state() is store

        self.cluster.network.heal()
        self.assertTrue(self.cluster.clock.run_while(is_loading, limit_seconds=10))
        self.assertIn(True, freed)

    def test_listeners_learn_of_the_snapshot(self):
        """The follower reports the loaded snapshot, and serves reads without a further write."""
        self.fall_behind()
        restored = []
        self.replica(self.follower).state_machine.on_restored(restored.append)
        self.catch_up()
        self.assertEqual((len(restored), self.stops), (1, []))
        self.assertEqual(self.read(self.follower, b"missed")[0], b"1")


class StopTests(CatchUpTestCase):
    def assert_follower_stopped(self):
        self.run_for(10)
        self.assertEqual(self.stops, [(self.follower, Planted)])

    @marks.long
    def test_replacing_the_state(self):
        """A node stops if it fails between loading a snapshot and reporting it."""
        self.fall_behind()
        self.patch(self.replica(self.follower).state_machine, "_discard", broken)
        self.cluster.network.heal()
        self.assert_follower_stopped()

    @marks.long
    def test_freeing_the_state(self):
        """A node stops if a later step of freeing its state fails, since the snapshot would never be loaded."""
        self.fall_behind()
        steps = iter([lambda: True, broken])
        self.patch(Store, "discard_records", lambda store, limit: next(steps)())
        self.cluster.network.heal()
        self.assert_follower_stopped()

    @marks.long
    def test_received_snapshot(self):
        """A node stops if it fails to take over a snapshot that is on its disk."""
        self.patch(Resync, "received", broken)
        self.cluster.crash(self.follower, power_loss=False)
        self.cluster.start(self.follower)
        self.fall_behind()
        self.cluster.network.heal()
        self.assert_follower_stopped()

    def test_fetched_state(self):
        """A node stops if it fails to replace a wrong state by the one that it has fetched."""
        resync = self.replica(self.follower).resync
        self.patch(resync, "wants", lambda snapshot: True)
        self.patch(resync, "_rebuild", broken)
        self.patch(Snapshotter, "keep_only", lambda snapshotter, snapshot: succeed(None))
        fetched = SnapshotMeta(index=1, term=1, configuration=Configuration(), configuration_index=0)
        self.run_in(self.follower, lambda: resync.received(fetched))
        self.assert_follower_stopped()

    @marks.long
    def test_throttle(self):
        """A node stops if it fails at the end of a pause between entries, since it would apply nothing more."""
        answers = iter([lambda: 0.1, broken])
        machine = self.replica(self.follower).state_machine
        machine.throttle = lambda: next(answers)()
        self.call(put(b"k", b""))
        self.assert_follower_stopped()

    def test_damaged_engine(self):
        """A node stops if it fails to suspend the state of a damaged engine."""
        engine = self.replica(self.follower).snapshotter.states
        engine.on_damage(broken)
        self.run_in(self.follower, lambda: engine.read_failed(CorruptData("table", 0, "planted")))
        self.assert_follower_stopped()

    def test_verdict(self):
        """A node stops if it fails to act on a peer's digest."""
        quarantine = self.replica(self.follower).quarantine
        self.replica(self.leader).quarantine.note(1, "digest")
        self.run_for(0.1)
        self.patch(quarantine._notes, "judge", broken)
        self.run_in(self.follower, lambda: quarantine._send_digest(self.leader, 1))
        self.run_for(0.1)
        self.assertEqual(self.stops, [(self.follower, Planted)])

    def test_verdict_in_a_call(self):
        """Also if the peer has sent the digest by itself, although the RPC port only logs the exception of a call."""
        quarantine = self.replica(self.follower).quarantine
        self.patch(quarantine._notes, "judge", broken)
        self.run_in(self.leader, lambda: self.replica(self.leader).quarantine.note(1, "digest"))
        self.run_for(0.1)
        self.assertEqual(self.stops, [(self.follower, Planted)])

    def test_unreadable_answer(self):
        """A failure to read a peer's answer changes nothing, and is only logged."""
        quarantine = self.replica(self.follower).quarantine
        self.patch(quarantine, "_admit", broken)
        self.run_in(self.follower, lambda: quarantine._send_digest(self.leader, 1))
        self.run_for(0.1)
        self.assertEqual((self.stops, len(self.flushLoggedErrors(Planted))), ([], 1))

    def test_reports(self):
        """Reports that fail at each tick are logged once by each node, and the cluster keeps serving."""
        reporters = (SlowRequests, ProcessPauses, ClockCheck, EncryptionCheck, LimitAlarms)
        for reporter in reporters:
            self.patch(reporter, "tick", broken)
        self.run_for(2)
        self.assertEqual((self.call(put(b"k", b""))[0], self.stops), (OK, []))
        self.assertEqual(len(self.flushLoggedErrors(Planted)), 3 * len(reporters))
