"""Simulates one seed of Python clients that change keys under faults, with the defaults of their calls.

- Some move amounts between accounts with ``update_many``, and delete empty ones. Each read must see the same sum.
- Others add to a count by a get and a set, in a lock's block or a leader's job, and stall or are cut off in between.
  Without a fence, the write of a former holder would lower the count, or set the same one twice.
- A task that a job leaves behind may write only if that job's term has ended well.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context, copy_context
from functools import partial
from random import Random
from typing import Final

from twisted.internet.defer import CancelledError
from twisted.internet.task import deferLater

from raftkv.client import DELETE, Deletion
from raftkv.errors import LockHeld, LockNotHeld, OutcomeUnknown, RequestTimeout
from raftkv.interfaces import Result
from raftkv.raft.messages import Entry
from tests.simulator.checkers import Violation
from tests.simulator.client_scenario import ClientScenario
from tests.simulator.outcome import Outcome, paused_collector
from tests.simulator.ports.python_client import ClientMachine
from tests.simulator.shrinking import COMPLETE, Reduction

_FAULT_SECONDS: Final = 12.0
_CLIENTS: Final = 3
_ACCOUNTS: Final = ("a", "b", "c", "d")
_MOVES: Final = "moves"
_LOCKED, _LED = "locked", "led"  # each names a count, and its lock or election
_TTL_SECONDS: Final = 2.0


class TransferSimulation(ClientScenario):
    """One run."""

    def __init__(self, seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> None:
        super().__init__(Random(f"raftkv transfers {seed}"), keep_trace=keep_trace)
        self.counts: Counter[str] = Counter()
        self._reduction = reduction
        self._is_over = False
        self._operator = self._machine().client
        self.faults = self._draw_faults(reduction, self._burst, self._burst)

    def simulate(self) -> None:
        """Inject faults, and then require that all calls end, and that each transfer was applied at most once."""
        self.cluster.start_all()
        for _ in range(self._reduction.clients or _CLIENTS):
            for step in (self._transfer, self._count_in_block, self._count_in_job):
                rng = Random(self._rng.getrandbits(64))
                self._start(self._repeat(partial(step, self._machine(), rng), rng))
        self.faults.start()
        self.cluster.clock.run_until(min(_FAULT_SECONDS, self._reduction.seconds or _FAULT_SECONDS))
        self.faults.end_all()
        self._is_over = True
        self._require(lambda: not self._running, "all calls end")
        moves, certain = self._number(_MOVES), self.counts["transfers"]
        if not certain <= moves <= certain + self.counts["transfers_unknown"]:
            raise Violation("transfer count", f"{moves} were applied, but the clients have counted {self.counts}")

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        if total := sum(map(self._number, _ACCOUNTS)):
            raise Violation("transfer sum", f"the accounts add up to {total}")
        for key in (_LOCKED, _LED):
            row = self.cluster.replay.reference.records.get(key.encode())
            if row is not None and int(row[0]) != row[3]:
                raise Violation("unfenced write", f"{key!r} is {int(row[0])} after {row[3]} writes")

    def _machine(self) -> ClientMachine:
        return ClientMachine(
            self.cluster, self._accept_until_crash, Random(self._rng.getrandbits(64)), label="c", timeout=2
        )

    def _burst(self, node: str, calls: int) -> None:
        for _ in range(min(calls, 4)):
            self._start(self._attempt(self._operator.increment("other")))

    def _number(self, key: str) -> int:
        row = self.cluster.replay.reference.records.get(key.encode())
        return 0 if row is None else int(row[0])

    async def _repeat(self, step: Callable[[], Awaitable[None]], rng: Random) -> None:
        while not self._is_over:
            await self._attempt(step())
            await deferLater(self.cluster.clock, rng.expovariate(4))

    async def _attempt(self, call: Awaitable[object]) -> None:
        try:
            await call
        except LockHeld, LockNotHeld, RequestTimeout, OutcomeUnknown:
            self.counts["failed_calls"] += 1

    async def _transfer(self, machine: ClientMachine, rng: Random) -> None:
        source, target = rng.sample(_ACCOUNTS, 2)
        drawn = rng.randint(1, 9)

        def move(texts: dict[str, str | None]) -> dict[str, str | Deletion]:
            self.counts["transfer_attempts"] += 1
            if sum(int(texts[key] or 0) for key in _ACCOUNTS):
                raise Violation("transfer sum", f"a function got {texts}")
            amount = drawn if drawn > 3 else int(texts[source] or 0)
            changes = {source: -amount, target: amount, _MOVES: 1}
            numbers = {key: int(texts[key] or 0) + change for key, change in changes.items()}
            self.counts["accounts_deleted"] += texts[source] is not None and not numbers[source]
            return {key: str(number) if number else DELETE for key, number in numbers.items()}

        try:
            await machine.client.update_many([*_ACCOUNTS, _MOVES], move)
        except OutcomeUnknown:
            self.counts["transfers_unknown"] += 1
        else:
            self.counts["transfers"] += 1

    async def _count_in_block(self, machine: ClientMachine, rng: Random) -> None:
        async with machine.client.lock(_LOCKED, ttl=_TTL_SECONDS, wait=3):
            await self._count(machine, rng, _LOCKED, _LOCKED)

    async def _count_in_job(self, machine: ClientMachine, rng: Random) -> None:
        left: list[Context] = []  # of each term

        async def job(_: object) -> None:
            left.append(copy_context())
            await self._count(machine, rng, _LED, f"elections/{_LED}")

        await machine.client.election(_LED).lead(job, "c", ttl=_TTL_SECONDS)
        for context in left:
            try:
                await context.run(machine.client.set, "left", "")
            except LockNotHeld:
                self.counts["leftovers_refused"] += 1
            else:
                if context is not left[-1]:
                    raise Violation("unfenced leftover", "a task of a lost term has written")
                self.counts["leftovers_written"] += 1

    async def _count(self, machine: ClientMachine, rng: Random, key: str, lock: str) -> None:
        client, clock = machine.client, self.cluster.clock
        number = int(await client.get(key) or 0)
        if not self._is_over and rng.random() < 0.4:
            seconds = rng.uniform(0.2, 2) * _TTL_SECONDS
            if rng.random() < 0.5:
                machine.cut_until = clock.seconds() + seconds
            else:
                await self._attempt(self._operator.unlock(lock))
            try:
                await deferLater(clock, seconds)
            except CancelledError:  # a job that swallows it writes as a former leader
                self.counts["jobs_cancelled"] += 1
        try:
            await client.set(key, str(number + 1))
        except LockNotHeld:
            self.counts["writes_refused"] += 1
            raise
        self.counts[f"writes_{key}"] += 1


@paused_collector()
def run_transfer_seed(seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> Outcome:
    """Simulate one seed."""
    simulation = TransferSimulation(seed, keep_trace=keep_trace, reduction=reduction)
    return simulation.run(seed, simulation.counts)
