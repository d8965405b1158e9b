"""Settings, clients and discovery read ``host:port`` alike."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.routing.addresses import parse_rpc_address
from raftkv.common.discovery.source_model import SourceFailed, usable_addresses
from raftkv.config import Address


class HostPortTests(SynchronousTestCase):
    def test_valid(self) -> None:
        """A name keeps its case and its final dot, and an IPv4 address loses its brackets."""
        same = ("Node_1.example.:80", "10.0.0.1:65535", "[::1]:1", "[fe80::1%eth0]:80")
        for text, normal in {"[127.0.0.1]:080": "127.0.0.1:80", **{each: each for each in same}}.items():
            self.assertEqual(str(Address.parse(text)), normal)
            self.assertEqual(parse_rpc_address(text), normal)
            self.assertEqual(usable_addresses([text]), (normal,))

    def test_invalid(self) -> None:
        """A malformed host, and a port that is missing or out of range, are refused."""
        hosts = ("[:::]", "[256.0.0.1]", "[name]", "::1", "a!b", "a..b", "-a", "a-", "a b", "ä", "a" * 64, "http://a")
        for text in (*(f"{host}:80" for host in hosts), "", ":", "a", "a:", "a:0", "a:65536", "a:\u0661", ":1:2"):
            self.assertRaises(ValueError, Address.parse, text)
            self.assertRaises(ValueError, parse_rpc_address, text)
            self.assertRaises(SourceFailed, usable_addresses, [text])

    def test_loopback(self) -> None:
        """Each spelling of a loopback address counts, so that the rules for such a port apply."""
        for text in ("LOCALHOST:1", "[0:0:0:0:0:0:0:1]:1"):
            self.assertTrue(Address.parse(text).is_loopback, text)
