"""How a new node counts the voters while a change of the members is not committed."""

from types import SimpleNamespace

from twisted.internet.defer import succeed
from twisted.trial.unittest import SynchronousTestCase

from raftkv.membership.first_readiness import FirstReadiness
from raftkv.raft.ready import Role
from tests.unit.membership.lettered_members import configuration


class UncommittedChangeTests(SynchronousTestCase):
    def reason(self, before: str, after: str) -> str:
        committed = configuration(before)
        in_force = committed.enter_joint(configuration(after))
        readiness = FirstReadiness(
            node=SimpleNamespace(
                node_id="a", role=Role.FOLLOWER, configuration=in_force, committed_configuration=lambda: (committed, 1)
            ),
            has_file=True,
            remove_file=lambda: succeed(None),
            can_serve=lambda: True,
            problems=dict,
            cluster=lambda: succeed({"members": []}),
            tick_seconds=1,
            size=3,
        )
        readiness.tick()
        return readiness.reason_not_ready()

    def test_too_many(self) -> None:
        """The node waits if six vote before or after the change, since a new leader may keep or undo it."""
        self.assertIn("no majority of the 6", self.reason("abcde", "abcdef"))
        self.assertIn("no majority of the 6", self.reason("abcdef", "abcde"))

    def test_few_enough(self) -> None:
        """It is ready if the stated voters are a majority in both cases."""
        self.assertEqual(self.reason("abcd", "abcde"), "")
