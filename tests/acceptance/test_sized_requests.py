"""A follower answers each request of ``sized_requests`` as the leader does, and no other client's write fails."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from raftkv.config import Limits
from raftkv.kvstore.commands import MAX_READ_BYTES
from tests.acceptance.sized_requests import PREFIX, SECONDS, cases, http
from tests.support.released.programs import MixedClusterTestCase

ONLY_NODES = True

# Long commands must not end in a time-out or an election on a busy machine.
_PATIENT = {"requestTimeout": 60, "maxQueueDelay": 60}
_SETTINGS = {"tls": True, "electionTimeout": 5, "heartbeatInterval": 0.2, "logLevel": "info"}


class SizedRequestTests(MixedClusterTestCase):
    forks_nodes = False  # grpcio starts threads
    timeout = 1800

    def start(self, released=0, **limits):
        """Return three nodes, of which the first leads."""
        nodes = self.make_mixed_cluster(released=released, limits={**_PATIENT, **limits}, **_SETTINGS)
        self.make_leader(nodes[0])
        return nodes

    @contextmanager
    def other_writers(self, *nodes):
        """Write through these nodes meanwhile; yield a list that gets the responses to failed writes."""
        failed, ended = [], threading.Event()

        def write(node):
            while True:
                response = node.request("POST", "/set", {"key": "other", "value": ""}, limit=SECONDS)
                if response.status != 200:
                    failed.append(response.body)
                if ended.wait(0.02):
                    return

        with ThreadPoolExecutor() as threads:
            writers = [threads.submit(write, node) for node in nodes]
            try:
                yield failed
            finally:
                ended.set()
        for writer in writers:
            writer.result()

    def store(self, leader, records):
        """Replace the keys of the table."""
        self.assertEqual(leader.request("DELETE", f"/v1/kv?prefix={PREFIX}", limit=SECONDS).status, 200)
        puts = [{"op": "put", "key": key, "value": value} for key, value in records.items()]
        for put in puts if len(puts) < 5 else ():
            self.assertEqual(leader.set(put["key"], put["value"]).status, 200)
        for start in range(0, len(puts), 1000) if len(puts) >= 5 else ():
            response = leader.request("POST", "/v1/txn", {"success": puts[start : start + 1000]}, limit=SECONDS)
            self.assertEqual(response.status, 200, response.body)

    def faults(self, table, leader, follower):
        """Return what goes wrong, by case, at each limit and just above it."""
        found = {}
        for case in table:
            for size in (case.limit, case.limit + 1) if case.is_bounded else (case.limit,):
                outcomes, failed = [], []
                for node in (leader, follower):
                    self.store(leader, case.stored(size))
                    with self.other_writers(leader, follower) as others:
                        outcomes.append(case.send(node, size))
                    failed += others
                if outcomes[0][0] != (size == case.limit):
                    found[case.name, size, "at the leader"] = repr(outcomes[0])[:300]
                if outcomes[1] != outcomes[0]:
                    found[case.name, size, "at the follower"] = repr(outcomes[1])[:300]
                if failed:
                    found[case.name, size, "for other writers"] = failed[0]
        return found

    def assert_equal_responses(self, table, leader, follower):
        self.assertEqual(self.faults(table, leader, follower), {})
        self.assertNotIn("closed the connection of n", leader.log() + follower.log())

    def test_default_limits(self):
        """With the default limits, the responses are equal, and those at a limit are successes."""
        leader, follower, _ = self.start()
        self.assert_equal_responses(cases(Limits(), 1024, 128), leader, follower)

    def test_highest_limits(self):
        """So they are with the highest limits of sizes."""
        leader, follower, _ = self.start(
            maxKeyBytes="64KiB", maxValueBytes="4MiB", maxTransactionBytes="6MiB", maxTransactionOperations=10_000
        )
        limits = Limits(max_key_bytes=2**16, max_value_bytes=MAX_READ_BYTES, max_transaction_bytes=6 * 2**20)
        table = [case for case in cases(limits, 10_000, 10_000) if not case.name.endswith(("records", "at once"))]
        self.assert_equal_responses(table, leader, follower)

    def test_different_settings(self):
        """A leader with the lowest limits of buffers serves its follower, and refuses a long transaction by itself."""
        leader, follower, _ = self.start(maxTransactionOperations=2000)
        table = {case.name: case for case in cases(Limits(), 2000, 2000)}
        self.store(leader, table["large results at once"].stored(0))
        leader.configure(limits={**_PATIENT, "maxUnreadBytes": "1MiB", "maxBufferedBodyBytes": "1KiB"})
        self.assertEqual(leader.control("POST", "/v1/reload", {}).status, 200)
        with self.other_writers(leader, follower) as failed:
            self.assertTrue(table["large results at once"].send(follower, 20)[0])
            self.assertTrue(table["value"].send(follower, table["value"].limit)[0])
            _, (status, refusal) = table["operations"].send(follower, 1500)
        self.assertEqual(status, 400)
        self.assertIn("at most 1024", refusal["error"]["message"])
        self.assertEqual(failed, [])

    def test_long_transaction_beside_release(self):
        """With default limits, 1,024 operations pass whichever program leads."""
        old, new, other = self.start(released=1)
        puts = [{"op": "put", "key": f"t/{number}", "value": "v"} for number in range(1024)]
        compares = [{"key": put["key"], "target": "version", "op": "=", "value": 0} for put in puts]
        send = http("POST", "/v1/txn", lambda _: {"compare": compares, "success": puts})
        for leader, follower in ((old, new), (new, old)):
            self.make_leader(leader)
            with self.other_writers(*self.nodes) as failed:
                self.assertEqual([send(follower, 0)[1][0] for _ in range(5)], [200] * 5)
            self.assertEqual(failed, [])
        self.assert_same_state(self.nodes)
        self.assertEqual(old.get("t/1023"), "v")
        for node in (new, other):
            self.restart_with(node, self.release)
        self.assertEqual(new.get("t/1023"), "v")
