"""The operations of all clients with their results: the record that is checked in the end.

Operations are ordered by a counter, not by the clock, since many events happen at one instant of virtual time.

The plain kinds (``get``, ``put``, ``delete``) use keys that nothing else touches, so that the search in
:mod:`tests.simulator.linearizability` can check them alone. All others are a ``read`` with a query or a ``write``
with a command, and are checked by their position in the log (:mod:`tests.simulator.consistency_checks`).
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any, Literal

from raftkv.errors import Outcome
from raftkv.interfaces import Command, Consistency, Record, Result
from raftkv.kvstore.commands import ANY
from tests.simulator.store_queries import Query

OperationKind = Literal["get", "put", "delete", "read", "write"]


class OperationOutcome(Enum):
    """The effect of an operation, as far as its client knows."""

    OK = "ok"  #: there is a result, possibly a failed condition
    NOT_APPLIED = "not_applied"  #: it has not taken effect, and never will
    UNKNOWN = "unknown"  #: it may have taken effect, may still do so, or never


@dataclass(slots=True, kw_only=True)
class ClientOperation:
    """One operation of one client.

    :ivar number: unique in its history, in order of invocation.
    :ivar key: of a plain operation.
    :ivar value: of a put.
    :ivar expect: condition of a put or delete, as in :mod:`raftkv.kvstore.commands`.
    :ivar consistency: of a read.
    :ivar max_stale_seconds: largest age that a stale read accepts; ``None`` for no limit.
    :ivar staleness_seconds: largest age of the state, as the node reported it; ``None`` if unknown.
    :ivar served_at: virtual time of the response to a stale read.
    :ivar sequence: number in the client's session; ``None`` without a session.
    :ivar invoked: position in the order of events.
    :ivar invoked_at: virtual time in seconds.
    :ivar returned: position of the return; ``None`` while the operation is pending.
    :ivar outcome: ``UNKNOWN`` while the operation is pending.
    :ivar result: of a successful write: the result of the state machine.
    :ivar record: of a successful get; ``None`` if there was no key.
    :ivar command: of a write that is not plain, without the session.
    :ivar query: of a read that is not plain.
    :ivar answer: of a successful read that is not plain.
    :ivar revision: of a successful read: the revision of the state.
    :ivar index: of a successful read: the applied index of the state; ``None`` if unknown.
    :ivar is_within_entry: whether a read was served between two steps of the entry after ``index``.
    :ivar is_excused: whether the state was corrupted on purpose.
    :ivar node: that has answered.
    """

    number: int
    client: str
    kind: OperationKind
    key: bytes
    value: bytes = b""
    expect: int = ANY
    consistency: Consistency = "linearizable"
    max_stale_seconds: float | None = None
    staleness_seconds: float | None = None
    served_at: float | None = None
    sequence: int | None = None
    invoked: int
    invoked_at: float
    returned: int | None = None
    returned_at: float | None = None
    outcome: OperationOutcome = OperationOutcome.UNKNOWN
    result: Result | None = None
    record: Record | None = None
    command: Command | None = None
    query: Query | None = None
    answer: Any = None
    revision: int = 0
    index: int | None = None
    is_excused: bool = False
    is_within_entry: bool = False
    node: str = ""

    @property
    def is_plain(self) -> bool:
        """Whether it uses one of the keys that only plain operations touch."""
        return self.kind in ("get", "put", "delete")

    @property
    def is_read(self) -> bool:
        """Whether it changes nothing."""
        return self.kind in ("get", "read")

    def __str__(self) -> str:
        asked = self.key.decode("utf-8", "backslashreplace")
        if not self.is_plain:
            asked = str(self.command if self.kind == "write" else self.query)
        if self.kind == "put":
            asked += f"={self.value.decode('utf-8', 'backslashreplace')}"
        if self.consistency != "linearizable":
            bound = "" if self.max_stale_seconds is None else f" {self.max_stale_seconds:g} s"
            age = "" if self.staleness_seconds is None else f", at most {self.staleness_seconds:.4f} s old"
            asked += f" ({self.consistency}{bound}{age})"
        if self.expect != ANY:
            asked += f" if {self.expect}"
        answer: object = self.outcome.value
        if self.outcome is OperationOutcome.OK:
            answer = {"get": self.record, "read": self.answer}.get(self.kind, self.result)
            if self.is_read and self.index is not None:
                answer = f"{answer} at {self.index} (revision {self.revision})"
        until = "" if self.returned_at is None else f"{self.returned_at:.4f}"
        return f"#{self.number} {self.client} {self.kind} {asked} -> {answer} [{self.invoked_at:.4f}, {until}]"


class OperationHistory:
    """All operations of one run, in order of invocation."""

    def __init__(self) -> None:
        self._operations: list[ClientOperation] = []
        self._events = 0

    def __iter__(self) -> Iterator[ClientOperation]:
        return iter(self._operations)

    def __len__(self) -> int:
        return len(self._operations)

    def add(self, operation: ClientOperation) -> None:
        """Add an operation of another history."""
        self._operations.append(operation)

    def invoke(
        self,
        *,
        client: str,
        kind: OperationKind,
        now: float,
        key: bytes = b"",
        value: bytes = b"",
        expect: int = ANY,
        consistency: Consistency = "linearizable",
        max_stale_seconds: float | None = None,
        sequence: int | None = None,
        command: Command | None = None,
        query: Query | None = None,
    ) -> ClientOperation:
        """Add a pending operation; :meth:`answered`, :meth:`read` or :meth:`failed` ends it."""
        operation = ClientOperation(
            number=len(self._operations),
            client=client,
            kind=kind,
            key=key,
            value=value,
            expect=expect,
            consistency=consistency,
            max_stale_seconds=max_stale_seconds,
            sequence=sequence,
            invoked=self._next_event(),
            invoked_at=now,
            command=command,
            query=query,
        )
        self._operations.append(operation)
        return operation

    def answered(self, operation: ClientOperation, result: Result, *, now: float) -> None:
        """Add the result of a write, possibly a failed condition."""
        operation.result = result
        self._end(operation, OperationOutcome.OK, now)

    def read(
        self, operation: ClientOperation, answer: Any, *, now: float, revision: int = 0, index: int | None = None
    ) -> None:
        """Add the result of a read.

        :param revision: of the state.
        :param index: applied index of the state.
        """
        if operation.kind == "get":
            operation.record = answer
        else:
            operation.answer = answer
        operation.revision, operation.index = revision, index
        self._end(operation, OperationOutcome.OK, now)

    def failed(self, operation: ClientOperation, outcome: Outcome, *, now: float) -> None:
        """Add the error of an operation, with its outcome."""
        self._end(operation, OperationOutcome(outcome), now)

    def by_key(self) -> dict[bytes, list[ClientOperation]]:
        """Return the plain operations of each key, in order of invocation."""
        keys: dict[bytes, list[ClientOperation]] = {}
        for operation in filter(lambda each: each.is_plain, self._operations):
            keys.setdefault(operation.key, []).append(operation)
        return keys

    def count(self, outcome: OperationOutcome) -> int:
        """Return the number of operations with an outcome."""
        return sum(operation.outcome is outcome for operation in self._operations)

    def _end(self, operation: ClientOperation, outcome: OperationOutcome, now: float) -> None:
        if operation.returned is not None:
            raise ValueError(f"returned twice: {operation}")
        operation.outcome = outcome
        operation.returned = self._next_event()
        operation.returned_at = now

    def _next_event(self) -> int:
        self._events += 1
        return self._events
