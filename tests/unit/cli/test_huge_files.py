"""A huge file that is given by mistake."""

from __future__ import annotations

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.import_dumps import Dump
from raftkv.config.config_file import check_file
from raftkv.errors import BadRequest, ConfigurationError
from raftkv.offline.accounts_file import read_accounts_file
from raftkv.offline.etcd_accounts import read_passwords


class HugeFileTests(SynchronousTestCase):
    def test_refused(self):
        """The error names the limit, or the kind of the file if its beginning shows that."""
        path = Path(self.mktemp())
        self.addCleanup(path.unlink)
        with path.open("w+b") as file:
            file.truncate(100 * 2**20)
            error = self.assertRaises(BadRequest, Dump(file).check, lambda *_: None, allow_empty=False)
            self.assertIn("a line has more than 64 MiB", str(error))
            self.assertIn("more than 64 MiB", str(check_file(str(path)).mistakes[0]))
            self.assertIn("more than 64 MiB", str(self.assertRaises(ConfigurationError, read_accounts_file, path)))
            self.assertIn("more than 64 MiB", str(self.assertRaises(ConfigurationError, read_passwords, str(path))))
            file.seek(0)
            file.write(b"RKVSNAP")
        self.assertIn("a backup of raftkv", str(check_file(str(path)).mistakes[0]))
