"""Three simulated nodes whose clients make them keep answers."""

from raftkv.cli.cluster_checks import check_cluster
from raftkv.errors import DiskFull, LimitReached
from raftkv.kvstore import commands as c
from raftkv.kvstore.account_commands import remove_namespace
from raftkv.kvstore.commands import ANSWER_NOT_KEPT, OK, PRECONDITION_FAILED, in_session
from tests import marks
from tests.unit.server.limited_test_case import LIMIT_BYTES, READING, LimitedTestCase
from tests.unit.server.trio import NAMES

TIER = marks.long

COUNTING = c.transaction([], [c.get(b"config"), c.increment(b"n", 1)])
IDLE_DELETE = c.delete(b"none")


class RefusalTests(LimitedTestCase):
    """Without the cleanup, while memory is short."""

    def prepare(self):
        super().prepare()
        self.use(0.62)

    def test_tenant(self):
        """A tenant within its quota is refused before its answers fill the nodes, and the others continue."""
        refusal = self.flood(READING, 200)
        self.assertLess(self.snapshot_bytes(), LIMIT_BYTES / 4)
        self.assertIsInstance(refusal, LimitReached)
        self.assertEqual(self.send([self.new(c.put(b"k", b""))])[0], OK)
        for name in NAMES:
            self.assertEqual(self.send([self.new(READING)], "db", name)[0], OK)

    def test_burst(self):
        """Writes that arrive before any of them is applied do not exceed the bound, and leave no reservation."""
        for command in (c.delete_range(b"a", b"b", c.PREVIOUS), READING):
            answers, modest = [], []
            self.begin([self.new(READING)], "db", modest)
            for _ in range(100):
                self.begin([self.new(command)], "blue", answers)
            self.assertIsInstance(self.wait(answers, 100), LimitReached)
            self.assertEqual(self.wait(modest)[0][0], OK)
            self.assertLess(self.snapshot_bytes(), LIMIT_BYTES / 4)
        self.assertGreater(self.snapshot_bytes(), LIMIT_BYTES / 8)

    def test_repeat(self):
        """A repeat gets its answer at the bound, on every node."""
        first = self.send([command := self.new(COUNTING)])
        self.flood(READING, 100)
        for name in NAMES:
            self.assertEqual(self.send([command], name=name), first)

    def test_small_answers(self):
        """Small answers are bounded too. A client whose window is full continues, and so do effective deletes."""
        self.send([in_session(b"old", number, IDLE_DELETE) for number in range(c.SESSION_WINDOW)])
        self.assertIsInstance(self.flood(IDLE_DELETE, 40, size=50), LimitReached)
        self.assertLess(self.store.sessions.size_bytes, LIMIT_BYTES * 0.27)
        self.assertEqual(self.send([in_session(b"old", c.SESSION_WINDOW, c.put(b"k", b""))])[0], OK)
        self.assertIsInstance(self.send([in_session(b"old", c.SESSION_WINDOW + 1, READING)]), LimitReached)
        self.assertEqual(self.send([self.new(c.delete(b"k"))])[::2], (OK, True))

    def test_moved_keys(self):
        """Deleting a key that is written again frees nothing, so it does not pass the bound for long."""
        self.flood(IDLE_DELETE, 40, size=50)
        keys = [b"%d" % number for number in range(50)]
        for _ in range(10):
            self.run_for(0.2)  # within one tick, a second delete of a key is refused in any case
            self.send([c.put(key, b"") for key in keys])
            outcome = self.send([self.new(c.delete(key)) for key in keys])
        self.assertIsInstance(outcome, LimitReached)
        self.assertIn("limits.sessionTTL", str(outcome))

    def test_without_limit(self):
        """A node that refuses no writes for lack of memory, such as an embedded one, has no bound."""
        for memory in self.memories.values():
            memory.includes_application = True
        self.run_for(2)
        self.assertIsNone(self.flood(READING, 100))

    def test_deletes_after_growth(self):
        """Sessions may be far beyond the bound when memory gets short. A new client can then still delete."""
        self.send([c.put(b"k", b"")])
        self.use(0)
        self.assertIsNone(self.flood(IDLE_DELETE, 40, size=50))
        self.use(0.62)
        self.assertIsInstance(self.send([self.new(IDLE_DELETE)]), LimitReached)
        self.assertEqual(self.send([self.new(c.delete(b"k"))])[::2], (OK, True))


class PlentyTests(LimitedTestCase):
    """Without the cleanup, before the first alarm."""

    def memory_finding(self):
        status = self.replica(self.leader).status()
        status["machine"] |= {"log_write_seconds": None, "open_files": None, "free_bytes": 1, "disk_bytes": 1}
        [found] = (each for each in check_cluster({}, {self.leader: status}) if each.check == "memory")
        return found

    def test_not_refused(self):
        """Answers may take a third of the limit while memory is not short. Later, they stop no plain put."""
        self.use(0.1)
        self.assertIsNone(self.flood(READING, 100))
        self.assertEqual(self.replica(self.leader).status()["alarms"], [])
        self.use(0.62)
        self.assertIsInstance(self.send([self.new(READING)]), LimitReached)
        self.assertEqual(self.send([self.new(c.put(b"k", b""))])[0], OK)
        self.assertEqual(self.send([self.new(READING)], "db")[0], OK)

    def test_burst(self):
        """Pending writes whose answers would make memory short are refused, although it is not short yet."""
        self.use(0.4)
        answers = []
        for _ in range(200):
            self.begin([self.new(READING)], "blue", answers)
        self.assertIsInstance(self.wait(answers, 200), LimitReached)
        self.assertLess(self.snapshot_bytes(), LIMIT_BYTES / 4)

    def test_full_follower(self):
        """The bound also applies if only another member lacks memory."""
        self.memories[self.follower].buffer_bytes = int(0.75 * LIMIT_BYTES)
        self.run_for(2)
        self.assertIsInstance(self.flood(READING, 100), LimitReached)

    def test_doctor(self):
        """``doctor`` says what holds the memory."""
        self.flood(READING, 50)
        self.use(0.62)
        self.assertRegex(self.memory_finding().message, r"on n\d: records 0, .*sessions 1, (buffers 0, )?other \d MiB")


class OpenClusterTests(LimitedTestCase):
    """A cluster without namespaces."""

    def prepare(self):
        self.send([c.put(b"config", bytes(15_000))], "default")

    def test_many_clients(self):
        """Ordinary clients may use half of a short memory, and can still read in their writes, and then delete."""
        self.use(0.62)
        self.assertIsNone(self.flood(IDLE_DELETE, 40, size=50, namespace="default"))
        self.assertEqual(self.send([self.new(READING)], "default")[0], OK)
        self.assertIsInstance(self.flood(IDLE_DELETE, 60, size=50, namespace="default"), LimitReached)
        self.assertApproximates(self.store.sessions.size_bytes / LIMIT_BYTES, 0.5, 0.02)
        self.assertEqual(self.send([self.new(c.delete(b"config"))], "default")[::2], (OK, True))


class FullClusterTests(LimitedTestCase):
    def test_deletes(self):
        """Answers hardly grow in a full cluster. Even then, new clients can delete and release, with conditions."""
        revision = self.send([c.transaction([], [c.put(b"%d" % number, b"") for number in range(6)])])[1]
        lease = self.send([c.grant(600_000)])[1]
        token = self.send([c.lock(b"lock", ttl_ms=600_000)])[1]
        self.use(0.75)
        self.assertIsInstance(self.send([c.put(b"k", b"")]), DiskFull)
        self.assertEqual(self.send([self.new(c.delete(b"0", 1))])[0], PRECONDITION_FAILED)
        before = self.snapshot_bytes()
        self.assertIsInstance(self.flood(READING, 20), LimitReached)
        self.assertIsInstance(self.flood(IDLE_DELETE, 100, size=5), LimitReached)
        self.assertLess(self.snapshot_bytes() - before, LIMIT_BYTES / 50)

        def conditional(key, mod_revision, *more):
            compare = c.compare(c.TARGET_MOD_REVISION, c.EQUAL, key, mod_revision)
            return c.transaction([compare], [c.delete(key), *more], [c.get(key)])

        for useless in (
            *(c.delete(b"0", 1), conditional(b"0", 1), conditional(b"0", revision, c.get(b"config"))),
            *(c.delete_range(b"x", b"y"), c.revoke(999), c.unlock(b"lock", token=1), c.unlock(b"lock", ticket=999)),
            c.fenced(b"lock", 1, c.delete(b"0")),
        ):
            self.assertIsInstance(self.send([self.new(useless)]), LimitReached, useless)
        for useful in (
            *(c.delete(b"0"), c.delete(b"1", revision), conditional(b"2", revision), c.delete_range(b"3", b"5")),
            *(c.fenced(b"lock", token, c.delete(b"5")), c.unlock(b"lock", token=token), c.revoke(lease)),
        ):
            self.assertEqual(self.send([self.new(useful)], name=self.follower)[0], OK, useful)
        self.assertEqual(self.send([self.new(c.compact(revision))], "default")[0], OK)
        self.assertEqual((self.store.key_count, self.store.lease_count), (2, 0))
        self.use(0)
        self.assertEqual(self.send([self.new(READING)])[0], OK)

    def exhaust(self):
        self.use(0.75)
        self.assertIsInstance(self.flood(IDLE_DELETE, 200), LimitReached)

    def test_one_key_deleted_often(self):
        """Of the pending deletes of one key, only one frees memory. Its repeat passes too."""
        self.send([c.put(b"k", b"")])
        self.exhaust()
        self.assertIsInstance(self.send([self.new(c.delete(b"k")) for _ in range(2)]), LimitReached)
        answers, first = [], self.new(c.delete(b"k"))
        for command in (first, first, self.new(c.delete(b"k")), self.new(c.delete_range(b"j", b"l"))):
            self.begin([command], "blue", answers)
        self.wait(answers, 4)
        self.assertEqual([isinstance(each, LimitReached) for each in answers], [True, True, False, False])

    def test_keepalives(self):
        """A client that renews its lease in a session keeps the lease, whatever another namespace has used up."""
        lease = self.send([c.grant(600_000)], "db")[1]
        self.exhaust()
        before = self.store.sessions.size_bytes
        for name in NAMES:
            self.assertEqual(self.send([self.new(c.keepalive(lease))], "db", name), (OK, 600_000))
        self.assertEqual(self.store.sessions.size_bytes, before)


class CleanupTests(LimitedTestCase):
    forgets_answers = True

    def test_no_refusals(self):
        """Old answers of the largest namespace give way. Their repeats get the error, and are not applied."""
        first = self.send([old := self.new(COUNTING)])
        kept = self.send([modest := self.new(COUNTING)], "db")
        for _ in range(20):
            self.assertIsNone(self.flood(READING, 10))
            self.run_for(0.3)
        last = self.send([recent := self.new(COUNTING)])
        self.run_for(0.3)
        self.assertLess(self.store.sessions.large_bytes, LIMIT_BYTES / 16)
        self.assertEqual(self.send([old]), (ANSWER_NOT_KEPT, first[1]))
        self.assertEqual((self.send([recent]), self.send([modest], "db")), (last, kept))
        self.assertEqual(self.store.revision, last[1])
        self.assert_same_state()

    def test_full_cluster(self):
        """A full cluster keeps so few that it goes on accepting deletes that return records."""
        self.flood(READING, 10)
        self.use(0.75)
        for _ in range(10):
            self.assertIsNone(self.flood(READING, 1))
            self.run_for(0.3)

    def test_removed_namespace(self):
        """Sessions are freed with their namespace."""
        for namespace in ("blue", "db"):
            self.flood(READING, 3, namespace=namespace)
        for namespace, left in (("blue", 3), ("db", 0)):
            self.send([remove_namespace(namespace, force=True)], "default")
            self.run_for(1)
            self.assertFalse(self.store.accounts.removed_namespaces.rows)
            self.assertEqual(self.store.session_count, left)
        self.assert_same_state()
