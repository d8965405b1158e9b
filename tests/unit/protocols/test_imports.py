"""The modules that the protocols import."""

import ast
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

import raftkv.protocols
from tests import marks

TIER = marks.long

_FORBIDDEN = {"pickle", "cPickle", "marshal", "shelve", "dill", "cloudpickle", "jsonpickle", "time", "socket", "os"}


class ImportTests(SynchronousTestCase):
    """Received data is never executed."""

    def test_nothing_pickles(self) -> None:
        """B72: no module imports a pickle library, time or sockets, or evaluates code."""
        (folder,) = raftkv.protocols.__path__
        modules = sorted(Path(folder).rglob("*.py"))
        self.assertGreater(len(modules), 10)
        for module in modules:
            for node in ast.walk(ast.parse(module.read_text())):
                names = []
                if isinstance(node, ast.Import):
                    names = [alias.name for alias in node.names]
                elif isinstance(node, ast.ImportFrom):
                    names = [node.module or ""]
                elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                    self.assertNotIn(node.func.id, {"eval", "exec", "__import__", "compile"}, module.name)
                self.assertFalse(_FORBIDDEN & {name.split(".")[0] for name in names}, module.name)
