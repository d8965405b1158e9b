"""When a snapshot is due, whose turn it is, and what of the log may go."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.snapshot.snapshot_policy import SnapshotRule, SnapshotTurn, UnsavedLog, compaction_index, turn_of

MIB = 1024 * 1024


class PolicyTests(SynchronousTestCase):
    """Plain arithmetic."""

    def verdict(self, threshold_bytes: int, state_mib: int, **figures: int) -> str:
        rule = SnapshotRule(threshold_bytes=threshold_bytes, state_bytes=state_mib * MIB)
        log = UnsavedLog(**{"entries": 1, "size_bytes": 0, "change_bytes": 0, "operations": 1} | figures)
        return "overdue" if rule.is_overdue(log, SnapshotTurn(place=0, count=1)) else "due" * rule.is_due(log)

    def test_threshold(self) -> None:
        """A threshold that is set holds for any state; the default grows with the state."""
        for threshold, state_mib, due in ((1024, 300, 1024), (2**30, 0, 2**30), (0, 1, 64 * MIB), (0, 300, 180 * MIB)):
            found = [self.verdict(threshold, state_mib, size_bytes=size, change_bytes=size) for size in (due - 1, due)]
            self.assertEqual(found, ["", "due"])

    def test_limit(self) -> None:
        """A log without changes is limited by the largest of floor, threshold and 0.6 of the state."""
        for threshold, state_mib, limit in ((1024, 0, 4 * MIB), (8 * MIB, 0, 8 * MIB), (1024, 300, 180 * MIB)):
            found = [self.verdict(threshold, state_mib, size_bytes=size) for size in (limit - 1, limit, limit * 5 // 4)]
            self.assertEqual(found, ["", "due", "overdue"])

    def test_replay(self) -> None:
        """Many entries or operations fill the log before their bytes do; a large state allows more of them."""
        for figures in ({"entries": 200_000}, {"operations": 1_000_000}):
            self.assertEqual([self.verdict(0, state_mib, **figures) for state_mib in (1, 300)], ["overdue", ""])

    def test_compaction(self) -> None:
        """Some entries before the snapshot are kept, and all since the previous snapshot if that may be needed."""
        for snapshot, previous, trailing, index in (
            (100, None, 10, 90),
            (100, 50, 10, 50),
            (100, 95, 10, 90),
            (100, 0, 10, 0),
            (5, None, 10, 0),
        ):
            found = compaction_index(
                snapshot_index=snapshot, previous_snapshot_index=previous, trailing_entries=trailing
            )
            self.assertEqual(found, index)


class TurnTests(SynchronousTestCase):
    """The order in which nodes take snapshots."""

    def test_order(self) -> None:
        """The turns are ordered by name, with the leader last, and all nodes calculate the same."""
        members = {"c", "a", "b"}
        for leader, order in (("a", "bca"), ("c", "abc"), (None, "abc"), ("x", "abc")):
            found = {turn_of(name, members=members, leader=leader).place: name for name in members}
            self.assertEqual("".join(name for _, name in sorted(found.items())), order)
        self.assertEqual(turn_of("x", members=members, leader="a"), SnapshotTurn(place=0, count=1))

    def test_each_moment_is_one_turn(self) -> None:
        """At each moment it is the turn of exactly one member, and each has its turn once in an interval."""
        turns = [SnapshotTurn(place=place, count=3) for place in range(3)]
        seen = []
        for moment in range(60):
            (whose,) = [turn.place for turn in turns if turn.is_now(now_seconds=moment + 0.5, interval_seconds=30.0)]
            seen.append(whose)
        self.assertEqual(seen, [0] * 10 + [1] * 10 + [2] * 10 + [0] * 10 + [1] * 10 + [2] * 10)

    def test_wait(self) -> None:
        """The wait ends when a turn begins; within a turn it is that for the next one."""
        turn = SnapshotTurn(place=1, count=3)
        for now, wait in ((0, 10), (9.5, 0.5), (10, 30), (12, 28), (29, 11), (3000, 10)):
            self.assertAlmostEqual(turn.seconds_until(now_seconds=now, interval_seconds=30.0), wait)
