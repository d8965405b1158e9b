"""Real nodes and clients on slow and faulty networks. ``python -m benchmarks.network`` measures the times."""

import math
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from twisted.trial.unittest import SkipTest, SynchronousTestCase

from benchmarks.hosts import node_scenarios
from benchmarks.hosts.host_clusters import Figures, Setup
from benchmarks.hosts.isolated_run import Scenario, run
from benchmarks.hosts.namespaces import missing
from benchmarks.network import ROWS
from tests.acceptance import host_scenarios
from tests.support.released.programs import released_program

# A recovery that is left to TCP takes 25 seconds or more, and so counts as none.
SETUP = Setup(tls=True, scale=0.3, patience_seconds=20)
UNDISTURBED = {"elections": 0, "failures": 0, "dials": 0}


class RealNetworkTests(SynchronousTestCase):
    """The scenarios of a test run side by side, since they mostly wait."""

    def setUp(self) -> None:
        if reason := missing():
            raise SkipTest(reason)
        self.folder = Path(self.mktemp()).resolve()
        self.folder.mkdir()

    def figures(self, runs: Sequence[tuple[Scenario, Setup]]) -> list[Figures]:
        with ThreadPoolExecutor(len(runs)) as pool:
            started = [
                pool.submit(run, scenario, setup, self.folder / f"{number}-{scenario.__name__}")
                for number, (scenario, setup) in enumerate(runs)
            ]
        return [each.result() for each in started]

    def check_rows(self, group: str) -> dict[str, Figures]:
        """Check that each awaited event occurs in a group of the benchmark's rows, and no forbidden one."""
        rows = {name: row for name, row in ROWS.items() if row.group == group}
        found = dict(zip(rows, self.figures([(row.scenario, SETUP) for row in rows.values()]), strict=True))
        wrong = {
            (name, label): value
            for name, figures in found.items()
            for label, value in figures.items()
            if value == math.inf or (value and rows[name].at_most.get(label) == 0)
        }
        self.assertEqual(wrong, {}, f"the logs are in {self.folder}")
        return found

    def test_recovery(self) -> None:
        """Nodes and clients replace silent connections, and keep locks and places."""
        self.check_rows("recovery")

    def test_forwarded_writes(self) -> None:
        """Writes succeed with and without a session. This runs alone, since they must be sent before the election."""
        (found,) = self.figures([(node_scenarios.forwarded_write, SETUP)])
        self.assertEqual((found["failures with a session"], found["failures without a session"]), (0, 0))

    def test_slow_links(self) -> None:
        """Large values, full links and distance cause no election and no failure."""
        found = self.check_rows("speed")
        self.assertGreater(found["thin-link"]["median put, s"], 1, "the link has no limit")
        self.assertGreater(found["distant-reads"]["leader, round trips"], 1, "the link has no delay")

    def test_slow_nodes(self) -> None:
        """A slow or distant follower keeps its connections and causes no election; a stalled leader is replaced."""
        (self.folder / "sitecustomize.py").write_text(host_scenarios.SLOW_SYNC)
        runs = [
            (host_scenarios.paused_follower, SETUP),
            (host_scenarios.busy_follower, SETUP),
            (host_scenarios.slow_disk, replace(SETUP, sources={"n3": str(self.folder)}, leader="n1")),
            (host_scenarios.long_distance, SETUP),
            (host_scenarios.stalled_leader, SETUP),
        ]
        self.assertEqual(self.figures(runs), [*[UNDISTURBED] * 4, {"still leads": False}])

    def test_priority(self) -> None:
        """Leadership follows ``raft.leaderPriority`` without a failed request, also after the loss of a site."""
        found = self.figures([(host_scenarios.sites, replace(SETUP, leader="n3"))])
        self.assertEqual(found, [{"failures": 0, "needless elections": 0}])

    def test_released_node(self) -> None:
        """A distant node of the last release serves, keeps its connections and exchanges snapshots, in both roles."""
        setups = [replace(SETUP, sources={"n1": released_program()}, leader=leader) for leader in ("n1", "n2")]
        scenarios = (host_scenarios.long_distance, node_scenarios.snapshot)  # which fails unless its follower serves
        found = self.figures([(scenario, setup) for scenario in scenarios for setup in setups])
        self.assertEqual(found[:2], [UNDISTURBED] * 2)
