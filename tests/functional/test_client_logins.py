"""All four clients against real, closed nodes with TLS."""

import pickle
import tempfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from raftkv import errors
from raftkv.client import CertificateRefused, NativeClient, sync
from raftkv.testing import LocalCluster
from raftkv.transport.certificate_authority import CertificateFolder
from tests.functional.canaries import PASSWORD
from tests.unit.client.fakecluster import GUARD_SECONDS
from tests.unit.client.flavour_drivers import DeferredDriver, FlavouredTestCase, in_all_flavours


class ClosedTestCase(FlavouredTestCase):
    """The user ``ann`` may use ``app/``, and the whole namespace ``team``. ``self.client`` has no credentials."""

    nodes = 1
    is_native = False

    def new_cluster(self) -> LocalCluster:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.certs = CertificateFolder(Path(folder.name), now=datetime.now(UTC))
        self.certs.create_authority()
        self.certs.add_node("all", [], node_name="raftkv:node:all")
        settings = {"tls.dir": self.certs.path / "all", "tls.nodeName": "raftkv:node:all"}
        cluster = LocalCluster(self.nodes, settings=settings).start()
        self.addCleanup(cluster.stop)
        self.sockets = [f"unix:{node.config.data_dir}/control.sock" for node in cluster.nodes]
        self.admin = sync.KVClient(self.sockets)
        self.addCleanup(self.admin.close)
        rights = ["read", "write", "lock"]
        grants = [{"prefix": "app/", "rights": rights}, {"namespace": "team", "prefix": "", "rights": rights}]
        self.admin.request("PUT", "/v1/namespaces/team", {"max_keys": 2})
        self.admin.request("PUT", "/v1/auth/roles/app", {"grants": grants})
        self.admin.request("PUT", "/v1/auth/users/ann", {"roles": ["app"], "password": PASSWORD})
        self.admin.request("PUT", "/v1/auth/users/root", {"roles": ["admin"]})
        self.admin.request("POST", "/v1/auth/tokens", {"user": "root"})
        self.admin.request("POST", "/v1/auth/close")
        return cluster

    def new_client(self, **options: Any) -> Any:
        options = {"ca": self.certs.authority_path, **options}
        if self.is_native:
            return NativeClient(self.cluster.rpc_addresses, reactor=self.driver.reactor, **options)
        return super().new_client(**options)

    def new_token(self) -> str:
        return self.admin.request("POST", "/v1/auth/tokens", {"user": "ann"})["token"]

    def revoke_tokens(self) -> int:
        """Revoke the tokens and logins of ``ann``; return their number."""
        tokens = self.admin.request("GET", "/v1/auth/tokens", query={"user": "ann"})["tokens"]
        for token in tokens:
            self.admin.request("DELETE", f"/v1/auth/tokens/{token['id']}")
        return len(tokens)


class LoginTests(ClosedTestCase):
    """What all clients do."""

    def test_credentials(self) -> None:
        """A password, a token or a certificate gives the rights of its user, and nothing else gives any."""
        self.certs.add_user("ann")
        cert = self.certs.user_path("ann")
        for options in (
            {"user": "ann", "password": PASSWORD},
            {"token": self.new_token() + "\r\n"},
            {"cert": cert, "key": cert.with_suffix(".key")},
        ):
            self.use(self.make(**options))
        for options in (
            *({}, {"user": "ann", "password": "incorrect"}),
            *({"token": token} for token in ("rkv_wrong", lambda: "rkv_wrong", lambda: 1 / 0)),
        ):
            client = self.make(**options)
            for _ in range(2):
                self.fails(errors.Unauthenticated, lambda client=client: client.set("app/a", "no"))

    def test_renewed_files(self) -> None:
        """A refused certificate is named at once, and the same client works after its files are renewed."""
        CertificateFolder(self.certs.path, now=self.certs.now - timedelta(days=400)).add_user("ann")
        cert, ca = self.certs.user_path("ann"), self.certs.path / "trusted.pem"
        ca.write_bytes(cert.read_bytes())
        client = self.make(ca=ca, cert=cert, key=cert.with_suffix(".key"), timeout=600)
        for reason, repair in (
            (f"certificate chain (trusted CAs: {ca})", lambda: ca.write_bytes(self.certs.authority_path.read_bytes())),
            (f"the server does not accept {cert} (certificate expired)", self.certs.renew),
        ):
            error = self.fails(CertificateRefused, lambda: client.set("app/a", ""))
            self.assertEqual(error.outcome, "not_applied")
            self.assertIn(reason, str(error))
            repair()
        self.use(client)
        self.certs.revoke("ann")
        self.admin.request("POST", "/v1/reload")
        revoked = self.make(cert=cert, key=cert.with_suffix(".key"), timeout=600)
        error = self.fails(
            CertificateRefused if self.is_native else errors.Unauthenticated, lambda: revoked.get("app/a")
        )
        self.assertIn("certificate refused: the certificate of 'uri:raftkv:user:ann' is revoked", str(error))

    def use(self, client: Any) -> None:
        self.run_call(lambda: client.put_many({"app/a": "x" * 300_000}))
        self.assertEqual(len(self.run_call(lambda: client.get_many(["app/a"]))[0].value), 300_000)
        error = self.fails(errors.Forbidden, lambda: client.set("other", ""))
        self.assertEqual(error.needs, {"right": "write", "namespace": "default", "key": "other"})
        self.assertEqual(self.fails(errors.Forbidden, lambda: client.get_many(["other"])).needs["right"], "read")

    def test_new_token(self) -> None:
        """Concurrent calls share one new token after a refusal, and each is applied once."""
        client = self.make(token=self.new_token)
        for total in (20, 40):
            calls = [self.driver.start(lambda: client.increment("app/n")) for _ in range(20)]
            self.assertEqual(max(call.result(GUARD_SECONDS).value for call in calls), total)
            self.assertEqual(self.revoke_tokens(), 1)
        self.assertEqual(self.run_call(lambda: client.get("app/n")), "40")


class RefusalTests(ClosedTestCase):
    """Rules that the three flavours take from the same code."""

    driver_class = DeferredDriver

    def test_namespace(self) -> None:
        """A namespace has its own keys and quota."""
        client = self.make(token=self.new_token(), namespace="team")
        lease = self.run_call(lambda: client.grant_lease(60))
        self.run_call(lambda: client.put_many({"a": "1"}, lease=lease))
        self.run_call(lambda: client.increment("b"))
        self.fails(errors.QuotaExceeded, lambda: client.set("c", ""))
        self.assertEqual(self.run_call(lambda: client.get_many(["a"]))[0].lease, lease.id)
        self.assertEqual((self.all_of(client.keys()), self.admin.count()), (["a", "b"], 0))

    def test_new_password(self) -> None:
        """After a change of the password, the client asks for it again."""
        client = self.make(user="ann", password=[PASSWORD + "ö", PASSWORD].pop)
        lease = self.run_call(lambda: client.grant_lease(60))
        self.admin.request("PUT", "/v1/auth/users/ann", {"password": PASSWORD + "ö"})
        self.assertEqual(self.run_call(lambda: client.keep_alive(lease)), lease)

    def test_unknown_outcome(self) -> None:
        """A write that may have been applied is not repeated with another token."""
        client = self.make(token=self.new_token, attempt_timeout=0.5)
        self.run_call(lambda: client.get("app/n"))
        self.revoke_tokens()
        self.cluster.nodes[0].delay(60)
        retries, call = client.counters.retries, self.driver.start(lambda: client.increment("app/n"))
        while client.counters.retries == retries and not call.done():
            time.sleep(0.01)
        self.cluster.nodes[0].delay(0)
        self.assertIs(type(call.exception(GUARD_SECONDS)), errors.OutcomeUnknown)
        self.assertIsNone(self.run_call(lambda: client.get("app/n")))


class NativeLoginTests(LoginTests, RefusalTests):
    """The same on the RPC port."""

    is_native = True

    def test_rate(self) -> None:
        """Writes that exceed the user's rate are retried, and applied once."""
        self.admin.request("PUT", "/v1/auth/users/ann", {"requests_per_second": 20})
        client = self.make(token=self.new_token())
        written = self.run_call(lambda: client.put_many({f"app/{number:02}": "" for number in range(30)}))
        self.assertEqual(
            [(one.revision, 1) for one in written], [(one.mod_revision, one.version) for one in self.admin.range()]
        )


class StreamTests(ClosedTestCase):
    """What only ``KVClient`` does."""

    def test_b79_watch_resumes(self) -> None:
        """B79: watches, caches and waits for locks continue after a new login; a watch without its right fails."""
        client = self.make(user="ann", password=PASSWORD)
        watch, cache = self.enter(client.watch(prefix="app/")), self.enter(client.cache("app/"))
        with self.admin.lock("app/lock"):
            waiting = self.driver.start(client.lock("app/lock").acquire)
            while not self.admin.lock_info("app/lock").waiting and not waiting.done():
                time.sleep(0.01)
            for value in "12":
                self.assertEqual(self.revoke_tokens(), 1)
                revision = self.admin.set("app/k", value).revision
                self.assertEqual(self.next_of(watch).record.text, value)
                self.run_call(lambda revision=revision: cache.wait_for(revision))
        self.assertTrue(self.run_call(waiting.result(GUARD_SECONDS).release))
        self.admin.request("PUT", "/v1/auth/users/ann", {"roles": []})
        self.assertEqual(self.fails(errors.Forbidden, self.step(watch)).needs["right"], "read")

    def test_addresses(self) -> None:
        """The control socket needs no login, and an address can name the namespace."""
        local = self.driver.make(*self.sockets, namespace="team")
        remote = self.driver.make(
            f"{self.cluster.addresses[0]}/ns/team/", ca=self.certs.authority_path, token=self.new_token()
        )
        for client in (local, remote):
            self.addCleanup(self.run_call, client.close)
        watch = self.enter(local.watch())
        self.run_call(lambda: remote.set("k", "v"))
        self.assertEqual((self.next_of(watch).key, self.run_call(lambda: local.get("k"))), ("k", "v"))


class FailoverTests(ClosedTestCase):
    """Three nodes."""

    driver_class = DeferredDriver
    is_native = True
    nodes = 3

    def test_dead_leader(self) -> None:
        """Both ports stay logged in when the leader dies; so does a client that was pickled."""
        native = self.make(user="ann", password=PASSWORD)
        original = self.cluster.client(ca=self.certs.authority_path, user="ann", password=PASSWORD)
        with pickle.loads(pickle.dumps(original)) as blocking:
            self.run_call(lambda: native.increment("app/n"))
            blocking.increment("app/n")
            self.cluster.leader().kill()
            self.run_call(lambda: native.increment("app/n"))
            self.assertEqual(blocking.increment("app/n").value, 4)


in_all_flavours(globals(), LoginTests, StreamTests)
