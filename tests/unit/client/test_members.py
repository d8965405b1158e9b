"""Clients learn the addresses of the members, and leave a node that lacks ``auth.anonymous``."""

import asyncio
import gc
import math
import weakref
from contextlib import closing
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import KVClient, aio, sync
from raftkv.client.routing import route as route_module
from raftkv.client.routing.discovered_route import DiscoveredRoute
from raftkv.client.routing.route import Refusals, Route
from raftkv.errors import AnonymousRefused, RequestTimeout
from raftkv.server import replica
from tests import marks
from tests.support.client_network import ADDRESSES, CLIENT_HOST, ClientReactor, ListeningCluster
from tests.support.fake_node import FakeNode, ports_of
from tests.unit.client import native_cases
from tests.unit.client.fakecluster import FakeCluster
from tests.unit.client.native_cases import A, B
from tests.unit.client.onenode import OneNode

C, D = "c:8081", "d:8081"
ADVICE = "does not lead to the client's cluster: .* restart the program"
PROXY = "192.0.2.100:80"
QUIET_SECONDS, FIRST_CHECK_SECONDS = 10, 60  # the first check begins between these times


class SimulatedTestCase(SynchronousTestCase):
    """The Twisted client and three simulated nodes.

    :ivar dialed: the address of each connection that a client has begun.
    """

    def start(self, *, without_waiver: tuple[str, ...] = (), **settings: Any) -> None:
        self.cluster = cluster = ListeningCluster(1)
        adapt = cluster.adapt
        cluster.adapt = lambda config: replace(
            adapt(config), auth_anonymous=config.node_id not in without_waiver, **settings
        )
        self.clock = cluster.clock
        cluster.start_all()
        self.clock.advance(6)
        self.dialed: list[str] = []
        dial = cluster.streams.client
        self.patch(
            cluster.streams, "client", lambda address, clock: self.dialed.append(address) or dial(address, clock)
        )

    def make(self, *addresses: str, seed: int = 1, **options: Any) -> KVClient:
        urls = [f"http://{address}" for address in addresses]
        client = KVClient(urls, reactor=ClientReactor(self.cluster), random=Random(seed), **options)
        self.addCleanup(lambda: self.result(client.close()))
        return client

    def settled(self, call: Deferred[Any]) -> Deferred[Any]:
        ended: list[None] = []
        call.addBoth(lambda result: ended.append(None) or result)
        self.clock.run_while(lambda: not ended, limit_seconds=30)
        return call

    def result(self, call: Deferred[Any]) -> Any:
        return self.successResultOf(self.settled(call))

    def use(self, client: KVClient, seconds: int = 4) -> None:
        for _ in range(seconds):
            self.result(client.set("k", "v"))
            self.clock.advance(1)

    def await_first_check(self, client: KVClient) -> None:
        self.result(client.get("k"))
        self.clock.advance(FIRST_CHECK_SECONDS + 1)

    def known(self, client: KVClient) -> set[str]:
        return {url.removeprefix("http://") for url in client._runner.core.route.addresses}


@marks.long
class LearningTests(SimulatedTestCase):
    """A cluster whose nodes move."""

    def setUp(self) -> None:
        self.start()

    def test_all_move(self) -> None:
        """A client survives the loss of its only address, and forgets the learned ones that have left."""
        client = self.make(ADDRESSES["n1"])
        self.await_first_check(client)
        for name in 2 * self.cluster.names:
            self.use(client)
            self.cluster.move(name)
        self.use(client)
        self.assertEqual(self.known(client), {ADDRESSES["n1"], *self.cluster.addresses.values()})

    def test_only_a_watch(self) -> None:
        """A client without calls learns from its stream, also if that is never idle."""
        client, writer = self.make(ADDRESSES["n3"]), self.make(*ADDRESSES.values())
        cache = self.result(client.cache("").start())
        for name in self.cluster.names:
            self.use(writer, 6)
            self.cluster.move(name)
        self.result(writer.set("k", "last"))
        self.clock.advance(5)
        self.assertEqual(cache["k"], "last")

    def test_member_returns(self) -> None:
        """A member that was down at the first check is used after a later one."""
        self.cluster.fail("n2", "unplugged")
        client = self.make(ADDRESSES["n1"])
        self.await_first_check(client)
        self.assertNotIn(ADDRESSES["n2"], self.known(client))
        self.cluster.recover("n2")
        self.use(client, 10)
        self.assertIn(ADDRESSES["n2"], self.known(client))

    def test_switched_off(self) -> None:
        """Without ``follow_leader``, the client opens no further connection."""
        self.await_first_check(self.make(ADDRESSES["n1"], follow_leader=False))
        self.assertEqual(self.dialed, [ADDRESSES["n1"]])

    def test_short_client(self) -> None:
        """A client that is closed after its call asks for no members."""
        client = self.make(leader := ADDRESSES[self.cluster.leader()])
        self.result(client.set("k", "v"))
        self.result(client.close())
        self.clock.advance(FIRST_CHECK_SECONDS + 1)
        self.assertEqual(self.dialed, [leader])

    def test_crowd(self) -> None:
        """Clients that start together connect only for their calls at first, and then spread their checks."""
        leader = ADDRESSES[self.cluster.leader()]
        clients = [self.make(leader, seed=seed) for seed in range(20)]
        for _ in range(QUIET_SECONDS - 1):
            for client in clients:
                self.result(client.get("k"))
            self.clock.advance(1)
        self.assertEqual(self.dialed, len(clients) * [leader])
        for _ in range(FIRST_CHECK_SECONDS):
            self.dialed.clear()
            self.clock.advance(1)
            self.assertLess(self.dialed.count(leader), 5)
        self.assertEqual([self.known(client) for client in clients], len(clients) * [{*ADDRESSES.values()}])

    def test_early_change(self) -> None:
        """A client that hears of a change does not wait for its first check."""
        client = self.make(ADDRESSES[leader := self.cluster.leader()])
        self.use(client, 1)
        self.cluster.move(next(name for name in self.cluster.names if name != leader))
        self.use(client, 5)
        self.assertEqual(self.known(client), {*self.cluster.addresses.values()})

    def test_all_given(self) -> None:
        """A client that was given the advertised addresses only compares them."""
        self.await_first_check(self.make(*sorted(ADDRESSES.values(), key=ADDRESSES[self.cluster.leader()].__ne__)))
        self.assertCountEqual(self.dialed, ADDRESSES.values())

    def test_behind_a_proxy(self) -> None:
        """Unreachable members stay unused, and are checked less and less often."""
        listening = self.cluster.streams.listening
        listening[PROXY] = listening[ADDRESSES[self.cluster.leader()]]
        for address in ADDRESSES.values():
            del listening[address]
        client = self.make(PROXY)
        self.await_first_check(client)
        self.use(client, 60)
        self.assertEqual(self.known(client), {PROXY})
        self.assertEqual(self.dialed.count(PROXY), 2)  # one for the calls, and one for the list
        self.assertLess(max(map(self.dialed.count, ADDRESSES.values())), 10)

    def test_other_cluster(self) -> None:
        """An advertised address that leads to another cluster stays unused."""
        follower = next(name for name in self.cluster.names if name != self.cluster.leader())
        node = self.cluster.nodes[follower].life.replica
        self.patch(node, "leadership", lambda own=node.leadership: replace(own(), history_id="theirs"))
        client = self.make(ADDRESSES[self.cluster.leader()])
        self.await_first_check(client)
        self.assertEqual(self.known(client), {*ADDRESSES.values()} - {ADDRESSES[follower]})


@marks.long
class SourceTests(SimulatedTestCase):
    """Which nodes a client learns from."""

    def test_without_etcd_api(self) -> None:
        """The client learns the members of nodes that do not serve etcd's API."""
        self.start(etcd_api=False)
        client = self.make(ADDRESSES["n1"])
        self.await_first_check(client)
        self.assertEqual(self.known(client), {*ADDRESSES.values()})

    def test_only_reads(self) -> None:
        """Learning changes nothing in an empty store."""
        self.start()
        client = self.make(ADDRESSES["n1"])
        self.await_first_check(client)
        self.assertEqual(self.known(client), {*ADDRESSES.values()})
        self.assertEqual(self.result(client.page()).revision, 0)

    def test_without_id(self) -> None:
        """Without an id, as if a proxy removes it, no list is read: former addresses would delay each failover."""
        self.patch(replica, "members_id", lambda _: "")
        self.start()
        self.await_first_check(self.make(leader := ADDRESSES[self.cluster.leader()]))
        self.assertEqual(self.dialed, [leader])


class PauseTests(SynchronousTestCase):
    """A client has made one call, and its request for the members is not due yet."""

    def setUp(self) -> None:
        self.patch(route_module, "_FIRST_CHECK_SECONDS", (3600, 3600))
        self.cluster = FakeCluster(1)
        self.addCleanup(self.cluster.close)

    def make(self, kind: Any) -> Any:
        client = kind(*self.cluster.addresses)
        client._runner.core.route.members.heard(self.cluster.addresses[0], "others")
        return client

    def test_fork(self) -> None:
        """The thread of the blocking client is idle, so that it ends before a fork."""
        with self.make(sync.KVClient) as client:
            client.get("k")
            self.cluster.wait_for(client._runner.runtime._worker._is_idle)

    def test_dropped(self) -> None:
        """A client that the program has dropped keeps no thread or connection."""
        client = self.make(sync.KVClient)
        client.get("k")
        runtime = weakref.ref(client._runner.runtime)
        del client
        self.cluster.wait_for(lambda: gc.collect() >= 0 and runtime() is None)

    def test_no_task(self) -> None:
        """The client for asyncio has no task, of which a closed loop would complain."""
        client = self.make(aio.KVClient)
        with closing(asyncio.new_event_loop()) as loop:
            loop.run_until_complete(client.get("k"))
            tasks = asyncio.all_tasks(loop)
            loop.run_until_complete(client.close())
        self.assertEqual(tasks, set())


@marks.long
class RetiredAddressTests(SimulatedTestCase):
    """A client has learned the members from its only address. Then another cluster appears there."""

    def setUp(self) -> None:
        self.start()
        self.client = self.make(ADDRESSES["n1"])
        self.await_first_check(self.client)

    def replace_cluster(self) -> None:
        """Stop two nodes, and let the given address lead to one that shows another history with a leader."""
        listening, node = self.cluster.streams.listening, self.cluster.nodes["n1"].life.replica
        shown = replace(node.leadership(), history_id="theirs")
        self.patch(node, "leadership", lambda: shown)
        listening[ADDRESSES["n1"]] = listening.pop(self.cluster.addresses["n1"])
        for end in list(self.cluster.streams.ends):
            if end.clock.name == CLIENT_HOST:
                end.abortConnection()
        self.hidden = {address: listening.pop(address) for address in (ADDRESSES["n2"], ADDRESSES["n3"])}

    def test_former_member(self) -> None:
        """During an outage, calls fail with advice. Afterwards they continue in the client's cluster."""
        self.cluster.move("n1")
        self.use(self.client)
        self.replace_cluster()
        error = self.failureResultOf(self.settled(self.client.set("k", "lost")), RequestTimeout).value
        self.assertRegex(str(error), f"{ADDRESSES['n1']} {ADVICE}")
        self.cluster.streams.listening.update(self.hidden)
        self.assertEqual(self.result(self.client.get("k")), "v")
        self.assertEqual(self.client._runner.core.route.foreign, "")

    def test_renamed_member(self) -> None:
        """If the node only advertises another address, the client continues there, as after a restore."""
        self.cluster.move("n1")
        self.clock.advance(2)
        listening = self.cluster.streams.listening
        listening[ADDRESSES["n1"]] = listening[self.cluster.addresses["n1"]]
        self.use(self.client)
        self.dialed.clear()
        self.use(self.client, 40)
        self.assertNotIn(ADDRESSES["n1"], self.dialed)  # the checks have ended
        self.replace_cluster()
        self.use(self.client, 1)
        self.assertEqual(self.client._runner.core.route.history, "theirs")

    def test_namesake(self) -> None:
        """A removed node that still runs does not pass for a member with the same ID."""
        node = FakeNode()
        node.now = self.cluster.nodes["n1"].life.replica.leadership()
        site = ports_of(node, self.cluster.nodes["n2"].life.clock).site
        self.cluster.move("n1")
        self.clock.advance(2)
        self.cluster.listen(ADDRESSES["n1"], site, self.cluster.nodes["n2"].life.clock)
        self.client._runner.core.route.failed(f"http://{ADDRESSES['n1']}", self.clock.seconds())
        self.use(self.client, 8)
        self.assertFalse(self.client._runner.core.route.is_given(f"http://{ADDRESSES['n1']}"))

    def test_present_member(self) -> None:
        """The client continues there, as after a restore."""
        self.replace_cluster()
        self.use(self.client, 1)
        self.assertEqual(self.client._runner.core.route.history, "theirs")


@marks.long
class AnonymousTests(SimulatedTestCase):
    """An open cluster in which some nodes lack ``auth.anonymous``."""

    def test_one_node(self) -> None:
        """The other nodes serve the client, whichever node leads."""
        self.start(without_waiver=("n1",))
        for leader in ("n2", "n1"):
            self.cluster.transfer_leadership(leader)
            self.clock.advance(2)
            self.assertEqual(self.cluster.leader(), leader)
            client = self.make(*ADDRESSES.values())
            self.result(client.watch("k").ready())
            self.use(self.make(*ADDRESSES.values()), 8)

    def test_no_other(self) -> None:
        """The call ends with the refusal when each other node has refused it too, or is down."""
        self.start(without_waiver=("n1", "n2"))
        self.cluster.fail("n3", "killed")
        error = self.failureResultOf(self.settled(self.make(*ADDRESSES.values()).set("k", "v")), AnonymousRefused).value
        self.assertEqual(error.outcome, "not_applied")
        self.assertEqual(self.dialed, [*ADDRESSES.values()])


class NativeTests(native_cases.NativeTestCase):
    """The node at the first address lists three more."""

    def setUp(self) -> None:
        super().setUp()
        self.node.history, self.node.rpc_addrs = "ours", (A, B, C, D)
        self.network.nodes[C] = OneNode()
        self.network.nodes[C].history = "theirs"
        self.client = self.make(A, namespace="default")
        self.run_call(self.client.set("k", "v"))
        self.elapse(QUIET_SECONDS)

    def elapse(self, seconds: int) -> None:
        for _ in range(seconds):
            self.clock.advance(1)
            self.turns()

    def test_start(self) -> None:
        """The client opens no further connection at first, and leaves no timer for that when it is closed."""
        self.assertEqual([wire.address for wire in self.network.wires], [A])
        self.run_call(self.client.close())
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_early_change(self) -> None:
        """A client that hears of a change does not wait for its first check."""
        self.node.rpc_addrs = (A, B)
        self.elapse(3)
        self.assertEqual(self.client._dispatcher.pipeline.connector._route.addresses, (A, B))

    def test_learned(self) -> None:
        """The client continues at a member, and skips the unreachable address and that of another cluster."""
        self.elapse(FIRST_CHECK_SECONDS)
        self.assertEqual(self.client._dispatcher.pipeline.connector._route.addresses, (A, B))
        self.network.kill(A)
        self.turns()
        self.run_call(self.client.set("k", "v"))

    def replace_cluster(self) -> OneNode:
        """Stop all nodes, and start another cluster at the given address."""
        for address in (A, B):
            self.network.kill(address)
        self.network.nodes[A] = other = OneNode()
        other.history, other.leader_rpc_addr = "new", A
        self.turns()
        return other

    def test_other_cluster_at_a_former_address(self) -> None:
        """During an outage, calls fail with advice. Afterwards they continue in the client's cluster."""
        self.node.rpc_addrs, self.node.leader_rpc_addr = (B, D), B
        self.elapse(3)
        self.replace_cluster()
        sent = len(self.network.wires)
        call = self.client.set("k", "lost")
        self.elapse(11)
        self.assertRegex(str(self.failureResultOf(call, RequestTimeout).value), f"{A} {ADVICE}")
        self.assertNotIn(b"login", b"".join(data for wire in self.network.wires[sent:] for data in wire.client.written))
        self.network.nodes[B] = self.node
        call = self.client.get("k")
        self.elapse(5)
        self.assertEqual(self.successResultOf(call), "v")

    def test_restore_after_renaming(self) -> None:
        """The client continues at a given address whose node only advertises another one."""
        self.network.incarnations[B] = A
        self.node.rpc_addrs, self.node.leader_rpc_addr = (B, D), B
        self.elapse(3)
        self.replace_cluster()
        call = self.client.get("k")
        self.elapse(5)
        self.assertIsNone(self.successResultOf(call))

    def test_restore_at_a_present_address(self) -> None:
        """The client continues there."""
        self.elapse(FIRST_CHECK_SECONDS)
        self.replace_cluster()
        call = self.client.get("k")
        self.elapse(5)
        self.assertIsNone(self.successResultOf(call))

    def test_no_login(self) -> None:
        """The check sends only a hello, and closes its connection."""
        self.elapse(FIRST_CHECK_SECONDS)
        checks = [wire for wire in self.network.wires if wire.address != A]
        self.assertEqual({wire.address for wire in checks}, {B, C})
        self.assertNotIn(b"login", b"".join(data for wire in checks for data in wire.client.written))
        self.assertFalse(any(wire.is_open for wire in checks))


class RouteTests(SynchronousTestCase):
    """A route that was given one member, and has reached the two others."""

    def setUp(self) -> None:
        self.route = route = Route([A])
        route.heard(A, leader=A, term=1, history="ours", members_id="1")
        self.list(A, B, C)

    def list(self, *addresses: str) -> None:
        self.route.list_members(addresses, Random(1))
        for address in self.route.unreached:
            self.route.reached(address, "ours")

    def test_unchecked(self) -> None:
        """A listed address is used only after it has shown the history."""
        self.route.list_members([A, B, C, D], Random(1))
        self.route.reached(D, "theirs")
        self.assertNotIn(D, self.route.addresses)
        self.route.reached(D, "ours")
        self.assertIn(D, self.route.addresses)

    def test_former(self) -> None:
        """A given address that has left the list stays, but is tried last."""
        self.list(B, C)
        for now in (0, 10, 20):
            self.assertEqual(self.route.candidates(now, prefer_leader=False)[-1], A)
            self.route.failed(self.route.choose(now, prefer_leader=False), now)

    def test_former_introduces_no_history(self) -> None:
        """A given address has to show the history while its member is not listed."""
        self.list(B, C)
        self.route.heard(A, leader=A, term=1, history="new")
        self.assertEqual(self.route.history_to_verify(A), "ours")
        self.list(A, B, C)
        self.assertEqual(self.route.history_to_verify(A), "")

    def test_renamed(self) -> None:
        """An address that has left the list is given while it shows a listed node of this history."""
        self.route.list_members([B, C], Random(1))
        self.assertCountEqual(self.route.unreached, [A, B, C])
        self.route.reached(B, "ours", "n1")
        for history, node_id, is_given in ("theirs", "n1", False), ("ours", "removed", False), ("ours", "n1", True):
            self.route.reached(A, history, node_id)
            self.assertEqual(self.route.is_given(A), is_given)

    def test_renamed_and_moved(self) -> None:
        """After the next change of the list, it has to show that again."""
        self.route.list_members([B, C], Random(1))
        for address in A, B:
            self.route.reached(address, "ours", "n1")
        self.route.list_members([C, D], Random(1))
        self.route.reached(D, "ours", "n1")
        self.assertFalse(self.route.is_given(A))

    def test_silent_former_address(self) -> None:
        """The checks go on until each member has responded, and do not wait for a removed node."""
        self.route.members.heard(A, "2")
        self.route.list_members([B, C], Random(1))
        self.route.reached(B, "ours", "n2")
        self.assertLess(self.route.members.due, math.inf)
        self.route.reached(C, "ours", "n3")
        self.assertEqual(self.route.members.due, math.inf)

    def test_proxy_introduces_a_history(self) -> None:
        """A given address that was never listed can do that after any change of the members."""
        self.route = Route([PROXY])
        self.route.heard(PROXY, leader=A, term=1, history="ours", members_id="1")
        self.list(A, B)
        self.list(C, D)
        self.route.heard(PROXY, leader=A, term=1, history="new")
        self.assertEqual(self.route.history, "new")

    def test_source_lists_an_address_again(self) -> None:
        """If a source drops a former member's address and lists it again, it counts as given."""
        source = SimpleNamespace(text="dns:kv", looking_up=lambda _: list)
        self.route = route = DiscoveredRoute([A], source, "rpc", follow_leader=True)
        route.heard(A, leader=A, term=1, history="ours", members_id="1")
        self.list(A, B)
        self.list(B)
        for addresses, history in ([A, B], "ours"), ([B], "ours"), ([A], ""):
            route._results.put(addresses)
            route.find_addresses(0)
            self.assertEqual(route.history_to_verify(A), history)

    def test_second_name(self) -> None:
        """After a failure, another address of the same node is not the next one."""
        alias, other = self.route.addresses[1:]
        for address, node_id in (A, "n1"), (alias, "n1"), (other, "n2"):
            self.route.reached(address, "ours", node_id)
        self.route.failed(A, 0)
        self.assertEqual(self.route.choose(0, prefer_leader=True), other)

    def test_restored(self) -> None:
        """A learned address cannot introduce another history. A given one can, and the learned ones are forgotten."""
        self.route.heard(B, leader=B, term=1, history="new")
        self.assertEqual(self.route.history_to_verify(B), "ours")
        self.route.heard(A, leader=A, term=1, history="new")
        self.assertEqual(self.route.addresses, (A,))

    def test_refused_certificate(self) -> None:
        """A refusal at the given address is final once the learned ones have failed in any way."""
        refusals = Refusals(self.route)
        self.route.failed(B, 0)
        self.assertFalse(refusals.is_final(A, 0))
        self.route.failed(C, 0)
        self.assertTrue(refusals.is_final(A, 0))
