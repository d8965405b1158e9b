"""The operations of simulated clients are complete, valid and identifiable."""

import random
from collections import Counter
from collections.abc import Callable
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import BadRequest
from raftkv.interfaces import Command
from raftkv.kvstore import Store, commands
from raftkv.kvstore.command_checks import CommandChecker, CommandLimits
from raftkv.kvstore.commands import (
    COMPACT,
    DELETE,
    DELETE_RANGE,
    FENCED,
    GRANT,
    INCREMENT,
    KEEPALIVE,
    LOCK,
    OK,
    PUT,
    REVOKE,
    TXN,
    UNLOCK,
    expire,
)
from tests.simulator.checkers import Violation
from tests.simulator.client_operations import MIXES, Operations, SharedKnowledge, is_identifiable
from tests.simulator.history import ClientOperation, OperationHistory
from tests.simulator.store_queries import Query, answer_of
from tests.unit.kvstore.helpers import apply

WRITES = {PUT, DELETE, DELETE_RANGE, TXN, INCREMENT, COMPACT, GRANT, KEEPALIVE, REVOKE, LOCK, UNLOCK, FENCED}
QUERIES = {"GetQuery", "PageQuery", "Count", "Changes", "LeaseOf", "LockOf", "TicketOf"}


class ImmediateAsker:
    """A client whose operations are applied to a store at once."""

    def __init__(self) -> None:
        self.store, self.history = Store(), OperationHistory()
        self.outside: Counter[Command] = Counter()
        self.queries: Counter[str] = Counter()
        self.codes: Counter[int] = Counter()
        self.values = 0
        self.later: list[Callable[[], None]] = []
        self.wrong_answer: Any = None

    def draw_value(self) -> bytes:
        self.values += 1
        return b"v%d" % self.values

    def write(self, command: Command, finished: Callable[[], None], *, in_session_too: bool) -> ClientOperation:
        operation = self.history.invoke(client="c", kind="write", command=command, now=0.0)
        at_ms = 40 * len(self.history)
        apply(self.store, expire(9), at_ms=at_ms)
        (result,) = apply(self.store, command)
        self.history.answered(operation, self.wrong_answer or result, now=0.0)
        self.codes[command[0]] += 1
        if not in_session_too:
            self.outside[command] += 1
        self.later.append(finished)
        return operation

    def read(self, query: Query, finished: Callable[[], None]) -> ClientOperation:
        operation = self.history.invoke(client="c", kind="read", query=query, now=0.0)
        self.history.read(operation, answer_of(query, self.store), now=0.0, revision=self.store.revision)
        self.queries[type(query).__name__] += 1
        self.later.append(finished)
        return operation


class OperationsTests(SynchronousTestCase):
    def run_errands(self, asker: ImmediateAsker, mix: int, count: int, session_share: float = 0.3) -> None:
        """Run the operations of two clients in turn."""
        known, rng = SharedKnowledge(), random.Random(f"errands {mix}")
        clients = [Operations(asker, known, random=rng, mix=MIXES[mix], session_share=session_share) for _ in range(2)]
        for number in range(count):
            clients[number % 2].run(lambda: None)
            asker.later.pop()()

    def test_everything_is_used(self) -> None:
        """The first mix has every command and every query, and most of them find some data."""
        asker = ImmediateAsker()
        self.run_errands(asker, 0, 1500)
        self.assertEqual(set(asker.codes), WRITES)
        self.assertEqual(set(asker.queries), QUERIES)
        done = Counter(each.command[0] for each in asker.history if each.command and each.result[0] == OK)
        self.assertEqual(set(done), WRITES)
        answers = [each.answer for each in asker.history if each.query is not None]
        self.assertTrue(any(answer[:1] == ("compacted",) for answer in answers if isinstance(answer, tuple)))

    def test_let_in(self) -> None:
        """All commands are valid, except for transactions that write a key twice."""
        checker = CommandChecker(CommandLimits(min_lease_ttl_seconds=0.1))
        for mix in range(len(MIXES)):
            asker = ImmediateAsker()
            self.run_errands(asker, mix, 300)
            for operation in asker.history:
                if operation.command is None:
                    continue
                try:
                    checker.check(operation.command)
                except BadRequest as error:
                    self.assertIn("twice", str(error))

    def test_names(self) -> None:
        """Writes outside of sessions are unique; all others are sent in a session."""
        asker = ImmediateAsker()
        self.run_errands(asker, 0, 1500, session_share=0.0)
        self.assertEqual(set(asker.outside.values()), {1})
        self.assertFalse(is_identifiable(commands.unlock(b"x", token=3)))
        self.assertFalse(is_identifiable(commands.transaction([], [commands.get(b"m")])))

    def test_unfit_answer(self) -> None:
        """A result that does not fit the command belongs to another one (B65)."""
        asker = ImmediateAsker()
        asker.wrong_answer = (OK, 3)
        self.assertRaises(Violation, self.run_errands, asker, 1, 100)
