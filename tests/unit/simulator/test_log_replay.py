"""The reference store, and the checks that compare results with it, with hand-written runs."""

from collections.abc import Sequence
from typing import Any

from raftkv.kvstore import Store
from raftkv.kvstore.commands import (
    LOCK_NOT_HELD,
    OK,
    PRECONDITION_FAILED,
    compact,
    delete,
    delete_range,
    get,
    in_session,
    increment,
    pack_batch,
    put,
    transaction,
)
from raftkv.raft.messages import Entry
from tests.simulator.consistency_checks import check_reads, check_real_time
from tests.simulator.store_queries import (
    Changes,
    Count,
    GetQuery,
    PageQuery,
    Query,
    difference,
    past_difference,
)
from tests.unit.simulator.replay_test_case import ReplayTestCase


class ReplayTests(ReplayTestCase):
    def note(self, name: str, entry: Entry, results: Sequence[Any], *, is_excused: bool = False) -> None:
        self.replay.note(name, entry, results, now=self.now, is_excused=is_excused)

    def test_right_answers(self) -> None:
        """Results that equal those of the reference store are correct; the state after each entry is known."""
        entry = self.entry(put(b"m", b"1"), increment(b"m", 4), transaction([], [get(b"m", 1)]))
        results = [(OK, 1), (OK, 2, 5), (OK, 2, True, ((5, (b"1", 1, 1, 1, 0)),))]
        for name in ("n1", "n2"):
            self.note(name, entry, results)
        self.assertEqual((self.replay.moment(0).revision, self.replay.moment(1).revision), (0, 2))
        self.assertEqual([each.index for each in self.replay.applied], [1, 1, 1])
        self.assertEqual((self.replay.index_of_revision(2), self.replay.index_of_revision(3)), (1, 2))

    def test_wrong_result(self) -> None:
        """Any other result is wrong, even if all nodes agree (B33, B38)."""
        entry = self.entry(put(b"m", b"1"), delete_range(b"m", b""))
        self.assert_breach("wrong result", self.note, "n1", entry, [(OK, 1), (OK, 2, 0)])
        self.note("n2", entry, [(OK, 1), (OK, 2, 1)])
        self.assert_breach("wrong result", self.note, "n3", entry, [(OK, 1), (OK, 1, 1)])

    def test_excused(self) -> None:
        """Wrong results of a corrupted state are kept apart, by the write that got them."""
        command = delete_range(b"m", b"")
        asked = self.begin(command, sequence=3)
        entry = self.entry(in_session(b"c", 3, command))
        self.note("n1", entry, [(OK, 1, 1)], is_excused=True)
        self.assertEqual(self.replay.results(1), [(OK, 0, 0)])
        self.witness.note(entry, self.replay.results(1))
        self.tell(asked, OK, 1, 1)
        self.assertEqual([each.result for each in self.completed()], [(OK, 0, 0)])

    def test_repeats(self) -> None:
        """A repeat in a session has no position of its own."""
        command = in_session(b"c", 1, increment(b"n", 1))
        self.apply(command)
        self.apply(command)
        self.assertEqual([(each.index, each.command) for each in self.replay.applied], [(1, increment(b"n", 1))])

    def test_compared_stores(self) -> None:
        """A store with any other content is detected, in the latest and in past revisions."""
        self.apply(put(b"m", b"1"), put(b"m", b"2"), put(b"n", b"3"))
        self.assertEqual(
            difference(self.store, self.replay.reference) or past_difference(self.store, self.replay.reference), ""
        )
        other = Store()
        other.apply(1, pack_batch(1000, 0, [put(b"m", b"9"), put(b"m", b"2"), put(b"n", b"3")]))
        self.assertEqual(difference(other, self.replay.reference), "")
        self.assertIn("revision=1", past_difference(other, self.replay.reference))
        other.apply(2, pack_batch(1000, 0, [delete(b"n")]))
        self.assertIn("revision", difference(other, self.replay.reference))


class ReadTests(ReplayTestCase):
    """Reads are compared with the log."""

    def setUp(self) -> None:
        super().setUp()
        self.write(put(b"m/a", b"1"))
        self.write(put(b"m/b", b"2"))
        self.old = Store()
        self.old.apply(1, pack_batch(0, 0, [put(b"m/a", b"1")]))

    def check(self) -> int:
        return check_reads(self.history, self.replay)

    def test_right(self) -> None:
        """Pages, counts, changes, keys and refusals are compared, at the latest and at past revisions."""
        self.apply(compact(2))
        queries: list[Query] = [
            PageQuery(start=b"m/", end=b"m0", limit=1),
            PageQuery(start=b"", end=b"", limit=1, prefix=b"", delimiter=b"/", reverse=True),
            Count(start=b"m/b", end=b"", revision=2),
            Changes(from_revision=2, limit=9),
            GetQuery(key=b"m/a", revision=2),
            GetQuery(key=b"m/a", revision=1),
            GetQuery(key=b"m/a", revision=3),
        ]
        answers = [self.serve(self.ask(query)).answer for query in queries]
        self.assertEqual(self.check(), len(queries))
        self.assertEqual(answers[0][2], b"m/b")
        self.assertEqual(answers[1][1], [b"m/"])
        self.assertEqual(answers[5:], [("compacted", 2), ("future_revision", 2)])

    def test_wrong_page(self) -> None:
        """A range with a missing or an additional key is detected."""
        self.serve(self.ask(PageQuery(start=b"m", end=b"", limit=9)), ([(b"m/a", (b"1", 1, 1, 1, 0))], [], None))
        self.assert_breach("wrong read", self.check)

    def test_wrong_past(self) -> None:
        """A read of a past revision that returns a later value is detected."""
        self.serve(self.ask(Count(start=b"m", end=b"", revision=1)), 2)
        self.assert_breach("wrong read", self.check)

    def test_compacted_but_read(self) -> None:
        """A compacted revision must be refused, even if it is still in memory."""
        asked = self.ask(GetQuery(key=b"m/a", revision=1))
        self.apply(compact(2))
        self.serve(asked, (b"1", 1, 1, 1, 0))
        self.assert_breach("wrong read", self.check)

    def test_refused_but_kept(self) -> None:
        """A revision that is not compacted must not be refused."""
        self.serve(self.ask(GetQuery(key=b"m/a", revision=2)), ("compacted", 3))
        self.assert_breach("wrong read", self.check)

    def test_wrong_revision(self) -> None:
        """The revision of a read must be that of the state."""
        asked = self.ask(Count(start=b"m", end=b""))
        self.history.read(asked, 2, now=self.now, revision=1, index=2)
        self.assert_breach("wrong read", self.check)

    def test_wrong_plain_read(self) -> None:
        """Plain reads are compared as well."""
        asked = self.history.invoke(client="r", kind="get", key=b"k", now=self.now)
        self.history.read(asked, (b"x", 1, 1, 1, 0), now=self.now, revision=2, index=2)
        self.assert_breach("wrong read", self.check)

    def test_stale_within_its_bound(self) -> None:
        """A stale read of an old state is correct within its limit: the next entry came at 5 seconds."""
        self.serve(self.ask(Count(start=b"m", end=b""), consistency="stale", bound=9.0), store=self.old)
        self.assertEqual(self.check(), 1)

    def test_staler_than_asked(self) -> None:
        """A read that misses an entry from before its limit is detected."""
        self.serve(self.ask(Count(start=b"m", end=b""), consistency="stale", bound=1.5), store=self.old)
        self.assert_breach("staler than asked", self.check)

    def test_staler_than_reported(self) -> None:
        """A read that misses an entry from before its reported age is detected."""
        asked = self.ask(Count(start=b"m", end=b""), consistency="stale")
        asked.staleness_seconds = 1.5
        self.serve(asked, store=self.old)
        self.assert_breach("staler than reported", self.check)


class RealTimeTests(ReplayTestCase):
    """The order of the log is compared with real time."""

    def check(self) -> int:
        return check_real_time(self.completed(), self.replay)

    def test_in_order(self) -> None:
        """Overlapping operations may have any order; those of unknown outcome may come late, or never."""
        lost, late, other = (self.begin(put(b"m", value)) for value in (b"lost", b"late", b"other"))
        for each in (lost, late):
            self.history.failed(each, "unknown", now=self.now)
        self.tell(other, *self.apply(put(b"m", b"other"))[0])
        self.apply(put(b"m", b"late"))
        self.serve(self.ask(Count(start=b"m", end=b"")))
        self.assertEqual(self.check(), 3)

    def test_write_before_its_time(self) -> None:
        """A write that precedes one which had returned before it was invoked is detected."""
        first = self.begin(put(b"m", b"1"))
        (early, result) = self.apply(put(b"m", b"2"), put(b"m", b"1"))
        self.tell(first, *result)
        self.tell(self.begin(put(b"m", b"2")), *early)
        self.assert_breach("revision order", self.check)

    def test_write_behind_a_read(self) -> None:
        """A write must not precede a state that was read before it was invoked."""
        self.apply(put(b"m", b"2"))
        self.serve(self.ask(Count(start=b"m", end=b"")))
        self.tell(self.begin(put(b"m", b"2")), OK, 1)
        self.assert_breach("revision order", self.check)

    def test_unknown_before_its_time(self) -> None:
        """A write of unknown outcome may come late, but not before its invocation."""
        self.apply(put(b"m", b"2"), put(b"m", b"1"))
        self.tell(self.begin(put(b"m", b"1")), OK, 2)
        self.history.failed(self.begin(put(b"m", b"2")), "unknown", now=self.now)
        self.assert_breach("revision order", self.check)

    def test_nameless_delete(self) -> None:
        """A delete outside of a session is identified by its revision."""
        self.write(put(b"k", b"1"))
        asked = self.history.invoke(client="c", kind="delete", key=b"k", now=self.now)
        (deleted,) = self.apply(delete(b"k"))
        self.tell(asked, *deleted)
        self.assertEqual(self.check(), 2)
        again = self.history.invoke(client="c", kind="put", key=b"k", value=b"2", now=self.now)
        self.apply(put(b"k", b"2"))
        self.tell(again, OK, 3)
        self.assertEqual(self.check(), 3)

    def test_stale_read(self) -> None:
        """A linearizable read that misses an acknowledged write is detected; a stale one is allowed."""
        behind = Store()
        self.write(put(b"m", b"1"))
        self.serve(self.ask(Count(start=b"x", end=b""), consistency="stale"), store=behind)
        self.check()
        self.serve(self.ask(Count(start=b"x", end=b""), consistency="lease"), store=behind)
        self.assert_breach("read misses a write", self.check)

    def test_read_behind_a_read(self) -> None:
        """A read must not miss what an earlier read has returned, even if the writer has no result yet (B54)."""
        behind = Store()
        self.apply(put(b"m", b"1"))
        self.serve(self.ask(Count(start=b"x", end=b""), consistency="stale"))
        self.serve(self.ask(Count(start=b"x", end=b"")), store=behind)
        self.assert_breach("read misses a write", self.check)


class AnswerTests(ReplayTestCase):
    """The results of writes are compared with the log."""

    def test_transaction(self) -> None:
        """A transaction with any wrong result is detected."""
        command = transaction([], [put(b"m", b"1"), get(b"m")])
        asked = self.begin(command)
        ((_, _, _, results),) = self.apply(command)
        self.tell(asked, OK, 1, True, results)
        self.completed()
        asked.result = (OK, 1, True, (*results[:1], (5, None)))
        self.assert_breach("wrong answer", self.completed)

    def test_incremented_twice(self) -> None:
        """An increment outside of a session that is in the log twice is detected (B63)."""
        self.apply(increment(b"n", 7))
        self.assert_breach("applied twice", self.apply, increment(b"n", 7))

    def test_not_applied(self) -> None:
        """A write that was reported as not applied must have had no effect; a refusal has none."""
        for number, command in enumerate((increment(b"n", 1), delete_range(b"n", b""), put(b"m", b"1", 9))):
            self.history.failed(self.begin(command, sequence=number), "not_applied", now=self.now)
        self.assertEqual(self.apply(in_session(b"c", 2, put(b"m", b"1", 9))), [(PRECONDITION_FAILED, 0)])
        self.apply(in_session(b"c", 1, delete_range(b"n", b"")))
        self.completed()
        self.apply(in_session(b"c", 0, increment(b"n", 1)))
        self.assert_breach("applied after all", self.completed)

    def test_unnamed_lock(self) -> None:
        """Results of fenced writes are compared like any other."""
        asked = self.begin(in_session(b"c", 1, put(b"m", b"1"))[4], sequence=1)
        self.apply(in_session(b"c", 1, put(b"m", b"1")))
        self.tell(asked, LOCK_NOT_HELD, 4)
        self.assert_breach("wrong answer", self.completed)
