"""Runs the programs of released revisions, alone or in one cluster with this one.

``node.start(first_path=released_program())`` starts any node with the newest release.
"""

import atexit
import shutil
import subprocess
import tempfile
from functools import cache
from typing import Any
from unittest import SkipTest

from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.processes import ROOT, Node, free_port, require_package
from tests.support.released.catalogue import COMMITS, NEWEST_RELEASE

WITH_SECRETS_IN_JOBS = "0f3c0b9"  #: 0.13.0, the last release whose jobs needed secrets and generated files


@cache
def released_program(revision: str = NEWEST_RELEASE, paths: tuple[str, ...] = ("raftkv", "twisted")) -> str:
    """Return a folder with the source of a version or a commit; skip the test if git's history lacks it.

    :param paths: the parts of the source; empty for all.
    """
    require_package("orjson")  # for 0.13.0 and older
    command = ["git", "archive", COMMITS.get(revision, revision), *paths]
    archive = shutil.which("git") and subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if not archive or archive.returncode:
        raise SkipTest(f"release {revision} is not installed: it needs a full clone, or 'git fetch --unshallow'")
    folder = tempfile.mkdtemp(prefix=f"raftkv-{revision}-")
    atexit.register(shutil.rmtree, folder)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    return folder


class MixedClusterTestCase(ClusterTestCase):
    """Clusters in which nodes of a release run beside nodes of this program."""

    release = NEWEST_RELEASE

    def make_mixed_cluster(self, *, released: int = 1, size: int = 3, **settings: Any) -> list[Node]:
        """Start a cluster, and return its nodes when all are ready.

        :param released: so many of the first nodes run the release.
        :param settings: as for :meth:`make_node`; the release must know them.
        """
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in range(1, size + 1)}
        nodes = [self.make_node(name, peers=peers, **settings) for name in peers]
        for position, node in enumerate(nodes):
            node.start(first_path=released_program(self.release) if position < released else None)
        self.wait_ready(*nodes, limit_seconds=90)
        return nodes

    def make_leader(self, node: Node) -> None:
        """Transfer leadership to a node."""

        def leads() -> bool:
            leader = self.leader(self.nodes)
            if leader is not node:
                leader.control("POST", "/v1/cluster/transfer-leadership", {"to": node.name})
            return leader is node

        self.wait_until(leads, f"{node.name} to lead")

    def restart_with(self, node: Node, revision: str | None) -> None:
        """Restart a node with a released revision, or with this program for ``None``, and wait until it is ready."""
        self.assertEqual(node.stop(), 0, node.log())
        node.start(first_path=revision and released_program(revision))
        self.wait_ready(node, limit_seconds=90)
