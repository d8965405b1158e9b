"""The limits on repeated warnings."""

from twisted.internet.task import Clock
from twisted.logger import LogEvent, Logger, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import Overloaded
from raftkv.monitoring.rate_limited_log import RateLimitedLog


class RateLimitedLogTests(SynchronousTestCase):
    """A log with three lines a minute."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.events: list[LogEvent] = []
        logger = Logger(observer=self.events.append)  # type: ignore[arg-type]  # any callable is an observer
        self.log = RateLimitedLog(logger, self.clock.seconds, max_lines=3)

    def lines(self) -> list[str]:
        return [formatEvent(event) for event in self.events]

    def flood(self) -> None:
        for number in range(100):
            self.log.warn("closed {peer}", peer=number)

    def test_flood(self) -> None:
        """The number of lines is limited, and the next interval reports once how many were suppressed."""
        self.flood()
        self.assertEqual(self.lines(), ["closed 0", "closed 1", "closed 2"])
        self.clock.advance(60)
        self.flood()
        self.assertEqual(self.lines()[3:], ["closed 0 (97 similar lines were suppressed)", "closed 1", "closed 2"])

    def test_seldom(self) -> None:
        """Each subject is logged once an hour."""
        for seconds, peer in ((0, "a"), (1, "a"), (0, "b"), (3598, "a"), (1, "a")):
            self.clock.advance(seconds)
            self.log.warn_seldom("{peer} at {count:g}", subject=peer, peer=peer, count=self.clock.seconds())
        self.assertEqual(self.lines(), ["a at 0", "b at 1", "a at 3600"])

    def test_seldom_in_flood(self) -> None:
        """A subject whose line was suppressed is logged in the next interval, and not only after an hour."""
        self.flood()
        for _ in range(2):
            self.log.warn_seldom("wrong port", subject="a")
            self.clock.advance(60)
        self.assertEqual(self.lines()[3:], ["wrong port (98 similar lines were suppressed)"])

    def test_many_subjects(self) -> None:
        """The number of remembered subjects is limited."""
        for subject in (*range(1000), 0):
            self.log.warn_seldom("wrong port", subject=subject, seconds=1e9)
            self.clock.advance(60)
        self.assertEqual(len(self.events), 1001)

    def test_limit(self) -> None:
        """Each setting is logged once a minute, whatever the text of the refusal says."""
        for seconds, setting in ((0, "limits.a"), (0, "limits.b"), (59, "limits.a"), (1, "limits.a")):
            self.clock.advance(seconds)
            self.log.limit_reached(setting, "see limits.c")
        self.assertEqual([event["setting"] for event in self.events], ["limits.a", "limits.b", "limits.a"])

    def test_limit_in_flood(self) -> None:
        """A flood of other lines does not hide a limit."""
        self.flood()
        error = Overloaded("too many")
        self.assertIs(self.log.limit_reached("limits.a", error), error)
        self.assertEqual(self.lines()[3:], ["reached a limit: too many"])

    def test_sources(self) -> None:
        """One source cannot use up the lines of an interval."""
        self.assertEqual([self.log.admits(source, 2) for source in "aaabb"], [True, True, False, True, False])

    def test_take_suppressed(self) -> None:
        """The count is due when its interval has ended, even if the next one has begun and suppresses lines."""
        for _ in range(4):
            self.log.admits()
        self.assertEqual(self.log.take_suppressed(), 0)
        self.clock.advance(60)
        for _ in range(4):
            self.log.admits()
        self.assertEqual(self.log.take_suppressed(), 2)
