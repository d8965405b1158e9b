"""Three simulated nodes with a storage engine delete more than their memory holds."""

import random
from bisect import bisect_left
from dataclasses import dataclass, replace

from twisted.logger import capturedLogs, formatEvent

from raftkv.cli.cluster_checks import check_cluster
from raftkv.errors import BadRequest, LimitReached, Overloaded
from raftkv.kvstore.account_commands import remove_namespace, set_namespace
from raftkv.kvstore.callers import ANONYMOUS, NODE
from raftkv.kvstore.commands import (
    OK,
    compact,
    delete,
    delete_range,
    grant,
    in_session,
    keepalive,
    lock,
    put,
    revoke,
    transaction,
)
from raftkv.server.memory import memory_monitor
from raftkv.server.memory.delete_memory import DeleteMemory
from tests import marks
from tests.simulator.cluster import ClusterSettings, SimulatedCluster, simulated_engine
from tests.simulator.cluster.simulated_engine import SimulatedEngine, SimulatedTable
from tests.simulator.features.memory_limits import SimulatedMemory
from tests.unit.server import trio
from tests.unit.server.trio import NAMES, TrioTestCase

TIER = marks.long

MIB = 1024 * 1024
LIMIT_BYTES = 16 * MIB
PROGRAM_BYTES = 6 * MIB
DELETED_BYTES = 1300  # of a key with this value:
VALUE = bytes(900)
MANY = 8000  # keys, which exceed the rest of the limit
SHOP = ANONYMOUS._replace(namespace="shop")


@dataclass(kw_only=True)
class EngineMemory(SimulatedMemory):
    """Of the data, only the deleted keys take memory.

    :ivar untrimmed_keys: deleted keys whose memory only a trim returns.
    """

    peak_bytes: int = 0
    untrimmed_keys: int = 0
    counts_history: bool = False

    def trim(self):
        if self.untrimmed_keys:
            self.untrimmed_keys = min(self.untrimmed_keys, self.replica.state().records.tombstones.size)
        return super().trim()

    def own_bytes(self):
        deleted = self.replica.state().records.tombstones.size if self.replica else 0
        size_bytes = self.buffer_bytes + DELETED_BYTES * max(deleted, self.untrimmed_keys)
        size_bytes += self.replica.state().history_bytes if self.counts_history else 0
        self.peak_bytes = max(self.peak_bytes, size_bytes)
        return size_bytes


class QuickTable(SimulatedTable):
    """Does not check its whole file at each read."""

    def __init__(self, disk, file):
        super().__init__(disk, file)
        self.keys = sorted(self._values)

    def get(self, key):
        return self._values.get(key)

    def items(self, start, end, *, reverse=False):
        keys = self.keys[bisect_left(self.keys, start) : None if end is None else bisect_left(self.keys, end)]
        return ((key, self._values[key]) for key in (reversed(keys) if reverse else keys))


def key(number):
    return b"%06d" % number


class DeleteTestCase(TrioTestCase):
    settings = ClusterSettings(
        history_max_revisions=100_000,
        snapshot_threshold_bytes=64 * MIB,
        segment_bytes=4 * MIB,
        step_keys=500,
        step_seconds=0.02,
    )
    history = {"history_max_bytes": 60 * MIB}  # noqa: RUF012
    engines = dict.fromkeys(NAMES, "rocksdb")
    limits = dict.fromkeys(NAMES, LIMIT_BYTES)

    def setUp(self):
        self.memories = {name: EngineMemory(size_bytes=self.limits[name], buffer_bytes=PROGRAM_BYTES) for name in NAMES}
        self.patch(simulated_engine, "SimulatedTable", QuickTable)
        self.patch(SimulatedEngine, "large_value_bytes", 1024)
        self.patch(trio, "CheckedCluster", SimulatedCluster)  # its model is too slow for so many keys
        super().setUp()
        self.lead("n1")

    def _compose(self, config, world):
        name = config.node_id
        config = replace(config, engine=self.engines[name], engine_overlay_bytes=MIB, **self.history)
        return self.memories[name].compose(super()._compose, config, world)

    def lead(self, name):
        if (leader := self.stabilize()) != name:
            self.run_in(leader, lambda: self.cluster.nodes[leader].raft.transfer_leadership(name))
        self.run_for(1.5)
        self.assertEqual(self.stabilize(), name)

    @property
    def store(self):
        return self.replica(self.stabilize()).state()

    def wait(self, condition, seconds=60):
        def is_waiting():
            for memory in self.memories.values():
                memory.own_bytes()
            return not condition()

        self.assertTrue(self.cluster.clock.run_while(is_waiting, limit_seconds=seconds))

    def call_all(self, commands, caller=ANONYMOUS, name=None):
        """Send writes at once; return their results or errors."""
        answers, name = {}, name or self.stabilize()
        for place, command in enumerate(commands):

            def done(outcome, place=place):
                answers[place] = outcome if isinstance(outcome, Exception) else outcome[0]

            self.run_in(name, lambda each=command, done=done: self.replica(name).write([each], done, caller=caller))
        self.wait(lambda: len(answers) == len(commands))
        return [answers[place] for place in range(len(commands))]

    def call(self, command, caller=ANONYMOUS, name=None):
        return self.call_all([command], caller, name)[0]

    def repeat(self, commands):
        """Send writes at once, and those that were refused again, as clients do."""
        for _ in range(100):
            results = self.call_all(commands)
            if not (commands := [each for each, end in zip(commands, results, strict=True) if type(end) is not tuple]):
                return
            self.run_for(0.2)
        self.fail(results)

    def fill(self, numbers, caller=ANONYMOUS, lease=0):
        for start in range(0, len(numbers), 250):
            puts = [put(key(number), VALUE, lease=lease) for number in numbers[start : start + 250]]
            self.assertEqual(self.call(transaction([], puts), caller)[0], OK)

    def fill_shop(self):
        self.call(set_namespace("shop"), NODE)
        self.fill(range(MANY), SHOP)

    def fill_leases(self, count, keys):
        """Return leases that expire together after 30 seconds."""
        leases = [result[1] for result in self.call_all([grant(30_000)] * count)]
        for place, lease in enumerate(leases):
            self.fill(range(place * keys, (place + 1) * keys), lease=lease)
        self.call_all([*map(keepalive, leases)])
        return leases

    def assert_survived(self, keys=0, peak_share=0.9):
        self.wait(lambda: all(self.replica(name).state().key_count == keys for name in NAMES))
        for name, memory in self.memories.items():
            if self.engines[name] != "memory":
                self.assertLess(memory.peak_bytes, peak_share * memory.size_bytes, name)
        self.run_for(2)
        self.assertEqual(self.call(put(b"k", b""))[0], OK)
        self.wait(lambda: len({self.replica(name).state().digest() for name in NAMES}) == 1)


class WaysTests(DeleteTestCase):
    def test_removed_namespace(self):
        """Only the oldest of its keys are compacted, with a line in the log."""
        self.fill_shop()
        with capturedLogs() as events:
            self.call(remove_namespace("shop", force=True), NODE)
            self.assert_survived()
        [line] = [line for line in map(formatEvent, events) if "compacted early" in line]
        self.assertIn("limits.maxMemoryBytes", line)
        self.assertGreaterEqual(self.store.records.tombstones.size, 1000)

    @marks.sweep
    def test_ranges_at_once(self):
        """Deletes that fit one by one are not all in the log before a compaction."""
        self.fill(range(MANY))
        self.repeat([delete_range(key(start), key(start + 500)) for start in range(0, MANY, 500)])
        self.assert_survived()

    @marks.sweep
    def test_single_keys_and_transactions(self):
        """So it is with single keys."""
        self.fill(range(MANY))
        self.repeat([delete(key(number)) for number in range(1000)])
        parts = [range(start, start + 50) for start in range(1000, MANY, 50)]
        self.repeat([transaction([], [delete(key(number)) for number in part]) for part in parts])
        self.assert_survived()

    @marks.sweep
    def test_revoked_leases(self):
        """Leases at their limit can be revoked together, each in one revision."""
        leases = self.fill_leases(4, 2250)
        self.repeat([*map(revoke, leases)])
        self.assert_survived()

    @marks.sweep
    def test_expired_leases(self):
        """Large leases that expire together end one after another."""
        self.fill_leases(8, 1000)
        self.assert_survived()

    def test_expired_small_leases(self):
        """Small ones end in portions."""
        self.fill_leases(160, 50)
        self.assert_survived()

    def test_keeps_what_fits(self):
        """A delete that endangers no node can be undone, and the doctor names its memory."""
        self.fill(range(1600))
        self.run_for(3)
        revision = self.call(delete_range(b"", b""))[1]
        self.run_for(20)
        self.assertEqual(self.store.get(key(0), revision - 1)[0], VALUE)
        status = self.replica("n1").status()
        status["alarms"].append("memory_nearly_full")
        status["machine"] |= {"log_write_seconds": None, "open_files": None, "free_bytes": 1, "disk_bytes": 1}
        [found] = (each for each in check_cluster({}, {"n1": status}) if each.check == "memory")
        self.assertIn("deleted keys 2,", found.message)

    def test_keeps_accepted_delete(self):
        """The largest delete can be undone, also after smaller ones, and is committed. A full voter ends that."""
        self.fill(range(2900))
        self.run_for(3)
        revision = self.call(delete_range(b"", key(2700)))[1]
        self.assertEqual(self.call(delete_range(b"", key(2850)))[2], 150)
        self.run_for(6)
        self.assertEqual(self.store.get(key(0), revision - 1)[0], VALUE)
        self.assertLess(self.store.records.memory_bytes(), MIB // 2)
        self.memories["n2"].buffer_bytes += 2 * MIB + MIB // 4
        self.wait(lambda: self.store.compact_revision > revision, seconds=3)
        self.assertEqual(self.replica("n1").counters()["early_compactions"], 1)

    def test_failing_estimate(self):
        """An exception in the estimate for a log line is logged, and each node applies the entry."""
        self.fill(range(750))
        self.patch(memory_monitor, "delete_cost", lambda store, commands: 1 / 0)
        self.assertEqual(self.call(delete_range(b"", b""))[2], 750)
        self.assert_survived()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 3)

    def test_large_range(self):
        """The refusal names the way out, and a size that passes, although earlier deletes take its room."""
        self.fill(range(MANY))
        self.run_for(3)
        self.call(delete_range(b"", key(1500)))
        for command in (delete_range(b"", b""), transaction([], [transaction([], [], [delete_range(b"0", b"a")])])):
            refusal = self.call(command, name="n2")
            self.assertIsInstance(refusal, LimitReached)
            self.assertRegex(str(refusal), "deleting 6500 keys at once exceeds .* delete --prefix --in-parts")
        most = int(str(refusal).partition("at most ")[2].split()[0]) - 100
        command = in_session(b"client", 1, delete_range(b"", key(1500 + most)))
        self.assertEqual([self.call(command)[2] for _ in range(2)], [most, most])
        self.assert_survived(6500 - most)

    @marks.sweep
    def test_unlike_first_keys(self):
        """The first keys of a range do not stand for the others."""
        self.call(transaction([], [put(b"/%d" % number, b"") for number in range(100)]))
        self.fill(range(4500))
        self.run_in("n1", self.replica("n1").snapshotter.take_out_of_turn)
        self.run_for(3)
        self.assertIsInstance(self.call(delete_range(b"", b"")), LimitReached)

    def test_full_node_deletes(self):
        """If other memory fills the nodes, parts still pass."""
        self.fill(range(1000))
        for memory in self.memories.values():
            memory.buffer_bytes = int(0.75 * LIMIT_BYTES)
        self.run_for(3)
        self.repeat([delete_range(key(start), key(start + 200)) for start in range(0, 1000, 200)])
        self.assertEqual(self.store.key_count, 0)

    def test_faults(self):
        """Crashes and new leaders in the middle of all ways leave the nodes within their memory."""
        self.fill_shop()
        self.fill_leases(4, 1000)
        self.run_for(29)
        self.call(remove_namespace("shop", force=True), NODE)
        rng = random.Random(1)
        for _ in range(6):
            name = rng.choice([*NAMES, self.stabilize()])
            self.run_for(rng.uniform(0, 0.5))
            self.cluster.crash(name, power_loss=True)
            self.run_for(rng.uniform(0, 1))
            self.cluster.start(name)
        self.assert_survived()


class SlowCommitTests(DeleteTestCase):
    def stall_commit(self, name):
        worker = self.cluster.nodes[name].life.workers[3]
        self.call(put(b"k", b""))
        self.call(delete(b"k"))
        self.run_for(1)
        worker.stall()
        self.run_in(name, self.replica(name).snapshotter.take_out_of_turn)
        return worker

    def test_small_leases_pass(self):
        """While large leases wait for a follower's commit, locks, waits and small leases end on time."""
        self.call(set_namespace("shop"), NODE)
        self.fill_leases(8, 1000)
        small, renewed = (self.call(grant(33_000), SHOP)[1] for _ in range(2))
        self.fill(range(130), SHOP, small)  # more than a client's transaction may have
        self.fill(range(130, 140), SHOP, renewed)
        self.call(lock(b"lock", ttl_ms=33_000), SHOP)
        waiter, impatient = (self.call(lock(b"lock", ttl_ms=60_000, wait_ms=ms), SHOP)[3] for ms in (60_000, 32_000))
        worker = self.stall_commit("n2")
        self.run_for(31.5)
        self.assertEqual(self.call(keepalive(renewed), SHOP)[0], OK)
        self.run_for(1.1)
        store = self.store
        self.assertGreaterEqual(store.count(b"0", b"1"), 2000)
        self.assertEqual((bool(store.ticket(waiter).token), store.ticket(impatient)), (True, None))
        self.assertEqual(store.usage(store.accounts.namespace("shop"))[0], 10)
        self.assertIsInstance(self.call(delete_range(key(7000), key(7200))), Overloaded)
        self.assertEqual(self.call(delete_range(key(7100), key(7200)))[2], 100)
        self.assertEqual(self.call(delete(key(7000)))[0], OK)
        worker.resume()
        self.assert_survived(10)
        self.assertIsNone(store.lease(small))

    def test_large_holder_passes(self):
        """The lock of a large lease ends on time, although no bulk delete may begin."""
        holder, other = self.fill_leases(2, 200)
        self.call(lock(b"lock", lease=holder))
        self.patch(DeleteMemory, "_may_begin_bulk", lambda *_: False)
        self.run_for(31)
        self.assertEqual((self.store.lock(b"lock"), self.store.lease_table.key_count(other)), (None, 200))

    def test_commit_waits(self):
        """A full node begins no commit while its deleted records wait for a compaction, and then for a trim."""
        self.fill(range(1500))
        self.run_for(3)
        snapshotter = self.replica("n2").snapshotter
        self.run_in("n2", snapshotter.take_out_of_turn)
        self.run_for(1)
        self.call(delete_range(b"", b""))
        self.run_for(1)
        self.cluster.network.partition(["n1"], ["n2"], ["n3"])
        self.memories["n2"].size_bytes = int(10.5 * MIB)  # makes it full, and its overlay too large
        self.memories["n2"].untrimmed_keys = 1500
        taken = snapshotter.taken
        self.run_for(2)
        snapshotter.has_failed = True  # makes a periodic commit due as well
        self.run_for(10)
        self.assertEqual((self.replica("n2").state().key_count, snapshotter.taken), (0, taken))
        self.cluster.network.heal()
        self.wait(lambda: snapshotter.is_busy)
        self.assertEqual(self.memories["n2"].untrimmed_keys, 0)
        self.wait(lambda: snapshotter.taken > taken)

    def commits_after_long_delete(self, other_bytes):
        """Let a commit become due in the middle of a delete; return whether it begins before any compaction."""
        [lease] = self.fill_leases(1, 1500)
        replica = self.replica("n2")
        self.run_in("n2", replica.snapshotter.take_out_of_turn)
        self.memories["n2"].buffer_bytes = other_bytes
        self.run_for(3)
        self.run_in("n1", lambda: self.replica("n1").write([revoke(lease)], lambda _: None))
        self.wait(lambda: replica.state().is_applying)
        taken = replica.snapshotter.taken
        self.assertTrue(replica.snapshotter.can_take)
        self.run_in("n2", replica.snapshotter.take_out_of_turn)
        self.cluster.network.partition(["n1"], ["n2"], ["n3"])
        self.run_for(2)
        self.assertEqual(replica.state().key_count, 0)
        return replica.snapshotter.taken > taken

    def test_postponed_commit_waits(self):
        """A commit that became due during a long delete also waits, if the node has no room for its records."""
        self.assertFalse(self.commits_after_long_delete(int(0.61 * LIMIT_BYTES)))
        snapshotter = self.replica("n2").snapshotter
        taken = snapshotter.taken
        self.cluster.network.heal()
        self.wait(lambda: snapshotter.taken > taken)

    def test_postponed_commit_with_room(self):
        """On a node with room, it begins after the delete."""
        self.assertTrue(self.commits_after_long_delete(PROGRAM_BYTES))

    def test_commit_waits_for_freeing(self):
        """On a node that is only nearly full, the wait is also long while compacted records are not freed yet."""
        unfreed = self.patch(memory_monitor.MemoryMonitor, "_unfreed_bytes", lambda monitor: 4 * MIB)
        self.memories["n2"].buffer_bytes = int(0.61 * LIMIT_BYTES)
        self.run_for(2)
        replica = self.replica("n2")
        taken = replica.snapshotter.taken
        self.fill(range(1000))
        self.run_for(6)
        self.assertEqual((replica.status()["alarms"], replica.snapshotter.taken), (["memory_nearly_full"], taken))
        unfreed.restore()
        self.wait(lambda: replica.snapshotter.taken > taken, seconds=3)

    def test_no_compaction_comes(self):
        """The leader may not count a node, as one of 0.5.0 does not. That node commits after a while all the same."""
        from raftkv.server.memory.delete_room import DeleteRooms  # the other tests can also be run with that release

        self.patch(DeleteRooms, "_of_followers", lambda rooms: [])
        self.fill(range(1500))
        self.run_for(3)
        self.call(delete_range(b"", b""))
        self.run_for(3)
        self.memories["n2"].buffer_bytes = int(0.61 * LIMIT_BYTES)  # makes it full
        self.run_for(2)
        snapshotter = self.replica("n2").snapshotter
        taken = snapshotter.taken
        self.fill(range(2000, 3000))
        self.run_for(10)
        self.assertEqual(snapshotter.taken, taken)
        self.wait(lambda: snapshotter.taken > taken)
        self.fill(range(3000, 4000))
        self.wait(lambda: snapshotter.taken > taken + 1, seconds=3)
        self.assertEqual(self.store.compact_revision, 0)

    def test_large_overlay(self):
        """Deleted records that fit beside the usual overlay give way to a larger one only if it raises the alarm."""
        self.fill(range(1500))
        self.run_for(3)
        self.repeat([delete_range(key(start), key(start + 500)) for start in range(0, 1500, 500)])
        self.run_for(3)
        self.stall_commit("n2")
        self.assertEqual(self.store.compact_revision, 0)
        self.fill(range(2000, 3000))
        self.run_for(3)
        self.memories["n2"].buffer_bytes += self.replica("n2").state().records.memory_bytes()
        self.run_for(3)
        self.assertEqual((self.replica("n2").status()["alarms"], self.store.compact_revision), ([], 0))
        self.memories["n2"].buffer_bytes += int(0.6 * LIMIT_BYTES) + 1 - self.memories["n2"].own_bytes()
        self.wait(lambda: self.store.compact_revision, seconds=5)

    def test_entries_wait(self):
        """A full node applies nothing while its commit holds compacted records."""
        self.fill(range(1500))
        self.run_for(3)
        self.call(delete_range(b"", b""))
        self.run_for(3)
        worker = self.stall_commit("n2")
        self.memories["n2"].buffer_bytes = int(0.61 * LIMIT_BYTES)
        self.run_for(0.2)
        self.memories["n2"].buffer_bytes = int(0.73 * LIMIT_BYTES)
        self.call(compact(self.store.revision))
        self.run_for(1)
        self.call(put(b"late", b""))
        self.run_for(2)
        self.assertIsNone(self.replica("n2").state().get(b"late"))
        worker.resume()
        self.wait(lambda: self.replica("n2").state().get(b"late"))


class LeaseLimitTests(DeleteTestCase):
    def test_further_key(self):
        """An alarm comes before the refusal. Keys that the lease has, and its keepalives, still pass."""
        [lease] = self.fill_leases(1, 1750)
        self.assertEqual(self.replica("n1").status()["alarms"], [])
        results = self.call_all([put(key(number), VALUE, lease=lease) for number in range(1750, 2600)], name="n2")
        self.assertRegex(
            str(next((each for each in results if type(each) is LimitReached), None)),
            f"lease {lease} can have at most 24.. keys",
        )
        counters = self.replica("n1").counters()
        self.assertEqual(counters["largest_lease_keys"], counters["lease_keys_limit"])
        self.run_for(1.1)
        self.assertEqual(self.replica("n1").status()["alarms"], ["lease_keys_nearly_full"])
        self.assertIsInstance(self.call(transaction([], [], [put(key(9999), b"", lease=lease)])), LimitReached)
        for command in (put(key(0), b"", lease=lease), keepalive(lease), put(key(9999), b"", ttl_ms=100)):
            self.assertEqual(self.call(command)[0], OK)
        self.assert_survived()

    def test_long_first_key(self):
        """One long key does not stand for the others: a lease within its limit has no alarm, and can be revoked."""
        lease = self.call(grant(60_000))[1]
        self.call(put(b"!" * 1000, b"", lease=lease))
        self.fill(range(1800), lease=lease)
        self.run_for(2)
        self.assertEqual(self.replica("n1").status()["alarms"], [])
        self.assertEqual(self.call(revoke(lease))[0], OK)
        self.assert_survived()

    def test_keepalive_in_log(self):
        """A small lease is not ended out of turn while a keepalive may still renew it."""
        [large] = self.fill_leases(1, 200)
        small = self.call(grant(30_000))[1]
        self.fill([999], lease=small)
        self.run_for(29.8)
        for name in ("n2", "n3"):
            self.cluster.nodes[name].life.clock.pause()
        renewed = self.write("n1", keepalive(small))
        self.run_for(0.4)
        for name in ("n2", "n3"):
            self.cluster.nodes[name].life.clock.resume()
        self.run_for(2)
        self.assertEqual((renewed[0][0][0], self.store.lease(large), self.store.lease(small).keys), (OK, None, 1))

    def test_stream_of_small_leases(self):
        """A large lease gets its turn, although further small ones are due whenever a slow commit of the log ends."""
        [large] = self.fill_leases(1, 200)
        self.run_for(28)
        for node in self.cluster.nodes.values():
            node.disk_delay_seconds = 0.3
        for number in range(300):
            self.write("n1", put(b"s%d" % number, b"", ttl_ms=500))
            self.run_for(0.02)
        self.assertIsNone(self.store.lease(large))

    def test_logs_need(self):
        """A lease from a time with more memory cannot be revoked. At its expiry, each node logs what it needs."""
        for memory in self.memories.values():
            memory.size_bytes = 8 * LIMIT_BYTES
        self.run_for(11)
        [lease] = self.fill_leases(1, MANY)
        for memory in self.memories.values():
            memory.size_bytes = LIMIT_BYTES
        self.run_for(11)
        self.assertIsInstance(self.call(revoke(lease)), LimitReached)
        with capturedLogs() as events:
            self.wait(lambda: not any(self.replica(name).state().lease_count for name in NAMES))
        needs = {event["node_id"]: event["size_bytes"] for event in events if "needs about" in formatEvent(event)}
        self.assertEqual(sorted(needs), [*NAMES])
        self.assertGreater(needs["n1"], self.memories["n1"].peak_bytes)


class SmallFollowerTests(DeleteTestCase):
    """Only a follower has an engine, and less memory."""

    engines = {"n1": "memory", "n2": "memory", "n3": "lmdb"}  # noqa: RUF012
    limits = {"n1": 64 * LIMIT_BYTES, "n2": 64 * LIMIT_BYTES, "n3": LIMIT_BYTES}  # noqa: RUF012

    def test_removed_namespace(self):
        """The leader compacts for it, and names it."""
        self.fill_shop()
        with capturedLogs() as events:
            self.call(remove_namespace("shop", force=True), NODE)
            self.assert_survived()
        self.assertIn("would fill the memory of n3", "".join(map(formatEvent, events)))

    def test_while_down(self):
        """The log stays within its room while it is down. A refusal and the log say what helps."""
        self.fill_shop()
        self.run_for(3)
        self.cluster.crash("n3", power_loss=False)
        self.run_for(15)
        self.assertRegex(str(self.call(delete_range(b"", b""), SHOP)), "n3 is down.* start it or remove it")
        with capturedLogs() as events:
            self.call(remove_namespace("shop", force=True), NODE)
            self.wait(lambda: not self.store.key_count)
        self.assertIn("compacted early; n3 is down", "".join(map(formatEvent, events)))
        self.cluster.start("n3")
        self.assert_survived()

    @marks.sweep
    def test_returns_without_engine(self):
        """Then a mistaken delete is kept, and a lease has no limit."""
        self.cluster.crash("n3", power_loss=False)
        self.engines = dict.fromkeys(NAMES, "memory")
        self.memories["n3"].size_bytes = 64 * LIMIT_BYTES
        self.cluster.start("n3")
        self.run_for(12)
        [lease] = self.fill_leases(1, 4000)
        revision = self.call(revoke(lease))[1]
        self.run_for(20)
        self.assertEqual(self.store.get(key(0), revision - 1)[0], VALUE)

    def test_malformed_report(self):
        """A report without all figures is refused."""
        self.assertRaises(BadRequest, self.replica("n1").calls()["delete_room"], {"node_id": "n3", "kept_bytes": 1})


class UnlimitedHistoryTests(DeleteTestCase):
    history = {"history_max_bytes": 0, "history_max_revisions": 0, "history_ceiling_bytes": 0}  # noqa: RUF012

    def test_refuses(self):
        """Nothing is compacted. Deletes are refused, and a cleanup waits, until a client compacts."""
        self.fill_shop()
        self.fill(range(MANY))
        for start in range(0, MANY, 50):
            if type(refusal := self.call(delete_range(key(start), key(start + 50)))) is not tuple:
                break
        self.assertIn("run 'raftkv compact'", str(refusal))
        self.call(remove_namespace("shop", force=True), NODE)
        self.run_for(5)
        self.assertEqual((self.store.compact_revision, self.store.key_count), (0, 2 * MANY - start))
        for _ in range(8):
            self.call(compact(self.store.revision))
            self.run_for(2)
        self.assert_survived(MANY - start)

    def test_expired_small_leases(self):
        """They can neither wait nor be refused, so even this history gives way before a node is killed."""
        self.fill_leases(160, 50)
        self.assert_survived(peak_share=0.93)  # it begins only at the level of an exhausted node
        self.assertGreater(self.store.compact_revision, 0)

    def test_logged_beside_waiting_cleanup(self):
        """The line about a waiting cleanup does not hide that of the compaction for small leases."""
        self.call(set_namespace("shop"), NODE)
        self.fill(range(4000), SHOP)
        self.fill_leases(50, 60)
        with capturedLogs() as events:
            self.call(remove_namespace("shop", force=True), NODE)
            self.wait(lambda: self.store.compact_revision)
        self.assertRegex("".join(map(formatEvent, events)), "removed namespaces wait.*compacted early")


class SmallLimitTests(DeleteTestCase):
    history = {}  # noqa: RUF012
    engines = dict.fromkeys(NAMES, "memory")

    def test_history_follows_limit(self):
        """Without the setting, the history takes about an eighth of a small limit."""
        self.run_for(61)
        for _ in range(60):
            self.call(put(b"k", bytes(100_000)))
        self.run_for(2)
        self.assertTrue(LIMIT_BYTES / 16 < self.store.history_bytes < LIMIT_BYTES / 6, self.store.history_bytes)

    def test_polled_queue(self):
        """The history that is kept for a second page gives way before a put is refused."""
        for memory in self.memories.values():
            memory.counts_history = True
        for _ in range(90):
            self.assertIsInstance(self.call(put(b"job", bytes(100_000))), tuple)
            self.store.will_continue(self.store.revision)
            self.run_for(0.1)
        self.assertGreater(self.memories["n1"].peak_bytes, 0.59 * LIMIT_BYTES)  # until the alarm, it was kept
