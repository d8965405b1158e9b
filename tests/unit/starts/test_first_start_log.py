"""What the nodes of a new cluster log while they start one after the other."""

from twisted.logger import LogEvent, LogLevel, capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from tests.unit.starts.machines import NAMES, Machines, config_of


def warnings(events: list[LogEvent]) -> list[str]:
    return [formatEvent(event) for event in events if event["log_level"] is LogLevel.warn]


class FirstStartLogTests(SynchronousTestCase):
    def start(self, settings: str, *gaps_seconds: float, **changes: bool) -> list[LogEvent]:
        machines = self.machines = Machines(0)
        machines.listed = lambda: machines.running
        with capturedLogs() as events:
            for name, seconds in zip(NAMES, (*gaps_seconds, 0), strict=True):
                machines.start(config_of(name, settings, **changes))
                machines.run(seconds)
            machines.settle()
        return list(events)

    def test_late_founder(self) -> None:
        """A founder that starts late has lost nothing. Each of the others warns once that it is missing."""
        events = self.start("peers", 3, 12, founding_needs_all_peers=False)
        text = "\n".join(map(formatEvent, events))
        self.assertIn("n3 joins for the first time", text)
        self.assertNotIn("has lost its data", text)
        self.assertEqual([line[:3] for line in warnings(events) if "n3 cannot be reached" in line], ["n1:", "n2:"])
        self.assertEqual(len(warnings(events)), 2)

    def test_discovery(self) -> None:
        """The steps of a founding with discovery are no warnings."""
        self.assertEqual(warnings(self.start("discovery", 3, 3)), [])

    def test_lost_disk(self) -> None:
        """A member that has run before is reported as one that has lost its data directory."""
        self.start("peers", 0, 0)
        self.machines.wipe("n3")
        with capturedLogs() as events:
            self.machines.start(config_of("n3", "peers"))
            self.machines.settle()
        self.assertIn("n3 has lost its data directory, and joins again with an empty one", map(formatEvent, events))
        self.assertIn("n3 was started with another data directory", warnings(list(events)))

    def test_long_wait(self) -> None:
        """A node that finds no other one for a minute warns, once."""
        machines = Machines(0)
        with capturedLogs() as events:
            machines.start(config_of("n1", "peers"))
            machines.run(55)
            self.assertEqual(warnings(list(events)), [])
            machines.run(60)
        [line] = warnings(list(events))
        self.assertIn("n1 cannot start yet: waiting for an answer of n2", line)
