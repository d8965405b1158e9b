"""The messages and actions of a node that cannot reach other members."""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred, fail, succeed
from twisted.logger import formatEvent

from raftkv.errors import NoLeader
from raftkv.membership import MemberAddresses, NewerConfiguration
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.ready import Role, SoftState
from raftkv.server.readiness import Reachability
from tests.unit.server.logging_test_case import LoggingTestCase

ELECTION_TICKS = 10


class Others:
    """The ways to the other members, and what they answer."""

    def __init__(self) -> None:
        self.unreached: dict[str, str] = {}
        self.refusals: dict[str, str] = {}
        self.prepared: list[str] = []
        self.asked: list[str] = []
        self.suggested: dict[str, str] = {}
        self.answers: dict[str, Any] = {}

    def problems(self) -> Mapping[str, str]:
        return self.unreached

    def known_peers(self) -> Mapping[str, Any]:
        return {}

    def suggest(self, addresses: Mapping[str, str]) -> None:
        self.suggested.update(addresses)

    def prepare(self, rpc_addr: str) -> None:
        self.prepared.append(rpc_addr)

    def problem(self, rpc_addr: str) -> str:
        return self.refusals.get(rpc_addr, "")

    def call(self, rpc_addr: str, name: str, arguments: Mapping[str, Any]) -> Deferred[Any]:
        self.asked.append(rpc_addr)
        return succeed(self.answers[name]) if name in self.answers else fail(NoLeader())


class ReachabilityTests(LoggingTestCase):
    """Node ``a`` of three."""

    def setUp(self) -> None:
        super().setUp()
        members = {name: Member(id=name, rpc_addr=f"{name}:rpc") for name in "abc"}
        self.node = SimpleNamespace(
            node_id="a",
            role=Role.FOLLOWER,
            leader=None,
            configuration=Configuration(members=members, voters=frozenset(members)),
            configuration_index=5,
        )
        self.others: Any = Others()
        directory: Any = SimpleNamespace(
            addresses=lambda name: MemberAddresses(rpc_addr=f"{name}:rpc" if name is not None else "")
        )
        node: Any = self.node
        self.later = NewerConfiguration(node=node)
        self.reachability = Reachability(
            node=node,
            directory=directory,
            transport=self.others,
            forwarder=self.others,
            newer_configuration=self.later,
            join_addresses=("d:rpc",),
            election_ticks=ELECTION_TICKS,
            former_members=frozenset,
        )

    def run_for(self, timeouts: int) -> list[str]:
        """Let election timeouts pass; return what was logged in them."""
        self.lines.clear()
        for _ in range(timeouts * ELECTION_TICKS):
            self.reachability.tick()
        return [formatEvent(line) for line in self.lines if line["log_namespace"].endswith("Reachability")]

    def test_no_leader(self) -> None:
        """Without a leader, readiness and errors name the members that are not reached."""
        self.assertEqual(self.reachability.problem(), "no leader is known")
        self.assertEqual(str(self.reachability.error()), str(NoLeader()))
        self.others.unreached = {"b": "b cannot be reached at b:1 (no answer)"}
        self.assertEqual(self.reachability.problem(), "no leader is known; b cannot be reached at b:1 (no answer)")
        self.assertEqual(str(self.reachability.error()), self.reachability.problem())

    def test_leader_without_rpc_port(self) -> None:
        """A node that cannot forward writes says at which address it cannot reach the leader, and why."""
        self.node.leader = "b"
        self.reachability.soft_state_changed(SoftState(role=Role.FOLLOWER, term=1, leader="b"))
        self.assertEqual((self.others.prepared, self.reachability.problem()), (["b:rpc"], ""))
        self.others.refusals["b:rpc"] = "b:rpc: connection refused"
        expected = "b leads, but its RPC port cannot be reached (rpcAddr): b:rpc: connection refused"
        self.assertEqual((self.reachability.problem(), str(self.reachability.error())), (expected, expected))
        self.assertEqual(self.run_for(5), [f"a: {expected}"])
        self.node.role, self.node.leader = Role.LEADER, "a"
        self.assertEqual(self.reachability.problem(), "")

    def test_connected_before_an_election(self) -> None:
        """A follower also connects to the other voters that are up, since a later connection waits behind clients."""
        self.node.leader = "b"
        self.run_for(1)
        self.assertEqual(self.others.prepared, ["b:rpc", "c:rpc"])
        self.others.prepared, self.others.unreached = [], {"c": "c cannot be reached at c:1 (no answer)"}
        self.run_for(1)
        self.assertEqual(self.others.prepared, ["b:rpc"])

    def test_log(self) -> None:
        """What is not reached is logged after a while, again when it changes, and when all is well."""
        self.node.leader = "b"
        self.others.unreached = {"c": "c cannot be reached at c:1 (no answer)"}
        self.assertEqual(self.run_for(2), [])
        self.assertEqual(self.run_for(100), ["a: c cannot be reached at c:1 (no answer)"])
        for reason in ("refused", "no answer") * 15:
            self.others.unreached = {"c": f"c cannot be reached at c:1 ({reason})"}
            self.assertLessEqual(len(self.run_for(1)), 1)
        self.others.unreached = {}
        self.assertEqual(self.run_for(40), ["a is connected to all other members"])

    def test_asks_for_addresses(self) -> None:
        """Without a leader, the members that answer are asked where those are that this node cannot find."""
        self.run_for(5)
        self.assertEqual(self.others.asked, [])
        self.others.unreached = {"c": "c cannot be reached at c:1 (no answer)"}
        self.run_for(6)
        self.assertEqual(sorted(set(self.others.asked)), ["b:rpc", "c:rpc", "d:rpc"])
        self.others.answers["cluster"] = {
            "members": ({"id": "c", "raft_addr": "new:1"}, {"id": "x", "raft_addr": "x:1"})
        }
        self.run_for(1)
        self.assertEqual(self.others.suggested, {"c": "new:1"})
        for nonsense in ((), {}, 5, {"members": 5}, {"members": (5,)}, {"members": ({"id": "c"},)}):
            self.others.answers["cluster"] = nonsense
            self.assertIn("malformed response", "".join(self.run_for(1)))
        self.assertEqual(self.others.suggested, {"c": "new:1"})

    def test_leader_asks(self) -> None:
        """A leader that lacks members asks, too: its own file may have the only address that is right."""
        self.node.role, self.node.leader = Role.LEADER, "a"
        self.others.unreached = {"c": "c cannot be reached at c:1 (no answer)"}
        self.run_for(4)
        self.assertIn("d:rpc", self.others.asked)

    def test_later_configuration(self) -> None:
        """A node that cannot answer the leader asks for the latest configuration, and drops it when its log has it."""
        self.node.leader = "b"
        self.others.unreached = {"c": "c cannot be reached at c:1 (no answer)"}
        self.run_for(2)
        self.assertEqual(self.others.asked, [], "the leader will find it")
        later = self.node.configuration.members["b"]
        configuration = Configuration(members={"b": later}, voters=frozenset("b"))
        self.others.answers["cluster"] = {"members": ()}
        self.others.answers["membership"] = {
            "configuration": configuration.encode().decode(),
            "configuration_index": 7,
        }
        self.others.unreached = {"b": "b cannot be reached at b:1 (another data directory)"}
        self.run_for(1)
        self.assertEqual(self.later.members(), {"b": later})
        self.node.configuration_index = 7
        self.assertEqual(self.later.members(), {})
