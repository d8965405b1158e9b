"""The files that users write are read as UTF-8, with or without a byte order mark. Other encodings are refused."""

import io
import json
from pathlib import Path

from click import ClickException
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.apply_file import values_in
from raftkv.cli.connection_settings import take_settings
from raftkv.cli.import_dumps import Dump
from raftkv.cli.txn_command import parse_transaction
from raftkv.client.routing.client_credentials import token_in_file
from raftkv.common.discovery.source_model import SourceFailed
from raftkv.common.discovery.source_requests import read_credentials
from raftkv.config import load_config
from raftkv.errors import ConfigurationError, RaftKVError
from raftkv.offline.accounts_file import read_accounts_file
from raftkv.offline.etcd_accounts import read_passwords
from raftkv.persistence.key_file import read_key_lines

HASH = "$2y$10$" + "a" * 53


class EncodingTests(SynchronousTestCase):
    def assert_read(self, text, read, expected):
        path = Path(self.mktemp())
        for encoding in ("utf-8", "utf-8-sig"):
            path.write_bytes(f"{text}\r\n".encode(encoding))
            self.assertEqual(read(str(path)), expected, encoding)
        for encoding in ("utf-16", "utf-16-le", "utf-16-be", "utf-32", "latin-1"):
            path.write_bytes(f"{text}\r\n# é\r\n".encode(encoding))
            error = self.assertRaises((ClickException, ConfigurationError, RaftKVError, SourceFailed), read, str(path))
            self.assertIn("in UTF-8", str(error), encoding)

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

    def test_accounts(self):
        """A file of accounts is read."""
        self.assert_read("users: {ann: {}}", lambda path: read_accounts_file(path)["users"], {"ann": {}})

    def test_keys(self):
        """A key file is read."""
        self.assert_read("k1 key", read_key_lines, ["k1 key"])

    def test_apply(self):
        """``raftkv apply`` reads its values."""
        self.assert_read("a: ä", lambda path: values_in(Path(path).read_bytes(), path), {"a": "ä".encode()})

    def test_transaction(self):
        """``raftkv txn`` reads its operations."""
        self.assert_read(
            '{"success": []}', lambda path: json.loads(parse_transaction(Path(path).read_bytes())), {"success": []}
        )

    def test_import(self):
        """``raftkv import`` reads lines, and the documents of other programs."""

        def records(path):
            dump = Dump(io.BytesIO(Path(path).read_bytes()))
            dump.check(lambda *_: None, allow_empty=False, allow_partial=False)
            return [json.loads(line)["key"] for line in dump.lines(lambda *_: None)]

        for text in ('{"key": "ä", "value": "1"}', '[{"key": "ä", "flags": 0, "value": "MQ=="}]'):
            self.assert_read(text, records, ["ä"])
