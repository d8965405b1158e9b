"""Compares the memory of a node with its limit, and reports the result to the core.

It refuses no writes: the core treats a full memory like a full disk. It sizes the account of requests, and decides
which of the entries and snapshots that the node has missed still fit. With an engine, it measures the room for deleted
records. See ``docs/decisions/full-memory.md``.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple, Protocol

from twisted.logger import Logger

from raftkv.config import NodeConfig
from raftkv.config.file_warnings import LEAST_MEMORY_BYTES
from raftkv.errors import Conflict
from raftkv.interfaces import IStorage, Result
from raftkv.kvstore.commands import unpack_payload
from raftkv.kvstore.deleted_records import DeletedRecords
from raftkv.kvstore.leases import FEW_KEYS
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.snapshot_memory import memory_bytes, most_memory_bytes
from raftkv.raft.disk_condition import Memory
from raftkv.raft.messages import Entry, EntryKind
from raftkv.raft.node import RaftNode
from raftkv.server.memory.delete_costs import delete_cost
from raftkv.server.memory.delete_room import DeleteRoom
from raftkv.server.requests.write_batches import needs_room
from raftkv.server.snapshots.state_store import StateStore
from raftkv.server.state.state_machine import StateMachine
from raftkv.snapshot.snapshot_file import SnapshotReader
from raftkv.transport.memory_account import MemoryAccount

# Shares of the limit:
_ALARM_SHARE: Final = 0.6
_LEAST_FULL_SHARE: Final = 0.72
_MOST_FULL_SHARE: Final = 0.85
_SPARE_SHARE: Final = 0.1  # for the kernel, the program's code, and the error of the estimates
_END_SHARE: Final = 0.02  # a level ends so far below its threshold
_OVERLAY_SHARE: Final = 1 / 16  # if commits are slow, a node and its child process each take three times the overlay
_PART_SHARE: Final = 1 / 8  # of a small limit, for each of the history, an engine's cache and its child process
_LEAST_ACCOUNT_SHARE: Final = 1 / 16
_DELETE_SLACK_SHARE: Final = 1 / 32  # also the least room, so that a full node can delete

_LEAST_ACCOUNT_BYTES: Final = 32 * 1024 * 1024  # for a few of the largest requests and results of the default limits
_REQUEST_GROWTH: Final = 3  # near the limit, leaves room for the copies that requests make between two measurements
_BESIDE_CACHE_BYTES: Final = 1024**3  # below the alarm, for everything but an engine's cache
_FULL_CACHE_DIVISOR: Final = 8
_JOB_BYTES: Final = 32 * 1024 * 1024  # of an engine's child process, without the changes that it writes
_PENDING_BYTES: Final = 64 * 1024 * 1024  # of the writes that were accepted before the memory was full
_KEY_RESERVE_BYTES: Final = 100  # a key takes more memory after a restart, and again after its delete
_ENTRY_GROWTH: Final = 16  # the largest ratio of an entry's memory in the state to its size
_UNAPPLIED_GROWTH: Final = 2  # for the copy in the state, and the entries that the leader has sent meanwhile
_UNMEASURED_BYTES: Final = 256 * 1024  # of new entries between two measurements
_LARGEST_PAGE_BYTES: Final = 64 * 1024  # the kernel rounds the limit of a cgroup down to whole pages
_SURVEY_SECONDS: Final = 1.0
_SURVEY_PAUSE_FACTOR: Final = 50  # a trim may take a fiftieth of the time
_LIMIT_SECONDS: Final = 10.0  # a cgroup's limit can change while the node runs
_REFUSAL_SECONDS: Final = 300.0  # for how long snapshots are judged by the size of one that did not fit
_COMPACTION_WAIT_SECONDS: Final = 30.0  # of a commit; a leader that counts this node needs a few ticks
_SHORT_WAIT_SECONDS: Final = 3.0  # the same on a node that is not full, for which a leader keeps the last delete
_TIDIED_AT_ONCE: Final = 15_000  # compacted changes that are freed in a tick while memory is short


class MemoryGauge(Protocol):
    """The memory of a node's processes, in bytes.

    :ivar includes_application: whether the figures are also those of an application that embeds the node.
    """

    includes_application: bool

    def limit_bytes(self) -> int:
        """Return how much they may use; 0 if that is unknown."""

    def high_bytes(self) -> int:
        """Return the use above which the system throttles them; 0 for none."""

    def own_bytes(self) -> int:
        """Return what the node's process has taken from the system; 0 if that is unknown. It is cheap."""

    def children_bytes(self) -> int:
        """Return the same for its child processes."""

    def trim(self) -> int:
        """Return free memory to the system; return how much of :meth:`own_bytes` is still free for reuse."""


class _RefusedSnapshot(NamedTuple):
    last_index: int
    file_bytes: int
    state_bytes: int
    seconds: float


class MemoryMonitor:
    """A participant of the driver that measures at each tick, and more often while the log grows quickly.

    :param gauge: ``None`` if the memory cannot be measured.
    :param limit_cache: sets the size of the engine's cache.
    :param seconds: a monotonic clock.
    :ivar account: for the memory of requests.
    :ivar deleted: the deleted records in the history.
    :ivar may_compact: false if the history has no limit, so that only clients compact it.
    """

    _log = Logger()

    def __init__(
        self,
        gauge: MemoryGauge | None,
        config: NodeConfig,
        *,
        node: RaftNode,
        state_machine: StateMachine,
        states: StateStore,
        storage: IStorage,
        limit_cache: Callable[[int], None],
        seconds: Callable[[], float],
    ) -> None:
        self.account = MemoryAccount()
        self.deleted = DeletedRecords(lambda: state_machine.store)
        sizes = (config.history_max_bytes, config.history_ceiling_bytes)
        self.may_compact = any((*sizes, config.history_max_revisions, config.history_max_age_seconds))
        self._gauge = gauge
        self._limits = config.limits
        self._has_engine = config.engine != "memory"
        self._has_workers = config.http_workers > 0
        self._overlay_bytes = config.engine_overlay_bytes
        self._most_cache_bytes = self._cache_bytes = config.engine_cache_bytes
        self._limit_cache = limit_cache
        self._node = node
        self._state_machine = state_machine
        self._states = states
        self._storage = storage
        self._seconds = seconds
        self._is_nearly_full = False
        self._system_limit_bytes = self._high_bytes = 0
        self._limit_bytes = self._full_bytes = self._exhausted_bytes = 0  # for refusals; 0 if there are none
        self._lowest_limit_bytes = 0  # for the first alarm
        self._excess: dict[str, int] = {}  # the setting and the system's limit, if that is lower
        self._children_bytes = self._reusable_bytes = self._unmeasured_bytes = 0
        self._used_bytes = 0  # without freed memory, responses, and an engine's job
        self._other_bytes = 0  # the same without deleted records and the overlay, at the last survey
        self._freed_bytes = 0  # of the deleted records that were compacted
        self._commit_due_seconds = inf  # since when a commit waits for a compaction
        self._long_index = 0  # of the last entry that took several turns
        self._idle_children_bytes = 0  # while the engine had no job
        self._job_bytes = 0  # kept free for an engine's commit, which no refusal can stop
        self._program_bytes = self._resident_bytes = gauge.own_bytes() if gauge else 0
        self._next_survey = self._next_trim = self._next_limit = seconds()
        self._received_bytes = 0  # the memory of the last snapshot that has arrived, or more
        self._refused: _RefusedSnapshot | None = None
        self.tick()  # a leader may send entries or a snapshot before the first one

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        raised = {"memory_nearly_full": self._is_nearly_full, "memory_full": self._node.memory is not Memory.AMPLE}
        return [name for name, is_raised in raised.items() if is_raised]

    def counters(self) -> dict[str, float]:
        """Return the figures for the metrics; without a limit, only the use."""
        figures = {
            "memory_used_bytes": max(0, self._resident_bytes - self._reusable_bytes),
            "memory_full_bytes": self._full_bytes,
            "memory_limit_bytes": self._lowest_limit_bytes,
        }
        known = {name: size_bytes for name, size_bytes in figures.items() if size_bytes}
        return {**known, "memory_buffer_bytes": self.account.held_bytes()} if known else {}

    def status(self) -> dict[str, float]:
        """Return the counters, what holds the memory, and the figures of a setting that exceeds the system's limit."""
        counters, store = self.counters(), self._state_machine.store
        if not counters:
            return {}
        holders = {
            "memory_record_bytes": store.records.memory_bytes(),
            "memory_history_bytes": store.history_bytes if self._has_engine else store.retained_bytes,
            "memory_deleted_bytes": self.deleted.size_bytes + self._unfreed_bytes() if self._has_engine else None,
            "memory_session_bytes": store.sessions.size_bytes,
        }
        return {**counters, **{name: size for name, size in holders.items() if size is not None}, **self._excess}

    def limit_bytes(self) -> int:
        """Return the limit from which refusals are derived; 0 if there are none."""
        return self._limit_bytes

    def history_bytes(self) -> int:
        """Return the default of ``history.maxBytes``."""
        return int(_PART_SHARE * min(self._lowest_limit_bytes or LEAST_MEMORY_BYTES, LEAST_MEMORY_BYTES))

    def bytes_until_alarm(self) -> int:
        """Return how much more the node can use before its first alarm; 0 while it is raised, or if unknown."""
        if self._is_nearly_full or not self._resident_bytes:
            return 0
        return max(0, int(_ALARM_SHARE * self._lowest_limit_bytes) - self._used_bytes)

    def overlay_bytes(self) -> int:
        """Return ``raft.engineOverlayBytes``, or less if the limit is small: no refusal stops a running commit."""
        if not self._lowest_limit_bytes:
            return self._overlay_bytes
        return min(self._overlay_bytes, int(_OVERLAY_SHARE * self._lowest_limit_bytes))

    # -- deleted records -----------------------------------------------------------------------------------------

    def delete_room(self) -> DeleteRoom | None:
        """Return what this node can hold of deleted records; ``None`` without an engine or a limit."""
        if not (self._has_engine and self._limit_bytes):
            return None
        limit = min(self._limit_bytes, self._lowest_limit_bytes)
        slack_bytes = int(_DELETE_SLACK_SHARE * limit)
        changed_bytes = self._state_machine.store.records.memory_bytes()
        # What exceeds the overlay's limit counts twice, since the room for a commit's process does not cover it.
        passing_bytes = 2 * max(changed_bytes - self.overlay_bytes(), 0)
        below_alarm_bytes = int(_ALARM_SHARE * limit) - self.overlay_bytes() - self._other_bytes
        kept_bytes = max(below_alarm_bytes - passing_bytes, slack_bytes)
        most_bytes = self._exhausted_bytes - int(_END_SHARE * limit) - self._job_bytes - self._other_bytes
        return DeleteRoom(
            node_id=self._node.node_id,
            kept_bytes=kept_bytes,
            slack_bytes=slack_bytes,
            most_bytes=max(most_bytes, kept_bytes + slack_bytes),
            lease_bytes=self._limit_bytes - self._full_bytes,
            unfreed_bytes=self._unfreed_bytes(),
            lasting_bytes=0 if self._is_nearly_full else max(below_alarm_bytes, 0),
        )

    def _unfreed_bytes(self) -> int:
        return self.deleted.compacted_bytes - self._freed_bytes

    def must_free_first(self) -> bool:
        """Return whether further entries must wait until the deleted records of a compaction are freed.

        The log has no more of them than fit, but a node that catches up is faster than its commits.
        """
        unfreed_bytes = self._unfreed_bytes()  # in any case: a delete must be counted before it is compacted
        return self._node.memory is not Memory.AMPLE and unfreed_bytes > _DELETE_SLACK_SHARE * self._limit_bytes

    def must_compact_first(self, is_replaying: bool) -> bool:
        """Return whether a commit must wait for the leader's early compaction.

        It would hold the deleted records, and its process may be more than is left, as after the start of a node that
        they have killed. A commit outlasts the replay of such a log, so it must not begin while there is still room.

        The wait is limited, since only a commit frees the overlay, and the compaction may never come: the leader counts
        no learner, its release may lack the reports, and an exhausted node may not get that entry.
        """
        if not self.may_compact or (room := self.delete_room()) is None:
            return False
        if is_replaying and self.deleted.size_bytes > room.slack_bytes:
            return True
        held_bytes = self.deleted.size_bytes + room.unfreed_bytes
        is_excess = self._is_nearly_full and held_bytes > room.kept_bytes + room.slack_bytes
        if held_bytes <= room.kept_bytes or self._node.leader is None:
            self._commit_due_seconds = inf
        elif is_excess and self._state_machine.store.applied_index >= self._node.commit_index:
            self._commit_due_seconds = min(self._commit_due_seconds, self._seconds())
        wait_seconds = _COMPACTION_WAIT_SECONDS if self._node.memory or room.unfreed_bytes else _SHORT_WAIT_SECONDS
        return is_excess and self._seconds() < self._commit_due_seconds + wait_seconds

    def _note_other_memory(self) -> None:
        """Measure what no compaction frees. Compacted records may or may not be gone, so they only give a bound."""
        store, unfreed_bytes = self._state_machine.store, self._unfreed_bytes()
        if not (store.is_applying or self._state_machine.is_restoring):
            held_bytes = self.deleted.size_bytes + unfreed_bytes + store.records.memory_bytes()
            self._other_bytes = max(self._used_bytes - held_bytes, self._other_bytes if unfreed_bytes else 0)

    def paused(self, entry: Entry, results: Sequence[Result]) -> None:
        """Log the need of a long entry that may not fit, while there is time. It cannot be refused any more."""
        if entry.index == self._long_index or not (self._has_engine and self._limit_bytes):
            return
        self._long_index = entry.index
        # An exception would stop all nodes at this entry. If the engine cannot read, the entry meets that too.
        with self._log.failuresHandled("a report failed: {what}", what="an entry's memory"), suppress(BaseUnreadable):
            _, _, commands, _ = unpack_payload(entry.payload)
            keys, size_bytes = delete_cost(self._state_machine.store, commands)
            needed_bytes = self._used_bytes + self._job_bytes + size_bytes
            if keys > FEW_KEYS and needed_bytes > self._limit_bytes:  # a few keys are never the cause
                self._log.warn(
                    "{node_id} needs about {size_bytes} bytes of memory for entry {index}, which deletes {count} keys, "
                    "but has {limit} ({setting}); if it is killed, start it once with more memory",
                    node_id=self._node.node_id,
                    size_bytes=needed_bytes,
                    index=entry.index,
                    count=keys,
                    limit=self._limit_bytes,
                    setting="limits.maxMemoryBytes",
                )

    # -- measuring -----------------------------------------------------------------------------------------------

    def appended(self, entries: Sequence[Entry]) -> None:
        """Measure between two ticks, since a burst could use up the reserve in that time."""
        for entry in entries:
            self._unmeasured_bytes += len(entry.payload)
        if self._unmeasured_bytes >= _UNMEASURED_BYTES and self._gauge is not None:
            self._measure(self._gauge)

    def tick(self) -> None:
        """Measure, and free compacted revisions faster if memory is short."""
        if self._gauge is None:
            return
        store = self._state_machine.store
        has_unfreed = self._has_engine and self._unfreed_bytes()
        if self._is_nearly_full or has_unfreed:
            store.tidy(_TIDIED_AT_ONCE)
        if has_unfreed and not (store.records.history.removed or self._states.is_busy):
            self._freed_bytes = self.deleted.compacted_bytes
            if self._node.memory is not Memory.AMPLE:  # the process of a commit can use it only after a trim
                self._next_survey = self._next_trim = self._seconds()
        is_current = self._seconds() >= self._next_survey and self._survey(self._gauge)
        self._measure(self._gauge)
        if is_current and self._has_engine:
            self._note_other_memory()
        self.account.responses.make_room()
        is_endangered = self._node.memory is Memory.EXHAUSTED and store.is_applying
        if is_endangered and self._states.is_busy and not self._has_engine:
            # The snapshot keeps each record that a large delete or its compaction replaces.
            self._log.warn("{node_id} cancels its snapshot for lack of memory", node_id=self._node.node_id)
            self._states.cancel()

    def _survey(self, gauge: MemoryGauge) -> bool:
        """Update the thresholds, and the figures that are too expensive for each tick; return whether all are new."""
        now = self._seconds()
        self._next_survey = now + _SURVEY_SECONDS
        if now >= self._next_limit:
            self._next_limit = now + _LIMIT_SECONDS
            if limit_bytes := gauge.limit_bytes():
                self._system_limit_bytes, self._high_bytes = limit_bytes, gauge.high_bytes()
        self._set_limit(self._limits.max_memory_bytes, gauge)
        self._check_setting(self._limits.max_memory_bytes)
        self._size_cache()
        self._children_bytes = gauge.children_bytes()
        if not (self._has_engine and self._states.is_writing):
            self._idle_children_bytes = self._children_bytes
        limit = self._lowest_limit_bytes
        has_many_deleted = self._has_engine and 0 < _DELETE_SLACK_SHARE * limit / 2 < self.deleted.size_bytes
        if not (has_many_deleted or 0 < (_ALARM_SHARE - _END_SHARE) * limit <= self._resident_bytes):
            self._reusable_bytes = 0
        elif now >= self._next_trim:
            self._reusable_bytes = gauge.trim()
            self._next_trim = now + min(_SURVEY_PAUSE_FACTOR * (self._seconds() - now), _LIMIT_SECONDS)
        else:
            return False
        return True

    def _set_limit(self, setting_bytes: int, gauge: MemoryGauge) -> None:
        is_default = setting_bytes < 0
        limit = self._system_limit_bytes if is_default else setting_bytes
        self._lowest_limit_bytes = min(limit, self._high_bytes or limit)
        if is_default and gauge.includes_application:
            limit = 0  # no refusal and no delete would free the application's memory
        self._limit_bytes = limit
        keys = 0 if self._has_engine else self._state_machine.store.key_count
        usable_bytes = (1 - _SPARE_SHARE) * limit - _PENDING_BYTES - _KEY_RESERVE_BYTES * keys
        self._full_bytes = int(min(max(usable_bytes, _LEAST_FULL_SHARE * limit), _MOST_FULL_SHARE * limit))
        self._exhausted_bytes = (self._full_bytes + limit) // 2
        if self._has_engine:
            self._job_bytes = int(min(_JOB_BYTES + self.overlay_bytes(), _PART_SHARE * limit))
            usable_bytes = max(usable_bytes - self._job_bytes, _LEAST_FULL_SHARE * limit)
            self._full_bytes = min(self._full_bytes, int(usable_bytes))
        if is_default:
            # It needs no reserve, since the system kills no process for it.
            self._full_bytes = min(self._full_bytes, self._high_bytes or limit)

    def _size_cache(self) -> None:
        """Keep an engine's cache well below the limit, since no delete frees it."""
        limit, size_bytes = self._lowest_limit_bytes, self._most_cache_bytes
        if limit:
            size_bytes = min(size_bytes, int(max(_PART_SHARE * limit, _ALARM_SHARE * limit - _BESIDE_CACHE_BYTES)))
        # A full node gets a small cache: otherwise reads would fill the cache after the data has filled the node.
        growth_bytes = size_bytes - self._cache_bytes
        would_fill = growth_bytes > 0 and 0 < self._full_bytes <= self._resident_bytes + growth_bytes
        if would_fill or self._node.memory is not Memory.AMPLE:
            size_bytes //= _FULL_CACHE_DIVISOR
        if size_bytes != self._cache_bytes:
            self._cache_bytes = size_bytes
            self._limit_cache(size_bytes)

    def _check_setting(self, setting_bytes: int) -> None:
        system_bytes = min(self._system_limit_bytes, self._high_bytes or self._system_limit_bytes)
        figures = {"memory_setting_bytes": setting_bytes, "memory_system_limit_bytes": system_bytes}
        if not 0 < system_bytes <= setting_bytes - _LARGEST_PAGE_BYTES:
            self._excess = {}
        elif self._excess != figures:
            self._excess = figures
            self._log.warn(
                "{setting} is {size_bytes}, but the system allows {node_id} only {limit} bytes; it may be killed or "
                "throttled before it refuses writes",
                setting="limits.maxMemoryBytes",
                size_bytes=setting_bytes,
                node_id=self._node.node_id,
                limit=system_bytes,
            )

    def _measure(self, gauge: MemoryGauge) -> None:
        self._unmeasured_bytes = 0
        if not (own_bytes := gauge.own_bytes()):
            return
        self._program_bytes = min(self._program_bytes, own_bytes)
        resident_bytes = self._resident_bytes = own_bytes + self._children_bytes
        limit, before = self._lowest_limit_bytes, self._node.memory

        def reaches(size_bytes: float, threshold_bytes: float, has_reached: bool) -> bool:
            return threshold_bytes > 0 and size_bytes >= threshold_bytes - has_reached * _END_SHARE * limit

        held_bytes = self.account.held_bytes()
        least_bytes = min(_LEAST_ACCOUNT_BYTES, _LEAST_ACCOUNT_SHARE * self._limit_bytes)
        # The process of an engine's job does not count while it fits into the room that is kept for it.
        resident_bytes -= min(max(self._children_bytes - self._idle_children_bytes, 0), self._job_bytes)
        self._size_account(resident_bytes + self._job_bytes - held_bytes, least_bytes)
        # Responses give way to data, so that slow readers make no cluster read-only. Pending writes become data.
        passing_bytes = held_bytes - self.account.writes.held_bytes()
        used_bytes = self._used_bytes = resident_bytes - self._reusable_bytes - passing_bytes
        # The least account may end above the exhausted level. A node that lags for it would refuse all reads.
        lasting_bytes = resident_bytes - min(passing_bytes, least_bytes)
        # Freed memory is no help near the limit, since objects of another size may not fit into it.
        is_nearly_exhausted = reaches(lasting_bytes, self._exhausted_bytes, True)
        # If all the room for a job counted, a small node would be exhausted almost as soon as it is full.
        lasting_bytes += min(self._job_bytes, (self._exhausted_bytes - self._full_bytes) // 2)
        refused = self._refused
        if refused and (self._fits(refused.state_bytes) or self._node.commit_index >= refused.last_index):
            self._refused = None
        level = Memory.AMPLE
        if self._refused or reaches(lasting_bytes, self._exhausted_bytes, before is Memory.EXHAUSTED):
            level = Memory.EXHAUSTED
        elif is_nearly_exhausted or reaches(used_bytes, self._full_bytes, before is not Memory.AMPLE):
            expected_bytes = lasting_bytes + _UNAPPLIED_GROWTH * self._unapplied_bytes()
            will_be_exhausted = reaches(expected_bytes, self._exhausted_bytes, before is Memory.EXHAUSTED)
            level = Memory.EXHAUSTED if will_be_exhausted else Memory.FULL
        is_nearly_full = level is not Memory.AMPLE or reaches(used_bytes, _ALARM_SHARE * limit, self._is_nearly_full)
        if (level, is_nearly_full) != (before, self._is_nearly_full):
            self._is_nearly_full = is_nearly_full
            self._node.note_memory(level)
            self._report(level)

    def _size_account(self, other_bytes: int, least_bytes: float) -> None:
        """Give requests the memory up to the level at which the node would lag.

        :param other_bytes: the use without what the account counts; so it includes the copies that requests make.
        """
        limit = self._limit_bytes
        left_bytes = self._exhausted_bytes - _END_SHARE * limit - other_bytes
        least_bytes = max(min(least_bytes, (limit - other_bytes) / _REQUEST_GROWTH), least_bytes / 2)
        size_bytes = int(max(left_bytes, least_bytes)) if limit else sys.maxsize
        self.account.resize(size_bytes, has_workers=self._has_workers)
        self.account.is_exhausted = bool(limit) and left_bytes + self._reusable_bytes <= 0

    def _unapplied_bytes(self) -> int:
        return self._storage.log_bytes_behind(max(self._state_machine.store.applied_index, self._node.snapshot_index))

    def _report(self, level: Memory) -> None:
        text, limit = "{node_id} uses {size_bytes} of its {limit} bytes of memory ({setting})", self._lowest_limit_bytes
        facts = {
            "node_id": self._node.node_id,
            "size_bytes": self._resident_bytes - (0 if level else self._reusable_bytes),
            "limit": limit,
            "setting": "memory.high of its cgroup" if limit == self._high_bytes else "limits.maxMemoryBytes",
        }
        if level is Memory.EXHAUSTED:
            self._log.warn(text + "; it is full, and lags until the data fits", alarm="memory_full", **facts)
        elif level is Memory.FULL:
            self._log.warn(text + "; it is full, and writes need a majority with room", alarm="memory_full", **facts)
        elif self._is_nearly_full:
            full = round(100 * self._full_bytes / limit)
            text += "; it will be full at {percent} %" if full else "; this includes the application that embeds it"
            self._log.warn(text, percent=full, alarm="memory_nearly_full", **facts)
        else:
            self._log.info("{node_id} has enough memory again", node_id=self._node.node_id)

    # -- catching up ---------------------------------------------------------------------------------------------

    def admits_missed(self, entry: Entry) -> bool:
        """Return whether the node may append an entry that was committed without it.

        A node appends much faster than it applies, so the entries that wait in its log count, too.
        """
        if not self._limit_bytes or entry.kind is not EntryKind.COMMANDS:
            return True
        state_machine, node = self._state_machine, self._node
        waiting_bytes = self._unapplied_bytes() - self._storage.log_bytes_behind(node.commit_index)
        used_bytes = max(self._resident_bytes, self._full_bytes if state_machine.is_restoring else 0)
        if node.memory is Memory.EXHAUSTED:
            _, _, commands, _ = unpack_payload(entry.payload)
            return not needs_room(commands)
        return used_bytes + _ENTRY_GROWTH * waiting_bytes < self._exhausted_bytes

    def check_offer(self, file_bytes: int) -> None:
        """Raise :exc:`Conflict` for a snapshot that is not much smaller than a recent one that did not fit."""
        refused = self._refused
        if refused is not None and self._seconds() < refused.seconds + _REFUSAL_SECONDS:
            self._require_room(refused.state_bytes * file_bytes // refused.file_bytes)

    def check_snapshot(self, reader: SnapshotReader) -> None:
        """Raise :exc:`Conflict` if the state in a received file does not fit. Blocks.

        Once the file is installed, each start of the node would load it.
        """
        if self._has_engine and not (self.account.is_short or self._refused):
            return  # the estimate would read all records, and the node has plenty of room
        info = reader.info
        state_bytes = most_memory_bytes(raw_bytes=info.raw_bytes, chunks=info.chunks)
        if not self._fits_beside_state(state_bytes):
            state_bytes = memory_bytes(reader.chunks(), has_engine=self._has_engine)
        self._received_bytes = state_bytes
        fits = self._fits(state_bytes)
        self._refused = (
            None if fits else _RefusedSnapshot(info.meta.index, info.size_bytes, state_bytes, self._seconds())
        )
        self._require_room(state_bytes)

    def holds_two_states(self) -> bool:
        """Return whether the node can keep its state while it loads another one."""
        own_state_bytes = self._resident_bytes - self._program_bytes
        return self._fits_beside_state(max(self._received_bytes, own_state_bytes))

    def _fits_beside_state(self, state_bytes: int) -> bool:
        limit = min(self._limit_bytes, self._lowest_limit_bytes)
        return not 0 < _ALARM_SHARE * limit <= self._resident_bytes + state_bytes

    def _fits(self, state_bytes: int) -> bool:
        children_bytes = max(self._children_bytes, self._idle_children_bytes + self._job_bytes)
        return not 0 < self._exhausted_bytes <= self._program_bytes + children_bytes + state_bytes

    def _require_room(self, state_bytes: int) -> None:
        if not self._fits(state_bytes):
            raise Conflict(
                f"its state needs about {state_bytes} bytes of memory, which is too much for {self._node.node_id} "
                f"with a limit of {self._limit_bytes} (limits.maxMemoryBytes)"
            )
