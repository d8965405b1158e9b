"""Exactly-once writes: repeated commands, the window of results, and expired sessions."""

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import InvariantViolation
from raftkv.kvstore import Store, commands
from raftkv.kvstore.commands import (
    ABSENT,
    OK,
    PRECONDITION_FAILED,
    SEQUENCE_REUSED,
    SEQUENCE_TOO_OLD,
    SESSION_WINDOW,
    Command,
    delete,
    expire_sessions,
    in_session,
    put,
)
from tests import marks
from tests.unit.kvstore.helpers import apply, restore, snapshot


class RepeatTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.store = Store()

    def test_repeat_is_not_applied(self) -> None:
        """B63: a write that is repeated with its number is applied once, and gets the first result."""
        write = in_session(b"c", 7, put(b"a", b"1"))
        first = apply(self.store, write)
        apply(self.store, put(b"a", b"2"))
        self.assertEqual(apply(self.store, write, write), first * 2)
        self.assertEqual(self.store.get(b"a"), (b"2", 1, 2, 2, 0))

    def test_repeat_within_one_entry(self) -> None:
        """B63: two copies of a write in one entry are applied once."""
        write = in_session(b"c", 1, delete(b"a"))
        self.assertEqual(apply(self.store, put(b"a", b"1"), write, write), [(OK, 1), (OK, 2, True), (OK, 2, True)])

    def test_repeat_after_snapshot(self) -> None:
        """B63: a restored node knows the results from before its snapshot."""
        write = in_session(b"c", 1, put(b"a", b"1", ABSENT))
        first = apply(self.store, write)
        self.assertEqual(apply(restore(snapshot(self.store)), write), first)

    def test_failed_condition_is_kept(self) -> None:
        """A write with a failed condition fails again when it is repeated, even if the condition holds now."""
        write = in_session(b"c", 1, put(b"a", b"1", ABSENT))
        apply(self.store, put(b"a", b"0"))
        self.assertEqual(apply(self.store, write, delete(b"a"), write)[::2], [(PRECONDITION_FAILED, 1)] * 2)

    def test_another_request(self) -> None:
        """Reusing a number for another request is refused."""
        apply(self.store, in_session(b"c", 1, put(b"a", b"1")))
        self.assertEqual(apply(self.store, in_session(b"c", 1, put(b"a", b"2"))), [(SEQUENCE_REUSED,)])
        self.assertEqual(self.store.get(b"a"), (b"1", 1, 1, 1, 0))

    def test_clients_are_apart(self) -> None:
        """Each client has its own numbers."""
        answers = apply(self.store, *(in_session(client, 1, put(b"a", client)) for client in (b"c", b"d")))
        self.assertEqual((answers, self.store.session_count), ([(OK, 1), (OK, 2)], 2))
        self.assertEqual([self.store.has_session(client) for client in (b"c", b"e")], [True, False])


class LargeAnswerTests(SynchronousTestCase):
    """A session with three answers of about 1,030 bytes, and a small one."""

    def setUp(self) -> None:
        self.store = Store()
        counting = commands.transaction([], [commands.get(b"large"), commands.increment(b"n", 1)])
        self.writes = [in_session(b"c", n, each) for n, each in enumerate((put(b"a", b""), *[counting] * 3))]
        self.results = apply(self.store, put(b"large", bytes(1000)), *self.writes, at_ms=5)[1:]

    def test_forgotten(self) -> None:
        """The oldest large answers go. Their repeats get the revision, and are not applied, also after a restore."""
        forget = commands.forget_answers
        self.assertEqual(apply(self.store, forget(b"c", 2000), forget(b"other", 0), at_ms=9), [(OK, 2), (OK, 0)])
        self.assertEqual((self.store.session_position(b"c"), self.store.session_count), ((3, 5), 1))
        expected = [self.results[0], (commands.ANSWER_NOT_KEPT, 3), (commands.ANSWER_NOT_KEPT, 4), self.results[3]]
        for store in (restore(snapshot(self.store)), self.store):
            self.assertEqual((apply(store, *self.writes), store.revision), (expected, 5))
            self.assertEqual(apply(store, in_session(b"c", 1, delete(b"n"))), [(SEQUENCE_REUSED,)])

    def test_during_snapshot(self) -> None:
        """A snapshot has the answers that were forgotten after it began."""
        view = self.store.capture()
        apply(self.store, commands.forget_answers(b"c", 0))
        self.assertEqual(apply(restore(view), *self.writes), self.results)

    def test_sizes(self) -> None:
        """The sizes are those of a restored store, however answers leave."""
        sizes = []
        for batch in (
            [commands.forget_answers(b"c", 3000)],
            [in_session(b"c", n, put(b"a", b"")) for n in range(4, SESSION_WINDOW + 3)],
            [in_session(b"c", 5000, delete(b"a"))],
            [in_session(b"c", 5001, self.writes[1][4])],
            [expire_sessions(10)],
        ):
            apply(self.store, *batch)
            counted, restored = (
                (each.sessions.large_bytes, each.sessions.size_bytes, each.sessions.bytes_in(0))
                for each in (self.store, restore(snapshot(self.store)))
            )
            self.assertEqual(counted, restored)
            sizes.append(counted[0] // 1000)
        self.assertEqual((sizes, counted), ([2, 1, 0, 1, 0], (0, 0, 0)))


class UnawaitedTests(SynchronousTestCase):
    """Entries for whose results no client waits."""

    def test_only_codes(self):
        """No records are kept, also of repeats and long commands; the session still has the whole answer."""
        read = commands.transaction([], [commands.put(b"k", b"1"), commands.range_of(b"a", b"b", 1000, 0)])
        batch = [read, *[commands.in_session(b"c", 1, read)] * 2]
        stores, results = (Store(), Store()), []
        for store, is_awaited in zip(stores, (True, False), strict=True):
            apply(store, *[commands.put(b"a%d" % number, b"v") for number in range(100)])
            outcome = store.begin(2, commands.pack_batch(0, 0, batch), 150, is_awaited=is_awaited)
            self.assertIsNone(outcome)
            while outcome is None:
                outcome = store.resume()
            results.append(outcome)
        self.assertEqual(results[1], [(commands.OK,)] * 3)
        self.assertEqual(stores[1].digest(), stores[0].digest())
        self.assertEqual(apply(stores[1], batch[1]), [results[0][1]])


class WindowTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.store = Store()

    def send(self, sequence: int) -> tuple[object, ...]:
        return apply(self.store, in_session(b"c", sequence, put(b"k%d" % sequence, b"")))[0]

    def test_any_order(self) -> None:
        """Within the window, numbers can come in any order."""
        order = [5, 1023, 0, 700, 3, 1]
        first = [self.send(sequence) for sequence in order]
        self.assertEqual(first, [(OK, revision) for revision in range(1, 7)])
        self.assertEqual([self.send(sequence) for sequence in order], first)

    def test_edge(self) -> None:
        """The largest number and the 1,023 before it are known; earlier ones are too old."""
        self.send(0)
        self.send(1)
        self.send(SESSION_WINDOW)
        self.assertEqual(self.send(1), (OK, 2))
        self.assertEqual(self.send(0), (SEQUENCE_TOO_OLD,))
        self.assertEqual(self.send(2), (OK, 4))

    def test_jump(self) -> None:
        """A jump beyond the window removes all earlier results."""
        self.send(0)
        self.send(10**12)
        self.assertEqual(self.send(0), (SEQUENCE_TOO_OLD,))
        self.assertEqual(self.send(10**12 - SESSION_WINDOW), (SEQUENCE_TOO_OLD,))
        self.assertEqual(self.send(10**12 - SESSION_WINDOW + 1), (OK, 3))
        self.assertEqual(self.store.key_count, 3)

    def test_memory_is_bounded(self) -> None:
        """A session never has more results than its window."""
        for step in (1, 3, 500, 2000):
            store = Store()
            apply(store, *(in_session(b"c", n * step, put(b"a", b"")) for n in range(2500)))
            session = store._sessions.touch(b"c", 0)
            self.assertEqual(len(session.answers), -(-SESSION_WINDOW // step))

    def test_digest_of_what_is_kept(self) -> None:
        """Only results in the window are part of the digest."""
        apply(self.store, *(in_session(b"c", n, put(b"a", b"")) for n in range(3000)))
        self.assertEqual(restore(snapshot(self.store)).digest(), self.store.digest())


class RowTests(SynchronousTestCase):
    """An entry of sessions, whose commands are carried out in a row."""

    def command(self, random: Random, sent: list[Command]) -> Command:
        """Draw one of two clients' commands, nearly all of them puts under the next number."""
        client, numbers = random.choice(((b"c", 0), (b"c", 0), (b"d", 1)))
        key, value = b"k%d" % random.randrange(5), b"%d" % random.randrange(3)
        kind = random.random()
        if sent and kind < 0.1:
            return random.choice(sent)  # a repeat
        if kind < 0.14:
            return random.choice((put(key, value), expire_sessions(random.randrange(3)), delete(key)))
        inner = random.choice((put(key, value, ABSENT), delete(key))) if kind < 0.3 else put(key, value)
        self.numbers[numbers] += random.choice((1, 1, 1, 1, 1, 1, 0, -1, 3, SESSION_WINDOW + 5))
        return in_session(client, max(0, self.numbers[numbers]), inner)

    @marks.long
    def test_as_if_each_came_alone(self) -> None:
        """Results, state and digest do not depend on how commands are grouped into entries."""
        for seed in range(60):
            random = Random(seed)
            self.numbers = [-1, -1]
            together, alone = Store(), Store()
            sent: list[Command] = []
            for at_ms in range(4):
                row = [self.command(random, sent) for _ in range(60)]
                sent += row
                before, view = together.digest(), together.capture()
                # What stands before a command in its entry keeps it out of a row.
                expected = [apply(alone, delete(b"nothing"), command, at_ms=at_ms)[1] for command in row]
                self.assertEqual(apply(together, *row, at_ms=at_ms), expected, seed)
                self.assertEqual(together.digest(), alone.digest(), seed)
                self.assertEqual(restore(view).digest(), before, seed)

    def test_long_row(self) -> None:
        """A sequence longer than the window leaves the results of the window."""
        apply(self.store, *(in_session(b"c", n, put(b"a", b"")) for n in range(SESSION_WINDOW + 10)))
        self.assertEqual(apply(self.store, in_session(b"c", 9, put(b"a", b""))), [(SEQUENCE_TOO_OLD,)])
        self.assertEqual(apply(self.store, in_session(b"c", 10, put(b"a", b""))), [(OK, 11)])

    def setUp(self) -> None:
        self.store = Store()

    def test_malformed(self) -> None:
        """A malformed command in a sequence stops the node."""
        good = in_session(b"c", 0, put(b"a", b""))
        for wrong in (
            (*good[:1], 5, *good[2:]),
            (*good[:2], True, *good[3:]),
            (*good[:2], "0", *good[3:]),
            (*good[:3], b"short", good[4]),
            (*good[:4], (*good[4][:3], "text")),
            good[:4],
        ):
            with self.assertRaises(InvariantViolation):
                apply(Store(), wrong, good)


class ExpiryTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.store = Store()
        for client, at_ms in ((b"c", 1000), (b"d", 2000)):
            apply(self.store, in_session(client, 1, put(client, b"")), at_ms=at_ms)

    def test_older_are_dropped(self) -> None:
        """Only sessions whose last write was before the given cluster time are removed."""
        self.assertEqual([self.store.idle_sessions_before(ms, 9) for ms in (1000, 2000)], [0, 2000])
        self.assertEqual(apply(self.store, expire_sessions(2000)), [(OK, 1)])
        self.assertEqual([self.store.has_session(client) for client in (b"c", b"d")], [False, True])
        self.assertEqual(self.store.key_count, 2)

    def test_write_renews(self) -> None:
        """A write renews its session, and so does a repeated one."""
        apply(self.store, in_session(b"c", 2, put(b"c", b"")), at_ms=3000)
        apply(self.store, in_session(b"d", 1, put(b"d", b"")), at_ms=3000)
        self.assertEqual(apply(self.store, expire_sessions(3000)), [(OK, 0)])

    def test_time_is_the_clusters(self) -> None:
        """An entry of a leader with a slow clock does not make a session older."""
        apply(self.store, in_session(b"c", 2, put(b"c", b"")), at_ms=10)
        self.assertEqual(apply(self.store, expire_sessions(2000)), [(OK, 0)])

    def test_dropped_client_starts_anew(self) -> None:
        """A client whose session was removed gets a new one."""
        apply(self.store, expire_sessions(5000))
        self.assertEqual(apply(self.store, in_session(b"c", 1, put(b"c", b""))), [(OK, 3)])

    def test_dropped_sessions_leave_the_digest(self) -> None:
        """Removed sessions are not part of the digest."""
        plain = Store()
        apply(plain, put(b"c", b""), put(b"d", b""))
        apply(self.store, expire_sessions(5000))
        self.assertEqual(self.store.digest(), plain.digest())

    def test_memory_is_freed_later(self) -> None:
        """The memory of many removed sessions is freed in portions with each entry."""
        apply(self.store, *(in_session(b"%d" % n, 1, put(b"a", b"")) for n in range(40)))
        apply(self.store, expire_sessions(5000))
        for _ in range(10):
            apply(self.store)
        self.assertEqual(self.store._sessions._dropped, [])

    def test_short_sessions_are_freed_soon(self) -> None:
        """Sessions with one write are freed hundreds at a time, so that they do not accumulate."""
        apply(self.store, *(in_session(b"%d" % n, 1, put(b"a", b"")) for n in range(900)))
        apply(self.store, expire_sessions(5000))
        self.assertLess(len(self.store._sessions._dropped), 100)

    def test_few_at_a_time(self) -> None:
        """The oldest idle sessions can be removed first; sessions with equal times are removed together."""
        store = Store()
        for at_ms in (1, 2, 3, 3, 3, 4):
            apply(store, in_session(b"%d" % store.session_count, 1, put(b"a", b"")), at_ms=at_ms)
        dropped = []
        while before_ms := store.idle_sessions_before(4, 2):
            dropped += apply(store, expire_sessions(before_ms))
        self.assertEqual(dropped, [(OK, 2), (OK, 3)])
