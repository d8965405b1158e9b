"""Real nodes: a frozen node with an abandoned wait for a lock, and leases and readiness during a long delete."""

import json
import signal
import socket
import sys
import time

from raftkv.client.sync import KVClient
from tests.functional.processes import TWISTD, free_port, is_ready
from tests.support.released.programs import MixedClusterTestCase, released_program

#: Starts twistd with a pause after each step of a long command, so that few keys take long.
SLOW_STEPS = (
    "from raftkv.server.state.state_machine import StateMachine as S; apply = S.apply;"
    "S.apply = lambda self, entries: (setattr(self, 'step_seconds', 0.5), apply(self, entries))[1];" + TWISTD[2]
)


class FrozenNodeTests(MixedClusterTestCase):
    timeout = 300

    def test_beside_the_release(self):
        """A node that was frozen cancels a wait without releasing the lock, whichever program leads. The release can
        then apply the log."""
        old, frozen, new = self.make_mixed_cluster(released=1, electionTimeout=2.0)
        for leader in (old, new):
            self.make_leader(leader)
            self.wait_ready(*self.nodes)
            self.abandon_wait(frozen, leader, f"/v1/locks/under-{leader.name}")
        for node in (frozen, new):
            node.kill()  # without a last snapshot
            node.start(first_path=released_program())
            self.wait_ready(node, limit_seconds=90)
        self.assert_same_state(self.nodes)

    def abandon_wait(self, frozen, leader, path):
        first = leader.request("POST", path, {"ttl": 600}).json["token"]
        leases = [leader.request("POST", "/v1/leases", {"ttl": 600}).json["lease"] for _ in range(2)]
        connections = []
        for number, lease in enumerate(leases, 1):
            body = json.dumps({"lease": lease, "wait": 600})
            connections.append(socket.create_connection(("127.0.0.1", frozen.http_port)))
            head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
            connections[-1].sendall((head + body).encode())
            self.wait_until(lambda number=number: frozen.request("GET", path).json["waiting"] == number, "the wait")
        frozen.signal(signal.SIGSTOP)
        for connection in connections:
            connection.close()
        leader.request("DELETE", f"{path}?token={first}")
        token = leader.request("POST", path, {"lease": leases[0], "wait": 600}).json["token"]
        frozen.signal(signal.SIGCONT)
        self.wait_until(lambda: leader.request("GET", path).json["waiting"] == 0, "the second wait to be cancelled")
        frozen.set("after", "the cancellations")
        self.assertEqual(leader.request("GET", path).json["token"], token)


class LongDeleteTests(MixedClusterTestCase):
    timeout = 600
    keys, ttl_seconds, program = 20_000, 5, SLOW_STEPS

    def test_memory(self):
        """Renewed leases and locks outlast the delete and a change of leader, another lease ends, nodes stay ready."""
        self.delete_with("memory")

    def test_rocksdb(self):
        """The same holds with RocksDB."""
        self.delete_with("rocksdb")

    def test_lmdb(self):
        """The same holds with LMDB."""
        self.delete_with("lmdb")

    def delete_with(self, engine):
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        nodes = [
            self.make_node(name, peers=peers, engine=engine, electionTimeout=3.0, logLevel="info") for name in peers
        ]
        for node in nodes:
            node.command = (sys.executable, "-c", self.program, "-n", "raftkv", "--config", node.path.name)
            node.start()
        self.wait_ready(*nodes, limit_seconds=90)
        leader = self.leader(nodes)
        followers = [node for node in nodes if node is not leader]
        self.load(leader)
        client = KVClient([node.url for node in nodes])
        self.addCleanup(client.close)
        with client.lock("l", ttl=self.ttl_seconds) as lock:
            forgotten, lease = (leader.request("POST", "/v1/leases", {"ttl": self.ttl_seconds}).json for _ in range(2))
            began, rounds = time.monotonic(), 0
            with socket.create_connection(("127.0.0.1", leader.http_port)) as delete:
                delete.sendall(b"DELETE /v1/kv?prefix=k HTTP/1.1\r\nHost: localhost\r\n\r\n")
                while any(node.request("GET", "/v1/status").json["revision"] == lock.token for node in followers):
                    rounds += 1
                    self.renew(followers[0], lease, lock)
                    self.assertEqual([node.request("GET", "/health/ready").status for node in followers], [200, 200])
                    if rounds == 3:
                        leader.kill()
                        self.wait_until(
                            lambda: all(
                                node.status()["leader"] not in (None, leader.name) and is_ready(node)
                                for node in followers
                            ),
                            "a new leader",
                        )
                    else:
                        time.sleep(0.6)
            self.seconds = time.monotonic() - began
            self.renew(followers[0], lease, lock)
        self.assertGreater(self.seconds, self.ttl_seconds, "the delete was too short for this test")
        path = f"/v1/leases/{forgotten['lease']}"
        self.wait_until(lambda: followers[0].request("GET", path).status == 404, "the other lease to end")

    def renew(self, node, lease, lock):
        """Renew a lease through the HTTP API and through etcd's, and check the lock of the Python client."""
        renewed = node.request("POST", f"/v1/leases/{lease['lease']}/keepalive", limit=60)
        of_etcd = node.request("POST", "/v3/lease/keepalive", {"ID": lease["lease"]}, limit=60).json["result"]
        self.assertEqual((renewed.status, of_etcd.get("TTL"), lock.lost), (200, str(self.ttl_seconds), False))

    def load(self, leader):
        for first in range(0, self.keys, 125):
            puts = [{"op": "put", "key": f"k{number:07}", "value": "v"} for number in range(first, first + 125)]
            response = leader.request("POST", "/v1/txn", {"success": puts}, limit=60)
            self.assertEqual(response.status, 200, response.body)
        for node in self.nodes:  # so that an engine has the keys
            self.assertEqual(node.request("POST", "/v1/snapshots", limit=300).status, 200)
