"""A cache that keeps a valid instance of the user's class of settings, whatever its keys contain.

- ``current`` is always valid. If all stored values are valid together, it has exactly those.
- A worker that reads invalid values replays the events since a revision with valid ones. So it has the state of a
  worker that ran all along, unless all such revisions are compacted.
- But a field never starts with its default while its key exists. It has the fallback's value instead, or else
  ``current`` cannot be read.
- A write applies only with the rest of its transaction. If a key of that is written again, it waits for the new value.
- Only the client's thread or event loop changes it, before the cache shows the change. Readers need no lock.
- The log gets neither a value nor the text of a validator, which can contain one.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from raftkv.client import operations
from raftkv.client.host.process import Process, this_process
from raftkv.client.model import Event
from raftkv.client.recipes.cache_program import CacheProgram, Reads
from raftkv.client.recipes.settings_models import InvalidValue, SettingsModel
from raftkv.client.results import Record
from raftkv.client.sending.call_runner import CallRunner
from raftkv.client.sending.runtime import Flag
from raftkv.client.validation import LATEST
from raftkv.errors import BadRequest, Compacted, RaftKVError

_CHECK_SECONDS: Final = 60.0  # no event reports a compaction
_CHECK_PAUSE_SECONDS: Final = 1.0  # limits the reads after a series of invalid writes
# Not with CallRunner.single, whose objects are new after a fork: a child's job waits for the settings that it inherits.
_started: Final[WeakKeyDictionary[CallRunner, WeakSet[SettingsProgram[Any]]]] = WeakKeyDictionary()


def started_settings(runner: CallRunner) -> WeakSet[SettingsProgram[Any]]:
    """Return the settings of a client that were ever started, also before a fork or in an earlier event loop."""
    return _started.setdefault(runner, WeakSet())


class _Write(NamedTuple):
    """The last write of a key.

    :ivar value: ``None`` for a delete.
    :ivar together: the keys of its transaction, its own included, for which no write has applied since.
    """

    value: bytes | None
    revision: int
    together: frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingsState[T]:
    """The settings at one revision. All keys are without the prefix.

    :ivar current: made of ``accepted`` and the defaults.
    :ivar ignored: the reason for each key whose last write does not apply.
    :ivar writes: ``None`` before the first copy from the cluster.
    :ivar pending: the writes of fields that do not apply.
    :ivar lacking: those of their keys for which no valid value is known.
    :ivar mistyped: those of their keys whose value is invalid whatever the others are.
    :ivar revision: that of the last copy or event.
    :ivar valid_revision: while writes are pending, the last revision with valid values; 0 if none is known.
    """

    current: T
    accepted: Mapping[str, bytes] = field(default_factory=dict)
    ignored: Mapping[str, str] = field(default_factory=dict)
    writes: Mapping[str, _Write] | None = None
    pending: Mapping[str, _Write] = field(default_factory=dict)
    lacking: frozenset[str] = frozenset()
    mistyped: frozenset[str] = frozenset()
    revision: int = 0
    valid_revision: int = 0


class SettingsProgram[T](CacheProgram):
    """The parameters are those of the client's ``settings``."""

    _noun = "the settings cache"

    def __init__(
        self,
        runner: CallRunner,
        prefix: str | bytes,
        model: type[T],
        *,
        start_within: float | None,
        fallback: T | None = None,
    ) -> None:
        super().__init__(runner, prefix, start_within=start_within)
        if self.prefix[-1:].isalnum():
            raise BadRequest(f"prefix: {self.prefix!r} lacks a separator at its end; write {self.prefix + '/'!r}")
        self._model = SettingsModel(model)
        if fallback is not None and not isinstance(fallback, model):
            raise TypeError(f"fallback must be an instance of {model.__name__}, not {type(fallback).__name__}")
        self._fallback = None if fallback is None else {}
        self._takes_stale_copy = fallback is not None  # a node that is cut off may lack a key
        self._fallback_instance = fallback
        self._state = self._defaults = SettingsState(current=self._model.build({}))
        self._readable = fallback
        self._checked_until = self._stop  # while that is the present flag, _check_new_workers runs
        self._warned: set[tuple[str, bytes | None]] = set()  # ignored keys, with the values of those that are known
        self._resumed_in: Process | None = None  # the process in which a job has started them, and the user has not

    def read(self) -> T:
        """Return the settings; from any thread. In the child of a fork, this starts the cache like any read of it."""
        if problem := self._current().problem:
            raise self._stale(problem)
        if (readable := self._readable) is None:
            raise self._stale(self._problem(self._state))
        return readable

    @property
    def ignored(self) -> Mapping[str, str]:
        """The reason for each key that does not apply, also while the settings cannot be read."""
        self._current()
        return self._state.ignored

    @property
    def is_current(self) -> bool:
        """Whether they follow the cluster, and can be read."""
        return super().is_current and self._readable is not None

    async def start(self) -> None:
        """Read the settings, and keep them current from then on."""
        if self._is_started and self._resumed_in is this_process():
            self._resumed_in = None
            await self._start_if_inherited()  # waits for the job's attempt, and repeats it if that fails
            return
        self._warned = set()  # each worker logs what it ignores, also if its parent has done so
        started_settings(self._runner).add(self)
        await super().start()

    @property
    def is_behind(self) -> bool:
        """Whether they are started but not current. After a fork, they count as started if a read would start them."""
        if not self._is_started:
            return self._is_inherited and self.run_blocking is not None
        return self._copy is None or not self.is_current

    async def resume_after_fork(self) -> None:
        """Start inherited settings as a read would, but log a failure. The user can still call ``start`` once."""
        if self._is_started:
            return
        self._resumed_in = this_process()
        try:
            await self._start_if_inherited()
        except RaftKVError as error:
            self._resumed_in = None
            self._runner.reporter.failed(self._runner.runtime.now(), self._what, error)

    def _writes_of(self, changes: Mapping[str, Record | None], revision: int = 0) -> dict[str, _Write]:
        """Return the writes of one or more transactions.

        :param revision: that of the deletes, which have no record.
        """
        transactions: dict[int, dict[str, bytes | None]] = {}
        for key, record in changes.items():
            values = transactions.setdefault(record.mod_revision if record else revision, {})
            values[key.removeprefix(self.prefix)] = record.value if record else None
        writes: dict[str, _Write] = {}
        for written_at, values in transactions.items():
            together = frozenset(values)
            writes |= {key: _Write(value, written_at, together) for key, value in values.items()}
        return writes

    def _after_copy(self, state: SettingsState[T], records: Mapping[str, Record], revision: int) -> SettingsState[T]:
        """Return the state after those writes of a copy that it does not know; the same object if there are none."""
        known, stored = state.writes or {}, self._writes_of(records)
        seen = {(key, write.value, write.revision) for key, write in known.items()}
        new = {key: write for key, write in stored.items() if (key, write.value, write.revision) not in seen}
        deleted = [key for key, write in known.items() if key not in stored and write.value is not None]
        new |= {key: _Write(None, 0, frozenset([key])) for key in deleted}
        return replace(self._applied(state, new), revision=revision) if new or state.writes is None else state

    def _after_events(self, state: SettingsState[T], events: Iterable[Event]) -> Iterator[SettingsState[T]]:
        """Yield the state after each revision, so that the result does not depend on which events arrive together."""
        for revision, together in groupby(events, lambda event: event.revision):
            writes = self._writes_of({event.key: event.record for event in together}, revision)
            valid = state.valid_revision if state.pending else revision - 1
            yield (state := replace(self._applied(state, writes), revision=revision, valid_revision=valid))

    async def _derive(
        self, records: Mapping[str, Record], revision: int, reads: Reads, own: SettingsState[T] | None = None
    ) -> SettingsState[T]:
        """Return the state of a worker after a copy.

        :param own: its state before; ``None``: that of this worker.
        """
        own = own or self._state
        state = latest = self._after_copy(own, records, revision)
        oldest = 1  # a read of revision 0 would return the latest one
        # A typo that is as old as the history has no earlier value, and affects only its own transaction.
        while not all(each.revision <= oldest and each.together & latest.mistyped for each in latest.pending.values()):
            try:
                state = await self._replay(own, latest, revision, oldest, reads)
                break
            except Compacted as error:
                oldest = error.compact_revision
        old = {write.revision for write in own.pending.values()}
        lacking = {key for key, write in state.pending.items() if key in own.lacking or write.revision not in old}
        return replace(state, lacking=frozenset(lacking.difference(state.accepted)))

    async def _replay(
        self, own: SettingsState[T], latest: SettingsState[T], revision: int, oldest: int, reads: Reads
    ) -> SettingsState[T]:
        """Go back to valid values, the worker's own ones or the oldest revision, and apply the events since then."""

        def explain(pending: Mapping[str, _Write]) -> None:
            if keys := latest.mistyped or [key for key, write in pending.items() if write.value == stored.get(key)]:
                reads.explain(f"an invalid value makes it replay the history; correct {self._listed(keys)}")

        stored = _changed(latest.accepted, {key: write.value for key, write in latest.pending.items()})
        explain(latest.pending)
        state, at = latest, revision
        # After a restore, the worker's own revision can have other records. It then goes back further.
        while state.pending and at > oldest and not (at == own.revision and state is own):
            earlier = min(2 * at - revision, *(write.revision - 1 for write in state.pending.values()))
            at = max(earlier, oldest, own.revision if own.revision < at else 0)
            state = self._after_copy(own, *await self._read(reads, at))
        while at < revision:
            events, reached = await self._send(operations.poll(self._edges, at, reads.reading), reads)
            if reached <= at:  # the node lags or was restored; a read waits for it, or fails
                await self._read(reads, revision)
            for state in self._after_events(state, [each for each in events if each.revision <= revision]):  # noqa: B020
                explain(state.pending)
                await self._runner.runtime.next_turn()
                self._seconds_left(reads)
            at = max(at, reached)
        return state

    def _before_copy(self, derived: SettingsState[T] | None) -> None:
        self._show_state(derived or self._state)

    def _before_events(self, events: Iterable[Event]) -> None:
        for state in self._after_events(self._state, events):
            self._show_state(state)

    def _show_state(self, state: SettingsState[T]) -> None:
        before, self._state = self._state, state
        if before.writes is None or state.current is not before.current or state.lacking != before.lacking:
            self._readable = self._completed(state) if state.lacking else state.current
        self._report(state.ignored, state.pending)
        if state.pending and self._checked_until is not self._stop:
            self._checked_until = self._stop
            self._runner.spawn(self._check_new_workers(self._stop))

    async def _check_new_workers(self, stop: Flag) -> None:
        """While writes are invalid, read the settings as a new worker would, and log an error if it could not."""
        runtime, checked, due = self._runner.runtime, None, 0.0
        while not stop.is_set and (own := self._state).pending:
            if (mark := (own.valid_revision, own.pending.keys())) != checked or runtime.now() >= due:
                checked, due = mark, runtime.now() + _CHECK_SECONDS
                try:
                    state = await self._state_of_new_worker(own, Reads(LATEST, stop))
                except RaftKVError as error:
                    if not stop.is_set:
                        self._runner.reporter.failed(runtime.now(), f"the check of {self._what}", error)
                else:
                    if state.lacking and self._completed(state) is None:
                        self._runner.reporter.new_workers_fail(self._stale(self._problem(state)))
                        due = math.inf
            await runtime.wait(stop, _CHECK_PAUSE_SECONDS)
        if self._checked_until is stop:
            self._checked_until = Flag()

    async def _state_of_new_worker(self, own: SettingsState[T], reads: Reads) -> SettingsState[T]:
        try:
            await self._read(reads, own.valid_revision or 1)
        except Compacted:
            return await self._derive(*await self._read(reads), reads, self._defaults)
        return replace(own, lacking=frozenset(own.pending.keys() - own.accepted.keys()))  # a replay would end here

    def _completed(self, state: SettingsState[T]) -> T | None:
        """Return the settings with the fallback's values for the lacking keys, if that is possible."""
        if self._fallback_instance is None:
            return None
        try:
            return self._model.complete(state.accepted, self._fallback_instance, state.lacking)
        except Exception, SystemExit:  # a validator can raise anything
            return None

    def _problem(self, state: SettingsState[T]) -> str:
        """Return why a state has nothing readable."""
        if not state.lacking:
            return "has no copy yet"
        keys = self._listed(state.lacking)
        if others := _needed(state.lacking, state.pending) - state.lacking:
            keys += f", in a refused transaction with {self._listed(others)}"
        more = "" if self._fallback_instance is None else "; the fallback's value is invalid beside the stored ones"
        return f"has no valid value for {keys}; correct or delete the invalid key ('ignored' has the reason){more}"

    def _listed(self, keys: Iterable[str]) -> str:
        return ", ".join(repr(self.prefix + key) for key in sorted(keys))

    def _applied(self, state: SettingsState[T], new: Mapping[str, _Write]) -> SettingsState[T]:
        """Return the state after all new and pending writes that leave the settings valid."""
        writes = {**(state.writes or {}), **new}
        current, accepted, fields = state.current, state.accepted, self._model.keys
        pending = {key: write for key, write in writes.items() if key in fields and write.value != accepted.get(key)}
        reasons: dict[str, str] = {}
        mistyped: set[str] = set()
        before = None
        while pending and len(pending) != before:  # one value may need another
            before = len(pending)
            for attempt in _attempts(pending, mistyped):
                if not (changes := {key: pending[key].value for key in attempt if key in pending}):
                    continue
                values = _changed(accepted, changes)
                try:
                    current = self._model.build(values)
                except (Exception, SystemExit) as error:  # a validator can raise anything
                    reasons |= dict.fromkeys(changes, _reason_of(error))
                    mistyped.update(error.mistyped if isinstance(error, InvalidValue) else ())
                else:
                    accepted = values
                    for key in changes:
                        del pending[key]
        pending = {key: write._replace(together=write.together.intersection(pending)) for key, write in pending.items()}
        writes = {key: write for key, write in writes.items() if write.value is not None} | pending
        ignored = {key: "there is no such field" for key in writes if key not in fields}
        ignored |= {key: reasons[key] for key in pending}
        lacking = frozenset(key for key in state.lacking if key in pending and key not in accepted)
        state = SettingsState(current=current, accepted=accepted, ignored=ignored, writes=writes, pending=pending)
        return replace(state, lacking=lacking, mistyped=frozenset(mistyped.intersection(pending)))

    def _report(self, ignored: Mapping[str, str], pending: Mapping[str, _Write]) -> None:
        """Log each ignored key once, and a field's key again if it gets another invalid value."""
        warned, self._warned = self._warned, set()
        for key, reason in ignored.items():
            write = pending.get(key)
            self._warned.add(mark := (key, None if write is None else write.value))
            if mark in warned:
                continue
            if write is not None:
                own = "its default" if write.value is None else "its value"
                subject = "its transaction" if len(write.together) > 1 else own
                reason = f"{subject} is invalid; the attribute 'ignored' of the settings has the reason"
            self._runner.reporter.ignored(self.prefix + key, reason)


def _changed(values: Mapping[str, bytes], changes: Mapping[str, bytes | None]) -> dict[str, bytes]:
    """Return the values after changes. They are sorted, so that all workers meet the same invalid one first."""
    return {key: value for key, value in sorted({**values, **changes}.items()) if value is not None}


def _reason_of(error: BaseException) -> str:
    return str(error) if isinstance(error, InvalidValue) else f"{type(error).__name__}: {error}"


def _attempts(pending: Mapping[str, _Write], mistyped: set[str]) -> Iterator[Iterable[str]]:
    """Yield the sets of keys to try in turn. The last one with a key is the smallest, and explains its refusal.

    The caller updates both arguments after each attempt.
    """
    keys = sorted(pending, key=lambda key: pending[key].revision)
    yield keys
    if not pending:
        return
    together = {key: pending[key].together for key in keys}
    needed = {each: _needed(each, pending) for each in dict.fromkeys(together.values())}
    revisions = [frozenset(group) for _, group in groupby(keys, lambda key: pending[key].revision)]
    # All but one, for values that are valid only together. Of two that conflict, running workers have the older one.
    for omitted in dict.fromkeys([frozenset(mistyped.intersection(keys)), *reversed(revisions)]):
        if omitted:
            yield [key for key in keys if needed[together[key]].isdisjoint(omitted)]
        if len(pending) < len(keys):
            return  # the next round has only the omitted keys
    yield from map(sorted, needed.values())


def _needed(keys: frozenset[str], pending: Mapping[str, _Write]) -> frozenset[str]:
    """Return those of the keys that are pending, and all others without which their writes must not apply."""
    found: frozenset[str] = frozenset()
    while more := keys.intersection(pending) - found:
        found |= more
        keys = keys.union(*{pending[key].together for key in more})
    return found
