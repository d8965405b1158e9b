"""One table of refusals for all seven paths of a request: each refusal is the same, and spares the write beside it."""

from base64 import b64encode
from dataclasses import dataclass, field

from raftkv import errors
from raftkv.kvstore import commands
from raftkv.protocols.rpc_port.rpc_messages import CALL
from tests import marks
from tests.unit.ports.connections import GrpcClient, RpcClient
from tests.unit.ports.paths_test_case import HARMLESS, NAMESPACE_RATE, USER_RATE, PathsTestCase
from tests.unit.ports.request_paths import (
    OK,
    Request,
    delete,
    get,
    grant,
    lock,
    put,
    put_in_session,
    put_with_ttl,
    read_in_session,
    swap,
    transaction,
)

MISSING_RIGHT = errors.MissingRight("", {})


@dataclass(frozen=True)
class Case:
    """A refused request beside a harmless one. The keys ``app/a``, ``app/b`` and ``app/c`` exist.

    :ivar limits: of all nodes; ``leader_limits`` only of the leader.
    :ivar before: a request that uses up the limit.
    :ivar account: a path of the control socket, and what is put there.
    :ivar admits_one: whether the limit admits either request, and refuses the one that reaches it second.
    :ivar names: a part of the message.
    """

    refused: Request
    error: errors.RaftKVError
    harmless: Request = HARMLESS
    limits: dict = field(default_factory=dict)
    leader_limits: dict = field(default_factory=dict)
    before: Request | None = None
    account: tuple | None = None
    admits_one: bool = False
    is_disk_full: bool = False
    names: str = ""


def _quota(field):
    return "/v1/namespaces/default", {field: 1}


SWAP = swap("app/a")
OVERLOADED, TOO_LARGE, INVALID = errors.Overloaded(), errors.TooLarge(), errors.BadRequest()
AT_LIMIT, OVER_SHARE = errors.LimitReached(), errors.ShareExceeded()
RATE = "requests_per_second"
CASES = {
    # limits
    "leases": Case(grant(), AT_LIMIT, limits={"max_leases": 1}, before=grant(), names="limits.maxLeases"),
    "leases_of_keys": Case(put_with_ttl("app/b"), AT_LIMIT, limits={"max_leases": 1}, before=grant()),
    "leases_of_leader": Case(put_with_ttl("app/b"), AT_LIMIT, leader_limits={"max_leases": 1}, before=grant()),
    "replaced_lease": Case(
        put_with_ttl("app/b"), AT_LIMIT, put_with_ttl("app/a"), limits={"max_leases": 1}, before=put_with_ttl("app/a")
    ),
    "sessions": Case(
        put_in_session("app/b", "new"),
        AT_LIMIT,
        limits={"max_sessions": 1},
        before=put_in_session("app/b", "old"),
        names="limits.maxSessions",
    ),
    "session_of_reader": Case(
        put_in_session("app/b", "new"),
        AT_LIMIT,
        read_in_session("app/b", "new"),
        limits={"max_sessions": 1},
        before=put_in_session("app/b", "old"),
    ),
    "lock_waiters": Case(
        lock("app/new"), AT_LIMIT, limits={"max_lock_waiters": 1}, before=lock("app/old"), names="limits.maxLockWaiters"
    ),
    "pending_bytes": Case(put("app/b", bytes(5000)), AT_LIMIT, limits={"max_pending_bytes": 4096}),
    "pending_bytes_of_leader": Case(put("app/b", bytes(5000)), AT_LIMIT, leader_limits={"max_pending_bytes": 4096}),
    "pending_writes": Case(
        put("app/b"), OVERLOADED, limits={"max_pending_writes": 1}, admits_one=True, names="limits.maxPendingWrites"
    ),
    "scanned_keys": Case(
        transaction(["app/b"], compared="app/"),
        INVALID,
        limits={"max_transaction_scan_keys": 2},
        names="limits.maxTransactionScanKeys",
    ),
    # quotas and rates
    "quota_of_keys": Case(
        put("app/new"), errors.QuotaExceeded(), account=("/v1/namespaces/default", {"max_keys": 3}), names="max_keys"
    ),
    "quota_of_bytes": Case(
        put("app/b", bytes(200)),
        errors.QuotaExceeded(),
        account=("/v1/namespaces/default", {"max_bytes": 100}),
        names="max_bytes",
    ),
    "quota_of_leases": Case(grant(), OVER_SHARE, before=grant(), account=_quota("max_leases"), names="max_leases"),
    "quota_of_sessions": Case(
        put_in_session("app/b", "new"),
        OVER_SHARE,
        read_in_session("app/b", "new"),
        before=put_in_session("app/b", "old"),
        account=_quota("max_sessions"),
        names="max_sessions",
    ),
    "quota_of_locks": Case(
        lock("app/new"), OVER_SHARE, before=lock("app/old"), account=_quota("max_locks"), names="max_locks"
    ),
    "quota_of_lock_names": Case(lock("app/new"), OVER_SHARE, account=_quota("max_lock_bytes"), names="max_lock_bytes"),
    "quota_of_scans": Case(
        transaction(["app/b"], compared="app/"), OVER_SHARE, account=_quota("max_scan_keys"), names="max_scan_keys"
    ),
    "rate_of_bytes": Case(
        put("app/b", bytes(20_000)),
        OVERLOADED,
        put("app/a", bytes(20_000)),
        account=("/v1/namespaces/default", {"write_bytes_per_second": 20_000}),
        admits_one=True,
        names="write_bytes_per_second",
    ),
    "rate_of_user": Case(put("app/b"), OVERLOADED, account=USER_RATE, admits_one=True, names=RATE),
    "rate_of_namespace": Case(put("app/b"), OVERLOADED, account=NAMESPACE_RATE, admits_one=True, names=RATE),
    "leases_within_rate": Case(
        put_with_ttl("app/b"),
        OVERLOADED,
        leader_limits={"max_leases": 1},
        before=grant(),
        account=(USER_RATE[0], {"requests_per_second": 2}),
    ),
    "rate_of_reads": Case(get("app/b"), OVERLOADED, get("app/a"), account=USER_RATE, admits_one=True, names=RATE),
    # rights
    "right_to_write": Case(put("other"), MISSING_RIGHT),
    "right_to_read": Case(get("other"), MISSING_RIGHT, get("app/a")),
    "missing_lease": Case(put("app/b", lease=7), errors.LeaseNotFound(7)),
    # sizes
    "key_size": Case(put("app/" + "k" * 100), TOO_LARGE, limits={"max_key_bytes": 100}, names="maxKeyBytes"),
    "value_size": Case(put("app/b", bytes(101)), TOO_LARGE, limits={"max_value_bytes": 100}, names="maxValueBytes"),
    "transaction_size": Case(
        transaction(["app/b"], "v" * 200), TOO_LARGE, limits={"max_transaction_bytes": 100}, names="maxTransactionBytes"
    ),
    "operations": Case(
        transaction(["app/b", "app/c", "app/d"]),
        INVALID,
        limits={"max_transaction_operations": 2},
        names="limits.maxTransactionOperations",
    ),
    "full_disk": Case(put("app/b"), errors.DiskFull(), delete("app/none"), is_disk_full=True),
    # compare-and-swap, which etcd's API logs in a shorter form
    "swap_without_right": Case(swap("other"), MISSING_RIGHT, SWAP),
    "swap_over_quota": Case(
        swap("app/b", "v" * 200), errors.QuotaExceeded(), SWAP, account=("/v1/namespaces/default", {"max_bytes": 100})
    ),
    "swap_over_rate": Case(swap("app/b"), OVERLOADED, SWAP, account=USER_RATE, admits_one=True, names=RATE),
    "swap_of_large_value": Case(swap("app/b", "v" * 101), TOO_LARGE, SWAP, limits={"max_value_bytes": 100}),
    "large_swap": Case(swap("app/b", "v" * 95), TOO_LARGE, SWAP, limits={"max_transaction_bytes": 100}),
}


@marks.long
class RefusalTests(PathsTestCase):
    """A test for each row of the table."""

    def check(self, case):
        if case.before:
            self.assertEqual(next(self.paths()).outcomes(case.before), [OK])
        if case.account:
            self.control(f"PUT {case.account[0]}", case.account[1])
        if case.is_disk_full:
            self.fill_disks()
        for node in self.nodes.values():
            self.limit(node, **case.limits, **(case.leader_limits if node is self.leader else {}))
        for path in self.paths():
            expected = [OK, path.expected(case.refused, case.error)]
            where = type(path).__name__, "leader" if path.node is self.leader else "follower"
            if case.admits_one:
                self.assertCountEqual(path.outcomes(case.harmless, case.refused), expected, where)
            else:
                self.assertEqual(path.outcomes(case.harmless, case.refused), expected, where)
                self.assertEqual(path.outcomes(case.refused, case.harmless), expected[::-1], where)
            self.assertIn(case.names, path.messages[-1], where)


for _name, _case in CASES.items():

    def _test(self, case=_case):
        """The request is refused on every path, and the one beside it succeeds."""
        self.check(case)

    setattr(RefusalTests, f"test_{_name}", _test)


@marks.long
class BatchTests(PathsTestCase):
    """Which requests share a write."""

    def test_paths(self):
        """The puts take the path that they are meant to, and share a write on those that combine them."""
        writes = self.record_writes()
        for path in self.paths():
            writes.clear()
            self.assertEqual(path.outcomes(HARMLESS, put("app/b")), [OK, OK])
            combines = path.module in ("plain_keys", "key_batches", "rpc_connection", "call_batches")
            self.assertEqual([count for count, _ in writes], [2] if combines else [1, 1], path.module)
            self.assertIn(path.module.replace("plain_keys", "combined_puts"), writes[0][1])

    def test_general_overload(self):
        """Writes that are refused together by an overloaded leader are not repeated, by a port or by a follower."""
        attempts = []

        def overloaded(sent, done, **options):
            attempts.extend(sent)
            done(errors.Overloaded("70000 writes are pending"))

        self.patch(self.leader.replica, "write", overloaded)
        for path in self.paths():
            attempts.clear()
            self.assertEqual(path.outcomes(HARMLESS, HARMLESS), [path.expected(HARMLESS, OVERLOADED)] * 2)
            self.assertEqual(len(attempts), 2, path.module)

    def test_refusals_that_split(self):
        """Only a write that was certainly not applied is repeated."""
        unknown = errors.DiskFull()
        unknown.outcome = "unknown"
        for error in (unknown, errors.NoLeader(), errors.RequestTimeout("", "not_applied"), errors.Unauthenticated()):
            self.assertFalse(errors.may_concern_one(error))
        self.assertFalse(errors.may_concern_one(errors.Overloaded("cannot create another lease")))

    def test_keepalives(self):
        """The RPC port does not combine keepalives with other writes, for which they would wait in a long command."""
        lease = self.expect(200, "POST /v1/leases", self.header, body={"ttl": 60})["lease"]
        renewal = Request((), (HARMLESS.rpc[0], (commands.keepalive(lease),), 0))
        writes = self.record_writes()
        path = next(each for each in self.paths() if each.module == "rpc_connection")
        self.assertEqual(path.outcomes(HARMLESS, renewal, renewal, HARMLESS), [OK] * 4)
        in_session = Request((), (HARMLESS.rpc[0], (commands.in_session(b"c", 1, commands.keepalive(lease)),), 0))
        self.assertEqual(path.outcomes(renewal, in_session), [OK] * 2)
        self.assertEqual([count for count, _ in writes], [1, 2, 1, 1, 1])


class CleanupTests(PathsTestCase):
    """The rules for clients do not hold up what the node does after them."""

    size = 1

    def test_refused_contender(self):
        """A contender of etcd's lock that has lost its rights leaves the queue, and does not become the holder."""
        self.expect(200, "PUT /v1/kv/app/lock/holder", self.header, body=b"")
        waiting = self.begin("POST /v3/lock/lock", self.header, body={"name": b64encode(b"app/lock").decode()})
        self.wait(lambda: self.control("GET /v1/kv?prefix=app/lock/")["count"] == 2)
        self.revoke("ann")
        self.assertEqual(self.finish(waiting).status, 403)
        self.assertEqual(self.control("GET /v1/kv?prefix=app/lock/")["count"], 1)


class ReadRateTests(PathsTestCase):
    """Every kind of read counts once against a rate of one request in a second."""

    size = 1

    def setUp(self):
        super().setUp()
        self.control(f"PUT {USER_RATE[0]}", USER_RATE[1])
        self.token = self.header.split()[-1]

    def test_http(self):
        """Ranges, leases, locks and watches."""
        for target in ("/v1/kv?prefix=app/", "/v1/leases", "/v1/locks?prefix=app/", "/v1/watch?key=app/a&poll=0"):
            self.advance(1.1)
            self.assertEqual([self.ask(f"GET {target}", self.header).status for _ in range(2)], [200, 429], target)

    def test_head_of_watch(self):
        """A request for only the headers of a watch."""
        self.assertEqual([self.ask("HEAD /v1/watch?key=app/a", self.header).status for _ in range(2)], [200, 429])

    def test_rpc(self):
        """The calls that read."""
        for name, arguments in (("record", {"key": b"app/a"}), ("range", {"prefix": b"app/"}), ("leases", {})):
            client = RpcClient(self.node)
            client.send((CALL, 0, "login", {"token": self.token}))
            self.advance(1.1)
            client.send((CALL, 1, name, arguments), (CALL, 2, name, arguments))
            self.wait(lambda client=client: len(client.responses()) == 3)
            self.assertEqual([client.responses()[number][0] == "overloaded" for number in (1, 2)], [False, True], name)

    def test_etcd(self):
        """Transactions that only read, leases and elections."""
        for path, fields in (
            ("/etcdserverpb.KV/Txn", {"success": [{"request_range": {"key": b"app/a", "range_end": b"app/z"}}]}),
            ("/etcdserverpb.Lease/LeaseTimeToLive", {"ID": 7}),
            ("/etcdserverpb.Lease/LeaseLeases", {}),
            ("/v3electionpb.Election/Leader", {"name": b"app/e"}),
        ):
            self.advance(1.1)
            client = GrpcClient(self.node)
            calls = [client.call(path, {"token": self.token}, **fields) for _ in range(2)]
            self.wait(lambda client=client, calls=calls: client.exchange() or all(each.status for each in calls))
            self.assertEqual([each.status[0] == 8 for each in calls], [False, True], path)
