"""Requests for locks that wait: on one node by itself, and on three over a change of leader."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import NoLeader, OutcomeUnknown, RaftKVError, RequestTimeout, ShuttingDown
from raftkv.interfaces import Command, Consistency, Result
from raftkv.kvstore import Store
from raftkv.kvstore.account_commands import set_role
from raftkv.kvstore.commands import (
    LEASE_NOT_FOUND,
    LOCK_HELD,
    LOCK_NOT_HELD,
    OK,
    SEQUENCE_REUSED,
    SEQUENCE_TOO_OLD,
    SESSION_WINDOW,
    UNLOCK,
    delete_range,
    expire,
    fenced,
    grant,
    in_session,
    lock,
    pack_batch,
    put,
    revoke,
    transaction,
    unlock,
)
from raftkv.kvstore.lock_reports import MAX_GRANT_AGE_SECONDS
from raftkv.raft.messages import Entry, EntryKind
from raftkv.server.requests.lock_waiters import LockWaiters
from raftkv.transport import scheduler
from tests import marks
from tests.unit.server.trio import NAMES, TrioTestCase

PATIENCE_SECONDS = 5.0


class TicketsTests(SynchronousTestCase):
    """One node; what it submits is applied when the test says so.

    :ivar submitted: commands that wait to be applied, with their callbacks.
    :ivar barriers: reads that wait to be confirmed.
    """

    def setUp(self) -> None:
        self.store = Store()
        self.now_ms = 0
        self.now_seconds = 0.0
        self.submitted: list[tuple[Command, Callable[[Any], None]]] = []
        self.barriers: list[Callable[[RaftKVError | None], None]] = []
        self.due: list[Callable[[], object]] = []
        self.scheduler = scheduler.Scheduler(lambda: 0.0, soon=self.due.append, after_events=lambda call: call())
        self.lock_waiters = LockWaiters(
            store=lambda: self.store,
            submit=self.submit,
            barrier=self.barrier,
            last_entry_age=lambda: math.inf,
            seconds=lambda: self.now_seconds,
            scheduler=self.scheduler,
            patience_seconds=lambda: PATIENCE_SECONDS,
        )
        self.apply(lock(b"l", ttl_ms=60_000))

    def submit(self, commands: Sequence[Command], done: Callable[[Any], None], caller: Any) -> None:
        """Take a write."""
        (command,) = commands
        self.submitted.append((command, done))

    def barrier(self, consistency: Consistency, done: Callable[[RaftKVError | None], None]) -> None:
        """Take a read."""
        self.assertEqual(consistency, "linearizable")
        self.barriers.append(done)

    def apply(self, *commands: Command) -> list[Result]:
        """Apply an entry."""
        payload = pack_batch(self.now_ms, 0, commands)
        entry = Entry(index=self.store.applied_index + 1, term=1, kind=EntryKind.COMMANDS, payload=payload)
        results = self.store.apply(entry.index, entry.payload)
        self.lock_waiters.tickets_changed(self.store.take_changed_tickets())
        return results

    def commit(self) -> None:
        """Apply what was submitted, each in an entry of its own, and answer it."""
        submitted, self.submitted = self.submitted, []
        for command, done in submitted:
            done(self.apply(command))

    def reject(self, error: RaftKVError) -> None:
        """Answer what was submitted with an error."""
        submitted, self.submitted = self.submitted, []
        for _, done in submitted:
            done(error)

    def confirm(self, error: RaftKVError | None = None) -> None:
        """Let the reads through."""
        barriers, self.barriers = self.barriers, []
        for done in barriers:
            done(error)

    def acquire(self, command: Command) -> tuple[list[Any], Callable[[], None]]:
        """Ask for a lock; return the list that gets the answer, and what gives it up."""
        answers: list[Any] = []
        return answers, self.lock_waiters.acquire(command, answers.append)

    def waiting(self, command: Command | None = None) -> tuple[list[Any], Callable[[], None]]:
        """Ask, and wait in the queue."""
        answers, give_up = self.acquire(command or lock(b"l", ttl_ms=5_000, wait_ms=10_000))
        self.commit()
        self.assertEqual(answers, [])
        return answers, give_up

    def crowd(self) -> list[Any]:
        """Let 100 requests wait for a lock each, with ten steps in a turn; return the list that gets all answers."""
        self.patch(scheduler, "TURN_STEPS", 10)
        answers: list[Any] = []
        self.apply(*[lock(b"%d" % number, ttl_ms=60_000) for number in range(100)])
        for number in range(100):
            self.lock_waiters.acquire(lock(b"%d" % number, ttl_ms=5_000, wait_ms=10_000), answers.append)
        self.commit()
        return answers

    def assert_in_turns(self, event: Callable[[], object], results: list[Any]) -> None:
        """An event adds a result for each request of the crowd, but few in one turn."""
        self.scheduler.must_wait(scheduler.UNTIMED_STEPS)
        self.due.append(event)
        while self.due:
            before = len(results)
            self.due.pop()()
            self.assertLessEqual(len(results) - before, 20)
        self.assertEqual(len(results), 100)

    def test_crowd_times_out(self) -> None:
        """Waits that expire in one entry end in several turns."""
        answers = self.crowd()
        self.now_ms = 11_000
        self.assert_in_turns(lambda: self.apply(expire(1000)), answers)
        self.assertEqual({answer[0] for answer in answers}, {LOCK_HELD})

    def test_crowd_without_a_leader(self) -> None:
        """The removals of many tickets, their failures and their repeats take turns."""
        answers = self.crowd()
        self.now_seconds = 10 + PATIENCE_SECONDS
        self.assert_in_turns(self.lock_waiters.tick, self.submitted)
        self.assert_in_turns(lambda: self.reject(NoLeader()), answers)
        self.assert_in_turns(self.lock_waiters.tick, self.submitted)

    def test_crowd_at_a_stop(self) -> None:
        """The cancellations and their answers take turns."""
        answers = self.crowd()
        self.assert_in_turns(self.lock_waiters.refuse, self.submitted)
        self.assertFalse(self.lock_waiters.has_waiters)
        self.assert_in_turns(self.commit, answers)
        self.assertEqual({*map(type, answers)}, {ShuttingDown})

    def test_crowd_is_interrupted(self) -> None:
        """All requests fail in turns, also those whose grants wait for one."""
        answers = self.crowd()
        self.patch(self.lock_waiters, "_last_entry_age", lambda: 0.0)
        self.scheduler.add(lambda: None)
        self.apply(unlock(b"0"))
        self.assert_in_turns(lambda: self.lock_waiters.interrupt("the node stopped"), answers)
        self.assertEqual({*map(type, answers)}, {OutcomeUnknown})

    def test_crowd_of_grants(self) -> None:
        """The grants of one entry take turns, and one that is lost meanwhile is not reported."""
        answers = self.crowd()
        self.patch(self.lock_waiters, "_last_entry_age", lambda: 0.0)

        def hand_over() -> None:
            self.apply(*[unlock(b"%d" % number) for number in range(100)])
            self.apply(unlock(b"99"))

        self.assert_in_turns(hand_over, answers)
        self.assertEqual(sorted(answer[0] for answer in answers), [OK] * 99 + [LOCK_HELD])

    def test_grant_does_not_wait_after_its_check(self) -> None:
        """A confirmed grant is reported even in a long turn: it could be lost before the next one."""
        answers, _ = self.waiting()
        self.apply(unlock(b"l"))
        self.scheduler.add(lambda: None)
        self.confirm()
        self.assertEqual(answers, [(OK, 2, 2, 2)])

    def test_slow_confirmation(self) -> None:
        """A confirmation that took longer than the lease lasts is not reported: later entries may have ended it."""
        answers, _ = self.waiting()
        self.apply(unlock(b"l"))
        self.now_seconds, self.now_ms = 6.0, 6_000
        self.confirm()
        self.apply(expire(10))
        self.assertEqual(answers, [(LOCK_HELD, 0)])

    def test_client_gone_after_isolation(self) -> None:
        """TCP ends the connection to a node that is silent for long, also if the client waits at another node."""
        for sequence, (seconds, is_frozen, removals) in enumerate(((2, False, 1), (30, False, 0), (30, True, 0))):
            _, give_up = self.waiting(in_session(b"c", sequence, lock(b"l", ttl_ms=5_000, wait_ms=60_000)))
            self.lock_waiters.soft_state_changed(SimpleNamespace(leader="a" if is_frozen else None))
            for _ in range(seconds):
                self.now_seconds += 1
                if not is_frozen:
                    self.lock_waiters.tick()
            self.lock_waiters.soft_state_changed(SimpleNamespace(leader="a"))
            if not is_frozen:
                self.lock_waiters.tick()
            give_up()
            self.assertEqual(len(self.submitted), removals, (seconds, is_frozen))
            self.commit()
        self.lock_waiters.tick()
        _, give_up = self.waiting(in_session(b"c", 3, lock(b"l", ttl_ms=5_000, wait_ms=60_000)))
        give_up()
        self.assertEqual(len(self.submitted), 1)

    def test_at_once(self) -> None:
        """A free lock is answered as it comes, and so is a refusal."""
        for command, answer in (
            (lock(b"free", ttl_ms=5_000), (OK, 2, 2, 2)),
            (lock(b"l", ttl_ms=5_000), (LOCK_HELD, 1)),
            (lock(b"m", lease=77), (LEASE_NOT_FOUND, 77)),
            (fenced(b"l", 9, lock(b"m", ttl_ms=5_000)), (LOCK_NOT_HELD, 1)),
        ):
            answers, _ = self.acquire(command)
            self.commit()
            self.assertEqual(answers, [answer])

    def test_wrong_sequence_number(self) -> None:
        """A request with a number that its client has used before, or that is too old, gets that status."""
        self.apply(in_session(b"c", SESSION_WINDOW, put(b"k", b"")))
        for sequence, status in ((SESSION_WINDOW, SEQUENCE_REUSED), (0, SEQUENCE_TOO_OLD)):
            answers, _ = self.acquire(in_session(b"c", sequence, lock(b"l", ttl_ms=5_000, wait_ms=10_000)))
            self.commit()
            self.assertEqual(answers, [(status,)])

    def test_error_of_the_write(self) -> None:
        """An error of the write is passed on unchanged."""
        answers, _ = self.acquire(lock(b"l", ttl_ms=5_000, wait_ms=10_000))
        self.reject(OutcomeUnknown())
        self.assertIsInstance(answers[0], OutcomeUnknown)

    def test_node_that_lags_behind(self) -> None:
        """A missing place in the queue means nothing until its entry has been applied."""
        answers, _ = self.acquire(lock(b"l", ttl_ms=5_000, wait_ms=10_000))
        ((command, done),) = self.submitted
        done([(OK, 0, 0, 2)])  # the leader has applied it, we have not
        self.assertEqual((answers, self.barriers), ([], []))
        self.apply(command)
        self.apply(unlock(b"l", token=1))
        self.confirm()
        self.assertEqual(answers, [(OK, 2, 2, 2)])

    def test_confirmed_before_it_is_told(self) -> None:
        """The lock is reported as acquired only if the leader confirms that it is still held (B62)."""
        answers, _ = self.waiting()
        self.apply(unlock(b"l"))
        self.assertEqual(answers, [])
        self.apply(revoke(2))
        self.confirm()
        self.assertEqual(answers, [(LOCK_HELD, 0)])

    def test_asked_once_at_a_time(self) -> None:
        """One question to the leader at a time, and another one after a tick where that failed."""
        answers, _ = self.waiting()
        self.apply(unlock(b"l"))
        for _ in range(3):
            self.lock_waiters.tick()
            self.assertEqual(len(self.barriers), 1)
        self.confirm(NoLeader())
        self.assertEqual(self.barriers, [])
        self.lock_waiters.tick()
        self.confirm()
        self.assertEqual(answers, [(OK, 2, 2, 2)])

    def test_two_with_one_lease(self) -> None:
        """Two requests with one lease have one place: it is kept until both have gone, and both are answered."""
        self.apply(grant(60_000))
        command = lock(b"l", lease=2, wait_ms=10_000)
        (first, leave), (second, _) = self.waiting(command), self.waiting(command)
        self.assertEqual(self.store.ticket_count, 2)
        leave()
        self.assertEqual(self.submitted, [])
        third, _ = self.waiting(command)
        self.apply(unlock(b"l"))
        self.confirm()
        self.assertEqual((first, second, third), ([], [(OK, 2, 2, 3)], [(OK, 2, 2, 3)]))

    def test_place_that_another_waits_for(self) -> None:
        """A client that does not wait gets an error at once, although its lease has a place in the queue."""
        self.apply(grant(60_000))
        self.waiting(lock(b"l", lease=2, wait_ms=10_000))
        answers, _ = self.acquire(lock(b"l", lease=2))
        self.commit()
        self.assertEqual(answers, [(LOCK_HELD, 1)])

    def test_giving_up(self) -> None:
        """A cancelled request is removed from the queue once, by its ticket, and gets no response."""
        answers, give_up = self.waiting()
        give_up()
        give_up()
        self.assertEqual([command for command, _ in self.submitted], [unlock(b"l", ticket=2)])
        self.commit()
        self.apply(unlock(b"l"))
        self.confirm()
        self.assertEqual((answers, self.store.ticket_count), ([], 0))

    def test_giving_up_without_a_leader(self) -> None:
        """It is tried again until it is done."""
        _, give_up = self.waiting()
        give_up()
        for _ in range(3):
            self.reject(NoLeader())
            self.assertEqual(self.submitted, [])
            self.lock_waiters.tick()
        self.commit()
        self.assertEqual(self.store.ticket_count, 1)
        self.lock_waiters.tick()
        self.assertEqual(self.submitted, [])

    def test_giving_up_what_has_ended(self) -> None:
        """There is nothing to give up if the wait has ended meanwhile."""
        _, give_up = self.waiting()
        give_up()
        self.reject(NoLeader())
        self.now_ms = 10_000
        self.apply(expire(9))
        self.lock_waiters.tick()
        self.assertEqual(self.submitted, [])

    def test_giving_up_too_late(self) -> None:
        """Once the answer was given it is too late."""
        answers, give_up = self.waiting()
        self.apply(unlock(b"l"))
        self.confirm()
        give_up()
        self.assertEqual((len(answers), self.submitted), (1, []))

    def shared_requests(self) -> list[Command]:
        """Return requests whose ticket the client can reach through another node."""
        ((_, lease),) = self.apply(grant(60_000))
        return [lock(b"l", lease=lease, wait_ms=10_000), in_session(b"c", 1, lock(b"l", ttl_ms=5_000, wait_ms=10_000))]

    def test_late_cancellation_keeps_the_lock(self) -> None:
        """A cancellation that is applied after the lock was acquired does not release it, if another node may have
        reported it."""
        for command in self.shared_requests():
            _, give_up = self.waiting(command)
            give_up()
            self.apply(unlock(b"l"))
            held = self.store.lock(b"l")
            for _ in range(2):
                self.commit()
                self.confirm()
                self.lock_waiters.tick()
            self.assertIsNotNone(held)
            self.assertEqual((self.store.lock(b"l"), self.submitted, self.barriers), (held, [], []))

    def test_late_cancellation_of_a_private_request(self) -> None:
        """Without a session and a lease, only this node could report the lock, so it is released."""
        _, give_up = self.waiting()
        give_up()
        self.apply(unlock(b"l"))
        self.commit()
        self.assertIsNone(self.store.lock(b"l"))

    def test_cancellation_after_a_change_of_holder(self) -> None:
        """A request that still waits leaves the queue, although the lock has changed hands meanwhile."""
        for command in self.shared_requests():
            self.apply(lock(b"l", ttl_ms=60_000, wait_ms=10_000))
            _, give_up = self.waiting(command)
            give_up()
            self.apply(unlock(b"l"))
            self.commit()
            self.commit()
            self.assertEqual(self.store.ticket_count, 1)

    def test_cancellation_on_a_node_that_lags(self) -> None:
        """A node that has not applied the request yet catches up before it cancels it."""
        _, give_up = self.acquire(self.shared_requests()[0])
        give_up()
        command, done = self.submitted.pop()
        done([(OK, 0, 2, 3)])
        self.assertEqual(self.submitted, [])
        self.apply(command)
        self.confirm()
        self.commit()
        self.assertEqual(self.store.ticket_count, 1)

    def test_cancelled_repeat_keeps_the_lock(self) -> None:
        """A client that holds a lock, asks again with its lease and disconnects, still holds it."""
        self.apply(grant(60_000), lock(b"m", lease=2))
        _, give_up = self.acquire(lock(b"m", lease=2))
        give_up()
        self.commit()
        self.commit()
        self.assertIsNotNone(self.store.lock(b"m"))

    def test_retried_cancellation_spares_a_repeat(self) -> None:
        """A cancellation is not retried after the client has repeated its request on this node."""
        command = self.shared_requests()[0]
        _, give_up = self.waiting(command)
        give_up()
        self.reject(NoLeader())
        self.waiting(command)
        self.lock_waiters.tick()
        self.assertEqual(self.submitted, [])

    def test_timeout_after_the_lock_was_acquired(self) -> None:
        """A wait that times out does not report that the lock was not acquired, if its lease holds it."""
        answers, _ = self.waiting(self.shared_requests()[0])
        self.now_seconds = 10 + PATIENCE_SECONDS
        self.lock_waiters.tick()
        self.apply(unlock(b"l"))
        self.commit()
        self.assertEqual((answers[0].outcome, self.store.ticket_count), ("unknown", 1))

    def test_own_clock(self) -> None:
        """A wait is ended some seconds after its deadline, regardless of the cluster's time."""
        answers, _ = self.waiting()
        self.now_seconds = 10 + PATIENCE_SECONDS - 0.1
        self.lock_waiters.tick()
        self.assertEqual(self.submitted, [])
        self.now_seconds += 0.1
        self.lock_waiters.tick()
        self.commit()
        self.assertEqual(answers, [(LOCK_HELD, 1)])

    def test_own_clock_without_a_leader(self) -> None:
        """If that fails too, the outcome is unknown."""
        answers, _ = self.waiting()
        self.now_seconds = 10 + PATIENCE_SECONDS
        self.lock_waiters.tick()
        self.reject(NoLeader())
        (error,) = answers
        self.assertIsInstance(error, RequestTimeout)
        self.assertEqual(error.outcome, "unknown")

    def test_restored(self) -> None:
        """A restored state that has the answer gives it; one that has lost the place does too."""
        (first, _), (second, _) = self.waiting(), self.waiting()
        other = Store()
        commands = (lock(b"l", ttl_ms=60_000), *[lock(b"l", ttl_ms=5_000, wait_ms=10_000)] * 2)
        other.apply(9, pack_batch(0, 0, (*commands, unlock(b"l", ticket=2), unlock(b"l"))))
        self.store = other
        self.lock_waiters.restored(9)
        self.confirm()
        self.assertEqual((first, second), ([(LOCK_HELD, 2)], [(OK, 2, 3, 3)]))

    def test_interrupted(self) -> None:
        """If this node cannot learn the results, all requests fail with an unknown outcome."""
        answers, give_up = self.waiting()
        self.lock_waiters.interrupt("the node was removed")
        (error,) = answers
        self.assertIsInstance(error, OutcomeUnknown)
        self.assertIn("removed", str(error))
        give_up()
        self.assertEqual(self.submitted, [])

    def test_stopping(self) -> None:
        """A request fails after its cancellation is applied; if it cannot be cancelled, its outcome is unknown."""
        (first, _), (second, _) = self.waiting(), self.waiting()
        self.lock_waiters.refuse()
        self.assertEqual([command[0] for command, _ in self.submitted], [UNLOCK, UNLOCK])
        self.submitted, rest = self.submitted[:1], self.submitted[1:]
        self.commit()
        self.submitted = rest
        self.reject(NoLeader())
        self.assertIsInstance(first[0], ShuttingDown)
        self.assertIsInstance(second[0], OutcomeUnknown)
        late, _ = self.acquire(lock(b"l", ttl_ms=5_000))
        self.assertIsInstance(late[0], ShuttingDown)

    def test_stopping_between_question_and_place(self) -> None:
        """A ticket that is granted after the node stopped accepting requests is cancelled; in a session it is kept."""
        first, _ = self.acquire(lock(b"l", ttl_ms=5_000, wait_ms=10_000))
        second, _ = self.acquire(in_session(b"c", 1, lock(b"l", ttl_ms=5_000, wait_ms=10_000)))
        self.lock_waiters.refuse()
        self.commit()
        self.commit()
        self.assertIsInstance(first[0], ShuttingDown)
        self.assertIsInstance(second[0], OutcomeUnknown)
        self.assertEqual(self.store.ticket_count, 2)

    def test_nothing_is_kept_of_what_is_over(self) -> None:
        """However many have waited for however long, what is over takes no memory."""
        for _ in range(500):
            _, give_up = self.waiting(lock(b"l", ttl_ms=5_000, wait_ms=3_600_000))
            give_up()
            self.commit()
        self.assertLess(len(self.lock_waiters._deadlines), 100)
        self.assertEqual((self.lock_waiters._waiting, self.lock_waiters._leaving), ({}, {}))
        self.assertEqual(self.store.take_changed_tickets(), [])

    def test_receiver_that_fails(self) -> None:
        """One caller's mistake is not that of the others."""

        def broken(outcome: object) -> None:
            raise KeyError(outcome)

        self.lock_waiters.acquire(lock(b"l", ttl_ms=5_000, wait_ms=10_000), broken)
        answers, _ = self.waiting()
        self.apply(unlock(b"l", token=1))
        self.confirm()
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        self.apply(unlock(b"l"))
        self.confirm()
        self.assertEqual(answers, [(OK, 3, 3, 3)])


class LockTestCase(TrioTestCase):
    """Three nodes, in virtual time."""

    def setUp(self) -> None:
        super().setUp()
        self.leader = self.stabilize()
        self.others = [name for name in NAMES if name != self.leader]

    def acquire(self, name: str, command: Command) -> tuple[list[Any], Callable[[], None]]:
        """Ask a node for a lock."""
        answers: list[Any] = []
        give_up: list[Callable[[], None]] = []
        self.run_in(name, lambda: give_up.append(self.replica(name).acquire(command, answers.append)))
        return answers, lambda: self.run_in(name, give_up[0])

    def until(self, condition: Callable[[], Any], limit_seconds: float = 20) -> None:
        """Let time pass until something holds."""
        self.assertTrue(self.cluster.clock.run_while(lambda: not condition(), limit_seconds=limit_seconds), "in vain")

    def hold(self, ttl_ms: int = 3_600_000) -> int:
        """Acquire the lock for another client; return its token."""
        answers, _ = self.acquire(self.leader, lock(b"l", ttl_ms=ttl_ms))
        self.until(lambda: answers)
        token: int = answers[0][1]
        return token


class HandOverTests(LockTestCase):
    """Whether a hand-over takes a read round."""

    settings = replace(TrioTestCase.settings, step_keys=2, step_seconds=0.3)

    def wait_at(self, name: str, *, ttl_ms: int = 60_000, lease: int = 0) -> list[Any]:
        """Join the queue."""
        answers, _ = self.acquire(name, lock(b"l", lease=lease, ttl_ms=0 if lease else ttl_ms, wait_ms=60_000))
        self.run_for(0.1)
        return answers

    def rounds(self, name: str) -> float:
        """Return how many read rounds a node has asked for."""
        return self.replica(name).counters()["read_rounds"]

    def release_and_freeze(self) -> Callable[[], None]:
        """Freeze the leader while the acknowledgements of a release reach it; return what lets it continue."""
        self.write(self.leader, unlock(b"l"))
        return self.freeze_after_proposal(self.leader)

    def take_over(self, name: str) -> int:
        """Release the lock by force and acquire it; return the token."""
        self.write(name, unlock(b"l", ticket=2))
        answers, _ = self.acquire(name, lock(b"l", ttl_ms=50_000))
        self.until(lambda: answers)
        token: int = answers[0][1]
        return token

    def test_rounds(self) -> None:
        """Ten waiters at the leader get the lock without a read round; one at a follower takes a round."""
        token, names = self.hold(), [*[self.leader] * 10, self.others[0]]
        waiters = [self.wait_at(name, ttl_ms=60_000 + number) for number, name in enumerate(names)]
        before = [self.rounds(name) for name in names[-2:]]
        for answers in waiters:
            self.write(self.others[1], unlock(b"l", token=token))
            self.until(answers.copy)
            status, token, _, _ = answers[0]
            self.assertEqual(status, OK)
        self.assertEqual([self.rounds(name) for name in names[-2:]], [before[0], before[1] + 1])

    def test_paused_leader(self) -> None:
        """A leader that was paused, and knows of no successor, does not report a lock that another client has (B62)."""
        self.hold()
        answers, resume = self.wait_at(self.leader), self.release_and_freeze()
        self.cluster.network.partition([self.leader], self.others)
        self.until(lambda: self.cluster.leader() in self.others)
        token = self.take_over(self.others[0])
        resume()
        self.run_for(0.3)
        self.assertEqual((self.replica(self.leader).state().ticket_count, answers), (1, []))
        self.cluster.network.heal()
        self.until(lambda: answers)
        self.assertEqual(answers, [(LOCK_HELD, token)])

    def test_deposed_leader(self) -> None:
        """A node that has lost its leadership before it applies its hand-over asks its successor."""
        self.hold()
        answers, state_machine = self.wait_at(self.leader), self.replica(self.leader).state_machine
        state_machine.throttle = lambda: 0.01
        self.write(self.leader, put(b"k", b"the last entry that is applied at once"))
        self.run_for(0.05)
        began = self.cluster.clock.seconds()
        self.write(self.leader, unlock(b"l"))
        self.run_for(0.05)
        self.cluster.transfer_leadership(self.others[0])
        self.until(lambda: self.cluster.leader() == self.others[0])
        token = self.take_over(self.others[0])
        state_machine.throttle = None
        self.until(lambda: answers)
        self.assertLess(self.cluster.clock.seconds() - began, MAX_GRANT_AGE_SECONDS)
        self.assertEqual(answers, [(LOCK_HELD, token)])

    def test_lease_ends_in_a_pause(self) -> None:
        """A lease that ends during a short pause of the leader takes a round."""
        self.hold()
        granted = self.write(self.leader, grant(1000))
        self.run_for(0.6)
        answers, resume = self.wait_at(self.leader, lease=granted[0][0][1]), self.release_and_freeze()
        before = self.rounds(self.leader)
        self.run_for(0.3)
        resume()
        self.until(lambda: answers)
        self.assertGreater(self.rounds(self.leader), before)

    def test_long_command(self) -> None:
        """After a hand-over has waited for a long command, the entries that follow it count, too."""
        self.hold()
        answers = self.wait_at(self.leader)
        self.write(self.leader, transaction([], [put(b"%d" % number, b"") for number in range(12)]))
        self.write(self.leader, delete_range(b"", b""))
        self.run_for(0.1)
        self.write(self.leader, unlock(b"l"))
        self.run_for(0.1)
        token = self.take_over(self.leader)
        self.until(lambda: answers)
        self.assertEqual(answers, [(LOCK_HELD, token)])

    def test_changed_accounts(self) -> None:
        """A hand-over after a change of the accounts takes a round, so that it cannot overtake a check of rights."""
        self.cluster.starts_empty = False  # switches off the reference store, which has no accounts
        self.hold()
        answers, before = self.wait_at(self.leader), self.rounds(self.leader)
        self.write(self.leader, set_role("app"))
        self.write(self.leader, unlock(b"l"))
        self.until(lambda: answers)
        self.assertEqual((answers[0][0], self.rounds(self.leader)), (OK, before + 1))


class TrioTests(LockTestCase):
    """Waits under faults."""

    def test_waits_on_each_node(self) -> None:
        """Whichever node one waits on, the lock comes in the order in which it was asked for (B62)."""
        held = self.hold()
        order: list[str] = []
        tokens = []
        for number, name in enumerate((*self.others, self.leader)):
            answers, _ = self.acquire(name, lock(b"l", ttl_ms=60_000 + number, wait_ms=60_000))
            tokens.append((name, answers))
            self.run_for(0.3)
        for name, answers in tokens:
            self.write(self.others[0], unlock(b"l", token=held))
            self.until(lambda answers=answers: answers)  # type: ignore[misc]
            held = answers[0][1]
            order.append(name)
            self.run_for(0.3)
        self.assertEqual(order, [*self.others, self.leader])
        found = [answers[0][1] for _, answers in tokens]
        self.assertEqual((found, len(set(found))), (sorted(found), 3))

    @marks.long
    def test_leader_dies_during_the_wait(self) -> None:
        """A wait on another node survives the end of the leader, and ends when the lock is free."""
        self.hold(ttl_ms=10_000)
        answers, _ = self.acquire(self.others[0], lock(b"l", ttl_ms=60_000, wait_ms=60_000))
        self.run_for(1)
        self.cluster.crash(self.leader, power_loss=True)
        self.stabilize()
        self.run_for(4)
        self.assertEqual(answers, [])
        self.until(lambda: answers)
        self.assertEqual(answers[0][0], OK)
        self.cluster.start(self.leader)
        self.stabilize()
        self.assertEqual(self.replica(self.leader).identity.node_id, self.leader)

    @marks.long
    def test_node_that_is_cut_off(self) -> None:
        """Requests on a disconnected node end, and their tickets expire by cluster time."""
        self.hold()
        cut_off = self.others[0]
        answers, _ = self.acquire(cut_off, lock(b"l", ttl_ms=60_000, wait_ms=5_000))
        self.run_for(1)
        self.cluster.network.partition([cut_off], [name for name in NAMES if name != cut_off])
        self.until(lambda: answers, limit_seconds=60)
        self.assertIsInstance(answers[0], RequestTimeout)
        self.assertEqual(answers[0].outcome, "unknown")
        self.assertEqual(self.replica(self.leader).state().lock(b"l").waiting, 0)  # type: ignore[union-attr]

    def test_giving_up_on_a_follower(self) -> None:
        """A client that disconnects gives up its place, on any node."""
        self.hold()
        _, give_up = self.acquire(self.others[0], lock(b"l", ttl_ms=60_000, wait_ms=60_000))
        self.until(lambda: self.replica(self.leader).state().ticket_count == 2)
        give_up()
        self.until(lambda: self.replica(self.leader).state().ticket_count == 1)

    @marks.long
    def test_repeat_on_another_node(self) -> None:
        """A node that was cut off does not release the lock that its client has acquired through another node."""
        token, away = self.hold(), self.others[0]
        granted = self.write(self.leader, grant(3_600_000))
        self.until(lambda: granted)
        command = lock(b"l", lease=granted[0][0][1], wait_ms=2_000)
        first, _ = self.acquire(away, in_session(b"c", 1, command))
        self.run_for(0.5)
        self.cluster.network.partition([away], [self.leader, self.others[1]])
        second, _ = self.acquire(self.leader, in_session(b"c", 2, command))
        self.write(self.leader, unlock(b"l", token=token))
        self.until(lambda: first and second)
        self.cluster.network.heal()
        self.run_for(5)
        holder = self.replica(self.leader).state().lock(b"l")
        self.assertEqual((first[0].outcome, holder and holder.token), ("unknown", second[0][1]))

    def test_holder_that_was_paused(self) -> None:
        """A client that was paused past its lease cannot write with its token, through any node (B62)."""
        token = self.hold(ttl_ms=2_000)
        answers, _ = self.acquire(self.others[1], lock(b"l", ttl_ms=60_000, wait_ms=60_000))
        self.until(lambda: answers)
        for name in NAMES:
            late = self.write(name, fenced(b"l", token, put(b"guarded", name.encode())))
            self.until(lambda late=late: late)  # type: ignore[misc]
            self.assertEqual(late[0][0], (LOCK_NOT_HELD, answers[0][1]))
        self.assertIsNone(self.read(self.others[0], b"guarded"))

    def test_stopping_node(self) -> None:
        """A node that stops gives up the places of those who wait on it before it goes."""
        self.hold()
        answers, _ = self.acquire(self.others[0], lock(b"l", ttl_ms=60_000, wait_ms=60_000))
        self.run_for(1)
        self.cluster.stop(self.others[0])
        self.until(lambda: answers)
        self.assertIsInstance(answers[0], ShuttingDown)
        self.until(lambda: self.replica(self.leader).state().ticket_count == 1)
