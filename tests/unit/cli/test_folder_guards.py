"""How the folder of ``raftkv init`` protects the nodes' data. These tests also run in a copy without git."""

import json

from tests import marks
from tests.unit.cli.init_folder import InitTestCase


@marks.long
class GuardTests(InitTestCase):
    """A folder with one host."""

    def setUp(self) -> None:
        super().setUp()
        self.raftkv("init", "c.example")

    def test_fixed_settings(self) -> None:
        """No setting can start a node without its data, or in another cluster."""
        keys = (
            "raft.dataDir",
            "raft.nodeID",
            "raft.peers",
            "raft.join",
            "discovery.source",
            "tls.dir",
            "controlSocket",
        )
        for key in keys:
            for text, line in ((f"{key}: x", 1), (f"hosts:\n  c.example:\n    {key}: x", 3)):
                self.set_settings(text)
                self.assert_refused(f"settings.yaml, line {line}: {key}: found a value, expected none")

    def test_key_file_of_0_11(self) -> None:
        """The key file in a host's folder becomes the cluster's, and is not removed as a generated one."""
        (self.folder / "cluster.json").write_text(json.dumps({"hosts": ["c.example"], "proxies": [], "peers": {}}))
        self.raftkv("keys", "create", "raftkv-cluster/c.example/raftkv.keys")
        keys = self.files()["c.example/raftkv.keys"]
        self.raftkv("init")
        self.assertEqual(self.files().get("raftkv.keys"), keys)
