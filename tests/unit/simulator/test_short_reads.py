"""Reads in one round trip: how long they take, and each condition of ``docs/decisions/short-reads.md``."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from raftkv.membership.history_identity import HistoryIdentity
from raftkv.protocols.raft_port.known_peers import KnownPeers
from raftkv.raft import node
from raftkv.raft.leadership import LeaderState
from raftkv.raft.messages import Heartbeat, HeartbeatResponse, Message, ReadIndexRequest, ReadIndexResponse
from raftkv.raft.quorum import has_quorum
from raftkv.raft.reads import ForwardedReads, ReadRounds
from raftkv.server.node import assemble
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterSettings
from tests.simulator.consistency_checks import check_real_time
from tests.simulator.features.address_changes import with_real_transport
from tests.simulator.history import OperationHistory
from tests.simulator.network import NetworkSettings
from tests.unit.simulator.cluster_test_case import ClusterTestCase


class ReadsTestCase(ClusterTestCase):
    """Clusters that n1 leads, and the history of their reads."""

    def setUp(self) -> None:
        self.written = 0

    def begin(self, nodes: int = 3, *, round_trip: float = 0.002, real_transport: bool = False) -> None:
        """Start a new cluster."""
        self.history = OperationHistory()
        self.sent: list[Message] = []
        cluster = self.cluster = CheckedCluster(
            settings=ClusterSettings(nodes=nodes, election_timeout_seconds=1.0),
            network_settings=NetworkSettings(min_delay_seconds=round_trip / 2, max_delay_seconds=round_trip / 2),
            seed=1,
            compose=lambda config, environment: assemble(
                config, with_real_transport(environment, cluster.streams) if real_transport else environment
            ),
        )
        check: Any = cluster.network.on_send
        cluster.network.on_send = lambda message: self.sent.append(message) or check(message)
        cluster.start_all()
        cluster.clock.advance(4)
        cluster.transfer_leadership("n1")
        cluster.clock.advance(1)
        self.assertEqual(self.leader(), "n1")

    def read(self, name: str, *, run_seconds: float = 0.05, consistency: Any = "linearizable") -> None:
        """Begin a read on a node, and let the cluster run."""
        replica, clock = self.replica(name), self.cluster.clock
        operation = self.history.invoke(client=name, kind="get", now=clock.seconds())

        def done(error: Exception | None) -> None:
            if error is None:
                self.history.read(operation, None, now=clock.seconds(), index=replica.state_machine.store.applied_index)

        replica.barrier(consistency, done)
        clock.advance(run_seconds)


class CostTests(ReadsTestCase):
    """Round trips and messages."""

    def slowest(self, name: str) -> float:
        """Read a thousand times a second on a node, and return the seconds of the slowest read."""
        self.history = OperationHistory()
        for _ in range(250):
            self.read(name, run_seconds=0.001)
        self.cluster.clock.advance(0.5)
        return max(each.returned_at - each.invoked_at for each in self.history)

    @marks.long
    def test_three_nodes(self) -> None:
        """Concurrent reads take one round trip on every node of three."""
        self.begin(round_trip=0.1)
        for name in self.cluster.names:
            self.assertApproximates(self.slowest(name), 0.1, 0.005)

    @marks.long
    def test_five_nodes(self) -> None:
        """With five nodes, they take one on the leader and two on a follower."""
        self.begin(5, round_trip=0.1)
        self.assertApproximates(self.slowest("n1"), 0.1, 0.005)
        self.assertApproximates(self.slowest("n2"), 0.2, 0.01)

    def test_fast_network(self) -> None:
        """On a fast network rounds do not overlap, so all reads of one round trip share a round."""
        self.begin(round_trip=0.001)
        self.sent.clear()
        for _ in range(200):
            self.read("n1", run_seconds=0.0001)
        self.assertApproximates(len({each.read_round for each in self.sent if type(each) is Heartbeat}), 20, 1)


@marks.long
class ConditionTests(ReadsTestCase):
    """Each situation passes the simulator's check of reads, and fails it with a planted bug."""

    def assert_caught(self, situation: Callable[[], None], owner: type, name: str, bug: Any) -> None:
        """Run a situation with the real code, and with a method replaced."""
        situation()
        check_real_time(self.history, self.cluster.replay)
        self.patch(owner, name, bug)
        situation()
        violation = self.assertRaises(Violation, check_real_time, self.history, self.cluster.replay)
        self.assertEqual(violation.rule, "read misses a write")

    def cut_off(self, *names: str) -> None:
        """Separate some nodes from the others."""
        self.cluster.network.heal()
        self.cluster.network.partition(names, set(self.cluster.names) - set(names))

    def write_and_read(self) -> None:
        """Let a client see a new write on the leader."""
        self.write(self.leader())
        self.read(self.leader())

    def depose(self, *unaware: str) -> None:
        """Let the others elect a leader and write, while n1 and some of its followers are cut off and paused."""
        self.cut_off("n1", *unaware)
        for name in ("n1", *unaware):
            self.cluster.pause(name)
        self.wait(lambda: self.cluster.leader() != "n1")
        self.write_and_read()
        for name in ("n1", *unaware):
            self.cluster.resume(name)

    def demote(self, *names: str) -> None:
        """Let n1 propose that voters become learners."""
        driver = self.replica("n1").driver
        now = driver.node.configuration
        driver.node.propose_configuration(replace(now, voters=now.voters - set(names), learners=frozenset(names)))
        driver.wake()
        self.cluster.clock.advance(0.1)

    def last(self, kind: type[Message]) -> Message:
        """Return the last message of a type that was sent."""
        return next(each for each in reversed(self.sent) if type(each) is kind)

    def deliver(self, message: Message) -> None:
        """Let a delayed message arrive."""
        self.replica(message.to).driver.received([message])
        self.cluster.clock.advance(0.05)

    def test_five_nodes(self) -> None:
        """Two voters of five confirm no read."""

        def situation() -> None:
            self.begin(5)
            self.depose("n2")
            self.read("n2")

        def any_voter(leader: LeaderState, request: Message) -> bool:
            return leader._state.configuration.is_voter(request.sender)

        self.assert_caught(situation, LeaderState, "_confirms_itself", any_voter)

    def test_joint_configuration(self) -> None:
        """A majority of the new voters alone confirms no read."""

        def situation() -> None:
            self.begin(5)
            self.cut_off("n1", "n2")
            self.demote("n4", "n5")
            self.depose("n2")
            self.read("n2")

        def new_voters(leader: LeaderState, request: Message) -> bool:
            return has_quorum(leader._state.configuration.voters, (), {request.sender, request.to})

        self.assert_caught(situation, LeaderState, "_confirms_itself", new_voters)

    def test_learner(self) -> None:
        """The request of a learner confirms no read."""

        def situation() -> None:
            self.begin(4)
            self.demote("n2")
            self.depose("n2")
            self.read("n2")

        def three_voters(leader: LeaderState, request: Message) -> bool:
            return len(leader._state.configuration.voters) == 3

        self.assert_caught(situation, LeaderState, "_confirms_itself", three_voters)

    def test_new_leader(self) -> None:
        """A leader answers no request before it has committed an entry of its term (B29)."""

        def situation() -> None:
            self.begin(round_trip=0.0002)
            self.write("n1")
            self.cut_off("n1")  # before the followers learn of the commit
            self.read("n1", run_seconds=0, consistency="stale")
            self.cluster.crash("n1", power_loss=True)
            self.wait(lambda: self.cluster.leader() is not None)
            self.read("n2", run_seconds=0)
            self.read("n3")

        def at_once(leader: LeaderState, request: Message) -> bool:
            return leader.replication.is_quorum({request.sender})

        self.assert_caught(situation, LeaderState, "_confirms_itself", at_once)

    def test_replaced_disk(self) -> None:
        """A node that has lost its vote with its disk confirms no read (B24)."""
        self.patch(HistoryIdentity, "is_other", lambda history, peer: False)  # as if it had joined the others
        self.patch(node, "shows_loss", lambda state, message: False)  # as if it had acknowledged nothing to n1

        def situation() -> None:
            self.begin(real_transport=True)
            self.depose()
            self.cluster.lose_disk("n2")
            self.cluster.nodes["n2"].was_wiped = False  # it starts without asking the others
            self.cut_off("n1", "n2")
            self.cluster.network.break_connections("n1", "n2")
            self.cluster.start("n2")
            self.read("n2")
            self.read("n1", run_seconds=1)

        self.assert_caught(situation, KnownPeers, "is_member", lambda peers, identity: True)

    def test_transfer(self) -> None:
        """The successor that a leader has chosen does not count as present: it may have won already."""

        def situation() -> None:
            self.begin(5)
            self.cluster.transfer_leadership("n3")
            self.wait(lambda: self.replica("n3").driver.node.leader is None)
            self.depose("n2")
            self.read("n2")

        def with_successor(leader: LeaderState, request: Message) -> bool:
            return leader.replication.is_quorum({request.sender, leader.transferring_to or request.sender})

        self.assert_caught(situation, LeaderState, "_confirms_itself", with_successor)

    def test_delayed_request(self) -> None:
        """A request confirms no round, which may have begun after the request was sent."""
        handle = LeaderState.on_read_index_request

        def situation() -> None:
            self.begin()
            self.read("n2")
            request = self.last(ReadIndexRequest)
            self.depose()
            self.read("n1")
            self.deliver(request)

        def as_echo(leader: LeaderState, request: ReadIndexRequest) -> None:
            leader.replication.peers[request.sender].heard(leader.reads.number)
            leader._confirm_reads()
            handle(leader, request)

        self.assert_caught(situation, LeaderState, "on_read_index_request", as_echo)

    def delay_response(self) -> None:
        """The response to a read of n2 arrives after a write, and after the request for another read."""
        self.begin()
        self.cluster.network.block("n1", "n2")
        self.read("n2")
        response = self.last(ReadIndexResponse)
        self.write_and_read()
        self.read("n2")
        self.deliver(response)

    def test_repeated_request(self) -> None:
        """No read joins a request that is sent again."""
        add = ForwardedReads.add

        def join(reads: ForwardedReads, read: tuple[int, bool]) -> None:
            if reads.under_way:
                reads.under_way[reads.number].append(read)
                reads.wanted = True
            else:
                add(reads, read)

        self.assert_caught(self.delay_response, ForwardedReads, "add", join)

    def test_overlapping_requests(self) -> None:
        """A response answers no later request."""
        answered = ForwardedReads.answered
        self.assert_caught(
            self.delay_response, ForwardedReads, "answered", lambda reads, number: answered(reads, reads.number)
        )

    def test_overlapping_rounds(self) -> None:
        """The echo of a round confirms no later round."""
        confirm = LeaderState._confirm_reads

        def situation() -> None:
            self.begin()
            self.cluster.network.block("n2", "n1")
            self.cluster.network.block("n3", "n1")
            self.read("n1")
            echo = self.last(HeartbeatResponse)
            self.depose()
            self.read("n1")
            self.deliver(echo)

        def confirm_all(leader: LeaderState) -> None:
            for peer in leader.replication.peers.values():
                if peer.read_round >= leader.reads.oldest:
                    peer.read_round = leader.reads.number
            confirm(leader)

        self.assert_caught(situation, LeaderState, "_confirm_reads", confirm_all)

    def test_older_leader(self) -> None:
        """A leader with one round at a time must not take a follower's second request for a repeat of its first."""
        self.patch(LeaderState, "_confirms_itself", lambda leader, request: False)
        self.patch(ReadRounds, "may_overlap", False)
        add = ReadRounds.add

        def situation() -> None:
            self.begin(5)
            for name in ("n3", "n4", "n5"):
                self.cluster.network.block(name, "n1")
            self.read("n2")
            echo = next(each for each in reversed(self.sent) if type(each) is HeartbeatResponse and each.sender == "n3")
            self.depose("n2")
            self.read("n2")
            self.deliver(echo)

        def join(rounds: ReadRounds, request: Any) -> None:
            if any(each.peer == request.peer for each in rounds.under_way.get(rounds.number, ())):
                rounds.under_way[rounds.number].append(request)
            else:
                add(rounds, request)

        self.assert_caught(situation, ReadRounds, "add", join)
