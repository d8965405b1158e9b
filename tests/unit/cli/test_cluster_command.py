"""``raftkv cluster``: leader changes and output."""

from typing import Any

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.cli.cluster_command import LocalLeaderWatch, LocalNode
from raftkv.config import NodeConfig


class LeaderWatchTests(SynchronousTestCase):
    """The leader, as reported by each node."""

    def setUp(self) -> None:
        configs = [NodeConfig(node_id=name, data_dir=name) for name in ("a", "b")]
        self.said: dict[str, Any] = {}
        self.watch = LocalLeaderWatch(configs, lambda config: self.said.get(config.node_id))

    def says(self, name: str, role: str, term: int, applied_index: int = 0) -> None:
        """Set the status of a node."""
        self.said[name] = {"node_id": name, "role": role, "term": term, "revision": term * 10, "keys": term}
        self.said[name] |= {"last_index": 7, "applied_index": applied_index}

    def test_changes_are_told_once(self) -> None:
        """Each new leader is reported once."""
        self.assertIsNone(self.watch.look())
        self.says("a", "leader", 1)
        self.assertEqual(self.watch.look(), "a leads in term 1")
        self.assertIsNone(self.watch.look())
        self.says("a", "follower", 2)
        self.assertIsNone(self.watch.look())
        self.says("b", "leader", 2)
        self.assertEqual(self.watch.look(), "b leads in term 2")

    def test_two_that_believe_to_lead(self) -> None:
        """If two nodes claim to lead, the later term is right (section 5.1)."""
        self.says("a", "leader", 1)
        self.says("b", "leader", 3)
        self.assertEqual(self.watch.look(), "b leads in term 3")
        del self.said["b"]
        self.assertIsNone(self.watch.look())

    def test_settled(self) -> None:
        """The start is over when all nodes answer, and have applied the log of the leader."""
        settled = []
        for said in (("a", "leader", 1, 7), ("b", "follower", 1, 6), ("b", "follower", 1, 7)):
            self.says(*said)
            self.watch.look()
            settled.append(self.watch.is_settled)
        self.assertEqual(settled, [False, False, True])

    def test_summary(self) -> None:
        """The summary shows the store of the most up-to-date node."""
        self.assertEqual(self.watch.summary(), "no leader is known")
        self.says("a", "leader", 2)
        self.says("b", "follower", 1)
        self.watch.look()
        self.assertEqual(self.watch.summary(), "a leads in term 2; 2 keys at revision 20")


class CommandTests(SynchronousTestCase):
    """The command itself."""

    def test_wrong_configuration(self) -> None:
        """For a missing configuration, the command prints one line, exits with 1, and starts nothing."""
        result = CliRunner().invoke(main, ["cluster", "none.yaml"])
        self.assertEqual(result.exit_code, 1)
        self.assertEqual(
            result.output, "Error: none.yaml: the configuration file cannot be read: No such file or directory\n"
        )

    def test_command_line_of_a_node(self) -> None:
        """The command line of a node starts it again."""
        node = LocalNode("conf/n.yaml", NodeConfig(node_id="n", data_dir="data/n"))
        self.assertEqual(node.command_line(), "raftkv run conf/n.yaml")
