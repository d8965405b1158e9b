"""Counters and log lines of a client that recovers from failures."""

import logging
import pickle
import subprocess
import sys
from typing import Any

from twisted.logger import globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.sending.reporting import ClientCounters, Reporter
from raftkv.errors import NoLeader, Unauthenticated
from tests.unit.client.flavour_drivers import DeferredDriver, FlavouredTestCase, in_all_flavours

QUIET = """
import raftkv.client.sync
with raftkv.client.sync.KVClient("http://127.0.0.1:1", timeout=0.5) as client:
    try:
        client.get("k")
    except Exception:
        print(client.counters.retries > 0)
"""


class ReporterTests(SynchronousTestCase):
    """The lines of the log."""

    def setUp(self) -> None:
        self.lines: list[str] = []
        self.reporter = Reporter(lambda message, **fields: self.lines.append(message.format(**fields)))

    def test_limit(self) -> None:
        """An outage writes a few lines each minute, which say how many were suppressed; all are counted."""
        for tenth in range(1200):
            self.reporter.retried(tenth / 10, "GET /")
        self.assertEqual(len(self.lines), 10)
        self.assertEqual(self.lines[4], "trying again after GET /")
        self.assertEqual(self.lines[5], "trying again after GET / (595 similar lines were suppressed)")
        self.assertEqual(self.reporter.counters.retries, 1200)

    def test_kinds(self) -> None:
        """Each kind of line has its own limit."""
        for _ in range(100):
            self.reporter.retried(0, "GET /")
        self.reporter.moved(0, "http://a")
        self.reporter.moved(0, "http://b")
        self.assertEqual(self.lines[-1], "calls go to http://b instead of http://a")
        self.assertEqual(self.reporter.counters, ClientCounters(retries=100, node_changes=1))

    def test_refusal(self) -> None:
        """A refusal of a task in the background is a warning, once a minute; an outage is none."""
        warnings: list[float] = []
        reporter = Reporter(lambda message, is_warning=False, **fields: is_warning and warnings.append(second))
        for second in range(100):
            reporter.failed(second, "a keepalive", Unauthenticated() if second >= 10 else NoLeader())
        self.assertEqual(warnings, [10, 70])

    def test_quiet(self) -> None:
        """A program that does not configure logging has no output of the client."""
        done = subprocess.run([sys.executable, "-c", QUIET], capture_output=True, text=True, timeout=60, check=False)
        self.assertEqual((done.stdout, done.stderr), ("True\n", ""))


class ClientReportingTests(FlavouredTestCase):
    """The clients."""

    def setUp(self) -> None:
        super().setUp()
        self.lines: list[str] = []
        if self.driver_class is DeferredDriver:
            globalLogPublisher.addObserver(self.observe)
            self.addCleanup(globalLogPublisher.removeObserver, self.observe)
            return
        handler = logging.Handler()
        handler.emit = lambda record: self.lines.append(record.getMessage())  # type: ignore[method-assign]
        logger = logging.getLogger("raftkv.client")
        logger.addHandler(handler)
        logger.setLevel(logging.INFO)
        self.addCleanup(logger.removeHandler, handler)
        self.addCleanup(logger.setLevel, logging.NOTSET)

    def observe(self, event: Any) -> None:
        if event.get("log_namespace") == "raftkv.client":
            self.lines.append(event["log_format"].format(**event))

    def test_without_trouble(self) -> None:
        """While nothing fails, nothing is counted or logged."""
        for number in range(5):
            self.run_call(lambda number=number: self.client.set("k", str(number)))
        self.assertEqual((self.client.counters, self.lines), (ClientCounters(), []))

    def test_retry(self) -> None:
        """A retry at another node is counted and logged, with its reason."""
        self.run_call(lambda: self.client.get("k"))
        self.cluster.plan("lose request", "PUT")
        self.run_call(lambda: self.client.set("k", "v"))
        self.assertEqual(self.client.counters, ClientCounters(retries=1, node_changes=1))
        first, second, _ = self.cluster.addresses
        self.assertIn(f"trying again after PUT /v1/kv/k at {first}: ", self.lines[0])
        self.assertEqual(self.lines[1:], [f"calls go to {second} instead of {first}"])

    def test_resumed(self) -> None:
        """A watch that loses its stream is counted and logged."""
        watch = self.client.watch()
        self.enter(watch)
        self.run_call(lambda: self.client.set("k", "1"))
        self.next_of(watch)
        self.cluster.break_streams()
        self.run_call(lambda: self.client.set("k", "2"))
        self.next_of(watch)
        self.assertEqual(self.client.counters.resumed_streams, 1)
        self.assertIn("a watch continues after revision 1: ", "\n".join(self.lines))
        self.leave(watch)

    def test_pickled(self) -> None:
        """A copy for another process counts for itself."""
        if self.driver_class is DeferredDriver:
            self.skipTest("its reactor cannot be pickled")
        self.cluster.plan("lose request", "GET")
        self.run_call(lambda: self.client.get("k"))
        self.assertEqual(pickle.loads(pickle.dumps(self.client)).counters, ClientCounters())


in_all_flavours(globals(), ClientReportingTests)
