"""The base class for tests that replay a log against the reference store."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.interfaces import Command, Consistency
from raftkv.kvstore import Store
from raftkv.kvstore.commands import (
    pack_batch,
)
from raftkv.raft.messages import Entry, EntryKind
from tests.simulator import log_replay
from tests.simulator.checkers import Violation
from tests.simulator.history import ClientOperation, OperationHistory
from tests.simulator.log_replay import AppliedWrites, LogReplay
from tests.simulator.store_queries import (
    Query,
    answer_of,
)


class ReplayTestCase(SynchronousTestCase):
    """A log, a history, and real stores that serve reads; each event takes one unit of time."""

    def setUp(self) -> None:
        self.replay, self.witness, self.history = LogReplay(), AppliedWrites(), OperationHistory()
        self.patch(log_replay, "_check_levels", lambda *_: None)  # these logs begin without a leader's first entry
        self.store = Store()
        self.now = 0.0

    def pass_time(self) -> float:
        self.now = round(self.now + 1.0, 3)
        return self.now

    def entry(self, *commands: Command, at_ms: int | None = None) -> Entry:
        """Return the next entry of the log."""
        at_ms = int(self.now * 1000) if at_ms is None else at_ms
        payload = pack_batch(at_ms, 0, commands)
        return Entry(index=self.replay.index + 1, term=1, kind=EntryKind.COMMANDS, payload=payload)

    def apply(self, *commands: Command, at_ms: int | None = None) -> list[Any]:
        """Let the cluster apply an entry; return the results."""
        self.pass_time()
        entry = self.entry(*commands, at_ms=at_ms)
        results = self.store.apply(entry.index, entry.payload)
        self.replay.note("n1", entry, results, now=self.now, is_excused=False)
        self.witness.note(entry, results)
        return results

    def begin(self, command: Command, *, sequence: int | None = None) -> ClientOperation:
        """Let a client begin a write."""
        now = self.pass_time()
        return self.history.invoke(client="c", kind="write", command=command, sequence=sequence, now=now)

    def tell(self, operation: ClientOperation, *result: Any) -> ClientOperation:
        """Let a client get the result of a write."""
        self.history.answered(operation, result, now=self.pass_time())
        return operation

    def write(self, command: Command) -> ClientOperation:
        """Let a client write successfully."""
        operation = self.begin(command)
        return self.tell(operation, *self.apply(command)[0])

    def ask(
        self, query: Query, *, consistency: Consistency = "linearizable", bound: float | None = None
    ) -> ClientOperation:
        """Let a client begin a read."""
        return self.history.invoke(
            client="r", kind="read", query=query, consistency=consistency, max_stale_seconds=bound, now=self.pass_time()
        )

    def serve(self, operation: ClientOperation, answer: Any = None, *, store: Store | None = None) -> ClientOperation:
        """Let a node answer a read from its store, or with another result."""
        store = self.store if store is None else store
        assert operation.query is not None
        found = answer_of(operation.query, store) if answer is None else answer
        operation.served_at = self.now
        self.history.read(operation, found, now=self.pass_time(), revision=store.revision, index=store.applied_index)
        return operation

    def assert_breach(self, rule: str, function: Any, *arguments: Any, **keywords: Any) -> None:
        """Check that this rule is broken."""
        self.assertEqual(rule, self.assertRaises(Violation, function, *arguments, **keywords).rule)

    def completed(self) -> OperationHistory:
        return self.witness.complete(self.history, self.replay.excused)
