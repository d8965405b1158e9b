"""The warning for an object that is discarded without a start, in every flavour of the client."""

import gc
import subprocess
import sys
from collections.abc import Callable
from dataclasses import make_dataclass
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours

BLOCKS: dict[str, Callable[[Any], Any]] = {
    "cache": lambda client: client.cache("c/"),
    "campaign": lambda client: client.election("e").campaign("me"),
    "every": lambda client: client.election("p").every(3600, lambda leadership: None),
    "lease": lambda client: client.lease(600),
    "lock": lambda client: client.lock("l"),
    "register": lambda client: client.register("k", "v"),
    "register_service": lambda client: client.register_service("web", address="a:80"),
    "semaphore": lambda client: client.semaphore("s", 2),
    "settings": lambda client: client.settings("s/", make_dataclass("Settings", [])),
    "watch": lambda client: client.watch("k"),
}
ITERATORS: dict[str, Callable[[Any], Any]] = {
    "export_lines": lambda client: client.export_lines(),
    "observe": lambda client: client.election("e").observe(),
}


class UnstartedTests(FlavouredTestCase):
    """The garbage collector is off, so each warning also shows that its object was in no reference cycle."""

    def setUp(self) -> None:
        super().setUp()
        gc.disable()
        self.addCleanup(gc.enable)
        self.flushWarnings()  # of the garbage of earlier tests

    def caught(self) -> list[dict[str, Any]]:
        return [each for each in self.flushWarnings() if each["category"] is RuntimeWarning]

    def test_discarded(self) -> None:
        """The warning names the verb, and points at the caller's line."""
        for verb, make in (BLOCKS | ITERATORS).items():
            make(self.client)
            found = [(each["message"].partition(",")[0], each["filename"]) for each in self.caught()]
            self.assertEqual(found, [(f"{verb}() had no effect", __file__)])

    def test_started_later(self) -> None:
        """There is no warning for an object that was started, refused or closed, nor for a listing."""
        self.run_call(lambda: self.client.set("k", "v"))
        objects = [make(self.client) for make in BLOCKS.values()]
        while objects:
            self.enter(objects[-1])
            self.leave(objects.pop())
        self.next_of(ITERATORS["observe"](self.client))
        self.all_of(self.client.export_lines())
        held = self.run_call(self.client.lock("l").acquire)
        self.fails(errors.LockHeld, self.client.lock("l", wait=0).acquire)
        self.run_call(held.release)
        self.run_call(self.client.watch("k").ready)
        self.run_call(self.client.cache("c/").close)
        self.client.watch("k").close()
        self.client.range()
        self.client.election("e")
        self.assertEqual(self.caught(), [])

    def test_advice(self) -> None:
        """The error of an object that was not started names a method that it has."""
        for verb, method in ("campaign", "campaign"), ("lock", "acquire"), ("lease", "start"):
            made = BLOCKS[verb](self.client)
            self.assertIn(f"or {method}() first", str(self.assertRaises(errors.Conflict, getattr, made, "lost")))
            self.run_call(getattr(made, method))


in_all_flavours(globals(), UnstartedTests)

_PROGRAM = """
import os
from raftkv.client.sync import KVClient
client = KVClient("http://localhost:1")
for_child = client.lock("a")
if hasattr(os, "fork"):
    os.fork() and os.wait() or os._exit(0)
del for_child
for_some_runs = client.lock("b")
client.lease(10)
"""


class ProcessTests(SynchronousTestCase):
    """A whole program, with Python's default filters. It sends nothing."""

    def test_fork_and_exit(self) -> None:
        """An object that a child may have started, or that remains until the exit, gives no warning."""
        done = subprocess.run([sys.executable, "-c", _PROGRAM], capture_output=True, text=True, timeout=120, check=True)
        self.assertEqual(done.stderr.count("RuntimeWarning"), 1, done.stderr)
        self.assertIn(":10: RuntimeWarning: lease() had no effect", done.stderr)
