"""The labels of locks in a cluster: they never fail a lock, and a default raises only the level of a new cluster."""

from __future__ import annotations

from typing import Any

from raftkv.kvstore.feature_levels import TENANCY_LEVEL
from raftkv.membership import join_request, joined_from
from raftkv.persistence.data_directory import NEW_FILE, store_joined
from tests.support.served_cluster import ServedClusterTestCase

DEFAULT = "X-Label: web-1:42;default"
SESSION = ("X-Client-Id: c", "X-Request-Seq: 1")


class LabelTestCase(ServedClusterTestCase):
    is_closed = False

    def lock(self, name: str, *headers: str, node: Any = None, **fields: Any) -> str | None:
        """Acquire a lock, and return its label."""
        self.expect(200, f"POST /v1/locks/{name}", *headers, body={"ttl": 600, **fields}, node=node)
        return self.label(name)

    def label(self, name: str) -> str | None:
        label: str | None = self.expect(200, f"GET /v1/locks/{name}").get("label")
        return label

    def level(self) -> int:
        return max(node.replica.state().feature_level for node in self.nodes.values())

    def restart(self, name: str, level: int = TENANCY_LEVEL) -> None:
        """Start a node with a program of this level."""
        self.cluster.crash(name, power_loss=True)
        self.cluster.nodes[name].feature_level = level
        self.cluster.start(name)
        self.settle()

    def lead(self, name: str) -> None:
        if self.cluster.leader() != name:
            self.cluster.transfer_leadership(name)
        self.wait(lambda: self.cluster.leader() == name)
        self.settle()

    def settle(self) -> None:
        self.advance(1)
        self.wait_ready()
        self.leader = self.nodes[self.cluster.leader()]
        self.node = next(node for node in self.nodes.values() if node is not self.leader)

    def replace_disk(self, name: str) -> None:
        """Let a node join again without data."""
        self.cluster.crash(name, power_loss=False)
        self.advance(5)
        self.wait(self.cluster.leader)
        life, answers = self.cluster.nodes[self.cluster.leader()].life, []
        request = join_request(self.cluster.config(name), "ab" * 16, feature_level=TENANCY_LEVEL)
        life.clock.run(lambda: life.replica.calls()["join"](request).addCallback(answers.append))
        self.wait(lambda: answers)
        self.cluster.wipe(name)
        store_joined(self.cluster.nodes[name].disk, joined_from(answers[0], "ab" * 16))
        self.cluster.start(name)
        self.wait(lambda: name in self.cluster.committed_configuration().voters)
        self.settle()


class NewClusterTests(LabelTestCase):
    """All founders have this program."""

    def test_default(self) -> None:
        """The first default label raises the level, also after restarts; a lock without a label does not."""
        self.assertEqual((self.lock("plain"), self.level()), (None, 0))
        for name in [*self.nodes]:
            self.restart(name)
        self.assertEqual((self.lock("a", DEFAULT), self.level()), ("web-1:42", TENANCY_LEVEL))

    def test_disk_error(self) -> None:
        """A node stops if its disk fails while it removes the file that marks the cluster as new."""
        name = next(name for name in self.nodes if name != self.cluster.leader())
        self.cluster.nodes[name].disk.fail_next("remove", NEW_FILE)
        self.expect(200, "POST /v1/locks/a", DEFAULT, body={"ttl": 600}, node=self.leader)
        self.advance(1)
        self.assertIsNone(self.cluster.nodes[name].life)

    def test_leader_that_has_joined(self) -> None:
        """A node that joins a new cluster knows that it is new."""
        self.replace_disk("n3")
        self.lead("n3")
        self.assertEqual(self.lock("a", DEFAULT), "web-1:42")

    def test_waiting_client(self) -> None:
        """Labels of holders and waiting clients survive snapshots, restarts and changes of the leader."""
        self.lock("a", label="<b>first</b> \u00e4\n")
        waiting = self.begin("POST /v1/locks/a", "X-Label: sec%20ond", *SESSION, body={"ttl": 600, "wait": 600})
        self.wait(lambda: self.leader.replica.state().ticket_count == 2)
        for name in [*self.nodes]:
            self.expect(200, "POST /v1/snapshots?compact=true", node=self.nodes[name])
            self.restart(name)
        self.assertEqual(self.label("a"), "<b>first</b> \u00e4\n")
        self.expect(200, "DELETE /v1/locks/a")
        self.assertEqual([lock["label"] for lock in self.expect(200, "GET /v1/locks")["locks"]], ["sec ond"])
        self.assertFalse(waiting.value())

    def test_election_in_a_namespace(self) -> None:
        """A label needs no further right, adds no key, and stands beside the value of a leader."""
        self.close()
        self.control("PUT /v1/namespaces/team", {"max_keys": 1})
        ann = self.user("ann", "lock", prefix="app/", namespace="team")
        self.expect(200, "POST /ns/team/v1/locks/app/a", ann, DEFAULT)
        self.assertEqual(self.expect(200, "GET /ns/team/v1/locks/app/a", ann)["label"], "web-1:42")
        self.control("POST /ns/team/v1/elections/e", {"value": "v", "label": "me"})
        leader = self.control("GET /ns/team/v1/elections/e")["leader"]
        self.assertEqual((leader["value"], leader["label"], self.leader.replica.state().key_count), ("v", "me", 1))

    def test_invalid(self) -> None:
        """An invalid label is refused, unless it is a default."""
        self.assertEqual(self.lock("a", label="x" * 256), "x" * 256)
        self.expect(413, "POST /v1/locks/b", body={"label": "\u00e4" * 129})
        self.expect(400, "POST /v1/locks/b", body={"label": 7})
        for number, (status, label) in enumerate(((413, "x" * 257), (400, "%ff"), (400, "%"))):
            self.expect(status, "POST /v1/locks/b", f"X-Label: {label}")
            self.assertIsNone(self.lock(str(number), f"X-Label: {label};default"))

    def test_lowered(self) -> None:
        """Labels do not prevent a lower level. They are removed, and no default raises the level again."""
        self.lock("a", DEFAULT)
        self.advance(1)
        self.control("POST /v1/cluster/feature-level", {"level": 0})
        for name in [*self.nodes]:
            self.restart(name)
            self.lead(name)
            self.assertEqual((self.lock(name, DEFAULT), self.label("a"), self.level()), (None, None, 0))


class UpgradedClusterTests(LabelTestCase):
    """The node ``n3`` has an older program."""

    def setUp(self) -> None:
        super().setUp()
        self.restart("n3", TENANCY_LEVEL - 1)

    def test_half_upgraded(self) -> None:
        """Locks are acquired without their labels, whichever program leads."""
        for leader in ("n1", "n3"):
            self.lead(leader)
            for number, header in enumerate((DEFAULT, "X-Label: me")):
                self.assertIsNone(self.lock(f"{leader}{number}", header, node=self.nodes["n2"]))
        self.assertEqual(self.level(), 0)

    def test_repeated_request(self) -> None:
        """A request that is repeated on a node that ignores labels gets its first response."""
        first = self.expect(200, "POST /v1/locks/a", *SESSION, DEFAULT, node=self.nodes["n1"])
        self.assertEqual(self.expect(200, "POST /v1/locks/a", *SESSION, node=self.nodes["n3"]), first)

    def test_upgraded(self) -> None:
        """No default raises the level, also on a node that joins later. A chosen label does; then defaults count."""
        self.restart("n3")
        self.replace_disk("n2")
        for name in [*self.nodes]:
            self.lead(name)
            self.assertEqual((self.lock(name, DEFAULT), self.level()), (None, 0))
            self.assertFalse(self.cluster.nodes[name].disk.exists(NEW_FILE))
        self.assertEqual((self.lock("a", "X-Label: me"), self.lock("b", DEFAULT)), ("me", "web-1:42"))
