"""Full nodes of 512 MiB survive every request: alone, eight at once, and from clients that do not read.

Each test fills the nodes with another kind of data, and sends each request in one of these three ways. So every request
meets every kind of data and every way. With ``RAFTKV_FULL_READERS=all``, each test uses all three ways.

Each test prints the growth of the nodes for each request, and fails at its end with all the faults that it has seen.
"""

import base64
import contextlib
import http.client
import itertools
import os
import random
import re
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any

from tests.acceptance import full_node_cases as cases
from tests.acceptance.full_node_cases import KV, WATCH, Case, Data, expect
from tests.acceptance.port_connections import Connection, Refused, connect
from tests.functional.processes import Node, Response
from tests.support.supervised_nodes import MIB, SMALL_KEYS, SupervisedTestCase, overwrite, write_large, write_small
from tests.tools.rehearsal.machine import family

LIMIT_MIB = 512
CLOSE_MIB = 496
EXHAUSTED_MIB = 440  # with more data, a node may lag and refuse all reads, as the manual says
WAYS = ALONE, CROWDED, STALLED = ("alone", "crowded", "stalled")
HAS_ALL_WAYS = os.environ.get("RAFTKV_FULL_READERS") == "all"
CROWD = 8
FLOOD = 32  # connections
BURST = 128
PATIENCE_SECONDS = 40  # for a request that must work beside stalled clients, which a node closes after 75 s
SPARE_KEYS = 1024
MEDIUM_WRITES = 160
OVERLOAD = "overloaded|too many requests"
LAGGING = "out of date|no leader"  # of a node whose buffers have just exhausted its memory
TIMEOUT = "timeout|timed out"
WATCH_OPERATIONS = ("GET /v1/watch", WATCH, "POST /v3/watch")
CLOSED = (ConnectionError, http.client.IncompleteRead)
UNREAD = "not read in time"
BROKEN = (OSError, http.client.HTTPException)


def write_medium(node: Node, number: int, lease: int) -> Response:
    return write_small(node, number, lease, base64.b64encode(random.Random(number).randbytes(7500)).decode())


def write_for_engine(node: Node, number: int, lease: int) -> Response:
    """Write records, which take no memory with an engine, and then fill the memory with their history."""
    return (write_medium if number < MEDIUM_WRITES else overwrite)(node, number, lease)


def ways_of(number: int, turn: int) -> Sequence[str]:
    """Return the ways in which a test sends the case with a number."""
    return WAYS if HAS_ALL_WAYS else [WAYS[(number + turn) % len(WAYS)]]


def is_committing(node: Node) -> bool:
    return len([*family(node.process.pid)]) > 1 + node.settings.get("httpWorkers", 0)


def ask(node: Node, operation: str, request: Any) -> Any:
    """Return the response to a request that must work, which may take some attempts while the node is overloaded."""
    passing = f"{OVERLOAD}|{LAGGING}"
    if "Delete" not in operation:  # which may have been applied after these
        passing += f"|{TIMEOUT}|{UNREAD}|ConnectionReset|IncompleteRead"
    give_up = time.monotonic() + PATIENCE_SECONDS
    while True:
        with contextlib.closing(connect(node, operation)) as connection:
            connection.socket.settimeout(PATIENCE_SECONDS)
            try:
                return connection.ask(request)
            except (Refused, *BROKEN) as error:
                if not re.search(passing, repr(error)) or time.monotonic() > give_up:
                    raise Refused(f"{operation} {request}: {error!r}") from None
        time.sleep(0.2)


class FullReaderTests(SupervisedTestCase):
    """A full node passes on the leadership, so the one with the most room leads.

    Without an engine, n2 has an HTTP worker. With one, that would leave it too little for the data, and it would lag.
    """

    def start_full(self, write: Callable[..., Response], data: Data, **settings: Any) -> None:
        """Start and fill the nodes."""
        own = {"n3": {"engine": "rocksdb"}} if "engine" in settings else {"n2": {"httpWorkers": 1}}
        history = {"maxBytes": 0}  # so that a watch can read all the data
        first = self.start(LIMIT_MIB, LIMIT_MIB, LIMIT_MIB, own=own, history=history, **settings)[0]
        self.faults: list[str] = []
        self.outcomes: set[str] = set()  # of the clients of the present step
        self.exhausted: list[Node] = []  # before that step
        self.data, self.has_engine, self.spare_keys = data, "engine" in settings, itertools.count()
        first.control("PUT", "/v1/auth/users/operator", {"password": cases.ACCOUNT["password"], "roles": ["admin"]})
        token = first.control("POST", "/v1/auth/tokens", {"user": "operator"}).json["token"]
        for node in self.nodes:
            node.headers["authorization"] = f"Bearer {token}"
        for start in range(0, SPARE_KEYS, SMALL_KEYS):
            puts = [{"op": "put", "key": f"spare/{start + each}", "value": "1"} for each in range(SMALL_KEYS)]
            self.call(first, "POST", "/v1/txn", {"success": puts})
        data.lease = self.call(first, "POST", "/v1/leases", {"ttl": 86400}).json["lease"]
        data.member_id = ask(first, "/etcdserverpb.Maintenance/Status", {}).header.member_id
        self.write = partial(write, lease=data.lease)
        empty = first.status(60)["revision"]
        self.fill_up()
        data.past = range(empty + 1, first.status(60)["revision"] + 1)

    def fill_up(self) -> None:
        """Write until the cluster refuses, also after the nodes have freed their buffers."""

        def is_full() -> bool:
            written = len(self.acknowledged)
            self.fill(self.write, [self.leader(self.nodes)], connections=next(connections))
            self.settle(self.nodes)
            return len(self.acknowledged) == written and not any(map(is_committing, self.nodes))

        # The buffers of many writers would fill the nodes, and their writes would time out with an engine.
        connections = itertools.chain([2 if self.has_engine else 16], itertools.repeat(2))
        self.wait_until(is_full, "the nodes to be full")
        self.assert_same_state(self.nodes)
        self.report("filled")
        self.survey()

    def survey(self) -> None:
        """Note what the nodes hold."""
        limit = 1000 + (1 + 2 * CROWD) * self.data.keys_per_part
        page = ask(self.nodes[0], f"{KV}Range", {**cases.WHOLE, "limit": limit, "keys_only": True})
        keys, self.data.count = [record.key for record in page.kvs], page.count
        while page.more and len(keys) < limit:
            request = {**cases.WHOLE, "key": keys[-1] + b"\0", "limit": limit - len(keys), "keys_only": True}
            page = ask(self.nodes[0], f"{KV}Range", request)
            keys += [record.key for record in page.kvs]
        self.data.keys = [key.decode() for key in keys[:1000]]
        self.data.parts = list(itertools.pairwise(keys[:: self.data.keys_per_part]))[: 1 + 2 * CROWD]

    def count(self) -> int:
        return ask(self.nodes[0], f"{KV}Range", {**cases.WHOLE, "count_only": True}).count

    # -- one step ------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def step(self, name: str, *, is_quiet: bool = False) -> Iterator[None]:
        """Record the growth and the faults of a step, and start the nodes that it has killed."""
        supervisor, started, fault = self.supervisor, time.monotonic(), ""
        self.outcomes.clear()
        supervisor.measure()
        before = supervisor.used_mib.copy()
        self.exhausted = [node for node in self.nodes if before[node.name] >= EXHAUSTED_MIB]
        supervisor.peak_mib.clear()
        try:
            yield
        except (AssertionError, Refused, *BROKEN) as error:
            fault = f"{type(error).__name__}: {error}"[:400]
        supervisor.measure()
        peaks = supervisor.peak_mib.copy()
        growth = " ".join(f"{peaks[node.name]:3} ({peaks[node.name] - before[node.name]:+4})" for node in self.nodes)
        fault = f"KILLED {', '.join(sorted(supervisor.killed))}" if supervisor.killed else fault
        remark = fault or ("CLOSE" if max(peaks.values()) >= CLOSE_MIB else "")
        if remark or not is_quiet:
            seconds = time.monotonic() - started
            print(f"{name:76} {growth} {seconds:5.1f} s {', '.join(sorted(self.outcomes)):17} {remark}", flush=True)
        if fault:
            self.faults.append(f"{name}: peaks in MiB {growth}: {fault}")
        if killed := [node for node in self.nodes if node.name in supervisor.killed]:
            for node in killed:
                node.wait()
            supervisor.killed.clear()
            for node in killed:
                node.start()
            self.wait_ready(*self.nodes)

    def run_case(self, case: Case, node: Node, data: Data, *, is_alone: bool) -> str:
        """Send a request, check its response, and return ``served``, ``refused`` or ``dropped``."""
        with contextlib.closing(connect(node, case.operation)) as connection:
            if case.is_anonymous:
                connection.headers.pop("authorization")
            request = case.request_for(data)
            try:
                with contextlib.suppress(ConnectionError):  # a refusal may come before the end of the request
                    connection.send(request)
                case.read(connection, request, data)
            except (Refused, *CLOSED) as refusal:
                if case.variant and not is_alone and (isinstance(refusal, CLOSED) or UNREAD in str(refusal)):
                    return "dropped"  # its client was too slow for the memory that is left
                is_correct = {
                    case.refusal: bool(case.refusal),
                    OVERLOAD: not is_alone,
                    LAGGING: node in self.exhausted,
                    TIMEOUT: bool(case.variant) and not case.deletes,
                }
                if not any(re.search(pattern, str(refusal)) for pattern in is_correct if is_correct[pattern]):
                    raise
                return "refused"
        return "served"

    def run_at_once(self, case: Case, node: Node, clients: int, *, probes: bool = True) -> Counter[str]:
        """Return how many clients had each outcome."""
        data = replace(self.data, read_bytes=0) if clients == 1 else self.data
        with ThreadPoolExecutor(clients) as pool:
            results = [pool.submit(self.run_case, case, node, data, is_alone=clients == 1) for _ in range(clients)]
            if probes and clients > 1:
                self.probe(node)
        outcomes = Counter(result.result() for result in results)
        self.outcomes.update(outcomes)
        return outcomes

    @contextlib.contextmanager
    def stalled(self, case: Case, nodes: Sequence[Node], withheld_bytes: int = 0) -> Iterator[None]:
        """Keep a connection to each of the nodes, which has sent requests and does not read."""

        def send(connection: Connection) -> None:
            connection.socket.settimeout(3)
            connection.withheld_bytes = withheld_bytes
            with contextlib.suppress(ConnectionError, TimeoutError):  # the node may close it, or stop reading
                for _ in range(case.repeats):
                    connection.send(case.request_for(self.data))

        with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(nodes)) as pool:
            connections = [stack.enter_context(contextlib.closing(connect(node, case.operation))) for node in nodes]
            list(pool.map(send, connections))
            self.settle([*{*nodes}])
            yield
        self.settle([*{*nodes}])

    def probe(self, node: Node) -> None:
        """Check that single keys, small pages, deletes, keepalives and the operator's calls work."""
        if node in self.exhausted:
            node = self.leader(self.nodes)
        key, spare = self.data.keys[-1], {"key": b"spare/", "range_end": b"spare0", "limit": 10}
        ask(node, "GET /v1/kv/{key}", {"key": key})
        expect(len(ask(node, f"{KV}Range", {"key": key.encode()}).kvs), 1, "records of one key")
        expect(None in ask(node, "RPC GET", ([key.encode()], 0)), False, "a missing record")
        expect(len(ask(node, f"{KV}Range", spare).kvs), 10, "records of a small page")
        expect(len(ask(node, "GET /v1/kv", {"prefix": "spare/", "limit": 10})["kvs"]), 10, "records of a small page")
        # If a refused attempt had been applied, the next one would find no key.
        deleted = ask(node, f"{KV}DeleteRange", {"key": b"spare/%d" % next(self.spare_keys), "prev_kv": True})
        expect(len(deleted.prev_kvs), 1, "deleted records")
        ask(node, "POST /v1/leases/{id}/keepalive", {"id": self.data.lease})
        ask(node, "GET /v1/cluster/status", {})

    @contextlib.contextmanager
    def watched(self, nodes: Sequence[Node], clients: int) -> Iterator[None]:
        """Check that watches of previous values get an event for each deleted key, beside stalled ones."""
        revision, count = self.nodes[0].status(60)["revision"] + 1, self.count()
        with contextlib.ExitStack() as stack:
            watches = []
            for node, operation, _ in itertools.product(nodes, WATCH_OPERATIONS, range(clients)):
                watch = stack.enter_context(contextlib.closing(connect(node, operation)))
                watch.send(cases.watch_request(operation, revision))
                watches.append((node, watch))
            yield
            self.settle(self.nodes)
            deleted = count - self.count()
            for node, watch in watches[::clients]:
                self.read_events(node, watch, revision, deleted)

    def read_events(self, node: Node, watch: Connection, revision: int, count: int) -> None:
        """Read the events of a watch. If the node ends it for lack of memory, resume as a client does."""
        found: list[int] = []
        with contextlib.ExitStack() as stack:
            for _ in range(10):
                try:
                    found += itertools.islice(cases.revisions_of_events(watch), count - len(found))
                except (Refused, *CLOSED) as error:
                    if "read the keys, and watch again" in str(error):
                        self.outcomes.add("cancelled")
                        return
                if len(found) == count:
                    break
                self.outcomes.add("resumed")
                if found and watch.operation == "GET /v1/watch":  # this one sends a revision in parts
                    del found[found.index(found[-1]) :]
                watch = stack.enter_context(contextlib.closing(connect(node, watch.operation)))
                watch.send(cases.watch_request(watch.operation, found[-1] + 1 if found else revision))
        expect((len(found), found == sorted(found)), (count, True), f"events of {watch.operation}, and their order")

    # -- all steps -----------------------------------------------------------------------------------------------

    def run_large(self, case: Case, way: str, node: Node) -> None:
        with self.step(f"{case}: {way} at {node.name}"):
            if way == STALLED:
                with self.stalled(case, [node] * CROWD):
                    self.probe(node)
            else:
                self.run_at_once(case, node, 1 if way == ALONE else CROWD)

    def run_delete(self, case: Case, way: str, node: Node) -> None:
        self.survey()
        self.data.keys = [self.data.parts[-1][1].decode()]  # the first key that stays
        with self.step(f"{case}: {way} at {node.name}, watched"), self.watched([node], 3):
            if way == STALLED:
                with self.stalled(case, [node] * CROWD):
                    self.probe(node)
            else:
                count, clients = self.count(), 1 if way == ALONE else CROWD
                outcomes = self.run_at_once(case, node, clients)
                applied = (count - self.count()) / self.data.keys_per_part
                if not outcomes["served"] <= applied <= clients - outcomes["refused"]:
                    self.fail(f"{applied} deletes were applied, but the responses were {outcomes}")
        self.survey()

    def run_flood(self, case: Case, way: str, node: Node) -> None:
        with self.step(f"{case}: {way} at {node.name}"):
            if way == STALLED:  # before the end of its request
                repeated = replace(case, repeats=4 if case.operation.startswith("/") else 1)
                with self.stalled(repeated, [node] * 2 * FLOOD, 1000):
                    self.probe(node)
            else:
                self.run_at_once(case, node, 1 if way == ALONE else FLOOD)

    def run_small(self, case: Case, way: str, node: Node) -> None:
        if way != STALLED:  # the socket takes its whole response
            with self.step(f"{case}: {way}", is_quiet=True):
                self.run_at_once(case, node, 1 if way == ALONE else CROWD, probes=False)

    def run_together(self, node: Node) -> None:
        """Fill the buffers of all ports at once."""
        variants = ("pages of 500", "pages", "one key", "3 keys")
        with self.step(f"stalled clients of all ports at {node.name}"), contextlib.ExitStack() as stack:
            for case in (case for case in cases.READS if case.variant in variants):
                stack.enter_context(self.stalled(case, [node] * CROWD))
            for case in cases.FLOODS:
                stack.enter_context(self.stalled(case, [node] * CROWD, 1000))
            self.probe(node)

    def run_burst(self, case: Case, node: Node) -> None:
        """Let the reads of many stalled clients pass their barrier together, as after a pause of the leader."""
        leader = self.leader(self.nodes)
        with self.step(f"{case}: a burst at {node.name}"), contextlib.ExitStack() as stack:
            clients = [stack.enter_context(contextlib.closing(connect(node, case.operation))) for _ in range(BURST)]
            self.settle([node])
            with contextlib.ExitStack() as pause:
                pause.callback(leader.signal, signal.SIGCONT)
                leader.signal(signal.SIGSTOP)
                for client in clients * 8:
                    client.send(case.request_for(self.data))
                self.settle([node])
            self.settle([node])

    def take_way_out(self) -> None:
        """Follow the manual, while each node has watches of previous values."""
        self.compact(self.nodes[0])
        self.fill_up()  # in place of the deleted parts
        with self.step("raftkv delete --prefix, watched"), self.watched(self.nodes, 2):
            self.run_command(self.nodes[0], "delete", "--prefix", "data/")
        with self.step("raftkv compact"):
            self.compact(self.nodes[0])
        self.assertEqual(self.count(), 0)
        self.assert_recovers(self.write)

    def survive(self, turn: int, *names: str) -> None:
        """Run all cases, at the nodes that get single clients, crowds, and stalled clients.

        :param turn: the number of the test, which selects the way of each case.
        """
        nodes = dict(zip(WAYS, (node for name in names for node in self.nodes if node.name == name), strict=True))
        for number, case in enumerate((*cases.WATCHES, *cases.READS, *cases.BACKUPS, *cases.DELETES, *cases.SMALL)):
            run = self.run_delete if case.deletes else self.run_large if case.variant else self.run_small
            for way in ways_of(number, turn):
                run(case, way, nodes[way])
        for number, (case, node) in enumerate(zip(cases.FLOODS, itertools.cycle(nodes.values()))):
            for way in ways_of(number, turn):
                self.run_flood(case, way, node)
        # Among the tests, these include a node with a worker, and each engine.
        for node in self.nodes if HAS_ALL_WAYS else (nodes[CROWDED], nodes[STALLED]):
            self.run_together(node)
        self.take_way_out()
        if self.faults:
            self.fail("\n".join([f"{len(self.faults)} steps have failed:", *self.faults]))

    def test_large_values(self) -> None:
        """Nodes that are full of values of 1 MB survive every request, and the manual's way out."""
        self.start_full(write_large, Data(keys_per_write=1, keys_per_part=3, read_bytes=8 * MIB))
        self.survive(0, "n3", "n1", "n2")

    def test_bursts(self) -> None:
        """A full node survives if it answers many stalled readers of large values at the same moment."""
        self.start_full(write_large, Data(keys_per_write=1, keys_per_part=3, read_bytes=8 * MIB))
        for case in cases.READS:
            if case.variant in ("of the data", "3 keys", "pages", "pages of 500") and not case.refusal:
                self.run_burst(case, self.nodes[1])
        self.assertEqual(self.faults, [])

    def test_small_values(self) -> None:
        """The same holds for values of 8 bytes."""
        self.start_full(write_small, Data(keys_per_write=SMALL_KEYS, keys_per_part=1000, read_bytes=MIB // 2))
        self.survive(1, "n2", "n3", "n1")

    def test_engines(self) -> None:
        """The same holds for nodes with an engine, which have values of 10 kB, and whose history fills the memory."""
        data = Data(keys_per_write=SMALL_KEYS, keys_per_part=300, read_bytes=4 * MIB)
        self.start_full(write_for_engine, data, engine="lmdb")
        self.survive(2, "n1", "n2", "n3")
