"""A proxy that sends no length ends each body with its connection, which looks the same if the body is cut."""

import subprocess
import sys

from treq.client import HTTPClient
from twisted.web.client import Agent

from raftkv.errors import RequestTimeout
from raftkv.testing import LocalCluster
from tests.functional.processes import FunctionalTestCase, environment
from tests.support.httpproxy import chunking_proxy
from tests.unit.client.flavour_drivers import DRIVERS

VALUE = bytes(range(256)) * 1000


class CutValueTests(FunctionalTestCase):
    """A node with a binary value, behind such a proxy."""

    def setUp(self):
        super().setUp()
        cluster = self.enterContext(LocalCluster())
        cluster.client().set("k", VALUE)
        self.proxy = self.enterContext(chunking_proxy(cluster.addresses[0]))
        self.proxy.has_chunks = False

    def readers(self):
        """Yield ``get_bytes`` of each flavour, and of a client with the program's own treq."""
        for name in (*DRIVERS, "treq"):
            driver = DRIVERS.get(name, DRIVERS["Deferred"])()
            self.addCleanup(driver.stop)
            own = {"treq_client": HTTPClient(Agent(driver.reactor))} if name == "treq" else {}
            client = driver.make(self.proxy.url, follow_leader=False, **own)
            self.addCleanup(driver.run, client.close)
            yield lambda key, c=client, d=driver, **options: d.run(lambda: c.get_bytes(key, **options))

    def test_whole_value(self):
        """The whole value arrives, also after responses that were cut."""
        for read in self.readers():
            for self.proxy.cuts in (0, 1, 2):
                self.assertEqual(read("k"), VALUE)
            self.assertIsNone(read("missing"))

    def test_always_cut(self):
        """The call fails if each response is cut."""
        self.proxy.cuts = 10_000
        for read in self.readers():
            self.assertRaises(RequestTimeout, read, "k", timeout=0.5)

    def test_chunks(self):
        """Chunks show their end, so the value is read once."""
        self.proxy.has_chunks, self.proxy.keeps_alive = True, False
        for read in self.readers():
            self.proxy.ports.clear()
            self.assertEqual(read("k"), VALUE)
            self.assertEqual(len(self.proxy.ports), 1)

    def test_command(self):
        """``raftkv get`` prints the whole value, also after a response that was cut."""
        command = [sys.executable, "-m", "raftkv.cli", "get", "k", "-a", self.proxy.url]
        for self.proxy.cuts in (0, 1):
            self.assertEqual(subprocess.check_output(command, env=environment({})), VALUE)
