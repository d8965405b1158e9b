"""An error in the event loop of the blocking client."""

import errno
from concurrent.futures import Future
from logging import LogRecord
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

    def fail_a_call(self, cause: Exception) -> list[LogRecord]:
        """Make a call while each turn of the worker fails; return what is logged."""
        ended: Future[OutcomeUnknown] = Future()

        def call() -> None:
            try:
                self.client.set("k", "v")
            except OutcomeUnknown as error:
                ended.set_result(error)

        with (
            self.assertLogs("raftkv.client", "DEBUG") as logged,
            mock.patch.object(worker.Worker, "_turn", side_effect=cause),
        ):
            Thread(target=call, daemon=True).start()
            self.assertIn(repr(cause), str(ended.result(60)))
        return logged.records

    def test_logged(self) -> None:
        """The failure is logged as an error."""
        for cause in (ValueError("filedescriptor out of range"), OSError(errno.ENOMEM, "Cannot allocate memory")):
            self.assertEqual({line.levelname for line in self.fail_a_call(cause)}, {"ERROR"})

    def test_closed_descriptors(self) -> None:
        """It is no error if the program has closed the client's descriptors, as before a reload."""
        lines = self.fail_a_call(OSError(errno.EBADF, "Bad file descriptor"))
        self.assertEqual({(line.levelname, line.exc_info) for line in lines}, {("DEBUG", None)})

    def test_caller(self) -> None:
        """The caller gets an error with the cause, and a later call works."""
        self.fail_a_call(ValueError("filedescriptor out of range"))
        self.client.set("k", "later")
        self.assertEqual(self.client.get("k"), "later")

    def test_background(self) -> None:
        """A lock that is not renewed any more counts as lost, and a cache ends."""
        lock, cache = self.client.lock("l", ttl=60).acquire(), self.client.cache("flags/").start()
        self.fail_a_call(ValueError("filedescriptor out of range"))
        self.assertTrue(lock.lost)
        self.assertRaises(Conflict, cache.get, "dark")
