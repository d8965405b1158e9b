"""Three simulated nodes whose memory fills up."""

import gc
import weakref
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

from twisted.logger import capturedLogs, formatEvent

from raftkv.cli.cluster_checks import check_cluster
from raftkv.errors import DiskFull, NoLeader, StateBehind
from raftkv.kvstore.commands import OK, compact, delete, delete_range, grant, keepalive, put, transaction
from raftkv.kvstore.store_restorer import StartRestorer
from raftkv.raft.disk_condition import Memory
from raftkv.server.memory.delete_memory import DeleteMemory
from raftkv.server.state import leader_tasks
from tests import marks
from tests.simulator.cluster import ClusterSettings
from tests.simulator.cluster.simulated_engine import SimulatedEngine
from tests.simulator.features.memory_limits import SimulatedMemory
from tests.unit.server.trio import NAMES, TrioTestCase

TIER = marks.long

LIMIT_BYTES = 400_000  # of which 50 keys take 3 %
GIB = 1024**3


class MemoryTestCase(TrioTestCase):
    settings = ClusterSettings(
        history_max_revisions=2, trailing_entries=1, max_snapshots=1, step_keys=256, step_seconds=0.2
    )
    setting_bytes = -1

    def setUp(self):
        self.memories = {name: SimulatedMemory(size_bytes=LIMIT_BYTES) for name in NAMES}
        self.numbers = count()
        self.patch(leader_tasks, "_UNDO_SECONDS", 10)
        self.patch(leader_tasks, "NEXT_PAGE_SECONDS", 1)
        super().setUp()
        self.leader = self.stabilize()
        self.follower, self.other = (name for name in NAMES if name != self.leader)

    def _compose(self, config, world):
        limits = replace(config.limits, max_memory_bytes=self.setting_bytes)
        config = replace(config, limits=limits, history_max_bytes=LIMIT_BYTES // 4, history_ceiling_bytes=GIB)
        return self.memories[config.node_id].compose(super()._compose, config, world)

    def call(self, command, name=None):
        answers = self.write(name or self.stabilize(), command)
        self.assertTrue(self.cluster.clock.run_while(lambda: not answers, limit_seconds=10))
        return answers[0] if isinstance(answers[0], Exception) else answers[0][0]

    def add_keys(self, times):
        """Write 50 keys so often; return the first error."""
        for _ in range(times):
            result = self.call(transaction([], [put(b"%d" % next(self.numbers), b"") for _ in range(50)]))
            self.run_for(0.2)
            if isinstance(result, Exception):
                return result
        return None

    def use(self, share, names=NAMES, field="buffer_bytes"):
        for name in names:
            setattr(self.memories[name], field, int(share * self.memories[name].size_bytes))
        self.run_for(2.5)

    def alarms(self, name):
        return {*self.replica(name).status()["alarms"]}

    def delete_all(self):
        self.assertEqual(self.call(compact(self.call(delete_range(b"", b""))[1]))[0], OK)

    def assert_all_serve(self):
        for name in NAMES:
            value = b"%d" % next(self.numbers)
            self.assertEqual(self.call(put(b"k", value), name)[0], OK)
            self.assertEqual(self.read(name, b"k")[0], value)
            self.assertNotIn("memory_full", self.alarms(name))

    def doctor(self):
        status = self.replica(self.leader).status()
        status["machine"] |= {"log_write_seconds": None, "open_files": None, "free_bytes": 1, "disk_bytes": 1}
        [found] = (each for each in check_cluster({}, {self.leader: status}) if each.check == "memory")
        return f"{found.result}: {found.message}"


class MemoryTests(MemoryTestCase):
    def test_warns_before_it_refuses(self):
        """The alarm and the doctor's warning come at 60 %, and nothing is refused below 70 %, also on the way down."""
        self.use(0.55)
        self.assertEqual(self.alarms(self.leader), set())
        self.use(0.61)
        self.assertEqual(self.alarms(self.leader), {"memory_nearly_full"})
        self.assertRegex(self.doctor(), "^warning")
        self.use(0.73)
        self.assertIsInstance(self.add_keys(1), DiskFull)
        self.use(0.69)
        self.assert_all_serve()

    def test_readers_make_no_node_lag(self):
        """A node that is just below the exhausted level keeps serving reads while responses fill its least account."""
        unread_bytes = [0]
        self.replica(self.follower).account.responses.count(lambda: unread_bytes[0])
        for unread_share, lags in ((0, False), (0.05, False), (0.15, True)):
            unread_bytes[0] = int(unread_share * LIMIT_BYTES)
            self.use(0.82, [self.follower])
            self.assertEqual(self.cluster.nodes[self.follower].raft.memory is Memory.EXHAUSTED, lags, unread_share)

    def test_connections(self):
        """Only a node that is about to be exhausted refuses connections, and only beside many others."""
        account = self.replica(self.follower).account
        for share, is_admitted in ((0.8, True), (0.86, False), (0.8, True)):
            self.use(share, [self.follower])
            self.assertEqual(account.admits_connection(2000), is_admitted, share)
            self.assertTrue(account.admits_connection(1999))

    def test_account_near_the_limit(self):
        """The least account shrinks to its half near the limit, which leaves room for the copies of requests."""
        for share, expected in ((0.8, 0.06), (0.85, 0.05), (0.95, 0.03)):
            self.use(share, [self.follower])
            size_bytes = 8 * self.replica(self.follower).account.writes.size_bytes
            self.assertEqual(round(size_bytes / LIMIT_BYTES, 2), expected)

    def test_leader_logs_refusals(self):
        """A leader that has room itself names the full members, once for many writes."""
        self.use(0.73, (self.follower, self.other))
        with capturedLogs() as events:
            self.add_keys(1)
            self.add_keys(1)
        [line] = [line for line in map(formatEvent, events) if "limits.maxMemoryBytes" in line]
        self.assertIn(f"{self.follower}, {self.other} is full", line)

    def test_large_limit(self):
        """A changed limit is noticed, and a large one is used up to 85 %."""
        for memory in self.memories.values():
            memory.size_bytes = 8 * GIB
        self.run_for(11)
        self.use(0.84)
        self.assert_all_serve()
        self.use(0.86)
        self.assertIsInstance(self.add_keys(1), DiskFull)

    def test_full_cluster(self):
        """Puts are refused before the log, other calls work, and writes resume after one delete and a compaction."""
        lease = self.call(grant(600_000))[1]
        self.assertIn("limits.maxMemoryBytes", str(self.add_keys(30)))
        self.assertEqual(self.alarms(self.stabilize()), {"memory_nearly_full", "memory_full", "cluster_full"})
        for number, name in enumerate(NAMES):
            self.assertIsInstance(self.call(put(b"refused", b""), name), DiskFull)
            self.assertEqual(self.call(keepalive(lease), name)[0], OK)
            self.assertEqual(self.call(delete(b"%d" % number), name)[0], OK)
            self.assertEqual(self.read(name, b"10")[0], b"")
        self.assertFalse([each for each in self.trace if each[0] == "synced" and b"refused" in each[2]])
        self.delete_all()
        self.run_for(2)
        self.assert_all_serve()
        self.assertEqual(self.replica(self.leader).state().ticket_count, 0)

    def test_without_operator(self):
        """Writes also resume when the time for undoing the delete is over, and not before."""
        self.add_keys(30)
        self.call(delete_range(b"", b""))
        self.run_for(8)
        self.assertIsInstance(self.add_keys(1), DiskFull)
        self.run_for(6)
        self.assert_all_serve()

    def test_client_that_compacts(self):
        """Kubernetes needs a put to compact. So a full cluster does not leave the history to it."""
        self.call(put(b"/registry/namespaces/kube-system", b""))
        self.add_keys(15)
        self.call(delete_range(b"0", b":"))
        self.run_for(14)
        self.assertLessEqual(self.replica(self.leader).state().compact_revision, 1)
        self.add_keys(12)
        self.run_for(5)
        self.assert_all_serve()

    def test_cancelled_load(self):
        """A state that is half loaded when another snapshot arrives is freed without the garbage collector."""
        self.add_keys(8)
        self.run_for(5)
        restorers = weakref.WeakSet()
        self.patch(StartRestorer, "feed", lambda restorer, chunk: restorers.add(restorer))
        self.cluster.crash(self.follower, power_loss=False)
        gc.disable()
        self.addCleanup(gc.enable)
        self.cluster.start(self.follower)
        self.assertTrue(self.cluster.clock.run_while(lambda: not restorers, limit_seconds=5))
        self.run_in(self.follower, self.replica(self.follower).state_machine.suspend)
        self.run_for(0.1)
        self.assertEqual(len(restorers), 0)

    def test_delete_during_snapshot(self):
        """An exhausted node takes snapshots, but cancels one that would keep the records of a large delete."""
        self.add_keys(12)
        self.use(0.55)
        name = self.stabilize()
        snapshotter, (_, _, worker) = self.replica(name).snapshotter, self.cluster.nodes[name].life.workers
        for command, failures in ((delete(b"0"), 0), (delete_range(b"", b""), 1)):
            worker.stall()
            taken = []
            self.run_in(name, lambda taken=taken: snapshotter.take(renews=True).addBoth(taken.append))
            self.assertEqual(self.call(command)[0], OK)
            worker.resume()
            self.run_for(1)
            self.assertEqual((len(taken), snapshotter.failed), (1, failures))

    def test_unapplied_entries(self):
        """A full follower is exhausted as long as the entries that wait in its log would make it so."""
        raft = self.cluster.nodes[self.follower].raft
        for share, waiting, applied in ((0.65, Memory.AMPLE, Memory.AMPLE), (0.75, Memory.EXHAUSTED, Memory.FULL)):
            self.use(share, [self.follower])
            for name in (self.leader, self.other):
                self.cluster.nodes[name].stall_disk()
            self.write(self.leader, put(b"%d" % next(self.numbers), bytes(LIMIT_BYTES // 8)))
            self.run_for(0.2)
            self.assertIs(raft.memory, waiting)
            for name in (self.leader, self.other):
                self.cluster.nodes[name].disk_recovers()
            self.run_for(1)
            self.assertIs(raft.memory, applied)

    def test_snapshot_queue(self):
        """The snapshot of a full node has one chunk at a time waiting for the disk."""
        self.add_keys(1)
        snapshotter = self.replica(self.follower).snapshotter
        for share, queues in ((0.65, True), (0.75, False)):
            self.use(share, [self.follower])
            taken, lengths = [], set()
            self.run_in(self.follower, lambda taken=taken: snapshotter.take(renews=True).addCallback(taken.append))

            def is_running(taken=taken, lengths=lengths, taking=snapshotter.states._taker._taking):
                lengths.add(taking._waiting_chunks)
                return not taken

            self.assertTrue(self.cluster.clock.run_while(is_running, limit_seconds=10))
            self.assertEqual(max(lengths) > 1, queues)

    def test_children(self):
        """Child processes count as use."""
        self.use(0.8, field="child_bytes")
        self.assertIsInstance(self.add_keys(1), DiskFull)

    def test_freed_memory(self):
        """Memory that the process keeps for reuse does not count, unless the process comes near its limit."""
        self.use(0.85, field="freed_bytes")
        self.assertIsInstance(self.add_keys(1), DiskFull)
        self.use(0.83, field="freed_bytes")
        self.assert_all_serve()

    def test_setting(self):
        """The setting replaces the system's limit, and 0 turns the protection off."""
        for self.setting_bytes in (2 * LIMIT_BYTES, 0):
            for name in NAMES:
                self.cluster.crash(name, power_loss=False)
                self.cluster.start(name)
            self.use(0.99)
            self.assert_all_serve()

    def test_full_leader(self):
        """A full leader passes leadership on, also if its first attempt fails, and keeps following the log."""
        for name in (self.follower, self.other):
            self.cluster.nodes[name].stall_disk()
        self.write(self.leader, put(b"pending", b""))
        self.run_for(0.05)
        self.use(0.75, [self.leader])
        for name in (self.follower, self.other):
            self.cluster.nodes[name].disk_recovers()
        self.run_for(5)
        self.assertNotEqual(self.stabilize(), self.leader)
        self.assertIsNone(self.add_keys(1))
        self.assertEqual(self.read(self.leader, b"0")[0], b"")

    def test_starting_node(self):
        """A node has room until it has loaded its state, so it offers to lead only then, also before its first tick."""
        self.cluster.crash(self.follower, power_loss=False)
        self.cluster.start(self.follower)
        preference = self.replica(self.follower).driver.node._state.preference
        self.assertFalse(preference.is_fit)
        self.run_for(3)
        self.assertTrue(preference.is_fit)

    def test_small_follower(self):
        """A follower that the data outgrows stays below its limit, also if it is needed, and recovers after deletes."""
        small = self.memories[self.follower]
        small.size_bytes = LIMIT_BYTES // 3
        self.run_for(11)
        self.assertIsNone(self.add_keys(18))
        self.run_for(5)
        self.assertIsInstance(self.read(self.follower, b"0"), StateBehind)
        for name in (self.follower, self.other):
            self.cluster.crash(name, power_loss=False)
            self.run_for(3)
            self.cluster.start(name)
            self.run_for(5)
            self.assertIn("memory_full", self.alarms(self.follower))
            self.assertLess(small.own_bytes(), small.size_bytes)
        self.delete_all()
        self.add_keys(3)
        self.run_for(10)
        self.assert_all_serve()

    def test_offer_after_slow_snapshot(self):
        """A long snapshot for a full follower does not delay the one after a delete."""
        self.memories[self.follower].size_bytes = LIMIT_BYTES // 3
        self.run_for(11)
        self.add_keys(18)
        _, _, snapshot_worker = self.cluster.nodes[self.leader].life.workers
        self.run_for(5)
        snapshot_worker.stall()
        self.call(delete(b"0"))
        self.run_for(20)
        snapshot_worker.resume()
        self.run_for(2)
        self.delete_all()
        self.run_for(10)
        self.assert_all_serve()

    def test_missed_entries(self):
        """An exhausted follower accepts the deletes that it has missed, but not the puts."""
        self.use(0.9, [self.follower])
        self.patch(self.cluster.nodes[self.leader].raft, "spared_peers", list)  # so that it gets no snapshot
        self.call(delete(b"k"))
        deleted_index = self.cluster.nodes[self.leader].raft.last_index
        self.call(put(b"k", b""))
        self.use(0.75, [self.leader, self.other])
        self.assertEqual(self.cluster.nodes[self.follower].raft.last_index, deleted_index)

    def state_during_catch_up(self):
        self.cluster.crash(self.follower, power_loss=False)
        self.add_keys(2)
        self.run_in(self.leader, self.replica(self.leader).backups.defragment)
        self.run_for(3)
        index = self.cluster.nodes[self.leader].raft.snapshot_index
        self.cluster.start(self.follower)
        replica = self.replica(self.follower)
        self.cluster.clock.run_while(lambda: replica.driver.node.snapshot_index < index, limit_seconds=10)
        self.assertTrue(replica.state_machine.is_restoring)
        return replica.state()

    def test_one_state_at_a_time(self):
        """A node frees its records before it loads a snapshot if both do not fit, and answers no read from them."""
        self.add_keys(4)
        self.run_for(5)
        self.assertIsNotNone(self.state_during_catch_up().get(b"0"))
        self.add_keys(12)
        self.run_for(5)
        store = self.state_during_catch_up()
        self.assertEqual(store.key_count, 0)
        self.assertRaises(NoLeader, store.get, b"0")
        self.assertRaises(NoLeader, store.page, b"", b"", 1)
        self.assertRaises(NoLeader, store.changes, store.revision, 1)
        self.assertRaises(NoLeader, list, store.read_transaction(transaction([], [])))
        self.assert_all_serve()

    def test_elected_without_records(self):
        """A node that becomes leader after it has freed its records reports its status, and serves after the load."""
        self.call(grant(8000))
        self.add_keys(18)
        self.run_for(5)
        store = self.state_during_catch_up()
        _, _, snapshot_worker = self.cluster.nodes[self.follower].life.workers
        snapshot_worker.stall()
        self.run_for(1)
        self.run_in(self.leader, lambda: self.cluster.nodes[self.leader].raft.transfer_leadership(self.follower))
        self.run_for(1)
        self.write(self.other, delete(b"1"))
        self.run_for(15)
        self.assertEqual((self.replica(self.follower).status()["role"], store.key_count), ("leader", 0))
        self.assertIs(self.replica(self.follower).state(), store)
        snapshot_worker.resume()
        self.run_for(2)
        self.assert_all_serve()
        self.assertEqual(self.read(self.follower, b"0")[0], b"")


class EngineTests(MemoryTestCase):
    def _compose(self, config, world):
        config = replace(config, engine="rocksdb", engine_cache_bytes=4 * GIB)
        return super()._compose(config, world)

    def test_follows_limit(self):
        """An engine's cache keeps the node below its alarm, and never exceeds its setting."""
        sizes = []
        self.patch(SimulatedEngine, "limit_cache", lambda engine, size_bytes: sizes.append(size_bytes))
        self.cluster.crash(self.follower, power_loss=False)
        self.cluster.start(self.follower)
        for limit_bytes in (GIB // 2, 5 * GIB, 16 * GIB):
            self.memories[self.follower].size_bytes = limit_bytes
            self.run_for(11)
        self.assertEqual(sizes, [LIMIT_BYTES // 8, GIB // 16, 2 * GIB, 4 * GIB])

    def test_cache_of_full_node(self):
        """A full node has an eighth of its cache, until the whole one fits again."""
        sizes = []
        self.patch(SimulatedEngine, "limit_cache", lambda engine, size_bytes: sizes.append(size_bytes))
        self.cluster.crash(self.follower, power_loss=False)
        self.cluster.start(self.follower)
        for share, divisor in ((0.65, 8), (0.73, 64), (0.65, 64), (0.5, 8)):
            self.use(share, [self.follower])
            self.assertEqual(sizes[-1], LIMIT_BYTES // divisor)

    def test_room_for_commit(self):
        """Requests get no memory that a commit needs, and its process does not count twice."""
        memory, replica = self.memories[self.follower], self.replica(self.follower)
        memory.size_bytes = GIB // 2
        self.run_for(11)
        self.use(0.5, [self.follower])
        room_bytes = replica.account.size_bytes
        self.assertLess(memory.own_bytes() + room_bytes + GIB // 16, 0.9 * memory.size_bytes)
        self.cluster.nodes[self.follower].life.workers[3].stall()
        self.call(put(b"k", b""))
        self.run_in(self.follower, replica.snapshotter.take_out_of_turn)
        self.use(0.1, [self.follower], "child_bytes")
        self.assertApproximates(replica.account.size_bytes, room_bytes, 1000)
        self.use(0.15, [self.follower], "child_bytes")
        self.assertLess(replica.account.size_bytes, room_bytes - GIB // 100)
        self.use(0.1, [self.follower], "child_bytes")
        self.use(0.78, [self.follower])
        self.assertIs(self.cluster.nodes[self.follower].raft.memory, Memory.FULL)

    def test_lags_before_commit(self):
        """A node is exhausted when its next commit would not fit, but is not full below 70 %."""
        for share, level in ((0.69, Memory.AMPLE), (0.73, Memory.FULL), (0.77, Memory.FULL), (0.8, Memory.EXHAUSTED)):
            self.use(share, [self.follower])
            self.assertIs(self.cluster.nodes[self.follower].raft.memory, level)

    def test_one_state_at_a_time(self):
        """A node frees its state before its engine loads a snapshot, if both do not fit."""
        self.add_keys(16)
        store = self.replica(self.follower).state()
        self.cluster.network.partition([self.follower], [self.leader, self.other])
        self.add_keys(2)
        self.run_in(self.leader, self.replica(self.leader).backups.defragment)
        self.run_for(3)
        self.cluster.network.heal()
        self.cluster.clock.run_while(lambda: store.key_count, limit_seconds=10)
        self.assertIs(self.replica(self.follower).state(), store)
        self.assertRaises(NoLeader, store.get, b"0")
        write = SimpleNamespace(commands=[delete_range(b"1", b"2")], proposed=[delete_range(b"1", b"2")])
        [deletes] = (part for part in self.replica(self.follower)._parts.participants if type(part) is DeleteMemory)
        self.assertIsInstance(deletes.refusal(write), NoLeader)
        self.assert_all_serve()
        self.assertEqual(self.read(self.follower, b"0")[0], b"")


class RightLimitTests(MemoryTestCase):
    """Which of several limits counts."""

    def limit(self, **fields):
        """Restart the nodes on machines with 1 GiB."""
        for name, memory in self.memories.items():
            vars(memory).update(size_bytes=GIB, **fields)
            self.cluster.crash(name, power_loss=False)
            self.cluster.start(name)
        self.leader = self.stabilize()

    def test_application(self):
        """The memory of an embedding application raises only the first alarm, and a node that lags catches up."""
        self.limit(includes_application=True)
        self.use(0.97)
        self.assert_all_serve()
        self.assertEqual(self.alarms(self.leader), {"memory_nearly_full"})
        self.assertRegex(self.doctor(), r"warning: n\d 993 of 1024 MiB, together with the application")
        away = next(name for name in NAMES if name != self.leader)
        self.cluster.crash(away, power_loss=False)
        self.assertIsNone(self.add_keys(2))
        self.replica(self.leader).backups.take("linearizable")
        self.run_for(1)
        self.cluster.start(away)
        self.run_for(2)
        self.assert_all_serve()

    def test_application_with_setting(self):
        """With ``limits.maxMemoryBytes``, an embedded node refuses writes like any other."""
        self.setting_bytes = GIB // 2
        self.limit(includes_application=True)
        self.use(0.4)
        self.assertIsInstance(self.add_keys(1), DiskFull)

    def test_high(self):
        """``memory.high`` raises the alarm at 60 %, but writes are refused only when it is reached."""
        self.limit(throttled_bytes=GIB // 100)
        self.use(0.0055)
        self.assertEqual(self.alarms(self.leader), set())
        self.use(0.0098)
        self.assertEqual(self.alarms(self.leader), {"memory_nearly_full"})
        self.assertRegex(self.doctor(), "10 of 10 MiB; full at 10 MiB")
        self.assert_all_serve()
        self.use(0.0101)
        self.assertIsInstance(self.add_keys(1), DiskFull)
        self.assertEqual(self.read(self.leader, b"k")[0], b"2")
        self.use(0.0095)
        self.assert_all_serve()
        self.use(0.005)
        self.assertEqual(self.alarms(self.leader), set())

    def test_high_near_the_limit(self):
        """A ``memory.high`` just below the limit does not take the reserve away."""
        self.limit(throttled_bytes=int(0.95 * GIB))
        self.use(0.86)
        self.assertIsInstance(self.add_keys(1), DiskFull)

    def test_setting_above_the_system(self):
        """A setting above either limit of the system applies, with one warning for each node, until there is more."""
        self.setting_bytes = 4 * GIB
        for high_bytes, system in ((GIB // 2, 512), (0, 1024)):
            with capturedLogs() as events:
                self.limit(throttled_bytes=high_bytes)
                self.use(0.9)
            self.assertEqual(sum("but the system allows" in formatEvent(event) for event in events), 3)
            self.assertRegex(self.doctor(), f"warning: .* is 4096 MiB, but the system allows only {system} MiB")
            self.assert_all_serve()
        for memory in self.memories.values():
            memory.size_bytes = 4 * GIB
        self.run_for(11)
        self.assertRegex(self.doctor(), "ok: .* of 4096 MiB")

    def test_setting_equal_to_the_system(self):
        """A setting with the value of the cgroup's limit gets no warning, although the kernel rounds that to pages."""
        self.setting_bytes = GIB + 4095
        self.limit()
        self.assertRegex(self.doctor(), "^ok")

    def test_turned_off(self):
        """With a setting of 0, ``memory.high`` has no effect either."""
        self.setting_bytes = 0
        self.limit(throttled_bytes=GIB // 2)
        self.use(0.9)
        self.assertEqual(self.alarms(self.leader), set())
        self.assert_all_serve()
