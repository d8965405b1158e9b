"""The labels of locks in a cluster."""

from typing import Any

from tests import marks
from tests.support.served_cluster import ServedClusterTestCase

DEFAULT = "X-Label: web-1:42;default"
SESSION = ("X-Client-Id: c", "X-Request-Seq: 1")


@marks.long
class LabelTests(ServedClusterTestCase):
    is_closed = False

    def lock(self, name: str, *headers: str, node: Any = None, **fields: Any) -> str | None:
        """Acquire a lock, and return its label."""
        self.expect(200, f"POST /v1/locks/{name}", *headers, body={"ttl": 600, **fields}, node=node)
        return self.label(name)

    def label(self, name: str) -> str | None:
        label: str | None = self.expect(200, f"GET /v1/locks/{name}").get("label")
        return label

    def restart(self, name: str) -> None:
        self.cluster.crash(name, power_loss=True)
        self.cluster.start(name)
        self.settle()

    def settle(self) -> None:
        self.advance(1)
        self.wait_ready()
        self.leader = self.nodes[self.cluster.leader()]
        self.node = next(node for node in self.nodes.values() if node is not self.leader)

    def test_default(self) -> None:
        """A lock has the label that its client adds by default."""
        self.assertIsNone(self.lock("plain"))
        self.assertEqual(self.lock("a", DEFAULT), "web-1:42")

    def test_repeated_request(self) -> None:
        """A request that is repeated without its label gets its first response."""
        first = self.expect(200, "POST /v1/locks/a", *SESSION, DEFAULT)
        self.assertEqual(self.expect(200, "POST /v1/locks/a", *SESSION), first)

    def test_waiting_client(self) -> None:
        """Labels of holders and waiting clients survive snapshots, restarts and changes of the leader."""
        self.lock("a", label="<b>first</b> \u00e4\n")
        waiting = self.begin("POST /v1/locks/a", "X-Label: sec%20ond", *SESSION, body={"ttl": 600, "wait": 600})
        self.wait(lambda: self.leader.replica.state().ticket_count == 2)
        for name in [*self.nodes]:
            self.expect(200, "POST /v1/snapshots?compact=true", node=self.nodes[name])
            self.restart(name)
        self.assertEqual(self.label("a"), "<b>first</b> \u00e4\n")
        self.expect(200, "DELETE /v1/locks/a?force=true")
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
