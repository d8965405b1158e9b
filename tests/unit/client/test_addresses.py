"""Every flavour over TLS and over IPv6."""

import ssl
from typing import Any

from raftkv import errors
from raftkv.client import CertificateRefused, NotReached
from tests import marks
from tests.support.tlsproxy import Authority, Proxy
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours


@marks.long.only_in("Blocking", "Deferred")
class AddressTests(FlavouredTestCase):
    """A cluster with a proxy in front, which has another address, or TLS."""

    def setUp(self) -> None:
        super().setUp()
        self.authority = Authority(self.mktemp())
        self.trusting = ssl.create_default_context(cafile=self.authority.path)
        self.port = int(self.cluster.addresses[0].rpartition(":")[2])

    def proxy(self, *names: str, host: str = "127.0.0.1") -> int:
        """Listen, with a certificate for these names if there are any, and return the port."""
        try:
            proxy = Proxy(self.port, host=host, tls=self.authority.server_context(*names) if names else None)
        except OSError as error:
            self.skipTest(f"no address {host} here: {error}")
        self.addCleanup(proxy.close)
        return proxy.port

    def client_of(self, address: str, **options: Any) -> Any:
        client = self.driver.make(address, **options)
        self.addCleanup(lambda: self.driver.run(client.close))
        return client

    def use(self, client: Any) -> None:
        """Do what needs short and long answers, large requests, and a stream."""
        large = b"\x00\xff" * 400_000
        self.run_call(lambda: client.set("large", large))
        self.assertEqual(self.run_call(lambda: client.get_bytes("large")), large)
        watch = client.watch("k")
        self.enter(watch)
        self.run_call(lambda: client.set("k", "v"))
        self.assertEqual(self.next_of(watch).record.text, "v")
        self.leave(watch)
        self.assertEqual([record.key for record in self.all_of(client.range())], ["k", "large"])

    def test_tls(self) -> None:
        """``https`` works with a CA that the caller trusts, by name and by address."""
        port = self.proxy("localhost", "127.0.0.1")
        for host in ("localhost", "127.0.0.1"):
            self.use(self.client_of(f"https://{host}:{port}", tls=self.trusting))

    def test_ipv6(self) -> None:
        """An IPv6 address works, without and with TLS."""
        self.use(self.client_of(f"http://[::1]:{self.proxy(host='::1')}"))
        self.use(self.client_of(f"https://[::1]:{self.proxy('::1', host='::1')}", tls=self.trusting))

    @marks.long
    def test_refused(self) -> None:
        """An unknown CA, a wrong host name and a port without TLS are named, and nothing was sent."""
        for port, options, reason in (
            (self.proxy("localhost"), {}, "unable to get local issuer certificate (trusted CAs: those of the system)"),
            (self.proxy("example.org"), {"tls": self.trusting}, "certificate is not valid for 'localhost'"),
        ):
            client = self.client_of(f"https://localhost:{port}", timeout=600, connect_timeout=60, **options)
            error = self.fails(CertificateRefused, lambda client=client: client.set("k", "v"))
            self.assertEqual((error.outcome, client.counters.retries), ("not_applied", 0))
            self.assertIn(f"https://localhost:{port}: certificate refused: that of the server", str(error))
            self.assertIn(reason, str(error))
        plain = self.client_of(f"https://localhost:{self.proxy()}", timeout=0.3, tls=self.trusting)
        error = self.fails(errors.RequestTimeout, lambda: plain.set("k", "v"))
        self.assertEqual((error.outcome, type(error.__cause__)), ("not_applied", NotReached), str(error))
        self.assertEqual(self.cluster.seen, [])

    def test_one_refused_node(self) -> None:
        """A call continues at another node if the certificate of one is not accepted."""
        ports = (self.proxy("example.org"), self.proxy("localhost"))
        self.use(self.client_of(",".join(f"https://localhost:{port}" for port in ports), tls=self.trusting))

    def test_client_certificate(self) -> None:
        """A client certificate of the context is used."""
        server = self.authority.server_context("localhost")
        server.load_verify_locations(self.authority.path)
        server.verify_mode = ssl.CERT_REQUIRED
        proxy = Proxy(self.port, tls=server)
        self.addCleanup(proxy.close)
        self.trusting.load_cert_chain(self.authority.path.replace("ca.crt", "server.pem"))
        self.use(self.client_of(f"https://localhost:{proxy.port}", tls=self.trusting))


in_all_flavours(globals(), AddressTests)
