"""The manual's remedy for full disks, delete and compact, works whichever disk fills first."""

import random
from dataclasses import replace
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import RaftKVError
from raftkv.kvstore import history
from raftkv.kvstore.commands import compact, delete_range, put
from raftkv.raft import node as raft_node
from raftkv.raft.disk_condition import DiskRoom
from raftkv.server import disk_space
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.network import NetworkSettings

SEGMENT_BYTES = 32 * 1024


class RemedyTests(SynchronousTestCase):
    """Three nodes with drawn engines, and disks with space for some segments."""

    def setUp(self) -> None:
        self.patch(disk_space, "_LEAST_OTHERS_BYTES", SEGMENT_BYTES)
        self.patch(history, "KEPT_PREVIOUS_BYTES", SEGMENT_BYTES // 16)

    def begin(self, seed, segments):
        self.random = random.Random(seed)
        settings = ClusterSettings(
            segment_bytes=SEGMENT_BYTES,
            disk_reserve_bytes=self.random.choice((2, 4)) * SEGMENT_BYTES,
            snapshot_threshold_bytes=SEGMENT_BYTES // 2,
            history_max_revisions=0,
        )
        self.cluster = cluster = CheckedCluster(settings=settings, network_settings=NetworkSettings(), seed=seed)
        engines = {name: self.random.choice(("memory", "rocksdb")) for name in cluster.names}
        cluster.adapt = lambda usual: replace(
            usual, engine=engines[usual.node_id], engine_overlay_bytes=2 * SEGMENT_BYTES
        )
        cluster.start_all()
        cluster.clock.advance(3)
        for node, count in zip(cluster.nodes.values(), segments, strict=True):
            node.disk.capacity_bytes = node.disk.used_bytes() + int((count + self.random.random()) * SEGMENT_BYTES)

    def replicas(self):
        return [node.life.replica for node in self.cluster.nodes.values()]

    def write(self, command, seconds=20):
        """Write through any node, repeating after an error; return whether it has succeeded."""
        clock = self.cluster.clock
        end = clock.seconds() + seconds
        while True:
            answers, life = [], self.random.choice(list(self.cluster.nodes.values())).life
            life.clock.run(lambda life=life, answers=answers: life.replica.write([command], answers.append))
            clock.run_while(lambda answers=answers: not answers, limit_seconds=20)
            if not isinstance(answers[0], RaftKVError) or clock.seconds() >= end:
                return not isinstance(answers[0], RaftKVError)
            clock.advance(0.3)

    def fill_and_free(self, seed, *segments):
        self.begin(seed, segments)
        count = 0
        while self.write(put(b"fill/%d" % count, self.random.randbytes(SEGMENT_BYTES // 3)), seconds=3):
            count += 1
        self.assertTrue(self.write(delete_range(b"fill/", b"fill0")), "the delete")
        self.assertTrue(self.write(compact(max(replica.state().revision for replica in self.replicas()))), "compact")
        self.assertTrue(self.write(put(b"after", self.random.randbytes(SEGMENT_BYTES // 3))), "a put")
        all_have_it = self.cluster.clock.run_while(
            lambda: any(
                each.get(b"after") is None or "disk_full" in each.status()["alarms"] for each in self.replicas()
            ),
            limit_seconds=30,
        )
        self.assertTrue(all_have_it, "all nodes have space and the last write")
        self.assertIsNone(self.cluster.failure)

    @marks.long
    def test_equal_disks(self):
        """The leader learns in time that the followers are full."""
        for seed in range(3):
            self.fill_and_free(seed, 10, 10, 10)

    @marks.long
    def test_write_that_no_follower_could_store(self):
        """If it learns that late, the delete follows a write for which only the leader had space."""
        self.patch(raft_node, "report_condition", lambda state: None)
        self.fill_and_free(7, 12, 14, 16)

    def test_delete_before_the_next_check(self):
        """While the log has no room until its disk is checked again, a delete gets an error that clients repeat."""
        self.begin(0, (10, 10, 10))
        self.patch(DiskRoom, "fits", lambda room, payload_bytes: False)
        answers, life = [], self.cluster.nodes[self.cluster.leader()].life
        for command in (delete_range(b"a", b"b"), put(b"a", b"")):
            life.clock.run(partial(life.replica.write, [command], answers.append))
        self.cluster.clock.advance(0.1)
        self.assertEqual([answer.code for answer in answers], ["overloaded", "disk_full"])

    @marks.long
    def test_follower_that_was_full_first(self):
        """A follower that gets no entries, and so no delete, gets the smaller state."""
        for seed in range(2):
            self.fill_and_free(seed, 5, 14, 14)
