"""Caches and registrations of each flavour, while leaders die, and while the cluster is restored from backups."""

from typing import Any

from raftkv.client import Put
from tests import marks
from tests.functional.backup_test_case import BackupTestCase
from tests.functional.client_test_case import ClientTestCase
from tests.functional.processes import Node
from tests.unit.client.flavour_drivers import Driver


class CacheTests(ClientTestCase, BackupTestCase):
    """Each flavour has a cache, and a key that is registered."""

    def begin(self, nodes: list[Node]) -> dict[str, tuple[Driver, Any, Any]]:
        """Return a client and a cache of each flavour, and register a key with each."""
        begun = {}
        self.torn: list[str] = []
        for name, (driver, client) in self.make_clients(nodes).items():
            cache = client.cache("k/")
            cache.on_change(lambda _, cache=cache: self.check_whole(cache))
            for block in (cache, client.register(f"k/up/{name}", name, ttl=2)):
                self.addCleanup(lambda driver=driver, block=block: driver.run(self.end_of(block)))
                driver.run(getattr(block, "__aenter__", None) or block.__enter__)
            begun[name] = (driver, client, cache)
        return begun

    def end_of(self, block: Any) -> Any:
        leave = getattr(block, "__aexit__", None) or block.__exit__
        return lambda: leave(None, None, None)

    def check_whole(self, cache: Any) -> None:
        """Check that a cache shows no part of a revision."""
        now = cache.snapshot()
        if now.get("a") != now.get("b"):
            self.torn.append(f"{now.revision}: {now.get('a')} {now.get('b')}")

    def write(self, driver: Driver, client: Any, value: str) -> int:
        writes = [Put("k/a", value), Put("k/b", value), Put(f"k/{value}", "")]
        return int(driver.run(lambda: client.transaction(success=writes)).revision)

    def content(self, node: Node) -> dict[str, str]:
        found = node.request("GET", "/v1/kv?prefix=k/").json
        return {record["key"][2:]: record["value"] for record in found["kvs"]}

    def assert_current(self, begun: dict[str, tuple[Driver, Any, Any]], node: Node) -> None:
        """Wait until all caches and registrations are as they should be."""
        for name, (_, _, cache) in begun.items():

            def is_current(cache: Any = cache) -> bool:
                content = self.content(node)
                return {f"up/{flavour}" for flavour in begun} < set(content) and cache == content

            self.wait_until(is_current, f"the cache of {name}")

    def test_leader_killed(self) -> None:
        """A cache has each acknowledged write although leaders die, and shows whole revisions."""
        nodes = self.make_cluster()
        begun = self.begin(nodes)
        for number in range(30):
            leader = self.leader(nodes) if number in (10, 20) else None
            if leader is not None:
                leader.kill()
            for name, (driver, client, cache) in begun.items():
                revision = self.write(driver, client, f"{name}{number}")
                driver.run(lambda cache=cache, revision=revision: cache.wait_for(revision))
                self.assertIn(f"{name}{number}", cache)
            if leader is not None:
                leader.start()
                self.wait_ready(leader)
        self.assert_current(begun, nodes[0])
        self.assertEqual(self.torn, [])
        for name, (_, client, _) in begun.items():
            self.assertEqual(client.counters.refilled_caches, 0, name)
            self.assertGreater(client.counters.node_changes, 0, name)

    @marks.more_commands
    def test_restored(self) -> None:
        """B61: after a restore, also a second one from the same backup, a cache has the content of the new cluster."""
        (old,) = self.make_cluster(1)
        begun = self.begin([old])
        driver, client, _ = begun["Blocking"]
        self.write(driver, client, "saved")
        self.facts(self.run_command("save", "backup", "--address", old.url, "--json"))
        for number in range(5):
            self.write(driver, client, f"lost{number}")
        self.assert_current(begun, old)
        node = old
        for time in range(1, 3):
            node.kill()
            node = self.make_node(f"m{time}", httpAddr=f"127.0.0.1:{old.http_port}")
            node.http_port = old.http_port
            self.facts(self.run_command("restore", "backup", "--config", node.path.name, "--json"))
            node.start()
            self.wait_ready(node)
            for number in range(time * 5):
                self.write(driver, client, f"time{time}-{number}")
            self.assert_current(begun, node)
            content = self.content(node)
            self.assertIn("saved", content)
            self.assertFalse({"lost0", "time1-0" if time == 2 else "time2-0"} & set(content))
        self.assertEqual(self.torn, [])
        for name, (_, client, _) in begun.items():
            # If the watch reaches a restored node before that has a history id, the client learns the id during the
            # next read. Its pages could then come from both clusters, so the cache reads once more.
            self.assertIn(client.counters.refilled_caches, (2, 3, 4), name)
