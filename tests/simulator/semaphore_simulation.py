"""Simulates one seed of Python clients that compete for a semaphore, give up, are cancelled and are cut off.

Some clients have several callers. Meanwhile, an import sets earlier keys of the queue again, without their leases.

A holder is a caller whose ``acquire`` has returned, for as long as the log has not ended its lock.
"""

from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater

from raftkv.client.deferred import Lock
from raftkv.client.recipes.semaphore_program import QUEUE_SUFFIX
from raftkv.errors import LockHeld, LockNotHeld, OutcomeUnknown, RequestTimeout
from raftkv.interfaces import Result
from raftkv.raft.messages import Entry
from tests.simulator.checkers import Violation
from tests.simulator.client_scenario import ClientScenario
from tests.simulator.outcome import Outcome, paused_collector
from tests.simulator.ports.python_client import ClientMachine
from tests.simulator.shrinking import COMPLETE, Reduction

_FAULT_SECONDS: Final = 12.0
_CALLERS: Final = (4, 2, 1, 1)  # of each client
_NAME: Final = "slots"
_TTL_SECONDS: Final = 2.0


class SemaphoreSimulation(ClientScenario):
    """One run."""

    def __init__(self, seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> None:
        super().__init__(Random(f"raftkv semaphores {seed}"), keep_trace=keep_trace)
        self.counts: Counter[str] = Counter()
        self._reduction = reduction
        self._limit = self._rng.randint(1, 3)
        self._holders: dict[bytes, Lock] = {}  # by the name of their lock
        self._working: set[bytes] = set()  # those that have not begun their release
        self._is_over = False
        self._bystander = self.machine(timeout=2).client
        self.faults = self._draw_faults(reduction, self._burst, self._burst)

    def machine(self, **options: Any) -> ClientMachine:
        """Make a client."""
        return ClientMachine(self.cluster, self._accept, Random(self._rng.getrandbits(64)), label="c", **options)

    def simulate(self) -> None:
        """Inject faults, and then require that all waiters are served and the queue becomes empty."""
        cluster = self.cluster
        cluster.start_all()
        for number, callers in enumerate(_CALLERS[: self._reduction.clients or None]):
            # A short attempt times out before it is overdue. A long one moves when the client hears of a new leader.
            machine = self.machine(timeout=2, attempt_timeout=4 if number % 2 else 1)
            for _ in range(callers):
                self._start(self._compete(machine, Random(self._rng.getrandbits(64))))
        self._start(self._undo(Random(self._rng.getrandbits(64))))
        self.faults.start()
        cluster.clock.run_until(min(_FAULT_SECONDS, self._reduction.seconds or _FAULT_SECONDS))
        self.faults.end_all()
        self._is_over = True
        self._require(lambda: not self._running, "all waiters are served")
        self._require(lambda: not any(cluster.replay.reference.queues.values()), "all slots are free")
        self._start(self._take_all())
        self._require(lambda: not self._running and not self._queue(), "a later caller gets all slots")

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        self._check()

    def _check(self) -> None:
        for key in [key for key in self._holders if not self.cluster.replay.reference.queues.get(key)]:
            slot = self._holders.pop(key)
            if key in self._working and slot.remaining > _TTL_SECONDS * self.cluster.settings.drift + 0.01:
                raise Violation("slot lost", f"{key!r} has ended, but its holder expects {slot.remaining} s more")
        if len(self._holders) > self._limit:
            raise Violation("semaphore limit", f"the limit is {self._limit}, and the holders are {[*self._holders]}")
        if not self._holders.keys() <= {*self._queue()[: self._limit]}:
            raise Violation("semaphore order", f"the queue is {self._queue()}, and the holders are {[*self._holders]}")

    def _queue(self) -> list[bytes]:
        records, prefix = self.cluster.replay.reference.records, (_NAME + QUEUE_SUFFIX).encode()
        created = {key: revision for key, (_, revision, *_) in records.items() if key.startswith(prefix)}
        return sorted(created, key=created.__getitem__)

    async def _compete(self, machine: ClientMachine, rng: Random) -> None:
        clock = self.cluster.clock

        def cut_off() -> None:
            machine.cut_until = clock.seconds() + rng.uniform(0.5, 2) * _TTL_SECONDS

        while not self._is_over:
            wait = rng.choice((0, 1, None, None))
            slot = machine.client.semaphore(_NAME, self._limit, ttl=_TTL_SECONDS, wait=wait)
            acquiring = slot.acquire()
            if rng.random() < 0.3:
                clock.callLater(rng.expovariate(3), acquiring.cancel if rng.random() < 0.5 else cut_off)
            try:
                await acquiring
            except CancelledError:
                self.counts["waits_cancelled"] += 1
            except LockHeld, RequestTimeout, OutcomeUnknown:
                if wait is None:
                    raise
                self.counts["waits_given_up"] += 1
            else:
                await self._hold(machine, slot, rng.uniform(0.1, 1))
            await deferLater(clock, rng.expovariate(4))

    async def _hold(self, machine: ClientMachine, slot: Lock, seconds: float) -> None:
        key = slot.fence.name.encode()
        self._holders[key] = slot
        self._working.add(key)
        self._check()
        self.counts["slots_held"] += 1
        self.counts["last_slots_held"] += len(self._holders) == self._limit
        await slot.when_lost(seconds)
        await self._attempt(machine.client.increment("turns", lock=slot))
        self.counts["slots_lost"] += slot.lost
        self._working.remove(key)
        await self._attempt(slot.release())

    async def _undo(self, rng: Random) -> None:
        while not self._is_over:
            keys = self._queue()
            await deferLater(self.cluster.clock, rng.expovariate(1))
            await self._attempt(self._bystander.put_many(dict.fromkeys(keys, str(self._limit))))
            self.counts["keys_imported"] += len(keys)
            await deferLater(self.cluster.clock, rng.uniform(1, 3) * _TTL_SECONDS)

    async def _take_all(self) -> None:
        client = self.machine().client
        slots = [await client.semaphore(_NAME, self._limit, ttl=_TTL_SECONDS).acquire() for _ in range(self._limit)]
        for slot in slots:
            await self._attempt(slot.release())

    async def _attempt(self, call: Deferred[Any]) -> None:
        try:
            await call
        except LockNotHeld, RequestTimeout, OutcomeUnknown:
            self.counts["failed_calls"] += 1

    def _burst(self, node: str, calls: int) -> None:
        for _ in range(min(calls, 4)):
            self._start(self._attempt(self._bystander.increment("other")))


@paused_collector()
def run_semaphore_seed(seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> Outcome:
    """Simulate one seed."""
    simulation = SemaphoreSimulation(seed, keep_trace=keep_trace, reduction=reduction)
    return simulation.run(seed, simulation.counts)
