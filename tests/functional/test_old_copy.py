"""A voter that starts from an old copy of its data directory, beside nodes of the last release."""

import re
import shutil

from tests.functional.commands import run_here
from tests.functional.processes import STEADY, Node
from tests.support.released.programs import MixedClusterTestCase


class OldCopyTests(MixedClusterTestCase):
    def revert(self, node: Node, leader: Node, *, first_path: str | None = None) -> None:
        """Copy the directory of a follower, let it acknowledge more writes, and start it from the copy."""
        self.make_leader(leader)
        self.assert_same_state(self.nodes)
        copy = shutil.copytree(node.data_dir, self.folder / "copy", ignore=shutil.ignore_patterns("*.sock"))
        for number in range(5):
            self.assertEqual(leader.set(f"key{number}", "value").status, 200)
        self.assert_same_state(self.nodes)
        node.kill()
        shutil.rmtree(node.data_dir)
        shutil.move(copy, node.data_dir)
        node.start(first_path=first_path)

    def alarms(self, node: Node) -> list[str]:
        return list((node.status() or {}).get("alarms", ()))

    def wait_for_output(self, command: str, node: Node, pattern: str, exit_status: int) -> None:
        def matches() -> bool:
            done = run_here(self.folder, command, "-a", node.url)
            return done.returncode == exit_status and bool(re.match(pattern, done.stdout))

        self.wait_until(matches, f"{command} to print {pattern}")

    def test_released_leader(self) -> None:
        """The voter notices its loss and is filled again; its directory then opens in the release."""
        leader, other, node = nodes = self.make_mixed_cluster(released=2, **STEADY)
        self.revert(node, leader)
        self.wait_until(lambda: self.alarms(node) == ["log_reverted"], "the voter to catch up")
        self.wait_logged(node, "its data directory is an old copy")
        self.wait_for_output("status", other, "can lose a node: yes", 0)
        self.restart_with(node, self.release)
        self.assert_same_state(nodes)
