"""The scheme that an address without one gets."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.common.node_urls import node_url


class SecretTests(SynchronousTestCase):
    """A secret is sent without TLS only to the loopback."""

    def test_loopback(self) -> None:
        """Each address of the loopback gets plain HTTP."""
        for host in ("localhost", "[::1]", *(f"127.{number}.0.{number}" for number in range(256))):
            self.assertEqual(node_url(f"{host}:1", has_secret=True), f"http://{host}:1")

    def test_names_of_digits(self) -> None:
        """A name that only resembles such an address gets TLS, since a name server may resolve it to any machine."""
        for host in ("127.0.0.256", "127.0.0.999", "127.0.0.08", "127.0.0.1.example.org"):
            self.assertEqual(node_url(f"{host}:1", has_secret=True), f"https://{host}:1")
