"""``raftkv compact``."""

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.cli import main
from tests.unit.client.fakecluster import FakeCluster


class KeepTests(SynchronousTestCase):
    """Three revisions, and a node whose status has only the first one."""

    def setUp(self) -> None:
        self.cluster = FakeCluster(1)
        self.addCleanup(self.cluster.close)
        replica, client = self.cluster.memory._replica, self.cluster.memory.client()
        self.addCleanup(client.close)
        for value in "abc":
            client.set("k", value)
        status = replica.status
        self.patch(replica, "status", lambda: {**status(), "revision": 1})

    def compact(self) -> str:
        return CliRunner().invoke(main, ["compact", "--keep", "1", "-a", *self.cluster.addresses]).output

    def test_lagging_node(self) -> None:
        """The revisions are counted from the cluster's last one, so that a delete just before frees its space."""
        self.assertEqual(self.compact(), "the history begins at revision 3\n")

    def test_without_rights_to_keys(self) -> None:
        """An operator who may read no keys gets the revision of the node."""

        def refuse(request: object) -> None:
            raise errors.MissingRight("no", {})

        self.cluster.before["POST /v1/txn"] = refuse
        self.assertEqual(self.compact(), "the history begins at revision 1\n")
