"""The metrics of a real node, as Prometheus reads them."""

import json
import re
import shlex
import shutil
import subprocess
from functools import partial

from prometheus_client.parser import text_string_to_metric_families

from raftkv.web.metric_descriptions import METRICS
from tests.functional.grafana_page import PAGE, filled_in, tiles
from tests.functional.manual_commands import guide
from tests.functional.processes import RAFTKV, FunctionalTestCase, environment
from tests.functional.prometheus import FILES, PrometheusTestCase

PROMTOOL = shutil.which("promtool")


class MetricsTests(FunctionalTestCase):
    """``GET /metrics``."""

    def test_metrics_are_described(self) -> None:
        """A node exports the metrics of the table, with its types and HELP texts, and promtool has no complaint."""
        archive = self.folder / "archive"
        archive.mkdir()
        node = self.make_node(archiveDir=str(archive), tls=True)
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.set("k", "v").status, 200)
        text = node.request("GET", "/metrics").body
        exported = {
            family.name + "_total" * (family.type == "counter"): (family.type, family.documentation)
            for family in text_string_to_metric_families(text.decode())
        }
        described = {name: (metric.kind, metric.help) for name, metric in METRICS.items()}
        self.assertEqual(exported, described)
        if PROMTOOL is None:
            self.skipTest("promtool is not installed")  # type: ignore[no-untyped-call]
        checked = subprocess.run([PROMTOOL, "check", "metrics"], input=text, capture_output=True, check=False)
        self.assertEqual((checked.returncode, checked.stdout + checked.stderr), (0, b""))


class PrometheusTests(PrometheusTestCase):
    """The files for Prometheus and Grafana. ``tests/acceptance/test_alerts.py`` has a fault for each alert."""

    def test_files(self) -> None:
        """The configuration and the rules pass promtool."""
        command = ["promtool", "check", "config", "--lint-fatal", str(FILES / "prometheus.yml")]
        checked = subprocess.run(command, capture_output=True, check=False)
        self.assertEqual(checked.returncode, 0, checked)

    def test_age_of_backup(self) -> None:
        """The alert begins a day after the last backup of any node, although that node has restarted since."""
        metric = 'raftkv_last_backup_timestamp_seconds{job="raftkv",instance="%s"}'
        series = [{"series": metric % "a", "values": "7200x40 0x400"}, {"series": metric % "b", "values": "0x440"}]
        firing = [{"labels": '{job="raftkv"}', "value": 1}]
        query = 'count by (job) (ALERTS{alertname="RaftkvNoBackup"})'
        checks = [
            {"expr": query, "eval_time": at, "exp_samples": samples} for at, samples in (("25h", []), ("27h", firing))
        ]
        test = {"interval": "5m", "input_series": series, "promql_expr_test": checks}
        document = {"rule_files": [str(FILES / "alerts.yml")], "evaluation_interval": "30m", "tests": [test]}
        (self.folder / "test.yml").write_text(json.dumps(document))
        done = subprocess.run(["promtool", "test", "rules", self.folder / "test.yml"], capture_output=True, check=False)
        self.assertEqual(done.returncode, 0, done)

    def test_scraped(self) -> None:
        """Each query of the Grafana dashboard has data from a closed node with TLS, whose loss makes it red."""
        node = self.closed_node(limits={"maxLeases": 1})
        self.administer("PUT", "/v1/kv/k?ttl=600", b"v")  # raises an alarm
        self.administer("PUT", "/v1/namespaces/shop", {"max_keys": 10})
        script = [f'raftkv() {{ {shlex.join(RAFTKV)} "$@"; }}', *guide("monitoring.md", "Prometheus and Grafana")]
        variables = environment({"RAFTKV_ADDRESSES": "unix:data/n1/control.sock"})
        subprocess.run(
            ["bash", "-ec", "\n".join(script)], cwd=self.folder, env=variables, capture_output=True, check=True
        )
        self.scrape([node], minute_ms=100)
        for panel in PAGE["panels"]:
            for target in panel["targets"]:
                query = filled_in(target["expr"], "raftkv", "")
                first, *_ = self.wait_until(partial(self.query, query), query)
                self.assertLessEqual(set(re.findall(r"{{(\w+)}}", target["legendFormat"])), set(first))
        node.kill()
        self.wait_until(lambda: self.firing() == {"NodeDown", "NoLeader", "NoBackup"}, "the alerts")
        shown = tiles(self.samples, "raftkv", "")
        self.assertEqual({color for tile in shown.values() for color in tile.values()}, {"red", "text"}, shown)
