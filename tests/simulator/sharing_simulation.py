"""Simulates one seed of Python clients that divide partitions with ``share``.

- A function counts in its partition's key, from the value that it has read at its start. A step that was stored twice
  or skipped makes that value differ from the key's version.
- In a calm phase, workers join, stop, die or fail, one at a time. Only that worker's partitions may move.
- Then the nodes have faults. Workers also stall, are cut off, disagree on the partitions, or use ``run`` like the
  example of 0.13.0, and an operator releases locks. Afterwards the shares must become even, and a calm phase follows.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple

from twisted.internet.defer import CancelledError, gatherResults
from twisted.internet.task import deferLater

from raftkv.client.deferred import Candidate, KVClient
from raftkv.client.deferred.runtime import write_to_twisted
from raftkv.errors import LockNotHeld, OutcomeUnknown, RequestTimeout
from raftkv.interfaces import Result
from raftkv.raft.messages import Entry
from raftkv.testing.clock import NodeClock
from tests.simulator.checkers import Violation
from tests.simulator.client_scenario import ClientScenario
from tests.simulator.outcome import Outcome, paused_collector
from tests.simulator.ports.python_client import ClientMachine
from tests.simulator.shrinking import COMPLETE, Reduction

_FAULT_SECONDS: Final = 10.0
_WORKERS: Final = 4  # at most, at a time
_TTL_SECONDS: Final = 2.0
_MOVE_SECONDS: Final = 2.0  # the longest pause of a partition in a calm phase
_PREFIX: Final = "p/"
_ELECTIONS: Final = f"elections/{_PREFIX}".encode()
_CALL_ERRORS: Final = (LockNotHeld, OutcomeUnknown, RequestTimeout)


class _Broken(Exception):
    """The failure of a function."""


@dataclass(eq=False, kw_only=True)
class _Worker:
    """A process.

    :ivar shares: false if it has a ``run`` for each of its partitions.
    :ivar running: the partition of each of its functions.
    :ivar stopping: those of them that were cancelled.
    :ivar broken: the partitions whose functions fail.
    """

    process: NodeClock
    machine: ClientMachine
    partitions: frozenset[str]
    shares: bool
    candidates: list[Candidate] = field(default_factory=list)
    running: list[str] = field(default_factory=list)
    stopping: set[str] = field(default_factory=set)
    broken: set[str] = field(default_factory=set)

    def __repr__(self) -> str:
        return f"{self.process.name} with {self.running}"


class _Start(NamedTuple):
    """The start of a function."""

    partition: str
    worker: _Worker
    time: float
    pause_seconds: float  #: since the last end of a function of this partition


class SharingSimulation(ClientScenario):
    """One run."""

    def __init__(self, seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> None:
        super().__init__(Random(f"raftkv sharing {seed}"), keep_trace=keep_trace)
        self.counts: Counter[str] = Counter()
        self._reduction = reduction
        self._random = Random(self._rng.getrandbits(64))  # of the workers' events
        self._size = self._rng.choice((2, 5, 6, 7, 9))
        self._workers: list[_Worker] = []  # those that are neither stopped nor dead
        self._gone: list[_Worker] = []
        self._starts: list[_Start] = []
        self._ended_at: dict[str, float] = {}
        self._has_faults = False
        self._operator = ClientMachine(
            self.cluster, self._accept_until_crash, Random(self._rng.random()), timeout=2
        ).client
        self.faults = self._draw_faults(reduction, self._burst, self._burst)
        clock, after_event = self.cluster.clock, self.cluster.clock.after_event
        assert after_event is not None
        clock.after_event = lambda process: after_event(process) if process.name in self.cluster.nodes else None

    def simulate(self) -> None:
        """Run a calm phase, the faults, and another calm phase. Then stop all workers."""
        clock, rng = self.cluster.clock, self._random
        self.cluster.start_all()
        self._join(self._size)
        self._settle()
        for event in (self._calm_join, self._calm_join, rng.choice((self._calm_stop, self._calm_death))):
            event()
        if rng.random() < 0.3:
            self._calm_failure()

        self._has_faults = True
        self.faults.start()
        end = clock.seconds() + min(_FAULT_SECONDS, self._reduction.seconds or _FAULT_SECONDS)
        while clock.seconds() < end:
            self._disturb()
            clock.run_until(min(end, clock.seconds() + rng.expovariate(1.5)))
        self.faults.end_all()
        self._has_faults = False
        for worker in self._workers:
            worker.broken.clear()
            worker.process.resume()
        clock.run_until(max(each.machine.cut_until for each in (*self._workers, *self._gone)))
        self._require(self._is_covered, "each partition runs")
        self._settle()

        for worker in [each for each in self._workers if not each.shares or len(each.partitions) != self._size]:
            self._stop(worker)
        if not self._workers:
            self._join(self._size)
        self._settle()
        # The waiting campaign of a dead worker with run() would take a released partition for its time to live.
        if all(len(queue) <= 1 for queue in self.cluster.replay.reference.queues.values()):
            (self._calm_stop if len(self._workers) > 2 else self._calm_join)()
        self._stop_all()

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        for key, (value, _, _, version, _) in self.cluster.replay.reference.records.items():
            if key.startswith(b"steps/") and int(value) != version:
                raise Violation("wrong step", f"{key!r} is {int(value)} after {version} writes")

    # -- the promises ------------------------------------------------------------------------------------------------

    def _holders(self) -> dict[str, tuple[str, int]]:
        """Return the worker's name and the lease of each election."""
        queues = self.cluster.replay.reference.queues.items()
        return {
            name.removeprefix(_ELECTIONS).decode(): (queue[0].label.decode(), queue[0].lease)
            for name, queue in queues
            if queue
        }

    def _is_covered(self) -> bool:
        """Return whether each partition has one function, in the worker that holds it."""
        running = sorted((name, each.process.name) for each in self._workers for name in each.running)
        held = sorted((name, label) for name, (label, _) in self._holders().items() if "/" not in name)
        return running == held and {name for name, _ in held} == set().union(*(w.partitions for w in self._workers))

    def _is_settled(self) -> bool:
        """Return whether all partitions run, all stops have ended, and all workers take part without resting."""
        if self._running or any(each.stopping for each in self._workers) or not self._is_covered():
            return False
        rows = self.cluster.replay.reference.records
        offers = {label: name for name, (label, _) in self._holders().items() if "/" in name}
        return offers.keys() == {each.process.name for each in self._workers if each.shares} and not any(
            b"resting" in rows[_ELECTIONS + name.encode()][0] for name in offers.values()
        )

    def _is_even(self) -> bool:
        sharing = [each for each in self._workers if each.shares]
        return all(
            len(a.running) - len(b.running) <= 1 for a in sharing for b in sharing if a.partitions == b.partitions
        )

    def _settle(self) -> None:
        """Require even shares that last for half a second, and one lease for each worker."""
        starts = None
        while starts != len(self._starts):
            self._require(self._is_settled, "all workers take part")
            if not self._wait(lambda: self._is_settled() and self._is_even(), 15):
                raise Violation("uneven shares", f"the workers are {self._workers}")
            starts = len(self._starts)
            self.cluster.clock.advance(0.5)
            if not (self._is_settled() and self._is_even()):
                starts = None
            self.counts["waits"] += 1
            if self.counts["waits"] > 30:
                raise Violation("liveness", "the partitions keep moving")
        leases = Counter(label for label, _ in {*self._holders().values()})
        if any(leases[each.process.name] != 1 for each in self._workers if each.shares):
            raise Violation("several leases", f"the elections are {self._holders()}")

    def _wait(self, condition: Callable[[], bool], seconds: float = 20) -> bool:
        """Look at a condition every 50 ms, which is cheaper than after each event; return whether it is met."""
        for _ in range(round(seconds * 20)):
            if condition():
                return True
            self.cluster.clock.advance(0.05)
        return False

    def _require(self, condition: Callable[[], bool], what: str) -> None:
        if not self._wait(condition):
            raise Violation("liveness", f"not within 20 seconds: {what}; {self._workers}, {self._holders()}")

    def _moves_of(self, event: Callable[[], object]) -> list[_Start]:
        """Return the starts that follow an event."""
        before = len(self._starts)
        event()
        self._settle()
        return self._starts[before:]

    def _check_moves(self, moves: list[_Start], share: Iterable[str], what: str) -> None:
        if sorted(each.partition for each in moves) != sorted(share):
            raise Violation("needless move", f"after a {what} with the share {share}, these have started: {moves}")
        if what != "death" and (late := [each for each in moves if each.pause_seconds > _MOVE_SECONDS]):
            raise Violation("late move", f"after a {what}: {late}")
        self.counts[f"calm_{what}s"] += 1

    def _calm_join(self) -> None:
        moves = self._moves_of(partial(self._join, self._size))
        self._check_moves(moves, self._workers[-1].running, "join")

    def _calm_stop(self) -> None:
        worker = self._random.choice(self._workers)
        share = worker.running.copy()
        self._check_moves(self._moves_of(partial(self._stop, worker)), share, "stop")
        self._check_timers(worker)

    def _calm_death(self) -> None:
        worker, died_at = self._random.choice(self._workers), self.cluster.clock.seconds()
        moves = self._moves_of(partial(self._kill, worker))
        self._check_moves(moves, worker.running, "death")
        # A third of the lease may have passed since the last keepalive, and the nodes' clocks drift.
        if not all(_TTL_SECONDS / 2 < each.time - died_at < 1.2 * _TTL_SECONDS + _MOVE_SECONDS for each in moves):
            raise Violation("late move", f"after a death at {died_at}: {moves}")

    def _calm_failure(self) -> None:
        """Let all functions of a worker fail, except one."""
        worker, before = self._random.choice(self._workers), len(self._starts)
        kept = worker.running[:1]
        worker.broken |= worker.partitions - {*kept}
        self._require(lambda: worker.running == kept and self._is_covered(), "the failing partitions move")
        if moves := [each for each in self._starts[before:] if each.partition in kept]:
            raise Violation("needless move", f"after failures of other partitions: {moves}")
        self.counts["calm_failures"] += 1

    def _check_timers(self, worker: _Worker) -> None:
        if timers := worker.process.getDelayedCalls():
            raise Violation("timer left", f"{worker} has {timers}")

    def _stop_all(self) -> None:
        """Stop the dead workers too, so that no coroutine is left for the garbage collector of a later run."""
        dead = [each for each in self._gone if each.process.is_paused]
        for worker in dead:
            worker.process.resume()
        for worker in (*dead, *self._workers):
            self._stop(worker)
        reference = self.cluster.replay.reference
        self._require(lambda: not (self._running or any(each.running for each in self._gone)), "all workers stop")
        self._require(lambda: not reference.leases, "all leases end")
        self.cluster.clock.advance(0.2)
        for worker in self._gone:
            self._check_timers(worker)

    # -- the workers -------------------------------------------------------------------------------------------------

    def _join(self, partitions: int | list[str], *, shares: bool = True) -> None:
        name = f"w{len(self._workers) + len(self._gone)}"
        process, rng = NodeClock(self.cluster.clock, name=name), Random(self._random.getrandbits(64))
        machine = ClientMachine(self.cluster, self._accept_until_crash, rng, process=process, label=name, timeout=2)
        client = machine.client
        client._runner.reporter._write = self._log
        names = frozenset(map(str, range(partitions) if isinstance(partitions, int) else partitions))
        worker = _Worker(process=process, machine=machine, partitions=names, shares=shares)
        work = partial(self._work, worker, rng)
        if shares:
            worker.candidates = [client.share(_PREFIX, partitions, work, ttl=_TTL_SECONDS)]
        else:
            elections = {each: client.election(_PREFIX + each) for each in sorted(names)}
            worker.candidates = [each.run(partial(work, key), ttl=_TTL_SECONDS) for key, each in elections.items()]
        self._workers.append(worker)
        self._start(self._call_all(worker, Candidate.start))

    def _stop(self, worker: _Worker) -> None:
        if worker in self._workers:
            self._workers.remove(worker)
            self._gone.append(worker)
        worker.process.resume()
        self._start(self._call_all(worker, Candidate.stop))

    def _kill(self, worker: _Worker) -> None:
        self._workers.remove(worker)
        self._gone.append(worker)
        worker.process.pause()

    async def _call_all(self, worker: _Worker, method: Any) -> None:
        await gatherResults([method(each) for each in worker.candidates], consumeErrors=True)

    def _disturb(self) -> None:
        """Inject a fault of a worker."""
        rng, clock = self._random, self.cluster.clock
        worker, seconds = rng.choice(self._workers), rng.uniform(0.2, 2) * _TTL_SECONDS
        kinds = ["stalls", "cuts", "failures", "unlocks", "unlocks"]
        if len(self._workers) < (self._reduction.clients or _WORKERS):
            kinds += ["joins", "joins", "disagreeing_joins", "joins_with_run"]
        if len(self._workers) > 1:
            kinds += ["stops", "stops", "deaths"]
        self.counts[kind := rng.choice(kinds)] += 1
        match kind:
            case "stalls":
                worker.process.pause()
                clock.callLater(seconds, lambda: worker.process.resume() if worker in self._workers else None)
            case "cuts":
                worker.machine.cut_until = clock.seconds() + seconds
            case "failures":
                worker.broken |= {*rng.choices(sorted(worker.partitions), k=3)}
            case "unlocks":
                name = rng.choice(sorted(self._holders()) or ["0"])
                self._start(self._attempt(self._operator.unlock(_ELECTIONS + name.encode())))
            case "joins":
                self._join(self._size)
            case "disagreeing_joins":
                self._join(rng.choice((self._size - 1, self._size + 2, ["x", "1", "y"])))
            case "joins_with_run":
                self._join([str(each) for each in rng.sample(range(self._size), 2)], shares=False)
            case "stops":
                self._stop(worker)
            case "deaths":
                self._kill(worker)

    async def _work(self, worker: _Worker, rng: Random, partition: int | str, _: object) -> None:
        name, now = str(partition), self.cluster.clock.seconds
        self._starts.append(_Start(name, worker, now(), now() - self._ended_at.get(name, now())))
        worker.running.append(name)
        try:
            await self._count(worker, rng, name)
        finally:
            worker.running.remove(name)
            worker.stopping.discard(name)
            self._ended_at[name] = now()

    async def _count(self, worker: _Worker, rng: Random, name: str) -> None:
        client: KVClient = worker.machine.client
        key = f"steps/{name}"
        number = int(await client.get(key) or 0)
        while name not in worker.broken and name not in worker.stopping:
            try:
                await deferLater(worker.process, rng.uniform(0, self._size * (0.5 if self._has_faults else 2)))
            except CancelledError:  # it takes a last step, which can be slow
                worker.stopping.add(name)
                await deferLater(worker.process, rng.choice((0, 0, 0, 0.05, 0.3, 3 if self._has_faults else 0)))
            number += 1
            try:
                await client.set(key, str(number))
            except LockNotHeld:
                self.counts["steps_refused"] += 1
                raise
            self.counts["steps"] += 1
        if name not in worker.stopping and rng.random() < 0.7:  # otherwise it returns
            raise _Broken

    def _log(self, message: str, *, error: BaseException | None = None, **fields: Any) -> None:
        """Write a client's line, except for the errors that the functions are expected to raise."""
        self.counts["rests"] += "keeps failing" in message
        self.counts["losses"] += "has lost" in message
        if not ("function" in message and isinstance(error, (_Broken, *_CALL_ERRORS))):
            write_to_twisted(message, error=error, **fields)

    def _burst(self, node: str, calls: int) -> None:
        self._start(self._attempt(self._operator.increment("other")))

    async def _attempt(self, call: Any) -> None:
        try:
            await call
        except _CALL_ERRORS:
            self.counts["failed_calls"] += 1


@paused_collector()
def run_sharing_seed(seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> Outcome:
    """Simulate one seed."""
    simulation = SharingSimulation(seed, keep_trace=keep_trace, reduction=reduction)
    return simulation.run(seed, simulation.counts)
