"""The base class for tests of a cluster of real processes."""

from collections.abc import Sequence

from raftkv.client import KVClient
from tests.functional.load import Load
from tests.functional.processes import FunctionalTestCase, Node, free_port


class ClusterTestCase(FunctionalTestCase):
    """Helpers for the tests below."""

    async def verify(self, node: Node, load: Load) -> None:
        """Check that a node answers every acknowledged write with its value."""
        self.assertGreater(len(load.acknowledged), 0, self.logs())
        client = KVClient(node.url, follow_leader=False, timeout=20.0)
        try:
            records = client.range(prefix=f"{load.prefix}/")
            found = {record.key: record.text async for record in records}
        finally:
            await client.close()
        lost = [key for key, value in load.acknowledged.items() if found.get(key) != value]
        self.assertEqual(lost, [], f"{len(lost)} acknowledged writes are lost on {node.name}")

    def assert_same_state(self, nodes: Sequence[Node]) -> None:
        """Wait until all nodes have applied the same entries, and check that their states are equal."""

        def are_equal() -> list[str] | None:
            statuses = [node.status() for node in nodes]
            if not all(statuses) or len({status["applied_index"] for status in statuses}) != 1:
                return None
            return [status["digest"] for status in statuses]

        digests = self.wait_until(are_equal, "all nodes to have applied the same")
        self.assertEqual(len(set(digests)), 1, f"the states differ: {digests}")


def metrics_of(node: Node) -> str:
    """Return the Prometheus metrics of a node."""
    return node.request("GET", "/metrics").body.decode()


def move(nodes: Sequence[Node], host: str = "127.0.0.1") -> None:
    """Change every port of these nodes in all configuration files, and the host at which they reach each other."""
    peers = {node.name: f"{host}:{free_port()}" for node in nodes}
    for node in nodes:
        node.http_port = free_port()
        raft = {**node.settings["raft"], "bindAddr": peers[node.name], "peers": peers}
        node.configure(rpcAddr=f"{host}:{free_port()}", httpAddr=f"127.0.0.1:{node.http_port}", raft=raft)
