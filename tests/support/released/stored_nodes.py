"""The nodes whose data is in this folder, for the tests that open it and for the tool that writes it."""

import base64
import contextlib
import socket
from typing import Any

from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.processes import Node

#: For HTTP, RPC and Raft. The stored data has these addresses.
PORTS = {"node1": (21080, 21081, 21082), "node2": (21180, 21181, 21182), "node3": (21280, 21281, 21282)}
PASSWORD = "test password"


def login(user: str) -> dict[str, str]:
    """Return the headers of a stored account."""
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()}


class StoredNodesTestCase(ClusterTestCase):
    """Configures nodes, and starts none."""

    def released_nodes(self) -> list[Node]:
        """Return the three nodes of ``data.tar.gz``, once no other process uses their ports."""
        self.addCleanup(self.wait_until(self._claim_ports, "the ports", 100).close)
        peers = {name: f"127.0.0.1:{raft}" for name, (_, _, raft) in PORTS.items()}
        nodes = []
        for name, (http, rpc, _) in PORTS.items():
            node = self.make_node(
                name,
                peers=peers,
                httpAddr=f"127.0.0.1:{http}",
                rpcAddr=f"127.0.0.1:{rpc}",
                archiveDir="data/archive",
                archiveInterval=1,
                logSegmentBytes=65536,
                diskReserve=0,
            )
            node.http_port = http
            nodes.append(node)
        return nodes

    def _claim_ports(self) -> socket.socket | None:
        with contextlib.suppress(OSError):
            return socket.create_server(("127.0.0.1", 21079))
        return None

    def node_with(self, feature: str, data_dir: str) -> Node:
        """Return a node of ``features.tar.gz``, whose requests are those of the administrator."""
        keys = self.folder / "test.keys"
        keys.touch(0o600)
        keys.write_text(f"k1 {bytes(range(32)).hex()}\n")
        engine = feature.removesuffix("encrypted").rstrip("-")
        settings: dict[str, Any] = {"engine": engine} if engine else {}
        if feature.endswith("encrypted"):
            settings["encryption"] = {"keyFile": str(keys), "readableKeyNames": bool(engine)}
        node = self.make_node(dataDir=data_dir, logSegmentBytes=65536, diskReserve=0, **settings)
        node.headers = login("operator")
        return node
