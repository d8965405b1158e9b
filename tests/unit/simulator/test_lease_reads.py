"""The checks of lease reads and stale reads."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore.commands import OK, delete, in_session, pack_batch, put
from raftkv.raft.messages import Entry, EntryKind
from tests.simulator.checkers import Violation
from tests.simulator.consistency_checks import KeyTimelines
from tests.simulator.history import ClientOperation, OperationHistory


class KeyTimelinesTests(SynchronousTestCase):
    """The check of stale reads."""

    def setUp(self) -> None:
        self.lines = KeyTimelines()
        self.history = OperationHistory()
        batches = (
            (10.0, put(b"k", b"one"), (OK, 1)),
            (20.0, in_session(b"c", 1, put(b"k", b"two")), (OK, 2)),
            (21.0, in_session(b"c", 1, put(b"k", b"two")), (OK, 2)),
            (30.0, delete(b"k"), (OK, 3, True)),
            (31.0, delete(b"k"), (OK, 3, False)),
        )
        for index, (now, command, result) in enumerate(batches, 1):
            payload = pack_batch(0, 0, [command])
            self.lines.note(Entry(index=index, term=1, kind=EntryKind.COMMANDS, payload=payload), [result], now=now)

    def read(
        self, at: float, record: tuple[bytes, int] | None, *, bound: float | None = None, told: float | None = None
    ) -> ClientOperation:
        """Add a stale read that took no time."""
        operation = self.history.invoke(
            client="c", kind="get", key=b"k", now=at, consistency="stale", max_stale_seconds=bound
        )
        operation.staleness_seconds, operation.served_at = told, at
        full = None if record is None else (record[0], 1, record[1], 1, 0)
        self.history.read(operation, full, now=at)
        return operation

    def assert_rule(self, rule: str) -> None:
        self.assertEqual(self.assertRaises(Violation, self.lines.check, self.history).rule, rule)

    def test_as_told(self) -> None:
        """A read may return a value that was replaced within the reported or requested age; without either, any
        value."""
        self.read(21.0, (b"one", 1), told=1.5, bound=1.5)
        self.read(31.0, (b"two", 2), told=1.5)
        self.read(31.0, None, told=0.0, bound=0.0)
        self.read(5.0, None, told=0.0)
        self.read(99.0, (b"one", 1))
        self.assertEqual(self.lines.check(self.history), 5)

    def test_staler_than_reported(self) -> None:
        """A read that missed a write from before the reported age is detected."""
        self.read(22.0, (b"one", 1), told=1.5)
        self.assert_rule("staler than reported")

    def test_staler_than_asked(self) -> None:
        """A read that missed a write from before the requested age is detected, whatever the node reported."""
        self.read(22.0, (b"one", 1), bound=1.5, told=9.0)
        self.assert_rule("staler than asked")

    def test_what_never_was(self) -> None:
        """A read of a value that the key never had is detected."""
        self.read(22.0, (b"three", 2))
        self.assert_rule("stale read of nothing")
