"""Runs Prometheus with the files in ``deploy/prometheus``, with all their durations shortened."""

import json
import re
import shutil
import subprocess
from collections.abc import Sequence
from typing import Any
from unittest import SkipTest
from urllib.parse import urlencode
from urllib.request import urlopen

from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.processes import ROOT, Node, free_port

FILES = ROOT / "deploy" / "prometheus"


class PrometheusTestCase(ClosedNodeTestCase):
    """A test with one Prometheus."""

    job = "raftkv"

    def setUp(self) -> None:
        if shutil.which("prometheus") is None:
            raise SkipTest("prometheus is not installed")
        super().setUp()
        self.address = f"127.0.0.1:{free_port()}"

    def scrape(self, nodes: Sequence[Node], *, minute_ms: int, more_rules: str = "") -> None:
        """Start Prometheus, and wait until it has scraped all nodes.

        :param minute_ms: how long a minute of the rules lasts.
        :param more_rules: appended to the file of the rules.
        """
        self.write_rules(minute_ms, more_rules)
        targets = [f"127.0.0.1:{node.http_port}" for node in nodes]
        settings = re.sub("targets: .*", f"targets: {targets}", (FILES / "prometheus.yml").read_text())
        settings = settings.replace("job_name: raftkv", f"job_name: {self.job}")
        if nodes[0].tls is not None:
            settings = re.sub(r"# (?=\w+:)", "", settings)
        self.start_prometheus(settings.replace("15s", "500ms"))
        self.wait_until(lambda: len(self.query("raftkv_ready == 1")) == len(nodes), "the first scrapes", 60)

    def write_rules(self, minute_ms: int, more_rules: str = "") -> None:
        """Write the rules with shorter minutes. Their hours and days stay."""
        rules = (FILES / "alerts.yml").read_text() + more_rules
        (self.folder / "alerts.yml").write_text(re.sub(r"\b(\d+)m\b", lambda m: f"{int(m[1]) * minute_ms}ms", rules))

    def start_prometheus(self, settings: str) -> subprocess.Popen[bytes]:
        """Start Prometheus with the text of its configuration, and wait until it answers."""
        (self.folder / "prometheus.yml").write_text(settings)
        flags = ("--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={self.address}")
        log = self.folder / "prometheus.out"
        with log.open("wb") as output:
            process = subprocess.Popen(["prometheus", *flags], cwd=self.folder, stderr=output)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        self.wait_until(lambda: "Server is ready" in log.read_text(), "Prometheus to start", 60)
        return process

    def ask(self, path: str) -> Any:
        """Return the data of a response of Prometheus' API."""
        with urlopen(f"http://{self.address}/api/v1/{path}", timeout=30) as response:
            return json.load(response)["data"]

    def samples(self, expression: str) -> list[tuple[dict[str, str], float]]:
        """Return the labels and the value of each series of a result."""
        result = self.ask("query?" + urlencode({"query": expression}))["result"]
        return [(series["metric"], float(series["value"][1])) for series in result]

    def query(self, expression: str) -> list[dict[str, str]]:
        """Return the labels of each series of a result."""
        return [labels for labels, _ in self.samples(expression)]

    def firing(self) -> set[str]:
        """Return the alerts that fire, without the prefix of their names, and check their texts."""
        alerts = [alert for alert in self.ask("alerts")["alerts"] if alert["state"] == "firing"]
        for alert in alerts:
            self.assertNotRegex(alert["annotations"]["summary"], "<|  |^ | $")  # a failed template, a missing label
        return {alert["labels"]["alertname"].removeprefix("Raftkv") for alert in alerts}
