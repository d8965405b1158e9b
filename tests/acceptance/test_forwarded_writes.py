"""Writes without a sequence number through real followers whose leader is suspended."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor

from tests.functional.processes import Node, Response
from tests.functional.worker_test_case import WorkerTestCase
from tests.support.released.programs import MixedClusterTestCase

ONLY_NODES = True

_WRITES = 20


class ForwardedWriteTests(MixedClusterTestCase, WorkerTestCase):
    timeout = 300

    def write_while_suspended(self, leader: Node, follower: Node) -> list[Response]:
        """Return the responses, after checking that no write was applied twice when the former leader had returned."""
        self.make_leader(leader)
        self.assertEqual(follower.set("connected", "").status, 200)
        self.assert_same_state(self.nodes)
        leader.signal(signal.SIGSTOP)
        paths, sent = [f"/v1/kv/{leader.name}-{follower.name}-{number:02}" for number in range(_WRITES)], []
        with ThreadPoolExecutor(_WRITES) as threads:
            for path in paths:
                sent.append(threads.submit(follower.request, "PUT", path, b"value", limit=30))
                time.sleep(0.02)
        leader.signal(signal.SIGCONT)
        self.make_leader(leader)
        self.assert_same_state(self.nodes)
        responses = [each.result() for each in sent]
        for path, response in zip(paths, responses, strict=True):
            records = follower.request("GET", f"/v1/kv?prefix={path.rpartition('/')[2]}&limit=1").json["kvs"]
            self.assertLessEqual(max((each["version"] for each in records), default=0), 1)
            self.assertTrue(records or response.status != 200)
        return responses

    def assert_succeed(self, leader: Node, follower: Node) -> None:
        self.assertEqual([each.status for each in self.write_while_suspended(leader, follower)], [200] * _WRITES)

    def test_workers(self) -> None:
        """Writes that arrive at HTTP workers succeed."""
        leader, follower, _ = self.make_cluster(httpWorkers=1)
        self.workers(follower, 1)
        self.assert_succeed(leader, follower)
        self.assertGreaterEqual(self.metric(follower, "worker_requests_total"), _WRITES)

    def test_beside_release(self) -> None:
        """They succeed whichever program leads."""
        old, new, _ = self.make_mixed_cluster()
        self.assert_succeed(leader=old, follower=new)
        self.assert_succeed(leader=new, follower=old)
