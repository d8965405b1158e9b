"""A restored cluster has all features, without any step of an operator."""

from concurrent.futures import ThreadPoolExecutor

from tests.functional.commands import CommandTestCase, run_here

BOB = "/v1/auth/users/bob"


class RestoredTests(CommandTestCase):
    """One node, from a backup with a role and a large value."""

    timeout = 300

    def setUp(self):
        super().setUp()
        self.start_node()
        (original,) = self.nodes
        self.assertEqual(original.control("PUT", "/v1/auth/roles/app", {}).status, 200)
        self.assertEqual(original.set("config", "v" * 15_000).status, 200)
        self.call(f"snapshot save {self.folder}/backup")
        original.stop()
        self.node = self.make_node("m1", limits={"maxMemoryBytes": "160MiB"})
        done = run_here(self.folder, "snapshot", "restore", "backup", "--config", self.node.path.name)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.node.start()
        self.wait_ready(self.node)

    def test_simultaneous_changes(self):
        """Of two changes that have read the same roles, one fails. So a removed role does not come back."""
        self.node.control("PUT", "/v1/auth/users/root", {"roles": ["admin"]})
        token = self.node.control("POST", "/v1/auth/tokens", {"user": "root"}).json["token"]
        self.node.headers = {"Authorization": f"Bearer {token}"}

        def change(roles):
            return self.node.request("PUT", BOB, {"roles": roles, "replaces": {"roles": ["admin"]}}).status

        with ThreadPoolExecutor(2) as threads:
            for _ in range(40):
                self.assertEqual(self.node.request("PUT", BOB, {"roles": ["admin"]}).status, 200)
                self.assertCountEqual(threads.map(change, ([], ["admin", "app"])), [200, 409])

    def test_large_answers(self):
        """Old answers are forgotten before they fill the memory, so no write is refused."""
        reading = {"success": [{"op": "get", "key": "config"}, {"op": "delete", "key": "job"}]}
        for number in range(5000):
            headers = {"X-Client-Id": f"client-{number % 20}", "X-Request-Seq": str(number // 20)}
            self.assertEqual(self.node.request("POST", "/v1/txn", reading, headers=headers).status, 200, number)

    def test_default_label(self):
        """A lock has the label that its client adds by default."""
        request, headers = ("POST", "/v1/locks/job", {"ttl": 600}), {"X-Label": "web-1:42;default"}
        self.wait_until(lambda: self.node.request(*request, headers=headers).status == 200, "the first lock")
        self.assertEqual(self.node.request("GET", "/v1/locks/job").json.get("label"), "web-1:42")
