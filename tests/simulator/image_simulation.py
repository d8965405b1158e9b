"""Simulates one seed of Python clients that are copied from images of their memory, and all increment one counter.

Copies that share a write get the same result, and the counter misses an increment. A write that a copy repeats with a
new client ID although it was applied makes the counter too large.
"""

from collections import Counter
from copy import deepcopy
from random import Random
from typing import Final

from twisted.internet.task import deferLater

from raftkv.client.deferred import KVClient
from raftkv.client.host.process import this_process
from raftkv.errors import OutcomeUnknown, RequestTimeout
from tests.simulator.checkers import Violation
from tests.simulator.client_scenario import ClientScenario
from tests.simulator.outcome import Outcome, paused_collector
from tests.simulator.ports.python_client import ClientMachine
from tests.simulator.shrinking import COMPLETE, Reduction

_FAULT_SECONDS: Final = 12.0
_IDLE_SECONDS: Final = 1.001
_PROCESSES: Final = 8


class ImageSimulation(ClientScenario):
    """One run."""

    def __init__(self, seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> None:
        super().__init__(Random(f"raftkv images {seed}"), keep_trace=keep_trace)
        self.counts: Counter[str] = Counter()
        self._reduction = reduction
        self._results: set[int] = set()
        self._is_over = False
        self._bystander = self._client(Random(self._rng.getrandbits(64)))
        self.faults = self._draw_faults(reduction, self._burst, self._burst)

    def simulate(self) -> None:
        """Inject faults, and then compare the counter with the results of the calls."""
        self.cluster.start_all()
        rng = Random(self._rng.getrandbits(64))
        self._start(self._process(self._client(rng), rng))
        self.faults.start()
        self.cluster.clock.run_until(min(_FAULT_SECONDS, self._reduction.seconds or _FAULT_SECONDS))
        self.faults.end_all()
        self._is_over = True
        self._require(lambda: not self._running, "all writes end")
        value, *_ = self.cluster.replay.reference.records.get(b"n", (b"0",))
        least, doubtful = len(self._results), self.counts["unknown_outcomes"]
        if not least <= int(value) <= least + doubtful:
            raise Violation("shared write", f"the counter is {value!r} after {least} writes and {doubtful} in doubt")

    def _client(self, rng: Random) -> KVClient:
        return ClientMachine(self.cluster, self._accept, rng, timeout=3, attempt_timeout=1).client

    async def _process(self, client: KVClient, rng: Random) -> None:
        session = client._runner.core.session
        while not self._is_over:
            client_id = session.client_id
            for _ in range(rng.randrange(3)):
                self._start(self._increment(client))
            await self._increment(client)
            self.counts["ids_left"] += client_id not in ("", session.client_id)
            if rng.random() < 0.5:
                await deferLater(self.cluster.clock, rng.expovariate(5))
                continue
            while session:
                await deferLater(self.cluster.clock, 0.1)
            await deferLater(self.cluster.clock, _IDLE_SECONDS)
            for _ in range(2):
                if self.counts["copies"] + 1 < (self._reduction.clients or _PROCESSES):
                    self._copy(client, rng)

    def _copy(self, original: KVClient, original_rng: Random) -> None:
        """Start a process with the session of another. The clock and the system's entropy are not part of an image."""
        rng, clock, closed = Random(self._rng.getrandbits(64)), self.cluster.clock, this_process().closed_sessions
        client = self._client(rng)
        outside = {id(original_rng): rng, id(clock): clock, id(closed): closed}
        client._runner.core.session = deepcopy(original._runner.core.session, outside)
        self.counts["copies"] += 1
        self._start(self._process(client, rng))

    async def _increment(self, client: KVClient) -> None:
        try:
            result = (await client.increment("n")).value
        except (RequestTimeout, OutcomeUnknown) as error:
            self.counts["unknown_outcomes"] += error.outcome == "unknown"
            return
        if result in self._results:
            raise Violation("shared write", f"two increments have returned {result}")
        self._results.add(result)
        self.counts["increments"] += 1

    def _burst(self, node: str, calls: int) -> None:
        for _ in range(min(calls, 4)):
            self._start(self._increment(self._bystander))


@paused_collector()
def run_image_seed(seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> Outcome:
    """Simulate one seed."""
    simulation = ImageSimulation(seed, keep_trace=keep_trace, reduction=reduction)
    return simulation.run(seed, simulation.counts)
