"""``raftkv init``, and what ``raftkv deploy`` refuses before it contacts a machine."""

import json
import os
import re
import shutil
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import yaml

from raftkv.offline.accounts_file import initial_commands
from raftkv.transport.certificate_authority import CertificateFolder
from raftkv.transport.certificate_files import names_of, read_certificates, read_key
from tests import marks
from tests.functional.manual_commands import blocks
from tests.functional.processes import RAFTKV
from tests.support.released.programs import released_program
from tests.unit.cli.init_folder import InitTestCase

ROOT = Path(__file__).resolve().parents[3]
HOSTS = ("a.example", "b.example", "c.example")
LISTS = {"admin.env", "prometheus.yml", "cluster.json", "issued.pem"}


class FirstRunTests(InitTestCase):
    """A new cluster."""

    def test_nodes(self) -> None:
        """Names and addresses in any spelling give valid files with the same peers, and matching certificates."""
        self.raftkv("init", "A.Example.", "10.0.0.2", "[FD00:0::3]", "--proxy", "KV.example")
        peers = {"a.example": "a.example:8082", "10.0.0.2": "10.0.0.2:8082", "fd00__3": "[fd00::3]:8082"}
        for node_id, name in zip(peers, ("dns:a.example", "ip:10.0.0.2", "ip:fd00::3"), strict=True):
            config = self.config(node_id)
            self.assertEqual(config.node_id, node_id)
            self.assertEqual(dict(config.peers), peers)
            self.assertEqual(config.raft_advertised_addr, peers[node_id])
            names = names_of(read_certificates(self.folder / node_id / "tls.crt")[0])
            self.assertEqual(names[:3], [f"uri:raftkv:node:{node_id}", name, "dns:kv.example"])
        self.assertEqual(self.targets(), ["a.example:8080", "10.0.0.2:8080", "[fd00::3]:8080"])
        self.assertEqual(self.variable("ADDRESSES"), ",".join(f"https://{each}" for each in self.targets()))
        self.assertEqual(self.variable("CERT"), str(self.folder / "users/admin.crt"))

    def test_shipped_files(self) -> None:
        """The units and rules are those of ``deploy``, the accounts are valid, and the manual shows the node's file."""
        self.raftkv("init", "node1.example", "node2.example", "node3.example")
        files = self.files()
        for unit in (ROOT / "deploy/systemd").iterdir():
            self.assertEqual(files[f"node1.example/{unit.name}"], unit.read_bytes())
        self.assertEqual(files["alerts.yml"], (ROOT / "deploy/prometheus/alerts.yml").read_bytes())
        initial_commands(self.folder / "node1.example/accounts.yaml", self.fail)
        (shown,) = blocks("deployment.md", "The file of a node", "yaml")
        self.assertEqual(yaml.safe_load(files["node1.example/node.yaml"]), yaml.safe_load(shown))

    def test_files_in_the_image(self) -> None:
        """The image's build gets the targets of the package's links, since pip silently omits a link without one."""
        dockerfile = (ROOT / "deploy/container/Dockerfile").read_text()
        copied = re.findall(r"(?m)^COPY (\S+) /usr/src/raftkv/\1$", dockerfile)
        for file in (ROOT / "raftkv/cli/init_files").iterdir():
            source = file.resolve().relative_to(ROOT)
            self.assertTrue(any(map(source.is_relative_to, copied)), f"the Dockerfile does not copy {source}")

    def test_keys(self) -> None:
        """Only the owner can read keys, and the folder of a machine has no key but its own."""
        self.raftkv("init", *HOSTS)
        self.assertEqual(self.folder.stat().st_mode & 0o777, 0o700)
        keys = {name for name, data in self.files().items() if b"PRIVATE KEY" in data}
        self.assertEqual(keys, {"ca.key", "users/admin.key", "users/prometheus.key", *(f"{h}/tls.key" for h in HOSTS)})
        self.assertEqual({(self.folder / name).stat().st_mode & 0o777 for name in keys}, {0o600})
        self.assertEqual(len({self.files()[name] for name in keys}), len(keys))

    @marks.long
    def test_bad_hosts(self) -> None:
        """A bad host or proxy is named, and nothing is written."""
        names = ("b:8080", "root@b", "https://b", "b,c", "b c", "../b", "", "bü", "*.b", "b..c", "b-", "b\n", "b=c")
        addresses = ("10.0.0.256", "10.1", "010.0.0.1", "0.0.0.0", "::", "fe80::1%eth0", "[fd00::1]:80", "224.0.0.1")
        for bad in (*names, *addresses, "b" * 64, "b." * 64 + "b"):
            self.assert_refused(f"got {bad!r}", "a", bad, "c")
            self.assert_refused(f"got {bad!r}", "a", "--proxy", bad)
        self.assert_refused("a.example is given twice", "a.example", "b", "A.EXAMPLE.")
        self.assert_refused("fd00::1 is given twice", "fd00::1", "b", "[fd00:0::1]")
        self.assert_refused("cannot reach localhost", "LocalHost", "b", "c")
        self.assert_refused("ca.key is also the name of a file", "a", "ca.key")

    def test_number_of_nodes(self) -> None:
        """An even number gets a warning. A single node may be on this machine."""
        self.assertIn("expected an odd number", self.raftkv("init", "a", "b", "--dir", "two").stderr)
        self.assertEqual(self.raftkv("init", "localhost").stderr, "")

    def test_foreign_folder(self) -> None:
        """A folder with other files, such as the CA of a running cluster, gets no second cluster."""
        self.raftkv("certs", "create", "n1=a.example", "--dir", "raftkv-cluster")
        self.assert_refused("give another --dir", *HOSTS)

    def test_no_folder(self) -> None:
        """Without hosts, no folder is created."""
        for command in ("init", "deploy"):
            self.assert_refused("raftkv init HOST", command=command)


@marks.long
class LaterRunTests(InitTestCase):
    """A folder with three nodes."""

    def setUp(self) -> None:
        super().setUp()
        self.raftkv("init", *HOSTS, "--proxy", "kv.example")

    def test_same_hosts(self) -> None:
        """Another order, another spelling or fewer hosts change nothing, and the user's changes stay."""
        for name in ("settings.yaml", "alerts.yml", "prometheus.yml"):
            with (self.folder / name).open("a") as file:
                file.write("# mine\n")
        before = self.files()
        for hosts in (HOSTS[::-1], ["B.example"], []):
            done = json.loads(self.raftkv("init", *hosts, "--json").stdout)
            self.assertEqual([(row["host"], row["state"]) for row in done["nodes"]], [(each, "kept") for each in HOSTS])
            self.assertEqual(done["warnings"], [])
            self.assertEqual(self.files(), before)

    def test_further_host(self) -> None:
        """A further host gets the proxy's name, and is a peer in every file. No key changes."""
        before = self.files()
        self.raftkv("init", "d.example")
        changed = {Path(name).name for name, data in before.items() if self.files()[name] != data}
        self.assertEqual(changed, {*LISTS, "node.yaml", "install.json", "local.json"})
        for host in (*HOSTS, "d.example"):
            self.assertEqual(list(self.config(host).peers), [*HOSTS, "d.example"])
        self.assertIn("dns:kv.example", names_of(read_certificates(self.folder / "d.example/tls.crt")[0]))
        self.assertEqual(self.targets(), [f"{host}:8080" for host in (*HOSTS, "d.example")])
        self.assertIn(",https://d.example:8080", self.variable("ADDRESSES"))

    def test_missing_files(self) -> None:
        """Missing and edited files return as they were. A missing folder gets a new key."""
        before = self.files()
        for name in ("a.example/node.yaml", "a.example/ca.crt", "c.example/install.sh", "admin.env", "prometheus.yml"):
            (self.folder / name).unlink()
        (self.folder / "c.example/node.yaml").write_text("edited")
        shutil.rmtree(self.folder / "b.example")
        self.assert_refused("run: raftkv init", command="deploy")
        self.raftkv("init")
        changed = {name for name, data in before.items() if self.files()[name] != data}
        records = {"issued.pem", "cluster.json", *(f"{host}/install.json" for host in HOSTS)}
        self.assertEqual(changed - records, {"b.example/tls.crt", "b.example/tls.key"})

    def test_missing_keys(self) -> None:
        """No new CA replaces a lost one, and a certificate with another key is reported."""
        shutil.copy(self.folder / "b.example/tls.key", self.folder / "a.example")
        self.assert_refused("a.example/tls.key", *HOSTS)
        shutil.rmtree(self.folder / "a.example")
        self.raftkv("init")
        (self.folder / "ca.key").unlink()
        self.raftkv("init", "b.example")
        self.assert_refused("ca.key", "d.example")
        (self.folder / "ca.crt").unlink()
        self.assert_refused("ca.crt is missing", "b.example")

    def test_damaged_record(self) -> None:
        """A record that cannot be read is not taken for a new cluster."""
        for text in ("", "[]", "{}", '{"peers": [1], "hosts": [], "proxies": []}'):
            (self.folder / "cluster.json").write_text(text)
            self.assert_refused("expected JSON with the lists", "d.example")

    def test_late_proxy(self) -> None:
        """The advice for a further proxy gives a certificate its name."""
        self.assertEqual(self.raftkv("init", *HOSTS, "--proxy", "10.0.0.9").stderr.count("lacks the name 10.0.0.9"), 3)
        for path in self.folder.glob("*/tls.*"):
            path.unlink()
        self.assertEqual(self.raftkv("init", *HOSTS).stderr, "")

    def test_own_targets(self) -> None:
        """A rewritten ``prometheus.yml`` stays, with a warning."""
        (self.folder / "prometheus.yml").write_text("mine")
        self.assertIn('"d.example:8080"]', self.raftkv("init", "d.example").stderr)
        self.assertEqual(self.files()["prometheus.yml"], b"mine")

    def test_retired_host(self) -> None:
        """A retired or revoked host leaves all files, and the others get the revocation. Its name can return."""
        old = read_certificates(self.folder / "b.example/tls.crt")[0]
        self.raftkv("certs", "revoke", "c.example")
        self.raftkv("init", "d.example", "--retire", "B.example")
        self.assertEqual(self.targets(), ["a.example:8080", "d.example:8080"])
        self.assertEqual(list(self.config("a.example").peers), ["a.example", "d.example"])
        self.assertEqual(self.files()["d.example/crl.pem"], self.files()["crl.pem"])
        self.assertFalse((self.folder / "b.example").exists())
        self.raftkv("init", "b.example", "--retire", "c.example")
        certificates = CertificateFolder(self.folder, now=datetime.now(UTC))
        self.assertTrue(certificates.is_revoked(old))
        self.assertFalse(certificates.is_revoked(read_certificates(self.folder / "b.example/tls.crt")[0]))

    def test_bad_retirement(self) -> None:
        """An unknown host, and the last one, cannot be retired."""
        self.assert_refused("x.example cannot be retired", "--retire", "x.example")
        self.assert_refused("given twice", "a.example", "--retire", "a.example")
        self.assert_refused("no host would be left", *(f"--retire={host}" for host in HOSTS))

    def test_stages_of_the_ca(self) -> None:
        """The stages go in order, and a revoked user gets no new certificate. The old key is kept."""
        self.raftkv("certs", "user", "bob")
        self.raftkv("certs", "revoke", "bob")
        before = self.files()
        for stage, refused, count in (("trust", "finish", 2), ("switch", "trust", 2), ("finish", "switch", 1)):
            if stage != "trust":
                self.assertIn("raftkv deploy", self.raftkv("certs", "replace-ca", stage, status=1).stderr)
            self.raftkv("certs", "replace-ca", stage, "--installed")
            self.raftkv("certs", "replace-ca", refused, "--installed", status=1)
            self.assertEqual(len(read_certificates(self.folder / "a.example/ca.crt")), count)
        (authority,) = read_certificates(self.folder / "ca.crt")
        for name in ("a.example/tls", "users/admin"):
            read_certificates(self.folder / f"{name}.crt")[0].verify_directly_issued_by(authority)
            self.assertNotEqual(self.files()[f"{name}.key"], before[f"{name}.key"])
        self.assertEqual(self.files()["users/bob.crt"], before["users/bob.crt"])
        self.assertEqual(self.files()["old-ca.key"], before["ca.key"])
        self.assertNotIn("a.example/crl.pem", self.files())
        self.raftkv("init", "d.example")

    def test_revocation_between_two_cas(self) -> None:
        """While both CAs are trusted, the certificates of both are revoked."""
        old = read_certificates(self.folder / "c.example/tls.crt")[0]
        for stage in ("trust", "switch"):
            self.raftkv("certs", "replace-ca", stage, "--installed")
        new = read_certificates(self.folder / "c.example/tls.crt")[0]
        self.raftkv("init", "--retire", "c.example")
        certificates = CertificateFolder(self.folder, now=datetime.now(UTC))
        self.assertTrue(certificates.is_revoked(old))
        self.assertTrue(certificates.is_revoked(new))

    def test_retirement_without_the_key(self) -> None:
        """A dead host does not prevent the replacement of a lost CA. Its own files stay."""
        (self.folder / "ca.key").unlink()
        (self.folder / "c.example/http.key").write_text("mine")
        self.assert_refused("ca.key", "--retire", "c.example")
        self.raftkv("certs", "replace-ca", "trust")
        self.assertIn("valid until", self.raftkv("init", "--retire", "c.example").stderr)
        self.assertEqual([name for name in self.files() if name.startswith("c.example")], ["c.example/http.key"])

    def test_mistyped_restore_option(self) -> None:
        """It is refused before any machine is contacted."""
        for message, options in {
            "--archiv": ["--archiv=/x"],
            "has no offset": ["--archive=/x", "--to-time=2026-11-23T05:00"],
            "require --archive": ["--to-revision=5"],
        }.items():
            arguments = (f"--restore-option={each}" for each in options)
            done = self.raftkv("deploy", "--restore=raftkv-cluster/ca.crt", *arguments, status=2)
            self.assertIn(message, done.stderr)

    def test_renewal(self) -> None:
        """``certs renew`` finds the folder, also beside that of a trial, and renews all certificates but no key."""
        self.raftkv("certs", "create", "node1=", "--dir", "raftkv-data/certs")
        before = {path: path.read_bytes() for path in self.folder.rglob("*.*") if path.is_file()}
        self.raftkv("certs", "renew", "--days", "366")
        renewed = {path for path, data in before.items() if path.read_bytes() != data and path.name not in LISTS}
        self.assertEqual(renewed, {*self.folder.glob("*/tls.crt"), *self.folder.glob("users/*.crt")})
        for path in renewed:
            read_key(path)


@marks.long
class SettingsTests(InitTestCase):
    """``settings.yaml``."""

    def setUp(self) -> None:
        super().setUp()
        self.raftkv("init", *HOSTS)

    def test_all_hosts_and_one(self) -> None:
        """A host's own value wins, in either spelling of the key. The members and the lists follow the ports."""
        self.set_settings(
            "httpAddr: ':9080'\nraft: {leaderPriority: 60, bindAddr: ':9082'}\nhttpHosts: [x, y]\n"
            "hosts:\n  a.example:\n  B.Example:\n    raft.leaderPriority: 10\n    raft:\n      bindAddr: ':7082'\n"
        )
        self.raftkv("init", "d.example")
        self.assertEqual([self.config(host).leader_priority for host in (*HOSTS, "d.example")], [60, 10, 60, 60])
        self.assertEqual(list(self.config("d.example").http_hosts), ["x", "y"])
        self.assertEqual(self.config("c.example").peers["a.example"], "a.example:9082")
        self.assertEqual(self.config("c.example").peers["b.example"], "b.example:7082")
        self.assertEqual(self.config("b.example").raft_advertised_addr, "b.example:7082")
        self.assertEqual(self.targets()[0], "a.example:9080")
        self.raftkv("init", "--retire", "b.example")
        self.raftkv("init")

    def test_mistakes(self) -> None:
        """Both commands name the line of a mistake, and write nothing."""
        for text, message in {
            "\naudit.levl: all": "line 2: audit.levl: found an unknown key",
            "hosts:\n  c.example:\n    raft.leaderPriority: high": "line 3: raft.leaderPriority",
            "hosts:\n  x.example: {}": "line 2: hosts: found text 'x.example'",
            "hosts: [a.example]": "line 1: found a list, expected a mapping",
            "raft.electionTimeout: 0.2": "at least 5 times",
            "raft.archiveDir: archive": "an absolute path",
            "raft.advertisedAddr: a.example:8082": "several hosts have one raft.advertisedAddr",
            "audit.level: all\naudit: {level: all}": "already in line 1",
            "a: b: c": "a colon inside a value",
        }.items():
            self.set_settings(text)
            self.assert_refused(message, "d.example")
            self.assert_refused(message, command="deploy")

    def test_files_of_settings(self) -> None:
        """The key file is copied only while it is used, and the unit may write where the settings say."""
        self.raftkv("keys", "create", "raftkv-cluster/raftkv.keys")
        self.set_settings(
            "encryption.keyFile: /etc/raftkv/k\nraft.archiveDir: /mnt/50% full\naudit.file: /var/log/raftkv/a"
        )
        self.raftkv("init")
        self.assertEqual((self.folder / "a.example/raftkv.keys").stat().st_mode & 0o777, 0o600)
        self.assertIn(b'\nReadWritePaths="-/mnt/50%% full"\n', self.files()["a.example/writable-paths.conf"])
        self.set_settings("")
        self.raftkv("init")
        self.assertEqual({"a.example/raftkv.keys", "a.example/writable-paths.conf"} & self.files().keys(), set())
        self.assertIn("raftkv.keys", self.files())


@marks.long
class ReleasedFolderTests(InitTestCase):
    """A folder that 0.11.0 has written, and grown from one host."""

    def setUp(self) -> None:
        super().setUp()
        for hosts in (HOSTS[:1], HOSTS[1:]):
            variables = {**os.environ, "PYTHONPATH": released_program("0.11.0", paths=())}
            subprocess.run([*RAFTKV, "init", *hosts], cwd=self.home, env=variables, capture_output=True, check=True)

    def edit(self, host: str, old: str, new: str) -> None:
        path = self.folder / host / "node.yaml"
        path.write_text(path.read_text().replace(old, new))

    def test_edits(self) -> None:
        """Edits become settings of all hosts or of one, all keys stay, and all files have the same peers."""
        for host in HOSTS:
            self.edit(host, '":8080"', '":9080"')
        self.edit("b.example", "raft:\n", "raft:\n  leaderPriority: 10\n")
        before = self.files()
        self.raftkv("init")
        settings = {"httpAddr": ":9080", "hosts": {"b.example": {"raft": {"leaderPriority": 10}}}}
        self.assertEqual(yaml.safe_load(self.files()["settings.yaml"]), settings)
        for name in (name for name in before if name.endswith((".key", ".crt"))):
            self.assertEqual(self.files()[name], before[name])
        for host in HOSTS:
            self.assertEqual(tuple(self.config(host).peers), HOSTS)
            self.assertEqual(self.files()[f"0.11.0/{host}/node.yaml"], before[f"{host}/node.yaml"])

    def test_other_hosts_at_once(self) -> None:
        """If the first run retires all hosts, the new ones get their settings, accounts and encryption key."""
        self.raftkv("keys", "create", "raftkv-cluster/b.example/raftkv.keys")
        for host in HOSTS:
            self.edit(host, "tls:", "encryption.keyFile: /etc/raftkv/raftkv.keys\ntls:")
            with (self.folder / host / "accounts.yaml").open("a") as file:
                file.write("  mine: {roles: [app]}\n")
        before = self.files()
        self.raftkv("init", "x.example", *(f"--retire={host}" for host in HOSTS))
        self.assertEqual(self.config("x.example").encryption_key_file, "/etc/raftkv/raftkv.keys")
        for name in ("raftkv.keys", "accounts.yaml"):
            self.assertEqual(self.files()[f"x.example/{name}"], before[f"b.example/{name}"])

    def test_other_data_directory(self) -> None:
        """A node is not pointed away from its data."""
        self.edit("b.example", "/var/lib/raftkv", "/data")
        self.assert_refused("b.example/node.yaml, line 12: raft.dataDir")
        self.assert_refused("move or mount its data")
