"""A follower never answers from a state older than one that it has reported. Much of it works without a leader."""

from dataclasses import replace
from typing import Any

from raftkv.errors import NoLeader
from raftkv.etcd.etcd_errors import OUT_OF_RANGE, UNAVAILABLE
from raftkv.kvstore import commands
from tests import marks
from tests.unit.etcd.simulated_etcd import EtcdTestCase
from tests.unit.server.trio import NAMES

_WATCH = {"create_request": {"key": b"k"}}


class FollowerTestCase(EtcdTestCase):
    """A follower that has the key ``k``."""

    def setUp(self) -> None:
        super().setUp()
        self.others = [name for name in NAMES if name != self.node]
        self.revision = self.put(b"old")
        self.run_for(0.5)

    def put(self, value: bytes) -> int:
        return int(self.call("Put", key=b"k", value=value).header.revision)

    def stale(self, **fields: Any) -> list[bytes]:
        return [each.value for each in self.call("Range", key=b"k", serializable=True, **fields).kvs]

    def lose_leader(self, seconds: float = 4.0) -> None:
        """Stop the other nodes, and wait until the follower has been without a leader for some time."""
        for name in self.others:
            self.cluster.crash(name, power_loss=False)
        self.wait(lambda: self.replica(self.node).leadership().leader is None)
        self.run_for(seconds)

    def start_others(self) -> None:
        for name in self.others:
            self.cluster.start(name)
        self.stabilize()
        self.run_for(1)

    def put_without_entry(self) -> int:
        """Write through the follower while it gets no Raft messages, and then stop the others."""
        deaf = self.patch(self.cluster.nodes[self.node].raft, "step", lambda message: None)
        revision = self.put(b"new")
        self.lose_leader()
        deaf.restore()
        return revision

    def restart(self) -> None:
        self.cluster.crash(self.node, power_loss=False)
        self.cluster.start(self.node)
        self.run_for(0.5)


class ReportedStateTests(FollowerTestCase):
    """What follows a write or a restart."""

    def test_own_write(self) -> None:
        """Reads, the status and a progress report include the write that was just acknowledged."""
        watch = self.open("Watch", {"create_request": {"key": b"other"}})
        rounds = self.replica(self.node).counters()["read_rounds"]
        self.put(b"1")
        self.assertEqual(self.stale(), [b"1"])
        self.assertEqual(self.replica(self.node).counters()["read_rounds"], rounds)
        self.assertEqual(self.stale(revision=self.put(b"2")), [b"2"])
        self.assertEqual(self.put(b"3"), self.call("Status").header.revision)
        revision = self.put(b"4")
        watch.request(progress_request={})
        self.wait(lambda: len(watch.responses) == 2)
        self.assertEqual(watch.responses[1].header.revision, revision)

    def test_watch_with_a_leader(self) -> None:
        """A watch of the present begins after a write that another node has acknowledged, and this one lacks."""
        deaf = self.patch(self.cluster.nodes[self.node].raft, "step", lambda message: None)
        answers = self.write(self.cluster.leader(), commands.put(b"k", b"new"))
        self.wait(lambda: answers)
        deaf.restore()
        self.assertEqual(self.replica(self.node).state().revision, self.revision)
        stream = self.open("Watch", _WATCH)
        self.assertEqual(stream.responses[0].header.revision, self.revision + 1)

    def test_write_without_revision(self) -> None:
        """A compaction counts too."""
        self.call("Compact", revision=self.put(b"new"))
        self.assert_fails(OUT_OF_RANGE, "compacted", "Range", key=b"k", serializable=True, revision=self.revision)

    def test_read_with_an_age(self) -> None:
        """A state that is young enough for ``max_stale`` is still too old if it lacks the write."""
        replica, found = self.replica(self.node), list[Any]()

        def read(outcome: Any) -> None:
            replica.barrier("stale", lambda error: found.append(replica.get(b"k")), max_stale_seconds=60)

        self.write(self.node, commands.put(b"k", b"new"), then=read)
        self.wait(lambda: found)
        self.assertEqual(found[0][0], b"new")

    def test_leader_lost_after_write(self) -> None:
        """The write is served although the leader's next message never comes."""
        self.put(b"new")
        self.patch(self.cluster.nodes[self.node].raft, "step", lambda message: None)
        self.lose_leader()
        self.assertEqual(self.stale(), [b"new"])

    def test_entry_is_missing(self) -> None:
        """A node that lacks a write that it has acknowledged refuses reads until it has it, but reports its status."""
        revision = self.put_without_entry()
        self.assert_fails(UNAVAILABLE, "no leader", "Range", key=b"k", serializable=True)
        self.assertEqual(self.call("Status").header.revision, revision)
        self.start_others()
        self.assertEqual(self.stale(), [b"new"])

    def test_restart(self) -> None:
        """Without a leader, a restarted node refuses to read its snapshot, but gives it as a backup."""
        taken: list[Any] = []
        self.run_in(self.node, lambda: self.replica(self.node).backups.take("stale").addBoth(taken.append))
        self.wait(lambda: taken)
        self.put(b"new")
        self.lose_leader()
        self.restart()
        self.assert_fails(UNAVAILABLE, "no leader", "Range", key=b"k", serializable=True)
        self.assert_fails(UNAVAILABLE, "no leader", "Status")
        self.run_in(self.node, lambda: self.replica(self.node).backups.take("stale").addBoth(taken.append))
        self.wait(lambda: len(taken) == 2)
        self.assertEqual(taken[1]["revision"], self.revision)
        self.start_others()
        self.assertEqual(self.stale(), [b"new"])

    def test_restart_without_snapshot(self) -> None:
        """No port takes the empty state of a restarted node for the store."""
        self.lose_leader()
        self.restart()
        errors: list[Any] = []
        self.run_in(self.node, lambda: self.replica(self.node).barrier("stale", errors.append))
        self.wait(lambda: errors)
        self.assertIsInstance(errors[0], NoLeader)


@marks.long
class NoLeaderTests(FollowerTestCase):
    """Watches, and calls that require a leader."""

    def test_new_watch(self) -> None:
        """A watch begins at the node's revision, and it and its neighbour get the events of the next leader."""
        stream = self.open("Watch", _WATCH)
        self.lose_leader()
        stream.request(**_WATCH)
        self.run_for(0.01)
        self.assertEqual([each.header.revision for each in stream.responses if each.created], [self.revision] * 2)
        self.start_others()
        self.native(commands.put(b"k", b"new"))
        self.assertEqual(([each.kv.value for each in stream.events], stream.ends), ([b"new"] * 2, []))

    def test_watch_has_to_wait(self) -> None:
        """If the node cannot serve a new watch, the request waits, and its stream lives."""
        stream = self.open("Watch", _WATCH)
        revision = self.put_without_entry()
        stream.request(**_WATCH)
        self.run_for(10)
        self.assertEqual((len(stream.responses), stream.ends), (1, []))
        self.start_others()
        self.assertEqual([each.header.revision for each in stream.responses if each.created], [self.revision, revision])

    def test_watch_after_restart(self) -> None:
        """A watch that resumes on a restarted node waits for the leader."""
        self.lose_leader()
        self.restart()
        stream = self.open("Watch", {"create_request": {"key": b"k", "start_revision": self.revision}})
        self.run_for(10)
        self.assertEqual((stream.responses, stream.ends), ([], []))
        self.start_others()
        self.assertEqual([each.kv.value for each in stream.events], [b"old"])

    def test_required_leader(self) -> None:
        """After ``limits.leaderWait`` without a leader, such calls and streams fail at once; others still wait."""
        self.lose_leader()
        patient = self.begin("Put", key=b"k")
        self.context = replace(self.context, requires_leader=True)
        calls = [self.begin(method, key=b"k") for method in ("Put", "Range", "DeleteRange")]
        calls += [self.begin("Range", key=b"k", serializable=True), self.open("Watch", _WATCH).ends]
        self.assertEqual([[*map(str, each)] for each in calls], [["etcdserver: no leader"]] * 5)
        self.assertEqual(patient, [])

    def test_short_election(self) -> None:
        """An election that ends in time stays hidden."""
        self.lose_leader(0.0)
        self.context = replace(self.context, requires_leader=True)
        outcomes = self.begin("Put", key=b"k")
        self.start_others()
        self.assertEqual(outcomes[0]["header"]["revision"], self.revision + 1)
