"""Members that find each other again after their addresses have changed."""

import dataclasses
from collections.abc import Mapping

from raftkv.interfaces import Identity, Standing
from raftkv.protocols.framing import FrameLimits
from raftkv.protocols.raft_port.state_probe import probe_state
from raftkv.raft.messages import AppendEntriesResponse
from tests.unit.protocols.peer_test_case import PeerTestCase, members

from .support import identity, warnings


def moved(name: str, address: str, cluster_id: str = "c1") -> Identity:
    """Return the identity of a node at another address than its usual one."""
    return dataclasses.replace(identity(name, cluster_id), raft_addr=address)


class NewAddressTests(PeerTestCase):
    """The configuration in the log has the old addresses ``NAME:raft``."""

    def restart(self, addresses: Mapping[str, str], *, know: str = "abc") -> None:
        """Start nodes at new addresses.

        :param know: nodes whose configuration file has the new addresses.
        """
        for name, address in addresses.items():
            node = self.node(name, who=moved(name, address))
            node.suggest(addresses if name in know else {each: f"{each}:raft" for each in addresses})
            node.set_members(members("a", "b", "c"))

    def assert_connected(self, *names: str) -> None:
        """Check that these nodes are connected to each other in both directions."""
        for name in names:
            self.assertEqual(self.nodes[name].connected_peers(), set(names) - {name}, name)

    def test_all_addresses_changed(self) -> None:
        """Nodes that all have new addresses find each other at those in their configuration files."""
        self.restart({"a": "10.1.0.1:1", "b": "10.1.0.2:1", "c": "[fd00::3]:1"})
        self.network.advance(3)
        self.assert_connected("a", "b", "c")
        self.assertEqual([node.problems() for node in self.nodes.values()], [{}, {}, {}])

    def test_one_file_is_new(self) -> None:
        """A node that reaches the others is also reached by them, whatever addresses their files have."""
        self.restart({"a": "x:1", "b": "y:1", "c": "z:1"}, know="a")
        self.network.advance(3)
        self.assertEqual(self.nodes["a"].connected_peers(), {"b", "c"})
        self.assertEqual(self.nodes["b"].connected_peers(), {"a"})
        self.assertEqual(self.nodes["c"].connected_peers(), {"a"})

    def test_addresses_exchanged(self) -> None:
        """Members that have exchanged their addresses find each other after one that was found has written the
        addresses to the configuration."""
        addresses = {"a": "b:raft", "b": "c:raft", "c": "a:raft"}
        self.restart(addresses, know="")
        self.network.advance(3)
        self.assertEqual(self.nodes["a"].connected_peers(), {"b", "c"})
        for node in self.nodes.values():
            node.set_members(members("a", "b", "c", **addresses))
        self.network.advance(3)
        self.assert_connected("a", "b", "c")

    def test_old_address_of_another_cluster(self) -> None:
        """A member is found although a node of another cluster has its old address."""
        self.node("stranger", who=moved("b", "b:raft", "c2"))
        self.restart({"a": "a:raft", "b": "new:1"}, know="a")
        self.network.advance(5)
        self.assertEqual(self.nodes["a"].connected_peers(), {"b"})

    def test_old_address_of_another_member(self) -> None:
        """A member keeps its connections after it has taken over the address of one that is down."""
        self.restart({"a": "a:raft", "c": "b:raft"})
        self.network.advance(3)
        self.receivers["a"].unreachable.clear()
        self.network.advance(9)
        self.assert_connected("a", "c")
        self.assertEqual(self.receivers["a"].unreachable, [])

    def test_same_address_in_other_words(self) -> None:
        """This also holds if the two addresses are spelled differently: the member's connection is replaced once, not
        every second."""
        self.network.aliases["c.example:1"] = "b:raft"
        self.restart({"a": "a:raft", "c": "c.example:1"})
        self.network.advance(3)
        self.receivers["a"].unreachable.clear()
        self.network.advance(60)
        self.assertLessEqual(len(self.receivers["a"].unreachable), 7)

    def test_configuration_follows(self) -> None:
        """A connection to a new address stays open when the configuration gets this address."""
        self.restart({"a": "x:1", "b": "y:1"})
        self.network.advance(3)
        for name in "ab":
            self.nodes[name].set_members(members("a", "b", "c", a="x:1", b="y:1"))
        self.network.advance(1)
        self.assertEqual((self.receivers["a"].unreachable, self.receivers["b"].unreachable), ([], []))
        self.assert_connected("a", "b")

    def test_older_configuration(self) -> None:
        """A member that has sent its new address stays reachable if an older configuration arrives, such as
        that of a snapshot."""
        self.node("b", who=moved("b", "new:1")).set_members(members("a", "b"))
        self.node("a").set_members(members("a", "b", b="older:1"))
        self.network.advance(3)
        self.nodes["a"].set_members(members("a", "b", b="oldest:1"))
        self.network.advance(3)
        self.assert_connected("a", "b")

    def test_wiped(self) -> None:
        """A node with another data directory is not accepted as the member, at any address."""
        named = members("a", "b")
        member = dataclasses.replace(named.members["b"], incarnation="former")
        self.node("b", who=moved("b", "new:1"))
        self.node("a").suggest({"b": "new:1"})
        self.nodes["a"].set_members(dataclasses.replace(named, members={**named.members, "b": member}))
        self.network.advance(5)
        self.assertEqual(self.nodes["a"].connected_peers(), frozenset())
        self.assertIn("data directory", self.nodes["a"].problems()["b"])

    def test_wiped_and_moved(self) -> None:
        """A member that has lost its disk gets a response although it sends the cluster id of the new
        addresses; an unknown node does not."""
        self.restart({"a": "a:raft"})
        for name, answered in (("b", True), ("x", False)):
            asked = probe_state(
                self.network.client("a:raft"),
                peer="a",
                identity=identity(name, "another"),
                clock=self.clock,
                limits=FrameLimits(),
                warnings=warnings(self.clock)[1],
            )
            self.network.flush()
            if answered:
                self.assertEqual(self.successResultOf(asked), Standing(identity=identity("a"), holds=True))
            else:
                self.assertIn("belongs to cluster 'another'", str(self.failureResultOf(asked).value))

    def test_later_configuration(self) -> None:
        """A data directory that only a later configuration names gets the messages for the member, but its responses
        are ignored."""
        self.node("b")
        self.node("a").set_members(members("a", "b"))
        named = members("a", "b")
        former = dataclasses.replace(named.members["b"], incarnation="former")
        self.nodes["a"].set_members(dataclasses.replace(named, members={**named.members, "b": former}))
        self.network.advance(1)
        self.assertEqual(self.nodes["a"].connected_peers(), frozenset())
        later = {"b": dataclasses.replace(former, incarnation="inc-b")}
        self.nodes["a"].trust(lambda: later)
        self.network.advance(2)
        self.assertEqual(self.nodes["a"].connected_peers(), {"b"})
        self.nodes["b"].set_members(members("a", "b"))
        self.network.advance(2)
        answer = AppendEntriesResponse(term=1, sender="b", to="a", success=True, match_index=1)
        self.nodes["b"].send([answer])
        self.network.flush()
        self.assertEqual(self.receivers["a"].messages, [])

    def test_problems(self) -> None:
        """A node reports the members that it cannot reach, the addresses that it tries, and the reasons."""
        self.restart({"a": "a:raft"})
        self.nodes["a"].suggest({"b": "10.1.0.2:1"})
        self.network.advance(3)
        problems = self.nodes["a"].problems()
        self.assertIn("b cannot be reached at b:raft (", problems["b"])
        self.assertIn("10.1.0.2:1 (", problems["b"])
        self.assertIn("c cannot be reached at c:raft (", problems["c"])

    def test_own_port_not_reached(self) -> None:
        """A node that others cannot connect to reports its own address."""
        self.network.aliases["b:raft"] = "nowhere:1"
        self.restart({"a": "a:raft"})
        self.nodes["a"].suggest({"b": "b.example:1"})
        self.network.aliases["b.example:1"] = "b2:1"
        self.node("b", who=moved("b", "b2:1"))
        self.network.advance(3)
        self.assertEqual(
            self.nodes["a"].problems()["b"], "b does not connect to this node at a:raft (raft.advertisedAddr)"
        )
