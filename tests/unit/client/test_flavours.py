"""The flavours of the client have the same methods, and two of them work without Twisted."""

import re
import subprocess
import sys
from annotationlib import Format
from inspect import getdoc, signature
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

import raftkv
import raftkv.client.aio
import raftkv.client.sync
from raftkv.client.api.calls import Calls
from raftkv.client.api.handles import CallsHandle
from raftkv.client.api.key_calls import KeyCalls
from raftkv.client.api.shared_docs import CLIENT, EVERY, LEAD, RUN
from tests import marks

# The blocking client first: it must not need an event loop either.
WITHOUT_TWISTED = """
import sys, asyncio
import raftkv.client.sync, raftkv.client.aio
from raftkv.client import RequestTimeout

nobody = "http://127.0.0.1:1"
with raftkv.client.sync.KVClient(nobody, timeout=0.05) as client:
    try:
        client.set("k", "v")
    except RequestTimeout as error:
        print(error.outcome)

async def main():
    async with raftkv.client.aio.KVClient(nobody, timeout=0.05) as client:
        try:
            await client.set("k", "v")
        except RequestTimeout as error:
            print(error.outcome)

asyncio.run(main())
print(sorted(name for name in sys.modules if name.partition(".")[0] in ("twisted", "treq", "klein", "zope")))
"""

PLUGIN_SIGNATURES = """
import inspect, sys
from raftkv.testing import pytest_plugin

for name, function in vars(pytest_plugin).items():
    if name.lstrip("_").startswith(("raftkv_", "pytest_")) and callable(function):
        inspect.signature(inspect.unwrap(function))
        print(name)
print("twisted" in sys.modules)
"""

DECODED_AT_EXIT = r"""
import inspect, re
from raftkv.client import operations
from raftkv.client.operations.wire_types import decode
from raftkv.client.results import UnexpectedAnswer

kinds = [
    getattr(module, name)
    for _, module in inspect.getmembers(operations, inspect.ismodule)
    for name in re.findall(r"decode(?:\(|_with_raw, )([A-Z]\w+)", inspect.getsource(module))
]

class Last:
    def __del__(self):
        for kind in kinds:
            try:
                decode(kind, b"{}")
            except UnexpectedAnswer:
                print(kind.__name__)

last = Last()
"""
CLOSED_AT_EXIT = """
from raftkv.client import sync
from raftkv.client.recipes.lock_program import Tenures

class Application:
    client = sync.KVClient("http://127.0.0.1:1")

    def __del__(self):
        self.client.close()
        print("closed")

application = Application()
application.client._runner.single(Tenures)
"""


def run_program(source):
    folder = Path(raftkv.__file__).parents[1]
    return subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=60, cwd=folder)


class FlavourTests(SynchronousTestCase):
    """The flavours compared with each other."""

    def test_same_methods(self) -> None:
        """Every client has all methods of the shared calls, with the same parameters and documentation."""
        clients = [(flavour.KVClient, Calls) for flavour in (raftkv.client, raftkv.client.aio, raftkv.client.sync)]
        for client, calls in [*clients, (raftkv.client.NativeClient, KeyCalls)]:
            for name in [name for name in dir(calls) if name[0] != "_"]:
                remedy = f"list {name} of {calls.__name__} in {client.__module__.replace('.', '/')}.py"
                self.assertTrue(hasattr(client, name), remedy)
                listed, method = getattr(client, name), getattr(calls, name)
                self.assertEqual(listed.__doc__, getattr(CallsHandle, name, method).__doc__, remedy)
                shown, written = (signature(each, annotation_format=Format.STRING) for each in (listed, method))
                self.assertEqual(shown.parameters, written.parameters, remedy)

    def test_shared_docs(self) -> None:
        """In each flavour, a docstring has its own text and then the shared one, which it names for editors."""
        for flavour in (raftkv.client, raftkv.client.aio, raftkv.client.sync):
            election = flavour.Election
            texts = {flavour.KVClient: CLIENT, election.lead: LEAD, election.run: RUN, election.every: EVERY}
            for documented, text in texts.items():
                self.assertRegex(getdoc(documented), rf"(?s)^\w[^\n]+\n\n\w.*\n\n{re.escape(text.strip())}$")
                self.assertIn(f"``help({documented.__qualname__})``", getdoc(documented))

    def test_return_types(self) -> None:
        """The documentation of a method shows what its flavour returns."""
        shown = [signature(flavour.KVClient.set).return_annotation for flavour in (raftkv.client, raftkv.client.sync)]
        self.assertEqual(shown, ["Deferred[Written]", "Written"])
        self.assertEqual(signature(raftkv.client.aio.KVClient.watch).return_annotation, "Watch")

    def test_plugin_without_server(self) -> None:
        """The annotations of fixtures and hooks import no server. pytest before 8.4.2 evaluates them in each run."""
        done = run_program(PLUGIN_SIGNATURES)
        self.assertIn("raftkv_store\n", done.stdout, done.stderr)
        self.assertEqual(done.stdout.split()[-1], "False")

    def test_closed_at_exit(self) -> None:
        """A finalizer can close a client whose recipes have state, although Python cannot import anything by then."""
        done = run_program(CLOSED_AT_EXIT)
        self.assertEqual(done.stdout, "closed\n", done.stderr)

    def test_decoded_at_exit(self) -> None:
        """A finalizer can decode the first response of each type, although Python cannot import anything by then."""
        done = run_program(DECODED_AT_EXIT)
        self.assertEqual(done.stderr, "")
        self.assertLessEqual({"Written", "Unlocked", "WireLocks", "Status"}, set(done.stdout.split()))

    def test_no_twisted(self) -> None:
        """The asyncio and the blocking client work in a program that never imports Twisted."""
        done = run_program(WITHOUT_TWISTED)
        self.assertEqual((done.stdout, done.stderr), ("not_applied\nnot_applied\n[]\n", ""))

    @marks.long
    def test_reactor_that_never_runs(self) -> None:
        """A program that calls a client for Twisted and never runs the reactor is warned, and told what to use."""
        program = "from raftkv.client import KVClient; KVClient('http://127.0.0.1:1').set('k', 'v')"
        root = Path(raftkv.__file__).parents[1]
        done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=root)
        self.assertRegex(done.stderr, r"RuntimeWarning: .* never sent.* raftkv.client.sync.* raftkv.client.aio")

    def test_lazy(self) -> None:
        """The clients for Twisted are attributes of the package like all others; nothing else appears by itself."""
        from raftkv.client.deferred import KVClient
        from raftkv.client.native import NativeClient

        self.assertIs(raftkv.client.KVClient, KVClient)
        self.assertIs(raftkv.client.NativeClient, NativeClient)
        with self.assertRaises(AttributeError):
            raftkv.client.SomethingElse  # noqa: B018
