"""Asks Pyright's language server what an editor shows for each call of the clients."""

import inspect
import json
import re
import subprocess
import sys
from importlib import import_module
from itertools import takewhile
from pathlib import Path
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.functional.processes import ROOT

_FLAVOURS = ("raftkv.client.sync", "raftkv.client.aio", "raftkv.client.deferred")


def documented_names() -> dict[str, str]:
    """Return what ``help()`` shows for the classes of each flavour and for their methods, by expression."""
    found = {}
    for flavour in _FLAVOURS:
        module = import_module(flavour)
        for class_name in module.__all__:
            if inspect.isclass(kind := getattr(module, class_name)):
                found[f"{flavour}.{class_name}"] = inspect.getdoc(kind)
                for name, method in inspect.getmembers(kind, inspect.isroutine):
                    if name[0] != "_" and getattr(method, "__module__", "").startswith("raftkv"):
                        found[f"cast({flavour}.{class_name}, None).{name}"] = inspect.getdoc(method)
    return found


def words(text: str) -> set[str]:
    return set(re.findall("[A-Za-z]+", text))


class EditorTests(SynchronousTestCase):
    """An editor reads the source, so it lacks any text that is added at run time."""

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).resolve()
        subprocess.run(["npm", "install", "--silent", "--prefix", self.folder, "pyright@1.1"], check=True)
        settings = {"extraPaths": [str(ROOT)], "venvPath": str(Path(sys.prefix).parent), "venv": Path(sys.prefix).name}
        (self.folder / "pyrightconfig.json").write_text(json.dumps(settings))
        command = [self.folder / "node_modules/.bin/pyright-langserver", "--stdio"]
        self.server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.addCleanup(self.server.communicate)
        self.addCleanup(self.server.kill)
        folders = [{"uri": self.folder.as_uri(), "name": "program"}]
        self.ask("initialize", processId=None, capabilities={}, workspaceFolders=folders)
        self.send(method="initialized", params={})
        self.send(method="workspace/didChangeConfiguration", params={"settings": {}})

    def send(self, **message: object) -> None:
        body = json.dumps({"jsonrpc": "2.0", **message}).encode()
        self.server.stdin.write(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))
        self.server.stdin.flush()

    def ask(self, method: str, **parameters: object) -> Any:
        self.send(id=1, method=method, params=parameters)
        while True:
            head = b"".join(takewhile(bytes.strip, self.server.stdout))
            message = json.loads(self.server.stdout.read(int(re.search(rb"Length: (\d+)", head)[1])))
            if "method" not in message:
                return message["result"]

    def test_each_call(self) -> None:
        """The editor shows all that ``help()`` does, or its own part and a reference to ``help()``."""
        names = documented_names()
        lines = [f"from typing import cast; import {', '.join(_FLAVOURS)}", *names]
        document = {"uri": (self.folder / "program.py").as_uri(), "languageId": "python", "version": 1}
        self.send(method="textDocument/didOpen", params={"textDocument": {**document, "text": "\n".join(lines)}})
        incomplete = []
        for number, (name, text) in enumerate(names.items(), 1):
            place = {"line": number, "character": len(name) - 1}
            shown = self.ask("textDocument/hover", textDocument=document, position=place)["contents"]["value"]
            if not text or not (words(text) <= words(shown) or "help(" in shown):
                incomplete.append(name)
        self.assertGreater(len(names), 250)
        self.assertEqual(incomplete, [])
