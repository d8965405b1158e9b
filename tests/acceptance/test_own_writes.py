"""Stale reads on real followers, beside a node of the last release."""

from tests.functional.processes import STEADY, FunctionalTestCase, Node, free_port
from tests.support.released.programs import released_program

ONLY_NODES = True


class OwnWriteTests(FunctionalTestCase):
    """One node of the last release, and two of this program."""

    timeout = 600

    def hand_to(self, node: Node) -> None:
        path = "/v1/cluster/transfer-leadership"
        self.wait_until(lambda: node.request("POST", path, {"to": node.name}).status == 200, f"{node.name} to lead")
        self.wait_ready(*self.nodes)

    def test_beside_release(self) -> None:
        """Under either leader, a follower reads its own writes; after a restart without one, it refuses."""
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("old", "new", "follower")}
        old, new, follower = (self.make_node(name, peers=peers, **STEADY) for name in peers)
        old.start(first_path=released_program())
        new.start()
        follower.start()
        self.wait_ready(old, new, follower)
        for leader in (old, new):
            self.hand_to(leader)
            self.assertEqual(old.set("k", "through the release").status, 200)
            for number in range(100):
                self.assertEqual(follower.set("k", str(number)).status, 200)
                self.assertEqual(follower.get("k", "stale"), str(number))
        old.kill()
        self.assertEqual(follower.set("k", "last").status, 200)
        new.kill()
        self.assertEqual(follower.get("k", "stale"), "last")
        follower.stop()
        follower.start()
        self.wait_until(follower.status, "the restart")
        self.assertEqual(follower.request("GET", "/v1/kv/k?consistency=stale").status, 503)
        old.start(first_path=released_program())
        self.wait_ready(follower)
        self.assertEqual(follower.get("k", "stale"), "last")
