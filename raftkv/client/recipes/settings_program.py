"""A cache that keeps a valid instance of the user's class of settings, whatever its keys contain.

- ``current`` is always valid. If all stored values are valid together, it has exactly those.
- A field never starts with its default while its key exists. It has the last valid value in the history, or else that
  of the fallback, or else ``current`` cannot be read.
- A write applies only with the rest of its transaction. If a key of that is written again, it waits for the new value.
- Only the client's thread or event loop changes it, before the cache shows the change. Readers need no lock.
- The log gets neither a value nor the text of a validator, which can contain one.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import groupby
from traceback import walk_tb
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from raftkv.client.host.process import Process, this_process
from raftkv.client.model import Event
from raftkv.client.recipes.cache_program import CacheProgram, Changes, ReadAt
from raftkv.client.recipes.settings_models import InvalidValue, SettingsModel
from raftkv.client.results import Record
from raftkv.client.sending.call_runner import CallRunner
from raftkv.client.sending.runtime import Flag
from raftkv.client.validation import LATEST
from raftkv.errors import BadRequest, Compacted, RaftKVError

_MAX_EARLIER_READS: Final = 100  # after a change of a field's type, its whole history is invalid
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
    """

    current: T
    accepted: Mapping[str, bytes] = field(default_factory=dict)
    ignored: Mapping[str, str] = field(default_factory=dict)
    writes: Mapping[str, _Write] | None = None
    pending: Mapping[str, _Write] = field(default_factory=dict)
    lacking: frozenset[str] = frozenset()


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

    def _writes_of(self, changes: Changes, revision: int = 0) -> dict[str, _Write]:
        """Return the writes of one or more transactions.

        :param revision: that of the deletes, if it is not that of the newest record.
        """
        revision = revision or max((record.mod_revision for record in changes.values() if record), default=0)
        transactions: dict[int, dict[str, bytes | None]] = {}
        for key, record in changes.items():
            values = transactions.setdefault(record.mod_revision if record else revision, {})
            values[key.removeprefix(self.prefix)] = record.value if record else None
        writes: dict[str, _Write] = {}
        for written_at, values in transactions.items():
            together = frozenset(values)
            writes |= {key: _Write(value, written_at, together) for key, value in values.items()}
        return writes

    async def _read_earlier(self, records: Mapping[str, Record], read_at: ReadAt) -> Sequence[Changes]:
        """Undo invalid transactions, newest first, since one can make older ones invalid.

        :return: the valid records that remain, and then each of these transactions.
        """
        valid = dict(records)
        undone: list[Changes] = []
        while pending := self._applied(self._defaults, self._writes_of(valid)).pending:
            newest = max(write.revision for write in pending.values())
            changes: dict[str, Record | None] = {key: old for key, old in valid.items() if old.mod_revision == newest}
            before: Mapping[str, Record] = {}
            if newest > 1 and len(undone) < _MAX_EARLIER_READS:
                with suppress(Compacted):  # the keys have no earlier value
                    before = await read_at(newest - 1)
                    if missing := before.keys() - valid.keys():
                        changes |= dict.fromkeys(sorted(missing.difference(await read_at(newest))))
            valid = {key: record for key, record in valid.items() if key not in changes}
            valid |= {key: before[key] for key in changes if key in before}
            undone.append(changes)
        return [valid, *reversed(undone)]

    def _before_copy(self, history: Sequence[Changes]) -> None:
        self._show_state(self._with_copy(self._state, history) if history else self._state)

    def _with_copy(self, state: SettingsState[T], history: Sequence[Changes]) -> SettingsState[T]:
        """Return the state after the writes that it lacks. They apply in turn, as in a worker that gets events."""
        steps = [self._writes_of(changes) for changes in history]
        last = {key: write for step in steps for key, write in step.items()}
        known = state.writes or {}
        seen_revision = max((write.revision for write in known.values()), default=0)
        deleted = [key for key, write in known.items() if key not in last and write.value is not None]
        steps[0] |= {key: _Write(None, 0, frozenset([key])) for key in deleted}
        last |= {key: steps[0][key] for key in deleted}
        unseen = {
            key
            for key, write in last.items()
            if key not in known or (known[key].value, known[key].revision) != (write.value, write.revision)
        }
        for step in steps:
            # An old value would count as a correction of its key, and release the rest of a refused transaction.
            missed = {
                key: write
                for key, write in step.items()
                if key in unseen and (write.revision > seen_revision or write is last[key])
            }
            state = self._applied(state, missed)
        lacking = (state.lacking | unseen).intersection(state.pending).difference(state.accepted)
        return replace(state, lacking=lacking)

    def _before_events(self, events: Iterable[Event]) -> None:
        # One revision at a time, so that the result does not depend on which events arrive together.
        for revision, together in groupby(events, lambda event: event.revision):
            writes = self._writes_of({event.key: event.record for event in together}, revision)
            self._show_state(self._applied(self._state, writes))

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
        while not stop.is_set and (pending := self._state.pending):
            if pending != checked or runtime.now() >= due:
                checked, due = pending, runtime.now() + _CHECK_SECONDS
                try:
                    copy = await self._read_copy(LATEST, stop)
                except RaftKVError as error:
                    if not stop.is_set:
                        self._runner.reporter.failed(runtime.now(), f"the check of {self._what}", error)
                else:
                    state = self._with_copy(self._defaults, copy.history)
                    if state.lacking and self._completed(state) is None:
                        self._runner.reporter.new_workers_fail(self._stale(self._problem(state)))
                        due = math.inf
            await runtime.wait(stop, _CHECK_PAUSE_SECONDS)
        if self._checked_until is stop:
            self._checked_until = Flag()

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
        unnamed: dict[str, frozenset[str]] = {}  # the keys that a dataclass's validator has refused together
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
                    unnamed |= dict.fromkeys(changes, frozenset(() if isinstance(error, InvalidValue) else changes))
                    mistyped.update(error.mistyped if isinstance(error, InvalidValue) else ())
                else:
                    accepted = values
                    for key in changes:
                        del pending[key]
        pending = {key: write._replace(together=write.together.intersection(pending)) for key, write in pending.items()}
        writes = {key: write for key, write in writes.items() if write.value is not None} | pending
        ignored = {key: "there is no such field" for key in writes if key not in fields}
        ignored |= {key: reasons[key] for key in pending}
        for keys in dict.fromkeys(unnamed[key] for key in pending):
            refused = [(key, pending[key].value) for key in sorted(keys) if key in pending]
            if len(refused) > 1 and (culprit := self._culprit(accepted, refused)):
                hint = f"(valid without the change of {culprit})"  # a rule about two keys may mean the other one
                ignored |= {key: f"{reasons[key]} {hint}" for key, _ in refused if unnamed[key] is keys}
        lacking = frozenset(key for key in state.lacking if key in pending and key not in accepted)
        return SettingsState(
            current=current, accepted=accepted, ignored=ignored, writes=writes, pending=pending, lacking=lacking
        )

    def _culprit(self, accepted: Mapping[str, bytes], refused: list[tuple[str, bytes | None]]) -> str | None:
        """Return a key without whose change the others are valid, since a validator's error need not name one."""

        def refusal(changes: Iterable[tuple[str, bytes | None]]) -> object:
            try:
                self._model.build(_changed(accepted, dict(changes)))
            except (Exception, SystemExit) as error:  # several rules can have one text
                return _reason_of(error), [line for _, line in walk_tb(error.__traceback__)]
            return None

        whole = refusal(refused)
        key, _ = refused[bisect_left(range(1, len(refused)), True, key=lambda count: refusal(refused[:count]) == whole)]
        return None if refusal(each for each in refused if each[0] != key) else key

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
    return {key: value for key, value in {**values, **changes}.items() if value is not None}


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
