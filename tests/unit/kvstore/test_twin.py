"""Long runs of a store beside a simple reference store, with thousands of the simulator's operations.

Each run has one kind of operations: many keys that are created and deleted, leases, locks, or a growing history.
"""

import random
from collections.abc import Callable

from twisted.trial.unittest import SynchronousTestCase

from raftkv.interfaces import Command
from raftkv.kvstore import Restorer, SnapshotView, Store, history, records, snapshot_chunks
from raftkv.kvstore import ordered_keys as keys_module
from raftkv.kvstore.commands import compact, expire, in_session
from tests import marks
from tests.simulator.client_operations import MIXES, Operations, SharedKnowledge
from tests.simulator.history import ClientOperation, OperationHistory
from tests.simulator.reference_store import ReferenceStore
from tests.simulator.store_queries import Moment, Query, answer_of, difference, past_difference
from tests.unit.kvstore.helpers import apply, snapshot

TIER = marks.long


class Life:
    """Compares a store and one that is restored from snapshots at times with the reference store."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.store, self.other, self.reference = Store(), Store(), ReferenceStore()
        self.history = OperationHistory()
        self.values = self.sequence = 0
        self.finished: Callable[[], None] = lambda: None
        self.view: SnapshotView | None = None
        self.restorer = Restorer()
        self.since: list[tuple[int, list[Command]]] = []

    def draw_value(self) -> bytes:
        self.values += 1
        return b"v%d" % self.values

    def carry_out(self, *commands: Command) -> list[Command]:
        """Apply commands, a little later than those before."""
        at_ms = self.reference.cluster_time_ms + self.rng.choice((0, 5, 40, 200))
        expected = self.reference.apply(at_ms, commands)
        for store in (self.store, self.other):
            found = apply(store, *commands, at_ms=at_ms)
            if found != expected:
                raise AssertionError(f"{commands}: {found}, not {expected}")
        self.since.append((at_ms, list(commands)))
        return expected

    def write(self, command: Command, finished: Callable[[], None], *, in_session_too: bool) -> ClientOperation:
        operation = self.history.invoke(client="c", kind="write", command=command, now=0.0)
        if in_session_too:
            self.sequence += 1
            command = in_session(b"c%d" % (self.sequence % 3), self.sequence, command)
        (result,) = self.carry_out(command)
        if in_session_too and self.rng.random() < 0.25:
            self.carry_out(command)  # it is sent again
        self.history.answered(operation, result, now=0.0)
        self.finished = finished
        return operation

    def read(self, query: Query, finished: Callable[[], None]) -> ClientOperation:
        operation = self.history.invoke(client="c", kind="read", query=query, now=0.0)
        expected = answer_of(query, Moment.of(self.reference))
        for store in (self.store, self.other):
            found = answer_of(query, store)
            if found != expected:
                raise AssertionError(f"{query}: {found}, not {expected}")
        self.history.read(operation, expected, now=0.0, revision=self.reference.revision)
        self.finished = finished
        return operation

    def chores(self) -> None:
        """Do the periodic work: end leases, free memory on one node only, take snapshots in portions."""
        if self.rng.random() < 0.2:
            self.carry_out(expire(3))
        if self.rng.random() < 0.02 and self.reference.revision > 40:
            self.carry_out(compact(self.reference.revision - self.rng.randrange(40)))
        self.store.tidy(self.rng.choice((0, 0, 3)))
        if self.view is None:
            if self.rng.random() < 0.02:
                self.view, self.restorer, self.since = self.store.capture(), Restorer(), []
            return
        chunk = next(iter(self.view), None)
        if chunk is not None:
            self.restorer.feed(chunk)
            return
        self.other, self.view = self.restorer.finish(), None
        for at_ms, commands in self.since:
            apply(self.other, *commands, at_ms=at_ms)


class TwinTests(SynchronousTestCase):
    def setUp(self) -> None:
        for module in (history, __import__("raftkv.kvstore.store_restorer", fromlist=["_"])):
            self.patch(module, "SEGMENT_REVISIONS", 7)
        self.patch(keys_module, "BLOCK_KEYS", 4)
        self.patch(records, "FIRST_TABLE_KEYS", 5)
        self.patch(keys_module, "CHANGES_LIMIT", 3)
        self.patch(history, "INTERVAL_MS", 100)
        self.patch(__import__("raftkv.kvstore.entry_execution", fromlist=["_"]), "_FREED_AT_ONCE", 0)
        for name in ("CHUNK_RECORDS", "CHUNK_CHANGES", "CHUNK_NUMBERS", "CHUNK_ANSWERS"):
            self.patch(snapshot_chunks, name, 3)

    def live(self, mix: int, errands: int) -> Life:
        """Generate a sequence of changes."""
        rng = random.Random(f"life {mix}")
        life, known = Life(rng), SharedKnowledge()
        clients = [Operations(life, known, random=rng, mix=MIXES[mix], session_share=0.5) for _ in range(4)]
        for number in range(errands):
            rng.choice(clients).run(lambda: None)
            life.finished()
            life.chores()
            self.assertEqual(life.store.digest(), life.other.digest())
            for store in (life.store, life.other):
                self.assertEqual(difference(store, life.reference), "")
            if number % 50 == 0:
                self.assertEqual(past_difference(life.other, life.reference), "")
        if life.view is not None:
            life.view.close()
        self.assertEqual(snapshot(life.store), snapshot(life.other))
        return life

    def test_everything(self) -> None:
        """B33, B34, B37, B48: results and state are equal to those of the reference store, for all commands."""
        self.live(0, 700)

    def test_leases_and_locks(self) -> None:
        """B34, B36, B37, B62: the same for leases and locks."""
        life = self.live(1, 500)
        self.assertGreater(life.reference.last_number, 50)

    def test_past(self) -> None:
        """B33, B57: the same for reads of earlier revisions."""
        life = self.live(2, 500)
        self.assertGreater(life.reference.compact_revision, 50)

    def test_transactions_and_counters(self) -> None:
        """B40: the same for transactions and counters."""
        self.live(3, 500)
