"""Each kind of file, given to each command that reads another kind."""

import bz2
import gzip
import lzma
import shutil
from contextlib import chdir
from pathlib import Path

import zstandard
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.config import load_config
from raftkv.errors import ConfigurationError
from raftkv.persistence.log_segment import SEGMENT_MAGIC
from raftkv.snapshot import log_archive, snapshot_format
from tests import marks
from tests.unit.offline.etcd_files import EtcdDatabase


class WrongFileTests(SynchronousTestCase):
    def test_all_pairs(self):
        """The error names the command for the file, and nothing is created."""
        folder, etcd = Path(self.mktemp()).resolve(), EtcdDatabase().image()
        folder.mkdir()
        config, file, nowhere = folder / "node.yaml", folder / "file", f"--address=unix:{folder}/none"
        config.write_text(f"# a node\nraft: {{nodeID: n1, dataDir: {folder}/data}}")
        zipped, tar = (Path(shutil.make_archive(folder / "a", kind, folder, config.name)) for kind in ("zip", "tar"))
        files = {
            etcd: "snapshot restore FILE",
            snapshot_format.HEAD.encode({}): "snapshot restore FILE",
            b'{"key":"a","value":"b"}\n' * 2: "import FILE",
            b'{"header":{},"kvs":[]}': "import FILE",
            config.read_bytes(): "run FILE",
            b"users: {ann: {}}": "auth apply FILE",
            log_archive.HEAD.encode({}): "--archive",
            SEGMENT_MAGIC: "raftkv wal",
            zipped.read_bytes(): "'unzip'",
            tar.read_bytes(): "tar -xf",
            gzip.compress(etcd): "gunzip",
            bz2.compress(etcd): "bunzip2",
            lzma.compress(etcd): "unxz",
            zstandard.compress(etcd): "unzstd",
        }
        commands = {
            ("snapshot", "status", file): "snapshot restore FILE",
            ("snapshot", "restore", file, "--config", config): "snapshot restore FILE",
            ("snapshot", "to-etcd", file, folder / "data"): "snapshot restore FILE",
            ("import", file, nowhere): "import FILE",
            ("config", "check", file): "run FILE",
            ("auth", "apply", file, nowhere): "auth apply FILE",
        }
        for content, advice in files.items():
            file.write_bytes(content)
            for command in (command for command, own in commands.items() if own != advice):
                done = CliRunner().invoke(main, [*map(str, command)])
                self.assertEqual((bool(done.exit_code), advice in done.output), (True, True), (command, done.output))
            if advice not in ("run FILE", "auth apply FILE"):  # an application's map can have the same names
                self.assertIn(advice, CliRunner().invoke(main, ["apply", str(file), "p/", nowhere]).stderr)
        self.assertFalse((folder / "data").exists())


SECRET = "Zq7Zq7Zq7"
KEY = f"{SECRET:A<43}="
#: Files of the usual secrets, and passwords that have a meaning in YAML or in a transaction.
SECRET_FILES = [
    *(
        text.encode()
        for text in (
            f"k1 {KEY}\n",
            f"# raft: the keys of the users: all\nk2 {KEY}\nk1 {KEY}\n",
            f"rkv_{KEY[:-1]}\n",
            f"-----BEGIN PRIVATE KEY-----\n{KEY}\n-----END PRIVATE KEY-----\n",
            f'{{"https://127.0.0.1:8080": "rkv_{KEY[:-1]}"}}\n',
            f"user: ann\npassword: !{SECRET}!x\n",
            f"auth: {SECRET}\n",
            *(form.replace("S", SECRET) for form in ("S", "ann:S", "raft:S", "raft:S: x", "S:", "S: x", "S: 1\nS: 2")),
            *(form.replace("S", SECRET) for form in ("{S}", "[S]", "!S", "!S!x", "*S", "? S", "\nS", '\n"S\\q"')),
        )
    ),
    f"k1 {KEY}\r\n".encode("utf-16"),
    f"{SECRET}\u00e9".encode("latin-1"),
]


class SecretFileTests(SynchronousTestCase):
    """A file of secrets in the place of another file."""

    def setUp(self):
        folder = Path(self.mktemp())
        folder.mkdir()
        self.enterContext(chdir(folder))

    @marks.long
    def test_not_quoted(self):
        """Each command reports the mistake without showing the secret."""
        node = "raft: {nodeID: n1, dataDir: data}\n"
        Path("node.yaml").write_text(node)
        Path("closed.yaml").write_text(node + "auth: {initial: secret}")
        commands = [
            *("config check secret", "config check secret --json", "config show secret", "config check closed.yaml"),
            *("certs create secret", "snapshot status secret", "snapshot restore secret --config node.yaml"),
            *(f"{each} secret -a unix:none" for each in ("auth apply", "import", "txn")),
        ]
        quoted = []
        for content in SECRET_FILES:
            Path("secret").write_bytes(content)
            for command in commands:
                if command.startswith("txn") and content.startswith(b'{"'):
                    continue  # a node checks valid JSON, and names only the unknown field
                done = CliRunner().invoke(main, command, catch_exceptions=False)
                self.assertRegex(done.output, "(?i)error|warning", (command, content))
                if SECRET[:3] in done.output:
                    quoted.append(f"{command}: {done.output}")
        self.assertEqual(quoted, [])

    def test_mistakes_are_quoted(self):
        """A configuration is recognized although its section is misspelt, missing or malformed."""
        for text, expected in {
            "Raft:\n  x: y": "Raft: found an unknown key",
            "rfat:\n  nodeID: n": "rfat: found an unknown key",
            "data_dir: d": "did you mean raft.dataDir?",
            '{"raft":{"logLevel":"loud"}}': "found text 'loud'",
            "raft:\n\tx: y": "found a tab",
            "\n": "found no section 'raft', expected the configuration of a node",
        }.items():
            for encoding in ("utf-8", "utf-8-sig"):
                Path("node.yaml").write_text(text, encoding)
                self.assertIn(expected, str(self.assertRaises(ConfigurationError, load_config, "node.yaml")))

    def test_dotted_settings(self):
        """The error names the missing settings, also if the section ``raft`` appears only in dotted keys."""
        Path("node.yaml").write_text("raft.node: n1\nraft.logLevel: info\n")
        done = CliRunner().invoke(main, "config check node.yaml")
        self.assertIn("raft.dataDir: found nothing", done.output)
