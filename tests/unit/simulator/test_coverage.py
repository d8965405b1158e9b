"""Which situations of a cluster count as different."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.ready import Role
from tests.simulator.coverage import Coverage
from tests.unit.simulator.fake_core import FakeNode


class CoverageTests(SynchronousTestCase):
    """:class:`Coverage`."""

    def test_who_is_who(self) -> None:
        """It makes no difference which of two nodes is the leader."""
        situations = []
        for leader, follower in ("ab", "ba"):
            coverage = Coverage()
            coverage.look(follower, FakeNode(current_term=1))
            coverage.look(leader, FakeNode(current_term=1))
            coverage.look(leader, FakeNode(role=Role.LEADER, current_term=1))
            situations.append(coverage.situations)
        self.assertEqual(*situations)

    def test_relations(self) -> None:
        """Only the relations between the numbers of the nodes count, not the numbers."""
        coverage = Coverage()
        counts = []
        for index in range(1, 11):
            coverage.look("a", FakeNode(current_term=1, terms=[1] * index, commit_index=index - 1))
            coverage.look("a", FakeNode(current_term=1, terms=[1] * index, commit_index=index))
            counts.append((len(coverage.situations), len(coverage.steps)))
        self.assertEqual(counts[1], counts[-1])
