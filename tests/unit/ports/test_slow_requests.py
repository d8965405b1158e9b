"""The log of slow requests: on every path through a node, and with each cause."""

import json
from base64 import b64encode
from dataclasses import replace

from twisted.internet.protocol import connectionDone
from twisted.logger import Logger, formatEvent

from raftkv.access.caller_access import Access, write_each
from raftkv.kvstore import commands
from raftkv.persistence.key_file import MasterKeys
from raftkv.protocols.rpc_port.rpc_messages import CALL
from raftkv.server.slow_requests import (
    INTERVAL_SECONDS,
    LISTED_SECONDS,
    MAX_LINES,
    MAX_LISTED,
    MAX_SIMILAR_LINES,
    SlowRequests,
)
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.web.http.http_connection import HttpConnection
from tests import marks
from tests.support.served_cluster import REMOTE
from tests.unit.ports.connections import GrpcClient
from tests.unit.ports.paths_test_case import PathsTestCase
from tests.unit.ports.request_paths import KV, LEASE, OK, PATHS, EtcdCall, Request, Rpc, get, put, swap

TIER = marks.long


class SlowRequestTestCase(PathsTestCase):
    """Elections take four seconds, so that a leader outlasts the faults."""

    def _compose(self, config, environment):
        return super()._compose(replace(config, election_timeout_seconds=4.0), environment)

    def setUp(self):
        super().setUp()
        self.events = []
        self.patch(SlowRequests, "_log", Logger(observer=self.events.append))
        self.followers = [name for name, node in self.nodes.items() if node is not self.leader]

    def lines(self):
        found, self.events[:] = [*map(formatEvent, self.events)], []
        return found

    def line(self):
        (only,) = self.lines()
        return only

    def pause(self, names, seconds=1.5):
        for name in names:
            self.cluster.pause(name)
            self.cluster.clock.callLater(seconds, self.cluster.resume, name)

    def delayed(self, path, *requests):
        """Return the outcomes of requests that are sent while the followers are paused."""
        send = path.send
        path.send = lambda sent: (self.pause(self.followers if sent == requests else ()), send(sent))[1]
        return path.outcomes(*requests)

    def put(self, node, **options):
        return self.begin("PUT /v1/kv/app/a", self.header, body=b"v", node=node, **options)

    def assert_cause(self, node, kind, reason):
        self.assertIn(reason, self.line())
        self.assertEqual(node.replica.status()["slow_requests"][0]["waited_for"], kind)


class PortTests(SlowRequestTestCase):
    def test_every_path(self):
        """Each slow request leaves one line with its caller and key, without its value or token; a fast one none."""
        requests = put("app/a", b"secret" * 100), get("app/b"), get("app/missing"), swap("app/c", "secret")
        self.ask("GET /v1/kv/app/a", self.header, node=self.leader)
        for kind in PATHS:
            kind(self, self.leader, self.header).outcomes(*requests)
            self.assertEqual(self.lines(), [], kind)
            self.assertEqual(self.delayed(kind(self, self.leader, self.header), *requests)[:2], [OK, OK])
            sizes = {event["key"]: event["size_bytes"] for event in self.events}
            self.assertEqual(set(sizes), {"'app/a'", "'app/b'", "'app/c'", "'app/missing'"}, kind)
            self.assertApproximates(sizes["'app/a'"], 1260 if kind is EtcdCall else 630, 30)  # with prev_kv
            self.assertEqual(len(self.events), 4, kind)
            self.assertNotRegex(repr(self.events), "secret|rkv_")
            for line in self.lines():
                self.assertRegex(
                    line, rf"by ann from {REMOTE.host} took 1\.[56].*for a majority: n. did not respond, n. did"
                )

    def test_other_calls(self):
        """The gateway, a stream of keepalives and a range of the RPC port are logged too."""
        lease = self.expect(200, "POST /v1/leases", self.header, body={"ttl": 60})["lease"]
        read = Request((), (CALL, "range", {"start": b"app/", "end": b"app0"}))
        self.assertEqual(self.delayed(Rpc(self, self.leader, self.header), read), [OK])
        self.assertRegex(self.line(), r"RPC range by ann .*key 'app/', [1-9]\d+ bytes, result ok")
        self.pause(self.followers)
        self.expect(200, "POST /v3/kv/put", self.header, body={"key": b64encode(b"app/a").decode()}, node=self.leader)
        self.assertRegex(self.line(), "POST /v3/kv/put by ann .*key 'app/a'")
        self.pause(self.followers)
        self.expect(200, "POST /v3/lease/keepalive", self.header, body={"ID": lease}, node=self.leader)
        self.assertRegex(self.line(), f"{LEASE}LeaseKeepAlive by ann")

    def test_writes_repeated_alone(self):
        """RPC writes that were refused together, and are then written one by one, keep their own keys."""
        self.patch(Access, "write_each", lambda access, *more: write_each(access.write, *more, is_alone=True))
        self.delayed(Rpc(self, self.leader, self.header), put("app/a"), put("app/b"), put("app/c", lease=999))
        found = {event["key"]: event["status"] for event in self.events}
        self.assertEqual(found, {"'app/a'": "ok", "'app/b'": "ok", "'app/c'": "lease_not_found"})

    def test_client_gives_up(self):
        """A request whose client has stopped waiting is logged once."""
        self.pause(self.followers)
        transport, client = self.put(self.leader), GrpcClient(self.leader)
        stream = client.call(KV + "Put", {"token": self.header.split()[-1]}, key=b"app/a")
        client.exchange()
        self.advance(1.2)
        transport.producer.connectionLost(connectionDone)
        client.h2.reset_stream(stream.number)
        client.exchange()
        self.advance(1)
        self.assertEqual([event["status"] for event in self.events], ["cancelled"] * 2)

    def test_waits_are_left_out(self):
        """Watches and waits for locks are not slow, but an attempt to lock without waiting can be."""
        self.expect(200, "POST /v1/locks/app/x", self.header, body={"ttl": 60})
        self.expect(409, "POST /v1/locks/app/x", self.header, body={"wait": 2})
        self.expect(200, "GET /v1/watch?key=app/a&poll=2", self.header)
        for ttl in (3, 60):  # the second one waits until the first lease ends
            lease = self.expect(200, "POST /v1/leases", self.header, body={"ttl": ttl})["lease"]
            self.expect(200, "POST /v3/lock/lock", self.header, body={"name": "YXBwL3k=", "lease": lease})
        self.assertEqual(self.lines(), [])
        self.pause(self.followers)
        self.expect(200, "POST /v1/locks/app/z", self.header, node=self.leader)
        self.assertIn("POST /v1/locks/{name}", self.line())

    def test_keys(self):
        """A key cannot forge a line, and is shortened. The status has none, and needs the right to monitor."""
        self.pause(self.followers)
        self.expect(404, "GET /get?key=app/%0A%1B%C2%85{x}" + "k" * 500, self.header, node=self.leader)
        self.assertRegex(self.line(), r"\A[ -~]+ 'app/\\n\\x1b\\xc2\\x85\{x\}k{89}'\.\.\.[ -~]+\Z")
        self.expect(403, "GET /v1/cluster/status", self.header)
        statuses = self.expect(200, "GET /v1/cluster/status", self.user("eye", "", "monitor"))
        (listed,) = statuses[self.leader.config.node_id]["slow_requests"]
        self.assertEqual((listed["operation"], listed["user"], listed["result"]), ("GET /get", "ann", 404))
        self.assertNotIn("app/", json.dumps(statuses))

    def test_encryption(self):
        """A node with encryption logs no key."""
        name = self.node.config.node_id
        self.cluster.crash(name, power_loss=False)
        self.cluster.nodes[name].keys = MasterKeys(active="k1", by_id={"k1": bytes(32)})
        self.cluster.start(name)
        self.wait_ready()
        self.pause([self.leader.config.node_id])
        self.finish(self.put(self.nodes[name]))
        self.assertEqual([event["key"] for event in self.events], ["-"])

    def test_rate(self):
        """One caller cannot use up the lines of an interval, and the number of the others is logged at its end."""
        self.pause(self.followers)
        for host in [0] * 40 + [*range(1, 41)]:
            self.put(self.leader, peer=ConnectionFacts(host=f"192.0.2.{host}", is_tls=True))
        self.advance(2 + INTERVAL_SECONDS)
        *lines, last = self.lines()
        self.assertEqual((len(lines), sum("192.0.2.0 " in line for line in lines)), (MAX_LINES, MAX_SIMILAR_LINES))
        self.assertEqual(last, "50 more slow requests were not logged")
        self.assertEqual(self.leader.replica.counters()["slow_requests"], 80)
        self.assertEqual(len(self.leader.replica.status()["slow_requests"]), MAX_LISTED)
        self.pause(self.nodes, LISTED_SECONDS)
        self.advance(LISTED_SECONDS)
        self.assertEqual(self.leader.replica.status()["slow_requests"], [])

    def test_count(self):
        """The status counts similar requests, also those without a line, and starts again after a long gap."""
        for count in (2 * MAX_SIMILAR_LINES, 1):
            self.pause(self.followers)
            for _ in range(count):
                self.put(self.leader)
            self.advance(2)
            self.assertEqual([each["count"] for each in self.leader.replica.status()["slow_requests"]], [count])
            self.pause(self.nodes, LISTED_SECONDS)
            self.advance(LISTED_SECONDS + 1)

    def test_count_without_lines(self):
        """If others have used up the lines, a request does not count as one of an earlier interval."""
        for hosts in ([0], [*[1, 2, 3, 4, 5, 6] * MAX_SIMILAR_LINES, 0]):
            self.pause(self.followers)
            for host in hosts:
                self.put(self.leader, peer=ConnectionFacts(host=f"192.0.2.{host}", is_tls=True))
            self.advance(2 + INTERVAL_SECONDS)
        oldest = self.leader.replica.status()["slow_requests"][-1]
        self.assertEqual((oldest["client"], oldest["count"]), ("192.0.2.0", 1))

    def test_threshold_and_access_log(self):
        """A new threshold applies at once, and the access log ends with the duration."""
        self.limit(self.leader, slow_request_seconds=2)
        self.patch(HttpConnection, "_log", SlowRequests._log)
        self.pause(self.followers)
        self.finish(self.put(self.leader))
        self.assertRegex(self.line(), r"PUT /v1/kv/app/a 200 \d+ 1\.[56]\d{5}$")


class CauseTests(SlowRequestTestCase):
    def stall_disks(self, names):
        for name in names:
            for worker in self.cluster.nodes[name].life.workers:
                worker.stall()
                self.cluster.clock.callLater(2, worker.resume)

    def test_own_disk(self):
        """If all disks are slow, each node names its own; only the node that received a write logs it."""
        for node in (self.leader, self.node):
            self.stall_disks(self.nodes)
            self.finish(self.put(node))
            self.assert_cause(node, "disk", "the node's disk")

    def test_disks_of_followers(self):
        """The leader distinguishes a silent follower from one that is slow to store entries."""
        silent, slow = self.followers
        self.pause([silent], 3)
        self.stall_disks([slow])
        self.finish(self.put(self.leader))
        self.assert_cause(self.leader, "majority", f"{silent} did not respond, {slow} was slow to store")

    def test_silent_leader(self):
        """A follower names a leader that does not respond."""
        self.pause([self.leader.config.node_id])
        self.finish(self.put(self.node))
        self.assert_cause(self.node, "leader", f"{self.leader.config.node_id} did not respond")

    def test_lost_majority(self):
        """A request that fails for lack of a leader is logged."""
        self.isolate()
        self.advance(9)
        self.assertEqual(self.finish(self.put(self.node)).status, 503)
        self.assert_cause(self.node, "leader", "no leader is known")

    def test_blocked_process(self):
        """A node whose reactor did not run blames itself."""
        transport = self.put(self.leader)
        self.pause([self.leader.config.node_id])
        self.finish(transport)
        self.assert_cause(self.leader, "node", "its process was busy")

    def test_large_range(self):
        """A response in pieces counts until its end, with its whole size."""
        for part in range(30):
            self.write(commands.put(b"app/r/%d/%d" % (part, number), b"v" * 10) for number in range(50))
        transport = self.begin("GET /v1/kv?prefix=app/r/", self.header, node=self.leader, room_bytes=100)
        self.advance(2)
        transport.bufferSize = 2**62
        transport.producer.resumeProducing()
        size_bytes = len(self.finish(transport).body)
        self.assert_cause(
            self.leader, "node", f"(key 'app/r/', {size_bytes} bytes, result 200); it waited for the node"
        )

    def test_short_wait(self):
        """A node does not guess the cause of a wait between two ticks."""
        self.limit(self.leader, slow_request_seconds=0.01)
        self.pause(self.followers, 0.02)
        self.finish(self.put(self.leader))
        self.assert_cause(self.leader, "unknown", "too short")
