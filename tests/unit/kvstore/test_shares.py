"""The quotas of sessions, leases and locks, and the counts that they and the reserves rely on."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import BadRequest
from raftkv.kvstore import Store
from raftkv.kvstore import commands as c
from raftkv.kvstore.account_commands import remove_namespace, set_namespace
from raftkv.kvstore.account_documents import namespace_command
from raftkv.kvstore.namespaces import stored_command
from raftkv.kvstore.store_restorer import Restorer

TTL_MS = 1000


class ShareTests(SynchronousTestCase):
    def setUp(self):
        self.store, self.now_ms = Store(), 0
        self.apply(c.set_feature_level(4), set_namespace("team"))

    def apply(self, *commands, authors=()):
        return self.store.apply(self.store.applied_index + 1, c.pack_batch(self.now_ms, 0, commands, authors))

    def refusals(self, *commands, namespace="team"):
        """Apply the commands in one entry, and return for each the quota that refuses it, or ``None``."""
        found = self.store.accounts.namespace(namespace)
        stored = [stored_command(found, 0, command) for command in commands]
        results = self.apply(*stored, authors=[((0, "", "", found.number, False), len(commands))])
        return [result[2] if result[0] == c.QUOTA_EXCEEDED else None for result in results]

    def held(self, namespace="team"):
        return self.store.holdings.of(self.store.accounts.namespace(namespace))

    def test_leases(self):
        """``max_leases`` is exact within an entry. It refuses only what adds a lease, and never a lock."""
        self.apply(set_namespace("team", max_leases=2))
        key, counter = c.put(b"k", b"1", ttl_ms=TTL_MS), c.increment(b"n", 1, TTL_MS)
        adding = (c.grant(TTL_MS), c.put(b"new", b"", ttl_ms=TTL_MS), counter, c.transaction([], [counter]))
        self.assertEqual(self.refusals(key, c.grant(TTL_MS, 77), *adding), [None, None] + ["max_leases"] * 4)
        others = (key, c.increment(b"k", 1, TTL_MS), c.transaction([], [], [counter]), c.lock(b"l", ttl_ms=TTL_MS))
        self.assertEqual(self.refusals(*others), [None] * 4)
        self.assertEqual(self.refusals(*adding, namespace="default"), [None] * 4)
        self.assertEqual(
            (self.held().leases, self.store.count(*self.store.accounts.namespace("team").range(b"", b""))), (2, 1)
        )
        self.assertEqual(self.refusals(c.revoke(77), c.grant(TTL_MS)), [None, None])

    def test_lowered_quota(self):
        """Above a quota, writes that add nothing still succeed."""
        self.refusals(c.grant(TTL_MS), c.grant(TTL_MS))
        self.apply(set_namespace("team", max_leases=1))
        self.assertEqual(self.refusals(c.delete_range(b"a", b"z")), [None])
        self.assertEqual(self.refusals(c.transaction([], [c.put(b"k", b"")]), c.keepalive(1)), [None, None])

    def test_locks(self):
        """Holders and waiting clients count, with their names; a holder can ask again, and others can try."""
        self.apply(set_namespace("team", max_locks=2, max_lock_bytes=7))
        held, waiting = c.lock(b"job", lease=7), c.lock(b"job", ttl_ms=TTL_MS, wait_ms=TTL_MS)
        self.assertEqual(
            self.refusals(c.grant(TTL_MS, 7), held, c.lock(b"other", lease=7))[1:], [None, "max_lock_bytes"]
        )
        self.assertEqual(self.refusals(waiting, waiting), [None, "max_locks"])
        self.assertEqual(self.refusals(c.lock(b"job", lease=7, wait_ms=1), c.lock(b"job", ttl_ms=TTL_MS)), [None, None])
        self.assertEqual(self.held()[2:], (2, 6))

    def test_sessions(self):
        """A refused client gets no session, and is admitted after another one has expired."""
        self.apply(set_namespace("team", max_sessions=1))
        first, again, second = (c.in_session(each[:1], len(each), c.put(b"k", b"")) for each in (b"a", b"aa", b"b"))
        self.assertEqual(self.refusals(first, second, again), [None, "max_sessions", None])
        self.assertEqual(self.store.session_count, 1)
        self.apply(c.expire_sessions(1))
        self.assertEqual(self.refusals(second), [None])

    def test_snapshot_and_expiry(self):
        """A restored store has the same counts and quotas. The counts return to zero."""
        self.apply(set_namespace("team", max_leases=2))
        lock = c.in_session(b"a", 1, c.lock(b"job", ttl_ms=TTL_MS))
        self.refusals(c.grant(TTL_MS, 77), c.put(b"k", b"", ttl_ms=TTL_MS), lock)
        restorer = Restorer()
        for chunk in self.store.capture():
            restorer.feed(chunk)
        self.store = restorer.finish()
        self.assertEqual((self.held(), self.held("default")), ((1, 2, 1, 3), (0, 0, 0, 0)))
        self.assertEqual(self.refusals(c.grant(TTL_MS)), ["max_leases"])
        self.now_ms = TTL_MS
        self.apply(c.expire(10), c.expire_sessions(1))
        self.assertEqual((self.held(), self.held("default")), ((0, 0, 0, 0),) * 2)

    def test_level(self):
        """The level cannot be lowered while such a quota is set, which is a change in the audit trail."""
        for removal in (set_namespace("team", max_watches=0), remove_namespace("team")):
            changes = self.store.accounts.last_change
            self.apply(c.set_feature_level(4), set_namespace("team", max_watches=1))
            self.assertEqual(self.store.accounts.last_change, changes + 1)
            self.assertEqual(self.apply(c.set_feature_level(3))[0][0], c.FEATURES_IN_USE)
            self.assertEqual(self.apply(removal, c.set_feature_level(3))[1], (c.OK, 3))

    def test_document(self):
        """The values of a document are checked."""
        self.assertRaises(BadRequest, namespace_command, "team", {"max_locks": ""})
