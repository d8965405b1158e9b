"""Periodic cleanup that the leader proposes: idle sessions, large answers, leases, removed namespaces, old revisions.

The cleanup is a command in the log, so that all nodes remove the same data at the same index. Only the time of the
proposal is decided here, by cluster time. Each node frees the memory of removed revisions by itself.
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import ceil
from typing import Any, ClassVar

from twisted.logger import Logger

from raftkv.errors import RaftKVError
from raftkv.etcd import client_compaction
from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store
from raftkv.kvstore.account_commands import free_namespace
from raftkv.kvstore.commands import OK, compact, expire, expire_sessions, forget_answers
from raftkv.kvstore.history import WrongHistory
from raftkv.kvstore.leases import FEW_KEYS
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.ranges import NEXT_PAGE_SECONDS
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState
from raftkv.server.memory.delete_costs import key_bytes
from raftkv.server.memory.delete_memory import TIME_MARK, DeleteMemory
from raftkv.server.memory.due_leases import ends_out_of_turn, next_portion
from raftkv.server.requests.write_batches import EMPTY_REVISION

_ENDED_AT_ONCE = 1_000  # leases and waits for locks: a few milliseconds of work
_TIME_MARK_MS = 1_000  # while there are leases, the time is written to the log at least this often
_COMPACTION_LOOK_SECONDS = 1.0
_COMPACTION_SLACK = 16  # compaction waits until at least this fraction of the history can go
_UNDO_SECONDS = 300.0  # for how long the values that a revision has replaced are kept, whatever their size
_READING_FACTOR = 4  # the revision of a page is kept, unless the history exceeds this multiple of its limits
_REVISION_BYTES = 640  # of the ceiling, for each revision that it allows; about as in the default limits
_TIDIED_AT_ONCE = 2_000  # compacted revisions that are freed in a tick: a millisecond or two
_SESSIONS_DROPPED_AT_ONCE = 5_000  # about 20 ms on each node
_LOOKS_PER_TTL = 60  # so a session lasts at most 1/60 longer than its TTL
_MOST_ANSWER_BYTES = 64 * 1024 * 1024  # of large answers in all sessions, and at most these shares of the memory limit:
_ANSWER_SHARE = 1 / 16
_FULL_ANSWER_SHARE = 1 / 256
_ANSWERS_VISITED_AT_ONCE = 4_000  # about 20 ms on each node
_ANSWERS_PER_COMMAND = 4  # a command takes as long as visiting so many


class LeaderTask:
    """Proposes a command if necessary while this node leads, one at a time; called in the driver's turns.

    :param submit: accepts commands, like :meth:`raftkv.server.requests.proposals.Proposals.submit`.
    :cvar POSTPONED: the log message for a failed proposal; the next check repeats it.
    """

    _log = Logger()
    POSTPONED: ClassVar[str]

    def __init__(self, *, node: RaftNode, store: Callable[[], Store], submit: Callable[..., None]) -> None:
        self._node = node
        self._store = store
        self._submit = submit
        self._under_way = False

    @property
    def _may_propose(self) -> bool:
        return self._node.role is Role.LEADER and not self._under_way

    def _propose(self, command: Command, done: Callable[[Result], None]) -> None:
        """Propose a command; ``done`` is called with its result."""
        self._propose_all([command], done)

    def _propose_all(self, commands: Sequence[Command], done: Callable[[Result], None], **options: Any) -> None:
        """Propose commands as one write, with options for ``submit``; ``done`` is called with the first result."""

        def answered(outcome: Sequence[Result] | RaftKVError | Any) -> None:
            self._under_way = False
            if isinstance(outcome, RaftKVError):
                self._log.debug(self.POSTPONED, reason=outcome)
            else:
                done(outcome[0])

        self._under_way = True
        self._submit(commands, answered, **options)


class SessionExpiry(LeaderTask):
    """Ends idle sessions.

    :param session_ttl_seconds: returns how long a session is kept after its last write.
    """

    POSTPONED = "idle sessions are dropped later: {reason}"

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        submit: Callable[..., None],
        session_ttl_seconds: Callable[[], float],
        tick_interval_seconds: float,
    ) -> None:
        super().__init__(node=node, store=store, submit=submit)
        self._ttl_seconds = session_ttl_seconds
        self._tick_interval_seconds = tick_interval_seconds
        self._ticks = 0

    @property
    def _ticks_between_looks(self) -> int:
        return max(1, round(self._ttl_seconds() / _LOOKS_PER_TTL / self._tick_interval_seconds))

    def tick(self) -> None:
        """Check for idle sessions from time to time."""
        self._ticks += 1
        if self._ticks % self._ticks_between_looks == 0:
            self._look()

    def _look(self) -> None:
        if not self._may_propose:
            return
        store = self._store()
        ttl_ms = int(self._ttl_seconds() * 1000)
        before_ms = store.idle_sessions_before(store.cluster_time_ms - ttl_ms, _SESSIONS_DROPPED_AT_ONCE)
        if before_ms > 0:
            self._propose(expire_sessions(before_ms), self._expired)

    def _expired(self, result: Result) -> None:
        self._log.info("dropped {count} idle sessions", count=result[1])
        if result[1] >= _SESSIONS_DROPPED_AT_ONCE:
            self._look()


class AnswerCleanup(LeaderTask):
    """Bounds the large answers of all sessions.

    The namespace with the most of them loses some. Repeats come within seconds, so the first to go are the older
    answers of sessions that are large or idle.

    :param memory_limit_bytes: returns the limit of this node; 0 for none.
    """

    POSTPONED = "large answers are forgotten later: {reason}"

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        submit: Callable[..., None],
        memory_limit_bytes: Callable[[], int],
    ) -> None:
        super().__init__(node=node, store=store, submit=submit)
        self._memory_limit_bytes = memory_limit_bytes

    def tick(self) -> None:
        """Check the size of the answers."""
        store = self._store()
        if not (large_bytes := store.sessions.large_bytes) or not self._may_propose:
            return
        if large_bytes > (bound_bytes := self._bound_bytes()):
            # Choosing visits all sessions, so it frees more than the excess.
            self._propose_all(self._choose(store, large_bytes - bound_bytes * 7 / 8), lambda result: self.tick())

    def _bound_bytes(self) -> float:
        share = _FULL_ANSWER_SHARE if self._node.short_of_memory else _ANSWER_SHARE
        return min(share * self._memory_limit_bytes() or _MOST_ANSWER_BYTES, _MOST_ANSWER_BYTES)

    def _choose(self, store: Store, excess_bytes: float) -> list[Command]:
        holders, now_ms = store.sessions.with_large_answers(), store.cluster_time_ms
        sizes: Counter[bytes] = Counter()
        for _, session in holders:
            sizes[session.group] += session.large_bytes
        ((largest, _),) = sizes.most_common(1)
        holders = [holder for holder in holders if holder[1].group == largest]
        holders.sort(key=lambda holder: holder[1].large_bytes * (now_ms - holder[1].last_write_ms + 1000), reverse=True)
        commands, visited = [], 0
        for client_id, session in holders:
            commands.append(forget_answers(client_id, session.large_bytes // 2))
            excess_bytes -= session.large_bytes / 2
            visited += len(session.answers) + _ANSWERS_PER_COMMAND
            if excess_bytes <= 0 or visited >= _ANSWERS_VISITED_AT_ONCE:
                break
        return commands


class DeletingTask(LeaderTask):
    """A task that deletes keys or compacts the history.

    :param deletes: bounds the deleted records.
    """

    def __init__(
        self, *, node: RaftNode, store: Callable[[], Store], submit: Callable[..., None], deletes: DeleteMemory
    ) -> None:
        super().__init__(node=node, store=store, submit=submit)
        self._deletes = deletes


class LeaseExpiry(DeletingTask):
    """Ends expired leases and waits for locks.

    The command does not name them: each node decides that by cluster time when it applies the command. So it does no
    harm if leadership was lost or a lease was renewed in the meantime (B35).

    While there are leases, the command also writes the time to the log. A new leader continues from the time of the
    last entry, so in an idle cluster with frequent elections no lease would ever expire otherwise (B36). The same holds
    while a restored cluster delays locks. There, the first such entry also begins the history.

    If a voter has an engine, the leases end in portions, and large ones wait for its memory. Locks and small leases
    pass them meanwhile.

    :param now_ms: returns the current cluster time of this leader.
    """

    POSTPONED = "leases end later: {reason}"

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        now_ms: Callable[[], int],
        submit: Callable[..., None],
        deletes: DeleteMemory,
    ) -> None:
        super().__init__(node=node, store=store, submit=submit, deletes=deletes)
        self._now_ms = now_ms
        self._proposed_ms = 0
        self._is_expiring = False  # whether the last proposal is an EXPIRE
        self._expiring_index = 0  # up to here, the log may have one
        self._may_pass = True  # finding the small leases visits all, so it is done once in a tick

    def soft_state_changed(self, state: SoftState) -> None:
        """Note that a former leader may have proposed the end of leases."""
        self._expiring_index = self._node.last_index

    def tick(self) -> None:
        """Check for expired leases."""
        self._may_pass = True
        if self._under_way and self._is_expiring:
            self._expiring_index = self._node.last_index
        if self._under_way and self._node.role is Role.LEADER and self._store().is_applying:
            # The last command waits for a long entry. Without another one, leases would outlast the next long entry.
            self._under_way = self._now_ms() < self._proposed_ms + _TIME_MARK_MS
        if not self._may_propose:
            return
        store = self._store()
        now_ms = self._now_ms()
        is_mark_due = (store.lease_count or store.delays_locks) and now_ms >= store.cluster_time_ms + _TIME_MARK_MS
        if store.needs_expiry(now_ms) or is_mark_due or store.awaits_history:
            self._proposed_ms = now_ms
            self._expire()

    def _expire(self) -> None:
        if not self._may_propose:
            return
        self._is_expiring = False
        if self._deletes.rooms.least is None:
            self._propose_expire(_ENDED_AT_ONCE)
            return
        with suppress(BaseUnreadable):  # the engine reports it
            self._expire_within_memory(self._deletes, self._store(), self._now_ms())

    def _expire_within_memory(self, deletes: DeleteMemory, store: Store, now_ms: int) -> None:
        limit, large_bytes = next_portion(store, now_ms, _ENDED_AT_ONCE, deletes.is_bulk)
        # If an earlier command ends the same portion, this one would end as many of the leases after it.
        is_unsure = store.applied_index < self._expiring_index and store.lease_table.has_large_due(now_ms)
        if (large_bytes or is_unsure) and self._may_pass:
            self._may_pass = False
            fits = partial(deletes.admits_cleanup, is_urgent=True)
            if ends := ends_out_of_turn(store, now_ms, _ENDED_AT_ONCE, deletes.is_bulk, fits):
                callers = [(caller, 1) for caller, _ in ends]
                self._propose_all([command for _, command in ends], self._passed, callers=callers)
                return
        if not is_unsure and (not large_bytes or deletes.admits_cleanup(large_bytes)):
            self._propose_expire(limit)
        elif now_ms >= store.cluster_time_ms + _TIME_MARK_MS:
            self._propose(TIME_MARK, lambda result: None)

    def _passed(self, result: Result) -> None:
        """Give the large lease its turn: if a commit outlasts a tick, further small ones may be due each time."""
        self._may_pass = False
        self._expire()

    def _propose_expire(self, limit: int) -> None:
        self._is_expiring = True
        self._propose(expire(limit), self._expired)

    def _expired(self, result: Result) -> None:
        _, ended, more = result
        if ended:
            self._log.debug("ended {count} leases and waits", count=ended)
        if more:
            self._expire()


class NamespaceCleanup(DeletingTask):
    """Frees the data of removed namespaces in slices, as fast as the memory of the voters allows."""

    POSTPONED = "removed namespaces are freed later: {reason}"

    def tick(self) -> None:
        """Check for work."""
        if not (self._may_propose and self._store().accounts.removed_namespaces.rows):
            return
        if self._deletes.admits_cleanup(_ENDED_AT_ONCE * key_bytes(b"")):
            self._propose(free_namespace(_ENDED_AT_ONCE, with_sessions=True), lambda result: self.tick())


class LastRevisionCleanup(DeletingTask):
    """Frees the keys of a large delete that is all that a compaction has left, if a member needs the memory.

    The history always keeps its last revision, and a full cluster accepts no put that would make another one.
    """

    POSTPONED = "the last revision is compacted later: {reason}"

    def tick(self) -> None:
        """Check for such a revision."""
        store = self._store()
        revision = store.revision
        if not (self._may_propose and store.compact_revision == revision):
            return
        is_excess = self._deletes.needed_compaction() > revision

        def added(result: Result) -> None:
            is_next = store.compact_revision == revision < store.revision
            # If a client's delete came first, it must remain possible to undo it.
            if is_next and not store.changes_of(revision + 1, 0, 1, with_values=False):
                self._deletes.note_compaction(revision + 1)
                self._propose(compact(revision + 1), lambda result: None)

        if is_excess or (self._node.short_of_memory and store.retained_bytes > FEW_KEYS * key_bytes(b"")):
            self._propose(EMPTY_REVISION, added)


class Compaction(DeletingTask):
    """Compacts old revisions.

    A range that is read page by page needs the revision of its first page until the end. So the leader keeps a revision
    for a while after it has sent one of its pages, unless that was the last page or memory is short. Followers report
    their pages: :mod:`raftkv.server.state.reader_reports`.

    A client that compacts regularly through etcd's API relies on the revisions since its last call. Meanwhile, only the
    ceiling applies, unless a full memory stops writes: Kubernetes needs a put before each compaction.

    Before all of these comes the memory of the voters with an engine: deleted records that exceed it go at once.

    :param max_revisions: number of past revisions that are kept; 0 for no limit, also in the others.
    :param max_bytes: approximate memory of the records that they have written, and likewise of those that they have
        replaced. These were in the state before, so they need no further space, and are kept for some minutes.
    :param max_age_seconds: how long they are kept, in cluster time.
    :param ceiling_bytes: replaces these three while a client compacts; 0 if they apply regardless.
    :param default_bytes: returns the value for a negative ``max_bytes``; it follows the memory limit.
    :param memory_alarms: returns those of this node.
    :param now_ms: returns the current cluster time of this leader.
    """

    POSTPONED = "revisions are compacted later: {reason}"

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        now_ms: Callable[[], int],
        submit: Callable[..., None],
        max_revisions: int,
        max_bytes: int,
        max_age_seconds: float,
        ceiling_bytes: int = 0,
        default_bytes: Callable[[], int],
        memory_alarms: Callable[[], list[str]],
        deletes: DeleteMemory,
        tick_interval_seconds: float,
    ) -> None:
        super().__init__(node=node, store=store, submit=submit, deletes=deletes)
        self._default_bytes = default_bytes
        self._memory_alarms = memory_alarms
        self._now_ms = now_ms
        self._usual_limits = (max_revisions, max_bytes, int(max_age_seconds * 1000))
        self._max_revisions, self._max_bytes, self._max_age_ms = self._usual_limits
        self._ceiling_bytes = ceiling_bytes
        self._ceiling_reached_ms: int | None = None
        self._ticks_between_looks = max(1, round(_COMPACTION_LOOK_SECONDS / tick_interval_seconds))
        self._next_page_ticks = round(NEXT_PAGE_SECONDS / tick_interval_seconds)
        self._ticks = 0
        # The revision at each check; the first one is old enough once the queue is full.
        self._seen: deque[int] = deque(
            maxlen=ceil(_UNDO_SECONDS / tick_interval_seconds / self._ticks_between_looks) + 1
        )
        self._continued: deque[tuple[int, int]] = deque()  # tick, and the lowest revision of which a page was sent

    def soft_state_changed(self, state: SoftState) -> None:
        """After an election, keep everything for a while: only the former leader knew which revisions are read."""
        # A log with no more than the configuration and this leader's first entry has had no pages.
        if state.role is Role.LEADER and (self._store().revision or self._node.last_index > 2):
            self._continued.append((self._ticks, max(self._store().compact_revision, 1)))

    def tick(self) -> None:
        """Free memory, and from time to time check whether revisions can be compacted."""
        with suppress(WrongHistory):  # the snapshotter meets it too, and has the state replaced
            self._look()

    def _look(self) -> None:
        store = self._store()
        store.tidy(_TIDIED_AT_ONCE)
        self._ticks += 1
        if self._node.role is Role.LEADER and (continued := store.take_continued()):
            self._continued.append((self._ticks, continued))
        while self._continued and self._continued[0][0] <= self._ticks - self._next_page_ticks:
            self._continued.popleft()
        is_time = self._ticks % self._ticks_between_looks == 0
        if is_time:
            self._seen.append(store.revision)
        is_left_to_client = self._choose_limits(store)
        if (deletes := self._deletes).rooms.least and self._may_propose:
            needed = min(deletes.due_compaction(), store.revision)
            if needed > store.compact_revision:
                deletes.note_compaction(needed)
                self._propose(compact(needed), self._compacted)
        # Large values can exceed the limit between two checks.
        is_large = self._max_bytes and store.history_bytes > self._max_bytes + self._max_bytes // 4
        if not (is_time or is_large) or not self._may_propose:
            return
        oldest = max(store.compact_revision, 1)
        replaced = self._replaced_target(store) if is_time else 0
        target = max(self._target(store, 1), replaced)
        if self._continued and not (is_left_to_client or self._memory_alarms() or self._node.short_of_memory):
            needed = min(revision for _, revision in self._continued)
            target = min(target, max(needed, self._target(store, _READING_FACTOR)))
        # A few revisions may have most of the bytes.
        if target - oldest > (0 if is_large or replaced else (store.revision - oldest) // _COMPACTION_SLACK):
            if is_left_to_client:
                self._note_ceiling()
            self._propose(compact(target), self._compacted)

    def alarms(self) -> list[str]:
        """Return the alarm if this leader has recently overtaken a client that compacts."""
        return [] if self._ceiling_reached_ms is None else ["history_ceiling"]

    def _choose_limits(self, store: Store) -> bool:
        """Set the limits in force, and return whether they are those of the ceiling."""
        ceiling, reached_ms = self._ceiling_bytes, self._ceiling_reached_ms
        is_left_to_client = (
            ceiling > 0
            and self._node.role is Role.LEADER
            and not (self._node.short_of_memory and self._node.cluster_lacks_room)
            and client_compaction.is_expected(store, self._now_ms())
        )
        limits = (max(1, ceiling // _REVISION_BYTES), ceiling, 0) if is_left_to_client else self._usual_limits
        self._max_revisions, self._max_bytes, self._max_age_ms = limits
        if self._max_bytes < 0:
            self._max_bytes = self._default_bytes()
        if not is_left_to_client or (
            reached_ms is not None and self._now_ms() - reached_ms > client_compaction.REGULAR_MS
        ):
            self._ceiling_reached_ms = None
        return is_left_to_client

    def _note_ceiling(self) -> None:
        if self._ceiling_reached_ms is None:
            self._log.warn(
                "the history has reached {setting}, and is compacted before its client asks for it",
                setting="history.ceilingBytes",
                alarm="history_ceiling",
            )
        self._ceiling_reached_ms = self._now_ms()

    def _replaced_target(self, store: Store) -> int:
        """Return the oldest revision to keep because of the replaced values, which it loses itself; 0 to keep all."""
        is_known = len(self._seen) == self._seen.maxlen and self._seen[0] > store.compact_revision
        if not (self._max_bytes and is_known) or store.retained_bytes <= self._max_bytes + self._max_bytes // 4:
            return 0
        # The compact revision still has the keys that it has deleted.
        return min(max(store.last_replacing(self._max_bytes), store.compact_revision + 1), self._seen[0])

    def _target(self, store: Store, factor: int) -> int:
        """Return the oldest revision to keep; 0 to keep all.

        :param factor: multiplies the limits of number and size.
        """
        target = 0
        if self._max_revisions:
            target = store.revision - factor * self._max_revisions
        if self._max_bytes and store.history_bytes > factor * self._max_bytes:
            target = max(target, store.first_within(factor * self._max_bytes))
        if self._max_age_ms:
            target = max(target, store.revision_at(self._now_ms() - self._max_age_ms))
        return target

    def _compacted(self, result: Result) -> None:
        if result[0] == OK:
            self._log.debug("compacted the revisions below {revision}", revision=result[1])
