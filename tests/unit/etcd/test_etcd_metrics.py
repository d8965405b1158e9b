"""The metrics with etcd's names."""

from prometheus_client import generate_latest

from raftkv.web.prometheus_metrics import RequestMetrics, make_registry
from tests.support.served_cluster import ServedClusterTestCase


class MetricTests(ServedClusterTestCase):
    is_closed = False

    def value(self, series: str) -> float:
        return float(dict(line.rsplit(" ", 1) for line in self.ask("GET /metrics").body.decode().splitlines())[series])

    def test_leader(self) -> None:
        """A new leader counts once, and its loss does not count."""
        changes = "etcd_server_leader_changes_seen_total"
        before = self.value(changes)
        self.control("POST /v1/cluster/transfer-leadership", {"to": self.node.replica.status()["node_id"]})
        self.advance(1)
        self.assertEqual((self.value("etcd_server_has_leader"), self.value(changes)), (1, before + 1))
        self.isolate()
        self.advance(10)
        self.assertEqual((self.value("etcd_server_has_leader"), self.value(changes)), (0, before + 1))

    def test_calls(self) -> None:
        """Successful and failed calls are measured with etcd's labels."""
        for key, status in (("YQ==", 200), ("", 400)):
            self.expect(status, "POST /v3/kv/put", body={"key": key})
        labels = '{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}'
        self.assertEqual(self.value(f"grpc_server_handling_seconds_count{labels}"), 2)

    def test_without_api(self) -> None:
        """A node without etcd's API has none of them."""
        registry = make_registry(self.node.replica, RequestMetrics(), has_etcd_api=False)
        self.assertNotRegex(generate_latest(registry), rb"etcd_|grpc_")
