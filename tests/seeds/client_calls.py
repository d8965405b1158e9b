"""Simulates programs that call the Twisted client while nodes die, go silent, move and return.

A seed draws the calls, their ``timeout``, the callers' own limits, cancellations, ``close()`` and the faults.
It checks:

- ``late``: each call ends within its ``timeout`` and its caller's limit, plus the allowances of the manual.
- ``unserved``: once a majority has had a leader for two seconds, new calls succeed; see :meth:`Program._check_failure`.
- ``unlearned``: a client that is served for five seconds without a fault knows the addresses of all members.
- ``applied``: a write is applied once if it succeeded, never if it was ``not_applied``, and otherwise at most once.
- ``overtaken``: the release of a lock does not cause the refusal of an earlier write, unless it has waited for that.
- ``leak``: after ``close()``, no timer, task or connection remains.

Usage: ``python -m tests.seeds.client_calls FIRST [COUNT]``. A single seed prints its calls and faults.
"""

import sys
from argparse import ArgumentParser
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import count
from math import inf
from random import Random
from typing import Any
from unittest.mock import patch

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.logger import globalLogPublisher

from raftkv.client import Get, Put
from raftkv.client.deferred import KVClient
from raftkv.client.routing import route as route_module
from raftkv.errors import LockHeld, LockNotHeld, RaftKVError
from tests.simulator.final_checks import LoggedFailures, describe_event
from tests.simulator.outcome import paused_collector
from tests.support.client_network import ADDRESSES, FAULTS, ClientReactor, ListeningCluster

KINDS = ("get", "stale get", "set", "increment", "transaction", "free lock", "shared lock", "lease", "watch")
PROGRAMS = 3
RUN_SECONDS = 12.0
FIRST_CHECK_SECONDS = (0.4, 2.0)  # of the members; shortened, so that it fits into a run
INSTANT_SECONDS = 1e-6  # for the rounding of timers

# The promises of the manual. They are not imported, so that a change of the client cannot widen them.
DEFAULT_TIMEOUT_SECONDS = 10.0
GIVE_BACK_SECONDS = 2.0
RECOVERY_SECONDS = 2.0
SILENT_SECONDS = 1.0
LEARNING_SECONDS = 5.0


class Run:
    """One seed.

    :ivar violations: each begins with the name of its check.
    :ivar outcomes: the number of calls, by name and outcome.
    :ivar writes: the outcome of each write, by its key, which no other call writes.
    :ivar stable_since: the last change of the leader or the faults; infinite without a working leader.
    :ivar faults_since: the last time that a node failed or returned.
    :ivar has_only_moved: whether no node has failed. Otherwise a client's checks may have begun to back off.
    """

    def __init__(self, seed: int) -> None:
        self.random = Random(f"client calls {seed}")
        self.cluster = ListeningCluster(seed)
        self.clock = self.cluster.clock
        self.lines: list[str] = []
        self.violations: list[str] = []
        self.outcomes: Counter[tuple[str, str]] = Counter()
        self.writes: dict[str, str] = {}
        self.stable_since = inf
        self.faults_since = 0.0
        self.has_only_moved = True
        self._leader: str | None = None
        self._tasks: list[Deferred[None]] = []

    def simulate(self) -> None:
        """Run the programs to their end, and then look for their writes."""
        self.cluster.start_all()
        self._follow_leader()
        self.clock.run_while(lambda: not self._leader, limit_seconds=30)
        end = self.clock.seconds() + RUN_SECONDS
        for number in range(PROGRAMS):
            self.start(Program(self, f"p{number}").work(end))
        self.start(self._inject_faults(end, moves=self.random.random() < 0.4))
        self.clock.run_until(end)
        if not self.clock.run_while(lambda: not all(task.called for task in self._tasks), limit_seconds=30):
            self.violate("late: a call never ends")
        self._check_writes()
        if self.cluster.failure is not None:
            self.violate(f"error: a node has stopped: {self.cluster.failure!r}")

    def start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine that has to end without an error."""
        task = Deferred.fromCoroutine(coroutine)
        self._tasks.append(task.addErrback(lambda failure: self.violate(f"error: {failure.getTraceback()}")))

    def note(self, text: str) -> None:
        """Add a line to the trace."""
        self.lines.append(f"{self.clock.seconds():7.3f} {text}")

    def violate(self, text: str) -> None:
        """Record a failed check."""
        self.violations.append(text)
        self.note(f"VIOLATION {text}")

    def _follow_leader(self) -> None:
        if (leader := self.cluster.working_leader()) != self._leader:
            self._leader = leader
            self.stable_since = self.clock.seconds() if leader else inf
            self.note(f"the working leader is {leader}")
        self.clock.callLater(0.05, self._follow_leader)

    async def _inject_faults(self, end: float, *, moves: bool) -> None:
        cluster, random = self.cluster, self.random
        pause = random.uniform(0, 2)
        while self.clock.seconds() + pause < end:
            await deferLater(self.clock, pause)
            name = random.choice([*cluster.names, *(3 * [*cluster.faults] or 3 * [cluster.leader() or "n1"])])
            if name in cluster.faults:
                cluster.recover(name)
            elif moves and random.random() < 0.7:
                cluster.move(name)
            else:
                cluster.fail(name, random.choice(FAULTS))
                self.has_only_moved = False
            self.note(f"{name} is {cluster.faults.get(name, 'at ' + cluster.addresses[name])}")
            self._leader, self.stable_since = None, inf
            self.faults_since = self.clock.seconds()
            pause = random.uniform(0, 12 if len(cluster.faults) == 1 else 8 if moves else 3)

    def _check_writes(self) -> None:
        cluster = self.cluster
        for name in list(cluster.faults):
            cluster.recover(name)
        self.clock.advance(2)  # a node that returns can still forward a write
        self.clock.run_while(lambda: self.clock.seconds() < self.stable_since + 0.5, limit_seconds=30)
        store = cluster.nodes[cluster.leader()].life.replica.state_machine.store
        for key, outcome in self.writes.items():
            _, _, _, version, *_ = store.get(key.encode()) or (b"", 0, 0, 0)
            if version not in {"ok": (1,), "not_applied": (0,)}.get(outcome, (0, 1)):
                self.violate(f"applied: {key} was written {version} times, and its outcome was {outcome}")


class Program:
    """The callers of one client.

    Its habits are drawn once. If each call drew from all kinds and limits, a patient one would soon find the leader for
    all others, and hide their faults.
    """

    def __init__(self, run: Run, name: str) -> None:
        self._run = run
        self._name = name
        self._clock = run.clock
        self._random = random = Random(run.random.getrandbits(64))
        self._kinds = random.sample(KINDS, random.choice((1, 1, 2, 4)))
        self._limits = random.sample((0.1, 0.3, 0.5, 0.9, 1.5, 3, inf, inf), random.choice((1, 1, 2)))
        self._timeout = random.choice((None, None, None, 0.5, 2, 5))
        self._cancelled_share = random.choice((0, 0, 0.3))
        self._pause_seconds = random.choice((0.4, 1, 2))
        self._keys = (f"{name}/{number}" for number in count())
        self._failures: list[tuple[float, float]] = []  # the start and the end of each call
        self._pending_calls = 0
        self._is_closed = False
        self._reactor = ClientReactor(run.cluster)
        nodes = random.sample(run.cluster.names, random.choice((1, 2, 3, 3)))
        self._given = {ADDRESSES[node] for node in nodes}
        self._served: list[float] = []  # the end of each successful call
        self._client = KVClient(
            [f"http://{ADDRESSES[node]}" for node in nodes],
            reactor=self._reactor,
            max_connections=random.choice((2, 64, 64)),
            label=name,
            random=Random(random.getrandbits(64)),
            entropy=random.randbytes,
        )
        run.note(f"{name} has {nodes}, timeout={self._timeout} and the limits {self._limits}")

    async def work(self, end: float) -> None:
        """Begin calls, which may overlap, until the client is closed."""
        random = self._random
        end -= random.choice((0, 0, random.uniform(0, RUN_SECONDS)))
        while self._clock.seconds() + (pause := random.uniform(0, 2 * self._pause_seconds)) < end:
            await deferLater(self._clock, pause)
            self._run.start(self._use(random.choice(self._kinds), next(self._keys)))
        await deferLater(self._clock, self._draw_moment())
        await self._close()

    def _draw_moment(self) -> float:
        """Return 0.3 ms to 1 s, so that something happens at any step of a call."""
        return 10 ** self._random.uniform(-3.5, 0)

    async def _use(self, kind: str, key: str) -> None:
        client, timeout = self._client, self._timeout
        call = partial(self._call, kind)
        match kind:
            case "get":
                await call(client.get(key, timeout=timeout))
            case "stale get":
                await call(client.get(key, consistency="stale", timeout=timeout))
            case "set":
                self._run.writes[key] = await call(client.set(key, "v", timeout=timeout))
            case "increment":
                self._run.writes[key] = await call(client.increment(key, timeout=timeout))
            case "transaction":
                operations = [Put(key, "v"), Get(key)]
                self._run.writes[key] = await call(client.transaction(success=operations, timeout=timeout))
            case "free lock" | "shared lock":
                wait = self._random.choice((0, 2, 2))
                lock = client.lock(key if kind == "free lock" else "shared", wait=wait, timeout=timeout)
                if await call(lock.acquire(), wait=wait, allowance=GIVE_BACK_SECONDS) == "ok":
                    await self._hold(partial(self._write_and_release, lock, key))
            case "lease":
                lease = client.lease(self._random.choice((2, 10)), timeout=timeout)
                if await call(lease.start(), allowance=GIVE_BACK_SECONDS) == "ok":
                    await self._hold(lease.revoke)
            case "watch":
                watch = client.watch(prefix="p", timeout=timeout or DEFAULT_TIMEOUT_SECONDS)
                if await call(watch.ready()) == "ok":
                    await self._call("event", watch.next_batch())
                if not self._is_closed:  # otherwise the client has to close it
                    watch.close()

    def _write_and_release(self, lock: Any, key: str) -> Deferred[bool]:
        began, refusals = self._clock.seconds(), []

        def check(was_held: bool) -> bool:
            limit_seconds = min(GIVE_BACK_SECONDS, (self._timeout or DEFAULT_TIMEOUT_SECONDS) / 2)
            if was_held and self._clock.seconds() - began < limit_seconds and not self._is_closed:
                self._run.outcomes["release", "after its write"] += 1
                if refusals or key not in self._run.writes:
                    self._run.violate(f"overtaken: the write of {key}")
            return was_held

        async def write() -> None:
            try:
                await self._client.set(key, "v", lock=lock)
                self._run.writes[key] = "ok"
            except RaftKVError as error:
                self._run.writes[key] = error.outcome
                if isinstance(error, LockNotHeld):
                    refusals.append(error)

        self._run.start(write())
        return lock.release().addCallback(check)

    async def _hold(self, release: Callable[[], Deferred[Any]]) -> None:
        await deferLater(self._clock, 2 * self._draw_moment())
        await self._call("release", release(), allowance=GIVE_BACK_SECONDS)

    async def _call(self, kind: str, call: Deferred[Any], *, wait: float = 0, allowance: float = 0) -> str:
        """Await and check a call, and return its outcome.

        :param wait: the seconds that it may wait for a lock.
        :param allowance: the seconds that it may take to give back a lock or lease.
        """
        began, knew_all = self._clock.seconds(), self._knows_all()
        is_abandoned = self._random.random() < self._cancelled_share
        limit = self._draw_moment() if is_abandoned else self._random.choice(self._limits)
        if limit < inf:
            call.addTimeout(limit, self._clock, onTimeoutCancel=lambda result, _: result)
        outcome, reason = "ok", ""
        self._pending_calls += 1
        try:
            await call
        except CancelledError:
            outcome = "cancelled"
        except LockHeld:
            outcome = "held"
        except RaftKVError as error:
            outcome, reason = error.outcome, f" ({error})"
        self._pending_calls -= 1
        seconds = self._clock.seconds() - began
        text = f"{self._name}'s {kind} from {began:.3f}, limit {limit:.3g}: {outcome} after {seconds:.3f} s{reason}"
        self._run.note(text)
        self._run.outcomes[kind, outcome] += 1
        timeout = self._timeout or DEFAULT_TIMEOUT_SECONDS
        if seconds > min(limit, timeout + wait) + allowance + INSTANT_SECONDS:
            self._run.violate(f"late: {text}")
        needs_others = kind == "event" or (kind == "shared lock" and wait > 0 and outcome == "cancelled")
        if outcome not in ("ok", "held") and knew_all and not (is_abandoned or needs_others or self._is_closed):
            self._check_failure(text, began, is_patient=min(limit, timeout) >= DEFAULT_TIMEOUT_SECONDS)
        if outcome == "ok" and kind not in ("event", "release") and not self._is_closed:
            self._check_members(text)
        return outcome

    def _knows_all(self) -> bool:
        """Return whether the client can use all nodes. Otherwise it may have lost each one that it knows."""
        known = self._client._runner.core.route.addresses
        return all(f"http://{address}" in known for address in self._run.cluster.addresses.values())

    def _check_members(self, text: str) -> None:
        """Nodes need two seconds to announce a new address. After a call, the client may take three more."""
        run, now = self._run, self._clock.seconds()
        if self._knows_all():
            run.outcomes["member", "learned"] += not self._given.issuperset(run.cluster.addresses.values())
        elif not run.cluster.faults and run.has_only_moved:
            since = run.stable_since + RECOVERY_SECONDS
            if any(since <= served <= now - (LEARNING_SECONDS - RECOVERY_SECONDS) for served in self._served):
                run.violate(f"unlearned: {text}")
        self._served.append(now)

    def _check_failure(self, text: str, began: float, *, is_patient: bool) -> None:
        """With a working leader, a call may only fail for a short limit, and while its client discovers a fault.

        A client notices silence only by its calls. So the two seconds count from the first call that it loses under
        this leader. It may lose all calls of the first second, and one more: for a rare caller, that is two. A call
        from before the present faults does not count, since it may have waited for another node.
        """
        stable_since, faults_since = self._run.stable_since, self._run.faults_since
        lost = sorted(
            (start, end) for start, end in self._failures if start >= faults_since and stable_since <= end <= began
        )
        self._failures.append((began, self._clock.seconds()))
        first = lost[0][0] if lost else inf
        is_informed = began >= first + RECOVERY_SECONDS and any(end >= first + SILENT_SECONDS for _, end in lost[1:])
        if began >= stable_since + RECOVERY_SECONDS and (is_patient or is_informed):
            self._run.violate(f"unserved: {text}")

    async def _close(self) -> None:
        self._is_closed = True
        self._run.note(f"{self._name} closes its client")
        began = self._clock.seconds()
        await self._client.close()
        if (seconds := self._clock.seconds() - began) > GIVE_BACK_SECONDS + INSTANT_SECONDS:
            self._run.violate(f"late: {self._name}'s close() took {seconds:.3f} s")
        await deferLater(self._clock, INSTANT_SECONDS)
        remains = Counter(
            timers=len(self._reactor.getDelayedCalls()),
            tasks=len(self._client._runner.runtime._beside) + self._pending_calls,
            connections=self._reactor.connection_count(),
        )
        if +remains:
            self._run.violate(f"leak: {self._name} has {dict(+remains)}")


@paused_collector()
@patch.object(route_module, "_FIRST_CHECK_SECONDS", FIRST_CHECK_SECONDS)
def run_seed(seed: int) -> Run:
    """Simulate one seed. An error in the log is a violation too."""
    run, logged = Run(seed), LoggedFailures(alarms_count=False)
    globalLogPublisher.addObserver(logged)
    try:
        run.simulate()
    finally:
        globalLogPublisher.removeObserver(logged)
    for event in logged.events:
        run.violate(f"error: {describe_event(event)}")
    return run


def main() -> int:
    """Run a range of seeds, and print the first violation of each."""
    parser = ArgumentParser(description="Simulates calls of the Python client while nodes fail.")
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("count", type=int, nargs="?", default=1, help="the number of seeds; one prints its trace")
    options = parser.parse_args()
    failed = calls = 0
    for seed in range(options.first, options.first + options.count):
        run = run_seed(seed)
        calls += run.outcomes.total()
        if options.count == 1:
            print(*run.lines, sep="\n")
        if run.violations:
            failed += 1
            print(f"seed {seed}: {run.violations[0]}", flush=True)
    print(f"{failed} of {options.count} seeds failed; they made {calls} calls")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
