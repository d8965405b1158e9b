"""The feature level of a cluster: it rises with the first write that needs it, once every member supports it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import BadRequest, Conflict, LevelNotSupported
from raftkv.kvstore import Store
from raftkv.kvstore.commands import (
    OK,
    SET_FEATURE_LEVEL,
    delete_range,
    grant,
    increment,
    put,
    revoke,
    set_alarm,
    set_feature_level,
    transaction,
)
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.membership.joining import join_request
from raftkv.server.requests.level_changes import LevelChanges
from raftkv.server.requests.write_batches import PendingWrite
from tests.unit.kvstore.helpers import apply
from tests.unit.server.level_test_case import LevelTestCase
from tests.unit.server.trio import NAMES, TrioTestCase


class RaiseTests(LevelTestCase):
    """All members support the level."""

    def test_first_use(self) -> None:
        """The level rises with the first write that needs it, in the same entry, and not before."""
        for name in NAMES:
            self.result(name, put(b"k", name.encode()))
        self.assertEqual(self.used_levels(), [0, 0, 0])
        for name, lease in zip(NAMES, (77, 78, 79), strict=True):
            self.assertEqual(self.result(name, grant(10_000, lease)), (OK, lease))
        self.assertEqual(self.used_levels(), [1, 1, 1])
        self.assertEqual(self.codes().count(SET_FEATURE_LEVEL), 1)

    def test_member_that_is_down(self) -> None:
        """At the level in use, writes continue although the leader has never met a member that is down."""
        self.result("n1", grant(10_000, 77))
        down = next(name for name in NAMES if name != self.stabilize())
        self.cluster.crash(down, power_loss=False)
        others = [name for name in NAMES if name != down]
        for name in others:
            self.cluster.crash(name, power_loss=False)
        for name in others:
            self.cluster.start(name)
        self.stabilize()
        self.run_for(1)
        self.assertEqual(self.result(others[0], grant(10_000, 78)), (OK, 78))

    def test_cluster_document(self) -> None:
        """The cluster's document has the highest level that each member supports."""
        leader = self.replica(self.stabilize())
        self.assertEqual([member["feature_level"] for member in leader.local_cluster()["members"]], [1, 1, 1])


class NewLeaderTests(SynchronousTestCase):
    """A leader whose log has entries of former leaders that it has not applied yet."""

    def test_entries_of_former_leaders(self) -> None:
        """They may have lowered the level. So until they are applied, the level has to be raised again."""
        store = Store()
        apply(store, set_feature_level(1))
        changes = LevelChanges(store=lambda: store, members_without=lambda level: ("n3",))
        write = PendingWrite(
            commands=[grant(5, 6)],
            proposed=[grant(5, 6)],
            callers=(),
            done=lambda outcome: None,
            forwarded=False,
            size_bytes=0,
            weight_bytes=0,
            feature_level=1,
            arrived=0.0,
        )
        changes.begin_term(2)
        self.assertIsInstance(changes.refusal(write), LevelNotSupported)
        apply(store, put(b"k", b"v"))
        self.assertEqual((changes.refusal(write), changes.complete([write])), (None, ([write], None)))


class JoinTests(TrioTestCase):
    """A node asks to join while a new leader has not applied the entry that raises the level."""

    settings = replace(TrioTestCase.settings, step_keys=2, step_seconds=0.3)

    def join(self, level: int, *behind: Any) -> Any:
        """Return the response or the error; ``behind`` is written after a long command."""
        leader = self.stabilize()
        successor = next(name for name in NAMES if name != leader)
        self.write(leader, transaction([], [put(b"%d" % number, b"") for number in range(20)]))
        for command in (delete_range(b"", b""), *behind):
            self.run_for(0.2)
            self.write(leader, command)
        self.run_for(0.2)
        self.cluster.transfer_leadership(successor)
        self.run_for(0.3)
        self.assertEqual((self.cluster.leader(), self.replica(successor).state().is_applying), (successor, True))
        addresses = {"raft_addr": "n4:8082", "rpc_addr": "n4:8081", "http_addr": "n4:8080"}
        request, answers = {"id": "n4", "incarnation": "i", "feature_level": level, **addresses}, list[Any]()
        self.run_in(successor, lambda: self.replica(successor).calls()["join"](request).addBoth(answers.append))
        self.cluster.clock.run_while(lambda: not answers, limit_seconds=10)
        self.was_applying = self.replica(successor).state().is_applying
        return getattr(answers[0], "value", answers[0])

    def test_below_the_level(self) -> None:
        """A program below the level at the end of the log is refused."""
        self.assertIn("the cluster uses level 1", str(self.join(0, grant(60_000, 77))))

    def test_level_is_unchanged(self) -> None:
        """It is admitted during the long command if the log does not raise the level."""
        self.assertEqual(("configuration" in self.join(0), self.was_applying), (True, True))

    def test_same_program(self) -> None:
        """A program that supports all that the leader's does need not wait."""
        answer = self.join(HIGHEST_LEVEL, grant(60_000, 77))
        self.assertEqual(("configuration" in answer, self.was_applying), (True, True))


class LowerTests(LevelTestCase):
    """The level is lowered before a downgrade."""

    def test_lower(self) -> None:
        """Any node can lower the level, unless data needs it; the next use raises it again."""
        self.assertEqual(self.lower("n1", 0), {"feature_level": 0})
        self.assertIsInstance(self.lower("n1", 1), BadRequest)
        self.result("n1", set_alarm(1, 1, active=True))
        self.result("n1", grant(60_000, 77))
        for name in NAMES:
            refusal = self.lower(name, 0)
            self.assertEqual((type(refusal), "leases with chosen ids, alarms" in str(refusal)), (Conflict, True))
        self.result("n1", set_alarm(1, 1, active=False))
        self.result("n1", revoke(77))
        self.assertEqual(self.lower("n2", 0), {"feature_level": 0})
        self.assertEqual(self.used_levels(), [0, 0, 0])
        taken: list[Any] = []
        self.run_in("n3", lambda: self.replica("n3").backups.take("linearizable").addCallback(taken.append))
        self.run_for(2)
        self.assertEqual(len(taken), 1, "a snapshot, so that the older program needs no entries of the level")
        self.restart("n3", 0)
        self.assertEqual(self.result("n3", put(b"k", b"v"))[0], OK)
        self.assertIsInstance(self.result("n1", grant(10_000, 78)), LevelNotSupported)

    def test_join_after_lowering(self) -> None:
        """An older program can join only when the leader would send it nothing of the former level."""
        leader, answers = self.cluster.leader(), list[Any]()
        replica = self.replica(leader)
        request = join_request(self.cluster.config("n1"), "ab" * 16, feature_level=0)
        request |= {"id": "n4", "raft_addr": "n4:8082", "rpc_addr": "n4:8081", "http_addr": "n4:8080"}

        def ask(call: Any) -> Any:
            self.run_in(leader, lambda: call().addBoth(answers.append))
            self.run_for(2)
            return answers.pop()

        self.result(leader, set_alarm(1, 1, active=False))
        ask(replica.backups.compact)
        self.assertEqual(self.lower(leader, 0), {"feature_level": 0})
        self.assertIn("raftkv feature-level", str(ask(lambda: replica.calls()["join"](request))))
        ask(replica.backups.compact)
        self.assertGreater(ask(lambda: replica.calls()["join"](request))["configuration_index"], 0)


class MixedTests(LevelTestCase):
    """One program does not support the level."""

    levels = (1, 1, 0)

    def test_upgrade(self) -> None:
        """Writes that need the level are refused with the missing members; others in the same turn are not."""
        for name in NAMES:
            answers = self.write(name, put(b"k", name.encode()))
            refusal = self.result(name, transaction([], [increment(b"n", 1)]))
            self.assertEqual((type(refusal), refusal.args), (LevelNotSupported, (1, ("n3",))))
            self.run_for(1)
            self.assertEqual(answers[0][0][0], OK)
        self.assertEqual(self.used_levels(), [0, 0, 0])
        self.restart("n3", 1)
        self.run_for(1)
        self.assertEqual(self.result("n3", increment(b"n", 1, 60_000))[2], 1)

    def test_downgraded_node(self) -> None:
        """A node whose program does not support the level in use is refused by the others until it is upgraded."""
        self.restart("n3", 1)
        self.run_for(1)
        self.cluster.crash("n3", power_loss=False)
        self.result("n1", grant(60_000, 77))
        self.cluster.nodes["n3"].feature_level = 0
        self.cluster.start("n3")
        self.run_for(5)
        self.assertFalse(self.replica("n3").is_ready()[0])
        self.assertEqual(self.replica("n3").state_machine.store.feature_level, 0)
        self.restart("n3", 1)
        self.assertEqual(self.used_levels(), [1, 1, 1])
