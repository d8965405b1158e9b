"""The simulator detects a node that breaks a rule within a few seeds, and with the right check."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

from twisted.internet.defer import Deferred
from zope.interface import implementer

from raftkv.config import NodeConfig
from raftkv.errors import OutcomeUnknown
from raftkv.interfaces import Command, IStorage, Recovered, Result
from raftkv.kvstore.entry_execution import EntryExecution
from raftkv.kvstore.store import Store
from raftkv.membership import founding
from raftkv.persistence import log_index, log_segment
from raftkv.persistence.storage import Storage
from raftkv.raft import follower, quorum, reads
from raftkv.raft.configuration import Configuration
from raftkv.raft.election import ElectionState
from raftkv.raft.leadership import LeaderState
from raftkv.raft.messages import Entry, EntryKind, HardState, RequestVote
from raftkv.raft.ready import Write
from raftkv.raft.replication import Replication
from raftkv.raft.state import ServerState
from raftkv.server.driver import Driver
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.server.replica import Replica
from raftkv.server.requests.proposals import Proposals
from raftkv.server.state.state_machine import StateMachine
from tests import marks
from tests.seeds.broken_rule_test_case import BrokenRuleTestCase
from tests.simulator import simulation
from tests.simulator.cluster import Composition

TIER = marks.planted_bug


@implementer(IStorage)
class LyingStorage:
    """A base class for storages with a bug."""

    def __init__(self, inner: IStorage) -> None:
        self.inner = inner

    def recover(self) -> Recovered:
        return self.inner.recover()

    def start(self, durable: Callable[[int], None], failed: Callable[[BaseException], None]) -> None:
        self.inner.start(durable, failed)

    def write(self, write: Write, *, may_wait: bool = False) -> None:
        self.inner.write(write, may_wait=may_wait)

    def read(self, start: int, stop: int, max_bytes: int, done: Callable[[Sequence[Entry]], None]) -> None:
        self.inner.read(start, stop, max_bytes, done)

    def compact(self, index: int, done: Callable[[], None] | None = None) -> None:
        self.inner.compact(index, done)

    def end_segment(self, done: Callable[[int | None], None]) -> None:
        self.inner.end_segment(done)

    def snapshot_taken(self, index: int) -> None:
        self.inner.snapshot_taken(index)

    def room_bytes(self) -> int:
        return self.inner.room_bytes()

    def log_bytes(self) -> int:
        return self.inner.log_bytes()

    def log_bytes_behind(self, index: int) -> int:
        return self.inner.log_bytes_behind(index)

    def stop(self) -> Deferred[None]:
        return self.inner.stop()


class HastyStorage(LyingStorage):
    """Reports writes as durable before they are synced."""

    def start(self, durable: Callable[[int], None], failed: Callable[[BaseException], None]) -> None:
        self.durable = durable
        self.inner.start(lambda write_id: None, failed)

    def write(self, write: Write, *, may_wait: bool = False) -> None:
        self.inner.write(write, may_wait=may_wait)
        self.durable(write.write_id)


class ForgetfulStorage(LyingStorage):
    """Stores the term without the vote."""

    def write(self, write: Write, *, may_wait: bool = False) -> None:
        hard_state = write.hard_state and HardState(term=write.hard_state.term)
        self.inner.write(dataclasses.replace(write, hard_state=hard_state), may_wait=may_wait)


def with_storage(lying: Callable[[IStorage], IStorage]) -> Composition:
    """Return a composition of nodes with a broken storage; the observers see what the node sees."""

    def compose(config: NodeConfig, world: Environment) -> Replica:
        return assemble(config, dataclasses.replace(world, watch=lambda storage: world.watch(lying(storage))))

    return compose


class BrokenRuleTests(BrokenRuleTestCase):
    """Each test breaks one rule."""

    def test_durable_before_sync(self) -> None:
        """A storage that reports a write before it is synced is detected after a crash (B4)."""
        # In some runs the node notices first, when it reads an entry back that is not yet on its disk.
        rules = ("durable entry lost", "durable hard state lost", "is neither applied nor on our disk")
        self.assert_caught(*rules, start=13, compose=with_storage(HastyStorage))

    def test_vote_forgotten(self) -> None:
        """A vote that is lost in a crash is detected (B1)."""
        self.assert_caught("durable hard state lost", compose=with_storage(ForgetfulStorage))

    def test_said_before_sync(self) -> None:
        """A core that sends votes and acknowledgements before the sync is detected at once (B4)."""
        self.patch(ServerState, "send_once_durable", lambda state, message: state.send(message))
        self.assert_caught("vote before sync", "acknowledged before sync")

    def test_damage_cut(self) -> None:
        """A log that treats every damage as a torn write and truncates itself is detected when bits flip (B41)."""
        self.patch(log_segment, "_refuse_damage", lambda data, **keywords: None)
        self.patch(Storage, "_check_hard_state", lambda storage, hard_state, log: None)
        self.only("flipped_bits", "kill")
        self.assert_caught("durable entry lost")

    def test_rot_unnoticed(self) -> None:
        """A log that ignores its checksums is detected when bits flip (B41)."""
        for reader in (log_segment, log_index):
            self.patch(reader, "payload_checks_out", lambda data, record, payload: True)
        self.only("flipped_bits", "kill")
        self.assert_caught("entry forged")

    def test_disk_error_ignored(self) -> None:
        """A node that continues after a disk error is detected (B43)."""
        self.patch(Driver, "fail", lambda driver, error: None)
        self.assert_caught("disk error believed", "durable hard state lost")

    def test_two_votes_in_a_term(self) -> None:
        """A node that grants every vote is detected (B1, B2)."""
        honest = ElectionState.would_grant

        def would_grant(election: ElectionState, request: RequestVote) -> bool:
            if not request.pre_vote:
                election._state.durability.hard_state = dataclasses.replace(
                    election._state.durability.hard_state, voted_for=None
                )
            return honest(election, request)

        self.patch(ElectionState, "would_grant", would_grant)
        self.assert_caught(
            "hard state goes back", "one vote", "election safety", "two leaders", "vote before sync", start=5
        )

    def test_old_log_wins(self) -> None:
        """A voter that does not compare logs elects leaders that lack committed entries (section 5.4.1)."""
        self.patch(
            ElectionState, "would_grant", lambda election, request: election._state.voted_for in (None, request.sender)
        )
        self.assert_caught("leader completeness", "committed entry overwritten", "state machine safety", start=23)

    def test_old_entries_counted(self) -> None:
        """A leader that commits entries of earlier terms by counting is detected (Figure 8, B11)."""

        def committable_index(replication: Replication) -> int:
            state = replication._state
            configuration = state.configuration
            index = quorum.committed_index(configuration.voters, configuration.outgoing_voters, replication.match_index)
            return max(index, state.commit_index)

        self.patch(Replication, "committable_index", committable_index)
        self.assert_caught("old entry counted")

    def test_commit_without_majority(self) -> None:
        """A leader that commits entries which only its own disk has is detected."""

        def committable_index(replication: Replication) -> int:
            state = replication._state
            index = state.log.stable_index
            return index if state.log.term_at(index) == state.current_term else state.commit_index

        self.patch(Replication, "committable_index", committable_index)
        self.assert_caught("committed without majority")

    def test_own_disk_counted_before_sync(self) -> None:
        """A leader that counts itself before its sync has finished is detected (B4)."""
        honest = Replication.match_index

        def match_index(replication: Replication, member: str) -> int:
            state = replication._state
            return state.log.last_index if member == state.node_id else honest(replication, member)

        self.patch(Replication, "match_index", match_index)
        self.assert_caught("committed without majority")

    def test_no_consistency_check(self) -> None:
        """A follower that does not check the previous entry is detected (section 5.3)."""
        self.patch(follower, "_matches", lambda state, index, term: index <= state.log.last_index)
        rules = ("log matching", "committed", "state machine safety", "InvariantViolation", "CorruptData")
        self.assert_caught(*rules, start=32)

    def test_late_message_truncates(self) -> None:
        """A follower that truncates its log after a repeated message is detected (B14)."""

        def append_new(state: ServerState, entries: tuple[Any, ...]) -> int:
            if entries and entries[0].index > state.commit_index:
                if entries[0].index <= state.log.last_index:
                    state.truncate_from(entries[0].index)
                state.append(entries)
            return len(entries)

        self.patch(follower, "_append_new", append_new)
        self.assert_caught("committed", "durable", "acknowledged", "InvariantViolation", "leader completeness", start=6)

    def test_reads_without_confirmation(self) -> None:
        """A leader that answers reads without confirming its leadership returns stale values (B28), and reports a wrong
        age."""
        self.patch(Replication, "echoed", lambda replication, read_round: True)
        self.assert_caught("linearizability", "read misses a write", "staler than reported", "staler than asked")

    def test_reads_before_the_first_commit(self) -> None:
        """A new leader that answers reads before its first commit returns stale values (B29)."""
        self.patch(LeaderState, "_may_start_round", True)
        self.assert_caught("linearizability", "read misses a write")

    def test_reads_before_apply(self) -> None:
        """A read that does not wait until its index is applied is stale (B32)."""
        self.patch(StateMachine, "when_applied", lambda machine, index, ready: ready())
        self.assert_caught("linearizability", "read misses a write")

    def test_repeats_applied(self) -> None:
        """A store that applies a repeated write of a session again is detected (B63)."""

        def in_session(execution: EntryExecution, command: Command) -> Result:
            return execution._write(command[4])

        self.patch(EntryExecution, "_in_session", in_session)
        self.assert_caught("wrong result", "wrong answer", "wrong state", "linearizability")

    def test_answers_of_another_entry(self) -> None:
        """A node that returns the result of another entry with the same index is detected (B65)."""

        def applied(proposals: Proposals, entry: Any, results: Any) -> None:
            proposed = proposals._proposed.pop(entry.index, None)
            if proposed is not None and results:
                proposals._answer_each(proposed.writes[: len(results)], results)

        self.patch(Proposals, "applied", applied)
        self.assert_caught("wrong answer", "liveness", "linearizability")

    def test_unknown_called_not_applied(self) -> None:
        """A node that reports an unknown outcome as "not applied" is detected."""
        self.patch(OutcomeUnknown, "outcome", "not_applied")
        self.assert_caught("applied after all", "linearizability", start=14)

    def test_states_that_differ(self) -> None:
        """A state machine that depends on anything but the log is detected (B38, B40)."""
        honest = Store.begin

        def begin(store: Store, index: int, payload: bytes, step_keys: int, **options: bool) -> list[Result] | None:
            results = honest(store, index, payload, step_keys, **options)
            if index % 50 == 7 and results is not None:
                store._records.put((1, 0, b"only here", b"%d" % id(store)))
            return results

        self.patch(Store, "begin", begin)
        self.assert_caught("states diverge", "wrong result")

    def test_silent_leader(self) -> None:
        """A leader that does not step down without a majority blocks all progress, which is a failure as well."""

        def tick(election: ElectionState) -> bool:
            return False

        self.patch(ElectionState, "tick", tick)
        self.assert_caught("liveness")

    def test_wiped_voter(self) -> None:
        """A node that restarts with an empty disk and votes as before is detected (B24)."""
        decide, deaf_ear = founding.decide, ElectionState.reason_to_ignore

        def begins_again(own: Any, peers: Any, answers: Any, **more: Any) -> Any:
            forgotten = {name: dataclasses.replace(standing, holds=False) for name, standing in answers.items()}
            return decide(own, peers, forgotten, **{**more, "obstacles": {}})

        def anybody(election: ElectionState, request: RequestVote) -> str | None:
            return deaf_ear(election, dataclasses.replace(request, to_incarnation=election._state.incarnation))

        self.patch(founding, "decide", begins_again)
        self.patch(ElectionState, "reason_to_ignore", anybody)
        self.assert_caught("leader completeness", "committed entry overwritten", "one vote", start=26)


class ShrinkageTests(BrokenRuleTestCase):
    """Rules that matter while a cluster shrinks to one node."""

    def shrink_to(self, survivor: str) -> None:
        """Make all runs short, and let a leader or a follower be the last node."""
        self.patch(simulation, "FAULT_SECONDS", 3.0)
        self.patch(simulation, "draw_survivor", lambda rng: survivor)

    def test_no_grace_in_a_joint_configuration(self) -> None:
        """If the only new voter votes right after its restart, a leader returns stale lease reads."""
        self.patch(Configuration, "is_only_voter", lambda configuration, member: configuration.voters == {member})
        self.shrink_to("follower")
        self.assert_caught("linearizability", "read misses a write")

    def test_round_waits_for_those_who_left(self) -> None:
        """If the confirmation of reads waits for removed voters, reads never return."""

        def append(leadership: LeaderState, configuration: Configuration) -> Entry:
            entry = leadership._append(EntryKind.CONFIGURATION, configuration.encode())
            leadership.replication.reconfigure()
            return entry

        self.patch(LeaderState, "_append_configuration", append)
        self.patch(reads, "MAX_UNDER_WAY", 1)  # or the round of the next read would confirm the stuck one
        self.shrink_to("leader")
        self.assert_caught("liveness", start=12)
