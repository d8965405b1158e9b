"""A cache that keeps a valid instance of the user's class of settings, whatever its keys contain.

- ``current`` is always valid. If all stored values are valid together, it has exactly those.
- Only the client's thread or event loop changes it, before the cache shows the change. Readers need no lock.
- The log gets neither a value nor the text of a validator, which can contain one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Generic, NamedTuple, TypeVar

from raftkv.client.model import Event
from raftkv.client.process import Process, this_process
from raftkv.client.programs.cache_program import CacheProgram
from raftkv.client.programs.engine import Engine
from raftkv.client.programs.settings_models import InvalidValue, SettingsModel
from raftkv.client.results import Record
from raftkv.errors import Conflict, RaftKVError

T = TypeVar("T")


class _Write(NamedTuple):
    """The last write of a key.

    :ivar value: ``None`` for a delete.
    :ivar is_early: whether it was there at the start, and so can apply without the rest of its transaction.
    """

    value: bytes | None
    revision: int
    is_early: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingsState(Generic[T]):
    """The settings at one revision. All keys are without the prefix.

    :ivar accepted: the values that ``current`` was made of.
    :ivar ignored: the reason for each key whose last write does not apply.
    :ivar writes: ``None`` before the first copy from the cluster.
    """

    current: T
    accepted: Mapping[str, bytes]
    ignored: Mapping[str, str]
    writes: Mapping[str, _Write] | None


class SettingsProgram(CacheProgram, Generic[T]):
    """The parameters are those of the client's ``settings``."""

    _noun = "the settings cache"

    def __init__(self, engine: Engine, prefix: str | bytes, model: type[T], *, start_within: float | None) -> None:
        super().__init__(engine, prefix, start_within=start_within)
        self._model = SettingsModel(model)
        self._state = SettingsState(current=self._model.build({}), accepted={}, ignored={}, writes=None)
        self._warned: set[tuple[str, bytes | None]] = set()  # ignored keys, with the values of those that are known
        self._resumed_in: Process | None = None  # the process in which a job has started them, and the user has not

    def read(self) -> SettingsState[T]:
        """Return the state; from any thread. In the child of a fork, this starts the cache like any read of it."""
        try:
            self._current()
        except Conflict:
            # Twisted serves requests while a service starts, and the defaults are safe if the start may end with them.
            if not self._is_started or self._start_within is None:
                raise
        return self._state

    async def start(self) -> None:
        """Read the settings, and keep them current from then on."""
        if self._is_started and self._resumed_in is this_process():
            self._resumed_in = None
            await self._start_if_inherited()  # waits for the job's attempt, and repeats it if that fails
            return
        self._warned = set()  # each worker logs what it ignores, also if its parent has done so
        self._engine.settings.add(self)
        await super().start()

    @property
    def _is_started(self) -> bool:
        return not self._stop.is_set and self._process is this_process()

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
            self._engine.reporter.failed(self._engine.runtime.now(), self._what, error)

    def _before_copy(self, records: Mapping[str, Record]) -> None:
        known = self._state.writes
        writes = dict.fromkeys(self._state.accepted, _Write(None, 0))
        for record in records.values():
            key = record.key.removeprefix(self.prefix)
            early = _Write(record.value, record.mod_revision, is_early=True)
            writes[key] = early if known is None or known.get(key) == early else early._replace(is_early=False)
        self._update(writes)

    def _before_events(self, events: Iterable[Event]) -> None:
        # One revision at a time, so that the result does not depend on which events arrive together.
        for revision, together in groupby(events, lambda event: event.revision):
            writes = dict(self._state.writes or {})
            for event in together:
                value = None if event.record is None else event.record.value
                writes[event.key.removeprefix(self.prefix)] = _Write(value, revision)
            self._update(writes)

    def _update(self, writes: Mapping[str, _Write]) -> None:
        """Apply all writes that leave the settings valid, and report the others."""
        current, accepted, fields = self._state.current, self._state.accepted, self._model.keys
        pending = {key: write for key, write in writes.items() if key in fields and write.value != accepted.get(key)}
        reasons: dict[str, str] = {}
        before = None
        while pending and len(pending) != before:  # one value may need another
            before = len(pending)
            for attempt in _attempts(pending):
                if not (changes := {key: pending[key].value for key in attempt if key in pending}):
                    continue
                values = {key: value for key, value in {**accepted, **changes}.items() if value is not None}
                try:
                    current = self._model.build(values)
                except (Exception, SystemExit) as error:  # a validator can raise anything
                    reason = str(error) if isinstance(error, InvalidValue) else f"{type(error).__name__}: {error}"
                    reasons |= dict.fromkeys(changes, reason)
                else:
                    accepted = values
                    pending = {key: write for key, write in pending.items() if key not in changes}
        writes = {key: write for key, write in writes.items() if write.value is not None or key in pending}
        ignored = {key: "there is no such field" for key in writes if key not in fields}
        ignored |= {key: reasons[key] for key in pending}
        self._state = SettingsState(current=current, accepted=accepted, ignored=ignored, writes=writes)
        self._report(ignored, pending)

    def _report(self, ignored: Mapping[str, str], pending: Mapping[str, _Write]) -> None:
        """Log each ignored key once, and a field's key again if it gets another invalid value."""
        warned, self._warned = self._warned, set()
        for key, reason in ignored.items():
            write = pending.get(key)
            self._warned.add(mark := (key, None if write is None else write.value))
            if mark in warned:
                continue
            if write is not None:
                is_alone = write.is_early or sum(each.revision == write.revision for each in pending.values()) == 1
                subject = "its default" if write.value is None else "its value" if is_alone else "its transaction"
                reason = f"{subject} is invalid; the attribute 'ignored' of the settings has the reason"
            self._engine.reporter.ignored(self.prefix + key, reason)


def _attempts(pending: Mapping[str, _Write]) -> list[list[str]]:
    """Return the sets of keys to try in turn. The last one with a key is the smallest, and explains its refusal."""
    keys = sorted(pending, key=lambda key: pending[key].revision)
    revisions = [list(group) for _, group in groupby(keys, lambda key: pending[key].revision)]
    early = [[key] for key in keys if pending[key].is_early]
    deletes = [[key] for key in keys if pending[key].value is None]
    # All but one, for values that are valid only together. Of two that conflict, running workers have the older one.
    omissions = dict.fromkeys(map(frozenset, reversed(early + revisions)))
    others = [[key for key in keys if key not in omitted] for omitted in omissions]
    return [keys, *others, *revisions, *early, *deletes]
