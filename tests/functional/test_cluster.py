"""A cluster of three nodes under load, while nodes are killed, paused and restarted. No acknowledged write is lost."""

import signal
import time

from tests.functional.cluster_test_case import ClusterTestCase, metrics_of
from tests.functional.load import Load, PlainWriter
from tests.functional.processes import STEADY, Node, sleep


class UseTests(ClusterTestCase):
    """Requests without failures."""

    def test_write_through_each_node(self) -> None:
        """A write through any node can be read through any other at once, and all states are equal in the end."""
        nodes = self.make_cluster(**STEADY)
        for writer in nodes:
            for reader in nodes:
                value = f"{writer.name} for {reader.name}"
                answer = writer.set("k", value)
                self.assertEqual(answer.status, 200, answer.body)
                self.assertEqual(reader.get("k"), value)
        self.assertEqual(nodes[-1].status()["revision"], 9)
        self.assertEqual(nodes[1].request("DELETE", "/delete?key=k").json["deleted"], True)
        self.assertIsNone(nodes[2].get("k"))
        self.assert_same_state(nodes)

    def test_leader_in_every_answer(self) -> None:
        """The responses of all nodes have the HTTP address of the same leader."""
        nodes = self.make_cluster(**STEADY)
        leader = self.leader(nodes)
        for node in nodes:
            headers = node.set("k", "v").headers
            self.assertEqual(headers["x-raft-node"], node.name)
            self.assertEqual(headers["x-raft-leader"], f"127.0.0.1:{leader.http_port}")

    def test_cluster_by_each_node(self) -> None:
        """Each node returns all three members, with the data that only the leader has."""
        nodes = self.make_cluster()

        def healthy(node: Node) -> list[str]:
            return [member["id"] for member in node.request("GET", "/v1/cluster").json["members"] if member["healthy"]]

        for node in nodes:
            self.wait_until(lambda node=node: healthy(node) == ["n1", "n2", "n3"], "three healthy members")


class FailureTests(ClusterTestCase):
    """Requests while nodes fail."""

    async def test_kill_the_leader_under_load(self) -> None:
        """After kill -9 of the leader, writes resume, and every acknowledged one is read back."""
        nodes = self.make_cluster(electionTimeout=1.0, heartbeatInterval=0.1)
        load = Load(nodes)
        await load.wait_for_writes()
        victim = self.leader(nodes)
        killed = time.monotonic()
        victim.kill()
        await load.wait_for_writes()
        pause = load.longest_pause_since(killed)
        await load.stop()
        print(
            f"\n      leader killed under load: {len(load.acknowledged)} acknowledged, {load.failed} failed; "
            f"writes went on after {pause:.2f} s ({pause / 1.0:.2f} election time-outs) ",
            end="",
        )
        survivors = [node for node in nodes if node is not victim]
        self.assertIn("\nraftkv_leaders_gone_total 1", "".join(map(metrics_of, survivors)), self.logs())
        for node in survivors:
            await self.verify(node, load)
        victim.start()
        self.wait_ready(victim)
        await self.verify(victim, load)
        self.assert_same_state(nodes)

    async def test_kill_one_after_the_other(self) -> None:
        """Killing each node in turn under load, with a restart in between, loses nothing."""
        nodes = self.make_cluster()
        load = Load(nodes)
        for node in nodes:
            await load.wait_for_writes()
            node.kill()
            await load.wait_for_writes()
            node.start()
            self.wait_ready(node)
        await load.stop()
        for node in nodes:
            await self.verify(node, load)
        self.assert_same_state(nodes)

    async def test_kill_all(self) -> None:
        """Killing all nodes at once under load loses nothing that was acknowledged (B51)."""
        nodes = self.make_cluster()
        load = Load(nodes)
        await load.wait_for_writes()
        for node in nodes:
            node.signal(signal.SIGKILL)
        for node in nodes:
            node.wait()
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        await load.stop()
        for node in nodes:
            await self.verify(node, load)
        self.assert_same_state(nodes)

    async def test_paused_leader(self) -> None:
        """A leader that is stopped and wakes up neither loses writes nor answers reads from its past (B28, B30)."""
        nodes = self.make_cluster()
        load = Load(nodes)
        await load.wait_for_writes()
        paused = self.leader(nodes)
        others = [node for node in nodes if node is not paused]
        self.assertEqual(paused.set("k", "old").status, 200)
        paused.signal(signal.SIGSTOP)
        successor = self.leader(others)
        self.assertEqual(successor.set("k", "new").status, 200)
        await load.wait_for_writes()
        paused.signal(signal.SIGCONT)
        self.assertEqual(paused.get("k"), "new")
        await load.stop()
        for node in nodes:
            await self.verify(node, load)
        self.assert_same_state(nodes)

    async def test_paused_follower(self) -> None:
        """Writes continue while a follower is stopped, and it catches up afterwards."""
        nodes = self.make_cluster(**STEADY)
        leader = self.leader(nodes)
        follower = next(node for node in nodes if node is not leader)
        load = Load([node for node in nodes if node is not follower])
        await load.wait_for_writes()
        follower.signal(signal.SIGSTOP)
        await load.wait_for_writes(500)
        self.assertEqual(self.leader(nodes), leader)
        follower.signal(signal.SIGCONT)
        await load.stop()
        await self.verify(follower, load)
        self.assert_same_state(nodes)

    async def test_stop_in_turn_under_load(self) -> None:
        """Stopping each node in turn hands leadership over, exits with 0 and loses nothing."""
        nodes = self.make_cluster()
        load = Load(nodes)
        await load.wait_for_writes()
        longest = 0.0
        for _ in nodes:
            leader = self.leader(nodes)
            moment = time.monotonic()
            leader.signal(signal.SIGTERM)
            while leader.is_running:
                await sleep(0.05)
            self.assertEqual(leader.wait(), 0, leader.log())
            await load.wait_for_writes()
            longest = max(longest, load.longest_pause_since(moment))
            leader.start()
            self.wait_ready(leader)
        await load.stop()
        print(f"\n      leaders stopped in turn: longest pause {longest:.2f} s, {load.failed} failed ", end="")
        for node in nodes:
            await self.verify(node, load)
        self.assert_same_state(nodes)

    async def test_stop_without_retries(self) -> None:
        """Leaders are stopped in turn and transfer leadership to nodes that have just started. Writes wait for the
        successor, so none fails even without retries. A stopping node announces this in its last response, then closes
        its port."""
        nodes = self.make_cluster(electionTimeout=1.0, heartbeatInterval=0.1)
        writers = {node.name: [PlainWriter(node, number) for number in range(2)] for node in nodes}
        await sleep(1)
        pauses = []
        for _ in nodes:
            leader = self.leader(nodes)
            moment = time.monotonic()
            leader.signal(signal.SIGTERM)
            while leader.is_running:
                await sleep(0.02)
            self.assertEqual(leader.wait(), 0, leader.log())
            await sleep(1)
            for name, theirs in writers.items():
                if name != leader.name:
                    pauses += [writer.pause_since(moment) for writer in theirs]
            leader.start()
            self.wait_ready(leader)
        everybody = [writer for theirs in writers.values() for writer in theirs]
        for writer in everybody:
            writer.stop()
        failed = [failure for writer in everybody for failure in writer.failed]
        written = sum(len(writer.times) for writer in everybody)
        print(
            f"\n      leaders stopped under clients without retries: {written} acknowledged, {len(failed)} failed; "
            f"longest pause at the other nodes {max(pauses):.3f} s ",
            end="",
        )
        self.assertEqual(failed, [])
        self.assertGreater(min(len(writer.times) for writer in everybody), 0)

    def test_no_majority(self) -> None:
        """Without a majority, reads and writes fail in bounded time; they succeed again with a majority."""
        nodes = self.make_cluster()
        self.assertEqual(nodes[0].set("k", "v").status, 200)
        self.wait_until(lambda: nodes[0].get("k", "stale") == "v", "the news of the commitment")
        nodes[1].kill()
        nodes[2].kill()
        for answer in (nodes[0].set("k", "w"), nodes[0].request("GET", "/get?key=k")):
            self.assertIn(answer.status, (503, 504), answer.body)
            self.assertIn(answer.json["error"]["code"], ("no_leader", "timeout"))
        self.assertEqual(nodes[0].get("k", "stale"), "v")
        nodes[1].start()
        self.wait_ready(nodes[0], nodes[1])
        self.assertEqual(nodes[0].set("k", "x").status, 200)
        self.assertEqual(nodes[1].get("k"), "x")

    async def test_follower_behind_a_snapshot(self) -> None:
        """A follower whose log was compacted away meanwhile is sent a snapshot and holds the same in the end."""
        nodes = self.make_cluster(snapshotThreshold=20_000, snapshotInterval=0.2)
        leader = self.leader(nodes)
        follower = next(node for node in nodes if node is not leader)
        follower.kill()
        load = Load([node for node in nodes if node is not follower])
        while not leader.status()["snapshot_index"]:
            await load.wait_for_writes()
        await load.stop()
        follower.start()
        self.wait_ready(follower)
        await self.verify(follower, load)
        self.assert_same_state(nodes)
        self.wait_until(lambda: follower.status()["snapshot_index"], "a snapshot")
