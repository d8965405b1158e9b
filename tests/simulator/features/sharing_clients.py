"""Real Python clients with so many callers that their calls share requests, and with keys of their own.

- Their gets, sets and deletes are linearizable.
- A set or increment takes effect once if it succeeded, never if it was ``not_applied``, and otherwise at most once.
- It reaches the log with the fence of its own caller. :mod:`tests.simulator.lease_checks` checks all fences there.
"""

import random
from collections import defaultdict
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from raftkv.client import Fence, UnexpectedAnswer
from raftkv.client.deferred import KVClient
from raftkv.errors import BadRequest, LockNotHeld, PreconditionFailed, RaftKVError, SequenceReused, SequenceTooOld
from raftkv.interfaces import Result
from raftkv.kvstore import commands
from raftkv.kvstore.commands import ABSENT, ANY, OK, PRECONDITION_FAILED
from raftkv.raft.messages import Entry, EntryKind
from raftkv.testing.clock import NodeClock
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver
from tests.simulator.features.feature import Feature, Run
from tests.simulator.features.port_clients import Ports
from tests.simulator.history import ClientOperation, OperationHistory, OperationOutcome
from tests.simulator.linearizability import check_history
from tests.simulator.ports.grpc_client import LOOPBACK
from tests.simulator.ports.python_client import ClientMachine

_CLIENTS: Final = 2
_CALLERS: Final = 28  # in a burst
_CALLS: Final = 2  # of each
_PAUSE_SECONDS: Final = 4.0  # between the bursts of a client, on average
_PREFIX: Final = b"k-shared"
_COUNTER: Final = _PREFIX + b"-counter"
_WRONG_ERRORS: Final = (BadRequest, SequenceReused, SequenceTooOld, UnexpectedAnswer)  # no fault explains them


class SharedCalls(Feature, ClusterObserver):
    """Let Python clients make many calls at once, which share requests; implies --ports."""

    SHARE = 0.2

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv shared calls {simulation.seed}")
        self._numbers = count(1)  # each write has its own, as its value or addend
        self._history = OperationHistory()
        self._seen: dict[bytes, int] = {}  # the last mod revision, by key
        self._fences: dict[int, int] = {}  # the token of each write; 0 for none
        self._claims: dict[int, str | int] = {}  # of each write, its revision or the outcome of its error
        self._effects: dict[int, set[int]] = defaultdict(set)  # of each write, the revisions in the log
        self._is_over = False
        self._running = 0

    def prepare(self) -> None:
        self.cluster.observers.append(self)

    def start(self) -> None:
        for number in range(_CLIENTS):
            self._running += 1
            self._start(self._run(f"sharing{number}"))

    def end(self) -> None:
        self._is_over = True

    def recover(self) -> None:
        self.simulation.liveness.require(lambda: not self._running, "the shared calls end")

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        if entry.kind is not EntryKind.COMMANDS:
            return
        for whole, result in zip(commands.unpack_batch(entry.payload)[1], results, strict=True):
            command = commands.innermost(whole)
            if command[0] in (commands.PUT, commands.INCREMENT) and command[2].startswith(_PREFIX):
                number, in_session = int(command[3]), whole[4]
                if (in_session[3] if in_session[0] == commands.FENCED else 0) != self._fences[number]:
                    raise Violation("wrong fence", f"the log has {whole} for the token {self._fences[number]}")
                if result[0] == OK:
                    self._effects[number].add(result[1])

    def check(self) -> None:
        for number, claim in self._claims.items():
            effects = self._effects[number]
            if len(effects) > 1:
                raise Violation("applied twice", f"shared write {number} has the revisions {effects}")
            if claim != "unknown" and effects != (set() if claim == "not_applied" else {claim}):
                raise Violation("wrong answer", f"shared write {number} got {claim}, but the log has {effects}")
        completed = OperationHistory()
        for operation in self._history:
            if operation.kind != "put" or operation.outcome is not OperationOutcome.UNKNOWN:
                completed.add(operation)
            else:  # the log shortens the search
                for revision in self._effects[int(operation.value)]:
                    completed.add(replace(operation, outcome=OperationOutcome.OK, result=(OK, revision), returned=None))
        if not (verdict := check_history(completed)).linearizable:
            raise Violation("linearizability", verdict.reason)

    def _start(self, program: Coroutine[Any, Any, None]) -> Deferred[None]:
        return Deferred.fromCoroutine(program).addErrback(self._failed)

    def _failed(self, failure: Failure) -> None:
        self.cluster.clock.callLater(0, failure.raiseException)

    def _accept(self, name: str) -> tuple[Any, NodeClock] | None:
        life, ports = self.cluster.nodes[name].life, self.simulation.features["ports"]
        assert isinstance(ports, Ports)  # for mypy
        if life is None or life.replica is None or life.is_over:
            return None
        return ports.connections(life.replica, life.clock).ports.site.buildProtocol(LOOPBACK), life.clock

    # -- one client ----------------------------------------------------------------------------------------------

    async def _run(self, name: str) -> None:
        rng, clock = self._rng, self.cluster.clock
        own = random.Random(rng.getrandbits(64))
        machine = ClientMachine(self.cluster, self._accept, own, port=8080, timeout=3, attempt_timeout=1, label=name)
        client = machine.client
        while not self._is_over:
            await deferLater(clock, min(rng.expovariate(1 / _PAUSE_SECONDS), 2 * _PAUSE_SECONDS))
            lock, fence = client.lock("shared calls", ttl=3, wait=0), None
            with suppress(RaftKVError):
                await lock.acquire()
                fence = Fence(name="shared calls", token=lock.token)
            if rng.random() < 0.2:
                clock.callLater(self._draw_moment(), setattr, machine, "cut_until", clock.seconds() + rng.uniform(0, 2))
            callers = [self._start(self._call_often(client, name, fence)) for _ in range(_CALLERS)]
            if fence is not None:
                await deferLater(clock, self._draw_moment())
                with suppress(RaftKVError):
                    await lock.release()
            await gatherResults(callers)
        self.counts["calls_shared"] += machine.shared_calls
        await client.close()
        self._running -= 1

    def _draw_moment(self) -> float:
        """Return 0.3 ms to 0.3 s, so that something happens at any step of a call."""
        return float(10 ** self._rng.uniform(-3.5, -0.5))

    async def _call_often(self, client: KVClient, name: str, fence: Fence | None) -> None:
        rng, clock = self._rng, self.cluster.clock
        for _ in range(_CALLS):
            kind = rng.choices(("get", "put", "delete", "increment"), (10, 6, 1, 2))[0]
            key = b"%b%d-%d" % (_PREFIX, clock.seconds() // 10, rng.randrange(3))
            await self._call(client, name, kind, key, fence if rng.random() < 0.4 else None)

    async def _call(self, client: KVClient, name: str, kind: Any, key: bytes, fence: Fence | None) -> None:
        rng, clock, number = self._rng, self.cluster.clock, next(self._numbers)
        expect = self._seen.get(key, ABSENT) if kind == "put" and rng.random() < 0.3 else ANY
        value, history = b"%d" % number, OperationHistory() if kind == "increment" else self._history
        operation = history.invoke(client=name, kind=kind, key=key, value=value, expect=expect, now=clock.seconds())
        options: dict[str, Any] = {"timeout": rng.choice((None, None, None, 0.6))}
        self._fences[number] = fence.token if fence else 0
        call: Deferred[Any]
        if kind == "get":
            call = client.get_record(key, **options)
        elif kind == "put":
            call = client.set(
                key, value, lock=fence, **options | ({} if expect == ANY else {"if_mod_revision": expect})
            )
        elif kind == "delete":
            call = client.delete(key, lock=fence, **options)
        else:
            call = client.increment(_COUNTER, number, lock=fence, **options)
        if rng.random() < 0.1:
            call.addTimeout(self._draw_moment(), clock, onTimeoutCancel=lambda result, _: result)
        claim = await self._record(history, operation, call)
        if kind in ("put", "increment"):
            self._claims[number] = claim

    async def _record(self, history: OperationHistory, operation: ClientOperation, call: Deferred[Any]) -> str | int:
        """Await a call, and return its revision or the outcome of its error."""
        now = self.cluster.clock.seconds
        try:
            got = await call
        except PreconditionFailed as refusal:
            history.answered(operation, (PRECONDITION_FAILED, refusal.mod_revision), now=now())
            return "not_applied"
        except CancelledError:
            history.failed(operation, "unknown", now=now())
            return "unknown"
        except RaftKVError as error:
            if isinstance(error, _WRONG_ERRORS) or isinstance(error.__cause__, _WRONG_ERRORS):
                raise Violation("wrong answer", f"{error!r} for {operation}") from error
            self.counts["shared_writes_fenced_off"] += isinstance(error, LockNotHeld)
            history.failed(operation, error.outcome, now=now())
            return error.outcome
        if operation.kind != "get":
            deleted = (got.deleted,) if operation.kind == "delete" else ()
            history.answered(operation, (OK, got.revision, *deleted), now=now())
            return int(got.revision)
        self._seen[operation.key] = got.mod_revision if got else ABSENT
        record = got and (got.value, got.create_revision, got.mod_revision, got.version, got.lease)
        history.read(operation, record, now=now())
        return 0
