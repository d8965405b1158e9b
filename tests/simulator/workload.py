"""The clients of a simulated cluster: when they send which operation.

The plain operations here use single keys that nothing else touches. All others are in
:mod:`tests.simulator.client_operations`. :mod:`tests.simulator.client_requests` sends them.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftkv.interfaces import Command, Consistency
from raftkv.kvstore.callers import NODE
from raftkv.kvstore.commands import ABSENT, ANY, EXISTS, in_session
from tests.simulator.client_operations import Operations, SharedKnowledge
from tests.simulator.client_requests import SendToPort, SimulatedRead, SimulatedWrite
from tests.simulator.history import ClientOperation, OperationHistory, OperationKind
from tests.simulator.log_replay import command_of
from tests.simulator.network import SimulatedNetwork
from tests.simulator.store_queries import Query

BURST_CLIENT: Final = "hasty"  #: the client that has several operations at a time


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadSettings:
    """The number of clients, and their operations.

    :ivar clients: each of them has one operation at a time.
    :ivar keys: number of plain keys, which all clients share.
    :ivar think_seconds: mean pause of a client between two operations.
    :ivar patience_seconds: how long a client waits for a response.
    :ivar attempts: how often a write in a session is sent.
    :ivar session_share: share of the writes that are in a session.
    :ivar lease_share: share of the reads with consistency ``lease``.
    :ivar stale_share: share of the reads with consistency ``stale``, most of them with a limit.
    :ivar large_share: share of the puts whose value is larger than a disk sector.
    :ivar complex_share: share of the operations that are not plain.
    :ivar mix: relative frequency of these, see :data:`~.client_operations.MIXES`.
    """

    clients: int = 6
    keys: int = 6
    think_seconds: float = 0.5
    patience_seconds: float = 2.0
    attempts: int = 4
    session_share: float = 0.5
    lease_share: float = 0.0
    stale_share: float = 0.0
    large_share: float = 0.0
    complex_share: float = 0.0
    mix: Mapping[str, float] = field(default_factory=dict)


class Workload:
    """All clients of one run.

    :param nodes: the nodes that they use.
    :param reads_rng: draws the consistency of reads.
    :param operations_rng: draws the operations that are not plain.
    :ivar seen: by plain key, the mod revision that a client has last seen; used for conditions.
    """

    def __init__(
        self,
        *,
        network: SimulatedNetwork,
        history: OperationHistory,
        random: random.Random,
        nodes: Sequence[str],
        settings: WorkloadSettings,
        reads_rng: random.Random | None = None,
        operations_rng: random.Random | None = None,
    ) -> None:
        self.network = network
        self.history = history
        self.random = random
        self.reads_rng = reads_rng or random
        self.operations_rng = operations_rng or random
        self.nodes = nodes
        self.settings = settings
        self.seen: dict[bytes, int] = {}
        self.known = SharedKnowledge()
        self.served_by_fenced: list[str] = []
        self.is_excused: Callable[[str, int, Query | None], bool] = lambda name, index, query: False
        self.send_to_port: SendToPort = lambda process, operation, command, answer: False
        self.caller = NODE
        self.has_foreign_leases = False
        self.is_stopped = False
        self.clients = [Client(self, f"c{number}") for number in range(settings.clients)]
        self._burst_client = Client(self, BURST_CLIENT)

    def start(self) -> None:
        """Start all clients, at different times."""
        for client in self.clients:
            client.think()

    def write_burst(self, node: str, count: int) -> None:
        """Write to one node several times in quick succession, in separate entries or in one."""
        pause_seconds = self.random.choice((0.004, 0.004, 0.0005))
        large_share = 1.0 if self.settings.large_share and self.random.random() < 0.5 else 0.0
        for number in range(count):
            self.network.clock.callLater(pause_seconds * number, self._write_unless_stopped, node, large_share)

    def _write_unless_stopped(self, node: str, large_share: float) -> None:
        if not self.is_stopped:
            self.write_to(node, large_share)

    def write_to(self, node: str, large_share: float = 0.0) -> None:
        """Write to one node now."""
        key = b"k%d" % self.random.randrange(self.settings.keys)
        self._burst_client.operate("put", key, ANY, lambda: None, nodes=[node], large_share=large_share)

    def read_burst(self, node: str, count: int) -> None:
        """Read from one node several times in quick succession, never with consistency ``stale``."""
        for number in range(count):
            self.network.clock.callLater(0.004 * number, self._read_unless_stopped, node)

    def _read_unless_stopped(self, node: str) -> None:
        if not self.is_stopped:
            self.read_from(node)

    def read_from(self, node: str, consistency: Consistency | None = None) -> None:
        """Read from one node now.

        :param consistency: ``None`` to draw ``lease`` or ``linearizable``.
        """
        key = b"k%d" % self.random.randrange(self.settings.keys)
        if consistency is None:
            consistency = "lease" if self.random.random() < 0.5 else "linearizable"
        self._burst_client.operate("get", key, ANY, lambda: None, nodes=[node], consistency=consistency)

    def stop(self) -> None:
        """Begin no new operations."""
        self.is_stopped = True

    @property
    def patience_seconds(self) -> float:
        """How long a client waits for a response."""
        return self.settings.patience_seconds

    @property
    def is_idle(self) -> bool:
        """Whether no operation is pending."""
        return not any(client.pending for client in (*self.clients, self._burst_client))


class Client:
    """One client: it sends an operation, waits for the result, and pauses.

    :ivar pending: number of pending operations.
    """

    def __init__(self, workload: Workload, name: str) -> None:
        self._workload = workload
        self._name = name
        self._sequence = 0
        self._values = 0
        self._operations = Operations(
            self,
            workload.known,
            random=workload.operations_rng,
            mix=workload.settings.mix,
            session_share=workload.settings.session_share,
        )
        self.pending = 0

    def think(self) -> None:
        """Pause, then begin an operation."""
        pause = self._workload.random.expovariate(1 / self._workload.settings.think_seconds)
        self._workload.network.clock.callLater(pause, self._begin)

    def _begin(self) -> None:
        if self._workload.is_stopped:
            return
        rng, settings = self._workload.random, self._workload.settings
        if settings.complex_share and self._workload.operations_rng.random() < settings.complex_share:
            self._operations.run(self._finished)
            return
        kind: OperationKind = rng.choices(("get", "put", "delete"), (45, 40, 15))[0]
        key = b"k%d" % rng.randrange(settings.keys)
        expect = self._draw_condition(key) if kind != "get" and rng.random() < 0.35 else ANY
        in_session_too = rng.random() < settings.session_share
        consistency, bound = self._draw_consistency() if kind == "get" else ("linearizable", None)
        self.operate(
            kind,
            key,
            expect,
            self._finished,
            in_session_too=in_session_too,
            consistency=consistency,
            max_stale_seconds=bound,
        )

    def _draw_value(self, large_share: float | None) -> bytes:
        """Draw a unique value; a large one looks like a torn write."""
        name, workload = f"{self._name}-{self._sequence}".encode(), self._workload
        share = workload.settings.large_share if large_share is None else large_share
        if share and workload.random.random() < share:
            return name.ljust(workload.random.choice((600, 1200)), workload.random.choice((b"\0", b"x")))
        return name

    def _draw_consistency(self) -> tuple[Consistency, float | None]:
        rng, settings = self._workload.reads_rng, self._workload.settings
        draw = rng.random()
        if draw < settings.lease_share:
            return "lease", None
        if draw < settings.lease_share + settings.stale_share:
            return "stale", rng.choice((None, 0.0, 0.05, 0.3, 1.0, 5.0))
        return "linearizable", None

    def _draw_condition(self, key: bytes) -> int:
        rng = self._workload.random
        known = self._workload.seen.get(key, ABSENT)
        return rng.choices((known, ABSENT, EXISTS, max(1, known - 1)), (6, 2, 1, 1))[0]

    def _finished(self) -> None:
        self.think()

    def operate(
        self,
        kind: OperationKind,
        key: bytes,
        expect: int,
        finished: Callable[[], None],
        *,
        in_session_too: bool = False,
        nodes: Sequence[str] = (),
        consistency: Consistency = "linearizable",
        max_stale_seconds: float | None = None,
        large_share: float | None = None,
    ) -> ClientOperation:
        """Send a plain operation.

        :param finished: called when it has returned.
        :param nodes: the nodes to try, in order; random ones if empty.
        :param large_share: probability of a large value; ``None`` for that of the workload.
        """
        workload = self._workload
        self._sequence += 1
        value = self._draw_value(large_share) if kind == "put" else b""
        operation = workload.history.invoke(
            client=self._name,
            kind=kind,
            key=key,
            value=value,
            expect=expect,
            consistency=consistency,
            max_stale_seconds=max_stale_seconds,
            sequence=self._sequence if in_session_too and kind != "get" else None,
            now=workload.network.clock.seconds(),
        )
        workload.network.trace.note(f"invoke {self._name} {kind} {key!r} {value!r} {expect}")
        self._send(operation, finished, nodes)
        return operation

    def write(self, command: Command, finished: Callable[[], None], *, in_session_too: bool) -> ClientOperation:
        """Send a write that is not plain."""
        workload = self._workload
        self._sequence += 1
        operation = workload.history.invoke(
            client=self._name,
            kind="write",
            command=command,
            sequence=self._sequence if in_session_too else None,
            now=workload.network.clock.seconds(),
        )
        workload.network.trace.note(f"invoke {self._name} {command}")
        self._send(operation, finished)
        return operation

    def read(self, query: Query, finished: Callable[[], None]) -> ClientOperation:
        """Send a read that is not plain."""
        workload = self._workload
        consistency, bound = self._draw_consistency()
        operation = workload.history.invoke(
            client=self._name,
            kind="read",
            query=query,
            consistency=consistency,
            max_stale_seconds=bound,
            now=workload.network.clock.seconds(),
        )
        workload.network.trace.note(f"invoke {self._name} {query}")
        self._send(operation, finished)
        return operation

    def draw_value(self) -> bytes:
        """Draw a value that is unique in the run."""
        self._values += 1
        share = self._workload.settings.large_share
        name = f"{self._name}-{self._sequence}-{self._values}".encode()
        return name.ljust(1200, b"x") if share and self._workload.operations_rng.random() < share else name

    def _send(self, operation: ClientOperation, finished: Callable[[], None], nodes: Sequence[str] = ()) -> None:
        workload = self._workload
        self.pending += 1

        def returned() -> None:
            self.pending -= 1
            finished()

        if operation.is_read:
            SimulatedRead(workload, operation, returned, nodes).send()
            return
        command, attempts = command_of(operation), 1
        if operation.sequence is not None:
            command = in_session(self._name.encode(), operation.sequence, command)
            attempts = workload.settings.attempts
        SimulatedWrite(workload, operation, returned, nodes, command, attempts).send()
