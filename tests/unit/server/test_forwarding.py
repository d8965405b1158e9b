"""Forwarded writes whose leader is lost: which of them are sent again, and that none is applied twice."""

from dataclasses import replace

from raftkv.errors import BadRequest, OutcomeUnknown, ProposalDropped
from raftkv.kvstore.commands import OK, in_session, put
from raftkv.raft.ready import Role
from tests import marks
from tests.unit.raft.cluster import entry, log_of
from tests.unit.server.proposals_test_case import ProposalsTestCase
from tests.unit.server.trio import NAMES, TrioTestCase


class FollowerTests(ProposalsTestCase):
    """A follower in term 4, whose last entry has the index 3 and that term."""

    def setUp(self) -> None:
        super().setUp()
        self.node.follow("b")
        self.node.log, self.node.last_index, self.node.current_term = [*log_of(1, 4, 4)], 3, 4

    def forward(self, name: str = "x", *commands) -> None:
        self.submit(name, *commands)
        self.proposals.gather()

    def apply(self, index: int, term: int) -> None:
        """Apply an entry while another node leads term 5."""
        self.node.current_term, self.leader_address = 5, "next:1"
        self.proposals.applied(entry(index, term), ())
        self.proposals.gather()

    def addresses(self) -> list[str]:
        return [address for address, _, _ in self.forwarder.sent]

    def assert_stays_unknown(self) -> None:
        self.forwarder.sent[0][2](OutcomeUnknown())
        self.proposals.gather()
        self.assertEqual(self.addresses(), ["host:1"])
        self.assertIsInstance(self.answers["x"], OutcomeUnknown)

    def test_next_entry_of_later_term(self) -> None:
        """If the entry after the follower's last one has a later term, the write goes to the new leader at once."""
        self.forward()
        self.assertEqual(self.forwarder.terms, [4])
        self.apply(3, 4)
        self.assertEqual(self.addresses(), ["host:1"])
        self.apply(4, 5)
        self.assertEqual(self.addresses(), ["host:1", "next:1"])
        self.forwarder.sent[1][2]([(OK, 7)])
        self.assertEqual(self.answers, {"x": [(OK, 7)]})

    def test_last_entry_replaced(self) -> None:
        """The same holds if an entry of a later term replaces the last one."""
        self.forward()
        self.apply(3, 5)
        self.assertEqual(self.addresses(), ["host:1", "next:1"])

    def test_next_entry_of_same_term(self) -> None:
        """If the term has committed one more entry, that may be the write."""
        self.forward()
        self.apply(4, 4)
        self.apply(5, 5)
        self.assert_stays_unknown()

    def test_first_entry_of_same_term(self) -> None:
        """The first applied entry of the write's own term proves nothing."""
        self.forward()
        self.apply(2, 4)
        self.assert_stays_unknown()

    def test_each_request_by_itself(self) -> None:
        """Of two requests, only the one that was sent after the term's last entry is sent again."""
        self.forward("x")
        self.node.log, self.node.last_index = [*log_of(1, 4, 4, 4)], 4
        self.forward("y")
        self.apply(5, 5)
        self.assertEqual([commands[0][2] for _, commands, _ in self.forwarder.sent], [b"x", b"y", b"y"])

    def test_snapshot(self) -> None:
        """A snapshot that covers the next entry may include the write."""
        self.forward()
        self.proposals.restored(4)
        self.apply(5, 5)
        self.assert_stays_unknown()

    def test_no_entry_of_the_term(self) -> None:
        """A log that ends with a former leader's entries may be longer than the leader's, so the write is not bound."""
        self.node.log = [*log_of(1, 3, 3)]
        self.forward()
        self.assertEqual(self.forwarder.terms, [0])
        self.apply(4, 5)
        self.assert_stays_unknown()

    def test_late_responses(self) -> None:
        """No response to the first request counts after the write was sent again."""
        self.forward()
        self.apply(4, 5)
        for response in (ProposalDropped(), OutcomeUnknown(), [(OK, 1)]):
            self.forwarder.sent[0][2](response)
            self.proposals.tick()
            self.proposals.gather()
        self.assertEqual(self.addresses(), ["host:1", "next:1"])
        self.assertEqual(self.answers, {})

    def test_refused_first(self) -> None:
        """A write that the former leader has refused already is sent again only once."""
        self.forward()
        self.forwarder.sent[0][2](ProposalDropped())
        self.apply(4, 5)
        self.proposals.tick()
        self.proposals.gather()
        self.assertEqual([len(commands) for _, commands, _ in self.forwarder.sent], [1, 1])

    def test_follower_becomes_leader(self) -> None:
        """A follower that wins the election proposes the write itself."""
        self.forward()
        self.node.role, self.node.leader = Role.LEADER, "a"
        self.apply(4, 5)
        self.store.skip(self.node.last_index)
        self.proposals.tick()
        self.proposals.gather()
        self.assertEqual(self.proposals.proposed_commands, 1)

    def test_earlier_attempt_stays_unknown(self) -> None:
        """The proof for a second attempt says nothing about the first."""
        self.forward("x", in_session(b"c", 1, put(b"k", b"v")))
        self.forwarder.sent.pop()[2](OutcomeUnknown())
        self.proposals.gather()
        self.apply(4, 5)
        self.forwarder.sent[1][2](BadRequest("refused"))
        self.assertEqual(self.answers["x"].outcome, "unknown")

    def test_stopping(self) -> None:
        """A node that stops reports that the write was not applied."""
        self.forward()
        stopped = self.proposals.refuse()
        self.apply(4, 5)
        self.assertEqual(self.answers["x"].outcome, "not_applied")
        self.successResultOf(stopped)


class LeaderTests(ProposalsTestCase):
    """A leader that gets forwarded writes."""

    def test_only_in_its_term(self) -> None:
        """A write with another term is refused; those with the leader's term or none are proposed."""
        self.node.current_term = 3
        for term in (0, 2, 3, 4):
            self.submit(str(term), forwarded=True, term=term)
        self.proposals.gather()
        self.assertEqual(self.proposals.proposed_commands, 2)
        self.assertEqual(
            {name: type(error) for name, error in self.answers.items()}, dict.fromkeys("24", ProposalDropped)
        )

    def wait_until_term(self, term: int) -> None:
        """Let a write of term 1 wait during a transfer of the leadership."""
        self.node.refusal = ProposalDropped()
        self.submit("x", forwarded=True, term=1)
        self.proposals.gather()
        self.node.refusal, self.node.current_term = None, term
        self.proposals.tick()
        self.proposals.gather()

    def test_waits_into_later_term(self) -> None:
        """A write that has arrived in its term is refused if it waits until another one."""
        self.wait_until_term(3)
        self.assertEqual(self.node.log, [])
        self.assertIsInstance(self.answers["x"], ProposalDropped)

    def test_waits_within_its_term(self) -> None:
        """It is proposed if the transfer is given up."""
        self.wait_until_term(1)
        self.assertEqual(self.proposals.proposed_commands, 1)


@marks.long
class ClusterTests(TrioTestCase):
    """Whole nodes. The version of a key shows how often it was written."""

    settings = replace(TrioTestCase.settings, trailing_entries=0, snapshot_interval_seconds=0.2)

    def setUp(self) -> None:
        super().setUp()
        self.leader = self.stabilize()
        self.followers = [name for name in NAMES if name != self.leader]

    def assert_written_once(self, answers: dict[str, list]) -> None:
        self.run_for(1.0)
        for name, (results,) in answers.items():
            self.assertEqual(results[0][0], OK)
            self.assertEqual(self.read(name, name.encode())[3], 1)

    def write_through_followers(self) -> dict[str, list]:
        return {name: self.write(name, put(name.encode(), b"v")) for name in self.followers}

    def drop_responses(self) -> None:
        replica = self.replica(self.leader)
        accept = replica.write
        self.patch(replica, "write", lambda commands, done, **options: accept(commands, id, **options))

    def test_silent_leader(self) -> None:
        """Writes through the next leader and the other follower succeed, although the old leader reads them later."""
        self.cluster.pause(self.leader)
        answers = self.write_through_followers()
        self.run_for(1.0)
        self.assertEqual([*map(len, answers.values())], [1, 1])
        self.cluster.resume(self.leader)
        self.assert_written_once(answers)

    def test_elected_again(self) -> None:
        """A former leader that is elected again, and then reads the requests, does not apply them a second time."""
        replica, requests = self.replica(self.leader), []
        holding = self.patch(replica, "write", lambda *arguments, **options: requests.append((arguments, options)))
        answers = self.write_through_followers()
        for successor in (self.followers[0], self.leader):
            self.cluster.transfer_leadership(successor)
            self.run_for(0.5)
        self.assertEqual(self.cluster.leader(), self.leader)
        self.assertEqual(len(requests), 2)
        holding.restore()
        self.run_in(self.leader, lambda: [replica.write(*arguments, **options) for arguments, options in requests])
        self.assert_written_once(answers)

    def test_transfer(self) -> None:
        """Writes at every moment of a transfer of the leadership succeed, and are applied once."""
        answers = []
        for number in range(40):
            if number == 10:
                self.cluster.transfer_leadership(self.followers[0])
            answers.append(self.write(self.followers[number % 2], put(b"k", b"%d" % number)))
            self.run_for(0.002)
        self.run_for(1.0)
        self.assertEqual(self.cluster.leader(), self.followers[0])
        self.assertEqual([results[0][0] for (results,) in answers], [OK] * 40)
        self.assertEqual(self.read(self.leader, b"k")[3], 40)

    def test_snapshot(self) -> None:
        """A follower that gets its own write in a snapshot of the next leader does not send it again."""
        cluster, (lagging, successor), restored = self.cluster, self.followers, []
        self.replica(lagging).state_machine.on_restored(restored.append)
        self.drop_responses()
        cluster.network.block(self.leader, lagging)
        cluster.network.block(successor, lagging)
        answers = self.write(lagging, put(b"k", b"v"))
        self.run_for(0.1)
        cluster.transfer_leadership(successor)
        for number in range(30):
            self.run_for(0.05)
            self.write(successor, put(b"other", bytes([number]) * 500))
        cluster.network.heal()
        self.run_for(2.0)
        self.write(successor, put(b"other", b"after the snapshot"))
        self.assertEqual(self.read(lagging, b"k")[3], 1)
        self.assertTrue(restored)
        self.assertEqual(answers, [])
        cluster.crash(self.leader, power_loss=False)
        self.run_for(1.0)
        self.assertIsInstance(answers[0], OutcomeUnknown)

    def replace_and_repair_leader(self) -> None:
        """The leader goes silent, restarts with damage in the value ``damaged``, is repaired, and leads again."""
        cluster, disk = self.cluster, self.cluster.nodes[self.leader].disk
        self.run_for(0.05)
        cluster.pause(self.leader)
        self.run_for(1.0)
        cluster.crash(self.leader, power_loss=True)
        cluster.network.heal()
        cluster.allowed_failures.damaged.add(self.leader)
        newest = f"log/{disk.names('log')[-1]}"
        disk.flip_bit(newest, disk.read(newest).rindex(b"damaged"))
        cluster.start(self.leader)
        self.run_for(2.0)
        self.assertEqual(cluster.allowed_failures.counts["repaired logs"], 1)
        cluster.transfer_leadership(self.leader)
        self.run_for(0.5)
        self.assertEqual(cluster.leader(), self.leader)

    def test_repaired_log_loses_the_write(self) -> None:
        """A write that only the leader had is sent again, and the repair of its log does not bring it back."""
        for name in self.followers:
            self.cluster.network.block(self.leader, name)
        answers = {name: self.write(name, put(name.encode(), b"damaged")) for name in self.followers}
        self.replace_and_repair_leader()
        self.assert_written_once(answers)

    def test_repaired_log_keeps_the_write(self) -> None:
        """A write that was committed without its follower is not sent again, although the leader's copy is damaged."""
        lagging = self.followers[0]
        self.drop_responses()
        self.cluster.network.block(self.leader, lagging)
        answers = self.write(lagging, put(b"k", b"damaged"))
        self.replace_and_repair_leader()
        self.assertEqual([self.read(name, b"k")[3] for name in NAMES], [1, 1, 1])
        self.assertIsInstance(answers[0], OutcomeUnknown)
