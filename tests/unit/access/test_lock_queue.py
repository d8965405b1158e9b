"""A lock names its first waiters, to those who may use it."""

from raftkv.kvstore.locks import Locks, Ticket
from tests.support.served_cluster import CONTROL, ServedClusterTestCase


class WaiterTests(ServedClusterTestCase):
    def queue_up(self, path: str, *labels: str) -> None:
        """Let a client hold a lock, and others wait for it in this order."""
        self.control(f"POST {path}", {"ttl": 100, "label": "holder"})
        for label in labels:
            self.begin(f"POST {path}", body={"wait": 100, **({"label": label} if label else {})}, peer=CONTROL)
            self.advance(0.1)

    def test_order(self) -> None:
        """The first ten are listed in the order in which they get the lock, and one without a label keeps its place."""
        labels = ["z", "", *"ihgfedcba"]
        self.queue_up("/v1/locks/l", *labels)
        expected = [label or None for label in labels]
        self.assertEqual(self.control("GET /v1/locks/l").get("waiters"), expected[:10])
        self.control("DELETE /v1/locks/l?force=true")
        (lock,) = self.control("GET /v1/locks")["locks"]
        self.assertEqual(lock["label"], "z")
        self.assertEqual(lock["waiters"], expected[1:])

    def test_rights(self) -> None:
        """The labels need the right ``lock``, and are those of the reader's namespace."""
        self.control("PUT /v1/namespaces/shop", {})
        self.queue_up("/v1/locks/app/l", "of default")
        self.queue_up("/ns/shop/v1/locks/app/l", "of shop")
        ann, bob = self.user("ann", "lock", namespace="shop"), self.user("bob", "read write", namespace="shop")
        self.assertEqual(self.expect(200, "GET /ns/shop/v1/locks/app/l", ann).get("waiters"), ["of shop"])
        self.assertEqual(self.expect(200, "GET /ns/shop/v1/locks?prefix=app/", ann)["locks"][0]["waiters"], ["of shop"])
        self.expect(403, "GET /v1/locks/app/l", ann)
        self.expect(403, "GET /ns/shop/v1/locks/app/l", bob)

    def test_long_queue(self) -> None:
        """Only the listed tickets are read, however long the queue is."""
        read = []

        class Counted(Ticket):
            @property
            def label(self) -> bytes:
                read.append(self)
                return b"web"

        locks = Locks()
        for number in range(1, 1000):
            locks.add(number, Counted(b"l", 0, 0, 1, 0, b"", b""))
        read.clear()
        self.assertEqual(locks.waiter_labels(b"l", 10), [b"web"] * 10)
        self.assertEqual(len(read), 10)
