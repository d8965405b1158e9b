"""Runs the code on the manual's page about the client, and compares the output."""

from __future__ import annotations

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

PAGE = Path(__file__).parents[3] / "docs" / "python-client.md"


class ManualTests(SynchronousTestCase):
    """The page's Python blocks, run one after the other, against the fake cluster."""

    def setUp(self) -> None:
        if not PAGE.exists():
            raise SkipTest(f"there is no {PAGE} beside an installed package")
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

    def test_page(self) -> None:
        """Every block runs, and prints the output on the page."""
        shown: list[str] = []
        text = "".join(page.read_text(encoding="utf-8") for page in (PAGE, PAGE.with_name("native-client.md")))
        for block in re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
            # After the print, or below a loop on separate lines.
            shown.extend(re.findall(r"(?:print\(.*\)  |^)# (.*)$", block, re.MULTILINE))
            exec(compile(block, str(PAGE), "exec"), self.scope)
            if "NativeClient" in block:
                running = Deferred.fromCoroutine(self.scope.pop("main")(self.clock))
                self.clock.pump([0] * 50)
                self.successResultOf(running)
            elif "react(" in block:
                self.driver.run(lambda: self.scope.pop("main")(self.driver.reactor))
            self.assertEqual(self.printed, shown)
        self.assertGreater(len(shown), 30)
        self.assertEqual(self.clock.getDelayedCalls(), [])
