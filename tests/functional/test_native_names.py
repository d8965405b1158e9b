"""The native client with a host name."""

import shutil
import socket

from raftkv.client.native import NativeClient
from raftkv.errors import RequestTimeout
from tests import marks
from tests.functional.processes import FunctionalTestCase
from tests.unit.client.flavour_drivers import DeferredDriver
from tests.unit.common.dialing.hosts import FakeDns

TIER = marks.more_commands


class NativeNameTests(FunctionalTestCase):
    def test_last_known_address(self):
        """It passes a suspended node, and uses the last address while DNS fails, unless another cluster is there."""
        node, driver = self.make_node(), DeferredDriver()
        self.addCleanup(driver.stop)
        node.start()
        self.wait_ready(node)
        self.addCleanup(socket.create_server(("127.0.0.2", node.rpc_port)).close)
        dns = FakeDns(self, driver.reactor)
        dns.addresses = ["127.0.0.2", "127.0.0.1"]

        def write(**options):
            client = NativeClient(f"{dns.name}:{node.rpc_port}", reactor=driver.reactor, **options)
            try:
                return driver.run(lambda: client.increment("n")).value
            finally:
                driver.run(client.close)

        self.assertEqual(write(), 1)
        dns.addresses = []
        self.assertEqual(write(), 2)
        node.kill()
        shutil.rmtree(node.data_dir)
        node.start()
        self.wait_ready(node)
        self.assertRaises(RequestTimeout, write, timeout=2)
        dns.addresses = ["127.0.0.1"]
        self.assertEqual(write(), 1)
