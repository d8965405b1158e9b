"""The native client against three nodes: it returns the same as the HTTP client, also when a node is killed."""

import signal
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import gatherResults

from raftkv import errors
from raftkv.client import DeleteRange, Get, NativeClient, Put, Range, Transaction, exists, missing
from tests.functional.processes import FunctionalTestCase, Node
from tests.unit.client.flavour_drivers import DeferredDriver


class NativeTestCase(FunctionalTestCase):
    """A cluster, and clients with their own reactor."""

    def setUp(self) -> None:
        super().setUp()
        self.driver = DeferredDriver()
        self.addCleanup(self.driver.stop)

    def make_native(self, *nodes: Node, **options: Any) -> NativeClient:
        """Make a native client of these nodes."""
        addresses = [f"127.0.0.1:{node.rpc_port}" for node in nodes]
        client = NativeClient(addresses, reactor=self.driver.reactor, timeout=20.0, **options)
        self.addCleanup(lambda: self.driver.run(client.close))
        return client

    def make_http(self, *nodes: Node) -> Any:
        """Make a client over HTTP."""
        client = self.driver.make(*(node.url for node in nodes), timeout=20.0)
        self.addCleanup(lambda: self.driver.run(client.close))
        return client


class UseTests(NativeTestCase):
    """Requests without failures."""

    def test_large_results_through_follower(self) -> None:
        """Transactions that arrive at a follower together get their results, which exceed one message together."""
        nodes = self.make_cluster(electionTimeout=2)
        leader = self.leader(nodes)
        leader.set("large", "v" * 100_000)
        native = self.make_native(next(node for node in nodes if node is not leader), follow_leader=False)
        self.driver.run(lambda: native.get("connected"))

        def send_all() -> Any:
            sent = [native.transaction(success=[Put(f"k{number}", ""), Get("large")]) for number in range(100)]
            return gatherResults(sent, consumeErrors=True)

        self.assertEqual([len(each.results[1].value) for each in self.driver.run(send_all)], [100_000] * 100)

    def test_order_through_follower(self) -> None:
        """A transaction that reads does not overtake the writes that arrive at a follower together with it."""
        nodes = self.make_cluster(electionTimeout=2)
        leader = self.leader(nodes)
        native = self.make_native(next(node for node in nodes if node is not leader), follow_leader=False)
        self.driver.run(lambda: native.set("key", "first"))

        def send_all() -> Any:
            sent = [native.set("key", "0")]
            for number in range(1, 10):
                sent += [native.transaction(success=[Get("key")]), native.set("key", str(number))]
            return gatherResults(sent, consumeErrors=True)

        read = [each.results[0].value for each in self.driver.run(send_all)[1::2]]
        self.assertEqual((read, leader.get("key")), ([b"%d" % number for number in range(9)], "9"))

    def test_order_of_large_writes(self) -> None:
        """Nor does it overtake writes that are too large for one group of the RPC port."""
        nodes = self.make_cluster(electionTimeout=2)
        leader = self.leader(nodes)
        native = self.make_native(next(node for node in nodes if node is not leader), follow_leader=False)
        self.driver.run(lambda: native.set("key", "first"))

        def send_all(values: list[bytes]) -> Any:
            sent = [native.set("key", value) for value in values]
            return gatherResults([*sent, native.transaction(success=[Get("key"), Put("key", "last")])])

        for count, size_bytes in ((1, 300_000), (3, 100_000), (300, 1000), (4, 1_500_000)) * 3:
            values = [b"%0*d" % (size_bytes, number) for number in range(count)]
            read = self.driver.run(lambda values=values: send_all(values))[-1].results[0].value
            self.assertTrue(read == values[-1], f"after {count} writes of {size_bytes} bytes")
            self.assertEqual(leader.get("key"), "last")

    def test_agrees(self) -> None:
        """Both clients read the same values through any node, whichever client wrote them."""
        nodes = self.make_cluster()
        run = self.driver.run
        leader = self.leader(nodes)
        follower = next(node for node in nodes if node is not leader)
        native = self.make_native(*nodes)
        aside = self.make_native(follower, follow_leader=False)
        http = self.make_http(*nodes)
        self.write(run, native, http)
        reads: list[Callable[[Any], Any]] = [
            lambda client: client.page(prefix="k/", limit=7),
            lambda client: client.page(prefix="k/", limit=7, reverse=True, keys_only=True, consistency="lease"),
            lambda client: client.page(delimiter="/"),
            lambda client: client.page(revision=10),
            lambda client: client.page(),
            lambda client: client.count(prefix="k/"),
            lambda client: client.get_record("k/0003", revision=1),
            lambda client: client.get_record("counter"),
            lambda client: client.transaction(success=[Range(prefix="k/", limit=3), Get("leased"), Get("none")]),
        ]
        for number, read in enumerate(reads):
            told = [run(lambda client=client, read=read: read(client)) for client in (native, aside, http)]
            self.assertEqual(told, [told[0]] * 3, number)
        first = run(lambda: aside.page(prefix="k/", limit=1000))
        rest = [
            run(lambda client=client: client.page(prefix="k/", continue_from=first.next)) for client in (native, http)
        ]
        self.assertEqual(rest[0], rest[1])
        self.assertEqual(len(first.keys) + len(rest[0].keys), first.count)
        self.assertEqual(run(lambda: aside.delete_prefix("k/")).deleted, first.count)
        self.assertEqual(run(lambda: http.count(prefix="k/")), 0)

    def test_limit_beside_other_writes(self) -> None:
        """At the limit of leases, a grant fails alone, although the client sends other writes in the same turn."""
        node = self.make_node(limits={"maxLeases": 1})
        node.start()
        self.wait_ready(node)
        client = self.make_native(node)
        lease = self.driver.run(lambda: client.grant_lease(60))

        def in_one_turn() -> Any:
            refused = client.grant_lease(60).addErrback(lambda failure: None)  # is retried until it is cancelled
            others = gatherResults([client.set("a", "1"), client.keep_alive(lease.id)], consumeErrors=True)
            return others.addBoth(lambda outcome: refused.cancel() or outcome)

        self.driver.run(in_one_turn)
        self.assertEqual((node.get("a"), node.request("GET", "/v1/leases").json["count"]), ("1", 1))

    def write(self, run: Callable[[Any], Any], native: NativeClient, http: Any) -> None:
        """Write with both of them."""
        run(lambda: native.put_many([(f"k/{number:04}", "v") for number in range(2300)]))
        run(lambda: native.set("x/y", "1"))
        for client in (native, http, native):
            run(lambda client=client: client.increment("counter", 5))
        lease = run(lambda: native.grant_lease(30))
        self.assertEqual(run(lambda: http.keep_alive(lease)), run(lambda: native.keep_alive(lease.id)))
        run(lambda: native.set("leased", "1", lease=lease))
        run(lambda: native.set("brief", "1", ttl=60))
        self.assertEqual(run(lambda: http.lease_info(lease)).keys, run(lambda: native.lease_info(lease)).keys)
        result = run(
            lambda: native.transaction(
                compare=[exists("leased"), missing("t")],
                success=[Put("t", b"\xff", lease=lease), Transaction(success=[Get("t"), DeleteRange(prefix="x/")])],
            )
        )
        self.assertEqual((result.succeeded, result.results[1].results[0].value), (True, b"\xff"))
        lock = run(http.lock("l", ttl=20).acquire)
        run(lambda: native.set("fenced", "1", lock=lock))
        self.assertTrue(run(lock.release))
        with self.assertRaises(errors.LockNotHeld):
            run(lambda: native.set("fenced", "2", lock=lock))
        self.assertEqual(run(lambda: native.revoke_lease(lease)).deleted, 2)


class FailureTests(NativeTestCase):
    """Requests while a node is killed."""

    TRANSACTIONS = 400

    def test_leader_killed(self) -> None:
        """B63: transactions in flight while the leader is killed are all applied exactly once."""
        nodes = self.make_cluster()
        run = self.driver.run
        native = self.make_native(*nodes)
        run(lambda: native.set("before", "1"))
        made = [Transaction(success=[Put(f"k{number}", "v"), Get("before")]) for number in range(self.TRANSACTIONS)]
        running = self.driver.start(lambda: native.transact_many(made))
        counting = [self.driver.start(lambda: native.increment("counter")) for _ in range(self.TRANSACTIONS)]
        self.leader(nodes).signal(signal.SIGKILL)
        results = running.result(60)
        values = sorted(each.result(60).value for each in counting)
        self.assertEqual(values, list(range(1, self.TRANSACTIONS + 1)))
        self.assertEqual(len({result.revision for result in results}), self.TRANSACTIONS)
        self.assertEqual(run(lambda: native.count(prefix="k")), self.TRANSACTIONS)
        self.assertEqual(run(lambda: native.get_record("k0")).version, 1)
