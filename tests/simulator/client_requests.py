"""Sends one operation of a simulated client, retries it if that is safe, and records the result.

The operation uses the :class:`~raftkv.interfaces.IKeyValue` of a node over the simulated network, as the HTTP and RPC
interfaces do.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from raftkv.errors import Fenced, Outcome, RaftKVError, Unauthenticated
from raftkv.interfaces import Command
from raftkv.kvstore.callers import Caller
from raftkv.kvstore.command_table import leases_of
from raftkv.kvstore.commands import ABSENT, OK, PRECONDITION_FAILED, REFUSALS, SEQUENCE_REUSED, SEQUENCE_TOO_OLD
from raftkv.kvstore.overlay import BaseUnreadable
from tests.simulator.checkers import Violation
from tests.simulator.history import ClientOperation, OperationHistory
from tests.simulator.network import ProcessConnections, SimulatedNetwork
from tests.simulator.store_queries import Query, answer_of
from tests.simulator.transport import RemoteCall

SendToPort = Callable[[ProcessConnections, ClientOperation, Command, Callable[[Any], None]], bool]


class Sender(Protocol):
    """The part of a workload that a request uses.

    :ivar seen: by plain key, the mod revision that a client has last seen.
    :ivar served_by_fenced: answers of nodes that knew that their state was wrong.
    :ivar is_excused: returns whether a node may answer incorrectly, because its state was corrupted on purpose; given
        its name, its index and the query (``None`` for a plain key).
    :ivar send_to_port: may send an operation through a port of a process, and returns whether it does; given the
        command of a write, and a function for the response.
    :ivar caller: of the other writes.
    :ivar has_foreign_leases: whether a write may name the lease of a user, and be refused.
    """

    network: SimulatedNetwork
    history: OperationHistory
    random: random.Random
    nodes: Sequence[str]
    seen: dict[bytes, int]
    served_by_fenced: list[str]
    is_excused: Callable[[str, int, Query | None], bool]
    send_to_port: SendToPort
    caller: Caller
    has_foreign_leases: bool

    @property
    def patience_seconds(self) -> float:
        """How long a client waits for a response."""


@dataclass(frozen=True, slots=True)
class Served:
    """The response of a node to a read.

    :ivar staleness_seconds: largest age of the state, as the node reports it.
    :ivar at: virtual time of the response.
    :ivar revision: of the state.
    :ivar index: applied index of the state; ``None`` if the response does not have it.
    :ivar is_excused: whether the state was corrupted on purpose.
    """

    found: Any
    staleness_seconds: float | None
    at: float
    revision: int
    index: int | None
    is_excused: bool
    is_within_entry: bool = False


class SimulatedRequest:
    """One operation, with all its attempts; the first response ends it."""

    def __init__(
        self, workload: Sender, operation: ClientOperation, finished: Callable[[], None], nodes: Sequence[str]
    ) -> None:
        self._workload = workload
        self._operation = operation
        self._finished = finished
        self._nodes = nodes or workload.nodes
        self._sent = 0
        self._ended = False

    def send(self) -> None:
        """Make an attempt."""
        workload, attempt = self._workload, self._sent
        self._sent += 1
        node = self._nodes[attempt % len(self._nodes)] if self._nodes is not workload.nodes else self._any_node()
        RemoteCall(
            workload.network,
            origin=self._operation.client,
            clock=None,
            to=node,
            ask=self._ask,
            answered=lambda answer: self._received(node, attempt, answer),
            size_bytes=len(self._operation.value),
        ).depart()
        workload.network.clock.callLater(workload.patience_seconds, self._handle, attempt, None)

    def _received(self, node: str, attempt: int, answer: Any) -> None:
        if not self._ended:
            self._operation.node = node
        self._handle(attempt, answer)

    def _any_node(self) -> str:
        return self._workload.random.choice(self._workload.nodes)

    def _ask(self, process: ProcessConnections, answer: Callable[[Any], None]) -> None:
        raise NotImplementedError

    def _handle(self, attempt: int, answer: Any) -> None:
        """Handle the response to an attempt, or its timeout (``None``)."""
        raise NotImplementedError

    def _end(self, note: Callable[[float], None]) -> None:
        self._ended = True
        now = self._workload.network.clock.seconds()
        note(now)
        self._workload.network.trace.note(f"return {self._operation}")
        self._finished()


class SimulatedRead(SimulatedRequest):
    """A read; it has only one attempt."""

    def _ask(self, process: ProcessConnections, answer: Callable[[Any], None]) -> None:
        key_value = process.key_value
        if key_value is None:
            raise RuntimeError("the process has no store")

        operation = self._operation
        if self._workload.send_to_port(process, operation, (), answer):
            return

        def may_read(error: RaftKVError | None) -> None:
            if error is not None:
                answer(error)
                return
            if process.is_fenced():
                # The node would only log an error that is raised here.
                self._workload.served_by_fenced.append(f"{process.identity.node_id} answers {operation}")
            # The barrier only covers reads within this call.
            store, query = key_value.state(), operation.query
            is_excused = self._workload.is_excused(process.identity.node_id, store.applied_index, query)
            try:
                found = key_value.get(operation.key) if query is None else answer_of(query, store)
            except BaseUnreadable as refusal:
                answer(refusal)  # as the ports do
                return
            except LookupError:
                if not is_excused:
                    raise
                answer(Fenced())  # a corrupted state may be inconsistent
                return
            answer(
                Served(
                    found=found,
                    staleness_seconds=key_value.staleness() if operation.consistency == "stale" else None,
                    at=self._workload.network.clock.seconds(),
                    revision=store.revision,
                    index=store.applied_index,
                    is_excused=is_excused,
                    is_within_entry=store.is_applying,
                )
            )

        key_value.barrier(operation.consistency, may_read, max_stale_seconds=operation.max_stale_seconds)

    def _handle(self, attempt: int, answer: Any) -> None:
        if self._ended:
            return
        history, operation = self._workload.history, self._operation
        if answer is None or isinstance(answer, RaftKVError):
            self._end(lambda now: history.failed(operation, "not_applied", now=now))
            return
        served: Served = answer
        operation.staleness_seconds, operation.served_at = served.staleness_seconds, served.at
        operation.is_excused, operation.is_within_entry = served.is_excused, served.is_within_entry
        if operation.query is None:
            self._workload.seen[operation.key] = served.found[2] if served.found is not None else ABSENT
        self._end(
            lambda now: history.read(operation, served.found, now=now, revision=served.revision, index=served.index)
        )


class SimulatedWrite(SimulatedRequest):
    """A write; in a session, it is retried on another node until its outcome is known."""

    def __init__(
        self,
        workload: Sender,
        operation: ClientOperation,
        finished: Callable[[], None],
        nodes: Sequence[str],
        command: Command,
        attempts: int,
    ) -> None:
        super().__init__(workload, operation, finished, nodes)
        self._command = command
        self._attempts = attempts
        self._open: set[int] = set()
        self._may_be_applied = False

    def send(self) -> None:
        """Make an attempt."""
        self._open.add(self._sent)
        super().send()

    def _ask(self, process: ProcessConnections, answer: Callable[[Any], None]) -> None:
        is_sent = self._workload.send_to_port(process, self._operation, self._command, answer)
        if not is_sent and process.key_value is not None:
            process.key_value.write([self._command], answer, caller=self._workload.caller)

    def _handle(self, attempt: int, answer: Any) -> None:
        if self._ended:
            return
        if answer is not None and not isinstance(answer, RaftKVError) and self._is_refused(answer[0]):
            answer = Unauthenticated()
        if answer is not None and not isinstance(answer, RaftKVError):
            self._answered(answer[0])
        elif attempt in self._open:
            self._open.discard(attempt)
            if answer is None or answer.outcome == "unknown":
                self._may_be_applied = True
            self._try_again()

    def _is_refused(self, result: tuple[Any, ...]) -> bool:
        """Return whether the leader has kept the write out of the log, as it may for the lease of a user."""
        return self._workload.has_foreign_leases and result[0] in REFUSALS and bool(leases_of(self._command))

    def _answered(self, result: tuple[Any, ...]) -> None:
        workload, operation = self._workload, self._operation
        if result[0] in (SEQUENCE_REUSED, SEQUENCE_TOO_OLD):
            raise Violation("session", f"{operation} returned {result}, but its sequence number is new")
        if operation.is_plain:
            if result[0] not in (OK, PRECONDITION_FAILED):
                raise Violation("session", f"{operation} returned {result}, the result of another command")
            workload.seen[operation.key] = ABSENT if operation.kind == "delete" and result[0] == OK else result[1]
        self._end(lambda now: workload.history.answered(operation, result, now=now))

    def _try_again(self) -> None:
        if self._sent < self._attempts:
            self._workload.network.clock.callLater(self._workload.random.uniform(0.0, 0.2), self._send_unless_ended)
            return
        if self._open:
            return
        outcome: Outcome = "unknown" if self._may_be_applied else "not_applied"
        self._end(lambda now: self._workload.history.failed(self._operation, outcome, now=now))

    def _send_unless_ended(self) -> None:
        if not self._ended and self._sent < self._attempts:
            self.send()
