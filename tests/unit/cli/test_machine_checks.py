"""The checks of ``raftkv doctor`` on the machine of a node."""

import os
import resource
import socket
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.cluster_checks import Finding
from raftkv.cli.machine_checks import check_machine
from raftkv.config import Limits, NodeConfig


class MachineChecksTests(SynchronousTestCase):
    """A node that does not run yet."""

    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.folder.mkdir()

    def found(self, **settings: object) -> dict[str, Finding]:
        """Return the results by check."""
        settings = {"limits": Limits(max_connections=10), "data_dir": str(self.folder / "new" / "data"), **settings}
        return {finding.check: finding for finding in check_machine(NodeConfig(node_id="a", **settings))}

    def test_healthy(self) -> None:
        """The checks measure the disk, and leave nothing behind."""
        found = self.found()
        self.assertEqual(list(found), ["configuration", "syncs", "disk space", "file limit"])
        self.assertEqual({found[name].result for name in ("configuration", "file limit")}, {"ok"})
        self.assertRegex(found["syncs"].message, r"in \d+\.\d ms")
        self.assertEqual(list(self.folder.iterdir()), [])

    def test_members(self) -> None:
        """A member that refuses connections is a problem with its address."""
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_server(("127.0.0.1", 0)) as closed:
            peers = {"a": "127.0.0.1:8082", "b": f"127.0.0.1:{server.getsockname()[1]}"}
            self.assertEqual(self.found(peers=peers)["connections"].result, "ok")
            peers["c"] = f"127.0.0.1:{closed.getsockname()[1]}"
            closed.close()
            finding = self.found(peers=peers)["connections"]
        self.assertEqual((finding.result, finding.message), ("problem", f"c ({peers['c']}): Connection refused"))

    def test_configuration(self) -> None:
        """Warnings about the configuration are included, with the expected value as advice."""
        peers = {"a": "127.0.0.1:8082"}
        finding = self.found(peers=peers, raft_advertised_addr="127.0.0.1:1")["configuration"]
        self.assertEqual(finding.message, "raft.peers: a has 127.0.0.1:8082")
        self.assertEqual(finding.advice, "expected raft.advertisedAddr, 127.0.0.1:1")

    def test_file_limit(self) -> None:
        """A hard limit that is too low for the maximum number of connections is a warning."""
        self.patch(resource, "getrlimit", lambda kind: (100, 100))
        self.assertEqual(self.found()["file limit"].result, "warning")

    def test_unusable_directory(self) -> None:
        """A directory in which no file can be created is a problem."""

        def refuse(*arguments: object, **options: object) -> None:
            raise PermissionError(13, os.strerror(13))

        self.patch(os, "open", refuse)
        finding = self.found()["data directory"]
        self.assertEqual((finding.result, finding.message), ("problem", f"{self.folder.resolve()}: Permission denied"))
