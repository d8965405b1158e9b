"""The files that users write are read in each encoding that their editors and shells use."""

from __future__ import annotations

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.connection_settings import take_settings
from raftkv.client.client_credentials import token_in_file
from raftkv.config import load_config
from raftkv.discovery.source_requests import read_credentials
from raftkv.offline.etcd_accounts import read_passwords

HASH = "$2y$10$" + "a" * 53


class EncodingTests(SynchronousTestCase):
    def assert_read(self, text, read, expected):
        path = Path(self.mktemp())
        for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"):
            path.write_bytes(f"{text}\r\n".encode(encoding))
            self.assertEqual(read(str(path)), expected, encoding)

    def test_tokens(self):
        """The command and the clients read a token."""
        self.assert_read("rkv_a", token_in_file, "rkv_a")
        self.assert_read("rkv_a", lambda path: take_settings({"token_file": path}).token, "rkv_a")

    def test_source_login(self):
        """A source of discovery reads its login."""
        self.assert_read("user:pässword", lambda path: read_credentials(path, "etcd"), "user:pässword")

    def test_passwords(self):
        """The conversion for etcd reads the hashes of passwords."""
        self.assert_read(f"alice:{HASH}", read_passwords, {"alice": HASH})

    def test_configuration(self):
        """A node reads its settings."""
        self.assert_read("raft: {nodeID: n1, dataDir: dätä}", lambda path: load_config(path).data_dir[-4:], "dätä")
