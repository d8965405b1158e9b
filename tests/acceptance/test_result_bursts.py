"""No burst of requests whose results are larger than themselves kills a node, and ordinary bursts are served.

Two nodes have 2 GiB, and a follower has 512 MiB. The requests of a burst arrive together, since the leader is suspended
while they are sent. Their clients read nothing. Each test prints the peaks of the nodes for each burst.
"""

import contextlib
import itertools
import resource
import signal
import socket
import ssl
from collections.abc import Iterator, Sequence
from typing import Any

from raftkv.etcd.etcd_messages import CompareTarget
from raftkv.kvstore import commands
from tests.acceptance import full_node_cases as cases
from tests.acceptance import port_connections
from tests.acceptance.full_node_cases import KV, Case, Data, http_transaction, with_gateway, write
from tests.acceptance.port_connections import Connection, connect
from tests.functional.processes import Node
from tests.functional.raw_connections import hello
from tests.support.released.programs import released_program
from tests.support.supervised_nodes import MIB, SupervisedTestCase, processor_ticks, write_large

ONLY_NODES = True

WAYS = AT_LEADER, AT_FOLLOWER, FROZEN = ("at the leader", "at the follower", "at the frozen follower")
WRITERS = 600
READERS = 150
SWAPS = 5000
SMALL_KEYS = 100_000
LARGE = [b"data/%d/%d" % (number % 2, number) for number in range(16)]
SMALL = {"key": b"small/", "range_end": b"small0"}

_PUT = commands.put(b"mark", b"1")
_ETCD_PUT = {"request_put": {"key": b"mark", "value": b"1"}}
_HTTP_PUT = {"op": "put", "key": "mark", "value": "1"}
_EVENT_STREAM = b"GET /v1/watch?key=a HTTP/1.1\r\naccept: text/event-stream\r\nhost: localhost\r\n\r\n"
_PAGES = [commands.range_of(*SMALL.values(), 1000, commands.KEYS_ONLY)] * 8

WRITES = (
    Case("RPC WRITE", write(commands.transaction((), [_PUT, *map(commands.get, LARGE[:4])])), "4 values"),
    Case("RPC WRITE", write(commands.transaction((), [_PUT, *_PAGES])), "pages of keys"),
    Case("POST /v1/txn", http_transaction(_HTTP_PUT, *[{"op": "get", "key": key.decode()} for key in LARGE[:4]]), "4"),
    *with_gateway(
        Case(f"{KV}Txn", {"success": [_ETCD_PUT, *[{"request_range": {"key": key}} for key in LARGE[:4]]]}, "4 values"),
    ),
    Case(f"{KV}Put", {"key": LARGE[0], "ignore_value": True, "prev_kv": True}, "previous value"),
    Case(f"{KV}DeleteRange", {**cases.WHOLE, "prev_kv": True}, "previous values"),
)
#: Each takes the nodes a tenth of a second.
ALL_KEYS = Case(f"{KV}Txn", {"success": [_ETCD_PUT, {"request_range": {**SMALL, "keys_only": True}}]}, "all keys")
READS = [case for case in (*cases.READS, *cases.WATCHES) if case.variant and case.operation != "RPC WRITE"]


@contextlib.contextmanager
def suspended(node: Node) -> Iterator[None]:
    node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.signal(signal.SIGCONT)


class BurstTestCase(SupervisedTestCase):
    def setUp(self) -> None:
        super().setUp()
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))

    def move_values_to_disk(self) -> None:
        for node in self.nodes:
            self.call(node, "POST", "/v1/snapshots")

    def start_cluster(self, **settings: Any) -> None:
        """Start the nodes, and store large values."""
        self.first, _, self.small = self.start(2048, 2048, 512, **settings)
        self.make_leader(self.first)
        self.data = Data(keys_per_write=1, keys_per_part=1, keys=[key.decode() for key in LARGE])
        self.data.lease = self.call(self.first, "POST", "/v1/leases", {"ttl": 86400}).json["lease"]
        self.data.past = range(1, len(LARGE) + 1)
        for number in range(len(LARGE)):
            self.wait_until(lambda n=number: write_large(self.first, n, self.data.lease).status == 200, "a write")

    def connections(self, stack: contextlib.ExitStack, node: Node, operation: str, requests: int) -> list[Connection]:
        """Return the connection for each request. HTTP/1.1 serves one at a time, and the other protocols many.

        Ten requests fit into the window that gRPC has before a suspended node could enlarge it.
        """
        count = 1 if operation == "RPC WRITE" else -(-requests // 10) if operation.startswith(KV) else requests
        opened = [stack.enter_context(contextlib.closing(connect(node, operation))) for _ in range(count)]
        return [*itertools.islice(itertools.cycle(opened), requests)]


class LargeResultTests(BurstTestCase):
    def burst(self, case: Case, way: str, requests: int) -> None:
        self.make_leader(self.first)
        node = self.first if way == AT_LEADER else self.small
        self.supervisor.peak_mib.clear()
        with contextlib.ExitStack() as stack:
            clients = self.connections(stack, node, case.operation, requests)
            self.settle([node])
            with suspended(self.first):
                for client in clients:
                    client.send(case.request_for(self.data))
                self.settle([self.small], 1)
                if way == FROZEN:
                    stack.enter_context(suspended(self.small))
            self.settle(self.nodes, 60)
        self.settle(self.nodes, 60)
        print(f"{f'{case} {way}':90} {[self.supervisor.peak_mib[each.name] for each in self.nodes]}", flush=True)
        for killed in [each for each in self.nodes if each.name in self.supervisor.killed]:
            self.faults.append(f"{case} {way} has killed {killed.name}")
            killed.wait()
            self.supervisor.killed.remove(killed.name)
            killed.start()
        self.wait_ready(*self.nodes)

    def survive(self, turn: int, **settings: Any) -> None:
        """Send each write in all ways, and each read in the way that the number of the test selects."""
        self.start_cluster(**settings)
        self.faults: list[str] = []
        with contextlib.closing(connect(self.first, "RPC WRITE")) as writer:
            for first in range(0, SMALL_KEYS, 1000):
                writer.ask(write(*[commands.put(b"small/%05d" % each, b"") for each in range(first, first + 1000)]))
        self.move_values_to_disk()
        for number, case in enumerate(READS):
            self.burst(case, WAYS[(number + turn) % 2], READERS)
        for case, way in itertools.product(WRITES, WAYS):
            self.burst(case, way, WRITERS)
        self.burst(ALL_KEYS, AT_LEADER, 200)
        self.call(self.first, "POST", "/set", {"key": "last", "value": "1"})
        for node in self.nodes:
            self.restart(node)
        self.assert_same_state(self.nodes)
        self.report("started again")
        self.assertEqual(self.faults, [])
        self.assertNotIn("Traceback", "".join(node.log() for node in self.nodes))

    def test_memory(self) -> None:
        """Nodes without an engine survive each burst, and start again."""
        self.survive(0)

    def test_memory_and_worker(self) -> None:
        """So do nodes with an HTTP worker."""
        self.survive(1, httpWorkers=1)

    def test_engine(self) -> None:
        """So do nodes with an engine, where each result has its own copy of the values."""
        self.survive(1, engine="rocksdb")

    def test_engine_and_worker(self) -> None:
        """So do nodes with both."""
        self.survive(0, engine="lmdb", httpWorkers=1)


class UnawaitedResultTests(BurstTestCase):
    """With an engine, each result has its own copy of the values."""

    def send_burst(self) -> None:
        with contextlib.closing(connect(self.first, "RPC WRITE")) as client:
            with suspended(self.first):
                for _ in range(WRITERS):
                    client.send(WRITES[0].request_for(self.data))
            self.settle(self.nodes, 300)

    def test_follower(self) -> None:
        """A follower needs no memory for the results that its leader has room for."""
        self.start_cluster(engine="lmdb")
        self.move_values_to_disk()
        self.supervisor.peak_mib.clear()
        self.send_burst()
        self.assert_same_state(self.nodes)
        peak_mib = self.supervisor.peak_mib[self.small.name]
        self.report("burst")
        self.assertLess(peak_mib, 160)

    def test_replay(self) -> None:
        """A node replays an entry whose results have killed a node of 0.10.0."""
        self.start_cluster(engine="lmdb")
        for node in self.nodes:
            self.assertEqual(node.stop(), 0)
        for node in self.nodes:
            node.start(first_path=released_program("0.10.0"))
        self.wait_ready(*self.nodes)
        self.move_values_to_disk()
        self.make_leader(self.first)
        revision = self.first.status()["revision"]
        self.send_burst()
        self.assertNotEqual(self.supervisor.killed, set())
        for node in self.nodes:
            node.kill()
        self.supervisor.killed.clear()
        self.supervisor.peak_mib.clear()
        for node in self.nodes:
            node.start()
        self.wait_ready(*self.nodes)
        self.assert_same_state(self.nodes)
        self.assertEqual(self.first.status()["revision"], revision + WRITERS)
        peak_mib = max(self.supervisor.peak_mib.values())
        self.report("replay")
        self.assertLess(peak_mib, 160)


class SmallNodeTests(BurstTestCase):
    """One node of 512 MiB."""

    def start_node(self, **settings: Any) -> Node:
        node = self.make_node(limits={"maxMemoryBytes": 512 * MIB}, logLevel="info", **settings)
        node.start()
        self.supervise()
        return node

    def test_stalled_readers_of_worker(self) -> None:
        """Responses that wait in a worker stay within the limit."""
        node, keys = self.start_node(httpWorkers=2), ["a", "b"]
        for key in keys:
            self.call(node, "PUT", f"/v1/kv/{key}", b"x" * 1_400_000)
        self.patch(port_connections, "READ_BYTES", 4096)
        self.patch(port_connections, "SEGMENT_BYTES", 1460)  # as on Ethernet
        for _ in range(8):
            with contextlib.ExitStack() as stack:
                clients = self.connections(stack, node, "POST /v1/get", 600)
                self.settle([node])
                with suspended(node):
                    for client in clients:
                        client.send({"body": {"keys": keys}})
                self.settle([node], 60)
            self.settle([node], 60)
            self.report("burst")

    def test_tls_connections(self) -> None:
        """Connections within ``limits.maxConnections`` are refused before they kill the node, and only then."""
        node, answered = self.start_node(tls=True), 0
        for number in range(300):
            self.call(node, "PUT", f"/v1/kv/{number}", bytes(10**6))
        greetings = ((node.http_port, _EVENT_STREAM), (node.rpc_port, hello("client")))
        with contextlib.ExitStack() as stack:
            for port, greeting in greetings * 4000:
                client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                with contextlib.suppress(ConnectionError, ssl.SSLError):
                    client = stack.enter_context(node.tls.wrap_socket(client, server_hostname="127.0.0.1"))
                    client.sendall(greeting)
                    answered += len(client.recv(1))
                self.assertEqual(self.supervisor.killed, set())
            self.assertEqual(node.control("GET", "/v1/status").status, 200)
        self.call(node, "DELETE", "/v1/kv/0")
        self.report(f"{answered} connections")
        self.assertGreaterEqual(answered, 2000)


class OrdinaryBurstTests(BurstTestCase):
    """Swaps of small values, each with a read on failure."""

    def swaps(self, operation: str, keys: Sequence[str]) -> Iterator[Any]:
        for number, key in enumerate(keys):
            if operation == "RPC WRITE":
                condition = commands.compare(commands.TARGET_VALUE, commands.EQUAL, key.encode(), None)
                swap = commands.transaction(
                    [condition], [commands.put(key.encode(), b"1")], [commands.get(key.encode())]
                )
                yield write(commands.in_session(b"%s %d" % (keys[0].encode(), number // 1000), number, swap))
            elif operation == "POST /v1/txn":
                condition = {"key": key, "target": "version", "op": "=", "value": 0}
                put, get = {"op": "put", "key": key, "value": "1"}, {"op": "get", "key": key}
                yield {"body": {"compare": [condition], "success": [put], "failure": [get]}}
            else:
                named = {"key": key.encode()}
                yield {
                    "compare": [{**named, "target": CompareTarget.VERSION, "version": 0}],
                    "success": [{"request_put": {**named, "value": b"1"}}],
                    "failure": [{"request_range": named}],
                }

    def test_no_refusal(self) -> None:
        """5,000 at once are all answered, on each port of the leader and of both followers. Half of them fail."""
        self.start_cluster()
        for node, operation in itertools.product(self.nodes, ("RPC WRITE", "POST /v1/txn", f"{KV}Txn")):
            keys = [f"{node.name} {operation} {number // 2}" for number in range(SWAPS)]
            with contextlib.ExitStack() as stack:
                clients = self.connections(stack, node, operation, SWAPS)
                self.settle([node])
                ticks, revision = sum(map(processor_ticks, self.nodes)), self.first.status()["revision"]
                with suspended(node):
                    for client, swap in zip(clients, self.swaps(operation, keys), strict=True):
                        client.send(swap)
                for client in clients:
                    self.assertTrue([*client.parts()])
                self.settle(self.nodes, 60)
                print(f"{operation} at {node.name}: {sum(map(processor_ticks, self.nodes)) - ticks} ticks", flush=True)
            self.assertEqual(self.first.status()["revision"], revision + SWAPS // 2)
