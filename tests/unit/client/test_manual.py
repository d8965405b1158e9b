"""Runs the code on the manual's pages about the clients, and compares the output."""

import re
from pathlib import Path
from typing import Any
from unittest import SkipTest

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

import raftkv.client
import raftkv.client.aio
import raftkv.client.sync
from raftkv.client import NativeClient
from tests.unit.client.fakecluster import FakeCluster
from tests.unit.client.flavour_drivers import DeferredDriver
from tests.unit.client.onenode import OneNode
from tests.unit.client.rpcnet import RpcNetwork

DOCS = Path(__file__).parents[3] / "docs"


class ManualTests(SynchronousTestCase):
    """The Python blocks of a page, run one after the other, against the fake cluster."""

    def setUp(self) -> None:
        if not DOCS.exists():
            raise SkipTest(f"there is no {DOCS} beside an installed package")
        self.cluster = FakeCluster()
        self.addCleanup(self.cluster.close)
        self.driver = DeferredDriver()
        self.addCleanup(self.driver.stop)
        self.patch(raftkv.client, "KVClient", lambda *_: self.driver.make(*self.cluster.addresses))
        for flavour in (raftkv.client.aio, raftkv.client.sync):
            made: Any = flavour.KVClient
            self.patch(flavour, "KVClient", lambda *_, made=made, **more: made(*self.cluster.addresses, **more))
        self.clock = Clock()
        network = RpcNetwork(self.clock)
        node = OneNode()
        node.leads = True
        network.nodes = {"localhost:8081": node}
        self.patch(
            raftkv.client,
            "NativeClient",
            lambda *addresses: NativeClient(*addresses, reactor=self.clock, connect=network.endpoint),
        )
        self.printed: list[str] = []
        self.scope: dict[str, Any] = {"print": lambda *values: self.printed.append(" ".join(map(str, values)))}
        self.addCleanup(lambda: self.scope["client"].close() if "client" in self.scope else None)

    def test_front_page(self) -> None:
        """The example of the front page."""
        self.check("index.md", at_least=1)

    def test_keys(self) -> None:
        """The page about keys and watches."""
        self.check("python-client.md", at_least=20)
        self.scope["watch"].close()  # the page does not start it, so it would warn during a later test

    def test_locks(self) -> None:
        """The page about locks."""
        self.check("locks.md", at_least=2)

    def test_typed_settings(self) -> None:
        """The page about typed settings."""
        self.check("typed-settings.md", at_least=4)

    def test_jobs(self) -> None:
        """The page about periodic jobs, up to the examples that need a framework."""
        self.check("jobs.md", at_least=0, until="## Where to start and stop")
        self.assertFalse(self.scope["nightly"].is_leader)

    def test_elections(self) -> None:
        """The page about elections."""
        self.check("elections.md", at_least=2)

    def test_leases(self) -> None:
        """The page about leases."""
        self.check("leases.md", at_least=3)

    def test_async_clients(self) -> None:
        """The page about the clients for asyncio and Twisted."""
        self.check("async-clients.md", at_least=3)

    def check(self, name: str, *, at_least: int, until: str | None = None) -> None:
        """Run every block that is no copy of an example's file, and compare the output with the page."""
        shown: list[str] = []
        text = (DOCS / name).read_text(encoding="utf-8")
        if until is not None:
            text = text[: text.index(until)]
        for block in re.findall(r"(?<!-->)\n```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
            # After the print, or below a loop on separate lines.
            shown.extend(re.findall(r"(?:print\(.*\)  |^)# (.*)$", block, re.MULTILINE))
            exec(compile(block, name, "exec"), self.scope)
            if "NativeClient" in block:
                running = Deferred.fromCoroutine(self.scope.pop("load")(self.clock))
                self.clock.pump([0] * 50)
                self.successResultOf(running)
            elif "react(" in block:
                self.driver.run(lambda: self.scope.pop("main")(self.driver.reactor))
            self.assertEqual(self.printed, shown)
        self.assertGreaterEqual(len(shown), at_least)
        self.assertEqual(self.clock.getDelayedCalls(), [])
