"""How ``make conformance`` judges a test."""

from twisted.trial.unittest import SynchronousTestCase

from tests.tools.conformance.suites import SUITES
from tests.tools.conformance.verdicts import Outcome, judge, listed_differences


def verdict(raftkv: list[Outcome], etcd: list[Outcome], *, is_listed: bool = False) -> str:
    outcomes = {"raftkv": iter(raftkv), "etcd": iter(etcd)}
    return judge(lambda server: next(outcomes[server]), is_listed=is_listed, attempts=2)


class VerdictTests(SynchronousTestCase):
    """Scripted outcomes."""

    def test_difference(self) -> None:
        """A test that always fails is a difference if etcd passes it once, and only the list excuses that."""
        self.assertEqual(verdict(["failed", "failed"], ["failed", "passed"]), "UNLISTED")
        self.assertEqual(verdict(["failed", "failed"], ["failed", "failed"]), "cannot run here")
        self.assertEqual(verdict(["failed"], [], is_listed=True), "listed")

    def test_passed(self) -> None:
        """A repeat can pass, and an entry that may be outdated is named."""
        self.assertEqual(verdict(["failed", "passed"], ["passed"]), "passed")
        self.assertEqual(verdict(["passed"], [], is_listed=True), "listed, but passed")

    def test_list(self) -> None:
        """Each listed test belongs to a suite, and has one of the accepted kinds of reason."""
        self.assertTrue(listed_differences())
        for test, reason in listed_differences().items():
            self.assertIn(test.rpartition("/")[0], SUITES)
            self.assertIn(reason.partition(":")[0], ("Rights", "Released", "Internals", "Unimplemented"))
