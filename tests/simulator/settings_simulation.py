"""Simulates one seed of workers with settings and caches that restart and are cut off, while an operator makes typos.

The key always exists, so no worker may see its default. Each transaction also writes a copy and an unknown key, and
creates or deletes an extra key. A typo is in the key or in a note; the operator may repeat, correct or delete it.
A valid transaction can be followed by a write or delete that breaks a rule about two of its fields. While the history
has valid values, each worker must have the settings of one that gets all events from the log.
At the end, a proxy refuses all workers for over a minute.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import count
from random import Random
from typing import Any, Final
from unittest import mock

from twisted.internet.protocol import Protocol
from twisted.internet.task import deferLater

from raftkv.client import Compare, Delete, Event, Put, Record, StaleCache
from raftkv.client.recipes.settings_program import SettingsProgram, SettingsState
from raftkv.errors import OutcomeUnknown, RequestTimeout
from raftkv.interfaces import Result
from raftkv.raft.messages import Entry
from raftkv.testing.clock import NodeClock
from tests.simulator.checkers import Violation
from tests.simulator.client_scenario import ClientScenario
from tests.simulator.outcome import Outcome, paused_collector
from tests.simulator.ports.python_client import ClientMachine
from tests.simulator.reference_store import ReferenceStore
from tests.simulator.shrinking import COMPLETE, Reduction

_FAULT_SECONDS: Final = 12.0
_KEY: Final = "shop/limit"
_COPY: Final = "shop/copy"
_EXTRA: Final = "shop/extra"  # exists beside a value that ends with "+"
_NOTE: Final = "shop/note"
_LOW: Final = "shop/low"
_HIGH: Final = "shop/high"
_DEFAULT: Final = "default"
_FALLBACK: Final = "fallback"
_TYPO: Final = "typo"
_KINDS: Final = (("settings", False), ("settings", True), ("cache", False), ("cache", True))  # and if with a fallback


@dataclass(frozen=True)
class _Settings:
    limit: str = _DEFAULT
    copy: str = _DEFAULT
    extra: str = _DEFAULT
    note: int = 0
    low: int = 0
    high: int = 0

    def __post_init__(self) -> None:
        if self.limit.startswith(_TYPO):
            raise ValueError("mistyped")
        if self.low > self.high:
            raise ValueError("low is above high")

    def checked_limit(self) -> str:
        is_whole = (self.copy, self.extra) == (self.limit, self.limit if self.limit.endswith("+") else _DEFAULT)
        if not is_whole and self.limit not in (_FALLBACK, _DEFAULT):  # the last is checked as a wrong setting
            raise Violation("split transaction", f"a worker has {self}")
        return self.limit


def _changes(value: str, mistyped: str | None = None) -> list[Put | Delete]:
    return [
        Put(_KEY, _TYPO if mistyped == _KEY else value),
        Put(_COPY, value),
        Put(_EXTRA, value) if value.endswith("+") else Delete(_EXTRA),
        Put(_NOTE, _TYPO) if mistyped == _NOTE else Delete(_NOTE),
        *(Put(key, str(int(value.strip("v+")) + 1)) for key in (_LOW, _HIGH)),
        Put("shop/unknown", value),
    ]


class _RefusingProxy(Protocol):
    def dataReceived(self, data: bytes) -> None:
        body = b'{"error": "forbidden", "message": "the role was revoked"}'
        head = b"HTTP/1.1 403 Forbidden\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body)
        self.transport.write(head + body)  # type: ignore[union-attr]  # it is connected


class _RunningWorker:
    """Settings that get each event of the log, and so never load a copy."""

    def __init__(self) -> None:
        runner = mock.Mock(spawn=lambda check: check.close())
        self._program = SettingsProgram(runner, "shop/", _Settings, start_within=None)
        self._states = [self._program._state]  # by revision

    def state_at(self, revision: int, reference: ReferenceStore) -> SettingsState[_Settings] | None:
        """Return its state at a revision; ``None`` if no earlier revision with valid values can still be read."""
        for each in range(len(self._states), revision + 1):
            changes = [(key.decode(), row) for key, row, _ in reference.changes(each) if key.startswith(b"shop/")]
            self._program._before_events([_event(key, row and row[0], each) for key, row in changes])
            self._states.append(self._program._state)
        kept = self._states[max(1, reference.compact_revision) : revision + 1]
        return None if all(state.pending for state in kept) else kept[-1]


def _event(key: str, value: bytes | None, revision: int) -> Event:
    if value is None:
        return Event(type="delete", key=key, revision=revision, record=None, previous=None, is_last=True)
    record = Record(key=key, value=value, create_revision=1, mod_revision=revision, version=1)
    return Event(type="put", key=key, revision=revision, record=record, previous=None, is_last=True)


class _Worker:
    """One life of a worker.

    :ivar oldest: the place of the oldest value that it may still read, among the valid ones in the log.
    """

    def __init__(self, machine: ClientMachine, kind: str, has_fallback: bool, stored: int) -> None:
        self.machine = machine
        self.has_fallback = has_fallback
        self.oldest = stored if kind == "settings" and not has_fallback else 0  # the others take a stale copy
        self._read: Callable[[], str]
        self.view: Any
        if kind == "settings":
            fallback = _Settings(_FALLBACK) if has_fallback else None
            self.view = settings = machine.client.settings("shop/", _Settings, start_within=0.5, fallback=fallback)
            self._read = lambda: settings.current.checked_limit()
        else:
            values = {"limit": _FALLBACK} if has_fallback else None
            self.view = cache = machine.client.cache("shop/", start_within=0.5, fallback=values)
            self._read = lambda: cache.get("limit", _DEFAULT)

    def read(self) -> str | None:
        """Return the value; ``None`` if the read raises."""
        try:
            return self._read()
        except StaleCache:
            return None


class SettingsSimulation(ClientScenario):
    """One run."""

    def __init__(self, seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> None:
        super().__init__(Random(f"raftkv settings {seed}"), keep_trace=keep_trace)
        self.counts: Counter[str] = Counter()
        self._reduction = reduction
        self._values: list[str] = []  # the valid ones, in the order of the log
        self._stored: set[str] = set()  # also those of refused transactions
        self._first_index = 0  # of the entry that has created the key
        self._holders: set[str] = set()  # the nodes that have applied it
        self._is_mistyped = False
        self._numbers = count()
        self._last: list[_Worker] = []
        self._all_along = _RunningWorker()
        self._is_over = self._is_refusing = False
        self._operator = self._machine().client
        self.faults = self._draw_faults(reduction, self._burst, self._burst)

    def simulate(self) -> None:
        """Inject faults, then refusals, and require that all workers recover from each without a restart."""
        cluster = self.cluster
        cluster.start_all()
        self._start(self._set_valid())
        self._require(lambda: len(self._holders) == len(cluster.names), "all nodes have the first value")
        for kind, has_fallback in _KINDS[: self._reduction.clients or None]:
            self._start(self._work(kind, has_fallback, Random(self._rng.getrandbits(64))))
        self._start(self._operate(Random(self._rng.getrandbits(64))))
        self.faults.start()
        cluster.clock.advance(min(_FAULT_SECONDS, self._reduction.seconds or _FAULT_SECONDS))
        self.faults.end_all()
        self._is_over = True
        self._require(lambda: not self._running, "all starts end")
        self._require_new_value()
        self._refuse()
        self._require_new_value()

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        records = self.cluster.replay.reference.records
        if (record := records.get(_KEY.encode())) is not None:
            self._stored.add(value := record[0].decode())
            if entry.index >= (first := self._first_index or entry.index):
                self._first_index = first
                self._holders.add(name)
            self._is_mistyped = value.startswith(_TYPO) or _NOTE.encode() in records
            if not self._is_mistyped and value not in self._values[-1:]:
                self._values.append(value)

    def _require_new_value(self) -> None:
        self._start(self._set_valid())
        self._require(lambda: not self._running, "the operator corrects the key")
        self._require(lambda: all(each.read() == self._values[-1] for each in self._last), "all workers catch up")

    def _refuse(self) -> None:
        clock, self._is_refusing = self.cluster.clock, True
        for worker in self._last:
            worker.machine.cut_until = clock.seconds() + 6  # ends its stream
        for seconds, may_read in ((59, True), (25, False)):
            clock.advance(seconds)
            for worker in self._last:
                if (value := worker.read()) != (self._values[-1] if may_read or worker.has_fallback else None):
                    raise Violation("refused worker", f"it has read {value!r}; a minute has passed: {not may_read}")
        self._is_refusing = False

    async def _work(self, kind: str, has_fallback: bool, rng: Random) -> None:
        clock = self.cluster.clock
        while True:
            worker = _Worker(self._machine(), kind, has_fallback, len(self._values) - 1)
            # That error is right while a refused transaction has created a key; any other one fails the run.
            reporter: Any = worker.machine.client._runner.reporter
            reporter.new_workers_fail = lambda _: self.counts.update(["errors_for_new_workers"])
            if rng.random() < 0.3:
                worker.machine.cut_until = clock.seconds() + rng.uniform(0, 2)
            is_after_typo = self._is_mistyped
            await worker.view.start()
            self.counts["starts_from_history"] += is_after_typo and self._is_mistyped and worker.read() in self._values
            for _ in range(rng.randint(1, 20)):
                self._check(worker, kind)
                await deferLater(clock, 0.1)
            if self._is_over:
                self._last.append(worker)
                return
            await worker.machine.client.close()

    def _check(self, worker: _Worker, kind: str) -> None:
        value = worker.read()
        is_exact = kind == "settings" and self._compare(worker)
        if value == (_FALLBACK if worker.has_fallback else None):
            self.counts["fallbacks_read" if worker.has_fallback else "reads_refused"] += 1
        elif value in self._values[worker.oldest :]:
            self.counts["values_read"] += 1
        # Without valid values in the history, a second typo hides that the first one belonged to a transaction.
        elif is_exact or value not in self._stored:
            raise Violation("wrong setting", f"{kind}: read {value!r}, expected one of {self._values[worker.oldest :]}")

    def _compare(self, worker: _Worker) -> bool:
        """Require the state of the running worker if the history has valid values; return whether it has."""
        program = worker.view._program
        if (expected := self._all_along.state_at(program.revision, self.cluster.replay.reference)) is None:
            return False
        self.counts["comparisons_beside_typos"] += bool(expected.pending)
        state = program._state
        if (state.current, state.ignored) != (expected.current, expected.ignored):
            raise Violation("other settings", f"at revision {program.revision}: found {state}, expected {expected}")
        if state.lacking - (expected.pending.keys() - expected.accepted.keys()):
            raise Violation("other settings", f"at revision {program.revision}, it lacks {sorted(state.lacking)}")
        return True

    async def _operate(self, rng: Random) -> None:
        while not self._is_over:
            value = f"v{next(self._numbers)}{rng.choice(['', '+'])}"
            mistyped = rng.choice([None, _KEY, _NOTE])
            await self._write(_changes(value, mistyped))
            await deferLater(self.cluster.clock, rng.expovariate(2))
            if mistyped is None:
                if rng.random() < 0.6:
                    self.counts["broken_rules"] += 1
                    breach: Put | Delete = Put(_HIGH, "0") if rng.random() < 0.5 else Delete(_HIGH)
                    await self._write([breach], Compare(_COPY, "value", "=", value))
                    await deferLater(self.cluster.clock, rng.expovariate(1))
                continue
            repairs: dict[str, Put | Delete] = {"second_typos": Put(mistyped, f"{_TYPO} again")}
            repairs |= {"corrected_typos": Put(_KEY, value)} if mistyped == _KEY else {"deleted_typos": Delete(_NOTE)}
            for kind, change in repairs.items():
                if rng.random() < 0.6:
                    self.counts[kind] += 1
                    await self._write([change], Compare(_COPY, "value", "=", value))  # the typo may have been lost
                    await deferLater(self.cluster.clock, rng.expovariate(2))

    async def _set_valid(self) -> None:
        await self._operator.transaction(success=_changes(f"v{next(self._numbers)}"), timeout=60)

    async def _write(self, changes: Sequence[Put | Delete], *compare: Compare) -> None:
        try:
            await self._operator.transaction(compare=compare, success=changes)
        except RequestTimeout, OutcomeUnknown:
            self.counts["failed_calls"] += 1

    def _burst(self, node: str, calls: int) -> None:
        for _ in range(min(calls, 4)):
            self._start(self._write([Put("other", "")]))

    def _machine(self) -> ClientMachine:
        return ClientMachine(self.cluster, self._accept, Random(self._rng.getrandbits(64)), label="c", timeout=2)

    def _accept(self, name: str) -> tuple[Any, NodeClock] | None:
        accepted = super()._accept(name)
        return (_RefusingProxy(), accepted[1]) if accepted and self._is_refusing else accepted


@paused_collector()
def run_settings_seed(seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> Outcome:
    """Simulate one seed."""
    simulation = SettingsSimulation(seed, keep_trace=keep_trace, reduction=reduction)
    return simulation.run(seed, simulation.counts)
