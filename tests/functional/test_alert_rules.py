"""The alert rules on given series, evaluated by promtool. ``tests/acceptance/test_alerts.py`` has real faults."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any
from unittest import skipUnless

from twisted.trial.unittest import SynchronousTestCase

from raftkv.etcd.etcd_api import WAITING_METHODS
from tests.functional.prometheus import FILES

WAITING_CALLS = [*sorted(WAITING_METHODS), "/v3electionpb.Election/Observe", "/etcdserverpb.Watch/Watch"]

# A series has a value for each minute. A node fails after minute 1, and the leader's alarm begins a minute later.
UP, DOWN, RAISED = "1x10", "1 1 0x8", "0 0 0 1x7"


def up(node: str, job: str = "raftkv") -> str:
    """Return the series that says whether a node can be scraped."""
    return f'up{{job="{job}",instance="{node}"}}'


def alarm(name: str, job: str = "raftkv") -> str:
    """Return the series of an alarm of the leader."""
    return f'raftkv_alarm{{job="{job}",instance="leader",alarm="{name}"}}'


def check_with_promtool(test: SynchronousTestCase, series: dict[str, str], *checks: dict[str, Any]) -> None:
    """Evaluate the rules on series, and compare the results of queries."""
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    group = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    path = Path(test.mktemp())
    path.write_text(json.dumps({"rule_files": [str(FILES / "alerts.yml")], "tests": [group]}))
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
    test.assertEqual(done.returncode, 0, done.stdout + done.stderr)


@skipUnless(shutil.which("promtool"), "promtool is not installed")
class AlertRuleTests(SynchronousTestCase):
    """Ten minutes of a cluster with a leader."""

    def assert_fired(self, series: dict[str, str], *alerts: tuple[str, str], job: str = "raftkv") -> None:
        """Check which alerts of a job fire at any time, each with the node that it names."""
        series = {up("leader", job): UP, f'raftkv_has_leader{{job="{job}",instance="leader"}}': UP, **series}
        check = {
            "expr": f'group by (alertname, instance) (count_over_time(ALERTS{{alertstate="firing",job="{job}"}}[1h]))',
            "eval_time": "10m",
            "exp_samples": [
                {"labels": f'{{alertname="Raftkv{name}"' + f',instance="{node}"' * bool(node) + "}", "value": 1}
                for name, node in alerts
            ],
        }
        check_with_promtool(self, series, check)

    def requests(self, status: int, *routes: str) -> dict[str, str]:
        """Return two successful reads a second, and a response with a status every five seconds on each route."""
        name = 'raftkv_http_requests_total{job="raftkv",instance="leader",method="POST",route="%s",status="%d"}'
        return {name % ("/v3/kv/range", 200): "0+120x10", **{name % (route, status): "0+12x10" for route in routes}}

    def test_dead_follower(self) -> None:
        """The only alert for a dead follower names it, and not the leader."""
        self.assert_fired({up("follower"): DOWN, alarm("member_silent"): RAISED}, ("NodeDown", "follower"))

    def test_dead_follower_in_other_job(self) -> None:
        """If ``RaftkvNodeDown`` does not cover the job's name, the leader's alarm reports a dead follower."""
        job = "monitoring/raftkv"
        self.assert_fired(
            {up("follower", job): DOWN, alarm("member_silent", job): RAISED}, ("Alarm", "leader"), job=job
        )

    def test_reboot(self) -> None:
        """A follower that returns after four minutes fires nothing, although it answers the leader a minute later."""
        self.assert_fired({up("follower"): "1 1 0x3 1x4", alarm("member_silent"): "0 0 0 1x3 0x3"})

    def test_silent_member_that_is_scraped(self) -> None:
        """A silent member that runs is reported, although some scrapes fail and another cluster has lost a node."""
        series = {up("follower"): "1 1 1 1 0 1 0 1 0 1 0", up("other", "raftkv-b"): DOWN}
        self.assert_fired({**series, alarm("member_silent"): RAISED}, ("Alarm", "leader"))

    def test_other_alarm_beside_dead_follower(self) -> None:
        """A dead follower hides no other alarm of the leader."""
        series = {up("follower"): DOWN, alarm("member_silent"): RAISED, alarm("disk_nearly_full"): RAISED}
        self.assert_fired(series, ("NodeDown", "follower"), ("Alarm", "leader"))

    def test_deadlines_of_waiting_calls(self) -> None:
        """Calls that wait on purpose until their deadline fire nothing."""
        self.assert_fired(self.requests(504, *WAITING_CALLS))

    def test_failures_of_waiting_calls(self) -> None:
        """A call for a lock that is refused, or finds no leader, counts as a failure."""
        for status in (429, 503):
            self.assert_fired(self.requests(status, "/v3lockpb.Lock/Lock"), ("RequestsFailing", ""))

    def test_timeouts_of_other_calls(self) -> None:
        """A 504 on another route counts as a failure, also beside calls that wait."""
        for route in ("/etcdserverpb.KV/Put", "/v3lockpb.Lock/Unlock", "/v1/locks/{name}"):
            self.assert_fired(self.requests(504, route, *WAITING_CALLS), ("RequestsFailing", ""))


def node(labels: str, *, lives: str = "1x130", then: str = "", leads: int = 1, **more: str) -> dict[str, str]:
    """Return the series of a node.

    :param lives: its scrapes that succeed; ``then`` has the values of ``up`` after these.
    :param more: further metrics, without the prefix of their names.
    """
    series = {f"raftkv_{name}{{{labels}}}": values for name, values in more.items()}
    series[f"up{{{labels}}}"] = f"{lives} {then or 'stale'}"
    series[f"raftkv_has_leader{{{labels}}}"] = f"{leads}x{lives.partition('x')[2]} stale"
    return series


@skipUnless(shutil.which("promtool"), "promtool is not installed")
class LabelTests(SynchronousTestCase):
    """Which targets are one cluster. ``tests/acceptance/test_incidents.py`` has these labels on real nodes."""

    def assert_firing(self, series: dict[str, str], **by_time: list[str]) -> None:
        """Check all alerts that fire at some times, such as ``at_9m``. Each has its name and its labels."""
        checks = []
        for at, alerts in by_time.items():
            samples = [
                {"labels": f'{{alertname="Raftkv{name}",{labels}}}', "value": 1}
                for name, labels in map(str.split, alerts)
            ]
            query = 'group without (alertstate, severity) (ALERTS{alertstate="firing"})'
            checks.append({"expr": query, "eval_time": at.removeprefix("at_"), "exp_samples": samples})
        check_with_promtool(self, series, *checks)

    def test_pod_monitor(self) -> None:
        """The critical alert stays for as long as the targets are down. An application with a similar name has none."""
        job = 'job="prod/raftkv",namespace="prod"'
        series = node(f'{job},instance="a"', lives="1x2", then="0x130")
        series['up{job="prod/raftkv-app",namespace="prod",instance="b"}'] = "1x60 0x70"
        firing = [f"NoLeader {job}", f'NodeDown {job},instance="a"']
        self.assert_firing(series, at_2m=[], at_9m=firing, at_120m=firing)

    def test_restarting_pod(self) -> None:
        """Restarts are reported for a PodMonitor's job, and not for an application."""
        job = 'job="prod/raftkv",namespace="prod"'
        series = {f"process_start_time_seconds{{{each}}}": "1+1x9" for each in (job, job.replace("kv", "kv-app"))}
        self.assert_firing(series, at_9m=[f"NodeRestarting {job}"])

    def test_two_namespaces(self) -> None:
        """One namespace's leader hides no outage of another, and the indexes of the two are not compared."""
        prod, staging = (f'job="raftkv-peers",namespace="{name}"' for name in ("prod", "staging"))
        series = node(prod, leads=0, commit_index="900x20", ready="0x20")
        series |= node(staging, commit_index="5x20", applied_index="5x20", ready="1x20")
        self.assert_firing(series, at_9m=[f"NoLeader {prod}"])

    def test_vanished_targets(self) -> None:
        """The critical alert stays for an hour after the last target has disappeared."""
        firing = ['NoLeader job="raftkv"']
        self.assert_firing(node('job="raftkv"', lives="1x2"), at_9m=firing, at_60m=firing, at_65m=[])

    def test_other_name(self) -> None:
        """A job whose name does not match has a warning, and the critical alert when its nodes are dead."""
        job = 'job="prod/store",namespace="prod"'
        series = node(job, lives="1x10", then="0x20", node_info="1x10 stale")
        self.assert_firing(series, at_9m=[f"UnmatchedJob {job}"], at_20m=[f"NoLeader {job}"])

    def test_mixed_clusters(self) -> None:
        """Two clusters in one job have a warning. A node that waits for its cluster is no second one."""
        series = {}
        for job, ids in (("raftkv-mixed", ("a", "b")), ("raftkv", ("a", ""))):
            series |= {f'raftkv_node_info{{job="{job}",cluster_id="{each}"}}': UP for each in ids}
        self.assert_firing(series, at_9m=['MixedClusters job="raftkv-mixed"'])

    def test_quotas(self) -> None:
        """A quota has one alert above 90 %, with either name of its label, and whatever the number of nodes."""
        static = 'job="raftkv",namespace="shop",resource="keys"'
        of_operator = 'job="prod/raftkv",namespace="prod",exported_namespace="shop",resource="keys"'
        series = {}
        for labels, used in ((static, 91), (of_operator, 100), (static.replace("shop", "blue"), 90)):
            for instance in "ab":
                series[f'raftkv_namespace_usage{{{labels},instance="{instance}"}}'] = f"{used}x10"
                series[f'raftkv_namespace_quota{{{labels},instance="{instance}"}}'] = "100x10"
        self.assert_firing(series, at_4m=[], at_9m=[f"QuotaNearlyFull {static}", f"QuotaNearlyFull {of_operator}"])
