"""The patterns of routes in the files for Prometheus and Grafana cover all protocols."""

import re
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
OF_KEYS = ["/v1/kv/{key}", "/v3/kv/put", "/v3beta/kv/txn", "/etcdserverpb.KV/Range"]
PROBES = ["/health", "/health/ready", "/livez", "/readyz", "/grpc.health.v1.Health/Check"]


class MonitoredRoutesTests(SynchronousTestCase):
    def test_patterns(self) -> None:
        """Response times and failures include the calls for keys, and no health checks."""
        text = (DEPLOY / "grafana" / "raftkv.json").read_text() + (DEPLOY / "prometheus" / "alerts.yml").read_text()
        # The exception for the deadlines of waiting calls is the subject of test_alert_rules.py.
        patterns = re.findall(r'(?<!status="504", )route([=!])~"(.*?)"', text.replace("\\", ""))
        self.assertEqual({operator for operator, _ in patterns}, {"=", "!"})
        for operator, pattern in patterns:
            matched = [route for route in OF_KEYS + PROBES if re.fullmatch(pattern, route)]
            self.assertEqual(matched, OF_KEYS if operator == "=" else PROBES, pattern)
