"""Histories that are linearizable, and histories that are not."""

import random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.interfaces import Record
from raftkv.kvstore.commands import ABSENT, ANY, EXISTS, OK, PRECONDITION_FAILED
from tests.simulator.history import ClientOperation, OperationHistory, OperationKind, OperationOutcome
from tests.simulator.linearizability import check_history, check_key, check_revisions


class Story:
    """Builds a history from invocations and returns; the time is the number of events."""

    def __init__(self) -> None:
        self.history = OperationHistory()
        self._now = 0.0

    def begin(
        self, kind: OperationKind, *, key: bytes = b"k", value: bytes = b"", expect: int = ANY, client: str = "c"
    ) -> ClientOperation:
        self._now += 1
        return self.history.invoke(client=client, kind=kind, key=key, value=value, expect=expect, now=self._now)

    def answer(self, operation: ClientOperation, *result: object) -> None:
        self._now += 1
        self.history.answered(operation, result, now=self._now)

    def saw(self, operation: ClientOperation, record: Record | None) -> None:
        self._now += 1
        self.history.read(operation, record, now=self._now)

    def lose(self, operation: ClientOperation) -> None:
        self._now += 1
        self.history.failed(operation, "unknown", now=self._now)

    def refuse(self, operation: ClientOperation) -> None:
        self._now += 1
        self.history.failed(operation, "not_applied", now=self._now)

    def put(self, value: bytes, revision: int, *, expect: int = ANY, key: bytes = b"k") -> None:
        self.answer(self.begin("put", value=value, expect=expect, key=key), OK, revision)

    def delete(self, revision: int, deleted: bool, *, expect: int = ANY) -> None:
        self.answer(self.begin("delete", expect=expect), OK, revision, deleted)

    def get(self, value: bytes, *, created: int, revision: int, version: int, key: bytes = b"k") -> None:
        self.saw(self.begin("get", key=key), (value, created, revision, version, 0))

    def get_nothing(self) -> None:
        self.saw(self.begin("get"), None)


class LinearizableHistoryTests(SynchronousTestCase):
    """Linearizable histories."""

    def assert_good(self, story: Story) -> None:
        """Check that the history has an order."""
        verdict = check_history(story.history)
        self.assertTrue(verdict.linearizable, verdict.reason)

    def test_empty(self) -> None:
        """A history without operations is linearizable."""
        self.assert_good(Story())

    def test_sequential(self) -> None:
        """One client that writes, reads and deletes sees consecutive revisions and versions."""
        story = Story()
        story.get_nothing()
        story.put(b"a", 1)
        story.get(b"a", created=1, revision=1, version=1)
        story.put(b"b", 2)
        story.get(b"b", created=1, revision=2, version=2)
        story.delete(3, True)
        story.delete(3, False)
        story.get_nothing()
        story.put(b"c", 4)
        story.get(b"c", created=4, revision=4, version=1)
        self.assert_good(story)

    def test_concurrent_writes_in_either_order(self) -> None:
        """Of two concurrent writes, the one that was invoked later may come first."""
        story = Story()
        first, second = story.begin("put", value=b"a"), story.begin("put", value=b"b")
        story.answer(first, OK, 2)
        story.answer(second, OK, 1)
        story.get(b"a", created=1, revision=2, version=2)
        self.assert_good(story)

    def test_concurrent_read_sees_either(self) -> None:
        """Reads during a write may see the previous state, and then the next one."""
        story = Story()
        story.put(b"a", 1)
        write = story.begin("put", value=b"b")
        story.get(b"a", created=1, revision=1, version=1)
        story.get(b"b", created=1, revision=2, version=2)
        story.answer(write, OK, 2)
        self.assert_good(story)

    def test_unknown_write_took_effect(self) -> None:
        """A write of unknown outcome may become visible long after its client gave up."""
        story = Story()
        story.put(b"a", 1)
        story.lose(story.begin("put", value=b"b"))
        story.get(b"a", created=1, revision=1, version=1)
        story.get(b"b", created=1, revision=5, version=2)
        self.assert_good(story)

    def test_unknown_write_never_took_effect(self) -> None:
        """A write of unknown outcome may never take effect."""
        story = Story()
        story.put(b"a", 1)
        story.lose(story.begin("put", value=b"b"))
        story.get(b"a", created=1, revision=1, version=1)
        self.assert_good(story)

    def test_unknown_write_seen_only_by_its_consequences(self) -> None:
        """A write of unknown outcome may only be visible in the version of the next write."""
        story = Story()
        story.lose(story.begin("put", value=b"a"))
        story.put(b"b", 2)
        story.get(b"b", created=1, revision=2, version=2)
        self.assert_good(story)

    def test_unknown_delete(self) -> None:
        """A delete of unknown outcome explains a key that is gone."""
        story = Story()
        story.put(b"a", 1)
        story.lose(story.begin("delete"))
        story.get_nothing()
        story.put(b"b", 3)
        story.get(b"b", created=3, revision=3, version=1)
        self.assert_good(story)

    def test_write_still_under_way(self) -> None:
        """An operation that never returned has an unknown outcome."""
        story = Story()
        story.begin("put", value=b"a")
        story.get(b"a", created=1, revision=1, version=1)
        self.assert_good(story)

    def test_conditions(self) -> None:
        """Conditional writes succeed or fail according to the state; a failure returns the revision."""
        story = Story()
        story.put(b"a", 1, expect=ABSENT)
        story.answer(story.begin("put", value=b"x", expect=ABSENT), PRECONDITION_FAILED, 1)
        story.put(b"b", 2, expect=1)
        story.answer(story.begin("put", value=b"y", expect=1), PRECONDITION_FAILED, 2)
        story.put(b"c", 3, expect=EXISTS)
        story.answer(story.begin("delete", expect=2), PRECONDITION_FAILED, 3)
        story.delete(4, True, expect=3)
        story.answer(story.begin("put", value=b"z", expect=EXISTS), PRECONDITION_FAILED, 0)
        story.answer(story.begin("delete", expect=3), PRECONDITION_FAILED, 0)
        self.assert_good(story)

    def test_one_of_two_conditional_writes_wins(self) -> None:
        """Of two concurrent writes with the same condition, one succeeds and the other fails."""
        story = Story()
        story.put(b"a", 1)
        first, second = (story.begin("put", value=value, expect=1) for value in (b"b", b"c"))
        story.answer(first, PRECONDITION_FAILED, 2)
        story.answer(second, OK, 2)
        self.assert_good(story)

    def test_condition_tells_the_revision_of_an_unknown_write(self) -> None:
        """A conditional write may use a revision that only a write of unknown outcome can have created."""
        story = Story()
        story.lose(story.begin("put", value=b"a"))
        story.answer(story.begin("put", value=b"b", expect=1), PRECONDITION_FAILED, 7)
        story.put(b"c", 9, expect=7)
        self.assert_good(story)

    def test_failed_operations_say_nothing(self) -> None:
        """Failed reads, and writes that were certainly not applied, are ignored."""
        story = Story()
        story.put(b"a", 1)
        story.refuse(story.begin("put", value=b"b"))
        story.refuse(story.begin("get"))
        story.lose(story.begin("get"))
        story.get(b"a", created=1, revision=1, version=1)
        self.assert_good(story)

    def test_keys_are_apart(self) -> None:
        """Each key has its own order; revisions are shared."""
        story = Story()
        story.put(b"a", 1, key=b"x")
        story.put(b"a", 2, key=b"y")
        story.get(b"a", created=1, revision=1, version=1, key=b"x")
        story.get(b"a", created=2, revision=2, version=1, key=b"y")
        self.assert_good(story)

    def test_answers_known_from_a_witness(self) -> None:
        """Results that are only known from the log are placed without a long search."""
        story = Story()
        under_way = []
        for number in range(1, 21):
            under_way.append((story.begin("put", value=b"late %d" % number), (OK, 2 * number)))
            under_way.append((story.begin("put", value=b"x", expect=ABSENT), (PRECONDITION_FAILED, 2 * number - 1)))
        for number in range(1, 21):
            story.put(b"early %d" % number, 2 * number - 1)
        for operation, result in under_way:
            operation.outcome, operation.result = OperationOutcome.OK, result
        # Each late write but the last lies between two that were answered.
        story.get(b"late 20", created=1, revision=40, version=40)
        self.assert_good(story)
        self.assertLess(check_history(story.history).steps, 1000)

    def test_generated_histories(self) -> None:
        """Generated histories of a sequential store with random overlap are linearizable, and quickly checked."""
        for seed in range(20):
            history = generate(random.Random(seed), operations=300, clients=6, keys=7, lost=0.1)
            verdict = check_history(history)
            self.assertTrue(verdict.linearizable, f"seed {seed}: {verdict.reason}")
            self.assertLess(verdict.steps, 5_000)


class NotLinearizableHistoryTests(SynchronousTestCase):
    """Histories that are not linearizable."""

    def assert_bad(self, story: Story) -> None:
        """Check that the history has no order, and that the search did not give up."""
        verdict = check_history(story.history)
        self.assertFalse(verdict.linearizable)
        self.assertFalse(verdict.gave_up)
        self.assertNotEqual("", verdict.reason)

    def test_stale_read(self) -> None:
        """A read that begins after a write has returned must not see the previous state (B28)."""
        story = Story()
        story.put(b"a", 1)
        story.put(b"b", 2)
        story.get(b"a", created=1, revision=1, version=1)
        self.assert_bad(story)

    def test_stale_absence(self) -> None:
        """A read that begins after the first write of a key has returned must find the key."""
        story = Story()
        story.put(b"a", 1)
        story.get_nothing()
        self.assert_bad(story)

    def test_lost_update(self) -> None:
        """A later version that does not include an acknowledged write shows a lost update."""
        story = Story()
        story.put(b"a", 1)
        first, second = story.begin("put", value=b"b"), story.begin("put", value=b"c")
        story.answer(first, OK, 2)
        story.answer(second, OK, 3)
        story.get(b"c", created=1, revision=3, version=2)
        self.assert_bad(story)

    def test_dirty_read(self) -> None:
        """A write that was reported as not applied must never be visible."""
        story = Story()
        story.put(b"a", 1)
        story.refuse(story.begin("put", value=b"b"))
        story.get(b"b", created=1, revision=2, version=2)
        self.assert_bad(story)

    def test_value_from_nowhere(self) -> None:
        """A value that no client wrote cannot be read."""
        story = Story()
        story.get(b"a", created=1, revision=1, version=1)
        self.assert_bad(story)

    def test_read_before_write(self) -> None:
        """A read that returned before a write was invoked cannot have seen it."""
        story = Story()
        story.get(b"a", created=1, revision=1, version=1)
        story.put(b"a", 1)
        self.assert_bad(story)

    def test_reads_go_back(self) -> None:
        """Once a read has seen a concurrent write, no later read may miss it."""
        story = Story()
        story.put(b"a", 1)
        write = story.begin("put", value=b"b")
        story.get(b"b", created=1, revision=2, version=2)
        story.get(b"a", created=1, revision=1, version=1)
        story.answer(write, OK, 2)
        self.assert_bad(story)

    def test_split_condition(self) -> None:
        """Two conditional writes on the same revision cannot both succeed."""
        story = Story()
        story.put(b"a", 1)
        first, second = (story.begin("put", value=value, expect=1) for value in (b"b", b"c"))
        story.answer(first, OK, 2)
        story.answer(second, OK, 3)
        self.assert_bad(story)

    def test_split_creation(self) -> None:
        """Two writes that require that the key does not exist cannot both succeed."""
        story = Story()
        first, second = (story.begin("put", value=value, expect=ABSENT) for value in (b"a", b"b"))
        story.answer(first, OK, 1)
        story.answer(second, OK, 2)
        self.assert_bad(story)

    def test_condition_failed_without_cause(self) -> None:
        """A condition that is met cannot fail."""
        story = Story()
        story.put(b"a", 1)
        story.answer(story.begin("put", value=b"b", expect=1), PRECONDITION_FAILED, 1)
        self.assert_bad(story)

    def test_write_applied_twice(self) -> None:
        """A retried write that was applied twice shows a second revision of the same value (B63)."""
        story = Story()
        story.put(b"a", 1)
        story.get(b"a", created=1, revision=2, version=2)
        self.assert_bad(story)

    def test_deleted_twice(self) -> None:
        """Two deletes cannot both have deleted the same key."""
        story = Story()
        story.put(b"a", 1)
        first, second = story.begin("delete"), story.begin("delete")
        story.answer(first, OK, 2, True)
        story.answer(second, OK, 3, True)
        self.assert_bad(story)

    def test_resurrection(self) -> None:
        """A deleted key does not come back by itself."""
        story = Story()
        story.put(b"a", 1)
        story.delete(2, True)
        story.get(b"a", created=1, revision=1, version=1)
        self.assert_bad(story)

    def test_unknown_write_seen_then_gone(self) -> None:
        """A write of unknown outcome that was visible once stays applied."""
        story = Story()
        story.put(b"a", 1)
        story.lose(story.begin("put", value=b"b"))
        story.get(b"b", created=1, revision=2, version=2)
        story.get(b"a", created=1, revision=1, version=1)
        self.assert_bad(story)

    def test_unknown_write_twice(self) -> None:
        """A write of unknown outcome takes effect at most once."""
        story = Story()
        story.lose(story.begin("put", value=b"a"))
        story.get(b"a", created=1, revision=1, version=1)
        story.delete(2, True)
        story.get(b"a", created=3, revision=3, version=1)
        self.assert_bad(story)

    def test_revisions_of_a_key_go_back(self) -> None:
        """A later write of a key cannot have a smaller revision."""
        story = Story()
        story.put(b"a", 2)
        story.put(b"b", 1)
        self.assert_bad(story)

    def test_one_revision_for_two_keys(self) -> None:
        """Two writes never share a revision, whatever their keys."""
        story = Story()
        story.put(b"a", 1, key=b"x")
        story.put(b"b", 1, key=b"y")
        self.assert_bad(story)

    def test_one_revision_read_under_two_keys(self) -> None:
        """Readers of two keys never see one revision in both."""
        story = Story()
        first, second = (story.begin("put", key=key, value=b"v") for key in (b"x", b"y"))
        story.lose(first)
        story.lose(second)
        story.get(b"v", created=1, revision=1, version=1, key=b"x")
        story.get(b"v", created=1, revision=1, version=1, key=b"y")
        self.assertNotEqual("", check_revisions(story.history))
        self.assert_bad(story)

    def test_revisions_against_real_time(self) -> None:
        """A write that was invoked after another had returned has the larger revision, even for another key (B54)."""
        story = Story()
        story.put(b"a", 2, key=b"x")
        story.put(b"b", 1, key=b"y")
        self.assert_bad(story)

    def test_spoilt_histories(self) -> None:
        """A generated history in which one read is made stale is never linearizable."""
        spoilt = 0
        for seed in range(40):
            rng = random.Random(seed)
            history = generate(rng, operations=120, clients=4, keys=2, lost=0.05)
            if spoil(history, rng):
                spoilt += 1
                self.assertFalse(check_history(history).linearizable, f"seed {seed}")
        self.assertGreater(spoilt, 20)


class BudgetTests(SynchronousTestCase):
    """The limit of the search."""

    def test_gives_up(self) -> None:
        """A search that reaches its limit fails."""
        story = Story()
        for number in range(24):
            story.lose(story.begin("put", value=b"%d" % number))
        story.get(b"nobody wrote this", created=1, revision=30, version=24)
        verdict = check_key(list(story.history), budget=2_000)
        self.assertFalse(verdict.linearizable)
        self.assertTrue(verdict.gave_up)
        self.assertIn("gave up", verdict.reason)


class HistoryTests(SynchronousTestCase):
    """The history itself."""

    def test_returns_once(self) -> None:
        """An operation cannot return twice."""
        story = Story()
        operation = story.begin("get")
        story.saw(operation, None)
        self.assertRaises(ValueError, story.lose, operation)

    def test_describes_itself(self) -> None:
        """The text of an operation has its arguments, its result and its times."""
        story = Story()
        story.put(b"a", 1, expect=ABSENT)
        (operation,) = story.history
        self.assertEqual("#0 c put k=a if 0 -> (0, 1) [1.0000, 2.0000]", str(operation))
        self.assertEqual(1, story.history.count(OperationOutcome.OK))


def generate(rng: random.Random, *, operations: int, clients: int, keys: int, lost: float) -> OperationHistory:
    """Make a history with a store that does one operation at a time, at a random moment within each.

    :param lost: share of the writes without a result; half of them take effect.
    """
    history = OperationHistory()
    store: dict[bytes, Record] = {}
    revision = 0
    # For each client: the operation under way, its answer once it took effect, and whether that happened.
    under_way: dict[str, tuple[ClientOperation, tuple[object, ...] | None]] = {}
    made = 0
    while made < operations or under_way:
        client = f"c{rng.randrange(clients)}"
        now = float(made)
        if client not in under_way:
            if made == operations:
                continue
            made += 1
            kind: OperationKind = rng.choice(("get", "get", "put", "put", "delete"))
            key = b"k%d" % rng.randrange(keys)
            present = store.get(key)
            expect = ANY
            if kind != "get" and rng.random() < 0.4:
                expect = rng.choice((ABSENT, EXISTS, present[2] if present else 1))
            value = b"v%d" % made if kind == "put" else b""
            operation = history.invoke(client=client, kind=kind, key=key, now=now, value=value, expect=expect)
            under_way[client] = (operation, None)
            continue
        operation, answer = under_way[client]
        if answer is None and operation.kind != "get" and rng.random() < lost / 2:
            history.failed(operation, "unknown", now=now)
            del under_way[client]
        elif answer is None:
            answer, revision = take_effect(store, operation, revision)
            under_way[client] = (operation, answer)
        else:
            del under_way[client]
            if operation.kind == "get":
                history.read(operation, answer[0], now=now)  # type: ignore[arg-type]  # one place for both answers
            elif rng.random() < lost / 2:
                history.failed(operation, "unknown", now=now)
            else:
                history.answered(operation, answer, now=now)
    return history


def take_effect(
    store: dict[bytes, Record], operation: ClientOperation, revision: int
) -> tuple[tuple[object, ...], int]:
    """Carry out one operation as the store would.

    :return: the answer (of a get: the record alone), and the store's new revision.
    """
    record = store.get(operation.key)
    if operation.kind == "get":
        return (record,), revision
    present = record[2] if record else 0
    wanted = operation.expect
    if wanted != ANY and not (present if wanted == EXISTS else present == wanted):
        return (PRECONDITION_FAILED, present), revision
    if operation.kind == "delete":
        if record is None:
            return (OK, revision, False), revision
        del store[operation.key]
        return (OK, revision + 1, True), revision + 1
    revision += 1
    created, version = (record[1], record[3] + 1) if record else (revision, 1)
    store[operation.key] = (operation.value, created, revision, version, 0)
    return (OK, revision), revision


def spoil(history: OperationHistory, rng: random.Random) -> bool:
    """Give some read what an earlier read of its key saw, if a newer state had surely been seen in between."""
    for operations in history.by_key().values():
        reads = [each for each in operations if each.kind == "get" and each.record and each.returned is not None]
        rng.shuffle(reads)
        for late in reads:
            for early in reads:
                for between in reads:
                    revisions = [each.record[2] for each in (early, between) if each.record]
                    if (
                        revisions[0] < revisions[1]
                        and (between.returned or 0) < late.invoked
                        and early.returned != late.returned
                    ):
                        late.record = early.record
                        return True
    return False
