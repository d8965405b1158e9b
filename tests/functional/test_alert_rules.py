"""The alert rules on given series, evaluated by promtool. ``tests/acceptance/test_alerts.py`` has real faults."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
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
        inputs = [{"series": name, "values": values} for name, values in series.items()]
        test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}
        path = Path(self.mktemp())
        path.write_text(json.dumps({"rule_files": [str(FILES / "alerts.yml")], "tests": [test]}))
        done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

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
