"""Requests and credentials go only to the cluster at the addresses that the user gave."""

from dataclasses import replace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import DifferentClusters
from raftkv.client.api.handles import add_advertised
from raftkv.client.routing.route import Route
from raftkv.client.sending import address_checks
from raftkv.client.sending.reporting import Reporter
from raftkv.kvstore import commands
from tests.unit.client import native_cases
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.native_cases import A, B
from tests.unit.client.onenode import OneNode


def collect_warnings(case: SynchronousTestCase) -> list[str]:
    """Return a list that gets the warnings about other clusters of the clients that are made from now on."""
    warnings: list[str] = []
    case.patch(Reporter, "other_cluster", lambda _, reason: warnings.append(reason))
    return warnings


class HttpTests(FlavouredTestCase):
    """A client with the first address of one cluster, and another cluster."""

    def setUp(self) -> None:
        super().setUp()
        self.other = self.new_cluster()
        self.cluster.history, self.other.history = "ours", "theirs"
        self.cluster.leader, self.other.leader = self.cluster.addresses[1], self.other.addresses[0]

    def new_client(self, *, more: Any = (), **options: Any) -> Any:
        return self.driver.make(self.cluster.addresses[0], *more, **options)

    def write(self, count: int = 3) -> list[int]:
        """Write several times, and return the nodes of our cluster that got the requests."""
        self.cluster.seen.clear()
        for _ in range(count):
            self.run_call(lambda: self.client.set("k", "v"))
        return [seen.node for seen in self.cluster.seen]

    def test_verified(self) -> None:
        """The leader's advertised address is used after one check, unless that is switched off."""
        self.assertEqual(self.write(), [0, 1, 1])
        self.assertEqual([probe.node for probe in self.cluster.probes], [1])
        self.client = self.make(follow_leader=False)
        self.assertEqual(self.write(), [0, 0, 0])

    def test_other_cluster(self) -> None:
        """Another server at the advertised address gets one health check, and no write."""
        self.cluster.leader = self.other.addresses[0]
        for self.other.history in ("theirs", ""):
            self.client = self.make()
            self.assertEqual(self.write(), [0, 0, 0])
        self.assertEqual((self.other.seen, len(self.other.probes)), ([], 2))

    def test_token(self) -> None:
        """The check has no credentials."""
        self.cluster.leader = self.other.addresses[0]
        self.cluster.before["PUT /v1/kv/k"] = lambda request: request.headers.pop("authorization")
        self.client = self.make(token="secret")
        self.write()
        self.assertEqual([list(seen.request.headers) for seen in self.other.probes + self.other.seen], [["host"]])

    def test_released_servers(self) -> None:
        """Without a history, only a given address of the leader is used."""
        self.cluster.history = ""
        self.assertEqual(self.write(), [0, 0, 0])
        self.client = self.make(more=[self.cluster.leader])
        self.assertEqual(self.write(), [0, 1, 1])

    def test_address_changes_hands(self) -> None:
        """Each new connection is verified, since another cluster may have taken over the address."""
        self.cluster.leader, self.other.history = self.other.addresses[0], "ours"
        self.assertEqual(self.write(2), [0])
        self.other.history = "theirs"
        self.other.break_connections()
        self.assertEqual((self.write(), len(self.other.seen)), ([0, 0, 0], 1))

    def test_members(self) -> None:
        """A watch that falls back on advertised members skips one whose address leads elsewhere."""
        self.write(1)
        add_advertised(self.client, [self.other.addresses[0], self.cluster.addresses[2]])
        self.cluster.plan("lose request", "GET /v1/watch")
        self.leave(self.enter(self.client.watch("k")))
        self.assertEqual((self.cluster.seen[-1].node, self.other.seen), (2, []))

    def mixed_client(self, *, is_alone: bool = True) -> None:
        collect_warnings(self)
        self.patch(address_checks, "COMPARISON_SECONDS", 10.0)
        self.cluster.leader = self.cluster.addresses[0]
        self.cluster.is_alone = self.other.is_alone = is_alone
        self.client = self.make(more=[self.other.addresses[0]])

    def refusal(self) -> str:
        return str(self.fails(DifferentClusters, lambda: self.client.set("k", "v")))

    def test_mixed_addresses(self) -> None:
        """Given addresses of two larger clusters are refused as soon as the second has responded."""
        self.mixed_client(is_alone=False)
        self.write(1)
        self.cluster.wait_for(lambda: self.client._runner.core.route.comparison.refusal)
        self.assertIn(self.other.addresses[0], self.refusal())
        self.fails(DifferentClusters, lambda: self.client.get("k"))
        self.fails(DifferentClusters, self.entering(self.client.watch("k")))

    def test_clusters_of_one(self) -> None:
        """They get no write, also if the client's own one fails."""
        self.mixed_client()
        self.refusal()
        self.cluster.close()
        self.refusal()
        self.assertEqual((self.cluster.store.revision, self.other.store.revision), (0, 0))

    def test_first_read(self) -> None:
        """They serve no read either."""
        self.mixed_client()
        self.fails(DifferentClusters, lambda: self.client.get("k"))

    def test_rival_ends(self) -> None:
        """The client continues when the other cluster has been shut down."""
        self.mixed_client()
        self.refusal()
        self.other.close()
        self.assertEqual(self.write(2), [0, 0, 0])

    def test_restored_node_by_node(self) -> None:
        """The client continues when all addresses show the new history."""
        self.mixed_client()
        self.refusal()
        self.cluster.history = "theirs"
        self.write(2)
        self.assertEqual(self.cluster.store.revision, 2)

    def test_left_behind(self) -> None:
        """A node of another history does not count without a leader."""
        self.mixed_client()
        self.other.leader = ""
        self.write(2)
        self.assertEqual(self.cluster.store.revision, 2)

    def test_silent_address(self) -> None:
        """A larger cluster gets each write at once, and a cluster of one after a single wait."""
        self.other.silence(0)
        self.mixed_client(is_alone=False)
        self.assertEqual(self.write(2), [0, 0])
        self.mixed_client()
        self.patch(address_checks, "COMPARISON_SECONDS", 0.1)
        self.assertEqual(self.write(2), [0, 0, 0])

    def test_single_address(self) -> None:
        """A cluster of one gets the first write at once."""
        self.cluster.leader, self.cluster.is_alone = self.cluster.addresses[0], True
        self.assertEqual(self.write(1), [0])
        self.assertEqual(self.cluster.probes, [])

    def test_restored(self) -> None:
        """A given address introduces a new history. A cache loads again, although id and revision are the same."""
        collect_warnings(self)
        self.client = self.make()
        self.write(1)
        cache = self.enter(self.client.cache(""))
        with self.cluster.changed:
            self.cluster.replace_store()
            self.cluster.apply(commands.put(b"k", b"restored"))
            self.cluster.history = "new"
            self.cluster.break_connections()
        self.cluster.wait_for(lambda: cache["k"] == "restored")
        self.assertEqual(self.run_call(lambda: self.client.get("k")), "restored")


class NativeTests(native_cases.NativeTestCase):
    """The node at the first address names the second one as the leader's."""

    def setUp(self) -> None:
        super().setUp()
        self.other = self.network.nodes[B] = OneNode()
        self.node.leader_rpc_addr, self.other.leads = B, True

    def writes_with(self, ours: str, theirs: str, *addresses: str, **options: Any) -> tuple[int, int]:
        """Write once, and return how many writes each node has applied."""
        self.node.history, self.other.history = ours, theirs
        self.run_call(self.make(A, *addresses, **options).set("k", "v"))
        return self.node.applied, self.other.applied

    def test_verified(self) -> None:
        """An advertised address is used if its hello has the same history."""
        self.assertEqual(self.writes_with("ours", "ours"), (0, 1))

    def test_other_cluster(self) -> None:
        """Otherwise it gets only a hello, and no login."""
        self.assertEqual(self.writes_with("ours", "theirs", namespace="default"), (1, 0))
        (wire,) = (wire for wire in self.network.wires if wire.address == B)
        self.assertIn(b"login", b"".join(self.network.wires[0].client.written))
        self.assertNotIn(b"login", b"".join(wire.client.written))

    def test_released_servers(self) -> None:
        """Without a history, the given node gets the requests."""
        self.assertEqual(self.writes_with("", ""), (1, 0))

    def mixed_client(self) -> Any:
        self.node.leads, self.node.history, self.other.history = True, "ours", "theirs"
        return self.make(A, B)

    def test_clusters_of_one(self) -> None:
        """They get no write, and no connection stays open."""
        error = self.error_of(self.mixed_client().set("k", "v"), DifferentClusters)
        self.assertIn(f"{A} and {B} lead to different clusters", str(error))
        self.assertEqual((self.node.applied, self.other.applied), (0, 0))
        self.assertEqual(self.network.open_to(B), [])

    def test_larger_clusters(self) -> None:
        """They are refused as soon as the second has responded, until all addresses show one history."""
        collect_warnings(self)
        self.node.local_cluster = lambda: {"members": [{}, {}, {}]}
        client = self.mixed_client()
        client.set("k", "v").addErrback(lambda failure: failure.trap(DifferentClusters))
        self.turns()
        self.error_of(client.get("k"), DifferentClusters)
        self.node.history = "theirs"
        self.run_call(client.set("k", "v"))

    def test_left_behind(self) -> None:
        """A node of another history does not count without a leader."""
        client = self.mixed_client()
        leaderless = replace(self.other.leadership(), leader=None, is_leader=False)
        self.other.leadership = lambda: leaderless
        self.run_call(client.set("k", "v"))


class HistoryTests(SynchronousTestCase):
    """Which responses change the history of a route."""

    def test_introduced(self) -> None:
        """Neither an advertised address nor a node that was left without a leader does, and terms start anew."""
        route = Route([A, B])
        route.heard(A, leader="c:1", term=9, history="old")
        route.heard("c:1", leader="c:1", term=9, history="foreign")
        self.assertEqual((route.history, route.leader), ("old", None))
        route.heard(A, leader=A, term=9, history="old")
        route.heard(B, leader=B, term=1, history="new")
        route.heard(A, leader=None, term=10, history="old")
        self.assertEqual((route.history, route.leader, route.replacements), ("new", B, 1))


in_all_flavours(globals(), HttpTests)
