"""Clients that wait for locks, give up, repeat their requests on other nodes, and renew the locks that they hold.

A lock may end only by its holder's release, by the end of its lease, or by an operator who revokes the lease. The
holders check this from outside, by their own clocks. In half of the runs, they name themselves with labels. At the end,
the leader freezes while it hands a lock over.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from raftkv.errors import OutcomeUnknown, RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import commands
from raftkv.kvstore.callers import ANONYMOUS
from raftkv.kvstore.commands import GRANT, KEEPALIVE, OK, REVOKE
from raftkv.raft.messages import Entry, EntryKind
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver
from tests.simulator.features.feature import Feature, Run
from tests.simulator.features.port_clients import Ports
from tests.simulator.network import ProcessConnections
from tests.simulator.program_changes import run_in
from tests.simulator.transport import RemoteCall

_CLIENTS: Final = 3
_NAME: Final = b"held"
_TTL_MS: Final = 3000
_ATTEMPTS: Final = 4
_HANDED_OVER: Final = b"handed over"
_STEP_SECONDS: Final = 8.0  # for each step of that hand-over; enough for an election and the end of a lease


class Locks(Feature, ClusterObserver):
    """Wait for locks on nodes that freeze, and repeat the requests on other nodes."""

    SHARE = 0.5

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv locks {simulation.seed}")
        self._numbers = count(1)
        self._has_labels = random.Random(f"raftkv labels {simulation.seed}").random() < 0.5
        self._is_over = False
        self._running = 0
        self._index = 0
        self._taken_over: set[int] = set()  # leases that other clients have revoked, or whose number they chose
        self._logged: Counter[int] = Counter()  # successful keepalives, by lease
        self._confirmed: Counter[int] = Counter()  # those that a holder saw succeed

    def prepare(self) -> None:
        self.simulation.corruption.end()  # a wrong state may report a wrong token
        self.cluster.observers.append(self)

    def start(self) -> None:
        for number in range(_CLIENTS):
            self._running += 1
            ensureDeferred(self._run(f"holder{number}")).addErrback(self._failed)

    def end(self) -> None:
        self._is_over = True

    def recover(self) -> None:
        self.simulation.liveness.require(lambda: not self._running, "the holders of locks finish")

    def settle(self) -> None:
        """Freeze the leader between the proposal and the commit of a hand-over, until the others have ended it."""
        cluster, live = self.cluster, self.simulation.liveness
        if not cluster.starts_empty or self._rng.random() < 0.5:
            return
        live.require(live.is_in_sync, "all nodes have the same leader and the same log")
        leader = cluster.leader() or ""
        life, raft = cluster.nodes[leader].life, cluster.nodes[leader].raft
        assert life is not None  # for mypy: the leader runs
        assert raft is not None
        answers: list[Any] = []

        def tickets() -> int:
            return len(cluster.replay.reference.queues.get(_HANDED_OVER, ()))

        def wait_for(condition: Callable[[], bool]) -> bool:
            return cluster.clock.run_while(lambda: not condition(), limit_seconds=_STEP_SECONDS)

        def ask(command: Command) -> None:
            run_in(cluster, leader, lambda replica: replica.acquire(command, answers.append, caller=ANONYMOUS))

        ask(commands.lock(_HANDED_OVER, ttl_ms=_TTL_MS))
        ask(commands.lock(_HANDED_OVER, ttl_ms=_TTL_MS // 2, wait_ms=10 * _TTL_MS))
        if wait_for(lambda: tickets() == 2 and live.is_in_sync()) and len(answers) == 1:
            before, release = raft.last_index, commands.unlock(_HANDED_OVER)
            run_in(cluster, leader, lambda replica: replica.write([release], lambda _: None, caller=ANONYMOUS))
            wait_for(lambda: raft.last_index > before)
            life.clock.pause()
            has_ended = wait_for(lambda: not tickets()) and len(answers) == 1
            life.clock.resume()
            if has_ended and wait_for(lambda: len(answers) == 2):
                self.counts["leaders_frozen_in_a_hand_over"] += 1
                if not isinstance(answers[1], RaftKVError) and answers[1][0] == OK:
                    raise Violation("ended lock reported", f"{leader} returns {answers[1]} after the lease has ended")
        live.require(
            lambda: not tickets() and live.has_answered_all_writes() and live.is_in_sync(), "the cluster is idle"
        )

    def check(self) -> None:
        if unfounded := self._confirmed - self._logged:
            raise Violation("wrong answer", f"keepalives of these leases succeeded, but not in the log: {unfounded}")

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        """Follow what happens to the leases."""
        if entry.index <= self._index or entry.kind is not EntryKind.COMMANDS:
            return
        self._index = entry.index
        for command, result in zip(
            map(commands.innermost, commands.unpack_batch(entry.payload)[1]), results, strict=True
        ):
            if command[0] == KEEPALIVE and result[0] == OK:
                self._logged[command[2]] += 1
            elif command[0] == REVOKE or (command[0] == GRANT and len(command) > 3):
                self._taken_over.add(command[-1])

    def _failed(self, failure: Failure) -> None:
        self.cluster.clock.callLater(0, failure.raiseException)

    # -- one client ----------------------------------------------------------------------------------------------

    async def _run(self, client: str) -> None:
        while not self._is_over:
            await deferLater(self.cluster.clock, self._rng.expovariate(1))
            await self._acquire(client)
        self._running -= 1

    async def _acquire(self, client: str) -> None:
        """Wait for the lock: with a lease, in a session, or once with neither."""
        rng, began, lease = self._rng, self.cluster.clock.seconds(), 0
        style = rng.choice(("lease", "session", "once"))
        if style == "lease":
            granted = await self._ask(client, self._in_session(client, commands.grant(_TTL_MS)))
            if granted is None or granted[0] != OK:
                return
            lease = granted[1]
        command: Command = ()
        for _ in range(1 if style == "once" else _ATTEMPTS):
            if style != "session" or not command:
                # The time makes the command unique in the log.
                command = commands.lock(
                    _NAME, lease=lease, ttl_ms=0 if lease else _TTL_MS, wait_ms=2500 + next(self._numbers)
                )
                command = self._in_session(client, command) if style == "session" else command
                if self._has_labels:
                    command = commands.with_label(command, client.encode())
            newest = max((ticket.token for ticket in self.cluster.replay.reference.queues.get(_NAME, ())), default=0)
            result = await self._ask(client, command, patience_seconds=rng.choice((0.2, 0.6, 3.0)))
            if result is not None and result[0] == OK and result[1] < newest:
                raise Violation("wrong answer", f"{client} got token {result[1]}, but asked after token {newest}")
            if result is not None or self._is_over:
                break
            self.counts["waits_given_up"] += 1
        if result is not None and result[0] == OK:
            await self._hold(client, token=result[1], lease=result[2], renewed=began)

    async def _hold(self, client: str, *, token: int, lease: int, renewed: float) -> None:
        """Renew the lock for a while, and release it.

        :param renewed: the lease lasts at least for its time to live from then on.
        """
        clock, rng = self.cluster.clock, self._rng
        self.counts["locks_held"] += 1
        for ticket in self.cluster.replay.reference.queues.get(_NAME, ()):
            if ticket.token == token and ticket.label:
                self.counts["locks_held_with_a_label"] += 1
                if ticket.label != client.encode():
                    raise Violation("wrong answer", f"{client} holds token {token}, whose label is {ticket.label!r}")

        def lost(result: Result) -> None:
            until = renewed + _TTL_MS / 1000 / (1 + self.cluster.settings.drift) - 0.001
            if clock.seconds() < until and lease not in self._taken_over:
                raise Violation("lock lost", f"{client} holds token {token} until {until:.4f}, but got {result}")

        for _ in range(rng.choice((0, 1, 3))):
            await deferLater(clock, rng.uniform(0.2, 0.8))
            sent, result = clock.seconds(), await self._ask(client, commands.keepalive(lease))
            if result is not None and result[0] != OK:
                lost(result)
                return
            if result is not None:
                renewed = sent
                self._confirmed[lease] += 1
        result = await self._ask(client, self._in_session(client, commands.unlock(_NAME, token=token)))
        if result is not None and result[0] != OK:
            lost(result)

    def _in_session(self, client: str, command: Command) -> Command:
        return commands.in_session(client.encode(), next(self._numbers), command)

    def _ask(self, client: str, command: Command, patience_seconds: float = 1.0) -> Deferred[Result | None]:
        """Send a command to some node; fires with its result, or with ``None`` after an error or the time limit."""
        cluster, name = self.cluster, self._rng.choice(self.cluster.names)
        done: Deferred[Result | None] = Deferred()
        close: list[Callable[[], object]] = []

        def ask(process: ProcessConnections, answer: Callable[[Any], None]) -> None:
            assert process.key_value is not None  # for mypy: the call has arrived
            is_wait, ports = commands.innermost(command)[0] == commands.LOCK, self.simulation.features.get("ports")
            if isinstance(ports, Ports):
                cancel = ports.send_for_holder(process, command, answer)
            elif is_wait:
                cancel = process.key_value.acquire(command, answer, caller=ANONYMOUS)
            else:
                process.key_value.write(
                    [command], lambda got: answer(got if isinstance(got, Exception) else got[0]), caller=ANONYMOUS
                )
            if is_wait:
                close.append(lambda: self._close(process, cancel))

        def answered(answer: Any) -> None:
            if not done.called:
                cluster.trace.note(f"{client} at {name}: {command} -> {answer!r}")
                done.callback(None if isinstance(answer, RaftKVError) else answer)

        def give_up() -> None:
            if close and not done.called:
                close[0]()
            answered(OutcomeUnknown())

        RemoteCall(cluster.network, origin=client, clock=None, to=name, ask=ask, answered=answered).depart()
        cluster.clock.callLater(patience_seconds, give_up)
        return done

    def _close(self, process: ProcessConnections, cancel: Callable[[], None]) -> None:
        """Close the connection of a wait. Sometimes the node is frozen, and notices that only later."""
        clock, name = process.clock, process.identity.node_id
        if (
            not (self._is_over or clock.is_paused or clock.is_dead)
            and name != self.cluster.leader()
            and self._rng.random() < 0.25
        ):
            self.counts["nodes_frozen_in_a_wait"] += 1
            self.cluster.trace.note(f"freeze {name}")
            clock.pause()
            self.cluster.clock.callLater(self._rng.uniform(0.3, 1.5), clock.resume)
        clock.run(cancel)
