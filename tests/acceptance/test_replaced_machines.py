"""Real nodes that are replaced under new names, also beside earlier releases."""

import signal
from collections.abc import Sequence

from tests.acceptance.bystander import Bystander
from tests.functional.discovering import DiscoveryTestCase
from tests.functional.load_test_case import LoadTestCase
from tests.functional.processes import Node, is_ready
from tests.support.released.programs import MixedClusterTestCase, released_program


class ReplacedMachineTests(DiscoveryTestCase, MixedClusterTestCase):
    timeout = 900

    def voters(self) -> set[str]:
        leader = self.leader([node for node in self.ports if node.is_running and "role" in (node.status() or ())])
        return {each["id"] for each in leader.request("GET", "/v1/cluster").json["members"] if each["role"] == "voter"}

    def wait_for_voters(self, *nodes: Node) -> None:
        names = {node.name for node in nodes}
        self.wait_until(lambda: self.voters() == names, f"the voters {sorted(names)}", limit_seconds=120)

    def test_ten_replacements(self) -> None:
        """With an etcd source, a cluster tolerates a failure after stops and crashes, and its first node can return."""
        source = f"etcd:{self.start_etcd().url}/kv"
        nodes = self.make_nodes(source, 13)
        self.start(*nodes[:3])
        self.enterContext(Bystander(nodes, discover=source))
        for number, (old, new) in enumerate(zip(nodes, nodes[3:], strict=False)):
            self.call(f"incr n -a {old.url}")
            self.start(new)
            self.wait_until(lambda new=new: new.name in self.voters(), "the new voter")
            if number % 5 == 4:
                old.kill()
                self.wait_for_voters(*nodes[number + 1 : number + 4])
            else:
                self.assertEqual(old.stop(), 0)
        self.wait_until(lambda: self.call(f"member list -a {new.url}").count("former") == 10, "the former members")
        self.assertIn("all 3 nodes answer", self.raftkv("doctor", "-a", new.url).stdout)
        nodes[10].kill()
        self.assertEqual(self.call(f"incr n -a {new.url} --timeout 30").strip(), "11")
        self.start(nodes[0])
        self.wait_for_voters(nodes[0], *nodes[11:])
        self.assertNotIn("Traceback", "".join(node.log() for node in nodes))

    def test_beside_release(self) -> None:
        """The release follows a replacement, gives a vote back as leader, and opens the data of a former member."""
        kept, replaced, leader, new = nodes = self.make_nodes(self.names.source, 4)
        self.publish(nodes[:3])
        for node in (kept, replaced):
            node.start(first_path=released_program())
        self.start(leader)
        self.call(f"set k v -a {leader.url}")
        self.enterContext(Bystander(nodes, discover=self.names.source))
        self.publish(nodes)
        self.start(new)
        self.wait_for_voters(*nodes)
        for gone in (replaced, new):
            self.make_leader(leader)
            rest = [node for node in nodes if node is not gone]
            gone.kill()
            self.publish(rest)
            self.wait_for_voters(*rest)
            self.call(f"member transfer {kept.name} -a {leader.url}")
            self.publish(nodes)
            gone.start(first_path=released_program())
            self.wait_for_voters(*nodes)
        self.restart_with(leader, self.release)
        self.assertEqual([node.get("k") for node in nodes], ["v"] * 4)

    def test_readiness_beside_release(self) -> None:
        """New nodes replace those of the last release by readiness alone, while the source lists the stopped ones."""
        nodes = self.make_nodes(self.names.source, 6)
        old, new = nodes[:3], nodes[3:]
        self.publish(old)
        for node in old:
            node.start(first_path=released_program())
        self.wait_ready(*old, limit_seconds=90)
        self.make_leader(old[2])
        self.enterContext(Bystander(nodes, discover=self.names.source))
        for number, (gone, added) in enumerate(zip(old, new, strict=True)):
            self.publish(nodes[max(number - 1, 0) : number + 4])
            added.start()
            if number:
                self.wait_until(lambda added=added: added.name in self.voters(), "the new voter", limit_seconds=60)
                self.wait_until(lambda added=added: b"lose their votes" in self.readiness(added), "the reason")
                self.publish(nodes[number : number + 4])
            self.wait_ready(added, limit_seconds=90)
            self.assertEqual(self.voters(), {node.name for node in nodes[number : number + 4]})
            self.assertEqual(gone.stop(), 0)
            self.assertEqual(self.call(f"incr n -a {added.url} --timeout 30").strip(), str(number + 1))
        self.assertEqual([node.status()["alarms"] for node in new], [[]] * 3)
        self.publish(new)
        self.wait_for_voters(*new)  # with four voters, the restart would end the majority
        self.restart_with(new[0], self.release)

    def readiness(self, node: Node) -> bytes:
        return node.request("GET", "/health/ready").body


class WholeSetTests(DiscoveryTestCase, LoadTestCase, MixedClusterTestCase):
    """A tool replaces three machines while clients write. The source keeps listing the stopped ones."""

    timeout = 600

    async def begin(self, released: int = 0) -> tuple[list[Node], list[Node]]:
        """Return the running old nodes, of which so many have a release, and the new ones."""
        nodes = self.make_nodes(self.names.source, 6, voters=3)
        old, new = nodes[:3], nodes[3:]
        self.publish(old)
        for number, node in enumerate(old):
            node.start(first_path=released_program() if number < released else None)
        self.wait_ready(*old, limit_seconds=90)
        self.nodes = old
        self.make_leader(old[2])
        self.nodes = nodes
        self.publish(nodes)
        self.enterContext(Bystander(nodes, discover=self.names.source))
        await self.switch_load()
        return old, new

    def add(self, *nodes: Node) -> None:
        for node in nodes:
            node.start()
        self.wait_until(lambda: all(map(is_ready, nodes)), "the new nodes", limit_seconds=110)
        self.assertEqual([node.name for node in nodes if "join_incomplete" in node.status()["alarms"]], [])

    def end(self, nodes: Sequence[Node], number: int) -> None:
        for node in nodes:
            node.signal(number)
        self.assertEqual({node.wait(40) for node in nodes}, {0 if number == signal.SIGTERM else -number})

    def voters_of(self, nodes: Sequence[Node]) -> list[str]:
        members = self.leader(nodes).request("GET", "/v1/cluster").json["members"]
        return [each["id"] for each in members if each["role"] == "voter"]

    async def assert_carried_by(self, nodes: list[Node]) -> None:
        """Check that only these nodes vote, and that each has every acknowledged write."""
        self.assertEqual(self.voters_of(nodes), [node.name for node in nodes])
        self.assertNotIn("Traceback", "".join(node.log() for node in self.nodes))
        everyone, self.nodes = self.nodes, nodes
        try:
            await self.finish()
        finally:
            self.nodes = everyone

    async def test_clean_stops(self) -> None:
        """The old nodes are stopped together as soon as all new ones are ready."""
        old, new = await self.begin()
        await self.step(self.add, *new)
        await self.step(self.end, old, signal.SIGTERM)
        await self.assert_carried_by(new)

    async def test_kills(self) -> None:
        """The old nodes are killed together as soon as all new ones are ready."""
        old, new = await self.begin()
        await self.step(self.add, *new)
        await self.step(self.end, old, signal.SIGKILL)
        await self.assert_carried_by(new)

    async def test_given_up(self) -> None:
        """The new nodes are stopped together after they have got all votes, and log that they return them."""
        await self.give_up(*await self.begin())

    async def give_up(self, old: list[Node], new: list[Node]) -> None:
        await self.step(self.add, *new)
        listed = await self.step(self.call, f"member list -a {new[0].url}")
        self.assertEqual(listed.count("learner, standby"), 3, listed)
        await self.step(self.end, new, signal.SIGTERM)
        self.assertEqual([node.log().count("has given up its vote") for node in new], [1] * 3)
        await self.assert_carried_by(old)

    async def test_given_up_beside_release(self) -> None:
        """Nodes of the last release become standbys and get their votes back. That release opens this one's data."""
        old, new = await self.begin(released=2)
        await self.step(self.add, *new)
        self.assertEqual([node.status()["role"] for node in old], ["learner"] * 3)
        await self.step(self.end, new, signal.SIGTERM)
        await self.step(self.restart_with, old[2], self.release)
        await self.assert_carried_by(old)

    async def test_rolling_from_release(self) -> None:
        """Nodes of the last release, one of which leads, are replaced one at a time."""
        old, new = await self.begin(released=3)
        for number, (gone, added) in enumerate(zip(old, new, strict=True)):
            await self.step(self.add, added)
            await self.step(self.end, [gone], signal.SIGTERM)
            self.publish(self.nodes[number + 1 : number + 5])
        await self.step(self.wait_until, lambda: len(self.voters_of(new)) == 3, "three voters", 120)
        await self.assert_carried_by(new)
