"""The blocking client in a process that uWSGI will fork. ``tests/acceptance`` has the real server."""

import os
import sys
from types import SimpleNamespace
from unittest import mock

from tests.unit.client.flavour_drivers import BlockingDriver, FlavouredTestCase


class BeforeForkTests(FlavouredTestCase):
    """A client that the master has created."""

    driver_class = BlockingDriver

    def setUp(self) -> None:
        super().setUp()
        self.uwsgi = SimpleNamespace(opt={}, worker_id=lambda: 0, masterpid=os.getpid, log=lambda line: None)
        with mock.patch.dict(sys.modules, uwsgi=self.uwsgi):
            self.client = self.make()

    def get(self) -> object:
        with mock.patch.dict(sys.modules, uwsgi=self.uwsgi):
            return self.client.get("a")

    def test_refused(self) -> None:
        """Without Python's hooks, each call fails before it sends anything, and names the option."""
        self.assertIn("lazy-apps", str(self.assertRaises(RuntimeError, self.get)))
        for value in (b"false", b"False", b"OFF", b"0", b"n", [True, b"no"]):
            self.uwsgi.opt = {"py-call-uwsgi-fork-hooks": value}
            self.assertRaises(RuntimeError, self.get)
        self.assertEqual(list(self.cluster.seen), [])

    def test_hooks(self) -> None:
        """With the hooks, the master may use it."""
        for value in (True, b"true", b"1"):
            self.uwsgi.opt = {"py-call-uwsgi-fork-hooks": value}
            self.assertIsNone(self.get())

    def test_worker(self) -> None:
        """A worker may use it."""
        self.uwsgi.worker_id = lambda: 1
        self.assertIsNone(self.get())
