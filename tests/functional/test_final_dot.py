"""TLS to a host name with a final dot, which tells DNS to skip its search domains, but is in no certificate."""

import ssl

from raftkv.cli.bench.socket_load import connect
from raftkv.cli.mirror.etcd_endpoint import RemoteEndpoint, _GatewayChannel, _GrpcChannel
from raftkv.client import RaftKVError
from raftkv.client.native import NativeClient
from raftkv.common.discovery.source_model import SourceAccess, SourceName
from raftkv.common.discovery.source_requests import request_json
from raftkv.common.tls import ClientTls
from tests.functional.commands import CommandTestCase
from tests.functional.processes import free_port, require_package
from tests.support.tlsproxy import Authority, Proxy
from tests.unit.client.flavour_drivers import DRIVERS, DeferredDriver
from tests.unit.common.dialing.hosts import FakeDns

_LOOPBACK_RESOLVER = """
import socket
look_up = socket.getaddrinfo
socket.getaddrinfo = lambda host, *more, **options: look_up("127.0.0.1", *more, **options)
"""


class FinalDotTests(CommandTestCase):
    """A node has a certificate for a name, which DNS knows only with the dot."""

    def setUp(self):
        super().setUp()
        self.twisted = DeferredDriver()
        self.addCleanup(self.twisted.stop)
        self.dns = FakeDns(self, self.twisted.reactor)
        self.name = self.dns.name
        self.dns.name += "."
        self.certs.create_authority()
        self.certs.add_node("n1", [self.name])
        self.node = self.make_node(tls=True)
        self.node.start()
        self.wait_ready(self.node)
        self.node.set("a", "1")
        self.ca = str(self.certs.authority_path)
        self.url = f"https://{self.name}.:{self.node.http_port}"

    def test_command(self):
        """The command connects, for a short read and with a client."""
        self.variables = {"RAFTKV_ADDRESSES": self.url, "RAFTKV_CA": self.ca}
        self.expect("1", "get", "a")
        self.expect("2\n", "incr", "a")

    def test_clients(self):
        """So does each client."""
        for make_driver in DRIVERS.values():
            driver = self.twisted if make_driver is DeferredDriver else make_driver()
            if driver is not self.twisted:
                self.addCleanup(driver.stop)
            self.assertEqual(self.read(driver, driver.make(self.url, ca=self.ca)), "1")

    def test_native_client(self):
        """So does the client of the RPC port."""
        client = NativeClient(f"{self.name}.:{self.node.rpc_port}", ca=self.ca, reactor=self.twisted.reactor)
        self.assertEqual(self.read(self.twisted, client), "1")

    def read(self, driver, client):
        try:
            return driver.run(lambda: client.get("a"))
        finally:
            driver.run(client.close)

    def test_other_name(self):
        """A certificate for another name is still refused."""
        self.dns.name = f"other-{self.name}."
        client = self.twisted.make(self.url.replace("//", "//other-"), ca=self.ca, timeout=3)
        self.assertIn("Hostname mismatch", str(self.assertRaises(RaftKVError, self.read, self.twisted, client)))

    def test_mirror(self):
        """The mirror connects over the gateway and over gRPC."""
        require_package("grpc")
        endpoint = RemoteEndpoint([self.url], tls=ClientTls(ca=self.ca))
        self.addCleanup(endpoint.close)
        endpoint.connect(b"a")
        for channel in (_GatewayChannel, _GrpcChannel):
            endpoint._reopen(channel)
            self.assertEqual(endpoint.call("Range", key=b"a").kvs[0].value, b"1")

    def test_source(self):
        """Nodes and clients connect to a source of addresses."""
        source, access = SourceName.parse(f"etcd:{self.url}/kv"), SourceAccess(ca_file=self.ca)
        self.assertEqual(request_json(source, access, "POST", "/v3/kv/range", {"key": "YQ=="}, {})["count"], "1")

    def test_members(self):
        """Members reach each other at such names."""
        (self.folder / "sitecustomize.py").write_text(_LOOPBACK_RESOLVER)
        ports = {name: free_port() for name in ("m1", "m2")}
        peers = {name: f"{name}.test.:{port}" for name, port in ports.items()}
        nodes = [
            self.make_node(name, peers=peers, tls=True, bindAddr=f"127.0.0.1:{port}", advertisedAddr=peers[name])
            for name, port in ports.items()
        ]
        for node in nodes:
            node.configure(auth={"anonymous": True})  # their names count as other machines
            node.start(first_path=str(self.folder))
        self.wait_ready(*nodes)
        for node in nodes:
            self.assertEqual(node.set("a", "1").status, 200)

    def test_bench(self):
        """A load generator connects."""
        with connect(self.url.removeprefix("https://"), timeout=60, tls=ClientTls(ca=self.ca).context()) as connection:
            self.assertIn(("DNS", self.name), connection.getpeercert()["subjectAltName"])

    def test_shown_certificate(self):
        """``certs show`` asks for the name without the dot, by which a proxy chooses its certificate."""
        context: ssl.SSLContext = Authority(str(self.folder / "proxy")).server_context(self.name)
        asked = []
        context.sni_callback = lambda connection, name, context: asked.append(name)
        proxy = Proxy(self.node.http_port, tls=context)
        self.addCleanup(proxy.close)
        self.call(f"certs show {self.name}.:{proxy.port}")
        self.assertEqual(asked, [self.name])
