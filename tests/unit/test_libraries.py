"""Faults and changes of libraries that the product has to survive. Each needs a process of its own."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import klein
from twisted.trial.unittest import SynchronousTestCase

from tests.functional.processes import ROOT, require_engine

INTERRUPTED_IMPORT = """
import sys

class Interrupt:
    def find_spec(self, name, path, target):
        if "orjson" in sys.modules and "orjson.orjson" not in sys.modules and name != "orjson.orjson":
            raise KeyboardInterrupt
        if "orjson.orjson" in sys.modules and not hasattr(sys.modules["orjson"], "dumps"):
            raise KeyboardInterrupt

sys.meta_path.insert(0, Interrupt())
import raftkv.common.json_library
"""
ROUTED_KEY = """
from twisted.internet.task import Clock
from tests.support.fake_node import FakeNode, ports_of

app = ports_of(FakeNode(), Clock(), etcd_api=False).api.app
print(app.renamed_map.bind("").match("/v1/kv/a/b"))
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

    def test_interrupted_orjson(self) -> None:
        """While orjson initializes, it loads no module: it would crash if Ctrl-C interrupted that."""
        self.assertEqual(self.output_of(INTERRUPTED_IMPORT), "")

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
