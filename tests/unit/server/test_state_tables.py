"""Every table of the replicated state, and what keeps a tenant from filling the nodes with it.

A new table needs an entry in ``GROWING`` or ``FIXED``. Its attributes are found in a real store.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store, account_changes, displaced_changes
from raftkv.kvstore import account_commands as a
from raftkv.kvstore import commands as c
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.commit_chunks import OverlayRecords
from tests import marks
from tests.simulator.cluster import ClusterSettings
from tests.unit.server.limited_test_case import READING, LimitedTestCase

HOUR_MS = 3_600_000
QUOTAS = {"max_keys": 20, "max_bytes": 20_000, "max_leases": 20, "max_locks": 20, "max_lock_bytes": 2000}
#: Classes that hold one table, or a part of one. The attributes of all other classes of the store need an entry.
COLLECTIONS = {
    *("Deadlines", "DigestedTable", "DisplacedChanges", "History", "LargeRevision", "NamespaceUsage", "OrderedKeys"),
    *("Overlay", "RecordTable", "RevisionAuthors", "RevisionTimes", "ShardedDict", "Tombstones"),
}


class Table(NamedTuple):
    """A table that a tenant can grow.

    :ivar attributes: that hold it and its indexes, as ``Class.name``.
    :ivar write: returns the tenant's write with a number.
    """

    attributes: str
    write: Callable[[int], list[c.Command]]


def _name(number):
    return b"%050d" % number


GROWING = {
    # max_keys and max_bytes
    "records": Table("Records._by_key Records._keys Records.usage", lambda n: [c.put(_name(n), bytes(100))]),
    # history.maxRevisions and history.maxBytes, which all namespaces share
    "history": Table(
        "Records.history Records.tombstones EntryExecution.revision_times EntryExecution.authors",
        lambda n: [c.put(_name(n), bytes(100)), c.delete(_name(n))],
    ),
    # max_leases; their keys count as records
    "leases": Table(
        "Leases._by_number Leases._by_owner Leases._counts Leases.deadlines Leases._keys Leases._ordered "
        "Leases._ordered_bytes Leases.owners",
        lambda n: [c.grant(HOUR_MS), c.put(_name(n), b"", ttl_ms=HOUR_MS)],
    ),
    # max_locks and max_lock_bytes; the value of a candidate counts against max_bytes
    "locks": Table(
        "Locks._by_lease Locks._by_name Locks._by_number Locks.deadlines Locks._names Locks.reserved Locks.usage "
        "Leases.named_by_tickets",
        lambda n: [c.lock(_name(n % 5), ttl_ms=HOUR_MS, wait_ms=HOUR_MS, key=_name(n % 5), value=bytes(100))],
    ),
    # a part of the memory limit once memory is short, without any quota
    "sessions": Table(
        "Sessions._by_client Sessions._client_ids Sessions._counts Sessions._dropped Sessions._sizes",
        lambda n: [c.in_session(b"%d" % (n % 10), n, READING)],
    ),
}
#: They belong to users, so that logins work in a full cluster and without a namespace; see ``UserTests``.
TOKENS = "Accounts.token_table Accounts._tokens_by_user"
AUDIT_TRAIL = "Accounts.changes Accounts.displaced"

#: The other attributes, by the reason why a tenant cannot grow them.
FIXED = {
    "only an administrator adds rows": (
        "Accounts.role_table Accounts.user_table Accounts.namespace_table Accounts.share_table Accounts.tenant_table "
        "Accounts.removed_namespaces Accounts._users_by_number Accounts._users_by_certificate "
        "Accounts.write_limit_table Accounts._namespaces_by_number Leases.foreign_keys"
    ),
    "it needs the right operate, and has at most MAX_ALARMS": "EntryExecution.alarms",
    "one row for each counter": "Accounts.counters",
    "a cache with at most one row for each user and token, or a fixed number": (
        "Accounts._permissions EntryExecution._known_authors"
    ),
    "it lasts for one entry": (
        "Records.open_slots Records._open_blocks Records._open_growth Leases.changing Leases._detached Locks.changed "
        "LeasesAndLocks.author EntryExecution.remaining_steps EntryExecution._entry EntryExecution._signature "
        "EntryExecution._quota EntryExecution._renewals WorkBudget._read_work"
    ),
    "it lasts for one snapshot, and has only what the tables had at its start": (
        "Store._capture Records._preserved Sessions._preserved"
    ),
    "only a restore or recovery fills it, for one snapshot": "Records._moved",
    "an engine's commits empty it, see raft.engineOverlayBytes": "OverlayRecords.overlay",
    "it is no table": "Accounts.version LeasesAndLocks.accounts EntryExecution.origin",
}


def _fields(part):
    """Yield the defining class, the name and the value of each attribute."""
    slots = [(kind, name) for kind in type(part).__mro__ for name in vars(kind).get("__slots__", ())]
    for kind, name in (*slots, *((type(part), name) for name in getattr(part, "__dict__", ()))):
        if name != "__weakref__" and not callable(value := getattr(part, name)):
            yield kind.__name__, name, value


def _is_ours(value):
    return type(value).__module__.startswith("raftkv.") and not isinstance(value, (tuple, dict))


def attributes_of(store):
    """Return all attributes of the parts of a store that could hold a table."""
    found, parts = {}, [store]
    for part in parts:
        for kind, name, value in _fields(part):
            if _is_ours(value) and type(value).__name__ not in COLLECTIONS:
                parts += [] if any(value is each for each in parts) else [value]
            elif not isinstance(value, (int, float, str, bytes)):
                found[f"{kind}.{name}"] = value
    return found


def size_of(value, seen):
    """Return the bytes of all strings in a value, and 8 for each other element."""
    if isinstance(value, (bytes, str)):
        return len(value)
    if not (isinstance(value, (dict, list, tuple, set, deque)) or _is_ours(value)) or id(value) in seen:
        return 8
    seen[id(value)] = value
    inner = [each for _, _, each in _fields(value)] if _is_ours(value) else [*value]
    return 8 + sum(size_of(each, seen) for each in (*inner, *(value.values() if isinstance(value, dict) else ())))


class ListTests(SynchronousTestCase):
    def test_every_table(self):
        """Each attribute that could hold a table has exactly one entry, with and without an engine."""
        entries = (*(table.attributes for table in GROWING.values()), TOKENS, AUDIT_TRAIL, *FIXED.values())
        found = {*attributes_of(Store()), *attributes_of(Store(OverlayRecords))}
        listed = " ".join(entries).split()
        self.assertEqual((found - {*listed}, {*listed} - found, len(listed)), (set(), set(), len(found)))

    def test_new_table(self):
        """A new attribute of a part is found."""
        store = Store()
        store.accounts.greetings = {}
        self.assertEqual({*attributes_of(store)} - {*attributes_of(Store())}, {"Accounts.greetings"})


class TableTestCase(LimitedTestCase):
    settings = ClusterSettings(history_max_revisions=10)

    def prepare(self):
        super().prepare()
        self.send([c.compact(self.send([c.put(b"k", b"")], "db")[1])], "default")
        self.run_for(1)

    def size(self, attributes):
        found = attributes_of(self.store)
        return size_of([found[name] for name in attributes.split()], {})

    def sizes(self, attributes, write, rounds, *, writes=60):
        """Return the size at first, and after each round of writes. Some of them may be refused."""
        sizes = [self.size(attributes)]
        for _ in range(rounds):
            for _ in range(writes):
                self.send(write(next(self.numbers)))
            self.run_for(2)
            sizes.append(self.size(attributes))
        return sizes

    def assert_bounded(self, sizes):
        empty, first, last = sizes
        self.assertGreater(first - empty, 500, "the writes do not reach the table")
        self.assertLess(last - first, (first - empty) / 4, sizes)


@marks.long
class TenantChecks:
    """The tests of one entry of ``GROWING``."""

    table: Table

    def test_tenant(self):
        """Its size stops growing, however long a tenant with quotas writes."""
        self.send([a.set_namespace("blue", **QUOTAS)], "default")
        self.use(0.62)
        self.assert_bounded(self.sizes(*self.table, 2))

    def test_full_cluster(self):
        """It stops growing in a full cluster, even without quotas."""
        self.use(0.75)
        before, first, last = self.sizes(*self.table, 2, writes=10)
        self.assertLess(first - before, 70_000)
        self.assertLessEqual(last, first)

    def test_removed_namespace(self):
        """Removing the namespace frees it, at the latest with the next compaction."""
        empty, grown = self.sizes(*self.table, 1, writes=20)
        self.send([a.remove_namespace("blue", force=True)], "default")
        self.run_for(1)
        self.send([c.compact(self.store.revision)], "default")
        self.run_for(1)
        self.assertGreater(grown - empty, 500)
        self.assertLess(self.size(self.table.attributes) - empty, (grown - empty) / 4)


for _subject, _table in GROWING.items():
    _class = f"{_subject.title()}Tests"
    globals()[_class] = type(_class, (TenantChecks, TableTestCase), {"table": _table, "__module__": __name__})


@marks.long
class UserTests(TableTestCase):
    """The tables that any user can grow, here in a full cluster."""

    def prepare(self):
        super().prepare()
        self.patch(account_changes, "MAX_TOKENS", 20)
        self.patch(account_changes, "KEPT_CHANGES", 20)
        self.patch(displaced_changes, "MAX_DISPLACED", 20)
        self.send([a.set_user("ann", roles=["all"])], "default")
        self.user = self.store.accounts.user("ann").number
        self.use(0.75)

    def token(self, number, roles=None):
        return a.add_token(number.to_bytes(32), self.user, roles, note="n" * a.MAX_TEXT_LENGTH)

    def test_tokens(self):
        """A user has a limited number of tokens, each of a limited size. They are removed with the user."""
        sizes = self.sizes(TOKENS, lambda n: [self.token(n, ["all"] * a.MAX_LIST_LENGTH)], 2, writes=25)
        self.assert_bounded(sizes)
        self.assertLess(sizes[-1], 20 * 1000)
        self.send([a.remove_user("ann")], "default")
        self.assertEqual(self.size(TOKENS), sizes[0])

    def test_audit_trail(self):
        """The audit trail has a limited number of changes."""

        def write(number):
            return [self.token(number), a.revoke_token(token_id(number.to_bytes(32)))]

        self.assert_bounded(self.sizes(AUDIT_TRAIL, write, 2, writes=25))
