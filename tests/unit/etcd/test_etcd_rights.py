"""etcd's API in a closed cluster: logins, rights, and the border of the default namespace."""

from hashlib import sha256
from typing import Any

from raftkv.access.passwords import hash_password
from raftkv.etcd import kv_service
from raftkv.etcd.etcd_calls import CallContext, EtcdCall
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.kvstore import account_commands, commands
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.callers import CONTROL_USER, Caller
from raftkv.kvstore.rights import Grant
from raftkv.transport.connection_facts import ConnectionFacts
from tests import marks
from tests.unit.etcd.etcd_model import BY_NAME
from tests.unit.etcd.simulated_etcd import ALL_KEYS, ANY_REQUEST, EtcdTestCase

TIER = marks.long

DENIED = "etcdserver: permission denied"
APP = Grant("default", b"app/", b"app0", ("read", "write"))


class RightsTests(EtcdTestCase):
    """Users whose tokens are their names."""

    def setUp(self) -> None:
        super().setUp()
        self.cluster.starts_empty = False  # switches off the reference store, which has no accounts
        self.native(account_commands.set_role("app", [APP, Grant("default", b"drop", b"drop\0", ("write",))], []))
        for name, roles in (("root", ["admin"]), ("app", ["app"]), ("idle", [])):
            self.native(account_commands.set_user(name, roles=roles))
            user = self.replica(self.node).state().accounts.user(name)
            assert user is not None
            self.native(account_commands.add_token(sha256(name.encode()).digest(), user.number))
        self.native(account_commands.set_open(False))
        self.use("root")
        self.call("Put", key=b"k", value=b"secret", lease=self.call("LeaseGrant", ID=7, TTL=1000).ID)

    def use(self, token: str, *, is_tls: bool = True) -> None:
        """Send a token with the next calls."""
        self.context = CallContext(token=token.encode(), peer=ConnectionFacts(host="192.0.2.1", is_tls=is_tls))

    def refusal(self, name: str) -> str:
        """Return the text with which a method is refused."""
        method = BY_NAME[name]
        fields = {field.name: value for field, value in method.request.from_json(ANY_REQUEST).ListFields()}
        if not method.streams_responses:
            return str(self.assertRaises(EtcdError, lambda: self.call(name, **fields)))
        stream = self.open(name, fields)
        return str(stream.responses[0].cancel_reason.rpartition(" = ")[2] if stream.responses else stream.ends[0])

    def test_every_method(self) -> None:
        """B109: without credentials, with a wrong token and without rights, every method is refused."""
        digest = self.replica(self.stabilize()).state().digest()
        for token, code, text, allowed in (
            ("", 3, "etcdserver: user name is empty", ()),
            ("wrong", 16, "etcdserver: invalid auth token", ()),
            ("idle", 7, DENIED, ("MemberList", "Status", "Alarm")),
        ):
            self.use(token)
            self.assert_fails(code, text, "Put", key=b"k")
            for name in sorted(BY_NAME.keys() - {"Authenticate", "Check", *allowed}):
                self.assertEqual(self.refusal(name), text, name)
        self.assertEqual(self.replica(self.node).state().digest(), digest)
        self.assertTrue(self.call("MemberList").members[0].clientURLs[0].startswith("https://"))

    def test_watch_without_leader(self) -> None:
        """The node's own accounts decide on a new watch, but only for ``auth.maxStaleness``."""
        self.use("app")
        own, foreign = ({"create_request": {"key": key}} for key in (b"app/k", b"k"))
        stream = self.open("Watch", own)
        for name in {*self.cluster.nodes} - {self.node}:
            self.cluster.crash(name, power_loss=False)
        self.run_for(5)
        stream.request(**own)
        stream.request(**foreign)
        self.run_for(60)
        stream.request(**own)
        self.run_for(10)
        self.assertEqual([each.cancel_reason.rpartition(" = ")[2] for each in stream.responses], ["", "", DENIED])
        self.assertEqual(stream.ends, [])

    def test_rights_to_ranges(self) -> None:
        """B67, B68, B73, B75: no option or nesting reaches keys and leases beyond the rights of a user."""
        self.use("Bearer app")
        self.call("Put", key=b"drop")
        self.call("Lock", name=b"app/lock")
        unbounded = {"key": b"app/", "range_end": b"\0"}
        requests: list[tuple[str, dict[str, Any]]] = [
            ("Range", {**unbounded, "count_only": True}),
            ("Range", {"key": b"k", "serializable": True}),
            ("DeleteRange", unbounded),
            ("DeleteRange", {"key": b"drop", "range_end": b"drop\0", "prev_kv": True}),
            ("Put", {"key": b"drop", "prev_kv": True}),
            ("Put", {"key": b"app/k", "lease": 7}),
        ]
        operations = {"Range": "request_range", "Put": "request_put", "DeleteRange": "request_delete_range"}
        for name, request in requests:
            self.assert_fails(7, DENIED, name, **request)
            self.assert_fails(7, DENIED, "Txn", failure=[{"request_txn": {"success": [{operations[name]: request}]}}])
        self.assert_fails(7, DENIED, "Txn", compare=[{"key": b"k"}])
        for name in ("LeaseTimeToLive", "LeaseRevoke", "LeaseKeepAlive", "Watch", "Observe", "Lock", "Hash"):
            self.assertEqual(self.refusal(name), DENIED, name)
        self.assertNotIn(7, [each.ID for each in self.call("LeaseLeases").leases])

    def test_swap_reads(self) -> None:
        """A compare-and-swap needs the right to read its key, also for a known caller, whose calls form batches."""
        self.use("app")
        self.call("Put", key=b"app/k")
        create = {"compare": [{"key": b"drop", "target": 2}], "success": [{"request_put": {"key": b"drop"}}]}
        self.assert_fails(7, DENIED, "Txn", **create)
        self.assertNotIn(b"drop", self.stored_keys())

    def stored_keys(self) -> list[bytes]:
        return [key for key, _ in self.replica(self.stabilize()).state().scan(b"", None, 10)]

    def test_other_swaps_read(self) -> None:
        """So do one that attaches a lease and one that deletes, whether or not the compare holds."""
        self.use("app")
        lease, revision = self.call("LeaseGrant", TTL=1000).ID, self.call("Put", key=b"drop").header.revision
        for operation in (
            {"request_put": {"key": b"drop", "lease": lease}},
            {"request_delete_range": {"key": b"drop"}},
        ):
            for expected in (revision, revision + 1):
                compare = {"key": b"drop", "target": 2, "mod_revision": expected}
                self.assert_fails(7, DENIED, "Txn", compare=[compare], success=[operation])
        self.assertEqual(self.replica(self.stabilize()).state().revision, revision)

    def test_put_that_keeps_a_field(self) -> None:
        """``ignore_value`` and ``ignore_lease`` need an existing key, but not the right to read it."""
        self.use("app")
        lease, revision = self.call("LeaseGrant", TTL=1000).ID, self.call("Put", key=b"drop").header.revision
        self.call("Put", key=b"drop", ignore_value=True, lease=lease)
        self.call("Put", key=b"drop", ignore_lease=True, value=b"v")
        self.call("Put", key=b"drop", ignore_value=True, ignore_lease=True)
        self.assertEqual(self.call("Put", key=b"drop", ignore_value=True).header.revision, revision + 4)

    def test_other_namespace(self) -> None:
        """Not even an administrator reaches the keys and leases of another namespace."""
        self.native(account_commands.set_namespace("team"))
        beyond = [ALL_KEYS, {"key": b"\xff", "range_end": b"\0"}, {"key": b"z", "range_end": b"\xff\xff"}]
        watches = self.open("Watch", *({"create_request": each} for each in beyond))
        results: list[Any] = []
        put = commands.put(b"t", b"", ttl_ms=900_000)
        self.replica(self.node).write([put], results.extend, caller=Caller(CONTROL_USER, namespace="team"))
        self.wait(lambda: results)
        lease = results[0][2]
        self.assertEqual([self.call("Range", **each).count for each in beyond], [1, 0, 0])
        self.assertEqual([self.call("DeleteRange", **each).deleted for each in beyond], [1, 0, 0])
        self.assertEqual(self.call("LeaseTimeToLive", ID=lease, keys=True).TTL, -1)
        self.assertEqual([each.ID for each in self.call("LeaseLeases").leases], [7])
        self.assert_fails(5, "requested lease not found", "LeaseRevoke", ID=lease)
        self.assertEqual([each.kv.key for each in watches.events], [b"k"])
        self.assertEqual(self.replica(self.node).state().key_count, 1)

    def test_login(self) -> None:
        """A password gives a token for all nodes, also beside an expired one; not in plain text or an open cluster."""
        self.native(account_commands.set_user("app", password_hash=hash_password("password")))
        self.use("expired")
        for name in ("app", "unknown", ""):
            self.assert_fails(3, "authentication failed, invalid user ID or password", "Authenticate", name=name)
        self.use(self.call("Authenticate", name="app", password="password").token)
        self.cluster.crash(self.node, power_loss=True)
        self.node = self.stabilize()
        self.call("Put", key=b"app/k")
        self.use("", is_tls=False)
        self.assert_fails(3, "tls.mode: plaintext", "Authenticate", name="app", password="password")
        self.native(account_commands.set_open(True))
        self.assert_fails(9, "authentication is not enabled", "Authenticate", name="app", password="password")

    def test_revocation(self) -> None:
        """B79: a lost right ends one watch or wait; a lost token ends the stream so that the client logs in again."""
        self.call("Lock", name=b"app/lock")
        self.use("app")
        waiting = self.begin("Lock", name=b"app/lock")
        stream = self.open("Watch", *({"create_request": {"key": key}} for key in (b"app/a", b"app/z")))
        self.native(account_commands.set_role("app", [APP._replace(end=b"app/b")], []))
        self.native(commands.put(b"app/z", b""), commands.put(b"app/a", b""))
        self.assertEqual((str(waiting[0]), [each.kv.key for each in stream.events]), (DENIED, [b"app/a"]))
        self.assertIn(DENIED, stream.responses[2].cancel_reason)
        self.native(account_commands.revoke_token(token_id(sha256(b"app").digest())))
        self.assertEqual([error and error.args for error in stream.ends], [(14, "etcdserver: invalid auth token")])

    def test_lock_without_reading(self) -> None:
        """A user that may use its own key, but not see the other contenders, gets neither a free lock nor a lease."""
        grants = [APP._replace(rights=("write",)), APP._replace(start=b"app/l/8")]
        self.native(account_commands.set_role("app", grants, []))
        self.use("app")
        self.call("LeaseGrant", ID=8, TTL=1000)
        state = self.replica(self.stabilize()).state()
        before = (state.revision, state.lease_count)
        for lease in (8, 0):
            self.assert_fails(7, DENIED, "Lock", name=b"app/l", lease=lease)
        self.assertEqual((state.revision, state.lease_count), before)

    def test_candidate_without_right(self) -> None:
        """A candidate that loses only the right to write stops waiting, and does not become the leader."""
        first = self.call("Campaign", name=b"app/e", value=b"root").leader
        self.use("app")
        waiting = self.begin("Campaign", name=b"app/e", value=b"app")
        self.wait(lambda: self.replica(self.node).state().count(b"app/", b"app0") == 2)
        self.run_for(0.5)
        self.native(account_commands.set_role("app", [APP._replace(rights=("read",))], []))
        self.wait(lambda: waiting)
        self.assertEqual(str(waiting[0]), DENIED)
        self.native(commands.delete(first.key))
        self.assert_fails(2, "election: no leader", "Leader", name=b"app/e")

    def test_lease_without_right(self) -> None:
        """After the right to a key is lost, its owner can neither see, renew nor revoke the lease."""
        self.use("app")
        self.call("Lock", name=b"app/lock", lease=self.call("LeaseGrant", ID=8, TTL=1000).ID)
        self.native(account_commands.set_role("app", [APP._replace(start=b"app/m")], []))
        self.assert_fails(7, DENIED, "LeaseRevoke", ID=8)
        self.assert_fails(7, DENIED, "LeaseTimeToLive", ID=8, keys=True)
        self.assertEqual(str(self.open("LeaseKeepAlive", {"ID": 8}).ends[0]), DENIED)
        self.assertEqual([*self.call("LeaseLeases").leases], [])

    def test_many_keys_of_lease(self) -> None:
        """The keys of a lease are read in steps, between which other clients are served."""
        self.patch(kv_service, "MAX_LISTED", 30)
        self.use("app")
        keys, lease = [b"app/%03d" % number for number in range(90)], self.call("LeaseGrant", TTL=1000).ID
        self.call("Txn", success=[{"request_put": {"key": key, "lease": lease}} for key in reversed(keys)])
        pauses, pause = [], EtcdCall.pause
        self.patch(EtcdCall, "pause", lambda call: pauses.append(call) or pause(call))
        self.assertEqual(([*self.call("LeaseTimeToLive", ID=lease, keys=True).keys], len(pauses)), (keys, 3))

    def test_quotas(self) -> None:
        """Quotas and rates apply. Their refusals have a text of etcd, and name them beside it."""
        self.native(account_commands.set_namespace("default", max_keys=1, max_bytes=999))
        self.assertEqual(self.call("Status").dbSizeQuota, 999)
        self.assert_fails(8, "mvcc: database space exceeded", "Put", key=b"second")
        self.native(account_commands.set_user("root", requests_per_second=2))
        refused = [self.begin("Range", key=b"k") for _ in range(10)][-1]
        self.wait(lambda: refused)
        self.assertEqual(str(refused[0]), "etcdserver: too many requests")
        self.assertEqual(refused[0].limit, "the user root is over its limit of 2 (requests_per_second)")

    def test_accounts(self) -> None:
        """An administrator sees users and roles in etcd's terms."""
        self.assertEqual((self.call("AuthStatus").enabled, self.call("Status").dbSize), (True, 7))
        self.assertEqual(self.call("UserList").users, ["app", "idle", "root"])
        self.assertEqual(self.call("RoleList").roles, ["app", "root"])
        self.assertEqual(self.call("UserGet", name="root").roles, ["root"])
        found = [(each.permType, each.key, each.range_end) for each in self.call("RoleGet", role="app").perm]
        self.assertEqual(found, [(2, b"app/", b"app0"), (1, b"drop", b"")])
        self.assert_fails(9, "user name not found", "UserGet", name="unknown")
