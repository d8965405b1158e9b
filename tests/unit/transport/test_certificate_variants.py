"""Files as other tools write them, which nodes and clients accept alike."""

import pickle
import shutil
from datetime import timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftkv.common.tls import ClientTls
from raftkv.errors import ConfigurationError
from raftkv.transport.certificate_files import read_certificates, read_key, read_revocation_lists
from tests.unit.transport.wires import Client, Port, TlsTestCase

LOCALHOST = x509.DNSName("localhost")
MEMBER = x509.UniformResourceIdentifier("raftkv:node:n2")
EC_PARAMETERS = b"-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"


def new_key():
    return ec.generate_private_key(ec.SECP256R1())


def pem(key, form=PrivateFormat.PKCS8):
    return key.private_bytes(Encoding.PEM, form, NoEncryption())


class VariantTestCase(TlsTestCase):
    """A root CA without key usage, as from ``openssl req -x509``, and an intermediate one."""

    def setUp(self):
        super().setUp()
        self.root_key, self.middle_key = new_key(), new_key()
        self.root = self.issue("root", self.root_key, "root", self.root_key, x509.BasicConstraints(True, None))
        self.middle = self.issue("middle", self.middle_key, "root", self.root_key, x509.BasicConstraints(True, 0))
        self.folder = self.certs.path / "n2"
        self.folder.mkdir()

    def issue(self, name, key, issuer, signer, *extensions):
        subject, issuer = (x509.Name.from_rfc4514_string(f"CN={each}") for each in (name, issuer))
        day = timedelta(days=1)
        builder = x509.CertificateBuilder(issuer, subject, key.public_key(), 7, self.now - day, self.now + day)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(signer, SHA256()).public_bytes(Encoding.PEM)

    def leaf(self, name, key, *names):
        extensions = [x509.SubjectAlternativeName(names)] if names else []
        return self.issue(name, key, "middle", self.middle_key, *extensions) + self.middle

    def write(self, name, content):
        (self.folder / name).write_bytes(content)
        return self.folder / name

    def member(self, *names, **settings):
        key = new_key()
        self.write("ca.crt", self.root)
        self.write("tls.crt", self.leaf("n2", key, *names) + pem(key))
        return self.node("n2", **settings)

    def client(self, name=None, *names):
        key = new_key()
        cert = name and self.write("client.pem", pem(key) + self.leaf(name, key, *names))
        return Client(ClientTls(ca=self.folder / "ca.crt", cert=cert).context())


class FileTests(VariantTestCase):
    """The same files on both sides."""

    def test_variants(self):
        """Bundles, chains, kinds of keys, a key in the certificate's file, and Windows line ends all work."""
        rsa_key, ec_key = rsa.generate_private_key(65537, 2048), new_key()
        bundle = "# Fő CA\n".encode() + self.certs.authority_path.read_bytes() + b"\n" + self.root
        for authorities, key, text, is_combined, line_end in (
            (self.root, rsa_key, pem(rsa_key, PrivateFormat.TraditionalOpenSSL), False, b"\n"),
            (bundle, rsa_key, pem(rsa_key), True, b"\r\n"),
            (self.middle, ec_key, EC_PARAMETERS + pem(ec_key, PrivateFormat.TraditionalOpenSSL), False, b"\r\n"),
            (self.middle + self.root, (other := ed25519.Ed25519PrivateKey.generate()), pem(other), True, b"\n"),
        ):
            shutil.rmtree(self.folder)
            self.folder.mkdir()
            chain = text * is_combined + self.leaf("n2", key, MEMBER, LOCALHOST)
            files = {"ca": ("ca.crt", authorities), "cert": ("tls.crt", chain)}
            if not is_combined:
                files["key"] = ("tls.key", text)
            paths = {kind: self.write(name, data.replace(b"\n", line_end)) for kind, (name, data) in files.items()}
            client = Client(pickle.loads(pickle.dumps(ClientTls(**paths))).context())
            accepted = Port(self, self.node("n2"), "http").accept(client)
            self.assertEqual((accepted.received, accepted.facts.member_ids), (b"hello", ("n2",)))

    def test_half_renewed(self):
        """A client keeps its certificate until the renewed one has its key, and also if the files disappear."""
        port, keys = Port(self, self.member(MEMBER, LOCALHOST), "http"), (new_key(), new_key())
        cert, key = self.write("a.crt", self.leaf("old", keys[0])), self.write("a.key", pem(keys[0]))
        tls, seen = ClientTls(ca=self.folder / "ca.crt", cert=cert, key=key), []
        for change in (
            lambda: cert.write_bytes(self.leaf("renewed", keys[1])),
            lambda: key.write_bytes(pem(keys[1]) + b"\n"),
            cert.unlink,
        ):
            change()
            seen += port.accept(Client(tls.context())).facts.user_names
        self.assertEqual(seen, ["cn:old", "cn:renewed", "cn:renewed"])

    def test_key_identifier(self):
        """Certificates and revocation lists refer to a CA by its own identifier, however that was derived."""
        key, own = read_key(self.certs.authority_path), x509.SubjectKeyIdentifier(b"chosen")
        self.certs.authority_path.write_bytes(self.issue("ca", key, "ca", key, x509.BasicConstraints(True, 0), own))
        self.certs.add_user("ann")
        self.certs.revoke("ann")
        for each in read_certificates(self.certs.user_path("ann")) + read_revocation_lists(self.certs.revocation_path):
            found = each.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
            self.assertEqual(found.value.key_identifier, b"chosen")


class NameTests(VariantTestCase):
    """What certificates without the usual names prove."""

    def test_common_name(self):
        """A common name can identify a user, but never a member."""
        port = Port(self, self.member(x509.DNSName("n2.kv"), LOCALHOST, tls_node_name="{id}.kv"), "rpc")
        facts = port.accept(self.client("n2.kv")).facts
        self.assertEqual((facts.user_names, facts.has_member_certificate), (("cn:n2.kv",), False))
        self.assertEqual(port.accept(self.client("ann", x509.DNSName("n3.kv"))).facts.user_names, ())

    def test_addresses_only(self):
        """A network as ``tls.nodeName`` makes the certificates with one of its addresses those of members."""
        inside, outside = (x509.IPAddress(ip_address(each)) for each in ("10.0.0.2", "10.0.1.2"))
        self.assertIn("such as ip:", str(self.assertRaises(ConfigurationError, self.member, inside)))
        tls = self.member(inside, tls_node_name="ip:10.0.0.0/24")
        self.assertTrue(self.successResultOf(self.dial(tls, Port(self, tls, "raft"))).facts.is_any_member)
        port = Port(self, self.member(inside, LOCALHOST, tls_node_name="ip:10.0.0.0/24"), "rpc")
        for name in (outside, x509.IPAddress(ip_address("::1")), x509.DNSName("10.0.0.2")):
            self.assertFalse(port.accept(self.client("10.0.0.2", name)).facts.has_member_certificate)
        of_user = self.client("ann", inside, x509.UniformResourceIdentifier("raftkv:user:ann"))
        self.assertFalse(port.accept(of_user).facts.has_member_certificate)

    def test_required(self):
        """``tls.requireClientCert`` refuses clients without a certificate, also those that are connected."""
        tls = self.member(MEMBER, LOCALHOST)
        ports = [Port(self, tls, kind) for kind in ("http", "rpc")]
        earlier = [port.accept(self.client(name)) for port in ports for name in (None, "job")]
        tls.prepare(self.config("n2", tls_requires_client_cert=True))()
        self.pump()
        self.assertEqual([each.is_lost for each in earlier], [True, False] * 2)
        later = [port.accept(self.client(name)).received for port in ports for name in (None, "job")]
        self.assertEqual(later, [b"", b"hello"] * 2)
        self.assertIn("peer did not return a certificate", self.refusals)
