"""Real nodes with the file ``has-data`` beside their configuration files. Nodes of 0.12.0 ignore that file."""

import shutil

from tests import marks
from tests.functional.backup_test_case import BackupTestCase
from tests.functional.commands import run_here
from tests.functional.discovering import DiscoveryTestCase
from tests.functional.processes import Node, is_ready
from tests.support.released.programs import MixedClusterTestCase, released_program

RELEASE = "0.12.0"


def wipe(*nodes: Node) -> None:
    for node in nodes:
        node.kill()
        shutil.rmtree(node.data_dir)


class PeersTests(MixedClusterTestCase, BackupTestCase):
    release = RELEASE

    def test_beside_release(self) -> None:
        """A marked node rejoins the release's nodes. If all are emptied, they wait until the mark is removed."""
        *old, new = nodes = self.make_mixed_cluster(released=2)
        self.assertEqual(new.set("k", "v").status, 200)
        mark = self.folder.resolve() / "has-data"
        mark.touch()
        wipe(new)
        new.start()
        self.wait_ready(new)
        self.assertEqual(new.get("k"), "v")
        wipe(*nodes)
        for node in nodes:
            node.output.unlink()
            node.start(first_path=None if node is new else released_program(RELEASE))
        for node in old:
            self.wait_logged(node, "or waits for a node with data")
        self.wait_logged(new, f"'raftkv deploy --new-cluster', or remove {mark} on each node")
        self.assertIn(b"n3 has lost its data", new.request("GET", "/health/ready").body)
        self.assertEqual([node for node in nodes if is_ready(node)], [])
        mark.unlink()
        self.wait_ready(*nodes)

    def test_alone(self) -> None:
        """An emptied cluster of one refuses to start, and starts after a restore."""
        (node,) = self.make_cluster(1)
        node.set("k", "v")
        self.facts(self.run_command("save", "backup", "--address", node.url, "--json"))
        (self.folder / "has-data").touch()
        wipe(node)
        self.assert_refused(self.run_twistd("-n", "raftkv", f"--config={node.path}"), "has lost its data", "--restore")
        self.facts(self.run_command("restore", "backup", "--config", node.path.name, "--json"))
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.get("k"), "v")

    def test_cluster_command(self) -> None:
        """``raftkv cluster`` makes no new cluster of marked files."""
        nodes = [self.make_node(name) for name in ("a", "b")]
        (self.folder / "has-data").touch()
        done = run_here(self.folder, "cluster", *(node.path.name for node in nodes))
        self.assertIn("a has lost its data", done.stderr)
        self.assertEqual([node for node in nodes if node.data_dir.exists()], [])


@marks.more_releases
class DiscoveryTests(DiscoveryTestCase):
    def test_beside_release(self) -> None:
        """Nodes of the release wait for a marked node until its mark is removed. It then rejoins despite a mark."""
        *old, new = nodes = self.make_nodes(self.names.source)
        mark = self.folder / "has-data"
        mark.touch()
        for node in nodes:
            node.start(first_path=None if node is new else released_program(RELEASE))
        self.wait_for_reason(new, "n3 has lost its data")
        for node in old:
            self.wait_for_reason(node, "waiting until n3 report the same 3 nodes")
        mark.unlink()
        self.wait_ready(*nodes)
        self.assertEqual(new.set("k", "v").status, 200)
        mark.touch()
        wipe(new)
        self.start(new)
        self.assertEqual(new.get("k"), "v")
