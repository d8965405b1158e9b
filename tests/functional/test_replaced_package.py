"""The package is replaced while a node runs, so the jobs of its engine are run by another release."""

from tests.functional.processes import ROOT, FunctionalTestCase, Node
from tests.support.released.programs import released_program


class ReplacedPackageTests(FunctionalTestCase):
    """``pip install``, and some time later the restart."""

    def install(self, program: str) -> None:
        package = self.folder / "package"
        package.unlink(missing_ok=True)
        package.symlink_to(program)

    def start(self, node: Node) -> None:
        node.start(first_path=str(self.folder / "package"))
        self.wait_ready(node, limit_seconds=90)

    def commit(self, node: Node) -> None:
        response = node.request("POST", "/v1/snapshots", limit=60)
        self.assertEqual(response.status, 200, response.body)

    def count(self, node: Node) -> int:
        return node.request("GET", "/v1/kv?prefix=&count_only=true").json["count"]

    def test_upgrade(self) -> None:
        """The release continues on the commits of this program, with large values and after a large delete."""
        self.install(released_program())
        self.start(node := self.make_node(engine="lmdb"))
        for number in range(36):
            self.assertEqual(node.set(f"large/{number}", "v" * 1_000_000).status, 200)
        self.install(str(ROOT))
        self.commit(node)
        self.assertEqual(self.count(node), 36)
        self.assertEqual(node.request("DELETE", "/v1/kv?prefix=large/", limit=60).status, 200)
        self.commit(node)
        self.assertEqual(self.count(node), 0)
        self.assertNotIn("damaged", node.log())
