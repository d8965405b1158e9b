"""A node whose state differs from the majority's: it stops serving, fetches theirs, and serves again."""

import dataclasses
import random
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred

from raftkv.errors import BadRequest, Conflict, DigestTie, Fenced, NotLeader, OutcomeUnknown, RaftKVError
from raftkv.kvstore.commands import put
from raftkv.offline.cluster_recovery import create_cluster_of_one, read_survivor
from raftkv.persistence.data_directory import FENCED_FILE, load_fence, store_fence
from raftkv.persistence.segmented_log import LogSettings
from raftkv.server.state.resync import SEND_STATE
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.corruption import put_stray_key, put_stray_value
from tests.simulator.network import NetworkSettings
from tests.unit.server.trio import TrioTestCase

#: Nothing is taken or compacted but what the tests ask for.
QUIET = ClusterSettings(digest_interval=16, snapshot_interval_seconds=1000.0, disk_delay_seconds=0.001)


class FencedTestCase(TrioTestCase):
    """A cluster that compares its states at every sixteenth index."""

    settings = QUIET

    def setUp(self) -> None:
        self.written = 0
        super().setUp()

    def write_much(self, count: int = 20, *, through: str | None = None, every_seconds: float = 0.02) -> list[Any]:
        """Write through the leader, one entry each; return the answers."""
        answers = []
        for number in range(count):
            name = through or self.cluster.leader()
            if name is not None:
                self.written += 1
                answers.append(self.write(name, put(b"k%d" % (number % 7), b"%d" % self.written)))
            self.run_for(every_seconds)
        return answers

    def corrupt(self, name: str) -> None:
        """Add a key to the state of one node, without a log entry."""
        self.cluster.safety_checker.suspects.add(name)
        self.assertTrue(put_stray_key(self.replica(name).state_machine.store, b"wrong"))

    def follower(self) -> str:
        """Return some node that does not lead."""
        leader = self.stabilize()
        return next(name for name in self.cluster.names if name != leader)

    def is_fenced(self, name: str) -> bool:
        return self.replica(name).quarantine.is_fenced

    def until(self, condition: Any, what: str, limit_seconds: float = 20.0) -> None:
        self.assertTrue(self.cluster.clock.run_while(lambda: not condition(), limit_seconds=limit_seconds), what)

    def block_state_transfers(self) -> list[Any]:
        """Let no node send its state, so that a wrong one remains, until the returned list has an item."""
        allowed: list[Any] = []

        def guard(send_state: Callable[[Any], Any]) -> Callable[[Any], Any]:
            def guarded(document: Any) -> Any:
                if not allowed:
                    raise Conflict("not now")
                return send_state(document)

            return guarded

        for other in self.cluster.names:
            life = self.cluster.nodes[other].life
            assert life is not None
            assert life.process is not None
            life.process.calls = {**life.process.calls, SEND_STATE: guard(life.process.calls[SEND_STATE])}
        return allowed

    def refusals(self, name: str) -> list[Any]:
        """Return the results of a write, and of a read at each consistency level."""
        replica = self.replica(name)
        told: list[Any] = []
        self.run_in(name, lambda: replica.write([put(b"k", b"v")], told.append))
        for consistency in ("linearizable", "lease", "stale"):
            self.run_in(name, lambda consistency=consistency: replica.barrier(consistency, told.append))
        return told

    def digests(self) -> set[tuple[int, str]]:
        statuses = [self.replica(name).status() for name in self.cluster.names]
        return {(status["applied_index"], status["digest"]) for status in statuses}


@marks.long
class FollowerTests(FencedTestCase):
    """A follower whose state is wrong (B38, B40)."""

    def test_stops_serving(self) -> None:
        """It refuses writes and reads of every consistency, says why, and raises the alarm; the others do not."""
        name = self.follower()
        self.block_state_transfers()
        self.corrupt(name)
        self.write_much()
        self.assertEqual([type(error) for error in self.refusals(name)], [Fenced] * 4)
        self.assertEqual([error.outcome for error in self.refusals(name)], ["not_applied"] * 4)
        self.assertEqual(self.replica(name).status()["alarms"], ["fenced"])
        is_ready, reason = self.replica(name).is_ready()
        self.assertFalse(is_ready)
        self.assertIn("differs from the majority's at index", reason)
        others = [other for other in self.cluster.names if other != name]
        self.assertEqual([self.replica(other).status()["alarms"] for other in others], [[], []])
        self.assertEqual([self.replica(other).is_ready()[0] for other in others], [True, True])
        self.assertEqual(self.replica(name).counters()["states_diverged"], 1)

    def test_who_waits_is_answered(self) -> None:
        """Pending requests fail at once, and get no response from the wrong state."""
        name = self.follower()
        told: list[Any] = []
        self.cluster.network.partition([name], [other for other in self.cluster.names if other != name])
        self.refuse_later(name, told)
        self.run_for(0.1)
        self.assertEqual(told, [])
        self.run_in(name, lambda: self.replica(name).interrupt(Fenced))
        self.assertEqual([type(error) for error in told], [Fenced, Fenced])

    def refuse_later(self, name: str, told: list[Any]) -> None:
        """Let a read and, once there is no leader any more, a write wait at a node that is cut off."""
        replica = self.replica(name)
        self.run_in(name, lambda: replica.barrier("linearizable", told.append))
        self.until(lambda: replica.driver.node.leader is None, "it has missed the leader")
        self.run_in(name, lambda: replica.write([put(b"k", b"v")], told.append))

    def test_old_notes_are_forgotten(self) -> None:
        """B47: after the state was replaced, digests of the former state are not reported."""
        leader, name = self.stabilize(), self.follower()
        self.block_state_transfers()
        self.corrupt(name)
        self.write_much()
        self.assertTrue(self.is_fenced(name))
        quarantine, identity = self.replica(name).quarantine, self.replica(leader).identity
        self.run_in(name, lambda: quarantine.replaced(8))
        asked = {"member": identity.node_id, "incarnation": identity.incarnation, "index": 16, "digest": ""}
        self.assertEqual(quarantine.compare(asked)["digest"], "")

    def test_goes_on_voting(self) -> None:
        """Its log is correct, so the cluster continues to commit with it and one other node."""
        name = self.follower()
        self.block_state_transfers()
        self.corrupt(name)
        self.write_much()
        self.assertTrue(self.is_fenced(name))
        leader = self.stabilize()
        third = next(other for other in self.cluster.names if other not in (name, leader))
        self.cluster.crash(third, power_loss=False)
        answers = self.write_much(20, through=leader)
        self.run_for(1)
        self.assertEqual([answer[0][0][0] for answer in answers], [0] * 20)
        self.assertEqual(self.replica(leader).status()["alarms"], [], "a state that is known to be wrong has no vote")

    def test_resync(self) -> None:
        """It fetches the state of the others, without any further write, and serves again; the alarm is gone."""
        name = self.follower()
        self.corrupt(name)
        self.write_much(17)
        self.until(lambda: self.is_fenced(name), "it is found out")
        self.assertGreater(load_fence(self.cluster.nodes[name].disk), 0)
        self.until(lambda: not self.is_fenced(name), "it is right again")
        self.run_for(1)
        self.assertEqual(len(self.digests()), 1)
        self.assertEqual(self.replica(name).status()["alarms"], [])
        self.assertEqual(self.replica(name).counters()["states_fetched"], 1)
        self.assertFalse(self.cluster.nodes[name].disk.exists(FENCED_FILE))
        self.assertEqual(self.read(name, b"k1")[0], b"16")

    def test_compared_before_it_is_served(self) -> None:
        """A fetched state is served only after it has caught up and was compared."""
        name = self.follower()
        others = [other for other in self.cluster.names if other != name]
        transfers = self.block_state_transfers()
        self.corrupt(name)
        self.write_much(17)
        self.until(lambda: self.is_fenced(name), "it is found out")
        allowed = self.stop_comparing(name, others)
        transfers.append(True)
        self.until(lambda: self.replica(name).counters()["states_fetched"], "it has fetched the state")
        self.run_for(3)
        self.assertFalse(self.replica(name).state_machine.is_restoring)
        self.assertEqual(len(self.digests()), 1)
        self.assertTrue(self.is_fenced(name))
        allowed.append(True)
        self.until(lambda: not self.is_fenced(name), "it has compared")

    def stop_comparing(self, name: str, others: list[str]) -> list[Any]:
        """Let a node and the others exchange no notes until something is put into the list that is returned."""
        allowed: list[Any] = []

        def guard(each: str) -> Callable[[Any], Any]:
            compare = self.replica(each).quarantine.compare

            def guarded(document: Any) -> Any:
                if not allowed and name in (each, document["member"]):
                    raise Conflict("not now")
                return compare(document)

            return guarded

        for each in (name, *others):
            life = self.cluster.nodes[each].life
            assert life is not None
            assert life.process is not None
            life.process.calls = {**life.process.calls, "compare_state": guard(each)}
        return allowed

    def test_overwritten(self) -> None:
        """A wrong value that was overwritten leaves nothing behind: no alarm, for the states are equal."""
        name = self.follower()
        self.write_much(7)
        self.cluster.safety_checker.suspects.add(name)
        store = self.replica(name).state_machine.store
        self.assertTrue(put_stray_value(store, b"wrong", random.Random(1)))
        self.write_much(20)
        self.assertEqual(self.replica(name).counters()["states_diverged"], 0)
        self.assertEqual(len(self.digests()), 1)

    def test_restart(self) -> None:
        """A restart in between changes nothing about the fence: the node serves only once it has compared (B39)."""
        name = self.follower()
        self.block_state_transfers()
        self.corrupt(name)
        self.write_much(17)
        self.until(lambda: self.is_fenced(name), "it is found out")
        self.run_for(0.5)
        self.cluster.network.partition([name], [other for other in self.cluster.names if other != name])
        self.cluster.crash(name, power_loss=True)
        self.cluster.start(name)
        self.run_for(2)
        self.assertEqual([type(error) for error in self.refusals(name)], [Fenced] * 4)
        self.cluster.network.heal()
        self.until(lambda: not self.is_fenced(name), "its log has made a right state of it")
        self.assertEqual(self.replica(name).counters()["states_fetched"], 0)
        self.assertFalse(self.cluster.nodes[name].disk.exists(FENCED_FILE))

    def test_relapse(self) -> None:
        """A node that differs again whatever it fetches stays fenced, and does not fetch without end."""
        name = self.follower()

        def corrupt_again(index: int) -> None:
            put_stray_key(self.replica(name).state_machine.store, b"wrong again")

        self.cluster.safety_checker.suspects.add(name)
        self.replica(name).state_machine.on_restored(corrupt_again)
        self.corrupt(name)
        self.write_much(17)
        self.until(lambda: self.is_fenced(name), "it is found out")
        for _ in range(60):
            self.write_much(17)
            self.assertTrue(self.is_fenced(name))
        self.assertIn(self.replica(name).counters()["states_fetched"], (2, 3))

    def test_strangers(self) -> None:
        """Digests of nodes that are not members, or have another data directory than the member, are ignored."""
        quarantine = self.replica(self.stabilize()).quarantine
        for claim in (
            {"member": "n9", "incarnation": "", "index": 16, "digest": "0"},
            {"member": "n2", "incarnation": "another", "index": 16, "digest": "0"},
        ):
            self.run_for(1)
            self.assertRaises(Conflict, quarantine.compare, claim)
        for claim in ({}, {"member": "n2", "index": True, "digest": ""}, {"member": "n2", "index": 1, "digest": 5}):
            self.assertRaises(BadRequest, quarantine.compare, claim)


@marks.long
class LeaderTests(FencedTestCase):
    """A leader whose state is wrong."""

    def test_gives_way(self) -> None:
        """Its followers outvote it: it hands leadership over, fetches their state, and serves again (B38)."""
        leader = self.stabilize()
        self.corrupt(leader)
        self.write_much(17)
        self.until(lambda: self.is_fenced(leader), "it is found out")
        self.until(lambda: self.cluster.leader() not in (None, leader), "another leads")
        self.until(lambda: not self.is_fenced(leader), "it is right again")
        self.run_for(1)
        self.assertEqual(len(self.digests()), 1)
        self.assertEqual(self.replica(leader).counters()["states_fetched"], 1)

    def test_writes_through_others(self) -> None:
        """Writes that others pass on to it wait for its successor rather than fail."""
        leader = self.stabilize()
        other = self.follower()
        self.corrupt(leader)
        answers = self.write_much(60, through=other)
        self.until(lambda: all(answers), "every write is answered")
        outcomes = {outcome[0].outcome if isinstance(outcome[0], RaftKVError) else "ok" for outcome in answers}
        self.assertIn(outcomes, ({"ok"}, {"ok", "unknown"}))

    def test_own_writes(self) -> None:
        """A write that it was about to answer has an unknown outcome, for the answer is made of the wrong state."""
        leader = self.stabilize()
        self.block_state_transfers()
        self.corrupt(leader)
        answers = self.write_much(200, through=leader, every_seconds=0.0005)
        self.run_for(1)
        errors = [type(answer[0]) for answer in answers if isinstance(answer[0], RaftKVError)]
        self.assertEqual(set(errors), {OutcomeUnknown, Fenced})
        self.assertLess(errors.count(OutcomeUnknown), 20)

    def test_sends_no_state(self) -> None:
        """It sends its state to no other node, and no snapshots of it; followers never send their state."""
        leader = self.stabilize()
        other = self.follower()
        request = {
            "member": other,
            "incarnation": self.replica(other).identity.incarnation,
            "from": 0,
            "trusted": 100,
        }
        send_state = self.replica(leader).calls()[SEND_STATE]
        self.assertEqual(send_state(request), {"trusted": 0, "sent": False})
        self.assertRaises(NotLeader, self.replica(other).calls()[SEND_STATE], request)
        self.assertRaises(Conflict, send_state, {**request, "member": "n9"})
        self.assertRaises(BadRequest, send_state, {**request, "from": "1"})
        self.run_for(1)
        self.corrupt(leader)
        self.block_state_transfers()
        self.write_much(40)
        self.until(lambda: self.is_fenced(leader), "it is found out")
        taken: Deferred[Any] = self.replica(leader).snapshotter.take()
        self.failureResultOf(taken, Fenced)
        self.assertRaises(NotLeader, send_state, request)


class StateRequestTests(FencedTestCase):
    """A leader whose state a member requests."""

    def test_only_what_a_majority_agrees_with(self) -> None:
        """A snapshot after the last agreed index is sent only after another comparison, and only to a member that knows
        the agreed index."""
        leader, other = self.stabilize(), self.follower()
        self.write_much(20)
        quarantine = self.replica(leader).quarantine
        self.until(lambda: quarantine.agreed_index == 16, "the states were compared")
        send_state = self.replica(leader).calls()[SEND_STATE]
        request = {"member": other, "incarnation": self.replica(other).identity.incarnation, "from": 0, "trusted": 99}
        answers: list[Any] = []

        def ask(**more: Any) -> Any:
            self.run_in(leader, lambda: answers.append(send_state({**request, **more})))
            return answers[-1]

        self.assertEqual(ask(), {"trusted": 16, "sent": False})
        self.until(lambda: self.replica(leader).snapshotter.taken == 1, "a snapshot is taken")
        self.assertEqual(ask()["sent"], False)
        newest = self.replica(leader).driver.node.snapshot_index
        self.assertGreater(newest, 16)
        self.until(lambda: quarantine.agreed_index > newest, "a note is taken behind it")
        self.assertEqual(ask(trusted=newest), {"trusted": quarantine.agreed_index, "sent": False})
        self.assertEqual(ask(**{"from": newest + 1})["sent"], False)
        self.assertEqual(ask(), {"trusted": quarantine.agreed_index, "sent": True})
        self.run_for(1)
        self.assertEqual(len(self.digests()), 1, "who has a right state takes no other")

    def test_not_at_the_very_note(self) -> None:
        """A snapshot at the index of a note may have been taken after it, of a state that went wrong in between: it is
        lent only after the next one."""
        leader, other = self.stabilize(), self.follower()
        while self.replica(leader).state_machine.store.applied_index < 16:
            self.write_much(1)
        quarantine = self.replica(leader).quarantine
        self.until(lambda: quarantine.agreed_index == 16, "the states were compared")
        self.run_in(leader, lambda: self.replica(leader).snapshotter.take())
        self.until(lambda: self.replica(leader).driver.node.snapshot_index == 16, "a snapshot is taken")
        request = {"member": other, "incarnation": self.replica(other).identity.incarnation, "from": 0, "trusted": 99}
        answers: list[Any] = []
        self.run_in(leader, lambda: answers.append(self.replica(leader).calls()[SEND_STATE](request)))
        self.assertEqual(answers, [{"trusted": 16, "sent": False}])
        self.until(lambda: quarantine.agreed_index > 16, "a note is taken behind it")


@marks.long
class CompactedTests(FencedTestCase):
    """Nodes that take snapshots and compact their logs all the time."""

    settings = dataclasses.replace(
        QUIET, snapshot_interval_seconds=0.3, snapshot_threshold_bytes=256, trailing_entries=0, max_snapshots=1
    )

    def test_resync(self) -> None:
        """It fetches a snapshot that a majority agrees with. Its own snapshots of the wrong state are deleted before it
        serves again, so that no restart loads them (B42)."""
        name = self.follower()
        self.corrupt(name)
        self.write_much(80)
        self.until(lambda: self.replica(name).counters()["states_diverged"] == 1, "it is found out")
        self.until(lambda: not self.is_fenced(name), "it is right again")
        self.assertGreater(self.replica(name).driver.node.first_index, 1)
        self.write_much(20)
        self.run_for(1)
        self.assertEqual(len(self.digests()), 1)
        self.cluster.crash(name, power_loss=True)
        self.cluster.start(name)
        self.stabilize()
        self.run_for(2)
        self.assertEqual(len(self.digests()), 1)
        self.assertEqual(self.replica(name).counters()["states_diverged"], 0)

    def test_leader_too(self) -> None:
        """A leader gives way first, and then does the same."""
        leader = self.stabilize()
        self.corrupt(leader)
        self.write_much(80)
        self.until(lambda: not self.is_fenced(leader), "it is right again")
        self.run_for(1)
        self.assertEqual(len(self.digests()), 1)


@marks.long
class TieTests(FencedTestCase):
    """Two nodes with different states, without a majority."""

    settings = dataclasses.replace(QUIET, nodes=2)

    def test_stops_writes(self) -> None:
        """Both raise the alarm, refuse writes and all reads but stale ones, and repair nothing by themselves."""
        name = self.follower()
        self.corrupt(name)
        self.write_much(17)
        self.until(lambda: all(self.replica(each).quarantine.is_tied for each in self.cluster.names), "it is a tie")
        for each in self.cluster.names:
            told = self.refusals(each)
            self.assertEqual([type(answer) for answer in told], [DigestTie] * 3 + [type(None)])
            self.assertEqual(self.replica(each).status()["alarms"], ["digest_tie"])
            self.assertEqual(self.replica(each).is_ready()[0], False)
        self.run_for(20)
        self.assertEqual([self.replica(each).quarantine.is_tied for each in self.cluster.names], [True, True])
        self.assertEqual(len(self.digests()), 2)

    def test_way_out(self) -> None:
        """A restart rebuilds the state from the snapshot and the log; if these are correct, the tie ends."""
        self.test_stops_writes()
        name = next(iter(self.cluster.safety_checker.suspects))
        self.cluster.crash(name, power_loss=False)
        self.cluster.start(name)
        self.until(lambda: not any(self.replica(each).quarantine.is_tied for each in self.cluster.names), "they agree")
        self.assertEqual(len(self.digests()), 1)
        self.stabilize()
        answers = self.write_much(3)
        self.assertEqual([answer[0][0][0] for answer in answers], [0] * 3)

    def test_removal(self) -> None:
        """After an operator removes the wrong node, the other one is a majority and continues."""
        self.test_stops_writes()
        wrong = next(iter(self.cluster.safety_checker.suspects))
        (right,) = (name for name in self.cluster.names if name != wrong)
        answers: list[Any] = []
        self.run_in(
            right,
            lambda: self.replica(right).change_members({"remove": [wrong], "force": True}).addBoth(answers.append),
        )
        self.until(lambda: answers, "the change is made")
        self.assertEqual([member["id"] for member in answers[0]["members"]], [right])
        self.until(lambda: not self.replica(right).quarantine.is_tied, "it goes on")
        self.until(lambda: self.cluster.leader() == right, "it leads")
        self.run_for(1)
        self.assertEqual(self.write_much(1, through=right)[0][0][0][0], 0)

    def test_recovery(self) -> None:
        """An operator can also make a cluster of one from the directory of the correct node."""
        self.test_stops_writes()
        wrong = next(iter(self.cluster.safety_checker.suspects))
        (right,) = (name for name in self.cluster.names if name != wrong)
        for name in self.cluster.names:
            self.cluster.crash(name, power_loss=False)
        settings = LogSettings(segment_bytes=self.settings.segment_bytes)
        disk = self.cluster.nodes[right].disk
        survivor = read_survivor(disk, node_id=right, settings=settings)
        create_cluster_of_one(
            disk, survivor, raft_addr="", make_id=iter(("ab" * 16, "cd" * 16)).__next__, settings=settings
        )
        self.cluster = CheckedCluster(
            settings=self.settings, starts_empty=False, network_settings=NetworkSettings(), seed=self.seed
        )
        self.cluster.nodes[right].disk = disk
        self.cluster.start(right)
        self.until(lambda: self.cluster.leader() == right, "it leads")
        self.run_for(1)
        self.assertEqual(self.replica(right).status()["alarms"], ["runs_alone"])  # its raft.peers has two nodes
        self.assertEqual(self.write_much(1, through=right)[0][0][0][0], 0)


@marks.long
class ThirdTests(FencedTestCase):
    """Two of three differ while the third is away."""

    def test_third_decides(self) -> None:
        """Writes are refused until the third node is back, whose state forms a majority."""
        leader = self.stabilize()
        wrong, away = (name for name in self.cluster.names if name != leader)
        self.cluster.crash(away, power_loss=False)
        self.corrupt(wrong)
        self.write_much(17)
        self.until(lambda: self.replica(leader).quarantine.is_tied, "nobody can tell")
        self.assertFalse(self.is_fenced(wrong))
        self.cluster.start(away)
        self.until(lambda: self.is_fenced(wrong), "it is found out")
        self.until(lambda: not self.is_fenced(wrong), "it is right again")
        self.assertFalse(self.replica(leader).quarantine.is_tied)
        self.run_for(1)
        self.assertEqual(len(self.digests()), 1)

    def test_third_began_behind_the_note(self) -> None:
        """A third node without a digest at the disputed index is asked for one, since no write would trigger it."""
        leader = self.stabilize()
        wrong, third = (name for name in self.cluster.names if name != leader)
        self.block_state_transfers()
        self.keep_notes_to_itself(third)
        self.corrupt(wrong)
        self.write_much(17)
        self.until(lambda: self.replica(leader).quarantine.is_tied, "nobody can tell")
        self.run_in(third, self.replica(third).snapshotter.take)
        self.until(lambda: self.replica(third).driver.node.snapshot_index > 16, "a snapshot is taken")
        self.cluster.crash(third, power_loss=False)
        self.cluster.start(third)
        self.until(lambda: self.is_fenced(wrong), "it is found out")
        self.until(lambda: not self.replica(leader).quarantine.is_tied, "a majority agrees")

    def keep_notes_to_itself(self, name: str) -> None:
        """Let a node report no digests until it is restarted."""
        life = self.cluster.nodes[name].life
        assert life is not None
        assert life.process is not None

        def refuse(_: Any) -> Any:
            raise Conflict("not now")

        self.patch(self.replica(name).quarantine, "_exchange_all", lambda *, again: None)
        life.process.calls = {**life.process.calls, "compare_state": refuse}


class SingleTests(FencedTestCase):
    """A node alone, such as one that was made a cluster of its own after a disaster."""

    settings = dataclasses.replace(QUIET, nodes=1)

    def test_own_majority(self) -> None:
        """It takes its own state for right: a fence that it inherits opens by itself."""
        leader = self.stabilize()
        self.write_much(5)
        store_fence(self.cluster.nodes[leader].disk, 3)
        self.cluster.crash(leader, power_loss=False)
        self.cluster.start(leader)
        self.assertTrue(self.is_fenced(leader))
        self.until(lambda: not self.is_fenced(leader), "it trusts itself")
