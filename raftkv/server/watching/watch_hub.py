"""All watches of one node: finds the watches that each applied entry concerns, and sends them its events.

A watch is *synced* if it has received all applied events. New events of synced watches are queued, and sent in the
next turn of the reactor; a few already with the responses of this turn. Watches that begin in the past, and those with
slow receivers, have no queue: they read their events from the history of the store. Watches that are nearly synced
share a separate pass over the history, so that they do not wait for watches that begin far back.

Only committed changes are sent. A watch begins after a linearizable read, or at the revision that its client names, so
it never goes back in time, whichever node serves it (B54). Only etcd's watches may begin without a leader.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from raftkv.config import Limits
from raftkv.errors import Compacted, FutureRevision, Overflow, RaftKVError, ShuttingDown
from raftkv.interfaces import Result
from raftkv.interfaces.watches import MERGED_BYTES, WatchEvent, WatchReceiver, WatchRequest
from raftkv.kvstore import Store
from raftkv.kvstore.commands import quota_error
from raftkv.kvstore.holdings import reserve_refusal
from raftkv.kvstore.namespaces import number_of
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.raft.messages import Entry
from raftkv.server.limit_alarms import Usage
from raftkv.server.watching.event_delivery import MAX_PENDING, TURN_BYTES, NamespacePasses, NewEvents, read_values
from raftkv.server.watching.watch import ServerWatch, State
from raftkv.server.watching.watch_index import WatchIndex
from raftkv.server.watching.watch_timers import WatchHeap, WatchTimers
from raftkv.transport.reactor_calls import reactor_calls

NEAR_REVISIONS: Final = 1_000  #: a watch that lags behind by less shares the pass of the nearly synced ones
MANY_CHANGES: Final = 256  #: changes of one revision; with more, its watches read them from the history
_READ_BYTES: Final = 4 * TURN_BYTES  # likewise of pending values that are from the disk, or share a revision
_FEW_EVENTS: Final = 16  # they delay the responses of their turn less than a turn of their own would delay the next
# Writes earn further steps of delivery: one for so many revisions or bytes, which is about half of what a step sends.
_REVISIONS_PER_STEP: Final = 64
_ENTRY_BYTES_PER_STEP: Final = 8 * 1024  # of small changes in transactions
_STEPS_SECONDS: Final = 0.04  # after this, the earned steps of a turn end
_LEADER_SECONDS: Final = 1.0  # between two checks for a leader, while notifications are withheld

Barrier = Callable[[Callable[[RaftKVError | None], None]], None]


class Watches:
    """The watches of one node.

    :param store: returns the current state; a snapshot may replace it (see :meth:`restored`).
    :param barrier: waits until a linearizable read can be served.
    :param refusal: returns why this node may not send events, or ``None``.
    :param has_leader: returns whether this node knows a leader.
    :param at_turn_end: see :meth:`raftkv.interfaces.IKeyValue.at_turn_end`.
    :ivar begun: number of watches since the start.
    :ivar sent_events: number of events sent, to all watches together.
    :ivar overflowed: number of watches that were ended because their readers were too slow.
    :ivar compacted_watches: number of watches that were ended because their next event was compacted.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        store: Callable[[], Store],
        barrier: Barrier,
        refusal: Callable[[], RaftKVError | None],
        has_leader: Callable[[], bool],
        clock: IReactorTime,
        limits: Limits,
        at_turn_end: Callable[[Callable[[], None]], bool],
    ) -> None:
        self.begun = 0
        self.sent_events = 0
        self.overflowed = 0
        self.compacted_watches = 0
        self._store = store
        self._barrier = barrier
        self._refusal = refusal
        self._has_leader = has_leader
        self._clock = clock
        self._limits = limits
        self._at_turn_end = at_turn_end
        self._open: dict[ServerWatch, None] = {}  # in the order of their start
        self._counts: Counter[int] = Counter()  # of these, by namespace
        self._connections = 0  # of these, with a connection of their own
        self._warnings = RateLimitedLog(self._log, clock.seconds)
        self._revision = store().revision  # events up to it are found for all synced watches
        self._synced = WatchIndex()
        self._new_events = NewEvents()
        self._read_bytes = 0  # since there were no new events
        self._ahead = WatchHeap()  # by first revision
        self._near = NamespacePasses(store=store, host=self)
        self._far = NamespacePasses(store=store, host=self)
        self._receiving: ServerWatch | None = None  # the watch whose receiver is being called; its position is exact
        self._turn: IDelayedCall | None = None
        self._earned_steps = 0.0
        self._timers = WatchTimers(clock=clock, look=self._look)
        self._stalls = WatchTimers(clock=clock, look=self._end_if_stalled)
        self._refused: type[RaftKVError] | None = None
        self._ending: type[RaftKVError] | None = None  # while all watches wait for this end; they get nothing else

    def counters(self) -> dict[str, float]:
        """Return counters for the metrics."""
        return {
            "watchers": len(self),
            "watches_begun": self.begun,
            "watches_compacted": self.compacted_watches,
            "watches_overflowed": self.overflowed,
            "watch_events": self.sent_events,
        }

    def usages(self) -> list[Usage]:
        """Return how much of the limits on watches is used."""
        limits = self._limits
        return [
            Usage("watchers", "watches", len(self), limits.max_watchers, "limits.maxWatchers"),
            Usage("watchers", "HTTP watches", self._connections, limits.http_watchers, "limits.maxHTTPWatchers"),
        ]

    def __len__(self) -> int:
        return len(self._open)

    def count_in(self, namespace: int) -> int:
        """Return the number of open watches in a namespace."""
        return self._counts[namespace]

    def open(self, request: WatchRequest, receiver: WatchReceiver) -> ServerWatch:
        """Create a watch, which the caller then has to begin."""
        return ServerWatch(request, receiver, self)

    def listed(self, limit: int) -> dict[str, Any]:
        """Return a JSON object with the first ``limit`` open watches, in the order of their start."""
        now, revision = self._clock.seconds(), self._store().revision
        watches = [
            {
                **watch.span.document(self._store().accounts),
                # A watch that waits for a future revision has missed nothing.
                "revision": min(watch.sent_revision, revision),
                "age": round(now - watch.begun_at, 3),
            }
            for watch in islice(self._open, limit)
        ]
        return {"watches": watches, "count": len(self._open), "revision": revision}

    # -- from the state machine --------------------------------------------------------------------------------------

    def applied(self, entry: Entry, results: Sequence[Result]) -> None:
        """An entry was applied: find the watches that it concerns."""
        store = self._store()
        revision = store.revision
        if revision == self._revision:
            return
        first, self._revision = self._revision + 1, revision
        if not self._open or self._ending:
            return
        if self._synced.count:
            try:
                self._find_concerned(store, first)
            except BaseUnreadable:
                self.interrupt(BaseUnreadable)
        if self._ahead:
            self._start_due()
        if not (0 < self._new_events.count <= _FEW_EVENTS and self._at_turn_end(self._send_few)):
            self._wake()
        if self._turn is not None:
            revisions = revision + 1 - first
            self._earned_steps += max(revisions / _REVISIONS_PER_STEP, len(entry.payload) / _ENTRY_BYTES_PER_STEP)

    def _send_few(self) -> None:
        """Send the events of a few writes, which can then share a system call with the responses to these."""
        if self._turn is None and self._new_events.count <= _FEW_EVENTS:
            self._new_events.send(self.send, self._report_wanted_progress, self.merged_bytes)
        self._wake()

    def restored(self, index: int) -> None:
        """A snapshot replaced the state: find the position of each watch in its history."""
        if self._ending:
            self._revision = self._store().revision
            return
        synced, self._synced = self._synced, WatchIndex()
        for watch in synced:
            self._set_position(watch)
        uprooted = [*synced, *self._near.clear(), *self._far.clear()]
        self._revision = self._store().revision
        for watch in uprooted:
            self._assign(watch)
        self._start_due()
        self._wake()

    def _find_concerned(self, store: Store, first: int) -> None:
        synced, fresh = self._synced, self._new_events
        if not fresh.count:
            self._read_bytes = 0
        for revision in range(first, self._revision + 1):
            # If one entry both wrote and compacted a revision, its events are gone; the watches are ended with
            # ``Compacted``.
            if revision < store.compact_revision:
                self._fall_behind([*synced], revision)
                return
            if not self._queue_events(store, revision):
                self._fall_behind(synced.possibly_concerned(store.records.history.blocks(revision)), revision)
                if not synced.count:
                    return
        if fresh.count > MAX_PENDING:
            self._fall_behind([*fresh], self._revision + 1)

    def _queue_events(self, store: Store, revision: int) -> bool:
        """Queue the events of a revision for the synced watches; return false if they are too many or too large."""
        changes = store.changes_of(revision, 0, MANY_CHANGES, with_values=False)
        if len(changes) == MANY_CHANGES:
            return False
        for sub_revision, change in enumerate(changes):
            groups = self._synced.concerned(change.key, is_delete=change.record is None)
            if not groups:
                continue
            if self._read_bytes > _READ_BYTES or self._new_events.count > MAX_PENDING:
                return False
            event = WatchEvent(revision, sub_revision, whole := read_values(store, change, groups))
            self._new_events.add(groups, event)
            if sub_revision or whole is not change:
                self._read_bytes += event.size_bytes
        return True

    def _fall_behind(self, watches: Sequence[ServerWatch], revision: int) -> None:
        """Let synced watches read their next events from the history.

        :param revision: the first one whose events were not found for them.
        """
        for watch in watches:
            self._synced.discard(watch)
            self._set_position(watch, revision)
            self._near.add(watch)

    def _set_position(self, watch: ServerWatch, revision: int | None = None) -> None:
        """Set the position of a synced watch to its first event that was not sent."""
        pending = self._new_events.first(watch)
        watch.move_to(pending.revision if pending else self._revision + 1 if revision is None else revision)
        self._new_events.drop(watch)

    def _start_due(self) -> None:
        """Start the watches whose first revision exists now."""
        while (first := self._ahead.first()) is not None and first <= self._revision + 1:
            self._assign(self._ahead.pop())

    # -- called by the watches (WatchOwner) --------------------------------------------------------------------------

    def begin(self, watch: ServerWatch) -> None:
        if watch.state is not State.NEW or watch in self._open:
            raise ValueError("a watch begins once")
        namespace = number_of(watch.request.start)
        reason = self._refused or self._ending
        refusal = reason() if reason else self._refusal() or self._limit_refusal(watch)
        if refusal is not None:
            watch.state = State.ENDED
            watch.receiver.ended(refusal)
            return
        self._open[watch] = None
        self._counts[namespace] += 1
        self._connections += not watch.request.shares_connection
        watch.begun_at = self._clock.seconds()
        request = watch.request
        first = request.from_revision
        if first is None and not request.needs_leader:
            self._may_begin(watch, None)
        elif first is None or (request.resumes and first > self._revision + 1):
            self._barrier(partial(self._may_begin, watch))
        else:
            self._begin_at(watch, first)

    def _limit_refusal(self, watch: ServerWatch) -> RaftKVError | None:
        """Return why the namespace of a watch cannot have another one."""
        number = number_of(watch.request.start)
        accounts, count = self._store().accounts, self._counts[number]
        quota = accounts.shares(number).max_watches
        if 0 < quota <= count and (namespace := accounts.namespace_by_number(number)) is not None:
            error = quota_error(namespace.name, "max_watches", quota, "watch")
            return self._warnings.limit_reached("max_watches", error)
        if len(self._open) >= (limit := self._limits.max_watchers):
            setting = "limits.maxWatchers"
        elif not watch.request.shares_connection and self._connections >= (limit := self._limits.http_watchers):
            setting = "limits.maxHTTPWatchers"
        else:
            return None
        refusal = reserve_refusal("watch", count, limit, setting)
        return refusal and self._warnings.limit_reached(setting, refusal)

    def _may_begin(self, watch: ServerWatch, error: RaftKVError | None) -> None:
        """A linearizable read could be served: so the state contains all revisions that any node has sent to this
        client.
        """
        if watch.state is State.ENDED or self._ending:
            return
        revision = self._store().revision
        first = watch.request.from_revision
        if error is not None:
            self._end(watch, error)
        elif first is None:
            self._begin_at(watch, revision + 1)
        elif first > revision + 1:
            # The client has seen revisions that do not exist here: they are from before a restore (B61).
            self._end(watch, FutureRevision(revision))
        else:
            self._begin_at(watch, first)

    def _begin_at(self, watch: ServerWatch, first: int) -> None:
        if first < self._store().compact_revision:
            self.compacted(watch, self._store().compact_revision)
            return
        now = self._clock.seconds()
        self.begun += 1
        watch.move_to(first)
        watch.quiet_since = watch.reported_at = now
        self._say(watch, lambda: watch.receiver.begun(first - 1))
        if watch.state is State.NEW:
            self._timers.add(watch, now + watch.request.progress_seconds)
            self._assign(watch)
            self._wake()

    def forget(self, watch: ServerWatch) -> None:
        watch.move_to(self.sent_revision(watch) + 1)
        if watch.state is State.SYNCED:
            self._synced.discard(watch)
            self._new_events.drop(watch)
        elif watch.queue is not None:
            watch.queue.discard(watch)
        was_ahead = watch.state is State.AHEAD
        watch.state, watch.queue = State.ENDED, None
        if watch in self._open:
            del self._open[watch]
            namespace = number_of(watch.request.start)
            self._counts[namespace] -= 1
            self._connections -= not watch.request.shares_connection
            if not self._counts[namespace]:
                del self._counts[namespace]
        if not self._open:
            self._ending = None
            self._stop_timers()
            return
        self._timers.one_ended()
        self._stalls.one_ended()
        if was_ahead:
            self._ahead.one_ended()

    def go_on(self, watch: ServerWatch) -> None:
        self._assign(watch)
        self._wake()

    def request_progress(self, watch: ServerWatch) -> None:
        if watch is self._receiving:
            return  # the current call may not contain all its events
        if watch.state is State.AHEAD or (watch.state is State.SYNCED and self._new_events.first(watch) is None):
            self._report(watch)

    def sent_revision(self, watch: ServerWatch) -> int:
        if watch is self._receiving:
            return watch.revision - 1
        if watch.state is State.SYNCED:
            pending = self._new_events.first(watch)
            return pending.revision - 1 if pending else max(self._revision, watch.revision - 1)
        if watch.state is State.CATCHING_UP and watch.queue is not None:
            return watch.queue.sent_revision(watch)
        return watch.revision - 1

    # -- positions ---------------------------------------------------------------------------------------------------

    def _assign(self, watch: ServerWatch) -> None:
        """Assign a watch to the index, queue or heap that delivers the events after its position."""
        revision, watch.queue = watch.revision, None
        if revision > self._revision + 1:
            watch.state = State.AHEAD
            self._ahead.push(revision, watch)
            self._report_wanted_progress(watch)
        elif revision > self._revision:
            watch.state = State.SYNCED
            self._synced.add(watch)
            self._report_wanted_progress(watch)
        else:
            queue = self._near if self._revision - revision < NEAR_REVISIONS else self._far
            queue.add(watch)

    def synced(self, watches: WatchIndex) -> None:
        impatient = []
        for group in [*watches.groups()]:
            for watch in group.watches:
                watch.state = State.SYNCED
                watch.queue = None
                if watch.wants_progress:
                    impatient.append(watch)
            self._synced.merge(group)
        for watch in impatient:
            self._report_wanted_progress(watch)

    def _set_aside(self, watch: ServerWatch) -> None:
        """The receiver cannot take more: the watch resumes when it can, or ends when its time is over."""
        if watch.state is State.SYNCED:
            self._synced.discard(watch)
            self._new_events.drop(watch)
        elif watch.queue is not None:
            watch.queue.discard(watch)
        watch.state, watch.queue = State.FULL, None
        watch.full_since = self._clock.seconds()
        self._stalls.add(watch, watch.full_since + self._limits.watch_stall_seconds)

    # -- calls to the receivers --------------------------------------------------------------------------------------

    @property
    def merged_bytes(self) -> int:
        return min(MERGED_BYTES, self._limits.watch_buffer_bytes // 4)  # a receiver's buffer is checked after a call

    def send(self, watch: ServerWatch, events: list[WatchEvent], is_whole: bool) -> bool:
        if self._ending:
            self._end(watch, self._ending())
            return False
        watch.quiet_since = self._clock.seconds()
        self.sent_events += len(events)
        self._receiving = watch
        try:
            has_room = watch.send(events, is_whole=is_whole)
        except Exception:
            self._receiver_failed(watch, events[0].revision - 1)
            return False
        finally:
            self._receiving = None
        if not has_room and watch.state is not State.ENDED:
            self._set_aside(watch)
        return has_room

    def _report_wanted_progress(self, watch: ServerWatch) -> None:
        if watch.wants_progress and watch.state is not State.ENDED:
            self._report(watch)

    def _report(self, watch: ServerWatch) -> None:
        if self._ending:
            return
        watch.wants_progress = False
        watch.quiet_since = watch.reported_at = self._clock.seconds()
        sent = self.sent_revision(watch)
        self._say(watch, lambda: watch.receiver.progress(sent))

    def compacted(self, watch: ServerWatch, compact_revision: int) -> None:
        self.compacted_watches += 1
        self._end(watch, Compacted(compact_revision))

    def _end(self, watch: ServerWatch, error: RaftKVError) -> None:
        self.forget(watch)
        try:
            watch.receiver.ended(error)
        except Exception:
            self._log.failure("the receiver of a watch failed at its end")

    def _say(self, watch: ServerWatch, call: Callable[[], None]) -> None:
        try:
            call()
        except Exception:
            self._receiver_failed(watch, self.sent_revision(watch))

    def _receiver_failed(self, watch: ServerWatch, sent_revision: int) -> None:
        # A failing receiver must not affect other watches.
        self._log.failure("the receiver of a watch failed")
        if watch.state is not State.ENDED:
            self._end(watch, Overflow(sent_revision))

    # -- time --------------------------------------------------------------------------------------------------------

    def _end_if_stalled(self, watch: ServerWatch, now: float) -> None:
        if watch.state is State.FULL and now >= watch.full_since + (seconds := self._limits.watch_stall_seconds):
            self.overflowed += 1
            self._warnings.warn_seldom(
                "ended a watch for {peer}, which has not read it for {limit:g} s; see {setting}",
                subject=watch.request.host,
                peer=watch.request.host or "a local client",
                limit=seconds,
                setting="limits.watchStall",
            )
            self._end(watch, Overflow(self.sent_revision(watch)))

    def _look(self, watch: ServerWatch, now: float) -> float | None:
        """Send a progress notification if it is due; return the time of the next check."""
        interval = watch.request.progress_seconds
        if watch.state is State.FULL:
            self._end_if_stalled(watch, now)  # a reload may have changed the limit
            return now + interval  # it gets no notifications until its receiver can take them
        if watch.sub_revision:
            return now + interval  # not within a revision, whose events belong together
        since = watch.reported_at if watch.request.is_progress_regular else watch.quiet_since
        if now < since + interval:
            return since + interval
        if watch.request.is_progress_regular and not self._has_leader():
            # The client takes silence for a failed node. This node may be cut off from the others, and would report
            # forever that nothing has changed.
            return now + min(interval, _LEADER_SECONDS)
        self._report(watch)
        return now + interval if watch.state is not State.ENDED else None

    def _wake(self) -> None:
        if self._turn is None and self._has_work():
            self._turn = self._clock.callLater(0, self._run_turn)

    def _has_work(self) -> bool:
        return not self._ending and (self._new_events.count > 0 or self._near.is_busy or self._far.is_busy)

    def _run_turn(self) -> None:
        """Deliver more than the writes of this turn have added. With a fixed amount, watches would never catch up."""
        steps, self._earned_steps, self._turn = 1 + int(self._earned_steps), 0.0, None
        end_seconds = self._clock.seconds() + _STEPS_SECONDS
        for _ in range(steps):
            self._step()
            if not self._has_work() or self._clock.seconds() >= end_seconds:
                break
        self._wake()

    def _step(self) -> None:
        self._new_events.send(self.send, self._report_wanted_progress, self.merged_bytes)
        try:
            self._near.step()
            self._far.step()
        except BaseUnreadable as error:
            self.interrupt(type(error))

    def _stop_timers(self) -> None:
        """Stop all timers, since there are no watches."""
        self._timers.stop()
        self._stalls.stop()
        self._ahead = WatchHeap()
        if self._turn is not None:
            self._turn.cancel()
            self._turn = None

    # -- the end -----------------------------------------------------------------------------------------------------

    def refuse(self, reason: type[RaftKVError] = ShuttingDown) -> None:
        """End all watches, and accept no more.

        :param reason: the error for all of them.
        """
        self._refused = reason
        self.interrupt(reason)

    def interrupt(self, reason: type[RaftKVError]) -> None:
        """End all watches, because their events may be wrong or no more will follow.

        The events stop at once, and the ends may take several turns. New watches are accepted after that.
        """
        if self._open and not self._ending:
            self._ending = reason
            reactor_calls(self._clock).scheduler.run_each(partial(self._end_if_open, reason), self._open)

    def _end_if_open(self, reason: type[RaftKVError], watch: ServerWatch) -> None:
        if watch.state is not State.ENDED:
            self._end(watch, reason())
