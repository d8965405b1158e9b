"""``raftkv certs``."""

import json
from contextlib import chdir
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.transport.certificate_authority import CertificateFolder
from raftkv.transport.certificate_files import read_certificates

LOCAL = ["dns:localhost", "ip:127.0.0.1", "ip:::1"]


class CertsTests(SynchronousTestCase):
    """The commands on a new folder."""

    def setUp(self) -> None:
        self.folder = Path(self.mktemp())

    def certs(self, *arguments: str) -> Result:
        """Run a command."""
        return CliRunner().invoke(main, ["certs", *arguments, "--dir", str(self.folder)], catch_exceptions=False)

    def column(self, field: str, *arguments: str) -> list[Any]:
        """Run a command, and return a field of each certificate."""
        done = self.certs(*arguments, "--json")
        self.assertEqual(done.exit_code, 0, done.output)
        return [each[field] for each in json.loads(done.stdout)["certificates"]]

    def test_create(self) -> None:
        """Names come from configuration files and from arguments, and only the owner can read keys."""
        config = Path(self.mktemp())
        config.write_text("httpAddr: ':1'\nraft: {nodeID: a, dataDir: d, advertisedAddr: 'A.example:2'}\n")
        self.assertEqual(
            self.column("names", "create", str(config), "b=b.example., [fd00::1],", "a=*.kv.example"),
            [
                [],
                ["uri:raftkv:node:a", "dns:a.example", "ip:127.0.0.1", "dns:*.kv.example", "dns:localhost", "ip:::1"],
                ["uri:raftkv:node:b", "dns:b.example", "ip:fd00::1", *LOCAL],
            ],
        )
        self.assertEqual({path.name for path in (self.folder / "a").iterdir()}, {"ca.crt", "tls.crt", "tls.key"})
        self.assertEqual([path.stat().st_mode & 0o777 for path in self.folder.rglob("*.key")], [0o600] * 3)

    def test_never_overwrites(self) -> None:
        """A second run adds nodes, and warns about names that an existing certificate lacks."""
        self.certs("create", "a=")
        before = {path: path.read_bytes() for path in self.folder.rglob("*.[ck]??")}
        self.assertEqual(self.column("state", "create", "a=", "b="), ["valid", "valid", "created"])
        self.assertIn("lacks dns:new", self.certs("create", "a=new").stderr)
        self.assertEqual({path: path.read_bytes() for path in before}, before)

    def test_joining_node(self) -> None:
        """A node that joins gets no CA of its own, but that of the local cluster. A new cluster gets a new one."""
        self.folder.mkdir()
        with chdir(self.folder):
            Path("d.yaml").write_text("raft: {nodeID: d, dataDir: d, join: ['127.0.0.1:8181']}")
            refused = CliRunner().invoke(main, "certs create d.yaml")
            self.assertEqual((refused.exit_code, "--dir" in refused.stderr), (1, True))
            CliRunner().invoke(main, "certs create a= --dir raftkv-data/certs")
            self.assertIn("raftkv-data/certs/d/tls.crt", CliRunner().invoke(main, "certs create d.yaml").stdout)
            self.assertFalse(Path("certs").exists())
            self.assertIn("The CA is new", CliRunner().invoke(main, "certs create a=a.example").stdout)
            self.assertTrue(Path("certs/ca.key").exists())

    def test_mistakes(self) -> None:
        """A mistake is reported in a sentence, and creates no file."""
        for arguments, part in (
            (["create", "a=h", "../b=h"], "expected a node id"),
            (["create", "a=h", "b=h:8080"], "without a port"),
            (["create", "missing.yaml"], "cannot be read"),
            (["user", "../alice"], "expected a user name"),
            (["user", "alice"], "raftkv certs create"),
            (["revoke", "alice"], "raftkv certs create"),
            (["show"], "has no certificates"),
        ):
            done = self.certs(*arguments)
            self.assertIn(part, done.stderr)
            self.assertEqual((done.exit_code, self.folder.exists()), (1, False))

    def test_name_with_colon(self) -> None:
        """A user with a name as in etcd gets a certificate, which is revoked by that name."""
        self.certs("create", "a=")
        self.certs("user", "system:Apiserver")
        self.certs("revoke", "system:Apiserver")
        self.assertEqual(self.column("state", "show"), ["valid", "valid", "revoked"])

    def create_authority(self, *, days_left: int) -> None:
        """Create an old CA in a new folder, and a new certificate for a node."""
        self.folder = Path(self.mktemp())
        CertificateFolder(self.folder, now=datetime.now(UTC) - timedelta(days=3652 - days_left)).create_authority()
        self.certs("create", "a=")

    def test_renew_names_ending_authority(self) -> None:
        """A CA that ends within a year is named, whether certificates are renewed or not."""
        for days_left, verb in ((364, "expires"), (20, "expires"), (-1, "expired")):
            self.create_authority(days_left=days_left)
            warning = f"the CA {self.folder / 'ca.crt'} {verb} on "
            done = self.certs("renew")
            self.assertIn(warning, done.stderr)
            self.assertEqual(done.stdout, "No other certificate expires within 60 days.\n")
            document = json.loads(self.certs("renew", "--days", "366", "--json").stdout)
            self.assertIn(warning, document["warnings"][0])
            self.assertEqual([each["state"] for each in document["certificates"]], ["renewed"])

    def test_renew_with_lasting_authority(self) -> None:
        """A CA that outlasts a new certificate causes no warning."""
        self.create_authority(days_left=366)
        self.assertEqual(self.certs("renew").output, "No certificate expires within 60 days.\n")
        self.assertEqual(list(json.loads(self.certs("renew", "--days", "9999", "--json").stdout)), ["certificates"])

    def test_renew_and_revoke(self) -> None:
        """Only due certificates that are not revoked are renewed; a revocation includes those before a renewal."""
        past = CertificateFolder(self.folder, now=datetime.now(UTC) - timedelta(days=310))
        past.create_authority()
        for name in ("a", "b"):
            past.add_user(name)
        old = read_certificates(past.user_path("a"))[0]
        self.certs("create", "a=")
        self.certs("revoke", "b")
        self.assertEqual(self.column("state", "show"), ["valid", "valid", "expires soon", "revoked"])
        self.assertEqual(self.column("names", "renew"), [["uri:raftkv:user:a"]])
        self.assertIn("expected node:a or user:a", self.certs("revoke", "a").stderr)
        self.assertIn("no certificate", self.certs("revoke", "c").stderr)
        self.certs("revoke", "user:a")
        self.assertEqual(self.column("state", "show"), ["valid", "valid", "revoked", "revoked"])
        self.assertTrue(past.is_revoked(old))
        self.assertEqual((self.folder / "a" / "crl.pem").read_bytes(), past.revocation_path.read_bytes())
