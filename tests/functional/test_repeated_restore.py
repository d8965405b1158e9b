"""One backup that is restored twice with the same files, and the locks of a restored cluster."""

from __future__ import annotations

import shutil

from tests.functional.backup_test_case import BackupTestCase
from tests.functional.processes import Node


class RepeatedRestoreTests(BackupTestCase):
    def restore(self, nodes: list[Node], *options: str) -> None:
        """Stop the nodes, and start them from a backup."""
        for node in nodes:
            self.assertEqual(node.stop(), 0)
            shutil.rmtree(node.data_dir)
            self.facts(self.run_command("restore", *options, "--config", node.path.name, "--json"))
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)

    def back_up(self, node: Node, file: str) -> None:
        self.facts(self.run_command("save", file, "--address", node.url, "--json"))

    def test_two_attempts(self) -> None:
        """The second attempt continues above the first, and each one's archive has its own acknowledged writes."""
        (self.folder / "archive").mkdir()
        nodes = self.make_cluster(2, archiveDir="archive")
        nodes[0].set("old", "")
        self.back_up(nodes[0], "backup")
        answers = []
        for attempt in ("first", "second"):
            self.restore(nodes, "backup")
            self.back_up(nodes[0], attempt)
            answers.append(nodes[1].set(attempt, ""))
        first, second = answers
        self.assertGreater(second.json["revision"], first.json["revision"])
        self.assertNotEqual(second.headers["x-raft-history"], first.headers["x-raft-history"])
        self.assertEqual([node.status()["alarms"] for node in nodes], [[], []])
        for attempt, values in (("first", ["", "", None]), ("second", ["", None, ""])):
            self.restore(nodes, attempt, "--archive", "archive")
            self.assertEqual([nodes[0].get(key) for key in ("old", "first", "second")], values)
