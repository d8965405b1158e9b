"""The keywords for closed clusters, as far as they need no node."""

import ssl

from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.client import KVClient, NativeClient, aio, sync
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours


class KeywordTests(SynchronousTestCase):
    """Constructors, which connect to nothing."""

    def test_invalid(self) -> None:
        """The error names the keyword, and never shows a secret."""
        for name, options in (
            ("user", {"user": "ann"}),
            ("user", {"password": "canary"}),
            ("password", {"user": "ann", "password": b"canary"}),
            ("token", {"user": "ann", "password": "canary", "token": "canary"}),
            ("token", {"token": "canary\r\nX-Other: 1"}),
            ("token", {"token": ""}),
            ("namespace", {"namespace": "a/b"}),
            ("namespace", {"namespace": ""}),
            ("ca", {"ca": __file__ + ".missing"}),
            ("ca", {"ca": __file__}),
            ("key", {"key": __file__}),
            ("tls", {"ca": __file__, "tls": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}),
        ):
            for kind in (KVClient, aio.KVClient, sync.KVClient, NativeClient):
                error = self.assertRaises(ValueError, kind, "a:1" if kind is NativeClient else "https://a:1", **options)
                self.assertRegex(str(error), f"^{name}: (?!.*canary)")

    def test_two_namespaces(self) -> None:
        """The addresses and the keyword have to agree, or a failover would change the namespace."""
        self.assertRaises(ValueError, sync.KVClient, "http://a/ns/one", "http://b")
        self.assertRaises(ValueError, sync.KVClient, "http://a/ns/one", namespace="two")


class PendingLoginTests(FlavouredTestCase):
    """A login without a response."""

    def test_waiting_calls(self) -> None:
        """Calls that wait for the login of another call keep their own time-outs, and end with the client."""
        client = self.make(user="ann", password="password")
        self.cluster.plan("hang")
        first = self.driver.start(lambda: client.set("k", "v"))
        self.cluster.wait_for(lambda: bool(self.cluster.seen))
        self.fails(errors.RequestTimeout, lambda: client.get("k", timeout=0.05))
        self.fails(errors.RequestTimeout, client.watch(timeout=0.05).ready)
        self.run_call(client.close)
        self.assertEqual(first.exception(10).outcome, "not_applied")
        self.assertEqual([seen.line for seen in self.cluster.seen], ["POST /v1/auth/login"])


in_all_flavours(globals(), PendingLoginTests)
