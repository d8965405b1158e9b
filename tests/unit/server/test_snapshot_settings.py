"""``raft.snapshotInterval`` and ``raft.snapshotThreshold`` mean what they say, for snapshots and for commits."""

import random
from functools import partial

from twisted.logger import capturedLogs, formatEvent

from raftkv.cli.cluster_checks import check_cluster
from raftkv.kvstore.commands import delete_range, grant, keepalive, put, transaction
from raftkv.snapshot.snapshot_policy import MIN_LOG_BYTES
from tests import marks
from tests.unit.engine.engine_test_case import EngineTestCase


class SnapshotSettingsTests(EngineTestCase):
    engine = "memory"
    min_log_bytes = MIN_LOG_BYTES

    def start(self, nodes=1, seconds=1.0, **config):
        self.begin(
            nodes, engine=self.engine, snapshot_interval_seconds=seconds, snapshot_threshold_bytes=1024, **config
        )

    def send(self, *commands):
        outcomes = []
        self.replica().write(list(commands), outcomes.append)
        self.until(partial(len, outcomes))
        return outcomes[0]

    def renew(self, times):
        [(_, lease)] = self.send(grant(60_000))
        for _ in range(times):
            self.send(keepalive(lease))
        return lease

    def taken(self):
        return [self.replica(name).snapshotter.taken for name in self.cluster.names]

    @marks.long
    def test_keepalives(self):
        """Keepalives and time marks do not reach the threshold, alone or beside a write; changes do."""
        self.start(3)
        lease = self.renew(40)
        self.send(put(b"k", b"v"), *[keepalive(lease)] * 500)
        self.advance(20)
        self.assertEqual(self.taken(), [0, 0, 0])
        self.send(put(b"k", bytes(1024)))
        self.advance(5)
        self.assertEqual(self.taken(), [1, 1, 1])

    def test_keepalives_fill_the_log(self):
        """They count towards the limit of the log, which does not wait for the interval."""
        self.min_log_bytes = 4000
        self.start(seconds=600)
        self.renew(100)
        self.assertEqual(self.taken(), [1])

    def test_changes_before_a_restart(self):
        """The changes that a start replays count."""
        self.start()
        self.send(put(b"k", bytes(600)))
        self.restart()
        self.advance(3)
        self.assertEqual(self.taken(), [0])
        self.send(put(b"k", bytes(600)))
        self.advance(3)
        self.assertEqual(self.taken(), [1])

    @marks.long
    def test_once_in_an_interval(self):
        """Two snapshots of a node are an interval apart, also if new leaders move the turns."""
        self.start(3, seconds=2.0)
        times = [{}, {}, {}]
        for step in range(200):
            if step % 25 == 24:
                self.cluster.transfer_leadership("n1" if self.cluster.leader() == "n3" else "n3")
            self.replica().write([put(b"k", bytes(2000))], lambda outcome: None)
            self.advance(0.1)
            for seen, count in zip(times, self.taken(), strict=True):
                seen.setdefault(count, self.cluster.clock.seconds())
        for seen in times:
            self.assertIn(max(seen), range(4, 11))
            self.assertGreater(min(seen[count + 1] - seen[count] for count in range(1, max(seen))), 1.75)

    def test_operations(self):
        """The work of a replay includes each key of a transaction and of a deleted range."""
        self.start()
        store = self.replica().state_machine.store
        for command in (transaction([], [put(b"%d" % key, b"") for key in range(100)], []), delete_range(b"", b"")):
            before = store.applied_work
            self.send(command)
            self.assertIn(store.applied_work.since(before).operations, range(100, 310))

    def findings(self):
        found = check_cluster(self.replica().local_cluster(), {"n1": self.replica().status()})
        return [f"{each.result}: {each.message}; {each.advice}" for each in found if each.check == "snapshots"]

    @marks.long.only_in("CommitSettingsTests")
    def test_costly_threshold(self):
        """The log, once, and the doctor give the bytes an hour and the remedy, but only while these are many."""
        self.start(history_max_revisions=1000, history_max_bytes=10**7)
        with capturedLogs() as events:
            for size_bytes in (1, 500_000):
                self.assertEqual(self.findings(), [])
                self.send(put(b"k", random.Random(1).randbytes(size_bytes)))
                for _ in range(80):
                    self.send(put(b"k", bytes(100)))
        [line] = [formatEvent(event) for event in events if event.get("setting") == "raft.snapshotThreshold"]
        self.assertRegex(line, r"write [\d,]{13} bytes an hour, .* only 1,024 bytes; remove raft.snapshotThreshold")
        [finding] = self.findings()
        self.assertRegex(finding, r"warning: n1 writes \d.\d GiB of them an hour.*; remove raft.snapshotThreshold")
        self.advance(10)
        self.assertEqual(self.findings(), [])


class CommitSettingsTests(SnapshotSettingsTests):
    engine = "rocksdb"
