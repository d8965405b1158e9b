"""A simulated node with many things of one kind, and the work of every request beside them."""

import re
import time
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import chain, pairwise
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

from benchmarks.load.crowd import GrpcClient
from raftkv.config import Limits
from raftkv.etcd.etcd_calls import CallContext
from raftkv.etcd.etcd_messages import METHODS
from raftkv.kvstore import account_commands, commands
from raftkv.kvstore.history import SEGMENT_BYTES
from tests.simulator.cluster.settings import ClusterSettings
from tests.simulator.cluster.simulated_cluster import SimulatedCluster
from tests.simulator.network import NetworkSettings
from tests.support.executed_lines import LineCounter
from tests.support.served_cluster import CONTROL, REMOTE, ServedClusterTestCase
from tests.unit.daemon.workers.memory_worker import ClientSocket
from tests.unit.ports.every_request import LEASE, OTHER_LEASE, EveryRequest, Sent

_HOUR_MS = 3_600_000
_JOB = [commands.put(key, b"v") for key in (b"k", *(b"job/%d" % number for number in range(5)))]
_WATCH = METHODS["/etcdserverpb.Watch/Watch"]


class Work(NamedTuple):
    """Of one request: executed lines, and the lines and the CPU time of its longest turn."""

    lines: int
    turn_lines: int
    turn_seconds: float


class SmallJobs(EveryRequest):
    """Every request, for a few keys or a short page. Those of the past read one revision."""

    def __init__(self, case, revision):
        self._case = case
        job, page = {"key": b"job/", "range_end": b"job0"}, {"key": b"\0", "range_end": b"\0", "limit": 5}
        ranges = [{"revision": revision}, job, job | {"revision": revision}, job | {"sort_target": 2}]
        ranges += [page, page | {"revision": revision}]
        self.parameters = {**self.parameters, "prefix": "job/", "revision": revision, "from_revision": revision}
        self.parameters |= {"limit": 5, "all_keys": "false"}
        reads = [{"op": "range", "prefix": "job/", "revision": revision}, {"op": "put", "key": "k", "value": ""}]
        self.documents = {**self.documents, "Transaction": [{"success": reads}]}
        self.further_fields = {
            **self.further_fields,
            "RangeRequest": ranges,
            "TxnRequest": [{"success": [{"request_range": job | {"revision": revision}}]}],
            "DeleteRangeRequest": [{"key": b"many/", "range_end": b"many0"}],
            "WatchRequest": [{"create_request": job | {"start_revision": revision}}],
        }
        self.arguments = {
            **self.arguments,
            "record": {"key": b"k", "revision": revision},
            "range": {"prefix": b"job/", "revision": revision},
            "leases": {"limit": 5},
        }
        super().__init__(case.node, lambda verb, path, body: case.ask(f"{verb} {path}", body=body, peer=CONTROL).json())

    def prepare(self):
        super().prepare()
        self._case.write(_JOB)

    def _http(self, *arguments):
        sent = super()._http(*arguments)
        return sent._replace(data=sent.data[: len(sent.data) // 2])

    def all(self):
        """Return them with names that are unique, and the same for each revision. The gateway would repeat gRPC."""
        found, seen = [], Counter()
        for each in super().all():
            if each.protocol == "rpc":
                name = "RPC " + (each.name.split("'")[1] if ", '" in each.name else each.name)
            elif each.protocol == "grpc":
                name = each.name.rpartition(".")[2]
            elif each.name.startswith(("/", "HEAD")):
                continue
            else:
                name = re.sub("=[^&]*", "", each.name)
            seen[name] += 1
            found.append(each._replace(name=f"{name} #{seen[name]}".removesuffix(" #1")))
        return found


class CrowdedNode(ServedClusterTestCase):
    """Each method ``with_*`` adds things, and returns the revision that requests for the past read; 0 for the last."""

    __test__ = False  # pytest would create one with the name of a test

    def __init__(self, engine):
        super().__init__()
        self._engine, self.nodes = engine, {}
        settings = ClusterSettings(
            nodes=1, history_max_revisions=10**7, snapshot_threshold_bytes=2**40, segment_bytes=2**20
        )
        self.cluster = SimulatedCluster(
            settings=settings, network_settings=NetworkSettings(), seed=1, compose=self._compose
        )
        self.advance = self.cluster.clock.advance
        self.cluster.start_all()
        self.wait_ready()
        (self.node,) = (self.leader,) = self.nodes.values()
        self.node.api.access_log = False
        self.close()
        self.write([commands.put(b"many/%d" % number, b"") for number in range(300)])
        self._first = self.write(_JOB)

    def _compose(self, config, environment):
        limits = Limits(max_watchers=10**6, max_leases=10**6, max_lock_waiters=10**6)
        return super()._compose(
            replace(config, engine=self._engine, limits=limits, history_max_bytes=2**30), environment
        )

    def write(self, sent):
        """Apply commands, and return the revision."""
        for start in range(0, len(sent), 1000):
            outcomes = []
            self.node.clock.callLater(0, self.node.replica.write, sent[start : start + 1000], outcomes.append)
            self.wait(outcomes.__len__)
            self.assertEqual({result[0] for result in outcomes[0]}, {commands.OK})
        return self.node.replica.revision()

    def with_other_keys(self, count):
        revision = self.write([commands.put(b"other/%d" % number, b"v") for number in range(count)])
        self.write([commands.put(b"other", b"")] * 2100)  # more than one step examines
        return revision

    def with_deleted_keys(self, count):
        self.write([commands.put(b"job/gone/%d" % number, b"v") for number in range(count)])
        return self.write([commands.delete_range(b"job/gone/", b"job/gone0")])

    def with_versions(self, count):
        self.write([commands.transaction([], _JOB[:2])] * count)
        return self._first

    def with_late_versions(self, count):
        self.with_later_changes(count)
        self.write([*_JOB[:2], commands.delete(b"k")] * (count // 3))
        return self._first

    def with_later_changes(self, count):
        self.write([commands.put(b"other", b"")] * count)
        return self._first

    def with_watches(self, count):
        token = self.user("watcher", prefix="").split()[-1].encode()
        created = []
        sink = SimpleNamespace(send=lambda response: not created.append(response["watch_id"]), send_encoded=None)
        streams = [self.node.api.etcd.open(_WATCH.path, CallContext(token, peer=REMOTE), sink) for _ in range(10)]
        for number in range(count):
            key = b"%c/%d/" % (b"az"[number % 2], number)
            watch = {"key": key, "range_end": (b"", key[:-1] + b"0", key + b"x")[number % 3]}
            streams[number % 10].receive(_WATCH.request.create(create_request=watch))
        self.wait(lambda: len(created) == count)
        self.assertNotIn(-1, created)

    def with_connections(self, count):
        """Each has a watch that requires a leader. ``bursts.py`` lets such connections act together."""
        token = self.user("watcher", prefix="").split()[-1].encode()
        sockets = [ClientSocket(peer=REMOTE) for _ in range(count)]
        for number, socket in enumerate(sockets):
            client = GrpcClient(number, token)
            socket.protocol = self.node.site.buildProtocol(None)
            socket.protocol.makeConnection(socket)
            socket.send(client.greeting() + client.request("watch"))
        self.wait(lambda: self.node.replica.counters()["watchers"] == count)
        self.advance(2)
        self.node.clock.callLater(10, setattr, self.node.site._sweeping, "interval", 3600)  # or some request would pay

    def with_leases(self, count):
        self.write([commands.grant(_HOUR_MS, lease) for lease in Random(1).sample(range(2**32, 2**62), count)])

    def with_renewed_leases(self, count):
        """All but the first, which ends while the node is idle."""
        leases = range(2**32, 2**32 + count)
        self.write([commands.grant(100_000, lease) for lease in leases])
        self.advance(92)
        self.write([commands.keepalive(lease) for lease in leases[1:]])

    def with_locks(self, count):
        self.write([commands.lock(b"other/%d" % number, ttl_ms=_HOUR_MS) for number in range(count)])

    def with_waiters(self, count):
        waiting = commands.lock(b"other", ttl_ms=_HOUR_MS, wait_ms=_HOUR_MS)
        access = self.node.authorizer.access_of(CONTROL)
        for number in range(count):
            self.node.clock.callLater(number // 1000 / 10, access.acquire, waiting, lambda outcome: None)
        self.wait(lambda: self.node.replica.state().ticket_count == count)

    def with_sessions(self, count):
        self.write([commands.in_session(b"%d" % number, 1, commands.delete(b"other")) for number in range(count)])

    def with_users(self, count):
        self.write([account_commands.set_user(f"user{number}") for number in range(count)])

    def with_namespaces(self, count):
        self.write([account_commands.set_namespace(f"space{number}") for number in range(count)])

    def measure(self, crowd, count, *, only="", counts_lines=True):
        """Return the work of the requests whose names match a pattern."""
        for lease in (LEASE, OTHER_LEASE):  # before a lock takes their numbers
            self.write([commands.grant(_HOUR_MS, lease)])
        revision = getattr(self, f"with_{crowd}")(count) or self._first
        # Ends the open segment of the history. Else some request would pay for that, a different one for each count.
        self.write([commands.transaction([], _JOB[:1], [commands.put(b"unused", bytes(SEGMENT_BYTES))])])
        requests = SmallJobs(self, revision)
        if self._engine != "memory":
            self.control("POST /v1/snapshots")  # moves the records into the engine
        self.advance(3)
        self.ask(f"GET /v1/kv?prefix=&revision={revision}&limit=1", peer=CONTROL)  # sorts the new keys, once
        clock, turns, work = self.cluster.clock, [], {}
        after_event, counter = clock.after_event, LineCounter()
        clock.after_event = lambda each: (turns.append((counter.count, time.process_time())), after_event(each))
        every, requests.all = requests.all(), lambda: [each for each in every if re.search(only, each.name)]
        for sent in chain([Sent("http", "idle", b"")], chain.from_iterable(requests.groups())):
            counter.count = 0
            turns[:] = [(0, time.process_time())]
            if counts_lines:
                counter.run(partial(self.send_request, sent))
            else:
                self.send_request(sent)
            longest = [max(after - before for before, after in pairwise(each)) for each in zip(*turns, strict=True)]
            work[sent.name] = Work(counter.count, *longest)
        self.assertIsNone(self.cluster.failure)
        return work

    def send_request(self, sent):
        client = ClientSocket(2**62, REMOTE)
        node = self.node
        client.protocol = node.ports.rpc.build_connection() if sent.protocol == "rpc" else node.site.buildProtocol(None)
        client.protocol.makeConnection(client)
        client.send(sent.data)
        self.advance(0.09 if sent.data else 11)
        client.producer = None
        client.hang_up()
        self.advance(0.01)


CROWDS = [name.removeprefix("with_") for name in vars(CrowdedNode) if name.startswith("with_")]
