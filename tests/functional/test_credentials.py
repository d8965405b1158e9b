"""Real certificates, password hashes and files on a closed node."""

import json
import signal
import ssl
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509

from raftkv.transport.certificate_authority import CertificateFolder
from tests.functional.canaries import PASSWORD
from tests.functional.processes import FunctionalTestCase


class ClosedNodeTests(FunctionalTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.node = node = self.make_node("root", tls=True, audit={"file": "missing/audit"})
        node.start()
        self.wait_ready(node)
        node.control("PUT", "/v1/auth/users/root", {"roles": ["admin"], "password": PASSWORD})
        self.assertEqual(node.control("POST", "/v1/auth/close").json, {"open": False})

    def status_with(self, certificate: Path) -> int:
        """Return the status of a read with a client certificate."""
        self.node.tls = ssl.create_default_context(cafile=self.certs.authority_path)
        self.node.tls.load_cert_chain(certificate, certificate.with_suffix(".key"))
        return self.node.request("GET", "/v1/kv").status

    def test_b81_certificates(self) -> None:
        """B81: a user's name is no login as a common name, in a member's certificate, or from another CA."""
        self.certs.add_user("root")
        self.assertEqual(self.status_with(self.certs.user_path("root")), 200)
        for name, names in (
            ("common", ["dns:ci.example"]),
            ("member", ["uri:raftkv:node:root", "uri:raftkv:user:root"]),
        ):
            self.certs._add(self.certs.user_path(name), x509.Name.from_rfc4514_string("CN=root"), names)
            self.assertEqual(self.status_with(self.certs.user_path(name)), 401)
        other = CertificateFolder(self.folder / "other", now=datetime.now(UTC))
        other.create_authority()
        other.add_user("root")
        self.assertRaises(OSError, self.status_with, other.user_path("root"))

    def test_audit_file(self) -> None:
        """An unwritable audit file raises an alarm until a reload corrects it. A stop writes the last records."""
        node, login = self.node, {"user": "root", "password": PASSWORD}
        node.headers["Authorization"] = "Bearer " + node.request("POST", "/v1/auth/login", login).json["token"]
        self.wait_until(lambda: "audit_failed" in node.request("GET", "/v1/status").json["alarms"], "the alarm")
        node.configure(audit={"file": "audit", "level": "writes"})
        node.signal(signal.SIGHUP)
        self.wait_until(lambda: "audit_failed" not in node.request("GET", "/v1/status").json["alarms"], "its end")
        node.set("k", "v")
        self.assertEqual(node.stop(), 0)
        record = json.loads((self.folder / "audit").read_text())
        self.assertEqual((record["user"], record["needs"]), ("root", [{"right": "write", "key": "k"}]))
