"""Faults and changes of libraries that the product has to survive. Each needs a process of its own."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import klein
from twisted.trial.unittest import SynchronousTestCase

from tests.functional.processes import ROOT, require_engine

ROUTED_KEY = """
from twisted.internet.task import Clock
from tests.support.fake_node import FakeNode, ports_of

app = ports_of(FakeNode(), Clock(), etcd_api=False).api.app
print(app.renamed_map.bind("").match("/v1/kv/a/b"))
"""
MISSING_ENGINE = """
import sys
from raftkv.engine.engine_directory import load_engine
from raftkv.errors import ConfigurationError

sys.modules["rocksdict"], sys.version_info = None, (3, int(sys.argv[1]))
try:
    load_engine("rocksdb", "data")
except ConfigurationError as error:
    print(error)
"""
WRITTEN_TABLE = """
import sys
from raftkv.engine.lmdb_engine import LmdbEngine

engine = LmdbEngine(sys.argv[1])
engine.disk.make_folder("engine")
engine.write("a", "", [(b"k", b"v")])
"""


class LibraryTests(SynchronousTestCase):
    def output_of(self, *program: str, **environment: str) -> str:
        command = [sys.executable, "-c", *program]
        done = subprocess.run(
            command, cwd=ROOT, env=os.environ | environment, capture_output=True, text=True, check=False
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def test_missing_rocksdict(self) -> None:
        """The error recommends pip only with a Python for which rocksdict has wheels."""
        self.assertIn("If it is missing: pip install 'raftkv[rocksdb]'", self.output_of(MISSING_ENGINE, "14"))
        self.assertIn("no wheels for Python 3.15. Use a bundle", self.output_of(MISSING_ENGINE, "15"))

    def test_private_names_of_klein(self) -> None:
        """Requests are routed by a Klein that has renamed its private URL map."""
        copy = shutil.copytree(Path(klein.__file__).parent, Path(self.mktemp()).resolve() / "klein")
        for path in copy.glob("*.py"):
            path.write_text(path.read_text("utf-8").replace("._url_map", ".renamed_map"), "utf-8")
        self.assertEqual(self.output_of(ROUTED_KEY, PYTHONPATH=str(copy.parent)), "('/v1/kv/{key}', {'key': 'a/b'})\n")

    def test_default_format_of_lmdb(self) -> None:
        """A new database has the format whose free pages can be released, whatever the library's default is."""
        require_engine("lmdb")
        import lmdb

        folder = Path(self.mktemp()).resolve()
        self.output_of(WRITTEN_TABLE, str(folder), LMDB_DEFAULT_LIB_VERSION="1")
        with lmdb.open(str(folder / "engine/a")) as database:
            self.assertEqual(database.lib_version()[:2], (0, 9))
