"""The settings and decisions of nodes that use discovery; the simulator runs them together."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import Address, NodeConfig, parse_config
from raftkv.errors import ConfigurationError
from raftkv.interfaces import Identity, Standing
from raftkv.membership.discovered_founding import cluster_id_of
from raftkv.membership.discovery_services import MemberSearch, NodeFinder, NodeSurvey
from raftkv.membership.founding import Found
from raftkv.server.node_identity import founding_agreement, identity_of_new_node
from raftkv.testing.disk import MemoryDisk


def member(name: str, cluster_id: str) -> Standing:
    """Return the response of a node with data."""
    addresses = dict.fromkeys(("raft_addr", "rpc_addr", "http_addr"), f"{name}:1")
    return Standing(identity=Identity(cluster_id=cluster_id, node_id=name, incarnation=name, **addresses), holds=True)


class SettingsTests(SynchronousTestCase):
    """The section ``discovery``."""

    def parse(self, discovery: str, raft: str = "") -> NodeConfig:
        """Parse a file with these settings."""
        return parse_config(f"raft: {{nodeID: a, dataDir: d, {raft}}}\ndiscovery: {{{discovery}}}", "f")

    def test_who_decides(self) -> None:
        """A source never makes a cluster of one by default; ``raft.peers`` and ``raft.join`` have priority."""
        for raft, discovers in {
            "": True,
            "peers: {}": True,
            "peers: {a: a:1, b: b:1}": False,
            "join: b:1": False,
        }.items():
            config = self.parse("source: dns:kv", raft)
            self.assertEqual((config.is_alone, config.discovers_cluster), (False, discovers))

    def test_refused(self) -> None:
        """Settings that do not fit together are errors, which repeat no password."""
        for discovery, raft, expected in (
            ("expect: 3", "", "a source, as discovery.expect is set"),
            ("source: dns:kv, expect: 3", "peers: {a: a:1}", "either discovery.expect or raft.peers"),
            ("source: dns:kv, expect: 3", "join: a:1", "either discovery.expect or raft.join"),
            ("source: dns:kv, tokenFile: t", "", "only with an etcd or Consul"),
            ("source: dns:kv", "bindAddr: ':1'", "raft.advertisedAddr"),
            ("source: 'etcd:http://u:secret@e/kv'", "", "found text '***@e/kv'"),
        ):
            self.assertIn(expected, str(self.assertRaises(ConfigurationError, self.parse, discovery, raft)))


class AgreementTests(SynchronousTestCase):
    """The nodes a to d, which expect three. Each letter is a name and an address."""

    def setUp(self) -> None:
        self.disks = {name: MemoryDisk(name) for name in "abcd"}
        self.nodes: dict[str, Any] = {}
        for name in self.disks:
            self.start(name)

    def start(self, name: str, *, expect: int = 3, incarnation: str = "", encrypts: bool = False) -> None:
        """Start a node from its disk."""
        config = NodeConfig(node_id=name, data_dir=name, discovery_source="dns:kv", discovery_expect=expect)
        identity = identity_of_new_node(config, self.disks[name], make_id=lambda: incarnation or name)
        self.nodes[name] = founding_agreement(config, identity, self.disks[name], encrypts=encrypts)

    def rounds(self, names: str, listed: Any, **others: Standing) -> Any:
        """Let nodes decide in turn; return the last decision."""
        for name in names:
            nodes = {each: self.nodes[each] for each in listed if each in self.nodes}
            answers = {at: Standing(identity=n.own, holds=False, founding=n.report) for at, n in nodes.items()}
            survey = NodeSurvey(listed=(*listed, *others), answers=answers | others, silent={"x": "no answer"})
            decision = self.nodes[name].decide(survey)
        return decision

    def test_without_key(self) -> None:
        """No set is promised while one of its nodes lacks the key that another has, and that node says why."""
        for name in "ab":
            self.start(name, encrypts=True)
        self.assertIn("set encryption.keyFile of c", self.rounds("abcabcabc", "abc").advice)
        self.assertEqual({node.report.promised for node in self.nodes.values()}, {""})
        self.start("c", encrypts=True)
        self.assertIsInstance(self.rounds("abcabcabc", "abc"), Found)

    def test_reasons(self) -> None:
        """B95: a node says why it waits."""
        for listed, reason in {
            "ab": "found 2 of 3",
            "abcd": "stop the additional",
            "abcx": "x (no answer)",
            "bc": "does not list this node",
            "abc": "until b, c report",
        }.items():
            self.assertIn(reason, self.rounds("a", listed).reason)
        twin = Standing(identity=replace(self.nodes["b"].own, incarnation="other"), holds=False)
        self.assertIn("two nodes have the raft.nodeID b", self.rounds("a", "abc", e=twin).reason)
        self.assertIn(
            "e at e:1; another on f at f:1", self.rounds("a", "a", e=member("e", "one"), f=member("f", "two")).reason
        )

    def test_unused_ip_version(self) -> None:
        """Silent IPv6 addresses do not stop nodes that use only IPv4."""
        self.assertIsInstance(self.rounds("abcabc", [*"abc", "[::1]:1"]), Found)

    def test_only_joins(self) -> None:
        """A node founds nothing without ``expect``, or after it has seen a cluster."""
        self.start("b", expect=0)
        self.assertIn("not set", self.rounds("b", "abc").reason)
        self.assertEqual(self.rounds("a", "acd", e=member("e", "one")).addresses, ("e:1",))
        self.assertIn("one has existed", self.rounds("cda" * 4, "acd").reason)

    def test_promise_survives(self) -> None:
        """B96: after one node has founded the cluster, the others found no other, even after a restart."""
        self.assertIsInstance(self.rounds("abcabc", "abc"), Found)
        self.start("a")
        self.start("b")
        for name in "abd" * 5:
            self.assertNotIsInstance(self.rounds(name, "abd"), Found)
        self.assertIsInstance(self.rounds("a", "", c=member("c", cluster_id_of(self.nodes["c"].founders))), Found)

    def test_declined_promise(self) -> None:
        """A promise that another founder has not made does not prevent a later set."""
        self.rounds("abc", "abc")
        self.assertEqual(self.rounds("bcd" * 5, "bcd").configuration.voters, {*"bcd"})

    def test_lost_disk(self) -> None:
        """If a founder loses its disk before any has founded the cluster, they begin again."""
        self.rounds("abcab", "abc")
        self.disks["c"] = MemoryDisk("c")
        self.start("c", incarnation="new")
        self.assertEqual(self.rounds("abc" * 5, "abc").configuration.members["c"].incarnation, "new")


class SearchTests(SynchronousTestCase):
    """A member that looks for another one."""

    def test_invalid_address(self) -> None:
        """B72: an address that cannot be dialled counts as silent, and does not stop the node."""
        finder = NodeFinder("source", look_up=lambda: succeed(("-:1",)), ask=Address.parse, clock=Clock())
        self.assertIn("expected host:port", self.successResultOf(finder.survey()).silent["-:1"])

    def test_queries(self) -> None:
        """The source is read only while a member is missing, less often after a minute; other clusters are ignored."""
        clock, queries, suggested, missing = Clock(), [], {}, {}
        finder = NodeFinder(
            "source",
            look_up=lambda: queries.append(clock.seconds()) or succeed(("ours", "theirs")),
            ask=lambda address: succeed(member("b", address)),
            clock=clock,
        )
        transport = SimpleNamespace(problems=lambda: missing, suggest=suggested.update)
        search = MemberSearch(cluster_id="ours", transport=transport, finder=finder, clock=clock, surveyed=None)
        search.startService()
        clock.pump([1] * 10)
        missing["b"] = "cannot be reached"
        clock.pump([1] * 125)
        search.stopService()
        self.assertEqual((queries, suggested, clock.calls), ([*range(11, 71), 100, 130], {"b": "ours"}, []))
