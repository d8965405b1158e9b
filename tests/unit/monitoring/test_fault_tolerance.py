"""Whether a cluster can lose a node, from readings of its documents, and what ``raftkv doctor`` makes of that."""

from collections.abc import Callable
from itertools import count
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.cluster_checks import check_tolerance
from raftkv.monitoring.alarms import ALARMS
from raftkv.monitoring.fault_tolerance import DISABLING_ALARMS, PATIENCE_SECONDS, FaultTolerance, ToleranceCheck

Reading = tuple[dict[str, Any], dict[str, Any]]


def reading(names: str = "abc", index: int = 100, term: int = 3, **changes: dict[str, Any] | None) -> Reading:
    """Return the documents of voters that a leads, all at one index.

    :param changes: by name, other values of its status and of its entry among the members; ``None`` if it is down.
    """
    members, statuses = [], {}
    for name in names:
        changed = changes.get(name, {})
        own = {"healthy": False} if changed is None else changed
        at = own.get("index", index)
        members.append({"id": name, "role": "voter", "match_index": at, "healthy": True, **own})
        status = {"node_id": name, "role": "leader" if name == "a" else "follower", "leader": "a", "term": term}
        indexes = {"first_index": 10, **dict.fromkeys(("last_index", "commit_index", "applied_index"), at)}
        statuses[name] = None if changed is None else {**status, **indexes, **own}
    return {"leader": "a", "term": term, "members": members}, statuses


class ToleranceTests(SynchronousTestCase):
    def ask(self, read: Callable[[int], Reading]) -> FaultTolerance:
        """Return the answer from a reading in each second, and keep how long it took."""
        check = ToleranceCheck()
        for self.seconds in count():
            self.assertLessEqual(self.seconds, 2 * PATIENCE_SECONDS)
            if (answer := check.answer(*read(self.seconds), self.seconds)) is not None:
                return answer
        raise AssertionError("unreachable")

    def results(self, answer: FaultTolerance) -> list[str]:
        return [finding.result for finding in check_tolerance(answer)]

    def test_idle(self) -> None:
        """An idle cluster needs one reading, also with a member that is down, and a learner does not count."""
        answer = self.ask(lambda _: reading("abcd", d={"role": "learner", "index": 0}))
        self.assertEqual((str(answer), self.seconds), ("yes, 3 of 3 voters keep up, and a write needs 2", 0))
        self.assertEqual(self.results(answer), ["ok"])
        for names, expected in (("abc", False), ("abcd", False), ("abcde", True)):
            answer = self.ask(lambda _, names=names: reading(names, c=None))  # type: ignore[misc]
            self.assertEqual((answer.can_lose_node, self.seconds), (expected, 0))
            self.assertIn("c does not answer", answer.reason)

    def test_small_clusters(self) -> None:
        """A cluster of one or two says what it is, and that is no problem."""
        for names, expected in (("a", "only one voter"), ("ab", "only two voters")):
            answer = self.ask(lambda _, names=names: reading(names))  # type: ignore[misc]
            self.assertIn(f"no, the cluster has {expected}", str(answer))
            self.assertEqual(self.results(answer), ["warning"])

    def test_load(self) -> None:
        """A voter that is behind in every reading counts once it has what the leader had at first."""
        answer = self.ask(lambda second: reading(index=1000 * second + 1000, b={"index": 1000 * second + 100}))
        self.assertEqual((answer.can_lose_node, self.seconds), (True, 1))

    def test_catching_up(self) -> None:
        """A voter that advances, waits for a snapshot or applies slowly does not count, but is no problem."""
        for lag, reason in (
            (lambda second: {"index": 20 + second}, "is catching up, at entry 23 of 100"),
            (lambda second: {"index": 5}, "needs a snapshot"),
            (lambda second: {"applied_index": 50}, "has applied 50 of 100 entries"),
            (lambda second: {"promoting": True}, "is being promoted"),
        ):
            answer = self.ask(lambda second, lag=lag: reading(b=lag(second)))  # type: ignore[misc]
            self.assertEqual((answer.can_lose_node, answer.voters["b"].reason), (False, reason))
            self.assertEqual(self.results(answer), ["warning", "warning"])

    def test_no_progress(self) -> None:
        """A voter that stands still is a problem, whether the leader or only the voter knows that it lags."""
        for lag in ({"last_index": 7}, {"match_index": 7}):
            answer = self.ask(lambda _, lag=lag: reading("abcde", b=lag))  # type: ignore[misc]
            self.assertEqual(answer.voters["b"].reason, "makes no progress at entry 7 of 100")
            self.assertEqual(self.results(answer), ["ok", "problem"])

    def test_failing_snapshots(self) -> None:
        """A voter makes no progress while its snapshots keep failing, but does after one failure or earlier ones."""
        for failures, state in (([3, 4, 5, 6], "stuck"), ([0, 0, 1, 1], "behind"), ([9, 9, 9, 9], "behind")):
            readings = [reading(b={"index": 5, "failed_snapshots": each}) for each in failures]
            self.assertEqual(self.ask(readings.__getitem__).voters["b"].state, state)

    def test_uncommitted(self) -> None:
        """Five of seven are not enough if the other two are the majority of the new side of a joint configuration."""
        answer = self.ask(lambda _: reading("abcdefg", a={"commit_index": 99}, b=None, c=None))
        self.assertRegex(str(answer), "^no, .*a has committed 99 of 100 entries")

    def test_alarms(self) -> None:
        """Only some alarms keep a voter from counting. On the leader, they decide alone."""
        self.assertLessEqual(DISABLING_ALARMS, {alarm.name for alarm in ALARMS})
        self.assertTrue(self.ask(lambda _: reading(b={"alarms": ["clock_skew"]})).can_lose_node)
        self.assertFalse(self.ask(lambda _: reading(b={"alarms": ["log_incomplete"]})).can_lose_node)
        self.assertFalse(self.ask(lambda _: reading("abcde", a={"alarms": ["digest_tie"]})).can_lose_node)

    def test_contact(self) -> None:
        """In an idle cluster, a voter has all entries although it is cut off."""
        for cut in ({"healthy": False}, {"leader": None}, {"unreachable": ["c cannot be reached at c:1"]}):
            self.assertFalse(self.ask(lambda _, cut=cut: reading(b=cut)).can_lose_node)  # type: ignore[misc]

    def test_busy_node(self) -> None:
        """A status that comes too late once is asked for again, also the leader's."""
        for name in "ab":
            cluster, statuses = reading()
            readings = [(cluster, {**statuses, name: None}), reading()]
            self.assertTrue(self.ask(readings.__getitem__).can_lose_node)

    def test_leader(self) -> None:
        """There is no yes without a leader that confirms it, and no wait without end if leaders keep changing."""
        self.assertEqual(str(self.ask(lambda _: ({"leader": None}, {}))), "no, there is no leader")
        for doubt in (None, {"match_index": None}, {"term": 4}):
            answer = self.ask(lambda _, doubt=doubt: reading(a=doubt))  # type: ignore[misc]
            self.assertEqual(str(answer), "no, a does not confirm that it leads")
        answer = self.ask(lambda second: reading(term=second, b={"index": 50}))
        self.assertEqual(answer.voters["b"].state, "behind")
