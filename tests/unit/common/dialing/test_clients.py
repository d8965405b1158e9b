"""The clients, the command and the mirror with host names, on real sockets."""

import socket
import threading

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.cli.first_node import NoNodeAnswers, connect
from raftkv.cli.mirror.etcd_endpoint import EndpointError, RemoteEndpoint
from raftkv.errors import RequestTimeout
from tests import marks
from tests.unit.client.fakecluster import FakeCluster
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.common.dialing.hosts import FakeDns, silent_port


class NameTests(FlavouredTestCase):
    def new_client(self, *more, scheme="http", **options):
        if not hasattr(self, "dns"):
            self.dns = FakeDns(self, getattr(self.driver, "reactor", None))
            self.port = int(self.cluster.addresses[0].rpartition(":")[2])
        return self.driver.make(f"{scheme}://{self.dns.name}:{self.port}", *more, **options)

    def write(self, **options):
        client = self.make(**options)
        return self.run_call(lambda: client.set("k", "v")).revision

    def reason(self, **options):
        error = self.assertRaises(RequestTimeout, self.write, timeout=0.5, **options)
        self.assertEqual(error.outcome, "not_applied")
        return str(error)

    def test_silent_address(self):
        """A later address is reached, also by attempts that end before its turn."""
        silent_port(self, "127.0.0.2", self.port)
        silent_port(self, "127.0.0.3", self.port)
        self.dns.addresses = ["127.0.0.2", "127.0.0.4", "127.0.0.1"]
        self.assertEqual(self.write(), 1)
        self.dns.addresses = ["127.0.0.3", "127.0.0.1"]
        self.assertEqual(self.write(attempt_timeout=0.2), 2)

    def test_suspended_node(self):
        """An address that accepts connections and never responds does not get every attempt."""
        self.addCleanup(socket.create_server(("127.0.0.2", self.port)).close)
        self.dns.addresses = ["127.0.0.2", "127.0.0.1"]
        self.assertEqual(self.write(attempt_timeout=0.4), 1)

    def test_slow_lookup(self):
        """Attempts share a lookup that outlasts them, and its result serves while the next one hangs."""
        self.dns.answers.clear()
        self.assertIn("the lookup of the host name has not finished", self.reason(attempt_timeout=0.1))
        self.assertEqual(self.dns.lookups, 1)
        self.dns.answers.set()
        self.dns.answers.clear()
        self.assertEqual(self.write(), 1)

    def test_one_slow_name(self):
        """A name whose lookup hangs does not keep a call from the other nodes."""
        self.dns.answers.clear()
        client = self.new_client(self.cluster.addresses[1], attempt_timeout=60)
        self.addCleanup(self.driver.run, client.close)
        self.assertIsNone(self.run_call(lambda: client.get("k")))

    def test_last_known_address(self):
        """While DNS fails, the last address serves, but another cluster there gets no request."""
        self.cluster.history = "ours"
        self.write()
        self.dns.addresses = []
        self.assertEqual(self.write(), 2)
        self.cluster.history = "theirs"
        self.reason()
        self.assertEqual(len(self.cluster.seen), 2)
        self.dns.addresses = ["127.0.0.1"]
        self.assertEqual(self.write(), 3, "DNS confirms it, as after a restore")

    def test_new_address(self):
        """A late lookup that finds a new address does not wait for the attempt at the old one."""
        silent_port(self, "127.0.0.2", self.port)
        self.dns.addresses = ["127.0.0.2"]
        self.assertIn("no connection in time", self.reason())
        self.dns.addresses = ["127.0.0.1"]
        self.dns.answers.clear()
        threading.Timer(0.4, self.dns.answers.set).start()
        self.assertEqual(self.write(connect_timeout=60, attempt_timeout=60), 1)

    def test_name_has_moved(self):
        """A connection to the last known address ends when DNS names another, although the old cluster still serves."""
        self.write()
        self.dns.addresses = []
        self.run_call(lambda: self.client.set("k", "v"))
        self.dns.addresses = ["127.0.0.4"]
        self.reason()  # its lookup stands for the slow one of that connection
        self.fails(RequestTimeout, lambda: self.client.set("k", "v", timeout=0.3))

    @marks.long
    def test_failed_steps(self):
        """An error names a failed lookup, and a handshake without a response."""
        self.dns.addresses = []
        self.assertIn("the host name cannot be resolved", self.reason())
        self.addCleanup(socket.create_server(("127.0.0.2", self.port)).close)
        self.dns.addresses = ["127.0.0.2"]
        self.assertIn("no TLS handshake in time", self.reason(scheme="https"))


in_all_flavours(globals(), NameTests)


class ProgramTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = FakeCluster(1)
        self.addCleanup(self.cluster.close)
        self.dns = FakeDns(self)
        self.url = self.cluster.addresses[0].replace("127.0.0.1", self.dns.name)

    def test_command(self):
        """The command passes a name whose lookup hangs, and names that step if there is no other node."""
        self.dns.answers.clear()
        node = connect([self.url, *self.cluster.addresses], ConnectionSettings(), patience_seconds=0)
        node.close()
        self.assertEqual([node.url], self.cluster.addresses)
        error = self.assertRaises(
            NoNodeAnswers, connect, [self.url], ConnectionSettings(), patience_seconds=0, lookup_seconds=0
        )
        self.assertEqual(error.reasons, {self.url: "the lookup of the host name has not finished"})

    def test_mirror(self):
        """While DNS fails, the mirror uses the last address, but another cluster there gets no password or key."""

        def count():
            endpoint = RemoteEndpoint([self.url], login=lambda: ("user", "password"))
            self.addCleanup(endpoint.close)
            return endpoint.call("Range", key=b"k").count

        self.cluster.history = "ours"
        count()
        self.dns.addresses = []
        self.assertEqual(count(), 0)
        self.cluster.history = "theirs"
        self.cluster.seen.clear()
        self.assertIn("not of this cluster", str(self.assertRaises(EndpointError, count)))
        self.assertEqual([each.request.line for each in self.cluster.seen], ["POST /v3/cluster/member/list"])
