"""Applies committed entries to the store, reports their results, and restores snapshots.

The driver delivers the entries; the store knows what the commands mean. An entry that visits many keys takes many turns
of the reactor, see ``docs/decisions/long-commands.md``.
"""

import heapq
from collections import deque
from collections.abc import Callable, Sequence
from itertools import count

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import InvariantViolation
from raftkv.interfaces import Result
from raftkv.kvstore import Store
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.work_steps import STEP_KEYS
from raftkv.raft.messages import Entry, EntryKind, SnapshotMeta
from raftkv.server.state.quarantine import DIGEST_INTERVAL

# Limits of one turn of the reactor, a few milliseconds of work: heartbeats and votes must not wait for a replay.
_SLICE_BYTES = 1024 * 1024
_SLICE_COMMANDS = 4_000

AppliedListener = Callable[[Entry, Sequence[Result]], None]


class StateMachine:
    """The store of one node, and the reads that wait for an index.

    :param store: the initial state, usually empty.
    :param clock: the reactor, or a test's clock.
    :param load: reads an installed snapshot; fires with its store.
    :param discard: frees a store that was replaced.
    :param fatal: called with an error after which the node must stop.
    :param digest_interval: the digest of the state is recorded at each index that is a multiple of it, and after each
        entry without commands, which a leader proposes to get digests. Equal on all nodes, so that they can compare.
    :param step_keys: keys of ranges and leases that are read or deleted in one turn.
    :param step_seconds: time between two such turns; only simulations wait, so that faults can happen meanwhile.
    :ivar store: the current state; replaced as a whole when a snapshot is restored.
    :ivar awaits_history: see :attr:`Store.awaits_history`. Reads wait meanwhile.
    :ivar is_awaited: returns whether the results of an entry are needed; see :meth:`Store.apply`.
    :ivar throttle: if set, it returns for how many seconds further entries wait; asked after each slice and pause.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        store: Store,
        clock: IReactorTime,
        load: Callable[[SnapshotMeta], Deferred[Store]],
        discard: Callable[[Store], None],
        fatal: Callable[[BaseException], None],
        digest_interval: int = DIGEST_INTERVAL,
        step_keys: int = STEP_KEYS,
        step_seconds: float = 0.0,
    ) -> None:
        self.store = store
        self.awaits_history = False
        self.applied_entries = 0
        self.applied_commands = 0
        self.is_awaited: Callable[[Entry], bool] = lambda entry: True
        self.throttle: Callable[[], float] | None = None
        self._clock = clock
        self._load = load
        self._discard = discard
        self._fatal = fatal
        self._digest_interval = digest_interval
        self._step_keys = step_keys
        self.step_seconds = step_seconds
        self._is_paused = False  # in the middle of the first entry of the backlog
        self._pause_listeners: list[AppliedListener] = []
        self._long_entry_ended: Callable[[], None] = lambda: None
        self._digest_listeners: list[Callable[[int, str], None]] = []
        self._listeners: list[AppliedListener] = []
        self._tickets_changed: Callable[[Sequence[int]], None] = lambda tickets: None
        self._account_listeners: list[Callable[[], None]] = []
        self._accounts_version = store.accounts.version
        self._restored: list[Callable[[int], None]] = []
        self._caught_up: Callable[[], None] = lambda: None
        self._history_known: Callable[[str], None] = lambda history_id: None
        self._loading: Deferred[Store] | None = None
        self._backlog: deque[Entry] = deque()  # committed, and not applied yet
        self._next_slice: IDelayedCall | None = None
        self._stopped = False
        self._is_suspended = False
        self._unreadable: Callable[[BaseUnreadable], None] = fatal
        self._readers: list[tuple[int, int, Callable[[], None]]] = []
        self._numbers = count()

    def counters(self) -> dict[str, float]:
        """Return counters for the metrics."""
        return {
            "applied_entries": self.applied_entries,
            "applied_commands": self.applied_commands,
            "sessions": self.store.session_count,
            "leases": self.store.lease_count,
            "lock_waiters": self.store.ticket_count,
        }

    @property
    def is_restoring(self) -> bool:
        """Whether a snapshot is being loaded or awaited; until then, the store is outdated."""
        return self._loading is not None or self._is_suspended

    @property
    def is_readable(self) -> bool:
        """Whether the store may be read at once. Otherwise it is being restored, or leases are half changed."""
        if self._loading is not None or self._is_suspended or self.awaits_history:
            return False
        return not self._is_paused or self.store.is_readable

    @property
    def is_behind(self) -> bool:
        """Whether entries are waiting to be applied. Further ones should stay on disk meanwhile."""
        return self._loading is not None or bool(self._backlog)

    def on_applied(self, listener: AppliedListener) -> None:
        """Call ``listener`` with each applied entry and its results; there are none for an entry without commands."""
        self._listeners.append(listener)

    def on_paused(self, listener: AppliedListener) -> None:
        """Call ``listener``, without results, when an entry needs another turn. It may have made revisions already."""
        self._pause_listeners.append(listener)

    def after_long_entry(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after the last turn of such an entry, before the next entry begins."""
        self._long_entry_ended = listener

    def on_changed_tickets(self, listener: Callable[[Sequence[int]], None]) -> None:
        """Call ``listener`` with the tickets that acquired their lock or ended, if an entry has changed any."""
        self._tickets_changed = listener

    def on_accounts_changed(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after an entry or a snapshot has changed the accounts, before the other listeners."""
        self._account_listeners.append(listener)

    def _report_accounts(self) -> None:
        self._accounts_version = self.store.accounts.version
        for listener in self._account_listeners:
            listener()

    def on_history(self, listener: Callable[[str], None]) -> None:
        """Call ``listener`` with the history id of a restored or recovered cluster, before its state is used."""
        self._history_known = listener

    def _report_history(self) -> None:
        self.awaits_history = self.store.awaits_history
        if self.store.origin is not None and not self.awaits_history:
            self._history_known(self.store.origin.history_id)

    def on_digest(self, listener: Callable[[int, str], None]) -> None:
        """Call ``listener`` with each index at which a digest is recorded, and the digest."""
        self._digest_listeners.append(listener)

    def on_restored(self, listener: Callable[[int], None]) -> None:
        """Call ``listener`` with the index of each restored snapshot."""
        self._restored.append(listener)

    def on_unreadable(self, listener: Callable[[BaseUnreadable], None]) -> None:
        """Call ``listener`` if an entry was partly applied, because the storage engine failed to read."""
        self._unreadable = listener

    def when_caught_up(self, go_on: Callable[[], None]) -> None:
        """Call ``go_on`` each time that all waiting entries have been applied."""
        self._caught_up = go_on

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries in order. They wait while a snapshot is being restored.

        :raises InvariantViolation: an entry is out of order or cannot be applied.
        """
        if self._stopped or self._is_suspended:
            return
        self._backlog.extend(entries)
        if self._loading is None and self._next_slice is None:
            self._apply_slice()

    def _apply_slice(self) -> None:
        """Apply some of the waiting entries, and schedule the rest."""
        left_bytes, last_command = _SLICE_BYTES, self.applied_commands + _SLICE_COMMANDS
        was_paused, step_keys = self._is_paused, self._step_keys
        while self._backlog and left_bytes > 0 and self.applied_commands < last_command:
            entry = self._backlog.popleft()
            left_bytes -= len(entry.payload) + 1
            self._apply_one(entry, step_keys)
            step_keys = 0
            if was_paused or self._is_paused:
                break  # also at its end: reads and snapshots must get their turn between two long entries
        if self._readers and self.store.is_readable and not self.awaits_history:
            self._serve_readers()
        if was_paused and not self._is_paused:
            self._long_entry_ended()
        if self.throttle is not None and self._next_slice is None:
            self._wait_for_throttle()
        if self._backlog and self._next_slice is None and self._loading is None:
            self._call_later(self.step_seconds if self._is_paused else 0, self._work_off)

    def _call_later(self, seconds: float, step: Callable[[], None]) -> None:
        """Schedule the next step. The reactor would only log its exception, and leave the state half changed."""

        def run() -> None:
            self._next_slice = None
            try:
                step()
            except Exception as error:
                self._fatal(error)

        self._next_slice = self._clock.callLater(seconds, run)

    def _wait_for_throttle(self) -> None:
        if self.throttle is not None and (pause_seconds := self.throttle()):
            self._call_later(pause_seconds, self._end_pause)

    def _end_pause(self) -> None:
        self._wait_for_throttle()
        if self._next_slice is None:
            self._work_off()

    def _work_off(self) -> None:
        self._apply_slice()
        if not self.is_behind:
            self._caught_up()

    def _apply_one(self, entry: Entry, step_keys: int) -> None:
        if entry.index != self.store.applied_index + 1:
            raise InvariantViolation(f"entry {entry.index} cannot follow the state at {self.store.applied_index}")
        results: Sequence[Result] = ()
        is_recorded = not entry.index % self._digest_interval
        if entry.kind == EntryKind.COMMANDS:
            try:
                if self._is_paused:
                    outcome = self.store.resume()
                else:
                    outcome = self.store.begin(entry.index, entry.payload, step_keys, is_awaited=self.is_awaited(entry))
            except BaseUnreadable as error:
                self.suspend()
                self._unreadable(error)
                return
            if outcome is None:
                self._pause(entry)
                return
            results, self._is_paused = outcome, False
            self.applied_commands += len(results)
            is_recorded = is_recorded or not results
        else:
            self.store.skip(entry.index)
        self.applied_entries += 1
        if self.awaits_history:
            self._report_history()
        if is_recorded:
            # Before the results are reported: if the digest shows that the state is wrong, so are they.
            digest = self.store.digest()
            for record in self._digest_listeners:
                record(entry.index, digest)
        if self.store.accounts.version is not self._accounts_version:
            self._report_accounts()
        for listener in self._listeners:
            listener(entry, results)
        if changed := self.store.take_changed_tickets():
            self._tickets_changed(changed)

    def _pause(self, entry: Entry) -> None:
        self._is_paused = True
        self._backlog.appendleft(entry)
        if self.store.accounts.version is not self._accounts_version:
            self._report_accounts()
        for listener in self._pause_listeners:
            listener(entry, ())

    def when_applied(self, index: int, ready: Callable[[], None]) -> None:
        """Call ``ready`` as soon as the entry at ``index`` has been applied; at once if it already has (B32)."""
        if (
            self._loading is None
            and self.store.applied_index >= index
            and not self.awaits_history
            and (not self._is_paused or self.store.is_readable)
        ):
            ready()
        else:
            heapq.heappush(self._readers, (index, next(self._numbers), ready))

    def _serve_readers(self) -> None:
        readers = self._readers
        while readers and readers[0][0] <= self.store.applied_index:
            heapq.heappop(readers)[2]()

    # -- snapshots -----------------------------------------------------------------------------------------------

    def restore(self, snapshot: SnapshotMeta) -> None:
        """Replace the state by a snapshot. If another snapshot is still being read, it is cancelled (B47)."""
        self._is_suspended = False
        if self._loading is not None:
            superseded, self._loading = self._loading, None
            superseded.cancel()
        if self._next_slice is not None:
            self._next_slice.cancel()
            self._next_slice = None
        self._backlog = deque(entry for entry in self._backlog if entry.index > snapshot.index)
        loading = self._load(snapshot)
        self._loading = loading
        if self._stopped:  # loading cancels the node's own snapshot, and a stop that waited for it continues at once
            self.suspend()
        loading.addCallbacks(self._loaded, self._load_failed, callbackArgs=(loading, snapshot), errbackArgs=(loading,))
        loading.addErrback(self._restore_failed)

    def rebuild(self, snapshot: SnapshotMeta) -> None:
        """Replace a wrong state by an older snapshot; the entries after it are delivered again."""
        self._backlog.clear()
        self.restore(snapshot)

    def _loaded(self, store: Store, loading: Deferred[Store], snapshot: SnapshotMeta) -> None:
        if self._loading is not loading:
            return
        self._loading = None
        replaced, self.store, self._is_paused = self.store, store, False
        self._discard(replaced)
        self._log.info(
            "restored snapshot at index {index}: {count} keys, revision {revision}",
            index=snapshot.index,
            count=store.key_count,
            revision=store.revision,
        )
        self._report_history()
        self._report_accounts()
        for listener in self._restored:
            listener(snapshot.index)
        self._work_off()

    def _load_failed(self, failure: Failure, loading: Deferred[Store]) -> Failure | None:
        return failure if self._loading is loading else None  # otherwise it was cancelled

    def _restore_failed(self, failure: Failure) -> None:
        assert failure.value is not None  # for mypy: a failure always holds an exception
        self._fatal(failure.value)

    def stop(self) -> None:
        """Cancel a running restore, and apply nothing more."""
        self._stopped = True
        self._readers.clear()
        self.suspend()

    def suspend(self) -> None:
        """Cancel a running restore, and discard all entries until the next one."""
        self._is_suspended = not self._stopped
        self._backlog.clear()
        if self._next_slice is not None:
            self._next_slice.cancel()
            self._next_slice = None
        if self._loading is not None:
            loading, self._loading = self._loading, None
            loading.cancel()
