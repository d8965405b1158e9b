"""Users of etcd's API with an ``etcd_namespace``, over gRPC and the JSON gateway."""

from dataclasses import replace
from pathlib import Path

from raftkv.kvstore import Store, account_commands, commands
from raftkv.offline.accounts_file import initial_commands
from tests import marks
from tests.support.served_cluster import CONTROL, PASSWORD, REMOTE, bearer
from tests.unit.etcd.etcd_model import BY_NAME
from tests.unit.etcd.simulated_etcd import ALL_KEYS
from tests.unit.etcd.tenant_test_case import LEASES, GatewayCall, GrpcCall, TenantTestCase

TIER = marks.long

DENIED = "7 permission denied"
MOVED = "9 the etcd_namespace of the user has changed"


def requests_of(revision, candidates):
    """Return the requests of each method that a tenant may call, for the leases and candidates of all tenants."""
    leases, page = LEASES.values(), {"key": b"k", "range_end": b"l", "limit": 2, "revision": revision}
    pages = [page, {**page, "key": b"k1\0"}, *[ALL_KEYS] * 3]  # the second has a remembered count, the last is cached
    stored_keys = [{"key": b"\xff\0\0\0%ck0" % number, "range_end": end} for number in (1, 2) for end in (b"", b"\0")]
    ranges = [*pages, {"key": b"k0"}, {**ALL_KEYS, "count_only": True}, {**ALL_KEYS, "sort_target": 4}, *stored_keys]
    reads, put = [{"request_range": each} for each in pages], {"request_put": {"key": b"k4", "value": b"swapped"}}
    return {
        "Watch": [
            {"create_request": {**each, "start_revision": 1, "prev_kv": True}} for each in (ALL_KEYS, *stored_keys)
        ],
        "Observe": [{"name": b"election"}],
        "Range": ranges,
        "RangeStream": ranges,
        "Status": [{}],
        "Leader": [{"name": b"election"}],
        "Proclaim": [{"leader": each, "value": b"new"} for each in candidates],
        "Resign": [{"leader": each} for each in candidates],
        "Campaign": [{"name": b"election", "lease": each} for each in leases],
        "Lock": [{"name": b"lock", "lease": each} for each in leases],
        "Unlock": [{"key": b"lock/%x" % each} for each in leases],
        "LeaseTimeToLive": [{"ID": each, "keys": True} for each in leases],
        "LeaseKeepAlive": [{"ID": each} for each in leases],
        "LeaseLeases": [{}],
        "Put": [{"key": b"k1", "prev_kv": True}, *({"key": b"k2", "lease": each} for each in leases)],
        "Txn": [
            {"success": reads},
            {
                "compare": [{"key": b"k4", "target": 2}],
                "success": [put],
                "failure": [{"request_range": {"key": b"k4"}}],
            },
            {"success": [put, {"request_txn": {"success": reads}}]},
        ],
        "LeaseRevoke": [{"ID": each} for each in leases],
        "DeleteRange": [{**each, "prev_kv": True} for each in (*stored_keys, {"key": b"k3"}, ALL_KEYS)],
        "LeaseGrant": [{"TTL": 1000}],
        "UserGet": [{"name": each} for each in LEASES],
        "RoleGet": [{"role": each} for each in LEASES],
        "Authenticate": [{"name": "b", "password": "wrong"}],
        **{name: [{}] for name in ("MemberList", "Alarm", "Check")},
    }


def without_shared(value):
    """Return responses without revisions, positions in the log, remaining times and random ids."""
    if isinstance(value, list):
        return [*map(without_shared, value)]
    if not isinstance(value, dict):
        return value
    shared = {"header", "create_revision", "mod_revision", "rev", "raftIndex", "raftAppliedIndex"}
    shared |= {"TTL"} if "grantedTTL" in value else {"ID"} if len(value.get("ID", "")) > 2 else set()
    return {name: without_shared(each) for name, each in value.items() if name not in shared}


class SeparationTests(TenantTestCase):
    size = 1

    def responses(self, *users):
        """Give users equal keys with different values and counts, and let them send equal requests in turn."""
        candidates, calls = {name: {"key": b"election/%x" % lease, "rev": 1} for name, lease in LEASES.items()}, {}
        for user in users:
            lease, value = LEASES[user], user.encode() * 5
            self.call(user, "LeaseGrant", ID=lease, TTL=1000)
            for number in range(2 + lease // 5):
                self.call(user, "Put", key=b"k%d" % number, value=value, lease=0 if number else lease)
            elected = self.call(user, "Campaign", name=b"election", lease=lease, value=value)
            candidates[user]["rev"] = int(elected["leader"]["rev"])
        allowed = requests_of(self.leader.replica.revision(), candidates.values())
        for method in sorted(BY_NAME.keys() - allowed.keys()):
            self.assertEqual(self.call(users[0], method), DENIED, f"{method} needs an entry in requests_of")
        for method, requests in allowed.items():
            for number, request in enumerate(requests):
                for user in users:
                    others = sorted(LEASES.keys() - {user})
                    before = [*map(self.stored, others)]
                    call = calls[user, method, number] = self.start(user, method, **request)
                    self.wait(lambda call=call: call.outcomes)
                    self.advance(0.01)
                    self.assertEqual([*map(self.stored, others)], before, (user, method, request))
        return {name: without_shared(call.outcomes) for name, call in calls.items()}

    def test_every_method(self):
        """Beside other tenants, each call has the responses that it has in a cluster without their data."""
        shared = self.responses(*LEASES)
        self.assertEqual([shared[user, "Range", 1][0]["count"] for user in LEASES], ["2", "4", "6"])
        for user in LEASES:
            self.setUp()
            for name, alone in self.responses(user).items():
                self.assertEqual(shared[name], alone, name)


class GatewaySeparationTests(SeparationTests):
    transport = GatewayCall


class CallTests(TenantTestCase):
    """The calls go to a follower."""

    def test_credentials(self):
        """The field applies to tokens, passwords and certificates, but not to raftkv's own API."""
        self.change("a", certificates=["cn:job"])
        self.tokens["login"] = self.call("", "Authenticate", name="a", password=PASSWORD)["token"]
        self.call("a", "Put", key=b"token")
        self.call("login", "Put", key=b"password")
        self.call("", "Put", key=b"certificate", peer=replace(REMOTE, user_names=("cn:job",)))
        self.assertEqual([*self.stored("a")[0]], [b"certificate", b"password", b"token"])
        self.expect(403, "GET /v1/kv/token", bearer(self.tokens["a"]))
        self.expect(200, "GET /ns/a/v1/kv/token", bearer(self.tokens["a"]))

    def test_no_right(self):
        """The field grants no right."""
        self.change("a", etcd_namespace="b")
        self.advance(0.1)
        for method in ("Put", "Range"):
            self.assertEqual(self.call("a", method, key=b"k"), DENIED)
        self.call("b", "Put", key=b"key", value=b"value")
        self.assertEqual([self.call(user, "Status")["dbSize"] for user in "ab"], ["1", "8"])

    def test_quota(self):
        """A full quota is etcd's lack of space, for that tenant alone and until it deletes keys."""
        self.control("PUT /v1/namespaces/a", {"max_bytes": 100})
        outcomes = [self.call(user, "Put", key=key, value=bytes(60)) for user in "ab" for key in (b"1", b"2")]
        self.assertEqual(without_shared(outcomes), [{}, "8 mvcc: database space exceeded", {}, {}])
        sizes = [(each["dbSize"], each.get("dbSizeQuota")) for each in (self.call(user, "Status") for user in "ab")]
        self.assertEqual(sizes, [("61", "100"), ("122", None)])
        self.call("a", "DeleteRange", key=b"1")
        self.assertIn("header", self.call("a", "Put", key=b"2", value=bytes(60)))

    def test_missing_namespace(self):
        """After the removal of its namespace, a user with all rights gets errors until it is created again."""
        self.change("a", roles=["all"])
        self.control("DELETE /v1/auth/roles/a")
        watch = self.start("a", "Watch", create_request=ALL_KEYS)
        self.advance(0.1)
        self.control("DELETE /v1/namespaces/a")
        self.advance(0.1)
        outcomes = [self.call("a", method, key=b"k") for method in ("Put", "Range", "DeleteRange") * 2]
        outcomes += [self.call("a", method) for method in ("LeaseTimeToLive", "LeaseGrant", "Status", "Txn")]
        self.assertEqual({*outcomes, watch.outcomes[-1]}, {"2 there is no namespace 'a'"})
        self.control("PUT /v1/namespaces/a", {})
        self.call("a", "Put", key=b"k")
        self.assertEqual(([*self.stored("a")[0]], self.stored("default")), ([b"k"], ({}, [])))

    def test_change_ends_streams(self):
        """A change ends the streams and waits of that user, although it keeps its rights. Other changes do not."""
        self.change("a", roles=["all"])
        self.call("a", "LeaseGrant", ID=7, TTL=1000)
        self.call("a", "Lock", name=b"lock", lease=7)
        other = self.start("b", "Watch", create_request=ALL_KEYS)
        calls = [
            self.start("a", "Watch", create_request=ALL_KEYS),
            self.start("a", "Observe", name=b"election"),
            self.start("a", "Lock", name=b"lock"),
            GrpcCall(self, BY_NAME["LeaseKeepAlive"], {"ID": 7}, self.tokens["a"], REMOTE),
        ]
        for fields, ends in (({"requests_per_second": 1000}, []), ({"etcd_namespace": None}, [MOVED] * 4)):
            self.advance(0.2)
            self.change("a", **fields)
            self.advance(0.2)
            self.assertEqual([each for call in calls for each in call.outcomes if type(each) is str], ends)
        self.assertEqual((len(other.outcomes), [*self.stored("a")[0]]), (1, [b"lock/7"]))

    def test_follower_behind(self):
        """A follower that has not applied a change serves no call in the former namespace."""
        self.change("default", roles=["all"])
        for namespace in ("a", "b", None):
            self.call("default", "Range", key=b"k")
            self.isolate()
            self.change("default", etcd_namespace=namespace)
            self.cluster.network.heal()
            calls = [self.start("default", method, key=b"k") for method in ("Put", "DeleteRange", "Range")]
            self.advance(1)
            self.assertEqual([each.outcomes for each in calls], [[MOVED]] * 3)
        self.assertEqual(len(self.leader.replica.state()), 0)

    def test_restart(self):
        """A node whose snapshot has a user's former namespace serves its first call in the present one."""
        name = self.node.config.node_id
        self.expect(200, "POST /v1/snapshots", peer=CONTROL)
        self.change("a", roles=["b"], etcd_namespace="b")
        self.advance(0.5)
        self.cluster.crash(name, power_loss=True)
        self.isolate()
        self.cluster.start(name)
        self.node = self.nodes[name]
        self.wait(lambda: self.node.authorizer.has_users)
        self.cluster.network.heal()
        self.assertIn("header", self.call("a", "Put", key=b"k"))

    def test_permissions(self):
        """The permissions of etcd's roles are those in the caller's namespace."""
        self.change("a", roles=["admin"])
        self.call("a", "RoleGrantPermission", name="b", perm={"key": b"k"})
        self.assertEqual([each["namespace"] for each in self.control("GET /v1/auth/roles/b")["grants"]], ["b", "a"])
        self.assertEqual([self.call(user, "RoleGet", role="b")["perm"][0]["key"] for user in "ab"], ["aw==", "AA=="])
        self.call("a", "RoleRevokePermission", role="b", key=b"k")
        self.assertNotIn("perm", self.call("a", "RoleGet", role="b"))


class GatewayCallTests(CallTests):
    transport = GatewayCall


class FieldTests(TenantTestCase):
    size = 1

    def test_stays_closed(self):
        """While a user has the field, nothing opens the cluster."""
        self.change("a", roles=["admin"])
        self.assertIn("first remove the etcd_namespace of a, b", self.call("a", "AuthDisable"))
        self.control("POST /v1/auth/open", status=409)
        self.change("anonymous", 409, roles=["all"])
        self.control("DELETE /v1/auth/users/a")
        self.change("b", etcd_namespace="default")
        self.control("POST /v1/auth/open")

        self.assertIn("first close", self.change("b", 409, etcd_namespace="b")["error"]["message"])
        self.change("b", **self.control("GET /v1/auth/users/b"))
        results = []
        self.leader.replica.write([account_commands.set_user("b", etcd_namespace="b")], results.extend)
        self.wait(lambda: results)
        self.assertEqual(results[0][0], commands.ACCOUNT_CONFLICT)

    def test_documents(self):
        """A document can be written back, an omitted field is kept, and invalid values change nothing."""
        for user in self.control("GET /v1/auth/users")["users"]:
            self.assertEqual(self.change(user["name"], **user), user)
        for value in ("", "A", "*", 1, False, ["a"], {}):
            self.assertIn("etcd_namespace: expected", self.change("a", 400, etcd_namespace=value)["error"]["message"])
        self.change("a", 409, etcd_namespace="missing")
        self.change("anonymous", 400, etcd_namespace="a")
        self.assertEqual([self.change(user, disabled=True)["etcd_namespace"] for user in LEASES], ["a", "b", None])

    def test_initial_accounts(self):
        """A file of accounts can have tenants, also before its administrator."""
        path, store = Path(self.mktemp()), Store()
        path.write_text("users: {app: {etcd_namespace: 2024}, root: {roles: [admin]}}\nnamespaces: {2024: {}}")
        store.apply(1, commands.pack_batch(0, 0, [commands.set_feature_level(6), *initial_commands(path)]))
        self.assertEqual(store.accounts.etcd_namespace(store.accounts.user("app").number), "2024")
