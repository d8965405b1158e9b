"""What an engine needs of its host is tried at the start."""

import errno
import os
import sys

from twisted.trial.unittest import SynchronousTestCase

from raftkv.engine.engine_directory import check_host
from raftkv.errors import ConfigurationError
from tests import marks
from tests.unit.engine.engine_stores import real_engine


class RocksHostTests(SynchronousTestCase):
    engine_name = "rocksdb"

    def setUp(self) -> None:
        self.engine = real_engine(self.engine_name, self.mktemp())
        self.addCleanup(lambda: self.assertEqual(self.engine.disk.names("engine"), []))

    def fail_links(self, code: int) -> None:
        def link(*arguments: object) -> None:
            raise OSError(code, os.strerror(code))

        self.patch(os, "link", link)
        self.patch(self.engine, "run", lambda job, is_cancelled: job(self.engine))

    @marks.long
    def test_suitable(self) -> None:
        """The trial leaves nothing, and those of a killed start do not disturb it."""
        self.engine.disk.make_folder("engine")
        self.engine.disk.make_folder("engine/probe-1")
        check_host(self.engine)

    def test_no_child(self) -> None:
        """A program that embeds Python and cannot run it as a child is refused."""
        for program in ("/bin/false", "/missing"):
            self.patch(sys, "executable", program)
            self.assertIn(program, str(self.assertRaises(ConfigurationError, check_host, self.engine)))

    def test_no_hard_links(self) -> None:
        """So is a file system without hard links."""
        self.fail_links(errno.EPERM)
        self.assertIn("hard link", str(self.assertRaises(ConfigurationError, check_host, self.engine).__cause__))

    def test_full_disk(self) -> None:
        """A full disk does not prevent the start."""
        self.fail_links(errno.ENOSPC)
        check_host(self.engine)


class LmdbHostTests(RocksHostTests):
    engine_name = "lmdb"
