"""The log determines the outcomes of writes, and contradictions with the results of clients are detected."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore.commands import ANY, OK, PRECONDITION_FAILED, delete, in_session, pack_batch, put
from raftkv.raft.messages import Entry, EntryKind
from tests.simulator.checkers import Violation
from tests.simulator.history import ClientOperation, OperationHistory, OperationKind, OperationOutcome
from tests.simulator.log_replay import AppliedWrites


class AppliedWritesTests(SynchronousTestCase):
    """A log with one command per entry."""

    def setUp(self) -> None:
        self.writes = AppliedWrites()
        self.history = OperationHistory()
        self.index = 0

    def applied(self, command: Any, *result: Any) -> None:
        """Apply a command."""
        self.index += 1
        entry = Entry(index=self.index, term=1, kind=EntryKind.COMMANDS, payload=pack_batch(0, 0, [command]))
        self.writes.note(entry, [result])
        self.writes.note(entry, [result])  # another node applies it too

    def asked(self, kind: OperationKind = "put", value: bytes = b"", sequence: int | None = None) -> ClientOperation:
        """Add an operation of a client."""
        return self.history.invoke(client="c", kind=kind, key=b"k", value=value, expect=ANY, sequence=sequence, now=0.0)

    def told(self, operation: ClientOperation, *result: Any) -> None:
        self.history.answered(operation, result, now=1.0)

    def assert_contradicted(self, rule: str) -> None:
        """Check that the log contradicts the history."""
        self.assertEqual(rule, self.assertRaises(Violation, self.writes.complete, self.history).rule)

    def test_unknown_completed(self) -> None:
        """A write of unknown outcome has taken effect if it is in the log, and is dropped otherwise."""
        there, gone = self.asked(value=b"a"), self.asked(value=b"b")
        for operation in (there, gone):
            self.history.failed(operation, "unknown", now=1.0)
        self.applied(put(b"k", b"a"), OK, 1)
        (completed,) = self.writes.complete(self.history)
        self.assertEqual(
            (OperationOutcome.OK, (OK, 1), None), (completed.outcome, completed.result, completed.returned)
        )

    def test_unknown_in_a_session(self) -> None:
        """A write in a session is identified by its number; its repeats do not count."""
        operation = self.asked("delete", sequence=7)
        for _ in range(2):
            self.applied(in_session(b"c", 7, delete(b"k")), OK, 3, True)
        (completed,) = self.writes.complete(self.history)
        self.assertEqual((operation.number, (OK, 3, True)), (completed.number, completed.result))

    def test_nameless_deletes(self) -> None:
        """Deletes outside of sessions are assigned to clients with results first, then in order of invocation."""
        first, second, third = (self.asked("delete") for _ in range(3))
        self.told(second, OK, 5, True)
        for revision in (5, 2):
            self.applied(delete(b"k"), OK, revision, True)
        completed = {each.number: each.result for each in self.writes.complete(self.history)}
        self.assertEqual({second.number: (OK, 5, True), first.number: (OK, 2, True)}, completed)
        self.assertNotIn(third.number, completed)

    def test_acknowledged_write_lost(self) -> None:
        """An acknowledged write that is not in the log is a wrong answer."""
        self.told(self.asked(value=b"a"), OK, 1)
        self.assert_contradicted("wrong answer")

    def test_answer_of_another(self) -> None:
        """A result that differs from that of the state machine is wrong (B65)."""
        self.told(self.asked(value=b"a"), OK, 1)
        self.applied(put(b"k", b"a"), PRECONDITION_FAILED, 4)
        self.assert_contradicted("wrong answer")

    def test_delete_that_never_was(self) -> None:
        """A successful delete that is not in the log is a wrong answer."""
        self.told(self.asked("delete"), OK, 1, True)
        self.assert_contradicted("wrong answer")

    def test_applied_after_all(self) -> None:
        """A write that was reported as not applied must not be in the log."""
        self.history.failed(self.asked(value=b"a"), "not_applied", now=1.0)
        self.applied(put(b"k", b"a"), OK, 1)
        self.assert_contradicted("applied after all")

    def test_delete_applied_after_all(self) -> None:
        """The same holds for a delete, if all clients that sent one got this error."""
        self.history.failed(self.asked("delete"), "not_applied", now=1.0)
        self.applied(delete(b"k"), OK, 1, True)
        self.assert_contradicted("applied after all")

    def test_applied_twice(self) -> None:
        """A write without a session that is in the log twice was sent twice by a node (B63, B64)."""
        self.applied(put(b"k", b"a"), OK, 1)
        self.assertRaises(Violation, self.applied, put(b"k", b"a"), OK, 2)
