"""Simulated nodes whose processes do not run for a while."""

from dataclasses import replace

from twisted.logger import capturedLogs, formatEvent

from raftkv.cli.cluster_checks import check_cluster
from raftkv.config import NodeConfig
from raftkv.server import process_pauses
from raftkv.server.environment import Environment
from raftkv.server.replica import Replica
from tests import marks
from tests.unit.server.trio import NAMES, TrioTestCase

TIER = marks.long


class PauseTests(TrioTestCase):
    cpu_seconds = 0.0

    def setUp(self) -> None:
        super().setUp()
        self.leader = self.stabilize()
        self.follower = next(name for name in NAMES if name != self.leader)

    def _compose(self, config: NodeConfig, world: Environment) -> Replica:
        return super()._compose(config, replace(world, cpu_seconds=lambda: self.cpu_seconds))

    def pause(self, name: str, seconds: float, *, cpu_seconds: float = 0.0, disk_seconds: float = 0.0) -> list[str]:
        """Return the lines about pauses that all nodes log."""
        with capturedLogs() as events:
            self.cluster.pause(name)
            self.run_for(seconds)
            self.cpu_seconds += cpu_seconds
            self.replica(name).driver.disk_seconds += disk_seconds
            self.cluster.resume(name)
            self.run_for(0.3)
        return [line for line in map(formatEvent, events) if line.startswith("the process of")]

    def doctor(self) -> list[str]:
        statuses = {name: self.replica(name).status() for name in NAMES}
        found = check_cluster(self.replica(self.stabilize()).local_cluster(), statuses)
        return [f"{each.result}: {each.message} -> {each.advice}" for each in found if each.check == "pauses"]

    def test_frozen(self) -> None:
        """A follower and a leader each log their own pause once, and ``doctor`` warns of it."""
        for name in (self.follower, self.leader):
            [line] = self.pause(name, 2.5)
            self.assertRegex(line, rf"^the process of {name} did not run for 2\.[56] s")
            self.assertRegex("\n".join(self.doctor()), rf"warning: the process of {name} did not run .* -> .*swapping")
        self.assertEqual(len(self.doctor()), 2)

    def test_short_pause_and_start(self) -> None:
        """Neither a pause below ``limits.slowRequest`` is reported, nor the time in which the node was down."""
        self.assertEqual(self.pause(self.follower, 0.9), [])
        self.cluster.crash(self.follower, power_loss=False)
        self.run_for(3)
        self.cluster.start(self.follower)
        self.run_for(1)
        self.assertEqual(self.doctor(), [])

    def test_causes(self) -> None:
        """A process that has worked, or has waited for its log, does not claim that it did not run."""
        self.assertIn("was busy", self.pause(self.follower, 2, cpu_seconds=1.8)[0])
        self.assertIn("blocked by its disk", self.pause(self.follower, 2, disk_seconds=1.8)[0])
        self.assertIn("did not run", self.pause(self.follower, 2, cpu_seconds=0.4)[0])
        self.assertEqual(len(self.doctor()), 3)

    def test_many_pauses(self) -> None:
        """The log has a limit. The status counts all pauses and keeps the longest, for a limited time."""
        self.patch(process_pauses, "LISTED_SECONDS", 5)
        lines = [line for seconds in (3, *[1.2] * 7) for line in self.pause(self.follower, seconds)]
        self.assertEqual(len(lines), 6)
        self.assertRegex(self.doctor()[0], r"for 1\.[23] s, 0 s ago; 8 times recently, for up to 3(\.1)? s")
        self.run_for(5)
        self.assertEqual(self.doctor(), [])
