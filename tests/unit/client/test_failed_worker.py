"""An error in the event loop of the blocking client."""

from __future__ import annotations

from concurrent.futures import Future
from threading import Thread
from unittest import TestCase, mock

from raftkv.client.sync import KVClient, worker
from raftkv.errors import Conflict, OutcomeUnknown
from tests.unit.client.fakecluster import FakeCluster


class FailedWorkerTests(TestCase):
    def setUp(self) -> None:
        cluster = FakeCluster(1)
        self.addCleanup(cluster.close)
        self.client = KVClient(*cluster.addresses)
        self.addCleanup(self.client.close)

    def fail_a_call(self) -> None:
        """Make a call while each turn of the worker fails."""
        ended: Future[OutcomeUnknown] = Future()

        def call() -> None:
            try:
                self.client.set("k", "v")
            except OutcomeUnknown as error:
                ended.set_result(error)

        with (
            self.assertLogs("raftkv.client", "ERROR"),
            mock.patch.object(worker.Worker, "_turn", side_effect=ValueError("filedescriptor out of range")),
        ):
            Thread(target=call, daemon=True).start()
            self.assertIn("filedescriptor out of range", str(ended.result(60)))

    def test_caller(self) -> None:
        """The caller gets an error with the cause, and a later call works."""
        self.fail_a_call()
        self.client.set("k", "later")
        self.assertEqual(self.client.get("k"), "later")

    def test_background(self) -> None:
        """A lock that is not renewed any more counts as lost, and a cache ends."""
        lock, cache = self.client.lock("l", ttl=60).acquire(), self.client.cache("flags/").start()
        self.fail_a_call()
        self.assertTrue(lock.lost)
        self.assertRaises(Conflict, cache.get, "dark")
