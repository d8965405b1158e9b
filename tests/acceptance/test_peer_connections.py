"""The connections between real nodes: beside the last release, and to a paused process."""

import os
import signal
import time
from typing import Any

from tests.functional.processes import Node
from tests.support.released.programs import MixedClusterTestCase, released_program

ONLY_NODES = True


class PeerConnectionTestCase(MixedClusterTestCase):
    timeout = 300

    def put_megabytes(self, node: Node, count: int) -> None:
        for number in range(count):
            self.assertEqual(node.request("PUT", f"/v1/kv/{number}", os.urandom(1_000_000)).status, 200, self.logs())

    def assert_no_connection_aborted(self) -> None:
        for node in self.nodes:
            self.assertNotIn("closed the connection of", node.log())


class ReleaseTests(PeerConnectionTestCase):
    def test_both_roles(self) -> None:
        """Whichever program leads, the other one gets a snapshot of many windows, and serves after an idle time."""
        old, new, _ = nodes = self.make_mixed_cluster(snapshotThreshold=20_000, snapshotInterval=0.2)
        for leader, follower in ((new, old), (old, new)):
            self.make_leader(leader)
            follower.kill()
            missed = leader.status()["applied_index"] + 2
            while leader.status()["first_index"] <= missed:
                self.put_megabytes(leader, 10)
            follower.start(first_path=released_program(self.release) if follower is old else None)
            self.wait_ready(follower)
            time.sleep(4)  # longer than the limit of silence
            self.wait_logged(leader, f"{follower.name} has installed the snapshot")
            self.assertEqual(follower.set("k", leader.name).status, 200)
            self.assertEqual([node.get("k") for node in nodes], [leader.name] * 3)
        self.assert_same_state(nodes)
        self.assert_no_connection_aborted()


class PausedFollowerTests(PeerConnectionTestCase):
    def test_plain(self) -> None:
        """A paused follower keeps its connections, also the one whose buffers are full, and causes no election."""
        self.pause_follower()

    def test_tls(self) -> None:
        """The same holds with TLS."""
        self.pause_follower(tls=True)

    def pause_follower(self, **settings: Any) -> None:
        nodes = self.make_cluster(**settings)
        leader = self.leader(nodes)
        follower, term = next(node for node in nodes if node is not leader), leader.status()["term"]
        self.wait_until(lambda: not any(node.status()["unreachable"] for node in nodes), "all connections")
        # Voters connect to each other's RPC ports too. This waits for these handshakes, which a pause would time out.
        for node in nodes:
            self.assertEqual(node.request("GET", "/v1/cluster/status").status, 200)
        follower.signal(signal.SIGSTOP)
        self.put_megabytes(leader, 8)
        time.sleep(12)
        self.assertIn("its process does not respond", str(leader.status()["unreachable"]))
        follower.signal(signal.SIGCONT)
        self.assert_same_state(nodes)
        self.assertEqual([node.status()["term"] for node in nodes], [term] * 3)
        self.assert_no_connection_aborted()
