"""``raftkv init``. ``make systemd`` installs its folders."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from contextlib import chdir
from pathlib import Path

import yaml
from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.config import NodeConfig, load_config
from raftkv.offline.accounts_file import initial_commands
from raftkv.transport.certificate_files import names_of, read_certificates, read_key
from tests import marks

ROOT = Path(__file__).resolve().parents[3]
HOSTS = ("a.example", "b.example", "c.example")
LISTS = {"admin.env", "prometheus.yml", "cluster.json", "issued.pem"}


class InitTestCase(SynchronousTestCase):
    """Commands in an empty folder."""

    def setUp(self) -> None:
        self.home = Path(self.mktemp()).resolve() / "my files"
        self.home.mkdir(parents=True)
        self.folder = self.home / "raftkv-cluster"

    def raftkv(self, *arguments: str, status: int = 0) -> Result:
        with chdir(self.home):
            done = CliRunner().invoke(main, arguments, catch_exceptions=False)
        self.assertEqual(done.exit_code, status, done.output)
        return done

    def files(self) -> dict[str, bytes]:
        return {
            str(each.relative_to(self.folder)): each.read_bytes() for each in self.folder.rglob("*") if each.is_file()
        }

    def config(self, node_id: str) -> NodeConfig:
        return load_config(str(self.folder / node_id / "node.yaml"))

    def targets(self) -> list[str]:
        (job,) = yaml.safe_load((self.folder / "prometheus.yml").read_text())["scrape_configs"]
        return job["static_configs"][0]["targets"]

    def variable(self, name: str) -> str:
        script = f". ./admin.env; printenv RAFTKV_{name}"
        return subprocess.check_output(["sh", "-c", script], cwd=self.folder, text=True).strip()

    def assert_refused(self, message: str, *arguments: str) -> None:
        """Check that a run fails with a message, and changes nothing."""
        before = (self.files(), self.folder.exists())
        self.assertIn(message, self.raftkv("init", *arguments, status=1).stderr)
        self.assertEqual((self.files(), self.folder.exists()), before)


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
        settings = files["node1.example/node.yaml"].decode().partition("\n")[2]
        self.assertIn(settings, (ROOT / "docs/deployment.md").read_text())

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


@marks.long
class LaterRunTests(InitTestCase):
    """A folder with three nodes."""

    def setUp(self) -> None:
        super().setUp()
        self.raftkv("init", *HOSTS, "--proxy", "kv.example")

    def test_same_hosts(self) -> None:
        """Another order, another spelling or fewer hosts change nothing, and the user's changes stay."""
        for name in ("a.example/node.yaml", "a.example/raftkv.service", "alerts.yml", "prometheus.yml"):
            with (self.folder / name).open("a") as file:
                file.write("# mine\n")
        before = self.files()
        for hosts in (HOSTS[::-1], ["B.example"]):
            done = json.loads(self.raftkv("init", *hosts, "--json").stdout)
            self.assertEqual([(row["host"], row["state"]) for row in done["nodes"]], [(each, "kept") for each in HOSTS])
            self.assertEqual(done["warnings"], [])
            self.assertEqual(self.files(), before)

    def test_further_host(self) -> None:
        """A further host joins, gets the proxy's name, and is listed. No other file changes."""
        before = self.files()
        self.assertIn("d.example can only join", self.raftkv("init", "d.example").stderr)
        self.assertEqual({name for name, data in before.items() if self.files()[name] != data}, LISTS)
        self.assertEqual(dict(self.config("d.example").peers), {})
        self.assertEqual(list(self.config("d.example").join), [f"{host}:8081" for host in HOSTS])
        self.assertIn("dns:kv.example", names_of(read_certificates(self.folder / "d.example/tls.crt")[0]))
        self.assertEqual(self.targets(), [f"{host}:8080" for host in (*HOSTS, "d.example")])
        self.assertIn(",https://d.example:8080", self.variable("ADDRESSES"))

    def test_moved_folders(self) -> None:
        """A further host starts no second cluster if the others' folders are gone."""
        for host in HOSTS:
            shutil.rmtree(self.folder / host)
        self.raftkv("init", "d.example")
        self.assertEqual(len(self.config("d.example").join), 3)
        self.assertEqual(len(self.targets()), 4)

    def test_missing_files(self) -> None:
        """Missing files return as they were, also after the cluster has grown. A missing folder gets a new key."""
        self.raftkv("init", "d.example")
        before = self.files()
        for name in ("a.example/node.yaml", "a.example/ca.crt", "d.example/install.sh", "admin.env", "prometheus.yml"):
            (self.folder / name).unlink()
        shutil.rmtree(self.folder / "b.example")
        self.raftkv("init", "d.example", *HOSTS)
        changed = {name for name, data in before.items() if self.files()[name] != data}
        self.assertEqual(changed, {"b.example/tls.crt", "b.example/tls.key", "issued.pem"})

    def test_missing_keys(self) -> None:
        """No new CA replaces a lost one, and a certificate without its key is reported."""
        (self.folder / "a.example/tls.key").unlink()
        self.assert_refused("a.example/tls.key", *HOSTS)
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

    def test_revoked_host(self) -> None:
        """A revoked host leaves the lists, and later nodes get the revocation."""
        self.raftkv("certs", "revoke", "c.example")
        self.assert_refused("is revoked", *HOSTS)
        self.raftkv("init", "d.example")
        self.assertEqual(self.targets(), ["a.example:8080", "b.example:8080", "d.example:8080"])
        self.assertEqual(list(self.config("d.example").join), ["a.example:8081", "b.example:8081"])
        self.assertEqual(self.files()["d.example/crl.pem"], self.files()["crl.pem"])

    def test_nothing_to_join(self) -> None:
        """A further host does not become a store of its own if all others are revoked."""
        for host in HOSTS:
            self.raftkv("certs", "revoke", host)
        self.assert_refused("no other node", "d.example")

    def test_renewal(self) -> None:
        """``certs renew`` finds the folder, also beside that of a trial, and renews all certificates but no key."""
        self.raftkv("certs", "create", "node1=", "--dir", "raftkv-data/certs")
        before = {path: path.read_bytes() for path in self.folder.rglob("*.*") if path.is_file()}
        self.raftkv("certs", "renew", "--days", "366")
        renewed = {path for path, data in before.items() if path.read_bytes() != data and path.name not in LISTS}
        self.assertEqual(renewed, {*self.folder.glob("*/tls.crt"), *self.folder.glob("users/*.crt")})
        for path in renewed:
            read_key(path)
