"""Real nodes go through a table of incidents, while one Prometheus scrapes them with four kinds of labels.

``test_alerts.py`` has a fault for each rule, with static targets. This is about labels and the Grafana page.
"""

import json
import re
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlencode

from tests.functional.commands import run_here
from tests.functional.grafana_page import PAGE, filled_in, tiles
from tests.functional.processes import STEADY, Node
from tests.functional.prometheus import PrometheusTestCase

#: How long a minute of the rules lasts. A restart is not shortened, so it needs longer minutes on a busy machine.
RESTART_MINUTE_MS, MINUTE_MS = 20_000, 1500

# The labels job and namespace of the cluster that has the incidents.
STATIC, DISCOVERED = ("raftkv", ""), ("raftkv-discovered", "")
POD_MONITOR, SERVICE_MONITOR = ("prod/raftkv", "prod"), ("raftkv-peers", "prod")
PROD = (STATIC, DISCOVERED, POD_MONITOR, SERVICE_MONITOR)
# Those of a cluster of one that stays healthy.
STAGING = (("staging/raftkv", "staging"), ("raftkv-peers", "staging"))
#: A job for mistakes, which has no targets at first.
MISTAKEN = ("store", "")

HEALTHY: Mapping[str, Mapping[str, str]] = {
    "Leader": {"n1": "green"},
    "Nodes": {"n1 ready": "green", "n2 ready": "green", "n3 ready": "green"},
    "Alarms": {"none": "green"},
    "Full quotas": {"none": "green"},
    "Age of the last backup": {"N": "text"},
    "Keys": {"N": "text"},
}
ONE_DOWN = {
    "Nodes": {"n1 ready": "green", "n2 ready": "green", "n3 down": "red"},
    "Alarms": {"member_silent": "orange"},
}
ALL_DOWN = {
    "Leader": {"none": "red"},
    "Nodes": {"n1 down": "red", "n2 down": "red", "n3 down": "red"},
    "Alarms": {"no data": "red"},
    "Full quotas": {"no data": "red"},
    "Keys": {"No data": "text"},
}


@dataclass(frozen=True)
class Incident:
    """A change, and the state that follows.

    :ivar alerts: all of each job of prod, each with the node that it names.
    :ivar tiles: those that differ from ``HEALTHY``.
    :ivar static_alerts: those of the static job if they differ, since its targets never disappear.
    """

    name: str
    cause: Callable[[IncidentTests], object]
    alerts: Sequence[str] = ()
    tiles: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    static_alerts: Sequence[str] = ()


INCIDENTS = (
    Incident(
        "no backup",
        lambda test: None,
        alerts=["NoBackup"],
        tiles={"Age of the last backup": {"none": "red"}},
    ),
    Incident(
        "a backup fails, and a quota is nearly full",
        lambda test: (test.back_up("missing/backups"), test.fill_shop(19)),
        alerts=["NoBackup", "BackupFailed n1", "QuotaNearlyFull"],
        tiles={"Age of the last backup": {"failed": "red"}, "Full quotas": {"shop: keys": "orange"}},
    ),
    Incident(
        "a backup is saved, and the quota is full",
        lambda test: (test.back_up("backups"), test.fill_shop(20)),
        alerts=["QuotaNearlyFull"],
        tiles={"Full quotas": {"shop: keys": "red"}},
    ),
    Incident(
        "the quota is raised, and the memory is full",
        lambda test: (test.administer("PUT", "/v1/namespaces/shop", {"max_keys": 99}), test.limit_memory("16MiB")),
        alerts=["WritesRefused", *(f"Alarm n{number}" for number in (1, 2, 3) for _ in ("nearly full", "full"))],
        tiles={"Alarms": {"cluster_full": "red", "memory_full": "orange", "memory_nearly_full": "orange"}},
    ),
    Incident("memory is added", lambda test: test.limit_memory(0)),
    Incident(
        "a follower dies",  # the leader's alarm takes a real minute
        lambda test: test.prod["n3"].kill(),
        alerts=["NodeDown n3"],
        tiles=ONE_DOWN,
    ),
    Incident(
        "its target disappears",
        lambda test: test.discover("n1", "n2"),
        alerts=["Alarm n1"],
        static_alerts=["NodeDown n3"],
        tiles=ONE_DOWN,
    ),
    Incident(
        "the majority is lost",
        lambda test: (test.prod["n2"].kill(), test.discover("n1", "n2", "n3")),
        alerts=["NoLeader", "NodeDown n2", "NodeDown n3"],
        tiles={"Leader": {"none": "red"}, "Nodes": {"n1 not ready": "red", "n2 down": "red", "n3 down": "red"}},
    ),
    Incident(
        "the last node dies",
        lambda test: test.prod["n1"].kill(),
        alerts=["NoLeader", "NodeDown n1", "NodeDown n2", "NodeDown n3"],
        tiles=ALL_DOWN,
    ),
    Incident(
        "all targets disappear",
        lambda test: test.discover(),
        alerts=["NoLeader"],
        static_alerts=["NoLeader", "NodeDown n1", "NodeDown n2", "NodeDown n3"],
        tiles=ALL_DOWN,
    ),
)


class IncidentTests(PrometheusTestCase):
    """The clusters prod and staging, and an application whose job is named like theirs."""

    timeout = 1200

    def test_incidents(self) -> None:
        """A rolling restart fires nothing. Each incident gives its alerts and tiles, and only for its own cluster."""
        self.start()
        self.restart_in_turn()
        self.write_rules(MINUTE_MS)
        self.prometheus.send_signal(signal.SIGHUP)
        self.mix_clusters()
        for incident in INCIDENTS:
            incident.cause(self)
            self.expect(incident)
        self.assertEqual(self.choices("job"), {job for job, _ in (*PROD, *STAGING, MISTAKEN)})
        self.assertEqual(self.choices("namespace", "raftkv-peers"), {"prod", "staging"})
        self.assertEqual(self.choices("namespace", "raftkv"), set())
        self.assertNotIn("green", json.dumps(tiles(self.samples, "unknown", "")))

    def start(self) -> None:
        """Start both clusters and Prometheus. Only staging has a backup, and only prod a quota."""
        self.prod = {node.name: node for node in self.make_cluster(**STEADY)}
        self.staging = self.make_node("s1")
        self.staging.start()
        self.wait_ready(self.staging)
        self.staging.request("GET", "/v1/snapshots/latest")
        self.administer("PUT", "/v1/namespaces/shop", {"max_keys": 20})
        self.restarts = dict.fromkeys((*self.prod, "s1"), 0)
        self.mistaken: list[Node] = []
        self.discover(*self.prod)
        static = {"job_name": "raftkv", "static_configs": [self.target(node, *STATIC) for node in self.prod.values()]}
        found = {"job_name": "found", "file_sd_configs": [{"files": ["targets.json"]}]}
        intervals = {"scrape_interval": "1s", "evaluation_interval": "500ms"}
        self.write_rules(RESTART_MINUTE_MS)
        settings = {"global": intervals, "rule_files": ["alerts.yml"], "scrape_configs": [static, found]}
        self.prometheus = self.start_prometheus(json.dumps(settings))

    def target(self, node: Node, job: str, namespace: str) -> dict[str, Any]:
        """Return a node as a target. The operator names a pod by its address, which changes with each restart."""
        labels = {"job": job, "instance": node.name}
        if namespace:
            labels |= {"namespace": namespace, "pod": node.name, "container": "raftkv", "endpoint": "http"}
            labels["instance"] = f"address-{self.restarts[node.name]}-of-{node.name}"
        if (job, namespace) == SERVICE_MONITOR:
            labels["service"] = job
        return {"targets": [f"127.0.0.1:{node.http_port}"], "labels": labels}

    def discover(self, *names: str) -> None:
        """Let Prometheus discover these nodes of prod, and all other targets."""
        targets = [self.target(self.prod[name], *view) for name in names for view in PROD if view != STATIC]
        targets += [self.target(self.staging, *view) for view in STAGING]
        targets += [self.target(node, *MISTAKEN) for node in self.mistaken]
        # Prometheus itself is the application.
        targets.append({"targets": [self.address], "labels": {"job": "prod/raftkv-app", "namespace": "prod"}})
        (self.folder / "targets.new").write_text(json.dumps(targets))
        (self.folder / "targets.new").rename(self.folder / "targets.json")

    def restart_in_turn(self) -> None:
        """Restart each node, so that all jobs see it down, and check that no alert has fired."""
        self.wait_for_series("raftkv_ready == 1", 3 * len(PROD) + len(STAGING))
        for name, node in self.prod.items():
            node.stop()
            self.wait_for_series(f'up{{instance=~".*{name}"}} == 0', len(PROD))
            node.start()
            self.restarts[name] += 1
            self.discover(*self.prod)
            self.wait_ready(*self.prod.values())
            self.wait_for_series(f'raftkv_ready{{instance=~"(address-1-of-)?{name}"}} == 1', len(PROD))
        # The missing backup is the first incident.
        self.assertEqual(self.query('count_over_time(ALERTS{alertstate="firing",alertname!="RaftkvNoBackup"}[1h])'), [])

    def prefer_n1(self) -> None:
        """Ask for n1 as the leader if another node leads, as after a full memory, or a stall of the machine."""
        status = self.prod["n1"].status()
        if status and status["leader"] not in (None, "n1"):
            self.prod["n1"].control("POST", "/v1/cluster/transfer-leadership", {"to": "n1"})

    def wait_for_series(self, query: str, count: int) -> None:
        """Wait until a query has a number of series."""
        self.wait_until(lambda: len(self.query(query)) == count, f"{count} series of {query}")

    def mix_clusters(self) -> None:
        """Put both clusters into a job with another name until it has both warnings. Then leave staging in it."""
        self.mistaken = [self.prod["n1"], self.staging]
        self.discover(*self.prod)
        alerts = {"MixedClusters", "UnmatchedJob"}
        self.wait_until(lambda: alerts <= self.firing(), "both warnings")
        self.mistaken = [self.staging]
        self.discover(*self.prod)

    def back_up(self, folder: str) -> None:
        """Run the job that saves a backup from n1."""
        run_here(self.folder, "snapshot", "rotate", "--leave-free=0", "-a", self.prod["n1"].url, folder)

    def fill_shop(self, count: int) -> None:
        """Let the namespace with the quota have a number of keys."""
        for number in range(count):
            self.administer("PUT", f"/ns/shop/v1/kv/{number}", b"v")

    def limit_memory(self, limit: str | int) -> None:
        """Give each node of prod another limit."""
        for node in self.prod.values():
            node.configure(limits={"maxMemoryBytes": limit})
            node.signal(signal.SIGHUP)

    def expect(self, incident: Incident) -> None:
        """Wait until all jobs have the alerts and tiles of an incident, and no other alert is pending."""
        alerts = {view: sorted(incident.alerts) for view in PROD} | {MISTAKEN: ["UnmatchedJob"]}
        alerts[STATIC] = sorted(incident.static_alerts or incident.alerts)
        shown = {view: {**HEALTHY, **incident.tiles} for view in PROD}
        shown |= {view: {**HEALTHY, "Leader": {"s1": "green"}, "Nodes": {"s1 ready": "green"}} for view in STAGING}
        give_up = time.monotonic() + 180
        while True:
            self.prefer_n1()
            try:
                self.assertEqual(self.alerts(), {view: names for view, names in alerts.items() if names})
                for view, expected in shown.items():
                    self.assertEqual(tiles(self.samples, *view), expected, view)
                return
            except self.failureException as difference:
                if time.monotonic() > give_up:
                    self.fail(f"{incident.name}: {difference}")
                time.sleep(0.5)

    def alerts(self) -> dict[tuple[str, str], list[str]]:
        """Return the alerts by job and Kubernetes namespace, and check their texts."""
        found: dict[tuple[str, str], list[str]] = {}
        for alert in self.ask("alerts")["alerts"]:
            labels, summary = alert["labels"], alert["annotations"]["summary"]
            self.assertNotRegex(summary, "<|  |^ | $")
            name = labels["alertname"].removeprefix("Raftkv")
            self.assertEqual(labels["severity"], "critical" if name in ("NoLeader", "WritesRefused") else "warning")
            if name == "QuotaNearlyFull":
                self.assertRegex(summary, r"^The namespace shop of \S+ uses \d+% of its quota of keys$")
                if "exported_namespace" not in labels:
                    del labels["namespace"]  # it is the quota's
            words = name, labels.get("pod") or labels.get("instance"), alert["state"] == "pending" and "(pending)"
            found.setdefault((labels["job"], labels.get("namespace", "")), []).append(" ".join(filter(None, words)))
        return {view: sorted(names) for view, names in found.items()}

    def choices(self, name: str, job: str = "") -> set[str]:
        """Return the values that a variable of the page offers."""
        [query] = (variable["query"] for variable in PAGE["templating"]["list"] if variable["name"] == name)
        [(selector, label)] = re.findall(r"^label_values\((.*), (\w+)\)$", filled_in(query, job, ""))
        return set(self.ask(f"label/{label}/values?" + urlencode({"match[]": selector})))
