"""The manual's advice for a write with an unknown outcome, followed through a failover of real nodes."""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from raftkv.client import OutcomeUnknown, PreconditionFailed
from raftkv.client.sync import KVClient
from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.processes import PATIENCE_SECONDS, Node

_SHORT_SECONDS = 0.2


class UnknownOutcomeTests(ClusterTestCase):
    """Beside the safe repeats, a plain increment is applied twice. That shows that the first attempts did arrive."""

    def setUp(self) -> None:
        super().setUp()
        nodes = self.make_cluster(electionTimeout=2, heartbeatInterval=0.2)
        self.first_leader = self.leader(nodes)
        self.follower, self.other = (node for node in nodes if node is not self.first_leader)
        self.revision = self.follower.set("swapped", "old").json["revision"]

    @contextmanager
    def silent_leader(self) -> Iterator[None]:
        """Suspend the leader. No election succeeds before the end of the block, however slow the machine is."""
        self.assert_same_state(self.nodes)
        self.first_leader.signal(signal.SIGSTOP)
        self.other.signal(signal.SIGSTOP)
        yield
        self.other.signal(signal.SIGCONT)

    def client(self, *nodes: Node, follow_leader: bool = True) -> KVClient:
        """Return a client that has a connection to the first of these nodes."""
        client = KVClient(*(node.url for node in nodes), follow_leader=follow_leader, timeout=PATIENCE_SECONDS)
        self.addCleanup(client.close)
        client.set("connected", "")
        return client

    def assert_versions(self, **expected: int) -> None:
        """Check how often keys were written, after the last of the abandoned writes has been applied."""
        client = self.client(self.follower, self.other)
        self.wait_until(lambda: client.get("plain") == "2", "both plain increments")
        self.assert_same_state([node for node in self.nodes if node.is_running])
        versions = {record.key: record.version for record in client.range(prefix="") if record.key in expected}
        self.assertEqual(versions, expected)

    def test_http(self) -> None:
        """A repeat with the same sequence number or condition is applied once, while the leader stays silent."""
        send = partial(partial, self.follower.request)
        sequence = {"X-Client-Id": "worker-7", "X-Request-Seq": "1"}
        numbered = send("POST", "/v1/increment", {"key": "numbered"}, headers=sequence)
        create = send("PUT", "/v1/kv/created", b"new", headers={"If-None-Match": "*"})
        swap = send("PUT", "/v1/kv/swapped", b"new", headers={"If-Match": f'"{self.revision}"'})
        plain = send("POST", "/v1/increment", {"key": "plain"})
        with self.silent_leader():
            for write in (numbered, create, swap, plain):
                self.assertRaises(TimeoutError, write, limit=_SHORT_SECONDS)
        self.wait_until(lambda: self.follower.set("elected", "").status == 200, "a new leader")
        self.assertEqual(numbered().json["value"], 1)
        self.assertIn(create().status, (200, 412))
        self.assertIn(swap().status, (200, 412))
        self.assertEqual(plain().status, 200)
        self.first_leader.kill()
        self.assert_versions(numbered=1, created=1, swapped=2)

    def test_first_call_wins(self) -> None:
        """If the abandoned call is applied first, its repeat with the same condition raises ``PreconditionFailed``."""
        client = self.client(self.follower, follow_leader=False)
        create = partial(client.set, "created", "new", if_absent=True)
        swap = partial(client.set, "swapped", "new", if_mod_revision=self.revision)
        plain = partial(client.increment, "plain")
        with self.silent_leader():
            for write in (create, swap, plain):
                self.assertRaises(OutcomeUnknown, write, timeout=_SHORT_SECONDS)
        self.wait_until(lambda: client.get("plain"), "the abandoned writes")
        self.assertRaises(PreconditionFailed, create)
        self.assertRaises(PreconditionFailed, swap)
        plain()
        self.first_leader.kill()
        self.assert_versions(created=1, swapped=2)

    def test_repeat_wins(self) -> None:
        """A read misses the calls that wait at a paused leader. With a condition or more time, each is applied once."""
        writes: list[Callable[..., object]] = [
            lambda client, **more: client.set("created", "new", if_absent=True, **more),
            lambda client, **more: client.set("swapped", "new", if_mod_revision=self.revision, **more),
            lambda client, **more: client.increment("plain", **more),
        ]
        patient = self.client(self.first_leader, self.follower, self.other)
        # With more addresses, even a short call would also try a follower.
        hasty = [self.client(self.first_leader, follow_leader=False) for _ in writes]
        with self.silent_leader():
            for write, client in zip(writes, hasty, strict=True):
                self.assertRaises(OutcomeUnknown, write, client, timeout=_SHORT_SECONDS)
        self.assertEqual(patient.increment("patient").value, 1)
        self.assertIsNone(patient.get("plain"))
        for write in writes:
            write(patient)
        self.first_leader.signal(signal.SIGCONT)
        self.assert_versions(patient=1, created=1, swapped=2)
