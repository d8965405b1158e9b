"""``raftkv config``: checks of a configuration file, and the settings that a node uses."""

import json
from datetime import UTC, datetime
from pathlib import Path

from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.config import SETTINGS, load_config
from raftkv.transport.certificate_authority import CertificateFolder

CLUSTER = """\
rpcAddr: ":8081"
httpAddr: ":8080"
raft:
  nodeID: a
  dataDir: "da$$ta/ä"
  bindAddr: ":8082"
  advertisedAddr: "a.example:8082"
  peers: {a: "a.example:8082", b: "b.example:8082", c: "c.example:8082"}
  electionTimeout: 1m30s
  snapshotThreshold: 1.5GiB
  leaseReads: yes
  clockDriftBound: 1%
limits.maxWatchers: 7
"""
MISTAKES = """\
rpcAddr: 8081
raft:
  nodeID: n 1
  elect: 3
  heartbeatInterval: 1
  peers:
    n1: "h:1"
    n2: "h:1"
    "n 3": "h:3"
limits:
  requestTimeout: 1
"""


class ConfigCommandTests(SynchronousTestCase):
    """The commands on one file."""

    def setUp(self) -> None:
        self.path = Path(self.mktemp())

    def call(self, command: str, text: str, *options: str) -> Result:
        """Run a command on a file with this text."""
        self.path.write_text(text, encoding="utf-8")
        return CliRunner().invoke(main, ["config", command, *options, str(self.path)])

    def with_tls(self, text: str) -> str:
        """Return the text of a file with a folder of certificates."""
        certificates = CertificateFolder(Path(self.mktemp()), now=datetime.now(UTC))
        certificates.create_authority()
        certificates.add_node("a", ["a.example", "localhost"])
        return f"{text}tls.dir: {certificates.node_path('a').parent}\n"

    def test_other_machines(self) -> None:
        """Members on other machines need TLS or its waiver, and each waiver is a warning."""
        result = self.call("check", CLUSTER)
        self.assertEqual(result.exit_code, 1)
        self.assertIn("tls.mode: plaintext", result.output)
        result = self.call("check", CLUSTER + "tls.mode: plaintext\nauth.anonymous: true\n", "--json")
        self.assertEqual(result.exit_code, 0)
        self.assertEqual(
            [each["key"] for each in json.loads(result.output)["warnings"]], ["tls.mode", "auth.anonymous"]
        )

    def test_help_of_reload(self) -> None:
        """The help of ``reload`` names each setting that a reload applies, or its section."""
        words = CliRunner().invoke(main, ["reload", "--help"]).output.replace(",", " ").split()
        keys = [each.key for each in SETTINGS if each.is_reloadable]
        self.assertEqual(
            [key for key in keys if key not in words and key.partition(".")[0] + ".*" not in words],
            [],
            "name these in the docstring of reload, in raftkv/cli/config_command.py",
        )

    def test_named_files(self) -> None:
        """Each file that a start would refuse is a warning with the line of its setting."""
        folder = Path(self.mktemp())
        folder.mkdir()
        (folder / "keys").write_text("k1 short")
        named = {
            "tls.dir": folder,
            "encryption.keyFile": folder / "keys",
            "auth.initial": folder / "accounts.yaml",
            "audit.file": folder / "missing" / "audit.log",
        }
        result = self.call("check", CLUSTER + "".join(f"{key}: {path}\n" for key, path in named.items()), "--json")
        self.assertEqual(result.exit_code, 0, result.output)
        warnings = json.loads(result.output)["warnings"]
        self.assertEqual(
            [(each["key"], each["line"]) for each in warnings], list(zip(named, range(14, 18), strict=True))
        )
        for each in warnings:
            self.assertIn(str(folder), each["message"])

    def test_all_errors(self) -> None:
        """Every error is listed in the order of the lines, also those of single members and of related settings."""
        result = self.call("check", MISTAKES)
        self.assertEqual(result.exit_code, 1)
        *lines, total = result.output.splitlines()
        self.assertEqual(total, "8 errors, no warnings")
        places = [line.removeprefix(f"{self.path}, line ").partition(": found ")[0] for line in lines]
        self.assertEqual(
            places,
            [
                "1: rpcAddr",
                "3: raft.nodeID",
                "3: raft.dataDir",
                "4: raft.elect",
                "5: raft.heartbeatInterval",
                "8: raft.peers.n2",
                "9: raft.peers",
                "11: limits.requestTimeout",
            ],
        )

    def test_errors_as_json(self) -> None:
        """In JSON, each error has its line, key, and the found and expected value."""
        result = self.call("check", MISTAKES, "--json")
        self.assertEqual(result.exit_code, 1)
        first = json.loads(result.output)["errors"][0]
        self.assertEqual((first["line"], first["key"], first["found"]), (1, "rpcAddr", "a number 8081"))
        self.assertIn("expected host:port", first["message"])

    def test_no_errors(self) -> None:
        """A file without errors has exit status 0. A note names the waiver that an open cluster would need."""
        result = self.call("check", self.with_tls(CLUSTER))
        note, total = result.output.splitlines()
        self.assertEqual((result.exit_code, total), (0, "no errors, no warnings"))
        self.assertRegex(note, ": note: while the cluster is open, .* auth.anonymous: true")
        self.assertNotIn("note:", self.call("check", self.with_tls(f"{CLUSTER}auth.anonymous: true\n")).output)

    def test_alone(self) -> None:
        """A file without other nodes gets a note, which is no warning, with a line that can be added as it is."""
        text = "raft:\n  nodeID: node2\n  dataDir: data\n"
        result = self.call("check", text)
        note, total = result.output.splitlines()
        self.assertEqual((result.exit_code, total), (0, "no errors, no warnings"))
        line = note.partition("of each: ")[2].replace("HOST:PORT", "127.0.0.1:1", 1).replace("HOST:PORT", "127.0.0.1:2")
        report = json.loads(self.call("check", text + line, "--json").output)
        self.assertEqual((report["errors"], report["notes"]), ([], []))

    def test_missing_file(self) -> None:
        """A file that cannot be read is the only error."""
        for options in ((), ("--json",)):
            result = CliRunner().invoke(main, ["config", "check", *options, "none.yaml"])
            self.assertEqual(result.exit_code, 1)
            self.assertIn("none.yaml: the configuration file cannot be read: No such file", result.output)

    def test_warnings(self) -> None:
        """Settings that work, but probably not as intended, lead to warnings and exit status 0."""
        for old, new, line, expected in (
            (', c: "c.example:8082"', "", 8, "2 members tolerate no failed nodes, as 1 would; expected an odd number"),
            ("c.example:8082", "b.example:8083", 8, "b and c are on b.example and fail together; expected a machine"),
            ('{a: "a.example', '{a: "x.example', 8, "a has x.example:8082; expected raft.advertisedAddr, a.example:8"),
            ("limits.", "limits.maxMemoryBytes: 128MiB\nlimits.", 13, "128 MiB leave little room for data, history"),
            ('rpcAddr: ":8081"', "# none", None, "rpcAddr: other machines cannot reach 127.0.0.1:8081; expected :8081"),
            ("limits.", "httpAdvertisedAddr: 'localhost:1'\nlimits.", 13, "other machines cannot reach localhost:1"),
        ):
            result = self.call("check", self.with_tls(CLUSTER.replace(old, new)))
            warning, total = (each for each in result.output.splitlines() if ": note: " not in each)
            self.assertIn(expected, warning)
            place = f"{self.path}, line {line}" if line else str(self.path)
            self.assertTrue(warning.startswith(f"{place}: warning: "), warning)
            self.assertEqual((result.exit_code, total), (0, "no errors, 1 warning"))

    def test_show_is_a_configuration(self) -> None:
        """The shown settings are a configuration file with the same meaning."""
        for text in (
            CLUSTER,
            "raft: {nodeID: 1.10, dataDir: d}",
            'raft: {nodeID: "null", dataDir: ~, join: "a:1, b:2"}',
        ):
            shown = self.call("show", text.replace("~", "'~'")).output
            config = load_config(str(self.path))
            self.path.write_text(shown, encoding="utf-8")
            self.assertEqual(load_config(str(self.path)), config)

    def test_show_origins(self) -> None:
        """Each value has its origin: a line of the file, other settings, or the default."""
        lines = {
            line.partition(":")[0]: line.rpartition("# ")[2] for line in self.call("show", CLUSTER).output.splitlines()
        }
        self.assertEqual(lines["raft.nodeID"], "line 4")
        self.assertEqual(lines["raft.logLevel"], "default")
        self.assertEqual(lines["rpcAdvertisedAddr"], "the host of raft.advertisedAddr with the port of rpcAddr")
        values = json.loads(self.call("show", CLUSTER, "--json").output)
        self.assertEqual(list(values), [setting.key for setting in SETTINGS])
        self.assertEqual(values["raft.electionTimeout"], {"value": 90.0, "source": "file", "line": 9})
        self.assertEqual(values["raft.peers"]["value"]["b"], "b.example:8082")

    def test_show_of_an_invalid_file(self) -> None:
        """An invalid file has no settings to show; all errors are printed instead."""
        result = self.call("show", MISTAKES)
        self.assertEqual((result.exit_code, result.stdout), (1, ""))
        self.assertEqual(result.stderr.count("Error: "), 8)
