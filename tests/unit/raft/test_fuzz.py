"""Random histories of bare cores over a network and disks that lose, delay, repeat and reorder.

Those without lost entries end with two episodes in which the quorum shrinks: leases must hold, and reads must go on.

Every choice comes from one seed, which a failure prints; the checkers of :mod:`tests.unit.raft.cluster` and
:mod:`tests.unit.raft.read_rule` look on after each step. ``RAFTKV_FUZZ_SEEDS=FIRST:COUNT`` runs other seeds.
"""

import contextlib
import os
import random
from collections import Counter, deque
from collections.abc import Iterator
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import RaftKVError
from raftkv.raft.configuration import Configuration
from raftkv.raft.leadership import LeaderState
from raftkv.raft.messages import AppendEntries, HardState
from raftkv.raft.node import RaftNode
from raftkv.raft.quorum import has_quorum
from raftkv.raft.reads import ForwardedReads
from raftkv.raft.ready import Role
from tests import marks
from tests.unit.raft.cluster import Server, configuration
from tests.unit.raft.read_rule import ReadCheckedCluster

SEEDS = (0, 60)
LOSS_SEEDS = (0, 20)
STEPS = 3000
ELECTION_TICKS = 5
TICK_SECONDS = 0.1


#: Promises of leases that last as long as the grace after a restart.
LEASES: dict[str, Any] = {
    "lease_reads": True,
    "promise_seconds": ELECTION_TICKS * TICK_SECONDS,
    "vote_grace_ticks": ELECTION_TICKS,
    "clock_drift_bound": 0.0,
}


class NoProgress(AssertionError):
    """The faults have ended, but the cluster does not work."""


class Fuzz:
    """One random history."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        names = "abcde"[: self.random.choice((3, 3, 4, 5))]
        started = 3 if len(names) == 4 else len(names)
        self.cluster = ReadCheckedCluster(
            *names,
            members=configuration(*names[:started]),
            seed=seed,
            election_ticks=ELECTION_TICKS,
            max_append_bytes=self.random.choice((40, 200, 10_000)),
            max_inflight_messages=self.random.choice((1, 3, 100)),
            max_committed_bytes=self.random.choice((40, 10_000)),
            **self.random.choice(({}, LEASES, LEASES)),
            log_cache_bytes=self.random.choice((1, 1, 100, 1000, 1 << 25)),
            max_read_bytes=self.random.choice((1, 100, 10_000)),
            announce_commit_at_once=self.random.random() < 0.5,
        )
        self.cluster.now = 0.0
        self.stalled = ""  # whose disk writes nothing
        self.next_ticks = dict.fromkeys(names, TICK_SECONDS)
        self.loss = self.random.choice((0.0, 0.05, 0.3))
        self.actions = [self.deliver] * 50 + [self.write] * 25 + [self.tick] * 12 + [self.propose] * 6
        self.actions += (
            [self.read_back] * 10
            + [self.read] * 8
            + [self.overlap_reads] * 4
            + [self.announce_commit] * 2
            + [self.snapshot, self.send_snapshot, self.send_snapshot, self.unreachable]
        )
        self.rare = [self.crash, self.crash, self.cut, self.heal, self.transfer, self.change, self.change]
        self.rare += [self.restart, self.stall, self.close]

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self.random.choice(self.rare if self.random.random() < 0.03 else self.actions)()
        self.usurp(self.recover())
        self.leave_alone(self.recover())

    def any_running(self) -> str:
        return self.random.choice(self.cluster.running)

    # -- what can happen ---------------------------------------------------------------------------------------------

    def deliver(self) -> None:
        network = self.cluster.network
        if not network:
            return
        position = 0 if self.random.random() < 0.7 else self.random.randrange(len(network))
        fate = self.random.random()
        message = network[position] if fate < 0.05 else network.pop(position)
        if fate < 1 - self.loss:
            self.cluster.deliver(message)

    def write(self) -> None:
        name = self.any_running()
        if self.cluster.servers[name].writes and name != self.stalled:
            self.cluster.finish_write(name)

    def read_back(self) -> None:
        name = self.any_running()
        if self.cluster.servers[name].questions:
            self.cluster.read_back(name)

    def tick(self) -> None:
        self.tick_of(self.any_running())

    def tick_of(self, name: str) -> None:
        """Count a tick of one server, at a time that is at least an interval after its last one, or its start."""
        now = self.cluster.now = max(self.cluster.now or 0.0, self.next_ticks[name])
        self.next_ticks[name] = now + TICK_SECONDS
        self.cluster.tick(name)

    def propose(self) -> None:
        for name in self.cluster.running:
            if self.cluster[name].role is Role.LEADER:
                try:
                    self.cluster.propose(name, self.random.randbytes(self.random.choice((1, 30))))
                except RaftKVError:
                    continue

    def announce_commit(self) -> None:
        self.cluster.do(self.any_running(), RaftNode.announce_commit)

    def read(self) -> None:
        self.cluster.read(self.any_running(), lease=self.random.random() < 0.5)

    def overlap_reads(self) -> None:
        self.cluster.do(self.any_running(), RaftNode.overlap_reads)

    def snapshot(self) -> None:
        self.cluster.take_snapshot(self.any_running(), keep=self.random.choice((0, 0, 3)))

    def send_snapshot(self) -> None:
        if self.cluster.snapshots_due:
            leader, peer = self.cluster.snapshots_due.pop(0)
            if leader in self.cluster.running:
                self.cluster.send_snapshot(leader, peer, arrives=self.random.random() < 0.8)

    def unreachable(self) -> None:
        peer = self.random.choice(list(self.cluster.servers))
        self.cluster.do(self.any_running(), lambda node: node.report_unreachable(peer))

    def crash(self) -> None:
        name = self.random.choice(list(self.cluster.servers))
        if name in self.cluster.running and len(self.cluster.running) > 1:
            self.cluster.crash(name)
        elif name not in self.cluster.running:
            self.start(name)

    def restart(self) -> None:
        name = self.any_running()
        self.cluster.crash(name)
        self.start(name)

    def stall(self) -> None:
        self.stalled = self.random.choice(["", *self.cluster.running])

    def start(self, name: str) -> None:
        self.cluster.start(name)
        self.next_ticks[name] = (self.cluster.now or 0.0) + TICK_SECONDS

    def close(self) -> None:
        """Let servers believe that a leader has ended, whether or not it has."""
        for name in self.cluster.running:
            leader = self.cluster[name].leader
            if leader is not None and self.random.random() < 0.7:
                self.cluster.do(name, lambda node, leader=leader: node.report_closed(leader))
        self.cluster.do(self.any_running(), RaftNode.campaign_early)

    def cut(self) -> None:
        sender, to = self.random.sample(sorted(self.cluster.servers), 2)
        self.cluster.cut.add((sender, to))
        if self.random.random() < 0.5:
            self.cluster.cut.add((to, sender))

    def heal(self) -> None:
        self.cluster.heal()

    def transfer(self) -> None:
        for name in self.cluster.running:
            if self.cluster[name].role is Role.LEADER:
                try:
                    self.cluster.do(name, lambda node: node.transfer_leadership(None))
                except RaftKVError:
                    continue

    def change(self) -> None:
        """Ask every server that leads, or believes so, for a random configuration."""
        names = sorted(self.cluster.servers)
        voters = self.random.sample(names, self.random.choice((1, self.random.randint(1, len(names)))))
        learners = [name for name in names if name not in voters and self.random.random() < 0.5]
        for name in self.cluster.running:
            if self.cluster[name].role is Role.LEADER:
                self.propose_change(name, configuration(*voters, learners=learners))

    def usurp(self, leader: str) -> None:
        """Try to elect a server without the knowledge of a leader that relies on its lease.

        The voters are about to change, the rival has not heard the leader for a while, and a voter restarts.
        """
        cluster, chance = self.cluster, self.random
        others = [name for name in cluster.running if name != leader]
        voter, rival = chance.sample(others, 2)
        self.propose_change(leader, configuration(*{voter, chance.choice(others)}))
        for _ in range(chance.randrange(20)):
            self.deliver()
        cluster.cut |= {(leader, rival), (rival, leader)}
        for _ in range(2 * ELECTION_TICKS):
            self.tick_of(leader)
            self.tick_of(rival)
            cluster.stabilize(disks=[name for name in cluster.running if name != voter])
        cluster.finish_writes(voter)
        if chance.random() < 0.7:
            cluster.crash(voter)
            self.start(voter)
        cluster.heal()
        cluster.isolate(leader)
        cluster.do(rival, RaftNode.campaign)
        for _ in range(3):
            cluster.stabilize()
            self.propose()
            cluster.read(leader, lease=True)

    def propose_change(self, name: str, target: Configuration) -> None:
        try:
            self.cluster.do(name, lambda node: node.propose_configuration(target))
        except RaftKVError:
            return

    # -- the end of all faults ---------------------------------------------------------------------------------------

    def recover(self) -> str:
        """Let everything work again; return the leader that is found."""
        self.cluster.heal()
        self.stalled = ""
        for name in self.cluster.servers:
            if name not in self.cluster.running:
                self.start(name)
        return self.progress()

    def progress(self) -> str:
        """Liveness: a leader is found, all members apply a new entry, and all reads end.

        :return: the leader.
        """
        cluster = self.cluster
        for _ in range(200):
            cluster.stabilize()
            leaders = [name for name in cluster.running if cluster[name].role is Role.LEADER]
            newest = max(leaders, key=lambda name: cluster[name].current_term, default=None)
            if newest is not None and self.all_follow(newest) and self.all_read(newest):
                return newest
            for name in cluster.running:
                self.tick_of(name)
        waiting = [name for name in cluster.running if cluster.awaits_reads(name)]
        raise NoProgress(f"no progress: {[(n, cluster[n].role) for n in cluster.running]}, {waiting=} for reads")

    def leave_alone(self, leader: str) -> None:
        """Shrink to the leader while it is read, and switch the others off as soon as it is alone."""
        cluster, node = self.cluster, self.cluster[leader]
        self.propose_change(leader, configuration(leader))
        for _ in range(200):
            if node.configuration.voters | node.configuration.outgoing_voters == {leader}:
                break
            self.random.choice((self.deliver, self.write, lambda: cluster.read(leader)))()
        else:  # what was lost is sent again
            self.tick_of(leader)
            cluster.stabilize()
        for name in cluster.running:
            if name != leader:
                cluster.crash(name)
        self.progress()

    def all_read(self, leader: str) -> bool:
        """Return whether every member answers a new read, and owes none from before."""
        cluster = self.cluster
        reads = {name: cluster.read(name) for name in sorted(cluster[leader].configuration.members)}
        cluster.stabilize()
        return not any(
            cluster.awaits_reads(name) or cluster.servers[name].reads[read] is None for name, read in reads.items()
        )

    def all_follow(self, leader: str) -> bool:
        node = self.cluster[leader]
        if node.configuration.is_joint or node.transferring_to or node.configuration_index > node.commit_index:
            return False
        made = self.cluster.propose(leader, b"last")
        self.cluster.stabilize()
        self.cluster.do(leader, RaftNode.announce_commit)
        self.cluster.stabilize()
        return all(
            self.cluster[name].leader == leader and self.cluster[name].last_applied >= made.index
            for name in node.configuration.members
        )


class LossFuzz(Fuzz):
    """A history in which servers also lose entries that they have acknowledged, in the ways that a node detects.

    :ivar counts: of the losses by kind, and of how the history ends.
    """

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.copies = {name: [server.copy()] for name, server in self.cluster.servers.items()}
        self.counts: Counter[str] = Counter()
        self.actions += [self.copy_disk]
        self.rare += [self.damage, self.revert, self.revert, self.revert_beside_deposed, self.settle, self.settle]

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self.random.choice(self.rare if self.random.random() < 0.03 else self.actions)()
        try:
            self.recover()
            self.counts["progress"] += 1
        except NoProgress:
            if any(map(self.could_win, self.cluster.running)):
                raise
            self.counts["lost majority"] += 1  # a change has given the deciding vote to a server with a loss

    def could_win(self, name: str) -> bool:
        """Return whether Raft lets a server win an election without the votes of those that may lack entries."""
        nodes = {each: self.cluster[each] for each in self.cluster.running if not self.cluster[each].may_lack_entries}
        ends = {each: (node.term_at(node.last_index) or 0, node.last_index) for each, node in nodes.items()}
        if name not in nodes or not (own := nodes[name].configuration).is_voter(name):
            return False
        return has_quorum(own.voters, own.outgoing_voters, [each for each in ends if ends[each] <= ends[name]])

    def has_majorities(self, *, without: str) -> bool:
        """Return whether the other servers with whole logs are a majority of each configuration that is in force."""
        cluster = self.cluster
        whole = [name for name in cluster.running if name != without and not cluster[name].may_lack_entries]
        return all(
            has_quorum(each.voters, each.outgoing_voters, whole)
            for each in (cluster[name].configuration for name in cluster.running)
        )

    def settle(self) -> None:
        """End the faults of the network for a moment, so that there are commits to lose."""
        self.cluster.heal()
        for _ in range(3 * ELECTION_TICKS):
            for name in self.cluster.running:
                self.tick_of(name)
            self.propose()
            self.cluster.stabilize()

    def copy_disk(self) -> None:
        name = self.any_running()
        self.copies[name].append(self.cluster.servers[name].copy())

    def damage(self) -> None:
        """Cut a log anywhere after its snapshot, as the repair of a damaged one does."""
        name = self.any_running()
        if self.has_majorities(without=name):
            files = self.cluster.servers[name].copy()
            disk, snapshot = files.disk, files.snapshot and files.snapshot[0]
            disk.reconcile(snapshot)
            first = snapshot.index - disk.previous[0] if snapshot else 0
            del disk.entries[self.random.randint(first, len(disk.entries)) :]
            self.start_with_loss(name, files, disk.hard_state.term)
            self.counts["damaged"] += 1

    def start_with_loss(self, name: str, files: Server, lost_term: int) -> None:
        files.disk.lost_term, files.disk.hard_state = lost_term, HardState(term=lost_term + 1)
        self.cluster.replace_files(name, files)
        self.start(name)

    def revert(self) -> None:
        for leader in self.cluster.running:
            if self.cluster[leader].role is Role.LEADER:
                self.revert_beside(leader)
                return

    def revert_beside_deposed(self) -> None:
        """Let the others elect a leader without the knowledge of the present one, which then meets an old copy."""
        cluster = self.cluster
        self.settle()
        for leader in [name for name in cluster.running if cluster[name].role is Role.LEADER][:1]:
            cluster.isolate(leader)
            for _ in range(5 * ELECTION_TICKS):
                for name in cluster.running:
                    if name != leader:
                        self.tick_of(name)
                cluster.stabilize()
            self.revert_beside(leader)

    def revert_beside(self, leader: str) -> None:
        """Start a peer from a copy that lacks committed entries, and let it meet only the leader, which is read."""
        cluster, node = self.cluster, self.cluster[leader]
        copies = [
            files
            for name, progress in node.progress().items()
            if name in node.configuration.members and self.has_majorities(without=name)
            for files in self.copies[name]
            if files.disk.hard_state.term <= node.current_term
            and files.last_index < min(progress.match_index, node.commit_index)
        ]
        if not copies:
            return
        files = self.random.choice(copies).copy()
        name = files.name
        last_term = cluster.servers[name].last_term
        cluster.replace_files(name, files)
        self.start(name)
        cluster.heal()
        cluster.isolate(leader, name)
        cluster.network[:] = [message for message in cluster.network if message.to != name]
        cluster.read(leader)
        with contextlib.suppress(RaftKVError):
            cluster.propose(leader, b"to be rejected")
        cluster.do(leader, RaftNode.overlap_reads)
        cluster.tick(leader)
        if self.random.random() < 0.5:
            cluster.network.sort(key=lambda message: not isinstance(message, AppendEntries))
        cluster.deliver_all()
        cluster.read(leader, lease=True)
        cluster.read(name)
        cluster.deliver_all()
        cluster.finish_writes(name)
        shown_term = cluster[name].lost_term
        self.counts["reverted" if shown_term == last_term else "reverted beside a deposed leader"] += 1
        if shown_term < last_term:
            # No server is safe until it has met the last leader that counts on it, so assume that it does.
            self.start_with_loss(name, cluster.servers[name].copy(), last_term)
        cluster.heal()


def run_seeds(kind: type[Fuzz], seeds: tuple[int, int]) -> Iterator[Any]:
    """Yield each history after it has run."""
    first, count = map(int, os.environ.get("RAFTKV_FUZZ_SEEDS", f"{seeds[0]}:{seeds[1]}").split(":"))
    for seed in range(first, first + count):
        fuzz = kind(seed)
        try:
            fuzz.run(STEPS)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        yield fuzz


class FuzzTests(SynchronousTestCase):
    """Figure 3 holds after every step of random histories, and progress of writes and reads follows them."""

    @marks.long
    def test_random_histories(self) -> None:
        """No history of losses, crashes, changes and slow disks breaks a property of Figure 3."""
        deque(run_seeds(Fuzz, SEEDS), maxlen=0)

    @marks.long
    def test_lost_entries(self) -> None:
        """Neither does one with damaged logs and old copies, and these count in no majority of the lost term."""
        counts = sum((each.counts for each in run_seeds(LossFuzz, LOSS_SEEDS)), Counter[str]())
        self.assertLessEqual({"damaged", "reverted", "reverted beside a deposed leader"}, counts.keys())
        self.assertLess(counts["lost majority"], counts["progress"])

    def test_same_seed(self) -> None:
        """The same seed gives the same history, to the last message."""

        def history() -> list[str]:
            lines: list[str] = []
            fuzz = Fuzz(7)
            check = fuzz.cluster.on_ready
            fuzz.cluster.on_ready = lambda name, ready: (lines.append(f"{name} {ready}"), check(name, ready))
            fuzz.run(300)
            return lines

        self.assertEqual(history(), history())


class PlantedReadBugTests(SynchronousTestCase):
    """The usual seeds find bugs in the confirmation of reads."""

    def assert_found(self, owner: type, name: str, wrong: Any) -> None:
        self.patch(owner, name, wrong)
        with self.assertRaisesRegex(AssertionError, "unconfirmed read"):
            for seed in range(SEEDS[0], sum(SEEDS)):
                Fuzz(seed).run(STEPS)

    def assert_shortcut_found(self, suffices: Any) -> None:
        """Let a leader also answer at once if ``suffices(configuration, leader, sender)``."""
        right = LeaderState._confirms_itself

        def wrong(leader: Any, request: Any) -> bool:
            is_short = suffices(leader._state.configuration, request.to, request.sender)
            return right(leader, request) or (leader._may_start_round and is_short)

        self.assert_found(LeaderState, "_confirms_itself", wrong)

    def test_any_voter(self) -> None:
        """Any voter confirms its own read, also one of five."""
        self.assert_shortcut_found(lambda members, _, sender: sender in members.voters and not members.is_joint)

    @marks.long
    def test_learner(self) -> None:
        """A learner confirms its own read."""
        self.assert_shortcut_found(lambda members, _, sender: sender in members.learners)

    @marks.long
    def test_new_voters(self) -> None:
        """The new voters of a joint configuration suffice."""
        self.assert_shortcut_found(lambda members, *both: 2 * len(members.voters & {*both}) > len(members.voters))

    @marks.long
    def test_oldest_echo(self) -> None:
        """The echo of the oldest round confirms all rounds."""

        def wrong(leader: Any) -> None:
            oldest = leader.reads.oldest
            while leader.reads.under_way and leader.replication.echoed(oldest):
                index, readers = leader.reads.confirmed()
                for reader in readers:
                    leader._answer_read(reader, index)

        self.assert_found(LeaderState, "_confirm_reads", wrong)

    @marks.long
    def test_numbers_after_restart(self) -> None:
        """The numbers of requests start at 0 after each restart."""
        right = ForwardedReads.__init__
        self.assert_found(
            ForwardedReads, "__init__", lambda reads, **given: right(reads, **given | {"first_number": 0})
        )

    def test_later_requests(self) -> None:
        """A response also answers later requests."""
        right = ForwardedReads.answered

        def wrong(reads: Any, number: int) -> list[int]:
            return right(reads, reads.number if number in reads.under_way else number)

        self.assert_found(ForwardedReads, "answered", wrong)

    def test_repeated_request(self) -> None:
        """New reads join a request that is repeated."""
        right = ForwardedReads.request

        def wrong(reads: Any) -> tuple[int, bool]:
            if reads.under_way and reads._elapsed_ticks >= reads._retry_ticks:
                reads.under_way[reads.number] += reads.waiting
                reads.waiting = {}
            return right(reads)

        self.assert_found(ForwardedReads, "request", wrong)
