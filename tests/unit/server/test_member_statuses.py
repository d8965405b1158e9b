"""The statuses of all members, as one of them collects them."""

from typing import Any

from tests.unit.server.trio import NAMES, TrioTestCase


class MemberStatusTests(TrioTestCase):
    """``Replica.member_statuses`` on each node."""

    def ask(self, name: str) -> dict[str, Any]:
        """Return the statuses that a node collects."""
        found: list[dict[str, Any]] = []
        self.run_in(name, lambda: self.replica(name).member_statuses().addCallback(found.append))
        self.assertTrue(self.cluster.clock.run_while(lambda: not found, limit_seconds=1.5), "no answer")
        return found[0]

    def test_all(self) -> None:
        """Any node reports the status of each member; one that does not answer within a second has none."""
        self.run_for(2.0)  # until all addresses are known
        for name in NAMES:
            found = self.ask(name)
            self.assertEqual([found[other]["node_id"] for other in NAMES], [*NAMES])
        self.cluster.network.partition(["n2"], ["n1", "n3"])
        found = self.ask("n1")
        self.assertEqual([name for name in NAMES if found[name] is None], ["n2"])
