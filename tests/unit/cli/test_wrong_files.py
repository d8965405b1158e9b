"""Each kind of file, given to each command that reads another kind."""

from __future__ import annotations

import bz2
import gzip
import lzma
import shutil
from pathlib import Path

import zstandard
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.persistence.log_segment import SEGMENT_MAGIC
from raftkv.snapshot import log_archive, snapshot_format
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
        self.assertFalse((folder / "data").exists())
