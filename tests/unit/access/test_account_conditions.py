"""The field ``replaces``, with which a change of an account does not undo another one; the removal of namespaces."""

from random import Random

from raftkv.kvstore.account_commands import MAX_GRANT_BYTES, MAX_LIST_LENGTH
from tests import marks
from tests.support.served_cluster import CONTROL, HASH_SECONDS, PASSWORD, ServedClusterTestCase

ROLE, USER, NAMESPACE = "/v1/auth/roles/app", "/v1/auth/users/bob", "/v1/namespaces/shop"


def with_grant(role, prefix):
    """Return the body that adds a grant to the document of a role."""
    rights = {"grants": role["grants"], "cluster": role["cluster"]}
    return {**rights, "grants": [*role["grants"], {"prefix": prefix, "rights": ["read"]}], "replaces": rights}


class ConditionTests(ServedClusterTestCase):
    is_closed = False

    def setUp(self):
        super().setUp()
        self.role = self.control(f"PUT {ROLE}", {"cluster": ["monitor"]})
        self.bob = self.control(f"PUT {USER}", {"roles": ["admin"]})

    def simultaneous_grants(self):
        """Add a grant through each node at once, and return the statuses."""
        sent = [
            self.begin(f"PUT {ROLE}", body=with_grant(self.role, name), peer=CONTROL, node=node)
            for name, node in self.nodes.items()
        ]
        return sorted(self.finish(each).status for each in sent)

    def restart_all(self):
        for name in [*self.nodes]:
            self.cluster.crash(name, power_loss=True)
        self.cluster.start_all()
        self.wait_ready()
        self.leader = self.nodes[self.cluster.leader()]

    def test_simultaneous(self):
        """Of three changes that have read the same rights, one succeeds."""
        self.restart_all()
        self.assertEqual(self.simultaneous_grants(), [200, 409, 409])
        self.assertEqual(len(self.control(f"GET {ROLE}")["grants"]), 1)

    def test_simultaneous_additions(self):
        """Of three requests that add one name, one succeeds, and its fields stay."""
        for path in (f"{USER}2", f"{ROLE}2", NAMESPACE):
            bodies = [{"cluster": [right]} for right in ("monitor", "operate", "backup")]
            if "roles" not in path:
                bodies = [{"requests_per_second": rate} for rate in (1, 2, 3)]
            sent = [
                self.begin(f"PUT {path}", body={**body, "replaces": None}, peer=CONTROL, node=node)
                for body, node in zip(bodies, self.nodes.values(), strict=True)
            ]
            won, *lost = sorted(map(self.finish, sent), key=lambda response: response.status)
            self.assertEqual([each.status for each in (won, *lost)], [200, 409, 409])
            self.assertEqual(self.control(f"GET {path}"), won.json())
            late = self.control(f"PUT {path}", {"replaces": None}, 409)
            self.assertIn("exists; change it", late["error"]["message"])
            self.assertEqual([each.json() for each in lost], [late, late])

    def test_namespace_condition_is_not_stored(self):
        """Nodes replay the entries of a namespace that was added and changed with conditions."""
        self.expect(200, f"PUT {NAMESPACE}", body={"replaces": None}, peer=CONTROL)
        self.expect(200, f"PUT {NAMESPACE}", body={"max_keys": 7, "replaces": {}}, peer=CONTROL)
        self.restart_all()
        self.assertEqual(self.control(f"GET {NAMESPACE}")["max_keys"], 7)

    def test_namespace_with_rights(self):
        """A namespace stays while a role has rights in it, even if they are granted just before its removal."""
        self.control(f"PUT {NAMESPACE}", {})
        grant = {"namespace": "shop", "prefix": "", "rights": ["read"]}
        granted = self.begin(f"PUT {ROLE}", body={"grants": [grant]}, peer=CONTROL, node=self.leader)
        for query in ("", "?force=true"):
            refusal = self.expect(409, f"DELETE {NAMESPACE}{query}", peer=CONTROL)
            self.assertIn("first remove these rights from app", refusal["error"]["message"])
        self.assertEqual(self.finish(granted).status, 200)
        self.control(f"PUT {ROLE}", {"grants": [{**grant, "namespace": "other"}]})
        self.control(f"DELETE {NAMESPACE}")

    def test_other_values(self):
        """A condition that does not hold changes nothing."""
        for path, replaces in (
            (USER, {"roles": []}),
            (ROLE, {"cluster": []}),
            (ROLE, {"grants": [{"key": "k", "rights": ["read"]}]}),
        ):
            self.assertEqual(self.control(f"PUT {path}", {"replaces": replaces}, 409)["error"]["code"], "conflict")
        self.assertEqual(self.control(f"GET {ROLE}"), self.role)

    def test_other_fields(self):
        """A change of a user's other fields is no conflict, and stays."""
        self.control(f"PUT {USER}", {"requests_per_second": 0.5})
        changed = self.control(f"PUT {USER}", {"roles": ["app"], "replaces": {"roles": ["admin"]}})
        self.assertEqual(changed, {**self.bob, "roles": ["app"], "requests_per_second": 0.5})

    def test_removed(self):
        """A change does not bring back an account that is removed before it, or while it is on its way."""
        self.control(f"PUT {NAMESPACE}", {})
        for path in (USER, ROLE, NAMESPACE):
            removal = self.begin(f"DELETE {path}", peer=CONTROL, node=self.leader)
            change = self.begin(f"PUT {path}", body={"replaces": {}}, peer=CONTROL)
            self.assertEqual(self.finish(removal).status, 200)
            self.assertIn(self.finish(change).status, (404, 409))
            self.control(f"PUT {path}", {"replaces": {}}, 404)
            self.control(f"GET {path}", status=404)

    def test_malformed(self):
        """A malformed condition is refused."""
        for path, replaces in (
            (USER, {"roles": "admin"}),
            (USER, {"disabled": False}),
            (ROLE, []),
            (ROLE, {"grants": [7]}),
            ("/v1/namespaces/default", {"max_keys": 1}),
        ):
            self.assertIn("replaces", self.control(f"PUT {path}", {"replaces": replaces}, 400)["error"]["message"])

    def test_largest_role(self):
        """The largest role can be changed with a condition, also if its bounds are not UTF-8."""
        width = MAX_GRANT_BYTES // MAX_LIST_LENGTH // 2 - 12
        grants = [{"prefix": f"{n:0{width}}", "rights": ["read", "write", "lock"]} for n in range(MAX_LIST_LENGTH - 2)]
        role = self.control(f"PUT {ROLE}", {"grants": [*grants, {"prefix_base64": "/w8=", "rights": ["read"]}]})
        self.assertEqual(self.control(f"PUT {ROLE}", with_grant(role, "new/"))["grants"][:-1], role["grants"])

    def test_stopped_member(self):
        """A change succeeds although the leader has not heard of a member since its start."""
        for name in [*self.nodes]:
            self.cluster.crash(name, power_loss=True)
        for name in ("n1", "n2"):
            self.cluster.start(name)
        self.wait(lambda: self.nodes["n1"].replica.is_ready()[0])
        self.expect(200, f"PUT {ROLE}", body=with_grant(self.role, "a"), peer=CONTROL, node=self.nodes["n1"])

    @marks.long
    def test_faults(self):
        """While leaders crash at any step of simultaneous changes, each acknowledged grant stays."""
        random, acknowledged = Random(1), set()
        for number in range(12):
            role, sent = self.control(f"GET {ROLE}"), {}
            for name, node in self.nodes.items():
                prefix = f"{number}/{name}"
                sent[prefix] = self.begin(f"PUT {ROLE}", body=with_grant(role, prefix), peer=CONTROL, node=node)
            self.advance(random.uniform(0, 0.03))
            self.cluster.crash(crashed := self.cluster.leader(), power_loss=True)
            self.advance(3)
            self.cluster.start(crashed)
            self.wait_ready()
            self.leader = self.nodes[self.cluster.leader()]
            acknowledged |= {prefix for prefix, each in sent.items() if each.value()[9:12] == b"200"}
        self.assertGreater(len(acknowledged), 3)
        self.assertLessEqual(acknowledged, {grant["prefix"] for grant in self.control(f"GET {ROLE}")["grants"]})

    def test_lagging_node(self):
        """A node that misses a change while it hashes a password catches up before it compares."""
        self.node = next(node for node in self.nodes.values() if node is not self.leader)
        body = {"password": PASSWORD, "roles": ["admin", "app"], "replaces": {"roles": ["admin"]}}
        sent = self.begin(f"PUT {USER}", body=body, peer=CONTROL)
        self.advance(HASH_SECONDS / 2)
        self.isolate()
        changed = self.expect(200, f"PUT {USER}", body={"roles": []}, peer=CONTROL, node=self.leader)
        self.advance(HASH_SECONDS)
        self.cluster.network.heal()
        self.assertEqual(self.finish(sent).status, 409)
        self.assertEqual(self.control(f"GET {USER}"), changed)
