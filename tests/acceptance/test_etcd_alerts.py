"""An alert that was written for etcd, in a real Prometheus with the job name of ``docs/migration.md``."""

from functools import partial

from tests.functional.prometheus import PrometheusTestCase

ONLY_NODES = True

RULES = """
  - name: etcd
    rules:
      - alert: etcdNoLeader
        expr: etcd_server_has_leader{job=~".*etcd.*"} == 0
        for: 1m
        annotations: {summary: "{{ $labels.instance }} knows no leader"}
"""


class EtcdAlertTests(PrometheusTestCase):
    job = "raftkv-etcd"
    timeout = 300

    def test_no_leader(self) -> None:
        """It fires beside raftkv's own when the majority is lost, and ends with the next leader, which is counted."""
        survivor, *others = nodes = self.make_cluster()
        self.assertEqual(survivor.request("POST", "/v3/kv/put", {"key": "YQ=="}).status, 200)
        self.scrape(nodes, minute_ms=1000, more_rules=RULES)
        for name in (
            "etcd_disk_wal_fsync_duration_seconds_bucket",
            'grpc_server_handling_seconds_bucket{grpc_type="unary"}',
        ):
            self.assertTrue(self.query(f"histogram_quantile(0.99, {name}) > 0"), name)
        for node in others:
            node.kill()
        self.wait_until(lambda: {"etcdNoLeader", "NoLeader"} <= self.firing(), "the alerts", 60)
        others[0].start()
        self.wait_until(lambda: "etcdNoLeader" not in self.firing(), "its end", 60)
        self.wait_until(partial(self.query, "increase(etcd_server_leader_changes_seen_total[5m]) > 0"), "the change")
