"""Each condition of ``Recovery`` and ``Start``, on a virtual clock."""

from typing import Any

from twisted.internet.defer import Deferred

from raftkv import errors
from raftkv.client import ClientClosed
from raftkv.client.recipes.recovery import Recovery, Start
from raftkv.client.sending.runtime import Flag
from tests.unit.client.http_case import ClientTestCase

OUTAGE, FULL, NO_ROLE, MISTAKE = errors.NoLeader(), errors.DiskFull(), errors.Forbidden("no"), errors.BadRequest("no")


class RuleTestCase(ClientTestCase):
    """A runner whose log is a list."""

    def setUp(self) -> None:
        super().setUp()
        self.runner = self.client._runner
        self.lines: list[dict[str, Any]] = []
        self.runner.reporter._write = lambda _, **fields: self.lines.append(fields)
        self.recovery = Recovery(self.runner, "it")

    def seconds_of(self, wait: Any) -> float:
        began, waiting = self.clock.seconds(), Deferred.fromCoroutine(wait)
        while not waiting.called:
            self.clock.advance(0.25)
        self.successResultOf(waiting)
        return self.clock.seconds() - began


class RecoveryTests(RuleTestCase):
    """``Recovery``."""

    def pauses(self, *causes: Exception) -> list[float]:
        return [self.seconds_of(self.recovery.pause(cause)) for cause in causes]

    def outlasted(self) -> list[Exception]:
        return list(filter(self.recovery.outlasts, (OUTAGE, FULL, NO_ROLE, MISTAKE)))

    def test_outlasts(self) -> None:
        """Refused access is outlasted once the cluster has answered, which an outage neither shows nor reverts."""
        self.pauses(OUTAGE)
        self.assertEqual(self.outlasted(), [OUTAGE, FULL])
        self.pauses(FULL, OUTAGE)
        self.assertEqual(self.outlasted(), [OUTAGE, FULL, NO_ROLE])

    def test_closed(self) -> None:
        """A closed client outlasts nothing, does not pause, and logs no more."""
        self.recovery.ended(MISTAKE)
        self.client.close()
        self.recovery.ended(MISTAKE)
        self.assertEqual((self.outlasted(), self.pauses(FULL), len(self.lines)), ([], [0], 1))
        self.assertEqual(self.seconds_of(self.recovery.slow_down()), 0)

    def test_pauses(self) -> None:
        """Only refusals make the pause grow. Each cause is logged once, and again after a quiet time."""
        self.assertEqual((self.pauses(OUTAGE, OUTAGE, FULL, FULL, OUTAGE), len(self.lines)), ([1, 1, 1, 2, 1], 2))
        self.clock.advance(30)
        self.assertEqual((self.pauses(FULL), len(self.lines)), ([4], 2))
        self.clock.advance(31)
        self.assertEqual((self.pauses(FULL), len(self.lines)), ([1], 3))

    def test_earlier_end(self) -> None:
        """A pause ends at its limit, or with its flag."""
        stop = Flag()
        self.assertEqual(self.seconds_of(self.recovery.pause(FULL, stop, until=0.5)), 0.5)
        self.clock.callLater(0.25, stop.set)
        self.assertEqual(self.seconds_of(self.recovery.pause(FULL, stop)), 0.25)

    def test_shared_login(self) -> None:
        """Only refused credentials use the pause that all tasks of the client share."""
        refusal = errors.Unauthenticated()
        steps = [(Recovery.pause, refusal)] * 2 + [(Recovery.slow_down, refusal), (Recovery.pause, NO_ROLE)]
        found = [self.seconds_of(wait(Recovery(self.runner, "it"), error)) for wait, error in steps]
        self.assertEqual(found, [1, 2, 4, 1])

    def test_repeats(self) -> None:
        """Each repeat is logged and slower. A new class of error has its traceback, as has any after a quiet time."""
        pauses = []
        for quiet_seconds, error in ((0, OUTAGE), (30, OUTAGE), (0, FULL), (31, FULL)):
            self.clock.advance(quiet_seconds)
            self.recovery.report_repeat(error)
            pauses.append(self.seconds_of(self.recovery.slow_down(error)))
        self.assertEqual((pauses, [line["error"] for line in self.lines]), ([1, 2, 4, 1], [OUTAGE, None, FULL, FULL]))


class StartTests(RuleTestCase):
    """``Start``."""

    def test_wait(self) -> None:
        """A share counts from the beginning, and the end of the attempt ends the wait."""
        start = Start(self.runner, 4)
        self.assertEqual([self.seconds_of(start.wait(share)) for share in (0.25, 1)], [1, 3])
        start = Start(self.runner, 4)
        self.clock.callLater(2, start.end)
        self.assertEqual(self.seconds_of(start.wait()), 2)

    def test_mistake(self) -> None:
        """The caller gets the program's mistake once, unless it has stopped waiting."""
        start, late = Start(self.runner, 4), Start(self.runner, 4)
        late.finish()
        self.assertEqual((start.end(MISTAKE), start.end(), late.end(MISTAKE)), (True, False, False))
        self.assertRaises(errors.BadRequest, start.finish)
        start.finish()
        late.finish()

    def test_other_ends(self) -> None:
        """Any other error of the first attempt is only the reason in the log."""
        for error in (OUTAGE, FULL, NO_ROLE, None):
            start = Start(self.runner, 4)
            self.assertEqual((start.end(error), start.end(MISTAKE)), (False, False))
            start.finish()
            start.report("it")
            self.assertEqual(self.lines[-1]["reason"], str(error or "no leader has responded in time"))

    def test_closed(self) -> None:
        """A closed client fails before the start and at its end."""
        start = Start(self.runner, 4)
        self.client.close()
        self.assertRaises(ClientClosed, start.finish)
        self.assertRaises(ClientClosed, Start, self.runner, 4)
