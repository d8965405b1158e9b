"""Pending reads: each waits until the local state is recent enough, which ReadIndex (thesis 6.4) or a lease confirms.

All reads of one turn share one request to the core, and requests share rounds of heartbeats. Reads that accept a lease
have a request of their own. Stale reads do not wait if the state is known to be recent enough. Nothing is read here:
the caller reads the state machine in its callback.

No read sees a state older than one that this node has reported, see ``docs/decisions/reported-state.md``.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from math import inf
from typing import Final

from twisted.logger import Logger

from raftkv.config import Limits
from raftkv.errors import NoLeader, Overloaded, RaftKVError, RequestTimeout, ShuttingDown, StateBehind
from raftkv.interfaces import Consistency, Position
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.raft.disk_condition import Memory
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import ReadState, SoftState
from raftkv.server.state.state_machine import StateMachine
from raftkv.transport.scheduler import Scheduler

_KEEP_FRESH_SECONDS: Final = 10.0  # how long the age is kept up to date after a stale read, since more usually follow

Done = Callable[[RaftKVError | None], None]


class StateAge:
    """The age of the local state: how long ago it was known to contain all committed entries.

    A confirmed read index proves this: once it is applied, the state contains everything that was committed when the
    index was requested. So the bound needs neither the clock of another node nor an assumption about the network delay.

    :param steady_seconds: the monotonic clock that leases use, too.
    :param drift_bound: maximum error of its rate; measured times are extended by it.
    """

    def __init__(self, *, steady_seconds: Callable[[], float], drift_bound: float) -> None:
        self._steady_seconds = steady_seconds
        self._drift_bound = drift_bound
        self._complete_as_of: float | None = None

    def now(self) -> float:
        """Return the current time, to be passed to :meth:`confirmed` when the request is answered."""
        return self._steady_seconds()

    def confirmed(self, asked: float) -> None:
        """The state contains everything that was committed at the time ``asked``."""
        if self._complete_as_of is None or asked > self._complete_as_of:
            self._complete_as_of = asked

    def age(self) -> float | None:
        """Return the maximum age in seconds; ``None`` if it was not confirmed since the start."""
        if self._complete_as_of is None:
            return None
        return (self._steady_seconds() - self._complete_as_of) / (1 - self._drift_bound)


@dataclass(slots=True, eq=False)
class _Read:
    done: Done
    arrived: float
    may_lease: bool
    answered: bool = False


@dataclass(slots=True)
class _Asked:
    """A read index request, and then the wait until its index is applied.

    :ivar asked_steady: time of the request on the clock of leases: the index covers everything that was committed then.
    :ivar context: number of the request; -1 if the leader was not asked.
    """

    reads: list[_Read]
    asked: float
    asked_steady: float = -inf
    context: int = -1


class Reads:
    """The pending reads of one node.

    :param node: confirms the read index, as leader or through the leader.
    :param state_machine: reports when an index has been applied.
    :param seconds: the monotonic clock for time-outs.
    :param scheduler: spreads the callbacks of many reads over several turns.
    :param state_age: tracks the age of the state.
    :param wake: requests a turn of the driver.
    :param full_disk_wait_seconds: how long a read waits for missing entries while the disk of this node is full.
    :param first_context: a random number for each start of the process, so that a response to a request of the previous
        process is not taken for one of this process.
    :param no_leader: returns the error for reads that did not find a leader in time.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        state_machine: StateMachine,
        seconds: Callable[[], float],
        scheduler: Scheduler,
        state_age: StateAge,
        wake: Callable[[], None],
        limits: Limits,
        full_disk_wait_seconds: float,
        first_context: int,
        no_leader: Callable[[], NoLeader],
    ) -> None:
        self._node = node
        self._state_machine = state_machine
        self._seconds = seconds
        self._scheduler = scheduler
        self._warnings = RateLimitedLog(Logger(), seconds)
        self._state_age = state_age
        self._wake = wake
        self._limits = limits
        self._full_disk_wait_seconds = full_disk_wait_seconds
        self._no_leader = no_leader
        self._arrived: list[_Read] = []
        self._asked: dict[int, _Asked] = {}
        self._applying: dict[int, _Asked] = {}  # by the index that they wait for
        self._postponed: deque[tuple[_Read, RaftKVError | None]] = deque()  # each has a step in the scheduler
        self._next_context = first_context
        self._reported = Position()  # which the state may not have reached
        # While it is unknown what was reported before this start: the first request whose index covers it.
        self._covering_context: int | None = first_context
        self._leader_lost_at: float | None = seconds()
        self._pending = 0
        self._refusing = False
        self._stale_read_came = False
        self._keep_fresh_until = 0.0
        self._refresh_due = False
        self.barriers = 0
        self.rounds_asked = 0
        self.served_by_lease = 0
        self.served_stale = 0

    def counters(self) -> dict[str, float]:
        """Return counters for the metrics."""
        return {
            "read_barriers": self.barriers,
            "read_rounds": self.rounds_asked,
            "lease_reads": self.served_by_lease,
            "stale_reads": self.served_stale,
        }

    def barrier(self, consistency: Consistency, done: Done, *, max_stale_seconds: float | None = None) -> None:
        """Wait until a read can be served; see :meth:`raftkv.interfaces.IKeyValue.barrier`."""
        self.barriers += 1
        is_unbounded = consistency == "stale" and max_stale_seconds is None
        state_machine, reported_index = self._state_machine, self._reported.applied_index
        is_local = False  # whether the read needs no leader
        if consistency == "stale":
            self._stale_read_came = True
            is_young = max_stale_seconds is None or self._is_fresher_than(max_stale_seconds)
            is_local = is_young and (self._covering_context is None or self._leads_by_lease())
        if self._refusing:
            done(ShuttingDown())
        elif is_local and state_machine.is_readable and state_machine.store.applied_index >= reported_index:
            self.served_stale += 1
            done(None)
        elif is_unbounded and state_machine.is_restoring:
            done(NoLeader())
        elif consistency == "lease" and self._leads_by_lease():
            self.served_by_lease += 1
            done(None)
        elif self._pending >= self._limits.max_pending_writes:
            limit = self._limits.max_pending_writes
            reason = f"{self._pending} reads are pending; the limit is {limit} (limits.maxPendingWrites)"
            done(self._warnings.limit_reached("limits.maxPendingWrites", Overloaded(reason)))
        elif is_local:
            # It waits for a reported entry, or for a long one that changes leases, and proves nothing about the age.
            self._pending += 1
            self.served_stale += 1
            now = self._seconds()
            self._serve(_Asked([_Read(done, now, may_lease=True)], now), reported_index)
        else:
            self._pending += 1
            self._arrived.append(_Read(done, self._seconds(), may_lease=consistency != "linearizable"))
            self._wake()

    def staleness(self) -> float | None:
        """Return the maximum age of the state; see :meth:`raftkv.interfaces.IKeyValue.staleness`."""
        return 0.0 if self._leads_by_lease() else self._state_age.age()

    def position(self) -> Position:
        """Return the latest reported state; see :meth:`raftkv.interfaces.IKeyValue.position`."""
        store = self._state_machine.store
        if self._reported.applied_index > store.applied_index:
            return self._reported
        # Within a long entry, the revision is ahead of the index.
        return Position(store.applied_index, self._node.current_term, 0 if store.is_applying else store.revision)

    def reported(self, position: Position) -> None:
        """Note that a client gets a result from the leader's state."""
        if position > self._reported:
            self._reported = position
            if position.applied_index > self._node.commit_index:
                self._wake()

    def leaderless_seconds(self) -> float:
        """Return for how long this node has known no leader."""
        return 0.0 if self._leader_lost_at is None else self._seconds() - self._leader_lost_at

    def _leads_by_lease(self) -> bool:
        """Return whether a lease proves that the local state is the newest at this moment."""
        # Read the clock now, just before the read is served: after a pause of the process the lease has expired (B30).
        index = self._node.lease_index(self._state_age.now())
        state_machine = self._state_machine
        if state_machine.awaits_history:
            return False
        return index is not None and not state_machine.is_restoring and state_machine.store.applied_index >= index

    def _is_fresher_than(self, max_stale_seconds: float) -> bool:
        age = self.staleness()
        return age is not None and age <= max_stale_seconds and self._state_machine.store.is_readable

    # -- the driver's turn ---------------------------------------------------------------------------------------

    def gather(self) -> None:
        """Request one read index for all reads that arrived in this turn, and one for those that accept a lease."""
        if self._reported.applied_index > self._node.commit_index:
            self._node.learn_commit(self._reported.applied_index, self._reported.term)
        if not (self._arrived or self._refresh_due) or self._node.leader is None:
            return
        if self._arrived:
            gathered, self._arrived = self._arrived, []
            self._ask([read for read in gathered if not read.may_lease], lease=False)
            self._ask([read for read in gathered if read.may_lease], lease=True)
        if self._refresh_due and not self._asked:
            self._ask([], lease=True, is_refresh=True)
        self._refresh_due = False

    def _ask(self, reads: list[_Read], *, lease: bool, is_refresh: bool = False) -> None:
        if not reads and not is_refresh:
            return
        context, self._next_context = self._next_context, self._next_context + 1
        self._asked[context] = _Asked(reads, self._seconds(), self._state_age.now(), context)
        self.rounds_asked += 1
        self._node.read_index(context, lease=lease)

    def resolved(self, states: tuple[ReadState, ...]) -> None:
        """The core has answered some requests."""
        for state in states:
            asked = self._asked.pop(state.context, None)
            if asked is None:
                continue
            if state.index is None:
                self._arrived.extend(asked.reads)
            else:
                self._serve(asked, state.index)
        # Failed requests are repeated at the next tick or change of leader, not in a loop.

    def _serve(self, asked: _Asked, index: int) -> None:
        waiting = self._applying.get(index)
        if waiting is not None:
            waiting.reads.extend(asked.reads)
            waiting.asked_steady = max(waiting.asked_steady, asked.asked_steady)
            waiting.context = max(waiting.context, asked.context)
            return
        # One entry for each index: while a snapshot is restored, reads arrive and time out for minutes.
        self._applying[index] = asked
        self._state_machine.when_applied(index, partial(self._applied, index))

    def _applied(self, index: int) -> None:
        waiting = self._applying.pop(index, None)
        if waiting is None:
            return
        if waiting.asked_steady > -inf:
            self._state_age.confirmed(waiting.asked_steady)
        if self._covering_context is not None and waiting.context >= self._covering_context:
            self._covering_context = None
        self._answer_in_turns(waiting.reads, None)

    def soft_state_changed(self, state: SoftState) -> None:
        """Repeat the pending requests with the new leader."""
        if state.leader is not None:
            self._leader_lost_at = None
        elif self._leader_lost_at is None:
            self._leader_lost_at = self._seconds()
        for context in list(self._asked):
            self._arrived.extend(self._asked.pop(context).reads)
        if self._arrived:
            self._wake()

    def tick(self) -> None:
        """Fail the reads whose time is over. The core repeats unanswered requests."""
        now = self._seconds()
        self._expire(now)
        self._keep_fresh(now)
        if self._arrived or self._refresh_due:
            self._wake()

    def _keep_fresh(self, now: float) -> None:
        """While there are stale reads, confirm the age of the state once a tick: responses report it, and requests may
        limit it. Likewise cover a result without a position, before the leader may be lost.
        """
        if self._stale_read_came:
            self._stale_read_came = False
            self._keep_fresh_until = now + _KEEP_FRESH_SECONDS
        is_uncovered = self._covering_context is not None and not self._applying
        is_ageing = now < self._keep_fresh_until and not self._leads_by_lease()
        self._refresh_due = (is_uncovered or is_ageing) and not self._asked

    def _expire(self, now: float) -> None:
        limits = self._limits
        message = (
            f"the read was not confirmed within {limits.request_timeout_seconds:g} seconds (limits.requestTimeout)"
        )
        is_leaderless = self._node.leader is None
        expired: list[tuple[_Read, RaftKVError]] = []

        def remaining(reads: list[_Read], *, needs_leader: bool = False, is_spared: bool = False) -> list[_Read]:
            kept = []
            for read in reads:
                if now - read.arrived >= limits.request_timeout_seconds:
                    expired.append((read, RequestTimeout(message, "not_applied")))
                elif is_spared and now - read.arrived >= self._full_disk_wait_seconds:
                    expired.append((read, StateBehind()))
                elif needs_leader and now - read.arrived >= limits.leader_wait_seconds:
                    expired.append((read, self._no_leader()))
                else:
                    kept.append(read)
            return kept

        self._arrived = remaining(self._arrived, needs_leader=is_leaderless)
        for context, asked in list(self._asked.items()):
            asked.reads = remaining(asked.reads)
            if now - asked.asked >= limits.request_timeout_seconds:
                self._asked.pop(context, None)
        for index, asked in self._applying.items():
            # The leader sends no entries to a full node, so this index may not arrive for a long time.
            is_full = self._node.disk_is_full or self._node.memory is Memory.EXHAUSTED
            is_spared = is_full and self._node.last_index < index
            needs_leader = is_leaderless and self._node.commit_index < index
            asked.reads = remaining(asked.reads, needs_leader=needs_leader, is_spared=is_spared)
        # Last, since a callback may start the next read of its connection.
        for read, error in expired:
            self._answer_in_turns([read], error)

    def _answer_in_turns(self, reads: list[_Read], error: RaftKVError | None) -> None:
        """Answer as many reads as this turn has time for, and postpone the others together."""
        for number, read in enumerate(reads):
            if self._scheduler.must_wait():
                self._postponed.extend(zip(reads[number:], repeat(error)))
                self._scheduler.add(self._answer_postponed, times=len(reads) - number)
                return
            self._answer(read, error)

    def _answer(self, read: _Read, error: RaftKVError | None) -> None:
        if read.answered:
            return
        read.answered = True
        self._pending -= 1
        try:
            read.done(error)
        except Exception:
            # A failing callback must not affect other callers.
            self._log.failure("the receiver of a read barrier failed")

    def _answer_postponed(self) -> None:
        """A later state is as good as the confirmed one, unless it is half changed or being replaced."""
        read, error = self._postponed.popleft()
        if error is None and not self._state_machine.is_readable:
            self._arrived.append(read)
            self._wake()
        else:
            self._answer(read, error)

    # -- stopping ------------------------------------------------------------------------------------------------

    def refuse(self, reason: type[RaftKVError] = ShuttingDown) -> None:
        """Accept no more reads, and fail the pending ones; clients can send them to another node.

        :param reason: the error for all of them.
        """
        self._refusing = True
        self.interrupt(reason)

    def interrupt(self, reason: type[RaftKVError]) -> None:
        """Fail all pending reads. Later ones are accepted."""
        # An older state may replace this one, whose revision may be wrong.
        self._reported = max(self._reported, Position(self._state_machine.store.applied_index))
        self._postponed = deque((read, error or reason()) for read, error in self._postponed)
        waiting = list(self._arrived)
        for asked in (*self._applying.values(), *self._asked.values()):
            waiting.extend(asked.reads)
        self._arrived, self._applying, self._asked = [], {}, {}
        for read in waiting:
            self._answer_in_turns([read], reason())
