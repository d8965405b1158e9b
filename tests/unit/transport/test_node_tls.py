"""The files in ``tls.dir``: what a node accepts, and what happens when they change."""

import shutil
import ssl
from datetime import timedelta
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PrivateFormat

from raftkv.errors import ConfigurationError
from raftkv.transport import certificate_authority, scheduler
from raftkv.transport.certificate_authority import CertificateFolder
from raftkv.transport.certificate_files import read_certificates, read_key
from raftkv.transport.tls_connection import TlsRefusal
from tests import marks
from tests.unit.transport.wires import KINDS, Client, Port, TlsTestCase


class LoadTests(TlsTestCase):
    """The start."""

    def assert_refused(self, part: str, name: str = "n1", **settings: Any) -> None:
        """Check the error of a node's start."""
        self.assertIn(part, str(self.assertRaises(ConfigurationError, self.node, name, **settings)))

    def test_mistakes(self) -> None:
        """Each wrong file is named, with what is expected."""
        other = self.authority()
        other.add_node("n1", [])
        other.revoke("n1")
        locked = read_key(self.files / "tls.crt").private_bytes(
            Encoding.PEM, PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"x")
        )
        for name, content, part in (
            ("tls.crt", b"", "tls.crt: expected certificates in PEM"),
            ("tls.key", locked, "tls.key: expected a private key in PEM format, without a passphrase"),
            ("tls.key", (other.path / "ca.key").read_bytes(), "tls.key: expected the key of tls.crt"),
            ("ca.crt", other.authority_path.read_bytes(), "from a CA in ca.crt"),
            ("http.key", b"", "http.crt: cannot be read"),
            ("crl.pem", b"", "crl.pem: expected revocation lists"),
            ("crl.pem", other.revocation_path.read_bytes()[:-40], "crl.pem: expected revocation lists"),
        ):
            copy = shutil.copytree(self.files, self.certs.path / "copy")
            (copy / name).write_bytes(content)
            self.assert_refused(part, tls_dir=str(copy))
            shutil.rmtree(copy)

    def test_b82_wrong_certificate(self) -> None:
        """A node does not start with the certificate of another node or of a user (B82)."""
        self.assert_refused("with the name uri:raftkv:node:n2", "n2", tls_dir=str(self.files))
        self.certs.add_user("n1")
        for suffix in (".crt", ".key"):
            shutil.copy(self.certs.user_path("n1").with_suffix(suffix), self.files / f"tls{suffix}")
        self.assert_refused("for server and client authentication")

    def test_validity(self) -> None:
        """A node does not start with a certificate that has expired or is not valid yet."""
        for age_days, part in ((366, "expired on"), (-1, "is not valid before")):
            self.certs = self.authority(age_days=age_days)
            self.assert_refused(part)

    def test_files_of_other_tools(self) -> None:
        """Files may have a byte order mark, Windows line ends, and text between their blocks."""
        for before in (b"\xef\xbb\xbf", "Bag Attributes: é\n".encode()):
            for path in self.files.iterdir():
                lines = path.read_text("utf-8-sig").splitlines()
                path.write_bytes(before + "\r\n".join(lines).encode())
            self.assertEqual(Port(self, self.node("n1"), "http").accept(Client(self.context())).received, b"hello")

    def test_intermediate(self) -> None:
        """A certificate of an intermediate RSA CA works if ca.crt has either that CA or the root."""
        root, key = read_certificates(self.certs.authority_path)[0], rsa.generate_private_key(65537, 2048)
        signer: Any = read_key(self.certs.authority_path)
        subject, day = x509.Name.from_rfc4514_string("CN=middle"), timedelta(days=1)
        builder = x509.CertificateBuilder(
            root.subject, subject, key.public_key(), 5, self.now - 9 * day, self.now + day
        )
        middle = builder.add_extension(x509.BasicConstraints(True, 0), True).sign(signer, SHA256())
        self.certs = self.authority()
        self.certs.authority_path.write_bytes(middle.public_bytes(Encoding.PEM))
        (self.certs.path / "ca.key").write_bytes(
            key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption())
        )
        self.assertEqual(self.node("n2").status()["alarms"], ["certificate"], "its CA expires tomorrow")
        with self.certs.node_path("n2").open("ab") as chain:
            chain.write(middle.public_bytes(Encoding.PEM))
        shutil.copy(self.files / "ca.crt", self.certs.path / "n2")
        dialled = self.successResultOf(self.dial(self.tls, Port(self, self.node("n2"), "raft")))
        self.assertEqual((dialled.facts.member_ids, dialled.is_lost), (("n2",), False))

    def test_http_certificate(self) -> None:
        """http.crt, from any CA, is used on the HTTP port only."""
        self.certs = self.authority()
        self.certs.add_node("web", [])
        for suffix in (".crt", ".key"):
            shutil.copy(self.certs.node_path("web").with_suffix(suffix), self.files / f"http{suffix}")
        self.wait()
        found = [Port(self, self.tls, kind).accept(Client(self.context())).received for kind in KINDS]
        self.assertEqual(found, [b"", b"", b"hello"])


class ChangeTests(TlsTestCase):
    """Files that change while the node runs."""

    def test_short_lifetime(self) -> None:
        """A certificate for a day raises the alarm only in the last fifth of its lifetime."""
        self.patch(certificate_authority, "_LIFE", timedelta(hours=24))  # and an hour before now
        tls = self.node("n2")
        self.clock.advance(18.9 * 3600)
        self.assertEqual(tls.status()["alarms"], [])
        self.clock.advance(0.2 * 3600)
        self.assertEqual(tls.status()["alarms"], ["certificate"])

    def test_renewal(self) -> None:
        """The alarm begins 30 days before the expiry. A renewal ends it within 10 seconds; connections continue."""
        self.certs = self.authority(age_days=334)
        tls = self.node("n2")
        port, expires = Port(self, tls, "http"), tls.status()["certificate_expires"]
        earlier = port.accept(Client(self.user("alice")))
        self.assertEqual(tls.status()["alarms"], [])
        self.clock.advance(86_401)
        self.assertEqual(tls.status()["alarms"], ["certificate"])
        CertificateFolder(self.certs.path, now=self.now).renew()
        self.wait()
        self.assertEqual((tls.status()["alarms"], tls.status()["certificate_expires"]), ([], expires + 334 * 86_400))
        port.accept(client := Client(self.context()))
        renewed = read_certificates(self.certs.node_path("n2"))[0]
        self.assertEqual((client.tls.getpeercert(True), earlier.is_lost), (renewed.public_bytes(Encoding.DER), False))

    def test_unusable_files(self) -> None:
        """Files that do not match raise the alarm, but not during a copy; the node keeps the previous ones."""
        key = (self.files / "tls.key").read_bytes()
        shutil.copy(self.certs.path / "ca.key", self.files / "tls.key")
        for seconds, alarms in ((2, []), (8, ["certificate"])):
            self.wait(seconds)
            self.assertEqual(self.tls.status()["alarms"], alarms)
        self.assertEqual(Port(self, self.tls, "http").accept(Client(self.context())).received, b"hello")
        (self.files / "tls.key").write_bytes(key)
        self.wait()
        self.assertEqual(self.tls.status()["alarms"], [])

    def test_leftover_list(self) -> None:
        """A CA that leaves ca.crt loses its users although its crl.pem stays; that list only raises the alarm."""
        own, old = (self.files / "ca.crt").read_bytes(), self.authority()
        for name in ("ann", "bob"):
            old.add_user(name)
        old.revoke("user:bob")
        (self.files / "ca.crt").write_bytes(own + old.authority_path.read_bytes())
        shutil.copy(old.revocation_path, self.files / "crl.pem")
        self.wait()
        port, ann = Port(self, self.tls, "http"), self.context(old.user_path("ann"))
        earlier = port.accept(Client(ann))
        self.assertEqual(earlier.received, b"hello")
        self.assertEqual(self.tls.status()["alarms"], [])
        (self.files / "ca.crt").write_bytes(own)
        self.wait()
        self.assertEqual(port.accept(Client(ann)).received, b"")
        self.assertTrue(earlier.is_lost)
        self.assertEqual(self.tls.status()["alarms"], ["certificate"])
        self.assertIn("crl.pem: expected the list of a CA in ca.crt", self.node("n1").contexts.problem(self.now))
        (self.files / "crl.pem").unlink()
        self.wait()
        self.assertEqual(self.tls.status()["alarms"], [])

    @marks.long
    def test_b84_revoked(self) -> None:
        """A revoked certificate is refused on all ports, in open, half open, new and resumed connections (B84)."""
        good = Port(self, self.tls, "http").accept(Client(self.user("alice")))
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            for kind in KINDS:
                name, port = f"{kind}{version.value}", Port(self, self.tls, kind)
                self.certs.add_node(name, [])
                context = self.context(self.certs.node_path(name))
                context.maximum_version = version
                port.accept(first := Client(context))
                port.attach(Client(context))
                client, server = self.wires[-1]
                server.protocol.dataReceived(client.value())
                client.clear()
                self.certs.revoke(name)
                self.wait(5)
                port.accept(Client(context, first.tls.session))
                port.accept(refused := Client(context))
                port.accept(Client(context, refused.tls.session))
                self.wait(int(self.tls.handshake_seconds))  # these clients do not close after a refusal
                found = [(each.received, each.is_lost) for each in port.accepted]
                self.assertEqual(found, [(b"hello", True), *[(b"", True)] * 4])
        self.assertFalse(good.is_lost)

    def test_resumption(self) -> None:
        """A client that offers its previous session keeps its name."""
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            context, port = self.user("alice"), Port(self, self.tls, "http")
            context.maximum_version = version
            port.accept(first := Client(context))
            server = port.accept(Client(context, first.tls.session))
            self.wait()
            self.tls.prepare(self.config("n1"))()
            self.pump()
            self.assertEqual((server.facts.user_names, server.is_lost), (("uri:raftkv:user:alice",), False))

    def test_revoked_crowd(self) -> None:
        """Many connections are closed in turns. One whose check still waits passes nothing on, in either direction."""
        port, context = Port(self, self.tls, "http"), self.user("alice")
        clients = [*(Client(context) for _ in range(12)), Client(self.user("bob"))]
        *servers, good = map(port.accept, clients)
        self.certs.revoke("alice")
        self.patch(scheduler, "TURN_STEPS", 4)
        self.clock.get_scheduler().must_wait(scheduler.UNTIMED_STEPS)
        self.tls.prepare(self.config("n1"))()
        self.assertEqual(sum(each.transport.disconnecting for each in servers), 4)
        for server in (servers[-1], good):
            server.transport.write(b"event" * 1000)
        clients[-2].send(b"request")
        servers[-2].transport.dataReceived(clients[-2].transport.value())
        self.assertTrue(servers[-2].transport.disconnecting)
        self.pump()
        self.assertEqual({(each.received, each.is_lost) for each in servers}, {(b"hello", True)})
        self.assertEqual([len(each.received) for each in clients[-2:]], [0, 5000])

    def test_b84_revoked_listener(self) -> None:
        """A node closes its connections to a revoked member and opens no more; that member raises the alarm (B84)."""
        port = Port(self, second := self.node("n2"), "raft")
        dialled = self.successResultOf(self.dial(self.tls, port))
        self.certs.revoke("n2")
        self.wait()
        self.assertEqual((dialled.is_lost, second.status()["alarms"]), (True, ["certificate"]))
        self.assertIn("is revoked", self.failureResultOf(self.dial(self.tls, port), TlsRefusal).getErrorMessage())

    def test_removed_authority(self) -> None:
        """A CA can be added to ca.crt; its removal closes the connections of its users only."""
        other, own, port = self.authority(), self.certs.authority_path.read_bytes(), Port(self, self.tls, "rpc")
        (self.files / "ca.crt").write_bytes(own + other.authority_path.read_bytes())
        self.wait()
        servers = [port.accept(Client(each)) for each in (self.user("a", other), self.user("a"), self.context())]
        (self.files / "ca.crt").write_bytes(own)
        self.wait()
        self.assertEqual([each.is_lost for each in servers if each.received], [True, False, False])
