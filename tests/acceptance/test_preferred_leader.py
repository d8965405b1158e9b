"""``raft.leaderPriority`` and reads on real nodes, one of which runs the last release."""

import signal
from concurrent.futures import ThreadPoolExecutor

from twisted.internet import reactor
from twisted.internet.task import deferLater

from tests.functional.load import Load
from tests.functional.processes import free_port
from tests.support.released.programs import MixedClusterTestCase


class PreferredLeaderTests(MixedClusterTestCase):
    """n1 runs the release."""

    timeout = 300

    def assert_reads_see_writes(self) -> None:
        """Let several clients write on one node, and read on the next."""

        def write_and_read(number: int) -> None:
            writer, reader = self.nodes[number % 3], self.nodes[(number + 1) % 3]
            path = f"/v1/kv/key{number}"
            revision = writer.request("PUT", path, b"v").json["revision"]
            self.assertEqual(reader.request("GET", path).json["mod_revision"], revision)

        with ThreadPoolExecutor(9) as clients:
            list(clients.map(write_and_read, range(90)))

    async def test_reload(self) -> None:
        """Reads are current under either leader, and a reload moves leadership without a failed write."""
        old, other, preferred = nodes = self.make_mixed_cluster(electionTimeout=1.0, heartbeatInterval=0.1)
        for leader in (old, other):
            self.make_leader(leader)
            self.assert_reads_see_writes()
        load = Load(nodes, writers=3, pause_seconds=0.02)
        await load.wait_for_writes()
        preferred.configure(raft={**preferred.settings["raft"], "leaderPriority": 80})
        preferred.process.send_signal(signal.SIGHUP)
        while self.leader(nodes) is not preferred:
            await deferLater(reactor, 0.2)
        await load.wait_for_writes()
        await load.stop()
        self.assertEqual(load.failed, 0)
        await self.verify(old, load)

        def reported() -> list[tuple[int | None, bool]]:
            members = old.request("GET", "/v1/cluster").json["members"]
            return [(each["leader_priority"], bool(each["round_trip"])) for each in members]

        self.wait_until(lambda: reported() == [(50, True), (50, True), (80, False)], "priorities and round trips")

    def test_closed_rpc_port(self) -> None:
        """A preferred node of the release leads only after its RPC port can be reached, and passes leadership back."""
        old, leader, _ = nodes = self.make_mixed_cluster(electionTimeout=1.0, heartbeatInterval=0.1)
        self.make_leader(leader)
        raft = old.settings["raft"]
        old.configure(raft={**raft, "leaderPriority": 100}, rpcAdvertisedAddr=f"127.0.0.1:{free_port()}")
        self.restart_with(old, self.release)
        self.wait_until(lambda: old.status()["uptime"] > 10, "twice the usual wait")
        self.assertIsNot(self.leader(nodes), old)
        self.wait_logged(self.leader(nodes), "cannot reach its RPC port")
        self.assertIn("n1 follows, but its RPC port", str(self.leader(nodes).status()["unreachable"]))
        self.make_leader(old)
        old.configure(raft={**raft, "leaderPriority": 0})
        old.process.send_signal(signal.SIGHUP)
        self.wait_until(lambda: self.leader(nodes) is not old, "the way back")
        old.configure(raft={**raft, "leaderPriority": 100}, rpcAdvertisedAddr=old.settings["rpcAddr"])
        self.restart_with(old, self.release)
        self.wait_until(lambda: self.leader(nodes) is old, "the preferred leader")
